"""Tests that `comity export` stops if an opt-out list was edited, or its filter was forgotten or not published."""

import re
import shlex
from contextlib import chdir
from pathlib import Path

import duckdb
import pandas as pd
import pytest

from comity import Asset
from command_line import run_comity
from export_shop import VENDOR, build_export_policy, read_sent_rows
from study_coalitions import BASE

pytestmark = pytest.mark.slow
FILTER = 'without_listed = { id = "optouts" }'
FILTERED = f"{VENDOR}\n{FILTER}"
LIST = ("--list", "optouts=optouts.csv", "--id-column", "id")
SECOND = {"asset": "exports/second", "to": "second.csv"}
POLICY_FILE = Path("comity/policy.toml")


def write_list(shop, *ids):
    shop.record(Asset("optouts", subject="id", file="list.csv"), pd.DataFrame({"id": list(ids)}))


def publish(shop, vendor=FILTERED, second=None):
    entry = f'[[assets]]\npattern = "*/exports/second"\ndata_class = "outgoing"\n{second}\n' if second else ""
    POLICY_FILE.parent.mkdir(exist_ok=True)
    POLICY_FILE.with_suffix(".cedar").write_text(BASE)
    POLICY_FILE.write_text(build_export_policy(vendor).replace("[[assets]]", f"{entry}[[assets]]", 1))
    shop.node.comity("policy", "publish", "--yes", "--accept-loss")


def find_advice(report, start):
    return re.search(f"`({start}.*?)`", report["error"]["message"])[1]


def send_filtered_export(shop):
    shop.start(FILTERED)
    write_list(shop, "8")
    shop.export()


@pytest.mark.parametrize("has_sidecar", [True, False])
def test_list_file_that_was_edited_in_place_stops_the_export(shop, has_sidecar):
    send_filtered_export(shop)
    recorded = Path("list.csv").read_bytes()
    if not has_sidecar:
        Path("list.csv.comity").unlink()
    Path("list.csv").write_bytes(recorded + b"9\n")
    assert shop.list_refusal_codes() == ["input_without_lineage"]

    # A machine without the file has only the node's evidence.
    Path("list.csv").unlink()
    assert shop.list_refusal_codes() == ["input_without_lineage"]
    Path("list.csv").write_bytes(recorded)
    shop.export()
    Path("list.csv").unlink()
    shop.export()
    assert read_sent_rows()["id"] == ["007", "9"]


def test_former_file_of_an_imported_list_is_ignored(shop):
    send_filtered_export(shop)
    Path("optouts.csv").write_text("id\n8\n9\n")
    shop.export(*LIST)
    assert read_sent_rows()["id"] == ["007"]


@pytest.mark.parametrize("remedy", ["filter", "exemption"])
def test_new_export_of_a_filtered_source_is_stopped_until_its_advice_is_followed(shop, remedy):
    send_filtered_export(shop)
    settings = 'keep = ["id"]' if remedy == "filter" else 'keep = ["id"]\npseudonymize = ["id"]'
    publish(shop, second=settings)
    report = shop.export(**SECOND, status=1)
    assert not Path("second.csv").exists()
    if remedy == "filter":
        publish(shop, second=f"{settings}\n{find_advice(report, 'without_listed')}")
    else:
        shop.node.comity(*shlex.split(find_advice(report, "comity policy confirm-list"))[1:])
    shop.export(**SECOND)
    assert len(read_sent_rows("second.csv")["id"]) == (2 if remedy == "filter" else 3)


def test_new_export_of_addresses_from_a_later_file_is_stopped_until_it_has_the_filter(shop):
    shop.start(FILTERED)
    write_list(shop, "8")
    shop.export(source=Path("customers.csv").rename("customers_0108.csv"))
    source = Path("customers_0108.csv").rename("customers_0109.csv")
    settings = 'keep = ["region"]\nkeep_personal = ["email"]'
    publish(shop, second=settings)
    report = shop.export(**SECOND, source=source, status=1)

    publish(shop, second=f"{settings}\n{find_advice(report, 'without_listed')}")
    shop.export(**SECOND, source=source)
    assert read_sent_rows("second.csv")["email"] == ["a@example.org", "c@example.org"]


