"""Traces a version's lineage to find which columns were masked and whether an AI agent chose their values.

Columns are tracked by name. `protocol/decision_inputs/masked_columns.py` draws conclusions from the resulting traces.

Spec: docs/spec/execution.md section 12.2.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Final
from weakref import WeakKeyDictionary

from comity.attestation.evaluation.claims import find_permitted_partition, list_permitted_groups
from comity.node.access_checks.request import CoalitionVersion
from comity.node.core.core import CoalitionCore
from comity.node.core.crossings import get_crossing_slots, iter_cross_coalition_inputs, list_linked_intents
from comity.node.derived_state.assets import format_local_asset_name, resolve_asset_id
from comity.node.derived_state.class_obligations import add_column_keys_to_obligations
from comity.node.derived_state.filter_lists import get_filter_list_names
from comity.protocol.bodies.execution import Intent, MaterializationRecord, Permit, Start
from comity.protocol.bodies.outcome import Obligation
from comity.protocol.decision_inputs.execution_modes import ISOLATED_ENVIRONMENTS
from comity.protocol.decision_inputs.extracts import ORCHESTRATOR, get_extract_source
from comity.protocol.decision_inputs.masked_columns import (
    OLDER_ROWS_SUFFIX,
    MaskedColumn,
    add_masked_column,
    clear_applied_lists,
    find_common_list_filters,
    format_list_filter,
)
from comity.protocol.decision_inputs.value_obligations import (
    CLASS_KEYS,
    FIXED,
    LIST_FILTERS,
    OWN,
    PSEUDONYM,
    REPLACEMENTS,
    resolve_obligation_columns,
)
from comity.protocol.serialization.identifiers import PRODUCTION
from comity.protocol.serialization.name_escaping import unescape_column_name
from comity.protocol.serialization.verified import VerifiedRecord, filter_by_body_type

CACHED_TRACES_MAX: Final = 100_000
"""Maximum number of versions whose traces are cached. Records never change, so each trace is computed only once."""


@dataclass(frozen=True, slots=True)
class MaskingTrace:
    """The masking applied to a version and its ancestors, and any influence that an AI agent had on their data.

    Attributes:
        agent_asset: An asset in the lineage that an agent wrote, if there is one. This may be the version's own asset.
        probed_asset: An asset in which values chosen by an agent were pseudonymized or looked up in a filter list.
            Querying it could reveal who is behind a pseudonym or on the list.
        lists: For a version written by an agent, the filter lists that were applied to the agent's extracts. Each list
            is identified by its name and version number.
        is_complete: Whether this node has every record in the version's lineage.
    """

    replaced: frozenset[MaskedColumn] = frozenset()
    agent_asset: str = ""
    probed_asset: str = ""
    lists: frozenset[str] = frozenset()
    is_complete: bool = True


@dataclass(frozen=True, slots=True)
class TracedInput:
    """An input table and its masking trace.

    The input is either a recorded version or another output of the same step. `columns` are lowercase.
    """

    name: str
    columns: frozenset[str]
    trace: MaskingTrace
    is_list: bool = False


_TRACE_CACHE: Final = WeakKeyDictionary[object, dict[bytes, MaskingTrace]]()


def normalize_column_names(names: Iterable[str]) -> frozenset[str]:
    return frozenset(unescape_column_name(name).casefold() for name in names)


def find_applied_filter_lists(
    core: CoalitionCore, obligations: Iterable[Obligation], input_versions: Sequence[CoalitionVersion]
) -> set[tuple[str, str]]:
    """Return a `(filter list, column)` pair for each column that the given obligations check against a list.

    Each list's name ends with the version number of the list that the step read.
    """
    generations = {version.body.asset: version.body.generation for _, version in input_versions}
    applied: set[tuple[str, str]] = set()
    for obligation in obligations:
        if obligation.code not in LIST_FILTERS:
            continue
        name = str(obligation.parameters.get("list"))
        asset = resolve_asset_id(core, name)
        if asset in generations:
            with_generation = f"{format_list_filter(obligation.code, name)} {generations[asset]}"
            applied.update(
                (with_generation, column.casefold())
                for column in resolve_obligation_columns(obligation.parameters)
            )
    return applied


def collect_version_obligations(
    core: CoalitionCore, version: VerifiedRecord[MaterializationRecord]
) -> tuple[Obligation, ...]:
    """Return the obligations that a version's permit imposed.

    If other coalitions also permitted the version, their obligations that target a column class are included too.
    """
    permitted = find_permitted_partition(version.body, core.record_set.get)
    if permitted is None:
        # Without the permit, use only the masking obligations, because the header's restrictions also include the
        # inputs' row filters.
        restrictions = version.header.governance.restrictions if version.header.governance is not None else ()
        return tuple(obligation for obligation in restrictions if obligation.code in REPLACEMENTS)
    # A class-based obligation is recorded only in the coalition that required it.
    others = _iter_counterpart_class_obligations(core, version)
    names = list(map(unescape_column_name, version.body.content.columns))
    return tuple(expand_class_obligations([*add_column_keys_to_obligations(permitted), *others], names))


def _iter_counterpart_class_obligations(
    core: CoalitionCore, version: VerifiedRecord[MaterializationRecord]
) -> Iterator[Obligation]:
    """Yield the obligations that target a column class from the version's permits in other coalitions."""
    for coalition, counterpart in core.coalitions.find_counterpart_records(core, version):
        permitted = find_permitted_partition(counterpart.body, coalition.record_set.get)
        if not permitted:
            continue
        for obligation in add_column_keys_to_obligations(permitted):
            if CLASS_KEYS in obligation.parameters:
                yield obligation


