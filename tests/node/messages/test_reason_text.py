"""Tests that every cause and need that evaluation can produce has a message template that matches its parameters."""

from __future__ import annotations

import ast
import shlex
import string
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from comity.node.client.step_schemas import CodedReason
from comity.node.messages.catalog import find_catalog_entry, load_catalog
from comity.node.messages.coded_reasons import convert_cause_to_reason
from comity.node.messages.reason_text import (
    describe_cause_with_columns,
    describe_reason,
    format_cause,
    format_need,
    format_obligation,
    format_remedy,
)
from comity.node.messages.remedies import fill_command_placeholders
from comity.protocol.bodies.outcome import Cause

ROOT = Path(__file__).resolve().parents[3]


def iter_findings() -> Iterator[tuple[str, str, set[str]]]:
    """Code, `refuse` or `defer`, and parameter names of every finding that a source of the judgement writes."""
    for path in sorted((ROOT / "attestation").rglob("*.py")):
        for node in ast.walk(ast.parse(path.read_text(encoding="utf-8"))):
            if not (isinstance(node, ast.Call) and isinstance(node.func, ast.Name)):
                continue
            if node.func.id not in ("refuse", "defer") or not node.args:
                continue
            code = node.args[0]
            if isinstance(code, ast.Constant) and isinstance(code.value, str):
                unpacked_arguments = "".join(ast.unparse(k.value) for k in node.keywords if not k.arg)
                version_parameters = (
                    {"asset", "generation"} if "build_version_parameters" in unpacked_arguments else set()
                )
                yield code.value, node.func.id, {k.arg for k in node.keywords if k.arg} | version_parameters


def get_placeholders(sentence: str) -> set[str]:
    return {name for _, name, _, _ in string.Formatter().parse(sentence) if name}


@pytest.mark.slow
def test_every_finding_has_message_template_matching_its_parameters() -> None:
    findings = list(iter_findings())
    assert len(findings) > 40
    for code, _, parameters in findings:
        page = find_catalog_entry(code, "cause")
        assert page is not None, code
        assert page.sentence, code
        assert get_placeholders(page.sentence) <= parameters, code


@pytest.mark.slow
def test_causes_documented_as_deferring_match_evaluation() -> None:
    deferring_codes = {code for code, action, _ in iter_findings() if action == "defer"}
    assert deferring_codes
    documented_codes = {
        page.code for listed in load_catalog().values() for page in listed if page.effect == "defers"
    }
    # The requester gives these causes, for votes and vouchers that are missing or do not count.
    assert documented_codes - deferring_codes == {
        "crossing_lost",
        "no_quorum",
        "owner_departed",
        "owner_silent",
        "voted_twice",
        "voucher_held",
        "voucher_votes_missing",
    }
    assert deferring_codes <= documented_codes


def test_unenforceable_rule_uses_builtin_message_instead_of_custom_text() -> None:
    sentences = {"small": "Small groups are left out."}
    reasons = [
        convert_cause_to_reason(Cause(code=code, rule="small"), sentences)
        for code in ("few", "rows_by_missing")
    ]
    assert [reason.message for reason in reasons] == [
        "Small groups are left out.",
        "the policy does not specify a column to group rows by",
    ]


def test_message_is_empty_for_missing_parameter_or_unknown_code() -> None:
    assert (
        format_cause("not_a_member", {"member": "a.example"})
        == "a.example is not a member of the coalition in the current epoch"
    )
    assert format_cause("not_a_member", {}) == ""
    assert format_cause("of_some_policy", {"x": 1}) == ""


def test_message_identifies_version_and_check() -> None:
    parameters: dict[str, int | str] = {
        "member": "a.example",
        "asset": "a.example/x",
        "generation": 3,
        "partition": "mon",
        "check": "rows",
    }
    assert format_cause("observation_failed", parameters) == (
        "a.example reported a failed check (a.example/x@mon, generation 3, check rows)"
    )
    assert format_cause("observation_failed", {"member": "a.example"}) == "a.example reported a failed check"
    # Not twice.
    assert format_cause("not_permitted", {"asset": "a.example/x"}) == "the permit does not cover a.example/x"


