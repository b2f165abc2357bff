"""Lists and words what taints a version: authority that was taken back later, and inputs that were found wrong."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from comity.attestation.authority.findings import shorten_record_id
from comity.attestation.evaluation.adverse import (
    is_effective_revocation,
    is_out_of_date_report,
    is_taint_report,
)
from comity.attestation.evaluation.reporting_rights import collect_author_credentials
from comity.attestation.state_machines.invalidation import compute_version_adverse_effects
from comity.node.core.core import CoalitionCore
from comity.protocol.bodies.execution import Intent, MaterializationRecord, Observation
from comity.protocol.serialization.toml_values import format_utc_timestamp
from comity.protocol.serialization.verified import AnyRecord, VerifiedRecord, has_body_type

if TYPE_CHECKING:
    from comity.node.client.version_responses import LaterProblem

MARKS_MAX: Final = 16
"""Marks of one actuation that are shown at most. A chain has at most eight links, and one mark for each is enough."""


def list_version_taints(
    core: CoalitionCore, intent: VerifiedRecord[Intent], *signed: AnyRecord
) -> list[LaterProblem]:
    """The marks of a version: what was taken back of the authority behind it, and which of its inputs were found wrong.

    The authority consists of the credentials of the intent and the certificates of the keys.
    The next decision on the version's use is made with knowledge of the marks. An input that was found wrong has a
    row of the kind `observation`. `compromised_since` is 0 if the revocation names no such time.
    """
    holdings = core.holdings
    wanted: list[bytes | None] = [intent.body.credential, *(record.authority for record in (intent, *signed))]
    under = {r.id: r for i in wanted if (r := holdings.get(i)) is not None}
    under |= collect_author_credentials(list(under.values()), holdings.get)
    rows: list[LaterProblem] = []
    for target in (under[i] for i in sorted(under)):
        rows.extend(
            _build_taint_entry(revocation, target.id.hex(), target.header.kind)
            for revocation in holdings.list_adverse_records({target.id})
            if is_effective_revocation(revocation, target, under, None)
        )
    version = next((record for record in signed if has_body_type(record, MaterializationRecord)), None)
    is_spoken_of = version is not None and bool(holdings.list_adverse_records({version.id}))
    adverse = (
        compute_version_adverse_effects(holdings, version, core.clock.now())
        if version is not None and is_spoken_of
        else None
    )
    stays_valid = True
    if version is not None and adverse is not None:
        reports = holdings.get_all(adverse.ids if version.id in adverse.marked else (), Observation)
        marks = (report for report in reports if is_taint_report(report, version))
        rows += (
            _build_taint_entry(mark, str(mark.body.parameters.get("input", "")), "actuation")
            for mark in marks
        )
        stays_valid = not adverse.against.get(version.id) and version.id not in adverse.struck
    if stays_valid:
        for row in rows:
            row["message"] += "; the version remains valid"
    return rows[:MARKS_MAX]


def _build_taint_entry(record: AnyRecord, of: str, of_kind: str) -> LaterProblem:
    """A mark, with a sentence that is the same wherever a version is shown."""
    since = getattr(record.body, "compromised_since", 0)
    return {
        "record": record.id.hex(),
        "kind": record.header.kind,
        "of": of,
        "of_kind": of_kind,
        "at": record.header.at,
        "compromised_since": since,
        "message": _format_taint_message(record, of, of_kind, since),
    }


def _format_taint_message(record: AnyRecord, of: str, of_kind: str, since: int) -> str:
    by, at = shorten_record_id(record.id), format_utc_timestamp(record.header.at)
    if record.header.kind == "observation":
        which = f"its input {of}" if of else "an input"
        state = "is out of date" if is_out_of_date_report(record.body) else "was invalidated or tainted"
        return f"{which} {state} (reported on {at} in record {by})"
    what = f"its {of_kind.replace('_', ' ')} {shorten_record_id(bytes.fromhex(of))}"
    stolen = f", and its key is considered compromised as of {format_utc_timestamp(since)}" if since else ""
    return f"{what} was withdrawn on {at} by {record.header.kind} {by}{stolen}"
