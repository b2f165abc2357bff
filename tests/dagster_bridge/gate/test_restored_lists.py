"""Tests that Dagster steps don't filter with, or upload data filtered with, a list whose record predates a restore."""

import dagster as dg
import pandas as pd
import pytest

from dagster_runs import get_step_failure
from stored_projects import open_project
from study_coalitions import back_up_node, restore_node

pytestmark = pytest.mark.slow
SUBJECT = {"comity/subject": "id"}
POLICY = {"export": 'outgoing\nkeep = ["id"]\nwithout_listed = { id = "optouts" }'}
OUTDATED = "input_without_lineage"


def build_table(*ids):
    return pd.DataFrame({"id": list(ids)})


@pytest.fixture
def project(tmp_path):
    with open_project(tmp_path) as project:
        project.set_policy(POLICY)
        project.add("export", build_table(1, 2, 3))
        yield project


def confirm_restore(project, backup):
    restore_node(project.harness, project.node, backup)
    project.node.comity("node", "restore", "--confirm")


def lose_opt_out(project, store="pickle", ids=(1, 2), downstream=()):
    """Write the list with person 1, and then with `ids`, and restore the node to the state between the two writes."""
    project.add("optouts", build_table(1), store, metadata=SUBJECT)
    for name in ("optouts", *downstream):
        assert project.run(name).success
    backup = back_up_node(project.node)
    project.assets["optouts"].value = build_table(*ids)
    assert project.run("optouts").success
    confirm_restore(project, backup)


def get_cause(result, step="export"):
    return get_step_failure(result, step)[1]["comity/causes"][0]["code"]


@pytest.mark.parametrize(("store", "ids"), [("files", [1, 2]), ("pickle", [1])])
def test_export_is_refused_until_the_list_is_written_again(project, store, ids):
    lose_opt_out(project, store, ids)
    assert get_cause(project.run("export")) == OUTDATED
    assert project.run("optouts").success
    assert project.run("export").success
    assert set(project.load("export")["id"]) == {1, 2, 3} - set(ids)


def test_list_of_another_project_is_not_waived(project):
    lose_opt_out(project)
    del project.assets["optouts"]
    project.options["unbound_reads"] = "allow"
    assert get_cause(project.run("export")) == OUTDATED


def test_lost_write_stops_a_partition_in_two_coalitions(project):
    project.join_study("export")
    project.add("export", build_table(1, 2, 3), partitions_def=dg.StaticPartitionsDefinition(["a"]))
    lose_opt_out(project)
    assert get_cause(project.run("export", partition="a")) == OUTDATED


@pytest.mark.parametrize("ids", [[1], [1, 2]])
def test_external_list_is_fixed_by_adopting_it(project, ids):
    path = project.add_external("optouts", build_table(1), metadata=SUBJECT)
    project.add_external("people", build_table(1), metadata=SUBJECT)
    assert project.adopt("optouts,people") == {"optouts": "adopted", "people": "adopted"}
    backup = back_up_node(project.node)
    build_table(*ids).to_csv(path, index=False)
    project.adopt("optouts")
    confirm_restore(project, backup)
    assert get_cause(project.run("export")) == OUTDATED
    assert project.adopt("optouts,people") == {"optouts": "adopted"}
    assert project.adopt("optouts,people") == {}
    assert project.run("export").success
    assert set(project.load("export")["id"]) == {1, 2, 3} - set(ids)


def test_upload_of_an_export_from_before_the_lost_write_is_stopped(project):
    uploads = []
    project.set_policy(POLICY | {"upload": "outgoing\nkeep = []"})
    project.extra.append(lambda: dg.asset(name="upload", deps=["export"])(lambda: uploads.append(1)))
    lose_opt_out(project, downstream=["export"])
    assert get_cause(project.run("upload"), "upload") == OUTDATED
    assert not uploads
    for name in ("optouts", "export", "upload"):
        assert project.run(name).success
