"""Prints the evaluation traces of votes for `comity decision show --trace`. The raw codes are in `--json` output."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any, Final

from comity.libraries.phrases import format_count
from comity.node.cli.terminal.formatting import (
    format_asset_partition,
    format_code_statement,
    format_reason,
    format_time,
    shorten_id,
)
from comity.node.cli.terminal.output import Console

if TYPE_CHECKING:
    from comity.node.client.explanation_responses import (
        DecisionTraces,
        EvaluatedAsset,
        EvaluatedOutcome,
        EvaluatedWeight,
        EvaluationFinding,
        TraceAdverseRecords,
        TraceAuthority,
        TraceEvidence,
    )

TIER_MAX: Final = 3
_OUTCOME_PHRASES: Final = {
    "execute": "may be written",
    "restrict": "may be written with restrictions",
    "defer": "must wait",
    "refuse": "must not be written",
}
_CODE_CHECK_MESSAGES: Final = {
    2: "The code and its packages match published reference values",
    0: "No member publishes reference values for the code",
    33: "No published reference values match this combination of code and packages",
}
_WEIGHT_FACTOR_PHRASES: Final = {
    "authority_class": "the requester has the authority class {}",
    "continuity": "the requester's credential renews an earlier one",
    "tier": "the trust tier is {}",
    "observation": "{} reported a positive observation",
}
"""The text that explains each factor in a request's weight (confidence score), by factor code."""


def print_evaluation_traces(out: Console, decision: DecisionTraces) -> None:
    """Print the evaluation traces for one round of voting on an intent.

    A trace shows how the policy was evaluated to reach a vote.
    """
    for vote in decision["votes_missing"]:
        out.print(f"The decision references vote {shorten_id(vote)}, which is not stored on this node.")
    for trace in decision["workings"]:
        _print_trace(out, trace)


def _print_trace(out: Console, trace: Any) -> None:
    names = ", ".join(vote["member"] for vote in trace["votes"])
    if not trace["computed"]:
        problem = trace["problem"]
        out.print(
            f"This node cannot re-evaluate the votes cast by {names}: {problem['message'] or problem['code']}"
        )
        for missing_record in trace["missing"]:
            is_erased = missing_record["why"] == "erased"
            why = (
                "was erased from this node"
                if is_erased
                else "was not found on this node or any reachable member"
            )
            out.print(f"  Record {shorten_id(missing_record['record'])} {why}.")
        return
    out.print(
        f"This node re-evaluated the votes cast by {names} as of {format_time(trace['t'])}, using epoch"
        f" {trace['epoch']} and {format_count(trace['relied'], 'record')}:"
    )
    for vote in trace["votes"]:
        same = "matches the signed vote byte for byte"
        other = f"DIFFERS from the signed vote in {', '.join(vote['differs'])}"
        if "engine" in vote["differs"]:
            other += (
                f" (the vote was evaluated by engine {shorten_id(vote['engine'])}, but this node uses"
                f" {shorten_id(trace['engine'])})"
            )
        out.print(f"  {vote['member']}: {same if vote['equal'] else other}")
    _print_authority(out, trace["authority"])
    _print_evidence(out, trace["evidence"])
    for entry in trace["approvals"]:
        counts = f"is valid for {', '.join(entry['classes'])}"
        why = counts if entry["counts"] else f"is ignored: {_explain_invalid_record(entry['because'])}"
        out.print(f"  Approval {shorten_id(entry['approval'])} from {entry['member']} {why}.")
    if not trace["approvals"] and trace["authority"]["problem"] is None:
        out.print("  No one has approved the intent.")
    _print_adverse_records(out, trace["adverse"])
    for entry in trace["classes"]:
        _print_partition_group(out, entry)


def _explain_invalid_record(code: str) -> str:
    from comity.node.messages.reason_text import INVALID_RECORD_REASONS, format_cause

    return INVALID_RECORD_REASONS.get(code) or format_cause(code, {}) or code


def _print_problem(out: Console, problem: EvaluationFinding | None) -> None:
    if problem is not None:
        out.print(f"  As a result, the output {_OUTCOME_PHRASES[problem['mode']]}: {format_reason(problem)}.")


def _print_authority(out: Console, authority: TraceAuthority) -> None:
    for level, link in enumerate(authority["credentials"]):
        role = "made the request using" if level == 0 else "delegated that authority using"
        until = f"credential {shorten_id(link['credential'])}, valid until {format_time(link['not_after'])}"
        out.print(
            f"  {link['subject']} ({link['kind']}) {role} {until}. Authority classes:"
            f" {', '.join(link['classes'])}."
        )
        if link["struck"]:
            out.print(f"    This credential is invalid: {_explain_invalid_record(link['struck'])}.")
    ticket = authority["ticket"]
    if ticket is not None:
        out.print(
            f"  Launch ticket {shorten_id(ticket['ticket'])} authorizes the run until"
            f" {format_time(ticket['not_after'])}."
        )
    _print_problem(out, authority["problem"])


def _print_evidence(out: Console, evidence: TraceEvidence) -> None:
    for attestation in evidence["attestations"]:
        out.print(
            f"  {attestation['member']} measured the process: Python {attestation['python']},"
            f" {format_count(attestation['distributions_count'], 'package')}"
            f" ({shorten_id(attestation['distributions'])}), and"
            f" {format_count(attestation['code_files'], 'code file')} ({shorten_id(attestation['code'])})."
        )
    if evidence["attestations"]:
        code = evidence["executables"]
        recognition = _CODE_CHECK_MESSAGES.get(code, f"The code check returned {code}")
        age = {"fresh": " The measurement is fresh.", "stale": " The measurement is too old."}
        out.print(f"  {recognition}: trust tier {evidence['tier']}.{age.get(evidence['freshness'], '')}")
        print_evidence_checks(out, evidence.get("lines", ()))
    else:
        out.print(f"  The process that runs the step was not measured: trust tier {evidence['tier']}.")
    _print_problem(out, evidence["problem"])


