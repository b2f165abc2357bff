"""Implements `comity why`: queries each coalition, and prints the details below the summary line.

The details cover intents, causes, fixes, and recorded work. `comity.node.cli.decisions.why_summary` formats the summary
line, and `comity.node.cli.decisions.why_subject` answers questions about one person.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Annotated, Final

import typer

from comity.node.cli.decisions.cause import convert_catalog_entry_to_json
from comity.node.cli.decisions.decision_output import print_decision_details, print_reason
from comity.node.cli.decisions.evaluation_traces import print_evidence_checks
from comity.node.cli.decisions.intent_output import (
    VOTE_VALUES,
    describe_intent_status,
    format_asset_partitions,
    get_declared_columns,
    get_intent_cause_label,
    is_start_blocked,
    print_execution_modes,
)
from comity.node.cli.decisions.why_asset_states import (
    AssetState,
    filter_causes_by_class,
    is_copy_refusal,
    is_offered_extract,
    is_served_extract,
    list_failure_messages,
    list_vote_causes,
    narrow_intent_to_asset,
    select_relevant_intents,
    split_cause_parameter,
    summarize_asset,
)
from comity.node.cli.decisions.why_summary import format_summary_line
from comity.node.cli.terminal.commands import create_command_group, register_command
from comity.node.cli.terminal.formatting import (
    format_asset_partition,
    format_code_statement,
    format_reason,
    format_time,
    print_facts,
    shorten_id,
)
from comity.node.cli.terminal.invocation import VerbatimText, get_running_command, list_all_coalitions
from comity.node.cli.terminal.options import CommonOptions, declare_argument, declare_flag, declare_option
from comity.node.cli.terminal.output import Console, print_output
from comity.node.client.problems import GAVE_UP_WAITING, NAME_BYTES_MAX, format_truncated_list
from comity.node.messages.escaping import escape_invisible, quote_for_shell, quote_if_needed
from comity.node.messages.stored_data import iter_inspection_lines, iter_warning_messages
from comity.node.messages.version_states import (
    describe_generation_jump,
    format_version_state,
)
from comity.node.messages.vouchers import describe_voucher
from comity.protocol.decision_inputs.value_obligations import resolve_obligation_columns
from comity.protocol.errors import ComityError, ConfigError
from comity.protocol.serialization.name_escaping import AssetName, has_member_prefix

if TYPE_CHECKING:
    from comity.node.client.code_schemas import CodeStatement
    from comity.node.client.explanation_responses import (
        BridgeRefusal,
        ColumnOrigin,
        ExplainedIntent,
        WhyResponse,
        WrittenVersion,
    )
    from comity.node.client.responses import ApprovalSummary, IntentDetails, VoteCause, WaitingSummary
    from comity.node.client.version_responses import InvalidatedVersionDetails
    from comity.node.messages.catalog import CatalogEntry, Family

app = create_command_group()

_UNRECOGNIZED_CODE_MESSAGES: Final = {
    (True, False): (
        "The publishers recognize this code, but only with a different set of installed packages."
    ),
    (True, True): "The publishers recognize this code and these installed packages, but not in combination.",
    (False, True): "No publisher recognizes this code. Run it in a preview, then accept the preview.",
    (False, False): "No publisher recognizes this code. Run it in a preview, then accept the preview.",
}
"""Messages keyed by whether the published reference values include the code, and whether they include the packages."""
_CLASS_ORIGINS_MAX: Final = 3
"""The number of origins shown for one class. A name pattern can assign the class in every upstream asset."""
OPEN_STATUSES: Final = frozenset({"asking", "deferred", "held"})

INVALID_STATE_PHRASES: Final = {
    "barred": "was invalidated",
    "marked": "is tainted because an input was invalidated",
    "quarantined": "was invalidated",
    "rolled_back": "was invalidated",
}

_INPUT_RESTRICTED_CODE: Final = "input_restricted"
"""The reason code for a step whose own function failed after reading restricted data. Such a step is reported as
failed, because the orchestrator integration didn't refuse it.
"""
_DISCARD_CODE_FAMILIES: Final[tuple[Family, ...]] = ("bridge", "cause", "node")
"""The families of codes that explain why a staged output was discarded. They come from the orchestrator integration or
the node.
"""


@register_command(
    app,
    "why",
    "comity why partner_export",
    "comity why partner_export --column email",
    "comity why clinic.example/orders@2026-01-02",
    "comity why 7d0ad2f4-3f6b-4b1e-9d5c-2f2f6d1f9a10",
    "comity why INTENT --verbose",
    "comity why --subject 4711",
    "comity why --subject 4711 --since 2027-01-01 --letter",
)
def why(
    at: CommonOptions,
    what: Annotated[
        str,
        declare_argument(
            "WHAT",
            "What to explain: a run ID, an asset name (optionally followed by .COLUMN or @PARTITION), or"
            " the ID of a signed record, such as an intent, decision, vote, step start, or materialization."
            " You can shorten a record ID to its first 6 characters.",
        ),
    ] = "",
    column: Annotated[
        str,
        declare_option(
            "NAME", "Explain one column of the asset: what happened to it, which rule applied, and its class."
        ),
    ] = "",
    subject: Annotated[
        str | None,
        declare_option(
            "ID",
            "List who received the rows of the person with this ID, and the asset versions that contain an"
            " automated decision about that person. To search only one asset, also pass its name as WHAT.",
        ),
    ] = None,
    id_kind: Annotated[
        list[str] | None,
        declare_option(
            "KIND",
            "With --subject, the list or column that the ID belongs to. Required if the node has several kinds"
            " of ID. Can be repeated.",
        ),
    ] = None,
    since: Annotated[
        str, declare_option("TIME", "With --subject, the start of the period (UTC), such as 2027-01-01.")
    ] = "",
    until: Annotated[
        str, declare_option("TIME", "With --subject, the end of the period (inclusive). Defaults to now.")
    ] = "",
    letter: Annotated[
        bool, declare_flag("--letter", "With --subject, print an answer to give to that person.")
    ] = False,
    full: Annotated[
        bool,
        typer.Option(
            "--verbose",
            "--full",
            help="Also show record IDs, trust tiers, the records of when steps started, and older requests.",
        ),
    ] = False,
) -> None:
    """Explain what happened to an asset, column, run, or intent, and why.

    The first line summarizes the result, even if several coalitions are involved. The remaining lines show
    who made the request, what was decided, and what is missing. Each cause is listed with its code, its
    meaning, who can fix it, and the command to run.

    For an asset, the command explains the latest request to write it and its current version. The command
    also shows the most recent step failures that your pipeline has reported since the node started. For a
    run, it explains what happened to each step's intent.

    With --subject, the command lists the recipients of one person's rows in all coalitions, and what it couldn't
    search. It also lists the versions that contain an automated decision about the person, among the assets that
    have `comity/subject` metadata. It exits with status 1 if personal data may have left without being searched,
    or if an index of decisions is missing or has been modified.
    """
    if max(len(what), len(column)) > NAME_BYTES_MAX:
        raise ConfigError(f"Names must be between 1 and {NAME_BYTES_MAX} bytes long.")
    if column and (subject is not None or not what):
        raise ConfigError("--column requires an asset and cannot be used with --subject.")
    if not what and subject is None:
        raise ConfigError("Specify a run, an asset, or a record ID. To look up a person, use --subject.")
    if subject is not None:
        from comity.node.cli.decisions.why_subject import SubjectQuery, show_subject_report

        show_subject_report(at, SubjectQuery(subject, what, id_kind or (), since, until, letter))
    elif id_kind or since or until or letter:
        raise ConfigError("--id-kind, --since, --until, and --letter require --subject.")
    elif not at.as_json and not at.coalition and at.load_signing_context().home.selection_error is not None:
        _explain_across_coalitions(at, what, column, full=full)
    else:
        explanation = _fetch_explanation(at, what, column)
        codes = {
            code: list(map(convert_catalog_entry_to_json, code_pages))
            for code, code_pages in _collect_code_explanations(explanation)
        }
        value = explanation | {"answer": format_summary_line([explanation]), "codes": codes}
        print_output(value, at.as_json, lambda out: _print_explanation(out, explanation, full=full))


def _fetch_explanation(at: CommonOptions, what: str, column: str) -> WhyResponse:
    return at.load_signing_context().create_reader_client().get_explanation(what, column)


def _explain_across_coalitions(at: CommonOptions, what: str, column: str, *, full: bool) -> None:
    """Print one summary line for all of the node's coalitions, followed by each coalition's explanation."""
    from comity.node.cli.terminal.each_coalition import run_for_each_coalition
    from comity.node.client import NotFoundError
    from comity.node.client.coalition_choice import filter_active_coalitions, get_coalition_label

    home = at.load_signing_context().home
    out = Console()
    memberships = list(list_all_coalitions(home).values())
    explanations: dict[str, WhyResponse] = {}
    error_notes: list[str] = []
    for membership in filter_active_coalitions(memberships):
        coalition = membership.coalition or membership.name
        try:
            explanations[coalition] = _fetch_explanation(replace(at, coalition=coalition), what, column)
        except NotFoundError:
            continue
        except ComityError:
            # This coalition's own section reports the error.
            error_notes.append(
                f" The coalition {get_coalition_label(membership, memberships)} could not be queried."
            )
    headline = format_summary_line(list(explanations.values())) if explanations else ""
    if headline:
        # Suggested commands refer to the coalition that was opened last, so open the one that the line is about.
        for coalition, explanation in explanations.items():
            if format_summary_line([explanation]) == headline:
                replace(at, coalition=coalition).load_signing_context()
                break
        out.print(headline + "".join(error_notes))

    printed: list[str] = []

    def print_coalition_section(coalition: str) -> None:
        coalition_options = replace(at, coalition=coalition)
        # Open this coalition's directory, because suggested commands refer to the coalition that was opened last.
        coalition_options.load_signing_context()
        explanation = explanations.get(coalition) or _fetch_explanation(coalition_options, what, column)
        if _has_no_matching_records(explanation) and not all(
            map(_has_no_matching_records, explanations.values())
        ):
            out.print("This coalition has no matching records.")
        else:
            _print_explanation(out, explanation, full=full, headline=headline, printed=printed)

    run_for_each_coalition(home, print_coalition_section)


def _has_no_matching_records(explanation: WhyResponse) -> bool:
    known = (explanation["intents"], explanation["unasked"], explanation["refused"])
    return explanation["what"] == "asset" and not (
        any(known) or explanation["actuation"] or explanation["observed"] or explanation.get("inspection")
    )


def _collect_code_explanations(explanation: WhyResponse) -> Iterable[tuple[str, tuple[CatalogEntry, ...]]]:
    """Return the built-in reason codes in a `comity why` response, each with its help text.

    Codes that a policy's own rules define are omitted.
    """
    from comity.node.messages.catalog import load_catalog

    codes: set[str] = {term["code"] for step in explanation["unasked"] for term in step["causes"]}
    codes |= {code for refusal in explanation["refused"] for code in refusal["codes"]}
    for request in explanation["intents"]:
        intent = request["intent"]
        codes |= {term["code"] for row in request["work"] for term in row["discarded"]}
        votes = request["decision"]["votes"] if request["decision"] is not None else []
        codes |= {term["code"] for term in (*intent["causes"], *intent["needs"])}
        codes |= {
            cause["code"] for execution_mode in intent.get("ways", ()) for cause in execution_mode["causes"]
        }
        codes |= {vote for vote in intent["votes"].values() if vote not in VOTE_VALUES}
        for vote in votes:
            for group in vote["classes"]:
                codes |= {term["code"] for term in (*group["causes"], *group["needs"], *group["obligations"])}
    return [(code, load_catalog()[code]) for code in sorted(codes) if code in load_catalog()]


def _print_explanation(
    out: Console,
    explanation: WhyResponse,
    *,
    full: bool,
    headline: str = "",
    printed: list[str] | None = None,
) -> None:
    """Print one coalition's section of the `comity why` output.

    Args:
        headline: the overall summary line, which has already been printed. The section omits its own summary line if
            the two are identical.
        printed: the messages that earlier sections have printed about stored data and blocked copies to partners.
            Such a message applies to all coalitions, so this section doesn't repeat it.
    """
    # A single coalition cannot determine why a column is missing.
    if (summary := format_summary_line([explanation])) != headline and not (
        headline and explanation["column"]
    ):
        out.print(summary)
    printed = [] if printed is None else printed
    warnings = (f"warning: {message}" for message in iter_warning_messages(explanation))
    for line in (*warnings, *iter_inspection_lines(explanation)):
        if line not in printed:
            printed.append(line)
            out.print(f"  {line}")
    if "undecidable" in explanation:
        out.print(f"No decisions can be made: {explanation['undecidable']}")
    requests = explanation["intents"]
    is_current = "realm" in explanation
    if explanation["what"] == "asset":
        relevant = select_relevant_intents(explanation) if is_current else []
        requests = (
            relevant
            if relevant and not full
            else [narrow_intent_to_asset(request, explanation["name"]) for request in requests]
        )
        if explanation["column"] and relevant and not explanation["observed"]:
            _print_column_details(out, explanation, relevant[-1])
        _print_asset_status(out, explanation, full=full)
    elif full and explanation["what"] == "run":
        count = len(requests) + explanation["intents_more"]
        intents = "one intent" if count == 1 else f"{count or 'no'} intents"
        out.print(f"Run {quote_if_needed(explanation['name'])}: this node knows of {intents}.")
    elif full and explanation["what"] != "intent":
        out.print(
            f"{explanation['what'].replace('_', ' ').capitalize()} {explanation['name']} belongs to the following"
            " intent."
        )
    _print_refusals(out, explanation, printed)
    for step in explanation["unasked"]:
        _print_unsubmitted_step(out, step)
    for request in requests:
        _print_intent_explanation(out, request, explanation, full=full)
    if explanation["intents_more"]:
        out.print(f"{explanation['intents_more']} older intents are not shown.")


def _print_refusals(out: Console, explanation: WhyResponse, printed: list[str]) -> None:
    from comity.node.messages.catalog import find_catalog_entry
    from comity.protocol.pooling.records import is_site_response_asset

    for refusal in explanation["refused"]:
        if is_copy_refusal(refusal):
            if refusal["message"] in printed:
                continue
            printed.append(refusal["message"])
        out.print(
            f"{_format_refusal_heading(refusal)} at {format_time(refusal['at'])},"
            f" in run {quote_if_needed(refusal['run'])}:"
        )
        line = f"  {escape_invisible(refusal['message'])}"
        # Every coalition stores the step's message, so the commands in it may refer to a different coalition than this
        # one.
        out.print(line if is_copy_refusal(refusal) or get_running_command().is_local else VerbatimText(line))
        if is_copy_refusal(refusal) and is_site_response_asset(explanation["name"]):
            # The message about a pooled query response has its own advice. The codes' advice applies only to ordinary
            # assets.
            continue
        for code in refusal["codes"]:
            page = find_catalog_entry(code, *_DISCARD_CODE_FAMILIES)
            if page is not None:
                out.print(f"    Who can fix it: {page.who}. {page.how}")
            out.print(f"    comity cause {quote_for_shell(code)}")


def _format_refusal_heading(refusal: BridgeRefusal) -> str:
    """Return the `comity why` heading for a problem that arose without a vote by the members.

    A step may have been refused, failed, or given up waiting, or a version may have been withheld from partners.
    """
    if is_copy_refusal(refusal):
        if "has_copy" in refusal:
            return "A version was written, but the node is blocking further sharing"
        return "A copy was withheld from partners"
    if GAVE_UP_WAITING in refusal["codes"]:
        return "Gave up waiting"
    if not refusal["step"]:
        return "Refused before the first step"
    return f"{'Failed' if _INPUT_RESTRICTED_CODE in refusal['codes'] else 'Refused'} in your code location"


def _print_unsubmitted_step(out: Console, step: WaitingSummary) -> None:
    """Print the status of a step that belongs to a paused run and whose intent can't be submitted yet."""
    from comity.node.messages.reason_text import STATUS_DESCRIPTIONS

    out.print(
        f"Step {quote_if_needed(step['step'])}: {step['standing']} ({STATUS_DESCRIPTIONS[step['standing']]})"
    )
    out.print(
        f"  requested: {format_asset_partitions(step['assets'])}, waiting since {format_time(step['at'])}"
    )
    for cause in step["causes"]:
        print_reason(out, "because", cause, "", ("node", "cause"), step)


