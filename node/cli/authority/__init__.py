"""Commands for the authority to act: `comity key`, `credential`, `agent` and `mcp`."""
