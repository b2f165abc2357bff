"""Lists the kinds of request that `RequestContext.authorize_request` can check against a caller's scope.

To support a new request type, add it to one of the groups here, which determines how `workload_scope.py` treats it.
Then add a case for its assets to `require_within_token_scope` in `worker_scope.py`. Any other type raises `TypeError`,
so that a new route can't bypass either check.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import TypeAlias

from comity.node.client.adoption_schemas import InspectionsRequest
from comity.node.client.governance_schemas import DeletionRequest, ReleaseRequest
from comity.node.client.launch_schemas import AbandonRunRequest, LaunchRequest
from comity.node.client.pool_schemas import PooledQueryRequest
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
from comity.node.derived_state.held_run_lookup import HeldRun


@dataclass(frozen=True, slots=True)
class AssetAccess:
    """Access to the assets `names`. If `environment` is set, a worker's token must also be for that environment."""

    names: Sequence[str]
    environment: str = ""


@dataclass(frozen=True, slots=True)
class VersionAccess:
    """Access to an existing version, identified by the hexadecimal ID of its materialization record."""

    record: str


@dataclass(frozen=True, slots=True)
class RunAccess:
    """Access to the status of a held run."""

    run: str


IntentTarget: TypeAlias = (
    StartRequest | MaterializationRequest | DiscardRequest | FailureRequest | ReadRequest
)
"""A request that acts under the existing intent in its `intent` field."""
RunTarget: TypeAlias = RunAccess | LaunchRequest | AbandonRunRequest | HeldRun
"""A held run, or a request that refers to one in its `run` field."""
AssetTarget: TypeAlias = (
    AssetAccess
    | VersionAccess
    | StepRequest
    | RefusalRequest
    | CheckRequest
    | PublicationRequest
    | ReleaseRequest
    | DeletionRequest
    | InspectionsRequest
    | PooledQueryRequest
)
"""A request about assets or versions that doesn't act under an existing intent."""
ScopeTarget: TypeAlias = bytes | IntentTarget | RunTarget | AssetTarget
"""Anything that can be checked. `bytes` is the ID of an intent or a pooled query."""
