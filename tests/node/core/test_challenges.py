"""Tests that a node issues attestation challenges, and accepts only those that can prove its evidence is fresh."""

from __future__ import annotations

from attestation_builders import sign_challenges
from comity.node.core.challenges import RENEW_S, store_received_challenge
from comity.node.core.peer_requests import handle_peer_request
from comity.protocol.exchange.frames import (
    ChallengeRequestFrame,
    ProblemFrame,
    RecordsFrame,
    decode_response,
    encode_frame,
)
from memory_coalition import INSTITUTE, NORTH, SOUTH, START, MemoryCoalition
from virtual_time_nodes import create_standalone_core


def test_challenges_are_unique_and_not_stored_by_issuer() -> None:
    coalition = MemoryCoalition()
    north = create_standalone_core(coalition, NORTH)
    institute = create_standalone_core(coalition, INSTITUTE)
    responses = [handle_peer_request(north, encode_frame(ChallengeRequestFrame())) for _ in range(2)]
    challenges = [store_received_challenge(institute, NORTH, frame) for frame in responses]
    assert challenges[0].body.nonce != challenges[1].body.nonce
    assert (
        len(institute.store.get([challenge.id for challenge in challenges])),
        north.store.get([challenges[0].id]),
    ) == (2, [])
    refused = decode_response(
        handle_peer_request(north, encode_frame(ChallengeRequestFrame(b"no certificate", b"\0\1\0\x0b")))
    )
    assert isinstance(refused, ProblemFrame)


def test_rejects_challenge_with_wrong_author_time_or_format() -> None:
    coalition = MemoryCoalition()
    institute = create_standalone_core(coalition, INSTITUTE)
    invalid_challenges = [
        *sign_challenges(coalition, (SOUTH,)),
        *sign_challenges(coalition, (NORTH,), START - RENEW_S - 1),
        *sign_challenges(coalition, (NORTH,), START + RENEW_S + 1),
        coalition[NORTH].certificate,
    ]
    responses = [encode_frame(RecordsFrame((challenge.to_bytes(),))) for challenge in invalid_challenges]
    for response in (
        *responses,
        b"",
        encode_frame(RecordsFrame()),
        encode_frame(RecordsFrame((b"no record",))),
    ):
        assert store_received_challenge(institute, NORTH, response) is None
