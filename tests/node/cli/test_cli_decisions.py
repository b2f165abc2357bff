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


async def told(house: InProcessNode, *words: object, status: int | None = 0) -> Any:
    return (await run_cli(house, *words, "--json", status=status)).json


def measured(output: str, *inputs: str, **changes: Any) -> StepRequest:
    return build_step_request(output, *inputs, context=CONTEXT, purpose="survival_study", **changes)


@pytest.fixture
async def house(place: Path) -> AsyncGenerator[InProcessNode]:
    async with run_solo_node(place) as running:
        yield running


@asynccontextmanager
async def two(place: Path) -> AsyncGenerator[tuple[InProcessNode, InProcessNode]]:
    async with run_connected_nodes(create_coalition(place, (NORTH, SOUTH))) as houses:
        await publish_automation_credential(houses[NORTH])
        yield houses[NORTH], houses[SOUTH]


async def deferred(requester: InProcessNode, partner: InProcessNode, form: StepRequest) -> StepResponse:
    """Submit a step, and check that it is deferred and that the partner has voted."""
    answer = await submit_step(requester, form)
    assert answer.outcome == "defer"
    await assert_printed(partner, "seen, voted defer", "intent", "list")
    return answer


async def assert_printed(house: InProcessNode, text: str, *words: object) -> None:
    """Run a command, and check that its output contains `text`, however the lines are wrapped."""
    result = await run_cli(house, *words)
    assert text in " ".join(result.output.split())


async def make_partition(house: InProcessNode, asset: str, partition: str, **changes: Any) -> None:
    form = measured(asset, run=f"run-{partition}", outputs=[OutputSpec(asset, partition)], **changes)
    answer = await submit_step(house, form)
    assert answer.outcome == "execute", answer
    await fill(house, answer, partition)


async def fill(house: InProcessNode, answer: StepResponse, partition: str) -> None:
    (output,) = answer.outputs
    started = await house.call_api(
        lambda client: client.start_output(StartRequest(answer.intent, output.asset, partition))
    )
    made = MaterializationRequest(
        answer.intent, started.start, output.asset, sha256(partition.encode()).hex(), 3, "text/csv", partition
    )
    await house.call_api(lambda client: client.record_materialization(made))


# Explaining


async def test_explain_matches_actual_step_decision(house):
    """The example of the help: nothing is measured by the command, and the step's own context is supposed."""
    await materialize_output(house, await submit_step(house, measured("patients")), b"patients")
    words = ("intent", "explain", "--asset", "released", "--input", "patients", "--purpose", "survival_study")
    explained = await told(house, *words)
    answer = await submit_step(house, measured("released", "patients"))
    assert (explained["outcome"], explained["tier"]) == (answer.outcome, 1) == ("restrict", 1)
    assert [each["columns"] for each in explained["outputs"]] == [each.columns for each in answer.outputs]
    assert "assuming an execution context at trust tier 1" in (await run_cli(house, *words)).output
    lower = await told(house, *words, "--tier", "0", status=1)
    assert lower["outcome"] == "defer"
    assert "trust_slope" in [each["code"] for each in lower["causes"]]
    guarded = ("intent", "explain", "--asset", "guarded", "--purpose", "care")
    assert (await told(house, *guarded))["outcome"] == "execute"
    (partition,) = (await told(house, *guarded[:3], "guarded@2026-01", *guarded[4:]))["outputs"]
    assert (partition["asset"], partition["partition"]) == (f"{NORTH}/guarded", "2026-01")
    lifted = await told(house, *guarded, "--tier", "0", status=1)
    assert [[need["code"] for need in lift] for lift in lifted["lifts"]] == [["tier"]]
    text = (await run_cli(house, *guarded, "--tier", "0", status=1)).output
    assert text.count("a runtime with trust tier 1 or higher") == 1
    assert "once these requirements are met, the step would run" in text


