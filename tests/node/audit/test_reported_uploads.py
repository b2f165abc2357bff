"""Tests how audit reports show the uploads of `comity export`."""

import csv
import html
import sqlite3
import time
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace

import pytest

from audit_scenario import read_decision_rows, resign_report, resign_rows
from comity.node.audit.wording import NEWEST_FORMAT, load_wording
from comity.node.client.audit_client import AuditClient
from comity.node.derived_state.locations import get_directory
from comity.node.maintenance.pruning_plan import open_store, plan_pruning
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.offline_signing import prune_stopped_node
from comity.protocol.serialization.identifiers import sha256
from comity.protocol.serialization.toml_values import format_utc_timestamp
from command_line import run_comity
from export_shop import VENDOR, open_export_shop
from node_barrier import settle
from status_scenario import (
    DESTINATION,
    EXPORT_POLICY,
    record_export,
    run_exports,
    write_report_without_deliveries,
)
from study_coalitions import INSTITUTE, NORTH, back_up_node, restore_node, run_study_harness

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("report_deliveries")]


def write_report(member, folder, *options):
    member.comity("audit", "--out", folder, *options)
    assert run_comity("verify", folder, "--accept", "enforced,whole", "--json").json["page_checked"]
    return read_decision_rows(folder)


def summarize(rows):
    return sorted(
        (row["asset"].rpartition("/")[2], row["outcome"], row["delivery"], row["destination"]) for row in rows
    )


def get_upload(rows):
    (row,) = (row for row in rows if row["outcome"] == "delivery_reported")
    return row


@pytest.fixture(scope="module")
def exports():
    with run_study_harness() as harness:
        north, institute = run_exports(harness)
        folder = harness.directory / "report"
        partner = harness.directory / "partner-report"
        write_report(north, folder, "--template", "hipaa")
        (upload,) = (r for r in north.list_records("study", "observation") if b"delivery_" in r.to_bytes())
        AuditClient(institute.reader()).fetch_records([upload.id.hex()])
        assert upload.id in {record.id for record in institute.list_records("study", "observation")}
        write_report(institute, partner)
        north.stop()
        institute.stop()
        yield SimpleNamespace(north=north, folder=folder, partner=partner)


@pytest.fixture
def harness():
    with run_study_harness() as study_harness:
        yield study_harness


@pytest.fixture
def north(harness):
    member = harness.member(NORTH)
    harness.create_coalition("home", [member], EXPORT_POLICY)
    return member


def test_report_shows_destination_or_that_delivery_is_not_confirmed(exports):
    rows = read_decision_rows(exports.folder)
    assert summarize(rows) == [
        ("optouts", "execute", "", ""),
        ("pipeline", "execute", "", ""),
        ("sent", "delivery_reported", "", DESTINATION),
        ("sent", "execute", "reported", ""),
        ("unconfirmed", "execute", "not confirmed", ""),
    ]
    upload = get_upload(rows)
    assert (upload["uploaded_sha256"], upload["uploaded_bytes"]) == (sha256(b"rows").hex(), 4)
    assert (upload["classes_left"], upload["status"], upload["recipient"]) == (["outgoing"], "", "")
    assert all(row["bundle"] for row in rows)
    run_comity("verify", exports.folder, "--require", "enforced,whole")


def test_report_shows_the_file_that_the_command_sent():
    with open_export_shop() as shop:
        shop.start(vendor=f'{VENDOR}\nwithout_listed = {{ id = "lists/opt_outs" }}')
        Path("opt_outs.csv").write_text("person\n8\n")
        shop.export("--list", "lists/opt_outs=opt_outs.csv", "--id-column", "person", to="vendor.csv.gz")
        file = Path("vendor.csv.gz").resolve()
        rows = write_report(shop.node, Path("report"))
        assert [row["delivery"] for row in rows if row["delivery"]] == ["reported"]
        upload = get_upload(rows)
        assert upload["destination"] == str(file)
        assert upload["uploaded_sha256"] == sha256(file.read_bytes()).hex()


