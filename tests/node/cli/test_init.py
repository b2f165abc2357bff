"""Tests `comity init`, which creates a node directory, a policy for the project, and a single-member coalition."""

from __future__ import annotations

from pathlib import Path

import pytest

from comity.node.coalition.coalition_file import read_coalition_file
from comity.node.dev.project import NoProjectError, find_projects
from comity.node.node_dir.config import read_config
from comity.node.node_dir.node_directory import NodeDirectory
from command_line import CommandResult, run_comity

COMPONENTS = """
from pathlib import Path
import dagster as dg

@dg.definitions
def defs():
    return dg.load_from_defs_folder(path_within_project=Path(__file__).parent)
"""
PATIENTS = """
import dagster as dg
import pandas as pd

@dg.asset(deps=["register"], partitions_def=dg.DailyPartitionsDefinition("2026-01-01"))
def patients():
    return pd.read_sql("patients", None)[["email", "time"]]
"""
EXPORTS = """
import dagster as dg

@dg.asset(key=["exports", "patients"])
def exported(patients):
    return patients[["email", "time"]]

defs = dg.Definitions([exported, dg.AssetSpec("patients")])
"""
PERMIT = '@id("a") permit(principal, action, resource);'


def write_file(path: Path, text: str) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)


def run_init(home: Path, *arguments: str, status: int = 0) -> CommandResult:
    return run_comity("init", *arguments, "--home", home, "--listen", "127.0.0.1:0", status=status)


@pytest.fixture
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    folder = tmp_path / "project"
    folder.mkdir()
    monkeypatch.chdir(folder)
    return folder


@pytest.mark.slow
def test_init_proposes_policy_for_multiple_code_locations(project: Path, tmp_path: Path) -> None:
    """Two have a module of the same name, one has components, and one does not load."""
    names = ("clinic", "partner", "broken")
    listed = "\n".join(f'[[workspace.projects]]\npath = "{name}"' for name in names)
    write_file(project / "dg.toml", f'directory_type = "workspace"\n{listed}\n')
    write_file(project / "clinic/pyproject.toml", '[tool.dg.project]\nroot_module = "clinic"\n')
    write_file(project / "clinic/src/clinic/__init__.py", "")
    write_file(project / "clinic/src/clinic/definitions.py", COMPONENTS)
    write_file(project / "clinic/src/clinic/defs/patients.py", PATIENTS)
    write_file(project / "partner/definitions.py", EXPORTS)
    write_file(project / "broken/definitions.py", "import a_module_that_is_missing\n")
    home = tmp_path / "node"
    result = run_init(home, "clinic.example", "--json").json
    assert {proposal["asset"]: proposal["withheld"] for proposal in result["proposals"]} == {
        "exports/patients": ["email"],
        "patients": [],
    }
    (unread,) = result["unread"]
    assert unread["location"].endswith("broken/definitions.py")
    assert "a_module_that_is_missing" in unread["traceback"][-1]
    assert result["written"] == ["comity/taxonomy.toml", "comity/policy.cedar", "comity/policy.toml"]
    assert '"*/register"' not in (project / "comity/policy.toml").read_text()
    assert run_comity("policy", "lint", "comity/policy.toml", "--strict", "--home", home).output
    (credential,) = read_coalition_file(NodeDirectory(home).coalition).get_records_by_kind("credential")
    assert credential.header.name == "spiffe://clinic.example/automation/pipeline"
    assert f'COMITY_HOME={home}"' in Path(result["service"]).read_text()


def test_init_uses_existing_policy_files(
    project: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """They can be at the root of the repository."""
    run_comity("policy", "template", "comity")
    (project / ".git").mkdir()
    before = {path: path.read_bytes() for path in (project / "comity").iterdir()}
    write_file(project / "shop/pyproject.toml", '[tool.dg.project]\nroot_module = "shop"\n')
    write_file(project / "shop/src/shop/__init__.py", "")
    write_file(project / "shop/src/shop/definitions.py", EXPORTS)
    monkeypatch.chdir(project / "shop")
    output = run_init(tmp_path / "node", "clinic.example", "--verbose").output
    assert "../comity/policy.toml is now active. The existing file was not modified." in output
    assert "comity audit-mode start '*/**'" in output
    assert "comity adopt '*' --module shop.definitions" in output
    assert 'pattern = "*/exports/patients"' in output
    assert {path: path.read_bytes() for path in (project / "comity").iterdir()} == before
    assert read_config(tmp_path / "node/node.toml").purpose == "survival_study"
    output = run_init(tmp_path / "node", "clinic.example", status=2).errors
    assert "already contains a node, so nothing was changed" in output


@pytest.mark.slow
def test_init_gives_a_pipeline_project_one_next_step(project: Path, tmp_path: Path) -> None:
    write_file(project / "definitions.py", EXPORTS)
    summary, _, step = run_init(tmp_path / "node", "clinic.example").output.partition("\nNext, ")
    assert "govern(defs)" in summary
    commands = [line.split()[:2] for line in step.splitlines()[1:]]
    assert commands[-2:] == [["comity", "node"], ["comity", "audit-mode"]]


def test_init_reports_errors_before_creating_node_directory(project: Path, tmp_path: Path) -> None:
    home = tmp_path / "node"
    assert "comity init clinic-north.example" in run_init(home, status=2).errors
    assert "clinic does not look like a domain" in run_init(home, "clinic", status=2).errors
    assert "in lowercase" in run_init(home, "Clinic.example", status=2).errors
    assert "No such file or directory" in run_init(home, "a.example", "--dagster", "nowhere", status=2).errors
    write_file(project / "comity/policy.toml", 'rules = "policy.cedar"\n')
    write_file(project / "comity/policy.cedar", "permit(;")
    assert "comity/policy.cedar:1:" in run_init(home, "clinic.example", status=2).errors
    # This is found when the coalition is drafted.
    write_file(project / "comity/policy.cedar", PERMIT)
    write_file(
        project / "comity/policy.toml", 'rules = "policy.cedar"\n' + 300 * '[[purposes]]\nname = "a"\n'
    )
    assert "purposes" in run_init(home, "clinic.example", status=2).errors
    assert not home.exists()


def test_finds_only_definitions_file_regardless_of_name(project):
    write_file(project / "library.py", EXPORTS)
    write_file(project / "script.py", "print('Definitions(')")
    assert [location.file for location in find_projects(project)] == [str(project / "library.py")]
    write_file(project / "other.py", EXPORTS)
    with pytest.raises(NoProjectError):
        list(find_projects(project))
    assert [location.directory for location in find_projects(project / "other.py")] == [str(project)]


@pytest.mark.slow
def test_policy_is_written_next_to_specified_definitions_file(project, tmp_path):
    write_file(project / "school/marks.py", EXPORTS)
    run_init(tmp_path / "node", "school.example", "--dagster", "school/marks.py")
    assert '"*/exports/patients"' in (project / "school/comity/policy.toml").read_text()
