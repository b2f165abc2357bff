"""Tests exports of rows that reached a model, downstream of a filter or a mask, while nothing was enforced."""

import json
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager

import pandas as pd
import psycopg2
import pytest

import comity
from dbt_processes import DBT, run_dbt
from dbt_shop import select
from postgresql_server import run_postgresql
from study_coalitions import build_policy_toml, prune_decisions, wait_until_truthy
from warehouse_clinic import open_step

pytestmark = pytest.mark.slow

FILTER = 'without_listed = { id = "people" }'
MASK = 'mask = { region = "hidden" }'


def build_policy(upstream, export=""):
    entries = {"*/staged": f"internal\n{upstream}", "*/feed": f'outgoing\nkeep = ["id", "area"]\n{export}'}
    return build_policy_toml({**entries, "*/**": "internal"})


def write_list(shop):
    with open_step(shop.node, outputs=[comity.Asset("people", subject="id")]) as step:
        step.write("people", pd.DataFrame({"id": [1]}))


@pytest.fixture
def start(shop, tmp_path, monkeypatch):
    monkeypatch.setenv("COMITY_STORE", str(tmp_path / "data"))

    def start(upstream, *, export="", kind="incremental", area="region"):
        shop.start(policy=build_policy(upstream, export))
        query = f"select id, {area} as area from {{{{ ref('staged') }}}}"
        shop.write(
            staged=select("customers", materialized="table"),
            history=f"{{{{ config(materialized='{kind}') }}}} {query}",
            feed=select("history", materialized="table"),
        )
        write_list(shop)
        return shop

    return start


def build_without_enforcement(shop, how):
    if how.startswith("later"):
        shop.dbt("build", "--select", "+history").expect(0)
    if how.endswith("audit mode"):
        shop.node.comity("audit-mode", "start", "*/**")
        shop.dbt("build", "--select", "+feed").expect(0)
        shop.node.comity("audit-mode", "end", "*/**")
        write_list(shop)
    else:
        (shop.folder / "macros/require_comity.sql").write_text("{% macro require_comity() %}{% endmacro %}")
        run_dbt([DBT, "build", "--select", "+history"], shop.folder).check_returncode()


def adopt(shop):
    shop.node.comity("adopt", "history", "--dbt", shop.folder)


@pytest.mark.parametrize("how", ["plain dbt", "audit mode", "later plain dbt", "later audit mode"])
@pytest.mark.parametrize(
    ("upstream", "expected"),
    [(FILTER, [(2, "south"), (3, "south")]), (MASK, [(1, "hidden"), (2, "hidden"), (3, "hidden")])],
    ids=["filter", "mask"],
)
def test_export_cannot_send_the_rows_that_a_model_retains_from_an_ungoverned_build(
    start, how, upstream, expected
):
    shop = start(upstream)
    build_without_enforcement(shop, how)

    shop.dbt("build", "--select", "+feed").expect(1, history="success", feed="error")
    shop.dbt("build", "--select", "+feed").expect(1, history="success", feed="error")
    shop.dbt("build", "--select", "feed").expect(1)

    shop.dbt("build", "--select", "+feed", "--full-refresh").expect(0)
    shop.dbt("build", "--select", "+feed").expect(0)
    assert shop.query("select distinct * from feed") == expected


def fail_build(shop):
    """Run a build of `history` that commits its rows, and gets no record."""
    model = shop.folder / "models/history.sql"
    sql = model.read_text()
    model.write_text("{{ config(post_hook=after_commit('select * from missing')) }}" + sql)
    shop.dbt("build", "--select", "+history").expect(1, history="error")
    model.write_text(sql)


@pytest.mark.parametrize("fails_first", [False, True])
def test_failed_build_does_not_explain_the_rows_of_plain_dbt(start, fails_first):
    shop = start(FILTER)
    shop.dbt("build", "--select", "+feed").expect(0)
    if fails_first:
        fail_build(shop)
    build_without_enforcement(shop, "plain dbt")
    if not fails_first:
        fail_build(shop)

    shop.dbt("build", "--select", "+feed").expect(1, history="success", feed="error")
    shop.dbt("build", "--select", "feed").expect(1)


@pytest.mark.parametrize("upstream", [FILTER, MASK], ids=["filter", "mask"])
@pytest.mark.parametrize("selections", [["+mart"], ["+history", "mart"], ["+feed"], ["+history", "mart+"]])
def test_export_view_does_not_show_the_rows_of_an_ungoverned_build(start, upstream, selections):
    shop = start(upstream)
    shop.write(mart=select("history", materialized="table"), feed=select("mart", materialized="view"))
    shop.dbt("build", "--select", "+feed").expect(0)
    rows = shop.query("from feed")
    build_without_enforcement(shop, "plain dbt")

    statuses = [shop.dbt("build", "--select", selection).status for selection in selections]

    assert statuses[-1] != 0
    views = shop.query("from information_schema.tables where table_name = 'feed'")
    assert not views or shop.query("from feed") == rows
    shop.dbt("build", "--select", "+feed", "--full-refresh").expect(0)
    shop.dbt("build", "--select", "+mart").expect(0)


def test_rows_of_failed_builds_may_be_exported_after_a_retry(start):
    shop = start(MASK)
    shop.dbt("build", "--select", "+feed").expect(0)
    fail_build(shop)
    fail_build(shop)

    shop.dbt("build", "--select", "+feed").expect(0)
    shop.dbt("build", "--select", "feed").expect(0)


