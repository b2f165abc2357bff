"""Writes Comity's messages to dbt's log."""

from __future__ import annotations

import logging
from importlib import import_module

from comity.steps.dbt.model import get_dbt_error_class


def log_to_dbt(text: str, level: int = logging.WARNING) -> None:
    """Log a message as a dbt event, so that it follows dbt's log format, level, and destination."""
    levels = import_module("dbt_common.events.base_types").EventLevel
    event = import_module("dbt_common.events.types").Note(msg=f"Comity: {text.removeprefix('Comity: ')}")
    fire_event = import_module("dbt_common.events.functions").fire_event
    try:
        fire_event(event, level=levels.INFO if level < logging.WARNING else levels.WARN)
    except get_dbt_error_class():
        # `--warn-error` can turn any warning into an exception, which must not separate a build from its record.
        fire_event(event, level=levels.INFO)
