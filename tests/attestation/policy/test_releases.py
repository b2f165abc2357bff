"""The members that may get a copy of a version, by the releases of policies and the version's governance state."""

from __future__ import annotations

import msgspec

from comity.attestation.policy.releases import Releasable, releasable
from comity.protocol.bodies.governance import Release
from comity.protocol.decision_inputs.governance_state import GovernanceState
from world import INSTITUTE, NORTH, SOUTH, policy_body


def state(*classes: str) -> GovernanceState:
    return GovernanceState(0, "production", (NORTH,), "care", 0, data_classes=classes)


def test_every_policy_with_releases_has_to_release_every_class() -> None:
    nothing = policy_body()
    health = msgspec.structs.replace(
        nothing,
        releases=(
            Release("health/lab", (INSTITUTE,), ("officer",)),
            Release("health", (INSTITUTE, SOUTH)),
            Release("pooled", ("*",), ("steward",)),
        ),
    )
    pooled = msgspec.structs.replace(nothing, releases=(Release("pooled", (SOUTH,), ("board",)),))
    for policies, classes, member, wanted in (
        ((nothing,), ("health",), SOUTH, Releasable()),
        ((nothing,), (), SOUTH, Releasable()),
        ((nothing, health), ("health",), SOUTH, Releasable()),
        ((health,), ("health/lab/blood",), INSTITUTE, Releasable(approvals=("officer",))),
        ((health,), ("health/lab",), SOUTH, Releasable()),
        ((health,), ("health",), NORTH, Releasable(withheld=("health",))),
        ((health,), ("healthy", "pooled"), SOUTH, Releasable(("healthy",), ("steward",))),
        ((health,), (), SOUTH, Releasable(withheld=("",))),
        ((health, pooled), ("pooled",), SOUTH, Releasable(approvals=("board", "steward"))),
        ((health, pooled), ("pooled",), INSTITUTE, Releasable(("pooled",), ("steward",))),
    ):
        assert releasable(policies, state(*classes), member) == wanted, (classes, member)
