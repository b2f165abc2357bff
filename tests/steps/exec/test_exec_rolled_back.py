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


async def run(bench: ExecWorkspace, asset: str, script: str, inputs: str = "") -> Any:
    bench.intent.write_text(INTENT.format(asset=asset, inputs=inputs))
    done: ExecResult = await trio.to_thread.run_sync(
        lambda: bench.run("--json", command=("sh", "-c", script))
    )
    assert done.status == 0, done
    return done.json["outputs"]["made"]["actuation"]


async def fail(house: InProcessNode, version: str) -> None:
    form = VerificationRequest(version, "failed")
    assert (await house.call_api(lambda client: client.publish_verification(form), "operator")).counts


async def test_invalidated_version_is_rolled_back_to_last_valid_version(place: Path) -> None:
    """Nobody reads in between, and the store keeps one version before: that has to be the one that stands."""
    async with run_solo_node(place) as house:
        bench = ExecWorkspace(place / "work", house.home.path)
        for number in (1, 2, 3):
            version = await run(bench, "a", f'printf "n\\n{number}\\n" > "$COMITY_OUTPUT_MADE"')
            if number > 1:
                await fail(house, version)
        await run(bench, "b", 'cp "$COMITY_INPUT_A" "$COMITY_OUTPUT_MADE"', READS_A)
        assert (bench.own / "b.csv").read_text() == (bench.own / "a.csv").read_text() == "n\n1\n"