def test_destination_stays_text_in_the_page_and_the_csv_file(exports):
    page = (exports.folder / "report.html").read_text()
    assert '<b>"' not in page
    assert "<b>\\" not in page
    # The HIPAA template has four tables that list recipients.
    assert page.count(html.escape(f"{get_directory(DESTINATION)} (reported by the export job)")) == 4
    assert "not confirmed: 1." in page
    with (exports.folder / "decisions.csv").open(encoding="utf-8-sig") as file:
        cells = {row["destination"] for row in csv.DictReader(file)}
    assert cells == {"", "'" + DESTINATION.replace(",@", ",'@")}


def test_upload_is_not_said_to_be_observed_by_the_node(exports):
    text = get_upload(read_decision_rows(exports.folder))["text"]
    wording = load_wording(NEWEST_FORMAT)
    assert wording("basis.observed_by_job") in text
    assert wording("basis.observed") not in text


def test_partner_report_says_nothing_about_deliveries(exports):
    rows = read_decision_rows(exports.partner)
    assert {(row["delivery"], row["destination"]) for row in rows} == {("", "")}
    assert "delivery_reported" not in {row["outcome"] for row in rows}
    assert all(b"hidden-" not in file.read_bytes() for file in exports.partner.rglob("*") if file.is_file())


def test_partner_that_has_the_version_does_not_call_it_unconfirmed(harness):
    north, institute = run_exports(harness)
    version = record_export(north, "exports/fetched").version
    AuditClient(institute.reader()).fetch_records([version])
    rows = write_report(institute, harness.directory / "report")
    assert [row["delivery"] for row in rows if version in row["versions"]] == [""]


@pytest.mark.parametrize(
    "change",
    [
        {"destination": "s3://other/vendor.csv"},
        {"uploaded_sha256": "ab" * 32},
        {"uploaded_bytes": 5},
        {"uploaded_bytes": 2**63},
        {"delivery_salt": "not hex"},
    ],
    ids=str,
)
def test_verify_rejects_details_that_the_node_did_not_sign(exports, temp_dir, change):
    rows = read_decision_rows(exports.folder)
    get_upload(rows).update(change)
    errors = run_comity("verify", resign_rows(exports.north, exports.folder, temp_dir, rows), status=1).errors
    assert "destination, uploaded_sha256" in errors


@pytest.mark.parametrize(("old", "new"), [("not confirmed", "reported"), ("reported", "not confirmed")])
def test_verify_derives_the_delivery_status_again(exports, temp_dir, old, new):
    rows = read_decision_rows(exports.folder)
    next(row for row in rows if row["delivery"] == old)["delivery"] = new
    errors = run_comity("verify", resign_rows(exports.north, exports.folder, temp_dir, rows), status=1).errors
    assert "these columns: delivery" in errors


def test_verify_rejects_an_upload_of_another_version(exports, temp_dir):
    rows = read_decision_rows(exports.folder)
    other = next(row for row in rows if row["delivery"] == "not confirmed")
    get_upload(rows).update(asset=other["asset"], versions=other["versions"])
    errors = run_comity("verify", resign_rows(exports.north, exports.folder, temp_dir, rows), status=1).errors
    assert "was not signed by the writer" in errors


def test_report_that_hides_an_upload_is_not_whole(exports, temp_dir):
    tampered_report = write_report_without_deliveries(exports.north, temp_dir / "hidden")
    run_comity("verify", tampered_report, status=1)
    resign_report(tampered_report, SimpleNamespace(home=NodeDirectory(exports.north.home)), with_page=True)
    assert not run_comity("verify", tampered_report, "--json", status=4).json["headline"]["whole"]


def test_filtered_report_has_only_its_own_destinations(exports, temp_dir):
    rows = write_report(exports.north, temp_dir / "uploads", "--outcome", "delivery_reported")
    assert summarize(rows) == [("sent", "delivery_reported", "", DESTINATION)]
    rows = write_report(exports.north, temp_dir / "decisions", "--outcome", "execute")
    assert ("sent", "execute", "reported", "") in summarize(rows)
    assert all(
        b"hidden-" not in file.read_bytes() for file in temp_dir.glob("decisions/**/*") if file.is_file()
    )


