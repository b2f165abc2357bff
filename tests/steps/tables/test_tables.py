"""Tests that data withheld by a permit never appears in the serialized table."""

from __future__ import annotations

from typing import Any

import pandas as pd
import pyarrow as pa
import pytest
from hypothesis import given
from hypothesis import strategies as st

from comity.node.client.step_schemas import CodedReason, OutcomeName, PermittedOutput, WithheldData
from comity.steps.enforcement.restriction import restrict_table
from comity.steps.tables.arrow import parse_table, serialize_table
from comity.steps.tables.column_checks import cast_null_columns_to_string
from comity.steps.tables.data_frames import concat_partition_tables
from comity.steps.tables.formats import FileFormat, UnwritableError


def build_permit(
    columns: list[str], *obligations: CodedReason, all_columns: bool = False, mode: OutcomeName = "restrict"
) -> PermittedOutput:
    return PermittedOutput("clinic.example/released", "", mode, columns, all_columns, list(obligations))


def build_min_rows_obligation(column: str, rows: int) -> CodedReason:
    return CodedReason("min_group_rows", {"column": column, "rows": rows})


FREE = build_permit([], all_columns=True, mode="execute")


def restrict_to_columns(value: object, output: PermittedOutput) -> dict[str, list[Any]]:
    table: dict[str, list[Any]] = restrict_table(value, output).table.to_pydict()
    return table


def test_columns_not_in_permit_are_dropped() -> None:
    frame = pd.DataFrame({"a": [1], "b": [2], "c": [3]})
    result = restrict_table(frame, build_permit(["c", "a", "absent"]))
    assert result.table.to_pydict() == {"a": [1], "c": [3]}
    assert result.columns_withheld == ("b",)


def test_permit_for_all_declared_columns_withholds_undeclared_ones() -> None:
    frame = pd.DataFrame({"a": [1], "undeclared": [2]})
    result = restrict_table(frame, build_permit(["a"], all_columns=True, mode="execute"))
    assert result.columns_withheld == ("undeclared",)


def test_table_without_permitted_columns_is_refused() -> None:
    for output in (build_permit(["z"]), build_permit([])):
        with pytest.raises(UnwritableError) as raised:
            restrict_table(pd.DataFrame({"a": [1]}), output)
        assert raised.value.cause.code == "columns_none_permitted"


def test_min_count_drops_rows_with_low_or_null_counts() -> None:
    least = CodedReason("min_count", {"column": "persons", "least": 5})
    frame = pd.DataFrame({"site": ["a", "b", "c", "d"], "persons": [7, 4, None, 5]})
    result = restrict_table(frame, build_permit(["site"], least))
    assert result.table.to_pydict() == {"site": ["a", "d"]}
    assert result.withheld == (WithheldData("min_count", "persons", 2, ["4", "null"]),)
    # Leaving out a row can make a group too small. Cells of CSV are texts.
    texts = pa.table({"site": ["a", "a", "b", "b"], "persons": ["9", "2", "6", "5"]})
    assert restrict_to_columns(
        texts, build_permit(["persons"], least, build_min_rows_obligation("site", 2))
    ) == {"persons": ["6", "5"]}
    for invalid_columns in ({"site": ["a"], "persons": ["many"]}, {"site": ["a"]}):
        with pytest.raises(UnwritableError):
            restrict_table(pa.table(invalid_columns), build_permit(["site"], least))


def test_empty_partition_does_not_determine_column_types() -> None:
    """pandas keeps dates as Python objects too, and nothing tells them from texts if there are no rows."""
    dates = pd.DataFrame({"ward": ["a"], "day": [pd.Timestamp("2026-01-02").date()]})
    full = pa.Table.from_pandas(dates)
    empty = pa.Table.from_pandas(dates[:0])
    assert cast_null_columns_to_string(empty, {"day": "date"}).schema.types == [pa.string(), pa.null()]
    assert concat_partition_tables([cast_null_columns_to_string(empty, {}), full]).equals(full)


