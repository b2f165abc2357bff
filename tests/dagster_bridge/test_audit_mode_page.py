"""Tests `docs/audit-mode.md` by running its commands as written, from enabling audit mode to enforcement."""

from __future__ import annotations

import functools
import re
import shlex
from pathlib import Path

import dagster as dg
import pytest
import trio

from comity.node.client.audit_mode_file import read_audit_mode_patterns
from comity.node.node_dir.node_directory import NodeDirectory
from command_line import run_comity
from dagster_runs import NO_COMPUTE_LOGS
from example_project import read_example_definitions
from in_process_nodes import open_node_group
from released_pipeline import Pipeline
from transcripts import DocumentedCommand, iter_page_steps

pytestmark = pytest.mark.slow

PAGE = Path(__file__).parents[2] / "docs" / "audit-mode.md"
ADVICE = {
    "comity audit-mode end patients": ("partner_export", "Keep running it together with patients"),
    "comity adopt patients --file definitions.py": (
        "Enforce it if this outcome is what you want; otherwise, change the rule personal-stays",
        "first allow NULL in the columns with the class personal",
        "comity audit-mode end partner_export",
    ),
}
"""The report after some commands of the page."""
OBSERVED = re.compile("under observation|in audit mode")


def run_command(command: str) -> str:
    """Type a command, and return its output. Runs of Dagster are made in this process."""
    arguments = shlex.split(command)
    if arguments[0] == "comity":
        return run_comity(*arguments[1:], "--home", "node").output
    assert arguments[:5] == ["dagster", "asset", "materialize", "-f", "definitions.py"]
    pipeline = Pipeline(Path("definitions.py"), Path.cwd(), "node")
    assets = ["patients", "partner_export"] if arguments[-1] == "*" else [arguments[-1]]
    with dg.DagsterInstance.get() as instance:
        return "RUN_SUCCESS" if pipeline.run(*assets, instance=instance).success else "RUN_FAILURE"


@pytest.mark.filterwarnings("ignore::dagster.BetaWarning")
async def test_audit_mode_walkthrough_ends_in_enforcement(
    temp_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(temp_dir)
    (temp_dir / "dagster").mkdir()
    (temp_dir / "dagster" / "dagster.yaml").write_text(NO_COMPUTE_LOGS)
    monkeypatch.setenv("DAGSTER_HOME", str(temp_dir / "dagster"))
    (temp_dir / "definitions.py").write_text(read_example_definitions())
    run_comity("init", "clinic.example", "--open", "--listen", "127.0.0.1:0", "--home", "node")
    async with open_node_group() as node_group:
        await node_group.start(NodeDirectory(temp_dir / "node"))
        typed = functools.partial(trio.to_thread.run_sync, run_command)
        steps = list(iter_page_steps(PAGE.read_text()))
        assert len(steps) == 9
        for step in steps:
            assert isinstance(step, DocumentedCommand)
            step.assert_output_matches(await typed(step.command))
            if step.command in ADVICE:
                DocumentedCommand("", "the report", ADVICE[step.command]).assert_output_matches(
                    await typed("comity audit-mode report")
                )
            if step.command.startswith("comity adopt"):
                assert OBSERVED.search(await typed("comity why partner_export"))
        assert "restrict" in await typed("comity why partner_export --json")

        # Adopting unchanged data clears the doubt about an adopted source, but must not discard a step's lineage.
        for command in (
            "audit-mode start '*/**' partner_export",
            "audit-mode end '*/**'",
            "adopt '*' --file definitions.py --allow-skip",
        ):
            await typed(f"comity {command}")
        assert "overwritten" not in await typed("comity why patients")
        assert "overwritten" in await typed("comity why partner_export")


def test_node_can_be_initialized_in_audit_mode(temp_dir: Path) -> None:
    run_comity(
        "node",
        "init",
        "--member",
        "clinic.example",
        "--listen",
        "127.0.0.1:0",
        "--observe",
        temp_dir / "node",
    )
    assert read_audit_mode_patterns(temp_dir / "node").patterns == ("*/**",)
