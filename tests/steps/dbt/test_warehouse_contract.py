"""The contract that governed dbt models meet on every warehouse.

CI runs it on DuckDB, PostgreSQL, and Snowflake's emulator. `scripts/test --neighbours` runs it on the other engines.

Each test gives dbt a plan, as the Dagster bridge does. Those that use `open_project` also run through `comity dbt` and
a real node. CI does that on DuckDB, and `COMITY_THOROUGH=1` on all three.
"""

import base64
import hmac
import json
import os
import re
import shutil
from dataclasses import replace
from functools import partial
from pathlib import Path

import msgspec
import pytest

import dbt_projects
from comity.libraries.data_subjects.subject_index import LIST_HASH_BYTES, hash_subject
from comity.node.client import CodedReason, PermittedOutput
from comity.node.client.export_schemas import ExportTerms
from comity.node.client.permit_values import FilterListValues, PermitValues
from comity.node.client.relation_schemas import RelationsResponse, RelationWrite
from comity.node.client.step_schemas import ClassifiedColumnKeys
from comity.steps.dbt.adapters import build_cast
from comity.steps.dbt.inspection_messages import INSPECT_COMMAND, RESPONSE_PREFIX, TableRequest, TableResponse
from comity.steps.dbt.plan import DbtPlan, ModelResultsFile, write_plan
from comity.steps.engines.lost_classes import compute_column_key_hex
from dbt_command_runs import CommandRunner
from dbt_commands import DbtCommand
from dbt_projects import GovernedRun, write_project
from dbt_warehouses import CI_ADAPTERS, NEIGHBOUR_ADAPTERS, start_dbt_warehouse
from permits import build_permitted_output
from study_coalitions import NORTH, build_policy_toml, run_study_harness

pytestmark = pytest.mark.slow

ADAPTERS = NEIGHBOUR_ADAPTERS if os.environ.get("COMITY_NEIGHBOURS") else CI_ADAPTERS
COMMAND_ADAPTERS = CI_ADAPTERS if os.environ.get("COMITY_THOROUGH") == "1" else ("duckdb",)
LOCAL = ("duckdb", "postgres")
UNMETERED = ("duckdb", "postgres", "spark")
MARK = "zqmarked"
COLUMNS = {
    "id": "integer", "ward": "text", "name": "text", "email": "text", "zip": "text", "born": "date",
    "visits": "integer", "refused": "text",
}  # fmt: skip
PEOPLE = [
    (1, "north", f"{MARK}-ann", f"{MARK}1@example.org", f"10{MARK}", "1984-03-12", 17, "no"),
    (2, "north", f"{MARK}-bo", f"{MARK}2@example.org", f"10{MARK}", "1990-12-31", 25, ""),
    (3, "north", f"{MARK}-cy", f"{MARK}3@example.org", f"10{MARK}", "1991-01-01", 30, "yes"),
    (4, "north", f"{MARK}-di", f"{MARK}4@example.org", f"10{MARK}", "1992-02-02", 3, "no"),
    (5, "south", f"{MARK}-ed", f"{MARK}5@example.org", f"20{MARK}", "1993-03-03", 40, "no"),
]
KEY = f"{MARK}-key".encode().ljust(32, b"k")
LISTED = hash_subject(KEY, PEOPLE[4][2])[:LIST_HASH_BYTES]
VALUES = PermitValues({"own": KEY}, {"optouts": FilterListValues(KEY, LISTED)})
ROWS = "with source as (select * from planted.people) select * from source -- a final comment\n"
HIDDEN = "it's \\ hidden; -- {{ 1 }} %s"


def build_obligation(code, column, **options):
    return CodedReason(code, {"column": column, **options})


def build_permit(columns, *obligations):
    return build_permitted_output("north/model", columns.split(), obligations)


def build_export_permit(columns, *obligations):
    return replace(build_permit(columns, *obligations), export=ExportTerms("listed"))


def build_model(materialized, sql=ROWS, **config):
    options = "".join(f", {name}={value!r}" for name, value in config.items())
    return f"{{{{ config(materialized={materialized!r}{options}) }}}}\n{sql}"


def build_snapshot(name, sql=ROWS):
    query = build_model("snapshot", sql, unique_key="id", strategy="check", check_cols=["ward", "email"])
    return f"{{% snapshot {name} %}}\n{query}\n{{% endsnapshot %}}"


MASK = build_obligation("fixed", "email", value=HIDDEN)
FLAG = build_obligation("without_flagged", "refused")
YEAR = build_obligation("coarser", "born", to="year")
PREFIX = build_obligation("coarser", "zip", first=2)
UNRESTRICTED = PermittedOutput("north/model", "", "execute", [], all_columns=True)


