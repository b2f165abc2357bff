"""Tests agents' queries on PostgreSQL tables that the node finds through a URL in `[agents] data`."""

from __future__ import annotations

import json
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from dataclasses import replace
from pathlib import Path

import psycopg2
import pytest

import comity
from agents import create_agent, create_query_member
from comity.node.agents.runners import RunnerManager
from comity.node.client import ReadRequest
from comity.node.client.agent_client import CancellationToken
from comity.node.client.runner_pipe import DatabaseLoginsJob, DatabaseVersion, ExtractTableSpec
from comity.node.node_dir.config import read_config
from comity.node.node_dir.node_directory import NodeDirectory
from comity.protocol.errors import ConfigError
from comity.steps.query_runner.database_urls import DatabaseUrls
from comity.steps.query_runner.sources import PartitionLookup
from comity.steps.storage.interfaces import FileError
from comity.steps.tables.formats import UnwritableError
from dbt_commands import DbtCommand
from pooling_study import HOME_POLICY, WARDS_SQL, build_pooling_policy, offer_table
from postgresql_server import run_postgresql
from study_coalitions import INSTITUTE, NORTH, build_policy_toml, run_study_harness, wait_until_truthy

PASSWORD = "hunter-2-secret"
FLAGGED_CLASSES = 'columns = { id = "plain", ward = "plain", gone = "identifier", person = "identifier" }'
POLICY = build_policy_toml(
    {
        "*/flagged": f"health\n{FLAGGED_CLASSES}",
        "*/people": 'internal\ncolumns = { id = "plain", name = "identifier" }',
        "*/events": 'internal\ncolumn_classes = { identifier = ["name"] }',
        "*/**": "internal",
    }
)
RULES = """
@id("no-names") @mode("restrict") @reason("names")
forbid(principal, action == Action::"include", resource is Column)
when { principal.kind == "agent" && resource.column_class == "identifier" };

@id("filters") @mode("restrict") @reason("filters")
@obliges("without_flagged(column=gone); min_group_rows(column=ward, rows=2, distinct=person)")
forbid(principal, action == Action::"materialize", resource in DataClass::"health")
when { principal.kind == "agent" };
"""
SETUP = f"""
create role reader login password '{PASSWORD}';
alter default privileges grant select on tables to reader;
alter default privileges grant usage on schemas to reader
"""


class Warehouse:
    """A PostgreSQL server, and a node whose first URL is for a database without any tables."""

    def __init__(self, harness, url):
        self.harness = harness
        self.socket = url.partition("host=")[2]
        self.url = f"postgresql://reader:{PASSWORD}@/postgres?host={self.socket}"
        self.run(SETUP)
        rules = Path(self.socket, "data/pg_hba.conf")
        rules.write_text(f"local all reader password\n{rules.read_text()}")
        self.run("select pg_reload_conf()")
        empty = self.url.replace("/postgres?", "/template1?")
        self.node = create_query_member(harness, agents_data=(empty, self.url))
        harness.create_coalition("own", [self.node], POLICY, RULES)
        self.agent = create_agent(self.node)

    def connect(self):
        return closing(psycopg2.connect(host=self.socket, user="comity", dbname="postgres"))

    def run(self, sql):
        with self.connect() as connection, connection, connection.cursor() as cursor:
            cursor.execute(sql)
            return cursor.fetchall() if cursor.description else []

    def write(self, asset, sql, table=None, partition="", **options):
        location = comity.Table(table or asset, self.connect, **options)
        output = comity.Asset(asset, partition=partition, table=location)
        with comity.step(outputs=[output], home=self.node.home, purpose="study") as step:
            step.write(asset, comity.Query(sql), partition=partition)

    def explain_failure(self, asset):
        """Run a query that can't be served, and return what the operator is told."""
        response = self.agent.call_tool("query", sql=f"FROM {asset}")
        assert response["code"] == "data_unreadable", response
        calls = self.agent.list_tool_calls()
        assert PASSWORD not in json.dumps([response, calls])
        return calls[0]["detail"]

    @contextmanager
    def open_source(self, asset, *urls, password=""):
        """Yield a function that reads an asset as the runner does."""
        source = DatabaseUrls(lambda: False)
        source.logins = DatabaseLoginsJob(list(urls), password)

        def verify_input(digest, size):
            return self.node.bridge.verify_input(ReadRequest("", asset, digest, size))

        version = DatabaseVersion(verify_input("00" * 32, 0).media_type, None, f"postgres.{asset}.{asset}")
        table = ExtractTableSpec(asset, asset, True, [""], [], ["id"], database_versions={"": version})
        try:
            yield lambda: source.read(PartitionLookup(table, "", "staged", verify_input))
        finally:
            source.release()


