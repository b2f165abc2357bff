"""The API routes with which steps, `comity adopt`, and `comity inspect` compare stored data with records."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from typing import Final

from starlette.responses import Response

from comity.node.access_checks.list_trust import find_stored_lists
from comity.node.access_checks.request import list_step_permits
from comity.node.api.context import (
    NodeContextParam,
    RequestContext,
    build_json_response,
    create_role_routes,
    run_generator_incrementally,
)
from comity.node.client.adoption_schemas import (
    AdoptionPlan,
    AdoptionPlanRequest,
    LatestRecord,
    LatestRecordsRequest,
    LatestRecordsResponse,
)
from comity.node.client.descriptions import AssetDescription
from comity.node.client.model_lineage import ModelLineage, ModelLineageRequest
from comity.node.client.problems import RequestRefusedError, parse_hex_id
from comity.node.client.relation_schemas import (
    InputRelation,
    RelationsRequest,
    RelationsResponse,
    RelationWrite,
    UnrecordedBuilds,
)
from comity.node.client.stored_data_schemas import PARTITIONS_PER_REQUEST_MAX, PartitionName, Relation
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.assets import resolve_asset_id
from comity.node.derived_state.automation_credentials import get_default_environment
from comity.node.derived_state.descriptions import save_description
from comity.node.derived_state.hook_targets import find_step_environment, list_hook_targets, save_hook_targets
from comity.node.derived_state.inspected_relations import collect_known_relations
from comity.node.derived_state.model_lineage import find_model_lineage, save_model_lineage
from comity.node.derived_state.record_gaps import list_overwritten_assets
from comity.node.derived_state.relations import RelationIndex
from comity.node.derived_state.replaced_versions import describe_latest_record
from comity.node.derived_state.table_digests import list_filtered_outputs
from comity.node.derived_state.unrecorded_builds import (
    describe_unrecorded_builds,
    find_unrecorded_views,
    has_unfinished_build,
    save_untraced_build,
)
from comity.node.derived_state.versions import list_latest_versions
from comity.node.intents.deciding.adoption_plans import AdoptionPlanner
from comity.node.intents.drafting.credentials_and_tickets import predict_environment
from comity.node.intents.execution.input_evidence import list_input_assets
from comity.node.maintenance.audit_mode_signing import sync_audit_mode
from comity.protocol.limits import NAME_BYTES_MAX
from comity.protocol.serialization.identifiers import PRODUCTION

PARTITIONS_PER_CALL: Final = 50
"""The number of partitions to handle before yielding the worker thread, so that votes aren't delayed."""


routes = create_role_routes("bridge")


def _require_request_size(items: Sequence[object]) -> None:
    if len(items) > PARTITIONS_PER_REQUEST_MAX:
        raise RequestRefusedError(
            "form_invalid", f"Specify at most {PARTITIONS_PER_REQUEST_MAX:,} partitions.", 422
        )


def _map_incrementally[T, R](function: Callable[[T], R], items: Sequence[T]) -> Iterator[list[R] | None]:
    _require_request_size(items)
    results: list[R] = []
    for start in range(0, len(items), PARTITIONS_PER_CALL):
        results += map(function, items[start : start + PARTITIONS_PER_CALL])
        yield None
    yield results


@routes.post("/latest-records", LatestRecordsResponse)
async def list_latest_records(at: NodeContextParam, body: LatestRecordsRequest) -> Response:
    """Describe the latest records of some partitions. Workers see only their own assets."""
    await at.authorize_assets()
    await at.service.call(sync_audit_mode, at.core)
    realm = await at.service.call(predict_environment, at.core, body.credential, "")
    lists = await at.service.call(find_stored_lists, at.core, realm)

    def is_in_scope(asset: str) -> bool:
        return at.is_asset_in_scope(asset, realm)

    def describe(name: PartitionName) -> LatestRecord:
        if not is_in_scope(name.asset):
            return LatestRecord("outside_of_token")
        asset = resolve_asset_id(at.core, name.asset)
        record = describe_latest_record(
            at.core, asset, name.partition, realm, with_refusals=body.with_refusals
        )
        if record.digest and not name.partition:
            versions = list_latest_versions(at.core, asset, name.partition, realm)
            record = replace(
                record, has_unfinished_build=any(has_unfinished_build(*each) for each in versions)
            )
        return replace(record, is_stored_list=True) if asset in lists and not record.excluded else record

    records = await run_generator_incrementally(at.service, _map_incrementally(describe, body.partitions))
    restores = await at.service.call(at.core.restore_state.read_restores)
    response = LatestRecordsResponse(records, realm, [(restore.backup, restore.at) for restore in restores])
    if body.with_relations:
        known = collect_known_relations(at.core, realm, is_in_scope)
        response = replace(response, known=await run_generator_incrementally(at.service, known))
    return build_json_response(response)


