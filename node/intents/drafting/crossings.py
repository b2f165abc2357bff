"""Prepares the inputs that a step carries from one coalition into another.

Such a transfer is refused if an owner hasn't consented, or if the data would lose required encryption.

Each coalition that decides on a step sees only its own part of the step's request. This module builds those parts, so
it controls everything that one coalition learns about the others. If a coalition has no record of an input version, the
coalition learns only the version's governance state (owners, classes, and restrictions). It doesn't learn the version's
name, content, or lineage.

The work has four stages:

1. Describe each input version that a coalition has no record of, and group equal descriptions into batches.
2. Check that the data's owners consent to the transfer, and that sealed data stays sealed.
3. Turn each batch into a *crossing*, the entry that stands for those versions in the coalition's intent.
4. Predict the state of each output that another output reads across a coalition boundary. Such an output has no version
   yet, so the prediction serves as its batch, and the stages repeat until no prediction changes.

A *voucher* is the source coalition's signed statement of a version's state. Voters can't verify a crossing without
one.

Spec: docs/spec/crossing.md section 2.
"""

from __future__ import annotations

import hmac
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, fields, replace
from typing import Final

import msgspec

from comity.attestation.evaluation.evaluation_context import EvaluationFault
from comity.attestation.evaluation.evaluator import evaluate_vote_request
from comity.attestation.evaluation.inherited_classes import (
    ALL_COLUMNS_KEY,
    ColumnsByLabel,
    collect_input_column_classes,
    pack_column_classes,
    unpack_column_classes,
)
from comity.attestation.evaluation.lineage import ParentOutput, VerifiedInput, add_obligations_to_state
from comity.attestation.evaluation.recognition import translate_state
from comity.attestation.evaluation.unblocking_needs import assume_needs_met
from comity.attestation.state_machines.invalidation import get_version_findings
from comity.attestation.state_machines.voucher_signing import VoucherChecker, build_vouched_state
from comity.libraries.sql_tracing.columns import ALL_COLUMNS
from comity.node.access_checks.authorization import iter_unmet_conditions
from comity.node.access_checks.request import AccessRequest
from comity.node.client.problems import RequestRefusedError
from comity.node.client.step_schemas import ColumnAnnotationSpec, InputSpec, OutputSpec, StepRequest
from comity.node.core.core import CoalitionCore
from comity.node.core.voucher_state import (
    allows_transfer_into,
    get_active_recognitions,
    list_recognized_source_cores,
)
from comity.node.derived_state.assets import require_governance
from comity.node.derived_state.record_limits import suggest_upgrade
from comity.node.derived_state.sealing import should_seal_asset
from comity.node.derived_state.stricter_rules import require_input_meets_current_policy
from comity.node.intents.drafting.column_annotations import (
    add_copy_sources_to_annotations,
    get_applicable_column_copies,
)
from comity.node.intents.drafting.credentials_and_tickets import StepDefaults, get_coalition_defaults
from comity.node.intents.drafting.deciding_coalitions import InputVersion, StepCoalitionPlan
from comity.node.intents.drafting.drafts import (
    CoalitionStepRequest,
    build_draft_evaluation_context,
    collect_output_columns,
    draft_intent,
)
from comity.node.intents.drafting.filter_lists import require_withdrawal_period_support
from comity.node.intents.drafting.purposes import resolve_common_purpose
from comity.node.messages.coded_reasons import convert_cause_to_reason
from comity.node.messages.escaping import quote_for_shell
from comity.protocol.bodies.contradictions import VersionSlot
from comity.protocol.bodies.execution import Crossing, MaterializationRecord, VouchedState
from comity.protocol.bodies.outcome import merge_reasons
from comity.protocol.decision_inputs.column_classes import compute_column_key, compute_matching_keys
from comity.protocol.decision_inputs.editions import Edition
from comity.protocol.decision_inputs.governance_state import GovernanceState
from comity.protocol.decision_inputs.record_dependencies import collect_lineage
from comity.protocol.decision_inputs.value_obligations import GRACE_PERIOD_PARAMETER
from comity.protocol.decision_inputs.vouchers import (
    Destination,
    VoucherCandidate,
    compute_origin_digest,
    is_placeholder_owner,
)
from comity.protocol.limits import OWNERS_MAX, STATE_ENTRIES_MAX, VOUCHER_VERSIONS_MAX
from comity.protocol.serialization.encoding import encode
from comity.protocol.serialization.name_escaping import escape_column_name
from comity.protocol.serialization.verified import VerifiedRecord

