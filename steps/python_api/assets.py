"""`comity.Asset`: declares and validates an input or output of `comity.step`, and picks its store (`COMITY_STORE`)."""

from __future__ import annotations

import os
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import KW_ONLY, dataclass, field
from pathlib import Path
from typing import Any, Final, Literal, TypeAlias

from comity.node.client import ColumnNoteForm
from comity.protocol.errors import ConfigError
from comity.steps.engines.table import Table
from comity.steps.node_access.asset_names import name_problem
from comity.steps.node_access.preview_choice import require_filled
from comity.steps.permits.column_names import named
from comity.steps.storage.disk.local_paths import local_path
from comity.steps.storage.files.named_file import NamedFile
from comity.steps.storage.files.store import Files
from comity.steps.storage.port import Slot
from comity.steps.storage.store import Store
from comity.steps.tables.formats import FORMATS

STORE_VARIABLE: Final = "COMITY_STORE"
"""Environment variable: the store of `comity.step`. The default is the folder `data` in the working directory."""
DEFAULT_STORE: Final = "data"
"""The folder of the tables, in the working directory, if neither the step nor the environment names a store."""
_DATABASES: Final = (".duckdb", ".ddb", ".db")

StoreOrPath: TypeAlias = Store | Path | str


@dataclass(frozen=True, slots=True)
class Asset:
    """An input or an output that needs more than its name. It has at most one of `store`, `file`, `table`, `load`.

    Attributes:
        name: the asset, such as `patients` or `raw/orders`. A partner's asset begins with the partner's domain. It
            comes from the partner's node, unless the store is a `comity.Files` with an `exchange` for that partner.
        partition: one partition of it. Name the asset once for each partition.
        store: the store that keeps it, if that is not the step's.
        file: the path of a `.parquet` or `.csv` file that is the asset. Its records lie beside it, so `comity exec` can
            share it. An output replaces a file without records, and refuses the file of another asset.
        table: a `comity.Table` in a database, a warehouse or Spark. As an input, it is verified there before the block.
            As an output, it takes a `comity.Query`.
        writes_itself: whether the block writes the `table` of this output by itself, with SQL or a loader. Comity then
            checks the table before and after the block, and withholds nothing. Commit before the block ends.
        load: for any other store: returns the whole table, as the store holds it now.
        save: for an output in such a store: gets the permitted table when the block ends, and stores it. The table has
            the class that the block wrote; a relation or a file comes as a pandas data frame, a reader as an Arrow
            table. Such outputs are recorded before the staged outputs. The store may keep old rows, so a column keeps
            its classes until a version lacks it. A preview refuses `save`, and a local node with rules never calls it.
        write_mode: if `load` returns a `deltalake.DeltaTable` or a table of pyiceberg: whether `save` keeps old rows
            (`append`, also for a merge), replaces them (`overwrite`), or the columns too (`overwrite_schema`). The
            step is refused before the block if rows that stay break the permit.
        merge_on: for such a table: the columns on which `save` merges. The permit must leave them as they are.
        partition_column: for such a table: the column by which it is partitioned, and which holds `partition`.
        columns: the columns of an output. Others are dropped. By default the policy's list applies, if it has one.
        classes: an additional class for columns of an output, such as `{"score": "personal"}`. Any word is a class, so
            a misspelled class escapes its rule: check with `comity why ASSET.COLUMN`.
        sources: the input columns from which columns of an output are computed, such as `{"contact": ["email"]}`.
            Without it, only a copy keeps its class. A rule that replaces a column by its name does not reach a
            computed column, and Comity warns: let the rule name the class.
        subject: the column of an output that identifies the person whom a row is about. The search for decisions about
            a data subject uses it, and a list of people for a row filter needs it.
        external_effect: whether writing the output has an effect that nothing can undo, such as sending a message.

    Raises:
        ConfigError: a value is wrong.
    """

    name: str
    _: KW_ONLY
    partition: str = ""
    store: StoreOrPath | None = None
    file: Path | str | None = None
    table: Table | None = None
    writes_itself: bool = False
    load: Callable[[], object] | None = None
    save: Callable[[Any], object] | None = None
    write_mode: Literal["append", "overwrite", "overwrite_schema"] = "append"
    merge_on: Sequence[str] = ()
    partition_column: str = ""
    columns: Sequence[str] | None = None
    classes: Mapping[str, str] = field(default_factory=dict[str, str])
    sources: Mapping[str, Sequence[str]] = field(default_factory=dict[str, Sequence[str]])
    subject: str = ""
    external_effect: bool = False

    def __post_init__(self) -> None:
        require_texts("an asset's `name` and `partition`", [self.name, self.partition])
        if problem := name_problem(self.name, None):
            raise ConfigError(problem)
        if sum(place is not None for place in (self.store, self.file, self.table, self.load)) > 1:
            raise ConfigError(
                f"{self.name} has more than one location. Specify only one of `store`, `file`, `table`, and"
                " `load`."
            )
        if (self.table is not None or self.writes_itself) and not isinstance(self.table, Table):
            raise ConfigError(f"{self.name} requires table=comity.Table(name, connection).")
        if self.save is not None and self.load is None:
            raise ConfigError(
                f"{self.name} specifies `save` without `load`. Comity needs `load` to read back and record"
                " what was stored."
            )
        require_texts(f"`merge_on` of {self.name}", self.merge_on)
        if self.write_mode not in ("append", "overwrite", "overwrite_schema"):
            raise ConfigError(
                f"Invalid `write_mode` for {self.name}. Expected 'append', 'overwrite', or"
                " 'overwrite_schema'."
            )
        if self.load is None and (self.write_mode != "append" or self.merge_on or self.partition_column):
            raise ConfigError(
                f"{self.name} must specify `load` to use `write_mode`, `merge_on`, or `partition_column`."
            )
        if self.file is not None and Path(self.file).suffix[1:].lower() not in FORMATS:
            raise ConfigError(
                f"The file for {self.name} must end in .parquet or .csv. For other formats, specify `load`"
                " and `save`."
            )
        if self.columns is not None and not len(self.columns):
            raise ConfigError(f"`columns` is empty for {self.name}. List the columns, or omit the argument.")
        require_texts(f"`columns` of {self.name}", self.columns if self.columns is not None else ())
        require_texts(
            f"`classes` and `subject` of {self.name}", [*self.classes, *self.classes.values(), self.subject]
        )
        for column, sources in self.sources.items():
            require_texts(f"the `sources` of column {column!r} in {self.name}", sources)

    @property
    def slot(self) -> Slot:
        return Slot.named(self.name, self.partition)

    def column_notes(self) -> list[ColumnNoteForm]:
        """The classes and sources of the columns, for the intent."""
        return [
            ColumnNoteForm(
                column,
                [self.classes[column]] if column in self.classes else [],
                sorted(self.sources.get(column, ())),
            )
            for column in sorted({*self.classes, *self.sources})
        ]

    def require_notes_fit(self, written: Sequence[str] | None, read: Collection[str] | None) -> None:
        """Refuse a misspelled column in `classes` or `sources`. None stands for columns that nobody has seen."""
        for column in (*self.classes, *self.sources):
            if written is not None and not named(written, column):
                raise ConfigError(
                    f"{self.name} declares `classes` or `sources` for column {column!r}, but its table has"
                    " no such column."
                )
        for source in sorted({source for sources in self.sources.values() for source in sources} - {"*"}):
            if read is not None and not named(read, source):
                raise ConfigError(
                    f"{self.name} lists {source!r} in `sources`, but none of the inputs has such a column."
                )

    def store_or(self, default: Store) -> Store:
        """The store of an asset that has no `load`."""
        if self.file is not None:
            file = Path(local_path("file", self.file))
            return NamedFile(file.parent, name=file.name, format=file.suffix[1:].lower())
        return default if self.store is None else store_at(self.store)


