"""Checks pseudonyms, masks, and filter lists in an agent's extracts and query results.

An agent must not learn which pseudonym belongs to a person, or who is on a filter list. It could find out by writing
IDs as literals in its SQL. This module therefore rejects a query result if values that the query made up would be
pseudonymized or looked up in a filter list. It also rejects a result that contains an unmasked copy of a masked column.
Separately, the node rejects tables whose pseudonyms were computed from values that an agent chose.

`steps/agent_queries/extracts.py` reads and writes the tables.

Spec: docs/spec/execution.md section 12.2.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import combinations
from typing import Any

from comity.node.client import CodedReason, PermittedOutput
from comity.node.client.permit_values import FilterListValues, PermitValues, compute_pseudonym_key_id
from comity.protocol.decision_inputs.masked_columns import (
    KEYS_DIFFER,
    MaskedColumn,
    UpstreamMasking,
    add_masked_column,
    find_column_pseudonyms,
    find_common_list_filters,
    find_pseudonym_key_mismatch,
    format_list_filter,
)
from comity.protocol.decision_inputs.setting_names import get_setting_name
from comity.protocol.decision_inputs.value_obligations import (
    LIST_FILTERS,
    PSEUDONYM,
    ROW_FILTERS,
    WITHOUT_LISTED,
    ColumnObligation,
    resolve_obligation_columns,
)
from comity.steps.enforcement.column_names import find_matching_columns, find_replaced_columns, fold_case
from comity.steps.enforcement.masking import (
    build_agent_values_error,
    can_reuse_pseudonyms,
    collect_canonical_ids,
    has_pseudonyms,
    is_pseudonym,
    satisfies_obligation,
)
from comity.steps.enforcement.obligations import parse_column_obligations
from comity.steps.query_runner.extract_permits import get_permit_values
from comity.steps.tables.arrow import BATCH_ROWS, Table, pa
from comity.steps.tables.formats import UnwritableError, build_unwritable_error
from comity.steps.tables.parquet_reader import ParquetReader


@dataclass(frozen=True, slots=True)
class ExtractTable:
    """The files and masking details of one table in an agent's extract, after the table has been written.

    Attributes:
        pseudonyms: The columns that contain pseudonyms, with where and how the pseudonyms were created.
        keys: The pseudonym keys that the extract used, identified as in a materialization record.
        lists: The filter lists that were applied, each paired with the column that it filtered on.
        by_agent: Whether the table's values come from an asset that an agent wrote, directly or indirectly.
    """

    files: Sequence[str]
    columns: Sequence[str]
    by_agent: bool
    pseudonyms: frozenset[MaskedColumn] = frozenset()
    keys: frozenset[str] = frozenset()
    lists: frozenset[tuple[str, str]] = frozenset()

    def iter_column_batches(self, column: str) -> Iterator[Table]:
        for name in self.files:
            file = ParquetReader(name)
            if column in file.names:
                yield from map(pa.table, file.iter_batches(BATCH_ROWS, [column]))


def _get_list_version_id(obligation: CodedReason, values: PermitValues) -> str:
    """Return a string that identifies the version of the filter list that an obligation uses.

    Each version of a list has its own key for hashing the listed IDs, so the string includes the ID of that key.
    """
    name = str(obligation.parameters.get("list"))
    return f"{format_list_filter(obligation.code, name)} {compute_pseudonym_key_id(values.lists[name].key).hex()}"


def inspect_extract_table(
    files: Sequence[str], permitted: PermittedOutput, step: MaskedColumn
) -> ExtractTable:
    """Scan the files of one table in an agent's extract, and describe how the table was masked and filtered.

    The result lists the table's columns, pseudonymized columns, pseudonym keys, and applied filter lists.

    Args:
        step: The `MaskedColumn` to copy for each column that the extract itself pseudonymized. It supplies the table's
            name, and the extract's writer and purpose.
    """
    values = get_permit_values(permitted)
    columns = list(dict.fromkeys(name for file in files for name in ParquetReader(file).names))
    lists = {
        (_get_list_version_id(obligation, values), fold_case(name))
        for obligation in permitted.obligations
        if obligation.code in LIST_FILTERS
        for name in resolve_obligation_columns(obligation.parameters, columns)
    }
    table = ExtractTable(files, columns, bool(values.find_agent_written_input()), lists=frozenset(lists))
    changes = parse_column_obligations(
        (obligation for obligation in permitted.obligations if obligation.code not in ROW_FILTERS), columns
    )
    kinds = {fold_case(change.column): str(change.value) for change in changes if change.code == PSEUDONYM}
    earlier = [
        replace(replacement, lists=())
        for replacement in values.list_replaced_columns()
        if replacement.code == PSEUDONYM
    ]
    pseudonyms = set[MaskedColumn]()
    keys = set[str]()
    if kinds or earlier:
        for column in _find_pseudonym_columns(files):
            before, kind = find_column_pseudonyms(earlier, column), kinds.get(column, "")
            same_column = [replacement for replacement in before if replacement.column == column]
            is_preserved = bool(same_column) and all(
                replacement.stays and replacement.kind == kind for replacement in same_column
            )
            if kind in values.keys and not is_preserved and not table.by_agent:
                key = compute_pseudonym_key_id(values.keys[kind]).hex()
                pseudonyms |= add_masked_column(
                    same_column, replace(step, column=column, kind=kind, keys=(key,))
                )
                keys.add(f"{kind}:{key}")
            else:
                are_compatible = all(one.can_join(other) for one, other in combinations(before, 2))
                pseudonyms.update(
                    replace(replacement, column=column if same_column or are_compatible else "")
                    for replacement in before
                )
    return replace(table, pseudonyms=frozenset(pseudonyms), keys=frozenset(keys))


def _find_pseudonym_columns(files: Iterable[str]) -> set[str]:
    """Return the lowercase names of the columns that contain pseudonyms in the given Parquet files."""
    columns: set[str] = set()
    for name in files:
        for batch in ParquetReader(name).iter_batches(BATCH_ROWS):
            new = (column for column in batch.schema.names if fold_case(column) not in columns)
            columns.update([fold_case(column) for column in new if has_pseudonyms(batch.column(column))])
    return columns


def check_pseudonym_keys(tables: Iterable[ExtractTable]) -> str:
    """Check that the tables that an agent's SQL reads were pseudonymized with compatible keys.

    Returns:
        A warning if several owners pseudonymized the tables, and each owner used its own key. Otherwise, an empty
            string.

    Raises:
        `UnwritableError`: with the cause `pseudonyms_differ`, if pseudonyms that should share a key use different keys.
    """
    refusal, warning = find_pseudonym_key_mismatch(
        [replacement for table in tables for replacement in table.pseudonyms]
    )
    if refusal:
        raise build_unwritable_error(KEYS_DIFFER, refusal)
    return warning and f"{warning}."


@dataclass(frozen=True, slots=True)
class QueryResultLineage:
    """The source tables and columns of a query result that will be stored as an asset version.

    Attributes:
        tables: The tables that the SQL statement references.
        sources: For each result column, the table columns that it may be derived from.
    """

    tables: Sequence[ExtractTable]
    sources: Mapping[str, Sequence[str]]

    def require_no_unmasked_copies(self, permitted: PermittedOutput) -> None:
        """Check that no result column exposes the original values of a column that the permit masks.

        Raises:
            `UnwritableError`: `obligation_column_invalid`.
        """
        changes = parse_column_obligations(
            (obligation for obligation in permitted.obligations if obligation.code not in ROW_FILTERS),
            sorted(set(self.sources).union(*self.sources.values())),
        )
        replaced = find_replaced_columns(self.sources, permitted)
        others = [name for name in permitted.filter_allowed_columns(self.sources) if name not in replaced]
        for change in changes:
            name = fold_case(change.column)
            read = {fold_case(source) for source in self._get_source_columns(name)}
            hidden = {name} if name in read else {name, *read}
            for other in others:
                for source in self.sources[other]:
                    if fold_case(source) in hidden and not self._is_already_masked(
                        replace(change, column=source)
                    ):
                        problem = (
                            f"The permit requires {get_setting_name(change.code)} on column {change.column!r},"
                            f" but column {other!r} is derived from {source!r} and would expose the original values."
                            f" Remove {other!r} from the query."
                        )
                        raise build_unwritable_error("obligation_column_invalid", problem, column=other)

    def _get_source_columns(self, column: str) -> list[str]:
        return [
            source for name in find_matching_columns(self.sources, column) for source in self.sources[name]
        ]

    def _is_already_masked(self, change: ColumnObligation) -> bool:
        batches = (batch for table in self.tables for batch in table.iter_column_batches(change.column))
        return all(satisfies_obligation(batch.column(0), change, PermitValues()) for batch in batches)

    def prepare_permit(
        self, file: str, permitted: PermittedOutput
    ) -> tuple[PermittedOutput, list[str], bool]:
        """Validate an agent's query result, and adapt the permit for storing that result.

        The adapted permit doesn't reapply a filter list that was already applied to the queried tables.

        Returns:
            Three values: the adapted permit; the IDs of the pseudonym keys to list in the result's record; and whether
                any filter list remains to be applied.

        Raises:
            `UnwritableError`: if values that aren't in the queried tables would be pseudonymized or looked up in a
                filter list.
        """
        earlier = UpstreamMasking(
            sorted(replacement for table in self.tables for replacement in table.pseudonyms)
        )
        values = replace(permitted.values or PermitValues(), earlier={permitted.asset: earlier})
        met = find_common_list_filters(
            [({fold_case(name) for name in table.columns}, table.lists) for table in self.tables]
        )
        result = ExtractTable([file], list(self.sources), by_agent=True)
        obligations = list[CodedReason]()
        lists = dict(values.lists)
        computed_keys = set[str]()
        for obligation in permitted.obligations:
            is_met = obligation.code in LIST_FILTERS and _get_list_version_id(obligation, values) in met
            if obligation.code in LIST_FILTERS:
                for change in parse_column_obligations([obligation], self.sources):
                    self._require_values_from_sources(
                        change, _collect_distinct_values(result, change), include_agent_tables=is_met
                    )
            if is_met:
                # Use an empty list, so that rows with a null value are still removed.
                lists[""] = FilterListValues(b"", b"")
            obligations.append(
                CodedReason(WITHOUT_LISTED, {**obligation.parameters, "list": ""}) if is_met else obligation
            )
        for change in parse_column_obligations(permitted.obligations, self.sources):
            if change.code == PSEUDONYM and find_matching_columns(
                permitted.filter_allowed_columns(self.sources), change.column
            ):
                texts = _collect_distinct_values(result, change)
                if any(map(is_pseudonym, texts)) and can_reuse_pseudonyms(change, values):
                    texts = {text for text in texts if not is_pseudonym(text)}
                computed_keys.update(
                    [compute_pseudonym_key_id(values.keys[str(change.value)]).hex()] if texts else ()
                )
                self._require_values_from_sources(change, texts, include_agent_tables=False)
        inherited_keys = (
            {key for table in self.tables for key in table.keys}
            if _find_pseudonym_columns([file])
            else set[str]()
        )
        applies_list = any(
            obligation.code in LIST_FILTERS and obligation.parameters["list"] for obligation in obligations
        )
        permitted = replace(permitted, obligations=obligations, values=replace(values, lists=lists))
        return permitted, sorted(computed_keys or inherited_keys), applies_list

    def _require_values_from_sources(
        self, change: ColumnObligation, texts: set[bytes], *, include_agent_tables: bool
    ) -> None:
        """Raise an error if an agent's query made up values in a column instead of selecting them from a table.

        Each value must occur in one of the table columns that the result's column is derived from.

        Args:
            change: The obligation that specifies which column of the result to check.
            texts: That column's distinct values. Values are removed from this set as they are found.
            include_agent_tables: Whether to also search tables whose values were written by an agent.
        """
        tables = [table for table in self.tables if include_agent_tables or not table.by_agent]
        for source in self._get_source_columns(change.column):
            if texts:
                for batch in (rows for table in tables for rows in table.iter_column_batches(source)):
                    with suppress(UnwritableError):
                        texts -= collect_canonical_ids(batch.column(0), change)
        if texts:
            reason = (
                "the query generated some of the column's values instead of selecting them unchanged from a"
                " pipeline's table"
            )
            raise build_agent_values_error(change, reason)


def _collect_distinct_values(table: ExtractTable, change: ColumnObligation) -> set[bytes]:
    names = find_matching_columns(table.columns, change.column)
    columns: Iterator[Any] = (batch.column(0) for name in names for batch in table.iter_column_batches(name))
    return set[bytes]().union(*(collect_canonical_ids(column, change) for column in columns))
