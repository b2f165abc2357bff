"""Tests replaying past decisions under a draft policy, including pagination and missing records."""

from __future__ import annotations

import base64

import pytest

from comity.attestation.state_machines.releases import sign_copy_record
from comity.node.client.governance_schemas import (
    DecisionTrialRequest,
    DecisionTrialResponse,
    DraftPolicies,
    OutdatedAsset,
)
from comity.node.client.problems import RequestRefusedError
from comity.node.client.step_schemas import OutputSpec, StepMeasurement, StepRequest
from comity.node.core.core import CoalitionCore
from comity.node.core.outgoing import OutgoingVoteRequest
from comity.node.intents.deciding import decisions
from comity.node.intents.drafting.credentials_and_tickets import StepDefaults
from comity.node.views.policy_trials import PAGE_DECISIONS, build_draft_governance, replay_decisions
from comity.protocol.bodies.governance import AssetRule, ColumnClass, Policy, Release
from comity.protocol.limits import INT_MAX
from comity.protocol.serialization.encoding import encode
from comity.protocol.serialization.identifiers import sha256
from lineage_scenarios import materialize_released_asset
from memory_coalition import NORTH, RULES, SOUTH, START, MemoryCoalition, build_policy_body
from virtual_time_nodes import create_standalone_core

STRICT = """
@id("base") permit(principal, action == Action::"materialize", resource is Asset);
@id("base-columns") permit(principal, action == Action::"include", resource is Column);
@id("hidden") @mode("restrict") @reason("secret")
forbid(principal, action == Action::"include", resource is Column) when { resource.column_class == "hidden" };
"""
DIGEST = sha256(b"code").hex()
CONTEXT = StepMeasurement("cpython-3.11", "linux", DIGEST, 3, DIGEST, 1)


def draft(policy: Policy) -> DraftPolicies:
    return DraftPolicies([base64.b64encode(encode(policy)).decode()])


def decide(core: CoalitionCore, world: MemoryCoalition, output: str) -> None:
    """A step that this organization decides alone."""
    credential = world[NORTH].credentials["automation/main"][1].id
    form = StepRequest("dagster", "run", output, "job", DIGEST, outputs=[OutputSpec(output)], context=CONTEXT)
    decisions.submit_step(core, form, StepDefaults("care", credential))
    for message in core.drain_outbox():
        if isinstance(message, OutgoingVoteRequest):
            core.vote_on_own_request(message)
    core.drain_outbox()


def all_pages(core: CoalitionCore, policy: Policy, since: int = 0) -> list[DecisionTrialResponse]:
    pages = [replay_decisions(core, DecisionTrialRequest(draft(policy), since))]
    while pages[-1].next:
        pages.append(replay_decisions(core, DecisionTrialRequest(draft(policy), since, pages[-1].next)))
    return pages


@pytest.mark.slow
def test_each_decision_is_evaluated_once_and_missing_ones_are_reported() -> None:
    world = MemoryCoalition((NORTH,))
    core = create_standalone_core(world, NORTH)
    names = [f"plain/a{number}" for number in range(PAGE_DECISIONS + 2)]
    for name in (*names, "forbidden/a"):
        decide(core, world, name)
    assert core.count_intents_by_status() == {"permitted": len(names), "refused": 1}
    same = all_pages(core, build_policy_body())
    assert [(page.judged, page.others, page.unjudged) for page in same] == [
        (PAGE_DECISIONS, [], []),
        (2, [], []),
        (1, [], []),
    ]
    stricter = RULES.replace('DataClass::"forbidden"', 'DataClass::"plain"')
    others = [each for page in all_pages(core, build_policy_body(stricter)) for each in page.others]
    assert sorted((each.asset, each.decided, each.foreseen) for each in others) == sorted(
        [(f"{NORTH}/{name}", "execute", "refuse") for name in names]
        + [(f"{NORTH}/forbidden/a", "refuse", "execute")]
    )
    assert {
        (tuple(c.rule for c in each.causes), tuple(c.rule for c in each.causes_gone)) for each in others
    } == {
        (("never",), ()),
        ((), ("never",)),
    }
    assert [page.judged for page in all_pages(core, build_policy_body(), START + 1)] == [0, 0]
    (evidence, *_) = core.store.find_by_kind("attestation")
    core.store.drop_body(evidence.id)
    again = create_standalone_core(world, NORTH, core.store)
    pages = all_pages(again, build_policy_body())
    assert sum(page.judged for page in pages) == len(names)
    (lost,) = [each for page in pages for each in page.unjudged]
    assert lost.code == "records_missing"
    # Nothing of a draft stays.
    assert (
        core.record_set.get_governance() == create_standalone_core(world, NORTH).record_set.get_governance()
    )


