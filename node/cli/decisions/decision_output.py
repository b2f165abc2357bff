"""Prints a decision with its votes and causes, for `comity decision show` and `comity why`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from comity.node.cli.decisions.intent_output import (
    OUTCOME_ORDER,
    format_permitted_columns,
    get_vote_cause_label,
)
from comity.node.cli.terminal.formatting import format_asset_partition, format_time
from comity.node.cli.terminal.output import Console

if TYPE_CHECKING:
    from collections.abc import Sequence

    from comity.node.client.explanation_responses import WrittenVersion
    from comity.node.client.responses import CastVote, DecisionDetails, ReasonEntry
    from comity.node.client.step_schemas import CodedReason
    from comity.node.messages.catalog import Family

_SHOW_RULES_COMMAND: Final = "comity coalition show --full"


def print_decision(out: Console, decision: DecisionDetails) -> None:
    """Print a permit or refusal that the user looked up by its ID."""
    out.print(f"{decision['kind'].capitalize()} {decision['decision']}: {decision['outcome']}")
    out.print(f"  for intent {decision['intent']}, requested by {decision['requester']}")
    if decision["expires"]:
        out.print(f"  work must start before {format_time(decision['expires'])}")
    print_decision_details(out, decision, {**decision, "assets": decision["slots"], "open": False})


def print_decision_details(
    out: Console,
    decision: DecisionDetails,
    intent: Any,
    quorum: int = 0,
    *,
    has_failed: bool = False,
    full: bool = True,
    written: Sequence[WrittenVersion] = (),
) -> None:
    """Print a decision with its votes, listing each cause once along with the members that reported it.

    If `full` is false, the output omits a sole member's vote, and the explanations of obligations. It also omits the
    explanations of causes that come from a policy's rules, except when the decision is a refusal. Brief output
    always omits a sole member's vote.
    """
    voters = ", ".join(
        f"{vote['member']} {_get_strictest_outcome(vote)}"
        for vote in sorted(decision["votes"], key=lambda vote: vote["member"])
    )
    missing_count = len(decision["votes_missing"])
    total = len(decision["votes"]) + missing_count
    count = "one vote" if total == 1 else f"{total} votes"
    needed = f" (quorum {quorum})" if quorum else ""
    elsewhere = f"{missing_count} not stored on this node" if missing_count else ""
    vote_summary = ", ".join(filter(None, (voters, elsewhere)))
    shows_votes = total != 1 or (full and not out.is_brief)
    votes = f", with {count}{needed}: {vote_summary}" if shows_votes else ""
    out.print(f"  decided: {decision['outcome']} at {format_time(decision['t'])}{votes}")
    versions_with_counts = (version for version in written if "columns_unnamed" in version)
    fully_returned_assets = {
        version["asset"] for version in versions_with_counts if not version.get("columns_not_allowed")
    }
    if decision["outputs"]:
        out.print("  permitted outputs:")
    for output in decision["outputs"]:
        asset_label = format_asset_partition(output["asset"], output["partition"])
        excluded_label = (
            "withheld" if output["asset"] in fully_returned_assets and not has_failed else "not allowed"
        )
        out.print(
            f"    {output['mode']} {asset_label}: {format_permitted_columns(output, intent, excluded_label)}"
        )
    causes: dict[str, tuple[str, ReasonEntry, set[str]]] = {}
    evaluations = [(group, vote["member"]) for vote in decision["votes"] for group in vote["classes"]]
    # List the causes of a refusal before the causes of a restriction.
    for group, member in sorted(evaluations, key=lambda pair: OUTCOME_ORDER.index(pair[0]["mode"])):
        for cause in group["causes"]:
            key = repr((cause["code"], cause["rule"], sorted(cause["parameters"].items())))
            causes.setdefault(key, (get_vote_cause_label(group, cause), cause, set()))[2].add(member)
    for prefix, reason, members in causes.values():
        suffix = (
            "" if len(members) == len(decision["votes"]) else f" (reported by {', '.join(sorted(members))})"
        )
        if full or not reason["rule"] or decision["outcome"] == "refuse":
            print_reason(out, prefix, reason, suffix, ("cause",), intent)
        else:
            out.print(_format_reason_line(prefix, reason, suffix))
    for obligation in _list_unique_obligations(decision):
        if not full:
            out.print(_format_reason_line("obligation:", obligation, ""))
            continue
        # The usual advice for an obligation is that nobody needs to act, which would be wrong after a failure.
        print_reason(out, "obligation:", obligation, "", ("obligation",), intent, show_advice=not has_failed)


def _list_unique_obligations(decision: DecisionDetails) -> list[ReasonEntry]:
    unique: dict[str, ReasonEntry] = {}
    for output in decision["outputs"]:
        for reason in output["obligations"]:
            unique.setdefault(repr((reason["code"], sorted(reason["parameters"].items()))), reason)
    return list(unique.values())


def _get_strictest_outcome(vote: CastVote) -> str:
    return min((str(group["mode"]) for group in vote["classes"]), key=OUTCOME_ORDER.index)


def _to_coded_reason(reason: Any) -> CodedReason:
    from comity.node.client.step_schemas import CodedReason

    return CodedReason(
        reason["code"], reason.get("parameters", {}), reason.get("rule", ""), reason.get("message", "")
    )


def _format_reason_line(prefix: str, reason: Any, suffix: str) -> str:
    from comity.node.messages.reason_text import describe_cause_with_columns

    coded_reason = _to_coded_reason(reason)
    code = f" [{coded_reason.code}]" if coded_reason.message else ""
    return f"  {prefix} {describe_cause_with_columns(coded_reason)}{code}{suffix}"


def print_reason(
    out: Console,
    prefix: str,
    reason: Any,
    suffix: str,
    families: tuple[Family, ...],
    intent: Any,
    *,
    show_advice: bool = True,
) -> None:
    """Print a cause, an obligation, or a deferred step's unmet requirement, with its code and meaning.

    If `show_advice` is true, also print who can fix the problem and how.
    """
    from comity.node.messages.catalog import find_catalog_entry
    from comity.node.messages.coded_reasons import ROWS_BY_MISSING
    from comity.node.messages.reason_text import format_remedy
    from comity.node.messages.remedies import fill_command_placeholders

    coded_reason = _to_coded_reason(reason)
    out.print(_format_reason_line(prefix, reason, suffix))
    # A policy's author can give a rule any reason code, even a built-in one, so the built-in text may not apply.
    page = (
        find_catalog_entry(coded_reason.code, *families)
        if not coded_reason.rule or coded_reason.code == ROWS_BY_MISSING
        else None
    )
    # An organization that decides alone wrote the policy, and can read it in its own files.
    is_alone = len(intent.get("votes", ())) == 1 and not intent.get("votes_missing")
    if page is None:
        advice = "" if is_alone else f" To read it, run: {_SHOW_RULES_COMMAND}"
        out.print(f"      This rule comes from the policy.{advice}")
        return
    if not intent.get("open", True) and (page.family == "need" or page.effect == "explains"):
        # The intent is already decided or closed, so a fix such as an approval would come too late.
        return
    out.print(f"      {page.meaning}")
    if not show_advice:
        return
    # If the step was already measured, suggesting `govern(defs)` doesn't help. The following lines say which part of
    # the evidence is not recognized.
    how = "" if page.code == "tier" and intent.get("evidence") else f" {page.how}"
    out.print(f"      Who can fix it: {page.who}.{how}")
    fix = format_remedy(coded_reason, intent["intent"]) if "need" in families else ""
    commands = (fix,) if fix.startswith("comity ") else page.commands
    if page.code == "tier":
        # The right command depends on the evidence, so it is printed with the evidence.
        return
    if is_alone:
        commands = [command for command in commands if command != _SHOW_RULES_COMMAND]
    for line in fill_command_placeholders(commands, coded_reason.parameters, intent):
        out.print(f"        {line}")
