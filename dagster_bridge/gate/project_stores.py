"""Verifies, restricts, and records data that Dagster steps read or write without Comity's IO managers.

This covers the project's own IO managers, and functions that write data directly. Unlike Comity's IO managers, these
can't hold back a new version until the node has recorded it. Comity therefore applies the permit to a value before its
IO manager receives it, and records the content after the write.

If recording fails, the data remains in the store, but governed steps reject it as an input until the asset is
materialized again.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import ExitStack, nullcontext
from dataclasses import replace
from functools import partial
from pathlib import Path
from types import NoneType
from typing import Any, Final, cast

import dagster as dg

from comity.dagster_bridge.gate import engine_outputs
from comity.dagster_bridge.gate.copy_detection import replace_output_value
from comity.dagster_bridge.gate.enforceability import build_post_execution_refusal
from comity.dagster_bridge.gate.engine_inputs import EngineInput
from comity.dagster_bridge.gate.failures import Metadata, raise_as_dagster_failures
from comity.dagster_bridge.gate.gate import Gate
from comity.dagster_bridge.gate.governed_step import CONTENT, NOT_BOUND, GovernedStep
from comity.dagster_bridge.gate.lake_tables import LakeInput
from comity.dagster_bridge.gate.managed_output import ManagedOutput, list_asset_partitions
from comity.dagster_bridge.gate.output_metadata import (
    build_materialization_metadata,
    build_summary_metadata,
    log_withheld_data,
    move_summary_first,
)
from comity.dagster_bridge.gate.output_stores import (
    VerifyingIOManager,
    get_output_manager,
    measure_with_manager,
)
from comity.dagster_bridge.gate.result_inspector import RESERVED_PREFIX
from comity.dagster_bridge.gate.subject_columns import require_no_subject_column, warn_subjects_not_indexed
from comity.dagster_bridge.gate.unrecorded_partitions import name_unrecorded_partitions
from comity.dagster_bridge.gate.withheld_metadata import strip_output_metadata
from comity.dagster_bridge.introspection.asset_facts import is_partner_asset
from comity.dagster_bridge.introspection.internals import (
    ComputeGate,
    ErrorRedactor,
    NoValueSentinel,
    StepExecutionContext,
    add_partition_metadata,
    drop_asset_metadata,
    wrap_as_io_manager_errors,
)
from comity.dagster_bridge.introspection.project_io_managers import (
    enable_transactional_writes,
    get_partition_paths,
    list_context_partitions,
    narrow_context_to_partition,
    open_duckdb_connection,
)
from comity.dagster_bridge.introspection.step_facts import (
    get_asset_metadata,
    get_input_asset_key,
    get_step_asset_id,
    iter_op_input_keys,
    list_output_partitions,
)
from comity.node.client import CodedReason
from comity.protocol.bodies.engine_media_types import is_engine_table
from comity.protocol.serialization.name_escaping import AssetName, quote_asset_for_shell
from comity.steps.enforcement.obligations import NOT_ENFORCEABLE
from comity.steps.engines.engine_base import EngineFailedError
from comity.steps.engines.table import Query
from comity.steps.lifecycle.errors import (
    ReadRefused,
    WriteRefused,
    build_input_missing_error,
    build_store_error,
    translate_store_errors,
)
from comity.steps.lifecycle.output import InPlaceOutputWriter
from comity.steps.lifecycle.saved_output import mark_errors_after_append
from comity.steps.lifecycle.versions import NewVersion
from comity.steps.project_stores.enforceable import OutputUnderPermit, ValueSummary
from comity.steps.project_stores.stored_content import UNREAD, ProjectStoreInput, resolve_declared_location
from comity.steps.storage.interfaces import MeasuredVersion, WrittenFile
from comity.steps.tables.formats import UnwritableError, as_sentence, is_spark_batch_frame

_NOT_BOUND: Final[Metadata] = {CONTENT: dg.MetadataValue.text(NOT_BOUND)}


class ProjectStores:
    """The hooks that govern what steps load from and write to the project's own stores.

    Implements `comity.dagster_bridge.introspection.internals.StorageHooks`.
    """

    def __init__(self) -> None:
        self._open_databases: dict[tuple[str, str], ExitStack] = {}
        """The databases that stay open while an output is being stored, keyed by run and step."""
        self._pending_outputs: dict[tuple[str, str], ManagedOutput] = {}
        """The outputs that an IO manager has received but not yet stored, keyed by run and step."""

    def on_output_finished(self, context: StepExecutionContext) -> None:
        """Clean up after Dagster has finished with an output, closing any database connection kept open for it.

        If the IO manager failed to store a table from which columns were withheld, warn that those missing columns may
        be the reason.
        """
        self._open_databases.pop((context.run_id, context.step.key), ExitStack()).close()
        output = self._pending_outputs.pop((context.run_id, context.step.key), None)
        if output is None or output.value_summary is None:
            return
        restricted = output.value_summary.restricted
        if restricted and restricted.columns_withheld:
            context.log.warning(
                "Comity: The IO manager for %s received the table without the columns %s (%s). If the"
                " destination table requires these columns, change its schema.",
                output.under_permit.permitted.asset,
                ", ".join(restricted.columns_withheld),
                output.under_permit.describe_withholding_reasons(),
            )

    @raise_as_dagster_failures()
    def load(self, gate: ComputeGate, manager: Any, context: dg.InputContext) -> object:
        """Load an input, and verify it if it is governed.

        With `unbound_reads="allow"`, inputs from the project's own stores are not verified.

        Raises:
            GovernanceFailure: if the step may not continue, or the input matches no record.
        """
        step = cast("Gate", gate).get_governed_step(context.step_context)
        key = get_input_asset_key(context.step_context, context.name)
        if key is None:
            return manager.load_input(context)
        name = get_step_asset_id(context.step_context, key)
        if is_partner_asset(get_asset_metadata(context.step_context, key)):
            from comity.dagster_bridge.gate.shared_tables import load_partner_asset

            load_from_location = partial(self._load_verified, step, manager, context, key)
            value = load_partner_asset(step, manager, context, key, load_from_location)
        else:
            try:
                with name_unrecorded_partitions(step):
                    value = self._load_verified(step, manager, context, key)
            except FileNotFoundError as exc:
                lists = step.own_filter_lists if step is not None else []
                if all(AssetName.from_id(asset).path != name for asset in lists):
                    raise
                text = (
                    f"The list {name} was not found: {exc}. Restore its file, or correct its location and run"
                    f" `comity adopt {quote_asset_for_shell(name)}`."
                )
                raise build_input_missing_error(text, name) from exc
        if step is None:
            return value
        if dict(step.get_op_outputs(context.step_context)):
            with translate_store_errors(ReadRefused, f"Cannot read {name}", step.response):
                step.track_loaded_input(name, value, context.name)
        return value

    def _load_verified(
        self, step: GovernedStep | None, manager: Any, context: dg.InputContext, key: dg.AssetKey
    ) -> object:
        """Load an input, and compare each partition with its record if the step must verify the input.

        How the input is verified depends on where it is stored:

        - A database or Spark table is hashed in place by `EngineInput.verify_before_load`, which raises on a mismatch.
          The table is loaded unverified if neither the IO manager nor a declared location says where it is.
        - A table in one of Comity's IO managers is verified by that IO manager's `load_input`.
        - A non-tabular value in one of Comity's IO managers is stored in a file. That file is verified here, even with
          `unbound_reads="allow"`.
        - Any other input is hashed as its IO manager stores it: as a Delta or Iceberg table, a file, or the loaded
          value. It is then loaded through `LakeInput.load`, which checks again that a Delta or Iceberg table hasn't
          changed.
        """
        if step is None:
            return manager.load_input(context)
        name = get_step_asset_id(context.step_context, key)
        verifies = step.unbound.reads != "allow" and step.should_verify_input(name)
        engine_input = EngineInput(step, step.tables, context.step_context, key)
        engine_input.require_whole_table((manager, context))
        if (
            verifies
            and engine_input.is_likely_engine_table()
            and engine_input.verify_before_load(manager, context)
        ):
            return engine_input.load(manager, context)
        if isinstance(manager, VerifyingIOManager):
            fallback = manager.beside(context.step_context.instance)
            if not all(path.exists() for path in (get_partition_paths(fallback, context) or {}).values()):
                return manager.load_input(context)
            manager, verifies = fallback, step.should_verify_input(name)
        if not verifies:
            return manager.load_input(context)

        empty_partitions = set[str]()
        media_types = set[str]()
        lake = LakeInput(step, name, manager, context)

        def measure_partition(partition: str) -> tuple[MeasuredVersion, object]:
            lake_content = lake.measure_partition(partition)
            partition_context = narrow_context_to_partition(context, partition)
            with translate_store_errors(ReadRefused, f"Cannot verify {name}", step.response):
                has_digest = partial(step.fetch_recorded_media_type, name, partition)
                measured, value = (
                    (lake_content, UNREAD)
                    if lake_content
                    else measure_with_manager(manager, partition_context, has_digest)
                )
            media_types.add(measured.media_type)
            if partition and measured.bound_by == "table" and not measured.rows:
                empty_partitions.add(partition)
            return measured, value

        stored_input = ProjectStoreInput(name, measure_partition)
        is_in_files = get_partition_paths(manager, context) is not None
        values: list[object] = []
        for partition in list_context_partitions(context):
            try:
                values.append(step.read_input(stored_input, partition).content)
            except FileNotFoundError:
                # The IO manager decides how to handle a missing file, because some inputs are allowed to lack
                # partitions.
                if not is_in_files:
                    raise
            except ReadRefused as exc:
                # Ask the node how the version was hashed only at this point, because doing so costs a request.
                may_have_engine_digest = exc.codes == ["content_changed"] and not any(
                    map(is_engine_table, media_types)
                )
                if may_have_engine_digest and engine_input.verify_before_load(manager, context):
                    return engine_input.load(manager, context)
                # A database has no rows for a partition that was never materialized.
                was_never_materialized = partition in empty_partitions and exc.codes == ["lineage_missing"]
                if not was_never_materialized:
                    raise
        if len(values) == 1 and values[0] is not UNREAD and not context.definition_metadata:
            return values[0]
        # The IO manager combines partitions and selects columns.
        return lake.load()

    def inspect_and_redact_output(self, gate: ComputeGate, context: StepExecutionContext, output: Any) -> Any:
        """Return an output as Dagster may log it, without metadata or tags if the step has seen protected values.

        Protected values are those that are sealed or withheld. The output is first scanned for copies of classified
        columns, because finding one can make the permit stricter.
        """
        step = cast("Gate", gate).get_governed_step(context)
        with wrap_as_io_manager_errors(context, output.output_name), raise_as_dagster_failures():
            output = cast("Gate", gate).inspect_output(context, output)
        if step is None or not step.has_permit:
            return output
        if not step.withholds_data and not step.has_sealed_data:
            return output
        stripped, removed = strip_output_metadata(output)
        step.metadata_withheld += removed + sum(
            not key.startswith(RESERVED_PREFIX) for key in drop_asset_metadata(context)
        )
        return stripped

    def should_bypass_io_manager(self, context: StepExecutionContext, output: dg.Output[Any]) -> bool:
        """Check whether an asset's output is a `comity.Query`, whose table Comity writes instead of an IO manager."""
        step_output = context.step.step_output_named(output.output_name)
        return isinstance(output.value, Query) and step_output.properties.asset_key is not None

    @raise_as_dagster_failures()
    def prepare_output(
        self, gate: ComputeGate, context: StepExecutionContext, output: dg.Output[Any]
    ) -> dg.Output[Any]:
        """Remove withheld data from an output's value before one of the project's own IO managers receives it.

        The output is returned unchanged if it has no permit, has no value, is a database or Spark table, or goes to one
        of Comity's IO managers.

        Raises:
            WriteRefused: if the output can't comply with its permit, doesn't fit the existing table, or would wrongly
                overwrite production data. Also raised if the step's code has changed since it was hashed, or if a
                blocking asset check failed. Finally, it is raised if Comity must hash the output or index its person
                IDs, and can't.
        """
        step, key = _get_step_and_asset_key(gate, context, output)
        if step is None or key is None:
            warn_subjects_not_indexed(context, output.output_name)
            return output
        for input_key in iter_op_input_keys(context) if step.response.writes_filter_list else ():
            EngineInput(step, step.tables, context, input_key).require_whole_table()
        if engine_outputs.is_engine_output(step, context, key, output.value):
            return output
        manager = _get_storing_manager(context, key, output)
        under_permit = step.get_output_permit(context, key)
        if step.dbt is None and under_permit is not None:
            value_type: type[object] = NoneType if manager is None else output.value.__class__
            if not isinstance(manager, VerifyingIOManager):
                _require_enforceable_type(under_permit, value_type, output.value)
        if manager is None:
            require_no_subject_column(context, key, step.response)
            if step.dbt is None:
                step.require_storable(context, output.output_name, key, has_value=False)
            return output
        if isinstance(manager, VerifyingIOManager):
            if under_permit is not None and under_permit.requires_inspection:
                _check_declared_path(under_permit, output.value)
                step.tables.check_table_of_returned_value(context, key, under_permit)
            return output

        name = get_step_asset_id(context, key)
        run_and_step = (context.run_id, context.step.key)
        step.require_preview_isolation(name, f"its IO manager ({type(manager).__name__})")
        step.require_storable(context, output.output_name, key, has_value=True)
        under_permit = cast("OutputUnderPermit", under_permit)
        managed = ManagedOutput(step, context, key, manager, output)
        try:
            step.require_code_unchanged()
            step.checks.require_no_blocking_failure(name)
            self._open_databases[run_and_step] = open_duckdb_connection(manager, context, output)
            managed.prepare_result()
            managed.require_recordable()
        except UnwritableError as exc:
            text = f"{name} was not written: {exc}"
            if exc.cause.code == NOT_ENFORCEABLE:
                raise build_post_execution_refusal(under_permit, text, output.value, exc.cause) from exc
            raise WriteRefused(
                f"{as_sentence(text)} The previous version is unchanged.", [exc.cause], step.response
            ) from exc
        except EngineFailedError as exc:
            raise build_store_error(
                WriteRefused, f"{name} was not written, and the previous version is unchanged", exc
            ) from exc
        enable_transactional_writes(manager)
        self._pending_outputs[run_and_step] = managed
        return replace_output_value(output, managed.value)

    def get_error_redactor(
        self, context: StepExecutionContext, output: dg.Output[Any]
    ) -> ErrorRedactor | None:
        """Return a context manager that removes data values from errors while a restricted Spark DataFrame is stored.

        Spark evaluates a DataFrame only while its IO manager writes it. Returns `None` for any other output.
        """
        managed = self._pending_outputs.get((context.run_id, context.step.key))
        summary = managed.value_summary if managed is not None else None
        if summary is None or summary.restricted is None or not is_spark_batch_frame(output.value):
            return None
        from comity.steps.project_stores.spark_frames import redact_spark_errors

        return redact_spark_errors()

    @raise_as_dagster_failures()
    def on_output_stored(self, gate: ComputeGate, context: dg.OutputContext, output: dg.Output[Any]) -> None:
        """Record a stored output that has a permit, before Dagster reports the materialization.

        If the output is a query, its table is written here, even without a permit.

        Raises:
            GovernanceFailure: if the table can't be written, the stored data fails its check, or the node records
                nothing.
        """
        step_context = context.step_context
        step, key = _get_step_and_asset_key(gate, step_context, output)
        if step is None or key is None:
            if self.should_bypass_io_manager(step_context, output):
                with wrap_as_io_manager_errors(step_context, output.output_name), raise_as_dagster_failures():
                    tables = cast("Gate", gate).get_engine_tables(step_context)
                    audit_step = cast("Gate", gate).get_audit_mode_step(step_context)
                    name = get_step_asset_id(step_context, context.asset_key)
                    with (
                        audit_step.report_query_columns(name)
                        if audit_step is not None
                        else nullcontext() as note
                    ):
                        tables.write_query_result(
                            step_context, context.asset_key, output.value, (), None, note
                        )
            return
        if engine_outputs.is_engine_output(step, step_context, key, output.value):
            with (
                wrap_as_io_manager_errors(step_context, output.output_name),
                raise_as_dagster_failures(),
                mark_errors_after_append(step),
            ):
                versions = engine_outputs.TableOutput(step, step_context, key, output).write()
                add_partition_metadata(step_context, key, _report_versions(step, context, versions))
        else:
            with step.dbt.lock if step.dbt is not None else nullcontext():
                self._record_stored_output(step, context, key, output)

    def order_metadata(self, metadata: Mapping[str, Any]) -> Mapping[str, Any]:
        return move_summary_first(metadata)

    def _record_stored_output(
        self, step: GovernedStep, context: dg.OutputContext, key: dg.AssetKey, output: dg.Output[Any]
    ) -> None:
        """Check and record the data that dbt, the asset's function, or one of the project's IO managers has stored.

        Data that fails the check isn't removed from the store. Data that passes but couldn't be hashed is recorded only
        if the node supports records without a digest.

        Raises:
            WriteRefused: if the data contains more than the permit allows. Also raised if the data couldn't be hashed
                and the `unbound_writes` option of `govern` requires a digest.
        """
        step_context = context.step_context
        manager = _get_storing_manager(step_context, key, output)
        if isinstance(manager, VerifyingIOManager):
            return
        name = get_step_asset_id(step_context, key)
        under_permit = cast("OutputUnderPermit", step.get_output_permit(step_context, key))
        managed = self._pending_outputs.pop((step_context.run_id, step_context.step.key), None)
        stored_output = managed or _prepare_directly_written_output(step, step_context, key, output)
        if isinstance(stored_output, ManagedOutput):
            stored_output.output_context = context
        try:
            stored_output.check()
        except UnwritableError as exc:
            text = f"{name} was stored but not recorded: {exc}"
            if manager is None or under_permit.location is not None:
                raise build_post_execution_refusal(under_permit, text, cause=exc.cause) from exc
            text = (
                as_sentence(text)
                + f" {type(manager).__name__} has already written the data, and Comity did not remove it."
            )
            raise WriteRefused(text, [exc.cause], step.response) from exc
        if managed is not None:
            step.tables.check_table_of_returned_value(step_context, key, under_permit)
        # Close the database first, so that other processes don't wait for it during the request to the node.
        self.on_output_finished(step_context)
        unbound = any(map(_lacks_content_hash, stored_output.versions))
        if unbound:
            step.require_unhashed_write_allowed(stored_output.permitted[0], step_context, output.output_name)
        if unbound and not step.response.records_unbound:
            require_no_subject_column(step_context, key, step.response)
            metadata = {
                version.slot.partition: build_summary_metadata(
                    [replace(version, restricted=stored_output.restricted)]
                )
                | step.build_decision_metadata(version.permitted)
                | _NOT_BOUND
                for version in stored_output.versions
            }
        else:
            stored_output.record()
            if step.dbt is not None:
                step.dbt.warn_about_stored_failures(step, name)
            metadata = _report_versions(step, context, stored_output.versions)
        add_partition_metadata(step_context, key, metadata)


