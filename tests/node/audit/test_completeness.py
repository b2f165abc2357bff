"""Tests that a report proves its log is complete, and that edits to the store or the rows become findings."""

from __future__ import annotations

import shutil
import time
from pathlib import Path

import msgspec
import pytest

from audit_scenario import read_decision_rows, tamper_and_resign_report
from comity.attestation.logs.notes import parse_note, parse_verifier
from comity.attestation.logs.origins import verify_checkpoint
from comity.attestation.logs.tree import IncrementalMerkleTree, build_consistency_proof
from comity.attestation.logs.witness import build_fork_proof
from comity.node.audit import report_context, row_writing
from comity.node.core.control_records import write_control_record
from comity.node.core.cosigning import list_node_certificates
from comity.node.maintenance.pruning_plan import open_store, plan_pruning
from comity.node.offline_signing import open_stopped_node, prune_stopped_node
from comity.protocol.bodies.control_changes import compute_control_subject
from comity.protocol.limits import LATE_S
from comity.protocol.serialization.body_decoding import decode_body
from comity.protocol.serialization.toml_values import format_utc_timestamp
from command_line import run_comity
from memory_coalition import SOUTH
from older_stores import downgrade_store, execute_sql
from stopped_clinic import (
    DELETE_CHECKPOINTS_SQL,
    EXTERNAL_WITNESS,
    REFUSAL_FILTER,
    REMOVE_REFUSAL_SQL,
    TRUNCATE_LOG_SQL,
    StoppedClinic,
    is_reported_missing,
)

pytestmark = pytest.mark.slow


def test_complete_log_passes_and_lists_its_witness(clinic: StoppedClinic) -> None:
    log = clinic.summary["log"]
    assert (clinic.summary["enforced"], log["exceptions"], log["shows"], log["unwitnessed"]) == (
        True,
        [],
        "rows",
        0,
    )
    assert [witness["member"] for witness in log["witnesses"]] == [SOUTH]
    assert "log_begins" in [event["what"] for event in clinic.summary["timeline"]]
    note = parse_note((clinic.first / "log/1.checkpoint").read_bytes())
    assert note.is_signed_by(parse_verifier((clinic.first / "log/1.vkey").read_text().strip()))
    assert (
        note.find_valid_cosignature(parse_verifier(log["witnesses"][0]["key"]))[0]
        == log["witnesses"][0]["until"]
    )
    output = run_comity("verify", clinic.first, "--witness", log["witnesses"][0]["key"]).output
    assert output.startswith("Rules were enforced")
    assert f"Witnessed by coalition member {SOUTH}" in output
    assert (
        "has no cosignature from"
        in run_comity("verify", clinic.first, "--witness", EXTERNAL_WITNESS, status=1).output
    )
    run_comity("verify", clinic.first, "--witness", "nobody", status=2)


def test_report_states_its_level_of_proof(clinic: StoppedClinic, temp_dir: Path) -> None:
    copy = clinic.copy(temp_dir)
    assert copy.audit("--outcome", "refuse")[1]["log"]["shows"] == "records"
    folder, summary = copy.audit("--no-bundles")
    assert (summary["log"]["shows"], summary["enforced"], (folder / "log/headers").exists()) == (
        "ids",
        False,
        False,
    )
    assert run_comity("verify", folder, "--after", clinic.first, "--json", status=4).json["continues"]


@pytest.mark.parametrize(
    ("script", "message", "has_row"),
    [
        (
            f"UPDATE records SET at = 5, kind = 'start' WHERE {REFUSAL_FILTER} OR kind = 'intent'",
            ": kind, at",
            True,
        ),
        (
            f"DELETE FROM subjects WHERE row IN (SELECT row FROM records WHERE {REFUSAL_FILTER})",
            ": subjects",
            True,
        ),
        (f"UPDATE records SET body = 'x', erased = 1 WHERE {REFUSAL_FILTER}", "The body of", False),
        (f"UPDATE records SET header = 7, own_index = 'x' WHERE {REFUSAL_FILTER}", "The header of", False),
        (
            f"DELETE FROM records WHERE {REFUSAL_FILTER}; INSERT INTO facts VALUES ('pruned', '4e9')",
            "is missing",
            False,
        ),
        (
            f"DELETE FROM leaves WHERE id IN (SELECT id FROM records WHERE {REFUSAL_FILTER}); {DELETE_CHECKPOINTS_SQL}",
            "log is missing",
            True,
        ),
    ],
    ids=["columns", "subjects", "body", "header", "forged pruning", "leaf"],
)
def test_store_edit_finding_identifies_affected_record(
    clinic: StoppedClinic, temp_dir: Path, script, message, has_row
) -> None:
    copy = clinic.copy(temp_dir, script.replace("4e9", "4000000000"))
    folder, summary = copy.audit("--since", format_utc_timestamp(int(time.time()) - 3_600), status=1)
    assert is_reported_missing(summary, message, clinic.refusal), summary["missing"]
    assert ("refuse" in [row["outcome"] for row in read_decision_rows(folder)]) == has_row


