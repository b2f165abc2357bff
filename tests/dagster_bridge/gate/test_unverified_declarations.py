"""Tests that unverified column declarations drop no class, and that existing rows do not satisfy a filter list."""

import pickle
from pathlib import Path
from typing import Any

import dagster as dg
import duckdb
import pandas as pd
import pytest
import trio

from api_calls import run_solo_node
from comity.dagster_bridge import GovernedFilesIOManager, govern
from comity.protocol.bodies.governance import AssetRule, ColumnClass
from command_line import run_comity
from dagster_runs import get_materialization_metadata, get_step_failure, materialize_in_thread
from dbt_locations import build_dbt_definitions, use_forked_dbt, write_project
from memory_coalition import NORTH, build_policy_body

pytestmark = pytest.mark.filterwarnings("ignore::dagster.BetaWarning", "ignore::dagster.PreviewWarning")

RULES = """
@id("base") permit(principal, action, resource);
@id("stays") @mode("restrict") @reason("personal_column")
forbid(principal, action == Action::"include", resource in DataClass::"outgoing")
when { resource.column_class == "personal" };
@id("hides") @mode("restrict") @reason("personal")
@obliges("pseudonym(columns=id); without_listed(column=id, list=withdrawals)")
forbid(principal, action == Action::"materialize", resource in DataClass::"hidden");
@id("leaves") @mode("restrict") @reason("personal") @obliges("without_listed(column=id, list=withdrawals)")
forbid(principal, action == Action::"materialize", resource in DataClass::"listed");
"""
DAYS = ColumnClass("days", "plain")
POLICY = build_policy_body(
    RULES,
    assets=(
        AssetRule("*/patients", "health", (ColumnClass("name", "personal"), DAYS)),
        AssetRule("*/out/lowered", "outgoing", (ColumnClass("name", "plain"), DAYS)),
        AssetRule("*/out/**", "outgoing"),
        AssetRule("*/hidden", "hidden"),
        AssetRule("*/listed_history", "listed"),
        AssetRule("*/**", "internal"),
    ),
)
PEOPLE = pd.DataFrame({"name": ["Ada"], "days": [3]})
DECLARED = {"dagster/column_schema": dg.TableSchema([dg.TableColumn("days")])}


async def run_command(home: Path, *arguments: str) -> str:
    return (await trio.to_thread.run_sync(lambda: run_comity(*arguments, "--home", home))).output


@pytest.mark.slow
async def test_class_stops_propagating_only_when_columns_are_inspected(temp_dir: Path) -> None:
    executed_steps: list[str] = []

    def build_writing_asset(name: str, **metadata: str) -> dg.AssetsDefinition:
        @dg.asset(key=name.split("/"), deps=["patients"], metadata=DECLARED | metadata)
        def made() -> None:
            executed_steps.append(name)
            PEOPLE[["days"]].to_parquet(temp_dir / "days.parquet")

        return made

    def build_returning_asset(name: str, value: Any) -> dg.AssetsDefinition:
        return dg.asset(key=["out", name], deps=["patients"], metadata=DECLARED)(lambda: value)

    parts = [
        dg.asset(name="patients")(lambda: PEOPLE),
        *map(build_writing_asset, ("inner", "out/own", "out/lowered")),
        build_writing_asset("out/placed", **{"comity/data": str(temp_dir / "days.parquet")}),
        build_returning_asset("nothing", None),
        build_returning_asset("tuples", [("Ada", 3)]),
        build_returning_asset("table", PEOPLE),
        dg.asset(key=["out", "after"], deps=["inner"])(lambda: PEOPLE),
    ]
    async with run_solo_node(temp_dir, policy=POLICY) as node:
        home = node.home.path
        govern(dg.Definitions(assets=parts), home=home, purpose="care")
        result = await materialize_in_thread(
            parts, resources={"io_manager": dg.FilesystemIOManager(base_dir=str(temp_dir))}
        )
        assert sorted(executed_steps) == ["inner", "out/lowered", "out/placed"]
        for name in ("own", "nothing", "tuples"):
            text, _ = get_step_failure(result, f"out__{name}")
            assert "column 'name' with the class personal" in text
            assert "comity/data" in text
            assert ("The step was not started" if name == "own" else "The function has already run") in text
        for name in ("table", "after"):
            assert list(pickle.loads((temp_dir / "out" / name).read_bytes())) == ["days"]  # noqa: S301
        output = " ".join((await run_command(home, "why", "inner")).split())
        assert f"permitted outputs: execute {NORTH}/inner: columns days, name" in output
        assert "did not observe the columns" in await run_command(home, "why", "inner.name")


