"""Tests database tables together with Dagster's resources, IO managers, partitions, checks, and retries."""

from contextlib import contextmanager

import dagster as dg
import duckdb
import pandas as pd
import pytest
from dagster_duckdb import DuckDBResource
from dagster_duckdb_pandas import DuckDBPandasIOManager

import comity
from comity.dagster_bridge import GovernedFilesIOManager, govern
from comity.dagster_bridge.gate.gate import find_gate_options
from comity.dagster_bridge.ungoverned_tests import ungoverned_tests
from dagster_runs import get_materialization_metadata, get_step_failure
from study_coalitions import build_asset_rule
from warehouse_clinic import CODE, PATIENTS, POLICY, RULES, open_step, run_warehouse_clinic

pytestmark = [
    pytest.mark.slow_file,
    pytest.mark.filterwarnings("ignore::dagster.BetaWarning", "ignore::dagster.PreviewWarning"),
]
ALL = comity.Query("select * from s.patients")
WARDS = dg.StaticPartitionsDefinition(["A", "B", "C"])
PASSWORD = "hunter2zq"


@pytest.fixture(scope="module")
def node():
    listed = '@mode("restrict") @reason("personal") @obliges("without_listed(column=id, list=own/gone)")'
    with run_warehouse_clinic(POLICY, RULES + build_asset_rule("own/present", listed)) as member:
        with open_step(
            member,
            outputs=[comity.Asset("own/gone", table=comity.Table("gone", duckdb.connect), subject="id")],
        ) as block:
            block.write("own/gone", comity.Query("select 9 as id"))
        yield member


class Project:
    """A project whose assets are the tables of one file of DuckDB, by a pattern."""

    def __init__(self, node, folder):
        self.node = node
        self.file = str(folder / "w.duckdb")
        self.resources = {"warehouse": DuckDBResource(database=self.file)}
        self.table = comity.Table("s.{name}", "warehouse")
        # The IO manager and the resource connect with this setting, and DuckDB takes only one for a file.
        self.connection = duckdb.connect(self.file, config={"custom_user_agent": "dagster"})
        self.sql("create schema s")

    def sql(self, *statements):
        return sorted(
            [self.connection.execute(statement).fetchall() for statement in statements][-1], key=repr
        )

    def definitions(self, *assets, **options):
        @dg.asset
        def patients() -> None:
            self.sql("drop table if exists s.patients", PATIENTS.replace("{s}", "s"))

        definitions = dg.Definitions(assets=[patients, *assets], resources=self.resources)
        defaults = {"home": self.node.home, "code_root": CODE, "purpose": "study", "data": {"*": self.table}}
        return govern(definitions, **defaults | options)

    def run(self, *assets, select=None, run=None, **options):
        """Run fresh copies of assets as a job. `assets` are functions that make them."""
        definitions = self.definitions(*(build() for build in assets), **options)
        keys = select and [dg.AssetKey(key.split("/")) for key in select]
        return definitions.resolve_implicit_global_asset_job_def().execute_in_process(
            raise_on_error=False, asset_selection=keys, **run or {}
        )

    def run_successfully(self, *assets, **options):
        result = self.run(*assets, **options)
        assert result.success, [event.step_failure_data.error for event in result.get_step_failure_events()]
        return get_materialization_metadata(result)


@pytest.fixture
def project(node, tmp_path):
    new_project = Project(node, tmp_path)
    with new_project.connection:
        yield new_project


def build_asset_factory(key, function, **options):
    defaults = {"deps": ["patients"]} if "ins" not in options else {}
    return lambda: dg.asset(key=key.split("/"), **defaults | options)(function)


def everything() -> comity.Query:
    return ALL


def by_helper():
    return everything()


def get_cause_code(result, name):
    return get_step_failure(result, name)[1]["comity/causes"][0]["code"]


# Connections


class Settings(dg.ConfigurableResource):
    file: str


