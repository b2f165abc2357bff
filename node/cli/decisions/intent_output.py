"""Prints intents for `comity intent show`, `list`, and `explain`, `comity waiting`, and `comity approve`."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any, Final

from comity.node.cli.terminal.formatting import (
    format_asset_partition,
    format_reason,
    format_time,
    print_facts,
    shorten_asset_name,
    shorten_id,
)
from comity.node.cli.terminal.output import Console
from comity.node.messages.escaping import quote_if_needed
from comity.protocol.serialization.identifiers import matches_pattern
from comity.protocol.serialization.name_escaping import unescape_column_name

if TYPE_CHECKING:
    from comity.node.client import ExplainResponse, PermittedOutput
    from comity.node.client.responses import (
        AssetVote,
        IntentDetails,
        IntentSummary,
        OwnIntentFields,
        PermittedPart,
        RequestedAsset,
        VoteCause,
        WaitingIntent,
    )


EXPECTED_OUTCOME_PHRASES: Final = {
    "execute": "would be permitted",
    "restrict": "would be permitted with restrictions",
    "confirm": "would wait for a person to confirm",
    "defer": "would be deferred",
    "refuse": "would be refused",
}
"""The text for each outcome that a dry run can predict for an execution mode."""

OUTCOME_ORDER: Final = ("refuse", "defer", "restrict", "execute")
"""The outcomes that members can vote for, from the most to the least restrictive."""
ASSETS_SHOWN: Final = 2
"""The number of assets shown on one line of a list. `comity intent show` lists all of them."""
VOTE_VALUES: Final = frozenset({*OUTCOME_ORDER, "silent"})
"""The regular values in an intent's `votes`. Any other value is a code that explains why a member did not vote."""
_VOTING_STATUSES: Final = frozenset({"asking", "held", "permitted", "refused"})
"""The statuses whose explanations describe the members' votes."""
RUN_DIGITS: Final = 8
"""The number of characters of a run ID shown in lists, which matches Dagster. `show` and `--json` have the full ID."""
ID_DIGITS: Final = 12
"""The number of hex digits of a record ID shown in lists. Commands accept a prefix of 6 or more digits."""


def format_asset_partitions(
    rows: Iterable[RequestedAsset], asset_pattern: str = "", own_member: str = ""
) -> str:
    """Format assets and their partitions for a table cell, such as `released` or `pooled@2026-01-01,2026-01-02`.

    A long list is truncated, and assets that match the pattern `asset_pattern` come first. Assets that belong to
    `own_member` are shown without the member's domain.
    """
    return _format_truncated_assets(
        rows, asset_pattern, lambda row: _format_asset_with_partitions(row, own_member)
    )


def format_asset_versions(rows: Iterable[RequestedAsset]) -> str:
    """Format assets with their partitions and, if known, the generations (version numbers) to be written."""

    def format_asset_version(row: RequestedAsset) -> str:
        numbers = sorted(set(row["generations"]))
        listed = ",".join(map(str, numbers))
        count = "generation" if len(numbers) == 1 else "generations"
        return _format_asset_with_partitions(row) + (f" {count} {listed}" if numbers else "")

    return _format_truncated_assets(rows, "", format_asset_version)


def _format_asset_with_partitions(row: RequestedAsset, own_member: str = "") -> str:
    keys = [quote_if_needed(key) for key in row["partitions"] if key]
    more = row["items"] - len(row["partitions"])
    listed = ",".join(keys) + (f",... ({more} more)" if more > 0 else "")
    return shorten_asset_name(row["asset"], own_member) + (f"@{listed}" if listed else "")


def _format_truncated_assets(
    rows: Iterable[RequestedAsset], asset_pattern: str, describe: Callable[[RequestedAsset], str]
) -> str:
    listed = sorted(
        rows, key=lambda row: not (asset_pattern and matches_pattern(asset_pattern, row["asset"]))
    )
    # Show one extra asset instead of "and 1 more", which would be as long as most asset names.
    shown = listed if len(listed) <= ASSETS_SHOWN + 1 else listed[:ASSETS_SHOWN]
    more = len(listed) - len(shown)
    return ", ".join(map(describe, shown)) + (f" and {more} more" if more else "")


def format_intent_status(row: IntentSummary) -> str:
    """Format an intent's status for a list, adding this organization's vote if it is a partner's undecided intent."""
    vote = row["own_vote"]
    return f"{row['standing']}, voted {vote}" if row["standing"] == "seen" and vote else str(row["standing"])


