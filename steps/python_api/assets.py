"""Defines `comity.Asset`, which declares and validates an input or output of `comity.step`, and resolves its store."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import KW_ONLY, dataclass, field
from pathlib import Path
from typing import Any, Literal

from comity.node.client import ColumnAnnotationSpec
from comity.protocol.errors import ConfigError
from comity.steps.enforcement.column_names import find_matching_columns
from comity.steps.engines.table import Table
from comity.steps.lifecycle.default_store import StoreOrPath, resolve_store_option
from comity.steps.node_access.asset_names import explain_invalid_asset_name
from comity.steps.storage.disk.local_paths import parse_local_path
from comity.steps.storage.files.named_file import NamedFileStore
from comity.steps.storage.interfaces import AssetPartition
from comity.steps.storage.store import Store
from comity.steps.tables.formats import FORMATS


@dataclass(frozen=True, slots=True)
class Asset:
    """An input or output with additional options. Set at most one of `store`, `file`, `table`, and `load`.

    ```python
    export = comity.Asset("partner_export", file="export.csv", columns=["ward", "days"])

    with comity.step(inputs=["patients"], outputs=[export]) as step:
        step.write("partner_export", step.read("patients"))
    ```

    Attributes:
        name: The asset's name, such as `patients` or `raw/orders`. For a partner's asset, start with the partner's
            domain. A partner's asset is fetched from the partner's node, unless the store is a `comity.Files` that has
            an `exchange` for that partner.
        partition: A partition key. To use several partitions, list the asset once for each partition.
        store: The store that contains the asset, if it differs from the step's store.
        file: The path to a `.parquet` or `.csv` file that contains the asset. The records are stored next to the file,
            so `comity exec` can use the same file. An output overwrites an existing file that has no records, but never
            a file that belongs to another asset.
        table: A `comity.Table` in a database, a warehouse, or Spark. An input table is verified in place before the
            block runs. To write an output table, pass a `comity.Query` to `Step.write`.
        writes_itself: Whether your code writes this output's `table` directly, using SQL or a loader. If true, Comity
            checks the table before and after the block but doesn't withhold anything. Commit your transaction before
            the block exits.
        load: For any other kind of store, a function that returns the table's complete, current contents.
        save: For an output that uses `load`, a function that receives the permitted table when the block exits and
            stores it. The table has the type that the block wrote, except that a relation or file is passed as a pandas
            DataFrame and a reader is passed as an Arrow table. These outputs are recorded before staged outputs.
            Because the store may retain old rows, a column keeps its classes until you write a version without that
            column. Steps that use `save` are refused in a preview, and a local node that has rules never calls the
            function.
        write_mode: How `save` writes to the table, if `load` returns a `deltalake.DeltaTable` or a PyIceberg table. Use
            `append` if it keeps existing rows (including merges), `overwrite` if it replaces the rows, or
            `overwrite_schema` if it also replaces the columns. If the rows that would remain violate the permit, the
            step is refused before the block runs.
        merge_on: For a Delta or Iceberg table, the columns that `save` merges on. The permit must leave these columns
            unchanged.
        partition_column: For a Delta or Iceberg table, the column that it is partitioned by, which contains the
            `partition` key.
        columns: The output's columns. Any other columns are dropped. Defaults to the policy's column list, if there is
            one.
        classes: Additional classes for the output's columns, such as `{"score": "personal"}`. Class names aren't
            validated, so a rule won't apply to a misspelled class. To check the result, run `comity why ASSET.COLUMN`.
        sources: The input columns that each output column is computed from, such as `{"contact": ["email"]}`. Without
            `sources`, a column inherits a class only if it is a copy of an input column. A rule that replaces a
            column's values by column name doesn't apply to computed columns, and Comity warns about this. To cover
            computed columns, have the rule refer to the class instead.
        subject: The output column that identifies the person each row is about (the data subject). It is used to search
            for decisions about a data subject, and is required if the asset is a list of people for a row filter.
        external_effect: Whether writing the output has a side effect that can't be undone, such as sending a message.

    Raises:
        ConfigError: An argument is invalid.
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
        require_string_list("an asset's `name` and `partition`", [self.name, self.partition])
        if problem := explain_invalid_asset_name(self.name, None):
            raise ConfigError(problem)
        if sum(location is not None for location in (self.store, self.file, self.table, self.load)) > 1:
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
        require_string_list(f"`merge_on` of {self.name}", self.merge_on)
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
        require_string_list(f"`columns` of {self.name}", self.columns if self.columns is not None else ())
        require_string_list(
            f"`classes` and `subject` of {self.name}", [*self.classes, *self.classes.values(), self.subject]
        )
        for column, sources in self.sources.items():
            require_string_list(f"the `sources` of column {column!r} in {self.name}", sources)

    @property
    def slot(self) -> AssetPartition:
        return AssetPartition.from_name(self.name, self.partition)

    def build_column_annotations(self) -> list[ColumnAnnotationSpec]:
        """Return the declared classes and source columns of each column, in the format that the intent uses."""
        return [
            ColumnAnnotationSpec(
                column,
                [self.classes[column]] if column in self.classes else [],
                sorted(self.sources.get(column, ())),
            )
            for column in sorted({*self.classes, *self.sources})
        ]

    def validate_column_annotations(
        self, written: Sequence[str] | None, read: Collection[str] | None
    ) -> None:
        """Raise `ConfigError` if `classes` or `sources` refers to a column that doesn't exist.

        `written` lists the output's columns, and `read` lists the inputs' columns. Pass `None` for either list if it is
        unknown, which skips its check.
        """
        for column in (*self.classes, *self.sources):
            if written is not None and not find_matching_columns(written, column):
                raise ConfigError(
                    f"{self.name} declares `classes` or `sources` for column {column!r}, but its table has"
                    " no such column."
                )
        for source in sorted({source for sources in self.sources.values() for source in sources} - {"*"}):
            if read is not None and not find_matching_columns(read, source):
                raise ConfigError(
                    f"{self.name} lists {source!r} in `sources`, but none of the inputs has such a column."
                )

    def resolve_store(self, default: Store) -> Store:
        """Return the store for this asset's `file` or `store` option, or `default` if neither is set.

        This doesn't apply to an asset that uses `load`.
        """
        if self.file is not None:
            file = Path(parse_local_path("file", self.file))
            return NamedFileStore(file.parent, name=file.name, format=file.suffix[1:].lower())
        return default if self.store is None else resolve_store_option(self.store)


