"""The API routes that pipeline steps and stores call.

They cover intents, audit mode, reads, starts, results, checks, copies, and partner assets.
"""

from __future__ import annotations

import contextlib
from dataclasses import replace
from functools import partial
from http import HTTPStatus
from itertools import pairwise
from typing import Annotated, Final, Literal

import msgspec
import structlog
import trio
from starlette.requests import Request
from starlette.responses import Response

from comity.libraries.sql_tracing.dbt_declaration_schemas import DbtDeclarationsRequest
from comity.node.access_checks.output_refusals import OutputRefusals
from comity.node.access_checks.sending import (
    check_step_start,
    predict_inspection_refusal,
    require_exports_sendable,
)
from comity.node.api import step_requests as api_steps
from comity.node.api.context import (
    NodeContextParam,
    RecordId,
    RequestContext,
    Tier,
    build_json_response,
    create_role_routes,
    parse_record_id,
    run_generator_incrementally,
)
from comity.node.api.partner_shares import list_partner_assets
from comity.node.api.withdrawal_period_expiry import expire_withdrawal_periods
from comity.node.client.column_schemas import (
    ColumnClassesRequest,
    ColumnClassesResponse,
    ComparedColumns,
    ContactColumns,
)
from comity.node.client.command_schemas import ExplainResponse, PartnerAsset
from comity.node.client.export_schemas import DirectWriteRequest, DirectWriteResponse, ReturnedColumns
from comity.node.client.governance_schemas import (
    DeletionRequest,
    DeletionResponse,
    GovernedAssetsResponse,
    OutOfDateVersion,
    ReleaseRequest,
    ReleaseResponse,
    RetainedVersions,
)
from comity.node.client.list_filters import REMAINING_COUNT_HEADER, REMAINING_COUNT_MAX
from comity.node.client.permit_values import PermitValues, PermitValuesRequest
from comity.node.client.problems import RequestRefusedError, format_clause, parse_hex_id
from comity.node.client.source_schemas import SourceLookupRequest, SourceLookupResponse
from comity.node.client.step_schemas import (
    FOLLOWING_STARTS_MAX,
    CheckRequest,
    CheckResponse,
    CodedReason,
    DiscardRequest,
    DiscardResponse,
    FailureRequest,
    FailureResponse,
    GovernanceSummary,
    MaterializationRequest,
    MaterializationResponse,
    PublicationRequest,
    ReadRequest,
    ReadResponse,
    RefusalRequest,
    RefusalResponse,
    StartRequest,
    StartResponse,
    StepRequest,
    StepResponse,
    TableReadRequest,
    TableReadResponse,
    UnknownRecordsRequest,
)
from comity.node.derived_state import published_assets
from comity.node.derived_state.asset_column_classes import find_column_classes
from comity.node.derived_state.assets import resolve_asset_id
from comity.node.derived_state.compared_columns import collect_columns_to_compare
from comity.node.derived_state.direct_writes import find_exposed_personal_data
from comity.node.derived_state.record_gaps import remember_view
from comity.node.derived_state.renamed_shares import list_missing_own_entries
from comity.node.derived_state.shares import list_sharing_coalitions
from comity.node.derived_state.source_lookup import find_recorded_sources
from comity.node.derived_state.table_reads import find_undeclared_assets
from comity.node.derived_state.unclassified_assets import check_new_version_classified, is_any_policy_closed
from comity.node.intents.deciding.explanations import add_candidate_input_partitions, explain_step
from comity.node.intents.deciding.export_checks import (
    block_ungoverned_exports,
    iter_open_export_warnings,
    list_possible_exports,
)
from comity.node.intents.deciding.lists_from_tests import block_lists_from_tests
from comity.node.intents.deciding.returned_column_tracking import (
    record_downstream_readers,
    record_returned_columns,
)
from comity.node.intents.drafting.coalition_drafts import is_step_in_audit_mode, split_audit_mode_request
from comity.node.intents.drafting.credentials_and_tickets import predict_environment
from comity.node.intents.execution import (
    copies,
    materializations,
    out_of_date_versions,
    partition_stops,
    permit_values,
    reported_refusals,
    sealing_keys,
    shares,
    verifications,
    withdrawal_periods,
)
from comity.node.intents.execution.input_evidence import require_reliable_inputs
from comity.node.intents.execution.inspection_results import remember_failed_starts
from comity.node.intents.execution.list_indexes import require_list_within_limit
from comity.node.intents.execution.list_uses import check_suspect_inputs, track_new_versions
from comity.node.intents.execution.missed_list_updates import note_failed_list_sources, note_refused_lists
from comity.node.intents.execution.person_indexing import build_person_terms
from comity.node.intents.execution.reads import list_unknown_records
from comity.node.intents.execution.relation_builds import remember_build
from comity.node.intents.execution.stop_list import note_refused_outputs, note_stopped_step
from comity.node.intents.execution.stop_observations import record_stop
from comity.node.intents.execution.unrecorded_writes import (
    remember_overwritten_outputs,
    track_unrecorded_writes,
)
from comity.node.intents.runs.audit_mode_counting import (
    record_likely_personal_columns,
    record_predicted_refusal,
)
from comity.node.intents.runs.predicted_starts import predict_start
from comity.node.maintenance.audit_mode_signing import sync_audit_mode
from comity.node.node_dir.subject_indexes import require_index_uploaded
from comity.node.notify import lineage_outbox
from comity.node.views import node_state
from comity.node.views.expiry_warnings import list_expiry_warnings
from comity.protocol.bodies.governance import Policy
from comity.protocol.errors import StoreError

