"""Tests that each run of `comity export` leaves a truthful attempt on the node."""

from pathlib import Path

import pytest

from comity.node.cli.terminal.progress import ProgressLine
from comity.node.client.recipient_client import fetch_attempts
from comity.steps.export import destinations
from comity.steps.export.staging import ExportLocation
from export_destinations import open_destination
from export_shop import VENDOR
from study_coalitions import APPROVED, DEFERRED, build_asset_rule

pytestmark = pytest.mark.slow
LIST = ("--list", "lists/opt_outs=opt_outs.csv", "--id-column", "person")


def list_results(shop):
    return [(each.status, each.cause) for each in fetch_attempts(shop.node.bridge, "exports/vendor")]


def run_at(monkeypatch, progress, action):
    """Call `action` the first time that the progress line starts with some text."""
    actions = [action]

    def update(_line, text, *_):
        if actions and text.startswith(progress):
            actions.pop()()

    monkeypatch.setattr(ProgressLine, "update", update)


def test_failures_before_the_permit_are_reported_without_credentials(shop):
    shop.start()
    shop.export(source="missing.csv", status=1)
    shop.export(to="sftp://user:hunter2@127.0.0.1/a?b.csv", status=2)
    shop.export(*LIST, status=1)
    shop.export()

    assert list_results(shop) == [
        ("failed", "file_unusable"),
        ("failed", "config_wrong"),
        ("failed", "file_unusable"),
        ("delivered", ""),
    ]
    attempts = fetch_attempts(shop.node.bridge, "exports/vendor")
    assert len({each.run for each in attempts} - {""}) == 4
    assert "hunter2" not in str(attempts)


def test_upload_that_the_server_denies_is_a_failure(shop, tmp_path):
    shop.start()
    statuses = []

    def deny_upload(query):
        return statuses.pop() if statuses and "list-type" not in query else None

    with open_destination("s3", tmp_path, refusal=deny_upload) as destination:
        statuses.append(403)
        report = shop.export(to=destination.url, status=1)

    assert (report["has_begun_upload"], list_results(shop)) == (True, [("failed", "file_unusable")])


def test_run_that_waits_for_an_approval_reports_nothing(shop):
    shop.start(rules=build_asset_rule("exports/vendor", DEFERRED, APPROVED))
    shop.export(status=75)

    assert list_results(shop) == []


def test_interrupt_before_the_commit_is_a_failure_and_after_it_is_unconfirmed(shop, monkeypatch):
    def interrupt():
        raise KeyboardInterrupt

    def commit_and_interrupt(temporary, path):
        temporary.replace(path)
        interrupt()

    shop.start()
    run_at(monkeypatch, "uploaded", interrupt)
    shop.node.run_for_output(
        "export", "exports/vendor", "--from", "customers.csv", "--to", "vendor.csv", status=130
    )
    monkeypatch.setattr(destinations, "replace_file", commit_and_interrupt)
    shop.node.run_for_output(
        "export", "exports/vendor", "--from", "customers.csv", "--to", "vendor.csv", status=130
    )

    assert list_results(shop) == [("failed", "export_interrupted"), ("unconfirmed", "export_interrupted")]


def test_interrupt_before_the_job_learns_of_its_version_is_no_possible_disclosure(shop, monkeypatch):
    commit = ExportLocation.commit

    def commit_and_interrupt(location, lifecycle):
        commit(location, lifecycle)
        raise KeyboardInterrupt

    shop.start()
    monkeypatch.setattr(ExportLocation, "commit", commit_and_interrupt)
    shop.node.run_for_output(
        "export", "exports/vendor", "--from", "customers.csv", "--to", "vendor.csv", status=130
    )

    (attempt,) = fetch_attempts(shop.node.bridge, "exports/vendor")
    assert attempt.status == "failed"
    assert attempt.version
    assert shop.node.comity("uses", "exports/vendor")["unconfirmed_deliveries"] == []


def test_version_that_a_changed_list_canceled_is_a_failed_attempt(shop, monkeypatch):
    def opt_out():
        Path("opt_outs.csv").write_text("person\n1\n8\n")
        shop.export(*LIST, asset="exports/other", to="other.csv", status=1)

    shop.start(f'{VENDOR}\nwithout_listed = {{ id = "lists/opt_outs" }}')
    Path("opt_outs.csv").write_text("person\n1\n")
    run_at(monkeypatch, "uploaded", opt_out)
    shop.export(*LIST)

    assert list_results(shop) == [("failed", "input_without_lineage"), ("delivered", "")]
