"""Tests that `comity node doctor` warns about a member with two voting nodes, and that its suggested fix works."""

from __future__ import annotations

import shlex
import time
from dataclasses import replace

import pytest

from api_calls import submit_record
from audit_scenario import poll_until, run_cli
from comity.node.coalition.coalition_file import read_coalition_file
from comity.node.coalition.epoch_signing import sign_node_certificate
from comity.node.node_dir.node_directory import ORGANIZATION_KEY
from in_process_nodes import (
    InProcessNode,
    create_coalition,
    create_short_temp_dir,
    create_signing_context,
    read_node_card,
    run_connected_nodes,
)
from memory_coalition import NORTH, SOUTH, derive_test_key

pytestmark = pytest.mark.slow


async def list_warnings(node: InProcessNode) -> list[dict[str, str]]:
    findings = (await run_cli(node, "node", "doctor", "--json", status=None)).json["checks"]
    return [finding for finding in findings if "nodes that can vote" in finding["sentence"]]


async def get_problem(node: InProcessNode) -> str:
    members = (await node.call_api(lambda client: client.get_status(), "reader"))["members"]
    return next(member["problem"] for member in members if member["member"] == NORTH)


async def test_doctor_warns_every_member_about_second_voting_node() -> None:
    with create_short_temp_dir() as directory:
        node_dirs = create_coalition(directory, (NORTH, SOUTH))
        home = node_dirs[NORTH]
        now = int(time.time())
        author = create_signing_context(home).load_organization_identity(
            None, read_coalition_file(home.coalition).coalition
        )
        renewed_card = replace(read_node_card(home), node_key=derive_test_key("renewed").public_key)
        second = replace(
            renewed_card,
            node=f"spiffe://{NORTH}/node/n2",
            transport_key=derive_test_key("second").public_key.value,
        )
        async with run_connected_nodes(node_dirs) as nodes:
            north = nodes[NORTH]
            south = nodes[SOUTH]
            await submit_record(south, sign_node_certificate(author, renewed_card, now, days=1, number=1))
            assert not await get_problem(south), "a new key is no second node"
            certificate = sign_node_certificate(
                author, replace(second, node_key=derive_test_key("n2").public_key), now, days=1, number=0
            )
            await submit_record(north, certificate)
            await poll_until(lambda: get_problem(south))
            (warning,) = await list_warnings(south)
            assert (warning["verdict"], warning["about"]) == ("warning", NORTH)
            assert f"should permanently stop {second.node}" in warning["sentence"]
            assert await list_warnings(north) == [warning]
            command = warning["command"].replace("FILE", str(home.get_key_path(ORGANIZATION_KEY)))
            await run_cli(north, *shlex.split(command)[1:])
            assert not await get_problem(north)
            await south.wait_for_status(
                lambda status: not any(member["problem"] for member in status["members"])
            )
