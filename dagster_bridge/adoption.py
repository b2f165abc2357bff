"""Implements `comity adopt`, which adds existing data to the lineage through an intent that the coalition votes on.

No data is written or changed. The node records each asset's current content under an ordinary permit. The records list
no upstream assets, because the origin of the data is unknown.
"""

from __future__ import annotations

import os
import uuid
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any, Final, cast

import dagster as dg
import msgspec

from comity.dagster_bridge.gate.gate import GateOptions, find_gate_options
from comity.dagster_bridge.gate.lake_tables import LakePartition
from comity.dagster_bridge.gate.output_stores import (
    VerifyingIOManager,
    find_declared_location,
    measure_with_manager,
)
from comity.dagster_bridge.introspection.asset_facts import ASSET_KEY, get_asset_id, trace_view_sources
from comity.dagster_bridge.introspection.column_facts import build_column_annotations
from comity.dagster_bridge.introspection.export_detection import collect_export_hints
from comity.dagster_bridge.introspection.instance import open_project_instance
from comity.dagster_bridge.introspection.project_io_managers import AssetLoader
from comity.dagster_bridge.projects.declared_table import DeclaredTable
from comity.dagster_bridge.projects.loading import import_definitions
from comity.dagster_bridge.projects.selection import ProjectError, iter_asset_selections
from comity.dagster_bridge.projects.upstream_classes import trace_upstream_classes
from comity.node.client import NodeClient, OutputSpec, PermittedOutput, ReadRequest, StepRequest, StepResponse
from comity.node.client.step_schemas import ColumnAnnotationSpec, StepOutcome
from comity.node.client.version_responses import AdoptedAsset, AdoptionReport, SkippedAsset
from comity.protocol.errors import ConfigError
from comity.protocol.limits import INTENT_PARTITIONS_MAX
from comity.protocol.serialization.name_escaping import AssetName, quote_asset_for_shell
from comity.steps.enforcement.checking import TableToCheck, require_within_permit
from comity.steps.enforcement.column_names import fold_case
from comity.steps.engines.table import Table
from comity.steps.evidence.measurement import measure_code, measure_context
from comity.steps.lifecycle.errors import StepError
from comity.steps.lifecycle.permit_requests import PERMITTED_OUTCOMES, format_reasons, request_decision
from comity.steps.lifecycle.step_lifecycle import StepLifecycle
from comity.steps.node_access.governed_assets import GovernedAssets, read_governed_assets
from comity.steps.node_access.preview_selection import detect_preview
from comity.steps.node_access.retrying_client import RetryingClient
from comity.steps.project_stores.stored_content import (
    UNREAD,
    DataLocation,
    add_table_shape,
    measure_declared_location,
)
from comity.steps.storage.interfaces import UNBOUND, AssetPartition, FileError, MeasuredVersion
from comity.steps.tables.formats import UnhashableError, UnwritableError, pluralize

REASON_CHARS_MAX: Final = 300
"""The maximum length of a reason that comes from an error in the project's own code."""
CLASSIFIED_COLUMNS_MAX: Final = 5_000
"""The number of classified columns at which a new intent is started, to stay well within the size limit of a record."""
_KEEPS_LINEAGE: Final = (
    "The asset already has a record, but Comity can't confirm that the data matches. If the asset has changed or"
    " been in audit mode, materialize it again."
)


class AdoptionOptions(msgspec.Struct, frozen=True):
    """The options of the `comity adopt` command.

    `select` is a Dagster asset selection or comma-separated asset names. `file` or `module` contains the definitions.
    """

    home: str
    select: str
    file: str = ""
    module: str = ""
    search: tuple[str, ...] = ()
    purpose: str = ""
    credential: str = ""
    wait_s: float = 60.0


@dataclass(frozen=True, slots=True)
class _ExistingVersion:
    """An asset partition that is a candidate for adoption, with a measurement of its current content."""

    asset: str
    partition: str
    content: MeasuredVersion
    key: dg.AssetKey | None = None
    notes: Sequence[ColumnAnnotationSpec] = ()
    lake: LakePartition | None = None
    table: DeclaredTable | None = None
    """The version's table in a database or Spark, which is checked and hashed once there is a permit."""

    def to_output_spec(self) -> OutputSpec:
        """Describe this version as an output of the intent that `comity adopt` submits.

        For a Delta, Iceberg, or database table, the description states that the table retains rows from earlier
        versions. Those rows then keep their classes, even if they were compacted or modified.
        """
        return OutputSpec(
            self.asset,
            self.partition,
            column_notes=list(self.notes),
            keeps_rows=bool(self.lake or self.table),
        )


