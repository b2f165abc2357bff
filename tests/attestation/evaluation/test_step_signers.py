"""Tests whose approvals and code reviews permit a step that reads other members' data."""

from __future__ import annotations

import msgspec
import pytest

from comity.attestation.evaluation.evaluation_context import EvaluationContext
from comity.attestation.evaluation.evaluator import list_valid_code_statements
from comity.node.derived_state.signer_owners import was_reviewer_ignored
from comity.protocol.bodies.execution import OutputPartition, PartitionGroup
from comity.protocol.decision_inputs.code_reviews import REVIEWED
from comity.protocol.decision_inputs.editions import Edition
from comity.protocol.decision_inputs.record_dependencies import collect_request_dependencies
from comity.protocol.serialization.identifiers import sha256
from lineage_scenarios import copy_execution_records, obtain_permit
from memory_coalition import (
    BOARD,
    INSTITUTE,
    NORTH,
    RULES,
    SOUTH,
    MemoryCoalition,
    build_policy_body,
    build_taxonomy_body,
)

OFFICER = "data-protection-officer"
STEWARD = "data-steward"
SOURCE = sha256(b"the code")
FACTS = {"approval": "approvals", "code_review": "code_reviews"}
EDITIONS = [Edition.SIXTH, Edition.SEVENTH]


def build_rules(need, *classes):
    return "".join(
        f'@id("needs-{name}") @mode("defer") @reason("unsigned") @needs("{need}(class={name})")'
        ' forbid(principal, action == Action::"materialize", resource is Asset)'
        f' when {{ resource.name like "*/result" }} unless {{ context.{FACTS[need]}.contains("{name}") }};\n'
        for name in classes
    )


class Scenario:
    """A step of INSTITUTE that reads a table from each of `owners`."""

    def __init__(self, need, owners=(NORTH,), classes=(OFFICER,), issuers=(), edition=Edition.SEVENTH):
        taxonomy = build_taxonomy_body()
        entries = tuple(
            msgspec.structs.replace(entry, issuers=issuers) if entry.name == OFFICER else entry
            for entry in taxonomy.classes
        )
        self.need = need
        self.coalition = MemoryCoalition(
            policy=build_policy_body(RULES + build_rules(need, *classes)),
            taxonomy=msgspec.structs.replace(taxonomy, classes=entries),
            edition=edition,
        )
        self.inputs = []
        self.signers = []
        self.runs = 0
        for owner in owners:
            permit = obtain_permit(self.coalition, self.coalition[owner].intent("plain/source"))
            self.inputs.append(self.coalition[owner].record_materialization(permit).id)
            copy_execution_records(self.coalition, owner, INSTITUTE)

    def sign(self, member, *classes, kind="person"):
        who = f"signer/{len(self.signers)}"
        self.coalition.distribute_records(
            self.coalition[member].credential(
                who, kind=kind, classes=classes or (OFFICER,), actions=("approve",), assets=("*/**",)
            )
        )
        self.signers.append((self.coalition[member], who))

    def decide(self):
        self.runs += 1
        group = PartitionGroup(
            f"{INSTITUTE}/plain/result",
            (OutputPartition(1),),
            inputs=tuple(sorted(self.inputs)),
            source=SOURCE,
        )
        intent = self.coalition[INSTITUTE].intent(groups=(group,), run=f"result-{self.runs}")
        offered = [
            member.approve(who, intent)
            if self.need == "approval"
            else member.sign_code_statement(who, REVIEWED, SOURCE)
            for member, who in self.signers
        ]
        return self.coalition.decide(intent, offered)

    def is_permitted(self):
        return self.decide().status == "permitted"


