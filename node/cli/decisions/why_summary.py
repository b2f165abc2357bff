"""Words the first line of `comity why`: what became of an asset, a column, an intent or a run, and the reason.

The line says only what the node has seen. An asset is *written* if a record says so, and a column was *dropped* only if
that record names the columns of the table. `why_asset_states` reads the node's answer, and this module has the
sentences.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Final

from comity.node.cli.decisions.why_asset_states import (
    DROPPED,
    OUTDATED,
    AssetState,
    AssetSummary,
    PermitEffect,
    is_copy_refusal,
    is_outdated,
    iter_asset_summaries,
    merge_asset_summaries,
    summarize_asset,
)
from comity.node.client.problems import format_truncated_list
from comity.node.messages.escaping import quote_if_needed

if TYPE_CHECKING:
    from comity.node.client.explanation_responses import WhyResponse

REASONS_MAX: Final = 2
"""The number of reasons in the line. The lines below it have all of them."""

_FULL_STOP: Final = re.compile(r"(?<!\.)\.(?=( \[[^]]*\])?\Z)")
"""The end of a reason's sentence, which the id of its rule may follow."""
_SENTENCES: Final = {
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
    AssetState.WITHDRAWN: "The request for {} was withdrawn before it was decided",
    AssetState.RECORDED: "{} was written, but its request or permit is not stored on this node",
    AssetState.AUDITED: "{} is in audit mode, so rules are not enforced and writes are not recorded",
    AssetState.UNGOVERNED: (
        "{} is not governed. No policy covers it, so Comity does not evaluate or record its writes"
    ),
    AssetState.UNKNOWN: "{} is governed, but this node has no record of any request or write for it",
}
_UNWRITTEN: Final = {
    AssetState.SERVED: "and was read for queries without storing a version",
    AssetState.OFFERED: "but only to be read for pooled queries",
    AssetState.BEGUN: "and its step has started, but no write has been recorded",
    AssetState.LAPSED: "but the permit has expired and no write has been recorded",
    AssetState.PERMITTED: "but no write has been recorded yet",
}
_WRITTEN: Final = (AssetState.WRITTEN, AssetState.TAINTED, AssetState.INVALIDATED)
_UNSEEN: Final = "Comity did not observe the columns of this version."
_CHECKED: Final = "Comity did not modify the table, and only checked that it complies with the permit."
_UNLISTED: Final = "it is not in the export's allowlist"
_IF_RENAMED: Final = (
    "If this column was renamed before it was classified, its values may still be present under another name."
)
_FATES: Final = {
    DROPPED: "drops",
    "masked": "masks",
    "pseudonymized": "pseudonymizes",
    "generalized": "generalizes",
}
"""The things that can happen to a column, from the strictest on."""


def format_summary_line(answers: Sequence[WhyResponse]) -> str:
    """Answer the question in one line, from the answers of one coalition or of several."""
    first = answers[0]
    if any("realm" not in answer for answer in answers):
        return "The node is running an older version of Comity. Restart it to get a one-line summary."
    if first["what"] != "asset":
        return _format_run_summary(answers)
    if column := next((answer["column"] for answer in answers if answer["column"]), ""):
        line = _format_column_summary(
            merge_asset_summaries(summarize_asset(answer, of_version=True) for answer in answers), column
        )
        return f"{line.replace(f' {OUTDATED}', '')} {OUTDATED}" if any(map(is_outdated, answers)) else line
    return _format_asset_summary(merge_asset_summaries(map(summarize_asset, answers)))