ROUNDS_MAX: Final = 16
"""Maximum number of consecutive coalition boundaries that data can cross within one step, from one output to the next.
"""


@dataclass(frozen=True, slots=True)
class _VersionBatch:
    """Input versions of one asset that another coalition sees as identical, so one description covers them all.

    Attributes:
        state: The versions' owners, data classes, and restrictions. Column classes are not stored here.
        columns: The column classes, as a mapping from class name to hashed column names.
        versions: The versions' record IDs in the source coalition. Set only if the receiving coalition accepts the
            source coalition's vouchers.
    """

    slots: tuple[VersionSlot, ...]
    state: GovernanceState
    columns: Mapping[str, frozenset[bytes]]
    is_tainted: bool = False
    vouched: VouchedState | None = None
    versions: tuple[bytes, ...] = ()


def build_coalition_requests(
    step: StepCoalitionPlan, defaults: StepDefaults
) -> dict[CoalitionCore, CoalitionStepRequest]:
    """Split a step into one request for each coalition that decides on it, including its cross-coalition inputs.

    Raises:
        `RequestRefusedError`: `crossing_not_agreed`, `crossing_not_possible`, or the cause that makes an input version
            invalid as lineage.
    """
    purpose, is_known = resolve_common_purpose(step.deciders, step.request.purpose, defaults.purpose)
    values = {field.name: getattr(step.request, field.name) for field in fields(StepRequest)}
    full_request = replace(CoalitionStepRequest(**values), purpose=purpose, purpose_known=is_known)
    planner = _CrossingPlanner(step, purpose)
    # Each round carries the predicted outputs across one more coalition boundary.
    for _ in range(ROUNDS_MAX):
        requests = {core: planner.build_coalition_request(core, full_request) for core in step.deciders}
        if not planner.update_predicted_outputs(requests, defaults):
            return requests
    message = f"Data in this step is transferred between coalitions more than {ROUNDS_MAX} times in a row."
    raise RequestRefusedError(
        "crossing_not_possible", message, 422, "Split the step into smaller steps with fewer assets."
    )


