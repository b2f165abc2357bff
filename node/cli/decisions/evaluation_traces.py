"""The evaluation traces of votes, as `comity decision show --working` prints them. `--json` has the codes."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any, Final

from comity.node.cli.terminal.output import Console
from comity.node.cli.terminal.words import counted, short, slot_of, statement_text, term, when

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


def say_traces(out: Console, decision: DecisionWorkings) -> None:
    """Print the evaluation traces of a round of votes."""
    for vote in decision["votes_missing"]:
        out.print(f"The decision names the vote {short(vote)}, which is not held here.")
    for working in decision["workings"]:
        _say_working(out, working)


def _say_working(out: Console, working: Any) -> None:
    names = ", ".join(vote["member"] for vote in working["votes"])
    if not working["computed"]:
        problem = working["problem"]
        out.print(f"This node cannot judge again how {names} voted: {problem['message'] or problem['code']}.")
        for gone in working["missing"]:
            is_erased = gone["why"] == "erased"
            why = "was erased here" if is_erased else "is not held here, nor by a reachable member"
            out.print(f"  The record {short(gone['record'])} {why}.")
        return
    out.print(
        f"This node judged again how {names} voted for {when(working['t'])}, under epoch {working['epoch']} and on"
        f" {counted(working['relied'], 'record')}:"
    )
    for vote in working["votes"]:
        same = "equal to the signed vote to the byte"
        other = f"DIFFERS from the signed vote in {', '.join(vote['differs'])}"
        if "engine" in vote["differs"]:
            other += f": it was judged by engine {short(vote['engine'])}, here is {short(working['engine'])}"
        out.print(f"  {vote['member']}: {same if vote['equal'] else other}")
    _say_authority(out, working["authority"])
    _say_evidence(out, working["evidence"])
    for entry in working["approvals"]:
        counts = f"counts for {', '.join(entry['classes'])}"
        why = counts if entry["counts"] else f"does not count: {_why_uncounted(entry['because'])}"
        out.print(f"  The approval {short(entry['approval'])} of {entry['member']} {why}.")
    if not working["approvals"] and working["authority"]["problem"] is None:
        out.print("  Nobody has approved it.")
    _say_adverse(out, working["adverse"])
    for entry in working["classes"]:
        _say_class(out, entry)


def _why_uncounted(code: str) -> str:
    from comity.node.messages.sentences import NOT_COUNTED, cause_sentence

    return NOT_COUNTED.get(code) or cause_sentence(code, {}) or code


def _say_problem(out: Console, problem: ReasonedTerm | None) -> None:
    if problem is not None:
        out.print(f"  So it {_MODES[problem['mode']]}: {term(problem)}.")


def _say_authority(out: Console, authority: WorkingAuthority) -> None:
    for level, link in enumerate(authority["credentials"]):
        role = "asks under" if level == 0 else "has delegated to them, under"
        until = f"the credential {short(link['credential'])}, until {when(link['not_after'])}"
        out.print(
            f"  {link['subject']} ({link['kind']}) {role} {until}. It is for {', '.join(link['classes'])}."
        )
        if link["struck"]:
            out.print(f"    This credential does not count: {_why_uncounted(link['struck'])}.")
    ticket = authority["ticket"]
    if ticket is not None:
        out.print(
            f"  The launch ticket {short(ticket['ticket'])} allows the run until {when(ticket['not_after'])}."
        )
    _say_problem(out, authority["problem"])


def _say_evidence(out: Console, evidence: WorkingEvidence) -> None:
    for attestation in evidence["attestations"]:
        out.print(
            f"  {attestation['member']} measured the process: Python {attestation['python']},"
            f" {counted(attestation['distributions_count'], 'package')} ({short(attestation['distributions'])}) and"
            f" {counted(attestation['code_files'], 'file')} of code ({short(attestation['code'])})."
        )
    if evidence["attestations"]:
        code = evidence["executables"]
        recognition = _RECOGNISED.get(code, f"The result for the code is {code}")
        age = {"fresh": " The measurement is fresh.", "stale": " The measurement is too old."}
        out.print(f"  {recognition}: trust tier {evidence['tier']}.{age.get(evidence['freshness'], '')}")
        say_checks(out, evidence.get("lines", ()))
    else:
        out.print(f"  Nobody measured the process that does the work: trust tier {evidence['tier']}.")
    _say_problem(out, evidence["problem"])


def say_checks(out: Console, lines: Iterable[Mapping[str, Any]]) -> None:
    """Print the checks of evidence. An arrow marks the one that decides the tier."""
    for line in lines:
        tier, arrow = line["tier"], "->" if line["deciding"] else "  "
        limit = f" (tier {tier}{' at most' if tier else ''})" if tier < TIER_MAX else ""
        out.print(f"  {arrow} {line['check'].replace('_', ' ')}: {line['text']}{limit}")


def _say_adverse(out: Console, adverse: WorkingAdverse) -> None:
    for record in adverse["records"]:
        what = f"{record['kind']} {record['outcome']}".rstrip().replace("_", " ")
        about = ", ".join(short(subject) for subject in record["about"])
        out.print(
            f"  This counts against it: {what} {short(record['record'])} of {record['member']}, about {about}."
        )
    for struck in adverse["struck"]:
        out.print(
            f"    The record {short(struck['record'])} does not count: {_why_uncounted(struck['because'])}."
        )
    if adverse["more_than_named"]:
        out.print("    More records count against it than a vote can name.")
    if not adverse["records"] and not adverse["struck"]:
        out.print("  Nothing counts against it.")


def _say_code(out: Console, group: JudgedClass) -> None:
    for statement in group.get("statements", ()):
        out.print(f"    Its code is {statement_text(statement)} ({short(statement['record'])}).")


def _say_class(out: Console, group: JudgedClass) -> None:
    items = "" if group["items"] == 1 else f" ({group['items']} partitions)"
    out.print(f"  {group['asset']}{items} {_outcome(group['outcome'])}.")
    if "without_adverse" in group:
        out.print(f"    If nothing counted against it, it {_outcome(group['without_adverse'])}.")
    for cause in group["outcome"]["causes"]:
        if not cause["rule"]:
            # Causes of rules are printed below, with their policy.
            out.print(f"    because {term(cause)}")
    for need in group["outcome"]["needs"]:
        out.print(f"    It needs {term(need)}.")
    _say_code(out, group)
    _say_weight(out, group["weight"], group["weight_min"])
    if group["input_checks"]:
        out.print(f"    Its inputs passed these checks: {', '.join(group['input_checks'])}.")
    for policy in group["policies"]:
        whose = "" if policy["of"] == "epoch" else f" of the owner {policy['of']}"
        out.print(
            f"    By the policy {policy['name']}{whose} ({short(policy['digest'])}), it {_outcome(policy)}."
        )
        for cause in policy["causes"]:
            out.print(f"      because {term(cause)}")
        for obligation in policy["obligations"]:
            out.print(f"      under the obligation: {term(obligation)}")
    for read in group["inputs"]:
        _say_input(out, read)
    for step in group["transitions"]:
        gives = (
            "waives its consent right"
            if step["type"] == "release"
            else f"allows trust tier {step['tier_to']}"
        )
        out.print(f"    {step['member']} {gives}, with the transition {short(step['transition'])}.")
    if group["live"]:
        out.print(
            f"    These owners consent by their vote, and a permit needs it: {', '.join(group['live'])}."
        )
    if group["outcome"]["mode"] == "refuse":
        return
    state = group["state"]
    out.print(
        f"    The result belongs to {', '.join(state['owners'])}. It has trust tier {state['tier']}, the environment"
        f" {state['realm']} and {', '.join(state['data_classes']) or 'no'} as its data class."
    )


def _say_weight(out: Console, weight: JudgedWeight, least: int) -> None:
    """Print the weight as a number from 0 to 1, and its parts."""
    parts = [
        f"{part['ppm'] / 1e6:g} because {_SUPPORTS.get(part['code'], part['code']).format(part['source'])}"
        for part in weight["terms"]
    ]
    listed = f": {', '.join(parts)}" if parts else ""
    out.print(f"    Its weight is {weight['ppm'] / 1e6:g}, and {least / 1e6:g} is needed{listed}.")


def _outcome(outcome: JudgedOutcome) -> str:
    """Return what may be done, with the columns that are left if the mode restricts."""
    columns = f", with the columns {', '.join(outcome['columns'])}" if outcome["columns"] else ""
    return _MODES[outcome["mode"]] + (columns if outcome["mode"] == "restrict" else "")


def _say_input(out: Console, version: Any) -> None:
    if version["problem"] is not None:
        out.print(f"    Its input {short(version['actuation'])} cannot be used: {term(version['problem'])}.")
        return
    state = version["state"]
    slot = slot_of(version["asset"], version["partition"])
    out.print(
        f"    It is made from {slot}, generation {version['generation']}"
        f" ({short(version['actuation'])}). The lineage is"
        f" verified. Owners: {', '.join(state['owners'])}; trust tier {state['tier']}."
    )
