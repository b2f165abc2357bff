"""Acknowledges the revocations and suspensions that this node receives, and reports when a quorum has done so.

A revocation is effective once a quorum q of the n members has acknowledged it. At that point, at most n - q members
haven't acknowledged it, and at most f of the others are dishonest, where f is the number of faulty members that the
coalition tolerates. Together they are fewer than q, so a permit that depends on the revoked record can no longer reach
a quorum.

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
    """Which members have acknowledged a revocation or suspension, and which haven't.

    Attributes:
        acknowledged: the members of the current epoch whose nodes have all acknowledged it, sorted.
        missing: the other members of the current epoch, sorted.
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
    """Sign acknowledgments, with this node's key, for new revocations and suspensions of records that it has.

    A record is new if it or its subject arrived since the last call. Call this function after the records have been
    written to disk. A record is acknowledged only if its author may revoke its subject. Suspensions are acknowledged
    even if they have expired.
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
    """Check whether `record` validly revokes or suspends a record that this node has.

    If a subject hasn't arrived, `record` is queued to wait for it. The record has no effect if votes skip it because
    its subject has too many adverse records. A suspension counts even after it has expired.

    The signer must belong to the subject's member, and must be the organization, the subject's signer (any node, for a
    voucher or an offer), or a key above that signer in its credential chain.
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
    """Return which members have acknowledged a revocation or suspension, according to this node's records.

    A member has acknowledged it once all of its nodes have, because any of them may cast the member's vote. Each node
    is identified by its newest valid certificate.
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
