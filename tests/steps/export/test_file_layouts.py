"""Tests that `comity export` meets recipients' file specifications, and that no layout weakens a check."""

import csv
import gzip
import hashlib
import io
from dataclasses import replace
from datetime import date, datetime
from decimal import Decimal
from pathlib import Path

import duckdb
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from comity.node.client.file_layout import LAYOUT_MEDIA_TYPE
from comity.steps.enforcement import restriction
from command_line import run_comity
from export_shop import VENDOR, find_advised_options
from fidelity.exports import get_postgresql_url
from recipient_shop import PLAIN, build_entry, publish, start_project
from warehouses import create_warehouse

pytestmark = pytest.mark.slow
uses_postgresql = pytest.mark.xdist_group("postgresql")
MEMBERS = pa.table(
    {
        "id": ["007", "8"],
        "email": ["ann@example.org", "bo@example.org"],
        "surname": ["M\u00fcller, Jr.", None],
        "born": [date(1980, 2, 29), date(2001, 12, 1)],
        "active": [True, False],
        "premium": [Decimal("12.5"), Decimal(0)],
    }
)
KEPT = ["id", "surname", "born", "active", "premium"]
MEMBER_ENTRY = f"keep = {KEPT}"
MEMBER_LINES = '"007","M\u00fcller, Jr.",1980-02-29,True,12.5\n"8",,2001-12-01,False,0.0\n'
SPECIFICATIONS = {
    "paytient: commas, exact headers, and ISO dates": (
        "eligibility.csv",
        """columns = [
            { column = "id", name = "Member ID" }, { column = "surname", name = "Last Name" },
            { column = "born", name = "Birth Date" }, "active", "premium",
        ]""",
        f"Member ID,Last Name,Birth Date,active,premium\n{MEMBER_LINES}",
    ),
    "roundtrip: a full replacement with commas": ("members.csv", "", f"{','.join(KEPT)}\n{MEMBER_LINES}"),
    "retrofit: pipes, and only known headers": (
        "members.txt",
        f'separator = "|"\nquoting = "minimal"\ntrue = "Y"\nfalse = "N"\ncolumns = {KEPT[::-1]}',
        "premium|active|born|surname|id\n12.5|Y|1980-02-29|M\u00fcller, Jr.|007\n0.0|N|2001-12-01||8\n",
    ),
    "new jersey: tabs": (
        "NEWHIRES",
        'separator = "\\t"\nquoting = "none"\nline_ending = "crlf"\ndate_format = "%Y%m%d"\ndecimal_places = 2',
        "\t".join(KEPT)
        + "\r\n007\tM\u00fcller, Jr.\t19800229\tTrue\t12.50\r\n8\t\t20011201\tFalse\t0.00\r\n",
    ),
    "inhealth: pipes, no header, and a dated .txt name": (
        "shop_{date:%Y%m%d}.txt",
        f'separator = "|"\nquoting = "none"\nheader = false\ndate_format = "%m/%d/%Y"\ncolumns = {KEPT}',
        "007|M\u00fcller, Jr.|02/29/1980|True|12.5\n8||12/01/2001|False|0.0\n",
    ),
}


def build_feed(name, layout, source='"members.parquet"'):
    entry = build_entry("rxco", "vendor").replace('"customers.csv"', source)
    return entry.replace("vendor_{date}.csv", name) + f"[rxco.files.layout]\n{layout}\n"


def send_feed(shop):
    shop.node.comity("export", "--recipient", "rxco")
    (file,) = Path("out/rxco").iterdir()
    return file


def test_single_file_specifications_are_met(shop):
    pq.write_table(MEMBERS, "members.parquet")
    start_project(shop, {"vendor": MEMBER_ENTRY})
    for specification, (name, layout, expected) in SPECIFICATIONS.items():
        publish(shop, build_feed(name, layout), "--accept-loss")
        file = send_feed(shop)

        assert file.full_match("**/" + name.replace("{date:%Y%m%d}", "2" + "[0-9]" * 7)), specification
        assert file.read_bytes() == expected.encode(), specification
        file.unlink()