def _prepare_directly_written_output(
    step: GovernedStep, context: StepExecutionContext, key: dg.AssetKey, output: dg.Output[Any]
) -> InPlaceOutputWriter:
    """Prepare an output that dbt or the asset's function has already stored, so that it can be checked and recorded.

    If an external program such as dbt Cloud built a dbt model, Comity could not enforce the permit on it. Such a model
    is refused if its permit is restricted. A model that the step's own dbt command selected must have been built by it.
    """
    name = get_step_asset_id(context, key)
    if step.dbt is not None and step.dbt.has_failed(name):
        text = (
            f"{name} was not recorded, because dbt did not build it through Comity. Check dbt's log for the model's"
            " error, and disable any dbt plugin that keeps or clones tables."
        )
        raise WriteRefused(text, [CodedReason(NOT_ENFORCEABLE, {"asset": name}, message=text)], step.response)
    stored_output = cast("InPlaceOutputWriter", ManagedOutput(step, context, key, None, output))
    build_result = step.dbt.get_build_result(name) if step.dbt is not None else None
    if step.dbt is not None and build_result is not None:
        stored_output = step.dbt.prepare_output(step, list_asset_partitions(context, key), build_result)
    elif step.dbt is not None:
        # Another program, such as dbt Cloud, built the model, so its permit was not enforced.
        under_permit = step.get_output_permit(context, key)
        if under_permit is not None:
            _require_enforceable_type(under_permit, NoneType)
        step.require_storable(context, output.output_name, key, has_value=False)
    stored_output.prepare_result()
    return stored_output


