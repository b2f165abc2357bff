"""Lists a report's changes of control (audit mode, rules, members, restores, prunings), and the doubts they raise.

A doubt is a reason why the headline cannot be green.
All of it follows from signed records, so `comity verify` derives it again.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from itertools import accumulate
from typing import Final, Literal, TypeAlias

import msgspec

from comity.node.audit.adverse_records import Findings
from comity.node.audit.past_governance import PastGovernance
from comity.node.client.audit_mode_file import Observed
from comity.node.facts.audit_mode_records import AuditMode, audit_modes
from comity.node.store.history import Stored
from comity.protocol.bodies.control_changes import CONTROLS, number_in
from comity.protocol.bodies.governance import Credential
from comity.protocol.deciding.state import TAKING_BACK
from comity.protocol.writing.kinds import kinds_with
from comity.protocol.writing.spelling import assets_as_written, with_article
from comity.protocol.writing.toml_values import date_of

Part: TypeAlias = Literal["enforced", "whole", "witnessed"]
"""The parts of the headline."""
NAMED_MAX: Final = 20
"""Patterns in one sentence, and spans of audit mode among the exceptions. A reader skips a longer list."""
_LOGGED: Final = frozenset(kinds_with("logged"))
_BEGINS: Final = {
    "start": "The node began its log.",
    "upgrade": "The node began its log with the records of an earlier release.",
    "key": "The node continued its log with a new key.",
    "lost": "The node began a new log, because its store was lost.",
}


class Event(msgspec.Struct, frozen=True):
    """A change of control.

    Attributes:
        at: the time that the record states. For `rules` and `members` the node may have taken the record much later.
        what: `log_begins`, `audit_mode_begins`, `audit_mode_changes`, `audit_mode_ends`, `restore`, `records_lost`,
            `pruned`, `rules`, `members`, `revocation` or `suspension`.
        record: the id of the record that states it, in hex.
    """

    at: int
    what: str
    record: str
    text: str


class Doubt(msgspec.Struct, frozen=True):
    """A reason why some parts of the headline say no."""

    text: str
    parts: tuple[Part, ...] = ("enforced", "whole")


class Timeline(msgspec.Struct, frozen=True):
    """The events of a period in the order of the log, and its doubts."""

    events: list[Event]
    doubts: list[Doubt]


class Arrival(msgspec.Struct, frozen=True):
    """Signed times at which the node's log still lacked a record, and at which it held it. 0 if none is known."""

    lacked: int = 0
    held: int = 0


def is_of_timeline(kind: str, subject: Sequence[bytes]) -> bool:
    """Whether `timeline_of` needs a record, by its header."""
    return kind in _LOGGED or (kind == "observation" and any(digest in CONTROLS for digest in subject))


def timeline_of(
    records: Sequence[Stored], past: PastGovernance, since: int, before: int, arrivals: Mapping[str, Arrival]
) -> Timeline:
    """The timeline of a period.

    Args:
        records: those of `is_of_timeline`, of all time, in the order of the log.
        past: it also finds the records that these revoke or suspend, and the authority over all of them.
        arrivals: by the id of a record, in hex.
    """
    controls = [record for record in records if is_control(record, past)]
    events = [*_log_events(controls), *_revocation_events(records, past, since, before)]
    changes = list(_audit_modes(controls))
    for (_, earlier), (record, mode) in zip([(None, AuditMode()), *changes], changes, strict=False):
        what = "ends" if mode == AuditMode() else "begins" if earlier == AuditMode() else "changes"
        text = (
            f"Audit mode ended for {_asset_words(earlier)}."
            if what == "ends"
            else f"Audit mode {'began for' if what == 'begins' else 'changed to'} {_asset_words(mode)}."
        )
        events.append(_event(record, f"audit_mode_{what}", text))
    places = {record.id.hex(): place for place, record in enumerate(records)}
    observed, lacking = (
        list(dict.fromkeys(doubt for first, last, doubt in spans if first < before and since <= last))
        for spans in (_audit_mode_spans(controls, changes, before), _lacking_spans(controls))
    )
    if (more := len(observed) - NAMED_MAX) > 0:
        observed[NAMED_MAX:] = [
            Doubt(f"This list leaves out {more} more of the times in audit mode.", ("enforced",))
        ]
    # The first log begins before it takes the epochs that are older than itself.
    begun = min((control.header.at for control in controls), default=0)
    places |= {r.id.hex(): -1 for r in records if r.id in past.epochs and r.header.at < begun}
    shown = [event for event in events if since <= event.at < before]
    for event in _rule_events(records, past):
        arrival = arrivals.get(event.record, Arrival())
        # Rules that were drafted before the period may have come into force in it.
        may_arrive = max(event.at, arrival.lacked) < before and since <= (arrival.held or before)
        if may_arrive or since <= event.at < before:
            shown.append(
                msgspec.structs.replace(event, text=f"{event.text} {_arrival_sentence(arrival, event.at)}")
            )
    return Timeline(sorted(shown, key=lambda event: places[event.record]), observed + lacking)


