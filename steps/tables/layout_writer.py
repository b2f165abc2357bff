"""Streams a table to a delimited text file in a given layout, and refuses a value that a reader would get wrong.

Unlike the CSV files in Comity's stores, these files have no marks for the columns' types. Importing this module imports
pandas and pyarrow.
"""

from __future__ import annotations

import codecs
from collections.abc import Collection, Iterator, Sequence
from typing import Any, Final

from comity.node.client.file_layout import QUOTED_EMPTY, FileLayout, LayoutColumn, is_encodable
from comity.steps.tables import csv_batches, csv_cells
from comity.steps.tables.arrow import Table, pa, pc, redact_errors
from comity.steps.tables.batches import BatchedTable, iter_even_batches
from comity.steps.tables.formats import build_unwritable_error
from comity.steps.tables.layout_values import (
    UnrepresentableError,
    format_dates,
    format_iso_dates,
    format_places,
    has_any,
    is_date_type,
)
from comity.steps.tables.pandas_types import (
    STRING_TYPES,
    concatenate_string_bytes,
    decode_dictionary,
    may_contain_any,
)

_LINE_ENDINGS: Final = {"lf": "\n", "crlf": "\r\n"}
_SKIPPED_LINE: Final = r"^([ \t]+|\\\.)$"
"""Matches a line that readers skip, or that PostgreSQL takes for the end of the file."""


def find_layout_source(entry: LayoutColumn, names: Collection[str]) -> str | None:
    """Return the column with an entry's name, or else the only one that differs from it in case."""
    if entry.column in names:
        return entry.column
    matches = [name for name in names if name.casefold() == entry.column.casefold()]
    return matches[0] if len(matches) == 1 else None


