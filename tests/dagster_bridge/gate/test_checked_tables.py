"""Tests how Comity checks tables that a function writes directly and that only `govern(defs, data=...)` declares."""

import json
import re
import sqlite3
import sys
from contextlib import closing, contextmanager
from dataclasses import replace
from types import SimpleNamespace

import dagster as dg
import pytest

import comity
from command_line import run_comity as command
from dagster_runs import get_materialization_metadata, get_step_failure
from warehouse_clinic import PATIENTS, materialize_governed, run_warehouse_clinic
from warehouses import create_warehouse, parametrize_engines

pytestmark = pytest.mark.slow_file

WITHOUT = "select id, ward, days from {s}.patients"
ALL = "select * from {s}.patients"


@pytest.fixture(scope="module")
def node():
    with run_warehouse_clinic() as member:
        yield member


@pytest.fixture(params=parametrize_engines("duckdb", "postgresql"))
def warehouse(request):
    return with_patients(request.param)


@pytest.fixture
def duckdb_warehouse():
    return with_patients("duckdb")


def with_patients(dialect):
    warehouse = create_warehouse(dialect)
    warehouse.run(PATIENTS)
    return warehouse


def run(node, warehouse, *assets, resources=None, digest=True, **options):
    data = {"*": comity.Table(f"{warehouse.schema}.{{name}}", "warehouse", digest=digest)}
    all_resources = {
        "warehouse": dg.ResourceDefinition.hardcoded_resource(warehouse.connection),
        **(resources or {}),
    }
    return materialize_governed(node, list(assets), resources=all_resources, data=data, **options)


def build_writing_asset(warehouse, key, *statements, **options):
    """An asset that runs statements, and a list that counts its runs."""
    runs = []

    @dg.asset(key=key.split("/"), **options)
    def asset() -> None:
        runs.append(1)
        warehouse.run(*statements)

    return asset, runs


def get_refusal(result):
    (step,) = (event.step_key for event in result.all_events if event.is_step_failure)
    message, metadata = get_step_failure(result, step)
    assert not get_materialization_metadata(result)
    return metadata["comity/causes"][0]["code"], message


def parse_fix_statements(message):
    return message.partition("clear these columns with: ")[2].partition("\n")[0].split("; ")


def test_table_with_forbidden_column_is_refused_until_column_is_cleared(node, warehouse):
    asset, _ = build_writing_asset(warehouse, "listed/much", f"create table {{s}}.much as {ALL}")
    code, message = get_refusal(run(node, warehouse, asset))
    assert code == "column_not_permitted"
    assert "The function ran, but" in message
    assert re.search(rf"""'email' in \S*"{warehouse.schema}"\."much"\.""", message)
    assert "mail.example" not in message
    assert len(warehouse.rows("much")[0]) == 4

    fixed_asset, runs = build_writing_asset(warehouse, "listed/much", "insert into {s}.much (id) values (4)")
    assert (get_refusal(run(node, warehouse, fixed_asset))[0], runs) == ("column_not_permitted", [])
    warehouse.run(*parse_fix_statements(message))
    metadata = get_materialization_metadata(run(node, warehouse, fixed_asset))["listed/much"]
    assert metadata["comity/enforcement"] == "checked"
    assert "comity/columns_withheld" not in metadata
    assert (
        metadata["comity/summary"]
        == "Allowed with restrictions. Comity checked the table but did not write it."
    )
    version = node.get_latest_version("listed/much")
    assert (version["columns"], version["rows"], version["bound"]) == (["id", "ward", "days"], 4, True)


CHILD = "create table {s}.parts__notes as select 'a' as _dlt_parent_id, "


@pytest.mark.parametrize("folder", ["listed", pytest.param("out", marks=pytest.mark.slow)])
@pytest.mark.parametrize(
    ("columns", "more", "column"),
    [
        (", email as ward__email", (), "ward__email"),
        (", email as email__v_text", (), "email__v_text"),
        (", to_json({'email': email}) as ward", (), "ward"),
        (", {'email': email} as ward", (), "ward"),
        ("", [CHILD + "'x' as by__email"], "by__email"),
        ("", ["create table {s}.parts__email as select 'x' as value"], "value"),
    ],
)
def test_withheld_column_is_detected_at_any_nesting_depth(
    node, duckdb_warehouse, folder, columns, more, column
):
    patients, _ = build_writing_asset(duckdb_warehouse, "patients", "select 1")
    statement = f"create table {{s}}.parts as select id{columns} from {{s}}.patients"
    asset, _ = build_writing_asset(duckdb_warehouse, f"{folder}/parts", statement, *more, deps=["patients"])
    result = run(node, duckdb_warehouse, patients, asset)
    assert f"{column!r} in " in get_step_failure(result, f"{folder}__parts")[0]


