"""Verifies a coalition's chain of epochs, and that each epoch was approved by the required members.

The epoch is the only state that requires consensus (docs/spec/epochs.md). `verify_genesis` verifies the first epoch of
a chain, and `verify_successor` verifies each later epoch. Both reject an epoch that sets the quorum too low, lists a
key twice, or is missing a signature.

All members must sign the next epoch, unless the current epoch enables ballots by listing a ballot key for each member.
With ballots, a quorum of members must sign the next epoch, and a quorum of their nodes must cast a final vote (a
commit) for it.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import zip_longest
from types import MappingProxyType
from typing import Final, Literal

from comity.attestation.authority.signing import (
    SUITES,
    compute_key_id,
    find_holder_key_problem,
    find_key_problem,
)
from comity.attestation.authority.verification import KeyDirectory, verify_epoch, verify_record
from comity.protocol.bodies.governance import Commit, Epoch, Member, Prepare, PublicKey
from comity.protocol.errors import DecodeError, VerificationError
from comity.protocol.limits import INT_MAX
from comity.protocol.serialization.body_decoding import decode_body
from comity.protocol.serialization.envelope import SignedRecord, assemble_record, decode_record
from comity.protocol.serialization.name_escaping import AssetName
from comity.protocol.serialization.verified import VerifiedRecord

BALLOT_KEYS: Final = "ballot_keys"
"""The name of the epoch field that enables ballots. It must be marked critical, which means that every reader has to
support it, because an older node that ignored it would wait for a next epoch that all members have signed.
"""


def compute_fault_tolerance(members: int) -> int:
    """Return the number of faulty members that a coalition of n members tolerates: f = floor((n-1)/3)."""
    return (members - 1) // 3


def compute_quorum_size(members: int) -> int:
    """Return the quorum size for a coalition of n members: q = floor(2n/3)+1.

    With up to f faulty members, this ensures that n-f >= q, and that any two quorums share more than f members.
    """
    return 2 * members // 3 + 1


@dataclass(frozen=True, slots=True)
class EpochState:
    """A verified epoch, with the derived facts that are needed to evaluate intents.

    Attributes:
        id: the ID of the epoch record, which vote requests and votes refer to.
        coalition: the coalition's ID, which is the ID of its first epoch record. It also identifies the group of voters
            (the voting scope) when that group is the whole coalition.
        quorum: the number of votes that a decision requires.
        faults: the number of members that can be dishonest or absent without affecting decisions.
        commits: the final votes by which a quorum chose this epoch in a ballot. Empty if the epoch was unanimous.
        listed_since: for each member, the time since which its current key for ballot votes has been listed. This is
            the start time of the first epoch that lists the key.
    """

    verified: VerifiedRecord[Epoch]
    coalition: bytes
    number: int
    quorum: int
    members: MappingProxyType[str, Member] = field(repr=False)
    commits: tuple[SignedRecord, ...] = field(default=(), repr=False)
    listed_since: Mapping[str, int] = field(default_factory=dict[str, int], repr=False)

    @property
    def id(self) -> bytes:
        return self.verified.id

    @property
    def body(self) -> Epoch:
        return self.verified.body

    @property
    def faults(self) -> int:
        return min(compute_fault_tolerance(len(self.members)), len(self.members) - self.quorum)

    @property
    def has_single_member(self) -> bool:
        return len(self.members) == 1

    @property
    def has_ballots(self) -> bool:
        """Whether the next epoch is chosen by ballot instead of being signed by all members."""
        return bool(self.body.ballot_keys)

    def get_ballot_key_id(self, member: str) -> bytes | None:
        """Return the ID of the key that `member` uses in ballots on the next epoch, or `None` if it has none."""
        keys = zip(self.members, self.body.ballot_keys, strict=False)
        return next((compute_key_id(key) for name, key in keys if name == member), None)

    def can_sign_ballot(
        self, member: str, key: bytes, root_key: bytes, certificate: SignedRecord | None
    ) -> bool:
        """Check whether `key` may sign the votes of `member` in the ballots that choose the next epoch.

        This epoch lists one ballot key for each member, and that key may sign. Because a ballot key could be lost or
        stolen, another key may sign too, if the member certified it after the ballot key was first listed. Without this
        fallback, a coalition that had replaced too many keys could never change its epoch again.

        Args:
            root_key: the ID of the organization key that signed the certificate for `key`.
        """
        if key == self.get_ballot_key_id(member):
            return True
        if certificate is None or root_key not in self.get_organization_key_ids(member):
            return False
        return certificate.header.at >= self.listed_since.get(member, INT_MAX)

    def is_valid_ballot_statement(self, statement: VerifiedRecord[Prepare | Commit]) -> bool:
        """Check whether a vote on the next epoch (`prepare` or `commit`) has a signing key that may cast it."""
        if has_unreadable_certificate(statement.body):
            return False
        encoded_certificate = statement.body.certificate
        certificate = decode_record(encoded_certificate) if encoded_certificate else None
        return self.can_sign_ballot(statement.member, statement.header.key, statement.root_key, certificate)

    def find_asset_writer(self, asset: str) -> str | None:
        """Return the member whose namespace contains `asset`, or `None` if there is no such member."""
        domain = AssetName.from_id(asset).member
        for member in self.members.values():
            if domain in member.namespaces:
                return member.id
        return None

    def get_organization_key_ids(self, member: str) -> frozenset[bytes]:
        entry = self.members.get(member)
        return frozenset(compute_key_id(key) for key in entry.keys) if entry else frozenset()


def has_unreadable_certificate(vote: Prepare | Commit) -> bool:
    """Check whether a vote on the next epoch has a `certificate` field that isn't a well-formed record."""
    try:
        if vote.certificate:
            decode_record(vote.certificate)
    except DecodeError:
        return True
    return False


