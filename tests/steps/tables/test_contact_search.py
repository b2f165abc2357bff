"""Tests scanning a column's values for email addresses, phone numbers, IBANs, and card numbers."""

import random
import string
import subprocess
import sys
from collections import Counter

import pyarrow as pa
import pytest
from stdnum import luhn

from comity.node.client.column_schemas import FINDINGS_MAX
from comity.steps.tables.contact_values import PiiScanner, find_contact_columns
from contact_cases import CARD, CLEAN, FINDINGS, IBAN, MAIL, PHONE


def count_findings(*batches, harmless=()):
    search = PiiScanner(harmless)
    for batch in batches:
        search.add(pa.array(batch) if isinstance(batch, list) else batch)
    return search.count_findings()


def generate_ids(count, length, alphabet=string.digits, start=""):
    rng = random.Random(length)
    return [start + "".join(rng.choices(alphabet, k=length)) for _ in range(count)]


def generate_card_numbers(count):
    return [number + luhn.calc_check_digit(number) for number in generate_ids(count, 13, start="51")]


@pytest.mark.parametrize("text", FINDINGS)
def test_detects_pii_value(text):
    uppercase_text = text.upper().replace(r"\U", r"\u").replace(r"\N", r"\n").replace(r"\F", r"\f")
    assert (
        count_findings([text])
        == count_findings([None, "a remark", text, uppercase_text])
        == {FINDINGS[text]: 1}
    )


@pytest.mark.parametrize("text", CLEAN)
def test_lookalike_value_is_not_flagged(text):
    assert count_findings([text]) == {}


def test_matches_do_not_span_rows():
    assert count_findings([*CLEAN, *FINDINGS]) == Counter(FINDINGS.values())


def test_iban_can_span_lines_but_not_rows():
    assert count_findings(["DE89 3704 0044\n0532 0130 00"]) == {IBAN: 1}
    assert count_findings(["DE89 3704 0044", "0532 0130 00"]) == {}
    assert count_findings(["DE89 3704 0044 0532\n", "0130 00 DE00370400440532013000"]) == {}


@pytest.mark.parametrize("text", ["Anna+49 30 12345678", "homePhone+493012345678"])
def test_detects_phone_number_directly_after_word(text):
    assert count_findings([text]) == {PHONE: 1}
    assert count_findings([text], harmless=["+493012345678"]) == {}


TEXTS = pa.array(["nothing", None, "to ada@mail.example"])


@pytest.mark.parametrize(
    "column",
    [
        *(TEXTS.cast(kind) for kind in (pa.large_string(), pa.string_view(), pa.binary(), pa.binary_view())),
        TEXTS.dictionary_encode(),
        pa.chunked_array([TEXTS[:1], TEXTS[1:]]),
        pa.array([None, TEXTS.to_pylist()]),
        pa.array([{"n": 4111111111111111, "to": ["ada@mail.example"]}]),
        pa.array([[("ada@mail.example", 1)]], pa.map_(pa.string(), pa.int8())),
        pa.array([b"\xff\x00bo@mail.example", b"ada@mail.example"]),
        pa.array([b"ada@mail.example"], pa.binary(16)),
        pa.RunEndEncodedArray.from_arrays([1, 2, 9], TEXTS),
        pa.UnionArray.from_sparse(pa.array([0, 0, 1], pa.int8()), [pa.array([1, 2, 3]), TEXTS]),
    ],
    ids=lambda column: str(column.type),
)
def test_text_is_searched_in_every_type(column):
    assert count_findings(column) == {MAIL: 1}


def test_numbers_and_unused_labels_are_not_searched():
    assert count_findings([4111111111111111], [None], [True], TEXTS.dictionary_encode()[:1], TEXTS[:0]) == {}


