"""Tests the API that a program uses to query the writer's node about who may receive a copy of a version."""

from __future__ import annotations

import json
from base64 import b64decode
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import trio

from api_calls import (
    build_step_request,
    create_approver,
    materialize_output,
    publish_automation_credential,
    run_solo_node,
    submit_record,
    submit_step,
)
from comity.attestation.state_machines.releases import sign_asset_release_approval
from comity.node.client import InvalidRequestError, NodeClient, NotFoundError, ReleaseRequest, ReleaseResponse
from comity.node.coalition.coalition_file import read_coalition_file
from comity.node.coalition.epoch_view import summarize_epoch
from comity.node.signing.context import now
from comity.protocol.bodies.governance import Release
from comity.protocol.exchange.sidecar import decode_sidecar
from command_line import run_comity
from in_process_nodes import (
    DEADLINE_S,
    InProcessNode,
    create_coalition,
    create_signing_context,
    run_connected_nodes,
)
from memory_coalition import INSTITUTE, NORTH, SOUTH, build_policy_body
from waiting import PollTimer

OFFICER = "data-protection-officer"


async def version(house: InProcessNode, output: str, *inputs: str) -> str:
    """Make an asset; answers with the id of the version."""
    sidecar = await materialize_output(
        house, await submit_step(house, build_step_request(output, *inputs)), b"made"
    )
    return decode_sidecar(b64decode(sidecar)).actuation.hex()


async def asked(house: InProcessNode, made: str, member: str = NORTH, **how: Any) -> ReleaseResponse:
    return await house.call_api(partial(NodeClient.check_release, form=ReleaseRequest(made, member, **how)))


@pytest.mark.slow
async def test_release_check_follows_current_policy(place: Path) -> None:
    releases = (Release("plain", (NORTH,), ("officer",)), Release("health", ("clinic-south.example",)))
    async with run_solo_node(place, policy=build_policy_body(releases=releases)) as house:
        versions = [await version(house, asset) for asset in ("plain/a", "patients")]
        answer = await asked(house, versions[0])
        assert (answer.allowed, answer.approvals) == (False, ["officer"])
        assert [each.code for each in answer.causes] == ["copy_not_approved"]
        answer = await asked(house, versions[1])
        assert (answer.allowed, answer.withheld) == (False, ["health"])
        assert "the policy does not release data classified as health to" in answer.causes[0].message
        with pytest.raises(InvalidRequestError, match="not a member"):
            await asked(house, versions[0], "clinic-nort.example")
        with pytest.raises(NotFoundError):
            await asked(house, "0" * 64)
    file = read_coalition_file(house.home.coalition)
    (policy,) = summarize_epoch(file, file.epochs[0])["policies"]
    assert [each["approvals"] for each in policy["releases"]] == [["officer"], []]


async def command(house: InProcessNode, *words: str) -> str:
    return (await trio.to_thread.run_sync(lambda: run_comity(*words, "--home", house.home.path))).output


async def see_transitions_chosen(house: InProcessNode, asset: str) -> None:
    """The house holds one transition, about the asset, and it was withdrawn."""
    for chosen, count in (
        (("--outcome", "revoked", "--class", "plain", "--asset", asset, "--limit", "1"), 1),
        (("--outcome", "in force"), 0),
        (("--class", "health"), 0),
        (("--asset", "plain/a"), 0),
    ):
        rows = json.loads(await command(house, "transition", "list", "--json", *chosen))
        assert len(rows) == count, chosen


