"""Tests distinguishing copies of a classified input column from columns that only overlap with it."""

from __future__ import annotations

import uuid
from decimal import Decimal

import duckdb
import numpy as np
import pandas as pd
import polars as pl
import pyarrow as pa
import pytest
from hypothesis import given, seed
from hypothesis import strategies as st

from comity.steps.enforcement import copy_matching
from comity.steps.enforcement.copy_matching import LoadedColumns, find_copied_columns
from comity.steps.tables.column_values import (
    hash_strings,
    iter_computed_columns,
    iter_in_memory_columns,
    normalize_to_strings,
    tee_table,
)
from comity.steps.tables.contact_values import find_contact_columns
from comity.steps.tables.formats import UnwritableError
from duckdb_tables import EVERY_TYPE

N = 400
RANDOM = np.random.default_rng(1)
PEOPLE = pd.DataFrame(
    {
        "id": np.arange(1, N + 1),
        "email": [f"p{i}@mail.example" for i in range(N)],
        "name": ["Straße " + "".join(RANDOM.choice(list("abcdéfgh"), 7)) for _ in range(N)],
        "token": [uuid.UUID(bytes=RANDOM.bytes(16)) for _ in range(N)],
        "phone": 49_300_000_000 + np.arange(N) * 104_729,
        "mobile": [f"+49 171 {5550000 + i}" for i in range(N)],
        "zip": [f"{n:05}" for n in RANDOM.integers(1000, 99999, N)],
        "salary": RANDOM.integers(30, 90, N) * 1000,
        "balance": RANDOM.integers(0, 10**6, N) / 100,
        "born": pd.Timestamp("1940-01-01") + pd.to_timedelta(RANDOM.integers(0, 25_000, N), "D"),
        "joined": RANDOM.choice(pd.date_range("2020-01-01", periods=48, freq="MS"), N),
        "year": RANDOM.integers(1990, 2025, N),
        "age": RANDOM.integers(1, 90, N),
        "sex": RANDOM.choice(["F", "M"], N),
        "smoker": RANDOM.choice([True, False], N),
        "risk": RANDOM.choice(["high", "medium", "low", "unknown"], N),
        "diagnosis": RANDOM.choice(["diabetes", "hypertension", "asthma"], N),
    }
)
PEOPLE_SAMPLE = PEOPLE.sample(60, random_state=1)


def find_copies(output, classified_table=PEOPLE, *plain):
    loaded = LoadedColumns()
    for number, table in enumerate((*plain, classified_table)):
        loaded.add_table(
            str(number),
            iter_in_memory_columns(table, snapshot=True),
            lambda _, is_classed=table is classified_table: is_classed,
        )
    columns = list(loaded.columns.values())
    sources = [build_column for build_column in columns if build_column.asset == str(len(plain))]
    return {
        (match.source.name, match.extent)
        for match in find_copied_columns(iter_computed_columns(output), columns, lambda _: sources)
    }


def build_column(values):
    return pd.DataFrame({"x": values if isinstance(values, pd.Series) else list(values)})


