"""An index of the proofs of misbehavior, which show that a member signed contradictory records.

The index doesn't depend on the order in which proofs arrive.

Spec: docs/spec/accountability.md section 1.3.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping

from comity.attestation.authority.epochs import EpochState
from comity.attestation.authority.verification import KeyDirectory, verify_record
from comity.attestation.evaluation.tally import is_cast_under
from comity.protocol.bodies.accountability import MisbehaviorProof
from comity.protocol.bodies.contradictions import decode_proof_records
from comity.protocol.bodies.execution import Vote
from comity.protocol.serialization.verified import VerifiedRecord


class AccusationIndex:
    """An index of the proofs, received by one member, that show members signing contradictory records."""

    def __init__(self) -> None:
        self._double_votes: dict[bytes, list[VerifiedRecord[Vote]]] = {}
        self._double_voters: dict[bytes, frozenset[str]] = {}
        self._proof_counts: Counter[tuple[str, str, str]] = Counter()
        self._proof_ids: dict[str, set[bytes]] = {}

    def add(self, proof: VerifiedRecord[MisbehaviorProof], directory: KeyDirectory) -> None:
        conflicting_records = decode_proof_records(proof.body)
        if not conflicting_records:
            return
        member = conflicting_records[0].header.member
        self._proof_counts[proof.member, member, proof.body.rule] += 1
        self._proof_ids.setdefault(member, set()).add(proof.id)
        if proof.body.rule == "two_votes":
            for vote in (verify_record(record, directory).as_type(Vote) for record in conflicting_records):
                self._double_votes.setdefault(vote.body.epoch, []).append(vote)
            self._double_voters.clear()

    def find_double_voters(self, epoch: EpochState) -> frozenset[str]:
        """Return the members that are proven to have voted twice in the same round of voting on an intent.

        At least one of the two votes must be valid under `epoch`.
        """
        if epoch.id not in self._double_voters:
            votes = self._double_votes.get(epoch.id, ())
            self._double_voters[epoch.id] = frozenset(v.member for v in votes if is_cast_under(v, epoch))
        return self._double_voters[epoch.id]

    def count_proofs(self, accuser: str, accused: str, rule: str) -> int:
        """Return how many proofs of misbehavior `accuser` has written against `accused` for violating `rule`."""
        return self._proof_counts[accuser, accused, rule]

    def get_proof_ids_by_member(self) -> Mapping[str, frozenset[bytes]]:
        """Return the IDs of the proofs of misbehavior, grouped by the accused member."""
        return {member: frozenset(ids) for member, ids in sorted(self._proof_ids.items())}
