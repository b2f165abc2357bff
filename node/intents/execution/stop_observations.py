"""Signs a step's report that it stopped after the vote, in each coalition that permitted an unfinished output.

Spec: docs/spec/execution.md section 3.2.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from typing import Final

from comity.attestation.authority.authoring import NO_SALT
from comity.node.client.step_schemas import FailureRequest
from comity.node.core.core import CoalitionCore
from comity.node.core.crossings import list_linked_intents
from comity.node.derived_state.assets import resolve_asset_id
from comity.node.derived_state.stopped_steps import compute_stops_subject, list_permit_stops
from comity.node.derived_state.versions import list_intent_execution_records, list_writer_verifications
from comity.node.intents.execution.stop_list import NAMES_MAX, classify_stop, note_stopped_step
from comity.node.messages.catalog import load_catalog
from comity.node.store.rows import DAY_S
from comity.protocol.bodies.execution import Intent, Observation, Permit, Start
from comity.protocol.bodies.outcome import convert_ranges_to_indices
from comity.protocol.bodies.stops import STOP_CLAIM, Stop, parse_stop
from comity.protocol.serialization.identifiers import PRODUCTION
from comity.protocol.serialization.verified import AnyRecord, VerifiedRecord, filter_by_body_type

STOPS_PER_PERMIT_MAX: Final = 64
"""The number of observations after which a permit gets no more. A dbt step needs one for each distinct cause."""


def record_stop(core: CoalitionCore, intent_id: bytes, request: FailureRequest) -> set[str]:
    """Sign and list a failed step's report. A repeated report, or one about recorded outputs, changes nothing.

    Returns:
        The IDs of the production assets that the step failed to update.
    """
    by_asset = {resolve_asset_id(core, name): codes for name, codes in request.codes_by_asset.items()}
    listed: dict[tuple[str, ...], tuple[VerifiedRecord[Intent], set[str]]] = {}
    linked_intents = list_linked_intents(core, intent_id)
    for coalition, linked in linked_intents:
        hides_votes = len(linked_intents) > 1 and not coalition.is_sole_member
        intent = coalition.record_set.get(linked, Intent)
        if intent is None or intent.member != core.identity.member:
            continue
        for permit, indexes in _iter_unfinished_outputs(coalition, intent, request.run):
            by_codes = defaultdict[tuple[str, ...], set[int]](set)
            for index in indexes:
                asset = intent.body.classes[index].asset
                codes = tuple(dict.fromkeys(by_asset.get(asset, request.codes)))[:NAMES_MAX]
                by_codes[codes].add(index)
                listed.setdefault(codes, (intent, set()))[1].add(asset)
            for codes, outputs in by_codes.items():
                causes = tuple(code for code in codes if _may_sign_code(code, hides_votes=hides_votes))
                _sign_stop(coalition, permit, Stop(classify_stop(codes), causes, frozenset(outputs)))
    failed = set[str]()
    for codes, (intent, assets) in list(listed.items())[:STOPS_PER_PERMIT_MAX]:
        if classify_stop(codes) != "discarded":
            note_stopped_step(core, "step", request.run, intent.body.run.step, assets, codes, intent)
            if intent.header.realm == PRODUCTION and not intent.body.run.is_adoption:
                failed.update(assets)
    return failed


def _iter_unfinished_outputs(
    core: CoalitionCore, intent: VerifiedRecord[Intent], run: str
) -> Iterator[tuple[VerifiedRecord[Permit], list[int]]]:
    """Yield each of an intent's permits with the indexes of the run's outputs that still lack a version.

    An output belongs to the permit under which the run last started it, or else to the newest permit.
    """
    records = filter_by_body_type(Permit, core.record_set.list_by_subject(intent.id))
    permits = sorted((r for r in records if r.member == intent.member), key=lambda permit: permit.body.t)
    started_under = dict[str, bytes]()
    committed = set[tuple[str, str]]()
    for record in list_intent_execution_records(core, intent.id):
        if isinstance(record.body, Start) and record.body.run.run == run:
            started_under[record.body.asset] = record.body.permit
        elif _is_finished(core, record):
            committed.add((record.body.asset, record.body.partition))
    for permit in permits:
        indexes: list[int] = []
        for claim in permit.body.claims:
            group = intent.body.classes[claim.index]
            slots = (
                (group.asset, group.items[i].partition) for i in convert_ranges_to_indices(claim.extent.items)
            )
            if started_under.get(group.asset, permits[-1].id) == permit.id and not committed.issuperset(
                slots
            ):
                indexes.append(claim.index)
        yield permit, indexes


def _is_finished(core: CoalitionCore, record: AnyRecord) -> bool:
    """Check whether a record commits a version, or discards a result that passed its checks, as a dry run does."""
    if record.header.outcome != "staged":
        return record.header.outcome == "promoted"
    return any(check.header.outcome == "passed" for check in list_writer_verifications(core, record))


def _may_sign_code(code: str, *, hides_votes: bool) -> bool:
    """Check that a code is built in, so it can't contain data, and that it can't reveal another coalition's vote."""
    families = {entry.family for entry in load_catalog().get(code, ())}
    return bool(families & {"bridge", "node"} if hides_votes else families)


def _sign_stop(core: CoalitionCore, permit: VerifiedRecord[Permit], stop: Stop) -> None:
    signed = list_permit_stops(core, permit)
    if core.is_disk_reverted or len(signed) >= STOPS_PER_PERMIT_MAX:
        return
    bodies = (Observation(NO_SALT, STOP_CLAIM, parameters=parameters) for parameters in stop.to_parameters())
    records = [
        core.identity.signing_identity.create_record(
            "observation",
            body,
            core.clock.now(),
            subject=(permit.id,),
            outcome="observed",
            realm=permit.header.realm,
        )
        for body in bodies
        if parse_stop(body) not in signed
    ]
    # Readers ignore a report unless it has the permit's certificate, which the node may have renewed since.
    records = [record for record in records if record.header.authority == permit.header.authority]
    with core.store.open_batch(durable=True):
        for record in core.admit_records(records, own=True, notify=False).admitted:
            if stop.status != "discarded":
                core.store.index_under_subject(compute_stops_subject(permit.header.at // DAY_S), record.id)
