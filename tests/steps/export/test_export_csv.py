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


@pytest.mark.parametrize(
    ("encoding", "appended"),
    [("utf-8", "C011\r\n".encode("utf-16-le")), ("utf-16", b"C011\r\n"), ("utf-8", b"C011\x1a")],
    ids=["utf-16-in-utf-8", "utf-8-in-utf-16", "end-of-file-mark"],
)
def test_list_with_a_garbled_last_id_stops_the_export(shop, encoding, appended):
    shop.start(FILTERED)
    Path("customers.csv").write_text("id,region\nC011,north\nC012,south\n")
    listed = "person\r\n" + "".join(f"C{number}\r\n" for number in range(100, 130))
    Path("opt_outs.csv").write_bytes(listed.encode(encoding) + appended)
    shop.export(*LIST, status=1)
    assert not Path("vendor.csv").exists()

    Path("opt_outs.csv").write_text(
        f"{listed}C011\r\n\u5c71\u7530\u82b1\u5b50\u3055\u3093\r\n\u9673\u7f8e\r\n", encoding
    )
    shop.export(*LIST)
    assert read_sent_rows()["id"] == ["C012"]


@pytest.mark.parametrize(("rows", "options"), [(2, ()), (2, ("--list-header", "1")), (500, ())])
def test_joined_lists_with_swapped_columns_stop_the_export(shop, rows, options):
    shop.start(FILTERED)
    Path("opt_outs.csv").write_text("person,zip\n" + "1021,55101\n" * rows + "zip,person\n55102,8\n")
    error = shop.export(*LIST, *options, status=1)["error"]

    assert f"Line {rows + 2} " in error["message"]
    assert "--list-header" not in str(error)
    assert not Path("vendor.csv").exists()


HEADER = "id,email,region,phone\n"
ROW = "7,ann@example.org,north,555-0100\n"


@pytest.mark.parametrize(
    ("rows", "options"),
    [
        (f"{ROW * 3}phone,email,region,id\n555-0101,bo@example.org,south,8\n", ()),
        (f"{ROW * 3}phone,email,region,id\n555-0101,bo@example.org,south,8\n", ("--header", "1")),
        (f"{ROW * 500}Mobile,Email,Region,ID\n555-0101,bo@example.org,south,8\n", ()),
        (
            f'{ROW}7,,"north,1\n8,,south,2\n9,,west",3\n',
            (),
        ),
    ],
    ids=["joined", "joined-with-option", "joined-and-renamed", "stray-quotes"],
)
def test_source_whose_values_moved_to_another_column_is_refused(shop, rows, options):
    shop.start()
    Path("customers.csv").write_text(HEADER + rows)
    error = shop.export(*options, status=1)["error"]

    assert "--header" not in str(error)
    assert not Path("vendor.csv").exists()


def test_multi_line_address_and_a_column_name_as_a_value_are_sent(shop):
    shop.start()
    address = "1 Main St, Apt 2\nSpringfield, IL, 62701"
    Path("customers.csv").write_text(
        f'{HEADER}{ROW}8,b@example.org,"{address}",555-0101\n9,c@example.org,email,555-0102\n'
    )
    shop.export()

    assert read_sent_rows()["region"] == ["north", address, "email"]