def _print_audit_mode_warning(out: Console, explanation: WhyResponse) -> None:
    if explanation["observed"]:
        out.print("  Its steps run without enforcement. To see what the rules would do, run:")
        out.print(f"    comity audit-mode report --asset {quote_for_shell(explanation['name'])}")


def _print_asset_status(out: Console, explanation: WhyResponse, *, full: bool) -> None:
    asset_label = format_asset_partition(explanation["name"], explanation["partition"] or "")
    _print_audit_mode_warning(out, explanation)
    if full and explanation["actuation"]:
        out.print(
            f"{asset_label}: the latest committed version known to this node is {shorten_id(explanation['actuation'])},"
            f" generation {explanation['generation']}."
        )
        for line in describe_generation_jump(explanation["generation"]):
            out.print(f"  {line}")
    for mark in explanation["marks"]:
        out.print(f"  {'outdated' if mark['kind'] == 'epoch' else 'tainted'}: {mark['message']}")
    for cause in explanation["unvouched"]:
        out.print(f"  no voucher, because {cause['message']} [{cause['code']}]")
    if explanation["wrong"] is None:
        for cause in explanation["barred"]:
            out.print(f"  steps cannot read this version, because {cause['message']} [{cause['code']}]")
    _print_invalid_version(out, explanation)
    if full_names := explanation.get("full_names"):
        out.print(f"  Did you mean {escape_invisible(' or '.join(full_names))}?")
        return
    if explanation["actuation"] or explanation["wrong"] is not None or explanation["observed"]:
        return
    if not explanation["governed"] and explanation["intents"]:
        out.print(f"  {_explain_why_governed(explanation)}")
    elif not explanation["governed"] or explanation["intents"]:
        return
    elif has_member_prefix(explanation["name"], [explanation["member"]]):
        out.print("  To see how a write would be decided, do a dry run:")
        path = AssetName.from_id(explanation["name"]).path
        path += f"@{explanation['partition']}" if explanation["partition"] else ""
        out.print(f"    comity intent explain --asset {quote_for_shell(path)}")
    else:
        out.print(
            "  The node that writes this asset may have a version. This node receives the records only when"
            " a local step reads the asset."
        )
        out.print("    comity node status")


