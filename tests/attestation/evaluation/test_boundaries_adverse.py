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


class Table:
    """An intent of the institute with its ask, and a hand to lay records beside it."""

    def __init__(self) -> None:
        self.world = MemoryCoalition()
        self.institute = self.world[INSTITUTE]
        self.intent = self.verified(self.institute.intent("plain/a"))
        body = VoteRequest(
            salt=NO_SALT,
            intent=self.intent.id,
            t=START,
            epochs=(ScopeEpoch(scope=self.world.genesis.id, epoch=self.world.genesis.id),),
            relied=(),
        )
        self.ask = self.verified(
            self.institute.node.create_record("ask", body, START, subject=(self.intent.id,))
        )

    def verified(self, record: SignedRecord) -> VerifiedRecord[Any]:
        self.institute.holdings.admit([record])
        held = self.institute.holdings.get(record.id)
        assert held is not None
        return held

    def weigh(
        self,
        candidates: Iterable[SignedRecord],
        relied: Iterable[SignedRecord] = (),
        known: Iterable[SignedRecord] = (),
        observers: Iterable[str] = (),
    ) -> AdverseEffects:
        return evaluate_adverse_records(
            [self.verified(record) for record in candidates],
            self.intent,
            self.ask,
            {record.id: self.verified(record) for record in relied},
            {record.id: self.verified(record) for record in known},
            ReportingRights(
                self.institute.holdings.epoch, self.world.taxonomy, frozenset(observers), self.links()
            ),
        )

    def links(self) -> dict[bytes, VerifiedRecord[Any]]:
        """Every credential that the institute holds."""
        return {record.id: record for record in self.institute.holdings.state.list_by_kind("credential")}

    def said_of(self, subject: bytes, by: str = INSTITUTE, outcome: str = "failed") -> SignedRecord:
        return self.world[by].observe(subject, outcome)

    def made(self, run: str = "made") -> SignedRecord:
        """An actuation of the institute's, of `plain/made`."""
        return self.institute.record_materialization(
            obtain_permit(self.world, self.institute.intent("plain/made", run=run))
        )


def taken_back(by: SigningIdentity, subject: bytes) -> SignedRecord:
    return by.create_record(
        "revocation", Revocation(salt=NO_SALT, reason="key_lost"), START, subject=(subject,)
    )


@pytest.fixture
def table() -> Table:
    return Table()


# What concerns an ask


def test_affected_ids_include_authorities_except_for_lineage_records(table: Table) -> None:
    institute = table.institute
    made = table.verified(table.made())
    ticket = table.verified(institute.ticket("automation/main", ["plain/a"]))
    other = table.world[SOUTH].certificate.id
    observed = table.verified(table.world[SOUTH].observe(made.id, "passed"))
    alone = collect_relevant_ids((made,), table.intent, None)
    assert alone == {made.id, table.intent.id, institute.certificate.id}
    foreign = replace(table.intent, record=observed.record)
    assert collect_relevant_ids((made,), foreign, None) == {made.id, observed.id, other}, (
        "not what made lineage"
    )
    assert collect_relevant_ids((observed,), table.intent, None) >= {observed.id, other}
    credential = institute.credentials["automation/main"][1].id
    assert collect_relevant_ids((ticket,), table.intent, table.ask) == {
        ticket.id,
        credential,
        table.intent.id,
        table.ask.id,
        institute.certificate.id,
    }


def test_organization_signed_record_adds_no_authority_to_affected_ids(table: Table) -> None:
    link = table.verified(table.institute.credential("operator/a"))
    assert link.authority is None
    assert collect_relevant_ids((link,), link, link) == {link.id}


@pytest.mark.parametrize("of", ["intent", "ask"])
def test_revoking_certificate_of_intent_or_vote_request_takes_effect(table: Table, of: str) -> None:
    """Each by itself: another node may ask for what one node filed."""
    second = table.institute.certify("n2")
    table.verified(second)
    author = table.institute.build_node_identity("n2", second)
    body = getattr(table, of).body
    record = author.create_record(of, msgspec.structs.replace(body, salt=NO_SALT), START)
    setattr(table, of, table.verified(record))
    found = table.weigh([taken_back(table.institute.owner, second.id)], known=[second])
    assert found.voided == {second.id: "revoked"}


