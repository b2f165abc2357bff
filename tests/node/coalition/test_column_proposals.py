"""Tests the decision that a policy review proposes for each column of an export."""

import pandas as pd
import pytest

from comity.node.client.column_schemas import ColumnShape
from comity.node.coalition.column_proposals import ColumnProposal, propose_column_decisions
from comity.steps.tables.column_shapes import compute_column_shapes


def propose_decision(name, kind="text", rows=1_000, distinct=20, **more):
    return propose_column_decisions(
        "shop/orders_export", [ColumnShape(name, kind, rows, distinct, **more)], ()
    )[name].decision


@pytest.mark.parametrize(
    ("shape", "expected"),
    [
        ({}, "keep"),
        ({"distinct": 30}, "keep"),
        ({"distinct": 31}, "undecided"),
        ({"rows": 300, "distinct": 120}, "undecided"),
        ({"kind": "whole", "digits": 8, "rows": 300, "distinct": 120}, "undecided"),
        ({"distinct": 201}, "withhold"),
        ({"rows": 50, "distinct": 25}, "keep"),
        ({"rows": 50, "distinct": 26}, "withhold"),
        ({"rows": 49, "distinct": 2}, "undecided"),
        ({"rows": 3, "distinct": 1, "contact": "IBANs"}, "withhold"),
        ({"kind": "nested"}, "withhold"),
        ({"kind": "other"}, "undecided"),
        ({"kind": "whole", "digits": 6, "distinct": 1_000}, "keep"),
        ({"kind": "whole", "digits": 3, "distinct": 1_000}, "withhold"),
        ({"kind": "whole", "digits": 3, "distinct": 600}, "keep"),
        ({"kind": "whole", "digits": 7, "rows": 9, "distinct": 9}, "withhold"),
        ({"kind": "whole", "digits": 11, "distinct": 300}, "withhold"),
        ({"kind": "whole", "digits": 10}, "withhold"),
        ({"kind": "whole", "digits": 8}, "keep"),
        ({"kind": "fraction", "distinct": 1_000}, "keep"),
        ({"kind": "time", "distinct": 1_000, "years": 6}, "keep"),
        ({"kind": "time", "years": 45}, "withhold"),
        ({"kind": "boolean", "rows": 0, "distinct": 0}, "keep"),
    ],
)
def test_values_determine_proposal_if_name_is_uninformative(shape, expected):
    assert propose_decision("x", **shape) == expected


@pytest.mark.parametrize(
    "name", ["first_name", "Name", "buyer", "shipName", "created_by", "Vorname", "zip", "notes"]
)
def test_personal_column_name_withholds_low_cardinality_text(name):
    assert propose_decision(name) == "withhold"


@pytest.mark.parametrize(
    "name",
    [
        "ward",
        "org_name",
        "OrganizationName",
        "product_name",
        "CountryName",
        "customer_segment",
        "email_status",
    ],
)
def test_categorical_columns_are_kept(name):
    assert propose_decision(name) == "keep"


def test_many_repeated_values_are_kept_if_the_name_is_a_category():
    assert propose_decision("country", distinct=200) == "keep"


def test_id_and_birth_date_names_withhold_integer_and_time_columns():
    assert (
        propose_decision("customer_id", "whole", digits=3)
        == propose_decision("ID", "whole", digits=3)
        == "withhold"
    )
    assert propose_decision("born_on", "time") == "withhold"
    assert propose_decision("customer", "fraction") == propose_decision("born", "boolean") == "keep"


def test_column_classified_as_personal_is_withheld():
    assert propose_column_decisions("a/b", [ColumnShape("Smoker", "boolean", 9, 2)], ["smoker"]) == {
        "Smoker": ColumnProposal("withhold", "it is classified as personal")
    }


@pytest.mark.parametrize(
    ("name", "labels", "expected"),
    [
        ("x", ["Ada Byron", "Ludwig van Beethoven", "O'Neil, Jean-Luc", "unknown"], "withhold"),
        ("city", ["New York", "Los Angeles", "San Diego"], "keep"),
        ("x", ["Credit Card", "Bank Transfer"], "keep"),
        ("x", ["Furniture", "Office Supplies", "Technology"], "keep"),
        ("x", ["pickup", "12 Mill Road, Leeds"], "withhold"),
        ("x", ["Gartenstraße 7", "Am Hang 3, 80331 München"], "withhold"),
        ("x", ["ok", "late", "call her: 040 5544 0120"], "withhold"),
        ("x", ["(212) 555-0147"], "withhold"),
        ("x", ["2026-01-31 08:00", "01/02/2026 08 30", "01-02-2026", "10000-20000", "0.12345678"], "keep"),
        ("x", ["1st class", "2-way", "Q1 2026", "18 to 24"], "keep"),
    ],
)
def test_repeated_values_are_withheld_if_they_look_personal(name, labels, expected):
    shapes = compute_column_shapes(pd.DataFrame({name: labels * 60}))
    assert propose_column_decisions("shop/orders_export", shapes, ())[name].decision == expected


@pytest.mark.parametrize("period", [2, 3, 4, 8])
def test_sample_of_a_long_column_has_every_value_of_a_repeating_pattern(period):
    table = pd.DataFrame({"plan": [f"plan {row % period}" for row in range(140_000)]})

    (shape,) = compute_column_shapes(table)

    assert shape.distinct == period
