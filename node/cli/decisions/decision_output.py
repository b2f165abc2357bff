"""A decision in words, with its votes and causes, as `comity decision show` and `comity why` print it."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from comity.node.cli.decisions.intent_output import MODES, format_permitted_columns, get_vote_cause_label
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
    decided: DecisionDetails,
    asked: Any,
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
        for vote in sorted(decided["votes"], key=lambda vote: vote["member"])
    )
    lost = len(decided["votes_missing"])
    total = len(decided["votes"]) + lost
    count = "one vote" if total == 1 else f"{total} votes"
    needed = f" (quorum {quorum})" if quorum else ""
    elsewhere = f"{lost} not stored on this node" if lost else ""
    named_votes = ", ".join(filter(None, (voters, elsewhere)))
    out.print(
        f"  decided: {decided['outcome']} at {format_time(decided['t'])}, with {count}{needed}: {named_votes}"
    )
    counted = (version for version in written if "columns_unnamed" in version)
    had_all = {version["asset"] for version in counted if not version.get("columns_not_allowed")}
    if decided["outputs"]:
        out.print("  permitted outputs:")
    for output in decided["outputs"]:
        slot = format_asset_partition(output["asset"], output["partition"])
        beyond = "withheld" if output["asset"] in had_all and not has_failed else "not allowed"
        out.print(f"    {output['mode']} {slot}: {format_permitted_columns(output, asked, beyond)}")
    causes: dict[str, tuple[str, ReasonEntry, set[str]]] = {}
    judged = [(group, vote["member"]) for vote in decided["votes"] for group in vote["classes"]]
    # The causes of a refusal come before those of a mere restriction.
    for group, member in sorted(judged, key=lambda pair: MODES.index(pair[0]["mode"])):
        for cause in group["causes"]:
            key = repr((cause["code"], cause["rule"], sorted(cause["parameters"].items())))
            causes.setdefault(key, (get_vote_cause_label(group, cause), cause, set()))[2].add(member)
    for begins, term, members in causes.values():
        whose = (
            "" if len(members) == len(decided["votes"]) else f" (reported by {', '.join(sorted(members))})"
        )
        if full or not term["rule"] or decided["outcome"] == "refuse":
            print_reason(out, begins, term, whose, ("cause",), asked)
        else:
            out.print(_format_reason_line(begins, term, whose))
    for obligation in _list_unique_obligations(decided):
        if not full:
            out.print(_format_reason_line("obligation:", obligation, ""))
            continue
        # An obligation usually asks nothing of anybody. After a failure that would be wrong advice.
        print_reason(out, "obligation:", obligation, "", ("obligation",), asked, is_advised=not has_failed)


def _list_unique_obligations(decided: DecisionDetails) -> list[ReasonEntry]:
    unique: dict[str, ReasonEntry] = {}
    for output in decided["outputs"]:
        for term in output["obligations"]:
            unique.setdefault(repr((term["code"], sorted(term["parameters"].items()))), term)
    return list(unique.values())


def _get_strictest_outcome(vote: CastVote) -> str:
    return min((str(group["mode"]) for group in vote["classes"]), key=MODES.index)


def _to_coded_reason(term: Any) -> CodedReason:
    from comity.node.client.step_schemas import CodedReason

    return CodedReason(
        term["code"], term.get("parameters", {}), term.get("rule", ""), term.get("message", "")
    )


def _format_reason_line(begins: str, term: Any, whose: str) -> str:
    from comity.node.messages.reason_text import describe_cause_with_columns

    form = _to_coded_reason(term)
    code = f" [{form.code}]" if form.message else ""
    return f"  {begins} {describe_cause_with_columns(form)}{code}{whose}"


def print_reason(
    out: Console,
    begins: str,
    term: Any,
    whose: str,
    families: tuple[Family, ...],
    asked: Any,
    *,
    is_advised: bool = True,
) -> None:
    """Print a cause or a need of an intent with its code, its meaning, and, if advised, who can fix it, and how."""
    from comity.node.messages.catalog import find_catalog_entry
    from comity.node.messages.coded_reasons import ROWS_BY_MISSING
    from comity.node.messages.reason_text import format_remedy
    from comity.node.messages.remedies import fill_command_placeholders

    form = _to_coded_reason(term)
    out.print(_format_reason_line(begins, term, whose))
    # The author of a policy may give a rule any reason, even one of Comity's own codes.
    page = find_catalog_entry(form.code, *families) if not form.rule or form.code == ROWS_BY_MISSING else None
    if page is None:
        out.print("      This rule comes from the policy. To read it, run: comity coalition show --full")
        return
    if not asked.get("open", True) and (page.family == "need" or page.effect == "explains"):
        # The intent is decided or over, so a fix such as an approval would come too late.
        return
    out.print(f"      {page.meaning}")
    if not is_advised:
        return
    # If the context was measured, `govern(defs)` is no advice. The next lines say which part nobody recognises.
    how = "" if page.code == "tier" and asked.get("evidence") else f" {page.how}"
    out.print(f"      Who can fix it: {page.who}.{how}")
    deed = format_remedy(form, asked["intent"]) if "need" in families else ""
    deeds = (deed,) if deed.startswith("comity ") else page.commands
    if page.code == "tier":
        # The evidence says which command helps.
        return
    for line in fill_command_placeholders(deeds, form.parameters, asked):
        out.print(f"        {line}")
