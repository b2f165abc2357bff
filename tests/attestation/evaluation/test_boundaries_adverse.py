"""Tests boundary conditions of adverse records, such as revocations, that count against a vote request.

The tests cover who may issue an adverse record, which records can be revoked, and how many adverse records one vote can
list.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from typing import Any

import msgspec
import pytest

from comity.attestation.authority.authoring import NO_SALT, SigningIdentity
from comity.attestation.authority.findings import refuse
from comity.attestation.evaluation.adverse import (
    AdverseEffects,
    collect_relevant_ids,
    evaluate_adverse_records,
)
from comity.attestation.evaluation.reporting_rights import ReportingRights
from comity.protocol.bodies.accountability import MisbehaviorProof
from comity.protocol.bodies.contradictions import get_version_slot
from comity.protocol.bodies.execution import ScopeEpoch, VoteRequest
from comity.protocol.bodies.governance import Revocation
from comity.protocol.decision_inputs.governance_state import GovernanceState
from comity.protocol.limits import ADVERSE_PER_VOTE_MAX, CHAIN_MAX
from comity.protocol.serialization.envelope import SignedRecord
from comity.protocol.serialization.verified import VerifiedRecord
from lineage_scenarios import obtain_permit
from memory_coalition import BOARD, INSTITUTE, NORTH, SOUTH, START, YEAR, MemoryCoalition


class AdverseScenario:
    """An intent of the institute with its ask, and a hand to lay records beside it."""

    def __init__(self) -> None:
        self.memory_coalition = MemoryCoalition()
        self.institute = self.memory_coalition[INSTITUTE]
        self.intent = self.verified(self.institute.intent("plain/a"))
        body = VoteRequest(
            salt=NO_SALT,
            intent=self.intent.id,
            t=START,
            epochs=(
                ScopeEpoch(scope=self.memory_coalition.genesis.id, epoch=self.memory_coalition.genesis.id),
            ),
            relied=(),
        )
        self.ask = self.verified(
            self.institute.node.create_record("ask", body, START, subject=(self.intent.id,))
        )

    def verified(self, record: SignedRecord) -> VerifiedRecord[Any]:
        self.institute.record_set.admit([record])
        stored_record = self.institute.record_set.get(record.id)
        assert stored_record is not None
        return stored_record

    def evaluate(
        self,
        candidates: Iterable[SignedRecord],
        dependency_records: Iterable[SignedRecord] = (),
        known: Iterable[SignedRecord] = (),
        observers: Iterable[str] = (),
    ) -> AdverseEffects:
        return evaluate_adverse_records(
            [self.verified(record) for record in candidates],
            self.intent,
            self.ask,
            {record.id: self.verified(record) for record in dependency_records},
            {record.id: self.verified(record) for record in known},
            ReportingRights(
                self.institute.record_set.epoch,
                self.memory_coalition.taxonomy,
                frozenset(observers),
                self.links(),
            ),
        )

    def links(self) -> dict[bytes, VerifiedRecord[Any]]:
        """Every credential that the institute holds."""
        return {record.id: record for record in self.institute.record_set.state.list_by_kind("credential")}

    def observe(self, subject: bytes, author: str = INSTITUTE, outcome: str = "failed") -> SignedRecord:
        return self.memory_coalition[author].observe(subject, outcome)

    def materialize(self, run: str = "made") -> SignedRecord:
        """An actuation of the institute's, of `plain/made`."""
        return self.institute.record_materialization(
            obtain_permit(self.memory_coalition, self.institute.intent("plain/made", run=run))
        )


def revoke(author: SigningIdentity, subject: bytes) -> SignedRecord:
    return author.create_record(
        "revocation", Revocation(salt=NO_SALT, reason="key_lost"), START, subject=(subject,)
    )


@pytest.fixture
def scenario() -> AdverseScenario:
    return AdverseScenario()


# What concerns an ask


