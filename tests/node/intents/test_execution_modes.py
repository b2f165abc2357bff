"""Tests that a step gets, and is held to, the lowest-impact permitted execution mode that its purpose lists."""

from __future__ import annotations

import base64
import dataclasses
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

import core_steps
from comity.attestation.state_machines.supporting_records import collect_verification_records
from comity.node.client.command_schemas import VerificationRequest
from comity.node.client.problems import RequestRefusedError
from comity.node.client.step_schemas import (
    CodedReason,
    DiscardRequest,
    ExecutionModePrediction,
    MaterializationRequest,
    OutputSpec,
    StartRequest,
    StepRequest,
    StepResponse,
)
from comity.node.core.heads import list_effective_heads
from comity.node.core.intent_state import REASONS_STORED_MAX, IntentState, decode_intent_state
from comity.node.derived_state.step_responses import explain_execution_mode_choice
from comity.node.intents.deciding import decisions
from comity.node.intents.deciding.explanations import explain_step
from comity.node.intents.drafting import credentials_and_tickets
from comity.node.intents.drafting.execution_modes import _choose_execution_mode, list_allowed_execution_modes
from comity.node.intents.drafting.purposes import resolve_purpose
from comity.node.intents.execution import materializations, starts, verifications
from comity.node.signing.step_options import StepOptions, build_step_request
from comity.node.views import intents_and_decisions
from comity.node.views.invalidated_versions import list_own_invalidated_versions
from comity.protocol.bodies.governance import Purpose
from comity.protocol.decision_inputs.execution_modes import (
    EXECUTION_MODES,
    ISOLATED_ENVIRONMENTS,
    get_execution_mode,
    get_mode_environment,
    sort_modes_by_impact,
)
from comity.protocol.serialization.identifiers import sha256
from memory_coalition import FOUR_MEMBERS, INSTITUTE, NORTH, RULES, SOUTH, MemoryCoalition, build_policy_body
from virtual_time_nodes import VirtualTimeNode, advance_time_until, create_standalone_core, run_virtual_nodes

REALMS = ("production", *sorted(ISOLATED_ENVIRONMENTS))
SERVED = ("staged", "isolated", "dry_run")
"""As somebody writes them, in no order."""

NO_PRODUCTION = RULES + (
    '@id("apart") @mode("refuse") @reason("only_apart")\n'
    'forbid(principal, action == Action::"materialize", resource is Asset) when { resource.realm == "production" };\n'
)
CONFIRMED = RULES + (
    '@id("confirm") @mode("defer") @reason("unconfirmed") @needs("approval(class=data-protection-officer)")\n'
    'forbid(principal, action == Action::"materialize", resource is Asset)\n'
    'unless { context.approvals.contains("data-protection-officer") };\n'
)


def build_coalition(*ways: str, rules: str = RULES, realms: tuple[str, ...] = REALMS) -> MemoryCoalition:
    """The purpose `care` is served in these ways, and everybody's automation may act in these realms."""
    purposes = (Purpose("care", ways=ways), Purpose("survival_study"))
    coalition = MemoryCoalition(FOUR_MEMBERS, policy=build_policy_body(rules, purposes=purposes))
    for member in coalition.members.values():
        issued = member.credential("automation/apart", kind="automation", holder_key="node/n1", realms=realms)
        coalition.common.append(issued)
        coalition.distribute_records(issued)
    return coalition


def build_request(output: str, *inputs: str, run: str = "1", isolates: bool = True) -> StepRequest:
    return core_steps.build_step_request(
        output, *inputs, run=f"run-{run}", outputs=[OutputSpec(output, isolates=isolates)]
    )


def build_defaults(coalition: MemoryCoalition, name: str) -> credentials_and_tickets.StepDefaults:
    return credentials_and_tickets.StepDefaults("care", coalition[name].credentials["automation/apart"][1].id)


async def submit_request(
    node: VirtualTimeNode, coalition: MemoryCoalition, step: StepRequest
) -> StepResponse:
    response = await node.service.call(
        lambda: decisions.submit_step(node.core, step, build_defaults(coalition, node.name))
    )
    intent = bytes.fromhex(response.intent)
    await node.service.wait_for_intent(intent, lambda: core_steps.is_decided(node, intent), 30)
    return await node.service.call(lambda: decisions.resolve_step_decision(node.core, intent))