AUDIT_MODE_PREPARE_TIMEOUT_S: Final = 1.0
"""How long a step in audit mode waits for partners to report the latest versions of its inputs."""

log = structlog.get_logger("comity.node.api")
routes = create_role_routes("bridge")


@routes.post("/steps", StepResponse)
async def submit_step(at: NodeContextParam, body: StepRequest, http_request: Request) -> Response:
    """Submit a step's intent, or return the matching existing intent. The body must include `unloaded`."""
    note_stop = partial(note_stopped_step, at.core, "check", body.run, body.step)
    note_lists = partial(note_refused_lists, at.core, at.dependencies.home, body)
    assets = list[str]()
    try:
        # A worker can't add entries about the assets outside its scope.
        await at.authorize_request(body)
        assets = [output.asset for output in body.outputs]
        _require_current_client(await http_request.body())
        response = await _decide_step(at, body)
    except RequestRefusedError as exc:
        # A client repeats its request after a server error.
        if exc.status < HTTPStatus.INTERNAL_SERVER_ERROR:
            await at.service.call(note_stop, assets, [exc.code])
            if assets:
                await at.service.call(note_lists)
        raise
    if response.left_out or response.outcome in ("refuse", "defer", "held"):
        await at.service.call(note_lists, response)
    if response.outcome == "refuse" and not response.intent:
        await at.service.call(note_stop, assets, [cause.code for cause in response.causes])
    elif response.left_out:
        await at.service.call(note_refused_outputs, at.core, response)
    return build_json_response(response)


def _require_current_client(body: bytes) -> None:
    """Refuse a step from before 0.8.0, which would skip checks that the node relies on. Later steps send `unloaded`."""
    if "unloaded" in msgspec.json.decode(body, type=dict[str, msgspec.Raw]):
        return
    raise RequestRefusedError(
        "form_invalid",
        "The step's request has no `unloaded` field, so it comes from a version of Comity before 0.8.0.",
        422,
        'Upgrade Comity in the step\'s environment. If you build the request yourself, add `"unloaded": []`.',
    )


