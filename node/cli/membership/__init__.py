"""The `comity coalition` commands, which manage a coalition and its membership."""