def _print_column_details(out: Console, explanation: WhyResponse, request: ExplainedIntent) -> None:
    """Print the details that `comity why` shows about a column below the summary line, such as its classes.

    The details also include the obligations that apply to the column. `request` is the intent to explain. The caller
    must already have narrowed that intent to the asset that contains the column.
    """
    decision = request["decision"]
    column = explanation["column"].casefold()
    if decision is None or not decision["outputs"]:
        return
    _print_class_origins(out, explanation, request["column_classes"])
    outputs = [part for part in decision["outputs"] if part["partition"] == explanation["partition"]]
    output = (outputs or decision["outputs"])[0]
    declared = {name.casefold(): name for name in get_declared_columns(request["intent"], output)}
    obligations = [
        obligation
        for obligation in output["obligations"]
        if column
        in map(str.casefold, resolve_obligation_columns(obligation["parameters"], [explanation["column"]]))
    ]
    for obligation in obligations:
        out.print(f"  obligation: {format_reason(obligation)}")
    is_explained = bool(request["column_classes"] or obligations)
    if not is_explained and (explanation["column_stored"] or column in declared):
        out.print("  The records do not assign the column a class, such as personal.")
    causes = list_vote_causes(request)
    in_causes = {name for cause in causes for name in split_cause_parameter(cause, "columns")}
    if request["classes_withheld"] and not filter_causes_by_class(causes, request["classes_withheld"]):
        # The `no_authority` cause does not mention a class.
        _print_likely_causes(out, [cause for cause in causes if cause["code"] == "no_authority"])
    elif column in declared and declared[column] not in {*output["columns"], *in_causes}:
        # A cause lists only as many columns as fit, so this column may be among those omitted.
        _print_likely_causes(out, [cause for cause in causes if cause["parameters"].get("columns_more")])


