"""The page on `comity exec`: its intent file, its program and its commands, run under a real node."""

from __future__ import annotations

import json
import os
import re
import shlex
import sys
from pathlib import Path
from typing import Any

import dagster as dg
import msgspec
import pandas as pd
import pytest
import trio

from api_calls import solo
from comity.dagster_bridge import GovernedFilesIOManager, govern
from comity.protocol.governance import Policy
from comity.steps.storage.disk.asset_folder import sidecar_of
from comity_process import DEVNULL, PIPE, ComityProcess
from command_line import problem_of
from exec_runs import INTENT, Bench, Done, ended
from houses import environment
from world import COLUMNS, NEEDED, NORTH, policy_body

PAGE = Path(__file__).resolve().parents[3] / "docs/exec.md"
TEXT = PAGE.read_text(encoding="utf-8")


FILES = dict(re.findall(r"[Aa]s `([^`]+)`:\n\n```(?:toml|python)\n(.*?)^```", TEXT, re.MULTILINE | re.DOTALL))
"""The files that the page has people write, by name."""
EXAMPLE, LOWER_TRUST = (
    [line.removeprefix("$ ") for line in block.splitlines()]
    for block in re.findall(r"^```console\n(.*?)^```", TEXT, re.MULTILINE | re.DOTALL)
)
WHOLE = """
import os, shutil
shutil.copy(os.environ["COMITY_INPUT_VISITS"], os.environ["COMITY_OUTPUT_SUMMARY"])
"""
SCRIPT = """#!/bin/sh
head -n 11 "$COMITY_INPUT_VISITS" | cut -d, -f1,2,3,5,6,8 > "$COMITY_OUTPUT_SUMMARY"
"""
"""What the permit leaves: no group of one row. Comity counts by the first column, and then leaves it out."""
VISITS = pd.DataFrame({name: [1] * 5 + [2] * 5 + [99] for name in COLUMNS})


def policy() -> Policy:
    """One that governs what the page names, as others govern `patients` and `released`."""
    body = policy_body()
    called = {"*/patients": "*/visits", "*/released": "*/summary"}
    renamed = (msgspec.structs.replace(r, pattern=called.get(r.pattern, r.pattern)) for r in body.assets)
    return policy_body(assets=tuple(renamed))


class Work:
    """The folder of somebody who follows the page."""

    def __init__(self, place: Path, home: Path) -> None:
        self.folder, self.home = place / "work", home
        (self.folder / "own").mkdir(parents=True)
        for name, text in FILES.items():
            (self.folder / name).write_text(text)
        VISITS.to_csv(self.folder / "export.csv", index=False)

    async def run(self, line: str, status: int = 0) -> Done:
        scripts = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
        given = environment(COMITY_HOME=str(self.home), PATH=scripts)
        words = shlex.split(line)[1:]
        process = ComityProcess(words, given, stdin=DEVNULL, stdout=PIPE, stderr=PIPE, folder=self.folder)
        done = await trio.to_thread.run_sync(ended, process)
        assert done.status == status, (line, done.output, done.errors)
        return done

    def written(self) -> pd.DataFrame:
        return pd.read_csv(self.folder / "own/summary.csv")


def test_commands_of_the_page_exist() -> None:
    commands = [*EXAMPLE, *LOWER_TRUST]
    assert [problem_of(line) for line in commands] == [""] * len(commands)


def test_every_key_of_an_intent_file_is_on_the_page() -> None:
    from comity.steps.exec.plan import PlannedInput, PlannedOutput, ProcessPlan

    of_the_command_line = {"home", "folder", "run", "command", "wait_s", "quiet_output", "ticket"}
    keys = {*ProcessPlan.__struct_fields__} - of_the_command_line - {"inputs", "outputs"}
    for name in keys | {*PlannedInput.__struct_fields__} | {*PlannedOutput.__struct_fields__}:
        assert f"`{name}`" in TEXT, name


def test_the_page_makes_no_asset_that_the_page_on_dagster_makes() -> None:
    """Whoever follows both would have one asset with two makers."""
    pages = "".join(page.read_text() for page in PAGE.parent.glob("dagster*.md"))
    defined = set(re.findall(r"^def (\w+)\(", pages, re.MULTILINE))
    made = set(re.findall(r'^asset = "(\w+)"', TEXT, re.MULTILINE))
    assert made == {"visits", "summary"}
    assert made.isdisjoint(defined)


