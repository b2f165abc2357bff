"""Allows and records copies for partners, names the results that stores must keep, and notes wildcard publishing.

The node keeps a note in its home of each asset that only a wildcard publishes, until it is published by its name.
`comity node doctor` reads the notes (`node/maintenance/doctor_node_dir.py`).
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Literal

import msgspec

from comity.attestation.evaluation.claims import permitted_items
from comity.attestation.policy.releases import checks_versions
from comity.attestation.state_machines.deletions import EXCHANGE
from comity.attestation.state_machines.invalidation import out_of_date
from comity.attestation.state_machines.releases import (
    COPY_WAITS,
    copy_record_id,
    has_results,
    recipients_waited_for,
    release,
)
from comity.node.access_checks.authorization import AccessDeniedError, AccessGrant, clear
from comity.node.access_checks.copy_status import copy_causes, copy_request, results_in
from comity.node.access_checks.request import AccessRequest, UnmetCondition
from comity.node.client.governance_schemas import (
    EVERYBODY,
    ApprovedCopy,
    ReleaseRequest,
    ReleaseResponse,
    RetainedVersions,
)
from comity.node.client.problems import RequestRefusedError, not_found
from comity.node.client.step_schemas import GovernanceSummary, PublicationRequest
from comity.node.core.core import CoalitionCore
from comity.node.core.covered_assets import OUT
from comity.node.derived_state.assets import ADOPTION, named_here
from comity.node.derived_state.results import approvals_of, lacking_for, merged, own_slots, sharing
from comity.node.derived_state.versions import held_version
from comity.node.intents.execution.out_of_date_versions import old_version
from comity.node.intents.execution.reported_refusals import forget_copies, note_held_back
from comity.node.intents.execution.sidecars import sidecar_for
from comity.node.messages.coded_reasons import governance_form
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.node_dir.private_files import write_file
from comity.node.node_dir.wildcard_copies import WildcardCopy
from comity.node.store.head_names import filed_as
from comity.protocol.bodies.execution import Intent, MaterializationRecord, Permit
from comity.protocol.decision_inputs.extracts import source_of
from comity.protocol.decision_inputs.governance_state import GovernanceState
from comity.protocol.serialization.identifiers import sha256
from comity.protocol.serialization.verified import VerifiedRecord, is_a


def releasable_to(
    core: CoalitionCore, actuation: bytes, form: ReleaseRequest, *, through_node: bool = False
) -> ReleaseResponse:
    """Whether a member, or everybody else, may get a copy of a version of this organization now.

    The version must be valid under today's rules, policy must release it, and its approvers and owners must agree
    (`access_checks/condition_table.py`). Otherwise the answer is no, with causes. Only `form.copying` records an allowed copy.
    With `through_node`, its record says that the member fetches it from this node.

    Raises:
        Refused: `not_found`: no own version; `form_invalid`: no member of the only coalition; `governance_missing`.
    """
    core = core.coalitions.holder(actuation, core)
    version, _ = _own_version(core, actuation)
    is_known = form.member == EVERYBODY or form.member in core.holdings.epoch.members
    if not is_known and not core.coalitions.are_several:
        raise RequestRefusedError(
            "form_invalid", f"{form.member!r:.80} is not a member of the coalition.", 422
        )
    request = copy_request(core, version, form.member, in_clear=form.copying and not form.sealed)
    try:
        answer = _allow_copy(clear(request), copying=form.copying, through_node=through_node)
    except AccessDeniedError as refusal:
        if refusal.code == OUT:
            raise
        answer = _refuse_copy(request, refusal.unmet, copying=form.copying)
    lacking = merged(lack.lacking for lack in request.lacks)
    answer = replace(answer, approvals=sorted(lacking.needed), withheld=sorted(lacking.withheld))
    if any(has_results(coalition.holdings) for coalition in core.coalitions):
        kept = _results_to_keep(core, version.body.asset, version.body.partition, version.header.realm)
        answer = replace(answer, kept=kept.digests, each_version=bool(request.results))
    previous = next((shared.body.previous for _, shared in sharing(core, version, form.member)), None)
    if form.copying and previous is not None:
        # The store also learns whether the copy of the previous version is out of date.
        return replace(answer, old=old_version(core.coalitions.holder(previous, core), previous, EXCHANGE))
    return answer


def _allow_copy(
    cleared: AccessGrant[Literal["copy"]], *, copying: bool, through_node: bool
) -> ReleaseResponse:
    """Allow a copy. If it is about to be made, its record is stored first, and its sidecar comes with the answer."""
    request = cleared.request
    (requested,), receiver = request.versions, request.receiver
    ((core, version),) = sharing(*requested, receiver)
    record = copy_record_id(core.holdings, version, receiver, in_exchange=copying and not through_node)
    if not copying:
        return ReleaseResponse(True, record=record.hex() if record else "")
    _note_waiting(request)
    forget_copies(core, version, receiver)
    if record is None:
        approvals = (approval.id for twin in request.records for approval in approvals_of(*twin, receiver))
        now = core.clock.now()
        copy = release(core.identity.author, version, receiver, now, *approvals, through_node=through_node)
        to_notify = set(version.header.governance.owners if version.header.governance else ())
        if any(has_results(coalition.holdings) for coalition in core.coalitions):
            # A recipient reads the version that it got last, so it has to know of the copy.
            to_notify.update(lacking_for(core, version, receiver))
        core.publish([copy], to_notify & core.holdings.epoch.members.keys(), durable=bool(request.results))
        record = copy.id
    return ReleaseResponse(True, record=record.hex(), sidecar=sidecar_for(core, version.id))


def _refuse_copy(
    request: AccessRequest[Literal["copy"]], unmet: Sequence[UnmetCondition], *, copying: bool
) -> ReleaseResponse:
    """Answer with the causes, and with an earlier release if there is one. An attempt to copy is noted.

    If a version needs its own approval, the attempt also signs that it waits, once for each recipient. If the version
    can never leave, that is the only cause.
    """
    ((core, version),) = request.versions
    records = [
        copy_record_id(coalition.holdings, twin, request.receiver)
        for coalition, twin in sharing(core, version, request.receiver)
    ]
    if copying:
        note_held_back(core, version, request.receiver)
    if copying and len(records) == 1 and not core.is_set_back:
        _note_waiting(request)
    record = next(filter(None, records), b"")
    return ReleaseResponse(False, causes=copy_causes(request, unmet), record=record.hex())


def _note_waiting(request: AccessRequest[Literal["copy"]]) -> None:
    """Record that a result waits in a store: in the coalitions that approve each version, and in the recipient's.

    The recipient's own coalition may have no `each_version`. By this record, its steps go on reading the last copy.
    """
    receiver = request.receiver
    for result in request.results:
        checking = [(lack.core, lack.made) for lack in request.lacks if lack.lacking.each_version]
        for coalition, version in (*checking, *sharing(*result, receiver)):
            if receiver not in recipients_waited_for(coalition.holdings, version):
                waits = release(
                    coalition.identity.author, version, receiver, coalition.clock.now(), claim=COPY_WAITS
                )
                coalition.publish([waits], (), durable=True)


def all_results_to_keep(core: CoalitionCore) -> Iterator[list[RetainedVersions] | None]:
    """The versions to keep of each partition with results. Yields None between partitions, so that others get turns."""
    partitions: list[RetainedVersions] = []
    heads = ((coalition, head) for coalition in core.coalitions.present() for head in own_slots(coalition))
    slots = {(head.asset, head.partition): (coalition, head.actuation) for coalition, head in heads}
    for coalition, version_id in slots.values():
        version = held_version(coalition, version_id)
        kept = _results_to_keep(core, version.body.asset, version.body.partition, version.header.realm)
        partitions.append(replace(kept, version=version_id.hex()))
        yield None
    yield partitions


def _results_to_keep(core: CoalitionCore, asset: str, partition: str, realm: str) -> RetainedVersions:
    """The digests of one partition's results that a store has to keep, and the copies that are approved.

    A result is a version that needs its own approval to leave. Each recipient's last copy is kept, and so are newer
    results that may still leave. A result that is out of date is never kept.
    """
    results = [
        result
        for coalition in core.coalitions.present()
        for head in coalition.store.heads(filed_as(asset, realm), partition, coalition=coalition.coalition)
        for result in results_in(coalition, head)
        if not result.reason and not out_of_date(coalition.holdings, result.made.id, core.clock.now())
    ]
    results.sort(key=lambda result: -result.made.body.generation)
    digests = {result.made.id: result.made.body.content.digest.hex() for result in results}
    # A result of several coalitions is named once, by any of its ids.
    ready = {
        (result.to, result.made.body.generation): result.made.id
        for result in results
        if result.state != "waiting"
    }
    approved = [ApprovedCopy(to, version.hex(), digests[version]) for (to, _), version in ready.items()]
    return RetainedVersions(asset, partition, "", sorted(set(digests.values())), approved)


def require_store_with_copies(
    core: CoalitionCore, intent: Intent, permit: Permit, asset: str, partition: str
) -> None:
    """Refuse (`store_without_copies`) an output that a partner may get only after the approval of each version.

    Call it only for a store in which Comity cannot hold a version back. Two outputs are exempt: an adoption, which
    only records existing data, and an extract for a query, which is no table of a store.
    """
    if source_of(asset) or (intent.run.orchestrator, intent.run.step) == ADOPTION:
        return
    policies = [bundle.policy for bundle in core.policies]
    recipients = {name for policy in policies for entry in policy.releases for name in entry.recipients}
    for output in permitted_items(intent, permit, asset, partition):
        state = output.claim.state
        if any(checks_versions(policies, state, member) for member in recipients - {core.identity.member}):
            raise RequestRefusedError(
                "store_without_copies",
                f"Data of the class {' and '.join(state.data_classes)} requires approval of each version"
                f" before it is exported (each_version), but Comity cannot hold {named_here(core, asset)}"
                " for approval in this store.",
                hint=(
                    "Write it with GovernedFilesIOManager or comity.Files. If it is an internal table,"
                    " assign it a data class that is not covered by any release with each_version."
                ),
            )


def published(
    core: CoalitionCore, home: NodeDirectory, actuation: bytes, form: PublicationRequest
) -> GovernanceSummary:
    """Note an asset if a wildcard publishes it, or else drop its note. Raises: Refused: `not_found`: no own version."""
    version, state = _own_version(core.coalitions.holder(actuation, core), actuation)
    asset = version.body.asset
    path = home.given_away / f"{sha256(asset.encode()).hex()[:32]}.json"
    if form.wildcard:
        home.given_away.mkdir(mode=0o700, exist_ok=True)
        note = WildcardCopy(asset, form.wildcard, form.copy, form.exchange, state.data_classes)
        write_file(path, msgspec.json.encode(note))
    else:
        path.unlink(missing_ok=True)
    return governance_form(state)


def _own_version(
    core: CoalitionCore, actuation: bytes
) -> tuple[VerifiedRecord[MaterializationRecord], GovernanceState]:
    record = core.holdings.get(actuation)
    state = record.header.governance if record is not None and record.member == core.identity.member else None
    if not is_a(record, MaterializationRecord) or state is None:
        kind = record.header.kind if record is not None else ""
        missing = f"This node has no version {actuation.hex()[:16]} written by your organization."
        raise not_found(actuation, kind, "a version written by your organization", missing, "")
    return record, state
