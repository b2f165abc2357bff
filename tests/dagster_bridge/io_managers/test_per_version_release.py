"""Tests releases with `each_version`, where a version is retained until it is approved and is sent only as approved."""

from __future__ import annotations

import json
import re
from functools import partial
from pathlib import Path
from typing import Any

import dagster as dg
import pandas as pd
import pytest
import trio

from api_calls import create_approver, publish_automation_credential, submit_record
from comity.attestation.state_machines.releases import (
    sign_asset_release_approval,
    sign_version_release_approval,
)
from comity.dagster_bridge import GovernedFilesIOManager, StepRefused, govern
from comity.node.client import CodedReason, NodeClient, ReleaseRequest, VerificationRequest
from comity.node.maintenance.pruning_plan import execute_pruning_plan, open_store, plan_pruning
from comity.node.signing.context import now
from comity.protocol.bodies.governance import Release
from comity.protocol.serialization.body_decoding import decode_body
from command_line import run_comity
from in_process_nodes import InProcessNode, create_coalition, create_signing_context, run_connected_nodes
from memory_coalition import NORTH, SOUTH, build_policy_body
from waiting import PollTimer

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore::dagster.BetaWarning")]

OFFICER = "data-protection-officer"
ASSET = f"{NORTH}/pooled"
POLICY = build_policy_body(
    """@id("base") permit(principal, action, resource);
    @id("withdrawn") @mode("restrict") @reason("consent")
    @obliges("without_listed(column=pid, list=plain/withdrawn)")
    forbid(principal, action == Action::"materialize", resource in DataClass::"pooled");""",
    releases=(Release("pooled", ("*",), (OFFICER,), each_version=True, critical=("each_version",)),),
)


class Project:
    """A member's project. North makes `pooled` with a number in it, and South reads that number."""

    def __init__(self, directory: Path, node: InProcessNode, member: str, manager: object = None) -> None:
        self.node = node
        self.directory = directory
        self.number = 0
        self.listed = ["p9"]

        @dg.asset(key=["plain", "withdrawn"], metadata={"comity/subject": "pid"})
        def withdrawn() -> pd.DataFrame:
            return pd.DataFrame({"pid": self.listed})

        @dg.op
        def count() -> int:
            self.number += 1
            return self.number

        @dg.op
        def rows(number: int) -> pd.DataFrame:
            return pd.DataFrame({"pid": ["p1", "p2"], "number": number})

        @dg.graph_asset
        def pooled() -> pd.DataFrame:
            return rows(count())

        @dg.asset(key=["plain", "read"], ins={"copy": dg.AssetIn([NORTH, "pooled"])})
        def read(copy: pd.DataFrame) -> pd.DataFrame:
            self.number = int(copy["number"][0])
            return copy

        partners = [read, dg.AssetSpec([NORTH, "pooled"], metadata={"comity/asset": ASSET})]
        self.assets = [withdrawn, pooled] if member == NORTH else partners
        self.manager = manager or GovernedFilesIOManager(
            base=str(directory / member), exchange=str(directory / "shared"), publish=["pooled"], versions=0
        )
        self.defs = self.governed(self.assets)

    def governed(self, assets: Any) -> dg.Definitions:
        defs = dg.Definitions(assets=assets, resources={"io_manager": self.manager})
        return govern(defs, home=self.node.home.path, purpose="care", wait_max_s=20.0)

    async def materialize(self, asset: str = "pooled") -> int:
        call = partial(dg.materialize, self.assets, selection=asset, resources={"io_manager": self.manager})
        await trio.to_thread.run_sync(call)
        return self.number

    async def reads(self, generation: int) -> int:
        """The number that a step reads, once the node has learnt that this version was copied."""
        waiting = PollTimer(60)
        while [
            partner_asset.generation
            for partner_asset in await self.node.call_api(NodeClient.list_partner_assets)
            if partner_asset.asset == ASSET
        ] != [generation]:
            await waiting.pause_async()
        return await self.materialize("plain/read")

    async def copied(self) -> int | None:
        """Let the sensor look. Returns the number that partners can read then."""
        (sensor,) = self.defs.sensors or ()
        await trio.to_thread.run_sync(sensor, dg.build_sensor_context())
        copy = self.directory / "shared" / f"{ASSET}.parquet"
        return int(pd.read_parquet(copy)["number"][0]) if copy.exists() else None

    def kept(self) -> list[int]:
        files = (self.directory / NORTH / ".results" / "pooled.parquet").glob("?" * 64)
        return sorted(int(pd.read_parquet(file)["number"][0]) for file in files)

    async def run(self, *arguments: object, status: int = 0) -> str:
        call = partial(run_comity, *arguments, "--home", self.node.home.path, status=status)
        result = await trio.to_thread.run_sync(call)
        # The nodes in this process log to the same output.
        return re.sub(r"(?m)^[0-9-]+ [0-9:]+ \[.*\n?", "", result.output + result.errors)

    async def list_versions(self) -> dict[int, Any]:
        rows = json.loads(await self.run("release", "list", "--json"))
        return {row["generation"]: row for row in rows if "version" in row}


