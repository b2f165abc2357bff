"""The content of an asset behind an IO manager, and the place that its definition declares for its data."""

from __future__ import annotations

from collections.abc import Mapping
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Any

import dagster as dg

from comity.dagster_bridge.dagster_facts.project_managers import files_of, partitions_in
from comity.protocol.errors import ConfigError
from comity.steps.project_stores.kept_content import DATA, UNREAD, DataPlace, file_content, loaded_content
from comity.steps.storage.port import Measured


def kept_by(manager: Any, context: dg.InputContext) -> tuple[Measured, object]:
    """The content of one partition as an IO manager keeps it, and its value, or `UNREAD`.

    Values in files are hashed as bytes, so nothing is parsed before it is verified.

    Raises:
        Exception: whatever the IO manager raises if it cannot load the value.
    """
    files = files_of(manager, context)
    if files is not None:
        (path,) = (files[partition] for partition in partitions_in(context))
        try:
            return file_content(path), UNREAD
        except FileNotFoundError:
            raise
        except OSError:
            # Some managers of object stores have credentials that their paths do not have.
            pass
    return loaded_content(manager.load_input(context))


def place_of(name: str, metadata: Mapping[str, Any], by_pattern: Mapping[str, DataPlace]) -> DataPlace | None:
    """The place that is declared for an asset's data, or None.

    Raises:
        ConfigError: the metadata name neither a path nor a function.
    """
    place = metadata.get(DATA)
    if place is None:
        return next((where for pattern, where in by_pattern.items() if fnmatchcase(name, pattern)), None)
    if isinstance(place, (dg.TextMetadataValue, dg.PathMetadataValue)):
        place = place.value
    if not isinstance(place, (str, Path)) and not callable(place):
        raise ConfigError(f"{DATA} of {name} is {place!r:.80}, neither a path nor a function")
    return place
