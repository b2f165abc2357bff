"""Tests that every kind of step and store treats the same edge-case tables alike under a real node's policy.

Each way of writing a table must produce the same values with the same classes, or the same refusal.
`tests/steps/enforcement/test_enforcement_parity.py` covers more tables for the components that need no node.
"""

from __future__ import annotations

import re
from dataclasses import dataclass, field
from functools import cache, cached_property, partial

import dagster as dg
import duckdb
import pandas as pd
import pyarrow as pa
import pytest
from dagster_deltalake import DeltaLakePyarrowIOManager, LocalConfig
from dagster_duckdb_pandas import DuckDBPandasIOManager

import comity
import dbt_locations
from agents import create_agent, create_query_member
from comity.dagster_bridge import GovernedDuckDBIOManager, GovernedFilesIOManager, govern
from comity.node.client import NotFoundError
from comity.node.coalition.entry_settings import PERSONAL_RULE
from comity.protocol.serialization.name_escaping import unescape_column_name
from dagster_runs import get_step_failure
from data_flow.stores import read_rows
from exec_runs import ExecWorkspace
from file_contents import extract_searchable_text
from lake_clinic import LakeTable
from study_coalitions import build_asset_rule, build_policy_toml, run_study_harness
from warehouse_clinic import CODE, RULES, materialize_governed, open_step
from warehouses import create_warehouse

pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings(
        "ignore::dagster.BetaWarning", "ignore::dagster.PreviewWarning", "ignore::UserWarning:pyiceberg"
    ),
]
SECRET = "secretzq"
NESTED = "contains nested fields"
OLDER = "older values"
UNLISTED = "no list"
PERSONAL = "a personal column"
FOUND_VALUES = "found values"
REFUSALS = {
    NESTED: f"{NESTED}|contains a JSON key that is named like a withheld",
    "no such column": "no such column",
    "none of the columns": "does not allow any of the|all of the requested columns or partitions are withheld",
    "small groups": "filters out with min_group_rows|only part of each group",
    UNLISTED: r"no allowlist of columns .*\. It has the columns id, note\. Run `comity policy review`",
    PERSONAL: r"personal data: column `holder` inherits the class `personal` from .*`keep_personal = \[.+holder.+\]`",
    FOUND_VALUES: r"personal data: column `note` contains 1 email address and 1 IBAN\b",
    OLDER: r"values in column 'email'|contains columns that the permit does not allow: 'email'",
}
"""Each refusal, with its sentence."""


@dataclass(frozen=True)
class Case:
    """A table in SQL, the obligations of its output, and the permitted rows or the refusal. Addresses are withheld.

    Attributes:
        older: the query of the rows that the store keeps.
        lines: if its output is a closed export, the further lines of its entry.
    """

    columns: str
    values: str
    permitted: list[dict] | str
    obligations: str = ""
    classes: dict[str, list[str]] = field(default_factory=dict)
    where: str = "true"
    older: str = ""
    lines: str | None = None

    @property
    def sql(self):
        return (
            f"select {self.columns} from (values {self.values}) as given ({self.columns}) where {self.where}"
        )


