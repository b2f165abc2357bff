"""`comity adopt`: bring data that exist already into lineage, by one statement that the coalition decides on.

Nothing is made and nothing is changed. The node records the content that each asset has now, under a permit like any
other. The records name no inputs, because nobody knows how the data came about.
"""

from __future__ import annotations

import os
import uuid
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
from comity.dagster_bridge.introspection.asset_facts import ASSET_KEY, get_asset_id
from comity.dagster_bridge.introspection.column_facts import build_column_annotations
from comity.dagster_bridge.introspection.export_detection import collect_export_hints
from comity.dagster_bridge.introspection.instance import open_project_instance
from comity.dagster_bridge.introspection.project_io_managers import AssetLoader
from comity.dagster_bridge.projects.declared_table import DeclaredTable
from comity.dagster_bridge.projects.loading import import_definitions
from comity.dagster_bridge.projects.selection import ProjectError, iter_asset_selections
from comity.node.client import NodeClient, OutputSpec, PermittedOutput, ReadRequest, StepRequest, StepResponse
from comity.node.client.step_schemas import ColumnAnnotationSpec, StepOutcome
from comity.node.client.version_responses import AdoptedAsset, AdoptionReport, SkippedAsset
from comity.protocol.errors import ConfigError
from comity.protocol.limits import ITEMS_MAX
from comity.protocol.serialization.name_escaping import AssetName, quote_asset_for_shell
from comity.steps.enforcement.checking import TableToCheck, require_within_permit
from comity.steps.enforcement.column_names import any_case
from comity.steps.engines.table import Table
from comity.steps.evidence.measurement import measure_code, measure_context
from comity.steps.lifecycle.errors import StepError
from comity.steps.lifecycle.permit_requests import PERMITTED, format_reasons, request_decision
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

WHY_CHARS: Final = 300
"""Characters of a reason that the project's own code gives."""