@pytest.mark.parametrize(
    ("script", "message"),
    [
        (REMOVE_REFUSAL_SQL, "do not match the checkpoint"),
        (TRUNCATE_LOG_SQL, "do not match the checkpoint"),
        ("DELETE FROM logs", "that log is missing"),
        ("UPDATE logs SET ahead = x'01'", "comity key renew"),
        (
            "UPDATE checkpoints SET note = 5, at = 'x'; UPDATE witnessed SET key = x'ff'",
            "is not signed with",
        ),
    ],
    ids=["renumbered", "cut", "no log", "set back", "notes"],
)
def test_modified_log_is_reported_as_finding(
    clinic: StoppedClinic, temp_dir: Path, script: str, message: str
) -> None:
    assert is_reported_missing(clinic.copy(temp_dir, script).audit(status=1)[1], message)


def test_earlier_report_detects_log_truncated_along_with_checkpoints(
    clinic: StoppedClinic, temp_dir: Path
) -> None:
    copy = clinic.copy(temp_dir, TRUNCATE_LOG_SQL + DELETE_CHECKPOINTS_SQL)
    folder, summary = copy.audit()
    assert (summary["enforced"], summary["log"]["witnesses"]) == (False, [])
    after = run_comity("verify", folder, "--after", clinic.first, "--json", status=1).json
    assert is_reported_missing(after, "No signed record explains")
    assert is_reported_missing(after, f"Removed or changed: refusal {clinic.refusal}")
    # The node signs a history without the refusal.
    copy = clinic.copy(temp_dir, REMOVE_REFUSAL_SQL + DELETE_CHECKPOINTS_SQL)
    copy.run()
    unsigned_report = folder
    forked_report, _ = copy.audit()
    assert is_reported_missing(
        run_comity("verify", forked_report, "--after", clinic.first, "--json", status=1).json,
        "two conflicting histories",
    )
    shorter_report, _ = clinic.copy(
        temp_dir,
        TRUNCATE_LOG_SQL
        + DELETE_CHECKPOINTS_SQL
        + "DELETE FROM leaves WHERE position = (SELECT max(position) FROM leaves)",
    ).audit(status=1)
    assert is_reported_missing(
        run_comity("verify", shorter_report, "--after", unsigned_report, "--json", status=1).json,
        "power failure",
    )


def test_detects_row_or_header_omitted_from_signed_report(
    clinic: StoppedClinic, temp_dir: Path, monkeypatch
) -> None:
    copy = clinic.copy(temp_dir)
    iter_row_sources = row_writing.row_sources.iter_row_sources
    (refused,) = (row["record"] for row in read_decision_rows(clinic.first) if row["outcome"] == "refuse")
    with monkeypatch.context() as patch:
        patch.setattr(
            row_writing.row_sources,
            "iter_row_sources",
            lambda *a: (e for e in iter_row_sources(*a) if e.root.id.hex() != refused),
        )
        assert is_reported_missing(copy.audit(status=1)[1], "no row for refusal", clinic.refusal)
    folder, _ = copy.audit()
    line = (folder / "log/headers").read_text().splitlines()[-1]
    for name, old, new, message in (
        ("log/headers", line, "", "no signed pruning"),
        ("statement.json", '"headers": [\n   0', '"headers": [\n   1', "requires positions 0"),
        ("statement.json", '"log/1.bundle"\n', "", "The timeline is missing"),
    ):
        changed = tamper_and_resign_report(folder, copy, name, old, new)
        assert is_reported_missing(run_comity("verify", changed, "--json", status=1).json, message)


def test_records_logged_after_later_cosignature_are_flagged_as_late(
    clinic: StoppedClinic, temp_dir: Path, monkeypatch
) -> None:
    copy = clinic.copy(temp_dir)
    monkeypatch.setattr(report_context, "now", lambda: int(time.time()) + 2 * LATE_S)
    (earlier,) = set(clinic.first.parent.glob("report-*")) - {clinic.first}
    copy.add_cosignature(int(time.time()) + 2 * LATE_S, (earlier / "log/1.checkpoint").read_bytes())
    folder, summary = copy.audit()
    assert clinic.refusal in [entry["record"] for entry in summary["log"]["late"] if entry["own"]]
    assert any("added to the log late" in exception for exception in summary["log"]["exceptions"])
    assert (
        "whose key you specified"
        in run_comity("verify", folder, "--witness", EXTERNAL_WITNESS, status=4).output
    )
    # A second leaf of a record counts at its first place. The epoch states a time two minutes back.
    duplicate_leaf_sql = (
        "INSERT INTO leaves SELECT (SELECT count(*) FROM leaves), id FROM records WHERE kind = 'epoch'"
    )
    copy = clinic.copy(temp_dir, duplicate_leaf_sql)
    copy.add_cosignature(int(time.time()) + LATE_S - 60)
    assert copy.audit()[1]["log"]["late"] == []


