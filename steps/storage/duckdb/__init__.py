"""Comity's store for tables in a DuckDB database file.

Start with `steps/storage/duckdb/store.py`. `steps/storage/duckdb/storage.py` stages and commits the store's versions.
"""