async def _decide_step(at: RequestContext, body: StepRequest) -> StepResponse:
    if body.follows:
        await at.authorize_request(parse_hex_id(body.follows, "follows"))

    config = at.dependencies.config
    predicted: list[tuple[CodedReason, list[str]]] = []

    def run_pre_submit_checks() -> tuple[bool, list[str], list[CodedReason]]:
        sync_audit_mode(at.core)
        is_audit_mode = is_step_in_audit_mode(at.core, body)
        warnings, causes = at.project_rules.check_step(at.core, body, is_audit_mode=is_audit_mode)
        typo_warnings, typos = at.project_rules.check_output_names(at.core, body)
        warnings += typo_warnings
        list_causes = check_suspect_inputs(at.core, at.dependencies.home, body)
        test_causes = block_lists_from_tests(at.core, body)
        if is_audit_mode:
            warnings = [*warnings, *(cause.message for cause in (*list_causes, *typos))]
            outputs = sorted({output.asset for output in body.outputs})
            predicted.extend((cause, outputs) for cause in (*causes, *list_causes))
            predicted.extend((cause, [str(cause.parameters["asset"])]) for cause in (*typos, *test_causes))
        causes = [] if is_audit_mode else [*causes, *typos, *list_causes, *test_causes]
        if body.follows:
            return is_audit_mode, warnings, causes
        record_downstream_readers(at.core, body)
        warnings += iter_open_export_warnings(at.core, body)
        return (
            is_audit_mode,
            warnings,
            causes if is_audit_mode or causes else block_ungoverned_exports(at.core, body),
        )

    is_audit_mode, warnings, causes = await at.service.call(run_pre_submit_checks)
    body = replace(body, policies=[])
    if causes:
        assets = sorted({output.asset for output in body.outputs})
        cause = causes[0]
        refusal_report = RefusalRequest(body.run, body.step, assets, f"Comity: {cause.message}", [cause.code])
        await at.service.call(
            reported_refusals.remember_refusal_in_coalitions,
            at.core,
            refusal_report,
            at.compute_first_sent_time(),
        )
        response = StepResponse(intent="", outcome="refuse", causes=causes)
    elif is_audit_mode:
        response = await _evaluate_in_audit_mode(at, body)
        for cause, assets in predicted:
            prediction = RefusalRequest(body.run, body.step, assets, cause.message, [cause.code])
            await at.service.call(record_predicted_refusal, at.core, prediction)
        if body.inputs:
            realm = await at.service.call(predict_environment, at.core, body.credential, body.ticket)
            if refusal := await at.service.call(predict_inspection_refusal, at.core, body, realm):
                await at.service.call(record_predicted_refusal, at.core, refusal)
    else:
        response = await api_steps.submit_and_wait(at.service, config, body, at.workload_name)
        if response.outcome == "ungoverned" and body.inputs:
            realm = await at.service.call(predict_environment, at.core, body.credential, body.ticket)
            await at.service.call(require_exports_sendable, at.core, at.dependencies.home, body, realm)
        warnings += await at.service.call(list_expiry_warnings, at.core, response.intent, at.worker)
    if at.retry_age_s is None:
        warnings = at.project_rules.filter_new_warnings(body, warnings)
    unchecked = at.dependencies.sharing.served_assets.list_unchecked_assets(at.service, at.worker, body.run)
    return replace(response, warnings=warnings, lists_served_assets=bool(unchecked))


async def _evaluate_in_audit_mode(at: RequestContext, step_request: StepRequest) -> StepResponse:
    """Record how a step in audit mode would have been decided, and let it run unchanged regardless of the outcome."""
    core = at.core
    filtered: list[str] = []
    lists: list[str] = []
    try:
        with trio.move_on_after(AUDIT_MODE_PREPARE_TIMEOUT_S):
            await api_steps.prefetch_step_inputs(at.service, step_request)
        defaults = await at.service.call(
            api_steps.get_step_defaults, core, at.dependencies.config, at.workload_name
        )
        for coalition, coalition_step in (
            await at.service.call(split_audit_mode_request, core, step_request, defaults)
        ).items():
            record_outcome = at.with_core(coalition).audit_mode_counter.record_step
            await at.service.call(
                record_outcome, coalition, coalition_step, defaults, at.service.get_reachable_members()
            )
        # The step's results already include the reason why no intent can be drafted.
        with contextlib.suppress(RequestRefusedError):
            filtered, lists = await at.service.call(
                predict_start, core, at.dependencies.home, step_request, defaults
            )
    except StoreError:
        raise
    except Exception as exc:  # noqa: BLE001  # no error may stop a step that is only in audit mode
        log.warning("observation_failed", step=step_request.step, detail=str(exc))
    exports = await at.service.call(list_possible_exports, core, step_request)
    is_closed = await at.service.call(is_any_policy_closed, core)
    return StepResponse(
        intent="",
        outcome="ungoverned",
        governed_inputs=[],
        in_audit_mode=True,
        exports=exports,
        is_closed=is_closed,
        filtered_assets=filtered,
        filter_lists=lists,
    )


