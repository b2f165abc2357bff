"""Tests `comity adopt`, which records data that predates governance so that governed steps can read it."""

import functools
import re
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import dagster as dg
import pandas as pd
import pytest
import trio

from api_calls import run_solo_node
from comity.dagster_bridge.adoption import adopt
from comity.dagster_bridge.projects.selection import ProjectError
from comity.dagster_bridge.ungoverned_tests import ungoverned_tests
from dagster_runs import NO_COMPUTE_LOGS, get_materialization_metadata, get_step_failure
from fake_node import FakeNode, create_fake_node_directory, decide_execute, make_restrict_decider
from s3_server import run_s3_server

pytestmark = pytest.mark.filterwarnings("ignore::dagster.BetaWarning", "ignore::dagster.PreviewWarning")

ASSET_PURPOSES = (("a", "care"), ("b", "research"), ("c", "care"))
PROJECT = """
import dagster as dg
import pandas as pd
from dagster_duckdb_pandas import DuckDBPandasIOManager
from comity.dagster_bridge import GovernedFilesIOManager, govern

days = dg.DailyPartitionsDefinition("2026-01-01", end_date="2026-01-03")
external = dg.AssetSpec(["plain", "external"], metadata={{"comity/data": "{folder}/external.csv"}})
nowhere = dg.AssetSpec(["plain", "nowhere"])
source = dg.SourceAsset(["plain", "source"], io_manager_key="files")


@dg.asset(key=["plain", "a"])
def a() -> dict:
    return {{"n": 1}}


@dg.asset(key=["plain", "days"], partitions_def=days, metadata={{"partition_expr": "day"}}, io_manager_key="tables")
def visits(context) -> pd.DataFrame:
    return pd.DataFrame({{"day": [pd.Timestamp(context.partition_key)], "n": [1]}})


@dg.asset(key=["plain", "file"], io_manager_key="files")
def file() -> pd.DataFrame:
    return pd.DataFrame({{"n": [1]}})


@dg.asset
def released() -> pd.DataFrame:
    return pd.DataFrame({{"inst": [1], "time": [5]}})


@dg.asset(key=["forbidden", "x"])
def forbidden() -> int:
    return 1


@dg.asset
def pooled() -> int:
    return 1


@dg.asset(key=["plain", "never"])
def never() -> int:
    return 1


@dg.asset(
    key=["plain", "all"],
    ins={{name: dg.AssetIn(key=["plain", name]) for name in ("a", "days", "file", "source")}},
    deps=[external, nowhere],
)
def everything(a: dict, days: pd.DataFrame, file: pd.DataFrame, source: pd.DataFrame) -> int:
    return len(days)


defs = govern(
    dg.Definitions(
        assets=[external, nowhere, source, a, visits, file, released, forbidden, pooled, never, everything],
        resources={{
            "io_manager": dg.FilesystemIOManager(base_dir="{folder}/values"),
            "tables": DuckDBPandasIOManager(database="{folder}/own.duckdb"),
            "files": GovernedFilesIOManager(
                base="{folder}/files",
                home="{home}",
                exchange="s3://study/exchange",
                exchange_options={store},
                publish=["plain/file"],
            ),
        }},
    ),
    home="{home}",
    purpose="survival_study",
    wait_max_s=20.0,
)
"""


def test_adoption_matches_column_names_case_insensitively(tmp_path: Path) -> None:
    (tmp_path / "visits.csv").write_text("ID,Day\n1,2\n")
    project = tmp_path / "definitions.py"
    project.write_text(
        "import dagster as dg\n"
        f"visits = dg.AssetSpec('visits', metadata={{'comity/data': '{tmp_path}/visits.csv'}})\n"
        "defs = dg.Definitions(assets=[visits])\n"
    )
    with (
        create_fake_node_directory() as home,
        FakeNode(home, default_decision=make_restrict_decider(["id", "day"])).serve() as node,
    ):
        report = adopt({"home": str(home), "select": "visits", "file": str(project)}, lambda _: None)
    assert report["left_out"] == []
    assert [request.columns for request in node.materializations] == [["id", "day"]]


@pytest.mark.slow
def test_adoption_submits_one_step_per_purpose(tmp_path: Path) -> None:
    (tmp_path / "some.csv").write_text("n\n1\n")
    project = tmp_path / "definitions.py"
    with (
        create_fake_node_directory() as home,
        FakeNode(home, default_decision=decide_execute).serve() as node,
    ):
        asset = f"@dg.asset(metadata={{'comity/data': '{tmp_path}/some.csv', 'comity/purpose': 'P'}})\ndef N(): ...\n"
        project.write_text(
            "import dagster as dg\nfrom comity.dagster_bridge import govern\n"
            + "".join(
                asset.replace("N(", f"{name}(").replace("'P'", f"'{purpose}'")
                for name, purpose in ASSET_PURPOSES
            )
            + f"defs = govern(dg.Definitions(assets=[a, b, c]), home='{home}', purpose='audit')\n"
        )
        adopt_options = {"home": str(home), "select": "*", "file": str(project)}
        assert adopt(adopt_options, lambda _: None)["outcome"] == "execute"
    purposes = [(request.purpose, [output.asset for output in request.outputs]) for request in node.steps]
    assert purposes == [("care", ["a", "c"]), ("research", ["b"])]


