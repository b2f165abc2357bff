"""The node's persistent storage, which consists of one SQLite file for each coalition and one for node-wide state.

Start with `node/store/queries.py`, which contains every read and write that a node performs. `node/store/tables.py`
defines the schema, and `node/store/upgrade.py` migrates older schemas. `node/store/history.py`,
`node/store/snapshot.py`, and `node/store/record_removal.py` access a store from outside the node process.
"""