class _CrossingPlanner:
    """Builds each coalition's part of one step, and remembers what it has described and checked between rounds."""

    def __init__(self, step: StepCoalitionPlan, purpose: str) -> None:
        self._step = step
        self._purpose = purpose
        self._inputs: dict[tuple[CoalitionCore, str], list[_VersionBatch]] = {}
        self._checked: set[tuple[CoalitionCore, str]] = set()
        self._parents: dict[str, _VersionBatch] = {}
        """The predicted state of each output that feeds into a coalition that does not decide on that output."""

    def build_coalition_request(
        self, core: CoalitionCore, full_request: CoalitionStepRequest
    ) -> CoalitionStepRequest:
        """Build the part of the step that the coalition `core` decides on."""
        # The coalition sees only its own outputs, and those of their inputs that it can verify.
        outputs = {asset: output for asset, output in self._step.outputs.items() if core in output.deciders}
        output_specs: list[OutputSpec] = []
        input_assets: set[str] = set()
        for output in outputs.values():
            output_specs.extend(output.specs)
            input_assets.update(output.inputs)
        inputs: list[InputSpec] = []
        for name in sorted(input_assets):
            inputs.extend(self._list_same_coalition_inputs(core, name))

        crossings: dict[str, tuple[Crossing, ...]] = {}
        crossed: dict[bytes, tuple[VersionSlot, ...]] = {}
        vouchable: set[bytes] = set()
        for asset, output in outputs.items():
            # Collect the output's data from other coalitions: stored versions, and other outputs of this step.
            batches: list[_VersionBatch] = []
            for name in sorted(output.inputs):
                batches.extend(self._list_cross_coalition_batches(core, name, asset))
            foreign_parents = sorted(output.parents - outputs.keys())
            batches.extend(self._parents[name] for name in foreign_parents if name in self._parents)
            if not batches:
                continue

            # Refuse before the coalition learns anything about that data.
            _require_transfer_supported(core, asset, batches)
            _require_owner_consent(core, asset, self._purpose, batches)
            _require_output_sealed(core, asset, batches)

            # Describe each batch under an opaque ID. Only this node keeps the versions behind the ID.
            by_origin = {_compute_origin_id(core, batch): batch for batch in batches}
            copies = [
                copy for copy in get_applicable_column_copies(core, full_request) if copy.asset == asset
            ]
            notes = add_copy_sources_to_annotations(
                require_governance(core), output.specs[0].column_notes, copies
            )
            crossings[asset] = tuple(
                _build_crossing(core, origin, by_origin[origin], output.specs, notes)
                for origin in sorted(by_origin)
            )
            for origin, batch in by_origin.items():
                crossed[origin] = batch.slots
            vouchable.update(_iter_vouchable_entries(core, asset, self._purpose, batches))

        is_whole = len(outputs) == len(self._step.outputs)
        return replace(
            full_request,
            outputs=output_specs,
            inputs=inputs,
            crossings=crossings,
            crossed=crossed,
            vouchable=frozenset(vouchable),
            is_whole=is_whole,
        )

    def _list_same_coalition_inputs(self, core: CoalitionCore, asset: str) -> list[InputSpec]:
        """Return the partitions of an input that a coalition must verify against its own records."""
        slots = self._step.inputs[asset]
        if _is_governed_partner_asset(core, asset):
            return [entry for entry, _ in slots]
        has_versions = bool(self._step.list_input_versions(asset))
        inputs: list[InputSpec] = []
        for entry, version in slots:
            # A partition that was never materialized doesn't count as missing if other partitions were materialized.
            if version is None and has_versions and entry.partition:
                continue
            if version is None or core in version.records:
                inputs.append(entry)
        return inputs

    def _list_cross_coalition_batches(
        self, core: CoalitionCore, asset: str, output: str
    ) -> list[_VersionBatch]:
        """Return the versions of the input `asset` whose records the coalition `core` lacks, grouped into batches.

        The versions in a batch have the same `state`, column classes, taint status, and `vouched` value.
        """
        if _is_governed_partner_asset(core, asset):
            return []
        versions = [
            version for version in self._step.list_input_versions(asset) if core not in version.records
        ]
        for version in versions:
            self._require_valid_input(version, output)
        if (core, asset) not in self._inputs:
            self._inputs[core, asset] = _group_versions_into_batches(core, versions)
        return self._inputs[core, asset]

    def _require_valid_input(self, version: InputVersion, output: str) -> None:
        """Validate a step's input version in the coalitions that have a record of it but won't vote on its use.

        A coalition normally checks an input when it votes. This method covers the coalitions that don't decide on
        `output`, the asset that is derived from the input.
        """
        _, asset, partition, _ = version.slot
        target = self._step.outputs[output]
        for core in version.records.keys() - target.deciders:
            require_input_meets_current_policy(
                core, asset, partition, self._step.realm, collect_output_columns(core, target.specs)
            )
            if (core, f"{asset}@{partition}") not in self._checked:
                self._checked.add((core, f"{asset}@{partition}"))
                _require_lineage(core, version.records[core])

    def update_predicted_outputs(
        self, requests: Mapping[CoalitionCore, CoalitionStepRequest], defaults: StepDefaults
    ) -> bool:
        """Predict the owners, classes, and restrictions of outputs that become inputs in another coalition.

        The prediction uses the same evaluation as the coalitions that will vote on each output. Return whether any
        prediction changed since the previous call.
        """
        # Find the outputs that are read by an output with an additional deciding coalition.
        outputs = self._step.outputs
        crossing_assets: set[str] = set()
        for child in outputs.values():
            for parent in child.parents:
                if not child.deciders <= outputs[parent].deciders:
                    crossing_assets.add(parent)

        # Evaluate the step in each coalition that decides on one of them.
        predictions: dict[str, list[_VersionBatch]] = {}
        for core, request in requests.items():
            if not any(core in outputs[name].deciders for name in crossing_assets):
                continue
            for asset, batch in _predict_output_states(core, request, get_coalition_defaults(core, defaults)):
                predictions.setdefault(asset, []).append(batch)

        # Merge the coalitions' predictions for each output.
        before = self._parents
        self._parents = {}
        for asset in crossing_assets & predictions.keys():
            self._parents[asset] = _merge_across_coalitions(predictions[asset])
        return self._parents != before


