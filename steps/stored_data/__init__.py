"""Implements `comity adopt` and `comity inspect`, which read a project's stored data outside of a run."""
