"""Tests `comity export` from Snowflake, with the real driver and fakesnow's server in a network namespace."""

import csv
import json
from datetime import datetime, time
from decimal import Decimal

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from dbt_warehouses import start_dbt_warehouse
from dbt_warehouses.serving import DATABASE, HOST, PORT, SNOWFLAKE_LOGIN
from export_shop import find_advised_options
from study_coalitions import build_policy_toml
from warehouse_clinic import CODE, run_warehouse_clinic

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("snowflake-export")]

URL = f"snowflake://test@test/{DATABASE}/public?host={HOST}&port={PORT}&protocol=http"
ROWS = (
    "select cast(n as hugeint) * 10000000000000000000 as id, 'person' || n || '@mail.example' as email,"
    " cast('12345678901234567.89' as number(20, 2)) as amount, cast(null as number(5, 1)) as missing,"
    " cast('2026-07-01 08:00:00.123456' as timestamp_ntz) as created, cast('23:59:59.5' as time) as clock,"
    " cast('2026-07-01 08:00:00.5+02:00' as timestamp_tz) as zoned from (values (1), (2)) given (n)"
)
EXPECTED = pa.table(
    {
        "id": pa.array([10**19, 2 * 10**19], pa.decimal128(38)),
        "email": ["hidden"] * 2,
        "amount": pa.array([Decimal("12345678901234567.89")] * 2, pa.decimal128(20, 2)),
        "missing": pa.array([None] * 2, pa.decimal128(5, 1)),
        "created": [datetime.fromisoformat("2026-07-01 08:00:00.123456")] * 2,
        "clock": [time(23, 59, 59, 500_000)] * 2,
        "zoned": [datetime.fromisoformat("2026-07-01 06:00:00.5+00:00")] * 2,
    }
)
EXPORTED_COLUMNS = [name for name in EXPECTED.column_names if name != "email"]
POLICY = 'closed = ["outgoing"]\n' + build_policy_toml(
    {
        "*/exports/**": f'outgoing\nkeep = {json.dumps(EXPORTED_COLUMNS)}\nmask = {{ email = "hidden" }}',
        "*/own/**": "internal",
    }
)
RECORD_TABLE = """
import json, sys
from contextlib import closing

import snowflake.connector

import comity

home, code, login, name, query = sys.argv[1:]
table = comity.Table(name, lambda: closing(snowflake.connector.connect(**json.loads(login), schema="public")))
asset = comity.Asset(f"own/{name}", table=table)
with comity.step(home=home, code_root=code, purpose="study", outputs=[asset]) as step:
    step.write(asset.name, comity.Query(query))
"""


@pytest.fixture(scope="module")
def warehouse(tmp_path_factory):
    with start_dbt_warehouse("snowflake", tmp_path_factory.mktemp("snowflake")) as started:
        yield started


@pytest.fixture(scope="module")
def node():
    with run_warehouse_clinic(POLICY, "") as member:
        yield member


@pytest.fixture
def export(warehouse, node, tmp_path):
    def run(table, destination, url=URL, options=()):
        command = [warehouse.python.with_name("comity"), "export", f"exports/{table}", "--json"]
        command += ["--from", url, "--table", table, "--to", destination, "--purpose", "study", *options]
        result = warehouse.run(
            ["sh", "-c", '"$@" >report.json', "sh", *command],
            tmp_path,
            COMITY_HOME=str(node.home),
            SNOWFLAKE_PASSWORD=SNOWFLAKE_LOGIN["password"],
        )
        report = (tmp_path / "report.json").read_text()
        assert report, result.stdout.decode()
        assert SNOWFLAKE_LOGIN["password"] not in report + result.stdout.decode()
        return result.returncode, json.loads(report)

    return run


def record_table(warehouse, node, name, **login):
    arguments = [node.home, CODE, json.dumps(SNOWFLAKE_LOGIN | login), name, ROWS]
    result = warehouse.run([warehouse.python, "-P", "-c", RECORD_TABLE, *arguments], warehouse.folder)
    assert result.returncode == 0, result.stdout.decode()


def test_table_without_a_record_is_exported_exactly(warehouse, export, tmp_path):
    warehouse.execute(f"create table plain as select *, 'private' as notes from ({ROWS})")

    status, report = export("plain", "out.parquet")

    assert (status, report["outcome"], report["source_asset"]) == (0, "delivered", ""), report
    assert pq.read_table(tmp_path / "out.parquet").equals(EXPECTED)


def test_empty_table_keeps_its_columns(warehouse, export, tmp_path):
    warehouse.execute(f"create table unused as {ROWS} where false")

    status, report = export("unused", "out.parquet")

    assert status == 0, report
    schema = EXPECTED.schema.set(0, pa.field("id", pa.int64()))
    assert pq.read_table(tmp_path / "out.parquet").equals(schema.empty_table())


def test_recorded_table_is_exported_until_it_changes(warehouse, node, export, tmp_path):
    record_table(warehouse, node, "recorded")

    status, report = export("recorded", "out.csv")

    assert status == 0, report
    assert report["source_asset"].endswith("own/recorded")
    delivered_text = (tmp_path / "out.csv").read_text()
    rows = list(csv.DictReader(delivered_text.splitlines()))
    assert [(int(row["id"]), row["email"]) for row in rows] == [(10**19, "hidden"), (2 * 10**19, "hidden")]

    warehouse.execute("update recorded set amount = amount + 0.01")
    status, report = export("recorded", "out.csv")

    assert (status, report["error"]["code"]) == (1, "content_changed")
    assert (tmp_path / "out.csv").read_text() == delivered_text


def test_account_name_matches_its_record_in_any_case(warehouse, node, export):
    record_table(warehouse, node, "uppercase", account="TEST")

    status, report = export("uppercase", "out.csv", URL.replace("@test", "@TEST"))

    assert status == 0, report
    assert report["source_asset"].endswith("own/uppercase")


def test_view_of_a_view_of_a_recorded_table_must_name_that_table(warehouse, node, export):
    record_table(warehouse, node, "behind")
    warehouse.execute(f"create table other as {ROWS}")
    for view, source in (("middle", "behind"), ("top", "public.middle"), ("harmless", "other")):
        warehouse.execute(f"create view {view} as select * from {source}")

    status, report = export("top", "out.csv")
    assert (status, report["error"]["code"]) == (1, "source_ambiguous")

    status, report = export("top", "out.csv", options=find_advised_options(report)[0])
    assert (status, report["source_asset"]) == (0, "own/behind"), report
    assert export("harmless", "other.csv")[0] == 0
