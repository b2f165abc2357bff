"""Tests generating a report with `comity audit` and checking the report's folder with `comity verify`."""

from __future__ import annotations

import csv
import io
import re
import shutil
import sys
import time
from dataclasses import replace
from pathlib import Path

import pytest
import trio
from hypothesis import given
from hypothesis import strategies as st
from structlog.testing import capture_logs

from agents import POLICY, RULES
from api_calls import build_step_request, materialize_output, run_solo_node, submit_step
from audit_scenario import (
    MALICIOUS_REASON,
    delete_records,
    read_decision_rows,
    run_audit_scenario,
    run_cli,
    tamper_and_resign_report,
)
from comity.node.audit import bundling, report_context
from comity.node.audit.csv_escaping import format_csv_line
from comity.node.audit.rows import OUTCOMES, ReportRow
from comity.node.audit.templates import load_templates
from comity.node.client import MaterializationRequest, OutputSpec, StartRequest, WithheldData
from comity.node.core import peer_requests
from comity.node.maintenance.pruning_plan import open_store, plan_pruning
from comity.node.offline_signing import prune_stopped_node
from comity.protocol.bodies.governance import AssetRule, ColumnClass
from command_line import run_comity
from in_process_nodes import create_short_temp_dir
from memory_coalition import NORTH, SOUTH, build_policy_body
from study_coalitions import run_study_harness

pytestmark = pytest.mark.slow_file


def list_outcomes(folder: Path) -> list[tuple[str, str]]:
    return sorted((row["asset"].partition("/")[2], row["outcome"]) for row in read_decision_rows(folder))


async def test_report_lists_every_outcome_and_third_party_can_verify_it(temp_dir: Path, monkeypatch) -> None:
    async with run_audit_scenario(temp_dir) as m:
        folder, process = await m.generate_report()
        assert (process["complete"], process["rows_unproved"], list(process["votes"])) == (True, 0, [SOUTH])
        assert list_outcomes(folder) == [
            ("forbidden/x", "refuse"),
            ("patients", "execute"),
            ("plain/a", "execute"),
            ("plain/a", "execute"),
            ("plain/own", "voted"),
            ("plain/theirs", "execute"),
            ("pooled", "approved"),
            ("pooled", "declined"),
            ("pooled", "defer"),
            ("pooled", "execute"),
            ("pooled", "withdrawn"),
            ("released", "copied"),
            ("released", "copy_approved"),
            ("released", "restrict"),
        ]
        rows = {(row["asset"].partition("/")[2], row["outcome"]): row for row in read_decision_rows(folder)}
        assert {(row["outcome"], row["status"]) for row in read_decision_rows(folder)} == {
            *((outcome, "written") for outcome in ("execute", "restrict", "copied")),
            *((outcome, "blocked") for outcome in ("refuse", "defer", "declined")),
            *((outcome, "") for outcome in ("approved", "copy_approved")),
            ("withdrawn", "discarded"),
            ("voted", "never reported"),
        }
        part = rows["released", "restrict"]
        assert part["columns_withheld"] == ["inst", "age", "meal_cal"]
        assert (part["inputs"], part["input_classes"]) == ([f"{NORTH}/patients"], ["health"])
        assert (part["own_word"], len(part["votes"]), len(part["versions"])) == ("", 2, 1)
        assert re.fullmatch(
            rf"person \w{{8}} of {NORTH} \(data-protection-officer\)",
            *rows["pooled", "execute"]["approved_by"],
        )
        assert rows["released", "copied"]["recipient"] == SOUTH
        assert rows["released", "copied"]["classes_left"] == ["released"]
        assert all(rows[key]["own_word"] for key in (("pooled", "defer"), ("released", "copied")))
        assert sum(bool(row["taken_back"]) for row in read_decision_rows(folder)) == 1
        assert '@id("dpo")' in "".join(path.read_text() for path in folder.glob("policies/*.cedar"))
        # The partner lacks the ancestors of what it read, and fetches them.
        partner_report, process = await m.generate_report("--asset", "plain/theirs", node=m.south)
        assert (process["rows"], process["rows_unproved"]) == (1, 0)
        later = report_context.now() + 8 * 86_400
        monkeypatch.setattr(report_context, "now", lambda: later)
        expired, _ = await m.generate_report("--outcome", "expired")
        assert [row["record"] for row in read_decision_rows(expired)] == [m.intents["waiting"]]
    roots = shutil.copy(m.south.home.roots, temp_dir / "known.toml")
    for node in (m.north, m.south):
        shutil.rmtree(node.home.path)
    for report_folder, count in ((folder, 14), (partner_report, 1), (expired, 1)):
        checked = run_comity("verify", report_folder, "--roots", roots, "--json").json
        assert (checked["rows"], checked["rows_unproved"], checked["level"]) == (count, 0, "re-judged")
        assert (checked["reworded"], checked["roots_pinned"]) == ([], True)
    # An auditor installs no extra.
    block_imports = (
        "sys.modules.update(dict.fromkeys("
        "('structlog', 'trio', 'starlette', 'libp2p', 'pyarrow', 'dagster')))"
    )
    program = f"import runpy, sys; {block_imports}; runpy.run_module('comity.node.cli', run_name='__main__')"
    process = await trio.run_process(
        [sys.executable, "-P", "-c", program, "verify", folder], capture_stdout=True
    )
    assert b"These roots came from the report" in process.stdout


