"""Visits of patients under rules that count persons: the cases that every engine and every store has to agree on."""

from __future__ import annotations

from typing import Any

from comity.node.client import CodedReason, PermittedOutput
from comity.node.client.permit_values import LIST_HASH_BYTES, FilterListValues, PermitValues
from comity.node.data_subjects.subject_index import hash_subject
from permits import permit_of

Columns = dict[str, list[Any]]
UUID = "0a1b2c3d-0000-4000-8000-00000000abcd"
_VALUES = PermitValues(
    {"own": b"o" * 32}, {"gone": FilterListValues(b"k", hash_subject(b"k", "q")[:LIST_HASH_BYTES])}
)


def by_persons(column: str = "ward", rows: int = 2) -> CodedReason:
    return CodedReason("min_group_rows", {"column": column, "rows": rows, "distinct": "patient"})


def permit(columns: str, *more: CodedReason) -> PermittedOutput:
    """A permit for some columns, under which each ward has two patients."""
    return permit_of("north/made", columns.split(), [by_persons(), *more], _VALUES)


def visits(**wards: list[Any]) -> Columns:
    """A row for each patient of each ward."""
    rows = [(ward, each) for ward, patients in wards.items() for each in patients]
    return {"ward": [ward for ward, _ in rows], "patient": [each for _, each in rows]}


SPELLED = visits(
    same=["p"] * 5,
    letters=["ab", "AB", " ab ", "\uff41b"],
    number=["4711", "4711.0", "4,711", "+4711"],
    uuid=[UUID, UUID.upper().replace("-", "")],
    nobody=["p", None, "", " "],
    zeros=["007", "7"],
    two=["p", "p", "q", None],
)
COUNTED: dict[str, tuple[Columns, PermittedOutput, Columns | str]] = {
    "persons by any spelling": (SPELLED, permit("ward"), {"ward": ["zeros"] * 2 + ["two"] * 4}),
    "persons by number": (visits(a=[1, 1, None], b=[1, 2]), permit("ward patient"), visits(b=[1, 2])),
    "persons by float": (visits(a=[1.0, 1.0], b=[1.0, 2.0]), permit("ward"), {"ward": ["b", "b"]}),
    "persons before a mask": (
        visits(a=["p", "P"], b=["p", "q"]),
        permit("ward patient", CodedReason("fixed", {"column": "patient", "value": "x"})),
        visits(b=["x", "x"]),
    ),
    "persons before a pseudonym": (
        visits(a=["p", "P"]),
        permit("ward patient", CodedReason("pseudonym", {"column": "patient"})),
        visits(),
    ),
    "persons after a list": (
        visits(a=["p", "p", "q"], b=["p", "q", "r"]),
        permit("ward", CodedReason("without_listed", {"column": "patient", "list": "gone"})),
        {"ward": ["b", "b"]},
    ),
    "persons and rows": (
        visits(a=["p", "q"], b=["p"] * 3, c=["p", "q", "q"]),
        permit("ward", CodedReason("min_group_rows", {"column": "ward", "rows": 3})),
        {"ward": ["c"] * 3},
    ),
    "persons of two groupings": (
        visits(a=["p", "p", "q"], b=["r", "s"]) | {"day": [*"xxyxx"]},
        permit("ward day", by_persons("day")),
        {"ward": ["b", "b"], "day": ["x", "x"]},
    ),
    "persons by two columns": (
        visits(a=[*"ppqr"], b=[*"pq"]) | {"day": [*"xxyyxy"]},
        permit(
            "patient",
            CodedReason("min_group_rows", {"columns": "ward|day", "rows": 2, "distinct": "patient"}),
        ),
        {"patient": ["q", "r"]},
    ),
    "persons are missing": ({"ward": ["a", "a"]}, permit("ward"), "obligation_column_missing"),
}
"""A table, its permit, and the table that may be stored or the code of the refusal."""
