"""Access checks, which must pass before a node hands out a key, records or endorses a version, or allows a copy.

This package only reads the node's state, and never writes to it. Its modules, in `node/access_checks/`, are:

- `condition_table.py`: lists the conditions for each use of data. Start here.
- `request.py`: defines an access request.
- `authorization.py`: applies the conditions to a request.
- `version_conditions.py`, `receiver_conditions.py`, and `permit_conditions.py`: implement the conditions.
- `copy_status.py`: turns the outcome into statuses and messages for stores and for users.
- `list_losses.py`: detects opt-out lists that have lost most of their entries.

Spec: docs/spec/clearance.md.
"""
