"""Defines the API types for erasure notices, which tell a recipient about the erased people whom it received.

None of these types contains a person's ID.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Final, Literal

HASHES_MAX: Final = 350_000
"""The maximum number of hashes in one report of a list, so that it fits in a request. An ID has two per key."""


@dataclass(frozen=True, slots=True)
class ErasureRecipientRequest:
    """A request about the erasures of the recipient with this key."""

    recipient: str


@dataclass(frozen=True, slots=True)
class ErasureKeysResponse:
    """The keys with which a recipient's files were indexed, by their check values."""

    keys: dict[str, bytes] = field(repr=False)
    formats: list[str] = field(default_factory=list[str])
    """The formats of the IDs in those files, as in `UploadedColumn`."""


@dataclass(frozen=True, slots=True)
class NoticeTarget:
    """The delivery that a notice would be part of."""

    versions: list[str]
    """The IDs of the records of the delivery's files."""
    destination: str
    """The notice's destination, which is the ZIP file if there is one."""
    confirmed_people: int = 0
    """The number of people that someone has confirmed for a large notice."""


@dataclass(frozen=True, slots=True)
class ErasureListRequest:
    """A job's report of a recipient's list of erasures. Without a `target`, it only updates the node's warnings."""

    recipient: str
    people: int
    hashes: dict[str, bytes] = field(repr=False)
    """For each key's check value, the hash of each person on the list, each followed by that of its exact spelling."""
    target: NoticeTarget | None = None
    other_formats: int = 0
    """The number of IDs, at the end of the list, whose format is unlike those in the recipient's files."""


@dataclass(frozen=True, slots=True)
class ErasureListResponse:
    """The notice that the job must send, if `number` isn't 0."""

    number: int = 0
    version: str = ""
    """The record of the file whose `column` the notice has."""
    column: str = ""
    is_pseudonymized: bool = False
    positions: dict[str, list[int]] = field(default_factory=dict[str, list[int]])
    """The people's positions in the list, by the `Spelling` in which the recipient got their IDs.

    `mixed` means that it got exactly the spelling that the list has.
    """
    waiting: int = 0
    """The number of people in a notice that is too large to be sent without a confirmation."""
    is_unmatched: bool = False
    """Whether the list has people, but none of them was found in the recipient's earlier files."""
    by_hand: int = 0
    """The number of people about whom someone has to tell the recipient."""
    still_sent: int = 0
    """The number of listed people who are in the files of the latest delivery."""
    misformatted: int = 0
    """The number of entries that match nobody, and whose format is unlike those in the recipient's files."""
    unrepeated: int = 0
    """If not 0, the destination must not be written, because this many people of the notice there would be lost."""


@dataclass(frozen=True, slots=True)
class NoticeFileRequest:
    """A request for the last check of a notice's file, or a report of its upload."""

    recipient: str
    number: int
    rows: int
    sha256: str
    """The digest of the file before it is packed or encrypted."""


@dataclass(frozen=True, slots=True)
class NoticeFileResponse:
    """The ID of the observation that the node has signed."""

    record: str


@dataclass(frozen=True, slots=True)
class IndexKeyName:
    """Identifies a key of the person index, and the kind of ID that it hashes."""

    kind: str
    salt: str
    check: str


@dataclass(frozen=True, slots=True)
class DeliveredNotice:
    """Some people of a notice whose delivery was confirmed, or of an operator's `--told-by-hand`."""

    recipient: str
    at: int
    keys: list[IndexKeyName]
    people: bytes = field(repr=False)
    """The hashes, under each key, of the people and their listed spellings."""
    outcome: Literal["told", "told_by_hand", "still_sent"] = "told"
    """`told` leaves out those whom the recipient also knows in another form, or got again together with the notice."""


@dataclass(frozen=True, slots=True)
class DeliveredNoticesResponse:
    """The confirmed notices to all recipients, oldest first for each."""

    notices: list[DeliveredNotice]