async def materialize(node: VirtualTimeNode, response: StepResponse, content: bytes = b"x") -> bytes:
    (output,) = response.outputs
    started = await node.service.call(
        lambda: starts.record_start(node.core, StartRequest(response.intent, output.asset))
    )
    request = MaterializationRequest(
        response.intent, started.start, output.asset, sha256(content).hex(), len(content), "text/csv"
    )
    materialization = await node.service.call(
        lambda: materializations.record_materialization(node.core, request)
    )
    return bytes.fromhex(materialization.actuation)


async def materialize_in_production(
    node: VirtualTimeNode, coalition: MemoryCoalition, run: str, content: bytes
) -> bytes:
    """Make a version of `plain/a` in production."""
    credential = coalition[NORTH].credentials["automation/main"][1].id
    production_defaults = credentials_and_tickets.StepDefaults("survival_study", credential)
    response = await node.service.call(
        decisions.submit_step, node.core, build_request("plain/a", run=run), production_defaults
    )
    intent = bytes.fromhex(response.intent)
    await advance_time_until(lambda: decisions.resolve_step_decision(node.core, intent).outcome == "execute")
    return await materialize(node, decisions.resolve_step_decision(node.core, intent), content)


def list_tried_modes(response: Any) -> list[tuple[str, str, bool]]:
    return [(mode.way, mode.outcome, mode.chosen) for mode in response.ways]


def get_head(node: VirtualTimeNode, asset: str, realm: str = "production") -> bytes | None:
    heads = list_effective_heads(node.core, asset, "", realm)
    return heads[0].actuation if heads else None


@pytest.mark.slow
async def test_chooses_lowest_impact_mode_listed_for_purpose(autojump_clock) -> None:
    coalition = build_coalition(*SERVED)
    async with run_virtual_nodes(coalition) as nodes:
        response = await submit_request(nodes[NORTH], coalition, build_request("plain/a"))
        assert (response.outcome, response.way) == ("execute", "dry_run")
        assert list_tried_modes(response) == [
            ("dry_run", "execute", True),
            ("isolated", "execute", False),
            ("staged", "execute", False),
        ]


@pytest.mark.slow
async def test_skips_mode_that_credential_does_not_allow(autojump_clock) -> None:
    coalition = build_coalition(*SERVED, realms=("production", "preview/isolated"))
    async with run_virtual_nodes(coalition) as nodes:
        response = await submit_request(nodes[NORTH], coalition, build_request("plain/a"))
        assert (response.outcome, response.way) == ("execute", "isolated")
        assert list_tried_modes(response)[0] == ("dry_run", "refuse", False)
        assert [cause.code for cause in response.ways[0].causes] == ["credential_bound"]


@pytest.mark.slow
async def test_rule_against_production_still_allows_isolated_mode(autojump_clock) -> None:
    coalition = build_coalition("isolated", "staged", rules=NO_PRODUCTION)
    async with run_virtual_nodes(coalition) as nodes:
        response = await submit_request(nodes[NORTH], coalition, build_request("plain/a"))
        assert (response.outcome, response.way) == ("execute", "isolated")
        non_isolating_response = await submit_request(
            nodes[NORTH], coalition, build_request("plain/b", isolates=False)
        )
        assert (non_isolating_response.outcome, non_isolating_response.way) == ("refuse", "staged")


@pytest.mark.slow
async def test_defers_in_lowest_impact_mode_when_all_modes_need_confirmation(autojump_clock) -> None:
    coalition = build_coalition(*SERVED, rules=CONFIRMED)
    async with run_virtual_nodes(coalition) as nodes:
        response = await submit_request(nodes[NORTH], coalition, build_request("plain/a"))
        assert (response.outcome, response.way) == ("defer", "dry_run")
        assert {mode.outcome for mode in response.ways} == {"confirm"}


@pytest.mark.slow
async def test_purpose_without_modes_defaults_to_staged(autojump_clock) -> None:
    coalition = build_coalition()
    async with run_virtual_nodes(coalition) as nodes:
        response = await submit_request(nodes[NORTH], coalition, build_request("plain/a"))
        assert (response.outcome, response.way, response.ways) == ("execute", "staged", [])


