"""Runs a developer's local node until it is idle.

Usage: `python -m comity.node.local_node start|resume HOME LOCK`.

`comity.node.client.local_node` starts this program while holding a lock, whose file descriptor the program inherits as
`LOCK`. The program applies the project's policy, starts the node, and prints one line of JSON to report the outcome. If
the node is already running, the program then exits.
"""

from __future__ import annotations

import json
import os
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

from comity.libraries.os_utils.process_lock import acquire_process_lock, is_node_process_running
from comity.node.client.local_node import POLL_INTERVAL_S, find_local_node_by_directory, is_listening
from comity.protocol.errors import ComityError, ConfigError

IDLE_S: Final = 600.0
"""The node stops after this many seconds without a request."""


def main(args: Sequence[str]) -> int:
    action = args[0]
    home = Path(args[1])
    lock = int(args[2])

    def report_status(**fields: Any) -> None:
        print(json.dumps(fields), flush=True)  # noqa: T201
        # Nothing reads any further output. Release the lock so that the next process can check on the node.
        os.dup2(2, 1)
        os.close(lock)

    try:
        _run_local_node(action, home, report_status)
    except ComityError as exc:
        report_status(error=str(exc))
        return 1
    return 0


def _run_local_node(action: str, home: Path, report_status: Any) -> None:
    node = find_local_node_by_directory(home)
    if node is None:
        raise ConfigError(f"{home} is not a local node directory.")
    if action == "start":
        from comity.node.local_node.project_rules import apply_project_policy

        apply_project_policy(node)
    while is_node_process_running(home):
        if is_listening(home):
            report_status(ready=True)
            return
        # The previous node process is still shutting down.
        time.sleep(POLL_INTERVAL_S)
    acquire_process_lock(home / "process.lock")
    import trio

    from comity.gossip.no_peers import NullTransport
    from comity.node.node_dir.node_directory import NodeDirectory
    from comity.node.run import read_node_directory, run_node
    from comity.node.telemetry.log_lines import configure_log

    contents = read_node_directory(NodeDirectory(home))
    configure_log(contents.config.log_level, sys.stderr, "json")

    async def run() -> None:
        await run_node(
            contents,
            ready=lambda _: report_status(ready=True),
            make_transport=lambda _home, _handler: NullTransport(),
            idle_s=IDLE_S,
        )

    trio.run(run)


if __name__ == "__main__":
    if os.fork():
        # Exit the parent, so that the process that started this program doesn't wait for the node to stop.
        os._exit(0)
    sys.exit(main(sys.argv[1:]))