def _measure_managed_content(
    manager: dg.IOManager, context: dg.InputContext
) -> MeasuredVersion | LakePartition:
    """Hash the data that an IO manager stores for an input.

    This is called in place of loading the input, so it returns the digest and table shape instead of the input's value.
    """
    if (lake := LakePartition.from_io_manager(manager, context)) is not None:
        return lake
    if isinstance(manager, VerifyingIOManager):
        return manager.kept(context)
    content, value = measure_with_manager(manager, context)
    # A file's bytes don't reveal the table's columns, which are needed because the permit may withhold some of them.
    return add_table_shape(content, manager.load_input(context) if value is UNREAD else value, None)


def adopt(values: Mapping[str, Any], say: Callable[[str], None]) -> AdoptionReport:
    """Create records for the existing data of the selected assets, and return a report.

    `values` contains the fields of `AdoptionOptions`.

    Raises:
        `ComityError`: if the project or an asset doesn't exist, or the node doesn't respond.
    """
    adoption = msgspec.convert(values, AdoptionOptions)
    definitions, root = import_definitions(adoption.file, adoption.module, adoption.search)
    options = find_gate_options(definitions)
    client = RetryingClient(NodeClient.from_directory(adoption.home), adoption.wait_s)
    report = AdoptionReport(
        outcome="ungoverned", intent="", adopted=[], known=0, left_out=[], causes=[], needs=[]
    )
    versions: list[_ExistingVersion] = []
    data: Mapping[str, DataLocation] = options.data if options is not None else {}
    governed = read_governed_assets(Path(adoption.home))
    for candidate in _iter_candidates(definitions, adoption.select, data, governed, client, say):
        if not isinstance(candidate, _ExistingVersion):
            report["left_out"].append(candidate)
        elif _is_already_recorded(client, candidate):
            report["known"] += 1
        else:
            versions.append(candidate)
    if not versions:
        return report
    if len(versions) > INTENT_PARTITIONS_MAX:
        raise ProjectError(
            f"Cannot adopt {len(versions):,} versions at once. Select at most {INTENT_PARTITIONS_MAX:,}."
        )
    versions, derived = _add_upstream_classes(definitions, client, versions, report)
    _request_and_record(adoption, definitions, root, client, versions, report, say)
    if names := sorted(derived.intersection(entry["asset"] for entry in report["adopted"])):
        report["downstream_of_classified"] = names
    return report


def _request_and_record(
    adoption: AdoptionOptions,
    definitions: dg.Definitions,
    root: Path,
    client: RetryingClient,
    versions: Sequence[_ExistingVersion],
    report: AdoptionReport,
    say: Callable[[str], None],
) -> None:
    """Request permits, record the versions that they allow, and add the results to `report`."""
    options = find_gate_options(definitions)
    code = options.code if options is not None else measure_code(root)
    base_request = StepRequest(
        orchestrator="comity",
        run=f"adopt-{uuid.uuid4()}",
        step="adopt",
        job="adopt",
        code=code.digest,
        outputs=[],
        credential=detect_preview(os.environ)
        or adoption.credential
        or (options.credential if options is not None else ""),
        context=measure_context(code),
        wait_s=adoption.wait_s,
    )

    def report_waiting(_: StepResponse, needs: str, remaining_s: float) -> None:
        say(f"waiting up to {remaining_s:.0f} s for {needs}")

    outcomes: set[StepOutcome] = set()
    hints = collect_export_hints(definitions)
    for purpose, group in _iter_batches(versions, adoption, options):
        outputs = [
            replace(out, has_reader=hints.has_reader(out.asset))
            for out in map(_ExistingVersion.to_output_spec, group)
        ]
        request = replace(base_request, outputs=outputs, purpose=purpose)
        suffix = f" for purpose {purpose}" if purpose else ""
        say(f"requesting a decision on {pluralize(len(group), 'version')}{suffix}")
        response = request_decision(client, request, adoption.wait_s, report_waiting)
        try:
            _record_permitted_versions(StepLifecycle(client, request, response), group, report)
        except StepError as exc:
            # Raise the underlying node error, because the command maps each of those errors to an exit status.
            raise exc.node_error or exc from None
        outcomes.add(response.outcome)
    outcomes.discard("ungoverned")
    if len(outcomes) == 1:
        report["outcome"] = outcomes.pop()
    elif outcomes:
        # Report mixed outcomes as if they came from a single, partially permitted intent.
        report["outcome"] = "restrict" if outcomes.intersection(PERMITTED_OUTCOMES) else "defer"


