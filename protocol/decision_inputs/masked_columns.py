"""Tracks masked columns through a table's lineage, and words the error for pseudonyms of keys that never join.

`node/intents/execution/masking_lineage.py` reads them from records.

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
"""Ends the media type of a version that may have rows of earlier runs. They have not met the lists of its inputs."""


@dataclass(frozen=True, slots=True, order=True)
class MaskedColumn:
    """A column whose values were masked, either in this table or in an upstream table."""

    code: str
    asset: str
    """The asset in which the real values were replaced. `writer`, `purpose` and `realm` are those of its version."""
    column: str
    """The name in lower case. It is empty if the table has no such column, so that the values may be in any or none."""
    writer: str = ""
    purpose: str = ""
    realm: str = ""
    kind: str = ""
    """The key of a pseudonym: `own` or `shared`."""
    keys: tuple[str, ...] = ()
    """The id of its key. A record with two keys does not say which is which, and then both are here."""
    over: tuple[str, ...] = ()
    """The ids of the keys before, if these are pseudonyms of pseudonyms."""
    lists: tuple[str, ...] = ()
    """The lists that were applied to the real values, as `format_list_filter` names them."""
    via: str = ""
    """The input of the step that has the column."""
    stays: bool = False
    """Whether the step's own obligation of this kind is met by these pseudonyms."""
    cure: str = ""
    """How the table gets the pseudonyms that the step would make. It is empty if the table has them."""
    is_own: bool = False
    is_stale: bool = False
    """Whether only the key has changed: writer, purpose and realm are those of the step."""

    def can_join(self, other: MaskedColumn) -> bool:
        """Whether equal values have got equal pseudonyms in both."""
        own_keys, others = set(self.keys), set(other.keys)
        if (self.kind, self.over) != (other.kind, other.over):
            return False
        if self.kind == SHARED and self.writer != other.writer:
            return not own_keys.isdisjoint(others)
        return own_keys <= others or others <= own_keys

    def format_assets_to_rematerialize(self) -> str:
        """The assets to make again."""
        return self.asset if self.via in ("", self.asset) else f"{self.asset} and then {self.via}"


@dataclass(frozen=True, slots=True)
class UpstreamMasking:
    """The masking applied to one output's inputs. Each `lists` contains only the lists that the step also reads."""

    replaced: list[MaskedColumn] = field(default_factory=list[MaskedColumn])
    met: dict[str, list[str]] = field(default_factory=dict[str, list[str]])
    """For an extract: the conditions that its table has met, and that cannot be applied again. Each is a `format_list_filter` or
    a code, with its columns in lower case or `class=NAME`."""
    by_agent: str = ""
    """For an extract: an asset whose values an agent has chosen, and that its table is or is made from."""


def format_list_filter(code: str, name: object) -> str:
    return f"{code} {name}"


def clear_applied_lists(replacements: Iterable[MaskedColumn]) -> list[MaskedColumn]:
    """Replacements as they hold for a table with older rows: nobody knows which lists those have met."""
    return [replace(replacement, lists=()) for replacement in replacements]


def find_common_list_filters(
    tables: Sequence[tuple[Collection[str], Collection[tuple[str, str]]]],
) -> set[str]:
    """The lists that hold for all that is made from some extracts: each extract with the column has met the list.

    Args:
        tables: the columns of each extract in lower case, and its lists, each with its column.
    """
    return {
        list_filter
        for _, applied in tables
        for list_filter, column in applied
        if all(column not in columns or (list_filter, column) in others for columns, others in tables)
    }


def _group_pseudonyms_by_input(replacements: Iterable[MaskedColumn]) -> list[list[MaskedColumn]]:
    inputs = defaultdict[str, list[MaskedColumn]](list)
    for replacement in replacements:
        if replacement.code == PSEUDONYM:
            inputs[replacement.via].append(replacement)
    return list(inputs.values())


def find_column_pseudonyms(replacements: Iterable[MaskedColumn], column: str) -> list[MaskedColumn]:
    """The pseudonyms that a column may have: those of its name in each input, or else all of that input."""
    pseudonyms: list[MaskedColumn] = []
    for input_columns in _group_pseudonyms_by_input(replacements):
        pseudonyms += [entry for entry in input_columns if entry.column == column.casefold()] or input_columns
    return pseudonyms


def add_masked_column(replacements: Collection[MaskedColumn], new: MaskedColumn) -> set[MaskedColumn]:
    """The replacements in a table after one more. A mask ends pseudonyms, and another key is stacked on theirs."""
    existing = {old for old in replacements if old.code == PSEUDONYM and old.column == new.column}
    if new.code != PSEUDONYM or not existing:
        return {*replacements, new} - existing
    if all(replace(old, over=()).can_join(new) for old in find_column_pseudonyms(replacements, new.column)):
        # Pseudonyms of this key stay as they are.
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
    """Pairs of pseudonyms that do not join, and whether they were meant to."""
    inputs = _group_pseudonyms_by_input(sorted(set(clear_applied_lists(replacements))))
    for input_columns in inputs:
        # The partitions of one table.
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
    """Whether two columns should have one key. Two owners may each have their own, and their tables can be pooled."""
    is_shared = first.kind == other.kind == SHARED and first.purpose == other.purpose
    return bool(first.column and other.column) and (first.writer == other.writer or is_shared)


def find_pseudonym_key_mismatch(
    replacements: Collection[MaskedColumn], *, is_step: bool = False
) -> tuple[str, str]:
    """Why some tables must not be read together, and else a warning. Both are empty if their pseudonyms join.

    Args:
        is_step: a step may have to read tables of two purposes, or with an own and a shared key, without joining them.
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
    """Say how two columns get pseudonyms of one key."""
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
