"""Tests key renewal while the node is stopped: which records are re-signed with the new keys, and which are not."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any

import msgspec
import pytest
import trio

from comity.attestation.authority.authoring import NO_SALT
from comity.attestation.authority.signing import SigningKey
from comity.attestation.bundles.engine_ids import ENGINES
from comity.attestation.state_machines.node_certificates import get_node_certificates_by_member
from comity.attestation.state_machines.record_set import RecordSet
from comity.node.clock import DAY_S
from comity.node.coalition.cards import read_card, write_card
from comity.node.coalition.epoch_signing import sign_node_certificate
from comity.node.maintenance.lost_keys import replace_key
from comity.node.node_dir.keystore import create_key, load_key, load_public_key
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.run import read_node_directory
from comity.node.signing.context import decode_credential_body, now
from comity.node.store.queries import Store
from comity.protocol.bodies.governance import Credential, PublicKey
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.encoding import encode
from comity.protocol.serialization.envelope import SignedRecord, assemble_record
from command_line import run_comity
from in_process_nodes import (
    DEADLINE_S,
    InProcessNode,
    create_coalition,
    create_short_temp_dir,
    create_signing_context,
    run_connected_nodes,
)
from memory_coalition import FOUR_MEMBERS, NORTH, SOUTH
from waiting import PollTimer


@pytest.fixture
def node_dirs(temp_dir: Path) -> dict[str, NodeDirectory]:
    return create_coalition(temp_dir, (NORTH, SOUTH))


@pytest.fixture
def north(node_dirs: dict[str, NodeDirectory]) -> NodeDirectory:
    return node_dirs[NORTH]


def store_records(home: NodeDirectory, records: Iterable[SignedRecord]) -> None:
    with closing(Store(home.store)) as store:
        store.put(records)


def issue_credential(home: NodeDirectory, subject: str, key: PublicKey, *assets: str) -> SignedRecord:
    """What the organization's key of a home issues; the node has it in its store."""
    signing_context = create_signing_context(home)
    body = Credential(
        salt=NO_SALT,
        subject=f"spiffe://{NORTH}/{subject}",
        subject_kind="agent",
        key=key,
        classes=("data-steward",),
        actions=("materialize",),
        assets=assets or (f"{NORTH}/released",),
        realms=("production",),
        not_before=now() - DAY_S,
        not_after=now() + DAY_S,
    )
    author = signing_context.load_organization_identity(None, signing_context.read_coalition_id())
    record = author.create_record("credential", body, now(), name=body.subject, number=1)
    store_records(home, [record])
    return record


def replace_organization_key(node_dirs: dict[str, NodeDirectory], *joining_members: str) -> Path:
    """Give up the organization's key, as the page for a stolen one says; the file of the new one.

    Args:
        joining_members: the members that join with the epoch's file. All do if none is given.
    """
    north = node_dirs[NORTH]
    directory = node_dirs[NORTH].path.parent
    run_comity("key", "new", directory / "second.pem")
    run_comity(
        *("coalition", "rekey", "--home", north.path, "--add", directory / "second.pem"),
        *("--drop", north.keys / "organization.pub.json", "--out", directory / "next.toml"),
    )
    run_comity("coalition", "sign", directory / "next.toml", "--yes", "--home", node_dirs[SOUTH].path)
    for member in joining_members or node_dirs:
        run_comity("coalition", "join", directory / "next.toml", "--home", node_dirs[member].path)
    return directory / "second.pem"


def run_renew(home: NodeDirectory, key: Path, *arguments: object, status: int = 0) -> Any:
    command = ("key", "renew", "--home", home.path, "--organization-key", key, *arguments, "--json")
    return run_comity(*command, status=status).json


def derive_public_key(letter: bytes) -> PublicKey:
    return SigningKey.from_seed(letter * 32).public_key


@pytest.mark.slow
def test_records_of_stolen_organization_key_are_reissued_only_on_request(north, node_dirs) -> None:
    """Nothing in a record shows who had the key: whoever renews names what was meant."""
    genuine_credential = issue_credential(north, "agent/a1", derive_public_key(b"a"))
    thief_credential = issue_credential(north, "agent/a2", derive_public_key(b"t"), f"{NORTH}/**")
    key = replace_organization_key(node_dirs)
    result = run_renew(north, key)
    assert result["again"] == []
    assert {entry["record"] for entry in result["void"]} == {
        genuine_credential.id.hex(),
        thief_credential.id.hex(),
    }
    run_renew(north, key, "--re-sign", "ffffff", status=2)
    result = run_renew(north, key, "--re-sign", genuine_credential.id.hex()[:16])
    assert [entry["kind"] for entry in result["again"]] == ["credential"]
    assert [entry["record"] for entry in result["void"]] == [thief_credential.id.hex()]


