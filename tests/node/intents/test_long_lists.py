"""Tests the limit on the length of a filter list, and that votes don't wait while the node reads a list."""

import threading

import pandas as pd
import pytest

import comity
from comity.libraries.data_subjects.subject_index import LIST_ENTRIES_MAX
from comity.node.client.subject_client import fetch_list_losses
from comity.node.intents.execution import list_indexes
from comity.node.node_dir import subject_indexes
from dagster_runs import get_step_failure
from stored_projects import open_project
from warehouse_clinic import open_step

pytestmark = pytest.mark.slow
SUBJECT = {"comity/subject": "id"}
OPTOUTS = comity.Asset("optouts", subject="id")
STALE = "input_without_lineage"


@pytest.fixture
def project(tmp_path, monkeypatch):
    monkeypatch.setenv("COMITY_STORE", str(tmp_path / "script"))
    with open_project(tmp_path) as project:
        project.set_policy({"filtered": 'internal\nwithout_listed = { id = "optouts" }'})
        yield project


@pytest.fixture
def low_limit(monkeypatch):
    monkeypatch.setattr(list_indexes, "LIST_ENTRIES_MAX", 3)


def build_table(count):
    """Return IDs that each have a second spelling, which doesn't count toward the limit."""
    return pd.DataFrame({"id": [f"P{number}" for number in range(count)]})


def write(project, asset, table):
    """Write a table in a script, and return its number of rows, or the codes with which the step is refused."""
    try:
        with open_step(project.node, outputs=[asset]) as step:
            step.write(getattr(asset, "name", asset), table)
    except comity.StepError as exc:
        return exc.codes
    return step.versions[0].rows


def get_generation(project):
    return project.node.get_latest_version("optouts", "home")["generation"]


@pytest.mark.usefixtures("low_limit")
def test_script_cannot_write_a_list_that_is_too_long(project):
    assert write(project, OPTOUTS, build_table(3)) == 3
    assert write(project, OPTOUTS, build_table(4)) == ["list_unusable"]
    assert get_generation(project) == 1
    # The recorded version lacks whoever made the list too long.
    assert write(project, "filtered", build_table(5)) == [STALE]
    assert write(project, comity.Asset("decisions", subject="id"), build_table(4)) == 4


@pytest.mark.usefixtures("low_limit")
@pytest.mark.parametrize("store", ["files", "pickle", "pandas"])
def test_refused_list_blocks_its_exports_until_it_is_rewritten(project, store):
    project.add("optouts", build_table(2), store, metadata=SUBJECT)
    assert project.run().success
    project.assets["optouts"].value = build_table(4)
    causes = get_step_failure(project.run(), "optouts")[1]["comity/causes"]
    assert [cause["code"] for cause in causes] == ["list_unusable"]
    assert get_generation(project) == 1
    assert write(project, "filtered", build_table(5)) == [STALE]
    project.assets["optouts"].value = build_table(3)
    assert project.run().success
    assert write(project, "filtered", build_table(5)) == 2


@pytest.mark.usefixtures("low_limit")
def test_list_that_is_too_long_is_not_adopted(project):
    project.add_external("optouts", build_table(2), metadata=SUBJECT)
    assert project.adopt("optouts") == {"optouts": "adopted"}
    project.add_external("optouts", build_table(4), metadata=SUBJECT)
    result = project.call("adopt", "optouts", status=1)
    assert "at most 3" in result.errors
    assert get_generation(project) == 1
    assert write(project, "filtered", build_table(5)) == [STALE]


def test_worker_thread_reads_no_index(project, monkeypatch):
    threads = {}

    def spy_on(module, name):
        function = getattr(module, name)

        def record_thread(*arguments):
            threads.setdefault(name, set()).add(threading.current_thread())
            return function(*arguments)

        monkeypatch.setattr(module, name, record_thread)

    for name in ("count_subjects", "iter_missing_subjects", "split_entries"):
        spy_on(subject_indexes, name)
    spy_on(list_indexes, "is_filter_list")
    for count in (20, 21, 22):
        assert write(project, OPTOUTS, build_table(count)) == count
        assert write(project, "filtered", build_table(30)) == 30 - count
    worker_threads = threads.pop("is_filter_list")
    assert len(threads) == 3
    assert all(worker_threads.isdisjoint(used) for used in threads.values())


def test_lists_are_compared_with_their_baselines_at_startup(project, monkeypatch):
    write(project, OPTOUTS, build_table(20))
    write(project, "filtered", build_table(30))
    write(project, OPTOUTS, build_table(21))
    subject_indexes._compare_entries.cache_clear()
    project.harness.restart(project.node)
    monkeypatch.delattr(subject_indexes, "iter_missing_subjects")
    assert subject_indexes._compare_entries.cache_info().currsize
    assert fetch_list_losses(project.node.reader()) == []


def test_list_is_not_sent_if_access_ends_while_it_is_loaded(project, monkeypatch):
    split_entries = subject_indexes.split_entries

    def start_audit_mode_and_split(index):
        # The node could not respond to this command if the worker thread were loading the list.
        project.node.comity("audit-mode", "start", "optouts")
        return split_entries(index)

    write(project, OPTOUTS, build_table(2))
    monkeypatch.setattr(subject_indexes, "split_entries", start_audit_mode_and_split)
    assert write(project, "filtered", build_table(5)) == [STALE]


def test_longest_list_filters_rows(project):
    assert LIST_ENTRIES_MAX == 2_000_000
    assert write(project, OPTOUTS, build_table(LIST_ENTRIES_MAX)) == LIST_ENTRIES_MAX
    assert write(project, "filtered", pd.DataFrame({"id": ["P0", "p1999999", "P2000000"]})) == 1
