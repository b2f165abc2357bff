"""Tests that column classes propagate through Dagster and dbt projects, with a real node."""

import functools
import shlex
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

pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore::dagster.BetaWarning", "ignore::dagster.PreviewWarning"),
]

RULES = """
@id("base") permit(principal, action, resource);
@id("stays") @mode("restrict") @reason("personal_column")
forbid(principal, action == Action::"include", resource in DataClass::"outgoing")
when { resource.column_class == "personal" };
"""
LISTED = (ColumnClass("name", "personal"), ColumnClass("town", "plain"), ColumnClass("days", "plain"))
ENTRIES = (AssetRule("*/patients", "health", LISTED), AssetRule("*/out/**", "outgoing"))
POLICY = build_policy_body(
    RULES, assets=(*ENTRIES, AssetRule("*/**", "internal")), sentences={"stays": "Names stay here."}
)
FROM_PATIENTS = f"Names stay here. (class personal, assigned in {NORTH}/patients)"


async def run_command(home: Path, line: str) -> str:
    call = functools.partial(run_comity, *shlex.split(line), "--home", home, status=None)
    result = await trio.to_thread.run_sync(call)
    return " ".join((result.output + result.errors).split())


def build_schema_metadata(*names: str, **classes: str) -> dict[str, Any]:
    columns = [dg.TableColumn(name) for name in names]
    columns += [
        dg.TableColumn(name, tags={"comity/data_class": data_class}) for name, data_class in classes.items()
    ]
    return {"dagster/column_schema": dg.TableSchema(columns)}


def build_project(received_columns: dict[str, list[str]]) -> list[dg.AssetsDefinition]:
    """Only `patients` has an entry that classes columns."""
    lineage = dg.TableColumnLineage({"who": [dg.TableColumnDep(dg.AssetKey("cleaned"), "NAME")]})

    @dg.asset
    def patients() -> pd.DataFrame:
        return pd.DataFrame({"name": ["Ada"], "town": ["Oslo"], "days": [3]})

    @dg.asset
    def cleaned(patients: pd.DataFrame) -> pd.DataFrame:
        return patients.rename(columns={"name": "NAME"})

    @dg.asset(
        metadata=build_schema_metadata("who", "days", "email", town="personal")
        | {"dagster/column_lineage": lineage}
    )
    def renamed(cleaned: pd.DataFrame) -> pd.DataFrame:
        return cleaned.rename(columns={"NAME": "who"}).assign(email="")

    @dg.asset(key=["out", "declared"], metadata=build_schema_metadata("who", "days"))
    def declared(renamed: pd.DataFrame) -> pd.DataFrame:
        return renamed[["who", "days"]]

    @dg.asset(key=["out", "undeclared"])
    def undeclared(renamed: pd.DataFrame) -> pd.DataFrame:
        return renamed.assign(weeks=0)

    @dg.asset(ins={"one": dg.AssetIn(["out", "declared"]), "other": dg.AssetIn(["out", "undeclared"])})
    def reader(one: pd.DataFrame, other: pd.DataFrame) -> pd.DataFrame:
        received_columns.update(declared=list(one.columns), undeclared=list(other.columns))
        return one

    @dg.asset(key=["out", "letter"])
    def letter(renamed: pd.DataFrame) -> str:
        return renamed.to_csv()

    return [patients, cleaned, renamed, declared, undeclared, reader, letter]


