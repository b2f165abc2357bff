"""Tests the builds that read or change a view without selecting it."""

import json
from contextlib import closing

import dagster as dg
import psycopg2
import pytest
from dagster_dbt.core import resource

from comity.node.client.relation_schemas import RelationsRequest
from comity.node.client.stored_data_schemas import PartitionName
from dbt_locations import build_dbt_definitions
from dbt_processes import DBT, run_dbt
from dbt_shop import select
from postgresql_server import run_postgresql
from study_coalitions import build_policy_toml

pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore::dagster.BetaWarning", "ignore::dagster.PreviewWarning"),
]

PEOPLE = "{{ source('crm', 'people') }}"
VIEW = "{{ config(materialized='view') }} "
CLASSES = '[column_classes]\npersonal = ["last_name"]\n'
ENTRIES = {
    "*/feed": 'outgoing\nkeep = ["id", "plan"]',
    "*/masked": 'internal\nmask = { plan = "hidden" }',
    "*/*": "internal",
}
COPY = "update {{ this }} as own set plan = last_name from raw.people where people.id = own.id"


def load_people(shop, count):
    shop.query(
        "create schema if not exists raw; create or replace table raw.people as select i as id, 'annual' as plan,"
        f" 'Zorb' || translate((i * 7919)::text, '0123456789', 'abcdefghij') as last_name from range({count}) t(i)"
    )


@pytest.fixture
def crm(shop):
    load_people(shop, 60)
    source = {"name": "crm", "schema": "raw", "tables": [{"name": "people"}]}
    (shop.folder / "models/sources.yml").write_text(json.dumps({"sources": [source]}))
    for name in ("models/repeat_buyers.sql", "models/schema.yml", "seeds/customers.csv"):
        (shop.folder / name).unlink()
    shop.write("macros", require_comity="{% macro require_comity() %}{% endmacro %}")
    shop.start(policy='closed = ["outgoing"]\n' + build_policy_toml(ENTRIES, more=CLASSES))
    return shop


def build(shop, runner, *models):
    """Build some models, and return whether all of them succeeded."""
    if runner == "command":
        return not shop.dbt("run", "--select", *models).status
    run_dbt([DBT, "parse", "--quiet"], shop.folder).check_returncode()
    job = shop.govern(build_dbt_definitions(shop.folder / "target/manifest.json", "run"))
    keys = list(map(dg.AssetKey, models))
    return job.execute_in_process(asset_selection=keys, raise_on_error=False).success


def read_lineage(shop, asset):
    return {version["actuation"]: version for version in shop.node.reader().get_lineage(asset)["actuations"]}


@pytest.mark.parametrize("runner", ["command", "dagster"])
def test_table_cites_the_current_rows_of_a_view_over_a_reloaded_source(crm, runner):
    crm.write(
        staged=f"{VIEW} select id, plan, last_name as holder from {PEOPLE}",
        joined=select("staged", materialized="view"),
        mart=select("staged"),
        feed="select id, plan from {{ ref('joined') }}",
    )
    crm.dbt("run").expect(0)
    built = crm.node.get_latest_version("staged")
    assert build(crm, runner, "mart")
    assert crm.node.get_latest_version("staged") == built

    load_people(crm, 70)
    assert build(crm, runner, "mart")

    staged = crm.node.get_latest_version("staged")
    lineage = read_lineage(crm, "mart")
    assert staged["rows"] == 70
    assert staged["digest"] == crm.node.get_latest_version("mart")["digest"]
    assert lineage[staged["actuation"]]["adopted"]
    assert not lineage[built["actuation"]]["adopted"]
    assert "personal" in json.dumps(crm.node.comity("why", "mart.holder"))
    # The new version of `staged` doesn't outdate the view over it.
    assert build(crm, runner, "feed")
    assert crm.node.get_latest_version("joined")["rows"] == 70