def pytest_generate_tests(metafunc):
    names = ADAPTERS
    if "open_project" in metafunc.fixturenames:
        names = [*names, *(f"{name}-command" for name in COMMAND_ADAPTERS if name in names)]
    cases = [pytest.param(name, marks=pytest.mark.xdist_group(f"dbt-{name}")) for name in names]
    metafunc.parametrize("warehouse", cases, indirect=True, scope="module")


@pytest.fixture(scope="module")
def warehouse(request, tmp_path_factory):
    adapter = request.param.removesuffix("-command")
    rows = " union all ".join(
        "select "
        + ", ".join(
            f"{build_cast(adapter, repr(value), kind)} as {name}"
            for (name, kind), value in zip(COLUMNS.items(), row, strict=True)
        )
        for row in PEOPLE
    )
    storage = {"clickhouse": "engine = Memory", "spark": "using parquet"}.get(adapter, "")
    with start_dbt_warehouse(adapter, tmp_path_factory.mktemp(adapter)) as started:
        started.execute(
            f"create {'database' if adapter == 'clickhouse' else 'schema'} planted",
            f"create table planted.people {storage} as {rows}",
        )
        yield started


class Project:
    """A dbt project with its own schema. Each model is given as its SQL and its permit."""

    def __init__(self, warehouse, folder, schema, runner=None):
        self.runner = runner
        self.warehouse = warehouse
        self.folder = folder
        self.schema = schema
        self.log_start = len(warehouse.read_query_log())
        self.output = ""

    def run(self, models, *options, files=None, command="build", **plan):
        """Build the models, and return Comity's result for each of them."""
        kinds = {name: "snapshot" if "endsnapshot" in sql else "model" for name, (sql, _) in models.items()}
        sources = {f"{kinds[name]}s/{name}.sql": sql for name, (sql, _) in models.items()}
        write_project(self.folder, self.warehouse.target(self.schema), sources | (files or {}))
        permits = {f"{kinds[name]}.shop.{name}": permitted for name, (_, permitted) in models.items()}
        run = self.runner.run if self.runner else partial(GovernedRun, values=VALUES, **plan)
        self.last = run(self.folder, command, *options, models=permits, warehouse=self.warehouse)
        self.output += self.last.output
        assert self.last.built.keys() == permits.keys(), str(self.last.results or self.last.output)
        return {name: self.last.built[f"{kinds[name]}.shop.{name}"] for name in models}

    def read(self):
        tables = self.warehouse.read_schema(self.schema)
        return {name: sorted(tuple(row.values()) for row in rows) for name, rows in tables.items()}

    def inspect(self, *requests):
        """Return the responses of a dbt process that inspects the project's tables."""
        (self.folder / "requests").write_bytes(
            b"".join(msgspec.json.encode(request) + b"\n" for request in requests)
        )
        command = [
            str(self.warehouse.python),
            "-P",
            "-m",
            "comity.steps.dbt",
            INSPECT_COMMAND,
            "run-operation",
            "any",
        ]
        output = self.warehouse.run(["sh", "-c", '"$@" <requests', "sh", *command], self.folder).stdout
        lines = [
            line.removeprefix(RESPONSE_PREFIX)
            for line in output.splitlines()
            if line.startswith(RESPONSE_PREFIX)
        ]
        assert (len(lines), MARK.encode() in output) == (len(requests), False), output.decode()
        return [msgspec.json.decode(line, type=TableResponse) for line in lines]

    def read_log(self):
        return self.warehouse.read_query_log()[self.log_start :]

    def find_leaks(self):
        """Return the places that contain a withheld value, a key, or a list entry."""
        texts_by_location = {
            "warehouse": str(self.read()),
            "query log": self.read_log(),
            "output": self.output,
        }
        texts_by_location |= {
            str(path): path.read_text(errors="ignore") for path in self.folder.rglob("*") if path.is_file()
        }
        assert "comity_rows" in texts_by_location["query log"].lower()
        assert {
            str(self.folder / "logs/dbt.log"),
            str(self.folder / "target/manifest.json"),
        } <= texts_by_location.keys()
        secrets = (MARK, KEY.hex(), base64.b64encode(KEY).decode().lower(), LISTED.hex())
        return [
            location
            for location, text in texts_by_location.items()
            if any(secret in text.lower() for secret in secrets)
        ]


@pytest.fixture
def open_project(warehouse, tmp_path, request):
    with run_study_harness() as harness:
        is_command = request.node.callspec.params["warehouse"].endswith("-command")
        yield partial(Project, warehouse, tmp_path, runner=CommandRunner(harness) if is_command else None)


def list_problems(built):
    return {name: result.problem.message for name, result in built.items() if result.problem}