def find_next_epoch(epoch: EpochState, epochs: Mapping[bytes, EpochState]) -> EpochState | None:
    """Return the epoch that follows `epoch` in the chain, or `None` if `epoch` is the newest."""
    return next((other for other in epochs.values() if other.number == epoch.number + 1), None)


def verify_genesis(record: SignedRecord) -> EpochState:
    """Verify a coalition's first (genesis) epoch, which must have number 0 and be signed by all of its members.

    Raises:
        `VerificationError`: with a reason such as `epoch_wrong`, `epoch_unsigned`, `key_duplicate`, or `quorum_low`.
        `DecodeError`: if the record can't be decoded as an epoch.
    """
    body = _decode_valid_epoch(record)
    if record.header.coalition is not None or record.header.number != 0 or body.previous is not None:
        raise VerificationError(
            "epoch_wrong",
            "the genesis epoch (the coalition's first epoch) must have number 0 and no predecessor",
            record.id,
        )
    if body.certificate != "unanimous":
        raise VerificationError(
            "epoch_wrong", "the genesis epoch must be signed by all of its members", record.id
        )
    verified = verify_epoch(record, _index_organization_keys(body.members))
    _require_author_signature(record, body.members)
    _require_all_signatures(record, list_non_signers(record, body.members))
    _require_no_redundant_signature(record, body.members, ())
    return _build_epoch_state(verified, record.id)


def verify_successor(
    current: EpochState, record: SignedRecord, commits: Iterable[SignedRecord] = ()
) -> EpochState:
    """Verify that `record` is the next epoch after `current` and has all required signatures.

    The new epoch must have the next number and reference the ID of `current`. If `current` uses ballots, a quorum of
    its members must both sign the new epoch and cast final votes for it. Otherwise, all current members must sign. New
    members must always sign, and so must members whose keys or asset namespaces change. A redundant signature is an
    error.

    Args:
        commits: the final votes that may have chosen the new epoch. They are needed only if `current` uses ballots.

    Raises:
        `VerificationError`, `DecodeError`: as for `verify_genesis`, or with the reason `epoch_uncommitted`.
    """
    verified = verify_proposed_epoch(current, record)
    _require_all_signatures(record, list_pending_signers(current.body, verified.body, record))
    _require_no_redundant_signature(record, current.body.members, verified.body.members)
    chosen_by = select_quorum_commits(current, record.id, commits) if current.has_ballots else ()
    if current.has_ballots and not chosen_by:
        raise VerificationError(
            "epoch_uncommitted", "the epoch was not approved in a member ballot", record.id
        )
    return _build_epoch_state(verified, current.coalition, chosen_by, current)


