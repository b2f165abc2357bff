"""Verifies a step's input inside its database or Spark, using its `comity.Table` or IO manager."""

from __future__ import annotations

import contextlib
import importlib.util
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field, replace
from functools import cache, partial
from typing import TYPE_CHECKING, Any

import dagster as dg

from comity.dagster_bridge.gate.engine_tables import EngineTables
from comity.dagster_bridge.gate.output_stores import VerifyingIOManager
from comity.dagster_bridge.introspection.asset_facts import (
    get_partition_conditions,
)
from comity.dagster_bridge.introspection.column_facts import DBT_ID
from comity.dagster_bridge.introspection.internals import StepExecutionContext, is_run_scoped_manager
from comity.dagster_bridge.introspection.project_io_managers import (
    list_context_partitions,
    narrow_context_to_partition,
    with_spark_frame_type,
)
from comity.dagster_bridge.introspection.resources import get_manager_table
from comity.dagster_bridge.introspection.step_facts import get_asset_metadata, get_step_asset_id
from comity.node.client import CodedReason
from comity.protocol.bodies.engine_media_types import is_engine_table, is_written_externally
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.name_escaping import has_member_prefix
from comity.steps.engines.engine_base import PARTIAL_LIST
from comity.steps.lifecycle.errors import (
    ReadRefused,
    build_input_missing_error,
    translate_store_errors,
)
from comity.steps.lifecycle.step_lifecycle import StepLifecycle
from comity.steps.project_stores.stored_content import UNREAD, ProjectStoreInput, measure_loaded_value
from comity.steps.storage.interfaces import UNBOUND, FileMissingError, MeasuredVersion
from comity.steps.tables.formats import is_spark_batch_frame, is_table

if TYPE_CHECKING:
    from comity.steps.engines.connections import ConnectedTable, PartitionFilter


