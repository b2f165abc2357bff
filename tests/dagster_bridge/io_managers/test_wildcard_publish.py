"""Tests that the run log and `comity doctor` report assets that a wildcard in `publish` shares with partners."""

from __future__ import annotations

import re
import shutil
from pathlib import Path
from typing import Any

import dagster as dg
import pandas as pd
import pytest
import trio

from api_calls import run_solo_node
from comity.dagster_bridge import GovernedFilesIOManager, govern
from comity.node.client.governance_schemas import ReleaseRequest, ReleaseResponse
from comity.node.client.step_schemas import PublicationRequest
from comity.node.clock import SystemClock
from comity.node.maintenance.doctor import run_doctor
from comity.node.node_dir.node_directory import NodeDirectory
from dagster_runs import get_materialization_metadata, materialize, materialize_in_thread
from fake_node import FakeNode, ScriptedApiError, decide_execute
from memory_coalition import COLUMNS, NORTH

pytestmark = pytest.mark.slow


def build_table() -> pd.DataFrame:
    return pd.DataFrame({name: [1] * 5 for name in COLUMNS})


def build_patients_asset() -> dg.AssetsDefinition:
    """A new asset that nothing governs yet."""

    @dg.asset(name="patients")
    def made() -> pd.DataFrame:
        return build_table()

    return made


def build_visits_asset() -> dg.AssetsDefinition:
    @dg.asset(key=["plain", "visits"], partitions_def=dg.StaticPartitionsDefinition(["a", "b"]))
    def made() -> pd.DataFrame:
        return build_table()

    return made


def build_resources(directory: Path, *publish: str) -> dict[str, Any]:
    locations = {"base": str(directory / "own"), "exchange": str(directory / "exchange")}
    return {"io_manager": GovernedFilesIOManager(publish=list(publish), **locations)}


def list_warnings(instance: dg.DagsterInstance, run: str) -> list[str]:
    return [
        entry.user_message for entry in instance.all_logs(run) if "Partners can read" in entry.user_message
    ]


def read_doctor_warnings(home: Path) -> dict[str, str]:
    """What the doctor warns of, by asset."""
    findings = [
        finding
        for finding in run_doctor(NodeDirectory(home), SystemClock(), {})
        if finding.check == "published"
    ]
    return {finding.about: finding.sentence for finding in findings if finding.verdict == "warning"}


class Pipeline:
    """One asset under a real node, with a run log that can be read."""

    def __init__(
        self, directory: Path, home: Path, asset: dg.AssetsDefinition, instance: dg.DagsterInstance
    ) -> None:
        govern(dg.Definitions(assets=[asset]), home=home, purpose="care", wait_max_s=20.0)
        self.directory = directory
        self.home = home
        self.asset = asset
        self.instance = instance

    async def run(self, *publish: str, partition: str | None = None) -> tuple[list[str], dict[str, Any]]:
        """Materialize it. Returns the warnings of the run, and the metadata."""
        options: dict[str, Any] = {
            "resources": build_resources(self.directory, *publish),
            "instance": self.instance,
        }
        result = await materialize_in_thread(
            [self.asset], partition_key=partition, raise_on_error=True, **options
        )
        (metadata,) = get_materialization_metadata(result).values()
        return list_warnings(self.instance, result.run_id), metadata

    async def read_findings(self) -> dict[str, str]:
        return await trio.to_thread.run_sync(read_doctor_warnings, self.home)


@pytest.mark.filterwarnings("ignore::dagster.BetaWarning")
async def test_asset_published_by_wildcard_is_reported_with_data_class(temp_dir: Path) -> None:
    async with run_solo_node(temp_dir) as node:
        with dg.DagsterInstance.ephemeral() as instance:
            pipeline = Pipeline(temp_dir, node.home.path, build_patients_asset(), instance)
            (warning,), metadata = await pipeline.run("*")
            name = f"{NORTH}/patients"
            assert (
                f"Partners can read {name} (data class: health), because it matches the wildcard '*'"
                in warning
            )
            assert metadata["comity/published_by_wildcard"] == "*"
            assert metadata["comity/published_data_classes"] == ["health"]
            findings = await pipeline.read_findings()
            assert list(findings) == [name]
            assert re.match(r"Partners can read .+ \(data class health\)", findings[name])
            # A name in the list is somebody's choice.
            warnings, metadata = await pipeline.run("*", "patients")
            assert (warnings, "comity/published_by_wildcard" in metadata) == ([], False)
            assert await pipeline.read_findings() == {}
            # Of partitions, the asset is named once, as long as a copy is there.
            pipeline = Pipeline(temp_dir, node.home.path, build_visits_asset(), instance)
            for key in ("a", "b"):
                assert len((await pipeline.run("other/*", "plain/**", partition=key))[0]) == 1
            assert (await pipeline.run(partition="a"))[0] == []
            assert list(await pipeline.read_findings()) == [f"{NORTH}/plain/visits"]
            shutil.rmtree(temp_dir / "exchange" / NORTH / "plain" / "visits")
            assert await pipeline.read_findings() == {}


def test_run_succeeds_when_node_rejects_publication_report(node: FakeNode, tmp_path: Path) -> None:
    def raise_not_found(request: Any) -> Any:
        raise ScriptedApiError(404, "not_found", "Not Found")

    node.default_decision = decide_execute
    node._publish = raise_not_found
    result = materialize(node, build_patients_asset(), resources=build_resources(tmp_path, "*"))
    assert result.success
    assert (tmp_path / "exchange" / NORTH / "patients.parquet").exists()
    assert get_materialization_metadata(result)["patients"]["comity/published_by_wildcard"] == "*"


def test_copy_is_postponed_to_next_read_when_release_request_fails(
    node: FakeNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def raise_busy(request: ReleaseRequest) -> ReleaseResponse:
        raise ScriptedApiError(503, "busy")

    monkeypatch.setenv("COMITY_HOME", str(node.home))
    node.set_governed_patterns("*")
    decided = node.releases
    node.default_decision = decide_execute
    node.releases = raise_busy
    asset = build_patients_asset()
    resources = build_resources(tmp_path, "patients")

    @dg.asset
    def report(patients: pd.DataFrame) -> pd.DataFrame:
        return patients

    result = materialize(node, asset, resources=resources)
    assert result.success
    (cause,) = get_materialization_metadata(result)["patients"]["comity/not_copied"]
    assert cause["code"] == "copy_undecided"
    assert not (tmp_path / "exchange").exists()
    node.releases = decided
    assert materialize(node, asset, report, select=["report"], resources=resources).success
    assert (tmp_path / "exchange" / NORTH / "patients.parquet").exists()


def test_copy_completed_by_reader_is_reported_to_node(
    node: FakeNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its writer ended between the record and the copy."""
    monkeypatch.setenv("COMITY_HOME", str(node.home))
    node.set_governed_patterns("*")
    node.default_decision = decide_execute
    asset = build_patients_asset()
    resources = build_resources(tmp_path, "*")

    @dg.asset
    def report(patients: pd.DataFrame) -> pd.DataFrame:
        return patients

    assert materialize(node, asset, resources=resources).success
    shared = tmp_path / "exchange" / NORTH / "patients.parquet.comity"
    shared.write_bytes(b"of the version before")
    before = len(node.list_requests("/v1/publications", PublicationRequest))
    assert materialize(node, asset, report, select=["report"], resources=resources).success
    publication = node.list_requests("/v1/publications", PublicationRequest)[before]
    assert (publication.wildcard, publication.copy) == ("*", str(shared.with_suffix("")))
