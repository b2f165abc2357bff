"""Tests that pseudonyms are HMACs whether or not their column is deduplicated first, and that they are recognized."""

import hmac

import pyarrow as pa
import pytest

from comity.node.client.permit_values import PermitValues
from comity.protocol.decision_inputs.value_obligations import PSEUDONYM, ColumnObligation
from comity.steps.enforcement import masking

NUMBERS = list(range(10, 60))
VALID = "p_" + "09af" * 8


@pytest.mark.parametrize("ids", [[None, *NUMBERS], [None, "", " 7 ", "8.0", "é", *map(str, NUMBERS)]])
def test_distinct_and_repeated_ids_get_the_same_pseudonyms(monkeypatch, ids):
    monkeypatch.setattr(masking, "_HASH_BATCH", 20)
    monkeypatch.setattr(masking, "_REPEAT_SAMPLE", 20)
    obligation = ColumnObligation(PSEUDONYM, "id", "key", "purpose")
    values = PermitValues(keys={"purpose": bytes(32)})
    distinct = pa.chunked_array([ids[:9], ids[9:]])
    repeated = pa.chunked_array([ids, ids[-1:] * 100])
    assert masking._has_few_repeats(distinct)
    assert not masking._has_few_repeats(repeated)

    direct = masking._apply_replacement(distinct, obligation, values)

    assert direct.equals(masking._apply_replacement(repeated, obligation, values)[: len(ids)])
    assert direct[0].as_py() is None


@pytest.mark.parametrize("texts", [[], [b"7"], [b"a", None, b"", "é".encode(), b"x" * 200]])
def test_pseudonym_is_the_standard_hmac(texts):
    key = bytes(range(32))
    expected = ["p_" + hmac.digest(key, text, "sha256")[:16].hex() if text else None for text in texts]

    assert masking._compute_pseudonyms(texts, key).to_pylist() == expected


@pytest.mark.parametrize(
    ("texts", "is_satisfied"),
    [
        ([], True),
        ([VALID, "", None], True),
        ([VALID.upper()], False),
        ([VALID[:-1] + "g"], False),
        ([VALID[:-2] + "é"], False),
        ([VALID + "\n"], False),
        ([VALID * 2], False),
        ([VALID[:-1], "f" + VALID], False),
        ([VALID[2:] + "p_"], False),
        (["p0_" + VALID[3:]], False),
        (["0" * len(VALID)], False),
    ],
)
def test_one_other_value_among_pseudonyms_is_detected(texts, is_satisfied):
    obligation = ColumnObligation(PSEUDONYM, "id", "key", "purpose")
    column = pa.chunked_array([pa.array([VALID]), pa.array(["outside the slice", *texts])[1:]])

    assert masking.satisfies_obligation(column, obligation, PermitValues()) is is_satisfied
