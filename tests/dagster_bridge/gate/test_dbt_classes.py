"""Tests that column classes propagate through the SQL of dbt models and through the existing rows of their tables."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import duckdb
import pytest

from api_calls import run_solo_node
from comity.dagster_bridge import govern
from comity.node.client.column_schemas import ColumnClassesRequest
from comity.protocol.bodies.governance import AssetRule, ColumnClass, Export, Purpose
from dagster_runs import get_materialization_metadata, materialize_in_thread
from dbt_locations import build_dbt_definitions, use_forked_dbt, write_project
from memory_coalition import build_policy_body

pytestmark = [
    pytest.mark.filterwarnings("ignore::dagster.BetaWarning", "ignore::dagster.PreviewWarning"),
    pytest.mark.slow,
    pytest.mark.xdist_group("dbt"),
]

RULES = """
@id("base") permit(principal, action == Action::"materialize", resource is Asset);
@id("base-columns") permit(principal, action == Action::"include", resource is Column);
@id("personal-stays") @mode("restrict") @reason("personal_column")
forbid(principal, action == Action::"include", resource in DataClass::"outgoing")
when { resource.column_class == "personal" };
"""
ASSETS = (
    AssetRule(
        "*/patients", "health", columns=(ColumnClass("name", "personal"), ColumnClass("days", "plain"))
    ),
    AssetRule("*/out/**", "outgoing"),
    AssetRule("*/closed/**", "outgoing", export=Export(any_column=False, columns=("days",))),
    AssetRule("*/**", "internal"),
)
OUT = "{{ config(schema='out', materialized='table') }} "
CLOSED = "{{ config(schema='closed', materialized='table') }} "
PATIENTS = "{{ ref('patients') }}"
WARDS = "{{ ref('wards') }}"
LOOP = "{% for c in 'name'.split() %} upper({{ c }}) as {{ c }}_2, {% endfor %}"
FILES = {
    "seeds/patients.csv": "name,days\nAda,3\n",
    "seeds/wards.csv": "label,beds\nnorth,4\n",
    # The forecast finds these sources.
    "models/packed.sql": f"select to_json(p) as doc, days from {PATIENTS} p",
    "models/unpacked.sql": OUT + "select doc as text, days from {{ ref('packed') }}",
    # Only the process of dbt finds these.
    "models/united.sql": OUT + f"select * from {WARDS} union all select * from {PATIENTS}",
    "models/looped.sql": OUT + f"select {LOOP} days from {PATIENTS}",
    "models/lost.sql": f"select {LOOP} days from {PATIENTS}",
    # Closed exports that deduplicate through a whole-row struct. Only the last one cannot be traced.
    "models/latest.sql": CLOSED + f"select unnest(arg_max(p, days)) from {PATIENTS} p group by name",
    "models/fields.sql": CLOSED + f"select r.days from (select arg_max(p, days) as r from {PATIENTS} p)",
    "models/opaque.sql": CLOSED + f"select r.days from (select list(p)[1] as r from {PATIENTS} p)",
    # Its table is older than its records.
    "models/kept.sql": "{{ config(materialized='incremental', on_schema_change='append_new_columns') }}"
    " select * from {{ ref('unpacked') }}",
    # From its second run on, the query has no names.
    "models/history.sql": "{{ config(materialized='incremental') }} select * from {{ ref('today') }}",
    "models/today.sql": f"select name as who, days from {PATIENTS}",
    "models/letters.sql": OUT + "select * from {{ ref('history') }}",
}


async def test_personal_names_never_reach_outgoing_dbt_tables(
    tmp_path: Path, temp_dir: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    use_forked_dbt(monkeypatch)
    folder = tmp_path / "study"
    policy = build_policy_body(RULES, assets=ASSETS, purposes=(Purpose("care"),))

    def list_columns(table: str) -> list[str]:
        with duckdb.connect(folder / "study.duckdb") as database:
            relation = database.sql(f"from main_out.{table}")
            assert "ada" not in str(relation.fetchall()).lower(), table
            return relation.columns

    async with run_solo_node(temp_dir, policy=policy) as node:

        async def run(files: dict[str, str], *selection: str) -> Any:
            manifest = write_project(folder, files)
            # dagster-dbt reads each path only once.
            defs = build_dbt_definitions(manifest.rename(manifest.with_stem(f"manifest-{len(selection)}")))
            govern(defs, home=str(node.home.path), purpose="care", wait_max_s=20.0)
            chosen = {"selection": selection} if selection else {}
            return get_materialization_metadata(
                await materialize_in_thread(list(defs.assets or ()), resources=defs.resources, **chosen)
            )

        folder.mkdir()
        with duckdb.connect(folder / "study.duckdb") as database:
            database.execute("create table kept as select 'Ada' as text, 3 as days")
        materializations = await run(FILES)
        output = "".join(capsys.readouterr())
        assert {"lost", "kept"} & materializations.keys() == {"lost"}
        request = ColumnClassesRequest("lost", ["name_2", "days"])
        column_classes = await node.call_api(lambda client: client.find_column_classes(request))
        assert [name for name, classes in column_classes.classes.items() if "personal" in classes] == [
            "name_2"
        ]
        assert "existing rows contain values in column 'text', which a permit now withholds" in output
        assert [list_columns(name) for name in ("unpacked", "united", "looped")] == [
            ["days"],
            ["beds"],
            ["days"],
        ]
        assert materializations["out/united"]["comity/columns_withheld"] == ["label"]
        assert {name for name in materializations if name.startswith("closed/")} == {
            "closed/latest",
            "closed/fields",
        }
        assert materializations["closed/latest"]["comity/columns_withheld"] == ["name"]
        assert "The withheld columns include days. A column inherits the classes of its sources" in output

        changed = FILES | {"models/today.sql": f"select label as who, beds as days from {WARDS}"}
        assert len(await run(changed, "today", "history", "out/letters")) == 3
        assert list_columns("letters") == ["days"]
