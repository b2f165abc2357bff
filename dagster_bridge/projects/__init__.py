"""Loads a Dagster project from outside: for `comity init`, `comity dev`, adoption, and the queries of agents.

Begin with `program`.
"""