def test_row_removed_by_several_obligations_is_counted_once() -> None:
    """A wide table has a count in each column, and two rules can ask for different numbers in one column."""
    wide_frame = pd.DataFrame(
        {"site": ["a", "b", "c", "d"], "heart": [1, 2, 9, 30], "lung": [None, 12, 3, 40]}
    )
    rules = [("heart", 5), ("lung", 5), ("heart", 10)]
    terms = [CodedReason("min_count", {"column": column, "least": least}) for column, least in rules]
    result = restrict_table(wide_frame, build_permit(["site"], *terms))
    assert result.table.to_pydict() == {"site": ["d"]}
    assert result.withheld == (WithheldData("min_count", "heart", 3, ["1", "2", "9"]),)
    assert restrict_table(wide_frame, build_permit(["site"], *terms[:2])).withheld == (
        WithheldData("min_count", "heart", 2, ["1", "2"]),
        WithheldData("min_count", "lung", 1, ["3"]),
    )


def test_small_groups_and_rows_with_null_group_are_dropped() -> None:
    frame = pd.DataFrame({"site": [1.0, 1.0, 2.0, None, float("nan")], "n": [1, 2, 3, 4, 5]})
    result = restrict_table(frame, build_permit(["n"], build_min_rows_obligation("site", 2)))
    assert result.table.to_pydict() == {"n": [1, 2]}
    assert result.withheld == (WithheldData("min_group_rows", "site", 3, ["2", "null"]),)
    table = pa.table({"site": [1.0, 1.0, float("nan"), float("nan")], "n": [1, 2, 3, 4]})
    assert restrict_to_columns(table, build_permit(["n"], build_min_rows_obligation("site", 2))) == {
        "n": [1, 2]
    }


SITES = st.lists(
    st.tuples(st.sampled_from(["a", "b", "c", None]), st.sampled_from(["x", "y", "z", None])), max_size=30
)


@pytest.mark.slow
@given(SITES, st.integers(1, 4), st.integers(1, 4))
def test_every_written_group_meets_minimum_size(
    pairs: list[tuple[str | None, str | None]], left: int, right: int
) -> None:
    frame = pd.DataFrame(
        {"site": [site for site, _ in pairs], "ward": [ward for _, ward in pairs], "n": range(len(pairs))}
    )
    output = build_permit(
        ["site", "ward", "n"],
        build_min_rows_obligation("site", left),
        build_min_rows_obligation("ward", right),
    )
    result = restrict_table(frame, output)
    for column, rows in (("site", left), ("ward", right)):
        counts = result.table.to_pandas()[column].value_counts(dropna=False)
        assert (counts >= rows).all()
        assert result.table.column(column).null_count == 0
    # What is left and what was taken out make up the whole, and what is left is untouched.
    assert result.table.num_rows + result.rows_withheld == len(pairs)
    assert all(
        pairs[n] == (site, ward) for site, ward, n in zip(*result.table.to_pydict().values(), strict=True)
    )


@pytest.mark.slow
@given(SITES, st.integers(1, 4))
def test_group_filter_drops_no_more_rows_than_necessary(
    pairs: list[tuple[str | None, str | None]], rows: int
) -> None:
    frame = pd.DataFrame(
        {"site": pd.Series([site for site, _ in pairs], dtype=object), "n": range(len(pairs))}
    )
    retained_values = restrict_to_columns(
        frame, build_permit(["n"], build_min_rows_obligation("site", rows))
    )["n"]
    sites = [site for site, _ in pairs]
    assert retained_values == [
        n for n, site in enumerate(sites) if site is not None and sites.count(site) >= rows
    ]


def test_withheld_values_do_not_leak_in_dictionaries_metadata_or_statistics() -> None:
    frame = pd.DataFrame(
        {
            "site": pd.Categorical(
                ["kept", "kept", "WITHHELD"], categories=["WITHHELD", "kept", "UNUSED"], ordered=True
            ),
            "note": ["fine", "fine", "WITHHELD too"],
            "column_WITHHELD": [1, 2, 3],
        }
    )
    frame.attrs["note"] = "WITHHELD as well"
    output = build_permit(["site", "note"], build_min_rows_obligation("site", 2))
    for file_format in ("parquet", "csv"):
        data = serialize_table(restrict_table(frame, output).table, file_format)
        assert b"WITHHELD" not in data
        assert b"UNUSED" not in data
        restored_table = parse_table(data, file_format, as_arrow=False)
        assert isinstance(restored_table, pd.DataFrame)
        assert restored_table["note"].tolist() == ["fine", "fine"]
    arrow_table = pa.table({"site": pa.array(["kept", "kept", "WITHHELD"]).dictionary_encode()})
    arrow_table = arrow_table.replace_schema_metadata({"note": "WITHHELD"})
    assert b"WITHHELD" not in serialize_table(
        restrict_table(arrow_table, build_permit(["site"], build_min_rows_obligation("site", 2))).table,
        "parquet",
    )


