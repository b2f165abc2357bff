"""Generates the test vectors in `tests/vectors/reports-N` when a new audit report format is added.

The vectors of a released format are never regenerated.
"""

import json
import shutil
import sys
import time
from hashlib import sha256
from pathlib import Path
from types import SimpleNamespace

import msgspec
import trio
from structlog.testing import capture_logs

from audit_scenario import (
    read_decision_rows,
    resign_report,
    resign_rows,
    run_audit_scenario,
    tamper_and_resign_report,
)
from card_study import CardStudy
from comity.attestation.bundles.roots import compute_roots_fingerprint, parse_roots
from comity.node.audit.statement import CURRENT_FORMAT
from comity.node.audit.wording import load_wording
from comity.node.node_dir.node_directory import NodeDirectory
from command_line import run_comity
from in_process_nodes import create_short_temp_dir
from node_barrier import install_barrier
from partner_reads import remove_key_row, run_partner_query
from status_scenario import (
    create_status_report,
    deliver_encrypted_zip,
    run_exports,
    run_recipient_exports,
    write_report_without_deliveries,
    write_report_without_starts,
    write_report_without_stops,
)
from stopped_clinic import DELETE_CHECKPOINTS_SQL, EXTERNAL_WITNESS, REFUSAL_FILTER
from study_coalitions import run_study_harness, wait_until_truthy
from two_day_reports import create_two_day_reports

ROOT = Path(__file__).parents[2]
VECTORS = ROOT / "tests/vectors"
VECTORS_BY_FORMAT = {
    5: VECTORS / "reports",
    6: VECTORS / "reports-6",
    7: VECTORS / "reports-7",
    8: VECTORS / "reports-8",
    9: VECTORS / "reports-9",
    10: VECTORS / "reports-10",
}


def list_phrases(format_version: int) -> list[str]:
    """Return every frozen phrase of a format, each prefixed with its section and name."""
    sections = load_wording(format_version).sections
    return [f"{section} {name}: {text}" for section in sections for name, text in sections[section].items()]


def hash_file(name: str) -> str:
    return sha256((ROOT / "node/audit" / name).read_bytes()).hexdigest()


def list_wording(format_version: int) -> list[str]:
    """Return the contents of `wording.json` for format 7 or later."""
    digests = [
        f"{name} {hash_file(name)}" for name in ("page.css", f"frozen/templates_{format_version}.toml")
    ]
    return sorted([*list_phrases(format_version), *digests])


def verify_vector(folder, vector):
    """Run `comity verify` on a test vector's report, and return the results that every verifier must reproduce."""
    args = ["--after", folder / vector["after"]] if "after" in vector else []
    args += ["--witness", vector["witness"]] if "witness" in vector else []
    run = run_comity(
        "verify",
        folder / vector["report"],
        "--fingerprint",
        vector["fingerprint"],
        *args,
        "--accept",
        "enforced,whole",
        "--json",
        status=None,
    )
    if run.status:
        return {"status": run.status}
    headline = {name: value for name, value in run.json["headline"].items() if name != "reasons"}
    facts = {name: run.json[name] for name in ("form", "totals", "rows_unproved", "continues")}
    if run.json["statuses"] is not None:
        facts["statuses"] = run.json["statuses"]
    return {"status": 0, **facts, **headline, "unwitnessed": run.json["log"]["unwitnessed"]}


