"""Signs records on behalf of people and organizations: credentials, approvals, tickets, and policies.

Start with `node/signing/context.py`, which signs with the keys in a node directory.
"""
