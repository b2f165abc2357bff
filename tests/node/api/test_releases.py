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
from comity.node.clock import SystemClock
from comity.node.coalition.coalition_file import read_coalition_file
from comity.node.coalition.epoch_view import summarize_epoch
from comity.node.maintenance.doctor import run_doctor
from comity.node.signing.context import now
from comity.protocol.bodies.governance import AssetRule, Release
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


async def create_version(node: InProcessNode, output: str, *inputs: str) -> str:
    """Make an asset; answers with the id of the version."""
    sidecar = await materialize_output(
        node, await submit_step(node, build_step_request(output, *inputs)), b"made"
    )
    return decode_sidecar(b64decode(sidecar)).actuation.hex()


async def check_release(
    node: InProcessNode, version_id: str, member: str = NORTH, **options: Any
) -> ReleaseResponse:
    return await node.call_api(
        partial(NodeClient.check_release, form=ReleaseRequest(version_id, member, **options))
    )


@pytest.mark.slow
async def test_release_check_follows_current_policy(temp_dir: Path) -> None:
    releases = (Release("plain", (NORTH,), ("officer",)), Release("health", ("clinic-south.example",)))
    async with run_solo_node(temp_dir, policy=build_policy_body(releases=releases)) as node:
        versions = [await create_version(node, asset) for asset in ("plain/a", "patients")]
        response = await check_release(node, versions[0])
        assert (response.allowed, response.approvals) == (False, ["officer"])
        assert [cause.code for cause in response.causes] == ["copy_not_approved"]
        response = await check_release(node, versions[1])
        assert (response.allowed, response.withheld) == (False, ["health"])
        assert "the policy does not release data classified as health to" in response.causes[0].message
        with pytest.raises(InvalidRequestError, match="not a member"):
            await check_release(node, versions[0], "clinic-nort.example")
        with pytest.raises(NotFoundError):
            await check_release(node, "0" * 64)
    file = read_coalition_file(node.home.coalition)
    (policy,) = summarize_epoch(file, file.epochs[0])["policies"]
    assert [release["approvals"] for release in policy["releases"]] == [["officer"], []]


async def run_command(node: InProcessNode, *arguments: str) -> str:
    return (await trio.to_thread.run_sync(lambda: run_comity(*arguments, "--home", node.home.path))).output


async def assert_transition_filters(node: InProcessNode, asset: str) -> None:
    """The house holds one transition, about the asset, and it was withdrawn."""
    for filters, count in (
        (("--outcome", "revoked", "--class", "plain", "--asset", asset, "--limit", "1"), 1),
        (("--outcome", "in force"), 0),
        (("--class", "health"), 0),
        (("--asset", "plain/a"), 0),
    ):
        rows = json.loads(await run_command(node, "transition", "list", "--json", *filters))
        assert len(rows) == count, filters


async def assert_release_filters(institute: InProcessNode) -> None:
    """The institute holds two agreements, and one copy waits."""
    for filters, members in (
        (("--outcome", "waiting"), [NORTH]),
        (("--person", "person/officer"), [SOUTH]),
        (("--class", "plain", "--member", SOUTH, "--asset", "plain/*"), [SOUTH]),
        (("--class", "health"), []),
    ):
        rows = json.loads(await run_command(institute, "release", "list", "--json", *filters))
        assert [row["to"] for row in rows] == members, filters
    first = await run_command(institute, "release", "list", "--limit", "1")
    assert "2 older entries are not shown. For the next page, use --before " in first
    before = first.partition("--before ")[2].split(". ")[0]
    rest = json.loads(await run_command(institute, "release", "list", "--json", "--before", before))
    assert len(rest) == 2
    # The two versions may be of one second, and then have no certain order.
    output = await run_command(institute, "lineage", "show", "plain/b", "--limit", "1")
    assert "1 older entry is not shown. For the next page, use --before " in output
    before = output.partition("--before ")[2].split(". ")[0]
    rest = await run_command(institute, "lineage", "show", "plain/b", "--before", before)
    assets_per_page = [
        {name for name in (f"{INSTITUTE}/plain/b", f"{NORTH}/plain/a") if name in page}
        for page in (output, rest)
    ]
    assert sorted(map(len, assets_per_page)) == [1, 1]
    assert len(set.union(*assets_per_page)) == 2


async def assert_recorded_uses(institute: InProcessNode, asset: str) -> None:
    """The institute has made one asset from the clinic's, and a partner got a copy of it."""
    for arguments, expected in (
        ((f"{NORTH}/plain/a",), "node/n1 (automation)  care     plain/b  1 "),
        (
            ("plain/b",),
            f"This node has no recorded uses of {asset}.\n{SOUTH} received copies of 1 version, most recently at ",
        ),
        ((f"{NORTH}/plain/a", "--downstream"), f"plain/b  {NORTH}/plain/a  1 "),
        (("plain/b", "--downstream"), f"This node has no record of assets derived from {asset}."),
        (("plain/b", "--since", "2999-01-01"), f"This node has no recorded uses of {asset}.\n"),
    ):
        assert expected in await run_command(institute, "uses", *arguments), arguments


