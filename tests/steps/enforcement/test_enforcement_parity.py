"""Tests that edge-case tables and permits give the same result in every engine and store."""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import duckdb
import pandas as pd
import polars as pl
import pyarrow as pa
import pyarrow.csv
import pyarrow.parquet as pq
import pytest

from comity.node.client import CodedReason, PermittedOutput, StepResponse
from comity.protocol.decision_inputs.column_classes import compute_column_key, compute_policy_column_key
from comity.protocol.decision_inputs.value_obligations import escape_mask_text
from comity.steps.dbt.built_relation import open_relation
from comity.steps.dbt.restricting import restrict_model_query
from comity.steps.enforcement.checking import require_within_permit, wrap_arrow_table
from comity.steps.enforcement.column_names import find_allowed_columns, fold_case
from comity.steps.enforcement.restriction import restrict_table
from comity.steps.project_stores.enforceable import OutputUnderPermit, ValueSummary
from comity.steps.project_stores.stored_table import verify_stored_table
from comity.steps.query_runner.extract_permits import apply_permit_to_table
from comity.steps.storage.declared_columns import NO_DECLARED_COLUMNS
from comity.steps.storage.disk.asset_folder import AssetFolder
from comity.steps.storage.duckdb.storage import DuckDBStorage, WrittenTable
from comity.steps.storage.files.storage import FilesStorage
from comity.steps.storage.interfaces import AssetPartition, MeasuredVersion, WrittenFile
from comity.steps.tables import batches
from comity.steps.tables.formats import UnwritableError
from comity.steps.tables.original_types import restore_original_types
from comity.steps.tables.table_inspection import inspect_table_value
from dbt_adapter import FakeDbtAdapter
from distinct_person_cases import DISTINCT_PERSON_CASES, build_min_persons_obligation, build_visit_columns
from permits import build_permitted_output

Columns = dict[str, list[Any]]
Caller = Callable[[pa.Table, PermittedOutput, Path], Any]
SLOT = AssetPartition(("made",))
HIDE = CodedReason("fixed", {"columns": "email", "value": "x"})
FLAG = CodedReason("without_flagged", {"column": "out"})
MIN_COUNT = CodedReason("min_count", {"column": "patients", "least": 5})
BY_WARD, BY_DAY = (CodedReason("min_group_rows", {"column": name, "rows": 2}) for name in ("ward", "day"))
BY_WARD_AND_DAY = CodedReason("min_group_rows", {"columns": "ward|the_x0020_day", "rows": 2})
PAIRS = {"ward": [*"xxyyxyxx"], "The day": [1, 1, 2, 2, 2, 1, None, None]}
MASK = " n/ä, (😀) _x0041_"
HIDE_CLASS = CodedReason(
    "fixed", {"class": "personal", "_keys": compute_policy_column_key("*email").hex(), "value": "x"}
)
FLAG_CLASS = CodedReason("without_flagged", {"class": "opt_out", "_keys": compute_column_key("out").hex()})


def build_permit(columns: str, *obligations: CodedReason) -> PermittedOutput:
    return build_permitted_output("north/made", columns.split(), obligations)


def build_group_chain(links: int) -> Columns:
    """Groups of which each is too small once the one before it is gone, and one group that stays."""
    rows = [(f"w{(n + 1) // 2}", f"d{n // 2}") for n in range(links)] + [("w", "d")] * 2
    return {"ward": [ward for ward, _ in rows], "day": [day for _, day in rows]}


NO_EMAIL = replace(build_permit(""), all_columns=False, withheld_keys=compute_column_key("email").hex())
NO_DATABASE = {"dbt", "written table"}
"""DuckDB takes no two columns whose names differ only in letter case."""