COPIES = {
    **{
        f"{name}, filtered": (name, PEOPLE_SAMPLE[name])
        for name in ["email", "name", "token", "phone", "mobile", "zip", "balance", "born", "diagnosis"]
    },
    **{
        f"{name}, in order": (name, PEOPLE[name])
        for name in ["salary", "joined", "year", "age", "sex", "smoker", "risk"]
    },
    "ages, filtered in order": ("age", PEOPLE.age[PEOPLE.smoker]),
    "salaries, repeated in order": ("salary", PEOPLE.salary[50:].repeat(3)),
    "ages, sorted": ("age", PEOPLE.age.sort_values()),
    "one row": ("email", PEOPLE_SAMPLE.email[:1]),
    "capitals and blanks": ("name", " " + PEOPLE_SAMPLE.name.str.upper() + "\t"),
    "gaps": ("email", [*PEOPLE_SAMPLE.email, None, "", "n/a"]),
    "repeated by a join": ("email", PEOPLE_SAMPLE.email.repeat(9)),
    "categories": ("email", PEOPLE_SAMPLE.email.astype("category")),
    "bytes": ("email", PEOPLE_SAMPLE.email.str.encode("utf-8")),
    "UUIDs as text": ("token", PEOPLE_SAMPLE.token.map(str).str.upper()),
    "numbers as floats": ("phone", [*PEOPLE_SAMPLE.phone.astype(float), np.nan]),
    "numbers as text": ("phone", PEOPLE_SAMPLE.phone.astype(float).astype(str)),
    "decimals": ("balance", [Decimal(f"{value:.2f}") for value in PEOPLE_SAMPLE.balance]),
    "dates": ("born", PEOPLE_SAMPLE.born.dt.date),
    "dates with a zone": ("born", PEOPLE_SAMPLE.born.dt.tz_localize("Etc/GMT-1")),
    "dates as text": ("born", PEOPLE_SAMPLE.born.astype(str)),
    "lists": ("email", PEOPLE.groupby("sex").email.agg(list).tolist()),
    "fields": ("email", [{"to": address, "n": 0.5} for address in PEOPLE_SAMPLE.email]),
}


@pytest.mark.mostly_slow(8)
@pytest.mark.parametrize("case", COPIES)
def test_detects_copied_column(case):
    source, values = COPIES[case]
    assert {match for match in find_copies(build_column(values)) if match[1] != "doubtful"} == {
        (source, "all")
    }


OVERLAPS = {
    "counts": PEOPLE.groupby("age").size().tolist(),
    "many counts": RANDOM.integers(1, 300, 900),
    "a flag": PEOPLE.age > 50,
    "a code": RANDOM.choice(["F", "M"], N),
    "years": range(1990, 2025),
    "other ages": RANDOM.permutation(PEOPLE.age)[1:],
    "a level": RANDOM.choice(["high", "medium", "low"], N),
    "a constant": ["unknown"] * 9,
    "round amounts": RANDOM.integers(30, 90, N) * 1000,
    "months": pd.date_range("2020-01-01", periods=48, freq="MS"),
    "days": pd.date_range("1980-01-01", periods=5000),
    "largest values": PEOPLE.groupby("risk").balance.max().tolist(),
    "other addresses": [f"q{i}@mail.example" for i in range(N)],
    "a namesake": [PEOPLE.name[0], *(f"Doctor {letter}" for letter in "abcdefghijk")],
    "nothing": [],
    "no values": [None, None],
}


@pytest.mark.mostly_slow(8)
@pytest.mark.parametrize("case", OVERLAPS)
def test_overlap_is_not_treated_as_copy(case):
    assert {extent for _, extent in find_copies(build_column(OVERLAPS[case]))} <= {"doubtful"}


def test_distinguishes_copied_surnames_from_similar_labels():
    surnames = build_column([*PEOPLE.name, "Gold", "Silver", "Hunter", "Farmer"])
    assert not find_copies(build_column(["gold", "silver", "bronze"]), surnames)
    assert not find_copies(build_column(["hunter", "farmer", "trader"] * N), surnames)
    assert find_copies(build_column(["hunter", "farmer"] * N), surnames) == {("x", "doubtful")}
    assert find_copies(build_column(["Hunter", "Farmer"] * 9), surnames) == {("x", "all")}


@pytest.mark.parametrize("prefix", ["+", "0"])
def test_detects_phone_numbers_parsed_as_integers(prefix):
    assert find_copies(
        build_column(PEOPLE_SAMPLE.phone), build_column(prefix + PEOPLE.phone.astype(str))
    ) == {("x", "all")}


def test_row_numbers_are_possible_id_match_but_counts_are_not():
    assert find_copies(build_column(range(1, N + 1))) == {("id", "doubtful")}
    assert not find_copies(build_column(OVERLAPS["counts"]))