def _require_lineage(core: CoalitionCore, version: VerifiedRecord[MaterializationRecord]) -> None:
    """Refuse the step if a version fails the access checks for a read, for example because it was invalidated."""
    request = AccessRequest("read", core, [(core, version)])
    unmet = next(iter_unmet_conditions(request), None)
    if unmet is not None:
        hint = unmet.hint or f"For details, run: comity why {quote_for_shell(version.body.asset)}"
        raise RequestRefusedError(unmet.cause.code, unmet.cause.describe(), unmet.status, hint)


def _is_governed_partner_asset(core: CoalitionCore, asset: str) -> bool:
    """Check whether an asset is written by another member and covered by this coalition's policy.

    That member has to provide the records for such an asset itself.
    """
    is_partner_asset = core.record_set.epoch.find_asset_writer(asset) not in (None, core.identity.member)
    return is_partner_asset and require_governance(core).is_governed(asset)


def _group_versions_into_batches(
    core: CoalitionCore, versions: Sequence[InputVersion]
) -> list[_VersionBatch]:
    """Describe versions for the coalition `core`, and merge those whose descriptions are equal."""
    recognized = list_recognized_source_cores(core)
    by_description: dict[bytes, list[_VersionBatch]] = {}
    for version in versions:
        batch = _build_version_batch(version, core, recognized)
        classes = sorted((name, sorted(keys)) for name, keys in batch.columns.items())
        description = encode([batch.state, classes, batch.is_tainted, batch.vouched or 0])
        by_description.setdefault(description, []).append(batch)

    batches: list[_VersionBatch] = []
    for equivalent in by_description.values():
        batches.extend(_merge_equivalent_batches(equivalent))
    return batches


def _merge_equivalent_batches(equivalent: list[_VersionBatch]) -> Iterator[_VersionBatch]:
    """Merge equivalent versions into one batch, or into several if a single voucher cannot cover them all."""
    batch_size = VOUCHER_VERSIONS_MAX if equivalent[0].vouched else len(equivalent)
    equivalent = sorted(equivalent, key=lambda batch: batch.slots)
    for start in range(0, len(equivalent), batch_size):
        chunk = equivalent[start : start + batch_size]
        slots: list[VersionSlot] = []
        versions: list[bytes] = []
        for batch in chunk:
            slots.append(batch.slots[0])
            versions.extend(batch.versions)
        yield replace(chunk[0], slots=tuple(slots), versions=tuple(sorted(versions)))