CASES = {
    "awkward": Case(
        '"select", "Work_EMAIL", "Größe", "Ward", "OUT", days, note',
        f"(1, '{SECRET}', 'it''s', 'A', false, 17, '{SECRET}1'), (2, null, null, 'A', false, null, '{SECRET}2'),"
        f" (3, '{SECRET}', '{SECRET}3', 'B', false, 3, null), (4, '{SECRET}', '{SECRET}4', 'B', true, 4, null)",
        [
            {"select": 1, "Größe": "it's", "Ward": "A", "OUT": False, "days": 10, "note": "x"},
            {"select": 2, "Ward": "A", "OUT": False, "note": "x"},
        ],
        "without_flagged(column=out); min_group_rows(column=ward, rows=2);"
        " coarser(columns=days, step=10); fixed(columns=note, value=x)",
        {"Ward": ["place"]},
    ),
    "older": Case("id, email", f"(1, '{SECRET}')", OLDER, older="select 0 id, 'old@mail.example' email"),
    "struct": Case("id, email, person", f"(1, 'a', row(1, '{SECRET}')::pair)", NESTED),
    "json": Case("id, email, person", f"""(1, 'a', '{{"email": "{SECRET}"}}'::json)""", NESTED),
    "blanks": Case('"a b", "c.d", email_x', f"(1, 'é', '{SECRET}')", [{"a b": 1, "c.d": "é"}]),
    "empty": Case("id, email", "(1, 'a')", [], "min_group_rows(column=id, rows=2)", where="false"),
    "nulls": Case("id, email, note", "(1, null::text, null::text)", [{"id": 1}]),
    "categories": Case(
        "ward",
        f"('A'::wards), ('A'::wards), ('{SECRET}'::wards)",
        [{"ward": "A"}] * 2,
        "min_group_rows(column=ward, rows=2)",
        {"ward": ["place"]},
    ),
    "null_group": Case(
        "id, unit",
        "(1, null), (2, 'A'), (3, 'A')",
        [{"id": 2, "unit": "A"}, {"id": 3, "unit": "A"}],
        "min_group_rows(column=unit, rows=2)",
    ),
    "no_group": Case("id", "(1)", "no such column", "min_group_rows(column=ward, rows=2)"),
    "nothing_left": Case("email", f"('{SECRET}')", "none of the columns"),
    "older_empty": Case(
        "id, email", f"(1, '{SECRET}')", [{"id": 0}, {"id": 1}], older="select 0 id, null::text email"
    ),
    "older_struct": Case(
        "id, email", "(1, 'a')", NESTED, older="select 0 id, {'email': 'old@mail.example'} person"
    ),
    "older_group": Case(
        "id", "(1), (1)", "small groups", "min_group_rows(column=id, rows=2)", older="select 0 id"
    ),
}
REMARKS = f"(1, 'paid'), (2, 'write to {SECRET}@mail.example first'), (3, 'to DE89 3704 0044 0532 0130 00.')"
EXPORTS = {
    "listed": Case(
        'id, "Ward", holder, owner, payer, remark, later',
        f"(1, 'A', '{SECRET}', 'Ada', 'bank', 'ask help@shop.example', '{SECRET}@mail.example')",
        [
            {
                "id": 1,
                "Ward": "A",
                "holder": "x",
                "owner": "Ada",
                "payer": "bank",
                "remark": "ask help@shop.example",
            }
        ],
        classes={"Ward": ["place"], "owner": ["personal"]},
        lines='keep = ["ID", "ward", "payer", "remark", "missing"]\nmask = { holder = "x" }\n'
        'keep_personal = ["owner"]\nplain = ["payer", "remark"]',
    ),
    "unlisted": Case("id, note", f"(1, '{SECRET}')", UNLISTED, lines=""),
    "personal": Case("id, holder", f"(1, '{SECRET}')", PERSONAL, lines='keep = ["id", "holder"]'),
    "older_remarks": Case(
        "id, note",
        "(1, 'paid')",
        FOUND_VALUES,
        older="select 0 id, 'old@mail.example, DE89370400440532013000' note",
        lines='keep = ["id", "note"]',
    ),
    "remarks": Case("id, note", REMARKS, FOUND_VALUES, lines='keep = ["id", "note"]'),
}
"""The three locks: the list, the class, and the values."""
CASES |= EXPORTS
TYPES = {"pair": "(id int, email text)", "wards": f"enum ('A', '{SECRET}')"}
CLASSES = """[column_classes.health]
identifier = ["*email"]
place = ["ward"]
personal = ["holder", "owner", "payer"]
"""


def translate_to_duckdb(sql):
    return sql.replace("::pair", f"::struct{TYPES['pair']}").replace("::wards", f"::{TYPES['wards']}")


@cache
def query_table(sql):
    with duckdb.connect(config={"arrow_lossless_conversion": "::json" in sql}) as connection:
        return pa.table(connection.sql(translate_to_duckdb(sql)))


class RefusedError(Exception):
    pass