def test_affected_ids_include_authorities_except_for_lineage_records(scenario: AdverseScenario) -> None:
    institute = scenario.institute
    materialization = scenario.verified(scenario.materialize())
    ticket = scenario.verified(institute.ticket("automation/main", ["plain/a"]))
    other = scenario.memory_coalition[SOUTH].certificate.id
    observation = scenario.verified(scenario.memory_coalition[SOUTH].observe(materialization.id, "passed"))
    base_ids = collect_relevant_ids((materialization,), scenario.intent, None)
    assert base_ids == {materialization.id, scenario.intent.id, institute.certificate.id}
    foreign_intent = replace(scenario.intent, record=observation.record)
    assert collect_relevant_ids((materialization,), foreign_intent, None) == {
        materialization.id,
        observation.id,
        other,
    }, "not what made lineage"
    assert collect_relevant_ids((observation,), scenario.intent, None) >= {observation.id, other}
    credential = institute.credentials["automation/main"][1].id
    assert collect_relevant_ids((ticket,), scenario.intent, scenario.ask) == {
        ticket.id,
        credential,
        scenario.intent.id,
        scenario.ask.id,
        institute.certificate.id,
    }


def test_organization_signed_record_adds_no_authority_to_affected_ids(scenario: AdverseScenario) -> None:
    link = scenario.verified(scenario.institute.credential("operator/a"))
    assert link.authority is None
    assert collect_relevant_ids((link,), link, link) == {link.id}


@pytest.mark.parametrize("kind", ["intent", "ask"])
def test_revoking_certificate_of_intent_or_vote_request_takes_effect(
    scenario: AdverseScenario, kind: str
) -> None:
    """Each by itself: another node may ask for what one node filed."""
    second = scenario.institute.certify("n2")
    scenario.verified(second)
    author = scenario.institute.build_node_identity("n2", second)
    body = getattr(scenario, kind).body
    record = author.create_record(kind, msgspec.structs.replace(body, salt=NO_SALT), START)
    setattr(scenario, kind, scenario.verified(record))
    effects = scenario.evaluate([revoke(scenario.institute.owner, second.id)], known=[second])
    assert effects.voided == {second.id: "revoked"}


def test_only_committed_materialization_has_version_slot(scenario: AdverseScenario) -> None:
    materialization = scenario.verified(scenario.materialize())
    assert get_version_slot(materialization) == (INSTITUTE, f"{INSTITUTE}/plain/made", "", 1)
    assert get_version_slot(scenario.intent) is None
    staged = scenario.institute.node.create_record(
        "actuation",
        msgspec.structs.replace(materialization.body, salt=NO_SALT),
        START + 3,
        outcome="staged",
        governance=materialization.header.governance,
    )
    assert get_version_slot(scenario.verified(staged)) is None
    observation = scenario.verified(scenario.observe(materialization.id, outcome="passed"))
    assert get_version_slot(observation) is None


def test_any_single_adverse_effect_affects_evaluation() -> None:
    assert not AdverseEffects().has_effect()
    assert AdverseEffects(voided={b"a": "revoked"}).has_effect()
    assert AdverseEffects(findings_by_id={b"a": (refuse("observation_failed"),)}).has_effect()


# Who takes back what


def test_revocation_marks_credential_as_revoked(scenario: AdverseScenario) -> None:
    link = scenario.institute.credential("operator/a")
    record = revoke(scenario.institute.owner, link.id)
    effects = scenario.evaluate([record], [link])
    assert effects.voided == {link.id: "revoked"}
    assert effects.ids == (record.id,)
    assert not effects.findings_by_id


def test_votes_permits_starts_and_materializations_cannot_be_revoked(scenario: AdverseScenario) -> None:
    """Votes, permits, starts and actuations stand, whoever would take them back."""
    materialization = scenario.verified(scenario.materialize())
    permit = scenario.verified(scenario.institute.record_set.get(materialization.body.permit).record)
    start = scenario.verified(scenario.institute.record_set.get(materialization.body.start).record)
    votes = [scenario.institute.record_set.get(i) for i in permit.body.votes]
    for record in (materialization, permit, start, *votes):
        assert record is not None
        member = scenario.memory_coalition[record.member]
        for author in (member.owner, member.node):
            assert scenario.evaluate([revoke(author, record.id)], [record.record]) == AdverseEffects()


