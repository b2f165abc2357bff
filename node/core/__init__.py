"""The core of a node, which votes, requests votes, stores records, and communicates with other nodes.

This package contains the code that runs the voting state machines against the store, and the thread that they run in.
Start reading at `node/core/core.py`, which ultimately handles every call to a node. `node/core/service.py` sends the
resulting messages to other nodes.
"""
