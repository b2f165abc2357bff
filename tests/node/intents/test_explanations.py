"""Tests dry runs in the core: nothing is submitted or stored, and no dry-run record could be submitted for real."""

from __future__ import annotations

from dataclasses import replace
from random import Random

import pytest

from comity.attestation.evaluation.evaluation_context import EvaluationContext, EvaluationFault
from comity.attestation.evaluation.unblocking_needs import DeferralExplanation, explain_deferral
from comity.node.cli.decisions.intent_output import print_dry_run_result
from comity.node.cli.terminal.output import Console
from comity.node.client.problems import RequestRefusedError
from comity.node.client.step_schemas import InputSpec, OutputSpec
from comity.node.intents.deciding import explanations
from comity.node.intents.deciding.explanations import ORCHESTRATOR, explain_step
from comity.node.intents.drafting.drafts import draft_intent, is_governed
from core_steps import build_step_defaults, build_step_request
from memory_coalition import BOARD, FOUR_MEMBERS, NORTH, RULES, START, MemoryCoalition, build_policy_body
from memory_network import MemoryNetwork
from next_epochs import build_next_epoch
from virtual_time_nodes import TrioClock, VirtualTimeNode, create_standalone_core

APPROVED = """
@id("officer") @mode("defer") @reason("approval_missing") @needs("approval(class=data-protection-officer)")
forbid(principal, action == Action::"materialize", resource in DataClass::"released")
unless { context.approvals.contains("data-protection-officer") };
"""


def create_isolated_node(coalition: MemoryCoalition) -> VirtualTimeNode:
    """A node that reaches nobody."""
    node = VirtualTimeNode(coalition[NORTH], MemoryNetwork(Random(1)), TrioClock())
    node.core.admit_records(coalition.common)
    node.core.drain_outbox()
    return node


async def test_dry_run_intent_differs_from_real_intent_and_is_not_stored(
    autojump_clock: object, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Or its ask, signed and thrown away, would contradict the real ask of the same second."""
    coalition = MemoryCoalition()
    node = create_isolated_node(coalition)
    cases: list[EvaluationContext] = []

    def build_deferral_explanation(case: EvaluationContext) -> DeferralExplanation:
        cases.append(case)
        return explain_deferral(case)

    monkeypatch.setattr(explanations, "explain_deferral", build_deferral_explanation)
    explain_step(
        node.core,
        build_step_request("plain/a"),
        build_step_defaults(coalition, NORTH),
        frozenset(FOUR_MEMBERS),
    )
    (case,) = cases
    assert case.intent.body.run.orchestrator == ORCHESTRATOR
    assert (
        case.intent.id
        != draft_intent(
            node.core, build_step_request("plain/a"), build_step_defaults(coalition, NORTH)
        ).intent.id
    )
    for record in (case.intent, case.vote_request):
        assert node.core.record_set.peek(record.id) is None
        assert node.store.find_existing_ids([record.id]) == frozenset()
    assert node.core.drain_outbox() == []


async def test_dry_run_reports_evaluation_fault_as_deferral(
    autojump_clock: object, monkeypatch: pytest.MonkeyPatch
) -> None:
    coalition = MemoryCoalition()
    node = create_isolated_node(coalition)
    fault = DeferralExplanation(EvaluationFault("policy_fault", "policy_engine_failed"))
    monkeypatch.setattr(explanations, "explain_deferral", lambda case: fault)
    response = explain_step(
        node.core,
        build_step_request("plain/a"),
        build_step_defaults(coalition, NORTH),
        frozenset(FOUR_MEMBERS),
    )
    assert (response.outcome, response.causes[0].code, response.outputs) == ("defer", "policy_fault", [])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("output", "reachable", "outcome"),
    [
        ("plain/a", FOUR_MEMBERS, "execute"),
        ("plain/a", FOUR_MEMBERS[:2], "held"),
        ("pooled", FOUR_MEMBERS, "defer"),
        ("forbidden/a", FOUR_MEMBERS, "refuse"),
        ("scratch", FOUR_MEMBERS, "ungoverned"),
    ],
)
async def test_dry_run_predicts_outcome(
    autojump_clock: object, output: str, reachable: tuple[str, ...], outcome: str
) -> None:
    coalition = MemoryCoalition()
    node = create_isolated_node(coalition)
    response = explain_step(
        node.core, build_step_request(output), build_step_defaults(coalition, NORTH), frozenset(reachable)
    )
    assert response.outcome == outcome


async def test_former_members_data_stays_governed(autojump_clock: object) -> None:
    """Its domain is no part of an own name, or else patterns such as `*/patients` would not match any more."""
    coalition = MemoryCoalition()
    node = create_isolated_node(coalition)
    reads = replace(build_step_request("notes"), inputs=[InputSpec(f"{BOARD}/patients")])
    assert is_governed(node.core, reads)
    node.core.accept_epoch(build_next_epoch(coalition, START - 1, without=(BOARD,)))
    assert BOARD not in node.core.record_set.epoch.members
    assert is_governed(node.core, reads)
    with pytest.raises(
        RequestRefusedError, match=f"no materialization record for {BOARD}/patients"
    ) as refused:
        draft_intent(node.core, reads, build_step_defaults(coalition, NORTH))
    assert "writes this asset has left the coalition" in refused.value.hint


def test_dry_run_shows_restrictions_that_would_apply_after_approval(capsys) -> None:
    coalition = MemoryCoalition(policy=build_policy_body(RULES + APPROVED))
    core = create_standalone_core(coalition, NORTH)
    output = OutputSpec("released", columns=["inst", "time", "age"], isolates=True)
    request = replace(build_step_request("released"), outputs=[output], purpose="survival_study")
    response = explain_step(core, request, build_step_defaults(coalition, NORTH), frozenset(FOUR_MEMBERS))
    assert (response.outcome, response.outputs) == ("defer", [])
    ((permitted,),) = response.lifted
    assert permitted.columns
    assert set(permitted.columns) < set(output.columns)
    print_dry_run_result(Console(), response)
    kept_columns = ", ".join(permitted.columns)
    assert (
        f"once these requirements are met, the step would run\n    restrict {NORTH}/released: columns {kept_columns}\n"
        in capsys.readouterr().out
    )