def print_dry_run_result(out: Console, response: ExplainResponse, *, is_store_assumed: bool = False) -> None:
    """Print the result of a dry run of a step, for `comity intent explain`.

    Set `is_store_assumed` if the dry run had to assume the capabilities of the store that the outputs are written to.
    """
    from comity.node.client.json_values import execution_mode_to_json
    from comity.node.messages.reason_text import describe_reason

    out.print(f"Expected outcome: {response.outcome}")
    if response.outcome == "ungoverned":
        out.print(
            "  No policy covers this step, so its output is written without a decision and has no lineage."
        )
    if response.tier:
        # Nearly every step has tier 1, so only another tier is news.
        print_tier = out.print_details if response.tier == 1 else out.print
        print_tier(
            f"  assuming an execution context at trust tier {response.tier}"
            + (", which is typical for a governed step (change with --tier)" if response.tier == 1 else "")
        )
    if is_store_assumed and response.outcome != "ungoverned":
        out.print(
            "  assuming a store that retains versions and can isolate results (change with --irreversible"
            " or --not-isolated)"
        )
    if response.inputs_supposed:
        out.print(f"  assuming that these inputs are written first: {', '.join(response.inputs_supposed)}")
    execution_modes = [execution_mode_to_json(execution_mode) for execution_mode in response.ways]
    print_execution_modes(
        out, {"way": response.way, "way_reason": response.way_reason, "ways": execution_modes}
    )
    _print_outputs(out, response.outputs, "  ")
    is_weight_low = any(cause.code == "weight_low" for cause in response.causes)
    print_weight = out.print if is_weight_low else out.print_details
    for weight in response.weights:
        terms = ", ".join(f"{part.code} {part.source} {part.ppm}" for part in weight.terms)
        print_weight(f"  weight of {weight.asset}: {weight.ppm} ppm ({terms or 'no contributing factors'})")
        if weight.checks:
            print_weight(f"    checks passed by its inputs: {', '.join(weight.checks)}")
    # Print each message once. Causes can differ only in machine-readable details, such as the output they refer to.
    for cause in dict.fromkeys(map(describe_reason, response.causes)):
        out.print(f"  because {cause}")
    for need in dict.fromkeys(map(describe_reason, response.needs)):
        out.print(f"  needs {need}")
    for number, unblocking_needs in enumerate(response.lifts):
        is_whole = all(need in unblocking_needs for need in response.needs)
        unblock_text = f"would be unblocked by {' and '.join(map(describe_reason, unblocking_needs))}"
        out.print(
            "  once these requirements are met, the step would run" if is_whole else f"  {unblock_text}"
        )
        for permitted in response.lifted[number : number + 1]:
            _print_outputs(out, permitted, "    ")


def _print_outputs(out: Console, outputs: Iterable[PermittedOutput], indent: str) -> None:
    from comity.node.client.json_values import to_permitted_part
    from comity.node.messages.reason_text import describe_obligation

    for output in outputs:
        columns = format_permitted_columns(to_permitted_part(output))
        out.print(
            f"{indent}{output.mode} {format_asset_partition(output.asset, output.partition)}: {columns}"
        )
        for obligation in output.obligations:
            out.print(f"{indent}  obligation: {describe_obligation(obligation)}")


def print_execution_modes(out: Console, intent: OwnIntentFields) -> None:
    """Print an intent's execution mode, why it was chosen, and the expected outcome for each possible mode."""
    execution_modes = intent.get("ways")
    if not execution_modes:
        return
    out.print(f"  execution mode {intent.get('way')}: {intent.get('way_reason')}")
    for execution_mode in execution_modes:
        why = "; ".join(format_reason(cause) for cause in execution_mode["causes"])
        out.print(
            f"    {execution_mode['way']}: {EXPECTED_OUTCOME_PHRASES[execution_mode['outcome']]}"
            + (f": {why}" if why else "")
        )