@pytest.fixture(scope="module")
def warehouse():
    with run_postgresql("Europe/Oslo") as url, run_study_harness() as harness:
        yield Warehouse(harness, url)


@pytest.mark.slow
def test_query_is_refused_after_the_table_of_its_list_has_changed():
    rule = """
    @id("agents") @mode("restrict") @reason("values") @obliges("without_listed(column=id, list=optouts)")
    forbid(principal, action == Action::"materialize", resource in DataClass::"internal")
    when { resource.name like "*/_extracts/*" };
    """
    with run_postgresql("UTC") as url, run_study_harness() as harness:
        warehouse = Warehouse(harness, url)
        harness.change_policy("own", [warehouse.node], POLICY, rule)
        warehouse.run("create schema raw; create table raw.optouts as select 7 as id")
        warehouse.write("members", "select generate_series(1, 3) as id")
        output = comity.Asset("optouts", subject="id", table=comity.Table("optouts", warehouse.connect))
        with comity.step(outputs=[output], home=warehouse.node.home, purpose="study") as step:
            step.write("optouts", comity.Query("select 1 as id"))
        assert warehouse.agent.query_rows("FROM members ORDER BY id") == [(2,), (3,)]
        warehouse.run("insert into optouts values (2)")
        assert warehouse.agent.call_tool("query", sql="FROM members")["code"] == "input_without_lineage"


@pytest.mark.slow
def test_values_arrive_exactly_from_table_with_awkward_name(warehouse):
    warehouse.write(
        "exact",
        """select * from (values
        (1800000000000000001, 0.10, 'NaN'::float8, 'infinity'::date, '2026-01-01 00:00:00.000001+00'::timestamptz),
        (null, 12345678901234567890.123, 1, '-infinity', null)) t ("Id", "100%", nan, day, moment)""",
        ("Q3.final", 'It\'s "Odd" {x}'),
    )
    columns = '"Id"::TEXT, "100%"::TEXT, isnan(nan), day::TEXT, epoch_us(moment)::TEXT'
    assert warehouse.agent.query_rows(f"SELECT {columns} FROM exact ORDER BY 1") == [
        ("1800000000000000001", "0.100", True, "infinity", "1767225600000001"),
        (None, "12345678901234567890.123", False, "-infinity", None),
    ]


@pytest.mark.slow
def test_nested_column_is_withheld_if_only_its_last_row_has_a_protected_key(warehouse):
    warehouse.run("create type address as (street text, city text)")
    warehouse.write(
        "events",
        """select id, jsonb_build_object(case id when 120000 then 'name' else 'page' end, id) as payload,
        jsonb_build_object('page', id) as harmless, row('a', 'b')::address as composite
        from generate_series(1, 120000) as id order by id""",
    )
    response = warehouse.agent.call_tool("query", sql="FROM events LIMIT 1")
    assert response["outcome"] == "restrict"
    assert [column["name"] for column in response["columns"]] == ["id", "harmless"]
    assert warehouse.agent.query_rows("SELECT count(*), max(harmless.page::INT) FROM events") == [
        (120_000,) * 2
    ]


