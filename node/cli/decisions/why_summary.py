"""Formats the summary line of `comity why`: what happened to an asset, column, intent, or run, and why.

The line reports only what the node has observed. It calls an asset *written* only if there is a materialization record.
It calls a column *dropped* only if that record lists the table's columns. `comity.node.cli.decisions.why_asset_states`
interprets the node's response, and this module produces the text.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import replace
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
    if explanations[0]["what"] != "asset":
        return _format_run_summary(explanations)
    column = next((explanation["column"] for explanation in explanations if explanation["column"]), "")
    if not column:
        return _format_asset_summary(merge_asset_summaries(map(summarize_asset, explanations)))

    # A column is described as it is in the current version.
    summaries = [summarize_asset(explanation, use_current_version=True) for explanation in explanations]
    summary = merge_asset_summaries(summaries)
    if not any(map(is_outdated, explanations)):
        return _format_column_summary(summary, column)

    # The advice about a stricter policy comes last, and only once.
    other_notes = tuple(note for note in summary.notes if note != STRICTER_POLICY_NOTE)
    line = _format_column_summary(replace(summary, notes=other_notes), column)
    return f"{line} {STRICTER_POLICY_NOTE}"


def _format_run_summary(explanations: Sequence[WhyResponse]) -> str:
    """Summarize a run or an intent in one line: how many assets were written, and which asset has the worst state."""
    first = explanations[0]
    run = f"Run {quote_if_needed(first['name'])}" if first["what"] == "run" else ""
    summaries = _summarize_outputs(explanations)

    # Report a stop that no asset's state explains.
    if run and (stop := _describe_unexplained_stop(run, explanations, summaries)):
        return stop
    if not summaries:
        return f"{run} has no intents on this node."

    # Select the asset to describe. Extracts for queries count only if there is nothing else.
    stored = [part for part in summaries if part.state not in (AssetState.SERVED, AssetState.OFFERED)]
    summaries = stored or summaries
    worst = min(summaries, key=lambda summary: (summary.state, not summary.effects))
    description = _format_asset_summary(worst)

    # Count the writes, unless there is only one asset or the list of intents is incomplete.
    if len(summaries) == 1 or any(explanation["intents_more"] for explanation in explanations):
        return f"{run}: {description}" if run else description
    written = [part for part in summaries if part.state in _WRITTEN_STATES]
    action = "adopted" if worst.is_adoption else "recorded writes for"
    count = f"{run or 'The step'} has {action} {len(written)} of {len(summaries)} requested assets."
    if worst.state is AssetState.WRITTEN and not worst.effects:
        return count
    return f"{count} {description}"


def _summarize_outputs(explanations: Sequence[WhyResponse]) -> list[AssetSummary]:
    """Return one summary for each asset of each step, combining the coalitions' responses."""
    by_asset_and_step: dict[tuple[str, str], list[AssetSummary]] = {}
    for explanation in explanations:
        for summary in iter_asset_summaries(explanation):
            by_asset_and_step.setdefault((summary.asset, summary.step), []).append(summary)
    return [merge_asset_summaries(parts) for parts in by_asset_and_step.values()]


def _describe_unexplained_stop(
    run: str, explanations: Sequence[WhyResponse], summaries: Sequence[AssetSummary]
) -> str:
    """Describe the first reported failure that the assets' summaries don't cover, or return an empty string."""
    if any(summary.state in (AssetState.REFUSED, AssetState.FAILED) for summary in summaries):
        return ""
    finished_steps = {
        summary.step
        for summary in summaries
        if summary.state <= AssetState.STOPPED or summary.state is AssetState.WRITTEN
    }
    for explanation in explanations:
        for refusal in explanation["refused"]:
            step = refusal["step"]
            if is_step_failure(refusal) and step not in finished_steps:
                where = f"at step {quote_if_needed(step)}" if step else "before its first step"
                first_line = refusal["message"].partition("\n")[0]
                return _append_reasons(f"{run} was stopped {where}", [first_line])
    return ""


def _format_asset_summary(summary: AssetSummary) -> str:
    copies = dict.fromkeys(sentence for _, sentence in summary.copies)
    return " ".join((_describe_asset_state(summary), *copies, *summary.notes))


