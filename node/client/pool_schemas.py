"""Defines the local API's requests and responses for pooled queries."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Literal, TypeAlias

from comity.protocol.exchange.frames import SiteResponseState
from comity.protocol.pooling.files import AggregatesFile
from comity.protocol.pooling.terms import TableTerms

SiteState: TypeAlias = SiteResponseState | Literal["offline"]


@dataclass(frozen=True, slots=True)
class OfferRequest:
    """A table that a site offers for pooled queries. The node stores these details and signs only the limits."""

    table: str
    """The name of the table in the coalition's policy."""
    file: str = ""
    """The absolute path of a CSV or Parquet file. If `asset` is also set, this is a file of that asset."""
    asset: str = ""
    """One of your organization's governed assets."""
    columns: dict[str, str] = field(default_factory=dict[str, str])
    """The site's name for each column in the table definition."""
    values: dict[str, dict[str, str]] = field(default_factory=dict[str, dict[str, str]])
    """For each column in the table definition, a mapping from the site's values to the defined values. An empty string
    means a missing value.
    """
    lacks: list[str] = field(default_factory=list[str])
    """The columns in the table definition that the site does not offer."""
    least_group: int = 0
    """A minimum group size that is larger than the one in the table definition."""
    approval: str = ""
    """An authority class that must approve each response."""
    askers: list[str] = field(default_factory=list[str])
    """The only members that may submit queries."""
    questions_per_day: int = 0
    """A daily query limit that is lower than the one in the table definition."""
    days: int = 365
    """The number of days for which the offer is valid."""
    encoding: str = ""
    """The encoding of a CSV file that is neither UTF-8, nor UTF-16 with a byte order mark."""
    time_zone: str = ""
    """The time zone used to convert zoned timestamps to dates. If omitted, each timestamp keeps the date written in the
    file.
    """
    cut: bool = False
    """Whether the offer makes a data cut, so that rows added later are excluded until the next offer."""


@dataclass(frozen=True, slots=True)
class OfferChangeRequest:
    """A change to the active offer."""

    table: str
    """The name of the table."""
    change: Literal["withdraw", "accept_loss"]
    """Whether to withdraw the offer or to accept that the history of earlier responses is lost."""


@dataclass(frozen=True, slots=True)
class OfferEntry:
    """An offer, as seen by all members."""

    offer: str
    """The ID of its record."""
    site: str
    """The member that offers the table."""
    until: int
    """When the offer expires."""
    least_group: int
    """The minimum number of people that an aggregate must be based on."""
    approvals: list[str]
    """The authority classes that must approve each response."""
    askers: list[str]
    """The only members that may submit queries. Empty if only the table definition restricts this."""
    lacks: list[str]
    """The columns that the site does not offer."""
    ended: str
    """Why the offer is not active. Empty if it is active."""
    loss_accepted: int = 0
    """When the site last accepted the loss of its response history, or 0 if it never has."""
    cut: int = 0
    """When the site made its data cut, or 0 if new rows are included immediately."""


@dataclass(frozen=True, slots=True)
class OfferedTable:
    """A table defined in a coalition's policy."""

    coalition: str
    """The ID of the coalition."""
    coalition_name: str
    """The coalition's name."""
    terms: TableTerms
    """The table definition."""
    offers: list[OfferEntry]
    """The offers that have not been withdrawn."""
    partners: list[str]
    """The other members of the coalition, with or without an offer."""


