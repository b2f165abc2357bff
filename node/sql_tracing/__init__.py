"""Reads SQL and the manifests of dbt projects: which tables there are, and what their columns are made from.

The node and the steps both need this. `sources` and `dbt_manifest` are the ways in.
"""
