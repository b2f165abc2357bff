"""Checks whether a step is governed, resolves its input and output versions, and signs its intent as a draft.

The pipeline integration provides asset names and hashes. The node adds what only it knows: the version numbers of the
outputs, the materialization records of the inputs, the credential, and its signature. Signed policies determine which
assets are governed. Nothing is submitted here.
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
from comity.attestation.authority.verification import verify_record
from comity.attestation.evaluation.evaluation_context import EvaluationContext
from comity.attestation.state_machines.evaluation_context import build_evaluation_context
from comity.attestation.state_machines.stricter_policies import get_policy_columns
from comity.attestation.state_machines.vote_request_records import gather_supporting_records
from comity.node.client.launch_schemas import is_continuation
from comity.node.client.problems import RequestRefusedError, format_truncated_list, parse_hex_id
from comity.node.client.step_schemas import OutputSpec, StepRequest
from comity.node.client.stored_data_schemas import INSPECTION
from comity.node.core.core import CoalitionCore
from comity.node.core.crossings import list_linked_intents
from comity.node.core.heads import get_highest_generations, get_previous_versions, list_effective_heads
from comity.node.derived_state.assets import require_governance, resolve_asset_id
from comity.node.derived_state.automation_credentials import get_credential_environment
from comity.node.derived_state.class_carriers import is_carrying_classes
from comity.node.derived_state.evidence import collect_source_digests
from comity.node.derived_state.exports import get_column_allowlist
from comity.node.derived_state.pending_exports import select_export_version
from comity.node.derived_state.record_limits import require_output_count, require_within_limits
from comity.node.derived_state.stopped_inputs import find_skipped_inputs
from comity.node.derived_state.stricter_rules import find_outdated_columns, require_input_meets_current_policy
from comity.node.intents.drafting.attestations import sign_attestation
from comity.node.intents.drafting.chosen_versions import substitute_chosen_versions
from comity.node.intents.drafting.column_annotations import (
    add_column_annotations,
    get_applicable_column_copies,
)
from comity.node.intents.drafting.credentials_and_tickets import (
    StepDefaults,
    resolve_step_credential,
    verify_launch_ticket,
)
from comity.node.intents.drafting.export_routes import require_valid_route
from comity.node.intents.drafting.input_hints import format_missing_input_hint
from comity.node.intents.drafting.purposes import resolve_purpose, validate_purpose
from comity.node.messages.validation_errors import describe_validation_error
from comity.protocol.bodies.contradictions import VersionSlot
from comity.protocol.bodies.execution import (
    ADOPTION,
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
from comity.protocol.decision_inputs.execution_modes import ExecutionMode, get_mode_environment
from comity.protocol.errors import DecodeError, LocalProtocolError, VerificationError
from comity.protocol.limits import VOTE_REQUEST_AGE_S_MAX
from comity.protocol.serialization.encoding import encode
from comity.protocol.serialization.envelope import SignedRecord
from comity.protocol.serialization.identifiers import PRODUCTION, sha256
from comity.protocol.serialization.name_escaping import escape_column_name

ATTEMPTS_MAX: Final = 100
"""Maximum number of attempts under one intent, counting a step's retries in its run and in re-executions of that run.

Each attempt is recorded before its work begins. No start record has a higher attempt number.
"""
RUN_ID_CHARS_MAX: Final = 255
"""Maximum number of characters of a run ID stored in an intent or start record, which is the limit for short strings.
"""


_PartitionGroupKey: TypeAlias = tuple[str, tuple[str, ...], str, bool, bool, bool]
"""The properties that all partitions in a partition group have in common.