def test_liveramp_gets_a_gzipped_psv_file_of_hashes_from_a_view(shop):
    with duckdb.connect("shop.duckdb") as database:
        database.execute("create table people as select 7 as id, ' Ann@Example.org' as email")
        database.execute("create view hashes as select id, sha256(lower(trim(email))) as digest from people")
    feed = build_feed("opt_outs.psv.gz", 'quoting = "none"', '"shop.duckdb"\ntable = "main.hashes"')
    start_project(shop, {"vendor": 'keep = ["id", "digest"]'}, feed)

    digest = hashlib.sha256(b"ann@example.org").hexdigest()
    assert gzip.decompress(send_feed(shop).read_bytes()).decode() == f"id|digest\n7|{digest}\n"


def test_adobe_gets_a_sync_file_with_a_timestamp_in_its_name(shop):
    layout = 'separator = "\\t"\nquoting = "none"\nheader = false\ncolumns = ["id", "region"]'
    start_project(
        shop, {"vendor": PLAIN}, build_feed("ftp_dpm_12_{timestamp}.sync", layout, '"customers.csv"')
    )
    file = send_feed(shop)

    assert file.full_match(f"**/ftp_dpm_12_{'[0-9]' * 10}.sync")
    assert file.read_text() == "007\tnorth\n8\tsouth\n9\tsouth\n"


@uses_postgresql
@pytest.mark.parametrize(
    ("separator", "quoting", "null", "encoding"),
    [(",", "text", "", "utf-8"), ("|", "all", "\\N", "utf-8"), (";", "minimal", "NULL", "latin-1")],
)
def test_python_duckdb_and_postgresql_read_the_same_values(shop, separator, quoting, null, encoding):
    texts = ["a,b|c;d", 'say "hi"', "two\nlines", "", " K\u00f6ln ", "\\.", None]
    moment = datetime.fromisoformat("2027-01-08 16:05:09")
    rows = [(text, date(2027, 1, 8), moment, Decimal("0.50"), True) for text in texts]
    rows.append(("nulls", None, None, None, None))
    types = {"note": "text", "day": "date", "seen": "timestamp", "cost": "decimal(9, 2)", "paid": "boolean"}
    pq.write_table(pa.table(list(zip(*rows, strict=True)), names=list(types)), "notes.parquet")
    shop.start(f"outgoing\nkeep = {list(types)}")
    settings = [f"separator={separator}", f"quoting={quoting}", f"null={null}", f"encoding={encoding}"]
    if quoting == "all":
        settings += ["line_ending=crlf", "true=1", "false=0", "timestamp_format=%Y-%m-%dT%H:%M:%S"]
    shop.export(*(f"--layout={setting}" for setting in settings), source="notes.parquet")
    data = Path("vendor.csv").read_bytes()

    header, *cells = csv.reader(io.StringIO(data.decode(encoding), newline=""), delimiter=separator)
    assert header == list(types)
    assert [row[0] for row in cells] == [null if row[0] is None else row[0] for row in rows]

    query = "from read_csv('vendor.csv', header=true, types=?, sep=?, nullstr=?, encoding=?, allow_quoted_nulls=false)"
    with duckdb.connect() as database:
        assert database.execute(query, [types, separator, null, encoding]).fetchall() == rows

    warehouse = create_warehouse("postgresql")
    warehouse.run(f"create table {{s}}.notes ({', '.join(map(' '.join, types.items()))})")
    with warehouse.connection() as connection, connection.cursor() as cursor:
        sql = (
            f"copy {warehouse.schema}.notes from stdin"
            f" (format csv, header match, delimiter '{separator}', null '{null}', encoding '{encoding}')"
        )
        cursor.copy_expert(sql, io.BytesIO(data))
        cursor.execute(f"table {warehouse.schema}.notes")
        assert cursor.fetchall() == rows


