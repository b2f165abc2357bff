"""Reads, writes, and checks a `comity.step` asset that is declared with `table=`, in a database or Spark.

It also refuses a query that reads governed tables that the step doesn't declare as inputs.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import replace
from typing import Any

from comity.node.client import NodeError, PermittedOutput
from comity.node.client.step_schemas import DatasetLocation, TableReadRequest
from comity.node.client.stored_data_schemas import WriteEvidence
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.name_escaping import split_asset_name
from comity.steps.engines.connections import ConnectedTable, PartitionFilter, open_table
from comity.steps.engines.contents import measure_for_verification
from comity.steps.engines.engine_base import PARTIAL_LIST, ClientTypes
from comity.steps.engines.exports import defer_column_reports
from comity.steps.engines.publishing import PublishResult, publish_query, require_publishable
from comity.steps.engines.python_types import convert_engine_tables
from comity.steps.engines.query_parsing import find_referenced_tables
from comity.steps.engines.reading import load_and_measure_partition, load_comparison_sample
from comity.steps.engines.step_written_tables import (
    TableStateBeforeStep,
    inspect_table_after_step,
    inspect_table_before_step,
    is_view,
    require_checkable,
)
from comity.steps.engines.table import Query, Table
from comity.steps.lifecycle.engine_output import EngineOutput
from comity.steps.lifecycle.errors import WriteRefused, translate_node_error
from comity.steps.lifecycle.exports import build_audit_mode_export
from comity.steps.lifecycle.step_lifecycle import StepLifecycle
from comity.steps.lifecycle.versions import NewVersion
from comity.steps.project_stores.stored_content import UNREAD, ProjectStoreInput
from comity.steps.python_api.assets import Asset
from comity.steps.python_api.location_base import AssetLocation
from comity.steps.storage.input_asset import InputAsset
from comity.steps.storage.interfaces import UNBOUND, FileError, MeasuredVersion, StoredVersion
from comity.steps.tables.arrow import convert_to_arrow
from comity.steps.tables.data_frames import RequestedTableType
from comity.steps.tables.formats import build_unwritable_error, is_spark_batch_frame


class EngineTableLocation(AssetLocation):
    """The location of an asset that is stored in a database table or a Spark table.

    The table is written either by a query that the step passes to Comity, or directly by the step's code. The
    constructor's `inputs` argument lists the step's input assets.
    """

    def __init__(self, asset: Asset, table: Table, inputs: Sequence[Asset] = ()) -> None:
        super().__init__(asset)
        self._declared_tables = {
            declared.name: declared.table for declared in (*inputs, asset) if declared.table is not None
        }
        self._table = table
        self._query: Any = None
        self._before = TableStateBeforeStep()
        self._client_types: ClientTypes = "arrow"
        column = table.partition_column
        self._partition_filter: PartitionFilter = (
            {column: asset.partition} if column and asset.partition else {}
        )
        self._partition_filters = {asset.partition: self._partition_filter}

    def to_input_asset(self, lifecycle: StepLifecycle, *, loads: bool) -> InputAsset[Any]:
        def measure_partition(partition: str) -> tuple[MeasuredVersion, object]:
            is_verified = self.is_partner_asset or lifecycle.should_verify_input(self.name)
            media_type = lifecycle.fetch_recorded_media_type(self.name, partition) if is_verified else ""
            if is_verified and not media_type and not lifecycle.has_started and self._is_view():
                # The node knows the view's sources from its record.
                lifecycle.input_facts.writes[self.name] = WriteEvidence({self.name: []})
            refusal = PARTIAL_LIST if lifecycle.response.writes_filter_list else None
            if not (loads or media_type or refusal):
                return UNBOUND, UNREAD
            if loads and partition and not self._partition_filter:
                text = (
                    f"No partition column is configured for {self._table}. Specify it in `partition_column`."
                )
                raise build_unwritable_error("partitions_not_mapped", text)
            with open_table(self._table, self.asset.name) as connected:
                target = replace(connected, hidden_rows_refusal=refusal)
                if loads:
                    self._client_types = target.engine.client_types
                    return load_and_measure_partition(target, self._partition_filter, media_type)
                if refusal:
                    target.require_no_hidden_rows()
                return measure_for_verification(target, self._partition_filter, media_type), UNREAD

        return ProjectStoreInput(self.name, measure_partition, partners=self.is_partner_asset)

    def _is_view(self) -> bool:
        """Check whether the table is a view, which the node doesn't know for versions from before 0.7.0."""
        with contextlib.suppress(FileError, ConfigError), open_table(self._table, self.asset.name) as target:
            return is_view(target)
        return False

    def parse_version(self, version: StoredVersion[Any]) -> object:
        return convert_to_arrow(version.content)

    def convert_tables(self, tables: Sequence[Any], requested: RequestedTableType) -> object:
        return convert_engine_tables(tables, requested, self._client_types)

    def read_spark_frame(self, read_version: Callable[[], StoredVersion[Any]]) -> Any:
        from comity.steps.engines.adapters.spark import SparkEngine

        with open_table(self._table, self.asset.name) as target:
            if not isinstance(target.engine, SparkEngine):
                return super().read_spark_frame(read_version)
            # The table was already verified before the step's block started.
            with target.engine.translate_errors(f"Cannot read {target}"):
                return target.engine.to_dataframe(target.build_partition_subquery(self._partition_filter))

    def find_dataset(self) -> DatasetLocation | None:
        with open_table(self._table, self.asset.name) as target:
            return target.get_dataset()

    def require_writable(self, lifecycle: StepLifecycle) -> None:
        self.require_no_isolation(lifecycle, f"writing to {self._table}")
        permitted = (
            lifecycle.require_permitted_output(self.name, self.asset.partition)
            if lifecycle.has_permit
            else None
        )
        if not self.asset.writes_itself:
            with open_table(self._table, self.asset.name) as target:
                require_publishable(target, permitted, self._partition_filters)
        elif permitted is not None:
            require_checkable(permitted, self.asset.columns or ())
            with open_table(self._table, self.asset.name) as target:
                keys = (output.partition for output in lifecycle.request.outputs if output.asset == self.name)
                other_partitions = [
                    dict.fromkeys(self._partition_filter, key) for key in keys if key != self.asset.partition
                ]
                self._before = inspect_table_before_step(
                    target,
                    permitted,
                    self._partition_filters,
                    _list_step_table_names(lifecycle),
                    other_partitions,
                )

    def validate_output_value(self, value: object) -> object:
        if self.asset.writes_itself:
            raise build_unwritable_error(
                "not_a_table",
                "The asset has writes_itself=True, so your code must write its table directly instead of"
                " calling write().",
            )
        if not isinstance(value, Query) and not is_spark_batch_frame(value):
            message = f"Expected a comity.Query for {self._table}, got {type(value).__name__}."
            raise build_unwritable_error(
                "not_a_table", f"{message} To store a DataFrame, specify `load` and `save` for the asset."
            )
        return value

    def write(self, lifecycle: StepLifecycle, table: object) -> None:
        del lifecycle
        self._query = table

    def commit(self, lifecycle: StepLifecycle) -> NewVersion | None:
        if lifecycle.has_permit:
            return _TableOutput(lifecycle, self, self._query).write()[0]
        if self._query is not None:
            self.publish(lifecycle, None)
        return None

    def publish(self, lifecycle: StepLifecycle, permitted: PermittedOutput | None) -> PublishResult:
        export = permitted or build_audit_mode_export(lifecycle.response, self.name)
        # For a Spark DataFrame, the export's columns are reported when the DataFrame is handed to Comity.
        export_recorder = defer_column_reports(
            export if isinstance(self._query, Query) else None,
            lifecycle.exports.report_columns,
            None if permitted else lifecycle.exports.predict_query_refusal,
        )
        with (
            export_recorder as note,
            open_table(self._table, self.asset.name) as target,
            ExitStack() as stack,
        ):
            query = self._query
            if isinstance(query, Query):
                self._require_declared_inputs(lifecycle, target, query)
            else:
                from comity.steps.project_stores.spark_frames import open_frame_as_query

                query = stack.enter_context(open_frame_as_query(query, target))
            return publish_query(target, query, permitted, self._partition_filters, self.asset.subject, note)

    def verify_written_table(
        self, lifecycle: StepLifecycle, permitted: PermittedOutput
    ) -> dict[str, MeasuredVersion]:
        with open_table(self._table, self.asset.name) as target:
            return inspect_table_after_step(
                target,
                permitted,
                self._partition_filters,
                self.asset.subject,
                self._before,
                _list_step_table_names(lifecycle),
            )

    def read_sample_rows(self) -> object:
        with open_table(self._table, self.asset.name) as target:
            return load_comparison_sample(target)

    def _require_declared_inputs(
        self, lifecycle: StepLifecycle, target: ConnectedTable, query: Query
    ) -> None:
        """Refuse a query that reads a governed table that isn't a declared input. Warn about other undeclared reads."""
        engine = target.engine
        read = find_referenced_tables(target, query.sql)
        for name in sorted(
            read.difference(target.find_matching_assets(read, self._declared_tables).values())
        ):
            problem = (
                f"The query for {self.asset.name} reads {engine.quote_table_name(name)},"
                " which is not a declared input"
            )
            if assets := _find_undeclared_assets(lifecycle, replace(target, name=name).get_dataset()):
                remedy = f"That table contains governed data. Add {', '.join(assets)} to inputs=[...]."
                raise build_unwritable_error("query_invalid", f"{problem}. {remedy}")
            if lifecycle.has_permit:
                target.warn(f"{problem}. That table's columns have no data classes or lineage.")

    def discard_output(self) -> None:
        self._query = None


