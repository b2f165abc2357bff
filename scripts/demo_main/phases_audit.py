"""The demo's final phases, in which an auditor verifies the institute's report and detects a deleted decision."""

from __future__ import annotations

import json
import shutil
from pathlib import Path
from typing import Any

from demo_main.processes import ProcessResult
from demo_main.stage import DemoState
from demo_main.tampering import copy_without_intent


def _generate_report(stage: DemoState, home: Path, name: str) -> Any:
    """Generate the institute's audit report, copy it to the results folder for the auditor, and return its summary."""
    institute = stage.cast.institute
    folder = stage.results / name
    summary = stage.run_comity(institute, "audit", "--names", "--out", institute.place / name, "--home", home)
    shutil.copytree(institute.place / name, folder)
    for path in (folder, *folder.rglob("*")):
        path.chmod(0o755 if path.is_dir() else 0o644)
    return summary


def _verify_as_auditor(stage: DemoState, *words: str | Path) -> ProcessResult:
    cast = stage.cast
    roots = ("--roots", stage.results / "roots.toml")
    folder = cast.stranger.create_folder(cast.place / "auditor")
    return stage.commands.run(cast.stranger, folder, "comity", "verify", *words, *roots, "--json")


def run_audit(stage: DemoState) -> None:
    story = stage.story
    cast = stage.cast
    with story.track_phase(
        "audit", "An auditor requests a report of all the institute's decisions and verifies it offline"
    ):
        summary = _generate_report(stage, cast.institute.home, "audit")
        result = _verify_as_auditor(stage, stage.results / "audit", "--accept", "enforced,whole")
        verification = json.loads(result.output or "{}")
        totals = ", ".join(f"{count} {outcome}" for outcome, count in summary["totals"].items())
        story.print_message(f"Report rows by outcome: {totals}")
        story.print_message(
            f"The report has {verification.get('rows')} rows, of which {verification.get('rows_unproved')} have"
            f" no proof. Verification level: {verification.get('level')}. The votes of {len(summary['votes'])}"
            " members do not refer to any missing intents."
            if result.status == 0
            else f"comity verify: {result.errors}"
        )
        witnesses = sorted({witness["member"] for witness in summary["log"]["witnesses"]})
        story.print_message(f"The institute's log was cosigned by {', '.join(witnesses)}.")
        for part, reasons in summary["headline"]["reasons"].items():
            story.print_message(
                f"{part}: {'yes' if summary['headline'][part] else 'no'}. {' '.join(reasons)}"
            )
        story.record_check(
            "audit_verified",
            {
                "verified": result.status == 0,
                "every row has a proof": verification.get("rows_unproved") == 0,
                "the partners were queried": bool(summary["votes"]),
                "no records are missing": not summary["missing"],
                "partners cosigned the entire log": bool(witnesses) and not summary["log"]["unwitnessed"],
            },
            records={"survival_actuation": stage.survival},
        )
        _check_people_in_report(stage)


def _read_report_rows(report: Path) -> list[Any]:
    return [
        json.loads(line) for line in (report / "decisions.jsonl").read_text(encoding="utf-8").splitlines()
    ]


def _check_people_in_report(stage: DemoState) -> None:
    """Check that the audit report lists who wrote and reviewed the code of `outcomes`, and who approved its result."""
    cast = stage.cast
    rows = [row for row in _read_report_rows(stage.results / "audit") if stage.outcomes in row["versions"]]

    def list_people(outcome: str, field: str) -> list[str]:
        # The report omits the `spiffe://` scheme, and a name may be followed by authority classes.
        return sorted(
            {
                f"spiffe://{name.split()[0]}"
                for row in rows
                if row["outcome"] == outcome
                for name in row[field]
            }
        )

    authors = list_people("execute", "authors")
    reviewers = list_people("execute", "reviewers")
    approvers = list_people("result_approved", "approved_by")
    stage.story.print_message(
        f"The report shows that {', '.join(authors)} wrote the code for `outcomes`, {', '.join(reviewers)}"
        f" reviewed it, and {', '.join(approvers)} approved the result."
    )
    officer = [cast.institute_officer.spiffe]
    stage.story.record_check(
        "report_names_people",
        {
            "the author is listed": authors == [cast.agent.spiffe],
            "the reviewer is listed": reviewers == [cast.reviewer.spiffe],
            "the officer who viewed the rows is listed": list_people("looked", "looked_by") == officer,
            "the approver is listed": approvers == officer,
            "the copy lists its approver": list_people("copied", "approved_by") == officer,
        },
        records={"outcomes_actuation": stage.outcomes},
    )


def detect_deleted_decision(stage: DemoState) -> None:
    story = stage.story
    institute = stage.cast.institute
    with story.track_phase(
        "removal",
        "The institute's operator deletes a refusal and renumbers the log. The auditor detects the change",
    ):
        earlier = stage.results / "audit"
        later = stage.results / "audit-later"
        copy = institute.place / "copy"
        *_, row = (
            row
            for row in _read_report_rows(earlier)
            if row["outcome"] == "refuse" and row["member"] == institute.member
        )
        copy_without_intent(institute.home, copy, bytes.fromhex(row["record"]))
        for path in (copy, *copy.rglob("*")):
            institute.account.set_owner_and_mode(path, path.stat().st_mode)
        summary = _generate_report(stage, copy, later.name)
        shutil.rmtree(copy)
        story.print_message(
            "In a copy of the node directory, the operator uses SQL to delete refusal"
            f" {row['decision'][:16]} along with its intent and votes. A report generated from that copy"
            f" lists {summary['missing_count']} missing records and has no witnesses."
        )
        story.print_command(f"comity verify {later} --after {earlier}")
        result = _verify_as_auditor(stage, later, "--after", earlier)
        matching_gaps = [
            gap for gap in json.loads(result.output or "{}").get("missing", ()) if row["decision"] in gap
        ]
        story.print_message(
            matching_gaps[0] if matching_gaps else f"comity verify: {result.errors or result.output}"
        )
        story.record_check(
            "removal_found",
            {
                "the row is missing from the later report": row["record"]
                not in (later / "decisions.jsonl").read_text(encoding="utf-8"),
                "verification fails": result.status == 1,
                "the error identifies the refusal": bool(matching_gaps),
            },
            records={"removed_refusal": row["decision"]},
        )
