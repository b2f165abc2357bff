"""Finds the credential and the launch ticket that authorize a step's request.

Each credential and ticket belongs to one coalition. If several coalitions decide on a step, the same key needs a
credential in each of them, and signs a separate ticket for each.
"""

from __future__ import annotations

import base64
import contextlib
from dataclasses import dataclass, replace
from typing import Final

from comity.attestation.authority.signing import compute_key_id
from comity.node.client.problems import RequestRefusedError, parse_hex_id
from comity.node.client.step_schemas import StepRequest
from comity.node.client.workload_schemas import parse_workload_name
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.automation_credentials import (
    find_last_automation_credential,
    find_preview_credential,
    find_workload_credential,
    get_credential_environment,
    get_default_credential_id,
    get_default_environment,
    resolve_renewed_credential,
)
from comity.node.derived_state.revocations import get_revocation_status
from comity.node.derived_state.unconfirmed_restore import require_confirmed_credential
from comity.node.messages.escaping import quote_for_shell
from comity.protocol.bodies.execution import LaunchTicket, RunReference
from comity.protocol.bodies.governance import Credential
from comity.protocol.decision_inputs.launch_tickets import decode_ticket_records
from comity.protocol.errors import DecodeError
from comity.protocol.limits import RECORD_BYTES_MAX
from comity.protocol.serialization.envelope import SignedRecord
from comity.protocol.serialization.identifiers import PRODUCTION
from comity.protocol.serialization.toml_values import format_utc_timestamp
from comity.protocol.serialization.verified import VerifiedRecord

PREVIEW_PREFIX: Final = "preview/"
"""The prefix of every preview environment's name."""


@dataclass(frozen=True, slots=True)
class StepDefaults:
    """The purpose and credential from the node's settings, used for steps that don't specify their own."""

    purpose: str
    credential: bytes | None
    workload: str = ""
    """The name of the trusted workload that sent the request, whose own credential then replaces the default."""


def get_coalition_defaults(core: CoalitionCore, defaults: StepDefaults) -> StepDefaults:
    """Return the default purpose and credential for steps in one coalition.

    If the node belongs to several coalitions, each has its own automation credential.
    """
    return (
        replace(defaults, credential=get_default_credential_id(core))
        if core.coalitions.has_multiple
        else defaults
    )


def predict_environment(core: CoalitionCore, credential: str, ticket: str) -> str:
    """Predict the environment in which a step with this credential or launch ticket will run.

    The actual environment can differ if the step runs in a limited execution mode, such as a dry run. If the credential
    or ticket is malformed, the default environment is returned. The error is reported later, when the intent is
    drafted.
    """
    if credential.startswith(PREVIEW_PREFIX):
        return credential
    credential_id = None
    with contextlib.suppress(RequestRefusedError):
        credential_id = (
            parse_hex_id(credential, "credential") if credential else _get_ticket_credential_id(core, ticket)
        )
    if credential_id is None:
        return get_default_environment(core)
    record = core.coalitions.find_core_with_record(credential_id, core).record_set.get(
        credential_id, Credential
    )
    return get_default_environment(core) if record is None else get_credential_environment(record.body)


def _decode_tickets(text: str) -> list[SignedRecord]:
    try:
        data = base64.b64decode(text, validate=True)
        if len(data) > RECORD_BYTES_MAX:
            raise DecodeError("the ticket is too large")
        return decode_ticket_records(data)
    except (ValueError, DecodeError) as exc:
        raise RequestRefusedError(
            "ticket_unreadable", f"The launch ticket is not a valid record: {exc}", 422
        ) from exc


def _select_ticket(core: CoalitionCore, text: str) -> SignedRecord | None:
    """Return the launch ticket for this coalition from a run's encoded tickets, falling back to the first ticket."""
    tickets = _decode_tickets(text) if text else []
    return min(tickets, key=lambda ticket: ticket.header.coalition != core.coalition, default=None)


def _get_ticket_credential_id(core: CoalitionCore, text: str) -> bytes | None:
    ticket = _select_ticket(core, text)
    return ticket.header.authority if ticket is not None else None


