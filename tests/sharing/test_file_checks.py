"""Tests which files the node's check accepts: everything that Comity writes, and nothing that a permit forbids."""

import base64
from dataclasses import replace
from random import Random

import pandas as pd
import pyarrow as pa
import pytest

from comity.node.client import CodedReason, PermittedOutput
from comity.node.client.export_schemas import ExportTerms
from comity.node.client.runner_pipe import FileCheckJob
from comity.protocol.decision_inputs.column_classes import compute_column_key
from comity.steps.enforcement.restriction import restrict_table
from comity.steps.share_checks.file_checks import run_check_job
from comity.steps.tables.arrow import convert_to_arrow, serialize_table
from direct_uploads import ADDRESS, GOOD, build_bad_files, to_csv, to_parquet
from frame_cases import FRAMES

MASKS = [
    CodedReason("fixed", {"column": "name", "text": "hidden"}),
    CodedReason("pseudonym", {"column": "id"}),
]
PERMIT = PermittedOutput(
    "north.example/released", "", "restrict", list(GOOD), False, MASKS, export=ExportTerms("listed")
)
BAD_FILES = build_bad_files()


@pytest.fixture
def check(tmp_path):
    def run(data, *, is_full=True, salt=b"", **terms):
        (path := tmp_path / "upload").write_bytes(data + salt)
        return run_check_job(FileCheckJob(str(path), replace(PERMIT, **terms), is_full, bool(salt)))

    return run


@pytest.mark.parametrize("name", BAD_FILES)
def test_violation_is_found_at_its_level_without_revealing_values(check, name):
    data, code, is_found_by_default = BAD_FILES[name]
    result = check(data)
    assert (result.code, result.checked) == (code, None)
    assert ADDRESS not in result.message
    assert check(data, is_full=False).code == (code if is_found_by_default else "")


@pytest.mark.parametrize("name", FRAMES)
def test_whatever_comity_writes_is_accepted(check, name):
    if name in ("UUIDs", "period categories") and pa.__version__.startswith("22."):
        pytest.skip("The oldest supported Arrow can't write this type.")
    for frame in (FRAMES[name], FRAMES[name].head(1), FRAMES[name].head(0)):
        terms = {"columns": convert_to_arrow(frame).column_names, "obligations": []}
        table = restrict_table(frame, replace(PERMIT, **terms)).table
        result = check(serialize_table(table, "parquet"), **terms)
        assert result.checked, result
        assert (result.checked.columns, result.checked.rows) == (terms["columns"], len(frame))


@pytest.mark.parametrize(
    ("data", "rows"),
    [
        (to_parquet(GOOD.astype("category"), row_group_size=1), 2),
        (to_parquet(GOOD, write_page_index=True), 2),
        (to_parquet(pa.table({})), 0),
        (b"ward,days", 0),
        (b"ward,days\n\n", 0),
        (b"\xef\xbb\xbfward,days\r\nnorth,4", 1),
        (b'\n"ward",days\n"two\nlines",4\n', 1),
        (b"ward\n" + b"x" * 3_000_000 + b"\n", 1),
    ],
    ids=range(8),
)
def test_unusual_compliant_files_are_accepted_with_and_without_salt(check, data, rows):
    for salt in (b"", bytes(range(32))):
        result = check(data, salt=salt)
        assert result.checked, result
        assert (result.checked.size, result.checked.rows) == (len(data), rows)


def test_small_groups_and_flagged_rows_are_rejected(check):
    groups = [CodedReason("min_group_rows", {"column": "ward", "rows": 2})]
    assert check(to_csv(GOOD), is_full=False, obligations=groups).code == "staged_rows_not_permitted"
    assert check(to_csv(pd.concat([GOOD] * 2, ignore_index=True)), obligations=groups).checked
    obligations = [CodedReason("without_flagged", {"column": "days"})]
    assert check(to_parquet(GOOD), obligations=obligations).code == "staged_values_not_permitted"


@pytest.mark.parametrize("separator", ";\t|")
def test_withheld_column_is_found_behind_another_separator(check, separator):
    data = f"ward{separator}diagnosis\nnorth{separator}asthma\n".encode()
    terms = {"columns": [], "obligations": [], "export": None}
    assert check(data, withheld_keys=compute_column_key("diagnosis").hex(), **terms).code == "not_a_table"
    assert check(data, withheld_keys=compute_column_key("other").hex(), **terms).checked


def test_documented_limits(check):
    assert check(to_parquet(GOOD.assign(ward=base64.b64encode(ADDRESS.encode()).decode()))).checked
    assert check(to_parquet(GOOD.assign(id=f"p_{1001:032}"))).checked
    assert check(
        to_parquet(GOOD), obligations=[CodedReason("without_flagged", {"column": "opted_out"})]
    ).checked


@pytest.mark.parametrize("encode", [to_parquet, to_csv])
def test_damaged_file_with_an_extra_column_is_never_accepted(check, encode):
    rng = Random(99)
    data = encode(GOOD.assign(email=ADDRESS))
    for _ in range(100):
        damaged_data = bytearray(data)
        damaged_data[rng.randrange(len(data))] = rng.randrange(256)
        result = check(bytes(damaged_data))
        assert result.code
        assert ADDRESS not in result.message
