"""A node gives challenges, and takes only those that could make its evidence fresh."""

from __future__ import annotations

from attested import challenges
from comity.node.core.challenges import RENEW_S, store_received_challenge
from comity.node.core.peer_requests import handle_peer_request
from comity.protocol.exchange.frames import (
    ChallengeRequestFrame,
    ProblemFrame,
    RecordsFrame,
    decode_response,
    encode_frame,
)
from nodes import still
from world import INSTITUTE, NORTH, SOUTH, START, World


def test_each_challenge_is_new_and_its_author_keeps_none() -> None:
    world = World()
    north, institute = still(world, NORTH), still(world, INSTITUTE)
    answers = [handle_peer_request(north, encode_frame(ChallengeRequestFrame())) for _ in range(2)]
    taken = [store_received_challenge(institute, NORTH, each) for each in answers]
    assert taken[0].body.nonce != taken[1].body.nonce
    assert (len(institute.store.get([each.id for each in taken])), north.store.get([taken[0].id])) == (2, [])
    refused = decode_response(
        handle_peer_request(north, encode_frame(ChallengeRequestFrame(b"no certificate", b"\0\1\0\x0b")))
    )
    assert isinstance(refused, ProblemFrame)


def test_a_liar_cannot_take_the_place_of_an_honest_challenger() -> None:
    world = World()
    institute = still(world, INSTITUTE)
    wrong = [
        *challenges(world, (SOUTH,)),
        *challenges(world, (NORTH,), START - RENEW_S - 1),
        *challenges(world, (NORTH,), START + RENEW_S + 1),
        world[NORTH].certificate,
    ]
    answers = [encode_frame(RecordsFrame((each.to_bytes(),))) for each in wrong]
    for answer in (*answers, b"", encode_frame(RecordsFrame()), encode_frame(RecordsFrame((b"no record",)))):
        assert store_received_challenge(institute, NORTH, answer) is None