def _describe_class_origin(origin: ColumnOrigin, asset: str) -> str:
    if origin.get("is_from_policy"):
        return "assigned by the policy"
    if "is_from_policy" in origin:
        # The signed request doesn't tell these apart.
        return "declared in the asset's definition, given to copied values, or kept with an earlier version's rows"
    if origin["asset"] == asset and not origin["column"]:
        return "inherited from a source column that the policy classifies by name"
    source = f"column {quote_if_needed(origin['column'])} of " if origin["column"] else ""
    return f"inherited from {source}{escape_invisible(origin['asset']) or 'an input'}"


def _print_class_origins(out: Console, explanation: WhyResponse, origins: Sequence[ColumnOrigin]) -> None:
    """Print the nearest places where each of a column's classes was assigned, and the paths from there."""
    counts = Counter[str]()
    for origin in sorted(origins, key=lambda origin: (origin["data_class"], len(origin.get("path", ())))):
        path = origin.get("path", [])
        if any(
            other["data_class"] == origin["data_class"]
            and path
            and other.get("path", [])[:-1][: len(path)] == path
            for other in origins
        ):
            # A longer path passes through this origin.
            continue
        counts[origin["data_class"]] += 1
        if counts[origin["data_class"]] > _CLASS_ORIGINS_MAX:
            continue
        place = _describe_class_origin(origin, explanation["name"])
        out.print(f"  The column has the class {origin['data_class']}, {place}.")
        if len(path) == 1 and origin["column"]:
            continue
        for step in path:
            column = quote_if_needed(step["column"])
            name = (
                f"{escape_invisible(step['asset'])}.{column}"
                if step["asset"]
                else f"{column} in a source table"
            )
            note = (
                " (not a column there, but the step passes classes on by name)" if step["is_absent"] else ""
            )
            out.print(f"    from {name}{note}")
    for name, count in counts.items():
        if count > _CLASS_ORIGINS_MAX:
            out.print(f"  The class {name} has {count} origins. To list them all, use --json.")


