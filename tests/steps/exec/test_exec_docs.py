"""Tests the intent files, script, and commands in `docs/exec.md` against a real node."""

from __future__ import annotations

import json
import os
import re
import shlex
import shutil
import sys
from pathlib import Path
from typing import Any

import dagster as dg
import msgspec
import pandas as pd
import pytest
import trio

from api_calls import run_solo_node
from comity.dagster_bridge import GovernedFilesIOManager, govern
from comity.protocol.bodies.governance import Policy
from comity.steps.storage.disk.asset_folder import get_sidecar_path
from comity_process import DEVNULL, PIPE, ComityProcess
from command_line import find_usage_error
from exec_runs import INTENT, ExecResult, ExecWorkspace, wait_for_result
from in_process_nodes import build_clean_environment
from memory_coalition import COLUMNS, NEEDED, NORTH, build_policy_body
from script_clinic import run_documented_clinic
from transcripts import DocumentedCommand, iter_page_steps

pytestmark = pytest.mark.xdist_group("exec")

PAGE = Path(__file__).resolve().parents[3] / "docs/exec.md"
TEXT = PAGE.read_text(encoding="utf-8")


FILES = dict(re.findall(r"[Aa]s `([^`]+)`:\n\n```(?:toml|sh)\n(.*?)^```", TEXT, re.MULTILINE | re.DOTALL))
"""The files that the page has people write, by name."""
TYPED = [step for step in iter_page_steps(TEXT) if isinstance(step, DocumentedCommand)]
IMPORT, EXPORT, _, ALLOW, AGAIN = (step.command for step in TYPED)
PURPOSE = 'purpose = "survival_study"\n'
SCRIPT = """
head -n 11 "$COMITY_INPUT_PATIENTS" | cut -d, -f1,2,3,5,6,8 > "$COMITY_OUTPUT_EXPORT"
"""
"""What the permit leaves: no group of one row. Comity counts by the first column, and then leaves it out."""
VISITS = pd.DataFrame({name: [1] * 5 + [2] * 5 + [99] for name in COLUMNS})


def policy() -> Policy:
    """One that governs `partner_export` as others govern `released`: it also asks for a minimum group size."""
    called = {"*/released": "*/partner_export"}
    entries = build_policy_body().assets
    renamed = (msgspec.structs.replace(r, pattern=called.get(r.pattern, r.pattern)) for r in entries)
    return build_policy_body(assets=tuple(renamed))


class Work:
    """The folder of somebody who follows the page. Each intent file begins with `first`."""

    def __init__(self, place: Path, home: Path, source: pd.DataFrame = VISITS, first: str = PURPOSE) -> None:
        self.folder = place / "work"
        self.home = home
        (self.folder / "data").mkdir(parents=True)
        for name, text in FILES.items():
            (self.folder / name).write_text(first + text if name.endswith(".toml") else text)
        source.to_csv(self.folder / "source.csv", index=False)

    async def run(self, line: str, status: int = 0) -> ExecResult:
        scripts = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
        given = build_clean_environment(COMITY_HOME=str(self.home), PATH=scripts)
        words = shlex.split(line)[1:]
        process = ComityProcess(words, given, stdin=DEVNULL, stdout=PIPE, stderr=PIPE, folder=self.folder)
        done = await trio.to_thread.run_sync(wait_for_result, process)
        assert done.status == status, (line, done.output, done.errors)
        return done

    def written(self) -> pd.DataFrame:
        return pd.read_csv(self.folder / "data/partner_export.csv")


def test_documented_commands_exist() -> None:
    assert [find_usage_error(step.command) for step in TYPED] == [""] * len(TYPED)


def test_reference_documents_every_intent_file_key() -> None:
    from comity.steps.exec.intent_file import PlannedInput, PlannedOutput, ProcessPlan

    reference = (PAGE.parent / "reference/intent-file.md").read_text()
    of_the_command_line = {"home", "folder", "run", "command", "wait_s", "quiet_output", "ticket"}
    keys = {*ProcessPlan.__struct_fields__} - of_the_command_line
    for name in keys | {*PlannedInput.__struct_fields__} | {*PlannedOutput.__struct_fields__}:
        assert f"| `{name}` |" in reference, name


