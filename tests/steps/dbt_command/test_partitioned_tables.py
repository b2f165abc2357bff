"""Tests a table that Dagster builds by partition, and that `comity dbt` builds as a whole."""

from functools import partial

import dagster as dg
import pandas as pd
import pytest
from dagster_dbt import DbtCliResource, dbt_assets
from dagster_dbt.dbt_manifest import read_manifest_path
from dagster_duckdb_pandas import DuckDBPandasIOManager

import comity
from comity.node.client.lease_schemas import LeaseRequest
from comity.node.client.stored_data_schemas import PartitionName
from dbt_processes import DBT, run_dbt
from dbt_shop import select
from study_coalitions import build_policy_toml
from warehouse_clinic import open_step

pytestmark = pytest.mark.slow

CLASSES = '[column_classes]\npersonal = ["email"]\n'
ENTRIES = {"*/feed": 'outgoing\nkeep = ["id", "segment"]', "*/**": "internal"}
LOCAL_PART = "split_part(email, '@', 1)"


def write_daily(shop, segment, source="customers", kind="incremental"):
    query = f"select id, {segment} as segment from {{{{ ref('{source}') }}}}"
    shop.write(daily=f"{{{{ config(materialized='{kind}') }}}} {query}")


def materialize(
    shop, name, partition=None, partitioned="daily", days=("mon",), more=(), instance=None, *, commands=1
):
    """Build some assets under Dagster, and return whether that succeeded."""
    run_dbt([DBT, "parse", "--quiet"], shop.folder).check_returncode()
    read_manifest_path.cache_clear()
    manifest = shop.folder / "target/manifest.json"

    def run_commands(context, dbt):
        for _ in range(commands - 1):
            dbt.cli(["run"], context=context, raise_on_error=False).wait()
        yield from dbt.cli(["build"], context=context).stream()

    @dbt_assets(manifest=manifest, select=partitioned, partitions_def=dg.StaticPartitionsDefinition(days))
    def by_day(context: dg.AssetExecutionContext, dbt: DbtCliResource):
        yield from run_commands(context, dbt)

    @dbt_assets(manifest=manifest, exclude=partitioned)
    def others(context: dg.AssetExecutionContext, dbt: DbtCliResource):
        yield from run_commands(context, dbt)

    resource = DbtCliResource(project_dir=shop.folder, dbt_executable=DBT)
    manager = DuckDBPandasIOManager(database=str(shop.folder / "shop.duckdb"), schema="main")
    resources = {"dbt": resource, "warehouse": manager}
    job = shop.govern(dg.Definitions(assets=[by_day, others, *more], resources=resources))
    selection = [dg.AssetKey(each) for each in name.split()]
    return job.execute_in_process(
        asset_selection=selection, partition_key=partition, instance=instance, raise_on_error=False
    ).success


@pytest.fixture
def daily(shop):
    shop.start(policy=build_policy_toml(ENTRIES, more=CLASSES))
    shop.write(feed=select("daily", materialized="table"))
    write_daily(shop, "region")
    shop.dbt("seed").expect(0)
    return shop


def test_rows_of_a_partition_keep_their_classes_in_a_later_unpartitioned_build(daily):
    write_daily(daily, LOCAL_PART)
    assert materialize(daily, "daily", "mon")
    write_daily(daily, "region")

    daily.dbt("build", "--select", "daily+").expect(1, daily="success", feed="error")


def test_command_cannot_export_the_rows_of_a_later_partition(daily):
    daily.dbt("build", "--select", "daily").expect(0)
    write_daily(daily, LOCAL_PART)
    assert materialize(daily, "daily", "mon")
    write_daily(daily, "region")

    daily.dbt("build", "--select", "feed").expect(1)


def test_reader_of_partitions_cannot_export_the_rows_of_a_later_unpartitioned_build(daily):
    assert materialize(daily, "daily", "mon")
    assert materialize(daily, "feed")
    write_daily(daily, LOCAL_PART)
    daily.dbt("build", "--select", "daily").expect(0)

    assert not materialize(daily, "feed")

    assert daily.query("select count(*) from feed") == [(3,)]


@pytest.mark.parametrize("kind", ["incremental", "table"])
@pytest.mark.parametrize("source", ["daily", "shown"])
def test_partitioned_export_cannot_read_the_personal_rows_of_a_later_partition(daily, kind, source):
    build = partial(materialize, daily, partitioned="daily+", days=["mon", "tue"])
    daily.write(shown=select("daily", materialized="view"), feed=select(source, materialized="table"))
    write_daily(daily, "region", kind=kind)
    assert all(build(name, "mon") for name in ("daily", "shown"))
    if source == "daily":
        assert build("daily", "tue")
    assert build("feed", "mon")
    rows = daily.query("from feed")
    write_daily(daily, LOCAL_PART, kind=kind)
    assert build("daily", "tue")
    write_daily(daily, "region", kind=kind)

    assert not build("feed", "mon")

    assert daily.query("from feed") == rows


