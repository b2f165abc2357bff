"""Tests that a peer written from `docs/spec` alone interoperates with a real node over real connections.

`peer.py` shares no code with Comity. It uses the keys of a member of the test coalition. The real node receives the
peer's node certificate in advance, as it would from the coalition file.
"""

from __future__ import annotations

import contextlib
from collections.abc import AsyncGenerator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from importlib import import_module
from pathlib import Path
from random import Random
from typing import Any

import pytest
import trio
from libp2p.network.stream.exceptions import StreamError
from nacl.signing import SigningKey

from comity.gossip.libp2p_transport import Libp2pTransport
from comity.node.core.core import CoalitionCore
from comity.node.core.identity import NodeIdentity
from comity.node.core.peers import build_peer_list
from comity.node.core.service import CoalitionService
from comity.protocol.serialization.envelope import decode_record
from comity.protocol.serialization.identifiers import sha256
from core_callbacks import DENY_ALL
from lineage_scenarios import obtain_permit
from memory_coalition import ENGINES, NORTH, SOUTH, START, MemoryCoalition
from memory_store import MemoryStore
from next_epochs import build_next_epoch, sign_ballot_commits
from virtual_time_nodes import InlineRunner, TrioClock, advance_time_until

HERE = Path(__file__).parent
with pytest.MonkeyPatch.context() as patch:
    patch.syspath_prepend(str(HERE))
    peer: Any = import_module("peer")
    reader: Any = import_module("reader")
    records: Any = import_module("reader_records")
    forms: Any = import_module("reader_forms")

pytestmark = [pytest.mark.slow, pytest.mark.trio]
WITHIN_S = 20.0
NORTH_SEED = sha256(b"transport of north")
SOUTH_SEED = sha256(b"transport of south")
DAY = 86_400


def derive_transport_key(seed: bytes) -> bytes:
    return bytes(SigningKey(seed).verify_key)


def get_signing_key(name: str) -> SigningKey:
    """The key of the tests' coalition that has this name."""
    return SigningKey(sha256(f"test key {name}".encode()))


@dataclass
class PeerHarness:
    """A node of the product, of one member, and a peer by the pages, of the other."""

    memory_coalition: MemoryCoalition = field(default_factory=lambda: MemoryCoalition((NORTH, SOUTH)))
    missing: list[bytes] = field(default_factory=list)
    code: str = "governance_missing"

    def __post_init__(self) -> None:
        north = self.memory_coalition[NORTH]
        south = self.memory_coalition[SOUTH]
        self.certificates = [
            north.certify("n2", transport_key=derive_transport_key(NORTH_SEED)),
            south.certify("n2", transport_key=derive_transport_key(SOUTH_SEED)),
        ]
        self.memory_coalition.distribute_records(*self.certificates)
        north.node = north.build_node_identity("n2", self.certificates[0])
        self.automation = north.credential("automation/two", kind="automation", holder_key="node/n2")
        self.clock = TrioClock()
        identity = NodeIdentity(NORTH, f"spiffe://{NORTH}/node/n2", north.node)
        self.store = MemoryStore(b"incarnation of north")
        self.core = CoalitionCore(
            identity,
            self.store,
            self.clock,
            ENGINES,
            (self.memory_coalition.genesis,),
            callbacks=DENY_ALL,
            catches_up=True,
        )
        self.core.admit_records((*self.memory_coalition.common, *self.certificates, self.automation))
        self.core.store.put([self.memory_coalition.genesis])
        self.core.drain_outbox()
        self.service = CoalitionService(self.core, InlineRunner())
        self.transport = Libp2pTransport(
            NORTH_SEED,
            ("/ip4/127.0.0.1/tcp/0",),
            self.service.handle_request,
            Random(1),
            coalition=self.core.coalition,
        )
        self.transport.set_peers(build_peer_list(self.core, {}))
        genesis = self.memory_coalition.genesis.to_bytes()
        self.peer = peer.PeerNode(SOUTH_SEED, peer.Library(genesis), self.decline)
        self.library = self.peer.library
        self.take(self.certificates[1].to_bytes())
        self.organization = peer.Pen(SOUTH, get_signing_key(SOUTH), self.library.coalition)
        self.node = peer.Pen(
            SOUTH, get_signing_key(f"{SOUTH}/node/n2"), self.library.coalition, self.certificates[1].id
        )

    def take(self, data: bytes) -> None:
        """The peer's own records, which it has before anybody asks."""
        assert self.library.take(data)

    def decline(self, _vote_request: Any, missing: list[bytes]) -> Any:
        self.missing += missing
        return peer.declined("records_missing", missing) if missing else peer.declined(self.code, [])

    @asynccontextmanager
    async def connected(self) -> AsyncGenerator[Any]:
        """The stream on which the peer asks, while the node asks on its own."""
        async with trio.open_nursery() as nursery:
            await nursery.start(self.transport.run)
            await nursery.start(self.service.run, self.transport)
            with trio.fail_after(WITHIN_S):
                async with self.peer.running(
                    self.transport.addresses[0], derive_transport_key(NORTH_SEED)
                ) as request_stream:
                    yield request_stream
            nursery.cancel_scope.cancel()

    async def until(self, condition: Callable[[], Any]) -> None:
        await advance_time_until(condition, WITHIN_S)


