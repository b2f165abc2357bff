"""Provenance: `comity lineage`, `verify`, `verification`, `invalidate`, `uses`, `withheld`, `audit`, `usage`."""
