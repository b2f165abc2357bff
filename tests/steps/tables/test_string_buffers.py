"""Tests the shortcuts that inspect all of a column's bytes instead of each string."""

import pyarrow as pa
import pytest

from comity.steps.tables.pandas_types import concatenate_string_bytes, may_contain_any


@pytest.mark.parametrize("kind", [pa.string(), pa.large_string(), pa.string_view()])
def test_bytes_are_those_of_the_slice_in_every_chunk(kind):
    texts = pa.array(["a", "é", None, "", 'c"', "d"], kind)
    column = pa.chunked_array([texts[1:3], texts[:0], texts[3:5]])

    assert concatenate_string_bytes(column) == 'éc"'.encode()
    assert may_contain_any(column, b'x"')
    assert not may_contain_any(column, b"ad")
