"""Implements `comity why --subject`, which lists the decisions about one person and who received their rows.

The person's ID never leaves this process.
"""

from __future__ import annotations

import difflib
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Final

import typer

from comity.libraries.data_subjects.subject_index import canonicalize_subject
from comity.libraries.phrases import format_count
from comity.node.cli.decisions.why_id_kinds import describe_kind_choice
from comity.node.cli.decisions.why_letter import write_letter
from comity.node.cli.decisions.why_recipient_output import FORMAT_HINT, is_unmatched, print_recipient_report
from comity.node.cli.decisions.why_recipients import find_recipients
from comity.node.cli.terminal.errors import NEGATIVE
from comity.node.cli.terminal.formatting import format_asset_partition, format_time, shorten_id
from comity.node.cli.terminal.invocation import VerbatimText, list_all_coalitions
from comity.node.cli.terminal.options import CommonOptions
from comity.node.cli.terminal.output import Console, print_json, print_to_stderr
from comity.node.cli.terminal.time_options import parse_period
from comity.node.client.coalition_choice import filter_active_coalitions, get_coalition_label
from comity.node.client.subject_client import iter_indexed_versions
from comity.node.client.subject_index_schemas import DecisionInput, SubjectDecision, SubjectReport
from comity.node.client.transfer_client import fetch_transfers
from comity.node.client.transfer_schemas import PersonReport, RecipientReport, TransfersResponse
from comity.node.messages.escaping import quote_if_needed
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.node_dir.subject_indexes import search_subject_index
from comity.protocol.errors import ConfigError
from comity.protocol.limits import INT_MAX
from comity.protocol.serialization.name_escaping import parse_asset_partition, unescape_asset_names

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


@dataclass(frozen=True, slots=True)
class SubjectQuery:
    """The options of `comity why --subject`.

    Attributes:
        what: The asset or partition to which the search is limited, or an empty string.
    """

    subject: str = field(repr=False)
    what: str
    id_kinds: Sequence[str]
    since: str
    until: str
    is_letter: bool

    def list_other_arguments(self) -> list[str]:
        """Return the command-line arguments that repeat this query, apart from the ID and its kinds."""
        arguments = [self.what] if self.what else []
        for option, value in (("--since", self.since), ("--until", self.until)):
            if value:
                arguments += [option, value]
        return [*arguments, "--letter"] if self.is_letter else arguments


def show_subject_report(at: CommonOptions, query: SubjectQuery) -> None:
    """Print the automated decisions about a person, and the recipients of that person's rows.

    Raises:
        ConfigError: if an option is invalid, or if `query.what` has neither a subject index nor a recipient.
        typer.Exit: if something could not be searched, which means that the answer may be incomplete.
    """
    if not (person := canonicalize_subject(query.subject)):
        raise ConfigError(
            "--subject is empty. Pass the value that identifies the person in the asset's subject column."
        )
    if query.is_letter and query.what:
        raise ConfigError("A letter must cover all assets. Remove the asset's name, or remove --letter.")
    signing = at.load_signing_context()
    client = signing.create_reader_client()
    transfers = fetch_transfers(client)
    start, end = parse_period(query.since, query.until, transfers.now)
    period = range(start, end if query.until else INT_MAX)

    # Decisions are recorded per coalition, whereas the recipients of all coalitions form one answer.
    sections = {
        label: _find_decisions(replace(at, coalition=coalition), person, query.what, period)
        for label, coalition in _list_coalitions(at, signing.home, transfers).items()
    }
    decisions: SubjectReport = {
        "searched": sum(section["searched"] for section in sections.values()),
        "decisions": [each for section in sections.values() for each in section["decisions"]],
        "unchecked": [each for section in sections.values() for each in section["unchecked"]],
    }
    if query.what:
        transfers = _select_asset(transfers, query.what)
        if not (transfers.routes or decisions["searched"] or decisions["unchecked"]):
            _require_indexed_asset(at, query.what, _list_coalitions(at, signing.home, transfers).values())
    recipients = find_recipients(client, signing.home, transfers, person, query.id_kinds, period)
    choice = describe_kind_choice(signing.home, transfers, recipients, query.list_other_arguments())
    if query.is_letter and choice:
        raise ConfigError(choice)

    letter = write_letter(recipients) if query.is_letter else None
    report: PersonReport = {**decisions, **recipients, "letter": "\n".join(letter) if letter else None}
    if at.as_json:
        print_json(report)
    elif letter:
        Console().print(*map(VerbatimText, letter))
        if is_unmatched(recipients):
            print_to_stderr(f"The ID wasn't found, so check it before you send the letter. {FORMAT_HINT}")
        if not recipients["is_complete"]:
            print_to_stderr(
                "The letter is incomplete. To see what wasn't searched, run the command without --letter."
            )
    else:
        _print_report(Console(), sections, recipients, choice)
    if not recipients["is_complete"] or (decisions["unchecked"] and not letter):
        raise typer.Exit(NEGATIVE)