class Clinic:
    """Each way makes the asset `out/NAME` from a case's table, and returns the rows of its store."""

    def __init__(self, node, folder):
        self.node = node
        self.folder = folder
        self.data = node.home / "data"
        self.agent = create_agent(node, "--read", "**", "--asset", "out/**")
        for case in CASES:
            with open_step(node, outputs=[f"raw/{case}"], store=self.data) as block:
                block.write(f"raw/{case}", query_table(CASES[case].sql))

    def read_stored(self, path, name):
        assert extract_searchable_text(path).count(SECRET) == 0
        return read_rows(path, name)

    def step(self, case, name, value=None, **location):
        output = comity.Asset(f"out/{name}", **location)
        with open_step(self.node, inputs=[f"raw/{case}"], outputs=[output], store=self.data) as block:
            block.write(output.name, block.read(f"raw/{case}", pa.Table) if value is None else value)

    def step_files(self, case, name):
        self.step(case, name)
        return self.read_stored(self.data / f"out/{name}.parquet", name)

    def step_duckdb(self, case, name):
        self.step(case, name, store=self.folder / f"{name}.duckdb")
        return self.read_stored(self.folder / f"{name}.duckdb", name)

    def step_saved(self, case, name):
        parts = [query_table(CASES[case].older)] if CASES[case].older else []
        load = partial(pa.concat_tables, parts, promote_options="default")
        self.step(case, name, load=load, save=parts.append)
        return load().to_pylist()

    def lake(self, case, name, table_format):
        stored = LakeTable(table_format, self.folder, name)
        if CASES[case].older:
            stored.write(query_table(CASES[case].older))
        return stored

    def step_delta(self, case, name, table_format="delta"):
        stored = self.lake(case, name, table_format)
        self.step(case, name, load=stored.load, save=stored.write)
        assert SECRET not in "".join(map(extract_searchable_text, stored.list_data_files()))
        return stored.read_table().to_pylist()

    def step_iceberg(self, case, name):
        return self.step_delta(case, name, "iceberg")

    def query_duckdb(self, case, name, dialect="duckdb"):
        warehouse = create_warehouse(dialect)
        sql = translate_to_duckdb(CASES[case].sql)
        if dialect == "postgresql":
            warehouse.run(*(f"create type {{s}}.{kind} as {body}" for kind, body in TYPES.items()))
            sql = re.sub(r"::(pair|wards)", r"::{s}.\1", CASES[case].sql)
        warehouse.run(f"create table {{s}}.given as {sql}")
        self.step(case, name, warehouse.query("select * from {s}.given"), table=warehouse.table(name))
        return [dict(zip(warehouse.columns(name), row, strict=True)) for row in warehouse.rows(name)]

    def query_postgresql(self, case, name):
        return self.query_duckdb(case, name, "postgresql")

    def query_spark(self, case, name):
        warehouse = create_warehouse("spark")
        warehouse.connection().createDataFrame(
            query_table(CASES[case].sql).to_pandas()
        ).createOrReplaceTempView(f"given_{name}")
        self.step(case, name, comity.Query(f"select * from given_{name}"), table=warehouse.table(name))
        return [dict(zip(warehouse.columns(name), row, strict=True)) for row in warehouse.rows(name)]

    def frame_saved(self, case, name):
        spark = create_warehouse("spark").connection()
        path = str(self.folder / name)
        frame = spark.createDataFrame(query_table(CASES[case].sql).to_pandas())
        self.step(
            case,
            name,
            frame,
            load=lambda: spark.read.parquet(path),
            save=lambda restricted_frame: restricted_frame.write.parquet(path),
        )
        return [row.asDict() for row in spark.read.parquet(path).collect()]

    def dagster(self, case, name, manager, kind=pa.Table, **metadata):
        def made(given):
            return given

        made.__annotations__ = {"given": kind, "return": kind}
        ins = {"given": dg.AssetIn(["raw", case])}
        asset = dg.asset(key=["out", name], ins=ins, io_manager_key="out", metadata=metadata)(made)
        resources = {"io_manager": GovernedFilesIOManager(base=str(self.data)), "out": manager}
        result = materialize_governed(self.node, [dg.AssetSpec(["raw", case]), asset], resources=resources)
        if not result.success:
            raise RefusedError(get_step_failure(result, f"out__{name}")[0])

    def dagster_files(self, case, name):
        self.dagster(case, name, GovernedFilesIOManager(base=str(self.data)), pd.DataFrame)
        return self.read_stored(self.data / f"out/{name}.parquet", name)

    def dagster_duckdb(self, case, name, manager=GovernedDuckDBIOManager, kind=pa.Table):
        self.dagster(case, name, manager(database=str(self.folder / f"{name}.duckdb")), kind)
        return self.read_stored(self.folder / f"{name}.duckdb", name)

    def dagster_own_database(self, case, name):
        return self.dagster_duckdb(case, name, DuckDBPandasIOManager, pd.DataFrame)

    def dagster_pickles(self, case, name):
        self.dagster(case, name, dg.FilesystemIOManager(base_dir=str(self.folder)), pd.DataFrame)
        return self.read_stored(self.folder / "out" / name, name)

    def dagster_delta(self, case, name):
        stored = self.lake(case, name, "delta")
        manager = DeltaLakePyarrowIOManager(
            root_uri=str(self.folder), storage_options=LocalConfig(), schema="lake"
        )
        self.dagster(case, name, manager, mode="append")
        return stored.read_table().to_pylist()

    def command(self, case, name):
        workspace = ExecWorkspace(self.folder / name, self.node.home)
        workspace.intent.write_text(
            f'step = "copy"\ncode = ["work.py"]\npurpose = "study"\n'
            f'[inputs.given]\nasset = "raw/{case}"\nfile = "{self.data}/raw/{case}.parquet"\n'
            f'[outputs.made]\nasset = "out/{name}"\nfile = "own/made.parquet"\nformat = "parquet"\n'
        )
        workspace.work.write_text(
            "import os, shutil\nshutil.copyfile(os.environ['COMITY_INPUT_GIVEN'], os.environ['COMITY_OUTPUT_MADE'])"
        )
        result = workspace.run()
        if result.status:
            raise RefusedError(result.errors)
        return self.read_stored(workspace.own / "made.parquet", name)

    def agents_query(self, case, name):
        response = self.agent.call_tool("make", sql=f'SELECT * FROM "raw/{case}"', asset=f"out/{name}")
        if response["outcome"] not in ("execute", "restrict", "done"):
            raise RefusedError(response)
        return self.read_stored(self.node.home / f"results/out/{name}.parquet", name)

    def dbt(self, case, name):
        log = self.dbt_log
        try:
            self.node.get_latest_version(f"out/{name}")
        except NotFoundError:
            raise RefusedError(*re.findall(rf"out/{name}\b.*", log)) from None
        return read_rows(self.folder / "dbt/study.duckdb", name)

    @cached_property
    def dbt_log(self):
        """One run builds the models of all cases."""
        (self.folder / "dbt").mkdir()
        files = {}
        with duckdb.connect(self.folder / "dbt/study.duckdb") as connection:
            connection.execute("create schema main_out")
            for name, case in CASES.items():
                config = (
                    "{{{{ config(schema='{}', materialized='{}', on_schema_change='append_new_columns') }}}} "
                )
                files[f"models/given_{name}.sql"] = config.format("raw", "table") + translate_to_duckdb(
                    case.sql
                )
                query = f"select * from {{{{ ref('given_{name}') }}}}"
                files[f"models/{name}_by_dbt.sql"] = (
                    config.format("out", "incremental" if case.older else "table") + query
                )
                if case.older:
                    connection.execute(f"create table main_out.{name}_by_dbt as {case.older}")
        with pytest.MonkeyPatch.context() as patch, dg.DagsterInstance.ephemeral() as instance:
            dbt_locations.use_forked_dbt(patch)
            project = dbt_locations.build_dbt_definitions(
                dbt_locations.write_project(self.folder / "dbt", files)
            )
            project = govern(project, home=self.node.home, code_root=CODE, purpose="study")
            result = dg.materialize(
                project.assets, resources=project.resources, instance=instance, raise_on_error=False
            )
            return "\n".join(map(dg.serialize_value, instance.all_logs(result.run_id))).replace("\\n", "\n")

    @staticmethod
    def check_withheld(case, version):
        """The record names the columns that the step's table had and the stored one lacks, and no other."""
        stored = {unescape_column_name(name).casefold() for name in version["columns"]}
        if not stored:
            # Dagster's own IO manager for DuckDB stores no table without rows.
            assert (version["rows"], version["columns_withheld"]) == (0, ["email"])
            return
        missing = {
            name for name in query_table(CASES[case].sql).column_names if name.casefold() not in stored
        }
        assert set(map(unescape_column_name, version["columns_withheld"])) == missing
        assert version.get("columns_unnamed") == 0 or not missing

    def get_outcome(self, case, write_path):
        """The filled cells of each row with the classes of the recorded columns, or the refusal."""
        name = f"{case}_by_{write_path}"
        try:
            rows = getattr(self, write_path)(case, name)
        except (comity.StepError, RefusedError) as exc:
            refusal = str(exc)
        else:
            version = self.node.get_latest_version(f"out/{name}")
            rows = [{column: cell for column, cell in row.items() if cell is not None} for row in rows]
            assert version["rows"] == len(rows)
            self.check_withheld(case, version)
            reasons = {
                column: self.node.reader().get_explanation(f"out/{name}", column)["intents"][0]
                for column in set().union(*rows)
            }
            classes = {
                column: sorted({origin["data_class"] for origin in why["column_classes"]})
                for column, why in reasons.items()
            }
            return sorted(rows, key=str), {
                column: class_names for column, class_names in classes.items() if class_names
            }
        assert SECRET not in refusal
        with pytest.raises(NotFoundError):
            self.node.get_latest_version(f"out/{name}")
        return next(
            (kind for kind, sentence in REFUSALS.items() if re.search(sentence, refusal)), refusal
        ), {}


