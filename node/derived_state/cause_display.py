"""Selects and orders a decision's causes for people and programs: refusals first, then deferrals, then restrictions."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Final

from comity.node.client.json_values import reason_to_json
from comity.node.client.problems import format_truncated_list
from comity.node.client.responses import VoteCause
from comity.node.client.step_schemas import CodedReason
from comity.node.core.core import CoalitionCore
from comity.node.messages.catalog import find_catalog_entry, is_builtin_restriction
from comity.node.messages.coded_reasons import convert_cause_to_reason
from comity.node.messages.escaping import escape_inline
from comity.protocol.bodies.outcome import Cause, OutcomeKind
from comity.protocol.serialization.name_escaping import unescape_column_name

_OUTCOME_BY_EFFECT: Final[Mapping[str, OutcomeKind]] = {
    "refuses": OutcomeKind.REFUSE,
    "defers": OutcomeKind.DEFER,
}
"""The outcome that each of Comity's built-in causes leads to, keyed by the cause's effect."""
_BLOCKING_OUTCOMES: Final[Mapping[str, OutcomeKind]] = {
    "refuse": OutcomeKind.REFUSE,
    "defer": OutcomeKind.DEFER,
}
"""For each outcome that keeps a step from running, the mildest kind of cause that can lead to it."""


def select_causes_to_display(
    core: CoalitionCore, causes: Iterable[Cause], outcome: str = "", epoch: bytes = b""
) -> list[CodedReason]:
    """Return a decision's causes with their messages: refusals first, then deferrals, then restrictions.

    Args:
        outcome: if given, causes that did not lead to this outcome are omitted. For example, a rule that only drops
            columns is omitted from the reasons for a refusal, unless no columns remain.
        epoch: the epoch in which the vote took place. The messages are taken from that epoch's rules, which may differ
            from the active ones.
    """
    ranked = rank_causes_by_outcome(core, causes)
    mildest = _BLOCKING_OUTCOMES.get(outcome, OutcomeKind.EXECUTE)
    is_empty = any(cause.code == "extent_empty" for _, cause in ranked)

    def is_relevant_cause(outcome_kind: OutcomeKind, cause: Cause) -> bool:
        if outcome == "refuse" and is_builtin_restriction(cause.code, cause.rule):
            return is_empty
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
    """Extend the message that says a step's output would be empty, adding the withheld columns and a suggested fix.

    The message is that of the cause `extent_empty`. Its base text also appears in audit reports, so that text can't be
    changed, and the details are appended only for display.
    """
    names = {name for cause in causes for name in str(cause.parameters.get("columns", "")).split(",") if name}
    if not names:
        return reason
    columns = format_truncated_list([escape_inline(unescape_column_name(name)) for name in sorted(names)])
    message = f"{reason.message}. The withheld columns include {columns}"
    if any(cause.code == "personal_kept" or "column_classes" in cause.parameters for cause in causes):
        message += (
            ". A column inherits the classes of its sources, even if it is renamed. If SQL extracts it from a"
            " whole-row struct or JSON value, every column of the row is a source, so select it by name instead"
        )
    return replace(reason, message=message)


def annotate_causes_with_outcomes(core: CoalitionCore, causes: Iterable[CodedReason]) -> list[VoteCause]:
    """Convert causes to JSON-compatible dicts, adding the outcome that each cause leads to.

    The outcome, such as `refuse`, comes from the rule that produced the cause. It is stored under the key `mode`.
    """
    rule_outcomes = get_rule_outcomes(core)
    return [
        {**reason_to_json(cause), "mode": str(rule_outcomes.get((cause.rule, cause.code), ""))}
        for cause in causes
    ]


def rank_causes_by_outcome(core: CoalitionCore, causes: Iterable[Cause]) -> list[tuple[OutcomeKind, Cause]]:
    """Pair each cause with the outcome that it leads to, and sort the pairs with the strictest outcome first.

    The outcome is *execute* if a cause is purely informational, or if its rule is no longer active.
    """
    rule_outcomes = get_rule_outcomes(core)

    def get_outcome_kind(cause: Cause) -> OutcomeKind:
        page = find_catalog_entry(cause.code, "cause")
        return rule_outcomes.get(
            (cause.rule, cause.code), _OUTCOME_BY_EFFECT.get(page.effect if page else "", OutcomeKind.EXECUTE)
        )

    return sorted(((get_outcome_kind(cause), cause) for cause in causes), key=lambda pair: pair[0].rank)


def get_rule_outcomes(core: CoalitionCore) -> dict[tuple[str, str], OutcomeKind]:
    """Return the outcome that each active rule requires, keyed by the rule's ID and reason code."""
    rules = (rule for bundle in core.policies for rule in bundle.rules.rules)
    return {(rule.id, rule.effects.reason): rule.effects.mode for rule in rules}
