"""Tests the builds that retain rows which an earlier build stored without a record."""

import shutil
import signal
from uuid import uuid4

import pytest
from dagster_dbt.core import resource

from comity.node.api import leases
from comity.node.client.column_schemas import ColumnClassesRequest
from comity.node.client.relation_schemas import RelationsRequest
from comity.node.client.stored_data_schemas import INSPECTION_LABELS, get_inspection_label
from dbt_locations import build_dbt_definitions
from dbt_processes import DBT, run_dbt
from dbt_shop import select
from study_coalitions import back_up_node, build_policy_toml, restore_node

pytestmark = pytest.mark.slow

ENTRIES = {
    "*/feed": 'outgoing\nkeep = ["id", "area"]',
    "*/customers": 'internal\ncolumn_classes = { personal = ["email"] }',
    "*/**": "internal",
}
LEAK = "region || left(email, 3)"
AFTER_COMMIT = "{{ config(post_hook=after_commit('analyze missing')) }}"
# This commits the rows in a way that only a hash reveals, as a killed build does.
UNSEEN_COMMIT = "{{ config(post_hook=['commit', 'analyze missing']) }}"
ROLLBACK = "{{ config(post_hook='analyze missing') }}"
# Only DuckDB can parse the factorial.
UNPARSED_LEAK = f"case when 5! > 1 then {LEAK} end"
KILLING_PLUGIN = """
import os
import signal

from dbt.adapters.duckdb.plugins import BasePlugin


class Plugin(BasePlugin):
    def configure_connection(self, connection):
        connection.create_function(
            "kill_dbt", lambda: os.kill(os.getpid(), signal.SIGKILL), [], "integer", side_effects=True
        )
"""


@pytest.fixture
def project(shop):
    shop.start(policy=build_policy_toml(ENTRIES))
    (shop.folder / "models/repeat_buyers.sql").unlink()
    (shop.folder / "models/schema.yml").unlink()
    shop.write(feed=select("history", materialized="table"))
    return shop


def write_history(shop, area="region", config=""):
    query = f"select id, {area} as area from {{{{ ref('customers') }}}}"
    shop.write(history="{{ config(materialized='incremental') }} " + f"{config} {query}")


def write_snapshot(shop, area="region", config=""):
    settings = "{{ config(unique_key='id', strategy='check', check_cols='all', target_schema='main') }}"
    query = f"select id, {area} as area from {{{{ ref('customers') }}}}"
    shop.write(
        "snapshots", history=f"{{% snapshot history %}} {settings} {config} {query} {{% endsnapshot %}}"
    )


def build(shop, runner):
    if runner == "command":
        return shop.build(runner)
    run_dbt([DBT, "parse", "--quiet"], shop.folder).check_returncode()
    # dagster-dbt caches a manifest by its path, which would hide the edits.
    manifest = shop.folder / "target/manifest.json"
    copy = shutil.copy(manifest, manifest.with_stem(uuid4().hex))
    return shop.govern(build_dbt_definitions(copy, "build")).execute_in_process(raise_on_error=False).success


def add_killing_plugin(shop):
    (shop.folder / "killer.py").write_text(KILLING_PLUGIN)
    profiles = shop.folder / "profiles.yml"
    plugins = "type: duckdb\n      module_paths: [.]\n      plugins: [{module: killer}]"
    profiles.write_text(profiles.read_text().replace("type: duckdb", plugins))


def is_area_personal(shop):
    classes = shop.node.bridge.find_column_classes(ColumnClassesRequest("history", ["area"])).classes
    return "personal" in classes.get("area", ())


@pytest.mark.parametrize(("runner", "failure"), [("command", AFTER_COMMIT), ("dagster", UNSEEN_COMMIT)])
def test_retained_rows_keep_the_classes_of_a_build_without_a_record(project, runner, failure):
    write_history(project)
    assert build(project, runner)
    exported = project.query("from feed")
    write_history(project, LEAK, failure)
    assert not build(project, runner)
    write_history(project)

    assert not build(project, runner)

    assert is_area_personal(project)
    assert project.query("from feed") == exported
    assert "full_refresh=true" in project.read_messages()
    write_history(project, config="{{ config(full_refresh=true) }}")
    assert build(project, runner)
    assert project.query("from feed") == exported


