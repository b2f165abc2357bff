"""Tests that a signer is told when a change lets more members receive or approve an asset."""

import pytest

from comity.node.coalition.protections import PolicyComparison
from comity.protocol.bodies.governance import AssetRule, Release
from memory_coalition import NORTH, SOUTH, build_policy_body

BROAD = Release("out", ("*",))
NARROW = Release("out/cards", (NORTH,), ("officer",))
SELF_APPROVED = Release("out/cards", (NORTH,), ("officer",), approvers=(NORTH,))


@pytest.mark.parametrize(
    ("before", "after", "is_lost"),
    [
        ((NARROW, BROAD), (BROAD,), True),
        ((NARROW,), (SELF_APPROVED,), True),
        ((SELF_APPROVED,), (NARROW,), False),
        ((NARROW,), (NARROW, BROAD), False),
    ],
)
def test_wider_release_is_a_lost_protection(before, after, is_lost):
    assets = (AssetRule("*/cards", "out/cards"),)
    policies = (build_policy_body(assets=assets, releases=releases) for releases in (before, after))
    assert bool(PolicyComparison(*policies).list_lost_protections(f"{SOUTH}/cards")) == is_lost
