"""The local node of a developer: a coalition of one that starts by itself and ends when nobody uses it.

`comity.node.client.local_node` says when it starts. `__main__` is its program, and `project_rules` brings the rules of
the project into force.
"""