def verify_launch_ticket(core: CoalitionCore, text: str, run: RunReference) -> SignedRecord | None:
    """Verify and return a run's launch ticket for one coalition.

    Return `None` if the run has no ticket, or has tickets only for this node's other coalitions.

    Raises:
        `RequestRefusedError`: `ticket_unreadable`, `ticket_unverified`, or `ticket_used`.
    """
    record = _select_ticket(core, text)
    if record is None or any(
        record.header.coalition == other.coalition for other in core.coalitions.list_other_cores(core)
    ):
        return None
    if record.header.kind != "launch_ticket":
        raise RequestRefusedError(
            "ticket_unreadable",
            f"Expected a launch ticket, but got a record of kind {record.header.kind}.",
            422,
        )
    admission = core.admit_records([record])
    if admission.rejected or admission.parked:
        reason = (
            str(admission.rejected[0][1])
            if admission.rejected
            else "This node does not have the credential that signed the launch ticket."
        )
        raise RequestRefusedError("ticket_unverified", reason, 422)
    verified = core.record_set.get(record.id, LaunchTicket)
    if verified is not None and not verified.body.run:
        first = core.record_set.launches.find_first_run(core.identity.member, record.id)
        if first is not None and first != run.run:
            raise RequestRefusedError(
                "ticket_used",
                f"The launch ticket was already used for run {first}.",
                hint=(
                    "A ticket is valid for only one run. Start a new run with `comity launch`, or remove"
                    " the comity/ticket tag."
                ),
            )
    return record


def resolve_step_credential(
    core: CoalitionCore, request: StepRequest, defaults: StepDefaults
) -> VerifiedRecord[Credential]:
    """Return the credential that a step specifies, falling back to its ticket's credential and then the default.

    Raises:
        `RequestRefusedError`: `credential_missing`, `credential_unknown`, `outside_of_token`, or
            `restore_unconfirmed`.
    """
    credential_id = _select_credential_id(core, request, defaults)
    if credential_id is None and (last := find_last_automation_credential(core)) is not None:
        home = f" --home {quote_for_shell(core.home.absolute())}" if core.home is not None else ""
        raise RequestRefusedError(
            "credential_missing",
            f"The node's automation credential{_format_coalition_suffix(core)} expired on"
            f" {format_utc_timestamp(last.body.not_after)}.",
            422,
            f"To renew it, run this on the node's machine: comity renew{home}",
        )
    if credential_id is None:
        raise RequestRefusedError(
            "credential_missing",
            "The step does not specify a credential, and this node has no automation credential"
            f" for production{_format_coalition_suffix(core)}.",
            422,
            f"Issue one with `comity credential issue{_format_coalition_option(core)} --kind automation --node-key"
            " --subject NAME --class CLASS`. A preview run must specify the preview's credential.",
        )
    record = core.record_set.get(credential_id, Credential)
    if record is None:
        raise RequestRefusedError(
            "credential_unknown",
            f"This node has no credential with the ID {credential_id.hex()[:16]}.",
            422,
            "To see the available credentials, run `comity credential list`.",
        )
    require_credential_owner(record.body, defaults.workload, core.identity.signing_identity.signer.key_id)
    require_confirmed_credential(core, record.id)
    return record


def _select_credential_id(core: CoalitionCore, request: StepRequest, defaults: StepDefaults) -> bytes | None:
    credential_id = _get_ticket_credential_id(core, request.ticket)
    if defaults.workload and request.credential.startswith(PREVIEW_PREFIX):
        # The workload's scope has already limited the request to the workload's own environment.
        credential_id = None
    elif request.credential:
        credential_id = _resolve_credential_reference(core, request.credential)
    if credential_id is not None:
        credential_id = _find_counterpart_credential(core, credential_id)
        record = core.record_set.get(credential_id, Credential)
        is_own = record is not None and parse_workload_name(record.body.subject) == defaults.workload
        if not (defaults.workload and is_own):
            return credential_id
    if not defaults.workload:
        return defaults.credential
    # A workload always uses its newest credential, even if it specifies an earlier one that granted more.
    if (newest := find_workload_credential(core, defaults.workload)) is None:
        raise build_workload_credential_error(core, defaults.workload)
    return newest


def build_workload_credential_error(core: CoalitionCore, workload: str) -> RequestRefusedError:
    return RequestRefusedError(
        "credential_missing",
        f"The workload {workload} has no active credential{_format_coalition_suffix(core)}.",
        422,
        f"To issue one, run this on the node's machine: comity worker trust {workload}",
    )


