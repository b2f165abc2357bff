"""Tests that partners get a copy only once it is released, and that the writer's own version is always written."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import Any

import dagster as dg
import msgspec
import pandas as pd
import pytest
import trio

from api_calls import create_approver, publish_automation_credential
from comity.dagster_bridge import GovernedFilesIOManager, govern
from comity.dagster_bridge.gate.failures import WriteRefused
from comity.node.client import NodeClient
from comity.node.client.node_errors import parse_error_response
from comity.node.client.problems import ErrorResponse
from comity.protocol.bodies.governance import Release
from comity.steps.storage.disk.asset_folder import AssetFolder
from comity.steps.storage.exchange.partner_copies import PartnerCopies
from comity.steps.storage.exchange.settings import parse_shared_locations
from command_line import run_comity
from dagster_runs import get_materialization_metadata
from in_process_nodes import InProcessNode, create_coalition, run_connected_nodes
from memory_coalition import COLUMNS, INSTITUTE, NORTH, SOUTH, build_policy_body

pytestmark = pytest.mark.filterwarnings("ignore::dagster.BetaWarning")


@dg.asset(key=["plain", "table"])
def table() -> pd.DataFrame:
    return pd.DataFrame({name: [1] * 5 for name in COLUMNS})


@dg.asset(key=["plain", "next"], ins={"read": dg.AssetIn(["plain", "table"])})
def reading(read: pd.DataFrame) -> pd.DataFrame:
    return read


class Clinic:
    """Two assets of one member, under a real node."""

    def __init__(
        self, directory: Path, node: InProcessNode, instance: dg.DagsterInstance, exchange: Any
    ) -> None:
        govern(dg.Definitions(assets=[table, reading]), home=node.home.path, purpose="care", wait_max_s=20.0)
        self.node = node
        self.instance = instance
        self.directory = directory
        self.shares(exchange)

    def shares(self, exchange: Any) -> None:
        self.manager = GovernedFilesIOManager(
            base=str(self.directory / "own"),
            exchange=exchange,
            publish=["plain/table"],
            home=str(self.node.home.path),
        )

    async def run(self, *made: dg.AssetsDefinition) -> tuple[dict[str, Any], list[str]]:
        """Materialize assets. Returns the metadata of the last one, and what the run's log says of copies."""
        call = partial(
            dg.materialize,
            [table, reading],
            selection=list(made),
            resources={"io_manager": self.manager},
            instance=self.instance,
        )
        result = await trio.to_thread.run_sync(call)
        assert result.success
        logs = [entry.user_message for entry in self.instance.all_logs(result.run_id)]
        return list(get_materialization_metadata(result).values())[-1], [
            line for line in logs if "not copied to some or all partners" in line
        ]

    async def why(self) -> list[str]:
        explanation = await self.node.call_api(lambda client: client.get_explanation("plain/table"), "reader")
        return [refusal["message"] for refusal in explanation["refused"]]


@pytest.mark.parametrize("who", ["a node without the route", "a proxy", "a node without the version"])
def test_404_never_allows_a_copy(tmp_path: Path, who: str) -> None:
    not_found_error = ErrorResponse("not_found", "no version 5757 of this organization is held here")
    response_bodies = {
        "a node without the route": msgspec.json.encode(ErrorResponse("not_found", "Not Found")),
        "a proxy": b"<html><title>404 Not Found</title></html>",
        "a node without the version": msgspec.json.encode(not_found_error),
    }

    class StubNodeClient(NodeClient):
        def _post(self, *_: Any, **__: Any) -> Any:
            raise parse_error_response(404, response_bodies[who])

    stored_file = tmp_path / "own" / "table.parquet"
    AssetFolder(stored_file.parent, shared=False).write(stored_file, b"rows")
    copies = PartnerCopies(
        f"{NORTH}/table",
        "table",
        "copy",
        "copy",
        stored_file,
        parse_shared_locations(str(tmp_path / "shared")),
    )
    copied = copies.write_copies(StubNodeClient(tmp_path / "node.sock", "token"), "57" * 32, b"rows", b"")
    assert not (tmp_path / "shared").exists()
    assert [cause.code for cause in copied.refusal_causes] == ["copy_undecided"]
    # It is due: the next run that reads it asks again.
    assert copies.needs_copying(b"", recovered=False)


@pytest.mark.slow
async def test_refused_release_skips_copy_but_writes_own_version(temp_dir: Path) -> None:
    """South may have the data at once, the institute when its people have agreed, and so may a shared folder."""
    releases = (Release("plain", (SOUTH,)), Release("plain", (INSTITUTE,), ("data-protection-officer",)))
    node_dirs = create_coalition(
        temp_dir, (NORTH, SOUTH, INSTITUTE), policy=build_policy_body(releases=releases)
    )
    file = Path(NORTH, "plain", "table.parquet")
    exchanges = {SOUTH: str(temp_dir / "south"), INSTITUTE: str(temp_dir / "institute")}
    async with run_connected_nodes(node_dirs) as nodes:
        await publish_automation_credential(nodes[NORTH])
        with dg.DagsterInstance.ephemeral() as instance:
            clinic = Clinic(temp_dir, nodes[NORTH], instance, exchanges)
            metadata, logs = await clinic.run(table)
            assert (temp_dir / "own" / "plain" / "table.parquet").exists()
            assert [(temp_dir / name / file).exists() for name in ("south", "institute")] == [True, False]
            (cause,) = metadata["comity/not_copied"]
            assert (cause["code"], cause["parameters"]["member"]) == ("copy_not_approved", INSTITUTE)
            assert f"comity release approve {NORTH}/plain/table --to {INSTITUTE}" in logs[0]
            assert logs[0].endswith((await clinic.why())[0])
            # In a folder for all, everybody needs the release, so South gets nothing there either.
            clinic.shares(str(temp_dir / "all"))
            await clinic.run(table)
            assert not (temp_dir / "all").exists()
            # A read makes the copy as soon as it is released, and not before.
            await clinic.run(reading)
            assert not (temp_dir / "all").exists()
            officer_credential = await create_approver(
                nodes[NORTH], temp_dir / "officer.pem", "data-protection-officer"
            )
            key = (
                "--key",
                temp_dir / "officer.pem",
                "--credential",
                officer_credential,
                "--home",
                node_dirs[NORTH].path,
            )
            approve = partial(
                run_comity, "release", "approve", f"{NORTH}/plain/table", "--to", INSTITUTE, *key
            )
            await trio.to_thread.run_sync(approve)
            await clinic.run(reading)
            assert (temp_dir / "all" / file).read_bytes() == (
                temp_dir / "own" / "plain" / "table.parquet"
            ).read_bytes()
            assert await clinic.why() == []
            # A location that refuses the copy does not undo the own version, and the message says so.
            (temp_dir / "file").touch()
            clinic.shares(str(temp_dir / "file"))
            with pytest.raises(
                WriteRefused, match="plain/table was materialized, but has not been copied to partners yet: "
            ):
                await clinic.run(table)