def test_postgresql_view_is_recorded_again_and_a_dropped_export_view_stops_nothing(crm):
    crm.write(
        staged=f"{VIEW} select id, plan from {PEOPLE}",
        members=select("staged", post_hook="update {{ this }} set plan = 'monthly'"),
        feed=select("members", materialized="view"),
    )
    with run_postgresql("UTC") as url:
        login = {"host": url.partition("host=")[2], "dbname": "postgres", "user": "comity"}
        target = login | {"type": "postgres", "password": "-", "port": 5432, "schema": "public"}
        profile = {"shop": {"target": "prod", "outputs": {"prod": target}}}
        (crm.folder / "profiles.yml").write_text(json.dumps(profile))
        with closing(psycopg2.connect(**login)) as connection, connection.cursor() as cursor:
            connection.autocommit = True
            cursor.execute("create schema raw; create table raw.people as select 1 as id, 'annual' as plan")
            crm.dbt("run").expect(0)
            cursor.execute("insert into raw.people values (2, 'annual')")
            crm.dbt("run", "--select", "members").expect(0)

    staged = crm.node.get_latest_version("staged")
    assert staged["rows"] == 2
    assert staged["actuation"] in read_lineage(crm, "members")


def test_changed_view_that_needs_a_build_stops_only_its_readers(crm):
    views = dict.fromkeys(("masked", "replaced", "staged"), f"{VIEW} select id, plan from {PEOPLE}")
    readers = {f"of_{name}": select(name) for name in views}
    crm.write(**views, **readers)
    crm.dbt("run").expect(0)
    load_people(crm, 70)
    crm.query("create or replace view replaced as select id, last_name as plan from raw.people")

    refused = crm.dbt("--json", "run", "--select", *readers)

    refused.expect(1, of_masked="error", of_replaced="error", of_staged="success")
    assert refused.report["models"]["of_masked"]["causes"] == ["content_changed"]
    assert [crm.node.get_latest_version(name)["rows"] for name in views] == [60, 60, 70]
    crm.node.comity("audit-mode", "start", *readers)
    crm.dbt("run", "--select", *readers).expect(0)
    rows = crm.node.comity("audit-mode", "report")["observations"]
    predicted = {row["asset"].partition("/")[2] for row in rows if row["code"] == "content_changed"}
    assert predicted == {"of_masked", "of_replaced"}
    crm.node.comity("audit-mode", "end", *readers)
    crm.dbt("run", "--select", "masked", "replaced", *readers).expect(0)


@pytest.mark.parametrize("runner", ["command", "dagster"])
def test_unselected_export_view_is_dropped_if_a_hook_copies_personal_values_behind_it(crm, runner):
    def write_hook(hook):
        crm.write(members=f"{{{{ config(post_hook={hook!r}) }}}} select id, plan from {PEOPLE}")

    write_hook("update {{ this }} set plan = 'monthly'")
    crm.write(feed=select("members", materialized="view"))
    crm.dbt("run").expect(0)
    assert build(crm, runner, "members")
    assert crm.query("select distinct plan from feed") == [("monthly",)]

    write_hook(COPY)
    is_built = build(crm, runner, "members")

    assert crm.query("select view_name from duckdb_views() where not internal") == []
    assert not is_built
    write_hook("update {{ this }} set plan = 'monthly'")
    assert build(crm, runner, "members", "feed")


def test_selected_export_view_is_dropped_even_if_a_failed_test_makes_dbt_skip_it(crm):
    members = f"select id, plan from {PEOPLE}"
    crm.write(members=members, feed=select("members", materialized="view"))
    crm.dbt("run").expect(0)
    crm.write(members=f"{{{{ config(post_hook={COPY!r}) }}}} {members}")
    crm.write("tests", has_no_rows=select("members"))

    crm.dbt("build").expect(1, members="success", feed="skipped")

    assert crm.query("select view_name from duckdb_views() where not internal") == []


def list_views(shop):
    return [name for (name,) in shop.query("select view_name from duckdb_views() where not internal")]


def write_members(shop, plan="plan", more=""):
    shop.write(members=f"select id, {plan} as plan{more} from {PEOPLE}")