def _print_likely_causes(out: Console, causes: Sequence[VoteCause]) -> None:
    """Print the causes that may explain why a column was dropped, when no cause mentions the column by name."""
    for sentence in dict.fromkeys(map(format_reason, causes)):
        out.print(f"  possibly because {sentence}")
    if not causes:
        out.print(
            "  This decision doesn't mention the column. If rules that you share with other organizations also govern"
            " the asset, those rules dropped it."
        )


def _explain_why_governed(explanation: WhyResponse) -> str:
    """Explain why an asset is governed even though no policy lists it, for example because it inherits a class."""
    for request in explanation["intents"]:
        if is_offered_extract(request["intent"], explanation["name"]):
            return "No policy lists this asset. It is evaluated because it is offered for pooled queries."
        for version in request["intent"]["inputs"].values():
            if classes := ", ".join(version.get("data_classes", ())):
                return (
                    f"No policy lists this asset. It inherits the class {classes} from its input"
                    f" {version.get('asset', '')}."
                )
    return "No policy lists this asset. It is evaluated because a policy covers one of the step's inputs."


def _print_invalid_version(out: Console, explanation: WhyResponse) -> None:
    """If a version of the asset was invalidated or tainted, print its state, the causes, and how to fix it."""
    if (invalid_version := explanation["wrong"]) is None:
        return
    which = f"The most recently written version (generation {invalid_version['generation']})"
    # In any other state, "This version" would seem to mean the newer request that the summary line describes.
    if not explanation.get("realm") or summarize_asset(explanation).state in (
        AssetState.INVALIDATED,
        AssetState.TAINTED,
    ):
        which = "This version" if invalid_version["actuation"] == explanation["actuation"] else which
    out.print(f"  {which} {INVALID_STATE_PHRASES[invalid_version['state']]}: {invalid_version['message']}")
    _print_invalidation_causes(out, invalid_version)


