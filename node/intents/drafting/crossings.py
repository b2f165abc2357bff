"""Prepares the inputs that a step carries from one coalition into another.

Such a transfer is refused if an owner hasn't consented, or if the data would lose required encryption.

Each coalition that decides on a step sees only its own part of the step's request. This module builds those parts, so
it controls everything that one coalition learns about the others. If a coalition has no record of an input version, the
coalition learns only the version's governance state (owners, classes, and restrictions). It doesn't learn the version's
name, content, or lineage.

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
    for _ in range(ROUNDS_MAX):
        requests = {core: planner.build_coalition_request(core, full_request) for core in step.deciders}
        if not planner.update_predicted_outputs(requests, defaults):
            return requests
    message = f"Data in this step is transferred between coalitions more than {ROUNDS_MAX} times in a row."
    raise RequestRefusedError(
        "crossing_not_possible", message, 422, "Split the step into smaller steps with fewer assets."
    )


class _CrossingPlanner:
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
        outputs = {asset: output for asset, output in self._step.outputs.items() if core in output.deciders}
        input_assets = sorted({name for output in outputs.values() for name in output.inputs})
        inputs = [entry for name in input_assets for entry in self._list_same_coalition_inputs(core, name)]
        output_specs = [output_spec for output in outputs.values() for output_spec in output.specs]
        crossings: dict[str, tuple[Crossing, ...]] = {}
        crossed: dict[bytes, tuple[VersionSlot, ...]] = {}
        vouchable: set[bytes] = set()
        for asset, output in outputs.items():
            data: list[_VersionBatch] = []
            for name in sorted(output.inputs):
                data.extend(self._list_cross_coalition_batches(core, name, asset))
            data += [self._parents[n] for n in sorted(output.parents - outputs.keys()) if n in self._parents]
            if data:
                _require_owner_consent(core, asset, self._purpose, data)
                _require_output_sealed(core, asset, data)
                by_origin = {_compute_origin_id(core, batch): batch for batch in data}
                copies = (
                    copy for copy in get_applicable_column_copies(core, full_request) if copy.asset == asset
                )
                notes = add_copy_sources_to_annotations(
                    require_governance(core), output.specs[0].column_notes, copies
                )
                crossings[asset] = tuple(
                    _build_crossing(core, origin, by_origin[origin], output.specs, notes)
                    for origin in sorted(by_origin)
                )
                crossed |= {origin: batch.slots for origin, batch in by_origin.items()}
                vouchable.update(_iter_vouchable_entries(core, asset, self._purpose, data))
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
        # A partition that was never materialized doesn't count as missing if other partitions were materialized.
        has_versions = bool(self._step.list_input_versions(asset))
        return [
            entry
            for entry, version in slots
            if (core in version.records if version is not None else not (has_versions and entry.partition))
        ]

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
            equivalent: dict[bytes, list[_VersionBatch]] = {}
            recognized = list_recognized_source_cores(core)
            for data in (_build_version_batch(version, core, recognized) for version in versions):
                classes = sorted((name, sorted(keys)) for name, keys in data.columns.items())
                equivalent.setdefault(
                    encode([data.state, classes, data.is_tainted, data.vouched or 0]), []
                ).append(data)
            self._inputs[core, asset] = [
                batch for group in equivalent.values() for batch in _merge_equivalent_batches(group)
            ]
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
        outputs = self._step.outputs
        edges = ((child, parent) for child in outputs.values() for parent in child.parents)
        crossing = {parent for child, parent in edges if not child.deciders <= outputs[parent].deciders}
        by_asset: dict[str, list[_VersionBatch]] = {}
        for core, request in requests.items():
            if any(core in outputs[name].deciders for name in crossing):
                for asset, data in _predict_output_states(
                    core, request, get_coalition_defaults(core, defaults)
                ):
                    by_asset.setdefault(asset, []).append(data)
        before = self._parents
        self._parents = {n: _merge_across_coalitions(by_asset[n]) for n in crossing & by_asset.keys()}
        return self._parents != before


def _require_lineage(core: CoalitionCore, version: VerifiedRecord[MaterializationRecord]) -> None:
    if (
        unmet := next(iter_unmet_conditions(AccessRequest("read", core, [(core, version)])), None)
    ) is not None:
        hint = unmet.hint or f"For details, run: comity why {quote_for_shell(version.body.asset)}"
        raise RequestRefusedError(unmet.cause.code, unmet.cause.describe(), unmet.status, hint)


def _is_governed_partner_asset(core: CoalitionCore, asset: str) -> bool:
    """Check whether an asset is written by another member and covered by this coalition's policy.

    That member has to provide the records for such an asset itself.
    """
    is_partner_asset = core.record_set.epoch.find_asset_writer(asset) not in (None, core.identity.member)
    return is_partner_asset and require_governance(core).is_governed(asset)


def _merge_equivalent_batches(equivalent: list[_VersionBatch]) -> Iterator[_VersionBatch]:
    """Merge equivalent versions into one batch, or into several if a single voucher cannot cover them all."""
    batch_size = VOUCHER_VERSIONS_MAX if equivalent[0].vouched else len(equivalent)
    equivalent = sorted(equivalent, key=lambda batch: batch.slots)
    for chunk in (equivalent[at : at + batch_size] for at in range(0, len(equivalent), batch_size)):
        versions = tuple(sorted(i for batch in chunk for i in batch.versions))
        yield replace(chunk[0], slots=tuple(batch.slots[0] for batch in chunk), versions=versions)


def _build_version_batch(
    version: InputVersion, target_core: CoalitionCore, recognized: Sequence[CoalitionCore]
) -> _VersionBatch:
    """Describe one input version for a coalition that has no record of it, as a batch of size one.

    The description merges the version's owners, classes, and restrictions from every coalition that does have a record.

    Args:
        recognized: The coalitions whose vouchers the receiving coalition accepts. The voucher will come from the first
            one that has a record of the version.
    """
    batches: list[_VersionBatch] = []
    source_core = next((core for core in recognized if core in version.records), None)
    vouched = None
    for core, state in version.get_governance_states().items():
        record = version.records[core]
        lineage, _ = collect_lineage((record.id,), core.record_set.get)
        is_contested = bool(core.record_set.list_adverse_records({record.id}))
        findings = get_version_findings(core.record_set, record, core.clock.now()) if is_contested else None
        governance = require_governance(core)
        source = VerifiedInput(record, state)
        classified = collect_input_column_classes(governance, [source], lineage)
        data = _VersionBatch(
            (version.slot,),
            state,
            _group_column_keys_by_class(classified),
            findings is not None and findings.tainted,
        )
        if core is source_core:
            vouched = VouchedState(core.coalition, build_vouched_state(core.record_set, governance, source))
            # `_build_crossing` transfers the column classes as the voucher states them. The owners must consent under
            # their own names.
            translated_classes = _translate_vouched_state(target_core, vouched).data_classes
            data = replace(
                data, state=msgspec.structs.replace(state, data_classes=translated_classes), columns={}
            )
        batches.append(data)
    data = replace(
        _merge_across_coalitions(batches),
        vouched=vouched,
        versions=(version.records[source_core].id,) if source_core else (),
    )
    owners = {
        *version.map_owners_to_coalitions(),
        *({next(iter(version.records)).identity.member} & set(data.state.owners)),
    }
    return replace(data, state=msgspec.structs.replace(data.state, owners=tuple(sorted(owners))))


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
        for source_core in core.coalitions.list_other_cores(core):
            if batch.vouched is not None and source_core.coalition == batch.vouched.coalition:
                crossing = VoucherCandidate(batch.versions, batch.vouched.state, asset, purpose)
                if (
                    objection := _create_voucher_checker(source_core).find_objection(crossing, core.coalition)
                ) is None:
                    yield crossing.compute_entry_digest(core.coalition)
                else:
                    core.voucher_state.set_missing_reason(
                        crossing.compute_entry_digest(core.coalition), objection.cause
                    )


def _predict_output_states(
    core: CoalitionCore, request: CoalitionStepRequest, defaults: StepDefaults
) -> Iterable[tuple[str, _VersionBatch]]:
    """Predict the owners, classes, and restrictions of each output that one coalition decides on.

    The prediction assumes that the step gets all required approvals.
    """
    context = build_draft_evaluation_context(core, draft_intent(core, request, defaults))
    evaluation = evaluate_vote_request(context)
    if not isinstance(evaluation, EvaluationFault) and any(
        group_evaluation.outcome.needs for group_evaluation in evaluation.classes
    ):
        needs = merge_reasons(*(group_evaluation.outcome.needs for group_evaluation in evaluation.classes))
        evaluation = evaluate_vote_request(replace(context, assumed_needs=assume_needs_met(needs)))
    if isinstance(evaluation, EvaluationFault):
        raise RequestRefusedError(
            "crossing_not_possible",
            f"The coalition {core.name} cannot evaluate the step ({evaluation.code}).",
            503,
        )
    for group, group_evaluation in zip(context.intent.body.classes, evaluation.classes, strict=True):
        # Reset the weight, because it changes over time and an identical step must be able to find its earlier intent.
        state = msgspec.structs.replace(
            add_obligations_to_state(group_evaluation.state, group_evaluation.outcome.obligations), weight=0
        )
        classified = collect_input_column_classes(
            context.governance, [ParentOutput(group.asset, group_evaluation.outcome, state, marked=False)], {}
        )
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
    states = [part.state for part in parts]
    state = GovernanceState(
        tier=max(state.tier for state in states),
        realm=states[0].realm,
        owners=tuple(sorted({name for state in states for name in state.owners})),
        purpose=states[0].purpose,
        weight=min(state.weight for state in states),
        data_classes=tuple(sorted({name for state in states for name in state.data_classes})),
        restrictions=merge_reasons(*(state.restrictions for state in states)),
    )
    if (
        len(state.owners) > OWNERS_MAX
        or max(len(state.data_classes), len(state.restrictions)) > STATE_ENTRIES_MAX
    ):
        message = (
            f"{parts[0].slots[0][1]} has more than {STATE_ENTRIES_MAX} owners, classes, or restrictions across its"
            " coalitions."
        )
        raise RequestRefusedError("crossing_not_possible", message, 422)
    names = {name for part in parts for name in part.columns}
    columns = {name: _merge_column_keys(parts, name) for name in names}
    slots = tuple(sorted({slot for part in parts for slot in part.slots}))
    return _VersionBatch(slots, state, columns, any(part.is_tainted for part in parts))


def _merge_column_keys(parts: Sequence[_VersionBatch], name: str) -> frozenset[bytes]:
    return frozenset(key for part in parts for key in part.columns.get(name, ()))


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
    classified: ColumnsByLabel = defaultdict(set)
    state = data.state
    vouched_keys = dict[str, frozenset[bytes]]()
    if data.vouched is not None:
        translated_state = _translate_vouched_state(core, data.vouched)
        owners = set(state.owners).difference(data.vouched.state.owners).union(translated_state.owners)
        state = msgspec.structs.replace(state, owners=tuple(sorted(owners)))
        vouched_keys = _group_column_keys_by_class(
            unpack_column_classes(governance, translated_state.column_classes)
        )
    for name in data.columns.keys() | vouched_keys.keys():
        keys = data.columns.get(name, frozenset[bytes]()).union(vouched_keys.get(name, ()))
        classified[name, ""] = (
            set(keys) if declared is None else {ALL_COLUMNS_KEY, *map(compute_column_key, declared)} & keys
        )
        classified[name, ""].update(vouched_keys.get(name, ()))
        for note in notes:
            source_keys = {
                key for source in note.sources for key in compute_matching_keys(escape_column_name(source))
            }
            if keys and (ALL_COLUMNS in note.sources or not keys.isdisjoint(source_keys)):
                classified[name, ""].add(compute_column_key(escape_column_name(note.name)))
    state = msgspec.structs.replace(state, column_classes=pack_column_classes(governance, classified))
    if not core.is_sole_member:
        state = msgspec.structs.replace(state, weight=0)
    asset = data.slots[0][1]
    is_named = (
        governance.is_governed(asset)
        and core.record_set.epoch.find_asset_writer(asset) == core.identity.member
    )
    return Crossing(origin, state, asset if is_named else None, data.is_tainted, data.vouched)


def _require_owner_consent(
    core: CoalitionCore, asset: str, purpose: str, data: Sequence[_VersionBatch]
) -> None:
    """Check that a step may bring data from other coalitions into this coalition.

    This coalition's protocol version must support such transfers. In addition, every owner of the data who isn't a
    member of this coalition must consent.
    """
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
    outside = {owner for batch in data for owner in batch.state.owners} - core.record_set.epoch.members.keys()
    missing_consent: list[str] = []
    if not core.is_sole_member:
        for owner in sorted(outside):
            if is_placeholder_owner(owner):
                _require_vouched_consent(core, owner, Destination(core.coalition, asset, purpose), data)
            elif not allows_transfer_into(core, owner, asset, purpose):
                missing_consent.append(owner)
    if missing_consent:
        owner, *others = missing_consent
        owner_coalitions = (
            other.name for other in core.coalitions if owner in other.record_set.epoch.members
        )
        raise RequestRefusedError(
            "crossing_not_agreed",
            (
                f"{asset} is derived from data owned by {owner}, which has not consented to"
                f" transferring it to {core.name}."
            )
            + (f" Consent is also missing from {', '.join(others)}." if others else ""),
            409,
            f"Ask {owner} to run: comity transition publish --type cross --to {core.coalition.hex()} --asset"
            f" {quote_for_shell(asset)} --coalition {quote_for_shell(next(owner_coalitions, 'NAME'))}",
        )


def _has_grace_period(state: GovernanceState) -> bool:
    return any(GRACE_PERIOD_PARAMETER in restriction.parameters for restriction in state.restrictions)


def _require_output_sealed(core: CoalitionCore, asset: str, data: Sequence[_VersionBatch]) -> None:
    """Refuse a step that would turn another coalition's sealed data into an unsealed asset in this coalition.

    The check applies only to data from coalitions whose vouchers this coalition accepts.
    """
    source_cores = {source_core.coalition: source_core for source_core in list_recognized_source_cores(core)}
    for batch, vouched in ((batch, batch.vouched) for batch in data if batch.vouched is not None):
        source_core = source_cores[vouched.coalition]
        inherited_from = None if require_governance(core).is_governed(asset) else batch.state
        if should_seal_asset(source_core, batch.slots[0][1], vouched.state) and not should_seal_asset(
            core, asset, inherited_from
        ):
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
        ids_by_coalition: dict[CoalitionCore, list[bytes]] = {}
        versions = [
            version for slot in batch.slots for version in core.coalitions.find_versions_in_slot(slot)
        ]
        for coalition_core, record in versions:
            ids_by_coalition.setdefault(coalition_core, []).append(record.id)
        checks = [
            (_create_voucher_checker(coalition_core), tuple(ids))
            for coalition_core, ids in ids_by_coalition.items()
        ]
        if all(checker.list_nonconsenting_owners(ids, [owner], to) for checker, ids in checks):
            # Invalidated or outdated data also loses its vouchers, so report that as the cause if it applies.
            for version in versions:
                _require_lineage(*version)
            voucher_problems = (checker.find_missing_voucher(ids, owner) for checker, ids in checks)
            if voucher_problem := next(filter(None, voucher_problems), None):
                text = (
                    f"{to.asset} requires valid vouchers for its inputs:"
                    f" {convert_cause_to_reason(voucher_problem.cause).describe()}"
                )
                raise RequestRefusedError(
                    "crossing_not_agreed",
                    text,
                    409,
                    f"For details, run: comity cause {voucher_problem.cause.code}",
                )
            copy_first = (
                f"To combine data in a coalition that recognizes {core.name}, first give every member there"
                " a copy of your own input. Otherwise, the transfer needs consent. "
            )
            raise RequestRefusedError(
                "crossing_not_agreed",
                f"{to.asset} is derived from data from the recognized coalition {owner}, but no active"
                f" voucher confirms that the data's owners consent to transferring it to {core.name}.",
                409,
                (
                    copy_first
                    if any(
                        core in list_recognized_source_cores(coalition_core)
                        for coalition_core in ids_by_coalition
                    )
                    else ""
                )
                + (
                    "The owners must run this command in their coalition, and you must run it in the"
                    " coalition that recognizes theirs: comity transition publish --type cross --to"
                    f" {core.coalition.hex()} --asset {quote_for_shell(to.asset)} --coalition NAME"
                ),
            )
