"""Adds partners' assets to the Dagster asset graph, and provides a sensor that watches them.

Start with `dagster_bridge/partners/assets.py`.
"""
