"""Tests, with a real node, that an invalidated `comity exec` output is rolled back to the previous version."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import trio

from api_calls import run_solo_node
from comity.node.client import VerificationRequest
from exec_runs import ExecResult, ExecWorkspace
from in_process_nodes import InProcessNode

pytestmark = pytest.mark.slow

INTENT = """
step = "{asset}"
purpose = "survival_study"
{inputs}
[outputs.made]
asset = "plain/{asset}"
file = "own/{asset}.csv"
format = "csv"
versions = 1
"""
READS_A = '[inputs.a]\nasset = "plain/a"\nfile = "own/a.csv"\n'


async def run(workspace: ExecWorkspace, asset: str, script: str, inputs: str = "") -> Any:
    workspace.intent.write_text(INTENT.format(asset=asset, inputs=inputs))
    result: ExecResult = await trio.to_thread.run_sync(
        lambda: workspace.run("--json", command=("sh", "-c", script))
    )
    assert result.status == 0, result
    return result.json["outputs"]["made"]["actuation"]


async def publish_failed_verification(node: InProcessNode, version: str) -> None:
    request = VerificationRequest(version, "failed")
    assert (await node.call_api(lambda client: client.publish_verification(request), "operator")).counts


async def test_invalidated_version_is_rolled_back_to_last_valid_version(temp_dir: Path) -> None:
    """Nobody reads in between, and the store keeps one version before: that has to be the one that stands."""
    async with run_solo_node(temp_dir) as node:
        workspace = ExecWorkspace(temp_dir / "work", node.home.path)
        for number in (1, 2, 3):
            version = await run(workspace, "a", f'printf "n\\n{number}\\n" > "$COMITY_OUTPUT_MADE"')
            if number > 1:
                await publish_failed_verification(node, version)
        await run(workspace, "b", 'cp "$COMITY_INPUT_A" "$COMITY_OUTPUT_MADE"', READS_A)
        assert (workspace.own / "b.csv").read_text() == (workspace.own / "a.csv").read_text() == "n\n1\n"
