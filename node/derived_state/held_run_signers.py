"""Determines who can sign a launch ticket for a run that is waiting for one, and why others can't.

A click in an orchestrator's UI proves nothing about who clicked. If a policy requires the person's identity, the step
is deferred, and the run is *held* (paused in the queue) until it has a launch ticket. Once someone signs a ticket, the
run continues under that person's credential.

These functions run in the node's worker thread.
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
"""The maximum number of assets that a launch ticket can list (docs/spec/execution.md)."""


def find_signable_held_run(
    core: CoalitionCore, intent: VerifiedRecord[Intent], needs: Iterable[ReasonEntry], public_key_hex: str
) -> Json:
    """Describe the paused run whose launch ticket an intent is waiting for, and whether a given key can sign it.

    Returns `None` if no run is waiting for a ticket. Otherwise, the result lists the credentials that were issued for
    the key `public_key_hex`. Each credential has a `why` field that explains why its holder can't sign the ticket. The
    field is empty if the holder can sign.

    Raises:
        `RequestRefusedError`: with the code `form_invalid`, if the public key is malformed.
    """
    if intent.member != core.identity.member or all(need["code"] != LAUNCH_TICKET_NEED for need in needs):
        return None
    first_intent_id = list_linked_intents(core, intent.id)[0][1].hex()
    waiting = [
        run for run in list_held_runs(core) if any(step.intent == first_intent_id for step in run.steps)
    ]
    # If several runs are waiting for the intent, prefer the run that the intent belongs to.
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
    """List the assets to include in a held run's launch ticket.

    Assets that only the node's other coalitions know are omitted, so that partners don't learn their names.
    """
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
    """Explain why a held run would be refused under a credential, judging by the credential alone.

    Returns an empty string if the credential gives no reason for a refusal.
    """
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
    """Check whether someone has signed a launch ticket for a held run, or the run was submitted with one."""
    tickets = decode_ticket_records(base64.b64decode(paused_run.ticket)) if paused_run.ticket else []
    return any(ticket.header.coalition == core.coalition for ticket in tickets) or any(
        get_ticket_id(intent) is not None for intent in _load_run_intents(core, paused_run)
    )


def _load_run_intents(core: CoalitionCore, paused_run: HeldRun) -> list[VerifiedRecord[Intent]]:
    """Load the intents that a run is waiting for while it is paused in the orchestrator's queue.

    The intents list the run's governed assets. A credential that signs the run's launch ticket has to cover only those
    assets.
    """
    steps = (
        list_linked_intents(core, bytes.fromhex(step.intent)) for step in paused_run.steps if step.intent
    )
    return core.record_set.get_all(
        (intent for linked_intents in steps for _, intent in linked_intents), Intent
    )


def _format_finding(finding: Finding) -> str:
    return format_cause(finding.cause.code, finding.cause.parameters) or finding.cause.code
