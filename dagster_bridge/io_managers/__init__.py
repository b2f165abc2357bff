"""IO managers for `resources=`, which keep tables in files or in DuckDB, and `pooled_asset`.

Begin with `governed_io_manager`.
"""
