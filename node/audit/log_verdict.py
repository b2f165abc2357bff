"""Defines the result of checking an audit report's log.

The result supplies the `enforced`, `timeline`, `restores`, and `log` keys of `--json` output.
`comity.node.audit.completeness` computes it, and `comity.node.audit.headline` turns it into text.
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
    """A summary of one of the node's logs, as verified from an audit report.

    Attributes:
        signed: the number of entries that the newest matching checkpoint covers. A checkpoint matches if its root hash
            agrees with the log's record IDs.
        node: the node that signed the log, or an empty string if the log has no checkpoint.
    """

    origin: str
    size: int
    root: str
    signed: int
    node: str


class WitnessSummary(msgspec.Struct, frozen=True):
    """A witness key that has cosigned the first `records` entries of the log.

    Attributes:
        member: the member whose node certificate contains the key, or an empty string if no certificate does.
        confirmed: whether the key belongs to a member or was specified by the person verifying the report.
    """

    name: str
    member: str
    key: str
    since: int
    until: int
    records: int
    confirmed: bool


class LateRecord(msgspec.Struct, frozen=True):
    """A record that entered a node's log long after the record's own timestamp.

    `at` is the record's timestamp, and `absent` is a later time at which the log still lacked the record. `own` is true
    if the audited node signed the record itself.
    """

    record: str
    kind: str
    member: str
    at: int
    absent: int
    own: bool


class SignedRestore(msgspec.Struct, frozen=True):
    """A restore from backup that the node reported in the signed record `record`. Both times are Unix timestamps."""

    record: str
    backup: int
    restored: int


class WitnessConfirmation(msgspec.Struct, kw_only=True):
    """The extent to which trusted witnesses confirm an audit report's period.

    A witness is trusted if it is a member, or if the person verifying the report specified its key.

    Attributes:
        until: for each trusted witness, the last second up to which it has cosigned all records, or 0 if unknown.
        members: the other members at the time of the report.
        unconfirmed: the keys that have cosigned but are not trusted.
        is_alone: whether the coalition has had only one member since the period began.
    """

    until: dict[str, int] = {}
    members: list[str] = []
    unconfirmed: list[str] = []
    is_alone: bool = False


class LogVerdict(msgspec.Struct, kw_only=True):
    """The result of checking an audit report's log for missing or modified records.

    The report's headline is built from this result. The headline answers three questions: whether rules were enforced,
    whether the history is complete, and whether witnesses confirm the history.

    Attributes:
        words: the fixed phrases that the report's format uses for its text.
        coverage: the problems found in the report's files, followed by the problems that the node itself reports.
        doubts: caveats, which are further reasons why enforcement is not proved. Each caveat lists the headline
            questions that it affects. That list is empty for a caveat about witnesses.
        gaps: reasons why the report's rows may be wrong even though the log is complete.
        remarks: notes that do not affect the headline.
        records: the records behind the report's timeline, including those outside the reporting period, in log order.
        signed_restores: every restore that the node reported in `records`.
        restores: the signed restores that could explain why records are missing. Empty unless records are missing.
        shows: what the report proves to be complete if no problems were found: its `rows`, its `records`, or only its
            record `ids`.
        unwitnessed: the number of records after the newest cosignature by a trusted witness.
        two_histories: the logs, of any member, for which the report proves that two conflicting histories exist.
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
    signed_restores: list[SignedRestore] = []
    restores: list[SignedRestore] = []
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
        """Iterate over the records in an audit report's timeline that state one type of fact, such as a pruning.

        These records have the kind `observation`. `claim` is the type of fact to select, such as `pruned`. Records are
        included regardless of who signed them.
        """
        return (r for r in self.records.values() if r.header.kind == "observation" and r.body.claim == claim)

    def list_all_doubts(self) -> list[HeadlineCaveat]:
        """Return all caveats about what an audit report proves.

        In addition to the caveats from checking the log, the result has caveats for two situations: the node logged its
        own records late, or the node noted that its store was restored.
        """
        late = self.words("doubt.own_late", count=self.own_late_count)
        # The store records every time it is copied. Skip those notes if there is better evidence: a signed restore
        # record gives more detail, and witnesses show whether a copy was complete.
        is_known = self.witnesses or any(event.what == "restore" for event in self.timeline)
        restore_notes = [] if is_known else self.coverage.get_restore_notes()
        late_caveats = [HeadlineCaveat(late, ("whole",))] if self.own_late_count else []
        return [*self.doubts, *late_caveats, *map(HeadlineCaveat, restore_notes)]

    @property
    def has_losses(self) -> bool:
        """Whether the node has ever signed a statement that it lost or pruned records."""
        controls = (record.body for record in self.records.values() if record.header.kind == "observation")
        return any(
            control.claim in ("pruned", "records_lost")
            or control.parameters.get("cause") == "lost"
            or "restored" in control.parameters
            for control in controls
        )

    def describe_empty_timeline(self) -> str:
        """Return the sentence to display when the report's timeline has no events."""
        return self.words("proof.no_events_shown" if self.shows == "ids" else "proof.no_events")

    @property
    def is_enforcement_proved(self) -> bool:
        """Whether the log check produced no findings and no caveats. This is `enforced` in `--json` output."""
        return not self.coverage.missing_count and not self.list_all_doubts()

    def to_json(self) -> dict[str, Any]:
        """Return the `enforced`, `timeline`, `restores`, and `log` keys of `--json` output."""
        fields = self.__struct_fields__
        log = {name: getattr(self, name) for name in fields[fields.index("logs") :]}
        log["exceptions"] = [doubt.text for doubt in self.list_all_doubts()]
        return dict(
            msgspec.to_builtins(
                {
                    "enforced": self.is_enforcement_proved,
                    "timeline": self.timeline,
                    "restores": self.restores,
                    "log": log,
                }
            )
        )
