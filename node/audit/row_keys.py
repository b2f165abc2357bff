"""Builds an audit report's rows for the decryption keys that the reporting member sent to partners.

Spec: docs/spec/report.md section 4.6.
"""

from __future__ import annotations

from comity.node.audit.past_governance import GovernanceHistory, RecordFinder
from comity.node.audit.row_classes import find_contained_classes
from comity.node.audit.rows import KEY_OUTCOME, READS_FORMAT, ReportRow
from comity.node.derived_state.disclosure_rules import find_key_recipient
from comity.node.store.history import StoredRecord
from comity.protocol.bodies.execution import Intent, MaterializationRecord, ShareRelease
from comity.protocol.serialization.name_escaping import unescape_asset_names
from comity.protocol.serialization.toml_values import format_utc_timestamp


def is_key_delivery(record: StoredRecord, member: str, format_version: int) -> bool:
    """Check whether a record shows that `member` sent keys to a partner, and so gets a row in `member`'s report."""
    if format_version < READS_FORMAT or record.member != member or not isinstance(record.body, ShareRelease):
        return False
    return bool(find_key_recipient(member, record.body))


def collect_key_records(release: StoredRecord, find: RecordFinder) -> list[StoredRecord]:
    """Return those that are available of a key delivery's first version, its intent, and the intent's credential."""
    records = list[StoredRecord]()
    if (version := find(release.body.versions[0])) and isinstance(version.body, MaterializationRecord):
        records.append(version)
    if (intent := find(release.body.intent)) and isinstance(intent.body, Intent):
        records += filter(None, (intent, find(intent.body.credential)))
    return records


def build_key_row(release: StoredRecord, history: GovernanceHistory) -> ReportRow:
    """Build a key delivery's row. It has no run, because any run that resumes the intent can request the key."""
    wording = history.wording
    member = release.member
    row = ReportRow(
        at=format_utc_timestamp(release.header.at),
        outcome=KEY_OUTCOME,
        asset=wording("name.missing_asset"),
        member=member,
        recipient=find_key_recipient(member, release.body),
        versions=tuple(version.hex() for version in release.body.versions),
        record=release.id.hex(),
        own_word=wording("read.key_source", member=member),
    )
    for record in collect_key_records(release, history.find):
        if isinstance(record.body, Intent):
            row.requester, row.requester_kind, row.on_behalf_of = history.describe_credential_holder(
                record.body.credential
            )
            row.purpose = record.body.purpose
            row.realm = record.header.realm
        elif isinstance(record.body, MaterializationRecord) and record.header.governance is not None:
            row.asset = unescape_asset_names(record.body.asset)
            row.owners = record.header.governance.owners
            row.classes = tuple(
                sorted(find_contained_classes(history, history.find_version_epoch(record), record))
            )
    row.text = wording(
        "read.key_sent",
        member=member,
        to=row.recipient,
        count=len(row.versions),
        asset=row.asset,
        permit=release.body.permit.hex()[:16],
    )
    return row