@pytest.mark.mostly_slow(4)
@pytest.mark.parametrize("name", ["email", "age", "id", "phone", "born", "balance"])
@pytest.mark.parametrize("hash_limit", [0, N])
def test_values_also_in_unclassified_column_are_not_a_copy(name, hash_limit, monkeypatch):
    monkeypatch.setattr(copy_matching, "RETAINED_HASHES_MAX", hash_limit)
    expected_warnings = {("email", "doubtful")} if name == "email" else set()
    assert find_copies(build_column(PEOPLE[name]), PEOPLE, build_column(PEOPLE[name])) == expected_warnings


def test_unclassified_column_exempts_only_values_it_contains():
    assert find_copies(build_column(PEOPLE.email), PEOPLE, build_column(PEOPLE.email[5:])) == {
        ("email", "all")
    }
    staff = build_column([*OVERLAPS["other addresses"], PEOPLE.email[0]])
    assert not find_copies(staff, PEOPLE, staff)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("source", "remark"),
    [("email", "P7@mail.example"), ("email", "Write to <p7@mail.example>."), ("mobile", PEOPLE.mobile[3])],
)
def test_detects_single_contact_in_free_text_from_any_source(source, remark):
    remarks = build_column([remark, *(f"remark {n}" for n in range(N))])
    assert find_copies(remarks) == find_copies(remarks, PEOPLE, remarks) == {(source, "some")}


def test_detects_multiple_sources_and_partial_copies():
    assert find_copies(build_column([*PEOPLE_SAMPLE.email, *PEOPLE_SAMPLE.mobile])) == {
        ("email", "all"),
        ("mobile", "all"),
    }
    assert find_copies(build_column([*PEOPLE_SAMPLE.name, *(f"Company {n}" for n in range(60))])) == {
        ("name", "some")
    }


KINDS = {
    "Arrow": pa.table,
    "polars": pl.from_pandas,
    "index": lambda frame: frame.set_index("email"),
    "rows": lambda frame: frame.to_dict("records"),
    "lists": lambda frame: frame.to_dict("list"),
    "partitions": lambda frame: {"a": frame[:9], "b": frame[9:]},
}
LAZY = {
    "query": lambda frame: pl.from_pandas(frame).lazy(),
    "relation": lambda frame: duckdb.connect().from_df(frame),
}


@pytest.mark.mostly_slow(2)
@pytest.mark.parametrize("kind", KINDS | LAZY)
def test_compares_every_table_type_but_skips_lazy_inputs(kind):
    table = (KINDS | LAZY)[kind](PEOPLE_SAMPLE[["email"]].reset_index(drop=True))
    assert find_copies(table) == {("email", "all")}
    assert find_copies(build_column(PEOPLE_SAMPLE.email), table) == (
        {("email", "all")} if kind in KINDS else set()
    )


def test_comparison_handles_unusual_column_types():
    unusual_frame = pd.DataFrame(
        {
            "sparse": pd.arrays.SparseArray([0, 1]),
            "complex": [1j, 2j],
            "mixed": [object(), {1, 2}],
            "broken": pd.Series(["\ud800", "a"], dtype=object),
            "huge": [2**70, 1],
            "half": np.array([0.5, np.nan], "float16"),
            "endless": [np.inf, 1e300],
            "range": pd.cut([1, 5], 2),
            "period": pd.period_range("2024-01", periods=2, freq="M"),
            "zoned": pd.date_range("2024-01-01", periods=2, tz="Europe/Oslo"),
            "duration": pd.to_timedelta([1, 2], "D"),
            "bytes": [b"\xff", b""],
            "blank": ["", " "],
            "digits": ["²", "9" * 5000],
        }
    )
    polars_frame = pl.DataFrame(
        {"kind": pl.Series(["a", None], dtype=pl.Categorical), "list": [["a"], []], "no": None}
    )
    for table in (
        unusual_frame,
        unusual_frame[:0],
        pd.concat([unusual_frame, unusual_frame], axis=1),
        EVERY_TYPE,
        EVERY_TYPE[:0],
        polars_frame,
        pa.table(polars_frame),
    ):
        assert not find_copies(table, PEOPLE[["email"]])
        assert find_copies(build_column(PEOPLE_SAMPLE.email), PEOPLE, table) == {("email", "all")}
        assert len(find_copies(table, table)) <= len(table.columns)


