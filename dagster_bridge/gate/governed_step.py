"""Checks and starts a Dagster step under its permit.

The checks enforce the `govern` options for unverifiable data (`unbound_reads` and `unbound_writes`), keep previews from
overwriting production, and refuse Dagster type checks that could log protected values. The module also prepares each
output for its store, and builds the Dagster metadata that describes the node's decision.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from types import NoneType
from typing import TYPE_CHECKING, Any, Final

import dagster as dg

from comity.dagster_bridge.gate.check_reports import CheckReporter
from comity.dagster_bridge.gate.enforceability import require_enforceable
from comity.dagster_bridge.gate.engine_inputs import EngineInput
from comity.dagster_bridge.gate.engine_tables import EngineTables
from comity.dagster_bridge.gate.failures import INTENT, OUTCOME, Metadata, serialize_reasons
from comity.dagster_bridge.gate.lake_tables import prepare_lake_outputs
from comity.dagster_bridge.gate.lost_writes import REALM, LostWrites, collect_write_evidence
from comity.dagster_bridge.gate.output_stores import (
    UnhashedDataOptions,
    VerifyingIOManager,
    describe_output_writer,
    find_declared_location,
    get_output_manager,
    require_sealed_between_ops,
)
from comity.dagster_bridge.gate.preview_writes import iter_unisolated_outputs
from comity.dagster_bridge.gate.subject_columns import require_indexable_subjects
from comity.dagster_bridge.gate.unrecorded_partitions import name_unrecorded_partitions
from comity.dagster_bridge.gate.withheld_metadata import strip_result_metadata
from comity.dagster_bridge.introspection.asset_facts import find_input_keys, is_virtual, list_view_parents
from comity.dagster_bridge.introspection.column_facts import DBT_ID
from comity.dagster_bridge.introspection.internals import (
    StepExecutionContext,
    has_custom_type_check,
    iter_executable_assets,
)
from comity.dagster_bridge.introspection.partitionings import to_partitioning
from comity.dagster_bridge.introspection.project_io_managers import (
    find_latest_metadata_value,
    hash_output_location,
    iter_publishable_assets,
)
from comity.dagster_bridge.introspection.return_types import iter_step_producers
from comity.dagster_bridge.introspection.step_facts import (
    get_asset_metadata,
    get_input_asset_key,
    get_step_asset_id,
    iter_op_input_keys,
    list_output_partitions,
)
from comity.node.client import CodedReason, PermittedOutput, StepResponse
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.name_escaping import AssetName, escape_asset_name
from comity.steps.enforcement.obligations import is_withholding_data
from comity.steps.engines.table import Query, Table
from comity.steps.lifecycle.errors import (
    InputMissing,
    ReadRefused,
    StepError,
    StepRefused,
    WriteRefused,
    build_input_missing_error,
    translate_store_errors,
)
from comity.steps.lifecycle.permit_requests import PERMITTED_OUTCOMES
from comity.steps.lifecycle.starts import get_output_slot
from comity.steps.lifecycle.step_lifecycle import StepLifecycle
from comity.steps.lifecycle.versions import NewVersion
from comity.steps.project_stores.enforceable import (
    NON_DATA_TYPES,
    OutputUnderPermit,
    describe_non_table_return,
)
from comity.steps.project_stores.stored_content import (
    DATA,
    DataLocation,
    ProjectStoreInput,
    measure_declared_location,
)
from comity.steps.storage.interfaces import AssetPartition

if TYPE_CHECKING:
    from comity.steps.dbt.step_models import DbtModels
    from comity.steps.lakes.writing import LakeOutput

CONTENT: Final = "comity/content"
"""Materialization metadata. `bound` if the record has a content hash, or `not bound` if it doesn't."""
BOUND: Final = "bound"
NOT_BOUND: Final = "not bound"
"""The output's record has no content hash, because its IO manager doesn't tie the content to its lineage."""

PERMIT: Final = "comity/permit"
"""Materialization metadata. The ID of the permit."""
INPUTS: Final = "comity/inputs"
"""Materialization metadata. The record of each verified input."""
WAY: Final = "comity/way"
"""Materialization metadata. The execution mode, if it is not `staged`."""
WAYS: Final = "comity/ways"
"""Materialization metadata. The execution modes that the node considered and their outcomes, lowest impact first."""
WAY_REASON: Final = "comity/way_reason"
"""Materialization metadata. A sentence that explains why the execution mode was chosen."""
PLACE: Final = "comity/place"
"""Materialization metadata. A digest of the version's location, if one of Dagster's built-in IO managers stores it."""
INPUTS_NOT_BOUND: Final = "comity/inputs_not_bound"
"""Materialization metadata. The inputs that were not verified."""
METADATA_WITHHELD: Final = "comity/metadata_withheld"
"""Materialization metadata. The number of metadata entries from your function that Comity withheld."""
OBLIGATIONS: Final = "comity/obligations"
"""Materialization metadata. The permit's obligations, such as pseudonymization and row filters."""