def test_record_has_the_final_hash_and_the_policy_names(shop):
    shop.start(
        'outgoing\nkeep = ["region"]\npseudonymize = ["id"]\nwithout_listed = { id = "lists/opt_outs" }'
    )
    Path("opt_outs.csv").write_text("person\n8\n")
    options = ["--list=lists/opt_outs=opt_outs.csv", "--id-column=person", "--bundle=vendor.bundle"]
    report = shop.export(*options, "--column=region=area", "--column=ID=key", to="vendor.txt")
    data = Path("vendor.txt").read_bytes()

    assert [line[:8] for line in data.splitlines()] == [b"area,key", b"north,p_", b"south,p_"]
    assert (report["version"]["columns"], report["version"]["rows"]) == (["id", "region"], 2)
    lineage = str(shop.node.comity("lineage", "show", "exports/vendor"))
    assert LAYOUT_MEDIA_TYPE in lineage
    assert hashlib.sha256(data).hexdigest() in lineage
    run_comity("verify", "vendor.bundle", "--data", "vendor.txt", "--fingerprint", report["fingerprint"])


@pytest.mark.parametrize(
    "columns", [["id", "region", "email"], ["id", "email=region"], ["id", "region", "EMAIL=x"], ["id"]]
)
def test_layout_must_list_exactly_the_permitted_columns(shop, columns):
    shop.start()
    options = ["--allow-missing-columns", *(f"--column={column}" for column in columns)]

    assert shop.list_refusal_codes(*options) == ["export_not_sendable"]
    assert shop.list_refusal_codes(*options, "--dry-run") == ["export_not_sendable"]


def test_changed_source_cannot_move_a_column(shop):
    shop.start()
    options = ["--layout=header=false", "--column=id", "--column=region"]
    Path("customers.csv").write_text("region,new,id\nnorth,x,7\n")
    shop.export(*options)
    assert Path("vendor.csv").read_text() == "7,north\n"

    Path("customers.csv").write_text("region,key\nnorth,7\n")
    (advised,) = find_advised_options(shop.export(*options, status=1))
    shop.export(*options, *advised)
    assert Path("vendor.csv").read_text() == ",north\n"


def test_pii_scan_and_mask_check_run_for_a_renamed_column(shop, monkeypatch):
    shop.start(f'{VENDOR}\nmask = {{ email = "hidden" }}')
    options = ["--column=id", "--column=region=area", "--column=email=other", "--layout=encoding=utf-16"]
    with monkeypatch.context() as patch:
        # Only the check of the staged rows can catch a mask that wasn't applied.
        whole = restriction.restrict_table

        def restrict_without_mask(table, permitted, **others):
            result = whole(table, permitted, **others)
            return replace(result, table=result.table.set_column(1, "email", pa.array(["a", "b", "c"])))

        patch.setattr(restriction, "restrict_table", restrict_without_mask)
        assert shop.list_refusal_codes(*options) == ["staged_values_not_permitted"]

    Path("customers.csv").write_text("id,email,region\n7,x,ann@example.org\n8,y,bo@example.org\n")
    assert shop.list_refusal_codes(*options) == ["personal_kept"]


def test_unrepresentable_value_fails_a_run_and_a_dry_run(shop):
    shop.start()
    Path("customers.csv").write_text("id,region\n7,north|west\n")
    for options in ([], ["--dry-run"]):
        report = shop.export("--layout=quoting=none", *options, to="vendor.psv", status=1)

        assert [cause["code"] for cause in report["causes"]] == ["column_not_writable"]
        assert "'region'" in report["error"]["message"]
        assert "north" not in str(report)
    assert not Path("vendor.psv").exists()


def test_source_option_is_not_ignored_for_a_typed_source(shop):
    pq.write_table(MEMBERS, "members.parquet")
    shop.start(f"outgoing\n{MEMBER_ENTRY}")
    shop.export("--separator", "|", source="members.parquet", status=2)
    shop.export("--separator", "|", "--table", "members", source="members.duckdb", status=2)
    shop.export("--layout", "separator=|", source="members.parquet")

    assert Path("vendor.csv").read_text().startswith("id|surname|")


