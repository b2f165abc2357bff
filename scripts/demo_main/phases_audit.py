"""The end of the story: an auditor verifies the institute's report, and later finds a removed decision."""

from __future__ import annotations

import json
import shutil
from pathlib import Path
from typing import Any

from demo_main.processes import Finished
from demo_main.stage import Stage
from demo_main.tampering import copy_without_intent


def _report(stage: Stage, home: Path, name: str) -> Any:
    """Have the institute write a report, and put it among the results, where the auditor can read it."""
    institute, folder = stage.cast.institute, stage.results / name
    summary = stage.comity(institute, "audit", "--names", "--out", institute.place / name, "--home", home)
    shutil.copytree(institute.place / name, folder)
    for path in (folder, *folder.rglob("*")):
        path.chmod(0o755 if path.is_dir() else 0o644)
    return summary


def _verify(stage: Stage, *words: str | Path) -> Finished:
    cast, roots = stage.cast, ("--roots", stage.results / "roots.toml")
    place = cast.stranger.folder(cast.place / "auditor")
    return stage.commands.run(cast.stranger, place, "comity", "verify", *words, *roots, "--json")


def audit(stage: Stage) -> None:
    story, cast = stage.story, stage.cast
    with story.phase(
        "audit", "An auditor requests a report of all the institute's decisions and verifies it offline"
    ):
        summary = _report(stage, cast.institute.home, "audit")
        done = _verify(stage, stage.results / "audit")
        checked = json.loads(done.output or "{}")
        totals = ", ".join(f"{count} {outcome}" for outcome, count in summary["totals"].items())
        story.say(f"Report rows by outcome: {totals}")
        story.say(
            f"The report has {checked.get('rows')} rows, of which {checked.get('rows_unproved')} have"
            f" no proof. Verification level: {checked.get('level')}. The votes of {len(summary['votes'])}"
            " members do not refer to any missing intents."
            if done.status == 0
            else f"comity verify: {done.errors}"
        )
        witnesses = sorted({witness["member"] for witness in summary["log"]["witnesses"]})
        story.say(f"The institute's log was cosigned by {', '.join(witnesses)}.")
        for part, reasons in summary["headline"]["reasons"].items():
            story.say(f"{part}: {'yes' if summary['headline'][part] else 'no'}. {' '.join(reasons)}")
        story.claim(
            "audit_verified",
            {
                "verified": done.status == 0,
                "every row has a proof": checked.get("rows_unproved") == 0,
                "the partners were queried": bool(summary["votes"]),
                "no records are missing": not summary["missing"],
                "partners cosigned the entire log": bool(witnesses) and not summary["log"]["unwitnessed"],
            },
            records={"survival_actuation": stage.survival},
        )
        _find_people(stage)


def _rows(report: Path) -> list[Any]:
    return [
        json.loads(line) for line in (report / "decisions.jsonl").read_text(encoding="utf-8").splitlines()
    ]


def _find_people(stage: Stage) -> None:
    """Find in the report the author and the reviewer of the code of `outcomes`, and the approver of its result."""
    cast = stage.cast
    rows = [row for row in _rows(stage.results / "audit") if stage.outcomes in row["versions"]]

    def named(outcome: str, field: str) -> list[str]:
        # The report leaves out the scheme, and authority classes may follow a name.
        return sorted(
            {
                f"spiffe://{name.split()[0]}"
                for row in rows
                if row["outcome"] == outcome
                for name in row[field]
            }
        )

    authors, reviewers = named("execute", "authors"), named("execute", "reviewers")
    approvers = named("result_approved", "approved_by")
    stage.story.say(
        f"The report shows that {', '.join(authors)} wrote the code for `outcomes`, {', '.join(reviewers)}"
        f" reviewed it, and {', '.join(approvers)} approved the result."
    )
    officer = [cast.institute_officer.spiffe]
    stage.story.claim(
        "report_names_people",
        {
            "the author is listed": authors == [cast.agent.spiffe],
            "the reviewer is listed": reviewers == [cast.reviewer.spiffe],
            "the officer who viewed the rows is listed": named("looked", "looked_by") == officer,
            "the approver is listed": approvers == officer,
            "the copy lists its approver": named("copied", "approved_by") == officer,
        },
        records={"outcomes_actuation": stage.outcomes},
    )


def hide(stage: Stage) -> None:
    story, institute = stage.story, stage.cast.institute
    with story.phase(
        "removal",
        "The institute's operator deletes a refusal and renumbers the log. The auditor detects the change",
    ):
        earlier, later, copy = (
            stage.results / "audit",
            stage.results / "audit-later",
            institute.place / "copy",
        )
        *_, row = (
            row for row in _rows(earlier) if row["outcome"] == "refuse" and row["member"] == institute.member
        )
        copy_without_intent(institute.home, copy, bytes.fromhex(row["record"]))
        for path in (copy, *copy.rglob("*")):
            institute.account.give(path, path.stat().st_mode)
        summary = _report(stage, copy, later.name)
        shutil.rmtree(copy)
        story.say(
            "In a copy of the node directory, the operator uses SQL to delete refusal"
            f" {row['decision'][:16]} along with its intent and votes. A report generated from that copy"
            f" lists {summary['missing_count']} missing records and has no witnesses."
        )
        story.show(f"comity verify {later} --after {earlier}")
        done = _verify(stage, later, "--after", earlier)
        named = [gap for gap in json.loads(done.output or "{}").get("missing", ()) if row["decision"] in gap]
        story.say(named[0] if named else f"comity verify: {done.errors or done.output}")
        story.claim(
            "removal_found",
            {
                "the row is missing from the later report": row["record"]
                not in (later / "decisions.jsonl").read_text(encoding="utf-8"),
                "verification fails": done.status == 1,
                "the error identifies the refusal": bool(named),
            },
            records={"removed_refusal": row["decision"]},
        )