def test_each_materialization_builds_twice_without_leaking(warehouse, tmp_path):
    project = Project(warehouse, tmp_path, "twice")
    adapter = warehouse.adapter
    counts = (
        build_obligation("min_group_rows", "ward", rows=2),
        build_obligation("min_count", "visits", least=10),
    )
    rounding = build_obligation("coarser", "visits", step=10)
    mask_permit = build_permit("id email", MASK)
    newer = ROWS + "{% if is_incremental() %} where id > (select max(id) from {{ this }}) {% endif %}"
    models = {
        "as_table": (
            build_model("table", pre_hook="select 4711 as hook"),
            build_export_permit(
                "id ward name email zip born visits",
                MASK,
                build_obligation("fixed", "name"),
                PREFIX,
                YEAR,
                rounding,
                FLAG,
                *counts,
            ),
        ),
        "again": (build_model("table", "select * from {{ ref('as_table') }}"), build_permit("id born", YEAR)),
        "as_view": (
            build_model("view"),
            build_permit("id email born", MASK, build_obligation("coarser", "born", to="month")),
        ),
        "appended": (build_model("incremental"), mask_permit),
        "newer": (build_model("incremental", newer), build_permit("id ward email", MASK)),
        "grouped": (
            build_model("table"),
            build_permit("id", PREFIX, counts[0], build_obligation("min_group_rows", "zip", rows=2)),
        ),
    }
    expected = {
        "as_table": [(1, "north", None, HIDDEN, "10", 1984, 10), (2, "north", None, HIDDEN, "10", 1990, 20)],
        "again": [(1, 1984), (2, 1990)],
        "as_view": [(row[0], HIDDEN, row[5][:7]) for row in PEOPLE],
        "appended": sorted((row[0], HIDDEN) for row in PEOPLE * 2),
        "newer": [(*row[:2], HIDDEN) for row in PEOPLE],
        "grouped": [(1,), (2,), (3,), (4,)],
    }
    # The test catalogs of Trino and Spark can't update rows.
    if adapter not in ("trino", "spark"):
        models["merged"] = build_model("incremental", unique_key="id"), mask_permit
        expected["merged"] = [(row[0], HIDDEN) for row in PEOPLE]
    if adapter in (*LOCAL, "snowflake"):
        keyed_obligations = (
            build_obligation("pseudonym", "name"),
            build_obligation("without_listed", "name", list="optouts"),
        )
        models["keyed"] = build_model("table"), build_export_permit("id name", *keyed_obligations)
        expected["keyed"] = [
            (row[0], "p_" + hmac.digest(KEY, row[2].encode(), "sha256")[:16].hex()) for row in PEOPLE[:4]
        ]
    if adapter == "snowflake":
        models["secured"] = build_model("view", secure=True), build_permit("id", FLAG)
        expected["secured"] = [(1,), (2,), (4,), (5,)]

    for _ in range(2):
        built = project.run(models)
        assert not list_problems(built), str(list_problems(built))

    assert project.read() == expected
    assert project.find_leaks() == []
    assert not any(pseudonym in project.read_log() for _, pseudonym in expected.get("keyed", ()))
    assert project.read_log().lower().count("4711 as hook") == 2
    table = built["as_table"]
    assert (table.rows, table.rows_withheld, table.warnings) == (2, 3, [])
    assert table.bound_by == ("table" if adapter in (*UNMETERED, "snowflake") else "nothing")
    if adapter not in UNMETERED:
        assert table.media_type.endswith(f"; scans=count+pii{'+hash' if adapter == 'snowflake' else ''}")
    assert built["as_view"].media_type.endswith("; view=when-built")
    assert (built["appended"].keeps_rows, table.keeps_rows) == (True, False)
    assert_inspection_agrees(project, table)


def build_command_cases(adapter):
    """Return the SQL, the policy entry, and the rows after two builds of each model. A refused model has no rows."""
    mask_policy = f'keep = ["id"]\nmask = {{ email = {json.dumps(HIDDEN)} }}'
    masked_rows = [(row[0], HIDDEN) for row in PEOPLE]
    filtered = 'keep = ["id"]\nwithout_flagged = ["refused"]\ngeneralize = { born = "year" }'
    cases = {
        "as_table": (build_model("table"), filtered, [(1, 1984), (2, 1990), (4, 1992), (5, 1993)]),
        "as_view": (build_model("view"), mask_policy, masked_rows),
        "appended": (build_model("incremental"), mask_policy, sorted(masked_rows * 2)),
        "with_pii": (build_model("table"), 'keep = ["id", "email"]', None),
        "flagged_view": (build_model("view"), filtered, None),
    }
    if adapter in (*LOCAL, "snowflake"):
        cases["keyed"] = build_model("table"), 'keep = ["id"]\npseudonymize = ["name"]', ...
    if adapter not in ("trino", "spark"):
        cases["history"] = build_snapshot("history"), 'keep = ["id", "ward"]', ...
    return cases


