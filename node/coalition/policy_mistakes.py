"""Detects the policy mistakes that `comity policy publish` rejects.

The mistakes are misspelled classes, and entries or masks that never apply. Each of them would make a policy file
protect less than it appears to.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass
from functools import cache
from itertools import islice
from typing import Final

from comity.attestation.policy.releases import is_class_within
from comity.node.client.class_names import find_similar_class
from comity.node.client.step_schemas import PermittedOutput
from comity.node.coalition.class_typos import (
    ClassUses,
    collect_column_class_uses,
    collect_data_class_uses,
    find_misspelled_classes,
)
from comity.node.coalition.entry_settings import REPLACEMENT_SETTINGS, EntrySetting
from comity.node.coalition.governance_files import PolicySource
from comity.node.coalition.protections import AssetProtections, build_example_asset_ids, get_column_classes
from comity.protocol.bodies.governance import AssetRule, Member, Policy
from comity.protocol.decision_inputs.column_classes import (
    compute_policy_column_key,
    list_name_and_wildcard_keys,
)
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.identifiers import is_pattern_within
from comity.protocol.serialization.name_escaping import escape_column_name, unescape_asset_names
from comity.protocol.serialization.toml_document import suggest_closest_name
from comity.protocol.serialization.toml_values import quote_toml_string

_TYPOS_SHOWN_MAX: Final = 5
"""The maximum number of misspelled classes in one error. A typo that was copied to many entries needs only a few."""


@dataclass(frozen=True, slots=True)
class AssetForecast:
    """A prediction of what a draft policy would permit for an asset that already has a version.

    Attributes:
        columns: the columns of the existing version, plus the columns of that version's inputs.
        permitted: the part of the output that a permit would allow under the draft policy.
    """

    asset: str
    columns: list[str]
    permitted: PermittedOutput
    written: list[str]
    """The columns of the version itself, excluding those of its inputs."""


def require_known_classes(
    source: PolicySource, others: Sequence[Policy], active_policies: Iterable[Policy]
) -> None:
    """Check for unused or misspelled data classes and column classes in a policy file.

    Raises:
        `ConfigError`: if the file assigns a class that no rule or other setting refers to, or a class that looks like a
            misspelling of another.
    """
    policies = (source.policy, *others)
    active = list(active_policies)
    entries = [entry for policy in active for entry in policy.list_entries()]
    data_classes = {entry.data_class for entry in entries}
    column_classes = {column.column_class for entry in entries for column in entry.list_column_classes()}
    data = collect_data_class_uses(source, others)
    data.ruled.update(name for policy in policies for name in _list_sealed_and_released_classes(policy))
    # A name that is already active only causes a warning, because it may be intentional.
    published = data_classes.union(
        column_classes,
        *(policy.closed for policy in active),
        *map(_list_sealed_and_released_classes, active),
        *(entry.classes.values() for policy in active for entry in policy.recognises),
    )
    typos = [typo for typo in find_misspelled_classes(source, others) if typo.name not in published]
    if typos:
        document = source.lines.document
        lines = (f"{document.format_location(typo.key)}: {typo.problem}; {typo.hint}" for typo in typos)
        raise ConfigError(" ".join(islice(lines, _TYPOS_SHOWN_MAX)))
    _require_referenced_classes(source, data, data_classes)
    _require_referenced_classes(source, collect_column_class_uses(source, others), column_classes)


def _list_sealed_and_released_classes(policy: Policy) -> list[str]:
    return [*policy.sealed, *(release.data_class for release in policy.releases)]


def _require_referenced_classes(source: PolicySource, classes: ClassUses, published: Collection[str]) -> None:
    uses = [*classes.selected, *classes.assigned]
    referenced = classes.ruled
    counts = Counter(name.partition("/")[0] for _, name in uses)
    for key, name in (use for use in uses if use[1] not in referenced):
        parent_classes = {known for known in referenced if is_class_within(name, known)}
        is_used = bool(parent_classes) or name in published or counts[name.partition("/")[0]] > 1
        closest = find_similar_class(name, referenced - parent_classes)
        if closest or not is_used:
            known = [closest] if closest else sorted({*referenced, *(other for _, other in uses)} - {name})
            raise source.lines.document.build_error(
                key, f"class {name} is not used by any rule; {suggest_closest_name(name, known)}"
            )


def require_effective_settings(
    source: PolicySource, forecast_assets: Callable[[AssetRule], Sequence[AssetForecast]]
) -> None:
    """Check the settings of a policy's entries, such as `mask`.

    Raises:
        `ConfigError`: if a setting would have no effect.
    """
    require_unshadowed_settings(source)
    entries = source.policy.list_entries()
    classes = {column.column_class for entry in entries for column in entry.list_column_classes()}

    @cache
    def get_dropped_classes(position: int) -> set[str]:
        asset = build_example_asset_ids(entries[position].pattern)[0]
        return AssetProtections.from_rules(source.policy.rules, entries[position], asset, classes).dropped

    for setting in source.lines:
        if setting.verb in REPLACEMENT_SETTINGS:
            assets = forecast_assets(entries[setting.position])
            _require_column_not_dropped(source, setting, assets, get_dropped_classes)


def require_unshadowed_settings(source: PolicySource) -> None:
    """Raise `ConfigError` if a setting never applies, because an earlier entry matches all of its entry's assets."""
    entries = source.policy.list_entries()
    for setting in source.lines:
        if (shadowing_entry := _find_shadowing_entry(entries, setting.position)) is not None:
            text = (
                f"this setting never applies, because the earlier entry {shadowing_entry.pattern} matches first. Move"
                " this entry above it."
            )
            raise source.lines.document.build_error(setting.key, text)
    _require_unshadowed_entries(source)