class CustomResource(dg.ConfigurableResource):
    settings: Settings

    @contextmanager
    def open(self):
        with duckdb.connect(self.settings.file, config={"custom_user_agent": "dagster"}) as connection:
            yield connection


@pytest.mark.parametrize("connection_source", ["nested", "at launch", "given itself"])
def test_connection_can_come_from_resource_that_no_step_requires(project, monkeypatch, connection_source):
    monkeypatch.setenv("WAREHOUSE_FILE", project.file)
    settings = Settings(file=dg.EnvVar("WAREHOUSE_FILE"))
    run = {}
    if connection_source == "at launch":
        settings = project.resources["settings"] = Settings.configure_at_launch()
        run = {"run_config": {"resources": {"settings": {"config": {"file": {"env": "WAREHOUSE_FILE"}}}}}}
    project.resources["own"] = CustomResource(settings=settings)
    duckdb_resource = DuckDBResource(database=dg.EnvVar("WAREHOUSE_FILE"))
    project.table = comity.Table(
        "s.{name}", duckdb_resource if connection_source == "given itself" else "own.open"
    )
    project.run_successfully(build_asset_factory("out/export", everything), run=run)
    assert project.sql("from s.export")[0] == (1, "A", 3)


def test_failed_connection_is_retried_without_leaking_password(project):
    attempts = []

    def connection():
        if len(attempts) == 1:
            raise OSError(f"postgresql://ada:{PASSWORD}@db: connection refused")
        return project.connection.cursor()

    def counted() -> comity.Query:
        attempts.append(1)
        return ALL

    table_metadata = {"comity/data": comity.Table("s.export", connection)}
    options = {"metadata": table_metadata, "retry_policy": dg.RetryPolicy(max_retries=1)}
    result = project.run(build_asset_factory("out/export", counted, **options))
    assert [event.step_key for event in result.all_events if event.is_step_up_for_retry] == ["out__export"]
    text, metadata = get_step_failure(result, "out__export")
    assert ("OSError, refused" in text, metadata["comity/outcome"]) == (True, "unavailable")
    assert PASSWORD not in "".join(map(dg.serialize_value, result.all_events))
    attempts.append(1)
    assert project.run(build_asset_factory("out/export", counted, **options)).success


def test_table_in_metadata_works_with_selections_and_snapshots(project):
    from dagster._core.remote_representation.external_data import RepositorySnap

    table_metadata = {"comity/data": comity.Table("s.named", "warehouse")}
    assets = (
        build_asset_factory("out/export", everything, metadata=table_metadata),
        build_asset_factory("out/next", lambda: comity.Query("from s.named"), deps=[["out", "export"]]),
    )
    project.run_successfully(*assets)
    metadata = project.run_successfully(*assets, select=["out/next"])["out/next"]
    assert [input_entry["asset"].partition("/")[2] for input_entry in metadata["comity/inputs"]] == [
        "out/export"
    ]
    snapshot = RepositorySnap.from_def(project.definitions(assets[0]()).get_repository_def())
    assert "[Table] (unserializable)" in dg.serialize_value(snapshot)


# Forms of assets


def in_output():
    return dg.Output(ALL, metadata={"seen": "ada@mail.example"})


def in_result():
    return dg.MaterializeResult(value=everything())


def in_graph():
    @dg.op(ins={"after": dg.In(dg.Nothing)})
    def text():
        return ALL.sql

    @dg.op
    def query(sql):
        return comity.Query(sql)

    @dg.graph_asset(key=["own", "pseudonyms"], ins={"after": dg.AssetIn("patients", dagster_type=dg.Nothing)})
    def graph(after):
        return query(text(after))

    return graph


@pytest.mark.parametrize("function", [by_helper, in_output, in_result, None])
def test_returned_query_needs_no_type_annotation(project, function):
    for _ in range(2 if function is by_helper else 1):
        materializations = project.run_successfully(
            build_asset_factory("own/pseudonyms", function) if function else in_graph
        )
    assert "ada@" not in str((materializations, project.sql("from s.pseudonyms")))
    assert len(project.sql("from s.pseudonyms")) == 3


