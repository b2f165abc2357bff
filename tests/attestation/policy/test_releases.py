"""Tests which members may receive a copy of a version, given its data classes and the policies' releases."""

from __future__ import annotations

import msgspec

from comity.attestation.policy.releases import ReleaseTerms, get_release_terms
from comity.protocol.bodies.governance import Release
from comity.protocol.decision_inputs.governance_state import GovernanceState
from memory_coalition import INSTITUTE, NORTH, SOUTH, build_policy_body


def state(*classes: str) -> GovernanceState:
    return GovernanceState(0, "production", (NORTH,), "care", 0, data_classes=classes)


def test_every_policy_with_releases_must_release_every_class() -> None:
    nothing = build_policy_body()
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
        ((nothing,), ("health",), SOUTH, ReleaseTerms()),
        ((nothing,), (), SOUTH, ReleaseTerms()),
        ((nothing, health), ("health",), SOUTH, ReleaseTerms()),
        ((health,), ("health/lab/blood",), INSTITUTE, ReleaseTerms(approvals=("officer",))),
        ((health,), ("health/lab",), SOUTH, ReleaseTerms()),
        ((health,), ("health",), NORTH, ReleaseTerms(withheld=("health",))),
        ((health,), ("healthy", "pooled"), SOUTH, ReleaseTerms(("healthy",), ("steward",))),
        ((health,), (), SOUTH, ReleaseTerms(withheld=("",))),
        ((health, pooled), ("pooled",), SOUTH, ReleaseTerms(approvals=("board", "steward"))),
        ((health, pooled), ("pooled",), INSTITUTE, ReleaseTerms(("pooled",), ("steward",))),
    ):
        assert get_release_terms(policies, state(*classes), member) == wanted, (classes, member)
