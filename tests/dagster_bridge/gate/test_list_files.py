"""Tests what other steps are told about a Dagster project's list that was edited in place, or is missing."""

import dagster as dg
import pandas as pd
import pytest

from dagster_runs import get_step_failure
from stored_projects import open_project

pytestmark = pytest.mark.slow
POLICY = {"export": 'outgoing\nkeep = ["id"]\nwithout_listed = { id = "optouts" }'}
SUBJECT = {"comity/subject": "id"}
PEOPLE = pd.DataFrame({"id": [1, 2, 3]})


@pytest.fixture
def project(tmp_path):
    with open_project(tmp_path) as project:
        project.set_policy(POLICY)
        project.add("export", PEOPLE)
        yield project


def get_cause(result):
    return get_step_failure(result, "export")[1]["comity/causes"][0]["code"]


def run_without_list(project):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(project, "assets", {"export": project.assets["export"]})
        return project.run("export")


def test_edited_file_stops_a_project_that_does_not_define_the_list(project):
    path = project.add_external("optouts", PEOPLE[:1], metadata=SUBJECT)
    project.adopt("optouts")
    assert run_without_list(project).success
    PEOPLE[:2].to_csv(path, index=False)
    assert get_cause(run_without_list(project)) == "input_without_lineage"
    project.adopt("optouts")
    assert run_without_list(project).success
    assert list(project.load("export")["id"]) == [3]


def test_difference_in_a_table_stops_other_projects_until_it_is_undone(project):
    project.add("optouts", PEOPLE[:1], "table", metadata=SUBJECT)
    assert project.run("optouts").success
    project.execute_sql("table", "insert into optouts values (2)")
    assert not project.run("export").success
    assert get_cause(run_without_list(project)) == "input_without_lineage"
    project.execute_sql("table", "delete from optouts where id = 2")
    assert project.run("export").success
    assert run_without_list(project).success


@pytest.mark.parametrize("use", ["deps", "argument"])
def test_missing_list_file_is_refused_with_advice(project, use):
    path = project.add_external("optouts", PEOPLE[:1], metadata=SUBJECT)
    project.adopt("optouts")
    path.unlink()
    if use == "deps":
        project.assets["export"].deps = ["optouts"]
    else:

        def export(optouts) -> pd.DataFrame:
            return PEOPLE

        del project.assets["export"]
        project.extra.append(lambda: dg.asset(export))
    assert "Restore" in get_step_failure(project.run("export"), "export")[0]
