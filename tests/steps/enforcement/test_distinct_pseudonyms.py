"""Tests that a pseudonym doesn't depend on whether its column has enough repeats to be deduplicated first."""

import pyarrow as pa
import pytest

from comity.node.client.permit_values import PermitValues
from comity.protocol.decision_inputs.value_obligations import PSEUDONYM, ColumnObligation
from comity.steps.enforcement import masking

NUMBERS = list(range(10, 60))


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
