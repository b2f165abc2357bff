"""Tests that each report format's wording is frozen, complete, and independent of CLI messages."""

import ast
import json
import os
import subprocess
import sys
from collections.abc import Iterator
from hashlib import sha256
from pathlib import Path
from string import Formatter

import pytest

from comity.node.audit.log_verdict import LogVerdict
from comity.node.audit.reason_messages import describe_report_reason
from comity.node.audit.row_workloads import WORKLOADS_FORMAT
from comity.node.audit.rows import (
    DELIVERY_FORMAT,
    PERMIT_USE_FORMAT,
    READS_FORMAT,
    RECIPIENTS_FORMAT,
    STATUS_FORMAT,
)
from comity.node.audit.statement import CURRENT_FORMAT
from comity.node.audit.store_gaps import StoreCoverage
from comity.node.audit.templates import FIRST_OVERLAY_FORMAT, load_templates
from comity.node.audit.wording import load_wording, read_frozen_toml
from comity.protocol.bodies.outcome import Cause, Need, Obligation
from report_vectors import ROOT, VECTORS_BY_FORMAT, hash_file, list_phrases, list_wording
from system_tools import TOOL_TIMEOUT_S

FROZEN = (
    "Signed reports contain this wording, so changing it makes them fail verification. Undo the change, and put the new"
    " wording in a new format as described in node/audit/wording.py."
)
PHRASES_6_SHA256 = "1f7827fb9d43effce3e86c4ad515095a95ee0156fc9b186e3d280438716366f4"
"""Pins the phrases that are not whole entries in the `wording.json` of formats 5 and 6."""


def read_wording(format_version: int) -> list[str]:
    return json.loads((VECTORS_BY_FORMAT[format_version] / "wording.json").read_text())


def test_newest_format_has_vectors() -> None:
    assert max(VECTORS_BY_FORMAT) == CURRENT_FORMAT


@pytest.mark.parametrize(
    "format_version", [format_version for format_version in VECTORS_BY_FORMAT if format_version >= 7]
)
def test_wording_matches_the_vectors(format_version: int) -> None:
    assert list_wording(format_version) == read_wording(format_version), FROZEN


def test_formats_5_and_6_keep_their_released_wording() -> None:
    files = {"page.css": "page.css", "templates.toml": "frozen/templates_5.toml"}
    files["templates_6.toml"] = "frozen/templates_6.toml"
    assert {f"{name} {hash_file(path)}" for name, path in files.items()} <= {*read_wording(6)}, FROZEN
    assert sha256("\n".join(list_phrases(6)).encode()).hexdigest() == PHRASES_6_SHA256, FROZEN
    for format_version in (5, 6):
        released_phrases = {
            phrase.replace("node ", "cause ", 1) if phrase.startswith("node ") else phrase
            for phrase in read_wording(format_version)
        }
        terms = {
            phrase
            for phrase in list_phrases(format_version)
            if phrase.startswith(("cause ", "need ", "obligation "))
        }
        assert terms <= released_phrases, FROZEN


@pytest.mark.slow
def test_reports_verify_after_all_runtime_messages_are_reworded() -> None:
    process = subprocess.run(
        [sys.executable, "-P", Path(__file__).with_name("reworded_verifier.py")],
        env=os.environ | {"PYTHONPATH": str(ROOT / "tests/support")},
        capture_output=True,
        text=True,
        timeout=TOOL_TIMEOUT_S,
        check=False,
    )
    assert process.returncode == 0, process.stderr
    assert json.loads(process.stdout) == {"is_reworded": True, "failures": [], "reworded_terms": []}


def find_phrase_uses() -> Iterator[tuple[str, bool, set[str]]]:
    """Yield each phrase key in a `wording(...)` call, whether it is only a prefix, and the values passed with it."""
    for path in (ROOT / "node/audit").rglob("*.py"):
        for call in ast.walk(ast.parse(path.read_text(encoding="utf-8"))):
            if isinstance(call, ast.Call) and ast.unparse(call.func).rpartition(".")[2] in (
                "wording",
                "_wording",
                "words",
            ):
                key = call.args[0]
                values = {keyword.arg for keyword in call.keywords}
                for choice in (key.body, key.orelse) if isinstance(key, ast.IfExp) else (key,):
                    if isinstance(choice, ast.Constant):
                        yield choice.value, False, values
                    elif isinstance(choice, ast.JoinedStr):
                        yield choice.values[0].value, True, values


def list_placeholders(template: str) -> set[str]:
    return {name for _, name, _, _ in Formatter().parse(template) if name}