def test_cosignature_dated_after_report_is_ignored(clinic: StoppedClinic, temp_dir: Path) -> None:
    for ahead_s, is_counted in ((0, True), (120, False)):
        copy = clinic.copy(temp_dir)
        copy.add_cosignature(int(time.time()) + ahead_s)
        log = copy.audit()[1]["log"]
        assert (EXTERNAL_WITNESS.name in [witness["name"] for witness in log["witnesses"]]) == is_counted
        assert any("dated after this report" in text for text in log["exceptions"]) != is_counted


def test_report_for_later_period_has_all_ids_but_no_headers(
    clinic: StoppedClinic, temp_dir: Path, monkeypatch
) -> None:
    later = int(time.time()) + 86_400
    monkeypatch.setattr(report_context, "now", lambda: later)
    folder, summary = clinic.copy(temp_dir).audit("--since", format_utc_timestamp(later - 60))
    assert f"{SOUTH} has cosigned the log only up to" in "".join(summary["log"]["exceptions"])
    assert (folder / "log/headers").read_bytes() == b""
    assert run_comity("verify", folder, "--after", clinic.first, "--json").json["continues"]
    assert "Verify the newer report" in run_comity("verify", clinic.first, "--after", folder, status=2).errors
    copy = clinic.copy(temp_dir, f"DELETE FROM records WHERE {REFUSAL_FILTER}")
    assert is_reported_missing(
        copy.audit("--since", format_utc_timestamp(later - 60), status=1)[1], clinic.refusal
    )


def test_history_continues_after_key_renewal_and_requires_previous_log(
    clinic: StoppedClinic, temp_dir: Path
) -> None:
    copy = clinic.copy(temp_dir)
    run_comity("key", "renew", "--home", copy.home.path)
    copy.run()
    folder, summary = copy.audit()
    assert len(summary["log"]["logs"]) == 2
    assert run_comity("verify", folder, "--after", clinic.first, "--json").json["continues"]
    assert is_reported_missing(
        copy.copy(temp_dir, "DELETE FROM logs WHERE first = 0").audit(status=1)[1], "that log is missing"
    )
    assert is_reported_missing(
        copy.copy(
            temp_dir,
            f"{REMOVE_REFUSAL_SQL} {DELETE_CHECKPOINTS_SQL} UPDATE logs SET first = max(first - 1, 0)",
        ).audit(status=1)[1],
        "does not match the predecessor",
    )


def test_pruning_excuses_pruned_records_but_not_missing_control_records(
    clinic: StoppedClinic, temp_dir: Path, monkeypatch
) -> None:
    full_copy = clinic.copy(temp_dir)
    run_comity("audit-mode", "start", "plain/a", "--home", full_copy.home.path)
    mode = (
        f"row IN (SELECT row FROM subjects WHERE subject = x'{compute_control_subject('audit_mode').hex()}')"
    )
    assert "Rules were not enforced for" in "".join(full_copy.audit()[1]["log"]["exceptions"])
    with open_stopped_node(full_copy.home) as cores:
        store = cores[full_copy.home].store
        # The pruning will reach beyond the record of audit mode.
        (late_record,) = store.get([bytes.fromhex(clinic.refusal)])
        store.put(
            [
                cores[full_copy.home].identity.signing_identity.create_record(
                    "refusal", decode_body(late_record), late_record.header.at - 1
                )
            ],
            own=True,
        )
        write_control_record(
            store, cores[full_copy.home].identity.signing_identity, int(time.time()), "pruned", {}
        )
    pruned = full_copy.copy(temp_dir)
    with open_store(pruned.home.store) as store:
        prune_stopped_node(pruned.home, store, plan_pruning(store, int(time.time()) + 1))
    summary = pruned.audit()[1]
    assert any("were pruned" in exception for exception in summary["log"]["exceptions"])
    later = int(time.time()) + 86_400
    monkeypatch.setattr(report_context, "now", lambda: later)
    since = ("--since", format_utc_timestamp(later - 60))
    assert is_reported_missing(
        pruned.copy(temp_dir, "DELETE FROM records WHERE kind = 'start'").audit(*since, status=1)[1],
        "More records",
    )
    # A pruned record is put back, so that the count is right again.
    restore_sql = (
        f"ATTACH '{full_copy.home.store}' AS whole; INSERT INTO records SELECT * FROM whole.records WHERE"
        f" {REFUSAL_FILTER}"
    )
    swapped_copy = pruned.copy(temp_dir, f"DELETE FROM records WHERE {mode}; {restore_sql}")
    assert is_reported_missing(swapped_copy.audit(*since, status=1)[1], "may describe governance changes")


