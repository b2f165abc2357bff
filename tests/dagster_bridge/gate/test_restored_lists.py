"""Tests that Dagster steps don't filter with, or upload data filtered with, a list that a restore has reverted."""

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


def is_warned(result):
    assert result.success
    with dg.DagsterInstance.get() as instance:
        entries = instance.all_logs(result.run_id)
    return any(entry.level >= 30 and "optouts" in entry.user_message for entry in entries)


def wipe_events(name):
    with dg.DagsterInstance.get() as instance:
        instance.wipe_assets([dg.AssetKey(name)])


def expect_stop_until_rematerialized(project):
    # The node itself refuses the second run.
    for _ in range(2):
        assert get_cause(project.run("export")) == OUTDATED
    assert project.run("optouts").success
    assert not is_warned(project.run("export"))
    assert list(project.load("export")["id"]) == [3]


@pytest.mark.parametrize("store", ["pickle", "files", "duckdb", "pandas"])
def test_stored_data_reveals_the_lost_write(project, store):
    lose_opt_out(project, store)
    wipe_events("optouts")
    expect_stop_until_rematerialized(project)


def test_event_log_reveals_the_lost_write_of_another_project(project):
    lose_opt_out(project)
    optouts = project.assets.pop("optouts")
    project.options["unbound_reads"] = "allow"
    assert get_cause(project.run("export")) == OUTDATED
    project.assets["optouts"] = optouts
    expect_stop_until_rematerialized(project)


def test_lost_write_stops_a_partition_in_two_coalitions(project):
    project.join_study("export")
    project.add("export", build_table(1, 2, 3), partitions_def=dg.StaticPartitionsDefinition(["a"]))
    lose_opt_out(project)
    assert get_cause(project.run("export", partition="a")) == OUTDATED


def test_external_list_is_fixed_by_adopting_it(project):
    path = project.add_external("optouts", build_table(1), metadata=SUBJECT)
    assert project.adopt("optouts") == {"optouts": "adopted"}
    backup = back_up_node(project.node)
    build_table(1, 2).to_csv(path, index=False)
    assert project.adopt("optouts") == {"optouts": "adopted"}
    confirm_restore(project, backup)
    assert get_cause(project.run("export")) == OUTDATED
    assert project.adopt("optouts") == {"optouts": "adopted"}
    assert project.run("export").success
    assert list(project.load("export")["id"]) == [3]


@pytest.mark.parametrize("store", ["pickle", "files"])
def test_restore_that_lost_nothing_neither_blocks_nor_warns(project, store):
    project.add("optouts", build_table(1), store, metadata=SUBJECT)
    assert project.run("optouts").success
    confirm_restore(project, back_up_node(project.node))
    assert not is_warned(project.run("export"))


def test_lost_write_of_the_same_list_only_warns(project):
    lose_opt_out(project, ids=[1])
    for _ in range(2):
        assert is_warned(project.run("export"))


def test_unverifiable_list_warns_until_it_is_adopted_again(project):
    project.add_external("optouts", build_table(1), metadata=SUBJECT)
    project.add_external("people", build_table(1), metadata=SUBJECT)
    assert project.adopt("optouts,people") == {"optouts": "adopted", "people": "adopted"}
    confirm_restore(project, back_up_node(project.node))
    optouts = project.assets.pop("optouts")
    assert is_warned(project.run("export"))
    project.assets["optouts"] = optouts
    assert project.adopt("optouts,people") == {"optouts": "adopted"}
    assert project.adopt("optouts,people") == {}
    del project.assets["optouts"]
    assert not is_warned(project.run("export"))


def test_upload_of_an_export_from_before_the_lost_write_is_stopped(project):
    uploads = []
    project.set_policy(POLICY | {"upload": "outgoing\nkeep = []"})
    project.extra.append(lambda: dg.asset(name="upload", deps=["export"])(lambda: uploads.append(1)))
    lose_opt_out(project, downstream=["export"])
    assert get_cause(project.run("upload"), "upload") == OUTDATED
    assert not uploads
    for name in ("optouts", "export", "upload"):
        assert project.run(name).success
