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


def world_of(*ways: str, rules: str = RULES, realms: tuple[str, ...] = REALMS) -> MemoryCoalition:
    """The purpose `care` is served in these ways, and everybody's automation may act in these realms."""
    purposes = (Purpose("care", ways=ways), Purpose("survival_study"))
    world = MemoryCoalition(FOUR_MEMBERS, policy=build_policy_body(rules, purposes=purposes))
    for member in world.members.values():
        issued = member.credential("automation/apart", kind="automation", held_by="node/n1", realms=realms)
        world.common.append(issued)
        world.distribute_records(issued)
    return world


def form(output: str, *inputs: str, run: str = "1", isolates: bool = True) -> StepRequest:
    return core_steps.build_step_request(
        output, *inputs, run=f"run-{run}", outputs=[OutputSpec(output, isolates=isolates)]
    )


def defaults(world: MemoryCoalition, name: str) -> credentials_and_tickets.StepDefaults:
    return credentials_and_tickets.StepDefaults("care", world[name].credentials["automation/apart"][1].id)


async def asked(node: VirtualTimeNode, world: MemoryCoalition, step: StepRequest) -> StepResponse:
    answer = await node.service.call(
        lambda: decisions.submit_step(node.core, step, defaults(world, node.name))
    )
    intent = bytes.fromhex(answer.intent)
    await node.service.wait_for_intent(intent, lambda: core_steps.is_decided(node, intent), 30)
    return await node.service.call(lambda: decisions.resolve_step_decision(node.core, intent))


async def made(node: VirtualTimeNode, answer: StepResponse, content: bytes = b"x") -> bytes:
    (output,) = answer.outputs
    started = await node.service.call(
        lambda: starts.record_start(node.core, StartRequest(answer.intent, output.asset))
    )
    said = MaterializationRequest(
        answer.intent, started.start, output.asset, sha256(content).hex(), len(content), "text/csv"
    )
    done = await node.service.call(lambda: materializations.record_materialization(node.core, said))
    return bytes.fromhex(done.actuation)


async def staged(node: VirtualTimeNode, world: MemoryCoalition, run: str, content: bytes) -> bytes:
    """Make a version of `plain/a` in production."""
    credential = world[NORTH].credentials["automation/main"][1].id
    production = credentials_and_tickets.StepDefaults("survival_study", credential)
    answer = await node.service.call(decisions.submit_step, node.core, form("plain/a", run=run), production)
    intent = bytes.fromhex(answer.intent)
    await advance_time_until(lambda: decisions.resolve_step_decision(node.core, intent).outcome == "execute")
    return await made(node, decisions.resolve_step_decision(node.core, intent), content)


def tried(answer: Any) -> list[tuple[str, str, bool]]:
    return [(each.way, each.outcome, each.chosen) for each in answer.ways]


def head(node: VirtualTimeNode, asset: str, realm: str = "production") -> bytes | None:
    heads = list_effective_heads(node.core, asset, "", realm)
    return heads[0].actuation if heads else None


@pytest.mark.slow
async def test_chooses_lowest_impact_mode_listed_for_purpose(autojump_clock) -> None:
    world = world_of(*SERVED)
    async with run_virtual_nodes(world) as nodes:
        answer = await asked(nodes[NORTH], world, form("plain/a"))
        assert (answer.outcome, answer.way) == ("execute", "dry_run")
        assert tried(answer) == [
            ("dry_run", "execute", True),
            ("isolated", "execute", False),
            ("staged", "execute", False),
        ]


@pytest.mark.slow
async def test_skips_mode_that_credential_does_not_allow(autojump_clock) -> None:
    world = world_of(*SERVED, realms=("production", "preview/isolated"))
    async with run_virtual_nodes(world) as nodes:
        answer = await asked(nodes[NORTH], world, form("plain/a"))
        assert (answer.outcome, answer.way) == ("execute", "isolated")
        assert tried(answer)[0] == ("dry_run", "refuse", False)
        assert [cause.code for cause in answer.ways[0].causes] == ["credential_bound"]


