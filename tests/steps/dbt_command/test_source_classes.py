"""Tests that a source's column keeps the class that it has elsewhere in the project."""

import dagster as dg
import pytest
from dagster_dbt import DagsterDbtTranslator, DbtCliResource, dbt_assets
from dagster_dbt.dbt_manifest import read_manifest_path

from comity.node.client import OutputSpec
from comity.node.client.column_schemas import ColumnClassesRequest
from comity.steps.dbt.personal_keys import compute_listed_key
from comity.steps.dbt.source_classes import ClassifiedSource
from dbt_processes import DBT
from dbt_shop import select
from study_coalitions import build_policy_toml

pytestmark = pytest.mark.slow

ENTRIES = {
    "*/feed": 'outgoing\nkeep = ["id", "area"]',
    "*/staged": 'internal\ncolumn_classes = { personal = ["street"] }',
    "*/*": "internal",
}
CLASSES = '[column_classes]\npersonal = ["surname", "born"]\n'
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
    shop.start(policy=build_policy_toml(ENTRIES, more=CLASSES))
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


def list_predicted_codes(shop):
    observations = shop.node.comity("audit-mode", "report")["observations"]
    return [each["code"] for each in observations if each["outcome"] == "refuse"]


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


def test_class_in_a_staging_model_applies_to_a_source_that_names_a_seed(gym):
    (gym.folder / "seeds/homes.csv").write_text("id,street\n1,Elm Lane\n")
    (gym.folder / "models/schema.yml").write_text(SOURCES.replace("{name: initials}", "{name: homes}"))
    homes = "{{ source('marts', 'homes') }}"
    gym.write(staged=f"select * from {homes}", feed=f"{TABLE}select id, street as area from {homes}")

    gym.dbt("build", "--select", "homes", "feed").expect(1, feed="error")

    assert not has_feed(gym)


def test_other_columns_and_other_sources_stay_unclassified(gym):
    gym.dbt("build").expect(0)
    tables = f"{MEMBERS} m join {{{{ source('raw', 'clubs') }}}} c using (id)"
    gym.write(
        feed=TABLE + f"select id, c.street || m.region as area, m.street from {tables}",
        between=f"select id, upper(region) as zone from {INITIALS}",
    )

    gym.dbt("build", "--select", "feed", "between").expect(0)

    assert "zone" not in gym.node.bridge.find_column_classes(ColumnClassesRequest("between", [])).classes
    assert set(gym.query("select area from feed")) == {("Main Streetnorth",)}


def test_classes_of_a_model_in_the_same_dagster_step_reach_its_source(gym):
    gym.dbt("build").expect(0)
    gym.write(
        between=TABLE + f"select id, area from {INITIALS}", feed=select("between", materialized="table")
    )

    assert not gym.build("dagster")

    assert list_personal(gym, "between") == {"area"}
    assert not has_feed(gym)


@pytest.mark.parametrize(
    ("columns", "code"),
    [
        (f"street as area from {MEMBERS}", "personal_kept"),
        (f"area from {INITIALS}", "personal_kept"),
    ],
)
def test_audit_mode_predicts_the_refusal(gym, columns, code):
    gym.dbt("build").expect(0)
    gym.write(feed=f"{TABLE}select id, {columns}")
    gym.node.comity("audit-mode", "start", "*/**")

    gym.dbt("build", "--threads", "1").expect(0)

    assert list_predicted_codes(gym) == [code]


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


def list_inputs(shop, model):
    versions = shop.node.reader().get_lineage(model)["actuations"]
    return {
        each["asset"].partition("/")[2] for each in versions if each["actuation"] in versions[0]["inputs"]
    }


@pytest.mark.parametrize("runner", ["command", "dagster"])
def test_reader_of_a_models_source_waits_for_the_model_and_cites_it(gym, runner):
    write_initials(gym, "region")
    gym.write(
        inline=f"{{{{ config(materialized='ephemeral') }}}} select * from {INITIALS}",
        feed=select("inline", materialized="table"),
    )

    assert gym.build(runner)

    assert gym.query("select count(*) from feed") == [(60,)]
    assert list_inputs(gym, "feed") == {"initials"}


def test_link_does_not_change_the_selection(gym):
    write_initials(gym, "region")
    gym.write(between=f"{TABLE}select * from {INITIALS}")
    gym.dbt("build").expect(0)
    version = gym.node.get_latest_version("initials")

    gym.dbt("build", "--select", "+between").expect(0, between="success")

    assert gym.node.get_latest_version("initials") == version


def test_source_cannot_read_a_models_unrecorded_rows(gym):
    write_initials(gym, "region")
    gym.dbt("build").expect(0)
    gym.query("update initials set area = m.surname from raw.members m where m.id = initials.id")
    gym.write(between=f"{TABLE}select * from {INITIALS}")

    gym.dbt("build", "--select", "between").expect(1, between="error")


