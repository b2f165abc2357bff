"""Classes follow a column from the inputs into the output: by its name, and by the sources that the intent names.

A class that follows is added to the class that a policy gives the column. Rules judge the column once for each class,
so following only withholds more. A class ends if a policy's entry lists the column, or the owners release the output.
The `column_classes` of the output's own entry count as if an input had brought them.

An asset's *listing* is the `columns` of its entries, by exact name. Its *naming* is their `column_classes`.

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
from comity.attestation.evaluation.owners import SourceVersion, find_applicable_transitions
from comity.attestation.policy.engine import ColumnFacts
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
"""Among the keys of a class: every column has the class. No name has this key."""
INLINE_LISTING_KEYS_MAX: Final = 32
"""A listing stands for more keys than these. Fewer keys take no more room than its digest and origin."""
CACHED_LISTINGS_MAX: Final = 1_024
"""Entries of policies whose keys are cached: as many as one policy has."""

Label: TypeAlias = tuple[str, str]
"""A class, and the asset in which it was given. The asset is empty if a state had no room for it."""
ColumnsByLabel: TypeAlias = defaultdict[Label, set[bytes]]
"""The keys of the columns that have each label."""


@dataclass(frozen=True, slots=True)
class InheritedClasses:
    """The classes that the columns of one output have beyond those that the policies list under their exact names."""

    keys_by_label: Mapping[Label, set[bytes]] = field(default_factory=dict[Label, set[bytes]])
    columns: Mapping[str, tuple[Label, ...]] = field(default_factory=dict[str, tuple[Label, ...]])
    """The labels of each declared column that has some. If no column is declared, `classed` has the labels."""
    recorded: Mapping[str, tuple[Label, ...]] | None = None
    """The labels that the state gives to each permitted column, if an export's lines end some of `columns`."""
    withheld_labels: Mapping[str, tuple[Label, ...]] = field(default_factory=dict[str, tuple[Label, ...]])
    """The personal labels for which an export withholds a listed column. With them, a step can say why."""

    def build_undeclared_column_facts(self, purpose_columns: frozenset[str]) -> tuple[ColumnFacts, ...]:
        """The kinds of classed columns of an output that declares none. `needed` are the purpose's columns."""
        purpose_keys = (
            {compute_column_key(name) for name in purpose_columns} if self.keys_by_label else set[bytes]()
        )
        return tuple(
            ColumnFacts("", named=is_purpose_column, inherited_classes=(label,))
            for label, keys in sorted(self.keys_by_label.items())
            for is_purpose_column in (
                (False, True) if ALL_COLUMNS_KEY in keys else sorted({key in purpose_keys for key in keys})
            )
        )


def propagate_column_classes(
    context: EvaluationContext,
    group: PartitionGroup,
    sources: Sequence[SourceVersion],
    dependency_records: Mapping[bytes, AnyRecord],
) -> InheritedClasses:
    """The classes that follow into an output, and those that its own definition adds. None before the third edition.

    Columns inherit by name in any letter case, and from the sources in their notes. An input passes on nothing if all
    its owners have released this output. A declared column loses a class if each policy that may have given it lists
    it.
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
    released = {record.member for record in transitions if record.body.type == "release"}
    is_without_columns = group.listed and not group.columns
    output_patterns: ColumnsByLabel = (
        defaultdict(set) if is_without_columns else get_pattern_column_classes(governance, group.asset)
    )
    unreleased = [source for source in sources if not released.issuperset(source.state.owners)]
    input_labels = collect_input_column_classes(governance, unreleased, dependency_records, output_patterns)
    _merge_labels_into(input_labels, output_patterns)
    source_keys = defaultdict[bytes, set[bytes]](set)
    noted_labels: ColumnsByLabel = defaultdict(set)
    for note in group.column_notes:
        source_keys[compute_column_key(note.name)].update(
            *(_get_inheritance_keys(governance, column) for column in note.sources)
        )
        for name in set(note.classes) - {PLAIN}:
            noted_labels[name, group.asset].add(compute_column_key(note.name))
    if group.columns:
        return InheritedClasses(
            columns=_compute_declared_column_labels(
                governance, group, input_labels, source_keys, noted_labels
            )
        )
    labels = _group_labels_by_key(input_labels)
    for key, origin_keys in source_keys.items():
        for label in {label for origin in (ALL_COLUMNS_KEY, *origin_keys) for label in labels[origin]}:
            input_labels[label].add(key)
    # A state may merge the labels of one class. So a name is exempt only if nothing else gives it that class.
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
    """The columns that an asset's naming leaves out: each policy with a naming has them as plain in it."""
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
    """The keys under which a column inherits classes."""
    return (
        compute_matching_keys(name)
        if governance.edition >= Edition.FOURTH
        else frozenset((compute_column_key(name),))
    )


