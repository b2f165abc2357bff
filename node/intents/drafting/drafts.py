"""Says whether a step is governed, picks its input versions and generations, and signs its intent without filing.

The bridge names assets and hashes. The node adds what only it knows: the slots, the actuations of the inputs, the
credential, and its signature. Signed policy says which assets are governed.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from graphlib import CycleError, TopologicalSorter
from itertools import groupby
from operator import attrgetter
from typing import Final, TypeAlias

import msgspec

from comity.attestation.authority.authoring import NO_SALT
from comity.attestation.authority.verification import verify
from comity.attestation.evaluation.evaluation_context import EvaluationContext
from comity.attestation.state_machines.evaluation_context import build_case
from comity.attestation.state_machines.stricter_policies import columns_listed
from comity.attestation.state_machines.vote_request_records import gather
from comity.node.client.launch_schemas import continues
from comity.node.client.problems import RequestRefusedError, first_of, id_in_form
from comity.node.client.step_schemas import OutputSpec, StepRequest
from comity.node.core.core import CoalitionCore
from comity.node.core.crossings import together
from comity.node.core.heads import generations_made, replaced, standing_heads
from comity.node.derived_state.assets import asset_id, governance_in
from comity.node.derived_state.automation_credentials import realm_under
from comity.node.derived_state.evidence import sources_named
from comity.node.derived_state.exports import list_of
from comity.node.derived_state.record_limits import require_bounds
from comity.node.derived_state.stricter_rules import columns_outdated, require_up_to_date
from comity.node.intents.drafting.attestations import attestation
from comity.node.intents.drafting.column_annotations import copies_counted, with_notes
from comity.node.intents.drafting.credentials_and_tickets import StepDefaults, credential_of, ticket_of
from comity.node.intents.drafting.input_hints import input_hint
from comity.node.intents.drafting.purposes import purpose_of, require_purpose
from comity.node.messages.validation_errors import misfit
from comity.protocol.bodies.contradictions import VersionSlot
from comity.protocol.bodies.execution import (
    CodeReference,
    Crossing,
    Intent,
    MaterializationRecord,
    OutputPartition,
    Partition,
    PartitionGroup,
    RunReference,
)
from comity.protocol.decision_inputs.editions import Edition
from comity.protocol.decision_inputs.execution_modes import ExecutionMode, realm_of
from comity.protocol.errors import DecodeError, LocalProtocolError, VerificationError
from comity.protocol.limits import ASK_AGE_S_MAX
from comity.protocol.serialization.encoding import encode
from comity.protocol.serialization.envelope import SignedRecord
from comity.protocol.serialization.identifiers import PRODUCTION, sha256
from comity.protocol.serialization.name_escaping import column_spelled

ATTEMPTS_MAX: Final = 100
"""Attempts of one intent: the retries of a step in its run, and in the runs that execute that run again. Each attempt
begins before its work. A start has no larger number."""
RUN_CHARS: Final = 255
"""Characters of a run's id that an intent and a start contain: as many as a short text holds."""


_PartitionGroupKey: TypeAlias = tuple[str, tuple[str, ...], str, bool, bool, bool]
"""The common facts of the items of a class: asset, columns, media type, reversibility, outside effect, and whether
the columns are an export's list."""


@dataclass(frozen=True, slots=True)
class CoalitionStepRequest(StepRequest):
    """The outputs of a step that concern one coalition, and the inputs that it has records of. See `shares_of`.

    Attributes:
        crossings: by output, the data that it is made from and that only other coalitions have records of.
        crossed: the versions behind each origin of the crossings. Only this node knows them.
        vouchable: the entries of those crossings that this node would vouch for itself.
        is_whole: whether the share has all outputs of the step.
        way: the way that another coalition has chosen for the step; None if this one chooses.
        purpose_known: whether a policy of another coalition names the purpose.
    """

    crossings: Mapping[str, tuple[Crossing, ...]] = field(default_factory=dict[str, tuple[Crossing, ...]])
    crossed: Mapping[bytes, tuple[VersionSlot, ...]] = field(
        default_factory=dict[bytes, tuple[VersionSlot, ...]]
    )
    vouchable: frozenset[bytes] = frozenset()
    is_whole: bool = True
    way: ExecutionMode | None = None
    purpose_known: bool = False


