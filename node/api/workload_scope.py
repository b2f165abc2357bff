"""Keeps a trusted workload's intents exclusive to that workload, and limits what its launchers may do.

These checks apply to every caller, including programs on the local socket. They cover existing intents, while
`resolve_step_credential` decides who may submit a new one. Call these functions on the node's worker thread.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import product
from typing import Final

from comity.node.api.scope_targets import IntentTarget, RunTarget, ScopeTarget
from comity.node.client.problems import RequestRefusedError, parse_hex_id
from comity.node.client.step_schemas import MaterializationRequest
from comity.node.client.workload_schemas import parse_workload_name
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.automation_credentials import (
    find_workload_credential,
    has_workload_credentials,
)
from comity.node.derived_state.held_run_lookup import HeldRun, find_held_run
from comity.node.intents.drafting.credentials_and_tickets import (
    build_workload_credential_error,
    require_credential_owner,
)
from comity.protocol.bodies.execution import Intent
from comity.protocol.bodies.governance import Credential
from comity.protocol.pooling.records import PooledQuery

LAUNCHER_PATHS: Final = frozenset(
    {
        "/v1/launches",
        "/v1/launches/standings",
        "/v1/launches/held",
        "/v1/launches/ended",
        "/v1/predicted-refusals",
        "/v1/refusals",
        "/v1/governed-assets",
        "/v1/partner-assets",
    }
)
"""The only routes that a workload's launcher may use. Dagster needs the two listings to load definitions."""


def require_launcher_path(path: str) -> None:
    if path not in LAUNCHER_PATHS:
        raise RequestRefusedError(
            "role_forbidden",
            "This token belongs to a workload's launcher, which can submit and manage launches but can't run steps.",
            403,
            "Run the step as the subject that was passed to --subject in `comity worker trust`.",
        )


def require_workload_access(core: CoalitionCore, workload: str, target: object) -> None:
    """Refuse a request that would use the intent, held run, or pooled query of a different workload than the caller.

    Args:
        workload: The name of the calling workload, or an empty string for any other caller.
        target: The request body, or the ID of the intent or pooled query.

    Raises:
        `TypeError`: if `scope_targets.py` doesn't list the target's type.
    """
    if not isinstance(target, ScopeTarget):
        raise TypeError(f"{type(target).__name__} is not listed in node/api/scope_targets.py")
    if not workload and not any(map(has_workload_credentials, core.coalitions)):
        return
    if isinstance(target, RunTarget):
        run = target if isinstance(target, HeldRun) else find_held_run(core, target.run)
        if run is not None and run.workload not in ("", workload):
            raise RequestRefusedError(
                "outside_of_token", f"The run {run.run} belongs to the trusted workload {run.workload}."
            )
        return
    owners: set[str] = set()
    for coalition, record_id in product(core.coalitions, set(_iter_intent_ids(target))):
        record = coalition.record_set.get(record_id)
        if record is None or not isinstance(record.body, Intent | PooledQuery):
            continue
        credential = coalition.record_set.get(record.body.credential, Credential)
        if credential is not None:
            require_credential_owner(credential.body, workload, record.header.key)
        owners.add(parse_workload_name(credential.body.subject) if credential is not None else "")
    is_own_work = owners == {workload}
    # The permit decides whether the workload's own steps may finish. Anything else ends when its credentials do.
    if (
        workload
        and not is_own_work
        and not any(find_workload_credential(c, workload) for c in core.coalitions)
    ):
        raise build_workload_credential_error(core, workload)


def _iter_intent_ids(target: ScopeTarget) -> Iterator[bytes]:
    """Yield the existing intents that a request would use."""
    if isinstance(target, bytes):
        yield target
    elif isinstance(target, MaterializationRequest):
        yield from (parse_hex_id(request.intent, "intent") for request in (target, *target.also))
    elif isinstance(target, IntentTarget) and target.intent:
        yield parse_hex_id(target.intent, "intent")