def _print_invalidation_causes(out: Console, invalid_version: InvalidatedVersionDetails) -> None:
    for cause in invalid_version["causes"]:
        out.print(f"    because {cause['message']} [{cause['code']}]")
    out.print(f"    {invalid_version['deed']}", *(f"      {line}" for line in invalid_version["commands"]))


def _print_intent_explanation(
    out: Console, request: ExplainedIntent, explanation: WhyResponse, *, full: bool
) -> None:
    """Print one intent for `comity why`: what it requested, its status, the reasons, and the work done under it."""
    intent = request["intent"]
    decision = request["decision"]
    status: str = intent["standing"]
    has_usable_permit = status == "permitted" and decision is not None and not is_start_blocked(intent)
    status_text = describe_intent_status(intent, is_brief=not full)
    meaning = describe_permit_usage(request, explanation["now"]) if has_usable_permit else status_text
    if status == "refused" and decision is not None and decision["outcome"] == "defer":
        status = "not included"
        meaning = "the permit covers only the step's other outputs; rerun the step later"
    # Show the ID of an intent that is still open, because people need to pass it on.
    number = f" {shorten_id(intent['intent'])}" if full or intent["open"] else ""
    detail = f", {meaning}" if has_usable_permit else f" ({meaning})" if meaning else ""
    out.print(f"Intent{number} from {intent['member']}: {status}{detail}")
    requested_assets = format_asset_partitions(
        intent["assets"], explanation["name"] if explanation["what"] == "asset" else ""
    )
    step = f", step {quote_if_needed(intent['step'])}" if intent["step"] else ""
    out.print(f"  requested: {requested_assets}, for {intent['purpose']}, in {intent['realm']}")
    out.print(
        f"  by {intent['requester']}, in run {quote_if_needed(intent['run'])}{step}, {format_time(intent['at'])}"
    )
    print_facts(out, request.get("export_facts", []))
    if newer := intent["replaced_by"]:
        out.print(f"  replaced by intent {shorten_id(newer)}, because the run submitted a new request")
    _print_code_change(out, request)
    if full or intent.get("way", "staged") != "staged":
        print_execution_modes(out, intent)
    _print_code_statements(out, request["statements"])
    for sentence in dict.fromkeys(map(describe_voucher, request.get("vouched", ()))):
        out.print(f"  {sentence}")
    _print_approvals(out, intent["approvals"])
    has_failed = bool(list_failure_messages(request, explanation["refused"]))
    written = [
        row
        for row in request["written"]
        if explanation["what"] != "asset" or row["asset"] == explanation["name"]
    ]
    if (
        decision is not None
        and status in OPEN_STATUSES
        and not is_start_blocked(intent)
        and not request["work"]
    ):
        out.print(
            f"  the earlier decision from {format_time(decision['t'])} no longer applies, because a new decision"
            " was requested"
        )
    elif decision is not None:
        print_decision_details(
            out, decision, intent, decision["quorum"], has_failed=has_failed, full=full, written=written
        )
    if (decision is None or status in OPEN_STATUSES) and not intent["served_elsewhere"]:
        _print_undecided_intent(out, intent)
    _print_evidence(out, intent, full=full)
    _print_work_records(out, request, explanation, full=full)
    for row in (row for row in written if "seen" in row):
        out.print(f"  {row['asset']}: {row.get('seen')}")
    _print_workloads(out, written)
    if "export" not in request:
        _print_withholding_caveat(out, written)
    _print_missing_work_notes(out, request, explanation, has_failed=has_failed)


def _print_code_change(out: Console, request: ExplainedIntent) -> None:
    """Print an intent's code digest, but only if other intents for the same step had different code."""
    if request["codes"] == 1:
        return
    code = request["intent"]["body"]["code"]
    before = request["code_before"]
    revision = f", revision {quote_if_needed(code['revision'])}" if code.get("revision") else ""
    changed = f"; the code has changed from {shorten_id(before)}" if before else ""
    out.print(f"  requested with code {shorten_id(code['digest'])}{revision}{changed}")


def _print_code_statements(out: Console, by_asset: Mapping[str, Sequence[CodeStatement]]) -> None:
    """Print the code authors and reviewers that a decision relied on, noting statements that are no longer valid."""
    for record, row in {row["record"]: row for rows in by_asset.values() for row in rows}.items():
        assets = [
            quote_if_needed(name)
            for name, rows in by_asset.items()
            if any(other["record"] == record for other in rows)
        ]
        period = f"{format_time(row['at'])}, valid until {format_time(row['not_after'])}"
        out.print(f"  code for {format_truncated_list(assets)}: {format_code_statement(row)}, {period}")
        if row["state"] != "counts":
            out.print(f"    valid when the decision was made, but no longer: {row['why'] or row['state']}")