def test_new_export_of_a_view_is_stopped_if_it_has_the_filtered_column(shop):
    filtered = 'outgoing\nkeep = ["customer_id"]\nwithout_listed = { customer_id = "optouts" }'
    shop.start(filtered)
    write_list(shop, "8")
    with duckdb.connect("shop.duckdb") as database:
        database.execute("create table customers as from range(10) t(customer_id)")
        database.execute("create view sorted as from customers order by 1 desc")
    shop.export("--table", "customers", source="shop.duckdb")
    publish(shop, filtered, 'keep = ["customer_id"]')
    report = shop.export("--table", "sorted", **SECOND, source="shop.duckdb", status=1)
    assert find_advice(report, "without_listed") in filtered
    assert not Path("second.csv").exists()


def test_new_export_is_sent_if_it_has_no_ids_or_another_source(shop):
    send_filtered_export(shop)
    publish(shop, second='keep = ["id", "region"]\nmask = ["id"]')
    shop.export(**SECOND)
    publish(shop, second='keep = ["id"]')
    POLICY_FILE.write_text(POLICY_FILE.read_text().replace("exports/second", "exports/orders"))
    shop.node.comity("policy", "publish", "--yes", "--accept-loss")
    Path("orders.csv").write_text("id\n8\n")
    shop.export(asset="exports/orders", source="orders.csv", to="sent_orders.csv")


def test_export_that_was_delivered_before_the_filtered_one_keeps_working(shop):
    shop.start(FILTERED)
    write_list(shop, "8")
    publish(shop, second='keep = ["id"]')
    shop.export(**SECOND)
    shop.export()
    shop.export(**SECOND)


def test_misspelled_exemption_is_refused(shop):
    shop.start(FILTERED)
    for name, export in (("optout", "exports/vendor"), ("optouts", "vendor")):
        report = shop.node.comity("policy", "confirm-list", name, "--exempt", export, status=1)
        assert report["error"]["code"] == "not_found"


def test_review_suggests_the_filter_of_another_export(shop):
    shop.start(FILTERED)
    publish(shop)
    shop.export(**SECOND, status=1)
    assert FILTER in run_comity("policy", "review", "--home", shop.node.home, status=1).output


def test_unpublished_filter_stops_a_job_in_another_directory(shop, tmp_path):
    shop.start()
    publish(shop, VENDOR)
    source = Path("customers.csv").absolute()
    POLICY_FILE.write_text(build_export_policy(FILTERED))
    with chdir(tmp_path):
        assert shop.list_refusal_codes(source=source) == ["rules_not_published"]


def test_unused_list_is_refused_with_the_setting_that_applies_it(shop):
    shop.start()
    Path("optouts.csv").write_text("ID\n8\n")
    report = shop.export(*LIST, status=1)
    publish(shop, f"{VENDOR}\n{find_advice(report, 'without_listed')}")
    shop.export(*LIST)
    assert read_sent_rows()["id"] == ["007", "9"]


def test_list_with_codes_above_a_number_is_read_whole(shop):
    shop.start(FILTERED)
    Path("customers.csv").write_text("id,region\n105,d\nM-00101,a\nM-00102,b\nM-00103,c\n")
    Path("optouts.csv").write_text("id\nM-00101\nM-00102\n105\n")
    shop.export(*LIST)
    assert read_sent_rows()["id"] == ["M-00103"]


@pytest.mark.parametrize("header", ["id", '"id"'])
def test_second_header_of_joined_lists_is_reported_with_its_line(shop, header):
    shop.start(FILTERED)
    Path("optouts.csv").write_text(f"\ufeff{header}\n8\n\ufeff{header}\n9\n")
    assert re.search("Line 3 .* second header", shop.export(*LIST, status=1)["error"]["message"])
