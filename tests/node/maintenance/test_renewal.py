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
def homes(place: Path) -> dict[str, NodeDirectory]:
    return create_coalition(place, (NORTH, SOUTH))


@pytest.fixture
def north(homes: dict[str, NodeDirectory]) -> NodeDirectory:
    return homes[NORTH]


def keep(home: NodeDirectory, records: Iterable[SignedRecord]) -> None:
    with closing(Store(home.store)) as store:
        store.put(records)


def credential(home: NodeDirectory, subject: str, key: PublicKey, *assets: str) -> SignedRecord:
    """What the organization's key of a home issues; the node has it in its store."""
    hand = create_signing_context(home)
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
    author = hand.load_organization_identity(None, hand.read_coalition_id())
    record = author.create_record("credential", body, now(), name=body.subject, number=1)
    keep(home, [record])
    return record


def rekeyed(homes: dict[str, NodeDirectory], *joining: str) -> Path:
    """Give up the organization's key, as the page for a stolen one says; the file of the new one.

    Args:
        joining: the members that join with the epoch's file. All do if none is given.
    """
    north = homes[NORTH]
    place = homes[NORTH].path.parent
    run_comity("key", "new", place / "second.pem")
    run_comity(
        *("coalition", "rekey", "--home", north.path, "--add", place / "second.pem"),
        *("--drop", north.keys / "organization.pub.json", "--out", place / "next.toml"),
    )
    run_comity("coalition", "sign", place / "next.toml", "--yes", "--home", homes[SOUTH].path)
    for member in joining or homes:
        run_comity("coalition", "join", place / "next.toml", "--home", homes[member].path)
    return place / "second.pem"


def renewed(home: NodeDirectory, key: Path, *words: object, status: int = 0) -> Any:
    command = ("key", "renew", "--home", home.path, "--organization-key", key, *words, "--json")
    return run_comity(*command, status=status).json


def key_of(letter: bytes) -> PublicKey:
    return SigningKey.from_seed(letter * 32).public_key


@pytest.mark.slow
def test_records_of_stolen_organization_key_are_reissued_only_on_request(north, homes) -> None:
    """Nothing in a record shows who had the key: whoever renews names what was meant."""
    genuine = credential(north, "agent/a1", key_of(b"a"))
    thiefs = credential(north, "agent/a2", key_of(b"t"), f"{NORTH}/**")
    key = rekeyed(homes)
    done = renewed(north, key)
    assert done["again"] == []
    assert {each["record"] for each in done["void"]} == {genuine.id.hex(), thiefs.id.hex()}
    renewed(north, key, "--again", "ffffff", status=2)
    done = renewed(north, key, "--again", genuine.id.hex()[:16])
    assert [each["kind"] for each in done["again"]] == ["credential"]
    assert [each["record"] for each in done["void"]] == [thiefs.id.hex()]


def test_node_certified_with_stolen_key_is_dropped_after_renewal(north, homes) -> None:
    """It would be connected with, be read what members tell each other, and keep revocations from being effective."""
    hand = create_signing_context(north)
    card = read_card(north.card)
    thief = hand.load_organization_identity(None, hand.read_coalition_id())
    stolen = replace(
        card, node=f"spiffe://{NORTH}/node/n9", node_key=key_of(b"t"), transport_key=key_of(b"u").value
    )
    thiefs = sign_node_certificate(thief, stolen, now(), days=3_650, number=1)
    key = rekeyed(homes)

    def nodes() -> set[str]:
        """As whoever has the file of the home knows them."""
        file = hand.read_coalition_file()
        holdings = RecordSet(ENGINES)
        for epoch in file.epochs:
            holdings.adopt_epoch(epoch)
        holdings.admit([*(each for each in file.records if each.header.kind != "epoch"), thiefs])
        return set(get_node_certificates_by_member(holdings, now())[NORTH])

    # Until the organization has certified its node anew, nobody could be told of that otherwise.
    assert nodes() == {card.node, stolen.node}
    renewed(north, key)
    assert nodes() == {card.node}


def finding(home: NodeDirectory, check: str) -> Any:
    said = run_comity("node", "doctor", "--home", home.path, "--json", status=None).json
    return next(each for each in said["checks"] if each["check"] == check)


@pytest.mark.slow
async def test_node_certified_by_retired_key_is_told_to_renew_and_restart(north, homes) -> None:
    """Its node hears of the epoch from the others, so nobody types `coalition join` in its home."""
    async with run_connected_nodes(homes) as houses:
        key = await trio.to_thread.run_sync(rekeyed, homes, SOUTH)
        await houses[NORTH].wait_for_status(lambda status: status["epoch"] == 1)
        wait = PollTimer(DEADLINE_S)
        while read_card(north.card).organization_key != load_key(key).public_key:
            await wait.pause_async()
        assert (await trio.to_thread.run_sync(finding, north, "membership"))["verdict"] == "ok"
        found = await trio.to_thread.run_sync(finding, north, "certificate")
        assert (found["verdict"], found["command"][:16]) == ("wrong", "comity key renew")
        assert "votes are ignored. Renew the certificate" in await own_problem(houses[NORTH])
        await trio.to_thread.run_sync(renewed, north, key)
        assert (await trio.to_thread.run_sync(finding, north, "certificate"))["verdict"] == "ok"
        assert "votes are ignored. Restart the node" in await own_problem(houses[NORTH])


async def own_problem(house: InProcessNode) -> str:
    said = await house.call_api(lambda client: client.get_status(), "reader")
    return next(str(member["problem"]) for member in said["members"] if member["self"])


