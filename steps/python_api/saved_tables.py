"""Applies the permit to a `comity.step` output that can't be staged, and buffers it until the block exits.

This applies to assets with a `save` function, and to assets that a local node stores.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

from comity.steps.enforcement.checking import require_within_permit, wrap_arrow_table
from comity.steps.enforcement.restriction import restrict_table
from comity.steps.lifecycle.saved_output import SavedOutput
from comity.steps.lifecycle.step_lifecycle import StepLifecycle
from comity.steps.project_stores.enforceable import OutputUnderPermit, ValueSummary
from comity.steps.project_stores.stored_table import count_distinct_filter_values, restrict_for_store
from comity.steps.python_api.assets import Asset
from comity.steps.storage.interfaces import MeasuredVersion
from comity.steps.tables.batches import collect_table
from comity.steps.tables.data_frames import convert_to_kind, get_default_table_kind, snapshot_table
from comity.steps.tables.formats import is_spark_batch_frame
from comity.steps.tables.subjects import collect_subjects


class SavedTable(SavedOutput):
    """The permitted part of an output table, buffered in memory (or in Spark) until it is saved.

    The constructor's `verify_stored` argument is a callback that runs after the table is saved. It checks the stored
    data against the permit, and returns the data's digest and metadata.
    """

    def __init__(
        self,
        lifecycle: StepLifecycle,
        asset: Asset,
        table: object,
        verify_stored: Callable[[StepLifecycle, OutputUnderPermit, ValueSummary], MeasuredVersion],
    ) -> None:
        super().__init__(lifecycle, [asset.slot], table)
        self._asset = asset
        self._verify_stored = verify_stored

    def apply_permit(self) -> None:
        asset = self._asset
        (permitted,) = self.permitted
        self.under_permit = OutputUnderPermit(
            self.lifecycle.response, permitted, asset.columns or (), asset.load
        )
        if is_spark_batch_frame(self.value):
            self.value, self.value_summary = restrict_for_store(
                self.value, [permitted], self.under_permit, lambda _: None, had_data=True
            )
            if asset.subject:
                from comity.steps.project_stores.spark_frames import collect_frame_subjects

                self.value, self.subjects = collect_frame_subjects(
                    self.value, asset.subject, {asset.partition: {}}
                )
            return
        restricted_table = restrict_table(self.value, permitted)
        table = snapshot_table(collect_table(restricted_table.table))
        require_within_permit(wrap_arrow_table(table), permitted)
        if asset.subject:
            self.subjects = {
                asset.partition: collect_subjects(asset.subject, table.column_names, lambda _: [table])
            }
        self.value, distinct = (
            convert_to_kind(table, get_default_table_kind(self.value)),
            count_distinct_filter_values(table, permitted),
        )
        self.value_summary = ValueSummary(
            replace(restricted_table, table=None),
            table.column_names,
            len(table),
            had_data=True,
            distinct=distinct,
            is_counted=True,
        )
        self.upload_shared_files(lambda _: table)
        self.require_recordable()

    def measure_partition(self, under_permit: OutputUnderPermit) -> MeasuredVersion:
        return self._verify_stored(self.lifecycle, under_permit, self.value_summary or ValueSummary())

    def may_have_older_rows(self) -> bool:
        return self.value_summary is None or not self.value_summary.is_counted
