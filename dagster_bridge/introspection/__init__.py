"""Reads information from Dagster, including from its internals.

`dagster_bridge/introspection/internals.py` lists the non-public parts of Dagster that Comity uses.
"""
