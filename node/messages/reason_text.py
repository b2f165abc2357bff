"""Formats readable messages for reason codes, intent statuses, and invalid records.

Reason codes include causes, obligations, and needs (the requirements that a deferred step is waiting for). The message
templates are in `causes.json`. A code that is defined by a policy has no template and is shown as is.

The messages are only for people. Programs read the code and its parameters instead.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final

from comity.node.client.reason_schemas import CodedReason, ParameterValue
from comity.node.messages.catalog import CatalogEntry, find_catalog_entry
from comity.node.messages.escaping import escape_inline, quote_for_shell
from comity.protocol.decision_inputs.value_obligations import (
    VALUE_OBLIGATIONS,
    describe_value_obligation,
    resolve_obligation_columns,
)
from comity.protocol.serialization.name_escaping import unescape_column_name

Parameters = Mapping[str, ParameterValue]

STATUS_DESCRIPTIONS: Final = {
    "seen": "a partner submitted this intent, and this node has not received a decision for it",
    "asking": "the members are voting",
    "deferred": "a requirement, such as an approval, has not been met yet",
    "held": "too few members have voted; the intent will resume automatically",
    "permitted": "a quorum of members granted a permit",
    "stopped": "the permit can no longer be used because the rules changed, a record that it depends on was withdrawn,"
    " or a later record invalidated it; rerun the step to request a new permit",
    "refused": "the members refused the intent, so the step will not run",
    "expired": "the intent was pending for too long, or was submitted before this node was restored",
    "withdrawn": "the requesting organization withdrew the intent before a decision was made",
    "unasked": "voting cannot start until a prerequisite is available, so the run is on hold",
}
"""The meaning of each intent status. `stopped` means that no further work can start under the permit."""

INVALID_RECORD_REASONS: Final = {
    "another_intent": "it is for a different intent",
    "expired": "it has expired",
    "not_a_person": "only a person can approve, and the credential is an agent's or a job's, or was delegated by one",
    "not_an_approval": "it was not signed with a person's own key and credential",
    "not_an_owner": "the step reads another member's data, so someone in that organization must approve it",
    "one_role": "one person fills only one role, so someone else must approve for the other",
    "own_intent": "it was signed by the requester or by someone in the requester's delegation chain",
    "revoked": "it was revoked",
    "rivalled": "its author signed a conflicting record with the same serial number",
    "shown_something_else": "what the approver was shown does not match the request",
    "slot_twice": "its author signed a conflicting record for the same version",
    "superseded": "it has been replaced by a newer record",
    "suspended": "it is suspended",
    "withdrawn": "it was withdrawn, or the credential used to sign it was revoked",
}
"""Explanations, by code, of why an approval or another record is not valid."""
_REVIEWER_TEMPLATES: Final = (" from {member}", " with the {class} authority class")
"""A rule that requires a review may specify the reviewer's member, authority class, both, or neither."""


def format_cause(code: str, parameters: Parameters) -> str:
    """Return the readable message for a cause code, by filling in the code's template.

    Return an empty string if the code has no template or a required parameter is missing.

    Some templates don't mention the asset. For those, the message ends with the asset, version, and asset check in
    parentheses, to the extent that the parameters include them.
    """
    entry = find_catalog_entry(code, "cause", "node")
    message = _fill_template(entry.sentence, parameters) if entry else ""
    subject = (
        _format_version_and_check(parameters) if entry and message and "{asset}" not in entry.sentence else ""
    )
    return f"{message} ({subject})" if subject else message


def _format_version_and_check(parameters: Parameters) -> str:
    """Format the asset, partition, version number, and check name that appear in a cause's parameters."""
    escaped = {name: escape_inline(str(value)) for name, value in parameters.items()}
    asset_partition = escaped.get("asset", "") + (
        f"@{escaped['partition']}" if escaped.get("partition") else ""
    )
    generation = f"generation {escaped['generation']}" if "generation" in escaped else ""
    check = f"check {escaped['check']}" if "check" in escaped else ""
    return ", ".join(part for part in (asset_partition, generation, check) if part)


def format_need(code: str, parameters: Parameters) -> str:
    """Return the message for a need, which says what a deferred step is waiting for.

    Return an empty string if the code has no template or a required parameter is missing.
    """
    entry = find_catalog_entry(code, "need")
    reviewer_phrases = [
        _fill_template(template, parameters) for template in _REVIEWER_TEMPLATES if code == "code_review"
    ]
    reviewer_text = f" by someone{''.join(reviewer_phrases)}" if any(reviewer_phrases) else ""
    return _fill_template(entry.sentence, parameters) + reviewer_text if entry else ""


