"""Clearance: the one gate for keys, signatures about versions, and leave to copy. It reads facts, and writes nothing.

Begin with `table`, which says which conditions each use has. `clearing` applies it to a `request`. The conditions are
in `versions`, `receivers` and `permits`. `copy_status` puts the answer into words and states, for stores and for
people.

Spec: docs/spec/clearance.md.
"""