These are the asset, columns, media type, reversibility, external effect, and whether the columns are an export's
allowlist.
"""


@dataclass(frozen=True, slots=True)
class CoalitionStepRequest(StepRequest):
    """The part of a step's request that one coalition sees.

    It contains the outputs that the coalition decides on and the inputs that the coalition has records of.
    `build_coalition_requests` builds these requests.

    Attributes:
        crossings: For each output, the inputs that only other coalitions have records of. Each such input is identified
            by an opaque ID.
        crossed: Maps each of those opaque IDs to the actual versions. Only this node knows the mapping.
        vouchable: The inputs in `crossings` for which this node would sign a voucher. Each is given as the hash that
            the voucher would list.
        is_whole: Whether this request includes all of the step's outputs.
        way: The execution mode that another coalition chose for the step, or `None` if this coalition chooses.
        purpose_known: Whether a policy in another coalition defines the step's purpose.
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
    """A signed intent that has not been submitted yet, with the records that accompany it."""

    intent: SignedRecord
    attached_records: tuple[SignedRecord, ...]
    dedup: bytes
    legacy_dedup: bytes
    """The deduplication key computed with the code digest that earlier releases of the pipeline integration used."""
    vouchable: frozenset[bytes] = frozenset()


def resolve_output_asset_ids(core: CoalitionCore, request: StepRequest) -> dict[str, str]:
    """Map each distinct output name in a step to its fully qualified asset ID.

    Each name is resolved only once, because thousands of partitions may share it.
    """
    return {
        name: resolve_asset_id(core, name)
        for name in dict.fromkeys(output.asset for output in request.outputs)
    }


def is_about_existing_data(request: StepRequest) -> bool:
    """Check whether a request comes from `comity adopt` or `comity inspect`, which write nothing."""
    return (request.orchestrator, request.step) in (ADOPTION, INSPECTION)


def is_governed(core: CoalitionCore, request: StepRequest) -> bool:
    """Check whether a signed policy covers any output or input of a step, or an input has inherited column classes.

    A step that would materialize another member's asset is always governed, because only an asset's writer may
    materialize it.

    Raises:
        `RequestRefusedError`: `governance_missing` if the policies are missing, or if an unavailable coalition governs
            the step.
    """
    governance = require_governance(core)
    if isinstance(request, CoalitionStepRequest):
        return True
    require_coalitions_available(core, request)
    outputs = resolve_output_asset_ids(core, request).values()
    if any(
        core.record_set.epoch.find_asset_writer(name) not in (None, core.identity.member) for name in outputs
    ):
        return True
    inputs = {resolve_asset_id(core, entry.asset) for entry in request.inputs}
    if any(map(governance.is_governed, [*outputs, *inputs])):
        return True
    return any(is_carrying_classes(core, asset) for asset in inputs)


def require_coalitions_available(core: CoalitionCore, request: StepRequest) -> None:
    """Check that no unavailable coalition governs a step, unless all of the step's outputs are in audit mode.

    Raises:
        `RequestRefusedError`: `governance_missing`.
    """
    if core.coalitions.unavailable:
        outputs = resolve_output_asset_ids(core, request).values()
        if not outputs or not all(map(core.read_audit_mode().covers, outputs)):
            core.coalitions.require_coalitions_available(
                [*outputs, *(resolve_asset_id(core, entry.asset) for entry in request.inputs)]
            )


def is_covered_by_audit_mode(core: CoalitionCore, request: StepRequest) -> bool:
    """Check whether a step is in audit mode for one coalition, so that it runs unchanged and is only reported on.

    Audit mode must cover either all of the step's outputs, or every governed asset that the step writes or reads.
    """
    audit_mode = core.read_audit_mode()
    if not audit_mode.patterns or isinstance(request, CoalitionStepRequest):
        return False
    outputs = resolve_output_asset_ids(core, request).values()
    if outputs and all(map(audit_mode.covers, outputs)):
        return True
    governance = core.record_set.get_governance()
    step_assets = {*outputs, *(resolve_asset_id(core, entry.asset) for entry in request.inputs)}
    governed = [name for name in step_assets if governance is None or governance.is_governed(name)]
    return bool(governed) and all(map(audit_mode.covers, governed))