def _generate_tampered_reports(days):
    """Yield the vectors in which a report of the second day was edited and signed again."""
    node = days.clinic
    short_report = days.short

    def edit_and_sign_report(*edit, with_page=True):
        return resign_report(tamper_and_resign_report(short_report, node, *edit), node, with_page=with_page)

    yield (
        "page",
        "a sentence of the page",
        edit_and_sign_report("report.html", "was refused", "was welcome", with_page=False),
        {},
    )
    yield (
        "table",
        "a cell of the CSV",
        edit_and_sign_report("decisions.csv", '"refuse"', '"execute"', with_page=False),
        {},
    )
    yield (
        "row",
        "an outcome in all files",
        edit_and_sign_report("decisions.jsonl", '"refuse"', '"execute"'),
        {},
    )
    (row,) = (row for row in read_decision_rows(short_report) if row["outcome"] == "refuse")
    unproved = load_wording(CURRENT_FORMAT)("own.unproved")
    line, false_line = (
        msgspec.json.encode(row | more).decode() + "\n"
        for more in ({}, {"outcome": "execute", "bundle": "", "own_word": unproved})
    )
    yield (
        "hidden",
        "a refusal is left out of all files",
        edit_and_sign_report("decisions.jsonl", line, ""),
        {},
    )
    yield (
        "unproved",
        "a false row names no bundle",
        edit_and_sign_report("decisions.jsonl", line, false_line),
        {},
    )
    (rules,) = short_report.glob("policies/*.cedar")
    yield "policy", "a rule", edit_and_sign_report(f"policies/{rules.name}", "forbid", "permit"), {}
    ((subtree, *_),) = json.loads((short_report / "statement.json").read_text())["log"]["subtrees"].values()
    yield (
        "subtree",
        "the root of a subtree",
        edit_and_sign_report("statement.json", subtree[2], "0" * 64),
        {},
    )
    yield (
        "form",
        "the statement claims the form before",
        tamper_and_resign_report(
            days.whole, node, "statement.json", f'"v": {CURRENT_FORMAT}', f'"v": {CURRENT_FORMAT - 1}'
        ),
        {},
    )


def _generate_two_day_reports(directory):
    with create_two_day_reports(directory, versions=3) as days:
        node = days.clinic
        short_report = days.short
        yield "earlier", "the first day", days.earlier, {}
        yield "short", "the second day", short_report, {"after": "earlier.zip"}
        yield "whole", "the second day, with all ids", days.whole, {"after": "earlier.zip"}
        yield "short", "compared with a report that it does not name", short_report, {"after": "short.zip"}
        yield from _generate_tampered_reports(days)
        period = ("--since", days.since)
        stopped = int(time.time())
        wait_until_truthy(lambda: int(time.time()) > stopped)
        yield "stale", "the period ends after the last cosignature", node.audit(*period)[0], {}
        yield (
            "deleted",
            "the store lacks a refusal",
            node.copy(directory, f"DELETE FROM records WHERE {REFUSAL_FILTER}").audit(*period, status=1)[0],
            {},
        )
        node_without_checkpoints = node.copy(directory, DELETE_CHECKPOINTS_SQL)
        run_comity("audit-mode", "start", "plain/b", "--home", node_without_checkpoints.home.path)
        node_without_checkpoints.run()
        node_without_checkpoints.add_cosignature(int(time.time()) + 20)
        outside = node_without_checkpoints.audit(*period)[0]
        yield "outside", "audit mode, and only an outside key has cosigned", outside, {}
        yield "outside", "the reader names that key", outside, {"witness": str(EXTERNAL_WITNESS)}


def _generate_month_reports(directory):
    async def create_reports():
        async with run_audit_scenario(directory) as m:
            return (await m.generate_report("--names", "--template", "gdpr-30"))[0], (
                await m.generate_report("--outcome", "refuse")
            )[0]

    full_report, refusals = trio.run(create_reports)
    yield "month", "many outcomes, with names and a template", full_report, {}
    yield "filter", "only refusals", refusals, {}
    (refusals / "decisions.csv").write_bytes(b"")
    yield "unsigned", "a file is changed without a new signature", refusals, {}


def _generate_status_reports(directory):
    node, report = trio.run(create_status_report, directory)
    yield "statuses", "every status, stops, and a declared recipient", report, {}
    edited_report = tamper_and_resign_report(
        report, node, "decisions.jsonl", '"status":"failed"', '"status":"written"'
    )
    yield "status", "a status in all files", resign_report(edited_report, node, with_page=True), {}
    incomplete_report = write_report_without_stops(node, directory / "hidden")
    yield "stops", "stops are left out of the rows and bundles", incomplete_report, {}