APPLIED: dict[str, tuple[Columns, PermittedOutput, Columns | str]] = {
    "a class in other letters": ({"id": ["a"], "Email": ["e"], "email_x": ["e"]}, NO_EMAIL, {"id": ["a"]}),
    "a replacement in other letters": ({"Email": ["e"]}, build_permit("", HIDE), {"Email": ["x"]}),
    "twins, replaced": (
        {"email": ["e"], "Email": ["f"]},
        build_permit("", HIDE),
        {"email": ["x"], "Email": ["x"]},
    ),
    "twins, one listed": ({"email": ["e"], "Email": ["f"]}, build_permit("email"), {"email": ["e"]}),
    "the copy of a join": (
        {"email": ["e"], "Email_y": ["e"]},
        build_permit("", HIDE),
        "obligation_column_invalid",
    ),
    "a flag in other letters": (
        {"id": ["a", "b"], "OUT": ["yes", "no"]},
        build_permit("id", FLAG),
        {"id": ["b"]},
    ),
    "withheld groups": ({"id": [*"abc"], "ward": [*"xxy"]}, build_permit("id", BY_WARD), {"id": ["a", "b"]}),
    "a count in other letters": (
        {"PATIENTS": [3, 40]},
        build_permit("PATIENTS", MIN_COUNT),
        {"PATIENTS": [40]},
    ),
    "a withheld count in other letters": (
        {"id": [*"ab"], "Patients": [3, 40]},
        build_permit("id", MIN_COUNT),
        {"id": ["b"]},
    ),
    "groups in other letters": ({"WARD": [*"xxy"]}, build_permit("", BY_WARD), {"WARD": [*"xx"]}),
    "persons in other letters": (
        {"Ward": [*"xxyy"], "PATIENT": [*"pqrr"]},
        build_permit("Ward", build_min_persons_obligation()),
        {"Ward": [*"xx"]},
    ),
    "twins, counted": (
        {"patients": [3, 40, 9], "PATIENTS": [9, 40, 3]},
        build_permit("", MIN_COUNT),
        {"patients": [40], "PATIENTS": [40]},
    ),
    "missing groups": ({"id": ["a"]}, build_permit("id", BY_WARD), "obligation_column_missing"),
    "many passes": (
        build_group_chain(50),
        build_permit("ward day", BY_WARD, BY_DAY),
        {"ward": ["w"] * 2, "day": ["d"] * 2},
    ),
    "too many passes": (
        build_group_chain(300),
        build_permit("ward day", BY_WARD, BY_DAY),
        "obligation_unmet",
    ),
    "nothing left": ({"id": ["a"]}, build_permit("ward"), "columns_none_permitted"),
    "two columns": (PAIRS | {"id": [*"aaaabbbb"]}, build_permit("id", BY_WARD_AND_DAY), {"id": [*"aaaa"]}),
    "two columns, no group": (
        {"ward": [*"xx"], "the day": [1, 2]},
        build_permit("ward", BY_WARD_AND_DAY),
        {"ward": []},
    ),
    "two columns, one missing": (
        {"ward": [*"xx"]},
        build_permit("", BY_WARD_AND_DAY),
        "obligation_column_missing",
    ),
    "any text": (
        {"a": ["e"]},
        build_permit("a", CodedReason("fixed", {"columns": "a", "text": escape_mask_text(MASK)})),
        {"a": [MASK]},
    ),
    "half a character": (
        {"a": [1]},
        build_permit("a", CodedReason("fixed", {"columns": "a", "text": "_xD800_"})),
        "obligation_invalid",
    ),
    "classes": (
        {"workEmail_x": [*"ef"], "OUT": ["yes", "no"]},
        build_permit("", HIDE_CLASS, FLAG_CLASS),
        {"workEmail_x": ["x"], "OUT": ["no"]},
    ),
    "no column to mask": ({"id": ["a"]}, build_permit("", HIDE_CLASS), {"id": ["a"]}),
    "no column to test": ({"id": ["a"]}, build_permit("", FLAG_CLASS), "obligation_column_missing"),
    **DISTINCT_PERSON_CASES,
}
"""A table, its permit, and the table that may be stored or the code of the refusal."""