def test_comity_dbt_enforces_and_records_a_real_policy(warehouse, tmp_path):
    project = Project(warehouse, tmp_path, "commanded")
    cases = build_command_cases(warehouse.adapter)
    files = {
        f"{'snapshot' if name == 'history' else 'model'}s/{name}.sql": sql
        for name, (sql, _, _) in cases.items()
    }
    files["tests/is_empty.sql"] = "select id from {{ ref('as_table') }}"
    write_project(tmp_path, warehouse.target(project.schema), files)
    policy = build_policy_toml({f"*/{name}": f"outgoing\n{entry}" for name, (_, entry, _) in cases.items()})
    statuses = {name: "success" if rows else "error" for name, (_, _, rows) in cases.items()}
    with run_study_harness() as harness:
        harness.create_coalition("home", [node := harness.member(NORTH)], policy)
        run = partial(DbtCommand, tmp_path, warehouse=warehouse, COMITY_HOME=str(node.home))

        project.output += run("build", "--exclude", "is_empty").expect(1, **statuses).output
        project.output += (
            run("build", "-s", "appended", "is_empty").expect(1, appended="success", is_empty="fail").output
        )

        tables = project.read()
        assert tables.keys() == {name for name, status in statuses.items() if status == "success"}
        for name, rows in tables.items():
            assert cases[name][2] in (rows, ...)
            assert node.get_latest_version(name)["rows"] == len(rows) > 0
        assert [cause.code for cause in node.read("as_table").causes] == ["observation_failed"]
    assert project.find_leaks() == []


def assert_inspection_agrees(project, built):
    """Check that an inspection accepts a built table, and rejects the unmasked source in its place."""
    relation = built.build.relation
    mask_permit = build_export_permit("id ward name email zip born visits refused", MASK)
    source = replace(relation, schema="planted", identifier="people")
    missing, unmasked_response, with_pii, measured = responses = project.inspect(
        TableRequest("describe", built.model, replace(relation, identifier="absent")),
        TableRequest("check", built.model, source, mask_permit),
        TableRequest("check", built.model, source, replace(mask_permit, obligations=[])),
        TableRequest("measure", built.model, permitted=mask_permit),
    )
    assert [bool(response.error) for response in responses] == [True, False, False, False], responses
    assert (missing.is_missing, unmasked_response.problem.code) == (True, "staged_values_not_permitted")
    assert "5 email addresses" in with_pii.problem.message
    assert (measured.relation, measured.content.digest, measured.content.rows) == (relation, built.digest, 2)


def test_snapshot_records_changes_without_withheld_columns(warehouse, open_project):
    if warehouse.adapter in ("trino", "spark"):
        pytest.skip("the test catalog can't update rows")
    project = open_project("snapshots")
    moved = "select id, replace(ward, 'south', 'east') as ward, name, email from planted.people"

    for sql, command in ((ROWS, "build"), (moved, "snapshot")):
        built = project.run(
            {"history": (build_snapshot("history", sql), build_export_permit("id ward"))}, command=command
        )
        assert not list_problems(built), str(list_problems(built))

    rows = warehouse.execute(
        "select id, ward, email, dbt_valid_to is null as is_current from snapshots.history"
    )
    versions = sorted(map(tuple, rows))
    unchanged = [(number, "north", None, True) for number in range(1, 5)]
    assert versions == [*unchanged, (5, "east", None, True), (5, "south", None, False)]
    assert (built["history"].rows, built["history"].keeps_rows) == (6, True)
    assert project.find_leaks() == []


def test_refusals_come_before_pre_hooks_or_say_that_they_ran(warehouse, open_project):
    if warehouse.adapter not in CI_ADAPTERS:
        pytest.skip("the other engines' test catalogs can't all delete rows")
    project = open_project("hooks")
    reloaded_model = build_model(
        "incremental", pre_hook="delete from {{ this }} where id > 3", unique_key="id"
    )
    helper_sql = "create table hooks.helper as select * from planted.people"
    models = {
        "old_rows": (reloaded_model, build_permit("id email", MASK)),
        "unlisted": (reloaded_model, replace(build_permit(""), export=ExportTerms("unlisted"))),
        "lost_key": (reloaded_model, build_permit("ward")),
        "new_pii": (reloaded_model, build_export_permit("id email")),
        "needs_hook": (
            build_model("incremental", "select * from hooks.helper", pre_hook=helper_sql),
            build_permit("id email", MASK),
        ),
    }
    emails = {name: "email" if name == "old_rows" else "cast(null as text)" for name in models}
    warehouse.execute(
        "create schema hooks",
        *(
            f"create table hooks.{name} as select id, {email} as email from planted.people"
            for name, email in emails.items()
        ),
    )

    problems = list_problems(project.run(models))

    assert {name: "pre-hooks" in text for name, text in problems.items()} == {
        "old_rows": False, "unlisted": False, "lost_key": False, "new_pii": True,
    }, problems  # fmt: skip
    sizes = {name: len(rows) for name, rows in warehouse.read_schema("hooks").items()}
    assert [sizes[name] for name in ("old_rows", "unlisted", "lost_key", "needs_hook")] == [5, 5, 5, 10]