def test_publishing_shows_a_changed_layout_and_reports_a_mistake_with_its_line(shop):
    start_project(shop, {"vendor": PLAIN}, build_feed("a.txt", 'columns = ["id", "region"]'))
    changed = build_feed("a.txt", 'separator = "|"\ncolumns = [{ column = "region", name = "id" }, "region"]')
    shown = str(publish(shop, changed, status=2))
    assert "separator '|'" in shown.replace("\\", "")
    assert "'region' as 'id'" in shown.replace("\\", "")

    invalid = build_feed("a.txt", "header = false")
    assert f"recipients.toml:{len(invalid.splitlines())}:" in str(publish(shop, invalid, status=2))


@uses_postgresql
def test_numeric_without_a_precision_has_the_same_type_every_day(shop):
    shop.start('outgoing\nkeep = ["amount", "fixed", "parts"]')
    warehouse = create_warehouse("postgresql")
    warehouse.run("create table {s}.payments (amount numeric, fixed numeric(9, 2), parts numeric[])")
    options = ["--table", f"{warehouse.schema}.payments", "--allow-empty"]
    where = {"source": get_postgresql_url(warehouse), "to": "day.parquet"}
    schemas = set()
    for amounts in ([], ["9.5"], ["1234.567", "1.25"]):
        warehouse.run("truncate {s}.payments")
        for amount in amounts:
            warehouse.run(f"insert into {{s}}.payments values ({amount}, 1, array[{amount}])")
        shop.export(*options, **where)
        table = pq.read_table("day.parquet")
        schemas.add(table.schema)
        assert table["amount"].to_pylist() == list(map(Decimal, amounts))
    assert len(schemas) == 1

    # Neither value fits that type, but a text file can contain both.
    for amount in ("'NaN'", "1.0 / 3"):
        warehouse.run(f"update {{s}}.payments set amount = {amount}")
        assert shop.list_refusal_codes(*options, **where) == ["column_not_writable"]
    warehouse.run("create view {s}.rounded as select amount::numeric(18, 4), fixed, parts from {s}.payments")
    shop.export("--table", f"{warehouse.schema}.rounded", **where)


@uses_postgresql
@pytest.mark.parametrize("file", ["day.csv", "day.parquet"])
def test_irregular_array_of_bytes_is_not_sent_as_unscanned_hex(shop, file):
    shop.start('outgoing\nkeep = ["parts"]')
    warehouse = create_warehouse("postgresql")
    warehouse.run("create table {s}.blobs (parts bytea[])")
    warehouse.run("insert into {s}.blobs values (array['jo@mail.example'::bytea]), (array[['a'::bytea]])")

    shop.export(
        "--table", f"{warehouse.schema}.blobs", source=get_postgresql_url(warehouse), to=file, status=1
    )

    assert not Path(file).exists()


@uses_postgresql
def test_items_of_an_array_keep_their_padding(shop):
    shop.start('outgoing\nkeep = ["codes"]')
    warehouse = create_warehouse("postgresql")
    warehouse.run("create table {s}.parts as select array['x', 'ab']::char(3)[] as codes")

    shop.export(
        "--table", f"{warehouse.schema}.parts", source=get_postgresql_url(warehouse), to="day.parquet"
    )

    assert pq.read_table("day.parquet").to_pylist() == [{"codes": ["x  ", "ab "]}]


@uses_postgresql
def test_session_time_zone_without_an_iana_name_becomes_utc(shop, monkeypatch):
    shop.start('outgoing\nkeep = ["seen"]')
    warehouse = create_warehouse("postgresql")
    if not warehouse.run("select 1 from pg_timezone_names where name = 'localtime'"):
        pytest.skip("the server has no time zone called localtime")
    warehouse.run("create table {s}.visits as select '2027-01-08 16:00Z'::timestamptz as seen")
    monkeypatch.setenv("PGTZ", "localtime")
    shop.export("--table", f"{warehouse.schema}.visits", source=get_postgresql_url(warehouse), to="a.parquet")

    assert pq.read_schema("a.parquet").field("seen").type.tz == "UTC"
