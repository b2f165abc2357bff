"""Finds the classified columns that a step's output may contain even though it does not declare them.

These *candidate* columns come from two places: the classified columns of the output's inputs, and the columns that the
output's own policy entry classifies.

Voting nodes assume that an output has only its declared columns, so they assign it no classes for the candidates. This
module makes that assumption safe in one of two ways:

- If Comity will never inspect the output's data, the candidates are added to the intent as if they were declared.
- Otherwise, the candidates are sent to the step, which must check that the output doesn't contain them.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace

import msgspec

from comity.attestation.evaluation.evaluation_context import Governance
from comity.attestation.evaluation.inherited_classes import (
    ALL_COLUMNS_KEY,
    ColumnsByLabel,
    collect_input_column_classes,
    get_listed_column_classes,
    get_pattern_column_classes,
    unpack_column_classes,
)
from comity.attestation.evaluation.lineage import VerifiedInput
from comity.attestation.policy.exports import get_export_settings
from comity.node.client.step_schemas import ClassifiedColumnKeys, OutputSpec, PermittedOutput
from comity.node.core.core import CoalitionCore
from comity.protocol.bodies.contradictions import VersionSlot
from comity.protocol.bodies.execution import Claim, Intent, MaterializationRecord, PartitionGroup, Permit
from comity.protocol.decision_inputs.column_classes import (
    compute_column_key,
    compute_matching_keys,
)
from comity.protocol.decision_inputs.editions import Edition
from comity.protocol.decision_inputs.governance_state import GovernanceState
from comity.protocol.limits import COLUMNS_MAX
from comity.protocol.serialization.name_escaping import escape_column_name, unescape_column_name
from comity.protocol.serialization.verified import VerifiedRecord

_Versions = Iterable[tuple[CoalitionCore, VerifiedRecord[MaterializationRecord]]]


def add_undeclared_columns(
    core: CoalitionCore,
    partition_groups: Sequence[PartitionGroup],
    outputs: Mapping[str, OutputSpec],
    assumed_inputs: Iterable[VerifiedInput],
) -> tuple[PartitionGroup, ...]:
    """Add to an intent's outputs the classified columns that they may contain but don't declare.

    This is done only for outputs whose data Comity will not inspect. The outputs are passed and returned as groups of
    partitions. Columns of inputs from another coalition are not added, because column names are never passed between
    coalitions.
    """
    if not any(output.is_unseen for output in outputs.values()):
        return tuple(partition_groups)
    extra_inputs = [(core, source.actuation) for source in assumed_inputs]
    classified, names = _collect_classified_columns(core, partition_groups, lambda _: extra_inputs)
    groups = list(partition_groups)
    for index, group in enumerate(partition_groups):
        if group.listed:
            continue
        if group.columns and outputs[group.asset].is_unseen:
            keys = (classified[index].keys() & names.keys()).difference(
                map(compute_column_key, group.columns)
            )
            columns = (*group.columns, *sorted(names[key] for key in keys))
            groups[index] = msgspec.structs.replace(group, columns=columns[:COLUMNS_MAX])
    return tuple(groups)


def annotate_omitted_columns(
    core: CoalitionCore,
    outputs: list[PermittedOutput],
    partition_groups: Sequence[PartitionGroup],
    claims: Iterable[Claim],
    crossed: Mapping[bytes, Sequence[VersionSlot]],
) -> list[PermittedOutput]:
    """Annotate each permitted output with the classified columns that the step must look for in the output's data.

    There are two kinds:

    - Classified columns that the output may contain but doesn't declare.
    - Classified input columns that would lose their class if the step copied them under a new name.

    Args:
        crossed: The step's input versions from other coalitions, keyed by the opaque ID that the intent uses for each
            input.
    """
    if not any(output.columns for output in outputs):
        return outputs

    def iter_cross_coalition_inputs(group: PartitionGroup) -> _Versions:
        for crossing in group.crossings:
            for slot in crossed.get(crossing.origin, ()):
                yield from core.coalitions.find_versions_in_slot(slot)

    classified, names = _collect_classified_columns(core, partition_groups, iter_cross_coalition_inputs)
    classified_by_asset: dict[str, dict[bytes, str]] = {}
    for group, keys in zip(partition_groups, classified, strict=True):
        classified_by_asset.setdefault(group.asset, {}).update(keys)
    # The partitions of one claim share the same list object, so its identity serves as a cache key.
    omitted_by_list: dict[int, dict[str, str]] = {}
    for output in (output for output in outputs if id(output.columns) not in omitted_by_list):
        output_keys = {compute_column_key(escape_column_name(name)) for name in output.columns}
        omitted = (
            (key, label)
            for key, label in classified_by_asset[output.asset].items()
            if output_keys and key not in output_keys
        )
        omitted_by_list[id(output.columns)] = dict(
            sorted((unescape_column_name(names.get(k, "")), c) for k, c in omitted)
        )
    governance = core.record_set.get_governance()
    if governance is not None:
        _add_parent_classes(governance, classified_by_asset, partition_groups, claims)
    keys_by_asset = {
        name: b"".join(sorted(set(keys).union(*get_pattern_column_classes(governance, name).values()))).hex()
        for name, keys in classified_by_asset.items()
        if governance and governance.edition >= Edition.THIRD
    }
    groups = {group.asset: group for group in partition_groups if group.columns}
    renamable = {
        name: _find_classes_lost_by_rename(governance, group, classified_by_asset[name])
        for name, group in groups.items()
        if governance
    }
    return [
        replace(
            output,
            ended=omitted_by_list[id(output.columns)],
            classified_keys=keys_by_asset.get(output.asset),
            classed=renamable.get(output.asset, output.classed),
        )
        for output in outputs
    ]


def _add_parent_classes(
    governance: Governance,
    by_asset: dict[str, dict[bytes, str]],
    groups: Sequence[PartitionGroup],
    claims: Iterable[Claim],
) -> None:
    """Add to each output the classes that the permit gives to its parents in the same step."""
    permitted = {
        claim.index: _index_classes_by_column_key(
            unpack_column_classes(governance, claim.state.column_classes)
        )
        for claim in claims
    }
    for group in groups:
        for index in group.parents:
            by_asset[group.asset] |= by_asset[groups[index].asset] | permitted.get(index, {})


def _find_classes_lost_by_rename(
    governance: Governance, group: PartitionGroup, classified: Mapping[bytes, str]
) -> list[ClassifiedColumnKeys]:
    """Return the classes that a step could strip from an input column by writing the column under a new name.

    A class is returned only if some output column could be such a renamed copy. An output column is ruled out if a
    policy or a column annotation already determines whether it has the class.

    This function is for outputs that declare their columns. For other outputs, use `build_classified_keys`.
    """
    rules = (bundle.find_asset_rule(group.asset) for bundle in governance.policies)
    listed = {column.name for rule in rules if rule is not None for column in rule.columns}.intersection(
        group.columns
    )
    export_rules = [get_export_settings(export) for export in governance.list_exports(group.asset)]
    if export_rules:
        listed.update(
            name
            for name in group.columns
            if all(export_rule.allows_classified_column(name, ()) for export_rule in export_rules)
        )
    if governance.edition < Edition.THIRD or len(listed) == len(group.columns):
        return []
    input_keys = defaultdict[str, set[bytes]](set)
    for key, name in (
        *classified.items(),
        *_index_classes_by_column_key(get_pattern_column_classes(governance, group.asset)).items(),
    ):
        input_keys[name].add(key)
    renamable: list[ClassifiedColumnKeys] = []
    for name, keys in sorted(input_keys.items()):
        explained = (
            note.name
            for note in group.column_notes
            if name in note.classes or any(keys & compute_matching_keys(source) for source in note.sources)
        )
        inheriting_columns = (column for column in group.columns if keys & compute_matching_keys(column))
        output_keys = keys.union(map(compute_column_key, (*listed, *explained, *inheriting_columns)))
        if not output_keys.issuperset(map(compute_column_key, group.columns)):
            renamable.append(
                ClassifiedColumnKeys(name, b"".join(sorted(keys)).hex(), b"".join(sorted(output_keys)).hex())
            )
    return renamable


def _collect_classified_columns(
    core: CoalitionCore,
    partition_groups: Sequence[PartitionGroup],
    extra_inputs: Callable[[PartitionGroup], _Versions],
) -> tuple[list[dict[bytes, str]], dict[bytes, str]]:
    """Collect the classified columns that each output of an intent may contain.

    Columns are identified by their *keys*, which are short hashes of their names.

    Args:
        extra_inputs: A function that takes an output and returns any of its inputs that the intent does not list.

    Returns:
        Two values. The first is a list with one dict per output, which maps each column's key to one of the column's
            classes. The second is a dict that maps keys to column names, where the names are known.
    """
    governance = core.record_set.get_governance()
    if governance is None or governance.edition < Edition.THIRD:
        return [{} for _ in partition_groups], {}
    by_output: list[dict[bytes, str]] = []
    names = set[str]()
    # Cache the results, because the partitions of an asset usually have the same columns.
    cache: dict[object, dict[bytes, str]] = {}
    for group in partition_groups:
        classified = _index_classes_by_column_key(get_listed_column_classes(governance, group.asset))
        classified |= {
            compute_column_key(note.name): min(note.classes) for note in group.column_notes if note.classes
        }
        names.update(group.columns, (note.name for note in group.column_notes))
        inputs = [
            (core, version)
            for version in core.record_set.get_all(sorted(group.collect_input_ids()), MaterializationRecord)
        ]
        kinds = _index_versions_by_columns((*inputs, *extra_inputs(group)))
        for kind, (coalition_core, source) in kinds.items():
            if kind not in cache:
                cache[kind] = _collect_version_classified_columns(coalition_core, source, names)
            classified |= cache[kind]
        # A single function produces an output and its parents, so it has read the inputs of all of them.
        for index in group.parents:
            classified |= by_output[index]
        by_output.append(classified)
    if not any(by_output):
        return by_output, {}
    listed = (rule.list_column_classes() for bundle in governance.policies for rule in bundle.policy.assets)
    names_by_key = {compute_column_key(name): name for name in sorted(names)}
    if any(not classified.keys() <= names_by_key.keys() for classified in by_output):
        names_by_key = {
            compute_column_key(column.name): column.name for rule_columns in listed for column in rule_columns
        } | names_by_key
    return by_output, names_by_key


def _index_versions_by_columns(
    versions: _Versions,
) -> dict[object, tuple[CoalitionCore, VerifiedRecord[MaterializationRecord]]]:
    """Map each combination of coalition, asset, columns, and column classes to the last version that has it.

    Versions without a governance state are omitted.
    """
    kinds: dict[object, tuple[CoalitionCore, VerifiedRecord[MaterializationRecord]]] = {}
    for core, version in versions:
        state = version.header.governance
        if state is not None:
            kind = (core.coalition, version.body.asset, version.body.content.columns, state.column_classes)
            kinds[kind] = (core, version)
    return kinds


def _collect_version_classified_columns(
    core: CoalitionCore, version: VerifiedRecord[MaterializationRecord], names: set[str]
) -> dict[bytes, str]:
    """Map each classified column in a version to one of the column's classes.

    The result's keys are hashes of the column names. As a side effect, the column names that appear in the version's
    records are added to the set `names`.
    """
    names.update(version.body.content.columns)
    for intent in core.record_set.get_all([version.body.intent], Intent):
        for group in (group for group in intent.body.classes if group.asset == version.body.asset):
            names.update(group.columns, (note.name for note in group.column_notes))
    return _index_classes_by_column_key(compute_column_classes(core, version))


def compute_column_classes(
    core: CoalitionCore, version: VerifiedRecord[MaterializationRecord]
) -> ColumnsByLabel:
    """Return the column classes that a version passes on to downstream tables under the current policies."""
    governance = core.record_set.get_governance()
    state = version.header.governance
    if governance is None or state is None:
        return defaultdict(set)
    intent = core.record_set.get(version.body.intent, Intent)
    permit = core.record_set.get(version.body.permit, Permit)
    if intent is None or permit is None:
        return unpack_column_classes(governance, state.column_classes)
    return collect_input_column_classes(
        governance, [VerifiedInput(version, state)], {intent.id: intent, permit.id: permit}
    )


def _index_classes_by_column_key(classified: ColumnsByLabel) -> dict[bytes, str]:
    """Invert a mapping from classes to columns, so that each column's name hash (key) maps to one of its classes.

    A class that applies to a whole table, rather than to specific columns, is omitted. Such a class can't get lost,
    because all declared columns of a downstream output inherit it.
    """
    classes: dict[bytes, str] = {}
    for label in sorted(classified):
        for key in classified[label]:
            if key != ALL_COLUMNS_KEY:
                classes[key] = label[0]
    return classes


def build_classified_keys(
    governance: Governance, group: PartitionGroup, state: GovernanceState
) -> list[ClassifiedColumnKeys]:
    """Return the classes that a step could strip from an input column by writing the column under a new name.

    Each class comes with two sets of column name hashes (keys): one for the input columns that have the class, and one
    for the output columns that have it.

    This function is for outputs that declare no columns. Both sets are read from `state`, the part of the permit that
    lists the classified columns.
    """
    input_keys = defaultdict[str, set[bytes]](set)
    output_keys = defaultdict[str, set[bytes]](set)
    for (name, origin), keys in unpack_column_classes(
        governance, () if group.columns else state.column_classes
    ).items():
        output_keys[name] |= keys
        input_keys[name] |= keys if origin != group.asset else set()
    return [
        ClassifiedColumnKeys(name, b"".join(sorted(keys)).hex(), b"".join(sorted(output_keys[name])).hex())
        for name, keys in sorted(input_keys.items())
        if ALL_COLUMNS_KEY not in output_keys[name]
    ]
