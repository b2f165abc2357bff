"""`comity lineage show` and `export`: lists a version and its ancestors, and builds the bundle that proves them.

These are functions of the core, and run in its thread. They name missing records of other members, so that the
service can fetch them.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Final, TypeAlias

from comity.attestation.bundles.exporting import export_bundle
from comity.attestation.evaluation.claims import permitted_classes, read_version
from comity.attestation.evaluation.recognition import vouchings
from comity.attestation.state_machines.invalidation import taken_back
from comity.attestation.state_machines.record_set import RecordSet
from comity.node.access_checks.authorization import why_not_read
from comity.node.client.json_values import plain_term
from comity.node.client.list_filters import ListPage
from comity.node.client.problems import RequestRefusedError
from comity.node.client.step_schemas import CodedReason
from comity.node.core.core import CoalitionCore
from comity.node.core.cosigning import proofs_of_two_histories
from comity.node.core.covered_assets import OUT
from comity.node.core.crossings import crossed_into
from comity.node.derived_state.assets import ADOPTION
from comity.node.derived_state.class_obligations import keyed_obligations
from comity.node.derived_state.version_taints import marks_of
from comity.node.messages.coded_reasons import governance_form, obligation_form
from comity.node.messages.vouchers import vouched_rows
from comity.node.store.rows import Head
from comity.protocol.bodies.engine_media_types import enforced
from comity.protocol.bodies.execution import (
    Intent,
    MaterializationRecord,
    Observation,
    Permit,
    Vote,
    VoteRequest,
)
from comity.protocol.bodies.governance import NodeCertificate
from comity.protocol.decision_inputs.governance_state import GovernanceState
from comity.protocol.decision_inputs.record_dependencies import dependencies, with_dependencies
from comity.protocol.decision_inputs.vouchers import Voucher
from comity.protocol.errors import VerificationError
from comity.protocol.serialization.verified import VerifiedRecord, is_a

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
"""The number of actuations in one answer. A bundle has all of them."""
READ_AT_ONCE: Final = 256
"""The number of records to read before other work gets its turn: a tenth of a second of the worker's thread."""
FOREIGN: Final = "foreign_lineage"
"""The claim of the note that names a version of an old coalition with the same content."""

PageSelector: TypeAlias = Callable[[list[VerifiedRecord[MaterializationRecord]]], ListPage]


def partitions(core: CoalitionCore, slots: list[Head]) -> PartitionList:
    """The newest version of each partition of an asset."""
    rows: list[PartitionVersion] = []
    for slot in slots:
        version = core.holdings.get(slot.actuation, MaterializationRecord)
        rows.append(
            {
                "partition": slot.partition,
                "actuation": slot.actuation.hex(),
                "generation": slot.generation,
                "made_at": version.header.at if version is not None else 0,
            }
        )
    return {"asset": slots[0].asset, "partitions": rows}


def read_ahead(core: CoalitionCore, target: bytes) -> Iterator[None]:
    """Read all records that a target depends on into memory, a part at each step.

    A version may have ten thousand ancestors. Asks of other members are answered between the steps.
    """
    queue, seen = [target], {target}
    for count in itertools.count(1):
        if not queue:
            return
        record = core.holdings.get(queue.pop())
        fresh = set(dependencies(record)) - seen if record is not None else set[bytes]()
        seen |= fresh
        queue += fresh
        if count % READ_AT_ONCE == 0:
            yield


def missing_ancestors(core: CoalitionCore, target: bytes) -> tuple[bytes, ...]:
    """The ids of records that a proof of the target needs and that are missing here."""
    return with_dependencies((target,), core.holdings.get)[1]


