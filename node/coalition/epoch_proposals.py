"""Handles `comity coalition propose`, `proposals`, and `withdraw` on the node, and summarizes proposed epochs.

A proposal is a draft epoch that the nodes forward to each other, along with the signatures collected so far. People
still sign the draft in a file, as they do for any epoch. A member can withdraw its own proposal or decline another
member's proposal.

All functions run on the node's worker thread.
"""

from __future__ import annotations

import base64
from typing import TYPE_CHECKING, Any, Final

from msgspec.structs import replace

from comity.attestation.authority.authoring import NO_SALT
from comity.attestation.authority.epochs import EpochState, list_pending_signers
from comity.attestation.policy.nesting_guard import split_rule_statements
from comity.attestation.state_machines.ballots import BallotTracker
from comity.attestation.state_machines.next_epoch import (
    DECLINED,
    PROPOSED,
    REASON,
    UNTIL,
    WITHDRAWN,
    EpochDraft,
    read_proposal,
)
from comity.libraries.phrases import format_first_items
from comity.node.client.governance_schemas import ProposalRequest
from comity.node.client.problems import RequestRefusedError
from comity.node.coalition.epoch_signing import list_signing_members
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.list_settings import read_entry_list_settings
from comity.node.messages.coded_reasons import require_valid_code
from comity.node.messages.escaping import quote_if_needed
from comity.protocol.bodies.governance import Comment, Epoch, Policy
from comity.protocol.errors import DecodeError, VerificationError
from comity.protocol.limits import SIGNING_S_MAX
from comity.protocol.serialization.envelope import SignedRecord, decode_record
from comity.protocol.serialization.verified import has_body_type

if TYPE_CHECKING:
    from comity.node.client.governance_responses import EpochProposal, ProposedChange


PARTS_LISTED_MAX: Final = 3
"""The maximum number of changed rules, assets, and purposes that a proposal's summary lists."""
_BALLOT_CHANGE_MESSAGES: Final = {
    True: "future changes need signatures from a quorum instead of from all members",
    False: "future changes need signatures from all members instead of from a quorum",
}


def propose_epoch(core: CoalitionCore, request: ProposalRequest) -> EpochProposal:
    """Accept a draft epoch with its signatures, and forward it to the other members as a proposal.

    The request may also set a signing deadline and a reason for the proposal.

    Raises:
        `RequestRefusedError`: if the draft is not a valid successor of the latest epoch, if a member other than the
            draft's author sets the deadline, or if the reason is free text instead of a code.
    """
    _require_reason_code(request.reason)
    draft, *others = (_decode_base64_record(text) for text in (request.draft, *request.records))
    members = core.record_set.epoch.members
    own_member = core.identity.member
    if (request.until or request.reason) and draft.header.member != own_member:
        raise RequestRefusedError(
            "proposal_foreign",
            f"Only the node of {draft.header.member}, which created this draft, can set its deadline or"
            " reason.",
            409,
        )
    latest_deadline = core.clock.now() + SIGNING_S_MAX
    if request.until and not core.clock.now() < request.until <= latest_deadline:
        raise RequestRefusedError("form_invalid", "until: must be a time within the next 30 days", 422)
    try:
        core.epoch_chooser.add_draft(
            draft, [r for r in others if r.header.member not in members], broadcast=True
        )
    except (VerificationError, DecodeError) as exc:
        raise RequestRefusedError("epoch_refused", str(exc), 422) from exc
    new_records = [r for r in others if r.header.member in members and core.record_set.get(r.id) is None]
    core.publish(r for r in new_records if r.header.member == own_member)
    core.publish((r for r in new_records if r.header.member != own_member), own=False)
    if request.until or request.reason:
        _publish_comment(core, draft.id, PROPOSED, {UNTIL: request.until, REASON: request.reason})
    return summarize_proposal(core, _get_open_draft(core, draft.id))


