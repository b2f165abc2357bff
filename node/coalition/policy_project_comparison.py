"""Compares a policy with a project's assets for `comity policy lint --dagster`, without a node.

It finds stale entries, likely renames, unclassified assets, and undecided columns. Nothing is materialized, so the
columns come from declarations, SQL, and upstream assets.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from difflib import SequenceMatcher
from functools import cached_property

from comity.attestation.policy.exports import lines_of
from comity.node.client.export_detection import ProjectAsset, sign_of_leaving
from comity.node.client.problems import first_of
from comity.node.coalition.governance_files import PolicySource
from comity.node.coalition.initial_policy import EXPORT_PREFIXES
from comity.node.coalition.protections import DROPPED, classes_in
from comity.node.coalition.warnings import FileWarning, warning, warning_at
from comity.node.derived_state.export_entries import has_wildcard, is_internal_wildcard, is_retired
from comity.protocol.bodies.governance import AssetRule
from comity.protocol.decision_inputs.column_classes import PERSONAL, folded, names_among, words_in
from comity.protocol.serialization.identifiers import pattern_matches
from comity.protocol.serialization.name_escaping import (
    AssetName,
    asset_spelled,
    assets_as_written,
    column_spelled,
)
from comity.protocol.serialization.toml_values import quote

_RENAME_SIMILARITY_MIN = 0.6
"""The similarity, by difflib's ratio, from which the last segments of two names suggest a rename."""


