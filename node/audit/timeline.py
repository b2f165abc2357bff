"""Builds an audit report's timeline of control changes, and the caveats that those changes raise.

Control changes include changes to audit mode, rules, and members, as well as restoring or pruning the node's store. A
caveat is a reason to answer "no" to one of the three yes-or-no questions at the top of the report. Everything here
follows from signed records, so `comity verify` can derive it again.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from itertools import accumulate
from typing import Final, Literal, TypeAlias

import msgspec

from comity.node.audit.adverse_records import AdverseRecordFinder
from comity.node.audit.past_governance import GovernanceHistory
from comity.node.audit.wording import Wording
from comity.node.derived_state.audit_mode_records import AuditModeScope, parse_audit_mode_records
from comity.node.store.history import StoredRecord
from comity.protocol.bodies.control_changes import CONTROL_CLAIMS_BY_SUBJECT, get_int_parameter
from comity.protocol.bodies.governance import Credential, Epoch
from comity.protocol.decision_inputs.governance_index import REVOKING_KINDS
from comity.protocol.serialization.kinds import list_kinds_with_trait
from comity.protocol.serialization.name_escaping import unescape_asset_names
from comity.protocol.serialization.toml_values import format_utc_timestamp

HeadlineQuestion: TypeAlias = Literal["enforced", "whole", "witnessed"]
"""One of the three yes-or-no questions in an audit report's headline."""
LISTED_ITEMS_MAX: Final = 20
"""The maximum number of patterns in one sentence, and of audit mode intervals listed as exceptions. Readers would skip
a longer list.
"""
_LOGGED_KINDS: Final = frozenset(list_kinds_with_trait("logged"))


class TimelineEvent(msgspec.Struct, frozen=True):
    """An entry in an audit report's timeline, such as a rule change, a restore, or a revocation.

    Attributes:
        at: the record's timestamp. For `rules` and `members`, the node may have received the record much later.
        what: `log_begins`, `audit_mode_begins`, `audit_mode_changes`, `audit_mode_ends`, `restore`, `records_lost`,
            `pruned`, `rules`, `members`, `revocation`, or `suspension`.
        record: the hex ID of the record that reports the event.
    """

    at: int
    what: str
    record: str
    text: str


class HeadlineCaveat(msgspec.Struct, frozen=True):
    """A reason to answer "no" to some of the three yes-or-no questions at the top of an audit report.

    `parts` lists the affected questions: `enforced` (rules were enforced), `whole` (the history is complete), or
    `witnessed` (witnesses confirm the history).
    """

    text: str
    parts: tuple[HeadlineQuestion, ...] = ("enforced", "whole")


class Timeline(msgspec.Struct, frozen=True):
    """The events of an audit report's period in log order, and the caveats that they raise about the report."""

    events: list[TimelineEvent]
    doubts: list[HeadlineCaveat]


class ArrivalWindow(msgspec.Struct, frozen=True):
    """The time window in which a record entered the node's log, according to signed timestamps.

    `lacked` is a time at which the log didn't contain the record yet. `held` is a time at which it did. Either time is
    0 if unknown.
    """

    lacked: int = 0
    held: int = 0


def belongs_in_timeline(kind: str, subject: Sequence[bytes]) -> bool:
    """Check whether an audit report's timeline needs a record, given the `kind` and `subject` header fields."""
    return kind in _LOGGED_KINDS or (
        kind == "observation" and any(digest in CONTROL_CLAIMS_BY_SUBJECT for digest in subject)
    )


