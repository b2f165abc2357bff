"""Tests rules that require an input to have passed a check: who may report the result, and for which versions."""

from __future__ import annotations

from typing import Any

import pytest

from comity.protocol.bodies.execution import OutputPartition, PartitionGroup
from comity.protocol.serialization.envelope import SignedRecord
from comity.protocol.serialization.identifiers import sha256
from lineage_scenarios import copy_execution_records, materialize_released_asset, obtain_permit
from memory_coalition import BOARD, INSTITUTE, NORTH, RULES, SOUTH, MemoryCoalition, build_policy_body
from vote_scenario import VoteScenario

DEMANDING = """
@id("unchecked") @mode("defer") @reason("check_missing") @needs("approval(class=data-steward)")
forbid(principal, action == Action::"materialize", resource in DataClass::"aggregate")
unless { context.input_checks.contains("released:row_count") };
"""


def asked(world: MemoryCoalition, inputs: tuple[bytes, ...], run: str) -> Any:
    """What the board finds of a work on the inputs."""
    tracked = world.decide(world[INSTITUTE].intent("survival", inputs=inputs, run=run))
    return tracked.votes[BOARD].body.judgements[0].outcome


def story(**policy: Any) -> tuple[MemoryCoalition, bytes, bytes]:
    """Two clinics have released, and the institute holds both."""
    world = MemoryCoalition(policy=build_policy_body(RULES + DEMANDING, **policy))
    made = [materialize_released_asset(world, name).id for name in (NORTH, SOUTH)]
    for name in (NORTH, SOUTH):
        copy_execution_records(world, name, INSTITUTE)
    return world, made[0], made[1]


@pytest.mark.slow
def test_required_check_must_pass_for_every_input_version() -> None:
    world, north, south = story()
    institute = world[INSTITUTE]
    assert [c.code for c in asked(world, (north, south), "1").causes] == ["check_missing"]
    institute.holdings.admit([world[NORTH].sign_check_result(north, "row_count")])
    assert asked(world, (north, south), "2").mode == "defer"
    assert asked(world, (north,), "3").mode == "execute"
    institute.holdings.admit([world[SOUTH].sign_verification(south, "row_count")])
    assert asked(world, (north, south), "4").mode == "execute"


@pytest.mark.slow
@pytest.mark.parametrize("observers", [(), (BOARD,)])
def test_only_members_allowed_to_fail_version_can_report_it_passed(observers: tuple[str, ...]) -> None:
    world, north, _ = story(observers=observers)
    institute = world[INSTITUTE]
    institute.holdings.admit(
        [institute.sign_check_result(north, "row_count"), world[SOUTH].sign_check_result(north, "row_count")]
    )
    assert asked(world, (north,), "1").mode == "defer", (
        "neither the requester nor a stranger has a say over it"
    )
    institute.holdings.admit([world[BOARD].sign_check_result(north, "row_count")])
    assert asked(world, (north,), "2").mode == ("execute" if observers else "defer")


@pytest.mark.slow
def test_non_matching_or_expired_check_results_are_ignored() -> None:
    world, north, _ = story()
    clinic = world[NORTH]

    def others() -> list[SignedRecord]:
        return [
            clinic.sign_check_result(north, "row_count", "observed"),
            clinic.sign_check_result(north, "row_counts"),
            clinic.sign_check_result(north, "x:row_count"),
            clinic.sign_check_result(north, "row_count", parameters={"check": 1}),
            clinic.sign_check_result(north, "row_count", claim="another"),
            clinic.sign_check_result(north, "row_count", not_after=1),
            clinic.sign_check_result(sha256(b"another"), "row_count"),
            clinic.sign_verification(north),
        ]

    world[INSTITUTE].holdings.admit(others())
    assert asked(world, (north,), "1").mode == "defer"


@pytest.mark.slow
def test_revoked_check_result_is_ignored() -> None:
    world, north, _ = story()
    said = world[NORTH].sign_check_result(north, "row_count")
    world[INSTITUTE].holdings.admit([said])
    assert asked(world, (north,), "1").mode == "execute"
    world.distribute_records(said, world[NORTH].revoke(said.id))
    assert asked(world, (north,), "2").mode == "defer"


def test_overlong_check_name_does_not_block_step() -> None:
    world = MemoryCoalition(policy=build_policy_body(RULES + DEMANDING))
    institute = world[INSTITUTE]
    path = "/".join(["plain", *["x" * 100] * 2])
    group = PartitionGroup(asset=f"{INSTITUTE}/{path}", items=(OutputPartition(generation=1),))
    made = institute.record_materialization(obtain_permit(world, institute.intent(groups=(group,))))
    institute.holdings.admit(
        [institute.sign_check_result(made.id, "y" * 200), institute.sign_check_result(made.id, "z")]
    )
    tracked = world.decide(institute.intent("plain/a", inputs=(made.id,), run="2"))
    assert tracked.status == "permitted"


@pytest.mark.parametrize("kind", ["observation", "verification"])
def test_positive_report_adds_no_weight_after_credential_is_revoked(kind: str) -> None:
    """Whoever stole an agent's key would else lend weight with it for as long as the credential was to last."""
    asked = VoteScenario(world=MemoryCoalition(policy=build_policy_body(observation_weight=9)))
    north = asked.world[NORTH]
    credential = north.credential("agent/a1", kind="agent", actions=("observe",))
    north.node = north.credentials["agent/a1"][0]
    intent = asked.intent.id
    said = north.sign_verification(intent) if kind == "verification" else north.observe(intent, "passed")
    asked.relied += [credential, said]
    heard = ("observation", NORTH, 9)
    assert heard in asked.evaluate_trace().supports
    judged = asked.evaluate([north.revoke(credential.id)])
    assert heard not in judged.trace.classes[0].supports