def test_snapshot_keeps_the_classes_of_a_first_build_without_a_record(project):
    write_snapshot(project, LEAK, UNSEEN_COMMIT)
    project.dbt("build").expect(1, history="error")
    write_snapshot(project)

    output = project.dbt("build").expect(1, history="success", feed="error").output

    assert is_area_personal(project)
    assert "full-refresh" not in output
    assert "full_refresh" not in output


def test_rows_that_are_rolled_back_or_replaced_leave_no_class(project):
    write_history(project)
    project.dbt("build").expect(0)
    for failure, options in ((ROLLBACK, ()), (AFTER_COMMIT, ("--full-refresh",))):
        write_history(project, LEAK, failure)
        project.dbt("build").expect(1, history="error")
        write_history(project)

        project.dbt("build", *options).expect(0, feed="success")


def test_retry_of_a_build_that_stored_harmless_rows_needs_no_full_refresh(project):
    write_history(project, config=AFTER_COMMIT)
    project.dbt("build").expect(1, history="error")
    write_history(project)

    project.dbt("build").expect(0, feed="success")


def test_copy_by_a_removed_hook_is_found_in_rows_without_a_record(project):
    write_history(project)
    project.dbt("build").expect(0)
    copy = "update history set area = email from customers where customers.id = history.id"
    write_history(project, config=f"{{{{ config(post_hook=['{copy}', 'commit', 'analyze missing']) }}}}")
    project.dbt("build").expect(1, history="error")
    write_history(project)

    project.dbt("build").expect(1, history="success", feed="error")

    assert is_area_personal(project)


def test_table_that_an_unfinished_build_has_changed_must_be_rebuilt_instead_of_adopted(project):
    write_history(project)
    project.dbt("build").expect(0)
    version = project.node.get_latest_version("history")
    write_history(project, LEAK, UNSEEN_COMMIT)
    project.dbt("build").expect(1, history="error")
    write_history(project)

    report = project.node.comity("inspect", "history", "--dbt", project.folder, status=1)
    (entry,) = report["assets"]
    assert get_inspection_label(entry["status"], entry["reason"]) != INSPECTION_LABELS["changed"]
    project.node.comity("adopt", "history", "--dbt", project.folder, status=1)
    assert project.node.get_latest_version("history")["actuation"] == version["actuation"]

    project.dbt("build", "--full-refresh").expect(0)
    assert project.inspect()["history"] == "matches"


def test_table_of_a_first_build_without_a_record_cannot_be_adopted(project):
    write_history(project, LEAK, UNSEEN_COMMIT)
    project.dbt("build").expect(1, history="error")
    write_history(project)

    project.node.comity("adopt", "history", "--dbt", project.folder, status=1)

    project.dbt("build", "--select", "feed").expect(1)


@pytest.mark.parametrize("runner", ["command", "dagster"])
def test_rows_whose_classes_were_never_determined_must_be_discarded(project, runner):
    write_history(project)
    assert build(project, runner)
    exported = project.query("from feed")
    version = project.node.get_latest_version("history")
    write_history(project, UNPARSED_LEAK, UNSEEN_COMMIT)
    assert not build(project, runner)
    write_history(project)

    assert not build(project, runner)

    assert project.node.get_latest_version("history")["actuation"] == version["actuation"]
    assert project.query("from feed") == exported
    assert "--full-refresh" in project.read_messages()
    project.dbt("build", "--full-refresh").expect(0, feed="success")
    assert project.query("from feed") == exported


def test_untraced_build_that_is_killed_cannot_pass_its_rows_to_other_code(project, monkeypatch):
    write_history(project)
    project.dbt("build").expect(0)
    exported = project.query("from feed")
    add_killing_plugin(project)
    write_history(project, UNPARSED_LEAK, "{{ config(post_hook=after_commit('select kill_dbt()')) }}")
    assert project.dbt("build").status == -signal.SIGKILL
    write_history(project)
    # The node must remember the build across a restart, which also ends the killed step's lease.
    monkeypatch.setattr(leases, "RESTART_GRACE_S", 0.0)
    project.harness.restart(project.node)

    project.dbt("build").expect(1, history="error")

    assert project.query("from history") != exported == project.query("from feed")


