"""Tests that a list filter refuses IDs that are listed only in another format, and that it finds every hash."""

from __future__ import annotations

import io
from dataclasses import replace

import duckdb
import pyarrow as pa
import pytest

from comity.libraries.data_subjects.index_entries import split_entries
from comity.libraries.data_subjects.subject_index import (
    LIST_HASH_BYTES,
    SubjectSet,
    build_subject_index,
    hash_subject,
    parse_index_header,
)
from comity.node.client import CodedReason
from comity.node.client.permit_values import FilterListValues, PermitValues
from comity.steps.dbt.restricting import restrict_model_query
from comity.steps.enforcement import masking
from comity.steps.enforcement.checking import require_within_permit, wrap_arrow_table
from comity.steps.enforcement.id_mismatches import mark_as_agent_result
from comity.steps.enforcement.restriction import restrict_table
from comity.steps.enforcement.written_csv import restrict_csv
from comity.steps.tables import batches, csv_reader
from comity.steps.tables.arrow import parse_written_table
from comity.steps.tables.formats import UnwritableError
from dbt_adapter import FakeDbtAdapter
from engine_contract import parametrize_all_engines, publish_test_query
from permits import build_permitted_output
from warehouses import create_warehouse

FILTERS = pytest.mark.parametrize("code", ["without_listed", "only_listed"])
MISMATCH = "at least 1 of the column's IDs only with a different number of leading zeros"


def build_permit(listed, code="without_listed", **changes):
    index = build_subject_index(SubjectSet("id", listed), "00", b"k")
    header = parse_index_header(index)
    hashes, spellings = split_entries(index)
    them = FilterListValues(
        b"k",
        hashes,
        spellings=spellings,
        padded_widths=list(header.padded_widths),
        kinds=list(header.kinds),
        formats=list(header.formats),
        has_non_ascii=header.non_ascii,
    )
    values = PermitValues(lists={"them": replace(them, **changes)})
    return build_permitted_output(
        "north/t", [], [CodedReason(code, {"column": "id", "list": "them"})], values
    )


def list_kept_ids(ids, permitted):
    return restrict_table(pa.table({"id": ids}), permitted).table["id"].to_pylist()


@FILTERS
@pytest.mark.parametrize(
    ("listed", "ids"),
    [
        (["4711"], ["004711", "004712", None]),
        (["004711"], [4711, 4712, None]),
        (["004711"], [4711.0, None]),
        (["004711"], ["4711.0", "", "a"]),
        (["01", "004711"], ["04711", "01"]),
        (["04711"], ["004711"]),
        (["0"], ["000"]),
        (["000"], [0]),
        # A union of a string column and an integer column has both forms of one person's ID.
        (["004711"], ["004711", "4711"]),
        (["4711"], ["004711", "4711"]),
    ],
)
def test_id_listed_with_other_leading_zeros_is_refused(code, listed, ids):
    with pytest.raises(UnwritableError, match=MISMATCH) as caught:
        list_kept_ids(ids, build_permit(listed, code))

    assert caught.value.cause.code == "obligation_column_invalid"
    assert "4711" not in repr(caught.value.cause)
    # Adding the other form to a consent list could send someone who didn't consent.
    assert ("list both forms" in str(caught.value.cause)) == (code == "without_listed")


@pytest.mark.parametrize(
    ("listed", "others"),
    [
        (["0020", "7"], ["0021", "21", "200", "0", "00", "0021a", "-20", "70"]),
        (["020", "20"], ["030", "30"]),
        (["a020"], ["b20", "20"]),
        ([], ["020", "20"]),
    ],
)
def test_unambiguous_ids_are_filtered(listed, others):
    ids = [*listed, *others, None, ""]
    assert list_kept_ids(ids, build_permit(listed)) == others
    assert list_kept_ids(ids, build_permit(listed, "only_listed")) == listed


