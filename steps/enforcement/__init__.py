"""Enforces a permit on a table, regardless of which program produced the table or where it is stored.

`restriction.restrict_table` applies a permit, `require_within_permit` checks a written table, and
`steps/enforcement/column_names.py` determines which columns a permit refers to. `steps/enforcement/obligations.py`
parses a permit's requirements, and `steps/enforcement/nested_fields.py` contains the rule for fields inside columns.
"""
