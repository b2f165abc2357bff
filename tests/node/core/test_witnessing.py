"""Tests that running nodes sign checkpoints of their logs and cosign each other's checkpoints."""

from __future__ import annotations

import shutil

import pytest

from api_calls import build_step_request, materialize_output, publish_automation_credential, submit_step
from audit_scenario import CONTEXT
from comity.attestation.logs.notes import parse_checkpoint, parse_note, parse_verifier
from comity.attestation.logs.tree import IncrementalMerkleTree
from comity.node.client.audit_client import AuditClient
from in_process_nodes import DEADLINE_S, create_coalition, run_connected_nodes
from memory_coalition import NORTH, SOUTH
from older_stores import execute_sql


async def request_cosignatures(node):
    return (await node.call_api(lambda client: AuditClient(client).request_cosignatures(), "reader"))[
        "problems"
    ]


@pytest.mark.slow
async def test_cosigned_checkpoint_covers_all_own_records(temp_dir):
    node_dirs = create_coalition(temp_dir, (NORTH, SOUTH))
    async with run_connected_nodes(node_dirs) as nodes:
        await publish_automation_credential(nodes[NORTH])
        await materialize_output(
            nodes[NORTH],
            await submit_step(
                nodes[NORTH], build_step_request("patients", purpose="survival_study", context=CONTEXT)
            ),
            b"a\n",
        )
        assert await request_cosignatures(nodes[NORTH]) == {}
    store = node_dirs[NORTH].store
    ((witness, key, note),) = execute_sql(store, "SELECT witness, key, note FROM witnessed")
    tree = IncrementalMerkleTree(
        leaf for (leaf,) in execute_sql(store, "SELECT id FROM leaves ORDER BY position")
    )
    signed = parse_checkpoint(parse_note(note))
    assert witness == f"{SOUTH}/node/n1"
    assert parse_note(note).find_valid_cosignature(parse_verifier(key)) is not None
    assert (signed.size, signed.root) == (tree.size, tree.compute_root())
    unlogged_sql = (
        "SELECT kind FROM records WHERE own_index IS NOT NULL AND id NOT IN (SELECT id FROM leaves)"
    )
    assert execute_sql(store, unlogged_sql) == []


async def test_node_detects_reverted_disk_through_witness(temp_dir, monkeypatch):
    # The witness has to cosign the last checkpoint, also on a busy machine.
    monkeypatch.setattr("comity.node.core.witnessing.SHUTDOWN_TIMEOUT_S", DEADLINE_S)
    node_dirs = create_coalition(temp_dir, (NORTH, SOUTH))
    store = node_dirs[NORTH].store
    copy = temp_dir / "copy"
    async with run_connected_nodes(node_dirs) as nodes:
        await publish_automation_credential(nodes[NORTH])
        await request_cosignatures(nodes[NORTH])
    shutil.copy(store, copy)
    async with run_connected_nodes(node_dirs) as nodes:
        await materialize_output(
            nodes[NORTH],
            await submit_step(
                nodes[NORTH], build_step_request("patients", purpose="survival_study", context=CONTEXT)
            ),
            b"a\n",
        )
        await nodes[NORTH].shut_down()
    shutil.copy(copy, store)
    async with run_connected_nodes(node_dirs) as nodes:
        await request_cosignatures(nodes[NORTH])
    ((ahead,),) = execute_sql(store, "SELECT ahead FROM logs")
    ((signed,),) = execute_sql(store, "SELECT max(size) FROM checkpoints")
    assert parse_checkpoint(parse_note(ahead)).size > signed