def test_aggregate_passes_and_other_assets_table_is_not_treated_as_child(node, warehouse):
    patients, _ = build_writing_asset(warehouse, "patients", "select 1")
    statement = "create table {s}.sums as select ward, count(*) as people from {s}.patients group by ward"
    sums, _ = build_writing_asset(warehouse, "out/sums", statement, deps=["patients"])
    sibling, _ = build_writing_asset(warehouse, "own/sums__raw", f"create table {{s}}.sums__raw as {ALL}")
    reader, _ = build_writing_asset(
        warehouse, "own/reader", "create table {s}.reader as select 1 as n", deps=[sums]
    )
    assets = patients, sums, sibling, reader
    for selected in (["patients", "own/sums__raw"], ["out/sums"]):
        assert run(node, warehouse, *assets, select=selected).success
    assert node.get_latest_version("out/sums")["columns"] == ["ward", "people"]
    warehouse.run("delete from {s}.sums__raw")
    assert run(node, warehouse, *assets, select=["own/reader"]).success


def test_empty_view_with_forbidden_column_is_refused(node, warehouse):
    view, _ = build_writing_asset(warehouse, "listed/seen", f"create view {{s}}.seen as {ALL} where id > 3")
    warehouse.run(*parse_fix_statements(get_refusal(run(node, warehouse, view))[1]))
    view, _ = build_writing_asset(warehouse, "listed/seen", f"create view {{s}}.seen as {WITHOUT}")
    assert run(node, warehouse, view).success
    assert node.get_latest_version("listed/seen")["rows"] == 3


@pytest.mark.parametrize("dialect", parametrize_engines("postgresql"))
def test_rows_hidden_by_row_level_security_are_not_treated_as_empty(node, dialect):
    owner = with_patients(dialect)
    owner.run(
        "create role {s}",
        "grant usage on schema {s} to {s}",
        f"create table {{s}}.hidden as {ALL}",
        "grant select on {s}.hidden to {s}",
        "alter table {s}.hidden enable row level security",
    )

    @contextmanager
    def connect():
        with owner.connection() as connection:
            connection.cursor().execute(f"set role {owner.schema}")
            connection.commit()
            yield connection

    asset, _ = build_writing_asset(owner, "listed/hidden", "select 1")
    reader = replace(owner, connection=connect)
    owner.run(*parse_fix_statements(get_refusal(run(node, reader, asset))[1]))
    assert owner.columns("hidden") == ["id", "ward", "days"]


def test_step_does_not_start_if_inspection_cannot_enforce_permit(node, duckdb_warehouse):
    columns = dg.TableSchema([dg.TableColumn("id"), dg.TableColumn("email")])
    for key, metadata in (("own/pseudonyms", {}), ("listed/declared", {"dagster/column_schema": columns})):
        asset, runs = build_writing_asset(duckdb_warehouse, key, "select 1", metadata=metadata)
        assert (get_refusal(run(node, duckdb_warehouse, asset))[0], runs) == (
            "restriction_not_enforceable",
            [],
        )


def test_misnamed_table_and_small_groups_are_refused(node, duckdb_warehouse):
    asset, _ = build_writing_asset(duckdb_warehouse, "own/groups", f"create table {{s}}.other as {WITHOUT}")
    assert "Cannot find" in get_refusal(run(node, duckdb_warehouse, asset))[1]
    asset, _ = build_writing_asset(duckdb_warehouse, "own/groups", f"create table {{s}}.groups as {WITHOUT}")
    assert "min_group_rows on 'ward'" in get_refusal(run(node, duckdb_warehouse, asset))[1]
    duckdb_warehouse.run("delete from {s}.groups where ward = 'B'")
    assert run(
        node, duckdb_warehouse, build_writing_asset(duckdb_warehouse, "own/groups", "select 1")[0]
    ).success
    assert "may contain rows from earlier runs" in node.run_for_output("lineage", "show", "own/groups")
    assert "only checked that it complies with the permit" in node.run_for_output("why", "own/groups")


