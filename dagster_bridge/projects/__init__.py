"""Loads a Dagster project from outside Dagster, for `comity init`, `comity dev`, adoption, and agents' queries.

Start with `dagster_bridge/projects/program.py`.
"""
