"""Tests that an upload step compares the exports in its `deps` with their records."""

import pandas as pd
import pytest

from dagster_runs import get_step_failure
from stored_projects import COMITY_STORES, open_project

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("store", ["pickle", "pandas", *COMITY_STORES])
def test_upload_with_deps_is_refused_after_its_export_changes(tmp_path, store):
    with open_project(tmp_path) as project:
        project.add("export", pd.DataFrame({"city": ["a", "b"]}), store)
        project.add("upload", None, "nowhere", deps=["export"])
        entries = {"export": 'outgoing\nkeep = ["city"]', "upload": "outgoing"}
        project.set_policy(entries, top='closed = ["outgoing"]\n')
        assert project.run().success
        # Audit mode leaves a gap, so only a matching hash lets this upload run.
        with project.audit_mode("export"):
            pass
        assert project.run("upload").success

        assert project.run("export").success
        project.edit("export", pd.DataFrame({"city": ["ann@mail.example", "b"]}))
        _, metadata = get_step_failure(project.run("upload"), "upload")
        assert metadata["comity/causes"][0]["code"] == "content_changed"


def test_upload_with_deps_is_refused_if_its_export_is_no_longer_a_table(tmp_path):
    with open_project(tmp_path) as project:
        project.add("export", pd.DataFrame({"city": ["a", "b"]}), "files")
        project.add("upload", None, "nowhere", deps=["export"])
        entries = {"export": 'outgoing\nkeep = ["city"]', "upload": "outgoing"}
        project.set_policy(entries, top='closed = ["outgoing"]\n')
        assert project.run().success
        (project.data / "files/export.parquet").write_text("ann@mail.example")
        _, metadata = get_step_failure(project.run("upload"), "upload")
        assert metadata["comity/causes"][0]["code"] == "content_changed"
