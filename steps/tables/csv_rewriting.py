"""Rewrites a CSV file with some of its rows and columns, so that the remaining cells are read as they were before.

Each remaining cell and column name is copied exactly as written, because its quotes can carry meaning (see
`csv_cells`). That isn't always enough, since a column's type can depend on what was removed. For example, `10115` is
text only while `01067` is in its column. Such a column is therefore quoted in the way that Comity marks its type.

Importing this module imports pandas and pyarrow.
"""

from __future__ import annotations

import codecs
from typing import Any, Final, NamedTuple

import numpy as np

from comity.steps.tables import csv_cells
from comity.steps.tables.arrow import Table, pa, pc, pd, redact_errors
from comity.steps.tables.formats import build_unwritable_error

_NUMBER_KINDS: Final = frozenset({"integer", "floating", "mixed-integer-float"})
_MARKED_KINDS: Final = frozenset({"decimal", "date", "datetime", "datetime64", "time", "timedelta64"})
"""The kinds of values, as pandas names them, that a quoted column name marks."""


@redact_errors
def rewrite_csv(data: bytes, original: Table, remaining: Table, rows: Any) -> bytes:
    """Return a canonical CSV file with only the cells of `remaining`.

    Args:
        original: all cells of the file, from `read_raw_csv_cells`.
        remaining: some of the rows and columns of `original`. Columns may have been replaced with new values.
        rows: a NumPy array with the position in `original` of each remaining row.

    Raises:
        `UnwritableError`: if no quoting makes a column read as it was before.
    """
    file = _RewrittenFile(data, original, remaining, rows)
    result = file.serialize()
    if not len(rows) or (len(rows) == original.num_rows and len(file.header) > 1 and file.has_same_style):
        return result
    before = csv_cells.read_typed_frame(data).iloc[rows]
    expected = {name: before[name] for name in file.copied_names}
    marked: set[str] = set()
    while True:
        after = csv_cells.read_typed_frame(result)
        changed = [
            name
            for name, values in expected.items()
            if not _is_read_alike(values, after[name], file.is_quoted_marker[name])
        ]
        if marked.issuperset(changed):
            break
        marked.update(changed)
        file.mark_types(expected, changed)
        result = file.serialize()
    for name in changed:
        # A single decimal can't always be marked. It is then read as a float, but only if no digit is lost.
        if _infer_kind(expected[name]) != "decimal" or _infer_kind(after[name]) != "number":
            message = (
                f"Column {name!r} would be read with another type after the withheld data is removed from the"
                " CSV file. Write the output as Parquet, which stores types."
            )
            raise build_unwritable_error("column_not_writable", message, column=name)
    return result


class _QuotingStyle(NamedTuple):
    """The properties of a whole CSV file that affect how each of its columns is read."""

    has_only_quoted_names: bool
    has_unquoted_name: bool
    is_fully_quoted: bool


def _detect_quoting_style(header: list[str], columns: list[Any]) -> _QuotingStyle:
    has_unquoted_name = any(name[:1] not in ("", '"') for name in header)
    return _QuotingStyle(
        all(name.startswith('"') for name in header),
        has_unquoted_name,
        not (has_unquoted_name or any(csv_cells.has_regex_match(cells, '^[^"]') for cells in columns)),
    )


def _flag_quoted_markers(cells: Any, style: _QuotingStyle) -> Any:
    """Return a mask of the cells, such as `""` and `"NA"`, that only their quotes distinguish from a missing value."""
    markers = [f'"{marker}"' for marker in csv_cells.MISSING_MARKERS]
    if style.is_fully_quoted:
        markers = ['""'] if csv_cells.has_regex_match(cells, "^$") else []
    return pc.is_in(cells, value_set=pa.array(markers, pa.string())).to_numpy()


