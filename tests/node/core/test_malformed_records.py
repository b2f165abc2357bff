"""Tests that one member's validly signed but malformed records can't disable another member's node.

For a longer fuzz run, set `COMITY_FUZZ_ROUNDS`. `COMITY_FUZZ_SEED` selects other records.
"""

from __future__ import annotations

import os
import sys
import time
import traceback
from collections import Counter
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial

import msgspec
import pytest
import structlog
import trio

from comity.attestation.authority.authoring import NO_SALT, SigningIdentity
from comity.attestation.authority.epochs import get_next_approval_method, verify_genesis, verify_successor
from comity.attestation.authority.signing import SigningKey, add_signature
from comity.attestation.evaluation.claims import get_outcomes_by_member
from comity.attestation.state_machines import record_set as record_set_module
from comity.attestation.state_machines.voter import VoteRequestArrived
from comity.node.client import NodeError
from comity.node.core import verified_feed
from comity.node.core.peer_requests import handle_peer_request
from comity.node.node_dir.config import read_config, write_config
from comity.node.node_dir.keystore import derive_salt_key, load_seed
from comity.node.store.snapshot import read_records_of_kind
from comity.node.views.intents_and_decisions import build_decision_details
from comity.protocol.bodies.governance import (
    AssetRule,
    AuthorityClass,
    Commit,
    Credential,
    Prepare,
    Purpose,
    Taxonomy,
)
from comity.protocol.bodies.outcome import Extent
from comity.protocol.exchange.frames import (
    FeedFrame,
    OfferFrame,
    VoteRequestFrame,
    decode_response,
    encode_frame,
)
from comity.protocol.serialization.body_decoding import decode_body
from comity.protocol.serialization.kinds import KINDS
from command_line import run_comity
from in_process_nodes import (
    LocalTransport,
    create_coalition,
    create_signing_context,
    open_node_group,
)
from memory_coalition import BOARD, INSTITUTE, START, MemoryCoalition
from memory_store import MemoryStore
from next_epochs import build_next_epoch, sign_ballot_commits
from node_barrier import UNTIL_SETTLED_S
from record_fuzzing import RecordFuzzer
from sample_records import NORTH, SOUTH, build_sample_policy
from study_coalitions import APPROVED, DEFERRED, StudyMember, build_asset_rule
from virtual_time_nodes import create_standalone_core
from web_ui_session import WebUiSession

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


@pytest.mark.parametrize("change", [{"index": 7}, {"extent": Extent(items=((0, 7),))}])
def test_permit_for_outputs_that_its_intent_lacks_can_be_displayed(change):
    coalition = MemoryCoalition()
    core = create_standalone_core(coalition, INSTITUTE)
    tracked = coalition.decide(coalition[BOARD].intent("plain/a"))
    claim = msgspec.structs.replace(tracked.permit.body.claims[0], **change)
    body = msgspec.structs.replace(tracked.permit.body, claims=(claim,))
    permit = coalition[BOARD].node.create_record("permit", body, START, subject=(tracked.intent.id,))
    core.admit_records([tracked.intent.record, tracked.ask.record, *tracked.list_signed_votes(), permit])
    assert build_decision_details(core, permit.id)["outputs"] == []
    assert get_outcomes_by_member(7, tracked.votes.values()) == {}


class FuzzedCoalition:
    """Three honest nodes, and the keys of a fourth member, which sends its records to one of them."""

    def __init__(self, directory, group):
        policy = build_sample_policy()
        assets = (AssetRule("*/plain/**", "plain"), AssetRule("*/waits", "plain"), *policy.assets)
        rules = policy.rules + build_asset_rule("waits", DEFERRED, APPROVED)
        purposes = (*policy.purposes, Purpose("study"))
        policy = msgspec.structs.replace(policy, assets=assets, rules=rules, purposes=purposes)
        taxonomy = Taxonomy(bytes(32), (AuthorityClass("health/data-steward", 600_000),))
        self.homes = create_coalition(directory, (NORTH, *HONEST), policy=policy, taxonomy=taxonomy)
        for home in self.homes.values():
            # With gossip, the honest nodes would get the genuine versions that the fuzzer replaces.
            config = replace(read_config(home.config), gossip=False, page_listen="127.0.0.1:0")
            write_config(home.config, config, replace=True)
        self.group = group
        self.file = create_signing_context(self.homes[NORTH]).read_coalition_file()
        self.epoch = verify_genesis(self.file.epochs[0])
        self.identities = {member: self._load_identities(member) for member in self.homes}
        self.nodes = {}
        self.handlers = {}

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

    async def restart(self, members=HONEST):
        def create_transport(contents, handler):
            self.handlers[contents.config.member] = handler
            key = SigningKey.from_seed(contents.transport_seed).public_key.value
            return LocalTransport(self.group.network, key, handler)

        for node in self.nodes.values():
            await node.shut_down()
        self.nodes = {}
        for member in members:
            self.nodes[member] = await self.group.start(self.homes[member], make_transport=create_transport)
        for node in self.nodes.values():
            await node.wait_for_members(len(members))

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

    async def issue_credential(self, member):
        now = int(time.time())
        keys = self.identities[member]
        holder = (f"spiffe://{member}/automation/main", "automation", keys["node"].signer.public_key)
        scope = (("health/data-steward",), ("materialize",), (f"{member}/**",), ("production",))
        body = Credential(NO_SALT, *holder, *scope, now - 60, now + 86_400)
        record = keys["organization"].create_record("credential", body, now, name="automation/main")
        await self.nodes[member].call_api(lambda client: client.submit_record(record.to_bytes()), "operator")
        for other in self.nodes:
            await self.send(OfferFrame(records=(record.to_bytes(),)), other)

    async def call(self, member, method, *arguments, **options):
        """Call a method of `StudyMember`, such as `materialize`."""
        caller = StudyMember(member, self.homes[member].path)
        return await trio.to_thread.run_sync(partial(method, caller, *arguments, **options))

    def list_records(self, member, kind):
        return read_records_of_kind(
            self.homes[member].store, kind, coalition=self.epoch.coalition, member=member
        )


