"""Tests that categories and JSON reach a partner unchanged, unless they could hide withheld data."""

import io
import json
from dataclasses import replace

import duckdb
import pandas as pd
import polars as pl
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from comity.node.client import CodedReason, PermittedOutput
from comity.node.client.export_schemas import ExportTerms
from comity.node.client.runner_pipe import FileCheckJob
from comity.protocol.decision_inputs.column_classes import compute_column_key
from comity.steps.enforcement.restriction import restrict_table
from comity.steps.share_checks.file_checks import run_check_job
from comity.steps.tables.arrow import serialize_table
from comity.steps.tables.formats import UnwritableError
from direct_uploads import DirectWrite, get_error_code, to_parquet
from shared_study import create_shared_study
from study_coalitions import build_policy_toml

SECRET = "Ann Smith"
NESTED = "column_not_restrictable"
HIDDEN = "staged_values_not_permitted"
PERMIT = PermittedOutput(
    "north.example/released",
    "",
    "restrict",
    ["tags"],
    False,
    [],
    export=ExportTerms("listed"),
    classified_keys="",
)
TAGS = [["north", "south"], [], None, ["south", None]]
DOCUMENT = '{"color":  "red", "sizes": [1, 2.50]}'


@pytest.fixture
def check(tmp_path):
    def run(data, permit=PERMIT):
        (path := tmp_path / "upload").write_bytes(data)
        return run_check_job(FileCheckJob(str(path), permit, True, False)).code

    return run


def write_with_polars(frame):
    frame.write_parquet(sink := io.BytesIO())
    return sink.getvalue()


def select_json(document, more=""):
    return duckdb.connect().sql(f"SELECT '{document}'::JSON AS tags{more}")


@pytest.mark.slow
def test_partner_receives_categories_and_json_unchanged(study_harness, tmp_path):
    policy = build_policy_toml({"*/released": 'outgoing\nkeep = ["tags"]', "*/**": "open"})
    personal = '[column_classes]\npersonal = ["*email"]\n'
    study = create_shared_study(study_harness, policy.replace("[[assets]]", personal + "[[assets]]", 1))
    for kind in (pl.Categorical, pl.Enum(["south", "north"])):
        frame = pl.DataFrame({"tags": pl.Series(TAGS, dtype=pl.List(kind))})
        study.release(frame.with_columns(email=pl.lit(SECRET)))
        assert pa.array(study.read()["tags"]).to_pylist() == TAGS
        DirectWrite(study.north.bridge).upload(write_with_polars(frame)).record(rows=4, columns=["tags"])
        assert pa.array(study.read()["tags"]).to_pylist() == TAGS
    study.release(select_json(DOCUMENT, ", 'a' AS email"))
    assert list(study.read()["tags"]) == [DOCUMENT]
    select_json(DOCUMENT).write_parquet(str(path := tmp_path / "duck"))
    DirectWrite(study.north.bridge).upload(path.read_bytes()).record(rows=1, columns=["tags"])
    assert list(study.read()["tags"]) == [DOCUMENT]
    select_json('{"work_email": "a"}').write_parquet(str(path))
    assert get_error_code(DirectWrite(study.north.bridge).upload, path.read_bytes()) == NESTED


@pytest.mark.parametrize("library", ["polars", "arrow", "pandas"])
@pytest.mark.parametrize("kind", [pl.List(pl.Categorical), pl.Array(pl.Enum(["north", SECRET]), 1)], ids=str)
def test_list_loses_the_categories_of_withheld_rows(check, library, kind):
    frame = pl.DataFrame({"tags": pl.Series([["north"], [SECRET]], dtype=kind), "refused": [False, True]})
    table = frame.to_arrow(compat_level=pl.CompatLevel.oldest())
    value = {"polars": frame, "arrow": table, "pandas": table.to_pandas(types_mapper=pd.ArrowDtype)}[library]
    permit = replace(PERMIT, obligations=[CodedReason("without_flagged", {"column": "refused"})])
    assert check(serialize_table(restrict_table(value, permit).table, "parquet"), permit) == ""
    restricted_table = pa.table(restrict_table(value, permit, preserve_type=True).value)
    assert restricted_table["tags"].to_pylist() == [["north"]]
    with pa.ipc.new_stream(sink := io.BytesIO(), restricted_table.schema) as writer:
        writer.write_table(restricted_table)
    assert SECRET.encode() not in sink.getvalue()


