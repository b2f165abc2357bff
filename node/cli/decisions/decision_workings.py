"""The origin of votes in sentences, as `comity decision show --working` prints it. `--json` has the codes."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any, Final

from comity.node.cli.terminal.output import Console
from comity.node.cli.terminal.words import counted, short, slot_of, statement_said, term, when

if TYPE_CHECKING:
    from comity.node.client.reason_answers import (
        DecisionWorkings,
        JudgedClass,
        JudgedOutcome,
        JudgedWeight,
        ReasonedTerm,
        WorkingAdverse,
        WorkingAuthority,
        WorkingEvidence,
    )

TIER_MAX: Final = 3
_MODES: Final = {
    "execute": "may be written",
    "restrict": "may be written in part",
    "defer": "has to wait",
    "refuse": "may not be written",
}
_RECOGNISED: Final = {
    2: "Reference values recognise the code and its packages",
    0: "Nobody publishes reference values for the code",
    33: "No reference values recognise the code with its packages",
}
_SUPPORTS: Final = {
    "authority_class": "the requester holds {}",
    "continuity": "the requester's credential renews an earlier one",
    "tier": "the trust tier is {}",
    "observation": "{} reported that it is good",
}
"""The reasons for a part of the weight, by code."""


def say_workings(out: Console, said: DecisionWorkings) -> None:
    """Print the workings of a round of votes."""
    for vote in said["votes_missing"]:
        out.print(f"The decision names the vote {short(vote)}, which is not held here.")
    for working in said["workings"]:
        _say_working(out, working)


def _say_working(out: Console, said: Any) -> None:
    names = ", ".join(vote["member"] for vote in said["votes"])
    if not said["computed"]:
        problem = said["problem"]
        out.print(f"This node cannot judge again how {names} voted: {problem['message'] or problem['code']}.")
        for gone in said["missing"]:
            why = (
                "was erased here"
                if gone["why"] == "erased"
                else "is not held here, nor by a reachable member"
            )
            out.print(f"  The record {short(gone['record'])} {why}.")
        return
    out.print(
        f"This node judged again how {names} voted for {when(said['t'])}, under epoch {said['epoch']} and on"
        f" {counted(said['relied'], 'record')}:"
    )
    for vote in said["votes"]:
        same = "equal to the signed vote to the byte"
        other = f"DIFFERS from the signed vote in {', '.join(vote['differs'])}"
        if "engine" in vote["differs"]:
            other += f": it was judged by engine {short(vote['engine'])}, here is {short(said['engine'])}"
        out.print(f"  {vote['member']}: {same if vote['equal'] else other}")
    _say_authority(out, said["authority"])
    _say_evidence(out, said["evidence"])
    for each in said["approvals"]:
        counts = f"counts for {', '.join(each['classes'])}"
        why = counts if each["counts"] else f"does not count: {_not_counted(each['because'])}"
        out.print(f"  The approval {short(each['approval'])} of {each['member']} {why}.")
    if not said["approvals"] and said["authority"]["problem"] is None:
        out.print("  Nobody has approved it.")
    _say_adverse(out, said["adverse"])
    for each in said["classes"]:
        _say_class(out, each)


def _not_counted(code: str) -> str:
    """Return why a record does not count."""
    from comity.node.messages.sentences import NOT_COUNTED, cause_sentence

    return NOT_COUNTED.get(code) or cause_sentence(code, {}) or code


def _say_problem(out: Console, problem: ReasonedTerm | None) -> None:
    if problem is not None:
        out.print(f"  So it {_MODES[problem['mode']]}: {term(problem)}.")


def _say_authority(out: Console, said: WorkingAuthority) -> None:
    for level, link in enumerate(said["credentials"]):
        role = "asks under" if level == 0 else "has delegated to them, under"
        until = f"the credential {short(link['credential'])}, until {when(link['not_after'])}"
        out.print(
            f"  {link['subject']} ({link['kind']}) {role} {until}. It is for {', '.join(link['classes'])}."
        )
        if link["struck"]:
            out.print(f"    This credential does not count: {_not_counted(link['struck'])}.")
    ticket = said["ticket"]
    if ticket is not None:
        out.print(
            f"  The launch ticket {short(ticket['ticket'])} allows the run until {when(ticket['not_after'])}."
        )
    _say_problem(out, said["problem"])


def _say_evidence(out: Console, said: WorkingEvidence) -> None:
    for each in said["attestations"]:
        out.print(
            f"  {each['member']} measured the process: Python {each['python']},"
            f" {counted(each['distributions_count'], 'package')} ({short(each['distributions'])}) and"
            f" {counted(each['code_files'], 'file')} of code ({short(each['code'])})."
        )
    if said["attestations"]:
        found = _RECOGNISED.get(said["executables"], f"The result for the code is {said['executables']}")
        age = {"fresh": " The measurement is fresh.", "stale": " The measurement is too old."}
        out.print(f"  {found}: trust tier {said['tier']}.{age.get(said['freshness'], '')}")
        say_lines(out, said.get("lines", ()))
    else:
        out.print(f"  Nobody measured the process that does the work: trust tier {said['tier']}.")
    _say_problem(out, said["problem"])


def say_lines(out: Console, lines: Iterable[Mapping[str, Any]]) -> None:
    """Print the checks of evidence. An arrow marks the one that decides the tier."""
    for line in lines:
        limit = (
            f" (tier {line['tier']}{' at most' if line['tier'] else ''})" if line["tier"] < TIER_MAX else ""
        )
        out.print(
            f"  {'->' if line['deciding'] else '  '} {line['check'].replace('_', ' ')}: {line['text']}{limit}"
        )


def _say_adverse(out: Console, said: WorkingAdverse) -> None:
    for each in said["records"]:
        what = f"{each['kind']} {each['outcome']}".rstrip().replace("_", " ")
        about = ", ".join(short(subject) for subject in each["about"])
        out.print(
            f"  This counts against it: {what} {short(each['record'])} of {each['member']}, about {about}."
        )
    for struck in said["struck"]:
        out.print(
            f"    The record {short(struck['record'])} does not count: {_not_counted(struck['because'])}."
        )
    if said["more_than_named"]:
        out.print("    More records count against it than a vote can name.")
    if not said["records"] and not said["struck"]:
        out.print("  Nothing counts against it.")


def _say_code(out: Console, said: JudgedClass) -> None:
    for each in said.get("statements", ()):
        out.print(f"    Its code is {statement_said(each)} ({short(each['record'])}).")


def _say_class(out: Console, said: JudgedClass) -> None:
    items = "" if said["items"] == 1 else f" ({said['items']} partitions)"
    out.print(f"  {said['asset']}{items} {_outcome(said['outcome'])}.")
    if "without_adverse" in said:
        out.print(f"    If nothing counted against it, it {_outcome(said['without_adverse'])}.")
    for cause in said["outcome"]["causes"]:
        if not cause["rule"]:
            # Causes of rules are printed below, with their policy.
            out.print(f"    because {term(cause)}")
    for need in said["outcome"]["needs"]:
        out.print(f"    It needs {term(need)}.")
    _say_code(out, said)
    _say_weight(out, said["weight"], said["weight_min"])
    if said["input_checks"]:
        out.print(f"    Its inputs passed these checks: {', '.join(said['input_checks'])}.")
    for each in said["policies"]:
        whose = "" if each["of"] == "epoch" else f" of the owner {each['of']}"
        out.print(f"    By the policy {each['name']}{whose} ({short(each['digest'])}), it {_outcome(each)}.")
        for cause in each["causes"]:
            out.print(f"      because {term(cause)}")
        for obligation in each["obligations"]:
            out.print(f"      under the obligation: {term(obligation)}")
    for read in said["inputs"]:
        _say_input(out, read)
    for step in said["transitions"]:
        gives = (
            "waives its consent right"
            if step["type"] == "release"
            else f"allows trust tier {step['tier_to']}"
        )
        out.print(f"    {step['member']} {gives}, with the transition {short(step['transition'])}.")
    if said["live"]:
        out.print(
            f"    These owners consent by their vote, and a permit needs it: {', '.join(said['live'])}."
        )
    if said["outcome"]["mode"] == "refuse":
        return
    state = said["state"]
    out.print(
        f"    The result belongs to {', '.join(state['owners'])}. It has trust tier {state['tier']}, the environment"
        f" {state['realm']} and {', '.join(state['data_classes']) or 'no'} as its data class."
    )


def _say_weight(out: Console, said: JudgedWeight, least: int) -> None:
    """Print the weight as a number from 0 to 1, and its parts."""
    parts = [
        f"{part['ppm'] / 1e6:g} because {_SUPPORTS.get(part['code'], part['code']).format(part['source'])}"
        for part in said["terms"]
    ]
    listed = f": {', '.join(parts)}" if parts else ""
    out.print(f"    Its weight is {said['ppm'] / 1e6:g}, and {least / 1e6:g} is needed{listed}.")


def _outcome(said: JudgedOutcome) -> str:
    """Return what may be done, with the columns that are left if the mode restricts."""
    columns = f", with the columns {', '.join(said['columns'])}" if said["columns"] else ""
    return _MODES[said["mode"]] + (columns if said["mode"] == "restrict" else "")


def _say_input(out: Console, said: Any) -> None:
    if said["problem"] is not None:
        out.print(f"    Its input {short(said['actuation'])} cannot be used: {term(said['problem'])}.")
        return
    state = said["state"]
    slot = slot_of(said["asset"], said["partition"])
    out.print(
        f"    It is made from {slot}, generation {said['generation']} ({short(said['actuation'])}). The lineage is"
        f" verified. Owners: {', '.join(state['owners'])}; trust tier {state['tier']}."
    )