def _is_already_recorded(client: NodeClient, version: _ExistingVersion) -> bool:
    """Check whether the node already has a valid record of a version with its current content."""
    content = version.content
    response = client.verify_input(
        ReadRequest("", version.asset, content.digest, content.size, version.partition)
    )
    if version.lake is not None and (earlier := version.lake.measure_for_legacy_record(response.media_type)):
        return _is_already_recorded(client, replace(version, content=earlier, lake=None))
    is_current = response.admitted and not response.unrecorded_in and not response.needs_adoption
    return is_current and (response.bound or content is UNBOUND)


def _iter_batches(
    versions: Iterable[_ExistingVersion], adoption: AdoptionOptions, options: GateOptions | None
) -> Iterator[tuple[str, list[_ExistingVersion]]]:
    """Yield the purpose and versions of each intent to submit. An intent has one purpose and a limited size."""
    groups: dict[str, list[_ExistingVersion]] = {}
    for version in versions:
        purpose = options.purpose.resolve([version.asset]) if options is not None else ""
        groups.setdefault(adoption.purpose or purpose, []).append(version)
    for purpose, group in groups.items():
        batch, total = list[_ExistingVersion](), 0
        for version in group:
            count = sum(bool(note.classes) for note in version.notes)
            if batch and total + count > CLASSIFIED_COLUMNS_MAX:
                yield purpose, batch
                batch, total = [], 0
            batch.append(version)
            total += count
        yield purpose, batch


def _iter_candidates(
    definitions: dg.Definitions,
    select: str,
    data: Mapping[str, Any],
    governed: GovernedAssets | None,
    client: NodeClient,
    report_progress: Callable[[str], None],
) -> Iterator[_ExistingVersion | SkippedAsset]:
    """Yield each existing version of the selected assets, or a `SkippedAsset` that explains why it is skipped."""
    graph = definitions.resolve_asset_graph()
    selected = {key for _, selected_keys in iter_asset_selections(graph, select) for key in selected_keys}
    # Add the external assets that the selected assets read, which Dagster's selections omit.
    external = {
        parent for key in selected for parent in graph.get(key).parent_keys
    } & graph.external_asset_keys
    keys = sorted(selected | external)
    with (
        open_project_instance() as instance,
        AssetLoader(graph, instance, _measure_managed_content) as loader,
    ):
        for number, key in enumerate(keys, 1):
            display_name, node = key.to_user_string(), graph.get(key)
            if ASSET_KEY in node.metadata:
                reason = "it belongs to a partner, who provides its lineage"
                yield SkippedAsset(asset=display_name, partitions=0, why=reason)
                continue
            if governed is not None and governed.are_all_in_audit_mode([get_asset_id(key, node.metadata)]):
                reason = (
                    "It is in audit mode. To enforce its policy first, run: comity audit-mode end"
                    f" {quote_asset_for_shell(display_name)}"
                )
                yield SkippedAsset(asset=display_name, partitions=0, why=reason)
                continue
            report_progress(f"inspecting {display_name} ({number} of {len(keys)})")
            data_location = find_declared_location("/".join(key.path), node.metadata, data)
            name, notes = get_asset_id(key, node.metadata), build_column_annotations(node.metadata)
            table = (
                DeclaredTable(definitions, node, data_location) if isinstance(data_location, Table) else None
            )
            if table is not None and not table.contains_asset_data():
                table = data_location = None
            measure_partition: Callable[[str], MeasuredVersion | LakePartition] = partial(
                _measure_partition, loader, node.assets_def, key, data_location
            )
            if table is not None:
                measure_partition = partial(
                    table.probe_partition, partial(_fetch_recorded_media_type, client, name)
                )
            partitions = _list_partitions_to_adopt(node.partitions_def, key, instance)
            is_view, skipped = bool(trace_view_sources(graph, key)[0]), 0
            for candidate in _iter_existing_versions(
                name, display_name, partitions, measure_partition, is_materializable=not node.is_external
            ):
                if not isinstance(candidate, _ExistingVersion):
                    yield candidate
                    continue
                is_opaque = candidate.content is UNBOUND and table is None and candidate.lake is None
                if not node.is_external and _must_keep_record(
                    client, candidate, is_uninspected=is_opaque or is_view
                ):
                    skipped += 1
                else:
                    yield replace(candidate, key=key, notes=notes, table=table)
            if skipped:
                yield SkippedAsset(asset=display_name, partitions=skipped, why=_KEEPS_LINEAGE)


