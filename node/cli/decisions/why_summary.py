"""Formats the summary line of `comity why`: what happened to an asset, column, intent, or run, and why.

The line reports only what the node has observed. It calls an asset *written* only if there is a materialization record.
It calls a column *dropped* only if that record lists the table's columns. `comity.node.cli.decisions.why_asset_states`
interprets the node's response, and this module produces the text.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Final

from comity.node.cli.decisions.why_asset_states import (
    DROPPED,
    STRICTER_POLICY_NOTE,
    AssetState,
    AssetSummary,
    PermitEffect,
    find_abandoned_wait,
    is_outdated,
    is_step_failure,
    iter_asset_summaries,
    merge_asset_summaries,
    summarize_asset,
)
from comity.node.client.problems import format_truncated_list
from comity.node.messages.escaping import quote_if_needed
from comity.node.messages.stored_data import format_summary_caveat
from comity.node.messages.version_states import ADOPTION_MESSAGE

if TYPE_CHECKING:
    from comity.node.client.explanation_responses import WhyResponse

REASONS_MAX: Final = 2
"""The maximum number of reasons in the summary line. The lines below it list all of them."""

_FULL_STOP: Final = re.compile(r"(?<!\.)\.(?=( \[[^]]*\])?\Z)")
"""Matches the period at the end of a reason, which may be followed by the ID of its rule."""
_STATE_TEMPLATES: Final = {
    AssetState.REFUSED: "{} was refused",
    AssetState.FAILED: "The step for {} failed after it was permitted",
    AssetState.STOPPED: "The step for {} was stopped",
    AssetState.INVALIDATED: "{} was invalidated",
    AssetState.DEFERRED: "{} is deferred",
    AssetState.HELD: "{} is undecided because too few members have voted",
    AssetState.UNASKED: "{} is waiting, and votes cannot be requested yet",
    AssetState.ASKING: "{} is undecided while votes are being collected",
    AssetState.SEEN: "{} was requested by a partner, and this node has not received a decision",
    AssetState.BARRED: "{} was permitted, but the permit is no longer valid. Rerun the step",
    AssetState.EXPIRED: "The request for {} expired without a decision",
    AssetState.SERVED_ELSEWHERE: "The query on {} was served under another permit, so its request was withdrawn",
    AssetState.WITHDRAWN: "The request for {} was withdrawn before it was decided",
    AssetState.RECORDED: "{} was recorded, but its request or permit is not stored on this node",
    AssetState.AUDITED: "{} is in audit mode, so rules are not enforced and writes are not recorded",
    AssetState.UNGOVERNED: (
        "{} is not governed. No policy covers it, so Comity does not evaluate or record its writes"
    ),
    AssetState.UNKNOWN: "{} is governed, but this node has no record of any request or write for it",
}
_UNWRITTEN_STATE_PHRASES: Final = {
    AssetState.SERVED: "and was read for queries without storing a version",
    AssetState.OFFERED: "but only to be read for pooled queries",
    AssetState.BEGUN: "and its step has started, but no write has been recorded",
    AssetState.LAPSED: "but the permit has expired and no write has been recorded",
    AssetState.PERMITTED: "but no write has been recorded yet",
}
_WRITTEN_STATES: Final = (AssetState.WRITTEN, AssetState.TAINTED, AssetState.INVALIDATED)
_UNOBSERVED_COLUMNS_NOTE: Final = "Comity did not observe the columns of this version."
_CHECKED_ONLY_NOTE: Final = (
    "Comity did not modify the table, and only checked that it complies with the permit."
)
_NOT_ADOPTED_NOTE: Final = "If `comity adopt` has finished, its output explains why."
_NOT_ALLOWLISTED_REASON: Final = "it is not in the export's allowlist"
_RENAMED_COLUMN_NOTE: Final = (
    "If this column was renamed before it was classified, its values may still be present under another name."
)
_COLUMN_ACTION_VERBS: Final = {
    DROPPED: "drops",
    "masked": "masks",
    "pseudonymized": "pseudonymizes",
    "generalized": "generalizes",
}
"""The present-tense verb for each action that a permit can apply to a column, strictest first."""


def format_summary_line(explanations: Sequence[WhyResponse]) -> str:
    """Format the one-line summary that `comity why` prints first, from the responses of one or more coalitions."""
    line = _summarize_records(explanations) + format_summary_caveat(explanations)
    if report := find_abandoned_wait(explanations):
        return f"Step {quote_if_needed(report['step'])} gave up waiting in run {quote_if_needed(report['run'])}. {line}"
    return line


def _summarize_records(explanations: Sequence[WhyResponse]) -> str:
    first = explanations[0]
    if any("realm" not in explanation for explanation in explanations):
        return "The node is running an older version of Comity. Restart it to get a one-line summary."
    if first["what"] != "asset":
        return _format_run_summary(explanations)
    if column := next((explanation["column"] for explanation in explanations if explanation["column"]), ""):
        line = _format_column_summary(
            merge_asset_summaries(
                summarize_asset(explanation, use_current_version=True) for explanation in explanations
            ),
            column,
        )
        return (
            f"{line.replace(f' {STRICTER_POLICY_NOTE}', '')} {STRICTER_POLICY_NOTE}"
            if any(map(is_outdated, explanations))
            else line
        )
    return _format_asset_summary(merge_asset_summaries(map(summarize_asset, explanations)))


def _format_run_summary(explanations: Sequence[WhyResponse]) -> str:
    """Summarize a run or an intent in one line: how many assets were written, and which asset has the worst state."""
    first = explanations[0]
    by_asset_and_step = dict[tuple[str, str], list[AssetSummary]]()
    for summary in (part for explanation in explanations for part in iter_asset_summaries(explanation)):
        by_asset_and_step.setdefault((summary.asset, summary.step), []).append(summary)
    summaries = [merge_asset_summaries(parts) for parts in by_asset_and_step.values()]
    run = f"Run {quote_if_needed(first['name'])}" if first["what"] == "run" else ""
    refusals = [row for explanation in explanations for row in explanation["refused"] if is_step_failure(row)]
    failed = {
        part.step
        for part in summaries
        if part.state <= AssetState.STOPPED or part.state is AssetState.WRITTEN
    }
    if run and (others := [row for row in refusals if row["step"] not in failed]):
        where = (
            f"at step {quote_if_needed(others[0]['step'])}" if others[0]["step"] else "before its first step"
        )
        if not any(summary.state in (AssetState.REFUSED, AssetState.FAILED) for summary in summaries):
            return _append_reasons(f"{run} was stopped {where}", [others[0]["message"].partition("\n")[0]])
    if not summaries:
        return f"{run} has no intents on this node."
    summaries = [
        part for part in summaries if part.state not in (AssetState.SERVED, AssetState.OFFERED)
    ] or summaries
    worst = min(summaries, key=lambda summary: (summary.state, not summary.effects))
    if len(summaries) == 1 or any(explanation["intents_more"] for explanation in explanations):
        return f"{run}: {_format_asset_summary(worst)}" if run else _format_asset_summary(worst)
    written = sum(part.state in _WRITTEN_STATES for part in summaries)
    action = "adopted" if worst.is_adoption else "recorded writes for"
    count = f"{run or 'The step'} has {action} {written} of {len(summaries)} requested assets."
    return (
        count
        if worst.state is AssetState.WRITTEN and not worst.effects
        else f"{count} {_format_asset_summary(worst)}"
    )


def _format_asset_summary(summary: AssetSummary) -> str:
    from comity.protocol.pooling.records import is_site_response_asset

    name = summary.label
    restrictions = _format_restrictions(summary.effects)
    reasons = [reason for effect in summary.effects for reason in effect.reasons]
    if len(set(reasons)) > REASONS_MAX:
        # Listing only some of the rules would suggest that they explain all of the effects.
        reasons = ["several rules apply"]
    if summary.state in _STATE_TEMPLATES:
        line = _append_reasons(_STATE_TEMPLATES[summary.state].format(name), summary.reasons)
    elif summary.is_adoption:
        line = (
            f"{name} was adopted. {ADOPTION_MESSAGE}"
            if summary.state in _WRITTEN_STATES
            else f"{name} has not been adopted. {_NOT_ADOPTED_NOTE}"
        )
        if restrictions:
            line += _append_reasons(f" The permit allows the asset only{restrictions}", reasons)
    elif summary.state in _UNWRITTEN_STATE_PHRASES:
        line = _append_reasons(
            f"{name} was permitted{restrictions}, {_UNWRITTEN_STATE_PHRASES[summary.state]}", reasons
        )
    elif not restrictions and is_site_response_asset(summary.asset):
        line = f"{name} was written as the response to a pooled query."
    elif not restrictions:
        line = f"{name} was written without restrictions."
    elif summary.is_checked:
        line = _append_reasons(f"{name} was permitted{restrictions}", reasons) + f" {_CHECKED_ONLY_NOTE}"
    elif summary.columns:
        line = _append_reasons(f"{name} was written{restrictions}", reasons)
    else:
        line = (
            _append_reasons(f"{name} was permitted{restrictions}, and written", reasons)
            + f" {_UNOBSERVED_COLUMNS_NOTE}"
        )
    return " ".join((line, *dict.fromkeys(sentence for _, sentence in summary.copies), *summary.notes))


def _format_restrictions(effects: Iterable[PermitEffect]) -> str:
    """Describe a permit's restrictions on a table as the end of a sentence, such as " without the column email"."""
    names: dict[str, list[str]] = {}
    for effect in _select_strictest_effects(effects):
        names.setdefault(effect.action, []).append(quote_if_needed(effect.column))
    parts: list[str] = []
    for action, columns in names.items():
        listed = f"the {'columns' if len(columns) > 1 else 'column'} {format_truncated_list(columns)}"
        parts.append(
            f"without {listed}"
            if action == DROPPED
            else f"with {listed} {action}"
            if action in _COLUMN_ACTION_VERBS
            else action
        )
    return f" {', '.join(parts[:-1])} and {parts[-1]}" if len(parts) > 1 else "".join(f" {p}" for p in parts)


