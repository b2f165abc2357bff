"""Signs approvals, declines, and launch tickets, and warns when the signer's credential doesn't cover them."""

from __future__ import annotations

import re
from collections.abc import Collection
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

import msgspec

from comity.attestation.authority.authoring import NO_SALT, SigningIdentity
from comity.attestation.evaluation.approvals import DECLINED
from comity.node.client.json_values import to_json_value
from comity.node.messages.escaping import is_visible
from comity.node.messages.validation_errors import describe_validation_error
from comity.node.signing.context import CLOCK_SKEW_S, decode_credential_body, decode_expected_body, now
from comity.protocol.bodies.execution import Intent, LaunchTicket, Observation
from comity.protocol.bodies.governance import Credential, Revocation
from comity.protocol.errors import ConfigError
from comity.protocol.limits import NAME_BYTES_MAX
from comity.protocol.serialization.envelope import SignedRecord
from comity.protocol.serialization.identifiers import PRINTABLE_PATTERN, is_pattern_within, matches_pattern
from comity.protocol.serialization.name_escaping import qualify_asset_pattern

if TYPE_CHECKING:
    from comity.node.client.responses import IntentDetails


def decode_intent_body(record: SignedRecord) -> Intent:
    """Decode the body of an intent record.

    Raises:
        ConfigError: if the record is not an intent.
    """
    return decode_expected_body(record, Intent, "an intent")


def build_intent_for_display(details: IntentDetails, record: SignedRecord) -> IntentDetails:
    """Return the details of an intent to show to an approver.

    The ID, member, time, environment, requester, purpose, body, and digest are taken from the intent's signed record.
    The remaining fields, including `run` and `assets`, come from `details`, the node's description of the intent.

    Raises:
        ConfigError: if the record is not an intent.
    """
    body = decode_intent_body(record)
    return {
        **details,
        "intent": record.id.hex(),
        "member": record.header.member,
        "at": record.header.at,
        "realm": record.header.realm,
        "requester": body.requester,
        "purpose": body.purpose,
        "body": to_json_value(body),
        "digest": record.header.body.digest.hex(),
    }


def list_approval_warnings(shown: IntentDetails, credential: SignedRecord) -> list[str]:
    """List the reasons why an approval might have no effect, to show to the approver before they sign."""
    body = decode_credential_body(credential)
    warnings: list[str] = []
    if shown["standing"] in ("permitted", "refused", "expired", "withdrawn"):
        warnings.append(
            f"This request's status is {shown['standing']}, so an approval has no effect unless the request"
            " is submitted again."
        )
    if shown.get("outdated"):
        warnings.append(
            "One of the inputs has a newer version. Approving this request doesn't cover the newer version."
        )
    if now() >= shown["body"]["expires"]:
        warnings.append("This request is no longer open, so an approval has no effect.")
    if "approve" not in body.actions:
        warnings.append(
            f"The credential for {body.subject} doesn't allow approvals, so this approval will be ignored."
            " Issue a credential with --action approve."
        )
    assets = [group["asset"] for group in shown["body"]["classes"]]
    uncovered = [
        asset for asset in assets if not any(matches_pattern(pattern, asset) for pattern in body.assets)
    ]
    if uncovered:
        warnings.append(
            f"The credential for {body.subject} doesn't cover {', '.join(uncovered)}, so this approval will be"
            " ignored for those assets. Issue a credential that includes them with --asset."
        )
    if body.purposes and shown["purpose"] not in body.purposes:
        warnings.append(
            f"The credential for {body.subject} is limited to other purposes ({', '.join(body.purposes)}),"
            " so this approval will be ignored. Issue a credential with the matching --purpose."
        )
    if now() >= body.not_after:
        warnings.append(
            f"The credential for {body.subject} has expired, so this approval will be ignored. To renew the"
            " credential, use `comity renew`."
        )
    return warnings


def find_ticket_scope_problems(credential: Credential, words: TicketOptions, member: str) -> list[str]:
    """List the ways in which a launch ticket requests more than the signer's credential allows.

    Every voting node refuses a step that runs under a ticket with these problems, so they probably indicate a mistake.
    """
    credential_label = f"the credential for {credential.subject}"
    problems: list[str] = []
    if "materialize" not in credential.actions:
        problems.append(
            f"{credential_label} allows only {', '.join(credential.actions)}, but a run requires the materialize action"
        )
    if now() >= credential.not_after:
        problems.append(f"{credential_label} has expired")
    if words.purpose and credential.purposes and words.purpose not in credential.purposes:
        problems.append(
            f"--purpose {words.purpose}: {credential_label} is limited to {', '.join(credential.purposes)}"
        )
    for text in words.assets:
        requested_pattern = qualify_asset_pattern(text, member=member, domains=words.domains)
        if not any(
            is_pattern_within(requested_pattern, p) or is_pattern_within(p, requested_pattern)
            for p in credential.assets
        ):
            problems.append(f"--asset {text}: {credential_label} covers only {', '.join(credential.assets)}")
    return problems