def require_credential_owner(credential: Credential, workload: str, node_key_id: bytes) -> None:
    """Refuse a caller that uses another workload's credential, and a workload that uses one of the node's credentials.

    A workload may run under a person's or agent's credential, because that requires a launch ticket from its holder.

    Args:
        workload: The name of the calling workload, or an empty string for any other caller.
    """
    owner = parse_workload_name(credential.subject)
    if owner and owner != workload:
        raise RequestRefusedError(
            "outside_of_token",
            f"Only the trusted workload {owner} can act under its credential.",
            hint="Run the step in that workload, or specify a different credential in the step or in node.toml.",
        )
    if workload and not owner and compute_key_id(credential.key) == node_key_id:
        raise RequestRefusedError(
            "outside_of_token",
            f"The workload {workload} has its own credential, and can't act as {credential.subject}.",
            hint="Start a new run that doesn't specify a credential.",
        )


def _find_counterpart_credential(core: CoalitionCore, credential: bytes) -> bytes:
    """Translate a credential from another coalition into the equivalent credential in this coalition.

    The equivalent has the same holder, key, and environment. If there is none, the step is refused. Falling back to the
    node's credential for automated jobs could grant more than the holder is allowed to do.
    """
    source_core = core.coalitions.find_core_with_record(credential, core)
    original = source_core.record_set.get(credential, Credential) if source_core is not core else None
    if original is None:
        return credential
    original_body = original.body
    now = core.clock.now()
    matches = [
        other
        for other in core.record_set.list_by_type(Credential)
        if (other.member, other.body.subject, other.body.key)
        == (original.member, original_body.subject, original_body.key)
        and get_credential_environment(other.body) == get_credential_environment(original_body)
        and other.body.not_before <= now < other.body.not_after
        and not get_revocation_status(core, other)
    ]
    if not matches or get_revocation_status(source_core, original):
        target_core = source_core if matches else core
        raise RequestRefusedError(
            "credential_missing",
            f"{original_body.subject} has no active credential{_format_coalition_suffix(target_core)}.",
            422,
            f"Issue one for the same subject and key: {_format_issue_command(target_core, original)}",
        )
    return max(
        matches, key=lambda credential: (credential.header.at, credential.header.number, credential.id)
    ).id


def _format_issue_command(core: CoalitionCore, template: VerifiedRecord[Credential]) -> str:
    """Return a CLI command that issues a new credential to the holder of an existing one (`template`).

    The command includes a placeholder for an asset pattern, because a credential without a pattern would cover every
    asset.
    """
    body = template.body
    realm = get_credential_environment(template.body)
    arguments = [
        (
            f"comity credential issue{_format_coalition_option(core)} --subject {quote_for_shell(body.subject)}"
            f" --kind {body.subject_kind}"
        ),
        "--class CLASS",
        "--node-key" if body.key == core.identity.signing_identity.signer.public_key else "--public FILE",
        "--read PATTERN" if body.subject_kind == "agent" else "--asset PATTERN",
    ]
    if realm != PRODUCTION:
        arguments.append(f"--environment {quote_for_shell(realm)}")
    if template.header.authority is not None:
        arguments.append("--under CREDENTIAL --key KEY")
    return " ".join(arguments)


def _format_coalition_suffix(core: CoalitionCore) -> str:
    return f" in {core.name}" if core.coalitions.has_multiple else ""


def _format_coalition_option(core: CoalitionCore) -> str:
    return f" --coalition {quote_for_shell(core.name)}" if core.coalitions.has_multiple else ""


def _resolve_credential_reference(core: CoalitionCore, text: str) -> bytes:
    """Resolve a credential ID or a preview name, such as `preview/pr-12`, to the ID of the credential to use.

    A preview never falls back to any credential other than its own.
    """
    if not text.startswith(PREVIEW_PREFIX):
        credential_id = parse_hex_id(text, "credential")
        return resolve_renewed_credential(
            core.coalitions.find_core_with_record(credential_id, core), credential_id
        )
    credential = find_preview_credential(core, text)
    if credential is None:
        name = quote_for_shell(text.removeprefix(PREVIEW_PREFIX))
        raise RequestRefusedError(
            "credential_missing",
            f"This node has no active credential for {text!r:.80}{_format_coalition_suffix(core)}.",
            422,
            "The preview has ended or was never started. To start it, run: comity preview start"
            f" {name}{_format_coalition_option(core)} --class CLASS",
        )
    return credential