def test_untraced_build_can_be_repeated_without_the_hook_that_failed(project):
    write_history(project)
    project.dbt("build").expect(0)
    write_history(project, UNPARSED_LEAK, UNSEEN_COMMIT)
    project.dbt("build").expect(1, history="error")
    write_history(project, UNPARSED_LEAK)

    project.dbt("build").expect(1, history="success", feed="error")

    assert is_area_personal(project)


def test_untraced_build_cannot_be_repeated_with_other_variables(project):
    write_history(project)
    project.dbt("build").expect(0)
    area = f"{{{{ {UNPARSED_LEAK!r} if var('is_detailed', false) else 'region' }}}}"
    write_history(
        project, area, "{{ config(post_hook=after_commit('analyze ' ~ var('table', 'customers'))) }}"
    )
    project.dbt("build", "--vars", "{is_detailed: true, table: missing}").expect(1, history="error")

    project.dbt("build").expect(1, history="error")

    project.dbt("--unbound-reads", "allow", "run", "--select", "history").expect(0, history="success")


def test_syntax_error_gives_no_class_to_a_table_without_a_hash(project):
    # These rows have no record, so no hash can show that a failed build has left them unchanged.
    write_history(project)
    run_dbt([DBT, "build"], project.folder, COMITY_GOVERNED="1").check_returncode()
    write_history(project, "region +* 1")
    project.dbt("build").expect(1, history="error")
    write_history(project)

    project.dbt("build").expect(0, feed="success")


def test_rows_of_a_hook_cannot_be_kept_without_the_table_that_it_read(project):
    write_history(project)
    project.dbt("build").expect(0)
    copy = "update history set area = email from customers where customers.id = history.id"
    write_history(project, config=f"{{{{ config(post_hook=['{copy}', 'commit', 'analyze missing']) }}}}")
    project.dbt("build").expect(1, history="error")
    project.write(history="{{ config(materialized='incremental') }} select 0 as id, 'north' as area")

    project.dbt("build").expect(1, history="error")


@pytest.mark.parametrize("runner", ["command", "dagster"])
def test_values_that_another_models_hook_has_copied_outlast_the_hook(project, runner):
    # The hook's table has no other connection to the personal data.
    history = "{{ config(materialized='incremental') }} select 1 as id, 'north' as area"
    project.write(history=history + " {% if is_incremental() %} where false {% endif %}")
    project.dbt("build").expect(0)
    exported = project.query("from feed")
    copy = "update history set area = email from customers where customers.id = history.id"
    project.write(fixup=select("customers", post_hook=copy))
    if runner == "command":
        project.dbt("run", "--select", "fixup").expect(0)
    else:
        assert project.materialize("build", exclude="history feed").success
    (project.folder / "models/fixup.sql").unlink()

    project.node.comity("adopt", "history", "--dbt", project.folder, status=1)
    project.dbt("build").expect(1, history="success", feed="error")

    assert is_area_personal(project)
    assert project.query("from feed") == exported
    assert not project.node.bridge.find_relations(RelationsRequest(defined=["history"])).hook_targets


def test_refusal_does_not_blame_an_incremental_model_without_personal_columns(project):
    write_history(project)
    customers = "{{ ref('customers') }}"
    query = f"select id, {LEAK} as area from {{{{ ref('history') }}}} join {customers} using (id)"
    project.write(feed="{{ config(materialized='table') }} " + query)

    output = project.dbt("build").expect(1, history="success", feed="error").output

    assert "full_refresh" not in output


@pytest.mark.parametrize("write", [write_history, write_snapshot])
def test_rows_from_audit_mode_keep_their_classes_after_the_sql_is_corrected(project, write):
    project.node.comity("audit-mode", "start", "*/**")
    for area in (LEAK, "region"):
        write(project, area)
        project.dbt("build").expect(0)
    project.node.comity("audit-mode", "end", "*/**")

    report = project.node.comity("adopt", "*", "--dbt", project.folder, "--allow-skip")
    project.dbt("build").expect(1, history="success", feed="error")

    assert {"history", "feed"} <= set(report["not_adoptable"])
    assert is_area_personal(project)