def test_node_certified_with_stolen_key_is_dropped_after_renewal(north, node_dirs) -> None:
    """It would be connected with, be read what members tell each other, and keep revocations from being effective."""
    signing_context = create_signing_context(north)
    card = read_card(north.card)
    thief = signing_context.load_organization_identity(None, signing_context.read_coalition_id())
    stolen_card = replace(
        card,
        node=f"spiffe://{NORTH}/node/n9",
        node_key=derive_public_key(b"t"),
        transport_key=derive_public_key(b"u").value,
    )
    thief_certificate = sign_node_certificate(thief, stolen_card, now(), days=3_650, number=1)
    key = replace_organization_key(node_dirs)

    def list_known_nodes() -> set[str]:
        """As whoever has the file of the home knows them."""
        file = signing_context.read_coalition_file()
        record_set = RecordSet(ENGINES)
        for epoch in file.epochs:
            record_set.adopt_epoch(epoch)
        record_set.admit(
            [*(record for record in file.records if record.header.kind != "epoch"), thief_certificate]
        )
        return set(get_node_certificates_by_member(record_set, now())[NORTH])

    # Until the organization has certified its node anew, nobody could be told of that otherwise.
    assert list_known_nodes() == {card.node, stolen_card.node}
    run_renew(north, key)
    assert list_known_nodes() == {card.node}


def get_finding(home: NodeDirectory, check: str) -> Any:
    report = run_comity("node", "doctor", "--home", home.path, "--json", status=None).json
    return next(finding for finding in report["checks"] if finding["check"] == check)


@pytest.mark.slow
async def test_node_certified_by_retired_key_is_told_to_renew_and_restart(north, node_dirs) -> None:
    """Its node hears of the epoch from the others, so nobody types `coalition join` in its home."""
    async with run_connected_nodes(node_dirs) as nodes:
        key = await trio.to_thread.run_sync(replace_organization_key, node_dirs, SOUTH)
        await nodes[NORTH].wait_for_status(lambda status: status["epoch"] == 1)
        wait = PollTimer(DEADLINE_S)
        while read_card(north.card).organization_key != load_key(key).public_key:
            await wait.pause_async()
        assert (await trio.to_thread.run_sync(get_finding, north, "membership"))["verdict"] == "ok"
        finding = await trio.to_thread.run_sync(get_finding, north, "certificate")
        assert (finding["verdict"], finding["command"][:16]) == ("wrong", "comity key renew")
        assert "votes are ignored. Renew the certificate" in await get_own_problem(nodes[NORTH])
        await trio.to_thread.run_sync(run_renew, north, key)
        assert (await trio.to_thread.run_sync(get_finding, north, "certificate"))["verdict"] == "ok"
        assert "votes are ignored. Restart the node" in await get_own_problem(nodes[NORTH])


async def get_own_problem(node: InProcessNode) -> str:
    status = await node.call_api(lambda client: client.get_status(), "reader")
    return next(str(member["problem"]) for member in status["members"] if member["self"])


def test_coalition_sign_recertifies_node_after_organization_key_change(
    node_dirs: dict[str, NodeDirectory],
) -> None:
    north = node_dirs[NORTH]
    key = replace_organization_key(node_dirs)
    for changed in (True, False):
        arguments = ("coalition", "sign", north.coalition, "--organization-key", key, "--yes", "--json")
        assert run_comity(*arguments, "--home", north.path).json["changed"] is changed
    assert get_finding(north, "certificate")["verdict"] == "ok"


def test_renewal_updates_stale_card_after_organization_key_change(north, node_dirs) -> None:
    """As in a home whose card came from a backup."""
    before = read_card(north.card)
    key = replace_organization_key(node_dirs)
    write_card(north.card, before)
    finding = get_finding(north, "membership")
    assert finding["verdict"] == "wrong"
    assert finding["command"].startswith("comity key renew ")
    run_renew(north, key)
    assert get_finding(north, "membership")["verdict"] == "ok"


def test_reissuing_credential_keeps_key_of_certified_node(north, node_dirs) -> None:
    old_credential = issue_credential(north, "agent/a1", derive_public_key(b"a"))
    key = replace_organization_key(node_dirs)
    assert run_renew(north, key)["new_key"]
    before = read_card(north.card)
    ballot_keys = north.list_ballot_key_paths()
    result = run_renew(north, key, "--re-sign", old_credential.id.hex())
    assert (len(result["again"]), result["new_key"]) == (1, False)
    assert (read_card(north.card), north.list_ballot_key_paths()) == (before, ballot_keys)
    assert load_public_key(north.keys / "node.pub.json") == before.node_key


