"""The client for a node's local API, with the API's request and response types.

Each exported name is imported on first use, because most commands need only a few of them.
"""
# ruff: noqa: F403, F405  # star imports let type checkers resolve the names in `__all__`

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from comity.node.client.command_schemas import *
    from comity.node.client.connections import *
    from comity.node.client.evidence_schemas import *
    from comity.node.client.governance_schemas import *
    from comity.node.client.launch_schemas import *
    from comity.node.client.node_client import NodeClient
    from comity.node.client.node_errors import *
    from comity.node.client.reason_schemas import *
    from comity.node.client.step_schemas import *

__all__ = [
    "ADDITIONAL_PARTITIONS_MAX",
    "CONTINUATIONS_MAX",
    "LAUNCH_LATER_STEPS_MAX",
    "LAUNCH_STEPS_MAX",
    "RUNS_PER_REQUEST_MAX",
    "AbandonRunRequest",
    "AbandonRunResponse",
    "CheckRequest",
    "CheckResponse",
    "CodedReason",
    "ColumnAnnotationSpec",
    "DiscardRequest",
    "DiscardResponse",
    "ExecutionModePrediction",
    "ExplainResponse",
    "GovernanceSummary",
    "GovernedAssetsResponse",
    "HeldRunStatus",
    "InputRead",
    "InputSpec",
    "InvalidRequestError",
    "InvalidResponseError",
    "InvalidTokenError",
    "LaunchRequest",
    "LaunchResponse",
    "LaunchStepSpec",
    "MaterializationRequest",
    "MaterializationResponse",
    "NoQuorumError",
    "NodeCertificateError",
    "NodeClient",
    "NodeError",
    "NodeFaultError",
    "NodeNotRunningError",
    "NodeTimeoutError",
    "NodeUnreachableError",
    "NotAMemberError",
    "NotFoundError",
    "NotPermittedError",
    "OmittedOutput",
    "OutputSpec",
    "PartnerAsset",
    "PermittedOutput",
    "PublicationRequest",
    "ReadRequest",
    "ReadResponse",
    "RefusalRequest",
    "RefusalResponse",
    "ReleaseRequest",
    "ReleaseResponse",
    "RoleForbiddenError",
    "RunStatusRequest",
    "SourceManifest",
    "StartRequest",
    "StartResponse",
    "StepMeasurement",
    "StepOutcome",
    "StepRequest",
    "StepResponse",
    "VerificationRequest",
    "VerificationResponse",
    "WithdrawalRequest",
    "WithdrawalResponse",
    "WithheldData",
    "WorkerAccess",
    "compute_continuation_id",
    "is_continuation",
    "read_worker_access",
]

_MODULES: Final = (
    "node_errors",
    "connections",
    "node_client",
    "step_schemas",
    "governance_schemas",
    "launch_schemas",
    "command_schemas",
    "reason_schemas",
    "evidence_schemas",
)
"""The modules that define the exported names. Those with the most expensive imports come last."""


def __getattr__(name: str) -> object:
    """Import an exported name from the module that defines it on first access, and cache it."""
    if name in __all__:
        for module in _MODULES:
            value = vars(importlib.import_module(f"{__name__}.{module}")).get(name)
            if value is not None:
                globals()[name] = value
                return value
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
