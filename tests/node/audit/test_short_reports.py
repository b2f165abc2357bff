"""Tests short reports, which continue an earlier report and list only the record IDs of their own period.

Subtree root hashes stand in for the other record IDs.
"""

import json
import shutil
from random import Random

import msgspec
import pytest

from audit_scenario import read_decision_rows, resign_report
from comity.attestation.logs.tree import IncrementalMerkleTree, iter_covering_subtrees
from comity.node.audit.log_files import LogManifest
from comity.protocol.serialization.toml_values import format_utc_timestamp
from command_line import run_comity
from in_process_nodes import create_short_temp_dir
from stopped_clinic import DELETE_CHECKPOINTS_SQL, REFUSAL_FILTER, is_reported_missing
from study_coalitions import HOME_POLICY, NORTH, NOTHING_PERSONAL, run_study_harness
from two_day_reports import create_two_day_reports

pytestmark = pytest.mark.xdist_group("short_reports")
ALL = ("--require", "enforced,whole,witnessed")


@pytest.fixture(scope="module")
def days():
    with create_short_temp_dir() as directory, create_two_day_reports(directory) as reports:
        yield reports


@pytest.mark.slow
def test_subtree_roots_combine_to_root_of_full_tree():
    rng = Random(3)
    for size in range(1, 200):
        leaves = [rng.randbytes(32) for _ in range(size)]
        tree = IncrementalMerkleTree()
        cut = rng.randrange(size)
        subtrees = [*iter_covering_subtrees(0, cut), *iter_covering_subtrees(cut, size)]
        for first, count in subtrees:
            tree.add_subtree(count, IncrementalMerkleTree(leaves[first : first + count]).compute_root())
        assert tree.compute_root() == IncrementalMerkleTree(leaves).compute_root()
        assert len(subtrees) <= 3 * size.bit_length()


def test_short_report_matches_full_report_with_fewer_ids(days):
    short_report, full_report = (
        run_comity("verify", new, "--after", days.earlier, *ALL, "--json").json
        for new in (days.short, days.whole)
    )
    assert (short_report["continues"], full_report["continues"], short_report["timeline"]) == (
        True,
        True,
        full_report["timeline"],
    )
    assert read_decision_rows(days.short) == read_decision_rows(days.whole)
    assert sorted(row["outcome"] for row in read_decision_rows(days.short)) == [
        "declined",
        "execute",
        "refuse",
    ]
    assert (days.short / "log/1.ids").stat().st_size < (days.whole / "log/1.ids").stat().st_size / 4
    assert "This is a short report" in (days.short / "report.html").read_text()
    assert "contains every record ID" in (days.whole / "report.html").read_text()
    assert "cannot compare" in run_comity("verify", days.short, "--after", days.first, status=2).errors
    assert run_comity("verify", days.whole, "--after", days.short, "--json").json["continues"]


@pytest.mark.slow
def test_short_reports_chain_across_filters_key_renewal_and_audit_mode(days, temp_dir):
    copy = days.clinic.copy(temp_dir)
    run_comity("audit-mode", "start", "plain/a", "--home", copy.home.path)
    run_comity("key", "renew", "--home", copy.home.path)
    copy.run()
    earlier = days.short
    for arguments in ((), ("--no-bundles",), ("--outcome", "refuse"), ("--since", "2020-01-01")):
        folder, report = copy.audit("--after", earlier, *arguments)
        assert run_comity("verify", folder, "--after", earlier, "--json", status=4).json["continues"]
        assert "Audit mode was turned on" in str(report["headline"]["reasons"]["enforced"])
        earlier = folder


@pytest.mark.mostly_slow(4)
@pytest.mark.parametrize(
    ("script", "message"),
    [
        (f"DELETE FROM records WHERE {REFUSAL_FILTER}", "is missing"),
        ("UPDATE records SET at = 5 WHERE log = 'execution'", "has no row for"),
        (
            f"DELETE FROM leaves WHERE id IN (SELECT id FROM records WHERE {REFUSAL_FILTER})",
            "The log was modified",
        ),
        ("UPDATE subtrees SET root = zeroblob(32)", "The log was modified"),
        ("DELETE FROM logs", "does not continue"),
    ],
)
def test_store_edit_is_reported_as_finding(days, temp_dir, script, message):
    assert is_reported_missing(
        days.clinic.copy(temp_dir, script).audit("--after", days.earlier, "--since", days.since, status=1)[1],
        message,
    )


