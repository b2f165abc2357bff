"""Defines the API types for the person index, and the reasons why a version can't be searched in it.

None of these types contains a person's ID.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Final, Literal, TypeAlias

ColumnProblem: TypeAlias = Literal["column_missing", "pseudonymized", "invalid_ids", "too_many"]
"""Why a step couldn't index a column."""
Spelling: TypeAlias = Literal["normalized", "upper", "mixed"]
"""Whether all of a column's IDs equal their normalized spelling, or all equal it in ASCII uppercase.

A match in a `mixed` column doesn't show how the ID was written, so such a column's exact spellings are indexed too.
"""
COLUMN_FORMATS_MAX: Final = 64
"""The maximum number of ID formats that the index stores for a column."""
IndexProblem: TypeAlias = (
    ColumnProblem
    | Literal[
        "not_indexed", "other_rows", "other_kind", "key_missing", "key_changed", "expired", "unreadable"
    ]
)
"""Why the index can't say whether a version contains a person."""

INDEX_PROBLEMS: Final[dict[IndexProblem, str]] = {
    "column_missing": "the table didn't have the column that its entry's `subject` specifies",
    "pseudonymized": "its ID column already contained pseudonyms or masked values",
    "invalid_ids": "its ID column was empty, or had values that aren't IDs",
    "too_many": "it contains too many people to index",
    "not_indexed": "the node has no index of its people",
    "other_rows": "it may contain rows other than those that were indexed",
    "other_kind": "it is indexed by another kind of ID",
    "key_missing": "the node no longer has the secret with which it was indexed",
    "key_changed": "it was indexed with another key than the list has now",
    "expired": "its index has expired",
    "unreadable": "the index can't be read",
}
"""Each problem as a clause about a version."""


@dataclass(frozen=True, slots=True)
class PersonTerms:
    """Tells a step to index an output by person. The step indexes `subject`, and every column that a list filters."""

    subject: str = ""
    """The column that the output's entry specifies, if any."""
    key: bytes = field(default=b"", repr=False)
    """The key for `subject`, unless a list filters that column."""


@dataclass(frozen=True, slots=True)
class UploadedColumn:
    """One indexed column of a version."""

    column: str
    filter_list: str
    """The name of the list whose key the step used. Empty for the key in `PersonTerms`."""
    check: str
    """The hash of an empty string in hex, which identifies the key."""
    people: int = 0
    """The number of hashes."""
    problem: ColumnProblem | None = None
    spelling: Spelling = "mixed"
    spellings: int = 0
    """The number of hashes of exact spellings, which follow the people's hashes if `spelling` is `mixed`."""
    formats: list[str] = field(default_factory=list[str])
    """The formats of a sample of the IDs, such as `number` or `code -`."""


@dataclass(frozen=True, slots=True)
class PersonIndexRequest:
    """A part of the hashed IDs of a recorded version. The node indexes the version when the last part arrives."""

    actuation: str
    """The ID of the version's record."""
    rows: int
    """The number of rows from which the IDs were taken."""
    columns: list[UploadedColumn]
    offset: int
    data: bytes = field(repr=False)
    """The bytes at `offset` of the columns' hashes, which are concatenated, and ascend within each set."""


@dataclass(frozen=True, slots=True)
class PersonIndexResponse:
    """Whether the node has saved the version's index."""

    complete: bool
