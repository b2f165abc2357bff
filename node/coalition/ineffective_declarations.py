"""Finds the dbt class declarations and policy entries that can have no effect, for both the linter and runs."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass
from typing import Final

from comity.attestation.policy.releases import is_class_within
from comity.libraries.sql_tracing.dbt_declaration_schemas import DbtDeclaration
from comity.node.client.class_names import find_similar_class
from comity.node.coalition.cedar_patterns import build_entry_condition
from comity.node.coalition.policy_entry_index import PolicyEntryIndex
from comity.node.derived_state.export_entries import has_wildcard, is_retired
from comity.protocol.bodies.governance import Policy
from comity.protocol.decision_inputs.column_classes import (
    PERSONAL,
    PLAIN,
    compute_matching_keys,
    compute_policy_column_key,
)
from comity.protocol.serialization.identifiers import is_pattern_within, matches_pattern
from comity.protocol.serialization.name_escaping import escape_column_name
from comity.protocol.serialization.toml_document import KeyPath

_LOGGED_MAX: Final = 5


@dataclass(frozen=True, slots=True)
class PolicyDbtDifference:
    key: KeyPath
    code: str
    message: str
    hint: str
    model: str = ""
    column: str = ""


def format_model_label(model: str, column: str) -> str:
    return f"column {column} of {model}" if column else model


def list_ruled_classes(policy: Policy) -> set[str]:
    """Return the column classes that a policy's rules may refer to. To be fast, this doesn't parse the rules."""
    clauses = re.findall(r"\b(?:when|unless)\s*\{[^}]*column_class[^}]*", policy.rules)
    return {*re.findall(r'"(\w+)"', " ".join(clauses)), *re.findall(r"\bclass *= *(\w+)", policy.rules)}


def list_known_classes(policy: Policy) -> set[str]:
    """Return the column classes that are built in, or that a policy assigns or refers to."""
    known = {
        PERSONAL,
        *list_ruled_classes(policy),
        *(column.column_class for column in policy.column_classes),
    }
    known.update(column.column_class for entry in policy.assets for column in entry.list_column_classes())
    return known


class DeclarationChecker:
    """Compares one policy with a dbt project.

    Args:
        member: the organization that owns the project, if known.
        other_assets: the names or IDs of the assets that are known to be written without dbt.
    """

    def __init__(
        self,
        policy: Policy,
        tables: Sequence[DbtDeclaration],
        member: str | None,
        other_assets: Collection[str] = (),
    ) -> None:
        self._policy = policy
        self._tables = {table.id: table for table in tables}
        self._index = PolicyEntryIndex(policy.assets, member)
        self._positions = {table.id: self._find_position(table.asset) for table in tables}
        self._matched = set(self._positions.values())
        self._used = {self._positions[table.id] for table in tables if table.is_built}
        self._used.update(map(self._find_position, other_assets))
        self._shared_keys = {
            (c.column_class, compute_policy_column_key(c.name)) for c in policy.column_classes
        }
        self._ruled = list_ruled_classes(policy)
        self._known = list_known_classes(policy)

    def _find_position(self, asset: str) -> int | None:
        return self._index.find_matching_entry(self._index.to_asset_id(asset))

    # Classes

    def find_ineffective_classes(self) -> Iterator[PolicyDbtDifference]:
        """Yield at most one problem for each declaration."""
        for table in self._tables.values():
            for column in table.invalid:
                message = f"{format_model_label(table.id, column)} has a misspelled or invalid meta.comity"
                hint = "use the form meta: {comity: {data_class: personal}}, in lowercase"
                yield PolicyDbtDifference(("assets",), "dbt_meta_invalid", message, hint, table.id, column)
            for column, name in table.classes.items():
                if name != PLAIN and (problem := self._check_class(table, column, name)):
                    key, code, reason, hint = problem
                    message = (
                        f"{format_model_label(table.id, column)} is classified as {name} in dbt, but {reason}"
                    )
                    yield PolicyDbtDifference(key, code, message, hint, table.id, column)

    def _check_class(
        self, table: DbtDeclaration, column: str, name: str
    ) -> tuple[KeyPath, str, str, str] | None:
        """Return the policy key, code, reason, and hint for a class that has no effect."""
        is_unknown = bool(column) and name not in self._known
        if is_unknown and (intended := find_similar_class(name, self._known)):
            return (
                ("assets",),
                "dbt_class_unknown",
                "that class looks misspelled",
                f"did you mean {intended}?",
            )
        is_governed_source = table.is_source and self._positions[table.id] is not None
        if is_governed_source and column and self._has_column_class(table.id, column, name):
            return None
        # The class of a table that has no records can take effect only in the models that read the table.
        for target in [table.id] if table.is_built or (is_governed_source and not column) else table.readers:
            position = self._positions.get(target)
            asset = self._tables.get(target, table).asset
            if position is None:
                reason = f"no policy pattern matches {self._index.to_asset_id(asset)}"
                return (
                    ("assets",),
                    "dbt_ungoverned",
                    reason,
                    "add an [[assets]] entry that matches this asset",
                )
            entry = self._policy.assets[position]
            if not column and not is_class_within(entry.data_class, name):
                reason = f"{'' if target == table.id else f'its reader {asset} '}as {entry.data_class} in this policy"
                where = (
                    f"a new entry for {asset} above the wildcard"
                    if has_wildcard(entry.pattern)
                    else "this entry"
                )
                other = (
                    "correct the dbt project" if table.is_built else "declare the class on columns instead"
                )
                hint = f"use {name} in {where}, or {other}"
                return ("assets", position, "data_class"), "dbt_class_differs", reason, hint
            if column and table.is_source and not self._has_column_class(target, column, name):
                reason = f"the policy doesn't apply that class in {asset}"
                return (
                    ("column_classes",),
                    "dbt_source_class_ignored",
                    reason,
                    f"list the column as `{name}` under [column_classes]",
                )
        # A rule such as `column_class != "plain"` applies to every class.
        if is_unknown and PLAIN not in self._ruled:
            hint = f'use `{PERSONAL}`, or add a setting such as drop = ["class:{name}"] to your exports'
            return ("assets",), "dbt_class_unknown", "the policy never uses that class", hint
        return None

    def _has_column_class(self, model: str, column: str, name: str) -> bool:
        position = self._positions[model]
        keys = compute_matching_keys(escape_column_name(column))
        own = () if position is None else self._policy.assets[position].list_column_classes()
        return (
            any((name, key) in self._shared_keys for key in keys)
            or any(c.column_class == name and compute_policy_column_key(c.name) in keys for c in own)
            or (self._tables[model].is_built and self._tables[model].classes.get(column) == name)
        )

    # Entries

    def find_ineffective_entries(self) -> Iterator[PolicyDbtDifference]:
        """Yield the entries that were evidently written for a dbt table, but don't protect that table."""
        unused = defaultdict[str, list[int]](list)
        for position, entry in enumerate(self._policy.assets):
            if position not in self._used and self._index.is_for_member(position):
                unused[entry.pattern.rpartition("/")[2]].append(position)
        for table in self._tables.values():
            problems = (
                self._check_built_table(table, unused) if table.is_built else self._check_unbuilt_table(table)
            )
            for position, code, reason, hint in dict.fromkeys(problems):
                message = (
                    f"the entry {self._policy.assets[position].pattern} doesn't protect {table.id}, {reason}"
                )
                yield PolicyDbtDifference(("assets", position, "pattern"), code, message, hint, table.id)

    def _check_unbuilt_table(self, table: DbtDeclaration) -> Iterator[tuple[int, str, str, str]]:
        position = self._positions[table.id]
        if position is None or position in self._used:
            return
        hint = "move the entry's settings to the models that read it"
        if table.is_source and self._has_rules(position):
            yield position, "dbt_never_built", "because dbt never builds a source", hint
        elif not table.is_source and self._is_protective(position):
            yield position, "dbt_never_built", "because an ephemeral model has no table", hint

    def _check_built_table(
        self, table: DbtDeclaration, unused: dict[str, list[int]]
    ) -> Iterator[tuple[int, str, str, str]]:
        entries = self._policy.assets
        current = self._positions[table.id]
        names = {asset.rpartition("/")[2] for asset in (table.asset, *table.former_assets)}
        is_settled = current is not None and not has_wildcard(entries[current].pattern)
        lost: list[int | None] = []
        for position in sorted(p for name in (*names, "*", "**") for p in unused.get(name, ())):
            pattern = entries[position].pattern
            if current is not None and matches_pattern(f"*/{pattern.partition('/')[2]}", f"*/{table.asset}"):
                if is_pattern_within(pattern, entries[current].pattern) and self._is_protective(position):
                    reason = f"because the earlier entry {entries[current].pattern} matches first"
                    yield position, "pattern_behind", reason, "move the entry above that one"
            elif not has_wildcard(pattern) and position not in self._matched:
                lost.append(position)
        former = [self._find_position(asset) for asset in table.former_assets if asset != table.asset]
        # The ID of a versioned model has a fourth part. Its key has no schema, so it escapes the schema's wildcard.
        if table.id.split(".")[3:] and table.former_assets:
            lost.append(self._find_position(table.former_assets[0]))
        lost += (p for p in former if p not in self._used and p not in self._matched)
        for candidate in () if is_settled else lost:
            if candidate is not None and candidate != current and self._is_protective(candidate):
                hint = f'add an entry with pattern = "*/{table.asset}"'
                yield candidate, "dbt_pattern_unmatched", f"whose asset key is {table.asset}", hint

    def _has_rules(self, position: int) -> bool:
        """Check whether an entry has an allowlist, or a setting such as `mask` that was compiled into a rule."""
        entry = self._policy.assets[position]
        return bool(entry.export and (entry.export.columns or entry.export.any_column)) or any(
            build_entry_condition(entry, (), name).partition("\n")[0] in self._policy.rules
            for name in ("resource.name", "resource.asset.name")
        )

    def _is_protective(self, position: int) -> bool:
        entry = self._policy.assets[position]
        if has_wildcard(entry.pattern) and position not in self._used:
            # Generated policies have a wildcard for future exports.
            return self._has_rules(position)
        has_classes = bool(entry.list_column_classes()) or not is_class_within(entry.data_class, "internal")
        return not is_retired(entry) and (has_classes or self._has_rules(position))


def format_run_warnings(checkers: Sequence[DeclarationChecker]) -> list[str]:
    """Return at most one warning for a run, given a checker for each active policy.

    A class is reported only if it has no effect under any of the policies.
    """
    by_policy = [{(p.model, p.column): p for p in checker.find_ineffective_classes()} for checker in checkers]
    problems = [problem for checker in checkers for problem in checker.find_ineffective_entries()]
    for first in by_policy[:1]:
        problems += (problem for key, problem in first.items() if all(key in other for other in by_policy))
    lines = [f"\n  - {problem.message} ({problem.hint})" for problem in problems[:_LOGGED_MAX]]
    if more := len(problems) - len(lines):
        lines.append(f"\n  - and {more} more (run `comity policy lint POLICY --dbt PROJECT` to list them)")
    return [f"These rules or dbt class declarations have no effect:{''.join(lines)}"] if lines else []
