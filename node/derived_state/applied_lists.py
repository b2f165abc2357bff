"""Describes the filter lists and masks that a table's rows have met or missed on their way."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Final

from comity.node.core.core import CoalitionCore
from comity.node.derived_state.assets import resolve_asset_id
from comity.node.derived_state.versions import (
    CoalitionVersion,
)
from comity.protocol.bodies.outcome import Obligation
from comity.protocol.decision_inputs.value_obligations import (
    FIXED,
    LIST_FILTERS,
    REPLACEMENTS,
    WITHOUT_FLAGGED,
    get_grace_period_days,
    resolve_obligation_columns,
)
from comity.protocol.serialization.name_escaping import unescape_column_name

LISTLESS_OBLIGATIONS: Final = (*REPLACEMENTS, WITHOUT_FLAGGED)
"""The obligations that are traced although they have no list."""
_SNAPSHOT_COLUMNS: Final = (
    "dbt_scd_id",
    "dbt_updated_at",
    "dbt_valid_from",
    "dbt_valid_to",
    "dbt_is_deleted",
)


@dataclass(frozen=True, slots=True, order=True)
class AppliedList:
    """A version of a filter list with which some of a table's rows were filtered.

    Attributes:
        asset: The list's ID. It is empty for a flag filter, or for a mask of any kind.
        code: The obligation's code, which says whether the listed people were removed or kept. Masks have `FIXED`.
        generation, index: The list version's number and the digest of its index, or 0 and empty if they are unknown.
        table: The ID of the asset that applied the list.
        columns: The lowercase names of the filtered columns. It is empty if a class selected them.
        other_columns: The lowercase names of that asset's other columns.
        period_days: The withdrawal period in that asset's permit, or 0 if it had none.
        retained_by: The ID of the asset that has retained the rows from an earlier run, if there is one.
        is_missing: Whether the current rules require this filter, but the rows were written without it.
        is_exported: Whether the rows have passed through an export.
        renamed_from: The ID of the filtered asset that `table` seems to have replaced, if the filter is missing for
            that reason.
        read_in_full: The ID of a partitioned table that a dbt model has read, if the rows may come from any partition.
    """

    asset: str
    code: str
    generation: int = 0
    index: bytes = b""
    table: str = ""
    columns: tuple[str, ...] = ()
    other_columns: tuple[str, ...] = ()
    period_days: int = 0
    retained_by: str = ""
    is_missing: bool = False
    is_exported: bool = False
    renamed_from: str = ""
    read_in_full: str = ""

    @property
    def is_applied_flag(self) -> bool:
        return self.code == WITHOUT_FLAGGED and not self.is_missing


def find_own_lists(
    core: CoalitionCore, table: str, obligations: Iterable[Obligation], inputs: Sequence[CoalitionVersion]
) -> set[AppliedList]:
    """Return a table's own masks and filters, with the versions of their lists that are among its inputs."""
    versions = {version.body.asset: version.body for _, version in inputs}
    columns: dict[AppliedList, set[str]] = {}
    for obligation in obligations:
        if obligation.code in LIST_FILTERS:
            asset = resolve_asset_id(core, str(obligation.parameters.get("list")))
            days = get_grace_period_days(obligation.code, obligation.parameters) or 0
            applied = AppliedList(asset, obligation.code, table=table, period_days=days)
        elif obligation.code in LISTLESS_OBLIGATIONS:
            applied = AppliedList(
                "", FIXED if obligation.code in REPLACEMENTS else obligation.code, table=table
            )
        else:
            continue
        if version := versions.get(applied.asset):
            applied = replace(applied, generation=version.generation, index=version.subjects or b"")
        names = resolve_obligation_columns(obligation.parameters)
        columns.setdefault(applied, set()).update(name.casefold() for name in names)
    return {replace(applied, columns=tuple(sorted(names))) for applied, names in columns.items()}


def drop_reapplied(
    inherited: Collection[AppliedList], own: Iterable[AppliedList], columns: Collection[str]
) -> set[AppliedList]:
    """Return the inherited lists that a table with the given columns doesn't apply again.

    The table has to filter each of the ID columns that it still has. A filter on a column with a new name counts,
    because the ID column may have been renamed, but a filter on one of the upstream table's other columns doesn't.
    """
    filtered: dict[tuple[str, str], set[str]] = {}
    for each in own:
        filtered.setdefault((each.asset, each.code), set()).update(each.columns)
    names = normalize_names(columns) if inherited else set[str]()
    remaining: set[AppliedList] = set()
    for each in inherited:
        own_columns = filtered.get((each.asset, each.code))
        if each.is_applied_flag:
            # A later filter would see only the flag that the rows had when they were retained.
            remaining.add(each)
        elif not each.asset:
            remaining.update(_list_untreated(each, own_columns, names))
        elif own_columns is None:
            remaining.add(each)
        elif own_columns and each.columns:
            has_unfiltered_column = bool(names.intersection(each.columns) - own_columns)
            if has_unfiltered_column or own_columns.issubset(each.other_columns):
                remaining.add(each)
    return remaining


def _list_untreated(missing: AppliedList, own_columns: set[str] | None, names: set[str]) -> list[AppliedList]:
    """Return a mask or flag filter that is missing upstream, if a table with the columns `names` still lacks it."""
    if not missing.columns:
        return [missing] if own_columns is None else []
    treated = own_columns or set[str]()
    untreated = set(missing.columns) - treated
    if missing.code != FIXED or not names:
        return [missing] if untreated else []

    # A column that the masked table doesn't have may be derived from the one that lacks the mask.
    new_names = names.difference(missing.columns, missing.other_columns, _SNAPSHOT_COLUMNS)
    if not missing.retained_by:
        return [missing] if untreated or new_names - treated else []
    # A snapshot's history can't be masked afterward, so it is enough to leave the columns out.
    untreated = (untreated & names) | (new_names - treated)
    other_columns = tuple(sorted(names - untreated))
    return (
        [replace(missing, columns=tuple(sorted(untreated)), other_columns=other_columns)] if untreated else []
    )


def normalize_names(columns: Iterable[str]) -> set[str]:
    return {unescape_column_name(name).casefold() for name in columns}
