"""Finds the credential and the launch ticket under which a step is asked for.

Both belong to one coalition. If several decide on a step, the same key needs a credential in each, and signs a ticket
for each.
"""

from __future__ import annotations

import base64
import contextlib
from dataclasses import dataclass, replace
from typing import Final

from comity.node.client.problems import RequestRefusedError, id_in_form
from comity.node.client.step_schemas import StepRequest
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.automation_credentials import (
    automation_in,
    automation_of,
    last_automation,
    realm_under,
    renewed,
    usual_realm,
)
from comity.node.derived_state.revocations import state_of
from comity.node.derived_state.unconfirmed_restore import require_confirmed
from comity.node.messages.escaping import word
from comity.protocol.bodies.execution import LaunchTicket, RunReference
from comity.protocol.bodies.governance import Credential
from comity.protocol.decision_inputs.launch_tickets import tickets_in
from comity.protocol.errors import DecodeError
from comity.protocol.limits import RECORD_BYTES_MAX
from comity.protocol.serialization.envelope import SignedRecord
from comity.protocol.serialization.identifiers import PRODUCTION
from comity.protocol.serialization.toml_values import date_of
from comity.protocol.serialization.verified import VerifiedRecord

PREVIEW: Final = "preview/"
"""The beginning of the realm of each preview."""


@dataclass(frozen=True, slots=True)
class StepDefaults:
    """The values of the node's configuration for a step that does not name its own."""

    purpose: str
    credential: bytes | None


def defaults_in(core: CoalitionCore, defaults: StepDefaults) -> StepDefaults:
    """The defaults for one of several coalitions, each of which has its own credential for automation."""
    return replace(defaults, credential=automation_of(core)) if core.coalitions.are_several else defaults


def realm_foreseen(core: CoalitionCore, credential: str, ticket: str) -> str:
    """The realm in which a step with this credential or ticket will work, unless it does so in a less harmful way.

    A malformed credential or ticket is refused when the step is drafted. Until then, the usual realm is assumed.
    """
    if credential.startswith(PREVIEW):
        return credential
    named = None
    with contextlib.suppress(RequestRefusedError):
        named = id_in_form(credential, "credential") if credential else _credential_of_ticket(core, ticket)
    if named is None:
        return usual_realm(core)
    record = core.coalitions.holder(named, core).holdings.get(named, Credential)
    return usual_realm(core) if record is None else realm_under(record.body)


def _decode_tickets(text: str) -> list[SignedRecord]:
    try:
        data = base64.b64decode(text, validate=True)
        if len(data) > RECORD_BYTES_MAX:
            raise DecodeError("the ticket is too large")
        return tickets_in(data)
    except (ValueError, DecodeError) as exc:
        raise RequestRefusedError(
            "ticket_unreadable", f"The launch ticket is not a valid record: {exc}", 422
        ) from exc


def _ticket_for(core: CoalitionCore, text: str) -> SignedRecord | None:
    """The ticket for a coalition among those of a run, or else the first."""
    tickets = _decode_tickets(text) if text else []
    return min(tickets, key=lambda ticket: ticket.header.coalition != core.coalition, default=None)


def _credential_of_ticket(core: CoalitionCore, text: str) -> bytes | None:
    ticket = _ticket_for(core, text)
    return ticket.header.authority if ticket is not None else None


def ticket_of(core: CoalitionCore, text: str, run: RunReference) -> SignedRecord | None:
    """The launch ticket of a run in one coalition, verified. None if it has only tickets for others of this node.

    Raises:
        Refused: `ticket_unreadable`, `ticket_unverified`, `ticket_used`.
    """
    record = _ticket_for(core, text)
    if record is None or any(
        record.header.coalition == other.coalition for other in core.coalitions.beside(core)
    ):
        return None
    if record.header.kind != "launch_ticket":
        raise RequestRefusedError(
            "ticket_unreadable",
            f"Expected a launch ticket, but got a record of kind {record.header.kind}.",
            422,
        )
    admission = core.admit([record])
    if admission.rejected or admission.parked:
        reason = (
            str(admission.rejected[0][1])
            if admission.rejected
            else "This node does not have the credential that signed the launch ticket."
        )
        raise RequestRefusedError("ticket_unverified", reason, 422)
    verified = core.holdings.get(record.id, LaunchTicket)
    if verified is not None and not verified.body.run:
        first = core.holdings.launches.first_run(core.identity.member, record.id)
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