async def see_releases_chosen(institute: InProcessNode) -> None:
    """The institute holds two agreements, and one copy waits."""
    for chosen, members in (
        (("--outcome", "waiting"), [NORTH]),
        (("--person", "person/officer"), [SOUTH]),
        (("--class", "plain", "--member", SOUTH, "--asset", "plain/*"), [SOUTH]),
        (("--class", "health"), []),
    ):
        rows = json.loads(await command(institute, "release", "list", "--json", *chosen))
        assert [row["to"] for row in rows] == members, chosen
    first = await command(institute, "release", "list", "--limit", "1")
    assert "2 older entries are not shown. For the next page, use --before " in first
    before = first.partition("--before ")[2].split(". ")[0]
    rest = json.loads(await command(institute, "release", "list", "--json", "--before", before))
    assert len(rest) == 2
    # The two versions may be of one second, and then have no certain order.
    said = await command(institute, "lineage", "show", "plain/b", "--limit", "1")
    assert "1 older entry is not shown. For the next page, use --before " in said
    before = said.partition("--before ")[2].split(". ")[0]
    rest = await command(institute, "lineage", "show", "plain/b", "--before", before)
    shown = [
        {name for name in (f"{INSTITUTE}/plain/b", f"{NORTH}/plain/a") if name in page}
        for page in (said, rest)
    ]
    assert sorted(map(len, shown)) == [1, 1]
    assert len(set.union(*shown)) == 2


async def see_uses(institute: InProcessNode, asset: str) -> None:
    """The institute has made one asset from the clinic's, and a partner got a copy of it."""
    for words, told in (
        ((f"{NORTH}/plain/a",), "node/n1 (automation)  care     plain/b  1 "),
        (
            ("plain/b",),
            f"This node has no recorded uses of {asset}.\n{SOUTH} received copies of 1 version, most recently at ",
        ),
        ((f"{NORTH}/plain/a", "--downstream"), f"plain/b  {NORTH}/plain/a  1 "),
        (("plain/b", "--downstream"), f"This node has no record of assets derived from {asset}."),
        (("plain/b", "--since", "2999-01-01"), f"This node has no recorded uses of {asset}.\n"),
    ):
        assert told in await command(institute, "uses", *words), words


async def copies_waiting(house: InProcessNode) -> dict[str, list[tuple[str, Any]]]:
    """By step: what the copies of its results lack, as `comity waiting`, the page and the webhook list it."""
    rows = json.loads(await command(house, "waiting", "--json"))
    found = {
        row["step"]: sorted((need["code"], need["parameters"]["member"]) for need in row["needs"])
        for row in rows
        if not row["intent"]
    }
    looked = await house.call_api(lambda client: client.list_waiting_intents(), "reader")
    assert [row["step"] for row in looked if not row["intent"]] == list(found)
    for words in (("waiting",), ("why", "plain/b")):
        assert "comity release approve institute.example/plain/b --to " in await command(house, *words)
    return found


