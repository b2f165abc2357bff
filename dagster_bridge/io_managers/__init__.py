"""Comity's Dagster IO managers, which store tables in files or in DuckDB, and `pooled_asset`.

Start with `dagster_bridge/io_managers/governed_io_manager.py`.
"""
