"""Tests that a file that a function writes directly is subject to the permit, so that no data can hide in it."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import dagster as dg
import pandas as pd
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from comity.dagster_bridge import GovernedFilesIOManager, WrittenFile
from comity.node.client import CodedReason
from dagster_runs import get_step_failure, materialize
from fake_node import FakeNode, decide_execute, make_restrict_decider

pytestmark = [
    pytest.mark.filterwarnings("ignore::dagster.BetaWarning"),
    pytest.mark.usefixtures("permit_all_steps"),
]

BY_SITE = CodedReason("min_group_rows", {"column": "site", "rows": 2})


def materialize_value(
    node: FakeNode, folder: Path, value: Any, file_format: str, partition: str | None = None, **options: Any
) -> dg.ExecuteInProcessResult:
    def work() -> Any:
        return value

    asset: dg.AssetsDefinition = dg.asset(work, name="released", **options)
    resources = {"io_manager": GovernedFilesIOManager(base=str(folder / "own"), format=file_format)}
    return materialize(node, asset, resources=resources, partition=partition)


def get_cause_codes(result: dg.ExecuteInProcessResult) -> list[str]:
    return [cause["code"] for cause in get_step_failure(result, "released")[1]["comity/causes"]]


def write_parquet(folder: Path, table: Any) -> WrittenFile:
    pq.write_table(table, folder / "scratch.parquet")
    return WrittenFile(folder / "scratch.parquet")


def write_csv(folder: Path, text: str) -> WrittenFile:
    (folder / "scratch.csv").write_text(text)
    return WrittenFile(folder / "scratch.csv")


def test_written_file_accepts_string_path(node: FakeNode, tmp_path: Path) -> None:
    written = write_csv(tmp_path, "time,site\n1,2\n")
    assert materialize_value(node, tmp_path, WrittenFile(str(written.path)), "csv").success
    assert (tmp_path / "own/released.csv").read_text() == "time,site\n1,2\n"


# Parquet


@pytest.mark.slow
def test_restricted_parquet_file_drops_metadata_and_unused_categories(node: FakeNode, tmp_path: Path) -> None:
    node.default_decision = make_restrict_decider(["time", "site"], BY_SITE)
    full_table = pd.DataFrame({"time": [1, 2, 3], "site": pd.Categorical(["a", "a", "RARE"])})
    filtered_table = full_table[full_table["site"] == "a"]
    filtered_table.attrs["from"] = "ANNA"
    table = pa.Table.from_pandas(filtered_table, preserve_index=False)
    table = table.replace_schema_metadata({**table.schema.metadata, b"note": b"BERT"})
    assert materialize_value(node, tmp_path, write_parquet(tmp_path, table), "parquet").success
    file = tmp_path / "own" / "released.parquet"
    withheld_values = (b"RARE", b"ANNA", b"BERT")
    written = (tmp_path / "scratch.parquet").read_bytes()
    # The metadata of pandas stand in the file as they are and once more, encoded.
    assert any(value in written for value in withheld_values)
    assert [value for value in withheld_values if value in file.read_bytes()] == []
    assert pq.read_table(file).schema.metadata is None
    assert pq.read_table(file).to_pylist() == [{"time": 1, "site": "a"}, {"time": 2, "site": "a"}]
    assert list(pd.read_parquet(file)["site"].cat.categories) == ["a"]


def test_pandas_row_index_in_parquet_does_not_violate_permit(node: FakeNode, tmp_path: Path) -> None:
    node.default_decision = make_restrict_decider(["time"])
    frame = pd.DataFrame({"time": [1, 2, 3]})
    frame[frame["time"] > 1].to_parquet(tmp_path / "scratch.parquet")
    assert materialize_value(node, tmp_path, WrittenFile(tmp_path / "scratch.parquet"), "parquet").success
    assert pq.read_table(tmp_path / "own" / "released.parquet").to_pydict() == {"time": [2, 3]}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("column", "code"),
    [
        (pa.array([{"t": 1, "name": "anna"}]), "column_not_restrictable"),
        (pa.array([[{"name": "anna"}]]), "column_not_restrictable"),
    ],
)
def test_column_that_can_hide_data_is_refused_whether_returned_or_written(
    node: FakeNode, tmp_path: Path, column: Any, code: str
) -> None:
    node.default_decision = make_restrict_decider(["time"])
    table = pa.table({"time": column})
    assert get_cause_codes(materialize_value(node, tmp_path, table, "parquet")) == [code]
    assert node.discards == []
    assert get_cause_codes(materialize_value(node, tmp_path, write_parquet(tmp_path, table), "parquet")) == [
        code
    ]
    (discard,) = node.discards
    assert [cause.code for cause in discard.causes] == [code]
    assert node.materializations == []


@pytest.mark.slow
def test_duplicate_column_name_is_refused(node: FakeNode, tmp_path: Path) -> None:
    duplicate_columns = pa.table([pa.array([1]), pa.array(["anna"])], names=["time", "time"])
    for decide in (make_restrict_decider(["time"]), decide_execute):
        node.default_decision = decide
        assert get_cause_codes(
            materialize_value(node, tmp_path, write_parquet(tmp_path, duplicate_columns), "parquet")
        ) == ["columns_not_named"]


@pytest.mark.slow
def test_unrestricted_file_is_stored_unchanged(node: FakeNode, tmp_path: Path) -> None:
    table = pa.table({"time": [{"t": 1}]}).replace_schema_metadata({"geo": "{}"})
    assert materialize_value(node, tmp_path, write_parquet(tmp_path, table), "parquet").success
    written = (tmp_path / "scratch.parquet").read_bytes()
    assert (tmp_path / "own" / "released.parquet").read_bytes() == written


# CSV


@pytest.mark.slow
def test_nonstandard_csv_is_normalized_using_given_settings(node: FakeNode, tmp_path: Path) -> None:
    written = write_csv(tmp_path, "Report\ntime;site\n1,5;a\n")
    assert get_cause_codes(materialize_value(node, tmp_path, written, "csv")) == ["not_a_table"]
    settings = WrittenFile(written.path, header=2, decimal=",")
    assert materialize_value(node, tmp_path, settings, "csv").success
    assert (tmp_path / "own/released.csv").read_text() == "time,site\n1.5,a\n"


@pytest.mark.slow
def test_csv_with_more_cells_than_header_columns_is_discarded(node: FakeNode, tmp_path: Path) -> None:
    """R's `write.table` writes the names of rows so."""
    node.default_decision = make_restrict_decider(["time"])
    written = write_csv(tmp_path, '"time"\n"patient-17",1\n"patient-18",2\n')
    result = materialize_value(node, tmp_path, written, "csv")
    assert get_cause_codes(result) == ["not_a_table"]
    assert (node.materializations, len(node.discards)) == ([], 1)
    assert not (tmp_path / "own" / "released.csv").exists()