def _generate_delivery_reports(directory):
    with run_study_harness() as harness:
        north, institute = run_exports(harness)
        node = SimpleNamespace(home=NodeDirectory(north.home))
        report = directory / "deliveries"
        north.comity("audit", "--template", "hipaa", "--out", report)
        yield "deliveries", "a reported upload, and one that is not confirmed", report, {}
        institute.comity("audit", "--out", directory / "partner")
        yield "partner", "a partner's exports", directory / "partner", {}
        edited_report = tamper_and_resign_report(
            report, node, "decisions.jsonl", "hidden-bucket", "other-bucket"
        )
        edited_report = tamper_and_resign_report(
            edited_report, node, "decisions.jsonl", "hidden-bucket", "other-bucket"
        )
        yield (
            "destination",
            "a destination in all files",
            resign_report(edited_report, node, with_page=True),
            {},
        )
        incomplete_report = write_report_without_deliveries(north, directory / "hidden")
        yield (
            "upload",
            "an upload is left out, which is a gap",
            resign_report(incomplete_report, node, with_page=True),
            {},
        )
        north.comity("share", "exports/pipeline")
        north.comity("share", "exports/pipeline", "--stop")
        report = directory / "recipients"
        north.comity("audit", "--out", report)
        yield "recipients", "a recipient is added and removed", report, {}
        edited_report = tamper_and_resign_report(
            report, node, "decisions.jsonl", '"change":"added"', '"change":"removed"'
        )
        yield (
            "change",
            "a change of recipients in all files",
            resign_report(edited_report, node, with_page=True),
            {},
        )


def _generate_recipient_reports(directory):
    with run_study_harness() as harness:
        north, _ = run_exports(harness)
        run_recipient_exports(north)
        node = SimpleNamespace(home=NodeDirectory(north.home))
        report = directory / "attempts"
        north.comity("audit", "--template", "hipaa", "--out", report)
        yield (
            "attempts",
            "a recipient's entry, with a delivered, an unconfirmed, and a failed upload",
            report,
            {},
        )
        for name, outcome in (("entry", "recipient_published"), ("attempt", "delivery_unconfirmed")):
            rows = read_decision_rows(report)
            next(row for row in rows if row["outcome"] == outcome)["recipient_name"] = "Other Inc."
            (directory / name).mkdir()
            edited_report = resign_rows(north, report, directory / name, rows)
            yield name, f"the recipient's name in a {outcome} row, in all files", edited_report, {}
        incomplete_report = resign_report(
            write_report_without_starts(north, directory / "hidden"), node, with_page=True
        )
        yield "start", "an unconfirmed upload is left out, which is a gap", incomplete_report, {}

        deliver_encrypted_zip(north)
        report = directory / "packed"
        north.comity("audit", "--out", report)
        yield "packed", "a delivery within an encrypted ZIP file", report, {}
        for name, column, value in (
            ("fingerprint", "key_fingerprint", ""),
            ("member", "name_in_zip", "a.csv"),
        ):
            rows = read_decision_rows(report)
            next(row for row in rows if row["name_in_zip"])[column] = value
            (directory / name).mkdir()
            yield (
                name,
                f"a delivery's {column}, in all files",
                resign_rows(north, report, directory / name, rows),
                {},
            )


def _generate_read_reports(directory):
    with run_study_harness() as harness:
        study, _ = run_partner_query(harness)
        report = directory / "reads"
        study.north.comity("audit", "--out", report)
        yield "reads", "a partner's agent received a key and an extract", report, {}
        yield "key", "a key is left out of all files", remove_key_row(report, study.north), {}
    with run_study_harness() as harness:
        cards = CardStudy(harness)
        cards.certify()
        cards.certify("--revoke")
        cards.bank.comity("waive", "--accept-loss", "--asset", "lab.example/spending")
        cards.bank.comity("release", "approve", "cards", "--to", "lab.example", status=1)
        report = directory / "grants"
        cards.bank.comity("audit", "--out", report)
        yield "grants", "a waiver, a revoked certification, and an approval that doesn't count", report, {}


def write_vectors(out):
    out.mkdir()
    vectors = []
    for reports in (
        _generate_two_day_reports,
        _generate_month_reports,
        _generate_status_reports,
        _generate_delivery_reports,
        _generate_recipient_reports,
        _generate_read_reports,
    ):
        with create_short_temp_dir() as directory, capture_logs():
            for name, change, folder, options in reports(directory):
                shutil.make_archive(str(out / name), "zip", folder)
                fingerprint = compute_roots_fingerprint(
                    parse_roots((folder / "roots.toml").read_bytes())
                ).hex()
                vector = {"report": f"{name}.zip", "about": change, "fingerprint": fingerprint, **options}
                vectors.append(vector | {"result": verify_vector(out, vector)})
    for name, value in (("expected", vectors), ("wording", list_wording(CURRENT_FORMAT))):
        (out / f"{name}.json").write_text(json.dumps(value, indent=1) + "\n")


if __name__ == "__main__":
    install_barrier()
    write_vectors(Path(sys.argv[1]).resolve())
