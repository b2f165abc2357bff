"""Converts a site's offered table to the coalition's table definition for pooled queries.

It applies the `--column` and `--value` mappings, parses numbers and dates, and explains each column that can't be
converted.
"""

from __future__ import annotations

import contextlib
import shlex
from collections.abc import Mapping
from dataclasses import dataclass
from difflib import get_close_matches
from itertools import islice
from typing import Any, Final

from comity.libraries.phrases import format_first_items
from comity.protocol.pooling.terms import Column, TableTerms
from comity.steps.pooling.offered_files import read_offered_file
from comity.steps.pooling.time_zones import (
    convert_timestamp_strings_to_dates,
    convert_timestamps_to_dates,
    has_time_zone,
)
from comity.steps.tables.arrow import Table, replace_view_types
from comity.steps.tables.csv_header import MISSING_VALUE_PATTERN
from comity.steps.tables.csv_normalization import (
    NUMBER_PATTERNS,
    THOUSANDS_SEPARATORS,
    UNICODE_MINUS,
)
from comity.steps.tables.pandas_types import STRING_TYPES, decode_dictionary, pa, pc

__all__ = [
    "ConvertedColumns",
    "as_text",
    "convert_to_table_terms",
    "find_site_column",
    "read_offered_file",
    "replace_placeholders_with_null",
]

FLOAT_MAX: Final = 1e140
"""The limit on the magnitude of a value. The sum of squares of larger numbers could overflow to infinity."""
_SHOWN_VALUES: Final = 5
_SHOWN_NAMES: Final = 20
_TRUE: Final = ("true", "t", "yes", "y", "1", "1.0")
_FALSE: Final = ("false", "f", "no", "n", "0", "0.0")
_TIME: Final = r"[T ]\d\d?:\d\d(:\d\d([.,]\d+)?)? ?([AP]M|Z|UTC|[+-]\d\d(:?\d\d)?)?$"
_YEAR_LAST: Final = r"^(\d\d?)[./-](\d\d?)[./-](\d{4})$"


@dataclass(frozen=True, slots=True)
class ConvertedColumns:
    """The result of converting a site's table to the coalition's table definition.

    Attributes:
        table: the columns that were converted successfully.
        sources: the site's name for each converted column.
        errors: a message for each column that couldn't be converted. Messages quote values from the table.
        zoned_columns: the site's names for the date columns that were derived from timestamps with a time zone.
    """

    table: Table
    sources: dict[str, str]
    errors: dict[str, str]
    zoned_columns: list[str]


class _ColumnMismatchError(Exception):
    """Raised when a site's column doesn't match the table definition.

    The message is a sentence fragment, such as "is empty", which the caller appends to the column's name.
    """


def convert_to_table_terms(
    table: Table,
    terms: TableTerms,
    columns: Mapping[str, str],
    values: Mapping[str, Mapping[str, str]],
    zone: str = "",
) -> ConvertedColumns:
    """Convert a site's columns to the names and types in the table definition. The person ID becomes a string.

    Args:
        columns: a mapping from column names in the definition to the site's column names.
        values: for each column in the definition, a mapping from the site's values to the definition's values. An empty
            string means null.
        zone: the time zone in which timezone-aware timestamps are converted to dates. By default, the date is used as
            written.
    """
    converted = table.select([])
    sources = dict[str, str]()
    errors = dict[str, str]()
    zoned_columns: list[str] = []
    mappings = {name.casefold(): mapping for name, mapping in values.items()}
    for name in terms.names:
        column = terms.find_column(name)
        source = find_site_column(table, name, columns)
        exclusion_hint = (
            f" Alternatively, exclude the column with {_format_cli_option('without', name)}."
            if column
            else ""
        )
        if source is None:
            suggested_column = _guess_site_column(name, table.column_names)
            errors[name] = (
                f"Column {_map_column_name(name, columns)!r} is missing from the table or is ambiguous. Map one"
                " of your columns to it with"
                f" {_format_cli_option('column', f'{name}={suggested_column}')}.{exclusion_hint} The table's"
                f" columns are {_format_value_excerpt(table.column_names, _SHOWN_NAMES)}."
            )
            continue
        cells = decode_dictionary(replace_view_types(table.select([source])).column(0))
        try:
            mapping = mappings.get(name.casefold(), {})
            cells = _apply_value_mapping(cells, mapping)
            converted = converted.append_column(
                name,
                _convert_and_validate_column(cells, column, zone, mapping)
                if column
                else _normalize_person_ids(cells),
            )
            sources[name] = source
            if column and column.type == "date" and has_time_zone(cells):
                zoned_columns.append(source)
        except _ColumnMismatchError as exc:
            errors[name] = f"Column {source!r} {exc}.{exclusion_hint}"
        except pa.ArrowException:
            expected = column.type if column else "text"
            errors[name] = (
                f"Column {source!r} has type {cells.type}. Convert it to {expected}.{exclusion_hint}"
            )
    return ConvertedColumns(
        converted.replace_schema_metadata(None) if sources else converted, sources, errors, zoned_columns
    )


