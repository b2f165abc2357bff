"""Tests that `comity export` reads CSV files below a title, and refuses a list that would lose IDs."""

from pathlib import Path

import pytest

from export_shop import CUSTOMERS, VENDOR, read_sent_rows
from study_coalitions import APPROVED, DEFERRED, build_asset_rule

pytestmark = pytest.mark.slow
FILTERED = f'{VENDOR}\nwithout_listed = {{ id = "lists/opt_outs" }}'
LIST = ("--list", "lists/opt_outs=opt_outs.csv", "--id-column", "person")


def test_titles_above_the_source_and_the_list_are_skipped(shop):
    shop.start(FILTERED)
    Path("customers.csv").write_text(f"Customers,,\n,,\n{CUSTOMERS}", "utf-16")
    Path("opt_outs.csv").write_text('Opt-outs\n\nperson,note\n8,"said stop\nby phone, twice"\n')
    shop.export(*LIST)

    assert read_sent_rows() == {"id": ["007", "9"], "region": ["north", "south"]}


def test_rows_below_a_title_are_counted_for_the_approver(shop):
    shop.start(rules=build_asset_rule("exports/vendor", DEFERRED, APPROVED))
    Path("customers.csv").write_text(f"Customers\n{CUSTOMERS}")

    assert shop.export(status=75)["outcome"] == "defer"


def test_list_with_a_stray_quote_stops_the_export(shop):
    shop.start(FILTERED)
    Path("opt_outs.csv").write_text('person,note\n1021,"said stop\n8,letter\n1030,by phone 5"\n')
    message = shop.export(*LIST, status=1)["error"]["message"]

    assert "stray quote on line 2" in message
    assert not any(value in message for value in ("1021", "1030", "letter"))
    assert not Path("vendor.csv").exists()