@pytest.mark.slow
async def test_the_example_of_the_page_under_a_real_node(place: Path) -> None:
    async with solo(place, policy=policy()) as house:
        work = Work(place, house.home.path)
        # What was laid there by hand is no governed input.
        VISITS.to_csv(work.folder / "own/visits.csv", index=False)
        refused = await work.run(EXAMPLE[1], status=1)
        assert "no record of how" in refused.errors
        said = [await work.run(line) for line in EXAMPLE]
        assert (set(work.written().columns), len(work.written())) == (set(NEEDED), 10)
        assert sidecar_of(work.folder / "own/summary.csv").is_file()
        report: Any = json.loads(said[2].output)
        assert (report["outcome"], report["outputs"]["summary"]["became"]) == ("restrict", "promoted")
        # Its lineage is that of any other step.
        assert f"{NORTH}/visits" in said[4].output, said[4].output


@pytest.mark.slow
async def test_what_the_page_says_is_not_made(place: Path) -> None:
    async with solo(place, policy=policy()) as house:
        work = Work(place, house.home.path)
        copy = EXAMPLE[0].partition(" -- ")[2]
        for line in EXAMPLE[:2]:
            await work.run(line)
        # A version of another asset is in nobody's way: the records beside it say whose the place is.
        plan = FILES["import.toml"]
        (work.folder / "others.toml").write_text(plan.replace('asset = "visits"', 'asset = "others"'))
        refused = await work.run(f"comity exec --intent others.toml -- {copy}", status=2)
        assert f"this file is {NORTH}/visits" in refused.errors
        # If Comity may not restrict the output, it could not count the groups by a withheld column.
        (work.folder / "summary.py").write_text(WHOLE)
        (work.folder / "summary.toml").write_text(FILES["summary.toml"] + 'beyond_permit = "discard"\n')
        line = "comity exec --intent summary.toml --json -- python summary.py"
        report = json.loads((await work.run(line, status=1)).output)
        assert (report["status"], report["causes"][0]["code"]) == (None, "obligation_column_missing")
        assert len(work.written()) == 10
        (work.folder / "summary.toml").write_text(FILES["summary.toml"])

        # An altered input is not shown to the command; a forbidden asset is refused; an unnamed one is let through.
        with (work.folder / "own/visits.csv").open("a") as file:
            file.write("\n")
        done = await work.run(line, status=1)
        assert json.loads(done.output)["causes"][0]["code"] == "content_changed"
        for asset, status in (("forbidden/x", 1), ("card", 0)):
            text = plan.replace('asset = "visits"', f'asset = "{asset}"')
            (work.folder / "other.toml").write_text(text.replace("own/visits.csv", "own/other.csv"))
            await work.run(f"comity exec --intent other.toml -- {copy}", status)
        assert (work.folder / "own/other.csv").is_file()


@pytest.mark.slow
async def test_a_script_reads_what_dagster_made_once_its_owner_allows_it(place: Path) -> None:
    async with solo(place, policy=policy()) as house:
        work = Work(place, house.home.path)

        @dg.asset
        def visits() -> pd.DataFrame:
            return VISITS

        base = str(work.folder / "own")
        manager = GovernedFilesIOManager(base=base, home=str(work.home), format="csv")
        defined = dg.Definitions(assets=[visits], resources={"io_manager": manager})
        govern(defined, home=str(work.home), purpose="survival_study", wait_max_s=20.0)
        result = await trio.to_thread.run_sync(
            lambda: dg.materialize([visits], resources={"io_manager": manager})
        )
        assert result.success
        (work.folder / "summary.sh").write_text(SCRIPT)
        (work.folder / "summary.sh").chmod(0o755)
        allow, again = (line.replace("clinic.example", NORTH) for line in LOWER_TRUST)
        again = again.replace("--run ID", "--run night-1")
        deferred = await work.run(again.replace("--run night-1", "--run night-1 --json"), status=75)
        causes = {cause["code"]: cause["parameters"] for cause in json.loads(deferred.output)["causes"]}
        assert causes["trust_slope"]["input"] == f"{NORTH}/visits"
        why = await work.run("comity why night-1")
        shown = f"comity transition publish --asset {NORTH}/summary --type trust --tier-to 0"
        assert sorted(shown.split()) == sorted(allow.split())
        assert shown in why.output
        await work.run(allow)
        await work.run(again.replace("--run", "--wait 60 --run"))
        assert (set(work.written().columns), len(work.written())) == (set(NEEDED), 10)


async def test_a_purpose_that_no_rule_names_is_said_before_anything_is_decided(place: Path) -> None:
    async with solo(place) as house:
        bench = Bench(place / "work", house.home.path)
        assert "warning" not in (await trio.to_thread.run_sync(bench.run)).errors
        bench.intent.write_text(INTENT.replace("survival_study", "survival_studdy"))
        said = (await trio.to_thread.run_sync(bench.run)).errors
        assert "the purpose 'survival_studdy'; there are survival_study, care" in said.splitlines()[0]