@pytest.mark.parametrize("runner", ["command", "dagster"])
def test_table_is_refused_before_an_unselected_export_view_would_show_a_personal_column(crm, runner):
    write_members(crm, more=", 'x' as note")
    crm.write(
        staged=f"{VIEW} select id, plan as tier, note from {{{{ ref('members') }}}}",
        feed=f"{VIEW} select id, tier as plan from {{{{ ref('staged') }}}}",
    )
    crm.dbt("run").expect(0)
    # The export doesn't read these columns.
    write_members(crm, more=", last_name as note, last_name")
    assert build(crm, runner, "members")

    write_members(crm, "md5(last_name)", more=", last_name as note")
    assert not build(crm, runner, "members")

    assert crm.query("select distinct plan from feed") == [("annual",)]
    # Now the table is built, and the export is refused in its place.
    assert not build(crm, runner, "members", "feed")
    assert crm.query("select count(distinct plan) from members") == [(60,)]
    assert list_views(crm) == ["staged"]


def test_intermediate_view_is_refused_before_it_would_expose_a_personal_column(crm):
    crm.write(members=f"{VIEW} select id, plan from {PEOPLE}", feed=select("members", materialized="view"))
    crm.dbt("run").expect(0)
    crm.write(members=f"{VIEW} select id, last_name as plan from {PEOPLE}")

    refused = crm.dbt("--json", "run", "--select", "members")

    assert refused.report["models"]["members"]["causes"] == ["personal_kept"]
    assert crm.query("select distinct plan from feed") == [("annual",)]


def test_table_that_loses_a_filter_needs_its_export_view_in_the_same_run(crm):
    entries = {"*/active": 'internal\nwithout_flagged = ["has_left"]'} | ENTRIES
    policy = 'closed = ["outgoing"]\n' + build_policy_toml(entries, more=CLASSES)
    crm.harness.change_policy("home", [crm.node], policy)
    crm.write(
        active=f"select id, plan, id >= 10 as has_left from {PEOPLE}",
        members=select("active"),
        feed=select("members", materialized="view"),
    )
    crm.dbt("run").expect(0)
    crm.dbt("run", "--select", "members").expect(0)
    write_members(crm)

    crm.dbt("run", "--select", "members").expect(1, members="error")

    assert crm.query("select count(*) from feed") == [(10,)]
    crm.dbt("run", "--select", "members", "feed").expect(0)
    assert crm.query("select count(*) from feed") == [(60,)]


@pytest.mark.parametrize("selection", ["members", "members+"])
def test_export_view_is_dropped_if_it_shows_unclassified_pii(crm, selection):
    write_members(crm)
    crm.write(feed=select("members", materialized="view"))
    crm.dbt("run").expect(0)
    write_members(crm, "'user' || id || '@gmail.com'")

    assert "@gmail" not in crm.dbt("run", "--select", selection).expect(1).output

    assert list_views(crm) == []


@pytest.mark.parametrize(
    ("runner", "change"), [("command", "hook"), ("command", "macro"), ("dagster", "macro")]
)
def test_table_in_audit_mode_does_not_expose_values_through_an_enforced_view(
    crm, runner, change, monkeypatch
):
    monkeypatch.setattr(resource, "check_output", lambda _: b"installed: 1.11.0", raising=False)
    write_members(crm)
    crm.write(feed=select("members", materialized="view"))
    crm.dbt("run").expect(0)
    crm.node.comity("audit-mode", "start", "members")
    assert build(crm, runner, "members")
    assert list_views(crm) == ["feed"]
    if change == "hook":
        crm.write(members=f"{{{{ config(post_hook={COPY!r}) }}}} select id, plan from {PEOPLE}")
    else:
        write_members(crm, "md5({{ 'last_' ~ 'name' }})")

    assert build(crm, runner, "members")

    assert list_views(crm) == []
    rows = crm.node.comity("audit-mode", "report")["observations"]
    assert [row["asset"].partition("/")[2] for row in rows if row["code"] == "personal_kept"] == ["members"]


