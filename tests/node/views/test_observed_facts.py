"""Tests that `why`, `lineage`, `verify`, and reports claim only what the records show."""

from __future__ import annotations

from dataclasses import replace

import pytest
import trio

from api_calls import build_step_request, materialize_output, run_solo_node, submit_step
from audit_scenario import read_decision_rows
from comity.node.client import ColumnAnnotationSpec, OutputSpec
from comity.protocol.bodies.governance import AssetRule, Export, Purpose
from command_line import run_comity
from memory_coalition import NORTH, build_policy_body
from study_coalitions import build_policy_toml, run_study_harness

pytestmark = pytest.mark.slow

RULES = """
@id("base") permit(principal, action == Action::"materialize", resource is Asset);
@id("base-columns") permit(principal, action == Action::"include", resource is Column);
@id("no-pii") @mode("restrict") @reason("personal_column")
forbid(principal, action == Action::"include", resource in DataClass::"outgoing")
when { resource.column_class == "personal" };
@id("mask") @mode("restrict") @reason("place") @obliges("fixed(columns=ward, value=hidden)")
forbid(principal, action == Action::"materialize", resource in DataClass::"masked");
@id("production-exports") @mode("refuse") @reason("not_production")
forbid(principal, action == Action::"materialize", resource in DataClass::"guarded");
"""
ALLOWLIST = Export(any_column=False, columns=("days",))
ASSETS = (
    AssetRule("*/out", "outgoing"),
    AssetRule("*/masked", "masked"),
    AssetRule("*/guarded", "guarded", export=ALLOWLIST),
    AssetRule("*/**", "internal"),
)
ADOPTION = {"orchestrator": "comity", "step": "adopt"}
PII_OUTPUT = OutputSpec(
    "out", columns=["email", "days"], column_notes=[ColumnAnnotationSpec("email", ["personal"])]
)


@pytest.fixture
async def node(temp_dir):
    policy = build_policy_body(RULES, assets=ASSETS, purposes=(Purpose("care"),))
    async with run_solo_node(temp_dir, policy=policy) as started_node:
        yield started_node


async def run(node, *arguments):
    result = await trio.to_thread.run_sync(lambda: run_comity(*arguments, "--home", node.home.path))
    return result.output.replace(f"{NORTH}/", "")


async def submit_request(node, asset, *inputs, **changes):
    changes.setdefault("outputs", [OutputSpec(asset, columns=["ward", "days"])])
    return await submit_step(node, build_step_request(asset, *inputs, purpose="care", **changes))


async def verify(node, asset, directory):
    await run(node, "lineage", "export", asset, "--out", directory / asset)
    return run_comity("verify", directory / asset, "--roots", node.home.roots, "--verbose").output


async def test_adoption_is_not_described_as_a_write(node, tmp_path):
    outputs = [OutputSpec(name, columns=["ward", "days"]) for name in ("a", "masked")]
    permit = await submit_request(node, "a", outputs=outputs, **ADOPTION)
    await materialize_output(node, replace(permit, outputs=permit.outputs[:1]), b"a")
    for name, expected in {
        "a": "a was adopted. Comity registered the asset without observing a write.",
        "a.ward": "The column ward was present when a was adopted.",
        "a.other": "The column other was absent when a was adopted.",
        "masked": "masked has not been adopted. If `comity adopt` has finished, its output explains why. The permit",
        "masked.ward": "The data has not been adopted.",
        "run-1": "has adopted 1 of 2 requested assets.",
    }.items():
        text = await run(node, "why", name)
        assert expected in text.splitlines()[0]
        assert not [phrase for phrase in ("written", "must start", "step starting") if phrase in text]
    assert "It was adopted at trust tier" in await verify(node, "a", tmp_path)


async def test_verify_does_not_claim_to_list_upstream_masks(node, tmp_path):
    await materialize_output(node, await submit_request(node, "masked"), b"masked")
    await materialize_output(node, await submit_request(node, "out", "masked", outputs=[PII_OUTPUT]), b"out")
    assert "replace ward" in await verify(node, "masked", tmp_path)
    assert "its inputs: omit email.\n    This list may omit columns that were masked" in await verify(
        node, "out", tmp_path
    )


async def test_asset_does_not_inherit_a_class_from_itself(node):
    await submit_request(node, "out", outputs=[PII_OUTPUT])
    assert "(class personal, assigned in out)" in await run(node, "why", "out")


async def test_file_gets_no_warning_about_a_source_in_audit_mode(node):
    await materialize_output(node, await submit_request(node, "a"), b"a")
    await materialize_output(node, await submit_request(node, "b", "a"), b"b")
    for action in ("start", "end"):
        await run(node, "audit-mode", action, "a")
    assert "overwritten in audit mode" in await run(node, "lineage", "show", "a")
    assert "audit mode" not in await run(node, "why", "b")


async def test_report_distinguishes_writes_from_adoptions_and_unused_permits(node, tmp_path):
    await materialize_output(node, await submit_request(node, "written"), b"a")
    await materialize_output(node, await submit_request(node, "adopted", **ADOPTION), b"b")
    await submit_request(node, "stopped")
    await submit_request(node, "guarded")
    await run(node, "audit", "--out", tmp_path / "report")
    rows = read_decision_rows(tmp_path / "report")
    for phrase, asset in (("no record of a version", "stopped"), ("adopt existing data", "adopted")):
        assert [row["asset"] for row in rows if phrase in row["text"]] == [f"{NORTH}/{asset}"]
    run_comity("verify", tmp_path / "report")


async def test_allowlist_is_not_a_reason_for_a_refusal_by_a_rule(node):
    assert [cause.code for cause in (await submit_request(node, "guarded")).causes] == ["not_production"]
    summary, _, details = (await run(node, "why", "guarded")).partition("\n")
    assert "allowlist" not in summary
    assert "also restricted: only the columns in the `keep` allowlist" in details


def test_why_finds_the_records_of_every_output_of_a_large_step():
    names = [f"model_{number}" for number in range(40)]
    with run_study_harness() as harness:
        north = harness.member(NORTH)
        harness.create_coalition("home", [north], build_policy_toml({"*/**": "internal"}))
        north.record_outputs(north.step(list(map(OutputSpec, names))))
        for name in names:
            (intent,) = north.comity("why", name)["intents"]
            kinds = [row["kind"] for row in intent["work"] if row["asset"] == f"{NORTH}/{name}"]
            assert kinds == ["start", "actuation"]
