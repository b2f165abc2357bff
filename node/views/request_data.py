"""Tells an approver which data a request reads and writes: the owners, classes and columns that records name."""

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
"""Columns of one class that are named for an output which can have no others."""
_ONLY_THESE: Final = "The table can contain only these columns."
_NO_TABLE: Final = (
    "Comity does not store any columns for this asset. The step may send out its inputs if they are all"
    " closed exports."
)
_ANY: Final = "The request does not declare any columns, so the step can add columns with any name."


@dataclass(frozen=True, slots=True)
class DataSummary:
    """Versions of one asset that are alike. The asset is empty if the node does not know its name.

    Attributes:
        columns: each column with a class that it has, or with an empty text.
        is_known: whether records name the columns. If not, `columns` are those that a policy expects.
        replaced: the columns of an output whose values have to be replaced.
        limit: for an output, the line that says which columns it can have.
    """

    asset: str
    owners: tuple[str, ...]
    classes: tuple[str, ...]
    columns: tuple[tuple[str, str], ...]
    is_known: bool
    replaced: frozenset[str] = frozenset()
    limit: str = ""


def summarize_data(
    governance: Governance, asset: str, state: GovernanceState, names: Sequence[str]
) -> DataSummary:
    rules = (bundle.find_asset_rule(asset) for bundle in governance.bundles if asset)
    listed = {
        entry.name: entry.column_class for rule in rules if rule for entry in rule.list_column_classes()
    }
    labels = get_column_labels(governance, state.column_classes, names or listed, asset)
    columns = tuple(
        (column, name)
        for column, followed in labels.items()
        for name in sorted({listed.get(column, PLAIN), *(label[0] for label in followed)} - {PLAIN}) or [""]
    )
    if not names:
        # A state has only keys of the names, but it says which classes there are.
        unnamed = {entry.column_class for entry in state.column_classes} - {name for _, name in columns}
        columns += tuple(("", name) for name in sorted(unnamed))
    return DataSummary(asset, state.owners, state.data_classes, columns, bool(names))


def summarize_output(
    governance: Governance,
    group: PartitionGroup,
    state: GovernanceState,
    permitted: PermittedGroup | None,
    read: Sequence[DataSummary],
) -> DataSummary:
    """One output. If it declares no columns, it may have each column that is read and not withheld, and any other."""
    data = summarize_data(
        governance, group.asset, state, permitted.list_allowed_columns() if permitted else group.columns
    )
    terms = add_column_keys_to_obligations(permitted) if permitted else []
    names = [unescape_column_name(name) for table in (*read, data) for name, _ in table.columns]
    named = (
        name
        for term in terms
        if term.code in REPLACEMENTS
        for name in resolve_obligation_columns(term.parameters, names)
    )
    data = replace(data, replaced=frozenset(named))
    if data.is_known:
        return replace(data, limit=_ONLY_THESE)
    if not group.may_have_undeclared_columns():
        return replace(data, columns=(), limit=_NO_TABLE)
    columns = dict.fromkeys(column for table in (*read, data) for column in table.columns)
    gone = get_withheld_classes(terms)
    return replace(data, columns=tuple(column for column in columns if column[1] not in gone), limit=_ANY)


def list_withheld_output_columns(
    permits: Iterable[tuple[CoalitionCore, PermittedGroup]], read: Sequence[DataSummary]
) -> list[str]:
    """The columns that the permits of some coalitions withhold from one output.

    A permit for an output without declared columns has only keys. The data that are read give the names.
    """
    known, withheld = [name for data in read if data.is_known for name, _ in data.columns], list[str]()
    for core, permitted_class in permits:
        withheld += permitted_class.list_withheld_columns(core.holdings.get)
        if keys := permitted_class.get_withheld_keys():
            withheld += (
                name
                for name in known
                if keys & compute_matching_keys(name) and permitted_class.find_withholding_classes(name)
            )
    return list(dict.fromkeys(withheld))


