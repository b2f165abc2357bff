"""Tests how audit reports and `comity uses` show recipients, and unconfirmed and failed uploads."""

import html
import re
import time
from types import SimpleNamespace

import pytest

from audit_scenario import read_decision_rows, resign_report, resign_rows
from comity.node.client.audit_client import AuditClient
from comity.node.client.delivery_schemas import SendCheckRequest
from comity.node.client.recipient_client import publish_recipients
from comity.node.client.recipient_schemas import RecipientsRequest
from comity.node.maintenance.pruning_plan import open_store, plan_pruning
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.offline_signing import prune_stopped_node
from comity.protocol.serialization.toml_values import format_utc_timestamp
from command_line import run_comity
from status_scenario import (
    EXPORT_POLICY,
    VENDOR_LOCATION,
    VENDOR_NAME,
    fail_upload,
    publish_vendor,
    record_export,
    run_recipient_exports,
    start_upload,
    write_report_without_starts,
)
from study_coalitions import INSTITUTE, NORTH, back_up_node, restore_node, run_study_harness

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("report_recipients")]


def write_report(member, folder, *options):
    member.comity("audit", "--out", folder, *options)
    assert run_comity("verify", folder, "--accept", "enforced,whole", "--json").json["page_checked"]
    return read_decision_rows(folder)


def list_events(rows):
    """Return the outcome, recipient, and destination of each row that isn't a decision."""
    return sorted(
        (row["outcome"], row["recipient_key"], row["destination"]) for row in rows if not row["decision"]
    )


def read_recipient_table(folder):
    """Return the page's counts of delivered, unconfirmed, and failed uploads, by recipient."""
    lines = re.findall(r"<tr><td>([^<]*)</td>" + r"<td>(\d+)</td>" * 3, (folder / "report.html").read_text())
    return {html.unescape(name): tuple(map(int, counts)) for name, *counts in lines}


def advance_clock(monkeypatch):
    """Move the clock ahead by two hours, and return a time that lies between the old time and the new one."""
    clock = time.time_ns
    boundary = format_utc_timestamp(int(time.time()) + 60)
    monkeypatch.setattr(time, "time_ns", lambda: clock() + 7_200 * 10**9)
    monkeypatch.setattr(time, "time", lambda: time.time_ns() / 10**9)
    return boundary


@pytest.fixture(scope="module")
def exports():
    with run_study_harness() as harness:
        north = harness.member(NORTH)
        institute = harness.member(INSTITUTE)
        harness.create_coalition("study", [north, institute], EXPORT_POLICY)
        run_recipient_exports(north)
        folder = harness.directory / "report"
        write_report(north, folder, "--template", "hipaa")
        observations = north.list_records("study", "observation")
        AuditClient(institute.reader()).fetch_records([record.id.hex() for record in observations])
        write_report(institute, harness.directory / "partner")
        north.stop()
        institute.stop()
        yield SimpleNamespace(
            north=north, institute=institute, folder=folder, partner=harness.directory / "partner"
        )


@pytest.fixture
def harness():
    with run_study_harness() as study_harness:
        yield study_harness


@pytest.fixture
def north(harness):
    member = harness.member(NORTH)
    harness.create_coalition("home", [member], EXPORT_POLICY)
    return member


def test_report_names_the_recipient_of_each_upload(exports):
    assert list_events(read_decision_rows(exports.folder)) == [
        ("delivery_failed", "rxco", f"{VENDOR_LOCATION}failed.csv"),
        ("delivery_reported", "rxco", f"{VENDOR_LOCATION}sent.csv"),
        ("delivery_unconfirmed", "rxco", f"{VENDOR_LOCATION}lost.csv"),
        ("recipient_published", "rxco", VENDOR_LOCATION),
    ]
    assert read_recipient_table(exports.folder) == {VENDOR_NAME: (1, 1, 1)}
    page = (exports.folder / "report.html").read_text()
    assert "<b>RxCo" not in page
    assert "ann@" not in page
    assert all(row["bundle"] for row in read_decision_rows(exports.folder))
    run_comity("verify", exports.folder, "--require", "enforced,whole")