async def test_explain_refuses_undefined_purpose(house):
    """Rules that restrict a purpose would not apply to a misspelt one."""
    words = ("intent", "explain", "--asset", "plain/a", "--purpose")
    slip = await run_cli(house, *words, "survival_studdy", status=1)
    assert "survival_studdy is not defined in any policy. Did you mean survival_study?" in slip.errors
    assert (await told(house, *words, "survival_study"))["warnings"] == []
    await publish_automation_credential(house, purposes=("audit",))
    assert "warning" not in (await run_cli(house, *words, "audit")).errors


@pytest.mark.quick
async def test_explain_assumes_versioned_store_by_default(place: Path) -> None:
    """As the bridge says it of its IO managers: so the way is that in which the step is really asked for."""
    only_apart = (Purpose("care", ways=("dry_run",)),)
    async with run_solo_node(place, policy=build_policy_body(purposes=only_apart)) as house:
        apart = await publish_automation_credential(house, realms=("preview/dry_run",))
        under = ("--credential", apart.id.hex())
        words = ("intent", "explain", "--asset", "plain/a", "--purpose", "care", *under)
        text = (await run_cli(house, *words)).output
        assert "execution mode dry_run: it is the only execution mode that the purpose allows" in text
        assert (
            "retains versions and can isolate results (change with --irreversible or --not-isolated)" in text
        )
        refused = await run_cli(house, *words, "--not-apart", status=1)
        assert "does not support any execution mode" in refused.errors
        file = place / "step.json"
        output = OutputSpec("plain/a", isolates=False)
        file.write_bytes(msgspec.json.encode(build_step_request("plain/a", purpose="care", outputs=[output])))
        from_file = ("intent", "explain", "--step", file, *under)
        assert "does not support any execution mode" in (await run_cli(house, *from_file, status=1)).errors
        assert (await told(house, *from_file, "--apart"))["way"] == "dry_run"


async def test_explain_resolves_input_partitions_like_real_step(house):
    for key in ("2026-01-01", "2026-01-02"):
        await make_partition(house, "plain/by_day", key)
    inputs = [InputSpec("plain/by_day", key) for key in ("2026-01-01", "2026-01-02")]
    answer = await submit_step(house, measured("plain/report", inputs=inputs))
    assert answer.outcome == "execute"
    words = ("intent", "explain", "--asset", "plain/report", "--purpose", "survival_study", "--input")
    assert (await told(house, *words, "plain/by_day"))["outcome"] == "execute"
    assert (await told(house, *words, "plain/by_day@2026-01-02"))["outcome"] == "execute"
    listed = await run_cli(house, "lineage", "show", "plain/by_day", "--limit", "1")
    assert "select a partition with --partition KEY" in listed.errors
    # A step that reads several partitions gets those that were made.
    several = [*inputs, InputSpec("plain/by_day", "2026-01-03")]
    assert (await submit_step(house, measured("plain/report", inputs=several))).intent == answer.intent
    missing = await run_cli(house, *words, "plain/by_day@2026-01-03", status=1)
    assert "partition '2026-01-03'" in missing.output
    assert "known partitions are '2026-01-01', '2026-01-02'" in missing.output


async def test_explain_uses_run_and_job_from_ticket(place, house):
    key, credential = await operator(house, place)
    ticket = place / "t.bin"
    words = ("ticket", "--key", key, "--credential", credential[:16], "--run", "r7", "--job", "study")
    await run_cli(house, *words, "--asset", "plain/a", "--out", ticket)
    again = await run_cli(house, *words, "--asset", "plain/a", "--out", ticket, status=2)
    assert "t.bin" in again.errors
    asked = ("intent", "explain", "--asset", "plain/a", "--purpose", "care", "--ticket", ticket)
    assert (await told(house, *asked))["outcome"] == "execute"
    refused = await told(house, *asked, "--run", "r8", status=1)
    assert [each["code"] for each in refused["causes"]] == ["ticket_bound"]
    beyond = (*words, "--asset", "released", "--out", place / "u.bin")
    outside = await run_cli(house, *beyond, "--strict", status=2)
    assert "covers only" in outside.errors
    assert not (place / "u.bin").exists()
    (warning,) = (await told(house, *beyond))["warnings"]
    assert "covers only" in warning
    foreign = await run_cli(
        *(house, *words, "--asset", "plain/a", "--purpose", "x", "--out", place / "v.bin", "--strict"),
        status=2,
    )
    assert "is limited to care" in foreign.errors


