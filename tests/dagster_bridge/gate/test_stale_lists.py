"""Tests that a Dagster step is refused if its filter list is pending in the run, has changed, or can't be read."""

import dagster as dg
import pandas as pd
import pytest

from comity.dagster_bridge.gate import stored_lists
from command_line import run_comity
from dagster_runs import get_step_failure
from stored_projects import COMITY_STORES, PATH_STORES, list_available_stores, open_project

pytestmark = pytest.mark.slow
SUBJECT = {"comity/subject": "id"}
POLICY = {"export": 'outgoing\nkeep = ["id"]\nwithout_listed = { id = "optouts" }'}
PENDING = "also writes the list optouts"
DIFFERS = "list optouts differs from its record"
UNREADABLE = "list optouts is missing or unreadable"


def build_table(*ids):
    return pd.DataFrame({"id": list(ids)})


@pytest.fixture
def project(tmp_path):
    with open_project(tmp_path) as project:
        project.set_policy(POLICY)
        project.add("export", build_table(1, 2, 3))
        yield project


def write_list(project, *ids, store="pickle", **options):
    project.add("optouts", build_table(*ids), store, metadata=SUBJECT, **options)
    assert project.run("optouts").success


def get_refusal(result, step="export"):
    description, metadata = get_step_failure(result, step)
    assert metadata["comity/causes"][0]["code"] == "input_without_lineage"
    return description


def export_ids(project, *names):
    assert project.run(*names or ["export"]).success
    return list(project.load("export")["id"])


def define_list(project, build):
    """Replace the recorded list with a definition whose step runs before the export's."""
    write_list(project, 1)
    del project.assets["optouts"]
    project.extra.append(build)
    project.assets["export"].options["op_tags"] = {"dagster/priority": "-9"}


def before_comparison(monkeypatch, action):
    """Run `action` once, between a step's permit and its start."""
    original = stored_lists.inspect_filter_lists

    def inspect(*arguments):
        monkeypatch.setattr(stored_lists, "inspect_filter_lists", original)
        action()
        original(*arguments)

    monkeypatch.setattr(stored_lists, "inspect_filter_lists", inspect)


def test_export_is_refused_until_it_depends_on_the_list_of_its_run(project):
    write_list(project, 1, op_tags={"dagster/priority": "-9"})
    project.assets["optouts"].value = build_table(1, 2)
    assert PENDING in get_refusal(project.run())
    project.assets["export"].deps = ["optouts"]
    assert export_ids(project, "export", "optouts") == [3]


def test_upload_in_a_run_with_the_list_is_refused_until_the_run_includes_the_export(project):
    write_list(project, 1, op_tags={"dagster/priority": "-9"})
    project.assets["export"].deps = ["optouts"]
    project.add("upload", None, "nowhere", deps=["export"])
    assert project.run("export").success
    assert "include the export" in get_refusal(project.run("optouts", "upload"), "upload")
    assert project.run("optouts", "export", "upload").success


@pytest.mark.parametrize("outcome", ["fails", "skips", "writes_and_fails"])
def test_only_a_failure_to_write_the_list_stops_the_export(project, outcome):
    outs = {
        "optouts": dg.AssetOut(is_required=False, metadata=SUBJECT),
        "other": dg.AssetOut(is_required=False),
    }

    def lists():
        if outcome == "writes_and_fails":
            yield dg.Output(build_table(1, 2), "optouts")
        if outcome != "skips":
            raise RuntimeError("The CRM is down.")

    define_list(project, lambda: dg.multi_asset(outs=outs)(lists))
    result = project.run()
    if outcome == "fails":
        assert PENDING in get_refusal(result)
    else:
        assert list(project.load("export")["id"]) == ([2, 3] if outcome == "skips" else [3])


