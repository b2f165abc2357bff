"""Versions of assets in Comity's two stores, `files` and `duckdb`, and their `exchange` with partners.

Begin with `store`, which is what a step sees, and with `port`, which says what the place of a store has to do.
"""
