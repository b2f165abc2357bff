"""Tracks masked columns through a table's lineage, and detects pseudonyms that can't be joined.

Pseudonyms that were generated with different keys never match in a join. `node/intents/execution/masking_lineage.py`
reads the masked columns from records.

Spec: docs/spec/execution.md section 12.2.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from itertools import combinations, permutations
from typing import Final

from comity.protocol.decision_inputs.value_obligations import PSEUDONYM, SHARED

KEYS_DIFFER: Final = "pseudonyms_differ"
OLDER_ROWS_SUFFIX: Final = "; older-rows=possible"
"""The media type suffix for a version that may contain rows from earlier runs. Those rows were not checked against the
filter lists among the version's inputs.
"""


@dataclass(frozen=True, slots=True, order=True)
class MaskedColumn:
    """A column whose values were masked, either in this table or in an upstream table."""

    code: str
    asset: str
    """The asset in which the original values were masked. `writer`, `purpose`, and `realm` describe that asset's
    version.
    """
    column: str
    """The column name in lowercase. It is empty if the table has no column with that name, in which case the masked
    values could be in any column or in none.
    """
    writer: str = ""
    purpose: str = ""
    realm: str = ""
    kind: str = ""
    """The kind of pseudonym key: `own` or `shared`."""
    keys: tuple[str, ...] = ()
    """The ID of the pseudonym key. If the record lists two keys, both appear here, because the record doesn't say which
    key was used for which column.
    """
    over: tuple[str, ...] = ()
    """The IDs of the earlier keys, if the values were pseudonymized more than once."""
    lists: tuple[str, ...] = ()
    """The filter lists that were applied to the original values, in the format of `format_list_filter`."""
    via: str = ""
    """The step input that contains the column."""
    stays: bool = False
    """Whether these existing pseudonyms already satisfy the step's own pseudonym obligation."""
    cure: str = ""
    """Instructions for giving the table the pseudonyms that the step would generate. Empty if the table already has
    them.
    """
    is_own: bool = False
    is_stale: bool = False
    """Whether only the key has changed, while the writer, purpose, and environment match the step's."""

    def can_join(self, other: MaskedColumn) -> bool:
        """Check whether equal original values have equal pseudonyms in this column and in `other`."""
        own_keys = set(self.keys)
        others = set(other.keys)
        if (self.kind, self.over) != (other.kind, other.over):
            return False
        if self.kind == SHARED and self.writer != other.writer:
            return not own_keys.isdisjoint(others)
        return own_keys <= others or others <= own_keys

    def format_assets_to_rematerialize(self) -> str:
        """Format the names of the assets that must be rematerialized, in order, to regenerate these pseudonyms."""
        return self.asset if self.via in ("", self.asset) else f"{self.asset} and then {self.via}"


@dataclass(frozen=True, slots=True)
class UpstreamMasking:
    """The masking that was already applied to the inputs of one output.

    `replaced` lists the masked input columns. Each entry also says which filter lists had been applied to the column
    before its values were masked. Filter lists that the current step doesn't read are left out.
    """

    replaced: list[MaskedColumn] = field(default_factory=list[MaskedColumn])
    met: dict[str, list[str]] = field(default_factory=dict[str, list[str]])
    """For an extract, the row filters that its source table already satisfies and that can't be applied again. Each key
    is an obligation code or a result of `format_list_filter`. Its value lists the columns in lowercase, or
    `class=NAME`.
    """
    by_agent: str = ""
    """For an extract, an asset whose values were chosen by an agent, if the source table is that asset or is derived
    from it.
    """


def format_list_filter(code: str, name: object) -> str:
    return f"{code} {name}"


def clear_applied_lists(replacements: Iterable[MaskedColumn]) -> list[MaskedColumn]:
    """Return copies of the masked columns without the record of which filter lists were applied to them.

    Use this for a table that may contain rows from earlier runs, because it is unknown which lists were applied to
    those rows.
    """
    return [replace(replacement, lists=()) for replacement in replacements]


def find_common_list_filters(
    tables: Sequence[tuple[Collection[str], Collection[tuple[str, str]]]],
) -> set[str]:
    """Return the filter lists that have already been applied to all of an agent's extracts where they are relevant.

    A filter list applies to one column. It is returned if every extract with that column has been filtered by the list.
    Anything derived from the extracts then satisfies the list too.

    Args:
        tables: one pair for each extract. The first item is the extract's column names in lowercase. The second is the
            filter lists that were applied to the extract, as `(list, column)` pairs.
    """
    common: set[str] = set()
    for _, applied in tables:
        for list_filter, column in applied:
            if all(column not in columns or (list_filter, column) in others for columns, others in tables):
                common.add(list_filter)
    return common


def _group_pseudonyms_by_input(replacements: Iterable[MaskedColumn]) -> list[list[MaskedColumn]]:
    inputs = defaultdict[str, list[MaskedColumn]](list)
    for replacement in replacements:
        if replacement.code == PSEUDONYM:
            inputs[replacement.via].append(replacement)
    return list(inputs.values())


