"""Tests the intent files, script, and commands that the manual shows for `comity exec` against a real node."""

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

PAGE = Path(__file__).resolve().parents[3] / "docs/python.md"
REFERENCE = PAGE.with_name("stores-reference.md").read_text(encoding="utf-8")
TEXT = (
    PAGE.read_text(encoding="utf-8").partition("## Run any command")[2]
    + REFERENCE[REFERENCE.index("## Commands under comity exec") : REFERENCE.index("## Column types")]
)


FILES = dict(re.findall(r"[Aa]s `([^`]+)`:\n\n```(?:toml|sh)\n(.*?)^```", TEXT, re.MULTILINE | re.DOTALL))
"""The files that the page has people write, by name."""
TYPED = [step for step in iter_page_steps(TEXT) if isinstance(step, DocumentedCommand)]
IMPORT, EXPORT, _, ALLOW, RETRY = (step.command for step in TYPED)
PURPOSE = 'purpose = "survival_study"\n'
SCRIPT = """
head -n 11 "$COMITY_INPUT_PATIENTS" | cut -d, -f1,2,3,5,6,8 > "$COMITY_OUTPUT_EXPORT"
"""
"""What the permit leaves: no group of one row. Comity counts by the first column, and then leaves it out."""
VISITS = pd.DataFrame({name: [1] * 5 + [2] * 5 + [99] for name in COLUMNS})


def build_export_policy() -> Policy:
    """One that governs `partner_export` as others govern `released`: it also asks for a minimum group size."""
    new_patterns = {"*/released": "*/partner_export"}
    entries = build_policy_body().assets
    renamed = (msgspec.structs.replace(r, pattern=new_patterns.get(r.pattern, r.pattern)) for r in entries)
    return build_policy_body(assets=tuple(renamed))


class ExampleProject:
    """The folder of somebody who follows the page. Each intent file begins with `first`."""

    def __init__(
        self, directory: Path, home: Path, source: pd.DataFrame = VISITS, first: str = PURPOSE
    ) -> None:
        self.folder = directory / "work"
        self.home = home
        (self.folder / "data").mkdir(parents=True)
        for name, text in FILES.items():
            (self.folder / name).write_text(first + text if name.endswith(".toml") else text)
        source.to_csv(self.folder / "source.csv", index=False)

    async def run(self, line: str, status: int = 0) -> ExecResult:
        search_path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
        environment = build_clean_environment(COMITY_HOME=str(self.home), PATH=search_path)
        arguments = shlex.split(line)[1:]
        process = ComityProcess(
            arguments, environment, stdin=DEVNULL, stdout=PIPE, stderr=PIPE, folder=self.folder
        )
        result = await trio.to_thread.run_sync(wait_for_result, process)
        assert result.status == status, (line, result.output, result.errors)
        return result

    def written(self) -> pd.DataFrame:
        return pd.read_csv(self.folder / "data/partner_export.csv")


def test_documented_commands_exist() -> None:
    assert [find_usage_error(step.command) for step in TYPED] == [""] * len(TYPED)


def test_reference_documents_every_intent_file_key() -> None:
    from comity.steps.exec.intent_file import PlannedInput, PlannedOutput, ProcessPlan

    reference = (PAGE.parent / "reference/intent-file.md").read_text()
    command_line_fields = {"home", "folder", "run", "command", "wait_s", "quiet_output", "ticket"}
    keys = {*ProcessPlan.__struct_fields__} - command_line_fields
    for name in keys | {*PlannedInput.__struct_fields__} | {*PlannedOutput.__struct_fields__}:
        assert f"| `{name}` |" in reference, name


@pytest.mark.slow
def test_documented_example_runs_against_real_node(temp_dir: Path) -> None:
    rows = {"patient_id": ["p1", "p2"], "email": ["a@b.org", "c@d.org"], "ward": ["n", "s"], "days": [3, 0]}
    with run_documented_clinic() as node:
        project = ExampleProject(temp_dir, node.home, pd.DataFrame(rows), first="")
        # What was laid there by hand is no governed input.
        shutil.copy(project.folder / "source.csv", project.folder / "data/patients.csv")
        assert "no materialization record for" in trio.run(project.run, EXPORT, 1).errors
        for step in TYPED[:3]:
            result = trio.run(project.run, step.command)
            step.assert_output_matches(result.output + result.errors)
        assert project.written().to_dict("list") == {"ward": ["n"], "days": [3]}
        assert get_sidecar_path(project.folder / "data/partner_export.csv").is_file()
        report: Any = json.loads(
            trio.run(project.run, EXPORT.replace(" -- ", " --wait 600 --json -- ")).output
        )
        assert (report["outcome"], report["outputs"]["export"]["became"]) == ("restrict", "promoted")