def resolve_input_versions(
    core: CoalitionCore, slots: Iterable[tuple[str, str]], realm: str, output_columns: frozenset[str] | None
) -> tuple[set[bytes], list[tuple[str, str]]]:
    """Find the latest committed version of each of a step's inputs, and report the inputs that are missing.

    Each input is an `(asset, partition)` pair. Only versions that are visible in the given environment count. There are
    two special cases:

    - A step may read several partitions of one asset. If at least one has a version, those that were never materialized
      don't count as missing. If such a partition does contain data, the step is refused when it tries to read that
      data. Partitions that a partner has stopped sharing are omitted in the same way.
    - An existing version counts as missing if it contains columns that the current policy withholds. It must be
      rematerialized.

    Args:
        output_columns: The columns that the step writes, as returned by `collect_output_columns`.

    Returns:
        The IDs of the versions found, and the inputs that are missing.
    """
    governance = core.record_set.get_governance()
    by_asset: dict[str, set[bytes]] = {}
    missing: list[tuple[str, str]] = []
    outdated: list[tuple[str, str]] = []
    slots = list(slots)
    skipped = find_skipped_inputs(core, slots)
    for name, partition in slots:
        asset = resolve_asset_id(core, name)
        if (asset, partition) in skipped:
            continue
        heads = list_effective_heads(core, asset, partition, realm)
        if heads and find_outdated_columns(core, heads[0].actuation, output_columns):
            outdated.append((asset, partition))
        elif heads:
            by_asset.setdefault(asset, set()).add(heads[0].actuation)
        elif governance is None or governance.is_governed(asset):
            missing.append((asset, partition))
    missing = [(asset, partition) for asset, partition in missing if not partition or asset not in by_asset]
    return set[bytes]().union(*by_asset.values()), outdated + missing


def find_missing_inputs(
    core: CoalitionCore,
    slots: Iterable[tuple[str, str]],
    realm: str = PRODUCTION,
    output_columns: frozenset[str] | None = None,
) -> list[tuple[str, str]]:
    """Return the `(asset, partition)` inputs that have no usable version, as `resolve_input_versions` defines it."""
    return resolve_input_versions(core, slots, realm, output_columns)[1]


def collect_output_columns(core: CoalitionCore, outputs: Iterable[OutputSpec]) -> frozenset[str] | None:
    """Return all columns that a step may write, spelled as in records, or `None` if an output may have any column."""
    listed = [_get_declared_columns(core, equivalent[0]) for equivalent in _group_equivalent_outputs(outputs)]
    return frozenset(name for columns in listed for name in columns) if all(listed) else None


def _group_equivalent_outputs(outputs: Iterable[OutputSpec]) -> Iterator[list[OutputSpec]]:
    """Group consecutive outputs that have the same declarations and inputs, such as the partitions of one asset."""
    declarations = attrgetter("asset", "columns", "media_type", "reversible", "external_effect", "reads")
    return (list(equivalent) for _, equivalent in groupby(outputs, declarations))


def get_original_run_id(request: StepRequest) -> str:
    """Return the ID of the run that a step's run continues, or the ID of the step's own run if it continues none."""
    return request.continues or request.run


