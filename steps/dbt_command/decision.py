"""Requests the decision on the models that a dbt command has selected, and explains why a model isn't permitted."""

from __future__ import annotations

import logging
import os
from contextlib import ExitStack, suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Final

from comity.libraries.sql_tracing.dbt_declaration_schemas import DbtDeclarationsRequest
from comity.libraries.sql_tracing.dbt_declarations import read_dbt_declarations
from comity.node.client import (
    InputSpec,
    NodeError,
    RefusalRequest,
    StepRequest,
    StepResponse,
)
from comity.node.client.connections import WorkerAccess, resolve_outage_wait
from comity.node.client.delivery_schemas import DBT_ORCHESTRATOR
from comity.node.client.relation_schemas import RelationsRequest
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.name_escaping import AssetName
from comity.steps.dbt.dbt_log import log_to_dbt
from comity.steps.dbt.missing_inputs import decide_on_buildable_models
from comity.steps.dbt.relation_rules import RelationRules
from comity.steps.dbt.remembered_lineage import fetch_model_lineage
from comity.steps.dbt_command.data_tests import RETEST_ADVICE
from comity.steps.dbt_command.task import DbtTask
from comity.steps.evidence.measurement import CodeMeasurement, measure_context
from comity.steps.lifecycle.errors import (
    StepDeferred,
    StepError,
    StepRefused,
)
from comity.steps.lifecycle.leases import hold_lease
from comity.steps.lifecycle.permit_requests import (
    INTENT_ID_CHARS,
    RUNNABLE_OUTCOMES,
    WAIT_SLICE_S,
    build_not_permitted_error,
    format_reasons,
    report_refusal,
    request_decision,
    require_unenforced_step,
)
from comity.steps.lifecycle.step_lifecycle import StepLifecycle
from comity.steps.node_access.attesting_client import with_device_kind
from comity.steps.node_access.governed_assets import read_governed_assets
from comity.steps.node_access.launch_tickets import attach_authorization
from comity.steps.node_access.node_location import NodeLocation, create_node_client
from comity.steps.node_access.preview_selection import PREVIEW_PREFIX, detect_preview
from comity.steps.node_access.retrying_client import RetryingClient

_RETRY_HINT: Final = (
    "Once that requirement is met, run `comity dbt retry`. An approval is valid only for the same models with the same"
    " inputs, so a run that rebuilds the inputs needs new approvals."
)


@dataclass(frozen=True, slots=True)
class CommandOptions:
    """The options of `comity dbt`. `is_waived` stands for `--unbound-reads allow`."""

    node: NodeLocation | None
    purpose: str
    credential: str
    ticket: str | None
    wait_s: float
    is_waived: bool


def find_preview(credential: str) -> str:
    """Return the preview that the environment or `--credential` selects, or `""` for production."""
    return detect_preview(os.environ) or (credential if credential.startswith(PREVIEW_PREFIX) else "")


def request_permits(
    task: DbtTask, code: CodeMeasurement, options: CommandOptions, stack: ExitStack | None = None
) -> StepLifecycle | None:
    """Return the command as a step that may run, or `None` if the node fails but the command doesn't need it.

    If `stack` is given, the command first waits for overlapping jobs, and holds its lease until the stack is closed.

    Raises:
        `StepError`: if all models are refused or still deferred, or a required decision can't be obtained.
        `ConfigError`: if the project or an option is invalid.
    """
    project = task.project
    project.require_distinct_names({*task.relations, *task.tests.values()})
    outputs = project.list_names(task.relations)
    outage_wait_s = resolve_outage_wait(options.wait_s)

    def log_wait(response: StepResponse, needs: str, remaining_s: float) -> None:
        intent = response.intent[:INTENT_ID_CHARS]
        log_to_dbt(f"Waiting up to {remaining_s:.0f} s for {needs} (intent {intent}).", logging.INFO)

    if outputs:
        # A failure is reported by the request for the decision.
        with suppress(NodeError, ConfigError):
            task.lineage = fetch_model_lineage(create_node_client(options.node), outputs)
    request = _build_request(task, code, options)
    try:
        client = RetryingClient(create_node_client(options.node), outage_wait_s, notify=log_to_dbt)
        if stack is not None:
            _require_production_target(task, client, request, options)
            _take_lease(task, client, request, stack)
        started_at = client.clock()
        decide = partial(
            request_decision, client, wait_max_s=options.wait_s, on_waiting=log_wait, code=code.root
        )
        request, response = decide_on_buildable_models(client, request, options.node, decide)
    except (NodeError, ConfigError) as exc:
        upstream = project.list_ancestors([*task.relations, *task.tests.values()])
        require_unenforced_step(project.name, exc, options.node, outputs, upstream)
        log_to_dbt(f"No policy is enforced for the selected models, so they need no decision: {exc}")
        return None
    if response.outcome not in RUNNABLE_OUTCOMES:
        raise build_not_permitted_error(project.name, response, client.clock() - started_at, _RETRY_HINT)
    if outputs:
        _warn_about_declarations(task, client)
    return StepLifecycle(client, request, response, code, wait_max_s=options.wait_s)