async def operator(house: InProcessNode, place: Path, **changes: str) -> tuple[Path, str]:
    """A person with an own key: the key, and the credential's id."""
    key = place / "op.pem"
    run_comity("key", "new", key)
    said = await told(
        house,
        *("credential", "issue", "--subject", "operator/7f3a", "--kind", "person"),
        *("--public", place / "op.pub.json" if (place / "op.pub.json").exists() else f"{key}.pub.json"),
        *("--class", changes.get("class_", "data-steward"), "--action", changes.get("action", "materialize")),
        *("--asset", changes.get("asset", "plain/**"), "--purpose", changes.get("purpose", "care")),
    )
    return key, said["credential"]


async def approver(house: InProcessNode, place: Path, class_: str) -> tuple[Path, str]:
    rights = {"action": "approve", "asset": "*/pooled", "purpose": "survival_study"}
    return await operator(house, place, class_=class_, **rights)


async def test_missing_purpose_hint_mentions_purpose_option(place: Path) -> None:
    async with run_solo_node(place) as house:
        text = house.home.config.read_text()
        assert 'purpose = "care"' in text
    house.home.config.write_text(text.replace('purpose = "care"', 'purpose = ""'))
    async with run_connected_nodes({NORTH: house.home}) as houses:
        said = await run_cli(houses[NORTH], "intent", "explain", "--asset", "plain/a", status=1)
        assert "--purpose NAME" in said.errors


# Approving


async def test_approve_shows_full_intent_before_signing(place: Path) -> None:
    async with two(place) as (north, south):
        await materialize_output(north, await submit_step(north, measured("patients")), b"p")
        form = measured("pooled", "patients", run="run of\u00a0 the day", wait_s=UNTIL_SETTLED_S)
        asked = await deferred(north, south, form)
        key, credential = await approver(south, place, "data-protection-officer")
        # What awaits this organization's people is found at their own node.
        waiting = await run_cli(south, "waiting")
        assert f"from {NORTH}, awaiting approval by your organization" in waiting.output
        assert f"comity approve {asked.intent}" in waiting.output
        words = ("approve", asked.intent[:12], "--key", key, "--credential", credential[:16])
        unsigned = await run_cli(south, *words, status=2)
        assert "rerun this command with --yes" in unsigned.errors
        shown = await north.call_api(lambda client: client.get_record(asked.intent), "reader")
        for part in (
            f"from {NORTH}/patients, generation 1",
            f"owners {NORTH}; classes health; tier 1",
            f"writes {NORTH}/pooled (pooled)",
            "no columns declared",
            "needs approval from someone with the data-protection-officer authority class",
            "approval_missing, from the rule dpo",
            "for survival_study",
            f"code {form.code}",
            f"request digest: {shown['header']['body']['digest']}",
        ):
            assert part in unsigned.output, part
        assert r'run "run of\xa0 the day"' in unsigned.output
        assert "cannot prompt for confirmation" in json.dumps(await told(south, *words, status=2))
        signed = await told(south, *words, "--yes")
        assert (signed["told"], signed["notes"]) == ([NORTH], [])
        decided = await north.call_api(lambda client: client.get_step(asked.intent, 10.0))
        assert decided.outcome == "execute"
        assert (await run_cli(south, "waiting")).output == "Nothing is waiting.\n"
        # The decision is known here as soon as it is held here.
        await run_cli(south, "record", "show", decided.permit)
        assert (await told(south, "intent", "show", asked.intent))["standing"] == "permitted"
        late = await told(south, *words, "--yes")
        assert "status is permitted" in late["notes"][0]
        wrong = await run_cli(south, "approve", decided.permit[:16], *words[2:], "--yes", status=2)
        assert "matches a permit, but an intent is required" in wrong.errors
        wrong = await run_cli(south, "approve", decided.permit, *words[2:], "--yes", status=1)
        assert re.search(r"Expected an intent, but .* is a record of kind permit", wrong.errors)