def build_timeline(
    records: Sequence[StoredRecord],
    history: GovernanceHistory,
    since: int,
    before: int,
    arrivals: Mapping[str, ArrivalWindow],
) -> Timeline:
    """Build an audit report's timeline for a period: changes to rules, members, audit mode, and the node's log.

    Args:
        records: all records that pass `belongs_in_timeline`, including those outside the period, in log order.
        history: the lookup for past epochs and records. For each item in `records`, it must be able to find the
            credential or certificate under which the item was signed, and any record that the item revokes or suspends.
        arrivals: when each record entered the node's log, by hex record ID.
    """
    controls = [record for record in records if is_control_record(record, history)]
    wording = history.wording
    events = [*_iter_log_events(controls, wording), *_iter_revocation_events(records, history, since, before)]
    changes = list(_iter_audit_mode_changes(controls))
    for (_, earlier), (record, mode) in zip([(None, AuditModeScope()), *changes], changes, strict=False):
        change = (
            "ends" if mode == AuditModeScope() else "begins" if earlier == AuditModeScope() else "changes"
        )
        assets = _describe_audit_mode_assets(earlier if change == "ends" else mode, wording)
        events.append(
            _build_event(
                record, f"audit_mode_{change}", wording(f"timeline.audit_mode_{change}", assets=assets)
            )
        )
    positions = {record.id.hex(): position for position, record in enumerate(records)}
    audit_mode_doubts, completeness_doubts = (
        list(dict.fromkeys(doubt for first, last, doubt in spans if first < before and since <= last))
        for spans in (
            _iter_audit_mode_intervals(controls, changes, before, wording),
            _iter_incomplete_intervals(controls, wording),
        )
    )
    if (more := len(audit_mode_doubts) - LISTED_ITEMS_MAX) > 0:
        audit_mode_doubts[LISTED_ITEMS_MAX:] = [
            HeadlineCaveat(wording("doubt.audit_mode_more", count=more), ("enforced",))
        ]
    # Sort older epochs first, because the first log begins before it receives the epochs that predate it.
    first_control_at = min((control.header.at for control in controls), default=0)
    positions |= {
        r.id.hex(): -1 for r in records if r.id in history.epochs and r.header.at < first_control_at
    }
    period_events = [event for event in events if since <= event.at < before]
    for event in _iter_rule_change_events(records, history):
        arrival = arrivals.get(event.record, ArrivalWindow())
        # Rules that were drafted before the period may have taken effect during it.
        may_arrive = max(event.at, arrival.lacked) < before and since <= (arrival.held or before)
        if may_arrive or since <= event.at < before:
            text = f"{event.text} {_describe_arrival_window(arrival, event.at, wording)}"
            period_events.append(msgspec.structs.replace(event, text=text))
    return Timeline(
        sorted(period_events, key=lambda event: positions[event.record]),
        audit_mode_doubts + completeness_doubts,
    )


def _describe_arrival_window(arrival: ArrivalWindow, signed_at: int, wording: Wording) -> str:
    """Describe when a rule change reached the node, which is the earliest that it could take effect there."""
    absent_at = format_utc_timestamp(arrival.lacked)
    present_at = format_utc_timestamp(arrival.held)
    if not arrival.held:
        return wording("timeline.arrival_unknown")
    is_bounded = signed_at < arrival.lacked <= arrival.held
    return wording(
        "timeline.arrived_between" if is_bounded else "timeline.arrived_by", lacked=absent_at, held=present_at
    )


def _build_event(record: StoredRecord, what: str, text: str) -> TimelineEvent:
    return TimelineEvent(record.header.at, what, record.id.hex(), text)


def is_control_record(record: StoredRecord, history: GovernanceHistory) -> bool:
    """Check whether a record is the node's own signed report of an event such as pruning or starting a new log.

    A record that a person or a partner signed does not count.
    """
    if record.header.kind != "observation" or record.member != history.member or record.authority is None:
        return False
    authority = history.find(record.authority)
    is_of_node = authority is None or not isinstance(authority.body, Credential)
    return is_of_node and [CONTROL_CLAIMS_BY_SUBJECT.get(digest) for digest in record.header.subject] == [
        record.body.claim
    ]


def _iter_log_events(controls: Sequence[StoredRecord], wording: Wording) -> Iterator[TimelineEvent]:
    for control in controls:
        claim = control.body.claim
        values = control.body.parameters
        if claim == "log_begins":
            by_cause = wording.sections["log_begins"]
            yield _build_event(control, claim, by_cause.get(values.get("cause"), by_cause["start"]))
        if get_int_parameter(values, "restored"):
            yield _build_event(control, "restore", _describe_restore(control, wording))
        if claim == "records_lost":
            yield _build_event(control, claim, _describe_record_loss(control, wording))
        if claim == "pruned":
            count = get_int_parameter(values, "records")
            limit = format_utc_timestamp(get_int_parameter(values, "before"))
            yield _build_event(control, claim, wording("timeline.pruned", before=limit, count=count))