def test_full_refresh_clears_the_class_of_an_earlier_partition(daily):
    write_daily(daily, LOCAL_PART)
    assert materialize(daily, "daily", "mon")
    daily.write(
        daily="{{ config(materialized='incremental', full_refresh=true) }} select 1 as id, 'a' as segment"
    )
    daily.dbt("build", "--select", "daily").expect(0)
    write_daily(daily, "region")

    daily.dbt("build", "--select", "daily+").expect(0)


def write_list(shop, *ids):
    with open_step(shop.node, outputs=[comity.Asset("people", subject="id")]) as step:
        step.write("people", pd.DataFrame({"id": list(ids)}))


@pytest.fixture
def filtered(shop, tmp_path, monkeypatch):
    monkeypatch.setenv("COMITY_STORE", str(tmp_path / "data"))
    entries = {"*/filtered": 'internal\nwithout_listed = { id = "people" }', **ENTRIES}
    shop.start(policy=build_policy_toml(entries))
    shop.write(filtered=select("customers", materialized="table"), feed=select("daily", materialized="table"))
    write_daily(shop, "region", "filtered")
    write_list(shop, 9)
    shop.dbt("build", "--select", "+filtered").expect(0)
    return shop


def test_rows_of_a_partition_count_as_filtered_with_an_earlier_list(filtered):
    assert materialize(filtered, "daily", "mon")
    write_list(filtered, 9, 1)

    filtered.dbt("build", "--select", "filtered+").expect(1, daily="success", feed="error")
    filtered.dbt("build", "--select", "feed").expect(1)
    filtered.dbt("build", "--select", "daily+", "--full-refresh").expect(0)
    filtered.dbt("build", "--select", "daily+").expect(0)

    assert filtered.query("select distinct id from feed") == [(2,), (3,)]


def test_rows_of_an_unpartitioned_build_count_as_filtered_with_an_earlier_list(filtered):
    filtered.dbt("build", "--select", "daily").expect(0)
    assert materialize(filtered, "daily", "mon")
    assert materialize(filtered, "feed")
    write_list(filtered, 9, 1)
    filtered.dbt("build", "--select", "filtered").expect(0)
    assert materialize(filtered, "daily", "mon")

    assert not materialize(filtered, "feed")


def opt_out(shop):
    write_list(shop, 9, 1)
    shop.dbt("build", "--select", "filtered").expect(0)


def has_feed(shop):
    return bool(shop.query("from information_schema.tables where table_name = 'feed'"))


@pytest.mark.parametrize(
    ("day", "steps"), [("tue", ["daily", "feed"]), ("mon", ["daily", "feed"]), ("tue", ["daily feed"])]
)
def test_partitioned_export_cannot_read_the_outdated_rows_of_an_earlier_build(filtered, day, steps):
    build = partial(materialize, filtered, partitioned="daily+", days=["mon", "tue"])
    assert build("daily", "mon")
    opt_out(filtered)

    assert [build(step, day) for step in steps] == [step == "daily" for step in steps]
    assert not has_feed(filtered)

    filtered.dbt("build", "--select", "daily", "--full-refresh").expect(0)
    assert all(build(step, day) for step in steps)
    assert filtered.query("select distinct id from feed") == [(2,), (3,)]


def test_partition_that_replaces_its_table_retains_no_outdated_rows(filtered):
    build = partial(materialize, filtered, partitioned="daily+", days=["mon", "tue"])
    write_daily(filtered, "region", "filtered", kind="table")
    assert build("daily", "mon")
    opt_out(filtered)

    assert build("daily", "tue")
    assert build("feed", "tue")
    assert filtered.query("select id from feed") == [(2,), (3,)]


def test_mask_that_an_earlier_partition_lacks_stops_a_partitioned_export(filtered):
    build = partial(materialize, filtered, partitioned="daily+", days=["mon", "tue"])
    assert build("daily", "mon")
    entry = 'internal\nwithout_listed = { id = "people" }\nmask = { region = "hidden" }'
    filtered.harness.change_policy(
        "home", [filtered.node], build_policy_toml({"*/filtered": entry, **ENTRIES})
    )
    filtered.dbt("build", "--select", "filtered").expect(0)

    assert build("daily", "tue")
    assert not build("feed", "tue")
    assert not has_feed(filtered)


