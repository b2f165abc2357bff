"""Defines the API types for `comity export`: where a table comes from, its lists, the last check, and the delivery."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Final

from comity.libraries.openpgp import KeyDetails
from comity.node.client.file_layout import ColumnTypes

DBT_ORCHESTRATOR: Final = "dbt"
"""The orchestrator in the intents of `comity dbt`."""
EXPORT_ORCHESTRATOR: Final = "comity-export"
"""The orchestrator in the intents of `comity export`."""
LIST_IMPORT_ORCHESTRATOR: Final = "comity-export-list"
"""The orchestrator in the intents with which `comity export --list` imports a list."""


@dataclass(frozen=True, slots=True)
class ExportRoute:
    """The source and destination of an export. Neither contains credentials, and partners see neither."""

    source: str
    """The file, or the database and table, such as `postgresql://db:5432/warehouse, table marts.customers`."""
    destination: str
    """The absolute path or the URL of the file."""
    is_record_ignored: bool = False
    """Whether the user passed `--unrecorded` although a similar location or a view's source has a record."""
    is_gzipped: bool = False
    """Whether the CSV file is compressed during the upload, so that its bytes differ from the recorded ones."""
    source_rows: int | None = None
    """The number of rows in the source. It is counted only if it has no record and the export needs approval."""
    key: KeyDetails | None = None
    """The OpenPGP key to which the job encrypts the file."""
    name_in_zip: str = ""
    """The file's name within the ZIP file at `destination`, if it is sent in one."""


@dataclass(frozen=True, slots=True)
class ListRefreshRequest:
    """A report of what a filter list's source contains now, as the digest and size that an import would record."""

    asset: str
    digest: str
    size: int


@dataclass(frozen=True, slots=True)
class ListRefreshResponse:
    """The result of comparing a filter list's source with its latest record."""

    is_recorded: bool
    """Whether that record has the same content and is still valid, so that the list needn't be imported."""
    record: str = ""
    """The ID of that record, if `is_recorded` is true."""


@dataclass(frozen=True, slots=True)
class SendCheckRequest:
    """A request for the last check before a version's file is uploaded, or before that upload is committed."""

    version: str
    """The ID of the materialization record."""
    is_second_run: bool = False
    """Whether the export already ran again because a list changed. Later entries then wait for the next delivery."""
    imported_lists: list[str] = field(default_factory=list[str])
    """The IDs of the records of the lists that this run has imported, or found unchanged."""
    refuses_emptying: bool = False
    """Whether to refuse a version without rows if the last delivery to its destination, or of its export, had rows."""
    run: str = ""
    """The ID of the job's run, which the node saves with the attempt."""
    date: str = ""
    """The date that the job used in the file's name, as `YYYY-MM-DD`, if it sends a recipient's feed."""
    sequence: int = 0
    """The sequence number that the job used in the delivery's names, or 0."""
    min_rows: int = 0
    """The fewest rows that may be sent. A higher minimum in the feed's entry still applies."""
    max_shrink: int | None = None
    """The percentage of the last delivery's rows that may be missing. It replaces the limit in the feed's entry."""
    types: ColumnTypes = field(default_factory=ColumnTypes)


@dataclass(frozen=True, slots=True)
class SendCheckResponse:
    """The result of a last check. If running the export once more wouldn't help, the request is refused instead."""

    has_list_changed: bool = False
    """If true, the version must not be sent, because a list that the export applied now excludes someone new."""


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
    may_have_replaced_newer: bool = False
    """Whether a newer version was sent, or was being sent, to the same destination before this report arrived."""