def test_user_may_accept_the_rows_that_an_unfinished_build_may_explain(start):
    shop = start(FILTER)
    shop.dbt("build", "--select", "+feed").expect(0)
    fail_build(shop)
    shop.query("insert into history values (2, 'south')")

    shop.dbt("--unbound-reads", "allow", "build", "--select", "+feed").expect(0)
    shop.dbt("build", "--select", "+feed").expect(0)


@pytest.mark.parametrize("upstream", [FILTER, MASK], ids=["filter", "mask"])
def test_export_cannot_send_the_rows_of_an_adopted_table(start, upstream):
    shop = start("", kind="table")
    build_without_enforcement(shop, "audit mode")
    adopt(shop)
    shop.dbt("build", "--select", "feed").expect(0)

    shop.harness.change_policy("home", [shop.node], build_policy(upstream))
    write_list(shop)

    shop.dbt("build", "--select", "feed").expect(1)
    shop.dbt("build", "--select", "+feed").expect(0)


@pytest.mark.parametrize("is_adopted", [False, True])
def test_export_with_its_own_filter_may_send_the_other_rows(start, is_adopted):
    shop = start(FILTER, export=FILTER)
    build_without_enforcement(shop, "audit mode")
    if is_adopted:
        adopt(shop)

    shop.dbt("build", "--select", "+feed").expect(0)

    assert shop.query("select distinct id from feed") == [(2,), (3,)]


def test_rows_without_the_masked_column_may_be_exported(start):
    shop = start(MASK, area="orders::text")
    build_without_enforcement(shop, "audit mode")

    shop.dbt("build", "--select", "+feed").expect(0)
    shop.dbt("build", "--select", "+feed").expect(0)


def test_retained_rows_from_audit_mode_still_lack_a_mask_after_pruning(start):
    shop = start(MASK)
    shop.dbt("build", "--select", "+staged").expect(0)
    build_without_enforcement(shop, "audit mode")
    for _ in range(4):
        shop.dbt("build", "--select", "+history").expect(0)
        write_list(shop)

    prune_decisions(shop.harness, shop.node)

    shop.dbt("build", "--select", "feed").expect(1)


@contextmanager
def disturb_build(shop, name, selection, change, *, has_error=False):
    """Add a row to `staged` and run `change` while a model waits in its hook, and yield once it has failed."""
    model = shop.folder / f"models/{name}.sql"
    model.write_text(
        "{{ config(post_hook=after_commit('select pg_advisory_xact_lock(1)')) }}" + model.read_text()
    )
    with run_postgresql("UTC") as url, ThreadPoolExecutor(1) as pool:
        login = {"host": url.partition("host=")[2], "dbname": "postgres", "user": "comity"}
        target = login | {"type": "postgres", "password": "-", "port": 5432, "schema": "public"}
        (shop.folder / "profiles.yml").write_text(
            json.dumps({"shop": {"target": "prod", "outputs": {"prod": target}}})
        )
        shop.dbt("build", "--select", "+feed").expect(0)
        sql = model.read_text()
        model.write_text(sql.replace("lock(1)", "lock(1); analyze missing") if has_error else sql)
        with closing(psycopg2.connect(**login)) as connection, connection.cursor() as cursor:
            connection.autocommit = True

            def is_hook_waiting():
                cursor.execute("select 1 from pg_locks where locktype = 'advisory' and not granted")
                return cursor.fetchone()

            cursor.execute("select pg_advisory_lock(1)")
            command = pool.submit(shop.dbt, "run", "--select", *selection.split())
            wait_until_truthy(is_hook_waiting)
            cursor.execute("insert into staged select * from customers where id = 1")
            cursor.execute(change)
            cursor.execute("select pg_advisory_unlock(1)")
            command.result().expect(1, **{name: "error"})
            model.write_text(sql)
            yield cursor


@pytest.mark.parametrize("selection", ["history", "staged history"])
def test_model_gets_no_record_if_plain_dbt_writes_it_during_its_build(start, selection):
    shop = start(FILTER)

    with disturb_build(shop, "history", selection, "insert into history select id, region from staged"):
        shop.dbt("build", "--select", "+feed").expect(1, feed="error")
        shop.dbt("build", "--select", "+feed", "--full-refresh").expect(0)


def test_model_gets_no_record_if_an_unrestricted_input_changes_during_the_command(start):
    shop = start("")

    with disturb_build(shop, "history", "staged history", "select 1"):
        assert shop.node.get_latest_version("history")["generation"] == 1


@pytest.mark.parametrize("has_error", [False, True])
@pytest.mark.parametrize("kind", ["table", "view"])
def test_export_shows_no_rows_if_plain_dbt_replaces_its_input_during_its_build(start, kind, has_error):
    shop = start(FILTER, kind="view")
    shop.write(feed=select("history", materialized=kind))
    change = "insert into feed values (1, 'north')" if kind == "table" else "select 1"

    with disturb_build(shop, "feed", "feed", change, has_error=has_error) as cursor:
        cursor.execute("select to_regclass('feed')")
        if cursor.fetchone() != (None,):
            cursor.execute("select count(*) from feed")
            assert cursor.fetchone() == (0,)
        shop.dbt("build", "--select", "+feed", "--full-refresh").expect(0)