def test_suggested_commands_are_filled_and_quoted_or_omitted() -> None:
    commands = ["comity lineage show ASSET", "comity why ASSET@PARTITION", "comity intent show INTENT"]
    about = {"asset": "a.example/x", "partition": "two words"}
    assert fill_command_placeholders(commands, about) == [
        "comity lineage show a.example/x --partition 'two words'",
        "comity why 'a.example/x@two words'",
    ]
    ticket = "comity ticket --key KEY --run RUN --job JOB --asset ASSET --out FILE"
    intent_row = {"intent": "ab", "run": "r 1", "job": "j", "assets": [{"asset": "a.example/made"}]}
    assert fill_command_placeholders(
        [ticket, *commands, commands[0]], {"asset": "a.example/x"}, intent_row
    ) == [
        "comity ticket --key KEY --run 'r 1' --job j --asset a.example/made --out FILE",
        "comity lineage show a.example/x",
        "comity why a.example/x",
        "comity intent show ab",
    ]


def test_parameter_is_never_interpreted_as_format_string() -> None:
    message = format_need("approval", {"class": "{id.__class__}"})
    assert message == "approval from someone with the {id.__class__} authority class"


def test_every_actionable_need_has_remedy() -> None:
    needs = [page for listed in load_catalog().values() for page in listed if page.family == "need"]
    assert [page.code for page in needs if not page.deed] == ["input"]
    # What begins like a command is shown as one.
    assert [page.code for page in needs if page.deed.startswith("{")] == []
    remedy = format_remedy(CodedReason("approval", {"class": "x"}), "ab" * 32)
    assert remedy == f"comity approve {'ab' * 32} --key KEY --credential CREDENTIAL"


def test_withheld_column_is_listed_even_if_substring_of_message() -> None:
    columns = {"columns": "name,F_x00E4_lle"}
    cause = CodedReason(
        "names_stay", {"columns": "name"}, "names-stay", "Names and contacts are only for care."
    )
    assert (
        describe_cause_with_columns(cause)
        == "Names and contacts are only for care. [names-stay] (columns name)"
    )
    assert describe_cause_with_columns(replace(cause, parameters=columns)).endswith("(columns name, Fälle)")
    assert (
        describe_cause_with_columns(replace(cause, message=""))
        == "names_stay (columns name), from the rule names-stay"
    )
    assert (
        describe_cause_with_columns(replace(cause, parameters={}))
        == "Names and contacts are only for care. [names-stay]"
    )


def test_formatted_reason_includes_its_rule() -> None:
    assert (
        describe_reason(CodedReason("small_group", {"rows": 5}, "r1"))
        == "small_group (rows 5), from the rule r1"
    )
    assert describe_reason(CodedReason("small_group", {"rows": 5})) == "small_group (rows 5)"
    assert describe_reason(CodedReason("x", message="as it is")) == "as it is"
    assert describe_reason(CodedReason("x")) == "x"


def test_voter_supplied_parameters_are_shell_quoted_in_commands() -> None:
    """Whoever votes chooses the parameters of a need, and people copy what they are shown."""
    need = CodedReason("transition", {"member": "comity node doctor; reboot #", "type": "$(reboot)\x1b[2K"})
    remedy = format_remedy(need, "")
    assert shlex.split(remedy)[1] == "comity node doctor; reboot #"
    assert r"'$(reboot)\x1b[2K'" in remedy


def test_obligation_message_shows_unescaped_column_name() -> None:
    message = format_obligation("min_count", {"column": "F_x00E4_lle", "least": 5})
    assert message == "filter out rows where Fälle is below 5 or null"