def test_only_committed_materialization_has_version_slot(table: Table) -> None:
    made = table.verified(table.made())
    assert get_version_slot(made) == (INSTITUTE, f"{INSTITUTE}/plain/made", "", 1)
    assert get_version_slot(table.intent) is None
    staged = table.institute.node.create_record(
        "actuation",
        msgspec.structs.replace(made.body, salt=NO_SALT),
        START + 3,
        outcome="staged",
        governance=made.header.governance,
    )
    assert get_version_slot(table.verified(staged)) is None
    observed = table.verified(table.said_of(made.id, outcome="passed"))
    assert get_version_slot(observed) is None


def test_any_single_adverse_effect_affects_evaluation() -> None:
    assert not AdverseEffects().has_effect()
    assert AdverseEffects(voided={b"a": "revoked"}).has_effect()
    assert AdverseEffects(findings_by_id={b"a": (refuse("observation_failed"),)}).has_effect()


# Who takes back what


def test_revocation_marks_credential_as_revoked(table: Table) -> None:
    link = table.institute.credential("operator/a")
    record = taken_back(table.institute.owner, link.id)
    found = table.weigh([record], [link])
    assert found.voided == {link.id: "revoked"}
    assert found.ids == (record.id,)
    assert not found.findings_by_id


def test_votes_permits_starts_and_materializations_cannot_be_revoked(table: Table) -> None:
    """Votes, permits, starts and actuations stand, whoever would take them back."""
    made = table.verified(table.made())
    permit = table.verified(table.institute.holdings.get(made.body.permit).record)
    start = table.verified(table.institute.holdings.get(made.body.start).record)
    votes = [table.institute.holdings.get(i) for i in permit.body.votes]
    for done in (made, permit, start, *votes):
        assert done is not None
        member = table.world[done.member]
        for author in (member.owner, member.node):
            assert table.weigh([taken_back(author, done.id)], [done.record]) == AdverseEffects()


def test_only_organization_signer_or_delegators_can_revoke_ticket(table: Table) -> None:
    """The organization, the signer, and every key above it; nobody else of the same member, and no other member."""
    institute = table.institute
    top = institute.credential("operator/top", delegations=3)
    middle = institute.credential("operator/middle", under="operator/top", delegations=2)
    low = institute.credential("agent/low", under="operator/middle", delegations=1)
    side = institute.credential("operator/side", delegations=1)
    ticket = institute.ticket("agent/low", ["plain/a"])
    holders = {who: institute.credentials[who][0] for who in ("operator/top", "operator/middle", "agent/low")}
    entitled = [institute.owner, *holders.values()]
    strangers = [institute.credentials["operator/side"][0], institute.node, table.world[SOUTH].owner]
    for record in (top, middle, low, side):
        table.verified(record)
    links = [low, middle, top]
    for author in entitled:
        assert table.weigh([taken_back(author, ticket.id)], [ticket, *links]).voided == {ticket.id: "revoked"}
        assert table.weigh([taken_back(author, ticket.id)], [ticket], links).voided == {ticket.id: "revoked"}
    for author in strangers:
        assert table.weigh([taken_back(author, ticket.id)], [ticket, *links]) == AdverseEffects()
    above = taken_back(holders["operator/top"], ticket.id)
    assert table.weigh([above], [ticket], [low]) == AdverseEffects(), (
        "the way upwards ends where a link is not at hand"
    )
    assert table.weigh([taken_back(holders["agent/low"], top.id)], links) == AdverseEffects(), (
        "downwards only"
    )


def test_revoking_non_dependency_has_no_effect(table: Table) -> None:
    link = table.institute.credential("operator/a")
    record = taken_back(table.institute.owner, link.id)
    assert table.weigh([record]) == AdverseEffects()
    assert table.weigh([record], known=[link]) == AdverseEffects()