def test_coalition_sign_recertifies_node_after_organization_key_change(
    homes: dict[str, NodeDirectory],
) -> None:
    north = homes[NORTH]
    key = rekeyed(homes)
    for changed in (True, False):
        words = ("coalition", "sign", north.coalition, "--organization-key", key, "--yes", "--json")
        assert run_comity(*words, "--home", north.path).json["changed"] is changed
    assert finding(north, "certificate")["verdict"] == "ok"


def test_renewal_updates_stale_card_after_organization_key_change(north, homes) -> None:
    """As in a home whose card came from a backup."""
    before = read_card(north.card)
    key = rekeyed(homes)
    write_card(north.card, before)
    found = finding(north, "membership")
    assert found["verdict"] == "wrong"
    assert found["command"].startswith("comity key renew ")
    renewed(north, key)
    assert finding(north, "membership")["verdict"] == "ok"


def test_reissuing_credential_keeps_key_of_certified_node(north, homes) -> None:
    held = credential(north, "agent/a1", key_of(b"a"))
    key = rekeyed(homes)
    assert renewed(north, key)["new_key"]
    before = read_card(north.card)
    kept = north.list_ballot_key_paths()
    done = renewed(north, key, "--again", held.id.hex())
    assert (len(done["again"]), done["new_key"]) == (1, False)
    assert (read_card(north.card), north.list_ballot_key_paths()) == (before, kept)
    assert load_public_key(north.keys / "node.pub.json") == before.node_key


@pytest.mark.slow
def test_credential_is_reissued_only_once(north, homes) -> None:
    credential(north, "agent/a1", key_of(b"a"))
    key = rekeyed(homes)
    for times in (1, 0):
        done = renewed(north, key, "--again", "all")
        assert len(done["again"]) == times
        # A node does this when it starts.
        keep(north, create_signing_context(north).read_coalition_file().records)


@pytest.mark.slow
def test_reissued_node_credential_uses_newest_node_key(north, homes) -> None:
    held = credential(north, "node/n1", load_public_key(north.keys / "node.pub.json"))
    key = rekeyed(homes)
    renewed(north, key)
    renewed(north, key, "--again", held.id.hex())
    (again,) = create_signing_context(north).read_coalition_file().get_records_by_kind("credential")
    assert decode_credential_body(again).key == load_public_key(north.keys / "node.pub.json")


def test_node_keeps_credential_when_renewed_twice_before_starting(north) -> None:
    credential(north, "node/n1", load_public_key(north.keys / "node.pub.json"))
    renewed(north, north.get_key_path("organization"))
    (again,) = renewed(north, north.get_key_path("organization"))["again"]
    found = {
        each.id.hex(): each
        for each in create_signing_context(north).read_coalition_file().get_records_by_kind("credential")
    }
    assert decode_credential_body(found[again["record"]]).key == load_public_key(north.keys / "node.pub.json")


def test_key_left_by_interrupted_renewal_is_used_without_public_key_file(north) -> None:
    left = create_key(north.get_key_path("node.next")).public_key
    (north.keys / "node.next.pub.json").unlink()
    renewed(north, north.get_key_path("organization"))
    assert load_public_key(north.keys / "node.pub.json") == left
    assert not list(north.keys.glob("*next*"))


def test_forged_record_in_store_is_not_reissued(north) -> None:
    """Whoever writes into a store, or into a backup, has the organization sign nothing."""
    genuine = credential(north, "node/n1", load_public_key(north.keys / "node.pub.json"))
    header = msgspec.structs.replace(genuine.header, at=genuine.header.at + 1)
    forged = assemble_record(encode(header), genuine.body_bytes, genuine.signatures)
    keep(north, [forged])
    (again,) = renewed(north, north.get_key_path("organization"))["again"]
    (record,) = create_signing_context(north).read_coalition_file().get_records_by_kind("credential")
    assert record.id.hex() == again["record"]
    assert decode_credential_body(record).previous == genuine.id


def test_replacing_key_revokes_its_credentials_under_all_subject_names(north) -> None:
    """An agent's key under a second name would work on for whoever stole it."""
    both = [credential(north, name, key_of(b"a")) for name in ("agent/a1", "operator/7f3a")]
    credential(north, "agent/a2", key_of(b"b"))
    replaced = replace_key(create_signing_context(north), "agent/a1", None, None, reason="key_stolen")
    assert {was.id for was, _ in replaced.revoked} == {each.id for each in both}


@pytest.mark.slow
def test_replacement_key_inherits_no_credential_of_retired_organization_key(north, homes) -> None:
    credential(north, "agent/a1", key_of(b"a"))
    key = rekeyed(homes)
    with pytest.raises(ConfigError, match="No active credential"):
        replace_key(create_signing_context(north), "agent/a1", None, key, reason="key_lost")


@pytest.mark.slow
def test_ballot_key_in_draft_survives_repeated_renewals() -> None:
    with create_short_temp_dir() as place:
        homes = create_coalition(place, FOUR_MEMBERS)
        north = homes[NORTH]
        file = place / "ballots.toml"
        run_comity("coalition", "upgrade", "--ballots", "--home", north.path, "--out", file)
        named = load_public_key(north.keys / "node.pub.json")
        for _ in range(2):
            run_comity("key", "renew", "--home", north.path)
        for name in FOUR_MEMBERS:
            run_comity("coalition", "sign", file, "--yes", "--home", homes[name].path)
        run_comity("coalition", "join", file, "--home", north.path)
        signers = {SigningKey.from_seed(seed).public_key for seed in read_node_directory(north).ballot_seeds}
        assert named in signers
        assert len(signers) == 2

        assert finding(north, "membership")["verdict"] == "ok"
        for kept in north.list_ballot_key_paths():
            kept.unlink()
        # The organization has certified the present key since the draft.
        assert finding(north, "membership")["verdict"] == "ok"