async def test_approve_warns_if_credential_cannot_approve_intent(place: Path) -> None:
    async with two(place) as (north, south):
        asked = await deferred(north, south, measured("pooled", wait_s=UNTIL_SETTLED_S))
        key, credential = await operator(south, place, class_="data-protection-officer")
        words = ("approve", asked.intent, "--key", key, "--credential", credential, "--yes")
        said = await told(south, *words, "--out", place / "a")
        assert "doesn't allow approvals" in said["notes"][0]
        assert "Issue a credential with --action approve" in said["notes"][0]
        assert f"doesn't cover {NORTH}/pooled" in said["notes"][1]
        assert "is limited to other purposes (care)" in said["notes"][2]


async def test_ineffective_approval_exits_with_status_1(place: Path) -> None:
    async with two(place) as (north, south):
        asked = await deferred(north, south, measured("pooled", wait_s=UNTIL_SETTLED_S))
        key, credential = await approver(south, place, "data-steward")
        words = ("approve", asked.intent, "--key", key, "--credential", credential, "--yes")
        said = await run_cli(south, *words, status=1)
        assert (
            "This record has no effect: the approval must come from the authority class data-protection-officer"
            in said.output
        )
        useless = "this approval has no effect: the approval must come from the authority class data-protection-officer"
        for house in (north, south):
            await assert_printed(house, useless, "why", asked.intent)
        said = await run_cli(south, *words, "--decline", "no", status=1)
        assert (
            "This record has no effect: no intent on this node is waiting for an approval that this credential"
            in said.output
        )
        credentials = await told(north, "credential", "list", "--member", NORTH)
        own = next(row["credential"] for row in credentials if row["subject_kind"] == "automation")
        await run_cli(north, "credential", "revoke", own)
        said = await run_cli(south, *words, status=1)
        assert "This record has no effect: the requester's credential is invalid" in said.output


async def test_nested_authority_class_can_approve_and_decline_for_parent_class(place: Path) -> None:
    body = build_taxonomy_body()
    deputy = AuthorityClass("deputy", 700_000, within="data-protection-officer")
    homes = create_coalition(
        place, (NORTH, SOUTH), taxonomy=msgspec.structs.replace(body, classes=(*body.classes, deputy))
    )
    async with run_connected_nodes(homes) as houses:
        north = houses[NORTH]
        south = houses[SOUTH]
        await publish_automation_credential(north)
        asked = await deferred(north, south, measured("pooled", wait_s=UNTIL_SETTLED_S))
        key, credential = await approver(south, place, "deputy")
        words = ("approve", asked.intent, "--key", key, "--credential", credential, "--yes")
        assert "Declined: " in (await run_cli(south, *words, "--decline", "not yet")).output
        await assert_printed(north, "declined by", "waiting")
        assert "Approved: " in (await run_cli(south, *words)).output
        assert (await north.call_api(lambda client: client.get_step(asked.intent, 10.0))).outcome == "execute"


# Ids, partitions