@contextmanager
def log_failure():
    """Log an exception instead of raising it, so that one fuzz run reports all of its failures."""
    try:
        yield
    except Exception:  # noqa: BLE001
        structlog.get_logger().exception("lookup_failed")


def read_partner_asset(member, asset):
    """Request a step that reads an asset, and look the asset up. Any response will do, except an internal error."""
    client = member.reader()
    lookups = (
        client.get_explanation,
        client.get_lineage,
        client.list_asset_uses,
        client.list_version_reports,
    )
    for lookup in (partial(member.step, "plain/derived", wait_s=UNTIL_SETTLED_S), *lookups):
        with suppress(NodeError):
            lookup(asset)


def read_everything(member, records):
    """Request every listing, report, and record, and return the records that the node has stored.

    An internal error appears in the node's log.
    """
    client = member.reader()
    for name in LISTINGS:
        with log_failure():
            getattr(client, name)()
    member.bridge.list_partner_assets()
    with WebUiSession(member.comity("page")["link"]) as session:
        for route in ("overview", "waiting", "decided", "people", "agents", "questions"):
            with log_failure():
                session.get(route, limit=100)
    stored = []
    for record in records:
        lookups = [client.get_record]
        if record.header.kind in ("intent", "permit", "refusal", "actuation"):
            lookups += (client.get_explanation, client.get_intent, client.get_decision, client.get_lineage)
        for lookup in lookups:
            with suppress(NodeError):
                lookup(record.id.hex())
                stored += [record] if lookup == client.get_record else []
    # Status 1 reports a finding. An unexpected exception isn't caught.
    for command in (("node", "doctor"), ("audit", "--out", member.home.with_name("report"))):
        with log_failure():
            result = run_comity(*command, "--home", member.home, status=None)
            assert result.status in (0, 1), result
    return stored


@pytest.mark.slow
async def test_nodes_keep_deciding_after_malformed_records_of_every_kind(temp_dir, log_lines):
    sent = []
    responses = Counter()
    async with open_node_group() as group:
        # All four members do honest work. The first epoch change enables ballots.
        coalition = FuzzedCoalition(temp_dir, group)
        await coalition.restart((NORTH, *HONEST))
        await coalition.change_epoch()
        for member in (NORTH, SOUTH):
            await coalition.issue_credential(member)
        for number in range(2 * ROUNDS):
            await coalition.call(NORTH, StudyMember.materialize, f"plain/v{number}", columns=("id", "age"))
        await coalition.call(SOUTH, StudyMember.materialize, "plain/a")
        assert (
            await coalition.call(SOUTH, StudyMember.step, "waits", wait_s=UNTIL_SETTLED_S)
        ).outcome == "defer"
        await coalition.restart()
        fuzzer = RecordFuzzer(SEED, coalition.identities[NORTH])
        for kind in ("credential", "intent", "ask", "vote", "permit", "start", "actuation"):
            fuzzer.targets[kind] = [record.id for record in coalition.list_records(SOUTH, kind)]
        versions = sorted(
            coalition.list_records(NORTH, "actuation"), key=lambda record: decode_body(record).asset
        )
        evidence = [
            r.to_bytes() for kind in ("vote", "permit", "start") for r in coalition.list_records(NORTH, kind)
        ]
        evidence += (r.to_bytes() for member in HONEST for r in coalition.list_records(member, "vote"))
        await coalition.send(OfferFrame(records=tuple(evidence)))

        for _ in range(2):
            for _ in range(ROUNDS):
                records = fuzzer.build_round(coalition.epoch, coalition.draft_next_epoch(), int(time.time()))
                version = versions.pop()
                records["version"] = fuzzer.mutate_record(version)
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
                await coalition.call(SOUTH, read_partner_asset, decode_body(version).asset)
                sent += records.values()
            await coalition.call(SOUTH, StudyMember.materialize, "plain/a")
            await coalition.change_epoch()
            await coalition.restart()
            await coalition.call(SOUTH, StudyMember.materialize, "plain/b", "plain/a")
        stored = await coalition.call(SOUTH, read_everything, sent)
    sys.stdout.write(
        f"Sent {len(sent)} records, and {len(stored)} were stored. Responses: {dict(responses)}\n"
    )
    failures = {line["exception"][-900:] for line in log_lines if "exception" in line}
    assert not failures, "\n\n".join(failures)
    assert {record.header.kind for record in sent} == set(KINDS)
    assert len(stored) > len(sent) / 2