def lineage(core: CoalitionCore, target: bytes, choose: PageSelector | None = None) -> Lineage:
    """The versions that a target was made from: the nearest first, or the page that `choose` selects.

    Raises:
        Refused: `not_found`: this node holds no such actuation.
    """
    first = core.holdings.get(target)
    if not is_a(first, MaterializationRecord):
        what = f"This node has no materialization record with the ID {target.hex()[:16]}."
        if first is not None:
            what = (
                f"{target.hex()[:16]} is a record of kind {first.header.kind}. Only asset versions have"
                " lineage."
            )
        raise RequestRefusedError("not_found", what, 404)
    versions: list[VerifiedRecord[MaterializationRecord]] = []
    missing: list[str] = []
    cores = {target: core}
    for wanted in (queue := [target]):
        version = cores[wanted].holdings.get(wanted, MaterializationRecord)
        if version is None:
            missing.append(wanted.hex())
            continue
        versions.append(version)
        read = dict.fromkeys(version.body.inputs, cores[wanted])
        for behind in _crossed_records(cores[wanted], version).values():
            read |= behind
        queue += [source for source in read if source not in cores]
        cores |= read
    nearest = ListPage(versions[:ANCESTORS_MAX], left_out=max(0, len(versions) - ANCESTORS_MAX))
    page = nearest if choose is None else choose(versions)
    return {
        "target": target.hex(),
        "asset": first.body.asset,
        "partition": first.body.partition,
        "actuations": [_row_in(core, cores[version.id], version) for version in page.rows],
        "next": page.next,
        "left_out": page.left_out,
        "missing": sorted(missing),
        "complete": not missing and len(page.rows) == len(versions),
    }


def _crossed_records(
    core: CoalitionCore, version: VerifiedRecord[MaterializationRecord]
) -> dict[bytes, dict[bytes, CoalitionCore]]:
    """For each crossing into a version of this organization, the records behind it, each with its core."""
    by_origin: dict[bytes, dict[bytes, CoalitionCore]] = {}
    for origin, slot in crossed_into(core, version):
        records = sorted(core.coalitions.versions_in(slot), key=lambda pair: not pair[0].is_alone)
        by_origin.setdefault(origin, {}).update((record.id, holder) for holder, record in records[:1])
    return by_origin


def _row_in(
    core: CoalitionCore, holder: CoalitionCore, version: VerifiedRecord[MaterializationRecord]
) -> LineageVersion:
    row = version_row(holder, version)
    if holder is not core:
        row["coalition"] = holder.name
    return row


def version_row(core: CoalitionCore, version: VerifiedRecord[MaterializationRecord]) -> LineageVersion:
    """One version with its governance state, its permit, and what speaks against it."""
    holdings = core.holdings
    body, state = version.body, version.header.governance
    permit, intent = holdings.get(body.permit, Permit), holdings.get(body.intent, Intent)
    known: VersionContextFields = {}
    if state is not None:
        known["governance"] = _governance(state)
    if permit is not None:
        known["voters"] = sorted({vote.member for vote in holdings.get_all(permit.body.votes, Vote)})
    if permit is not None and (vouched := vouched_under(core, permit.body, body.asset, body.partition)):
        known["vouched"] = vouched
    if intent is not None:
        known["requester"], run = intent.body.requester, intent.body.run
        known["run"], known["step"] = run.run, run.step
        known["adopted"] = (run.orchestrator, run.step) == ADOPTION
        known["marks"] = marks_of(core, intent, version)
        if crossings := _crossings(core, intent.body, version):
            known["crossings"] = crossings
    for record in holdings.about(version.id):
        if is_a(record, Observation) and record.body.claim == FOREIGN and record.member == version.member:
            old = {name: str(value) for name, value in record.body.parameters.items()}
            known["foreign"] = {
                "coalition": old.get("coalition", ""),
                "actuation": old.get("actuation", ""),
            }
    return {
        "actuation": version.id.hex(),
        "asset": body.asset,
        "partition": body.partition,
        "generation": body.generation,
        "member": version.member,
        "state": min(taken_back(holdings, version), default=version.header.outcome or ""),
        "against": sorted(_codes_against(core, version)),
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
        **known,
        **_permitted_as(holdings, body),
    }


