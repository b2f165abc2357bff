"""Propagates column classes from a step's inputs to its output.

An output column inherits classes from input columns with the same name, and from any input columns that the intent
declares it to be derived from. It also keeps the class that a policy assigns to it. Rules evaluate the column once for
each class, so inheritance can only cause more to be withheld.

A column doesn't inherit a class in either of these cases:

- The output's policy entry lists the column in its `columns` setting.
- The input's owners have waived its column classes.

An entry can also assign classes by wildcard, in its `column_classes` setting. Those classes are treated as inherited.

This module uses the following terms:

- *label*: a class, paired with the asset in which it was assigned.
- *key*: a short hash of a column's name.
- *listing*: the `columns` setting of an asset's policy entries, which matches exact names.
- *patterns*: the `column_classes` setting. The specification calls them *name patterns*.

Spec: docs/spec/lineage.md section 6.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Final, TypeAlias

from comity.attestation.authority.findings import Finding, refuse
from comity.attestation.evaluation.claims import list_permitted_groups
from comity.attestation.evaluation.crossing import CrossingSource
from comity.attestation.evaluation.evaluation_context import CompiledPolicy, EvaluationContext, Governance
from comity.attestation.evaluation.lineage import ParentOutput, VerifiedInput
from comity.attestation.evaluation.owners import (
    SourceVersion,
    find_applicable_transitions,
    find_class_waivers,
)
from comity.attestation.policy.engine import ColumnFacts
from comity.attestation.policy.obligation_columns import find_unmaskable_copy
from comity.protocol.bodies.execution import Intent, MaterializationRecord, PartitionGroup, Permit
from comity.protocol.bodies.governance import AssetRule
from comity.protocol.bodies.outcome import Outcome, convert_ranges_to_indices
from comity.protocol.decision_inputs.column_classes import (
    PLAIN,
    ClassifiedColumns,
    compute_column_key,
    compute_exemption_key,
    compute_matching_keys,
    compute_policy_column_key,
    get_withheld_classes,
    list_name_and_wildcard_keys,
)
from comity.protocol.decision_inputs.editions import Edition
from comity.protocol.limits import COLUMN_CLASSES_BYTES_MAX, STATE_ENTRIES_MAX, VOTE_BYTES_MAX
from comity.protocol.serialization.encoding import encode
from comity.protocol.serialization.identifiers import sha256
from comity.protocol.serialization.verified import AnyRecord

ALL_COLUMNS_KEY: Final = b""
"""A sentinel key meaning that every column has the class. No column name hashes to this key."""
INLINE_LISTING_KEYS_MAX: Final = 32
"""The number of column keys above which a governance state may refer to a policy's column list by its digest. Fewer
keys take no more space than the digest and the origin asset.
"""
SHOWN_NAME_CHARS_MAX: Final = 60
"""The length to which a cause shortens a column name that is too long for a parameter."""
CACHED_LISTINGS_MAX: Final = 1_024
"""The number of policy entries whose column keys are cached, which is as many as one policy can have."""

Label: TypeAlias = tuple[str, str]
"""A column class and the asset in which it was assigned. The asset is empty if it didn't fit in a governance state."""
ColumnsByLabel: TypeAlias = defaultdict[Label, set[bytes]]
"""A mapping from each (class, origin asset) label to the keys (name hashes) of the columns that have that label."""


