"""Tests that `comity verify` fails or shows the same facts after an operator edits and re-signs a report."""

import os
import re
import shutil
from contextlib import suppress
from random import Random

import msgspec
import pytest
import trio
from structlog.testing import capture_logs

from audit_scenario import read_decision_rows, resign_report, run_audit_scenario, tamper_and_resign_report
from comity.node.audit.statement import CURRENT_FORMAT
from comity.node.audit.wording import load_wording
from comity.protocol.errors import ComityError
from command_line import run_comity
from in_process_nodes import create_short_temp_dir

pytestmark = pytest.mark.xdist_group("changed_reports")
ALL = ("--require", "enforced,whole,witnessed")
CHANGES = 60 if os.environ.get("COMITY_THOROUGH") else 2
"""For each file."""


@pytest.fixture(scope="module")
def reports():
    async def generate_reports(directory):
        async with run_audit_scenario(directory) as m:
            full_report, _ = await m.generate_report("--names")
            return m.north, full_report

    with create_short_temp_dir() as directory:
        with capture_logs():
            generated_reports = trio.run(generate_reports, directory)
        yield generated_reports


def read_verified_facts(folder, *, with_page):
    """None if the report fails. The period is the operator's choice, and so is the number of withheld rows."""
    result = run_comity("verify", folder, *ALL, "--json", status=None)
    assert result.status in (0, 1, 2, 4)
    if result.status:
        return None
    rows = [row | {"rows_withheld": 0} for row in read_decision_rows(folder)]
    events = [(event["at"], event["what"], event["record"]) for event in result.json["timeline"]]
    displayed_files = [
        *folder.glob("policies/*"),
        *([] if with_page else [folder / "report.html", folder / "decisions.csv"]),
    ]
    return rows, events, result.json["totals"], {path.name: path.read_bytes() for path in displayed_files}


def mutate_bytes(data, rng):
    """Another digit, letter or byte, or a line less or more."""
    pattern, new = rng.choice(
        [
            (rb"\d", lambda old: b"%d" % ((int(old) + 1) % 10)),
            (rb"[a-y]", lambda old: bytes([old[0] + 1])),
            (rb"(?s).", lambda old: bytes([old[0] ^ 1 << rng.randrange(8)])),
            (rb".+\n?", lambda old: old * rng.choice((0, 2))),
        ]
    )
    match = rng.choice(list(re.finditer(pattern, data)))
    return data[: match.start()] + new(match[0]) + data[match.end() :]


@pytest.mark.slow
@pytest.mark.parametrize("with_page", [False, True])
def test_random_edits_fail_verification_or_leave_facts_unchanged(reports, temp_dir, with_page):
    north, report = reports
    rng = Random(63)
    original_facts = read_verified_facts(report, with_page=with_page)
    signed = set()
    assert original_facts is not None
    names = sorted(path.relative_to(report) for path in report.rglob("*") if path.is_file())
    for number, name in enumerate([*names, *["statement.json", "decisions.jsonl"] * 3] * CHANGES):
        folder = shutil.copytree(report, temp_dir / str(number))
        (folder / name).write_bytes(mutate_bytes((folder / name).read_bytes(), rng))
        with suppress(ComityError, msgspec.DecodeError, UnicodeDecodeError, FileNotFoundError):
            signed.add(resign_report(folder, north, with_page=with_page))
        assert read_verified_facts(folder, with_page=with_page) in (None, original_facts), (number, name)
        shutil.rmtree(folder)
    assert len(signed) > 0.8 * len(names) * CHANGES


def with_rows(report, north, folder, rows):
    shutil.copytree(report, folder)
    (folder / "decisions.jsonl").write_bytes(msgspec.json.Encoder().encode_lines(rows))
    return resign_report(folder, north, with_page=True)


@pytest.mark.slow
def test_detects_omitted_request_or_copy_row(reports, temp_dir):
    north, report = reports
    rows = read_decision_rows(report)
    assert {"copied", "copy_approved"} <= {row["outcome"] for row in rows}
    for record in {row["record"] for row in rows}:
        folder = with_rows(report, north, temp_dir / record, [row for row in rows if row["record"] != record])
        assert "has no row for" in run_comity("verify", folder, status=1).output


@pytest.mark.slow
@pytest.mark.parametrize("hidden", ["declined", "quarantined"])
def test_detects_decline_or_rollback_omitted_with_its_record(reports, temp_dir, monkeypatch, hidden):
    north, _ = reports
    if hidden == "declined":
        monkeypatch.setattr(
            "comity.node.audit.row_sources.is_approval_or_decline", lambda word: word.body.claim == "approval"
        )
    else:
        monkeypatch.setattr("comity.node.audit.row_sources.ADVERSE_RECORD_KINDS", ("revocation",))
    run_comity("audit", "--home", north.home.path, "--out", temp_dir / "report", status=1)
    monkeypatch.undo()
    assert "has no row for" in run_comity("verify", temp_dir / "report", status=1).output


def test_row_without_proof_is_marked_unverified_and_fails_completeness(reports, temp_dir):
    north, report = reports
    unproved_text = load_wording(CURRENT_FORMAT)("own.unproved")
    false_fields = {"outcome": "execute", "bundle": "", "own_word": unproved_text, "text": "All is well."}
    rows = [row | false_fields if row["outcome"] == "refuse" else row for row in read_decision_rows(report)]
    folder = with_rows(report, north, temp_dir / "report", rows)
    assert run_comity("verify", folder, *ALL, "--json", status=4).json["unmet"] == ["whole"]
    assert "Reported by the operator (unverified):</b> All is well." in (folder / "report.html").read_text()


