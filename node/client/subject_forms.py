"""Requests and answers about the indexes of subjects. None of them contains a subject."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal, TypedDict


@dataclass(frozen=True, slots=True)
class IndexKeyForm:
    """A version that is being made under a start, and that holds decisions about single people."""

    start: str
    partition: str = ""


@dataclass(frozen=True, slots=True)
class IndexKeyAnswer:
    """The key for the index of one version, and the salt that it is derived from. Both are in hex."""

    salt: str
    key: str


@dataclass(frozen=True, slots=True)
class IndexPartForm:
    """A part of the index of a version. The parts are sent in their order."""

    start: str
    digest: str
    """SHA-256 of the whole index."""
    size: int
    """The bytes of the whole index."""
    offset: int
    data: bytes


@dataclass(frozen=True, slots=True)
class IndexPartAnswer:
    """Whether the node has the whole index on disk."""

    complete: bool


class DecisionInput(TypedDict):
    """A version that decisions were made from, such as a model or a table."""

    actuation: str
    """The id of its record."""
    asset: str
    """Its asset; empty if the node does not hold the record."""
    partition: str
    """Its partition."""
    generation: int
    """The number of the version."""
    digest: str
    """The digest of its content; empty if no digest binds it."""


class IndexedVersion(DecisionInput):
    """A version of this organization whose record names an index of subjects."""

    at: int
    """When it was recorded."""
    realm: str
    """`production`, or the preview that made it."""
    state: Literal["current", "replaced", "rolled_back", "quarantined"]
    """`current`, `replaced`, `rolled_back` or `quarantined`."""
    purpose: str
    """The purpose of the step."""
    requester: str
    """The requester of the step; empty if the intent was pruned."""
    code: str
    """The digest of the step's code; empty if the intent was pruned."""
    permit: str
    """The id of the permit."""
    inputs: list[DecisionInput]
    """The governed versions that the step read."""
    index: str
    """The digest of the index."""


class IndexedPage(TypedDict):
    """Some versions with an index of subjects, the oldest first."""

    versions: list[IndexedVersion]
    """The versions of this page. It can be empty before the last page."""
    next: int
    """The value of `after` for the next page; 0 on the last page."""


class SubjectDecision(IndexedVersion):
    """A version that holds a decision about the subject."""

    column: str
    """The column that names the subject."""


class UncheckedIndex(IndexedVersion):
    """A version whose index could not be searched."""

    problem: Literal["missing", "changed", "key_missing"]
    """The index is `missing` or was `changed`; or `key_missing`: the home lacks the secret that it was made with."""


class SubjectReport(TypedDict):
    """The decisions about one subject. The subject itself is not repeated."""

    searched: int
    """The number of versions whose index was checked and searched."""
    decisions: list[SubjectDecision]
    """The versions that hold a decision about the subject, the oldest first."""
    unchecked: list[UncheckedIndex]
    """The versions that may hold one, too."""
