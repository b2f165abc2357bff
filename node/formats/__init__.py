"""Records in formats that others define: DSSE, in-toto, PROV and OpenLineage (docs/formats.md).

These modules only translate. `cli` writes the files, and `notify` sends the events.
"""