def format_obligation(code: str, parameters: Parameters) -> str:
    """Return the message for an obligation, which says what the step must do.

    Return an empty string if the code has no template or a required parameter is missing.
    """
    entry = find_catalog_entry(code, "obligation")
    parameters = restore_column_names(parameters)
    if code in VALUE_OBLIGATIONS:
        return escape_inline(describe_value_obligation(code, parameters))
    if code == "min_group_rows" and "columns" in parameters:
        parameters = {**parameters, "column": " and ".join(resolve_obligation_columns(parameters))}
    if code == "min_group_rows" and "distinct" in parameters:
        template = (
            "filter out groups with fewer than {rows} distinct individuals ({distinct}), grouped by {column}"
        )
        return _fill_template(template, parameters)
    return _fill_template(entry.sentence, parameters) if entry else ""


def restore_column_names(parameters: Parameters) -> dict[str, int | str]:
    """Return an obligation's parameters with column names spelled as they are in the table."""
    return {
        name: unescape_column_name(value)
        if name in ("column", "distinct") and isinstance(value, str)
        else value
        for name, value in parameters.items()
    }


def format_remedy(need: CodedReason, intent: str) -> str:
    """Return one line that says how to unblock a deferred step, or an empty string if there is no general fix.

    `need` is the requirement that the step is waiting for. Its parameters are shell-quoted, because they come from a
    voting member and users will paste the suggested command into a shell.
    """
    entry = find_catalog_entry(need.code, "need")
    remedy = (
        _fill_template(entry.deed, {**need.parameters, "intent": intent}, quote_for_shell) if entry else ""
    )
    is_command_review = remedy and need.code == "code_review" and need.parameters.get("of") == "command"
    return f"{remedy} --file INTENT_FILE --command 'THE COMMAND'" if is_command_review else remedy


UNAPPROVED_CODE_REMEDY: Final = (
    "no publisher has approved this code and its packages yet. Run it in a preview, then run:"
    " comity preview accept NAME"
)
"""How to meet the need for a higher tier when the step's code and packages have been measured."""


def describe_reason(reason: CodedReason) -> str:
    """Describe a coded reason, such as a cause or an obligation, for users.

    The description is the reason's message and the rule behind it. If there is no message, it is the code and its
    parameters.
    """
    return f"{reason.message} [{reason.rule}]" if reason.message and reason.rule else reason.describe()


def describe_obligation(obligation: CodedReason) -> str:
    """Describe an obligation for users, pointing out if a minimum group size counts rows rather than people."""
    if obligation.code == "min_group_rows" and "distinct" not in obligation.parameters:
        return f"{describe_reason(obligation)}; the threshold counts rows, not individuals"
    return describe_reason(obligation)


def describe_cause_with_columns(cause: CodedReason) -> str:
    """Describe a cause for users, followed by the columns that it affects.

    The columns are appended because a policy's message for a rule doesn't list them.
    """
    columns = str(cause.parameters.get("columns", ""))
    if not cause.message or not columns:
        # Without a message, `describe_reason` already lists the parameters.
        return describe_reason(cause)
    return f"{describe_reason(cause)} (columns {', '.join(map(unescape_column_name, columns.split(',')))})"


def format_example_lines(entry: CatalogEntry) -> tuple[str, ...]:
    """Return example lines that show how the CLI prints a reason code.

    Only causes and needs (what a deferred step is waiting for) have examples. For other codes, the result is empty.
    """
    parameters = dict(entry.example)
    if entry.family == "cause":
        reason = CodedReason(entry.code, parameters, message=format_cause(entry.code, parameters))
        return (f"because {describe_reason(reason)}",)
    if entry.family == "need":
        reason = CodedReason(entry.code, parameters, message=format_need(entry.code, parameters))
        remedy = format_remedy(reason, "INTENT")
        return (f"needs {describe_reason(reason)}", *((f"  {remedy}",) if remedy else ()))
    return ()


def _fill_template(template: str, parameters: Parameters, quote: Callable[[str], str] = str) -> str:
    try:
        # Parameters are strings and integers from records, and are never used as the format string.
        return template.format_map({n: quote(escape_inline(str(value))) for n, value in parameters.items()})
    except (KeyError, IndexError, ValueError):
        return ""
