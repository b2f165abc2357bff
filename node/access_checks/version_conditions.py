"""Checks that the node is allowed to sign, and that an asset version is usable.

The checks on a version cover its lineage, whether it was invalidated, whether the rules have become stricter, whether
the node was restored from a backup, and whether it must be encrypted.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import product
from typing import Final

from comity.attestation.evaluation.adverse import OUT_OF_DATE
from comity.attestation.state_machines.stricter_policies import would_withhold
from comity.node.access_checks.list_trust import find_stale_record_error
from comity.node.access_checks.request import AccessKind, AccessRequest, UnmetCondition
from comity.node.client.problems import RequestRefusedError
from comity.node.client.step_schemas import CodedReason
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.assets import is_asset_governed, require_governance
from comity.node.derived_state.file_checks import explain_unserved_file, list_shared_columns
from comity.node.derived_state.filter_lists import collect_applied_restrictions, get_filter_list_ids
from comity.node.derived_state.renamed_shares import explain_lost_protections, list_shares_to_compare
from comity.node.derived_state.results import VersionRecord
from comity.node.derived_state.sealing import must_be_sealed
from comity.node.derived_state.stricter_rules import explain_stricter_rules
from comity.node.derived_state.unconfirmed_restore import build_unconfirmed_restore_error
from comity.node.derived_state.versions import iter_permit_problems, list_records_across_coalitions
from comity.node.messages.coded_reasons import convert_cause_to_reason
from comity.protocol.bodies.execution import Intent
from comity.protocol.serialization.encoding import encode

_CHECK_FAILED: Final = "observation_failed"


def check_node_may_sign(request: AccessRequest[AccessKind]) -> Iterator[UnmetCondition]:
    """Yield an unmet condition if the node must not sign because its disk was reverted to an earlier state."""
    try:
        request.core.require_can_sign()
    except RequestRefusedError as refusal:
        yield UnmetCondition.from_refusal(refusal)


def check_coalitions_available(request: AccessRequest[AccessKind]) -> Iterator[UnmetCondition]:
    """Yield an unmet condition if a coalition that may have recorded a requested version is damaged or unavailable."""
    try:
        request.core.coalitions.require_coalitions_available(
            version.body.asset for _, version in request.versions
        )
    except RequestRefusedError as refusal:
        yield UnmetCondition.from_refusal(refusal)


def check_lineage_is_valid(request: AccessRequest[AccessKind]) -> Iterator[UnmetCondition]:
    """Yield an unmet condition for each version that is not backed by a valid permit.

    The permit must be one that an outside auditor could verify.
    """
    for (core, version), finding in iter_permit_problems(request.versions):
        yield UnmetCondition(convert_cause_to_reason(finding.cause), core, version.body.asset)


def _iter_conditions_from_findings(
    request: AccessRequest[AccessKind], matches_code: Callable[[str], bool]
) -> Iterator[UnmetCondition]:
    for (core, version), finding in request.findings:
        if matches_code(finding.cause.code):
            yield UnmetCondition(convert_cause_to_reason(finding.cause), core, version.body.asset)


def check_not_out_of_date(request: AccessRequest[AccessKind]) -> Iterator[UnmetCondition]:
    """Yield an unmet condition for each version that is out of date because a person has withdrawn consent."""
    return _iter_conditions_from_findings(request, lambda code: code == OUT_OF_DATE)


def check_not_invalidated(request: AccessRequest[AccessKind]) -> Iterator[UnmetCondition]:
    return _iter_conditions_from_findings(request, lambda code: code not in (OUT_OF_DATE, _CHECK_FAILED))


def check_no_failed_asset_checks(request: AccessRequest[AccessKind]) -> Iterator[UnmetCondition]:
    return _iter_conditions_from_findings(request, lambda code: code == _CHECK_FAILED)


def check_current_rules_not_stricter(request: AccessRequest[AccessKind]) -> Iterator[UnmetCondition]:
    """Yield an unmet condition for each version that today's rules would restrict more than its permit did.

    The rules include both the coalition's policies and the owners' own rules. They are stricter if they would refuse
    the version, or would drop, replace, or filter more of its data.
    """
    for core, version in request.records:
        if reason := explain_stricter_rules(core, version):
            yield UnmetCondition(CodedReason("copy_outdated", message=reason), core, version.body.asset)


def check_no_coalition_skipped(request: AccessRequest[AccessKind]) -> Iterator[UnmetCondition]:
    """Yield an unmet condition for each coalition that should have voted on a version but never did.

    A coalition should have voted if it governs the version's asset and could have had a reason to block or restrict the
    version.
    """
    for core, version in request.versions:
        deciding = {holder.coalition for holder, _ in list_records_across_coalitions(core, version)}
        for other in core.coalitions.list_active_cores():
            if other.coalition in deciding:
                continue
            if reason := _explain_required_decision(other, core, version):
                yield UnmetCondition(CodedReason("copy_outdated", message=reason), other, version.body.asset)


def _explain_required_decision(other: CoalitionCore, core: CoalitionCore, version: VersionRecord) -> str:
    """Explain why a version needs a decision from a coalition (`other`) that has no record of the version.

    Returns an empty string if no decision is needed. One is needed only if that coalition governs the asset, and at
    least one of these is true:

    - The coalition's record of the version may have been lost when the node was restored from a backup.
    - The coalition has release rules.
    - The coalition's rules would refuse the version, or drop, mask, or filter any of its data.
    - The version's intent is missing.
    """
    if not is_asset_governed(other, version.body.asset):
        return ""
    later = (
        restore
        for restore in core.restore_state.read_restores()
        if not restore.is_before_record(version.record)
    )
    if any(restore.backup <= version.header.at for restore in later):
        return f"it was created after the backup, so its record in {other.name} was lost in the restore"
    reason = f"{other.name} never voted on it, and that coalition's rules would restrict it"
    if any(bundle.policy.releases for bundle in other.policies):
        return reason
    intent = core.record_set.get(version.body.intent, Intent)
    if intent is None:
        return reason
    return reason if would_withhold(other.record_set, require_governance(other), version, intent) else ""


def _build_comparison_key(
    core: CoalitionCore, version: VersionRecord
) -> tuple[tuple[str, ...], tuple[bytes, ...]]:
    """Return a version's shared columns, and its encoded governance state in each coalition."""
    columns = list_shared_columns(core, version)
    states: list[bytes] = []
    for _, record in list_records_across_coalitions(core, version):
        if record.header.governance:
            states.append(encode(record.header.governance))
    return columns, tuple(states)