def draft_intent(
    core: CoalitionCore, request: StepRequest, defaults: StepDefaults, way: ExecutionMode = "staged"
) -> IntentDraft:
    """Build and sign a step's intent for one execution mode, without submitting it.

    Raises:
        `RequestRefusedError`: if no intent can be built, for example because of a missing credential, an input without
            lineage, or an invalid ticket.
    """
    require_valid_route(request)
    run = _build_run_reference(core, request)
    ticket = verify_launch_ticket(core, request.ticket, run)
    credential = resolve_step_credential(core, request, defaults)
    purpose = resolve_purpose(core, request.purpose or defaults.purpose)
    validate_purpose(
        core,
        purpose,
        credential.body,
        is_known=isinstance(request, CoalitionStepRequest) and request.purpose_known,
    )
    realm = get_mode_environment(way) or get_credential_environment(credential.body)
    ids = resolve_output_asset_ids(core, request)
    outputs = {ids[output.asset]: output for output in request.outputs}
    require_output_count(len(outputs))
    partition_groups = add_column_annotations(
        core,
        _build_partition_groups(core, request, realm),
        outputs,
        copies=get_applicable_column_copies(core, request),
    )
    code = parse_hex_id(request.code, "code")
    dedup, legacy_dedup = _compute_dedup_keys(request, partition_groups, code, credential.id, purpose, way)
    now = core.clock.now()
    # A withdrawn intent stays withdrawn, so an identical intent drafted in the same second needs a different `expires`.
    # The same applies to a follow-up intent in a coalition that learns nothing about its copied columns.
    withdrawn = sum(row.status == "withdrawn" for row in core.store.list_intents(dedup=dedup))
    body = Intent(
        # Signing replaces this value with a keyed hash, so intents that differ only in their route get different IDs.
        salt=NO_SALT if request.route is None else dedup,
        requester=credential.body.subject,
        credential=credential.id,
        purpose=purpose,
        code=CodeReference(
            digest=code,
            location="" if _must_hide_other_coalitions(core) else request.location[:255],
            revision=request.revision[:255],
        ),
        run=run,
        classes=partition_groups,
        expires=now + VOTE_REQUEST_AGE_S_MAX - withdrawn - len(request.column_copies),
        attempts_max=ATTEMPTS_MAX,
    )
    require_within_limits(body, core.record_set.edition)
    try:
        subject = (ticket.id,) if ticket is not None else ()
        intent = core.identity.signing_identity.create_record(
            "intent", body, now, realm=realm, subject=subject
        )
    except (LocalProtocolError, DecodeError) as exc:
        raise RequestRefusedError("intent_unwritable", describe_validation_error(exc, body), 422) from exc
    attached_records = [ticket] if ticket is not None else []
    if request.context is not None:
        attached_records.append(
            sign_attestation(core, intent.id, request.context, collect_source_digests(partition_groups))
        )
    return IntentDraft(
        intent,
        tuple(attached_records),
        dedup,
        legacy_dedup,
        request.vouchable if isinstance(request, CoalitionStepRequest) else frozenset(),
    )


def _compute_dedup_keys(
    request: StepRequest,
    partition_groups: tuple[PartitionGroup, ...],
    code: bytes,
    credential_id: bytes,
    purpose: str,
    way: ExecutionMode,
) -> tuple[bytes, bytes]:
    """Compute the deduplication hash that is equal for all intents that request the same work.

    The result is a pair: the hash in its current form, and the hash as Comity 0.1.0 computed it.
    """
    digests = [sha256(encode(group)) for group in partition_groups]

    def compute_dedup_key(digest: bytes) -> bytes:
        """Compute a hash that is equal for all intents that request the same work.

        `digest` is the hash of the step's code, which is one of the values that must match.
        """
        key_fields = {
            "classes": digests,
            "code": digest,
            "credential": credential_id,
            "job": request.job,
            "purpose": purpose,
            "step": request.step,
        }
        if request.column_copies:
            key_fields["column_copies"] = sha256(msgspec.json.encode(request.column_copies))
        if way != "staged":
            key_fields["way"] = way
        if request.configuration:
            key_fields["configuration"] = parse_hex_id(request.configuration, "configuration")
        if request.route is not None:
            key_fields["route"] = sha256(msgspec.json.encode(request.route))
        return sha256(encode(key_fields))

    dedup = compute_dedup_key(code)
    # Version 0.1.0 of the pipeline integration used the evidence's code digest, which includes unused files.
    legacy_dedup = (
        compute_dedup_key(parse_hex_id(request.context.code, "context.code"))
        if request.context is not None
        else dedup
    )
    return dedup, legacy_dedup


def _must_hide_other_coalitions(core: CoalitionCore) -> bool:
    """Check whether this coalition has partners who must not learn about the node's other coalitions."""
    return core.coalitions.has_multiple and not core.is_sole_member


