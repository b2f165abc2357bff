"""Tests that a step compares the uploaded exports and the filter lists in its `deps` with their records."""

import dagster as dg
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
        project.set_policy(entries, top_level_settings='closed = ["outgoing"]\n')
        assert project.run().success
        # Audit mode leaves a gap, so only a matching hash lets this upload run.
        with project.audit_mode("export"):
            pass
        assert project.run("upload").success

        assert project.run("export").success
        project.edit("export", pd.DataFrame({"city": ["ann@mail.example", "b"]}))
        _, metadata = get_step_failure(project.run("upload"), "upload")
        assert metadata["comity/causes"][0]["code"] == "content_changed"


def test_only_an_export_is_refused_if_a_table_in_its_deps_was_edited(tmp_path):
    with open_project(tmp_path) as project:
        project.add("visits", pd.DataFrame({"city": ["a", "b"]}))
        for name in ("export", "report"):
            project.add(name, pd.DataFrame({"city": ["a", "b"]}), deps=["visits"])
        project.set_policy({"export": 'outgoing\nkeep = ["city"]'})
        assert project.run().success
        project.edit("visits", pd.DataFrame({"city": ["c"]}))
        _, metadata = get_step_failure(project.run("export"), "export")
        assert metadata["comity/causes"][0]["code"] == "content_changed"
        assert project.run("visits", "export", "report").success
        project.edit("visits", pd.DataFrame({"city": ["c"]}))
        assert project.run("report").success


def test_upload_with_deps_is_refused_if_its_export_is_no_longer_a_table(tmp_path):
    with open_project(tmp_path) as project:
        project.add("export", pd.DataFrame({"city": ["a", "b"]}), "files")
        project.add("upload", None, "nowhere", deps=["export"])
        entries = {"export": 'outgoing\nkeep = ["city"]', "upload": "outgoing"}
        project.set_policy(entries, top_level_settings='closed = ["outgoing"]\n')
        assert project.run().success
        (project.data / "files/export.parquet").write_text("ann@mail.example")
        _, metadata = get_step_failure(project.run("upload"), "upload")
        assert metadata["comity/causes"][0]["code"] == "content_changed"


@pytest.mark.parametrize("entry", ["outgoing", 'outgoing\nkeep = ["city"]'])
def test_internal_step_that_returns_no_table_hashes_the_exports_in_its_deps(tmp_path, entry):
    with open_project(tmp_path) as project:
        for name in ("export", "other"):
            project.add(name, pd.DataFrame({"city": ["a", "b"]}))
        project.add("upload", None, "nowhere", deps=["export", "other"])
        project.set_policy({"export": entry})
        assert project.run().success
        project.edit("other", pd.DataFrame({"city": ["c"]}))
        assert project.run("upload").success

        project.edit("export", pd.DataFrame({"city": ["ann@mail.example"]}))
        _, metadata = get_step_failure(project.run("upload"), "upload")
        assert metadata["comity/causes"][0]["code"] == "content_changed"


@pytest.mark.parametrize("store", ["pickle", "pandas", *COMITY_STORES])
def test_upload_with_deps_is_refused_while_a_partition_has_data_but_no_record(tmp_path, store):
    with open_project(tmp_path) as project:
        days = dg.StaticPartitionsDefinition(["mon", "tue", "wed"])
        project.add(
            "export",
            lambda day: pd.DataFrame({"day": [day]}),
            store,
            partitions_def=days,
            metadata={"partition_expr": "day"},
        )
        project.add("upload", None, "nowhere", deps=["export"])
        entries = {"export": 'outgoing\nkeep = ["day"]', "upload": "outgoing"}
        project.set_policy(entries, top_level_settings='closed = ["outgoing"]\n')
        project.write_outside("export", partition="mon")
        assert project.run("export", partition="tue").success
        _, metadata = get_step_failure(project.run("upload"), "upload")
        assert metadata["comity/causes"][0]["code"] == "lineage_missing"

        # A partition without data doesn't need a record.
        assert project.adopt("export") == {"export": "adopted"}
        assert project.run("upload").success


@pytest.mark.parametrize("store", ["pickle", "pandas"])
def test_export_is_refused_until_a_manual_change_to_its_list_is_adopted(tmp_path, store):
    with open_project(tmp_path) as project:
        project.add("optouts", pd.DataFrame({"id": [1]}), store, metadata={"comity/subject": "id"})
        project.add("export", pd.DataFrame({"id": [1, 2, 3]}), deps=["optouts"])
        project.set_policy({"export": 'outgoing\nwithout_listed = { id = "optouts" }'})
        assert project.run().success
        project.edit("optouts", pd.DataFrame({"id": [1, 2]}))
        _, metadata = get_step_failure(project.run("export"), "export")
        assert metadata["comity/causes"][0]["code"] == "input_without_lineage"

        assert project.adopt("optouts") == {"optouts": "adopted"}
        # The matching list counts as a verified input.
        project.options["unbound_reads"] = "refuse"
        assert project.run("export").success
        assert list(project.load("export")["id"]) == [3]