@routes.post("/relations", RelationsResponse)
async def find_relations(at: NodeContextParam, body: RelationsRequest) -> Response:
    """Look up where dbt models were built. Every worker sees the names and protections of all relations."""
    await at.authorize_assets()
    realm = body.realm or await at.service.call(get_default_environment, at.core)
    permitted = set[str]()
    if at.worker is not None and body.intent and body.inputs:
        await at.authorize_request(intent := parse_hex_id(body.intent, "intent"))
        permitted = await at.service.call(list_input_assets, at.core, intent)
    index = RelationIndex(at.core, realm)
    response = RelationsResponse()

    def describe(name: PartitionName) -> InputRelation | None:
        is_input = not body.realm and resolve_asset_id(at.core, name.asset) in permitted
        if not (is_input or at.is_asset_in_scope(name.asset, realm)):
            return None
        described = index.describe_input(name, with_permits=body.with_permits, with_gaps=body.with_gaps)
        return described and _add_current_writers(at, described, index.list_hashed_tables(name), realm)

    inputs = await run_generator_incrementally(at.service, _map_incrementally(describe, body.inputs))
    if body.outputs is not None:
        _require_request_size(body.outputs)
        response = await at.service.call(index.describe_outputs, body.outputs)
    roles = await run_generator_incrementally(at.service, _map_incrementally(index.find_role, body.defined))
    response.roles.update(zip(body.defined, roles, strict=True))
    if body.defined:
        response.column_classes.extend(await at.service.call(_list_column_classes, at.core))
        response = await at.service.call(index.add_project_history, response)
        response.hook_targets.update(await at.service.call(list_hook_targets, at.core, realm))
        response.overwritten.extend(
            await at.service.call(list_overwritten_assets, at.core, body.defined, realm)
        )
        response.unrecorded_views.update(await at.service.call(_find_abandoned_views, at, body, realm))
    if body.with_filtered_outputs:
        await at.authorize_request(intent := parse_hex_id(body.intent, "intent"))
        permits = await at.service.call(list_step_permits, at.core, intent)
        response.filtered_outputs.extend(list_filtered_outputs(permits))
    if body.retaining:
        _require_request_size(body.retaining)
        await at.authorize_request(intent := parse_hex_id(body.intent, "intent"))

        def add_unrecorded_builds(name: str) -> None:
            builds = describe_unrecorded_builds(at.core, intent, resolve_asset_id(at.core, name))
            if builds is None and not at.is_asset_in_scope(name, realm):
                return
            response.unrecorded[name] = replace(
                builds or UnrecordedBuilds({}, has_other_code=True, is_known=False),
                recorded=index.describe_retained_table(name),
                relations=index.list_asset_relations(name),
            )

        await run_generator_incrementally(
            at.service, _map_incrementally(add_unrecorded_builds, body.retaining)
        )
    targets = at.dependencies.config.production_targets
    if realm == PRODUCTION:
        response.production_targets.extend(targets)
    elif body.realm and body.outputs is not None:
        production = RelationIndex(at.core, PRODUCTION)
        response.production_relations.extend(await at.service.call(production.list_relations, targets))
    return build_json_response(replace(response, inputs=list(filter(None, inputs))))