def _arrival_sentence(arrival: Arrival, signed: int) -> str:
    """Say when rules reached the node. They were not in force there before."""
    lacked, held = date_of(arrival.lacked), date_of(arrival.held)
    if not arrival.held:
        return "No checkpoint shows when it reached this node."
    is_bounded = signed < arrival.lacked <= arrival.held
    return f"It reached this node {f'between {lacked} and' if is_bounded else 'by'} {held}."


def _event(record: Stored, what: str, text: str) -> Event:
    return Event(record.header.at, what, record.id.hex(), text)


def is_control(record: Stored, past: PastGovernance) -> bool:
    """Whether the node states a change of control in a record. A person or a partner cannot state one for it."""
    if record.header.kind != "observation" or record.member != past.member or record.authority is None:
        return False
    authority = past.find(record.authority)
    is_of_node = authority is None or not isinstance(authority.body, Credential)
    return is_of_node and [CONTROLS.get(digest) for digest in record.header.subject] == [record.body.claim]


def _log_events(controls: Sequence[Stored]) -> Iterator[Event]:
    for control in controls:
        claim, values = control.body.claim, control.body.parameters
        if claim == "log_begins":
            yield _event(control, claim, _BEGINS.get(values.get("cause"), _BEGINS["start"]))
        if number_in(values, "restored"):
            yield _event(control, "restore", _restore_sentence(control))
        if claim == "records_lost":
            yield _event(control, claim, _loss_sentence(control))
        if claim == "pruned":
            count, limit = number_in(values, "records"), date_of(number_in(values, "before"))
            yield _event(
                control, claim, f"Records from before {limit} were pruned, {count} of them in the log."
            )


def _restore_sentence(record: Stored) -> str:
    backup, at = (date_of(number_in(record.body.parameters, name)) for name in ("backup", "restored"))
    return f"The node was restored at {at} to its state of {backup}. Records in between may be missing."


def _loss_sentence(record: Stored) -> str:
    signed, held = (number_in(record.body.parameters, name) for name in ("signed", "held"))
    return f"Records were lost: the store holds {held} of an earlier log, and cannot prove its checkpoint of {signed}."


def _lacking_spans(controls: Sequence[Stored]) -> Iterator[tuple[int, int, Doubt]]:
    """The times about which the log may not say everything: the first second, the last second, and why."""
    pruned = 0
    # By log: the last time up to which it is known to be whole, and the beginning of the next log.
    ends: dict[object, tuple[int, int]] = {}
    log, last = None, 0
    for control in controls:
        claim, values, at = control.body.claim, control.body.parameters, control.header.at
        pruned = max(pruned, number_in(values, "before" if claim == "pruned" else "pruned"))
        if values.get("earlier"):
            text = f"Audit mode was set before the node first started at {date_of(at)}. No record has its assets."
            yield 0, at, Doubt(text, ("enforced",))
        if claim == "records_lost":
            yield *ends.get(values.get("log"), (0, max(at, last))), Doubt(_loss_sentence(control))
        if claim == "log_begins":
            backup, restored = number_in(values, "backup"), number_in(values, "restored")
            ends[log] = (min(backup or last, at), max(at, last))
            log, when = values.get("log"), date_of(at)
            if restored:
                yield min(backup, restored, at), max(backup, restored, at), Doubt(_restore_sentence(control))
            if values.get("cause") == "lost":
                yield 0, at, Doubt(f"The node's store was lost. Records from before {when} may be missing.")
            if values.get("cause") == "upgrade":
                text = f"The log began at {when}. The earlier release kept no record of audit mode."
                yield 0, at, Doubt(text)
        last = max(last, at)
    yield 0, pruned - 1, Doubt(f"Records from before {date_of(pruned)} were pruned.", ("whole",))