@routes.get("/steps/{intent}", StepResponse)
async def get_step_status(
    at: NodeContextParam, intent: RecordId, wait_s: Annotated[float, msgspec.Meta(ge=0, le=600)] = 0.0
) -> Response:
    """Get the status of an intent."""
    await at.authorize_request(parse_record_id(intent))
    wait_s = min(wait_s, at.dependencies.config.wait_max_s)
    response = await api_steps.wait_for_decision(at.service, parse_record_id(intent), wait_s)
    if response.outcome in ("execute", "restrict"):
        await at.service.call(note_refused_outputs, at.core, response)
        # The approvals and reviews that the step relies on are known only once it is permitted.
        response = replace(
            response,
            warnings=await at.service.call(list_expiry_warnings, at.core, response.intent, at.worker),
        )
    return build_json_response(response)


@routes.get("/steps/{intent}/columns", ComparedColumns)
async def get_compared_columns(at: NodeContextParam, intent: RecordId) -> Response:
    """Get the classified columns of a permitted step's inputs."""
    await at.authorize_request(parse_record_id(intent))
    return await at.call_and_respond(collect_columns_to_compare, at.core, parse_record_id(intent))


@routes.post("/contact-columns", ContactColumns)
async def report_contact_columns(at: NodeContextParam, body: ContactColumns) -> Response:
    """Report which columns of an output in audit mode appear to contain personal data."""
    await at.authorize_assets(body.asset)
    return await at.call_and_respond(record_likely_personal_columns, at.core, body)


@routes.post("/predicted-refusals", RefusalResponse)
async def report_predicted_refusal(at: NodeContextParam, body: RefusalRequest) -> Response:
    """Report why a step in audit mode would refuse its own output if the policy were enforced."""
    await at.authorize_request(body)
    return await at.call_and_respond(record_predicted_refusal, at.core, body)


@routes.post("/returned-columns", ReturnedColumns)
async def report_returned_columns(at: NodeContextParam, body: ReturnedColumns) -> Response:
    """Report the columns that a step returned for an export."""
    await at.authorize_assets(body.asset)
    return await at.call_and_respond(record_returned_columns, at.core, body)


@routes.post("/direct-writes", DirectWriteResponse)
async def check_direct_write(at: NodeContextParam, body: DirectWriteRequest) -> Response:
    """Look up the personal data that an asset without its own policy entry could write or upload directly."""
    await at.authorize_assets(body.asset)
    return await at.call_and_respond(find_exposed_personal_data, at.core, body)


@routes.post("/column-classes", ColumnClassesResponse)
async def look_up_column_classes(at: NodeContextParam, body: ColumnClassesRequest) -> Response:
    """Look up the classes of an asset's columns."""
    await at.authorize_assets(body.asset)
    return await at.call_and_respond(find_column_classes, at.core, body)


@routes.post("/dbt-declarations", list[str])
async def check_dbt_declarations(at: NodeContextParam, body: DbtDeclarationsRequest) -> Response:
    """Warn, once per run, about dbt class declarations and policy entries that have no effect."""
    from comity.node.coalition.ineffective_declarations import DeclarationChecker, format_run_warnings

    def read_policies_and_recorded_sources() -> tuple[list[Policy], list[str]]:
        cores = sorted(at.core.coalitions.list_active_cores(), key=lambda core: not core.is_sole_member)
        sources = (resolve_asset_id(at.core, table.asset) for table in body.tables if table.is_source)
        # A source has versions if a script or another code location loads it under the policy.
        recorded = [
            asset
            for asset in sources
            if any(core.store.list_versions(core.coalition, asset, 0, 1) for core in cores)
        ]
        return [bundle.policy for core in cores for bundle in core.policies], recorded

    policies, recorded = await at.service.call(read_policies_and_recorded_sources)
    member = at.dependencies.config.member
    others = [*body.other_assets, *recorded]
    # Compare outside the worker thread, because votes wait for that thread.
    warnings = await trio.to_thread.run_sync(
        lambda: format_run_warnings(
            [DeclarationChecker(policy, body.tables, member, others) for policy in policies]
        )
    )
    return build_json_response(at.project_rules.filter_run_warnings(body.run, warnings))