def make_runner(project: Path) -> Callable[..., Awaitable[dg.ExecuteInProcessResult]]:
    """Load a project, and return a function that makes some of its assets in a thread."""
    scope: dict[str, Any] = {"__file__": str(project), "__name__": "definitions"}
    exec(compile(project.read_text(), project, "exec"), scope)  # noqa: S102  # as Dagster loads it
    job = scope["defs"].resolve_implicit_global_asset_job_def()

    def run(*names: str, partition: str | None = None) -> dg.ExecuteInProcessResult:
        keys = [dg.AssetKey(name.split("/")) for name in names]
        with dg.DagsterInstance.get() as instance:
            return job.execute_in_process(
                asset_selection=keys, partition_key=partition, raise_on_error=False, instance=instance
            )

    return lambda *names, **options: trio.to_thread.run_sync(functools.partial(run, *names, **options))


@pytest.mark.slow
async def test_adopted_data_enters_lineage_and_is_readable(
    temp_dir: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("DAGSTER_HOME", str(tmp_path))
    (tmp_path / "dagster.yaml").write_text(NO_COMPUTE_LOGS)
    (tmp_path / "external.csv").write_text("n\n1\n")
    (tmp_path / "files" / "plain").mkdir(parents=True)
    for name in ("file", "source"):
        pd.DataFrame({"n": [1]}).to_parquet(tmp_path / "files" / "plain" / f"{name}.parquet")
    with run_s3_server() as store:
        # The store is gone when data are adopted: adoption copies nothing, and asks no store.
        options = dict(store)
    async with run_solo_node(temp_dir) as node:
        home = str(node.home.path)
        project = tmp_path / "definitions.py"
        project.write_text(PROJECT.format(folder=tmp_path, home=home, store=options))
        run = make_runner(project)

        with ungoverned_tests():
            assert (await run("plain/a", "released", "pooled", "forbidden/x")).success
            for day in ("2026-01-01", "2026-01-02"):
                assert (await run("plain/days", partition=day)).success
        adopt_options = {"home": home, "select": "*", "file": str(project)}
        run_adoption = functools.partial(
            trio.to_thread.run_sync, functools.partial(adopt, say=lambda _: None)
        )
        report = await run_adoption(adopt_options)
        assert {entry["asset"]: (entry["partitions"], entry["content"]) for entry in report["adopted"]} == {
            "plain/a": (1, "bound"),
            "plain/days": (2, "bound"),
            "plain/external": (1, "bound"),
            "plain/file": (1, "bound"),
            "plain/nowhere": (1, "not bound"),
            "plain/source": (1, "bound"),
        }
        lineage = await node.call_api(lambda client: client.get_lineage("plain/file"), "reader")
        assert lineage["actuations"][0]["adopted"]
        left_out = {entry["asset"]: entry["why"] for entry in report["left_out"]}
        assert list(left_out) == ["plain/all", "plain/never", "forbidden/x", "pooled", "released"]
        assert "column 'inst', which the permit does not allow" in left_out["released"]
        # Each asset has its own reason, also if nothing of a statement is permitted.
        selected_options = adopt_options | {"select": "key:forbidden/x or key:pooled", "wait_s": 1.0}
        for reasons in (
            left_out,
            {e["asset"]: e["why"] for e in (await run_adoption(selected_options))["left_out"]},
        ):
            assert ["forbidden" in reasons[name] for name in ("forbidden/x", "pooled")] == [True, False]
            assert ["approv" in reasons[name] for name in ("forbidden/x", "pooled")] == [False, True]
        with pytest.raises(ProjectError, match="'days or file' is not a valid asset selection"):
            adopt(adopt_options | {"select": "plain/a, days or file"}, lambda _: None)
        second_report = await trio.to_thread.run_sync(adopt, adopt_options, lambda _: None)
        assert (second_report["adopted"], second_report["known"]) == ([], 7)
        result = await run("plain/all")
        assert result.success, get_step_failure(result, "plain__all")
        metadata = get_materialization_metadata(result)["plain/all"]
        assert len(metadata["comity/inputs"]) == 6
        assert metadata["comity/inputs_not_bound"] == ["plain/nowhere"]
        (tmp_path / "external.csv").write_text("n\n2\n")
        result = await run("plain/all")
        assert re.search(r"plain/external \(.+\) was rejected", get_step_failure(result, "plain__all")[0])
        # Adopted again, a changed source is what it is now, and data whose place is named since are bound.
        replacement = f'"nowhere"], metadata={{"comity/data": "{tmp_path}/external.csv"}})'
        project.write_text(project.read_text().replace('"nowhere"])', replacement))
        later = await trio.to_thread.run_sync(adopt, adopt_options, lambda _: None)
        assert {entry["asset"]: entry["content"] for entry in later["adopted"]} == {
            "plain/external": "bound",
            "plain/nowhere": "bound",
        }