@dataclass(frozen=True, slots=True)
class OwnOffer:
    """One of your organization's offers, including details that are not shared with other members."""

    table: str
    """The name of the table."""
    coalition_name: str
    """The name of the coalition."""
    source: str
    """The file or the asset."""
    entry: OfferEntry
    """The offer as seen by all members."""
    problems: list[str]
    """The problems that prevent the site from responding to some or all queries, each with its fix."""
    rows: int = 0
    """The number of rows that remain after the site's rules are applied."""
    persons: int = 0
    """The number of distinct people in those rows."""
    form: OfferRequest | None = None
    """The options with which the table was offered."""
    assumptions: list[str] = field(default_factory=list[str])
    """The code page and time zone that the node assumed for the table, each with the option that overrides it."""
    waiting_rows: int = 0
    """The number of rows added since the data cut."""
    figures_held: dict[str, int] = field(default_factory=dict[str, int])
    """The number of independent aggregates in the response history, keyed by kind of aggregate."""
    figures_max: int = 0
    """The maximum number of aggregates of each kind that the response history can store."""


@dataclass(frozen=True, slots=True)
class PooledQueryRequest:
    """A pooled query. If an identical query is still open, the node reuses it."""

    table: str
    """The name of the table."""
    sql: str
    """A single SELECT statement."""
    sites: list[str] = field(default_factory=list[str])
    """The members to query. Defaults to all members that offer the table."""
    purpose: str = ""
    """The purpose. Defaults to the node's purpose, or to the coalition's purpose if it has only one."""
    credential: str = ""
    """The ID of an automation credential. Defaults to the node's automation credential."""


@dataclass(frozen=True, slots=True)
class PooledQueryEntry:
    """A pooled query, and how your organization has handled it."""

    question: str
    """The ID of its record."""
    coalition: str
    """The ID of the coalition."""
    coalition_name: str
    """The coalition's name."""
    at: int
    """When the query was submitted."""
    asker: str
    """The member that submitted the query."""
    table: str
    """The name of the table."""
    sql: str
    """The query's SQL."""
    purpose: str
    """The query's purpose."""
    credential: str
    """The ID of the requester's credential."""
    sites: list[str]
    """The members that were queried."""
    state: Literal["", "unanswered", "waits", "declined", "ready", "left"] = ""
    """The state of your organization's response. Empty if your organization was not queried."""
    reason: str = ""
    """Why the response has not been sent."""
    answer_asset: str = ""
    """The asset that stores the response."""
    answer: str = ""
    """The ID of the response's latest version."""
    left: list[str] = field(default_factory=list[str])
    """The IDs of the response versions that were sent, newest first."""
    withheld: list[tuple[str, str, str]] = field(default_factory=list[tuple[str, str, str]])
    """If the query was requested by ID, up to 200 aggregates that the site withheld, each as group, aggregate, and
    reason.
    """
    pooled_asset: str = ""
    """On the requester's node, the asset that stores the pooled result."""
    pooled: str = ""
    """The ID of the pooled result's latest version."""


@dataclass(frozen=True, slots=True)
class CollectRequest:
    """A request for one site's response."""

    question: str
    """The ID of the query."""
    site: str
    """The member."""
    intent: str = ""
    """The intent of the permitted step that pools the response. If omitted, the node returns only the state."""


@dataclass(frozen=True, slots=True)
class CollectResponse:
    """The state of a site's response, as seen by the requester."""

    state: SiteState
    """`answered`, `working`, `waits`, `declined`, or `offline`."""
    reason: str = ""
    """Why there is no response, if the requester is allowed to know."""
    asset: str = ""
    """The asset that stores the response."""
    file: AggregatesFile | None = None
    """The response file."""
    cut: int = 0
    """When the site made the data cut that the response is based on, or 0 if there is none."""


@dataclass(frozen=True, slots=True)
class PooledResultRequest:
    """The aggregates that a step has pooled and recorded."""

    version: str
    """The ID of the pooled result's version."""
    file: AggregatesFile | None = None
    """The result file, which the node stores for its web UI."""
    with_bundle: bool = False
    """Whether to include the records for a proof in the response."""


@dataclass(frozen=True, slots=True)
class PooledResultResponse:
    """The records that support a pooled result."""

    bundle: bytes = b""
    """A bundle containing the result's version, the query, the offers, and the site responses."""
