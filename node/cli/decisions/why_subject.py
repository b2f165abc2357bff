"""Implements `comity why --subject`, which lists the automated decisions about one person.

The person's ID never leaves this process.
"""

from __future__ import annotations

import difflib
from typing import Final

import typer

from comity.libraries.data_subjects.subject_index import canonicalize_subject
from comity.libraries.phrases import format_count
from comity.node.cli.terminal.errors import NEGATIVE
from comity.node.cli.terminal.formatting import format_asset_partition, format_time, shorten_id
from comity.node.cli.terminal.options import CommonOptions
from comity.node.cli.terminal.output import Console, print_output
from comity.node.client.subject_client import iter_indexed_versions
from comity.node.client.subject_index_schemas import DecisionInput, SubjectDecision, SubjectReport
from comity.node.messages.escaping import quote_if_needed
from comity.node.node_dir.subject_indexes import search_subject_index
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.name_escaping import parse_asset_partition

INPUTS_SHOWN_MAX: Final = 10

_STATE_PHRASES: Final = {
    "replaced": "was replaced",
    "rolled_back": "was invalidated and rolled back",
    "quarantined": "was invalidated and quarantined",
}
_PROBLEM_PHRASES: Final = {
    "missing": "its index is missing or unreadable",
    "changed": "its index has been modified",
    "key_missing": "the secret used to build its index is missing from the node directory",
}


def show_subject_decisions(at: CommonOptions, subject: str, what: str) -> None:
    """Print the asset versions that contain an automated decision about the person whose ID is `subject`.

    `what` limits the search to one asset or partition. If it is empty, all indexed assets are searched.

    Raises:
        ConfigError: if `subject` is empty, or if no version of `what` has a subject index.
        typer.Exit: if an index could not be searched, which means that the list may be incomplete.
    """
    if not (text := canonicalize_subject(subject)):
        raise ConfigError(
            "--subject is empty. Pass the value that identifies the person in the asset's subject column."
        )
    signing = at.load_signing_context()
    asset, partition = parse_asset_partition(what)
    report: SubjectReport = {"searched": 0, "decisions": [], "unchecked": []}
    for version in iter_indexed_versions(signing.create_reader_client(), asset):
        if partition not in (None, version["partition"]):
            continue
        match = search_subject_index(signing.home, bytes.fromhex(version["index"]), text)
        if isinstance(match, str):
            report["unchecked"].append({**version, "problem": match})
            continue
        column, has_subject = match
        report["searched"] += 1
        if has_subject:
            report["decisions"].append({**version, "column": column})
    if what and not report["searched"] and not report["unchecked"]:
        indexed = {
            format_asset_partition(row["asset"], row["partition"])
            for row in iter_indexed_versions(signing.create_reader_client())
        }
        suggestions = ", ".join(difflib.get_close_matches(what, indexed, 5, 0)) or "none"
        raise ConfigError(
            f"No version of {what!r:.120} has a subject index. Similar assets that have one: {suggestions}."
        )
    print_output(report, at.as_json, lambda out: _print_subject_report(out, report))
    if report["unchecked"]:
        raise typer.Exit(NEGATIVE)


def _print_subject_report(out: Console, report: SubjectReport) -> None:
    if not report["searched"] and not report["unchecked"]:
        out.print(
            "None of your asset versions has a subject index. To index an asset, set its comity/subject"
            " metadata to the name of the column that identifies people."
        )
        return
    for decision in report["decisions"]:
        _print_subject_decision(out, decision)
    for skipped in report["unchecked"]:
        out.print(
            f"Skipped {_format_version(skipped)} from {format_time(skipped['at'])},"
            f" because {_PROBLEM_PHRASES[skipped['problem']]}."
        )
    searched = format_count(report["searched"], "version")
    out.print(
        f"Searched {searched} and found decisions about this person in {len(report['decisions'])} of them."
    )
    if report["unchecked"]:
        out.print("The results are incomplete. Restore subjects/ and keys/data.secret in the node directory.")


def _print_subject_decision(out: Console, decision: SubjectDecision) -> None:
    realm = "" if decision["realm"] == "production" else f", in {decision['realm']}"
    out.print(f"{format_time(decision['at'])}  {_format_version(decision)}{realm}")
    out.print(f"  purpose   {decision['purpose']}")
    out.print(f"  requester {decision['requester'] or 'unknown (the intent was pruned)'}")
    out.print(f"  code      {shorten_id(decision['code']) or 'unknown (the intent was pruned)'}")
    for version in decision["inputs"][:INPUTS_SHOWN_MAX]:
        out.print(f"  input     {_format_version(version)}")
    if (more := len(decision["inputs"]) - INPUTS_SHOWN_MAX) > 0:
        out.print(f"  input     {more} more (use --json to list all)")
    out.print(f"  permit    {shorten_id(decision['permit'])}")
    rows = f"the rows where column {quote_if_needed(decision['column'])} identifies this person"
    if decision["state"] == "current":
        out.print(f"  decision  in the current table: {rows}")
    else:
        out.print(
            f"  decision  this version {_STATE_PHRASES[decision['state']]}. If your store still has it, see {rows}"
        )


def _format_version(version: DecisionInput) -> str:
    if not version["asset"]:
        return f"a version that this node has no record of ({shorten_id(version['actuation'])})"
    asset_label = format_asset_partition(version["asset"], version["partition"])
    return f"{asset_label}, generation {version['generation']} ({shorten_id(version['actuation'])})"