@pytest.mark.parametrize("setting", ['without_listed = { id = "optouts" }', 'without_flagged = ["refused"]'])
def test_export_that_predates_its_row_filter_is_not_uploaded(tmp_path, setting):
    with open_project(tmp_path) as project:
        project.add("optouts", pd.DataFrame({"id": [1]}), metadata={"comity/subject": "id"})
        project.add("export", pd.DataFrame({"id": [1, 2], "refused": [True, False]}))
        for name in ("upload", "internal"):
            project.add(name, None, "nowhere", deps=["export"])
        project.add("table", pd.DataFrame({"rows": [2]}), deps=["export"])
        entry = 'outgoing\nkeep = ["id", "refused"]\n'
        closed = 'closed = ["outgoing"]\n'
        project.set_policy({"export": entry, "upload": "outgoing"}, top_level_settings=closed)
        assert project.run().success

        project.set_policy({"export": entry + setting, "upload": "outgoing"}, top_level_settings=closed)
        result = project.run("upload", "internal", "table")
        for name in ("upload", "internal", "table"):
            assert get_step_failure(result, name)[1]["comity/causes"][0]["code"] == "input_without_lineage"
        assert project.inspect_statuses("export") == {"export": "violates"}

        assert project.run("export", "upload").success
        assert project.inspect_statuses("export") == {"export": "matches"}

        project.assets["optouts"].value = pd.DataFrame({"id": [1, 2]})
        assert project.run("optouts").success
        for name in ("upload", "internal", "table"):
            assert project.run(name).success == ("optouts" not in setting)


@pytest.mark.filterwarnings("ignore::dagster.BetaWarning")
def test_run_config_for_another_resource_does_not_disable_the_check(tmp_path):
    def build_upload():
        sftp = dg.ResourceDefinition(lambda _: None, {"host": str})
        return dg.asset(name="upload", deps=["export"], resource_defs={"sftp": sftp})(lambda: {"status": 200})

    with open_project(tmp_path) as project:
        project.add("export", pd.DataFrame({"city": ["a"]}))
        project.extra.append(build_upload)
        project.set_policy({"export": "outgoing"})
        config = {"resources": {"sftp": {"config": {"host": "vendor.example"}}}}
        assert project.run(config=config).success
        pd.DataFrame({"city": ["ann@mail.example"]}).to_pickle(project.get_path("export"))
        _, metadata = get_step_failure(project.run("upload", config=config), "upload")
        assert metadata["comity/causes"][0]["code"] == "content_changed"


@pytest.mark.parametrize("store", COMITY_STORES)
def test_export_refuses_a_rolled_back_list_until_it_is_rewritten(tmp_path, store):
    with open_project(tmp_path) as project:
        project.add("export", pd.DataFrame({"id": [1, 2, 3]}), deps=["optouts"])
        project.set_policy({"export": 'outgoing\nwithout_listed = { id = "optouts" }'})
        for ids in ([1, 2], [1]):
            project.add("optouts", pd.DataFrame({"id": ids}), store, metadata={"comity/subject": "id"})
            assert project.run("optouts").success
        project.node.comity("invalidate", "optouts")
        _, metadata = get_step_failure(project.run("export"), "export")
        assert metadata["comity/causes"][0]["code"] == "input_without_lineage"

        project.add("optouts", pd.DataFrame({"id": [1, 2]}), store, metadata={"comity/subject": "id"})
        assert project.run("optouts").success
        assert project.run("export").success
        assert list(project.load("export")["id"]) == [3]


class ParquetIOManager(dg.IOManager):
    def __init__(self, path):
        self.path = path

    def handle_output(self, context, obj):
        obj.to_parquet(self.path)

    def load_input(self, context):
        return pd.read_parquet(self.path)


@pytest.mark.filterwarnings("ignore::dagster.BetaWarning")
def test_upload_is_refused_if_a_custom_io_manager_can_no_longer_load_its_export(tmp_path):
    path = tmp_path / "export.parquet"

    def export() -> pd.DataFrame:
        return pd.DataFrame({"city": ["a"]})

    with open_project(tmp_path) as project:
        project.extra.append(lambda: dg.asset(io_manager_def=ParquetIOManager(path))(export))
        project.add("upload", None, "nowhere", deps=["export"])
        entries = {"export": 'outgoing\nkeep = ["city"]', "upload": "outgoing"}
        project.set_policy(entries, top_level_settings='closed = ["outgoing"]\n')
        assert project.run().success
        path.write_text("email\nann@mail.example\n")
        _, metadata = get_step_failure(project.run("upload"), "upload")
        assert metadata["comity/causes"][0]["code"] == "input_not_bound"