def print_evidence_checks(out: Console, lines: Iterable[Mapping[str, Any]]) -> None:
    """Print the checks made on a step's attestation evidence. An arrow marks the check that determines the tier."""
    for line in lines:
        tier = line["tier"]
        arrow = "->" if line["deciding"] else "  "
        limit = f" ({'at most ' if tier else ''}tier {tier})" if tier < TIER_MAX else ""
        out.print(f"  {arrow} {line['check'].replace('_', ' ')}: {line['text']}{limit}")


def _print_adverse_records(out: Console, adverse: TraceAdverseRecords) -> None:
    for record in adverse["records"]:
        what = f"{record['kind']} {record['outcome']}".rstrip().replace("_", " ")
        about = ", ".join(shorten_id(subject) for subject in record["about"])
        out.print(
            f"  Adverse record: {what} {shorten_id(record['record'])} from {record['member']}, about {about}."
        )
    for invalid_record in adverse["struck"]:
        out.print(
            f"    Record {shorten_id(invalid_record['record'])} is invalid:"
            f" {_explain_invalid_record(invalid_record['because'])}."
        )
    if adverse["more_than_named"]:
        out.print("    There are more adverse records than a vote can list.")
    if not adverse["records"] and not adverse["struck"]:
        out.print("  No adverse records (such as revocations) affect the intent.")


def _print_code_statements(out: Console, group: EvaluatedAsset) -> None:
    for statement in group.get("statements", ()):
        out.print(f"    The code was {format_code_statement(statement)} ({shorten_id(statement['record'])}).")


def _print_partition_group(out: Console, group: EvaluatedAsset) -> None:
    items = "" if group["items"] == 1 else f" ({group['items']} partitions)"
    out.print(f"  {group['asset']}{items} {_format_outcome(group['outcome'])}.")
    if "without_adverse" in group:
        out.print(f"    Ignoring the adverse records, the asset {_format_outcome(group['without_adverse'])}.")
    for cause in group["outcome"]["causes"]:
        if not cause["rule"]:
            # Causes that come from a rule are printed below, under their policy.
            out.print(f"    because {format_reason(cause)}")
    for need in group["outcome"]["needs"]:
        out.print(f"    The step needs {format_reason(need)}.")
    _print_code_statements(out, group)
    _print_weight(out, group["weight"], group["weight_min"])
    if group["input_checks"]:
        out.print(f"    The inputs passed these checks: {', '.join(group['input_checks'])}.")
    for policy in group["policies"]:
        owner_suffix = "" if policy["of"] == "epoch" else f" from owner {policy['of']}"
        out.print(
            f"    Under the policy {policy['name']}{owner_suffix} ({shorten_id(policy['digest'])}), the asset"
            f" {_format_outcome(policy)}."
        )
        for cause in policy["causes"]:
            out.print(f"      because {format_reason(cause)}")
        for obligation in policy["obligations"]:
            out.print(f"      obligation: {format_reason(obligation)}")
    for input_version in group["inputs"]:
        _print_input(out, input_version)
    for step in group["transitions"]:
        action = (
            "waived its consent right"
            if step["type"] == "release"
            else f"allowed a downgrade to trust tier {step['tier_to']}"
        )
        out.print(f"    {step['member']} {action} in transition {shorten_id(step['transition'])}.")
    if group["live"]:
        out.print(
            "    These owners consent by voting, so a permit requires their votes:"
            f" {', '.join(group['live'])}."
        )
    if group["outcome"]["mode"] == "refuse":
        return
    state = group["state"]
    out.print(
        f"    The output is owned by {', '.join(state['owners'])}. Trust tier: {state['tier']}. Environment:"
        f" {state['realm']}. Data classes: {', '.join(state['data_classes']) or 'none'}."
    )


def _print_weight(out: Console, weight: EvaluatedWeight, minimum: int) -> None:
    """Print a request's weight (a confidence score from 0 to 1), the factors behind it, and the required minimum."""
    parts = [
        f"{part['ppm'] / 1e6:g} because {_WEIGHT_FACTOR_PHRASES.get(part['code'], part['code']).format(part['source'])}"
        for part in weight["terms"]
    ]
    listed = f": {', '.join(parts)}" if parts else ""
    out.print(f"    The weight is {weight['ppm'] / 1e6:g} (minimum required: {minimum / 1e6:g}){listed}.")


def _format_outcome(outcome: EvaluatedOutcome) -> str:
    """Format an outcome as a phrase such as "may be written", adding the allowed columns if it is a restriction."""
    columns = f" (allowed columns: {', '.join(outcome['columns'])})" if outcome["columns"] else ""
    return _OUTCOME_PHRASES[outcome["mode"]] + (columns if outcome["mode"] == "restrict" else "")


def _print_input(out: Console, version: Any) -> None:
    if version["problem"] is not None:
        out.print(
            f"    Input {shorten_id(version['actuation'])} cannot be used: {format_reason(version['problem'])}."
        )
        return
    state = version["state"]
    asset_label = format_asset_partition(version["asset"], version["partition"])
    out.print(
        f"    Input: {asset_label}, generation {version['generation']} ({shorten_id(version['actuation'])}), with"
        f" verified lineage. Owners: {', '.join(state['owners'])}. Trust tier: {state['tier']}."
    )