def withdraw_or_decline_proposal(core: CoalitionCore, draft: bytes, reason: str) -> EpochProposal:
    """Withdraw this organization's epoch proposal, or decline another member's proposal.

    Raises:
        `RequestRefusedError`: if the proposal doesn't exist, or the reason is free text instead of a code.
    """
    _require_reason_code(reason)
    proposal = _get_open_draft(core, draft)
    code = WITHDRAWN if proposal.verified.member == core.identity.member else DECLINED
    _publish_comment(core, draft, code, {REASON: reason})
    return summarize_proposal(core, proposal)


def list_proposals(core: CoalitionCore) -> list[EpochProposal]:
    """List all proposals for the next epoch, oldest first."""
    return [
        summarize_proposal(core, draft)
        for draft in sorted(core.epoch_chooser.drafts, key=lambda d: d.started)
    ]


def summarize_proposal(core: CoalitionCore, draft: EpochDraft) -> EpochProposal:
    """Summarize an epoch proposal, including which members have signed it and which have declined it."""
    newest = core.record_set.newest_epoch
    status = read_proposal(core.record_set, draft.verified)
    body = draft.verified.body
    own_member = core.identity.member
    signed = list_signing_members(draft.record, newest.body, body)
    missing = list_pending_signers(newest.body, body, draft.record)
    is_over = status.withdrawn or core.clock.now() >= status.until
    return {
        "epoch": draft.record.header.number,
        "draft": draft.record.id.hex(),
        "member": draft.verified.member,
        "drafted": draft.started,
        "until": status.until,
        "reason": status.reason,
        "state": "withdrawn"
        if status.withdrawn
        else "ended"
        if is_over
        else "signing"
        if missing
        else "ballot",
        "signed": signed,
        "missing": list(missing),
        "needed": newest.quorum if newest.has_ballots else len(newest.members),
        "awaited": [] if missing or is_over else _list_awaited_members(newest, core.record_set.ballots),
        "declined": dict(sorted(status.declined.items())),
        "changes": _summarize_epoch_changes(core, newest.body, body),
        "yours": not is_over and own_member not in signed and own_member not in status.declined,
    }


def _list_awaited_members(newest: EpochState, ballots: BallotTracker) -> list[str]:
    """List the members that have not yet taken part in a ballot, the nodes' vote on the next epoch.

    The list is empty if the ballot is not waiting for anyone, because either no member has taken part yet or a quorum
    already has.
    """
    absent = [member for member in newest.members if ballots.get_member_state(member).last < 0]
    taking_part = len(newest.members) - len(absent)
    return absent if 0 < taking_part < newest.quorum else []


def _describe_policy_changes(core: CoalitionCore, before: Epoch, after: Epoch) -> str:
    """Return a short text that lists the first few rules, assets, and purposes that differ between two epochs.

    The text is empty if this node has not received all of the policies yet.
    """
    old = _collect_policy_parts(core, before)
    new = _collect_policy_parts(core, after)
    if old is None or new is None:
        return ""
    changed = sorted(name for name in old.keys() | new.keys() if old.get(name) != new.get(name))
    return format_first_items(changed, PARTS_LISTED_MAX)


def _collect_policy_parts(core: CoalitionCore, epoch: Epoch) -> dict[str, object] | None:
    """Return an epoch's rules, assets, and purposes, keyed by the names that `comity coalition show` uses.

    Returns `None` if this node doesn't have all of the epoch's policies.
    """
    parts: dict[str, object] = {}
    for digest in epoch.policies:
        record = core.record_set.find_by_body_digest("policy", digest)
        if not has_body_type(record, Policy):
            return None
        policy = record.body
        name = record.header.name
        for rule in split_rule_statements(policy.rules).statements:
            ids = (annotation.value for annotation in rule.annotations if annotation.name.text == "id")
            rule_id = next((token.text.strip('"') for token in ids if token is not None), "")
            parts[f"rule {quote_if_needed(f'{name}/{rule_id}')}"] = rule.text
        for entry in policy.assets:
            list_settings = read_entry_list_settings(policy.rules, entry.pattern)
            parts[f"asset {quote_if_needed(f'{name}/{entry.pattern}')}"] = (entry, list_settings)
        parts |= {f"purpose {quote_if_needed(f'{name}/{entry.name}')}": entry for entry in policy.purposes}
    return parts