@pytest.mark.slow
def test_reader_delivers_json_and_addresses_as_their_original_text(warehouse):
    documents = ['{"b": 1.10, "a": 12345678901234567890123}', '"x\\\\y"', "[1]", "null"]
    values = ", ".join(f"('{text}'::json, '10.0.0.1/8'::inet)" for text in documents)
    warehouse.write("documents", f"select * from (values {values}) t (id, address)")
    with warehouse.open_source("documents", warehouse.url) as read:
        table = read().read_all()
    assert table.schema.field("id").type.extension_name == "arrow.json"
    assert table.to_pydict() == {"id": documents, "address": ["10.0.0.1/8"] * 4}


@pytest.mark.slow
def test_unreadable_value_fails_with_its_column_unless_it_is_withheld(warehouse):
    sql = "select 1 as id, '294276-01-01'::timestamp as name"
    warehouse.write("people", sql)
    warehouse.write("far", sql)
    assert warehouse.agent.query_rows("FROM people") == [(1,)]
    response = warehouse.agent.call_tool("query", sql="FROM far")
    assert (response["code"], "'name'" in response["message"]) == ("column_not_writable", True)


@pytest.mark.slow
def test_filters_read_withheld_columns(warehouse):
    rows = "(1, 'a', false, 1), (2, 'a', false, 2), (3, 'a', true, 3), (4, 'b', false, 4), (5, 'b', false, 4)"
    warehouse.write("flagged", f"select * from (values {rows}) t (id, ward, gone, person)")
    assert warehouse.agent.query_rows("FROM flagged ORDER BY 1") == [(1, "a"), (2, "a")]


@pytest.mark.slow
def test_partitions_are_found_by_their_digests(warehouse):
    for day, rows in (("2026-01-01", 2), ("2026-01-02", 0), ("2026-01-03", 1)):
        columns = f"n * 1.5 as n, date '2026-01-01' as other, timestamp '{day} 08:00' as at"
        sql = f"select {columns} from generate_series(1, {rows}) n"
        warehouse.write("daily", sql, partition=day, partition_column="at")
    warehouse.run("insert into daily values (100, '2026-01-01', '2026-02-01')")
    assert warehouse.agent.query_rows("SELECT count(*), sum(n)::TEXT FROM daily") == [(3, "6.0")]


@pytest.mark.slow
def test_numbers_are_not_rounded_to_combine_partitions(warehouse):
    for ward, number in (("a", f"0.{'1' * 25}"), ("b", "1" * 25)):
        warehouse.write(
            "wide", f"select '{ward}' as ward, {number} as n", partition=ward, partition_column="ward"
        )
    assert warehouse.agent.query_rows("SELECT ward FROM wide ORDER BY 1") == [("a",), ("b",)]
    response = warehouse.agent.call_tool("query", sql="SELECT n FROM wide")
    assert (response["outcome"], "column 'n'" in str(response)) == ("error", True)


