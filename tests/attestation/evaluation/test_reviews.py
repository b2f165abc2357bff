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
BOTH = {"actions": ("approve", "materialize")}
AUTHOR = "person/author"
REVIEWER = "person/reviewer"
AGENT = "agent/coder"
CI = "automation/ci"
BY_NAME = f"""
@id("by-name") @mode("defer") @reason("code_not_reviewed") @needs("code_review")
forbid(principal, action == Action::"materialize", resource is Asset) when {{ resource.name like "*/plain/named" }}
unless {{ context.code_reviewers.contains("spiffe://{INSTITUTE}/{REVIEWER}") }};
"""


class Story:
    def __init__(self):
        self.world = MemoryCoalition(
            policy=build_policy_body(RULES + CODE_REVIEW_RULES + BY_NAME), edition=Edition.FOURTH
        )
        self.writer = self.world[INSTITUTE]
        self.runs = 0
        issue = self.writer.credential
        self.world.distribute_records(
            issue(AUTHOR, delegations=2, **BOTH),
            issue(REVIEWER, **BOTH),
            issue(AGENT, kind="agent", under=AUTHOR, **BOTH),
            issue("person/invented", under=AGENT, delegations=0, **BOTH),
            issue(CI, kind="automation", classes=("agent",), **BOTH),
            issue("person/writer"),
            issue("person/elsewhere", assets=(f"{INSTITUTE}/other",), **BOTH),
        )

    def say(self, who, claim, source=SOURCE, member=INSTITUTE, **more):
        record = self.world[member].sign_code_statement(who, claim, source, **more)
        self.writer.holdings.admit([record])
        return record

    def group(self, asset="coded", inputs=(), source=SOURCE):
        return PartitionGroup(
            f"{INSTITUTE}/plain/{asset}", (OutputPartition(generation=1),), inputs=inputs, source=source
        )

    def intent(self, asset="coded", inputs=(), source=SOURCE, **more):
        self.runs += 1
        group = self.group(asset, inputs, source)
        return self.writer.intent(groups=(group,), run=str(self.runs), **more)

    def judged(self, intent=None, *offered):
        return self.world.decide(intent or self.intent(), offered).votes[BOARD].body

    def mode(self, intent=None, *offered):
        return self.judged(intent, *offered).judgements[0].outcome.mode

    def partner(self, member, who="person/partner"):
        self.world.distribute_records(self.world[member].credential(who, assets=("*/**",), **BOTH))
        return who


@pytest.fixture
def story() -> Story:
    return Story()


