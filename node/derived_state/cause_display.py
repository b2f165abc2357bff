"""Selects and orders the causes of an outcome for people and programs: those that refuse, defer, then restrict."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Final

from comity.node.client.json_values import reason_to_json
from comity.node.client.problems import format_truncated_list
from comity.node.client.responses import VoteCause
from comity.node.client.step_schemas import CodedReason
from comity.node.core.core import CoalitionCore
from comity.node.messages.catalog import find_catalog_entry
from comity.node.messages.coded_reasons import convert_cause_to_reason
from comity.node.messages.escaping import escape_inline
from comity.protocol.bodies.outcome import Cause, OutcomeKind
from comity.protocol.serialization.name_escaping import unescape_column_name

_OUTCOME_BY_EFFECT: Final[Mapping[str, OutcomeKind]] = {
    "refuses": OutcomeKind.REFUSE,
    "defers": OutcomeKind.DEFER,
}
"""By the effect of one of Comity's own causes: the mode that it leads to."""
_BLOCKING_OUTCOMES: Final[Mapping[str, OutcomeKind]] = {
    "refuse": OutcomeKind.REFUSE,
    "defer": OutcomeKind.DEFER,
}
"""By an outcome that does not let the step run: the mildest mode of a cause that leads to it."""


def select_causes_to_display(
    core: CoalitionCore, causes: Iterable[Cause], outcome: str = "", epoch: bytes = b""
) -> list[CodedReason]:
    """The causes with their sentences: first those that refuse, then those that defer, then those that restrict.

    Args:
        outcome: leaves out causes that did not lead to this outcome. For example, a rule that restricts is no reason
            for a refusal, unless it leaves no column.
        epoch: that of the vote. Its rules may have had other sentences than those in force.
    """
    ranked = rank_causes_by_outcome(core, causes)
    mildest = _BLOCKING_OUTCOMES.get(outcome, OutcomeKind.EXECUTE)
    is_empty = any(cause.code == "extent_empty" for _, cause in ranked)

    def is_relevant_cause(outcome_kind: OutcomeKind, cause: Cause) -> bool:
        return (
            outcome_kind is OutcomeKind.EXECUTE
            or outcome_kind.rank <= mildest.rank
            or (is_empty and "columns" in cause.parameters)
        )

    explanations = core.record_set.get_rule_descriptions(epoch) if epoch else core.get_rule_explanations()
    selected = [cause for outcome_kind, cause in ranked if is_relevant_cause(outcome_kind, cause)] or [
        cause for _, cause in ranked
    ]
    reasons = (convert_cause_to_reason(cause, explanations) for cause in selected)
    return [
        _explain_empty_output(reason, selected) if reason.code == "extent_empty" else reason
        for reason in reasons
    ]


def _explain_empty_output(reason: CodedReason, causes: Sequence[Cause]) -> CodedReason:
    """Add the withheld columns and a remedy. The cause's own sentence is frozen, because reports contain it."""
    names = {name for cause in causes for name in str(cause.parameters.get("columns", "")).split(",") if name}
    if not names:
        return reason
    columns = format_truncated_list([escape_inline(unescape_column_name(name)) for name in sorted(names)])
    message = f"{reason.message}. The withheld columns include {columns}"
    if any(cause.code == "personal_kept" or "column_classes" in cause.parameters for cause in causes):
        message += (
            ". If SQL in this step or upstream extracts these columns from a whole-row struct or JSON"
            " value, each one inherits the classes of the entire row. Select the columns by name instead,"
            " and deduplicate with row_number()"
        )
    return replace(reason, message=message)


def annotate_causes_with_outcomes(core: CoalitionCore, causes: Iterable[CodedReason]) -> list[VoteCause]:
    """Causes for programs, each with the outcome that its rule asks for."""
    rule_outcomes = get_rule_outcomes(core)
    return [
        {**reason_to_json(cause), "mode": str(rule_outcomes.get((cause.rule, cause.code), ""))}
        for cause in causes
    ]


def rank_causes_by_outcome(core: CoalitionCore, causes: Iterable[Cause]) -> list[tuple[OutcomeKind, Cause]]:
    """Each cause with the mode that it leads to, the strictest first.

    The mode is *execute* if a cause only explains, or if its rule is not in force any more.
    """
    rule_outcomes = get_rule_outcomes(core)

    def get_outcome_kind(cause: Cause) -> OutcomeKind:
        page = find_catalog_entry(cause.code, "cause")
        return rule_outcomes.get(
            (cause.rule, cause.code), _OUTCOME_BY_EFFECT.get(page.effect if page else "", OutcomeKind.EXECUTE)
        )

    return sorted(((get_outcome_kind(cause), cause) for cause in causes), key=lambda pair: pair[0].rank)


def get_rule_outcomes(core: CoalitionCore) -> dict[tuple[str, str], OutcomeKind]:
    """By the id of a rule in force, and by the reason that it gives: the mode that it asks for."""
    rules = (rule for bundle in core.policies for rule in bundle.rules.rules)
    return {(rule.id, rule.effects.reason): rule.effects.mode for rule in rules}