def test_list_in_any_order_is_searched_completely():
    ids = [str(number) for number in range(2_000)]
    # Some of these hashes end with a zero byte, which NumPy treats as padding.
    ids.sort(key=lambda text: hash_subject(b"k", text))
    for listed in (ids[1:-1], ids[-2:0:-1]):
        hashes = b"".join(hash_subject(b"k", text)[:LIST_HASH_BYTES] for text in listed)
        assert list_kept_ids(ids, build_permit(listed, hashes=hashes)) == [ids[0], ids[-1]]


@pytest.mark.parametrize(
    ("listed", "ids"), [(["7"], [7, 8]), (["7"], ["7", "a0"]), (["007"], ["007", "100"])]
)
def test_ids_without_another_possible_form_are_hashed_once(monkeypatch, listed, ids):
    hashed = []
    compute_hmacs = masking._compute_hmacs
    monkeypatch.setattr(
        masking, "_compute_hmacs", lambda texts, *more: hashed.extend(texts) or compute_hmacs(texts, *more)
    )
    list_kept_ids(ids, build_permit(listed))
    assert hashed.count(str(ids[1]).encode()) == 1
    assert len(hashed) == len(ids) + (listed == ["007"])


def test_stream_stops_before_the_batch_that_has_the_id(monkeypatch):
    monkeypatch.setattr(batches, "LARGE_TABLE_BYTES", 1)
    monkeypatch.setattr(csv_reader, "BLOCK_CHARS", 60)
    reader = csv_reader.open_csv_reader(io.BytesIO(b"id\n" + b"001\n" * 200 + b"020\n"))
    result = restrict_table(reader, build_permit(["20"])).table
    sent = []
    with pytest.raises(UnwritableError, match=MISMATCH):
        sent.extend(value for batch in result.tables for value in batch["id"].to_pylist())
    assert set(sent) == {"001"}


def test_written_file_and_existing_table_are_refused():
    data = b"id\n020\n021\n"
    cells = parse_written_table(data, "csv")
    with pytest.raises(UnwritableError, match=MISMATCH):
        restrict_csv(data, cells, build_permit(["20"]))
    with pytest.raises(UnwritableError, match=MISMATCH):
        require_within_permit(wrap_arrow_table(cells, "older"), build_permit(["20"]))


@FILTERS
def test_dbt_model_is_refused(code):
    with duckdb.connect(config={"threads": 1}) as database:
        model = FakeDbtAdapter("duckdb", database).create_model("select 20 as id")
        with pytest.raises(UnwritableError, match=MISMATCH):
            restrict_model_query(model, build_permit(["020"], code))


@pytest.fixture
def warehouse(request):
    return create_warehouse(request.param)


@pytest.mark.slow
@parametrize_all_engines
def test_engine_refuses_the_query(warehouse):
    with pytest.raises(UnwritableError, match=MISMATCH):
        publish_test_query(warehouse, "t", "select 20 as id", build_permit(["020"]))


@pytest.mark.parametrize(("code", "kept"), [("without_listed", ["30"]), ("only_listed", ["020"])])
def test_agent_result_loses_the_rows_instead(code, kept):
    assert list_kept_ids(["020", "20", "30"], mark_as_agent_result(build_permit(["020"], code))) == kept


@pytest.mark.parametrize("ids", [["M-1004", "M-1005"], ["c001004", None], ["1004-A", "1005-A"]])
def test_id_listed_without_its_prefix_is_refused(ids):
    permitted = build_permit(["1004"])
    with pytest.raises(UnwritableError) as caught:
        list_kept_ids(ids, permitted)
    assert caught.value.cause.code == "obligation_column_invalid"
    assert list_kept_ids(["M-1004", "M-1005"], mark_as_agent_result(permitted)) == ["M-1005"]


def test_minus_sign_is_not_a_prefix():
    assert list_kept_ids(["-1"], build_permit(["1"])) == ["-1"]