@pytest.mark.parametrize("runner", ["command", "dagster"])
def test_reader_of_unselected_views_cites_a_rebuilt_table_and_inherits_its_classes(crm, runner):
    write_members(crm)
    crm.write(
        near=f"{VIEW} select members.id, members.plan as tier, last_name as holder from {{{{ ref('members') }}}}"
        f" join {PEOPLE} using (id)",
        far=select("near", materialized="view"),
        mart="select id, {{ 'ti' ~ 'er' }} as level, holder from {{ ref('far') }}",
    )
    crm.dbt("run").expect(0)
    earlier = crm.node.get_latest_version("members")
    write_members(crm, "last_name")
    assert build(crm, runner, "members")

    assert build(crm, runner, "mart")

    lineage = read_lineage(crm, "mart")
    for name in ("members", "near", "far"):
        assert crm.node.get_latest_version(name)["actuation"] in lineage
    assert earlier["actuation"] not in lineage
    request = RelationsRequest(inputs=[PartitionName("mart")], with_permits=True)
    (mart,) = crm.node.bridge.find_relations(request).inputs
    assert mart.column_classes == {"id": [], "level": ["personal"], "holder": ["personal"]}


def test_replaced_view_over_a_rebuilt_table_stops_its_readers_as_audit_mode_predicts(crm):
    write_members(crm)
    views = dict.fromkeys(("replaced", "staged"), select("members", materialized="view"))
    readers = {f"of_{name}": select(name) for name in views}
    crm.write(**views, **readers)
    crm.dbt("run").expect(0)
    write_members(crm, "'monthly'")
    crm.dbt("run", "--select", "members").expect(0)
    crm.query("create or replace view replaced as select id, last_name as plan from raw.people")
    crm.node.comity("audit-mode", "start", *readers)
    crm.dbt("run", "--select", *readers).expect(0)
    rows = crm.node.comity("audit-mode", "report")["observations"]
    crm.node.comity("audit-mode", "end", *readers)

    crm.dbt("run", "--select", *readers).expect(1, of_replaced="error", of_staged="success")

    assert {row["asset"].partition("/")[2] for row in rows if row["code"] == "content_changed"} == {
        "of_replaced"
    }


def test_table_that_adoption_skipped_is_not_exported_as_an_unrecorded_source(crm, tmp_path):
    crm.write(members=f"{{{{ config(post_hook={COPY!r}) }}}} select id, plan from {PEOPLE}")
    run_dbt([DBT, "run", "--quiet"], crm.folder).check_returncode()
    assert crm.node.comity("adopt", "members", "--dbt", crm.folder, status=None)["adopted"] == []
    crm.query("create view wrapped as from members")

    def export(table):
        source = ("--from", crm.folder / "shop.duckdb", "--table", table)
        return str(crm.node.comity("export", "feed", *source, "--to", tmp_path / "feed.csv", status=None))

    for table in ("members", "wrapped"):
        report = export(table)
        assert not (tmp_path / "feed.csv").exists()
        assert "source_ambiguous" in report
    crm.dbt("run").expect(0)
    assert "personal_kept" in export("members")


AFTER_COMMIT = "{{ config(post_hook=after_commit('analyze missing')) }}"
# This commits the table in a way that only a hash reveals, as a killed build does.
UNSEEN_COMMIT = "{{ config(post_hook=['commit', 'analyze missing']) }}"


def write_failing_members(shop, failure):
    shop.write(members=f"{failure} select id, last_name as plan from {PEOPLE}")


