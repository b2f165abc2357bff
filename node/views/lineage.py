"""Implements `comity lineage show` and `export`: lists a version's ancestors, and builds a bundle to prove them.

These functions run on the worker thread. They report which of the other members' records are missing, so that the
service can fetch them.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Final, TypeAlias

from comity.attestation.bundles.exporting import export_bundle
from comity.attestation.evaluation.claims import find_permitted_partition, list_permitted_groups
from comity.attestation.evaluation.recognition import list_vouched_origins
from comity.attestation.state_machines.invalidation import get_retraction_outcomes
from comity.attestation.state_machines.record_set import RecordSet
from comity.attestation.state_machines.supporting_records import list_workload_observations
from comity.node.access_checks.authorization import find_read_blockers
from comity.node.client.json_values import reason_to_json
from comity.node.client.list_filters import ListPage
from comity.node.client.problems import RequestRefusedError
from comity.node.client.step_schemas import CodedReason
from comity.node.core.core import CoalitionCore
from comity.node.core.cosigning import list_log_fork_proofs
from comity.node.core.covered_assets import GOVERNANCE_MISSING
from comity.node.core.crossings import iter_cross_coalition_inputs
from comity.node.derived_state.class_obligations import add_column_keys_to_obligations
from comity.node.derived_state.record_gaps import find_record_gaps, has_record_gap, list_assets_with_gap
from comity.node.derived_state.relations import is_known_table
from comity.node.derived_state.version_taints import list_version_taints
from comity.node.derived_state.versions import list_latest_versions
from comity.node.messages.coded_reasons import build_governance_summary, convert_obligation_to_reason
from comity.node.messages.vouchers import build_voucher_rows
from comity.node.messages.workloads import describe_workload
from comity.node.store.rows import Head
from comity.node.views.stored_data import convert_gaps_to_entries, list_partition_warnings
from comity.protocol.bodies.engine_media_types import summarize_enforcement
from comity.protocol.bodies.execution import (
    Intent,
    MaterializationRecord,
    Observation,
    Permit,
    Vote,
    VoteRequest,
)
from comity.protocol.bodies.governance import NodeCertificate
from comity.protocol.bodies.workloads import find_workload
from comity.protocol.decision_inputs.governance_state import GovernanceState
from comity.protocol.decision_inputs.record_dependencies import (
    collect_with_dependencies,
    list_direct_dependencies,
)
from comity.protocol.decision_inputs.vouchers import Voucher
from comity.protocol.errors import VerificationError
from comity.protocol.limits import BUNDLE_TARGETS_MAX
from comity.protocol.serialization.verified import VerifiedRecord, has_body_type

if TYPE_CHECKING:
    from comity.node.client.version_responses import (
        CrossCoalitionInput,
        Lineage,
        LineageVersion,
        PartitionList,
        PartitionVersion,
        VersionContextFields,
        VersionGovernance,
        VersionPermitFields,
        VouchedData,
    )

ANCESTORS_MAX: Final = 2_000
"""The maximum number of materialization records in one response. A bundle always includes all of them."""
READ_BATCH_SIZE: Final = 256
"""The number of records to read before yielding to other work. They take about a tenth of a second on the worker
thread.
"""
VIEW_SOURCES_MAX: Final = 256
"""The number of upstream versions to check for audit mode, which keeps the call on the worker thread short."""
FOREIGN_LINEAGE_CLAIM: Final = "foreign_lineage"
"""The claim of an observation that links a version to one with the same content in a previous coalition."""

PageSelector: TypeAlias = Callable[[list[VerifiedRecord[MaterializationRecord]]], ListPage]


def list_partition_versions(core: CoalitionCore, heads: list[Head]) -> PartitionList:
    """List the latest version of each partition of an asset."""
    rows: list[PartitionVersion] = []
    for head in heads:
        version = core.record_set.get(head.actuation, MaterializationRecord)
        rows.append(
            {
                "partition": head.partition,
                "actuation": head.actuation.hex(),
                "generation": head.generation,
                "made_at": version.header.at if version is not None else 0,
            }
        )
    return {"asset": heads[0].asset, "partitions": rows}


def prefetch_dependencies(core: CoalitionCore, target: bytes) -> Iterator[None]:
    """Load every record that `target` depends on into memory, yielding after each batch.

    A version may have ten thousand ancestors, so yielding lets the node respond to other members' vote requests in
    between.
    """
    queue = [target]
    seen = {target}
    for count in itertools.count(1):
        if not queue:
            return
        record = core.record_set.get(queue.pop())
        unseen = set(list_direct_dependencies(record)) - seen if record is not None else set[bytes]()
        seen |= unseen
        queue += unseen
        if count % READ_BATCH_SIZE == 0:
            yield


def find_missing_ancestors(core: CoalitionCore, target: bytes) -> tuple[bytes, ...]:
    """Return the IDs of the records that are needed to verify `target` but are missing from this node."""
    return collect_with_dependencies((target,), core.record_set.get)[1]


def build_lineage(core: CoalitionCore, target: bytes, select_page: PageSelector | None = None) -> Lineage:
    """Return a version and the versions it was derived from, nearest first or as paged by `select_page`.

    Raises:
        `RequestRefusedError`: with the code `not_found`, if this node has no materialization record with the ID
            `target`.
    """
    first = core.record_set.get(target)
    if not has_body_type(first, MaterializationRecord):
        message = f"This node has no materialization record with the ID {target.hex()[:16]}."
        if first is not None:
            message = (
                f"{target.hex()[:16]} is a record of kind {first.header.kind}. Only asset versions have"
                " lineage."
            )
        raise RequestRefusedError("not_found", message, 404)
    versions: list[VerifiedRecord[MaterializationRecord]] = []
    missing: list[str] = []
    cores = {target: core}
    for version_id in (queue := [target]):
        version = cores[version_id].record_set.get(version_id, MaterializationRecord)
        if version is None:
            missing.append(version_id.hex())
            continue
        versions.append(version)
        input_cores = dict.fromkeys(version.body.inputs, cores[version_id])
        for source_cores in _find_cross_coalition_sources(cores[version_id], version).values():
            input_cores |= source_cores
        queue += [source for source in input_cores if source not in cores]
        cores |= input_cores
    nearest = ListPage(versions[:ANCESTORS_MAX], left_out=max(0, len(versions) - ANCESTORS_MAX))
    page = nearest if select_page is None else select_page(versions)
    slot = (first.body.asset, first.body.partition, first.header.realm)
    is_latest = any(version.id == target for _, version in list_latest_versions(core, *slot))
    return {
        "target": target.hex(),
        "asset": first.body.asset,
        "partition": first.body.partition,
        "actuations": [_build_row_with_coalition(core, cores[version.id], version) for version in page.rows],
        "next": page.next,
        "left_out": page.left_out,
        "missing": sorted(missing),
        "complete": not missing and len(page.rows) == len(versions),
        "may_be_overwritten": has_record_gap(core, first, "audit_mode"),
        "audit_mode_sources": list_audit_mode_sources(core, first),
        "gaps": convert_gaps_to_entries(find_record_gaps(core, first) if is_latest else ()),
        "warnings": list_partition_warnings(core, *slot) if is_latest else [],
    }


def list_audit_mode_sources(core: CoalitionCore, version: VerifiedRecord[MaterializationRecord]) -> list[str]:
    """List the upstream assets that audit mode may have overwritten, if `version` could be a database view of them.

    Most records don't distinguish a view from a table, so only files and dbt's tables are ruled out. A version that
    read an earlier version of its own asset doesn't depend on that version's sources any more.
    """

    def iter_possible_sources() -> Iterator[tuple[CoalitionCore, VerifiedRecord[MaterializationRecord]]]:
        queue = [version]
        seen = {version.id}
        for view in queue:
            if view.body.content.bound_by not in ("table", "nothing") or is_known_table(core, view):
                continue
            for source_id in view.body.inputs:
                if source_id not in seen and (
                    source := core.record_set.get(source_id, MaterializationRecord)
                ):
                    seen.add(source_id)
                    if source.body.asset not in (version.body.asset, view.body.asset):
                        queue.append(source)
                        yield core, source

    return list_assets_with_gap(itertools.islice(iter_possible_sources(), VIEW_SOURCES_MAX), "audit_mode")


def _find_cross_coalition_sources(
    core: CoalitionCore, version: VerifiedRecord[MaterializationRecord]
) -> dict[bytes, dict[bytes, CoalitionCore]]:
    """Find the original materialization records of the inputs that a version read from other coalitions.

    The version must be one of this organization's. Its intent refers to each such input only by an opaque ID. The
    result has the form `{opaque ID: {record ID: core}}`, where `core` is the `CoalitionCore` of the coalition that
    stores the record.
    """
    by_origin: dict[bytes, dict[bytes, CoalitionCore]] = {}
    for origin, slot in iter_cross_coalition_inputs(core, version):
        records = sorted(
            core.coalitions.find_versions_in_slot(slot), key=lambda pair: not pair[0].is_sole_member
        )
        by_origin.setdefault(origin, {}).update(
            (record.id, version_core) for version_core, record in records[:1]
        )
    return by_origin


def _build_row_with_coalition(
    core: CoalitionCore, version_core: CoalitionCore, version: VerifiedRecord[MaterializationRecord]
) -> LineageVersion:
    row = build_version_row(version_core, version)
    if version_core is not core:
        row["coalition"] = version_core.name
    return row


def build_version_row(core: CoalitionCore, version: VerifiedRecord[MaterializationRecord]) -> LineageVersion:
    """Describe one version for a lineage listing: its owners, classes, permit, and any reasons not to use it."""
    record_set = core.record_set
    body = version.body
    state = version.header.governance
    permit = record_set.get(body.permit, Permit)
    intent = record_set.get(body.intent, Intent)
    details: VersionContextFields = {}
    if state is not None:
        details["governance"] = _describe_governance_state(state)
    if permit is not None:
        details["voters"] = sorted({vote.member for vote in record_set.get_all(permit.body.votes, Vote)})
    if permit is not None and (
        vouched := list_permit_vouchers(core, permit.body, body.asset, body.partition)
    ):
        details["vouched"] = vouched
    if intent is not None:
        details["requester"], run = intent.body.requester, intent.body.run
        details["run"], details["step"] = run.run, run.step
        details["adopted"] = run.is_adoption
        details["marks"] = list_version_taints(core, intent, version)
        if crossings := _describe_cross_coalition_inputs(core, intent.body, version):
            details["crossings"] = crossings
    related = record_set.list_by_subject(version.id)
    if workload := find_workload(version, related):
        details["workload"] = describe_workload(workload, version.member)
    for record in related:
        if (
            has_body_type(record, Observation)
            and record.body.claim == FOREIGN_LINEAGE_CLAIM
            and record.member == version.member
        ):
            parameters = {name: str(value) for name, value in record.body.parameters.items()}
            details["foreign"] = {
                "coalition": parameters.get("coalition", ""),
                "actuation": parameters.get("actuation", ""),
            }
    return {
        "actuation": version.id.hex(),
        "asset": body.asset,
        "partition": body.partition,
        "generation": body.generation,
        "member": version.member,
        "state": min(get_retraction_outcomes(record_set, version), default=version.header.outcome or ""),
        "against": sorted(_list_blocking_codes(core, version)),
        "made_at": version.header.at,
        "bound": body.content.bound_by != "nothing",
        "digest": body.content.digest.hex(),
        "salted": body.content.salted,
        "size": body.content.size,
        "rows": body.content.rows,
        "columns": list(body.content.columns),
        "media_type": body.content.media_type,
        "intent": body.intent.hex(),
        "permit": body.permit.hex(),
        "inputs": [input_id.hex() for input_id in body.inputs],
        **details,
        **_describe_permit_terms(record_set, body),
    }


def list_permit_vouchers(
    core: CoalitionCore, permit: Permit, asset: str = "", partition: str | None = None
) -> list[VouchedData]:
    """List the vouchers that a permit depends on, for all of its outputs or for one asset or partition."""
    record_set = core.record_set
    epoch = record_set.epochs.get(permit.epoch)
    intent = record_set.get(permit.intent, Intent)
    vote_request = (
        record_set.get(permit.ask, VoteRequest) if record_set.state.count("recognised_epoch") else None
    )
    if (
        epoch is None
        or intent is None
        or vote_request is None
        or not record_set.get_all(vote_request.body.relied, Voucher)
    ):
        return []
    governance = (
        record_set.get_governance() if epoch is record_set.epoch else record_set.compile_governance(epoch)
    )
    groups = [
        output.group
        for output in list_permitted_groups(intent.body, permit.claims)
        if asset in ("", output.group.asset)
        and (partition is None or output.group.find_partition_index(partition) is not None)
    ]
    return (
        build_voucher_rows(list_vouched_origins(permit, groups, record_set.get, governance))
        if governance is not None
        else []
    )


def _describe_cross_coalition_inputs(
    core: CoalitionCore, intent: Intent, version: VerifiedRecord[MaterializationRecord]
) -> list[CrossCoalitionInput]:
    source_cores = _find_cross_coalition_sources(core, version)
    groups = (group for group in intent.classes if group.asset == version.body.asset)
    states = {crossing.origin: crossing.state for group in groups for crossing in group.crossings}
    return [
        {
            "origin": origin.hex(),
            "owners": list(state.owners),
            "data_classes": list(state.data_classes),
            "actuations": [source.hex() for source in source_cores.get(origin, ())],
        }
        for origin, state in states.items()
    ]


def _describe_governance_state(state: GovernanceState) -> VersionGovernance:
    spec = build_governance_summary(state)
    return {
        "tier": spec.tier,
        "realm": spec.realm,
        "owners": spec.owners,
        "purpose": spec.purpose,
        "weight": spec.weight,
        "data_classes": spec.data_classes,
        "restrictions": [
            {"code": reason.code, "parameters": reason.parameters, "message": reason.message}
            for reason in spec.restrictions
        ],
    }


def _list_blocking_codes(
    core: CoalitionCore, version: VerifiedRecord[MaterializationRecord]
) -> frozenset[str]:
    """Return the cause codes that explain why a version may not be used.

    The set is empty if no one has reported a problem with the version and no other version conflicts with it.
    """
    if not core.record_set.list_adverse_records(
        {version.id}
    ) and not core.record_set.find_conflicting_versions(version):
        return frozenset()
    causes = (cause for cause in find_read_blockers(core, version) if cause.code != GOVERNANCE_MISSING)
    return frozenset(_get_cause_code(cause) for cause in causes)


def _get_cause_code(cause: CodedReason) -> str:
    return str(cause.parameters["reason"]) if cause.code == "input_struck" else cause.code


def _describe_permit_terms(record_set: RecordSet, version: MaterializationRecord) -> VersionPermitFields:
    permitted = find_permitted_partition(version, record_set.get)
    if permitted is None:
        return {}
    withheld, enforcement = summarize_enforcement(version, permitted.list_withheld_columns(record_set.get))
    return {
        **enforcement,
        "mode": str(permitted.claim.mode),
        "columns_withheld": withheld,
        "obligations": [
            reason_to_json(convert_obligation_to_reason(reason))
            for reason in add_column_keys_to_obligations(permitted)
        ],
    }


def build_record_bundle(core: CoalitionCore, target: bytes, *, workloads: bool = False) -> bytes:
    """Build the encoded bundle with which anyone can verify the record `target` offline.

    Args:
        workloads: whether to add workload observations as targets. Callers must opt in, because clients up to 0.5.0
            assume that a version's bundle has no other target.

    Raises:
        `RequestRefusedError`: with the code `not_found` if the record is unknown, or `lineage_incomplete` if a record
            that it depends on is missing.
    """
    if core.record_set.get(target) is None:
        raise RequestRefusedError(
            "not_found", f"This node has no record with the ID {target.hex()[:16]}.", 404
        )
    # Verifying a proof of conflicting log histories requires the accused node's certificate, which the proof doesn't
    # reference.
    accused = [conflict.certificate for proof, conflict in list_log_fork_proofs(core) if proof.id == target]
    certificate_ids = (
        record.id for record in core.record_set.list_by_type(NodeCertificate) if record.body in accused
    )
    # No version depends on its workload observation, so a bundle can contain one only as a target, unless a vote
    # request lists it. The requested record comes first in `lineage`, so its own observation always fits.
    lineage, _ = collect_with_dependencies((target,) if workloads else (), core.record_set.get)
    observations = list_workload_observations(core.record_set, lineage)
    targets = (target, *certificate_ids, *(record.id for record in observations if record.id not in lineage))
    try:
        return export_bundle(targets[:BUNDLE_TARGETS_MAX], core.record_set).to_bytes()
    except VerificationError as exc:
        raise RequestRefusedError(
            "lineage_incomplete",
            str(exc),
            409,
            "Start the nodes that have the missing records. To see which members are connected, run `comity"
            " node status`.",
        ) from exc
