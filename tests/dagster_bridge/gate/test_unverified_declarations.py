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


async def typed(home: Path, *words: str) -> str:
    return (await trio.to_thread.run_sync(lambda: run_comity(*words, "--home", home))).output


@pytest.mark.slow
async def test_class_stops_propagating_only_when_columns_are_inspected(place: Path) -> None:
    ran: list[str] = []

    def writing(name: str, **metadata: str) -> dg.AssetsDefinition:
        @dg.asset(key=name.split("/"), deps=["patients"], metadata=DECLARED | metadata)
        def made() -> None:
            ran.append(name)
            PEOPLE[["days"]].to_parquet(place / "days.parquet")

        return made

    def giving(name: str, value: Any) -> dg.AssetsDefinition:
        return dg.asset(key=["out", name], deps=["patients"], metadata=DECLARED)(lambda: value)

    parts = [
        dg.asset(name="patients")(lambda: PEOPLE),
        *map(writing, ("inner", "out/own", "out/lowered")),
        writing("out/placed", **{"comity/data": str(place / "days.parquet")}),
        giving("nothing", None),
        giving("tuples", [("Ada", 3)]),
        giving("table", PEOPLE),
        dg.asset(key=["out", "after"], deps=["inner"])(lambda: PEOPLE),
    ]
    async with run_solo_node(place, policy=POLICY) as house:
        home = house.home.path
        govern(dg.Definitions(assets=parts), home=home, purpose="care")
        result = await materialize_in_thread(
            parts, resources={"io_manager": dg.FilesystemIOManager(base_dir=str(place))}
        )
        assert sorted(ran) == ["inner", "out/lowered", "out/placed"]
        for name in ("own", "nothing", "tuples"):
            text, _ = get_step_failure(result, f"out__{name}")
            assert "column 'name' with the class personal" in text
            assert "comity/data" in text
            assert ("The step was not started" if name == "own" else "The function has already run") in text
        for name in ("table", "after"):
            assert list(pickle.loads((place / "out" / name).read_bytes())) == ["days"]  # noqa: S301
        said = " ".join((await typed(home, "why", "inner")).split())
        assert f"permitted outputs: execute {NORTH}/inner: columns days, name" in said
        assert "did not observe the columns" in await typed(home, "why", "inner.name")


def withdrawals(*ids: int) -> dg.AssetsDefinition:
    listed = pd.DataFrame({"id": pd.array(ids, "int64")})
    return dg.asset(name="withdrawals", metadata={"comity/subject": "id"}, io_manager_key="files")(
        lambda: listed
    )


class Growing(dg.IOManager):
    def __init__(self) -> None:
        self.tables: list[pd.DataFrame] = []

    def handle_output(self, context: dg.OutputContext, obj: Any) -> None:
        self.tables.append(pd.DataFrame(obj))

    def load_input(self, context: dg.InputContext) -> Any:
        return pd.concat(self.tables, ignore_index=True)


@pytest.mark.mostly_slow(2)
@pytest.mark.parametrize("is_counted", [True, False], ids=["a frame", "a dict of lists"])
async def test_existing_rows_in_store_do_not_satisfy_latest_filter_list(
    place: Path, *, is_counted: bool
) -> None:
    parts = [
        dg.asset(name="hidden")(lambda: pd.DataFrame({"id": [1, 2]})),
        dg.asset(name="history", io_manager_key="growing")(
            lambda hidden: hidden if is_counted else hidden.to_dict("list")
        ),
        dg.asset(name="listed_history")(lambda history: history),
    ]
    async with run_solo_node(place, policy=POLICY) as house:
        home = house.home.path
        files = GovernedFilesIOManager(base=str(place / "own"), home=str(home))
        resources = {"io_manager": files, "files": files, "growing": Growing()}

        async def run(*assets: dg.AssetsDefinition) -> Any:
            govern(dg.Definitions(assets=assets), home=home, purpose="care")
            return await materialize_in_thread(list(assets), resources=resources)

        assert (await run(withdrawals(9))).success
        # Without a number of rows, not even the first version is known to have only new ones.
        assert (await run(*parts)).success == is_counted
        assert (await run(withdrawals(2))).success
        assert "keeps rows from earlier runs" in get_step_failure(await run(*parts), "listed_history")[0]
        assert "may contain rows from earlier runs" in await typed(home, "lineage", "show", "history")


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
    place: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    use_forked_dbt(monkeypatch)
    defs = build_dbt_definitions(write_project(tmp_path / "study", FILES))
    with duckdb.connect(tmp_path / "study/study.duckdb") as database:
        database.execute("create table history as select 'older' as id limit 0")
    async with run_solo_node(place, policy=POLICY) as house:
        home = house.home.path
        listed = withdrawals(2)
        govern(dg.Definitions(assets=[listed]), home=home, purpose="care")
        files = GovernedFilesIOManager(base=str(place / "own"), home=str(home))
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
            (await typed(home, "why", "listed_history")).split()
        )
        assert "may contain rows from earlier runs" in await typed(home, "lineage", "show", "history")