def format_permitted_columns(
    output: PermittedPart, intent: Any = None, excluded_label: str = "withheld"
) -> str:
    """Describe which columns of an output a decision permits.

    If the policy has an allowlist, the description is exhaustive: no other column can be written.

    Args:
        intent: the intent that was decided. If given, the withheld columns are listed too.
        excluded_label: the label to print before the withheld columns.
    """
    if not output["columns"] and output.get("is_listed"):
        return "no table"
    if not output["columns"]:
        return "all columns" if output["all_columns"] else "all columns except those in a withheld class"
    permitted = frozenset(output["columns"])
    withheld = ", ".join(name for name in get_declared_columns(intent or {}, output) if name not in permitted)
    return f"columns {', '.join(output['columns'])}" + (f"; {excluded_label}: {withheld}" if withheld else "")


def get_declared_columns(intent: Any, output: PermittedPart) -> list[str]:
    """Return the columns that an intent declares for one output partition.

    Other partitions of the same asset may declare different columns.
    """
    groups = [part for part in intent.get("body", {}).get("classes", ()) if part["asset"] == output["asset"]]
    for group in groups:
        if group is groups[-1] or any(item["partition"] == output["partition"] for item in group["items"]):
            return list(map(unescape_column_name, group["columns"]))
    return []


def _is_decided_alone(intent: IntentDetails) -> bool:
    return list(intent["votes"]) == [intent["member"]]


def describe_intent_status(intent: IntentDetails, *, is_brief: bool) -> str:
    """Explain an intent's status. The result is empty if `is_brief` is set and the status needs no explanation."""
    from comity.node.messages.reason_text import STATUS_DESCRIPTIONS

    if intent["served_elsewhere"]:
        return "the query was served under another permit; `comity agent show` lists what the agent received"
    status = "stopped" if is_start_blocked(intent) else intent["standing"]
    if is_brief and status in _VOTING_STATUSES and _is_decided_alone(intent):
        # An organization that decides alone needs no account of the vote.
        return ""
    return STATUS_DESCRIPTIONS.get(status, "")


def print_intent(out: Console, intent: IntentDetails) -> None:
    """Print an intent: who requested what, its status, and which requirements are unmet."""
    meaning = describe_intent_status(intent, is_brief=out.is_brief)
    out.print(
        f"Intent {intent['intent']} from {intent['member']}: {intent['standing']}"
        + (f" ({meaning})" if meaning else "")
    )
    if newer := intent["replaced_by"]:
        out.print(f"  replaced by intent {newer}, because the run submitted a new request")
    elif intent.get("outdated"):
        out.print("  outdated: an input has a newer version, which this request does not cover")
    out.print(
        f"  requested at {format_time(intent['at'])} by {intent['requester']}, for {intent['purpose']}, in"
        f" {intent['realm']}"
    )
    run = intent["body"]["run"]
    out.print(
        f"  run {quote_if_needed(run['run'])}, job {quote_if_needed(run['job'])},"
        f" step {quote_if_needed(run['step'])}, orchestrator"
        f" {quote_if_needed(run['orchestrator'])}"
    )
    print_execution_modes(out, intent)
    _print_code_and_credential(out, intent["body"])
    _print_agent_sql(out, intent)
    for group in intent["body"]["classes"]:
        _print_requested_output(out, group, intent)
    for member, vote in intent["votes"].items():
        out.print(f"  {member}: {vote}")
    for cause in intent["causes"]:
        out.print(f"  {get_intent_cause_label(cause, is_open=intent['open'])} {format_reason(cause)}")
    for need in intent["needs"]:
        out.print(f"  needs {format_reason(need)}")
    for name in ("permit", "refusal"):
        if intent.get(name):
            out.print(f"  {name}: {intent[name]}")
    out.print(f"  request digest: {intent['digest']}")
    if facts := intent.get("facts"):
        # Print the summary last, so that it appears next to the confirmation prompt of `comity approve`.
        out.print("", "Summary, based on your node's records:")
        print_facts(out, facts)


def _print_code_and_credential(out: Console, body: Any) -> None:
    code = body["code"]
    where = f" at {quote_if_needed(code['location'])}" if code.get("location") else ""
    revision = f", revision {quote_if_needed(code['revision'])}" if code.get("revision") else ""
    out.print(f"  code {code['digest']}{where}{revision}")
    out.print(
        f"  credential {body['credential']}; open until {format_time(body['expires'])}, at most"
        f" {body['attempts_max']} attempts"
    )