def test_function_may_return_its_table_name_but_no_other_string(project):
    def counted() -> str:
        project.sql(
            "create or replace table s.counts as select ward, count(*) as n from s.patients group by 1"
        )
        return returned_text

    returned_text = "s.counts"
    project.run_successfully(build_asset_factory("out/counts", counted))
    assert "permit=checked" in project.node.get_latest_version("out/counts")["media_type"]
    returned_text = "ada@mail.example"
    assert (
        get_cause_code(project.run(build_asset_factory("out/counts", counted)), "out__counts")
        == "restriction_not_enforceable"
    )


def test_multi_asset_query_can_read_sibling_output(project):
    def both():
        @dg.multi_asset(
            outs={name: dg.AssetOut(key=["out", name]) for name in ("first", "second")},
            deps=["patients"],
            internal_asset_deps={
                "first": {dg.AssetKey("patients")},
                "second": {dg.AssetKey(["out", "first"])},
            },
        )
        def queries():
            return ALL, comity.Query("select * from s.first where days > 0")

        return queries

    project.run_successfully(both)
    assert project.sql("from s.second") == [(1, "A", 3), (3, "B", 8)]


def test_failed_blocking_check_prevents_write_and_other_checks_still_run(project):
    def failing():
        return dg.MaterializeResult(value=ALL, check_results=[dg.AssetCheckResult(passed=False)])

    def check():
        return dg.asset_check(asset="patients", name="filled")(lambda: dg.AssetCheckResult(passed=True))

    spec = dg.AssetCheckSpec("plausible", asset=["out", "checked"], blocking=True)
    result = project.run(build_asset_factory("out/checked", failing, check_specs=[spec]), check)
    assert get_cause_code(result, "out__checked") == "check_failed"
    assert project.sql("show tables from s") == [("patients",)]
    assert result.is_node_success("patients_filled")


def test_filter_list_can_be_database_table(project):
    dropped_asset = build_asset_factory(
        "own/gone", lambda: comity.Query("select 2 as id"), metadata={"comity/subject": "id"}, deps=[]
    )
    project.run_successfully(dropped_asset)
    project.run_successfully(build_asset_factory("own/present", everything))
    assert project.sql("select id from s.present") == [(1,), (3,)]


def test_ungoverned_query_is_written_in_full_and_query_requires_target_table(project):
    materializations = project.run_successfully(
        build_asset_factory("free", lambda: comity.Query("select 1 as n"), deps=[]), select=["free"]
    )
    assert (project.sql("from s.free"), materializations["free"]) == ([(1,)], {})
    with ungoverned_tests():
        project.run_successfully(build_asset_factory("out/export", everything))
    assert len(project.sql("from s.export")[0]) == 4
    result = project.run(build_asset_factory("out/export", everything), data={"patients": project.table})
    assert "no target table is configured" in get_step_failure(result, "out__export")[0]


# Partitions


def of_wards(context) -> comity.Query:
    return comity.Query(f"from s.patients where ward in {tuple(context.partition_keys)}")


def build_range_tags(first, last):
    return {"tags": {"dagster/asset_partition_range_start": first, "dagster/asset_partition_range_end": last}}


def build_ward_asset(key):
    options = {"metadata": {"partition_expr": "ward"}, "backfill_policy": dg.BackfillPolicy.single_run()}
    return build_asset_factory(key, of_wards, partitions_def=WARDS, **options)


def test_single_run_backfill_supports_pseudonyms_but_not_min_group_size(project):
    result = project.run(
        build_ward_asset("own/pseudonyms"), build_ward_asset("own/groups"), run=build_range_tags("A", "B")
    )
    assert {"own/pseudonyms[A]", "own/pseudonyms[B]"} < get_materialization_metadata(result).keys()
    assert project.sql("select count(*) from s.pseudonyms where email like 'p\\_%' escape '\\'") == [(3,)]
    assert get_cause_code(result, "own__groups") == "partitions_not_mapped"


