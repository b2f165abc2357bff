"""Tests which policy file a step in a subdirectory of its project compares with the active policy."""

import pytest

import comity
from comity.steps.node_access.node_location import read_project_policies
from feed_project import PEOPLE, Project
from study_coalitions import run_study_harness


@pytest.fixture
def code(tmp_path):
    (tmp_path / "comity").mkdir()
    (tmp_path / "comity/policy.toml").touch()
    folder = tmp_path / "pipelines/dbt"
    folder.mkdir(parents=True)
    return folder


@pytest.mark.parametrize(
    ("marker", "is_found"),
    [("README.md", True), (".git", True), ("pipelines/.git", False), ("pipelines/pyproject.toml", False)],
)
def test_search_ends_at_the_project_root(tmp_path, code, marker, is_found):
    (tmp_path / marker).touch()
    assert [files.path for files in read_project_policies(code)] == ["comity/policy.toml"] * is_found


def test_search_skips_the_home_directory(tmp_path, code, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    assert not read_project_policies(code)


def test_search_ends_at_a_world_writable_directory(code):
    code.parent.chmod(0o777)
    assert not read_project_policies(code)


def test_unpublished_edit_stops_a_step_in_a_subdirectory(tmp_path):
    with run_study_harness() as harness:
        project = Project(harness, tmp_path)
        (tmp_path / "pyproject.toml").unlink()
        project.folder = tmp_path / "jobs"
        project.folder.mkdir()
        (project.folder / "job.py").touch()
        project.policy.write_text(
            project.policy.read_text().replace('keep = ["ward"]', 'keep = ["ward"]\nmask = { ward = "x" }')
        )
        with (
            pytest.raises(comity.StepRefused, match="comity policy publish"),
            project.open_step(outputs=["feed"]) as step,
        ):
            step.write("feed", PEOPLE)
        project.node.comity("policy", "publish", "--yes", "--policy", project.policy)
        with project.open_step(outputs=["feed"]) as step:
            step.write("feed", PEOPLE)
