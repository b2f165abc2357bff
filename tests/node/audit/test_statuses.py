"""Tests the status, stops, writing run, and policy details of audit report rows."""

import csv
import html
import shutil
import time

import msgspec
import pytest
import trio
from structlog.testing import capture_logs

from api_calls import build_step_request, run_solo_node, submit_step
from audit_scenario import read_decision_rows, resign_report, run_cli
from comity.node.audit.rows import STATUSES
from comity.node.audit.templates import load_templates
from comity.protocol.serialization.toml_values import format_utc_timestamp
from command_line import run_comity
from in_process_nodes import create_short_temp_dir
from memory_coalition import NORTH
from status_scenario import VENDOR, StepRunner, create_status_report, write_report_without_stops

pytestmark = pytest.mark.xdist_group("report_statuses")


@pytest.fixture(scope="module")
def report():
    with create_short_temp_dir() as directory:
        with capture_logs():
            node, folder = trio.run(create_status_report, directory)
        yield node, folder


def test_rows_show_status_stops_and_writing_run(report):
    _, folder = report
    rows = read_decision_rows(folder)
    assert sorted(
        (
            row["asset"].rpartition("/")[2],
            row["status"],
            row["written_by"],
            row["stop_causes"],
            len(row["stops"]),
        )
        for row in rows
    ) == [
        ("adopted", "adopted", [], [], 0),
        ("blocked", "blocked", [], ["personal_kept"], 2),
        ("clean", "written", ["run-1"], [], 0),
        ("discarded", "discarded", [], [], 1),
        ("dry", "discarded", [], [], 0),
        ("failed", "failed", [], [], 1),
        ("omitted", "blocked", [], [], 0),
        ("partial", "partly written", ["run-1"], [], 1),
        ("retried", "written", ["run-2"], ["content_changed"], 1),
        ("silent", "never reported", [], [], 0),
        ("staged", "discarded", [], [], 0),
    ]
    assert {(row["run"], *row["epoch_signers"]) for row in rows} == {("run-1", NORTH)}
    assert all("2020" < row["epoch_drafted_at"] <= row["at"] for row in rows)
    assert all(("step's own report" in row["own_word"]) == bool(row["stops"]) for row in rows)
    checked = run_comity("verify", folder, "--require", "enforced,whole", "--json").json
    # Only an agent's extract is `served`.
    assert checked["statuses"] == dict.fromkeys(set(STATUSES) - {"served"}, 1) | {
        "written": 2,
        "blocked": 2,
        "discarded": 3,
    }
    assert not {event["record"] for event in checked["timeline"]} & {i for row in rows for i in row["stops"]}


def test_dry_run_is_discarded_and_exports_nothing(report):
    (row,) = (row for row in read_decision_rows(report[1]) if row["realm"] == "preview/dry_run")
    assert (row["status"], row["versions"], row["classes_left"], row["declared_recipient"]) == (
        "discarded",
        [],
        [],
        "",
    )
    assert "for a dry run" in row["text"]


def test_bundles_include_a_discarded_result_only_if_a_status_depends_on_it(report):
    assert (report[1] / "bundles/0001.bundle").read_bytes().count(b"\xcd" * 32) == 1


def test_unwritten_partitions_are_listed_only_with_names(report, temp_dir):
    node, anonymous_report = report
    assert "key00" not in (anonymous_report / "decisions.jsonl").read_text()
    run_comity("audit", "--home", node.home.path, "--names", "--out", temp_dir / "named")
    run_comity("verify", temp_dir / "named")
    (text,) = (
        row["text"] for row in read_decision_rows(temp_dir / "named") if "Requested partitions" in row["text"]
    )
    assert ": key00, " in text
    assert "and 1 more" in text.partition("key11")[2]


