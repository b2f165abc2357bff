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


def transport_key(seed: bytes) -> bytes:
    return bytes(SigningKey(seed).verify_key)


def secret(name: str) -> SigningKey:
    """The key of the tests' coalition that has this name."""
    return SigningKey(sha256(f"test key {name}".encode()))


@dataclass
class Meeting:
    """A node of the product, of one member, and a peer by the pages, of the other."""

    world: MemoryCoalition = field(default_factory=lambda: MemoryCoalition((NORTH, SOUTH)))
    missing: list[bytes] = field(default_factory=list)
    code: str = "governance_missing"

    def __post_init__(self) -> None:
        north = self.world[NORTH]
        south = self.world[SOUTH]
        self.certificates = [
            north.certify("n2", transport_key=transport_key(NORTH_SEED)),
            south.certify("n2", transport_key=transport_key(SOUTH_SEED)),
        ]
        self.world.distribute_records(*self.certificates)
        north.node = north.build_node_identity("n2", self.certificates[0])
        self.automation = north.credential("automation/two", kind="automation", held_by="node/n2")
        self.clock = TrioClock()
        identity = NodeIdentity(NORTH, f"spiffe://{NORTH}/node/n2", north.node)
        self.store = MemoryStore(b"incarnation of north")
        self.core = CoalitionCore(
            identity,
            self.store,
            self.clock,
            ENGINES,
            (self.world.genesis,),
            callbacks=DENY_ALL,
            catches_up=True,
        )
        self.core.admit_records((*self.world.common, *self.certificates, self.automation))
        self.core.store.put([self.world.genesis])
        self.core.drain_outbox()
        self.service = CoalitionService(self.core, InlineRunner())
        self.transport = Libp2pTransport(
            NORTH_SEED, ("/ip4/127.0.0.1/tcp/0",), self.service.handle_request, Random(1)
        )
        self.transport.set_peers(build_peer_list(self.core, {}))
        genesis = self.world.genesis.to_bytes()
        self.peer = peer.PeerNode(SOUTH_SEED, peer.Library(genesis), self.decline)
        self.library = self.peer.library
        self.take(self.certificates[1].to_bytes())
        self.organization = peer.Pen(SOUTH, secret(SOUTH), self.library.coalition)
        self.node = peer.Pen(
            SOUTH, secret(f"{SOUTH}/node/n2"), self.library.coalition, self.certificates[1].id
        )

    def take(self, data: bytes) -> None:
        """The peer's own records, which it has before anybody asks."""
        assert self.library.take(data)

    def decline(self, _ask: Any, missing: list[bytes]) -> Any:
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
                    self.transport.addresses[0], transport_key(NORTH_SEED)
                ) as asking:
                    yield asking
            nursery.cancel_scope.cancel()

    async def until(self, condition: Callable[[], Any]) -> None:
        await advance_time_until(condition, WITHIN_S)


async def test_peer_fetches_and_verifies_node_records() -> None:
    """`feed` to its end, `fetch`, and `head` with the certificate of what was made."""
    meeting = Meeting()
    north = meeting.world[NORTH]
    meeting.world.distribute_records(meeting.automation)
    permit = obtain_permit(meeting.world, north.intent("plain/a", who="automation/two"))
    made = north.record_materialization(permit)
    needed = [r for r in (north.holdings.get(i) for i in north.holdings._execution) if r is not None]
    meeting.core.admit_records(r.record for r in needed)
    async with meeting.connected() as asking:
        await meeting.peer.pull(asking, b"north")
        library = meeting.library
        assert not library.waiting
        assert {r.id for r in (*meeting.world.common, *meeting.certificates)} <= library.held.keys()
        page = await asking.request("feed", incarnation=b"incarnation of north", after=10**6)
        assert page["records"], "a position behind the end begins at the beginning"

        answer = await asking.request("fetch", ids=[made.id, sha256(b"nothing"), permit.id])
        said = [records.read_record(data).id for data in answer["records"]]
        assert said == [made.id, permit.id]

        answer = await asking.request("head", asset=f"{NORTH}/plain/a")
        meeting.peer.take_all(answer["records"])
        assert not library.waiting
        held = {i: record for i, (record, _) in library.held.items()}
        epochs = {epoch.id: epoch for epoch in library.chain}
        bundle = reader.Bundle(
            library.coalition, [made.id], library.chain, held, epochs, vouched=library.vouched
        )
        reader.check_actuation(bundle, held[made.id])
        reader.check_permit(bundle, held[permit.id], held[held[permit.id].body["intent"]], library.chain[0])
        assert await asking.request("head", asset=f"{NORTH}/plain/b") == {"frame": "records"}