def test_list_is_pending_if_its_graph_fails_before_the_last_op(project):
    def build():
        @dg.op
        def fetch() -> pd.DataFrame:
            raise RuntimeError("The CRM is down.")

        @dg.op
        def clean(rows) -> pd.DataFrame:
            return rows

        return dg.graph_asset(name="optouts", metadata=SUBJECT)(lambda: clean(fetch()))

    define_list(project, build)
    assert PENDING in get_refusal(project.run())


def test_list_that_is_built_after_the_upload_is_not_pending(project):
    project.add("upload", None, "nowhere", deps=["export"])
    write_list(project, 1)
    project.assets["optouts"].deps = ["upload"]
    assert export_ids(project, "export", "upload", "optouts") == [2, 3]


def test_list_that_is_recorded_after_the_permit_is_pending_only_in_its_own_run(project, monkeypatch):
    write_list(project, 1, op_tags={"dagster/priority": "9"})
    before_comparison(monkeypatch, lambda: write_list(project, 1, 2))
    assert PENDING in get_refusal(project.run())
    before_comparison(monkeypatch, lambda: write_list(project, 1, 2, 3))
    assert export_ids(project) == [3]


def test_separate_processes_see_the_whole_run_and_a_reexecution_only_its_own_steps(project):
    write_list(project, 1)
    file = project.file.with_name("nightly.py")
    file.write_text(f"""
import dagster as dg
import pandas as pd
from comity.dagster_bridge import govern

@dg.asset(metadata={SUBJECT}, op_tags={{"dagster/priority": "-9"}})
def optouts() -> pd.DataFrame:
    return pd.DataFrame({{"id": [1, 2]}})

@dg.asset
def export() -> pd.DataFrame:
    return pd.DataFrame({{"id": [1, 2, 3]}})

def build_job():
    job = dg.define_asset_job("nightly", executor_def=dg.multiprocess_executor.configured({{"max_concurrent": 1}}))
    resources = {{"io_manager": dg.FilesystemIOManager(base_dir={str(project.data)!r})}}
    defs = dg.Definitions([optouts, export], jobs=[job], resources=resources)
    return govern(defs, home={str(project.node.home)!r}, purpose="study").resolve_job_def("nightly")
""")
    job = dg.build_reconstructable_job(
        "nightly", "build_job", reconstructor_working_directory=str(file.parent)
    )
    with dg.DagsterInstance.get() as instance:
        first = dg.execute_job(job, instance)
        assert PENDING in get_refusal(first)
        options = dg.ReexecutionOptions.from_failure(first.run_id, instance)
        assert dg.execute_job(job, instance, reexecution_options=options).success
    assert list(project.load("export")["id"]) == [3]


@pytest.mark.parametrize(
    "store", [store for store in list_available_stores() if store not in (*COMITY_STORES, *PATH_STORES)]
)
def test_export_is_refused_until_a_change_to_the_stored_list_is_adopted(project, store):
    project.options["unbound_reads"] = "allow"
    write_list(project, 1, store=store)
    assert export_ids(project) == [2, 3]
    project.edit("optouts", build_table(1, 2))
    assert DIFFERS in get_refusal(project.run("export"))
    assert project.adopt("optouts") == {"optouts": "adopted"}
    assert export_ids(project) == [3]


def test_upload_is_refused_after_a_list_is_delivered_without_an_adoption(project):
    path = project.add_external("optouts", build_table(1), metadata=SUBJECT)
    project.add("upload", None, "nowhere", deps=["export"])
    project.adopt("optouts")
    assert project.run("export", "upload").success
    build_table(1, 2).to_csv(path, index=False)
    assert "comity adopt optouts" in get_refusal(project.run("upload"), "upload")
    path.unlink()
    assert UNREADABLE in get_refusal(project.run("upload"), "upload")


def test_export_is_refused_if_the_delivered_list_can_no_longer_be_parsed(project):
    path = project.add_external("optouts", build_table(1), metadata=SUBJECT)
    project.adopt("optouts")
    path.write_bytes(path.read_bytes() + "2,März\n".encode("cp1252"))
    assert DIFFERS in get_refusal(project.run("export"))