def test_export_from_audit_mode_cannot_be_adopted_by_correcting_only_its_sql(project):
    query = "{{ config(materialized='table') }} select id, %s as area from {{ ref('customers') }}"
    write_history(project)
    project.write(feed=query % LEAK)
    project.node.comity("audit-mode", "start", "*/**")
    project.dbt("build").expect(0)
    project.node.comity("audit-mode", "end", "*/**")
    project.write(feed=query % "region")

    report = project.node.comity("adopt", "*", "--dbt", project.folder, "--allow-skip")

    assert set(report["not_adoptable"]) == {"feed"}
    project.dbt("build").expect(0)


def test_only_a_table_with_lost_classes_from_audit_mode_needs_a_full_refresh(project):
    project.node.comity("audit-mode", "start", "*/**")
    project.write(
        renamed="{{ config(materialized='incremental') }} select email as login from {{ ref('customers') }}"
    )
    for area in (LEAK, "region"):
        write_history(project, area)
        project.dbt("build").expect(0)
    project.node.comity("audit-mode", "end", "*/**")

    report = project.node.comity("adopt", "*", "--dbt", project.folder, "--allow-skip")

    assert set(report["not_adoptable"]) - {"feed"} == {"history"}
    project.dbt("build", "--full-refresh").expect(0, feed="success")


def test_rows_that_were_written_without_comity_are_compared_before_they_are_kept(project):
    write_history(project)
    project.dbt("build").expect(0)
    project.query("delete from history where id = 1")
    project.dbt("build").expect(0)
    exported = project.query("from feed")
    project.query("insert into history select id, email from customers")

    project.dbt("build").expect(1, history="success", feed="error")

    assert is_area_personal(project)
    assert project.query("from feed") == exported


@pytest.mark.parametrize("runner", ["command", "dagster"])
def test_values_that_another_models_hook_copied_in_audit_mode_outlast_the_hook(project, runner, monkeypatch):
    # `dbt --version` would check online for updates.
    monkeypatch.setattr(resource, "check_output", lambda _: b"installed: 1.11.0", raising=False)
    write_snapshot(project)
    copy = "update history set area = email from customers where customers.id = history.id"
    project.write(fixup=select("history", post_hook=copy))
    project.node.comity("audit-mode", "start", "*/**")
    assert project.build(runner)
    (project.folder / "models/fixup.sql").unlink()
    project.node.comity("audit-mode", "end", "*/**")

    report = project.node.comity("adopt", "*", "--dbt", project.folder, "--allow-skip")
    project.dbt("build", "--full-refresh").expect(1, history="success", feed="error")

    assert {"history", "feed"} <= set(report["not_adoptable"])


def test_why_distinguishes_a_refused_export_from_a_failed_one(project):
    write_history(project)
    project.dbt("build").expect(0)
    write_history(project, LEAK)
    project.dbt("build").expect(1, history="success", feed="error")
    (refused,) = project.node.comity("why", "feed")["gaps"]
    write_history(project, config=ROLLBACK)
    project.dbt("build").expect(1, history="error")
    (failed,) = project.node.comity("why", "history")["gaps"]

    assert refused["kind"] == failed["kind"] == "unfinished_start"
    assert refused["message"].replace("feed", "history") != failed["message"]


def build_without_comity(shop):
    run_dbt([DBT, "build"], shop.folder, COMITY_GOVERNED="1").check_returncode()


@pytest.mark.parametrize(("runner", "write"), [("command", write_snapshot), ("dagster", write_history)])
def test_rows_from_before_comity_get_the_class_of_the_values_that_they_copy(project, runner, write):
    write(project, "email")
    build_without_comity(project)
    project.query("drop table feed")
    write(project)

    assert not build(project, runner)

    assert is_area_personal(project)
    assert not project.query("from information_schema.tables where table_name = 'feed'")


def test_clean_rows_from_before_comity_are_kept_and_not_compared_again(project):
    write_history(project)
    build_without_comity(project)
    before = project.query("from history")

    project.dbt("build").expect(0, feed="success")

    assert sorted(project.query("from history")) == sorted(before * 2)
    assert not project.node.bridge.find_relations(RelationsRequest(defined=["history"])).untraced_keys


