"""Builds an audit report's rows for the reporting member's waivers and certifications.

Spec: docs/spec/report.md section 4.7.
"""

from __future__ import annotations

from comity.attestation.evaluation.certifications import CERTIFIED
from comity.node.audit.past_governance import GovernanceHistory
from comity.node.audit.rows import CERTIFICATION_OUTCOME, READS_FORMAT, WAIVER_OUTCOME, ReportRow
from comity.node.store.history import StoredRecord
from comity.protocol.bodies.execution import Observation, Transition
from comity.protocol.serialization.name_escaping import unescape_asset_names
from comity.protocol.serialization.toml_values import format_utc_timestamp


def get_grant_outcome(record: StoredRecord, format_version: int) -> str:
    """Return the outcome for a waiver or a certification, or an empty string for any other record."""
    body = record.body
    if format_version < READS_FORMAT or record.authority is not None:
        return ""
    if isinstance(body, Transition):
        return WAIVER_OUTCOME if body.type == "release" else ""
    if isinstance(body, Observation) and (body.claim, record.header.outcome) == (CERTIFIED, "observed"):
        return CERTIFICATION_OUTCOME if len(record.header.subject) == 1 else ""
    return ""


def is_own_grant(record: StoredRecord, member: str, format_version: int) -> bool:
    return record.member == member and bool(get_grant_outcome(record, format_version))


def describe_grant(record: StoredRecord, history: GovernanceHistory, section: str) -> str:
    """Describe a waiver or a certification with the phrase for its outcome in `section`."""
    body = record.body
    key = f"{section}.{get_grant_outcome(record, history.format_version)}"
    values = {"member": record.member, "until": format_utc_timestamp(body.not_after)}
    if isinstance(body, Transition):
        purpose = history.wording("grant.purpose", purpose=body.purpose) if body.purpose else ""
        classes = history.wording("grant.classes") if body.waives_classes else ""
        return history.wording(
            key, asset=unescape_asset_names(body.asset), purpose=purpose, classes=classes, **values
        )
    holder = history.describe_credential_holder(record.header.subject[0])[0]
    return history.wording(key, holder=holder, name=body.parameters.get("class", ""), **values)


def build_grant_row(record: StoredRecord, history: GovernanceHistory) -> ReportRow:
    row = ReportRow(
        at=format_utc_timestamp(record.header.at),
        outcome=get_grant_outcome(record, history.format_version),
        asset="",
        member=record.member,
        record=record.id.hex(),
        text=describe_grant(record, history, "grant"),
    )
    if isinstance(record.body, Transition):
        row.asset = unescape_asset_names(record.body.asset)
        row.purpose = record.body.purpose
    return row
