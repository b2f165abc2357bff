"""The routes for steps and stores: intents, audit mode, reads, starts, results, checks, copies, partners' assets."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import Annotated, Final, Literal

import msgspec
import structlog
import trio
from starlette.responses import Response

from comity.node.api import step_requests as api_steps
from comity.node.api.context import (
    NodeContextParam,
    RecordId,
    RequestContext,
    Tier,
    id_of,
    in_turns,
    json_answer,
    routes_for,
)
from comity.node.api.partner_shares import list_partner_assets
from comity.node.api.withdrawal_period_expiry import end_periods_within
from comity.node.client.column_schemas import ComparedColumns, ContactColumns
from comity.node.client.export_schemas import ReturnedColumns
from comity.node.client.governance_schemas import (
    DeletionRequest,
    DeletionResponse,
    GovernedAssetsResponse,
    OutOfDateVersion,
    ReleaseRequest,
    ReleaseResponse,
    RetainedVersions,
)
from comity.node.client.list_filters import LEFT_OUT, LEFT_OUT_MAX
from comity.node.client.permit_values import PermitValues, PermitValuesRequest
from comity.node.client.problems import RequestRefusedError, format_clause, id_in_form
from comity.node.client.step_schemas import (
    CheckRequest,
    CheckResponse,
    CodedReason,
    DiscardRequest,
    DiscardResponse,
    ExplainResponse,
    FailureRequest,
    FailureResponse,
    GovernanceSummary,
    MaterializationRequest,
    MaterializationResponse,
    PartnerAsset,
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
)
from comity.node.derived_state import published_assets
from comity.node.derived_state.assets import asset_id
from comity.node.derived_state.compared_columns import compared_columns
from comity.node.derived_state.shares import sharing_coalitions
from comity.node.derived_state.table_reads import undeclared_assets
from comity.node.derived_state.unclassified_assets import check_new_version
from comity.node.intents.deciding.explanations import explain_step, with_possible_inputs
from comity.node.intents.deciding.export_checks import exports_among, open_exports, stop_unmatched
from comity.node.intents.deciding.returned_column_tracking import note_returned, track_readers
from comity.node.intents.drafting.coalition_drafts import audit_mode_shares, is_step_in_audit_mode
from comity.node.intents.execution import (
    copies,
    materializations,
    out_of_date_versions,
    reported_refusals,
    sealing_keys,
    shares,
    verifications,
    withdrawal_periods,
)
from comity.node.intents.execution.permit_values import values_of
from comity.node.intents.runs.audit_mode_counting import note_contact_columns
from comity.node.maintenance.audit_mode_signing import follow_audit_mode
from comity.node.node_dir.subject_indexes import require_kept
from comity.node.notify import lineage_outbox
from comity.node.views import node_state
from comity.node.views.expiry_warnings import ending_warnings
from comity.protocol.errors import StoreError

PREPARE_S: Final = 1.0
"""How long partners are asked for the newest versions of the inputs of an observed step. The step waits meanwhile."""

log = structlog.get_logger("comity.node.api")
routes = routes_for("bridge")


@routes.post("/steps", StepResponse)
async def submit(at: NodeContextParam, form: StepRequest) -> Response:
    """Submit a step's intent, or return the matching existing intent."""
    await at.admit(form)
    if form.follows:
        await at.admit(id_in_form(form.follows, "follows"))

    config = at.surroundings.config

    def checked() -> tuple[bool, list[str], list[CodedReason]]:
        follow_audit_mode(at.core)
        is_observed = is_step_in_audit_mode(at.core, form)
        is_strict = config.require_published_rules and not is_observed
        warnings, causes = at.project_rules.check(at.core, form, is_strict=is_strict)
        if form.follows:
            return is_observed, warnings, causes
        track_readers(at.core, form)
        warnings += open_exports(at.core, form)
        return is_observed, warnings, causes if is_observed or causes else stop_unmatched(at.core, form)

    is_observed, warnings, causes = await at.service.call(checked)
    form = replace(form, policies=[])
    if causes:
        assets, cause = sorted({output.asset for output in form.outputs}), causes[0]
        refused = RefusalRequest(form.run, form.step, assets, f"Comity: {cause.message}", [cause.code])
        await at.service.call(reported_refusals.note_everywhere, at.core, refused, at.sent_since())
        answer = StepResponse(intent="", outcome="refuse", causes=causes)
    elif is_observed:
        answer = await _observe(at, form)
    else:
        answer = await api_steps.submit(at.service, config, form)
        warnings += await at.service.call(ending_warnings, at.core, answer.intent, at.worker)
    if at.repeats_s is None:
        warnings = at.project_rules.untold(form, warnings)
    return json_answer(replace(answer, warnings=warnings))


