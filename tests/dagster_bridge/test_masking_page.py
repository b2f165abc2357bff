"""Tests that each obligation in the manual transforms its table as shown, and how obligations combine."""

from __future__ import annotations

import hmac
import re
from dataclasses import replace
from datetime import UTC, datetime, timedelta, timezone
from pathlib import Path

import pandas as pd
import pyarrow as pa
import pytest

from comity.attestation.policy.engine import ColumnFacts, ContextFacts, PolicyRequest, evaluate_rules
from comity.attestation.policy.lint import PolicyNames, lint_rules
from comity.attestation.policy.rules import compile_rules
from comity.node.client import CodedReason, PermittedOutput
from comity.node.client.permit_values import FilterListValues, PermitValues
from comity.node.coalition.governance_files import read_policy
from comity.protocol.bodies.governance import AssetRule, ColumnClass
from comity.protocol.decision_inputs.extracts import EXTRACTS
from comity.protocol.decision_inputs.value_obligations import VALUE_OBLIGATIONS
from comity.steps.enforcement.checking import require_within_permit, wrap_arrow_table
from comity.steps.enforcement.restriction import restrict_table
from comity.steps.tables.data_frames import convert_to_kind, get_default_table_kind
from comity.steps.tables.formats import UnwritableError
from example_project import apply_documented_entry, read_walkthrough
from memory_coalition import build_policy_body
from quick_terminal import QuickTerminal
from transcripts import DocumentedFile, iter_page_steps

DOCS = Path(__file__).parents[2] / "docs"
PAGE = (DOCS / "masking.md").read_text()
LISTS_PAGE = (DOCS / "withdrawals.md").read_text()
REFERENCE = (DOCS / "policy-reference.md").read_text()
OBLIGATIONS = dict(re.findall(r"^\| `(.+)` \| `(\w+\(.+\))` \|$", REFERENCE, re.MULTILINE))
"""The obligation that each line of the page becomes."""
EXAMPLE = re.compile(r"^(.+)\n```\n(?:(?!```).*\n)+```text\nbefore +\| +after\n((?:.+\n)+?)```", re.MULTILINE)
"""Matches the last setting of a TOML block, and the before-and-after table that follows the block."""
EXAMPLES = [(OBLIGATIONS[line], table) for line, table in EXAMPLE.findall(PAGE + LISTS_PAGE + REFERENCE)]
PROSE_EXAMPLES = [
    ("coarser(columns=admitted, to=month)", "admitted | admitted\n1984-03-12 | 1984-03"),
    ("coarser(columns=zip, first=2)", "zip | zip\n01067 | 01"),
    ("coarser(columns=age|cost, step=10)", "age cost | age cost\n47 1299 | 40 1290"),
    ("without_flagged(class=opt_out)", "days refused | days refused\n306 no | 306 no\n455 yes |"),
]
"""Forms that the page describes without a table."""
KEY = bytes(range(32))
LISTED = FilterListValues(KEY, hmac.digest(KEY, b"4712", "sha256")[:16])
VALUES = PermitValues({"own": KEY}, {"withdrawals": LISTED, "consents": LISTED})
CLASSES = {"refused": "opt_out", "id": "identifier", "a|b": "identifier", "inst": "quasi_identifier"}


def build_rules(obligations: str) -> str:
    (rule,) = re.findall(r'```cedar\n(@id\("mask-email"\).*?)```', REFERENCE, re.DOTALL)
    base = '@id("base") permit(principal, action, resource);\n'
    rule = re.sub(r"\nwhen .*;", ";", rule)
    return base + re.sub(r'@obliges\(".*"\)', lambda _: f'@obliges("{obligations}")', rule)


def build_permitted_output(
    obligations: str, columns: list[str], *, names_columns: bool = True
) -> PermittedOutput:
    request = PolicyRequest(
        *("spiffe://a.example/x", "a.example", "automation", "a.example/t", "a.example", "production"),
        context=ContextFacts(purpose="care", tier=1, fresh=False, weight=1, ticket=False),
        data_classes=("outgoing",),
        columns=tuple(ColumnFacts(name, CLASSES.get(name, "plain")) for name in columns),
        resolves_column_names=names_columns,
    )
    terms = [
        CodedReason(obligation.code, dict(obligation.parameters))
        for obligation in evaluate_rules(compile_rules(build_rules(obligations)), request).obligations
    ]
    return PermittedOutput("t", "", "restrict", columns, all_columns=True, obligations=terms, values=VALUES)


def apply_obligations(obligations: str, **columns) -> dict:
    return restrict_table(
        pa.table(columns), build_permitted_output(obligations, list(columns))
    ).table.to_pydict()


