"""`comity why --subject`: the decisions about one person. The subject stays in this process."""

from __future__ import annotations

import difflib
from typing import Final

import typer

from comity.node.cli.terminal.errors import NEGATIVE
from comity.node.cli.terminal.formatting import counted, short, slot_of, when
from comity.node.cli.terminal.options import CommonOptions
from comity.node.cli.terminal.output import Console, show
from comity.node.client.subject_index_schemas import DecisionInput, SubjectDecision, SubjectReport
from comity.node.data_subjects.subject_client import indexed_versions
from comity.node.data_subjects.subject_index import subject_text
from comity.node.messages.escaping import named
from comity.node.node_dir.subject_indexes import search
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.name_escaping import asset_and_partition

INPUTS_SHOWN_MAX: Final = 10

_STATES: Final = {
    "replaced": "was replaced",
    "rolled_back": "was invalidated and rolled back",
    "quarantined": "was invalidated and quarantined",
}
_PROBLEMS: Final = {
    "missing": "its index is missing or unreadable",
    "changed": "its index has been modified",
    "key_missing": "the secret used to build its index is missing from the node directory",
}


def about_subject(at: CommonOptions, subject: str, what: str) -> None:
    """List the versions that hold a decision about a subject. `what` is an asset, a partition of one, or empty.

    Raises:
        ConfigError: the subject is empty, or no version of `what` has an index.
        typer.Exit: an index could not be searched, so the list may be incomplete.
    """
    if not (text := subject_text(subject)):
        raise ConfigError(
            "--subject is empty. Pass the value that identifies the person in the asset's subject column."
        )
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
            f"No version of {what!r:.120} has a subject index. Similar assets that have one: {near}."
        )
    show(report, at.as_json, lambda out: _say_report(out, report))
    if report["unchecked"]:
        raise typer.Exit(NEGATIVE)


def _say_report(out: Console, report: SubjectReport) -> None:
    if not report["searched"] and not report["unchecked"]:
        out.print(
            "None of your asset versions has a subject index. To index an asset, set its comity/subject"
            " metadata to the name of the column that identifies people."
        )
        return
    for decision in report["decisions"]:
        _say_decision(out, decision)
    for left in report["unchecked"]:
        out.print(f"Skipped {_version(left)} from {when(left['at'])}, because {_PROBLEMS[left['problem']]}.")
    searched = counted(report["searched"], "version")
    out.print(
        f"Searched {searched} and found decisions about this person in {len(report['decisions'])} of them."
    )
    if report["unchecked"]:
        out.print("The results are incomplete. Restore subjects/ and keys/data.secret in the node directory.")


def _say_decision(out: Console, decision: SubjectDecision) -> None:
    realm = "" if decision["realm"] == "production" else f", in {decision['realm']}"
    out.print(f"{when(decision['at'])}  {_version(decision)}{realm}")
    out.print(f"  purpose   {decision['purpose']}")
    out.print(f"  requester {decision['requester'] or 'unknown (the intent was pruned)'}")
    out.print(f"  code      {short(decision['code']) or 'unknown (the intent was pruned)'}")
    for version in decision["inputs"][:INPUTS_SHOWN_MAX]:
        out.print(f"  input     {_version(version)}")
    if (more := len(decision["inputs"]) - INPUTS_SHOWN_MAX) > 0:
        out.print(f"  input     {more} more (use --json to list all)")
    out.print(f"  permit    {short(decision['permit'])}")
    rows = f"the rows where column {named(decision['column'])} identifies this person"
    if decision["state"] == "current":
        out.print(f"  decision  in the current table: {rows}")
    else:
        out.print(
            f"  decision  this version {_STATES[decision['state']]}. If your store still has it, see {rows}"
        )


def _version(version: DecisionInput) -> str:
    if not version["asset"]:
        return f"a version that this node has no record of ({short(version['actuation'])})"
    slot = slot_of(version["asset"], version["partition"])
    return f"{slot}, generation {version['generation']} ({short(version['actuation'])})"
