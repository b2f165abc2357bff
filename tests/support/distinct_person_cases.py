"""Test cases for minimum group sizes that count distinct people, which every engine and store must pass."""

from __future__ import annotations

from typing import Any

from comity.libraries.data_subjects.subject_index import LIST_HASH_BYTES, hash_subject
from comity.node.client import CodedReason, PermittedOutput
from comity.node.client.permit_values import FilterListValues, PermitValues
from permits import build_permitted_output

Columns = dict[str, list[Any]]
UUID = "0a1b2c3d-0000-4000-8000-00000000abcd"
_VALUES = PermitValues(
    {"own": b"o" * 32}, {"gone": FilterListValues(b"k", hash_subject(b"k", "q")[:LIST_HASH_BYTES])}
)


def build_min_persons_obligation(column: str = "ward", rows: int = 2) -> CodedReason:
    return CodedReason("min_group_rows", {"column": column, "rows": rows, "distinct": "patient"})


def build_ward_permit(columns: str, *more: CodedReason) -> PermittedOutput:
    """Build a permit for the space-separated `columns` that requires at least two distinct patients per ward."""
    return build_permitted_output(
        "north/made", columns.split(), [build_min_persons_obligation(), *more], _VALUES
    )


def build_visit_columns(**wards: list[Any]) -> Columns:
    """Build `ward` and `patient` columns, with one row for each patient ID that is listed for a ward."""
    rows = [(ward, patient) for ward, patients in wards.items() for patient in patients]
    return {"ward": [ward for ward, _ in rows], "patient": [patient for _, patient in rows]}


VISITS_WITH_ID_VARIANTS = build_visit_columns(
    same=["p"] * 5,
    letters=["ab", "AB", " ab ", "\uff41b"],
    number=["4711", "4711.0", "4,711", "+4711"],
    uuid=[UUID, UUID.upper().replace("-", "")],
    nobody=["p", None, "", " "],
    zeros=["007", "7"],
    two=["p", "p", "q", None],
)
DISTINCT_PERSON_CASES: dict[str, tuple[Columns, PermittedOutput, Columns | str]] = {
    "persons by any spelling": (
        VISITS_WITH_ID_VARIANTS,
        build_ward_permit("ward"),
        {"ward": ["zeros"] * 2 + ["two"] * 4},
    ),
    "persons by number": (
        build_visit_columns(a=[1, 1, None], b=[1, 2]),
        build_ward_permit("ward patient"),
        build_visit_columns(b=[1, 2]),
    ),
    "persons by float": (
        build_visit_columns(a=[1.0, 1.0], b=[1.0, 2.0]),
        build_ward_permit("ward"),
        {"ward": ["b", "b"]},
    ),
    "persons before a mask": (
        build_visit_columns(a=["p", "P"], b=["p", "q"]),
        build_ward_permit("ward patient", CodedReason("fixed", {"column": "patient", "value": "x"})),
        build_visit_columns(b=["x", "x"]),
    ),
    "persons before a pseudonym": (
        build_visit_columns(a=["p", "P"]),
        build_ward_permit("ward patient", CodedReason("pseudonym", {"column": "patient"})),
        build_visit_columns(),
    ),
    "persons after a list": (
        build_visit_columns(a=["p", "p", "q"], b=["p", "q", "r"]),
        build_ward_permit("ward", CodedReason("without_listed", {"column": "patient", "list": "gone"})),
        {"ward": ["b", "b"]},
    ),
    "persons and rows": (
        build_visit_columns(a=["p", "q"], b=["p"] * 3, c=["p", "q", "q"]),
        build_ward_permit("ward", CodedReason("min_group_rows", {"column": "ward", "rows": 3})),
        {"ward": ["c"] * 3},
    ),
    "persons of two groupings": (
        build_visit_columns(a=["p", "p", "q"], b=["r", "s"]) | {"day": [*"xxyxx"]},
        build_ward_permit("ward day", build_min_persons_obligation("day")),
        {"ward": ["b", "b"], "day": ["x", "x"]},
    ),
    "persons by two columns": (
        build_visit_columns(a=[*"ppqr"], b=[*"pq"]) | {"day": [*"xxyyxy"]},
        build_ward_permit(
            "patient",
            CodedReason("min_group_rows", {"columns": "ward|day", "rows": 2, "distinct": "patient"}),
        ),
        {"patient": ["q", "r"]},
    ),
    "persons are missing": ({"ward": ["a", "a"]}, build_ward_permit("ward"), "obligation_column_missing"),
}
"""Each case has an input table, its permit, and either the table that may be stored or the cause code of the refusal.
"""
