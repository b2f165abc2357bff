"""The base class of the places where `comity.step` reads and writes. It refuses values that are not tables."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable
from pathlib import Path
from typing import Any

from comity.node.client import CodedReason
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
from comity.steps.tables.formats import build_unwritable_error, is_spark_class


class AssetLocation(ABC):
    """One partition of an asset in its place. An output is written, and later verified and committed, or dropped.

    Attributes:
        name: the asset as the intent names it.
        is_partners: whether it is a partner's, whose bytes are always verified.
        is_callers: whether the caller's functions `load` and `save` reach it.
    """

    uses_load_and_save = False

    def __init__(self, asset: Asset) -> None:
        self.asset, self.name = asset, escape_asset_name(asset.name)
        self.is_partner_asset = has_member_prefix(asset.name)

    @property
    def store(self) -> Store | None:
        """The store of Comity that keeps the asset; None if the place cannot stage a version."""
        return None

    @abstractmethod
    def to_input_asset(self, lifecycle: StepLifecycle, *, loads: bool) -> InputAsset[Any]:
        """The asset, to be found and verified. Unless the block `loads` it, its rows may stay where they are."""

    @abstractmethod
    def parse_version(self, version: StoredVersion[Any]) -> object:
        """The table that was found, of Arrow or of pandas."""

    def read_spark_frame(self, read_version: Callable[[], StoredVersion[Any]]) -> Any:
        """The table as a data frame of Spark. `find_permitted_partition` verifies it.

        Raises: ConfigError: Spark does not have it.
        """
        del read_version
        raise ConfigError(
            f"{self.asset.name} is not stored in Spark. Set table= to a Spark table, or set load= to a"
            " function that returns a Spark DataFrame."
        )

    def require_writable(self, lifecycle: StepLifecycle) -> None:  # noqa: B027  # most places have room
        """Check before the work that the output could be kept."""

    def begin_output(self, lifecycle: StepLifecycle) -> None:  # noqa: B027  # most places need nothing
        """Check before the work, when the permit has its keys and lists, that the output could be kept."""

    def require_no_isolation(self, lifecycle: StepLifecycle, writer: str) -> None:
        """Raises: WriteRefused: the output has to be kept apart from production's, and its writer cannot do that."""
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
        """A value that the block writes, as `write` takes it. Raises: UnwritableError: it is no table."""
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
        """Take the permitted part of a table. No reader sees it yet, and later changes of the table do not reach it."""

    def verify(self, lifecycle: StepLifecycle) -> NewVersion | None:
        """Check what was written, before any output is committed. Returns the version if it has a problem."""
        if lifecycle.has_permit:
            lifecycle.require_code_unchanged()
        return None

    @abstractmethod
    def commit(self, lifecycle: StepLifecycle) -> NewVersion | None:
        """Have what was written recorded, and put it in place. Returns None if no policy covers it."""

    @abstractmethod
    def discard_output(self) -> None:
        """Forget what was written. A version that the node may have recorded stays for the next process."""


def require_table(value: object, description: str) -> object:
    """Raises: UnwritableError: the value is no table that this process can hold."""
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
