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


def list_columns_refused_offline(bundle: Path, version: str) -> list[str]:
    """The columns with which the version would fail the offline check."""
    records, governances = read_bundle_without_roots(bundle.read_bytes())
    materialization = records[bytes.fromhex(version)]
    epochs = {i: governance.epoch for i, governance in governances.items()}

    def is_refused(column: str) -> bool:
        forged_record = with_body_changes(
            materialization, content=msgspec.structs.replace(materialization.body.content, columns=(column,))
        )
        return (
            find_materialization_problem(
                forged_record,
                records[materialization.body.permit],
                records[materialization.body.intent],
                records,
                epochs,
            )
            is not None
        )

    return [column.name for column in COLUMNS if is_refused(column.name)]


@pytest.mark.parametrize("declared", [["name", "days"], None])
@pytest.mark.mostly_slow(2)
async def test_all_views_agree_on_version_whose_intent_had_multiple_permits(
    temp_dir: Path, node_services: list, declared: list[str] | None
) -> None:
    async with run_solo_node(temp_dir, policy=POLICY) as node:
        key = temp_dir / "anna.pem"
        officer = ("--key", key, "--credential", await create_approver(node, key, "data-protection-officer"))
        await materialize_output(
            node, await submit_step(node, build_step_request("patients", purpose="care")), b"patients"
        )
        outputs = [OutputSpec("export", columns=declared)]
        response = await submit_step(
            node, build_step_request("export", "patients", outputs=outputs, purpose="care")
        )
        await materialize_output(node, response, b"without names", withheld=["name"])
        await run_cli(node, "approve", response.intent, *officer, "--yes")
        await request_revote(node, node_services[0], response.intent)

        await run_cli(node, "audit", "--asset", "export", "--out", temp_dir / "report")
        restricted, later = (row for row in read_decision_rows(temp_dir / "report") if row["decision"])
        (version,) = restricted["versions"]
        assert (later["outcome"], later["versions"]) == ("execute", [])

        lineage = (await run_cli(node, "lineage", "show", "export", "--json")).json
        (lineage_entry,) = (entry for entry in lineage["actuations"] if entry["actuation"] == version)
        await run_cli(
            node, "lineage", "export", "export", "--format", "in-toto", "--out", temp_dir / "statements"
        )
        envelope = json.loads((temp_dir / "statements").read_text().splitlines()[0])
        facet = json.loads(base64.b64decode(envelope["payload"]))["predicate"]["buildDefinition"][
            "internalParameters"
        ]["governance"]
        decision = (await run_cli(node, "why", "export", "--json")).json["intents"][0]["decision"]
        outputs_by_column = {
            column.name: (await run_cli(node, "why", f"export.{column.name}")).output for column in COLUMNS
        }
        why_columns = [
            name
            for name, text in outputs_by_column.items()
            if re.search(f"The column {name} of \\S+ was withheld|drops the column {name}", text)
        ]
        await run_cli(node, "lineage", "export", "export", "--out", temp_dir / "bundle")

    views = {
        "why": (decision["decision"], decision["outcome"], why_columns),
        "lineage": (lineage_entry["permit"], lineage_entry["mode"], lineage_entry["columns_withheld"]),
        "audit": (restricted["decision"], restricted["outcome"], restricted["columns_withheld"]),
        "formats": (facet["permit"], facet["outcome"], facet["columnsWithheld"]),
    }
    assert views == dict.fromkeys(views, (response.permit, "restrict", ["name"]))
    assert list_columns_refused_offline(temp_dir / "bundle", version) == ["name"]
    assert run_comity("verify", temp_dir / "report", "--json").json["rows_unproved"] == 0


@pytest.mark.slow
async def test_each_partition_shows_obligations_of_its_own_claim(temp_dir: Path, node_services: list) -> None:
    async with run_solo_node(temp_dir, policy=POLICY) as node:
        await materialize_output(
            node, await submit_step(node, build_step_request("patients", purpose="care")), b"patients"
        )
        outputs = [
            OutputSpec("blurred", "with", ["name", "days"]),
            OutputSpec("blurred", "without", ["days"]),
        ]
        response = await submit_step(
            node, build_step_request("blurred", "patients", outputs=outputs, purpose="care")
        )
        core = node_services[0].core
        obligations = {}
        for output in response.outputs:
            start = StartRequest(response.intent, "blurred", partition=output.partition)
            started = await node.call_api(methodcaller("start_output", start))
            request = MaterializationRequest(
                response.intent, started.start, "blurred", "ab" * 32, 1, "text/csv", output.partition
            )
            version = bytes.fromhex(
                (await node.call_api(methodcaller("record_materialization", request))).actuation
            )
            materialization = await node_services[0].call(partial(core.record_set.get, version))
            terms = await node_services[0].call(partial(collect_version_obligations, core, materialization))
            obligations[output.partition] = [term.code for term in terms]
        assert obligations == {"with": ["coarser"], "without": []}
        assert "withheld" not in (await run_cli(node, "why", "blurred@without")).output