async def assert_other_approvals_are_ignored(
    north: Project, south: InProcessNode, key: Path, credential_id: str
) -> None:
    """Neither an approval of all versions, nor one of other bytes, nor a partner's officer lets a version out."""
    row = (await north.list_versions())[1]
    until = now() + 600
    version = bytes.fromhex(row["version"])
    digest = bytes.fromhex(row["digest"])
    partner_credential = await create_approver(south, key.with_name("theirs.pem"), OFFICER)
    north_context = create_signing_context(north.node.home)
    other = create_signing_context(south.home)
    credentials = await trio.to_thread.run_sync(
        lambda: (north_context.load_credential(credential_id), other.load_credential(partner_credential))
    )
    officer = north_context.load_holder_identity(key, credentials[0])
    partner_officer = other.load_holder_identity(key.with_name("theirs.pem"), credentials[1])
    await submit_record(north.node, sign_asset_release_approval(officer, ASSET, "*", until, now()))
    await submit_record(
        north.node, sign_version_release_approval(officer, version, bytes(32), "*", until, now())
    )
    await submit_record(
        south, signed := sign_version_release_approval(partner_officer, version, digest, "*", until, now())
    )
    waiting = PollTimer(60)
    while not await north.node.call_api(
        lambda client: client.find_records_by_prefix(signed.id.hex()), "reader"
    ):
        await waiting.pause_async()
    assert await north.copied() is None


async def assert_list_change_invalidates_approval(north: Project, approve) -> None:
    # The same list again changes nothing. A withdrawal of consent outdates the approved version.
    await north.materialize("plain/withdrawn")
    await approve("--yes")
    north.listed = ["p2"]
    await north.materialize("plain/withdrawn")
    assert (await north.copied(), north.kept()) == (2, [2])
    result = await north.run("release", "list")
    assert "not stored on this node" not in result
    assert (
        "the list plain/withdrawn has changed since the permit for pooled was issued. Materialize" in result
    )


async def test_version_is_retained_and_released_only_after_approval(temp_dir: Path) -> None:
    node_dirs = create_coalition(temp_dir, (NORTH, SOUTH), policy=POLICY)
    key = temp_dir / "officer.pem"
    async with run_connected_nodes(node_dirs) as nodes:
        for node in nodes.values():
            await publish_automation_credential(node)
        north = Project(temp_dir, nodes[NORTH], NORTH)
        credential_id = await create_approver(nodes[NORTH], key, OFFICER)
        await north.materialize("plain/withdrawn")
        assert [await north.materialize() for _ in range(4)] == north.kept() == [1, 2, 3, 4]
        await assert_other_approvals_are_ignored(north, nodes[SOUTH], key, credential_id)
        with pytest.raises(StepRefused, match="cannot hold pooled for approval in this store"):
            await (other := Project(temp_dir, nodes[NORTH], NORTH, dg.InMemoryIOManager())).materialize()
        assert other.number == 0
    with open_store(node_dirs[NORTH].store) as store:
        execute_pruning_plan(store, plan_pruning(store, now() + 1), lambda _: None)
    async with run_connected_nodes(node_dirs) as nodes:
        north.node, south = nodes[NORTH], Project(temp_dir, nodes[SOUTH], SOUTH)
        rows = await north.list_versions()
        officer = ("--key", key, "--credential", credential_id)
        approve = partial(north.run, "release", "approve", "pooled", *officer)
        assert "add --yes" in await approve(status=2)
        # An approval that is withdrawn in time lets nothing out.
        record = json.loads(await approve("--yes", "--json"))["record"]
        assert "comity_copies sensor copies it" in await north.run("why", "pooled")
        approved = (await north.list_versions())[4]
        assert 6 * 86_400 < approved["until"] - now() <= 7 * 86_400
        await north.run("release", "withdraw", record, *officer)
        record = json.loads(await approve("--version", rows[2]["version"][:8], "--json"))["record"]
        assert (await north.copied(), north.kept(), await south.reads(2)) == (2, [2, 3, 4], 2)
        release_response = await north.node.call_api(
            lambda client: client.check_release(ReleaseRequest(rows[2]["version"], "*"))
        )
        copy = await trio.to_thread.run_sync(
            create_signing_context(node_dirs[NORTH]).load_record, release_response.record
        )
        assert decode_body(copy).parameters == {"member": "*", "approval_1": record}
        assert "generation 2, approved by person/" in await north.run("uses", "pooled")
        older_response = await north.node.call_api(
            lambda client: client.check_release(ReleaseRequest(rows[1]["version"], "*"))
        )
        assert "a newer version was already copied" in older_response.causes[0].message

        await north.run("release", "decline", "pooled", "--reason", "too few", "--yes", *officer)
        assert "declined it: " in await north.run("why", "pooled")
        await assert_list_change_invalidates_approval(north, approve)

        await north.materialize()
        await approve("--yes")
        failed = VerificationRequest("pooled", "failed", checks=[CodedReason("row_count_wrong")])
        await north.node.call_api(lambda client: client.publish_verification(failed), "operator")
        assert (await north.copied(), north.kept()) == (2, [2])
        await north.materialize()
        await approve("--yes")
        assert (await north.copied(), north.kept(), await south.reads(6)) == (6, [6], 6)
        await north.materialize()
        await approve("--yes")
        await north.run("audit-mode", "start", "plain/withdrawn")
        assert await north.copied() == 6
        await north.run("audit-mode", "end", "plain/withdrawn")
        assert "the list plain/withdrawn may have changed without a record" in await north.run(
            "release", "list"
        )
        await north.materialize("plain/withdrawn")
        await north.materialize()
        await approve("--yes")
        await north.run("owner-policy", "publish", "--consent", "*=live")
        assert (await north.copied(), north.kept()) == (6, [6])
        assert f"{NORTH} has changed its owner policy" in await north.run("why", "pooled")
        merged = dg.Definitions.merge(north.defs, north.governed([]))
        assert [sensor.name for sensor in merged.get_repository_def().sensor_defs] == ["comity_copies"]
