"""Acknowledges the revocations and suspensions that this node holds, and says when a quorum has done so.

A revocation is effective once a quorum q of the n members has acknowledged it. At most n - q members have then not
acknowledged it, and at most f of the others lie. Together these are fewer than q. So a permit that rests on the revoked
record gets no quorum any more.

Spec: docs/spec/decision.md section 8.
"""

from __future__ import annotations

from dataclasses import dataclass

from comity.attestation.authority.authoring import NO_SALT, SigningIdentity
from comity.attestation.authority.signing import compute_key_id
from comity.attestation.evaluation.adverse import is_effective_revocation
from comity.attestation.evaluation.reporting_rights import collect_author_credentials
from comity.attestation.state_machines.node_certificates import get_node_certificates_by_member
from comity.attestation.state_machines.record_set import RecordSet
from comity.protocol.bodies.governance import Acknowledgement
from comity.protocol.limits import SUBJECTS_MAX
from comity.protocol.serialization.envelope import SignedRecord
from comity.protocol.serialization.verified import AnyRecord


@dataclass(frozen=True, slots=True)
class AcknowledgmentStatus:
    """The members that have acknowledged a revocation or suspension.

    Attributes:
        acknowledged: the members of the newest epoch whose nodes have all acknowledged it, sorted.
        missing: the other members of the newest epoch, sorted.
    """

    acknowledged: tuple[str, ...]
    missing: tuple[str, ...]
    quorum: int

    @property
    def effective(self) -> bool:
        return len(self.acknowledged) >= self.quorum


def acknowledge_revocations(
    record_set: RecordSet, identity: SigningIdentity, now: int
) -> tuple[SignedRecord, ...]:
    """Acknowledge, with this node's key, the new revocations and suspensions of records that are held.

    New are those that arrived since the last call, or whose subject did. Call it when they are on disk.
    Only a record whose author may take its subject back is acknowledged, even if it is a suspension that has ended.
    """
    to_acknowledge: list[bytes] = []
    for adverse_id in record_set.acknowledgments.drain_pending():
        if identity.signer.key_id in _get_acknowledging_keys(record_set, adverse_id, identity.member):
            continue
        record = record_set.peek(adverse_id)
        if record is not None and _revokes_known_record(record_set, record):
            to_acknowledge.append(adverse_id)
    body = Acknowledgement(salt=NO_SALT)
    batches = (
        sorted(to_acknowledge[start : start + SUBJECTS_MAX])
        for start in range(0, len(to_acknowledge), SUBJECTS_MAX)
    )
    return tuple(
        identity.create_record("acknowledgement", body, now, subject=tuple(batch)) for batch in batches
    )


def _get_acknowledging_keys(record_set: RecordSet, adverse: bytes, member: str) -> frozenset[bytes]:
    record_set.state.load_records_about((adverse,))
    return record_set.acknowledgments.get_acknowledging_keys(adverse, member)


def _revokes_known_record(record_set: RecordSet, record: AnyRecord) -> bool:
    """Whether a record takes back one of its subjects that is held. If a subject is not held, the record waits for it.

    A record has no effect if votes skip it because there are too many about its subject.
    Its signer must be of the subject's member: the organization, the subject's signer (any node for a voucher or an
    offer), or a key above that signer. A suspension counts also after its end.
    """
    for subject in record.header.subject:
        target = record_set.get(subject)
        if target is None:
            record_set.acknowledgments.defer_until_subject_arrives(subject, record)
            continue
        links = collect_author_credentials([target], record_set.get)
        considered_ids = (adverse.id for adverse in record_set.list_adverse_records((subject,)))
        if is_effective_revocation(record, target, links, None) and record.id in considered_ids:
            return True
    return False


def get_acknowledgment_status(record_set: RecordSet, adverse: bytes, now: int) -> AcknowledgmentStatus:
    """The members that have acknowledged a revocation or suspension, by the records that this node holds.

    A member has acknowledged it when each of its nodes has, because each node may cast the member's vote. The newest
    certificate in force of each node counts.
    """
    nodes = get_node_certificates_by_member(record_set, now)
    epoch = record_set.epoch
    acknowledged: list[str] = []
    for member in sorted(epoch.members):
        keys = {compute_key_id(record.body.key) for record in nodes.get(member, {}).values()}
        if keys and keys <= _get_acknowledging_keys(record_set, adverse, member):
            acknowledged.append(member)
    missing = sorted(set(epoch.members) - set(acknowledged))
    return AcknowledgmentStatus(tuple(acknowledged), tuple(missing), epoch.quorum)