def test_continuity_proof_fails_if_old_id_was_replaced(days, temp_dir, monkeypatch):
    script = f"UPDATE leaves SET id = zeroblob(32) WHERE position = 70; DELETE FROM subtrees; {DELETE_CHECKPOINTS_SQL}"
    copy = days.clinic.copy(temp_dir, script)
    arguments = ("--after", days.earlier, "--no-bundles")
    copy.run()
    assert is_reported_missing(copy.audit(*arguments, status=1)[1], "does not continue")
    monkeypatch.setattr("comity.node.audit.log_writing.LogWriter._iter_earlier_checkpoints", lambda *_: ())
    folder, _ = copy.audit(*arguments)
    assert (
        run_comity("verify", folder, "--after", days.earlier, "--json", status=1).json["continues"] is False
    )


def test_subtree_root_cannot_replace_ids_within_period(days, temp_dir):
    folder = shutil.copytree(days.short, temp_dir / "report")
    statement = json.loads((folder / "statement.json").read_text())
    ids = (folder / "log/1.ids").read_bytes()
    ((origin, size),) = statement["log"]["logs"].items()
    statement["log"]["subtrees"][origin].append(
        [size - 1, 1, IncrementalMerkleTree([ids[-32:]]).compute_root().hex()]
    )
    (folder / "statement.json").write_text(json.dumps(statement))
    (folder / "log/1.ids").write_bytes(ids[:-32])
    assert (
        "missing record IDs for the range"
        in run_comity("verify", resign_report(folder, days.clinic), status=1).errors
    )


@pytest.mark.parametrize(
    "change",
    [
        {"subtrees": {"log": [[1, 2, "0" * 64]]}},
        {"subtrees": {"log": [[0, 3, "0" * 64]]}},
        {"subtrees": {"log": [[0, 4, "0" * 64], [2, 2, "0" * 64]]}},
        {"subtrees": {"log": [[8, 2, "0" * 64]]}},
        {"after": None},
    ],
)
def test_subtrees_must_be_complete_and_disjoint_and_follow_earlier_report(change):
    log = {
        "logs": {"log": 9},
        "after": {"statement": "0" * 64, "made": 1},
        "subtrees": {"log": [[4, 4, "0" * 64]]},
    }
    assert list(msgspec.convert(log, LogManifest).iter_listed_ranges("log")) == [range(4), range(8, 9)]
    with pytest.raises(msgspec.ValidationError):
        msgspec.convert(log | change, LogManifest)


@pytest.mark.slow
def test_report_chain_keeps_fingerprint_lists_changes_once_and_reports_gaps():
    with run_study_harness() as harness:
        north = harness.member(NORTH)
        harness.create_coalition("home", [north], HOME_POLICY)
        pin_options = ("--fingerprint", north.comity("coalition", "show")["fingerprint"], "--json")
        harness.change_policy("home", [north], HOME_POLICY, NOTHING_PERSONAL)
        north.comity("audit", "--out", harness.directory / "0")
        reports = []
        for number in (1, 2):
            north.materialize("secret_patients_2")
            after = ("--after", harness.directory / str(number - 1))
            north.comity("audit", *after, "--out", harness.directory / str(number))
            reports.append(run_comity("verify", harness.directory / str(number), *after, *pin_options).json)
        assert [(report["gap"], report["rows"]) for report in reports] == [(None, 1)] * 2
        assert (reports[0]["before"], reports[1]["timeline"]) == (reports[1]["since"], [])
        north.comity(
            "audit", "--since", format_utc_timestamp(reports[1]["since"]), "--out", harness.directory / "late"
        )
        assert run_comity(
            "verify", harness.directory / "late", "--after", harness.directory / "0"
        ).output.startswith("Neither report")
        run_comity("verify", harness.directory / "2", "--fingerprint", "0" * 32, status=1)