def _build_run_reference(core: CoalitionCore, request: StepRequest) -> RunReference:
    """Build the `RunReference` for an intent, which identifies the orchestrator, run, step, and job.

    Raises:
        `RequestRefusedError`: if the request claims to continue another run, but its run ID was not derived from that
            run's ID.
    """
    if request.continues and not is_continuation(request.run, request.continues):
        raise RequestRefusedError(
            "form_invalid",
            f"Run {request.run[:64]} is not a continuation of run {request.continues[:64]}. The request says that"
            " it replaces that run, but its ID was not derived from that run's ID.",
            422,
        )
    step = request.step
    job = request.job
    if _must_hide_other_coalitions(core):
        # Step and job names can reveal other assets. Voters need the job name only to check a launch ticket.
        is_partial = isinstance(request, CoalitionStepRequest) and not request.is_whole
        step = "" if is_partial and (request.orchestrator, step) != ADOPTION else step
        job = job if request.ticket or request.credential else ""
    return RunReference(
        request.orchestrator[:255], get_original_run_id(request)[:RUN_ID_CHARS_MAX], step[:255], job[:255]
    )


def compute_source_digests(core: CoalitionCore, request: StepRequest) -> dict[str, bytes]:
    """Return the digest of each output's source code, keyed by fully qualified asset ID.

    The result is empty if the coalition uses a protocol version below 4, whose records can't contain these digests.
    """
    if request.sources is None or core.record_set.edition < Edition.FOURTH:
        return {}
    digests = request.sources.compute_digests(output.asset for output in request.outputs)
    return {resolve_asset_id(core, name): digest for name, digest in digests.items()}


def _build_partition_groups(
    core: CoalitionCore, request: StepRequest, realm: str
) -> tuple[PartitionGroup, ...]:
    """Build an intent's partition groups, one for each set of an asset's partitions with identical declarations."""
    inputs = _require_input_versions(core, request, realm)
    dependencies = _resolve_output_dependencies(core, request, inputs)
    all_inputs = _OutputDependencies(inputs, frozenset())
    crossings: Mapping[str, tuple[Crossing, ...]] = (
        request.crossings if isinstance(request, CoalitionStepRequest) else {}
    )
    sources = compute_source_digests(core, request)
    groups: dict[_PartitionGroupKey, list[str]] = {}
    for equivalent in _group_equivalent_outputs(request.outputs):
        output = equivalent[0]
        asset = resolve_asset_id(core, output.asset)
        group_key = (
            asset,
            _get_declared_columns(core, output),
            output.media_type,
            output.reversible,
            output.external_effect,
            get_column_allowlist(core, asset, output.sign) is not None,
        )
        groups.setdefault(group_key, []).extend(output.partition for output in equivalent)
    items = {
        group_key: _build_partition_items(core, group_key[0], partitions, realm)
        for group_key, partitions in groups.items()
    }
    if request.route is not None and list(groups.values()) == [[""]]:
        items = {
            key: (select_export_version(core, key[0], request.route, item),) for key, (item,) in items.items()
        }
    try:
        group_keys = _sort_groups_topologically(sorted(groups), dependencies)
        partition_groups: list[PartitionGroup] = []
        for group_key in group_keys:
            asset, columns, media_type, reversible, external_effect, listed = group_key
            output_dependencies = dependencies.get(asset, all_inputs)
            group = PartitionGroup(
                asset=asset,
                items=items[group_key],
                columns=columns,
                inputs=output_dependencies.inputs,
                media_type=media_type,
                reversible=reversible,
                external_effect=external_effect,
                crossings=crossings.get(asset, ()),
                source=sources.get(asset),
                listed=listed,
                parents=tuple(
                    i for i, other in enumerate(group_keys) if other[0] in output_dependencies.parents
                ),
            )
            partition_groups.append(group)
        return tuple(partition_groups)
    except ValueError as exc:
        raise RequestRefusedError("intent_unwritable", describe_validation_error(exc), 422) from exc


@dataclass(frozen=True, slots=True)
class _OutputDependencies:
    """What an output is derived from: existing input versions, and assets that the same step materializes first."""

    inputs: tuple[bytes, ...]
    parents: frozenset[str]


