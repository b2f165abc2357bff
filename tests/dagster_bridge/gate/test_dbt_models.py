"""Tests that each dbt model is decided, restricted by its permit, and recorded separately within one dbt run."""

import json
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import dagster as dg
import duckdb
import pandas as pd
import pytest
import trio
from dagster_duckdb_pandas import DuckDBPandasIOManager

from api_calls import run_solo_node
from comity.dagster_bridge import govern
from comity.dagster_bridge.introspection.column_facts import build_column_annotations, hash_dbt_model_code
from comity.dagster_bridge.introspection.internals import StepExecutionContext
from comity.node.client import CodedReason, PermittedOutput, WithheldData
from comity.steps.engines.restricting import build_withheld_report
from dagster_runs import get_materialization_metadata, get_step_failure, materialize, materialize_in_thread
from dbt_locations import build_dbt_definitions, use_forked_dbt, write_project
from fake_node import FakeNode, decide_execute, make_restrict_decider

pytestmark = [
    pytest.mark.filterwarnings("ignore::dagster.BetaWarning", "ignore::dagster.PreviewWarning"),
    pytest.mark.xdist_group("dbt"),
]

FILES = {
    "seeds/patients.csv": "inst,time,status,age\n"
    + "".join(f"{inst},{time},1,{60 + time}\n" for inst in (1, 2) for time in range(4 * inst)),
    "models/released.sql": "select * from {{ ref('patients') }}",
    "models/survival.sql": "select status, count(*) as n from {{ ref('released') }} group by status",
    "models/forbidden/secret.sql": "{{ config(schema='forbidden') }} select * from {{ ref('patients') }}",
    "models/below.sql": "select * from {{ ref('secret') }}",
    "models/coded.sql": "{{ config(schema='plain') }} select * from {{ source('python', 'codes') }}",
    "models/sources.yml": """
sources:
- name: python
  schema: main
  tables: [{name: codes, config: {meta: {dagster: {asset_key: [plain, codes]}}}}]
""",
    "models/schema.yml": "models: [{name: survival, columns: [{name: status, data_tests: [unique]}]}]",
}


@dg.asset(key=["plain", "codes"])
def codes() -> pd.DataFrame:
    return pd.DataFrame({"status": [1, 2]})


@dg.asset(key=["plain", "summary"])
def summary(survival: pd.DataFrame) -> pd.DataFrame:
    return survival