def test_only_organization_signer_or_delegators_can_revoke_ticket(scenario: AdverseScenario) -> None:
    """The organization, the signer, and every key above it; nobody else of the same member, and no other member."""
    institute = scenario.institute
    top_credential = institute.credential("operator/top", delegations=3)
    middle_credential = institute.credential("operator/middle", delegator="operator/top", delegations=2)
    low = institute.credential("agent/low", delegator="operator/middle", delegations=1)
    side = institute.credential("operator/side", delegations=1)
    ticket = institute.ticket("agent/low", ["plain/a"])
    holders = {who: institute.credentials[who][0] for who in ("operator/top", "operator/middle", "agent/low")}
    entitled_signers = [institute.owner, *holders.values()]
    strangers = [
        institute.credentials["operator/side"][0],
        institute.node,
        scenario.memory_coalition[SOUTH].owner,
    ]
    for record in (top_credential, middle_credential, low, side):
        scenario.verified(record)
    links = [low, middle_credential, top_credential]
    for author in entitled_signers:
        assert scenario.evaluate([revoke(author, ticket.id)], [ticket, *links]).voided == {
            ticket.id: "revoked"
        }
        assert scenario.evaluate([revoke(author, ticket.id)], [ticket], links).voided == {
            ticket.id: "revoked"
        }
    for author in strangers:
        assert scenario.evaluate([revoke(author, ticket.id)], [ticket, *links]) == AdverseEffects()
    above = revoke(holders["operator/top"], ticket.id)
    assert scenario.evaluate([above], [ticket], [low]) == AdverseEffects(), (
        "the way upwards ends where a link is not at hand"
    )
    assert scenario.evaluate([revoke(holders["agent/low"], top_credential.id)], links) == AdverseEffects(), (
        "downwards only"
    )


def test_revoking_non_dependency_has_no_effect(scenario: AdverseScenario) -> None:
    link = scenario.institute.credential("operator/a")
    record = revoke(scenario.institute.owner, link.id)
    assert scenario.evaluate([record]) == AdverseEffects()
    assert scenario.evaluate([record], known=[link]) == AdverseEffects()


def test_revocation_applies_to_each_relevant_subject(scenario: AdverseScenario) -> None:
    """A subject that is not concerned hides no other."""
    links = [scenario.institute.credential(f"operator/{n}") for n in range(4)]
    body = Revocation(salt=NO_SALT, reason="key_lost")
    record = scenario.institute.owner.create_record(
        "revocation", body, START, subject=tuple(x.id for x in links)
    )
    effects = scenario.evaluate([record], links[1:3])
    assert effects.voided == {link.id: "revoked" for link in links[1:3]}
    assert effects.ids == (record.id,)


def test_intent_can_be_revoked_but_vote_request_cannot(scenario: AdverseScenario) -> None:
    for record in (scenario.intent, scenario.ask):
        effects = scenario.evaluate([revoke(scenario.institute.owner, record.id)])
        assert effects.voided == ({record.id: "revoked"} if record is scenario.intent else {})


def test_node_can_revoke_only_its_own_records(scenario: AdverseScenario) -> None:
    """Under its own key; another node of the member is not asked."""
    second = scenario.institute.certify("n2")
    scenario.verified(second)
    evidence = scenario.institute.evidence(scenario.intent.record)
    other = scenario.institute.build_node_identity("n2", second)
    assert scenario.evaluate([revoke(scenario.institute.node, evidence.id)], [evidence]).voided == {
        evidence.id: "revoked"
    }
    assert scenario.evaluate([revoke(other, evidence.id)], [evidence]) == AdverseEffects()


def test_revoking_unknown_certificate_has_no_effect(scenario: AdverseScenario) -> None:
    record = revoke(scenario.institute.owner, scenario.institute.certificate.id)
    assert scenario.evaluate([record]) == AdverseEffects()
    assert scenario.evaluate([record], known=[scenario.institute.certificate]).has_effect()