def _describe_restore(record: StoredRecord, wording: Wording) -> str:
    backup, at = (
        format_utc_timestamp(get_int_parameter(record.body.parameters, name))
        for name in ("backup", "restored")
    )
    return wording("timeline.restore", at=at, backup=backup)


def _describe_record_loss(record: StoredRecord, wording: Wording) -> str:
    signed_count, stored_count = (
        get_int_parameter(record.body.parameters, name) for name in ("signed", "held")
    )
    return wording("timeline.records_lost", held=stored_count, signed=signed_count)


def _iter_incomplete_intervals(
    controls: Sequence[StoredRecord], wording: Wording
) -> Iterator[tuple[int, int, HeadlineCaveat]]:
    """Yield each interval for which the log may be incomplete, as its first second, last second, and the reason."""
    pruned = 0
    # For each log: the last time up to which it is known to be complete, and the start time of the next log.
    ends: dict[object, tuple[int, int]] = {}
    log = None
    last = 0
    for control in controls:
        claim = control.body.claim
        values = control.body.parameters
        at = control.header.at
        pruned = max(pruned, get_int_parameter(values, "before" if claim == "pruned" else "pruned"))
        if values.get("earlier"):
            yield (
                0,
                at,
                HeadlineCaveat(
                    wording("doubt.audit_mode_earlier", at=format_utc_timestamp(at)), ("enforced",)
                ),
            )
        if claim == "records_lost":
            yield (
                *ends.get(values.get("log"), (0, max(at, last))),
                HeadlineCaveat(_describe_record_loss(control, wording)),
            )
        if claim == "log_begins":
            backup = get_int_parameter(values, "backup")
            restored = get_int_parameter(values, "restored")
            ends[log] = (min(backup or last, at), max(at, last))
            log = values.get("log")
            when = format_utc_timestamp(at)
            if restored:
                doubt = HeadlineCaveat(_describe_restore(control, wording))
                yield min(backup, restored, at), max(backup, restored, at), doubt
            if values.get("cause") == "lost":
                yield 0, at, HeadlineCaveat(wording("doubt.store_lost", at=when))
            if values.get("cause") == "upgrade":
                yield 0, at, HeadlineCaveat(wording("doubt.upgrade", at=when))
        last = max(last, at)
    yield (
        0,
        pruned - 1,
        HeadlineCaveat(wording("doubt.pruned", before=format_utc_timestamp(pruned)), ("whole",)),
    )


def _iter_audit_mode_changes(
    controls: Sequence[StoredRecord],
) -> Iterator[tuple[StoredRecord, AuditModeScope]]:
    """Yield a `(record, new setting)` pair for each change to the audit mode setting.

    A long setting is split across several records. In that case, the pair contains the last of them.
    """
    records = [control for control in controls if control.body.claim == "audit_mode"]
    earlier = AuditModeScope()
    for record, mode in zip(
        records, parse_audit_mode_records(r.body.parameters for r in records), strict=True
    ):
        if mode is not None and mode != earlier:
            yield record, (earlier := mode)


def _iter_audit_mode_intervals(
    controls: Sequence[StoredRecord],
    changes: Sequence[tuple[StoredRecord, AuditModeScope]],
    before: int,
    wording: Wording,
) -> Iterator[tuple[int, int, HeadlineCaveat]]:
    """Yield each interval during which audit mode was on, as `(first second, last second, caveat)`.

    The caveat is a warning for the audit report that rules were not enforced during the interval. If the node's clock
    went backward, the interval is widened to its earliest possible start and its latest possible end.
    """
    times = [
        max(control.header.at, get_int_parameter(control.body.parameters, "latest")) for control in controls
    ]
    latest = dict(zip((control.id for control in controls), accumulate(times, max), strict=True))
    backwards = accumulate((control.header.at for control in reversed(controls)), min)
    earliest = dict(zip((control.id for control in reversed(controls)), backwards, strict=True))
    for (record, mode), (end, _) in zip(changes, [*changes[1:], (None, None)], strict=False):
        if mode != AuditModeScope():
            first = earliest[record.id]
            last = latest[end.id] if end is not None else before
            text = wording(
                "doubt.audit_mode" if end is not None else "doubt.audit_mode_open",
                first=format_utc_timestamp(first),
                last=format_utc_timestamp(last) if end is not None else "",
                assets=_describe_audit_mode_assets(mode, wording),
            )
            yield first, last, HeadlineCaveat(text, ("enforced",))