async def test_copy_requires_consent_of_approvers_and_other_owners(place: Path) -> None:
    """The institute's table is made from a clinic's, so the clinic has a say over copies."""
    policy = build_policy_body(releases=(Release("plain", ("*",), (OFFICER,)),))
    homes = create_coalition(place, (NORTH, SOUTH, INSTITUTE), policy=policy)
    async with run_connected_nodes(homes) as houses:
        institute = houses[INSTITUTE]
        for member in (NORTH, INSTITUTE):
            await publish_automation_credential(houses[member])
        await version(houses[NORTH], "plain/a")
        made = await version(institute, "plain/b", f"{NORTH}/plain/a")
        asset = f"{INSTITUTE}/plain/b"

        async def lacks(member: str) -> list[tuple[str, Any]]:
            said = await asked(institute, made, member, copying=True)
            assert said.allowed is not bool(said.causes)
            return [(each.code, each.parameters["member"]) for each in said.causes]

        async def until(member: str, wanted: list[tuple[str, Any]]) -> None:
            """Ask until the clinic's word has arrived."""
            wait = PollTimer(DEADLINE_S)
            while await lacks(member) != wanted:
                await wait.pause_async()

        both = [("copy_not_approved", SOUTH), ("copy_not_agreed", SOUTH)]
        assert await lacks(SOUTH) == both
        # An owner needs nobody's leave to get its own data back, but the policy's approval.
        assert await lacks(NORTH) == [("copy_not_approved", NORTH)]
        assert await copies_waiting(institute) == {"plain/b": sorted([("copy_not_approved", NORTH), *both])}
        # The clinic can release its say over the table, until it withdraws that.
        published = await command(houses[NORTH], "transition", "publish", "--asset", asset)
        await until(SOUTH, both[:1])
        await command(
            houses[NORTH], "transition", "withdraw", published.split()[published.split().index("Record") + 1]
        )
        await until(SOUTH, both)
        await see_transitions_chosen(houses[NORTH], asset)
        # An agreement that is over counts for nothing.
        hand = create_signing_context(homes[NORTH])
        clinic = hand.load_organization_identity(None, hand.read_coalition_id())
        await submit_record(
            institute, sign_asset_release_approval(clinic, asset, "*", now() - 1, now() - 100)
        )
        assert await lacks(SOUTH) == both
        key = place / "officer.pem"
        by_officer = ("--key", str(key), "--credential", await create_approver(institute, key, OFFICER))
        said = await command(institute, "release", "approve", "plain/b", "--to", SOUTH, *by_officer)
        assert "still missing: clinic-north.example owns part of the data" in said
        assert await lacks(SOUTH) == [("copy_not_agreed", SOUTH)]
        await command(houses[NORTH], "release", "approve", asset, "--to", "*")
        # The clinic can also find and withdraw an agreement to copies of an asset that it does not hold.
        await command(houses[NORTH], "release", "approve", f"{INSTITUTE}/unknown", "--to", "*")
        assert "(asset unknown to this node)" in await command(houses[NORTH], "release", "list")
        await until(SOUTH, [])
        listed = json.loads(await command(institute, "release", "list", "--json"))
        states = {row["to"]: row["state"] for row in listed}
        assert states == {"*": "approved", NORTH: "waiting", SOUTH: "approved"}
        assert await copies_waiting(institute) == {"plain/b": [("copy_not_approved", NORTH)]}
        await see_releases_chosen(institute)
        # Everybody means everybody: the officer has approved one member only.
        assert await lacks("*") == [("copy_not_approved", NORTH)]
        # The release is on record, once, and the clinic learns of it.
        on_record = (await asked(institute, made, SOUTH, copying=True)).record
        assert on_record == (await asked(institute, made, SOUTH)).record
        for house in (institute, houses[NORTH]):
            shown = await house.call_api(lambda client: client.get_record(on_record), "reader")
            assert shown["body"]["claim"] == "released_to"
            assert (shown["header"]["subject"], shown["body"]["parameters"]) == ([made], {"member": SOUTH})
        await see_uses(institute, asset)
        (record,) = [word for word in said.split() if len(word) == 64]
        await command(institute, "release", "withdraw", record, *by_officer)
        assert await lacks(SOUTH) == [("copy_not_approved", SOUTH)]


async def test_ineffective_release_approval_explains_why(place: Path) -> None:
    policy = build_policy_body(releases=(Release("plain", ("*",), (OFFICER,)),))
    async with run_solo_node(place, policy=policy) as house:
        await version(house, "plain/a")

        async def approve(*by: object, status: int) -> str:
            words = ("release", "approve", "plain/a", "--to", "*", *by, "--home", house.home.path)
            return (await trio.to_thread.run_sync(lambda: run_comity(*words, status=status))).output

        said = await approve(status=1)
        assert (
            "This record has no effect: the organization has approved, but the release requires approval from"
            f" someone in the authority class {OFFICER}" in said
        )
        for name, status in (("data-steward", 1), (OFFICER, 0)):
            key = place / f"{name}.pem"
            said = await approve(
                "--key", key, "--credential", await create_approver(house, key, name), status=status
            )
            problem = (
                f"no effect: the release requires approval from someone in the authority class {OFFICER}"
            )
            assert (problem in said) is (status == 1)