def _describe_asset_state(summary: AssetSummary) -> str:
    from comity.protocol.pooling.records import is_site_response_asset

    name = summary.label
    if summary.state in _STATE_TEMPLATES:
        return _append_reasons(_STATE_TEMPLATES[summary.state].format(name), summary.reasons)

    # In every other state the asset has a permit, which may have restrictions.
    restrictions = _format_restrictions(summary.effects)
    reasons = _list_restriction_reasons(summary.effects)
    if summary.is_adoption:
        return _describe_adoption(summary, restrictions, reasons)
    permitted = f"{name} was permitted {restrictions}" if restrictions else f"{name} was permitted"
    if summary.state in _UNWRITTEN_STATE_PHRASES:
        return _append_reasons(f"{permitted}, {_UNWRITTEN_STATE_PHRASES[summary.state]}", reasons)

    # The asset was written. Claim that restrictions were applied only if Comity observed that.
    if not restrictions and is_site_response_asset(summary.asset):
        return f"{name} was written as the response to a pooled query."
    if not restrictions:
        return f"{name} was written without restrictions."
    if summary.is_checked:
        return f"{_append_reasons(permitted, reasons)} {_CHECKED_ONLY_NOTE}"
    if summary.columns:
        return _append_reasons(f"{name} was written {restrictions}", reasons)
    line = _append_reasons(f"{permitted}, and written", reasons)
    return f"{line} {_UNOBSERVED_COLUMNS_NOTE}"


def _describe_adoption(summary: AssetSummary, restrictions: str, reasons: Sequence[str]) -> str:
    if summary.state in _WRITTEN_STATES:
        sentences = [f"{summary.label} was adopted.", ADOPTION_MESSAGE]
    else:
        sentences = [f"{summary.label} has not been adopted.", _NOT_ADOPTED_NOTE]
    if restrictions:
        sentences.append(_append_reasons(f"The permit allows the asset only {restrictions}", reasons))
    return " ".join(sentences)


def _list_restriction_reasons(effects: Iterable[PermitEffect]) -> list[str]:
    reasons: list[str] = []
    for effect in effects:
        reasons.extend(effect.reasons)
    if len(set(reasons)) > REASONS_MAX:
        # Listing only some of the rules would suggest that they explain all of the effects.
        return ["several rules apply"]
    return reasons


def _format_restrictions(effects: Iterable[PermitEffect]) -> str:
    """Describe a permit's restrictions on a table as the end of a sentence, such as "without the column email"."""
    names: dict[str, list[str]] = {}
    for effect in _select_strictest_effects(effects):
        names.setdefault(effect.action, []).append(quote_if_needed(effect.column))
    parts = [_format_restriction(action, columns) for action, columns in names.items()]
    if len(parts) > 1:
        return f"{', '.join(parts[:-1])} and {parts[-1]}"
    return "".join(parts)


def _format_restriction(action: str, columns: Sequence[str]) -> str:
    if action not in _COLUMN_ACTION_VERBS:
        return action
    noun = "columns" if len(columns) > 1 else "column"
    listed = f"the {noun} {format_truncated_list(columns)}"
    if action == DROPPED:
        return f"without {listed}"
    return f"with {listed} {action}"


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
    if summary.state not in _WRITTEN_STATES and summary.state not in _UNWRITTEN_STATE_PHRASES:
        name = quote_if_needed(column)
        return f"There is no record of what happened to the column {name}. {_format_asset_summary(summary)}"

    # Find the strictest action that the permit applies to the column, and the reasons for it.
    key = column.casefold()
    effects = [effect for effect in summary.effects if effect.column.casefold() == key]
    action = next((effect.action for effect in _select_strictest_effects(effects)), "")
    reasons: list[str] = []
    for effect in effects:
        if effect.action == action:
            reasons.extend(effect.reasons)

    # Describe the column from the record, or only from the permit if no record lists the columns.
    copies = [sentence for copy, sentence in summary.copies if copy.casefold() == key]
    if not summary.columns:
        line = _describe_permitted_column(summary, column, action, reasons)
        sentences = [line, _explain_unknown_columns(summary)]
    elif summary.is_adoption:
        sentences = [_describe_adopted_column(summary, column, action, reasons)]
    elif action:
        sentences = [_describe_column_action(summary, column, action, reasons)]
    else:
        sentences = [_describe_unrestricted_column(summary, column, has_copies=bool(copies))]

    # Add what else is known about the column and the version.
    sentences += copies
    if summary.state is AssetState.INVALIDATED:
        sentences.append("This version was invalidated.")
    return " ".join(sentences)


def _has_column(names: Iterable[str], column: str) -> bool:
    return column.casefold() in map(str.casefold, names)


def _explain_undeclared_column(summary: AssetSummary, column: str) -> str:
    """Explain why the intent doesn't cover a column, or return an empty string if it does."""
    if _has_column(summary.declared, column):
        return ""
    if summary.is_listed:
        return _NOT_ALLOWLISTED_REASON
    if summary.declared:
        return "neither the asset definition nor any policy lists it"
    # An intent that declares no columns covers all of them.
    return ""