async def test_dry_run_is_recorded_but_commits_no_version(autojump_clock) -> None:
    coalition = build_coalition("dry_run")
    async with run_virtual_nodes(coalition) as nodes:
        north = nodes[NORTH]
        response = await submit_request(north, coalition, build_request("plain/a"))
        (output,) = response.outputs
        started = starts.record_start(north.core, StartRequest(response.intent, output.asset))
        digest = sha256(b"x").hex()
        with pytest.raises(RequestRefusedError, match="cannot commit a version"):
            materializations.record_materialization(
                north.core,
                MaterializationRequest(response.intent, started.start, output.asset, digest, 1, "text/csv"),
            )
        discard_request = DiscardRequest(
            response.intent,
            started.start,
            output.asset,
            digest,
            1,
            "text/csv",
            [CodedReason("dry_run")],
            passed=True,
        )
        discard_response = materializations.record_discard(north.core, discard_request)
        materialize_in_production = north.core.record_set.get(bytes.fromhex(discard_response.actuation))
        verified = north.core.record_set.get(bytes.fromhex(discard_response.verification))
        assert materialize_in_production is not None
        assert verified is not None
        assert (materialize_in_production.header.outcome, materialize_in_production.header.realm) == (
            "staged",
            "preview/dry_run",
        )
        assert (verified.header.outcome, verified.header.realm) == ("passed", "preview/dry_run")
        assert get_head(north, output.asset, "preview/dry_run") is None


@pytest.mark.slow
async def test_isolated_version_is_visible_only_in_its_environment(autojump_clock) -> None:
    """And takes no number away that makes its writer contradict itself."""
    coalition = build_coalition("isolated")
    a = f"{NORTH}/plain/a"
    async with run_virtual_nodes(coalition) as nodes:
        north = nodes[NORTH]
        first = await materialize_in_production(north, coalition, "s1", b"s1")
        isolated_version = await materialize(
            north, await submit_request(north, coalition, build_request("plain/a", run="i1"))
        )
        assert (get_head(north, a), get_head(north, a, "preview/isolated")) == (first, isolated_version)
        assert get_head(north, a, "preview/sampled") == first
        # The next step in the same way reads what the first one made; in production nobody does.
        below = await submit_request(north, coalition, build_request("plain/b", "plain/a", run="i1"))
        intent: Any = north.core.record_set.get(bytes.fromhex(below.intent))
        assert intent.body.classes[0].inputs == (isolated_version,)
        second_version = await materialize(
            north, await submit_request(north, coalition, build_request("plain/a", run="i2")), b"y"
        )
        second = await materialize_in_production(north, coalition, "s2", b"s2")
        record: Any = north.core.record_set.get(second)
        assert (record.body.generation, record.body.previous) == (4, first)
        assert (get_head(north, a), get_head(north, a, "preview/isolated")) == (second, second)
        assert second_version != isolated_version
        assert not [
            r for node in nodes.values() for r in node.core.record_set.state.list_by_kind("misbehaviour")
        ]


async def test_step_reads_isolated_input_when_purpose_also_allows_staged(autojump_clock) -> None:
    coalition = build_coalition("isolated", "staged")
    async with run_virtual_nodes(coalition) as nodes:
        north = nodes[NORTH]
        isolated_version = await materialize(
            north, await submit_request(north, coalition, build_request("plain/a"))
        )
        below = await submit_request(north, coalition, build_request("plain/b", "plain/a"))
        assert (below.outcome, below.way) == ("execute", "isolated")
        assert list_tried_modes(below) == [("isolated", "execute", True), ("staged", "defer", False)]
        assert [cause.code for cause in below.ways[1].causes] == ["input_without_lineage"]
        intent: Any = north.core.record_set.get(bytes.fromhex(below.intent))
        assert intent.body.classes[0].inputs == (isolated_version,)
        with pytest.raises(RequestRefusedError, match="no materialization record for"):
            await submit_request(north, coalition, build_request("plain/c", "plain/nothing"))


async def test_production_version_supersedes_invalidated_isolated_version(autojump_clock) -> None:
    """It is counted for an alert, which ends when a newer version is made."""
    coalition = build_coalition("isolated")
    async with run_virtual_nodes(coalition) as nodes:
        north = nodes[NORTH]
        isolated_version = await materialize(
            north, await submit_request(north, coalition, build_request("plain/a"))
        )
        failed = VerificationRequest(isolated_version.hex(), "failed")
        await north.service.call(lambda: verifications.record_verification(north.core, failed))
        await advance_time_until(
            lambda: [version.newest for version in list_own_invalidated_versions(north.core)] == [True]
        )
        await materialize_in_production(north, coalition, "2", b"x")
        assert [version.newest for version in list_own_invalidated_versions(north.core)] == [False]