def test_declared_recipient_is_labeled_and_counted_only_for_written_exports(report):
    _, folder = report
    page = (folder / "report.html").read_text()
    cell = html.escape(f"{VENDOR} (the policy's claim, not observed)")
    assert page.count(cell) == page.count(f"{cell}</td><td>{NORTH}/export/clean<") == 1
    assert VENDOR not in page
    with (folder / "decisions.csv").open(encoding="utf-8-sig") as file:
        assert {row["declared_recipient"] for row in csv.DictReader(file)} == {"", f"'{VENDOR}"}


def test_templates_never_count_blocked_and_written_rows_together():
    for entry in (entry for template in load_templates().values() for entry in template.demands):
        if "outcome" in entry.by or {"execute", "restrict"} & {*entry.outcomes}:
            # A table of withheld columns counts only the rows that have versions.
            assert {"status", "columns_withheld"} & {*entry.by}, entry.at


@pytest.mark.mostly_slow(5)
@pytest.mark.parametrize(
    "change",
    [
        {"status": "written"},
        {"written_by": ["run-3"]},
        {"stop_causes": []},
        {"declared_recipient": ""},
        {"epoch_signers": []},
    ],
    ids=lambda change: next(iter(change)),
)
def test_verify_derives_the_field_again(report, temp_dir, change):
    node, original = report
    folder = shutil.copytree(original, temp_dir / "report")
    rows = [row | change if row["asset"].endswith("/blocked") else row for row in read_decision_rows(folder)]
    (folder / "decisions.jsonl").write_bytes(msgspec.json.Encoder().encode_lines(rows))
    errors = run_comity("verify", resign_report(folder, node, with_page=True), status=1).errors
    assert f"these columns: {next(iter(change))}" in errors


def test_each_hidden_stop_is_a_finding(report, temp_dir):
    node, original = report
    stops = [stop for row in read_decision_rows(original) for stop in row["stops"]]
    checked = run_comity(
        "verify", write_report_without_stops(node, temp_dir / "hidden"), "--json", status=1
    ).json
    assert checked["missing_count"] == len(stops)
    assert all(stop in " ".join(checked["missing"]) for stop in stops)


def test_report_continues_a_format_7_report(report, temp_dir, monkeypatch):
    home = report[0].home.path
    old = temp_dir / "old"
    new = temp_dir / "new"
    with monkeypatch.context() as patch:
        patch.setattr("comity.node.audit.statement.CURRENT_FORMAT", 7)
        run_comity("audit", "--home", home, "--out", old)
    assert run_comity("verify", old, "--json").json["statuses"] is None
    options = ("--after", old, "--json")
    summary = run_comity("audit", "--home", home, "--since", "2020-01-01", "--out", new, *options).json
    checked = run_comity("verify", new, *options).json
    assert (checked["continues"], checked["statuses"]["blocked"]) == (True, 2)
    assert summary["statuses"] == checked["statuses"]


@pytest.mark.slow
async def test_stop_long_after_its_permit_belongs_to_the_later_period(temp_dir, node_services, monkeypatch):
    clock = time.time_ns
    async with run_solo_node(temp_dir) as node:
        step = await submit_step(node, build_step_request("plain/slow"))
        await run_cli(node, "audit", "--out", temp_dir / "earlier")
        monkeypatch.setattr(time, "time_ns", lambda: clock() + 7_200 * 10**9)
        monkeypatch.setattr(time, "time", lambda: time.time_ns() / 10**9)
        await StepRunner(node, node_services[0]).stop(step, "plain/slow", "failed")
        options = ("--after", temp_dir / "earlier", "--since", format_utc_timestamp(int(time.time()) - 60))
        await run_cli(node, "audit", *options, "--out", temp_dir / "later")
        await node.shut_down()
    assert run_comity("verify", temp_dir / "later", "--require", "whole", "--json").json["statuses"] == {
        "failed": 1
    }
    # The permit's header is outside the report, so the hidden stop is a gap, which the page fails to mention.
    tampered_report = write_report_without_stops(node, temp_dir / "hidden", *options)
    run_comity("verify", tampered_report, status=1)
    checked = run_comity(
        "verify", resign_report(tampered_report, node, with_page=True), "--json", status=4
    ).json
    assert not checked["headline"]["whole"]
