"""Tests a verifier written from `docs/spec/report.md` alone against the audit report test vectors."""

from __future__ import annotations

import json
from importlib import import_module
from pathlib import Path
from typing import Any
from zipfile import ZipFile

import pytest

HERE = Path(__file__).parent
with pytest.MonkeyPatch.context() as patch:
    patch.syspath_prepend(str(HERE))
    reports: Any = import_module("reader_reports")

VECTORS = HERE.parent / "vectors"
CASES = [
    case | {key: f"{folder}/{case[key]}" for key in ("report", "after") if key in case}
    for folder in ("reports", "reports-7", "reports-8", "reports-9", "reports-10")
    for case in json.loads((VECTORS / folder / "expected.json").read_bytes())
]


def read_archive(name: str) -> dict[str, bytes]:
    with ZipFile(VECTORS / name) as archive:
        return {path: archive.read(path) for path in archive.namelist()}


def differs_only_in_wording(files: dict[str, bytes], other: dict[str, bytes]) -> bool:
    """Return whether two reports differ only in their page, or in claiming format 6 or 7."""
    statements = [json.loads(report["statement.json"]) for report in (files, other)]
    pages = {statement["files"].pop("report.html") for statement in statements}
    versions = {statement.pop("v") for statement in statements}
    return (len(pages) == 2 or versions == {6, 7}) and statements[0] == statements[1]


@pytest.mark.mostly_slow(19)
@pytest.mark.parametrize("case", CASES, ids=lambda case: f"{case['report']}: {case['about']}")
def test_report_vector_gives_expected_result(case: dict[str, Any]) -> None:
    files = read_archive(case["report"])
    after = read_archive(case["after"]) if "after" in case else None
    result = reports.verify(files, case["fingerprint"], after, case.get("witness", ""))
    valid_reports = (read_archive(other["report"]) for other in CASES if other["result"]["status"] == 0)
    if case["result"]["status"] == 1 and any(
        differs_only_in_wording(files, other) for other in valid_reports
    ):
        # Section 9 allows a verifier to leave the page unchecked, if it says so.
        assert result["status"] == 0
        assert "report.html" in result["unchecked"][0]
    else:
        assert {name: result.get(name) for name in case["result"]} == case["result"], result
        assert not result.get("reason", "").startswith("malformed")


@pytest.mark.mostly_slow(9)
@pytest.mark.parametrize(
    "column", ["outcome", "at", "asset", "member", "purpose", "decision", "answer", "versions", "votes"]
)
def test_report_with_tampered_column_is_rejected(column: str) -> None:
    case = next(case for case in CASES if case["result"].get("whole"))
    report = reports.Report(read_archive(case["report"]), case["fingerprint"])
    report.rows[0][column] += "x"
    with pytest.raises(reports.Bad, match="does not follow"):
        report.result()


def test_wrong_roots_fingerprint_is_rejected() -> None:
    assert "fingerprint" in reports.verify(read_archive(CASES[0]["report"]), "0" * 64)["reason"]
