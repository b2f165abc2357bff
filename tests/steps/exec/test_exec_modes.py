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
    *(Purpose(way, ways=(way,)) for way in EXECUTION_MODES),
    Purpose("either", ways=("sampled", "staged")),
    Purpose("tried", ways=("dry_run", "staged")),
)


class Tried:
    """A bench under a node whose automation may act in every realm."""

    def __init__(self, place: Path, house: InProcessNode, credential: str) -> None:
        self.bench = ExecWorkspace(place / "work", house.home.path)
        self.credential = credential

    async def run(
        self, asset: str, purpose: str, script: str = COUNTS, inputs: str = "", more: str = CSV
    ) -> ExecResult:
        text = INTENT.format(asset=asset, purpose=purpose, inputs=inputs, more=more)
        self.bench.intent.write_text(text)
        options = ("--json", "--credential", self.credential)
        return await trio.to_thread.run_sync(lambda: self.bench.run(*options, command=("sh", "-c", script)))

    def lies(self) -> dict[str, int]:
        """The files that are there for good, with how many rows each has."""
        found = (file for file in self.bench.own.rglob("*.csv") if ".next" not in file.parts)
        return {
            str(file.relative_to(self.bench.own)): len(file.read_text().splitlines()) - 1
            for file in found
            if file.name != "patients.csv"
        }


async def tried(place: Path, house: InProcessNode) -> Tried:
    record = await publish_automation_credential(
        house, subject="node/every", realms=("production", *sorted(ISOLATED_ENVIRONMENTS))
    )
    return Tried(place, house, record.id.hex())


def became(done: ExecResult) -> Any:
    assert done.status == 0, done
    report = done.json
    return report["way"], report["outputs"]["made"]["became"]


async def test_command_runs_in_every_execution_mode(place: Path) -> None:
    async with run_solo_node(place, policy=build_policy_body(purposes=PURPOSES)) as house:
        here = await tried(place, house)
        done = await here.run("a", "dry_run")
        assert became(done) == ("dry_run", "taken_away")
        assert "dry_run" in done.errors, "the command is told"
        assert here.lies() == {}
        said = await house.call_api(
            lambda c: c.get_record(done.json["outputs"]["made"]["actuation"]), "reader"
        )
        assert decode_record(base64.b64decode(said["record"])).header.outcome == "staged"
        assert became(await here.run("a", "sampled")) == ("sampled", "kept_apart")
        assert became(await here.run("a", "isolated")) == ("isolated", "kept_apart")
        apart = {".apart/sampled/a.csv": SAMPLE_ROWS_MAX, ".apart/isolated/a.csv": ROWS}
        assert here.lies() == apart
        # The next process reads what the one before made in the same way; nobody else does.
        assert became(await here.run("b", "sampled", COPIES, READS_A)) == ("sampled", "kept_apart")
        assert here.lies() == apart | {".apart/sampled/b.csv": SAMPLE_ROWS_MAX}
        assert (await here.run("b", "staged", COPIES, READS_A)).status != 0
        assert became(await here.run("a", "staged")) == ("staged", "promoted")
        assert here.lies()["a.csv"] == ROWS
        assert here.bench.list_staged_files() == []


async def test_preview_run_leaves_production_unchanged(place: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with run_solo_node(place, policy=build_policy_body(purposes=PURPOSES)) as house:
        production = Tried(place, house, (await publish_automation_credential(house)).id.hex())
        record = await publish_automation_credential(house, subject="node/pr-12", realms=("preview/pr-12",))
        preview = copy.copy(production)
        preview.credential = record.id.hex()
        assert became(await production.run("a", "staged")) == ("staged", "promoted")
        assert became(await preview.run("a", "staged", "(echo n; seq 2) > $COMITY_OUTPUT_MADE")) == (
            "staged",
            "kept_apart",
        )
        assert preview.lies() == {"a.csv": ROWS, ".apart/preview/pr-12/a.csv": 2}
        # In a branch deployment of Dagster+, a credential for production does not count.
        with monkeypatch.context() as variables:
            variables.setenv("DAGSTER_CLOUD_IS_BRANCH_DEPLOYMENT", "1")
            variables.setenv("DAGSTER_CLOUD_PULL_REQUEST_ID", "12")
            assert became(await production.run("b", "staged", COPIES, READS_A)) == ("staged", "kept_apart")
        assert became(await production.run("b", "staged", COPIES, READS_A)) == ("staged", "promoted")
        # No policy covers this file, so nothing says where a preview of it belongs.
        with monkeypatch.context() as variables:
            variables.setattr(
                "exec_runs.build_clean_environment", partial(build_clean_environment, COMITY_PREVIEW="pr-12")
            )
            text = INTENT.format(asset="x", purpose="staged", inputs="", more=CSV)
            production.bench.intent.write_text(text.replace("plain/x", "uncovered"))
            run = partial(production.bench.run, "--json", command=("sh", "-c", COUNTS))
            done = await trio.to_thread.run_sync(run)
            assert (done.status, "preview_not_apart" in done.output) == (1, True), done
        assert preview.lies() == {
            "a.csv": ROWS,
            "b.csv": ROWS,
            ".apart/preview/pr-12/a.csv": 2,
            ".apart/preview/pr-12/b.csv": 2,
        }


async def test_unsupported_execution_mode_falls_back_or_fails(place: Path) -> None:
    async with run_solo_node(place, policy=build_policy_body(purposes=PURPOSES)) as house:
        here = await tried(place, house)
        # Of bytes that are no table there is no sample; a dry run there is.
        assert became(await here.run("a", "either", more=BYTES)) == ("staged", "promoted")
        assert became(await here.run("a", "tried", more=BYTES)) == ("dry_run", "taken_away")
        done = await here.run("a", "sampled", more=BYTES)
        assert (done.status, done.json["error"]["code"]) == (1, "way_not_possible")
        assert "a purpose that allows `staged`" in done.json["error"]["hint"]
        # What sends a message sends it in a dry run, too.
        sends = f"{CSV}\nexternal_effect = true"
        assert became(await here.run("b", "tried", more=sends)) == ("staged", "promoted")
        done = await here.run("b", "dry_run", more=sends)
        assert (done.status, done.json["error"]["code"]) == (1, "way_not_possible")
