"""Commands that inspect and verify data provenance.

These are `comity lineage`, `verify`, `verification`, `invalidate`, `uses`, `withheld`, `audit`, and `usage`.
"""
