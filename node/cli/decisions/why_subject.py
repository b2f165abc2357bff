"""`comity why --subject`: the decisions about one person. The subject stays in this process."""

from __future__ import annotations

import difflib
from typing import Final

import typer

from comity.node.cli.terminal.errors import NEGATIVE
from comity.node.cli.terminal.options import CommonOptions
from comity.node.cli.terminal.output import Console, show
from comity.node.cli.terminal.words import counted, short, slot_of, when
from comity.node.client.subject_forms import DecisionInput, SubjectDecision, SubjectReport
from comity.node.home.subject_indexes import search
from comity.node.messages.escaping import named
from comity.node.subjects.subject_client import indexed_versions
from comity.node.subjects.subject_index import subject_text
from comity.protocol.errors import ConfigError
from comity.protocol.writing.spelling import asset_and_partition

INPUTS_SHOWN_MAX: Final = 10

_STATES: Final = {
    "replaced": "was replaced",
    "rolled_back": "was invalidated and rolled back",
    "quarantined": "was invalidated and quarantined",
}
_PROBLEMS: Final = {
    "missing": "its index is missing or cannot be read",
    "changed": "its index was changed",
    "key_missing": "the node directory lacks the secret that its index was made with",
}


def about_subject(at: CommonOptions, subject: str, what: str) -> None:
    """List the versions that hold a decision about a subject. `what` is an asset, a partition of one, or empty.

    Raises:
        ConfigError: the subject is empty, or no version of `what` has an index.
        typer.Exit: an index could not be searched, so the list may be incomplete.
    """
    if not (text := subject_text(subject)):
        raise ConfigError("--subject is empty: give the value that the column of subjects has for the person")
    hand = at.hand()
    asset, partition = asset_and_partition(what)
    report: SubjectReport = {"searched": 0, "decisions": [], "unchecked": []}
    for version in indexed_versions(hand.reader(), asset):
        if partition not in (None, version["partition"]):
            continue
        match = search(hand.home, bytes.fromhex(version["index"]), text)
        if isinstance(match, str):
            report["unchecked"].append({**version, "problem": match})
            continue
        column, has_subject = match
        report["searched"] += 1
        if has_subject:
            report["decisions"].append({**version, "column": column})
    if what and not report["searched"] and not report["unchecked"]:
        indexed = {slot_of(row["asset"], row["partition"]) for row in indexed_versions(hand.reader())}
        near = ", ".join(difflib.get_close_matches(what, indexed, 5, 0)) or "none"
        raise ConfigError(
            f"no version of {what!r:.120} has an index of subjects; the nearest with one: {near}"
        )
    show(report, at.as_json, lambda out: _say_report(out, report))
    if report["unchecked"]:
        raise typer.Exit(NEGATIVE)


def _say_report(out: Console, report: SubjectReport) -> None:
    if not report["searched"] and not report["unchecked"]:
        out.print(
            "No version of your assets has an index of subjects. An asset gets one if its metadata"
            " comity/subject names a column."
        )
        return
    for decision in report["decisions"]:
        _say_decision(out, decision)
    for left in report["unchecked"]:
        out.print(f"Not searched: {_version(left)} of {when(left['at'])}: {_PROBLEMS[left['problem']]}.")
    searched = counted(report["searched"], "version")
    out.print(f"Searched {searched}, and found a decision about this subject in {len(report['decisions'])}.")
    if report["unchecked"]:
        out.print("The answer is incomplete. Restore subjects/ and keys/data.secret in the node directory.")


def _say_decision(out: Console, decision: SubjectDecision) -> None:
    realm = "" if decision["realm"] == "production" else f", in {decision['realm']}"
    out.print(f"{when(decision['at'])}  {_version(decision)}{realm}")
    out.print(f"  purpose   {decision['purpose']}")
    out.print(f"  asked by  {decision['requester'] or 'not known: the intent was pruned'}")
    out.print(f"  code      {short(decision['code']) or 'not known: the intent was pruned'}")
    for version in decision["inputs"][:INPUTS_SHOWN_MAX]:
        out.print(f"  from      {_version(version)}")
    if (more := len(decision["inputs"]) - INPUTS_SHOWN_MAX) > 0:
        out.print(f"  from      {more} more, which --json lists")
    out.print(f"  permit    {short(decision['permit'])}")
    rows = f"the rows with this subject in the column {named(decision['column'])}"
    if decision["state"] == "current":
        out.print(f"  decision  in the current table: {rows}")
    else:
        out.print(f"  decision  this version {_STATES[decision['state']]}. If your store has kept it: {rows}")


def _version(version: DecisionInput) -> str:
    if not version["asset"]:
        return f"a version that this node has no record of ({short(version['actuation'])})"
    slot = slot_of(version["asset"], version["partition"])
    return f"{slot}, generation {version['generation']} ({short(version['actuation'])})"