async def _observe(at: RequestContext, form: StepRequest) -> StepResponse:
    """Note how a step would have been decided, and let it run as before, whatever the outcome is."""
    core = at.core
    try:
        with trio.move_on_after(PREPARE_S):
            await api_steps.prepare(at.service, form)
        defaults = await at.service.call(api_steps.defaults_of, core, at.surroundings.config)
        for coalition, share in (await at.service.call(audit_mode_shares, core, form, defaults)).items():
            note = at.of(coalition).observer.note
            await at.service.call(note, coalition, share, defaults, at.service.reachable())
    except StoreError:
        raise
    except Exception as exc:  # noqa: BLE001  # whatever is wrong here must not stop a step that nobody governs yet
        log.warning("observation_failed", step=form.step, detail=str(exc))
    exports = await at.service.call(exports_among, core, form)
    return StepResponse(
        intent="", outcome="ungoverned", governed_inputs=[], in_audit_mode=True, exports=exports
    )


@routes.get("/steps/{intent}", StepResponse)
async def step(
    at: NodeContextParam, intent: RecordId, wait_s: Annotated[float, msgspec.Meta(ge=0, le=600)] = 0.0
) -> Response:
    """Get the status of an intent."""
    await at.admit(id_of(intent))
    wait_s = min(wait_s, at.surroundings.config.wait_max_s)
    answer = await api_steps.wait(at.service, id_of(intent), wait_s)
    if answer.outcome in ("execute", "restrict"):
        # Only now is it known which approvals and reviews the step relies on.
        answer = replace(
            answer, warnings=await at.service.call(ending_warnings, at.core, answer.intent, at.worker)
        )
    return json_answer(answer)


@routes.get("/steps/{intent}/columns", ComparedColumns)
async def columns(at: NodeContextParam, intent: RecordId) -> Response:
    """Get the classified columns of a permitted step's inputs."""
    await at.admit(id_of(intent))
    return await at.answer(compared_columns, at.core, id_of(intent))


@routes.post("/contact-columns", ContactColumns)
async def contact_columns(at: NodeContextParam, form: ContactColumns) -> Response:
    """Report which columns of an output in audit mode appear to contain personal data."""
    # A worker's token must cover the asset, as for a refusal.
    await at.admit(RefusalRequest("", "", [form.asset], ""))
    return await at.answer(note_contact_columns, at.core, form)


@routes.post("/returned-columns", ReturnedColumns)
async def returned_columns(at: NodeContextParam, form: ReturnedColumns) -> Response:
    """Report the columns that a step returned for an export."""
    await at.admit(RefusalRequest("", "", [form.asset], ""))
    return await at.answer(note_returned, at.core, form)


@routes.post("/reads", ReadResponse)
async def read(at: NodeContextParam, form: ReadRequest) -> Response:
    """Check whether an input's bytes may be used."""
    await at.admit(form)
    return json_answer(await api_steps.read(at.service, form))


@routes.post("/table-reads", TableReadResponse)
async def table_read(at: NodeContextParam, form: TableReadRequest) -> Response:
    """Find the governed assets stored in a table that a step reads without declaring it."""
    return await at.answer(undeclared_assets, at.core, form)


@routes.post("/starts", StartResponse)
async def start(at: NodeContextParam, form: StartRequest) -> Response:
    """Start work on an output."""
    await at.admit(form)
    return await at.answer(lambda: sealing_keys.start(at.core, at.surroundings.home, form, at.sent_since()))


@routes.post("/actuations", MaterializationResponse)
async def actuate(at: NodeContextParam, form: MaterializationRequest) -> Response:
    """Record a materialized output."""
    await at.admit(form)
    home, sharing, asset = at.surroundings.home, at.surroundings.sharing, asset_id(at.core, form.asset)

    def is_shared() -> bool:
        return any(asset in service.core.shares for service in at.service.all())

    def recorded() -> MaterializationResponse:
        for output in (form, *form.also):
            if output.subjects:
                salts = withdrawal_periods.index_salts(at.core, home, output.start, output.partition)
                require_kept(home, output.subjects, salts)
        answer = materializations.actuate(at.core, form, repeats=at.repeats_s is not None)
        # Also without an endpoint: an input that was once reported without its place stays a second dataset.
        lineage_outbox.note_places(at.core, form, answer)
        answer = replace(answer, warnings=check_new_version(at.core, asset, bytes.fromhex(answer.actuation)))
        if not is_shared():
            return answer
        versions = [bytes.fromhex(version.actuation) for version in (answer, *answer.also)]
        try:
            for core in sharing_coalitions(at.core, asset):
                shares.save_partitioning(core, at.of(core).surroundings.home, versions[0], form.partitioning)
            return replace(answer, not_shared=shares.offer_new(at.core, sharing.files, versions))
        except RequestRefusedError as refusal:
            # The versions are recorded, so the step must not get an error. The node looks at them again by itself.
            cause = CodedReason(refusal.code, message=format_clause(refusal.message))
            return replace(answer, not_shared=[cause])

    answer = await at.answer(recorded)
    if is_shared():
        partitions = [output.partition for output in (form, *form.also)]
        await at.service.unharmed("this node", partial(sharing.settle, at.service, asset, partitions))
    if form.subjects and not form.partition:
        # The version may be a list whose withdrawal period is 0.
        await end_periods_within(at.service, home)
    return answer


