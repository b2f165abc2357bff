"""Tests which members may receive a copy of a version, given its data classes and the policies' releases."""

from __future__ import annotations

import msgspec

from comity.attestation.policy.releases import ReleaseTerms, get_release_terms
from comity.protocol.bodies.governance import Release
from comity.protocol.decision_inputs.governance_state import GovernanceState
from memory_coalition import INSTITUTE, NORTH, SOUTH, build_policy_body


def build_state(*classes: str) -> GovernanceState:
    return GovernanceState(0, "production", (NORTH,), "care", 0, data_classes=classes)


def test_every_policy_with_releases_must_release_every_class() -> None:
    empty_policy = build_policy_body()
    health_policy = msgspec.structs.replace(
        empty_policy,
        releases=(
            Release("health/lab", (INSTITUTE,), ("officer",)),
            Release("health", (INSTITUTE, SOUTH)),
            Release("pooled", ("*",), ("steward",)),
        ),
    )
    pooled = msgspec.structs.replace(empty_policy, releases=(Release("pooled", (SOUTH,), ("board",)),))
    for policies, classes, member, expected in (
        ((empty_policy,), ("health",), SOUTH, ReleaseTerms()),
        ((empty_policy,), (), SOUTH, ReleaseTerms()),
        ((empty_policy, health_policy), ("health",), SOUTH, ReleaseTerms()),
        ((health_policy,), ("health/lab/blood",), INSTITUTE, ReleaseTerms(approvals=("officer",))),
        ((health_policy,), ("health/lab",), SOUTH, ReleaseTerms(withheld=("health/lab",))),
        ((health_policy,), ("health/scans",), SOUTH, ReleaseTerms()),
        ((health_policy,), ("health",), NORTH, ReleaseTerms(withheld=("health",))),
        ((health_policy,), ("healthy", "pooled"), SOUTH, ReleaseTerms(("healthy",), ("steward",))),
        ((health_policy,), (), SOUTH, ReleaseTerms(withheld=("",))),
        ((health_policy, pooled), ("pooled",), SOUTH, ReleaseTerms(approvals=("board", "steward"))),
        ((health_policy, pooled), ("pooled",), INSTITUTE, ReleaseTerms(("pooled",), ("steward",))),
    ):
        assert get_release_terms(policies, build_state(*classes), member) == expected, (classes, member)
