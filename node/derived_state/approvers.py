"""Determines who may approve an intent, lists its approvals, and explains why an approval is invalid.

This module uses the same checks as a vote does, so it can predict whether an approval would be valid before anyone
signs it. The prediction reflects how this node would vote right now. Other members may reach a different result,
because they use the records that they have when the vote request arrives.

These functions run in the node's worker thread.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator
from typing import Any, Final, TypeAlias

from comity.attestation.authority.credentials import CredentialChain, verify_credential_chain
from comity.attestation.authority.findings import Finding
from comity.attestation.authority.signing import compute_key_id
from comity.attestation.evaluation.approvals import OWN_INTENT, get_approval_credential, verify_approver_chain
from comity.attestation.policy.engine import expand_class_ancestors
from comity.attestation.state_machines.supporting_records import get_credential_chain
from comity.attestation.state_machines.tracked_intent import FINAL_STATUSES
from comity.node.client.problems import RequestRefusedError, parse_hex_id
from comity.node.client.responses import ApprovalState, ApprovalSummary, StatementAuthor
from comity.node.core.core import CoalitionCore
from comity.node.core.pending_approvals import iter_recent_records
from comity.node.derived_state.intent_status import get_intent_status
from comity.node.derived_state.listing_quotas import select_latest_per_member
from comity.node.derived_state.permit_use import find_unused_permit, is_permit_invalidated
from comity.node.derived_state.revocations import (
    compute_credential_state,
    compute_replacement_times,
    get_revocation_status,
)
from comity.node.derived_state.signer_owners import find_approver_problem
from comity.node.messages.reason_text import INVALID_RECORD_REASONS, format_cause
from comity.node.store.queries import find_subject_records_per_member
from comity.protocol.bodies.execution import Intent, Observation
from comity.protocol.bodies.governance import Credential, PublicKey
from comity.protocol.bodies.outcome import Cause
from comity.protocol.serialization.envelope import SignedRecord
from comity.protocol.serialization.verified import AnyRecord, VerifiedRecord

Json: TypeAlias = Any

CREDENTIALS_MAX: Final = 16
"""The number of one key's newest credentials that are considered.

The limit applies once to this organization, and once to all other members together, split equally among them. A person
has only one or a few credentials, and each one is evaluated against every waiting intent.
"""
APPROVALS_MAX: Final = 64
"""The number of one key's most recent approvals that are listed."""
STATEMENTS_PER_PERSON_MAX: Final = 8
"""The number of a person's newest statements on one intent that are read, which allows for changes of mind."""
PEOPLE_MAX: Final = 16
"""The number of people per member whose statements on one intent are read. It is more than any intent requires."""

_REASON_MESSAGES: Final = {
    OWN_INTENT: (
        "someone else must approve this intent, because it was submitted by you, by someone who delegated"
        " to you, or by someone you delegated to"
    ),
    "credential_taken_back": "your credential, or one that it was delegated from, was revoked",
    "not_wanted": "no intent on this node is waiting for approval from the authority class {classes}",
    "over": "the intent is already {standing}",
    "closed": "the deadline for deciding this intent has passed",
    "approved": "you have already approved this intent",
    "requester_unknown": "the requester's credential is invalid, so approvals have no effect",
    "governance_missing": "this node has not received the active policy yet",
}
"""Messages that explain why the web UI shows no approve button, for reasons that have no message of their own."""

_APPROVAL_STATE_BY_REASON: Final[dict[str, ApprovalState]] = {
    "": "counts",
    "withdrawn": "withdrawn",
    "expired": "expired",
    "shown_something_else": "of something else",
}
"""The state of an approval, keyed by the reason why it is invalid. A valid approval may still not be sufficient."""


def list_credential_summaries(core: CoalitionCore, public_key_hex: str) -> Json:
    """List a JSON summary, including the state, of each credential that was issued for a public key.

    This organization's credentials come first, and the newest come first within each group.

    Raises:
        `RequestRefusedError`: with the code `form_invalid`, if the key is malformed.
    """
    now = core.clock.now()
    replaced = compute_replacement_times(core, now)
    return [
        {
            "credential": record.id.hex(),
            "member": record.member,
            "subject": record.body.subject,
            "subject_kind": record.body.subject_kind,
            "classes": list(record.body.classes),
            "actions": list(record.body.actions),
            "assets": list(record.body.assets),
            "not_after": record.body.not_after,
            **compute_credential_state(core, record, replaced, now),
        }
        for record in find_credentials_for_key(core, public_key_hex)
    ]


