"""Derives editable policy files from a signed policy, which reverses `read_policy`.

The derivation isn't guaranteed to be exact, so the caller must compile the files and compare the result.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, date, datetime
from decimal import Decimal
from itertools import groupby
from pathlib import Path
from textwrap import wrap
from typing import Any, Final, cast

import msgspec

from comity.attestation.bundles.roots import Roots, format_roots
from comity.attestation.policy.releases import is_class_within
from comity.node.coalition.decompiled_settings import RENAMED_SUFFIX, RecoveredSetting, recover_settings
from comity.node.coalition.entry_settings import REPLACEMENT_SETTINGS
from comity.node.coalition.export_settings import CLASS_PREFIX
from comity.node.coalition.governance_files import read_policy
from comity.node.coalition.list_entry_settings import recover_list_settings
from comity.node.coalition.protections import DROPPED
from comity.node.coalition.table_terms import DEFAULT_POOLING_ENTRIES
from comity.protocol.bodies.governance import AssetRule, ColumnClass, Export, Policy
from comity.protocol.decision_inputs.column_classes import PERSONAL, PLAIN, WILDCARD
from comity.protocol.pooling.terms import Column, TableTerms
from comity.protocol.serialization.name_escaping import (
    escape_asset_pattern,
    escape_column_name,
    unescape_asset_names,
    unescape_column_name,
)
from comity.protocol.serialization.toml_values import format_toml_value, quote_toml_string

_HEADER: Final = (
    "# Derived from the coalition's signed policy. See docs/policies.md in the Comity repository."
)
_SENTENCES_COMMENT: Final = (
    "# If you change a rule or a setting that is listed here, update or delete its sentence."
)
_UNPUBLISHED_KEYS: Final = ("harmless", "own_writes")
_LINE_WIDTH: Final = 116


@dataclass(slots=True)
class _Entry:
    """An `[[assets]]` entry. `classes` and `plain` omit what the compiler derives from the entry's other keys."""

    rule: AssetRule
    settings: dict[str, RecoveredSetting]
    classes: list[ColumnClass]
    plain: list[str]
    is_closed: bool
    list_settings: dict[str, str] = field(default_factory=dict[str, str])


def decompile_policy(
    path: Path, name: str, policy: Policy, previous: Mapping[str, Any], *, lists_plain: bool
) -> dict[Path, str]:
    """Return the texts of the policy file at `path` and of the files that it references.

    Args:
        previous: the values in the file that is being replaced. Settings that are never published are copied from it.
        lists_plain: whether to list replaced columns as `plain`. The signed policy doesn't say if its author did that.

    Raises:
        `ConfigError`: if the derived files are invalid.
    """
    rules_path = path.with_suffix(".cedar")
    rules, settings = recover_settings(policy)
    entries = [
        _recover_entry(rule, own, policy, lists_plain=lists_plain)
        for rule, own in zip(policy.assets, settings, strict=True)
    ]
    rules, list_settings = recover_list_settings(policy, rules)
    for entry, own in zip(entries, list_settings, strict=True):
        entry.list_settings = own
    while policy.tables and entries and entries[-1].rule in DEFAULT_POOLING_ENTRIES:
        entries.pop()
    tables = _format_class_tables(policy, entries) + _format_other_tables(policy)
    texts = {rules_path: rules}
    for number, other in enumerate(policy.recognises, 1):
        roots_path = path.with_name(f"recognized-{number}.toml")
        texts[roots_path] = format_roots(msgspec.convert(other, Roots, from_attributes=True))
        until = other.not_after and datetime.fromtimestamp(other.not_after, UTC).date()
        keys = {"roots": roots_path.name, "classes": other.classes, "tier": other.tier, "until": until}
        tables += ["", "[[recognises]]", *_format_keys(keys)]
    top = {"name": "" if name == "main" else name, "rules": rules_path.name}
    for key in ("closed", "sealed", "observers", "weight_min", "observation_weight"):
        top[key] = getattr(policy, key)
    head = _format_keys({**top, "harmless": previous.get("harmless")})
    # Use the most readable layout that leaves each setting on its original line.
    layouts = (
        _lay_out_entries([_HEADER, *head, *tables], entries, previous, gap=[""]),
        _lay_out_entries([_HEADER, *head], entries, previous, gap=[""]) + tables,
        _lay_out_entries(head, entries, previous, gap=[]) + tables,
    )
    lines = next((lines for lines in layouts if _are_settings_in_place(lines, entries)), layouts[0])
    texts[path] = "\n".join([*lines, ""])
    generated = read_policy(path, texts).policy.sentences
    if sentences := {rule: text for rule, text in policy.sentences.items() if generated.get(rule) != text}:
        texts[path] += "\n".join(["", _SENTENCES_COMMENT, "[sentences]", *_format_pairs(sentences), ""])
    return texts


