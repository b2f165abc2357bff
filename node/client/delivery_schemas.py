"""Defines the API types for `comity export`: where a table comes from, where it is sent, and the proof of delivery."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

EXPORT_ORCHESTRATOR: Final = "comity-export"
"""The orchestrator in the intents of `comity export`."""


@dataclass(frozen=True, slots=True)
class ExportRoute:
    """The source and destination of an export. Neither contains credentials, and partners see neither."""

    source: str
    """The file, or the database and table, such as `postgresql://db:5432/warehouse, table marts.customers`."""
    destination: str
    """The absolute path or the URL of the file."""
    is_record_ignored: bool = False
    """Whether the user passed `--unrecorded` although a similar location has a record."""
    is_gzipped: bool = False
    """Whether the CSV file is compressed during the upload, so that its bytes differ from the recorded ones."""


@dataclass(frozen=True, slots=True)
class DeliveryRequest:
    """A report that a version's file was uploaded to the destination of its intent."""

    version: str
    """The ID of the materialization record."""
    destination: str
    sha256: str
    """The digest of the uploaded bytes. For a gzipped file, it differs from the version's digest."""
    size: int


@dataclass(frozen=True, slots=True)
class DeliveryResponse:
    """The ID of the signed observation of a delivery."""

    record: str