def build_withdrawals_asset(*ids: int) -> dg.AssetsDefinition:
    listed = pd.DataFrame({"id": pd.array(ids, "int64")})
    return dg.asset(name="withdrawals", metadata={"comity/subject": "id"}, io_manager_key="files")(
        lambda: listed
    )


class AppendingIOManager(dg.IOManager):
    def __init__(self) -> None:
        self.tables: list[pd.DataFrame] = []

    def handle_output(self, context: dg.OutputContext, obj: Any) -> None:
        self.tables.append(pd.DataFrame(obj))

    def load_input(self, context: dg.InputContext) -> Any:
        return pd.concat(self.tables, ignore_index=True)


@pytest.mark.mostly_slow(2)
@pytest.mark.parametrize("is_counted", [True, False], ids=["a frame", "a dict of lists"])
async def test_existing_rows_in_store_do_not_satisfy_latest_filter_list(
    temp_dir: Path, *, is_counted: bool
) -> None:
    parts = [
        dg.asset(name="hidden")(lambda: pd.DataFrame({"id": [1, 2]})),
        dg.asset(name="history", io_manager_key="growing")(
            lambda hidden: hidden if is_counted else hidden.to_dict("list")
        ),
        dg.asset(name="listed_history")(lambda history: history),
    ]
    async with run_solo_node(temp_dir, policy=POLICY) as node:
        home = node.home.path
        files = GovernedFilesIOManager(base=str(temp_dir / "own"), home=str(home))
        resources = {"io_manager": files, "files": files, "growing": AppendingIOManager()}

        async def run(*assets: dg.AssetsDefinition) -> Any:
            govern(dg.Definitions(assets=assets), home=home, purpose="care")
            return await materialize_in_thread(list(assets), resources=resources)

        assert (await run(build_withdrawals_asset(9))).success
        # Without a number of rows, not even the first version is known to have only new ones.
        assert (await run(*parts)).success == is_counted
        assert (await run(build_withdrawals_asset(9, 2))).success
        assert "keeps rows from earlier runs" in get_step_failure(await run(*parts), "listed_history")[0]
        assert "may contain rows from earlier runs" in await run_command(home, "lineage", "show", "history")


TABLE = "{{ config(materialized='table') }} "
FILES = {
    "seeds/wards.csv": "ward\na\n",
    "models/hidden.sql": TABLE + "select 1 as id union all select 2",
    "models/history.sql": "{{ config(materialized='incremental') }} select * from {{ ref('hidden') }}",
    "models/listed_history.sql": TABLE + "select * from {{ ref('history') }}",
}


@pytest.mark.slow
@pytest.mark.xdist_group("dbt")
async def test_existing_rows_of_dbt_model_do_not_satisfy_latest_filter_list(
    temp_dir: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    use_forked_dbt(monkeypatch)
    defs = build_dbt_definitions(write_project(tmp_path / "study", FILES))
    with duckdb.connect(tmp_path / "study/study.duckdb") as database:
        database.execute("create table history as select 'older' as id limit 0")
    async with run_solo_node(temp_dir, policy=POLICY) as node:
        home = node.home.path
        listed = build_withdrawals_asset(2)
        govern(dg.Definitions(assets=[listed]), home=home, purpose="care")
        files = GovernedFilesIOManager(base=str(temp_dir / "own"), home=str(home))
        assert (await materialize_in_thread([listed], resources={"files": files})).success
        govern(defs, home=home, purpose="care", wait_max_s=20.0)
        assert get_materialization_metadata(
            await materialize_in_thread(defs.assets, resources=defs.resources)
        ).keys() == {
            "hidden",
            "history",
            "wards",
        }
        assert "keeps rows from earlier runs" in " ".join(
            (await run_command(home, "why", "listed_history")).split()
        )
        assert "may contain rows from earlier runs" in await run_command(home, "lineage", "show", "history")