@pytest.mark.parametrize("edition", EDITIONS)
@pytest.mark.parametrize("need", FACTS)
@pytest.mark.parametrize("outsider", [INSTITUTE, SOUTH])
def test_only_the_owners_signature_permits_the_step(edition, need, outsider):
    scenario = Scenario(need, edition=edition)
    scenario.sign(outsider)
    tracked = scenario.decide()
    assert tracked.status != "permitted"
    if edition >= Edition.SEVENTH:
        assert {"member": NORTH} in [c.parameters for c in tracked.causes if c.code == "owner_must_approve"]
    else:
        assert tracked.declined == {NORTH: "owner_must_approve"}
    scenario.sign(NORTH)
    assert scenario.is_permitted()


@pytest.mark.parametrize("edition", EDITIONS)
@pytest.mark.parametrize("need", FACTS)
def test_listed_issuer_signs_for_any_owner(edition, need):
    scenario = Scenario(need, owners=(NORTH, SOUTH), issuers=(BOARD,), edition=edition)
    scenario.sign(BOARD)
    assert scenario.is_permitted()


@pytest.mark.parametrize("edition", EDITIONS)
@pytest.mark.parametrize("need", FACTS)
def test_any_owner_signs_for_the_coalition_but_not_for_another_owners_policy(edition, need):
    scenario = Scenario(need, owners=(NORTH, SOUTH), edition=edition)
    scenario.sign(SOUTH)
    assert scenario.is_permitted()
    policy = scenario.coalition[NORTH].owner_policy(rules=RULES + build_rules(need, OFFICER))
    scenario.coalition.distribute_records(policy)
    assert not scenario.is_permitted()
    scenario.sign(NORTH)
    assert scenario.is_permitted()


@pytest.mark.parametrize("second_role", [OFFICER, STEWARD])
@pytest.mark.parametrize(
    ("need", "owner"), [("approval", NORTH), ("approval", INSTITUTE), ("code_review", NORTH)]
)
def test_one_person_fills_one_role(need, owner, second_role):
    scenario = Scenario(need, owners=(owner,), classes=(OFFICER, STEWARD))
    scenario.sign(owner, OFFICER, STEWARD)
    assert {need.parameters["class"] for need in scenario.decide().needs} == {OFFICER, STEWARD}
    scenario.sign(owner, second_role)
    assert scenario.is_permitted()


@pytest.mark.parametrize("role", [OFFICER, STEWARD])
def test_person_with_two_classes_fills_whichever_is_needed(role):
    scenario = Scenario("approval", classes=(role,))
    scenario.sign(NORTH, OFFICER, STEWARD)
    assert scenario.is_permitted()


@pytest.mark.parametrize("owner", [NORTH, INSTITUTE])
def test_agent_does_not_approve(owner):
    scenario = Scenario("approval", owners=(owner,))
    scenario.sign(owner, kind="agent")
    assert "not_a_person" in [cause.parameters.get("reason") for cause in scenario.decide().causes]


def test_owner_policy_sees_only_its_authors_approval():
    scenario = Scenario("approval", owners=(NORTH, INSTITUTE), classes=())
    policy = scenario.coalition[INSTITUTE].owner_policy(rules=RULES + build_rules("approval", OFFICER))
    scenario.coalition.distribute_records(policy)
    scenario.sign(NORTH)
    assert not scenario.is_permitted()
    scenario.sign(INSTITUTE)
    assert scenario.is_permitted()


@pytest.mark.parametrize(
    ("issuers", "ignored"), [((), {INSTITUTE, BOARD}), ((BOARD, NORTH, INSTITUTE), set())]
)
def test_reports_can_tell_which_reviewers_were_ignored(issuers, ignored):
    scenario = Scenario("code_review", issuers=issuers)
    for member in (INSTITUTE, BOARD, NORTH):
        scenario.sign(member)
    tracked = scenario.decide()
    record_set = scenario.coalition[INSTITUTE].record_set
    records, _ = collect_request_dependencies(tracked.ask.body, tracked.intent, record_set.get)
    context = EvaluationContext(record_set.get_governance(), tracked.intent, tracked.ask, records)
    (code,) = list_valid_code_statements(context)
    assert len(code.reviews) == 3
    assert {r.record.member for r in code.reviews if was_reviewer_ignored(context, 0, r.chain)} == ignored