@dataclass(slots=True)
class EngineInput:
    """A step's input that may be a table in a database or Spark, and can be verified there.

    `media_types` caches the media type from each partition's materialization record, which shows how the partition was
    hashed.
    """

    lifecycle: StepLifecycle
    tables: EngineTables
    context: StepExecutionContext
    key: dg.AssetKey
    media_types: dict[str, str] = field(default_factory=dict[str, str])

    @property
    def name(self) -> str:
        return get_step_asset_id(self.context, self.key)

    @property
    def is_declared(self) -> bool:
        return self.tables.get_table(self.context, self.key) is not None

    def is_likely_engine_table(self) -> bool:
        """Check whether the input is probably a database table, because it declares a table or is a dbt model.

        Such a table may be verifiable inside its database. It is therefore worth asking the node how the table was
        hashed before an IO manager loads all of its rows.
        """
        return self.is_declared or DBT_ID in get_asset_metadata(self.context, self.key)

    def require_whole_table(self, load_through: tuple[Any, dg.InputContext] | None = None) -> None:
        """If the step writes a filter list, refuse an input table of which the database may hide a part.

        This applies to the table of the IO manager in `load_through`, or else to the table that the asset declares.
        """
        response = self.lifecycle.response
        if not response.writes_filter_list:
            return
        with (
            contextlib.ExitStack() as stack,
            translate_store_errors(ReadRefused, f"Cannot read {self.name}", response),
        ):
            target = open_manager_table(*load_through, stack) if load_through else None
            if target is None and self.is_declared:
                target = stack.enter_context(self.tables.open_table(self.context, self.key))
            if target is not None:
                replace(target, hidden_rows_refusal=PARTIAL_LIST).require_no_hidden_rows()

    def verify(self, partitions: Iterable[str]) -> None:
        """Verify an input table that a step depends on but doesn't load.

        If the asset's data isn't a table, but a value that an IO manager stores elsewhere, nothing is verified.

        Raises:
            `StepError`: if the table doesn't match a record or doesn't exist.
        """
        from comity.steps.engines.reading import is_table_media_type

        if all(map(is_table_media_type, self._get_recorded_media_types(partitions))):
            self._verify_partitions(partial(self.tables.open_table, self.context, self.key))

    def verify_before_load(self, manager: Any, input_context: dg.InputContext) -> bool:
        """Verify an input in its database or Spark before an IO manager loads it.

        Comity hashes the first of these that is available: the IO manager's table, the IO manager's Spark DataFrame, or
        the table that the asset declares. If none is available, the input remains unverified.

        Returns:
            Whether the input is a database or Spark table, even if it remains unverified. This is determined by how the
                digests in its records were computed. If the records have no digests, it is true if the asset declares a
                table.

        Raises:
            `StepError`: if the table doesn't match a record or doesn't exist.
        """
        media_types = self._get_recorded_media_types(list_context_partitions(input_context))
        has_digest = any(media_types)
        hashed_in_engine = any(map(is_engine_table, media_types))
        loads_engine_table = hashed_in_engine or (not has_digest and self.is_declared)
        if not loads_engine_table:
            return False
        with (
            contextlib.ExitStack() as stack,
            translate_store_errors(ReadRefused, f"Cannot verify {self.name}", None),
        ):
            target = open_manager_table(manager, input_context, stack) if has_digest else None
            if target is not None:
                self._verify_partitions(lambda: contextlib.nullcontext(target))
                return True
            hashed_by_spark = any("dialect=spark" in media_type for media_type in media_types)
            if hashed_by_spark and importlib.util.find_spec("pyspark"):
                self._verify_spark_frames(manager, input_context)
            if self.is_declared:
                self._verify_partitions(partial(self.tables.open_table, self.context, self.key))
        return True

    def _verify_spark_frames(self, manager: Any, input_context: dg.InputContext) -> None:
        """Verify a Spark input by loading it as a Spark DataFrame, even if the step requests another type.

        Partitions that the IO manager can't load as a Spark DataFrame are skipped.
        """
        for partition in list(self.media_types):
            frame = None
            with contextlib.suppress(Exception):
                frame = manager.load_input(
                    with_spark_frame_type(narrow_context_to_partition(input_context, partition))
                )
            if is_spark_batch_frame(frame):
                # This DataFrame is the recorded version, regardless of any table that a pattern declares for the asset.
                del self.media_types[partition]
                content = measure_loaded_value(frame)
                self.lifecycle.read_input(
                    ProjectStoreInput(
                        self.name, {partition: content}.__getitem__, has_member_prefix(self.name)
                    ),
                    partition,
                )

    def load(self, manager: Any, input_context: dg.InputContext) -> object:
        """Load an input through its IO manager, unless that would return data other than the verified table.

        Comity's IO managers and Dagster's file and in-memory IO managers keep their own data, and don't read an asset's
        declared database table. For an asset that is verified in such a table, they may load only one thing: a
        non-tabular value that the asset's function returned after writing the table directly.

        Raises:
            ReadRefused: if one of those IO managers would load anything else for such an asset.
        """
        media_types = [media_type for media_type in self.media_types.values() if media_type]
        if not media_types or not self.is_declared:
            return manager.load_input(input_context)
        uses_files = is_run_scoped_manager(manager) or isinstance(manager, VerifyingIOManager)
        if not uses_files:
            return manager.load_input(input_context)
        if all(map(is_written_externally, media_types)):
            value_manager = (
                manager.beside(self.context.instance) if isinstance(manager, VerifyingIOManager) else manager
            )
            value = value_manager.load_input(input_context)
            if not is_table(value):
                return value
        text = (
            f"{self.name} is stored in a database table, so {type(manager).__name__} cannot load its rows."
            " Add the asset to `deps` and read it with SQL, or assign it the IO manager for its database."
        )
        raise ReadRefused(
            text, [CodedReason("input_not_bound", {"asset": self.name})], self.lifecycle.response
        )

    def _get_recorded_media_types(self, partitions: Iterable[str]) -> list[str]:
        """Return the media type in each partition's record, or an empty string for a partition without a digest.

        The node's responses are cached.
        """
        if not self.media_types:
            self.media_types = {
                partition: self.lifecycle.fetch_recorded_media_type(self.name, partition)
                for partition in partitions
            }
        return list(self.media_types.values())

    def _verify_partitions(
        self, connect: Callable[[], contextlib.AbstractContextManager[ConnectedTable]]
    ) -> None:
        """Have the node verify each partition of an input table against its record.

        A partition with no record and no rows is accepted.

        Raises:
            ReadRefused: if a partition fails verification.
            InputMissing: if the table is missing and its recorded digest was computed in a database or Spark. Any other
                kind of digest suggests that an IO manager stores the data elsewhere, so the input is just left
                unverified.
        """
        name = self.name
        node = self.context.job_def.asset_layer.get(self.key)
        from comity.steps.engines.contents import measure_for_verification

        with (
            contextlib.ExitStack() as stack,
            translate_store_errors(ReadRefused, f"Cannot verify {name}", self.lifecycle.response),
        ):
            target = cache(lambda: stack.enter_context(connect()))

            def build_partition_filter(partition: str) -> PartitionFilter:
                return get_partition_conditions(node, partition, target().table.partition_column)

            def measure_partition(partition: str) -> tuple[MeasuredVersion, object]:
                media_type = self.media_types[partition]
                if not media_type:
                    return UNBOUND, UNREAD
                return measure_for_verification(
                    target(), build_partition_filter(partition), media_type
                ), UNREAD

            for partition, media_type in self.media_types.items():
                try:
                    self.lifecycle.read_input(
                        ProjectStoreInput(name, measure_partition, partners=has_member_prefix(name)),
                        partition,
                    )
                except FileMissingError as exc:
                    # A pattern may declare a table for a DataFrame that its IO manager actually stores elsewhere.
                    if is_engine_table(media_type):
                        raise build_input_missing_error(
                            f"{name} was not found at its declared location: {exc}", name
                        ) from exc
                except ReadRefused as exc:
                    is_unrecorded_partition = bool(partition) and exc.codes == ["lineage_missing"]
                    if not is_unrecorded_partition or target().has_partition_rows(
                        build_partition_filter(partition)
                    ):
                        raise


def open_manager_table(
    manager: Any, input_context: dg.InputContext, stack: contextlib.ExitStack
) -> ConnectedTable | None:
    """Open the table that a Dagster database IO manager loads, or return `None` if Comity can't hash it in place."""
    from comity.steps.engines.connections import open_table

    if (table := get_manager_table(manager, input_context)) is not None:
        with contextlib.suppress(ConfigError):
            target = stack.enter_context(open_table(table, ""))
            return target if target.engine.can_restrict else None
    return None
