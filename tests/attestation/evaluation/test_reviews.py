"""Tests how voters determine the authors and reviewers of code from signed statements."""

import msgspec
import pytest

from comity.attestation.policy.lint import lint_rules
from comity.node.coalition.policy_editions import require_supported_rules
from comity.protocol.bodies.execution import CodeReference, OutputPartition, PartitionGroup
from comity.protocol.decision_inputs.code_reviews import AUTHORED, REVIEWED
from comity.protocol.decision_inputs.editions import Edition
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.identifiers import sha256
from conformance import CODE_REVIEW_RULES
from lineage_scenarios import copy_execution_records, materialize_released_asset
from memory_coalition import (
    BOARD,
    CONTEXT,
    INSTITUTE,
    NORTH,
    RULES,
    SOUTH,
    START,
    MemoryCoalition,
    build_policy_body,
)

SOURCE = sha256(b"the code")
OTHER = sha256(b"a changed line")
APPROVE_AND_MATERIALIZE = {"actions": ("approve", "materialize")}
AUTHOR = "person/author"
REVIEWER = "person/reviewer"
AGENT = "agent/coder"
CI = "automation/ci"
BY_NAME = f"""
@id("by-name") @mode("defer") @reason("code_not_reviewed") @needs("code_review")
forbid(principal, action == Action::"materialize", resource is Asset) when {{ resource.name like "*/plain/named" }}
unless {{ context.code_reviewers.contains("spiffe://{INSTITUTE}/{REVIEWER}") }};
"""


class ReviewScenario:
    def __init__(self):
        self.memory_coalition = MemoryCoalition(
            policy=build_policy_body(RULES + CODE_REVIEW_RULES + BY_NAME), edition=Edition.FOURTH
        )
        self.writer = self.memory_coalition[INSTITUTE]
        self.runs = 0
        issue = self.writer.credential
        self.memory_coalition.distribute_records(
            issue(AUTHOR, delegations=2, **APPROVE_AND_MATERIALIZE),
            issue(REVIEWER, **APPROVE_AND_MATERIALIZE),
            issue(AGENT, kind="agent", delegator=AUTHOR, **APPROVE_AND_MATERIALIZE),
            issue("person/invented", delegator=AGENT, delegations=0, **APPROVE_AND_MATERIALIZE),
            issue(CI, kind="automation", classes=("agent",), **APPROVE_AND_MATERIALIZE),
            issue("person/writer"),
            issue("person/elsewhere", assets=(f"{INSTITUTE}/other",), **APPROVE_AND_MATERIALIZE),
        )

    def sign_statement(self, who, claim, source=SOURCE, member=INSTITUTE, **more):
        record = self.memory_coalition[member].sign_code_statement(who, claim, source, **more)
        self.writer.record_set.admit([record])
        return record

    def group(self, asset="coded", inputs=(), source=SOURCE):
        return PartitionGroup(
            f"{INSTITUTE}/plain/{asset}", (OutputPartition(generation=1),), inputs=inputs, source=source
        )

    def intent(self, asset="coded", inputs=(), source=SOURCE, **more):
        self.runs += 1
        group = self.group(asset, inputs, source)
        return self.writer.intent(groups=(group,), run=str(self.runs), **more)

    def evaluate(self, intent=None, *offered):
        return self.memory_coalition.decide(intent or self.intent(), offered).votes[BOARD].body

    def mode(self, intent=None, *offered):
        return self.evaluate(intent, *offered).judgements[0].outcome.mode

    def add_partner(self, member, who="person/partner"):
        self.memory_coalition.distribute_records(
            self.memory_coalition[member].credential(who, assets=("*/**",), **APPROVE_AND_MATERIALIZE)
        )
        return who


@pytest.fixture
def scenario() -> ReviewScenario:
    return ReviewScenario()


@pytest.mark.mostly_slow(14)
@pytest.mark.parametrize(
    ("statements", "mode"),
    [
        ([], "defer"),
        ([(AUTHOR, AUTHORED)], "execute"),
        ([(AUTHOR, AUTHORED), (AGENT, AUTHORED)], "defer"),
        ([(CI, AUTHORED)], "defer"),
        ([("person/invented", AUTHORED)], "defer"),
        ([("person/elsewhere", AUTHORED)], "defer"),
        ([(REVIEWER, REVIEWED)], "execute"),
        ([(AGENT, AUTHORED), (REVIEWER, REVIEWED)], "execute"),
        ([(AGENT, AUTHORED), (AUTHOR, REVIEWED)], "defer"),
        ([(AGENT, REVIEWED)], "defer"),
        ([("person/invented", REVIEWED)], "defer"),
        ([(CI, REVIEWED)], "defer"),
        ([("person/writer", REVIEWED)], "defer"),
        ([("person/elsewhere", REVIEWED)], "defer"),
    ],
)
def test_agent_written_code_requires_review_by_another_person(scenario, statements, mode):
    for who, claim in statements:
        scenario.sign_statement(who, claim)
    assert scenario.mode() == mode


@pytest.mark.slow
def test_review_covers_all_runs_of_its_code_and_assets_until_expiry(scenario):
    scenario.sign_statement(REVIEWER, REVIEWED, not_after=START)
    scenario.sign_statement(REVIEWER, REVIEWED, assets=f"{INSTITUTE}/plain/coded-too")
    assert scenario.mode() == "defer"
    combined_intent = scenario.writer.intent(
        groups=(scenario.group(), scenario.group("coded-too")), run="both"
    )
    assert [evaluation.outcome.mode for evaluation in scenario.evaluate(combined_intent).judgements] == [
        "defer",
        "execute",
    ]
    scenario.sign_statement(REVIEWER, REVIEWED, not_after=START + 20)
    assert (scenario.mode(), scenario.mode(), scenario.evaluate().expires) == (
        "execute",
        "execute",
        START + 20,
    )
    assert (
        scenario.mode(scenario.intent(source=OTHER)) == scenario.mode(scenario.intent(source=None)) == "defer"
    )