def _build_version_batch(
    version: InputVersion, target_core: CoalitionCore, recognized: Sequence[CoalitionCore]
) -> _VersionBatch:
    """Describe one input version for a coalition that has no record of it, as a batch of size one.

    The description merges the version's owners, classes, and restrictions from every coalition that does have a record.

    Args:
        recognized: The coalitions whose vouchers the receiving coalition accepts. The voucher will come from the first
            one that has a record of the version.
    """
    source_core = next((core for core in recognized if core in version.records), None)

    # Describe the version as each coalition has recorded it.
    descriptions: list[_VersionBatch] = []
    vouched = None
    for core, state in version.get_governance_states().items():
        record = version.records[core]
        governance = require_governance(core)
        source = VerifiedInput(record, state)
        lineage, _ = collect_lineage((record.id,), core.record_set.get)
        columns = _group_column_keys_by_class(collect_input_column_classes(governance, [source], lineage))
        description = _VersionBatch((version.slot,), state, columns, _is_tainted(core, record))
        if core is source_core:
            vouched = VouchedState(core.coalition, build_vouched_state(core.record_set, governance, source))
            # `_build_crossing` transfers the column classes as the voucher states them. The owners must consent under
            # their own names.
            translated_classes = _translate_vouched_state(target_core, vouched).data_classes
            translated_state = msgspec.structs.replace(state, data_classes=translated_classes)
            description = replace(description, state=translated_state, columns={})
        descriptions.append(description)

    # Merge the descriptions, and attach what a voucher has to cover.
    batch = _merge_across_coalitions(descriptions)
    if source_core is not None:
        batch = replace(batch, vouched=vouched, versions=(version.records[source_core].id,))

    # List the owners whose consent counts, and this organization if it is an owner.
    owners = set(version.map_owners_to_coalitions())
    own_member = next(iter(version.records)).identity.member
    if own_member in batch.state.owners:
        owners.add(own_member)
    return replace(batch, state=msgspec.structs.replace(batch.state, owners=tuple(sorted(owners))))


def _is_tainted(core: CoalitionCore, record: VerifiedRecord[MaterializationRecord]) -> bool:
    if not core.record_set.list_adverse_records({record.id}):
        return False
    findings = get_version_findings(core.record_set, record, core.clock.now())
    return findings is not None and findings.tainted


def _translate_vouched_state(core: CoalitionCore, vouched: VouchedState) -> GovernanceState:
    return translate_state(
        vouched.state, get_active_recognitions(core)[vouched.coalition], core.record_set.epoch.members
    )


def _create_voucher_checker(core: CoalitionCore) -> VoucherChecker:
    return VoucherChecker(core.record_set, require_governance(core), core.identity.member, core.clock.now())


def _iter_vouchable_entries(
    core: CoalitionCore, asset: str, purpose: str, data: Iterable[_VersionBatch]
) -> Iterator[bytes]:
    """Yield the hash that a voucher would list for each input from a coalition whose vouchers are accepted.

    An input is skipped if this node would itself refuse to sign a voucher for it. The reason is then stored in
    `core.voucher_state`.
    """
    for batch in data:
        if batch.vouched is None:
            continue
        for source_core in core.coalitions.list_other_cores(core):
            if source_core.coalition != batch.vouched.coalition:
                continue
            candidate = VoucherCandidate(batch.versions, batch.vouched.state, asset, purpose)
            objection = _create_voucher_checker(source_core).find_objection(candidate, core.coalition)
            entry = candidate.compute_entry_digest(core.coalition)
            if objection is None:
                yield entry
            else:
                core.voucher_state.set_missing_reason(entry, objection.cause)


def _predict_output_states(
    core: CoalitionCore, request: CoalitionStepRequest, defaults: StepDefaults
) -> Iterable[tuple[str, _VersionBatch]]:
    """Predict the owners, classes, and restrictions of each output that one coalition decides on.

    The prediction assumes that the step gets all required approvals.
    """
    # Evaluate the draft as the voters would. If it has to wait for anything, evaluate it again as if that had arrived.
    context = build_draft_evaluation_context(core, draft_intent(core, request, defaults))
    evaluation = evaluate_vote_request(context)
    if not isinstance(evaluation, EvaluationFault):
        needs_by_group = [group_evaluation.outcome.needs for group_evaluation in evaluation.classes]
        if any(needs_by_group):
            assumed_needs = assume_needs_met(merge_reasons(*needs_by_group))
            evaluation = evaluate_vote_request(replace(context, assumed_needs=assumed_needs))
    if isinstance(evaluation, EvaluationFault):
        raise RequestRefusedError(
            "crossing_not_possible",
            f"The coalition {core.name} cannot evaluate the step ({evaluation.code}).",
            503,
        )

    # Describe each output as it would be under the resulting permit.
    for group, group_evaluation in zip(context.intent.body.classes, evaluation.classes, strict=True):
        state = add_obligations_to_state(group_evaluation.state, group_evaluation.outcome.obligations)
        # Reset the weight, because it changes over time and an identical step must be able to find its earlier intent.
        state = msgspec.structs.replace(state, weight=0)
        parent = ParentOutput(group.asset, group_evaluation.outcome, state, marked=False)
        classified = collect_input_column_classes(context.governance, [parent], {})
        slots = tuple(
            (context.intent.member, group.asset, item.partition, item.generation) for item in group.items
        )
        yield group.asset, _VersionBatch(slots, state, _group_column_keys_by_class(classified))


