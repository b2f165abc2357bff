"""Versions of assets in files and in DuckDB.

Begin with `port`, which says what a store has to do.
"""
