"""Defines the API types for the versions that left the organization, and the output of `comity why --subject`.

None of these types contains a person's ID.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal, TypeAlias, TypedDict

from comity.node.client.person_index_schemas import IndexProblem
from comity.node.client.subject_index_schemas import SubjectDecision, UncheckedIndex

Channel: TypeAlias = Literal[
    "delivery", "export", "upload", "share", "exchange", "partner_step", "forward", "agent", "pooled_query"
]
DeliveryBasis: TypeAlias = Literal["delivered", "possibly_delivered", "declared"]


class SentColumn(TypedDict):
    """A column that a recipient got, and how its values were treated."""

    name: str
    """The column's name."""
    treatment: str
    """`unchanged`, `pseudonymized`, `masked`, `generalized`, or `unknown` if the records don't show it."""


class UnsearchedPeriod(TypedDict):
    """A time for which the node may lack the records of what was sent."""

    start: int
    """The first second, or 0 if the period has no known start."""
    end: int
    """The last second."""
    reason: Literal["restore", "records_lost", "audit_mode", "pruned"]
    """`restore`, `records_lost`, `audit_mode`, or `pruned`. Pruning retains the records of exports and copies."""


@dataclass(frozen=True, slots=True)
class Route:
    """What was sent, how, and to whom."""

    channel: Channel
    asset: str
    basis: DeliveryBasis
    name: str = ""
    """The recipient's name, or an empty string if it isn't recorded."""
    key: str = ""
    """The recipient's key in `recipients.toml`, if it has an entry."""
    contact: str = ""
    destination: str = ""
    """The directory that got the files, if the recipient has no name."""
    purpose: str = ""
    columns: tuple[tuple[str, str], ...] = ()
    """The name and the treatment of each column."""
    is_personal: bool = True
    """Whether the data has personal or pseudonymized columns, or the node can't rule that out."""


@dataclass(frozen=True, slots=True)
class Transfer:
    """One time that data was sent by a route."""

    at: int
    delivery: str
    """Identifies the delivery, which can have several files."""
    record: str = ""
    """The ID of the version's record, or an empty string if no version describes the rows."""


@dataclass(frozen=True, slots=True)
class TransfersResponse:
    """Everything that left the organization, according to the records of all of the node's coalitions."""

    routes: list[tuple[Route, list[Transfer]]]
    unknown_periods: list[UnsearchedPeriod]
    unavailable_coalitions: list[str]
    member: str
    records_since: int
    """When the node's earliest coalition was created."""
    now: int


class SubjectRecipient(TypedDict):
    """The deliveries of a person's rows that have the same recipient, purpose, and basis."""

    name: str
    """The recipient's name or domain. Empty if it isn't recorded."""
    key: str
    """The recipient's key in `recipients.toml`. Empty if it has no entry."""
    contact: str
    """The `contact` in the recipient's entry."""
    destination: str
    """The directory that got the files, if the recipient has no name."""
    purpose: str
    """The purpose of the deliveries."""
    basis: DeliveryBasis
    """`delivered`, `possibly_delivered`, or `declared` if Comity saw only that the data was written."""
    assets: list[str]
    """The assets that contained the person."""
    columns: list[SentColumn]
    """The columns of those assets. A column whose treatment changed is listed once for each treatment."""
    first_at: int
    """The time of the first delivery in the period."""
    last_at: int
    """The time of the last delivery in the period."""
    deliveries: int
    """The number of deliveries in the period. The files of one run for a recipient count as one."""
    told_at: int | None
    """When the recipient got an erasure notice for the person, if it got no rows of the person afterward."""
    told_by_hand_at: int | None
    """When an operator stated with `--told-by-hand` that someone had told the recipient, on the same condition."""
    is_still_sent: bool
    """Whether the person's last rows were sent together with an erasure notice, which therefore doesn't count."""
    is_other_spelling: bool
    """Whether the recipient got only another spelling of the ID, in a column of mixed spellings. If the IDs are
    case-sensitive, those rows are about someone else.
    """


class WrittenExport(TypedDict):
    """An export that was written with the person's rows, but has neither a declared recipient nor a recorded upload."""

    asset: str
    """The asset."""
    first_at: int
    """When it was first written with the person in the period."""
    last_at: int
    """When it was last written with the person in the period."""
    times: int
    """How often it was written with the person in the period."""


class UnsearchedData(TypedDict):
    """Data that left the organization, and may contain the person."""

    asset: str
    """The asset."""
    channel: Channel
    """`delivery` (by `comity export`), `export`, `upload`, `share`, `exchange`, `partner_step`, `forward`, `agent`, or
    `pooled_query`.
    """
    recipient: str
    """The recipient's name or directory. Empty if neither is recorded."""
    problem: IndexProblem
    """Why it wasn't searched, such as `not_indexed`, `other_kind`, `pseudonymized`, or `expired`."""
    is_personal: bool
    """Whether it has personal or pseudonymized columns, or the node can't rule that out."""
    first_at: int
    """When it first left in the period."""
    last_at: int
    """When it last left in the period."""
    times: int
    """How often it left in the period."""


class RecipientReport(TypedDict):
    """Who received a person's rows, and what wasn't searched."""

    is_complete: bool
    """Whether all personal data that Comity saw leaving in the period was searched. If not, the exit status is 1."""
    period_start: int
    """The first second of the period, which is never earlier than the node's records."""
    period_end: int
    """The last second of the period."""
    id_kinds: list[str]
    """The kinds of ID that were searched."""
    other_id_kinds: list[str]
    """The node's other kinds of ID."""
    versions_searched: int
    """The number of sent versions that were searched."""
    recipients: list[SubjectRecipient]
    """The recipients of the person's rows, in the order of their first deliveries."""
    written_exports: list[WrittenExport]
    """The exports with the person's rows for which Comity knows of no recipient. Another job may have sent them."""
    not_searched: list[UnsearchedData]
    """The data that left in the period and wasn't searched."""
    unknown_periods: list[UnsearchedPeriod]
    """The parts of the period for which records may be missing."""
    unavailable_coalitions: list[str]
    """The coalitions whose records the node can't read."""


class PersonReport(RecipientReport):
    """The decisions about one person, and the recipients of that person's rows. It doesn't include the person's ID."""

    searched: int
    """The number of versions whose index of decisions was checked and searched."""
    decisions: list[SubjectDecision]
    """The versions that contain a decision about the person, oldest first in each coalition."""
    unchecked: list[UncheckedIndex]
    """The versions that could not be searched and may also contain a decision."""
    letter: str | None
    """With `--letter`, the text of the letter."""
