"""Tests threats that involve future epochs, superseded epochs, and members that have left the coalition."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest

from comity.attestation.authority.authoring import NO_SALT
from comity.attestation.bundles.exporting import export_bundle
from comity.attestation.bundles.offline import verify_bundle
from comity.attestation.evaluation.lineage import PermitCheckCache, verify_input
from comity.attestation.state_machines.record_set import FUTURE_EPOCHS_MAX
from comity.attestation.state_machines.requester import IntentFiled, SendVoteRequest
from comity.attestation.state_machines.voter import SendDecline, VoteRequestArrived
from comity.protocol.bodies.execution import OutputPartition, PartitionGroup, ScopeEpoch
from comity.protocol.bodies.governance import Member
from comity.protocol.decision_inputs.editions import Edition
from comity.protocol.errors import VerificationError
from comity.protocol.limits import LEASE_S, SIGNING_S_MAX, VOTE_REQUEST_AHEAD_S
from comity.protocol.serialization.body_decoding import decode_body
from comity.protocol.serialization.envelope import SignedRecord
from comity.protocol.serialization.toml_values import format_utc_timestamp
from lineage_scenarios import (
    build_genesis_roots,
    copy_execution_records,
    materialize_released_asset,
    obtain_permit,
)
from memory_coalition import (
    BOARD,
    ENGINE,
    INSTITUTE,
    NORTH,
    SOUTH,
    START,
    MemoryCoalition,
    MemoryOrganization,
    derive_test_key,
)
from next_epochs import build_next_epoch

AHEAD = START + 3_600


def adopted(world: MemoryCoalition, record: SignedRecord, now: int) -> None:
    for member in world.members.values():
        member.holdings.adopt_epoch(record, now)


@pytest.fixture
def world() -> MemoryCoalition:
    return MemoryCoalition()


def test_future_epoch_is_pending_until_its_start_time(world: MemoryCoalition) -> None:
    """A drafter's fast clock stops nobody: until then everything goes on under the epoch before."""
    coming = build_next_epoch(world, AHEAD)
    adopted(world, coming, START)
    holdings = world[NORTH].holdings
    assert holdings.epoch.id == world.genesis.id
    assert coming.id not in holdings.epochs
    assert holdings.list_epoch_records() == (world.genesis,)
    assert world.decide(world[NORTH].intent("plain/a")).status == "permitted"
    assert holdings.next_activation_time == AHEAD - VOTE_REQUEST_AHEAD_S
    assert holdings.activate_due_epochs(AHEAD - VOTE_REQUEST_AHEAD_S - 1) == ()
    assert [state.id for state in holdings.activate_due_epochs(AHEAD - VOTE_REQUEST_AHEAD_S)] == [coming.id]
    assert holdings.epoch.id == coming.id
    assert world[SOUTH].holdings.epoch.id == world.genesis.id


def test_epoch_starting_within_seconds_is_adopted_immediately(world: MemoryCoalition) -> None:
    coming = build_next_epoch(world, START + VOTE_REQUEST_AHEAD_S)
    adopted(world, coming, START)
    assert world[NORTH].holdings.epoch.id == coming.id


