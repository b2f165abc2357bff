"""Reads a project's stored data outside of a run, with the same code for `comity adopt` and `comity inspect`."""
