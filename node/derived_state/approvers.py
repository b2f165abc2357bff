"""Says who may approve an intent, lists its approvals, and explains why an approval does not count.

The functions that judge an approval give the answer, also before anybody signs.
Functions of the core, run in its thread. The answers are what this node's own vote would say now. The other members
judge by the records that they hold when they are asked.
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
from comity.node.messages.reason_text import INVALID_RECORD_REASONS, format_cause
from comity.node.store.queries import find_subject_records_per_member
from comity.protocol.bodies.execution import Intent, Observation
from comity.protocol.bodies.governance import Credential, PublicKey
from comity.protocol.bodies.outcome import Cause
from comity.protocol.serialization.envelope import SignedRecord
from comity.protocol.serialization.verified import AnyRecord, VerifiedRecord

Json: TypeAlias = Any

CREDENTIALS_MAX: Final = 16
"""The newest credentials for one key that are considered: so many of this organization, and as many of all other
members together, in equal shares. A person has one or a few. Each credential is judged for everything that waits."""
APPROVALS_MAX: Final = 64
"""Approvals by one key that are listed, the newest."""
STATEMENTS_PER_PERSON_MAX: Final = 8
"""The newest statements of one person on one intent that are read. A person may have changed their mind that often."""
PEOPLE_MAX: Final = 16
"""People of one member whose statements on one intent are read: more than are asked for one."""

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
"""The reasons why the page offers no button to approve, if the judgement has no sentence of its own."""

_APPROVAL_STATE_BY_REASON: Final[dict[str, ApprovalState]] = {
    "": "counts",
    "withdrawn": "withdrawn",
    "expired": "expired",
    "shown_something_else": "of something else",
}
"""The state of an approval, by the reason why it does not count. An approval that counts may still not be enough."""


def list_credential_summaries(core: CoalitionCore, public_key_hex: str) -> Json:
    """The credentials that name a public key, this organization's first, then the newest, each with its state.

    Raises:
        Refused: `form_invalid`.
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
    """The Ed25519 key that the page names in 64 hex digits.

    Raises:
        Refused: `form_invalid`.
    """
    return PublicKey(suite="ed25519", value=parse_hex_id(public_key_hex, "key"))


def find_credentials_for_key(core: CoalitionCore, public_key_hex: str) -> list[VerifiedRecord[Credential]]:
    """The credentials that name a public key, this organization's first, then the newest.

    Raises:
        Refused: `form_invalid`.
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


# Whether an approval would count


def list_approval_eligibility(
    core: CoalitionCore, intent: VerifiedRecord[Intent], public_key_hex: str, required_classes: frozenset[str]
) -> Json:
    """Say for each credential of a key whether its holder's approval of an intent would help now, and if not, why.

    Args:
        wanted: the authority classes whose approval the intent waits for.

    Raises:
        Refused: `form_invalid`.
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
    """Whether an approval under one of some credentials would help now.

    If not, the text says why an approval under the first credential would not help.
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
    """Each credential with the reason why an approval under it would change nothing; empty if it would help."""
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
    """The reason why nobody's approval would change anything; empty if an approval may help."""
    # A permitted intent that cannot begin any more is asked for again, and then needs a new approval.
    if get_intent_status(core, intent) in (
        *FINAL_STATUSES,
        "permitted",
    ) and not _is_unused_permit_invalidated(core, intent):
        return "over"
    return "closed" if core.clock.now() >= intent.body.expires else ""


def _is_unused_permit_invalidated(core: CoalitionCore, intent: VerifiedRecord[Intent]) -> bool:
    """Whether a later record, such as a withdrawn approval, speaks against an unused permit."""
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
    """The reason why an approval under a credential would change nothing on an open intent; empty if it would help."""
    chain = _validate_approver_chain(core, intent, record.id)
    if not isinstance(chain, CredentialChain):
        return chain
    return "" if required_classes & expand_authority_classes(core, chain.classes) else "not_wanted"


def expand_authority_classes(core: CoalitionCore, classes: Iterable[str]) -> frozenset[str]:
    """Authority classes with all wider classes that they are within, as rules see them.

    The approval of a deputy therefore counts as one of the office.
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
    return _REASON_MESSAGES[code].format_map(values)


# Approvals that are held


def list_intent_approvals(
    core: CoalitionCore, intent: VerifiedRecord[Intent]
) -> list[VerifiedRecord[Observation]]:
    """The approvals of an intent that are held, the newest first."""
    approvals = (
        statement
        for person_statements in group_statements_by_person(core, intent)
        for statement in person_statements
        if statement.body.claim == "approval"
    )
    return sorted(approvals, key=lambda r: (r.header.at, r.id), reverse=True)


def group_statements_by_person(
    core: CoalitionCore, intent: VerifiedRecord[Intent]
) -> list[list[VerifiedRecord[Observation]]]:
    """The statements of people on an intent under their credentials: for each key and credential, the newest first.

    The number for each person is limited, so that nobody's statements hide another person's.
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
    """The sort key by time.

    If an approval and another statement are of the same second, the approval sorts as the newer one: it counts,
    whatever else was said.
    """
    return record.header.at, record.header.outcome == "approved", record.id


def find_invalid_approval_reason(
    core: CoalitionCore, record: VerifiedRecord[Observation], intent: VerifiedRecord[Intent], t: int = 0
) -> Cause | str:
    """The reason why an approval does not count now, or at `t`, as in `approval_not_counted`; empty if it counts.

    An approval is also `withdrawn` if a credential in the approver's chain was revoked or suspended.
    For a record by which somebody declines, it is the reason why an approval by the same person would not count.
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
    """Say why an approval does not count, for readers who did not give it."""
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
    """The author of a record: member, subject, classes, key and credential, with the time of the record."""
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
    """The credential under which a record was signed; None if it is not held."""
    credential_record = core.record_set.get(record.authority, Credential)
    return credential_record.body if credential_record is not None else None


def get_signer_name(core: CoalitionCore, record: AnyRecord) -> str:
    """The subject of the credential under which a record was signed, or else the record's member."""
    return getattr(get_signing_credential(core, record), "subject", record.member)


def list_approvals_by_key(core: CoalitionCore, public_key_hex: str) -> Json:
    """The newest approvals that a key has signed, each with its intent and assets, and whether there are older ones.

    Raises:
        Refused: `form_invalid`.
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
