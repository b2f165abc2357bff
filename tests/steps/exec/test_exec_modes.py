"""Tests, with a real node, that `comity exec` supports each execution mode or reports that it cannot."""

from __future__ import annotations

import base64
import copy
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import trio

from api_calls import publish_automation_credential, run_solo_node
from comity.protocol.bodies.governance import Purpose
from comity.protocol.decision_inputs.execution_modes import EXECUTION_MODES, ISOLATED_ENVIRONMENTS
from comity.protocol.serialization.envelope import decode_record
from comity.steps.storage.samples_and_previews import SAMPLE_ROWS_MAX
from exec_runs import ExecResult, ExecWorkspace
from in_process_nodes import InProcessNode, build_clean_environment
from memory_coalition import build_policy_body

pytestmark = pytest.mark.slow

INTENT = """
step = "{asset}"
purpose = "{purpose}"
{inputs}
[outputs.made]
asset = "plain/{asset}"
file = "own/{asset}.csv"
{more}
"""
READS_A = '[inputs.a]\nasset = "plain/a"\nfile = "own/a.csv"\n'
CSV = 'format = "csv"'
BYTES = 'format = "file"\nmedia_type = "application/pdf"'
ROWS = 3 * SAMPLE_ROWS_MAX
COUNTS = f'(echo n; seq {ROWS}) > "$COMITY_OUTPUT_MADE"; echo $COMITY_WAY'
COPIES = 'cp "$COMITY_INPUT_A" "$COMITY_OUTPUT_MADE"'

PURPOSES = (
    *(Purpose(mode, ways=(mode,)) for mode in EXECUTION_MODES),
    Purpose("either", ways=("sampled", "staged")),
    Purpose("tried", ways=("dry_run", "staged")),
)


class ModeRunner:
    """A bench under a node whose automation may act in every realm."""

    def __init__(self, directory: Path, node: InProcessNode, credential: str) -> None:
        self.workspace = ExecWorkspace(directory / "work", node.home.path)
        self.credential = credential

    async def run(
        self, asset: str, purpose: str, script: str = COUNTS, inputs: str = "", more: str = CSV
    ) -> ExecResult:
        text = INTENT.format(asset=asset, purpose=purpose, inputs=inputs, more=more)
        self.workspace.intent.write_text(text)
        options = ("--json", "--credential", self.credential)
        return await trio.to_thread.run_sync(
            lambda: self.workspace.run(*options, command=("sh", "-c", script))
        )

    def count_stored_rows(self) -> dict[str, int]:
        """The files that are there for good, with how many rows each has."""
        files = (file for file in self.workspace.own.rglob("*.csv") if ".next" not in file.parts)
        return {
            str(file.relative_to(self.workspace.own)): len(file.read_text().splitlines()) - 1
            for file in files
            if file.name != "patients.csv"
        }


async def create_runner(directory: Path, node: InProcessNode) -> ModeRunner:
    record = await publish_automation_credential(
        node, subject="node/every", realms=("production", *sorted(ISOLATED_ENVIRONMENTS))
    )
    return ModeRunner(directory, node, record.id.hex())


def get_mode_and_outcome(result: ExecResult) -> Any:
    assert result.status == 0, result
    report = result.json
    return report["way"], report["outputs"]["made"]["became"]


async def test_command_runs_in_every_execution_mode(temp_dir: Path) -> None:
    async with run_solo_node(temp_dir, policy=build_policy_body(purposes=PURPOSES)) as node:
        runner = await create_runner(temp_dir, node)
        result = await runner.run("a", "dry_run")
        assert get_mode_and_outcome(result) == ("dry_run", "taken_away")
        assert "dry_run" in result.errors, "the command is told"
        assert runner.count_stored_rows() == {}
        record = await node.call_api(
            lambda c: c.get_record(result.json["outputs"]["made"]["actuation"]), "reader"
        )
        assert decode_record(base64.b64decode(record["record"])).header.outcome == "staged"
        assert get_mode_and_outcome(await runner.run("a", "sampled")) == ("sampled", "kept_apart")
        assert get_mode_and_outcome(await runner.run("a", "isolated")) == ("isolated", "kept_apart")
        isolated_files = {".apart/sampled/a.csv": SAMPLE_ROWS_MAX, ".apart/isolated/a.csv": ROWS}
        assert runner.count_stored_rows() == isolated_files
        # The next process reads what the one before made in the same way; nobody else does.
        assert get_mode_and_outcome(await runner.run("b", "sampled", COPIES, READS_A)) == (
            "sampled",
            "kept_apart",
        )
        assert runner.count_stored_rows() == isolated_files | {".apart/sampled/b.csv": SAMPLE_ROWS_MAX}
        assert (await runner.run("b", "staged", COPIES, READS_A)).status != 0
        assert get_mode_and_outcome(await runner.run("a", "staged")) == ("staged", "promoted")
        assert runner.count_stored_rows()["a.csv"] == ROWS
        assert runner.workspace.list_staged_files() == []


