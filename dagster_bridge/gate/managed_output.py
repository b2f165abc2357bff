"""Hashes an output that a project's IO manager or the function stored, and warns if it can't be hashed."""

from __future__ import annotations

from dataclasses import replace
from typing import Any, cast

import dagster as dg

from comity.dagster_bridge.gate.governed_step import GovernedStep
from comity.dagster_bridge.gate.stored_table import measure_stored_partition, restrict_value_for_store
from comity.dagster_bridge.gate.subject_columns import collect_output_subjects
from comity.dagster_bridge.introspection.internals import StepExecutionContext
from comity.dagster_bridge.introspection.lake_managers import get_lake_write_mode
from comity.dagster_bridge.introspection.project_io_managers import (
    build_output_context,
    is_database_manager,
    is_overwriting_manager,
)
from comity.dagster_bridge.introspection.step_facts import get_step_asset_id, list_output_partitions
from comity.protocol.serialization.name_escaping import add_indefinite_article
from comity.steps.lifecycle.saved_output import SavedOutput
from comity.steps.project_stores.enforceable import OutputUnderPermit, ValueSummary
from comity.steps.project_stores.stored_content import measure_declared_location
from comity.steps.storage.interfaces import UNBOUND, AssetPartition, MeasuredVersion
from comity.steps.tables.formats import UnhashableError, UnwritableError


def list_asset_partitions(context: StepExecutionContext, key: dg.AssetKey) -> list[AssetPartition]:
    return [AssetPartition(tuple(key.path), partition) for partition in list_output_partitions(context, key)]


class ManagedOutput(SavedOutput):
    """An output that is stored by one of the project's own IO managers, or written directly by the asset's function.

    The inherited `check` method inspects the stored data. Before calling it, set `output_context` to the Dagster
    context in which the output was stored.
    """

    output_context: dg.OutputContext

    def __init__(
        self,
        step: GovernedStep,
        context: StepExecutionContext,
        key: dg.AssetKey,
        manager: Any,
        output: dg.Output[Any],
    ) -> None:
        super().__init__(step, list_asset_partitions(context, key), output.value)
        self._step = step
        self._context = context
        self._key = key
        self._manager = manager
        self._output = output

    def apply_permit(self) -> None:
        """Apply the permit to the output's value, and collect the IDs of the people that its rows are about.

        The IDs come from the column that the asset's `comity/subject` metadata specifies. Both steps are skipped if no
        IO manager receives the value.
        """
        step = self._step
        context = self._context
        key = self._key
        self.under_permit = cast("OutputUnderPermit", step.get_output_permit(context, key))
        if self._manager is None:
            return
        lakes = list(step.lakes.get(key, {}).values())
        table = step.tables.get_table(context, key)
        value, summary = restrict_value_for_store(
            context, self._manager, self._output, self.permitted, self.under_permit, lakes
        )
        if lakes:
            mode = get_lake_write_mode(
                self._manager, build_output_context(context, self._output.output_name, self._output.metadata)
            )
            self.appends = mode.keeps_rows and not mode.merge_on
        self.value_summary = replace(
            summary, hashes=table is None or table.digest or not self.under_permit.permitted.unbound
        )
        self.value, self.subjects = collect_output_subjects(
            context, key, value, preserve_type=summary.restricted is not None
        )
        if any(version.output.is_shared for version in self.versions):
            from comity.dagster_bridge.gate.shared_tables import split_for_sharing

            self.value, tables = split_for_sharing(
                context, key, self.value, [slot.partition for slot in self.slots]
            )
            self.upload_shared_files(tables.get)
        if summary.column_sources is not None:
            from comity.steps.enforcement.original_types import arrange_columns

            # This comes last, because partners and the subject index need the names that the function returned.
            original = self._output.value if is_database_manager(self._manager) else None
            self.value = cast("object", arrange_columns(self.value, summary.column_sources, original))

    def measure_partition(self, under_permit: OutputUnderPermit) -> MeasuredVersion:
        """Check a stored partition against the permit, and return its digest, row count, and columns.

        If the partition can't be read back or hashed, the result is the placeholder `UNBOUND`, meaning "no digest". For
        a Delta or Iceberg table, the error is raised instead.

        Raises:
            `UnwritableError`: if the data contains more than the permit allows, or if the permit requires inspecting
                the data and Comity can't read it.
        """
        if self.value_summary is not None:
            lakes = self._step.lakes.get(self._key)
            if lakes:
                return lakes[under_permit.permitted.partition].verify_after_write(self.value_summary)
        try:
            return self._check_and_measure(under_permit)
        except UnwritableError:
            raise
        except Exception as exc:  # noqa: BLE001  # project code may raise anything
            reason = (
                exc
                if isinstance(exc, UnhashableError)
                else f"reading it back failed: {type(exc).__name__}: {exc}"
            )
            text = "Comity: %s was stored, but its record has no content hash: %s"
            self.output_context.log.warning(text, get_step_asset_id(self._context, self._key), reason)
            return UNBOUND

    def _check_and_measure(self, under_permit: OutputUnderPermit) -> MeasuredVersion:
        """Hash the output as its IO manager stores it, or at its declared location if no IO manager received it.

        If the output has both an IO manager and a declared location, the data in each must comply with the permit.
        """
        location = under_permit.location
        summary = self.value_summary
        value_type = type(self.value)
        if summary is None:
            # No IO manager received a value, so the data can be inspected only at the declared location.
            if location is None:
                return UNBOUND
            if not under_permit.permitted.columns:
                return measure_declared_location(location, under_permit.permitted.partition)[0]
            from comity.steps.project_stores.stored_table import verify_declared_location

            return verify_declared_location(
                location, under_permit, ValueSummary(), requires_inspection=under_permit.requires_inspection
            )
        if location is not None and under_permit.requires_inspection:
            from comity.steps.project_stores.stored_table import check_declared_location_if_written

            check_declared_location_if_written(
                under_permit, summary, requires_inspection=under_permit.needs_declared_location(value_type)
            )
        content = measure_stored_partition(
            self._manager, self.output_context, self.value, under_permit, summary
        )
        if content is UNBOUND:
            raise UnhashableError(
                "cannot hash the output,"
                f" because {add_indefinite_article(value_type.__name__)} is only a reference to data,"
                " or has no stable representation"
            )
        return content

    def may_have_older_rows(self) -> bool:
        """Check whether the stored table may still contain rows from earlier runs, in addition to this run's rows.

        If the step has no inputs, the result is `False` regardless of the store.
        """
        if not self._step.request.inputs:
            return False
        if self.value_summary is None or (
            self.under_permit.location is not None and not self.value_summary.is_counted
        ):
            # There is no way to know whether a function that writes directly replaces its table.
            return True
        has_rows = self.value_summary.names is not None or isinstance(self.value, list | dict)
        return has_rows and not is_overwriting_manager(self._manager)
