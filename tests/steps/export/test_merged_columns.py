"""Tests that a CSV source without a detected separator can't hide a column that the permit replaces."""

from pathlib import Path

import pytest

pytestmark = pytest.mark.slow


def test_single_column_that_contains_a_replaced_column_needs_a_separator(shop):
    shop.start(vendor='outgoing\nkeep = ["plan user_id"]\npseudonymize = ["user_id"]')
    Path("customers.csv").write_text("plan user_id\nteam ana\nfree bo\nteam cy\n")

    assert shop.list_refusal_codes() == ["not_a_table"]
    assert shop.list_refusal_codes("--separator", ",", "--allow-missing-columns") == ["export_not_sendable"]
    assert shop.export("--separator", " ", "--allow-missing-columns")["outcome"] == "delivered"
