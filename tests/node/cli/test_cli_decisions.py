"""Tests decision commands against running nodes: explanations, approvals, short IDs, partitions, and typos."""

from __future__ import annotations

import json
import os
import re
import shlex
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import msgspec
import pytest

from api_calls import (
    build_step_request,
    materialize_output,
    materialize_released_asset,
    publish_automation_credential,
    run_solo_node,
    submit_step,
)
from audit_scenario import CONTEXT, run_cli
from comity.node.cli.decisions.intent_output import format_permitted_columns, get_vote_cause_label
from comity.node.client import (
    InputSpec,
    MaterializationRequest,
    OutputSpec,
    StartRequest,
    StepRequest,
    StepResponse,
)
from comity.protocol.bodies.governance import AuthorityClass, Purpose
from comity.protocol.serialization.envelope import decode_record
from comity.protocol.serialization.identifiers import sha256
from command_line import run_comity
from in_process_nodes import InProcessNode, create_coalition, run_connected_nodes
from memory_coalition import INSTITUTE, NORTH, SOUTH, build_policy_body, build_taxonomy_body
from node_barrier import UNTIL_SETTLED_S

pytestmark = pytest.mark.slow_file

AUTOMATION = ("credential", "issue", "--subject", "node/n2", "--kind", "automation", "--node-key")


async def run_json(node: InProcessNode, *arguments: object, status: int | None = 0) -> Any:
    return (await run_cli(node, *arguments, "--json", status=status)).json


def build_study_request(output: str, *inputs: str, **changes: Any) -> StepRequest:
    return build_step_request(output, *inputs, context=CONTEXT, purpose="survival_study", **changes)


@pytest.fixture
async def solo_node(temp_dir: Path) -> AsyncGenerator[InProcessNode]:
    async with run_solo_node(temp_dir) as solo_node:
        yield solo_node


@asynccontextmanager
async def run_two_nodes(directory: Path) -> AsyncGenerator[tuple[InProcessNode, InProcessNode]]:
    async with run_connected_nodes(create_coalition(directory, (NORTH, SOUTH))) as nodes:
        await publish_automation_credential(nodes[NORTH])
        yield nodes[NORTH], nodes[SOUTH]


async def submit_deferred(
    requester: InProcessNode, partner: InProcessNode, request: StepRequest
) -> StepResponse:
    """Submit a step, and check that it is deferred and that the partner has voted."""
    response = await submit_step(requester, request)
    assert response.outcome == "defer"
    await assert_printed(partner, "seen, voted defer", "intent", "list")
    return response


async def assert_printed(node: InProcessNode, text: str, *arguments: object) -> None:
    """Run a command, and check that its output contains `text`, however the lines are wrapped."""
    result = await run_cli(node, *arguments)
    assert text in " ".join(result.output.split())


async def make_partition(node: InProcessNode, asset: str, partition: str, **changes: Any) -> None:
    request = build_study_request(
        asset, run=f"run-{partition}", outputs=[OutputSpec(asset, partition)], **changes
    )
    response = await submit_step(node, request)
    assert response.outcome == "execute", response
    await write_partition(node, response, partition)


async def write_partition(node: InProcessNode, response: StepResponse, partition: str) -> None:
    (output,) = response.outputs
    started = await node.call_api(
        lambda client: client.start_output(StartRequest(response.intent, output.asset, partition))
    )
    request = MaterializationRequest(
        response.intent,
        started.start,
        output.asset,
        sha256(partition.encode()).hex(),
        3,
        "text/csv",
        partition,
    )
    await node.call_api(lambda client: client.record_materialization(request))


# Explaining