@pytest.mark.slow
async def test_rule_against_production_still_allows_isolated_mode(autojump_clock) -> None:
    world = world_of("isolated", "staged", rules=NO_PRODUCTION)
    async with run_virtual_nodes(world) as nodes:
        answer = await asked(nodes[NORTH], world, form("plain/a"))
        assert (answer.outcome, answer.way) == ("execute", "isolated")
        unable = await asked(nodes[NORTH], world, form("plain/b", isolates=False))
        assert (unable.outcome, unable.way) == ("refuse", "staged")


@pytest.mark.slow
async def test_defers_in_lowest_impact_mode_when_all_modes_need_confirmation(autojump_clock) -> None:
    world = world_of(*SERVED, rules=CONFIRMED)
    async with run_virtual_nodes(world) as nodes:
        answer = await asked(nodes[NORTH], world, form("plain/a"))
        assert (answer.outcome, answer.way) == ("defer", "dry_run")
        assert {each.outcome for each in answer.ways} == {"confirm"}


@pytest.mark.slow
async def test_purpose_without_modes_defaults_to_staged(autojump_clock) -> None:
    world = world_of()
    async with run_virtual_nodes(world) as nodes:
        answer = await asked(nodes[NORTH], world, form("plain/a"))
        assert (answer.outcome, answer.way, answer.ways) == ("execute", "staged", [])


async def test_dry_run_is_recorded_but_commits_no_version(autojump_clock) -> None:
    world = world_of("dry_run")
    async with run_virtual_nodes(world) as nodes:
        north = nodes[NORTH]
        answer = await asked(north, world, form("plain/a"))
        (output,) = answer.outputs
        started = starts.record_start(north.core, StartRequest(answer.intent, output.asset))
        digest = sha256(b"x").hex()
        with pytest.raises(RequestRefusedError, match="cannot commit a version"):
            materializations.record_materialization(
                north.core,
                MaterializationRequest(answer.intent, started.start, output.asset, digest, 1, "text/csv"),
            )
        ended = DiscardRequest(
            answer.intent,
            started.start,
            output.asset,
            digest,
            1,
            "text/csv",
            [CodedReason("dry_run")],
            passed=True,
        )
        said = materializations.record_discard(north.core, ended)
        staged = north.core.record_set.get(bytes.fromhex(said.actuation))
        verified = north.core.record_set.get(bytes.fromhex(said.verification))
        assert staged is not None
        assert verified is not None
        assert (staged.header.outcome, staged.header.realm) == ("staged", "preview/dry_run")
        assert (verified.header.outcome, verified.header.realm) == ("passed", "preview/dry_run")
        assert head(north, output.asset, "preview/dry_run") is None


@pytest.mark.slow
async def test_isolated_version_is_visible_only_in_its_environment(autojump_clock) -> None:
    """And takes no number away that makes its writer contradict itself."""
    world = world_of("isolated")
    a = f"{NORTH}/plain/a"
    async with run_virtual_nodes(world) as nodes:
        north = nodes[NORTH]
        first = await staged(north, world, "s1", b"s1")
        apart = await made(north, await asked(north, world, form("plain/a", run="i1")))
        assert (head(north, a), head(north, a, "preview/isolated")) == (first, apart)
        assert head(north, a, "preview/sampled") == first
        # The next step in the same way reads what the first one made; in production nobody does.
        below = await asked(north, world, form("plain/b", "plain/a", run="i1"))
        intent: Any = north.core.record_set.get(bytes.fromhex(below.intent))
        assert intent.body.classes[0].inputs == (apart,)
        again = await made(north, await asked(north, world, form("plain/a", run="i2")), b"y")
        second = await staged(north, world, "s2", b"s2")
        record: Any = north.core.record_set.get(second)
        assert (record.body.generation, record.body.previous) == (4, first)
        assert (head(north, a), head(north, a, "preview/isolated")) == (second, second)
        assert again != apart
        assert not [
            r for node in nodes.values() for r in node.core.record_set.state.list_by_kind("misbehaviour")
        ]


