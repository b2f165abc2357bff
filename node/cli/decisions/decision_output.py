"""A decision in words, with its votes and causes, as `comity decision show` and `comity why` print it."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from comity.node.cli.decisions.intent_output import MODES, because, columns_of
from comity.node.cli.terminal.formatting import slot_of, when
from comity.node.cli.terminal.output import Console

if TYPE_CHECKING:
    from collections.abc import Sequence

    from comity.node.client.explanation_responses import WrittenVersion
    from comity.node.client.responses import CastVote, DecisionDetails, ReasonEntry
    from comity.node.client.step_schemas import CodedReason
    from comity.node.messages.catalog import Family


def say_decision(out: Console, decision: DecisionDetails) -> None:
    """Print a permit or refusal that was asked for by its id."""
    out.print(f"{decision['kind'].capitalize()} {decision['decision']}: {decision['outcome']}")
    out.print(f"  for intent {decision['intent']}, requested by {decision['requester']}")
    if decision["expires"]:
        out.print(f"  work must start before {when(decision['expires'])}")
    say_decided(out, decision, {**decision, "assets": decision["slots"], "open": False})


def say_decided(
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
        f"{vote['member']} {_lowest_mode(vote)}"
        for vote in sorted(decided["votes"], key=lambda vote: vote["member"])
    )
    lost = len(decided["votes_missing"])
    total = len(decided["votes"]) + lost
    count = "one vote" if total == 1 else f"{total} votes"
    needed = f" (quorum {quorum})" if quorum else ""
    elsewhere = f"{lost} not stored on this node" if lost else ""
    named_votes = ", ".join(filter(None, (voters, elsewhere)))
    out.print(f"  decided: {decided['outcome']} at {when(decided['t'])}, with {count}{needed}: {named_votes}")
    counted = (version for version in written if "columns_unnamed" in version)
    had_all = {version["asset"] for version in counted if not version.get("columns_not_allowed")}
    if decided["outputs"]:
        out.print("  permitted outputs:")
    for output in decided["outputs"]:
        slot = slot_of(output["asset"], output["partition"])
        beyond = "withheld" if output["asset"] in had_all and not has_failed else "not allowed"
        out.print(f"    {output['mode']} {slot}: {columns_of(output, asked, beyond)}")
    causes: dict[str, tuple[str, ReasonEntry, set[str]]] = {}
    judged = [(group, vote["member"]) for vote in decided["votes"] for group in vote["classes"]]
    # The causes of a refusal come before those of a mere restriction.
    for group, member in sorted(judged, key=lambda pair: MODES.index(pair[0]["mode"])):
        for cause in group["causes"]:
            key = repr((cause["code"], cause["rule"], sorted(cause["parameters"].items())))
            causes.setdefault(key, (because(group, cause), cause, set()))[2].add(member)
    for begins, term, members in causes.values():
        whose = (
            "" if len(members) == len(decided["votes"]) else f" (reported by {', '.join(sorted(members))})"
        )
        if full or not term["rule"] or decided["outcome"] == "refuse":
            say_term(out, begins, term, whose, ("cause",), asked)
        else:
            out.print(_term_line(begins, term, whose))
    for obligation in _obligations(decided):
        if not full:
            out.print(_term_line("obligation:", obligation, ""))
            continue
        # An obligation usually asks nothing of anybody. After a failure that would be wrong advice.
        say_term(out, "obligation:", obligation, "", ("obligation",), asked, is_advised=not has_failed)


def _obligations(decided: DecisionDetails) -> list[ReasonEntry]:
    unique: dict[str, ReasonEntry] = {}
    for output in decided["outputs"]:
        for term in output["obligations"]:
            unique.setdefault(repr((term["code"], sorted(term["parameters"].items()))), term)
    return list(unique.values())


def _lowest_mode(vote: CastVote) -> str:
    return min((str(group["mode"]) for group in vote["classes"]), key=MODES.index)


def _term_form(term: Any) -> CodedReason:
    from comity.node.client.step_schemas import CodedReason

    return CodedReason(
        term["code"], term.get("parameters", {}), term.get("rule", ""), term.get("message", "")
    )


def _term_line(begins: str, term: Any, whose: str) -> str:
    from comity.node.messages.reason_text import with_columns

    form = _term_form(term)
    code = f" [{form.code}]" if form.message else ""
    return f"  {begins} {with_columns(form)}{code}{whose}"


def say_term(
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
    from comity.node.messages.catalog import page_for
    from comity.node.messages.coded_reasons import ROWS_BY_MISSING
    from comity.node.messages.reason_text import deed_for
    from comity.node.messages.remedies import completed

    form = _term_form(term)
    out.print(_term_line(begins, term, whose))
    # The author of a policy may give a rule any reason, even one of Comity's own codes.
    page = page_for(form.code, *families) if not form.rule or form.code == ROWS_BY_MISSING else None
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
    deed = deed_for(form, asked["intent"]) if "need" in families else ""
    deeds = (deed,) if deed.startswith("comity ") else page.commands
    if page.code == "tier":
        # The evidence says which command helps.
        return
    for line in completed(deeds, form.parameters, asked):
        out.print(f"        {line}")