def _print_approvals(out: Console, approvals: Iterable[ApprovalSummary]) -> None:
    """Print who approved an intent, when each approval expires, and why any approval is invalid or has no effect."""
    for approval in approvals:
        classes = f" ({', '.join(approval['classes'])})" if approval["classes"] else ""
        until = f", valid until {format_time(approval['not_after'])}" if approval["not_after"] else ""
        out.print(
            f"  approved by {approval['by'] or 'someone'}{classes} from {approval['member']},"
            f" {format_time(approval['at'])}{until}"
        )
        if approval["reason"]:
            out.print(f"    this approval is not currently valid: {approval['why']} [{approval['reason']}]")
        elif approval["why"]:
            out.print(f"    this approval has no effect: {approval['why']}")


def describe_permit_usage(request: ExplainedIntent, now: int) -> str:
    """Return a clause that describes how far a permit has been used.

    The clause says that the outputs were written, that work started, that the permit expired, or that it is still
    unused. `now` is the current time as a Unix timestamp.
    """
    is_adoption = request["adoption"]
    for kind, done in (("actuation", "adopted" if is_adoption else "written"), ("start", "started")):
        # Outputs that were staged but not committed don't count as written.
        rows = [row for row in request["work"] if row["kind"] == kind and row["state"] != "staged"]
        if rows:
            part = " in part" if kind == "actuation" and _has_unfinished_work(request) else ""
            run = f" by run {quote_if_needed(rows[-1]['run'])}" if rows[-1]["run"] else ""
            last = request["work"][-1]
            suffix = (
                "; the staged result was discarded"
                if last["discarded"] and not is_served_extract(last)
                else ""
            )
            if kind == "actuation" and (invalid_version := rows[-1]["wrong"]) is not None:
                suffix += (
                    f"; generation {invalid_version['generation']}"
                    f" {INVALID_STATE_PHRASES[invalid_version['state']]}"
                )
            return f"and {done}{part} at {format_time(rows[-1]['at'])}{run}{suffix}"
    if is_adoption:
        return "but not adopted"
    expires = request["decision"]["expires"] if request["decision"] is not None else 0
    return (
        f"but the permit expired at {format_time(expires)}"
        if now >= expires
        else f"and must start before {format_time(expires)}"
    )


def _has_unfinished_work(request: ExplainedIntent) -> bool:
    """Check whether work on any of an intent's outputs has started but has no recorded result."""
    # When a start record covers several partitions, the last partition's result is recorded last.
    newest_kinds = {(row["asset"], row["last"] or row["partition"]): row["kind"] for row in request["work"]}
    return "start" in newest_kinds.values()


def _print_undecided_intent(out: Console, intent: IntentDetails) -> None:
    """Print the status of an undecided intent: how each member voted, why, and which requirements are unmet."""
    if intent["standing"] == "seen" and not intent["open"]:
        out.print(f"  the deadline for a decision was {format_time(intent['body']['expires'])}")
    is_awaiting_vote_request = intent.get("asks") == 0 and intent["standing"] == "held"
    if is_awaiting_vote_request:
        out.print(
            "  no decision has been requested yet: the node is starting, or is waiting up to 30 seconds for"
            " the device specified by COMITY_ATTESTER"
        )
    if not is_awaiting_vote_request:
        for member, vote in intent["votes"].items():
            if vote in VOTE_VALUES:
                out.print(f"  {member}: {vote}")
                continue
            print_reason(out, f"{member} did not vote:", {"code": vote}, "", ("decline",), intent)
    for cause in intent["causes"]:
        print_reason(
            out, get_intent_cause_label(cause, is_open=intent["open"]), cause, "", ("cause", "node"), intent
        )
    for need in intent["needs"]:
        print_reason(
            out, "missing:" if intent["open"] else "was missing:", need, "", ("need", "node"), intent
        )
        if need["code"] == "tier":
            _print_tier_advice(out, intent)


def _print_evidence(out: Console, intent: IntentDetails, *, full: bool) -> None:
    """Print the trust tier of an intent's attestation evidence, and the checks behind that tier.

    If `full` is false, the evidence is printed only if it comes from hardware, has too low a tier, or isn't fresh
    enough.
    """
    codes = {term["code"] for term in (*intent["needs"], *intent["causes"])}
    is_insufficient = bool(codes & {"tier", "fresh", "trust_slope"})
    if is_insufficient and not intent["evidence"]:
        out.print(
            "  evidence: none, tier 0. `comity exec` can measure a command only if it runs the same Python"
            " interpreter as Comity."
        )
    for evidence in (entry for entry in intent["evidence"] if "lines" in entry):
        shows_all = is_insufficient or evidence["type"] != "software"
        if not shows_all and not full:
            continue
        out.print(
            f"  evidence: {evidence['type']}, tier {evidence['tier']}"
            + (", fresh" if evidence["freshness"] == "fresh" else "")
        )
        print_evidence_checks(
            out, [line for line in evidence["lines"] if shows_all or line["check"] == "image"]
        )