async def test_peer_fetches_and_verifies_node_records() -> None:
    """`feed` to its end, `fetch`, and `head` with the certificate of what was made."""
    harness = PeerHarness()
    north = harness.memory_coalition[NORTH]
    harness.memory_coalition.distribute_records(harness.automation)
    permit = obtain_permit(harness.memory_coalition, north.intent("plain/a", who="automation/two"))
    materialization = north.record_materialization(permit)
    needed = [r for r in (north.record_set.get(i) for i in north.record_set._execution) if r is not None]
    harness.core.admit_records(r.record for r in needed)
    async with harness.connected() as request_stream:
        await harness.peer.pull(request_stream, b"north")
        library = harness.library
        assert not library.waiting
        assert {
            r.id for r in (*harness.memory_coalition.common, *harness.certificates)
        } <= library.held.keys()
        page = await request_stream.request("feed", incarnation=b"incarnation of north", after=10**6)
        assert page["records"], "a position behind the end begins at the beginning"

        response = await request_stream.request(
            "fetch", ids=[materialization.id, sha256(b"nothing"), permit.id]
        )
        record_ids = [records.read_record(data).id for data in response["records"]]
        assert record_ids == [materialization.id, permit.id]

        response = await request_stream.request("head", asset=f"{NORTH}/plain/a")
        harness.peer.take_all(response["records"])
        assert not library.waiting
        stored_records = {i: record for i, (record, _) in library.held.items()}
        epochs = {epoch.id: epoch for epoch in library.chain}
        bundle = reader.Bundle(
            library.coalition,
            [materialization.id],
            library.chain,
            stored_records,
            epochs,
            vouched=library.vouched,
        )
        reader.check_actuation(bundle, stored_records[materialization.id])
        reader.check_permit(
            bundle,
            stored_records[permit.id],
            stored_records[stored_records[permit.id].body["intent"]],
            library.chain[0],
        )
        assert await request_stream.request("head", asset=f"{NORTH}/plain/b") == {"frame": "records"}


async def test_peer_adopts_and_forwards_epoch_chosen_by_ballot() -> None:
    harness = PeerHarness(MemoryCoalition((NORTH, SOUTH), ballots=True))
    epoch = build_next_epoch(harness.memory_coalition, START, certificate="ballot")
    harness.core.accept_epoch(epoch, sign_ballot_commits(harness.memory_coalition, epoch, (NORTH, SOUTH)))
    async with harness.connected() as request_stream:
        await harness.peer.pull(request_stream, b"north")
    assert [epoch.id for epoch in harness.library.chain] == [harness.memory_coalition.genesis.id, epoch.id]
    page = [decode_record(data) for data in harness.peer.page(b"", 0)["epochs"]]
    assert [record.header.kind for record in page] == ["epoch", "commit", "commit", "epoch"]
    assert harness.memory_coalition[SOUTH].record_set.adopt_epoch(page[-1], commits=page).id == epoch.id