def lint_obligations(obligations: str, *columns: str) -> list[tuple[str, str, str]]:
    entry = AssetRule(
        "*/t", "outgoing", tuple(ColumnClass(name, CLASSES.get(name, "plain")) for name in columns)
    )
    findings = lint_rules(
        build_rules(obligations), PolicyNames.from_policy(build_policy_body(assets=(entry,)))
    )
    return [(finding.severity, finding.code, finding.hint) for finding in findings]


@pytest.mark.parametrize(
    ("obligations", "documented_table"),
    EXAMPLES + PROSE_EXAMPLES,
    ids=[example[0] for example in EXAMPLES + PROSE_EXAMPLES],
)
def test_obligation_produces_documented_table(obligations: str, documented_table: str) -> None:
    (names, *before), (_, *after) = (
        [line.split("|")[side].split() for line in documented_table.splitlines()] for side in (0, 1)
    )
    columns = {
        name: [int(cell) if re.fullmatch("[1-9][0-9]*", cell) else cell for cell in cells]
        for name, cells in zip(names, zip(*before, strict=True), strict=True)
    }
    actual = apply_obligations(obligations, **columns)
    rows = [
        [re.sub(r"^(p_\w{6})\w{26}$", r"\1...", str(cell)) for cell in row]
        for row in zip(*actual.values(), strict=True)
    ]
    assert rows == [row for row in after if row]
    assert lint_obligations(obligations, *names) == []
    table = pa.table(actual)
    require_within_permit(wrap_arrow_table(table), build_permitted_output(obligations, names))
    if obligations.startswith(("pseudonym", "coarser", "fixed")):
        with pytest.raises(UnwritableError, match="have not been replaced as the permit"):
            require_within_permit(
                wrap_arrow_table(pa.table(columns)), build_permitted_output(obligations, names)
            )


@pytest.mark.parametrize("line", OBLIGATIONS)
def test_policy_setting_compiles_to_documented_obligation(line: str, tmp_path: Path) -> None:
    file = tmp_path / "policy.toml"
    file.write_text(f'[[assets]]\npattern = "*/t"\ndata_class = "outgoing"\n{line}\n')
    compiled = re.findall(r'@obliges\("(.*?)"\)([^;]*)', read_policy(file).policy.rules)
    # A line that filters rows has a second rule, for the extracts that agents and offers read.
    is_filter = not line.startswith(("pseudonym", "generalize", "mask"))
    expected = [(OBLIGATIONS[line], False), *([(OBLIGATIONS[line], True)] if is_filter else [])]
    assert [(obligations, f"/{EXTRACTS}/*/t" in rule) for obligations, rule in compiled] == expected


@pytest.mark.slow
def test_first_example_masks_the_export_under_the_quickstarts_closed_policy(temp_dir: Path) -> None:
    terminal = QuickTerminal(temp_dir)
    try:
        for step in iter_page_steps(read_walkthrough()):
            if isinstance(step, DocumentedFile):
                (temp_dir / step.name).write_text(step.text)
                continue
            if step.command.startswith("comity policy publish"):
                apply_documented_entry(PAGE, temp_dir / "comity/policy.toml")
            terminal.type(step.command.replace("comity init ", "comity init --listen 127.0.0.1:0 "))
            if step.command.startswith("dagster asset materialize"):
                break
    finally:
        terminal.type("comity node stop")
        terminal.close()
    export = pd.read_pickle(temp_dir / "dagster/storage/partner_export")  # noqa: S301
    assert list(export) == ["email", "ward", "days"]
    assert set(export.email) == {"hidden"}


def test_page_has_example_for_every_obligation() -> None:
    assert {obligations.partition("(")[0] for obligations, _ in EXAMPLES} == set(VALUE_OBLIGATIONS)


def test_strictest_obligation_wins_regardless_of_column_case() -> None:
    assert apply_obligations(
        "coarser(columns=X, first=3); pseudonym(columns=x); fixed(columns=X)", x=["abcd"]
    ) == {"x": [None]}
    assert apply_obligations("coarser(columns=x, first=3); pseudonym(columns=X)", x=["abcd"])["x"][
        0
    ].startswith("p_")
    assert apply_obligations("coarser(columns=x, first=3); coarser(columns=x, first=1)", x=["abcd"]) == {
        "x": ["a"]
    }
    assert apply_obligations("coarser(columns=x, step=4); coarser(columns=x, step=6)", x=[23]) == {"x": [12]}
    assert apply_obligations("fixed(columns=x, value=a); fixed(columns=x, value=b)", x=["c"]) == {"x": [None]}
    for conflicting_obligations in (
        "pseudonym(columns=x); pseudonym(columns=x, key=shared)",
        "coarser(columns=x, first=2); coarser(columns=x, to=year)",
    ):
        with pytest.raises(UnwritableError, match="two rules"):
            apply_obligations(conflicting_obligations, x=["1984"])