def test_revocation_applies_to_each_relevant_subject(table: Table) -> None:
    """A subject that is not concerned hides no other."""
    links = [table.institute.credential(f"operator/{n}") for n in range(4)]
    body = Revocation(salt=NO_SALT, reason="key_lost")
    record = table.institute.owner.create_record(
        "revocation", body, START, subject=tuple(x.id for x in links)
    )
    found = table.weigh([record], links[1:3])
    assert found.voided == {link.id: "revoked" for link in links[1:3]}
    assert found.ids == (record.id,)


def test_intent_can_be_revoked_but_vote_request_cannot(table: Table) -> None:
    for record in (table.intent, table.ask):
        found = table.weigh([taken_back(table.institute.owner, record.id)])
        assert found.voided == ({record.id: "revoked"} if record is table.intent else {})


def test_node_can_revoke_only_its_own_records(table: Table) -> None:
    """Under its own key; another node of the member is not asked."""
    second = table.institute.certify("n2")
    table.verified(second)
    evidence = table.institute.evidence(table.intent.record)
    other = table.institute.build_node_identity("n2", second)
    assert table.weigh([taken_back(table.institute.node, evidence.id)], [evidence]).voided == {
        evidence.id: "revoked"
    }
    assert table.weigh([taken_back(other, evidence.id)], [evidence]) == AdverseEffects()


def test_revoking_unknown_certificate_has_no_effect(table: Table) -> None:
    record = taken_back(table.institute.owner, table.institute.certificate.id)
    assert table.weigh([record]) == AdverseEffects()
    assert table.weigh([record], known=[table.institute.certificate]).has_effect()


# Who reports


def test_report_against_vote_request_has_no_effect(table: Table) -> None:
    assert table.weigh([table.said_of(table.ask.id)]) == AdverseEffects()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("by", "observers", "counts"),
    [
        (INSTITUTE, (), True),
        (NORTH, (), True),
        (SOUTH, (), False),
        (SOUTH, (SOUTH,), True),
        (SOUTH, (BOARD,), False),
    ],
)
def test_only_writer_owner_or_observer_can_report_materialization(
    table: Table, by: str, observers: tuple[str, ...], *, counts: bool
) -> None:
    made = table.verified(table.made())
    state = made.header.governance
    assert state is not None
    shared = msgspec.structs.replace(state, owners=(NORTH, INSTITUTE))
    actuation = _again(table, made, shared)
    said = table.said_of(actuation.id, by)
    found = table.weigh([said], [actuation], observers=observers)
    assert found.has_effect() == counts
    if counts:
        assert found.ids == (said.id,)
        assert not found.voided
        assert [f.cause.code for f in found.findings_by_id[actuation.id]] == ["observation_failed"]
        version = {"asset": made.body.asset, "generation": made.body.generation, "partition": "again"}
        assert found.findings_by_id[actuation.id][0].cause.parameters == {"member": by, **version}


def _again(table: Table, made: VerifiedRecord[Any], state: GovernanceState) -> SignedRecord:
    body = msgspec.structs.replace(made.body, salt=NO_SALT, partition="again")
    return table.institute.node.create_record(
        "actuation", body, START + 9, outcome="promoted", governance=state
    )


@pytest.mark.parametrize("outcome", ["failed", "disputed", "withdrawn"])
def test_only_author_can_retract_observation(table: Table, outcome: str) -> None:
    passed = table.world[NORTH].observe(table.intent.id, "passed")
    said = table.said_of(passed.id, NORTH, outcome)
    found = table.weigh([said], [passed])
    assert found.voided == {passed.id: outcome}
    assert not found.findings_by_id
    assert table.weigh([table.said_of(passed.id, SOUTH, outcome)], [passed]) == AdverseEffects()


def test_multiple_reports_each_add_a_cause(table: Table) -> None:
    reports = [table.said_of(table.intent.id, INSTITUTE, outcome) for outcome in ("failed", "disputed")]
    found = table.weigh(reports)
    assert {f.cause.code for f in found.findings_by_id[table.intent.id]} == {
        "observation_failed",
        "observation_disputed",
    }
    assert found.ids == tuple(sorted(report.id for report in reports))