def summarize_inputs(
    core: CoalitionCore, governance: Governance, intent: VerifiedRecord[Intent]
) -> list[DataSummary]:
    """The inputs of an intent. The writer's own node also knows the data behind a crossing."""
    inputs = [
        _summarize_version(core, governance, core.holdings.get(i, MaterializationRecord))
        for i in sorted(intent.body.collect_input_ids())
    ]
    behind = get_crossing_slots(core, intent.id) if intent.member == core.identity.member else {}
    for crossing in {part.origin: part for group in intent.body.classes for part in group.crossings}.values():
        held = [
            version
            for slot in behind.get(crossing.origin, ())
            for version in core.coalitions.find_versions_in_slot(slot)
        ]
        own = [
            _summarize_version(there, there.holdings.get_governance() or governance, twin)
            for there, twin in held
        ]
        inputs += own or [summarize_data(governance, crossing.asset or "", crossing.state, ())]
    return sorted(dict.fromkeys(inputs), key=lambda data: data.asset)


def _summarize_version(
    core: CoalitionCore, governance: Governance, version: VerifiedRecord[MaterializationRecord] | None
) -> DataSummary:
    if version is None or version.header.governance is None:
        return DataSummary("", (), (), (), is_known=False)
    names: Sequence[str] = version.body.content.columns
    if not names and (permitted := find_permitted_partition(version.body, core.holdings.get)):
        names = permitted.list_allowed_columns()
    return summarize_data(governance, version.body.asset, version.header.governance, names)


def describe_data(batches: Sequence[DataSummary], unknown: str = "") -> Iterator[str]:
    """Lines on each of few assets, or on many together. `unknown` is the line for versions without columns."""
    of_asset: defaultdict[str, list[DataSummary]] = defaultdict(list)
    for batch in batches:
        of_asset[batch.asset].append(batch)
    for some in of_asset.values() if len(of_asset) <= words.ASSETS_MAX else [batches]:
        unnamed = ["Data whose name is unknown to your node" for data in some if not data.asset]
        named = words.join_items([words.format_assets(data.asset for data in some if data.asset), *unnamed])
        owners = words.join_items(sorted({owner for data in some for owner in data.owners}))
        classes = words.join_items(
            map(words.mark_name, sorted({name for data in some for name in data.classes}))
        )
        yield f"{named}: {classes or 'unclassified'} data owned by {owners or 'unknown members'}."
        alike = defaultdict[tuple[bool, str], list[DataSummary]](list)
        for data in sorted(some, key=lambda data: not data.is_known):
            alike[data.is_known, data.limit if data.is_known else data.limit or unknown].append(data)
        for (is_known, line), part in alike.items():
            which = (
                f"For {words.format_assets(e.asset for e in part if e.asset) or 'some of the data'}: "
                if len(alike) > 1
                else ""
            )
            if line:
                yield which + line
            yield from _describe_columns(part, "" if is_known else " that may be present")


def _describe_columns(some: Sequence[DataSummary], perhaps: str) -> Iterator[str]:
    """A line for each class of columns, so that many columns without a class push no classed one out of the row."""
    of_class: defaultdict[str, list[str]] = defaultdict(list)
    replaced, guessed = dict[str, bool](), list[str]()
    is_one_output = len({data.asset for data in some}) == 1 and some[0].limit == _ONLY_THESE
    most = LISTED_MAX if is_one_output else words.NAMED_MAX
    for data in some:
        unclassed = {unescape_column_name(column): column for column, name in data.columns if not name}
        guessed += (unclassed[column] for column in list_possibly_personal_columns(data.asset, unclassed))
        for column, name in data.columns:
            of_class[name] += [column] if column else []
            replaced[column] = replaced.get(column, True) and column in data.replaced
    for name in sorted(of_class, key=lambda name: (not name, name)):
        others = "Unclassified columns" if len(of_class) > 1 else "Columns"
        marked = (words.format_columns([c]) + (" (masked)" if replaced[c] else "") for c in of_class[name])
        shown = words.join_items(marked, most)
        yield f"{f'{words.mark_name(name)} columns' if name else others}{perhaps}: {shown or 'names unknown'}."
    if guessed := [column for column in guessed if not replaced[column]]:
        yield (
            "These columns are unclassified, but their names suggest personal data:"
            f" {words.format_columns(guessed)}."
        )
