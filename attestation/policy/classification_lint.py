"""Lints a policy for misspelled classes, and for settings that can never apply.

The checks cover the settings for assets, columns, purposes, and releases.

An asset is governed by the first entry whose pattern matches it. An entry gets a warning if its pattern can't match any
member's assets, or if earlier entries with different settings always match first. An entry for assets that don't exist
yet is valid.

Spec: docs/spec/policy.md section 7.
"""

from __future__ import annotations

import difflib
import heapq
import re
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Final, TypeAlias

from comity.attestation.policy.cedar_errors import suggest_name
from comity.attestation.policy.engine import expand_class_ancestors
from comity.attestation.policy.lint import collect_names_in_rules
from comity.attestation.policy.releases import EVERYBODY, is_class_within
from comity.protocol.bodies.governance import AssetRule, Policy
from comity.protocol.serialization.name_escaping import AssetName, split_asset_name

PolicyPath: TypeAlias = tuple[str | int, ...]

_SIMILARITY_CUTOFF: Final = 0.75
"""The minimum difflib similarity ratio for a name to count as a misspelling of a column name."""
_HINT_NAMES_MAX: Final = 12
"""The maximum number of names that a hint lists when there is no close match."""


@dataclass(frozen=True, slots=True)
class ClassificationWarning:
    """A warning about a policy setting that has no effect.

    `key` is the path to the setting, such as `("assets", 0, "pattern")`.
    """

    key: PolicyPath
    code: str
    message: str
    hint: str = ""


def lint_classification(
    policy: Policy, namespaces: Collection[str] | None = None, others: Iterable[Policy] = ()
) -> list[ClassificationWarning]:
    """Return warnings about likely misspelled classes in a policy, and about entries that can never apply.

    The warnings about entries come first, in the order of the entries.

    Args:
        namespaces: the domains in which members write assets, or `None` if the members aren't known.
        others: the other policies in the same epoch.
    """
    known = None if namespaces is None else frozenset(namespaces)
    earlier = _PrecedingEntries()
    lint_warnings = list[ClassificationWarning]()
    for index, rule in enumerate(policy.assets):
        lint_warning = _check_unmatched_pattern(index, rule.pattern, known) or _check_shadowed_entry(
            index, earlier, rule, known
        )
        earlier.add(index, rule)
        if lint_warning is not None:
            lint_warnings.append(lint_warning)
        lint_warnings += _lint_entry_columns(index, rule)
    policies = (policy, *others)
    rules = [rule for bundle in policies for rule in bundle.list_entries()]
    lint_warnings += _lint_class_names(policy, policies, rules)
    return [*lint_warnings, *_lint_purposes(policy, rules), *_lint_seals_and_releases(policy, rules)]


# Patterns


def _check_unmatched_pattern(
    index: int, pattern: str, namespaces: frozenset[str] | None
) -> ClassificationWarning | None:
    """Return a warning if `pattern` can't match any member's assets, or else `None`."""
    name = AssetName.from_id(pattern)
    domain = name.member
    has_path = "/" in pattern
    dotted = "." in name.member
    hint = ""
    if domain == "*" or (dotted if namespaces is None else domain in namespaces):
        if has_path:
            return None
        message = (
            f"{pattern} does not match any asset, because a pattern needs a path after the member's domain"
        )
        hint = f"{domain}/**"
    elif namespaces is None:
        message = f"{pattern} starts with {domain}, which does not look like a member's domain"
        if not has_path:
            message = (
                f"{pattern} does not match any asset, because a pattern must start with a member's domain,"
                " or * for any member"
            )
        hint = f"*/{pattern}"
    else:
        message = f"{pattern} does not match the assets of any member"
        near = suggest_name(domain, sorted(namespaces)).removesuffix("?") if has_path or dotted else ""
        if near:
            hint = f"{near}/{name.path or '**'}"
        elif not dotted:
            hint = f"*/{pattern}"
    advice = (
        f"did you mean {hint}?"
        if hint
        else f"the members' namespaces are {_format_name_list(sorted(namespaces or ()))}"
    )
    return ClassificationWarning(("assets", index, "pattern"), "pattern_unmatched", message, advice)