@pytest.mark.slow
def test_credential_is_reissued_only_once(north, node_dirs) -> None:
    issue_credential(north, "agent/a1", derive_public_key(b"a"))
    key = replace_organization_key(node_dirs)
    for times in (1, 0):
        result = run_renew(north, key, "--re-sign", "all")
        assert len(result["again"]) == times
        # A node does this when it starts.
        store_records(north, create_signing_context(north).read_coalition_file().records)


@pytest.mark.slow
def test_reissued_node_credential_uses_newest_node_key(north, node_dirs) -> None:
    old_credential = issue_credential(north, "node/n1", load_public_key(north.keys / "node.pub.json"))
    key = replace_organization_key(node_dirs)
    run_renew(north, key)
    run_renew(north, key, "--re-sign", old_credential.id.hex())
    (reissued_credential,) = (
        create_signing_context(north).read_coalition_file().get_records_by_kind("credential")
    )
    assert decode_credential_body(reissued_credential).key == load_public_key(north.keys / "node.pub.json")


def test_node_keeps_credential_when_renewed_twice_before_starting(north) -> None:
    issue_credential(north, "node/n1", load_public_key(north.keys / "node.pub.json"))
    run_renew(north, north.get_key_path("organization"))
    (reissued_credential,) = run_renew(north, north.get_key_path("organization"))["again"]
    credentials_by_id = {
        record.id.hex(): record
        for record in create_signing_context(north).read_coalition_file().get_records_by_kind("credential")
    }
    assert decode_credential_body(credentials_by_id[reissued_credential["record"]]).key == load_public_key(
        north.keys / "node.pub.json"
    )


def test_key_left_by_interrupted_renewal_is_used_without_public_key_file(north) -> None:
    left = create_key(north.get_key_path("node.next")).public_key
    (north.keys / "node.next.pub.json").unlink()
    run_renew(north, north.get_key_path("organization"))
    assert load_public_key(north.keys / "node.pub.json") == left
    assert not list(north.keys.glob("*next*"))


def test_forged_record_in_store_is_not_reissued(north) -> None:
    """Whoever writes into a store, or into a backup, has the organization sign nothing."""
    genuine_credential = issue_credential(north, "node/n1", load_public_key(north.keys / "node.pub.json"))
    header = msgspec.structs.replace(genuine_credential.header, at=genuine_credential.header.at + 1)
    forged_record = assemble_record(
        encode(header), genuine_credential.body_bytes, genuine_credential.signatures
    )
    store_records(north, [forged_record])
    (reissued_credential,) = run_renew(north, north.get_key_path("organization"))["again"]
    (record,) = create_signing_context(north).read_coalition_file().get_records_by_kind("credential")
    assert record.id.hex() == reissued_credential["record"]
    assert decode_credential_body(record).previous == genuine_credential.id


def test_replacing_key_revokes_its_credentials_under_all_subject_names(north) -> None:
    """An agent's key under a second name would work on for whoever stole it."""
    credentials = [
        issue_credential(north, name, derive_public_key(b"a")) for name in ("agent/a1", "operator/7f3a")
    ]
    issue_credential(north, "agent/a2", derive_public_key(b"b"))
    replaced = replace_key(create_signing_context(north), "agent/a1", None, None, reason="key_stolen")
    assert {record.id for record, _ in replaced.revoked} == {record.id for record in credentials}


@pytest.mark.slow
def test_replacement_key_inherits_no_credential_of_retired_organization_key(north, node_dirs) -> None:
    issue_credential(north, "agent/a1", derive_public_key(b"a"))
    key = replace_organization_key(node_dirs)
    with pytest.raises(ConfigError, match="No active credential"):
        replace_key(create_signing_context(north), "agent/a1", None, key, reason="key_lost")


@pytest.mark.slow
def test_ballot_key_in_draft_survives_repeated_renewals() -> None:
    with create_short_temp_dir() as directory:
        node_dirs = create_coalition(directory, FOUR_MEMBERS)
        north = node_dirs[NORTH]
        file = directory / "ballots.toml"
        run_comity("coalition", "upgrade", "--ballots", "--home", north.path, "--out", file)
        node_key = load_public_key(north.keys / "node.pub.json")
        for _ in range(2):
            run_comity("key", "renew", "--home", north.path)
        for name in FOUR_MEMBERS:
            run_comity("coalition", "sign", file, "--yes", "--home", node_dirs[name].path)
        run_comity("coalition", "join", file, "--home", north.path)
        signers = {SigningKey.from_seed(seed).public_key for seed in read_node_directory(north).ballot_seeds}
        assert node_key in signers
        assert len(signers) == 2

        assert get_finding(north, "membership")["verdict"] == "ok"
        for path in north.list_ballot_key_paths():
            path.unlink()
        # The organization has certified the present key since the draft.
        assert get_finding(north, "membership")["verdict"] == "ok"
