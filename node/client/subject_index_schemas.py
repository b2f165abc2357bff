"""Defines the API types for data subject indexes, which track the people that an asset version contains.

None of these types contains a data subject's identifier.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal, TypedDict


@dataclass(frozen=True, slots=True)
class IndexKeyRequest:
    """A version that a step has started to write and that contains decisions about individuals."""

    start: str
    partition: str = ""


@dataclass(frozen=True, slots=True)
class IndexKeyResponse:
    """The key for a version's index and the salt that it is derived from, both in hex."""

    salt: str
    key: str


@dataclass(frozen=True, slots=True)
class IndexPartRequest:
    """A part of a version's index. Parts must be sent in order."""

    start: str
    digest: str
    """The SHA-256 hash of the entire index."""
    size: int
    """The size of the entire index, in bytes."""
    offset: int
    data: bytes


@dataclass(frozen=True, slots=True)
class IndexPartResponse:
    """Whether the node has the entire index on disk."""

    complete: bool


class DecisionInput(TypedDict):
    """A version that the decisions were based on, such as a model or a table."""

    actuation: str
    """The ID of its record."""
    asset: str
    """The asset. Empty if the node does not have the record."""
    partition: str
    """The partition key."""
    generation: int
    """The number of the version."""
    digest: str
    """The digest of its content. Empty if it has no content hash."""


class IndexedVersion(DecisionInput):
    """One of your organization's versions that has a data subject index."""

    at: int
    """When it was recorded."""
    realm: str
    """`production`, or the preview that created it."""
    state: Literal["current", "replaced", "rolled_back", "quarantined"]
    """`current`, `replaced`, `rolled_back`, or `quarantined`."""
    purpose: str
    """The purpose of the step."""
    requester: str
    """The requester of the step. Empty if the intent was pruned."""
    code: str
    """The digest of the step's code. Empty if the intent was pruned."""
    permit: str
    """The ID of the permit."""
    inputs: list[DecisionInput]
    """The governed versions that the step read."""
    index: str
    """The digest of the index."""


class IndexedPage(TypedDict):
    """A page of versions that have a data subject index, oldest first."""

    versions: list[IndexedVersion]
    """The versions on this page. It can be empty even if more pages follow."""
    next: int
    """The value to pass as `after` for the next page, or 0 on the last page."""


class SubjectDecision(IndexedVersion):
    """A version that contains a decision about the data subject."""

    column: str
    """The column that identifies the data subject."""


class UncheckedIndex(IndexedVersion):
    """A version whose index could not be searched."""

    problem: Literal["missing", "changed", "key_missing"]
    """`missing` or `changed` if the index was lost or modified, or `key_missing` if the node directory does not contain
    the secret used to create it.
    """


class SubjectReport(TypedDict):
    """The decisions about one data subject. The report does not include the subject's identifier."""

    searched: int
    """The number of versions whose index was checked and searched."""
    decisions: list[SubjectDecision]
    """The versions that contain a decision about the data subject, oldest first."""
    unchecked: list[UncheckedIndex]
    """The versions that could not be searched and may also contain a decision."""