async def test_explain_matches_actual_step_decision(solo_node):
    """The example of the help: nothing is measured by the command, and the step's own context is supposed."""
    await materialize_output(
        solo_node, await submit_step(solo_node, build_study_request("patients")), b"patients"
    )
    arguments = (
        "intent",
        "explain",
        "--asset",
        "released",
        "--input",
        "patients",
        "--purpose",
        "survival_study",
    )
    explanation = await run_json(solo_node, *arguments)
    response = await submit_step(solo_node, build_study_request("released", "patients"))
    assert (explanation["outcome"], explanation["tier"]) == (response.outcome, 1) == ("restrict", 1)
    assert [output["columns"] for output in explanation["outputs"]] == [
        output.columns for output in response.outputs
    ]
    assert "at trust tier 1" in (await run_cli(solo_node, *arguments, "--verbose")).output
    lower = await run_json(solo_node, *arguments, "--tier", "0", status=1)
    assert lower["outcome"] == "defer"
    assert "trust_slope" in [cause["code"] for cause in lower["causes"]]
    guarded_arguments = ("intent", "explain", "--asset", "guarded", "--purpose", "care")
    assert (await run_json(solo_node, *guarded_arguments))["outcome"] == "execute"
    (partition,) = (
        await run_json(solo_node, *guarded_arguments[:3], "guarded@2026-01", *guarded_arguments[4:])
    )["outputs"]
    assert (partition["asset"], partition["partition"]) == (f"{NORTH}/guarded", "2026-01")
    lift_result = await run_json(solo_node, *guarded_arguments, "--tier", "0", status=1)
    assert [[need["code"] for need in lift] for lift in lift_result["lifts"]] == [["tier"]]
    text = (await run_cli(solo_node, *guarded_arguments, "--tier", "0", status=1)).output
    assert text.count("a runtime with trust tier 1 or higher") == 1
    assert "once these requirements are met, the step would run" in text


async def test_explain_refuses_undefined_purpose(solo_node):
    """Rules that restrict a purpose would not apply to a misspelt one."""
    arguments = ("intent", "explain", "--asset", "plain/a", "--purpose")
    typo_result = await run_cli(solo_node, *arguments, "survival_studdy", status=1)
    assert "survival_studdy is not defined in any policy. Did you mean survival_study?" in typo_result.errors
    assert (await run_json(solo_node, *arguments, "survival_study"))["warnings"] == []
    await publish_automation_credential(solo_node, purposes=("audit",))
    assert "warning" not in (await run_cli(solo_node, *arguments, "audit")).errors


@pytest.mark.quick
async def test_explain_assumes_versioned_store_by_default(temp_dir: Path) -> None:
    """As the bridge says it of its IO managers: so the way is that in which the step is really asked for."""
    dry_run_purposes = (Purpose("care", ways=("dry_run",)),)
    async with run_solo_node(temp_dir, policy=build_policy_body(purposes=dry_run_purposes)) as node:
        preview_credential = await publish_automation_credential(node, realms=("preview/dry_run",))
        credential_options = ("--credential", preview_credential.id.hex())
        arguments = ("intent", "explain", "--asset", "plain/a", "--purpose", "care", *credential_options)
        text = (await run_cli(node, *arguments)).output
        assert "execution mode dry_run: it is the only execution mode that the purpose allows" in text
        assert (
            "retains versions and can isolate results (change with --irreversible or --not-isolated)" in text
        )
        refused = await run_cli(node, *arguments, "--not-isolated", status=1)
        assert "does not support any execution mode" in refused.errors
        file = temp_dir / "step.json"
        output = OutputSpec("plain/a", isolates=False)
        file.write_bytes(msgspec.json.encode(build_step_request("plain/a", purpose="care", outputs=[output])))
        from_file = ("intent", "explain", "--step", file, *credential_options)
        assert "does not support any execution mode" in (await run_cli(node, *from_file, status=1)).errors
        assert (await run_json(node, *from_file, "--isolated"))["way"] == "dry_run"