def _select_strictest_effects(effects: Iterable[PermitEffect]) -> list[PermitEffect]:
    """Filter the changes that a permit makes to a table, keeping only the strictest change for each column.

    Changes that affect rows rather than a column are all kept, without duplicates.
    """
    ranks = {action: rank for rank, action in enumerate(_COLUMN_ACTION_VERBS)}
    strictest: dict[str, PermitEffect] = {}
    for effect in sorted(effects, key=lambda effect: ranks.get(effect.action, len(ranks))):
        strictest.setdefault(effect.column.casefold() or effect.action, effect)
    return list(strictest.values())


def _format_column_summary(summary: AssetSummary, column: str) -> str:
    name = quote_if_needed(column)
    asset = summary.label
    key = column.casefold()
    is_written = summary.state in _WRITTEN_STATES
    if not is_written and summary.state not in _UNWRITTEN_STATE_PHRASES:
        return f"There is no record of what happened to the column {name}. {_format_asset_summary(summary)}"
    column_effects = [effect for effect in summary.effects if effect.column.casefold() == key]
    action = next((effect.action for effect in _select_strictest_effects(column_effects)), "")
    reasons = [reason for effect in column_effects if effect.action == action for reason in effect.reasons]
    allows_any_column = not summary.declared and not summary.is_listed
    is_declared = allows_any_column or key in {other.casefold() for other in summary.declared}
    undeclared = (
        _NOT_ALLOWLISTED_REASON
        if summary.is_listed
        else "neither the asset definition nor any policy lists it"
    )
    copies = [sentence for copy, sentence in summary.copies if copy.casefold() == key]
    permit = f"The permit for {asset}"
    if not summary.columns:
        if action:
            line = _append_reasons(f"{permit} {_COLUMN_ACTION_VERBS[action]} the column {name}", reasons)
        elif not is_declared:
            line = f"{permit} does not include the column {name}: {undeclared}."
        elif summary.declared:
            line = f"{permit} allows the column {name}."
        else:
            line = (
                f"The records for {asset} do not mention a column named {name}, and the permit does not"
                " forbid it."
            )
        unrecorded = (
            "The data has not been adopted." if summary.is_adoption else "No write has been recorded."
        )
        line += f" {_UNOBSERVED_COLUMNS_NOTE if is_written else unrecorded}"
    elif summary.is_adoption:
        line = _describe_adopted_column(summary, column, action, reasons)
    elif action and summary.is_checked:
        line = f"{permit} does not allow the column {name}, which was absent when Comity checked the table"
        line = _append_reasons(line, reasons)
    elif action:
        line = _describe_column_action(summary, column, action, reasons)
    elif key in {other.casefold() for other in summary.columns}:
        line = f"The column {name} of {asset} was kept."
    elif copies:
        line = f"{asset} has no column named {name}."
    else:
        cause = _explain_missing_column(summary) if is_declared else undeclared
        line = (
            f"{asset} has no column named {name}: {cause}. Its columns are"
            f" {format_truncated_list([*map(quote_if_needed, summary.columns)])}."
        )
    invalidated = ["This version was invalidated."] if summary.state is AssetState.INVALIDATED else []
    return " ".join((line, *copies, *invalidated))