def credential_of(
    core: CoalitionCore, form: StepRequest, defaults: StepDefaults
) -> VerifiedRecord[Credential]:
    """The credential that a step names, that of its ticket, or else the default.

    Raises:
        Refused: `credential_missing`, `credential_unknown`, `restore_unconfirmed`.
    """
    wanted = _credential_of_ticket(core, form.ticket)
    if form.credential:
        wanted = _credential_named(core, form.credential)
    wanted = defaults.credential if wanted is None else _counterpart(core, wanted)
    if wanted is None and (last := last_automation(core)) is not None:
        home = f" --home {word(core.home.absolute())}" if core.home is not None else ""
        raise RequestRefusedError(
            "credential_missing",
            f"The node's automation credential{_in_coalition(core)} expired on"
            f" {date_of(last.body.not_after)}.",
            422,
            f"To renew it, run this on the node's machine: comity renew{home}",
        )
    if wanted is None:
        raise RequestRefusedError(
            "credential_missing",
            "The step does not specify a credential, and this node has no automation credential"
            f" for production{_in_coalition(core)}.",
            422,
            f"Issue one with `comity credential issue{_coalition_option(core)} --kind automation --node-key"
            " --subject NAME --class CLASS`. A preview run must specify the preview's credential.",
        )
    record = core.holdings.get(wanted, Credential)
    if record is None:
        raise RequestRefusedError(
            "credential_unknown",
            f"This node has no credential with the ID {wanted.hex()[:16]}.",
            422,
            "To see the available credentials, run `comity credential list`.",
        )
    require_confirmed(core, record.id)
    return record


def _counterpart(core: CoalitionCore, credential: bytes) -> bytes:
    """A credential of this coalition for the holder of one of another coalition: the same subject, key and realm.

    The credential for automation never takes its place, because it may allow what the holder may not.
    """
    holder = core.coalitions.holder(credential, core)
    named = holder.holdings.get(credential, Credential) if holder is not core else None
    if named is None:
        return credential
    wanted, now = named.body, core.clock.now()
    same = [
        other
        for other in core.holdings.every(Credential)
        if (other.member, other.body.subject, other.body.key) == (named.member, wanted.subject, wanted.key)
        and realm_under(other.body) == realm_under(wanted)
        and other.body.not_before <= now < other.body.not_after
        and not state_of(core, other)
    ]
    if not same or state_of(holder, named):
        where = holder if same else core
        raise RequestRefusedError(
            "credential_missing",
            f"{wanted.subject} has no active credential{_in_coalition(where)}.",
            422,
            f"Issue one for the same subject and key: {_issue_command(where, named)}",
        )
    return max(
        same, key=lambda credential: (credential.header.at, credential.header.number, credential.id)
    ).id


def _issue_command(core: CoalitionCore, like: VerifiedRecord[Credential]) -> str:
    """The command that gives the holder of a credential one in a coalition. Without a pattern it would cover all."""
    body, realm = like.body, realm_under(like.body)
    words = [
        f"comity credential issue{_coalition_option(core)} --subject {word(body.subject)} --kind {body.subject_kind}",
        "--class CLASS",
        "--node-key" if body.key == core.identity.author.signer.public else "--public FILE",
        "--read PATTERN" if body.subject_kind == "agent" else "--asset PATTERN",
    ]
    if realm != PRODUCTION:
        words.append(f"--environment {word(realm)}")
    if like.header.authority is not None:
        words.append("--under CREDENTIAL --key KEY")
    return " ".join(words)


def _in_coalition(core: CoalitionCore) -> str:
    return f" in {core.name}" if core.coalitions.are_several else ""


def _coalition_option(core: CoalitionCore) -> str:
    return f" --coalition {word(core.name)}" if core.coalitions.are_several else ""


def _credential_named(core: CoalitionCore, text: str) -> bytes:
    """The credential with an id, or the one for a preview, such as `preview/pr-12`. A preview never gets another."""
    if not text.startswith(PREVIEW):
        named = id_in_form(text, "credential")
        return renewed(core.coalitions.holder(named, core), named)
    credential = automation_in(core, text)
    if credential is None:
        name = word(text.removeprefix(PREVIEW))
        raise RequestRefusedError(
            "credential_missing",
            f"This node has no active credential for {text!r:.80}{_in_coalition(core)}.",
            422,
            "The preview has ended or was never started. To start it, run: comity preview start"
            f" {name}{_coalition_option(core)} --class CLASS",
        )
    return credential
