"""Finds misspelled column names in a policy, by comparing them with what is known about the assets' columns.

A name is reported only if no matching asset is known to have it, and a known column has nearly the same name. A policy
may list a column before it exists, so an unknown name alone is not a mistake. The less is known about the columns, the
closer the two names must be.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from difflib import get_close_matches
from typing import Final

import msgspec

from comity.libraries.export_detection import ProjectAsset
from comity.libraries.sql_tracing.dbt_manifest import DbtTable
from comity.libraries.sql_tracing.selected_columns import find_selected_columns
from comity.node.client.misspellings import is_misspelling
from comity.node.coalition.export_settings import CLASS_PREFIX
from comity.node.coalition.governance_files import PolicySource
from comity.node.coalition.personal_column_names import list_possibly_personal_columns
from comity.node.coalition.policy_entry_index import PolicyEntryIndex
from comity.node.coalition.policy_file_keys import AssetEntry, PolicyFile
from comity.node.coalition.warnings import FileWarning, build_key_warning
from comity.node.derived_state.export_entries import has_wildcard
from comity.protocol.decision_inputs.column_classes import WILDCARD, split_into_words
from comity.protocol.serialization.name_escaping import escape_asset_name
from comity.protocol.serialization.toml_document import KeyPath

_SIMILARITY_MIN: Final = 0.7
"""The minimum difflib similarity ratio for a name in a protective setting, where a missed typo would expose data."""
_PROTECTIVE_SETTINGS: Final = (
    *("drop", "mask", "pseudonymize", "generalize"),
    *("without_listed", "only_listed", "without_flagged", "min_count"),
)
_OTHER_SETTINGS: Final = ("keep", "keep_personal", "plain", "withhold")


@dataclass(frozen=True, slots=True)
class KnownColumns:
    """What one source, such as a dbt manifest or the node, knows about an asset's columns.

    Attributes:
        asset: the asset's ID, with `*` as the member if the member is unknown.
        names: the columns that the asset has, before Comity removes any.
        is_complete: whether the asset has no other columns.
        possible: other names that may be columns, such as the columns of the asset's inputs.
    """

    asset: str
    names: Collection[str] = ()
    is_complete: bool = False
    possible: Collection[str] = ()


def list_project_columns(tables: Sequence[ProjectAsset], member: str) -> list[KnownColumns]:
    """List the columns that a Dagster project's definitions and code reveal."""
    by_name = {table.asset: table for table in tables}
    return [
        KnownColumns(
            f"{member}/{escape_asset_name(table.asset)}",
            {*table.columns, *table.selected, *table.sources} - {WILDCARD},
            bool(table.all_columns),
            {*table.mentioned}.union(*(by_name[p].all_columns for p in table.parents if p in by_name)),
        )
        for table in tables
    ]


def list_dbt_columns(
    source: PolicySource, tables: Sequence[DbtTable], member: str | None
) -> list[KnownColumns]:
    """List the columns that a dbt project documents or selects.

    Parsing SQL is slow, so a model's SQL is read only if its policy entry lists columns.
    """
    index = PolicyEntryIndex(source.policy.assets, member)
    positions = find_entries_with_columns(source)
    by_id = {table.id: table for table in tables}
    known = list[KnownColumns]()
    for table in tables:
        asset = index.to_asset_id(table.asset)
        selected = [WILDCARD]
        if table.sql and table.settings and index.find_matching_entry(asset) in positions:
            selected = find_selected_columns(table.sql, table.settings.adapter, {})
        names = {*table.columns, *selected} - {WILDCARD}
        inputs = {name for parent in table.parents if parent in by_id for name in by_id[parent].columns}
        known.append(KnownColumns(asset, names, table.contract or WILDCARD not in selected, inputs))
    return known


def find_entries_with_columns(source: PolicySource) -> set[int]:
    """Return the index of each `[[assets]]` entry that refers to a column."""
    return {position for position, entry in enumerate(_parse(source).assets) if _list_entry_columns(entry)}


def find_misspelled_columns(source: PolicySource, known: Iterable[KnownColumns]) -> list[FileWarning]:
    """Return a warning, with the likely intended name, for each misspelled column in a policy."""
    policy = _parse(source)
    by_entry = _group_by_entry(source, known)
    typos: list[tuple[KeyPath, str, str]] = []
    for position, entry in enumerate(policy.assets):
        if not (settings := _list_entry_columns(entry)):
            continue
        columns = _ColumnMatcher(by_entry[position])
        is_exact = not has_wildcard(entry.pattern)
        declared = _ColumnMatcher(
            [*by_entry[position], KnownColumns("", settings.get("columns", ()))]
            if entry.columns
            else by_entry[position]
        )
        for setting, names in settings.items():
            matcher = columns if setting == "columns" else declared
            is_protective = is_exact and setting in _PROTECTIVE_SETTINGS
            typos += (
                (("assets", position, setting), *typo)
                for typo in matcher.iter_typos(
                    names, is_protective=is_protective, is_class_list=setting == "column_classes"
                )
            )
    everywhere = _ColumnMatcher([columns for group in by_entry.values() for columns in group])
    for name, table in policy.column_classes.items():
        for kind, listed in table.items() if isinstance(table, dict) else [("", table)]:
            key: KeyPath = ("column_classes", name, kind) if kind else ("column_classes", name)
            typos += ((key, *typo) for typo in everywhere.iter_typos(listed, is_class_list=True))
    for position, purpose in enumerate(policy.purposes):
        typos += (
            (("purposes", position, "columns"), *typo) for typo in everywhere.iter_typos(purpose.columns)
        )
    return [
        build_key_warning(
            source.lines.document,
            key,
            "unknown_column",
            f"unknown column {name}",
            f"did you mean {intended}?",
        )
        for key, name, intended in typos
    ]


