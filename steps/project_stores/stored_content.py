"""Hashes an asset in a project's own store: a file, a directory, a loaded value, or a `comity/data` location."""

from __future__ import annotations

import contextlib
import hashlib
import os
import pickle
import re
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, replace
from datetime import date, datetime
from decimal import Decimal
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, TypeAlias, cast

from comity.protocol.serialization.encoding import pack
from comity.steps.engines.table import Table
from comity.steps.storage.interfaces import UNBOUND, MeasuredVersion, StoredVersion
from comity.steps.tables.formats import (
    FORMATS,
    FileFormatError,
    build_unwritable_error,
    is_spark_batch_frame,
    is_spark_class,
    is_table,
)
from comity.steps.tables.open_file import AnyPath, iter_named_files

if TYPE_CHECKING:
    from comity.steps.enforcement.restriction import RestrictedTable

DATA: Final = "comity/data"
"""Asset metadata that you set if the asset's function stores its own data or returns a `comity.Query`. The value is the
data's location: a `comity.Table`, a file path, a directory path, or a function. A path may contain `{partition}`, and
relative paths are resolved from the run's working directory. A function receives the partition key, if any, and returns
a `Path`, the data itself, or a value that changes whenever the data does, such as an ETag."""
FILE_MEDIA_TYPE: Final = "application/octet-stream"
PICKLE_MEDIA_TYPE: Final = "application/vnd.python.pickle"
FOLDER_MEDIA_TYPE: Final = "application/vnd.comity.folder.v1"

_FETCH_METHODS: Final = ("collect", "compute", "to_batches", "open", "__next__", "__fspath__")
"""Methods that indicate, in any library, that a value is a handle for fetching data rather than the data itself."""
_SCALAR_TYPES: Final = frozenset({type(None), bool, int, float, str, bytes, date, datetime, Decimal})
_PARTS_MAX: Final = 100_000
"""The maximum number of nested objects to inspect in a value, which takes less than a second. A larger value is assumed
to be actual data.
"""
_URL: Final = re.compile(r"[A-Za-z][A-Za-z0-9+.-]{0,30}://\S+")
_FILE_MANAGER_FILES: Final = {
    r"\.DS_Store": rb"\x00\x00\x00\x01Bud1.*",
    r"\._.+": rb"\x00\x05\x16\x07[^\r\n]*",
    r"Thumbs\.db": rb"\xd0\xcf\x11\xe0.*",
    r"[Dd]esktop\.ini": rb"(\xff\xfe)?[\s\x00]*\[\x00?[.A-Z].*",
}
"""The names and contents of the files that Finder and Explorer create. A glob such as `*.csv` matches `._rows.csv`, so
that kind of file must not contain lines."""
_FILE_MANAGER_BYTES_MAX: Final = 16 * 1_048_576
"""The size limit for a Finder or Explorer metadata file, which is read into memory. A larger file is hashed like any
other.
"""

UNREAD: Final = object()
"""A placeholder for the value of an input that was hashed as bytes and hasn't been loaded yet."""

DataLocation: TypeAlias = "Path | str | Table | Callable[..., object]"
"""The declared location of an asset's data. A path can contain `{partition}`, and a function is called with the
partition key.
"""


@dataclass(frozen=True, slots=True)
class ProjectStoreInput:
    """An `InputAsset` in one of the project's own stores. Such a store retains only one version of the asset.

    `content` is a function that takes a partition key and returns a pair. The first item holds the partition's digest
    and metadata. The second is the partition's data, if it was loaded.
    """

    name: str
    content: Callable[[str], tuple[MeasuredVersion, object]]
    partners: bool = False

    def read_current(self, partition: str) -> StoredVersion[object]:
        measurement, value = self.content(partition)
        return StoredVersion(
            value,
            measurement.digest,
            measurement.size,
            "in the project's own storage",
            b"",
            measurement.media_type,
            unfiltered=measurement.unfiltered,
        )


