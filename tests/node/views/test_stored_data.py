"""Tests that every view of an asset warns when its stored data may differ from its record or from the policy."""

from __future__ import annotations

import pytest
import trio

from api_calls import build_step_request, materialize_output, run_solo_node, submit_step
from comity.node.client import InputSpec, NodeError, OutputSpec, StartRequest
from comity.node.client.adoption_schemas import InspectionResult
from comity.node.client.export_schemas import ReturnedColumns
from comity.node.client.stored_data_client import StoredDataClient
from comity.node.derived_state import inspections
from comity.node.intents.execution import inspection_results
from comity.protocol.bodies.governance import AssetRule, Export, Purpose
from command_line import run_comity
from memory_coalition import build_policy_body
from metrics_scraper import scrape_metrics

RULES = """
@id("base") permit(principal, action == Action::"materialize", resource is Asset);
@id("base-columns") permit(principal, action == Action::"include", resource is Column);
"""
ASSETS = (
    AssetRule("*/out", "outgoing", export=Export(False, ("days",), withheld=("name",))),
    AssetRule("*/gone", "internal/retired", export=Export(False, ())),
    AssetRule("*/**", "internal"),
)
ADOPTION = {"orchestrator": "comity", "step": "adopt"}


@pytest.fixture
async def node(temp_dir, monkeypatch):
    monkeypatch.setattr("comity.node.telemetry.metrics_at_scrape.SCRAPE_CACHE_S", 0)
    policy = build_policy_body(RULES, assets=ASSETS, purposes=(Purpose("care"),), critical=("closed",))
    async with run_solo_node(temp_dir, policy=policy) as started_node:
        yield started_node


async def run(node, *arguments):
    return await trio.to_thread.run_sync(lambda: run_comity(*arguments, "--home", node.home.path))


async def explain(node, name):
    return await node.call_api(lambda client: client.get_explanation(name), "reader")


async def submit(node, asset, run_id, partition="", **changes):
    outputs = [OutputSpec(asset, partition=partition, columns=["days"])]
    return await submit_step(
        node, build_step_request(asset, run=run_id, purpose="care", outputs=outputs, **changes)
    )


async def write(node, asset, run_id, **changes):
    await materialize_output(node, await submit(node, asset, run_id, **changes), run_id.encode())
    return (await explain(node, asset))["actuation"]


async def report(node, *results):
    assert await node.call_api(lambda client: StoredDataClient(client).report_inspections(results)) == []


async def collect_warning_codes(node):
    """Return the codes of the warnings about the export, after checking that `why` and the export list agree."""
    (export,) = (await node.call_api(lambda client: client.list_exports(), "reader")).exports
    codes = [warning["code"] for warning in export.warnings]
    assert [warning["code"] for warning in (await explain(node, "out"))["warnings"]] == codes
    return codes


async def list_problem_commands(node):
    status = await node.call_api(lambda client: client.get_stored_data_status(), "reader")
    return [problem["command"] for problem in status["problems"]]


async def find_upload_refusal(node, run_id):
    """Start a step that may upload the export, and return the error with which the node refuses it, if any."""
    response = await submit(node, "upload", run_id, inputs=[InputSpec("out")])
    request = StartRequest(response.intent, response.outputs[0].asset, may_send=True)
    try:
        await node.call_api(lambda client: client.start_output(request))
    except NodeError as error:
        return error.code
    return None


async def count_by_status(node):
    samples = await scrape_metrics(node.home)
    return {
        labels[0][1]: n for (name, labels), n in samples.items() if name == "comity_inspected_assets" and n
    }


async def test_adopted_export_has_a_warning_until_it_passes_an_inspection(node):
    version = await write(node, "out", "run-1", **ADOPTION)
    await write(node, "internal", "run-1", **ADOPTION)
    assert await collect_warning_codes(node) == ["not_inspected"]
    assert await list_problem_commands(node) == ["comity inspect out"]
    assert await find_upload_refusal(node, "run-2") == "input_without_lineage"
    await report(node, InspectionResult("out", "unreadable", actuation=version))
    assert await find_upload_refusal(node, "run-2a") == "input_without_lineage"

    await report(node, InspectionResult("out", "violates", "", version, "120 names", columns=["name"]))
    assert await collect_warning_codes(node) == ["inspection_failed"]
    assert (await explain(node, "out"))["gaps"] == []
    assert await find_upload_refusal(node, "run-3") == "input_without_lineage"
    assert await count_by_status(node) == {"violates": 1}
    assert "Warning" in (await run(node, "why", "out.name", "--json")).json["answer"]

    await report(node, InspectionResult("out", "matches", actuation=version))
    assert await collect_warning_codes(node) == await list_problem_commands(node) == []
    assert await find_upload_refusal(node, "run-4") is None
    assert "Inspected less than a minute ago: matches its record." in (await run(node, "why", "out")).output