def sign_approval(holder: SigningIdentity, intent: SignedRecord, *, hours: int) -> SignedRecord:
    """Sign an approval of an intent, bound to the digest of the intent body that the approver was shown.

    Raises:
        ConfigError: if the record is not an intent.
    """
    _require_intent_record(intent, "approved")
    at = now()
    body = Observation(
        salt=NO_SALT, claim="approval", shown=intent.header.body.digest, not_after=at + hours * 3_600
    )
    return holder.create_record(
        "observation", body, at, subject=(intent.id,), outcome="approved", realm=intent.header.realm
    )


def _require_intent_record(record: SignedRecord, action: str) -> None:
    if record.header.kind != "intent":
        raise ConfigError(f"Only an intent can be {action}, but this record is of kind {record.header.kind}.")


def validate_decline_reason(reason: str) -> None:
    """Check that the reason for declining a request is safe to display.

    Raises:
        ConfigError: if the reason is empty, too long, or more than one line, or if it contains characters that move the
            cursor or change the text direction.
    """
    has_visible_text = any(is_visible(char) and not char.isspace() for char in reason)
    if not has_visible_text or len(reason) > NAME_BYTES_MAX or re.match(PRINTABLE_PATTERN, reason) is None:
        raise ConfigError(
            f"The reason must be a single line of 1 to {NAME_BYTES_MAX} characters, with no invisible"
            " characters."
        )


def sign_decline(holder: SigningIdentity, intent: SignedRecord, reason: str) -> SignedRecord:
    """Sign a record that declines an approval request, bound to the intent body that the approver was shown.

    The requester sees `reason`.

    Raises:
        ConfigError: if the record is not an intent, or `validate_decline_reason` rejects the reason.
    """
    _require_intent_record(intent, "declined")
    validate_decline_reason(reason)
    body = Observation(
        salt=NO_SALT, claim=DECLINED, shown=intent.header.body.digest, parameters={"reason": reason}
    )
    return holder.create_record(
        "observation", body, now(), subject=(intent.id,), outcome="observed", realm=intent.header.realm
    )


def sign_withdrawal(holder: SigningIdentity, *records: str) -> SignedRecord:
    """Sign a revocation that withdraws the signer's own approvals or declines, given their record IDs.

    Decisions that already relied on a withdrawn approval remain valid, but later decisions ignore the approval.
    """
    body = Revocation(salt=NO_SALT, reason="withdrawn")
    return holder.create_record("revocation", body, now(), subject=tuple(map(bytes.fromhex, records)))


TICKET_MINUTES: Final = 10_080
"""The default lifetime of a launch ticket. It equals the time for which the launch gate can pause a run, because
the run needs a valid ticket for the whole wait.
"""


@dataclass(frozen=True, slots=True)
class TicketOptions:
    """The contents of a launch ticket to be signed. Asset patterns may omit your organization's domain.

    `domains` lists the domains under which members write assets, if you know them.
    """

    run: str
    job: str
    assets: tuple[str, ...]
    partitions: tuple[str, ...] = ()
    purpose: str = ""
    minutes: int = TICKET_MINUTES
    domains: Collection[str] = ()


def sign_launch_ticket(holder: SigningIdentity, words: TicketOptions) -> SignedRecord:
    """Sign a launch ticket as the holder of a credential.

    ```python
    context = SigningContext.from_directory(None)
    holder = context.load_holder_identity(Path("op.pem"), context.load_credential("me.credential"))
    ticket = sign_launch_ticket(holder, TicketOptions(run="", job="__ASSET_JOB", assets=("partner_export",)))
    ```

    Raises:
        ConfigError: A value in `words` is invalid.
    """
    at = now()
    raw = {
        "salt": NO_SALT,
        "run": words.run,
        "job": words.job,
        "assets": sorted(
            {
                qualify_asset_pattern(text, member=holder.member, domains=words.domains)
                for text in words.assets
            }
        ),
        "not_before": at - CLOCK_SKEW_S,
        "not_after": at + words.minutes * 60,
        "partitions": sorted(set(words.partitions)),
        "purpose": words.purpose,
    }
    try:
        body = msgspec.convert(raw, LaunchTicket, strict=True, builtin_types=(bytes,))
    except msgspec.ValidationError as exc:
        raise ConfigError(f"Invalid launch ticket: {describe_validation_error(exc, raw)}") from exc
    return holder.create_record("launch_ticket", body, at)