async def test_node_syncs_from_peer_before_voting() -> None:
    """A node that begins goes through its pages first; what it says there is held."""
    harness = PeerHarness()
    policy = harness.organization.write(
        "owner_policy", START, {"consents": [{"data_class": "*", "mode": "live"}]}, name="owner", number=1
    )
    harness.take(policy)
    assert not harness.core.voter.is_ready_to_vote(harness.clock.now())
    async with harness.connected():
        await harness.until(lambda: harness.core.voter.is_ready_to_vote(harness.clock.now()))
        assert "feed" in harness.peer.requests
        assert harness.core.record_set.get(records.read_record(policy).id) is not None


async def test_node_sends_missing_records_to_peer_and_records_its_decline() -> None:
    """It names what it lacks, is sent that with the same ask, and declines by a code."""
    harness = PeerHarness()
    harness.take(harness.certificates[0].to_bytes())
    async with harness.connected():
        await harness.until(lambda: "feed" in harness.peer.requests)
        intent = harness.memory_coalition[NORTH].intent("plain/a", who="automation/two")
        await harness.service.call(lambda: harness.core.submit_intent(intent, ()))
        # It has gone through no page yet: what the ask relies on is missing, and comes with the second.
        await harness.until(lambda: len(harness.peer.vote_requests) == 2)
        first, second = harness.peer.vote_requests
        assert first.id == second.id
        assert harness.automation.id in harness.missing
        assert harness.automation.id in harness.library.held
        tracked = harness.core.requester.get_tracked_intent(intent.id)
        assert tracked is not None
        await harness.until(lambda: tracked.declined)
        assert tracked.declined == {SOUTH: harness.code}


async def test_node_stores_records_offered_by_peer() -> None:
    harness = PeerHarness()
    revoked = harness.memory_coalition[SOUTH].certificate
    body = {"reason": "key_lost"}
    revocation = harness.organization.write("revocation", START, body, subject=[revoked.id])
    async with harness.connected() as request_stream:
        assert await request_stream.request("offer", records=[revocation]) == {"frame": "records"}
        stored_record = harness.core.record_set.get(records.read_record(revocation).id)
        assert stored_record is not None
        assert stored_record.is_adverse()


def write_peer_vote_request(harness: PeerHarness) -> tuple[bytes, bytes, bytes]:
    """Credential, intent and ask, written by the pages."""
    credential = harness.organization.write(
        "credential",
        START - 500,
        {
            "subject": f"spiffe://{SOUTH}/automation/two",
            "subject_kind": "automation",
            "key": harness.node.public,
            "classes": ["data-steward"],
            "actions": ["materialize"],
            "assets": [f"{SOUTH}/**"],
            "realms": ["production"],
            "not_before": START - DAY,
            "not_after": START + DAY,
        },
    )
    intent = harness.node.write(
        "intent",
        START,
        {
            "requester": f"spiffe://{SOUTH}/automation/two",
            "credential": records.read_record(credential).id,
            "purpose": "care",
            "code": {"digest": sha256(b"code")},
            "run": {"orchestrator": "dagster", "run": "run-1", "step": "step", "job": "job"},
            "classes": [{"asset": f"{SOUTH}/plain/a", "items": [{"generation": 1}], "reversible": True}],
            "expires": START + DAY,
            "attempts_max": 1,
        },
    )
    intent_id = records.read_record(intent).id
    epoch = harness.library.chain[-1].id
    # Later than the node's start, by more than t may lie ahead.
    t = max(harness.clock.now(), harness.clock.started + 6)
    vote_request = harness.node.write(
        "ask",
        t,
        {
            "intent": intent_id,
            "t": t,
            "epochs": [{"scope": harness.library.coalition, "epoch": epoch}],
            "relied": [records.read_record(credential).id],
        },
        subject=[intent_id],
    )
    return credential, intent, vote_request