def _check_shadowed_entry(
    index: int, earlier: _PrecedingEntries, rule: AssetRule, namespaces: frozenset[str] | None
) -> ClassificationWarning | None:
    """Return a warning if earlier entries with different settings match all the assets of `rule`, or else `None`."""
    name = AssetName.from_id(rule.pattern)
    wider = next(
        (
            entry
            for entry in earlier.iter_by_domain(name.member, "*")
            if _covers_path(_get_pattern_path(entry), name.path)
        ),
        None,
    )
    shadowing_entries = [wider] if wider is not None else []
    if not shadowing_entries and name.member == "*":
        shadowing_entries = _find_broader_entry_per_domain(earlier, sorted(namespaces or ()), name.path)
    if all(_get_entry_settings(entry) == _get_entry_settings(rule) for entry in shadowing_entries):
        return None
    earlier_patterns = " and ".join(entry.pattern for entry in shadowing_entries)
    # The entry would still apply to the assets of a member that joins later.
    applies = "never applies" if wider is not None else "does not apply to any current member's assets"
    message = f"{rule.pattern} {applies}, because the same assets are matched earlier by {earlier_patterns}"
    same = shadowing_entries[0].pattern == rule.pattern
    hint = (
        "remove one of the two entries"
        if same
        else f"move the entry for {rule.pattern} up so that it comes first"
    )
    return ClassificationWarning(("assets", index, "pattern"), "pattern_behind", message, hint)


def _find_broader_entry_per_domain(
    earlier: _PrecedingEntries, domains: Iterable[str], path: str
) -> list[AssetRule]:
    """Find the earlier policy entries that always match before a given entry, one for each of `domains`.

    An asset pattern consists of a member's domain and a path, as in `clinic.example/exports/**`. `path` is the given
    entry's path. For each domain, the result has the first earlier entry whose path matches everything that `path`
    does. If any domain has no such entry, the result is empty.

    An earlier entry with an identical path is ignored. That repetition isn't a mistake, because the later entry can
    apply to members that join in the future.
    """
    shadowing_entries: list[AssetRule] = []
    for domain in domains:
        wider = (
            rule
            for rule in earlier.iter_by_domain(domain)
            if _get_pattern_path(rule) != path and _covers_path(_get_pattern_path(rule), path)
        )
        first = next(wider, None)
        if first is None:
            return []
        shadowing_entries.append(first)
    return shadowing_entries


class _PrecedingEntries:
    """The policy entries that precede the entry being linted, indexed by the domain that starts their patterns."""

    def __init__(self) -> None:
        self._by_domain: dict[str, list[tuple[int, AssetRule]]] = {}

    def add(self, index: int, rule: AssetRule) -> None:
        self._by_domain.setdefault(AssetName.from_id(rule.pattern).member, []).append((index, rule))

    def iter_by_domain(self, *domains: str) -> Iterator[AssetRule]:
        """Yield the entries whose patterns start with one of `domains`, in policy order."""
        lists = (self._by_domain.get(domain, []) for domain in dict.fromkeys(domains))
        return (rule for _, rule in heapq.merge(*lists, key=lambda pair: pair[0]))


def _get_pattern_path(rule: AssetRule) -> str:
    return AssetName.from_id(rule.pattern).path


def _covers_path(wider: str, path: str) -> bool:
    """Check whether the path pattern `wider` matches everything that the path pattern `path` matches.

    In both patterns, wildcards appear only at the end.
    """
    if wider.endswith("**"):
        return path.startswith(wider[:-2])
    if wider.endswith("*"):
        return split_asset_name(path)[:-1] == split_asset_name(wider)[:-1] and not path.endswith("**")
    return wider == path


def _get_entry_settings(rule: AssetRule) -> tuple[str, str, dict[str, str]]:
    return (
        rule.data_class,
        rule.rows_by,
        {column.name: column.column_class for column in rule.list_column_classes()},
    )


