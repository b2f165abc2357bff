"""Commands that create, run, maintain, and grant access to a node.

These are `comity init`, `node`, `config`, `renew`, `worker`, and `page`.
"""
