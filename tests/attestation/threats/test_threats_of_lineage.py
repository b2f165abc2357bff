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


def verify(
    coalition: MemoryCoalition, targets: Sequence[bytes], engines: Mapping[bytes, Edition] = ENGINES
) -> BundleReport:
    bundle = export_bundle(targets, coalition[INSTITUTE].record_set)
    return verify_bundle(bundle.to_bytes(), build_genesis_roots(coalition), engines)


def get_cause_codes(tracked: Any) -> set[str]:
    return {cause.code for cause in tracked.causes}


def materialize(coalition: MemoryCoalition, run: str = "made") -> SignedRecord:
    institute = coalition[INSTITUTE]
    return institute.record_materialization(obtain_permit(coalition, institute.intent("plain/own", run=run)))


def materialize_late(coalition: MemoryCoalition) -> SignedRecord:
    """Something that was started after its permit's end."""
    institute = coalition[INSTITUTE]
    honest_version = institute.record_set.get(materialize(coalition).id)
    assert honest_version is not None
    start, permit = (
        institute.record_set.get(i) for i in (honest_version.body.start, honest_version.body.permit)
    )
    assert start is not None
    assert permit is not None
    late_start = institute.node.create_record(
        "start", msgspec.structs.replace(start.body, salt=NO_SALT), permit.body.expires
    )
    record = institute.node.create_record(
        "actuation",
        msgspec.structs.replace(honest_version.body, start=late_start.id, salt=NO_SALT),
        START + 9,
        outcome="promoted",
        governance=honest_version.header.governance,
    )
    institute.record_set.admit([late_start, record])
    return record


def materialize_without_quorum(coalition: MemoryCoalition) -> SignedRecord:
    """Something whose permit names two votes of four."""
    institute = coalition[INSTITUTE]
    honest_version = institute.record_set.get(
        obtain_permit(coalition, institute.intent("plain/own", run="thin")).id
    )
    assert honest_version is not None
    body = msgspec.structs.replace(honest_version.body, votes=honest_version.body.votes[:2], salt=NO_SALT)
    permit_without_quorum = institute.node.create_record(
        "permit", body, START, subject=(honest_version.body.intent,)
    )
    institute.record_set.admit([permit_without_quorum])
    return institute.record_materialization(permit_without_quorum)


@pytest.fixture
def coalition() -> MemoryCoalition:
    return MemoryCoalition()


def get_rejection_reason(coalition: MemoryCoalition, targets: Sequence[bytes]) -> str:
    with pytest.raises(VerificationError) as caught:
        verify(coalition, targets)
    return caught.value.reason


@pytest.mark.parametrize(
    ("materialize_invalid", "code"),
    [(materialize_late, "permit_expired"), (materialize_without_quorum, "no_quorum")],
)
def test_refusal_for_invalid_lineage_verifies_offline(
    coalition: MemoryCoalition, materialize_invalid: Any, code: str
) -> None:
    institute = coalition[INSTITUTE]
    invalid_version = materialize_invalid(coalition)
    tracked = coalition.decide(institute.intent("plain/x", inputs=(invalid_version.id,)))
    assert tracked.status == "refused"
    assert code in get_cause_codes(tracked) | {c.parameters.get("reason", "") for c in tracked.causes}
    assert verify(coalition, [tracked.refusal.id]).level == "re-judged"
    assert get_rejection_reason(coalition, [invalid_version.id]) == code


def test_refusal_for_double_materialization_verifies_offline(coalition: MemoryCoalition) -> None:
    institute = coalition[INSTITUTE]
    first = materialize(coalition, "one")
    second = materialize(coalition, "two")
    for name in (NORTH, SOUTH, BOARD):
        copy_execution_records(coalition, INSTITUTE, name)
    tracked = coalition.decide(institute.intent("plain/x", inputs=(first.id,)))
    assert tracked.status == "refused"
    assert all(second.id in vote.body.adverse for vote in tracked.votes.values())
    report = verify(coalition, [tracked.refusal.id])
    assert report.level == "re-judged"
    assert report.votes_rejudged == 3
    assert get_rejection_reason(coalition, [first.id, second.id]) == "slot_twice"


def test_slot_conflict_is_detected_despite_different_previous_versions(coalition: MemoryCoalition) -> None:
    """What voters strike no bundle lets pass: who made it, what, which partition and which generation."""
    institute = coalition[INSTITUTE]
    first = materialize(coalition, "first")
    targets = []
    for run, previous in (("one", None), ("two", first.id)):
        intent = institute.intent("plain/twin", run=run)
        body: Any = decode_body(intent)
        (group,) = body.classes
        item = msgspec.structs.replace(group.items[0], previous=previous)
        groups = (msgspec.structs.replace(group, items=(item,)),)
        targets.append(
            institute.record_materialization(
                obtain_permit(coalition, institute.intent(groups=groups, run=run))
            ).id
        )
    assert get_rejection_reason(coalition, targets) == "slot_twice"
    for name in (NORTH, SOUTH, BOARD):
        copy_execution_records(coalition, INSTITUTE, name)
    assert coalition.decide(institute.intent("plain/x", inputs=(targets[0],))).status == "refused"


