"""Tests which gossip messages are admitted for further processing."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st
from libp2p.crypto.ed25519 import create_new_key_pair
from libp2p.peer.id import ID
from libp2p.pubsub.pb import rpc_pb2

from comity.gossip.gossip import BURST, build_coalition_topic, compute_publish_interval_s
from comity.gossip.libp2p_admission import ENVELOPE_BYTES_MAX, FORWARDED_BURST, MessageAdmission
from comity.protocol.limits import NOTICE_BYTES_MAX
from transport_harness import derive_seed

TOPIC = build_coalition_topic(bytes(32))
KEYS = {name: create_new_key_pair(derive_seed(name)) for name in ("north", "south", "liar")}
IDS = {name: ID.from_pubkey(keys.public_key) for name, keys in KEYS.items()}


class FakeCoalition:
    """Three nodes that know each other."""

    def get_peer_name(self, peer_id: ID) -> str | None:
        return next((name for name, member_id in IDS.items() if member_id == peer_id), None)

    def count_nodes(self) -> int:
        return len(IDS)


def build_message(author: str = "north", **fields: object) -> rpc_pb2.Message:
    """As long as a message can be."""
    defaults: dict[str, object] = {
        "data": bytes(NOTICE_BYTES_MAX),
        "topicIDs": [TOPIC],
        "from_id": IDS[author].to_bytes(),
        "seqno": bytes(8),
        "signature": bytes(64),
        "key": KEYS[author].public_key.serialize(),
    }
    return rpc_pb2.Message(**(defaults | fields))


def create_admission(clock: list[float]) -> MessageAdmission:
    return MessageAdmission(TOPIC, FakeCoalition(), lambda: clock[0])


def test_maximum_size_message_is_well_formed() -> None:
    assert create_admission([0.0]).is_well_formed(build_message())


@pytest.mark.parametrize(
    "fields",
    [
        {"data": bytes(NOTICE_BYTES_MAX + 1)},
        {"topicIDs": ["other"]},
        {"topicIDs": [TOPIC, "other"]},
        {"from_id": b"stranger"},
        {"seqno": bytes(9)},
        {"signature": bytes(65)},
        {"key": bytes(ENVELOPE_BYTES_MAX)},
    ],
)
def test_message_exceeding_limit_is_malformed(fields: dict[str, object]) -> None:
    assert not create_admission([0.0]).is_well_formed(build_message("north", **fields))


def test_message_padded_with_unknown_field_is_malformed() -> None:
    # Field 15, of bytes.
    oversized_message = rpc_pb2.Message.FromString(
        build_message(data=b"x").SerializeToString() + b"\x7a\x80\x08" + bytes(1_024)
    )
    assert len(oversized_message.data) == 1
    assert not create_admission([0.0]).is_well_formed(oversized_message)


@pytest.mark.slow
@given(st.lists(st.tuples(st.integers(0, 200), st.floats(0, 1)), max_size=30))
def test_author_within_rate_limit_is_admitted_despite_forged_traffic(
    rounds: list[tuple[int, float]],
) -> None:
    clock = [0.0]
    admission = create_admission(clock)
    for forged_count, delay in rounds:
        verified = sum(admission.try_acquire_forwarder_quota(IDS["liar"]) for _ in range(forged_count))
        assert verified <= FORWARDED_BURST
        clock[0] += compute_publish_interval_s(len(IDS)) * (1 + delay)
        assert admission.try_acquire_forwarder_quota(IDS["north"])
        assert admission.try_acquire_author_quota(build_message())


def test_each_author_is_rate_limited_separately() -> None:
    admission = create_admission([0.0])
    assert [admission.try_acquire_author_quota(build_message()) for _ in range(2 * BURST)] == [
        True
    ] * BURST + [False] * BURST
    assert admission.try_acquire_author_quota(build_message("south"))
