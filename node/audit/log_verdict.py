"""Holds the result of the check of a report's log, and gives `enforced`, `timeline` and `log` of `--json`.

`completeness` derives it, and `headline` puts it into words.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Literal

import msgspec

from comity.node.audit.log_files import LogTimestamp
from comity.node.audit.store_gaps import StoreCoverage
from comity.node.audit.timeline import HeadlineCaveat, HeadlineQuestion, TimelineEvent
from comity.node.audit.wording import Wording
from comity.node.store.history import StoredRecord
from comity.protocol.bodies.governance import Epoch


class LogSummary(msgspec.Struct, frozen=True):
    """One log of the node. `signed` is the size of the newest checkpoint that its ids lead to.

    `node` is empty if the log has no checkpoint.
    """

    origin: str
    size: int
    root: str
    signed: int
    node: str


class WitnessSummary(msgspec.Struct, frozen=True):
    """A key that has cosigned the first `records` leaves.

    `member` is empty unless a certificate names the key. `confirmed`: it is a member's, or the reader has named it.
    """

    name: str
    member: str
    key: str
    since: int
    until: int
    records: int
    confirmed: bool


class LateRecord(msgspec.Struct, frozen=True):
    """A record that states the time `at`, and that the log still lacked at `absent`. `own`: the node signed it."""

    record: str
    kind: str
    member: str
    at: int
    absent: int
    own: bool


class WitnessConfirmation(msgspec.Struct, kw_only=True):
    """How far the witnesses that count confirm a period.

    Attributes:
        until: by member or named key, the last second up to which it has cosigned all records. 0 if it cannot tell.
        members: the other members at the time of the report.
        unconfirmed: the keys that have cosigned, and do not count.
        is_alone: whether the coalition has had one member since the period began.
    """

    until: dict[str, int] = {}
    members: list[str] = []
    unconfirmed: list[str] = []
    is_alone: bool = False


class LogVerdict(msgspec.Struct, kw_only=True):
    """The state of a report's log.

    Attributes:
        words: the frozen wording of the report's format.
        coverage: the findings that follow from the files, and then those that the node states.
        doubts: the other reasons why `enforced` is false. Those without parts are about witnesses.
        gaps: why the rows may be wrong although the log is whole. `remarks` do not change the headline.
        records: those of the timeline, of all time, in the order of the log.
        shows: what the headers prove to be complete, if there are no findings.
        unwitnessed: the number of records after the newest cosignature that counts.
        two_histories: the logs, of any member, for which the report has a proof of two histories.
    """

    words: Wording
    coverage: StoreCoverage = msgspec.field(default_factory=StoreCoverage)
    doubts: list[HeadlineCaveat] = []
    gaps: list[str] = []
    confirmation: WitnessConfirmation = msgspec.field(default_factory=WitnessConfirmation)
    remarks: list[str] = []
    timeline: list[TimelineEvent] = []
    records: dict[bytes, StoredRecord] = {}
    marks: list[LogTimestamp] = []
    epochs: list[Epoch] = []
    logs: list[LogSummary] = []
    shows: Literal["rows", "records", "ids"] = "ids"
    witnesses: list[WitnessSummary] = []
    unwitnessed: int = 0
    late: list[LateRecord] = []
    late_count: int = 0
    own_late_count: int = 0
    two_histories: list[str] = []

    def add_doubt(self, text: str, *parts: HeadlineQuestion) -> None:
        self.doubts.append(HeadlineCaveat(text, parts))

    def iter_observations(self, claim: str) -> Iterator[StoredRecord]:
        """The observations with a claim among `records`, whoever signed them."""
        return (r for r in self.records.values() if r.header.kind == "observation" and r.body.claim == claim)

    def list_all_doubts(self) -> list[HeadlineCaveat]:
        """All doubts, with those that late records and the node's own notes raise."""
        late = self.words("doubt.own_late", count=self.own_late_count)
        # The store notes each copy. A signed restore says more, and witnesses show whether a copy was whole.
        is_known = self.witnesses or any(event.what == "restore" for event in self.timeline)
        restore_notes = [] if is_known else self.coverage.get_restore_notes()
        return [
            *self.doubts,
            *[HeadlineCaveat(late, ("whole",))][: self.own_late_count],
            *map(HeadlineCaveat, restore_notes),
        ]

    @property
    def has_losses(self) -> bool:
        """Whether the node has signed that it lost or pruned records, at any time."""
        controls = (record.body for record in self.records.values() if record.header.kind == "observation")
        return any(
            control.claim in ("pruned", "records_lost")
            or control.parameters.get("cause") == "lost"
            or "restored" in control.parameters
            for control in controls
        )

    def describe_empty_timeline(self) -> str:
        """The sentence in the place of an empty timeline."""
        return self.words("proof.no_events_shown" if self.shows == "ids" else "proof.no_events")

    @property
    def is_enforcement_proved(self) -> bool:
        """The value of `enforced` in `--json`."""
        return not self.coverage.missing_count and not self.list_all_doubts()

    def format_legacy_headline(self) -> str:
        """The headline of the earlier forms, which `--json` keeps."""
        if self.coverage.missing_count:
            return self.words("summary.findings", count=self.coverage.missing_count)
        if not self.is_enforcement_proved:
            return self.words("summary.doubted")
        unwitnessed_note = "" if self.confirmation.until else f" {self.words('summary.unwitnessed')}"
        return self.words("summary.undoubted") + unwitnessed_note

    def to_json(self) -> dict[str, Any]:
        """The keys of `--json`."""
        fields = self.__struct_fields__
        log = {name: getattr(self, name) for name in fields[fields.index("logs") :]}
        log |= {
            "headline": self.format_legacy_headline(),
            "exceptions": [doubt.text for doubt in self.list_all_doubts()],
        }
        return dict(
            msgspec.to_builtins(
                {"enforced": self.is_enforcement_proved, "timeline": self.timeline, "log": log}
            )
        )
