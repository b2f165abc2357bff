"""Implements `comity approve`, with which a person approves or declines an intent, or withdraws their response."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from comity.node.cli.decisions.intent_output import print_intent
from comity.node.cli.terminal.commands import create_command_group, register_command
from comity.node.cli.terminal.errors import NEGATIVE, require_confirmation
from comity.node.cli.terminal.options import (
    CommonOptions,
    IntentArgument,
    OutOption,
    PassphraseOption,
    PersonCredentialOption,
    PersonKeyOption,
    declare_flag,
    declare_number_option,
    declare_option,
)
from comity.node.cli.terminal.output import Console, show_lines
from comity.protocol.errors import ConfigError

if TYPE_CHECKING:
    from comity.attestation.authority.authoring import SigningIdentity
    from comity.node.client.responses import IntentDetails
    from comity.node.signing.context import SigningContext
    from comity.protocol.serialization.envelope import SignedRecord

app = create_command_group()

HoursOption = Annotated[
    int,
    declare_number_option(
        1, 168, "Number of hours until the approval expires. An intent stays open for one week."
    ),
]
DeclineOption = Annotated[
    str | None,
    declare_option(
        "REASON",
        "Decline the intent instead of approving it. The reason must be a single line and is shown to"
        " the requester.",
        "--decline",
    ),
]


@register_command(
    app,
    "approve",
    "comity approve INTENT --key dpo.pem --credential CREDENTIAL --home DIR",
    "comity approve INTENT --key dpo.pem --credential CREDENTIAL --decline 'no birth dates for this purpose'",
    "comity approve INTENT --key dpo.pem --credential CREDENTIAL --withdraw",
    has_details=True,
)
def approve(
    at: CommonOptions,
    intent: IntentArgument,
    key: PersonKeyOption,
    credential: PersonCredentialOption,
    hours: HoursOption = 168,
    yes: Annotated[
        bool,
        declare_flag(
            "--yes", "Sign without prompting for confirmation. Required when not running in a terminal."
        ),
    ] = False,
    decline: DeclineOption = None,
    withdraw: Annotated[
        bool, declare_flag("--withdraw", "Withdraw your earlier approval or decline of this intent.")
    ] = False,
    out: OutOption = None,
    passphrase_file: PassphraseOption = None,
) -> None:
    """Approve or decline an intent with your own key.

    An intent is a step's request to run. The command fetches the intent from the local node and displays it,
    and your signature covers exactly what is displayed. The node then sends your response to the member that
    submitted the intent. Your approval is ignored if you made the request yourself, or if the requester is
    using a credential that you delegated.

    Declining is not a veto. The requester sees your reason, but another approver can still approve the
    intent.

    If you withdraw an approval, past decisions remain valid, but no new work can start under a permit that
    depended on that approval.
    """
    from comity.node.signing.approvals_and_tickets import build_intent_for_display, list_approval_warnings

    signing = at.load_signing_context(passphrase_file)
    intent_id = signing.resolve_record_id(intent, "intent")
    if withdraw and decline is not None:
        raise ConfigError("--decline and --withdraw cannot be used together.")
    if withdraw:
        _withdraw_approvals_and_declines(signing, intent_id, key, credential, out, as_json=at.as_json)
        return
    signed_intent = signing.load_record(intent_id)
    details = build_intent_for_display(signing.create_reader_client().get_intent(intent_id), signed_intent)
    if newer := details["replaced_by"]:
        raise ConfigError(
            f"Nothing was signed. Intent {intent_id[:16]} was replaced because its run submitted a new"
            f" request. Rerun this command with the new intent ID: {newer}"
        )
    credential_record = _find_credential_for_intent(signing, credential, signed_intent)
    holder = signing.load_holder_identity(key, credential_record)
    if decline is not None:
        _require_can_decline(details, holder.signer.key_id.hex(), credential_record.id.hex(), decline)
    notes = list_approval_warnings(details, credential_record)

    if not at.as_json:
        print_intent(Console(), details)
        for note in notes:
            Console().print(f"  Note: {note}")
    if not yes and not at.is_interactive:
        raise ConfigError(
            "Nothing was signed, because Comity cannot prompt for confirmation here. Review the intent with"
            " `comity intent show ID`, then rerun this command with --yes."
        )
    if not yes:
        require_confirmation("Approve this intent?" if decline is None else "Decline this intent?")
    delivery = signing.deliver(
        _sign_approval_or_decline(holder, signed_intent, hours, decline), out, publish=out is None
    )
    delivery |= {"intent": intent_id, "notes": notes}
    _print_signed_response(signing, delivery, out, declined=decline is not None, as_json=at.as_json)


def _find_credential_for_intent(
    signing: SigningContext, credential: str, intent: SignedRecord
) -> SignedRecord:
    """Return the specified credential, or the same person's credential in the intent's coalition."""
    from comity.node.signing.counterparts import load_credentials_for_run

    credentials = load_credentials_for_run(signing, credential)
    for record in credentials:
        if record.header.coalition == intent.header.coalition:
            return record
    if signing.home.has_multiple_coalitions:
        name = signing.with_coalition(intent.header.coalition).read_coalition_file().name
        raise ConfigError(
            f"The intent belongs to the coalition {name}, but the holder of {credential} has no credential in"
            " that coalition."
        )
    return credentials[0]


def _sign_approval_or_decline(
    holder: SigningIdentity, intent: SignedRecord, hours: int, decline: str | None
) -> SignedRecord:
    """Sign an approval of `intent`, or a decline if `decline` gives a reason."""
    from comity.node.signing.approvals_and_tickets import sign_approval, sign_decline

    try:
        if decline is not None:
            return sign_decline(holder, intent, decline)
        return sign_approval(holder, intent, hours=hours)
    except ValueError as exc:
        raise ConfigError(str(exc)) from exc


def _print_signed_response(
    signing: SigningContext, delivery: Any, out: Path | None, *, declined: bool, as_json: bool
) -> None:
    """Print the signed approval or decline and the members that received it. Exit with status 1 if it has no effect."""
    kind = "declined" if declined else "approval"
    record = delivery["record"]
    explain_problem = _explain_ineffective_decline if declined else _explain_ineffective_approval
    problem = explain_problem(signing, delivery["intent"], record) if out is None else ""
    recipients = f", sent to {', '.join(delivery['told'])}" if delivery.get("told") else ""
    written = f", written to {out}" if out is not None else ""
    prefix = "Signed" if problem else "Declined:" if declined else "Approved:"
    lines = [f"{prefix} {record}{recipients}{written}"]
    if problem:
        lines.append(f"This record has no effect: {problem}.")
    show_lines(delivery | {kind: record, "problem": problem}, as_json, *lines)
    if problem:
        raise typer.Exit(NEGATIVE)


def _require_can_decline(details: IntentDetails, key: str, credential: str, reason: str) -> None:
    """Raise an error if an approver may not decline an intent.

    This happens if the text of their reason is invalid, or if they have already approved the intent. An earlier
    approval counts only if it is still in effect and was signed with the same key and credential.
    """
    from comity.node.signing.approvals_and_tickets import validate_decline_reason

    validate_decline_reason(reason)
    effective_approvals = (row for row in details["approvals"] if row["state"] == "counts" and not row["why"])
    approving_keys = {(row["key"], row["credential"]) for row in effective_approvals}
    if (key, credential) in approving_keys:
        raise ConfigError(
            "You have already approved this intent with this key. Withdraw the approval with --withdraw"
            " before you decline."
        )


def _explain_ineffective_approval(signing: SigningContext, intent_id: str, approval: str) -> str:
    """Return why a new approval has no effect according to the local node, or an empty string if it is effective."""
    details = signing.create_reader_client().get_intent(intent_id)
    # The run may have submitted a new intent while the approver was reading this one.
    if newer := details["replaced_by"]:
        return f"the request has been replaced by intent {newer}"
    if details["standing"] == "withdrawn":
        return "the request was withdrawn"
    return next((row["why"] for row in details["approvals"] if row["approval"] == approval), "")


def _explain_ineffective_decline(signing: SigningContext, intent_id: str, declined: str) -> str:
    """Return why the requester will not be notified of a decline, or an empty string if they will be."""
    details = signing.create_reader_client().get_intent(intent_id)
    if any(declined in row["records"] for row in details["declined"]):
        return ""
    return "no intent on this node is waiting for an approval that this credential could provide"


def _withdraw_approvals_and_declines(
    signing: SigningContext, intent_id: str, key: Path, credential: str, out: Path | None, *, as_json: bool
) -> None:
    """Withdraw every valid approval and every decline that this key has signed for an intent."""
    from comity.node.signing.approvals_and_tickets import sign_withdrawal

    details = signing.create_reader_client().get_intent(intent_id)
    holder = signing.load_holder_identity(
        key, _find_credential_for_intent(signing, credential, signing.load_record(intent_id))
    )
    signer = holder.signer.key_id.hex()
    responses = [
        ("approval", row["approval"], [row["approval"]])
        for row in details["approvals"]
        if row["key"] == signer and row["state"] == "counts"
    ]
    responses += [
        ("declined", row["record"], row["records"]) for row in details["declined"] if row["key"] == signer
    ]
    if not responses:
        raise ConfigError(
            f"Nothing to withdraw. This key has no valid approval for intent {intent_id[:16]} and has not"
            " declined it."
        )
    if out is not None and len(responses) > 1:
        raise ConfigError(
            f"There are {len(responses)} records to withdraw, but --out can write only one. Rerun the command"
            " without --out."
        )
    revocations = list[Any]()
    lines = list[str]()
    for kind, record_id, ids in responses:
        delivery = signing.deliver(sign_withdrawal(holder, *ids), out, publish=out is None)
        revocations.append(delivery | {kind: record_id})
        where = f"written to {out}" if out else f"sent to {', '.join(delivery['told']) or 'no other member'}"
        label = "approval" if kind == "approval" else "decline"
        lines.append(f"Withdrew {label} {record_id} (revocation {delivery['record']}), {where}")
    show_lines({"intent": intent_id, "withdrawn": revocations}, as_json, *lines)
