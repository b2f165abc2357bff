"""Tests the rules for dbt relations, and the checks for warehouses that the test suite can't run."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from comity.libraries.sql_tracing.dbt_support import ModelSettings, explain_unsupported_column
from comity.libraries.sql_tracing.selected_columns import find_names_read_with_table
from comity.node.client import CodedReason, PermittedOutput
from comity.node.client.export_schemas import ExportTerms
from comity.node.client.relation_schemas import RelationsResponse, RelationWrite
from comity.node.client.stored_data_schemas import Relation
from comity.protocol.decision_inputs.value_obligations import ColumnObligation
from comity.steps.dbt.built_relation import open_relation
from comity.steps.dbt.existing_relation import StoredQuery
from comity.steps.dbt.plan import ModelResult, ModelResultsFile
from comity.steps.dbt.relation_rules import RelationRules, describe_build
from comity.steps.dbt.restricting import needs_explicit_columns
from comity.steps.storage.interfaces import UNBOUND
from comity.steps.tables.formats import UnwritableError
from dbt_adapter import FakeDbtAdapter
from permits import build_permitted_output

TABLE = Relation("postgres://db:5432", "shop", "agency", "feed", "prod")
MODEL = "model.shop.feed"
MASK = CodedReason("fixed", {"column": "name"})
FLAG = CodedReason("without_flagged", {"column": "opted_out"})
UNRESTRICTED = PermittedOutput("north/feed", "", "execute", [], all_columns=True)


def build_export_permit(columns, *obligations):
    return replace(
        build_permitted_output("north/feed", columns.split(), obligations), export=ExportTerms("listed")
    )


BUILD = describe_build(
    TABLE, MODEL, build_export_permit("id name", MASK, FLAG), ["ID", "NAME", "EMAIL", "OPTED_OUT"]
)
KNOWN = RelationsResponse(writes=[RelationWrite("agency/feed", BUILD)])


@pytest.mark.parametrize(
    ("permitted", "is_refused"),
    [
        (build_export_permit("id name", MASK, FLAG), False),
        (build_export_permit("id", FLAG), False),
        (build_export_permit("id name", FLAG), True),
        (build_export_permit("id name", MASK), True),
        (build_export_permit("id name email", MASK, FLAG), True),
        (replace(build_export_permit("id name", MASK, FLAG), export=None), True),
        (build_export_permit("", MASK, FLAG), True),
        (None, True),
    ],
)
def test_new_asset_name_needs_every_protection_of_the_table(permitted, is_refused):
    cause = RelationRules(KNOWN).find_lost_protection(
        "feed", "model.shop.other", replace(TABLE, schema="AGENCY"), permitted
    )
    assert bool(cause) == is_refused


def test_model_keeps_its_protections_in_a_new_table_unless_it_is_another_tenants():
    def is_refused(model, defined=(), **known):
        rules = RelationRules(replace(KNOWN, **known), defined)
        return bool(rules.find_lost_protection("other", model, replace(TABLE, schema="other"), UNRESTRICTED))

    assert is_refused(MODEL)
    assert is_refused(f"{MODEL}.v2", ["agency/feed"])
    assert not is_refused(MODEL, ["agency/feed"])
    assert not is_refused(MODEL, with_record=["other"])
    assert not is_refused(MODEL, with_exact_entry=["other"])


def test_result_lists_every_relation_that_one_step_built(tmp_path):
    results = ModelResultsFile(tmp_path / "results")
    for schema in "abcb":
        build = replace(BUILD, relation=replace(TABLE, schema=schema))
        results.append(replace(ModelResult.from_content(MODEL, UNBOUND), build=build))
    assert [relation.schema for relation in results.read_latest()[MODEL].build.other_relations] == ["a", "c"]


@pytest.mark.parametrize(
    ("sql", "reads_name"),
    [
        ("select name from s where day > (select max(day) from own)", False),
        ("with old as (select * from own) select name from s where day > (select max(day) from old)", False),
        ("select s.*, s.name from s left join own o on s.id = o.id where o.id is null", False),
        ("with old as (select * from own) select s.id from s join old using (name)", True),
        ("select * from s where not exists (select 1 from own o where o.name = s.id)", True),
        ("select * from s where day > (select max(name.day) from own)", True),
        ("select * from s except select * from own", True),
        ("select to_json(o) from own o", True),
    ],
)
def test_columns_read_from_own_table_are_found_in_compiled_sql(sql, reads_name):
    names = find_names_read_with_table(sql, "snowflake", "own")
    assert (names is None or bool(names & {"name", "*"})) == reads_name


@pytest.mark.parametrize(
    "code",
    [
        "select name from s {% if is_incremental() %} where day > (select max(day) from {{ this }}) {% endif %}",
        "{% set last = run_query('select max(day) from ' ~ this) %} select name from s",
        "{% set query %} select max(day) from {{ this }} {% endset %} select name from s",
    ],
)
def test_only_the_watermark_cannot_be_masked(code):
    model = ModelSettings("trino", "sql", {"materialized": "incremental"}, reads_itself=True, raw_code=code)
    refused = [
        name
        for name in ("name", "day")
        if explain_unsupported_column(model, ColumnObligation("fixed", name), None)
    ]
    assert refused == ["day"]


def create_model(adapter, **settings):
    return FakeDbtAdapter(adapter, None).create_model("select * from people", **settings)


@pytest.mark.parametrize("materialized", ["dynamic_table", "interactive_table"])
def test_dynamic_table_export_must_be_created_with_a_column_list(materialized):
    model = create_model("snowflake", materialized=materialized)
    permitted = build_export_permit("id")
    model.get_relation = lambda: SimpleNamespace(type=materialized)
    assert needs_explicit_columns(model, permitted)
    unknown = StoredQuery(model, permitted, None)
    with pytest.raises(UnwritableError):
        unknown.require_recorded_query()
    write = RelationWrite("feed", replace(BUILD, definition=unknown.digest))
    StoredQuery(model, permitted, write).require_recorded_query()
    model.sql = "select id from people where has_consent"
    with pytest.raises(UnwritableError):
        StoredQuery(model, permitted, write).require_recorded_query()


def test_columns_that_spark_adds_to_a_hudi_snapshot_are_allowed():
    model = create_model("spark", materialized="snapshot", file_format="hudi")
    model.node.resource_type = "snapshot"
    vars(model.node.config).update(
        unique_key=["id", "ward"], snapshot_table_column_names={"id": "dbt_scd_id"}
    )
    names = ["id", "dbt_scd_id", "dbt_unique_key_2", "_hoodie_record_key", "dbt_unique_key_3"]
    model.engine.column_cache["built"] = dict.fromkeys(names, "string")
    assert open_relation(model).get_allowed_columns(build_export_permit("id")).keys() == set(names[:-1])


def test_relation_that_rejects_select_star_is_described_from_the_catalog():
    model = create_model("databricks", materialized="metric_view")
    model.adapter.get_columns_in_relation = lambda _: [SimpleNamespace(name="total", dtype="bigint")]
    assert open_relation(model).names == ["total"]


def test_external_table_has_a_location_to_delete():
    assert "s3://lake" in ModelSettings(
        "databricks", "sql", {"location_root": "s3://lake"}
    ).find_external_location("a")
    assert ModelSettings("databricks", "sql", {}).find_external_location("a") == ""
