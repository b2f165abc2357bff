"""Access checks: the single gate for releasing keys, signing statements about versions, and allowing copies.

This package only reads the node's state, and never writes to it. Start with `node/access_checks/condition_table.py`,
which lists the conditions for each use of data. `node/access_checks/authorization.py` applies them to a request, which
is defined in `node/access_checks/request.py`. The conditions are implemented in
`node/access_checks/version_conditions.py`, `node/access_checks/receiver_conditions.py`, and
`node/access_checks/permit_conditions.py`. `node/access_checks/copy_status.py` turns the results into statuses and
messages for stores and for users.

Spec: docs/spec/clearance.md.
"""