def test_existing_rows_keep_their_classes_until_values_are_cleared(node, duckdb_warehouse):
    patients, _ = build_writing_asset(duckdb_warehouse, "patients", "select 1")
    first, _ = build_writing_asset(
        duckdb_warehouse, "own/log", f"create table {{s}}.log as {ALL}", deps=["patients"]
    )
    assert run(node, duckdb_warehouse, patients, first).success

    # Its source does not show whether it returns a table.
    @dg.asset(key=["own", "log"])
    def later():
        return duckdb_warehouse.run("insert into {s}.log (id, email) values (4, 'none')")[0][0]

    assert get_refusal(run(node, duckdb_warehouse, later))[0] == "older_rows_classed"
    duckdb_warehouse.run("update {s}.log set email = null")
    assert run(node, duckdb_warehouse, later).success


@pytest.mark.quick
def test_unsupported_engine_records_only_columns_and_refuses_restrictions(node, tmp_path):
    def connect():
        return closing(sqlite3.connect(tmp_path / "clinic.db"))

    def materialize_in_folder(folder, **options):
        @dg.asset(key=[folder, "plain"])
        def asset() -> None:
            with connect() as connection:
                connection.execute("create table if not exists plain as select 1 as id")

        return materialize_governed(node, [asset], data={"*": comity.Table("plain", connect)}, **options)

    message = get_refusal(materialize_in_folder("listed"))[1]
    assert "Cannot start materializing" in message
    assert "in sqlite3" in message
    assert get_refusal(materialize_in_folder("own", unbound_writes="refuse"))[0] == "output_not_bound"
    assert materialize_in_folder("own").success
    assert "The record includes only its column names." in node.run_for_output("lineage", "show", "own/plain")


def build_shape_variants(warehouse):
    """Definitions of `listed/shape` that write their table in other ways."""
    key = dg.AssetKey(["listed", "shape"])

    def write():
        warehouse.run(f"create table {{s}}.shape as select {warehouse.selected} from {{s}}.patients")

    @dg.asset(key=key)
    def number():
        write()
        return len(warehouse.rows("shape"))

    @dg.asset(key=key)
    async def awaited() -> dg.MaterializeResult:
        write()
        return dg.MaterializeResult(metadata={"rows": 3})

    def replicate(context):
        write()
        for key in context.selected_asset_keys:
            yield dg.MaterializeResult(asset_key=key, metadata={"stream_name": "public.shape"})

    # `@sling_assets` gives such a definition.
    @dg.multi_asset(specs=[dg.AssetSpec(key, skippable=True)], can_subset=True)
    def sling(context):
        yield from replicate(context)

    @dg.op
    def begin():
        return 1

    @dg.op
    def end(_begun) -> None:
        write()

    @dg.graph_asset(key=key)
    def graph():
        return end(begin())

    return {"number": number, "async": awaited, "sling": sling, "graph": graph}


@pytest.mark.parametrize("shape", ["number", "async", "sling", "graph"])
def test_table_is_checked_for_every_asset_definition_style(node, duckdb_warehouse, shape):
    fake_warehouse = SimpleNamespace(
        run=duckdb_warehouse.run, rows=duckdb_warehouse.rows, selected="id, email"
    )
    assert (
        get_refusal(run(node, duckdb_warehouse, build_shape_variants(fake_warehouse)[shape]))[0]
        == "column_not_permitted"
    )
    duckdb_warehouse.run("drop table {s}.shape")
    fake_warehouse.selected = "id"
    assert (
        get_materialization_metadata(
            run(node, duckdb_warehouse, build_shape_variants(fake_warehouse)[shape])
        )["listed/shape"]["comity/content"]
        == "bound"
    )


SCRIPT = """
import sys, duckdb, dagster_pipes
with dagster_pipes.open_dagster_pipes() as pipes, duckdb.connect(sys.argv[1]) as database:
    database.execute(f"create or replace table piped as select 1 as id, {sys.argv[2]} as email")
    pipes.report_asset_materialization(metadata={"rows": 1})
"""