async def test_explain_resolves_input_partitions_like_real_step(solo_node):
    for key in ("2026-01-01", "2026-01-02"):
        await make_partition(solo_node, "plain/by_day", key)
    inputs = [InputSpec("plain/by_day", key) for key in ("2026-01-01", "2026-01-02")]
    response = await submit_step(solo_node, build_study_request("plain/report", inputs=inputs))
    assert response.outcome == "execute"
    arguments = ("intent", "explain", "--asset", "plain/report", "--purpose", "survival_study", "--input")
    assert (await run_json(solo_node, *arguments, "plain/by_day"))["outcome"] == "execute"
    assert (await run_json(solo_node, *arguments, "plain/by_day@2026-01-02"))["outcome"] == "execute"
    listed = await run_cli(solo_node, "lineage", "show", "plain/by_day", "--limit", "1")
    assert "select a partition with --partition KEY" in listed.errors
    # A step that reads several partitions gets those that were made.
    multiple_inputs = [*inputs, InputSpec("plain/by_day", "2026-01-03")]
    assert (
        await submit_step(solo_node, build_study_request("plain/report", inputs=multiple_inputs))
    ).intent == response.intent
    missing = await run_cli(solo_node, *arguments, "plain/by_day@2026-01-03", status=1)
    assert "partition '2026-01-03'" in missing.output
    assert "known partitions are '2026-01-01', '2026-01-02'" in missing.output


async def test_explain_uses_run_and_job_from_ticket(temp_dir, solo_node):
    key, credential = await create_operator(solo_node, temp_dir)
    ticket = temp_dir / "t.bin"
    arguments = ("ticket", "--key", key, "--credential", credential[:16], "--run", "r7", "--job", "study")
    await run_cli(solo_node, *arguments, "--asset", "plain/a", "--out", ticket)
    second_result = await run_cli(solo_node, *arguments, "--asset", "plain/a", "--out", ticket, status=2)
    assert "t.bin" in second_result.errors
    explain_arguments = ("intent", "explain", "--asset", "plain/a", "--purpose", "care", "--ticket", ticket)
    assert (await run_json(solo_node, *explain_arguments))["outcome"] == "execute"
    refused = await run_json(solo_node, *explain_arguments, "--run", "r8", status=1)
    assert [cause["code"] for cause in refused["causes"]] == ["ticket_bound"]
    out_of_scope_arguments = (*arguments, "--asset", "released", "--out", temp_dir / "u.bin")
    outside = await run_cli(solo_node, *out_of_scope_arguments, "--strict", status=2)
    assert "covers only" in outside.errors
    assert not (temp_dir / "u.bin").exists()
    (warning,) = (await run_json(solo_node, *out_of_scope_arguments))["warnings"]
    assert "covers only" in warning
    foreign_result = await run_cli(
        *(
            solo_node,
            *arguments,
            "--asset",
            "plain/a",
            "--purpose",
            "x",
            "--out",
            temp_dir / "v.bin",
            "--strict",
        ),
        status=2,
    )
    assert "is limited to care" in foreign_result.errors


async def create_operator(node: InProcessNode, directory: Path, **changes: str) -> tuple[Path, str]:
    """A person with an own key: the key, and the credential's id."""
    key = directory / "op.pem"
    run_comity("key", "new", key)
    result = await run_json(
        node,
        *("credential", "issue", "--subject", "operator/7f3a", "--kind", "person"),
        *(
            "--public",
            directory / "op.pub.json" if (directory / "op.pub.json").exists() else f"{key}.pub.json",
        ),
        *("--class", changes.get("class_", "data-steward"), "--action", changes.get("action", "materialize")),
        *("--asset", changes.get("asset", "plain/**"), "--purpose", changes.get("purpose", "care")),
    )
    return key, result["credential"]


async def issue_approver(node: InProcessNode, directory: Path, class_: str) -> tuple[Path, str]:
    rights = {"action": "approve", "asset": "*/pooled", "purpose": "survival_study"}
    return await create_operator(node, directory, class_=class_, **rights)


