"""Rejects a Parquet file that has data outside its rows: in metadata, in unused categories, or in unreferenced bytes.

A step that uses Comity's client removes all three before it uploads a restricted table.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import islice
from typing import Any, Final

from comity.node.client import PermittedOutput
from comity.steps.enforcement.export_checks import get_harmless_values
from comity.steps.enforcement.obligations import needs_pii_scan
from comity.steps.share_checks.uploaded_tables import UploadedParquet
from comity.steps.tables.arrow import get_child_fields, pa, pc
from comity.steps.tables.column_values import iter_leaf_arrays
from comity.steps.tables.contact_values import PiiScanner
from comity.steps.tables.formats import UnwritableError, build_unwritable_error
from comity.steps.tables.pandas_types import STORED_METADATA_KEYS, get_schema_metadata
from comity.steps.tables.parquet_types import TYPE_HINTS_KEY, has_unused_hints

_PANDAS_KEYS: Final = frozenset({"index_columns", "column_indexes", "columns", "creator", "pandas_version"})
_FRAMING_BYTES: Final = 12
"""The magic bytes at both ends of a Parquet file, and the length of its footer."""


def require_no_hidden_data(table: UploadedParquet, permitted: PermittedOutput) -> None:
    """Raise `UnwritableError` if a file contains anything other than its rows and a description of their types."""
    if _has_data_in_metadata(table, permitted):
        raise _build_error("metadata that doesn't just describe its column types")
    if _has_unreferenced_bytes(table):
        raise _build_error("bytes that belong to no column")
    if has_unused_hints(table.schema, table.iter_batches):
        raise _build_error("categories that no row uses")
    for leaf, column in enumerate(table.metadata.schema):
        if column.physical_type == "BYTE_ARRAY" and _has_unused_dictionary_values(table, leaf):
            raise _build_error(f"categories in column {column.path!r} that no row uses")


def _build_error(finding: str) -> UnwritableError:
    return build_unwritable_error(
        "staged_values_not_permitted",
        f"The file has {finding}, where withheld values could remain.",
        "Let the current version of Comity write the table.",
    )


def _has_data_in_metadata(table: UploadedParquet, permitted: PermittedOutput) -> bool:
    # The footer has its own entries, and a second set inside its copy of the Arrow schema.
    entries, footer = get_schema_metadata(table.schema), get_schema_metadata(table.metadata)
    footer.pop(b"ARROW:schema", None)
    pandas: dict[str, Any] = table.schema.pandas_metadata or {}
    if not (footer.items() <= entries.items() and entries.keys() <= STORED_METADATA_KEYS):
        return True
    if any(pandas[key] for key in pandas.keys() - _PANDAS_KEYS) or any(
        map(_has_field_metadata, table.schema)
    ):
        return True
    scanner = PiiScanner(get_harmless_values(permitted))
    if needs_pii_scan(permitted):
        # Type hints contain numbers, which are compared with the rows instead.
        scanner.add(pa.array([text for key, text in entries.items() if key != TYPE_HINTS_KEY], pa.binary()))
    return bool(scanner.count_findings())


def _has_field_metadata(field: Any) -> bool:
    keys = get_schema_metadata(field).keys() - {b"PARQUET:field_id"}
    return bool(keys) or any(map(_has_field_metadata, get_child_fields(field.type)))


def _has_unreferenced_bytes(table: UploadedParquet) -> bool:
    """Check for leftovers, such as those of a file to which a second one was appended."""
    chunks = [group.column(leaf) for group in table.row_groups for leaf in range(group.num_columns)]
    # Arrow doesn't report the size of a page index.
    if any(chunk.has_offset_index for chunk in chunks):
        return False
    used = sum(
        chunk.total_compressed_size + (getattr(chunk, "bloom_filter_length", 0) or 0) for chunk in chunks
    )
    return bool(table.size > used + table.metadata.serialized_size + _FRAMING_BYTES)


def _has_unused_dictionary_values(table: UploadedParquet, leaf: int) -> bool:
    """Check a text column's dictionary pages, which can list categories even if its Arrow type has none."""
    encoded, plain = table.open_reader(read_dictionary=[leaf]).reader, table.open_reader().reader

    def iter_values(row_groups: Iterable[int]) -> Iterator[Any]:
        for number in row_groups:
            for batch in plain.iter_batches(
                table.get_batch_rows(number), [number], [leaf], use_threads=False
            ):
                yield from iter_leaf_arrays(batch.column(0))

    unused = pa.array([], pa.large_binary())
    for number, group in enumerate(table.row_groups):
        if not group.column(leaf).has_dictionary_page:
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
