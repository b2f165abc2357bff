"""Refuses a worker's request with `outside_of_token` if its token does not cover the assets or the environment.

A worker can materialize only the assets that its token covers. The same limit applies when it starts, records,
discards, checks, or publishes a version. To read inputs under an intent, the token must cover that intent's outputs.
Steps that no policy covers are unrestricted.

Call these functions on the node's internal "worker thread", which despite its name is unrelated to the remote workers
described here.
"""

from __future__ import annotations

from collections.abc import Iterable

from comity.node.api.scope_targets import AssetAccess, RunAccess, VersionAccess
from comity.node.client.adoption_schemas import InspectionsRequest
from comity.node.client.governance_schemas import DeletionRequest, ReleaseRequest
from comity.node.client.launch_schemas import AbandonRunRequest, LaunchRequest
from comity.node.client.pool_schemas import PooledQueryRequest
from comity.node.client.problems import RequestRefusedError, parse_hex_id
from comity.node.client.step_schemas import (
    CheckRequest,
    DiscardRequest,
    FailureRequest,
    MaterializationRequest,
    PublicationRequest,
    ReadRequest,
    RefusalRequest,
    StartRequest,
    StepRequest,
)
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.assets import resolve_asset_id
from comity.node.derived_state.automation_credentials import get_credential_environment
from comity.node.derived_state.held_run_lookup import HeldRun, find_held_run
from comity.node.intents.drafting.credentials_and_tickets import predict_environment
from comity.node.intents.drafting.drafts import RUN_ID_CHARS_MAX, is_covered_by_audit_mode, is_governed
from comity.node.intents.runs.launches import build_step_request
from comity.node.messages.escaping import quote_for_shell
from comity.node.node_dir.worker_tokens import WorkerToken
from comity.protocol.bodies.execution import Intent, MaterializationRecord
from comity.protocol.bodies.governance import Credential
from comity.protocol.pooling.records import POOLED
from comity.protocol.serialization.identifiers import PRODUCTION


def require_within_token_scope(core: CoalitionCore, worker: WorkerToken, target: object) -> None:  # noqa: PLR0912  # one case per request type
    """Refuse a worker's request unless the worker's token covers the request's assets and environment.

    The refusal has the code `outside_of_token`. `target` is a request body or an intent ID. The check passes if the
    request refers to an intent or version that this coalition has no record of.
    """
    match target:
        case bytes():
            _require_intent_in_scope(core, worker, target)
        case AssetAccess():
            _require_assets_in_scope(core, worker, target.names)
            _require_environment_in_scope(worker, target.environment or worker.realm)
        case VersionAccess():
            _require_version_in_scope(core, worker, parse_hex_id(target.record, "actuation"))
        case StepRequest():
            _require_step_in_scope(core, worker, target)
        case LaunchRequest():
            for unit in (*target.steps, *target.later):
                _require_step_in_scope(core, worker, build_step_request(target, unit))
        case StartRequest() | DiscardRequest() | MaterializationRequest():
            _require_outputs_in_scope(core, worker, target)
        case ReadRequest(intent=""):
            _require_assets_in_scope(core, worker, (target.asset,))
            _require_environment_in_scope(worker, target.realm or worker.realm)
        case ReadRequest() | FailureRequest():
            # The node only allows reading the inputs that the intent lists.
            _require_intent_in_scope(core, worker, parse_hex_id(target.intent, "intent"))
        case CheckRequest() | PublicationRequest() | ReleaseRequest() | DeletionRequest():
            _require_version_in_scope(core, worker, parse_hex_id(target.actuation, "actuation"))
        case InspectionsRequest():
            _require_assets_in_scope(core, worker, {result.asset for result in target.results})
            _require_environment_in_scope(worker, target.realm or worker.realm)
        case PooledQueryRequest():
            _require_assets_in_scope(core, worker, (f"{POOLED}/{target.table}/any",))
            _require_environment_in_scope(worker, PRODUCTION)
        case RefusalRequest():
            _require_refusal_in_scope(core, worker, target)
        case RunAccess() | AbandonRunRequest() | HeldRun():
            _require_held_run_in_scope(
                core, worker, target if isinstance(target, HeldRun) else find_held_run(core, target.run)
            )
        case _:
            # An unhandled request type is a bug in a route. Fail, so that the request cannot bypass the check.
            raise TypeError(f"no worker scope check is defined for {type(target).__name__}")


def is_within_token_scope(core: CoalitionCore, worker: WorkerToken, target: object) -> bool:
    try:
        require_within_token_scope(core, worker, target)
    except RequestRefusedError:
        return False
    return True


def _require_outputs_in_scope(
    core: CoalitionCore, worker: WorkerToken, target: StartRequest | DiscardRequest | MaterializationRequest
) -> None:
    for request in (target, *target.also) if isinstance(target, MaterializationRequest) else (target,):
        _require_intent_in_scope(core, worker, parse_hex_id(request.intent, "intent"))
        _require_assets_in_scope(core, worker, (request.asset,))


