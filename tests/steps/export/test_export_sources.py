"""Tests that `comity export` recognizes a source that has a record, and holds it to that record."""

import shutil
from contextlib import closing
from datetime import date, timedelta
from pathlib import Path
from random import Random

import duckdb
import pandas as pd
import psycopg2
import pytest

import comity
from dbt_shop import Shop, select
from export_shop import ExportShop, build_export_policy, read_sent_rows
from postgresql_server import run_postgresql
from study_coalitions import (
    INSTITUTE,
    back_up_node,
    run_study_harness,
    wait_until_truthy,
)

pytestmark = pytest.mark.slow
ROWS = pd.DataFrame({"id": ["a", "b"], "contact": ["Ann Archer", "Ben Baker"], "region": ["north", "south"]})
SENT = ROWS[["id", "region"]].to_dict("list")
WITH_CONTACT = 'outgoing\nkeep = ["id", "contact"]'


@pytest.mark.parametrize("name", ["stored.parquet", "stored.csv"])
def test_file_is_recognized_by_its_location_or_its_sidecar(shop, name):
    shop.start()
    shop.record(comity.Asset("customers", file=name), ROWS)
    Path("moved").mkdir()
    shutil.copy(name, "moved")
    shutil.move(f"{name}.comity", "moved")

    for source in (name, f"moved/{name}"):
        assert shop.export(source=source)["source_asset"] == "customers"
        assert read_sent_rows() == SENT
        Path(source).write_bytes(Path(source).read_bytes().replace(b"north", b"NORTH") + b"\n")
        assert shop.list_refusal_codes("--unrecorded", source=source) == ["content_changed"]


def test_recorded_source_keeps_its_classes_but_a_copy_only_if_it_is_named(shop):
    shop.start(WITH_CONTACT)
    shop.record(comity.Asset("customers", file="stored.parquet"), ROWS)
    shutil.copy("stored.parquet", "copy.parquet")

    assert shop.list_refusal_codes(source="stored.parquet") == ["personal_kept"]
    assert shop.list_refusal_codes("--source-asset", "customers", source="copy.parquet") == ["personal_kept"]
    assert shop.export(source="copy.parquet")["source_asset"] == ""


@pytest.mark.parametrize("is_recorded", [True, False])
def test_duplicate_of_a_masked_column_is_refused_but_an_independent_column_is_unchanged(shop, is_recorded):
    shop.start('outgoing\nkeep = ["shipping"]\nmask = { billing = "hidden" }')
    billing = [f"city {number % 20}" for number in range(300)]

    def write_source(shipping):
        table = pd.DataFrame({"billing": billing, "shipping": shipping})
        if is_recorded:
            shop.record(comity.Asset("accounts", file="stored.parquet"), table)
        else:
            table.to_parquet("stored.parquet")

    write_source(billing)
    assert shop.list_refusal_codes(source="stored.parquet") == ["column_copied"]
    write_source(billing[::-1])
    shop.export(source="stored.parquet")
    assert read_sent_rows() == {"billing": ["hidden"] * 300, "shipping": billing[::-1]}


@pytest.mark.parametrize("is_plain", [False, True])
def test_duplicate_of_withheld_names_is_refused_unless_it_is_plain(shop, is_plain):
    shop.start('outgoing\nkeep = ["label", "country"]' + ('\nplain = ["label"]' if is_plain else ""))
    names = [f"Ann Lee {number}" for number in range(30)]
    countries = ["de", "fr", "it"] * 10
    table = {"full_name": names, "label": names, "billing_country": countries, "country": countries}
    pd.DataFrame(table).to_parquet("stored.parquet")

    if is_plain:
        shop.export(source="stored.parquet")
        assert read_sent_rows() == {"label": names, "country": countries}
    else:
        assert shop.list_refusal_codes(source="stored.parquet") == ["column_copied"]


@pytest.mark.parametrize(
    "terms", ['keep = ["label"]', 'keep = ["label", "full_name"]\nmask = { full_name = "hidden" }']
)
def test_duplicate_is_refused_despite_empty_cells_and_a_few_other_values(shop, terms):
    shop.start(f"outgoing\n{terms}")
    names = [f"Ann Lee {number}" for number in range(100)]
    labels = [*[None] * 30, *[""] * 30, "unknown", *names[61:]]
    pd.DataFrame({"full_name": names, "label": labels}).to_parquet("stored.parquet")

    assert shop.list_refusal_codes(source="stored.parquet") == ["column_copied"]