def _format_run_summary(answers: Sequence[WhyResponse]) -> str:
    """Name the asset of a run or an intent that has the worst state, and count the assets that were written."""
    first, by_slot = answers[0], dict[tuple[str, str], list[AssetSummary]]()
    for verdict in (part for answer in answers for part in iter_asset_summaries(answer)):
        by_slot.setdefault((verdict.asset, verdict.step), []).append(verdict)
    verdicts = [merge_asset_summaries(parts) for parts in by_slot.values()]
    run = f"Run {quote_if_needed(first['name'])}" if first["what"] == "run" else ""
    refusals = [row for answer in answers for row in answer["refused"] if not is_copy_refusal(row)]
    failed = {
        part.step for part in verdicts if part.state <= AssetState.STOPPED or part.state is AssetState.WRITTEN
    }
    if run and (others := [row for row in refusals if row["step"] not in failed]):
        where = (
            f"at step {quote_if_needed(others[0]['step'])}" if others[0]["step"] else "before its first step"
        )
        if not any(verdict.state in (AssetState.REFUSED, AssetState.FAILED) for verdict in verdicts):
            return _append_reasons(f"{run} was stopped {where}", [others[0]["message"].partition("\n")[0]])
    if not verdicts:
        return f"{run} has no intents on this node."
    verdicts = [
        part for part in verdicts if part.state not in (AssetState.SERVED, AssetState.OFFERED)
    ] or verdicts
    worst = min(verdicts, key=lambda verdict: (verdict.state, not verdict.effects))
    if len(verdicts) == 1 or any(answer["intents_more"] for answer in answers):
        return f"{run}: {_format_asset_summary(worst)}" if run else _format_asset_summary(worst)
    written = sum(part.state in _WRITTEN for part in verdicts)
    count = f"{run or 'The step'} has recorded writes for {written} of {len(verdicts)} requested assets."
    return (
        count
        if worst.state is AssetState.WRITTEN and not worst.effects
        else f"{count} {_format_asset_summary(worst)}"
    )


def _format_asset_summary(verdict: AssetSummary) -> str:
    from comity.protocol.pooling.records import is_site_response_asset

    name, limits = verdict.label, _format_restrictions(verdict.effects)
    reasons = [reason for effect in verdict.effects for reason in effect.reasons]
    if len(set(reasons)) > REASONS_MAX:
        # Some of the rules would seem to explain all effects.
        reasons = ["several rules apply"]
    if verdict.state in _SENTENCES:
        line = _append_reasons(_SENTENCES[verdict.state].format(name), verdict.reasons)
    elif verdict.state in _UNWRITTEN:
        line = _append_reasons(f"{name} was permitted{limits}, {_UNWRITTEN[verdict.state]}", reasons)
    elif not limits and is_site_response_asset(verdict.asset):
        line = f"{name} was written as the response to a pooled query."
    elif not limits:
        line = f"{name} was written without restrictions."
    elif verdict.is_checked:
        line = _append_reasons(f"{name} was permitted{limits}", reasons) + f" {_CHECKED}"
    elif verdict.columns:
        line = _append_reasons(f"{name} was written{limits}", reasons)
    else:
        line = _append_reasons(f"{name} was permitted{limits}, and written", reasons) + f" {_UNSEEN}"
    return " ".join((line, *dict.fromkeys(sentence for _, sentence in verdict.copies), *verdict.notes))


def _format_restrictions(effects: Iterable[PermitEffect]) -> str:
    """Say how a permit restricts a table, as the end of a sentence."""
    names: dict[str, list[str]] = {}
    for effect in _select_strictest_effects(effects):
        names.setdefault(effect.fate, []).append(quote_if_needed(effect.column))
    parts: list[str] = []
    for fate, columns in names.items():
        listed = f"the {'columns' if len(columns) > 1 else 'column'} {format_truncated_list(columns)}"
        parts.append(
            f"without {listed}" if fate == DROPPED else f"with {listed} {fate}" if fate in _FATES else fate
        )
    return f" {', '.join(parts[:-1])} and {parts[-1]}" if len(parts) > 1 else "".join(f" {p}" for p in parts)


def _select_strictest_effects(effects: Iterable[PermitEffect]) -> list[PermitEffect]:
    """Keep the strictest effect on each column, and each effect on rows once."""
    ranks = {fate: rank for rank, fate in enumerate(_FATES)}
    strictest: dict[str, PermitEffect] = {}
    for effect in sorted(effects, key=lambda effect: ranks.get(effect.fate, len(ranks))):
        strictest.setdefault(effect.column.casefold() or effect.fate, effect)
    return list(strictest.values())


