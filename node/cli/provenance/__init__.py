"""Results and their proof: `comity lineage`, `verify`, `verification`, `uses`, `withheld`, `audit`, `usage`."""