@dataclass(frozen=True, slots=True)
class IntentDraft:
    """An intent that is not filed yet, with the records that come with it."""

    intent: SignedRecord
    offered: tuple[SignedRecord, ...]
    dedup: bytes
    dedup_before: bytes
    """The same with the code as earlier releases of the bridge name it."""
    vouchable: frozenset[bytes] = frozenset()


def assets_made(core: CoalitionCore, form: StepRequest) -> dict[str, str]:
    """The whole id of each name among a step's outputs. Thousands of partitions may share a name."""
    return {name: asset_id(core, name) for name in dict.fromkeys(output.asset for output in form.outputs)}


def is_governed(core: CoalitionCore, form: StepRequest) -> bool:
    """Whether signed policy covers an output or an input of a step: a step that reads a governed input is governed.

    A step that would make another member's asset is always governed, because only the asset's writer makes it.

    Raises:
        Refused: `governance_missing`, also if a coalition that is out has a say on the step.
    """
    governance = governance_in(core)
    if isinstance(form, CoalitionStepRequest):
        return True
    require_open(core, form)
    outputs = assets_made(core, form).values()
    if any(core.holdings.epoch.writer_of(name) not in (None, core.identity.member) for name in outputs):
        return True
    return any(map(governance.governs, [*outputs, *(asset_id(core, entry.asset) for entry in form.inputs)]))


def require_open(core: CoalitionCore, form: StepRequest) -> None:
    """Check that no coalition which is out has a say on a step, unless all that it makes is in audit mode.

    Raises:
        Refused: `governance_missing`.
    """
    if core.coalitions.out:
        outputs = assets_made(core, form).values()
        if not outputs or not all(map(core.read_audit_mode().covers, outputs)):
            core.coalitions.require_open([*outputs, *(asset_id(core, entry.asset) for entry in form.inputs)])


def is_observed(core: CoalitionCore, form: StepRequest) -> bool:
    """Whether a step runs as before, and the node only records how it would have decided on the step.

    Audit mode has to cover everything that the step makes, or else every governed asset that it makes or reads.
    """
    observed = core.read_audit_mode()
    if not observed.patterns or isinstance(form, CoalitionStepRequest):
        return False
    outputs = assets_made(core, form).values()
    if outputs and all(map(observed.covers, outputs)):
        return True
    governance = core.holdings.governance()
    concerned = {*outputs, *(asset_id(core, entry.asset) for entry in form.inputs)}
    named = [name for name in concerned if governance is None or governance.governs(name)]
    return bool(named) and all(map(observed.covers, named))


def versions_read(
    core: CoalitionCore, slots: Iterable[tuple[str, str]], realm: str, kept: frozenset[str] | None
) -> tuple[set[bytes], list[tuple[str, str]]]:
    """The newest promoted actuations of `slots` (asset, partition) that a realm can see, and the missing slots.

    A step may read several partitions of an asset of which some were never made. Those are not missing: there is
    nothing to read. If data without lineage lie there after all, they are refused when they are read.

    A version that holds columns which policy withholds today is missing until it is made again.

    Args:
        kept: the columns that the step makes, as in `columns_made`.
    """
    governance = core.holdings.governance()
    by_asset: dict[str, set[bytes]] = {}
    missing: list[tuple[str, str]] = []
    outdated: list[tuple[str, str]] = []
    for name, partition in slots:
        asset = asset_id(core, name)
        heads = standing_heads(core, asset, partition, realm)
        if heads and columns_outdated(core, heads[0].actuation, kept):
            outdated.append((asset, partition))
        elif heads:
            by_asset.setdefault(asset, set()).add(heads[0].actuation)
        elif governance is None or governance.governs(asset):
            missing.append((asset, partition))
    missing = [(asset, partition) for asset, partition in missing if not partition or asset not in by_asset]
    return set[bytes]().union(*by_asset.values()), outdated + missing


def missing_inputs(
    core: CoalitionCore,
    slots: Iterable[tuple[str, str]],
    realm: str = PRODUCTION,
    kept: frozenset[str] | None = None,
) -> list[tuple[str, str]]:
    """The missing slots, as in `versions_read`."""
    return versions_read(core, slots, realm, kept)[1]


def columns_made(core: CoalitionCore, outputs: Iterable[OutputSpec]) -> frozenset[str] | None:
    """All columns that a step may make, as records hold them. None if an output may have any column."""
    listed = [_declared_columns(core, alike[0]) for alike in _group_alike_outputs(outputs)]
    return frozenset(name for columns in listed for name in columns) if all(listed) else None