async def list_waiting_copies(node: InProcessNode) -> dict[str, list[tuple[str, Any]]]:
    """By step: what the copies of its results lack, as `comity waiting`, the page and the webhook list it."""
    rows = json.loads(await run_command(node, "waiting", "--json"))
    needs_by_step = {
        row["step"]: sorted((need["code"], need["parameters"]["member"]) for need in row["needs"])
        for row in rows
        if not row["intent"]
    }
    waiting_intents = await node.call_api(lambda client: client.list_waiting_intents(), "reader")
    assert [row["step"] for row in waiting_intents if not row["intent"]] == list(needs_by_step)
    for arguments in (("waiting",), ("why", "plain/b")):
        assert "comity release approve institute.example/plain/b --to " in await run_command(node, *arguments)
    return needs_by_step


async def test_copy_requires_consent_of_approvers_and_other_owners(temp_dir: Path) -> None:
    """The institute's table is made from a clinic's, so the clinic has a say over copies."""
    policy = build_policy_body(releases=(Release("plain", ("*",), (OFFICER,)),))
    node_dirs = create_coalition(temp_dir, (NORTH, SOUTH, INSTITUTE), policy=policy)
    async with run_connected_nodes(node_dirs) as nodes:
        institute = nodes[INSTITUTE]
        for member in (NORTH, INSTITUTE):
            await publish_automation_credential(nodes[member])
        await create_version(nodes[NORTH], "plain/a")
        version_id = await create_version(institute, "plain/b", f"{NORTH}/plain/a")
        asset = f"{INSTITUTE}/plain/b"

        async def list_causes(member: str) -> list[tuple[str, Any]]:
            response = await check_release(institute, version_id, member, copying=True)
            assert response.allowed is not bool(response.causes)
            return [(cause.code, cause.parameters["member"]) for cause in response.causes]

        async def wait_for_causes(member: str, expected: list[tuple[str, Any]]) -> None:
            """Ask until the clinic's word has arrived."""
            wait = PollTimer(DEADLINE_S)
            while await list_causes(member) != expected:
                await wait.pause_async()

        both_causes = [("copy_not_approved", SOUTH), ("copy_not_agreed", SOUTH)]
        assert await list_causes(SOUTH) == both_causes
        # An owner needs nobody's leave to get its own data back, but the policy's approval.
        assert await list_causes(NORTH) == [("copy_not_approved", NORTH)]
        assert await list_waiting_copies(institute) == {
            "plain/b": sorted([("copy_not_approved", NORTH), *both_causes])
        }
        # The clinic can release its say over the table, until it withdraws that.
        published = await run_command(
            nodes[NORTH], "transition", "publish", "--asset", asset, "--accept-loss"
        )
        await wait_for_causes(SOUTH, both_causes[:1])
        await run_command(
            nodes[NORTH], "transition", "withdraw", published.split()[published.split().index("Record") + 1]
        )
        await wait_for_causes(SOUTH, both_causes)
        await assert_transition_filters(nodes[NORTH], asset)
        # An agreement that is over counts for nothing.
        signing_context = create_signing_context(node_dirs[NORTH])
        clinic = signing_context.load_organization_identity(None, signing_context.read_coalition_id())
        await submit_record(
            institute, sign_asset_release_approval(clinic, asset, "*", now() - 1, now() - 100)
        )
        assert await list_causes(SOUTH) == both_causes
        key = temp_dir / "officer.pem"
        officer_options = ("--key", str(key), "--credential", await create_approver(institute, key, OFFICER))
        output = await run_command(
            institute, "release", "approve", "plain/b", "--to", SOUTH, *officer_options
        )
        assert "still missing: clinic-north.example owns part of the data" in output
        assert await list_causes(SOUTH) == [("copy_not_agreed", SOUTH)]
        await run_command(nodes[NORTH], "release", "approve", asset, "--to", "*")
        # The clinic can also find and withdraw an agreement to copies of an asset that it does not hold.
        await run_command(nodes[NORTH], "release", "approve", f"{INSTITUTE}/unknown", "--to", "*")
        assert "(asset unknown to this node)" in await run_command(nodes[NORTH], "release", "list")
        await wait_for_causes(SOUTH, [])
        listed = json.loads(await run_command(institute, "release", "list", "--json"))
        states = {row["to"]: row["state"] for row in listed}
        assert states == {"*": "approved", NORTH: "waiting", SOUTH: "approved"}
        assert await list_waiting_copies(institute) == {"plain/b": [("copy_not_approved", NORTH)]}
        await assert_release_filters(institute)
        # Everybody means everybody: the officer has approved one member only.
        assert await list_causes("*") == [("copy_not_approved", NORTH)]
        # The release is on record, once, and the clinic learns of it.
        release_record = (await check_release(institute, version_id, SOUTH, copying=True)).record
        assert release_record == (await check_release(institute, version_id, SOUTH)).record
        for node in (institute, nodes[NORTH]):
            record_view = await node.call_api(lambda client: client.get_record(release_record), "reader")
            assert record_view["body"]["claim"] == "released_to"
            assert (record_view["header"]["subject"], record_view["body"]["parameters"]) == (
                [version_id],
                {"member": SOUTH},
            )
        await assert_recorded_uses(institute, asset)
        (record,) = [word for word in output.split() if len(word) == 64]
        await run_command(institute, "release", "withdraw", record, *officer_options)
        assert await list_causes(SOUTH) == [("copy_not_approved", SOUTH)]


