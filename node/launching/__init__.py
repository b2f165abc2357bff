"""Launches a run of Dagster with a ticket. It does not import Dagster."""