def test_adverse_record_without_outcome_has_no_effect(table: Table) -> None:
    body = MisbehaviorProof(salt=NO_SALT, rule="two_of_something", records=(b"one", b"two"))
    record = table.institute.node.create_record("misbehaviour", body, START, subject=(table.intent.id,))
    assert table.weigh([record]) == AdverseEffects()


def test_adverse_dependency_takes_effect_without_being_listed_in_vote(table: Table) -> None:
    """Whoever judges again sees it in the ask."""
    said = table.said_of(table.intent.id)
    found = table.weigh([], [said])
    assert found.ids == ()
    assert found.has_effect()
    assert table.intent.id in found.findings_by_id
    assert table.weigh([said], [said]).ids == ()


# What falls with what


def test_revocation_cascades_through_whole_delegation_chain(table: Table) -> None:
    institute = table.institute
    links = [
        institute.credential(
            f"agent/{number}",
            under=f"agent/{number - 1}" if number else None,
            delegations=CHAIN_MAX - number,
        )
        for number in range(CHAIN_MAX + 1)
    ]
    ticket = institute.ticket(f"agent/{CHAIN_MAX}", ["plain/a"])
    found = table.weigh([taken_back(institute.owner, links[0].id)], [*links, ticket])
    assert found.voided == {record.id: "revoked" for record in (*links, ticket)}
    assert len(found.ids) == 1


def test_revocation_cascade_stops_at_depth_limit(table: Table) -> None:
    """Whoever judges again follows as many: the number is part of the rule."""
    below = CHAIN_MAX + 3
    links = [
        table.institute.credential(
            f"agent/{number}", under=f"agent/{number - 1}" if number else None, delegations=0
        )
        for number in range(below + 1)
    ]
    found = table.weigh([taken_back(table.institute.owner, links[0].id)], links)
    assert set(found.voided) == {link.id for link in links[: CHAIN_MAX + 2]}


def test_certificate_revocation_does_not_cascade_to_lineage(table: Table) -> None:
    made = table.made()
    certificate = table.institute.certificate
    evidence = table.institute.evidence(table.intent.record)
    found = table.weigh([taken_back(table.institute.owner, certificate.id)], [made, evidence], [certificate])
    assert found.voided == {certificate.id: "revoked", evidence.id: "revoked"}


def test_cascaded_revocation_takes_precedence_over_withdrawal(table: Table) -> None:
    link = table.institute.credential("operator/a")
    approval = table.institute.approve("operator/a", table.intent.record)
    back = taken_back(table.institute.owner, link.id)
    withdrawn = table.said_of(approval.id, outcome="withdrawn")
    table.verified(link)
    found = table.weigh([back, withdrawn], [link, approval])
    assert found.voided == {link.id: "revoked", approval.id: "revoked"}
    assert found.ids == (back.id,)


# What may stand only once


def test_conflicting_owner_policies_cancel_each_other(table: Table) -> None:
    south = table.world[SOUTH]
    one = south.owner_policy(3, released=("standing", START + YEAR))
    two = south.owner_policy(3, released=("standing", START + YEAR - 1))
    both = {one.id: "rivalled", two.id: "rivalled"}
    held = table.weigh([two], [one])
    assert (held.voided, held.ids, dict(held.replacements)) == (both, (two.id,), {})
    relied = table.weigh([], [one, two])
    assert (relied.voided, relied.ids) == (both, ())
    assert table.weigh([one], [one]) == AdverseEffects(), "nothing is its own rival"


def test_newer_owner_policy_supersedes_older(table: Table) -> None:
    south = table.world[SOUTH]
    old = south.owner_policy(3)
    new = south.owner_policy(4)
    found = table.weigh([new], [old])
    assert (found.voided, found.ids, set(found.replacements)) == ({old.id: "superseded"}, (new.id,), {new.id})
    assert table.weigh([old], [new]) == AdverseEffects()
    within = table.weigh([], [old, new])
    assert (within.voided, within.ids) == ({old.id: "superseded"}, ())
    of_another = table.world[NORTH].owner_policy(9)
    assert table.weigh([of_another], [old]) == AdverseEffects()


