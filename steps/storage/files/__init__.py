"""The store of tables in Parquet and CSV files.

Begin with `store`. `storage` stages and promotes its versions.
"""