def assets_of(entries: Iterable[Asset | str] | Asset | str, option: str) -> list[Asset]:
    """The assets that `inputs` or `outputs` names. An invalid or repeated asset raises `ConfigError`."""
    if isinstance(entries, Mapping):
        raise ConfigError(
            f"`{option}` must be a list, not a mapping. To specify an asset's location, use"
            " comity.Asset(name, file=...)."
        )
    listed = [entries] if isinstance(entries, (Asset, str)) else entries
    assets: dict[Slot, Asset] = {}
    for asset in (entry if isinstance(entry, Asset) else Asset(entry) for entry in listed):
        if asset.slot in assets:
            raise ConfigError(f"`{option}` lists {asset.slot.words()} more than once.")
        assets[asset.slot] = asset
    return list(assets.values())


def store_at(store: StoreOrPath | None) -> Store:
    """The store that an option names, else the environment. A path is a folder of files, or a DuckDB database.

    Raises:
        ConfigError: it names no place on this machine.
    """
    if isinstance(store, Store):
        return store
    if store is None:
        require_filled(os.environ, STORE_VARIABLE, f"to use the default directory {DEFAULT_STORE}")
        store = os.environ.get(STORE_VARIABLE, DEFAULT_STORE)
    path = Path(local_path("store", store))
    if path.suffix.lower() not in _DATABASES:
        return Files(path)
    from comity.steps.storage.duckdb.store import DuckDB

    return DuckDB(path)


def require_texts(what: str, values: Iterable[object]) -> None:
    """Raises: ConfigError: the values are no list of texts."""
    if isinstance(values, str):
        raise ConfigError(f"Expected a list for {what}, got a string. Use [{values!r}].")
    for value in values:
        if not isinstance(value, str):
            raise ConfigError(f"Expected strings for {what}, got {value!r:.80}.")