async def test_commands_accept_id_prefixes(place, house):
    await materialize_released_asset(house)
    lineage = await told(house, "lineage", "show", "released")
    assert (await told(house, "lineage", "show", lineage["target"][:16])) == lineage
    assert "restrict: permit" in (await run_cli(house, "lineage", "show", "released")).output
    assert "withheld columns: inst, time" not in (await run_cli(house, "lineage", "show", "released")).output
    assert "withheld columns: " in (await run_cli(house, "lineage", "show", "released")).output
    (first, *_) = lineage["actuations"]
    for name in ("permit", "intent", "actuation"):
        said = await told(house, "record", "show", first[name][:12])
        assert said["id"] == first[name]
    for words in (("decision", "show"), ("decision", "show", "--working")):
        wrong = await run_cli(house, *words, first["actuation"], status=1)
        assert re.search(r"Expected a decision.* is a record of kind actuation", wrong.errors)
    unknown = await run_cli(house, "record", "show", "0" * 12, status=2)
    assert "has no record with an ID that starts with 000000000000" in unknown.errors
    bundle = place / "b.bundle"
    said = await told(house, "lineage", "export", first["permit"][:10], "--out", bundle)
    assert said["targets"] == [first["permit"]]


@pytest.mark.quick
async def test_export_overwrites_only_regular_files_and_only_with_force(place, house):
    await make_partition(house, "plain/by_day", "2026-01-01")
    out = place / "notes.txt"
    pipe = place / "pipe"
    out.write_text("mine")
    os.mkfifo(pipe)
    words = ("lineage", "export", "plain/by_day", "--out")
    assert "Use --force to overwrite" in (await run_cli(house, *words, out, status=2)).errors
    assert out.read_text() == "mine"
    assert "not a regular file" in (await run_cli(house, *words, pipe, "--force", status=2)).errors
    assert pipe.is_fifo()
    assert (await told(house, *words, out, "--force"))["bytes"] == out.stat().st_size
    printed = (await run_cli(house, *words, out, "--force")).output.partition("To verify it: comity ")[2]
    run_comity(*shlex.split(printed.partition("\n")[0]))


@pytest.mark.quick
async def test_lineage_lists_partitions_instead_of_choosing_one(place, house):
    for key in ("2026-01-01", "2026-01-02"):
        await make_partition(house, "plain/by_day", key)
    listed = await told(house, "lineage", "show", "plain/by_day")
    assert [each["partition"] for each in listed["partitions"]] == ["2026-01-01", "2026-01-02"]
    assert "2026-01-02" in (await run_cli(house, "lineage", "show", "plain/by_day")).output
    one = await told(house, "lineage", "show", "plain/by_day", "--partition", "2026-01-02")
    assert one["partition"] == "2026-01-02"
    out = place / "b.bundle"
    said = await told(house, "lineage", "export", "plain/by_day", "--out", out, status=1)
    assert said["error"]["code"] == "partition_missing"
    assert "'2026-01-01', '2026-01-02'" in said["error"]["message"]
    assert not out.exists()
    words = ("lineage", "export", "plain/by_day", "--out", out, "--force", "--partition")
    assert "partition 2026-01-02" in (await run_cli(house, *words, "2026-01-02")).output
    absent = await run_cli(house, *words, "2026-01-03", status=1)
    assert "no record of partition '2026-01-03'" in absent.errors
    for listing in ("intent", "decision"):
        text = (await run_cli(house, listing, "list")).output
        assert "plain/by_day@2026-01-01" in text
        assert "plain/by_day@2026-01-02" in text


# Names that nobody published


