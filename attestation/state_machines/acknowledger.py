"""Acknowledges the revocations and suspensions that this node receives, and reports when a quorum has done so.

Once a quorum has acknowledged a revocation, no new permit can depend on the revoked record. Only two kinds of member
could still vote for such a permit: those that haven't acknowledged the revocation, and dishonest ones. With n members,
a quorum of q, and at most f dishonest members, that makes at most n - q + f votes, which is fewer than q.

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
    """Sign acknowledgments of newly received revocations and suspensions, using this node's key.

    A revocation or suspension is acknowledged only once this node has the record that it is about, and only if its
    author may revoke that record. Suspensions are acknowledged even if they have expired. Call this function after the
    received records have been written to disk.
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
    """Check whether `record` validly revokes or suspends a target record that this node has.

    If the target hasn't arrived, `record` is queued to wait for it. A suspension counts even after it has expired.
    Voters consider only a limited number of revocations and similar records per target, and `record` must be among
    those.

    The signer must belong to the same member as the target, and must be one of the following:

    - The organization key.
    - The key that signed the target, or a key higher up in that key's credential chain.
    - Any of the member's nodes, if the target is a voucher or an offer.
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
