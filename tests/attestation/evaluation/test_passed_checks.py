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


def evaluate_inputs(coalition: MemoryCoalition, inputs: tuple[bytes, ...], run: str) -> Any:
    """What the board finds of a work on the inputs."""
    tracked = coalition.decide(coalition[INSTITUTE].intent("survival", inputs=inputs, run=run))
    return tracked.votes[BOARD].body.judgements[0].outcome


def build_scenario(**policy: Any) -> tuple[MemoryCoalition, bytes, bytes]:
    """Two clinics have released, and the institute holds both."""
    coalition = MemoryCoalition(policy=build_policy_body(RULES + DEMANDING, **policy))
    version_ids = [materialize_released_asset(coalition, name).id for name in (NORTH, SOUTH)]
    for name in (NORTH, SOUTH):
        copy_execution_records(coalition, name, INSTITUTE)
    return coalition, version_ids[0], version_ids[1]


@pytest.mark.slow
def test_required_check_must_pass_for_every_input_version() -> None:
    coalition, north, south = build_scenario()
    institute = coalition[INSTITUTE]
    assert [c.code for c in evaluate_inputs(coalition, (north, south), "1").causes] == ["check_missing"]
    institute.record_set.admit([coalition[NORTH].sign_check_result(north, "row_count")])
    assert evaluate_inputs(coalition, (north, south), "2").mode == "defer"
    assert evaluate_inputs(coalition, (north,), "3").mode == "execute"
    institute.record_set.admit([coalition[SOUTH].sign_verification(south, "row_count")])
    assert evaluate_inputs(coalition, (north, south), "4").mode == "execute"


@pytest.mark.slow
@pytest.mark.parametrize("observers", [(), (BOARD,)])
def test_only_members_allowed_to_fail_version_can_report_it_passed(observers: tuple[str, ...]) -> None:
    coalition, north, _ = build_scenario(observers=observers)
    institute = coalition[INSTITUTE]
    institute.record_set.admit(
        [
            institute.sign_check_result(north, "row_count"),
            coalition[SOUTH].sign_check_result(north, "row_count"),
        ]
    )
    assert evaluate_inputs(coalition, (north,), "1").mode == "defer", (
        "neither the requester nor a stranger has a say over it"
    )
    institute.record_set.admit([coalition[BOARD].sign_check_result(north, "row_count")])
    assert evaluate_inputs(coalition, (north,), "2").mode == ("execute" if observers else "defer")


@pytest.mark.slow
def test_non_matching_or_expired_check_results_are_ignored() -> None:
    coalition, north, _ = build_scenario()
    clinic = coalition[NORTH]

    def build_other_observations() -> list[SignedRecord]:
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

    coalition[INSTITUTE].record_set.admit(build_other_observations())
    assert evaluate_inputs(coalition, (north,), "1").mode == "defer"


@pytest.mark.slow
def test_revoked_check_result_is_ignored() -> None:
    coalition, north, _ = build_scenario()
    observation = coalition[NORTH].sign_check_result(north, "row_count")
    coalition[INSTITUTE].record_set.admit([observation])
    assert evaluate_inputs(coalition, (north,), "1").mode == "execute"
    coalition.distribute_records(observation, coalition[NORTH].revoke(observation.id))
    assert evaluate_inputs(coalition, (north,), "2").mode == "defer"


def test_overlong_check_name_does_not_block_step() -> None:
    coalition = MemoryCoalition(policy=build_policy_body(RULES + DEMANDING))
    institute = coalition[INSTITUTE]
    path = "/".join(["plain", *["x" * 100] * 2])
    group = PartitionGroup(asset=f"{INSTITUTE}/{path}", items=(OutputPartition(generation=1),))
    materialization = institute.record_materialization(
        obtain_permit(coalition, institute.intent(groups=(group,)))
    )
    institute.record_set.admit(
        [
            institute.sign_check_result(materialization.id, "y" * 200),
            institute.sign_check_result(materialization.id, "z"),
        ]
    )
    tracked = coalition.decide(institute.intent("plain/a", inputs=(materialization.id,), run="2"))
    assert tracked.status == "permitted"


@pytest.mark.parametrize("kind", ["observation", "verification"])
def test_positive_report_adds_no_weight_after_credential_is_revoked(kind: str) -> None:
    """Whoever stole an agent's key would else lend weight with it for as long as the credential was to last."""
    scenario = VoteScenario(coalition=MemoryCoalition(policy=build_policy_body(observation_weight=9)))
    north = scenario.memory_coalition[NORTH]
    credential = north.credential("agent/a1", kind="agent", actions=("observe",))
    north.node = north.credentials["agent/a1"][0]
    intent = scenario.intent.id
    observation = (
        north.sign_verification(intent) if kind == "verification" else north.observe(intent, "passed")
    )
    scenario.relied_records += [credential, observation]
    expected_support = ("observation", NORTH, 9)
    assert expected_support in scenario.evaluate_trace().supports
    evaluation = scenario.evaluate([north.revoke(credential.id)])
    assert expected_support not in evaluation.trace.classes[0].supports