async def test_audit_mode_predicts_the_refused_upload_of_an_uninspected_export(node):
    await write(node, "out", "run-1", **ADOPTION)
    await run(node, "audit-mode", "start", "upload")
    assert (await submit(node, "upload", "run-2", inputs=[InputSpec("out")])).in_audit_mode
    rows = (await run(node, "audit-mode", "report", "--json")).json["observations"]
    assert [row["code"] for row in rows if row["outcome"] == "refuse"] == ["input_without_lineage"]


async def test_failure_to_read_does_not_clear_a_violation(node):
    version = await write(node, "out", "run-1")
    for status in ("violates", "unreadable"):
        await report(node, InspectionResult("out", status, actuation=version))
    assert await count_by_status(node) == {"violates": 1}
    await report(node, InspectionResult("out", "matches", actuation=version))
    assert await count_by_status(node) == {"matches": 1}


async def test_result_stops_applying_when_the_partition_gets_a_newer_version(node):
    await node.call_api(
        lambda client: client.report_returned_columns(ReturnedColumns("out", ["days", "name"]))
    )
    assert await collect_warning_codes(node) == ["no_record"]
    await report(node, InspectionResult("out", "violates", columns=["name"]))
    assert await collect_warning_codes(node) == ["inspection_failed", "no_record"]
    assert (await explain(node, "out"))["inspection"]["columns"] == ["name"]
    await report(node, InspectionResult("out", "changed", actuation=await write(node, "out", "run-1")))
    assert await count_by_status(node) == {"changed": 1}
    await write(node, "out", "run-2")
    assert await collect_warning_codes(node) == []
    assert await count_by_status(node) == {}


async def test_gap_is_shown_everywhere_and_no_result_closes_it(node, tmp_path):
    version = await write(node, "out", "run-1")
    for action in ("start", "end"):
        await run(node, "audit-mode", action, "out")
    await report(node, InspectionResult("out", "matches", actuation=version))
    assert await collect_warning_codes(node) == ["gap"]
    assert await list_problem_commands(node) == ["comity why out"]
    explanation = await explain(node, "out")
    (gap,) = explanation["gaps"]
    assert (gap["kind"], gap["is_blocking"], explanation["may_be_overwritten"]) == ("audit_mode", True, True)
    for command in (("why", "out"), ("why", "run-1"), ("lineage", "show", "out")):
        assert (await run(node, *command)).output.count(gap["message"]) == 1
    export_result = await run(node, "lineage", "export", "out", "--out", tmp_path / "bundle", "--json")
    assert gap["message"] in export_result.errors

    await write(node, "out", "run-2")
    step = await submit(node, "out", "run-3")
    await node.call_api(lambda client: client.start_output(StartRequest(step.intent, "out")))
    assert [gap["kind"] for gap in (await explain(node, "out"))["gaps"]] == ["unfinished_start"]
    assert await collect_warning_codes(node) == await list_problem_commands(node) == []


async def test_results_without_a_record_are_bounded_escaped_and_expire(node, monkeypatch):
    monkeypatch.setattr(inspection_results, "UNRECORDED_RESULTS_MAX", 3)
    hostile_text = "\x1b[2J\nok" + "x" * 100_000
    await report(
        node,
        InspectionResult(
            "a", "violates", "bad", "", hostile_text, [hostile_text] * 30, [hostile_text[:9]] * 999
        ),
    )
    await report(node, InspectionResult("gone", "changed"))
    await report(node, *(InspectionResult("a", "columns_match", str(day)) for day in range(5)))
    explanation = await explain(node, "a")
    assert explanation["asset_inspection"]["partitions"] == {"violates": 1, "columns_match": 1}
    result = explanation["inspection"]
    assert (result["partition"], len(result["reason"]), len(result["columns"])) == ("bad", 1_000, 21)
    assert all(text.isprintable() for text in (result["reason"], *result["unchecked"], *result["columns"]))
    assert await count_by_status(node) == {"violates": 1}
    monkeypatch.setattr(inspections, "UNRECORDED_RESULT_LIFETIME_S", -1)
    assert (await explain(node, "a"))["inspection"] is None
    assert await count_by_status(node) == {}
