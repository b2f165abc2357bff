"""Defines the types behind `comity release show`, which previews an asset version that awaits approval.

The types are the API request, its responses, and the job that the node sends to the subprocess that reads the rows.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final, TypedDict

import msgspec

from comity.node.client.responses import RequestFact
from comity.protocol.exchange.sealing import SealedFileHeader

PREVIEW_CLAIM: Final = "looked"
"""The claim in the signed observation record (outcome `observed`) with which a person requests a version's rows. The
node stores the record only if it shows the rows.
"""


@dataclass(frozen=True, slots=True)
class ResultPreviewRequest:
    """A request to preview a result's rows."""

    record: str
    """A base64-encoded observation with the claim `looked`, which the person has just signed. It is valid for one
    preview.
    """


class ResultDetails(TypedDict):
    """A version that needs its own approval before it is copied, as described by the records."""

    version: str
    """The ID of its materialization record."""
    digest: str
    """The digest of its content."""
    facts: list[RequestFact]
    """The facts that the web UI shows."""
    ended: str
    """Why its rows can no longer be viewed. Empty if they can."""


class ResultPreviewSection(msgspec.Struct):
    """One section of a preview, consisting of notes and a table of strings."""

    name: str
    """`columns`, `rows`, `groups`, or `changes`; or `file` if the result is not a table."""
    title: str
    """The heading."""
    notes: list[str] = []
    """Notes that explain what is omitted."""
    columns: list[str] = []
    """The table's column headings."""
    rows: list[list[str | None]] = []
    """The rows of the table. A missing value is null."""
    counts: dict[str, int] = {}
    """The counts: `rows`, `groups`, `added`, and `removed`."""


class VersionContent(msgspec.Struct, frozen=True):
    """A version's digest, size, format, row count, and columns, as stated in its materialization record."""

    generation: int
    digest: str
    size: int
    media_type: str
    rows: int
    columns: list[str]
    shared_file: str = ""
    """The path at which the node stores the version's file, if the asset is shared."""


class ResultPreviewJob(msgspec.Struct, frozen=True, tag="Look"):
    """A job that tells the node's runner (its subprocess for reading data) to preview a version for an approver.

    The version must be one that this organization wrote. `before` is the asset's last approved version, and `person` is
    the column that identifies people.
    """

    asset: str
    partition: str
    version: VersionContent
    before: VersionContent | None
    classes: dict[str, list[str]]
    grouped_by: list[str]
    person: str
    keys: list[tuple[SealedFileHeader, bytes]] = []
    """The keys of both versions, if they are sealed."""
