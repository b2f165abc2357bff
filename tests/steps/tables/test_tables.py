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


def permitted(
    columns: list[str], *obligations: CodedReason, everything: bool = False, mode: OutcomeName = "restrict"
) -> PermittedOutput:
    return PermittedOutput("clinic.example/released", "", mode, columns, everything, list(obligations))


def at_least(column: str, rows: int) -> CodedReason:
    return CodedReason("min_group_rows", {"column": column, "rows": rows})


FREE = permitted([], everything=True, mode="execute")


def rows_of(value: object, output: PermittedOutput) -> dict[str, list[Any]]:
    table: dict[str, list[Any]] = restrict_table(value, output).table.to_pydict()
    return table


def test_columns_not_in_permit_are_dropped() -> None:
    frame = pd.DataFrame({"a": [1], "b": [2], "c": [3]})
    found = restrict_table(frame, permitted(["c", "a", "absent"]))
    assert found.table.to_pydict() == {"a": [1], "c": [3]}
    assert found.columns_withheld == ("b",)


def test_permit_for_all_declared_columns_withholds_undeclared_ones() -> None:
    frame = pd.DataFrame({"a": [1], "undeclared": [2]})
    found = restrict_table(frame, permitted(["a"], everything=True, mode="execute"))
    assert found.columns_withheld == ("undeclared",)


def test_table_without_permitted_columns_is_refused() -> None:
    for output in (permitted(["z"]), permitted([])):
        with pytest.raises(UnwritableError) as raised:
            restrict_table(pd.DataFrame({"a": [1]}), output)
        assert raised.value.cause.code == "columns_none_permitted"


def test_min_count_drops_rows_with_low_or_null_counts() -> None:
    least = CodedReason("min_count", {"column": "persons", "least": 5})
    frame = pd.DataFrame({"site": ["a", "b", "c", "d"], "persons": [7, 4, None, 5]})
    found = restrict_table(frame, permitted(["site"], least))
    assert found.table.to_pydict() == {"site": ["a", "d"]}
    assert found.withheld == (WithheldData("min_count", "persons", 2, ["4", "null"]),)
    # Leaving out a row can make a group too small. Cells of CSV are texts.
    texts = pa.table({"site": ["a", "a", "b", "b"], "persons": ["9", "2", "6", "5"]})
    assert rows_of(texts, permitted(["persons"], least, at_least("site", 2))) == {"persons": ["6", "5"]}
    for wrong in ({"site": ["a"], "persons": ["many"]}, {"site": ["a"]}):
        with pytest.raises(UnwritableError):
            restrict_table(pa.table(wrong), permitted(["site"], least))


def test_empty_partition_does_not_determine_column_types() -> None:
    """pandas keeps dates as Python objects too, and nothing tells them from texts if there are no rows."""
    dates = pd.DataFrame({"ward": ["a"], "day": [pd.Timestamp("2026-01-02").date()]})
    full = pa.Table.from_pandas(dates)
    empty = pa.Table.from_pandas(dates[:0])
    assert cast_null_columns_to_string(empty, {"day": "date"}).schema.types == [pa.string(), pa.null()]
    assert concat_partition_tables([cast_null_columns_to_string(empty, {}), full]).equals(full)


def test_row_removed_by_several_obligations_is_counted_once() -> None:
    """A wide table has a count in each column, and two rules can ask for different numbers in one column."""
    wide = pd.DataFrame({"site": ["a", "b", "c", "d"], "heart": [1, 2, 9, 30], "lung": [None, 12, 3, 40]})
    rules = [("heart", 5), ("lung", 5), ("heart", 10)]
    terms = [CodedReason("min_count", {"column": column, "least": least}) for column, least in rules]
    found = restrict_table(wide, permitted(["site"], *terms))
    assert found.table.to_pydict() == {"site": ["d"]}
    assert found.withheld == (WithheldData("min_count", "heart", 3, ["1", "2", "9"]),)
    assert restrict_table(wide, permitted(["site"], *terms[:2])).withheld == (
        WithheldData("min_count", "heart", 2, ["1", "2"]),
        WithheldData("min_count", "lung", 1, ["3"]),
    )


def test_small_groups_and_rows_with_null_group_are_dropped() -> None:
    frame = pd.DataFrame({"site": [1.0, 1.0, 2.0, None, float("nan")], "n": [1, 2, 3, 4, 5]})
    found = restrict_table(frame, permitted(["n"], at_least("site", 2)))
    assert found.table.to_pydict() == {"n": [1, 2]}
    assert found.withheld == (WithheldData("min_group_rows", "site", 3, ["2", "null"]),)
    table = pa.table({"site": [1.0, 1.0, float("nan"), float("nan")], "n": [1, 2, 3, 4]})
    assert rows_of(table, permitted(["n"], at_least("site", 2))) == {"n": [1, 2]}


SITES = st.lists(
    st.tuples(st.sampled_from(["a", "b", "c", None]), st.sampled_from(["x", "y", "z", None])), max_size=30
)


@pytest.mark.slow
@given(SITES, st.integers(1, 4), st.integers(1, 4))
def test_every_written_group_meets_minimum_size(
    pairs: list[tuple[str | None, str | None]], left: int, right: int
) -> None:
    frame = pd.DataFrame(
        {"site": [one for one, _ in pairs], "ward": [two for _, two in pairs], "n": range(len(pairs))}
    )
    output = permitted(["site", "ward", "n"], at_least("site", left), at_least("ward", right))
    found = restrict_table(frame, output)
    for column, rows in (("site", left), ("ward", right)):
        counts = found.table.to_pandas()[column].value_counts(dropna=False)
        assert (counts >= rows).all()
        assert found.table.column(column).null_count == 0
    # What is left and what was taken out make up the whole, and what is left is untouched.
    assert found.table.num_rows + found.rows_withheld == len(pairs)
    assert all(
        pairs[n] == (site, ward) for site, ward, n in zip(*found.table.to_pydict().values(), strict=True)
    )


