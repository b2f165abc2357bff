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
async def house(place):
    async with run_solo_node(place) as running:
        yield running


async def asked(house: InProcessNode, what: str, *words: object, status: int | None = 0) -> CommandResult:
    return await trio.to_thread.run_sync(
        lambda: run_comity("why", what, *words, "--home", house.home.path, status=status)
    )


async def told(house: InProcessNode, what: str, status: int | None = 0) -> Any:
    return (await asked(house, what, "--json", status=status)).json


@pytest.mark.quick
async def test_refusal_includes_message_from_policy(place: Path) -> None:
    words = "Nobody makes lists of patients."
    async with run_solo_node(place, policy=build_policy_body(sentences={"never": words})) as house:
        refused = await submit_step(house, build_step_request("forbidden/a"))
        said = (await asked(house, refused.intent)).output
        assert f"because {words} [never] [forbidden_class]" in said


@pytest.mark.quick
async def test_deduplicated_run_shows_intent_of_original_run(house):
    first, second = [
        await submit_step(house, build_step_request("plain/a", run=run)) for run in ("run-1", "run-2")
    ]
    assert second.intent == first.intent
    (each,) = (await told(house, "run-2"))["intents"]
    assert (each["intent"]["intent"], each["intent"]["run"]) == (first.intent, "run-1")


async def test_asset_shows_decision_for_latest_materialization(house):
    await materialize_released_asset(house)
    said = await told(house, "released")
    assert (said["what"], said["name"], said["generation"]) == ("asset", f"{NORTH}/released", 1)
    (each,) = said["intents"]
    assert each["decision"]["outcome"] == "restrict"
    assert [row["kind"] for row in each["work"]] == ["start", "actuation"]
    assert each["work"][1]["record"] == said["actuation"]
    text = (await asked(house, f"{NORTH}/released", "--full")).output
    assert f"latest committed version known to this node is {said['actuation'][:16]}, generation 1" in text
    assert "decided: restrict at " in text
    assert f"with one vote (quorum 1): {NORTH} restrict" in text
    assert f"committed: {NORTH}/released, {said['actuation'][:16]}" in text
    assert f": permitted, and written at {format_time(each['work'][1]['at'])} by run run-1" in text
    assert "This rule comes from the policy. To read it, run: comity coalition show --full" in text


async def test_asset_shows_only_its_part_of_multi_output_decision(house):
    outputs = [OutputSpec(name, media_type="text/csv") for name in ("plain/a", "forbidden/x")]
    await submit_step(house, build_step_request("many", outputs=outputs))
    refused = (await asked(house, "forbidden/x")).output
    assert ": refused" in refused
    assert "decided: refuse" in refused
    assert "forbidden_class" in refused
    permitted = (await asked(house, "plain/a")).output
    assert "decided: execute" in permitted
    assert "forbidden_class" not in permitted