def test_old_copy_in_comitys_store_is_ignored_unless_it_was_edited(project):
    write_list(project, 1, store="files")
    write_list(project, 1, 2, store="duckdb")
    project.assets["optouts"].store = "files"
    assert export_ids(project) == [3]
    build_table(1, 2, 3).to_parquet(project.data / "files/optouts.parquet")
    assert DIFFERS in get_refusal(project.run("export"))


def test_list_that_was_recorded_in_another_kind_of_store_is_not_compared(project):
    write_list(project, 1)
    write_list(project, 1, 2, store="files")
    project.assets["optouts"].store = "pickle"
    assert export_ids(project) == [3]


def break_list(project, fault):
    """Record a list, damage its declared location, and return a function that repairs the location."""
    if fault in ("table", "database", "manager"):
        if fault == "manager":
            project.add("optouts", build_table(1), "pandas")
            project.write_outside("optouts")
            del project.assets["optouts"]
            project.extra.append(
                lambda: dg.AssetSpec("optouts", metadata=SUBJECT).with_io_manager_key("pandas")
            )
            assert project.adopt("optouts") == {"optouts": "adopted"}
        else:
            write_list(project, 1, store="table")
        store, schema = ("pandas", "public") if fault == "manager" else ("table", "main")
        if fault != "database":
            project.execute_sql(store, f"alter table {schema}.optouts rename to moved")
            return lambda: project.execute_sql(store, f"alter table {schema}.moved rename to optouts")
        path = project.data / "table_store.duckdb"
    else:
        path = project.add_external("optouts", build_table(1), metadata=SUBJECT)
        if fault == "function":
            project.assets["optouts"].options["metadata"] = SUBJECT | {"comity/data": lambda: str(path)}
        assert project.adopt("optouts") == {"optouts": "adopted"}
    moved = path.rename(path.with_name("moved"))
    if fault == "link_loop":
        path.symlink_to(path)
    elif fault == "id_column":
        path.write_text("person\n1\n2\n")
    return lambda: moved.replace(path)


FAULTS = ["file", "link_loop", "function", "id_column", "table", "database", "manager"]


@pytest.mark.parametrize("fault", FAULTS)
def test_export_is_refused_until_the_declared_list_can_be_read(project, fault):
    repair = break_list(project, fault)
    get_refusal(project.run("export"))
    repair()
    assert export_ids(project) == [2, 3]


@pytest.mark.parametrize("command", ["adopt", "inspect"])
@pytest.mark.parametrize("fault", FAULTS)
def test_list_that_a_command_cannot_read_is_distrusted_until_it_is_adopted(project, fault, command):
    repair = break_list(project, fault)
    project.call(command, "optouts", status=1)

    # A project that doesn't define the list has only the node's evidence.
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(project, "assets", {"export": project.assets["export"]})
        patch.setattr(project, "extra", [])
        assert "comity adopt optouts" in get_refusal(project.run("export"))
    repair()
    project.call("adopt", "optouts", status=0)
    assert export_ids(project) == [2, 3]


def test_first_adoption_fails_only_if_the_missing_file_is_a_list(project):
    for name, status in (("optouts", 1), ("visits", 0)):
        project.add_external(name, build_table(1), metadata=SUBJECT).unlink()
        project.call("adopt", name, status=status)


@pytest.mark.parametrize("source", ["import", "other_project"])
def test_list_that_this_project_does_not_store_stays_trusted(project, source):
    if source == "import":
        path = project.add_external("optouts", build_table(1), metadata=SUBJECT)
        options = ("--list", f"optouts={path}", "--id-column", "id", "--home", project.node.home)
        run_comity("export", "export", "--from", path, "--to", project.folder / "out.csv", *options)
        path.unlink()
    else:
        write_list(project, 1)
        project.get_path("optouts").unlink()
        del project.assets["optouts"]
        project.extra.append(lambda: dg.AssetSpec("optouts"))
    project.call("adopt", "optouts", status=0)
    assert export_ids(project) == [2, 3]