async def test_missing_purpose_hint_mentions_purpose_option(temp_dir: Path) -> None:
    async with run_solo_node(temp_dir) as node:
        text = node.home.config.read_text()
        assert 'purpose = "care"' in text
    node.home.config.write_text(text.replace('purpose = "care"', 'purpose = ""'))
    async with run_connected_nodes({NORTH: node.home}) as nodes:
        result = await run_cli(nodes[NORTH], "intent", "explain", "--asset", "plain/a", status=1)
        assert "--purpose NAME" in result.errors


# Approving


async def test_approve_shows_full_intent_before_signing(temp_dir: Path) -> None:
    async with run_two_nodes(temp_dir) as (north, south):
        await materialize_output(north, await submit_step(north, build_study_request("patients")), b"p")
        request = build_study_request(
            "pooled", "patients", run="run of\u00a0 the day", wait_s=UNTIL_SETTLED_S
        )
        deferred_step = await submit_deferred(north, south, request)
        key, credential = await issue_approver(south, temp_dir, "data-protection-officer")
        # What awaits this organization's people is found at their own node.
        waiting = await run_cli(south, "waiting")
        assert f"from {NORTH}, awaiting approval by your organization" in waiting.output
        assert f"comity approve {deferred_step.intent}" in waiting.output
        arguments = ("approve", deferred_step.intent[:12], "--key", key, "--credential", credential[:16])
        unsigned_result = await run_cli(south, *arguments, status=2)
        assert "rerun this command with --yes" in unsigned_result.errors
        record_view = await north.call_api(lambda client: client.get_record(deferred_step.intent), "reader")
        for part in (
            f"from {NORTH}/patients, generation 1",
            f"owners {NORTH}; classes health; tier 1",
            f"writes {NORTH}/pooled (pooled)",
            "no columns declared",
            "needs approval from someone with the data-protection-officer authority class",
            "approval_missing, from the rule dpo",
            "for survival_study",
            f"code {request.code}",
            f"request digest: {record_view['header']['body']['digest']}",
        ):
            assert part in unsigned_result.output, part
        assert r'run "run of\xa0 the day"' in unsigned_result.output
        assert "cannot prompt for confirmation" in json.dumps(await run_json(south, *arguments, status=2))
        signed = await run_json(south, *arguments, "--yes")
        assert (signed["told"], signed["notes"]) == ([NORTH], [])
        decided = await north.call_api(lambda client: client.get_step(deferred_step.intent, 10.0))
        assert decided.outcome == "execute"
        assert (await run_cli(south, "waiting")).output == "Nothing is waiting.\n"
        # The decision is known here as soon as it is held here.
        await run_cli(south, "record", "show", decided.permit)
        assert (await run_json(south, "intent", "show", deferred_step.intent))["standing"] == "permitted"
        late_result = await run_json(south, *arguments, "--yes")
        assert "status is permitted" in late_result["notes"][0]
        failure = await run_cli(south, "approve", decided.permit[:16], *arguments[2:], "--yes", status=2)
        assert "matches a permit, but an intent is required" in failure.errors
        failure = await run_cli(south, "approve", decided.permit, *arguments[2:], "--yes", status=1)
        assert re.search(r"Expected an intent, but .* is a record of kind permit", failure.errors)


async def test_approve_warns_if_credential_cannot_approve_intent(temp_dir: Path) -> None:
    async with run_two_nodes(temp_dir) as (north, south):
        deferred_step = await submit_deferred(
            north, south, build_study_request("pooled", wait_s=UNTIL_SETTLED_S)
        )
        key, credential = await create_operator(south, temp_dir, class_="data-protection-officer")
        arguments = ("approve", deferred_step.intent, "--key", key, "--credential", credential, "--yes")
        result = await run_json(south, *arguments, "--out", temp_dir / "a")
        assert "doesn't allow approvals" in result["notes"][0]
        assert "Issue a credential with --action approve" in result["notes"][0]
        assert f"doesn't cover {NORTH}/pooled" in result["notes"][1]
        assert "is limited to other purposes (care)" in result["notes"][2]