async def test_class_propagates_through_unclassified_assets(temp_dir: Path) -> None:
    async with run_solo_node(temp_dir, policy=POLICY) as node:
        home = node.home.path
        received_columns = dict[str, list[str]]()
        parts = build_project(received_columns)
        govern(dg.Definitions(assets=parts), home=home, purpose="care")
        resources = {"io_manager": GovernedFilesIOManager(base=str(temp_dir / "own"), home=str(home))}
        result = await materialize_in_thread(parts, resources=resources)
        assert received_columns == {"declared": ["days"], "undeclared": ["days", "email", "weeks"]}
        assert "a str instead of a table" in get_step_failure(result, "out__letter")[0]
        assert FROM_PATIENTS in await run_command(home, "why out/declared.who")
        intent = get_materialization_metadata(result)["renamed"]["comity/intent"]
        assert "column town, class personal column who, derived from NAME" in await run_command(
            home, f"intent show {intent}"
        )
        output = await run_command(home, "why out/undeclared")
        assert "all columns except those in a withheld class" in output
        assert f"assigned in {NORTH}/patients, {NORTH}/renamed)" in output
        assert FROM_PATIENTS in await run_command(home, "intent explain --asset out/new --input cleaned")

        (temp_dir / "policy.cedar").write_text(RULES.replace('"outgoing"', '"internal"'))
        (temp_dir / "policy.toml").write_text(
            'rules = "policy.cedar"\n[[assets]]\npattern = "*/**"\ndata_class = "internal"\n'
        )
        assert f"assigned in {NORTH}/patients" in await run_command(
            home, f"policy test {temp_dir / 'policy.toml'}"
        )


async def test_audit_mode_report_lists_uncovered_assets_and_unclassified_columns(temp_dir: Path) -> None:
    """This policy has no entry for `cleaned` and `renamed`."""
    policy = build_policy_body(RULES, assets=ENTRIES, sentences={"stays": "Names stay here."})
    async with run_solo_node(temp_dir, policy=policy) as node:
        home = node.home.path
        parts = build_project({})[:3]
        await run_command(home, "audit-mode start '*/**'")
        govern(dg.Definitions(assets=parts), home=home, purpose="care")
        assert (await materialize_in_thread(parts)).success
        output = await run_command(home, "audit-mode report")
        assert (
            f"{NORTH}/cleaned: no policy pattern matches this asset, so column classes inherited from {NORTH}/patients"
            in output
        )
        assert f"{NORTH}/renamed: these columns are unclassified: email (looks like" in output


async def test_classes_propagate_in_audit_mode(temp_dir: Path) -> None:
    async with run_solo_node(temp_dir, policy=POLICY) as node:
        home = node.home.path
        parts = build_project({})[:4]
        await run_command(home, "audit-mode start '*/**'")
        govern(dg.Definitions(assets=parts), home=home, purpose="care")
        assert (await materialize_in_thread(parts)).success
        output = await run_command(home, "audit-mode report")
        assert f"{FROM_PATIENTS} [stays] (columns who)" in output
        assert f"{NORTH}/renamed: these columns are unclassified: email (looks like" in output


FILES = {
    "seeds/patients.csv": "name,town,days\nAda,Oslo,3\n",
    "models/short.sql": """{{ config(materialized='ephemeral') }}
        select *, upper(name) as loud from {{ ref('patients') }}""",
    "models/staged.sql": "select loud as who, Name, town, days from {{ ref('short') }}",
    "models/report.sql": """{{ config(schema='out', materialized='table') }}
        select *, who || '!' as greeting, count(who) over () as persons from {{ ref('staged') }}""",
    "models/schema.yml": """models: [{name: staged, columns: [
        {name: town, config: {meta: {comity: {data_class: personal}}}}]}]""",
}


@pytest.mark.xdist_group("dbt")
async def test_class_propagates_through_renamed_dbt_columns(
    temp_dir: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    use_forked_dbt(monkeypatch)
    defs = build_dbt_definitions(write_project(tmp_path / "study", FILES))
    async with run_solo_node(temp_dir, policy=POLICY) as node:
        govern(defs, home=node.home.path, purpose="care", wait_max_s=20.0)
        assert (await materialize_in_thread(defs.assets, resources=defs.resources)).success
    with duckdb.connect(tmp_path / "study/study.duckdb") as database:
        assert database.sql("select * from main_out.report").columns == ["days", "persons"]
        assert database.sql("select who, town from staged").fetchall() == [("ADA", "Oslo")]
