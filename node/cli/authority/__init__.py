"""Who may act: `comity key`, `credential`, `agent` and `mcp`."""
