"""Tests the doctor's findings about inspections and about records that may no longer describe the stored data."""

from __future__ import annotations

import pytest
import trio

from api_calls import build_step_request, materialize_output, run_solo_node, submit_step
from comity.node.client.adoption_schemas import InspectionResult
from comity.node.client.stored_data_client import StoredDataClient
from comity.node.clock import SystemClock
from comity.node.maintenance.doctor import run_doctor
from command_line import run_comity


@pytest.mark.slow
async def test_doctor_warns_about_failed_inspections_and_gaps_but_not_about_missing_inspections(temp_dir):
    async def list_warnings():
        findings = await trio.to_thread.run_sync(run_doctor, node.home, SystemClock(), {})
        relevant_findings = [
            finding for finding in findings if finding.check in ("inspection", "stored_data")
        ]
        assert {finding.check for finding in relevant_findings} == {"inspection", "stored_data"}
        return [(finding.check, finding.command) for finding in relevant_findings if finding.verdict != "ok"]

    async def set_audit_mode(action):
        await trio.to_thread.run_sync(run_comity, "audit-mode", action, "plain/a", "--home", node.home.path)

    async with run_solo_node(temp_dir) as node:
        await materialize_output(node, await submit_step(node, build_step_request("plain/a")), b"a")
        await set_audit_mode("start")
        assert await list_warnings() == []
        await set_audit_mode("end")
        result = InspectionResult("plain/b", "violates")
        await node.call_api(lambda client: StoredDataClient(client).report_inspections([result]))
        assert await list_warnings() == [
            ("inspection", "comity inspect plain/b"),
            ("stored_data", "comity why plain/a"),
        ]