def _explain_missing_column(summary: AssetSummary) -> str:
    """Explain why a column is missing from an asset version, when none of the applied rules mentions that column."""
    if summary.is_checked:
        return "it was absent when Comity checked the table"
    if summary.unnamed_count:
        return (
            "either it is one of the withheld columns whose names are not recorded, or the step did not"
            " return it"
        )
    if not summary.declared and summary.effects:
        return (
            "no rule mentions it, so it is missing from an input, the step omitted it, or the SQL derived"
            " it from a withheld column"
        )
    return "no rule drops it, so either it is missing from an input or the step omitted it"


def _describe_adopted_column(summary: AssetSummary, column: str, action: str, reasons: Sequence[str]) -> str:
    """Describe a column of existing data, which Comity neither masked nor dropped."""
    presence = "present" if column.casefold() in map(str.casefold, summary.columns) else "absent"
    line = f"The column {quote_if_needed(column)} was {presence} when {summary.label} was adopted."
    return (
        _append_reasons(f"{line} The permit requires the column to be {action}", reasons) if action else line
    )


def _describe_column_action(summary: AssetSummary, column: str, action: str, reasons: Sequence[str]) -> str:
    """Describe what was done to a column of a written version, such as masking or dropping it, and why.

    A column is called *withheld* only if the materialization record shows that the step's table contained it.
    """
    name = quote_if_needed(column)
    asset = summary.label
    key = column.casefold()
    if action != DROPPED:
        return _append_reasons(f"The column {name} of {asset} was {action}", reasons)
    is_known = key in map(str.casefold, (*summary.withheld, *summary.absent_disallowed))
    if summary.unnamed_count is None:
        line = _append_reasons(f"The permit for {asset} does not allow the column {name}", reasons)
        line += " The table was written without that column."
    elif key in map(str.casefold, summary.withheld):
        line = _append_reasons(f"The column {name} of {asset} was withheld", reasons)
    else:
        line = _append_reasons(
            f"{asset} has no column named {name}, because the step did not return it. The permit would have"
            " dropped it anyway",
            reasons,
        )
    return line if is_known else f"{line} {_RENAMED_COLUMN_NOTE}"


def _append_reasons(opening: str, reasons: Iterable[str]) -> str:
    """Complete the sentence `opening` with up to `REASONS_MAX` distinct reasons."""
    unique = list(dict.fromkeys(reasons))
    if len(unique) > 1:
        clauses = [_FULL_STOP.sub("", reason) for reason in unique[:REASONS_MAX]]
        more = " Other reasons also apply." if len(unique) > REASONS_MAX else ""
        return f"{opening}: {'; '.join(clauses)}.{more}"
    text = f"{opening}: {unique[0]}" if any(unique) else opening
    return text if text.endswith(".") or _FULL_STOP.search(text) else f"{text}."
