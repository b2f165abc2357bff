"""Accepts and verifies records that people sign and submit to their node, and forwards them to affected members.

The operator's API token proves nothing about a record's contents. Only the record's own signature makes it valid.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from comity.attestation.state_machines.releases import COPY_DECLINED, may_approve_site_response
from comity.node.client.problems import RequestRefusedError
from comity.node.client.result_preview_schemas import PREVIEW_CLAIM
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.assets import require_governance
from comity.node.derived_state.held_run_lookup import list_held_runs
from comity.node.derived_state.held_run_signers import explain_credential_refusal, has_launch_ticket
from comity.node.derived_state.unconfirmed_restore import require_confirmed_author
from comity.node.intents.runs.held_run_updates import save_held_run_ticket
from comity.protocol.bodies.execution import LaunchTicket, MaterializationRecord
from comity.protocol.bodies.governance import Credential
from comity.protocol.errors import DecodeError, VerificationError
from comity.protocol.pooling.records import AGGREGATES_RELEASED, NO_REASON, is_site_response_asset
from comity.protocol.serialization.body_decoding import decode_body
from comity.protocol.serialization.envelope import SignedRecord, decode_record
from comity.protocol.serialization.kinds import list_kinds_with_trait

if TYPE_CHECKING:
    from comity.node.client.governance_responses import SubmitRecordResponse


def submit_record(core: CoalitionCore, data: bytes) -> SubmitRecordResponse:
    """Verify and store a signed record, and send it to the members that it affects.

    The recipients depend on the record:

    - This organization's governance records, such as credentials, are sent to every member.
    - A record about a step, such as an approval, refers to another record, such as an intent. It is sent to that other
      record's author. This applies even if the submitted record was signed by another member's staff, because no other
      node would deliver it.

    Raises:
        `RequestRefusedError`: if the record fails verification, if this node lacks the signer's credential or
            certificate, or if records of this kind can't be submitted.
    """
    try:
        record = decode_record(data)
        require_confirmed_author(core, record)
        may_claim = record.header.outcome in ("observed", "approved")
        claim = getattr(decode_body(record), "claim", "") if may_claim else ""
    except DecodeError as exc:
        raise RequestRefusedError("record_unreadable", f"Invalid record: {exc}", 422) from exc
    kind = record.header.kind
    if "submitted" not in record.kind.traits:
        accepted_kinds = ", ".join(sorted(list_kinds_with_trait("submitted")))
        raise RequestRefusedError(
            "kind_not_taken",
            f"Records of kind {kind} cannot be submitted. Accepted kinds: {accepted_kinds}.",
            422,
        )
    if claim == AGGREGATES_RELEASED:
        _require_aggregate_release_approver(core, record)
    if claim == COPY_DECLINED:
        _require_generic_decline_reason(core, record)
    if claim == PREVIEW_CLAIM:
        raise RequestRefusedError(
            "look_refused",
            "A record that someone viewed a result cannot be submitted directly. Viewing a result is"
            " recorded only when the rows are displayed. Use `comity release show`.",
            409,
        )
    if kind == "epoch":
        return _accept_epoch(core, record)
    if kind == "commit" and any(map(core.record_set.has_epoch, record.header.subject)):
        # The epoch is already known. A quorum may have committed it with different records than the ones that this node
        # has.
        return {"record": record.id.hex(), "kind": kind, "new": False, "told": []}
    if core.record_set.get(record.id) is not None:
        attach_ticket_to_held_runs(core, record)
        return {"record": record.id.hex(), "kind": kind, "new": False, "told": []}
    own = record.header.member == core.identity.member
    # Another member's governance record reaches the other members through anti-entropy synchronization.
    peers = (
        list_record_recipients(core, record)
        if own or record.kind.select_log(record.header.outcome) != "governance"
        else ()
    )
    admission = core.publish([record], peers, own=own)
    if admission.rejected:
        raise RequestRefusedError("record_refused", str(admission.rejected[0][1]), 422)
    if admission.parked:
        raise RequestRefusedError(
            "authority_unknown",
            "This node has no credential or certificate for the key that signed the record.",
            409,
            "Publish the record's credential or certificate first, or wait for this node to receive it.",
        )
    attach_ticket_to_held_runs(core, record)
    return {"record": record.id.hex(), "kind": kind, "new": True, "told": list(peers)}


def _require_aggregate_release_approver(core: CoalitionCore, record: SignedRecord) -> None:
    for site_response in core.record_set.get_all(record.header.subject, MaterializationRecord):
        if not may_approve_site_response(
            core.record_set,
            require_governance(core),
            record.header.authority,
            site_response,
            core.clock.now(),
        ):
            text = (
                f"Only a person at {site_response.member} who can approve {site_response.body.asset} can release its"
                " withheld aggregates."
            )
            raise RequestRefusedError("record_refused", text, 422)


def _require_generic_decline_reason(core: CoalitionCore, decline: SignedRecord) -> None:
    """Check that an approver who declines to send a site's pooled query response gives no specific reason.

    The query's requester can read the record of the decline, and a reason could reveal what the response contains. A
    record with a specific reason is refused.
    """
    if getattr(decode_body(decline), "parameters", {}).get("reason") == NO_REASON:
        return
    for version in core.record_set.get_all(decline.header.subject, MaterializationRecord):
        if is_site_response_asset(version.body.asset):
            text = (
                f"When you decline a site response, the reason must be {NO_REASON!r}, because the requester"
                " can read it."
            )
            raise RequestRefusedError("record_refused", text, 422)


def list_record_recipients(core: CoalitionCore, record: SignedRecord) -> tuple[str, ...]:
    """Return the other members to which a record should be sent immediately."""
    others = tuple(sorted(set(core.record_set.epoch.members) - {core.identity.member}))
    if record.kind.select_log(record.header.outcome) == "governance":
        return others
    if record.header.kind == "launch_ticket":
        # A ticket is sent along with each vote request instead.
        return ()
    subjects = [core.record_set.get(subject) for subject in record.header.subject]
    if not subjects or None in subjects:
        return others
    return tuple(sorted({s.member for s in subjects if s is not None} & set(others)))


def _accept_epoch(core: CoalitionCore, record: SignedRecord) -> SubmitRecordResponse:
    try:
        new = core.accept_epoch(record)
    except (VerificationError, DecodeError) as exc:
        raise RequestRefusedError("epoch_refused", str(exc), 422) from exc
    return {"record": record.id.hex(), "kind": "epoch", "new": new, "told": []}


def attach_ticket_to_held_runs(core: CoalitionCore, record: SignedRecord) -> None:
    """Store a launch ticket with the held runs that it authorizes.

    Nothing happens if the record is not a launch ticket, or if a run already has a ticket.

    Raises:
        `RequestRefusedError`: if the ticket's credential does not cover one of the runs. The run stays held, because it
            would be refused with this ticket.
    """
    ticket = core.record_set.get(record.id, LaunchTicket)
    if ticket is None or not ticket.body.run:
        return
    if ticket.member != core.identity.member:
        return
    matching_runs = [
        held_run
        for held_run in list_held_runs(core)
        if held_run.origin == ticket.body.run and not has_launch_ticket(core, held_run)
    ]
    credential = core.record_set.get(ticket.authority, Credential)
    for held_run in matching_runs:
        reason = (
            "this node does not have the ticket's credential"
            if credential is None
            else explain_credential_refusal(core, held_run, credential)
        )
        if reason:
            raise RequestRefusedError(
                "record_refused", f"Run {held_run.run} would be refused with this ticket: {reason}.", 422
            )
    for held_run in matching_runs:
        save_held_run_ticket(core, held_run, record)
