"""The classed columns that an output may have although it does not declare them.

They are those of its inputs, and those that a policy lists for it. The judgement ends their classes, which is right
only if somebody sees that the output lacks them. So the intent of an output that nobody will see names them, too. For
other outputs the bridge learns of them, and has to look.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace

import msgspec

from comity.attestation.evaluation.evaluation_context import Governance
from comity.attestation.evaluation.inherited_classes import (
    EVERY,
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
from comity.protocol.bodies.execution import Intent, MaterializationRecord, PartitionGroup, Permit
from comity.protocol.decision_inputs.column_classes import compute_column_key, compute_matching_keys
from comity.protocol.decision_inputs.editions import Edition
from comity.protocol.decision_inputs.governance_state import GovernanceState
from comity.protocol.limits import COLUMNS_MAX
from comity.protocol.serialization.name_escaping import escape_column_name, unescape_column_name
from comity.protocol.serialization.verified import VerifiedRecord

_Versions = Iterable[tuple[CoalitionCore, VerifiedRecord[MaterializationRecord]]]


def add_undeclared_columns(
    core: CoalitionCore,
    classes: Sequence[PartitionGroup],
    outputs: Mapping[str, OutputSpec],
    supposed: Iterable[VerifiedInput],
) -> tuple[PartitionGroup, ...]:
    """The classes of an intent, in which each unseen output also has the classed columns that it does not declare.

    Names of another coalition do not cross, so those columns stay undeclared.
    """
    if not any(output.is_unseen for output in outputs.values()):
        return tuple(classes)
    more = [(core, source.actuation) for source in supposed]
    classed, names = _collect_classified_columns(core, classes, lambda _: more)
    groups = list(classes)
    for index, group in enumerate(classes):
        if group.listed:
            continue
        if group.columns and outputs[group.asset].is_unseen:
            keys = (classed[index].keys() & names.keys()).difference(map(compute_column_key, group.columns))
            columns = (*group.columns, *sorted(names[key] for key in keys))
            groups[index] = msgspec.structs.replace(group, columns=columns[:COLUMNS_MAX])
    return tuple(groups)


def annotate_omitted_columns(
    core: CoalitionCore,
    outputs: list[PermittedOutput],
    classes: Sequence[PartitionGroup],
    crossed: Mapping[bytes, Sequence[VersionSlot]],
) -> list[PermittedOutput]:
    """Permitted outputs, each with the classed columns that its list of columns leaves out, or that it could rename.

    Args:
        crossed: the versions of other coalitions behind each origin.
    """
    if not any(output.columns for output in outputs):
        return outputs

    def iter_cross_coalition_inputs(group: PartitionGroup) -> _Versions:
        slots = (slot for crossing in group.crossings for slot in crossed.get(crossing.origin, ()))
        return (held for slot in slots for held in core.coalitions.find_versions_in_slot(slot))

    classed, names = _collect_classified_columns(core, classes, iter_cross_coalition_inputs)
    of_asset: dict[str, dict[bytes, str]] = {}
    for group, keys in zip(classes, classed, strict=True):
        of_asset.setdefault(group.asset, {}).update(keys)
    # The items of one claim share their list of columns.
    ended: dict[int, dict[str, str]] = {}
    for output in (output for output in outputs if id(output.columns) not in ended):
        has = {compute_column_key(escape_column_name(name)) for name in output.columns}
        left = ((key, label) for key, label in of_asset[output.asset].items() if has and key not in has)
        ended[id(output.columns)] = dict(sorted((unescape_column_name(names.get(k, "")), c) for k, c in left))
    governance = core.holdings.get_governance()
    groups = {group.asset: group for group in classes if group.columns}
    renamed = {
        name: _find_classes_lost_by_rename(governance, group, of_asset[name])
        for name, group in groups.items()
        if governance
    }
    return [
        replace(output, ended=ended[id(output.columns)], classed=renamed.get(output.asset, output.classed))
        for output in outputs
    ]


def _find_classes_lost_by_rename(
    governance: Governance, group: PartitionGroup, classed: Mapping[bytes, str]
) -> list[ClassifiedColumnKeys]:
    """As `classed_keys`, for declared columns. Those that a policy or a note explains count as classed."""
    rules = (bundle.find_asset_rule(group.asset) for bundle in governance.bundles)
    listed = {column.name for rule in rules if rule is not None for column in rule.columns}.intersection(
        group.columns
    )
    lines = [get_export_settings(export) for export in governance.list_exports(group.asset)]
    if lines:
        listed.update(
            name for name in group.columns if all(line.allows_classified_column(name, ()) for line in lines)
        )
    if governance.edition < Edition.THIRD or len(listed) == len(group.columns):
        return []
    read = defaultdict[str, set[bytes]](set)
    for key, name in (
        *classed.items(),
        *_index_classes_by_column_key(get_pattern_column_classes(governance, group.asset)).items(),
    ):
        read[name].add(key)
    renamable: list[ClassifiedColumnKeys] = []
    for name, keys in sorted(read.items()):
        explained = (
            note.name
            for note in group.column_notes
            if name in note.classes or any(keys & compute_matching_keys(source) for source in note.sources)
        )
        inherits = (column for column in group.columns if keys & compute_matching_keys(column))
        written = keys.union(map(compute_column_key, (*listed, *explained, *inherits)))
        if not written.issuperset(map(compute_column_key, group.columns)):
            renamable.append(
                ClassifiedColumnKeys(name, b"".join(sorted(keys)).hex(), b"".join(sorted(written)).hex())
            )
    return renamable


def _collect_classified_columns(
    core: CoalitionCore, classes: Sequence[PartitionGroup], more: Callable[[PartitionGroup], _Versions]
) -> tuple[list[dict[bytes, str]], dict[bytes, str]]:
    """For each output, one class of each classed column that it may have; and the names that are known. Both by key.

    Args:
        more: gives the inputs that the intent does not list.
    """
    governance = core.holdings.get_governance()
    if governance is None or governance.edition < Edition.THIRD:
        return [{} for _ in classes], {}
    by_output: list[dict[bytes, str]] = []
    names = set[str]()
    # The partitions of an asset are mostly alike.
    known: dict[object, dict[bytes, str]] = {}
    for group in classes:
        classed = _index_classes_by_column_key(get_listed_column_classes(governance, group.asset))
        classed |= {
            compute_column_key(note.name): min(note.classes) for note in group.column_notes if note.classes
        }
        names.update(group.columns, (note.name for note in group.column_notes))
        read = [
            (core, version)
            for version in core.holdings.get_all(sorted(group.collect_input_ids()), MaterializationRecord)
        ]
        kinds = {
            (holder.coalition, version.body.asset, version.body.content.columns, state.column_classes): (
                holder,
                version,
            )
            for holder, version in (*read, *more(group))
            if (state := version.header.governance) is not None
        }
        for kind, (holder, source) in kinds.items():
            if kind not in known:
                known[kind] = _collect_version_classified_columns(holder, source, names)
            classed |= known[kind]
        # One function makes an output and its parents, so it has read the inputs of all.
        for index in group.parents:
            classed |= by_output[index]
        by_output.append(classed)
    if not any(by_output):
        return by_output, {}
    listed = (rule.list_column_classes() for bundle in governance.bundles for rule in bundle.policy.assets)
    named = {compute_column_key(name): name for name in sorted(names)}
    if any(not classed.keys() <= named.keys() for classed in by_output):
        named = {compute_column_key(column.name): column.name for some in listed for column in some} | named
    return by_output, named


def _collect_version_classified_columns(
    core: CoalitionCore, version: VerifiedRecord[MaterializationRecord], names: set[str]
) -> dict[bytes, str]:
    """The classed columns of a version. The names that its records have are added to `names`."""
    names.update(version.body.content.columns)
    for asked in core.holdings.get_all([version.body.intent], Intent):
        for group in (group for group in asked.body.classes if group.asset == version.body.asset):
            names.update(group.columns, (note.name for note in group.column_notes))
    return _index_classes_by_column_key(compute_column_classes(core, version))


def compute_column_classes(
    core: CoalitionCore, version: VerifiedRecord[MaterializationRecord]
) -> ColumnsByLabel:
    """The classes that follow from the columns of a version, under today's policies."""
    governance, state = core.holdings.get_governance(), version.header.governance
    if governance is None or state is None:
        return defaultdict(set)
    asked = core.holdings.get(version.body.intent, Intent)
    permit = core.holdings.get(version.body.permit, Permit)
    if asked is None or permit is None:
        return unpack_column_classes(governance, state.column_classes)
    return collect_input_column_classes(
        governance, [VerifiedInput(version, state)], {asked.id: asked, permit.id: permit}
    )


def _index_classes_by_column_key(classed: ColumnsByLabel) -> dict[bytes, str]:
    """A class that every column has stays with the declared ones, so it is left out."""
    return {key: label[0] for label in sorted(classed) for key in classed[label] if key != EVERY}


def build_classified_keys(
    governance: Governance, group: PartitionGroup, state: GovernanceState
) -> list[ClassifiedColumnKeys]:
    """The classes that a column of an output could lose by getting another name.

    The state of an output that declares no columns has the keys of the classed columns of its inputs, too.
    """
    read, written = defaultdict[str, set[bytes]](set), defaultdict[str, set[bytes]](set)
    for (name, origin), keys in unpack_column_classes(
        governance, () if group.columns else state.column_classes
    ).items():
        written[name] |= keys
        read[name] |= keys if origin != group.asset else set()
    return [
        ClassifiedColumnKeys(name, b"".join(sorted(keys)).hex(), b"".join(sorted(written[name])).hex())
        for name, keys in sorted(read.items())
        if EVERY not in written[name]
    ]