@dataclass(frozen=True, slots=True)
class InheritedClasses:
    """The extra classes of an output's columns, such as those inherited from the step's inputs.

    They apply in addition to the classes that policies assign by exact column name.
    """

    keys_by_label: Mapping[Label, set[bytes]] = field(default_factory=dict[Label, set[bytes]])
    columns: Mapping[str, tuple[Label, ...]] = field(default_factory=dict[str, tuple[Label, ...]])
    """The labels of each declared column that has any. If no columns are declared, the labels are in `keys_by_label`.
    """
    recorded: Mapping[str, tuple[Label, ...]] | None = None
    """The labels to record for each permitted column, if export settings remove some of the labels in `columns`."""
    withheld_labels: Mapping[str, tuple[Label, ...]] = field(default_factory=dict[str, tuple[Label, ...]])
    """The `personal` labels that cause an export to withhold an allowlisted column. They let a step report the reason.
    """

    def build_undeclared_column_facts(self, purpose_columns: frozenset[str]) -> tuple[ColumnFacts, ...]:
        """Return placeholder columns, so that column rules can be evaluated for an output that declares no columns.

        Each placeholder is unnamed, and represents the columns that inherit one particular class.

        Args:
            purpose_columns: the columns that the policy lists as needed for the intent's purpose.
        """
        purpose_keys = (
            {compute_column_key(name) for name in purpose_columns} if self.keys_by_label else set[bytes]()
        )
        placeholders: list[ColumnFacts] = []
        for label, keys in sorted(self.keys_by_label.items()):
            named_values = (
                [False, True] if ALL_COLUMNS_KEY in keys else sorted({key in purpose_keys for key in keys})
            )
            placeholders.extend(
                ColumnFacts("", named=named, inherited_classes=(label,)) for named in named_values
            )
        return tuple(placeholders)


def propagate_column_classes(
    context: EvaluationContext,
    group: PartitionGroup,
    sources: Sequence[SourceVersion],
    dependency_records: Mapping[bytes, AnyRecord],
) -> InheritedClasses:
    """Return the column classes that an output inherits from its inputs or gets from its own definition.

    A column inherits from input columns with the same name (case-insensitive), and from any input columns that the
    intent declares it to be derived from. There are two exceptions:

    - An input passes on nothing if all of its owners have waived its column classes for this output.
    - A policy can override an inherited class by listing a declared column in the output's entry. The override applies
      only if every policy that may have assigned the class does so.

    The result is empty before version 3 of the evaluation rules.
    """
    governance = context.governance
    if governance.edition < Edition.THIRD:
        return InheritedClasses()
    transitions = find_applicable_transitions(
        group.asset,
        context.intent.body.purpose,
        dependency_records,
        governance.epoch,
        context.vote_request.body.t,
    )
    released = find_class_waivers(transitions, governance.edition)
    is_without_columns = group.listed and not group.columns
    output_patterns: ColumnsByLabel = (
        defaultdict(set) if is_without_columns else get_pattern_column_classes(governance, group.asset)
    )
    unreleased = [source for source in sources if not released.issuperset(source.state.owners)]
    input_labels = collect_input_column_classes(governance, unreleased, dependency_records, output_patterns)
    _merge_labels_into(input_labels, output_patterns)
    if group.columns:
        return InheritedClasses(columns=compute_declared_column_labels(governance, group, input_labels))
    source_keys, noted_labels = _read_column_notes(governance, group)
    labels = _group_labels_by_key(input_labels)
    for key, origin_keys in source_keys.items():
        for label in _collect_labels_for_keys(labels, (ALL_COLUMNS_KEY, *origin_keys)):
            input_labels[label].add(key)
    # A governance state may merge the labels of one class, so a column is exempt only if nothing else gives it that
    # class.
    others = [
        *noted_labels.items(),
        *((label, keys) for label, keys in input_labels.items() if label not in output_patterns),
    ]
    for name in list_exempt_columns(governance, group.asset):
        classes = {
            label[0]
            for label, keys in others
            if not keys.isdisjoint({ALL_COLUMNS_KEY, *compute_matching_keys(name)})
        }
        for label in (label for label in output_patterns if label[0] not in classes):
            input_labels[label].add(compute_exemption_key(group.asset, name))
    _merge_labels_into(input_labels, noted_labels)
    return InheritedClasses(keys_by_label=input_labels)


