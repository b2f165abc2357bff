"""The first line of `comity why`: what became of an asset, a column, an intent or a run, and the reason.

The line says only what the node has seen. An asset is *written* if a record says so, and a column was *dropped* only if
that record names the columns of the table. `why_verdicts` reads the node's answer, and this module has the sentences.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Final

from comity.node.cli.decisions.why_verdicts import (
    DROPPED,
    OUTDATED,
    Effect,
    State,
    Verdict,
    is_of_copy,
    is_outdated,
    joined,
    verdict_on_asset,
    verdicts_of,
)
from comity.node.client.problems import first_of
from comity.node.messages.escaping import named

if TYPE_CHECKING:
    from comity.node.client.reason_answers import Reasons

REASONS_MAX: Final = 2
"""The number of reasons in the line. The lines below it have all of them."""

_FULL_STOP: Final = re.compile(r"(?<!\.)\.(?=( \[[^]]*\])?\Z)")
"""The end of a reason's sentence, which the id of its rule may follow."""
_SENTENCES: Final = {
    State.REFUSED: "{} was refused",
    State.FAILED: "The step for {} failed after it was permitted",
    State.STOPPED: "The step for {} was stopped",
    State.INVALIDATED: "{} was invalidated",
    State.DEFERRED: "{} is deferred",
    State.HELD: "{} is not decided yet, because too few members have voted",
    State.UNASKED: "{} is waiting, and the members cannot be asked yet",
    State.ASKING: "{} is not decided yet, and the members are being asked",
    State.SEEN: "{} was requested by a partner, and no decision is known here",
    State.BARRED: "{} was permitted, but the permit no longer counts. Run the step again",
    State.EXPIRED: "The request for {} has expired without a decision",
    State.WITHDRAWN: "The request for {} was withdrawn before a decision",
    State.RECORDED: "{} was written, but this node does not hold its request or its permit",
    State.AUDITED: "{} is in audit mode, so no rule is enforced and no write is recorded",
    State.UNGOVERNED: "{} is not governed: no policy covers it, so Comity neither decides nor records its writes",
    State.UNKNOWN: "{} is governed, but this node knows no request for it and no write",
}
_UNWRITTEN: Final = {
    State.SERVED: "and was read for queries, which stores no version",
    State.OFFERED: "only to be read for questions",
    State.BEGUN: "and its step has started, but no write is recorded",
    State.LAPSED: "but the permit has expired and no write is recorded",
    State.PERMITTED: "but no write is recorded yet",
}
_UNSEEN: Final = "Comity has not seen the columns of this version."
_CHECKED: Final = "Comity only checked the table, and saw that it keeps to the permit."
_IF_RENAMED: Final = (
    "If this column was renamed before it had its class, its values may remain under another name."
)
_FATES: Final = {
    DROPPED: "drops",
    "masked": "masks",
    "pseudonymized": "pseudonymizes",
    "generalized": "generalizes",
}
"""The things that can happen to a column, from the strictest on."""


def first_line(answers: Sequence[Reasons]) -> str:
    """Answer the question in one line, from the answers of one coalition or of several."""
    found = answers[0]
    if any("realm" not in each for each in answers):
        return "The node runs an earlier version of Comity. Restart it to get the answer in one line."
    if found["what"] != "asset":
        return _of_steps(answers)
    if column := next((each["column"] for each in answers if each["column"]), ""):
        line = _of_column(joined(verdict_on_asset(each, of_version=True) for each in answers), column)
        return f"{line.replace(f' {OUTDATED}', '')} {OUTDATED}" if any(map(is_outdated, answers)) else line
    return _of_asset(joined(map(verdict_on_asset, answers)))


def _of_steps(answers: Sequence[Reasons]) -> str:
    """Name the asset of a run or an intent that has fared worst, and count the assets that were written."""
    found, by_slot = answers[0], dict[tuple[str, str], list[Verdict]]()
    for verdict in (each for answer in answers for each in verdicts_of(answer)):
        by_slot.setdefault((verdict.asset, verdict.step), []).append(verdict)
    verdicts = [joined(each) for each in by_slot.values()]
    run = f"Run {named(found['name'])}" if found["what"] == "run" else ""
    refusals = [said for each in answers for said in each["refused"] if not is_of_copy(said)]
    failed = {each.step for each in verdicts if each.state <= State.STOPPED or each.state is State.WRITTEN}
    if run and (others := [said for said in refusals if said["step"] not in failed]):
        where = f"at the step {named(others[0]['step'])}" if others[0]["step"] else "before its first step"
        if not any(each.state in (State.REFUSED, State.FAILED) for each in verdicts):
            return _because(f"{run} was stopped {where}", [others[0]["message"].partition("\n")[0]])
    if not verdicts:
        return f"{run} has no intent that this node knows."
    verdicts = [
        verdict for verdict in verdicts if verdict.state not in (State.SERVED, State.OFFERED)
    ] or verdicts
    worst = min(verdicts, key=lambda verdict: (verdict.state, not verdict.effects))
    if len(verdicts) == 1 or any(each["intents_more"] for each in answers):
        return f"{run}: {_of_asset(worst)}" if run else _of_asset(worst)
    written = sum(each.state in (State.WRITTEN, State.TAINTED, State.INVALIDATED) for each in verdicts)
    count = f"{run or 'The step'} has a recorded write for {written} of {len(verdicts)} requested assets."
    return count if worst.state is State.WRITTEN and not worst.effects else f"{count} {_of_asset(worst)}"