def find_column_pseudonyms(replacements: Iterable[MaskedColumn], column: str) -> list[MaskedColumn]:
    """Return the pseudonymized input columns whose values may have ended up in the output column `column`.

    If an input table has a pseudonymized column with the same name, only that column is returned for the table.
    Otherwise, all of the table's pseudonymized columns are returned.
    """
    pseudonyms: list[MaskedColumn] = []
    for input_columns in _group_pseudonyms_by_input(replacements):
        pseudonyms += [entry for entry in input_columns if entry.column == column.casefold()] or input_columns
    return pseudonyms


def add_masked_column(replacements: Collection[MaskedColumn], new: MaskedColumn) -> set[MaskedColumn]:
    """Return a table's set of masked columns, updated for one more masking operation (`new`).

    If the column is already pseudonymized, the effect depends on the new operation:

    - An operation other than pseudonymization replaces the pseudonyms.
    - Pseudonymization with a different key is recorded as applied on top of the existing keys.
    """
    existing = {old for old in replacements if old.code == PSEUDONYM and old.column == new.column}
    if new.code != PSEUDONYM or not existing:
        return {*replacements, new} - existing
    if all(replace(old, over=()).can_join(new) for old in find_column_pseudonyms(replacements, new.column)):
        # Values that are already pseudonymized with this key are left unchanged.
        return {*replacements, *(replace(new, over=old.over) for old in existing)}
    rekeyed = (
        replace(
            old, kind=new.kind, keys=new.keys, over=tuple(sorted({*old.keys, *old.over})), stays=new.stays
        )
        for old in existing
    )
    return {*(set(replacements) - existing), *rekeyed}


def _iter_unjoinable_pairs(
    replacements: Collection[MaskedColumn],
) -> Iterator[tuple[MaskedColumn, MaskedColumn, bool]]:
    """Yield each pair of pseudonymized columns whose pseudonyms wouldn't match in a join.

    Each result also has a flag that says whether the two columns were expected to use the same pseudonym key.
    """
    inputs = _group_pseudonyms_by_input(sorted(set(clear_applied_lists(replacements))))
    for input_columns in inputs:
        # Compare the partitions of a single table with each other.
        pairs = (pair for pair in combinations(input_columns, 2) if pair[0].column == pair[1].column)
        yield from ((a, b, True) for a, b in pairs if a.writer == b.writer and not a.can_join(b) and a.column)
    for input_columns, others in permutations(inputs, 2):
        for first in input_columns:
            counterparts = [other for other in others if first.column and other.column == first.column]
            counterparts = counterparts or [other for other in others if other.kind == first.kind]
            if not any(map(first.can_join, counterparts or others)):
                for other in counterparts or others:
                    yield first, other, bool(counterparts) and _should_share_pseudonym_key(first, other)


def _should_share_pseudonym_key(first: MaskedColumn, other: MaskedColumn) -> bool:
    """Check whether two pseudonymized columns are expected to use the same pseudonym key.

    This is expected if one member wrote both columns, or if both use a shared key for the same purpose. In other cases,
    different keys are normal: two owners can each use their own key and still pool their tables.
    """
    is_shared = first.kind == other.kind == SHARED and first.purpose == other.purpose
    return bool(first.column and other.column) and (first.writer == other.writer or is_shared)


def find_pseudonym_key_mismatch(
    replacements: Collection[MaskedColumn], *, is_step: bool = False
) -> tuple[str, str]:
    """Check whether the pseudonyms in several tables can be joined, and return `(error, warning)` messages.

    The error is set if the tables must not be read together. Otherwise, the warning is set if the tables' pseudonym
    keys may differ. Both are empty if the pseudonyms can be joined.

    Args:
        is_step: whether a pipeline step is reading the tables. A step may read tables without joining them, so it gets
            a warning instead of an error in two cases: the keys are for different purposes, or one key is an
            organization's own and the other is shared.
    """
    warning = ""
    for first, other, should_join in _iter_unjoinable_pairs(replacements):
        names = " and ".join(dict.fromkeys((first.via, other.via)))
        if should_join and not (is_step and (first.kind, first.purpose) != (other.kind, other.purpose)):
            where = names if first.via != other.via else f"the rows of {names}"
            return (
                f"{where} contain pseudonyms generated with different keys, so they cannot be joined. To fix"
                f" this, {suggest_key_mismatch_fix(first, other)}"
            ), ""
        warning = warning or (
            f"{names} may contain pseudonyms generated with different keys, which would never match in"
            f" a join. To join them, {suggest_key_mismatch_fix(first, other)}"
        )
    return "", warning


def suggest_key_mismatch_fix(first: MaskedColumn, other: MaskedColumn) -> str:
    """Return instructions for making two pseudonymized columns use the same key."""
    if first.writer != other.writer and (first.kind, other.kind) != (SHARED, SHARED):
        assets = " and ".join(
            side.format_assets_to_rematerialize() for side in (first, other) if side.kind != SHARED
        )
        return f"use `key=shared` in the rules, then rematerialize {assets}"
    fixes = dict.fromkeys(side.cure for side in (first, other) if side.cure)
    return (
        "; ".join(fixes)
        or f"use the same `key=` in both rules, then rematerialize {first.format_assets_to_rematerialize()}"
        f" or {other.format_assets_to_rematerialize()}"
    )
