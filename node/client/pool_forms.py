"""The forms and answers of the local API for pooled queries."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Literal, TypeAlias

from comity.protocol.exchange.frames import AnswerState
from comity.protocol.pooling.files import FiguresFile
from comity.protocol.pooling.terms import Terms

SiteState: TypeAlias = AnswerState | Literal["offline"]


@dataclass(frozen=True, slots=True)
class OfferForm:
    """A site's table for pooled queries. The node keeps it, and signs only the limits."""

    table: str
    """The name of the table in the coalition's policy."""
    file: str = ""
    """The absolute path of a CSV or Parquet file. With `asset`, it is a file of that asset."""
    asset: str = ""
    """A governed asset of this organization."""
    columns: dict[str, str] = field(default_factory=dict[str, str])
    """By column of the terms: the site's name for it."""
    values: dict[str, dict[str, str]] = field(default_factory=dict[str, dict[str, str]])
    """By column of the terms, and by the site's value: the value of the terms. An empty one is a missing value."""
    lacks: list[str] = field(default_factory=list[str])
    """The columns of the terms that the site does not offer."""
    least_group: int = 0
    """A larger least group than that of the terms."""
    approval: str = ""
    """A class of authority that approves each answer."""
    askers: list[str] = field(default_factory=list[str])
    """The only members that may ask."""
    questions_per_day: int = 0
    """A lower limit than that of the terms."""
    days: int = 365
    """The days for which the offer holds."""
    encoding: str = ""
    """The encoding of a CSV file that is not UTF-8. Without it, the node assumes CP1252, and says so."""
    time_zone: str = ""
    """The zone in which zoned times get their day. Without it, each time has the day that its file shows."""
    cut: bool = False
    """Whether the offer makes a data cut: rows that the table gets later wait for the next offer."""


@dataclass(frozen=True, slots=True)
class OfferChange:
    """A change of the offer in force."""

    table: str
    """The name of the table."""
    change: Literal["withdraw", "accept_loss"]
    """Withdraw the offer, or accept that the memory of earlier answers is lost."""


@dataclass(frozen=True, slots=True)
class OfferEntry:
    """An offer, as all members see it."""

    offer: str
    """The id of its record."""
    site: str
    """The member that offers."""
    until: int
    """When it ends."""
    least_group: int
    """The fewest persons behind a figure."""
    approvals: list[str]
    """The classes of authority that approve each answer."""
    askers: list[str]
    """The only members that may ask; empty if the terms alone decide."""
    lacks: list[str]
    """The columns that the site does not offer."""
    ended: str
    """Why it is not in force; empty if it is."""
    loss_accepted: int = 0
    """When the site last accepted the loss of its memory of earlier answers; 0 if it never has."""
    cut: int = 0
    """When the site made its data cut; 0 if new rows count at once."""


@dataclass(frozen=True, slots=True)
class OfferedTable:
    """A table that a coalition's policy describes."""

    coalition: str
    """The id of the coalition."""
    coalition_name: str
    """Its name."""
    terms: Terms
    """The terms."""
    offers: list[OfferEntry]
    """The offers that are not withdrawn."""
    partners: list[str]
    """The other members of the coalition, with or without an offer."""


@dataclass(frozen=True, slots=True)
class OwnOffer:
    """An offer of this organization, with the facts that only it has."""

    table: str
    """The name of the table."""
    coalition_name: str
    """The name of the coalition."""
    source: str
    """The file or the asset."""
    entry: OfferEntry
    """The offer as all members see it."""
    problems: list[str]
    """The things that keep the site from answering some or all questions, each with its remedy."""
    rows: int = 0
    """The rows that the site's rules leave."""
    persons: int = 0
    """Their distinct persons."""
    form: OfferForm | None = None
    """The options with which the table was offered."""
    assumptions: list[str] = field(default_factory=list[str])
    """The code page and the time zone that the node has used for the table, each with the option for another."""
    waiting_rows: int = 0
    """The rows that have come since the data cut."""
    figures_held: dict[str, int] = field(default_factory=dict[str, int])
    """By kind of figure: the independent figures that the memory holds."""
    figures_max: int = 0
    """The most figures of one kind that it holds."""


@dataclass(frozen=True, slots=True)
class QuestionForm:
    """A question. If an equal one is still open, the node takes that."""

    table: str
    """The name of the table."""
    sql: str
    """One SELECT."""
    sites: list[str] = field(default_factory=list[str])
    """The members to ask; by default all that offer the table."""
    purpose: str = ""
    """The purpose; by default that of the node, or the only one of the coalition."""
    credential: str = ""
    """The id of a credential for automation; by default that of the node."""


@dataclass(frozen=True, slots=True)
class QuestionEntry:
    """A question, and what this organization has done about it."""

    question: str
    """The id of its record."""
    coalition: str
    """The id of the coalition."""
    coalition_name: str
    """Its name."""
    at: int
    """When it was asked."""
    asker: str
    """The member that has asked."""
    table: str
    """The name of the table."""
    sql: str
    """Its text."""
    purpose: str
    """Its purpose."""
    credential: str
    """The id of the asker's credential."""
    sites: list[str]
    """The members that were asked."""
    state: Literal["", "unanswered", "waits", "declined", "ready", "left"] = ""
    """The state of this organization's answer; empty if it was not asked."""
    reason: str = ""
    """Why the answer has not left."""
    answer_asset: str = ""
    """The asset of that answer."""
    answer: str = ""
    """The id of its newest version."""
    left: list[str] = field(default_factory=list[str])
    """The ids of its versions that have left, the newest first."""
    withheld: list[tuple[str, str, str]] = field(default_factory=list[tuple[str, str, str]])
    """If the question is named by its id: up to 200 figures that stay at the site, each as group, figure and reason."""
    pooled_asset: str = ""
    """At the asker: the asset of the pooled figures."""
    pooled: str = ""
    """The id of its newest version."""


@dataclass(frozen=True, slots=True)
class CollectForm:
    """Ask one site for its answer."""

    question: str
    """The id of the question."""
    site: str
    """The member."""
    intent: str = ""
    """The permitted step that pools the answer. Without it, the node gives only the state."""


@dataclass(frozen=True, slots=True)
class SiteAnswer:
    """The state of a site's answer, as the asker sees it."""

    state: SiteState
    """`answered`, `working`, `waits`, `declined` or `offline`."""
    reason: str = ""
    """Why there is no answer, if the asker may know it."""
    asset: str = ""
    """The asset of the answer."""
    file: FiguresFile | None = None
    """The answer itself."""
    cut: int = 0
    """When the site made the data cut behind the answer; 0 if it has made none."""


@dataclass(frozen=True, slots=True)
class PooledForm:
    """The figures that a step has pooled and recorded."""

    version: str
    """The id of their version."""
    file: FiguresFile | None = None
    """Their file, which the node keeps for its page."""
    with_bundle: bool = False
    """Whether the answer has the records for a proof."""


@dataclass(frozen=True, slots=True)
class PooledAnswer:
    """The records behind pooled figures."""

    bundle: bytes = b""
    """A bundle of their version, the question, the offers and the answers."""