def _require_enforceable_type(
    under_permit: OutputUnderPermit, value_type: type, value: object = None
) -> None:
    if obstacle := under_permit.explain_unenforceable(value_type):
        raise build_post_execution_refusal(under_permit, obstacle, value)


def _lacks_content_hash(version: NewVersion) -> bool:
    return version.measured is None or version.measured.bound_by == "nothing"


def _report_versions(
    step: GovernedStep, context: dg.OutputContext, versions: Sequence[NewVersion]
) -> dict[str, dict[str, Any]]:
    """Log what was withheld from newly recorded versions, and return each partition's materialization metadata."""
    log_withheld_data(context.log, context.asset_key.to_user_string(), versions[:1])
    return {
        version.slot.partition: build_materialization_metadata(step, [version])
        | (_NOT_BOUND if _lacks_content_hash(version) else {})
        for version in versions
    }


def _check_declared_path(under_permit: OutputUnderPermit, value: object) -> None:
    """Refuse an output if a table at its declared path contains more than the permit allows.

    This is for outputs that go to one of Comity's IO managers, in case the asset's function also wrote to that path
    directly.
    """
    if under_permit.location is None or callable(under_permit.location) or isinstance(value, WrittenFile):
        return
    path = resolve_declared_location(under_permit.location, under_permit.permitted.partition)
    if Path(f"{path}.comity").exists():
        # The declared path is the IO manager's own file, which still contains the previous version.
        return
    from comity.steps.project_stores.stored_table import check_declared_location_if_written

    try:
        check_declared_location_if_written(under_permit, ValueSummary(), requires_inspection=False)
    except UnwritableError as exc:
        raise build_post_execution_refusal(
            under_permit, f"{under_permit.permitted.asset} was not written: {exc}", cause=exc.cause
        ) from exc


def _get_storing_manager(context: StepExecutionContext, key: dg.AssetKey, output: dg.Output[Any]) -> Any:
    """Return the IO manager that stores an output, or `None` if the function wrote the data directly."""
    manager = get_output_manager(context, output.output_name)
    if manager is None or output.value is None or output.value is NoValueSentinel:
        return None
    if isinstance(manager, VerifyingIOManager) and not manager.are_tables(
        output.value, list_output_partitions(context, key)
    ):
        return manager.beside(context.instance)
    return manager


def _get_step_and_asset_key(
    gate: ComputeGate, context: StepExecutionContext, output: dg.Output[Any]
) -> tuple[GovernedStep | None, dg.AssetKey | None]:
    """Return the governed step and asset key for an output that is written under a permit.

    Both are `None` if the step has no permit. The key is `None` if the output is not part of the step's intent.
    """
    step = cast("Gate", gate).get_governed_step(context)
    if step is None or not step.has_permit:
        return None, None
    return step, dict(step.get_op_outputs(context)).get(output.output_name)