def run_plain_dbt(shop, selection):
    (shop.folder / "macros/require_comity.sql").write_text("{% macro require_comity() %}{% endmacro %}")
    run_dbt([DBT, "run", "--select", selection], shop.folder).check_returncode()


@pytest.mark.parametrize(
    ("source", "steps"),
    [("daily", ["feed"]), ("shown", ["feed"]), ("daily", ["daily", "feed"]), ("daily", ["daily feed"])],
)
def test_export_cannot_read_the_rows_that_plain_dbt_added_to_a_partitioned_table(filtered, source, steps):
    build = partial(materialize, filtered, partitioned="daily+", days=["mon", "tue"])
    filtered.write(shown=select("daily", materialized="view"), feed=select(source, materialized="table"))
    opt_out(filtered)
    assert build("daily shown", "tue")
    assert build("daily shown feed", "mon")
    run_plain_dbt(filtered, "filtered daily")
    filtered.dbt("build", "--select", "filtered").expect(0)

    assert [build(step, "mon") for step in steps] == [step == "daily" for step in steps]
    assert filtered.query("select distinct id from feed") == [(2,), (3,)]

    filtered.dbt("build", "--select", "daily", "--full-refresh").expect(0)
    assert build("daily shown feed", "mon")
    assert filtered.query("select distinct id from feed") == [(2,), (3,)]


@pytest.mark.parametrize(("replaced", "steps"), [("filtered", "daily feed"), ("filtered daily", "feed")])
def test_tables_that_one_step_filters_and_copies_are_both_hashed(filtered, replaced, steps):
    build = partial(materialize, filtered, partitioned="filtered+")
    opt_out(filtered)
    assert build("filtered daily", "mon")

    run_plain_dbt(filtered, replaced)

    assert not build(steps, "mon")
    assert not has_feed(filtered)


def test_python_step_cannot_read_a_partitioned_table_that_plain_dbt_has_replaced(filtered):
    days = ["mon", "tue"]

    def build(name, day):
        @dg.asset(deps=["daily"], partitions_def=dg.StaticPartitionsDefinition(days))
        def summary() -> None:
            pass

        return materialize(filtered, name, day, partitioned="daily+", days=days, more=[summary])

    write_daily(filtered, "region", "filtered", kind="table")
    opt_out(filtered)
    assert build("daily", "mon")
    assert build("summary", "mon")

    run_plain_dbt(filtered, "filtered daily")

    assert not build("summary", "mon")


def test_only_the_partitions_of_a_hashed_table_wait_for_each_other(filtered):
    filtered.write(raw=select("customers", materialized="table"))
    assert materialize(filtered, "daily raw", "mon", partitioned="daily raw")

    for name, expected in (("daily", "waiting"), ("raw", "held")):
        requests = [
            LeaseRequest((name + day) * 4, day, "step", [PartitionName(name, day)]) for day in ("mon", "tue")
        ]
        assert [filtered.node.bridge.request_lease(each).status for each in requests] == ["held", expected]


@pytest.mark.parametrize("day", [None, "mon"])
@pytest.mark.parametrize("has_plain_rows", [False, True])
def test_step_may_build_an_incremental_model_twice(filtered, day, has_plain_rows):
    build = partial(materialize, filtered, partitioned="daily+" if day else "raw")
    filtered.write(raw=select("customers", materialized="table"))
    opt_out(filtered)
    assert build("daily", day)
    if has_plain_rows:
        run_plain_dbt(filtered, "filtered daily")
        filtered.dbt("build", "--select", "filtered").expect(0)

    assert build("daily", day, commands=2)

    assert build("feed", day) != has_plain_rows


def test_step_may_repeat_a_build_that_failed_after_its_commit(filtered):
    build = partial(materialize, filtered, partitioned="daily+")
    assert build("daily", "mon")
    model = filtered.folder / "models/daily.sql"
    hook = "select {{ 'missing' if flags.WHICH == 'run' else 1 }}"
    model.write_text(f"{{{{ config(post_hook=after_commit({hook!r})) }}}}{model.read_text()}")

    assert build("daily", "mon", commands=2)

    assert build("feed", "mon")
    assert filtered.query("select count(*) from feed") == [(9,)]


