"""Tests exports during which the policy changes, someone opts out, or another export runs."""

from pathlib import Path

import pandas as pd
import pytest

import comity
from agents import CredentialHolder
from comity.node.api import leases
from comity.node.cli.terminal.progress import ProgressLine
from comity.node.client import NodeClient
from comity.steps.export import destinations
from export_shop import VENDOR, build_export_policy, read_sent_rows
from study_coalitions import APPROVED, DEFERRED, build_asset_rule, build_policy_toml
from warehouse_clinic import open_step

pytestmark = pytest.mark.slow
FILTERED = f'{VENDOR}\nwithout_listed = {{ id = "lists/opt_outs" }}'
LIST = ("--list", "lists/opt_outs=opt_outs.csv", "--id-column", "person")
READING = "read 3 rows"
UPLOADING = "uploaded"


@pytest.fixture
def when(monkeypatch):
    """Return a function that queues an action for the next time that an export's progress starts with some text."""
    queue = []
    running = []

    def update(_line, text, *_):
        if queue and not running and text.startswith(queue[0][0]):
            running.append(queue.pop(0)[1])
            running[0]()
            running.clear()

    monkeypatch.setattr(ProgressLine, "update", update)
    yield lambda progress, action: queue.append((progress, action))
    assert not queue


@pytest.fixture
def suspended(monkeypatch):
    """Let a waiting export take a lease at once, as if its holder had been suspended."""
    monkeypatch.setattr(leases, "REVOCABLE_AFTER_S", 0)


def start_two_exports(shop, rules=""):
    policy = build_policy_toml(
        {"*/exports/vendor": FILTERED, "*/exports/other": FILTERED, "*/**": "internal"}
    )
    shop.harness.create_coalition("home", [shop.node], policy, rules)
    Path("opt_outs.csv").write_text("person\n1\n")


def opt_out(shop, person, to="other.csv", **options):
    """Add a person to the list, and import it with the other export."""
    with Path("opt_outs.csv").open("a") as file:
        file.write(f"{person}\n")
    return shop.export(*LIST, **{"asset": "exports/other", "to": to, **options})


def list_codes(report):
    return [cause["code"] for cause in report["causes"]]


@pytest.mark.parametrize("progress", [READING, UPLOADING])
def test_column_that_is_withdrawn_during_the_run_is_not_sent(shop, when, progress):
    shop.start()
    Path("vendor.csv").write_text("previous")
    stricter = build_export_policy('outgoing\nkeep = ["id"]')
    when(progress, lambda: shop.harness.change_policy("home", [shop.node], stricter))
    output = shop.node.run_for_output(
        "export", "exports/vendor", "--from", "customers.csv", "--to", "vendor.csv", status=1
    )

    assert sorted(path.name for path in Path().iterdir()) == ["customers.csv", "vendor.csv"]
    assert Path("vendor.csv").read_text() == "previous"
    assert ("Nothing was sent" in output) == (progress == READING)
    export = shop.node.comity("why", "exports/vendor")["intents"][0]["export"]
    assert (export["delivery"], export["is_send_refused"]) == (None, True)


@pytest.mark.parametrize("progress", [READING, UPLOADING])
def test_new_opt_out_causes_one_more_run_and_later_ones_wait(shop, when, progress):
    start_two_exports(shop)
    when(progress, lambda: opt_out(shop, "8"))
    when(READING, lambda: opt_out(shop, "9"))
    report = shop.export(*LIST)

    assert read_sent_rows()["id"] == ["007", "9"]
    assert ([each["rows"] for each in report["undelivered"]], report["version"]["rows"]) == ([3], 2)
    assert not list(Path().glob(".comity-*"))


def test_second_run_needs_its_own_approval(shop, when):
    start_two_exports(shop, build_asset_rule("exports/vendor", DEFERRED, APPROVED))
    officer = CredentialHolder.create(shop.node, "person").issue_credential(
        "--class", "officer", "--action", "approve", "--asset", "*/**"
    )

    def approve(report):
        signer = ("--key", officer.key, "--credential", officer.credential)
        shop.node.comity("approve", report["intent"], *signer, "--yes")

    approve(shop.export(*LIST, status=75))
    when(READING, lambda: opt_out(shop, "8"))
    report = shop.export(*LIST, status=75)
    assert (report["outcome"], report["version"], len(report["undelivered"])) == ("defer", None, 1)
    assert not Path("vendor.csv").exists()

    approve(report)
    shop.export(*LIST, "--wait", 10)
    assert read_sent_rows()["id"] == ["007", "9"]


def test_import_waits_for_another_import_of_the_list(shop, when, monkeypatch):
    start_two_exports(shop)
    monkeypatch.setenv("COMITY_LEASE_WAIT_S", "0")
    reports = []
    when("checking and recording lists/", lambda: reports.append(opt_out(shop, "8", status=75)))
    shop.export(*LIST)

    assert list_codes(reports[0]) == ["lease_held"]


def test_import_that_lost_its_turn_records_nothing(shop, when, suspended):
    start_two_exports(shop)
    when("requesting a permit for lists/", lambda: opt_out(shop, "8"))
    report = shop.export(*LIST, status=1)

    assert (list_codes(report), report["lists"]) == (["lease_held"], [])


@pytest.mark.parametrize("method", ["submit_step", "start_output"])
def test_import_by_another_run_before_the_permit_or_the_start_is_applied(shop, when, monkeypatch, method):
    start_two_exports(shop)
    original = getattr(NodeClient, method)

    def import_first(client, request):
        monkeypatch.setattr(NodeClient, method, original)
        opt_out(shop, "8")
        return original(client, request)

    when("requesting a permit for exports/", lambda: monkeypatch.setattr(NodeClient, method, import_first))
    shop.export(*LIST)

    assert read_sent_rows()["id"] == ["007", "9"]