def test_rows_that_cannot_be_compared_are_neither_adopted_nor_kept_without_a_waiver(project):
    # Only a query that reads `email` fails.
    contacts = "select id, region, email::integer as email from {{ ref('customers') }}"
    history = "select id, region as area from {{ ref('contacts') }}"
    project.write(
        contacts="{{ config(materialized='view') }} " + contacts,
        history="{{ config(materialized='incremental') }} " + history,
    )
    build_without_comity(project)
    before = project.query("from history")

    report = project.node.comity("adopt", "history", "--dbt", project.folder, status=1)
    project.dbt("build").expect(1, contacts="success", history="error")

    assert report["not_adoptable"] == ["history"]
    assert project.query("from history") == before
    project.dbt("--unbound-reads", "allow", "build").expect(0, history="success")


@pytest.mark.parametrize("has_record", [False, True])
def test_table_with_copied_values_is_not_adopted_and_neither_are_its_readers(project, has_record):
    project.write(
        history="{{ config(materialized='table') }} select id, region as area from {{ ref('customers') }}",
        initials="{{ config(materialized='view') }} select left(area, 2) as area from {{ ref('history') }}",
    )
    if has_record:
        project.dbt("build").expect(0)
    else:
        build_without_comity(project)
    project.query("update history set area = email from customers where customers.id = history.id")

    report = project.node.comity("adopt", "*", "--dbt", project.folder, status=1)

    assert {"history", "initials"} <= set(report["not_adoptable"])
    assert "customers" not in report["not_adoptable"]
    project.dbt("build", "--select", "feed").expect(1)
    project.query("update history set area = 'west'")
    project.node.comity("adopt", "history", "--dbt", project.folder)
    project.dbt("build", "--select", "feed").expect(0)


def test_copied_values_are_adopted_once_their_class_is_declared(project):
    write_snapshot(project, "email")
    build_without_comity(project)
    write_snapshot(project)
    project.node.comity("adopt", "+history", "--dbt", project.folder, status=1)
    column = "{name: area, config: {meta: {comity: {data_class: personal}}}}"
    (project.folder / "snapshots/schema.yml").write_text(
        f"snapshots: [{{name: history, columns: [{column}]}}]"
    )

    project.node.comity("adopt", "+history", "--dbt", project.folder)

    assert is_area_personal(project)


def test_hook_targets_are_remembered_although_the_job_in_audit_mode_is_killed(project):
    project.write(history="{{ config(materialized='incremental') }} select 1 as id, 'north' as area")
    add_killing_plugin(project)
    copy = "update history set area = email from customers where customers.id = history.id"
    project.write(fixup=select("history", post_hook=[copy, "commit", "select kill_dbt()"]))
    project.node.comity("audit-mode", "start", "*/**")

    assert project.dbt("build").status == -signal.SIGKILL

    assert project.node.bridge.find_relations(RelationsRequest(defined=["history"])).hook_targets


@pytest.fixture
def gym(shop):
    """A project whose sources aren't governed, as with the policy that `comity init` proposes."""
    entries = {"*/feed": ENTRIES["*/feed"], "*/*": "internal"}
    shop.start(policy=build_policy_toml(entries, more='[column_classes]\npersonal = ["email"]\n'))
    (shop.folder / "models/repeat_buyers.sql").unlink()
    (shop.folder / "models/schema.yml").write_text(
        "sources: [{name: raw, tables: [{name: members}, {name: visits}, {name: missing}]}]"
    )
    shop.query("create schema raw")
    shop.query(
        "create table raw.members as select i as id, 'Zorb' || md5(i::text) as email from range(60) t(i)"
    )
    shop.query("create table raw.visits as select i as id, 'north' as region from range(60) t(i)")
    shop.write(feed=select("history", materialized="table"))
    return shop


def write_visits(shop, area="region", *, joins_members=True):
    join = " join {{ source('raw', 'members') }} using (id)" * joins_members
    query = f"select id, {area} as area from {{{{ source('raw', 'visits') }}}}{join}"
    shop.write(history="{{ config(materialized='incremental') }} " + query)