def list_exempt_columns(governance: Governance, asset: str) -> list[str]:
    """Return the columns of `asset` that are exempt from the classes that policies assign by name pattern.

    A policy defines such patterns in its `column_classes` setting. A column is exempt if every policy that has patterns
    for the asset also declares that column `plain` (unclassified) in the same setting.
    """
    if governance.edition < Edition.FIFTH:
        return []
    rules = (
        bundle.find_asset_rule(asset)
        for bundle in governance.policies
        if _group_pattern_keys_by_class(bundle, asset)
    )
    plain = [{c.name for c in rule.column_classes if c.column_class == PLAIN} for rule in rules if rule]
    return sorted(plain[0].intersection(*plain)) if plain else []


def _get_inheritance_keys(governance: Governance, name: str) -> frozenset[bytes]:
    """Return the name hashes used to match the column `name` with input columns whose classes it inherits."""
    return (
        compute_matching_keys(name)
        if governance.edition >= Edition.FOURTH
        else frozenset((compute_column_key(name),))
    )


def _read_column_notes(
    governance: Governance, group: PartitionGroup
) -> tuple[Mapping[bytes, set[bytes]], ColumnsByLabel]:
    """Return the input columns that each column is declared to be derived from, and the classes that it is given."""
    source_keys = defaultdict[bytes, set[bytes]](set)
    noted_labels: ColumnsByLabel = defaultdict(set)
    for note in group.column_notes:
        source_keys[compute_column_key(note.name)].update(
            *(_get_inheritance_keys(governance, column) for column in note.sources)
        )
        for name in set(note.classes) - {PLAIN}:
            noted_labels[name, group.asset].add(compute_column_key(note.name))
    return source_keys, noted_labels


def compute_declared_column_labels(
    governance: Governance, group: PartitionGroup, input_labels: ColumnsByLabel
) -> dict[str, tuple[Label, ...]]:
    """Return the classes of each column that an output declares, as (class, asset where it was assigned) pairs.

    A column gets the classes that the intent specifies for it. It also inherits classes from input columns with the
    same name, and from any input columns that the intent declares it to be derived from.

    A policy can override an inherited class by listing the column in the output's entry. The override applies only if
    every policy that may have assigned the class does so.

    Later versions of the evaluation rules add to this:

    - From version 4 on, names also match by wildcard, and after removing a suffix that a join added.
    - From version 5 on, a column can be exempt from the name patterns in the output's `column_classes` settings. All of
      those settings must declare the column `plain` (unclassified).
    """
    source_keys, noted_labels = _read_column_notes(governance, group)
    own_listing = get_listed_column_classes(governance, group.asset)
    if not (input_labels or noted_labels or own_listing):
        return {}
    rules = [bundle.find_asset_rule(group.asset) for bundle in governance.policies]
    listed = [{column.name for column in rule.columns} if rule is not None else set[str]() for rule in rules]
    # One policy must not remove a class that another policy assigned.
    assigning_listings: dict[Label, list[set[str]]] = {}
    for input_label in input_labels:
        assigning_listings[input_label] = [
            names
            for names, bundle in zip(listed, governance.policies, strict=True)
            if may_have_assigned_class(bundle, input_label)
        ]
    inherited = _group_labels_by_key(input_labels)
    added = _group_labels_by_key(noted_labels)
    case_insensitive_labels = _group_labels_by_key(own_listing)
    by_column: dict[str, tuple[Label, ...]] = {}
    exempt = set(map(compute_column_key, list_exempt_columns(governance, group.asset)))
    pattern_labels = get_pattern_column_classes(governance, group.asset)
    for name in group.columns:
        key = compute_column_key(name)
        inheritance_keys = _get_inheritance_keys(governance, name)
        origin_keys = (ALL_COLUMNS_KEY, *inheritance_keys, *source_keys.get(key, ()))
        labels = _collect_labels_for_keys(inherited, origin_keys)
        if key in exempt:
            labels.difference_update(pattern_labels)
        if any(name in names for names in listed):
            labels = {
                label for label in labels if any(name not in names for names in assigning_listings[label])
            }
        else:
            labels.update(case_insensitive_labels[key])
        if labels := labels.union(added[key]):
            by_column[name] = tuple(sorted(labels))
    return by_column