@pytest.mark.parametrize(
    ("runner", "failure"), [("command", AFTER_COMMIT), ("command", UNSEEN_COMMIT), ("dagster", UNSEEN_COMMIT)]
)
def test_view_of_a_table_that_failed_after_its_commit_is_neither_recorded_nor_read(crm, runner, failure):
    write_members(crm)
    crm.write(staged=select("members", materialized="view"), feed=select("staged"), mart=select("staged"))
    crm.dbt("run").expect(0)
    crm.dbt("run", "--select", "members").expect(0)
    write_failing_members(crm, failure)
    assert not build(crm, runner, "members")
    versions = list(map(crm.node.get_latest_version, ("staged", "feed", "mart")))

    assert not build(crm, runner, "feed", "mart")

    assert crm.query("select plan from feed union select plan from mart") == [("annual",)]
    assert list(map(crm.node.get_latest_version, ("staged", "feed", "mart"))) == versions
    write_members(crm)
    crm.dbt("run", "--select", "members", "staged", "feed", "mart").expect(0)


@pytest.mark.parametrize("replaced", ["table members", "view near"])
def test_export_is_refused_if_a_relation_behind_its_view_was_replaced(crm, replaced):
    write_members(crm)
    crm.write(
        near=select("members", materialized="view"),
        far=select("near", materialized="view"),
        feed=select("far"),
    )
    crm.dbt("run").expect(0)
    crm.query(f"create or replace {replaced} as select id, last_name as plan from raw.people")

    crm.dbt("run", "--select", "feed").expect(1, feed="error")
    crm.dbt("run", "--select", "far", "feed").expect(1)

    assert crm.query("select distinct plan from feed") == [("annual",)]


@pytest.mark.parametrize(("runner", "failure"), [("command", UNSEEN_COMMIT), ("dagster", AFTER_COMMIT)])
def test_export_view_is_dropped_only_if_a_failed_build_has_changed_its_table(crm, runner, failure):
    write_members(crm)
    crm.write(feed=select("members", materialized="view"))
    crm.dbt("run").expect(0)
    write_failing_members(crm, "{{ config(post_hook='analyze missing') }}")
    assert not build(crm, runner, "members", "feed")
    assert crm.query("select distinct plan from feed") == [("annual",)]
    write_failing_members(crm, failure)

    assert not build(crm, runner, "members", "feed")

    assert list_views(crm) == []
    write_members(crm)
    crm.dbt("run", "--select", "members", "feed").expect(0)


def test_export_view_is_dropped_if_its_table_in_audit_mode_fails_after_its_commit(crm):
    write_members(crm)
    crm.write(feed=select("members", materialized="view"))
    crm.dbt("run").expect(0)
    crm.node.comity("audit-mode", "start", "members")
    write_failing_members(crm, AFTER_COMMIT)

    crm.dbt("run", "--select", "members").expect(1)

    assert list_views(crm) == []


@pytest.mark.parametrize("selection", ["other", "mart"])
def test_next_command_drops_an_export_view_over_an_unfinished_build(crm, selection):
    write_members(crm)
    crm.write(feed=select("members", materialized="view"), mart=select("members"), other="select 1 as id")
    crm.dbt("run").expect(0)
    write_members(crm, "error('stopped')")
    crm.dbt("run", "--select", "members").expect(1)
    # This is what a build leaves behind if it is killed after its commit.
    crm.query("create or replace table members as select id, last_name as plan from raw.people")

    crm.dbt("run", "--select", selection).expect(int(selection == "mart"))

    assert list_views(crm) == []


def test_view_is_compared_although_the_project_now_configures_a_table(crm):
    crm.write(staged=f"{VIEW} select id, plan from {PEOPLE}", mart=select("staged"))
    crm.dbt("run").expect(0)
    crm.write(staged=f"{{{{ config(materialized='table') }}}} select id, plan from {PEOPLE}")
    load_people(crm, 70)

    crm.dbt("run", "--select", "mart").expect(0)

    staged = crm.node.get_latest_version("staged")
    assert staged["rows"] == 70
    assert staged["actuation"] in read_lineage(crm, "mart")


@pytest.mark.parametrize("runner", ["command", "dagster"])
def test_input_without_a_record_stops_only_its_readers_and_their_descendants(crm, runner):
    write_members(crm)
    crm.write(mart=select("members"), feed=select("mart"), other=f"select id from {PEOPLE}")

    assert not build(crm, runner, "mart", "feed", "other")

    assert crm.query("show tables") == [("other",)]
    assert crm.node.get_latest_version("other")["rows"] == 60
    crm.dbt("run", "--select", "members", "mart", "feed").expect(0)