def expand_class_obligations(
    obligations: Iterable[Obligation], names: Collection[str]
) -> Iterator[Obligation]:
    """Yield the given obligations, adding per-column copies of those that target a column class.

    For example, an obligation to mask the class `personal` is followed by one obligation for each personal column.
    `names` lists the table's columns.
    """
    for obligation in obligations:
        yield obligation
        if CLASS_KEYS not in obligation.parameters:
            continue
        options = {
            name: value for name, value in obligation.parameters.items() if name not in ("class", CLASS_KEYS)
        }
        for column in resolve_obligation_columns(obligation.parameters, names):
            yield Obligation(obligation.code, {**options, "column": column})


def find_input_versions(
    core: CoalitionCore, version: VerifiedRecord[MaterializationRecord]
) -> tuple[list[CoalitionVersion], bool]:
    """Return a version's inputs from all coalitions, and whether this node has all of its input records."""
    own = [(core, source) for source in core.record_set.get_all(version.body.inputs, MaterializationRecord)]
    crossed = (
        core.coalitions.find_versions_in_slot(slot)[:1]
        for _, slot in iter_cross_coalition_inputs(core, version)
    )
    is_complete = len(own) == len(version.body.inputs)
    return [*own, *(source for sources in crossed for source in sources)], is_complete


@dataclass(slots=True)
class StepOutput:
    input_versions: dict[tuple[str, str], CoalitionVersion] = field(
        default_factory=dict[tuple[str, str], CoalitionVersion]
    )
    parents: set[str] = field(default_factory=set[str])
    columns: frozenset[str] = frozenset()


def collect_step_outputs(core: CoalitionCore, intent_id: bytes) -> dict[str, StepOutput]:
    """Return a step's outputs by asset, each with the input versions that it is derived from."""
    outputs: dict[str, StepOutput] = {}
    for coalition, linked_id in list_linked_intents(core, intent_id):
        intent, crossed = (
            coalition.record_set.get(linked_id, Intent),
            get_crossing_slots(coalition, linked_id),
        )
        if intent is None:
            continue
        for group in intent.body.classes:
            output = outputs.setdefault(
                group.asset, StepOutput(columns=normalize_column_names(group.columns))
            )
            versions = coalition.record_set.get_all(sorted(group.collect_input_ids()), MaterializationRecord)
            inputs = [(coalition, version) for version in versions]
            for crossing in group.crossings:
                for slot in crossed.get(crossing.origin, ()):
                    inputs += core.coalitions.find_versions_in_slot(slot)[:1]
            for origin, version in inputs:
                output.input_versions[version.body.asset, version.body.partition] = (origin, version)
            output.parents.update(intent.body.classes[i].asset for i in group.parents)
    return outputs