def test_failed_upload_is_not_a_disclosure(exports):
    rows = read_decision_rows(exports.folder)
    decisions = {row["asset"].rpartition("_")[2]: row["delivery"] for row in rows if row["decision"]}
    assert decisions == {"sent": "reported", "lost": "not confirmed", "failed": "failed"}
    failed = [(row["classes_left"], row["basis"]) for row in rows if row["asset"].endswith("failed")]
    assert failed == [([], "")] * 2


def test_partner_and_bundles_learn_no_recipient(exports):
    assert list_events(read_decision_rows(exports.partner)) == []
    files = [*exports.partner.rglob("*"), *exports.institute.home.rglob("*"), *exports.folder.glob("*/*")]
    for file in filter(lambda file: file.is_file(), files):
        assert not re.search(rb"private-host|RxCo|rxco", file.read_bytes()), file


@pytest.mark.parametrize(
    ("outcome", "change"),
    [
        ("delivery_reported", {"recipient_key": "", "recipient_name": ""}),
        ("delivery_unconfirmed", {"destination": "s3://other/file.csv"}),
        ("delivery_unconfirmed", {"outcome": "delivery_failed"}),
        ("delivery_failed", {"recipient_name": "Other"}),
        ("recipient_published", {"destination": "s3://other/"}),
        ("recipient_published", {"change_details": "00" * 40}),
    ],
    ids=str,
)
def test_verify_rejects_what_the_node_did_not_sign(exports, temp_dir, outcome, change):
    rows = read_decision_rows(exports.folder)
    next(row for row in rows if row["outcome"] == outcome).update(change)
    errors = run_comity("verify", resign_rows(exports.north, exports.folder, temp_dir, rows), status=1).errors
    assert "these columns" in errors


def test_report_that_hides_an_unconfirmed_upload_is_not_whole(exports, temp_dir):
    report = write_report_without_starts(exports.north, temp_dir / "hidden")
    resign_report(report, SimpleNamespace(home=NodeDirectory(exports.north.home)), with_page=True)
    assert not run_comity("verify", report, "--json", status=4).json["headline"]["whole"]


def test_filtered_report_shows_a_failure_without_its_recipient(exports, temp_dir):
    rows = write_report(exports.north, temp_dir / "decisions", "--outcome", "execute")
    assert sorted(row["delivery"] for row in rows) == ["failed", "not confirmed", "reported"]
    assert {(row["recipient_key"], row["destination"]) for row in rows} == {("", "")}


def test_upload_that_starts_again_after_a_failure_is_unconfirmed(harness, north):
    request = start_upload(north, "exports/daily", "s3://outbound/1.csv")
    fail_upload(north, "exports/daily", request)
    for _ in range(2):
        north.bridge.check_sendable(SendCheckRequest(request.version, run="run"))
    rows = write_report(north, harness.directory / "report")
    assert [row["delivery"] for row in rows if row["decision"]] == ["not confirmed"]
    assert read_recipient_table(harness.directory / "report") == {"s3://outbound/": (0, 1, 1)}


def test_version_that_fails_before_its_last_check_was_not_sent(harness, north):
    request = record_export(north, "exports/daily", "s3://outbound/1.csv")
    for _ in range(2):
        fail_upload(north, "exports/daily", request)
    rows = write_report(north, harness.directory / "report")
    assert [row["delivery"] for row in rows if row["decision"]] == ["failed"]
    assert list_events(rows) == [("delivery_failed", "", "s3://outbound/1.csv")]


def test_later_report_has_the_entries_in_force_and_the_late_delivery(harness, north, monkeypatch):
    publish_vendor(north)
    request = start_upload(north, "exports/rx_sent", f"{VENDOR_LOCATION}sent.csv")
    boundary = advance_clock(monkeypatch)
    north.bridge.confirm_delivery(request)
    publish_vendor(north, "Renamed Inc.")
    north.stop()
    write_report(north, harness.directory / "first", "--until", boundary)
    assert read_recipient_table(harness.directory / "first") == {VENDOR_NAME: (0, 1, 0)}
    rows = write_report(
        north, harness.directory / "second", "--since", boundary, "--after", harness.directory / "first"
    )
    assert [row["recipient_name"] for row in rows if row["change"]] == [VENDOR_NAME, "Renamed Inc."]
    assert list(read_recipient_table(harness.directory / "second").values()) == [(1, 0, 0)]