class Visits:
    """A Python asset that stores all of its partitions in one table, which dbt reads as a source."""

    def __init__(self, shop, instance):
        self.shop = shop
        self.instance = instance

    def build(self, name, day, segment_class="plain"):
        columns = [dg.TableColumn(name, "text") for name in ("id", "day")]
        columns.append(dg.TableColumn("segment", "text", tags={"comity/data_class": segment_class}))

        @dg.asset(
            partitions_def=dg.StaticPartitionsDefinition(["mon", "tue"]),
            io_manager_key="warehouse",
            metadata={"partition_expr": "day", "dagster/column_schema": dg.TableSchema(columns)},
        )
        def visits():
            return pd.DataFrame({"id": [1, 2], "segment": ["north", "south"], "day": day})

        return materialize(
            self.shop,
            name,
            day,
            partitioned="daily+",
            days=["mon", "tue"],
            more=[visits],
            instance=self.instance,
        )


@pytest.fixture
def visits(shop, tmp_path, monkeypatch):
    monkeypatch.setenv("COMITY_STORE", str(tmp_path / "data"))
    entries = {"*/visits": 'internal\nwithout_listed = { id = "people" }', **ENTRIES}
    shop.start(policy=build_policy_toml(entries))
    table = "{name: visits, config: {meta: {dagster: {asset_key: [visits]}}}}"
    (shop.folder / "models/sources.yml").write_text(f"sources: [{{name: main, tables: [{table}]}}]")
    shop.write(feed=select("daily", materialized="table"))
    write_list(shop, 9)
    with dg.DagsterInstance.ephemeral() as instance:
        yield Visits(shop, instance)


def write_reader_of_visits(shop, kind):
    query = "select id, segment from {{ source('main', 'visits') }}"
    shop.write(daily=f"{{{{ config(materialized='{kind}') }}}} {query}")


@pytest.mark.parametrize(
    ("kind", "steps"), [("table", ["daily", "feed"]), ("view", ["daily", "feed"]), ("table", ["daily feed"])]
)
def test_export_cannot_read_an_outdated_partition_of_a_source(visits, kind, steps):
    write_reader_of_visits(visits.shop, kind)
    assert visits.build("visits", "mon")
    write_list(visits.shop, 9, 1)
    assert visits.build("visits", "tue")

    assert [visits.build(step, "tue") for step in steps] == [step == "daily" for step in steps]
    assert not has_feed(visits.shop)

    assert visits.build("visits", "mon")
    assert all(visits.build(step, "tue") for step in steps)
    assert visits.shop.query("select distinct id from feed") == [(2,)]


def test_copy_of_an_outdated_partition_stays_outdated_after_a_backfill_and_a_restart(visits):
    write_reader_of_visits(visits.shop, "table")
    assert visits.build("visits", "mon")
    write_list(visits.shop, 9, 1)
    assert visits.build("visits", "tue")
    assert visits.build("daily", "tue")
    assert visits.build("visits", "mon")
    visits.shop.harness.restart(visits.shop.node)

    assert not visits.build("feed", "tue")
    assert not has_feed(visits.shop)


@pytest.mark.parametrize("steps", [["daily", "feed"], ["daily feed"]])
def test_model_inherits_the_class_of_another_partition_of_a_source(visits, steps):
    write_reader_of_visits(visits.shop, "table")
    assert visits.build("visits", "mon", "personal")
    assert visits.build("visits", "tue")

    assert [visits.build(step, "tue") for step in steps] == [step == "daily" for step in steps]
    assert not has_feed(visits.shop)

    assert visits.build("visits", "mon")
    assert all(visits.build(step, "tue") for step in steps)


def test_export_cannot_read_a_view_of_a_source_that_has_gained_a_personal_partition(visits):
    write_reader_of_visits(visits.shop, "view")
    assert all(visits.build(name, "mon") for name in ("visits", "daily"))
    assert visits.build("visits", "tue", "personal")

    assert not visits.build("feed", "mon")
    assert not has_feed(visits.shop)


@pytest.mark.parametrize("was_recorded", [False, True])
def test_model_cannot_read_a_filtered_source_with_a_partition_from_audit_mode(visits, was_recorded):
    node = visits.shop.node
    write_reader_of_visits(visits.shop, "table")
    if was_recorded:
        assert visits.build("visits", "mon")
    node.comity("audit-mode", "start", "*/**")
    assert visits.build("visits", "mon")
    node.comity("audit-mode", "end", "*/**")
    write_list(visits.shop, 9, 1)
    assert visits.build("visits", "tue")

    assert not visits.build("daily feed", "tue")
    assert not has_feed(visits.shop)

    assert visits.build("visits", "mon")
    assert visits.build("daily feed", "tue")
    assert visits.shop.query("select distinct id from feed") == [(2,)]
