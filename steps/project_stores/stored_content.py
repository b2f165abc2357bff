"""Hashes an asset in a project's own store: a file, a folder, a loaded value, or the place that `comity/data` names."""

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
from comity.steps.storage.dataset_names import build_file_dataset_name
from comity.steps.storage.interfaces import UNBOUND, MeasuredVersion, StoredVersion
from comity.steps.tables.formats import (
    FORMATS,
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
"""The methods of values that only lead to data, whichever library they are of."""
_SCALAR_TYPES: Final = frozenset({type(None), bool, int, float, str, bytes, date, datetime, Decimal})
_PARTS_MAX: Final = 100_000
"""Most parts of a value that are searched, which takes less than a second. A larger value is data itself."""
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
"""Such a file is read into memory. A larger one is hashed like any other file."""

UNREAD: Final = object()
"""Stands for the value of an input that was hashed as bytes, and is not loaded yet."""

DataLocation: TypeAlias = "Path | str | Table | Callable[..., object]"
"""The place of an asset's data. A path can contain `{partition}`. A function is called with the partition."""


@dataclass(frozen=True, slots=True)
class ProjectStoreInput:
    """An input in a store of the project, which keeps one version. Implements `InputAsset`.

    `content` finds the content of a partition, and perhaps its value.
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
    """The content of a value that a store returned, and the value to use. The content is `UNBOUND` if nothing binds it.

    A query is executed here, once: the step gets the rows that were hashed. A frame of Spark is hashed in Spark, if
    `hashes` says that its digest is wanted.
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
    # A value's own class may raise anything.
    with contextlib.suppress(Exception):
        if not is_data_reference(value):
            return compute_content_digest(value), value
    return UNBOUND, value


def is_data_reference(value: object) -> bool:
    """Whether a value, or a part of it, only leads to data: a query, a path, an open file, or an iterator.

    Such values have methods that fetch the data. Their pickled form holds the way to the data, and not the data.
    """
    pending, seen = [value], dict[int, object]()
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
            # A value without a pickled form has no digest either, so `content_digest` finds it.
            with contextlib.suppress(Exception):
                parts = part.__reduce_ex__(4)[1:3]
        pending += [inner for inner in parts if type(inner) not in _SCALAR_TYPES]
    return False


def is_path_or_url_value(value: object) -> bool:
    """Whether a value is nothing but the path of a file or folder that exists, or a URL; or several of them."""
    texts = _get_container_items(value) or (value,)
    return all(isinstance(text, str) and _is_existing_path_or_url(text) for text in texts)


def _get_container_items(value: object) -> Collection[object]:
    """The values in a container of Python; none for any other value."""
    if isinstance(value, Mapping):
        return cast("Mapping[object, object]", value).values()
    return cast("Collection[object]", value) if isinstance(value, (list, tuple, set, frozenset)) else ()


def _is_existing_path_or_url(text: str) -> bool:
    # Unlike those of `Path`, these functions take any text.
    is_path = os.path.isfile(text) or ("/" in text and os.path.isdir(text))  # noqa: PTH112, PTH113
    return is_path or _URL.fullmatch(text) is not None


def add_table_shape(
    measurement: MeasuredVersion, value: object, restricted: RestrictedTable | None
) -> MeasuredVersion:
    """The content with the rows and columns of a table. The levels of a named index count as columns.

    If a value is no table and only leads to its data, this is `UNBOUND`.

    Raises:
        UnwritableError: a column has no name.
    """
    if is_spark_batch_frame(value):
        return replace(measurement, columns=cast("Any", value).columns)
    if not is_table(value) or is_spark_class(type(value)):
        # A store that pickles keeps a value as it is. Others write the data to which it leads.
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
    """The content of a file, or of a folder without the files of file managers. Raises `OSError`."""
    files: dict[str, list[Any]] = {}
    first_byte = b""
    for name, file_path in iter_named_files(path):
        with file_path.open("rb") as file:
            first_byte = file.read(1)
            file.seek(0)
            files[name] = [hashlib.file_digest(file, "sha256").digest(), file.tell()]
    size = sum(size for _, size in files.values())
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
    """The path of one partition in its declared place, or the value that the function of the place returns."""
    value: object = location
    if callable(location):
        value = location(partition) if partition else location()
        is_path = isinstance(value, Path) or (isinstance(value, str) and os.path.exists(value))  # noqa: PTH110  # any text
        if not is_path:
            return value
    return Path(str(value).replace("{partition}", partition))


def measure_declared_location(location: DataLocation, partition: str) -> tuple[MeasuredVersion, object]:
    """The content of one partition in its declared place, and `UNREAD`.

    Raises:
        OSError: a file cannot be read.
        Exception: whatever the function raises.
    """
    path = resolve_declared_location(location, partition)
    if not isinstance(path, Path):
        return measure_loaded_value(path)[0], UNREAD
    rows, columns = _read_table_shape(path)
    return replace(measure_path(path), rows=rows, columns=columns), UNREAD


def _read_table_shape(path: Path) -> tuple[int, tuple[str, ...]]:
    """The rows and columns of a table in a file; none for another file. The permit may withhold columns."""
    file_format = FORMATS.get(path.suffix.removeprefix(".").lower())
    if file_format is None or not path.is_file():
        return 0, ()
    from comity.steps.tables.arrow import parse_table
    from comity.steps.tables.csv_normalization import convert_to_utf8_with_commas
    from comity.steps.tables.parquet_reader import ParquetReader

    if file_format == "parquet":
        reader = ParquetReader(path)
        return reader.rows, tuple(reader.names)
    table: Any = parse_table(convert_to_utf8_with_commas(path.read_bytes()), file_format, as_arrow=True)
    return table.num_rows, tuple(table.column_names)


@dataclass(frozen=True, slots=True)
class ExistingTable:
    """A table that exists: its name, its columns in their order, and the columns that take no missing value.

    Attributes:
        may_differ: whether the store may take a table with other columns, as a file does that is replaced.
    """

    name: str
    columns: tuple[str, ...]
    required: frozenset[str] = frozenset()
    may_differ: bool = False
