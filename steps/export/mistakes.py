"""Catches the mistakes with which an export would comply with its permit, but not be what its sender expects."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from itertools import product
from typing import Any, Final

from comity.node.client import PermittedOutput
from comity.protocol.decision_inputs.column_classes import filter_listed_columns
from comity.protocol.decision_inputs.value_obligations import (
    LIST_FILTERS,
    WITHOUT_LISTED,
)
from comity.protocol.serialization.name_escaping import AssetName, unescape_asset_names
from comity.steps.enforcement.column_names import find_replaced_columns, resolve_column_obligations
from comity.steps.enforcement.export_checks import format_column_names
from comity.steps.enforcement.masking import normalize_person_ids
from comity.steps.enforcement.nested_fields import require_no_unrestrictable_columns
from comity.steps.enforcement.restriction import iter_nested_columns
from comity.steps.tables.arrow import Table, pa, pc
from comity.steps.tables.formats import build_unwritable_error
from comity.steps.tables.pandas_types import STRING_TYPES, decode_dictionary

DISTINCT_VALUES_MIN: Final = 3
"""Columns with fewer distinct values, such as flags, are often equal by coincidence."""


@dataclass(frozen=True, slots=True)
class Expectations:
    """The IDs in each imported list, and whether the source is a CSV file whose separator wasn't specified."""

    lists: Mapping[str, Table]
    is_separator_detected: bool


def require_lists_used(permitted: PermittedOutput, lists: Mapping[str, Table]) -> None:
    """Refuse an export that doesn't filter with an imported list, because the list's people would be sent."""
    filters = (each for each in permitted.obligations if each.code in LIST_FILTERS)
    used = sorted({_get_list_name(permitted, each.parameters["list"]) for each in filters})
    for name in lists:
        if name not in used:
            advice = f"It uses {', '.join(used)}" if used else "Add `without_listed` to its entry"
            raise build_unwritable_error(
                "export_not_sendable",
                f"Its policy doesn't filter it with the imported list {name}. {advice}.",
            )


def _get_list_name(permitted: PermittedOutput, value: object) -> str:
    return unescape_asset_names(str(value).removeprefix(f"{AssetName.from_id(permitted.asset).member}/"))


def require_no_duplicate_of_replaced(sample: Table, permitted: PermittedOutput) -> None:
    """Refuse a column that would be sent unchanged, although it equals a replaced column in every sampled row."""
    allowed = permitted.filter_allowed_columns(sample.column_names)
    exempt = filter_listed_columns(allowed, permitted.export.unsearched if permitted.export else ())
    replaced = find_replaced_columns(allowed, permitted)
    for source, name in product(sorted(replaced), sorted(set(allowed) - replaced - set(exempt))):
        if _has_same_values(sample.column(source), sample.column(name)):
            text = (
                f"Column {name!r} has the same values as {source!r}, which the permit replaces. Replace both, remove"
                f" {name!r} from `keep`, or list it under `plain` if it may be sent."
            )
            raise build_unwritable_error("column_copied", text, column=name, source=source)


def _has_same_values(one: Any, other: Any) -> bool:
    with suppress(pa.ArrowException):
        # Most columns already differ in their first rows.
        for rows in (10, len(one)):
            texts = one[:rows].cast(pa.large_string())
            if not texts.equals(other[:rows].cast(pa.large_string())):
                return False
            if rows == len(one):
                return bool(pc.count_distinct(texts).as_py() >= DISTINCT_VALUES_MIN)
    return False


def require_no_nested_fields(schema: Any, permitted: PermittedOutput) -> None:
    """Refuse nested fields even in JSON that the permit allows, because a delivered file could lose the JSON type."""
    allowed = permitted.filter_allowed_columns(schema.names)
    unchanged = set(allowed) - find_replaced_columns(allowed, permitted)
    require_no_unrestrictable_columns(
        (name for name in iter_nested_columns(schema) if name in unchanged), permitted
    )