def test_removed_recipient_is_listed_only_in_its_own_period(harness, north, monkeypatch):
    publish_vendor(north)
    first = advance_clock(monkeypatch)
    publish_recipients(north.reader(), RecipientsRequest([]))
    second = advance_clock(monkeypatch)
    north.stop()
    rows = write_report(north, harness.directory / "during", "--since", first)
    assert [row["change"] for row in rows] == ["published", "removed"]
    assert write_report(north, harness.directory / "after", "--since", second) == []


def test_pruning_keeps_unconfirmed_uploads(harness, north):
    for number in range(3):
        start_upload(north, "exports/daily", f"s3://outbound/{number}.csv")
    north.stop()
    home = NodeDirectory(north.home)
    with open_store(home.store) as store:
        prune_stopped_node(home, store, plan_pruning(store, int(time.time()) + 10))
    write_report(north, harness.directory / "report")
    assert read_recipient_table(harness.directory / "report") == {"s3://outbound/": (0, 3, 0)}


def test_report_of_each_coalition_names_the_recipient(harness, north):
    harness.create_coalition("study", [north, harness.member(INSTITUTE)], EXPORT_POLICY)
    run_recipient_exports(north)
    for name in ("home", "study"):
        write_report(north, harness.directory / name, "--coalition", name)
        assert read_recipient_table(harness.directory / name) == {VENDOR_NAME: (1, 1, 1)}


def test_uses_and_report_count_the_same_recipients(harness, north):
    # The first file is sent before its recipient is published.
    north.bridge.confirm_delivery(record_export(north, "exports/rx_sent", f"{VENDOR_LOCATION}early.csv"))
    run_recipient_exports(north)
    for name in ("a/1", "a/2", "b/1"):
        north.bridge.confirm_delivery(start_upload(north, "exports/daily", f"s3://outbound/{name}.csv"))
    found = {}
    for name in ("rx_sent", "rx_lost", "rx_failed", "daily"):
        uses = north.comity("uses", f"exports/{name}")
        found[name] = [
            *((each["recipient"], each["versions"], each["to"][-8:]) for each in uses["deliveries"]),
            *((each["recipient"], "unconfirmed", each["to"][-8:]) for each in uses["unconfirmed_deliveries"]),
        ]
    assert found == {
        "rx_sent": [(VENDOR_NAME, 2, "sent.csv")],
        "rx_lost": [(VENDOR_NAME, "unconfirmed", "lost.csv")],
        "rx_failed": [],
        "daily": [("s3://outbound/b/", 1, "/b/1.csv"), ("s3://outbound/a/", 2, "/a/2.csv")],
    }
    write_report(north, harness.directory / "report")
    assert read_recipient_table(harness.directory / "report") == {
        VENDOR_NAME: (2, 1, 1),
        "s3://outbound/a/": (2, 0, 0),
        "s3://outbound/b/": (1, 0, 0),
    }
    for name in ("rx_sent", "rx_lost"):
        output = run_comity("uses", f"exports/{name}", "--home", north.home).output
        assert VENDOR_NAME in output.splitlines()[0]


def test_time_before_a_restore_is_unknown(harness, north):
    north.bridge.confirm_delivery(start_upload(north, "exports/daily", "s3://outbound/1.csv"))
    known = north.comity("uses", "exports/daily")["unknown"]
    backup = back_up_node(north)
    north.bridge.confirm_delivery(start_upload(north, "exports/daily", "s3://outbound/2.csv"))
    restore_node(harness, north, backup)
    write_report(north, harness.directory / "report")
    assert read_recipient_table(harness.directory / "report") == {"s3://outbound/": (1, 0, 0)}
    assert len(north.comity("uses", "exports/daily")["unknown"]) == len(known) + 1
    assert len(north.comity("uses", "exports/daily", "--since", "2999-01-01")["unknown"]) == len(known)
    write_report(north, harness.directory / "empty", "--outcome", "delivery_failed")
    for name in ("report", "empty"):
        assert "Unknown: what was sent" in (harness.directory / name / "report.html").read_text()