def _collect_labels_for_keys(
    labels_by_key: defaultdict[bytes, list[Label]], keys: Iterable[bytes]
) -> set[Label]:
    return {label for key in keys for label in labels_by_key[key]}


def _group_labels_by_key(keys_by_label: ColumnsByLabel) -> defaultdict[bytes, list[Label]]:
    labels = defaultdict[bytes, list[Label]](list)
    for label, keys in keys_by_label.items():
        for key in keys:
            labels[key].append(label)
    return labels


def may_have_assigned_class(bundle: CompiledPolicy, label: Label) -> bool:
    """Check whether a policy may have assigned the column class in `label`.

    This is true if the policy classifies any columns of the label's origin asset, or if the origin is unknown.
    """
    rule = bundle.find_asset_rule(label[1]) if label[1] else None
    return not label[1] or (
        rule is not None and bool(rule.columns or _group_pattern_keys_by_class(bundle, label[1]))
    )


def find_plain_column_keys(governance: Governance, asset: str, label: Label) -> set[bytes]:
    """Return name hashes for the columns of `asset` that the policies agree to exempt from one class.

    `label` is a pair: the class, and the asset in which it was assigned. A policy exempts a column by declaring it
    `plain` (unclassified) by name. At least one policy must do so, and so must every policy that may have assigned the
    class.
    """

    def get_plain_keys(bundle: CompiledPolicy) -> set[bytes]:
        rule = bundle.find_asset_rule(asset)
        columns = rule.list_column_classes() if rule else ()
        return {compute_column_key(column.name) for column in columns if column.column_class == PLAIN}

    plain = set[bytes]().union(*map(get_plain_keys, governance.policies))
    return plain.intersection(
        *(get_plain_keys(bundle) for bundle in governance.policies if may_have_assigned_class(bundle, label))
    )


def collect_input_column_classes(
    governance: Governance,
    sources: Iterable[SourceVersion],
    dependency_records: Mapping[bytes, AnyRecord],
    output_patterns: Mapping[Label, set[bytes]] | None = None,
) -> ColumnsByLabel:
    """Return the column classes that a step's inputs (`sources`) pass on to an output.

    An input version passes on the classes in its record, plus those that the current policies assign to its asset.
    Classes of columns that the version doesn't have are dropped. The version's columns are taken from its permit if
    possible, and otherwise from its materialization record. If neither lists any columns, no class is dropped.

    An input can also be an earlier output of the same step. It then doesn't pass on any class that its obligations
    require it to withhold.

    Args:
        output_patterns: the column name patterns by which the output's policy entry assigns classes (`column_classes`).
            Each input column that matches a pattern is listed individually in the result, so that the output's record
            shows which columns a wildcard withheld.
    """
    input_labels: ColumnsByLabel = defaultdict(set)
    seen: set[object] = set()
    for source in sources:
        version = source.actuation.body if isinstance(source, VerifiedInput) else None
        version_key = version and (version.permit, version.asset, version.content.columns)
        source_key = (source.state.column_classes, version_key)
        if source_key in seen and version is not None:
            continue
        seen.add(source_key)
        keys_by_label = unpack_column_classes(governance, source.state.column_classes)
        if isinstance(source, ParentOutput):
            withheld_classes = get_withheld_classes(source.outcome.obligations)
            keys_by_label = defaultdict(
                set, {k: keys for k, keys in keys_by_label.items() if k[0] not in withheld_classes}
            )
        elif isinstance(source, CrossingSource):
            _merge_labels_into(
                keys_by_label, get_policy_column_classes(governance, source.asset) if source.is_named else {}
            )
        elif version is not None and version.permit in dependency_records:
            # The version may predate its asset's policy entry or this protocol edition.
            _merge_labels_into(keys_by_label, get_listed_column_classes(governance, version.asset))
            pattern_labels = get_pattern_column_classes(governance, version.asset)
            declared = (
                _get_permitted_columns(version, dependency_records)
                if keys_by_label or pattern_labels or output_patterns
                else set[str]()
            )
            names = declared or version.content.columns
            if keys_by_label and names:
                _narrow_to_present_columns(
                    governance, keys_by_label, version.asset, names, is_declared=bool(declared)
                )
            _merge_labels_into(
                keys_by_label,
                _match_column_patterns(governance, pattern_labels, names, version.asset)
                if names
                else pattern_labels,
            )
            _merge_labels_into(
                keys_by_label, _match_column_patterns(governance, output_patterns or {}, names)
            )
        _merge_labels_into(input_labels, keys_by_label)
    return input_labels