async def test_peer_adopts_and_forwards_epoch_chosen_by_ballot() -> None:
    meeting = Meeting(MemoryCoalition((NORTH, SOUTH), ballots=True))
    epoch = build_next_epoch(meeting.world, START, certificate="ballot")
    meeting.core.accept_epoch(epoch, sign_ballot_commits(meeting.world, epoch, (NORTH, SOUTH)))
    async with meeting.connected() as asking:
        await meeting.peer.pull(asking, b"north")
    assert [each.id for each in meeting.library.chain] == [meeting.world.genesis.id, epoch.id]
    page = [decode_record(data) for data in meeting.peer.page(b"", 0)["epochs"]]
    assert [record.header.kind for record in page] == ["epoch", "commit", "commit", "epoch"]
    assert meeting.world[SOUTH].holdings.adopt_epoch(page[-1], commits=page).id == epoch.id


async def test_node_syncs_from_peer_before_voting() -> None:
    """A node that begins goes through its pages first; what it says there is held."""
    meeting = Meeting()
    policy = meeting.organization.write(
        "owner_policy", START, {"consents": [{"data_class": "*", "mode": "live"}]}, name="owner", number=1
    )
    meeting.take(policy)
    assert not meeting.core.voter.is_ready_to_vote(meeting.clock.now())
    async with meeting.connected():
        await meeting.until(lambda: meeting.core.voter.is_ready_to_vote(meeting.clock.now()))
        assert "feed" in meeting.peer.requests
        assert meeting.core.record_set.get(records.read_record(policy).id) is not None


async def test_node_sends_missing_records_to_peer_and_records_its_decline() -> None:
    """It names what it lacks, is sent that with the same ask, and declines by a code."""
    meeting = Meeting()
    meeting.take(meeting.certificates[0].to_bytes())
    async with meeting.connected():
        await meeting.until(lambda: "feed" in meeting.peer.requests)
        intent = meeting.world[NORTH].intent("plain/a", who="automation/two")
        await meeting.service.call(lambda: meeting.core.submit_intent(intent, ()))
        # It has gone through no page yet: what the ask relies on is missing, and comes with the second.
        await meeting.until(lambda: len(meeting.peer.asked) == 2)
        first, second = meeting.peer.asked
        assert first.id == second.id
        assert meeting.automation.id in meeting.missing
        assert meeting.automation.id in meeting.library.held
        tracked = meeting.core.requester.get_tracked_intent(intent.id)
        assert tracked is not None
        await meeting.until(lambda: tracked.declined)
        assert tracked.declined == {SOUTH: meeting.code}


async def test_node_stores_records_offered_by_peer() -> None:
    meeting = Meeting()
    revoked = meeting.world[SOUTH].certificate
    said = {"reason": "key_lost"}
    revocation = meeting.organization.write("revocation", START, said, subject=[revoked.id])
    async with meeting.connected() as asking:
        assert await asking.request("offer", records=[revocation]) == {"frame": "records"}
        held = meeting.core.record_set.get(records.read_record(revocation).id)
        assert held is not None
        assert held.is_adverse()


