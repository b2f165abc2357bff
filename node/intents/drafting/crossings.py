"""Describes inputs that cross into another coalition, and refuses crossings without owners' consent or sealing.

It writes the share of a step for each coalition that decides on it. All that a coalition learns of the others is here.
A version that a coalition has no record of crosses as its governance state, without its name, content or lineage.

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
from comity.attestation.evaluation.evaluator import judge
from comity.attestation.evaluation.inherited_classes import EVERY, ColumnsByLabel, inherited, packed, unpacked
from comity.attestation.evaluation.lineage import ParentOutput, VerifiedInput, with_obligations
from comity.attestation.evaluation.recognition import translated
from comity.attestation.evaluation.unblocking_needs import supposing
from comity.attestation.state_machines.invalidation import version_findings
from comity.attestation.state_machines.voucher_signing import VoucherChecker, vouched_state
from comity.node.access_checks.authorization import unmet_by
from comity.node.access_checks.request import AccessRequest
from comity.node.client.problems import RequestRefusedError
from comity.node.client.step_schemas import ColumnAnnotationSpec, InputSpec, OutputSpec, StepRequest
from comity.node.core.core import CoalitionCore
from comity.node.core.voucher_state import carried_from, lets_enter, recognitions_in
from comity.node.derived_state.assets import governance_in
from comity.node.derived_state.record_limits import suggest_upgrade
from comity.node.derived_state.sealing import seals
from comity.node.derived_state.stricter_rules import require_up_to_date
from comity.node.intents.drafting.column_annotations import copies_counted, with_copied_sources
from comity.node.intents.drafting.credentials_and_tickets import StepDefaults, defaults_in
from comity.node.intents.drafting.deciding_coalitions import InputVersion, StepCoalitionPlan
from comity.node.intents.drafting.drafts import CoalitionStepRequest, case_of, columns_made, draft
from comity.node.intents.drafting.filter_lists import require_periods_known
from comity.node.intents.drafting.purposes import common_purpose
from comity.node.messages.coded_reasons import cause_form
from comity.node.messages.escaping import word
from comity.node.sql_tracing.columns import ALL_COLUMNS
from comity.protocol.bodies.contradictions import VersionSlot
from comity.protocol.bodies.execution import Crossing, MaterializationRecord, VouchedState
from comity.protocol.bodies.outcome import union
from comity.protocol.decision_inputs.column_classes import column_key, keys_of
from comity.protocol.decision_inputs.editions import Edition
from comity.protocol.decision_inputs.governance_state import GovernanceState
from comity.protocol.decision_inputs.record_dependencies import lineage_of
from comity.protocol.decision_inputs.value_obligations import PERIOD
from comity.protocol.decision_inputs.vouchers import Destination, VoucherCandidate, origin_of, stands_for
from comity.protocol.limits import OWNERS_MAX, TERMS_MAX, VOUCHED_MAX
from comity.protocol.serialization.encoding import encode
from comity.protocol.serialization.name_escaping import column_spelled
from comity.protocol.serialization.verified import VerifiedRecord

ROUNDS_MAX: Final = 16
"""Borders that the data of one step cross in a row, from one of its outputs to the next."""


@dataclass(frozen=True, slots=True)
class _VersionBatch:
    """Versions of one asset that are alike in all that crosses. `state` lacks the classes of columns.

    If they come from a recognised coalition, `versions` are the ids of their records there.
    """

    slots: tuple[VersionSlot, ...]
    state: GovernanceState
    columns: Mapping[str, frozenset[bytes]]
    marked: bool = False
    vouched: VouchedState | None = None
    versions: tuple[bytes, ...] = ()


def shares_of(step: StepCoalitionPlan, defaults: StepDefaults) -> dict[CoalitionCore, CoalitionStepRequest]:
    """The share of each coalition that decides on a step.

    Raises:
        Refused: `crossing_not_agreed`, `crossing_not_possible`, or the cause for which a version is no lineage.
    """
    purpose, is_known = common_purpose(step.deciders, step.form.purpose, defaults.purpose)
    values = {field.name: getattr(step.form, field.name) for field in fields(StepRequest)}
    whole = replace(CoalitionStepRequest(**values), purpose=purpose, purpose_known=is_known)
    border = _CrossingPlanner(step, purpose)
    for _ in range(ROUNDS_MAX):
        shares = {core: border.share(core, whole) for core in step.deciders}
        if not border.foresee(shares, defaults):
            return shares
    message = f"Data in this step is transferred between coalitions more than {ROUNDS_MAX} times in a row."
    raise RequestRefusedError(
        "crossing_not_possible", message, 422, "Split the step into smaller steps with fewer assets."
    )


class _CrossingPlanner:
    def __init__(self, step: StepCoalitionPlan, purpose: str) -> None:
        self._step, self._purpose = step, purpose
        self._inputs: dict[tuple[CoalitionCore, str], list[_VersionBatch]] = {}
        self._checked: set[tuple[CoalitionCore, str]] = set()
        self._parents: dict[str, _VersionBatch] = {}
        """Outputs that cross into a coalition which does not decide on them, in the state that they will have."""

    def share(self, core: CoalitionCore, whole: CoalitionStepRequest) -> CoalitionStepRequest:
        outputs = {asset: output for asset, output in self._step.outputs.items() if core in output.deciders}
        read = sorted({name for output in outputs.values() for name in output.inputs})
        inputs = [entry for name in read for entry in self._recorded_slots(core, name)]
        forms = [form for output in outputs.values() for form in output.forms]
        crossings: dict[str, tuple[Crossing, ...]] = {}
        crossed: dict[bytes, tuple[VersionSlot, ...]] = {}
        vouchable: set[bytes] = set()
        for asset, output in outputs.items():
            data = [
                batch
                for name in sorted(output.inputs)
                for batch in self._batches_that_cross(core, name, asset)
            ]
            data += [self._parents[n] for n in sorted(output.parents - outputs.keys()) if n in self._parents]
            if data:
                _require_agreed(core, asset, self._purpose, data)
                _require_sealed(core, asset, data)
                by_origin = {_origin(core, batch): batch for batch in data}
                copies = (copy for copy in copies_counted(core, whole) if copy.asset == asset)
                notes = with_copied_sources(governance_in(core), output.forms[0].column_notes, copies)
                crossings[asset] = tuple(
                    _build_crossing(core, origin, by_origin[origin], output.forms, notes)
                    for origin in sorted(by_origin)
                )
                crossed |= {origin: batch.slots for origin, batch in by_origin.items()}
                vouchable.update(_vouchable(core, asset, self._purpose, data))
        is_whole = len(outputs) == len(self._step.outputs)
        return replace(
            whole,
            outputs=forms,
            inputs=inputs,
            crossings=crossings,
            crossed=crossed,
            vouchable=frozenset(vouchable),
            is_whole=is_whole,
        )

    def _recorded_slots(self, core: CoalitionCore, asset: str) -> list[InputSpec]:
        """The slots of an input for which a coalition has to rely on its own records."""
        slots = self._step.inputs[asset]
        if _is_of_partner(core, asset):
            return [entry for entry, _ in slots]
        # Partitions that were never made are not missing, if others were.
        is_made = bool(self._step.versions(asset))
        return [
            entry
            for entry, version in slots
            if (core in version.records if version is not None else not (is_made and entry.partition))
        ]

    def _batches_that_cross(self, core: CoalitionCore, asset: str, output: str) -> list[_VersionBatch]:
        """The versions of an input that cross into a coalition."""
        if _is_of_partner(core, asset):
            return []
        versions = [version for version in self._step.versions(asset) if core not in version.records]
        for version in versions:
            self._require_sound(version, output)
        if (core, asset) not in self._inputs:
            alike: dict[bytes, list[_VersionBatch]] = {}
            recognised = carried_from(core)
            for data in (_batch_of(version, core, recognised) for version in versions):
                classes = sorted((name, sorted(keys)) for name, keys in data.columns.items())
                alike.setdefault(encode([data.state, classes, data.marked, data.vouched or 0]), []).append(
                    data
                )
            self._inputs[core, asset] = [
                batch for group in alike.values() for batch in _join_alike_versions(group)
            ]
        return self._inputs[core, asset]

    def _require_sound(self, version: InputVersion, output: str) -> None:
        """Check a version in each coalition that has its record, and does not judge it for this output anyway."""
        _, asset, partition, _ = version.slot
        target = self._step.outputs[output]
        for core in version.records.keys() - target.deciders:
            require_up_to_date(core, asset, partition, self._step.realm, columns_made(core, target.forms))
            if (core, f"{asset}@{partition}") not in self._checked:
                self._checked.add((core, f"{asset}@{partition}"))
                _require_lineage(core, version.records[core])

    def foresee(self, shares: Mapping[CoalitionCore, CoalitionStepRequest], defaults: StepDefaults) -> bool:
        """Judge the outputs that cross, as the coalitions that decide on them will. Returns whether a state changed."""
        outputs = self._step.outputs
        edges = ((child, parent) for child in outputs.values() for parent in child.parents)
        crossing = {parent for child, parent in edges if not child.deciders <= outputs[parent].deciders}
        by_asset: dict[str, list[_VersionBatch]] = {}
        for core, share in shares.items():
            if any(core in outputs[name].deciders for name in crossing):
                for asset, data in _foreseen_outputs(core, share, defaults_in(core, defaults)):
                    by_asset.setdefault(asset, []).append(data)
        before, self._parents = (
            self._parents,
            {n: _merge_across_coalitions(by_asset[n]) for n in crossing & by_asset.keys()},
        )
        return self._parents != before


def _require_lineage(core: CoalitionCore, version: VerifiedRecord[MaterializationRecord]) -> None:
    if (unmet := next(unmet_by(AccessRequest("read", core, [(core, version)])), None)) is not None:
        hint = unmet.hint or f"For details, run: comity why {word(version.body.asset)}"
        raise RequestRefusedError(unmet.cause.code, unmet.cause.in_words(), unmet.status, hint)


def _is_of_partner(core: CoalitionCore, asset: str) -> bool:
    """Whether another member has to vouch for an asset itself, because the coalition's policy covers it."""
    is_others = core.holdings.epoch.writer_of(asset) not in (None, core.identity.member)
    return is_others and governance_in(core).governs(asset)