def _narrow_to_present_columns(
    governance: Governance,
    keys_by_label: ColumnsByLabel,
    asset: str,
    names: Collection[str],
    *,
    is_declared: bool,
) -> None:
    """Limit a version's column classes to the columns that the version actually has, which are given in `names`.

    `keys_by_label` maps each (class, origin asset) pair to hashes of column names, and is updated in place.
    """
    is_fifth = governance.edition >= Edition.FIFTH
    present_keys = {compute_column_key(name) for name in names}
    # If the columns were declared, each was already evaluated under its own name when the state was built.
    is_open = not is_declared and governance.edition >= Edition.FOURTH
    keys_by_column = (
        {compute_column_key(name): compute_matching_keys(name) for name in names} if is_open else {}
    )
    exempting = {compute_exemption_key(asset, name): compute_column_key(name) for name in names if is_fifth}
    for keys in keys_by_label.values():
        exempt = {exempting[key] for key in keys & exempting.keys()}
        keys.update(
            [key for key, matching_keys in keys_by_column.items() if not keys.isdisjoint(matching_keys)]
        )
        keys.update(present_keys if ALL_COLUMNS_KEY in keys else ())
        keys.intersection_update(present_keys - exempt)


def _match_column_patterns(
    governance: Governance,
    pattern_labels: Mapping[Label, set[bytes]],
    names: Collection[str],
    asset: str = "",
) -> dict[Label, set[bytes]]:
    """Find the columns in `names` that get a class from a name pattern in a policy's `column_classes` setting.

    Return a mapping from each (class, asset where it was assigned) pair to the hashes of the matching names.

    Args:
        asset: the asset that has these columns, if its exemptions should apply. A column is exempt if all policies with
            patterns for this asset list the column by exact name, or if they all declare it `plain` (unclassified).
    """
    listed: list[set[str]] = []
    exempt: set[bytes] = set()
    if pattern_labels and asset:
        for bundle in governance.policies:
            if not _group_pattern_keys_by_class(bundle, asset):
                continue
            rule = bundle.find_asset_rule(asset)
            if rule:
                listed.append({entry.name for entry in rule.columns})
        exempt = set(map(compute_column_key, list_exempt_columns(governance, asset)))
    listed_by_all = listed[0].intersection(*listed) if listed else set[str]()
    matches: dict[Label, set[bytes]] = {}
    for label, keys in pattern_labels.items():
        matching = [
            name for name in names if name not in listed_by_all and keys & compute_matching_keys(name)
        ]
        matches[label] = set(map(compute_column_key, matching)) - exempt
    return matches