@pytest.fixture(scope="module")
def manifest(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return write_project(tmp_path_factory.mktemp("study"), FILES)


@pytest.fixture(autouse=True)
def dbt(monkeypatch: pytest.MonkeyPatch) -> None:
    use_forked_dbt(monkeypatch)


def test_withheld_rows_report_lists_all_row_obligations() -> None:
    terms = [CodedReason("min_count", {"column": name, "least": 5}) for name in ("lung", "heart")]
    terms.append(CodedReason("min_group_rows", {"column": "ward", "rows": 5}))
    terms += [CodedReason(code, {"column": "refused"}) for code in ("without_flagged", "fixed")]
    permitted = PermittedOutput("clinic.example/b", "", "restrict", [], all_columns=True, obligations=terms)
    assert build_withheld_report([], 4, permitted).withheld == (
        WithheldData("without_flagged, min_count, min_group_rows", "refused, heart, lung, ward", 4),
    )


@pytest.mark.slow
async def test_dbt_models_are_decided_and_recorded_individually(
    manifest: Path, temp_dir: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    database = str(manifest.parents[1] / "study.duckdb")
    defs = build_dbt_definitions(manifest)
    assets = [*(defs.assets or ()), codes, summary]
    resources = {
        **(defs.resources or {}),
        "io_manager": DuckDBPandasIOManager(database=database, schema="main"),
    }
    async with run_solo_node(temp_dir) as node:
        govern(
            dg.Definitions(assets=assets, resources=resources),
            home=str(node.home.path),
            purpose="survival_study",
            wait_max_s=20.0,
        )
        result = await materialize_in_thread(assets, resources=resources)
        materializations = get_materialization_metadata(result)
        assert (
            " ".join(sorted(materializations))
            == "patients plain/coded plain/codes plain/summary released survival"
        )

        # Refused models, and those that are made from them, are left out, and the run's log says why.
        output = capsys.readouterr().err
        assert "forbidden/secret: forbidden_class" in output
        assert "below: this output depends on clinic-north.example/forbidden/secret" in output

        assert "4 rows were filtered out of released" in output

        # Columns and small groups that the permit withholds are never built.
        with duckdb.connect(database) as connection:
            assert connection.execute("select * from released").df().columns.tolist() == ["time", "status"]
            assert connection.execute("select n from survival").fetchall() == [(8,)]
        assert materializations["released"]["comity/columns_withheld"] == ["age", "inst"]
        assert materializations["released"]["comity/rows_withheld"] == 4

        # Each record names the versions that the same run of dbt made it from, and the tests that it passed.
        lineage = json.dumps(await node.call_api(lambda client: client.get_lineage("survival"), "reader"))
        assert materializations["released"]["comity/record"] in lineage
        assert materializations["patients"]["comity/record"] in lineage

        # A model reads a table of a Python asset.
        lineage = json.dumps(await node.call_api(lambda client: client.get_lineage("plain/coded"), "reader"))
        assert materializations["plain/codes"]["comity/record"] in lineage

        # A Python asset reads a model through its IO manager, and only as dbt made it.
        (read,) = materializations["plain/summary"]["comity/inputs"]
        assert read["actuation"] == materializations["survival"]["comity/record"]
        with duckdb.connect(database) as connection:
            view = connection.execute(
                "select sql from duckdb_views() where view_name = 'survival'"
            ).fetchone()
            assert view is not None
            connection.execute("create or replace view survival as select 1 as status, 9 as n")
        result = await materialize_in_thread(
            assets, selection=dg.AssetSelection.assets(["plain", "summary"]), resources=resources
        )
        assert "survival" in get_step_failure(result, "plain__summary")[0]


@pytest.mark.slow
async def test_dbt_model_declaring_subject_column_is_refused(manifest: Path, temp_dir: Path) -> None:
    manifest_data = json.loads(await trio.Path(manifest).read_text())
    manifest_data["nodes"]["model.study.released"]["config"]["meta"] = {"comity": {"subject": "time"}}
    changed = manifest.with_name("subjects.json")
    changed.write_text(json.dumps(manifest_data))
    defs = build_dbt_definitions(changed)
    async with run_solo_node(temp_dir) as node:
        govern(defs, home=str(node.home.path), purpose="survival_study", wait_max_s=20.0)
        result = await materialize_in_thread(
            defs.assets, resources=defs.resources, selection=["patients", "released"]
        )
    assert "released declares a subject column" in get_step_failure(result, "study")[0]
    assert not get_materialization_metadata(result)


@pytest.mark.parametrize("response", [decide_execute, make_restrict_decider(["time"])])
def test_externally_built_model_requires_unrestricted_permit(node: FakeNode, response: Any) -> None:
    def build_model_spec(name: str, *deps: str) -> dg.AssetSpec:
        return dg.AssetSpec(name, deps=deps, metadata={"dagster_dbt/unique_id": f"model.study.{name}"})

    @dg.multi_asset(
        specs=[build_model_spec("released", "patients"), build_model_spec("survival", "released")]
    )
    def dbt_cloud() -> Any:
        yield dg.MaterializeResult("released")
        yield dg.MaterializeResult("survival")

    node.decisions["dbt_cloud"] = response
    result = materialize(node, dbt_cloud)
    materializations = get_materialization_metadata(result)
    if response is decide_execute:
        assert materializations["released"]["comity/content"] == "not bound"
        # Each model names only the sources that it reads itself.
        assert materializations["released"]["comity/inputs_not_bound"] == ["patients"]
        assert "comity/inputs_not_bound" not in materializations["survival"]
    else:
        assert "The permit allows only part of" in get_step_failure(result, "dbt_cloud")[0]
        assert not materializations


@pytest.mark.parametrize("is_ordered", [True, False])
def test_dagster_checks_model_order_without_recomputing_output_keys(
    node: FakeNode, monkeypatch: pytest.MonkeyPatch, *, is_ordered: bool
) -> None:
    original = StepExecutionContext.get_output_asset_keys
    calls = list[None]()
    monkeypatch.setattr(
        StepExecutionContext, "get_output_asset_keys", lambda self: calls.append(None) or original(self)
    )
    specs = [
        dg.AssetSpec(name, deps=deps, metadata={"dagster_dbt/unique_id": f"model.study.{name}"})
        for name, deps in (("released", []), ("survival", ["released"]))
    ]

    @dg.multi_asset(specs=specs)
    def dbt_cloud() -> Any:
        calls.clear()
        for spec in specs if is_ordered else reversed(specs):
            yield dg.MaterializeResult(spec.key)

    node.decisions["dbt_cloud"] = decide_execute
    result = materialize(node, dbt_cloud)
    assert result.success == is_ordered
    assert is_ordered or "yielded before its dependency" in str(result.failure_data_for_node("dbt_cloud"))
    assert not calls


@pytest.mark.parametrize(
    ("code", "source"),
    [
        ("select id {% if var('contact', false) %}, upper(email) as who {% endif %} from p", "email"),
        ("with a(who) as (select * from p) select who, email, {{ today() }} as day from a", "*"),
    ],
)
def test_model_that_dbt_cloud_builds_keeps_doubtful_sources(code: str, source: str) -> None:
    build_model_spec = {"resource_type": "model", "name": "people", "language": "sql", "raw_code": code}
    manifest = SimpleNamespace(manifest={"nodes": {"people": build_model_spec}, "sources": {}})
    local = {"dagster_dbt/unique_id": "people", "dagster_dbt/manifest": manifest}
    cloud_metadata = local | {"dagster_dbt/cloud_project_id": 7}

    assert not build_column_annotations(local)
    assert hash_dbt_model_code(local)
    assert {annotation.name: annotation.sources for annotation in build_column_annotations(cloud_metadata)}[
        "who"
    ] == [source]
    assert not hash_dbt_model_code(cloud_metadata)