APPENDING = ("step_saved", "step_delta", "step_iceberg", "dagster_delta", "dbt")
REPLACING = (
    "step_files",
    "step_duckdb",
    "query_duckdb",
    "query_postgresql",
    "dagster_files",
    "dagster_duckdb",
    "dagster_own_database",
    "dagster_pickles",
    "command",
    "agents_query",
)
SPARK_WRITE_PATHS = ("query_spark", "frame_saved")

REDUCED_BY_DBT = {
    "older": [{"id": 0}, {"id": 1}],
    "older_struct": [{"id": 0}, {"id": 1}],
    "older_remarks": [{"id": 0}, {"id": 1, "note": "paid"}],
}
"""Only in dbt does Comity change older rows, as docs/dbt.md says."""


@pytest.fixture(scope="module")
def clinic(tmp_path_factory):
    rules = "".join(
        build_asset_rule(
            f"out/{name}_by_*", f'@mode("restrict") @reason("masked") @obliges("{case.obligations}")'
        )
        for name, case in CASES.items()
        if case.obligations
    )
    exports = {
        f"*/out/{name}_by_{write_path}": f"outgoing\n{case.lines}"
        for name, case in EXPORTS.items()
        for write_path in (*APPENDING, *REPLACING, *SPARK_WRITE_PATHS)
    }
    text = build_policy_toml(exports | {"*/out/**": "released", "*/raw/**": "health"}, more=CLASSES)
    with run_study_harness() as harness:
        node = create_query_member(harness)
        harness.create_coalition(
            "home", [node], f'closed = ["outgoing"]\n{text}', RULES + PERSONAL_RULE + rules
        )
        yield Clinic(node, tmp_path_factory.mktemp("stores"))


@pytest.mark.xdist_group("dbt")
@pytest.mark.parametrize(
    ("case", "write_path"),
    [
        (name, write_path)
        for name, case in CASES.items()
        for write_path in APPENDING + REPLACING * (not case.older)
    ],
)
def test_every_write_path_produces_same_values_and_classes_or_same_refusal(clinic, case, write_path):
    permitted = (
        REDUCED_BY_DBT[case] if write_path == "dbt" and case in REDUCED_BY_DBT else CASES[case].permitted
    )
    assert clinic.get_outcome(case, write_path) == (permitted, CASES[case].classes)


@pytest.mark.xdist_group("spark")
@pytest.mark.parametrize("write_path", SPARK_WRITE_PATHS)
@pytest.mark.parametrize("case", [name for name, case in EXPORTS.items() if not case.older])
def test_export_safeguards_are_enforced_in_spark(clinic, case, write_path):
    assert clinic.get_outcome(case, write_path) == (CASES[case].permitted, CASES[case].classes)