@pytest.mark.slow
async def test_production_cannot_use_isolated_version(autojump_clock) -> None:
    coalition = build_coalition("isolated")
    async with run_virtual_nodes(coalition) as nodes:
        north = nodes[NORTH]
        south = nodes[SOUTH]
        isolated_version = await materialize(
            north, await submit_request(north, coalition, build_request("plain/a"))
        )
        await south.service.fetch_head(f"{NORTH}/plain/a", "")
        assert south.core.record_set.get(isolated_version) is None, "it is told to nobody"
        await south.service.call(
            lambda: south.core.admit_records(
                collect_verification_records(north.core.record_set, isolated_version)
            )
        )
        assert south.core.record_set.get(isolated_version) is not None
        assert get_head(south, f"{NORTH}/plain/a") is None
        tracked = coalition.decide(coalition[INSTITUTE].intent("plain/x", inputs=(isolated_version,)))
        assert tracked.status != "permitted"


@pytest.mark.slow
async def test_step_keeps_its_mode_after_rules_change(autojump_clock) -> None:
    """However rules have changed since: nothing becomes more harmful, or another thing, while it runs."""
    coalition = build_coalition(*SERVED)
    async with run_virtual_nodes(coalition) as nodes:
        north = nodes[NORTH]
        await materialize_in_production(north, coalition, "1", b"x")
        first = await submit_request(north, coalition, build_request("plain/b", "plain/a"))
        assert first.way == "dry_run"
        rules = (
            '@id("ok") permit(principal, action, resource);\n'
            '@id("no_trials") @mode("refuse") @reason("no_trials") forbid(principal, action, resource is Asset)'
            ' when { resource.realm == "preview/dry_run" };'
        )
        owner_policy = coalition[NORTH].owner_policy(1, rules=rules)
        await north.service.call(lambda: north.core.admit_records([owner_policy]))
        second_response = await submit_request(north, coalition, build_request("plain/b", "plain/a"))
        assert (second_response.intent, second_response.way, second_response.ways) == (
            first.intent,
            "dry_run",
            first.ways,
        )
        other = await submit_request(north, coalition, build_request("plain/b", "plain/a", run="2"))
        assert other.way == "isolated"
        assert [cause.code for cause in other.ways[0].causes] == ["no_trials"]


async def test_every_response_lists_evaluated_modes(autojump_clock) -> None:
    """The launch gate has asked before the step does, perhaps in another process of the node."""
    coalition = build_coalition(*SERVED, realms=("production", "preview/isolated"))
    ticket = coalition[NORTH].ticket("automation/apart", ("plain/a",))
    async with run_virtual_nodes(coalition) as nodes:
        north = nodes[NORTH]
        step = dataclasses.replace(
            build_request("plain/a"), ticket=base64.b64encode(ticket.to_bytes()).decode()
        )
        first = await submit_request(north, coalition, step)
        assert [mode for mode, _, _ in list_tried_modes(first)] == ["dry_run", "isolated", "staged"]
        assert first.ways[0].causes[0].message
        assert first.way_reason == "it is the lowest-impact execution mode that would be permitted"
        second_response = await north.service.call(
            lambda: decisions.submit_step(north.core, step, build_defaults(coalition, NORTH))
        )
        assert (second_response.intent, second_response.ways, second_response.way_reason) == (
            first.intent,
            first.ways,
            first.way_reason,
        )
        details = intents_and_decisions.build_intent_details(north.core, bytes.fromhex(first.intent))
        assert [row["way"] for row in details["ways"]] == ["dry_run", "isolated", "staged"]
        await north.stop()
        restarted_node = north.create_restarted_node()
        restarted_node.core.resume_intents()
        later = decisions.resolve_step_decision(restarted_node.core, bytes.fromhex(first.intent))
        assert (later.way, later.ways) == ("isolated", first.ways)
        tracked_intent = restarted_node.core.requester.get_tracked_intent(bytes.fromhex(first.intent))
        assert tracked_intent is not None
        assert ticket.id in {record.id for record in tracked_intent.offered}


