"""The launch gate, which decides on a Dagster run before it starts, and holds or splits the run if necessary.

Start with `dagster_bridge/launch/launcher.py`.
"""