def _audit_modes(controls: Sequence[Stored]) -> Iterator[tuple[Stored, AuditMode]]:
    """Each change of audit mode, with the last record that states it."""
    records, earlier = [control for control in controls if control.body.claim == "audit_mode"], AuditMode()
    for record, mode in zip(records, audit_modes(r.body.parameters for r in records), strict=True):
        if mode is not None and mode != earlier:
            yield record, (earlier := mode)


def _audit_mode_spans(
    controls: Sequence[Stored], changes: Sequence[tuple[Stored, AuditMode]], before: int
) -> Iterator[tuple[int, int, Doubt]]:
    """The times in audit mode. If the clock went backwards, each takes the earliest beginning and the latest end."""
    times = [max(control.header.at, number_in(control.body.parameters, "latest")) for control in controls]
    latest = dict(zip((control.id for control in controls), accumulate(times, max), strict=True))
    backwards = accumulate((control.header.at for control in reversed(controls)), min)
    earliest = dict(zip((control.id for control in reversed(controls)), backwards, strict=True))
    for (record, mode), (end, _) in zip(changes, [*changes[1:], (None, None)], strict=False):
        if mode != AuditMode():
            first = earliest[record.id]
            until = f"to {date_of(latest[end.id])}" if end is not None else "on, and has not ended"
            text = f"Audit mode was on from {date_of(first)} {until}. Rules were not enforced for {_asset_words(mode)}."
            yield first, latest[end.id] if end is not None else before, Doubt(text, ("enforced",))


def _asset_words(mode: AuditMode) -> str:
    more = len(mode.patterns) - NAMED_MAX
    named = Observed(tuple(map(assets_as_written, mode.patterns[:NAMED_MAX]))).words() + (
        f" (and {more} more patterns)" if more > 0 else ""
    )
    others = f"assets outside of these policies, whose steps may read governed data (patterns: {mode.others})"
    return ", and for ".join(filter(None, (named, others if mode.others else "")))


def _rule_events(records: Sequence[Stored], past: PastGovernance) -> Iterator[Event]:
    owners: dict[str, object] = {}
    for record in records:
        body = record.body
        if record.header.kind == "owner_policy":
            # An organization signs its policy again after a change of its key.
            terms = (body.consents, body.rules)
            if owners.get(record.member) != terms:
                yield _event(record, "rules", f"{record.member} signed its owner's policy.")
            owners[record.member] = terms
        elif record.id in past.epochs:
            previous = past.epochs.get(body.previous)
            version = f"Configuration version {past.number(record.id)} was drafted. It"
            now, then = ({str(m.id) for m in (epoch.members if epoch else ())} for epoch in (body, previous))
            moves = (("adds", now - then), ("removes", then - now))
            if words := " and ".join(f"{verb} {', '.join(sorted(who))}" for verb, who in moves if who):
                yield _event(record, "members", f"{version} {words}.")
            keys = {m.id: m.keys for m in (previous.members if previous else ())}
            if who := [m.id for m in body.members if keys.get(m.id, m.keys) != m.keys]:
                yield _event(record, "members", f"{version} changes the keys of {', '.join(who)}.")
            if previous is not None and previous.governing() != body.governing():
                yield _event(record, "rules", f"{version} changes the rules.")


def _revocation_events(
    records: Sequence[Stored], past: PastGovernance, since: int, before: int
) -> Iterator[Event]:
    against: defaultdict[bytes, list[Stored]] = defaultdict(list)
    for record in records:
        if record.header.kind in TAKING_BACK and since <= record.header.at < before:
            for subject in record.header.subject:
                against[subject].append(record)
    findings = Findings(past, lambda subject: against.get(subject, ()))
    for subject, adverse in against.items():
        target = past.find(subject)
        if target is None:
            # Nobody can tell whether it counts. Without this event, deleting the target would hide the record.
            for record in (record for record in adverse if record.authority is None):
                kind = with_article(record.header.kind)
                text = f"{record.member} signed {kind} of {subject.hex()[:16]}, which the node lacks."
                yield _event(record, record.header.kind, text)
        elif target.header.kind != "intent":
            for finding in (f for f in findings.behind([target], 0) if f.target.id == subject):
                text = finding.sentence(past).removeprefix("Found since: ")
                yield _event(finding.record, finding.record.header.kind, text[0].upper() + text[1:])
