"""A patient table, a policy that applies every kind of masking and filtering to it, and the expected output."""

from __future__ import annotations

import hmac
from datetime import date
from typing import Any

import pyarrow as pa

from comity.protocol.bodies.governance import AssetRule, ColumnClass, Purpose
from memory_coalition import build_policy_body

RULES = """
@id("base") permit(principal, action == Action::"materialize", resource is Asset);
@id("columns") permit(principal, action == Action::"include", resource is Column);
@id("no-flag") @mode("restrict") @reason("flag")
forbid(principal, action == Action::"include", resource is Column) when { resource.column_class == "opt_out" };
@id("values") @mode("restrict") @reason("personal")
@obliges("pseudonym(class=identifier, key=KEY); coarser(columns=born, to=year); coarser(columns=zip, first=2); \
coarser(columns=cost, step=100); fixed(columns=notes); without_flagged(class=opt_out); \
without_listed(column=id, list=plain/withdrawals); min_group_rows(column=zip, rows=2)")
forbid(principal, action == Action::"materialize", resource in DataClass::"released");
"""
INPUT_COLUMNS: dict[str, list[Any]] = {
    "id": [1, 2, 3, 4, 5, None],
    "born": [
        date(1984, 3, 12),
        date(1990, 12, 31),
        None,
        date(1970, 1, 1),
        date(2001, 6, 1),
        date(1999, 1, 1),
    ],
    "zip": ["01067", "01069", "01099", "01001", "80331", "01002"],
    "cost": [199, -1, 100, 5, 7, 9],
    "notes": ["has asthma", None, "", "withdrew", "lives alone", "nobody"],
    "refused": [False, None, True, False, False, False],
}
"""The input data. Patient 3 has opted out, patient 4 is on the filter list, and patient 5 is the only one with their
postal code prefix.
"""


def build_masking_policy(key: str = "own") -> Any:
    classes = {"id": "identifier", "refused": "opt_out"}
    columns = tuple(ColumnClass(name, classes.get(name, "plain")) for name in INPUT_COLUMNS)
    assets = (AssetRule("*/released/**", "released", columns=columns), AssetRule("*/**", "plain"))
    purposes = (Purpose("survival_study"), Purpose("care"))
    return build_policy_body(RULES.replace("KEY", key), assets=assets, purposes=purposes)


def build_input_table() -> pa.Table:
    return pa.table(INPUT_COLUMNS)


def compute_pseudonym(key: bytes, value: object) -> str:
    return "p_" + hmac.new(key, str(value).encode(), "sha256").hexdigest()[:32]


def build_expected_rows(key: bytes) -> list[tuple[str, ...]]:
    """Return the rows that the policy must produce, in the format of `normalize_rows`."""
    return [
        (compute_pseudonym(key, 1), "1984", "01", "100", ""),
        (compute_pseudonym(key, 2), "1990", "01", "-100", ""),
    ]


def normalize_rows(rows: Any) -> list[tuple[str, ...]]:
    """Convert rows from any store to tuples of strings, sorted by birth year. Missing values become empty strings."""

    def format_value(value: Any) -> str:
        return "" if value is None or value != value else str(value).removesuffix(".0").replace("<NA>", "")  # noqa: PLR0124

    return sorted((tuple(map(format_value, row)) for row in rows), key=lambda row: row[1])