def _group_alike_outputs(outputs: Iterable[OutputSpec]) -> Iterator[list[OutputSpec]]:
    """Outputs in a row that have the same origins and belong to one class, such as the partitions of an asset."""
    declarations = attrgetter("asset", "columns", "media_type", "reversible", "external_effect", "reads")
    return (list(alike) for _, alike in groupby(outputs, declarations))


def run_of(form: StepRequest) -> str:
    """The run that a step belongs to: the run that its own one continues, or else its own."""
    return form.continues or form.run


def draft(
    core: CoalitionCore, form: StepRequest, defaults: StepDefaults, way: ExecutionMode = "staged"
) -> IntentDraft:
    """Write the intent of a step, in one way.

    Raises:
        Refused: the step cannot become an intent: no credential, an input without lineage, an invalid ticket.
    """
    run = _run_reference(core, form)
    ticket = ticket_of(core, form.ticket, run)
    credential = credential_of(core, form, defaults)
    purpose = purpose_of(core, form.purpose or defaults.purpose)
    require_purpose(
        core, purpose, credential.body, is_known=isinstance(form, CoalitionStepRequest) and form.purpose_known
    )
    realm = realm_of(way) or realm_under(credential.body)
    ids = assets_made(core, form)
    outputs = {ids[output.asset]: output for output in form.outputs}
    classes = with_notes(core, _classes(core, form, realm), outputs, copies=copies_counted(core, form))
    code = id_in_form(form.code, "code")
    digests = [sha256(encode(group)) for group in classes]

    def equal(digest: bytes) -> bytes:
        """Equal for intents that ask for the same work with this code."""
        asked = {
            "classes": digests,
            "code": digest,
            "credential": credential.id,
            "job": form.job,
            "purpose": purpose,
            "step": form.step,
        }
        if form.column_copies:
            asked["column_copies"] = sha256(msgspec.json.encode(form.column_copies))
        if way != "staged":
            asked["way"] = way
        if form.configuration:
            asked["configuration"] = id_in_form(form.configuration, "configuration")
        return sha256(encode(asked))

    dedup = equal(code)
    # In version 0.1.0 the bridge named the code of the evidence, with files that nothing uses.
    before = equal(id_in_form(form.context.code, "context.code")) if form.context is not None else dedup
    now = core.clock.now()
    # A withdrawn intent stays withdrawn. An equal one within the same second differs from it by its `expires`.
    # So does a second intent in a coalition that learns nothing of its copies.
    withdrawn = sum(row.status == "withdrawn" for row in core.store.intents(dedup=dedup))
    body = Intent(
        salt=NO_SALT,
        requester=credential.body.subject,
        credential=credential.id,
        purpose=purpose,
        code=CodeReference(
            digest=code,
            location="" if _has_outside_readers(core) else form.location[:255],
            revision=form.revision[:255],
        ),
        run=run,
        classes=classes,
        expires=now + ASK_AGE_S_MAX - withdrawn - len(form.column_copies),
        attempts_max=ATTEMPTS_MAX,
    )
    require_bounds(body, core.holdings.edition)
    try:
        under = (ticket.id,) if ticket is not None else ()
        intent = core.identity.author.write("intent", body, now, realm=realm, subject=under)
    except (LocalProtocolError, DecodeError) as exc:
        raise RequestRefusedError("intent_unwritable", misfit(exc, body), 422) from exc
    offered = [ticket] if ticket is not None else []
    if form.context is not None:
        offered.append(attestation(core, intent.id, form.context, sources_named(classes)))
    return IntentDraft(
        intent,
        tuple(offered),
        dedup,
        before,
        form.vouchable if isinstance(form, CoalitionStepRequest) else frozenset(),
    )


def _has_outside_readers(core: CoalitionCore) -> bool:
    """Whether this coalition has partners, and the node has further coalitions that they must not learn of."""
    return core.coalitions.are_several and not core.is_alone


