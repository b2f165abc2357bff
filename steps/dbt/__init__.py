"""Runs the dbt CLI in one process and enforces a permit on each model. This package doesn't import Dagster."""