def check_no_protection_lost_by_rename(request: AccessRequest[AccessKind]) -> Iterator[UnmetCondition]:
    """Yield an unmet condition for each share that exposes what the own policy protects under another name."""
    for asset in dict.fromkeys(version.body.asset for _, version in request.versions):
        if not (others := list_shares_to_compare(request.core, asset)):
            continue
        # A request can have thousands of partitions, and evaluating them all would delay votes.
        distinct = {
            _build_comparison_key(core, version): (core, version)
            for core, version in request.versions
            if version.body.asset == asset
        }
        for (core, version), other in product(distinct.values(), others):
            if text := explain_lost_protections(core, version, other):
                yield UnmetCondition(
                    CodedReason("export_unplaced", {"asset": asset}, message=text), other.own, asset
                )
                break


def check_applied_filter_lists_current(request: AccessRequest[AccessKind]) -> Iterator[UnmetCondition]:
    """Yield an unmet condition for each version that was filtered with a list whose record may be stale."""
    for core, version in request.versions:
        records = [counterpart for _, counterpart in list_records_across_coalitions(core, version)]
        lists = get_filter_list_ids(core, collect_applied_restrictions(core, records))
        if refusal := find_stale_record_error(core, lists, version.header.realm):
            yield UnmetCondition.from_refusal(refusal, version.body.asset)


def check_restore_is_confirmed(request: AccessRequest[AccessKind]) -> Iterator[UnmetCondition]:
    """Yield an unmet condition for each version that is blocked until a restore from a backup is confirmed.

    This applies to versions in a single-member coalition, whose latest rules and invalidations may have been lost in
    the restore. A coalition with several members is not affected, because the partners still have its rules.
    """
    if request.core.restore_state.find_unconfirmed_restore() is None:
        return
    for core, version in request.records:
        if core.is_sole_member:
            doubt = f"{core.name} may have changed its rules or invalidated this version since then"
            yield UnmetCondition.from_refusal(
                build_unconfirmed_restore_error(core, doubt), version.body.asset
            )


def check_file_was_checked(request: AccessRequest[AccessKind]) -> Iterator[UnmetCondition]:
    """Yield an unmet condition for each shared file that differs from its record, or lacks a required check."""
    for core, version in request.versions:
        if text := explain_unserved_file(core, version, requires_full_check=request.requires_full_check):
            yield UnmetCondition(CodedReason("share_check_failed", message=text), core, version.body.asset)


def check_sealed_if_required(request: AccessRequest[AccessKind]) -> Iterator[UnmetCondition]:
    for core, version in request.versions:
        # The node serves a version's file as it was first written, whereas a store may have sealed its own file since.
        is_unencrypted = not version.body.seal if request.use == "fetch" else request.is_unencrypted
        if not is_unencrypted:
            continue
        if must_be_sealed(core, version):
            asset = version.body.asset
            remedy = (
                "materialize it again" if request.use == "fetch" else "run `comity key seal` on its store"
            )
            text = (
                f"the policy requires {asset} to be sealed, but this version is unencrypted. To fix this,"
                f" {remedy}"
            )
            yield UnmetCondition(CodedReason("copy_not_sealed", {"asset": asset}, message=text), None, asset)