@pytest.mark.parametrize(("name", "code"), [("lexical", ""), (SECRET, HIDDEN)])
def test_name_of_polars_categories_is_refused_unless_it_is_a_sort_order(check, name, code):
    field = pa.field("tags", pa.dictionary(pa.uint32(), pa.string()))
    field = field.with_metadata({"_PL_CATEGORICAL2": f"{len(name)};{name}0;u32;"})
    data = to_parquet(pa.table([["north"]], pa.schema([field])))
    assert check(data) == code
    assert check(write_with_polars(pl.read_parquet(data).cast(pl.String))) == ""


def test_unused_value_is_found_if_the_footer_omits_the_dictionary_offset(check):
    for indices, code in (([0, 1], ""), ([0], HIDDEN)):
        data = to_parquet(pa.table({"tags": pa.DictionaryArray.from_arrays(indices, ["north", SECRET])}))
        # Point the data offset at the dictionary page and remove the dictionary offset, as older Polars does.
        offset = pq.read_metadata(io.BytesIO(data)).row_group(0).column(0).data_page_offset
        start = len(data) - 8 - int.from_bytes(data[-8:-4], "little")
        footer = data[start:-8].replace(b"\x26" + bytes([offset * 2]) + b"\x26\x08\x1c", b"\x26\x08\x3c")
        data = data[:start] + footer + len(footer).to_bytes(4, "little") + b"PAR1"
        assert not pq.read_metadata(io.BytesIO(data)).row_group(0).column(0).has_dictionary_page
        assert check(data) == code


def test_unused_value_is_found_in_the_dictionary_of_a_json_column(check):
    for indices, code in (([0, 1], ""), ([0], HIDDEN)):
        column = pa.DictionaryArray.from_arrays(indices, ["1", json.dumps(SECRET)])
        data = to_parquet(pa.table({"tags": column}), store_schema=False)
        # Change the column's converted and logical types from a string to JSON.
        data = data.replace(b"tags\x25\x00\x4c\x1c", b"tags\x25\x26\x4c\xcc")
        assert pq.read_schema(io.BytesIO(data)).field(0).type == pa.json_()
        assert check(data) == code


@pytest.mark.parametrize(
    "terms",
    [
        {"classified_keys": compute_column_key("email").hex()},
        {"export": ExportTerms("listed", withhold=["email"])},
        {"columns": [], "export": None, "withheld_keys": compute_column_key("email").hex()},
        {
            "columns": ["tags", "email"],
            "obligations": [CodedReason("fixed", {"column": "email", "text": "x"})],
        },
    ],
    ids=["classified", "withheld", "hashed", "masked"],
)
@pytest.mark.parametrize(
    ("document", "code"),
    [
        (DOCUMENT, ""),
        ('[{"user": {"EMAIL": "a"}}]', NESTED),
        ('{"user": {"\\u0065mail": "a"}, "user": 1}', NESTED),
        (json.dumps({"body": '{"email": "a"}'}), NESTED),
        ('{"email": "a"', NESTED),
    ],
)
def test_json_is_accepted_only_without_protected_keys(check, terms, document, code):
    permit = replace(PERMIT, **terms)
    table = pa.table({"tags": pa.array([document, None], pa.json_())})
    assert check(to_parquet(table), permit) == code
    if not code:
        assert restrict_table(table, permit).table.equals(table)
        return
    with pytest.raises(UnwritableError) as caught:
        restrict_table(table, permit)
    assert caught.value.cause.code == code


def test_json_is_refused_if_the_classified_columns_are_unknown(check, tmp_path):
    data = to_parquet(pa.table({"tags": pa.array([DOCUMENT], pa.json_())}))
    permit = replace(PERMIT, classified_keys=None)
    assert check(data, permit) == NESTED
    received = FileCheckJob(str(tmp_path / "upload"), permit, is_full=False, is_received=True)
    assert run_check_job(received).checked


@pytest.mark.parametrize("address", ["ann@gmail.com", "ann\\u0040gmail.com"])
def test_pii_scan_reads_the_values_of_a_json_column(check, address):
    table = pa.table({"tags": pa.array([f'{{"contact": "{address}"}}'], pa.json_())})
    with pytest.raises(UnwritableError) as caught:
        restrict_table(table, PERMIT)
    assert check(to_parquet(table)) == caught.value.cause.code != NESTED