def _resolve_output_dependencies(
    core: CoalitionCore, request: StepRequest, inputs: Iterable[bytes]
) -> dict[str, _OutputDependencies]:
    """Return what each output asset is derived from, if the step declares dependencies for that output.

    An output that is missing from the result depends on every input of the step. The result is empty in protocol
    version 1, whose records cannot express per-output dependencies.
    """
    outputs_with_reads = [
        output for output, *_ in _group_equivalent_outputs(request.outputs) if output.reads is not None
    ]
    if not outputs_with_reads or core.record_set.edition is Edition.FIRST:
        return {}
    outputs = set(resolve_output_asset_ids(core, request).values())
    versions: dict[str, list[bytes]] = {}
    for version in inputs:
        record = core.record_set.get(version, MaterializationRecord)
        versions.setdefault(record.body.asset if record is not None else "", []).append(version)
    dependencies: dict[str, _OutputDependencies] = {}
    for output in outputs_with_reads:
        asset = resolve_asset_id(core, output.asset)
        read = {resolve_asset_id(core, name) for name in output.reads or ()}
        if asset not in dependencies:
            sources = sorted(version for name in read for version in versions.get(name, ()))
            dependencies[asset] = _OutputDependencies(tuple(sources), frozenset(read & outputs - {asset}))
    return dependencies


def _sort_groups_topologically(
    group_keys: list[_PartitionGroupKey], dependencies: Mapping[str, _OutputDependencies]
) -> list[_PartitionGroupKey]:
    """Sort an intent's partition groups so that each asset comes after the assets that it is derived from.

    Raises:
        ValueError: if the assets have a circular dependency.
    """
    if not dependencies:
        return group_keys
    parents_by_asset = {
        group_key[0]: dependencies[group_key[0]].parents if group_key[0] in dependencies else ()
        for group_key in group_keys
    }
    try:
        order = {
            asset: index for index, asset in enumerate(TopologicalSorter(parents_by_asset).static_order())
        }
    except CycleError as exc:
        raise ValueError(f"these assets have a circular dependency: {', '.join(exc.args[1])}") from exc
    return sorted(group_keys, key=lambda group_key: order[group_key[0]])


def _get_declared_columns(core: CoalitionCore, output: OutputSpec) -> tuple[str, ...]:
    """Return the columns that an output declares, falling back to those that a signed policy lists for it.

    An export with an allowlist always has the allowlist's columns, regardless of what it declares.
    """
    listed = get_column_allowlist(core, resolve_asset_id(core, output.asset), output.sign)
    if listed is not None:
        return listed
    if output.columns is not None:
        return tuple(map(escape_column_name, output.columns))
    governance = core.record_set.get_governance()
    return (
        get_policy_columns(governance, resolve_asset_id(core, output.asset)) if governance is not None else ()
    )


def _validate_partition_keys(asset: str, partitions: list[str]) -> None:
    try:
        msgspec.convert(partitions, list[Partition])
    except msgspec.ValidationError as exc:
        if len(partitions) > 1:
            for partition in partitions:
                _validate_partition_keys(asset, [partition])
        constraint = (
            "A partition key must be at most 255 characters, with no line breaks or other invisible"
            " characters."
        )
        raise RequestRefusedError(
            "form_invalid", f"Invalid partition {partitions[0][:80]!r} for {asset}. {constraint}", 422
        ) from exc


def _build_partition_items(
    core: CoalitionCore, asset: str, partitions: list[str], realm: str
) -> tuple[OutputPartition, ...]:
    _validate_partition_keys(asset, partitions)
    # Generation numbers keep increasing after a rollback and across all environments and coalitions, so each one
    # permanently identifies one version. A copied store doesn't know what the original has written since, so it
    # continues from the Unix time at which it was copied. This is safe because no partition gets a new version every
    # second for its entire life.
    store_copied_at = max(other.store.copied_at for other in core.coalitions)
    latest = get_highest_generations(core.coalitions, asset, partitions)
    previous_versions = get_previous_versions(core, asset, partitions, realm)
    return tuple(
        OutputPartition(
            generation=max(latest[name], store_copied_at) + 1,
            partition=name,
            previous=previous_versions.get(name),
        )
        for name in sorted(partitions)
    )


