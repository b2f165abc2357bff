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


async def test_governance_record_propagates_to_every_member(temp_dir: Path) -> None:
    async with run_connected_nodes(create_coalition(temp_dir)) as nodes:
        north = nodes[NORTH]
        record = sign_owner_policy(
            create_signing_context(north.home).load_organization_identity(None, get_coalition_id(north)),
            ["*=live"],
            None,
        )
        response = await submit_record(north, record)
        assert response["told"] == sorted(set(nodes) - {NORTH})
        assert (await submit_record(north, record))["new"] is False
        for node in nodes.values():
            record_view = await node.call_api(lambda client: client.get_record(record.id.hex()), "reader")
            assert record_view["kind"] == "owner_policy"
            assert base64.b64decode(record_view["record"]) == record.to_bytes()


@pytest.mark.quick
async def test_submit_rejects_malformed_foreign_and_node_generated_records(temp_dir: Path) -> None:
    node_dirs = create_coalition(temp_dir, SOLO)
    other = create_coalition(temp_dir / "other", (SOUTH,))
    async with run_connected_nodes(node_dirs) as nodes:
        node = nodes[NORTH]

        async def get_refusal_code(data: bytes) -> str:
            with pytest.raises(NodeError) as excinfo:
                await node.call_api(lambda client: client.submit_record(data), "operator")
            return excinfo.value.code

        assert await get_refusal_code(b"garbage") == "record_unreadable"
        credential = await publish_automation_credential(node)
        changed = bytearray(credential.to_bytes())
        changed[200] ^= 1
        assert await get_refusal_code(bytes(changed)) in ("record_unreadable", "record_refused")
        foreign_credential, _ = sign_credential(
            create_signing_context(other[SOUTH]),
            CredentialOptions("node/n1", "automation", ("agent",), node_key=True),
        )
        assert await get_refusal_code(foreign_credential.to_bytes()) == "record_refused"
        response = await submit_step(node, build_step_request("plain/a"))
        permit = await node.call_api(lambda client: client.get_record(response.permit), "reader")
        assert await get_refusal_code(base64.b64decode(permit["record"])) == "kind_not_taken"
        path = node.home.path / "stranger.pem"
        create_key(path)
        unpublished_credential, _ = sign_credential(
            create_signing_context(node.home),
            CredentialOptions(
                "operator/x", "person", ("agent",), public=get_public_key_path(path), delegations=1
            ),
        )
        holder = create_signing_context(node.home).load_holder_identity(path, unpublished_credential)
        body = Observation(salt=NO_SALT, claim="check")
        early_record = holder.create_record(
            "observation", body, now(), subject=(credential.id,), outcome="passed"
        )
        assert await get_refusal_code(early_record.to_bytes()) == "authority_unknown"


async def test_unknown_record_raises_not_found(solo_node: InProcessNode) -> None:
    with pytest.raises(NotFoundError):
        await solo_node.call_api(lambda client: client.get_record("ab" * 32), "reader")
    with pytest.raises(NotFoundError):
        await solo_node.call_api(lambda client: client.get_decision("ab" * 32), "reader")
    with pytest.raises(NotFoundError) as excinfo:
        await solo_node.call_api(lambda client: client.get_lineage("plain/never"), "reader")
    assert "plain/never" in str(excinfo.value)


async def test_new_member_is_admitted_while_all_nodes_are_running(temp_dir: Path) -> None:
    """The next epoch is handed to one node; the others take it, and the newcomer is a peer of all."""
    node_dirs = create_coalition(temp_dir)
    invitee = create_member(temp_dir, "uni.example")
    async with open_node_group() as node_group:
        nodes = {member: await node_group.start(home) for member, home in node_dirs.items()}
        for node in nodes.values():
            await node.wait_for_members(4)
        signing_context = create_signing_context(node_dirs[NORTH])
        coalition_file = read_coalition_file(node_dirs[NORTH].coalition)
        file = draft_next_epoch(
            coalition_file,
            signing_context.load_organization_identity(None, coalition_file.coalition),
            now(),
            cards=[read_node_card(invitee)],
        )
        for home in (*node_dirs.values(), invitee):
            file = sign_coalition_file(file, home)
        join_coalition(file, invitee)
        fifth_node = await node_group.start(invitee)
        north = nodes[NORTH]
        for record in (*file.epochs, *file.get_records_by_kind("node_certificate")):
            await submit_record(north, record)
        for node in (*nodes.values(), fifth_node):
            await node.wait_for_status(lambda status: status["epoch"] == 1)
            assert (await node.wait_for_members(5))["quorum"] == 4
        await publish_automation_credential(fifth_node)
        assert (await submit_step(fifth_node, build_step_request("plain/a"))).outcome == "execute"


async def test_partner_joining_single_member_coalition_can_use_existing_versions(temp_dir: Path) -> None:
    (home,) = create_coalition(temp_dir, SOLO).values()
    invitee = create_member(temp_dir, "uni.example")
    async with open_node_group() as node_group:
        north = await node_group.start(home)
        await publish_automation_credential(north)
        await materialize_released_asset(north)
        coalition_file = read_coalition_file(home.coalition)
        author = create_signing_context(home).load_organization_identity(None, coalition_file.coalition)
        file = draft_next_epoch(coalition_file, author, now(), cards=[read_node_card(invitee)])
        for signer in (home, invitee):
            file = sign_coalition_file(file, signer)
        join_coalition(file, invitee)
        partner = await node_group.start(invitee)
        for record in (*file.epochs, *file.get_records_by_kind("node_certificate")):
            await submit_record(north, record)
        for node in (north, partner):
            await node.wait_for_status(lambda status: status["epoch"] == 1)
            await node.wait_for_members(2)
        await publish_automation_credential(partner)
        response = await submit_step(partner, build_step_request("plain/a", f"{NORTH}/released"))
        assert (response.outcome, response.governed_inputs) == ("execute", [f"{NORTH}/released"])
    assert "create a second coalition" in describe_fault_tolerance(1)


async def test_node_writes_governed_patterns_file_for_local_programs(solo_node: InProcessNode) -> None:
    contents = json.loads(solo_node.home.governed.read_text())
    assert contents == {
        "exact": ["guarded", "patients", "pooled", "released", "survival"],
        "has_relations_file": True,
        "member": NORTH,
        "patterns": sorted(rule.pattern for rule in build_policy_body().assets),
        "namespaces": [NORTH],
        "signed": [],
    }
