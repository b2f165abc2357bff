"""Tests what an approval of `comity export` shows and covers, with a real node."""

from pathlib import Path

import duckdb
import pytest

from agents import CredentialHolder
from comity.steps.export.command import Export
from export_shop import read_sent_rows
from study_coalitions import APPROVED, DEFERRED, build_asset_rule

pytestmark = pytest.mark.slow


@pytest.fixture
def approve(shop):
    shop.start(rules=build_asset_rule("exports/vendor", DEFERRED, APPROVED))
    officer = CredentialHolder.create(shop.node, "person").issue_credential(
        "--class", "officer", "--action", "approve", "--asset", "*/**"
    )
    signer = ("--key", officer.key, "--credential", officer.credential, "--yes")
    return lambda report, *options: shop.node.run_for_output("approve", report["intent"], *signer, *options)


def write_source(rows):
    Path("customers.csv").write_text("id,region\n" + "".join(f"c{number},north\n" for number in range(rows)))


@pytest.mark.parametrize("order", [("a.csv", "b.csv"), ("b.csv", "a.csv")])
def test_approved_exports_to_two_destinations_are_both_delivered_once(shop, approve, order):
    requests = {name: shop.export(to=name, status=75) for name in ("a.csv", "b.csv")}
    for report in requests.values():
        approve(report)

    for name in order:
        assert shop.export("--wait", 20, to=name)["intent"] == requests[name]["intent"]
        assert len(read_sent_rows(name)["id"]) == 3
    for name in order:
        assert shop.export(to=name, status=75)["intent"] != requests[name]["intent"]


def test_approval_shows_and_limits_the_number_of_rows(shop, approve):
    write_source(30)
    request = shop.export(status=75)
    shown = " ".join(approve(request).split())
    assert "30, according to" in shown
    assert "AI agent" not in shown

    write_source(34)
    assert shop.export(status=75)["intent"] != request["intent"]
    assert not Path("vendor.csv").exists()


def test_approval_allows_a_source_to_grow_slightly(shop, approve):
    write_source(30)
    request = shop.export(status=75)
    approve(request)
    write_source(33)
    shop.export("--wait", 20)

    assert len(read_sent_rows()["id"]) == 33
    assert shop.node.comity("why", request["intent"])["refused"] == []


def test_source_that_grows_after_it_was_counted_is_not_sent(shop, approve, monkeypatch):
    write_source(30)
    approve(shop.export(status=75))
    count_rows = Export._count_source_rows

    def count_and_grow(export, allowlist):
        rows = count_rows(export, allowlist)
        write_source(3_000)
        return rows

    monkeypatch.setattr(Export, "_count_source_rows", count_and_grow)
    report = shop.export("--wait", 20, status=1)

    assert [cause["code"] for cause in report["causes"]] == ["export_not_sendable"]
    assert not Path("vendor.csv").exists()


def test_declined_export_is_not_said_to_wait_for_the_decline(shop, approve):
    approve(shop.export(status=75), "--decline", "too early")
    message = shop.export(status=75)["error"]["message"]

    assert message.index("officer authority class") < message.index("too early")


def test_rows_of_a_database_source_are_counted(shop, approve):
    with duckdb.connect("shop.duckdb") as connection:
        connection.execute(
            "create table customers as select 'c' || range as id, 'north' as region from range(42)"
        )
    options = ("--table", "customers", "--wait")
    shown = approve(shop.export(*options, 0, source="shop.duckdb", status=75))
    shop.export(*options, 20, source="shop.duckdb")

    assert "42, according to" in " ".join(shown.split())
    assert len(read_sent_rows()["id"]) == 42