def _require_input_versions(core: CoalitionCore, request: StepRequest, realm: str) -> tuple[bytes, ...]:
    """Return the ID of the latest committed version of each governed input, refusing the step if any is missing.

    Only versions that are visible in the environment `realm` are considered.
    """
    output_columns = collect_output_columns(core, request.outputs)
    newest, missing = resolve_input_versions(
        core, ((slot.asset, slot.partition) for slot in request.inputs), realm, output_columns
    )
    if is_about_existing_data(request):
        # A replaced version may have columns that the policy now withholds. The stored rows are checked instead.
        replaced = {(resolve_asset_id(core, output.asset), output.partition) for output in request.outputs}
        heads = {slot: list_effective_heads(core, *slot, realm) for slot in missing if slot in replaced}
        newest.update(found[0].actuation for found in heads.values() if found)
        missing = [slot for slot in missing if not heads.get(slot)]
    if missing:
        asset, partition = missing[0]
        require_input_meets_current_policy(core, asset, partition, realm, output_columns)
        slot = f"partition {partition!r} of {asset}" if partition else asset
        others = sorted({name for name, _ in missing} - {asset})
        others_text = f" or for {format_truncated_list(others)}" if others else ""
        raise RequestRefusedError(
            "input_without_lineage",
            f"This node has no materialization record for {slot}{others_text}.",
            409,
            format_missing_input_hint(core, asset, realm, partition, others),
        )
    inputs = _get_second_intent_inputs(core, request.follows, newest) if request.follows else newest
    return tuple(sorted(substitute_chosen_versions(core, request, realm, inputs)))


def _get_second_intent_inputs(core: CoalitionCore, follows: str, newest: set[bytes]) -> set[bytes]:
    """Return the input versions for a step's follow-up intent, which must match what the step has already read.

    A step submits a follow-up intent when it finds copies of classified columns in its outputs. The result contains all
    inputs of the step's original intent, plus any inputs that the step itself wrote under that intent.

    Args:
        follows: The ID of the original intent.
        newest: The latest version of each input. The versions that the step wrote are selected from this set.
    """
    first = core.record_set.get(
        dict(list_linked_intents(core, parse_hex_id(follows, "follows"))).get(core), Intent
    )
    if first is None:
        return newest
    written = (
        version.id
        for version in core.record_set.get_all(newest, MaterializationRecord)
        if version.body.intent == first.id
    )
    return {*first.body.collect_input_ids(), *written}


def build_draft_evaluation_context(core: CoalitionCore, intent_draft: IntentDraft) -> EvaluationContext:
    """Build the context for evaluating a drafted intent locally, without sending a vote request.

    The context uses the records that this node has and the vouchers that it expects to collect.
    """
    record_set = core.record_set
    governance = require_governance(core)
    try:
        intent = verify_record(intent_draft.intent, record_set.directory).as_type(Intent)
        attached_records = [
            record_set.get(r.id) or verify_record(r, record_set.directory)
            for r in intent_draft.attached_records
        ]
    except (VerificationError, DecodeError) as exc:
        raise RequestRefusedError("intent_unwritable", describe_validation_error(exc), 422) from exc
    t = core.clock.now()
    dependency_records = gather_supporting_records(intent, record_set, t, attached_records)
    body = dependency_records.build_vote_request(intent.id, governance.epoch, t)
    vote_request = core.identity.signing_identity.create_verified_record(
        record_set.directory, body, at=t, subject=(intent.id,), realm=intent.header.realm
    )
    return replace(
        build_evaluation_context(governance, record_set, intent, vote_request, dependency_records.to_dict()),
        expected_voucher_entries=intent_draft.vouchable,
    )