def require_csv_types(schema: Any, permitted: PermittedOutput) -> None:
    """Refuse the columns that a CSV file would contain only in Python's notation."""
    allowed = permitted.filter_allowed_columns(schema.names)
    replaced = find_replaced_columns(allowed, permitted)
    for name in allowed:
        kind = decode_dictionary(schema.empty_table().column(name)).type
        is_binary = kind in (
            pa.binary(),
            pa.large_binary(),
            pa.binary_view(),
        ) or pa.types.is_fixed_size_binary(kind)
        if name not in replaced and (is_binary or pa.types.is_nested(kind)):
            raise build_unwritable_error(
                "export_not_sendable",
                f"Column {name!r} has the type {kind}, which CSV can't represent. Export a Parquet file, or"
                " convert the column to text in the source.",
            )


def warn_about_missing_columns(
    names: list[str], permitted: PermittedOutput, warn: Callable[[str], None]
) -> None:
    if missing := [name for name in permitted.columns if not filter_listed_columns(names, [name])]:
        warn(
            f"The source lacks these allowlisted columns, so the file does too: {format_column_names(missing)}."
        )


def check_leading_zeros(reader: Any, permitted: PermittedOutput, lists: Mapping[str, Table]) -> Any:
    """Return a reader that fails at its end if an opted-out ID occurs only with different leading zeros.

    Filters treat `020` and `20` as different people, but spreadsheets remove leading zeros.
    """
    for obligation in resolve_column_obligations(reader.schema.names, permitted):
        name = _get_list_name(permitted, obligation.value)
        if obligation.code == WITHOUT_LISTED and name in lists:
            listed = _select_numeric_ids(lists[name].column(0), obligation.column)
            if len(listed):
                batches = _iter_checked_batches(reader, obligation.column, listed, name)
                reader = pa.RecordBatchReader.from_batches(reader.schema, batches)
    return reader


def _iter_checked_batches(reader: Any, column: str, listed: Any, list_name: str) -> Iterator[Any]:
    unpadded = pc.ascii_ltrim(listed, "0")
    is_found = pa.repeat(False, len(listed))
    is_similar = is_found
    for batch in reader:
        ids = _select_numeric_ids(batch.column(column), column)
        is_found = pc.or_(is_found, pc.is_in(listed, value_set=ids))
        is_similar = pc.or_(is_similar, pc.is_in(unpadded, value_set=pc.ascii_ltrim(ids, "0")))
        yield batch
    if count := pc.sum(pc.and_not(is_similar, is_found)).as_py():
        raise build_unwritable_error(
            "export_not_sendable",
            f"{count:,} of the IDs in {list_name} appear in column {column!r} only with a different number of leading"
            " zeros, so those people would not be removed. Write the IDs in the list as they are in the source.",
        )


def _select_numeric_ids(cells: Any, column: str) -> Any:
    """Return the IDs that consist of digits once they are normalized, as `20.0` and `1,001` do."""
    cells = decode_dictionary(pa.chunked_array([cells]) if isinstance(cells, pa.Array) else cells)
    is_text = cells.type in (*STRING_TYPES, pa.string_view())
    if not (is_text or pa.types.is_integer(cells.type)):
        is_fraction = pa.types.is_floating(cells.type) or pa.types.is_decimal(cells.type)
        texts = normalize_person_ids(pc.unique(cells), column) if is_fraction else pa.array([], pa.string())
        return texts.filter(pc.ascii_is_decimal(texts))
    texts = cells.cast(pa.string()).combine_chunks().drop_null()
    # Normalizing is slow, and can't turn an ID with a letter into digits.
    others = texts.filter(
        pc.invert(pc.or_(pc.ascii_is_decimal(texts), pc.match_substring_regex(texts, "[a-df-zA-DF-Z]")))
    )
    texts = pa.concat_arrays([texts, normalize_person_ids(others, column)]) if len(others) else texts
    return texts.filter(pc.ascii_is_decimal(texts))