def _get_permitted_columns(
    version: MaterializationRecord, dependency_records: Mapping[bytes, AnyRecord]
) -> set[str]:
    """Return the declared columns that a version's permit allows for its asset.

    The result is empty if any of the asset's permitted partition groups declares no columns.
    """
    intent = dependency_records[version.intent].as_type(Intent).body
    permit = dependency_records[version.permit].as_type(Permit).body
    of_asset = [
        part for part in list_permitted_groups(intent, permit.claims) if part.group.asset == version.asset
    ]
    if not all(part.group.columns for part in of_asset):
        return set()
    return {name for part in of_asset for name in part.list_allowed_columns()}


def _merge_labels_into(keys_by_label: ColumnsByLabel, more: Mapping[Label, set[bytes]]) -> None:
    for label, keys in more.items():
        if keys:
            keys_by_label[label] |= keys


def get_listed_column_classes(governance: Governance, asset: str) -> ColumnsByLabel:
    """Return the classes that the policies assign to columns of `asset` by exact name (the `columns` setting)."""
    keys_by_label: ColumnsByLabel = defaultdict(set)
    for bundle in governance.policies:
        rule = bundle.find_asset_rule(asset)
        if rule is not None:
            for name, keys in _group_listed_keys_by_class(rule).items():
                keys_by_label[name, asset] |= keys
    return keys_by_label


@lru_cache(maxsize=CACHED_LISTINGS_MAX)
def _group_listed_keys_by_class(rule: AssetRule) -> Mapping[str, set[bytes]]:
    by_class = defaultdict[str, set[bytes]](set)
    for column in rule.columns:
        if column.column_class != PLAIN:
            by_class[column.column_class].add(compute_column_key(column.name))
    return by_class


def get_pattern_column_classes(governance: Governance, asset: str) -> ColumnsByLabel:
    """Return the classes that the policies assign to columns of `asset` by name pattern (`column_classes`).

    Each class maps to a set of hashes. A hash represents either one column's name or a wildcard pattern.
    """
    keys_by_label: ColumnsByLabel = defaultdict(set)
    for bundle in governance.policies:
        for name, keys in _group_pattern_keys_by_class(bundle, asset).items():
            keys_by_label[name, asset] |= keys
    return keys_by_label


def _group_pattern_keys_by_class(bundle: CompiledPolicy, asset: str) -> Mapping[str, set[bytes]]:
    rule = bundle.find_asset_rule(asset) if bundle.edition >= Edition.FOURTH else None
    by_class = defaultdict[str, set[bytes]](set)
    if rule is not None:
        for column in rule.column_classes:
            if column.column_class != PLAIN:
                by_class[column.column_class].add(compute_policy_column_key(column.name))
    return by_class


def get_policy_column_classes(governance: Governance, asset: str) -> ColumnsByLabel:
    """Return all classes that the policies assign to columns of `asset`, whether by exact name or by pattern."""
    keys_by_label = get_listed_column_classes(governance, asset)
    _merge_labels_into(keys_by_label, get_pattern_column_classes(governance, asset))
    return keys_by_label


def unpack_column_classes(governance: Governance, entries: Iterable[ClassifiedColumns]) -> ColumnsByLabel:
    """Decode a version's recorded column classes into a mapping from (class, origin asset) to column name hashes.

    To save space, a recorded class may refer to a policy's column list by digest. If the policies no longer contain
    that list, every column gets the class.
    """
    keys_by_label: ColumnsByLabel = defaultdict(set)
    for entry in entries:
        label = (entry.column_class, entry.origin or "")
        keys_by_label[label] |= entry.to_key_set() | ({ALL_COLUMNS_KEY} if entry.every else set())
        if entry.listing is not None:
            keys = get_listed_column_classes(governance, label[1])[label] if label[1] else set[bytes]()
            keys_by_label[label] |= keys if sha256(_join_keys(keys)) == entry.listing else {ALL_COLUMNS_KEY}
    return keys_by_label


