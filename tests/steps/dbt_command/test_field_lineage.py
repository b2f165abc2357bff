"""Tests that a column inherits the class of the field or key that it extracts from a nested value."""

import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

from comity.libraries.sql_tracing.sources import trace_column_sources
from comity.node.client.column_schemas import ColumnClassesRequest
from study_coalitions import build_policy_toml

SOURCES = "sources: [{name: raw, schema: main, tables: [{name: events}]}]"
EVENTS = """select 1 as id, '{"user": {"email": "a", "plan": "b"}}'::json as payload"""


@pytest.mark.parametrize(
    ("dialect", "expression", "fields"),
    [
        ("postgres", "payload -> 'user' ->> 'email'", "user email"),
        ("postgres", "payload #>> '{user,email}'", "user email"),
        ("postgres", "jsonb_extract_path_text(payload, 'user', 'email')", "user email"),
        ("postgres", "(payload).email", "email"),
        ("duckdb", "payload ->> '$.items[0].contactEmail'", "items contactEmail"),
        ("duckdb", "e.payload.user['email']", "user email"),
        ("duckdb", "payload[1].replace('email', '')", ""),
        ("snowflake", "payload:user.email::string", "user email"),
        ("bigquery", "json_value(payload, '$.email')", "email"),
    ],
)
def test_extracted_fields_are_sources(dialect, expression, fields):
    sql = f"with a as (select {expression} as x from e) select x as who from a"
    traced = trace_column_sources(sql, dialect, lambda *_: ["payload"], ["who"])
    assert traced.columns == [("who", {"payload", *fields.split()})]


@pytest.mark.slow
@pytest.mark.parametrize("parent", ["source('raw', 'events')", "ref('staged')"])
@pytest.mark.parametrize("key", ["email", "{{ key() }}"])
def test_flattened_key_gets_its_class(shop, parent, key):
    shop.start(
        policy=build_policy_toml({"*/*": "internal"}, more='[column_classes]\npersonal = ["*email"]\n')
    )
    shop.query(f"create table events as {EVENTS}")
    (shop.folder / "models/raw.yml").write_text(SOURCES)
    shop.write("macros", key="{% macro key() %}email{% endmacro %}")
    columns = f"payload -> 'user' ->> '{key}' as who, payload -> 'user' ->> 'plan' as tier"
    shop.write(staged="from {{ source('raw', 'events') }}", flat=f"select {columns} from {{{{ {parent} }}}}")
    shop.dbt("build", "-s", "+flat").expect(0)
    classes = shop.node.bridge.find_column_classes(ColumnClassesRequest("flat", ["who", "tier"])).classes
    assert [name for name in ("who", "tier") if "personal" in classes.get(name, ())] == ["who"]


@pytest.mark.slow
def test_columns_of_a_file_keep_their_own_classes(shop):
    keep = 'outgoing\nkeep = ["id", "label"]'
    entries = {"*/regions": keep, "*/logins": keep, "*/**": "internal"}
    shop.start(policy=build_policy_toml(entries, more='[column_classes]\npersonal = ["email"]\n'))
    (shop.folder / "people.csv").write_text("id,email,region\n1,ada@mail.example,north\n")
    shop.write(
        regions="select id, upper(region) as label, email from 'people.csv'",
        logins="select id, left(email, 3) as label from read_csv('people.csv', header = true)",
    )

    report = shop.dbt("--json", "run", "--select", "regions", "logins").expect(1, regions="success").report

    assert "personal_kept" in report["models"]["logins"]["causes"]
    assert shop.query("from regions") == [(1, "NORTH")]


@pytest.mark.slow
def test_init_classifies_the_names_that_only_an_ephemeral_model_mentions(shop, tmp_path):
    shop.write(
        staged="{{ config(materialized='ephemeral') }} select full_name as buyer, geburtsdatum_raw as day from leads",
        funnel="select * from {{ ref('staged') }}",
    )
    command = [Path(sys.executable).with_name("comity"), "init", "shop.example", "--address", "none"]

    subprocess.run([*command, "--home", tmp_path / "node"], cwd=shop.folder, check=True, capture_output=True)

    policy = tomllib.loads((shop.folder / "comity/policy.toml").read_text())
    assert {"full_name", "geburtsdatum_raw"} <= set(policy["column_classes"]["personal"])