async def test_step_reads_isolated_input_when_purpose_also_allows_staged(autojump_clock) -> None:
    world = world_of("isolated", "staged")
    async with run_virtual_nodes(world) as nodes:
        north = nodes[NORTH]
        apart = await made(north, await asked(north, world, form("plain/a")))
        below = await asked(north, world, form("plain/b", "plain/a"))
        assert (below.outcome, below.way) == ("execute", "isolated")
        assert tried(below) == [("isolated", "execute", True), ("staged", "defer", False)]
        assert [cause.code for cause in below.ways[1].causes] == ["input_without_lineage"]
        intent: Any = north.core.record_set.get(bytes.fromhex(below.intent))
        assert intent.body.classes[0].inputs == (apart,)
        with pytest.raises(RequestRefusedError, match="no materialization record for"):
            await asked(north, world, form("plain/c", "plain/nothing"))


async def test_production_version_supersedes_invalidated_isolated_version(autojump_clock) -> None:
    """It is counted for an alert, which ends when a newer version is made."""
    world = world_of("isolated")
    async with run_virtual_nodes(world) as nodes:
        north = nodes[NORTH]
        apart = await made(north, await asked(north, world, form("plain/a")))
        failed = VerificationRequest(apart.hex(), "failed")
        await north.service.call(lambda: verifications.record_verification(north.core, failed))
        await advance_time_until(
            lambda: [each.newest for each in list_own_invalidated_versions(north.core)] == [True]
        )
        await staged(north, world, "2", b"x")
        assert [each.newest for each in list_own_invalidated_versions(north.core)] == [False]


@pytest.mark.slow
async def test_production_cannot_use_isolated_version(autojump_clock) -> None:
    world = world_of("isolated")
    async with run_virtual_nodes(world) as nodes:
        north = nodes[NORTH]
        south = nodes[SOUTH]
        apart = await made(north, await asked(north, world, form("plain/a")))
        await south.service.fetch_head(f"{NORTH}/plain/a", "")
        assert south.core.record_set.get(apart) is None, "it is told to nobody"
        await south.service.call(
            lambda: south.core.admit_records(collect_verification_records(north.core.record_set, apart))
        )
        assert south.core.record_set.get(apart) is not None
        assert head(south, f"{NORTH}/plain/a") is None
        tracked = world.decide(world[INSTITUTE].intent("plain/x", inputs=(apart,)))
        assert tracked.status != "permitted"


@pytest.mark.slow
async def test_step_keeps_its_mode_after_rules_change(autojump_clock) -> None:
    """However rules have changed since: nothing becomes more harmful, or another thing, while it runs."""
    world = world_of(*SERVED)
    async with run_virtual_nodes(world) as nodes:
        north = nodes[NORTH]
        await staged(north, world, "1", b"x")
        first = await asked(north, world, form("plain/b", "plain/a"))
        assert first.way == "dry_run"
        rules = (
            '@id("ok") permit(principal, action, resource);\n'
            '@id("no_trials") @mode("refuse") @reason("no_trials") forbid(principal, action, resource is Asset)'
            ' when { resource.realm == "preview/dry_run" };'
        )
        said = world[NORTH].owner_policy(1, rules=rules)
        await north.service.call(lambda: north.core.admit_records([said]))
        again = await asked(north, world, form("plain/b", "plain/a"))
        assert (again.intent, again.way, again.ways) == (first.intent, "dry_run", first.ways)
        other = await asked(north, world, form("plain/b", "plain/a", run="2"))
        assert other.way == "isolated"
        assert [cause.code for cause in other.ways[0].causes] == ["no_trials"]