class _TableOutput(EngineOutput):
    def __init__(self, lifecycle: StepLifecycle, location: EngineTableLocation, query: object) -> None:
        super().__init__(lifecycle, [location.asset.slot], query)
        self._location = location

    def get_comparable_tables(self, value: object) -> object:
        return self._location.read_sample_rows() if value is None else value

    def publish(self) -> PublishResult:
        return self._location.publish(self.lifecycle, self.permitted[0])

    def inspect_written_table(self) -> dict[str, MeasuredVersion]:
        return self._location.verify_written_table(self.lifecycle, self.permitted[0])


def _find_undeclared_assets(lifecycle: StepLifecycle, dataset: DatasetLocation | None) -> list[str]:
    """Ask the node whether a database table that the step reads holds governed assets, and return those assets.

    `dataset` identifies the table. The result is empty if the step declares any of the table's assets.
    """
    if dataset is None:
        return []
    inputs = sorted({entry.asset for entry in lifecycle.request.inputs})
    outputs = sorted({entry.asset for entry in lifecycle.request.outputs})
    try:
        return lifecycle.client.find_undeclared_assets(TableReadRequest(dataset, inputs, outputs)).undeclared
    except NodeError as exc:
        raise translate_node_error(
            WriteRefused, "Cannot look up the tables that the query reads", exc
        ) from exc


def _list_step_table_names(lifecycle: StepLifecycle) -> list[str]:
    """Return the table name of each of the step's input and output assets, such as `orders` for `raw/orders`.

    The dlt loader stores an output's nested data in additional tables, called child tables. Comity uses the returned
    names to avoid mistaking one of the step's assets for a child table.
    """
    assets = [entry.asset for entry in lifecycle.request.inputs] + [
        entry.asset for entry in lifecycle.request.outputs
    ]
    return [split_asset_name(asset)[-1] for asset in assets]
