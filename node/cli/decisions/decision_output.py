"""A decision in words, with its votes and causes, as `comity decision show` and `comity why` print it."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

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


def print_decision(out: Console, decision: DecisionDetails) -> None:
    """Print a permit or refusal that was asked for by its id."""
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
    """Print a decision with its votes, and each cause once, with the members whose votes name it.

    Without `full`, the explanations of a policy's own rules and of obligations are left out.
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
    out.print(
        f"  decided: {decision['outcome']} at {format_time(decision['t'])}, with {count}{needed}: {vote_summary}"
    )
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
    # The causes of a refusal come before those of a mere restriction.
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
        # An obligation usually asks nothing of anybody. After a failure that would be wrong advice.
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
    """Print a cause or a need of an intent with its code, its meaning, and, if advised, who can fix it, and how."""
    from comity.node.messages.catalog import find_catalog_entry
    from comity.node.messages.coded_reasons import ROWS_BY_MISSING
    from comity.node.messages.reason_text import format_remedy
    from comity.node.messages.remedies import fill_command_placeholders

    coded_reason = _to_coded_reason(reason)
    out.print(_format_reason_line(prefix, reason, suffix))
    # The author of a policy may give a rule any reason, even one of Comity's own codes.
    page = (
        find_catalog_entry(coded_reason.code, *families)
        if not coded_reason.rule or coded_reason.code == ROWS_BY_MISSING
        else None
    )
    if page is None:
        out.print("      This rule comes from the policy. To read it, run: comity coalition show --full")
        return
    if not intent.get("open", True) and (page.family == "need" or page.effect == "explains"):
        # The intent is decided or over, so a fix such as an approval would come too late.
        return
    out.print(f"      {page.meaning}")
    if not show_advice:
        return
    # If the context was measured, `govern(defs)` is no advice. The next lines say which part nobody recognises.
    how = "" if page.code == "tier" and intent.get("evidence") else f" {page.how}"
    out.print(f"      Who can fix it: {page.who}.{how}")
    fix = format_remedy(coded_reason, intent["intent"]) if "need" in families else ""
    commands = (fix,) if fix.startswith("comity ") else page.commands
    if page.code == "tier":
        # The evidence says which command helps.
        return
    for line in fill_command_placeholders(commands, coded_reason.parameters, intent):
        out.print(f"        {line}")