def measure_loaded_value(
    value: object, should_hash: Callable[[], object] = lambda: True
) -> tuple[MeasuredVersion, object]:
    """Hash a value that was loaded from a store, and return a pair: `(measurement, value for the step to use)`.

    The measurement holds the digest and metadata, or is the placeholder `UNBOUND` if the value can't be hashed. A lazy
    query is executed here, once, so that the step gets the same rows that were hashed. A Spark DataFrame is hashed in
    Spark, and only if the callback `should_hash` returns true.
    """
    from comity.steps.storage.content_digest import compute_content_digest
    from comity.steps.tables.arrow import is_batch_reader, is_lazy_frame

    source: Any = value
    if is_spark_class(type(value)):
        from comity.steps.project_stores.spark_frames import measure_spark_frame

        return measure_spark_frame(value) if is_spark_batch_frame(value) and should_hash() else UNBOUND, value
    if is_lazy_frame(value):
        frame = source.collect()
        return compute_content_digest(frame), frame.lazy()
    if is_batch_reader(value):
        table = source.read_all()
        return compute_content_digest(table), table.to_reader()
    # A user-defined type may raise any exception.
    with contextlib.suppress(Exception):
        if not is_data_reference(value):
            return compute_content_digest(value), value
    return UNBOUND, value


def is_data_reference(value: object) -> bool:
    """Check whether a value is or contains a mere reference to data, such as a query, path, open file, or iterator.

    These objects are recognized by their methods for fetching data. Pickling them captures how to reach the data, not
    the data itself.
    """
    pending = [value]
    seen = dict[int, object]()
    while pending and len(seen) < _PARTS_MAX:
        part: Any = pending.pop()
        if id(part) in seen or is_table(part):
            continue
        kind = cast("type[object]", type(part))
        seen[id(part)] = part
        if any(callable(getattr(kind, name, None)) for name in _FETCH_METHODS) and not hasattr(
            kind, "getvalue"
        ):
            return True
        parts = _get_container_items(part)
        if not parts and kind not in _SCALAR_TYPES and not hasattr(kind, "dtype"):
            # Ignore pickling errors: such a value can't be hashed either, so `compute_content_digest` rejects it.
            with contextlib.suppress(Exception):
                parts = part.__reduce_ex__(4)[1:3]
        pending += [inner for inner in parts if type(inner) not in _SCALAR_TYPES]
    return False


def is_path_or_url_value(value: object) -> bool:
    """Check whether a value is a string that is a URL or an existing path, or a collection of such strings only."""
    texts = _get_container_items(value) or (value,)
    return all(isinstance(text, str) and _is_existing_path_or_url(text) for text in texts)


def _get_container_items(value: object) -> Collection[object]:
    """Return the values in a mapping, list, tuple, or set, or an empty tuple for any other type."""
    if isinstance(value, Mapping):
        return cast("Mapping[object, object]", value).values()
    return cast("Collection[object]", value) if isinstance(value, (list, tuple, set, frozenset)) else ()


def _is_existing_path_or_url(text: str) -> bool:
    # Unlike the methods of `Path`, these functions accept any string.
    is_path = os.path.isfile(text) or ("/" in text and os.path.isdir(text))  # noqa: PTH112, PTH113
    return is_path or _URL.fullmatch(text) is not None


def add_table_shape(
    measurement: MeasuredVersion, value: object, restricted: RestrictedTable | None
) -> MeasuredVersion:
    """Add a table's row count and column names to `measurement`, which holds the digest of the stored `value`.

    The named levels of a pandas index count as columns. If `value` isn't a table, there are two possible results:

    - If the store saved only a reference to the data, such as a path, the result is the placeholder `UNBOUND`, meaning
      "no digest".
    - Otherwise, `measurement` is returned unchanged.

    Raises:
        `UnwritableError`: if a column has no name.
    """
    if is_spark_batch_frame(value):
        return replace(measurement, columns=cast("Any", value).columns)
    if not is_table(value) or is_spark_class(type(value)):
        # A store that pickles saves the reference itself. Other stores write the data that it refers to.
        is_stored_as_is = restricted is None and (
            measurement.media_type == PICKLE_MEDIA_TYPE or measurement.bound_by == "value"
        )
        return (
            UNBOUND
            if is_stored_as_is and (is_path_or_url_value(value) or is_data_reference(value))
            else measurement
        )
    from comity.steps.tables.arrow import get_column_names, pd

    table: Any = value
    names = get_column_names(table)
    if "" in names:
        raise build_unwritable_error(
            "columns_not_named", f"Column {names.index('') + 1} has no name. Give it a name."
        )
    levels: list[Any] = list(table.index.names) if isinstance(table, pd.DataFrame) else []
    levels = [name for name in levels if isinstance(name, str) and name and name not in names]
    return replace(measurement, rows=len(table), columns=[*levels, *names])