async def test_ineffective_release_approval_explains_why(temp_dir: Path) -> None:
    policy = build_policy_body(releases=(Release("plain", ("*",), (OFFICER,)),))
    async with run_solo_node(temp_dir, policy=policy) as node:
        await create_version(node, "plain/a")

        async def approve(*options: object, status: int) -> str:
            arguments = ("release", "approve", "plain/a", "--to", "*", *options, "--home", node.home.path)
            return (await trio.to_thread.run_sync(lambda: run_comity(*arguments, status=status))).output

        output = await approve(status=1)
        assert (
            "This record has no effect: the organization has approved, but the release requires approval from"
            f" someone in the authority class {OFFICER}" in output
        )
        for name, status in (("data-steward", 1), (OFFICER, 0)):
            key = temp_dir / f"{name}.pem"
            output = await approve(
                "--key", key, "--credential", await create_approver(node, key, name), status=status
            )
            problem = (
                f"no effect: the release requires approval from someone in the authority class {OFFICER}"
            )
            assert (problem in output) is (status == 1)


async def test_recipient_cannot_approve_its_own_release(temp_dir: Path) -> None:
    policy = build_policy_body(releases=(Release("plain", (INSTITUTE,), (OFFICER,)),))
    async with run_connected_nodes(create_coalition(temp_dir, (NORTH, INSTITUTE), policy=policy)) as nodes:
        north = nodes[NORTH]
        institute = nodes[INSTITUTE]
        await publish_automation_credential(north)
        version_id = await create_version(north, "plain/a")
        keys = {member: temp_dir / f"{member}.pem" for member in nodes}
        credentials = {
            member: await create_approver(nodes[member], keys[member], OFFICER) for member in nodes
        }

        def run_printed_fix(message: str, member: str, status: int) -> None:
            command = message.split("`")[1].replace("KEY", str(keys[member]))
            words = command.replace("CREDENTIAL", credentials[member]).split()
            run_comity(*words[1:], "--home", nodes[member].home.path, status=status)

        (cause,) = (await check_release(north, version_id, INSTITUTE)).causes
        await trio.to_thread.run_sync(run_printed_fix, cause.message, INSTITUTE, 2)
        # An earlier release of the command signs the approval anyway.
        signing = create_signing_context(institute.home)
        credential = await trio.to_thread.run_sync(signing.load_credential, credentials[INSTITUTE])
        officer = signing.load_holder_identity(keys[INSTITUTE], credential)
        await submit_record(north, credential)
        approval = sign_asset_release_approval(officer, f"{NORTH}/plain/a", INSTITUTE, now() + 600, now())
        await submit_record(north, approval)
        assert not (await check_release(north, version_id, INSTITUTE)).allowed
        rows = json.loads(await run_command(north, "release", "list", "--json"))
        assert [row["state"] for row in rows] == ["ignored", "waiting"]
        await trio.to_thread.run_sync(run_printed_fix, cause.message, NORTH, 0)
        assert (await check_release(north, version_id, INSTITUTE)).allowed


def test_doctor_lists_members_that_a_narrow_release_leaves_out(temp_dir: Path) -> None:
    policy = build_policy_body(
        assets=(AssetRule(f"{NORTH}/cards", "out/cards"), AssetRule("*/**", "out")),
        releases=(Release("out/cards", (INSTITUTE,)), Release("out", ("*",))),
    )
    home = create_coalition(temp_dir, (NORTH, SOUTH, INSTITUTE), policy=policy)[NORTH]
    (finding,) = (row for row in run_doctor(home, SystemClock(), {}) if row.about.startswith("out"))
    assert (finding.about, finding.verdict) == ("out/cards", "warning")
    assert [member for member in (NORTH, SOUTH, INSTITUTE) if member in finding.sentence] == [SOUTH]