def test_prefix_that_marks_another_kind_of_id_is_accepted():
    assert list_kept_ids(["17", "18", "G-17"], build_permit(["17"])) == ["18", "G-17"]
    assert list_kept_ids(["G-17", "G-18"], build_permit(["g-17", "17"])) == ["G-18"]


@pytest.mark.parametrize(
    ("ids", "listed"),
    [
        ([*map(str, range(1000, 1020)), "GUEST"], "C1004"),
        ([*(f"C{number}" for number in range(1000, 1020)), "7"], "1004"),
    ],
)
def test_one_stray_id_does_not_hide_a_different_format(ids, listed):
    with pytest.raises(UnwritableError) as caught:
        list_kept_ids(ids, build_permit([listed]))
    assert caught.value.cause.code == "obligation_column_invalid"


NUMBERS = [str(number) for number in range(1000, 1020)]
CODES = [f"C-{number}" for number in NUMBERS]
ADDRESSES = [f"person{number}@example.org" for number in NUMBERS]
UUIDS = [f"00000000-0000-4000-8000-00000000{number}" for number in NUMBERS]


@pytest.mark.parametrize(
    ("listed", "ids", "kept"),
    [
        (["1001"], ["999", "1.001"], ["999"]),
        (["M\u201300105"], ["M-00105", "M-00106"], ["M-00106"]),
        (["M-105"], ["M-00105", "M-00106"], ["M-00106"]),
        (["M-00105"], ["M-105", "M-106"], ["M-106"]),
        (["\u201c1105\u201d"], [1105, 1106], [1106]),
        (["1105"], ["\u201c1105\u201d", "1106"], ["1106"]),
        (["C1007"], ["C-1007", "C-1008"], ["C-1008"]),
        (["C-1007"], ["c1007", "c1008"], ["c1008"]),
        (["C 1007", "C-1009"], ["C-1007", "C-1008"], ["C-1008"]),
        (["(555) 010-1234"], ["555-010-1234", "555-010-9999"], ["555-010-9999"]),
        (["123-45-6789", "5"], [123456789, 7], [7]),
        (["1003", "C1007"], [1003, 1007, 1008], [1008]),
        (["1003", "#01007"], ["1007", "1008"], ["1008"]),
        (["1003", "1007a"], ["1007", "1008"], ["1008"]),
    ],
)
def test_id_listed_with_other_punctuation_or_an_affix_is_never_kept(listed, ids, kept):
    permitted = build_permit(listed)
    with pytest.raises(UnwritableError) as caught:
        list_kept_ids(ids, permitted)
    assert caught.value.cause.code == "obligation_column_invalid"
    assert "1007" not in repr(caught.value.cause)
    assert list_kept_ids(ids, mark_as_agent_result(permitted)) == kept