@pytest.mark.parametrize("joins_members", [True, False])
def test_copies_from_an_ungoverned_source_are_found_even_if_it_is_no_longer_read(gym, joins_members):
    write_visits(gym, "email")
    build_without_comity(gym)
    write_visits(gym, joins_members=joins_members)

    report = gym.node.comity("adopt", "*", "--dbt", gym.folder, status=1)
    gym.dbt("build").expect(1, history="success", feed="error")

    assert set(report["not_adoptable"]) == {"history", "feed"}
    assert is_area_personal(gym)


def test_rows_of_a_build_that_a_restore_lost_are_not_adopted(gym):
    write_visits(gym)
    gym.dbt("build").expect(0)
    backup = back_up_node(gym.node)
    write_visits(gym, "left(email, 6)")
    gym.dbt("build").expect(1, history="success", feed="error")
    write_visits(gym)
    restore_node(gym.harness, gym.node, backup)
    gym.node.comity("node", "restore", "--confirm")

    report = gym.node.comity("adopt", "history", "--dbt", gym.folder, status=1)

    assert report["not_adoptable"] == ["history"]
    gym.dbt("build").expect(1, history="error")


@pytest.mark.parametrize(("area", "status"), [("region", 1), ("login", 0)])
def test_only_a_current_source_explains_the_personal_values_in_old_rows(gym, area, status):
    gym.query("create or replace table raw.members as select *, email as login from raw.members")
    write_visits(gym, "email")
    build_without_comity(gym)
    write_visits(gym, area)

    gym.node.comity("adopt", "history", "--dbt", gym.folder, status=status)


def test_empty_view_and_seed_with_outdated_contents_are_not_adopted(gym):
    query = "{{ config(materialized='view') }} select id, %s as area from {{ source('raw', 'members') }} where id < 0"
    gym.write(history=query % "email")
    (gym.folder / "seeds/tiers.csv").write_text("label\ngold\n")
    build_without_comity(gym)
    gym.write(history=query % "'north'")
    gym.query("insert into tiers select email from raw.members")

    report = gym.node.comity("adopt", "history,tiers", "--dbt", gym.folder, status=1)

    assert report["not_adoptable"] == ["history", "tiers"]


@pytest.mark.parametrize(
    ("stored", "selected"),
    [
        ("email", "extra"),
        ("{'email': email, 'plan': 'gold'}", "extra.email"),
        ("json_object('email', email, 'plan', 'gold')::text", "extra ->> 'email'"),
    ],
)
def test_old_rows_are_compared_with_fields_and_with_columns_of_ephemeral_models(gym, stored, selected):
    gym.query(f"create or replace table raw.members as select id, {stored} as extra from raw.members")
    members = f"select id, {selected} as email from {{{{ source('raw', 'members') }}}}"
    is_nested = selected != "extra"
    gym.write(staged="{{ config(materialized='ephemeral') }} " + members)
    query = "{{ config(materialized='incremental') }} select id, %s as area from %s"
    parent = "{{ source('raw', 'members') }}" if is_nested else "{{ ref('staged') }}"
    gym.write(history=query % (selected if is_nested else "email", parent))
    build_without_comity(gym)
    gym.write(history=query % (selected.replace("email", "plan") if is_nested else "'north'", parent))

    gym.dbt("build").expect(1, history="success", feed="error")

    assert is_area_personal(gym)


@pytest.mark.parametrize(
    "query",
    [
        "select id, extra as email from %s",
        "with named as (select id, extra as email from %s) select * from named",
    ],
)
def test_name_that_an_ephemeral_model_gives_a_column_keeps_its_class_after_audit_mode(gym, query):
    gym.query("alter table raw.members rename email to extra")
    gym.write(
        staged="{{ config(materialized='ephemeral') }} " + query % "{{ source('raw', 'members') }}",
        feed="{{ config(materialized='table') }} select id, email as area from {{ ref('staged') }}",
    )
    gym.node.comity("audit-mode", "start", "*/**")
    gym.dbt("build").expect(0)
    gym.node.comity("audit-mode", "end", "*/**")

    report = gym.dbt("--json", "build").expect(1).report

    assert "personal_kept" in report["models"]["feed"]["causes"]


