"""The node's core: the protocol state machines on top of the store, their thread, and communication with peers.

Start reading at `node/core/core.py`, which ultimately handles every call to a node. `node/core/service.py` delivers the
core's messages.
"""
