"""Read-only state that is derived from a node's records and database rows, such as the status of an intent.

These functions run in the node's worker thread and never write. `comity.node.intents` acts on this state and
`comity.node.views` displays it, so the two always agree.
"""
