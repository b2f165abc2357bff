"""Tests that a report has a row for each decision and approver response, and lists later findings about them."""

from __future__ import annotations

import json
import time
from dataclasses import replace
from pathlib import Path

import pytest

from api_calls import (
    build_step_request,
    create_approver,
    materialize_output,
    publish_automation_credential,
    run_solo_node,
    submit_step,
)
from audit_scenario import (
    poll_until,
    read_decision_rows,
    request_revote,
    run_audit_scenario,
    run_cli,
    tamper_and_resign_report,
)
from comity.node.audit import report_context, row_writing, statement
from comity.node.audit.legacy import rows_v1
from comity.node.audit.log_writing import LogWriter
from comity.node.audit.rows import ReportRow, describe_row
from comity.node.audit.rows_from_records import RowSource
from comity.node.client import OutputSpec, VerificationRequest
from comity.protocol.bodies.governance import AssetRule, ColumnClass
from comity.protocol.serialization.toml_values import format_utc_timestamp
from command_line import run_comity
from in_process_nodes import create_coalition, run_connected_nodes
from memory_coalition import NORTH, RULES, build_policy_body
from node_barrier import UNTIL_SETTLED_S
from study_coalitions import (
    NOTHING_PERSONAL,
    PATIENTS,
    STUDY_POLICY,
    create_clinic_and_institute,
    run_study_harness,
    wait_until_truthy,
)

pytestmark = pytest.mark.slow_file

NAMES = """
@id("names") @mode("restrict") @reason("not_approved")
forbid(principal, action == Action::"include", resource is Column) when { resource.column_class == "personal" }
unless { context.approvals.contains("data-protection-officer") };
"""
POLICY = build_policy_body(
    RULES + NAMES,
    assets=(
        AssetRule("*/plain/a", "plain", (ColumnClass("name", "personal"), ColumnClass("days", "plain"))),
    ),
)


async def run_audit(node, folder: Path, *arguments: object) -> list[dict]:
    """The rows of a new report, which a stranger derives, too."""
    await run_cli(node, "audit", *arguments, "--out", folder)
    checked = run_comity("verify", folder, "--json").json
    assert (checked["rows_unproved"], checked["reworded"], checked["left_out"]) == (0, [], [])
    return read_decision_rows(folder)


def list_later_findings(row: dict) -> list[str]:
    return [" ".join(finding.split()[1:3]) for finding in row["found_since"]]