def get_column_labels(
    governance: Governance,
    entries: Iterable[ClassifiedColumns],
    columns: Iterable[str],
    asset: str = "",
    *,
    state_asset: str = "",
) -> dict[str, tuple[Label, ...]]:
    """Return the classes of each of `columns`, as (class, asset where it was assigned) pairs.

    A policy can assign classes by name pattern (`column_classes`), and can exempt columns from a class. Exemptions
    apply only if `asset` or `state_asset` is given.

    Args:
        entries: the column classes that are recorded for a version.
        asset: the version's asset. Pass it to add the classes from the policies' patterns and to apply exemptions.
        state_asset: the version's asset. Pass it instead of `asset` to apply only the exemptions recorded in `entries`,
            without adding classes from patterns.
    """
    state_labels = _group_labels_by_key(unpack_column_classes(governance, entries))
    pattern_labels = _group_labels_by_key(
        get_pattern_column_classes(governance, asset) if asset else defaultdict(set)
    )
    exempt = set(map(compute_column_key, list_exempt_columns(governance, asset) if asset else ()))

    def collect_labels(name: str) -> set[Label]:
        keys = (ALL_COLUMNS_KEY, *list_name_and_wildcard_keys(name))
        column_labels = _collect_labels_for_keys(state_labels, keys).difference(
            state_labels[compute_exemption_key(asset or state_asset, name)]
        )
        return (
            column_labels
            if compute_column_key(name) in exempt
            else column_labels.union(*(pattern_labels[key] for key in keys))
        )

    return {
        name: tuple(sorted(collect_labels(name))) if state_labels or pattern_labels else ()
        for name in columns
    }


def _build_output_class_entries(
    context: EvaluationContext, group: PartitionGroup, inherited_classes: InheritedClasses, outcome: Outcome
) -> tuple[ClassifiedColumns, ...]:
    """Return the column classes to record for an output, in their encoded form.

    Declared columns that the permit withholds are normally omitted. The exception is an allowlisted column that an
    export withholds because it is `personal`. That class is recorded, as listed in `inherited_classes.withheld_labels`.
    """
    governance = context.governance
    permitted_columns = [group.columns[i] for i in convert_ranges_to_indices(outcome.extent.columns)]
    keys_by_label = get_listed_column_classes(governance, group.asset)
    for keys in keys_by_label.values():
        keys.intersection_update(map(compute_column_key, permitted_columns))
    _merge_labels_into(keys_by_label, inherited_classes.keys_by_label)
    recorded = inherited_classes.columns if inherited_classes.recorded is None else inherited_classes.recorded
    for name, labels in (
        *((name, recorded.get(name, ())) for name in permitted_columns),
        *inherited_classes.withheld_labels.items(),
    ):
        for label in labels:
            keys_by_label[label].add(compute_column_key(name))
    # Half of a vote's size is reserved for column classes, and is shared among the intent's outputs.
    return pack_column_classes(
        governance, keys_by_label, VOTE_BYTES_MAX // 2 // len(context.intent.body.classes)
    )


def pack_column_classes(
    governance: Governance,
    keys_by_label: Mapping[Label, set[bytes]],
    budget_bytes: int = COLUMN_CLASSES_BYTES_MAX,
) -> tuple[ClassifiedColumns, ...]:
    """Encode column classes for storage in a record, reducing their precision if they are too large.

    The encoding lists each class with its columns. These reductions are tried in order, and none removes a class from a
    column:

    1. If the encoding exceeds `budget_bytes`, omit the asset that each class came from.
    2. If it still exceeds the record's own size limit, replace each long column list with a digest, provided that a
       policy contains the same list.
    3. As a last resort, drop the longest column lists, and mark their classes as applying to every column.

    The result can still be too large if there are more classes than a record can store.
    """
    remaining = {label: keys for label, keys in keys_by_label.items() if keys}
    entries = _build_state_entries(remaining, {})
    if _fits_in_state(entries, min(budget_bytes, COLUMN_CLASSES_BYTES_MAX)):
        return entries
    listing_digests: dict[Label, bytes] = {}
    for label in _sort_labels_by_size(remaining):
        if _fits_in_state(
            _build_state_entries(_merge_labels_by_class(remaining, listing_digests), listing_digests)
        ):
            break
        listed_keys = get_listed_column_classes(governance, label[1])[label] if label[1] else set[bytes]()
        if len(remaining[label] & listed_keys) > INLINE_LISTING_KEYS_MAX:
            listing_digests[label], remaining[label] = (
                sha256(_join_keys(listed_keys)),
                remaining[label] - listed_keys,
            )
    remaining = _merge_labels_by_class(remaining, listing_digests)
    for label in _sort_labels_by_size(remaining):
        if _fits_in_state(_build_state_entries(remaining, listing_digests)):
            break
        remaining[label] = {ALL_COLUMNS_KEY}
    return _build_state_entries(remaining, listing_digests)