def _compute_declared_column_labels(
    governance: Governance,
    group: PartitionGroup,
    input_labels: ColumnsByLabel,
    source_keys: Mapping[bytes, set[bytes]],
    noted_labels: ColumnsByLabel,
) -> dict[str, tuple[Label, ...]]:
    """The labels that each declared column inherits, by its name or its sources, and those that the intent states.

    A column that a policy lists loses an inherited label if every policy that may have given the label lists it.
    From the fourth edition on, a name also matches without a join's suffix, and by wildcards. From the fifth on, a
    column escapes the asset's own `column_classes` if all policies that have some call it plain there.
    """
    own_listing = get_listed_column_classes(governance, group.asset)
    if not (input_labels or noted_labels or own_listing):
        return {}
    rules = [bundle.find_asset_rule(group.asset) for bundle in governance.policies]
    listed = [{column.name for column in rule.columns} if rule is not None else set[str]() for rule in rules]
    # One policy does not lower a class that another policy has given.
    assigning_listings = {
        label: [
            names
            for names, b in zip(listed, governance.policies, strict=True)
            if may_have_assigned_class(b, label)
        ]
        for label in input_labels
    }
    inherited, added, case_insensitive_labels = (
        _group_labels_by_key(input_labels),
        _group_labels_by_key(noted_labels),
        _group_labels_by_key(own_listing),
    )
    by_column: dict[str, tuple[Label, ...]] = {}
    exempt = set(map(compute_column_key, list_exempt_columns(governance, group.asset)))
    pattern_labels = get_pattern_column_classes(governance, group.asset)
    for name in group.columns:
        key, inheritance_keys = compute_column_key(name), _get_inheritance_keys(governance, name)
        labels = {
            label
            for origin in (ALL_COLUMNS_KEY, *inheritance_keys, *source_keys.get(key, ()))
            for label in inherited[origin]
        }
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


def _group_labels_by_key(keys_by_label: ColumnsByLabel) -> defaultdict[bytes, list[Label]]:
    labels = defaultdict[bytes, list[Label]](list)
    for label, keys in keys_by_label.items():
        for key in keys:
            labels[key].append(label)
    return labels


def may_have_assigned_class(bundle: CompiledPolicy, label: Label) -> bool:
    """Whether a policy may have given a class: it classes columns of the origin, or the origin is not known."""
    rule = bundle.find_asset_rule(label[1]) if label[1] else None
    return not label[1] or (
        rule is not None and bool(rule.columns or _group_pattern_keys_by_class(bundle, label[1]))
    )


def find_plain_column_keys(governance: Governance, asset: str, label: Label) -> set[bytes]:
    """The columns of an asset that a policy calls plain by name, as does each policy that may have given a class."""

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
    """The classes of the columns that the inputs have.

    A version has the classes of its state, and those that the policies now give its asset. They are limited to its
    permitted columns, or else its recorded ones, if any are known. A parent passes on no class that it withholds.

    Args:
        own: the naming of the output. The columns of inputs that it matches get its labels under their own keys, so
            that a state says which of them a wildcard has withheld.
    """
    input_labels: ColumnsByLabel = defaultdict(set)
    seen: set[object] = set()
    is_fifth = governance.edition >= Edition.FIFTH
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
            # The version may be older than the entry of its asset, or than this edition.
            _merge_labels_into(keys_by_label, get_listed_column_classes(governance, version.asset))
            pattern_labels = get_pattern_column_classes(governance, version.asset)
            declared = (
                _get_permitted_columns(version, dependency_records)
                if keys_by_label or pattern_labels or output_patterns
                else set[str]()
            )
            names = declared or version.content.columns
            if keys_by_label and names:
                present_keys = {compute_column_key(name) for name in names}
                # The state of declared columns has judged each by its own name already.
                is_open = not declared and governance.edition >= Edition.FOURTH
                keys_by_column = (
                    {compute_column_key(name): compute_matching_keys(name) for name in names}
                    if is_open
                    else {}
                )
                exempting = {
                    compute_exemption_key(version.asset, name): compute_column_key(name)
                    for name in names
                    if is_fifth
                }
                for keys in keys_by_label.values():
                    exempt = {exempting[key] for key in keys & exempting.keys()}
                    keys.update(
                        [
                            key
                            for key, matching_keys in keys_by_column.items()
                            if not keys.isdisjoint(matching_keys)
                        ]
                    )
                    keys.update(present_keys if ALL_COLUMNS_KEY in keys else ())
                    keys.intersection_update(present_keys - exempt)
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