def verify_proposed_epoch(current: EpochState, record: SignedRecord) -> VerifiedRecord[Epoch]:
    """Verify a proposed successor to the current epoch, without requiring that everyone has signed it yet.

    Every signature that is present must be valid for a key of an old or new member, and the author must have signed.
    The body must pass `find_epoch_problem`, which requires valid and unique keys, one writer for each namespace, and a
    large enough quorum.

    Raises:
        `VerificationError`, `DecodeError`: as for `verify_successor`.
    """
    body = _decode_valid_epoch(record)
    if record.header.coalition != current.coalition:
        raise VerificationError("epoch_foreign", "the epoch belongs to a different coalition", record.id)
    if record.header.number != current.number + 1 or body.previous != current.id:
        raise VerificationError(
            "epoch_wrong", f"the epoch is not the successor of epoch {current.number}", record.id
        )
    if body.certificate != get_next_approval_method(current):
        requirement = "approved in a ballot" if current.has_ballots else "signed by all members"
        raise VerificationError(
            "epoch_wrong", f"the successor of epoch {current.number} must be {requirement}", record.id
        )
    if body.started < current.body.started:
        raise VerificationError("epoch_wrong", "the epoch starts before its predecessor", record.id)
    verified = verify_epoch(
        record, {**_index_organization_keys(current.body.members), **_index_organization_keys(body.members)}
    )
    _require_author_signature(record, current.body.members + body.members)
    return verified


def get_next_approval_method(current: EpochState) -> Literal["unanimous", "ballot"]:
    """Return how the members must approve the epoch after `current`: by `ballot` or by `unanimous` signature."""
    return "ballot" if current.has_ballots else "unanimous"


def list_pending_signers(previous: Epoch, body: Epoch, record: SignedRecord) -> tuple[str, ...]:
    """Return the members whose signatures a new epoch is waiting for, or an empty tuple if enough have signed.

    `record` is the new epoch, and `body` is its body. Without ballots, all members must sign. With ballots, only a
    quorum must sign, so not all of the returned members may be needed. A new member must always sign, as must a member
    whose keys, ballot key, or namespaces change.
    """
    absent = list_non_signers(record, previous.members)
    mandatory = list_missing_mandatory_signers(previous, body, record)
    if not previous.ballot_keys:
        return tuple(sorted({*absent, *mandatory}))
    is_below_quorum = len(previous.members) - len(absent) < (
        previous.quorum or compute_quorum_size(len(previous.members))
    )
    return tuple(sorted({*(absent if is_below_quorum else ()), *mandatory}))


def list_missing_mandatory_signers(previous: Epoch, body: Epoch, record: SignedRecord) -> tuple[str, ...]:
    """Return the members of a new epoch whose own signature is mandatory and still missing.

    Without ballots, every member's signature is mandatory. With ballots, this applies only to new and changed members.
    """
    if not previous.ballot_keys:
        return list_non_signers(record, body.members)
    unchanged_entries = [
        *zip(previous.members, previous.ballot_keys, strict=True),
        *((member, None) for member in previous.members),
    ]
    entries = zip_longest(body.members, body.ballot_keys)
    changed = tuple(member for member, ballot_key in entries if (member, ballot_key) not in unchanged_entries)
    return list_non_signers(record, changed)


def select_quorum_commits(
    current: EpochState, epoch: bytes, commits: Iterable[SignedRecord]
) -> tuple[SignedRecord, ...]:
    """Return the final votes (commits) by which a quorum chose `epoch`, or an empty tuple if no quorum did.

    A member may sign a commit with the ballot key that the current epoch lists for that member. It may also sign with a
    key that it certified later, in which case the commit includes the certificate.

    The selection is deterministic. All commits come from the earliest voting round that has a quorum. Commits without a
    certificate are preferred, because older Comity releases can read only those. Ties are broken by member name.
    """
    directory = KeyDirectory()
    directory.add_member_keys(current.body.members, current.body.ballot_keys)
    ballots: dict[int, list[tuple[bool, bytes, SignedRecord]]] = {}
    for commit in commits:
        header = commit.header
        if (header.kind, header.coalition, header.subject) != ("commit", current.coalition, (epoch,)):
            continue
        with suppress(DecodeError):
            body = decode_body(commit, Commit)
            if (body.previous, body.epoch) == (current.id, epoch):
                ballots.setdefault(body.ballot, []).append((bool(body.certificate), commit.id, commit))
    for ballot in sorted(ballots):
        # Verify signatures only for ballots that could have a quorum, because one member may have signed thousands of
        # commits.
        if len({commit.header.member for _, _, commit in ballots[ballot]}) < current.quorum:
            continue
        valid_commits: dict[str, tuple[bool, SignedRecord]] = {}
        for is_certified, _, commit in sorted(ballots[ballot], key=lambda candidate: candidate[:2]):
            with suppress(VerificationError, DecodeError):
                if current.is_valid_ballot_statement(verify_record(commit, directory).as_type(Commit)):
                    valid_commits.setdefault(commit.header.member, (is_certified, commit))
        if len(valid_commits) >= current.quorum:
            first = sorted(valid_commits, key=lambda member: (valid_commits[member][0], member))[
                : current.quorum
            ]
            return tuple(valid_commits[member][1] for member in sorted(first))
    return ()