@pytest.mark.slow
def test_documented_example_runs_against_real_node(place: Path) -> None:
    rows = {"patient_id": ["p1", "p2"], "email": ["a@b.org", "c@d.org"], "ward": ["n", "s"], "days": [3, 0]}
    with run_documented_clinic() as node:
        work = Work(place, node.home, pd.DataFrame(rows), first="")
        # What was laid there by hand is no governed input.
        shutil.copy(work.folder / "source.csv", work.folder / "data/patients.csv")
        assert "no materialization record for" in trio.run(work.run, EXPORT, 1).errors
        for step in TYPED[:3]:
            done = trio.run(work.run, step.command)
            step.require_shown(done.output + done.errors)
        assert work.written().to_dict("list") == {"ward": ["n"], "days": [3]}
        assert get_sidecar_path(work.folder / "data/partner_export.csv").is_file()
        report: Any = json.loads(trio.run(work.run, EXPORT.replace(" -- ", " --wait 600 --json -- ")).output)
        assert (report["outcome"], report["outputs"]["export"]["became"]) == ("restrict", "promoted")


@pytest.mark.slow
async def test_documented_failure_cases_commit_nothing(place: Path) -> None:
    async with run_solo_node(place, policy=policy()) as house:
        work = Work(place, house.home.path)
        copy = IMPORT.partition(" -- ")[2]
        for line in (IMPORT, EXPORT):
            await work.run(line)
        assert (set(work.written().columns), len(work.written())) == (set(NEEDED), 10)
        # A version of another asset is in nobody's way: the records beside it say whose the place is.
        plan = PURPOSE + FILES["import.toml"]
        (work.folder / "others.toml").write_text(plan.replace('asset = "patients"', 'asset = "others"'))
        refused = await work.run(f"comity exec --intent others.toml -- {copy}", status=2)
        assert f"this file contains {NORTH}/patients" in refused.errors
        # If Comity may not restrict the output, it could not count the groups by a withheld column.
        (work.folder / "export.toml").write_text(
            f'{PURPOSE}{FILES["export.toml"]}beyond_permit = "discard"\n'
        )
        line = EXPORT.replace(" -- ", " --json -- ")
        report = json.loads((await work.run(line, status=1)).output)
        assert (report["status"], report["causes"][0]["code"]) == (None, "obligation_column_missing")
        assert len(work.written()) == 10
        (work.folder / "export.toml").write_text(PURPOSE + FILES["export.toml"])

        # An altered input is not shown to the command; a forbidden asset is refused; an unnamed one is let through.
        with (work.folder / "data/patients.csv").open("a") as file:
            file.write("\n")
        done = await work.run(line, status=1)
        assert json.loads(done.output)["causes"][0]["code"] == "content_changed"
        for asset, status in (("forbidden/x", 1), ("card", 0)):
            text = plan.replace('asset = "patients"', f'asset = "{asset}"')
            (work.folder / "other.toml").write_text(text.replace("data/patients.csv", "data/other.csv"))
            await work.run(f"comity exec --intent other.toml -- {copy}", status)
        assert (work.folder / "data/other.csv").is_file()


@pytest.mark.slow
async def test_script_reads_dagster_output_once_owner_allows_trust_downgrade(place: Path) -> None:
    async with run_solo_node(place, policy=policy()) as house:
        work = Work(place, house.home.path)

        @dg.asset
        def patients() -> pd.DataFrame:
            return VISITS

        base = str(work.folder / "data")
        manager = GovernedFilesIOManager(base=base, home=str(work.home), format="csv")
        defined = dg.Definitions(assets=[patients], resources={"io_manager": manager})
        govern(defined, home=str(work.home), purpose="survival_study", wait_max_s=20.0)
        result = await trio.to_thread.run_sync(
            lambda: dg.materialize([patients], resources={"io_manager": manager})
        )
        assert result.success
        (work.folder / "export.sh").write_text(SCRIPT)
        allow = ALLOW.replace("clinic.example", NORTH)
        again = AGAIN.replace("--run ID", "--run night-1")
        deferred = await work.run(again.replace("--run night-1", "--run night-1 --json"), status=75)
        causes = {cause["code"]: cause["parameters"] for cause in json.loads(deferred.output)["causes"]}
        assert causes["trust_slope"]["input"] == f"{NORTH}/patients"
        why = await work.run("comity why night-1")
        shown = f"comity transition publish --asset {NORTH}/partner_export --type trust --min-tier 0"
        assert sorted(shown.split()) == sorted(allow.split())
        assert shown in why.output
        await work.run(allow)
        await work.run(again.replace("--run", "--wait 60 --run"))
        assert (set(work.written().columns), len(work.written())) == (set(NEEDED), 10)


@pytest.mark.slow
async def test_warns_about_unknown_purpose_before_decision(place: Path) -> None:
    async with run_solo_node(place) as house:
        bench = ExecWorkspace(place / "work", house.home.path)
        assert "warning" not in (await trio.to_thread.run_sync(bench.run)).errors
        bench.intent.write_text(INTENT.replace("survival_study", "survival_studdy"))
        said = (await trio.to_thread.run_sync(bench.run)).errors
        assert re.search(r"'survival_studdy'.* known purposes: survival_study, care", said.splitlines()[0])