def test_equivalent_values_get_same_pseudonym_and_year() -> None:
    expected = "p_" + hmac.new(KEY, b"4711", "sha256").hexdigest()[:32]
    for same in (
        [4711, None],
        [4711.0, float("nan")],
        [" 4711", ""],
        pa.array(["4711", None]).dictionary_encode(),
    ):
        assert apply_obligations("pseudonym(columns=x)", x=same) == {"x": [expected, None]}
    midnight = datetime(2000, 1, 1, 0, 30, tzinfo=timezone(timedelta(hours=1)))
    for same in ([midnight], [midnight.astimezone(UTC)], ["1999-12-31"], [midnight.isoformat()], [1999]):
        assert apply_obligations("coarser(columns=x, to=year)", x=same) == {"x": [1999]}
    for invalid_values in ([19991231], ["31.12.1999"], [[1999]], [True]):
        with pytest.raises(UnwritableError, match="column 'x'") as caught:
            apply_obligations("coarser(columns=x, to=year)", x=invalid_values)
        assert "1999" not in str(caught.value)


def test_write_fails_unless_obligation_columns_can_be_resolved() -> None:
    assert apply_obligations("fixed(class=identifier)", **{"id": [1], "a|b": [2], "a": [3]}) == {
        "id": [None],
        "a|b": [None],
        "a": [3],
    }
    table = pa.table({"id": [1]})
    for unmet in (
        build_permitted_output("fixed(class=identifier)", ["id"], names_columns=False),
        build_permitted_output("without_flagged(class=opt_out)", ["id"]),
    ):
        with pytest.raises(UnwritableError, match="the columns with that class are unknown"):
            restrict_table(table, unmet)
    with pytest.raises(UnwritableError, match="no such column"):
        restrict_table(table, build_permitted_output("pseudonym(columns=patient_id)", []))


@pytest.mark.parametrize(
    ("column", "expected_hint"),
    [
        ("dateOfBirth", "coarser(columns=dateOfBirth, to=year)"),
        ("PLZ", "coarser(columns=PLZ, first=2)"),
        ("patient_sex", "fixed(columns=patient_sex)"),
        ("inst", "fixed(columns=inst)"),
        ("birth_certificate_no", ""),
        ("email", ""),
    ],
)
def test_lint_rejects_guessable_pseudonym(column: str, expected_hint: str) -> None:
    assert lint_obligations(f"pseudonym(columns={column})", column) == [
        ("error", "pseudonym_guessable", expected_hint)
    ] * bool(expected_hint)


def test_lint_reports_malformed_or_ineffective_obligations() -> None:
    assert lint_obligations("pseudonym(class=quasi_identifier)", "inst")[0][1] == "pseudonym_guessable"
    for malformed_obligation in (
        "coarser(columns=x)",
        "coarser(columns=x, step=0)",
        "pseudonym",
        "only_listed(column=x)",
    ):
        assert lint_obligations(malformed_obligation, "x") == [("error", "obligation_malformed", "")]
    for missing in ("pseudonym(columns=y)", "without_flagged(columns=x|y)"):
        assert lint_obligations(missing, "x") == [("warning", "unknown_column", "")]
    assert lint_obligations("fixed(class=identifer)", "id") == [
        ("error", "obligation_malformed", "identifier?")
    ]
    assert lint_obligations("without_listed(column=x, list=t)", "x") == [("warning", "list_of_itself", "")]


def test_rejects_raw_filter_list_for_pseudonymized_column() -> None:
    with pytest.raises(UnwritableError, match="Apply the list before the column is pseudonymized"):
        apply_obligations(
            "without_listed(column=x, list=withdrawals)",
            **apply_obligations("pseudonym(columns=x)", x=[4712]),
        )


def test_rejects_pseudonymized_filter_list_for_raw_column() -> None:
    (pseudonym,) = apply_obligations("pseudonym(columns=x)", x=[4712])["x"]
    listed = FilterListValues(KEY, hmac.digest(KEY, pseudonym.encode(), "sha256")[:16], has_pseudonyms=True)
    permitted = build_permitted_output("without_listed(column=x, list=withdrawals)", ["x"])
    permitted = replace(permitted, values=PermitValues(lists={"withdrawals": listed}))
    for column in ([pseudonym, None], [None]):
        assert not restrict_table(pa.table({"x": column}), permitted).table.num_rows
    with pytest.raises(UnwritableError, match="the list contains pseudonyms"):
        restrict_table(pa.table({"x": [4712]}), permitted)


def test_dataframe_attrs_do_not_leak_original_values() -> None:
    frame = pd.DataFrame({"x": [4711]})
    frame.attrs["ids"] = [4711]
    table = restrict_table(frame, build_permitted_output("pseudonym(columns=x)", ["x"])).table
    assert convert_to_kind(table, get_default_table_kind(frame)).attrs == {}
    assert "4711" not in str(table.schema.metadata)