def find_site_column(table: Table, name: str, columns: Mapping[str, str]) -> str | None:
    """Return the site's column that corresponds to column `name` of the table definition.

    Returns `None` if there is no match or more than one.
    """
    target_name = _map_column_name(name, columns)
    names: list[str] = table.column_names
    matches = [candidate for candidate in names if candidate == target_name]
    matches = matches or [
        candidate for candidate in names if candidate.strip().casefold() == target_name.casefold()
    ]
    return matches[0] if len(matches) == 1 else None


def as_text(cells: Any) -> Any:
    """Convert a column to trimmed strings. Empty strings and NaN become null, and whole floats have no exponent."""
    if pa.types.is_floating(cells.type):
        cells = pc.if_else(pc.is_nan(cells), None, cells)
        with contextlib.suppress(pa.ArrowInvalid):
            cells = cells.cast(pa.int64())
    texts = pc.utf8_trim_whitespace(cells.cast(pa.string()))
    return pc.if_else(pc.equal(texts, ""), None, texts)


def replace_placeholders_with_null(texts: Any) -> Any:
    """Replace placeholder strings, such as `NA` and `-`, with null."""
    return pc.if_else(pc.match_substring_regex(texts, rf"{MISSING_VALUE_PATTERN}|^(\\N|NaT)$"), None, texts)


def _guess_site_column(name: str, site_columns: list[str]) -> str:
    """Return the site's column name that is most similar to `name`, or the placeholder `YOURS` if none is similar.

    The first two letters must match, because a wrong guess, such as `Tage` for `age`, would pool the wrong column.
    """
    similar = [candidate for candidate in site_columns if candidate[:2].casefold() == name[:2].casefold()]
    return next(iter(get_close_matches(name, similar, 1)), "YOURS")


def _map_column_name(name: str, columns: Mapping[str, str]) -> str:
    return next(
        (
            site_column
            for defined_name, site_column in columns.items()
            if defined_name.casefold() == name.casefold()
        ),
        name,
    )


def _format_cli_option(flag: str, value: str) -> str:
    return f"`--{flag} {shlex.quote(value)}`"


def _apply_value_mapping(cells: Any, mapping: Mapping[str, str]) -> Any:
    if not mapping:
        return cells
    texts = as_text(cells).fill_null("")
    site_values = pa.array([value.strip() for value in mapping])
    indexes = pc.coalesce(
        *(pc.index_in(spelling, value_set=site_values) for spelling in (texts, _strip_zero_fraction(texts)))
    )
    return pc.coalesce(pa.array(list(mapping.values())).take(indexes), texts)


def _strip_zero_fraction(texts: Any) -> Any:
    return pc.replace_substring_regex(texts, r"^(-?\d+)\.0*$", r"\1")


def _normalize_person_ids(cells: Any) -> Any:
    if any(word in str(cells.type) for word in ("binary", "uuid")):
        cells = pa.array([str(value) if value else None for value in cells.to_pylist()], pa.string())
    ids = _strip_zero_fraction(replace_placeholders_with_null(as_text(cells)))
    if 0 < len(ids) == ids.null_count:
        raise _ColumnMismatchError("is empty, so people cannot be counted. Fill it with person IDs")
    return ids


def _convert_and_validate_column(cells: Any, column: Column, zone: str, mapping: Mapping[str, str]) -> Any:
    """Cast values to the column's defined type, and check them against its allowed values, if it lists any."""
    typed = _cast_to_column_type(cells, column, zone)
    if not column.values:
        return typed
    is_listed = pc.is_in(typed, value_set=_cast_to_column_type(pa.array(column.values), column))
    if column.type == "text":
        typed = pc.if_else(pc.and_not(pc.equal(typed, "NA"), is_listed), None, typed)
    others: list[str] = sorted(as_text(pc.unique(typed.filter(pc.invert(is_listed))).drop_null()).to_pylist())
    if not others:
        return typed
    remedy = (
        _suggest_code_mapping(column, cells, typed, mapping)
        if column.type == "integer"
        else _suggest_value_mapping(column, others)
    )
    raise _ColumnMismatchError(
        f"contains {_format_value_excerpt(others)}, but the table definition allows only"
        f" {_format_value_excerpt(list(column.values), _SHOWN_NAMES)}."
        " Ask the member who invited you to add your values"
        f" to the definition, or {remedy}"
    )