def _sort_labels_by_size(keys_by_label: Mapping[Label, set[bytes]]) -> list[Label]:
    return sorted(keys_by_label, key=lambda label: (-len(keys_by_label[label]), label))[:STATE_ENTRIES_MAX]


def _merge_labels_by_class(
    keys_by_label: Mapping[Label, set[bytes]], listing_digests: Mapping[Label, bytes]
) -> dict[Label, set[bytes]]:
    """Merge the column sets that have the same class but come from different assets, to save space.

    Each set is keyed by a (class, origin asset) pair. A merged set has no origin asset. A set is never merged if its
    key is in `listing_digests`, which means that a digest has replaced its list of columns.
    """
    origins = Counter(label[0] for label in keys_by_label if label not in listing_digests)
    merged: ColumnsByLabel = defaultdict(set)
    for label, keys in keys_by_label.items():
        merged[label if label in listing_digests or origins[label[0]] == 1 else (label[0], "")] |= keys
    return merged


def _build_state_entries(
    keys_by_label: Mapping[Label, set[bytes]], listing_digests: Mapping[Label, bytes]
) -> tuple[ClassifiedColumns, ...]:
    return tuple(
        ClassifiedColumns(name, origin or None, every=True)
        if ALL_COLUMNS_KEY in keys
        else ClassifiedColumns(name, origin or None, _join_keys(keys), listing_digests.get((name, origin)))
        for (name, origin), keys in sorted(keys_by_label.items())
    )


def _join_keys(keys: Iterable[bytes]) -> bytes:
    return b"".join(sorted(keys))


def _fits_in_state(entries: Sequence[ClassifiedColumns], bytes_max: int = COLUMN_CLASSES_BYTES_MAX) -> bool:
    return len(entries) <= STATE_ENTRIES_MAX and sum(len(encode(entry)) for entry in entries) <= bytes_max


def compute_classes_to_record(
    context: EvaluationContext, group: PartitionGroup, inherited_classes: InheritedClasses, outcome: Outcome
) -> tuple[tuple[ClassifiedColumns, ...], Finding | None]:
    """Return the column classes to record for an output, and a refusal if a record can't represent them.

    From edition 7 on, a copy of a masked column is also refused if no obligation can list the copy's name.
    """
    if context.governance.edition < Edition.THIRD:
        return (), None
    entries = _build_output_class_entries(context, group, inherited_classes, outcome)
    if not _fits_in_state(entries):
        return (), refuse("classes_many", classes_max=STATE_ENTRIES_MAX)
    withheld = get_withheld_classes(outcome.obligations)
    if any(entry.column_class in withheld and (entry.every or entry.listing) for entry in entries):
        # The state wouldn't show which columns the output must not contain.
        return entries, refuse("columns_undeclared", asset=group.asset)
    if context.governance.edition >= Edition.SEVENTH and (
        copy := find_unmaskable_copy(outcome, group.column_notes)
    ):
        return entries, refuse("column_not_permitted", asset=group.asset, column=copy[:SHOWN_NAME_CHARS_MAX])
    return entries, None