@pytest.mark.parametrize(
    "copy", [lambda n: f"REF{n} ", lambda n: f"ref{n}" if n % 3 else f"Firm {n}", lambda n: f"ref{n}.00"]
)
def test_reformatted_or_partial_duplicate_is_refused(shop, copy):
    shop.start('outgoing\nkeep = ["label", "account"]\nmask = { account = "hidden" }')
    table = {"account": [f"ref{n}" for n in range(60)], "label": list(map(copy, range(60)))}
    pd.DataFrame(table).to_parquet("stored.parquet")

    assert shop.list_refusal_codes(source="stored.parquet") == ["column_copied"]


@pytest.mark.parametrize(
    "terms", ['keep = ["label"]', 'keep = ["label", "full_name"]\nmask = { full_name = "hidden" }']
)
def test_names_are_refused_in_a_column_that_mostly_has_other_values(shop, terms):
    shop.start(f"outgoing\n{terms}")
    names = [f"Ann Lee {number}" for number in range(3000)]
    labels = [name if number % 200 == 199 else "Acme" for number, name in enumerate(names)]
    pd.DataFrame({"full_name": names, "label": labels}).to_parquet("stored.parquet")
    assert shop.list_refusal_codes(source="stored.parquet") == ["column_copied"]

    pd.DataFrame({"full_name": names[::-1], "label": labels}).to_parquet("stored.parquet")
    shop.export(source="stored.parquet")


@pytest.mark.parametrize(
    ("make", "step"),
    [
        (lambda n: f"06{n * 7919:08}", 1),
        (lambda n: f"06{n * 7919:08}", 10),
        (lambda n: f"06{n // 2 * 7919:08}", 10),
        (lambda n: date(1940, 1, 1) + timedelta(n * 3), 10),
        (lambda n: 48_000_000 + n * 37, 10),
        (lambda n: ("gout", "asthma", "eczema")[n % 3], 1),
    ],
    ids=["all digits", "some digits", "two rows each", "some dates", "some integers", "categories"],
)
def test_copy_of_a_withheld_personal_column_is_refused_without_a_record(shop, make, step):
    shop.start('outgoing\nkeep = ["label"]', more='[column_classes]\npersonal = ["*secret"]\n')
    values = list(map(make, range(3000)))
    labels = [value if number % step == 0 else make(5000) for number, value in enumerate(values)]

    pd.DataFrame({"top_secret": values, "label": labels}).to_parquet("stored.parquet")
    assert shop.list_refusal_codes(source="stored.parquet") == ["personal_kept"]

    pd.DataFrame({"top_secret": values, "label": Random(1).sample(labels, 3000)}).to_parquet("stored.parquet")
    shop.export(source="stored.parquet")


BIRTHDAYS = [date(1950, 1, 1) + timedelta(number * 37) for number in range(60)]
PHONES = [f"07700{100_000 + number}" for number in range(60)]


@pytest.mark.parametrize(
    ("terms", "values", "copies"),
    [
        ('withhold = ["cell"]', PHONES, PHONES),
        ('subject = "cell"', list(range(60)), list(range(60))),
        ('generalize = { cell = "year" }', BIRTHDAYS, pd.to_datetime(BIRTHDAYS)),
        (
            'mask = { cell = "hidden" }',
            PHONES,
            [["none", phone] if i % 5 else None for i, phone in enumerate(PHONES)],
        ),
    ],
    ids=["digits", "subject", "timestamp", "list"],
)
def test_copy_in_another_form_is_refused(shop, terms, values, copies):
    shop.start(f'outgoing\nkeep = ["label"]\n{terms}')
    pd.DataFrame({"cell": values, "label": copies}).to_parquet("stored.parquet")

    assert shop.list_refusal_codes(source="stored.parquet", to="vendor.parquet") == ["column_copied"]


@pytest.mark.parametrize("values", [list(range(10_000, 10_060)), list(map(str, BIRTHDAYS))])
def test_amount_or_date_may_equal_a_withheld_one(shop, values):
    shop.start('outgoing\nkeep = ["final"]')
    pd.DataFrame({"first": values, "final": values}).to_parquet("stored.parquet")

    shop.export(source="stored.parquet")


