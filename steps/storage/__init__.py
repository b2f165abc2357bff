"""Stores asset versions in Comity's two stores, `files` and `duckdb`, and copies them to partners (`exchange`).

Start with `steps/storage/store.py`, the interface that a step uses, and `steps/storage/interfaces.py`, the interface
that a storage backend implements.
"""
