"""Tests a report's three verdicts (`enforced`, `whole`, and `witnessed`) and which witnesses are trusted."""

import shutil
import time
from pathlib import Path

import pytest

from comity.attestation.authority.signing import SigningKey
from comity.attestation.logs.notes import SignedNote, cosign, parse_note
from comity.node.audit import report_context
from comity.node.audit.log_writing import LogWriter
from comity.node.core.control_records import list_control_records
from comity.node.maintenance.audit_mode_signing import sync_audit_mode
from comity.node.maintenance.pruning_plan import open_store, plan_pruning
from comity.node.node_dir.keystore import load_seed
from comity.node.node_dir.node_directory import NODE_KEY, NodeDirectory
from comity.node.offline_signing import open_stopped_node, prune_stopped_node
from comity.node.store.scan import StoreScan
from comity.protocol.serialization.toml_values import format_utc_timestamp
from command_line import run_comity
from memory_coalition import SOUTH
from older_stores import execute_sql
from stopped_clinic import DELETE_CHECKPOINTS_SQL, EXTERNAL_WITNESS, TRUNCATE_LOG_SQL, StoppedClinic
from study_coalitions import (
    EAST,
    HOME_POLICY,
    INSTITUTE,
    NORTH,
    STUDY_POLICY,
    run_study_harness,
    wait_until_truthy,
)

pytestmark = pytest.mark.slow

ALL = ("--require", "enforced,whole,witnessed")


def list_unmet_requirements(folder, *arguments):
    result = run_comity("verify", folder, *ALL, "--json", *arguments, status=None)
    if result.json["missing"] or Path(folder, "summary.html").exists():
        assert result.status == 1
    else:
        assert result.status == (4 if result.json["unmet"] else 0)
    return result.json["unmet"]


def test_witnessed_report_meets_all_requirements_as_folder_or_zip(clinic, temp_dir):
    archive = shutil.make_archive(str(temp_dir / "report"), "zip", clinic.first.parent, clinic.first.name)
    assert list_unmet_requirements(clinic.first) == list_unmet_requirements(archive, "--after", archive) == []
    assert not run_comity("verify", archive, "--json").json["roots_pinned"]
    assert '<p class="verdict">' in (clinic.first / "report.html").read_text()
    assert (
        "enforced, whole, witnessed"
        in run_comity("verify", archive, "--require", "whole,green", status=2).errors
    )
    run_comity(
        "verify", clinic.first / "statement.bundle", "--roots", clinic.first / "roots.toml", *ALL, status=2
    )


def test_authentic_report_without_enforcement_fails_until_the_printed_option_is_passed(clinic, temp_dir):
    copy = clinic.copy(temp_dir)
    run_comity("audit-mode", "start", "plain/a", "--home", copy.home.path)
    folder, _ = copy.audit()
    assert run_comity("verify", folder, "--json", status=4).json["unmet"] == ["enforced"]
    run_comity("verify", folder, "--accept", "whole", status=4)
    option = run_comity("verify", folder, status=4).output.split("`")[-2].split()
    run_comity("verify", folder, *option)
    run_comity("verify", folder, "--require", "enforced,whole", *option)
    (folder / "decisions.csv").write_text("altered")
    run_comity("verify", folder, *option, status=1)


def test_single_member_report_has_no_warning_and_trusts_only_specified_witness():
    with run_study_harness() as harness:
        north = harness.member(NORTH)
        harness.create_coalition("home", [north], HOME_POLICY)
        north.materialize("secret_patients_2")
        north.stop()
        solo_clinic = StoppedClinic(NodeDirectory(north.home), harness.directory, None, "")
        for is_cosigned in (False, True):
            folder, report = solo_clinic.audit()
            page = (folder / "report.html").read_text()
            assert (report["enforced"], report["headline"]["tone"], list_unmet_requirements(folder)) == (
                True,
                "calm",
                ["witnessed"],
            )
            assert report["log"]["unwitnessed"] == report["log"]["logs"][0]["size"]
            assert ("unconfirmed key" in page, 'class="verdict open"' in page) == (is_cosigned, False)
            solo_clinic.add_cosignature(int(time.time()) + 25)
        assert list_unmet_requirements(folder, "--witness", EXTERNAL_WITNESS) == []
        north.comity("audit-mode", "start", "secret_patients_2")
        assert list_unmet_requirements(solo_clinic.audit()[0]) == ["enforced", "witnessed"]


def test_pruning_does_not_affect_enforced_verdict():
    with run_study_harness() as harness:
        north = harness.member(NORTH)
        harness.create_coalition("home", [north], HOME_POLICY)
        for _ in range(4):
            north.materialize("secret_patients_2")
        north.stop()
        with open_store(NodeDirectory(north.home).store) as store:
            prune_stopped_node(NodeDirectory(north.home), store, plan_pruning(store, int(time.time()) + 1))
        north.comity("audit", "--out", harness.directory / "report")
        assert list_unmet_requirements(harness.directory / "report") == ["whole", "witnessed"]


def read_first_checkpoint(clinic):
    return (clinic.first.with_name("report-1") / "log/1.checkpoint").read_bytes()