@pytest.mark.slow
def test_dbt_tables_and_views_are_found_by_their_relations(warehouse, tmp_path):
    (tmp_path / "models").mkdir()
    (tmp_path / "dbt_project.yml").write_text("name: shop\nprofile: shop\n")
    output = {"type": "postgres", "host": warehouse.socket, "port": 5432, "user": "comity", "password": ""}
    output |= {"dbname": "postgres", "schema": "shop"}
    profiles = {"shop": {"target": "prod", "outputs": {"prod": output, "ci": output | {"schema": "ci"}}}}
    (tmp_path / "profiles.yml").write_text(json.dumps(profiles))
    (tmp_path / "models/stores.sql").write_text(
        "{{ config(materialized='table', alias='All Stores', schema='Marts') }}"
        " select 1800000000000000001 as id, md5('a')::uuid as key union all select null, null"
    )
    (tmp_path / "models/open_stores.sql").write_text(
        "{{ config(alias='opened') }} select id from {{ ref('stores') }} where id > 0"
    )
    DbtCommand(tmp_path, "build", COMITY_HOME=str(warehouse.node.home)).expect(0)
    for table in ('"Marts/stores"', "open_stores"):
        assert warehouse.agent.query_rows(f"SELECT max(id)::TEXT FROM {table}") == [("1800000000000000001",)]

    (tmp_path / "models/older.sql").write_text(
        "{{ config(materialized='table', alias='old') }} select 8 as id"
    )
    warehouse.run("create table shop.old as select 7 as id")
    warehouse.node.comity("adopt", "older", "--dbt", tmp_path)
    warehouse.node.comity("preview", "start", "pr-1", "--class", "data-steward")
    variables = {"COMITY_HOME": str(warehouse.node.home), "COMITY_PREVIEW": "pr-1"}
    DbtCommand(tmp_path, "build", "--select", "older", "--target", "ci", **variables).expect(0)
    previewer = create_agent(
        warehouse.node, "--read", "**", "--asset", "drafts/**", "--environment", "preview/pr-1"
    )
    sql = "SELECT id, (SELECT count(*) FROM open_stores) FROM older"
    assert (warehouse.agent.query_rows(sql), previewer.query_rows(sql)) == ([(7, 1)], [(8, 1)])


@pytest.mark.slow
def test_table_can_be_offered_for_pooled_queries(warehouse):
    with run_study_harness() as harness:
        institute = harness.member(INSTITUTE)
        north = create_query_member(harness, NORTH, agents_data=(warehouse.url,))
        harness.create_coalition("home", [institute], HOME_POLICY)
        harness.create_coalition("home", [north], HOME_POLICY)
        harness.create_coalition("study", [institute, north], build_pooling_policy("visits"))
        output = comity.Asset("stays", table=comity.Table("stays", warehouse.connect))
        columns = "'p' || n as patient_id, 'a' as ward, 'male' as sex, 20 + n as age, 1 + n % 9 as days"
        with comity.step(outputs=[output], home=north.home, purpose="study") as step:
            step.write("stays", comity.Query(f"select {columns} from generate_series(1, 40) n"))
        offer_table(north, institute, "visits", "stays")
        assert [row["patients"] for row in institute.comity("pool", WARDS_SQL.format("visits"))["rows"]] == [
            40
        ]


@pytest.mark.slow
def test_operator_is_told_why_table_is_unreadable(warehouse):
    warehouse.write("fragile", "select 1 as id")
    warehouse.run("update fragile set id = 2")
    assert "differ from the record" in warehouse.explain_failure("fragile")
    warehouse.run("update fragile set id = 1; revoke select on fragile from reader")
    assert "permission denied" in warehouse.explain_failure("fragile")
    warehouse.run("drop table fragile")
    assert "URL 2 under [agents]: The table postgres.public.fragile" in warehouse.explain_failure("fragile")


@pytest.mark.slow
def test_only_the_recorded_tables_problem_is_reported(warehouse):
    warehouse.write("salaries", "select 1 as id")
    warehouse.run("create schema landing; create table landing.salaries as select 2 as id")
    warehouse.run("revoke select on salaries, landing.salaries from reader")
    detail = warehouse.explain_failure("salaries")
    assert ("permission denied" in detail, "landing" in detail) == (True, False)


@pytest.mark.slow
def test_connection_errors_say_what_failed_without_the_password(warehouse, monkeypatch):
    warehouse.write("logins", "select 1 as id")
    without_password = warehouse.url.replace(f":{PASSWORD}", "")
    with warehouse.open_source("logins", without_password, password=PASSWORD) as read:
        assert read().read_all().num_rows == 1

    def read_error(url):
        with warehouse.open_source("logins", url) as read, pytest.raises(FileError) as raised:
            read()
        assert PASSWORD not in str(raised.value)
        return str(raised.value)

    assert "authentication failed" in read_error(warehouse.url.replace(PASSWORD, f"{PASSWORD}x"))
    assert "no password supplied" in read_error(without_password)
    assert "no such file" in read_error(f"{warehouse.url}/{PASSWORD}")
    assert "ProgrammingError" in read_error(warehouse.url.replace(PASSWORD, f"{PASSWORD}%zz"))
    monkeypatch.setitem(sys.modules, "psycopg2", None)
    assert "`postgresql` extra" in read_error(warehouse.url)