@dataclass(slots=True, kw_only=True)
class GovernedStep(StepLifecycle):
    """A Dagster step that a policy covers, together with the node's decision on it."""

    ancestors: frozenset[str]
    """Every direct or indirect upstream asset of the outputs."""
    unbound: UnhashedDataOptions
    may_govern: Callable[[frozenset[str]], bool]
    """A function that returns whether a policy may cover any of the given assets."""
    tables: EngineTables
    """The declared data locations, including database and Spark tables."""
    definitions: dg.Definitions | None = None
    unverified_inputs: frozenset[str] = frozenset()
    """The governed inputs whose data was not compared with their records."""
    metadata_withheld: int = 0
    """The number of metadata entries from the step's functions that were withheld from Dagster's event log."""
    dbt: DbtModels | None = None
    """The dbt models that the step builds, or `None` if it doesn't use dbt."""
    _unreadable_inputs: dict[str, StepError] = field(default_factory=dict[str, StepError])
    """The inputs of a dbt step that failed their verification. Only the models that read them are stopped."""
    lakes: dict[dg.AssetKey, dict[str, LakeOutput]] = field(
        default_factory=dict[dg.AssetKey, dict[str, "LakeOutput"]]
    )
    """The Delta or Iceberg outputs, keyed by asset and then by partition."""
    checks: CheckReporter = field(init=False)
    _has_seen_withheld: bool = False
    """Whether the step produced a result while the permit withheld data, or a result with columns that the permit
    doesn't list.
    """
    _output_keys: dict[str, dg.AssetKey] | None = None
    _location_hashes: dict[str, str] = field(default_factory=dict[str, str])
    """The value of the `comity/place` metadata for each asset."""
    _inputs_by_output: dict[str, list[str] | None] = field(init=False)

    def __post_init__(self) -> None:
        self._inputs_by_output = {output.asset: output.reads for output in self.request.outputs}
        self.input_facts.is_waived = self.unbound.reads == "allow"
        self.input_facts.stores = ()
        self.checks = CheckReporter(
            self.client, self.reads, frozenset(self._inputs_by_output), realm=self.response.apart
        )

    @property
    def withholds_data(self) -> bool:
        """Whether the step's outputs are restricted, meaning that its code sees values that they may not contain."""
        return (
            self._has_seen_withheld
            or self.response.outcome == "restrict"
            or any(output.mode == "restrict" or output.obligations for output in self.response.outputs)
        )

    def begin(self, context: StepExecutionContext) -> None:
        """Prepare the step to run by verifying the inputs that Dagster hasn't loaded.

        If the step has a permit, also check that the permit can be enforced, and have the node record that work on the
        outputs is starting. Once the step has started, further calls do nothing.

        Raises:
            `StepError`: if an input fails verification, the permit can't be enforced on an output, or the node refuses
                to let work start. Also raised if sealed data would be stored unencrypted between ops, or if a Dagster
                type check could log sealed or withheld values.
        """
        if self.has_started:
            return
        if self.has_permit and self.response.filter_lists:
            from comity.dagster_bridge.gate.stored_lists import inspect_filter_lists

            inspect_filter_lists(self, context, self.definitions, self.tables.data)
        # A step with no outputs under a permit, such as an asset check, can still have governed inputs.
        with name_unrecorded_partitions(self):
            self._verify_unloaded_inputs(context)
        self._verify_observed_assets(context)
        if self.has_permit:
            self._collect_input_facts(context)
            require_sealed_between_ops(context, self.response)
            if self.withholds_data or self.response.sealed:
                self._require_no_custom_type_checks(context)
            self._start_outputs(context)
            self._describe_shared_partitionings(context)
        self.client.enable_retries(context.log.warning)

    def _describe_shared_partitionings(self, context: StepExecutionContext) -> None:
        shared = {AssetName.from_id(asset).path: asset for asset in self.response.shared}
        for _, key in self.get_op_outputs(context):
            if asset := shared.get(get_step_asset_id(context, key)):
                definition = context.job_def.asset_layer.get(key).partitions_def
                self.partitionings[asset] = to_partitioning(definition, context.instance)

    def recheck_narrowed_permit(self, context: StepExecutionContext) -> None:
        """Repeat the step's permit checks after its permit has been replaced by a stricter one.

        This happens if an output turns out to contain a copy of a classified column, which triggers a second decision.
        """
        if self.withholds_data:
            self._require_no_custom_type_checks(context)
        recorded = {asset for asset, _ in self.recorded_outputs}
        for name, key in self.get_op_outputs(context):
            if not self.lakes.get(key):
                continue
            under_permit = self.get_output_permit(context, key)
            if under_permit is not None and under_permit.permitted.asset not in recorded:
                self.lakes[key] = prepare_lake_outputs(self, context, name, under_permit)

    def require_committable(self, slot: AssetPartition) -> None:
        """Raise `UnwritableError` if a blocking asset check has failed for the new version."""
        self.checks.require_no_blocking_failure(escape_asset_name(slot.name))

    def on_version_recorded(self, version: NewVersion) -> None:
        """Register a newly recorded version, and report the asset check results that were waiting for it."""
        StepLifecycle.on_version_recorded(self, version)
        self.checks.report_pending_results(
            escape_asset_name(version.slot.name), version.slot.partition, version.actuation
        )

    def require_storable(
        self, context: StepExecutionContext, output_name: str, key: dg.AssetKey, *, has_value: bool
    ) -> list[PermittedOutput]:
        """Check that an output may be written outside Comity's IO managers, and return its permitted partitions.

        Raises:
            WriteRefused: if the output must be isolated from production and its store can't do that. Also raised if the
                output would have no content hash and the `unbound_writes` option of `govern` doesn't allow that.
        """
        asset = get_step_asset_id(context, key)
        self.require_in_place_write_allowed(asset, describe_output_writer(context, output_name))
        outputs = [
            self.require_permitted_output(asset, partition)
            for partition in list_output_partitions(context, key)
        ]
        if not has_value and self.get_declared_location(context, key) is None:
            self.require_unhashed_write_allowed(outputs[0], context, output_name)
        return outputs

    def get_output_permit(self, context: StepExecutionContext, key: dg.AssetKey) -> OutputUnderPermit | None:
        """Return the part of the permit that applies to an asset, with the asset's declared columns and location.

        The permit has separate terms for each partition, and this method returns those of one representative partition.
        It prefers a partition that has data withheld. Returns `None` if no partition is permitted.
        """
        outputs = self._list_permitted_partitions(context, key)
        name = get_step_asset_id(context, key)
        if not outputs:
            return None
        declared = next((output.columns for output in self.get_requested_outputs(name)), None) or ()
        location = self.get_declared_location(context, key)
        return OutputUnderPermit(
            self.response,
            max(outputs, key=is_withholding_data),
            declared,
            None if isinstance(location, Table) else location,
        )

    def require_in_place_write_allowed(self, asset: str, writer: str) -> None:
        """Raise `WriteRefused` if an output must be kept out of production, but its store would write it there.

        Call this only for a store that can't isolate outputs. A write to such a store is always refused in a dry run, a
        sampled run, or an isolated run. In a preview, it is refused unless `govern` was called with
        `preview_writes="allow"`. The `writer` argument describes the store in the error message.
        """
        if self.response.way != "staged":
            raise WriteRefused(
                f"{asset} must be kept separate from production data (execution mode {self.response.way}), but"
                f" {writer} does not support that.",
                [CodedReason("not_kept_apart", {"way": self.response.way})],
                self.response,
            )
        self.require_preview_isolation(asset, writer)

    def require_preview_isolation(self, asset: str, writer: str) -> None:
        """Raise `WriteRefused` if the step runs in a preview, where its store would overwrite production data.

        The step is allowed if the project has confirmed, with `preview_writes="allow"`, that its previews use separate
        stores. The `writer` argument describes the store in the error message.
        """
        if self.response.apart and self.unbound.previews == "refuse":
            raise WriteRefused(
                f"{asset} is being materialized in {self.response.apart}, but {writer} would overwrite"
                " production data. Configure separate storage for previews, and confirm this with"
                " govern(defs, preview_writes='allow').",
                [CodedReason("preview_not_apart", {"realm": self.response.apart})],
                self.response,
            )

    def require_unhashed_write_allowed(
        self, output: PermittedOutput, context: StepExecutionContext, output_name: str
    ) -> None:
        """Check that an output may be written without a content hash, and raise `WriteRefused` if it may not.

        Nobody could verify such data. By default, it is therefore refused if the asset or any of its upstream assets
        may be governed. The `unbound_writes` option of `govern` can relax this:

        - `"allow"` accepts the output.
        - `"recorded"` accepts the output if the node can write a record stating that there is no hash.

        A virtual asset (a view) is always refused.
        """
        self.require_not_virtual(output, context, output_name)
        writes = self.unbound.writes
        if writes == "allow" or (writes == "recorded" and self.response.records_unbound):
            return
        if self.may_govern(self.ancestors | {AssetName.from_id(output.asset).path}):
            raise WriteRefused(
                f"{output.asset} is governed, but {describe_output_writer(context, output_name)} does not report where"
                " the data is stored, so the data could never be verified. Specify the location in the"
                f" asset's `{DATA}` metadata, or allow unverifiable outputs with govern(defs,"
                " unbound_writes='allow').",
                [CodedReason("output_not_bound", {"asset": output.asset})],
                self.response,
            )

    def require_not_virtual(
        self, output: PermittedOutput, context: StepExecutionContext, output_name: str
    ) -> None:
        """Raise `WriteRefused` if an output that has no content hash is a virtual asset (a view)."""
        key = context.step.step_output_named(output_name).properties.asset_key
        if key is not None and is_virtual(context.job_def.asset_layer.asset_graph, key):
            raise WriteRefused(
                f"{output.asset} is a virtual asset and would be recorded without a content hash. Because a"
                " view changes with its sources, downstream records would refer to versions that their"
                " steps did not read. Return the table, or declare the view as a comity.Table in the"
                f" asset's `{DATA}` metadata.",
                [CodedReason("output_not_bound", {"asset": output.asset})],
                self.response,
            )

    def get_declared_location(self, context: StepExecutionContext, key: dg.AssetKey) -> DataLocation | None:
        """Return an asset's declared data location, or `None`. Raises `StepRefused` if the declaration is invalid."""
        try:
            return find_declared_location(
                "/".join(key.path), get_asset_metadata(context, key), self.tables.data
            )
        except ConfigError as exc:
            cause = CodedReason("facts_invalid", message=str(exc))
            raise StepRefused(str(exc), [cause], self.response) from exc

    def redact_result(self, result: object) -> object:
        """Return a step function's result without the metadata that Dagster must not log.

        If data is withheld or sealed, the result's metadata is removed, because it could reveal that data. However, a
        Dagster `Output` keeps its metadata for now, because the IO manager needs it.
        `ProjectStores.inspect_and_redact_output` removes that metadata before Dagster logs the output.
        """
        self._has_seen_withheld = self.withholds_data or self._has_unlisted_columns(result)
        if not (self._has_seen_withheld or self.has_sealed_data):
            return result
        result, removed = strip_result_metadata(result)
        self.metadata_withheld += removed
        return result

    def build_decision_metadata(self, output: PermittedOutput) -> Metadata:
        """Build the materialization metadata that describes the decision for an output."""
        response = self._started_outputs.get(get_output_slot(output), self).response
        metadata: Metadata = {
            OUTCOME: dg.MetadataValue.text(output.mode),
            INTENT: dg.MetadataValue.text(self.response.intent),
            PERMIT: dg.MetadataValue.text(response.permit),
        }
        if self.response.apart:
            metadata[REALM] = dg.MetadataValue.text(self.response.apart)
        name = AssetName.from_id(output.asset)
        location = self._location_hashes.get(name.path)
        if location:
            metadata[PLACE] = dg.MetadataValue.text(location)
        if self.response.way != "staged":
            metadata[WAY] = dg.MetadataValue.text(self.response.way)
        if self.response.ways:
            metadata[WAY_REASON] = dg.MetadataValue.text(self.response.way_reason)
            metadata[WAYS] = dg.MetadataValue.json(
                [
                    {
                        "way": mode.way,
                        "outcome": mode.outcome,
                        "chosen": mode.chosen,
                        "causes": [cause.code for cause in mode.causes],
                    }
                    for mode in self.response.ways
                ]
            )
        if output.obligations:
            metadata[OBLIGATIONS] = dg.MetadataValue.json(serialize_reasons(output.obligations))
        if self.metadata_withheld:
            metadata[METADATA_WITHHELD] = dg.MetadataValue.int(self.metadata_withheld)
        inputs = self._inputs_by_output.get(name.path)
        unverified = self.unverified_inputs if inputs is None else self.unverified_inputs.intersection(inputs)
        if unverified:
            metadata[INPUTS_NOT_BOUND] = dg.MetadataValue.json(sorted(unverified))
        if self.reads:
            metadata[INPUTS] = dg.MetadataValue.json(
                [
                    {
                        "asset": asset if asset in self.partner_reads else f"{name.member}/{asset}",
                        "partition": partition,
                        "actuation": actuation,
                    }
                    for (asset, partition), actuation in sorted(self.reads.items())
                ]
            )
        return metadata

    def get_op_outputs(self, context: StepExecutionContext) -> Iterable[tuple[str, dg.AssetKey]]:
        """Return the output name and asset key of each of this op's outputs that belongs to the step's intent."""
        if self._output_keys is None:
            keys = {output.name: output.properties.asset_key for output in context.step.step_outputs}
            self._output_keys = {
                name: key
                for name, key in keys.items()
                if key and get_step_asset_id(context, key) in self._inputs_by_output
            }
        return self._output_keys.items()

    def list_input_partitions(self, asset: str) -> list[str]:
        return [step_input.partition for step_input in self.request.inputs if step_input.asset == asset]

    def _has_unlisted_columns(self, result: object) -> bool:
        """Check whether the permit lists specific columns and a result is a table that has additional columns."""
        untyped: Any = result
        value = untyped.value if isinstance(result, (dg.Output, dg.MaterializeResult)) else untyped
        if value is None or isinstance(value, Query):
            return False
        declared = {column for output in self.response.outputs for column in output.columns}
        if not declared:
            return False
        from comity.steps.tables.table_inspection import find_column_names

        return not declared.issuperset(find_column_names(value) or ())

    def _require_no_custom_type_checks(self, context: StepExecutionContext) -> None:
        """Refuse an output whose Dagster type check could log withheld or sealed values.

        Any custom type check is refused regardless of what it reports, including the check of an inner type.
        """
        reason = "is restricted by its permit" if self.withholds_data else "is sealed"
        for output in context.op_def.output_defs:
            if has_custom_type_check(output.dagster_type):
                raise WriteRefused(
                    f"The output of step {self.name} {reason}, but the type check for"
                    f" {output.dagster_type.display_name} would report on all of its data. A custom Dagster"
                    " type check could expose protected values in the event log. Annotate the output as a"
                    " plain pandas.DataFrame or pyarrow.Table.",
                    [CodedReason("type_reports_values", {"type": output.dagster_type.display_name})],
                    self.response,
                )

    def _start_outputs(self, context: StepExecutionContext) -> None:
        """Check that the permit can be enforced on this op's outputs, and have the node record the start of work.

        dbt and Comity's IO managers can skip outputs that aren't permitted, so work starts only on the permitted ones.
        If the op is an intermediate op in a graph and materializes no asset, work starts on all of the graph's
        permitted outputs.

        Raises:
            StepRefused: if an output is not permitted and can't be skipped, or if no output is permitted.
        """
        op_outputs = list(self.get_op_outputs(context))
        keys = [key for _, key in op_outputs]
        if self._builds_dbt_models(context):
            from comity.dagster_bridge.gate.dbt_models import find_dbt_models

            self.dbt = find_dbt_models(context, keys, self.tables)
        engine_keys = self._check_engine_outputs(context) if self.dbt is None else set[dg.AssetKey]()
        outside_engines = [(name, key) for name, key in op_outputs if key not in engine_keys]
        # An asset that declares a data subject column is refused if Comity won't see its rows.
        require_indexable_subjects(context, outside_engines, self.response)
        if self.dbt is not None:
            starting = self._select_permitted_models(context, keys)
            # If the permit relies on the code's authors or reviews, the source files must not change.
            sources = self.request.sources if self.response.holds_sources else None
            self.dbt.set_plan(starting, sources, self.response.left_out)
            self._load_dbt_project(self.dbt)
            self.dbt.stop_readers(self.request, self._unreadable_inputs)
            self.stop_output = self.dbt.stop_model
            self.dbt.mark_approved(self.response.approved)
            self.dbt.fetch_lineage(self.client, self.request)
            self._describe_view_outputs(context, keys)
            if self.unbound.reads != "allow" and (lost := self._find_lost_writes(context)):
                self.dbt.require_full_refresh(
                    get_step_asset_id(context, key) for key in keys if lost.has_rows_from_other_sql(key)
                )
        else:
            starting = self._prepare_stores(context, engine_keys)
        if not op_outputs:
            starting = self._prepare_inner_op(context)
        elif not starting:
            # No output may start. This call raises the refusal for the first partition, if the permit doesn't allow it.
            self.require_permitted_output(
                get_step_asset_id(context, keys[0]), list_output_partitions(context, keys[0])[0]
            )
        if self.response.sealed:
            # Some outputs must be encrypted. A store can't guarantee that if the function may write the data elsewhere.
            elsewhere = self._find_possible_direct_writes(context)
            self.sealable_assets = {
                asset for asset in self.sealable_assets if AssetName.from_id(asset).path not in elsewhere
            }
        if self.tables.is_trial:
            # In a trial run, a directory of the node replaces every store, so only Comity could copy an output to
            # partners.
            self.exchange_copy_assets |= {output.asset for output in starting}
        # The ops of a graph share one intent, so an earlier op may already have recorded the start in another process.
        may_reuse_start = context.node_handle.parent is not None and context.previous_attempt_count == 0
        has_verified_inputs = any(
            self.should_verify_input(step_input.asset) for step_input in self.request.inputs
        )
        input_kinds = self.classify_inputs(unread="unhashed")
        outdated_views = self.dbt.list_outdated_views() if self.dbt is not None else []
        for name in (*self._list_sibling_inputs(context), *outdated_views):
            input_kinds[name] = "hash_on_read"
        self.start(
            starting, input_kinds=input_kinds, has_read=has_verified_inputs, is_continuation=may_reuse_start
        )
        if not op_outputs and self.has_sealed_data:
            # Fetch the key now, because the permit may expire before the op finishes.
            self.get_intermediate_key()
        # Checking a lake table's existing rows requires the pseudonym keys and filter lists, which the node provides at
        # the start.
        in_stores = outside_engines if self.dbt is None else []
        self.lakes = {
            key: prepare_lake_outputs(self, context, name, self.get_output_permit(context, key))
            for name, key in in_stores
        }

    def _load_dbt_project(self, models: DbtModels) -> None:
        from comity.dagster_bridge.introspection.dbt_projects import list_dbt_ids, name_dbt_source

        models.load_relations(self, list_dbt_ids(self.definitions))
        models.name_source = partial(name_dbt_source, self.definitions, models.ids.keys())

    def _builds_dbt_models(self, context: StepExecutionContext) -> bool:
        return any(DBT_ID in get_asset_metadata(context, key) for _, key in self.get_op_outputs(context))

    def _describe_view_outputs(self, context: StepExecutionContext, keys: Iterable[dg.AssetKey]) -> None:
        graph = context.job_def.asset_layer.asset_graph
        for key in keys:
            if (sources := list_view_parents(graph, key)) is not None:
                permitted = self._list_permitted_partitions(context, key)
                self.view_outputs |= {output.asset: sources for output in permitted}

    def _prepare_stores(
        self, context: StepExecutionContext, engine_keys: set[dg.AssetKey]
    ) -> list[PermittedOutput]:
        """Check that each output's store can comply with the permit, and return the partitions to be written.

        This method is for steps that don't run dbt. Comity's IO managers can skip unpermitted partitions, and can keep
        a result out of production. Other stores can do neither. A preview may write to another store only with
        `preview_writes="allow"`, and never at a location that production is known to use.

        An output can't be hashed if it has neither a return value nor a declared location. The `unbound_writes` option
        of `govern` then decides whether it is refused.

        Raises:
            `StepError`: if a store can't comply with the permit.
        """
        if self.response.apart and self.unbound.previews == "refuse":
            for name, writer in iter_unisolated_outputs(context):
                self.require_preview_isolation(name, writer)
        non_tabular = self._check_non_tabular_exports(context, engine_keys)
        require_enforceable(
            context,
            lambda key: None if key in engine_keys | non_tabular else self.get_output_permit(context, key),
        )
        starting: list[PermittedOutput] = []
        for output_name, key in self.get_op_outputs(context):
            manager = get_output_manager(context, output_name)
            if key in engine_keys:
                partitions = list_output_partitions(context, key)
                outputs = [
                    self.require_permitted_output(get_step_asset_id(context, key), partition)
                    for partition in partitions
                ]
            elif isinstance(manager, VerifyingIOManager):
                outputs = self._list_permitted_partitions(context, key)
                manager.prepare_step(self, key, outputs)
            else:
                outputs = self.require_storable(context, output_name, key, has_value=manager is not None)
                location = hash_output_location(context, output_name, manager)
                self.register_output_location(
                    context, key, location, describe_output_writer(context, output_name)
                )
            starting += outputs
        return starting

    def _check_non_tabular_exports(
        self, context: StepExecutionContext, engine_keys: set[dg.AssetKey]
    ) -> set[dg.AssetKey]:
        """Return the keys of this step's closed exports whose functions return something other than a table.

        Comity can't apply an allowlist to such a value, so all of the export's inputs must be closed exports
        themselves. Raises `WriteRefused` if any input is not.
        """
        non_tabular: set[dg.AssetKey] = set()
        for producer in iter_step_producers(context):
            under_permit = (
                None if producer.key in engine_keys else self.get_output_permit(context, producer.key)
            )
            if under_permit is None or not under_permit.permitted.has_allowlist:
                continue
            if issubclass(value_type := producer.infer_value_type(), NON_DATA_TYPES):
                with translate_store_errors(
                    WriteRefused,
                    f"Cannot start materializing {get_step_asset_id(context, producer.key)}",
                    self.response,
                ):
                    self.exports.require_uninspected_export_allowed(
                        under_permit.permitted, self.response, describe_non_table_return(value_type)
                    )
                non_tabular.add(producer.key)
        return non_tabular

    def _prepare_inner_op(self, context: StepExecutionContext) -> list[PermittedOutput]:
        """Prepare an intermediate op of a graph-backed asset, and return all of the graph's permitted outputs.

        The op materializes no asset itself, but the graph's outputs are derived from its results. Some of those outputs
        may use an IO manager that publishes to partners. This method marks those outputs as eligible for publishing and
        for encryption (sealing).
        """
        starting = [output for output in self.response.outputs if output.mode in PERMITTED_OUTCOMES]
        names = {
            escape_asset_name(get_step_asset_id(context, key))
            for key in iter_publishable_assets(context.job_def, context.assets_def)
        }
        in_files = {output.asset for output in starting if AssetName.from_id(output.asset).path in names}
        self.exchange_copy_assets |= in_files
        self.sealable_assets |= in_files
        return starting

    def _find_possible_direct_writes(self, context: StepExecutionContext) -> set[str]:
        """Return the names of the outputs that may bypass IO managers and go straight to their declared locations.

        An output qualifies if it has a declared location, and its function returns either nothing or a value of unknown
        type. The function might then write the data itself, or return a `comity.Query` that is written there.
        """
        return {
            escape_asset_name(get_step_asset_id(context, producer.key))
            for producer in iter_step_producers(context)
            if producer.infer_value_type() in (object, NoneType)
            and self.get_declared_location(context, producer.key) is not None
        }

    def _check_engine_outputs(self, context: StepExecutionContext) -> set[dg.AssetKey]:
        """Check database and Spark outputs before the step runs, and return the keys of those outputs.

        Sometimes Comity can't predict whether a function will write a database table or return a DataFrame. Such an
        output is left out of the result. The only check that it can fail here is that a preview must not use
        production's table.

        Raises:
            WriteRefused: if the permit can't be enforced on a table, or if an output that must be kept out of
                production would use production's table.
        """
        write_kinds = self.tables.infer_write_kinds(context)
        for key, write_kind in write_kinds.items():
            under_permit = self.get_output_permit(context, key)
            if under_permit is None:
                continue
            stays_in_engine = write_kind != "unknown"
            if stays_in_engine or self.response.apart:
                self.require_table_isolation(context, key)
            if stays_in_engine:
                self.tables.check_before_execution(
                    context, key, under_permit, has_query=write_kind == "query"
                )
            else:
                # The function may return a DataFrame, so this call refuses nothing. It only finds the table's existing
                # rows.
                with suppress(StepError):
                    self.tables.check_before_execution(context, key, under_permit, has_query=False)
        return {key for key, write_kind in write_kinds.items() if write_kind != "unknown"}

    def require_table_isolation(self, context: StepExecutionContext, key: dg.AssetKey) -> None:
        """Raise `WriteRefused` if a database output must be isolated but would use production's table."""
        self.require_in_place_write_allowed(get_step_asset_id(context, key), "its database")
        if self.response.apart:
            self.register_output_location(
                context, key, self.tables.hash_table_location(context, key), "its database"
            )

    def register_output_location(
        self, context: StepExecutionContext, key: dg.AssetKey, location: str, writer: str
    ) -> None:
        """Save a hash of where an output is stored, to be included in its Dagster materialization metadata.

        Raises `WriteRefused` if the step runs in a preview and the hash matches that of the latest production version,
        because the preview would overwrite it.
        """
        asset = get_step_asset_id(context, key)
        if (
            location
            and self.response.apart
            and find_latest_metadata_value(context, key, PLACE, without=REALM) == location
        ):
            raise WriteRefused(
                f"{asset} is being materialized in {self.response.apart}, but {writer} stores it in the same"
                " location as the production version. Configure a different directory or database for this"
                " preview.",
                [CodedReason("preview_not_apart", {"realm": self.response.apart})],
                self.response,
            )
        self._location_hashes[asset] = location

    def _select_permitted_models(
        self, context: StepExecutionContext, keys: Iterable[dg.AssetKey]
    ) -> list[PermittedOutput]:
        """Return the outputs of the dbt models whose selected partitions are all permitted, and log the other models.

        Raises `WriteRefused` if the outputs must be isolated from production (see `require_in_place_write_allowed`).
        """
        from comity.dagster_bridge.gate.dbt_models import log_skipped_models

        permitted: list[PermittedOutput] = []
        skipped: list[str] = []
        for key in keys:
            partitions = self._list_permitted_partitions(context, key)
            if len(partitions) == len(list_output_partitions(context, key)):
                self.require_in_place_write_allowed(get_step_asset_id(context, key), "dbt")
                permitted += partitions
            else:
                skipped.append(get_step_asset_id(context, key))
        log_skipped_models(context.log, self.response, skipped)
        return permitted

    def _list_permitted_partitions(
        self, context: StepExecutionContext, key: dg.AssetKey
    ) -> list[PermittedOutput]:
        """Return the partitions of an asset that this step materializes and that the permit allows.

        Any other partition is refused later, if the step's function writes it.
        """
        candidates = (
            self.find_output(get_step_asset_id(context, key), partition)
            for partition in list_output_partitions(context, key)
        )
        return [output for output in candidates if output is not None and output.mode in PERMITTED_OUTCOMES]

    def _verify_unloaded_inputs(self, context: StepExecutionContext) -> None:
        """Verify the governed inputs that Dagster hasn't loaded, by reading them at their declared locations.

        An input remains unverified in these cases:

        - `govern` was called with `unbound_reads="allow"`.
        - The input declares no location, unless it is an uploaded export, and its IO manager can hash it.
        - The location is a database table, but the digest in the input's record was computed from something else, such
          as a value in an IO manager.

        Raises:
            ReadRefused: if the data matches no record, or an input remains unverified with `unbound_reads="refuse"`.
            InputMissing: if a declared file is missing, or a table that was hashed in its database is missing.
        """
        read = {asset for asset, _ in self.reads}
        unread = {step_input.asset for step_input in self.request.inputs} - read
        keys = {get_step_asset_id(context, key): key for key in iter_op_input_keys(context)}
        to_verify = (name for name in keys if name in unread and self.should_verify_input(name))
        locations = {name: self.get_declared_location(context, keys[name]) for name in to_verify}
        for name, location in locations.items():
            try:
                self._verify_at_location(context, keys[name], location)
            except (ReadRefused, InputMissing) as error:
                if not (self.has_permit and self._builds_dbt_models(context)):
                    raise
                self._unreadable_inputs[name] = error
        undeclared = [keys[name] for name, location in locations.items() if location is None]
        if undeclared and self.unbound.reads != "allow":
            from comity.dagster_bridge.gate.hashed_deps import verify_uploaded_inputs

            verify_uploaded_inputs(self, context, undeclared)
        self._verify_dbt_inputs(
            context, [key for name, key in keys.items() if self.should_verify_input(name)]
        )
        unverified = set(locations)
        if self.has_permit:
            # Some dependencies aren't inputs of any op, such as an asset's own earlier partitions.
            unverified.update(filter(self.should_verify_input, unread - self._list_sibling_inputs(context)))
        unverified.difference_update(self._unreadable_inputs)
        self.unverified_inputs = frozenset(unverified) - {asset for asset, _ in self.reads}
        if self.unverified_inputs and self.unbound.reads == "refuse":
            names = sorted(self.unverified_inputs)
            raise ReadRefused(
                f"Step {self.name} reads {', '.join(names)} without verification. Load each of these assets"
                " as an input, or allow unverified reads with govern(defs, unbound_reads='declared').",
                [CodedReason("input_not_bound", {"asset": name}) for name in names],
                self.response,
            )

    def _list_sibling_inputs(self, context: StepExecutionContext) -> set[str]:
        """List the inputs that only other ops of this op's graph receive. Each op presents the evidence for its own."""
        if context.assets_def is None or context.node_handle.parent is None:
            return set()
        names = (step_input.name for step_input in context.step.step_inputs)
        keys = set(context.assets_def.keys_by_input_name.values())
        keys.difference_update(get_input_asset_key(context, name) for name in names)
        return {get_step_asset_id(context, key) for key in keys}

    def _verify_dbt_inputs(self, context: StepExecutionContext, keys: Iterable[dg.AssetKey]) -> None:
        """Inspect the dbt models that a Python step reads. A dbt step checks its inputs inside the dbt process."""
        is_waived = self.unbound.reads == "allow" and all(
            output.export is None for output in self.response.outputs
        )
        if is_waived or self.response.apart or not self.has_permit or self._builds_dbt_models(context):
            return
        models = [key for key in keys if DBT_ID in get_asset_metadata(context, key)]
        if models and self.definitions is not None:
            from comity.dagster_bridge.gate.dbt_inputs import verify_dbt_inputs

            verify_dbt_inputs(self, context, self.definitions, models)

    def _collect_input_facts(self, context: StepExecutionContext) -> None:
        """Collect what Dagster knows about each governed input, for the evidence that the node checks at the start."""
        graph = context.job_def.asset_layer.asset_graph
        lost = self._find_lost_writes(context)
        outputs = context.assets_def.keys if context.assets_def is not None else ()
        for key in {*iter_op_input_keys(context), *find_input_keys(graph, outputs)}:
            if self.should_verify_input(name := get_step_asset_id(context, key)):
                writes = collect_write_evidence(graph, key, set(self.list_input_partitions(name)), lost)
                recomputed = [output.partition for output in self.get_requested_outputs(name)]
                self.input_facts.writes[name] = replace(writes, recomputed=recomputed)
        # Python code can upload what it reads, even if it then returns a table.
        self.input_facts.may_send = not any(DBT_ID in get_asset_metadata(context, key) for key in outputs)
        self.input_facts.defined_assets.update(look_up_filtered_assets(self.response, self.definitions))

    def _find_lost_writes(self, context: StepExecutionContext) -> LostWrites | None:
        """Return the writes that a restore lost, or `None` if there was no restore."""
        if not self.response.restore_periods:
            return None
        graph = context.job_def.asset_layer.asset_graph
        response = self.response
        return LostWrites(
            self.client, context.instance, graph, response.restore_periods, response.apart, self.may_govern
        )

    def _verify_observed_assets(self, context: StepExecutionContext) -> None:
        """Verify an observable source asset's data before the step that observes it runs asset checks.

        Verification identifies the version that each check result belongs to. It applies only to governed assets. If
        the data matches no record, the step still runs, but its check results are not recorded.
        """
        assets_def = context.assets_def
        if assets_def is None or not assets_def.is_observable:
            return
        for key in {check.asset_key for check in assets_def.check_keys} & assets_def.keys:
            if self.should_verify_input(get_step_asset_id(context, key)):
                with suppress(StepError):
                    self._verify_at_location(context, key, self.get_declared_location(context, key))

    def _verify_at_location(
        self, context: StepExecutionContext, key: dg.AssetKey, location: DataLocation | None
    ) -> None:
        if location is None or self.unbound.reads == "allow":
            return
        name = get_step_asset_id(context, key)
        partitions = sorted(self.list_input_partitions(name))
        if isinstance(location, Table):
            EngineInput(self, self.tables, context, key).verify(partitions)
            return
        try:
            for partition in partitions:
                self.read_input(
                    ProjectStoreInput(name, partial(measure_declared_location, location)), partition
                )
        except FileNotFoundError as exc:
            text = (
                f"{name} was not found at its declared location: {exc}. Restore the file, or correct its"
                " `comity/data` metadata."
            )
            raise build_input_missing_error(text, name) from exc


def look_up_filtered_assets(response: StepResponse, definitions: dg.Definitions | None) -> dict[str, bool]:
    """Return whether the project still defines each of the response's `filtered_assets`, if that is known."""
    if not response.filtered_assets or definitions is None:
        return {}
    defined = {key for assets in iter_executable_assets(definitions) for key in assets.keys}
    return {
        asset: dg.AssetKey(AssetName.from_id(asset).unescaped_parts) in defined
        for asset in response.filtered_assets
    }
