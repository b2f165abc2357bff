"""A developer's local node: a single-member coalition that starts automatically and stops when idle.

`comity.node.client.local_node` decides when the node starts. `__main__` is the node's entry point, and
`node/local_node/project_rules.py` applies the project's policy.
"""