def _recover_entry(
    rule: AssetRule, settings: dict[str, RecoveredSetting], policy: Policy, *, lists_plain: bool
) -> _Entry:
    replaced: set[str] = set()
    for verb in settings.keys() & REPLACEMENT_SETTINGS:
        replaced.update(map(escape_column_name, settings[verb].values))

    def restore_class(column: ColumnClass) -> ColumnClass:
        original = column.column_class.removesuffix(RENAMED_SUFFIX)
        return ColumnClass(column.name, original) if CLASS_PREFIX + original in replaced else column

    derived = (PLAIN, DROPPED) if "drop" in settings else (PLAIN,)
    classes = [c for c in map(restore_class, rule.column_classes) if c.column_class not in derived]
    classes = [column for column in classes if column not in policy.column_classes]
    for name in reversed(rule.export.personal if rule.export else ()):
        if classes[-1:] == [ColumnClass(name, PERSONAL)]:
            classes.pop()
    plain = [column.name for column in rule.column_classes if column.column_class == PLAIN]
    if rule.export and (rule.export.columns or rule.export.any_column or rule.export.plain):
        # Columns in the `plain` key come first in the export, but last in the entry's classes.
        listed = [name for name in plain if name in rule.export.plain]
        plain = (
            listed[: listed.index(rule.export.plain[0])] if set(rule.export.plain[:1]) & set(listed) else []
        )
    else:
        implied = replaced.intersection(column.name for column in classes) if lists_plain else replaced
        plain = [name for name in plain if name not in implied]
    rule = msgspec.structs.replace(rule, columns=tuple(map(restore_class, rule.columns)))
    is_closed = any(is_class_within(rule.data_class, name) for name in policy.closed)
    return _Entry(rule, settings, classes, plain, is_closed)


def _format_class_tables(policy: Policy, entries: Sequence[_Entry]) -> list[str]:
    """Format the `[column_classes]` tables, and remove the classes in them from the entries.

    Classes that all entries of a data class share go into a table, so that they also apply to a newly added entry.
    """
    tables = {"column_classes": list(policy.column_classes)}
    for data_class in sorted({entry.rule.data_class for entry in entries}):
        members = [entry for entry in entries if is_class_within(entry.rule.data_class, data_class)]
        common: list[ColumnClass] = []
        most_classified = max(members, key=lambda entry: len(entry.classes))
        for column in list(most_classified.classes):
            affected = [entry for entry in members if column.name not in _list_exempt_columns(entry)]
            kinds = [kind for kind, _ in groupby(c.column_class for c in (*common, column))]
            if len(kinds) > len(set(kinds)) or any(entry.classes[:1] != [column] for entry in affected):
                break
            common.append(column)
            for entry in affected:
                del entry.classes[0]
        tables[f"column_classes.{_format_key(data_class)}"] = common
    lines: list[str] = []
    for header, columns in tables.items():
        lines += ["", f"[{header}]"] if columns else []
        for kind, names in _group_by_class(columns).items():
            lines += [f"{_format_key(kind)} = [", *_wrap_names(names), "]"]
    return lines


def _wrap_names(names: Iterable[str]) -> list[str]:
    # A quoted name never contains a raw NUL, so NUL can stand in for the spaces at which a line must not break.
    text = " ".join(f"{quote_toml_string(name)},".replace(" ", "\0") for name in names)
    lines = wrap(text, _LINE_WIDTH, break_long_words=False, break_on_hyphens=False)
    return ["    " + line.replace("\0", " ") for line in lines]


def _list_exempt_columns(entry: _Entry) -> list[str]:
    return [*entry.plain, *(entry.rule.export.plain if entry.rule.export else ())]


def _group_by_class(columns: Iterable[ColumnClass]) -> dict[str, list[str]]:
    groups: dict[str, list[str]] = {}
    for column in columns:
        groups.setdefault(column.column_class, []).append(unescape_column_name(column.name))
    return groups


def _format_entry_keys(entry: _Entry, previous: Mapping[str, Any]) -> list[str]:
    """Format the keys of an entry that generate no Cedar rules."""
    rule = entry.rule
    lines = _format_keys({"pattern": unescape_asset_names(rule.pattern), "data_class": rule.data_class})
    if rule.export:
        lines += _format_export(rule.export, entry)
    if rule.bound or rule.unbound:
        lines += _format_pairs({"unbound": rule.unbound})
    keys: dict[str, Any] = {
        **entry.list_settings,
        "subject": rule.subject,
        "rows_by": rule.rows_by,
        "declared_recipient": rule.declared_recipient,
        "columns": {unescape_column_name(column.name): column.column_class for column in rule.columns},
        "column_classes": _group_by_class([*entry.classes, *(ColumnClass(n, PLAIN) for n in entry.plain)]),
    }
    for old in reversed(previous.get("assets", ())):
        if escape_asset_pattern(old["pattern"]) == rule.pattern:
            keys |= {key: old.get(key) for key in _UNPUBLISHED_KEYS}
    return lines + _format_keys(keys)