def test_free_text_in_statement_is_escaped_and_marked_unverified(reports):
    north, report = reports
    folder = tamper_and_resign_report(
        report, north, "statement.json", '"missing": []', '"missing": ["<b>Lie"]'
    )
    assert not run_comity("verify", folder, "--json", status=1).json["page_checked"]
    assert "report.html does not match" in run_comity("verify", folder, status=1).output
    page = (resign_report(folder, north, with_page=True) / "report.html").read_text()
    assert page.count("Lie") == page.count("(unverified): &lt;b&gt;Lie") == 1


@pytest.mark.slow
def test_downgrading_report_format_does_not_bypass_requirements(reports, temp_dir, monkeypatch):
    north, report = reports
    with monkeypatch.context() as patch:
        patch.setattr("comity.node.audit.statement.CURRENT_FORMAT", 5)
        run_comity("audit", "--home", north.home.path, "--out", temp_dir / "fifth")
    folder = tamper_and_resign_report(temp_dir / "fifth", north, "statement.json", '"v": 5', '"v": 4')
    folder = tamper_and_resign_report(folder, north, "report.html", "was refused", "was welcome")
    first, second, *_ = run_comity("verify", folder).output.splitlines()
    assert first.startswith("The HTML page was not verified")
    assert "1 refuse" in second
    for part in ("enforced", "whole", "witnessed"):
        assert run_comity("verify", folder, "--require", part, "--json", status=1).json["unmet"] == [part]
    usage_report = tamper_and_resign_report(
        report, north, "statement.json", '"claim": "audit"', '"claim": "usage"'
    )
    run_comity("verify", usage_report, status=1)


@pytest.mark.mostly_slow(6)
@pytest.mark.parametrize(
    ("written", "claimed"), [(9, 8), (8, 9), (8, 7), (7, 8), (7, 6), (6, 7), (7, 5), (5, 7)]
)
def test_rejects_wording_from_another_format(reports, temp_dir, monkeypatch, written, claimed):
    north, _ = reports
    monkeypatch.setattr("comity.node.audit.statement.CURRENT_FORMAT", written)
    for name, options in (("rows", ()), ("empty", ("--until", "2020-01-01"))):
        run_comity("audit", "--home", north.home.path, "--out", temp_dir / name, *options)
        checked = run_comity("verify", temp_dir / name, "--accept", "enforced,whole", "--json").json
        assert (checked["form"], checked["page_checked"], checked["reworded"]) == (written, True, [])
        relabeled_report = tamper_and_resign_report(
            temp_dir / name, north, "statement.json", f'"v": {written}', f'"v": {claimed}'
        )
        assert (
            run_comity("verify", relabeled_report, "--json", status=1).json["error"]["code"] == "folder_wrong"
        )


@pytest.mark.parametrize(
    ("name", "key"),
    [
        ("report.html", "page.controls"),
        ("decisions.jsonl", "own.no_decision"),
        ("decisions.csv", "own.no_decision"),
    ],
)
def test_rejects_a_single_phrase_from_an_earlier_format(reports, name, key):
    north, report = reports
    folder = tamper_and_resign_report(
        report, north, name, load_wording(CURRENT_FORMAT)(key), load_wording(6)(key)
    )
    assert name in run_comity("verify", folder, status=1).errors


def test_rejects_row_that_ignores_logged_revocation(reports, temp_dir, monkeypatch):
    monkeypatch.setattr("comity.node.audit.row_sources.ADVERSE_RECORD_KINDS", ("actuation", "verification"))
    run_comity("audit", "--home", reports[0].home.path, "--out", temp_dir / "report")
    assert "in these columns: outcome" in run_comity("verify", temp_dir / "report", status=1).errors


def test_rejects_report_with_inconsistent_files(reports, temp_dir):
    north, report = reports
    rows = read_decision_rows(report)
    duplicate_row_report = with_rows(report, north, temp_dir / "twice", [*rows, rows[0]])
    longer_report, unlisted_report, unsigned_report, other = (
        shutil.copytree(report, temp_dir / name) for name in "abcd"
    )
    (longer_report / "log/1.ids").write_bytes((report / "log/1.ids").read_bytes() + bytes(32))
    (unlisted_report / "log/headers").unlink()
    (unsigned_report / "statement.json").write_bytes((report / "statement.json").read_bytes() + b" ")
    shutil.copy(report / "bundles/0001.bundle", other / "statement.bundle")
    for folder, message in (
        (duplicate_row_report, "twice"),
        (resign_report(longer_report, north), "record IDs according to statement.json"),
        (resign_report(unlisted_report, north), "required file log/headers"),
        (unsigned_report, "not the statement that was signed"),
        (other, "not the statement that was signed"),
    ):
        assert message in run_comity("verify", folder, status=1).errors
    run_comity("audit", "--home", north.home.path, "--asset", "pooled", "--out", temp_dir / "filtered")
    remaining_rows = [
        row for row in read_decision_rows(temp_dir / "filtered") if row["outcome"] != "approved"
    ]
    assert (
        "is missing the `approved` row"
        in run_comity(
            "verify", with_rows(temp_dir / "filtered", north, temp_dir / "e", remaining_rows), status=1
        ).errors
    )