def _group_column_keys_by_class(classified: ColumnsByLabel) -> dict[str, frozenset[bytes]]:
    """Group hashed column names by class name, regardless of the asset in which each class was assigned."""
    by_class: dict[str, frozenset[bytes]] = {}
    for (name, _), keys in classified.items():
        by_class[name] = by_class.get(name, frozenset[bytes]()) | keys
    return by_class


def _merge_across_coalitions(parts: Sequence[_VersionBatch]) -> _VersionBatch:
    """Merge several coalitions' descriptions of the same data, preserving every owner, class, and restriction."""
    owners: set[str] = set()
    data_classes: set[str] = set()
    slots: set[VersionSlot] = set()
    columns: dict[str, frozenset[bytes]] = {}
    for part in parts:
        owners.update(part.state.owners)
        data_classes.update(part.state.data_classes)
        slots.update(part.slots)
        for name, keys in part.columns.items():
            columns[name] = columns.get(name, frozenset[bytes]()) | keys

    states = [part.state for part in parts]
    state = GovernanceState(
        tier=max(state.tier for state in states),
        realm=states[0].realm,
        owners=tuple(sorted(owners)),
        purpose=states[0].purpose,
        weight=min(state.weight for state in states),
        data_classes=tuple(sorted(data_classes)),
        restrictions=merge_reasons(*(state.restrictions for state in states)),
    )

    # The merged state has to fit in an intent, and nothing may be left out of it.
    if (
        len(state.owners) > OWNERS_MAX
        or max(len(state.data_classes), len(state.restrictions)) > STATE_ENTRIES_MAX
    ):
        message = (
            f"{parts[0].slots[0][1]} has more than {STATE_ENTRIES_MAX} owners, classes, or restrictions across its"
            " coalitions."
        )
        raise RequestRefusedError("crossing_not_possible", message, 422)
    return _VersionBatch(tuple(sorted(slots)), state, columns, any(part.is_tainted for part in parts))


def _compute_origin_id(core: CoalitionCore, data: _VersionBatch) -> bytes:
    """Compute the opaque ID by which a coalition refers to a batch of versions from another coalition.

    To confirm a guess about which versions are behind the ID, someone would need this node's secret or the versions'
    record IDs.
    """
    if data.vouched is not None:
        return compute_origin_digest(core.coalition, data.versions)
    return hmac.digest(
        core.identity.signing_identity.salt_key, encode(["crossing", core.coalition, data.slots]), "sha256"
    )


def _build_crossing(
    core: CoalitionCore,
    origin: bytes,
    data: _VersionBatch,
    output_specs: Sequence[OutputSpec],
    notes: Sequence[ColumnAnnotationSpec],
) -> Crossing:
    """Build the description (`Crossing`) that an intent gives of an input from another coalition.

    The description is specific to one output. Column classes are included only for the columns that this output can
    contain, except that any column classes stated in a voucher are always included.
    """
    governance = require_governance(core)
    declared = collect_output_columns(core, output_specs)
    state = data.state

    # With a voucher, use the owners and column classes that this coalition derives from the voucher.
    vouched_keys: dict[str, frozenset[bytes]] = {}
    if data.vouched is not None:
        translated_state = _translate_vouched_state(core, data.vouched)
        owners = set(state.owners).difference(data.vouched.state.owners).union(translated_state.owners)
        state = msgspec.structs.replace(state, owners=tuple(sorted(owners)))
        vouched_keys = _group_column_keys_by_class(
            unpack_column_classes(governance, translated_state.column_classes)
        )

    # Disclose the classes of the columns that can reach the output.
    classified: ColumnsByLabel = defaultdict(set)
    for name in data.columns.keys() | vouched_keys.keys():
        in_voucher = vouched_keys.get(name, frozenset[bytes]())
        keys = data.columns.get(name, frozenset[bytes]()) | in_voucher
        classified[name, ""] = _select_output_column_keys(keys, declared, notes) | in_voucher
    state = msgspec.structs.replace(state, column_classes=pack_column_classes(governance, classified))

    # Partners never learn the weight. They learn the name only if this organization writes the asset and
    # their policy covers it.
    if not core.is_sole_member:
        state = msgspec.structs.replace(state, weight=0)
    asset = data.slots[0][1]
    is_named = (
        governance.is_governed(asset)
        and core.record_set.epoch.find_asset_writer(asset) == core.identity.member
    )
    return Crossing(origin, state, asset if is_named else None, data.is_tainted, data.vouched)


