"""Says who can sign a launch ticket for a held run that nobody launched with their own key, and why others cannot.

A click in an orchestrator proves nothing about the person. Policy may want to know the person, and then defers the step
until there is a launch ticket. Somebody signs that ticket for the held run, and the run goes on under their credential.
Functions of the core.
"""

from __future__ import annotations

import base64
from collections.abc import Iterable
from typing import Any, Final, TypeAlias

from comity.attestation.authority.credentials import (
    CredentialChain,
    check_credential_scope,
    verify_credential_chain,
)
from comity.attestation.authority.findings import Finding
from comity.attestation.state_machines.supporting_records import get_credential_chain
from comity.node.client.responses import ReasonEntry
from comity.node.core.core import CoalitionCore
from comity.node.core.crossings import list_linked_intents
from comity.node.derived_state.approvers import find_credentials_for_key
from comity.node.derived_state.assets import is_asset_governed
from comity.node.derived_state.automation_credentials import get_credential_environment
from comity.node.derived_state.held_run_lookup import HeldRun, list_held_runs
from comity.node.derived_state.revocations import get_revocation_status
from comity.node.messages.reason_text import format_cause
from comity.protocol.bodies.execution import Intent
from comity.protocol.bodies.governance import Credential
from comity.protocol.decision_inputs.launch_tickets import decode_ticket_records, get_ticket_id
from comity.protocol.serialization.verified import VerifiedRecord

Json: TypeAlias = Any

LAUNCH_TICKET_NEED: Final = "launch_ticket"
ASSETS_MAX: Final = 256
"""Assets that a ticket can name (docs/spec/execution.md)."""


def find_signable_held_run(
    core: CoalitionCore, intent: VerifiedRecord[Intent], needs: Iterable[ReasonEntry], public_key_hex: str
) -> Json:
    """The held run that waits for an intent and for somebody's name, and the credentials of a key that may sign it.

    None if no run waits for that. Each credential has `why`, which is empty if its holder can sign.

    Raises:
        Refused: `form_invalid`.
    """
    if intent.member != core.identity.member or all(need["code"] != LAUNCH_TICKET_NEED for need in needs):
        return None
    first_intent_id = list_linked_intents(core, intent.id)[0][1].hex()
    waiting = [
        run for run in list_held_runs(core) if any(step.intent == first_intent_id for step in run.steps)
    ]
    # Of equal runs, the one that the intent belongs to comes first.
    waiting.sort(key=lambda run: (run.origin != intent.body.run.run, run.since, run.run))
    paused_run = next((run for run in waiting if run.makes and not has_launch_ticket(core, run)), None)
    if paused_run is None or len(paused_run.makes) > ASSETS_MAX:
        return None
    credentials = find_credentials_for_key(core, public_key_hex) if public_key_hex else []
    return {
        "run": paused_run.origin,
        "job": paused_run.job,
        "assets": _list_ticket_assets(core, paused_run),
        "purpose": "" if paused_run.purposes else intent.body.purpose,
        "signers": [
            {
                "credential": credential.id.hex(),
                "member": credential.member,
                "subject": credential.body.subject,
                "why": explain_credential_refusal(core, paused_run, credential),
            }
            for credential in credentials
            if credential.member == intent.member
        ],
    }


def _list_ticket_assets(core: CoalitionCore, paused_run: HeldRun) -> list[str]:
    """The assets for a ticket. Partners do not get the names of those that only other coalitions know."""
    if core.is_sole_member or not core.coalitions.has_multiple:
        return paused_run.makes
    requested_assets = {
        group.asset for intent in _load_run_intents(core, paused_run) for group in intent.body.classes
    }
    return [
        asset for asset in paused_run.makes if asset in requested_assets or is_asset_governed(core, asset)
    ]


def explain_credential_refusal(
    core: CoalitionCore, paused_run: HeldRun, credential: VerifiedRecord[Credential]
) -> str:
    """Why a run would be refused under a credential, as far as the credential says so; empty if it says nothing."""
    governance = core.record_set.get_governance()
    if governance is None:
        return "this node has not received the coalition's policies yet"
    links = get_credential_chain(credential.id, core.record_set)
    if any(get_revocation_status(core, link) for link in links):
        return "the credential, or one that it was delegated from, was revoked"
    links_by_id = {link.id: link for link in links}
    chain = verify_credential_chain(
        credential.id, links_by_id, governance.epoch, governance.taxonomy, core.clock.now()
    )
    if not isinstance(chain, CredentialChain):
        return _format_finding(chain)
    realm = get_credential_environment(credential.body)
    for intent in _load_run_intents(core, paused_run):
        for group in intent.body.classes:
            problem = check_credential_scope(chain, "materialize", group.asset, realm, intent.body.purpose)
            if problem is not None:
                return _format_finding(problem)
    return ""


def has_launch_ticket(core: CoalitionCore, paused_run: HeldRun) -> bool:
    """Whether somebody has signed a ticket for a run, or it was asked for with one."""
    tickets = decode_ticket_records(base64.b64decode(paused_run.ticket)) if paused_run.ticket else []
    return any(ticket.header.coalition == core.coalition for ticket in tickets) or any(
        get_ticket_id(intent) is not None for intent in _load_run_intents(core, paused_run)
    )


def _load_run_intents(core: CoalitionCore, paused_run: HeldRun) -> list[VerifiedRecord[Intent]]:
    """The intents that a run waits for. They name the governed assets; a credential need not cover any others."""
    steps = (
        list_linked_intents(core, bytes.fromhex(step.intent)) for step in paused_run.steps if step.intent
    )
    return core.record_set.get_all(
        (intent for linked_intents in steps for _, intent in linked_intents), Intent
    )


def _format_finding(finding: Finding) -> str:
    return format_cause(finding.cause.code, finding.cause.parameters) or finding.cause.code