def test_step_not_covered_by_draft_is_reported_as_ungoverned() -> None:
    world = MemoryCoalition((NORTH,))
    core = create_standalone_core(world, NORTH)
    decide(core, world, "plain/a")
    (page, _) = all_pages(core, build_policy_body(assets=(AssetRule("*/other", "plain"),)))
    assert [(each.decided, each.foreseen) for each in page.others] == [("execute", "ungoverned")]


def test_step_without_declared_columns_uses_columns_from_draft() -> None:
    """The node asks for them when the step runs."""
    world = MemoryCoalition((NORTH,))
    core = create_standalone_core(world, NORTH)
    decide(core, world, "plain/a")

    def foreseen(
        judging: CoalitionCore, *columns: ColumnClass
    ) -> list[tuple[str, str, list[str], list[str]]]:
        policy = build_policy_body(STRICT, assets=(AssetRule("*/plain/**", "plain", columns=columns),))
        (page, _) = all_pages(judging, policy)
        assert page.unjudged == []
        return [
            (each.decided, each.foreseen, [c.code for c in each.causes], each.columns_lost)
            for each in page.others
        ]

    name = ColumnClass("name", "plain")
    secret = ColumnClass("secret", "hidden")
    assert foreseen(core) == []
    assert foreseen(core, name) == []
    assert foreseen(core, name, secret) == [("execute", "restrict", ["secret"], ["secret"])]
    # The same step was asked for with the columns of the policy in force.
    listing = MemoryCoalition(
        (NORTH,), policy=build_policy_body(STRICT, assets=(AssetRule("*/plain/**", "plain", (name,)),))
    )
    core = create_standalone_core(listing, NORTH)
    decide(core, listing, "plain/a")
    assert foreseen(core) == []
    assert foreseen(core, name) == []
    assert foreseen(core, name, secret) == [("execute", "restrict", ["secret"], ["secret"])]


@pytest.mark.parametrize(
    ("form", "message"),
    [
        (DraftPolicies([]), "at least one policy"),
        (DraftPolicies(["%"]), "Invalid policy body"),
        (DraftPolicies([base64.b64encode(b"\x80").decode()]), "Invalid policy body"),
        (draft(build_policy_body("permit everything;")), "policy rules"),
        (DraftPolicies(draft(build_policy_body()).policies, "AAAA"), "Invalid taxonomy body"),
    ],
)
def test_invalid_draft_or_cursor_is_rejected(form: DraftPolicies, message: str) -> None:
    core = create_standalone_core(MemoryCoalition((NORTH,)), NORTH)
    with pytest.raises(RequestRefusedError, match=message):
        build_draft_governance(core, form)
    with pytest.raises(RequestRefusedError, match="must be the `next` value"):
        replay_decisions(core, DecisionTrialRequest(draft(build_policy_body()), before="permit x"))


def test_existing_assets_that_violate_draft_are_reported() -> None:
    """Past decisions are not looked at for that: their versions may have been replaced."""
    world = MemoryCoalition((NORTH, SOUTH))
    holdings = world[NORTH].holdings
    version = holdings.get(materialize_released_asset(world, NORTH).id)
    assert version is not None
    world.distribute_records(sign_copy_record(world[NORTH].node, version, SOUTH, START + 3))
    core = create_standalone_core(world, NORTH)
    core.admit_records(
        [held.record for i in tuple(holdings._execution) if (held := holdings.get(i)) is not None]
    )
    core.admit_records([record.record for record in holdings.list_by_subject(version.id)])

    def outdated(policy: Policy) -> list[OutdatedAsset]:
        answer = replay_decisions(core, DecisionTrialRequest(draft(policy), since=INT_MAX))
        assert (answer.judged, answer.others) == (0, [])
        return answer.outdated

    assert outdated(build_policy_body()) == []
    stricter = RULES.replace("unless { resource.named };", 'unless { resource.column_class == "x" };')
    columns = list(version.body.content.columns)
    asset = f"{NORTH}/released"
    assert outdated(build_policy_body(stricter)) == [OutdatedAsset(asset, columns, [], "dagster")]
    assert outdated(build_policy_body(releases=(Release("released", (SOUTH,)),))) == []
    assert outdated(build_policy_body(releases=(Release("released", (NORTH,)),))) == [
        OutdatedAsset(asset, [], [SOUTH], "dagster")
    ]
