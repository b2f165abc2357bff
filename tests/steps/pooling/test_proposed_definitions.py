"""Tests how a proposed table definition infers the roles of numeric columns from their values and names."""

from __future__ import annotations

from decimal import Decimal
from pathlib import Path
from typing import Any

import pytest

from comity.node.cli.membership.sample_tables import generate_table_definitions
from comity.node.coalition.governance_files import read_policy
from comity.protocol.errors import ConfigError
from comity.protocol.pooling.terms import TableTerms
from comity.steps.tables.arrow import pa, pq

ROWS = range(200)
PATIENTS = [f"p{row // 2}" for row in ROWS]
VARIED_VALUES = [40 + row * 7 % 61 for row in ROWS]


def propose_terms(folder: Path, columns: dict[str, Any], *persons: str) -> tuple[TableTerms, str]:
    """The terms as a policy reads them, and the notes."""
    pq.write_table(pa.table({"sex": ["F", "F", "M", "M"] * 50, **columns}), folder / "t.parquet")
    text, notes = generate_table_definitions([str(folder / "t.parquet")], persons, "")
    (folder / "policy.toml").write_text(text, encoding="utf-8")
    return read_policy(folder / "policy.toml").policy.tables[0], " ".join(notes)


def describe_roles(folder: Path, name: str, cells: Any) -> str:
    terms, notes = propose_terms(folder, {"patient_id": PATIENTS, name: cells})
    column = terms.find_column(name)
    if column is None:
        return notes.rpartition("(")[2].removesuffix(").")
    return " ".join([*["key"] * column.key, *["measure"] * column.measure, *column.values])


@pytest.mark.parametrize(
    ("name", "cells", "expected"),
    [
        ("died", [row % 2 for row in ROWS], "key 0 1"),
        ("died", [1.0, 2.0, None, 2.0] * 50, "key 1 2"),
        ("died", [Decimal(row % 2) for row in ROWS], "key 0 1"),
        ("grade", [row % 3 * 5 for row in ROWS], "key measure 0 5 10"),
        ("score", [row % 13 for row in ROWS], "measure"),
        ("dose", [row % 3 / 2 for row in ROWS], "measure"),
        ("year", [2020 + row % 4 for row in ROWS], "key measure"),
        ("age", [age + 0.5 for age in VARIED_VALUES], "key measure"),
        ("lesion_number", [row % 5 for row in ROWS], "key measure 0 1 2 3 4"),
        ("hospital_id", [row // 10 for row in ROWS], "key"),
        ("family_id", [row // 8 for row in ROWS], "an identifier"),
        ("visit_id", [f"v{row}" for row in ROWS], "an identifier"),
        ("kvn", [10_000_000 + 7919 * row for row in ROWS], "an identifier"),
        ("kvn", [10_000_000 + 7919 * (row // 2) for row in ROWS], "an identifier"),
        ("income", [90_000 + 7919 * row for row in ROWS], "measure"),
        ("weight", [2_000 + 7 * row for row in ROWS], "measure"),
    ],
)
def test_column_roles_are_inferred_from_values(tmp_path: Path, name: str, cells: Any, expected: str) -> None:
    assert describe_roles(tmp_path, name, cells) == expected


@pytest.mark.parametrize(
    ("names", "expected"),
    [
        (
            "pulse dosage ward_days survival_months pack_years visits_per_year Kosten_pro_Jahr Gehalt",
            "measure",
        ),
        ("age AgeAtDiagnosis age_years Alter year_of_diagnosis Aufnahmejahr month", "key measure"),
        ("zip ward site region tumor_stage PLZ Station Landkreis", "key"),
    ],
)
def test_high_cardinality_number_is_key_only_if_name_suggests_it(
    tmp_path: Path, names: str, expected: str
) -> None:
    for name in names.split():
        assert describe_roles(tmp_path, name, VARIED_VALUES) == expected, name


def test_rare_code_prevents_listing_values_and_adds_note(tmp_path: Path) -> None:
    """Eight rows have the code 77, but only four persons."""
    grades = [77 if row < 8 else row % 2 for row in ROWS]
    terms, notes = propose_terms(tmp_path, {"patient_id": PATIENTS, "grade": grades})
    assert [(column.key, column.values) for column in terms.columns[1:]] == [(True, ())]
    assert "values for grade were not added to the table definition and will not be validated" in notes
    assert "77" not in notes + (tmp_path / "policy.toml").read_text(encoding="utf-8")


def test_unlisted_codes_are_counted_instead_of_averaged(tmp_path: Path) -> None:
    assert describe_roles(tmp_path, "ecg", [1 if row < 3 else row % 2 * 2 for row in ROWS]) == "key"
    assert (
        describe_roles(tmp_path, "days", [row * row if row < 10 else None for row in ROWS]) == "key measure"
    )


def test_person_none_keeps_shared_codes_named_num(tmp_path: Path) -> None:
    assert propose_terms(tmp_path, {"num": [row % 5 for row in ROWS]}, "none")[0].names == ["sex", "num"]
    assert propose_terms(tmp_path, {"num": [row // 2 for row in ROWS]}, "none")[0].names == ["sex"]


def test_low_cardinality_number_is_not_inferred_as_person_id(tmp_path: Path) -> None:
    lesions = {"lesion_number": [row % 5 for row in ROWS]}
    assert propose_terms(tmp_path, lesions)[0].person is None
    assert propose_terms(tmp_path, {"id": list(ROWS), **lesions})[0].names == ["id", "sex", "lesion_number"]


@pytest.mark.parametrize("name", ["id", "case_no"])
def test_low_cardinality_person_ids_are_never_listed(tmp_path: Path, name: str) -> None:
    ids = {name: [row % 10 for row in ROWS]}
    with pytest.raises(ConfigError, match=f"{name} may identify a person"):
        propose_terms(tmp_path, ids)
    assert propose_terms(tmp_path, ids, "none")[0].names == ["sex"]
