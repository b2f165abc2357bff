"""Defines the API types with which `comity export` finds out whether its source has a record."""

from __future__ import annotations

from dataclasses import dataclass, field

from comity.node.client.step_schemas import DatasetLocation


@dataclass(frozen=True, slots=True)
class SourceLookupRequest:
    """What is known about a table or file that is about to be exported."""

    datasets: list[DatasetLocation]
    """The names of its location. A path that contains a symbolic link has two.

    An empty name stands for an unknown table behind a view, and is similar to every location in its namespace.
    """
    assets: list[str] = field(default_factory=list[str])
    """The assets that the user or a sidecar says it contains."""


@dataclass(frozen=True, slots=True)
class RecordedSource:
    """A governed asset that has a record."""

    asset: str
    """The asset's name, which starts with a domain only if the asset is a partner's."""
    partitions: list[str]
    """The keys of its recorded partitions. An unpartitioned asset has one empty key."""
    location: str = ""
    """The matching location in which the asset was recorded, if there is one."""
    unhashed_columns: list[str] = field(default_factory=list[str])
    """The recorded columns of its versions that have no content hash."""
    is_unhashed_and_filtered: bool = False
    """Whether a version without a content hash has rows or values that a list, a flag, or a mask has changed."""


@dataclass(frozen=True, slots=True)
class SourceLookupResponse:
    """The recorded assets that a source may contain."""

    exact: list[RecordedSource]
    """The assets that were recorded in this location."""
    similar: list[RecordedSource]
    """The assets that were recorded under the same name on another host, or in a directory that contains the file."""
    named: list[RecordedSource | None]
    """For each asset in the request, its description, or `None` if it has no record."""