def _of_asset(verdict: Verdict) -> str:
    from comity.protocol.pooling.records import is_answer

    name, limits = verdict.label, _limits(verdict.effects)
    reasons = [reason for each in verdict.effects for reason in each.reasons]
    if len(set(reasons)) > REASONS_MAX:
        # Some of the rules would seem to explain all effects.
        reasons = ["several rules apply"]
    if verdict.state in _SENTENCES:
        said = _because(_SENTENCES[verdict.state].format(name), verdict.reasons)
    elif verdict.state in _UNWRITTEN:
        said = _because(f"{name} was permitted{limits}, {_UNWRITTEN[verdict.state]}", reasons)
    elif not limits and is_answer(verdict.asset):
        said = f"{name} was written as the answer to a question."
    elif not limits:
        said = f"{name} was written, and no rule restricted it."
    elif verdict.is_checked:
        said = _because(f"{name} was permitted{limits}", reasons) + f" {_CHECKED}"
    elif verdict.columns:
        said = _because(f"{name} was written{limits}", reasons)
    else:
        said = _because(f"{name} was permitted{limits}, and written", reasons) + f" {_UNSEEN}"
    return " ".join((said, *dict.fromkeys(sentence for _, sentence in verdict.copies), *verdict.notes))


def _limits(effects: Iterable[Effect]) -> str:
    """Say how a permit restricts a table, as the end of a sentence."""
    names: dict[str, list[str]] = {}
    for effect in _strictest(effects):
        names.setdefault(effect.fate, []).append(named(effect.column))
    parts: list[str] = []
    for fate, columns in names.items():
        listed = f"the column{'s' * (len(columns) > 1)} {first_of(columns)}"
        parts.append(
            f"without {listed}" if fate == DROPPED else f"with {listed} {fate}" if fate in _FATES else fate
        )
    return f" {', '.join(parts[:-1])} and {parts[-1]}" if len(parts) > 1 else "".join(f" {p}" for p in parts)


def _strictest(effects: Iterable[Effect]) -> list[Effect]:
    """Keep the strictest effect on each column, and each effect on rows once."""
    order = list(_FATES)
    found: dict[str, Effect] = {}
    for effect in sorted(
        effects, key=lambda effect: order.index(effect.fate) if effect.fate in order else len(order)
    ):
        found.setdefault(effect.column.casefold() or effect.fate, effect)
    return list(found.values())


def _of_column(verdict: Verdict, column: str) -> str:
    name, asset, key = named(column), verdict.label, column.casefold()
    is_written = verdict.state in (State.WRITTEN, State.TAINTED, State.INVALIDATED)
    if not is_written and verdict.state not in _UNWRITTEN:
        return f"No record says what became of the column {name}. {_of_asset(verdict)}"
    about = [each for each in verdict.effects if each.column.casefold() == key]
    fate = next((each.fate for each in _strictest(about)), "")
    reasons = [reason for each in about if each.fate == fate for reason in each.reasons]
    is_declared = not verdict.declared or key in {each.casefold() for each in verdict.declared}
    copies = [sentence for copy, sentence in verdict.copies if copy.casefold() == key]
    if not verdict.columns:
        if fate:
            answer = _because(f"The permit for {asset} {_FATES[fate]} the column {name}", reasons)
        elif not is_declared:
            answer = (
                f"The permit for {asset} has no column {name}: neither the definition nor a policy names it."
            )
        elif verdict.declared:
            answer = f"The permit for {asset} allows the column {name}."
        else:
            answer = (
                f"The records of {asset} do not know a column {name}, and the permit has no rule against it."
            )
        answer += f" {_UNSEEN}" if is_written else " No write is recorded."
    elif fate and verdict.is_checked:
        answer = (
            f"The permit for {asset} does not allow the column {name}, and Comity saw the table without it"
        )
        answer = _because(answer, reasons)
    elif fate:
        # No record says whether the step returned a column that its permit drops.
        became = "is withheld" if fate == DROPPED else f"was {fate}"
        answer = _because(f"The column {name} of {asset} {became}", reasons)
        is_unread = key not in map(str.casefold, verdict.withheld)
        answer += f" {_IF_RENAMED}" if fate == DROPPED and is_unread else ""
    elif key in {each.casefold() for each in verdict.columns}:
        answer = f"The column {name} of {asset} was kept."
    elif copies:
        answer = f"{asset} has no column {name}."
    else:
        cause = "no rule drops it, so an input lacks it or the step left it out"
        if not verdict.declared and verdict.effects:
            cause = "no rule names it: an input lacks it, the step left it out, or SQL made it from a withheld column"
        cause = "Comity saw the table without it" if verdict.is_checked else cause
        cause = cause if is_declared else "neither the definition nor a policy names it"
        answer = f"{asset} has no column {name}: {cause}. Its columns are {first_of([*map(named, verdict.columns)])}."
    return " ".join(
        (answer, *copies, *["This version was invalidated."] * (verdict.state is State.INVALIDATED))
    )


def _because(opening: str, reasons: Iterable[str]) -> str:
    """End a sentence with its first reasons."""
    every = list(dict.fromkeys(reasons))
    if len(every) > 1:
        clauses = [_FULL_STOP.sub("", reason) for reason in every[:REASONS_MAX]]
        return f"{opening}: {'; '.join(clauses)}." + " There are more reasons." * (len(every) > REASONS_MAX)
    text = f"{opening}: {every[0]}" if any(every) else opening
    return text if text.endswith((".", "]")) else f"{text}."
