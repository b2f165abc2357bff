"""Describes the version that stored data is compared with, and that an adoption replaces and inherits from."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from functools import cached_property

from comity.attestation.evaluation.claims import find_permitted_partition
from comity.attestation.evaluation.inherited_classes import get_column_labels
from comity.attestation.state_machines.invalidation import resolve_head_version
from comity.node.client.adoption_schemas import LatestRecord
from comity.node.client.step_schemas import CodedReason, ColumnAnnotationSpec
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.assets import is_asset_governed, list_unrecorded_coalitions, require_governance
from comity.node.derived_state.results import explain_outdated_permit
from comity.node.derived_state.step_responses import convert_obligation_for_step
from comity.node.derived_state.stricter_rules import is_refused_by_current_rules
from comity.node.derived_state.versions import (
    Version,
    is_adopted,
    is_derived,
    list_adverse_findings,
    list_latest_versions,
)
from comity.node.messages.coded_reasons import convert_cause_to_reason
from comity.node.store.head_names import build_head_name
from comity.protocol.bodies.execution import MaterializationRecord
from comity.protocol.bodies.outcome import OutcomeKind
from comity.protocol.decision_inputs.column_classes import PLAIN, WITHOUT_CLASS
from comity.protocol.serialization.name_escaping import unescape_column_name


@dataclass(frozen=True)
class ReplacedVersion:
    """A partition's latest version, with its record in each coalition that has one."""

    records: list[tuple[CoalitionCore, Version]]

    @staticmethod
    def find(core: CoalitionCore, asset: str, partition: str, realm: str) -> ReplacedVersion | None:
        records = list_latest_versions(core, asset, partition, realm)
        return ReplacedVersion(records) if records else None

    @staticmethod
    def find_rolled_back(
        core: CoalitionCore, asset: str, partition: str, realm: str
    ) -> ReplacedVersion | None:
        """Return the partition's newest version if it was rolled back. Its data may still be in the store."""
        records: list[tuple[CoalitionCore, Version]] = []
        for coalition in core.coalitions:
            heads = coalition.store.list_heads(
                build_head_name(asset, realm), partition, coalition=coalition.coalition
            )
            for head in heads:
                if resolve_head_version(coalition.record_set, head.actuation) != head.actuation:
                    versions = coalition.record_set.get_all([head.actuation], MaterializationRecord)
                    records.extend((coalition, version) for version in versions)
        return ReplacedVersion(records) if records else None

    @property
    def body(self) -> MaterializationRecord:
        return self.records[0][1].body

    @property
    def is_hashed(self) -> bool:
        return self.body.content.bound_by != "nothing"

    @property
    def is_derived(self) -> bool:
        return is_derived(*self.records[0])

    @property
    def partner_owners(self) -> set[str]:
        states = (version.header.governance for _, version in self.records)
        return {owner for state in states if state for owner in state.owners} - {
            self.records[0][0].identity.member
        }

    @property
    def data_classes(self) -> set[str]:
        states = (version.header.governance for _, version in self.records)
        return {name for state in states if state for name in state.data_classes}

    @property
    def is_own_source(self) -> bool:
        """Whether the version inherited nothing, so that the policy alone gives it its owner and asset classes."""
        return not self.is_derived and not self.partner_owners

    @cached_property
    def restrictions(self) -> list[CodedReason]:
        """The masks, row filters, and group sizes that were applied to the data or to its inputs."""
        restrictions: list[CodedReason] = []
        for _, version in self.records:
            state = version.header.governance
            if state is not None:
                restrictions.extend(
                    convert_obligation_for_step(obligation)
                    for obligation in state.restrictions
                    if obligation.code != WITHOUT_CLASS
                )
        return restrictions

    @cached_property
    def objections(self) -> list[CodedReason]:
        """The reasons why no step may read the version, such as a failed check or an invalidation."""
        findings = (finding for record in self.records for finding in list_adverse_findings(*record))
        return [convert_cause_to_reason(finding.cause) for finding in findings]

    def list_unrecorded_coalitions(self) -> list[str]:
        return list_unrecorded_coalitions(self.records[0][0], self.body.asset, dict(self.records))

    def is_content_reported(self) -> bool:
        """Check whether a report is about this content itself, and not only about a version that it replaced."""
        for core, newest in self.records:
            version: Version | None = newest
            while version is not None and version.body.content.digest == newest.body.content.digest:
                if core.record_set.list_adverse_records({version.id}):
                    return True
                previous = version.body.previous if is_adopted(core, version.body) else None
                version = core.record_set.get(previous, MaterializationRecord)
        return False

    def iter_unassigned_classes(self) -> Iterator[ColumnAnnotationSpec]:
        """Yield the column classes that the records list, but that the current policies don't assign."""
        for core, version in self.records:
            governance = require_governance(core)
            state = version.header.governance
            body = version.body
            recorded = get_column_labels(
                governance, state.column_classes if state else (), body.content.columns, body.asset
            )
            assigned = get_column_labels(governance, (), body.content.columns, body.asset)
            for name, labels in recorded.items():
                classes = (
                    {label[0] for label in labels} - {label[0] for label in assigned.get(name, ())} - {PLAIN}
                )
                if classes:
                    yield ColumnAnnotationSpec(unescape_column_name(name), sorted(classes))