CHECKED: dict[str, tuple[Columns, PermittedOutput, list[str] | None]] = {
    "within": ({"id": [*"ab"], "ward": [*"xx"]}, build_permit("id ward", BY_WARD), ["id", "ward"]),
    "a column more": ({"id": ["a"], "ward": ["x"]}, build_permit("id"), None),
    "a class in other letters": ({"id": ["a"], "EMAIL_1": ["e"]}, NO_EMAIL, None),
    "twins, one listed": ({"email": ["e"], "Email": ["f"]}, build_permit("email"), None),
    "twins, none exact": ({"EMAIL": ["e"], "Email": ["f"]}, build_permit("email"), None),
    "twins, one replaced": ({"Email": ["e"], "email": ["x"]}, build_permit("", HIDE), None),
    "a real value": ({"Email": ["e"]}, build_permit("", HIDE), None),
    "a flagged row": ({"OUT": ["yes"]}, build_permit("", FLAG), None),
    "a small group": ({"ward": [*"xxy"]}, build_permit("ward", BY_WARD), None),
    "a count in other letters": ({"PATIENTS": [40]}, build_permit("PATIENTS", MIN_COUNT), ["PATIENTS"]),
    "a low count in other letters": ({"PATIENTS": [3]}, build_permit("PATIENTS", MIN_COUNT), None),
    "a small pair": ({"ward": [*"xxyy"], "the day": [*"abab"]}, build_permit("", BY_WARD_AND_DAY), None),
    "a large pair": (
        {"ward": [*"xx"], "the day": [*"aa"]},
        build_permit("", BY_WARD_AND_DAY),
        ["ward", "the day"],
    ),
    "half of a small pair": ({"ward": [*"xxy"]}, build_permit("ward", BY_WARD_AND_DAY), None),
    "a real value of a class": ({"Email": ["e"]}, build_permit("", HIDE_CLASS), None),
    "a flag of a class": ({"OUT": ["yes"]}, build_permit("", FLAG_CLASS), None),
    "two persons": (
        build_visit_columns(a=["p", "q"]),
        build_permit("ward patient", build_min_persons_obligation()),
        ["ward", "patient"],
    ),
    "one person": (
        build_visit_columns(a=["p", "P", None]),
        build_permit("ward patient", build_min_persons_obligation()),
        None,
    ),
}
"""A table that Comity has not restricted, its permit, and the columns of its record; None if it gets no record."""


def build_type_preserving_caller(convert: Callable[[pa.Table], Any]) -> Caller:
    return lambda table, permitted, _: restrict_table(convert(table), permitted, preserve_type=True).value


def build_arrow_caller(convert: Callable[[pa.Table], Any]) -> Caller:
    return lambda table, permitted, _: batches.collect_table(restrict_table(convert(table), permitted).table)


def adopt_file(
    file_format: Any, table: pa.Table, permitted: PermittedOutput, folder: Path, *, should_restrict: bool
) -> Any:
    (pq.write_table if file_format == "parquet" else pyarrow.csv.write_csv)(table, folder / "written")
    storage = FilesStorage(AssetFolder(folder / "own", shared=False), file_format, should_restrict)
    staged = storage.stage(SLOT, storage.import_written_table(WrittenFile(folder / "written"), permitted))
    try:
        columns = storage.verify(staged, permitted, NO_DECLARED_COLUMNS).columns
        return (pq.read_table if file_format == "parquet" else pyarrow.csv.read_csv)(
            staged.staging_path
        ).select(columns)
    finally:
        storage.discard(staged)


def verify_written_table(table: pa.Table, permitted: PermittedOutput, folder: Path) -> Any:
    with duckdb.connect(folder / "written.duckdb") as connection:
        connection.from_arrow(table).create("made")
    storage = DuckDBStorage(folder / "own.duckdb")
    prepared = storage.import_written_table(WrittenTable(folder / "written.duckdb", "made"), permitted)
    return storage.verify(storage.stage(SLOT, prepared), permitted, NO_DECLARED_COLUMNS).columns


def build_with_dbt(table: pa.Table, permitted: PermittedOutput, _: Path) -> pa.Table:
    with duckdb.connect(config={"threads": 1}) as connection:
        connection.from_arrow(table).create("given")
        model = FakeDbtAdapter("duckdb", connection).create_model("select * from given")
        restrict_model_query(model, permitted)
        return pa.table(connection.sql(model.sql))


def check_with_dbt(table: pa.Table, permitted: PermittedOutput, _: Path) -> list[str]:
    with duckdb.connect() as connection:
        connection.from_arrow(table).create("built")
        return require_within_permit(
            open_relation(FakeDbtAdapter("duckdb", connection).create_model(""), uses_python=True), permitted
        )