def parse_public_key(public_key_hex: str) -> PublicKey:
    """Parse an Ed25519 public key that the web UI sent as 64 hex digits.

    Raises:
        `RequestRefusedError`: with the code `form_invalid`, if the key is malformed.
    """
    return PublicKey(suite="ed25519", value=parse_hex_id(public_key_hex, "key"))


def find_credentials_for_key(core: CoalitionCore, public_key_hex: str) -> list[VerifiedRecord[Credential]]:
    """Return the credentials that were issued for a public key, this organization's first and then the newest.

    Raises:
        `RequestRefusedError`: with the code `form_invalid`, if the key is malformed.
    """
    key = parse_public_key(public_key_hex)
    key_credentials = [
        record for record in core.record_set.list_by_type(Credential) if record.body.key == key
    ]
    own_member = core.identity.member
    own_credentials = select_latest_per_member(
        (record for record in key_credentials if record.member == own_member), CREDENTIALS_MAX
    )
    return [
        *own_credentials,
        *select_latest_per_member(
            (record for record in key_credentials if record.member != own_member), CREDENTIALS_MAX
        ),
    ]


# Whether an approval would be valid


def list_approval_eligibility(
    core: CoalitionCore, intent: VerifiedRecord[Intent], public_key_hex: str, required_classes: frozenset[str]
) -> Json:
    """Report, for each credential of a key, whether approving an intent with it would help now, and if not, why.

    Args:
        required_classes: the authority classes whose approval the intent is waiting for.

    Raises:
        `RequestRefusedError`: with the code `form_invalid`, if the key is malformed.
    """
    now = core.clock.now()
    replaced = compute_replacement_times(core, now)
    return [
        {
            "credential": record.id.hex(),
            "member": record.member,
            "subject": record.body.subject,
            "classes": list(record.body.classes),
            **compute_credential_state(core, record, replaced, now),
            "may": not reason,
            "code": reason.code if isinstance(reason, Cause) else reason,
            "why": _format_ineligibility_message(reason, core, intent, record),
        }
        for record, reason in _iter_credential_blockers(
            core, intent, find_credentials_for_key(core, public_key_hex), required_classes
        )
    ]


def check_approval_eligibility(
    core: CoalitionCore,
    intent: VerifiedRecord[Intent],
    credentials: Iterable[VerifiedRecord[Credential]],
    required_classes: frozenset[str],
) -> tuple[bool, str]:
    """Check whether an approval signed under any of `credentials` would help to unblock an intent now.

    Returns `(True, "")` if it would. Otherwise, returns `False` and a message that explains why the first credential
    would not help.
    """
    first_message = ""
    for record, reason in _iter_credential_blockers(core, intent, credentials, required_classes):
        if not reason:
            return True, ""
        first_message = first_message or _format_ineligibility_message(reason, core, intent, record)
    return False, first_message


def _iter_credential_blockers(
    core: CoalitionCore,
    intent: VerifiedRecord[Intent],
    credentials: Iterable[VerifiedRecord[Credential]],
    required_classes: frozenset[str],
) -> Iterator[tuple[VerifiedRecord[Credential], Cause | str]]:
    """Yield each credential with the reason why approving the intent with it would have no effect.

    The reason is an empty string if the approval would help.
    """
    used = {
        record.authority
        for record in list_intent_approvals(core, intent)
        if not find_invalid_approval_reason(core, record, intent)
    }
    closed_reason = _find_intent_closed_reason(core, intent)
    for record in credentials:
        yield (
            record,
            "approved"
            if record.id in used
            else closed_reason or _find_ineligibility_reason(core, intent, record, required_classes),
        )


def _find_intent_closed_reason(core: CoalitionCore, intent: VerifiedRecord[Intent]) -> str:
    """Return the reason why no approval can affect an intent anymore, or an empty string if one still may."""
    # If a permitted intent can no longer start, votes are requested again, and it then needs a new approval.
    if get_intent_status(core, intent) in (
        *FINAL_STATUSES,
        "permitted",
    ) and not _is_unused_permit_invalidated(core, intent):
        return "over"
    return "closed" if core.clock.now() >= intent.body.expires else ""


def _is_unused_permit_invalidated(core: CoalitionCore, intent: VerifiedRecord[Intent]) -> bool:
    """Check whether a later record, such as a withdrawn approval, invalidates an intent's unused permit."""
    permit = find_unused_permit(core, intent)
    try:
        return permit is not None and is_permit_invalidated(core.record_set, intent, permit)
    except RequestRefusedError:
        return False