def test_view_whose_test_failed_is_unblocked_by_a_build_after_its_source_is_corrected(crm):
    crm.write(staged=f"{VIEW} select id, plan from {PEOPLE}", mart=select("staged"))
    crm.write("tests", has_few_rows="select id from {{ ref('staged') }} where id >= 50")
    crm.dbt("build").expect(1, mart="skipped")
    load_people(crm, 50)
    assert "comity dbt build" in crm.dbt("run", "--select", "mart").expect(1).output

    crm.dbt("build", "--select", "staged").expect(0)

    crm.dbt("run", "--select", "mart").expect(0)


def write_view(shop, name, parent, failure=""):
    shop.write(**{name: failure + select(parent, materialized="view")})


@pytest.fixture
def two_tables(crm):
    write_members(crm)
    crm.write(successor=f"select id, plan from {PEOPLE}")
    write_view(crm, "staged", "members")
    write_view(crm, "feed", "staged")
    return crm


def expose_last_names(shop):
    shop.write(successor=f"select id, last_name as plan from {PEOPLE}")
    return shop.dbt("run", "--select", "successor")


@pytest.mark.parametrize(
    ("runner", "failure", "name", "parent"),
    [("command", AFTER_COMMIT, "feed", "staged"), ("dagster", UNSEEN_COMMIT, "staged", "members")],
)
def test_export_view_is_dropped_only_if_a_failed_build_has_changed_a_query(
    two_tables, runner, failure, name, parent
):
    shop = two_tables
    shop.dbt("run").expect(0)
    write_view(shop, name, parent, failure)
    assert not build(shop, runner, name)
    assert "feed" in list_views(shop)

    write_view(shop, name, "successor", failure)
    assert not build(shop, runner, name)

    assert "feed" not in list_views(shop)
    write_view(shop, name, parent)
    shop.dbt("run", "--select", "+feed").expect(0)
    shop.dbt("run", "--select", "successor").expect(0)
    assert "feed" in list_views(shop)


def test_export_view_is_dropped_if_its_first_build_stores_it_and_fails(two_tables):
    shop = two_tables
    shop.dbt("run", "--exclude", "feed").expect(0)
    shop.query("create view feed as select 1 as id")
    shop.write(feed=f"{VIEW} select missing from {{{{ ref('staged') }}}}")
    shop.dbt("run", "--select", "feed").expect(1)
    assert shop.query("from feed") == [(1,)]
    write_view(shop, "feed", "staged", AFTER_COMMIT)

    shop.dbt("run", "--select", "feed").expect(1)

    assert "feed" not in list_views(shop)


@pytest.mark.parametrize("is_recorded", [False, True])
def test_next_command_drops_an_export_view_whose_build_was_killed(two_tables, is_recorded):
    shop = two_tables
    shop.dbt("run", *(() if is_recorded else ("--exclude", "feed"))).expect(0)
    write_view(shop, "feed", "successor", AFTER_COMMIT)
    shop.dbt("run", "--select", "feed").expect(1)
    # A killed process would have left the view.
    shop.query("create view feed as from successor")
    write_view(shop, "feed", "staged")
    shop.harness.restart(shop.node)

    expose_last_names(shop).expect(0)

    assert "feed" not in list_views(shop)


def test_table_is_refused_if_an_export_shows_it_through_a_query_from_audit_mode(two_tables):
    shop = two_tables
    shop.dbt("run").expect(0)
    shop.node.comity("audit-mode", "start", "staged")
    write_view(shop, "staged", "successor")
    shop.dbt("run", "--select", "staged").expect(0)
    write_view(shop, "staged", "members")

    expose_last_names(shop).expect(1)

    assert shop.query("select distinct plan from feed") == [("annual",)]