def test_successors_of_pending_epoch_are_queued_up_to_limit(world: MemoryCoalition) -> None:
    holdings = world[NORTH].holdings
    chain = [build_next_epoch(world, AHEAD)]
    while len(chain) < FUTURE_EPOCHS_MAX:
        chain.append(build_next_epoch(world, AHEAD + len(chain) // 2, after=chain[-1]))
    for record in chain:
        assert holdings.adopt_epoch(record, START).id == record.id
        assert holdings.adopt_epoch(record, START).id == record.id
    beyond = build_next_epoch(world, AHEAD + 99, after=chain[-1])
    with pytest.raises(VerificationError) as caught:
        holdings.adopt_epoch(beyond, START)
    assert caught.value.reason == "epoch_early"
    began = holdings.activate_due_epochs(AHEAD + 3 - VOTE_REQUEST_AHEAD_S)
    assert [state.id for state in began] == [record.id for record in chain[: len(began)]]
    assert {state.body.started for state in began} == {AHEAD, AHEAD + 1, AHEAD + 2, AHEAD + 3}
    assert holdings.adopt_epoch(beyond, START).id == beyond.id


def test_due_epoch_does_not_overtake_pending_predecessor(world: MemoryCoalition) -> None:
    holdings = world[NORTH].holdings
    first = build_next_epoch(world, AHEAD)
    second = build_next_epoch(world, AHEAD, after=first)
    holdings.adopt_epoch(first, START)
    holdings.adopt_epoch(second, AHEAD)
    assert holdings.epoch.number == 0
    assert [state.id for state in holdings.activate_due_epochs(AHEAD)] == [first.id, second.id]
    assert holdings.epoch.id == second.id


def test_accepts_records_from_new_member_of_pending_epoch(world: MemoryCoalition) -> None:
    genesis = world[NORTH].holdings.epoch.body
    newcomer = Member("lab.example", (derive_test_key("lab.example").public_key,), ("lab.example",))
    members = tuple(sorted((*genesis.members, newcomer), key=lambda member: member.id))
    coming = build_next_epoch(world, AHEAD, members=members)
    adopted(world, coming, START)
    lab = MemoryOrganization("lab.example", world.genesis.id, world.genesis)
    admission = world[NORTH].holdings.admit([lab.certificate])
    assert [record.id for record in admission.admitted] == [lab.certificate.id]
    assert "lab.example" not in world[NORTH].holdings.epoch.members


def asked(world: MemoryCoalition, now: int) -> SendVoteRequest:
    north = world[NORTH]
    effects = north.requester.handle(now, IntentFiled(north.intent("plain/a", at=now)))
    (sent,) = [effect for effect in effects if isinstance(effect, SendVoteRequest)]
    return sent


def test_declines_vote_request_dated_before_epoch_start(world: MemoryCoalition) -> None:
    """A vote for it would count for nothing."""
    coming = build_next_epoch(world, START + VOTE_REQUEST_AHEAD_S)
    sent = asked(world, START)
    adopted(world, coming, START)
    south = world[SOUTH]
    answers = south.voter.handle(START, VoteRequestArrived(sent.ask, sent.attached))
    assert [(a.code) for a in answers if isinstance(a, SendDecline)] == ["epoch_other"]
    bent = world[NORTH].node.create_record(
        "ask",
        _under(sent.ask, world, coming.id),
        START,
        subject=sent.ask.header.subject,
    )
    answers = south.voter.handle(START, VoteRequestArrived(bent, sent.attached))
    (declined,) = [a for a in answers if isinstance(a, SendDecline)]
    assert (declined.code, declined.detail) == ("epoch_other", "epoch 1 starts after the request time")


def _under(ask: SignedRecord, world: MemoryCoalition, epoch: bytes) -> Any:
    named = (ScopeEpoch(scope=world.genesis.id, epoch=epoch),)
    return msgspec.structs.replace(decode_body(ask), epochs=named, salt=NO_SALT)


@pytest.mark.parametrize("ahead", [0, 1, VOTE_REQUEST_AHEAD_S - 1])
def test_requester_never_dates_vote_request_before_epoch_start(world: MemoryCoalition, ahead: int) -> None:
    adopted(world, build_next_epoch(world, START + ahead), START)
    tracked = world.decide(world[NORTH].intent("plain/a"))
    assert tracked.status == "permitted"
    assert tracked.ask.body.t == START + ahead


def followed(world: MemoryCoalition, t: int) -> tuple[SignedRecord, SignedRecord]:
    """What the Institute made under the genesis at t, and an epoch that began at START."""
    institute = world[INSTITUTE]
    tracked = world.decide(institute.intent("plain/own", run="made", at=t, expires=t + LEASE_S), now=t)
    assert tracked.status == "permitted"
    return institute.record_materialization(tracked.permit.record), build_next_epoch(world, START)


@pytest.mark.parametrize("late", [LEASE_S, LEASE_S + 1])
def test_permit_from_superseded_epoch_verifies_but_is_refused_as_input(late: int) -> None:
    """Its bundle goes on verifying, and says so. Votes of the first edition refuse what was made under it."""
    world = MemoryCoalition(edition=Edition.FIRST)
    north = world[NORTH]
    institute = world[INSTITUTE]
    made, after = followed(world, START + late)
    engines = {ENGINE: Edition.FIRST}
    before = verify_bundle(
        export_bundle((made.id,), institute.holdings).to_bytes(), build_genesis_roots(world), engines
    )
    assert (before.level, before.notes) == ("re-judged", ())
    adopted(world, after, START)

    report = verify_bundle(
        export_bundle((made.id,), institute.holdings).to_bytes(), build_genesis_roots(world), engines
    )
    assert (report.level, report.epoch_number) == ("re-judged", 1)
    drafted = format_utc_timestamp(START)
    last = format_utc_timestamp(START + late)
    noted = f"permits issued under epoch 0 after epoch 1 was drafted ({drafted}): 1, most recently on {last}"
    assert report.notes == ((noted,) if late > LEASE_S else ())

    now = START + late + 20
    copy_execution_records(world, INSTITUTE, NORTH)
    tracked = world.decide(north.intent("plain/x", inputs=(made.id,), at=now), now=now)
    if late == LEASE_S:
        assert tracked.status == "permitted"
        return
    assert tracked.status == "refused"
    assert {cause.code for cause in tracked.causes} == {"permit_superseded"}

    again = made_again(world, made, now)
    copy_execution_records(world, INSTITUTE, NORTH)
    intent = north.intent("plain/x", inputs=(again.id,), run="again", at=now)
    assert world.decide(intent, now=now).status == "permitted"


def made_again(
    world: MemoryCoalition, made: SignedRecord, now: int, *inputs: SignedRecord, standing: str = "permitted"
) -> SignedRecord:
    """The next generation of a version, under the newest epoch; the version itself if it is refused."""
    group = PartitionGroup(
        asset=decode_body(made).asset,
        items=(OutputPartition(generation=2, previous=made.id),),
        inputs=tuple(record.id for record in inputs),
        reversible=True,
    )
    run = f"again from {[record.id.hex()[:8] for record in inputs]}"
    tracked = world.decide(world[INSTITUTE].intent(groups=(group,), run=run, at=now), now=now)
    assert tracked.status == standing
    return world[INSTITUTE].record_materialization(tracked.permit.record) if standing == "permitted" else made


@pytest.mark.parametrize(("late", "standing"), [(SIGNING_S_MAX, "permitted"), (SIGNING_S_MAX + 1, "refused")])
def test_versions_created_during_epoch_signing_period_remain_usable(
    world: MemoryCoalition, late: int, standing: str
) -> None:
    made, after = followed(world, START + late)
    adopted(world, after, START)
    now = START + late + 20
    copy_execution_records(world, INSTITUTE, NORTH)
    intent = world[NORTH].intent("plain/x", inputs=(made.id,), at=now, expires=now + LEASE_S)
    assert world.decide(intent, now=now).status == standing


def test_rebuild_after_superseded_epoch_must_start_upstream() -> None:
    world = MemoryCoalition(edition=Edition.FIRST)
    institute = world[INSTITUTE]
    t = START + LEASE_S + 1
    first, after = followed(world, t)
    intent = institute.intent("plain/below", inputs=(first.id,), run="below", at=t)
    below = institute.record_materialization(world.decide(intent, now=t).permit.record)
    adopted(world, after, START)
    now = t + 20
    assert made_again(world, below, now, first, standing="refused") is below
    below = made_again(world, below, now, made_again(world, first, now))
    intent = institute.intent("plain/x", inputs=(below.id,), at=now)
    assert world.decide(intent, now=now).status == "permitted"


def test_refusal_of_superseded_input_verifies_offline() -> None:
    """A later reader gives the same votes, to the byte, that refused it."""
    world = MemoryCoalition(edition=Edition.FIRST)
    institute = world[INSTITUTE]
    made, after = followed(world, START + LEASE_S + 1)
    adopted(world, after, START)
    now = START + LEASE_S + 20
    tracked = world.decide(institute.intent("plain/x", inputs=(made.id,), at=now), now=now)
    bundle = export_bundle((tracked.refusal.record.id,), institute.holdings)
    report = verify_bundle(bundle.to_bytes(), build_genesis_roots(world), {ENGINE: Edition.FIRST})
    assert (report.level, report.notes) == ("re-judged", ())


def test_reevaluation_ignores_epochs_after_the_decision(world: MemoryCoalition) -> None:
    """Lineage of an epoch that came after the one judged under is unknown to both."""
    holdings = world[INSTITUTE].holdings
    adopted(world, build_next_epoch(world, START), START)
    made = world[INSTITUTE].record_materialization(obtain_permit(world, world[INSTITUTE].intent("plain/own")))
    relied = {r.id: r for i in tuple(holdings._execution) if (r := holdings.get(i)) is not None}
    for number, (epoch, code) in enumerate(
        zip(holdings.epochs.values(), ("epoch_unknown", None), strict=True)
    ):
        governance = holdings.compile_governance(epoch)
        assert governance is not None
        assert len(governance.epochs) == number + 1
        found = verify_input(made.id, PermitCheckCache(relied), governance.epochs, governance.edition)
        assert getattr(getattr(found, "cause", None), "code", None) == code


def test_deferral_reports_departed_owner(world: MemoryCoalition) -> None:
    """Its block stays its right, and whoever is blocked learns that no waiting lifts it."""
    institute = world[INSTITUTE]
    source = materialize_released_asset(world, SOUTH)
    copy_execution_records(world, SOUTH, INSTITUTE)
    adopted(world, build_next_epoch(world, START, without=(SOUTH,)), START)
    now = START + 20
    intent = institute.intent("plain/x", inputs=(source.id,), at=now)
    tracked = world.decide(intent, now=now)
    assert tracked.status == "deferred"
    assert set(tracked.votes) == {NORTH, BOARD, INSTITUTE}
    assert [(c.code, c.parameters) for c in tracked.causes] == [("owner_departed", {"member": SOUTH})]
    assert [(n.code, n.parameters) for n in tracked.needs] == [("membership", {"member": SOUTH})]


def test_departed_owner_that_waived_consent_does_not_block(world: MemoryCoalition) -> None:
    institute = world[INSTITUTE]
    south = world[SOUTH]
    source = materialize_released_asset(world, SOUTH)
    copy_execution_records(world, SOUTH, INSTITUTE)
    world.distribute_records(south.transition(f"{INSTITUTE}/plain/**"))
    own = institute.record_materialization(
        obtain_permit(world, institute.intent("plain/own", inputs=(source.id,), run="own"))
    )
    adopted(world, build_next_epoch(world, START, without=(SOUTH,)), START)
    now = START + 20
    tracked = world.decide(institute.intent("plain/x", inputs=(own.id,), at=now), now=now)
    assert tracked.status == "permitted"