async def test_every_response_lists_evaluated_modes(autojump_clock) -> None:
    """The launch gate has asked before the step does, perhaps in another process of the node."""
    world = world_of(*SERVED, realms=("production", "preview/isolated"))
    ticket = world[NORTH].ticket("automation/apart", ("plain/a",))
    async with run_virtual_nodes(world) as nodes:
        north = nodes[NORTH]
        step = dataclasses.replace(form("plain/a"), ticket=base64.b64encode(ticket.to_bytes()).decode())
        first = await asked(north, world, step)
        assert [way for way, _, _ in tried(first)] == ["dry_run", "isolated", "staged"]
        assert first.ways[0].causes[0].message
        assert first.way_reason == "it is the lowest-impact execution mode that would be permitted"
        again = await north.service.call(
            lambda: decisions.submit_step(north.core, step, defaults(world, NORTH))
        )
        assert (again.intent, again.ways, again.way_reason) == (first.intent, first.ways, first.way_reason)
        shown = intents_and_decisions.build_intent_details(north.core, bytes.fromhex(first.intent))
        assert [each["way"] for each in shown["ways"]] == ["dry_run", "isolated", "staged"]
        await north.stop()
        reborn = north.create_restarted_node()
        reborn.core.resume_intents()
        later = decisions.resolve_step_decision(reborn.core, bytes.fromhex(first.intent))
        assert (later.way, later.ways) == ("isolated", first.ways)
        past = reborn.core.requester.get_tracked_intent(bytes.fromhex(first.intent))
        assert past is not None
        assert ticket.id in {record.id for record in past.offered}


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
            kept = decode_intent_state(IntentState(ticket, ways, together, declined).encode())
            assert (kept.ticket, kept.together, kept.declined) == (ticket, together, declined)
        found = decode_intent_state(IntentState(ticket, ways, together).encode())
        assert [(each.way, each.outcome, each.chosen) for each in found.ways] == [
            (each.way, each.outcome, each.chosen) for each in ways
        ]
        assert all(len(each.causes) <= REASONS_STORED_MAX for each in found.ways)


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
    ways = [ExecutionModePrediction(way, each) for way, each in zip(EXECUTION_MODES, outcomes, strict=False)]
    ways[-1:] = [dataclasses.replace(each, chosen=True) for each in ways[-1:]]
    assert reason in explain_execution_mode_choice(ways)
    assert bool(reason) == bool(explain_execution_mode_choice(ways))


async def test_explain_assumes_isolating_reversible_store_by_default(autojump_clock) -> None:
    """It says the way that the step really takes, and rules on what can be taken back see that it can."""
    rules = RULES + (
        '@id("final") @mode("defer") @reason("cannot_be_taken_back")'
        ' @needs("approval(class=data-protection-officer)")\n'
        'forbid(principal, action == Action::"materialize", resource is Asset) unless { context.reversible };\n'
    )
    world = world_of("dry_run", "staged", rules=rules)
    core = create_standalone_core(world, NORTH)

    def explained(**words: Any) -> Any:
        step = build_step_request(None, StepOptions(("plain/a",), **words))
        return explain_step(core, step, defaults(world, NORTH), frozenset(FOUR_MEMBERS))

    said = explained()
    assert (said.outcome, said.way, said.way_reason) == (
        "execute",
        "dry_run",
        "it is the lowest-impact execution mode that would be permitted",
    )
    assert (explained(isolates=False).outcome, explained(isolates=False).way) == ("execute", "staged")
    assert [cause.code for cause in explained(reversible=False).causes] == ["cannot_be_taken_back"]


@pytest.mark.slow
async def test_explain_chooses_same_mode_as_real_request(autojump_clock) -> None:
    world = world_of(*SERVED, realms=("production", "preview/isolated"))
    async with run_virtual_nodes(world) as nodes:
        north = nodes[NORTH]
        said = explain_step(north.core, form("plain/a"), defaults(world, NORTH), frozenset(FOUR_MEMBERS))
        answer = await asked(north, world, form("plain/a"))
        assert (said.way, tried(said)) == (answer.way, tried(answer))