async def test_ineffective_approval_exits_with_status_1(temp_dir: Path) -> None:
    async with run_two_nodes(temp_dir) as (north, south):
        deferred_step = await submit_deferred(
            north, south, build_study_request("pooled", wait_s=UNTIL_SETTLED_S)
        )
        key, credential = await issue_approver(south, temp_dir, "data-steward")
        arguments = ("approve", deferred_step.intent, "--key", key, "--credential", credential, "--yes")
        result = await run_cli(south, *arguments, status=1)
        assert (
            "This record has no effect: the approval must come from the authority class data-protection-officer"
            in result.output
        )
        no_effect_message = (
            "this approval has no effect: "
            "the approval must come from the authority class data-protection-officer"
        )
        for node in (north, south):
            await assert_printed(node, no_effect_message, "why", deferred_step.intent)
        result = await run_cli(south, *arguments, "--decline", "no", status=1)
        assert (
            "This record has no effect: no intent on this node is waiting for an approval that this credential"
            in result.output
        )
        credentials = await run_json(north, "credential", "list", "--member", NORTH)
        own_credential = next(row["credential"] for row in credentials if row["subject_kind"] == "automation")
        await run_cli(north, "credential", "revoke", own_credential)
        result = await run_cli(south, *arguments, status=1)
        assert "This record has no effect: the requester's credential is invalid" in result.output


async def test_nested_authority_class_can_approve_and_decline_for_parent_class(temp_dir: Path) -> None:
    body = build_taxonomy_body()
    deputy = AuthorityClass("deputy", 700_000, within="data-protection-officer")
    node_dirs = create_coalition(
        temp_dir, (NORTH, SOUTH), taxonomy=msgspec.structs.replace(body, classes=(*body.classes, deputy))
    )
    async with run_connected_nodes(node_dirs) as nodes:
        north = nodes[NORTH]
        south = nodes[SOUTH]
        await publish_automation_credential(north)
        deferred_step = await submit_deferred(
            north, south, build_study_request("pooled", wait_s=UNTIL_SETTLED_S)
        )
        key, credential = await issue_approver(south, temp_dir, "deputy")
        arguments = ("approve", deferred_step.intent, "--key", key, "--credential", credential, "--yes")
        assert "Declined: " in (await run_cli(south, *arguments, "--decline", "not yet")).output
        await assert_printed(north, "declined by", "waiting")
        assert "Approved: " in (await run_cli(south, *arguments)).output
        assert (
            await north.call_api(lambda client: client.get_step(deferred_step.intent, 10.0))
        ).outcome == "execute"


# Ids, partitions


async def test_commands_accept_id_prefixes(temp_dir, solo_node):
    await materialize_released_asset(solo_node)
    lineage = await run_json(solo_node, "lineage", "show", "released")
    assert (await run_json(solo_node, "lineage", "show", lineage["target"][:16])) == lineage
    assert "restrict: permit" in (await run_cli(solo_node, "lineage", "show", "released")).output
    assert (
        "withheld columns: inst, time" not in (await run_cli(solo_node, "lineage", "show", "released")).output
    )
    assert "withheld columns: " in (await run_cli(solo_node, "lineage", "show", "released")).output
    (first, *_) = lineage["actuations"]
    for name in ("permit", "intent", "actuation"):
        result = await run_json(solo_node, "record", "show", first[name][:12])
        assert result["id"] == first[name]
    for arguments in (("decision", "show"), ("decision", "show", "--trace")):
        failure = await run_cli(solo_node, *arguments, first["actuation"], status=1)
        assert re.search(r"Expected a decision.* is a record of kind actuation", failure.errors)
    unknown = await run_cli(solo_node, "record", "show", "0" * 12, status=2)
    assert "has no record with an ID that starts with 000000000000" in unknown.errors
    bundle = temp_dir / "b.bundle"
    result = await run_json(solo_node, "lineage", "export", first["permit"][:10], "--out", bundle)
    assert result["targets"] == [first["permit"]]