# Columns


def _lint_entry_columns(index: int, rule: AssetRule) -> Iterator[ClassificationWarning]:
    """Yield warnings about the `columns` setting of a policy entry.

    The warnings cover these mistakes:

    - A column is listed twice with different classes.
    - A name contains a wildcard, which this setting treats literally.
    - The column that the entry groups rows by (`rows_by`) isn't listed.
    """
    classes: dict[str, str] = {}
    for column in rule.columns:
        earlier_class = classes.get(column.name, column.column_class)
        if earlier_class != column.column_class:
            message = (
                f"the column {column.name} of {rule.pattern} is listed twice, and its class will be"
                f" {column.column_class}, not {earlier_class}"
            )
            yield ClassificationWarning(
                ("assets", index, "columns"), "column_twice", message, "remove one of the two entries"
            )
        classes[column.name] = column.column_class
    for name in classes:
        if name.startswith("*") or name.endswith("*"):
            message = f"{name} in {rule.pattern} is treated as a literal column name"
            hint = "list each column, or use `column_classes`, which supports wildcards"
            yield ClassificationWarning(("assets", index, "columns"), "column_wildcard", message, hint)
    if rule.rows_by and classes and rule.rows_by not in classes:
        message = f"the column {rule.rows_by} is not listed for {rule.pattern}"
        yield ClassificationWarning(
            ("assets", index, "rows_by"),
            "unknown_column",
            message,
            _format_column_hint(rule.rows_by, classes),
        )


def _lint_class_names(
    policy: Policy, policies: Iterable[Policy], rules: list[AssetRule]
) -> Iterator[ClassificationWarning]:
    """Yield warnings about class names in a policy that are probably misspelled.

    A class is suspect if no rule refers to it, and its name resembles a class that a rule or another entry uses.
    """
    referenced = {name for bundle in policies for name in collect_names_in_rules(bundle.rules, "data class")}
    used = [ancestor for rule in rules for ancestor in expand_class_ancestors([rule.data_class], {})]
    data = _find_misspelled_classes(referenced, used)
    used = [column.column_class for rule in policy.list_entries() for column in rule.list_column_classes()]
    columns = _find_misspelled_classes(collect_names_in_rules(policy.rules, "column class"), used)
    for index, rule in enumerate(policy.list_entries()):
        misspelled = next(
            (ancestor for ancestor in expand_class_ancestors([rule.data_class], {}) if ancestor in data), ""
        )
        if misspelled:
            intended = data[misspelled] + rule.data_class[len(misspelled) :]
            message = f"no rule refers to {rule.data_class}, the data class of {rule.pattern}"
            yield ClassificationWarning(
                ("assets", index, "data_class"), "unknown_class", message, f"did you mean {intended}?"
            )
        for column in rule.columns:
            if column.column_class in columns:
                message = (
                    f"no rule refers to {column.column_class}, the class of this column in {rule.pattern}"
                )
                hint = f"did you mean {columns[column.column_class]}?"
                yield ClassificationWarning(
                    ("assets", index, "columns", column.name), "unknown_class", message, hint
                )
        for name in sorted({column.column_class for column in rule.column_classes} & columns.keys()):
            message = (
                f"no rule refers to the class {name}, which is used in the column_classes of {rule.pattern}"
            )
            yield ClassificationWarning(
                ("assets", index, "pattern"), "unknown_class", message, f"did you mean {columns[name]}?"
            )


def _find_misspelled_classes(referenced: Collection[str], used: Iterable[str]) -> dict[str, str]:
    """Map each likely misspelled class to the class that was probably intended.

    A class counts as misspelled if no rule refers to it, and it differs from another class by one letter. If rules
    refer to neither of two similar classes, the less frequently used class is the misspelled one.

    Args:
        referenced: the classes that rules refer to.
        used: the class of each asset or column, including repeats.
    """
    intended: dict[str, str] = {}
    known: dict[str, str] = {}
    for name in dict.fromkeys([*sorted(referenced), *(name for name, _ in Counter(used).most_common())]):
        if name not in referenced:
            near = next(
                (known[variant] for variant in _iter_spelling_variants(name, 4) if variant in known), ""
            )
            if near:
                intended[name] = near
        for spelling in _iter_spelling_variants(name, 3):
            known.setdefault(spelling, name)
    return intended