def vouched_under(
    core: CoalitionCore, permit: Permit, asset: str = "", partition: str | None = None
) -> list[VouchedData]:
    """The vouchers that a permit rests on: for all its outputs, for one asset, or for one partition of it."""
    holdings = core.holdings
    epoch, intent = holdings.epochs.get(permit.epoch), holdings.get(permit.intent, Intent)
    ask = holdings.get(permit.ask, VoteRequest) if holdings.state.count("recognised_epoch") else None
    if epoch is None or intent is None or ask is None or not holdings.get_all(ask.body.relied, Voucher):
        return []
    governance = holdings.governance() if epoch is holdings.epoch else holdings.governance_at(epoch)
    groups = [
        output.group
        for output in permitted_classes(intent.body, permit.claims)
        if asset in ("", output.group.asset)
        and (partition is None or output.group.index_of(partition) is not None)
    ]
    return vouched_rows(vouchings(permit, groups, holdings.get, governance)) if governance is not None else []


def _crossings(
    core: CoalitionCore, intent: Intent, version: VerifiedRecord[MaterializationRecord]
) -> list[CrossCoalitionInput]:
    behind = _crossed_records(core, version)
    groups = (group for group in intent.classes if group.asset == version.body.asset)
    states = {crossing.origin: crossing.state for group in groups for crossing in group.crossings}
    return [
        {
            "origin": origin.hex(),
            "owners": list(state.owners),
            "data_classes": list(state.data_classes),
            "actuations": [source.hex() for source in behind.get(origin, ())],
        }
        for origin, state in states.items()
    ]


def _governance(state: GovernanceState) -> VersionGovernance:
    form = governance_form(state)
    return {
        "tier": form.tier,
        "realm": form.realm,
        "owners": form.owners,
        "purpose": form.purpose,
        "weight": form.weight,
        "data_classes": form.data_classes,
        "restrictions": [
            {"code": term.code, "parameters": term.parameters, "message": term.message}
            for term in form.restrictions
        ],
    }


def _codes_against(core: CoalitionCore, version: VerifiedRecord[MaterializationRecord]) -> frozenset[str]:
    """Why a version may not be used, as codes; empty if nobody reported anything."""
    if not core.holdings.adverse_about({version.id}) and not core.holdings.slot_rivals(version):
        return frozenset()
    causes = (cause for cause in why_not_read(core, version) if cause.code != OUT)
    return frozenset(_code_of(cause) for cause in causes)


def _code_of(cause: CodedReason) -> str:
    return str(cause.parameters["reason"]) if cause.code == "input_struck" else cause.code


def _permitted_as(holdings: RecordSet, version: MaterializationRecord) -> VersionPermitFields:
    permitted = read_version(version, holdings.get)
    if permitted is None:
        return {}
    withheld, how = enforced(version, permitted.columns_withheld(holdings.get))
    return {
        **how,
        "mode": str(permitted.claim.mode),
        "columns_withheld": withheld,
        "obligations": [plain_term(obligation_form(term)) for term in keyed_obligations(permitted)],
    }


def bundle(core: CoalitionCore, target: bytes) -> bytes:
    """The bundle with which anybody can verify a target.

    Raises:
        Refused: `not_found`, or `lineage_incomplete` if a record is missing that the target depends on.
    """
    if core.holdings.get(target) is None:
        raise RequestRefusedError(
            "not_found", f"This node has no record with the ID {target.hex()[:16]}.", 404
        )
    # A proof of two histories is checked with the certificate of the accused node, which the proof does not name.
    accused = [shown.certificate for proof, shown in proofs_of_two_histories(core) if proof.id == target]
    beside = (record.id for record in core.holdings.every(NodeCertificate) if record.body in accused)
    try:
        return export_bundle((target, *beside), core.holdings).encoded()
    except VerificationError as exc:
        raise RequestRefusedError(
            "lineage_incomplete",
            str(exc),
            409,
            "Start the nodes that have the missing records. To see which members are connected, run `comity"
            " node status`.",
        ) from exc