def _print_tier_advice(out: Console, intent: IntentDetails) -> None:
    """Print how a step can reach a higher trust tier, based on the evidence check that limits its tier."""
    for evidence in intent["evidence"]:
        deciding = next((line["check"] for line in evidence.get("lines", ()) if line["deciding"]), "")
        if deciding == "code" and "code_recognised" in evidence:
            out.print(
                "      "
                f"{_UNRECOGNIZED_CODE_MESSAGES[evidence['code_recognised'], evidence['distributions_recognised']]}"
            )
        if not evidence.get("publishers"):
            out.print(
                "      Tiers 2 and 3 require a member that publishes reference values:",
                "        comity coalition upgrade --publisher MEMBER",
            )
        elif evidence["type"] == "software" and evidence["tier"]:
            out.print(
                "      Tiers 2 and 3 are experimental, and require attestation hardware. Set COMITY_ATTESTER as"
                " described in docs/infrastructure.md#can-we-prove-where-a-step-ran."
            )
        elif deciding in ("code", "lock", "platform"):
            out.print(
                f"      {' or '.join(evidence['publishers'])} can mark this context as trusted by running"
                " the following on their node:"
            )
            out.print(f"        comity reference publish --from-intent {intent['intent']}")


def _print_work_records(
    out: Console, request: ExplainedIntent, explanation: WhyResponse, *, full: bool
) -> None:
    """Print the records of the work done under a permit, such as starting a step and writing its outputs.

    If `full` is false, print only the outputs that were discarded or have a problem, such as being tainted.
    """
    for row in request["work"]:
        last = f"...{row['last']}" if row["last"] else ""
        at = f"@{row['partition']}{last}" if row["partition"] else ""
        is_newest = row["record"] == explanation["actuation"]
        newest = " (latest)" if is_newest else ""
        is_shown = explanation["wrong"] == row["wrong"] and (is_newest or not row["marks"])
        if not full and not row["discarded"] and (is_shown or not (row["wrong"] or row["marks"])):
            continue
        if row["kind"] == "start":
            out.print(f"  started: {row['asset']}{at}, attempt {row['attempt']}, {format_time(row['at'])}")
        elif is_served_extract(row):
            out.print(f"  read for queries but not stored: {row['asset']}{at}, {format_time(row['at'])}")
        else:
            state = format_version_state(str(row["state"]))
            record = f", {shorten_id(row['record'])}" if full else ""
            out.print(f"  {state}: {row['asset']}{at}{record}, {format_time(row['at'])}{newest}")
            for cause in row["discarded"]:
                print_reason(out, "  discarded because", cause, "", _DISCARD_CODE_FAMILIES, request["intent"])
            # The latest version's taint messages are already printed at the top of the explanation.
            if not is_newest:
                for mark in row["marks"]:
                    out.print(f"    tainted: {mark['message']}")
            if row["wrong"] is not None and explanation["wrong"] != row["wrong"]:
                out.print(f"    {row['wrong']['message']}")
                _print_invalidation_causes(out, row["wrong"])


def _print_workloads(out: Console, written: Iterable[WrittenVersion]) -> None:
    """Print one line for each workload, listing the versions that it committed."""
    labels: dict[str, list[str]] = {}
    for version in written:
        if "workload" in version:
            label = format_asset_partition(version["asset"], version["partition"])
            labels.setdefault(version["workload"]["message"], []).append(label)
    for message, names in labels.items():
        out.print(f"  {format_truncated_list(names)}: {message}")


def _print_withholding_caveat(out: Console, written: Iterable[WrittenVersion]) -> None:
    """Print a note that withholding applies only to the returned table, not to files that the step wrote directly."""
    if any(version["columns_withheld"] or version.get("columns_unnamed") for version in written):
        out.print(
            "  this applies only to the table that the step returned, not to any files that its code wrote"
            " directly"
        )


def _print_missing_work_notes(
    out: Console, request: ExplainedIntent, explanation: WhyResponse, *, has_failed: bool
) -> None:
    """Print a note if a permit has no recorded start, or if started work has no recorded result."""
    if request["adoption"]:
        # No step will run under this permit, and the summary line already reports the skipped assets.
        return
    if _has_unfinished_work(request) and not is_start_blocked(request["intent"]):
        out.print(
            "  no result was recorded, because the step failed for the reason shown above"
            if has_failed
            else "  no result has been recorded yet. If the run has finished, fix the error shown in its"
            " log and rerun the step."
        )
    decision = request["decision"]
    if (
        decision is None
        or decision["kind"] != "permit"
        or request["work"]
        or is_start_blocked(request["intent"])
    ):
        return
    if request["intent"]["standing"] in OPEN_STATUSES:
        return
    if explanation["now"] >= decision["expires"]:
        validity = "the permit has expired, so the step will request a new one the next time it runs"
    else:
        validity = f"the permit is valid until {format_time(decision['expires'])}"
    out.print(f"  this node has no record of the step starting; {validity}")