def _join_alike_versions(alike: list[_VersionBatch]) -> Iterator[_VersionBatch]:
    """Versions that are alike as one crossing, or as several if one voucher cannot cover them all."""
    most = VOUCHED_MAX if alike[0].vouched else len(alike)
    alike = sorted(alike, key=lambda batch: batch.slots)
    for portion in (alike[at : at + most] for at in range(0, len(alike), most)):
        versions = tuple(sorted(i for batch in portion for i in batch.versions))
        yield replace(portion[0], slots=tuple(batch.slots[0] for batch in portion), versions=versions)


def _batch_of(
    version: InputVersion, into: CoalitionCore, recognised: Sequence[CoalitionCore]
) -> _VersionBatch:
    """A version with all that any coalition says of it. The first recognised coalition that has it is to vouch."""
    batches: list[_VersionBatch] = []
    lower, vouched = next((core for core in recognised if core in version.records), None), None
    for core, state in version.states().items():
        record = version.records[core]
        relied, _ = lineage_of((record.id,), core.holdings.get)
        is_contested = bool(core.holdings.adverse_about({record.id}))
        spoken = version_findings(core.holdings, record, core.clock.now()) if is_contested else None
        governance, source = governance_in(core), VerifiedInput(record, state)
        classed = inherited(governance, [source], relied)
        data = _VersionBatch((version.slot,), state, _by_class(classed), spoken is not None and spoken.marked)
        if core is lower:
            vouched = VouchedState(core.coalition, vouched_state(core.holdings, governance, source))
            # Its columns cross as they are stated, in `_build_crossing`. Its owners have to agree by their own names.
            named = _translated(into, vouched).data_classes
            data = replace(data, state=msgspec.structs.replace(state, data_classes=named), columns={})
        batches.append(data)
    data = replace(
        _merge_across_coalitions(batches),
        vouched=vouched,
        versions=(version.records[lower].id,) if lower else (),
    )
    owners = {*version.seats(), *({next(iter(version.records)).identity.member} & set(data.state.owners))}
    return replace(data, state=msgspec.structs.replace(data.state, owners=tuple(sorted(owners))))