def _must_keep_record(client: NodeClient, version: _ExistingVersion, *, is_uninspected: bool) -> bool:
    """Check whether adopting a version would replace a valid record with one that protects the data less.

    `is_uninspected` is true for a view, and for data that Comity can't read.
    """
    content = version.content
    response = client.verify_input(
        ReadRequest("", version.asset, content.digest, content.size, version.partition)
    )
    is_unmatched = any(cause.code == "content_changed" for cause in response.causes)
    return is_unmatched and (is_uninspected or response.needs_rebuild)


def _add_upstream_classes(
    definitions: dg.Definitions,
    client: NodeClient,
    versions: Sequence[_ExistingVersion],
    report: AdoptionReport,
) -> tuple[list[_ExistingVersion], set[str]]:
    """Add inherited classes to the versions, and also return the assets that are downstream of classified columns.

    An asset whose classes can't be stated in an intent is omitted, and added to `report` as skipped.
    """
    by_key = defaultdict[dg.AssetKey, list[_ExistingVersion]](list)
    for version in versions:
        if version.key is not None:
            by_key[version.key].append(version)
    columns = {
        key: group[0].table.list_columns()
        if group[0].table
        else {name for version in group for name in version.content.columns}
        for key, group in by_key.items()
    }
    traced = trace_upstream_classes(definitions.resolve_asset_graph(), client, columns)
    annotated, derived = list[_ExistingVersion](), set[str]()
    for key, group in by_key.items():
        if (upstream := traced.get(key)) is None:
            annotated += group
        elif upstream.problem:
            report["left_out"].append(
                SkippedAsset(asset=group[0].asset, partitions=len(group), why=upstream.problem)
            )
        else:
            annotated += (replace(version, notes=upstream.notes) for version in group)
            if upstream.has_classified_source:
                derived.add(group[0].asset)
    return annotated, derived


def _fetch_recorded_media_type(client: NodeClient, asset: str, partition: str) -> str:
    """Return the media type that the node has recorded for a partition's latest version, if it has a digest."""
    return client.verify_input(ReadRequest("", asset, UNBOUND.digest, 0, partition)).media_type


def _list_partitions_to_adopt(
    definition: dg.PartitionsDefinition[Any] | None, key: dg.AssetKey, instance: dg.DagsterInstance
) -> Sequence[str]:
    """Return the partitions that earlier runs materialized, or all partitions if Dagster has recorded none."""
    if definition is None:
        return ("",)
    materialized = instance.get_materialized_partitions(key)
    defined = definition.get_partition_keys(dynamic_partitions_store=instance)
    return [name for name in defined if name in materialized] or defined


def _measure_partition(
    loader: AssetLoader,
    assets: dg.AssetsDefinition,
    key: dg.AssetKey,
    data_location: DataLocation | None,
    partition: str,
) -> MeasuredVersion | LakePartition:
    """Measure a partition's content at its declared location, or through its IO manager if it has no such location.

    The result is `UNBOUND` (no digest) if the asset has no output value.
    """
    if data_location is not None:
        return measure_declared_location(data_location, partition)[0]
    if assets.is_materializable:
        output = assets.node_def.output_def_named(assets.get_output_name_for_asset_key(key))
        if output.dagster_type.is_nothing:
            return UNBOUND
    return cast("MeasuredVersion", loader.load_asset_value(key, partition_key=partition or None))


def _iter_existing_versions(
    name: str,
    display_name: str,
    partitions: Sequence[str],
    measure_partition: Callable[[str], MeasuredVersion | LakePartition],
    *,
    is_materializable: bool,
) -> Iterator[_ExistingVersion | SkippedAsset]:
    """Yield the existing version of each of an asset's partitions that has data.

    If some partitions have no data, finish with a single `SkippedAsset` that counts them. The effect of an error while
    reading a partition depends on the asset:

    - If the project materializes the asset, the partition counts as having no data.
    - If the asset is external, the partition is yielded as a version without a digest.
    """
    missing, reason = 0, ""
    for partition in partitions:
        try:
            content = measure_partition(partition)
        except UnhashableError:
            content = UNBOUND
        except Exception as exc:  # noqa: BLE001  # the project's own code may raise any exception
            if is_materializable:
                missing, reason = (
                    missing + 1,
                    f"no data was found: {type(exc).__name__}: {exc}"[:REASON_CHARS_MAX],
                )
                continue
            content = UNBOUND
        lake, content = (content, content.content) if isinstance(content, LakePartition) else (None, content)
        if partition and content.bound_by == "table" and not content.rows:
            missing, reason = missing + 1, "the table contains no rows for the partition"
            continue
        yield _ExistingVersion(name, partition, content, lake=lake)
    if missing:
        yield SkippedAsset(asset=display_name, partitions=missing, why=reason)