def test_format_8_has_no_deliveries(exports, temp_dir, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr("comity.node.audit.statement.CURRENT_FORMAT", 8)
        rows = write_report(exports.north, temp_dir / "old")
    run_comity("verify", temp_dir / "old", "--require", "whole")
    assert [row["outcome"] for row in rows] == ["execute"] * 4
    rows[0]["outcome"] = "delivery_reported"
    edited_report = resign_rows(exports.north, temp_dir / "old", temp_dir, rows, with_page=False)
    assert "unrecognized outcome" in run_comity("verify", edited_report, status=1).errors


def test_upload_after_the_period_confirms_the_export_and_is_listed_in_the_next(harness, north, monkeypatch):
    request = record_export(north, "exports/slow")
    clock = time.time_ns
    assert summarize(write_report(north, harness.directory / "during")) == [
        ("slow", "execute", "not confirmed", "")
    ]
    boundary = format_utc_timestamp(int(time.time()) + 60)
    monkeypatch.setattr(time, "time_ns", lambda: clock() + 7_200 * 10**9)
    monkeypatch.setattr(time, "time", lambda: time.time_ns() / 10**9)
    north.bridge.confirm_delivery(request)
    north.stop()
    first = write_report(north, harness.directory / "first", "--until", boundary)
    assert summarize(first) == [("slow", "execute", "reported", "")]
    for name, options in (("second", ()), ("short", ("--after", harness.directory / "first"))):
        rows = write_report(north, harness.directory / name, "--since", boundary, *options)
        assert get_upload(rows)["destination"] == DESTINATION
        assert "not confirmed" not in {row["delivery"] for row in rows}


def test_pruning_keeps_every_upload_and_unconfirms_nothing(harness, north):
    destinations = [f"s3://outbound/{number}.csv" for number in range(4)]
    for destination in destinations:
        north.bridge.confirm_delivery(record_export(north, "exports/daily", destination))
    north.stop()
    home = NodeDirectory(north.home)
    with open_store(home.store) as store:
        prune_stopped_node(home, store, plan_pruning(store, int(time.time()) + 10))
    rows = write_report(north, harness.directory / "report")
    assert sorted(row["destination"] for row in rows if row["destination"]) == destinations
    assert [row["delivery"] for row in rows if row["decision"]] == ["reported"] * 2
    assert sum(not row["bundle"] for row in rows) == 2


def test_restore_from_before_the_upload_leaves_it_unconfirmed_in_an_incomplete_report(harness, north):
    request = record_export(north, "exports/sent")
    backup = back_up_node(north)
    north.bridge.confirm_delivery(request)
    restore_node(harness, north, backup)
    assert summarize(write_report(north, harness.directory / "report")) == [
        ("sent", "execute", "not confirmed", "")
    ]
    run_comity("verify", harness.directory / "report", "--require", "whole", status=4)


def test_rows_of_the_same_second_are_in_the_order_of_their_records(harness, north, monkeypatch):
    monkeypatch.setattr("comity.node.store.scan._PAGE_SIZE", 3)
    for number in range(8):
        north.bridge.confirm_delivery(record_export(north, f"exports/{number}"))
    rows = write_report(north, harness.directory / "report")
    assert [(row["asset"][-1], row["outcome"]) for row in rows] == [
        (str(number), outcome) for number in range(8) for outcome in ("execute", "delivery_reported")
    ]


def test_lost_details_leave_the_upload_without_a_destination(harness, north):
    north.bridge.confirm_delivery(record_export(north, "exports/sent"))
    north.stop()
    with closing(sqlite3.connect(NodeDirectory(north.home).store)) as database, database:
        database.execute("DELETE FROM deliveries")
    rows = write_report(north, harness.directory / "report")
    assert summarize(rows) == [("sent", "delivery_reported", "", ""), ("sent", "execute", "reported", "")]
    assert "destination not available" in (harness.directory / "report/report.html").read_text()


def test_report_of_each_coalition_shows_the_upload(harness, north):
    harness.create_coalition("study", [north, harness.member(INSTITUTE)], EXPORT_POLICY)
    north.bridge.confirm_delivery(record_export(north, "exports/sent"))
    settle()
    for name in ("home", "study"):
        assert summarize(write_report(north, harness.directory / name, "--coalition", name)) == [
            ("sent", "delivery_reported", "", DESTINATION),
            ("sent", "execute", "reported", ""),
        ]