def test_renamed_pseudonymized_column_is_refused_although_columns_may_be_missing(shop):
    shop.start('outgoing\nkeep = ["member", "region"]\npseudonymize = ["id"]')
    pd.DataFrame({"member": range(60)}).to_parquet("stored.parquet")

    codes = shop.list_refusal_codes("--allow-missing-columns", source="stored.parquet")
    assert codes == ["export_not_sendable"]

    pd.DataFrame({"id": range(60)}).to_parquet("stored.parquet")
    output = shop.node.run_for_output(
        "export",
        "exports/vendor",
        "--from",
        "stored.parquet",
        "--to",
        "vendor.csv",
        "--allow-missing-columns",
    )
    assert "region" in output


def test_copies_at_the_end_of_a_sorted_table_are_refused(shop):
    shop.start('outgoing\nkeep = ["label"]')
    names = [f"Ann Lee {number}" for number in range(30_000)]
    pd.DataFrame({"full_name": names, "label": ["Acme"] * 29_000 + names[29_000:]}).to_parquet(
        "stored.parquet"
    )

    assert shop.list_refusal_codes(source="stored.parquet") == ["column_copied"]


def test_duplicate_of_masked_bytes_is_refused(shop):
    shop.start('outgoing\nkeep = ["label", "token"]\npseudonymize = ["token"]')
    tokens = [bytes([255, number]) for number in range(20)]
    pd.DataFrame({"token": tokens, "label": tokens}).to_parquet("stored.parquet")

    assert shop.list_refusal_codes(source="stored.parquet") == ["column_copied"]


def test_columns_that_are_mostly_zero_are_not_duplicates(shop):
    shop.start('outgoing\nkeep = ["claims", "children"]\nmask = { children = "hidden" }')
    same = [0, 1, 2, *[0] * 200]
    table = pd.DataFrame({"claims": [*same, 1, 2], "children": [*same, 0, 1]})
    table.astype(str).to_parquet("stored.parquet")

    shop.export(source="stored.parquet")


def test_another_asset_cannot_be_named_for_a_recorded_location(shop):
    shop.start(WITH_CONTACT)
    shop.record(comity.Asset("customers", file="stored.parquet"), ROWS)
    shop.record(comity.Asset("harmless", file="harmless.parquet"), ROWS)

    shop.export("--source-asset", "harmless", source="stored.parquet", status=2)


def test_sidecar_that_the_node_does_not_know_must_be_dismissed(shop):
    shop.start()
    other = ExportShop(shop.harness, shop.harness.member(INSTITUTE))
    shop.harness.create_coalition("other", [other.node], build_export_policy())
    other.record(comity.Asset("customers", file="theirs.parquet"), ROWS)

    assert shop.list_refusal_codes(source="theirs.parquet") == ["source_ambiguous"]
    shop.export("--unrecorded", source="theirs.parquet")


def test_partners_file_is_exported_only_under_its_owners_waiver(shop):
    partner = ExportShop(shop.harness, shop.harness.member(INSTITUTE))
    policy = build_export_policy()
    shop.harness.create_coalition("study", [shop.node, partner.node], policy)
    partner.record(comity.Asset("customers", file="theirs.parquet"), ROWS)

    report = shop.export("--wait", 10, source="theirs.parquet", status=1)
    assert report["source_asset"] == f"{INSTITUTE}/customers"
    assert "comity waive" in report["error"]["message"]
    assert not Path("vendor.csv").exists()

    partner.node.comity("waive", "--asset", f"{shop.node.name}/exports/vendor", "--accept-loss")
    wait_until_truthy(lambda: shop.node.comity("transition", "list"))
    shop.export("--wait", 10, source="theirs.parquet")
    assert read_sent_rows() == SENT


def test_sealed_source_and_partition_file_are_read(shop):
    shop.start(header='sealed = ["internal"]')
    back_up_node(shop.node)
    for key in ("north", "south"):
        shop.record(comity.Asset("customers", partition=key), ROWS[ROWS.region == key], store="data")

    (file,) = Path("data").rglob("*south.parquet")
    shop.export(source=file)
    assert read_sent_rows() == {"id": ["b"], "region": ["south"]}


def test_comity_duckdb_store_is_read(shop):
    shop.start()
    shop.record("customers", ROWS, store="store.duckdb")

    assert shop.export("--table", "customers", source="store.duckdb")["source_asset"] == "customers"
    assert read_sent_rows() == SENT

    with duckdb.connect("store.duckdb") as connection:
        connection.execute("create table other as select 'z' as id")
    options = ("--table", "other", "--source-asset", "customers")
    assert shop.list_refusal_codes(*options, source="store.duckdb") == ["content_changed"]