async def test_preview_run_leaves_production_unchanged(
    temp_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with run_solo_node(temp_dir, policy=build_policy_body(purposes=PURPOSES)) as node:
        production_runner = ModeRunner(temp_dir, node, (await publish_automation_credential(node)).id.hex())
        record = await publish_automation_credential(node, subject="node/pr-12", realms=("preview/pr-12",))
        preview = copy.copy(production_runner)
        preview.credential = record.id.hex()
        assert get_mode_and_outcome(await production_runner.run("a", "staged")) == ("staged", "promoted")
        assert get_mode_and_outcome(
            await preview.run("a", "staged", "(echo n; seq 2) > $COMITY_OUTPUT_MADE")
        ) == (
            "staged",
            "kept_apart",
        )
        assert preview.count_stored_rows() == {"a.csv": ROWS, ".apart/preview/pr-12/a.csv": 2}
        # In a branch deployment of Dagster+, a credential for production does not count.
        with monkeypatch.context() as variables:
            variables.setenv("DAGSTER_CLOUD_IS_BRANCH_DEPLOYMENT", "1")
            variables.setenv("DAGSTER_CLOUD_PULL_REQUEST_ID", "12")
            assert get_mode_and_outcome(await production_runner.run("b", "staged", COPIES, READS_A)) == (
                "staged",
                "kept_apart",
            )
        assert get_mode_and_outcome(await production_runner.run("b", "staged", COPIES, READS_A)) == (
            "staged",
            "promoted",
        )
        # No policy covers this file, so nothing says where a preview of it belongs.
        with monkeypatch.context() as variables:
            variables.setattr(
                "exec_runs.build_clean_environment", partial(build_clean_environment, COMITY_PREVIEW="pr-12")
            )
            text = INTENT.format(asset="x", purpose="staged", inputs="", more=CSV)
            production_runner.workspace.intent.write_text(text.replace("plain/x", "uncovered"))
            run = partial(production_runner.workspace.run, "--json", command=("sh", "-c", COUNTS))
            result = await trio.to_thread.run_sync(run)
            assert (result.status, "preview_not_apart" in result.output) == (1, True), result
        assert preview.count_stored_rows() == {
            "a.csv": ROWS,
            "b.csv": ROWS,
            ".apart/preview/pr-12/a.csv": 2,
            ".apart/preview/pr-12/b.csv": 2,
        }


async def test_unsupported_execution_mode_falls_back_or_fails(temp_dir: Path) -> None:
    async with run_solo_node(temp_dir, policy=build_policy_body(purposes=PURPOSES)) as node:
        runner = await create_runner(temp_dir, node)
        # Of bytes that are no table there is no sample; a dry run there is.
        assert get_mode_and_outcome(await runner.run("a", "either", more=BYTES)) == ("staged", "promoted")
        assert get_mode_and_outcome(await runner.run("a", "tried", more=BYTES)) == ("dry_run", "taken_away")
        result = await runner.run("a", "sampled", more=BYTES)
        assert (result.status, result.json["error"]["code"]) == (1, "way_not_possible")
        assert "a purpose that allows `staged`" in result.json["error"]["hint"]
        # What sends a message sends it in a dry run, too.
        sends = f"{CSV}\nexternal_effect = true"
        assert get_mode_and_outcome(await runner.run("b", "tried", more=sends)) == ("staged", "promoted")
        result = await runner.run("b", "dry_run", more=sends)
        assert (result.status, result.json["error"]["code"]) == (1, "way_not_possible")
