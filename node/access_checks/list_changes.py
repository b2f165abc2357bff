"""Finds the filter lists that have excluded someone new since a table's rows were filtered, and explains the fix.

A list *excludes* a person who is on an opt-out list, or missing from a consent list. The node compares hashes, and
doesn't know who is in a table, so any new exclusion makes the rows outdated.
"""

from __future__ import annotations

import json
from collections.abc import Iterable
from functools import cache, partial

from comity.node.clock import DAY_S
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.applied_lists import AppliedList
from comity.node.derived_state.assets import format_local_asset_name
from comity.node.derived_state.filter_lists import find_latest_list_records, find_withdrawal_period_days
from comity.node.derived_state.record_gaps import is_known_view
from comity.node.derived_state.relations import find_dbt_model
from comity.node.derived_state.versions import Version, list_latest_versions
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.node_dir.subject_indexes import compare_indexes, count_index_entries
from comity.protocol.bodies.execution import MaterializationRecord
from comity.protocol.decision_inputs.extracts import get_extract_source
from comity.protocol.decision_inputs.value_obligations import FIXED, WITHOUT_FLAGGED, WITHOUT_LISTED


class ListChanges:
    """Compares applied lists with the latest versions in one environment, during one call on the worker thread."""

    def __init__(self, core: CoalitionCore, home: NodeDirectory, realm: str) -> None:
        self._core = core
        self._home = home
        self._realm = realm
        self._is_outdated = cache(self._check_outdated)
        self._find_version_before = cache(self._search_version_before)
        self._find_model = cache(partial(find_dbt_model, core, realm=realm))

    def find_outdated(self, lists: Iterable[AppliedList]) -> AppliedList | None:
        """Return a list that now excludes someone new, unless a withdrawal period is still running."""
        return next(filter(self._is_outdated, sorted(lists, key=self._rank)), None)

    def excludes_someone_new(self, applied: AppliedList, version: Version) -> bool:
        """Check whether a version of a list may exclude someone whom the applied version didn't."""
        index = version.body.subjects
        if index is None:
            return True
        if index == applied.index:
            return False
        # Whoever is newly excluded is in this index and not in the other. If the two can't be compared, anyone may be.
        candidates = index if applied.code == WITHOUT_LISTED else applied.index
        comparison = compare_indexes(self._home, applied.index, index) if applied.index else None
        common = comparison[0] if comparison is not None else 0
        return not candidates or count_index_entries(self._home, candidates) != common

    def explain(self, table: str, applied: AppliedList) -> str:
        return f"{self.describe(table, applied)} {self.advise(table, applied)}"

    def describe(self, table: str, applied: AppliedList) -> str:
        name = self._format_name(get_extract_source(table) or table)
        if applied.renamed_from:
            return (
                f"{name} may contain people whom the list {self._format_name(applied.asset)} excludes, because"
                f" {self._format_name(applied.table)} has no filter, and seems to be the filtered table"
                f" {self._format_name(applied.renamed_from)} under a new name."
            )
        if applied.is_applied_flag:
            return (
                f"{name} may contain people whom the `without_flagged` filter of {self._format_name(applied.table)} now"
                f" removes, because {self._format_name(applied.retained_by)} retains rows from earlier runs."
            )
        rows = (
            "it was"
            if applied.table == table
            else f"it has rows from a version of {self._format_name(applied.table)} that was"
        )
        if applied.retained_by:
            rows = f"the rows that {self._format_name(applied.retained_by)} retains from earlier runs"
            rows += " may have been" if applied.is_missing else " were"
        if not applied.asset:
            treatment = "mask" if applied.code == FIXED else "`without_flagged` filter"
            return (
                f"{name} may contain data that is now withheld, because {rows} written without the {treatment} that"
                f" the policy has for {self._format_name(applied.table)}."
            )
        how = (
            "written without that filter"
            if applied.is_missing
            else "filtered with an earlier version of that list"
        )
        list_name = self._format_name(applied.asset)
        return f"{name} may contain people whom the list {list_name} now excludes, because {rows} {how}."

    def advise(self, table: str, applied: AppliedList) -> str:
        """Return the advice for a table that doesn't apply an outdated list itself."""
        name = self._format_name(get_extract_source(table) or table)
        if applied.renamed_from:
            old = self._format_name(applied.renamed_from)
            new = self._format_name(applied.table)
            return (
                f"If {old} was renamed, change the pattern of its policy entry to the new name, and materialize {new}"
                f" again. Otherwise, materialize {old} again."
            )
        setting = self.format_setting(applied)
        # A later filter can't see a flag that was set after another table had retained the row.
        is_retained_flag = applied.code == WITHOUT_FLAGGED and applied.retained_by not in ("", applied.table)
        if applied.is_applied_flag or is_retained_flag:
            return (
                f"Build {self._format_name(applied.retained_by)} from scratch in each run, or move {setting} from the"
                f" entry of {self._format_name(applied.table)} to a later table that reads the current flags."
            )
        add_filter = f"{setting} to the policy entry of {name}"
        if applied.asset and self._is_view(table):
            add_filter += ", and build it as a table"
        if applied.code == FIXED and applied.columns:
            add_filter += (
                ". A column with a new name may be derived from the unmasked values, so it needs a mask too, unless you"
                " compute it from an internal table that leaves those values out"
            )
        if applied.read_in_full and not applied.retained_by:
            source = self._format_name(applied.read_in_full)
            return (
                f"A dbt model can read every partition of {source}. Add {add_filter}, or materialize all partitions of"
                f" {self._format_name(applied.table)} and each asset between it and {name} again."
            )
        if not applied.retained_by:
            source = self._format_name(applied.table)
            return (
                f"Materialize {source} and each asset between it and {name} again, in the same partitions, or add"
                f" {add_filter}. An incremental dbt model among them needs `--full-refresh`."
            )
        source = self._format_name(applied.retained_by)
        model = self._find_model(applied.retained_by)
        if not model:
            return f"Empty {source} and materialize it again (in dbt, pass `--full-refresh`), or add {add_filter}."
        # A snapshot's history can't be rebuilt, and a model that retains rows can't apply a list.
        if model.startswith("snapshot."):
            if table == applied.retained_by:
                return f"Make {name} internal, and export a table that selects from it and has the setting {setting}."
            return f"Add {add_filter}."
        rebuild = f"Rebuild {source} with `--full-refresh`"
        return f"{rebuild}." if table == applied.retained_by else f"{rebuild}, or add {add_filter}."

    def format_setting(self, applied: AppliedList) -> str:
        if not applied.asset:
            key = "mask" if applied.code == FIXED else applied.code
            return f"`{key} = {json.dumps(applied.columns or ['COLUMN'], ensure_ascii=False)}`"
        list_name = json.dumps(self._format_name(applied.asset), ensure_ascii=False)
        columns = [
            column if column.isidentifier() and column.isascii() else json.dumps(column)
            for column in applied.columns
        ]
        pairs = ", ".join(f"{column} = {list_name}" for column in columns or ["ID_COLUMN"])
        return f"`{applied.code} = {{ {pairs} }}`"

    def _is_view(self, table: str) -> bool:
        return any(is_known_view(*pair) for pair in list_latest_versions(self._core, table, "", self._realm))

    def _format_name(self, asset: str) -> str:
        return format_local_asset_name(self._core, asset)

    def _rank(self, applied: AppliedList) -> tuple[bool, bool, bool, AppliedList]:
        """Rank snapshots first and plain tables last, because the earlier advice also resolves the later problems."""
        is_snapshot = bool(applied.retained_by) and self._find_model(applied.retained_by).startswith(
            "snapshot."
        )
        return not is_snapshot, not applied.retained_by, not applied.read_in_full, applied

    def _check_outdated(self, applied: AppliedList) -> bool:
        records = find_latest_list_records(self._core, applied.asset, self._realm) if applied.asset else []
        # Apart from a filter that was just added, a list without a record is a partner's.
        if not records:
            return applied.is_missing or applied.is_applied_flag
        if records[0][1].body.subjects == applied.index:
            return False

        # The current rules set the withdrawal period, or else the table's permit does.
        periods = find_withdrawal_period_days(self._core, applied.table, applied.asset, applied.code)
        days = min(each or 0 for each in periods) if periods else applied.period_days

        # The period is over if the list already excluded someone new that many days ago. If the applied version is
        # unknown, the scan in `withdrawal_periods.py` ends the period instead.
        if days and not applied.is_missing:
            earlier = self._find_version_before(applied.asset, days) if applied.generation else None
            if earlier is None or earlier.body.generation <= applied.generation:
                return False
            if not self.excludes_someone_new(applied, earlier):
                return False
        return self.excludes_someone_new(applied, records[0][1])

    def _search_version_before(self, asset: str, days: int) -> Version | None:
        """Return the version of a list that was the latest the given number of days ago."""
        coalition, latest = find_latest_list_records(self._core, asset, self._realm)[0]
        limit = self._core.clock.now() - days * DAY_S
        version: Version | None = latest
        while version is not None and version.header.at > limit:
            previous = version.body.previous
            version = coalition.record_set.get(previous, MaterializationRecord) if previous else None
        return version
