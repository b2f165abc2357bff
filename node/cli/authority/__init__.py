"""Commands that manage who is authorized to act: `comity key`, `credential`, `agent`, and `mcp`."""
