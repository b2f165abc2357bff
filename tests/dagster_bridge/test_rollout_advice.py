"""Tests the advice that leads a project with a closed export from audit mode to enforcement."""

import dagster as dg
import pandas as pd
import pytest

from comity.node.client import NodeClient
from command_line import run_comity
from stored_projects import open_project

pytestmark = pytest.mark.slow
CLOSED = 'closed = ["outgoing"]\n'


def test_audit_mode_report_asks_for_an_allowlist_before_enforcement(tmp_path):
    with open_project(tmp_path) as project:
        project.add("export", pd.DataFrame({"city": ["a"]}))
        project.add("upload", None, "nowhere", deps=["export"])

        def list_suggested_commands(entry):
            project.set_policy({"export": entry, "upload": "outgoing"}, top_level_settings=CLOSED)
            with project.audit_mode("export", "upload"):
                assert project.run().success
                report = project.node.comity("audit-mode", "report")
            return {row["command"] for row in report["observations"] if row["in_newest"]}

        assert list_suggested_commands("outgoing") == {"comity policy review"}
        assert list_suggested_commands('outgoing\nkeep = ["city"]') == {"comity audit-mode end export"}


def test_review_does_not_list_an_opt_out_list_as_a_source(tmp_path):
    with open_project(tmp_path) as project:
        project.add("people", pd.DataFrame({"id": [1, 2]}))
        project.add("optouts", pd.DataFrame({"id": [2]}), metadata={"comity/subject": "id"})
        project.add("export", pd.DataFrame({"id": [1, 2]}), deps=["people", "optouts"])
        project.set_policy(
            {"export": 'outgoing\nkeep = ["id"]\nwithout_listed = { id = "optouts" }'},
            top_level_settings=CLOSED,
        )
        assert project.run().success
        (export,) = NodeClient.from_directory(project.node.home, "reader").list_exports().exports
        assert [column.sources for column in export.columns] == [["people.id"]]


def test_violation_that_adoption_finds_is_shown_until_the_export_is_rebuilt(tmp_path):
    with open_project(tmp_path) as project:
        project.add("export", pd.DataFrame({"city": ["a"], "name": "x", "phone": "y"}))
        project.set_policy({"export": 'outgoing\nkeep = ["city"]'}, top_level_settings=CLOSED)
        assert project.run().success
        project.write_outside()
        assert "phone" in project.adopt()["export"]
        summary = run_comity("why", "export", "--home", project.node.home).output.splitlines()[0]
        assert "was written" in summary
        assert [warning["code"] for warning in project.node.comity("why", "export")["warnings"]] == [
            "inspection_failed"
        ]
        assert project.run().success
        assert project.node.comity("why", "export")["warnings"] == []


def test_misspelled_subject_column_is_not_shown_as_a_violation(tmp_path):
    with open_project(tmp_path) as project:
        project.add("people", pd.DataFrame({"id": [1]}), metadata={"comity/subject": "idd"})
        project.set_policy({})
        project.write_outside()
        assert "idd" in project.adopt()["people"]
        assert project.node.reader().get_stored_data_status()["inspected"]["violates"] == 0


def test_adoption_asks_for_a_policy_entry_for_an_external_list(tmp_path):
    with open_project(tmp_path) as project:
        project.has_default = False
        path = project.add_external("optouts", pd.DataFrame({"id": [1]}), metadata={"comity/subject": "id"})
        project.add("people", pd.DataFrame({"id": [1, 2, 3]}))
        project.add("export", pd.DataFrame({"id": [1, 2, 3]}), deps=["people", "optouts"])
        entries = {"people": "internal", "export": 'outgoing\nwithout_listed = { id = "optouts" }'}
        project.set_policy(entries)
        project.write_outside()
        assert 'pattern = "*/optouts"' in project.adopt()["optouts"]
        project.set_policy(entries | {"optouts": "internal"})
        for ids in ("1", "1\n2"):
            path.write_text(f"id\n{ids}\n")
            assert project.adopt("optouts") == {"optouts": "adopted"}
        assert project.run("export").success
        assert list(project.load("export")["id"]) == [3]


def test_log_says_which_withheld_columns_remain_in_an_existing_table(tmp_path):
    with open_project(tmp_path) as project:
        for name in ("existing", "new"):
            project.add(name, pd.DataFrame({"city": ["a"], "phone": "x"}), "pandas")
        project.set_policy({"*": 'outgoing\nkeep = ["city"]'})
        project.write_outside("existing")
        result = project.run()
        with dg.DagsterInstance.get() as instance:
            logs = instance.all_logs(result.run_id)
        assert [log.step_key for log in logs if "nulls in the new rows: phone" in log.message] == ["existing"]
