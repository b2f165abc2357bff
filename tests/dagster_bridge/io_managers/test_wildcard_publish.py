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


def table() -> pd.DataFrame:
    return pd.DataFrame({name: [1] * 5 for name in COLUMNS})


def patients() -> dg.AssetsDefinition:
    """A new asset that nothing governs yet."""

    @dg.asset(name="patients")
    def made() -> pd.DataFrame:
        return table()

    return made


def visits() -> dg.AssetsDefinition:
    @dg.asset(key=["plain", "visits"], partitions_def=dg.StaticPartitionsDefinition(["a", "b"]))
    def made() -> pd.DataFrame:
        return table()

    return made


def manager(place: Path, *publish: str) -> dict[str, Any]:
    own = {"base": str(place / "own"), "exchange": str(place / "exchange")}
    return {"io_manager": GovernedFilesIOManager(publish=list(publish), **own)}


def warnings_of(instance: dg.DagsterInstance, run: str) -> list[str]:
    return [each.user_message for each in instance.all_logs(run) if "Partners can read" in each.user_message]


def found_by_doctor(home: Path) -> dict[str, str]:
    """What the doctor warns of, by asset."""
    found = [each for each in run_doctor(NodeDirectory(home), SystemClock(), {}) if each.check == "published"]
    return {each.about: each.sentence for each in found if each.verdict == "warning"}


class Pipeline:
    """One asset under a real node, with a run log that can be read."""

    def __init__(
        self, place: Path, home: Path, asset: dg.AssetsDefinition, instance: dg.DagsterInstance
    ) -> None:
        govern(dg.Definitions(assets=[asset]), home=home, purpose="care", wait_max_s=20.0)
        self.place = place
        self.home = home
        self.asset = asset
        self.instance = instance

    async def run(self, *publish: str, partition: str | None = None) -> tuple[list[str], dict[str, Any]]:
        """Materialize it. Returns the warnings of the run, and the metadata."""
        given: dict[str, Any] = {"resources": manager(self.place, *publish), "instance": self.instance}
        result = await materialize_in_thread(
            [self.asset], partition_key=partition, raise_on_error=True, **given
        )
        (metadata,) = get_materialization_metadata(result).values()
        return warnings_of(self.instance, result.run_id), metadata

    async def found(self) -> dict[str, str]:
        return await trio.to_thread.run_sync(found_by_doctor, self.home)


@pytest.mark.filterwarnings("ignore::dagster.BetaWarning")
async def test_asset_published_by_wildcard_is_reported_with_data_class(place: Path) -> None:
    async with run_solo_node(place) as house:
        with dg.DagsterInstance.ephemeral() as instance:
            pipeline = Pipeline(place, house.home.path, patients(), instance)
            (said,), made = await pipeline.run("*")
            name = f"{NORTH}/patients"
            assert (
                f"Partners can read {name} (data class: health), because it matches the wildcard '*'" in said
            )
            assert made["comity/published_by_wildcard"] == "*"
            assert made["comity/published_data_classes"] == ["health"]
            found = await pipeline.found()
            assert list(found) == [name]
            assert re.match(r"Partners can read .+ \(data class health\)", found[name])
            # A name in the list is somebody's choice.
            warned, made = await pipeline.run("*", "patients")
            assert (warned, "comity/published_by_wildcard" in made) == ([], False)
            assert await pipeline.found() == {}
            # Of partitions, the asset is named once, as long as a copy is there.
            pipeline = Pipeline(place, house.home.path, visits(), instance)
            for key in ("a", "b"):
                assert len((await pipeline.run("other/*", "plain/**", partition=key))[0]) == 1
            assert (await pipeline.run(partition="a"))[0] == []
            assert list(await pipeline.found()) == [f"{NORTH}/plain/visits"]
            shutil.rmtree(place / "exchange" / NORTH / "plain" / "visits")
            assert await pipeline.found() == {}


def test_run_succeeds_when_node_lacks_publication_endpoints(node: FakeNode, tmp_path: Path) -> None:
    """An older one, say. The run says it all the same."""

    def unknown(form: Any) -> Any:
        raise ScriptedApiError(404, "not_found", "Not Found")

    node.otherwise = decide_execute
    node._publish = unknown
    node.releases = unknown
    result = materialize(node, patients(), resources=manager(tmp_path, "*"))
    assert result.success
    assert (tmp_path / "exchange" / NORTH / "patients.parquet").exists()
    assert get_materialization_metadata(result)["patients"]["comity/published_by_wildcard"] == "*"


def test_copy_is_postponed_to_next_read_when_release_request_fails(
    node: FakeNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def busy(form: ReleaseRequest) -> ReleaseResponse:
        raise ScriptedApiError(503, "busy")

    monkeypatch.setenv("COMITY_HOME", str(node.home))
    node.set_governed_patterns("*")
    decided = node.releases
    node.otherwise = decide_execute
    node.releases = busy
    made = patients()
    resources = manager(tmp_path, "patients")

    @dg.asset
    def report(patients: pd.DataFrame) -> pd.DataFrame:
        return patients

    result = materialize(node, made, resources=resources)
    assert result.success
    (cause,) = get_materialization_metadata(result)["patients"]["comity/not_copied"]
    assert cause["code"] == "copy_undecided"
    assert not (tmp_path / "exchange").exists()
    node.releases = decided
    assert materialize(node, made, report, select=["report"], resources=resources).success
    assert (tmp_path / "exchange" / NORTH / "patients.parquet").exists()


def test_copy_completed_by_reader_is_reported_to_node(
    node: FakeNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its writer ended between the record and the copy."""
    monkeypatch.setenv("COMITY_HOME", str(node.home))
    node.set_governed_patterns("*")
    node.otherwise = decide_execute
    made = patients()
    resources = manager(tmp_path, "*")

    @dg.asset
    def report(patients: pd.DataFrame) -> pd.DataFrame:
        return patients

    assert materialize(node, made, resources=resources).success
    shared = tmp_path / "exchange" / NORTH / "patients.parquet.comity"
    shared.write_bytes(b"of the version before")
    before = len(node.list_requests("/v1/publications", PublicationRequest))
    assert materialize(node, made, report, select=["report"], resources=resources).success
    told = node.list_requests("/v1/publications", PublicationRequest)[before]
    assert (told.wildcard, told.copy) == ("*", str(shared.with_suffix("")))
