"""Tests submitting signed records through the local API, notifying other members, and adding members."""

from __future__ import annotations

import base64
import json
from pathlib import Path

import pytest

from api_calls import (
    SOLO,
    build_step_request,
    get_coalition_id,
    materialize_released_asset,
    publish_automation_credential,
    submit_record,
    submit_step,
)
from comity.attestation.authority.authoring import NO_SALT
from comity.node.client import (
    NodeError,
    NotFoundError,
)
from comity.node.coalition.coalition_file import read_coalition_file
from comity.node.coalition.fault_tolerance import describe_fault_tolerance
from comity.node.coalition.next_epoch_drafts import draft_next_epoch
from comity.node.node_dir.keystore import create_key, get_public_key_path
from comity.node.signing.context import now
from comity.node.signing.credentials import CredentialOptions, sign_credential
from comity.node.signing.owner_records import sign_owner_policy
from comity.protocol.bodies.execution import Observation
from in_process_nodes import (
    InProcessNode,
    create_coalition,
    create_member,
    create_signing_context,
    join_coalition,
    open_node_group,
    read_node_card,
    run_connected_nodes,
    sign_coalition_file,
)
from memory_coalition import NORTH, SOUTH, build_policy_body

pytestmark = pytest.mark.slow_file


async def test_governance_record_propagates_to_every_member(place: Path) -> None:
    async with run_connected_nodes(create_coalition(place)) as houses:
        north = houses[NORTH]
        record = sign_owner_policy(
            create_signing_context(north.home).load_organization_identity(None, get_coalition_id(north)),
            ["*=live"],
            None,
        )
        said = await submit_record(north, record)
        assert said["told"] == sorted(set(houses) - {NORTH})
        assert (await submit_record(north, record))["new"] is False
        for house in houses.values():
            shown = await house.call_api(lambda client: client.get_record(record.id.hex()), "reader")
            assert shown["kind"] == "owner_policy"
            assert base64.b64decode(shown["record"]) == record.to_bytes()


@pytest.mark.quick
async def test_submit_rejects_malformed_foreign_and_node_generated_records(place: Path) -> None:
    homes = create_coalition(place, SOLO)
    other = create_coalition(place / "other", (SOUTH,))
    async with run_connected_nodes(homes) as houses:
        house = houses[NORTH]

        async def refused(data: bytes) -> str:
            with pytest.raises(NodeError) as excinfo:
                await house.call_api(lambda client: client.submit_record(data), "operator")
            return excinfo.value.code

        assert await refused(b"garbage") == "record_unreadable"
        credential = await publish_automation_credential(house)
        changed = bytearray(credential.to_bytes())
        changed[200] ^= 1
        assert await refused(bytes(changed)) in ("record_unreadable", "record_refused")
        foreign, _ = sign_credential(
            create_signing_context(other[SOUTH]),
            CredentialOptions("node/n1", "automation", ("agent",), node_key=True),
        )
        assert await refused(foreign.to_bytes()) == "record_refused"
        answer = await submit_step(house, build_step_request("plain/a"))
        permit = await house.call_api(lambda client: client.get_record(answer.permit), "reader")
        assert await refused(base64.b64decode(permit["record"])) == "kind_not_taken"
        path = house.home.path / "stranger.pem"
        create_key(path)
        unpublished, _ = sign_credential(
            create_signing_context(house.home),
            CredentialOptions(
                "operator/x", "person", ("agent",), public=get_public_key_path(path), delegations=1
            ),
        )
        holder = create_signing_context(house.home).load_holder_identity(path, unpublished)
        body = Observation(salt=NO_SALT, claim="check")
        early = holder.create_record("observation", body, now(), subject=(credential.id,), outcome="passed")
        assert await refused(early.to_bytes()) == "authority_unknown"


async def test_unknown_record_raises_not_found(house: InProcessNode) -> None:
    with pytest.raises(NotFoundError):
        await house.call_api(lambda client: client.get_record("ab" * 32), "reader")
    with pytest.raises(NotFoundError):
        await house.call_api(lambda client: client.get_decision("ab" * 32), "reader")
    with pytest.raises(NotFoundError) as excinfo:
        await house.call_api(lambda client: client.get_lineage("plain/never"), "reader")
    assert "plain/never" in str(excinfo.value)


async def test_new_member_is_admitted_while_all_nodes_are_running(place: Path) -> None:
    """The next epoch is handed to one node; the others take it, and the newcomer is a peer of all."""
    homes = create_coalition(place)
    newcomer = create_member(place, "uni.example")
    async with open_node_group() as here:
        houses = {member: await here.start(home) for member, home in homes.items()}
        for house in houses.values():
            await house.wait_for_members(4)
        hand = create_signing_context(homes[NORTH])
        held = read_coalition_file(homes[NORTH].coalition)
        file = draft_next_epoch(
            held,
            hand.load_organization_identity(None, held.coalition),
            now(),
            cards=[read_node_card(newcomer)],
        )
        for home in (*homes.values(), newcomer):
            file = sign_coalition_file(file, home)
        join_coalition(file, newcomer)
        fifth = await here.start(newcomer)
        north = houses[NORTH]
        for record in (*file.epochs, *file.get_records_by_kind("node_certificate")):
            await submit_record(north, record)
        for house in (*houses.values(), fifth):
            await house.wait_for_status(lambda status: status["epoch"] == 1)
            assert (await house.wait_for_members(5))["quorum"] == 4
        await publish_automation_credential(fifth)
        assert (await submit_step(fifth, build_step_request("plain/a"))).outcome == "execute"


async def test_partner_joining_single_member_coalition_can_use_existing_versions(place: Path) -> None:
    (home,) = create_coalition(place, SOLO).values()
    newcomer = create_member(place, "uni.example")
    async with open_node_group() as here:
        north = await here.start(home)
        await publish_automation_credential(north)
        await materialize_released_asset(north)
        held = read_coalition_file(home.coalition)
        author = create_signing_context(home).load_organization_identity(None, held.coalition)
        file = draft_next_epoch(held, author, now(), cards=[read_node_card(newcomer)])
        for signer in (home, newcomer):
            file = sign_coalition_file(file, signer)
        join_coalition(file, newcomer)
        partner = await here.start(newcomer)
        for record in (*file.epochs, *file.get_records_by_kind("node_certificate")):
            await submit_record(north, record)
        for house in (north, partner):
            await house.wait_for_status(lambda status: status["epoch"] == 1)
            await house.wait_for_members(2)
        await publish_automation_credential(partner)
        answer = await submit_step(partner, build_step_request("plain/a", f"{NORTH}/released"))
        assert (answer.outcome, answer.governed_inputs) == ("execute", [f"{NORTH}/released"])
    assert "create a second coalition" in describe_fault_tolerance(1)


async def test_node_writes_governed_patterns_file_for_local_programs(house: InProcessNode) -> None:
    said = json.loads(house.home.governed.read_text())
    assert said == {
        "exact": ["guarded", "patients", "pooled", "released", "survival"],
        "has_relations_file": True,
        "member": NORTH,
        "patterns": sorted(rule.pattern for rule in build_policy_body().assets),
        "namespaces": [NORTH],
        "signed": [],
    }
