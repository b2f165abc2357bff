"""Tests the previews in `docs/dev.md` by running the commands as written, from the credential to cleanup."""

from __future__ import annotations

import functools
import re
import shlex
from operator import methodcaller
from pathlib import Path
from typing import Any

import dagster as dg
import pytest
import trio

from comity.node.node_dir.node_directory import NodeDirectory
from comity.protocol.exchange.bundle import decode_bundle
from command_line import run_comity
from dagster_runs import NO_COMPUTE_LOGS
from doc_policy_rules import publish_rule
from example_project import read_example_definitions
from in_process_nodes import open_node_group
from released_pipeline import Pipeline
from transcripts import DocumentedCommand, iter_page_steps

pytestmark = pytest.mark.slow

PAGE = Path(__file__).parents[2] / "docs" / "dev.md"
REFERENCE = PAGE.with_name("policy-reference.md")
STORE = 'resources={"io_manager": GovernedFilesIOManager(base="data")})'
REQUIRE = "### Require a preview before production"


def run_command(command: str) -> str:
    """Type a command, and return its output. Runs of Dagster are made in this process."""
    arguments = shlex.split(command)
    variables = {}
    while "=" in arguments[0]:
        name, _, value = arguments.pop(0).partition("=")
        variables[name] = value
    if arguments[0] == "comity":
        return run_comity(*arguments[1:], "--home", "node").output
    if arguments[0] == "ls":
        return "\n".join(sorted(path.name for path in Path(arguments[1]).glob("[!.]*")))
    assert arguments[:5] == ["dagster", "asset", "materialize", "-f", "definitions.py"]
    pipeline = Pipeline(Path("definitions.py"), Path.cwd(), "node", **variables)
    with dg.DagsterInstance.get() as instance:
        selected = ["patients", "partner_export"] if arguments[-1] == "*" else [arguments[-1]]
        result = pipeline.run(*selected, instance=instance)
        return "RUN_SUCCESS" if result.success else str(result.get_step_failure_events())


@pytest.mark.filterwarnings("ignore::dagster.BetaWarning")
async def test_previews_walkthrough_runs_as_documented(
    temp_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(temp_dir)
    (temp_dir / "dagster").mkdir()
    (temp_dir / "dagster" / "dagster.yaml").write_text(NO_COMPUTE_LOGS)
    monkeypatch.setenv("DAGSTER_HOME", str(temp_dir / "dagster"))
    project = read_example_definitions().replace("partner_export])", f"partner_export], {STORE}")
    (temp_dir / "definitions.py").write_text(
        f"from comity.dagster_bridge import GovernedFilesIOManager\n{project}"
    )
    run_comity("init", "clinic.example", "--open", "--listen", "127.0.0.1:0", "--home", "node")
    preview = PAGE.read_text()
    required = REFERENCE.read_text().partition(REQUIRE)[2].partition("\n## ")[0]
    for command in re.findall(r"`(comity coalition [^`]*)`", required):
        run_command(command)
    (rule,) = re.findall(r"^```cedar\n(.*?)^```", required, re.MULTILINE | re.DOTALL)
    publish_rule(run_command, temp_dir, rule)
    async with open_node_group() as node_group:
        node = await node_group.start(NodeDirectory(temp_dir / "node"))
        typed = functools.partial(trio.to_thread.run_sync, run_command)
        steps = [*iter_page_steps(required), *iter_page_steps(preview)]
        assert len(steps) == 7
        for step in steps:
            assert isinstance(step, DocumentedCommand)
            step.assert_output_matches(await typed(step.command))

        # The proof of production's version names the statement on the preview, which names what the preview has made.
        await typed("comity lineage export partner_export --out partner_export.bundle")
        proof = decode_bundle((temp_dir / "partner_export.bundle").read_bytes()).records
        (statement,) = [record for record in proof if record.header.kind == "reference_values"]
        seen: Any = await node.call_api(
            methodcaller("get_record", statement.header.subject[0].hex()), "reader"
        )
        assert (seen["kind"], seen["header"]["realm"]) == ("actuation", "preview/pr-12")

        # Other code has not passed. Its preview can read production's data, and production cannot run it.
        changed = (
            (temp_dir / "definitions.py").read_text().replace("govern(defs)", "govern(defs, wait_max_s=1)")
        )
        (temp_dir / "definitions.py").write_text(changed)
        run = "dagster asset materialize -f definitions.py --select partner_export"
        assert "not_previewed" in await typed(run)
        # A preview that was started again begins with production's data.
        assert "comity preview start pr-12" in await typed(f"COMITY_PREVIEW=pr-12 {run}")
        await typed("comity preview start pr-12 --class data-steward")
        assert await typed(f"COMITY_PREVIEW=pr-12 {run}") == "RUN_SUCCESS"
        assert (await typed("ls data/.apart/preview/pr-12")).split() == [
            "partner_export.parquet",
            "partner_export.parquet.comity",
        ]
