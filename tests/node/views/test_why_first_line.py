"""Tests that the first line of `comity why` gives the answer, using only observed facts and no jargon."""

from __future__ import annotations

import re
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest
import trio

from api_calls import (
    PURPOSES_WITH_EXECUTION_MODES,
    build_step_request,
    materialize_and_invalidate,
    materialize_output,
    run_solo_node,
    submit_step,
)
from comity.node.cli.decisions.why_asset_states import AssetState, AssetSummary
from comity.node.cli.decisions.why_summary import _format_column_summary
from comity.node.client import ColumnAnnotationSpec, NodeClient, OutputSpec, RefusalRequest, StartRequest
from comity.protocol.bodies.governance import AssetRule, ColumnClass, Purpose
from command_line import run_comity
from in_process_nodes import InProcessNode
from memory_coalition import NORTH, build_policy_body
from node_barrier import UNTIL_SETTLED_S

pytestmark = pytest.mark.slow

RULES = """
@id("base") permit(principal, action == Action::"materialize", resource is Asset);
@id("base-columns") permit(principal, action == Action::"include", resource is Column);
@id("personal-stays") @mode("restrict") @reason("personal_column")
forbid(principal, action == Action::"include", resource in DataClass::"outgoing")
when { resource.column_class == "personal" };
@id("no-ids") @mode("restrict") @reason("identifier") @obliges("pseudonym(columns=patient_id)")
forbid(principal, action == Action::"materialize", resource in DataClass::"blurred");
@id("rough") @mode("restrict") @reason("too_exact") @obliges("coarser(columns=days, step=100)")
forbid(principal, action == Action::"materialize", resource in DataClass::"blurred");
@id("no-wards") @mode("restrict") @reason("place") @obliges("fixed(columns=ward)")
forbid(principal, action == Action::"materialize", resource in DataClass::"blurred");
"""
CLASSES = {"patient_id": "plain", "email": "personal", "ward": "plain", "days": "plain"}
ASSETS = (
    AssetRule("*/patients", "health", columns=tuple(ColumnClass(*entry) for entry in CLASSES.items())),
    AssetRule("*/out/**", "outgoing"),
    AssetRule("*/blurred", "blurred"),
    AssetRule("*/**", "internal"),
)
STAYS = "Personal columns stay in the organization."
POLICY = build_policy_body(
    RULES, assets=ASSETS, purposes=(Purpose("care"),), sentences={"personal-stays": STAYS}
)
BECAUSE = f"{STAYS} [personal-stays]"


async def run_why(node: InProcessNode, *arguments: str) -> list[str]:
    result = await trio.to_thread.run_sync(lambda: run_comity("why", *arguments, "--home", node.home.path))
    assert re.findall(r"\b(?:promoted|actuation|extent|bound)s?\b", result.output, re.IGNORECASE) == []
    return result.output.replace(f"{NORTH}/", "").splitlines()


async def get_first_line(node: InProcessNode, *arguments: str) -> str:
    return (await run_why(node, *arguments))[0]


async def test_dropped_column_is_explained_at_each_stage_from_permit_to_write(temp_dir: Path) -> None:
    async with run_solo_node(temp_dir, policy=POLICY) as node:
        assert (
            await get_first_line(node, "out/a")
            == "out/a is governed, but this node has no record of any request or write for it."
        )
        await materialize_output(
            node, await submit_step(node, build_step_request("patients", purpose="care")), b"patients"
        )
        assert await get_first_line(node, "patients") == "patients was written without restrictions."
        response = await submit_step(node, build_step_request("out/a", "patients", purpose="care"))
        permitted = "out/a was permitted without the columns in the class personal"
        assert (
            await get_first_line(node, "out/a")
            == f"{permitted}, but no write has been recorded yet: {BECAUSE}"
        )
        assert await get_first_line(node, "out/a.email") == (
            f"The permit for out/a drops the column email: {BECAUSE} No write has been recorded."
        )
        await node.call_api(lambda client: client.start_output(StartRequest(response.intent, "out/a")))
        assert "its step has started, but no write has been recorded" in await get_first_line(node, "out/a")
        written = replace(response.outputs[0], columns=["patient_id", "ward", "days"])
        await materialize_output(node, replace(response, outputs=[written]), b"a", withheld=["email"])
        line = f"out/a was written without the column email: {BECAUSE}"
        lines = await run_why(node, "out/a")
        assert (lines[0], len(lines)) == (line, 9)
        assert await get_first_line(node, response.intent) == line
        assert (
            await get_first_line(node, "run-1")
            == f"Run run-1 has recorded writes for 2 of 2 requested assets. {line}"
        )
        assert (await run_why(node, "out/a", "--column", "email"))[:2] == [
            f"The column email of out/a was withheld: {BECAUSE}",
            "  The column has the class personal, inherited from column email of patients.",
        ]
        assert await get_first_line(node, "out/a.days") == "The column days of out/a was kept."
        assert (await get_first_line(node, "out/a", "--column", "e.mail")).startswith(
            "out/a has no column named e.mail: no rule"
        )