def collect_input_maskings(inputs: Iterable[TracedInput]) -> set[MaskedColumn]:
    return {replace(replaced, via=table.name) for table in inputs for replaced in table.trace.replaced}


def find_unmasked_columns(inputs: Iterable[TracedInput]) -> set[str]:
    """Return the columns that are unmasked in at least one input.

    An output column with one of these names could contain either the original or the masked values.
    """
    unmasked: set[str] = set()
    for table in inputs:
        if not table.is_list:
            unmasked |= table.columns - {replaced.column for replaced in table.trace.replaced}
    return unmasked


def derive_masking_trace(
    inputs: Sequence[TracedInput], columns: Collection[str] | None, new: Iterable[MaskedColumn]
) -> MaskingTrace:
    """Compute which columns of a derived table are masked, by combining its inputs' masking with its own.

    Columns are matched by name. A column inherits an input's masking, unless another input has an unmasked column of
    the same name. If a pseudonymized input column isn't inherited by name, its pseudonyms could still be in any output
    column. The result then lists them with an empty column name.

    Args:
        columns: The derived table's columns, or `None` if it has all of its inputs' columns.
        new: The masking that is applied to the derived table itself.
    """
    unmasked = find_unmasked_columns(inputs)
    maskings = set[MaskedColumn]()
    for replaced in collect_input_maskings(inputs):
        if replaced.column not in unmasked and (columns is None or replaced.column in columns):
            maskings.add(replaced)
        elif replaced.code == PSEUDONYM:
            maskings.add(replace(replaced, column=""))
    for replaced in new:
        if columns is None or replaced.column in columns:
            maskings = add_masked_column(maskings, replaced)
    traces = [table.trace for table in inputs]
    return MaskingTrace(
        frozenset(replace(replaced, via="") for replaced in maskings),
        max((trace.agent_asset for trace in traces), default=""),
        max((trace.probed_asset for trace in traces), default=""),
        is_complete=all(trace.is_complete for trace in traces),
    )


def compute_strictest_maskings(
    obligations: Sequence[Obligation],
    template: MaskedColumn,
    keys: Callable[[str], tuple[str, ...]],
    lists: Collection[tuple[str, str]],
) -> list[MaskedColumn]:
    """Return the strictest masking that the obligations require for each column.

    `keys` maps a kind of pseudonym key (own or shared) to its key IDs.
    """
    by_column: dict[str, MaskedColumn] = {}
    for obligation in (
        obligation for code in reversed(REPLACEMENTS) for obligation in obligations if obligation.code == code
    ):
        kind = str(obligation.parameters.get("key", OWN)) if obligation.code == PSEUDONYM else ""
        for column in (name.casefold() for name in resolve_obligation_columns(obligation.parameters)):
            applied = tuple(sorted(name for name, filtered_column in lists if filtered_column == column))
            ids = keys(kind) if kind else ()
            if ids or not kind:
                by_column[column] = replace(
                    template, code=obligation.code, column=column, kind=kind, keys=ids, lists=applied
                )
    return list(by_column.values())