def test_verifier_checks_intent_input_omitted_from_materialization_record(coalition: MemoryCoalition) -> None:
    """Who names fewer inputs than were claimed hides none from a stranger."""
    institute = coalition[INSTITUTE]
    source = materialize(coalition, "source")
    permit = obtain_permit(coalition, institute.intent("plain/x", inputs=(source.id,)))
    record = institute.record_materialization(permit, inputs=())
    other_version = materialize(coalition, "twin")
    assert verify(coalition, [record.id]).votes_rejudged == 6
    assert get_rejection_reason(coalition, [record.id, other_version.id]) == "slot_twice"


def test_reevaluation_excludes_intent_from_its_own_dependencies(coalition: MemoryCoalition) -> None:
    institute = coalition[INSTITUTE]
    tracked = coalition.decide(institute.intent("plain/x"))
    vote = tracked.votes[NORTH]
    vote_request = with_body_changes(
        tracked.ask, relied=tuple(sorted((*tracked.ask.body.relied, tracked.intent.id)))
    )
    stored_records = {
        i: r for i in vote_request.body.relied if (r := institute.record_set.get(i)) is not None
    }
    stored_records |= {vote_request.id: vote_request, tracked.intent.id: tracked.intent}
    governance = institute.record_set.get_governance()
    assert governance is not None
    assert set(build_vote_context(vote, stored_records, governance).dependency_records) == set(
        tracked.ask.body.relied
    )


# Bounds of what is made


def build_coalition_with_obligations(count: int) -> MemoryCoalition:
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
    coalition = build_coalition_with_obligations(count)
    institute = coalition[INSTITUTE]
    tracked = coalition.decide(institute.intent("released", columns=COLUMNS))
    if count > STATE_ENTRIES_MAX:
        assert tracked.status == "refused"
        assert "classes_many" in get_cause_codes(tracked)
        assert verify(coalition, [tracked.refusal.id]).level == "re-judged"
    else:
        assert tracked.status == "permitted"
        record = institute.record_materialization(tracked.permit.record)
        assert verify(coalition, [record.id]).level == "re-judged"


def test_no_permit_when_combined_vote_obligations_exceed_record_limit(coalition: MemoryCoalition) -> None:
    """Each has room for its own; a claim that has none for those of all is no permit, and the cause is told."""
    institute = coalition[INSTITUTE]
    tracked = coalition.decide(institute.intent("plain/x"))
    votes = []
    for number, vote in enumerate(tracked.votes.values()):
        own_obligations = (Obligation("min_group_rows", {"rows": 100 * number + rows}) for rows in range(12))
        evaluation = vote.body.judgements[0]
        outcome = msgspec.structs.replace(
            evaluation.outcome,
            mode=type(evaluation.outcome.mode)("restrict"),
            obligations=merge_reasons(tuple(own_obligations)),
        )
        votes.append(
            with_body_changes(vote, judgements=(msgspec.structs.replace(evaluation, outcome=outcome),))
        )
    epoch = institute.record_set.epoch
    result = tally_votes(votes[:3], tracked.ask, tracked.intent, epoch)
    assert isinstance(result, UndecidedTally)
    assert ("classes_many", {"classes_max": STATE_ENTRIES_MAX}) in [
        (c.code, c.parameters) for c in result.causes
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


def test_vote_expires_with_newer_consent_known_only_to_voter(coalition: MemoryCoalition) -> None:
    """A newer policy that only voters hold ends the vote where its consent ends."""
    institute = coalition[INSTITUTE]
    south = coalition[SOUTH]
    source = materialize_released_asset(coalition, SOUTH)
    copy_execution_records(coalition, SOUTH, INSTITUTE)
    coalition.distribute_records(south.owner_policy(1, released=("standing", START + YEAR)))
    coalition.distribute_records(
        south.owner_policy(2, released=("standing", START + 90)), recipients=[NORTH, BOARD, SOUTH]
    )
    tracked = coalition.decide(institute.intent("plain/x", inputs=(source.id,)))
    assert tracked.votes[NORTH].body.expires == START + 90


# One spelling of a set of ids


@pytest.mark.parametrize(
    ("kind", "field", "body_type"),
    [
        ("ask", "relied", VoteRequest),
        ("vote", "adverse", Vote),
        ("permit", "votes", Permit),
        ("refusal", "votes", Refusal),
    ],
)
def test_rejects_unsorted_or_duplicate_ids(
    coalition: MemoryCoalition, kind: str, field: str, body_type: type[Any]
) -> None:
    institute = coalition[INSTITUTE]
    permitted = coalition.decide(institute.intent("plain/x"))
    refused = coalition.decide(institute.intent("forbidden/x"))
    body = {
        "ask": permitted.ask,
        "vote": permitted.votes[NORTH],
        "permit": permitted.permit,
        "refusal": refused.refusal,
    }[kind].body
    first = bytes(32)
    second = b"\1" * 32
    assert getattr(msgspec.structs.replace(body, **{field: (first, second)}), field) == (first, second)
    fields = {name: getattr(body, name) for name in body_type.__struct_fields__}
    for ids in ((second, first), (first, first)):
        with pytest.raises(ValueError, match="must be sorted in ascending order"):
            body_type(**{**fields, field: ids})
        # As a liar writes it, who asks no form.
        raw = {**msgspec.to_builtins(body, builtin_types=(bytes,), order="sorted"), field: list(ids)}
        written = encode({name: value for name, value in raw.items() if value not in ((), [], 0, "")})
        with pytest.raises(DecodeError, match="must be sorted in ascending order"):
            decode(written, body_type, BODY_BYTES_MAX)
