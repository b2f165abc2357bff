"""Checks a Dagster step's exports and direct writes, and reports export columns to the node.

This covers exports whose function returns no table, dbt models, and steps in audit mode.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager
from dataclasses import dataclass
from functools import cache, partial
from pathlib import Path
from types import NoneType
from typing import TYPE_CHECKING, Any

import dagster as dg

from comity.dagster_bridge.gate.engine_outputs import is_engine_output
from comity.dagster_bridge.gate.governed_step import GovernedStep, look_up_filtered_assets
from comity.dagster_bridge.introspection.export_detection import (
    ExportHints,
    get_dbt_manifest,
    get_dbt_node,
    suggest_export_in_step,
)
from comity.dagster_bridge.introspection.internals import (
    NoValueSentinel,
    StepExecutionContext,
    get_op_function,
)
from comity.dagster_bridge.introspection.return_types import (
    STATUS_VALUE_TYPES,
    AssetProducer,
    iter_step_producers,
)
from comity.dagster_bridge.introspection.step_facts import get_asset_metadata, get_step_asset_id
from comity.node.client import CodedReason, NodeClient, StepRequest, StepResponse
from comity.node.client.stored_data_schemas import explain_pending_list
from comity.protocol.serialization.name_escaping import AssetName
from comity.steps.engines.engine_base import Engine
from comity.steps.engines.exports import defer_column_reports
from comity.steps.lifecycle.errors import WriteRefused, translate_store_errors
from comity.steps.lifecycle.exports import (
    OutputCode,
    StepExports,
    build_audit_mode_export,
    report_audit_mode_output,
    report_defined_assets,
    report_predicted_refusal,
    send_audit_column_report,
)
from comity.steps.node_access.retrying_client import RetryingClient
from comity.steps.project_stores.enforceable import NON_DATA_TYPES, describe_non_table_return

if TYPE_CHECKING:
    from comity.dagster_bridge.gate.engine_tables import EngineTables
    from comity.steps.dbt.step_models import DbtModels
    from comity.steps.evidence.direct_writes import DirectWrite
    from comity.steps.node_access.node_location import NodeLocation


def check_non_tabular_export(
    step: GovernedStep, context: StepExecutionContext, key: dg.AssetKey, value: object
) -> None:
    """Check a closed export whose function returned no table, which leaves Comity no data to inspect.

    Such an export is allowed only if all of the step's inputs are closed exports too.

    This function is also called for other outputs, which it never refuses. If such an output isn't an export and no
    other asset reads it, the function reports its columns to the node.

    Raises:
        WriteRefused: if the export has an input that isn't a closed export. The asset's function has already run at
            this point.
    """
    under_permit = step.get_output_permit(context, key)
    if under_permit is None:
        return
    if not under_permit.permitted.has_allowlist:
        if step.dbt is None and value is not NoValueSentinel and not isinstance(value, NON_DATA_TYPES):
            step.exports.report_unread_columns(under_permit.permitted, value)
        return
    if step.dbt is not None or is_engine_output(step, context, key, value):
        return
    value_type = NoneType if value is NoValueSentinel else value.__class__
    if issubclass(value_type, NON_DATA_TYPES):
        error_prefix = f"The function ran, but {get_step_asset_id(context, key)} was not recorded"
        with translate_store_errors(WriteRefused, error_prefix, step.response):
            step.exports.mark_export_uninspected(
                under_permit.permitted, step.response, describe_non_table_return(value_type)
            )


def check_direct_writes(step: GovernedStep, context: StepExecutionContext, signs: ExportHints) -> None:
    """Refuse an op whose code would write or upload protected data directly, bypassing the permit."""
    for _, key in step.get_op_outputs(context):
        if under_permit := step.get_output_permit(context, key):
            step.exports.warn_if_location_suggests_export(
                under_permit.permitted, suggest_export_in_step(context, key)
            )
    stop_model = None
    if step.dbt is not None:
        from comity.dagster_bridge.introspection.dbt_projects import has_dbt_resource

        # Only a dbt process that Comity starts can refuse a single model.
        stop_model = step.dbt.stop_model if has_dbt_resource(context) else None
    step.exports.check_direct_writes(step.response, _describe_output_code(context, signs), stop_model)


def check_dbt_hooks(
    context: StepExecutionContext, get_client: Callable[[], NodeClient], home: NodeLocation | None
) -> list[CodedReason]:
    """Call `check_project_hooks` for the whole dbt project of a step, whichever models are selected."""
    from comity.dagster_bridge.introspection.dbt_declarations import read_asset_declarations
    from comity.steps.dbt.file_writes import find_writing_hooks
    from comity.steps.dbt.project_hooks import check_project_hooks

    if context.assets_def is None:
        return []
    manifests = (get_dbt_manifest(spec.metadata) for spec in context.assets_def.specs)
    manifest = next((manifest for manifest in manifests if manifest), None)
    if manifest is None or not find_writing_hooks(manifest):
        return []
    names = {table.id: table.asset for table in read_asset_declarations(context.assets_def)}
    return check_project_hooks(context.step.key, manifest, names, get_client, home)


def _describe_output_code(context: StepExecutionContext, signs: ExportHints) -> Iterator[OutputCode]:
    scan = cache(partial(_scan_op_for_writes, context))

    def scan_export(producer: AssetProducer) -> list[DirectWrite]:
        # An export that returns no table is exempt, because sending data is its purpose.
        return [] if issubclass(producer.infer_value_type(), NON_DATA_TYPES) else scan(is_export=True)

    def scan_other(key: dg.AssetKey) -> list[DirectWrite]:
        return signs.select_outside_writes(key, scan())

    for producer in iter_step_producers(context):
        key = producer.key
        name = get_step_asset_id(context, key)
        metadata = get_asset_metadata(context, key)
        if model := get_dbt_node(metadata):
            from comity.steps.dbt.file_writes import describe_model_code

            is_unread = key in signs.terminal_assets
            yield describe_model_code(name, get_dbt_manifest(metadata), model, is_unread=is_unread)
        else:
            yield OutputCode(name, partial(scan_export, producer), partial(scan_other, key))


def _scan_op_for_writes(context: StepExecutionContext, *, is_export: bool = False) -> list[DirectWrite]:
    # Compiling the scanner's patterns is slow, and steps under an open policy rarely need them.
    from comity.steps.evidence.direct_writes import find_direct_writes

    return find_direct_writes(get_op_function(context.op_def), is_export=is_export)


def check_written_result(step: GovernedStep | AuditModeStep, name: str, value: object) -> None:
    """Refuse a result with personal columns if its asset is internal only by default, and is stored elsewhere."""
    if (
        step.exports is not None
        and value is not NoValueSentinel
        and not isinstance(value, STATUS_VALUE_TYPES)
    ):
        step.exports.check_written_result(step.response, name, lambda: value)


@dataclass(slots=True)
class AuditModeStep:
    """A Dagster step in audit mode, which runs unchanged while Comity only inspects its results."""

    client: NodeClient
    request: StepRequest
    response: StepResponse
    exports: StepExports | None = None
    _dbt: DbtModels | None = None

    def predict_direct_writes(self, context: StepExecutionContext, signs: ExportHints, project: Path) -> None:
        self.exports = StepExports(RetryingClient(self.client, 0.0), self.request, project)
        self.exports.check_direct_writes(self.response, _describe_output_code(context, signs))

    def predict_start(self, context: StepExecutionContext, definitions: dg.Definitions | None) -> None:
        """Report what only Dagster knows about the step's start: renamed assets, and lists that the run also writes."""
        defined = look_up_filtered_assets(self.response, definitions)
        report_defined_assets(self.client, self.request, self.response, defined)
        for name in map(AssetName.from_id, self.response.filter_lists):
            from comity.dagster_bridge.gate.pending_lists import is_list_pending

            if is_list_pending(context, self.response, dg.AssetKey(name.unescaped_parts), None):
                message = " ".join(explain_pending_list(name.path))
                for asset in {output.asset for output in self.request.outputs}:
                    cause = CodedReason("input_without_lineage", {"asset": asset}, message=message)
                    report_predicted_refusal(self.client, self.request, cause)

    def inspect_output(self, name: str, value: object) -> None:
        check_written_result(self, name, value)
        if self._dbt is not None:
            from comity.steps.dbt.predicted_refusals import RefusalReporter

            RefusalReporter(self.client, self.request, self._dbt).report_model(name)
        build_result = (
            self._dbt.get_build_result(name) if self._dbt is not None and name in self._dbt.ids else None
        )
        if build_result is not None and build_result.returned is not None:
            send_audit_column_report(self.client, self.request, build_result.returned)
        elif not isinstance(value, NON_DATA_TYPES):
            report_audit_mode_output(self.client, self.request, self.response, name, lambda: value)

    def report_query_columns(self, name: str) -> AbstractContextManager[Callable[[Engine, str], None] | None]:
        """Return a context manager that reports the columns of an output's query to the node in audit mode.

        See `comity.steps.engines.exports.defer_column_reports`.
        """
        return defer_column_reports(
            build_audit_mode_export(self.response, name),
            partial(send_audit_column_report, self.client, self.request),
            self.exports.predict_query_refusal if self.exports else None,
        )

    def plan_dbt_reports(
        self, context: StepExecutionContext, tables: EngineTables, *, is_production: bool
    ) -> DbtModels | None:
        """Return a plan under which dbt reports lineage, exports, and predicted refusals, or `None` without models."""
        from comity.dagster_bridge.gate.dbt_models import find_dbt_models
        from comity.steps.dbt.predicted_refusals import RefusalReporter

        keys = context.assets_def.keys if context.assets_def is not None else ()
        self._dbt = find_dbt_models(context, keys, tables)
        if self._dbt is not None:
            exports = (build_audit_mode_export(self.response, name) for name in self._dbt.ids)
            self._dbt.set_audit_plan(filter(None, exports))
            self._dbt.fetch_lineage(self.client, self.request)
            manifest: Mapping[str, Any] = {"nodes": {}}
            for key in keys:
                manifest = get_dbt_manifest(get_asset_metadata(context, key)) or manifest
            reporter = RefusalReporter(self.client, self.request, self._dbt)
            settings = self.exports or StepExports(RetryingClient(self.client, 0.0), self.request, None)
            reporter.add_permits_to_plan(manifest, settings)
            if is_production:
                reporter.report_hook_targets(manifest)
        return self._dbt