class MaskingTracer:
    """A tracer that computes the masking traces of versions for one request.

    Only complete traces are cached for later requests.
    """

    def __init__(self, core: CoalitionCore) -> None:
        self._complete = _TRACE_CACHE.setdefault(core.coalitions, {})
        self._partial: dict[bytes, MaskingTrace] = {}
        if len(self._complete) > CACHED_TRACES_MAX:
            self._complete.clear()

    def trace_inputs(
        self, input_versions: Iterable[CoalitionVersion], obligations: Iterable[Obligation]
    ) -> list[TracedInput]:
        """Return the given versions as inputs with their masking traces.

        Filter lists used by the obligations are skipped, because they contribute no values to the output.
        """
        lists = get_filter_list_names(obligations)
        tables: list[TracedInput] = []
        for coalition, version in input_versions:
            if any(resolve_asset_id(coalition, name) == version.body.asset for name in lists):
                continue
            table = TracedInput(
                format_local_asset_name(coalition, version.body.asset),
                normalize_column_names(version.body.content.columns),
                self.trace(coalition, version),
                version.body.subjects is not None,
            )
            tables.append(table)
        return list(dict.fromkeys(tables))

    def trace(self, core: CoalitionCore, version: VerifiedRecord[MaterializationRecord]) -> MaskingTrace:
        """Return the masking trace of a version.

        If lineage records are missing, the trace is cached only for this request, because the records may still arrive.
        """
        # Iterate, because a table that is derived from its own earlier versions has a lineage too deep for recursion.
        pending = [((core, version), False)]
        while pending:
            (coalition, ancestor), has_traced_inputs = pending.pop()
            if has_traced_inputs:
                trace = self._compute_trace(coalition, ancestor)
                (self._complete if trace.is_complete else self._partial)[ancestor.id] = trace
            elif ancestor.id not in self._complete and ancestor.id not in self._partial:
                self._partial[ancestor.id] = MaskingTrace(is_complete=False)
                pending.append(((coalition, ancestor), True))
                pending += [(source, False) for source in find_input_versions(coalition, ancestor)[0]]
        return self._complete.get(version.id) or self._partial[version.id]

    def _compute_trace(
        self, core: CoalitionCore, version: VerifiedRecord[MaterializationRecord]
    ) -> MaskingTrace:
        """Compute which of a version's columns are masked, based on its inputs and its permit.

        The result normally also notes the filter lists that were applied to the inputs. These are left out if the
        version may contain rows from earlier runs, because those rows may not have been filtered.

        If agents must not query the version, the result's `probed_asset` names the asset responsible. This happens in
        any of these cases:

        - Values that an agent chose were pseudonymized.
        - Values that an agent chose were looked up in a filter list that wasn't applied to the agent's extracts.
        - The version's pseudonyms are filtered by a list whose contents an agent chose.
        - One of these cases applies to an input.
        """
        input_versions, is_complete = find_input_versions(core, version)
        obligations = collect_version_obligations(core, version)
        name = format_local_asset_name(core, version.body.asset)
        intent = core.record_set.get(version.body.intent, Intent)
        state = version.header.governance
        realm = PRODUCTION if version.header.realm in ISOLATED_ENVIRONMENTS else version.header.realm
        template = MaskedColumn(
            FIXED, name, "", version.member, state.purpose if state is not None else "", realm
        )
        is_own = version.member == core.identity.member
        lists = (
            find_applied_filter_lists(core, obligations, input_versions) if is_own else set[tuple[str, str]]()
        )
        keys = tuple(key for key in version.body.pseudonym_keys if ":" not in key)
        inputs = self.trace_inputs(input_versions, obligations)
        content = version.body.content
        may_have_older_rows = content.bound_by == "nothing" or content.media_type.endswith(OLDER_ROWS_SUFFIX)
        if may_have_older_rows:
            inputs = [_clear_applied_lists(table) for table in inputs]
        new = compute_strictest_maskings(obligations, template, lambda _: keys, lists)
        trace = derive_masking_trace(inputs, normalize_column_names(content.columns), new)
        trace = replace(trace, is_complete=trace.is_complete and is_complete and intent is not None)
        if intent is not None and intent.body.run.orchestrator == ORCHESTRATOR:
            extract_lists = _find_extract_filter_lists(
                core, version, {source.body.asset for _, source in input_versions}
            )
            replaced = _add_extract_pseudonyms(
                trace.replaced, version, replace(template, lists=tuple(sorted(extract_lists or ())))
            )
            # The agent's request is linked to its version only after the version has been recorded.
            is_complete = trace.is_complete and (extract_lists is not None or not is_own)
            trace = MaskingTrace(
                replaced, name, trace.probed_asset, frozenset(extract_lists or ()), is_complete
            )
        has_lists = any(entry.code in LIST_FILTERS for entry in obligations)
        extracts_met_lists = bool(lists) and {entry for entry, _ in lists} <= trace.lists
        is_looked_up = has_lists and not extracts_met_lists
        probes_agent_values = trace.agent_asset and (keys or is_looked_up)
        if probes_agent_values or self.find_agent_chosen_list(input_versions, obligations, trace):
            return replace(trace, probed_asset=name)
        return trace

    def find_agent_chosen_list(
        self,
        input_versions: Iterable[CoalitionVersion],
        obligations: Sequence[Obligation],
        table: MaskingTrace,
    ) -> str:
        """Return the name of an agent-chosen list that filters a pseudonymized table, or an empty string.

        The agent could observe which pseudonyms its list removes, and so reidentify the people behind them.
        """
        names = get_filter_list_names(obligations)
        codes = {obligation.code for obligation in obligations} | {
            replaced.code for replaced in table.replaced
        }
        if PSEUDONYM not in codes or not names:
            return ""
        for coalition, version in input_versions:
            is_list = any(resolve_asset_id(coalition, name) == version.body.asset for name in names)
            if is_list and self.trace(coalition, version).agent_asset:
                return format_local_asset_name(coalition, version.body.asset)
        return ""