def test_downstream_step_verifies_materialized_partitions(project):
    assets = (
        build_ward_asset("out/wards"),
        build_asset_factory("out/all", lambda: comity.Query("from s.wards"), deps=[["out", "wards"]]),
    )
    project.run_successfully(*assets, select=["patients", "out/wards"], run=build_range_tags("A", "B"))
    assert len(project.run_successfully(*assets, select=["out/all"])["out/all"]["comity/inputs"]) == 2
    for change, code in (
        ("insert into s.wards values (4, 'C', 1)", "lineage_missing"),
        ("delete from s.wards", "content_changed"),
    ):
        project.sql(change)
        assert get_cause_code(project.run(*assets, select=["out/all"]), "out__all") == code


def test_multi_dimensional_partition_replaces_only_its_own_rows(project):
    days = dg.DailyPartitionsDefinition("2024-01-01", end_date="2024-01-03")

    def rows(context):
        day, ward = context.partition_key.split("|")
        return comity.Query(
            f"select *, timestamp '{day} 12:00' as seen from s.patients where ward = '{ward}'"
        )

    options = {"metadata": {"partition_expr": {"day": "seen", "ward": "ward"}}}
    days_asset = build_asset_factory(
        "out/days", rows, partitions_def=dg.MultiPartitionsDefinition({"day": days, "ward": WARDS}), **options
    )
    for key in ("2024-01-01|A", "2024-01-02|A", "2024-01-01|A"):
        project.run_successfully(days_asset, run={"partition_key": key})
    assert project.sql("select day(seen), count(*) from s.days group by 1") == [(1, 2), (2, 2)]


# Frames


def frame():
    return pd.DataFrame({"id": [1], "email": ["ada@mail.example"]})


@pytest.mark.quick
def test_dataframe_asset_is_unaffected_by_matching_table_pattern(project):
    assets = (
        build_asset_factory("own/pseudonyms", frame),
        build_asset_factory("own/next", everything, deps=["patients", ["own", "pseudonyms"]]),
    )
    assert project.run_successfully(*assets)["own/next"]["comity/inputs_not_bound"] == ["own/pseudonyms"]


@pytest.mark.parametrize("manager", [dg.FilesystemIOManager, GovernedFilesIOManager])
def test_dataframe_is_refused_if_function_also_writes_forbidden_column(project, tmp_path, manager):
    def both() -> pd.DataFrame:
        project.sql("create table s.both as from s.patients".replace("s.both", 's."both"'))
        return frame()

    folder = {"base_dir" if manager is dg.FilesystemIOManager else "base": str(tmp_path)}
    project.resources["io_manager"] = manager(**folder)
    assert (
        get_cause_code(project.run(build_asset_factory("out/both", both)), "out__both")
        == "staged_column_not_permitted"
    )


def test_only_dataframe_in_governed_io_manager_is_reversible(project, tmp_path):
    def table() -> pd.DataFrame:
        return frame()

    project.resources["io_manager"] = GovernedFilesIOManager(base=str(tmp_path))
    assets = (
        build_asset_factory(f"out/{function.__name__}", function)()
        for function in (everything, by_helper, table)
    )
    assert list(find_gate_options(project.definitions(*assets)).stores) == ["out/table"]


def reader(function=lambda export: export):
    return build_asset_factory("own/read", function, ins={"export": dg.AssetIn(["out", "export"])})


@pytest.mark.parametrize("is_declared", [True, False])
def test_table_loaded_by_database_io_manager_is_verified(project, is_declared):
    project.resources["io_manager"] = DuckDBPandasIOManager(database=project.file, schema="s")
    assets = build_asset_factory("out/export", everything), reader()
    project.run_successfully(*assets)
    options = {"select": ["own/read"], "data": {"*": project.table} if is_declared else {}}
    metadata = project.run_successfully(*assets, **options)["own/read"]
    assert (len(metadata["comity/inputs"]), "comity/inputs_not_bound" in metadata) == (1, False)
    project.sql("update s.export set days = 9")
    assert get_cause_code(project.run(*assets, **options), "own__read") == "content_changed"


