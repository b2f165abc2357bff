"""Tests that refusals for invalid lineage verify offline, and that a result too large to record isn't permitted."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import msgspec
import pytest

from altered_records import with_body_changes
from comity.attestation.authority.authoring import NO_SALT
from comity.attestation.bundles.exporting import export_bundle
from comity.attestation.bundles.offline import BundleReport, build_vote_context, verify_bundle
from comity.attestation.evaluation.tally import UndecidedTally, find_permit_problem, tally_votes
from comity.protocol.bodies.execution import Permit, Refusal, Vote, VoteRequest
from comity.protocol.bodies.outcome import Obligation, merge_reasons
from comity.protocol.decision_inputs.editions import Edition
from comity.protocol.errors import DecodeError, VerificationError
from comity.protocol.limits import BODY_BYTES_MAX, STATE_ENTRIES_MAX
from comity.protocol.serialization.body_decoding import decode_body
from comity.protocol.serialization.encoding import decode, encode
from comity.protocol.serialization.envelope import SignedRecord
from lineage_scenarios import (
    COLUMNS,
    build_genesis_roots,
    copy_execution_records,
    materialize_released_asset,
    obtain_permit,
)
from memory_coalition import (
    BOARD,
    ENGINES,
    INSTITUTE,
    NORTH,
    SOUTH,
    START,
    YEAR,
    MemoryCoalition,
    build_policy_body,
)


def verified(
    world: MemoryCoalition, targets: Sequence[bytes], engines: Mapping[bytes, Edition] = ENGINES
) -> BundleReport:
    bundle = export_bundle(targets, world[INSTITUTE].holdings)
    return verify_bundle(bundle.to_bytes(), build_genesis_roots(world), engines)


def codes(tracked: Any) -> set[str]:
    return {cause.code for cause in tracked.causes}


def made(world: MemoryCoalition, run: str = "made") -> SignedRecord:
    institute = world[INSTITUTE]
    return institute.record_materialization(obtain_permit(world, institute.intent("plain/own", run=run)))


def made_late(world: MemoryCoalition) -> SignedRecord:
    """Something that was started after its permit's end."""
    institute = world[INSTITUTE]
    honest = institute.holdings.get(made(world).id)
    assert honest is not None
    start, permit = (institute.holdings.get(i) for i in (honest.body.start, honest.body.permit))
    assert start is not None
    assert permit is not None
    late = institute.node.create_record(
        "start", msgspec.structs.replace(start.body, salt=NO_SALT), permit.body.expires
    )
    record = institute.node.create_record(
        "actuation",
        msgspec.structs.replace(honest.body, start=late.id, salt=NO_SALT),
        START + 9,
        outcome="promoted",
        governance=honest.header.governance,
    )
    institute.holdings.admit([late, record])
    return record


def made_without_a_quorum(world: MemoryCoalition) -> SignedRecord:
    """Something whose permit names two votes of four."""
    institute = world[INSTITUTE]
    honest = institute.holdings.get(obtain_permit(world, institute.intent("plain/own", run="thin")).id)
    assert honest is not None
    body = msgspec.structs.replace(honest.body, votes=honest.body.votes[:2], salt=NO_SALT)
    thin = institute.node.create_record("permit", body, START, subject=(honest.body.intent,))
    institute.holdings.admit([thin])
    return institute.record_materialization(thin)


@pytest.fixture
def world() -> MemoryCoalition:
    return MemoryCoalition()


def reason_of(world: MemoryCoalition, targets: Sequence[bytes]) -> str:
    with pytest.raises(VerificationError) as caught:
        verified(world, targets)
    return caught.value.reason


@pytest.mark.parametrize(
    ("making", "code"), [(made_late, "permit_expired"), (made_without_a_quorum, "no_quorum")]
)
def test_refusal_for_invalid_lineage_verifies_offline(world: MemoryCoalition, making: Any, code: str) -> None:
    institute = world[INSTITUTE]
    bad = making(world)
    tracked = world.decide(institute.intent("plain/x", inputs=(bad.id,)))
    assert tracked.status == "refused"
    assert code in codes(tracked) | {c.parameters.get("reason", "") for c in tracked.causes}
    assert verified(world, [tracked.refusal.id]).level == "re-judged"
    assert reason_of(world, [bad.id]) == code


