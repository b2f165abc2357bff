"""Rejects a Parquet file that has data outside its rows: in metadata, in unused categories, or in unreferenced bytes.

A step that uses Comity's client removes all three before it uploads a restricted table.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import chain, islice
from typing import Any, Final

from comity.node.client import PermittedOutput
from comity.steps.share_checks.file_metadata import has_data_in_metadata, iter_enum_categories
from comity.steps.share_checks.leftover_bytes import has_leftover_bytes
from comity.steps.share_checks.uploaded_tables import UploadedParquet
from comity.steps.tables.arrow import pa, pc
from comity.steps.tables.column_values import iter_leaf_arrays
from comity.steps.tables.formats import UnwritableError, build_unwritable_error
from comity.steps.tables.pandas_types import STRING_TYPES
from comity.steps.tables.parquet_types import has_unused_hints

_DICTIONARY_ENCODINGS: Final = frozenset({"PLAIN_DICTIONARY", "RLE_DICTIONARY"})
_CAST_ADVICE: Final = (
    "Cast categorical columns to strings before you write the file, or let Comity write the table."
)
_METADATA_ADVICE: Final = (
    "Remove the metadata, and cast any Polars column whose `Categories` have a name to `pl.String`. Alternatively, let"
    " the current version of Comity write the table."
)


def require_no_hidden_data(table: UploadedParquet, permitted: PermittedOutput) -> None:
    """Raise `UnwritableError` if a file contains anything other than its rows and a description of their types."""
    if has_data_in_metadata(table, permitted):
        raise _build_error("metadata that doesn't just describe its column types", _METADATA_ADVICE)
    if has_leftover_bytes(table):
        raise _build_error("bytes that belong to no column")
    if has_unused_hints(table.schema, table.iter_batches) or _has_unused_enum_categories(table):
        raise _build_error("categories that no row uses", _CAST_ADVICE)
    for leaf, column in enumerate(table.metadata.schema):
        if column.physical_type == "BYTE_ARRAY" and _has_unused_dictionary_values(table, leaf):
            raise _build_error(f"categories in column {column.path!r} that no row uses", _CAST_ADVICE)


def _build_error(
    finding: str, advice: str = "Let the current version of Comity write the table."
) -> UnwritableError:
    return build_unwritable_error(
        "staged_values_not_permitted",
        f"The file has {finding}, where withheld values could remain.",
        advice,
    )


def _has_unused_enum_categories(table: UploadedParquet) -> bool:
    for name, categories in iter_enum_categories(table.schema):
        leaves = chain.from_iterable(iter_leaf_arrays(batch[name]) for batch in table.iter_batches([name]))
        texts = (leaf for leaf in leaves if leaf.type in STRING_TYPES)
        if len(_remove_values(pa.array(categories, pa.large_string()), texts)):
            return True
    return False


def _has_unused_dictionary_values(table: UploadedParquet, leaf: int) -> bool:
    """Check a text column's dictionary pages, which can list categories even if its Arrow type has none."""
    # Arrow doesn't return the dictionary of a column that it reads as JSON.
    encoded = table.open_reader(read_dictionary=[leaf], arrow_extensions_enabled=False).reader
    plain = table.open_reader().reader

    def iter_values(row_groups: Iterable[int]) -> Iterator[Any]:
        for number in row_groups:
            for batch in plain.iter_batches(
                table.get_batch_rows(number), [number], [leaf], use_threads=False
            ):
                yield from iter_leaf_arrays(batch.column(0))

    unused = pa.array([], pa.large_binary())
    for number, group in enumerate(table.row_groups):
        chunk = group.column(leaf)
        # Older versions of Polars write a dictionary page without stating its offset.
        if not chunk.has_dictionary_page and _DICTIONARY_ENCODINGS.isdisjoint(chunk.encodings):
            continue
        # A batch that has any value comes with the whole dictionary.
        batches = encoded.iter_batches(table.get_batch_rows(number), [number], [leaf], use_threads=False)
        for dictionary in islice(filter(len, (_get_dictionary(batch.column(0)) for batch in batches)), 1):
            unused = pc.unique(pa.concat_arrays([unused, _remove_values(dictionary, iter_values([number]))]))
    # Each row group of a categorical column lists the categories of all the others too.
    return bool(len(_remove_values(unused, iter_values(range(len(table.row_groups))))))


def _get_dictionary(array: Any) -> Any:
    if pa.types.is_dictionary(array.type):
        return array.dictionary.cast(pa.large_binary())
    if pa.types.is_struct(array.type):
        return _get_dictionary(array.field(0))
    return _get_dictionary(array.values) if array.type.num_fields else ()


def _remove_values(candidates: Any, arrays: Iterator[Any]) -> Any:
    """Return the candidates that are in none of the arrays, reading only as many arrays as necessary."""
    while len(candidates) and (array := next(arrays, None)) is not None:
        candidates = candidates.filter(pc.invert(pc.is_in(candidates, value_set=array.cast(candidates.type))))
    return candidates