def _print_agent_sql(out: Console, intent: IntentDetails) -> None:
    """Print an agent's SQL query, provided that it matches the code digest in the intent."""
    from comity.protocol.decision_inputs.extracts import ORCHESTRATOR, SqlStatement, get_extract_source

    if intent["body"]["run"]["orchestrator"] != ORCHESTRATOR:
        return
    sql = intent.get("statement")
    digest = intent["body"]["code"]["digest"]
    if sql is None or SqlStatement(bytes.fromhex(sql["salt"]), sql["text"]).compute_digest().hex() != digest:
        out.print("  the code is SQL, but the requester's node did not provide it")
    else:
        out.print(
            "  the code is the following SQL:",
            *(f"    | {line}" for line in sql["text"].expandtabs(4).split("\n")),
        )
    if any(get_extract_source(group["asset"]) for group in intent["body"]["classes"]):
        out.print(
            "  A review covers only this SQL. If no one signs as its reviewer or author, the permit also"
            " covers the agent's later queries on these table versions."
        )


def _print_requested_output(out: Console, group: Any, intent: IntentDetails) -> None:
    """Print one of an intent's output assets in full, including its partitions, columns, and inputs."""
    data_classes = ", ".join(intent["data_classes"].get(group["asset"], ())) or "no data class"
    reversibility = "can be undone" if group["reversible"] else "cannot be undone"
    if group["external_effect"]:
        reversibility = "has an external side effect that cannot be undone"
    media = f", as {quote_if_needed(group['media_type'])}" if group["media_type"] else ""
    out.print(f"  writes {group['asset']} ({data_classes}){media}; {reversibility}")
    for item in group["items"]:
        partition = f"partition {quote_if_needed(item['partition'])}, " if item["partition"] else ""
        before = f", replacing {shorten_id(item['previous'])}" if item.get("previous") else ""
        out.print(f"    {partition}generation {item['generation']}{before}")
        for version_id in item.get("inputs", ()):
            _print_input(out, "      ", version_id, intent)
    columns = ", ".join(quote_if_needed(name) for name in group["columns"])
    out.print(f"    columns {columns}" if columns else "    no columns declared")
    for note in group.get("column_notes", ()):
        facts = [
            *(f"class {name}" for name in note["classes"]),
            *(f"derived from {quote_if_needed(name)}" for name in note["sources"]),
            *(f"contains the values of {quote_if_needed(source)}" for source in note.get("copy_of", ())),
        ]
        out.print(f"    column {', '.join([quote_if_needed(note['name']), *facts])}")
    for version_id in group["inputs"]:
        _print_input(out, "    ", version_id, intent)
    for crossing in group.get("crossings", ()):
        source, state = crossing.get("asset") or "another coalition's data", crossing["state"]
        classes = ", ".join(state.get("data_classes", ())) or "none"
        out.print(
            f"    from {source} ({shorten_id(crossing['origin'])}), according to the member's unconfirmed claim:"
            f" owners {', '.join(state['owners'])}; classes {classes}"
        )
    if not (group["inputs"] or group.get("crossings") or any(item.get("inputs") for item in group["items"])):
        out.print("    no governed inputs")


def _print_input(out: Console, indent: str, version_id: str, intent: IntentDetails) -> None:
    inputs: Any = intent["inputs"]
    known = inputs.get(version_id, {"held": False})
    if not known["held"]:
        out.print(f"{indent}from {version_id}, which is not stored on this node")
        return
    is_routine = out.is_brief and _is_decided_alone(intent) and known["tier"] == 1
    tier = "" if is_routine else f"; tier {known['tier']}"
    out.print(
        f"{indent}from {format_asset_partition(known['asset'], known['partition'])}, generation {known['generation']}"
        f" ({shorten_id(version_id)}): owners {', '.join(known['owners']) or 'unknown'};"
        f" classes {', '.join(known['data_classes']) or 'none'}{tier}"
    )


def is_decisive_cause(evaluation: AssetVote, cause: VoteCause) -> bool:
    """Check whether a cause explains a vote's outcome, rather than merely adding a restriction.

    For example, a rule that only restricts the output doesn't explain a refusal, because the rule would apply even if
    the step were permitted. There is one exception: if a step is refused because all of its columns were removed, the
    rules that removed them do explain the refusal.
    """
    from comity.node.messages.catalog import is_builtin_restriction

    is_empty = any(other["code"] == "extent_empty" for other in evaluation["causes"])
    if evaluation["mode"] == "refuse" and is_builtin_restriction(cause["code"], cause["rule"]):
        return is_empty
    if is_empty and "columns" in cause["parameters"]:
        return True
    return evaluation["mode"] not in ("refuse", "defer") or cause.get("mode") != "restrict"