class LayoutWriter:
    """The writer of one table, in a layout from `resolve_layout`. A listed column that the table lacks is null.

    Args:
        numbers: The columns that contain numbers, even if their type is text.
    """

    def __init__(self, table: BatchedTable, layout: FileLayout, numbers: Collection[str] = ()) -> None:
        self._table = table
        self._layout = layout
        self._numbers = numbers
        self._is_untyped = csv_batches.has_raw_cells(table)
        self._columns = layout.columns or [LayoutColumn(name) for name in table.schema.names]
        names = set(table.schema.names)
        self._sources = [find_layout_source(entry, names) for entry in self._columns]

    def iter_chunks(self) -> Iterator[bytes]:
        """Yield the file's bytes, or raise `UnwritableError` if the layout can't represent a column."""
        self._require_typed_source()
        encoder = codecs.getincrementalencoder(self._layout.encoding)()
        yield encoder.encode(self._format_header() if self._layout.header else "")
        for batch in iter_even_batches(self._table.tables):
            lines = self._format_rows(batch)
            yield lines if self._layout.encoding == "utf-8" else encoder.encode(lines.decode())

    def _require_typed_source(self) -> None:
        """Refuse the settings that would have no effect, because they select columns by type."""
        if not self._is_untyped:
            return
        settings = ["true", "false", "date_format", "timestamp_format", "decimal_places"]
        if all(entry.decimal_places is None for entry in self._columns):
            settings.append("decimal_separator")
        for setting in settings:
            if getattr(self._layout, setting) != getattr(FileLayout(), setting):
                raise build_unwritable_error(
                    "export_not_sendable",
                    f"The layout's `{setting}` would have no effect, because the columns of a CSV source have no"
                    " types. Remove it. To format a column, give that column a `date_format` or `decimal_places`.",
                )

    def _format_header(self) -> str:
        layout = self._layout
        cells: list[str] = []
        for entry in self._columns:
            name = entry.heading
            needs_quotes = bool(set(name) & {layout.separator, *'"\r\n'})
            if (
                (needs_quotes and layout.quoting == "none")
                or "\0" in name
                or not is_encodable(name, layout.encoding)
            ):
                message = f"The layout can't represent the name {name!r}. Give that column another name in the layout."
                raise build_unwritable_error("column_not_writable", message, column=entry.column)
            cells.append(
                csv_cells.quote_if_needed(name, is_quoted=True)
                if needs_quotes or layout.quoting == "all"
                else name
            )
        return layout.separator.join(cells) + _LINE_ENDINGS[layout.line_ending]

    @redact_errors
    def _format_rows(self, batch: Table) -> bytes:
        cells: list[Any] = []
        for entry, source in zip(self._columns, self._sources, strict=True):
            column = (
                pa.nulls(batch.num_rows)
                if source is None
                else decode_dictionary(batch.column(source)).combine_chunks()
            )
            try:
                texts, is_text = self._spell_values(column, entry, source or "")
                cells.append(self._build_cells(texts.cast(pa.large_string()), is_text=is_text))
            except UnrepresentableError as exc:
                name = source or entry.column
                raise build_unwritable_error(
                    "column_not_writable", f"Column {name!r} {exc}.", column=name
                ) from None
        cells[-1] = csv_cells.join_elementwise(
            cells[-1], _LINE_ENDINGS[self._layout.line_ending], separator=""
        )
        return _read_characters(csv_cells.join_elementwise(*cells, separator=self._layout.separator))

    def _spell_values(self, column: Any, entry: LayoutColumn, name: str) -> tuple[Any, bool]:
        """Return a column's values as unquoted strings, and whether they count as text."""
        layout = self._layout
        kind = column.type
        if pa.types.is_null(kind):
            return column, False
        if entry.date_format:
            return format_dates(column, entry.date_format), False
        if is_date_type(kind):
            date_format = layout.date_format if pa.types.is_date(kind) else layout.timestamp_format
            texts = format_dates(column, date_format) if date_format else format_iso_dates(column)
            is_text = False
        elif pa.types.is_boolean(kind) and not self._is_untyped:
            texts = pc.if_else(column, layout.true, layout.false)
            is_text = False
        elif pa.types.is_integer(kind):
            texts = column.cast(pa.large_string())
            is_text = False
        elif kind in STRING_TYPES or (self._is_untyped and not pa.types.is_decimal(kind)):
            texts = column.cast(pa.large_string())
            is_text = not self._is_untyped and name not in self._numbers
        else:
            texts, is_text = _spell_as_in_stores(column, name)

        # Integers are often IDs, so only a column's own setting gives them decimal places.
        is_fraction = pa.types.is_decimal(kind) or pa.types.is_floating(kind) or name in self._numbers
        if entry.decimal_places is None and not is_fraction:
            return texts, is_text
        places = layout.decimal_places if entry.decimal_places is None else entry.decimal_places
        if places is not None:
            texts = format_places(texts.cast(pa.large_string()), places)
        if layout.decimal_separator != ".":
            texts = pc.replace_substring(texts, ".", layout.decimal_separator)
        return texts, False

    def _build_cells(self, texts: Any, *, is_text: bool) -> Any:
        """Quote a column's values, and spell its nulls."""
        layout = self._layout
        if layout.empty_as_null:
            texts = pc.if_else(pc.equal(texts, ""), None, texts)
        self._require_distinct_from_null(texts)
        if not layout.encoding.startswith("utf-") and not is_encodable(
            _read_characters(texts).decode(), layout.encoding
        ):
            raise UnrepresentableError(
                f"has a character that {layout.encoding} lacks. Replace it in a view, or use `--layout encoding=utf-8`"
            )
        if layout.quoting == "all" or (layout.quoting == "text" and is_text):
            cells = csv_batches.quote_texts(texts)
        else:
            cells = self._quote_where_needed(texts)
        return cells.fill_null(self._spell_null()) if cells.null_count else cells

    def _require_distinct_from_null(self, texts: Any) -> None:
        null = self._layout.null
        is_null_empty = null == QUOTED_EMPTY or (not null and self._layout.quoting == "none")
        if is_null_empty and has_any(pc.equal(texts, "")):
            raise UnrepresentableError(
                "has an empty string, which would be read as null. To accept that, set `empty_as_null` to true"
            )
        if null not in ("", QUOTED_EMPTY) and has_any(pc.equal(texts, null)):
            raise UnrepresentableError(
                "has a value that would be read as null. Set `null` to another spelling"
            )

    def _spell_null(self) -> str:
        """Return the cell for a null, which can't be empty if it is the whole line, because readers skip that line."""
        layout = self._layout
        if layout.null or len(self._columns) > 1:
            return layout.null
        if layout.is_default:
            return QUOTED_EMPTY if self._is_untyped else csv_cells.SINGLE_COLUMN_NULL
        raise UnrepresentableError(
            "has a null, which would be an empty line. Set `null` to another spelling, or remove such rows in a view"
        )

    def _quote_where_needed(self, texts: Any) -> Any:
        layout = self._layout
        is_unquoted = layout.quoting == "none"
        is_only_column = len(self._columns) == 1
        marks = [layout.separator, '"', "\r", "\n"]
        masks: list[Any] = []
        # Searching all characters at once is many times quicker than searching each value.
        characters = concatenate_string_bytes(texts)
        for mark in marks:
            if mark.encode() in characters:
                # Without quoting, a quote is an ordinary character, unless it starts a value.
                search = pc.starts_with if is_unquoted and mark == '"' else pc.match_substring
                masks.append(search(texts, mark))
        if is_only_column:
            masks.append(pc.match_substring_regex(texts, _SKIPPED_LINE))
        if is_only_column or not (is_unquoted or layout.null):
            masks.append(pc.equal(texts, ""))
        needs_quotes = _combine_masks(masks)
        if needs_quotes is None:
            return texts
        if is_unquoted:
            raise UnrepresentableError(
                "has a value that needs quotes, such as one with the separator or a line break. Set `quoting` to"
                " minimal, or replace the character in a view"
            )
        return pc.if_else(needs_quotes, csv_batches.quote_texts(texts), texts)


def _combine_masks(masks: Sequence[Any]) -> Any:
    """Return the union of the masks, or `None` if it selects nothing."""
    union = None
    for mask in filter(has_any, masks):
        union = mask if union is None else pc.or_(union, mask)
    return union


def _spell_as_in_stores(column: Any, name: str) -> tuple[Any, bool]:
    """Return the unquoted text that Comity's CSV stores write for a column, and whether they quote it."""
    cells = csv_batches.format_column(pa.table([column], names=[name]), name).cast(pa.large_string())
    if isinstance(cells, pa.ChunkedArray):
        cells = cells.combine_chunks()
    if column.null_count:
        cells = pc.if_else(column.is_valid(), cells, None)
    if not (may_contain_any(cells, b'"') and has_any(pc.starts_with(cells, '"'))):
        return cells, False
    return pc.replace_substring(pc.utf8_slice_codeunits(cells, 1, -1), '""', '"'), True


def _read_characters(texts: Any) -> bytes:
    """Return the values of a `large_string` array, joined without a separator."""
    # A null's slot may still contain characters.
    return concatenate_string_bytes(texts.drop_null())