def parse_assets(entries: Iterable[Asset | str] | Asset | str, option: str) -> list[Asset]:
    """Convert the `inputs` or `outputs` argument of `comity.step` to a list of `Asset` objects.

    Raises:
        `ConfigError`: if an asset is invalid or is listed more than once.
    """
    if isinstance(entries, Mapping):
        raise ConfigError(
            f"`{option}` must be a list, not a mapping. To specify an asset's location, use"
            " comity.Asset(name, file=...)."
        )
    listed = [entries] if isinstance(entries, (Asset, str)) else entries
    assets: dict[AssetPartition, Asset] = {}
    for asset in (entry if isinstance(entry, Asset) else Asset(entry) for entry in listed):
        if asset.slot in assets:
            raise ConfigError(f"`{option}` lists {asset.slot.describe()} more than once.")
        assets[asset.slot] = asset
    return list(assets.values())


def require_string_list(description: str, values: Iterable[object]) -> None:
    """Raise `ConfigError` unless `values` is a collection of strings. A single string is rejected too."""
    if isinstance(values, str):
        raise ConfigError(f"Expected a list for {description}, got a string. Use [{values!r}].")
    for value in values:
        if not isinstance(value, str):
            raise ConfigError(f"Expected strings for {description}, got {value!r:.80}.")