def test_tests_of_withheld_columns_are_skipped_and_their_stored_failures_dropped(warehouse, open_project):
    project = open_project("tested")
    columns = [
        {"name": "ward", "data_tests": ["not_null", "unique"]},
        {"name": "id", "data_tests": ["unique"]},
    ]
    files = {"models/tests.yml": json.dumps({"models": [{"name": "visits", "columns": columns}]})}
    if warehouse.adapter not in CI_ADAPTERS:
        pytest.skip("the other engines need their own settings to store failures")
    warehouse.execute(
        "create schema tested_dbt_test__audit",
        "create table tested_dbt_test__audit.unique_visits_ward as select name from planted.people",
    )

    # The setting keeps the withheld column as a placeholder, as a contract does.
    project.run({"visits": (build_model("table", sorted_by="ward"), build_permit("id"))}, files=files)

    statuses = {name.split(".")[2]: status for name, (status, _) in project.last.results.items()}
    assert statuses == {
        "visits": "success",
        "not_null_visits_ward": "warn",
        "unique_visits_ward": "warn",
        "unique_visits_id": "pass",
    }
    assert warehouse.read_schema("tested_dbt_test__audit") == {}, "\n".join(
        map(str, project.last.results.values())
    )


def test_changed_materialized_view_needs_a_full_refresh(warehouse, open_project):
    if warehouse.adapter != "postgres":
        pytest.skip("only the PostgreSQL server has materialized views")
    project = open_project("stored")
    models = dict.fromkeys(
        ("same", "changed", "same_unknown", "changed_unknown"),
        (build_model("materialized_view"), build_permit("id")),
    )
    first = project.run(models)
    known = RelationsResponse(
        writes=[
            RelationWrite("model", first[name].build) for name in ("same", "changed") if not project.runner
        ]
    )
    models |= dict.fromkeys(
        ("changed", "changed_unknown"),
        (build_model("materialized_view", f"{ROWS} where id = 1"), build_permit("id")),
    )

    assert list_problems(project.run(models, relations=known)).keys() == {"changed", "changed_unknown"}
    assert list_problems(project.run(models, "--full-refresh", relations=known)) == {}
    assert warehouse.execute("select * from stored.changed") == [[1]]


def test_microbatch_model_is_masked_in_every_batch(warehouse, open_project):
    if warehouse.adapter not in CI_ADAPTERS:
        pytest.skip("the other engines need their own settings to replace a batch")
    project = open_project("batches")
    tables = [{"name": "people", "config": {"event_time": "born"}}]
    files = {"models/sources.yml": json.dumps({"sources": [{"name": "planted", "tables": tables}]})}
    microbatch_model = build_model(
        "incremental",
        "select * from {{ source('planted', 'people') }}",
        incremental_strategy="microbatch",
        event_time="born",
        batch_size="year",
        begin="1992-01-01",
        unique_key="id" if warehouse.adapter == "postgres" else None,
    )
    period = "--event-time-start", "1992-01-01", "--event-time-end", "1994-01-01"

    for keeps_rows in (False, True):
        built = project.run(
            {"batched": (microbatch_model, build_export_permit("id email born", MASK))}, *period, files=files
        )
        assert (list_problems(built), project.last.status) == ({}, 0)
        assert (built["batched"].rows, built["batched"].keeps_rows) == (2, keeps_rows)

    if warehouse.adapter == "duckdb" and project.runner is None:
        # After a restore, a full refresh must get through every batch.
        models = {"batched": (microbatch_model, build_export_permit("id email born", MASK))}
        lost = ("model.shop.batched",)
        assert (
            "restored node"
            in project.run(models, *period, files=files, with_lost_rows=lost)["batched"].problem.message
        )
        assert (
            list_problems(project.run(models, *period, "--full-refresh", files=files, with_lost_rows=lost))
            == {}
        )

    assert project.read() == {"batched": [(row[0], HIDDEN, row[5]) for row in PEOPLE[3:]]}
    assert project.find_leaks() == []