def verify_older_rows(table: pa.Table, permitted: PermittedOutput, _: Path) -> Any:
    output = OutputUnderPermit(StepResponse("", "restrict"), permitted, (), None)
    return verify_stored_table(
        MeasuredVersion("", 0, ""), inspect_table_value(table), output, ValueSummary(had_data=True)
    ).columns


APPLYING: dict[str, Caller] = {
    "pandas": build_arrow_caller(lambda table: table.to_pandas()),
    "polars": build_arrow_caller(lambda table: pl.from_arrow(table).lazy()),
    "batches": build_arrow_caller(lambda table: table),
    "own store, pandas": build_type_preserving_caller(lambda table: table.to_pandas()),
    "own store, polars": build_type_preserving_caller(pl.from_arrow),
    "own store, reader": build_type_preserving_caller(lambda table: table.to_reader()),
    "Parquet file": lambda *arguments: adopt_file("parquet", *arguments, should_restrict=True),
    "CSV file": lambda *arguments: adopt_file("csv", *arguments, should_restrict=True),
    "dbt": build_with_dbt,
}
CHECKING: dict[str, Caller] = {
    "Parquet file": lambda *arguments: adopt_file("parquet", *arguments, should_restrict=False).column_names,
    "CSV file": lambda *arguments: adopt_file("csv", *arguments, should_restrict=False).column_names,
    "written table": verify_written_table,
    "own store": verify_older_rows,
    "dbt": check_with_dbt,
}


def run_callers(callers: dict[str, Caller], case: str, case_input: Any, folder: Path) -> dict[str, Any]:
    """The result of each caller for a table and a permit, or the error that it raises."""
    columns, permitted, *_ = case_input
    results: dict[str, Any] = {}
    for name in callers.keys() - (NO_DATABASE if "twins" in case else set()):
        (folder / name).mkdir()
        try:
            results[name] = callers[name](pa.table(columns), permitted, folder / name)
        except UnwritableError as exc:
            results[name] = exc
    return results