@pytest.mark.quick
def test_table_loaded_by_custom_io_manager_is_verified_only_if_declared(project):
    class OtherIOManager(dg.IOManager):
        def handle_output(self, context, obj):
            pass

        def load_input(self, context):
            return project.connection.sql("from s.export").df()

    project.resources["io_manager"] = OtherIOManager()
    assets = build_asset_factory("out/export", everything), reader()
    assert "comity/inputs_not_bound" not in project.run_successfully(*assets)["own/read"]
    metadata = project.run_successfully(*assets, select=["own/read"], data={})["own/read"]
    assert metadata["comity/inputs_not_bound"] == ["out/export"]
    result = project.run(*assets, select=["own/read"], data={}, unbound_reads="refuse")
    assert get_cause_code(result, "own__read") == "input_not_bound"


def test_stale_file_is_not_accepted_as_verified_table(project, tmp_path):
    project.resources["io_manager"] = dg.FilesystemIOManager(base_dir=str(tmp_path))
    project.run_successfully(build_asset_factory("out/export", frame), reader())
    assert (
        get_cause_code(project.run(build_asset_factory("out/export", everything), reader()), "own__read")
        == "input_not_bound"
    )


def test_reading_version_without_digest_opens_no_connection(project):
    large = {"large/*": comity.Table("s.{name}", "warehouse", digest=False), "*": project.table}
    assets = (
        build_asset_factory("large/rows", everything),
        build_asset_factory("own/next", frame, deps=[["large", "rows"]]),
    )
    project.run_successfully(*assets, data=large)
    project.run_successfully(
        *assets, select=["own/next"], data={"large/*": comity.Table("s.{name}", lambda: 1 / 0)}
    )


# Previews


def test_preview_never_overwrites_production_table(project, tmp_path):
    project.node.comity("preview", "start", "pr-1", "--class", "data-steward")
    export = build_asset_factory("out/export", everything)
    limited_asset = build_asset_factory("out/export", lambda: comity.Query(f"{ALL.sql} limit 1"))
    with dg.DagsterInstance.ephemeral() as instance:
        options = {"select": ["out/export"], "run": {"instance": instance}, "credential": "preview/pr-1"}
        project.run_successfully(export, run=options["run"])
        for writes in ("refuse", "allow"):
            result = project.run(limited_asset, preview_writes=writes, **options)
            assert get_cause_code(result, "out__export") == "preview_not_apart"
        table_patterns = {"out/*": comity.Table("pr.{name}", "warehouse"), "*": project.table}
        project.run_successfully(limited_asset, preview_writes="allow", data=table_patterns, **options)
    assert (len(project.sql("from s.export")), len(project.sql("from pr.export"))) == (3, 1)


def test_query_reading_undeclared_input_is_refused(project):
    def renamed() -> comity.Query:
        return comity.Query("with patients as (select email as reach from S.Patients) from patients")

    project.run_successfully()
    result = project.run(build_asset_factory("out/lax", renamed, deps=[]), select=["out/lax"])
    assert "not a declared input. Add patients to `deps`" in get_step_failure(result, "out__lax")[0]
    assert ("lax",) not in project.sql("show tables from s")


@pytest.mark.quick
def test_invalid_sql_is_not_retried(project):
    def misspelled() -> comity.Query:
        return comity.Query("select emial")

    result = project.run(
        build_asset_factory("out/export", misspelled, retry_policy=dg.RetryPolicy(max_retries=1))
    )
    assert not any(event.is_step_up_for_retry for event in result.all_events)
    text, metadata = get_step_failure(result, "out__export")
    assert ("emial" in text, metadata["comity/outcome"]) == (True, "refuse")