def test_refusal_for_double_materialization_verifies_offline(world: MemoryCoalition) -> None:
    institute = world[INSTITUTE]
    one = made(world, "one")
    two = made(world, "two")
    for name in (NORTH, SOUTH, BOARD):
        copy_execution_records(world, INSTITUTE, name)
    tracked = world.decide(institute.intent("plain/x", inputs=(one.id,)))
    assert tracked.status == "refused"
    assert all(two.id in vote.body.adverse for vote in tracked.votes.values())
    report = verified(world, [tracked.refusal.id])
    assert report.level == "re-judged"
    assert report.votes_rejudged == 3
    assert reason_of(world, [one.id, two.id]) == "slot_twice"


def test_slot_conflict_is_detected_despite_different_previous_versions(world: MemoryCoalition) -> None:
    """What voters strike no bundle lets pass: who made it, what, which partition and which generation."""
    institute = world[INSTITUTE]
    first = made(world, "first")
    targets = []
    for run, previous in (("one", None), ("two", first.id)):
        intent = institute.intent("plain/twin", run=run)
        body: Any = decode_body(intent)
        (group,) = body.classes
        item = msgspec.structs.replace(group.items[0], previous=previous)
        groups = (msgspec.structs.replace(group, items=(item,)),)
        targets.append(
            institute.record_materialization(
                obtain_permit(world, institute.intent(groups=groups, run=run))
            ).id
        )
    assert reason_of(world, targets) == "slot_twice"
    for name in (NORTH, SOUTH, BOARD):
        copy_execution_records(world, INSTITUTE, name)
    assert world.decide(institute.intent("plain/x", inputs=(targets[0],))).status == "refused"


def test_verifier_checks_intent_input_omitted_from_materialization_record(world: MemoryCoalition) -> None:
    """Who names fewer inputs than were claimed hides none from a stranger."""
    institute = world[INSTITUTE]
    source = made(world, "source")
    permit = obtain_permit(world, institute.intent("plain/x", inputs=(source.id,)))
    record = institute.record_materialization(permit, inputs=())
    twin = made(world, "twin")
    assert verified(world, [record.id]).votes_rejudged == 6
    assert reason_of(world, [record.id, twin.id]) == "slot_twice"


def test_reevaluation_excludes_intent_from_its_own_dependencies(world: MemoryCoalition) -> None:
    institute = world[INSTITUTE]
    tracked = world.decide(institute.intent("plain/x"))
    vote = tracked.votes[NORTH]
    ask = with_body_changes(tracked.ask, relied=tuple(sorted((*tracked.ask.body.relied, tracked.intent.id))))
    held = {i: r for i in ask.body.relied if (r := institute.holdings.get(i)) is not None}
    held |= {ask.id: ask, tracked.intent.id: tracked.intent}
    governance = institute.holdings.get_governance()
    assert governance is not None
    assert set(build_vote_context(vote, held, governance).dependency_records) == set(tracked.ask.body.relied)


# Bounds of what is made


def obliging(count: int) -> MemoryCoalition:
    rules = '@id("base") permit(principal, action, resource);\n'
    for rows in range(2, 2 + count):
        rules += (
            f'@id("rows-{rows}") @mode("restrict") @reason("small_group") @obliges("min_group_rows(rows={rows})")\n'
            'forbid(principal, action == Action::"materialize", resource in DataClass::"released");\n'
        )
    return MemoryCoalition(policy=build_policy_body(rules))


@pytest.mark.slow
@pytest.mark.parametrize("count", [STATE_ENTRIES_MAX, STATE_ENTRIES_MAX + 1])
def test_refuses_when_obligations_exceed_record_limit(count: int) -> None:
    world = obliging(count)
    institute = world[INSTITUTE]
    tracked = world.decide(institute.intent("released", columns=COLUMNS))
    if count > STATE_ENTRIES_MAX:
        assert tracked.status == "refused"
        assert "classes_many" in codes(tracked)
        assert verified(world, [tracked.refusal.id]).level == "re-judged"
    else:
        assert tracked.status == "permitted"
        record = institute.record_materialization(tracked.permit.record)
        assert verified(world, [record.id]).level == "re-judged"