# Who reports


def test_report_against_vote_request_has_no_effect(scenario: AdverseScenario) -> None:
    assert scenario.evaluate([scenario.observe(scenario.ask.id)]) == AdverseEffects()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("author", "observers", "counts"),
    [
        (INSTITUTE, (), True),
        (NORTH, (), True),
        (SOUTH, (), False),
        (SOUTH, (SOUTH,), True),
        (SOUTH, (BOARD,), False),
    ],
)
def test_only_writer_owner_or_observer_can_report_materialization(
    scenario: AdverseScenario, author: str, observers: tuple[str, ...], *, counts: bool
) -> None:
    materialization = scenario.verified(scenario.materialize())
    state = materialization.header.governance
    assert state is not None
    shared = msgspec.structs.replace(state, owners=(NORTH, INSTITUTE))
    actuation = duplicate_materialization(scenario, materialization, shared)
    observation = scenario.observe(actuation.id, author)
    effects = scenario.evaluate([observation], [actuation], observers=observers)
    assert effects.has_effect() == counts
    if counts:
        assert effects.ids == (observation.id,)
        assert not effects.voided
        assert [f.cause.code for f in effects.findings_by_id[actuation.id]] == ["observation_failed"]
        version = {
            "asset": materialization.body.asset,
            "generation": materialization.body.generation,
            "partition": "again",
        }
        assert effects.findings_by_id[actuation.id][0].cause.parameters == {"member": author, **version}


def duplicate_materialization(
    scenario: AdverseScenario, materialization: VerifiedRecord[Any], state: GovernanceState
) -> SignedRecord:
    body = msgspec.structs.replace(materialization.body, salt=NO_SALT, partition="again")
    return scenario.institute.node.create_record(
        "actuation", body, START + 9, outcome="promoted", governance=state
    )


@pytest.mark.parametrize("outcome", ["failed", "disputed", "withdrawn"])
def test_only_author_can_retract_observation(scenario: AdverseScenario, outcome: str) -> None:
    passed = scenario.memory_coalition[NORTH].observe(scenario.intent.id, "passed")
    observation = scenario.observe(passed.id, NORTH, outcome)
    effects = scenario.evaluate([observation], [passed])
    assert effects.voided == {passed.id: outcome}
    assert not effects.findings_by_id
    assert scenario.evaluate([scenario.observe(passed.id, SOUTH, outcome)], [passed]) == AdverseEffects()


def test_multiple_reports_each_add_a_cause(scenario: AdverseScenario) -> None:
    reports = [scenario.observe(scenario.intent.id, INSTITUTE, outcome) for outcome in ("failed", "disputed")]
    effects = scenario.evaluate(reports)
    assert {f.cause.code for f in effects.findings_by_id[scenario.intent.id]} == {
        "observation_failed",
        "observation_disputed",
    }
    assert effects.ids == tuple(sorted(report.id for report in reports))


def test_adverse_record_without_outcome_has_no_effect(scenario: AdverseScenario) -> None:
    body = MisbehaviorProof(salt=NO_SALT, rule="two_of_something", records=(b"one", b"two"))
    record = scenario.institute.node.create_record("misbehaviour", body, START, subject=(scenario.intent.id,))
    assert scenario.evaluate([record]) == AdverseEffects()


def test_adverse_dependency_takes_effect_without_being_listed_in_vote(scenario: AdverseScenario) -> None:
    """Whoever judges again sees it in the ask."""
    observation = scenario.observe(scenario.intent.id)
    effects = scenario.evaluate([], [observation])
    assert effects.ids == ()
    assert effects.has_effect()
    assert scenario.intent.id in effects.findings_by_id
    assert scenario.evaluate([observation], [observation]).ids == ()


# What falls with what