def _suggest_value_mapping(column: Column, others: list[str]) -> str:
    flags: list[str] = []
    for value in others[:_SHOWN_VALUES]:
        similar = [
            allowed_value
            for allowed_value in column.values
            if allowed_value.casefold().startswith(value.casefold())
        ]
        flags.append(
            _format_cli_option(
                "value", f"{column.name}:{value}={similar[0] if len(similar) == 1 else 'THEIRS'}"
            )
        )
    return f"map them with {' '.join(flags)}"


def _suggest_code_mapping(column: Column, cells: Any, typed: Any, mapping: Mapping[str, str]) -> str:
    """Suggest `--value` options that map a site's integer codes to the codes in the table definition.

    The suggestion may also remap a code that is already valid. For example, if the site uses 1 and 2 where the
    definition has 0 and 1, the site's 1 must become 0.
    """
    pairs = pa.table({"code": typed, "spelling": _strip_zero_fraction(as_text(cells))}).drop_null()
    pairs = pairs.group_by(["code", "spelling"]).aggregate([]).sort_by("code")
    codes_by_spelling: dict[str, int] = dict(
        zip(pairs["spelling"].to_pylist(), pairs["code"].to_pylist(), strict=True)
    )
    codes = sorted(set(codes_by_spelling.values()))
    listed = sorted(map(int, column.values))
    shift = listed[0] - codes[0]
    is_mapped = any(mapping.values())

    def format_value_options(targets: Mapping[str, object]) -> str:
        options = (
            shlex.quote(f"{column.name}:{site_code}={target_code}")
            for site_code, target_code in targets.items()
        )
        return f"`--value {' --value '.join(islice(options, _SHOWN_NAMES))}`"

    if not is_mapped and [code + shift for code in codes] == listed:
        shifted = {spelling: code + shift for spelling, code in codes_by_spelling.items()}
        return (
            "map all of your codes. If they have the same meanings in the same order,"
            f" add {format_value_options(shifted)}"
        )
    if is_mapped or set(listed) <= set(codes):
        unlisted_codes = [spelling for spelling, code in codes_by_spelling.items() if code not in listed]
        return (
            f"map them with {format_value_options(dict.fromkeys(unlisted_codes, 'THEIRS'))}."
            " If they represent missing values, add"
            f" {format_value_options(dict.fromkeys(unlisted_codes, ''))}"
        )
    return (
        "map each of your codes to the code with the same meaning, using"
        f" {format_value_options(dict.fromkeys(codes_by_spelling, 'THEIRS'))}"
    )


def _format_value_excerpt(values: list[str], shown: int = _SHOWN_VALUES) -> str:
    return format_first_items([repr(value[:60]) for value in values], shown)


def _cast_to_column_type(cells: Any, column: Column, zone: str = "") -> Any:
    if column.type == "text":
        return as_text(cells)
    if (column.type, cells.type) == ("float", pa.float64()):
        return _require_finite(cells, column)
    if column.type == "date" and pa.types.is_timestamp(cells.type):
        return convert_timestamps_to_dates(cells, zone)
    distinct = pc.unique(cells.cast(pa.string()) if pa.types.is_null(cells.type) else cells)
    texts = replace_placeholders_with_null(as_text(distinct))
    if column.type == "date":
        typed = convert_timestamp_strings_to_dates(texts, _parse_dates(texts, column), zone)
    elif column.type == "boolean":
        lower = pc.utf8_lower(texts)
        _require_valid_values(
            pc.is_in(lower, value_set=pa.array(_TRUE + _FALSE)), texts, column, "true or false"
        )
        typed = pc.if_else(texts.is_valid(), pc.is_in(lower, value_set=pa.array(_TRUE)), None)
    else:
        typed = _parse_numbers(
            _normalize_number_separators(texts) if cells.type in STRING_TYPES else texts, column
        )
    return typed.take(pc.index_in(cells.cast(distinct.type), value_set=distinct))