async def test_each_decision_and_approval_has_row_and_omissions_are_detected(
    temp_dir: Path, node_services: list, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with run_connected_nodes(create_coalition(temp_dir, (NORTH,), policy=POLICY)) as nodes:
        node = nodes[NORTH]
        key = temp_dir / "anna.pem"
        credential = await publish_automation_credential(node, subject="automation/dagster")
        officer = ("--key", key, "--credential", await create_approver(node, key, "data-protection-officer"))
        outputs = [OutputSpec("plain/a", columns=["name", "days"])]
        request = build_step_request("plain/a", outputs=outputs, purpose="care", orchestrator="comity-exec")
        intent = (await submit_step(node, request)).intent
        await run_cli(node, "approve", intent, *officer, "--yes", "--decline", "no legal basis", status=None)
        await run_cli(node, "approve", intent, *officer, "--yes")
        await request_revote(node, node_services[0], intent)
        await materialize_output(node, await submit_step(node, request), b"with names")
        await run_cli(node, "approve", intent, *officer, "--withdraw")
        await request_revote(node, node_services[0], intent)
        await run_cli(node, "credential", "revoke", credential.id.hex())
        await request_revote(node, node_services[0], intent)

        rows = await run_audit(node, temp_dir / "all", "--names")
        decided = [row for row in rows if row["decision"]]
        assert [(row["outcome"], row["columns_withheld"], len(row["versions"])) for row in decided] == [
            ("restrict", ["name"], 0),
            ("execute", [], 1),
            ("restrict", ["name"], 0),
            ("refuse", [], 0),
        ]
        assert [row["status"] for row in decided] == ["discarded", "written", "discarded", "blocked"]
        assert [len(row["approved_by"]) for row in decided] == [0, 1, 0, 0]
        declined, approved = (row for row in rows if row["answer"])
        assert (declined["outcome"], approved["outcome"]) == ("declined", "approved")
        assert all("no legal basis" in row["text"] for row in (declined, decided[1]))
        assert list_later_findings(approved) == ["revoked observation"]
        assert sorted(list_later_findings(decided[1])) == ["revoked credential", "revoked observation"]
        assert decided[1]["text"].startswith(f"A step run by comity exec at {NORTH} requested")
        assert "partner" not in (temp_dir / "all/report.html").read_text().lower()
        for outcome, count in (("execute", 1), ("refuse", 1), ("approved", 1)):
            assert len(await run_audit(node, temp_dir / outcome, "--outcome", outcome)) == count

    # The node leaves out a row whose records are in the bundle.
    line = next(
        e for e in (temp_dir / "all/decisions.jsonl").read_text().splitlines(True) if '"execute"' in e
    )
    hidden_row_report = tamper_and_resign_report(temp_dir / "all", node, "decisions.jsonl", line, "")
    assert "is missing the `execute` row" in run_comity("verify", hidden_row_report, status=1).errors
    relabeled_report = tamper_and_resign_report(
        temp_dir / "all", node, "statement.json", f'"v": {statement.CURRENT_FORMAT}', '"v": 1'
    )
    assert "the fields that format 1 requires" in run_comity("verify", relabeled_report, status=1).errors
    # The node writes the form of an earlier release.
    with monkeypatch.context() as patch:
        patch.setattr(RowSource, "derive_rows", rows_v1.derive_v1_rows)
        patch.setattr(statement, "CURRENT_FORMAT", 1)
        patch.setattr(LogWriter, "write", lambda *_, **__: None)
        await run_cli(node, "audit", "--out", temp_dir / "first")
    checked = run_comity("verify", temp_dir / "first", "--json").json
    assert (checked["rows"], checked["form"], checked["notes"]) == (1, 1, [rows_v1.LEGACY_FORMAT_NOTE])
    # That form keeps a decline by chance, if the approval is of the same second.
    assert len(checked["left_out"]) in (4, 5)
    assert "The request was refused" in run_comity("verify", temp_dir / "first").output


async def test_findings_after_period_are_reported_only_from_authorized_authors(temp_dir: Path) -> None:
    async with run_audit_scenario(temp_dir, with_activity=False) as m:
        north = m.north
        key = temp_dir / "anna.pem"
        officer = ("--key", key, "--credential", await create_approver(north, key, "data-protection-officer"))
        for name in ("patients", "plain/b", "plain/c"):
            await materialize_output(north, await m.submit_named_step(name, name), name.encode())
        waiting_step = await m.submit_named_step("pooled", "pooled", "patients", wait_s=UNTIL_SETTLED_S)
        await run_cli(north, "approve", waiting_step.intent, *officer, "--yes")
        await materialize_output(north, await m.submit_named_step("pooled", "pooled", "patients"), b"pooled")
        await submit_step(m.south, build_step_request("plain/own", purpose="care"))
        last = int(time.time())

        async def is_later() -> bool:
            return time.time() >= last + 1

        await poll_until(is_later)
        await run_cli(north, "key", "stolen", "person/anna", "--since", format_utc_timestamp(last - 60))
        await run_cli(
            north, "verification", "publish", "patients", "--failed", "--check", "wrong", status=None
        )
        # A member that neither made nor owns a version has no say.
        await run_cli(
            m.south, "verification", "publish", f"{NORTH}/plain/b", "--failed", "--check", "x", status=None
        )

        async def is_known() -> bool:
            marked_listing, doubted_listing = [
                (await run_cli(north, "verification", "list", e, "--json")).json
                for e in ("pooled", "plain/b")
            ]
            return bool(marked_listing["said"] and doubted_listing["said"])

        await poll_until(is_known)
        listed = await run_audit(north, temp_dir / "report", "--until", format_utc_timestamp(last))
    rows = {(row["asset"].partition("/")[2], row["outcome"]): row for row in listed}
    assert sorted(list_later_findings(rows["patients", "execute"])) == [
        "failed actuation",
        "quarantined actuation",
    ]
    assert {"revoked credential", "failed actuation", "marked actuation"} <= {
        *list_later_findings(rows["pooled", "execute"])
    }
    assert f"stolen_since={format_utc_timestamp(last - 60)}" in rows["pooled", "approved"]["found_since"][0]
    assert rows["plain/b", "execute"]["found_since"] == rows["plain/c", "execute"]["found_since"] == []
    assert (rows["plain/own", "voted"]["rows_made"], rows["plain/c", "execute"]["rows_made"]) == (None, 1)
    text = (temp_dir / "report/report.html").read_text()
    assert "Its key is considered compromised as of" in text
    assert "anna" not in text + json.dumps(listed)
    tampered_report = tamper_and_resign_report(
        temp_dir / "report", north, row_writing.JSONL_FILE, "stolen_since=", "known_since="
    )
    assert "found_since" in run_comity("verify", tampered_report, status=1).errors


async def test_revoted_request_appears_in_report_for_period_of_revote(
    temp_dir: Path, node_services: list, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with run_solo_node(temp_dir) as node:
        key = temp_dir / "anna.pem"
        officer = ("--key", key, "--credential", await create_approver(node, key, "data-protection-officer"))
        request = build_step_request("pooled", purpose="care", wait_s=UNTIL_SETTLED_S)
        intent = (await submit_step(node, request)).intent
        await run_cli(node, "approve", intent, *officer, "--yes")
        assert (await submit_step(node, replace(request, wait_s=10))).outcome == "execute"
        await run_cli(node, "approve", intent, *officer, "--withdraw")
        await request_revote(node, node_services[0], intent)
        # Votes state the time of their ask, which may be ahead.
        later = report_context.now() + 60
        monkeypatch.setattr(report_context, "now", lambda: later)
        rows = await run_audit(node, temp_dir / "all")
        assert [row["outcome"] for row in rows] == ["approved", "execute", "defer"]
        assert rows == await run_audit(node, temp_dir / "then", "--since", rows[-1]["at"])


async def test_approval_under_dropped_organization_key_is_shown_as_invalid(temp_dir: Path) -> None:
    async with run_connected_nodes(create_coalition(temp_dir, (NORTH,), policy=POLICY)) as nodes:
        node = nodes[NORTH]
        key = temp_dir / "anna.pem"
        spare_key = temp_dir / "spare.pem"
        await publish_automation_credential(node, subject="automation/dagster")
        credential = await create_approver(node, key, "data-protection-officer")
        run_comity("key", "new", spare_key)
        old = node.home.path / "keys/organization.pub.json"
        for epoch, change in enumerate((("--add", spare_key), ("--add", spare_key, "--drop", old)), 1):
            if epoch == 2:
                await run_cli(node, "key", "renew", "--organization-key", spare_key)
                outputs = [OutputSpec("plain/a", columns=["name", "days"])]
                intent = (
                    await submit_step(node, build_step_request("plain/a", outputs=outputs, purpose="care"))
                ).intent
            await run_cli(node, "coalition", "rekey", *change, "--out", temp_dir / f"{epoch}.toml")
            await run_cli(node, "coalition", "join", temp_dir / f"{epoch}.toml")
            await node.wait_for_status(lambda status, epoch=epoch: status["epoch"] == epoch)
        await run_cli(node, "approve", intent, "--key", key, "--credential", credential, "--yes", status=None)
        await run_cli(node, "key", "renew", "--organization-key", spare_key, "--re-sign", "all")
        (answered_row,) = (row for row in await run_audit(node, temp_dir / "report") if row["answer"])
        assert "is invalid as of epoch 2" in answered_row["text"]
        delegate_options = (
            "--subject",
            "agent/a1",
            "--kind",
            "agent",
            "--public",
            spare_key.with_suffix(".pub.json"),
        )
        parent_options = (
            "--class",
            "data-protection-officer",
            "--under",
            credential,
            "--key",
            key,
            "--allow-personal",
        )
        assert (
            "no longer valid"
            in (
                await run_cli(node, "credential", "issue", *delegate_options, *parent_options, status=2)
            ).errors
        )


def test_narrowed_permit_has_one_row_and_findings_apply_across_epochs() -> None:
    with run_study_harness() as harness:
        north, institute = create_clinic_and_institute(
            harness, NOTHING_PERSONAL.replace("};", '&& context.purpose == "study" };')
        )
        north.materialize("secret_patients", columns=PATIENTS, purpose="care")
        north.materialize("released", "secret_patients", columns=("age", "sex"))
        harness.change_policy("study", [north, institute], STUDY_POLICY, NOTHING_PERSONAL)
        study = ("--coalition", "study")

        def read_report_row(coalition: str, name: str) -> dict:
            folder = harness.directory / name
            north.comity("audit", "--asset", "released", "--coalition", coalition, "--out", folder)
            assert run_comity("verify", folder, "--json").json["rows_unproved"] == 0
            (row,) = read_decision_rows(folder)
            assert (row["outcome"], row["columns_withheld"], len(row["versions"])) == ("restrict", ["age"], 1)
            return row

        assert read_report_row("home", "at-home")["found_since"] == []
        (certificate,) = (
            e for e in north.list_records("study", "node_certificate") if e.header.member == institute.name
        )
        institute.comity("credential", "revoke", certificate.id.hex(), "--reason", "key_stolen", *study)
        wait_until_truthy(lambda: north.list_records("study", "revocation"))
        response = north.reader("study").publish_verification(VerificationRequest("released", "failed"))
        assert {"revoked node_certificate", "failed actuation"} <= {
            *list_later_findings(read_report_row("study", "failed"))
        }
        north.comity("verification", "withdraw", response.verification, *study)
        assert "failed actuation" not in list_later_findings(read_report_row("study", "withdrawn"))


@pytest.mark.quick
def test_request_without_votes_is_not_described_as_deferred():
    facts = {
        "at": "",
        "outcome": "defer",
        "asset": "clinic.example/table",
        "member": "clinic.example",
        "record": "",
    }
    assert "has no votes" in describe_row(ReportRow(**facts))
    assert "was deferred" in describe_row(ReportRow(**facts, votes=("clinic.example: defer",)))