def test_harmless_list_exempts_only_listed_values():
    rows = ["Ask HELP@shop.example.", "+49 (0)30 123456-0", "de89370400440532013000", "4111-1111-1111-1111"]
    harmless = ["help@Shop.example", "+49301234560", "DE89 3704 0044 0532 0130 00", "4111 1111 1111 1111"]
    assert count_findings(rows) == {MAIL: 1, PHONE: 1, IBAN: 1, CARD: 1}
    assert count_findings(rows, harmless=harmless) == {}
    assert count_findings(["help@shop.example or self.help@shop.example"], harmless=harmless) == {MAIL: 1}


@pytest.mark.parametrize("count", [12, 100, 6_000])
def test_card_detection_depends_on_share_of_valid_numbers(count):
    orders = generate_ids(count, 15, start="4")
    assert count_findings(orders) == {}
    assert count_findings(orders, ["card 4111 1111 1111 1111"]) == {CARD: 1}
    assert count_findings(generate_card_numbers(count)) == {CARD: min(count, FINDINGS_MAX)}
    assert (
        count_findings(orders, generate_card_numbers(count))
        == count_findings(generate_card_numbers(count), orders)
        != {}
    )


def test_long_ids_are_not_flagged_and_do_not_hide_cards():
    others = [*generate_ids(300, 17, start="62"), *generate_ids(300, 12, start="4")]
    assert count_findings(others) == {}
    assert count_findings(others, ["4111111111111111"]) == {CARD: 1}


def test_harmless_values_match_regardless_of_formatting():
    assert count_findings(["+ 1 415 555 2671"], harmless=["+1 (415) 555\u20112671"]) == {}


def test_iban_digit_groups_are_not_flagged_as_card():
    assert count_findings(["DE00 4111 1111 1111 1111 00"]) == {}


def test_repeated_order_number_counts_once():
    assert count_findings(["4111111111111111"] * 500, generate_ids(30, 16)) == {}


def test_timestamps_and_eans_do_not_hide_cards():
    others = [
        *generate_ids(99, 14, start="17"),
        *generate_ids(99, 10, start="2024"),
        *generate_ids(99, 12, start="4"),
    ]
    assert count_findings(others, ["4111111111111111"]) == {CARD: 1}


def test_count_is_capped_and_other_kinds_are_still_detected():
    addresses = [f"p{n}@mail.example" for n in range(2 * FINDINGS_MAX)]
    assert count_findings(addresses, ["+49 171 5550000"]) == {MAIL: FINDINGS_MAX, PHONE: 1}


@pytest.mark.slow
def test_many_false_candidates_do_not_hide_real_match():
    false_matches = [f"p{n}@2x.png DE00{n:018} +999 {n:09}" for n in range(40_000)]
    real_contacts = "ada@mail.example DE89370400440532013000 +49 171 5550000"
    assert count_findings([*false_matches, real_contacts]) == {MAIL: 1, IBAN: 1, PHONE: 1}


@pytest.mark.parametrize(
    ("start", "length", "alphabet"),
    [
        ("ad1234567890", 12, "0123456789abcdef"),
        ("ro12abcd", 16, string.ascii_lowercase + "01234"),
        ("be", 14, "0123456789"),
    ],
)
def test_random_ids_are_not_flagged_as_ibans(start, length, alphabet):
    assert count_findings(generate_ids(500, length, alphabet, start)) == {}


def test_audit_mode_advice_scans_all_rows():
    remarks = [f"remark {n}" for n in range(5_000)]
    remarks[1] = "paid with 4111 1111 1111 1111"
    assert find_contact_columns(pa.table({"remark": remarks, "logo": ["logo@2x.png"] * 5_000})) == {
        "remark": CARD
    }


@pytest.mark.slow
def test_scanning_clean_text_imports_no_validation_libraries():
    program = (
        "import sys, pyarrow; from comity.steps.tables.contact_values import PiiScanner; s = PiiScanner();"
        "s.add(pyarrow.array(['a', 'a@b.example'])); s.count_findings();"
        "assert not {'stdnum', 'phonenumbers'} & {*sys.modules}"
    )
    subprocess.run([sys.executable, "-P", "-c", program], check=True)