def _require_production_target(
    task: DbtTask, client: RetryingClient, request: StepRequest, options: CommandOptions
) -> None:
    """Refuse a target that isn't in `production_targets` before the vote, so that the build gets no permit."""
    # Another credential may belong to an environment other than production, which only the decision shows.
    has_own_credential = options.credential or options.ticket or isinstance(options.node, WorkerAccess)
    if has_own_credential or find_preview(""):
        return
    outputs = [output.asset for output in request.outputs]
    # A failure is reported by the request for the decision. The target is checked again under any permit.
    with suppress(NodeError, ConfigError):
        governed = read_governed_assets(options.node) if outputs else None
        if governed is None or not governed.is_enforced_for_step(outputs, ()):
            return
        once = RetryingClient(client, 0.0)
        known = once.find_relations(RelationsRequest())
        if cause := RelationRules(known).find_target_problem(next(iter(task.relations.values())).target):
            report_refusal(
                once, RefusalRequest(request.run, request.step, outputs, cause.message, [cause.code])
            )
            raise StepRefused(cause.message, [cause])


def _take_lease(task: DbtTask, client: RetryingClient, request: StepRequest, stack: ExitStack) -> None:
    view_sources = set[str]()
    for spec in request.inputs:
        view_sources.update(*task.project.collect_write_evidence(spec.asset).view_sources.values())
    stack.enter_context(hold_lease(client, request, sorted(view_sources), log_to_dbt))
    # dbt-duckdb keeps its database file locked until the process exits, which would fail the next job.
    if close_database := getattr(task.adapter.connections, "close_all_connections", None):
        stack.callback(close_database)


def _build_request(task: DbtTask, code: CodeMeasurement, options: CommandOptions) -> StepRequest:
    project = task.project
    outputs = project.list_names(task.relations)
    parents = {parent for name in outputs for parent in project.parents[name]}.difference(outputs)
    request = StepRequest(
        orchestrator=DBT_ORCHESTRATOR,
        run=task.invocation_id,
        # The names don't depend on the subcommand, so that an approval also applies to a retry.
        step=project.name,
        job=project.name,
        code=code.digest,
        outputs=[project.build_output_spec(name, task.lineage.get(name)) for name in outputs],
        inputs=[
            InputSpec(name)
            for name in (sorted(parents) if outputs else project.list_names(task.tests.values()))
        ],
        purpose=options.purpose,
        context=with_device_kind(measure_context(code)),
        wait_s=min(options.wait_s, WAIT_SLICE_S),
        configuration=task.hash_configuration(),
        sources=project.list_source_files(outputs) if outputs else None,
    )
    return attach_authorization(request, options.credential, options.ticket, options.node)


def _warn_about_declarations(task: DbtTask, client: RetryingClient) -> None:
    request = DbtDeclarationsRequest(task.invocation_id, read_dbt_declarations(task.project.manifest))
    try:
        warnings = client.check_dbt_declarations(request)
    except NodeError as exc:
        warnings = [f"The dbt project's class declarations could not be compared with the policy: {exc}"]
    for warning in warnings:
        client.warn(warning)


def explain_omitted_models(response: StepResponse) -> dict[str, StepError]:
    """Return the error for each asset that a decision refuses, or leaves waiting while it permits the others."""
    errors = dict[str, StepError]()
    waiting = {output.asset for output in response.left_waiting}
    for output in response.left_out:
        name = AssetName.from_id(output.asset).path
        if output.asset in waiting:
            text = (
                f"{name} is deferred. It is waiting for {format_reasons(output.needs or output.causes)}. To request"
                " that, run `comity dbt retry`."
            )
            errors[name] = StepDeferred(
                text, output.causes, replace(response, outcome="defer", needs=output.needs), is_local=False
            )
        elif response.outcome not in ("defer", "held"):
            causes = output.causes or response.causes
            text = f"{name} was refused: {format_reasons(causes)}."
            if any(cause.code == "observation_failed" for cause in causes):
                text += f" {RETEST_ADVICE}"
            errors[name] = StepRefused(text, causes, is_local=False)
    return errors