def _clear_applied_lists(table: TracedInput) -> TracedInput:
    """Return a copy of an input whose trace records no applied filter lists.

    This is for outputs that may contain rows from earlier runs, which the input's lists may not have filtered.
    """
    return replace(
        table, trace=replace(table.trace, replaced=frozenset(clear_applied_lists(table.trace.replaced)))
    )


def _add_extract_pseudonyms(
    maskings: frozenset[MaskedColumn], version: VerifiedRecord[MaterializationRecord], template: MaskedColumn
) -> frozenset[MaskedColumn]:
    """Return the masked columns of a version that an agent wrote, adding pseudonyms from the agent's extracts."""
    for kind, _, key in (
        key_name.partition(":") for key_name in version.body.pseudonym_keys if ":" in key_name
    ):
        new = replace(template, code=PSEUDONYM, kind=kind, keys=(key,))
        same_kind = {old for old in maskings if old.code == PSEUDONYM and old.kind == kind and old.column}
        replaced_again: set[MaskedColumn] = set()
        for old in same_kind:
            replaced_again.update(add_masked_column({old}, replace(new, column=old.column)))
        maskings = maskings - same_kind | (replaced_again or {new})
    return maskings


def _find_extract_filter_lists(
    core: CoalitionCore, version: VerifiedRecord[MaterializationRecord], tables: Collection[str]
) -> set[str] | None:
    """Return the filter lists applied to the extracts that an agent queried to produce a version.

    Return `None` if the node doesn't know which extracts the agent queried.
    """
    start_record = core.record_set.get(version.body.start, Start)
    requests = core.coalitions.agent_requests
    is_own = start_record is not None and version.member == core.identity.member
    request = requests.get(start_record.body.run.run) if start_record and requests and is_own else None
    if request is None or not request.version or not request.intents:
        return None
    intent_id = bytes.fromhex(request.intents[0])
    core = core.coalitions.find_core_with_record(intent_id, core)
    extracts = collect_step_outputs(core, intent_id)
    claimed = dict(_iter_obligations_common_to_permits(core, intent_id, extracts))
    return find_common_list_filters(
        [
            (
                output.columns,
                find_applied_filter_lists(core, claimed.get(asset, ()), list(output.input_versions.values())),
            )
            for asset, output in extracts.items()
            if get_extract_source(asset) in tables
        ]
    )


def _iter_obligations_common_to_permits(
    core: CoalitionCore, intent_id: bytes, outputs: Mapping[str, StepOutput]
) -> Iterator[tuple[str, list[Obligation]]]:
    """Yield each asset with the obligations that every permit of the intent imposed on it.

    An intent can have several permits, because the members may have voted on it more than once.
    """
    for coalition, linked_id in list_linked_intents(core, intent_id):
        intent = coalition.record_set.get(linked_id, Intent)
        permits = filter_by_body_type(Permit, coalition.record_set.list_by_subject(linked_id))
        if intent is None or not permits:
            continue
        classes = [list_permitted_groups(intent.body, permit.body.claims) for permit in permits]
        claimed = [
            {output.group.asset: output.claim.obligations for output in permit_outputs}
            for permit_outputs in classes
        ]
        for asset in outputs:
            first, *others = (permit_outputs.get(asset, ()) for permit_outputs in claimed)
            if common := [obligation for obligation in first if all(obligation in other for other in others)]:
                yield asset, common