@pytest.fixture(scope="module")
def stopped_month():
    """Stopped nodes, and two reports that one made while it ran. Such a report waits for the end of its second."""

    async def generate_reports(directory):
        async with run_audit_scenario(directory) as m:
            default_report, _ = await m.generate_report()
            named_report, _ = await m.generate_report("--names", "--template", "hipaa")
            for node in (m.north, m.south):
                await node.shut_down()
        return m, default_report, named_report

    with create_short_temp_dir() as directory:
        with capture_logs():
            reports = trio.run(generate_reports, directory)
        yield reports


async def test_report_supports_filters_names_and_templates(stopped_month, temp_dir: Path) -> None:
    m, _, named_report = stopped_month
    for arguments, expected in (
        (("--class", "quasi_identifier", "--outcome", "restrict"), [("released", "restrict")]),
        (("--class", "health", "--outcome", "execute"), [("patients", "execute"), ("pooled", "execute")]),
        (("--asset", "forbidden/**"), [("forbidden/x", "refuse")]),
        (("--purpose", "care"), [("plain/a", "execute")] * 2),
        (
            ("--person", "anna"),
            [
                ("pooled", "approved"),
                ("pooled", "declined"),
                ("pooled", "execute"),
                ("released", "copy_approved"),
            ],
        ),
        (
            ("--partner", SOUTH, "--asset", "released"),
            [("plain/theirs", "execute"), ("released", "copied"), ("released", "copy_approved")],
        ),
        (("--agent", "agent/a1"), []),
        (("--until", "2020-01-31"), []),
    ):
        folder, _ = await m.generate_report(*arguments)
        assert list_outcomes(folder) == expected, arguments
        run_comity("verify", folder, status=4 if "2020-01-31" in arguments else 0)
    unnamed, _ = await m.generate_report("--no-bundles")
    # Bare letters would also match the Base64 of keys and signatures.
    assert not any(re.search(rb"\banna\b|@Ada", path.read_bytes()) for path in unnamed.rglob("*.*"))
    assert run_comity("verify", unnamed, "--json", status=4).json["rows_unproved"] == 14
    page = (named_report / "report.html").read_text()
    assert "person/anna" in page
    assert "&lt;script&gt;no" in page
    assert "<script" not in page
    assert load_templates()["hipaa"].demands[0].at in page
    assert "The table does not cover 164.528(a)(3)" in page
    with (named_report / "decisions.csv").open(encoding="utf-8-sig", newline="") as file:
        assert (
            sum(MALICIOUS_REASON.replace("; @", "; '@") in row["text"] for row in csv.DictReader(file)) == 1
        )
    assert run_comity("verify", named_report, "--json").json["reworded"] == []
    typo_result = await run_cli(m.north, "audit", "--class", "helth", "--out", temp_dir / "typo")
    assert re.search(r"--class helth .*: health", typo_result.errors)
    typo_result = await run_cli(
        m.north, "audit", "--asset", "patient", "--person", "ann", "--out", temp_dir / "slip"
    )
    assert f": {NORTH}/patients" in typo_result.errors
    assert f": {NORTH}/person/anna" in typo_result.errors
    for arguments in (
        ("--template", "hipaa", "--template", "gdpr-30"),
        ("--outcome", "ok"),
        ("--template", "sox"),
        ("--since", "2999-01-01"),
        ("--since", "May"),
    ):
        await run_cli(m.north, "audit", *arguments, "--out", temp_dir / "none", status=2)
    assert "already exists" in (await run_cli(m.north, "audit", "--out", named_report, status=2)).errors
    assert not list(await trio.Path(temp_dir).glob("*none*"))


async def test_withheld_class_is_reported_by_column_name(temp_dir: Path) -> None:
    asset_rule = AssetRule(
        "*/patients", "health", (ColumnClass("age", "quasi_identifier"), ColumnClass("time", "plain"))
    )
    policy = build_policy_body(assets=(asset_rule, AssetRule("*/**", "plain")))
    async with run_solo_node(temp_dir, policy=policy) as node:
        await materialize_output(
            node, await submit_step(node, build_step_request("patients", purpose="care")), b"x"
        )
        await submit_step(node, build_step_request("copy", "patients", purpose="survival_study"))
        await run_cli(node, "audit", "--outcome", "restrict", "--out", temp_dir / "report")
    assert [row["columns_withheld"] for row in read_decision_rows(temp_dir / "report")] == [["age"]]
    run_comity("verify", temp_dir / "report")