@pytest.mark.slow
def test_rows_come_from_the_read_only_snapshot_that_was_verified(warehouse):
    warehouse.write("swapped", "select 1 as id", "swapped.swapped")
    with warehouse.open_source("swapped", warehouse.url) as read:
        reader = read()
        warehouse.run("update swapped.swapped set id = 2")
        assert reader.read_all().to_pydict() == {"id": [1]}
        warehouse.run("update swapped.swapped set id = 1")
        warehouse.run("create schema green; create table green.swapped as select 3 as id")
        reader = read()
        warehouse.run("alter schema swapped rename to blue; alter schema green rename to swapped")
        with pytest.raises(UnwritableError):
            reader.read_all()
    warehouse.write("writing", "select 1::bigint as id")
    warehouse.run(
        "drop table writing; create sequence counter; grant usage on counter to reader;"
        " create view writing as select least(nextval('counter'), 1) as id"
    )
    assert "read-only" in warehouse.explain_failure("writing")


@pytest.mark.slow
def test_canceled_call_stops_the_statement_on_the_server(warehouse):
    warehouse.write("endless", "select 1 as id")
    warehouse.run("drop table endless; create view endless as select 1 as id from pg_sleep(600)")
    running_query_sql = "select pid from pg_stat_activity where usename = 'reader' and wait_event = 'PgSleep'"
    cancel_token = CancellationToken()
    with ThreadPoolExecutor() as pool:
        pool.submit(warehouse.agent.caller.call, "query", {"sql": "FROM endless"}, cancel_token)
        wait_until_truthy(lambda: warehouse.run(running_query_sql))
        cancel_token.cancel()
    wait_until_truthy(lambda: not warehouse.run(running_query_sql))
    assert "due to user request" in Path(warehouse.socket, "log").read_text()


@pytest.mark.slow
def test_passwords_are_not_in_the_runners_command_or_environment(warehouse, monkeypatch):
    monkeypatch.setenv("PGPASSWORD", PASSWORD)
    home = NodeDirectory(warehouse.node.home)
    config = read_config(home.config)
    runner = RunnerManager(home, config)._create_runner("a")
    assert runner.logins == DatabaseLoginsJob(list(config.agents_data), PASSWORD)
    assert PASSWORD not in repr([config, runner, vars(runner.program)])
    runner = RunnerManager(home, replace(config, agents_data=("data",)))._create_runner("a")
    assert runner.program._environment["PGPASSWORD"] == PASSWORD


@pytest.mark.parametrize(
    "setting",
    [
        '[agents]\ndata = ["mysql://a:hunter@db/shop"]',
        '[agents]\ndata = ["postgresql+psycopg2://a:hunter@db/shop"]',
        '[agents]\ndata = ["postgresql://a:hunter@2@db/shop"]',
        '[agents]\ndata = ["postgresql://a:hunter/2@db/shop"]',
        '[agents]\ndata = ["host=db password=hunter"]',
        '[agents]\ndata = "postgresql://a:hunter@db/shop"',
        '[agents]\ndata = ["postgresql://db/shop?password=hunter", 1]',
        '[agents]\nresults = "postgresql://a:hunter@db/shop"',
        '[results]\ndata = ["postgresql://a:hunter@db/shop"]',
    ],
)
def test_misplaced_or_unsupported_url_is_rejected_without_its_password(tmp_path, setting):
    file = tmp_path / "node.toml"
    file.write_text(f'member = "a.example"\nnode = "spiffe://a.example/node/n1"\n{setting}\n')
    with pytest.raises(ConfigError, match=r":4: (agents|results)\.") as raised:
        read_config(file)
    assert "hunter" not in str(raised.value)
