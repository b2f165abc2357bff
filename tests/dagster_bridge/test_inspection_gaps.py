"""Tests that a table that an inspection has found changed can't be read without a matching hash."""

import shlex

import pandas as pd
import pytest

from stored_projects import open_project

pytestmark = pytest.mark.slow

ROWS = pd.DataFrame({"ward": ["a", "b"], "days": [1, 2]})
EDITED = ROWS.assign(ward=["c", "d"])


@pytest.fixture
def project(tmp_path):
    with open_project(tmp_path) as opened:
        opened.set_policy({"report": "internal"})
        opened.add("visits", ROWS)
        opened.add("report", ROWS, deps=["visits"])
        assert opened.run().success
        opened.edit("visits", EDITED)
        assert opened.inspect_statuses("visits") == {"visits": "changed"}
        yield opened


def test_changed_table_is_refused_until_the_printed_adoption(project):
    (failure,) = project.run("report").get_step_failure_events()
    error = failure.step_failure_data.user_failure_data
    assert [cause["code"] for cause in error.metadata["comity/causes"].value] == ["content_changed"]
    project.call(*shlex.split(error.description.split("`")[1])[1:], status=0)
    assert project.run("report").success


@pytest.mark.parametrize("fix", ["rebuild", "restore"])
def test_gap_closes_after_a_rebuild_or_a_passing_inspection(project, fix):
    project.get_path("visits").unlink()
    assert project.inspect_statuses("visits") == {"visits": "unreadable"}
    assert not project.run("report").success
    if fix == "rebuild":
        assert project.run("visits").success
    else:
        project.edit("visits", ROWS)
        assert project.inspect_statuses("visits") == {"visits": "matches"}
    assert project.run("report").success


def test_audit_mode_predicts_the_refusal(project):
    with project.audit_mode("report"):
        assert project.run("report").success
        observations = project.node.comity("audit-mode", "report")["observations"]
    assert ("refuse", "content_changed") in [(row["outcome"], row["code"]) for row in observations]