def test_ordered_categorical_survives_restriction() -> None:
    kinds = pd.Categorical(["low", "high", "low", None], categories=["low", "mid", "high"], ordered=True)
    restored_column = restrict_table(pd.DataFrame({"k": kinds}), build_permit(["k"])).table.to_pandas()["k"]
    assert list(restored_column.cat.categories) == ["low", "high"]
    assert restored_column.cat.ordered
    assert restored_column.tolist()[:3] == ["low", "high", "low"]


def test_dictionary_inside_a_dictionary_cannot_be_restricted() -> None:
    lists = pa.array([["a"], ["b"]], pa.list_(pa.dictionary(pa.int32(), pa.string())))
    nested = pa.DictionaryArray.from_arrays([0], lists)
    with pytest.raises(UnwritableError, match="nested dictionary-encoded type"):
        restrict_table(pa.table({"n": nested}), build_permit(["n"]))


FRAMES = st.lists(st.tuples(st.integers(), st.floats(allow_nan=False), st.text(max_size=5)), max_size=10)


@pytest.mark.slow
@given(FRAMES.filter(lambda rows: all(-(2**63) <= row[0] < 2**63 for row in rows)))
def test_serialization_is_deterministic_and_round_trips(rows: list[tuple[int, float, str]]) -> None:
    def build_frame() -> pd.DataFrame:
        return pd.DataFrame(
            {
                "i": pd.Series([r[0] for r in rows], dtype="int64"),
                "f": pd.Series([r[1] for r in rows], dtype=float),
            }
        ).assign(s=pd.Series([r[2] for r in rows], dtype=object))

    full_table = restrict_table(build_frame(), FREE).table
    data = serialize_table(full_table, "parquet")
    chunked_table = pa.concat_tables([full_table.slice(0, len(rows) // 2), full_table.slice(len(rows) // 2)])
    assert serialize_table(chunked_table.replace_schema_metadata({"a": "b"}), "parquet") == data
    assert serialize_table(restrict_table(build_frame(), FREE).table, "csv") == serialize_table(
        full_table, "csv"
    )
    restored_table = parse_table(data, "parquet", as_arrow=False)
    assert isinstance(restored_table, pd.DataFrame)
    # pandas 3 has a type of its own for text, pandas 2 has none.
    expected = build_frame().astype({"s": restored_table["s"].dtype})
    pd.testing.assert_frame_equal(restored_table, expected, check_dtype=bool(rows))


def test_index_becomes_column_only_if_named() -> None:
    frame = pd.DataFrame({"a": [1, 2]}, index=[7, 9])
    assert restrict_to_columns(frame, FREE) == {"a": [1, 2]}
    assert restrict_to_columns(frame.rename_axis("patient"), FREE) == {"patient": [7, 9], "a": [1, 2]}


@pytest.mark.parametrize(
    "frame",
    [
        pd.DataFrame([[1, 2]], columns=["a", "a"]),
        pd.DataFrame([[1, 2]], columns=[1, "1"]),
        pa.table([[1], [2]], names=["a", "a"]),
    ],
)
def test_duplicate_column_names_are_rejected(frame: object) -> None:
    for output in (FREE, build_permit(["a"])):
        with pytest.raises(UnwritableError, match="both named"):
            restrict_table(frame, output)


def test_unserializable_column_is_ignored_if_withheld() -> None:
    frame = pd.DataFrame({"a": [1, 2], "odd": [object(), object()]})
    assert restrict_to_columns(frame, build_permit(["a"])) == {"a": [1, 2]}
    with pytest.raises(UnwritableError, match="Cannot write column"):
        restrict_table(frame, FREE)


@pytest.mark.parametrize(
    ("file_format", "data"),
    [
        ("parquet", b""),
        ("parquet", b"PAR1"),
        ("parquet", b"a,b\n1,2\n"),
        ("csv", b""),
        ("csv", b"\xff\xfe\x00"),
    ],
)
def test_invalid_file_error_reports_expected_format(file_format: FileFormat, data: bytes) -> None:
    with pytest.raises(UnwritableError, match=f"(?i)not a valid {file_format} file"):
        parse_table(data, file_format, as_arrow=False)