@pytest.mark.quick
async def test_export_overwrites_only_regular_files_and_only_with_force(temp_dir, solo_node):
    await make_partition(solo_node, "plain/by_day", "2026-01-01")
    out = temp_dir / "notes.txt"
    pipe = temp_dir / "pipe"
    out.write_text("mine")
    os.mkfifo(pipe)
    arguments = ("lineage", "export", "plain/by_day", "--out")
    assert "Use --force to overwrite" in (await run_cli(solo_node, *arguments, out, status=2)).errors
    assert out.read_text() == "mine"
    assert "not a regular file" in (await run_cli(solo_node, *arguments, pipe, "--force", status=2)).errors
    assert pipe.is_fifo()
    assert (await run_json(solo_node, *arguments, out, "--force"))["bytes"] == out.stat().st_size
    verify_hint = (await run_cli(solo_node, *arguments, out, "--force")).output.partition(
        "To verify it: comity "
    )[2]
    run_comity(*shlex.split(verify_hint.partition("\n")[0]))


@pytest.mark.quick
async def test_lineage_lists_partitions_instead_of_choosing_one(temp_dir, solo_node):
    for key in ("2026-01-01", "2026-01-02"):
        await make_partition(solo_node, "plain/by_day", key)
    listed = await run_json(solo_node, "lineage", "show", "plain/by_day")
    assert [entry["partition"] for entry in listed["partitions"]] == ["2026-01-01", "2026-01-02"]
    assert "2026-01-02" in (await run_cli(solo_node, "lineage", "show", "plain/by_day")).output
    partition_result = await run_json(
        solo_node, "lineage", "show", "plain/by_day", "--partition", "2026-01-02"
    )
    assert partition_result["partition"] == "2026-01-02"
    out = temp_dir / "b.bundle"
    result = await run_json(solo_node, "lineage", "export", "plain/by_day", "--out", out, status=1)
    assert result["error"]["code"] == "partition_missing"
    assert "'2026-01-01', '2026-01-02'" in result["error"]["message"]
    assert not out.exists()
    arguments = ("lineage", "export", "plain/by_day", "--out", out, "--force", "--partition")
    assert "partition 2026-01-02" in (await run_cli(solo_node, *arguments, "2026-01-02")).output
    absent = await run_cli(solo_node, *arguments, "2026-01-03", status=1)
    assert "no record of partition '2026-01-03'" in absent.errors
    for listing in ("intent", "decision"):
        text = (await run_cli(solo_node, listing, "list")).output
        assert "plain/by_day@2026-01-01" in text
        assert "plain/by_day@2026-01-02" in text


# Names that nobody published