def _translated(core: CoalitionCore, vouched: VouchedState) -> GovernanceState:
    return translated(vouched.state, recognitions_in(core)[vouched.coalition], core.holdings.epoch.members)


def _voucher_checker(core: CoalitionCore) -> VoucherChecker:
    return VoucherChecker(core.holdings, governance_in(core), core.identity.member, core.clock.now())


def _vouchable(
    core: CoalitionCore, asset: str, purpose: str, data: Iterable[_VersionBatch]
) -> Iterator[bytes]:
    """The entries of the crossings that this node would vouch for. The core keeps the reasons of the others."""
    for batch in data:
        for lower in core.coalitions.beside(core):
            if batch.vouched is not None and lower.coalition == batch.vouched.coalition:
                crossing = VoucherCandidate(batch.versions, batch.vouched.state, asset, purpose)
                if (objection := _voucher_checker(lower).objection(crossing, core.coalition)) is None:
                    yield crossing.entry(core.coalition)
                else:
                    core.carried.lacks(crossing.entry(core.coalition), objection.cause)


def _foreseen_outputs(
    core: CoalitionCore, share: CoalitionStepRequest, defaults: StepDefaults
) -> Iterable[tuple[str, _VersionBatch]]:
    """The outputs of a share as they will be if they get the approvals that they need."""
    case = case_of(core, draft(core, share, defaults))
    judgement = judge(case)
    if not isinstance(judgement, EvaluationFault) and any(
        judged.outcome.needs for judged in judgement.classes
    ):
        needs = union(*(judged.outcome.needs for judged in judgement.classes))
        judgement = judge(replace(case, granted=supposing(needs)))
    if isinstance(judgement, EvaluationFault):
        raise RequestRefusedError(
            "crossing_not_possible",
            f"The coalition {core.name} cannot evaluate the step ({judgement.code}).",
            503,
        )
    for group, judged in zip(case.intent.body.classes, judgement.classes, strict=True):
        # The weight changes with time, and an equal step has to find its intent again.
        state = msgspec.structs.replace(with_obligations(judged.state, judged.outcome.obligations), weight=0)
        classed = inherited(
            case.governance, [ParentOutput(group.asset, judged.outcome, state, marked=False)], {}
        )
        slots = tuple(
            (case.intent.member, group.asset, item.partition, item.generation) for item in group.items
        )
        yield group.asset, _VersionBatch(slots, state, _by_class(classed))