def _have_records_changed(
    core: CoalitionCore, kind: str, before: tuple[bytes, ...], after: tuple[bytes, ...]
) -> bool:
    """Check whether the policy or taxonomy records of two epochs differ in content.

    Comparing digests is not enough. Drafting an epoch signs these records again, so even unchanged records get new
    digests.
    """
    old, new = (
        [core.record_set.find_by_body_digest(kind, digest) for digest in digests]
        for digests in (before, after)
    )
    if None in old or None in new:
        return before != after
    bodies = [{r.header.name: replace(r.body, salt=NO_SALT) for r in records if r} for records in (old, new)]
    return bodies[0] != bodies[1]


def _summarize_epoch_changes(core: CoalitionCore, before: Epoch, after: Epoch) -> list[ProposedChange]:
    """Summarize the changes between two epochs. `comity coalition show` lists the individual rules."""
    old, new = ({member.id: member for member in epoch.members} for epoch in (before, after))
    changes = [("joins", name, f"{name} joins") for name in sorted(new.keys() - old.keys())]
    changes += [("leaves", name, f"{name} leaves") for name in sorted(old.keys() - new.keys())]
    remaining = sorted(old.keys() & new.keys())
    changes += [
        ("keys", name, f"the keys or namespaces of {name} change")
        for name in remaining
        if old[name] != new[name]
    ]
    changed_parts = _describe_policy_changes(core, before, after)
    policies_change = _have_records_changed(core, "policy", before.policies, after.policies)
    taxonomy_changes = _have_records_changed(core, "taxonomy", (before.taxonomy,), (after.taxonomy,))
    has_ballots = bool(after.ballot_keys)
    parts = (
        (
            "policies",
            policies_change,
            f"the policies change: {changed_parts}" if changed_parts else "the policies change",
        ),
        ("taxonomy", taxonomy_changes, "the authority classes change"),
        ("engines", before.engines != after.engines, "members switch to newer evaluation rules"),
        ("ballots", bool(before.ballot_keys) != has_ballots, _BALLOT_CHANGE_MESSAGES[has_ballots]),
        ("quorum", before.quorum != after.quorum, "the number of votes required for a decision changes"),
        (
            "publishers",
            before.publishers != after.publishers,
            "the set of members that can publish reference values changes",
        ),
    )
    changes += [(what, "", message) for what, has_changed, message in parts if has_changed]
    return [{"what": what, "member": member, "message": message} for what, member, message in changes]


def _get_open_draft(core: CoalitionCore, draft: bytes) -> EpochDraft:
    for candidate in core.epoch_chooser.drafts:
        if candidate.record.id == draft:
            return candidate
    raise RequestRefusedError(
        "not_found",
        f"There is no open proposal with ID {draft.hex()[:16]}.",
        404,
        "comity coalition proposals",
    )


def _require_reason_code(reason: str) -> None:
    """Reject a reason that is free text instead of a code.

    Free text could contain personal data, and no node ever deletes the record that stores the reason.
    """
    if reason:
        require_valid_code("the reason", reason)


def _publish_comment(core: CoalitionCore, draft: bytes, code: str, parameters: dict[str, Any]) -> None:
    parameters = {name: value for name, value in parameters.items() if value}
    body = Comment(salt=NO_SALT, code=code, parameters=parameters)
    core.publish(
        [core.identity.signing_identity.create_record("comment", body, core.clock.now(), subject=(draft,))]
    )


def _decode_base64_record(text: str) -> SignedRecord:
    try:
        return decode_record(base64.b64decode(text, validate=True))
    except (ValueError, DecodeError) as exc:
        raise RequestRefusedError("form_invalid", f"Expected a base64-encoded record: {exc}", 422) from exc
