"""What was made, and its proof: `comity lineage`, `verify`, `verification`, `uses`, `withheld`, `audit`, `usage`."""
