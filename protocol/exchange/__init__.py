"""How records and data travel: frames and notices between nodes, bundles, sidecars, sealed files."""