async def test_credential_issue_warns_about_unknown_names(solo_node):
    typo = (*AUTOMATION, "--class", "data-stewart", "--purpose", "survival_stdy", "--asset", "relesed")
    refused = await run_cli(solo_node, *typo, "--strict", status=2)
    result = await run_cli(solo_node, *typo)
    for text in (refused.errors, result.errors):
        for near in ("data-steward?", "survival_study?", "released?"):
            assert f"did you mean {near}" in text
    assert "for survival_stdy only" in result.output
    rows = await run_json(solo_node, "credential", "list")
    assert sum(bool(row["classes_unknown"]) for row in rows) == 1
    # The node goes on under the one that counts.
    assert (await submit_step(solo_node, build_step_request("plain/a"))).outcome == "execute"
    valid_result = await run_json(
        solo_node, *AUTOMATION, "--class", "data-steward", "--purpose", "care", "--asset", "released"
    )
    assert valid_result["warnings"] == []
    renew_arguments = (*AUTOMATION, "--class", "data-steward", "--previous", valid_result["credential"])
    wider_errors = (await run_cli(solo_node, *renew_arguments, status=2)).errors
    limits = wider_errors.split("`")[1].split()
    assert sorted(limits) == sorted(["--purpose", "care", "--asset", f"{NORTH}/released"])
    assert (await run_cli(solo_node, *renew_arguments, *limits)).errors == ""
    assert (await run_cli(solo_node, *renew_arguments, "--yes")).errors == ""
    consent = await run_cli(solo_node, "owner-policy", "publish", "--consent", "relased=standing:30")
    assert "did you mean released?" in consent.errors
    assert "all other classes are live" in consent.output
    for arguments, part in (
        (("--asset", "nosuch.example/foo"), "member nosuch.example was not found"),
        (("--asset", f"{NORTH}/relased"), "did you mean released?"),
        (("--asset", "released"), f"interpreted as {NORTH}/released"),
        (("--asset", f"{NORTH}/released", "--purpose", "survival_stdy"), "did you mean survival_study?"),
    ):
        result = await run_cli(solo_node, "transition", "publish", *arguments, "--strict", status=2)
        assert part in result.errors
        assert part in (await run_cli(solo_node, "transition", "publish", *arguments)).errors
    assert (await run_cli(solo_node, "transition", "publish", "--asset", "**", "--strict")).errors == ""


@pytest.mark.quick
def test_unknown_name_warning_works_without_running_node(temp_dir: Path) -> None:
    home = create_coalition(temp_dir, (NORTH,))[NORTH].path
    result = run_comity(
        *AUTOMATION, "--home", home, "--class", "data-stewart", "--out", temp_dir / "c.bin", "--json"
    )
    assert "did you mean data-steward?" in result.errors
    assert len(result.json["warnings"]) == 1


async def test_transitions_can_be_listed_and_withdrawn(solo_node):
    result = await run_json(
        solo_node, "transition", "publish", "--asset", f"{NORTH}/released", "--purpose", "care"
    )
    (row,) = await run_json(solo_node, "transition", "list")
    assert (row["transition"], row["state"], row["purpose"]) == (result["record"], "in force", "care")
    assert f"{NORTH}/released" in (await run_cli(solo_node, "transition", "list")).output
    await run_cli(solo_node, "transition", "withdraw", result["record"][:12])
    (row,) = await run_json(solo_node, "transition", "list")
    assert row["state"] == "revoked"
    (credential,) = await run_json(solo_node, "credential", "list")
    failure = await run_cli(solo_node, "transition", "withdraw", credential["credential"], status=2)
    assert "but this command can only revoke a transition" in failure.errors


async def test_revoke_reports_subject_and_remaining_credential(solo_node):
    newer = await run_json(
        solo_node,
        *("credential", "issue", "--subject", "node/n1", "--kind", "automation", "--node-key"),
        *("--class", "data-steward"),
    )
    (older_credential,) = {row["credential"] for row in await run_json(solo_node, "credential", "list")} - {
        newer["credential"]
    }
    result = await run_cli(solo_node, "credential", "revoke", newer["credential"][:16])
    assert f"for spiffe://{NORTH}/node/n1" in result.output
    assert f"the newest remaining credential: {older_credential[:16]}" in result.output
    assert (
        "already been revoked"
        in (await run_cli(solo_node, "credential", "revoke", newer["credential"])).output
    )
    last = await run_cli(solo_node, "credential", "revoke", older_credential[:8])
    assert "no other credential for runs without a launch ticket" in last.output


async def test_output_distinguishes_refusal_causes_from_restrictions(solo_node):
    """A rule that withholds columns is no reason why an intent was refused."""
    await publish_automation_credential(solo_node, assets=("plain/**",))
    response = await submit_step(solo_node, build_step_request("released", purpose="survival_study"))
    assert response.outcome == "refuse"
    assert [cause.code for cause in response.causes] == ["credential_bound"]
    explanation = await solo_node.call_api(
        lambda client: client.explain(build_step_request("released", purpose="survival_study"))
    )
    assert [cause.code for cause in explanation.causes] == ["credential_bound"]
    for arguments in (("decision", "show"), ("why",)):
        text = (await run_cli(solo_node, *arguments, response.intent[:12])).output
        assert "because the credential for" in text
        assert re.search(r"also restricted: quasi_identifier.*, from the rule quasi-identifiers", text)
        assert "because quasi_identifier" not in text