def _list_coalitions(at: CommonOptions, home: NodeDirectory, transfers: TransfersResponse) -> dict[str, str]:
    """Return the coalitions whose decisions are searched, by their heading, which is empty for a selected one."""
    if at.coalition or home.selection_error is None:
        return {"": at.coalition}
    memberships = list(list_all_coalitions(home).values())
    return {
        get_coalition_label(membership, memberships): membership.coalition or membership.name
        for membership in filter_active_coalitions(memberships)
        if membership.name not in transfers.unavailable_coalitions
    }


def _find_decisions(at: CommonOptions, person: str, what: str, period: range) -> SubjectReport:
    signing = at.load_signing_context()
    asset, partition = parse_asset_partition(what)
    report: SubjectReport = {"searched": 0, "decisions": [], "unchecked": []}
    for version in iter_indexed_versions(signing.create_reader_client(), asset):
        if partition not in (None, version["partition"]) or version["at"] not in period:
            continue
        match = search_subject_index(signing.home, bytes.fromhex(version["index"]), person)
        if isinstance(match, str):
            report["unchecked"].append({**version, "problem": match})
            continue
        column, has_subject = match
        report["searched"] += 1
        if has_subject:
            report["decisions"].append({**version, "column": column})
    return report


def _select_asset(transfers: TransfersResponse, what: str) -> TransfersResponse:
    """Return the transfers of an asset, in all of its partitions."""
    name = unescape_asset_names(parse_asset_partition(what)[0])
    names = (name, f"{transfers.member}/{name}")
    routes = [each for each in transfers.routes if unescape_asset_names(each[0].asset) in names]
    return replace(transfers, routes=routes)


def _require_indexed_asset(at: CommonOptions, what: str, coalitions: Iterable[str]) -> None:
    asset, partition = parse_asset_partition(what)
    indexed = set[str]()
    for coalition in coalitions:
        client = replace(at, coalition=coalition).load_signing_context().create_reader_client()
        if any(partition in (None, row["partition"]) for row in iter_indexed_versions(client, asset)):
            return
        indexed.update(
            format_asset_partition(row["asset"], row["partition"]) for row in iter_indexed_versions(client)
        )
    suggestions = ", ".join(difflib.get_close_matches(what, indexed, 5, 0)) or "none"
    raise ConfigError(
        f"No version of {what!r:.120} has a subject index. Similar assets that have one: {suggestions}."
    )


def _print_report(
    out: Console, sections: Mapping[str, SubjectReport], recipients: RecipientReport, kind_choice: str
) -> None:
    indexed = {label: each for label, each in sections.items() if each["searched"] or each["unchecked"]}
    for label, section in indexed.items():
        if label:
            out.print(f"== {label} ==")
        _print_subject_report(out, section)
    if indexed:
        out.print()
    print_recipient_report(out, recipients, kind_choice)
    if not indexed:
        out.print(
            "",
            "None of your asset versions in this period is indexed for automated decisions. To index an asset, set"
            " its comity/subject metadata to the name of the column that identifies people.",
        )


def _print_subject_report(out: Console, report: SubjectReport) -> None:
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