def list_epoch_signers(record: SignedRecord, epochs: Iterable[Epoch]) -> tuple[str, ...]:
    """Return the members that signed an epoch's record. `epochs` are that epoch and its predecessor."""
    members = (member for epoch in epochs for member in epoch.members)
    return tuple(sorted({member.id for member in members if not list_non_signers(record, (member,))}))


def drop_redundant_signatures(current: EpochState, record: SignedRecord) -> SignedRecord:
    """Return an epoch record without redundant signatures, which don't affect who counts as having signed it.

    Redundant signatures can arise when several copies of the record are signed in parallel.
    """
    members = _decode_valid_epoch(record).members
    while (redundant_key := _find_redundant_signing_key(record, current.body.members, members)) is not None:
        remaining = tuple(signature for signature in record.signatures if signature.key != redundant_key)
        record = assemble_record(record.header_bytes, record.body_bytes, remaining)
    return record


def verify_epoch_chain(
    records: tuple[SignedRecord, ...], commits: Iterable[SignedRecord] = ()
) -> tuple[EpochState, ...]:
    """Verify a whole chain of epochs, starting with the first. `commits` may be in any order.

    Raises:
        `VerificationError`, `DecodeError`: as for `verify_genesis` and `verify_successor`.
    """
    if not records:
        raise VerificationError("epoch_missing", "an epoch chain must start with a genesis epoch")
    by_epoch: dict[bytes, list[SignedRecord]] = {}
    for commit in commits:
        for subject in commit.header.subject:
            by_epoch.setdefault(subject, []).append(commit)
    states = [verify_genesis(records[0])]
    for record in records[1:]:
        states.append(verify_successor(states[-1], record, by_epoch.get(record.id, ())))
    return tuple(states)


def list_non_signers(record: SignedRecord, members: tuple[Member, ...]) -> tuple[str, ...]:
    """Return the IDs of the given members that haven't signed an epoch record yet."""
    signed = {signature.key for signature in record.signatures}
    return tuple(m.id for m in members if not signed & {compute_key_id(key) for key in m.keys})


def find_epoch_problem(body: Epoch) -> tuple[str, str] | None:
    """Return an error code and message if an epoch's body is invalid, or `None`. Signatures are not checked."""
    members = body.members
    ids = [member.id for member in members]
    if ids != sorted(set(ids)):
        return "epoch_wrong", "members must be sorted and unique"
    seen: set[bytes] = set()
    domains: set[str] = set()
    for member in members:
        for key in member.keys:
            problem = find_key_problem(key)
            if problem is not None:
                return "key_inadmissible", f"{member.id}: {problem}"
            if key.suite not in body.suites:
                return (
                    "key_inadmissible",
                    f"{member.id}: the epoch does not allow the signature suite {key.suite}",
                )
            if compute_key_id(key) in seen:
                return "key_duplicate", f"a key of {member.id} is listed more than once"
            seen.add(compute_key_id(key))
        for domain in member.namespaces:
            if domain in domains:
                return "epoch_wrong", f"the namespace {domain} is assigned to two members"
            domains.add(domain)
    if not set(body.suites) <= SUITES:
        return (
            "suite_unknown",
            f"one or more of these signature suites are not supported: {', '.join(body.suites)}",
        )
    if body.quorum and not compute_quorum_size(len(members)) <= body.quorum <= len(members):
        return "quorum_low", f"invalid quorum of {body.quorum} for {len(members)} members"
    if body.council:
        return "epoch_wrong", "councils are not supported in this version of Comity"
    if not set(body.publishers) <= set(ids):
        return "epoch_wrong", "every publisher of reference values must be a member"
    return _find_ballot_keys_problem(body, seen) if body.ballot_keys else None


