"""Determines who has cosigned an audit report's log, who is trusted, and how much of the period they confirm.

Spec: docs/spec/report.md section 6.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Sequence
from pathlib import Path

from msgspec.structs import replace

from comity.attestation.logs.notes import Verifier
from comity.node.audit.log_files import LogManifest, LogTimestamp, find_period_bounds, read_record_headers
from comity.node.audit.log_verdict import LogVerdict, WitnessConfirmation, WitnessSummary
from comity.node.audit.statement import ReportStatement
from comity.protocol.bodies.governance import Epoch
from comity.protocol.limits import COSIGNED_AHEAD_S, INT_MAX, LATE_S
from comity.protocol.serialization.toml_values import format_utc_timestamp


def check_witness_cosignatures(
    verdict: LogVerdict, audit: ReportStatement, unknown_signers: Collection[str]
) -> None:
    """Add to `verdict` the keys that have cosigned the log, and a note for each witness that should have but didn't."""
    manifest = audit.log or LogManifest()
    before = audit.question.before
    log = verdict.logs[-1]
    latest = audit.made + COSIGNED_AHEAD_S
    first = manifest.size - log.size
    wording = audit.wording
    for name in sorted({mark.witness.name for mark in verdict.marks if mark.witness and mark.at > latest}):
        verdict.add_doubt(wording("doubt.cosigned_ahead", name=name))
    verdict.witnesses = _summarize_witnesses(mark for mark in verdict.marks if mark.at <= latest)
    if not log.signed:
        verdict.add_doubt(wording("doubt.no_checkpoint"), "whole")
    ordered = sorted(verdict.witnesses, key=lambda witness: (witness.records, witness.until))
    newest = {witness.member or witness.name: witness for witness in ordered}
    # A witness that cosigned only the logs of earlier node keys may since have been removed from the settings.
    outside = (name for name, witness in newest.items() if not witness.member and witness.records > first)
    for name in sorted({*_collect_member_ids(verdict.epochs[-1:]), *outside} - {audit.member}):
        if (witness := newest.get(name)) is None:
            verdict.add_doubt(wording("doubt.not_cosigned", name=name))
            continue
        # Allow for clock skew: a witness that has just cosigned may have a clock that is behind.
        is_fresh = witness.records >= first + log.signed and witness.name in manifest.fresh
        if witness.until < before - (LATE_S if is_fresh else 0):
            advice = "" if manifest.fresh else f" {wording('doubt.node_not_running')}"
            verdict.add_doubt(
                wording("doubt.cosigned_until", name=name, at=format_utc_timestamp(witness.until)) + advice
            )
    for name in sorted(unknown_signers):
        verdict.add_doubt(wording("doubt.unknown_witness", name=name))
    if all(witness.until < before + LATE_S for witness in verdict.witnesses):
        for name, reason in manifest.silent.items():
            verdict.add_doubt(wording("doubt.silent", name=name, why=reason))


def _summarize_witnesses(marks: Iterable[LogTimestamp]) -> list[WitnessSummary]:
    by_key: dict[Verifier, WitnessSummary] = {}
    for mark in sorted(marks, key=lambda mark: (mark.place, mark.at)):
        if (key := mark.witness) is not None:
            since = min(mark.at, by_key[key].since) if key in by_key else mark.at
            by_key[key] = WitnessSummary(
                key.name, mark.member, str(key), since, mark.at, mark.place, confirmed=False
            )
    return list(by_key.values())


def _collect_member_ids(epochs: Iterable[Epoch]) -> set[str]:
    return {member.id for epoch in epochs for member in epoch.members}


def _collect_member_ids_since(epochs: Sequence[Epoch], at: int) -> set[str]:
    """Return the IDs of the coalition's members at the time `at`, and of all later members."""
    first = max((number for number, epoch in enumerate(epochs) if epoch.started <= at), default=0)
    return _collect_member_ids(epochs[first:])