def _describe_permitted_column(
    summary: AssetSummary, column: str, action: str, reasons: Sequence[str]
) -> str:
    """Describe what a permit says about a column, without claiming that it was applied."""
    name = quote_if_needed(column)
    permit = f"The permit for {summary.label}"
    if action:
        return _append_reasons(f"{permit} {_COLUMN_ACTION_VERBS[action]} the column {name}", reasons)
    if cause := _explain_undeclared_column(summary, column):
        return f"{permit} does not include the column {name}: {cause}."
    if summary.declared:
        return f"{permit} allows the column {name}."
    return (
        f"The records for {summary.label} do not mention a column named {name}, and the permit does not"
        " forbid it."
    )


def _explain_unknown_columns(summary: AssetSummary) -> str:
    if summary.state in _WRITTEN_STATES:
        return _UNOBSERVED_COLUMNS_NOTE
    if summary.is_adoption:
        return "The data has not been adopted."
    return "No write has been recorded."


def _describe_unrestricted_column(summary: AssetSummary, column: str, *, has_copies: bool) -> str:
    """Describe a column of a written version, when the permit has no action for that column."""
    name = quote_if_needed(column)
    asset = summary.label
    if _has_column(summary.columns, column):
        return f"The column {name} of {asset} was kept."
    if has_copies:
        return f"{asset} has no column named {name}."
    cause = _explain_undeclared_column(summary, column) or _explain_missing_column(summary)
    columns = format_truncated_list([quote_if_needed(other) for other in summary.columns])
    return f"{asset} has no column named {name}: {cause}. Its columns are {columns}."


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
    presence = "present" if _has_column(summary.columns, column) else "absent"
    line = f"The column {quote_if_needed(column)} was {presence} when {summary.label} was adopted."
    if not action:
        return line
    return _append_reasons(f"{line} The permit requires the column to be {action}", reasons)


def _describe_column_action(summary: AssetSummary, column: str, action: str, reasons: Sequence[str]) -> str:
    """Describe what was done to a column of a written version, such as masking or dropping it, and why.

    A column is called *withheld* only if the materialization record shows that the step's table contained it.
    """
    name = quote_if_needed(column)
    asset = summary.label
    if summary.is_checked:
        line = (
            f"The permit for {asset} does not allow the column {name}, which was absent when Comity checked"
            " the table"
        )
        return _append_reasons(line, reasons)
    if action != DROPPED:
        return _append_reasons(f"The column {name} of {asset} was {action}", reasons)

    # The column was dropped. The record may show whether the step returned it.
    if summary.unnamed_count is None:
        line = _append_reasons(f"The permit for {asset} does not allow the column {name}", reasons)
        sentences = [line, "The table was written without that column."]
    elif _has_column(summary.withheld, column):
        sentences = [_append_reasons(f"The column {name} of {asset} was withheld", reasons)]
    else:
        sentences = [
            f"{asset} has no column named {name}, because the step did not return it.",
            _append_reasons("The permit would have dropped it anyway", reasons),
        ]
    if not _has_column((*summary.withheld, *summary.absent_disallowed), column):
        sentences.append(_RENAMED_COLUMN_NOTE)
    return " ".join(sentences)


def _append_reasons(opening: str, reasons: Iterable[str]) -> str:
    """Complete the sentence `opening` with up to `REASONS_MAX` distinct reasons."""
    unique = list(dict.fromkeys(reasons))
    if not any(unique):
        return _end_sentence(opening)
    if len(unique) == 1:
        return _end_sentence(f"{opening}: {unique[0]}")
    clauses = [_format_clause(reason) for reason in unique[:REASONS_MAX]]
    sentence = f"{opening}: {'; '.join(clauses)}."
    if len(unique) > REASONS_MAX:
        return f"{sentence} Other reasons also apply."
    return sentence


def _end_sentence(text: str) -> str:
    """Add a period, unless the text has one at its end or before the ID of its rule."""
    message, _ = _split_rule_id(text)
    if text.endswith(".") or _has_full_stop(message):
        return text
    return f"{text}."


def _format_clause(reason: str) -> str:
    """Format a reason for the middle of a sentence, where it has no period."""
    message, rule_id = _split_rule_id(reason)
    if _has_full_stop(message):
        return message.removesuffix(".") + rule_id
    return reason


def _split_rule_id(reason: str) -> tuple[str, str]:
    """Split a reason such as "No emails. [pii]" before the space and bracket. A step reports both as one string."""
    message, bracket, rest = reason.rpartition(" [")
    if bracket and rest.endswith("]") and rest.count("]") == 1:
        return message, bracket + rest
    return reason, ""


def _has_full_stop(message: str) -> bool:
    """Check whether a message ends with a period that isn't part of an ellipsis."""
    return message.endswith(".") and not message.endswith("..")