def _record_permitted_versions(
    lifecycle: StepLifecycle, versions: Sequence[_ExistingVersion], report: AdoptionReport
) -> None:
    """Record the versions that the permit allows, and add the result for each asset to `report`."""
    response = lifecycle.response
    report["outcome"], report["intent"] = response.outcome, response.intent
    report["causes"] += msgspec.to_builtins(list(response.causes))
    report["needs"] += msgspec.to_builtins(list(response.needs))
    outputs: list[PermittedOutput] = []
    contents: dict[str, dict[AssetPartition, MeasuredVersion]] = {}
    refused: dict[str, list[str]] = {}
    for version in versions:
        try:
            output, content = _require_adoptable(lifecycle, version)
        except _NotAdoptableError as exc:
            refused.setdefault(version.asset, []).append(str(exc))
        else:
            outputs.append(output)
            contents.setdefault(version.asset, {})[AssetPartition((version.asset,), version.partition)] = (
                content
            )
    if outputs:
        lifecycle.start(outputs, has_read=False)
    for version in versions:
        # Check lake tables only now, because their rows are compared with keys and filter lists that the node provides
        # at the start.
        by_partition, slot = (
            contents.get(version.asset, {}),
            AssetPartition((version.asset,), version.partition),
        )
        try:
            if version.lake is not None and slot in by_partition:
                by_partition[slot] = version.lake.check_for_adoption(
                    lifecycle, version.asset, version.partition
                )
        except UnwritableError as exc:
            del by_partition[slot]
            refused.setdefault(version.asset, []).append(str(exc))
    for asset, by_partition in filter(lambda pair: pair[1], contents.items()):
        lifecycle.record_existing_data(by_partition)
        bound = all(content.bound_by != "nothing" for content in by_partition.values())
        entry = AdoptedAsset(
            asset=asset, partitions=len(by_partition), content="bound" if bound else "not bound"
        )
        report["adopted"].append(entry)
    report["left_out"] += [
        SkippedAsset(asset=asset, partitions=len(reasons), why=reasons[0])
        for asset, reasons in refused.items()
    ]


class _NotAdoptableError(Exception):
    """A version can't be adopted in its current state. The message explains why."""


def _require_adoptable(
    lifecycle: StepLifecycle, version: _ExistingVersion
) -> tuple[PermittedOutput, MeasuredVersion]:
    """Check that a version can be adopted, and return its part of the permit and the content metadata to record.

    The column names in that metadata can be written to the materialization record without further conversion. The rows
    of a Delta or Iceberg table aren't checked here, because the caller checks them later.

    Raises:
        _NotAdoptableError: if the version is not permitted, is sealed, or contains more than its permit allows. Also
            raised if the version has no digest and the node requires one.
    """
    response, output = lifecycle.response, lifecycle.find_output(version.asset, version.partition)
    if response.outcome == "ungoverned":
        raise _NotAdoptableError("no policy covers it")
    if output is None or output.mode not in PERMITTED_OUTCOMES:
        reasons = next(
            (entry for entry in response.left_out if AssetName.from_id(entry.asset).path == version.asset),
            response,
        )
        raise _NotAdoptableError(format_reasons(reasons.causes or reasons.needs))
    if version.content.seal:
        raise _NotAdoptableError(
            "It is sealed, so its content cannot be inspected. Run `comity key unseal` first."
        )
    if version.lake is not None:
        return output, version.content
    if version.table is not None:
        try:
            return output, version.table.check_and_measure(output)
        except UnwritableError as exc:
            # Omit the error's own advice, which applies only to a step that writes its table directly.
            raise _NotAdoptableError(f"{exc.problem} Materialize the asset again.") from exc
        except (FileError, ConfigError) as exc:
            raise _NotAdoptableError(str(exc)) from exc
    try:
        columns = require_within_permit(
            TableToCheck(version.content.columns, fold_name=fold_case, what="The table"), output
        )
    except UnwritableError as exc:
        raise _NotAdoptableError(f"{exc.problem} Materialize the asset again.") from exc
    if version.content is UNBOUND and not response.records_unbound:
        raise _NotAdoptableError(
            "Comity cannot find the asset's data. Specify its location in the `comity/data` metadata."
        )
    return output, replace(version.content, columns=columns)