def test_tampering_is_detected_even_if_node_signs_report_again(stopped_month) -> None:
    m, folder, _ = stopped_month
    for path in sorted(folder.rglob("*.*")):
        data = path.read_bytes()
        path.write_bytes(data[: len(data) // 2] + b"0" + data[len(data) // 2 :])
        assert run_comity("verify", folder, status=None).status, path
        path.write_bytes(data)
    (rules,) = folder.glob("policies/*.cedar")
    lines = (folder / "decisions.jsonl").read_text().splitlines(keepends=True)
    first = next(line for line in lines if '"outcome":"refuse"' in line)
    for name, old, new, message in (
        ("decisions.jsonl", '"outcome":"refuse"', '"outcome":"execute"', "in these columns: outcome"),
        ("decisions.jsonl", '["inst","age",', '["inst",', "in these columns: columns_withheld"),
        ("decisions.jsonl", '"bundle":"0001"', '"bundle":""', "not marked as unverified"),
        ("decisions.jsonl", first, first * 2, "differs from the signed records"),
        ("decisions.jsonl", first, "", "decisions.csv does not match"),
        ("decisions.csv", '"refuse"', '"execute"', "decisions.csv does not match"),
        ("statement.json", '"refuse": 1', '"refuse": 0', "the totals"),
        ("statement.json", f'"member": "{NORTH}"', f'"member": "{SOUTH}"', f"node that belongs to {SOUTH}"),
        (f"policies/{rules.name}", "forbid", "permit", "does not match the signed text"),
        ("report.html", "was refused", "was welcome", 'under "Decisions": expected'),
        ("decisions.jsonl", "was refused", "was welcome", "in these columns: text"),
        ("decisions.jsonl", '{"at"', '{"outcome":"execute","at"', "not in canonical form at line 1"),
        ("statement.json", '"coalition": "', '"coalition": "other ', "`coalition` in"),
        ("statement.json", '   "policies/policy-', '   "policies/policy-0', "`epochs` in"),
    ):
        assert (
            message
            in run_comity(
                "verify", tamper_and_resign_report(folder, m.north, name, old, new), status=1
            ).errors
        )
    (folder / "added.html").write_text("All is well.")
    assert run_comity("verify", folder, "--json").json["unlisted"] == ["added.html"]
    assert (
        "lists added.html"
        in run_comity(
            "verify", tamper_and_resign_report(folder, m.north, "added.html", "", ""), status=1
        ).errors
    )


async def test_deleted_decision_is_detected_and_identified(temp_dir: Path, monkeypatch) -> None:
    monkeypatch.setattr(peer_requests, "REPORTED_VOTES_MAX", 2)
    async with run_audit_scenario(temp_dir, with_activity=False) as m:
        for name in "abcde":
            await materialize_output(m.north, await m.submit_named_step(name, f"plain/{name}"), b"x")
        assert (await m.generate_report())[1]["votes"] == {SOUTH: 5}
        rows = "(SELECT row FROM records WHERE id = ?)"
        # The newest records leave no gap.
        delete_records(m.north, f"row >= {rows} AND log = 'execution'", bytes.fromhex(m.intents["e"]))
        folder, summary = await m.generate_report(status=1)
        (finding,) = (entry for entry in summary["missing"] if "Voted on" in entry)
        assert f"intent {m.intents['e']} " in finding
        assert f"{NORTH} requested permission to materialize {NORTH}/plain/e" in finding
        assert f"(purpose: survival_study). Voted on by {SOUTH}" in finding
        assert finding in (folder / "report.html").read_text()
        assert run_comity("verify", folder, "--json", status=1).json["missing"] == summary["missing"]
        about = "row IN (SELECT row FROM subjects WHERE subject = ?)"
        delete_records(m.north, f"kind = 'permit' AND {about}", bytes.fromhex(m.intents["b"]))
        await m.south.shut_down()
        _, summary = await m.generate_report(status=1)
        (finding,) = (entry for entry in summary["missing"] if "that this node signed" in entry)
        assert f"(intent {m.intents['b'][:16]}, {NORTH}/plain/b)" in finding
        assert list(summary["unasked"]) == [SOUTH]


@pytest.mark.quick
async def test_pruned_and_restored_periods_are_disclosed_but_are_not_findings(temp_dir: Path) -> None:
    async with run_audit_scenario(temp_dir, with_activity=False) as m:
        for number in range(5):
            await materialize_output(m.north, await m.submit_named_step(f"run-{number}", "plain/a"), b"x")
        await m.north.shut_down()
    with open_store(m.north.home.store) as store:
        prune_stopped_node(m.north.home, store, plan_pruning(store, int(time.time()) + 1))
    folder, summary = await m.generate_report()
    assert (summary["missing"], summary["rows"]) == ([], 2)
    assert "`comity node prune` removed records" in (folder / "report.html").read_text()
    shutil.copy(m.north.home.store, temp_dir / "copy").replace(m.north.home.store)
    with open_store(m.north.home.store):
        _, summary = await m.generate_report()
    (note,) = summary["restore_notes"]
    assert note in summary["uncovered"]


async def test_long_or_broken_lineage_does_not_affect_proofs_of_other_rows(
    temp_dir: Path, monkeypatch
) -> None:
    async with run_audit_scenario(temp_dir, with_activity=False) as m:
        for number in range(8):
            await materialize_output(
                m.north, await m.submit_named_step(f"run-{number}", "plain/a", *["plain/a"][:number]), b"x"
            )
        await materialize_output(m.north, await m.submit_named_step("apart", "plain/b"), b"x")
    monkeypatch.setattr(bundling, "BUNDLE_TARGETS_MAX", 3)
    folder, _ = await m.generate_report()
    assert len(list(folder.glob("bundles/*"))) == 7
    assert run_comity("verify", folder, "--json").json["rows_unproved"] == 0
    monkeypatch.setattr(bundling, "BUNDLE_RECORDS_MAX", 70)
    folder, summary = await m.generate_report()
    assert (
        0
        < summary["rows_unproved"]
        == run_comity("verify", folder, "--json", status=4).json["rows_unproved"]
        < 8
    )
    monkeypatch.undo()
    delete_records(
        m.north,
        "kind = 'ask' AND row IN (SELECT row FROM subjects WHERE subject = ?)",
        bytes.fromhex(m.intents["run-5"]),
    )
    folder, _ = await m.generate_report(status=1)
    assert sorted(row["run"] for row in read_decision_rows(folder) if "has no bundle" in row["own_word"]) == [
        "run-5",
        "run-6",
        "run-7",
    ]
    assert run_comity("verify", folder, "--json", status=1).json["rows_unproved"] == 3


@given(st.lists(st.text('=+-@\uff1d \t\r\n,;"a1', max_size=8), min_size=1, max_size=4))
def test_csv_cells_are_escaped_against_formula_injection(values) -> None:
    line = format_csv_line(values)
    (cells,) = csv.reader(io.StringIO(line, newline=""))
    assert [cell.replace("'", "") for cell in cells] == values
    for sign in ",;\t":
        for row in csv.reader(io.StringIO(line, newline=""), delimiter=sign):
            assert not any(cell.lstrip().startswith(tuple("=+-@\uff1d")) for cell in row)


@pytest.mark.quick
@pytest.mark.parametrize("name", load_templates())
def test_template_uses_known_fields_and_states_its_limitations(name) -> None:
    demands = load_templates()[name].demands
    assert all(demand.answer or demand.cannot for demand in demands)
    assert any(demand.cannot for demand in demands)
    assert load_templates()[name].leaves_out
    assert {field for demand in demands for field in demand.by} <= {
        "day",
        "month",
        *ReportRow.__struct_fields__,
    }
    assert {outcome for demand in demands for outcome in demand.outcomes} <= OUTCOMES.keys()


@pytest.mark.quick
def test_report_reference_documents_every_field_outcome_and_template() -> None:
    page = (Path(__file__).parents[3] / "docs/reference/report.md").read_text()
    assert [
        term
        for term in (*ReportRow.__struct_fields__, *OUTCOMES, *load_templates())
        if f"`{term}`" not in page
    ] == []


def test_partitions_with_different_columns_are_counted_once() -> None:
    with run_study_harness() as harness:
        member = harness.member("clinic.example")
        harness.create_coalition(
            "own", [member], POLICY, RULES.replace('principal.kind == "agent" };', "true };")
        )
        outputs = [OutputSpec("patients", name, ["ward", name]) for name in "ab"]
        response = member.step(outputs)
        for rows, output in enumerate(outputs, 1):
            start = member.bridge.start_output(
                StartRequest(response.intent, "patients", output.partition)
            ).start
            request = MaterializationRequest(
                response.intent, start, "patients", "0" * 64, 1, "text/csv", output.partition
            )
            withheld = [WithheldData("min_group_rows", "ward", 10 * rows)]
            member.bridge.record_materialization(
                replace(request, rows=rows, columns=["ward"], withheld=withheld)
            )
        folder = member.home.with_name("report")
        member.comity("audit", "--out", folder)
        counts = [
            (len(row["versions"]), row["rows_made"], row["rows_withheld"])
            for row in read_decision_rows(folder)
        ]
        assert counts == [(1, 1, 10), (1, 2, 20)]
        assert run_comity("verify", folder, "--json").json["rows_unproved"] == 0
