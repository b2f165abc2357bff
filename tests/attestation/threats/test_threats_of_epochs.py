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

FUTURE_START = START + 3_600


def adopt_epoch(coalition: MemoryCoalition, record: SignedRecord, now: int) -> None:
    for member in coalition.members.values():
        member.record_set.adopt_epoch(record, now)


@pytest.fixture
def coalition() -> MemoryCoalition:
    return MemoryCoalition()


def test_future_epoch_is_pending_until_its_start_time(coalition: MemoryCoalition) -> None:
    """A drafter's fast clock stops nobody: until then everything goes on under the epoch before."""
    upcoming_epoch = build_next_epoch(coalition, FUTURE_START)
    adopt_epoch(coalition, upcoming_epoch, START)
    record_set = coalition[NORTH].record_set
    assert record_set.epoch.id == coalition.genesis.id
    assert upcoming_epoch.id not in record_set.epochs
    assert record_set.list_epoch_records() == (coalition.genesis,)
    assert coalition.decide(coalition[NORTH].intent("plain/a")).status == "permitted"
    assert record_set.next_activation_time == FUTURE_START - VOTE_REQUEST_AHEAD_S
    assert record_set.activate_due_epochs(FUTURE_START - VOTE_REQUEST_AHEAD_S - 1) == ()
    assert [state.id for state in record_set.activate_due_epochs(FUTURE_START - VOTE_REQUEST_AHEAD_S)] == [
        upcoming_epoch.id
    ]
    assert record_set.epoch.id == upcoming_epoch.id
    assert coalition[SOUTH].record_set.epoch.id == coalition.genesis.id


def test_epoch_starting_within_seconds_is_adopted_immediately(coalition: MemoryCoalition) -> None:
    upcoming_epoch = build_next_epoch(coalition, START + VOTE_REQUEST_AHEAD_S)
    adopt_epoch(coalition, upcoming_epoch, START)
    assert coalition[NORTH].record_set.epoch.id == upcoming_epoch.id


