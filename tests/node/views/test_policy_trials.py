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


def build_draft(policy: Policy) -> DraftPolicies:
    return DraftPolicies([base64.b64encode(encode(policy)).decode()])


def decide(core: CoalitionCore, coalition: MemoryCoalition, output: str) -> None:
    """A step that this organization decides alone."""
    credential = coalition[NORTH].credentials["automation/main"][1].id
    request = StepRequest(
        "dagster", "run", output, "job", DIGEST, outputs=[OutputSpec(output)], context=CONTEXT
    )
    decisions.submit_step(core, request, StepDefaults("care", credential))
    for message in core.drain_outbox():
        if isinstance(message, OutgoingVoteRequest):
            core.vote_on_own_request(message)
    core.drain_outbox()


def fetch_all_pages(core: CoalitionCore, policy: Policy, since: int = 0) -> list[DecisionTrialResponse]:
    pages = [replay_decisions(core, DecisionTrialRequest(build_draft(policy), since))]
    while pages[-1].next:
        pages.append(replay_decisions(core, DecisionTrialRequest(build_draft(policy), since, pages[-1].next)))
    return pages


@pytest.mark.slow
def test_each_decision_is_evaluated_once_and_missing_ones_are_reported() -> None:
    coalition = MemoryCoalition((NORTH,))
    core = create_standalone_core(coalition, NORTH)
    names = [f"plain/a{number}" for number in range(PAGE_DECISIONS + 2)]
    for name in (*names, "forbidden/a"):
        decide(core, coalition, name)
    assert core.count_intents_by_status() == {"permitted": len(names), "refused": 1}
    same = fetch_all_pages(core, build_policy_body())
    assert [(page.judged, page.others, page.unjudged) for page in same] == [
        (PAGE_DECISIONS, [], []),
        (2, [], []),
        (1, [], []),
    ]
    stricter_rules = RULES.replace('DataClass::"forbidden"', 'DataClass::"plain"')
    others = [
        entry for page in fetch_all_pages(core, build_policy_body(stricter_rules)) for entry in page.others
    ]
    assert sorted((entry.asset, entry.decided, entry.foreseen) for entry in others) == sorted(
        [(f"{NORTH}/{name}", "execute", "refuse") for name in names]
        + [(f"{NORTH}/forbidden/a", "refuse", "execute")]
    )
    assert {
        (tuple(c.rule for c in entry.causes), tuple(c.rule for c in entry.causes_gone)) for entry in others
    } == {
        (("never",), ()),
        ((), ("never",)),
    }
    assert [page.judged for page in fetch_all_pages(core, build_policy_body(), START + 1)] == [0, 0]
    (evidence, *_) = core.store.find_by_kind("attestation")
    core.store.drop_body(evidence.id)
    restarted_core = create_standalone_core(coalition, NORTH, core.store)
    pages = fetch_all_pages(restarted_core, build_policy_body())
    assert sum(page.judged for page in pages) == len(names)
    (lost,) = [entry for page in pages for entry in page.unjudged]
    assert lost.code == "records_missing"
    # Nothing of a draft stays.
    assert (
        core.record_set.get_governance()
        == create_standalone_core(coalition, NORTH).record_set.get_governance()
    )


def test_step_not_covered_by_draft_is_reported_as_ungoverned() -> None:
    coalition = MemoryCoalition((NORTH,))
    core = create_standalone_core(coalition, NORTH)
    decide(core, coalition, "plain/a")
    (page, _) = fetch_all_pages(core, build_policy_body(assets=(AssetRule("*/other", "plain"),)))
    assert [(entry.decided, entry.foreseen) for entry in page.others] == [("execute", "ungoverned")]


