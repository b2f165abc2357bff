"""Verifies the chain of epochs from the genesis: the size of a quorum, who must sign the next epoch, and its commits.

An epoch is the one thing that a quorum decides (docs/spec/epochs.md).
`verify_genesis` starts a chain, and `verify_successor` adds one
epoch. Neither accepts an epoch that lowers the quorum, lists a key twice, or lacks a signature.

If an epoch has keys for ballots, a quorum of its members signs the next one, and a quorum of their nodes commits it in
a ballot. Otherwise all members sign it.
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
"""The field of an epoch that every reader has to know: an older one would wait for a unanimous successor."""


def compute_fault_tolerance(members: int) -> int:
    """f = floor((n-1)/3)."""
    return (members - 1) // 3


def compute_quorum_size(members: int) -> int:
    """q = floor(2n/3)+1: n-f >= q, and two quorums share more than f members."""
    return 2 * members // 3 + 1


@dataclass(frozen=True, slots=True)
class EpochState:
    """A verified epoch, with the facts that the judgement needs.

    Attributes:
        id: the id of the epoch record, which asks and votes name.
        coalition: the id of the genesis record, which is also the id of a flat coalition's one scope.
        quorum: votes that a certificate needs.
        faults: the number of members that may lie or be absent without any effect.
        commits: the commits of a quorum that chose this epoch in a ballot; empty if it was unanimous.
        listed_since: when the first epoch began that lists the member's present key for ballots, by member.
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
        """Whether the next epoch is chosen in a ballot, instead of by all members."""
        return bool(self.body.ballot_keys)

    def get_ballot_key_id(self, member: str) -> bytes | None:
        """The id of a member's key for the ballots on the next epoch."""
        keys = zip(self.members, self.body.ballot_keys, strict=False)
        return next((compute_key_id(key) for name, key in keys if name == member), None)

    def can_sign_ballot(
        self, member: str, key: bytes, root_key: bytes, certificate: SignedRecord | None
    ) -> bool:
        """Whether a key speaks for a member in the ballots on the next epoch.

        The key that this epoch lists does so. If it is lost or stolen, so does a key that the organization has
        certified since: otherwise a coalition in which too many keys were replaced could never change again.

        Args:
            root_key: the id of the organization's key that signed the certificate.
        """
        if key == self.get_ballot_key_id(member):
            return True
        if certificate is None or root_key not in self.get_organization_key_ids(member):
            return False
        return certificate.header.at >= self.listed_since.get(member, INT_MAX)

    def is_valid_ballot_statement(self, statement: VerifiedRecord[Prepare | Commit]) -> bool:
        """Whether a `prepare` or `commit` is by a key that speaks for its member (`can_sign_ballot`)."""
        encoded_certificate = statement.body.certificate
        certificate = decode_record(encoded_certificate) if encoded_certificate else None
        return self.can_sign_ballot(statement.member, statement.header.key, statement.root_key, certificate)

    def find_asset_writer(self, asset: str) -> str | None:
        """The member in whose namespace an asset lies."""
        domain = AssetName.from_id(asset).member
        for member in self.members.values():
            if domain in member.namespaces:
                return member.id
        return None

    def get_organization_key_ids(self, member: str) -> frozenset[bytes]:
        entry = self.members.get(member)
        return frozenset(compute_key_id(key) for key in entry.keys) if entry else frozenset()


def find_next_epoch(epoch: EpochState, epochs: Mapping[bytes, EpochState]) -> EpochState | None:
    """The next epoch of a chain, or None for the newest one."""
    return next((other for other in epochs.values() if other.number == epoch.number + 1), None)


def verify_genesis(record: SignedRecord) -> EpochState:
    """Verify a genesis: number 0, signed by every one of its members.

    Raises:
        VerificationError: `epoch_wrong`, `epoch_unsigned`, `key_duplicate`, `quorum_low`, ...
        DecodeError: not an epoch.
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
    """Verify the successor of an epoch: next number, its predecessor's id, and signed by those who have to.

    With ballots, a quorum of the current members signs and commits it. Without them, all current members sign. New
    members and members whose keys or namespaces change always sign. A needless signature is an error.

    Args:
        commits: the commits that may have chosen it. They are not needed if the current epoch has no ballots.

    Raises:
        VerificationError, DecodeError: as `verify_genesis`; or `epoch_uncommitted`.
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
    """Verify an epoch that could follow the current one, whoever has signed it so far.

    Each signature so far must verify under a key of an old or new member, and the author's must be among them. The body
    must pass `find_epoch_problem`: valid and unique keys, one writer for each namespace, a high enough quorum.

    Raises:
        VerificationError, DecodeError: as `verify_successor`.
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
    """How the members agree on the successor of an epoch."""
    return "ballot" if current.has_ballots else "unanimous"


def list_pending_signers(previous: Epoch, body: Epoch, record: SignedRecord) -> tuple[str, ...]:
    """The members of which some, or all, still have to sign the successor of an epoch; empty if enough have signed.

    `record` is the successor, and `body` its body. With ballots, a quorum of the members signs; otherwise all do.
    A newcomer always signs. So does a member whose keys, key for ballots or namespaces change.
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
    """The members of a successor that have not signed it, and for which no other member's signature will do."""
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
    """The commits by which a ballot chose the successor of an epoch: a quorum of one ballot; empty if there is none.

    Equal commits give an equal choice: the first ballot with a quorum, and in it the first members by name. Members
    whose commits need no certificate come first, because earlier releases read only those.
    A commit counts if its key is the member's key for ballots, or was certified by the member since that was listed.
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
        # Only a ballot in which a quorum speaks is verified: one member may have signed thousands of commits.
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


def drop_redundant_signatures(current: EpochState, record: SignedRecord) -> SignedRecord:
    """An epoch record without the signatures that nobody needs. Copies that were signed in parallel may have some."""
    members = _decode_valid_epoch(record).members
    while (redundant_key := _find_redundant_signing_key(record, current.body.members, members)) is not None:
        remaining = tuple(signature for signature in record.signatures if signature.key != redundant_key)
        record = assemble_record(record.header_bytes, record.body_bytes, remaining)
    return record


def verify_epoch_chain(
    records: tuple[SignedRecord, ...], commits: Iterable[SignedRecord] = ()
) -> tuple[EpochState, ...]:
    """Verify a whole chain from its genesis. The commits that chose its epochs may come in any order.

    Raises:
        VerificationError, DecodeError: as `verify_genesis` and `verify_successor`.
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
    """The members that have not signed an epoch record yet."""
    signed = {signature.key for signature in record.signatures}
    return tuple(m.id for m in members if not signed & {compute_key_id(key) for key in m.keys})


def find_epoch_problem(body: Epoch) -> tuple[str, str] | None:
    """The reason why an epoch is invalid, whoever signed it: a code and a sentence, or None."""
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
    """Each member needs an admissible key for ballots that is unique, also among the organizations' keys (`others`)."""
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
    """Require that the author in the header is a member, and that its key is the member's own and has signed."""
    header = record.header
    keys = {compute_key_id(key) for member in members if member.id == header.member for key in member.keys}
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
    """Require that every signature is needed, so that every byte of a certificate is checked."""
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
    """The key of a signature without which the same members would still have signed; None if there is none."""
    signed = {signature.key for signature in record.signatures}
    key_sets = [{compute_key_id(key) for key in member.keys} for members in (old, new) for member in members]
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