@pytest.mark.parametrize("script", ["", TRUNCATE_LOG_SQL], ids=["kept", "cut off"])
def test_old_cosignature_does_not_confirm_later_history(clinic, temp_dir, monkeypatch, script):
    copy = clinic.copy(temp_dir, script + DELETE_CHECKPOINTS_SQL)
    origin = clinic.summary["log"]["logs"][0]["origin"]
    execute_sql(
        copy.home.store,
        "INSERT INTO checkpoints VALUES (?, 1, 1, 1, ?)",
        origin,
        read_first_checkpoint(clinic),
    )
    monkeypatch.setattr(
        report_context, "request_checkpoint", lambda _: {"cosigned": [f"{SOUTH}/node/n1"], "problems": {}}
    )
    folder, report = copy.audit()
    assert (list_unmet_requirements(folder), report["headline"]["tone"]) == (["witnessed"], "warning")
    assert "Witnesses confirm the history: no, only up to" in run_comity("verify", folder).output


def test_new_cosignature_on_old_checkpoint_does_not_confirm_later_records(clinic, temp_dir):
    copy = clinic.copy(temp_dir, DELETE_CHECKPOINTS_SQL)
    copy.add_cosignature(int(time.time()) + 25, read_first_checkpoint(clinic))
    assert list_unmet_requirements(copy.audit()[0], "--witness", EXTERNAL_WITNESS) == ["witnessed"]


def test_node_cannot_backdate_records_out_of_witnessed_period(clinic, temp_dir, monkeypatch):
    copy = clinic.copy(temp_dir, "DELETE FROM checkpoints")
    last = clinic.summary["headline"]["witnessed_until"]
    period = ("--since", format_utc_timestamp(last - 3_600), "--until", format_utc_timestamp(last))
    log = clinic.summary["log"]["logs"][0]
    assert list_unmet_requirements(copy.audit(*period)[0]) == []
    note = parse_note((clinic.first / "log/1.checkpoint").read_bytes())
    key = load_seed(copy.home.get_key_path(NODE_KEY))
    backdated_cosignature = cosign(note, note.lines[1].name, SigningKey.from_seed(key), last - 86_400)
    forged_note = SignedNote(note.text, note.lines[:1]).with_signatures(backdated_cosignature).to_bytes()
    execute_sql(
        copy.home.store,
        "INSERT INTO checkpoints VALUES (?, ?, 1, 0, ?)",
        log["origin"],
        log["size"],
        forged_note,
    )
    monkeypatch.setattr(LogWriter, "_compute_header_range", lambda *_: (log["size"], log["size"]))
    monkeypatch.setattr(StoreScan, "iter_report_candidates", lambda _: ())
    folder, report = copy.audit(*period)
    assert (report["rows"], list_unmet_requirements(folder)) == (0, ["witnessed"])


def test_one_witness_suffices_but_unresponsive_member_causes_warning():
    with run_study_harness() as harness:
        north, institute, east = map(harness.member, (NORTH, INSTITUTE, EAST))
        harness.create_coalition("study", [north, institute, east], STUDY_POLICY)
        east.stop()
        stopped = int(time.time())
        wait_until_truthy(lambda: int(time.time()) > stopped)
        headline = north.comity("audit", "--out", harness.directory / "report")["headline"]
        assert (headline["witnessed"], headline["tone"]) == (True, "warning")
        assert f"{EAST} did not" in headline["reasons"]["witnessed"][0]


def test_audit_mode_is_recorded_daily_while_active(clinic, temp_dir, monkeypatch):
    home = clinic.copy(temp_dir).home
    counts = []
    for day, word in ((1, "start"), (2, "end")):
        run_comity("audit-mode", word, "plain/a", "--home", home.path)
        with open_stopped_node(home) as cores, monkeypatch.context() as patch:
            core = cores[home]
            sync_audit_mode(core)
            patch.setattr(type(core.clock), "now", lambda _, day=day: int(time.time()) + day * 86_400)
            for _ in range(2):
                sync_audit_mode(core)
            counts.append(len(list_control_records(core.store, "audit_mode")))
    assert counts == [2, 3]


def test_rows_missing_from_log_fail_completeness(clinic, temp_dir, monkeypatch):
    last = "SELECT max(position) FROM leaves JOIN records USING (id) WHERE kind = 'intent'"
    copy = clinic.copy(temp_dir, f"DELETE FROM leaves WHERE position >= ({last}); {DELETE_CHECKPOINTS_SQL}")
    copy.run()
    monkeypatch.setattr("comity.node.audit.store_gaps.StoreCoverage.add_finding", lambda *_: None)
    folder, _ = copy.audit()
    monkeypatch.undo()
    assert "are missing from this log" in run_comity("verify", folder, "--require", "whole", status=4).output


def test_extra_html_file_fails_requirements_but_ds_store_does_not(clinic, temp_dir):
    folder = shutil.copytree(clinic.first, temp_dir / "padded")
    (folder / ".DS_Store").write_bytes(b"")
    assert list_unmet_requirements(folder) == []
    (folder / "summary.html").write_text("All is well.")
    assert list_unmet_requirements(folder) == ["enforced", "whole", "witnessed"]
