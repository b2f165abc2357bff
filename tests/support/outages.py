"""Makes a loopback port behave like a node whose machine or process has failed."""

import socket
from contextlib import ExitStack, contextmanager

OUTAGE_CODES = {"refused": "node_not_running", "dropped": "node_timeout", "frozen": "node_timeout"}
"""The kinds of outage, with the cause that each must be reported as."""


@contextmanager
def simulate_outage(kind, port):
    """Refuse connections to an unused port, drop their packets, or accept them and never respond."""
    with ExitStack() as stack:
        if kind != "refused":
            stack.enter_context(
                socket.create_server(("127.0.0.1", port), backlog=0 if kind == "dropped" else 100)
            )
        if kind == "dropped":
            # Once the backlog is full, Linux drops the packets of new connections.
            stack.enter_context(socket.create_connection(("127.0.0.1", port)))
        yield
