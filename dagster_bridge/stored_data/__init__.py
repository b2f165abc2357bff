"""Opens a Dagster project's stored data for `comity adopt` and `comity inspect` (see `steps/stored_data/`)."""