def measure_path(path: AnyPath) -> MeasuredVersion:
    """Return the digest and size of a file or directory, ignoring files that Finder or Explorer created in a directory.

    Raises:
        OSError: if a file can't be read.
    """
    files: dict[str, list[Any]] = {}
    first_byte = b""
    for name, file_path in iter_named_files(path):
        with file_path.open("rb") as file:
            first_byte = file.read(1)
            file.seek(0)
            files[name] = [hashlib.file_digest(file, "sha256").digest(), file.tell()]
    size = sum(size for _, size in files.values())

    from comity.steps.storage.dataset_names import build_file_dataset_name

    location = build_file_dataset_name(path)
    if list(files) == [""]:
        return MeasuredVersion(
            files[""][0].hex(),
            size,
            PICKLE_MEDIA_TYPE if first_byte == pickle.PROTO else FILE_MEDIA_TYPE,
            dataset=location,
        )
    data = {name: entry for name, entry in files.items() if not _is_from_file_manager(path / name, entry[1])}
    unfiltered = _hash_folder(files) if len(data) < len(files) else None
    return MeasuredVersion(*_hash_folder(data), FOLDER_MEDIA_TYPE, dataset=location, unfiltered=unfiltered)


def _hash_folder(files: dict[str, list[Any]]) -> tuple[str, int]:
    return hashlib.sha256(pack(files)).hexdigest(), sum(size for _, size in files.values())


def _is_from_file_manager(file: AnyPath, size: int) -> bool:
    for name, content in _FILE_MANAGER_FILES.items():
        if size <= _FILE_MANAGER_BYTES_MAX and re.fullmatch(name, file.name):
            data = file.read_bytes()
            # Parquet readers look only at the end of a file.
            return re.fullmatch(content, data, re.DOTALL) is not None and not data.endswith(b"PAR1")
    return False


def resolve_declared_location(location: DataLocation, partition: str) -> object:
    """Return the path of a partition at an asset's declared location.

    An asset can declare its location as a user-supplied function, which is then called. If that function returns
    something other than a path, its return value is passed on unchanged.
    """
    value: object = location
    if callable(location):
        value = location(partition) if partition else location()
        is_path = isinstance(value, Path) or (isinstance(value, str) and os.path.exists(value))  # noqa: PTH110  # accepts any string
        if not is_path:
            return value
    return Path(str(value).replace("{partition}", partition))


def measure_declared_location(location: DataLocation, partition: str) -> tuple[MeasuredVersion, object]:
    """Hash one partition of an asset at its declared location, which is a path or a user-supplied function.

    Returns:
        A pair. The first item holds the partition's digest and metadata. The second is always the placeholder `UNREAD`,
            which shows that no data is returned.

    Raises:
        OSError: if a file can't be read.
        Exception: anything that the user-supplied function raises.
    """
    path = resolve_declared_location(location, partition)
    if not isinstance(path, Path):
        return measure_loaded_value(path)[0], UNREAD
    rows, columns = _read_table_shape(path)
    return replace(measure_path(path), rows=rows, columns=columns), UNREAD


def _read_table_shape(path: Path) -> tuple[int, tuple[str, ...]]:
    """Return the row count and column names of a table file, or `(0, ())` for any other path.

    The column names are needed because the permit may withhold columns.
    """
    file_format = FORMATS.get(path.suffix.removeprefix(".").lower())
    if file_format is None or not path.is_file():
        return 0, ()
    from comity.steps.tables.arrow import parse_table
    from comity.steps.tables.csv_normalization import convert_to_utf8_with_commas
    from comity.steps.tables.parquet_reader import ParquetReader

    if file_format == "parquet":
        reader = ParquetReader(path)
        return reader.rows, tuple(reader.names)
    try:
        data = convert_to_utf8_with_commas(path.read_bytes())
    except FileFormatError:
        # A corrupt file raises an error here. Any other has unknown columns, so a restricting permit rejects it.
        parse_table(path.read_bytes(), file_format, as_arrow=True)
        return 0, ()
    table: Any = parse_table(data, file_format, as_arrow=True)
    return table.num_rows, tuple(table.column_names)


@dataclass(frozen=True, slots=True)
class ExistingTable:
    """The schema of a table that already exists in a project's store.

    Attributes:
        columns: the column names, in order.
        required: the columns that don't accept nulls.
        may_differ: whether the store may accept a table with different columns, as it does when it replaces a file.
    """

    name: str
    columns: tuple[str, ...]
    required: frozenset[str] = frozenset()
    may_differ: bool = False