class _RewrittenFile:
    """The header and cells of the new file, including their quotes.

    Attributes:
        copied_names: the columns whose values are those of the original file.
        is_quoted_marker: for each copied column, a mask of the cells that must keep their quotes, such as `""`.
        has_same_style: whether both files have the same `_QuotingStyle`. If so, and no rows are removed, each copied
            column is read as before, unless it is the only column.
    """

    def __init__(self, data: bytes, original: Table, remaining: Table, rows: Any) -> None:
        header, self._line_ending = csv_cells.read_verbatim_header(data)
        verbatim = csv_cells.read_verbatim_cells(data, len(header), range(len(header)))
        style = _detect_quoting_style(header, verbatim)
        quoted_names = csv_cells.get_quoted_columns(original)
        self._byte_order_mark = codecs.BOM_UTF8 if data.startswith(codecs.BOM_UTF8) else b""
        self._blank_line = '""'
        self._table = remaining
        self._cells: list[Any] = []
        self.header: list[str] = []
        self.copied_names: list[str] = []
        self.is_quoted_marker: dict[str, Any] = {}
        for name, column in zip(remaining.column_names, remaining.columns, strict=True):
            position = int(original.schema.get_field_index(name))
            self.header.append(header[position])
            if column.equals(original.column(position).take(rows)):
                self.copied_names.append(name)
                self._cells.append(verbatim[position].take(rows))
                self.is_quoted_marker[name] = _flag_quoted_markers(verbatim[position], style)[rows]
            else:
                # Quote all new values alike, because the quotes of a replaced cell could reveal something about it.
                is_text = name in quoted_names and not pa.types.is_integer(column.type)
                self._cells.append(csv_cells.quote_cells(column, is_quoted=is_text or style.is_fully_quoted))
        self.has_same_style = _detect_quoting_style(self.header, self._cells) == style

    def serialize(self) -> bytes:
        return self._byte_order_mark + csv_cells.join_into_csv(
            self.header, self._cells, line_ending=self._line_ending, blank_line=self._blank_line
        )

    def mark_types(self, expected: dict[str, Any], names: list[str]) -> None:
        """Quote the header, and the cells of the columns in `names`, so that they are read as the `expected` values."""
        self._blank_line = csv_cells.SINGLE_COLUMN_NULL
        kinds = {name: _infer_kind(values) for name, values in expected.items()}
        for position, name in enumerate(self._table.column_names):
            if self.header[position].strip('"'):
                self.header[position] = csv_cells.quote_if_needed(
                    name, is_quoted=kinds.get(name) in _MARKED_KINDS
                )
        is_header_quoted = all(name.startswith('"') for name in self.header)
        for name in names:
            texts = self._table.column(name)
            is_marker = self.is_quoted_marker[name]
            is_name_ambiguous = csv_cells.needs_quotes(name) or (
                is_header_quoted and kinds[name] == "decimal"
            )
            if is_name_ambiguous and kinds[name] in _MARKED_KINDS:
                cells = csv_cells.quote_first_value(texts)
            else:
                texts = texts.fill_null("")
                is_text = expected[name].notna().to_numpy() & (kinds[name] == "string")
                # Quoting `NA` would merge it with the column's `"NA"`.
                is_text &= ~pc.is_in(texts, value_set=texts.filter(is_marker)).to_numpy()
                cells = csv_cells.quote_cells(texts, is_quoted=pa.array(is_text | is_marker))
            self._cells[self._table.schema.get_field_index(name)] = cells


def _infer_kind(values: Any) -> str:
    """Return the kind of values in a pandas Series. Integers and floats are alike, because quotes can't mark them."""
    kind: str = pd.api.types.infer_dtype(values, skipna=True) if values.notna().any() else "empty"
    return "number" if kind in _NUMBER_KINDS else kind


def _is_read_alike(before: Any, after: Any, is_quoted_marker: Any) -> bool:
    """Check whether two readings of the same cells have the same missing values and the same kind of other values.

    A cell such as `""` may change from a missing value to text, because it keeps its quotes for other readers.
    """
    is_compared = ~(is_quoted_marker & before.isna().to_numpy())
    before = before[is_compared]
    after = after[is_compared]
    return np.array_equal(before.isna(), after.isna()) and _infer_kind(before) == _infer_kind(after)
