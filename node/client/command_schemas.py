"""Defines the API types that predict a decision, report on a version, withdraw a record, and list partners' assets.

Commands and sensors use these types. They are separate from `node/client/step_schemas.py`, which every step imports.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Literal

from comity.node.client.reason_schemas import CodedReason, GovernanceSummary
from comity.node.client.step_schemas import ExecutionModePrediction, PermittedOutput, StepOutcome
from comity.protocol.decision_inputs.execution_modes import ExecutionMode
from comity.protocol.exchange.partitioning import Partitioning


@dataclass(frozen=True, slots=True)
class VerificationRequest:
    """A report on a version. `name` is an asset with its partition, or a materialization record ID."""

    name: str
    outcome: Literal["passed", "failed"]
    partition: str | None = None
    checks: list[CodedReason] = field(default_factory=list[CodedReason])


@dataclass(frozen=True, slots=True)
class VerificationResponse:
    """The record and its subject. `counts` is true if verification failed and voters accept your report."""

    verification: str
    actuation: str
    asset: str
    partition: str
    outcome: str
    counts: bool


@dataclass(frozen=True, slots=True)
class WithdrawalRequest:
    """The ID of a verification, observation, or intent from this node to withdraw."""

    record: str


@dataclass(frozen=True, slots=True)
class WithdrawalResponse:
    """The revocation, and the record that it withdraws."""

    revocation: str
    record: str


@dataclass(frozen=True, slots=True)
class WeightComponent:
    """A component of an intent's weight, in parts per million. The codes are listed in docs/spec/weighting.md."""

    code: str
    source: str
    ppm: int


@dataclass(frozen=True, slots=True)
class AssetWeight:
    """The weight of the work on one asset. `checks` lists the checks that its inputs passed, as named in rules."""

    asset: str
    ppm: int
    terms: list[WeightComponent] = field(default_factory=list[WeightComponent])
    checks: list[str] = field(default_factory=list[str])


@dataclass(frozen=True, slots=True)
class ExplainResponse:
    """The predicted decision. Each entry in `lifts` is a minimal set of requirements that would unblock the step."""

    outcome: StepOutcome
    outputs: list[PermittedOutput] = field(default_factory=list[PermittedOutput])
    causes: list[CodedReason] = field(default_factory=list[CodedReason])
    needs: list[CodedReason] = field(default_factory=list[CodedReason])
    lifts: list[list[CodedReason]] = field(default_factory=list[list[CodedReason]])
    tier: int = 0
    """The assumed trust tier of the process, or 0 if the node evaluated the evidence in the request."""
    way: ExecutionMode = "staged"
    """The execution mode that the node would choose."""
    ways: list[ExecutionModePrediction] = field(default_factory=list[ExecutionModePrediction])
    """The execution modes that the node considered, lowest impact first. Empty if there is no choice."""
    weights: list[AssetWeight] = field(default_factory=list[AssetWeight])
    """One entry for each asset that would be materialized."""
    way_reason: str = ""
    """Why the node would choose this execution mode, as in `StepResponse`."""
    inputs_supposed: list[str] = field(default_factory=list[str])
    """The fully qualified IDs of the inputs that are not materialized yet and that the node assumed to exist."""
    warnings: list[str] = field(default_factory=list[str])
    """Warnings about obligations that probably count something other than what was intended."""
    lifted: list[list[PermittedOutput]] = field(default_factory=list[list[PermittedOutput]])
    """For each entry in `lifts`, the outputs that would then be permitted, with their columns and obligations."""


@dataclass(frozen=True, slots=True)
class PartnerAsset:
    """The latest committed version of one partition of a partner's asset, as verified by this node."""

    asset: str
    """The fully qualified asset ID."""
    actuation: str
    digest: str
    media_type: str
    generation: int
    made_at: int
    governance: GovernanceSummary
    partition: str = ""
    rows: int = 0
    columns: list[str] = field(default_factory=list[str])
    out_of_date: bool = False
    """Whether a withdrawal has made the version out of date. Such versions are listed only on request and cannot be
    read.
    """
    shared: bool = False
    """Whether the writer shares, or previously shared, the asset with your organization through its node."""
    is_share_stopped: bool = False
    """Whether the writer has stopped that share."""
    problem: str = ""
    """Why no step can read the version, such as a failed check. These versions are listed only with `complete`."""
    partitioning: Partitioning | None = None
    """The writer's partitioning, if known. Set only on the first row for each asset."""
    is_truncated: bool = False
    """Whether the asset has partitions that this listing omits."""
    is_partition_stopped: bool = False
    """Whether the writer still shares the asset, but has stopped sharing this partition."""