async def test_bridge_refusals_are_shown_until_asset_is_materialized(
    place: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    kept = 5
    monkeypatch.setattr("comity.node.core.core.REFUSALS_MAX", kept)

    def refusal(number: int) -> RefusalRequest:
        return RefusalRequest(
            f"run-{number}", "released", ["released"], f"sentence {number}", ["not_a_table"]
        )

    async with run_solo_node(place) as house:
        for number in range(kept + 3):
            await house.call_api(partial(NodeClient.report_refusal, form=refusal(number)))
        await told(house, "run-0", status=1)
        said = await told(house, "released")
        newest = kept + 2
        assert [each["message"] for each in said["refused"]] == [f"sentence {newest - n}" for n in range(3)]
        assert "not_a_table" in said["codes"]
        text = (await asked(house, f"run-{newest}")).output
        assert f"  sentence {newest}\n    Who can fix it: " in text
        assert "\n    comity cause not_a_table\n" in text
        await materialize_released_asset(house)
        assert (await told(house, "released"))["refused"] == []
        copy = RefusalRequest("run-1", "released", ["released"], "no copy", ["copy_not_agreed"])
        await house.call_api(partial(NodeClient.report_refusal, form=copy))
        text = (await asked(house, "run-1")).output
        assert "A copy was withheld from partners at " in text
        assert "in your code location" not in text
        for code in ("lineage_missing", "input_without_lineage"):
            form = RefusalRequest(f"run-{code}", "report", ["report"], "no record", [code])
            await house.call_api(partial(NodeClient.report_refusal, form=form))
            assert "with `comity adopt`" in " ".join((await asked(house, form.run)).output.split())


async def test_withheld_column_shows_responsible_rule(place: Path) -> None:
    names = {"quasi-identifiers": "Nobody is to be recognised."}
    async with run_solo_node(place, policy=build_policy_body(sentences=names)) as house:
        await materialize_released_asset(house)
        text = (await asked(house, "released")).output
        assert "; withheld: inst, age, meal_cal\n" in text
        for what in ("released.inst", f"{NORTH}/released.inst"):
            text = (await asked(house, what)).output
            assert text.startswith(
                f"The column inst of {NORTH}/released was withheld: Nobody is to be recognised. [quasi-identifiers]\n"
            )
        assert "released was kept" in (await asked(house, "released.time")).output
        assert (
            "has no column named other: neither the asset definition"
            in (await asked(house, "released.other")).output
        )
        assert "the permit does not forbid it." in (await asked(house, "patients.inst")).output
        # Nothing is known of the asset before the dot, so the dot belongs to the name of the asset.
        assert (await told(house, "plain/a.inst"))["column"] == ""


async def test_run_lists_intent_of_each_step(house):
    await materialize_released_asset(house)
    await submit_step(house, build_step_request("patients", run="another-run", purpose="survival_study"))
    wanted = {"run-1": ("run-1", {"released", "patients"}), "another": ("another-run", {"patients"})}
    for named, (run, steps) in wanted.items():
        said = await told(house, named)
        assert (said["what"], said["name"]) == ("run", run)
        assert {each["intent"]["step"] for each in said["intents"]} == steps
    assert "Run run-1: this node knows of 2 intents." in (await asked(house, "run-1", "--full")).output


async def test_any_decision_record_id_resolves_to_intent_without_side_effects(house):
    await materialize_released_asset(house)
    before = await house.call_api(lambda client: client.list_intents(), "reader")
    said = await told(house, "released")
    (each,) = said["intents"]
    intent = each["intent"]["intent"]
    named = {
        "intent": intent,
        "permit": each["decision"]["decision"],
        "ask": each["decision"]["ask"],
        "vote": each["decision"]["votes"][0]["vote"],
        "start": each["work"][0]["record"],
        "actuation": each["work"][1]["record"],
    }
    for kind, record in named.items():
        for text in (record, record[:10]):
            found_here = await told(house, text)
            assert (found_here["what"], found_here["name"]) == (kind, record)
            assert [one["intent"]["intent"] for one in found_here["intents"]] == [intent]
    for what in ("released", "run-1"):
        await asked(house, what)
    assert await house.call_api(lambda client: client.list_intents(), "reader") == before


@pytest.mark.quick
async def test_run_steps_are_listed_in_dependency_order(house):
    """Each reads what the one before has made, within one second."""
    names = [f"plain/{letter}" for letter in "dacb"]
    for name, above in zip(names, [(), *((name,) for name in names)], strict=False):
        await materialize_output(house, await submit_step(house, build_step_request(name, *above)), b"made")
    said = (await told(house, "run-1"))["intents"]
    assert [each["intent"]["step"] for each in said] == names


async def test_record_without_intent_reports_its_kind(house):
    credential = await publish_automation_credential(house, assets=("plain/**",))
    refused = await asked(house, credential.id.hex(), status=1)
    assert "is a record of kind credential, and this node has no intent associated with it" in refused.errors
    assert f"comity record show {credential.id.hex()[:16]}" in refused.errors


async def test_unmet_need_is_shown_with_code_and_fix(house):
    answer = await submit_step(house, build_step_request("guarded", wait_s=0.0))
    assert answer.outcome == "defer"
    said = await told(house, answer.intent[:8])
    assert said["intents"][0]["intent"]["standing"] == "deferred"
    assert said["intents"][0]["decision"] is None
    assert said["codes"]["tier"][0]["who"]
    text = (await asked(house, answer.intent)).output
    assert ": deferred (a requirement, such as an approval, has not been met yet)" in text
    assert "missing: a runtime with trust tier 1 or higher [tier]" in text
    assert "run the step through `govern(defs)`" in text
    assert "requested: clinic-north.example/guarded" in text


@pytest.mark.quick
async def test_unrecognized_code_and_packages_get_distinct_advice(place: Path) -> None:
    other = sha256(b"other").hex()
    async with run_solo_node(place, publishers=[NORTH]) as house:
        answer = await submit_step(house, build_step_request("guarded", context=CONTEXT, wait_s=0.0))
        (row,) = await house.call_api(lambda client: client.list_waiting_intents(), "reader")
        # The step was measured, so `govern(defs)` is no advice.
        assert [each["deed"] for each in row["needs"]] == [UNAPPROVED_CODE_REMEDY]
        text = (await asked(house, answer.intent)).output
        assert "No publisher recognizes this code. Run it in a preview" in text
        assert "govern(defs)" not in text
        for code, installed, message in (
            (DIGEST, other, "this code, but only with a different set of installed packages"),
            (other, DIGEST, "this code and these installed packages, but not in combination"),
        ):
            words = ("reference", "publish", "--code", code, "--distributions", installed)
            await trio.to_thread.run_sync(partial(run_comity, *words, "--home", house.home.path))
            assert message in (await asked(house, answer.intent)).output


async def test_refusal_shows_each_cause_with_fix(house):
    await publish_automation_credential(house, assets=("other/**",))
    answer = await submit_step(house, build_step_request("patients", purpose="survival_study"))
    assert answer.outcome == "refuse"
    text = (await asked(house, "patients")).output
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
    with out.capture() as said:
        print_reason(out, "because", note, "", ("cause",), {"intent": "ab" * 32, "open": still_open})
    assert "because approval_not_counted (member" in said.get()
    assert ("comity approve" in said.get()) == still_open


async def test_permit_without_result_shows_start_and_expiry_status(house):
    answer = await submit_step(house, build_step_request("patients", purpose="survival_study"))
    assert answer.outcome == "execute"
    text = (await asked(house, "patients")).output
    assert "this node has no record of the step starting; the permit is valid until" in text
    (each,) = (await told(house, "patients"))["intents"]
    expires = each["decision"]["expires"]
    assert f": permitted, and must start before {format_time(expires)}" in text
    assert describe_permit_usage(each, expires) == f"but the permit expired at {format_time(expires)}"
    await house.call_api(lambda client: client.start_output(StartRequest(answer.intent, "patients")))
    text = (await asked(house, "patients", "--full")).output
    assert "started: clinic-north.example/patients, attempt 1" in text
    assert "no record of the step starting" not in text
    assert ": permitted, and started at " in text
    assert "no result has been recorded yet. If the run has finished, fix the error shown in its log" in text
    await materialize_output(house, answer, b"a")
    assert "no result" not in (await asked(house, "patients")).output


@pytest.mark.quick
async def test_failed_step_shows_only_fix_for_its_failure(house):
    await materialize_output(
        house, await submit_step(house, build_step_request("patients", purpose="survival_study")), b"a"
    )
    answer = await submit_step(house, build_step_request("released", "patients", purpose="survival_study"))
    begin = StartRequest(answer.intent, "released")
    started = await house.call_api(partial(NodeClient.start_output, form=begin))
    assert "No action is needed, because Comity filters" in (await asked(house, "released", "--full")).output
    words = "the permit asks for min_group_rows of 'inst', and the table has no such column"
    form = RefusalRequest("run-1", "released", ["released"], words, ["obligation_column_missing"])
    await house.call_api(partial(NodeClient.report_refusal, form=form))
    for what in ("released", "run-1", answer.intent):
        text = (await asked(house, what, "--full")).output
        assert (
            f"The step for {NORTH}/released failed after it was permitted: {words}." in text.splitlines()[0]
        )
        assert f"  {words}\n    Who can fix it: the asset author, or the policy author." in text
        assert "no result was recorded, because the step failed for the reason shown above" in text
        assert "No action is needed" not in text
        assert "rerun the step" not in text
    (each,) = (await told(house, answer.intent))["intents"]
    assert not list_failure_messages(each, [])
    why = [CodedReason("check_failed")]
    gone = DiscardRequest(answer.intent, started.start, "released", DIGEST, 1, "text/csv", why)
    await house.call_api(partial(NodeClient.record_discard, form=gone))
    (each,) = (await told(house, answer.intent))["intents"]
    assert list_failure_messages(each, [])


@pytest.mark.quick
async def test_step_with_one_of_two_outputs_is_shown_as_partly_written(house):
    outputs = [OutputSpec(name, media_type="text/csv") for name in ("plain/a", "plain/b")]
    answer = await submit_step(house, build_step_request("both", outputs=outputs))
    first, second = (replace(answer, outputs=[output]) for output in answer.outputs)
    await house.call_api(
        lambda client: client.start_output(StartRequest(answer.intent, second.outputs[0].asset))
    )
    await materialize_output(house, first, b"a")
    assert ": permitted, and written in part " in (await asked(house, answer.intent)).output
    await materialize_output(house, second, b"b")
    assert ": permitted, and written at 2" in (await asked(house, answer.intent)).output


async def test_missing_quorum_lists_unresponsive_members(
    place: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("comity.attestation.state_machines.vote_request_records.VOTES_WAIT_S", 1.0)
    async with run_connected_nodes(create_coalition(place, (NORTH, SOUTH)), NORTH) as houses:
        house = houses[NORTH]
        await publish_automation_credential(house)
        answer = await submit_step(
            house, build_step_request("patients", purpose="survival_study", wait_s=0.0)
        )
        with trio.fail_after(30):
            while (said := await told(house, answer.intent))["intents"][0]["intent"]["standing"] == "asking":
                await house.call_api(lambda client: client.get_step(answer.intent, 1.0))
        assert said["intents"][0]["intent"]["standing"] == "held"
        text = (await asked(house, answer.intent)).output
        assert text.startswith(f"{NORTH}/patients is undecided because too few members have voted")
        assert f"{SOUTH}: silent" in text
        assert "[no_quorum]" in text
        assert "comity node status" in text


async def test_partner_node_explains_another_members_intent(place: Path) -> None:
    async with run_connected_nodes(create_coalition(place, (NORTH, SOUTH))) as houses:
        await publish_automation_credential(houses[NORTH])
        await materialize_released_asset(houses[NORTH])
        intent = (await told(houses[NORTH], "released"))["intents"][0]["intent"]["intent"]
        said = await told(houses[SOUTH], intent)
        assert said["intents"][0]["intent"]["member"] == NORTH
        assert SOUTH in said["intents"][0]["intent"]["votes"]
        run = await told(houses[SOUTH], "run-1")
        assert intent in [each["intent"]["intent"] for each in run["intents"]]


@pytest.mark.quick
async def test_votes_not_stored_locally_are_counted(place: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    ask = NodeClient.get_explanation

    def lacking(client: NodeClient, name: str, column: str) -> Any:
        found = ask(client, name, column)
        found["intents"][0]["decision"]["votes_missing"] = [DIGEST, DIGEST]
        return found

    async with run_solo_node(place) as house:
        answer = await submit_step(house, build_step_request("plain/a"))
        monkeypatch.setattr(NodeClient, "get_explanation", lacking)
        text = (await asked(house, answer.intent)).output
        assert f"with 3 votes (quorum 1): {NORTH} execute, 2 not stored on this node" in text


async def test_asset_with_multiple_partitions_requires_partition_key(house):
    for key in ("2026-01-01", "2026-01-02"):
        form = build_step_request(
            "plain/day", outputs=[OutputSpec("plain/day", key)], run=f"run-{key}", context=CONTEXT
        )
        answer = await submit_step(house, form)
        assert answer.outcome == "execute"
        await make_partition(house, answer.intent, key)
    several = await asked(house, "plain/day", status=1)
    assert "has 2 partitions on this node" in several.errors
    assert "plain/day@2026-01-01" in several.errors
    one = await told(house, "plain/day@2026-01-02")
    assert (one["partition"], len(one["intents"])) == ("2026-01-02", 1)
    none = await told(house, "plain/day@2026-01-03")
    assert (none["actuation"], none["intents"]) == ("", [])


async def make_partition(house: InProcessNode, intent: str, key: str) -> None:
    from comity.node.client import MaterializationRequest

    started = await house.call_api(lambda client: client.start_output(StartRequest(intent, "plain/day", key)))
    made = MaterializationRequest(
        intent, started.start, "plain/day", sha256(key.encode()).hex(), 3, "text/csv", key
    )
    await house.call_api(lambda client: client.record_materialization(made))


@pytest.mark.quick
async def test_asset_without_intents_suggests_intent_explain(house):
    text = (await asked(house, "released")).output
    assert "is governed, but this node has no record of any request" in text
    assert "comity intent explain --asset released\n" in text
    of_day = (await asked(house, "released@2026-01-31")).output
    assert "comity intent explain --asset released@2026-01-31\n" in of_day


@pytest.mark.quick
async def test_unknown_name_suggests_similar_names(house):
    await materialize_output(
        house, await submit_step(house, build_step_request("patients", purpose="survival_study")), b"patients"
    )
    refused = await asked(house, "patinets", status=1)
    assert "no run, asset, or ID named 'patinets'" in refused.errors
    assert "If it is an asset, it is ungoverned" in refused.errors.splitlines()[0]
    assert "Similar names: patients" in refused.errors
    assert (await told(house, "patinets", status=1))["error"]["code"] == "not_found"
    # Rules that speak of every name do not make an asset of a run.
    unasked = await asked(house, "4c9d02c4-0f5e-4b0a-9c3e-0d7f1c3f2a11", status=1)
    assert "no intents for run 4c9d02c4-0f5e-4b0a-9c3e-0d7f1c3f2a11" in unasked.errors
    assert "refused before it could submit an intent" in " ".join(unasked.errors.split())
    # Not an asset, although rules speak of every name.
    gone = await asked(house, "0f" * 32, status=1)
    assert "This node has no record with the ID 0f0f" in " ".join(gone.errors.split())
    # Typed in an encoding of old: no text.
    assert (await told(house, "Pati\udcebnten", status=1))["error"]["code"] == "not_found"
    nothing = await asked(house, "x" * 2_000, status=2)
    assert "must be between 1 and 1024 bytes long" in nothing.errors


async def test_invalidated_version_is_reported_with_fix(place: Path) -> None:
    async with run_solo_node(
        place, policy=build_policy_body(purposes=PURPOSES_WITH_EXECUTION_MODES)
    ) as house:
        first, _ = await materialize_and_invalidate(house)
        said = await told(house, "plain/a")
        assert (said["generation"], said["wrong"]["generation"], said["wrong"]["state"]) == (
            1,
            2,
            "rolled_back",
        )
        text = (await asked(house, "plain/a", "--full")).output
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
        assert f"comity verification list {said['wrong']['actuation'][:16]}" in text
        assert f"rolled back: {NORTH}/plain/a, {said['wrong']['actuation'][:16]}" in text
        text = (await asked(house, said["wrong"]["actuation"])).output
        assert "Fix the error and rerun the step" in text
        text = (await asked(house, first.intent, "--full")).output
        assert "execution mode staged: it is the lowest-impact execution mode that would be permitted" in text
        assert "dry_run: would be refused: the credential for" in text


@pytest.mark.quick
async def test_tainted_version_messages_match_lineage_output(house):
    """What it was made from was found wrong; and the credential under which it was made was taken back."""
    await materialize_output(house, await submit_step(house, build_step_request("plain/a")), b"a")
    answer = await submit_step(house, build_step_request("plain/b", "plain/a", run="run-2"))
    await materialize_output(house, answer, b"b")
    assert "tainted" not in (await asked(house, "plain/b")).output
    failed = VerificationRequest("plain/a", "failed", checks=[CodedReason("row_count_wrong")])
    await house.call_api(lambda client: client.publish_verification(failed), "operator")
    credential = (await told(house, "plain/b"))["intents"][0]["intent"]["body"]["credential"]
    revoke = partial(run_comity, "credential", "revoke", credential, "--home", house.home.path)
    await trio.to_thread.run_sync(revoke)
    with trio.fail_after(30):
        while len((await told(house, "plain/b"))["marks"]) < 2:
            pass
    show = partial(run_comity, "lineage", "show", "plain/b", "--home", house.home.path)
    shown = (await trio.to_thread.run_sync(show)).output.split(f"{NORTH}/plain/a ")[0]
    marks = {line.strip() for line in shown.splitlines() if "tainted: " in line}
    assert len(marks) == 2
    for what in ("plain/b", "run-2", answer.intent):
        lines = [line.strip() for line in (await asked(house, what)).output.splitlines()]
        assert [lines.count(mark) for mark in marks] == [1, 1]


async def test_refusal_identifies_input_and_failed_check(house):
    await materialize_output(house, await submit_step(house, build_step_request("plain/a")), b"a")
    made = (await told(house, "plain/a"))["actuation"]
    failed = CheckRequest("plain/a", made, "row_count", passed=False)
    assert (await house.call_api(lambda client: client.record_check(failed))).counts
    refused = await submit_step(house, build_step_request("plain/b", "plain/a", run="run-2"))
    (cause,) = refused.causes
    assert cause.parameters == {
        "member": NORTH, "asset": f"{NORTH}/plain/a", "generation": 1, "check": "row_count",
    }  # fmt: skip
    text = (await asked(house, "run-2")).output
    assert f"reported a failed check ({NORTH}/plain/a, generation 1, check row_count)" in text
    assert f"comity lineage show {NORTH}/plain/a\n" in text
    assert "ASSET" not in text
    listed = await trio.to_thread.run_sync(
        lambda: run_comity("verification", "list", "plain/a", "--home", house.home.path)
    )
    assert "asset_check row_count" in listed.output


@pytest.mark.quick
async def test_unlisted_asset_shows_class_inherited_from_input(house):
    await materialize_released_asset(house)
    await submit_step(house, build_step_request("copied", "released"))
    text = (await asked(house, "copied")).output
    assert (
        f"No policy lists this asset. It inherits the class released from its input {NORTH}/released." in text
    )
    assert "is not governed" not in text
