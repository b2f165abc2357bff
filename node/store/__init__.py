"""The data that a node keeps, in one SQLite file for each coalition.

Begin with `queries`, which has all that a node reads and writes. `tables` has the schema, and `upgrade` the way from
older schemas. `history`, `snapshot` and `record_removal` work on a store from outside of its node.
"""