def test_revocation_cascades_through_whole_delegation_chain(scenario: AdverseScenario) -> None:
    institute = scenario.institute
    links = [
        institute.credential(
            f"agent/{number}",
            delegator=f"agent/{number - 1}" if number else None,
            delegations=CHAIN_MAX - number,
        )
        for number in range(CHAIN_MAX + 1)
    ]
    ticket = institute.ticket(f"agent/{CHAIN_MAX}", ["plain/a"])
    effects = scenario.evaluate([revoke(institute.owner, links[0].id)], [*links, ticket])
    assert effects.voided == {record.id: "revoked" for record in (*links, ticket)}
    assert len(effects.ids) == 1


def test_revocation_cascade_stops_at_depth_limit(scenario: AdverseScenario) -> None:
    """Whoever judges again follows as many: the number is part of the rule."""
    below = CHAIN_MAX + 3
    links = [
        scenario.institute.credential(
            f"agent/{number}", delegator=f"agent/{number - 1}" if number else None, delegations=0
        )
        for number in range(below + 1)
    ]
    effects = scenario.evaluate([revoke(scenario.institute.owner, links[0].id)], links)
    assert set(effects.voided) == {link.id for link in links[: CHAIN_MAX + 2]}


def test_certificate_revocation_does_not_cascade_to_lineage(scenario: AdverseScenario) -> None:
    materialization = scenario.materialize()
    certificate = scenario.institute.certificate
    evidence = scenario.institute.evidence(scenario.intent.record)
    effects = scenario.evaluate(
        [revoke(scenario.institute.owner, certificate.id)], [materialization, evidence], [certificate]
    )
    assert effects.voided == {certificate.id: "revoked", evidence.id: "revoked"}


def test_cascaded_revocation_takes_precedence_over_withdrawal(scenario: AdverseScenario) -> None:
    link = scenario.institute.credential("operator/a")
    approval = scenario.institute.approve("operator/a", scenario.intent.record)
    revocation = revoke(scenario.institute.owner, link.id)
    withdrawn = scenario.observe(approval.id, outcome="withdrawn")
    scenario.verified(link)
    effects = scenario.evaluate([revocation, withdrawn], [link, approval])
    assert effects.voided == {link.id: "revoked", approval.id: "revoked"}
    assert effects.ids == (revocation.id,)


# What may stand only once


def test_conflicting_owner_policies_cancel_each_other(scenario: AdverseScenario) -> None:
    south = scenario.memory_coalition[SOUTH]
    first = south.owner_policy(3, released=("standing", START + YEAR))
    second = south.owner_policy(3, released=("standing", START + YEAR - 1))
    both_rivaled = {first.id: "rivalled", second.id: "rivalled"}
    relied_effects = scenario.evaluate([second], [first])
    assert (relied_effects.voided, relied_effects.ids, dict(relied_effects.replacements)) == (
        both_rivaled,
        (second.id,),
        {},
    )
    dependency_records = scenario.evaluate([], [first, second])
    assert (dependency_records.voided, dependency_records.ids) == (both_rivaled, ())
    assert scenario.evaluate([first], [first]) == AdverseEffects(), "nothing is its own rival"


def test_newer_owner_policy_supersedes_older(scenario: AdverseScenario) -> None:
    south = scenario.memory_coalition[SOUTH]
    old = south.owner_policy(3)
    new = south.owner_policy(4)
    effects = scenario.evaluate([new], [old])
    assert (effects.voided, effects.ids, set(effects.replacements)) == (
        {old.id: "superseded"},
        (new.id,),
        {new.id},
    )
    assert scenario.evaluate([old], [new]) == AdverseEffects()
    within = scenario.evaluate([], [old, new])
    assert (within.voided, within.ids) == ({old.id: "superseded"}, ())
    other_members_policy = scenario.memory_coalition[NORTH].owner_policy(9)
    assert scenario.evaluate([other_members_policy], [old]) == AdverseEffects()


def test_older_owner_policy_that_was_revoked_stays_revoked(scenario: AdverseScenario) -> None:
    south = scenario.memory_coalition[SOUTH]
    old = south.owner_policy(3)
    for number in range(4, 12):
        # Whichever id comes first, both effects are there, and the newer one stands in any case.
        new = south.owner_policy(number)
        record = revoke(south.owner, old.id)
        effects = scenario.evaluate([new, record], [old])
        assert effects.voided == {old.id: "revoked"}
        assert set(effects.replacements) == {new.id}