@pytest.mark.slow
def test_authors_and_reviewers_claimed_in_intent_are_ignored(scenario):
    named_reviewers = (f"spiffe://{INSTITUTE}/{REVIEWER}",)
    code = CodeReference(SOURCE, authors=named_reviewers, reviewers=named_reviewers)
    assert [scenario.mode(scenario.intent(asset, code=code)) for asset in ("coded", "named")] == [
        "defer",
        "defer",
    ]
    scenario.sign_statement(REVIEWER, REVIEWED)
    assert scenario.mode(scenario.intent("named")) == "execute"


@pytest.mark.slow
def test_review_revocation_applies_even_if_requester_lacks_it(scenario):
    review = scenario.sign_statement(REVIEWER, REVIEWED)
    scenario.memory_coalition.distribute_records(review)
    withdrawal = scenario.writer.revoke(review.id, scenario.writer.credentials[REVIEWER][0])
    scenario.memory_coalition.distribute_records(withdrawal, recipients=[BOARD])
    assert scenario.mode() == "defer"
    scenario.memory_coalition.distribute_records(withdrawal)
    scenario.sign_statement(REVIEWER, REVIEWED, not_after=START + 60)
    assert scenario.mode() == "execute"


def test_reviewer_cannot_be_requester_or_listed_author(scenario):
    scenario.sign_statement(REVIEWER, REVIEWED)
    ticket = scenario.writer.ticket(REVIEWER, ["**"])
    intent = scenario.writer.intent(groups=(scenario.group(),), who=REVIEWER)
    assert [need.code for need in scenario.evaluate(intent, ticket).judgements[0].outcome.needs] == [
        "code_review"
    ]
    named_reviewers = [f"spiffe://{INSTITUTE}/{REVIEWER}"]
    scenario.sign_statement(scenario.add_partner(NORTH), REVIEWED, member=NORTH, authors=named_reviewers)
    assert scenario.mode() == "execute"
    scenario.sign_statement(CI, REVIEWED, authors=named_reviewers)
    assert scenario.mode() == "defer"


def test_authorship_statement_from_another_member_is_ignored(scenario):
    scenario.sign_statement(scenario.add_partner(NORTH), AUTHORED, member=NORTH)
    assert scenario.mode() == "defer"


@pytest.mark.slow
def test_rule_can_require_code_review_by_every_data_owner(scenario):
    inputs = tuple(
        sorted(materialize_released_asset(scenario.memory_coalition, name).id for name in (NORTH, SOUTH))
    )
    for name in (NORTH, SOUTH):
        copy_execution_records(scenario.memory_coalition, name, INSTITUTE)
    scenario.sign_statement(scenario.add_partner(NORTH), REVIEWED, member=NORTH)
    assert scenario.mode(scenario.intent("shared", inputs)) == "defer"
    scenario.sign_statement(scenario.add_partner(SOUTH), REVIEWED, member=SOUTH)
    assert scenario.mode(scenario.intent("shared", inputs)) == "execute"


def test_policy_can_accept_review_statement_from_ci(scenario):
    scenario.memory_coalition.distribute_records(
        scenario.writer.credential("agent/bot", kind="agent", classes=("agent",), **APPROVE_AND_MATERIALIZE)
    )
    scenario.sign_statement("agent/bot", REVIEWED)
    assert scenario.mode(scenario.intent("merged")) == "defer"
    scenario.sign_statement(CI, REVIEWED)
    assert scenario.mode(scenario.intent("merged")) == "execute"


@pytest.mark.parametrize(("measured", "mode"), [((SOURCE,), "execute"), ((OTHER,), "defer"), ((), "defer")])
def test_measured_code_must_match_reviewed_code_from_tier_1(scenario, measured, mode):
    scenario.sign_statement(REVIEWER, REVIEWED)
    intent = scenario.intent()
    evidence = scenario.writer.evidence(intent, msgspec.structs.replace(CONTEXT, sources=measured))
    assert scenario.mode(intent, evidence) == mode


def test_earlier_edition_error_identifies_rule_that_needs_upgrade():
    require_supported_rules(RULES + CODE_REVIEW_RULES, Edition.FOURTH, "policy")
    with pytest.raises(ConfigError, match=r"agents-code reads context.code_by_agent.*coalition upgrade"):
        require_supported_rules(RULES + CODE_REVIEW_RULES, Edition.THIRD, "policy")


@pytest.mark.parametrize("edition", [Edition.THIRD, Edition.FOURTH])
def test_rejects_owner_rules_that_current_edition_cannot_compile(edition):
    coalition = MemoryCoalition(edition=edition)
    rules = coalition[NORTH].owner_policy(rules=RULES + CODE_REVIEW_RULES)
    assert bool(coalition[SOUTH].record_set.admit([rules]).admitted) == (edition is Edition.FOURTH)


@pytest.mark.parametrize(
    ("need", "condition", "expects_warning"),
    [
        ("code_review", "context.code_reviewers.isEmpty()", []),
        ("code_review", "context.code_by_agent", ["need_without_effect"]),
        ("code_review(klass=agent)", "context.code_reviews.isEmpty()", ["need_without_effect"]),
    ],
)
def test_lint_warns_about_need_that_no_review_can_satisfy(need, condition, expects_warning):
    rules = (
        '@id("all") permit(principal, action, resource);\n'
        f'@id("r") @mode("defer") @reason("r") @needs("{need}") forbid(principal, action, resource)'
        f" when {{ {condition} }};"
    )
    assert [problem.code for problem in lint_rules(rules)] == expects_warning