def _select_output_column_keys(
    keys: frozenset[bytes], declared: Iterable[str] | None, notes: Sequence[ColumnAnnotationSpec]
) -> set[bytes]:
    """Return the keys of the output's columns that inherit a class, given the `keys` that have it in the input."""
    # A column inherits the class by name. An output that declares no columns could contain any of them.
    selected = set(keys)
    if declared is not None:
        selected &= {ALL_COLUMNS_KEY, *map(compute_column_key, declared)}

    # A column also inherits the class from the columns that it is derived from.
    for note in notes:
        source_keys: set[bytes] = set()
        for source in note.sources:
            source_keys.update(compute_matching_keys(escape_column_name(source)))
        if keys and (ALL_COLUMNS in note.sources or not keys.isdisjoint(source_keys)):
            selected.add(compute_column_key(escape_column_name(note.name)))
    return selected


def _require_transfer_supported(core: CoalitionCore, asset: str, data: Sequence[_VersionBatch]) -> None:
    """Check that this coalition's edition can evaluate data from other coalitions, and that data's restrictions."""
    if core.record_set.edition < Edition.THIRD:
        raise RequestRefusedError(
            "crossing_not_possible",
            f"{asset} is derived from data that {core.name} has no record of, and that coalition does not"
            " support importing data yet.",
            409,
            suggest_upgrade(core.name),
        )
    if any(_has_grace_period(batch.state) for batch in data):
        require_withdrawal_period_support(core)


def _require_owner_consent(
    core: CoalitionCore, asset: str, purpose: str, data: Sequence[_VersionBatch]
) -> None:
    """Check that every owner of the data who isn't a member of this coalition consents to the transfer."""
    # A coalition with one member shows the data to nobody new.
    if core.is_sole_member:
        return

    # An owner consents with a transition. The owners behind a placeholder consent through vouchers.
    owners: set[str] = set()
    for batch in data:
        owners.update(batch.state.owners)
    missing_consent: list[str] = []
    for owner in sorted(owners - core.record_set.epoch.members.keys()):
        if is_placeholder_owner(owner):
            _require_vouched_consent(core, owner, Destination(core.coalition, asset, purpose), data)
        elif not allows_transfer_into(core, owner, asset, purpose):
            missing_consent.append(owner)
    if not missing_consent:
        return

    # Refuse, with the command that the first of those owners has to run.
    owner, *others = missing_consent
    message = (
        f"{asset} is derived from data owned by {owner}, which has not consented to"
        f" transferring it to {core.name}."
    )
    if others:
        message += f" Consent is also missing from {', '.join(others)}."
    owner_coalitions = (other.name for other in core.coalitions if owner in other.record_set.epoch.members)
    hint = (
        f"Ask {owner} to run: comity transition publish --type cross --to {core.coalition.hex()} --asset"
        f" {quote_for_shell(asset)} --coalition {quote_for_shell(next(owner_coalitions, 'NAME'))}"
    )
    raise RequestRefusedError("crossing_not_agreed", message, 409, hint)


def _has_grace_period(state: GovernanceState) -> bool:
    return any(GRACE_PERIOD_PARAMETER in restriction.parameters for restriction in state.restrictions)


