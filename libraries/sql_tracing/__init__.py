"""Analyzes SQL and dbt manifests to find a project's tables and the lineage of their columns.

Both the node and the steps use this package. Its entry points are `libraries/sql_tracing/sources.py` and
`libraries/sql_tracing/dbt_manifest.py`.
"""