def test_unsafe_models_are_refused_before_the_build(warehouse, open_project):
    project = open_project("refusals")
    adapter = warehouse.adapter
    nested, array = {
        "duckdb": ("[{'a': name}]", "[email]"),
        "postgres": ("json_build_object('a', name)", "array[email]"),
        "snowflake": ("object_construct('a', name)", "email"),
        "bigquery": ("struct(name as a)", "[email]"),
        "trino": ("array[row(name)]", "array[email]"),
        "clickhouse": ("[tuple(name)]", "[email]"),
        "spark": ("array(struct(name))", "array(email)"),
    }[adapter]
    select = "select id, {} as extra from planted.people".format
    cases = {
        "flagged_view": (build_model("view"), build_permit("id", FLAG), "ordinary view can expose"),
        "cut_view": (build_model("view"), build_permit("zip", PREFIX), "only dates and numbers"),
        "with_pii": (build_model("table"), build_export_permit("id email"), "contains 5 email addresses"),
        "pii_in_array": (
            build_model("table", select(array)),
            build_export_permit("id extra"),
            "contains 5 email addresses",
        ),
        "with_fields": (
            build_model("table", select(nested)),
            build_permit("extra"),
            "contains nested fields",
        ),
        "no_date": (
            build_model("table"),
            build_permit("name", build_obligation("coarser", "name", to="year")),
            "not a date",
        ),
        "lost_key": (
            build_model("incremental", unique_key="name"),
            build_permit("id"),
            "match existing rows",
        ),
        "masked_history": (
            build_snapshot("masked_history"),
            build_permit("id email", MASK),
            "materialized as snapshot",
        ),
    }
    if sketch := {"trino": "approx_set(name)", "clickhouse": "uniqState(name)"}.get(adapter):
        cases["unlisted"] = (
            build_model("table", f"{select(sketch)} group by id"),
            build_permit("extra"),
            "standard type",
        )
    if adapter in ("bigquery", "clickhouse"):
        null_permit = build_permit("id extra", build_obligation("fixed", "extra"))
        cases["null_array"] = (
            build_model("table", select(array)),
            null_permit,
            "would have to contain only nulls",
        )
    if adapter not in LOCAL:
        self_referencing_sql = (
            ROWS + "{% if is_incremental() %} where email not in (select email from {{ this }}) {% endif %}"
        )
        cases |= {
            "flagged_merge": (build_model("incremental"), build_permit("id", FLAG), "opted out"),
            "hidden_count": (
                build_model("incremental"),
                build_permit("email", MASK, build_obligation("min_count", "visits", least=5)),
                "existing rows",
            ),
            "masked_key": (
                build_model("incremental", unique_key="email"),
                build_permit("email", MASK),
                "is a key",
            ),
            "reads_itself": (
                build_model("incremental", self_referencing_sql),
                build_permit("id email", MASK),
                "its own table",
            ),
        }
    if adapter == "snowflake":
        dynamic_model = build_model("dynamic_table", target_lag="1 hour")
        cases["refreshing"] = dynamic_model, build_permit("id"), "outside a governed run"
    elif adapter not in LOCAL:
        cases["keyed"] = (
            build_model("table"),
            build_permit("name", build_obligation("pseudonym", "name")),
            f"dbt {adapter} adapter",
        )

    problems = list_problems(project.run({name: case[:2] for name, case in cases.items()}))

    for name, (_, _, reason) in cases.items():
        assert reason in problems[name]
    assert project.read() == {}
    assert project.find_leaks() == []


def test_stricter_policy_requires_full_refresh_of_existing_rows(warehouse, open_project):
    project = open_project("stricter")
    incremental_model = build_model("incremental")
    group = build_obligation("min_group_rows", "ward", rows=2)
    project.run(
        {
            "grown": (incremental_model, build_permit("id email")),
            "ungrouped": (incremental_model, build_permit("id email", MASK)),
        }
    )
    before = project.read()
    stricter_models = {
        "grown": (incremental_model, build_permit("id email", MASK)),
        "ungrouped": (incremental_model, build_permit("id ward email", MASK, group)),
    }

    problems = list_problems(project.run(stricter_models))
    assert all("--full-refresh" in problems[name] for name in stricter_models)
    assert project.read() == before
    assert project.find_leaks() == ["warehouse"]

    assert list_problems(project.run(stricter_models, "--full-refresh")) == {}
    assert project.find_leaks() == []


def test_backup_in_the_schema_of_an_export_is_reported_and_kept(warehouse, tmp_path):
    project = Project(warehouse, tmp_path, "backed_up")
    old = "feed__comity_withheld"
    built = project.run(
        {
            old: (build_model("table"), UNRESTRICTED),
            "feed": (build_model("table", f"{ROWS}-- {{{{ ref('{old}') }}}}"), build_export_permit("id")),
        }
    )
    assert [old in warning.lower() for warning in built["feed"].warnings].count(True) == 1
    (response,) = project.inspect(TableRequest("describe", "model.shop.feed"))
    assert [backup.may_have_readers for backup in response.backups] == [warehouse.adapter not in LOCAL]
    assert old in project.read()


def test_existing_table_with_a_warehouse_policy_is_refused(warehouse, open_project):
    if warehouse.adapter != "snowflake":
        pytest.skip("Comity queries only Snowflake for policies")
    project = open_project("policies")
    models = {"with_row_policy": (build_model("incremental"), build_permit("id email", MASK))}
    assert list_problems(project.run(models)) == {}
    before = project.read()

    assert "has a row access or masking policy" in list_problems(project.run(models))["with_row_policy"]
    assert project.read() == before