class AdoptionOptions(msgspec.Struct, frozen=True):
    """The request of the command.

    `select` is as Dagster takes it, or names of assets. `file` or `module` holds the definitions.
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
    """One partition of an asset, with the content that it has now."""

    asset: str
    partition: str
    content: MeasuredVersion
    notes: Sequence[ColumnAnnotationSpec] = ()
    lake: LakePartition | None = None
    table: DeclaredTable | None = None
    """Its table in an engine, which is checked and hashed once there is a permit."""

    def to_output_spec(self) -> OutputSpec:
        """The rows of a table that was compacted or changed keep their classes."""
        return OutputSpec(
            self.asset,
            self.partition,
            column_notes=list(self.notes),
            keeps_rows=bool(self.lake or self.table),
        )


def _measure_managed_content(
    manager: dg.IOManager, context: dg.InputContext
) -> MeasuredVersion | LakePartition:
    """The content of an input, instead of its value."""
    if (lake := LakePartition.from_io_manager(manager, context)) is not None:
        return lake
    if isinstance(manager, VerifyingIOManager):
        return manager.kept(context)
    content, value = measure_with_manager(manager, context)
    # The bytes of a file do not say which columns a table has. The permit may withhold some of them.
    return add_table_shape(content, manager.load_input(context) if value is UNREAD else value, None)


def adopt(values: Mapping[str, Any], say: Callable[[str], None]) -> AdoptionReport:
    """Bring the data that selected assets have now into lineage. `values` are the fields of a `Wish`.

    Raises:
        ComityError: there is no such project or asset, or the node gives no answer.
    """
    wish = msgspec.convert(values, AdoptionOptions)
    definitions, root = import_definitions(wish.file, wish.module, wish.search)
    options = find_gate_options(definitions)
    client = RetryingClient(NodeClient.from_directory(wish.home), wish.wait_s)
    report = AdoptionReport(
        outcome="ungoverned", intent="", adopted=[], known=0, left_out=[], causes=[], needs=[]
    )
    versions: list[_ExistingVersion] = []
    data: Mapping[str, DataLocation] = options.data if options is not None else {}
    governed = read_governed_assets(Path(wish.home))
    for candidate in _iter_candidates(definitions, wish.select, data, governed, client, say):
        if not isinstance(candidate, _ExistingVersion):
            report["left_out"].append(candidate)
        elif _is_already_recorded(client, candidate):
            report["known"] += 1
        else:
            versions.append(candidate)
    if not versions:
        return report
    if len(versions) > ITEMS_MAX:
        raise ProjectError(f"Cannot adopt {len(versions):,} versions at once. Select at most {ITEMS_MAX:,}.")
    code = options.code if options is not None else measure_code(root)
    form = StepRequest(
        orchestrator="comity",
        run=f"adopt-{uuid.uuid4()}",
        step="adopt",
        job="adopt",
        code=code.digest,
        outputs=[],
        credential=detect_preview(os.environ)
        or wish.credential
        or (options.credential if options is not None else ""),
        context=measure_context(code),
        wait_s=wish.wait_s,
    )

    def report_waiting(_: StepResponse, needs: str, left_s: float) -> None:
        say(f"waiting up to {left_s:.0f} s for {needs}")

    outcomes: set[StepOutcome] = set()
    signs = collect_export_hints(definitions)
    for purpose, group in _group_by_purpose(versions, wish, options).items():
        outputs = [
            replace(out, has_reader=signs.has_reader(out.asset))
            for out in map(_ExistingVersion.to_output_spec, group)
        ]
        request = replace(form, outputs=outputs, purpose=purpose)
        suffix = f" for purpose {purpose}" if purpose else ""
        say(f"requesting a decision on {pluralize(len(group), 'version')}{suffix}")
        answer = request_decision(client, request, wish.wait_s, report_waiting)
        try:
            _record_permitted_versions(StepLifecycle(client, request, answer), group, report)
        except StepError as exc:
            # The command has an exit status for each error of the node.
            raise exc.node_error or exc from None
        outcomes.add(answer.outcome)
    outcomes.discard("ungoverned")
    if len(outcomes) == 1:
        report["outcome"] = outcomes.pop()
    elif outcomes:
        # Together they are like one statement of which a part is permitted.
        report["outcome"] = "restrict" if outcomes.intersection(PERMITTED) else "defer"
    return report


def _is_already_recorded(client: NodeClient, version: _ExistingVersion) -> bool:
    """Whether a version is in lineage already, with the content that it has now."""
    content = version.content
    known = client.verify_input(
        ReadRequest("", version.asset, content.digest, content.size, version.partition)
    )
    if version.lake is not None and (earlier := version.lake.measure_for_legacy_record(known.media_type)):
        return _is_already_recorded(client, replace(version, content=earlier, lake=None))
    return known.admitted and not known.unrecorded_in and (known.bound or content is UNBOUND)


def _group_by_purpose(
    versions: Iterable[_ExistingVersion], wish: AdoptionOptions, options: GateOptions | None
) -> dict[str, list[_ExistingVersion]]:
    """The versions by the purpose of their assets. A statement has one purpose."""
    groups: dict[str, list[_ExistingVersion]] = {}
    for version in versions:
        purpose = options.purpose.resolve([version.asset]) if options is not None else ""
        groups.setdefault(wish.purpose or purpose, []).append(version)
    return groups


def _iter_candidates(
    definitions: dg.Definitions,
    select: str,
    data: Mapping[str, Any],
    governed: GovernedAssets | None,
    client: NodeClient,
    say: Callable[[str], None],
) -> Iterator[_ExistingVersion | SkippedAsset]:
    """Yield each version that a selection names, or why an asset has none."""
    graph = definitions.resolve_asset_graph()
    chosen = {key for _, named in iter_asset_selections(graph, select) for key in named}
    # Dagster's selections leave out the external assets that the selected ones read.
    external = {parent for key in chosen for parent in graph.get(key).parent_keys} & graph.external_asset_keys
    keys = sorted(chosen | external)
    with (
        open_project_instance() as instance,
        AssetLoader(graph, instance, _measure_managed_content) as finder,
    ):
        for number, key in enumerate(keys, 1):
            shown, node = key.to_user_string(), graph.get(key)
            if ASSET_KEY in node.metadata:
                why = "it belongs to a partner, who provides its lineage"
                yield SkippedAsset(asset=shown, partitions=0, why=why)
                continue
            if governed is not None and governed.are_all_in_audit_mode([get_asset_id(key, node.metadata)]):
                why = (
                    "It is in audit mode. To enforce its policy first, run: comity audit-mode end"
                    f" {quote_asset_for_shell(shown)}"
                )
                yield SkippedAsset(asset=shown, partitions=0, why=why)
                continue
            say(f"inspecting {shown} ({number} of {len(keys)})")
            place = find_declared_location("/".join(key.path), node.metadata, data)
            name, notes = get_asset_id(key, node.metadata), build_column_annotations(node.metadata)
            table = DeclaredTable(definitions, node, place) if isinstance(place, Table) else None
            if table is not None and not table.contains_asset_data():
                table = place = None
            content_of: Callable[[str], MeasuredVersion | LakePartition] = partial(
                _measure_partition, finder, node.assets_def, key, place
            )
            if table is not None:
                content_of = partial(table.probe_partition, partial(_fetch_recorded_media_type, client, name))
            partitions = _list_partitions_to_adopt(node.partitions_def, key, instance)
            for candidate in _iter_existing_versions(
                name, shown, partitions, content_of, is_made_here=not node.is_external
            ):
                yield (
                    replace(candidate, notes=notes, table=table)
                    if isinstance(candidate, _ExistingVersion)
                    else candidate
                )


def _fetch_recorded_media_type(client: NodeClient, asset: str, partition: str) -> str:
    """The media type of the newest version, if it has a digest."""
    return client.verify_input(ReadRequest("", asset, UNBOUND.digest, 0, partition)).media_type


def _list_partitions_to_adopt(
    definition: dg.PartitionsDefinition[Any] | None, key: dg.AssetKey, instance: dg.DagsterInstance
) -> Sequence[str]:
    """The partitions that were made by earlier runs; all of them if the instance knows of none."""
    if definition is None:
        return ("",)
    materialized = instance.get_materialized_partitions(key)
    defined = definition.get_partition_keys(dynamic_partitions_store=instance)
    return [name for name in defined if name in materialized] or defined


def _measure_partition(
    finder: AssetLoader,
    assets: dg.AssetsDefinition,
    key: dg.AssetKey,
    place: DataLocation | None,
    partition: str,
) -> MeasuredVersion | LakePartition:
    """The content in the declared place, or else as the IO manager keeps it. `UNBOUND` if there is no value."""
    if place is not None:
        return measure_declared_location(place, partition)[0]
    if assets.is_materializable:
        output = assets.node_def.output_def_named(assets.get_output_name_for_asset_key(key))
        if output.dagster_type.is_nothing:
            return UNBOUND
    return cast("MeasuredVersion", finder.load_asset_value(key, partition_key=partition or None))


def _iter_existing_versions(
    name: str,
    shown: str,
    partitions: Sequence[str],
    content_of: Callable[[str], MeasuredVersion | LakePartition],
    *,
    is_made_here: bool,
) -> Iterator[_ExistingVersion | SkippedAsset]:
    """Yield the version of each partition that has data, then one entry for all that have none.

    An error while reading means that there are no data if the project makes the asset. An external asset then gets
    a version without a digest.
    """
    missing, why = 0, ""
    for partition in partitions:
        try:
            content = content_of(partition)
        except UnhashableError:
            content = UNBOUND
        except Exception as exc:  # noqa: BLE001  # the project's own code may raise anything
            if is_made_here:
                missing, why = missing + 1, f"no data was found: {type(exc).__name__}: {exc}"[:WHY_CHARS]
                continue
            content = UNBOUND
        lake, content = (content, content.content) if isinstance(content, LakePartition) else (None, content)
        if partition and content.bound_by == "table" and not content.rows:
            missing, why = missing + 1, "the table contains no rows for the partition"
            continue
        yield _ExistingVersion(name, partition, content, lake=lake)
    if missing:
        yield SkippedAsset(asset=shown, partitions=missing, why=why)


def _record_permitted_versions(
    course: StepLifecycle, versions: Sequence[_ExistingVersion], report: AdoptionReport
) -> None:
    """Record what the permit allows, and say in the report what became of each asset."""
    answer = course.answer
    report["outcome"], report["intent"] = answer.outcome, answer.intent
    report["causes"] += msgspec.to_builtins(list(answer.causes))
    report["needs"] += msgspec.to_builtins(list(answer.needs))
    outputs: list[PermittedOutput] = []
    contents: dict[str, dict[AssetPartition, MeasuredVersion]] = {}
    refused: dict[str, list[str]] = {}
    for version in versions:
        try:
            output, content = _require_adoptable(course, version)
        except _NotAdoptableError as exc:
            refused.setdefault(version.asset, []).append(str(exc))
        else:
            outputs.append(output)
            contents.setdefault(version.asset, {})[AssetPartition((version.asset,), version.partition)] = (
                content
            )
    if outputs:
        course.start(outputs, has_read=False)
    for version in versions:
        # Its rows are compared with keys and lists, which the node gives at the start.
        by_slot, slot = contents.get(version.asset, {}), AssetPartition((version.asset,), version.partition)
        try:
            if version.lake is not None and slot in by_slot:
                by_slot[slot] = version.lake.check_for_adoption(course, version.asset, version.partition)
        except UnwritableError as exc:
            del by_slot[slot]
            refused.setdefault(version.asset, []).append(str(exc))
    for asset, by_slot in filter(lambda pair: pair[1], contents.items()):
        course.record_existing_data(by_slot)
        bound = all(content.bound_by != "nothing" for content in by_slot.values())
        entry = AdoptedAsset(asset=asset, partitions=len(by_slot), content="bound" if bound else "not bound")
        report["adopted"].append(entry)
    report["left_out"] += [
        SkippedAsset(asset=asset, partitions=len(reasons), why=reasons[0])
        for asset, reasons in refused.items()
    ]


class _NotAdoptableError(Exception):
    """Says why a version may not enter lineage as it is."""


def _require_adoptable(
    course: StepLifecycle, version: _ExistingVersion
) -> tuple[PermittedOutput, MeasuredVersion]:
    """The permit of a version, and its content with the columns as its record names them.

    Raises `_NotAdoptableError` if the version is not permitted, is sealed, exceeds its permit, or lacks a digest that
    the node needs. The caller checks the rows of a lake table later.
    """
    answer, output = course.answer, course.find_output(version.asset, version.partition)
    if answer.outcome == "ungoverned":
        raise _NotAdoptableError("no policy covers it")
    if output is None or output.mode not in PERMITTED:
        reasons = next(
            (entry for entry in answer.left_out if AssetName.from_id(entry.asset).path == version.asset),
            answer,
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
            # The error's own advice applies only to a step that writes its table directly.
            raise _NotAdoptableError(f"{exc.problem} Materialize the asset again.") from exc
        except (FileError, ConfigError) as exc:
            raise _NotAdoptableError(str(exc)) from exc
    try:
        columns = require_within_permit(
            TableToCheck(version.content.columns, folded=any_case, what="The table"), output
        )
    except UnwritableError as exc:
        raise _NotAdoptableError(f"{exc.problem} Materialize the asset again.") from exc
    if version.content is UNBOUND and not answer.records_unbound:
        raise _NotAdoptableError(
            "Comity cannot find the asset's data. Specify its location in the `comity/data` metadata."
        )
    return output, replace(version.content, columns=columns)