def _run_reference(core: CoalitionCore, form: StepRequest) -> RunReference:
    """The run as an intent names it. Refuses a run whose id does not show that it continues `form.continues`."""
    if form.continues and not continues(form.run, form.continues):
        raise RequestRefusedError(
            "form_invalid",
            f"Run {form.run[:64]} is not a continuation of run {form.continues[:64]}. The request says that"
            " it replaces that run, but its ID was not derived from that run's ID.",
            422,
        )
    step, job = form.step, form.job
    if _has_outside_readers(core):
        # Names of steps and jobs tell of other assets. Only voters who check a launch ticket need the job.
        step = "" if isinstance(form, CoalitionStepRequest) and not form.is_whole else step
        job = job if form.ticket or form.credential else ""
    return RunReference(form.orchestrator[:255], run_of(form)[:RUN_CHARS], step[:255], job[:255])


def sources_of(core: CoalitionCore, form: StepRequest) -> dict[str, bytes]:
    """The digest of each output's source, by whole asset id. Records before the fourth edition cannot name any."""
    if form.sources is None or core.holdings.edition < Edition.FOURTH:
        return {}
    digests = form.sources.digests(output.asset for output in form.outputs)
    return {asset_id(core, name): digest for name, digest in digests.items()}


def _classes(core: CoalitionCore, form: StepRequest, realm: str) -> tuple[PartitionGroup, ...]:
    """One class per output asset with equal declarations; its items are the partitions."""
    inputs = _inputs(core, form, realm)
    origins, all_inputs = _origins(core, form, inputs), _OutputDependencies(inputs, frozenset())
    crossings: Mapping[str, tuple[Crossing, ...]] = (
        form.crossings if isinstance(form, CoalitionStepRequest) else {}
    )
    sources = sources_of(core, form)
    groups: dict[_PartitionGroupKey, list[str]] = {}
    for alike in _group_alike_outputs(form.outputs):
        output = alike[0]
        asset = asset_id(core, output.asset)
        slot = (
            asset,
            _declared_columns(core, output),
            output.media_type,
            output.reversible,
            output.external_effect,
            list_of(core, asset, output.sign) is not None,
        )
        groups.setdefault(slot, []).extend(output.partition for output in alike)
    items = {slot: _items(core, slot[0], partitions, realm) for slot, partitions in groups.items()}
    try:
        slots = _parents_first(sorted(groups), origins)
        classes: list[PartitionGroup] = []
        for slot in slots:
            asset, columns, media_type, reversible, external_effect, listed = slot
            origin = origins.get(asset, all_inputs)
            group = PartitionGroup(
                asset=asset,
                items=items[slot],
                columns=columns,
                inputs=origin.inputs,
                media_type=media_type,
                reversible=reversible,
                external_effect=external_effect,
                crossings=crossings.get(asset, ()),
                source=sources.get(asset),
                listed=listed,
                parents=tuple(i for i, other in enumerate(slots) if other[0] in origin.parents),
            )
            classes.append(group)
        return tuple(classes)
    except ValueError as exc:
        raise RequestRefusedError("intent_unwritable", misfit(exc), 422) from exc


@dataclass(frozen=True, slots=True)
class _OutputDependencies:
    """The origins of an output: versions that exist, and assets that the same step makes first."""

    inputs: tuple[bytes, ...]
    parents: frozenset[str]


def _origins(
    core: CoalitionCore, form: StepRequest, inputs: Iterable[bytes]
) -> dict[str, _OutputDependencies]:
    """The origins of each asset for which the step names them. Other assets are made from all inputs of the step.

    Records of the first edition cannot name them.
    """
    naming = [output for output, *_ in _group_alike_outputs(form.outputs) if output.reads is not None]
    if not naming or core.holdings.edition is Edition.FIRST:
        return {}
    outputs = set(assets_made(core, form).values())
    versions: dict[str, list[bytes]] = {}
    for version in inputs:
        record = core.holdings.get(version, MaterializationRecord)
        versions.setdefault(record.body.asset if record is not None else "", []).append(version)
    origins: dict[str, _OutputDependencies] = {}
    for output in naming:
        asset = asset_id(core, output.asset)
        read = {asset_id(core, name) for name in output.reads or ()}
        if asset not in origins:
            sources = sorted(version for name in read for version in versions.get(name, ()))
            origins[asset] = _OutputDependencies(tuple(sources), frozenset(read & outputs - {asset}))
    return origins


def _parents_first(
    slots: list[_PartitionGroupKey], origins: Mapping[str, _OutputDependencies]
) -> list[_PartitionGroupKey]:
    """Order the classes of an intent. Raises `ValueError` if assets are made from each other."""
    if not origins:
        return slots
    above = {slot[0]: origins[slot[0]].parents if slot[0] in origins else () for slot in slots}
    try:
        order = {asset: place for place, asset in enumerate(TopologicalSorter(above).static_order())}
    except CycleError as exc:
        raise ValueError(f"these assets have a circular dependency: {', '.join(exc.args[1])}") from exc
    return sorted(slots, key=lambda slot: order[slot[0]])