class ProjectComparison:
    """A policy together with the assets of all code locations.

    Args:
        tables: the assets that the project materializes.
        external: the assets that the project only reads.
        member: the organization that owns the project.
    """

    def __init__(
        self, source: PolicySource, tables: Sequence[ProjectAsset], external: Collection[str], member: str
    ) -> None:
        self._policy, self._document, self._member = source.policy, source.lines.document, member
        self._tables = {table.asset: table for table in tables}
        self.ids = {name: f"{member}/{asset_spelled(name)}" for name in (*self._tables, *external)}
        self._entries = {name: self._policy.entry_for(self.ids[name]) for name in self._tables}
        self._read = {parent for table in tables for parent in table.parents if parent != table.asset}
        self._personal: dict[str, set[str]] = {}

    def find_problems(self) -> Iterator[FileWarning]:
        yield from self._find_stale_entries()
        for name, reason in self._unclassified.items():
            hint = (
                f'add an entry with pattern = {quote(f"*/{name}")} and data_class = "outgoing" or "internal"'
            )
            message = f"{name} has no policy entry of its own, but {reason}"
            yield warning(self._document.source, "asset_unclassified", message, hint)
        yield from self._find_undecided_columns()

    def list_unused_patterns(self) -> list[str]:
        """Return the stale patterns that protect nothing, and therefore get no warning."""
        unused = (entry for position, entry in self._stale.items() if not self._protects(position))
        return [assets_as_written(entry.pattern) for entry in unused]

    # Stale entries

    @cached_property
    def _stale(self) -> dict[int, AssetRule]:
        # A partner's asset has its domain as its first key prefix.
        known = {
            *self.ids.values(),
            *(asset_spelled(name) for name in self.ids if "." in name.partition("/")[0]),
        }
        placeholders = {f"*/{prefix}/**" for prefix in EXPORT_PREFIXES}
        return {
            position: entry
            for position, entry in enumerate(self._policy.assets)
            if AssetName.of_id(entry.pattern).member in ("*", self._member)
            and not is_retired(entry)
            and (entry.pattern not in placeholders or self._has_settings(position))
            and not any(pattern_matches(entry.pattern, asset) for asset in known)
        }

    def _has_settings(self, position: int) -> bool:
        return bool(self._document.values["assets"][position].keys() - {"pattern", "data_class"})

    def _protects(self, position: int) -> bool:
        return self._policy.assets[position].data_class != "internal" or self._has_settings(position)

    def _find_stale_entries(self) -> Iterator[FileWarning]:
        for position in filter(self._protects, self._stale):
            entry, hint = (
                self._stale[position],
                "update the pattern, or remove the entry if the asset was deleted",
            )
            if renamed := self._renames.get(position):
                hint = f"likely renamed to {renamed}; {hint}"
            message = (
                f"{assets_as_written(entry.pattern)} is stale because it doesn't match any asset in the"
                " project"
            )
            yield warning_at(self._document, ("assets", position, "pattern"), "entry_stale", message, hint)

    @cached_property
    def _renames(self) -> dict[int, str]:
        """By the position of a stale entry: its asset's likely new name. Each must be the other's single best match."""
        names = [name for name, entry in self._entries.items() if not entry or has_wildcard(entry.pattern)]
        scores = {
            (position, name): score
            for position, entry in self._stale.items()
            if not has_wildcard(entry.pattern)
            for name in names
            if (score := self._score_rename(entry, name))
        }
        renames: dict[int, str] = {}
        while scores:
            best = position, name = max(scores, key=scores.__getitem__)
            score = scores.pop(best)
            rivals = [scores.pop(pair) for pair in list(scores) if pair[0] == position or pair[1] == name]
            if score not in rivals:
                renames[position] = name
        return renames

    def _score_rename(self, entry: AssetRule, name: str) -> float:
        """Score the evidence, from names and columns, that an entry's asset now has this name. Return 0 for none."""
        table, old = self._tables[name], AssetName.of_id(entry.pattern).written_path
        # A shared folder is no evidence, so only the last segments are compared.
        old_leaf, new_leaf = old.rpartition("/")[2], name.rpartition("/")[2]
        similarity = SequenceMatcher(None, old_leaf, new_leaf).ratio()
        kept = entry.export.columns if entry.export else ()
        has_columns = bool(kept) and len(names_among(kept, table.columns or table.selected)) == len(kept)
        has_common_word = not set(words_in(old_leaf)).isdisjoint(words_in(new_leaf))
        # Deleting an export leaves its source unread, so an asset without inputs is no suspect.
        is_suspect = bool(table.parents) and name in self._unclassified and (has_columns or has_common_word)
        if not is_suspect and similarity < _RENAME_SIMILARITY_MIN:
            return 0
        return (
            SequenceMatcher(None, old, name).ratio() + (old_leaf == new_leaf) + has_columns + is_suspect / 2
        )

    # Unclassified assets

    @cached_property
    def _unclassified(self) -> dict[str, str]:
        """By asset: why it may be an export, although only `internal` wildcards match it."""
        reasons: dict[str, str] = {}
        for name, table in self._tables.items() if self._policy.closed else ():
            entry = self._entries[name]
            if entry is not None and not is_internal_wildcard(entry):
                continue
            is_acknowledged = entry is not None and sign_of_leaving(AssetName.of_id(entry.pattern).path)
            if name not in self._read and (columns := sorted(self._trace_personal(name))):
                verb = "has" if table.all_columns else "may have"
                reasons[name] = f"it {verb} personal columns ({first_of(columns)}) and no asset reads it"
            elif not is_acknowledged and (sign := table.leaves(is_closed=True)):
                reasons[name] = f"it looks like an export ({sign})"
        return reasons

    def _trace_personal(self, asset: str) -> set[str]:
        """Return an asset's personal columns. If its columns are unknown, assume that it has those of its inputs."""
        # A chain of assets can be longer than Python's recursion limit.
        stack, entered = [asset], set[str]()
        while stack:
            table = self._tables[stack[-1]]
            if table.asset in self._personal:
                stack.pop()
            elif table.asset in entered:
                self._personal[table.asset] = self._select_personal(table)
            else:
                entered.add(table.asset)
                stack += (name for name in table.parents if name in self._tables and name not in entered)
        return self._personal[asset]

    def _select_personal(self, table: ProjectAsset) -> set[str]:
        entry = self._entries[table.asset] or AssetRule(
            "*/**", "internal", column_classes=self._policy.column_classes
        )
        inherited = {name for parent in table.parents for name in self._filter_stored(parent)}

        def is_personal(name: str) -> bool:
            return bool(names_among([name], inherited)) or PERSONAL in classes_in(entry, column_spelled(name))

        names = table.all_columns or {*inherited, *table.mentioned, *table.sources}
        return {name for name in names if any(map(is_personal, (name, *table.sources.get(name, ()))))}

    def _filter_stored(self, asset: str) -> Collection[str]:
        """Return the personal columns that an asset passes on. An export stores only those in `keep_personal`."""
        entry, names = self._entries.get(asset), self._personal.get(asset, set())
        return names_among(names, entry.export.personal) if entry and entry.export else names

    # Undecided columns

    def _find_undecided_columns(self) -> Iterator[FileWarning]:
        positions = {entry.pattern: index for index, entry in reversed(list(enumerate(self._policy.assets)))}
        for name, table in self._tables.items():
            entry = self._entries[name]
            if entry is None or entry.export is None or entry.export.any_column:
                continue
            lines, personal = lines_of(entry.export), set(map(folded, self._trace_personal(name)))
            undecided: list[str] = []
            for column in table.columns or [column for column in table.selected if column != "*"]:
                spelled = column_spelled(column)
                if not lines.lists(spelled):
                    if not names_among([spelled], entry.export.withheld) and DROPPED not in classes_in(
                        entry, spelled
                    ):
                        undecided.append(column)
                elif folded(column) in personal and not lines.decides(spelled, [PERSONAL]):
                    undecided.append(f"{column} (kept, but personal)")
            key = ("assets", positions[entry.pattern], "pattern")
            hint = "list each column under `keep`, `withhold`, or `mask`, or run `comity policy review`"
            if is_retired(entry):
                message = f"{name} is retired in the policy, but still exists in the project"
                hint = 'delete the asset, or set data_class = "outgoing" and run `comity policy review`'
                yield warning_at(self._document, key, "column_undecided", message, hint)
            elif undecided:
                message = f"export {name} has undecided columns: {first_of(undecided)}"
                yield warning_at(self._document, key, "column_undecided", message, hint)
            elif not entry.export.columns and not table.tableless:
                message = f"export {name} has an empty allowlist, so its step will fail"
                yield warning_at(self._document, key, "column_undecided", message, hint)