@routes.post("/reads", ReadResponse)
async def verify_input_read(at: NodeContextParam, body: ReadRequest) -> Response:
    """Check whether an input's bytes may be used."""
    await at.authorize_request(body)
    return build_json_response(await api_steps.handle_read_request(at.service, body))


@routes.post("/table-reads", TableReadResponse)
async def check_undeclared_table_read(at: NodeContextParam, body: TableReadRequest) -> Response:
    """Find the governed assets stored in a table that a step reads without declaring it."""
    return await at.call_and_respond(find_undeclared_assets, at.core, body)


@routes.post("/export-sources", SourceLookupResponse)
async def look_up_export_source(at: NodeContextParam, body: SourceLookupRequest) -> Response:
    """Find the recorded assets that the source of an export may contain."""
    return await at.call_and_respond(find_recorded_sources, at.core, body)


@routes.post("/unknown-records", list[str])
async def find_unknown_records(at: NodeContextParam, body: UnknownRecordsRequest) -> Response:
    """List the given record IDs that the node doesn't store, such as those lost in a restore."""
    return await at.call_and_respond(list_unknown_records, at.core, body)


@routes.post("/starts", StartResponse)
async def start_output(at: NodeContextParam, body: StartRequest) -> Response:
    """Start work on an output."""

    def check_inputs_and_start(request: StartRequest) -> StartResponse:
        at.require_authorized(request)
        intent = parse_hex_id(request.intent, "intent")
        refusals = OutputRefusals(can_stop_outputs=request.can_stop_outputs)
        warnings = (
            require_reliable_inputs(at.core, intent, request.inputs, refusals) if request.inputs else []
        )
        conditional = check_step_start(at.core, at.dependencies.home, request, refusals)
        refusals.require_remaining_output(at.core, intent)
        response = sealing_keys.record_start_and_issue_key(at.core, at.dependencies.home, request, since)
        return replace(
            response,
            warnings=warnings,
            refused_if_retained=conditional.if_retained,
            refused_if_changed=conditional.if_changed,
            refused_if_built=conditional.if_built,
            refused_outputs=refusals.causes,
            people=build_person_terms(
                at.core, at.dependencies.home, intent, resolve_asset_id(at.core, request.asset)
            ),
        )

    since = at.compute_first_sent_time()
    responses = [await at.service.call(check_inputs_and_start, body)]
    with contextlib.suppress(RequestRefusedError):
        for previous, request in pairwise([body, *body.following[:FOLLOWING_STARTS_MAX]]):
            if len(responses[-1].also) < len(previous.also):
                break
            # Each asset has its own call, so that votes don't wait for all of them.
            responses.append(await at.service.call(check_inputs_and_start, request))
    return build_json_response(replace(responses[0], following=responses[1:]))