def test_export_needs_the_filter_that_was_added_to_the_table_behind_a_source(gym):
    (gym.folder / "seeds/zones.csv").write_text("id,area,left_us\n1,north,false\n2,south,true\n")
    gym.write(initials=select("zones", materialized="table"))
    gym.dbt("build").expect(0)
    entries = {"*/initials": 'internal\nwithout_flagged = ["left_us"]', **ENTRIES}
    gym.harness.change_policy("home", [gym.node], build_policy_toml(entries, more=CLASSES))
    gym.write(feed=TABLE + f"select id, area from {INITIALS}")

    gym.dbt("build", "--select", "feed").expect(1)
    gym.dbt("build", "--select", "feed", "initials").expect(0)

    assert gym.query("select id from feed") == [(1,)]


@pytest.mark.parametrize("parent", [INITIALS, "{{ ref('between') }}"])
def test_export_view_does_not_show_a_new_class_through_a_source(gym, parent):
    write_initials(gym, "region")
    gym.write(between=f"{VIEW}select * from {INITIALS}", feed=f"{VIEW}select * from {parent}")
    gym.dbt("build").expect(0)
    write_initials(gym, "reverse(surname)")

    gym.dbt("build", "--select", "initials").expect(1)

    assert not has_feed(gym) or set(gym.query("select area from feed")) == {("north",)}


@pytest.mark.parametrize("is_audited", [False, True])
def test_model_cannot_read_its_own_descendant_through_a_source(gym, is_audited):
    gym.dbt("build").expect(0)
    gym.write(staged=f"{TABLE}select * from {MEMBERS} where id in (select id from {INITIALS})")
    if is_audited:
        gym.node.comity("audit-mode", "start", "*/**")
        gym.dbt("build").expect(0)
        assert "input_without_lineage" in list_predicted_codes(gym)
    else:
        gym.dbt("build").expect(1, staged="error", customers="success")


def read_when_incremental(source, column):
    return (
        "{{ config(materialized='incremental') }} {% if is_incremental() %}"
        f" select id, {column} as area from {source} {{% else %}} select 0 as id, 'none' as area {{% endif %}}"
    )


@pytest.mark.parametrize("runner", ["command", "dagster"])
def test_source_that_dbt_does_not_parse_must_be_declared(gym, runner):
    query = read_when_incremental(INITIALS, "area")
    gym.write(between=query)
    assert gym.build(runner)

    assert not gym.build(runner)
    assert gym.query('select area from "between"') == [("none",)]

    gym.write(between=f"-- depends_on: {INITIALS}\n{query}")
    read_manifest_path.cache_clear()
    assert gym.build(runner)
    assert "area" in list_personal(gym, "between")


def test_unparsed_source_is_refused_only_once_the_node_knows_it(gym):
    gym.harness.change_policy("home", [gym.node], build_policy_toml({"*/*": "internal"}))
    gym.write(between=read_when_incremental("{{ source('raw', 'clubs') }}", "street"))
    gym.dbt("build").expect(0)
    gym.dbt("build").expect(0, between="success")
    entries = {"*/raw/clubs": 'internal\ncolumn_classes = { personal = ["street"] }', "*/*": "internal"}
    gym.harness.change_policy("home", [gym.node], build_policy_toml(entries))

    gym.dbt("build").expect(1, between="error", initials="success")


def test_unparsed_source_is_refused_if_only_a_partition_has_a_record(gym):
    entries = {"*/raw/clubs": "internal", "*/*": "internal"}
    gym.harness.change_policy("home", [gym.node], build_policy_toml(entries))
    gym.write(between=read_when_incremental("{{ source('raw', 'clubs') }}", "street"))
    gym.dbt("build").expect(0)
    gym.node.record_outputs(gym.node.step([OutputSpec("raw/clubs", partition="2027")]))

    gym.dbt("build").expect(1, between="error", initials="success")


class PrefixedSources(DagsterDbtTranslator):
    def get_asset_key(self, dbt_resource_props):
        key = super().get_asset_key(dbt_resource_props)
        return key.with_prefix("lake") if dbt_resource_props["resource_type"] == "source" else key


def test_unparsed_source_has_the_name_that_a_dagster_translator_gives_it(gym):
    entries = {"*/lake/raw/clubs": "internal", "*/*": "internal"}
    gym.harness.change_policy("home", [gym.node], build_policy_toml(entries))
    gym.write(between=read_when_incremental("{{ source('raw', 'clubs') }}", "street"))
    gym.dbt("build").expect(0)

    @dbt_assets(manifest=gym.folder / "target/manifest.json", dagster_dbt_translator=PrefixedSources())
    def models(context: dg.AssetExecutionContext, dbt: DbtCliResource):
        yield from dbt.cli(["build"], context=context).stream()

    resource = DbtCliResource(project_dir=gym.folder, profiles_dir=gym.folder, dbt_executable=str(DBT))
    job = gym.govern(dg.Definitions(assets=[models], resources={"dbt": resource}))
    assert job.execute_in_process(raise_on_error=False).success
    gym.node.materialize("lake/raw/clubs")

    assert not job.execute_in_process(raise_on_error=False).success
    assert gym.query('select count(*) from "between"') == [(61,)]


