"""Defines the API types for recipients, their feeds, and the attempts to send an export.

A *recipient* is an outside party that gets files and runs no node. A *feed* is one export for one recipient.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Final, Literal, TypeAlias

from comity.libraries.openpgp import KeyDetails
from comity.node.client.file_layout import ColumnKind, FileLayout
from comity.node.client.file_names import has_sequence

RECIPIENTS_FILE: Final = "recipients.toml"
FILE_BYTES_MAX: Final = 4 * 1_048_576
"""The maximum size of the file, which fits a thousand recipients with several files each."""
RECIPIENTS_MAX: Final = 1_000
"""The maximum number of recipients in the file. A node compares the location of each with that of every other."""

AttemptStatus: TypeAlias = Literal["delivered", "failed", "unconfirmed"]
"""`unconfirmed` means that the destination may have the file, so it counts as a possible disclosure."""
RecipientState: TypeAlias = Literal["active", "ended", "removed", "restored"]
"""`restored` means that the node was restored from a backup, and the file hasn't been published since."""
FeedState: TypeAlias = Literal["ok", "failed", "unconfirmed", "overdue", "never_sent", "stopped"]
"""`stopped` means that the feed's recipient has ended or was removed."""


@dataclass(frozen=True, slots=True)
class CsvOptions:
    """How to read a CSV source or list. The fields are those of the options of `comity export`."""

    separator: str = ""
    encoding: str = ""
    decimal: str = ""
    header: int = 0
    units: bool | None = None


@dataclass(frozen=True, slots=True)
class FeedList:
    """A filter list that a feed imports, from a file or a table."""

    asset: str
    source: str
    id_column: str
    csv: CsvOptions = field(default_factory=CsvOptions)
    database: str = ""
    """The URL of the table's database, or an empty string for the feed's."""


@dataclass(frozen=True, slots=True)
class Feed:
    """One file that a recipient gets. The fields without a description are those of the options of `comity export`."""

    export: str
    """The export's name, without the organization's domain."""
    source: str
    name: str
    """The file's name, within the ZIP file if there is one. It can have fields, such as `{date}` or `{sequence}`."""
    table: str = ""
    lists: list[FeedList] = field(default_factory=list[FeedList])
    csv: CsvOptions = field(default_factory=CsvOptions)
    source_asset: str = ""
    unrecorded: bool = False
    allow_row_security: bool = False
    allow_missing_columns: bool = False
    allow_empty: bool = False
    new_pseudonym_key: str = ""
    """The ID of a pseudonym key that may replace the one in the feed's last delivery."""
    layout: FileLayout = field(default_factory=FileLayout)
    min_rows: int = 0
    max_shrink: int | None = None
    """A percentage, or `None` for the default limit."""


@dataclass(frozen=True, slots=True)
class Erasures:
    """A recipient's list of erased people, and the file that tells the recipient about those whom it received."""

    source: FeedList
    """Where the list is. It isn't an asset, so its `asset` is empty."""
    name: str
    """The notice's name, as for a feed."""
    database: str = ""
    """The URL of the list's database, if the list is a table."""
    columns: dict[str, str] = field(default_factory=dict[str, str])
    """The column that has the list's kind of ID, by export. If it is empty, the files must have only one kind."""


@dataclass(frozen=True, slots=True)
class RecipientEntry:
    """One entry of `recipients.toml`."""

    key: str
    """The name of the entry's table, which commands use."""
    name: str
    purpose: str
    to: str
    """The directory that receives the files: an absolute path or a normalized URL, which ends with a slash."""
    files: list[Feed]
    contact: str = ""
    until: str = ""
    """The last day, in UTC, on which a file may be sent, as `YYYY-MM-DD`. It is empty if there is no end."""
    expect_every_s: int = 0
    """The time without a delivery after which a feed is overdue, or 0."""
    encrypt_to: str = ""
    """The recipient's OpenPGP public key, in ASCII armor."""
    joins_with: list[str] = field(default_factory=list[str])
    """The keys of the recipients that may get the same pseudonyms, if their entries list this one too."""
    zip: str = ""
    """The name of the ZIP file that contains all files, if they are sent as one."""
    manifest: str = ""
    """The name of the manifest that is uploaded last, if there is one."""
    first_sequence: int = 1
    """The lowest sequence number that the node assigns."""
    key_details: KeyDetails | None = None
    """What `gpg` reported about `encrypt_to` when the entry was published."""
    direct_upload: bool = False
    """Whether files are written to the SFTP server under their final names, because it can't rename them."""
    erasures: Erasures | None = None

    @property
    def has_sequence(self) -> bool:
        notice = self.erasures.name if self.erasures else ""
        return any(map(has_sequence, (self.zip, self.manifest, notice, *(feed.name for feed in self.files))))

    @property
    def is_indivisible(self) -> bool:
        """Whether the files share a ZIP file, a manifest, or a sequence number, so that none can be sent alone."""
        return bool(self.zip or self.manifest) or self.has_sequence


