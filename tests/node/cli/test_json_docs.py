"""Tests that the tables in `docs/reference/json.md` and the commands' JSON output match the declared types."""

from __future__ import annotations

import re
from pathlib import Path
from typing import get_args

import pytest

from api_calls import (
    build_step_request,
    materialize_output,
    publish_automation_credential,
    run_solo_node,
    submit_step,
)
from audit_scenario import run_cli
from comity.node.client.responses import IntentStatus
from manual.reference.json import OUTPUT_TYPE_NAMES, page
from node_barrier import UNTIL_SETTLED_S
from response_types import find_type_mismatches
from surface import list_documented_fields


def test_json_reference_lists_every_status_and_fields_for_every_command() -> None:
    status_section = page().partition("## Intent statuses")[2].partition("\n## ")[0]
    assert set(re.findall(r"^\| `(\w+)` \|", status_section, re.MULTILINE)) == {
        "standing",
        *get_args(IntentStatus),
    }
    assert all(list_documented_fields(command) for command in OUTPUT_TYPE_NAMES)


@pytest.mark.slow
async def test_json_output_matches_declared_types(temp_dir: Path) -> None:
    async with run_solo_node(temp_dir) as node:
        await publish_automation_credential(node)
        response = await submit_step(node, build_step_request("plain/a", run="run-1"))
        await materialize_output(node, response, b"the bytes")
        await submit_step(node, build_step_request("pooled", run="run-2", wait_s=UNTIL_SETTLED_S))
        for command, *arguments in (
            ("intent list",),
            ("waiting",),
            ("why", "plain/a"),
            ("intent show", response.intent),
            ("decision show", response.permit),
            ("node status",),
            ("lineage show", "plain/a"),
            ("uses", "plain/a"),
        ):
            value = (await run_cli(node, *command.split(), *arguments, "--json")).json
            rows = value if isinstance(value, list) else [value]
            assert rows
            assert [find_type_mismatches(OUTPUT_TYPE_NAMES[command], row) for row in rows] == [[]] * len(
                rows
            ), command