@pytest.mark.parametrize(
    ("listed", "ids"),
    [
        (["1000"], ["999", "1.000", "1.001"]),
        (["1004"], ADDRESSES),
        (["+491512341005"], [*(f"+49151234{number}" for number in NUMBERS[6:]), "01512341005"]),
        (["+491512341005"], [*(f"+49151234{number}" for number in NUMBERS[6:]), "+49 (0)151 2341005"]),
        (["415-555-1005"], [*(f"415-555-{number}" for number in NUMBERS[6:]), "+1 415-555-1005"]),
        (["1005"], [*NUMBERS[6:], "C-1005"]),
        (["j\u00f6rg@example.org"], [*ADDRESSES, "j\ufffdrg@example.org"]),
        (["j\u00f6rg@example.org"], [*ADDRESSES, "j\u00c3\u00b6rg@example.org"]),
        (["\u0142ukasz@example.org"], [*ADDRESSES, "?ukasz@example.org"]),
        (["ann", "maeller (by phone)"], ["ann", "maeller", "bob7"]),
        (["maeller mailler"], ["maeller", "mailler"]),
        (["+14155550101", "(415) 555-0105"], ["+14155550105", "+14155550106"]),
        (["+14155550101", "4155550105"], ["+14155550105", "+14155550106"]),
        (["1004", "2026-02-01"], NUMBERS),
        (["1004", "1011-1013"], NUMBERS),
        (["C-1004", "C-1011-1013"], CODES),
        ([ADDRESSES[0], "j\u00c3\u00b6rg@example.org"], ADDRESSES),
        ([ADDRESSES[0], "SMTP:person1001@example.org"], ADDRESSES),
        ([ADDRESSES[0], "person1001 @example.org"], ADDRESSES),
        ([ADDRESSES[0], "1004"], ADDRESSES),
        ([ADDRESSES[0], "ann at example.org"], ADDRESSES),
        (["1004", ADDRESSES[0]], NUMBERS),
        (["1004", "Ann Lee"], NUMBERS),
        (["C-1004", "Ann Lee"], CODES),
        ([ADDRESSES[0]], CODES),
        (["1004"], UUIDS),
        (["1004"], ["ann", "bob"]),
        (["1004"], [f"{code}-EU" for code in CODES]),
        ([UUIDS[0]], NUMBERS),
        ([UUIDS[0], UUIDS[1][:-1]], UUIDS),
    ],
)
def test_list_with_ids_that_the_column_cannot_have_is_refused(listed, ids):
    with pytest.raises(UnwritableError) as caught:
        list_kept_ids(ids, build_permit(listed))
    assert caught.value.cause.code == "obligation_column_invalid"


@pytest.mark.parametrize(
    ("listed", "others"),
    [
        (["1-23"], ["12-3", "1-24"]),
        (["01-234", "12-345"], ["12-034", "10-234"]),
        (["M-09999"], [f"M-{number}" for number in range(10_000, 10_020)]),
        (["j\u00f6rg+news@example.org"], ADDRESSES),
        (["ann@example.org"], [*ADDRESSES, "j\ufffdrg@example.org"]),
        (["Madonna", "Ann Lee"], ["Bo Baker", "Cy Cole"]),
        (["EU-100"], ["US-100", "EU-101"]),
        (["alice", "bob7"], ["carol1", "dave22"]),
        (["7", "G-2001"], NUMBERS),
        (["7", "guest@example.org"], [*NUMBERS, "other@example.org"]),
        ([UUIDS[0].replace("-", "")], UUIDS[1:]),
    ],
)
def test_list_and_column_that_agree_on_mixed_formats_are_filtered(listed, others):
    assert list_kept_ids([*listed, *others], build_permit(listed)) == others
    assert list_kept_ids(others, build_permit(listed)) == others


@pytest.mark.parametrize(
    ("listed", "written"),
    [("o\u2019brien@example.org", "o'brien@example.org"), ("ann@example.org", "ann@ example.org")],
)
def test_retyped_address_is_removed(listed, written):
    assert list_kept_ids([written, *ADDRESSES], build_permit([listed])) == ADDRESSES


@pytest.mark.parametrize("entry", ["j\ufffdrg@example.org", "?ukasz@example.org", "ann%2Bshop@example.org"])
def test_list_with_a_garbled_address_is_marked(entry):
    headers = [
        parse_index_header(build_subject_index(SubjectSet("id", ids), "00", b"k"))
        for ids in (ADDRESSES, [*ADDRESSES, entry])
    ]
    assert [header.notes for header in headers] == [False, True]


def test_cell_with_a_listed_code_next_to_a_note_is_removed():
    assert list_kept_ids(["C-1005 (old)", "C-1004; C-1005", "C-1006"], build_permit(["C-1005"])) == ["C-1006"]


def test_list_for_several_columns_may_have_a_kind_of_id_for_each():
    permitted = build_permit([ADDRESSES[0], NUMBERS[0]], filters_several_columns=True)
    assert list_kept_ids(ADDRESSES, permitted) == ADDRESSES[1:]
    assert list_kept_ids(NUMBERS, permitted) == NUMBERS[1:]
