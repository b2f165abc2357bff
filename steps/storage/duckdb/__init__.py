"""The store of tables in a DuckDB database file.

Begin with `store`. `storage` stages and promotes its versions.
"""
