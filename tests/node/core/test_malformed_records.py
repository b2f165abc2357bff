"""Tests that one member's validly signed but malformed records can't disable another member's node.

For a longer fuzz run, set `COMITY_FUZZ_ROUNDS`. `COMITY_FUZZ_SEED` selects other records.
"""

from __future__ import annotations

import os
import sys
import time
import traceback
from collections import Counter
from contextlib import suppress
from dataclasses import replace

import msgspec
import pytest
import structlog
import trio

from comity.attestation.authority.authoring import NO_SALT, SigningIdentity
from comity.attestation.authority.epochs import get_next_approval_method, verify_genesis, verify_successor
from comity.attestation.authority.signing import SigningKey, add_signature
from comity.attestation.state_machines import record_set as record_set_module
from comity.attestation.state_machines.voter import VoteRequestArrived
from comity.node.client import NodeError
from comity.node.client.step_schemas import OutputSpec, StepRequest
from comity.node.core import verified_feed
from comity.node.core.peer_requests import handle_peer_request
from comity.node.node_dir.keystore import derive_salt_key, load_seed
from comity.protocol.bodies.governance import AssetRule, AuthorityClass, Commit, Credential, Prepare, Taxonomy
from comity.protocol.exchange.frames import (
    FeedFrame,
    OfferFrame,
    VoteRequestFrame,
    decode_response,
    encode_frame,
)
from comity.protocol.serialization.kinds import KINDS
from in_process_nodes import LocalTransport, create_coalition, create_signing_context, open_node_group
from memory_coalition import BOARD, INSTITUTE, START, MemoryCoalition
from memory_store import MemoryStore
from next_epochs import build_next_epoch, sign_ballot_commits
from node_barrier import settle_async
from record_fuzzing import RecordFuzzer
from sample_records import NORTH, SOUTH, build_sample_policy
from virtual_time_nodes import create_standalone_core

ROUNDS = int(os.environ.get("COMITY_FUZZ_ROUNDS", "4"))
"""The number of records of each kind to send before the epoch change, and again after it."""
SEED = int(os.environ.get("COMITY_FUZZ_SEED", "1"))
HONEST = (SOUTH, "east.example", "west.example")
CRASHES = ("request_failed", "store_failed", "coalition_out")
LISTINGS = (
    *("get_status", "get_coalition", "list_credentials", "list_revocations", "list_intents", "list_decisions"),
    *("list_waiting_intents", "list_code_statements", "list_owner_policies", "list_transitions", "list_releases"),
    *("list_proposals", "list_expiring_items", "list_exports", "list_withheld_rows", "get_audit_mode_report"),
)  # fmt: skip


@pytest.fixture
def log_lines():
    lines = []

    def collect(_, level, line):
        if line["event"] in CRASHES:
            line["exception"] = f"{line}\n{traceback.format_exc()}"
        lines.append(line | {"level": level})
        raise structlog.DropEvent

    structlog.configure(processors=[structlog.processors.format_exc_info, collect])
    return lines


def sign_malformed_vote(coalition, previous, kind="commit"):
    draft = bytes(range(32))
    body = (Commit if kind == "commit" else Prepare)(NO_SALT, previous, 1, draft, b"not a record")
    return replace(coalition[BOARD].node, authority=None).create_record(kind, body, START, subject=(draft,))


@pytest.mark.parametrize("kind", ["prepare", "commit"])
def test_ballot_vote_with_unreadable_certificate_is_rejected_and_not_stored(kind):
    coalition = MemoryCoalition(ballots=True)
    core = create_standalone_core(coalition, INSTITUTE)
    vote = sign_malformed_vote(coalition, coalition.genesis.id, kind)
    credential = coalition[BOARD].credential("operator/after")
    admission = core.admit_records([vote, credential])
    assert [record for record, _ in admission.rejected] == [vote]
    assert core.record_set.peek(vote.id) is None
    assert core.store.get([vote.id, credential.id]) == [credential]


def test_malformed_vote_for_a_later_epoch_does_not_block_that_epoch():
    coalition = MemoryCoalition(ballots=True)
    core = create_standalone_core(coalition, INSTITUTE)
    epoch = build_next_epoch(coalition, START - 1, certificate="ballot")
    # Earlier releases accept this vote until its epoch arrives.
    assert core.admit_records([sign_malformed_vote(coalition, epoch.id)]).admitted
    assert core.accept_epoch(epoch, sign_ballot_commits(coalition, epoch, coalition.members))
    assert core.record_set.ballots.epoch.id == epoch.id
    assert core.record_set.ballots.get_member_state(BOARD).last == -1