def _by_class(classed: ColumnsByLabel) -> dict[str, frozenset[bytes]]:
    """The keys of the columns of each class, without the assets in which the classes were given."""
    by_class: dict[str, frozenset[bytes]] = {}
    for (name, _), keys in classed.items():
        by_class[name] = by_class.get(name, frozenset[bytes]()) | keys
    return by_class


def _merge_across_coalitions(parts: Sequence[_VersionBatch]) -> _VersionBatch:
    """The same data by the records of several coalitions: no owner, class or restriction of any gets lost."""
    states = [part.state for part in parts]
    state = GovernanceState(
        tier=max(state.tier for state in states),
        realm=states[0].realm,
        owners=tuple(sorted({name for state in states for name in state.owners})),
        purpose=states[0].purpose,
        weight=min(state.weight for state in states),
        data_classes=tuple(sorted({name for state in states for name in state.data_classes})),
        restrictions=union(*(state.restrictions for state in states)),
    )
    if len(state.owners) > OWNERS_MAX or max(len(state.data_classes), len(state.restrictions)) > TERMS_MAX:
        message = (
            f"{parts[0].slots[0][1]} has more than {TERMS_MAX} owners, classes, or restrictions across its"
            " coalitions."
        )
        raise RequestRefusedError("crossing_not_possible", message, 422)
    names = {name for part in parts for name in part.columns}
    columns = {name: frozenset(key for part in parts for key in part.columns.get(name, ())) for name in names}
    slots = tuple(sorted({slot for part in parts for slot in part.slots}))
    return _VersionBatch(slots, state, columns, any(part.marked for part in parts))


def _origin(core: CoalitionCore, data: _VersionBatch) -> bytes:
    """The name of some versions in one coalition. Without this node's secret, or their ids, nobody can test a guess."""
    if data.vouched is not None:
        return origin_of(core.coalition, data.versions)
    return hmac.digest(
        core.identity.author.salt_key, encode(["crossing", core.coalition, data.slots]), "sha256"
    )


def _build_crossing(
    core: CoalitionCore,
    origin: bytes,
    data: _VersionBatch,
    forms: Sequence[OutputSpec],
    notes: Sequence[ColumnAnnotationSpec],
) -> Crossing:
    """The crossing of some data into an output: the classes of only those columns that the output can have."""
    governance, declared = governance_in(core), columns_made(core, forms)
    classed: ColumnsByLabel = defaultdict(set)
    state, vouched_keys = data.state, dict[str, frozenset[bytes]]()
    if data.vouched is not None:
        here = _translated(core, data.vouched)
        owners = set(state.owners).difference(data.vouched.state.owners).union(here.owners)
        state = msgspec.structs.replace(state, owners=tuple(sorted(owners)))
        vouched_keys = _by_class(unpacked(governance, here.column_classes))
    for name in data.columns.keys() | vouched_keys.keys():
        keys = data.columns.get(name, frozenset[bytes]()).union(vouched_keys.get(name, ()))
        classed[name, ""] = set(keys) if declared is None else {EVERY, *map(column_key, declared)} & keys
        classed[name, ""].update(vouched_keys.get(name, ()))
        for note in notes:
            read = {key for source in note.sources for key in keys_of(column_spelled(source))}
            if keys and (ALL_COLUMNS in note.sources or not keys.isdisjoint(read)):
                classed[name, ""].add(column_key(column_spelled(note.name)))
    state = msgspec.structs.replace(state, column_classes=packed(governance, classed))
    if not core.is_alone:
        state = msgspec.structs.replace(state, weight=0)
    asset = data.slots[0][1]
    is_named = governance.governs(asset) and core.holdings.epoch.writer_of(asset) == core.identity.member
    return Crossing(origin, state, asset if is_named else None, data.marked, data.vouched)