def _describe_audit_mode_assets(mode: AuditModeScope, wording: Wording) -> str:
    pattern_text = ""
    follows_exception = False
    for pattern in map(unescape_asset_names, mode.patterns[:LISTED_ITEMS_MAX]):
        is_exception = pattern.startswith("!")
        if pattern_text:
            pattern_text += wording("patterns.also") if follows_exception and not is_exception else ", "
        pattern_text += wording("patterns.exception", pattern=pattern[1:]) if is_exception else pattern
        follows_exception = is_exception
    if (more := len(mode.patterns) - LISTED_ITEMS_MAX) > 0:
        pattern_text += wording("patterns.more", count=more)
    others = wording("patterns.others", count=mode.others) if mode.others else ""
    return (
        wording("patterns.both", named=pattern_text, others=others)
        if pattern_text and others
        else pattern_text or others
    )


def _iter_rule_change_events(
    records: Sequence[StoredRecord], history: GovernanceHistory
) -> Iterator[TimelineEvent]:
    owners: dict[str, object] = {}
    for record in records:
        body = record.body
        if record.header.kind == "owner_policy":
            # An organization signs its policy again after a key change, which is not a rule change.
            terms = (body.consents, body.rules)
            if owners.get(record.member) != terms:
                yield _build_event(
                    record, "rules", history.wording("timeline.owner_policy", member=record.member)
                )
            owners[record.member] = terms
        elif record.id in history.epochs:
            for what, change in _describe_epoch_changes(
                body, history.epochs.get(body.previous), history.wording
            ):
                text = history.wording(
                    "timeline.epoch", epoch=history.get_epoch_number(record.id), change=change
                )
                yield _build_event(record, what, text)


def _describe_epoch_changes(
    epoch: Epoch, previous: Epoch | None, wording: Wording
) -> Iterator[tuple[str, str]]:
    """Yield each change that an epoch makes, as an event type (`members` or `rules`) and a description."""
    keys = {member.id: member.keys for member in (previous.members if previous else ())}
    members = {member.id for member in epoch.members}
    added, removed = (", ".join(sorted(ids)) for ids in (members - keys.keys(), keys.keys() - members))
    if added and removed:
        yield "members", wording("timeline.adds_and_removes", added=added, removed=removed)
    elif added or removed:
        yield "members", wording("timeline.adds" if added else "timeline.removes", members=added or removed)
    if rekeyed := [member.id for member in epoch.members if keys.get(member.id, member.keys) != member.keys]:
        yield "members", wording("timeline.changes_keys", members=", ".join(rekeyed))
    if previous is not None and previous.list_taxonomy_and_policies() != epoch.list_taxonomy_and_policies():
        yield "rules", wording("timeline.changes_rules")


def _iter_revocation_events(
    records: Sequence[StoredRecord], history: GovernanceHistory, since: int, before: int
) -> Iterator[TimelineEvent]:
    adverse_by_subject: defaultdict[bytes, list[StoredRecord]] = defaultdict(list)
    for record in records:
        if record.header.kind in REVOKING_KINDS and since <= record.header.at < before:
            for subject in record.header.subject:
                adverse_by_subject[subject].append(record)
    findings = AdverseRecordFinder(history, lambda subject: adverse_by_subject.get(subject, ()))
    for subject, adverse in adverse_by_subject.items():
        target = history.find(subject)
        if target is None:
            # Without the target, nobody can tell whether the record is valid. List it anyway, or deleting the target
            # would hide the record.
            for record in (record for record in adverse if record.authority is None):
                kind = record.header.kind
                short = subject.hex()[:16]
                text = history.wording("timeline.unknown_target", member=record.member, kind=kind, id=short)
                yield _build_event(record, kind, text)
        elif target.header.kind != "intent":
            for finding in (f for f in findings.find_adverse_records([target], 0) if f.target.id == subject):
                text = finding.format_sentence(history)
                yield _build_event(finding.record, finding.record.header.kind, text[0].upper() + text[1:])