def test_no_permit_when_combined_vote_obligations_exceed_record_limit(world: MemoryCoalition) -> None:
    """Each has room for its own; a claim that has none for those of all is no permit, and the cause is told."""
    institute = world[INSTITUTE]
    tracked = world.decide(institute.intent("plain/x"))
    votes = []
    for number, vote in enumerate(tracked.votes.values()):
        own = (Obligation("min_group_rows", {"rows": 100 * number + rows}) for rows in range(12))
        judgement = vote.body.judgements[0]
        outcome = msgspec.structs.replace(
            judgement.outcome,
            mode=type(judgement.outcome.mode)("restrict"),
            obligations=merge_reasons(tuple(own)),
        )
        votes.append(
            with_body_changes(vote, judgements=(msgspec.structs.replace(judgement, outcome=outcome),))
        )
    epoch = institute.holdings.epoch
    found = tally_votes(votes[:3], tracked.ask, tracked.intent, epoch)
    assert isinstance(found, UndecidedTally)
    assert ("classes_many", {"classes_max": STATE_ENTRIES_MAX}) in [
        (c.code, c.parameters) for c in found.causes
    ]
    claim = msgspec.structs.replace(
        tracked.permit.body.claims[0],
        mode=votes[0].body.judgements[0].outcome.mode,
        obligations=merge_reasons(*(v.body.judgements[0].outcome.obligations for v in votes)),
    )
    permit = with_body_changes(tracked.permit, claims=(claim,))
    problem = find_permit_problem(permit, tracked.intent, {v.id: v for v in votes}, epoch)
    assert problem is not None
    assert problem.cause.code == "classes_many"


def test_vote_expires_with_newer_consent_known_only_to_voter(world: MemoryCoalition) -> None:
    """A newer policy that only voters hold ends the vote where its consent ends."""
    institute = world[INSTITUTE]
    south = world[SOUTH]
    source = materialize_released_asset(world, SOUTH)
    copy_execution_records(world, SOUTH, INSTITUTE)
    world.distribute_records(south.owner_policy(1, released=("standing", START + YEAR)))
    world.distribute_records(
        south.owner_policy(2, released=("standing", START + 90)), only=[NORTH, BOARD, SOUTH]
    )
    tracked = world.decide(institute.intent("plain/x", inputs=(source.id,)))
    assert tracked.votes[NORTH].body.expires == START + 90


# One spelling of a set of ids


@pytest.mark.parametrize(
    ("kind", "field", "form"),
    [
        ("ask", "relied", VoteRequest),
        ("vote", "adverse", Vote),
        ("permit", "votes", Permit),
        ("refusal", "votes", Refusal),
    ],
)
def test_rejects_unsorted_or_duplicate_ids(
    world: MemoryCoalition, kind: str, field: str, form: type[Any]
) -> None:
    institute = world[INSTITUTE]
    permitted = world.decide(institute.intent("plain/x"))
    refused = world.decide(institute.intent("forbidden/x"))
    body = {
        "ask": permitted.ask,
        "vote": permitted.votes[NORTH],
        "permit": permitted.permit,
        "refusal": refused.refusal,
    }[kind].body
    one = bytes(32)
    two = b"\1" * 32
    assert getattr(msgspec.structs.replace(body, **{field: (one, two)}), field) == (one, two)
    fields = {name: getattr(body, name) for name in form.__struct_fields__}
    for ids in ((two, one), (one, one)):
        with pytest.raises(ValueError, match="must be sorted in ascending order"):
            form(**{**fields, field: ids})
        # As a liar writes it, who asks no form.
        raw = {**msgspec.to_builtins(body, builtin_types=(bytes,), order="sorted"), field: list(ids)}
        written = encode({name: value for name, value in raw.items() if value not in ((), [], 0, "")})
        with pytest.raises(DecodeError, match="must be sorted in ascending order"):
            decode(written, form, BODY_BYTES_MAX)