def test_upload_waits_for_any_export_to_the_same_destination(shop, when, monkeypatch):
    start_two_exports(shop)
    monkeypatch.setenv("COMITY_LEASE_WAIT_S", "0")
    reports = []
    when(UPLOADING, lambda: reports.append(shop.export(*LIST, asset="exports/other", status=75)))
    shop.export(*LIST)

    assert (list_codes(reports[0]), reports[0]["version"]) == (["lease_held"], None)


@pytest.mark.parametrize("asset", ["exports/vendor", "exports/other"])
def test_suspended_upload_does_not_replace_a_newer_file(shop, when, suspended, asset):
    start_two_exports(shop)
    when(UPLOADING, lambda: opt_out(shop, "8", to="vendor.csv", asset=asset))
    report = shop.export(*LIST, status=1)

    assert (list_codes(report), report["version"]) == (["export_not_sendable"], None)
    assert read_sent_rows()["id"] == ["007", "9"]


def test_suspended_upload_does_not_replace_a_file_that_was_never_reported(shop, when, suspended, monkeypatch):
    shop.start()

    def export_and_die_before_the_report():
        Path("customers.csv").write_text("id,region\n1,west\n")
        with monkeypatch.context() as patch:
            patch.setattr(destinations, "flush_folder", lambda _: 1 / 0)
            shop.export(status=1)

    when(UPLOADING, export_and_die_before_the_report)

    assert list_codes(shop.export(status=1)) == ["lease_held"]
    assert read_sent_rows()["id"] == ["1"]


def test_older_file_that_lands_last_fails_the_command_and_is_shown(shop, suspended, monkeypatch):
    start_two_exports(shop)
    replace_file = destinations.replace_file

    def commit_late(*paths):
        monkeypatch.setattr(destinations, "replace_file", replace_file)
        opt_out(shop, "8", to="vendor.csv", asset="exports/vendor")
        replace_file(*paths)

    monkeypatch.setattr(destinations, "replace_file", commit_late)
    report = shop.export(*LIST, status=1)
    assert (report["outcome"], read_sent_rows()["id"]) == ("not_confirmed", ["007", "8", "9"])
    explanation = shop.node.comity("why", "exports/vendor")
    assert [warning["code"] for warning in explanation["warnings"]] == ["older_delivery"]
    # Intents from the same second are in no particular order.
    exports = [intent["export"] for intent in explanation["intents"] if intent.get("export")]
    assert {export["overtaken_by"] for export in exports} - {""} == {report["version"]["record"]}

    shop.export(*LIST)
    assert not shop.node.comity("why", "exports/vendor").get("warnings")


def test_export_that_becomes_internal_during_the_run_is_not_sent(shop, when):
    shop.start()
    when(READING, lambda: shop.harness.change_policy("home", [shop.node], build_export_policy("internal")))
    assert list_codes(shop.export(status=1)) == ["input_without_lineage"]
    assert not Path("vendor.csv").exists()


def test_export_applies_its_own_list_if_another_job_imports_an_older_copy(shop, when):
    start_two_exports(shop)
    Path("old.csv").write_text("person\n1\n")
    Path("opt_outs.csv").write_text("person\n1\n8\n")
    older = ("--list", "lists/opt_outs=old.csv", "--id-column", "person")
    when(
        "requesting a permit for exports/", lambda: shop.export(*older, asset="exports/other", to="other.csv")
    )
    shop.export(*LIST)
    assert read_sent_rows()["id"] == ["007", "9"]


def test_list_that_filtered_the_source_must_be_imported_too(shop):
    entries = {"*/exports/vendor": VENDOR, "*/exports/other": FILTERED}
    entries |= {"*/clean": FILTERED.replace(VENDOR, "internal"), "*/**": "internal"}
    shop.harness.create_coalition("home", [shop.node], build_policy_toml(entries))
    Path("opt_outs.csv").write_text("person\n")
    opt_out(shop, 8)
    shop.record("clean", pd.DataFrame({"id": ["8", "9"], "region": "south"}))
    assert list_codes(shop.export(source="data/clean.parquet", status=1)) == ["input_without_lineage"]
    assert not Path("vendor.csv").exists()
    shop.export(*LIST, source="data/clean.parquet")
    assert read_sent_rows()["id"] == ["9"]


def test_neither_a_retry_nor_a_new_name_gets_past_a_lost_filter(shop):
    entries = {"*/exports/vendor": VENDOR, "*/exports/renamed": VENDOR}
    entries |= {"*/clean": FILTERED.replace(VENDOR, "internal"), "*/**": "internal"}
    shop.harness.create_coalition("home", [shop.node], build_policy_toml(entries))
    with open_step(shop.node, outputs=[comity.Asset("lists/opt_outs", subject="id")], store="data") as step:
        step.write("lists/opt_outs", pd.DataFrame({"id": ["8"]}))
    shop.record("clean", pd.DataFrame({"id": ["8", "9"], "region": "south"}))
    shop.export(source="data/clean.parquet")
    for _ in range(2):
        assert list_codes(shop.export(status=1)) == ["input_without_lineage"]
    assert list_codes(shop.export(asset="exports/renamed", status=1)) == ["export_not_sendable"]
    assert read_sent_rows()["id"] == ["9"]
    shop.export(asset="exports/renamed", to="other.csv")
