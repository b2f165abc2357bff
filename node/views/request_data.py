"""Describes, for an approver, the data that a request reads and writes: its owners, classes, and columns."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Final

from comity.attestation.evaluation.claims import PermittedGroup, find_permitted_partition
from comity.attestation.evaluation.evaluation_context import Governance
from comity.attestation.evaluation.inherited_classes import get_column_labels
from comity.node.coalition.personal_column_names import list_possibly_personal_columns
from comity.node.core.core import CoalitionCore
from comity.node.core.crossings import get_crossing_slots
from comity.node.derived_state.class_obligations import add_column_keys_to_obligations
from comity.node.views import fact_formatting as words
from comity.protocol.bodies.execution import Intent, MaterializationRecord, PartitionGroup
from comity.protocol.decision_inputs.column_classes import PLAIN, compute_matching_keys, get_withheld_classes
from comity.protocol.decision_inputs.governance_state import GovernanceState
from comity.protocol.decision_inputs.value_obligations import REPLACEMENTS, resolve_obligation_columns
from comity.protocol.serialization.name_escaping import unescape_column_name
from comity.protocol.serialization.verified import VerifiedRecord

LISTED_MAX: Final = 200
"""The maximum number of columns to list per class, for an output that is limited to its declared columns."""
_FIXED_COLUMNS_MESSAGE: Final = "The table can contain only these columns."
_NO_TABLE_MESSAGE: Final = (
    "Comity does not store any columns for this asset. The step may send out its inputs if they are all"
    " closed exports."
)
_ANY_COLUMNS_MESSAGE: Final = (
    "The request does not declare any columns, so the step can add columns with any name."
)


@dataclass(frozen=True, slots=True)
class DataSummary:
    """A summary of the versions of one asset that all have the same owners, classes, and columns.

    Attributes:
        asset: the asset's name, or an empty string if the node doesn't know it.
        columns: a `(column, class)` pair for each class of each column. The class is empty for an unclassified column.
        has_known_columns: whether the signed records list the columns. If they don't, `columns` contains the columns
            that a policy expects.
        replaced: for an output, the columns whose values must be replaced, for example by masking.
        column_limit_message: for an output, a sentence that tells the approver which columns the output may have.
    """

    asset: str
    owners: tuple[str, ...]
    classes: tuple[str, ...]
    columns: tuple[tuple[str, str], ...]
    has_known_columns: bool
    replaced: frozenset[str] = frozenset()
    column_limit_message: str = ""


def summarize_data(
    governance: Governance, asset: str, state: GovernanceState, names: Sequence[str]
) -> DataSummary:
    rules = (bundle.find_asset_rule(asset) for bundle in governance.policies if asset)
    listed = {
        entry.name: entry.column_class for rule in rules if rule for entry in rule.list_column_classes()
    }
    labels = get_column_labels(governance, state.column_classes, names or listed, asset)
    columns = tuple(
        (column, name)
        for column, inherited in labels.items()
        for name in sorted({listed.get(column, PLAIN), *(label[0] for label in inherited)} - {PLAIN}) or [""]
    )
    if not names:
        # A governance state has only keys derived from the column names, but it does show which classes are present.
        unnamed = {entry.column_class for entry in state.column_classes} - {name for _, name in columns}
        columns += tuple(("", name) for name in sorted(unnamed))
    return DataSummary(asset, state.owners, state.data_classes, columns, bool(names))


def summarize_output(
    governance: Governance,
    group: PartitionGroup,
    state: GovernanceState,
    permitted: PermittedGroup | None,
    inputs: Sequence[DataSummary],
) -> DataSummary:
    """Summarize one output of an intent, for display to an approver.

    If the output declares no columns, the summary lists the input columns that the permit doesn't withhold, and warns
    that the output may have other columns too.
    """
    data = summarize_data(
        governance, group.asset, state, permitted.list_allowed_columns() if permitted else group.columns
    )
    obligations = add_column_keys_to_obligations(permitted) if permitted else []
    names = [unescape_column_name(name) for table in (*inputs, data) for name, _ in table.columns]
    replaced_columns = (
        name
        for obligation in obligations
        if obligation.code in REPLACEMENTS
        for name in resolve_obligation_columns(obligation.parameters, names)
    )
    data = replace(data, replaced=frozenset(replaced_columns))
    if data.has_known_columns:
        return replace(data, column_limit_message=_FIXED_COLUMNS_MESSAGE)
    if not group.may_have_undeclared_columns():
        return replace(data, columns=(), column_limit_message=_NO_TABLE_MESSAGE)
    columns = dict.fromkeys(column for table in (*inputs, data) for column in table.columns)
    withheld_classes = get_withheld_classes(obligations)
    return replace(
        data,
        columns=tuple(column for column in columns if column[1] not in withheld_classes),
        column_limit_message=_ANY_COLUMNS_MESSAGE,
    )


def list_withheld_output_columns(
    permits: Iterable[tuple[CoalitionCore, PermittedGroup]], inputs: Sequence[DataSummary]
) -> list[str]:
    """List the columns that are withheld from one output, by the permits of one or more coalitions.

    If the output declares no columns, a permit identifies the withheld columns only by hashes of their names. The names
    are then recovered by matching those hashes against the columns of the step's `inputs`.
    """
    input_columns = [name for data in inputs if data.has_known_columns for name, _ in data.columns]
    withheld = list[str]()
    for core, permitted_class in permits:
        withheld += permitted_class.list_withheld_columns(core.record_set.get)
        if keys := permitted_class.get_withheld_keys():
            withheld += (
                name
                for name in input_columns
                if keys & compute_matching_keys(name) and permitted_class.find_withholding_classes(name)
            )
    return list(dict.fromkeys(withheld))


def summarize_inputs(
    core: CoalitionCore, governance: Governance, intent: VerifiedRecord[Intent]
) -> list[DataSummary]:
    """Summarize the inputs of an intent, for display to an approver.

    For an input from another coalition, only the writer's node has the original records. On that node, the summary
    describes the original versions.
    """
    inputs = [
        _summarize_version(core, governance, core.record_set.get(i, MaterializationRecord))
        for i in sorted(intent.body.collect_input_ids())
    ]
    source_slots = get_crossing_slots(core, intent.id) if intent.member == core.identity.member else {}
    for crossing in {part.origin: part for group in intent.body.classes for part in group.crossings}.values():
        source_versions = [
            version
            for slot in source_slots.get(crossing.origin, ())
            for version in core.coalitions.find_versions_in_slot(slot)
        ]
        own_summaries = [
            _summarize_version(
                source_core, source_core.record_set.get_governance() or governance, source_version
            )
            for source_core, source_version in source_versions
        ]
        inputs += own_summaries or [summarize_data(governance, crossing.asset or "", crossing.state, ())]
    return sorted(dict.fromkeys(inputs), key=lambda data: data.asset)


def _summarize_version(
    core: CoalitionCore, governance: Governance, version: VerifiedRecord[MaterializationRecord] | None
) -> DataSummary:
    if version is None or version.header.governance is None:
        return DataSummary("", (), (), (), has_known_columns=False)
    names: Sequence[str] = version.body.content.columns
    if not names and (permitted := find_permitted_partition(version.body, core.record_set.get)):
        names = permitted.list_allowed_columns()
    return summarize_data(governance, version.body.asset, version.header.governance, names)


def describe_data(batches: Sequence[DataSummary], unknown: str = "") -> Iterator[str]:
    """Yield lines that describe the owners, classes, and columns of the given data, for an approver.

    Each asset is described separately, unless there are too many, in which case they are combined. `unknown` is the
    line to show for versions whose columns are unknown.
    """
    by_asset: defaultdict[str, list[DataSummary]] = defaultdict(list)
    for batch in batches:
        by_asset[batch.asset].append(batch)
    for summaries in by_asset.values() if len(by_asset) <= words.ASSETS_MAX else [batches]:
        unnamed = ["Data whose name is unknown to your node" for data in summaries if not data.asset]
        asset_names = words.join_items(
            [words.format_assets(data.asset for data in summaries if data.asset), *unnamed]
        )
        owners = words.join_items(sorted({owner for data in summaries for owner in data.owners}))
        classes = words.join_items(
            map(words.mark_name, sorted({name for data in summaries for name in data.classes}))
        )
        yield f"{asset_names}: {classes or 'unclassified'} data owned by {owners or 'unknown members'}."
        by_limit = defaultdict[tuple[bool, str], list[DataSummary]](list)
        for data in sorted(summaries, key=lambda data: not data.has_known_columns):
            by_limit[
                data.has_known_columns,
                data.column_limit_message if data.has_known_columns else data.column_limit_message or unknown,
            ].append(data)
        for (is_known, line), part in by_limit.items():
            prefix = (
                f"For {words.format_assets(e.asset for e in part if e.asset) or 'some of the data'}: "
                if len(by_limit) > 1
                else ""
            )
            if line:
                yield prefix + line
            yield from _describe_columns(part, "" if is_known else " that may be present")


def _describe_columns(summaries: Sequence[DataSummary], qualifier: str) -> Iterator[str]:
    """Yield one line of column names per class, so that unclassified columns can't crowd out classified ones."""
    by_class: defaultdict[str, list[str]] = defaultdict(list)
    replaced = dict[str, bool]()
    suspected_personal = list[str]()
    is_one_output = (
        len({data.asset for data in summaries}) == 1
        and summaries[0].column_limit_message == _FIXED_COLUMNS_MESSAGE
    )
    limit = LISTED_MAX if is_one_output else words.NAMES_MAX
    for data in summaries:
        unclassified = {unescape_column_name(column): column for column, name in data.columns if not name}
        suspected_personal += (
            unclassified[column] for column in list_possibly_personal_columns(data.asset, unclassified)
        )
        for column, name in data.columns:
            by_class[name] += [column] if column else []
            replaced[column] = replaced.get(column, True) and column in data.replaced
    for name in sorted(by_class, key=lambda name: (not name, name)):
        others = "Unclassified columns" if len(by_class) > 1 else "Columns"
        column_labels = (
            words.format_columns([c]) + (" (masked)" if replaced[c] else "") for c in by_class[name]
        )
        column_list = words.join_items(column_labels, limit)
        yield f"{f'{words.mark_name(name)} columns' if name else others}{qualifier}: {column_list or 'names unknown'}."
    if suspected_personal := [column for column in suspected_personal if not replaced[column]]:
        yield (
            "These columns are unclassified, but their names suggest personal data:"
            f" {words.format_columns(suspected_personal)}."
        )
