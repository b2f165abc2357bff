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


async def warnings(house: InProcessNode) -> list[dict[str, str]]:
    findings = (await run_cli(house, "node", "doctor", "--json", status=None)).json["checks"]
    return [each for each in findings if "nodes that can vote" in each["sentence"]]


async def problem(house: InProcessNode) -> str:
    members = (await house.call_api(lambda client: client.get_status(), "reader"))["members"]
    return next(each["problem"] for each in members if each["member"] == NORTH)


async def test_doctor_warns_every_member_about_second_voting_node() -> None:
    with create_short_temp_dir() as place:
        homes = create_coalition(place, (NORTH, SOUTH))
        home = homes[NORTH]
        now = int(time.time())
        author = create_signing_context(home).load_organization_identity(
            None, read_coalition_file(home.coalition).coalition
        )
        renewed = replace(read_node_card(home), node_key=derive_test_key("renewed").public_key)
        second = replace(
            renewed,
            node=f"spiffe://{NORTH}/node/n2",
            transport_key=derive_test_key("second").public_key.value,
        )
        async with run_connected_nodes(homes) as houses:
            north = houses[NORTH]
            south = houses[SOUTH]
            await submit_record(south, sign_node_certificate(author, renewed, now, days=1, number=1))
            assert not await problem(south), "a new key is no second node"
            certificate = sign_node_certificate(
                author, replace(second, node_key=derive_test_key("n2").public_key), now, days=1, number=0
            )
            await submit_record(north, certificate)
            await poll_until(lambda: problem(south))
            (warning,) = await warnings(south)
            assert (warning["verdict"], warning["about"]) == ("warning", NORTH)
            assert f"should permanently stop {second.node}" in warning["sentence"]
            assert await warnings(north) == [warning]
            command = warning["command"].replace("FILE", str(home.get_key_path(ORGANIZATION_KEY)))
            await run_cli(north, *shlex.split(command)[1:])
            assert not await problem(north)
            await south.wait_for_status(lambda status: not any(each["problem"] for each in status["members"]))