@pytest.mark.mostly_slow(16)
@pytest.mark.parametrize("case", APPLIED)
def test_every_backend_produces_same_restricted_table(
    case: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(batches, "LARGE_TABLE_BYTES", 1)
    results = {
        name: result.cause.code if isinstance(result, UnwritableError) else pa.table(result).to_pydict()
        for name, result in run_callers(APPLYING, case, APPLIED[case], tmp_path).items()
    }
    if case in DISTINCT_PERSON_CASES and isinstance(results["dbt"], dict):
        # An engine gives its rows in any order.
        rows = sorted(zip(*results["dbt"].values(), strict=True), key=repr)
        assert rows == sorted(zip(*DISTINCT_PERSON_CASES[case][2].values(), strict=True), key=repr)
        del results["dbt"]
    assert results == dict.fromkeys(results, APPLIED[case][2])


@pytest.mark.slow
@pytest.mark.parametrize("case", CHECKED)
def test_every_store_accepts_and_rejects_same_tables(case: str, tmp_path: Path) -> None:
    results = {
        name: None if isinstance(columns, UnwritableError) else list(columns)
        for name, columns in run_callers(CHECKING, case, CHECKED[case], tmp_path).items()
    }
    assert results == dict.fromkeys(results, CHECKED[case][2])


@pytest.mark.slow
def test_only_databases_match_allowlist_case_insensitively(tmp_path: Path) -> None:
    results = run_callers(CHECKING, "", ({"EMAIL": ["e"]}, build_permit("email")), tmp_path)
    assert {name: result for name, result in results.items() if result == ["email"]}.keys() == {
        "own store",
        "dbt",
    }
    assert find_allowed_columns(["EMAIL"], build_permit("email"), fold_case, withheld=["Email"]) == {}


def test_count_column_listed_in_different_case_is_still_required() -> None:
    with pytest.raises(UnwritableError, match="the table has no such column"):
        require_within_permit(
            wrap_arrow_table(pa.table({"id": ["a"]})), build_permit("id PATIENTS", MIN_COUNT)
        )


def test_grouping_by_withheld_column_requires_comity_built_table(tmp_path: Path) -> None:
    results = run_callers(CHECKING, "", ({"id": ["a"]}, build_permit("id", BY_WARD)), tmp_path)
    assert results.pop("dbt") == ["id"]
    assert all(re.search("Comity cannot (check|verify)", str(error)) for error in results.values())


@pytest.mark.slow
@pytest.mark.parametrize("columns", ["ward", "ward patient"])
def test_counting_by_masked_person_column_requires_comity_built_table(columns: str, tmp_path: Path) -> None:
    table = {
        name: build_visit_columns(a=["p_" + digit * 32 for digit in "01"])[name] for name in columns.split()
    }
    permitted = build_permit(
        columns, build_min_persons_obligation(), CodedReason("pseudonym", {"column": "patient"})
    )
    results = run_callers(CHECKING, "", (table, permitted), tmp_path)
    assert results.pop("dbt") == columns.split()
    assert all(isinstance(error, UnwritableError) for error in results.values())
    assert "'patient' is withheld or masked" in str(results["own store"])
    with duckdb.connect() as connection, pytest.raises(UnwritableError, match="materialized='table'"):
        restrict_model_query(
            FakeDbtAdapter("duckdb", connection).create_model("select 1", materialized="view"),
            build_permit("", build_min_persons_obligation()),
        )


def test_extract_skips_person_recount_only_if_no_rows_can_be_dropped() -> None:
    table = pa.table({"ward": ["a", "a"], "out": ["no", "yes"]})
    rows = build_permit("ward", build_min_persons_obligation())
    assert apply_permit_to_table(table, rows, [build_min_persons_obligation()]).num_rows == 2
    for permitted, satisfied_obligations in (
        (rows, [BY_WARD]),
        (build_permit("ward", build_min_persons_obligation(), FLAG), [build_min_persons_obligation()]),
    ):
        with pytest.raises(UnwritableError, match="counts the people in each group by 'patient'"):
            apply_permit_to_table(table, permitted, satisfied_obligations)


def test_extract_groups_by_remaining_columns() -> None:
    assert (
        apply_permit_to_table(pa.table(PAIRS), build_permit("", BY_WARD_AND_DAY), [BY_WARD_AND_DAY]).num_rows
        == 4
    )
    assert (
        apply_permit_to_table(
            pa.table({"ward": [*"xxy"]}), build_permit("", BY_WARD_AND_DAY), [BY_WARD_AND_DAY]
        ).num_rows
        == 2
    )


def test_class_obligations_refuse_nested_fields_and_unverifiable_old_rows(tmp_path: Path) -> None:
    callers = {name: caller for name, caller in APPLYING.items() if name != "CSV file"}
    errors = run_callers(callers, "", ({"id": [{"email": "e"}]}, build_permit("", HIDE_CLASS)), tmp_path)
    assert {error.cause.code for error in errors.values()} == {"column_not_restrictable"}
    for term in (FLAG_CLASS, BY_WARD_AND_DAY):
        with pytest.raises(UnwritableError, match="replace the table"):
            verify_older_rows(pa.table({"ward": [*"xx"]}), build_permit("", term), tmp_path)


def test_python_tables_do_not_leak_through_nested_fields_or_index(tmp_path: Path) -> None:
    callers = {name: caller for name, caller in APPLYING.items() if name not in ("CSV file", "dbt")}
    results = run_callers(callers, "", ({"id": [{"email": "e"}]}, build_permit("id")), tmp_path)
    assert {error.cause.code for error in results.values()} == {"column_not_restrictable"}
    frame = pd.DataFrame({"id": ["a"], "email": ["e"]}).set_index("email")
    assert restrict_table(frame, build_permit("id"), preserve_type=True).value.to_dict() == {"id": {0: "a"}}
    assert restrict_table(frame, build_permit("id")).table.to_pydict() == {"id": ["a"]}


def test_written_table_enum_drops_labels_of_withheld_rows(tmp_path: Path) -> None:
    with duckdb.connect(tmp_path / "written.duckdb") as connection:
        connection.execute("create table made as select 'x'::enum('x', 'rare') as ward from range(2)")
    written = WrittenTable(tmp_path / "written.duckdb", "made")
    prepared = DuckDBStorage(tmp_path / "own.duckdb").import_written_table(
        written, build_permit("ward", BY_WARD)
    )
    assert restore_original_types(prepared.table, prepared.types)["ward"].chunk(0).dictionary.to_pylist() == [
        "x"
    ]
