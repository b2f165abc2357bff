"""Compares a policy with a project's assets for `comity policy lint --dagster`, without a node.

It finds stale entries, likely renames, unclassified assets, and undecided columns. Nothing is materialized, so the
columns come from declarations, SQL, and upstream assets.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from difflib import SequenceMatcher
from functools import cached_property

from comity.attestation.policy.exports import get_export_settings
from comity.libraries.export_detection import ProjectAsset, detect_export
from comity.libraries.sql_tracing.dbt_exposures import describe_outside_exposure
from comity.node.client.problems import format_truncated_list
from comity.node.coalition.export_neighbors import find_export_neighbors
from comity.node.coalition.exposed_models import check_exposed_model
from comity.node.coalition.governance_files import PolicySource
from comity.node.coalition.initial_policy import EXPORT_PREFIXES
from comity.node.coalition.protections import DROPPED, get_column_classes
from comity.node.coalition.warnings import FileWarning, build_file_warning, build_key_warning
from comity.node.derived_state.export_entries import (
    UNREVIEWED,
    has_wildcard,
    is_export_entry,
    is_internal_wildcard,
    is_retired,
)
from comity.protocol.bodies.governance import AssetRule
from comity.protocol.decision_inputs.column_classes import (
    PERSONAL,
    filter_listed_columns,
    fold_case,
    split_into_words,
)
from comity.protocol.serialization.identifiers import matches_pattern
from comity.protocol.serialization.name_escaping import (
    AssetName,
    escape_asset_name,
    escape_column_name,
    unescape_asset_names,
)
from comity.protocol.serialization.toml_values import quote_toml_string

_RENAME_SIMILARITY_MIN = 0.6
"""The minimum difflib similarity ratio between the last segments of two asset names that suggests a rename."""


class ProjectComparison:
    """A comparison of a policy with the assets in all code locations of a Dagster project.

    Args:
        tables: the assets that the project materializes.
        external: the assets that the project only reads.
        member: the organization that owns the project.
    """

    def __init__(
        self, source: PolicySource, tables: Sequence[ProjectAsset], external: Collection[str], member: str
    ) -> None:
        self._policy = source.policy
        self._document = source.lines.document
        self._member = member
        self._source = source
        self._tables = {table.asset: table for table in tables}
        self.ids = {name: f"{member}/{escape_asset_name(name)}" for name in (*self._tables, *external)}
        self._entries = {name: self._policy.find_entry(self.ids[name]) for name in self._tables}
        self._consumed_assets = {
            parent for table in tables for parent in table.parents if parent != table.asset
        }
        self._personal_columns: dict[str, set[str]] = {}

    def find_problems(self) -> Iterator[FileWarning]:
        yield from self._find_stale_entries()
        for name, reason in self._unclassified_assets.items():
            hint = (
                f'add an entry with pattern = {quote_toml_string(f"*/{name}")} and data_class = "outgoing"'
                ' or "internal"'
            )
            message = f"{name} has no policy entry of its own, but {reason}"
            yield build_file_warning(self._document.source, "asset_unclassified", message, hint)
        schemas = {name: table.schema for name, table in self._tables.items()}
        neighbors = find_export_neighbors(self._entries, schemas) if self._policy.closed else {}
        for name, table in self._tables.items():
            if name not in self._unclassified_assets:
                reason = describe_outside_exposure(table.exposures) or neighbors.get(name, "")
                columns = table.columns or table.mentioned
                yield from check_exposed_model(self._source, name, self._entries[name], reason, columns)
        yield from self._find_undecided_columns()

    def list_unused_patterns(self) -> list[str]:
        """List the policy's harmless unused patterns.

        These patterns match no asset in the project. They cause no warning, because their policy entries wouldn't
        protect any data.
        """
        unused = (
            entry
            for position, entry in self._stale_entries.items()
            if not self._is_protective_entry(position)
        )
        return [unescape_asset_names(entry.pattern) for entry in unused]

    # Stale entries

    @cached_property
    def _stale_entries(self) -> dict[int, AssetRule]:
        # The first key prefix of a partner's asset is the partner's domain.
        known = {
            *self.ids.values(),
            *(escape_asset_name(name) for name in self.ids if "." in name.partition("/")[0]),
        }
        placeholders = {f"*/{prefix}/**" for prefix in EXPORT_PREFIXES}
        return {
            position: entry
            for position, entry in enumerate(self._policy.assets)
            if AssetName.from_id(entry.pattern).member in ("*", self._member)
            and not is_retired(entry)
            and (entry.pattern not in placeholders or self._has_entry_settings(position))
            and not any(matches_pattern(entry.pattern, asset) for asset in known)
        }

    def _has_entry_settings(self, position: int) -> bool:
        return bool(self._document.values["assets"][position].keys() - {"pattern", "data_class"})

    def _is_protective_entry(self, position: int) -> bool:
        return self._policy.assets[position].data_class not in (
            "internal",
            UNREVIEWED,
        ) or self._has_entry_settings(position)

    def _find_stale_entries(self) -> Iterator[FileWarning]:
        for position in filter(self._is_protective_entry, self._stale_entries):
            entry = self._stale_entries[position]
            hint = "update the pattern, or remove the entry if the asset was deleted"
            if renamed := self._likely_renames.get(position):
                hint = f"likely renamed to {renamed}; {hint}"
            message = (
                f"{unescape_asset_names(entry.pattern)} is stale because it doesn't match any asset in the"
                " project"
            )
            yield build_key_warning(
                self._document, ("assets", position, "pattern"), "entry_stale", message, hint
            )

    @cached_property
    def _likely_renames(self) -> dict[int, str]:
        """The likely new asset name for each policy entry that no longer matches an asset, keyed by entry index.

        An entry and a name are paired only if each is the other's single best match.
        """
        names = [name for name, entry in self._entries.items() if not entry or has_wildcard(entry.pattern)]
        scores = {
            (position, name): score
            for position, entry in self._stale_entries.items()
            if not has_wildcard(entry.pattern)
            for name in names
            if (score := self._compute_rename_score(entry, name))
        }
        renames: dict[int, str] = {}
        while scores:
            best = position, name = max(scores, key=scores.__getitem__)
            score = scores.pop(best)
            competing_scores = [
                scores.pop(pair) for pair in list(scores) if pair[0] == position or pair[1] == name
            ]
            if score not in competing_scores:
                renames[position] = name
        return renames

    def _compute_rename_score(self, entry: AssetRule, name: str) -> float:
        """Score how likely it is that a policy entry's asset was renamed to `name`, based on names and columns.

        The score is 0 if there is no evidence of a rename.
        """
        table = self._tables[name]
        old = AssetName.from_id(entry.pattern).unescaped_path
        # A shared folder is not evidence of a rename, so only the last segments are compared.
        old_leaf = old.rpartition("/")[2]
        new_leaf = name.rpartition("/")[2]
        similarity = SequenceMatcher(None, old_leaf, new_leaf).ratio()
        allowlist = entry.export.columns if entry.export else ()
        has_columns = bool(allowlist) and len(
            filter_listed_columns(allowlist, table.columns or table.selected)
        ) == len(allowlist)
        has_common_word = not set(split_into_words(old_leaf)).isdisjoint(split_into_words(new_leaf))
        # Deleting an export leaves its source table without readers, so an asset without inputs is not a rename
        # candidate.
        is_suspect = (
            bool(table.parents) and name in self._unclassified_assets and (has_columns or has_common_word)
        )
        if not is_suspect and similarity < _RENAME_SIMILARITY_MIN:
            return 0
        # An export is often named after its source, as `visits_export` is after `visits` or `stg_visits`.
        is_source = name in self._consumed_assets or not table.parents
        drops_word = not set(split_into_words(old_leaf)) <= set(split_into_words(new_leaf))
        if (
            is_export_entry(entry)
            and is_source
            and has_common_word
            and drops_word
            and not detect_export(name)
        ):
            return 0
        if allowlist and table.all_columns and not filter_listed_columns(allowlist, table.all_columns):
            return 0
        score = SequenceMatcher(None, old, name).ratio()
        if old_leaf == new_leaf:
            score += 1
        if has_columns:
            score += 1
        if is_suspect:
            score += 0.5
        return score

    # Unclassified assets

    @cached_property
    def _unclassified_assets(self) -> dict[str, str]:
        """The possible exports that the policy doesn't classify, each mapped to why it may be an export.

        An asset is unclassified if it matches no policy entry, or only a wildcard entry with the data class `internal`.
        """
        reasons: dict[str, str] = {}
        for name, table in self._tables.items() if self._policy.closed else ():
            entry = self._entries[name]
            if entry is not None and not is_internal_wildcard(entry):
                continue
            is_acknowledged = entry is not None and detect_export(AssetName.from_id(entry.pattern).path)
            if name not in self._consumed_assets and (columns := sorted(self._trace_personal_columns(name))):
                verb = "has" if table.all_columns else "may have"
                reasons[name] = (
                    f"it {verb} personal columns ({format_truncated_list(columns)}) and no asset reads it"
                )
            elif not is_acknowledged and (export_indicator := table.find_export_reason(is_closed=True)):
                reasons[name] = f"it looks like an export ({export_indicator})"
        return reasons

    def _trace_personal_columns(self, asset: str) -> set[str]:
        """Return an asset's personal columns.

        If the asset's columns are unknown, it is assumed to have the columns of its inputs.
        """
        # Use an explicit stack, because a chain of assets can be longer than Python's recursion limit.
        stack = [asset]
        entered = set[str]()
        while stack:
            table = self._tables[stack[-1]]
            if table.asset in self._personal_columns:
                stack.pop()
            elif table.asset in entered:
                self._personal_columns[table.asset] = self._select_personal_columns(table)
            else:
                entered.add(table.asset)
                stack += (name for name in table.parents if name in self._tables and name not in entered)
        return self._personal_columns[asset]

    def _select_personal_columns(self, table: ProjectAsset) -> set[str]:
        entry = self._entries[table.asset] or AssetRule(
            "*/**", "internal", column_classes=self._policy.column_classes
        )
        inherited = {name for parent in table.parents for name in self._get_stored_personal_columns(parent)}

        def is_personal(name: str) -> bool:
            return bool(filter_listed_columns([name], inherited)) or PERSONAL in get_column_classes(
                entry, escape_column_name(name)
            )

        names = table.all_columns or {*inherited, *table.mentioned, *table.sources}
        return {name for name in names if any(map(is_personal, (name, *table.sources.get(name, ()))))}

    def _get_stored_personal_columns(self, asset: str) -> Collection[str]:
        """Return the personal columns that an asset passes downstream.

        An export stores only the personal columns that are listed in `keep_personal`.
        """
        entry = self._entries.get(asset)
        names = self._personal_columns.get(asset, set())
        return filter_listed_columns(names, entry.export.personal) if entry and entry.export else names

    # Undecided columns

    def _find_undecided_columns(self) -> Iterator[FileWarning]:
        positions = {entry.pattern: index for index, entry in reversed(list(enumerate(self._policy.assets)))}
        for name, table in self._tables.items():
            entry = self._entries[name]
            if entry is None or entry.export is None or entry.export.any_column:
                continue
            export_settings = get_export_settings(entry.export)
            personal = set(map(fold_case, self._trace_personal_columns(name)))
            undecided: list[str] = []
            for column in table.columns or [column for column in table.selected if column != "*"]:
                encoded_name = escape_column_name(column)
                if not export_settings.is_allowlisted(encoded_name):
                    if not filter_listed_columns(
                        [encoded_name], entry.export.withheld
                    ) and DROPPED not in get_column_classes(entry, encoded_name):
                        undecided.append(column)
                elif fold_case(column) in personal and not export_settings.allows_classified_column(
                    encoded_name, [PERSONAL]
                ):
                    undecided.append(f"{column} (kept, but personal)")
            key = ("assets", positions[entry.pattern], "pattern")
            hint = "list each column under `keep`, `withhold`, or `mask`, or run `comity policy review`"
            if is_retired(entry):
                message = f"{name} is retired in the policy, but still exists in the project"
                hint = 'delete the asset, or set data_class = "outgoing" and run `comity policy review`'
                yield build_key_warning(self._document, key, "column_undecided", message, hint)
            elif undecided:
                message = f"export {name} has undecided columns: {format_truncated_list(undecided)}"
                yield build_key_warning(self._document, key, "column_undecided", message, hint)
            elif not entry.export.columns and not table.tableless:
                message = f"export {name} has an empty allowlist, so its step will fail"
                yield build_key_warning(self._document, key, "column_undecided", message, hint)
