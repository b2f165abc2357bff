"""Tests that previously generated reports (test vectors) keep their verification results."""

import json
import sys
from unicodedata import category

import pytest

from comity.node.audit.unicode_escapes import escape_invisible_characters, escape_new_unicode_characters
from comity.node.messages.escaping import escape_invisible, is_visible
from report_vectors import VECTORS_BY_FORMAT, verify_vector


@pytest.mark.parametrize(
    ("folder", "vector"),
    [
        pytest.param(folder, vector, id=f"{folder.name}: {vector['about']}")
        for folder in VECTORS_BY_FORMAT.values()
        for vector in json.loads((folder / "expected.json").read_text())
    ],
)
def test_vector_produces_expected_result(folder, vector):
    assert verify_vector(folder, vector) == vector["result"]


@pytest.mark.slow
def test_escaping_is_independent_of_unicode_version():
    newer = "\U0001fae8"
    assert (
        escape_new_unicode_characters(f"ä{newer}")
        == escape_new_unicode_characters(escape_invisible(f"ä{newer}"))
        == "ä\\U0001fae8"
    )
    assert escape_invisible_characters(f"ä{newer}") == f"ä{newer}"
    invisible_characters = (
        character
        for character in map(chr, range(sys.maxunicode + 1))
        if category(character) != "Cn" and not is_visible(character)
    )
    assert escape_invisible_characters("".join(invisible_characters)).isascii()