def test_older_owner_policy_that_was_revoked_stays_revoked(table: Table) -> None:
    south = table.world[SOUTH]
    old = south.owner_policy(3)
    for number in range(4, 12):
        # Whichever id comes first, both effects are there, and the newer one stands in any case.
        new = south.owner_policy(number)
        record = taken_back(south.owner, old.id)
        found = table.weigh([new, record], [old])
        assert found.voided == {old.id: "revoked"}
        assert set(found.replacements) == {new.id}


def test_other_record_kind_with_same_name_does_not_supersede_owner_policy(table: Table) -> None:
    south = table.world[SOUTH]
    policy = south.owner_policy(4)
    body = table.verified(south.credential("operator/a")).body
    for number in (1, 9):
        named = south.owner.create_record(
            "credential", msgspec.structs.replace(body, salt=NO_SALT), START, name="owner", number=number
        )
        assert table.weigh([policy], [named]) == AdverseEffects()
        assert table.weigh([named], [policy]) == AdverseEffects()


def test_adverse_records_with_same_number_do_not_conflict(table: Table) -> None:
    link = table.institute.credential("operator/a")
    twins = [
        table.institute.owner.create_record(
            "revocation",
            Revocation(salt=NO_SALT, reason=reason),
            START,
            subject=(link.id,),
            name="taken",
            number=1,
        )
        for reason in ("key_lost", "left")
    ]
    for relied in ([link, *twins], [link, twins[0]]):
        assert table.weigh(twins, relied).voided == {link.id: "revoked"}


def test_start_records_with_same_number_do_not_conflict(table: Table) -> None:
    """A name that a node gives its starts makes them no rivals."""
    start = table.verified(table.institute.holdings.get(table.verified(table.made()).body.start).record)
    twins = [
        table.institute.node.create_record(
            "start",
            msgspec.structs.replace(start.body, salt=NO_SALT, attempt=attempt),
            START,
            name="again",
            number=1,
        )
        for attempt in (2, 3)
    ]
    assert table.weigh([], twins) == AdverseEffects()
    assert table.weigh(twins[1:], twins[:1]) == AdverseEffects()


def test_two_materializations_of_same_slot_cancel_each_other(table: Table) -> None:
    one = table.made("one")
    two = table.made("two")
    found = table.weigh([two], [one])
    assert found.voided == {one.id: "slot_twice", two.id: "slot_twice"}
    assert found.ids == (two.id,)


# How much a vote names


@pytest.mark.slow
@pytest.mark.parametrize("count", [ADVERSE_PER_VOTE_MAX - 1, ADVERSE_PER_VOTE_MAX, ADVERSE_PER_VOTE_MAX + 3])
def test_adverse_records_beyond_vote_limit_have_no_effect(table: Table, count: int) -> None:
    links = [table.institute.credential(f"operator/{n}") for n in range(count)]
    records = [taken_back(table.institute.owner, link.id) for link in links]
    found = table.weigh(records, links)
    named = sorted(record.id for record in records)[:ADVERSE_PER_VOTE_MAX]
    assert found.ids == tuple(named)
    assert found.overflows == (count >= ADVERSE_PER_VOTE_MAX)
    assert set(found.voided) == {record.header.subject[0] for record in records if record.id in named}


def test_adverse_dependency_takes_effect_even_at_vote_limit(table: Table) -> None:
    links = [table.institute.credential(f"operator/{n}") for n in range(ADVERSE_PER_VOTE_MAX)]
    full = [taken_back(table.institute.owner, link.id) for link in links]
    last = max(record.id for record in full)
    reports = (table.institute.observe(table.intent.id, "failed", weight=n) for n in range(2_000))
    behind = next(report for report in reports if report.id > last)
    found = table.weigh(full, [*links, behind])
    assert set(found.findings_by_id) == {table.intent.id}
    assert len(found.ids) == ADVERSE_PER_VOTE_MAX