def _find_ineligibility_reason(
    core: CoalitionCore,
    intent: VerifiedRecord[Intent],
    record: VerifiedRecord[Credential],
    required_classes: frozenset[str],
) -> Cause | str:
    """Return the reason why approving an open intent with a credential would have no effect.

    Returns an empty string if the approval would help.
    """
    chain = _validate_approver_chain(core, intent, record.id)
    if not isinstance(chain, CredentialChain):
        return chain
    return "" if required_classes & expand_authority_classes(core, chain.classes) else "not_wanted"


def expand_authority_classes(core: CoalitionCore, classes: Iterable[str]) -> frozenset[str]:
    """Return the given authority classes together with all of their parent classes, as rules see them.

    For example, a deputy's approval also counts as an approval by the office that the deputy belongs to.
    """
    governance = core.record_set.get_governance()
    entries = governance.taxonomy.classes if governance is not None else ()
    return frozenset(
        expand_class_ancestors(
            classes, {entry.name: entry.within for entry in entries if entry.within is not None}
        )
    )


def _validate_approver_chain(
    core: CoalitionCore, intent: VerifiedRecord[Intent], credential: bytes, t: int = 0
) -> CredentialChain | Cause | str:
    governance = core.record_set.get_governance()
    if governance is None:
        return "governance_missing"
    t = t or core.clock.now()
    links = [
        *get_credential_chain(credential, core.record_set),
        *get_credential_chain(intent.body.credential, core.record_set),
    ]
    revoked = {link.id for link in links if get_revocation_status(core, link)}
    unrevoked_links = {link.id: link for link in links if link.id not in revoked}
    if revoked & {link.id for link in get_credential_chain(credential, core.record_set)}:
        return "credential_taken_back"
    requester = verify_credential_chain(
        intent.body.credential, unrevoked_links, governance.epoch, governance.taxonomy, t
    )
    if not isinstance(requester, CredentialChain):
        return "requester_unknown"
    chain = verify_approver_chain(
        credential, intent, requester, unrevoked_links, governance.epoch, governance.taxonomy, t
    )
    if isinstance(chain, CredentialChain):
        return find_approver_problem(core, intent, chain) or chain
    return chain.cause if isinstance(chain, Finding) else chain


def _format_ineligibility_message(
    reason: Cause | str,
    core: CoalitionCore,
    intent: VerifiedRecord[Intent],
    record: VerifiedRecord[Credential],
) -> str:
    if not reason:
        return ""
    if isinstance(reason, Cause) and reason.code not in _REASON_MESSAGES:
        return format_cause(reason.code, reason.parameters) or reason.code
    code = reason.code if isinstance(reason, Cause) else reason
    values = {"classes": " or ".join(record.body.classes), "standing": get_intent_status(core, intent)}
    return (INVALID_RECORD_REASONS | _REASON_MESSAGES)[code].format_map(values)


# Existing approvals


def list_intent_approvals(
    core: CoalitionCore, intent: VerifiedRecord[Intent]
) -> list[VerifiedRecord[Observation]]:
    """List the approvals of an intent that this node has, newest first."""
    approvals: list[VerifiedRecord[Observation]] = []
    for person_statements in group_statements_by_person(core, intent):
        approvals.extend(statement for statement in person_statements if statement.body.claim == "approval")
    return sorted(approvals, key=lambda r: (r.header.at, r.id), reverse=True)


def group_statements_by_person(
    core: CoalitionCore, intent: VerifiedRecord[Intent]
) -> list[list[VerifiedRecord[Observation]]]:
    """Return the approvals, declines, and similar records that people have signed for an intent, grouped by person.

    A person is identified by their key and credential. Each group is sorted newest first. The size of a group is
    limited, so that one person's records can't crowd out another's.
    """
    members = defaultdict[str, dict[tuple[bytes, bytes], list[SignedRecord]]](lambda: defaultdict(list))
    statements = find_subject_records_per_member(
        core.store, intent.id, core.record_set.epoch.members, "observation"
    )
    for statement in sorted(statements, key=_get_recency_sort_key, reverse=True):
        people, header = members[statement.header.member], statement.header
        person = header.key, header.authority or b""
        if (person in people or len(people) < PEOPLE_MAX) and len(people[person]) < STATEMENTS_PER_PERSON_MAX:
            people[person].append(statement)
    by_person = (person_statements for people in members.values() for person_statements in people.values())
    return [
        core.record_set.get_all((statement.id for statement in person_statements), Observation)
        for person_statements in by_person
    ]


