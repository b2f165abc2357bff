"""Access checks, which must pass before a node hands out a key, records or endorses a version, or allows a copy.

This package only reads the node's state, except that it saves when a list was refreshed. Its modules are:

- `condition_table.py`: lists the conditions for each use of data. Start here.
- `request.py`: defines an access request.
- `authorization.py`: applies the conditions to a request.
- `version_conditions.py`, `receiver_conditions.py`, and `permit_conditions.py`: implement the conditions.
- `copy_status.py`: turns the outcome into statuses and messages for stores and for users.
- `sending.py`: the last check before an export or upload.
- `list_trust.py`: decides whether a filter list can be trusted.
- `list_losses.py` and `list_changes.py`: detect the entries that a list has lost and gained.

Spec: docs/spec/clearance.md.
"""