def _find_ballot_keys_problem(body: Epoch, organization_key_ids: set[bytes]) -> tuple[str, str] | None:
    """Return an error code and message unless every member has a valid, unique ballot key.

    A ballot key must also differ from every organization key.
    """
    if len(body.ballot_keys) != len(body.members) or BALLOT_KEYS not in body.critical:
        return "epoch_wrong", "every member must have a ballot key, and the field must be marked critical"
    for key in body.ballot_keys:
        problem = find_holder_key_problem(key)
        if problem is not None or key.suite not in body.suites:
            return "key_inadmissible", f"invalid ballot key: {problem or f'{key.suite} is not allowed'}"
    ids = {compute_key_id(key) for key in body.ballot_keys}
    if len(ids) != len(body.ballot_keys) or ids & organization_key_ids:
        return "key_duplicate", "a ballot key is shared by two members or is also an organization key"
    return None


def _decode_valid_epoch(record: SignedRecord) -> Epoch:
    body = decode_body(record)
    if not isinstance(body, Epoch):
        raise VerificationError("epoch_wrong", "not an epoch record", record.id)
    problem = find_epoch_problem(body)
    if problem is not None:
        raise VerificationError(problem[0], problem[1], record.id)
    return body


def _index_organization_keys(members: tuple[Member, ...]) -> dict[bytes, PublicKey]:
    return {compute_key_id(key): key for member in members for key in member.keys}


def _require_author_signature(record: SignedRecord, members: tuple[Member, ...]) -> None:
    """Require that the epoch's author is a member and has signed with the organization key given in the header."""
    header = record.header
    keys: set[bytes] = set()
    for member in members:
        if member.id == header.member:
            keys.update(compute_key_id(key) for key in member.keys)
    if header.authority is not None or header.key not in keys & {s.key for s in record.signatures}:
        raise VerificationError(
            "author_wrong", f"the author, {header.member}, has not signed the epoch", record.id
        )


def _require_all_signatures(record: SignedRecord, missing: tuple[str, ...]) -> None:
    if missing:
        raise VerificationError("epoch_unsigned", f"missing signatures from {', '.join(missing)}", record.id)


def _require_no_redundant_signature(
    record: SignedRecord, old: tuple[Member, ...], new: tuple[Member, ...]
) -> None:
    """Reject an epoch that has an unnecessary signature, such as a non-member's or a member's second one.

    This ensures that the record contains no signature bytes that go unchecked. A member whose keys change may still
    sign twice: once with an old key, and once with a new key.
    """
    if _find_redundant_signing_key(record, old, new) is not None:
        raise VerificationError(
            "epoch_wrong",
            "the epoch has an unnecessary signature; its signer is not a member, or has also signed with"
            " another key",
            record.id,
        )


def _find_redundant_signing_key(
    record: SignedRecord, old: tuple[Member, ...], new: tuple[Member, ...]
) -> bytes | None:
    """Return the key ID of a signature that can be removed without changing which members have signed, or `None`."""
    signed = {signature.key for signature in record.signatures}
    key_sets = [set(map(compute_key_id, member.keys)) for member in (*old, *new)]
    return min((key for key in signed if not any(signed & keys == {key} for keys in key_sets)), default=None)


def _build_epoch_state(
    verified: VerifiedRecord[Epoch],
    coalition: bytes,
    commits: tuple[SignedRecord, ...] = (),
    before: EpochState | None = None,
) -> EpochState:
    members = MappingProxyType({member.id: member for member in verified.body.members})
    started = verified.body.started
    listed_since = {
        member: before.listed_since[member]
        if before is not None and before.get_ballot_key_id(member) == compute_key_id(key)
        else started
        for member, key in zip(members, verified.body.ballot_keys, strict=False)
    }
    return EpochState(
        verified=verified,
        coalition=coalition,
        number=verified.header.number,
        quorum=verified.body.quorum or compute_quorum_size(len(members)),
        members=members,
        commits=commits,
        listed_since=MappingProxyType(listed_since),
    )