async def test_restriction_is_not_shown_as_cause_of_deferral(temp_dir: Path) -> None:
    rule = (
        '@id("counts") @mode("restrict") @reason("a_low_count") @obliges("min_count(column=n, least=5)")\n'
        'forbid(principal, action == Action::"materialize", resource in DataClass::"pooled");'
    )
    async with run_solo_node(temp_dir, policy=build_policy_body(build_policy_body().rules + rule)) as node:
        await publish_automation_credential(node)
        response = await submit_step(node, build_step_request("pooled", wait_s=UNTIL_SETTLED_S))
        assert (response.outcome, [cause.rule for cause in response.causes]) == ("defer", ["dpo"])
        # People who are asked to approve it read the restriction, too.
        for arguments in (("waiting",), ("why", response.intent), ("intent", "show", response.intent)):
            text = (await run_cli(node, *arguments)).output
            assert "because approval_missing, from the rule dpo" in text
            assert "also restricted: a_low_count, from the rule counts" in text


@pytest.mark.quick
def test_rules_withholding_all_columns_are_shown_as_cause_of_refusal() -> None:
    def build_cause(code: str, mode: str, **parameters: str) -> Any:
        return {"code": code, "rule": "r", "mode": mode, "parameters": parameters, "message": ""}

    columns = build_cause("identifier", "restrict", columns="name")
    rows = build_cause("small_group", "restrict")
    refused: Any = {"mode": "refuse", "causes": [build_cause("extent_empty", ""), columns, rows]}
    assert [get_vote_cause_label(refused, cause) for cause in refused["causes"]] == [
        "because",
        "because",
        "also restricted:",
    ]
    refused["causes"][0] = build_cause("marketing", "refuse")
    assert get_vote_cause_label(refused, columns) == "also restricted:"


@pytest.mark.quick
def test_policy_columns_are_listed_even_if_all_are_permitted() -> None:
    output: Any = {"all_columns": True, "columns": ["n", "day"]}
    assert format_permitted_columns(output) == "columns n, day"
    assert format_permitted_columns(output | {"columns": []}) == "all columns"


# Homes and tokens


@pytest.mark.quick
async def test_missing_or_empty_token_error_suggests_starting_node(temp_dir: Path) -> None:
    node_dirs = create_coalition(temp_dir, (NORTH,))
    home = node_dirs[NORTH]
    # With the operator's token, nobody would notice.
    home.get_token_path("operator").unlink()
    for data, part in ((b"", "is empty"), (None, "Cannot read the token file")):
        home.get_token_path("reader").write_bytes(data) if data is not None else home.get_token_path(
            "reader"
        ).unlink()
        result = run_comity("node", "status", "--home", home.path, status=2)
        assert "tokens/reader" in result.errors
        assert part in result.errors
        assert "comity node start" in result.errors
    absent = run_comity("node", "status", "--home", temp_dir / "nowhere", status=2)
    assert f"no node directory at {temp_dir / 'nowhere'}" in absent.errors


@pytest.mark.quick
def test_record_show_reads_file_without_running_node(temp_dir: Path) -> None:
    home = create_coalition(temp_dir, (NORTH,))[NORTH].path
    out = temp_dir / "c.bin"
    run_comity(*AUTOMATION, "--home", home, "--class", "agent", "--out", out)
    result = run_comity("record", "show", out, "--json", "--home", home).json
    assert result["id"] == decode_record(out.read_bytes()).id.hex()
    assert INSTITUTE not in result["body"]["assets"]