def test_signed_restore_explains_lost_records_but_breaks_continuity(
    clinic: StoppedClinic, temp_dir: Path
) -> None:
    copy = clinic.copy(temp_dir)
    key = clinic.home.path / "keys/organization.pem"
    run_comity("node", "backup", temp_dir / "backup", "--home", copy.home.path)
    run_comity("audit-mode", "start", "plain/a", "--home", copy.home.path)
    earlier, _ = copy.audit()
    shutil.rmtree(copy.home.path)
    run_comity("node", "restore", temp_dir / "backup", copy.home.path, "--organization-key", key)
    copy.run()
    folder, summary = copy.audit()
    assert "restore" in [entry["what"] for entry in summary["timeline"]]
    after = run_comity("verify", folder, "--after", earlier, "--json", status=1).json
    assert (after["continues"], is_reported_missing(after, "A signed restore record explains")) == (
        False,
        True,
    )


def test_report_includes_proof_of_conflicting_histories(clinic: StoppedClinic, temp_dir: Path) -> None:
    copy = clinic.copy(temp_dir)
    fork = clinic.copy(temp_dir, REMOVE_REFUSAL_SQL + DELETE_CHECKPOINTS_SQL)
    fork.run()
    notes = [
        execute_sql(clinic_copy.home.store, "SELECT note FROM checkpoints ORDER BY size")[-1][0]
        for clinic_copy in (copy, fork)
    ]
    with open_stopped_node(copy.home) as cores:
        core = cores[copy.home]
        first_checkpoint, second_checkpoint = (
            verify_checkpoint(note, list_node_certificates(core)) for note in notes
        )
        ids = core.store.read_leaves(0, first_checkpoint.checkpoint.size)
        size = second_checkpoint.checkpoint.size
        consistency_proof = build_consistency_proof(
            size, len(ids), lambda first, end: IncrementalMerkleTree(ids[first:end]).compute_root()
        )
        proof = build_fork_proof(
            second_checkpoint,
            first_checkpoint,
            consistency_proof,
            IncrementalMerkleTree(ids[:size]).compute_root(),
        )
        for body in (proof, msgspec.structs.replace(proof, records=(notes[0], notes[0]))):
            core.store.put(
                [core.identity.signing_identity.create_record("misbehaviour", body, int(time.time()))]
            )
    log = copy.audit()[1]["log"]
    assert log["two_histories"] == [first_checkpoint.checkpoint.origin]
    assert any("two conflicting histories" in exception for exception in log["exceptions"])


def test_report_from_older_store_states_that_it_has_no_log(clinic: StoppedClinic, temp_dir: Path) -> None:
    assert is_reported_missing(
        clinic.copy(temp_dir, "DROP TABLE logs").audit(status=1)[1], "that log is missing"
    )
    copy = clinic.copy(temp_dir)
    downgrade_store(copy.home.store, 5)
    folder, summary = copy.audit()
    assert (summary["rows"], summary["enforced"], summary["log"]["logs"]) == (3, False, [])
    assert "has no log" in run_comity("verify", folder, status=4).output
    assert "has no log" in run_comity("verify", clinic.first, "--after", folder, status=2).errors


def test_stopped_node_report_passes_only_for_witnessed_period(
    clinic: StoppedClinic, temp_dir: Path, monkeypatch
) -> None:
    last = clinic.summary["log"]["witnesses"][0]["until"]
    later = int(time.time()) + 60
    monkeypatch.setattr(report_context, "now", lambda: later)
    copy = clinic.copy(temp_dir)
    assert copy.audit("--until", format_utc_timestamp(last - 1))[1]["enforced"]
    assert not copy.audit()[1]["enforced"]


def test_period_before_log_start_is_flagged(clinic: StoppedClinic, temp_dir: Path) -> None:
    _, summary = clinic.copy(temp_dir).audit("--until", "2020-01-01")
    assert [
        exception
        for exception in summary["log"]["exceptions"]
        if "after the end of the reporting period" in exception
    ]