def test_stored_malformed_vote_is_kept_ignored_and_reported_at_every_start(log_lines, monkeypatch):
    monkeypatch.setattr(verified_feed, "WATERMARK_INTERVAL", 1)
    coalition = MemoryCoalition(ballots=True)
    store = MemoryStore(bytes(16))
    vote = sign_malformed_vote(coalition, coalition.genesis.id)
    store.put([vote])
    # The second start finds the vote among the records that need no verification.
    for _ in range(2):
        log_lines.clear()
        core = create_standalone_core(coalition, INSTITUTE, store)
        core.run_maintenance()
        assert core._verified_feed.count == 1 + len(coalition.common)
        reports = [line for line in log_lines if line["event"] == "stored_record_ignored"]
        assert [(line["record"], line["member"]) for line in reports] == [(vote.id.hex(), BOARD)]
        assert store.get([vote.id]) == [vote]
        assert core.record_set.get(vote.id) is None
        assert core.record_set.ballots.get_member_state(BOARD).last == -1
        page = decode_response(handle_peer_request(core, encode_frame(FeedFrame())))
        assert set(page.records) == {record.to_bytes() for record in coalition.common}


def test_record_that_crashes_its_reader_does_not_lose_the_rest_of_a_vote_request(log_lines, monkeypatch):
    coalition = MemoryCoalition()
    core = create_standalone_core(coalition, INSTITUTE)
    board = coalition[BOARD]
    revocation = board.revoke(board.credentials["automation/main"][1].id)
    poison = board.owner_policy()

    def crash_on_poison(record):
        assert record.id != poison.id

    monkeypatch.setattr(record_set_module, "validate_policy_rules", crash_on_poison)
    core.evaluate_vote_request(VoteRequestArrived(board.intent("plain/a"), (revocation, poison)))
    assert core.store.get([revocation.id, poison.id]) == [revocation]
    assert [line["record"] for line in log_lines if line["level"] == "error"] == [poison.id.hex()]


class FuzzedCoalition:
    """Three honest nodes, and the keys of a fourth member, which sends its records to one of them."""

    def __init__(self, directory, group):
        policy = build_sample_policy()
        policy = msgspec.structs.replace(policy, assets=(*policy.assets, AssetRule("*/plain/**", "plain")))
        taxonomy = Taxonomy(bytes(32), (AuthorityClass("health/data-steward", 600_000),))
        self.homes = create_coalition(directory, (NORTH, *HONEST), policy=policy, taxonomy=taxonomy)
        self.group = group
        self.file = create_signing_context(self.homes[NORTH]).read_coalition_file()
        self.epoch = verify_genesis(self.file.epochs[0])
        self.identities = {member: self._load_identities(member) for member in self.homes}
        self.nodes = {}
        self.handlers = {}
        self.runs = 0

    def _load_identities(self, member):
        home = self.homes[member]
        seed = load_seed(home.path / "keys/node.pem")
        certificates = self.file.get_records_by_kind("node_certificate")
        certificate = next(record for record in certificates if record.header.member == member)
        key = SigningKey.from_seed(seed)
        return {
            "organization": create_signing_context(home).load_organization_identity(
                None, self.epoch.coalition
            ),
            "node": SigningIdentity(member, key, derive_salt_key(seed), certificate.id, self.epoch.coalition),
        }

    async def restart(self):
        def create_transport(contents, handler):
            self.handlers[contents.config.member] = handler
            key = SigningKey.from_seed(contents.transport_seed).public_key.value
            return LocalTransport(self.group.network, key, handler)

        for node in self.nodes.values():
            await node.shut_down()
        for member in HONEST:
            self.nodes[member] = await self.group.start(self.homes[member], make_transport=create_transport)
        for node in self.nodes.values():
            await node.wait_for_members(len(HONEST))

    async def send(self, frame, member=SOUTH):
        return decode_response(await self.handlers[member](f"spiffe://{NORTH}/node/n1", encode_frame(frame)))

    def draft_next_epoch(self):
        started = self.epoch.body.started + 1
        body = msgspec.structs.replace(
            self.epoch.body,
            previous=self.epoch.id,
            started=started,
            certificate=get_next_approval_method(self.epoch),
            ballot_keys=tuple(self.identities[name]["node"].signer.public_key for name in self.epoch.members),
            critical=("ballot_keys",),
        )
        author = self.identities[NORTH]["organization"]
        return author.create_record("epoch", body, started, number=self.epoch.number + 1)

    async def change_epoch(self):
        record = self.draft_next_epoch()
        commits = []
        for member in HONEST:
            record = add_signature(record, self.identities[member]["organization"].signer)
            voter = replace(self.identities[member]["node"], authority=None)
            body = Commit(NO_SALT, self.epoch.id, 0, record.id)
            commits.append(voter.create_record("commit", body, int(time.time()), subject=(record.id,)))
        self.epoch = verify_successor(self.epoch, record, commits)
        for member, node in self.nodes.items():
            await self.send(OfferFrame(records=tuple(commit.to_bytes() for commit in commits)), member)
            await self.send(OfferFrame(records=(record.to_bytes(),)), member)
            await node.wait_for_status(lambda status: status["epoch"] == self.epoch.number)

    async def issue_credential(self):
        now = int(time.time())
        south = self.identities[SOUTH]
        scope = (("health/data-steward",), ("materialize",), (f"{SOUTH}/**",), ("production",))
        subject = f"spiffe://{SOUTH}/automation/main"
        body = Credential(
            NO_SALT, subject, "automation", south["node"].signer.public_key, *scope, now - 60, now + 86_400
        )
        record = south["organization"].create_record("credential", body, now, name="automation/main")
        await self.nodes[SOUTH].call_api(lambda client: client.submit_record(record.to_bytes()), "operator")
        return record.id

    async def run_step(self):
        """Check that the honest members permit a step, and return its intent's ID."""
        self.runs += 1
        outputs = [OutputSpec(asset="plain/a")]
        request = StepRequest(
            "dagster",
            f"run-{self.runs}",
            "a",
            job="job",
            code="ab" * 32,
            outputs=outputs,
            purpose="survival_study",
        )
        response = await self.nodes[SOUTH].call_api(lambda client: client.submit_step(request))
        response = await self.nodes[SOUTH].call_api(lambda client: client.get_step(response.intent, 30))
        assert response.outcome == "execute", response
        return bytes.fromhex(response.intent)


