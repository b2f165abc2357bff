"""Tests that `why`, `lineage`, `audit`, export formats, and offline verification agree about a version."""

from __future__ import annotations

import base64
import json
import re
from functools import partial
from operator import methodcaller
from pathlib import Path

import msgspec
import pytest

from altered_records import with_body_changes
from api_calls import build_step_request, create_approver, materialize_output, run_solo_node, submit_step
from audit_scenario import read_decision_rows, request_revote, run_cli
from comity.attestation.bundles.offline import read_bundle_without_roots
from comity.attestation.evaluation.lineage import find_materialization_problem
from comity.node.client import MaterializationRequest, OutputSpec, StartRequest
from comity.node.intents.execution.masking_lineage import collect_version_obligations
from comity.protocol.bodies.governance import AssetRule, ColumnClass, Purpose
from command_line import run_comity
from memory_coalition import build_policy_body

RULES = """
@id("base") permit(principal, action == Action::"materialize", resource is Asset);
@id("base-columns") permit(principal, action == Action::"include", resource is Column);
@id("names") @mode("restrict") @reason("personal_column")
forbid(principal, action == Action::"include", resource in DataClass::"outgoing")
when { resource.column_class == "personal" }
unless { context.approvals.contains("data-protection-officer") };
@id("blurs") @mode("restrict") @reason("personal_values") @obliges("coarser(class=personal, to=year)")
forbid(principal, action == Action::"materialize", resource in DataClass::"blurred");
"""
COLUMNS = (ColumnClass("name", "personal"), ColumnClass("days", "plain"))
ASSETS = (
    AssetRule("*/patients", "health", columns=COLUMNS),
    AssetRule("*/export", "outgoing"),
    AssetRule("*/blurred", "blurred"),
)
POLICY = build_policy_body(RULES, assets=ASSETS, purposes=(Purpose("care"),))


def refused_offline(bundle: Path, version: str) -> list[str]:
    """The columns with which the version would fail the offline check."""
    held, governances = read_bundle_without_roots(bundle.read_bytes())
    made = held[bytes.fromhex(version)]
    epochs = {i: each.epoch for i, each in governances.items()}

    def fails(column: str) -> bool:
        forged = with_body_changes(
            made, content=msgspec.structs.replace(made.body.content, columns=(column,))
        )
        return (
            find_materialization_problem(forged, held[made.body.permit], held[made.body.intent], held, epochs)
            is not None
        )

    return [each.name for each in COLUMNS if fails(each.name)]


@pytest.mark.parametrize("declared", [["name", "days"], None])
@pytest.mark.mostly_slow(2)
async def test_all_views_agree_on_version_whose_intent_had_multiple_permits(
    place: Path, services: list, declared: list[str] | None
) -> None:
    async with run_solo_node(place, policy=POLICY) as house:
        key = place / "anna.pem"
        officer = ("--key", key, "--credential", await create_approver(house, key, "data-protection-officer"))
        await materialize_output(
            house, await submit_step(house, build_step_request("patients", purpose="care")), b"patients"
        )
        outputs = [OutputSpec("export", columns=declared)]
        answer = await submit_step(
            house, build_step_request("export", "patients", outputs=outputs, purpose="care")
        )
        await materialize_output(house, answer, b"without names", withheld=["name"])
        await run_cli(house, "approve", answer.intent, *officer, "--yes")
        await request_revote(house, services[0], answer.intent)

        await run_cli(house, "audit", "--asset", "export", "--out", place / "report")
        restricted, later = (row for row in read_decision_rows(place / "report") if row["decision"])
        (version,) = restricted["versions"]
        assert (later["outcome"], later["versions"]) == ("execute", [])

        shown = (await run_cli(house, "lineage", "show", "export", "--json")).json
        (in_lineage,) = (each for each in shown["actuations"] if each["actuation"] == version)
        await run_cli(
            house, "lineage", "export", "export", "--format", "in-toto", "--out", place / "statements"
        )
        envelope = json.loads((place / "statements").read_text().splitlines()[0])
        facet = json.loads(base64.b64decode(envelope["payload"]))["predicate"]["buildDefinition"][
            "internalParameters"
        ]["governance"]
        decision = (await run_cli(house, "why", "export", "--json")).json["intents"][0]["decision"]
        told = {each.name: (await run_cli(house, "why", f"export.{each.name}")).output for each in COLUMNS}
        in_why = [
            name
            for name, text in told.items()
            if re.search(f"The column {name} of \\S+ was withheld|drops the column {name}", text)
        ]
        await run_cli(house, "lineage", "export", "export", "--out", place / "bundle")

    readings = {
        "why": (decision["decision"], decision["outcome"], in_why),
        "lineage": (in_lineage["permit"], in_lineage["mode"], in_lineage["columns_withheld"]),
        "audit": (restricted["decision"], restricted["outcome"], restricted["columns_withheld"]),
        "formats": (facet["permit"], facet["outcome"], facet["columnsWithheld"]),
    }
    assert readings == dict.fromkeys(readings, (answer.permit, "restrict", ["name"]))
    assert refused_offline(place / "bundle", version) == ["name"]
    assert run_comity("verify", place / "report", "--json").json["rows_unproved"] == 0


@pytest.mark.slow
async def test_each_partition_shows_obligations_of_its_own_claim(place: Path, services: list) -> None:
    async with run_solo_node(place, policy=POLICY) as house:
        await materialize_output(
            house, await submit_step(house, build_step_request("patients", purpose="care")), b"patients"
        )
        outputs = [
            OutputSpec("blurred", "with", ["name", "days"]),
            OutputSpec("blurred", "without", ["days"]),
        ]
        answer = await submit_step(
            house, build_step_request("blurred", "patients", outputs=outputs, purpose="care")
        )
        core = services[0].core
        obligations = {}
        for output in answer.outputs:
            start = StartRequest(answer.intent, "blurred", partition=output.partition)
            started = await house.call_api(methodcaller("start_output", start))
            form = MaterializationRequest(
                answer.intent, started.start, "blurred", "ab" * 32, 1, "text/csv", output.partition
            )
            version = bytes.fromhex(
                (await house.call_api(methodcaller("record_materialization", form))).actuation
            )
            made = await services[0].call(partial(core.record_set.get, version))
            terms = await services[0].call(partial(collect_version_obligations, core, made))
            obligations[output.partition] = [each.code for each in terms]
        assert obligations == {"with": ["coarser"], "without": []}
        assert "withheld" not in (await run_cli(house, "why", "blurred@without")).output