def _add_current_writers(
    at: RequestContext, described: InputRelation, hashed: Sequence[RelationWrite], realm: str
) -> InputRelation:
    """Fill in the fields of an input that depend on the leases that steps hold now."""
    leases = at.dependencies.leases
    idle = [
        each for each in hashed if not leases.is_being_written(resolve_asset_id(at.core, each.asset), realm)
    ]
    is_written = bool(described.gaps) and leases.is_being_written(resolve_asset_id(at.core, described.asset))
    return replace(described, hashed_tables=idle, is_being_written=is_written)


def _find_abandoned_views(
    at: RequestContext, request: RelationsRequest, realm: str
) -> dict[str, list[Relation]]:
    """Return a project's unrecorded views, except those that another step is still building."""
    views = find_unrecorded_views(at.core, realm)
    abandoned: dict[str, list[Relation]] = {}
    for name in request.defined if views else ():
        asset = resolve_asset_id(at.core, name)
        if asset in views and (
            name in (request.outputs or ()) or not at.dependencies.leases.is_being_written(asset, realm)
        ):
            abandoned[name] = views[asset]
    return abandoned


def _list_column_classes(core: CoalitionCore) -> list[str]:
    from comity.node.coalition.ineffective_declarations import list_known_classes

    classes = set[str]()
    for coalition in core.coalitions.list_active_cores():
        for bundle in coalition.policies:
            classes |= list_known_classes(bundle.policy)
    return sorted(classes)


@routes.post("/model-lineage", list[ModelLineage])
async def exchange_model_lineage(at: NodeContextParam, body: ModelLineageRequest) -> Response:
    """Save and look up dbt models' column lineage, and save assets' descriptions and untraced writes."""
    await at.authorize_assets()
    _require_request_size(body.assets)
    _require_request_size(body.traced)
    _require_request_size(body.descriptions)
    _require_request_size([*body.untraced, *body.hook_targets])
    realm = await at.service.call(get_default_environment, at.core)
    hook_realm = realm
    if body.intent or body.untraced:
        await at.authorize_request(intent := parse_hex_id(body.intent, "intent"))
        hook_realm = await at.service.call(find_step_environment, at.core, intent)
        for name, build in body.untraced.items():
            await at.service.call(save_untraced_build, at.core, intent, name, build)
    if body.hook_targets:
        await at.service.call(save_hook_targets, at.core, hook_realm, body.hook_targets)

    def save(entry: ModelLineage | AssetDescription) -> None:
        is_valid = entry.asset.isprintable() and len(entry.asset) <= NAME_BYTES_MAX
        if is_valid and at.is_asset_in_scope(entry.asset, realm):
            if isinstance(entry, ModelLineage):
                save_model_lineage(at.core, entry)
            else:
                save_description(at.core, entry)

    def find(asset: str) -> ModelLineage | None:
        is_in_scope = asset.isprintable() and at.is_asset_in_scope(asset)
        return find_model_lineage(at.core, asset) if is_in_scope else None

    entries: list[ModelLineage | AssetDescription] = [*body.traced, *body.descriptions]
    if entries and body.realm in ("", realm):
        await run_generator_incrementally(at.service, _map_incrementally(save, entries))
    found = await run_generator_incrementally(at.service, _map_incrementally(find, body.assets))
    return build_json_response(list(filter(None, found)))


@routes.post("/adoption-plans", list[AdoptionPlan])
async def plan_adoptions(at: NodeContextParam, body: AdoptionPlanRequest) -> Response:
    """Decide for some partitions whether their records are current, and whether their data can be adopted."""
    if at.worker is not None:
        # A plan depends on the records of upstream assets, which may be outside a worker's scope.
        raise RequestRefusedError("outside_of_token", "Run `comity adopt` on the node's machine.")
    realm = await at.service.call(predict_environment, at.core, body.credential, "")
    planner = await at.service.call(AdoptionPlanner, at.core, at.dependencies.home, body.graph, realm)
    plans = _map_incrementally(planner.plan_adoption, body.candidates)
    return build_json_response(await run_generator_incrementally(at.service, plans))