@routes.post("/actuations", MaterializationResponse)
async def record_materialization(at: NodeContextParam, body: MaterializationRequest) -> Response:
    """Record a materialized output."""
    await at.authorize_request(body)
    home = at.dependencies.home
    sharing = at.dependencies.sharing
    asset = await at.service.call(resolve_asset_id, at.core, body.asset)

    def is_shared() -> bool:
        return any(asset in service.core.shares for service in at.service.list_all_services())

    def record_and_share_versions() -> MaterializationResponse:
        for output in (body, *body.also):
            if output.subjects:
                salts = withdrawal_periods.list_index_salts(at.core, home, output.start, output.partition)
                require_index_uploaded(home, output.subjects, salts)
        with track_unrecorded_writes(at.core, body):
            for output in (body, *body.also):
                require_list_within_limit(at.core, home, output)
            response = materializations.record_materialization(
                at.core,
                body,
                is_retry=at.retry_age_s is not None,
                workload=at.workload,
                files=sharing.files if is_shared() else None,
            )
        # One transaction syncs the disk once, however many partitions were recorded.
        with at.core.coalitions.node_state.open_batch(durable=True):
            # Do this even without an OpenLineage endpoint, because an input that is ever reported without its location
            # remains a separate dataset.
            lineage_outbox.save_dataset_locations(at.core, body, response)
            for output, recorded in zip((body, *body.also), (response, *response.also), strict=False):
                if output.view_sources is not None:
                    remember_view(at.core, bytes.fromhex(recorded.actuation), output.view_sources)
                if output.build is not None:
                    remember_build(at.core, home, bytes.fromhex(recorded.actuation), output.build)
        response = replace(
            response, warnings=check_new_version_classified(at.core, asset, bytes.fromhex(response.actuation))
        )
        versions = [bytes.fromhex(version.actuation) for version in (response, *response.also)]
        response.warnings.extend(track_new_versions(at.core, home, versions))
        if not is_shared():
            return response
        response.warnings.extend(list_missing_own_entries(at.core, asset))
        try:
            for core in list_sharing_coalitions(at.core, asset):
                coalition_home = at.with_core(core).dependencies.home
                shares.save_partitioning(core, coalition_home, versions[0], body.partitioning)
                partition_stops.complete_resumptions(core, coalition_home, sharing.files, asset, versions)
            return replace(response, not_shared=shares.offer_new_versions(at.core, sharing.files, versions))
        except RequestRefusedError as refusal:
            # The versions are already recorded, so the step must not fail. The node rechecks them automatically.
            cause = CodedReason(refusal.code, message=format_clause(refusal.message))
            return replace(response, not_shared=[cause])

    response = await at.call_and_respond(record_and_share_versions)
    if is_shared():
        partitions = [output.partition for output in (body, *body.also)]
        await at.service.run_and_log_errors(
            "this node", partial(sharing.reconcile_partitions, at.service, asset, partitions)
        )
    if body.subjects and not body.partition:
        # The version may be a filter list whose withdrawal period is 0.
        await expire_withdrawal_periods(at.service, home)
    return response


@routes.post("/failures", FailureResponse)
async def report_step_failure(at: NodeContextParam, body: FailureRequest) -> Response:
    """Report that a permitted step failed or was blocked. The node signs the report."""
    await at.authorize_request(body)
    # A node that sends no events has always accepted a report whose ID is malformed.
    with contextlib.suppress(RequestRefusedError):
        intent = parse_hex_id(body.intent, "intent")
        await at.service.call(remember_overwritten_outputs, at.core, intent, body.overwritten)
        await at.service.call(remember_failed_starts, at.core, intent)
        failed = await at.service.call(record_stop, at.core, intent, body)
        await at.service.call(note_failed_list_sources, at.core, at.dependencies.home, failed)
    if not at.dependencies.config.openlineage_url:
        return build_json_response(FailureResponse(0))
    return await at.call_and_respond(lineage_outbox.record_step_failure, at.core, body)


@routes.post("/discards", DiscardResponse)
async def record_discarded_result(at: NodeContextParam, body: DiscardRequest) -> Response:
    """Record a staged result that was discarded instead of committed."""
    await at.authorize_request(body)
    return await at.call_and_respond(
        materializations.record_discard, at.core, body, is_retry=at.retry_age_s is not None
    )


@routes.post("/refusals", RefusalResponse)
async def report_step_refusal(at: NodeContextParam, body: RefusalRequest) -> Response:
    """Report why the pipeline integration refused a step."""
    await at.authorize_request(body)
    return await at.call_and_respond(
        reported_refusals.remember_refusal_in_coalitions, at.core, body, at.compute_first_sent_time()
    )


@routes.post("/publications", GovernanceSummary)
async def record_publication(at: NodeContextParam, body: PublicationRequest) -> Response:
    """Record that a version is being copied to partners."""
    await at.authorize_request(body)
    return await at.call_and_respond(
        copies.update_wildcard_copy, at.core, at.dependencies.home, parse_record_id(body.actuation), body
    )


@routes.post("/releases", ReleaseResponse)
async def check_release(at: NodeContextParam, body: ReleaseRequest) -> Response:
    """Check whether a member may receive a copy of a version."""
    await at.authorize_request(body)
    return await at.call_and_respond(copies.authorize_copy, at.core, parse_record_id(body.actuation), body)


@routes.get("/kept-results", list[RetainedVersions])
async def list_retained_versions(at: NodeContextParam) -> Response:
    """List the versions that stores must retain for per-version approval. Workers see only their own assets."""
    results = await run_generator_incrementally(at.service, copies.iter_versions_to_retain(at.core))
    return build_json_response(
        [retained for retained in results if at.worker is None or at.worker.covers(retained.asset)]
    )