def require_member_prefixes(source: PolicySource, members: Iterable[Member]) -> None:
    """Raise `ConfigError` if a setting never applies, because its entry's pattern lacks the leading `*/`."""
    namespaces = {namespace for member in members for namespace in member.namespaces}
    entries = source.policy.list_entries()
    for setting in source.lines:
        pattern = entries[setting.position].pattern
        first = pattern.partition("/")[0]
        # Another domain may belong to a member that joins later.
        if first not in namespaces and "." not in first and "*" not in first:
            corrected = quote_toml_string(f"*/{unescape_asset_names(pattern)}")
            text = f"this setting never applies, because {first} is not a member. Set pattern = {corrected}."
            raise source.lines.document.build_error(setting.key, text)


def _find_shadowing_entry(entries: Sequence[AssetRule], position: int) -> AssetRule | None:
    pattern = entries[position].pattern
    return next((entry for entry in entries[:position] if is_pattern_within(pattern, entry.pattern)), None)


def _require_unshadowed_entries(source: PolicySource) -> None:
    """Reject a policy entry that is shadowed by an earlier entry with a different data class or allowlist."""
    entries = source.policy.assets
    document = source.lines.document
    for position, entry in enumerate(entries):
        first = _find_shadowing_entry(entries, position)
        if first is None:
            continue
        fix = (
            "Remove one of the two entries."
            if first.pattern == entry.pattern
            else "Move this entry above it."
        )
        explanation = f"never applies, because the earlier entry {first.pattern} matches first. {fix}"
        if first.data_class != entry.data_class:
            raise document.build_error(("assets", position, "data_class"), f"this data class {explanation}")
        if "keep" in document.values["assets"][position] and first.export != entry.export:
            raise document.build_error(("assets", position, "keep"), f"this allowlist {explanation}")


def _require_column_not_dropped(
    source: PolicySource,
    setting: EntrySetting,
    assets: Sequence[AssetForecast],
    get_dropped_classes: Callable[[int], set[str]],
) -> None:
    """Reject a `mask`, `pseudonymize`, or `generalize` setting for a column that would be dropped anyway.

    A column is dropped anyway if it inherits a class from an upstream asset, and the rules drop that class.

    Comity learns which assets are upstream only when an asset is first written. If no asset that the setting applies to
    has been written yet, this check assumes that any asset in the policy could be upstream.
    """
    entries = source.policy.list_entries()
    entry = entries[setting.position]
    if entry.export is not None:
        return
    dropped = get_dropped_classes(setting.position)
    listed = {column.name.casefold() for column in entry.columns}
    columns_in_class = (
        c.name for other in entries for c in other.list_column_classes() if c.column_class in setting.classes
    )
    replaced = sorted({*map(escape_column_name, setting.columns), *columns_in_class})
    for name in (name for name in replaced if name.casefold() not in listed):
        origins = [
            f"the class {column_class} from {other.pattern}"
            for position, other in enumerate(entries)
            if other.list_column_classes() and (inherited_drops := dropped - get_dropped_classes(position))
            for column_class in sorted(get_column_classes(other, name) & inherited_drops)
        ]
        if assets:
            is_dropped = any(_is_column_dropped(asset, name) for asset in assets)
            cause = f"inherits {origins[0] if origins else 'a class from an input or its definition'}"
        else:
            is_dropped = bool(origins)
            cause = f"may inherit {''.join(origins[:1])}"
        if is_dropped and (origins or name in setting.columns):
            allowed_columns = dict.fromkeys(
                column for asset in assets for column in asset.permitted.filter_allowed_columns(asset.written)
            )
            fix = (
                f"Add `keep = [{', '.join(map(quote_toml_string, allowed_columns)) or '...'}]` to the entry,"
                " listing the other"
                " columns that may be exported. With an allowlist, the entry's settings apply regardless of"
                " which classes a column inherits."
            )
            raise source.lines.document.build_error(
                setting.key, f"column {name} would still be dropped, because it {cause}. {fix}"
            )


def _find_matching_columns(asset: AssetForecast, name: str) -> list[str]:
    return [
        column
        for column in asset.columns
        if compute_policy_column_key(name) in list_name_and_wildcard_keys(escape_column_name(column))
    ]


def _is_column_dropped(asset: AssetForecast, name: str) -> bool:
    names = _find_matching_columns(asset, name)
    return bool(asset.permitted.withheld_keys) and asset.permitted.filter_allowed_columns(names) != names