def test_step_without_declared_columns_uses_columns_from_draft() -> None:
    """The node asks for them when the step runs."""
    coalition = MemoryCoalition((NORTH,))
    core = create_standalone_core(coalition, NORTH)
    decide(core, coalition, "plain/a")

    def list_predictions(
        evaluating_core: CoalitionCore, *columns: ColumnClass
    ) -> list[tuple[str, str, list[str], list[str]]]:
        policy = build_policy_body(STRICT, assets=(AssetRule("*/plain/**", "plain", columns=columns),))
        (page, _) = fetch_all_pages(evaluating_core, policy)
        assert page.unjudged == []
        return [
            (entry.decided, entry.foreseen, [c.code for c in entry.causes], entry.columns_lost)
            for entry in page.others
        ]

    name = ColumnClass("name", "plain")
    secret = ColumnClass("secret", "hidden")
    assert list_predictions(core) == []
    assert list_predictions(core, name) == []
    assert list_predictions(core, name, secret) == [("execute", "restrict", ["secret"], ["secret"])]
    # The same step was asked for with the columns of the policy in force.
    listing = MemoryCoalition(
        (NORTH,), policy=build_policy_body(STRICT, assets=(AssetRule("*/plain/**", "plain", (name,)),))
    )
    core = create_standalone_core(listing, NORTH)
    decide(core, listing, "plain/a")
    assert list_predictions(core) == []
    assert list_predictions(core, name) == []
    assert list_predictions(core, name, secret) == [("execute", "restrict", ["secret"], ["secret"])]


@pytest.mark.parametrize(
    ("draft_policies", "message"),
    [
        (DraftPolicies([]), "at least one policy"),
        (DraftPolicies(["%"]), "Invalid policy body"),
        (DraftPolicies([base64.b64encode(b"\x80").decode()]), "Invalid policy body"),
        (build_draft(build_policy_body("permit everything;")), "policy rules"),
        (DraftPolicies(build_draft(build_policy_body()).policies, "AAAA"), "Invalid taxonomy body"),
    ],
)
def test_invalid_draft_or_cursor_is_rejected(draft_policies: DraftPolicies, message: str) -> None:
    core = create_standalone_core(MemoryCoalition((NORTH,)), NORTH)
    with pytest.raises(RequestRefusedError, match=message):
        build_draft_governance(core, draft_policies)
    with pytest.raises(RequestRefusedError, match="must be the `next` value"):
        replay_decisions(core, DecisionTrialRequest(build_draft(build_policy_body()), before="permit x"))


def test_existing_assets_that_violate_draft_are_reported() -> None:
    """Past decisions are not looked at for that: their versions may have been replaced."""
    coalition = MemoryCoalition((NORTH, SOUTH))
    record_set = coalition[NORTH].record_set
    version = record_set.get(materialize_released_asset(coalition, NORTH).id)
    assert version is not None
    coalition.distribute_records(sign_copy_record(coalition[NORTH].node, version, SOUTH, START + 3))
    core = create_standalone_core(coalition, NORTH)
    core.admit_records(
        [
            verified_record.record
            for i in tuple(record_set._execution)
            if (verified_record := record_set.get(i)) is not None
        ]
    )
    core.admit_records([record.record for record in record_set.list_by_subject(version.id)])

    def list_outdated(policy: Policy) -> list[OutdatedAsset]:
        response = replay_decisions(core, DecisionTrialRequest(build_draft(policy), since=INT_MAX))
        assert (response.judged, response.others) == (0, [])
        return response.outdated

    assert list_outdated(build_policy_body()) == []
    stricter_rules = RULES.replace("unless { resource.named };", 'unless { resource.column_class == "x" };')
    columns = list(version.body.content.columns)
    asset = f"{NORTH}/released"
    assert list_outdated(build_policy_body(stricter_rules)) == [OutdatedAsset(asset, columns, [], "dagster")]
    assert list_outdated(build_policy_body(releases=(Release("released", (SOUTH,)),))) == []
    assert list_outdated(build_policy_body(releases=(Release("released", (NORTH,)),))) == [
        OutdatedAsset(asset, [], [SOUTH], "dagster")
    ]