@routes.get("/out-of-date", list[OutOfDateVersion])
async def list_out_of_date_versions(
    at: NodeContextParam, place: Literal["exchange", "store"] = "store", after: str = ""
) -> Response:
    """List your organization's out-of-date versions, starting after an ID. Workers see only their own assets."""
    while page := await run_generator_incrementally(
        at.service, out_of_date_versions.compute_out_of_date_page(at.core, place, after)
    ):
        if covered := [version for version in page if at.worker is None or at.worker.covers(version.asset)]:
            return build_json_response(covered)
        after = page[-1].actuation
    return build_json_response([])


@routes.post("/deletions", DeletionResponse)
async def record_version_deletion(at: NodeContextParam, body: DeletionRequest) -> Response:
    """Record that a store has deleted all files of an out-of-date version."""
    if at.worker is not None and body.place == "store":
        raise RequestRefusedError(
            "outside_of_token", "Only the operator can confirm that your organization's files were deleted."
        )
    await at.authorize_request(body)
    if body.place == "store":
        at.dependencies.runners.delete_extracts()
    return await at.call_and_respond(out_of_date_versions.record_deletion, at.core, body)


@routes.post("/explanations", ExplainResponse)
async def predict_step_decision(
    at: NodeContextParam, body: StepRequest, tier: Tier | None = None, *, in_audit_mode: bool = False
) -> Response:
    """Predict the decision on a step without submitting it."""
    await at.authorize_request(body)
    await api_steps.prefetch_step_inputs(at.service, add_candidate_input_partitions(body))
    reachable = at.service.get_reachable_members()

    def build_explanation() -> ExplainResponse:
        defaults = api_steps.get_step_defaults(at.core, at.dependencies.config, at.workload_name)
        return explain_step(
            at.core,
            body,
            defaults,
            reachable,
            tier,
            assume_missing_inputs=in_audit_mode,
            in_audit_mode=in_audit_mode,
        )

    return await at.call_and_respond(build_explanation)


@routes.get("/governed-assets", GovernedAssetsResponse)
async def list_governed_assets(at: NodeContextParam) -> Response:
    """List the assets covered by a signed policy and those in audit mode. Audit mode changes are signed first."""
    await at.service.call(sync_audit_mode, at.core)
    return await at.call_and_respond(node_state.build_governed_assets_response, at.core)


@routes.get("/partner-assets", list[PartnerAsset])
async def get_partner_assets(
    at: NodeContextParam, *, out_of_date: bool = False, complete: bool = False
) -> Response:
    """List the assets that partners publish or share. `out_of_date` and `complete` include unreadable versions."""
    response = build_json_response(await list_partner_assets(at, out_of_date=out_of_date, complete=complete))
    if omitted_count := await at.service.call(published_assets.count_omitted_partner_versions, at.core):
        response.headers[REMAINING_COUNT_HEADER] = str(min(omitted_count, REMAINING_COUNT_MAX + 1))
    return response


@routes.post("/checks", CheckResponse)
async def record_check_result(at: NodeContextParam, body: CheckRequest) -> Response:
    """Record the result of a check on a version."""
    await at.authorize_request(body)
    return await at.call_and_respond(
        lambda: verifications.record_check_in_coalitions(at.core, body, at.compute_first_sent_time())
    )


@routes.post("/values", PermitValues)
async def get_obligation_keys_and_lists(at: NodeContextParam, body: PermitValuesRequest) -> Response:
    """Get the keys and lists that a permit's obligations require."""
    intent = parse_hex_id(body.intent, "intent")
    home = at.dependencies.home

    def find_lists() -> list[permit_values.RequiredList]:
        at.require_authorized(intent)
        return permit_values.find_required_lists(at.core, home, intent)

    def check_and_build(loaded: permit_values.LoadedLists) -> PermitValues:
        at.require_authorized(intent)
        return permit_values.build_permit_values(at.core, home, intent, loaded)

    # Votes wait for the worker thread, so another thread loads the lists. The access checks come after that.
    loaded: permit_values.LoadedLists = {}
    if required := await at.service.call(find_lists):
        loaded = await trio.to_thread.run_sync(permit_values.load_required_lists, home, required)
    return await at.call_and_respond(check_and_build, loaded)
