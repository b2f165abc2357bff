"""Launches a Dagster run with a launch ticket, without importing Dagster."""