@pytest.mark.filterwarnings("ignore::dagster.PreviewWarning")
def test_duckdb_table_written_by_pipes_subprocess_is_checked(node, tmp_path):
    from dagster_duckdb import DuckDBResource

    file = str(tmp_path / "clinic.duckdb")

    def run_with_pipes(email):
        @dg.asset(key=["listed", "piped"])
        def asset(context, pipes: dg.PipesSubprocessClient):
            arguments = [sys.executable, "-c", SCRIPT, file, email]
            return pipes.run(command=arguments, context=context).get_materialize_result()

        @dg.asset(key=["own", "counted"], deps=[asset])
        def counted(warehouse: DuckDBResource):
            with warehouse.get_connection() as connection:
                connection.execute("create or replace table counted as select count(*) as n from piped")

        resources = {"pipes": dg.PipesSubprocessClient(), "warehouse": DuckDBResource(database=file)}
        data = {"*": comity.Table("{name}", "warehouse")}
        return materialize_governed(node, [asset, counted], resources=resources, data=data)

    assert {
        metadata["comity/enforcement"]
        for metadata in get_materialization_metadata(run_with_pipes("null")).values()
    } == {"checked"}
    assert get_refusal(run_with_pipes("'ada@mail.example'"))[0] == "column_not_permitted"


def collect_command_output(node, name, folder):
    """Everything that the commands say of an asset."""
    node.comity("lineage", "export", name, "--out", folder / "bundle")
    node.comity("lineage", "export", name, "--out", folder / "prov", "--format", "prov")
    node.comity("audit", "--out", folder / "report", "--asset", name)
    roots = ("--roots", node.home / "roots.toml")
    command("verify", folder / "report", *roots)
    return {
        "lineage": node.run_for_output("lineage", "show", name),
        "why": node.run_for_output("why", name, "--full"),
        "column": node.run_for_output("why", f"{name}.email"),
        "json": json.dumps(node.comity("lineage", "show", name)),
        "prov": (folder / "prov").read_text(),
        "verify": command("verify", folder / "bundle", *roots).output,
        "audit": "".join(path.read_text() for path in (folder / "report").glob("*.jsonl")),
    }


@pytest.mark.quick
def test_commands_do_not_report_withheld_columns_for_checked_table(node, duckdb_warehouse, tmp_path):
    asset, _ = build_writing_asset(duckdb_warehouse, "listed/shown", f"create table {{s}}.shown as {WITHOUT}")
    assert run(node, duckdb_warehouse, asset).success
    output = collect_command_output(node, "listed/shown", tmp_path)
    for name, text in output.items():
        assert "but did not write it. The record includes" in text, name
        assert "column names and content hash." in text, name
        assert "withh" not in text.lower() or name in ("json", "audit"), name
    assert (
        "does not allow the column email, which was absent when Comity checked the table" in output["column"]
    )
    for name in ("json", "audit"):
        assert '"columns_withheld":[]' in output[name].replace(" ", "")
    assert node.get_latest_version("listed/shown")["columns_not_allowed"] == ["email"]
    compared = ("verification", "publish", "listed/shown", "--file", tmp_path / "prov")
    assert "cannot be compared with a file" in node.run_for_output(*compared, status=2)


def test_record_shows_whether_permit_was_applied_and_content_was_hashed(node, duckdb_warehouse):
    @dg.asset(key=["listed", "queried"])
    def queried() -> comity.Query:
        return duckdb_warehouse.query(ALL)

    assert run(node, duckdb_warehouse, queried).success
    output = node.run_for_output("lineage", "show", "listed/queried")
    assert "Comity applied the permit to the table in duckdb" in output
    assert "withheld columns: email" in output

    large, _ = build_writing_asset(duckdb_warehouse, "large/whole", f"create table {{s}}.whole as {WITHOUT}")
    assert run(node, duckdb_warehouse, large, digest=False).success
    assert "The record includes only its column names." in node.run_for_output("why", "large/whole")
    small_asset, runs = build_writing_asset(duckdb_warehouse, "own/small", "select 1")
    assert (get_refusal(run(node, duckdb_warehouse, small_asset, digest=False))[0], runs) == (
        "output_not_bound",
        [],
    )
