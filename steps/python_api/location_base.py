"""The base class for the locations that `comity.step` reads and writes, and the check that a value is a table."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from comity.node.client import CodedReason
from comity.node.client.step_schemas import DatasetLocation
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.name_escaping import escape_asset_name, has_member_prefix
from comity.steps.lifecycle.errors import WriteRefused
from comity.steps.lifecycle.step_lifecycle import StepLifecycle
from comity.steps.lifecycle.versions import NewVersion
from comity.steps.python_api.assets import Asset
from comity.steps.storage.files.store import Files
from comity.steps.storage.input_asset import InputAsset
from comity.steps.storage.interfaces import StoredVersion, WrittenFile
from comity.steps.storage.samples_and_previews import IN_PLACE, get_output_folder
from comity.steps.storage.store import Store
from comity.steps.tables.arrow import is_table_source, pd
from comity.steps.tables.data_frames import RequestedTableType
from comity.steps.tables.formats import build_unwritable_error, is_spark_class


class AssetLocation(ABC):
    """The location of one asset partition in `comity.step`, with methods to read and write it.

    An output is first written, and later either verified and committed, or discarded.

    Attributes:
        name: the asset's name as it appears in the intent.
        is_partner_asset: whether the asset belongs to a partner, in which case its data is always verified.
        uses_load_and_save: whether the data is accessed through the caller's `load` and `save` functions.
    """

    uses_load_and_save = False

    def __init__(self, asset: Asset) -> None:
        self.asset = asset
        self.name = escape_asset_name(asset.name)
        self.is_partner_asset = has_member_prefix(asset.name)

    @property
    def store(self) -> Store | None:
        """The Comity store that contains the asset, or `None` if the asset isn't in one of Comity's own stores.

        Only those stores can stage a version, that is, hold it back until it has been checked.
        """
        return None

    @abstractmethod
    def to_input_asset(self, lifecycle: StepLifecycle, *, loads: bool) -> InputAsset[Any]:
        """Return the asset as an input whose stored version can be found and verified.

        `loads` indicates whether the step will load the rows. If it is false, the rows don't have to be fetched.
        """

    @abstractmethod
    def parse_version(self, version: StoredVersion[Any]) -> object:
        """Parse a stored version of the asset into an Arrow or pandas table."""

    def convert_tables(self, tables: Sequence[Any], requested: RequestedTableType) -> object:
        """Combine the parsed tables of one or more of the asset's partitions into a table of the requested type."""
        return (
            requested.convert_table(tables[0]) if len(tables) == 1 else requested.combine_partitions(tables)
        )

    def read_spark_frame(self, read_version: Callable[[], StoredVersion[Any]]) -> Any:
        """Return the asset as a Spark DataFrame. `read_version` is a function that reads and verifies the asset.

        Raises:
            `ConfigError`: if the asset is not stored in Spark.
        """
        del read_version
        raise ConfigError(
            f"{self.asset.name} is not stored in Spark. Set table= to a Spark table, or set load= to a"
            " function that returns a Spark DataFrame."
        )

    def find_dataset(self) -> DatasetLocation | None:
        """Return the file or table that the caller chose for the asset, or `None` if its store chooses one."""
        return None

    def require_writable(self, lifecycle: StepLifecycle) -> None:  # noqa: B027  # most locations need no check
        """Check that the output can be stored at this location, before the step runs."""

    def begin_output(self, lifecycle: StepLifecycle) -> None:  # noqa: B027  # most locations need no preparation
        """Run the checks on this output that can't be done without the permit's secret keys or filter lists.

        This is called before the step runs.
        """

    def require_no_isolation(self, lifecycle: StepLifecycle, writer: str) -> None:
        """Raise `WriteRefused` if the output must be isolated from production data, as it must be in a preview.

        `writer` describes, for the error message, the operation that would overwrite production data.
        """
        if get_output_folder(lifecycle.response) != IN_PLACE:
            text = (
                f"{self.name} is being materialized in {get_output_folder(lifecycle.response)}, but {writer} would"
                " overwrite production data. For this run, store the asset with comity.Files or"
                " comity.DuckDB instead."
            )
            raise WriteRefused(
                text,
                [CodedReason("preview_not_apart", {"realm": lifecycle.response.apart})],
                lifecycle.response,
            )

    def validate_output_value(self, value: object) -> object:
        """Validate a value that the step writes, and return it in the form that `write` accepts.

        Raises:
            `UnwritableError`: if the value is not a table.
        """
        if isinstance(value, WrittenFile):
            file_format = "csv" if Path(value.path).suffix.lower() == ".csv" else "parquet"
            if isinstance(self.store, Files) and (
                self.store.file_format == "csv" or file_format == "parquet"
            ):
                return value
            return Files(Path(value.path).parent, format=file_format).read_written_table(value)
        if self.store is not None and self.store.is_written_table(value):
            return value
        return require_table(value, "The value passed to write()")

    @abstractmethod
    def write(self, lifecycle: StepLifecycle, table: object) -> None:
        """Accept the permitted part of `table` as the output, without making it visible to readers yet.

        Later changes to `table` don't affect the output.
        """

    def verify(self, lifecycle: StepLifecycle) -> NewVersion | None:
        """Check the written output before any of the step's outputs is committed.

        Returns `None` on success. If the output has a problem, returns the new version that failed the check.
        """
        if lifecycle.has_permit:
            lifecycle.require_code_unchanged()
        return None

    @abstractmethod
    def commit(self, lifecycle: StepLifecycle) -> NewVersion | None:
        """Have the node record the written output, and make it the current version.

        Returns the new version, or `None` if no policy covers the asset.
        """

    @abstractmethod
    def discard_output(self) -> None:
        """Discard the written output.

        If the node may already have recorded the output, it is kept instead, so that the next process can recover it.
        """


def require_table(value: object, description: str) -> object:
    """Return `value` if it is a table that this process can load, converting a pandas Series to a DataFrame.

    Raises:
        `UnwritableError`: if the value is not a table, or is a Spark object.
    """
    if isinstance(value, pd.Series):
        return pd.DataFrame(value)
    if not is_table_source(value) or is_spark_class(type(value)):
        message = (
            f"{description} must be a pandas, Polars, Arrow, or DuckDB table, got {type(value).__name__}."
        )
        if is_spark_class(type(value)):
            message += (
                " For a Spark batch DataFrame, specify table=, or load= and save=. For pandas-on-Spark,"
                " call `to_spark()` first."
            )
        raise build_unwritable_error("not_a_table", message)
    return value
