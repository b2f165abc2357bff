"""Who belongs: `comity coalition`."""