@pytest.mark.slow
async def test_documented_failure_cases_commit_nothing(temp_dir: Path) -> None:
    async with run_solo_node(temp_dir, policy=build_export_policy()) as node:
        project = ExampleProject(temp_dir, node.home.path)
        copy = IMPORT.partition(" -- ")[2]
        for line in (IMPORT, EXPORT):
            await project.run(line)
        assert (set(project.written().columns), len(project.written())) == (set(NEEDED), 10)
        # A version of another asset is in nobody's way: the records beside it say whose the place is.
        plan = PURPOSE + FILES["import.toml"]
        (project.folder / "others.toml").write_text(plan.replace('asset = "patients"', 'asset = "others"'))
        refused = await project.run(f"comity exec --intent others.toml -- {copy}", status=2)
        assert f"this file contains {NORTH}/patients" in refused.errors
        # If Comity may not restrict the output, it could not count the groups by a withheld column.
        (project.folder / "export.toml").write_text(
            f'{PURPOSE}{FILES["export.toml"]}beyond_permit = "discard"\n'
        )
        line = EXPORT.replace(" -- ", " --json -- ")
        report = json.loads((await project.run(line, status=1)).output)
        assert (report["status"], report["causes"][0]["code"]) == (None, "obligation_column_missing")
        assert len(project.written()) == 10
        (project.folder / "export.toml").write_text(PURPOSE + FILES["export.toml"])

        # An altered input is not shown to the command; a forbidden asset is refused; an unnamed one is let through.
        with (project.folder / "data/patients.csv").open("a") as file:
            file.write("\n")
        result = await project.run(line, status=1)
        assert json.loads(result.output)["causes"][0]["code"] == "content_changed"
        for asset, status in (("forbidden/x", 1), ("card", 0)):
            text = plan.replace('asset = "patients"', f'asset = "{asset}"')
            (project.folder / "other.toml").write_text(text.replace("data/patients.csv", "data/other.csv"))
            await project.run(f"comity exec --intent other.toml -- {copy}", status)
        assert (project.folder / "data/other.csv").is_file()


@pytest.mark.slow
async def test_script_reads_dagster_output_once_owner_allows_trust_downgrade(temp_dir: Path) -> None:
    async with run_solo_node(temp_dir, policy=build_export_policy()) as node:
        project = ExampleProject(temp_dir, node.home.path)

        @dg.asset
        def patients() -> pd.DataFrame:
            return VISITS

        base = str(project.folder / "data")
        manager = GovernedFilesIOManager(base=base, home=str(project.home), format="csv")
        defined = dg.Definitions(assets=[patients], resources={"io_manager": manager})
        govern(defined, home=str(project.home), purpose="survival_study", wait_max_s=20.0)
        result = await trio.to_thread.run_sync(
            lambda: dg.materialize([patients], resources={"io_manager": manager})
        )
        assert result.success
        (project.folder / "export.sh").write_text(SCRIPT)
        allow_command = ALLOW.replace("clinic.example", NORTH)
        retry_command = RETRY.replace("--run ID", "--run night-1")
        deferred_result = await project.run(
            retry_command.replace("--run night-1", "--run night-1 --json"), status=75
        )
        causes = {
            cause["code"]: cause["parameters"] for cause in json.loads(deferred_result.output)["causes"]
        }
        assert causes["trust_slope"]["input"] == f"{NORTH}/patients"
        why = await project.run("comity why night-1")
        suggested_command = (
            f"comity transition publish --asset {NORTH}/partner_export --type trust --min-tier 0"
        )
        assert sorted(suggested_command.split()) == sorted(allow_command.split())
        assert suggested_command in why.output
        printed = await project.run(retry_command, status=75)
        (printed_command,) = re.findall("comity transition publish .*", printed.errors)
        await project.run(printed_command)
        await project.run(retry_command.replace("--run", "--wait 60 --run"))
        assert (set(project.written().columns), len(project.written())) == (set(NEEDED), 10)


@pytest.mark.slow
async def test_warns_about_unknown_purpose_before_decision(temp_dir: Path) -> None:
    async with run_solo_node(temp_dir) as node:
        workspace = ExecWorkspace(temp_dir / "work", node.home.path)
        assert "warning" not in (await trio.to_thread.run_sync(workspace.run)).errors
        workspace.intent.write_text(INTENT.replace("survival_study", "survival_studdy"))
        errors = (await trio.to_thread.run_sync(workspace.run)).errors
        assert re.search(r"'survival_studdy'.* known purposes: survival_study, care", errors.splitlines()[0])