def _iter_spelling_variants(name: str, min_word_length: int) -> Iterator[str]:
    """Yield `name`, followed by each variant of it with one letter or separator removed.

    Two names that differ by one letter, or by two swapped letters, share a variant. Numbers and words shorter than
    `min_word_length` are left intact, so `region_a` and `region_b` are distinct names.
    """
    yield name
    for word in re.finditer(rf"[a-z]{{{min_word_length},}}|[_-]", name):
        yield from (name[:index] + name[index + 1 :] for index in range(*word.span()))


def _lint_purposes(policy: Policy, rules: list[AssetRule]) -> Iterator[ClassificationWarning]:
    """Yield warnings about columns that a policy lists as needed for a purpose, but that no asset's entry lists.

    An entry that lists no columns could have any column. If any of the epoch's policies has such an entry, only likely
    misspellings of a listed column get a warning.
    """
    known = list(dict.fromkeys(column.name for rule in rules for column in rule.columns))
    all_columns_listed = bool(rules) and all(rule.columns for rule in rules)
    for index, purpose in enumerate(policy.purposes):
        for name in purpose.columns:
            if name not in known and (all_columns_listed or _find_similar_column(name, known)):
                message = f"the column {name} is not listed for any asset"
                yield ClassificationWarning(
                    ("purposes", index, "columns"),
                    "unknown_column",
                    message,
                    _format_column_hint(name, known),
                )


def _lint_seals_and_releases(policy: Policy, rules: list[AssetRule]) -> Iterator[ClassificationWarning]:
    """Yield warnings about a policy's sealing and release settings that have no effect.

    Each of these settings applies to one data class, so it has no effect if no asset has that class. A release setting
    also has no effect if an earlier one always takes precedence.
    """
    classes = sorted({rule.data_class for rule in rules})
    for data_class in (
        seal for seal in policy.sealed if not any(is_class_within(name, seal) for name in classes)
    ):
        message = f"no asset has the data class {data_class}, so this entry does not seal anything"
        yield ClassificationWarning(("sealed",), "unknown_class", message, suggest_name(data_class, classes))
    for index, release in enumerate(policy.releases):
        data_class = release.data_class
        if not any(
            is_class_within(name, data_class) or is_class_within(data_class, name) for name in classes
        ):
            message = f"no asset has the data class {data_class}"
            yield ClassificationWarning(
                ("releases", index, "data_class"), "unknown_class", message, suggest_name(data_class, classes)
            )
        for earlier_release in policy.releases[:index]:
            covers_recipients = EVERYBODY in earlier_release.recipients or set(release.recipients) <= set(
                earlier_release.recipients
            )
            if covers_recipients and data_class == earlier_release.data_class:
                message = (
                    f"this release of {data_class} never applies, because an earlier release of"
                    f" {earlier_release.data_class} takes precedence"
                )
                yield ClassificationWarning(
                    ("releases", index, "data_class"),
                    "release_behind",
                    message,
                    "move this release above the other one",
                )
                break


def _find_similar_column(name: str, known: Iterable[str]) -> str:
    """Return the known column that `name` is probably a misspelling of, or an empty string.

    Column names are short, so a name that shares only half of its letters isn't considered a match.
    """
    return next(iter(difflib.get_close_matches(name, list(known), n=1, cutoff=_SIMILARITY_CUTOFF)), "")


def _format_column_hint(name: str, known: Collection[str]) -> str:
    near = _find_similar_column(name, known)
    return f"did you mean {near}?" if near else f"known columns: {_format_name_list(list(known))}"


def _format_name_list(names: Sequence[str]) -> str:
    return ", ".join(names[:_HINT_NAMES_MAX]) + (", ..." if len(names) > _HINT_NAMES_MAX else "") or "none"