def _declared_columns(core: CoalitionCore, output: OutputSpec) -> tuple[str, ...]:
    """The columns that an output declares. If its definition declares none, signed policy may list them.

    An export has those of its list, whichever it declares.
    """
    listed = list_of(core, asset_id(core, output.asset), output.sign)
    if listed is not None:
        return listed
    if output.columns is not None:
        return tuple(map(column_spelled, output.columns))
    governance = core.holdings.governance()
    return columns_listed(governance, asset_id(core, output.asset)) if governance is not None else ()


def _require_partitions(asset: str, partitions: list[str]) -> None:
    try:
        msgspec.convert(partitions, list[Partition])
    except msgspec.ValidationError as exc:
        if len(partitions) > 1:
            for partition in partitions:
                _require_partitions(asset, [partition])
        bound = (
            "A partition key must be at most 255 characters, with no line breaks or other invisible"
            " characters."
        )
        raise RequestRefusedError(
            "form_invalid", f"Invalid partition {partitions[0][:80]!r} for {asset}. {bound}", 422
        ) from exc


def _items(core: CoalitionCore, asset: str, partitions: list[str], realm: str) -> tuple[OutputPartition, ...]:
    _require_partitions(asset, partitions)
    # Numbers go on after a rollback, and over all realms and coalitions: each generation has one version for ever.
    # A copy of a store does not know what the original has made since. It goes on from the second in which it was
    # copied, because no partition gets a new version every second for all of its life.
    copied = max(other.store.copied for other in core.coalitions)
    latest = generations_made(core.coalitions, asset, partitions)
    before = replaced(core, asset, partitions, realm)
    return tuple(
        OutputPartition(generation=max(latest[name], copied) + 1, partition=name, previous=before.get(name))
        for name in sorted(partitions)
    )


def _inputs(core: CoalitionCore, form: StepRequest, realm: str) -> tuple[bytes, ...]:
    """The newest promoted actuation of every governed input that a realm can see."""
    kept = columns_made(core, form.outputs)
    newest, missing = versions_read(core, ((slot.asset, slot.partition) for slot in form.inputs), realm, kept)
    if missing:
        asset, partition = missing[0]
        require_up_to_date(core, asset, partition, realm, kept)
        slot = f"partition {partition!r} of {asset}" if partition else asset
        others = sorted({name for name, _ in missing} - {asset})
        also = f" or for {first_of(others)}" if others else ""
        raise RequestRefusedError(
            "input_without_lineage",
            f"This node has no materialization record for {slot}{also}.",
            409,
            input_hint(core, asset, realm, partition, others),
        )
    return tuple(sorted(_read_before(core, form.follows, newest) if form.follows else newest))


def _read_before(core: CoalitionCore, follows: str, newest: set[bytes]) -> set[bytes]:
    """The versions that a step has read under an earlier intent, and those of the newest that it has made under it."""
    first = core.holdings.get(dict(together(core, id_in_form(follows, "follows"))).get(core), Intent)
    if first is None:
        return newest
    written = (
        version.id
        for version in core.holdings.get_all(newest, MaterializationRecord)
        if version.body.intent == first.id
    )
    return {*first.body.inputs(), *written}


def case_of(core: CoalitionCore, drafted: IntentDraft) -> EvaluationContext:
    """The case of an ask that is never sent, from the records that this node holds and the vouchers that it expects."""
    holdings, governance = core.holdings, governance_in(core)
    try:
        intent = verify(drafted.intent, holdings.directory).as_a(Intent)
        offered = [holdings.get(r.id) or verify(r, holdings.directory) for r in drafted.offered]
    except (VerificationError, DecodeError) as exc:
        raise RequestRefusedError("intent_unwritable", misfit(exc), 422) from exc
    t = core.clock.now()
    relied = gather(intent, holdings, t, offered)
    body = relied.ask(intent.id, governance.epoch, t)
    ask = core.identity.author.write_verified(
        holdings.directory, body, at=t, subject=(intent.id,), realm=intent.header.realm
    )
    return replace(build_case(governance, holdings, intent, ask, relied.all()), foreseen=drafted.vouchable)