def _require_agreed(core: CoalitionCore, asset: str, purpose: str, data: Sequence[_VersionBatch]) -> None:
    """Check that a coalition can read crossings, and that each owner outside of it has agreed to this one."""
    if core.holdings.edition < Edition.THIRD:
        raise RequestRefusedError(
            "crossing_not_possible",
            f"{asset} is derived from data that {core.name} has no record of, and that coalition does not"
            " support importing data yet.",
            409,
            suggest_upgrade(core.name),
        )
    if any(PERIOD in term.parameters for batch in data for term in batch.state.restrictions):
        require_periods_known(core)
    outside = {owner for batch in data for owner in batch.state.owners} - core.holdings.epoch.members.keys()
    lacking: list[str] = []
    if not core.is_alone:
        for owner in sorted(outside):
            if stands_for(owner):
                _require_agreed_below(core, owner, Destination(core.coalition, asset, purpose), data)
            elif not lets_enter(core, owner, asset, purpose):
                lacking.append(owner)
    if lacking:
        owner, *others = lacking
        seats = (other.name for other in core.coalitions if owner in other.holdings.epoch.members)
        raise RequestRefusedError(
            "crossing_not_agreed",
            (
                f"{asset} is derived from data owned by {owner}, which has not consented to"
                f" transferring it to {core.name}."
            )
            + (f" Consent is also missing from {', '.join(others)}." if others else ""),
            409,
            f"Ask {owner} to run: comity transition publish --type cross --to {core.coalition.hex()} --asset"
            f" {word(asset)} --coalition {word(next(seats, 'NAME'))}",
        )


def _require_sealed(core: CoalitionCore, asset: str, data: Sequence[_VersionBatch]) -> None:
    """Check that data which a recognised coalition seals enter only an asset that is sealed here, too."""
    below = {lower.coalition: lower for lower in carried_from(core)}
    for batch, vouched in ((batch, batch.vouched) for batch in data if batch.vouched is not None):
        lower = below[vouched.coalition]
        inherited_from = None if governance_in(core).governs(asset) else batch.state
        if seals(lower, batch.slots[0][1], vouched.state) and not seals(core, asset, inherited_from):
            raise RequestRefusedError(
                "crossing_not_possible",
                f"{asset} is derived from data that is sealed in {lower.name}, but the policy of {core.name}"
                " does not seal it.",
                409,
                f"Ask the members of {core.name} to add the asset's data class to `sealed` in their policy.",
            )


def _require_agreed_below(
    core: CoalitionCore, owner: str, to: Destination, data: Sequence[_VersionBatch]
) -> None:
    """Check that the owners behind a stand-in have agreed to a further crossing, by their coalition's vouchers."""
    for batch in data:
        if owner not in batch.state.owners or stands_for(owner, core.coalition):
            continue
        held: dict[CoalitionCore, list[bytes]] = {}
        versions = [version for slot in batch.slots for version in core.coalitions.versions_in(slot)]
        for holder, record in versions:
            held.setdefault(holder, []).append(record.id)
        asked = [(_voucher_checker(holder), tuple(ids)) for holder, ids in held.items()]
        if all(examiner.not_agreeing(ids, [owner], to) for examiner, ids in asked):
            # Data that are wrong or out of date lose their vouchers, too. That is then the cause to tell.
            for version in versions:
                _require_lineage(*version)
            lacks = (examiner.voucher_lacking(ids, owner) for examiner, ids in asked)
            if lack := next(filter(None, lacks), None):
                text = (
                    f"{to.asset} requires valid vouchers for its inputs: {cause_form(lack.cause).in_words()}"
                )
                raise RequestRefusedError(
                    "crossing_not_agreed", text, 409, f"For details, run: comity cause {lack.cause.code}"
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
                (copy_first if any(core in carried_from(holder) for holder in held) else "")
                + (
                    "The owners must run this command in their coalition, and you must run it in the"
                    " coalition that recognizes theirs: comity transition publish --type cross --to"
                    f" {core.coalition.hex()} --asset {word(to.asset)} --coalition NAME"
                ),
            )