async def test_node_votes_on_vote_request_from_peer() -> None:
    """Intent and ask by the pages: the node names what it lacks, and its vote counts by the pages."""
    harness = PeerHarness()
    async with harness.connected() as request_stream:
        await harness.peer.pull(request_stream, b"north")
        await harness.until(lambda: harness.core.voter.is_ready_to_vote(harness.clock.now()))
        credential, intent, vote_request = write_peer_vote_request(harness)
        response = await request_stream.request("ask", ask=vote_request, records=[intent])
        expected = [records.read_record(credential).id]
        assert response == {
            "frame": "decline",
            "code": "records_missing",
            "detail": response["detail"],
            "missing": expected,
        }
        response = await request_stream.request("ask", ask=vote_request, records=[intent, credential])
        assert response["frame"] == "vote", response
        assert await request_stream.request("ask", ask=vote_request) == response, (
            "asked again it answers with the same bytes"
        )
        library = harness.library
        assert harness.peer.take_all([credential, intent, vote_request, response["vote"]]) == 4
        stored_records = {i: record for i, (record, _) in library.held.items()}
        vote_id, intent_id = (records.read_record(data).id for data in (response["vote"], intent))
        epoch = library.chain[0]
        bundle = reader.Bundle(
            library.coalition, [], [epoch], stored_records, {epoch.id: epoch}, vouched=library.vouched
        )
        request_record = stored_records[records.read_record(vote_request).id]
        stub_permit = records.Record(
            request_record.id,
            request_record.header,
            [],
            b"",
            b"",
            {"ask": request_record.id, "intent": intent_id, "t": request_record.body["t"]},
        )
        vote = reader.check_vote(bundle, vote_id, stub_permit, stored_records[intent_id], epoch)
        assert (vote.header["member"], vote.header["at"]) == (NORTH, request_record.body["t"])
        assert vote.body["judgements"][0]["outcome"]["mode"] == "execute"
        decline = await request_stream.request("ask", ask=vote_request, records=[b"no record"])
        assert (decline["frame"], decline["code"]) == ("problem", "frame_wrong")


async def test_invalid_request_gets_problem_frame() -> None:
    payloads = [
        b"",
        b"\xc0",
        forms.encode({"frame": "unheard"}),
        forms.encode({"frame": "vote", "vote": b""}),
        forms.encode({"frame": "offer", "records": [b"no record"]}),
        forms.encode({"frame": "fetch", "ids": [b"short"]}),
        b"\x82" + forms.encode({"frame": "feed"})[1:] + forms.encode("after") + b"\xcc\x01",
    ]
    async with PeerHarness().connected() as request_stream:
        for payload in payloads:
            response = forms.decode(await request_stream.payload(payload))
            assert (response["frame"], response.get("code")) == ("problem", "frame_wrong"), payload
            # The stream is as good as before; a field that is not known is passed over.
            assert (await request_stream.request("feed", unheard=1))["frame"] == "page", payload


async def test_requests_over_concurrency_limit_get_busy_response() -> None:
    harness = PeerHarness()
    async with harness.connected() as request_stream:
        count = 2 * peer.IN_FLIGHT_MAX
        feed_request = forms.encode({"frame": "feed"})
        pending_requests: dict[int, tuple[trio.Event, list[tuple[int, bytes]]]] = {
            n: (trio.Event(), []) for n in range(1_000, 1_000 + count)
        }
        request_stream.open.update(pending_requests)
        await request_stream.wire.stream.write(
            b"".join(peer.framed(peer.ASKING, n, feed_request) for n in pending_requests)
        )
        for event, _ in pending_requests.values():
            await event.wait()
        responses = [response[0] for _, response in pending_requests.values()]
        busy_responses = [response for response in responses if response == (peer.FAILING, b"busy")]
        assert busy_responses
        assert len(responses) - len(busy_responses) >= peer.IN_FLIGHT_MAX


@pytest.mark.parametrize(
    "data",
    [
        (peer.LENGTH_MAX + 1).to_bytes(4, "big"),
        b"\x00\x00\x00\x01\x90",
        peer.framed(peer.ANSWERING, 1, b""),
        peer.framed(peer.ASKING, 1, b"").replace(b"\x94\x01", b"\x94\x02", 1),
    ],
    ids=["too long", "no array of four", "an answer", "another version"],
)
async def test_stream_is_closed_on_protocol_violation(data: bytes) -> None:
    harness = PeerHarness()
    async with harness.connected() as request_stream:
        stream = await harness.peer.open_stream(request_stream.wire.stream.muxed_conn.peer_id)
        await stream.write(data)
        with contextlib.suppress(StreamError):
            assert await stream.read(1) == b""