@routes.post("/failures", FailureResponse)
async def failure(at: NodeContextParam, form: FailureRequest) -> Response:
    """Report that a step failed."""
    await at.admit(form)
    if not at.surroundings.config.openlineage_url:
        return json_answer(FailureResponse(0))
    return await at.answer(lineage_outbox.note_failure, at.core, form)


@routes.post("/discards", DiscardResponse)
async def discard(at: NodeContextParam, form: DiscardRequest) -> Response:
    """Record a staged result that was discarded instead of committed."""
    await at.admit(form)
    return await at.answer(materializations.discard, at.core, form, repeats=at.repeats_s is not None)


@routes.post("/refusals", RefusalResponse)
async def refusal(at: NodeContextParam, form: RefusalRequest) -> Response:
    """Report why the pipeline integration refused a step."""
    await at.admit(form)
    return await at.answer(reported_refusals.note_everywhere, at.core, form, at.sent_since())


@routes.post("/publications", GovernanceSummary)
async def publication(at: NodeContextParam, form: PublicationRequest) -> Response:
    """Record that a version is being copied to partners."""
    await at.admit(form)
    return await at.answer(copies.published, at.core, at.surroundings.home, id_of(form.actuation), form)


@routes.post("/releases", ReleaseResponse)
async def release(at: NodeContextParam, form: ReleaseRequest) -> Response:
    """Check whether a member may receive a copy of a version."""
    await at.admit(form)
    return await at.answer(copies.releasable_to, at.core, id_of(form.actuation), form)


@routes.get("/kept-results", list[RetainedVersions])
async def kept_results(at: NodeContextParam) -> Response:
    """List the versions that stores must retain for per-version approval. Workers see only their own assets."""
    results = await in_turns(at.service, copies.all_results_to_keep(at.core))
    return json_answer([kept for kept in results if at.worker is None or at.worker.covers(kept.asset)])


@routes.get("/out-of-date", list[OutOfDateVersion])
async def old(
    at: NodeContextParam, place: Literal["exchange", "store"] = "store", after: str = ""
) -> Response:
    """List your organization's out-of-date versions, starting after an ID. Workers see only their own assets."""
    while page := await in_turns(at.service, out_of_date_versions.old_versions(at.core, place, after)):
        if covered := [version for version in page if at.worker is None or at.worker.covers(version.asset)]:
            return json_answer(covered)
        after = page[-1].actuation
    return json_answer([])


@routes.post("/deletions", DeletionResponse)
async def deletion(at: NodeContextParam, form: DeletionRequest) -> Response:
    """Record that a store has deleted all files of an out-of-date version."""
    if at.worker is not None and form.place == "store":
        raise RequestRefusedError(
            "outside_of_token", "Only the operator can confirm that your organization's files were deleted."
        )
    await at.admit(form)
    if form.place == "store":
        at.surroundings.runners.delete_extracts()
    return await at.answer(out_of_date_versions.record_deletion, at.core, form)


@routes.post("/explanations", ExplainResponse)
async def explain(at: NodeContextParam, form: StepRequest, tier: Tier | None = None) -> Response:
    """Predict the decision on a step without submitting it."""
    await at.admit(form)
    await api_steps.prepare(at.service, with_possible_inputs(form))
    reachable = at.service.reachable()

    def explained() -> ExplainResponse:
        defaults = api_steps.defaults_of(at.core, at.surroundings.config)
        return explain_step(at.core, form, defaults, reachable, tier)

    return await at.answer(explained)


@routes.get("/governed-assets", GovernedAssetsResponse)
async def governed_assets(at: NodeContextParam) -> Response:
    """List the assets covered by a signed policy and those in audit mode. Audit mode changes are signed first."""
    await at.service.call(follow_audit_mode, at.core)
    return await at.answer(node_state.governed_form, at.core)


@routes.get("/partner-assets", list[PartnerAsset])
async def partner_assets(
    at: NodeContextParam, *, out_of_date: bool = False, complete: bool = False
) -> Response:
    """List the assets that partners publish or share. `out_of_date` and `complete` include unreadable versions."""
    answer = json_answer(await list_partner_assets(at, out_of_date=out_of_date, complete=complete))
    if left_out := await at.service.call(published_assets.slots_left_out, at.core):
        answer.headers[LEFT_OUT] = str(min(left_out, LEFT_OUT_MAX + 1))
    return answer


@routes.post("/checks", CheckResponse)
async def check(at: NodeContextParam, form: CheckRequest) -> Response:
    """Record the result of a check on a version."""
    await at.admit(form)
    return await at.answer(lambda: verifications.record_check_everywhere(at.core, form, at.sent_since()))


@routes.post("/values", PermitValues)
async def values(at: NodeContextParam, form: PermitValuesRequest) -> Response:
    """Get the keys and lists that a permit's obligations require."""
    intent = id_in_form(form.intent, "intent")
    await at.admit(intent)
    return await at.answer(values_of, at.core, at.surroundings.home, intent)