def asked_by_the_peer(meeting: Meeting) -> tuple[bytes, bytes, bytes]:
    """Credential, intent and ask, written by the pages."""
    credential = meeting.organization.write(
        "credential",
        START - 500,
        {
            "subject": f"spiffe://{SOUTH}/automation/two",
            "subject_kind": "automation",
            "key": meeting.node.public,
            "classes": ["data-steward"],
            "actions": ["materialize"],
            "assets": [f"{SOUTH}/**"],
            "realms": ["production"],
            "not_before": START - DAY,
            "not_after": START + DAY,
        },
    )
    intent = meeting.node.write(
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
    epoch = meeting.library.chain[-1].id
    # Later than the node's start, by more than t may lie ahead.
    t = max(meeting.clock.now(), meeting.clock.started + 6)
    ask = meeting.node.write(
        "ask",
        t,
        {
            "intent": intent_id,
            "t": t,
            "epochs": [{"scope": meeting.library.coalition, "epoch": epoch}],
            "relied": [records.read_record(credential).id],
        },
        subject=[intent_id],
    )
    return credential, intent, ask


async def test_node_votes_on_vote_request_from_peer() -> None:
    """Intent and ask by the pages: the node names what it lacks, and its vote counts by the pages."""
    meeting = Meeting()
    async with meeting.connected() as asking:
        await meeting.peer.pull(asking, b"north")
        await meeting.until(lambda: meeting.core.voter.is_ready_to_vote(meeting.clock.now()))
        credential, intent, ask = asked_by_the_peer(meeting)
        answer = await asking.request("ask", ask=ask, records=[intent])
        wanted = [records.read_record(credential).id]
        assert answer == {
            "frame": "decline",
            "code": "records_missing",
            "detail": answer["detail"],
            "missing": wanted,
        }
        answer = await asking.request("ask", ask=ask, records=[intent, credential])
        assert answer["frame"] == "vote", answer
        assert await asking.request("ask", ask=ask) == answer, "asked again it answers with the same bytes"
        library = meeting.library
        assert meeting.peer.take_all([credential, intent, ask, answer["vote"]]) == 4
        held = {i: record for i, (record, _) in library.held.items()}
        vote_id, intent_id = (records.read_record(data).id for data in (answer["vote"], intent))
        epoch = library.chain[0]
        bundle = reader.Bundle(
            library.coalition, [], [epoch], held, {epoch.id: epoch}, vouched=library.vouched
        )
        asked = held[records.read_record(ask).id]
        as_named = records.Record(
            asked.id, asked.header, [], b"", b"", {"ask": asked.id, "intent": intent_id, "t": asked.body["t"]}
        )
        vote = reader.check_vote(bundle, vote_id, as_named, held[intent_id], epoch)
        assert (vote.header["member"], vote.header["at"]) == (NORTH, asked.body["t"])
        assert vote.body["judgements"][0]["outcome"]["mode"] == "execute"
        decline = await asking.request("ask", ask=ask, records=[b"no record"])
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
    async with Meeting().connected() as asking:
        for payload in payloads:
            answer = forms.decode(await asking.payload(payload))
            assert (answer["frame"], answer.get("code")) == ("problem", "frame_wrong"), payload
            # The stream is as good as before; a field that is not known is passed over.
            assert (await asking.request("feed", unheard=1))["frame"] == "page", payload


async def test_requests_over_concurrency_limit_get_busy_response() -> None:
    meeting = Meeting()
    async with meeting.connected() as asking:
        count = 2 * peer.IN_FLIGHT_MAX
        feed = forms.encode({"frame": "feed"})
        said: dict[int, tuple[trio.Event, list[tuple[int, bytes]]]] = {
            n: (trio.Event(), []) for n in range(1_000, 1_000 + count)
        }
        asking.open.update(said)
        await asking.wire.stream.write(b"".join(peer.framed(peer.ASKING, n, feed) for n in said))
        for event, _ in said.values():
            await event.wait()
        answers = [answer[0] for _, answer in said.values()]
        busy = [answer for answer in answers if answer == (peer.FAILING, b"busy")]
        assert busy
        assert len(answers) - len(busy) >= peer.IN_FLIGHT_MAX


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
    meeting = Meeting()
    async with meeting.connected() as asking:
        stream = await meeting.peer.host.new_stream(asking.wire.stream.muxed_conn.peer_id, [peer.REQUEST])
        await stream.write(data)
        with contextlib.suppress(StreamError):
            assert await stream.read(1) == b""