async def test_class_is_traced_through_renamed_column(temp_dir: Path) -> None:
    renamed = OutputSpec(
        "cleaned", columns=["contact", "days"], column_notes=[ColumnAnnotationSpec("contact", [], ["email"])]
    )
    async with run_solo_node(temp_dir, policy=POLICY) as node:
        await materialize_output(
            node, await submit_step(node, build_step_request("patients", purpose="care")), b"patients"
        )
        await materialize_output(
            node,
            await submit_step(
                node, build_step_request("cleaned", "patients", purpose="care", outputs=[renamed])
            ),
            b"c",
        )
        outputs = [OutputSpec("out/b", columns=["contact", "days"])]
        await materialize_output(
            node,
            await submit_step(node, build_step_request("out/b", "cleaned", purpose="care", outputs=outputs)),
            b"b",
        )
        assert (await run_why(node, "out/b.contact"))[:2] == [
            (
                f"The permit for out/b does not allow the column contact: {BECAUSE}"
                " The table was written without that column."
            ),
            "  The column has the class personal, inherited from column email of patients.",
        ]


async def test_each_transformed_column_shows_its_own_rule(temp_dir: Path) -> None:
    outputs = [OutputSpec("blurred", columns=["patient_id", "ward", "days"])]
    async with run_solo_node(temp_dir, policy=POLICY) as node:
        await materialize_output(
            node,
            await submit_step(node, build_step_request("blurred", purpose="care", outputs=outputs)),
            b"b",
        )
        assert (await get_first_line(node, "blurred")).startswith(
            "blurred was written with the column ward masked, with the column patient_id pseudonymized and with the"
            " column days generalized: "
        )
        for column, ending in (
            ("ward", "masked: place, from the rule no-wards."),
            ("patient_id", "pseudonymized: identifier, from the rule no-ids."),
            ("days", "generalized: too_exact, from the rule rough."),
        ):
            assert (
                await get_first_line(node, f"blurred.{column}")
                == f"The column {column} of blurred was {ending}"
            )


async def test_first_line_explains_outcomes_without_new_version(temp_dir: Path) -> None:
    async with run_solo_node(
        temp_dir, policy=build_policy_body(purposes=PURPOSES_WITH_EXECUTION_MODES)
    ) as node:
        await materialize_and_invalidate(node)
        assert await get_first_line(node, "plain/a") == (
            f"plain/a was invalidated: {NORTH} reported that it failed verification (row_count_wrong)."
            " Generation 1 is used instead."
        )
        await submit_step(node, build_step_request("forbidden/a", run="run-3"))
        assert (
            await get_first_line(node, "forbidden/a")
            == "forbidden/a was refused: forbidden_class, from the rule never."
        )
        assert (await get_first_line(node, "forbidden/a.x")).startswith(
            "There is no record of what happened to the column x. forb"
        )
        await submit_step(
            node, build_step_request("pooled", run="run-4", purpose="survival_study", wait_s=UNTIL_SETTLED_S)
        )
        assert (await get_first_line(node, "run-4")).startswith(
            "Run run-4: pooled is deferred: it needs approval from "
        )
        await materialize_output(
            node,
            await submit_step(node, build_step_request("plain/b", run="run-5", purpose="survival_study")),
            b"b",
        )
        await submit_step(node, build_step_request("plain/b", run="run-6", purpose="survival_study"))
        request = RefusalRequest("run-6", "plain/b", ["plain/b"], "a str is no table", ["not_a_table"])
        await node.call_api(partial(NodeClient.report_refusal, form=request))
        assert await get_first_line(node, "run-6") == (
            "Run run-6: The step for plain/b failed after it was permitted: a str is no table."
        )
        assert (await get_first_line(node, "plain/b")).endswith(
            "The latest recorded version comes from an earlier request."
        )


def test_absent_column_is_reported_as_possibly_withheld_without_name():
    verdict = AssetSummary("orders", "orders", AssetState.WRITTEN, columns=("days",), unnamed_count=2)
    assert "one of the withheld columns whose names are not recorded" in _format_column_summary(
        verdict, "email"
    )
