"""The store that saves tables as Parquet or CSV files.

Start reading at `steps/storage/files/store.py`. Versions are staged and committed in `steps/storage/files/storage.py`.
"""
