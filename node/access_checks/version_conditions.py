"""Checks that the node may sign, and that a version is usable: lineage, invalidation, newer rules, restores, seal."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Final

from comity.attestation.evaluation.adverse import OUT_OF_DATE
from comity.attestation.state_machines.stricter_policies import would_withhold
from comity.node.access_checks.request import AccessKind, AccessRequest, UnmetCondition
from comity.node.client.problems import RequestRefusedError
from comity.node.client.step_schemas import CodedReason
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.assets import governance_in, governs
from comity.node.derived_state.filter_lists import require_lists_of_version
from comity.node.derived_state.results import VersionRecord
from comity.node.derived_state.sealing import must_be_sealed
from comity.node.derived_state.stricter_rules import why_stricter
from comity.node.derived_state.unconfirmed_restore import restore_refusal
from comity.node.derived_state.versions import certificate_problems, with_twins
from comity.node.messages.coded_reasons import cause_form
from comity.protocol.bodies.execution import Intent

_CHECK_FAILED: Final = "observation_failed"


def node_may_sign(request: AccessRequest[AccessKind]) -> Iterator[UnmetCondition]:
    """The node's disk was not set back."""
    try:
        request.core.require_signing()
    except RequestRefusedError as refusal:
        yield UnmetCondition.of(refusal)


def coalitions_are_open(request: AccessRequest[AccessKind]) -> Iterator[UnmetCondition]:
    """No coalition that may have a record of a version is damaged or out."""
    try:
        request.core.coalitions.require_open(version.body.asset for _, version in request.versions)
    except RequestRefusedError as refusal:
        yield UnmetCondition.of(refusal)


def lineage_holds(request: AccessRequest[AccessKind]) -> Iterator[UnmetCondition]:
    """A version was promoted under a permit that a stranger can verify."""
    for (core, version), finding in certificate_problems(request.versions):
        yield UnmetCondition(cause_form(finding.cause), core, version.body.asset)


def _unmet_by_reports(
    request: AccessRequest[AccessKind], is_meant: Callable[[str], bool]
) -> Iterator[UnmetCondition]:
    for (core, version), finding in request.findings:
        if is_meant(finding.cause.code):
            yield UnmetCondition(cause_form(finding.cause), core, version.body.asset)


def is_not_out_of_date(request: AccessRequest[AccessKind]) -> Iterator[UnmetCondition]:
    """No withdrawal has reached a version."""
    return _unmet_by_reports(request, lambda code: code == OUT_OF_DATE)


def is_not_invalidated(request: AccessRequest[AccessKind]) -> Iterator[UnmetCondition]:
    return _unmet_by_reports(request, lambda code: code not in (OUT_OF_DATE, _CHECK_FAILED))


def no_check_has_failed(request: AccessRequest[AccessKind]) -> Iterator[UnmetCondition]:
    return _unmet_by_reports(request, lambda code: code == _CHECK_FAILED)


def rules_withhold_no_more(request: AccessRequest[AccessKind]) -> Iterator[UnmetCondition]:
    """Today's policies and owners' rules would not drop, replace or filter more of a version, or refuse it."""
    for core, version in request.records:
        if reason := why_stricter(core, version):
            yield UnmetCondition(CodedReason("copy_outdated", message=reason), core, version.body.asset)


def no_coalition_is_skipped(request: AccessRequest[AccessKind]) -> Iterator[UnmetCondition]:
    """A coalition that governs an asset has a record of the version, or has no reason to hold it back."""
    for core, version in request.versions:
        deciding = {holder.coalition for holder, _ in with_twins(core, version)}
        for other in core.coalitions.present():
            if other.coalition in deciding:
                continue
            if reason := _why_coalition_must_decide(other, core, version):
                yield UnmetCondition(CodedReason("copy_outdated", message=reason), other, version.body.asset)


def _why_coalition_must_decide(other: CoalitionCore, core: CoalitionCore, version: VersionRecord) -> str:
    """Why a version of one coalition needs the decision of another one, which has no record of it.

    Empty unless `other` governs the asset. Then a restore may have lost its record, or it has releases, or its rules
    would refuse, drop, mask or filter anything. A missing intent also counts against the version.
    """
    if not governs(other, version.body.asset):
        return ""
    later = (restore for restore in core.restored.read() if not restore.predates(version.record))
    if any(restore.backup <= version.header.at for restore in later):
        return f"it was created after the backup, so its record in {other.name} was lost in the restore"
    reason = f"{other.name} never voted on it, and that coalition's rules would restrict it"
    if any(bundle.policy.releases for bundle in other.policies):
        return reason
    intent = core.holdings.get(version.body.intent, Intent)
    if intent is None:
        return reason
    return reason if would_withhold(other.holdings, governance_in(other), version, intent) else ""


def applied_lists_are_current(request: AccessRequest[AccessKind]) -> Iterator[UnmetCondition]:
    """No list that has filtered a version is from before an unconfirmed restore, or from before audit mode."""
    for core, version in request.versions:
        try:
            require_lists_of_version(
                core, (twin for _, twin in with_twins(core, version)), version.header.realm
            )
        except RequestRefusedError as refusal:
            yield UnmetCondition.of(refusal, version.body.asset)


def restore_is_confirmed(request: AccessRequest[AccessKind]) -> Iterator[UnmetCondition]:
    """No restore waits for a confirmation, or partners have kept the rules of all coalitions that govern a version."""
    if request.core.restored.unconfirmed() is None:
        return
    for core, version in request.records:
        if core.is_alone:
            doubt = f"{core.name} may have changed its rules or invalidated this version since then"
            yield UnmetCondition.of(restore_refusal(core, doubt), version.body.asset)


def is_sealed_if_it_must_be(request: AccessRequest[AccessKind]) -> Iterator[UnmetCondition]:
    for core, version in request.versions:
        # The node keeps a version's file as it was written. A store may have sealed its own file since.
        in_clear = not version.body.seal if request.use == "fetch" else request.in_clear
        if not in_clear:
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