def _match_column_patterns(
    governance: Governance,
    pattern_labels: Mapping[Label, set[bytes]],
    names: Collection[str],
    asset: str = "",
) -> dict[Label, set[bytes]]:
    """The keys of those of some columns that a naming matches.

    Args:
        asset: if it is given, a column is left out if all policies that name columns of this asset list it,
            or exempt it.
    """
    pattern_policies = (
        b for b in governance.policies if pattern_labels and asset and _group_pattern_keys_by_class(b, asset)
    )
    listed = [
        {entry.name for entry in rule.columns} for b in pattern_policies if (rule := b.find_asset_rule(asset))
    ]
    listed_by_all = listed[0].intersection(*listed) if listed else set[str]()
    exempt = set(
        map(compute_column_key, list_exempt_columns(governance, asset) if pattern_labels and asset else ())
    )
    return {
        label: {
            compute_column_key(name)
            for name in names
            if name not in listed_by_all and keys & compute_matching_keys(name)
        }
        - exempt
        for label, keys in pattern_labels.items()
    }


def _get_permitted_columns(
    version: MaterializationRecord, dependency_records: Mapping[bytes, AnyRecord]
) -> set[str]:
    """The declared columns of a version's asset that its permit allows. Empty if some of the versions declare none."""
    intent, permit = (
        dependency_records[version.intent].as_type(Intent).body,
        dependency_records[version.permit].as_type(Permit).body,
    )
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
    """The classes that the policies list for the columns of an asset."""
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
    """The classes that `column_classes` give to an asset's columns. Some keys are those of wildcards."""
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
    """The listing and the naming of an asset together."""
    keys_by_label = get_listed_column_classes(governance, asset)
    _merge_labels_into(keys_by_label, get_pattern_column_classes(governance, asset))
    return keys_by_label


def unpack_column_classes(governance: Governance, entries: Iterable[ClassifiedColumns]) -> ColumnsByLabel:
    """The classes of a state. If the policies no longer have a listing that it names, every column has that class."""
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
    """The labels that a state gives to each of some columns, and those of the naming of an asset if one is given.

    Args:
        of: the asset of the state, if its naming is not wanted. Without any asset, no column is exempt.
    """
    state_labels = _group_labels_by_key(unpack_column_classes(governance, entries))
    pattern_labels = _group_labels_by_key(
        get_pattern_column_classes(governance, asset) if asset else defaultdict(set)
    )
    exempt = set(map(compute_column_key, list_exempt_columns(governance, asset) if asset else ()))

    def collect_labels(name: str) -> set[Label]:
        keys = (ALL_COLUMNS_KEY, *list_name_and_wildcard_keys(name))
        column_labels = {label for key in keys for label in state_labels[key]}.difference(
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
    """The classes of an output's columns, for its state. Withheld declared ones have only `stopping` ones."""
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
    # Half of a vote is for the classes of columns. The outputs of an intent share it.
    return pack_column_classes(
        governance, keys_by_label, VOTE_BYTES_MAX // 2 // len(context.intent.body.classes)
    )


def pack_column_classes(
    governance: Governance,
    keys_by_label: Mapping[Label, set[bytes]],
    budget_bytes: int = COLUMN_CLASSES_BYTES_MAX,
) -> tuple[ClassifiedColumns, ...]:
    """Classes in the form of a state. If they need too much room, they become less exact, and no column loses a class.

    Beyond `share` bytes, origins are left out. The entries are still too many if a state cannot hold all classes.
    If they then exceed a state's own limit, a digest replaces long lists of columns that a policy has. At last, the
    largest classes are given to every column.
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
    """One label for each class, beside those with a listing. It keeps its origin if it has only one."""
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
    """The classes for the state of an output, and a refusal if a state cannot hold what the outcome needs."""
    if context.governance.edition < Edition.THIRD:
        return (), None
    entries = _build_output_class_entries(context, group, inherited_classes, outcome)
    if not _fits_in_state(entries):
        return (), refuse("classes_many", classes_max=STATE_ENTRIES_MAX)
    withheld = get_withheld_classes(outcome.obligations)
    if any(entry.column_class in withheld and (entry.every or entry.listing) for entry in entries):
        # Nobody could tell from the state which columns the output must not have.
        return entries, refuse("columns_undeclared", asset=group.asset)
    return entries, None