def _format_export(export: Export, entry: _Entry) -> list[str]:
    keep = list(export.columns)
    # The compiler appends these columns to the allowlist, unless `keep` already lists them.
    for name in reversed((*export.personal, *export.replaced)):
        if keep[-1:] == [name]:
            keep.pop()
    is_listed = export.columns or export.any_column or export.plain or export.replaced_classes
    # In a closed class, an entry with an empty allowlist compiles like one without `keep`.
    has_list = is_listed or not entry.is_closed
    keep = [WILDCARD] if export.any_column else keep
    lines = _format_pairs({"keep": list(map(unescape_column_name, keep))}) if has_list else []
    lists = {
        "keep_personal": export.personal,
        "plain": [name for name in export.plain if name not in entry.plain],
        "withhold": export.withheld,
    }
    return lines + _format_keys({key: list(map(unescape_column_name, names)) for key, names in lists.items()})


def _lay_out_entries(
    head: Sequence[str], entries: Sequence[_Entry], previous: Mapping[str, Any], *, gap: Sequence[str]
) -> list[str]:
    """Append the entries to `head`, with each setting on its original line where possible.

    The sentence of a generated rule contains that line number, and is part of the signed policy.
    """
    lines = list(head)
    for entry in entries:
        keys = ["[[assets]]", *_format_entry_keys(entry, previous)]
        settings = sorted(entry.settings.items(), key=lambda item: item[1].line)
        lines += gap
        if settings:
            lines += [""] * (settings[0][1].line - 1 - len(lines) - len(keys))
        lines.append(keys.pop(0))
        for verb, setting in settings:
            while len(lines) < setting.line - 1 or (keys and not setting.line):
                lines.append(keys.pop(0) if keys else "")
            lines += _format_pairs({verb: setting.to_toml_value(verb)})
        lines += keys
    return lines


def _are_settings_in_place(lines: Sequence[str], entries: Sequence[_Entry]) -> bool:
    for entry in entries:
        for verb, setting in entry.settings.items():
            if setting.line and not lines[setting.line - 1].startswith(f"{verb} = "):
                return False
    return True


def _format_other_tables(policy: Policy) -> list[str]:
    lines: list[str] = []
    for purpose in policy.purposes:
        columns = list(map(unescape_column_name, purpose.columns))
        keys = {"name": purpose.name, "columns": columns, "ways": purpose.ways}
        lines += ["", "[[purposes]]", *_format_keys(keys)]
    for release in policy.releases:
        lines += ["", "[[releases]]", *_format_keys(msgspec.structs.asdict(release) | {"critical": ()})]
    for terms in policy.tables:
        lines += ["", "[[tables]]", *_format_keys(_recover_pooled_table(terms))]
    return lines


def _recover_pooled_table(terms: TableTerms) -> dict[str, Any]:
    names = ("name", "person", "least_group", "askers", "approval", "zeros", "questions_per_day")
    return {name: getattr(terms, name) for name in names} | {
        "keys": {c.name: _recover_pooled_column(c, is_key=True) for c in terms.columns if c.key},
        "measures": {c.name: _recover_pooled_column(c, is_key=False) for c in terms.columns if c.measure},
    }


def _recover_pooled_column(column: Column, *, is_key: bool) -> dict[str, Any]:
    keys: dict[str, Any] = {"type": column.type}
    if column.type == "decimal":
        keys["places"] = column.places
    lists = {"values": column.values} if is_key else {"bins": column.edges, "edges": column.cutoffs}
    for key, values in lists.items():
        if values and is_key and column.type in ("text", "date"):
            keys[key] = values
        elif values:
            keys[key] = [value == "true" if column.type == "boolean" else Decimal(value) for value in values]
    return keys


def _format_keys(values: Mapping[str, Any]) -> list[str]:
    """Format the keys whose values aren't empty, zero, or false."""
    return _format_pairs({key: value for key, value in values.items() if value})


def _format_pairs(values: Mapping[str, Any]) -> list[str]:
    return [f"{_format_key(key)} = {_format_value(value)}" for key, value in values.items()]


def _format_key(key: str) -> str:
    return key if re.fullmatch(r"[A-Za-z0-9_-]+", key) else quote_toml_string(key)


def _format_value(value: Any) -> str:
    if isinstance(value, dict):
        return f"{{ {', '.join(_format_pairs(cast('dict[str, Any]', value)))} }}"
    if isinstance(value, list | tuple):
        return f"[{', '.join(map(_format_value, cast('Sequence[Any]', value)))}]"
    return str(value) if isinstance(value, Decimal | date) else format_toml_value(value)
