"""Tests that a launch ticket without a run ID is single-use: voters that saw its first run refuse a second run."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from comity.attestation.authority.verification import verify_record
from comity.attestation.bundles.exporting import export_bundle
from comity.attestation.bundles.offline import verify_bundle
from comity.attestation.state_machines.ticket_runs import RUNS_PER_TICKET_MAX, TicketRunIndex
from comity.protocol.serialization.body_decoding import decode_body
from comity.protocol.serialization.envelope import SignedRecord
from lineage_scenarios import build_genesis_roots
from memory_coalition import BOARD, ENGINES, INSTITUTE, NORTH, SOUTH, MemoryCoalition

pytestmark = pytest.mark.slow_file

WHO = "operator/a"


def build_operator_scenario() -> tuple[MemoryCoalition, Any, SignedRecord]:
    coalition = MemoryCoalition()
    north = coalition[NORTH]
    coalition.distribute_records(north.credential(WHO))
    return coalition, north, create_single_use_ticket(north)


def create_single_use_ticket(north: Any, **changes: Any) -> SignedRecord:
    ticket: SignedRecord = north.ticket(WHO, ["plain/**"], run="", **changes)
    return ticket


def list_causes(tracked: Any) -> list[tuple[str, dict[str, Any]]]:
    return [(cause.code, dict(cause.parameters)) for cause in tracked.causes]


def test_ticket_without_run_id_covers_all_steps_of_first_run() -> None:
    coalition, north, ticket = build_operator_scenario()
    for asset in ("plain/a", "plain/b"):
        intent = north.intent(asset, who=WHO, run="run-1", ticket=ticket)
        assert coalition.decide(intent, (ticket,)).status == "permitted"


@pytest.mark.quick
def test_ticket_reuse_in_second_run_is_refused() -> None:
    coalition, north, ticket = build_operator_scenario()
    first = north.intent("plain/a", who=WHO, run="run-1", ticket=ticket)
    assert coalition.decide(first, (ticket,)).status == "permitted"
    second = coalition.decide(north.intent("plain/b", who=WHO, run="run-2", ticket=ticket), (ticket,))
    assert second.status == "refused"
    assert list_causes(second) == [("ticket_used", {"ticket": ticket.id.hex()[:16], "run": "run-1"})]
    # Each vote names what it rests on, so a stranger judges it again to the byte.
    assert all(vote.body.adverse == (first.id,) for vote in second.votes.values())
    bundle = export_bundle((second.refusal.id,), coalition[NORTH].record_set)
    report = verify_bundle(bundle.to_bytes(), build_genesis_roots(coalition), ENGINES)
    assert (report.level, report.votes_rejudged) == ("re-judged", len(second.votes))
    assert first.id in {record.id for record in bundle.records}


@pytest.mark.quick
def test_ticket_reuse_is_refused_even_if_one_voter_missed_first_run() -> None:
    """Two quorums have an honest member in common, and that one has seen both."""
    coalition, north, ticket = build_operator_scenario()
    first = north.intent("plain/a", who=WHO, run="run-1", ticket=ticket)
    assert coalition.decide(first, (ticket,), down=(SOUTH,)).status == "permitted"
    second = coalition.decide(north.intent("plain/b", who=WHO, run="run-2", ticket=ticket), (ticket,))
    modes = {member: str(vote.body.judgements[0].outcome.mode) for member, vote in second.votes.items()}
    assert modes == {NORTH: "refuse", SOUTH: "execute", INSTITUTE: "refuse", BOARD: "refuse"}
    assert second.status == "refused"


def test_another_members_intent_does_not_use_up_ticket() -> None:
    coalition, north, ticket = build_operator_scenario()
    foreign_intent = coalition[SOUTH].intent("plain/a", run="run-of-south", ticket=ticket)
    for member in coalition.members.values():
        member.record_set.admit([foreign_intent])
    own_intent = north.intent("plain/a", who=WHO, run="run-1", ticket=ticket)
    assert coalition.decide(own_intent, (ticket,)).status == "permitted"


def test_runs_with_different_tickets_are_independent() -> None:
    coalition, north, _ = build_operator_scenario()
    for name in ("run-1", "run-2"):
        ticket = create_single_use_ticket(north, purpose="care" if name == "run-1" else "")
        intent = north.intent("plain/a", who=WHO, run=name, ticket=ticket)
        assert coalition.decide(intent, (ticket,)).status == "permitted"


def test_ticket_with_run_id_is_valid_only_for_that_run() -> None:
    coalition, north, _ = build_operator_scenario()
    ticket = north.ticket(WHO, ["plain/**"], run="run-1")
    intent = north.intent("plain/a", who=WHO, run="run-1")
    assert coalition.decide(intent, (ticket,)).status == "permitted"
    other = coalition.decide(north.intent("plain/b", who=WHO, run="run-2", ticket=ticket), (ticket,))
    assert list_causes(other) == [("ticket_bound", {"bound": "run", "subject": f"spiffe://{NORTH}/{WHO}"})]


@pytest.fixture(scope="module")
def three_runs() -> tuple[list[SignedRecord], Any]:
    """Six intents under one ticket, and the keys that verify them."""
    _, north, ticket = build_operator_scenario()
    intents = [north.intent(f"plain/{n}", who=WHO, run=f"run-{n % 3}", ticket=ticket) for n in range(6)]
    return intents, north.record_set.directory


@settings(max_examples=40, deadline=None)
@given(order=st.permutations(range(6)), is_forgotten=st.booleans())
def test_ticket_reuse_is_detected_in_any_order_and_after_restart(
    three_runs: tuple[list[SignedRecord], Any],
    order: list[int],
    is_forgotten: bool,  # noqa: FBT001  drawn, not passed by anybody
) -> None:
    """Also after a restart, from no more than what was told to be kept."""
    intents, directory = three_runs
    stored_records: dict[bytes, SignedRecord] = {}
    launches = TicketRunIndex()
    for number in order:
        verified = verify_record(intents[number], directory)
        if launches.add(verified) is not None:
            stored_records[verified.id] = verified.record
    assert len(stored_records) == RUNS_PER_TICKET_MAX
    if is_forgotten:
        launches = TicketRunIndex(lambda _: [stored_records[i] for i in sorted(stored_records)])
    for intent in intents:
        verified = verify_record(intent, directory)
        others = launches.list_other_run_intents(verified)
        assert others
        runs = {decode_body(stored_records[i]).run.run for i in others}
        assert verified.body.run.run not in runs
