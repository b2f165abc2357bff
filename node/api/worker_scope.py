"""Refuses a worker's request outside the assets or the realm of its token (`outside_of_token`).

A worker makes the versions that its token covers, and does everything else for those alone: it reads inputs under its
own intents, starts, records, discards, checks and publishes. Steps that no policy covers have no bounds. Call these
functions on the core's thread.
"""

from __future__ import annotations

from collections.abc import Iterable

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
from comity.node.intents.drafting.drafts import RUN_CHARS, is_covered_by_audit_mode, is_governed
from comity.node.intents.runs.launches import build_step_request
from comity.node.messages.escaping import quote_for_shell
from comity.node.node_dir.worker_tokens import WorkerToken
from comity.protocol.bodies.execution import Intent, MaterializationRecord
from comity.protocol.bodies.governance import Credential
from comity.protocol.pooling.records import POOLED
from comity.protocol.serialization.identifiers import PRODUCTION


def require_within_token_scope(core: CoalitionCore, worker: WorkerToken, asked: object) -> None:
    """Refuse with `outside_of_token` unless the token covers the assets and the realm of the request's work.

    `asked` is a form, or the id of an intent. An intent or a version that this coalition does not hold passes.
    """
    match asked:
        case bytes():
            _require_intent_in_scope(core, worker, asked)
        case StepRequest():
            _require_step_in_scope(core, worker, asked)
        case LaunchRequest():
            for unit in (*asked.steps, *asked.later):
                _require_step_in_scope(core, worker, build_step_request(asked, unit))
        case StartRequest() | DiscardRequest() | MaterializationRequest():
            _require_outputs_in_scope(core, worker, asked)
        case ReadRequest(intent=""):
            _require_assets_in_scope(core, worker, (asked.asset,))
            _require_environment_in_scope(worker, asked.realm or worker.realm)
        case ReadRequest() | FailureRequest():
            # The node admits only the inputs that the intent names.
            _require_intent_in_scope(core, worker, parse_hex_id(asked.intent, "intent"))
        case CheckRequest() | PublicationRequest() | ReleaseRequest() | DeletionRequest():
            _require_version_in_scope(core, worker, parse_hex_id(asked.actuation, "actuation"))
        case PooledQueryRequest():
            _require_assets_in_scope(core, worker, (f"{POOLED}/{asked.table}/any",))
            _require_environment_in_scope(worker, PRODUCTION)
        case RefusalRequest():
            _require_refusal_in_scope(core, worker, asked)
        case AbandonRunRequest() | HeldRun():
            _require_held_run_in_scope(
                core, worker, asked if isinstance(asked, HeldRun) else find_held_run(core, asked.run)
            )
        case _:
            # A form without a case of its own is a mistake of a route. Nobody may get through by it.
            raise TypeError(f"no worker scope check is defined for {type(asked).__name__}")


def is_within_token_scope(core: CoalitionCore, worker: WorkerToken, asked: object) -> bool:
    try:
        require_within_token_scope(core, worker, asked)
    except RequestRefusedError:
        return False
    return True


def _require_outputs_in_scope(
    core: CoalitionCore, worker: WorkerToken, asked: StartRequest | DiscardRequest | MaterializationRequest
) -> None:
    for form in (asked, *asked.also) if isinstance(asked, MaterializationRequest) else (asked,):
        _require_intent_in_scope(core, worker, parse_hex_id(form.intent, "intent"))
        _require_assets_in_scope(core, worker, (form.asset,))


def _require_step_in_scope(core: CoalitionCore, worker: WorkerToken, form: StepRequest) -> None:
    if form.outputs and not is_covered_by_audit_mode(core, form) and is_governed(core, form):
        _require_assets_in_scope(core, worker, (output.asset for output in form.outputs))
        _require_environment_in_scope(worker, predict_environment(core, form.credential, form.ticket))


def _require_intent_in_scope(core: CoalitionCore, worker: WorkerToken, intent: bytes) -> None:
    """The token must cover all outputs, and the credential's realm. The route reports an unknown intent."""
    record = core.holdings.get(intent, Intent)
    if record is None:
        return
    _require_assets_in_scope(core, worker, (group.asset for group in record.body.classes))
    credential = core.holdings.get(record.body.credential, Credential)
    # In a less harmful way the work has another realm than its credential.
    _require_environment_in_scope(
        worker, get_credential_environment(credential.body) if credential is not None else record.header.realm
    )


def _require_version_in_scope(core: CoalitionCore, worker: WorkerToken, version: bytes) -> None:
    record = core.holdings.get(version, MaterializationRecord)
    if record is not None:
        _require_assets_in_scope(core, worker, (record.body.asset,))
        _require_intent_in_scope(core, worker, record.body.intent)


def _require_held_run_in_scope(core: CoalitionCore, worker: WorkerToken, held: HeldRun | None) -> None:
    if held is None:
        return
    for step in held.steps:
        if step.intent:
            _require_intent_in_scope(core, worker, bytes.fromhex(step.intent))
        else:
            _require_assets_in_scope(core, worker, (str(output["asset"]) for output in step.assets))
            _require_environment_in_scope(worker, step.realm)


def _require_refusal_in_scope(core: CoalitionCore, worker: WorkerToken, form: RefusalRequest) -> None:
    """The token must cover the outputs, and each known input that the worker's intents of the run do not name."""
    _require_assets_in_scope(core, worker, form.assets)
    known = _collect_run_inputs(core, worker, form.run) if form.inputs else frozenset[bytes]()
    for read in form.inputs:
        version = core.holdings.get(parse_hex_id(read.actuation, "actuation"), MaterializationRecord)
        if version is not None and version.id not in known:
            _require_assets_in_scope(core, worker, (version.body.asset,))


def _collect_run_inputs(core: CoalitionCore, worker: WorkerToken, run: str) -> frozenset[bytes]:
    # No other id belongs to a run, and the store could not look for it.
    rows = core.store.list_intents(run=run[:RUN_CHARS]) if run.isprintable() else ()
    intents = (
        core.holdings.get(row.intent, Intent)
        for row in rows
        if is_within_token_scope(core, worker, row.intent)
    )
    return frozenset[bytes]().union(
        *(intent.body.collect_input_ids() for intent in intents if intent is not None)
    )


def _require_assets_in_scope(core: CoalitionCore, worker: WorkerToken, names: Iterable[str]) -> None:
    for asset in (resolve_asset_id(core, name) for name in names):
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
            hint=f"Issue a token for that environment: comity worker issue NAME --environment {realm}",
        )