def test_readers_lose_rows_that_a_hook_adds(warehouse, open_project):
    project = open_project("hooked")
    hook = "insert into {{ this }} select id, email from planted.people"
    models = {"leaky": (build_model("table", post_hook=hook), build_permit("id email", MASK))}
    if warehouse.adapter == "snowflake":
        hooks = ["alter table {{ this }} add column extra int", "update {{ this }} set extra = 1"]
        models["history"] = build_model("incremental", post_hook=hooks), build_permit("id")
        models["kept"] = build_model("incremental", post_hook=hook), build_permit("id email", MASK)
    built = project.run(models)
    if warehouse.adapter == "snowflake":
        assert built["kept"].problem.code == "staged_values_not_permitted"
        assert len(project.read()["kept"]) == 2 * len(PEOPLE)
        warehouse.execute("drop table hooked.kept")
        # A column that the query didn't produce costs no rows.
        assert built["history"].problem.code == "staged_column_not_permitted"
        assert project.read()["history"] == [row[:1] for row in PEOPLE]
        warehouse.execute("drop table hooked.history")
    assert built["leaky"].problem.code == "staged_values_not_permitted"
    if warehouse.adapter in LOCAL:
        assert project.read()["leaky"] == []
    else:
        assert (project.read(), project.find_leaks()) == ({}, [])


def test_contracts_and_unit_tests_work_with_withheld_columns(warehouse, open_project):
    project = open_project("contracts")
    text = {"bigquery": "string", "spark": "string", "clickhouse": "String"}.get(warehouse.adapter, "varchar")
    nullable = "Nullable(String)" if text == "String" else text
    text, nullable = ("text", "text") if warehouse.adapter == "postgres" else (text, nullable)
    columns = [{"name": "email", "data_type": text}, {"name": "name", "data_type": nullable}]
    unit_tests = [
        {
            "name": name,
            "model": "tested",
            "given": [{"input": "ref('narrow')", "rows": [{"ward": "east", **more}]}],
            "expect": {"rows": [{"ward": "east"}]},
        }
        for name, more in (("sees_own_sql", {}), ("needs_withheld", {"email": "any"}))
    ]
    schema = {"models": [{"name": "agreed", "columns": columns}], "unit_tests": unit_tests}
    contract_model = build_model(
        "view", "select email, name from planted.people", contract={"enforced": True}
    )
    models = {
        "agreed": (contract_model, build_permit("email", MASK)),
        "narrow": (build_model("table"), build_permit("ward")),
        "tested": (
            build_model("table", "select ward from {{ ref('narrow') }}"),
            build_permit("ward", build_obligation("fixed", "ward", value="x")),
        ),
    }
    assert list_problems(project.run(models, files={"models/schema.yml": json.dumps(schema)})) == {}
    tables = project.read()
    assert (tables["agreed"], tables["tested"]) == ([(HIDDEN, None)] * 5, [("x",)] * 5)
    statuses = [project.last.results[f"unit_test.shop.tested.{test['name']}"][0] for test in unit_tests]
    assert (statuses, project.last.status) == (["pass", "warn"], 0)


def test_unrestricted_model_needs_two_statements_and_no_scan(warehouse, tmp_path):
    if warehouse.adapter in UNMETERED:
        pytest.skip("Comity hashes every model where queries are free")
    project = Project(warehouse, tmp_path, "unrestricted")
    key = compute_column_key_hex("email")
    classified = replace(UNRESTRICTED, classed=[ClassifiedColumnKeys("personal", key, key)])
    joined = "select a.id, b.email from {{ ref('staged') }} a join {{ ref('stored') }} b on a.id = b.id"
    models = {
        "staged": (build_model("view"), classified),
        "stored": (build_model("incremental"), UNRESTRICTED),
        "joined": (build_model("table", joined), classified),
    }
    built = project.run(models)
    statements = [line.lower() for line in project.read_log().splitlines() if "comity_" in line]
    # Each model is described after its build, which BigQuery does without a statement.
    # The source of classified columns is described once.
    assert len(statements) == 1 + (0 if warehouse.adapter == "bigquery" else len(models)), statements
    assert not any(re.search(r"count\(|sum\(|distinct", statement) for statement in statements)
    for result in built.values():
        assert (result.bound_by, result.media_type.endswith("; scans=none")) == ("nothing", True)
    assert list(map(str.lower, built["staged"].columns)) == list(COLUMNS)

    renamed = build_model("view", "select upper(email) as contact from {{ ref('staged') }}"), classified
    assert project.run(models | {"renamed": renamed})["renamed"].problem.code == "columns_undeclared"


