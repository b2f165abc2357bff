"""Tests that an ID that may have been rounded as a float is refused in tables, filter lists, and databases."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import duckdb
import numpy as np
import pyarrow as pa
import pytest

from comity.node.client import CodedReason, PermittedOutput
from comity.node.client.permit_values import FilterListValues, PermitValues
from comity.steps.dbt.restricting import restrict_model_query
from comity.steps.enforcement.restriction import restrict_table
from comity.steps.storage.declared_columns import DeclaredColumns
from comity.steps.storage.files.store import Files
from comity.steps.storage.interfaces import AssetPartition
from comity.steps.tables.formats import UnwritableError
from comity.steps.tables.subjects import collect_subjects
from dbt_adapter import FakeDbtAdapter
from permits import build_permitted_output

ROUNDED_TEXTS = [
    "1.2345678901234568e+17",
    "1.2345678901234568E17",
    "123456789012345680.0",
    " -9007199254740992.00 ",
    "1.23457E+17",
    "1,23457E+11",
    "1.23457e+06",
    "2e+07",
    "'1.23457E+17",
]
ROUNDED = [
    *(pa.array(["7", text, None]) for text in ROUNDED_TEXTS),
    pa.array(["1.23457E+17"]).dictionary_encode(),
    pa.array([2.0**53]),
    pa.array([7, 2.0**24], pa.float32()),
    pa.array([-(2.0**24)], pa.float32()).dictionary_encode(),
    pa.array(np.array([2049], np.float16)),
]
EXACT = [
    pa.array(["123456789012345678", "4711.0", "4.711e+3", "1e+05", "1.2345E7", "1.23456789012e+11", "12E34"]),
    pa.array([2.0**53 - 1, None]),
    pa.array([2.0**24 - 1], pa.float32()),
    pa.array(np.array([2047], np.float16)),
]
OBLIGATIONS = [
    CodedReason("pseudonym", {"column": "id"}),
    CodedReason("without_listed", {"column": "id", "list": "them"}),
    CodedReason("only_listed", {"column": "id", "list": "them"}),
]


def build_permit(obligation: CodedReason) -> PermittedOutput:
    values = PermitValues({"own": bytes(32)}, {"them": FilterListValues(key=bytes(32), hashes=bytes(16))})
    return build_permitted_output("t", ["id"], [obligation], values)


@pytest.mark.parametrize("ids", ROUNDED)
def test_rounded_ids_are_refused_in_tables_and_lists(ids: Any) -> None:
    table = pa.table({"id": ids})
    for obligation in OBLIGATIONS:
        with pytest.raises(UnwritableError) as caught:
            restrict_table(table, build_permit(obligation))
        assert caught.value.cause.code == "obligation_column_invalid"
    with pytest.raises(UnwritableError) as caught:
        collect_subjects("id", ["id"], lambda _: [table])
    assert caught.value.cause.code == "subjects_not_indexed"


@pytest.mark.parametrize("ids", EXACT)
def test_exact_ids_are_accepted(ids: Any) -> None:
    table = pa.table({"id": ids})
    count = len(ids) - ids.null_count
    assert len(restrict_table(table, build_permit(OBLIGATIONS[1])).table) == count
    assert len(collect_subjects("id", ["id"], lambda _: [table]).texts) == count - (ids.type == pa.string())


@pytest.mark.parametrize("value", ["20000001::float", "'1.23457E+17'"])
@pytest.mark.parametrize("obligation", OBLIGATIONS)
def test_rounded_ids_are_refused_in_a_database(value: str, obligation: CodedReason) -> None:
    with duckdb.connect(config={"threads": 1}) as database:
        model = FakeDbtAdapter("duckdb", database).create_model(f"select {value} as id")
        with pytest.raises(UnwritableError) as caught:
            restrict_model_query(model, build_permit(obligation))
    assert caught.value.cause.code == "obligation_column_invalid"


def test_float32_list_is_refused_in_a_csv_store(tmp_path: Path) -> None:
    storage = Files(tmp_path, format="csv").primary_storage

    def index_subjects(value: int) -> Any:
        prepared = storage.prepare(pa.table({"id": pa.array([float(value)], pa.float32())}))
        staged = storage.stage(AssetPartition.from_name("t", ""), prepared)
        try:
            return storage.verify(staged, build_permitted_output("t", [], []), DeclaredColumns(subject="id"))
        finally:
            storage.discard(staged)

    assert index_subjects(1_234_560).subjects.texts == {"1234560"}
    with pytest.raises(UnwritableError) as caught:
        index_subjects(2**24 + 1)
    assert caught.value.cause.code == "subjects_not_indexed"