def describe_latest_record(
    core: CoalitionCore, asset: str, partition: str, realm: str, *, with_refusals: bool = False
) -> LatestRecord:
    """Describe a partition's latest record for comparison with its stored data. `asset` is a fully qualified ID."""
    if find_partner_writer(core, asset):
        return LatestRecord("partner")
    core.coalitions.require_coalitions_available([asset])
    if (latest := ReplacedVersion.find(core, asset, partition, realm)) is None:
        is_governed = any(is_asset_governed(each, asset) for each in core.coalitions.list_active_cores())
        return LatestRecord("" if is_governed else "ungoverned")
    rolled_back = ReplacedVersion.find_rolled_back(core, asset, partition, realm)
    return describe_record(latest, rolled_back, with_refusals=with_refusals)


def describe_record(
    latest: ReplacedVersion, rolled_back: ReplacedVersion | None = None, *, with_refusals: bool = False
) -> LatestRecord:
    """Describe the latest version that was written to a location, for comparison with the data there."""
    content = latest.body.content
    has_older_rules = bool(latest.list_unrecorded_coalitions()) or any(
        explain_outdated_permit(*record) for record in latest.records
    )
    was_adopted = any(is_adopted(coalition, version.body) for coalition, version in latest.records)
    state = latest.records[0][1].header.governance
    return LatestRecord(
        actuation=latest.records[0][1].id.hex(),
        digest=content.digest.hex() if latest.is_hashed else "",
        size=content.size,
        media_type=content.media_type,
        columns=list(map(unescape_column_name, content.columns)),
        limits_columns=any(_limits_columns(*record) for record in latest.records),
        restrictions=latest.restrictions,
        is_sealed=bool(latest.body.seal),
        is_checked=not (was_adopted or has_older_rules),
        is_adopted=was_adopted,
        has_older_rules=has_older_rules,
        purpose=state.purpose if state else "",
        rolled_back_digest=rolled_back.body.content.digest.hex()
        if rolled_back and rolled_back.is_hashed
        else "",
        is_refused=with_refusals and any(is_refused_by_current_rules(*record) for record in latest.records),
    )


def _limits_columns(core: CoalitionCore, version: Version) -> bool:
    permitted = find_permitted_partition(version.body, core.record_set.get)
    return (
        permitted is None or bool(permitted.group.columns) or permitted.claim.mode is not OutcomeKind.EXECUTE
    )


def find_partner_writer(core: CoalitionCore, asset: str) -> str:
    """Return the partner that writes an asset, or an empty string if no other member of any coalition does."""
    writers = (coalition.record_set.epoch.find_asset_writer(asset) for coalition in core.coalitions)
    return next((writer for writer in writers if writer not in (None, core.identity.member)), "") or ""
