"""Converts records to standard formats: DSSE, in-toto, PROV, and OpenLineage (docs/audit-reference.md#lineage-formats).

These modules only convert. `comity.node.cli` writes the files, and `comity.node.notify` sends the events.
"""