def test_single_use_relation_is_not_silently_consumed():
    table, second_reader = tee_table(duckdb.connect().from_arrow(pa.table({"n": [1]}).to_reader()))
    assert (len(table), second_reader.fetchall()) == (1, [(1,)])
    with pytest.raises(UnwritableError, match="only once"):
        find_copies(duckdb.connect().from_arrow(pa.table({"n": [1]}).to_reader()))


@pytest.mark.parametrize("cells_max", [0, 10**6])
def test_mutating_input_hides_no_copy_and_earlier_inputs_are_compacted(cells_max, monkeypatch):
    monkeypatch.setattr(copy_matching, "RETAINED_CELLS_MAX", cells_max)
    frame = PEOPLE[["email", "name", "mobile"]].assign(twin=PEOPLE.mobile)
    loaded = LoadedColumns()
    loaded.add_table("people", iter_in_memory_columns(frame, snapshot=True), {"email", "mobile"}.__contains__)
    frame.loc[:, "name"] = frame.email
    frame.loc[:, "email"] = ""
    loaded.add_table("next", (), bool)
    email, name, mobile, _ = columns = list(loaded.columns.values())
    assert bool(name.unhashed) == bool(cells_max)
    copies = find_copied_columns(
        iter_computed_columns(frame[["name", "twin"]]), columns, lambda _: [email, mobile]
    )
    assert [(match.column, match.source) for match in copies if match.extent == "all"] == [("name", email)]


@pytest.mark.slow
@seed(1)
@given(st.lists(st.text("ab@\0 ß.0-", max_size=150) | st.text(max_size=9) | st.none()))
def test_hashes_match_only_for_equal_normalized_strings(values):
    texts = normalize_to_strings(pa.chunked_array([values], pa.string()))
    hashes = hash_strings(texts).tolist()
    assert hashes == [hash_strings([text])[0] for text in texts.to_pylist()]
    assert len(set(hashes)) == len(set(texts.to_pylist()))
    table = build_column(values)
    assert len(find_copies(table, table)) <= 2


def test_detects_contact_columns_by_value_format():
    more = {
        "account": "DE89 3704 0044 0532 0130 00",
        "wrong_account": "DE88 3704 0044 0532 0130 00",
        "landline": "030 1234567",
        "american": "(212) 555-0187",
        "day": "01-02-2024",
        "change": "+1234.56789",
        "handle": "@ada",
    }
    assert find_contact_columns(PEOPLE.assign(**more).astype(str)) == {
        "email": "e-mail addresses",
        "account": "IBANs",
        **dict.fromkeys(["mobile", "landline", "american"], "telephone numbers"),
    }


def test_uniform_values_in_different_order_are_only_possible_match():
    ages, others = ([20 + row * step % 60 for row in range(rows)] for step, rows in ((7, 240), (11, 240)))
    assert find_copies(build_column(others), pd.DataFrame({"age": ages})) == {("age", "doubtful")}


@pytest.mark.slow
def test_emails_as_column_names_are_refused_without_leaking_them():
    wide_frames = (
        PEOPLE_SAMPLE.pivot_table(columns="email", index="sex", values=values)
        for values in ("age", ["age", "year"])
    )
    for table in (*wide_frames, pd.get_dummies(PEOPLE_SAMPLE[["email"]])):
        with pytest.raises(UnwritableError, match="column names are values from `email`") as refusal:
            find_copies(table)
        assert "@" not in str(refusal.value)
    assert not find_copies(pd.get_dummies(PEOPLE_SAMPLE.diagnosis))


def test_detects_copied_dates_mixed_with_dense_numbers():
    mixed_frame = build_column([*map(str, PEOPLE.id), *PEOPLE.born.dt.strftime("%Y-%m-%d")])
    assert find_copies(mixed_frame.sample(200, random_state=1), mixed_frame) == {("x", "all")}