async def test_credential_issue_warns_about_unknown_names(house):
    typo = (*AUTOMATION, "--class", "data-stewart", "--purpose", "survival_stdy", "--asset", "relesed")
    refused = await run_cli(house, *typo, "--strict", status=2)
    said = await run_cli(house, *typo)
    for text in (refused.errors, said.errors):
        for near in ("data-steward?", "survival_study?", "released?"):
            assert f"did you mean {near}" in text
    assert "for survival_stdy only" in said.output
    rows = await told(house, "credential", "list")
    assert sum(bool(row["classes_unknown"]) for row in rows) == 1
    # The node goes on under the one that counts.
    assert (await submit_step(house, build_step_request("plain/a"))).outcome == "execute"
    sound = await told(
        house, *AUTOMATION, "--class", "data-steward", "--purpose", "care", "--asset", "released"
    )
    assert sound["warnings"] == []
    renew = (*AUTOMATION, "--class", "data-steward", "--previous", sound["credential"])
    wider = (await run_cli(house, *renew)).errors
    assert "To keep the previous limit, add: --purpose care\n" in wider
    assert f"To keep the previous limit, add: --asset {NORTH}/released\n" in wider
    assert wider.count("warning") == 2
    assert (await run_cli(house, *renew, "--purpose", "care", "--asset", "released")).errors == ""
    consent = await run_cli(house, "owner-policy", "publish", "--consent", "relased=standing:30")
    assert "did you mean released?" in consent.errors
    assert "all other classes are live" in consent.output
    for words, part in (
        (("--asset", "nosuch.example/foo"), "member nosuch.example was not found"),
        (("--asset", f"{NORTH}/relased"), "did you mean released?"),
        (("--asset", "released"), f"interpreted as {NORTH}/released"),
        (("--asset", f"{NORTH}/released", "--purpose", "survival_stdy"), "did you mean survival_study?"),
    ):
        said = await run_cli(house, "transition", "publish", *words, "--strict", status=2)
        assert part in said.errors
        assert part in (await run_cli(house, "transition", "publish", *words)).errors
    assert (await run_cli(house, "transition", "publish", "--asset", "**", "--strict")).errors == ""


@pytest.mark.quick
def test_unknown_name_warning_works_without_running_node(place: Path) -> None:
    home = create_coalition(place, (NORTH,))[NORTH].path
    said = run_comity(
        *AUTOMATION, "--home", home, "--class", "data-stewart", "--out", place / "c.bin", "--json"
    )
    assert "did you mean data-steward?" in said.errors
    assert len(said.json["warnings"]) == 1


async def test_transitions_can_be_listed_and_withdrawn(house):
    said = await told(house, "transition", "publish", "--asset", f"{NORTH}/released", "--purpose", "care")
    (row,) = await told(house, "transition", "list")
    assert (row["transition"], row["state"], row["purpose"]) == (said["record"], "in force", "care")
    assert f"{NORTH}/released" in (await run_cli(house, "transition", "list")).output
    await run_cli(house, "transition", "withdraw", said["record"][:12])
    (row,) = await told(house, "transition", "list")
    assert row["state"] == "revoked"
    (credential,) = await told(house, "credential", "list")
    wrong = await run_cli(house, "transition", "withdraw", credential["credential"], status=2)
    assert "but this command can only revoke a transition" in wrong.errors


async def test_revoke_reports_subject_and_remaining_credential(house):
    newer = await told(
        house,
        *("credential", "issue", "--subject", "node/n1", "--kind", "automation", "--node-key"),
        *("--class", "data-steward"),
    )
    (older,) = {row["credential"] for row in await told(house, "credential", "list")} - {newer["credential"]}
    said = await run_cli(house, "credential", "revoke", newer["credential"][:16])
    assert f"for spiffe://{NORTH}/node/n1" in said.output
    assert f"the newest remaining credential: {older[:16]}" in said.output
    assert (
        "already been revoked" in (await run_cli(house, "credential", "revoke", newer["credential"])).output
    )
    last = await run_cli(house, "credential", "revoke", older[:8])
    assert "no other credential for runs without a launch ticket" in last.output