def test_every_phrase_exists_in_each_format_with_placeholders_supplied() -> None:
    uses = list(find_phrase_uses())
    assert len(uses) > 250
    for format_version in VECTORS_BY_FORMAT:
        sections = load_wording(format_version).sections
        phrases = {
            f"{section}.{name}": text for section in sections for name, text in sections[section].items()
        }
        for key, is_prefix, values in uses:
            if is_prefix and key in ("ignored.", "out_of_date.", "term.", "value."):
                continue  # Only some of the phrases in these sections are selected by a computed name.
            if key.startswith("workload.") and format_version < WORKLOADS_FORMAT:
                continue
            if key.startswith("permit.") and format_version < PERMIT_USE_FORMAT:
                continue
            if key.startswith(("stop.", "use.", "policy.", "totals.")) and format_version < STATUS_FORMAT:
                continue
            if key.startswith(("delivery.", "recipients.", "basis.")) and format_version < DELIVERY_FORMAT:
                continue
            if key.startswith(("read.", "grant.", "ignored.")) and format_version < READS_FORMAT:
                continue
            if (
                key.startswith(("upload", "entry.", "basis.observed_by_job"))
                and format_version < RECIPIENTS_FORMAT
            ):
                continue
            names = [name for name in phrases if name.startswith(key)] if is_prefix else [key]
            for name in (*names, *({f"{key}_one"} & phrases.keys())):
                assert list_placeholders(phrases[name]) <= values, (format_version, name)


@pytest.mark.parametrize("format_version", range(FIRST_OVERLAY_FORMAT, CURRENT_FORMAT + 1))
def test_overlay_contains_only_changes_and_all_of_them_apply(format_version: int) -> None:
    phrases = read_frozen_toml(f"phrases_{format_version}.toml")
    assert len({*list_phrases(format_version)} - {*list_phrases(format_version - 1)}) == sum(
        map(len, phrases.values())
    )
    for name, changes in read_frozen_toml(f"templates_{format_version}.toml").items():
        for at, change in changes.items():
            before = [entry for entry in load_templates(format_version - 1)[name].demands if entry.at == at]
            after = [entry for entry in load_templates(format_version)[name].demands if entry.at == at]
            listed = change if isinstance(change, list) else [change]
            for old, new, fields in zip(before, after, listed, strict=True):
                changed = {
                    field for field in old.__struct_fields__ if getattr(old, field) != getattr(new, field)
                }
                assert changed == fields.keys(), (name, at)


def test_format_7_changes_only_the_text_of_format_6() -> None:
    old, new = (load_wording(format_version).sections for format_version in (6, 7))
    for section in old.keys() - {"kind", "column"}:
        assert list(old[section]) == list(new[section])
        for name in old[section].keys() - {"bundle_invalid"}:
            unused = list_placeholders(old[section][name]) ^ list_placeholders(new[section][name])
            assert unused <= ({"count"} if name.endswith("_one") else set()), (section, name)
    old_tables, new_tables = (
        {
            name: [(entry.at, entry.by, entry.outcomes) for entry in template.demands]
            for name, template in templates.items()
        }
        for templates in (load_templates(6), load_templates(7))
    )
    assert old_tables == new_tables


@pytest.mark.parametrize(
    ("format_version", "term", "expected"),
    [
        (5, Cause("columns_listed"), "Cause: columns listed."),
        (6, Cause("columns_listed"), "Cause: only the columns that `keep` lists leave."),
        (7, Cause("columns_listed"), "Cause: only the columns in the `keep` allowlist are exported."),
        (6, Cause("custom", "r1"), "Cause: The policy's sentence (rule r1)."),
        (6, Cause("no_quorum"), "Cause: no quorum."),
        (
            6,
            Cause("observation_failed", "", {"member": "m", "asset": "a", "generation": 2, "check": "c"}),
            "Cause: m reported a failed check (a, generation 2, check c).",
        ),
        (
            6,
            Cause("custom", "", {"column_classes": "personal"}),
            "Cause: a rule forbids such columns in this asset (class personal, from its inputs).",
        ),
        (
            6,
            Need("code_review", {"member": "m", "class": "c"}),
            "Missing: a review of the code by somebody of m who holds c.",
        ),
        (
            6,
            Obligation("min_group_rows", {"columns": "a|b", "rows": 5, "distinct": "id"}),
            "Obligation: leave out groups of fewer than 5 persons (id) by a and b.",
        ),
        (6, Obligation("fixed", {"class": "c"}), "Obligation: empty the columns of the class c."),
        (6, Obligation("coarser", {"column": "a", "first": 2}), "Obligation: cut a after character 2."),
        (
            6,
            Obligation("only_listed", {"column": "id", "list": "l", "within_days": 1}),
            "Obligation: leave out rows whose id is not in the list l; a withdrawal reaches this version within 1 day.",
        ),
    ],
)
def test_reasons_use_wording_of_report_format(
    format_version: int, term: Cause | Need | Obligation, expected: str
) -> None:
    assert (
        describe_report_reason(load_wording(format_version), term, {"r1": "The policy's sentence."})
        == expected
    )


@pytest.mark.parametrize(
    ("coverage", "is_doubted"),
    [
        (StoreCoverage(uncovered=["Any wording."], restore_notes=["Any wording."]), True),
        (StoreCoverage(uncovered=["The store was restored or copied at 2026-01-01T00:00:00Z."]), True),
        (StoreCoverage(uncovered=["Any wording."]), False),
    ],
)
def test_restore_is_recognized_by_field_or_legacy_text(coverage: StoreCoverage, *, is_doubted: bool) -> None:
    assert (
        bool(LogVerdict(words=load_wording(CURRENT_FORMAT), coverage=coverage).list_all_doubts())
        == is_doubted
    )