def _require_output_sealed(core: CoalitionCore, asset: str, data: Sequence[_VersionBatch]) -> None:
    """Refuse a step that would turn another coalition's sealed data into an unsealed asset in this coalition.

    The check applies only to data from coalitions whose vouchers this coalition accepts.
    """
    source_cores = {source_core.coalition: source_core for source_core in list_recognized_source_cores(core)}
    for batch in data:
        if batch.vouched is None:
            continue
        source_core = source_cores[batch.vouched.coalition]
        if not should_seal_asset(source_core, batch.slots[0][1], batch.vouched.state):
            continue
        # An output that this coalition's policy doesn't cover is sealed according to the state that it inherits.
        inherited_from = None if require_governance(core).is_governed(asset) else batch.state
        if not should_seal_asset(core, asset, inherited_from):
            raise RequestRefusedError(
                "crossing_not_possible",
                f"{asset} is derived from data that is sealed in {source_core.name}, but the policy of {core.name}"
                " does not seal it.",
                409,
                f"Ask the members of {core.name} to add the asset's data class to `sealed` in their policy.",
            )


def _require_vouched_consent(
    core: CoalitionCore, owner: str, to: Destination, data: Sequence[_VersionBatch]
) -> None:
    """Check that the owners of data received from another coalition consent to transferring it again.

    The source coalition's vouchers must show this consent. `owner` is the placeholder name that stands for all members
    of the source coalition in a version's list of owners.
    """
    for batch in data:
        if owner not in batch.state.owners or is_placeholder_owner(owner, core.coalition):
            continue

        # Find the batch's records in each of this node's coalitions.
        versions: list[tuple[CoalitionCore, VerifiedRecord[MaterializationRecord]]] = []
        for slot in batch.slots:
            versions.extend(core.coalitions.find_versions_in_slot(slot))
        ids_by_coalition: dict[CoalitionCore, list[bytes]] = {}
        for coalition_core, record in versions:
            ids_by_coalition.setdefault(coalition_core, []).append(record.id)

        # It is enough if the vouchers in one of those coalitions show the consent.
        checks = [
            (_create_voucher_checker(coalition_core), tuple(ids))
            for coalition_core, ids in ids_by_coalition.items()
        ]
        if any(not checker.list_nonconsenting_owners(ids, [owner], to) for checker, ids in checks):
            continue

        # Refuse with the most specific cause. Invalidated or outdated data also loses its vouchers, so it comes first.
        for coalition_core, record in versions:
            _require_lineage(coalition_core, record)
        for checker, ids in checks:
            problem = checker.find_missing_voucher(ids, owner)
            if problem is not None:
                reason = convert_cause_to_reason(problem.cause).describe()
                raise RequestRefusedError(
                    "crossing_not_agreed",
                    f"{to.asset} requires valid vouchers for its inputs: {reason}",
                    409,
                    f"For details, run: comity cause {problem.cause.code}",
                )
        raise _build_missing_vouched_consent_error(core, owner, to.asset, ids_by_coalition.keys())


def _build_missing_vouched_consent_error(
    core: CoalitionCore, owner: str, asset: str, source_cores: Iterable[CoalitionCore]
) -> RequestRefusedError:
    """Build the error for data whose vouchers are valid, but don't allow a transfer into the coalition `core`."""
    message = (
        f"{asset} is derived from data from the recognized coalition {owner}, but no active"
        f" voucher confirms that the data's owners consent to transferring it to {core.name}."
    )
    hint = ""
    if any(core in list_recognized_source_cores(source_core) for source_core in source_cores):
        hint = (
            f"To combine data in a coalition that recognizes {core.name}, first give every member there"
            " a copy of your own input. Otherwise, the transfer needs consent. "
        )
    hint += (
        "The owners must run this command in their coalition, and you must run it in the"
        " coalition that recognizes theirs: comity transition publish --type cross --to"
        f" {core.coalition.hex()} --asset {quote_for_shell(asset)} --coalition NAME"
    )
    return RequestRefusedError("crossing_not_agreed", message, 409, hint)