def get_vote_cause_label(evaluation: AssetVote, cause: VoteCause) -> str:
    """Return the label to print before one of a vote's causes.

    The label is `because` if the cause explains the vote's outcome, and `also restricted:` if it merely adds a
    restriction.
    """
    return "because" if is_decisive_cause(evaluation, cause) else "also restricted:"


def get_intent_cause_label(cause: VoteCause, *, is_open: bool = True) -> str:
    """Return the label to print before one of an intent's causes, which is normally `because`.

    If the intent is still waiting, a cause that only restricts the output doesn't explain the wait. Such a cause gets
    the label `also restricted:` instead.
    """
    return "also restricted:" if is_open and cause["mode"] == "restrict" else "because"


def _print_distinguishing_details(out: Console, intent: WaitingIntent) -> None:
    """Print details, such as the requester and purpose, that tell apart intents waiting to write the same versions."""
    # If there is no intent yet, no votes have been requested, and the previous line already shows the run and step.
    names = ("requester", "purpose", "realm", "job", *(("run", "step") if intent["intent"] else ()))
    prepositions = {"requester": "by", "purpose": "for", "realm": "in"}
    values = dict(intent)
    facts = [
        f"{prepositions.get(name, name)} {quote_if_needed(str(values[name]))}"
        for name in names
        if values[name]
    ]
    if facts:
        out.print(f"  {', '.join(facts)}")
    read = [
        f"{format_asset_partition(known['asset'], known['partition'])}, generation {known['generation']}"
        if known["asset"]
        else f"{shorten_id(known['actuation'])}, which is not stored on this node"
        for known in intent["inputs_differ"]
    ]
    if read:
        more = f"; and {intent['inputs_differ_more']} more" if intent["inputs_differ_more"] else ""
        out.print(f"  unlike the other waiting intents, this one reads {'; '.join(read)}{more}")


def print_waiting_intents(out: Console, rows: list[WaitingIntent], member: str) -> None:
    """Print the intents that are waiting for a decision, for the organization `member`.

    The list includes that organization's own intents, and partners' intents that the organization can approve.
    """
    if not rows:
        out.print("Nothing is waiting.")
    for intent in rows:
        required_action = (
            "review" if {need["code"] for need in intent["needs"]} == {"code_review"} else "approval"
        )
        partner_suffix = (
            ""
            if intent["member"] == member
            else f" (from {intent['member']}, awaiting {required_action} by your organization)"
        )
        status_text = f"{format_intent_status(intent)} since {format_time(intent['at'])}"
        out.print(f"{format_asset_versions(intent['assets'])}: {status_text}{partner_suffix}")
        if intent["intent"]:
            out.print(f"  intent {intent['intent']}")
        else:
            # A step whose votes cannot be requested yet has no intent, so users identify it by its run.
            out.print(f"  run {quote_if_needed(intent['run'])}, step {quote_if_needed(intent['step'])}")
        _print_distinguishing_details(out, intent)
        if intent["intent"]:
            for cause in intent["causes"]:
                out.print(f"  {get_intent_cause_label(cause)} {format_reason(cause)}")
                if cause["code"] == "approval_declined" and intent["member"] == member:
                    out.print(
                        f"    change the request, or withdraw it: comity intent withdraw {intent['intent']}"
                    )
        silent = [name for name, vote in intent["votes"].items() if vote == "silent"]
        if silent and intent["member"] == member:
            out.print(f"  no response from: {', '.join(silent)}")
        nonvoters = [f"{n} ({v})" for n, v in intent["votes"].items() if v not in VOTE_VALUES]
        if nonvoters and intent["member"] == member:
            out.print(f"  did not vote: {', '.join(nonvoters)}")
        for need in intent["needs"]:
            # The message about a copy already includes its own verb and the command to run.
            out.print(f"  {'' if need['code'].startswith('copy_') else 'needs '}{format_reason(need)}")
            if need["deed"] not in need["message"]:
                out.print(f"    {need['deed']}")
        print_facts(out, intent.get("facts", []))
        if intent["goes_on_by_itself"]:
            out.print("  resumes automatically")


def is_start_blocked(intent: IntentDetails) -> bool:
    """Check whether an intent was permitted, but the node would now refuse to let its work start."""
    return intent["stopped"] or intent["lapsed"]