def test_other_record_kind_with_same_name_does_not_supersede_owner_policy(scenario: AdverseScenario) -> None:
    south = scenario.memory_coalition[SOUTH]
    policy = south.owner_policy(4)
    body = scenario.verified(south.credential("operator/a")).body
    for number in (1, 9):
        named_credential = south.owner.create_record(
            "credential", msgspec.structs.replace(body, salt=NO_SALT), START, name="owner", number=number
        )
        assert scenario.evaluate([policy], [named_credential]) == AdverseEffects()
        assert scenario.evaluate([named_credential], [policy]) == AdverseEffects()


def test_adverse_records_with_same_number_do_not_conflict(scenario: AdverseScenario) -> None:
    link = scenario.institute.credential("operator/a")
    duplicate_revocations = [
        scenario.institute.owner.create_record(
            "revocation",
            Revocation(salt=NO_SALT, reason=reason),
            START,
            subject=(link.id,),
            name="taken",
            number=1,
        )
        for reason in ("key_lost", "left")
    ]
    for dependency_records in ([link, *duplicate_revocations], [link, duplicate_revocations[0]]):
        assert scenario.evaluate(duplicate_revocations, dependency_records).voided == {link.id: "revoked"}


def test_start_records_with_same_number_do_not_conflict(scenario: AdverseScenario) -> None:
    """A name that a node gives its starts makes them no rivals."""
    start = scenario.verified(
        scenario.institute.record_set.get(scenario.verified(scenario.materialize()).body.start).record
    )
    duplicate_revocations = [
        scenario.institute.node.create_record(
            "start",
            msgspec.structs.replace(start.body, salt=NO_SALT, attempt=attempt),
            START,
            name="again",
            number=1,
        )
        for attempt in (2, 3)
    ]
    assert scenario.evaluate([], duplicate_revocations) == AdverseEffects()
    assert scenario.evaluate(duplicate_revocations[1:], duplicate_revocations[:1]) == AdverseEffects()


def test_two_materializations_of_same_slot_cancel_each_other(scenario: AdverseScenario) -> None:
    first = scenario.materialize("one")
    second = scenario.materialize("two")
    effects = scenario.evaluate([second], [first])
    assert effects.voided == {first.id: "slot_twice", second.id: "slot_twice"}
    assert effects.ids == (second.id,)


# How much a vote names


@pytest.mark.slow
@pytest.mark.parametrize("count", [ADVERSE_PER_VOTE_MAX - 1, ADVERSE_PER_VOTE_MAX, ADVERSE_PER_VOTE_MAX + 3])
def test_adverse_records_beyond_vote_limit_have_no_effect(scenario: AdverseScenario, count: int) -> None:
    links = [scenario.institute.credential(f"operator/{n}") for n in range(count)]
    records = [revoke(scenario.institute.owner, link.id) for link in links]
    effects = scenario.evaluate(records, links)
    expected_ids = sorted(record.id for record in records)[:ADVERSE_PER_VOTE_MAX]
    assert effects.ids == tuple(expected_ids)
    assert effects.overflows == (count >= ADVERSE_PER_VOTE_MAX)
    assert set(effects.voided) == {
        record.header.subject[0] for record in records if record.id in expected_ids
    }


def test_adverse_dependency_takes_effect_even_at_vote_limit(scenario: AdverseScenario) -> None:
    links = [scenario.institute.credential(f"operator/{n}") for n in range(ADVERSE_PER_VOTE_MAX)]
    full = [revoke(scenario.institute.owner, link.id) for link in links]
    last = max(record.id for record in full)
    reports = (scenario.institute.observe(scenario.intent.id, "failed", weight=n) for n in range(2_000))
    later_report = next(report for report in reports if report.id > last)
    effects = scenario.evaluate(full, [*links, later_report])
    assert set(effects.findings_by_id) == {scenario.intent.id}
    assert len(effects.ids) == ADVERSE_PER_VOTE_MAX