def test_name_that_is_personal_in_one_model_is_harmless_in_another_source(shop):
    entries = {"*/members": 'internal\ncolumn_classes = { personal = ["name"] }', "*/*": "internal"}
    shop.start(policy=build_policy_toml(entries))
    (shop.folder / "models/schema.yml").write_text(
        "sources: [{name: raw, tables: [{name: people}, {name: clubs}]}]"
    )
    shop.query("create schema raw")
    for table in ("people", "clubs"):
        shop.query(
            f"create table raw.{table} as select i as id, '{table}' || md5(i::text) as name from range(60) t(i)"
        )
    query = (
        "{{ config(materialized='incremental') }} select id, club, %s as area"
        " from {{ ref('members') }} join {{ ref('places') }} using (id)"
    )
    shop.write(
        members="select * from {{ source('raw', 'people') }}",
        places="select id, name as club from {{ source('raw', 'clubs') }}",
        history=query % "name",
    )
    build_without_comity(shop)
    shop.write(history=query % "'north'")

    report = shop.node.comity("adopt", "+history", "--dbt", shop.folder, status=1)
    shop.dbt("build", "--select", "+history").expect(0)

    assert report["not_adoptable"] == ["history"]
    classes = shop.node.bridge.find_column_classes(ColumnClassesRequest("history", ["area", "club"])).classes
    assert (classes["area"], classes.get("club", [])) == (["personal"], [])


def test_adopted_model_inherits_the_class_of_a_column_that_staging_renamed(gym):
    # Without rows, no search of values can reveal the class.
    gym.query("delete from raw.members")
    gym.write(
        staged="select id, email as area from {{ source('raw', 'members') }}",
        history=select("staged", materialized="table"),
    )
    build_without_comity(gym)

    gym.node.comity("adopt", "+history", "--dbt", gym.folder)

    assert is_area_personal(gym)


def test_source_that_cannot_be_read_is_not_assumed_to_be_unrelated(gym):
    write_visits(gym, "email")
    build_without_comity(gym)
    write_visits(gym, joins_members=False)
    gym.query("alter table raw.members rename to people")
    gym.query("create view raw.members as select id, email::integer as email from raw.people")

    report = gym.node.comity("adopt", "history", "--dbt", gym.folder, status=1)
    gym.dbt("build").expect(1, history="error")

    assert report["not_adoptable"] == ["history"]


def test_source_whose_file_is_missing_does_not_prevent_an_adoption(gym):
    write_visits(gym)
    (gym.folder / "models/files.yml").write_text(
        "sources: [{name: files, meta: {external_location: 'gone/{name}.csv'}, tables: [{name: leads}]}]"
    )
    build_without_comity(gym)

    gym.node.comity("adopt", "history", "--dbt", gym.folder)


def test_column_behind_an_ephemeral_model_is_compared_although_untraced_sql_mentions_it(gym):
    gym.query("alter table raw.members rename email to extra")
    members = "select id, extra as email from {{ source('raw', 'members') }}"
    gym.write(staged="{{ config(materialized='ephemeral') }} " + members)
    query = "{{ config(materialized='table') }} select id, %s as area from {{ ref('staged') }}"
    gym.write(history=query % "email")
    build_without_comity(gym)
    gym.write(
        regions="select id, region, hash(*columns(*)) as extra from {{ source('raw', 'visits') }}",
        history=query % "region" + " join {{ ref('regions') }} using (id)",
    )
    gym.query("create table regions as select id, region, 0 as extra from raw.visits")

    report = gym.node.comity("adopt", "+history", "--dbt", gym.folder, status=1)

    assert report["not_adoptable"] == ["history"]


def test_python_model_cannot_pass_a_personal_field_to_an_export(gym):
    gym.query("create or replace table raw.members as select id, {'email': email} as extra from raw.members")
    (gym.folder / "models/history.py").write_text(
        "def model(dbt, session):\n"
        "    return dbt.source('raw', 'members').select('id, extra.email as area')\n"
    )

    gym.dbt("build").expect(1, history="success", feed="error")

    assert is_area_personal(gym)


def test_copies_are_found_if_only_the_same_table_still_has_the_personal_values(gym):
    query = "{{ config(materialized='incremental') }} select id, email, %s as area from {{ source('raw', 'members') }}"
    gym.write(history=query % "email")
    build_without_comity(gym)
    gym.query("delete from raw.members")
    gym.write(history=query % "'north'")

    gym.dbt("build").expect(1, history="success", feed="error")

    assert is_area_personal(gym)