@pytest.mark.slow
@given(SITES, st.integers(1, 4))
def test_group_filter_drops_no_more_rows_than_necessary(
    pairs: list[tuple[str | None, str | None]], rows: int
) -> None:
    frame = pd.DataFrame({"site": pd.Series([one for one, _ in pairs], dtype=object), "n": range(len(pairs))})
    kept = rows_of(frame, permitted(["n"], at_least("site", rows)))["n"]
    sites = [one for one, _ in pairs]
    assert kept == [n for n, site in enumerate(sites) if site is not None and sites.count(site) >= rows]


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
    output = permitted(["site", "note"], at_least("site", 2))
    for form in ("parquet", "csv"):
        data = serialize_table(restrict_table(frame, output).table, form)
        assert b"WITHHELD" not in data
        assert b"UNUSED" not in data
        back = parse_table(data, form, as_arrow=False)
        assert isinstance(back, pd.DataFrame)
        assert back["note"].tolist() == ["fine", "fine"]
    arrow = pa.table({"site": pa.array(["kept", "kept", "WITHHELD"]).dictionary_encode()})
    arrow = arrow.replace_schema_metadata({"note": "WITHHELD"})
    assert b"WITHHELD" not in serialize_table(
        restrict_table(arrow, permitted(["site"], at_least("site", 2))).table, "parquet"
    )


def test_ordered_categorical_survives_restriction() -> None:
    kinds = pd.Categorical(["low", "high", "low", None], categories=["low", "mid", "high"], ordered=True)
    back = restrict_table(pd.DataFrame({"k": kinds}), permitted(["k"])).table.to_pandas()["k"]
    assert list(back.cat.categories) == ["low", "high"]
    assert back.cat.ordered
    assert back.tolist()[:3] == ["low", "high", "low"]


def test_dictionary_inside_a_dictionary_cannot_be_restricted() -> None:
    lists = pa.array([["a"], ["b"]], pa.list_(pa.dictionary(pa.int32(), pa.string())))
    nested = pa.DictionaryArray.from_arrays([0], lists)
    with pytest.raises(UnwritableError, match="nested dictionary-encoded type"):
        restrict_table(pa.table({"n": nested}), permitted(["n"]))


FRAMES = st.lists(st.tuples(st.integers(), st.floats(allow_nan=False), st.text(max_size=5)), max_size=10)


@pytest.mark.slow
@given(FRAMES.filter(lambda rows: all(-(2**63) <= row[0] < 2**63 for row in rows)))
def test_serialization_is_deterministic_and_round_trips(rows: list[tuple[int, float, str]]) -> None:
    def frame() -> pd.DataFrame:
        return pd.DataFrame(
            {
                "i": pd.Series([r[0] for r in rows], dtype="int64"),
                "f": pd.Series([r[1] for r in rows], dtype=float),
            }
        ).assign(s=pd.Series([r[2] for r in rows], dtype=object))

    whole = restrict_table(frame(), FREE).table
    data = serialize_table(whole, "parquet")
    halves = pa.concat_tables([whole.slice(0, len(rows) // 2), whole.slice(len(rows) // 2)])
    assert serialize_table(halves.replace_schema_metadata({"a": "b"}), "parquet") == data
    assert serialize_table(restrict_table(frame(), FREE).table, "csv") == serialize_table(whole, "csv")
    back = parse_table(data, "parquet", as_arrow=False)
    assert isinstance(back, pd.DataFrame)
    # pandas 3 has a type of its own for text, pandas 2 has none.
    expected = frame().astype({"s": back["s"].dtype})
    pd.testing.assert_frame_equal(back, expected, check_dtype=bool(rows))


def test_index_becomes_column_only_if_named() -> None:
    frame = pd.DataFrame({"a": [1, 2]}, index=[7, 9])
    assert rows_of(frame, FREE) == {"a": [1, 2]}
    assert rows_of(frame.rename_axis("patient"), FREE) == {"patient": [7, 9], "a": [1, 2]}


@pytest.mark.parametrize(
    "frame",
    [
        pd.DataFrame([[1, 2]], columns=["a", "a"]),
        pd.DataFrame([[1, 2]], columns=[1, "1"]),
        pa.table([[1], [2]], names=["a", "a"]),
    ],
)
def test_duplicate_column_names_are_rejected(frame: object) -> None:
    for output in (FREE, permitted(["a"])):
        with pytest.raises(UnwritableError, match="both named"):
            restrict_table(frame, output)


def test_unserializable_column_is_ignored_if_withheld() -> None:
    frame = pd.DataFrame({"a": [1, 2], "odd": [object(), object()]})
    assert rows_of(frame, permitted(["a"])) == {"a": [1, 2]}
    with pytest.raises(UnwritableError, match="Cannot write column"):
        restrict_table(frame, FREE)


@pytest.mark.parametrize(
    ("form", "data"),
    [
        ("parquet", b""),
        ("parquet", b"PAR1"),
        ("parquet", b"a,b\n1,2\n"),
        ("csv", b""),
        ("csv", b"\xff\xfe\x00"),
    ],
)
def test_invalid_file_error_reports_expected_format(form: FileFormat, data: bytes) -> None:
    with pytest.raises(UnwritableError, match=f"(?i)not a valid {form} file"):
        parse_table(data, form, as_arrow=False)