def is_protection_misspelled(typo: FileWarning) -> bool:
    """Check whether a warning from `find_misspelled_columns` means that a column stays unprotected."""
    key = typo["message"].partition(": ")[0]
    return key.rpartition(".")[2] in (*_PROTECTIVE_SETTINGS, "min_group") or "column_classes" in key


def omit_reported_typos(typos: Iterable[FileWarning], earlier: Iterable[FileWarning]) -> list[FileWarning]:
    """Return the warnings from `find_misspelled_columns` whose mistake no earlier warning reports."""
    # A message consists of a key, such as `assets[2].mask`, and the problem.
    reported = [
        warning["message"].partition(": ")
        for warning in earlier
        if warning["code"] in ("unknown_column", "dbt_column_missing")
    ]
    return [
        typo
        for typo in typos
        for key, _, name in [typo["message"].partition(": unknown column ")]
        if not any(key == other and f"column {name} " in f"{problem} " for other, _, problem in reported)
    ]


def _parse(source: PolicySource) -> PolicyFile:
    return msgspec.convert(source.lines.document.values, PolicyFile)


def _list_entry_columns(entry: AssetEntry) -> dict[str, list[str]]:
    """Map each of an entry's settings to the column names and wildcards in it, omitting settings that have none."""
    settings: dict[str, Iterable[str]] = {
        setting: getattr(entry, setting) or () for setting in (*_OTHER_SETTINGS, *_PROTECTIVE_SETTINGS)
    }
    settings["rows_by"] = [entry.rows_by]
    settings["subject"] = [entry.subject]
    settings["columns"] = [column if isinstance(column, str) else column.name for column in entry.columns]
    settings["column_classes"] = [name for names in entry.column_classes.values() for name in names]
    if (group := entry.min_group) is not None:
        settings["min_group"] = [*([group.by] if isinstance(group.by, str) else group.by), group.distinct]
    return {
        setting: columns
        for setting, names in settings.items()
        if (columns := [name for name in names if name.strip(WILDCARD) and not name.startswith(CLASS_PREFIX)])
    }


def _group_by_entry(
    source: PolicySource, known: Iterable[KnownColumns]
) -> defaultdict[int | None, list[KnownColumns]]:
    """Group assets by the index of the policy entry that matches them, or by `None` if no entry does."""
    by_entry = defaultdict[int | None, list[KnownColumns]](list)
    indexes: dict[str, PolicyEntryIndex] = {}
    for columns in known:
        member = columns.asset.partition("/")[0]
        if member not in indexes:
            indexes[member] = PolicyEntryIndex(source.policy.assets, None if member == WILDCARD else member)
        by_entry[indexes[member].find_matching_entry(columns.asset)].append(columns)
    return by_entry


class _ColumnMatcher:
    """The known columns of a group of assets, against which the names in a policy are checked."""

    def __init__(self, known: Sequence[KnownColumns]) -> None:
        # Different sources may use different members for the same asset, so only the paths are compared.
        complete = {columns.asset.partition("/")[2] for columns in known if columns.is_complete}
        incomplete = [columns for columns in known if columns.asset.partition("/")[2] not in complete]
        self._is_complete = not any(columns.asset for columns in incomplete)
        self._valid = {name.casefold() for columns in known for name in (*columns.names, *columns.possible)}
        names = {name for columns in known for name in columns.names}
        names.update(name for columns in incomplete for name in columns.possible)
        self._columns = {name.casefold(): name for name in sorted(names)}

    def iter_typos(
        self, names: Sequence[str], *, is_protective: bool = False, is_class_list: bool = False
    ) -> Iterator[tuple[str, str]]:
        """Yield each misspelled name in one setting, with the intended name.

        Args:
            is_protective: whether a misspelled name would leave a column unprotected.
            is_class_list: whether the names assign a class. Such a list often has common PII names as a precaution.
        """
        listed = {name.casefold() for name in names}
        for name in dict.fromkeys(names):
            text = name.removeprefix(WILDCARD)
            is_wildcard = name.startswith(WILDCARD)
            if name.casefold() in self._valid:
                continue
            if (is_class_list or is_wildcard) and list_possibly_personal_columns("people", [text]):
                continue
            columns = self._columns
            if is_wildcard:
                words = split_into_words(text)
                text = "_".join(words)
                columns = self._list_endings(len(words))
                if text.casefold() in columns:
                    continue
            # A name that the setting already lists is not what the author meant to write.
            candidates = {key: column for key, column in columns.items() if column.casefold() not in listed}
            if intended := self._find_intended(text, candidates, is_protective=is_protective):
                yield name, intended

    def _list_endings(self, count: int) -> dict[str, str]:
        """Map the last `count` words of each column to the wildcard that matches them."""
        endings = ("_".join(split_into_words(name)[-count:]).casefold() for name in self._columns.values())
        return {ending: f"{WILDCARD}{ending}" for ending in endings}

    def _find_intended(self, name: str, columns: Mapping[str, str], *, is_protective: bool) -> str:
        name, numbers = name.casefold(), re.findall(r"\d+", name)
        matches = [key for key in columns if is_misspelling(name, key, is_complete=self._is_complete)]
        if not matches and is_protective and self._is_complete:
            matches = get_close_matches(name, columns, 1, _SIMILARITY_MIN)
        matches = [key for key in matches if re.findall(r"\d+", key) == numbers]
        return columns[get_close_matches(name, matches, 1, 0)[0]] if matches else ""
