"""Tests how `comity why` finds and explains the decision for a run, asset, or ID on running nodes."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import trio
from rich.console import Console

from api_calls import (
    PURPOSES_WITH_EXECUTION_MODES,
    build_step_request,
    materialize_and_invalidate,
    materialize_output,
    materialize_released_asset,
    publish_automation_credential,
    run_solo_node,
    submit_step,
)
from comity.node.cli.decisions.decision_output import print_reason
from comity.node.cli.decisions.why import describe_permit_usage
from comity.node.cli.decisions.why_asset_states import list_failure_messages
from comity.node.cli.terminal.formatting import format_time
from comity.node.client import (
    CheckRequest,
    CodedReason,
    DiscardRequest,
    NodeClient,
    OutputSpec,
    RefusalRequest,
    StartRequest,
    StepMeasurement,
    VerificationRequest,
)
from comity.node.messages.reason_text import UNAPPROVED_CODE_REMEDY
from comity.protocol.serialization.identifiers import sha256
from command_line import CommandResult, run_comity
from in_process_nodes import InProcessNode, create_coalition, run_connected_nodes
from memory_coalition import NORTH, SOUTH, build_policy_body

pytestmark = pytest.mark.slow_file

DIGEST = sha256(b"measured").hex()
CONTEXT = StepMeasurement("cpython-3.11.7", "linux-x86_64", DIGEST, 3, DIGEST, 1)


@pytest.fixture
async def solo_node(temp_dir):
    async with run_solo_node(temp_dir) as node:
        yield node


async def run_why(
    node: InProcessNode, what: str, *arguments: object, status: int | None = 0
) -> CommandResult:
    return await trio.to_thread.run_sync(
        lambda: run_comity("why", what, *arguments, "--home", node.home.path, status=status)
    )


async def run_why_json(node: InProcessNode, what: str, status: int | None = 0) -> Any:
    return (await run_why(node, what, "--json", status=status)).json


@pytest.mark.quick
async def test_refusal_includes_message_from_policy(temp_dir: Path) -> None:
    message = "Nobody makes lists of patients."
    async with run_solo_node(temp_dir, policy=build_policy_body(sentences={"never": message})) as node:
        refused = await submit_step(node, build_step_request("forbidden/a"))
        output = (await run_why(node, refused.intent)).output
        assert f"because {message} [never] [forbidden_class]" in output


@pytest.mark.quick
async def test_deduplicated_run_shows_intent_of_original_run(solo_node):
    first, second = [
        await submit_step(solo_node, build_step_request("plain/a", run=run)) for run in ("run-1", "run-2")
    ]
    assert second.intent == first.intent
    (entry,) = (await run_why_json(solo_node, "run-2"))["intents"]
    assert (entry["intent"]["intent"], entry["intent"]["run"]) == (first.intent, "run-1")


async def test_asset_shows_decision_for_latest_materialization(solo_node):
    await materialize_released_asset(solo_node)
    explanation = await run_why_json(solo_node, "released")
    assert (explanation["what"], explanation["name"], explanation["generation"]) == (
        "asset",
        f"{NORTH}/released",
        1,
    )
    (entry,) = explanation["intents"]
    assert entry["decision"]["outcome"] == "restrict"
    assert [row["kind"] for row in entry["work"]] == ["start", "actuation"]
    assert entry["work"][1]["record"] == explanation["actuation"]
    text = (await run_why(solo_node, f"{NORTH}/released", "--full")).output
    assert (
        f"latest committed version known to this node is {explanation['actuation'][:16]}, generation 1"
        in text
    )
    assert "decided: restrict at " in text
    assert f"with one vote (quorum 1): {NORTH} restrict" in text
    assert f"committed: {NORTH}/released, {explanation['actuation'][:16]}" in text
    assert f": permitted, and written at {format_time(entry['work'][1]['at'])} by run run-1" in text
    assert "This rule comes from the policy." in text


async def test_asset_shows_only_its_part_of_multi_output_decision(solo_node):
    outputs = [OutputSpec(name, media_type="text/csv") for name in ("plain/a", "forbidden/x")]
    await submit_step(solo_node, build_step_request("many", outputs=outputs))
    refused = (await run_why(solo_node, "forbidden/x")).output
    assert ": refused" in refused
    assert "decided: refuse" in refused
    assert "forbidden_class" in refused
    permitted = (await run_why(solo_node, "plain/a")).output
    assert "decided: execute" in permitted
    assert "forbidden_class" not in permitted


async def test_bridge_refusals_are_shown_until_asset_is_materialized(
    temp_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    retained_count = 5
    monkeypatch.setattr("comity.node.core.core.REFUSALS_MAX", retained_count)

    def build_refusal_request(number: int) -> RefusalRequest:
        return RefusalRequest(
            f"run-{number}", "released", ["released"], f"sentence {number}", ["not_a_table"]
        )

    async with run_solo_node(temp_dir) as node:
        for number in range(retained_count + 3):
            await node.call_api(partial(NodeClient.report_refusal, form=build_refusal_request(number)))
        await run_why_json(node, "run-0", status=1)
        explanation = await run_why_json(node, "released")
        newest = retained_count + 2
        assert [refusal_row["message"] for refusal_row in explanation["refused"]] == [
            f"sentence {newest - n}" for n in range(3)
        ]
        assert "not_a_table" in explanation["codes"]
        text = (await run_why(node, f"run-{newest}")).output
        assert f"  sentence {newest}\n    Who can fix it: " in text
        assert "\n    comity cause not_a_table\n" in text
        await materialize_released_asset(node)
        assert (await run_why_json(node, "released"))["refused"] == []
        copy = RefusalRequest("run-1", "released", ["released"], "no copy", ["copy_not_agreed"])
        await node.call_api(partial(NodeClient.report_refusal, form=copy))
        text = (await run_why(node, "run-1")).output
        assert "A copy was withheld from partners at " in text
        assert "in your code location" not in text
        for code in ("lineage_missing", "input_without_lineage"):
            request = RefusalRequest(f"run-{code}", "report", ["report"], "no record", [code])
            await node.call_api(partial(NodeClient.report_refusal, form=request))
            assert "with `comity adopt`" in " ".join((await run_why(node, request.run)).output.split())


async def test_withheld_column_shows_responsible_rule(temp_dir: Path) -> None:
    names = {"quasi-identifiers": "Nobody is to be recognised."}
    async with run_solo_node(temp_dir, policy=build_policy_body(sentences=names)) as node:
        await materialize_released_asset(node)
        text = (await run_why(node, "released")).output
        assert "; withheld: inst, age, meal_cal\n" in text
        for what in ("released.inst", f"{NORTH}/released.inst"):
            text = (await run_why(node, what)).output
            assert text.startswith(
                f"The column inst of {NORTH}/released was withheld: Nobody is to be recognised. [quasi-identifiers]\n"
            )
        assert "released was kept" in (await run_why(node, "released.time")).output
        assert (
            "has no column named other: neither the asset definition"
            in (await run_why(node, "released.other")).output
        )
        assert "the permit does not forbid it." in (await run_why(node, "patients.inst")).output
        # Nothing is known of the asset before the dot, so the dot belongs to the name of the asset.
        assert (await run_why_json(node, "plain/a.inst"))["column"] == ""


async def test_run_lists_intent_of_each_step(solo_node):
    await materialize_released_asset(solo_node)
    await submit_step(solo_node, build_step_request("patients", run="another-run", purpose="survival_study"))
    expected_runs = {"run-1": ("run-1", {"released", "patients"}), "another": ("another-run", {"patients"})}
    for query, (run, steps) in expected_runs.items():
        explanation = await run_why_json(solo_node, query)
        assert (explanation["what"], explanation["name"]) == ("run", run)
        assert {entry["intent"]["step"] for entry in explanation["intents"]} == steps
    assert "Run run-1: this node knows of 2 intents." in (await run_why(solo_node, "run-1", "--full")).output


async def test_any_decision_record_id_resolves_to_intent_without_side_effects(solo_node):
    await materialize_released_asset(solo_node)
    before = await solo_node.call_api(lambda client: client.list_intents(), "reader")
    explanation = await run_why_json(solo_node, "released")
    (entry,) = explanation["intents"]
    intent = entry["intent"]["intent"]
    record_ids = {
        "intent": intent,
        "permit": entry["decision"]["decision"],
        "ask": entry["decision"]["ask"],
        "vote": entry["decision"]["votes"][0]["vote"],
        "start": entry["work"][0]["record"],
        "actuation": entry["work"][1]["record"],
    }
    for kind, record in record_ids.items():
        for text in (record, record[:10]):
            record_explanation = await run_why_json(solo_node, text)
            assert (record_explanation["what"], record_explanation["name"]) == (kind, record)
            assert [entry["intent"]["intent"] for entry in record_explanation["intents"]] == [intent]
    for what in ("released", "run-1"):
        await run_why(solo_node, what)
    assert await solo_node.call_api(lambda client: client.list_intents(), "reader") == before


@pytest.mark.quick
async def test_run_steps_are_listed_in_dependency_order(solo_node):
    """Each reads what the one before has made, within one second."""
    names = [f"plain/{letter}" for letter in "dacb"]
    for name, above in zip(names, [(), *((name,) for name in names)], strict=False):
        await materialize_output(
            solo_node, await submit_step(solo_node, build_step_request(name, *above)), b"made"
        )
    entries = (await run_why_json(solo_node, "run-1"))["intents"]
    assert [entry["intent"]["step"] for entry in entries] == names


async def test_record_without_intent_reports_its_kind(solo_node):
    credential = await publish_automation_credential(solo_node, assets=("plain/**",))
    refused = await run_why(solo_node, credential.id.hex(), status=1)
    assert "is a record of kind credential, and this node has no intent associated with it" in refused.errors
    assert f"comity record show {credential.id.hex()[:16]}" in refused.errors


async def test_unmet_need_is_shown_with_code_and_fix(solo_node):
    response = await submit_step(solo_node, build_step_request("guarded", wait_s=0.0))
    assert response.outcome == "defer"
    explanation = await run_why_json(solo_node, response.intent[:8])
    assert explanation["intents"][0]["intent"]["standing"] == "deferred"
    assert explanation["intents"][0]["decision"] is None
    assert explanation["codes"]["tier"][0]["who"]
    text = (await run_why(solo_node, response.intent)).output
    assert ": deferred (a requirement, such as an approval, has not been met yet)" in text
    assert "missing: a runtime with trust tier 1 or higher [tier]" in text
    assert "run the step through `govern(defs)`" in text
    assert "requested: clinic-north.example/guarded" in text


@pytest.mark.quick
async def test_unrecognized_code_and_packages_get_distinct_advice(temp_dir: Path) -> None:
    other = sha256(b"other").hex()
    async with run_solo_node(temp_dir, publishers=[NORTH]) as node:
        response = await submit_step(node, build_step_request("guarded", context=CONTEXT, wait_s=0.0))
        (row,) = await node.call_api(lambda client: client.list_waiting_intents(), "reader")
        # The step was measured, so `govern(defs)` is no advice.
        assert [need["deed"] for need in row["needs"]] == [UNAPPROVED_CODE_REMEDY]
        text = (await run_why(node, response.intent)).output
        assert "No publisher recognizes this code. Run it in a preview" in text
        assert "govern(defs)" not in text
        for code, installed, message in (
            (DIGEST, other, "this code, but only with a different set of installed packages"),
            (other, DIGEST, "this code and these installed packages, but not in combination"),
        ):
            arguments = ("reference", "publish", "--code", code, "--distributions", installed)
            await trio.to_thread.run_sync(partial(run_comity, *arguments, "--home", node.home.path))
            assert message in (await run_why(node, response.intent)).output


async def test_refusal_shows_each_cause_with_fix(solo_node):
    await publish_automation_credential(solo_node, assets=("other/**",))
    response = await submit_step(solo_node, build_step_request("patients", purpose="survival_study"))
    assert response.outcome == "refuse"
    text = (await run_why(solo_node, "patients")).output
    assert text.startswith(f"{NORTH}/patients was refused: the credential for ")
    assert "decided: refuse" in text
    assert "does not include clinic-north.example/patients in its assets [credential_bound]" in text
    assert "Who can fix it: the credential's issuer" in text
    assert "comity credential issue" in text


@pytest.mark.quick
@pytest.mark.parametrize("still_open", [True, False])
def test_approve_command_is_suggested_only_for_open_intent(*, still_open: bool) -> None:
    note = {"code": "approval_not_counted", "parameters": {"member": SOUTH, "reason": "expired"}}
    out = Console(width=200, color_system=None)
    with out.capture() as capture:
        print_reason(out, "because", note, "", ("cause",), {"intent": "ab" * 32, "open": still_open})
    assert "because approval_not_counted (member" in capture.get()
    assert ("comity approve" in capture.get()) == still_open


async def test_permit_without_result_shows_start_and_expiry_status(solo_node):
    response = await submit_step(solo_node, build_step_request("patients", purpose="survival_study"))
    assert response.outcome == "execute"
    text = (await run_why(solo_node, "patients")).output
    assert "this node has no record of the step starting; the permit is valid until" in text
    (entry,) = (await run_why_json(solo_node, "patients"))["intents"]
    expires = entry["decision"]["expires"]
    assert f": permitted, and must start before {format_time(expires)}" in text
    assert describe_permit_usage(entry, expires) == f"but the permit expired at {format_time(expires)}"
    await solo_node.call_api(lambda client: client.start_output(StartRequest(response.intent, "patients")))
    text = (await run_why(solo_node, "patients", "--full")).output
    assert "started: clinic-north.example/patients, attempt 1" in text
    assert "no record of the step starting" not in text
    assert ": permitted, and started at " in text
    assert "no result has been recorded yet. If the run has finished, fix the error shown in its log" in text
    await materialize_output(solo_node, response, b"a")
    assert "no result" not in (await run_why(solo_node, "patients")).output


@pytest.mark.quick
async def test_failed_step_shows_only_fix_for_its_failure(solo_node):
    await materialize_output(
        solo_node,
        await submit_step(solo_node, build_step_request("patients", purpose="survival_study")),
        b"a",
    )
    response = await submit_step(
        solo_node, build_step_request("released", "patients", purpose="survival_study")
    )
    begin = StartRequest(response.intent, "released")
    started = await solo_node.call_api(partial(NodeClient.start_output, form=begin))
    assert (
        "No action is needed, because Comity filters"
        in (await run_why(solo_node, "released", "--full")).output
    )
    message = "the permit asks for min_group_rows of 'inst', and the table has no such column"
    request = RefusalRequest("run-1", "released", ["released"], message, ["obligation_column_missing"])
    await solo_node.call_api(partial(NodeClient.report_refusal, form=request))
    for what in ("released", "run-1", response.intent):
        text = (await run_why(solo_node, what, "--full")).output
        assert (
            f"The step for {NORTH}/released failed after it was permitted: {message}." in text.splitlines()[0]
        )
        assert f"  {message}\n    Who can fix it: the asset author, or the policy author." in text
        assert "no result was recorded, because the step failed for the reason shown above" in text
        assert "No action is needed" not in text
        assert "rerun the step" not in text
    (entry,) = (await run_why_json(solo_node, response.intent))["intents"]
    assert not list_failure_messages(entry, [])
    why = [CodedReason("check_failed")]
    discard_request = DiscardRequest(response.intent, started.start, "released", DIGEST, 1, "text/csv", why)
    await solo_node.call_api(partial(NodeClient.record_discard, form=discard_request))
    (entry,) = (await run_why_json(solo_node, response.intent))["intents"]
    assert list_failure_messages(entry, [])


@pytest.mark.quick
async def test_step_with_one_of_two_outputs_is_shown_as_partly_written(solo_node):
    outputs = [OutputSpec(name, media_type="text/csv") for name in ("plain/a", "plain/b")]
    response = await submit_step(solo_node, build_step_request("both", outputs=outputs))
    first, second = (replace(response, outputs=[output]) for output in response.outputs)
    await solo_node.call_api(
        lambda client: client.start_output(StartRequest(response.intent, second.outputs[0].asset))
    )
    await materialize_output(solo_node, first, b"a")
    assert ": permitted, and written in part " in (await run_why(solo_node, response.intent)).output
    await materialize_output(solo_node, second, b"b")
    assert ": permitted, and written at 2" in (await run_why(solo_node, response.intent)).output


async def test_missing_quorum_lists_unresponsive_members(
    temp_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("comity.attestation.state_machines.vote_request_records.VOTES_WAIT_S", 1.0)
    async with run_connected_nodes(create_coalition(temp_dir, (NORTH, SOUTH)), NORTH) as nodes:
        node = nodes[NORTH]
        await publish_automation_credential(node)
        response = await submit_step(
            node, build_step_request("patients", purpose="survival_study", wait_s=0.0)
        )
        with trio.fail_after(30):
            while (explanation := await run_why_json(node, response.intent))["intents"][0]["intent"][
                "standing"
            ] == "asking":
                await node.call_api(lambda client: client.get_step(response.intent, 1.0))
        assert explanation["intents"][0]["intent"]["standing"] == "held"
        text = (await run_why(node, response.intent)).output
        assert text.startswith(f"{NORTH}/patients is undecided because too few members have voted")
        assert f"{SOUTH}: silent" in text
        assert "[no_quorum]" in text
        assert "comity node status" in text


async def test_partner_node_explains_another_members_intent(temp_dir: Path) -> None:
    async with run_connected_nodes(create_coalition(temp_dir, (NORTH, SOUTH))) as nodes:
        await publish_automation_credential(nodes[NORTH])
        await materialize_released_asset(nodes[NORTH])
        intent = (await run_why_json(nodes[NORTH], "released"))["intents"][0]["intent"]["intent"]
        explanation = await run_why_json(nodes[SOUTH], intent)
        assert explanation["intents"][0]["intent"]["member"] == NORTH
        assert SOUTH in explanation["intents"][0]["intent"]["votes"]
        run = await run_why_json(nodes[SOUTH], "run-1")
        assert intent in [entry["intent"]["intent"] for entry in run["intents"]]


@pytest.mark.quick
async def test_votes_not_stored_locally_are_counted(temp_dir: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    original_get_explanation = NodeClient.get_explanation

    def get_explanation_with_missing_votes(client: NodeClient, name: str, column: str) -> Any:
        explanation = original_get_explanation(client, name, column)
        explanation["intents"][0]["decision"]["votes_missing"] = [DIGEST, DIGEST]
        return explanation

    async with run_solo_node(temp_dir) as node:
        response = await submit_step(node, build_step_request("plain/a"))
        monkeypatch.setattr(NodeClient, "get_explanation", get_explanation_with_missing_votes)
        text = (await run_why(node, response.intent)).output
        assert f"with 3 votes (quorum 1): {NORTH} execute, 2 not stored on this node" in text


async def test_asset_with_multiple_partitions_requires_partition_key(solo_node):
    for key in ("2026-01-01", "2026-01-02"):
        request = build_step_request(
            "plain/day", outputs=[OutputSpec("plain/day", key)], run=f"run-{key}", context=CONTEXT
        )
        response = await submit_step(solo_node, request)
        assert response.outcome == "execute"
        await make_partition(solo_node, response.intent, key)
    ambiguous_result = await run_why(solo_node, "plain/day", status=1)
    assert "has 2 partitions on this node" in ambiguous_result.errors
    assert "plain/day@2026-01-01" in ambiguous_result.errors
    partition_explanation = await run_why_json(solo_node, "plain/day@2026-01-02")
    assert (partition_explanation["partition"], len(partition_explanation["intents"])) == ("2026-01-02", 1)
    empty_explanation = await run_why_json(solo_node, "plain/day@2026-01-03")
    assert (empty_explanation["actuation"], empty_explanation["intents"]) == ("", [])


async def make_partition(node: InProcessNode, intent: str, key: str) -> None:
    from comity.node.client import MaterializationRequest

    started = await node.call_api(lambda client: client.start_output(StartRequest(intent, "plain/day", key)))
    request = MaterializationRequest(
        intent, started.start, "plain/day", sha256(key.encode()).hex(), 3, "text/csv", key
    )
    await node.call_api(lambda client: client.record_materialization(request))


@pytest.mark.quick
async def test_asset_without_intents_suggests_intent_explain(solo_node):
    text = (await run_why(solo_node, "released")).output
    assert "is governed, but this node has no record of any request" in text
    assert "comity intent explain --asset released\n" in text
    partition_output = (await run_why(solo_node, "released@2026-01-31")).output
    assert "comity intent explain --asset released@2026-01-31\n" in partition_output


@pytest.mark.quick
async def test_unknown_name_suggests_similar_names(solo_node):
    await materialize_output(
        solo_node,
        await submit_step(solo_node, build_step_request("patients", purpose="survival_study")),
        b"patients",
    )
    refused = await run_why(solo_node, "patinets", status=1)
    assert "no run, asset, or ID named 'patinets'" in refused.errors
    assert "If it is an asset, it is ungoverned" in refused.errors.splitlines()[0]
    assert "Similar names: patients" in refused.errors
    assert (await run_why_json(solo_node, "patinets", status=1))["error"]["code"] == "not_found"
    # Rules that speak of every name do not make an asset of a run.
    unknown_run_result = await run_why(solo_node, "4c9d02c4-0f5e-4b0a-9c3e-0d7f1c3f2a11", status=1)
    assert "no intents for run 4c9d02c4-0f5e-4b0a-9c3e-0d7f1c3f2a11" in unknown_run_result.errors
    assert "refused before it could submit an intent" in " ".join(unknown_run_result.errors.split())
    # Not an asset, although rules speak of every name.
    unknown_id_result = await run_why(solo_node, "0f" * 32, status=1)
    assert "This node has no record with the ID 0f0f" in " ".join(unknown_id_result.errors.split())
    # Typed in an encoding of old: no text.
    assert (await run_why_json(solo_node, "Pati\udcebnten", status=1))["error"]["code"] == "not_found"
    long_name_result = await run_why(solo_node, "x" * 2_000, status=2)
    assert "must be between 1 and 1024 bytes long" in long_name_result.errors


async def test_invalidated_version_is_reported_with_fix(temp_dir: Path) -> None:
    async with run_solo_node(
        temp_dir, policy=build_policy_body(purposes=PURPOSES_WITH_EXECUTION_MODES)
    ) as node:
        first, _ = await materialize_and_invalidate(node)
        explanation = await run_why_json(node, "plain/a")
        assert (
            explanation["generation"],
            explanation["wrong"]["generation"],
            explanation["wrong"]["state"],
        ) == (
            1,
            2,
            "rolled_back",
        )
        text = (await run_why(node, "plain/a", "--full")).output
        assert "generation 1." in text
        assert (
            f"The most recently written version (generation 2) was invalidated: {NORTH} rolled it back;"
            " generation 1 is used instead" in text
        )
        assert (
            f"because {NORTH} reported that it failed verification (row_count_wrong) [verification_failed]"
            in text
        )
        assert text.count("Fix the error and rerun the step") == 1
        assert f"comity verification list {explanation['wrong']['actuation'][:16]}" in text
        assert f"rolled back: {NORTH}/plain/a, {explanation['wrong']['actuation'][:16]}" in text
        text = (await run_why(node, explanation["wrong"]["actuation"])).output
        assert "Fix the error and rerun the step" in text
        text = (await run_why(node, first.intent, "--full")).output
        assert "execution mode staged: it is the lowest-impact execution mode that would be permitted" in text
        assert "dry_run: would be refused: the credential for" in text


@pytest.mark.quick
async def test_tainted_version_messages_match_lineage_output(solo_node):
    """What it was made from was found wrong; and the credential under which it was made was taken back."""
    await materialize_output(solo_node, await submit_step(solo_node, build_step_request("plain/a")), b"a")
    response = await submit_step(solo_node, build_step_request("plain/b", "plain/a", run="run-2"))
    await materialize_output(solo_node, response, b"b")
    assert "tainted" not in (await run_why(solo_node, "plain/b")).output
    failed = VerificationRequest("plain/a", "failed", checks=[CodedReason("row_count_wrong")])
    await solo_node.call_api(lambda client: client.publish_verification(failed), "operator")
    credential = (await run_why_json(solo_node, "plain/b"))["intents"][0]["intent"]["body"]["credential"]
    revoke = partial(run_comity, "credential", "revoke", credential, "--home", solo_node.home.path)
    await trio.to_thread.run_sync(revoke)
    with trio.fail_after(30):
        while len((await run_why_json(solo_node, "plain/b"))["marks"]) < 2:
            pass
    show = partial(run_comity, "lineage", "show", "plain/b", "--home", solo_node.home.path)
    output = (await trio.to_thread.run_sync(show)).output.split(f"{NORTH}/plain/a ")[0]
    marks = {line.strip() for line in output.splitlines() if "tainted: " in line}
    assert len(marks) == 2
    for what in ("plain/b", "run-2", response.intent):
        lines = [line.strip() for line in (await run_why(solo_node, what)).output.splitlines()]
        assert [lines.count(mark) for mark in marks] == [1, 1]


async def test_refusal_identifies_input_and_failed_check(solo_node):
    await materialize_output(solo_node, await submit_step(solo_node, build_step_request("plain/a")), b"a")
    materialization = (await run_why_json(solo_node, "plain/a"))["actuation"]
    failed = CheckRequest("plain/a", materialization, "row_count", passed=False)
    assert (await solo_node.call_api(lambda client: client.record_check(failed))).counts
    refused = await submit_step(solo_node, build_step_request("plain/b", "plain/a", run="run-2"))
    (cause,) = refused.causes
    assert cause.parameters == {
        "member": NORTH, "asset": f"{NORTH}/plain/a", "generation": 1, "check": "row_count",
    }  # fmt: skip
    text = (await run_why(solo_node, "run-2")).output
    assert f"reported a failed check ({NORTH}/plain/a, generation 1, check row_count)" in text
    assert f"comity lineage show {NORTH}/plain/a\n" in text
    assert "ASSET" not in text
    listed = await trio.to_thread.run_sync(
        lambda: run_comity("verification", "list", "plain/a", "--home", solo_node.home.path)
    )
    assert "asset_check row_count" in listed.output


@pytest.mark.quick
async def test_unlisted_asset_shows_class_inherited_from_input(solo_node):
    await materialize_released_asset(solo_node)
    await submit_step(solo_node, build_step_request("copied", "released"))
    text = (await run_why(solo_node, "copied")).output
    assert (
        f"No policy lists this asset. It inherits the class released from its input {NORTH}/released." in text
    )
    assert "is not governed" not in text