@pytest.mark.mostly_slow(14)
@pytest.mark.parametrize(
    ("said", "mode"),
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
def test_agent_written_code_requires_review_by_another_person(story, said, mode):
    for who, claim in said:
        story.say(who, claim)
    assert story.mode() == mode


@pytest.mark.slow
def test_review_covers_all_runs_of_its_code_and_assets_until_expiry(story):
    story.say(REVIEWER, REVIEWED, not_after=START)
    story.say(REVIEWER, REVIEWED, assets=f"{INSTITUTE}/plain/coded-too")
    assert story.mode() == "defer"
    both = story.writer.intent(groups=(story.group(), story.group("coded-too")), run="both")
    assert [each.outcome.mode for each in story.judged(both).judgements] == ["defer", "execute"]
    story.say(REVIEWER, REVIEWED, not_after=START + 20)
    assert (story.mode(), story.mode(), story.judged().expires) == ("execute", "execute", START + 20)
    assert story.mode(story.intent(source=OTHER)) == story.mode(story.intent(source=None)) == "defer"


@pytest.mark.slow
def test_authors_and_reviewers_claimed_in_intent_are_ignored(story):
    named = (f"spiffe://{INSTITUTE}/{REVIEWER}",)
    code = CodeReference(SOURCE, authors=named, reviewers=named)
    assert [story.mode(story.intent(asset, code=code)) for asset in ("coded", "named")] == ["defer", "defer"]
    story.say(REVIEWER, REVIEWED)
    assert story.mode(story.intent("named")) == "execute"


@pytest.mark.slow
def test_review_revocation_applies_even_if_requester_lacks_it(story):
    review = story.say(REVIEWER, REVIEWED)
    story.world.distribute_records(review)
    withdrawal = story.writer.revoke(review.id, story.writer.credentials[REVIEWER][0])
    story.world.distribute_records(withdrawal, only=[BOARD])
    assert story.mode() == "defer"
    story.world.distribute_records(withdrawal)
    story.say(REVIEWER, REVIEWED, not_after=START + 60)
    assert story.mode() == "execute"


def test_reviewer_cannot_be_requester_or_listed_author(story):
    story.say(REVIEWER, REVIEWED)
    ticket = story.writer.ticket(REVIEWER, ["**"])
    intent = story.writer.intent(groups=(story.group(),), who=REVIEWER)
    assert [need.code for need in story.judged(intent, ticket).judgements[0].outcome.needs] == ["code_review"]
    named = [f"spiffe://{INSTITUTE}/{REVIEWER}"]
    story.say(story.partner(NORTH), REVIEWED, member=NORTH, authors=named)
    assert story.mode() == "execute"
    story.say(CI, REVIEWED, authors=named)
    assert story.mode() == "defer"


def test_authorship_statement_from_another_member_is_ignored(story):
    story.say(story.partner(NORTH), AUTHORED, member=NORTH)
    assert story.mode() == "defer"


@pytest.mark.slow
def test_rule_can_require_code_review_by_every_data_owner(story):
    inputs = tuple(sorted(materialize_released_asset(story.world, name).id for name in (NORTH, SOUTH)))
    for name in (NORTH, SOUTH):
        copy_execution_records(story.world, name, INSTITUTE)
    story.say(story.partner(NORTH), REVIEWED, member=NORTH)
    assert story.mode(story.intent("shared", inputs)) == "defer"
    story.say(story.partner(SOUTH), REVIEWED, member=SOUTH)
    assert story.mode(story.intent("shared", inputs)) == "execute"


def test_policy_can_accept_review_statement_from_ci(story):
    story.world.distribute_records(
        story.writer.credential("agent/bot", kind="agent", classes=("agent",), **BOTH)
    )
    story.say("agent/bot", REVIEWED)
    assert story.mode(story.intent("merged")) == "defer"
    story.say(CI, REVIEWED)
    assert story.mode(story.intent("merged")) == "execute"


@pytest.mark.parametrize(("measured", "mode"), [((SOURCE,), "execute"), ((OTHER,), "defer"), ((), "defer")])
def test_measured_code_must_match_reviewed_code_from_tier_1(story, measured, mode):
    story.say(REVIEWER, REVIEWED)
    intent = story.intent()
    evidence = story.writer.evidence(intent, msgspec.structs.replace(CONTEXT, sources=measured))
    assert story.mode(intent, evidence) == mode


def test_earlier_edition_error_identifies_rule_that_needs_upgrade():
    require_supported_rules(RULES + CODE_REVIEW_RULES, Edition.FOURTH, "policy")
    with pytest.raises(ConfigError, match=r"agents-code reads context.code_by_agent.*coalition upgrade"):
        require_supported_rules(RULES + CODE_REVIEW_RULES, Edition.THIRD, "policy")


@pytest.mark.parametrize("edition", [Edition.THIRD, Edition.FOURTH])
def test_rejects_owner_rules_that_current_edition_cannot_compile(edition):
    world = MemoryCoalition(edition=edition)
    rules = world[NORTH].owner_policy(rules=RULES + CODE_REVIEW_RULES)
    assert bool(world[SOUTH].holdings.admit([rules]).admitted) == (edition is Edition.FOURTH)


@pytest.mark.parametrize(
    ("need", "condition", "warned"),
    [
        ("code_review", "context.code_reviewers.isEmpty()", []),
        ("code_review", "context.code_by_agent", ["need_without_effect"]),
        ("code_review(klass=agent)", "context.code_reviews.isEmpty()", ["need_without_effect"]),
    ],
)
def test_lint_warns_about_need_that_no_review_can_satisfy(need, condition, warned):
    rules = (
        '@id("all") permit(principal, action, resource);\n'
        f'@id("r") @mode("defer") @reason("r") @needs("{need}") forbid(principal, action, resource)'
        f" when {{ {condition} }};"
    )
    assert [each.code for each in lint_rules(rules)] == warned