def test_inputs_from_earlier_runs_are_described_in_one_statement(warehouse, tmp_path):
    if warehouse.adapter in UNMETERED:
        pytest.skip("Comity doesn't combine statements where queries are free")
    warehouse.execute(
        "create view planted.wards as select id, ward from planted.people",
        "create view planted.contacts as select email, id from planted.people",
    )
    project = Project(warehouse, tmp_path, "partial_run")
    key = compute_column_key_hex("email")
    classified = replace(UNRESTRICTED, classed=[ClassifiedColumnKeys("personal", key, key)])
    inputs = "planted.people a join planted.wards b on a.id = b.id join planted.contacts c on a.id = c.id"
    joined = build_model("table", f"select b.ward as ward, c.email as email from {inputs}"), classified

    assert list_problems(project.run({"one": joined, "two": joined})) == {}

    statements = [line for line in project.read_log().splitlines() if "comity_" in line]
    assert len(statements) == (1 if warehouse.adapter == "bigquery" else 3), statements
    # Only the order of the second input's columns shows that `email` ends up in `ward`.
    union_model = build_model(
        "table", "select ward, id from planted.people union all select * from planted.contacts"
    )
    assert (
        project.run({"mixed": (union_model, classified)}, "-s", "mixed")["mixed"].problem.code
        == "columns_undeclared"
    )


def test_self_test_passes_and_catches_a_wrong_dialect_entry(warehouse, tmp_path):
    timestamp_sql = build_cast(warehouse.adapter, "born", "timestamptz")
    files = {"models/years.sql": build_model("view", f"select {timestamp_sql} as born from planted.people")}
    write_project(tmp_path, warehouse.target("wrong"), files)
    write_plan(
        tmp_path / "plan",
        DbtPlan({"model.shop.years": build_permit("born", YEAR)}, [], str(tmp_path / "results")),
    )
    script = Path(dbt_projects.__file__).with_name("dbt_self_tests.py")

    output = warehouse.run([warehouse.python, "-P", script, "plan"], tmp_path).stdout.decode()

    failures = json.loads((tmp_path / "failures.json").read_text())
    assert not failures, "\n".join(failures)
    problem = ModelResultsFile(tmp_path / "results").read_latest()["model.shop.years"].problem
    assert re.search(r"self-test of generalize \(year\) on timestamptz .* but became", problem.message), (
        output
    )
    assert warehouse.read_schema("wrong") == {}


def test_adapter_specific_settings_and_types(warehouse, open_project):
    project = open_project("specific")
    adapter = warehouse.adapter
    recent_rows_sql = ROWS + "{% if is_incremental() %} where born >= _dbt_max_partition {% endif %}"
    enum_sql = "select id, email, cast(ward as Enum8('north' = 1, 'south' = 2)) as ward from planted.people"
    daily_partitioning = {
        "partition_by": {"field": "born", "data_type": "date"},
        "require_partition_filter": True,
    }
    quoted = 'select id as "Mixed ID", email as "Email", name from planted.people'
    sql, columns = {
        "bigquery": (
            build_model(
                "incremental", recent_rows_sql, unique_key="id", on_schema_change="fail", **daily_partitioning
            ),
            ["id", "email", "born"],
        ),
        "clickhouse": (
            build_model("table", enum_sql, query_settings={"join_use_nulls": 1}),
            ["id", "email", "ward"],
        ),
        "spark": (build_model("table", partition_by="ward", file_format="parquet"), ["id", "email"]),
    }.get(adapter, (build_model("view", quoted), ["mixed id", "email"]))
    for _ in range(2):
        assert (
            list_problems(
                project.run({"special": (sql, replace(build_export_permit("id", MASK), columns=columns))})
            )
            == {}
        )
    assert [row[:2] for row in project.read()["special"]] == [(row[0], HIDDEN) for row in PEOPLE]
    assert project.find_leaks() == []
    if adapter == "clickhouse":
        assert "Enum" not in str(warehouse.execute("describe specific.special"))


def test_example_project_runs_under_dagster_and_its_records_verify(warehouse, temp_dir):
    if warehouse.adapter not in ("snowflake", "trino"):
        pytest.skip("one warehouse with content hashes and one without cover the records")
    examples = shutil.copytree(Path(__file__).parents[3] / "examples", temp_dir / "examples")
    profiles = {"clinic": {"target": "dev", "outputs": {"dev": warehouse.target("example")}}}
    (examples / "dbt/clinic/profiles.yml").write_text(json.dumps(profiles))
    script = examples / "dbt/run.sh"
    script.write_text(
        re.sub(r".*import duckdb.*", "", script.read_text())
        + "comity lineage show partner_export\n"
        + "comity lineage export partner_export --out export.bundle\n"
        + "comity verify export.bundle --roots $COMITY_HOME/roots.toml\n"
        + "comity audit --out report\n"
        + "comity verify report --roots $COMITY_HOME/roots.toml\n"
    )

    result = warehouse.run(["bash", script], temp_dir, TMPDIR=str(temp_dir))

    output = " ".join(result.stdout.decode().split())
    assert result.returncode == 0, output[-3000:]
    rows = warehouse.read_schema("example")["partner_export"]
    assert [list(row) for row in rows] == [["email", "ward", "days"]] * 3
    assert {row["email"] for row in rows} == {"hidden"}
    for sentence in (
        "was masked",
        "was withheld",
        "scanned its values for PII",
        "The table is a view",
        "did not count its rows",
    ):
        assert sentence in output
