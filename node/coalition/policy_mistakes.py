"""Detects the policy mistakes that `comity policy publish` rejects.

The mistakes are misspelled classes, and entries or masks that never apply. Each of them would make a policy file
protect less than it appears to.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass
from difflib import get_close_matches
from functools import cache
from typing import Final

import msgspec

from comity.attestation.policy.lint import collect_names_in_rules
from comity.attestation.policy.releases import is_class_within
from comity.node.client.step_schemas import PermittedOutput
from comity.node.coalition.entry_settings import REPLACEMENT_SETTINGS, EntrySetting
from comity.node.coalition.governance_files import PolicySource
from comity.node.coalition.policy_file_keys import AssetEntry
from comity.node.coalition.protections import AssetProtections, build_example_asset_ids, get_column_classes
from comity.node.coalition.table_terms import DEFAULT_POOLING_ENTRIES
from comity.protocol.bodies.governance import AssetRule, Policy
from comity.protocol.decision_inputs.column_classes import (
    PLAIN,
    WILDCARD,
    compute_policy_column_key,
    list_name_and_wildcard_keys,
)
from comity.protocol.serialization.identifiers import is_pattern_within
from comity.protocol.serialization.name_escaping import escape_column_name
from comity.protocol.serialization.toml_document import KeyPath, suggest_closest_name
from comity.protocol.serialization.toml_values import quote_toml_string

_TYPO_SIMILARITY_MIN: Final = 0.8
"""The minimum difflib similarity ratio at which a name is considered a misspelling of another name."""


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
    policies, document = (source.policy, *others), source.lines.document
    texts = (source.lines.source_rules, *(policy.rules for policy in others))
    entries = [entry for policy in active_policies for entry in policy.list_entries()]
    referenced = {"internal", "outgoing"}.union(
        *(collect_names_in_rules(text, "data class") for text in texts),
        *(policy.sealed for policy in policies),
        (entry.data_class for policy in policies if policy.tables for entry in DEFAULT_POOLING_ENTRIES),
        (release.data_class for policy in policies for release in policy.releases),
    )
    uses: list[tuple[KeyPath, str]] = [
        (("column_classes", name), name)
        for name, table in document.values.get("column_classes", {}).items()
        if isinstance(table, dict)
    ]
    uses += ((("closed",), name) for name in source.policy.closed)
    uses += (
        (("assets", position, "data_class"), entry.data_class)
        for position, entry in enumerate(source.policy.assets)
    )
    _require_referenced_classes(source, uses, referenced, {entry.data_class for entry in entries})
    referenced = {PLAIN, "personal"}.union(*(collect_names_in_rules(text, "column class") for text in texts))
    referenced.update(name for text in texts for name in re.findall(r"\bclass *= *(\w+)", text))
    published = {column.column_class for entry in entries for column in entry.list_column_classes()}
    _require_referenced_classes(source, list(_iter_column_class_uses(source)), referenced, published)


def _iter_column_class_uses(source: PolicySource) -> Iterator[tuple[KeyPath, str]]:
    values = source.lines.document.values
    for data_class, table in values.get("column_classes", {}).items():
        if isinstance(table, list):
            yield ("column_classes", data_class), data_class
        else:
            yield from ((("column_classes", data_class, name), name) for name in table)
    for position, entry in enumerate(values.get("assets", ())):
        yield from (
            (("assets", position, "column_classes"), name) for name in entry.get("column_classes", ())
        )
        listed = msgspec.convert(entry, AssetEntry).list_classified_columns()
        yield from (
            (("assets", position, "columns"), name) for name in sorted({c.column_class for c in listed})
        )
    yield from ((setting.key, name) for setting in source.lines for name in setting.classes)


def _require_referenced_classes(
    source: PolicySource,
    uses: Sequence[tuple[KeyPath, str]],
    referenced: set[str],
    published: Collection[str],
) -> None:
    counts = Counter(name.partition("/")[0] for _, name in uses)
    for key, name in (use for use in uses if use[1] not in referenced):
        parent_classes = {known for known in referenced if is_class_within(name, known)}
        # `outgoing/sub` is not a misspelling of `outgoing`, and `non_personal` is not a misspelling of `personal`.
        similar_length = [known for known in referenced - parent_classes if abs(len(known) - len(name)) <= 1]
        is_used = bool(parent_classes) or name in published or counts[name.partition("/")[0]] > 1
        if closest := get_close_matches(name, similar_length, 1, _TYPO_SIMILARITY_MIN):
            is_used = is_used and _differs_only_by_short_tag(name, closest[0])
        if not is_used:
            known = sorted({*referenced, *(other for _, other in uses)} - {name})
            raise source.lines.document.build_error(
                key, f"class {name} is not used by any rule; {suggest_closest_name(name, closest or known)}"
            )


def _differs_only_by_short_tag(name: str, other: str) -> bool:
    """Check whether two names differ only by digits or a short tag, as in `tier1`/`tier2` or `region_a`/`region_b`."""
    return re.findall("[a-z]{3,}", name) == re.findall("[a-z]{3,}", other)


def check_entry_settings(
    source: PolicySource, forecast_assets: Callable[[AssetRule], Sequence[AssetForecast]]
) -> Iterator[str]:
    """Check the settings of a policy's entries, such as `mask`, and yield a warning for each likely column typo.

    Raises:
        `ConfigError`: if a setting would have no effect.
    """
    document, entries = source.lines.document, source.policy.list_entries()
    classes = {column.column_class for entry in entries for column in entry.list_column_classes()}

    @cache
    def get_dropped_classes(position: int) -> set[str]:
        asset = build_example_asset_ids(entries[position].pattern)[0]
        return AssetProtections.from_rules(source.policy.rules, entries[position], asset, classes).dropped

    for setting in source.lines:
        entry = entries[setting.position]
        if (shadowing_entry := _find_shadowing_entry(entries, setting.position)) is not None:
            text = (
                f"this setting never applies, because the earlier entry {shadowing_entry.pattern} matches first. Move"
                " this entry above it."
            )
            raise document.build_error(setting.key, text)
        assets = forecast_assets(entry)
        if setting.verb in REPLACEMENT_SETTINGS:
            _require_column_not_dropped(source, setting, assets, get_dropped_classes)
        known = [column.name for column in entry.columns]
        known += (name for asset in assets for name in asset.columns)
        original_names = {name.casefold(): name for name in known}
        for name in (
            name for name in setting.columns if name.casefold() not in original_names and name[0] != WILDCARD
        ):
            for closest in get_close_matches(name.casefold(), original_names, 1, _TYPO_SIMILARITY_MIN - 0.1):
                yield str(
                    document.build_error(
                        setting.key, f"unknown column {name}; did you mean {original_names[closest]}?"
                    )
                )
    _require_unshadowed_entries(source)


def _find_shadowing_entry(entries: Sequence[AssetRule], position: int) -> AssetRule | None:
    pattern = entries[position].pattern
    return next((entry for entry in entries[:position] if is_pattern_within(pattern, entry.pattern)), None)


def _require_unshadowed_entries(source: PolicySource) -> None:
    """Reject a policy entry that is shadowed by an earlier entry with a different data class or allowlist."""
    entries, document = source.policy.assets, source.lines.document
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
    dropped, listed = (
        get_dropped_classes(setting.position),
        {column.name.casefold() for column in entry.columns},
    )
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
            is_dropped, cause = bool(origins), f"may inherit {''.join(origins[:1])}"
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
