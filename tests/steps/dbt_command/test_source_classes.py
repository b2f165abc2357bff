"""Tests that a source's column keeps the class that it has elsewhere in the project."""

import pytest

from comity.node.client.column_schemas import ColumnClassesRequest
from dbt_shop import select
from study_coalitions import build_policy_toml

pytestmark = pytest.mark.slow

ENTRIES = {
    "*/feed": 'outgoing\nkeep = ["id", "area"]',
    "*/staged": 'internal\ncolumn_classes = { personal = ["street"] }',
    "*/*": "internal",
}
SOURCES = (
    "sources: [{name: raw, tables: [{name: members}, {name: clubs}]},"
    " {name: marts, schema: main, tables: [{name: initials}]}]"
)
MEMBERS = "{{ source('raw', 'members') }}"
INITIALS = "{{ source('marts', 'initials') }}"
VIEW = "{{ config(materialized='view') }} "
TABLE = "{{ config(materialized='table') }} "


@pytest.fixture
def gym(shop):
    shop.start(policy=build_policy_toml(ENTRIES, more='[column_classes]\npersonal = ["surname", "born"]\n'))
    (shop.folder / "models/repeat_buyers.sql").unlink()
    (shop.folder / "models/schema.yml").write_text(SOURCES)
    shop.query("create schema raw")
    shop.query(
        "create table raw.members as select i as id, 'Zorb' || md5(i::text) as surname, 'Lane' || md5((-i)::text)"
        " as street, date '1950-01-01' + (hash(i) % 18000)::int as born, 'north' as region from range(60) t(i)"
    )
    shop.query("create table raw.clubs as select i as id, 'Main Street' as street from range(60) t(i)")
    shop.write(
        staged=f"select * from {MEMBERS}",
        initials=TABLE + "select id, left(surname, 6) as area, region from {{ ref('staged') }}",
    )
    return shop


def has_feed(shop):
    return bool(shop.query("from information_schema.tables where table_name = 'feed'"))


def list_personal(shop, model):
    classes = shop.node.bridge.find_column_classes(ColumnClassesRequest(model, [])).classes
    return {name for name in ("area", "region") if "personal" in classes.get(name, ())}


@pytest.mark.parametrize(
    "query", [f"select * from {INITIALS}", f"select id, upper(street) as area, region from {MEMBERS}"]
)
def test_reader_of_a_source_inherits_the_classes_that_other_models_give_its_columns(gym, query):
    gym.dbt("build").expect(0)
    gym.write(between=query, feed=TABLE + query)

    gym.dbt("build", "--select", "between", "feed").expect(1, between="success", feed="error")
    gym.write(feed=select("between", materialized="table"))
    gym.dbt("build", "--select", "feed").expect(1)

    assert list_personal(gym, "between") == {"area"}
    assert not has_feed(gym)


def test_class_in_the_meta_of_a_staging_model_applies_to_its_source(gym):
    column = "{name: region, config: {meta: {comity: {data_class: personal}}}}"
    (gym.folder / "models/staged.yml").write_text(f"models: [{{name: staged, columns: [{column}]}}]")
    gym.write(feed=TABLE + f"select id, region as area from {MEMBERS}")

    gym.dbt("build").expect(1, feed="error")


def test_other_columns_and_other_sources_stay_unclassified(gym):
    gym.dbt("build").expect(0)
    tables = f"{MEMBERS} m join {{{{ source('raw', 'clubs') }}}} c using (id) join {INITIALS} i using (id)"
    gym.write(feed=TABLE + f"select id, c.street || i.region as area, m.street from {tables}")

    gym.dbt("build", "--select", "feed").expect(0)

    assert set(gym.query("select area from feed")) == {("Main Streetnorth",)}


def test_classes_of_a_model_in_the_same_dagster_step_reach_its_source(gym):
    gym.dbt("build").expect(0)
    gym.write(feed=TABLE + f"select id, area from {INITIALS}")

    assert not gym.build("dagster")

    assert not has_feed(gym)


def test_audit_mode_predicts_the_refusal(gym):
    gym.write(feed=TABLE + f"select id, street as area from {MEMBERS}")
    gym.node.comity("audit-mode", "start", "*/**")

    gym.dbt("build").expect(0)

    observations = gym.node.comity("audit-mode", "report")["observations"]
    assert [each["code"] for each in observations if each["outcome"] == "refuse"] == ["personal_kept"]


@pytest.mark.parametrize("column", ["born", "street"])
def test_pandas_model_cannot_rename_a_personal_column_of_a_source(gym, column):
    (gym.folder / "models/between.py").write_text(
        "def model(dbt, session):\n"
        "    members = dbt.source('raw', 'members').df()\n"
        f"    return members.assign(area=members['{column}'])[['id', 'area']]\n"
    )
    gym.write(feed=select("between", materialized="table"))

    gym.dbt("build").expect(1, between="success", feed="error")

    assert list_personal(gym, "between") == {"area"}


def write_initials(shop, area):
    shop.write(initials=TABLE + f"select id, {area} as area from {{{{ ref('staged') }}}}")


@pytest.mark.parametrize("parent", [INITIALS, "{{ ref('between') }}"])
def test_export_view_cannot_show_a_model_through_a_source(gym, parent):
    write_initials(gym, "region")
    gym.dbt("build").expect(0)
    gym.write(between=f"{VIEW}select * from {INITIALS}", feed=f"{VIEW}select * from {parent}")

    gym.dbt("build", "--select", "between", "feed").expect(1, between="success", feed="error")

    assert not has_feed(gym)


def test_export_is_refused_if_a_view_of_a_source_shows_a_class_that_its_record_lacks(gym):
    write_initials(gym, "region")
    gym.dbt("build").expect(0)
    gym.write(between=f"{VIEW}select * from {INITIALS}", feed=select("between", materialized="table"))
    gym.dbt("build", "--select", "between", "feed").expect(0)
    write_initials(gym, "reverse(surname)")
    gym.dbt("build", "--select", "initials").expect(0)

    gym.dbt("build", "--select", "feed").expect(1)

    assert set(gym.query("select area from feed")) == {("north",)}


def test_name_that_is_personal_in_one_input_of_a_python_model_is_harmless_in_another(gym):
    gym.query(
        "create or replace table raw.members as select *, 'Zone' || md5((id + 99)::text) as area from raw.members"
    )
    (gym.folder / "models/between.py").write_text(
        "def model(dbt, session):\n    dbt.ref('initials')\n    return dbt.ref('zones').select('id, area as zone')\n"
    )
    gym.write(zones=TABLE + "select id, area from {{ ref('staged') }}")

    gym.dbt("build").expect(0)

    assert "zone" not in gym.node.bridge.find_column_classes(ColumnClassesRequest("between", [])).classes