async def test_step_that_supports_none_of_purpose_modes_is_refused(autojump_clock) -> None:
    world = world_of("dry_run", "isolated")
    core = create_standalone_core(world, NORTH)
    with pytest.raises(RequestRefusedError) as caught:
        decisions.submit_step(core, form("plain/a", isolates=False), defaults(world, NORTH))
    assert caught.value.code == "way_not_possible"
    assert "dry_run, isolated" in caught.value.message


def test_modes_of_several_policies_are_intersected() -> None:
    world = world_of("dry_run", "isolated", "staged")
    core = create_standalone_core(world, NORTH)
    governance: Any = core.record_set.get_governance()
    (one,) = governance.policies
    for ways, wanted in (
        (("staged", "isolated"), ("isolated", "staged")),
        ((), ("dry_run", "isolated", "staged")),
    ):
        policy = msgspec.structs.replace(one.policy, purposes=(Purpose("care", ways=ways),))
        both = (one, dataclasses.replace(one, policy=policy))
        core.record_set._governance = dataclasses.replace(governance, policies=both)
        assert list_allowed_execution_modes(core, form("plain/a"), defaults(world, NORTH)) == wanted


def test_explain_assumes_governed_step_tier_for_every_mode() -> None:
    world = world_of("isolated", "staged")
    core = create_standalone_core(world, NORTH)
    said = explain_step(core, form("guarded"), defaults(world, NORTH), frozenset(FOUR_MEMBERS))
    assert tried(said) == [("isolated", "execute", True), ("staged", "execute", False)]


@pytest.mark.slow
@given(st.lists(st.sampled_from((*EXECUTION_MODES, "of_a_later_version"))))
def test_modes_sort_by_impact_regardless_of_input_order(named: list[str]) -> None:
    ordered = sort_modes_by_impact(named)
    assert ordered == sort_modes_by_impact(reversed(named))
    assert set(ordered) == set(named) & set(EXECUTION_MODES)
    assert [EXECUTION_MODES.index(way) for way in ordered] == sorted(
        EXECUTION_MODES.index(way) for way in ordered
    )


OUTCOMES: st.SearchStrategy[Any] = st.sampled_from(["execute", "restrict", "confirm", "defer", "refuse"])


@pytest.mark.slow
@given(st.lists(st.sampled_from(EXECUTION_MODES), min_size=1, unique=True), st.data())
def test_choice_is_lowest_impact_permitted_mode_for_any_outcomes(
    ways: list[Any], data: st.DataObject
) -> None:
    ordered = sort_modes_by_impact(ways)
    outcomes: dict[Any, ExecutionModePrediction] = {
        way: ExecutionModePrediction(way, data.draw(OUTCOMES)) for way in ordered
    }
    chosen = _choose_execution_mode(ordered, outcomes)
    goes = [way for way in ordered if outcomes[way].outcome in ("execute", "restrict")]
    waits = [way for way in ordered if outcomes[way].outcome == "confirm"]
    assert chosen == (goes or waits or [ordered[-1]])[0]


def test_mode_round_trips_through_its_environment() -> None:
    for way in EXECUTION_MODES:
        realm = get_mode_environment(way)
        assert (realm is None) == (way == "staged")
        assert get_execution_mode(realm or "production") == way
    assert get_execution_mode("preview/dev") == "staged"


def test_purpose_defaults_to_only_purpose_in_policies() -> None:
    def core(*names: str) -> Any:
        bundle = SimpleNamespace(policy=SimpleNamespace(purposes=[Purpose(name) for name in names]))
        return SimpleNamespace(policies=(bundle, bundle))

    assert [resolve_purpose(core(*names), "") for names in ((), ("care",), ("care", "study"))] == [
        "",
        "care",
        "",
    ]
    assert resolve_purpose(core("care"), "study") == "study"