def _require_valid_values(is_valid: Any, cells: Any, column: Column, expected: str) -> None:
    others = as_text(pc.unique(cells.filter(pc.invert(is_valid))).drop_null()).to_pylist()
    if others:
        expected = (
            f"one of {_format_value_excerpt(list(column.values), _SHOWN_NAMES)}"
            if column.values
            else expected
        )
        flag = _format_cli_option("value", f"{column.name}:{others[0]}=")
        mapping = _format_cli_option("value", f"{column.name}:{others[0]}=THEIRS")
        raise _ColumnMismatchError(
            f"contains {_format_value_excerpt(others)}, but the table definition requires {expected}."
            " Correct the table,"
            f" map a value with {mapping}, or treat a value as missing with {flag}"
        )


def _normalize_number_separators(texts: Any) -> Any:
    """Rewrite numeric strings to use a decimal point and no thousands separators.

    Points and commas are rewritten only if exactly one choice of decimal separator fits all values.
    """
    texts = pc.replace_substring(texts, UNICODE_MINUS, "-")
    separators = [
        separator
        for separator, pattern in NUMBER_PATTERNS.items()
        if pc.all(pc.match_substring_regex(texts, pattern)).as_py()
    ]
    if not separators:
        return texts
    texts = pc.replace_substring_regex(texts, f"[{THOUSANDS_SEPARATORS}]", "")
    if separators == [","]:
        return pc.replace_substring(pc.replace_substring(texts, ".", ""), ",", ".")
    return pc.replace_substring(texts, ",", "") if separators == ["."] else texts


def _require_finite(numbers: Any, column: Column) -> Any:
    # Adding zero turns -0.0 into 0.0, so that both fall into the same group.
    numbers = pc.add(pc.if_else(pc.is_nan(numbers), None, numbers), 0.0)
    _require_valid_values(
        pc.less(pc.abs(numbers), FLOAT_MAX), numbers, column, f"finite numbers below {FLOAT_MAX}"
    )
    return numbers


def _parse_numbers(texts: Any, column: Column) -> Any:
    is_number = pc.match_substring_regex(texts, r"^[+-]?(\d+\.?\d*|\.\d+)([eE][+-]?\d{1,3})?$")
    _require_valid_values(is_number, texts, column, "numbers such as 1234.5")
    floats = _require_finite(texts.cast(pa.float64()), column)
    if column.type == "float":
        return floats
    places = column.places if column.type == "decimal" else 0
    end = 10.0 ** (18 - places) if column.type == "decimal" else 2.0**63
    _require_valid_values(pc.less_equal(pc.abs(floats), end), texts, column, f"numbers below {end:.0f}")
    expected = f"at most {places} decimal places" if places else "integers"
    _require_valid_values(
        pc.or_(pc.equal(floats, 0), pc.greater(pc.abs(floats), 1e-10)), texts, column, expected
    )
    exact = texts.cast(pa.decimal256(76, 50))
    _require_valid_values(pc.equal(exact, pc.round(exact, places)), texts, column, expected)
    return exact.cast(pa.decimal128(18, places) if column.type == "decimal" else pa.int64())


def _parse_dates(texts: Any, column: Column) -> Any:
    days = pc.replace_substring_regex(texts, _TIME, "")
    days = pc.replace_substring_regex(days, r"^(\d{4})[./](\d\d?)[./](\d\d?)$", r"\1-\2-\3")
    days = pc.replace_substring_regex(days, r"^((?:19|20)\d\d)(\d\d)(\d\d)$", r"\1-\2-\3")
    days = pc.replace_substring_regex(days, r"^(\d\d?)\.(\d\d?)\.(\d{4})$", r"\3-\2-\1")
    is_date = pc.match_substring_regex(days, rf"^\d{{4}}-\d\d?-\d\d?$|{_YEAR_LAST}")
    _require_valid_values(is_date, texts, column, "dates with a four-digit year, such as 2024-01-31")
    interpretations: list[Any] = []
    for order in (r"\3-\2-\1", r"\3-\1-\2"):
        ordered = pc.replace_substring_regex(days, _YEAR_LAST, order)
        with contextlib.suppress(pa.ArrowInvalid):
            interpretations.append(pc.replace_substring_regex(ordered, r"-(\d)\b", r"-0\1").cast(pa.date32()))
    if not interpretations:
        raise _ColumnMismatchError(
            "contains a date that does not exist. Correct it, and use the format 2024-01-31"
        )
    if not interpretations[0].equals(interpretations[-1]):
        raise _ColumnMismatchError(
            "contains ambiguous dates that could be either day-first or month-first. Use the format"
            " 2024-01-31"
        )
    return interpretations[0]