def test_decodes_intent_state_from_earlier_releases() -> None:
    ways = [ExecutionModePrediction("staged", "confirm", chosen=True)]
    listed = msgspec.json.encode(ways)
    assert decode_intent_state(bytes(32) + listed) == IntentState(ways=ways)
    assert decode_intent_state(b"t" * 32 + b'{"ways":%b}' % listed) == IntentState(
        b"t" * 32, ways, together=True
    )


@pytest.mark.parametrize("together", [False, True])
@pytest.mark.parametrize("ticket", [b"", bytes(31) + b"x", b"x" + bytes(31)])
def test_intent_state_round_trips(ticket: bytes, *, together: bool) -> None:
    causes = [CodedReason("only_apart", {"n": 1}, "rule", "a sentence")] * (REASONS_STORED_MAX + 1)
    for ways in (
        [],
        [
            ExecutionModePrediction("dry_run", "refuse", causes=causes),
            ExecutionModePrediction("staged", "confirm", chosen=True),
        ],
    ):
        for declined in ({}, {SOUTH: "clock"}):
            state = decode_intent_state(IntentState(ticket, ways, together, declined).encode())
            assert (state.ticket, state.together, state.declined) == (ticket, together, declined)
        default_state = decode_intent_state(IntentState(ticket, ways, together).encode())
        assert [(mode.way, mode.outcome, mode.chosen) for mode in default_state.ways] == [
            (mode.way, mode.outcome, mode.chosen) for mode in ways
        ]
        assert all(len(mode.causes) <= REASONS_STORED_MAX for mode in default_state.ways)


@pytest.mark.parametrize(
    ("outcomes", "reason"),
    [
        ([], ""),
        (["refuse"], "only execution mode"),
        (["refuse", "execute"], "lowest-impact execution mode that would be permitted"),
        (
            ["refuse", "restrict"],
            "would be permitted, and the output is restricted to what the permit allows",
        ),
        (["confirm", "execute"], "would be permitted; dry_run would require a person's approval"),
        (["refuse", "confirm"], "without a person's approval"),
        (["refuse", "defer"], "no execution mode would be permitted, so"),
    ],
)
def test_message_explains_why_mode_was_chosen(outcomes: list[Any], reason: str) -> None:
    """Of these the last is the one that is taken."""
    ways = [
        ExecutionModePrediction(mode, outcome)
        for mode, outcome in zip(EXECUTION_MODES, outcomes, strict=False)
    ]
    ways[-1:] = [dataclasses.replace(mode, chosen=True) for mode in ways[-1:]]
    assert reason in explain_execution_mode_choice(ways)
    assert bool(reason) == bool(explain_execution_mode_choice(ways))


async def test_explain_assumes_isolating_reversible_store_by_default(autojump_clock) -> None:
    """It says the way that the step really takes, and rules on what can be taken back see that it can."""
    rules = RULES + (
        '@id("final") @mode("defer") @reason("cannot_be_taken_back")'
        ' @needs("approval(class=data-protection-officer)")\n'
        'forbid(principal, action == Action::"materialize", resource is Asset) unless { context.reversible };\n'
    )
    coalition = build_coalition("dry_run", "staged", rules=rules)
    build_core = create_standalone_core(coalition, NORTH)

    def explain(**options: Any) -> Any:
        step = build_step_request(None, StepOptions(("plain/a",), **options))
        return explain_step(build_core, step, build_defaults(coalition, NORTH), frozenset(FOUR_MEMBERS))

    explanation = explain()
    assert (explanation.outcome, explanation.way, explanation.way_reason) == (
        "execute",
        "dry_run",
        "it is the lowest-impact execution mode that would be permitted",
    )
    assert (explain(isolates=False).outcome, explain(isolates=False).way) == ("execute", "staged")
    assert [cause.code for cause in explain(reversible=False).causes] == ["cannot_be_taken_back"]


@pytest.mark.slow
async def test_explain_chooses_same_mode_as_real_request(autojump_clock) -> None:
    coalition = build_coalition(*SERVED, realms=("production", "preview/isolated"))
    async with run_virtual_nodes(coalition) as nodes:
        north = nodes[NORTH]
        explanation = explain_step(
            north.core, build_request("plain/a"), build_defaults(coalition, NORTH), frozenset(FOUR_MEMBERS)
        )
        response = await submit_request(north, coalition, build_request("plain/a"))
        assert (explanation.way, list_tried_modes(explanation)) == (response.way, list_tried_modes(response))