@dataclass(frozen=True, slots=True)
class PublishedRecipient:
    """A recipient's latest published entry. A removed recipient retains its last entry."""

    entry: RecipientEntry
    state: RecipientState
    published_at: int
    record: str
    """The ID of the observation that contains the entry's salted digest."""
    has_hidden_files: bool = False
    """Whether `entry` omits files that are outside the caller's scope."""


@dataclass(frozen=True, slots=True)
class RecipientsRequest:
    """A request to replace all of the node's recipients."""

    recipients: list[RecipientEntry]


@dataclass(frozen=True, slots=True)
class Attempt:
    """One attempt of `comity export` to send a file."""

    asset: str
    """The export's ID."""
    run: str
    at: int
    """When the node first heard of the attempt."""
    status: AttemptStatus
    destination: str
    recipient: str = ""
    """The recipient's key, or an empty string if the export had no recipient."""
    date: str = ""
    """The date that the job used in the file's name, as `YYYY-MM-DD`, if it sent a recipient's feed."""
    version: str = ""
    """The ID of the materialization record, if the attempt got that far."""
    rows: int = 0
    columns: list[str] = field(default_factory=list[str])
    cause: str = ""
    """The cause code that the job reported, if it didn't deliver the file."""
    declared_recipient: str = ""
    pseudonym_keys: list[str] = field(default_factory=list[str])
    """The IDs of the keys of the file's pseudonyms, including inherited ones."""
    recipient_name: str = ""
    """The recipient's name at the time, if the file passed its last check."""
    sequence: int = 0
    """The sequence number of the delivery, if it has one and the file passed its last check."""
    restore: str = ""
    """Identifies the node's latest restore at the time, if the attempt has a sequence number."""
    column_kinds: dict[str, ColumnKind] = field(default_factory=dict[str, ColumnKind])
    """The kinds of type by which the file's layout chose the formats of its columns."""


@dataclass(frozen=True, slots=True)
class AttemptFailureRequest:
    """A report that a run of `comity export` didn't deliver its file. A run that waits for a decision sends none."""

    asset: str
    run: str
    destination: str
    cause: str
    recipient: str = ""
    date: str = ""
    version: str = ""
    may_have_arrived: bool = False
    """Whether the destination may have the file or, on an SFTP server, any part of it."""


@dataclass(frozen=True, slots=True)
class FeedStatus:
    """The current state of a recipient's feed, or of an export that has no recipient."""

    asset: str
    """The export's ID."""
    recipient: str
    state: FeedState
    last_attempt: Attempt | None = None
    last_delivery: Attempt | None = None
    due_at: int = 0
    """When the feed became or will become overdue, or 0."""
    is_first_try: bool = False
    """Whether the last attempt follows no failed or unconfirmed one, and the feed isn't overdue."""


@dataclass(frozen=True, slots=True)
class UnknownPeriod:
    """The time between a backup and its restore, whose attempts the node has lost."""

    start: int
    end: int


@dataclass(frozen=True, slots=True)
class RecipientsResponse:
    """The recipients and feeds that the caller may see."""

    recipients: list[PublishedRecipient]
    feeds: list[FeedStatus]
    unknown_periods: list[UnknownPeriod]
    today: str
    """The node's date in UTC, as `YYYY-MM-DD`."""
    next_sequences: dict[str, int] = field(default_factory=dict[str, int])
    """The next sequence number of each recipient that has them, by key, unless a restore has made it unknown."""


@dataclass(frozen=True, slots=True)
class AttemptsResponse:
    """The attempts to send one export, oldest first."""

    attempts: list[Attempt]