def _require_step_in_scope(core: CoalitionCore, worker: WorkerToken, request: StepRequest) -> None:
    if request.outputs and not is_covered_by_audit_mode(core, request) and is_governed(core, request):
        _require_assets_in_scope(core, worker, (output.asset for output in request.outputs))
        _require_environment_in_scope(worker, predict_environment(core, request.credential, request.ticket))


def _require_intent_in_scope(core: CoalitionCore, worker: WorkerToken, intent: bytes) -> None:
    """Require that a worker's token covers all of an intent's outputs, and the intent's environment.

    The environment is taken from the intent's credential. An unknown intent passes this check, because the API route
    reports that error itself.
    """
    record = core.record_set.get(intent, Intent)
    if record is None:
        return
    _require_assets_in_scope(core, worker, (group.asset for group in record.body.classes))
    credential = core.record_set.get(record.body.credential, Credential)
    # Use the credential's environment, because work in a lower-impact execution mode runs in a different one.
    _require_environment_in_scope(
        worker, get_credential_environment(credential.body) if credential is not None else record.header.realm
    )


def _require_version_in_scope(core: CoalitionCore, worker: WorkerToken, version: bytes) -> None:
    record = core.record_set.get(version, MaterializationRecord)
    if record is not None:
        _require_assets_in_scope(core, worker, (record.body.asset,))
        _require_intent_in_scope(core, worker, record.body.intent)


def _require_held_run_in_scope(core: CoalitionCore, worker: WorkerToken, run: HeldRun | None) -> None:
    if run is None:
        return
    for step in run.steps:
        if step.intent:
            _require_intent_in_scope(core, worker, bytes.fromhex(step.intent))
        else:
            _require_assets_in_scope(core, worker, (str(output["asset"]) for output in step.assets))
            _require_environment_in_scope(worker, step.realm)


def _require_refusal_in_scope(core: CoalitionCore, worker: WorkerToken, request: RefusalRequest) -> None:
    """Require that a worker's token covers the assets that the worker lists when it reports a refused step.

    The token must cover all of the step's outputs. It must also cover each input, with two exceptions: versions that
    this node doesn't know, and versions that the worker already listed in an intent for the same run.
    """
    _require_assets_in_scope(core, worker, request.assets)
    run_inputs = _collect_run_inputs(core, worker, request.run) if request.inputs else frozenset[bytes]()
    for read in request.inputs:
        version = core.record_set.get(parse_hex_id(read.actuation, "actuation"), MaterializationRecord)
        if version is not None and version.id not in run_inputs:
            _require_assets_in_scope(core, worker, (version.body.asset,))


def _collect_run_inputs(core: CoalitionCore, worker: WorkerToken, run: str) -> frozenset[bytes]:
    # An unprintable ID cannot belong to a run, and the store could not search for it.
    rows = core.store.list_intents(run=run[:RUN_ID_CHARS_MAX]) if run.isprintable() else ()
    intents = (
        core.record_set.get(row.intent, Intent)
        for row in rows
        if is_within_token_scope(core, worker, row.intent)
    )
    return frozenset[bytes]().union(
        *(intent.body.collect_input_ids() for intent in intents if intent is not None)
    )


def _require_assets_in_scope(core: CoalitionCore, worker: WorkerToken, names: Iterable[str]) -> None:
    for asset in (resolve_asset_id(core, name) for name in names):
        if worker.trust is not None and not worker.covers(asset):
            raise RequestRefusedError(
                "outside_of_token",
                f"The workload {worker.name} is not trusted for {asset}, but only for: {', '.join(worker.assets)}",
                hint=f"To allow it, run: comity worker trust {worker.name}"
                + "".join(f" --asset {quote_for_shell(pattern)}" for pattern in (*worker.assets, asset)),
            )
        if not worker.covers(asset):
            raise RequestRefusedError(
                "outside_of_token",
                f"The token for the worker {worker.name} does not cover {asset}. It covers only:"
                f" {', '.join(worker.assets)}",
                hint=(
                    "Run the step on a worker whose token covers the asset, or issue a new token: comity"
                    f" worker issue NAME --asset {quote_for_shell(asset)}"
                ),
            )


def _require_environment_in_scope(worker: WorkerToken, realm: str) -> None:
    if realm != worker.realm:
        raise RequestRefusedError(
            "outside_of_token",
            f"This step runs in the environment {realm}, but the token for the worker {worker.name} is"
            f" limited to {worker.realm}.",
            hint=f"Issue a token for that environment: comity worker issue NAME --environment {realm}"
            if worker.trust is None
            else f"Trust a separate workload for that environment, with --environment {realm}.",
        )
