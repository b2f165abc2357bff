"""Tests that the default exit statuses of `comity adopt` and `comity inspect` don't fail an ordinary project."""

import pandas as pd
import pytest

from stored_projects import open_project

ROWS = pd.DataFrame({"ward": ["a", "b"], "email": ["a@example.org", "b@example.org"]})


@pytest.mark.slow
def test_internal_assets_of_every_kind_pass(tmp_path):
    with open_project(tmp_path) as project:
        project.set_policy(
            {"export": 'outgoing\nkeep = ["ward"]'}, more='[column_classes]\npersonal = ["email"]\n'
        )
        project.add_external("landed", ROWS)
        project.add("people", ROWS, deps=["landed"])
        project.add("cleaned", ROWS, "parquet", deps=["people"])
        project.add("settings", {"limit": 1})
        project.add("notification", None, "nowhere", deps=["cleaned"])
        project.add("export", ROWS[["ward"]], deps=["cleaned"])
        project.write_outside()
        project.add("unbuilt", ROWS, deps=["people"])
        adopted = project.call("adopt", "*", "--json", status=0).json["adopted"]
        assert {"landed", "people", "cleaned", "export"} <= {entry["asset"] for entry in adopted}
        project.call("inspect", "*", status=0)