def _format_column_summary(verdict: AssetSummary, column: str) -> str:
    name, asset, key = quote_if_needed(column), verdict.label, column.casefold()
    is_written = verdict.state in _WRITTEN
    if not is_written and verdict.state not in _UNWRITTEN:
        return f"There is no record of what happened to the column {name}. {_format_asset_summary(verdict)}"
    about = [effect for effect in verdict.effects if effect.column.casefold() == key]
    fate = next((effect.fate for effect in _select_strictest_effects(about)), "")
    reasons = [reason for effect in about if effect.fate == fate for reason in effect.reasons]
    takes_any = not verdict.declared and not verdict.is_listed
    is_declared = takes_any or key in {other.casefold() for other in verdict.declared}
    undeclared = _UNLISTED if verdict.is_listed else "neither the asset definition nor any policy lists it"
    copies = [sentence for copy, sentence in verdict.copies if copy.casefold() == key]
    permit = f"The permit for {asset}"
    if not verdict.columns:
        if fate:
            answer = _append_reasons(f"{permit} {_FATES[fate]} the column {name}", reasons)
        elif not is_declared:
            answer = f"{permit} does not include the column {name}: {undeclared}."
        elif verdict.declared:
            answer = f"{permit} allows the column {name}."
        else:
            answer = (
                f"The records for {asset} do not mention a column named {name}, and the permit does not"
                " forbid it."
            )
        answer += f" {_UNSEEN}" if is_written else " No write has been recorded."
    elif fate and verdict.is_checked:
        answer = f"{permit} does not allow the column {name}, which was absent when Comity checked the table"
        answer = _append_reasons(answer, reasons)
    elif fate:
        answer = _describe_column_action(verdict, column, fate, reasons)
    elif key in {other.casefold() for other in verdict.columns}:
        answer = f"The column {name} of {asset} was kept."
    elif copies:
        answer = f"{asset} has no column named {name}."
    else:
        cause = _explain_missing_column(verdict) if is_declared else undeclared
        answer = (
            f"{asset} has no column named {name}: {cause}. Its columns are"
            f" {format_truncated_list([*map(quote_if_needed, verdict.columns)])}."
        )
    invalidated = ["This version was invalidated."] if verdict.state is AssetState.INVALIDATED else []
    return " ".join((answer, *copies, *invalidated))


def _explain_missing_column(verdict: AssetSummary) -> str:
    """Why a version lacks a column that no rule of the verdict names."""
    if verdict.is_checked:
        return "it was absent when Comity checked the table"
    if verdict.unnamed:
        return (
            "either it is one of the withheld columns whose names are not recorded, or the step did not"
            " return it"
        )
    if not verdict.declared and verdict.effects:
        return (
            "no rule mentions it, so it is missing from an input, the step omitted it, or the SQL derived"
            " it from a withheld column"
        )
    return "no rule drops it, so either it is missing from an input or the step omitted it"


def _describe_column_action(verdict: AssetSummary, column: str, fate: str, reasons: Sequence[str]) -> str:
    """A column is *withheld* only if the record says that the step's table had it."""
    name, asset, key = quote_if_needed(column), verdict.label, column.casefold()
    if fate != DROPPED:
        return _append_reasons(f"The column {name} of {asset} was {fate}", reasons)
    is_known = key in map(str.casefold, (*verdict.withheld, *verdict.lacking))
    if verdict.unnamed is None:
        line = _append_reasons(f"The permit for {asset} does not allow the column {name}", reasons)
        line += " The table was written without that column."
    elif key in map(str.casefold, verdict.withheld):
        line = _append_reasons(f"The column {name} of {asset} was withheld", reasons)
    else:
        line = _append_reasons(
            f"{asset} has no column named {name}, because the step did not return it. The permit would have"
            " dropped it anyway",
            reasons,
        )
    return line if is_known else f"{line} {_IF_RENAMED}"


def _append_reasons(opening: str, reasons: Iterable[str]) -> str:
    """End a sentence with its first reasons."""
    unique = list(dict.fromkeys(reasons))
    if len(unique) > 1:
        clauses = [_FULL_STOP.sub("", reason) for reason in unique[:REASONS_MAX]]
        more = " Other reasons also apply." if len(unique) > REASONS_MAX else ""
        return f"{opening}: {'; '.join(clauses)}.{more}"
    text = f"{opening}: {unique[0]}" if any(unique) else opening
    return text if text.endswith(".") or _FULL_STOP.search(text) else f"{text}."