def test_successors_of_pending_epoch_are_queued_up_to_limit(coalition: MemoryCoalition) -> None:
    record_set = coalition[NORTH].record_set
    chain = [build_next_epoch(coalition, FUTURE_START)]
    while len(chain) < FUTURE_EPOCHS_MAX:
        chain.append(build_next_epoch(coalition, FUTURE_START + len(chain) // 2, after=chain[-1]))
    for record in chain:
        assert record_set.adopt_epoch(record, START).id == record.id
        assert record_set.adopt_epoch(record, START).id == record.id
    excess_epoch = build_next_epoch(coalition, FUTURE_START + 99, after=chain[-1])
    with pytest.raises(VerificationError) as caught:
        record_set.adopt_epoch(excess_epoch, START)
    assert caught.value.reason == "epoch_early"
    activated_epochs = record_set.activate_due_epochs(FUTURE_START + 3 - VOTE_REQUEST_AHEAD_S)
    assert [state.id for state in activated_epochs] == [
        record.id for record in chain[: len(activated_epochs)]
    ]
    assert {state.body.started for state in activated_epochs} == {
        FUTURE_START,
        FUTURE_START + 1,
        FUTURE_START + 2,
        FUTURE_START + 3,
    }
    assert record_set.adopt_epoch(excess_epoch, START).id == excess_epoch.id


def test_due_epoch_does_not_overtake_pending_predecessor(coalition: MemoryCoalition) -> None:
    record_set = coalition[NORTH].record_set
    first = build_next_epoch(coalition, FUTURE_START)
    second = build_next_epoch(coalition, FUTURE_START, after=first)
    record_set.adopt_epoch(first, START)
    record_set.adopt_epoch(second, FUTURE_START)
    assert record_set.epoch.number == 0
    assert [state.id for state in record_set.activate_due_epochs(FUTURE_START)] == [first.id, second.id]
    assert record_set.epoch.id == second.id


def test_accepts_records_from_new_member_of_pending_epoch(coalition: MemoryCoalition) -> None:
    genesis = coalition[NORTH].record_set.epoch.body
    invitee = Member("lab.example", (derive_test_key("lab.example").public_key,), ("lab.example",))
    members = tuple(sorted((*genesis.members, invitee), key=lambda member: member.id))
    upcoming_epoch = build_next_epoch(coalition, FUTURE_START, members=members)
    adopt_epoch(coalition, upcoming_epoch, START)
    lab = MemoryOrganization("lab.example", coalition.genesis.id, coalition.genesis)
    admission = coalition[NORTH].record_set.admit([lab.certificate])
    assert [record.id for record in admission.admitted] == [lab.certificate.id]
    assert "lab.example" not in coalition[NORTH].record_set.epoch.members


def send_vote_request(coalition: MemoryCoalition, now: int) -> SendVoteRequest:
    north = coalition[NORTH]
    effects = north.requester.handle(now, IntentFiled(north.intent("plain/a", timestamp=now)))
    (sent,) = [effect for effect in effects if isinstance(effect, SendVoteRequest)]
    return sent


def test_declines_vote_request_dated_before_epoch_start(coalition: MemoryCoalition) -> None:
    """A vote for it would count for nothing."""
    upcoming_epoch = build_next_epoch(coalition, START + VOTE_REQUEST_AHEAD_S)
    sent = send_vote_request(coalition, START)
    adopt_epoch(coalition, upcoming_epoch, START)
    south = coalition[SOUTH]
    effects = south.voter.handle(START, VoteRequestArrived(sent.ask, sent.attached))
    assert [(a.code) for a in effects if isinstance(a, SendDecline)] == ["epoch_other"]
    tampered_request = coalition[NORTH].node.create_record(
        "ask",
        with_epoch(sent.ask, coalition, upcoming_epoch.id),
        START,
        subject=sent.ask.header.subject,
    )
    effects = south.voter.handle(START, VoteRequestArrived(tampered_request, sent.attached))
    (declined,) = [a for a in effects if isinstance(a, SendDecline)]
    assert (declined.code, declined.detail) == ("epoch_other", "epoch 1 starts after the request time")


def with_epoch(vote_request: SignedRecord, coalition: MemoryCoalition, epoch: bytes) -> Any:
    epochs = (ScopeEpoch(scope=coalition.genesis.id, epoch=epoch),)
    return msgspec.structs.replace(decode_body(vote_request), epochs=epochs, salt=NO_SALT)


@pytest.mark.parametrize("ahead_s", [0, 1, VOTE_REQUEST_AHEAD_S - 1])
def test_requester_never_dates_vote_request_before_epoch_start(
    coalition: MemoryCoalition, ahead_s: int
) -> None:
    adopt_epoch(coalition, build_next_epoch(coalition, START + ahead_s), START)
    tracked = coalition.decide(coalition[NORTH].intent("plain/a"))
    assert tracked.status == "permitted"
    assert tracked.ask.body.t == START + ahead_s


def materialize_before_next_epoch(coalition: MemoryCoalition, t: int) -> tuple[SignedRecord, SignedRecord]:
    """What the Institute made under the genesis at t, and an epoch that began at START."""
    institute = coalition[INSTITUTE]
    tracked = coalition.decide(
        institute.intent("plain/own", run="made", timestamp=t, expires=t + LEASE_S), now=t
    )
    assert tracked.status == "permitted"
    return institute.record_materialization(tracked.permit.record), build_next_epoch(coalition, START)


@pytest.mark.parametrize("delay_s", [LEASE_S, LEASE_S + 1])
def test_permit_from_superseded_epoch_verifies_but_is_refused_as_input(delay_s: int) -> None:
    """Its bundle goes on verifying, and says so. Votes of the first edition refuse what was made under it."""
    coalition = MemoryCoalition(edition=Edition.FIRST)
    north = coalition[NORTH]
    institute = coalition[INSTITUTE]
    materialization, next_epoch = materialize_before_next_epoch(coalition, START + delay_s)
    engines = {ENGINE: Edition.FIRST}
    before = verify_bundle(
        export_bundle((materialization.id,), institute.record_set).to_bytes(),
        build_genesis_roots(coalition),
        engines,
    )
    assert (before.level, before.notes) == ("re-judged", ())
    adopt_epoch(coalition, next_epoch, START)

    report = verify_bundle(
        export_bundle((materialization.id,), institute.record_set).to_bytes(),
        build_genesis_roots(coalition),
        engines,
    )
    assert (report.level, report.epoch_number) == ("re-judged", 1)
    drafted_at = format_utc_timestamp(START)
    last = format_utc_timestamp(START + delay_s)
    expected_note = (
        f"permits issued under epoch 0 after epoch 1 was drafted ({drafted_at}): 1, most recently on {last}"
    )
    assert report.notes == ((expected_note,) if delay_s > LEASE_S else ())

    now = START + delay_s + 20
    copy_execution_records(coalition, INSTITUTE, NORTH)
    tracked = coalition.decide(north.intent("plain/x", inputs=(materialization.id,), timestamp=now), now=now)
    if delay_s == LEASE_S:
        assert tracked.status == "permitted"
        return
    assert tracked.status == "refused"
    assert {cause.code for cause in tracked.causes} == {"permit_superseded"}

    next_version = rematerialize(coalition, materialization, now)
    copy_execution_records(coalition, INSTITUTE, NORTH)
    intent = north.intent("plain/x", inputs=(next_version.id,), run="again", timestamp=now)
    assert coalition.decide(intent, now=now).status == "permitted"


def rematerialize(
    coalition: MemoryCoalition,
    materialization: SignedRecord,
    now: int,
    *inputs: SignedRecord,
    status: str = "permitted",
) -> SignedRecord:
    """The next generation of a version, under the newest epoch; the version itself if it is refused."""
    group = PartitionGroup(
        asset=decode_body(materialization).asset,
        items=(OutputPartition(generation=2, previous=materialization.id),),
        inputs=tuple(record.id for record in inputs),
        reversible=True,
    )
    run = f"again from {[record.id.hex()[:8] for record in inputs]}"
    tracked = coalition.decide(coalition[INSTITUTE].intent(groups=(group,), run=run, timestamp=now), now=now)
    assert tracked.status == status
    return (
        coalition[INSTITUTE].record_materialization(tracked.permit.record)
        if status == "permitted"
        else materialization
    )


@pytest.mark.parametrize(
    ("delay_s", "status"), [(SIGNING_S_MAX, "permitted"), (SIGNING_S_MAX + 1, "refused")]
)
def test_versions_created_during_epoch_signing_period_remain_usable(
    coalition: MemoryCoalition, delay_s: int, status: str
) -> None:
    materialization, next_epoch = materialize_before_next_epoch(coalition, START + delay_s)
    adopt_epoch(coalition, next_epoch, START)
    now = START + delay_s + 20
    copy_execution_records(coalition, INSTITUTE, NORTH)
    intent = coalition[NORTH].intent(
        "plain/x", inputs=(materialization.id,), timestamp=now, expires=now + LEASE_S
    )
    assert coalition.decide(intent, now=now).status == status


def test_rebuild_after_superseded_epoch_must_start_upstream() -> None:
    coalition = MemoryCoalition(edition=Edition.FIRST)
    institute = coalition[INSTITUTE]
    t = START + LEASE_S + 1
    first, next_epoch = materialize_before_next_epoch(coalition, t)
    intent = institute.intent("plain/below", inputs=(first.id,), run="below", timestamp=t)
    below = institute.record_materialization(coalition.decide(intent, now=t).permit.record)
    adopt_epoch(coalition, next_epoch, START)
    now = t + 20
    assert rematerialize(coalition, below, now, first, status="refused") is below
    below = rematerialize(coalition, below, now, rematerialize(coalition, first, now))
    intent = institute.intent("plain/x", inputs=(below.id,), timestamp=now)
    assert coalition.decide(intent, now=now).status == "permitted"


def test_refusal_of_superseded_input_verifies_offline() -> None:
    """A later reader gives the same votes, to the byte, that refused it."""
    coalition = MemoryCoalition(edition=Edition.FIRST)
    institute = coalition[INSTITUTE]
    materialization, next_epoch = materialize_before_next_epoch(coalition, START + LEASE_S + 1)
    adopt_epoch(coalition, next_epoch, START)
    now = START + LEASE_S + 20
    tracked = coalition.decide(
        institute.intent("plain/x", inputs=(materialization.id,), timestamp=now), now=now
    )
    bundle = export_bundle((tracked.refusal.record.id,), institute.record_set)
    report = verify_bundle(bundle.to_bytes(), build_genesis_roots(coalition), {ENGINE: Edition.FIRST})
    assert (report.level, report.notes) == ("re-judged", ())


def test_reevaluation_ignores_epochs_after_the_decision(coalition: MemoryCoalition) -> None:
    """Lineage of an epoch that came after the one judged under is unknown to both."""
    record_set = coalition[INSTITUTE].record_set
    adopt_epoch(coalition, build_next_epoch(coalition, START), START)
    materialization = coalition[INSTITUTE].record_materialization(
        obtain_permit(coalition, coalition[INSTITUTE].intent("plain/own"))
    )
    dependency_records = {
        r.id: r for i in tuple(record_set._execution) if (r := record_set.get(i)) is not None
    }
    for number, (epoch, code) in enumerate(
        zip(record_set.epochs.values(), ("epoch_unknown", None), strict=True)
    ):
        governance = record_set.compile_governance(epoch)
        assert governance is not None
        assert len(governance.epochs) == number + 1
        result = verify_input(
            materialization.id, PermitCheckCache(dependency_records), governance.epochs, governance.edition
        )
        assert getattr(getattr(result, "cause", None), "code", None) == code


def test_deferral_reports_departed_owner(coalition: MemoryCoalition) -> None:
    """Its block stays its right, and whoever is blocked learns that no waiting lifts it."""
    institute = coalition[INSTITUTE]
    source = materialize_released_asset(coalition, SOUTH)
    copy_execution_records(coalition, SOUTH, INSTITUTE)
    adopt_epoch(coalition, build_next_epoch(coalition, START, without=(SOUTH,)), START)
    now = START + 20
    intent = institute.intent("plain/x", inputs=(source.id,), timestamp=now)
    tracked = coalition.decide(intent, now=now)
    assert tracked.status == "deferred"
    assert set(tracked.votes) == {NORTH, BOARD, INSTITUTE}
    assert [(c.code, c.parameters) for c in tracked.causes] == [("owner_departed", {"member": SOUTH})]
    assert [(n.code, n.parameters) for n in tracked.needs] == [("membership", {"member": SOUTH})]


def test_departed_owner_that_waived_consent_does_not_block(coalition: MemoryCoalition) -> None:
    institute = coalition[INSTITUTE]
    south = coalition[SOUTH]
    source = materialize_released_asset(coalition, SOUTH)
    copy_execution_records(coalition, SOUTH, INSTITUTE)
    coalition.distribute_records(south.transition(f"{INSTITUTE}/plain/**"))
    own_version = institute.record_materialization(
        obtain_permit(coalition, institute.intent("plain/own", inputs=(source.id,), run="own"))
    )
    adopt_epoch(coalition, build_next_epoch(coalition, START, without=(SOUTH,)), START)
    now = START + 20
    tracked = coalition.decide(institute.intent("plain/x", inputs=(own_version.id,), timestamp=now), now=now)
    assert tracked.status == "permitted"