async def test_output_distinguishes_refusal_causes_from_restrictions(house):
    """A rule that withholds columns is no reason why an intent was refused."""
    await publish_automation_credential(house, assets=("plain/**",))
    answer = await submit_step(house, build_step_request("released", purpose="survival_study"))
    assert answer.outcome == "refuse"
    assert [cause.code for cause in answer.causes] == ["credential_bound"]
    explained = await house.call_api(
        lambda client: client.explain(build_step_request("released", purpose="survival_study"))
    )
    assert [cause.code for cause in explained.causes] == ["credential_bound"]
    for words in (("decision", "show"), ("why",)):
        text = (await run_cli(house, *words, answer.intent[:12])).output
        assert "because the credential for" in text
        assert re.search(r"also restricted: quasi_identifier.*, from the rule quasi-identifiers", text)
        assert "because quasi_identifier" not in text


async def test_restriction_is_not_shown_as_cause_of_deferral(place: Path) -> None:
    rule = (
        '@id("counts") @mode("restrict") @reason("a_low_count") @obliges("min_count(column=n, least=5)")\n'
        'forbid(principal, action == Action::"materialize", resource in DataClass::"pooled");'
    )
    async with run_solo_node(place, policy=build_policy_body(build_policy_body().rules + rule)) as house:
        await publish_automation_credential(house)
        answer = await submit_step(house, build_step_request("pooled", wait_s=UNTIL_SETTLED_S))
        assert (answer.outcome, [cause.rule for cause in answer.causes]) == ("defer", ["dpo"])
        # People who are asked to approve it read the restriction, too.
        for words in (("waiting",), ("why", answer.intent), ("intent", "show", answer.intent)):
            text = (await run_cli(house, *words)).output
            assert "because approval_missing, from the rule dpo" in text
            assert "also restricted: a_low_count, from the rule counts" in text


@pytest.mark.quick
def test_rules_withholding_all_columns_are_shown_as_cause_of_refusal() -> None:
    def cause(code: str, mode: str, **parameters: str) -> Any:
        return {"code": code, "rule": "r", "mode": mode, "parameters": parameters, "message": ""}

    columns = cause("identifier", "restrict", columns="name")
    rows = cause("small_group", "restrict")
    refused: Any = {"mode": "refuse", "causes": [cause("extent_empty", ""), columns, rows]}
    assert [get_vote_cause_label(refused, each) for each in refused["causes"]] == [
        "because",
        "because",
        "also restricted:",
    ]
    refused["causes"][0] = cause("marketing", "refuse")
    assert get_vote_cause_label(refused, columns) == "also restricted:"


@pytest.mark.quick
def test_policy_columns_are_listed_even_if_all_are_permitted() -> None:
    output: Any = {"all_columns": True, "columns": ["n", "day"]}
    assert format_permitted_columns(output) == "columns n, day"
    assert format_permitted_columns(output | {"columns": []}) == "all columns"


# Homes and tokens


@pytest.mark.quick
async def test_missing_or_empty_token_error_suggests_starting_node(place: Path) -> None:
    homes = create_coalition(place, (NORTH,))
    home = homes[NORTH]
    # With the operator's token, nobody would notice.
    home.get_token_path("operator").unlink()
    for data, part in ((b"", "is empty"), (None, "Cannot read the token file")):
        home.get_token_path("reader").write_bytes(data) if data is not None else home.get_token_path(
            "reader"
        ).unlink()
        said = run_comity("node", "status", "--home", home.path, status=2)
        assert "tokens/reader" in said.errors
        assert part in said.errors
        assert "comity node start" in said.errors
    absent = run_comity("node", "status", "--home", place / "nowhere", status=2)
    assert f"no node directory at {place / 'nowhere'}" in absent.errors


@pytest.mark.quick
def test_record_show_reads_file_without_running_node(place: Path) -> None:
    home = create_coalition(place, (NORTH,))[NORTH].path
    out = place / "c.bin"
    run_comity(*AUTOMATION, "--home", home, "--class", "agent", "--out", out)
    said = run_comity("record", "show", out, "--json", "--home", home).json
    assert said["id"] == decode_record(out.read_bytes()).id.hex()
    assert INSTITUTE not in said["body"]["assets"]