def read_everything(node, records):
    """Request every listing and every record's details, and return the records that the node has stored.

    An internal error appears in the node's log.
    """
    client = node.create_client("reader")
    for name in LISTINGS:
        with suppress(NodeError):
            getattr(client, name)()
    node.create_client().list_partner_assets()
    node.create_client().get_governed_assets()
    stored = []
    for record in records:
        lookups = [client.get_record]
        if record.header.kind in ("intent", "permit", "refusal", "actuation"):
            lookups += (client.get_explanation, client.get_intent, client.get_decision, client.get_lineage)
        for lookup in lookups:
            with suppress(NodeError):
                lookup(record.id.hex())
                stored += [record] if lookup == client.get_record else []
    return stored


async def test_nodes_keep_deciding_after_malformed_records_of_every_kind(temp_dir, log_lines):
    sent = []
    responses = Counter()
    async with open_node_group() as group:
        coalition = FuzzedCoalition(temp_dir, group)
        fuzzer = RecordFuzzer(SEED, coalition.identities[NORTH])
        await coalition.restart()
        # The first change enables ballots.
        await coalition.change_epoch()
        fuzzer.ids += (await coalition.issue_credential(), await coalition.run_step())
        for _ in range(2):
            for _ in range(ROUNDS):
                records = fuzzer.build_round(coalition.epoch, coalition.draft_next_epoch(), int(time.time()))
                encoded = tuple(record.to_bytes() for record in records.values())
                # Records can arrive with a vote request, or on their own.
                frames = [
                    VoteRequestFrame(ask=records["ask"].to_bytes(), records=encoded),
                    OfferFrame(records=encoded),
                ]
                fuzzer.random.shuffle(frames)
                for frame in frames:
                    response = await coalition.send(frame)
                    responses[getattr(response, "code", type(response).__name__)] += 1
                sent += records.values()
            await coalition.run_step()
            await coalition.change_epoch()
            await coalition.restart()
            fuzzer.ids.append(await coalition.run_step())
        stored = await trio.to_thread.run_sync(read_everything, coalition.nodes[SOUTH], sent)
        await settle_async()
    failures = Counter(line["exception"][-900:] for line in log_lines if "exception" in line)
    sys.stdout.write(
        f"Sent {len(sent)} records, and {len(stored)} were stored. Responses: {dict(responses)}\n"
    )
    assert not failures, "\n\n".join(failures)
    assert set(KINDS) - {record.header.kind for record in stored} <= {"epoch"}
