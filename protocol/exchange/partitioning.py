"""Describes how a shared asset is partitioned, so that a reader's orchestrator can map its partitions.

The description is the writer's unsigned claim. No vote and no record depends on it.

Spec: docs/spec/sharing.md.
"""

from __future__ import annotations

from typing import Annotated, Final

import msgspec

from comity.protocol.serialization.encoding import CanonicalStruct
from comity.protocol.serialization.identifiers import Int, ShortText

KEY_SEPARATOR: Final = "|"
"""Joins the keys of the dimensions in a multi-dimensional partition key."""


class TimeWindows(CanonicalStruct, frozen=True):
    """Consecutive time windows, each starting at a tick of a cron schedule. Times are in Unix seconds."""

    cron: ShortText
    key_format: ShortText
    time_zone: ShortText
    start: Int
    end: Int = 0
    end_offset: Int = 0
    excluded_crons: tuple[ShortText, ...] = ()
    excluded_times: tuple[Int, ...] = ()


class PartitionDimension(CanonicalStruct, frozen=True):
    """One dimension of a partitioning: either time windows or an ordered list of keys."""

    name: ShortText = ""
    windows: TimeWindows | None = None
    keys: tuple[ShortText, ...] = ()
    is_dynamic: bool = False


class Partitioning(CanonicalStruct, frozen=True):
    """The dimensions of an asset's partitions, sorted by name. An unpartitioned asset has none."""

    dimensions: Annotated[tuple[PartitionDimension, ...], msgspec.Meta(max_length=2)]