async def test_step_that_supports_none_of_purpose_modes_is_refused(autojump_clock) -> None:
    coalition = build_coalition("dry_run", "isolated")
    build_core = create_standalone_core(coalition, NORTH)
    with pytest.raises(RequestRefusedError) as caught:
        decisions.submit_step(
            build_core, build_request("plain/a", isolates=False), build_defaults(coalition, NORTH)
        )
    assert caught.value.code == "way_not_possible"
    assert "dry_run, isolated" in caught.value.message


def test_modes_of_several_policies_are_intersected() -> None:
    coalition = build_coalition("dry_run", "isolated", "staged")
    build_core = create_standalone_core(coalition, NORTH)
    governance: Any = build_core.record_set.get_governance()
    (first_policy,) = governance.policies
    for ways, expected in (
        (("staged", "isolated"), ("isolated", "staged")),
        ((), ("dry_run", "isolated", "staged")),
    ):
        policy = msgspec.structs.replace(first_policy.policy, purposes=(Purpose("care", ways=ways),))
        policies = (first_policy, dataclasses.replace(first_policy, policy=policy))
        build_core.record_set._governance = dataclasses.replace(governance, policies=policies)
        assert (
            list_allowed_execution_modes(
                build_core, build_request("plain/a"), build_defaults(coalition, NORTH)
            )
            == expected
        )


def test_explain_assumes_governed_step_tier_for_every_mode() -> None:
    coalition = build_coalition("isolated", "staged")
    build_core = create_standalone_core(coalition, NORTH)
    explanation = explain_step(
        build_core, build_request("guarded"), build_defaults(coalition, NORTH), frozenset(FOUR_MEMBERS)
    )
    assert list_tried_modes(explanation) == [("isolated", "execute", True), ("staged", "execute", False)]


@pytest.mark.slow
@given(st.lists(st.sampled_from((*EXECUTION_MODES, "of_a_later_version"))))
def test_modes_sort_by_impact_regardless_of_input_order(declared_modes: list[str]) -> None:
    ordered = sort_modes_by_impact(declared_modes)
    assert ordered == sort_modes_by_impact(reversed(declared_modes))
    assert set(ordered) == set(declared_modes) & set(EXECUTION_MODES)
    assert [EXECUTION_MODES.index(mode) for mode in ordered] == sorted(
        EXECUTION_MODES.index(mode) for mode in ordered
    )


OUTCOMES: st.SearchStrategy[Any] = st.sampled_from(["execute", "restrict", "confirm", "defer", "refuse"])


@pytest.mark.slow
@given(st.lists(st.sampled_from(EXECUTION_MODES), min_size=1, unique=True), st.data())
def test_choice_is_lowest_impact_permitted_mode_for_any_outcomes(
    ways: list[Any], data: st.DataObject
) -> None:
    ordered = sort_modes_by_impact(ways)
    outcomes: dict[Any, ExecutionModePrediction] = {
        mode: ExecutionModePrediction(mode, data.draw(OUTCOMES)) for mode in ordered
    }
    chosen = _choose_execution_mode(ordered, outcomes)
    permitted_modes = [mode for mode in ordered if outcomes[mode].outcome in ("execute", "restrict")]
    deferred_modes = [mode for mode in ordered if outcomes[mode].outcome == "confirm"]
    assert chosen == (permitted_modes or deferred_modes or [ordered[-1]])[0]


def test_mode_round_trips_through_its_environment() -> None:
    for mode in EXECUTION_MODES:
        realm = get_mode_environment(mode)
        assert (realm is None) == (mode == "staged")
        assert get_execution_mode(realm or "production") == mode
    assert get_execution_mode("preview/dev") == "staged"


def test_purpose_defaults_to_only_purpose_in_policies() -> None:
    def build_core(*names: str) -> Any:
        bundle = SimpleNamespace(policy=SimpleNamespace(purposes=[Purpose(name) for name in names]))
        return SimpleNamespace(policies=(bundle, bundle))

    assert [resolve_purpose(build_core(*names), "") for names in ((), ("care",), ("care", "study"))] == [
        "",
        "care",
        "",
    ]
    assert resolve_purpose(build_core("care"), "study") == "study"
