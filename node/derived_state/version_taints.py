"""Lists and describes a version's *taints*, the problems that were found in its lineage after it was written.

A taint is either a revoked credential or certificate, or an invalidated input.
"""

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

TAINTS_MAX: Final = 16
"""Maximum number of taints shown for one version.

A credential chain has at most eight links, and one taint per link is enough.
"""


def list_version_taints(
    core: CoalitionCore, intent: VerifiedRecord[Intent], *signed: AnyRecord
) -> list[LaterProblem]:
    """List the problems (*taints*) that were discovered in a version's lineage after the version was written.

    The problems are taken into account the next time that a step requests to use the version. There are two types:

    - An input was invalidated. The `kind` field of such an entry is `observation`.
    - A credential or certificate that the version relies on was revoked. The entry's `compromised_since` field is 0
      unless the revocation states when the key was compromised.
    """
    record_set = core.record_set
    authority_ids: list[bytes | None] = [
        intent.body.credential,
        *(record.authority for record in (intent, *signed)),
    ]
    authorities = {r.id: r for i in authority_ids if (r := record_set.get(i)) is not None}
    authorities |= collect_author_credentials(list(authorities.values()), record_set.get)
    rows: list[LaterProblem] = []
    for target in (authorities[i] for i in sorted(authorities)):
        rows.extend(
            _build_taint_entry(revocation, target.id.hex(), target.header.kind)
            for revocation in record_set.list_adverse_records({target.id})
            if is_effective_revocation(revocation, target, authorities, None)
        )
    version = next((record for record in signed if has_body_type(record, MaterializationRecord)), None)
    has_adverse_records = version is not None and bool(record_set.list_adverse_records({version.id}))
    adverse = (
        compute_version_adverse_effects(record_set, version, core.clock.now())
        if version is not None and has_adverse_records
        else None
    )
    stays_valid = True
    if version is not None and adverse is not None:
        reports = record_set.get_all(adverse.ids if version.id in adverse.tainted else (), Observation)
        taint_reports = (report for report in reports if is_taint_report(report, version))
        rows += (
            _build_taint_entry(taint_report, str(taint_report.body.parameters.get("input", "")), "actuation")
            for taint_report in taint_reports
        )
        stays_valid = not adverse.findings_by_id.get(version.id) and version.id not in adverse.voided
    if stays_valid:
        for row in rows:
            row["message"] += "; the version remains valid"
    return rows[:TAINTS_MAX]


def _build_taint_entry(record: AnyRecord, subject_id: str, subject_kind: str) -> LaterProblem:
    """Build the API entry for one taint, with the message that is used wherever the version is displayed."""
    since = getattr(record.body, "compromised_since", 0)
    return {
        "record": record.id.hex(),
        "kind": record.header.kind,
        "of": subject_id,
        "of_kind": subject_kind,
        "at": record.header.at,
        "compromised_since": since,
        "message": _format_taint_message(record, subject_id, subject_kind, since),
    }


def _format_taint_message(record: AnyRecord, subject_id: str, subject_kind: str, since: int) -> str:
    record_id = shorten_record_id(record.id)
    at = format_utc_timestamp(record.header.at)
    if record.header.kind == "observation":
        input_text = f"its input {subject_id}" if subject_id else "an input"
        state = "is out of date" if is_out_of_date_report(record.body) else "was invalidated or tainted"
        return f"{input_text} {state} (reported on {at} in record {record_id})"
    subject_text = f"its {subject_kind.replace('_', ' ')} {shorten_record_id(bytes.fromhex(subject_id))}"
    compromise_text = (
        f", and its key is considered compromised as of {format_utc_timestamp(since)}" if since else ""
    )
    return f"{subject_text} was withdrawn on {at} by {record.header.kind} {record_id}{compromise_text}"
