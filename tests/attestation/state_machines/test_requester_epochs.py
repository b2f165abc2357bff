"""Tests that waiting intents are submitted for a vote again when the coalition adopts a new epoch."""

from __future__ import annotations

import msgspec

from comity.attestation.authority.signing import add_signature
from comity.attestation.state_machines.requester import SendVoteRequest, UpdatesArrived
from comity.protocol.limits import START_MARGIN_S
from comity.protocol.serialization.encoding import encode
from comity.protocol.serialization.envelope import SignedRecord
from comity.protocol.serialization.identifiers import sha256
from memory_coalition import (
    NORTH,
    START,
    MemoryCoalition,
    build_policy_body,
    derive_test_key,
    sign_with_own_salt,
)

WITHOUT_APPROVALS = """
@id("base") permit(principal, action == Action::"materialize", resource);
@id("base-columns") permit(principal, action == Action::"include", resource);
"""


def build_successor_epoch(
    coalition: MemoryCoalition, rules: str, started: int
) -> tuple[SignedRecord, SignedRecord]:
    """An epoch with other rules, signed by everybody, and its policy."""
    policy = build_policy_body(rules)
    state = coalition[NORTH].record_set.epoch
    body = msgspec.structs.replace(
        state.body, previous=state.id, started=started, policies=(sha256(encode(policy)),)
    )
    author = coalition[NORTH].owner
    record = author.create_presalted_record("epoch", body, started, number=state.number + 1)
    for name in coalition.members:
        record = add_signature(record, derive_test_key(name))
    return record, sign_with_own_salt(author, "policy", policy)


def test_deferred_intent_is_retried_under_new_epoch() -> None:
    coalition = MemoryCoalition()
    north = coalition[NORTH]
    intent = north.intent("pooled")
    assert coalition.decide(intent).status == "deferred"
    assert north.requester.handle(START + 10, UpdatesArrived()) == ()
    epoch, policy = build_successor_epoch(coalition, WITHOUT_APPROVALS, START + 15)
    for member in coalition.members.values():
        member.record_set.adopt_epoch(epoch)
    coalition.distribute_records(policy)
    effects = north.requester.handle(START + 20, UpdatesArrived())
    assert any(isinstance(effect, SendVoteRequest) for effect in effects)
    coalition.dispatch_effects(north.requester, effects, START + 20, frozenset())
    tracked = north.requester.get_tracked_intent(intent.id)
    assert tracked is not None
    assert tracked.status == "permitted"


def test_retries_quickly_when_members_lag_behind_new_epoch() -> None:
    """An intent that has waited for long would otherwise wait for minutes after each change of the coalition."""
    coalition = MemoryCoalition()
    north = coalition[NORTH]
    intent = north.intent("pooled")
    tracked = coalition.decide(intent)
    tracked.backoff = 160
    epoch, policy = build_successor_epoch(coalition, WITHOUT_APPROVALS, START + 15)
    coalition.distribute_records(policy)
    north.record_set.adopt_epoch(epoch)
    now = START + 20
    coalition.dispatch_effects(
        north.requester, north.requester.handle(now, UpdatesArrived()), now, frozenset()
    )
    assert set(tracked.declined.values()) == {"epoch_other"}
    assert tracked.next_request_at == now + START_MARGIN_S + 1