def add_witness_confirmation(
    verdict: LogVerdict, folder: Path, audit: ReportStatement, named: Sequence[Verifier] = ()
) -> None:
    """Record in `verdict` how much of an audit report's period is confirmed by trusted witnesses' cosignatures.

    The trusted witnesses are the coalition's members and the keys in `named`, which the person verifying the report
    specifies.
    """
    manifest = audit.log or LogManifest()
    marks_by_witness = defaultdict[str, list[LogTimestamp]](list)
    for mark in verdict.marks:
        if name := _get_trusted_witness_name(mark, verdict, audit, named):
            marks_by_witness[name].append(mark)
    marks = [mark for witness_marks in marks_by_witness.values() for mark in witness_marks]
    keys = {str(mark.witness) for mark in marks}
    verdict.witnesses = [replace(witness, confirmed=witness.key in keys) for witness in verdict.witnesses]
    verdict.unwitnessed = manifest.size - max((mark.place for mark in marks), default=0)
    verdict.confirmation = WitnessConfirmation(
        until=_compute_confirmed_times(marks_by_witness, folder, audit)
        if _headers_cover_period(marks, audit)
        else dict.fromkeys(marks_by_witness, 0),
        members=sorted(_collect_member_ids(verdict.epochs[-1:]) - {audit.member}),
        unconfirmed=sorted({str(mark.witness) for mark in verdict.marks if mark.witness} - keys),
        is_alone=_collect_member_ids_since(verdict.epochs, audit.question.since) <= {audit.member},
    )
    cosigning = {mark.witness.key for mark in marks if mark.witness}
    for key in (key for key in named if key.key not in cosigning):
        verdict.coverage.add_finding(f"The report has no cosignature from the witness {key}.")


def _get_trusted_witness_name(
    mark: LogTimestamp, verdict: LogVerdict, audit: ReportStatement, trusted_keys: Sequence[Verifier]
) -> str:
    """Return the name of the trusted witness that signed a log timestamp.

    Return an empty string if the audited node's operator could have produced the timestamp without anyone's help. Such
    a timestamp isn't independent evidence.
    """
    if mark.witness is None:
        return ""
    for key in trusted_keys:
        # The verifier trusts this key's clock more than the creation time that the operator put on the report.
        if key.key == mark.witness.key:
            return mark.member or key.name
    if mark.at > audit.made + COSIGNED_AHEAD_S:
        return ""
    return mark.member if mark.member in _collect_member_ids_since(verdict.epochs, mark.at) else ""


def _headers_cover_period(marks: Sequence[LogTimestamp], audit: ReportStatement) -> bool:
    """Check whether an audit report provably includes the record headers for its entire reporting period.

    The proof relies only on `marks`, the signed timestamps of log checkpoints. Pass only timestamps from witnesses,
    because the audited node can sign any time that it likes.
    """
    manifest = audit.log or LogManifest()
    if not marks or manifest.headers is None:
        return False
    begin, end = find_period_bounds(marks, audit.question.since, audit.question.before, manifest.size)
    return manifest.headers[0] <= begin.place and end <= manifest.headers[1]


def _compute_confirmed_times(
    marks_by_witness: dict[str, list[LogTimestamp]], folder: Path, audit: ReportStatement
) -> dict[str, int]:
    """Return, for each witness, the time up to which that witness has cosigned every record in a node's log.

    Normally, this is the time of the witness's last cosignature. However, a record can enter the log after that
    cosignature and still have an earlier timestamp. In that case, the result is one second before the oldest such
    timestamp.
    """
    last = {
        name: max((mark.place, mark.at) for mark in marks) for name, marks in sorted(marks_by_witness.items())
    }
    oldest_uncovered = dict.fromkeys((position for position, _ in last.values()), INT_MAX)
    for position, _, header in read_record_headers(folder, audit.log or LogManifest()):
        if header is not None:
            oldest_uncovered |= {
                end: min(at, header.at) for end, at in oldest_uncovered.items() if end <= position
            }
    return {name: max(1, min(at, oldest_uncovered[position] - 1)) for name, (position, at) in last.items()}
