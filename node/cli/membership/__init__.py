"""Commands for the members of a coalition: `comity coalition`."""