def _get_recency_sort_key(record: SignedRecord) -> tuple[int, bool, bytes]:
    """Return a key that sorts a person's approvals and declines by time.

    If an approval and a decline have the same timestamp, the approval sorts as the newer one. The tie goes to the
    approval because declining never cancels an approval.
    """
    return record.header.at, record.header.outcome == "approved", record.id


def find_invalid_approval_reason(
    core: CoalitionCore, record: VerifiedRecord[Observation], intent: VerifiedRecord[Intent], t: int = 0
) -> Cause | str:
    """Return why an approval of an intent is invalid, or an empty string if it is valid.

    The approval is checked at the time `t`, which defaults to now. The reasons, such as `expired` or `withdrawn`, are
    the same ones that users see in the cause `approval_not_counted`. The result is also `withdrawn` if any credential
    in the approver's delegation chain is revoked or suspended.

    This function also accepts a record in which a person declined to approve, and checks it as if it were an approval.
    """
    links = get_credential_chain(record.authority, core.record_set)
    if get_revocation_status(core, record) or any(get_revocation_status(core, link) for link in links):
        return "withdrawn"
    credential = get_approval_credential(record, intent, t or core.clock.now())
    if isinstance(credential, str):
        return credential
    chain = _validate_approver_chain(core, intent, credential, t)
    return "" if isinstance(chain, CredentialChain) else chain


def _explain_invalid_approval(reason: Cause | str) -> str:
    """Return a message that explains why an approval is invalid, worded for someone other than the approver."""
    code = reason.code if isinstance(reason, Cause) else reason
    message = INVALID_RECORD_REASONS.get(code) or _REASON_MESSAGES.get(code)
    return message or (format_cause(code, reason.parameters) if isinstance(reason, Cause) else "") or code


def build_approval_summary(
    core: CoalitionCore, record: VerifiedRecord[Observation], intent: VerifiedRecord[Intent]
) -> ApprovalSummary:
    reason = find_invalid_approval_reason(core, record, intent)
    return {
        "approval": record.id.hex(),
        "intent": intent.id.hex(),
        **summarize_record_author(core, record),
        "not_after": record.body.not_after,
        "realm": record.header.realm,
        "state": _APPROVAL_STATE_BY_REASON.get(reason, "does not count")
        if isinstance(reason, str)
        else "does not count",
        "reason": reason.code if isinstance(reason, Cause) else reason,
        "why": _explain_invalid_approval(reason),
    }


def summarize_record_author(core: CoalitionCore, record: AnyRecord) -> StatementAuthor:
    """Summarize who signed a record and when: the member, subject, authority classes, key, credential, and time."""
    credential = get_signing_credential(core, record)
    return {
        "member": record.member,
        "by": credential.subject if credential is not None else "",
        "classes": list(credential.classes) if credential is not None else [],
        "key": record.header.key.hex(),
        "credential": record.authority.hex() if record.authority is not None else "",
        "at": record.header.at,
    }


def get_signing_credential(core: CoalitionCore, record: AnyRecord) -> Credential | None:
    """Return the credential under which a record was signed, or `None` if this node doesn't have it."""
    credential_record = core.record_set.get(record.authority, Credential)
    return credential_record.body if credential_record is not None else None


def get_signer_name(core: CoalitionCore, record: AnyRecord) -> str:
    """Return the subject of the credential under which a record was signed, falling back to the record's member."""
    return getattr(get_signing_credential(core, record), "subject", record.member)


def list_approvals_by_key(core: CoalitionCore, public_key_hex: str) -> Json:
    """List the most recent approvals that a key has signed, each with its intent and assets.

    The result also indicates whether there are older approvals.

    Raises:
        `RequestRefusedError`: with the code `form_invalid`, if the key is malformed.
    """
    signer = compute_key_id(parse_public_key(public_key_hex))
    members = {record.member for record in find_credentials_for_key(core, public_key_hex)}
    rows: list[Json] = []
    for member in sorted(members):
        for observation in iter_recent_records(core, "observation", member):
            if observation.header.key != signer or observation.header.outcome != "approved":
                continue
            record = core.record_set.get(observation.id, Observation)
            intent = core.record_set.get(next(iter(observation.header.subject), None), Intent)
            if record is None or intent is None:
                continue
            if len(rows) == APPROVALS_MAX:
                return {"approvals": rows, "older": True}
            assets = sorted({group.asset for group in intent.body.classes})
            rows.append(build_approval_summary(core, record, intent) | {"assets": assets})
    return {"approvals": rows, "older": False}