def test_duckdb_view_cannot_read_the_jobs_files(shop):
    shop.start()
    with duckdb.connect("warehouse.duckdb") as connection:
        connection.execute("create view customers as select * from 'customers.csv'")

    assert shop.list_refusal_codes("--table", "customers", source="warehouse.duckdb") == ["file_unusable"]


def test_dbt_tables_and_views_are_recognized(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with run_study_harness() as harness:
        project = Shop(harness)
        project.start(policy=build_export_policy().replace("*/customers", "*/unused"))
        project.write(
            stored=select("customers", materialized="table"), live=select("stored", materialized="view")
        )
        project.dbt("build", "-s", "+live").expect()
        shop = ExportShop(harness, project.node)
        file = project.folder / "shop.duckdb"
        for model in ("stored", "live"):
            assert shop.export("--table", model, source=file)["source_asset"] == model

        with duckdb.connect(file) as connection:
            connection.execute("update stored set region = 'changed'")
        assert shop.list_refusal_codes("--table", "stored", source=file) == ["content_changed"]


@pytest.fixture
def database():
    """Yield a connection to a new PostgreSQL server."""
    with run_postgresql("UTC") as url, closing(psycopg2.connect(url.replace("+psycopg2", ""))) as connection:
        connection.autocommit = True
        yield connection


def build_url(connection, host=None):
    info = connection.info
    return f"postgresql://{info.user}:hunter2@/{info.dbname}?host={host or info.host}"


def record_table(shop, connection, sql, partition=""):
    table = comity.Table("customers", connection, partition_column="region" if partition else "")
    shop.record(comity.Asset("customers", table=table, partition=partition), comity.Query(sql))


NORTH_ROW = "select 'a' as id, 'Ann Archer' as contact, 'north' as region"
SOUTH_ROW = "select 'b' as id, 'Ben Baker' as contact, 'south' as region"


def test_table_on_another_host_must_be_named_or_dismissed(shop, database):
    shop.start()
    record_table(shop, database, f"{NORTH_ROW} union all {SOUTH_ROW}")
    table = ("--table", "public.customers")
    replica = build_url(database, f"{database.info.host}/.")

    report = shop.export(*table, source=build_url(database))
    assert (report["source_asset"], read_sent_rows()) == ("customers", SENT)
    assert shop.list_refusal_codes(*table, source=replica) == ["source_ambiguous"]
    assert shop.export(*table, "--source-asset", "customers", source=replica)["source_asset"] == "customers"
    assert shop.export(*table, "--unrecorded", source=replica)["source_asset"] == ""

    database.cursor().execute("update customers set id = contact")
    assert shop.list_refusal_codes(*table, source=build_url(database)) == ["content_changed"]
    files = [path for path in shop.harness.directory.rglob("*") if path.is_file()]
    assert not any(b"hunter2" in path.read_bytes() for path in files)


def test_partitioned_table_must_have_only_its_recorded_rows(shop, database):
    shop.start()
    record_table(shop, database, NORTH_ROW, "north")
    record_table(shop, database, SOUTH_ROW, "south")
    options = {"source": build_url(database)}
    shop.export("--table", "customers", **options)
    assert read_sent_rows() == SENT

    for change in ("insert into customers values ('c', 'Cem Carter', null)", "update customers set id = 'x'"):
        database.cursor().execute(change)
        assert shop.list_refusal_codes("--table", "customers", **options) == ["content_changed"]


def test_unrecorded_table_and_list_come_from_one_database(shop, database):
    shop.start('outgoing\nkeep = ["id"]\nwithout_listed = { id = "lists/opt_outs" }')
    database.cursor().execute(
        'create table "Big table" as select n::bigint as id, n as other from generate_series(1, 120000) n;'
        " create table opt_outs as select 2 as person"
    )
    lists = ("--list", "lists/opt_outs=opt_outs", "--id-column", "person")
    shop.export("--table", '"Big table"', *lists, source=build_url(database))

    assert read_sent_rows() == {"id": [str(n) for n in range(1, 120_001) if n != 2]}
    assert shop.list_refusal_codes("--table", "missing", source=build_url(database)) == ["file_unusable"]


def test_failure_in_the_middle_of_a_view_sends_nothing_and_shows_no_value(shop, database):
    shop.start()
    database.cursor().execute(
        "create view customers as select (case when n < 110000 then n::text else 'Ann Archer' end)::int as id,"
        " 'north' as region from generate_series(1, 120000) n"
    )
    report = shop.export("--table", "customers", source=build_url(database), status=1)

    assert "Archer" not in str(report)
    assert not Path("vendor.csv").exists()