def test_audit_mode_predicts_the_refusal_of_an_unparsed_source(gym):
    gym.write(between=read_when_incremental(INITIALS, "area"))
    gym.dbt("build").expect(0)
    gym.node.comity("audit-mode", "start", "*/**")

    gym.dbt("build").expect(0)

    assert list_predicted_codes(gym) == ["input_without_lineage"]


def test_source_may_differ_from_its_table_in_case(gym):
    gym.write(kept="{{ config(materialized='incremental') }} select id, region from {{ ref('staged') }}")
    gym.dbt("build").expect(0)
    sources = SOURCES.replace("schema: main", "schema: MAIN").replace(
        "{name: members}", "{name: members, identifier: MEMBERS}"
    )
    (gym.folder / "models/schema.yml").write_text(sources)
    gym.write(
        between=f"{TABLE}select id, upper(street) as area, m.region from {MEMBERS} m join {INITIALS} using (id)"
    )

    gym.dbt("build").expect(0)

    assert list_personal(gym, "between") == {"area"}


@pytest.mark.parametrize(("traced", "is_personal"), [("street", True), ("*", True), ("region", False)])
def test_source_whose_columns_cannot_be_listed_keeps_its_classes(traced, is_personal):
    source = ClassifiedSource("raw.members", {compute_listed_key("street")}, None)

    assert bool(source.find_personal_column(traced)) == is_personal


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


@pytest.mark.parametrize("runner", ["command", "dagster"])
@pytest.mark.parametrize("table", ["initials", "{{ target.schema }}.{{ var('table', 'INITIALS') }}"])
def test_model_cannot_read_a_table_without_ref(gym, runner, table):
    gym.dbt("build").expect(0)
    query = f"{TABLE}select id, area from {table}"
    gym.write(between=query, unexported=query, feed=select("between", materialized="table"))

    assert not gym.build(runner)

    assert not has_feed(gym)
    assert not gym.query("from information_schema.tables where table_name = 'unexported'")


def test_internal_model_may_read_an_outside_table_that_is_named_like_a_model(gym):
    gym.query("create table raw.initials as select 1 as id; create table main.zones as select 2 as id")
    gym.write(
        zones="{{ config(schema='marts') }} select * from zones",
        both_outside="select * from raw.initials union all select * from zones",
    )

    gym.dbt("build").expect(0, both_outside="success")


def test_query_that_cannot_be_parsed_cannot_read_a_table_without_ref(gym):
    gym.dbt("build").expect(0)
    gym.write(between=f"{TABLE}select id, 5! as factorial from initials")

    gym.dbt("build", "--select", "between").expect(1, between="error")


@pytest.mark.parametrize("table", ["query_table('main.initials')", "raw.initials"])
def test_export_cannot_read_a_model_through_a_string_or_a_copy(gym, table):
    gym.dbt("build").expect(0)
    gym.query("create table raw.initials as from main.initials")
    gym.write(feed=f"{TABLE}select id, area from {table}")

    gym.dbt("build", "--select", "feed").expect(1, feed="error")


def test_table_that_was_read_without_ref_cannot_be_exported_later(gym):
    gym.write(holders=TABLE + "select id, surname as holder from {{ ref('staged') }}")
    gym.dbt("build").expect(0)
    gym.write(between=TABLE + "select id, holder as area from {{ target.schema }}.holders")
    gym.dbt("--unbound-reads", "allow", "build", "--select", "between").expect(0)
    gym.write(feed=select("between", materialized="table"))

    gym.dbt("build", "--select", "feed").expect(1)

    assert list_personal(gym, "between") == {"area"}
    assert not has_feed(gym)


def test_export_may_name_a_cte_like_a_model_and_read_an_outside_table(gym):
    gym.query("create table raw.zones as select 1 as id, 'west' as area")
    gym.write(feed=f"{TABLE}with initials as (select * from raw.zones) select * from initials")

    gym.dbt("build").expect(0, feed="success")


def test_audit_mode_predicts_the_refusal_of_a_table_that_is_read_without_ref(gym):
    gym.dbt("build").expect(0)
    gym.write(feed=f"{TABLE}select id, area from initials")
    gym.node.comity("audit-mode", "start", "*/**")

    gym.dbt("build", "--threads", "1").expect(0)

    assert list_predicted_codes(gym) == ["input_without_lineage"]