@pytest.mark.mostly_slow(6)
@pytest.mark.parametrize(
    ("sites", "should_succeed"),
    [
        (["007", "7", "7.0"], False),
        (["7", " 7", "7 "], False),
        (["", "", ""], False),
        (["NA", "NA", "DE", "DE"], True),
        (["null", "null"], True),
        (["1e1", "10"], False),
    ],
)
def test_csv_groups_are_compared_as_strings(
    node: FakeNode, tmp_path: Path, sites: list[str], *, should_succeed: bool
) -> None:
    node.default_decision = make_restrict_decider(["time", "site"], BY_SITE)
    rows = "".join(f"{number},{site}\n" for number, site in enumerate(sites))
    result = materialize_value(node, tmp_path, write_csv(tmp_path, "time,site\n" + rows), "csv")
    assert result.success is should_succeed
    if not should_succeed:
        assert get_cause_codes(result) == ["staged_rows_not_permitted"]


def test_sampled_csv_preserves_original_strings(node: FakeNode, tmp_path: Path) -> None:
    decide = make_restrict_decider(["time", "site"], BY_SITE)
    node.default_decision = lambda request: replace(decide(request), way="sampled")
    written = write_csv(tmp_path, "time,site\n1,007\n2,7\n3,NA\n4,NA\n")
    assert materialize_value(node, tmp_path, written, "csv").success
    sample = tmp_path / "own" / ".apart" / "sampled" / "released.csv"
    # Without the quotes, a column with only `NA` would be read as nulls.
    assert sample.read_text() == 'time,site\n3,"NA"\n4,"NA"\n'


@pytest.mark.slow
@pytest.mark.parametrize("sites", [["NA", "NA", "DE", "DE"], ["", "", "x", "x"], ["a\rb", "a\rb"]])
def test_csv_groups_with_na_empty_or_multiline_keys_are_written(
    node: FakeNode, tmp_path: Path, sites: list[str]
) -> None:
    node.default_decision = make_restrict_decider(["site"], BY_SITE)
    result = materialize_value(node, tmp_path, pd.DataFrame({"site": sites}), "csv")
    assert result.success, get_step_failure(result, "released")
    assert node.materializations[0].rows == len(sites)


@pytest.mark.mostly_slow(12)
@pytest.mark.parametrize(
    ("site", "partition", "should_succeed"),
    [
        ("007", "007", True),
        ("7", "007", False),
        (7, "7", True),
        (7.0, "7", True),
        ("007", "7", False),
        (True, "true", True),
    ],
)
@pytest.mark.parametrize("file_format", ["csv", "parquet"])
def test_partition_column_is_matched_to_key_as_string(
    node: FakeNode, tmp_path: Path, site: object, partition: str, file_format: str, *, should_succeed: bool
) -> None:
    options: dict[str, Any] = {
        "partitions_def": dg.StaticPartitionsDefinition([partition]),
        "metadata": {"partition_expr": "site"},
    }
    table = pd.DataFrame({"site": [site]})
    assert (
        materialize_value(node, tmp_path, table, file_format, partition, **options).success is should_succeed
    )
