"""Stores and indexes the records that a member has received, and tracks the current epoch and policies.

Records are verified when they arrive, and one that fails is rejected with the reason. Accepted records can be looked up
by ID, by name, or by the record that they are about.

The order of arrival doesn't matter. If a record arrives before the certificate or credential for its signing key, it is
buffered (parked) and retried later. The buffer has a size limit.
"""

from __future__ import annotations

from bisect import insort
from collections import OrderedDict, deque
from collections.abc import Callable, Collection, Iterable, Mapping
from copy import copy
from dataclasses import dataclass
from types import MappingProxyType
from typing import Final, NamedTuple, cast, overload

from comity.attestation.authority.epochs import (
    EpochState,
    has_unreadable_certificate,
    verify_genesis,
    verify_successor,
)
from comity.attestation.authority.verification import KeyDirectory, verify_record
from comity.attestation.authority.waiting_records import WaitingRecords
from comity.attestation.evaluation.adverse import get_allowed_revokers
from comity.attestation.evaluation.evaluation_context import CompiledPolicy, Governance
from comity.attestation.evaluation.reporting_rights import collect_author_credentials
from comity.attestation.policy.rules import compile_rules, describe_unsupported_rule
from comity.attestation.state_machines.accusation_index import AccusationIndex
from comity.attestation.state_machines.acknowledgement_index import AcknowledgmentIndex
from comity.attestation.state_machines.ballots import BallotTracker
from comity.attestation.state_machines.recent_records import RecentRecords
from comity.attestation.state_machines.ticket_runs import TicketRunIndex
from comity.attestation.state_machines.tracked_intent import NewRecordIndex
from comity.protocol.bodies.accountability import MisbehaviorProof
from comity.protocol.bodies.contradictions import (
    CONTRADICTION_RULES,
    VersionSlot,
    get_version_slot,
    get_voting_round,
)
from comity.protocol.bodies.governance import (
    Comment,
    Commit,
    Credential,
    Epoch,
    NodeCertificate,
    OwnerPolicy,
    Policy,
    Prepare,
    Taxonomy,
)
from comity.protocol.decision_inputs.editions import Edition, find_limit_violation, select_engine
from comity.protocol.decision_inputs.governance_index import REVOKING_KINDS, GovernanceIndex
from comity.protocol.decision_inputs.launch_tickets import MemberTicket, is_second_run
from comity.protocol.decision_inputs.unread_records import decode_header_summary
from comity.protocol.decision_inputs.vouchers import Voucher
from comity.protocol.errors import DecodeError, LocalProtocolError, StoreError, VerificationError
from comity.protocol.limits import ADVERSE_PER_VOTE_MAX, VOTE_REQUEST_AHEAD_S
from comity.protocol.serialization.encoding import CanonicalStruct, encode
from comity.protocol.serialization.envelope import SignedRecord
from comity.protocol.serialization.identifiers import sha256
from comity.protocol.serialization.kinds import KIND_BY_BODY_TYPE, list_kinds_with_trait
from comity.protocol.serialization.verified import (
    AnyRecord,
    VerifiedRecord,
    filter_by_body_type,
    has_body_type,
)

_LAZY_KINDS: Final = list_kinds_with_trait("read_later")
LOADED_PERMITS_MAX: Final = 1_024
"""How many permits are remembered as having had their records loaded from the store. This exceeds the number in use at
any one time.
"""
CACHED_SLOTS_MAX: Final = 16_384
"""How many version slots have their materialization record IDs cached. Other slots are read from the store again."""
SLOT_RIVALS_MAX: Final = ADVERSE_PER_VOTE_MAX + 1
"""How many materialization records are remembered per slot, lowest IDs first. A vote couldn't list more than this."""
FUTURE_EPOCHS_MAX: Final = 16
"""The maximum number of fully signed epochs that haven't started yet. This organization has signed each of them too."""
TRACKED_ROUNDS_MAX: Final = 65_536
"""How many vote requests and votes are remembered in order to detect a second one for the same intent and time."""
COMMENTS_PER_MEMBER_MAX: Final = 16
"""How many comments are read per member and record. A member proposes, declines, or withdraws an epoch only once."""
INDEXED_VOUCHERS_MAX: Final = 1_024
"""How many vouchers are indexed per member, latest expiry first. A carrier consolidates small vouchers, so it has far
fewer.
"""
CONTRADICTIONS_MAX: Final = 4
"""How many contradictions per member can be queued for a proof. This is enough to expose a member that has more."""


@dataclass(frozen=True, slots=True)
class AdmissionResult:
    """The result of submitting records to a `RecordSet`: each new record was admitted, parked, or rejected.

    A parked record is waiting for the certificate or credential that authorizes its signer.
    """

    admitted: tuple[AnyRecord, ...]
    parked: tuple[SignedRecord, ...]
    rejected: tuple[tuple[SignedRecord, VerificationError | DecodeError], ...]


class VoucherEntry(NamedTuple):
    """An entry in the index of a member's vouchers. The field order determines how the index is sorted."""

    not_after: int
    onward_crossings: int
    id: bytes


def validate_policy_rules(record: AnyRecord) -> None:
    """Check that the rules in a policy record compile, so that it can be rejected like any malformed record if not.

    Raises:
        `DecodeError`: if the rules don't compile. The message gives the line and column.
    """
    if isinstance(record.body, Policy | OwnerPolicy) and record.body.rules:
        compile_rules(record.body.rules)


class RecordSet:
    """The verified records that one member has in one coalition, with indexes for looking them up.

    Records belong to one of two logs. The governance log has the coalition's state, such as policies, credentials, and
    revocations. The execution log has the records of individual steps, such as intents, votes, and permits.

    Args:
        engines: the evaluation engines that this member supports, by ID.
        load: a function that loads a stored record that isn't in memory, by ID.
        load_about: a function that loads the stored execution log records that are about a given record.
        load_slot: a function that loads the stored, committed materialization records with a given writer, asset,
            partition, and version number.
        load_launches: a function that loads one stored intent for each of the first runs that used a launch ticket.
        validates: whether to compile rules and detect contradictions as records arrive. Code that reads a bundle turns
            this off, and does both later for the records that it retains.
    """

    def __init__(
        self,
        engines: Mapping[bytes, Edition],
        load: Callable[[bytes], SignedRecord | None] | None = None,
        load_about: Callable[[bytes], Iterable[SignedRecord]] | None = None,
        load_slot: Callable[[VersionSlot], Iterable[SignedRecord]] | None = None,
        load_launches: Callable[[MemberTicket], Iterable[SignedRecord]] | None = None,
        *,
        validates: bool = True,
    ) -> None:
        self.directory = KeyDirectory()
        self.state = GovernanceIndex(read=self._read_stored)
        self.engines = engines
        self._load = load
        self._load_about = load_about
        self._load_slot = load_slot
        self._validates = validates
        self._epochs: list[EpochState] = []
        self._future_epochs: list[EpochState] = []
        self.domains: frozenset[str] = frozenset()
        """The domains in which current and former members write or have written assets.

        An epoch replaces the set instead of changing it, so that other threads can resolve asset names.
        """
        self._ballots: BallotTracker | None = None
        self._comment_ids: dict[tuple[bytes, str], list[bytes]] = {}
        self._cached_engine: tuple[int, tuple[bytes, Edition]] | None = None
        self._execution = RecentRecords()
        self._ids_by_subject: dict[bytes, set[bytes]] = {}
        self._loaded_permits: OrderedDict[bytes, None] = OrderedDict()
        self._by_body: dict[tuple[str, bytes], bytes] = {}
        self._parking = WaitingRecords()
        self._slots: OrderedDict[VersionSlot, set[bytes]] = OrderedDict()
        self._rounds: OrderedDict[bytes, bytes] = OrderedDict()
        self._contradictions: dict[str, list[tuple[bytes, bytes]]] = {}
        self.vouchers: dict[str, list[VoucherEntry]] = {}
        """Each member's vouchers, in ascending order."""
        self.launches = TicketRunIndex(load_launches)
        self.accusations = AccusationIndex()
        self.acknowledgments = AcknowledgmentIndex()
        self.is_distrusted_after_restore: Callable[[bytes], bool] = lambda _: False
        """A predicate for whether this member temporarily distrusts one of its own credentials, because its node was
        restored from a backup. It doesn't affect evaluations.
        """
        self.report_internal_error: Callable[[SignedRecord, Exception], None] = lambda _, __: None
        """A callback for a record that was rejected because reading it raised an unexpected exception."""
        self.ignored: dict[bytes, SignedRecord] = {}
        """The validly signed but malformed records that an earlier release stored, by ID. They have no effect."""
        self.local_member = ""
        """The member whose node owns this record set, or an empty string if no node does."""
        self._new_records = NewRecordIndex()
        self._governance: Governance | None = None

    # Epochs

    def adopt_epoch(
        self, record: SignedRecord, now: int | None = None, commits: Iterable[SignedRecord] = ()
    ) -> EpochState:
        """Verify the next epoch, add it to the coalition's chain of epochs, and return it.

        If the chain is empty, the record must be the coalition's first epoch. An epoch that is already in the chain is
        returned unchanged.

        Args:
            commits: final ballot votes for the epoch, to consider in addition to those already in this record set.
            now: this node's clock, in whole seconds. An epoch that starts more than `VOTE_REQUEST_AHEAD_S` seconds from
                now is stored, and takes effect later through `activate_due_epochs`. If `now` is `None`, the start time
                is ignored, for example to read old records.

        Raises:
            `VerificationError`, `DecodeError`: if the record isn't the next epoch, if it lacks a required signature or
                the required ballot votes, or if `FUTURE_EPOCHS_MAX` epochs are already waiting to start.
        """
        chain = self.chain
        number = record.header.number
        if number < len(chain) and chain[number].id == record.id:
            return chain[number]
        known_commits = self.ballots.get_quorum_commits(record.id) if chain else ()
        state = (
            verify_successor(chain[-1], record, (*known_commits, *commits))
            if chain
            else verify_genesis(record)
        )
        is_early = now is not None and state.body.started > now + VOTE_REQUEST_AHEAD_S
        if len(self._future_epochs) >= FUTURE_EPOCHS_MAX:
            raise VerificationError(
                "epoch_early",
                "cannot accept this epoch, because too many earlier epochs have not started yet",
                record.id,
            )
        # Records from new members verify from this point on. The current epoch still determines which records count.
        self.directory.add_member_keys(state.body.members, state.body.ballot_keys)
        (self._future_epochs if is_early or self._future_epochs else self._epochs).append(state)
        self.domains = self.domains.union(*(member.namespaces for member in state.members.values()))
        self._ballots = BallotTracker(
            state, (*self.state.list_by_kind("prepare"), *self.state.list_by_kind("commit"))
        )
        self._governance = None
        return state

    def has_epoch(self, record_id: bytes) -> bool:
        """Check whether the chain contains an epoch, including epochs that haven't started."""
        return any(state.id == record_id for state in self.chain)

    def activate_due_epochs(self, now: int) -> tuple[EpochState, ...]:
        """Activate and return the waiting epochs that start no later than `VOTE_REQUEST_AHEAD_S` after `now`."""
        due = [state for state in self._future_epochs if state.body.started <= now + VOTE_REQUEST_AHEAD_S]
        if due:
            self._epochs += due
            del self._future_epochs[: len(due)]
            self._governance = None
        return tuple(due)

    @property
    def next_activation_time(self) -> int | None:
        """The time from which `activate_due_epochs` will activate another epoch, or `None` if no epoch is waiting."""
        return self._future_epochs[0].body.started - VOTE_REQUEST_AHEAD_S if self._future_epochs else None

    @property
    def epoch(self) -> EpochState:
        if not self._epochs:
            raise LocalProtocolError("no epoch has been loaded yet")
        return self._epochs[-1]

    @property
    def newest_epoch(self) -> EpochState:
        """The last epoch in the chain, whether or not it has started."""
        return self.ballots.epoch

    @property
    def ballots(self) -> BallotTracker:
        """The votes that members have cast to choose the epoch after the newest one."""
        if self._ballots is None:
            raise LocalProtocolError("no epoch has been loaded yet")
        return self._ballots

    @property
    def epochs(self) -> Mapping[bytes, EpochState]:
        return MappingProxyType({state.id: state for state in self._epochs})

    @property
    def chain(self) -> tuple[EpochState, ...]:
        """All epochs in order, including those that haven't started."""
        return (*self._epochs, *self._future_epochs)

    def list_epoch_records(self) -> tuple[SignedRecord, ...]:
        return tuple(state.verified.record for state in self._epochs)

    @property
    def engine(self) -> bytes:
        """The ID of the engine that evaluates vote requests in the current epoch."""
        return self._select_engine()[0]

    @property
    def edition(self) -> Edition:
        return self._select_engine()[1]

    def _select_engine(self) -> tuple[bytes, Edition]:
        """Return the ID of the current epoch's evaluation engine, and the protocol version that it implements.

        The result is cached, because it is needed for every incoming record.
        """
        epoch = self.epoch
        if self._cached_engine is None or self._cached_engine[0] != epoch.number:
            self._cached_engine = (epoch.number, select_engine(epoch.body.engines, self.engines))
        return self._cached_engine[1]

    def get_governance(self) -> Governance | None:
        """Return the current epoch with its taxonomy and compiled policies, or `None` until those have arrived.

        A former member still receives epochs but no policies, so it uses the latest epoch whose policies it has.
        """
        if self._governance is None and self._epochs:
            epochs = reversed(self._epochs) if self._is_former_member() else [self.epoch]
            self._governance = next(filter(None, map(self.compile_governance, epochs)), None)
        return self._governance

    def _is_former_member(self) -> bool:
        if self.local_member in self.epoch.members:
            return False
        return any(self.local_member in epoch.members for epoch in self._epochs)

    def with_governance(self, governance: Governance) -> RecordSet:
        """Return a shallow copy of this record set in which `governance` is in effect.

        The copy is only for dry runs, so don't add records to it.
        """
        dry_run_copy = copy(self)
        dry_run_copy._governance = governance  # noqa: SLF001  # an instance of this class
        return dry_run_copy

    def list_missing_governance_digests(self) -> tuple[bytes, ...]:
        """Return the digests of the current epoch's taxonomy and policies that haven't arrived yet."""
        if not self._epochs:
            return ()
        return tuple(
            digest
            for kind, digest in self.epoch.body.list_taxonomy_and_policies()
            if (kind, digest) not in self._by_body
        )

    def compile_governance(
        self, epoch: EpochState, engine_and_edition: tuple[bytes, Edition] | None = None
    ) -> Governance | None:
        """Return `epoch` with its taxonomy and compiled policies, or `None` if any is missing or fails to compile.

        Args:
            engine_and_edition: the ID of the evaluation engine to use, and the protocol version that it implements. The
                default is the engine that this member uses in that epoch.
        """
        body = epoch.body
        taxonomy = self._find_body(Taxonomy, body.taxonomy)
        if taxonomy is None:
            return None
        bundles: list[CompiledPolicy] = []
        engine, edition = engine_and_edition or select_engine(body.engines, self.engines)
        for digest in body.policies:
            policy = self._find_body(Policy, digest)
            if policy is None:
                return None
            try:
                bundles.append(
                    CompiledPolicy(digest, policy, compile_rules(policy.rules), edition, epoch.coalition)
                )
            except DecodeError:
                # The policy arrived before the epoch that lists it, so its rules weren't compiled on arrival. It isn't
                # binding on anyone.
                return None
        # A voter knows only its own epoch and earlier epochs, so a later reevaluation must not use later epochs either.
        known_epochs = {state.id: state for state in self._epochs[: epoch.number + 1]}
        return Governance(epoch, MappingProxyType(known_epochs), taxonomy, tuple(bundles), engine, edition)

    def get_rule_descriptions(self, epoch: bytes) -> dict[str, str]:
        """Return the description of each rule in an epoch's available policies, without compiling the rules."""
        state = self.epochs.get(epoch)
        if state is None:
            return {}
        descriptions: dict[str, str] = {}
        for digest in state.body.policies:
            policy = self._find_body(Policy, digest)
            if policy:
                descriptions.update(policy.sentences)
        return descriptions

    def list_governing_records(self, epoch: Epoch) -> list[SignedRecord]:
        """Return the records of an epoch's taxonomy and policies, omitting any that haven't arrived."""
        records = (
            self.find_by_body_digest(kind, digest) for kind, digest in epoch.list_taxonomy_and_policies()
        )
        return [verified.record for verified in records if verified is not None]

    def find_by_body_digest(self, kind: str, digest: bytes) -> AnyRecord | None:
        """Return the taxonomy or policy record whose body has `digest`, choosing the smallest ID if several match."""
        return self.get(self._by_body.get((kind, digest)))

    def _find_body[B: CanonicalStruct](self, body_type: type[B], digest: bytes) -> B | None:
        record = self.find_by_body_digest(KIND_BY_BODY_TYPE[body_type], digest)
        return record.body if has_body_type(record, body_type) else None

    # Records

    def admit(
        self,
        records: Iterable[SignedRecord],
        source: str = "",
        *,
        already_validated: bool = False,
        verified_before: bool = False,
    ) -> AdmissionResult:
        """Verify and add `records`, along with any buffered records that were waiting for them.

        A record is buffered (parked) until the certificate or credential for its signing key arrives. Records that are
        already in memory are skipped. The result reports the following as rejected: epoch records, records from other
        coalitions, and records that fail a check. One record's failure never affects the others.

        Args:
            source: the sender of the records. If a sender has too many buffered records, its oldest are dropped.
            already_validated: whether to skip two checks that an earlier process has done: that the coalition's
                protocol version supports each record, and that its Cedar rules compile. This also applies to buffered
                records.
            verified_before: whether to skip checking signatures, the names in record headers, and the contents of
                proofs of misbehavior. This doesn't apply to buffered records, which are always checked.
        """
        admitted: list[AnyRecord] = []
        parked: list[SignedRecord] = []
        rejected: list[tuple[SignedRecord, VerificationError | DecodeError]] = []
        queue = deque((record, source, verified_before) for record in records)
        while queue:
            record, sender, was_verified = queue.popleft()
            if self.peek(record.id) is not None:
                continue
            problem = self._find_header_problem(record)
            if problem is not None:
                rejected.append((record, problem))
                continue
            try:
                missing_authority = self._find_missing_authority(record)
                if missing_authority is not None:
                    self._parking.enqueue(record, sender, missing_authority)
                    parked.append(record)
                    continue
                verified = verify_record(record, self.directory, verified_before=was_verified)
                self._require_usable(verified, is_stored=already_validated)
                self._index_record(verified)
            except (VerificationError, DecodeError) as exc:
                rejected.append((record, exc))
                continue
            except StoreError:
                # The disk failed, not the record, so the node must stop.
                raise
            except Exception as exc:  # noqa: BLE001  a bug that one record triggers must not affect the others
                self.report_internal_error(record, exc)
                rejected.append((record, DecodeError(f"reading the record raised {type(exc).__name__}")))
                continue
            admitted.append(verified)
            if isinstance(verified.body, NodeCertificate | Credential):
                self.directory.add_certified_key(verified)
                for unparked, original_sender in self._parking.pop_for_authority(verified.id):
                    queue.append((unparked, original_sender, False))  # Its signature is always verified.
        admitted_ids = {record.id for record in admitted}
        still_parked = tuple(record for record in parked if record.id not in admitted_ids)
        return AdmissionResult(tuple(admitted), still_parked, tuple(rejected))

    def _find_missing_authority(self, record: SignedRecord) -> bytes | None:
        """Return the ID of a certificate or credential that `record` must wait for, or `None` if none is missing.

        A certificate or credential that is in the node's store, but not yet in memory, is loaded and doesn't count as
        missing.
        """
        authority = self.directory.find_missing_authority(record)
        while authority is not None and authority in self.state.unread:
            # Reading the authority admits it, which adds its key to the directory.
            self.state.get(authority)
            authority = self.directory.find_missing_authority(record)
        return authority

    def register_stored_headers(self, headers: Iterable[tuple[bytes, bytes]]) -> None:
        """Register stored coalition-wide records, such as policies and credentials, given as (ID, header) pairs.

        These records were verified and accepted earlier. Most are loaded only when a query needs them, but record kinds
        that have few instances are loaded immediately.
        """
        unread = self.state.unread
        briefs = {record_id: decode_header_summary(header) for record_id, header in headers}
        for record_id, brief in briefs.items():
            if brief.kind != "epoch":
                unread.add(record_id, brief)
        for record_id, brief in briefs.items():
            if brief.kind in REVOKING_KINDS and not all(subject in briefs for subject in brief.subject):
                self.acknowledgments.add_pending(record_id)
        self._read_stored(
            unread.pop_with_authorities(
                record_id for record_id, brief in briefs.items() if brief.kind not in _LAZY_KINDS
            )
        )

    def _read_stored(self, ids: Iterable[bytes]) -> None:
        stored = (self._load(record_id) for record_id in ids) if self._load is not None else ()
        records = (record for record in stored if record is not None)
        self.acknowledgments.discard_pending(
            self.admit(records, already_validated=True, verified_before=True).admitted
        )

    def add_verified(self, verified: AnyRecord) -> None:
        """Add a step's record, such as an intent or a vote, that was already verified with this set's known keys."""
        if self.peek(verified.id) is None:
            self._index_record(verified)

    def _require_usable(self, record: AnyRecord, *, is_stored: bool) -> None:
        """Raise `DecodeError` if a validly signed record can't be used. This runs before any index changes.

        Args:
            is_stored: whether an earlier process accepted the record, and so has checked its limits and rules.
        """
        body = record.body
        # A vote in an unknown epoch is accepted, as in earlier releases. `BallotTracker` never counts it.
        if (
            self._validates
            and isinstance(body, Prepare | Commit)
            and record.header.subject == (body.epoch,)
            and has_unreadable_certificate(body)
            and self.has_epoch(body.previous)
        ):
            if is_stored:
                self.ignored[record.id] = record.record
            raise DecodeError("the certificate in the ballot vote is not a record")
        if not is_stored:
            self._require_readable(record)
            if self._must_compile_rules(record):
                validate_policy_rules(record)

    def _must_compile_rules(self, record: AnyRecord) -> bool:
        """Check whether the rules in `record` must compile before the record is admitted.

        This applies to owners' rules and to policies that an epoch lists. Any member can publish a policy, but it isn't
        binding, and isn't compiled, until an epoch lists it.
        """
        if not self._validates:
            return False
        if not isinstance(record.body, Policy):
            return True
        digest = record.header.body.digest
        return any(digest in state.body.policies for state in self.chain)

    def _require_readable(self, record: AnyRecord) -> None:
        """Reject a record that is too new or too large for the protocol version that the coalition uses.

        Members that run older software would reject the record, so it must not take effect on this node either.

        Raises:
            `DecodeError`: if the record exceeds that version's limits, or contains a rule that the version doesn't
                support.
        """
        size = len(record.record.body_bytes or b"")
        overrun = find_limit_violation(record.body, self.edition, size) if self._validates else None
        if overrun is not None:
            raise DecodeError(
                f"the record exceeds a limit of the coalition's policy evaluation engines: `{overrun.what}`"
                f" is {overrun.count}, but the epoch's engines support at most {overrun.limit}"
            )
        rules = record.body.rules if self._validates and isinstance(record.body, OwnerPolicy) else ""
        if rule := describe_unsupported_rule(rules, self.edition):
            raise DecodeError(f"unsupported policy feature: {rule}, which the epoch's engines do not support")

    def _find_header_problem(self, record: SignedRecord) -> VerificationError | None:
        if record.header.kind == "epoch":
            return VerificationError(
                "author_wrong", "an epoch cannot be submitted as an ordinary record", record.id
            )
        if not self._epochs or record.header.coalition != self.epoch.coalition:
            return VerificationError(
                "record_foreign", "the record belongs to a different coalition", record.id
            )
        return None

    def list_missing_authorities(self) -> tuple[bytes, ...]:
        """Return the IDs of the certificates and credentials that parked records are waiting for."""
        return self._parking.list_missing_authorities()

    def _index_record(self, verified: AnyRecord) -> None:
        header = verified.header
        # These two indexes decode embedded records. They come first, so that a failure leaves the record unknown.
        if header.kind in ("prepare", "commit"):
            self.ballots.add(verified)
        if self._validates and has_body_type(verified, MisbehaviorProof):
            self.accusations.add(verified, self.directory)
        if verified.record.kind.select_log(header.outcome) == "governance":
            self.state.add(verified)
        else:
            self._execution.add(verified)
            for subject in header.subject:
                self._ids_by_subject.setdefault(subject, set()).add(verified.id)
            if self._load is not None:
                # Old records may be evicted from memory only if they can be loaded again.
                while (oldest := self._execution.evict_oldest()) is not None:
                    self._remove_from_indexes(oldest)
        if self._validates:
            self._index_and_find_contradictions(verified)
        if header.kind == "comment":
            for subject in header.subject:
                comment_ids = self._comment_ids.setdefault((subject, verified.member), [])
                insort(comment_ids, verified.id)
                del comment_ids[COMMENTS_PER_MEMBER_MAX:]
        if isinstance(verified.body, Voucher):
            statement = verified.body.statement
            entry = VoucherEntry(statement.not_after, len(statement.onward), verified.id)
            entries = {*self.vouchers.get(verified.member, ()), entry}
            self.vouchers[verified.member] = sorted(entries)[-INDEXED_VOUCHERS_MAX:]
        if header.kind in ("taxonomy", "policy"):
            body_key = (header.kind, header.body.digest)
            self._by_body[body_key] = min(self._by_body.get(body_key, verified.id), verified.id)
            self._governance = None

    def evict_unused(self) -> None:
        """Evict the execution log records that haven't been used since the last call. They remain in the store."""
        for record in self._execution.evict_unused():
            self._remove_from_indexes(record)

    def _remove_from_indexes(self, record: AnyRecord) -> None:
        """Remove `record` from the in-memory indexes, so that the next query that could return it reads the store."""
        slot = get_version_slot(record)
        if slot is not None:
            self._slots.pop(slot, None)
        for subject in record.header.subject:
            self._loaded_permits.pop(subject, None)
            record_ids = self._ids_by_subject.get(subject, set())
            record_ids.discard(record.id)
            if not record_ids:
                self._ids_by_subject.pop(subject, None)

    def _index_and_find_contradictions(self, verified: AnyRecord) -> None:
        """Index a record and, if it contradicts another, queue the pair for a later proof of misbehavior.

        The record stays in the record set either way. There are two kinds of contradiction:

        - A key signs two vote requests, or two votes, for the same intent and request time.
        - A member commits two versions of a partition with the same version number.
        """
        round_ = get_voting_round(verified)
        if round_ is not None:
            # A digest uses less memory than the names and IDs in a round.
            digest = sha256(encode(list(round_)))
            self._record_contradiction(verified, self._rounds.setdefault(digest, verified.id))
            if len(self._rounds) > TRACKED_ROUNDS_MAX:
                self._rounds.popitem(last=False)
        slot = get_version_slot(verified)
        if slot is not None:
            version_ids = self._load_slot_version_ids(slot)
            version_ids.add(verified.id)
            self._record_contradiction(verified, min(version_ids))
            self._record_contradiction(verified, max(version_ids))
        self.launches.add(verified)
        self.acknowledgments.add(verified)
        self._new_records.add(verified)

    def drain_new_records(self) -> NewRecordIndex:
        """Return the records that were added since the last call, and start a new batch."""
        news = self._new_records
        self._new_records = NewRecordIndex()
        return news

    def _record_contradiction(self, verified: AnyRecord, other: bytes) -> None:
        if other != verified.id:
            pair = (min(verified.id, other), max(verified.id, other))
            self.queue_contradiction(verified.member, pair)

    def queue_contradiction(self, member: str, pair: tuple[bytes, bytes]) -> None:
        """Queue a pair of contradictory record IDs for the next call to `drain_contradictions`.

        Only the newest `CONTRADICTIONS_MAX` pairs are retained per member, so no member can crowd out the others.
        """
        waiting = self._contradictions.setdefault(member, [])
        if pair not in waiting:
            waiting.append(pair)
            del waiting[:-CONTRADICTIONS_MAX]

    def drain_contradictions(self) -> tuple[tuple[AnyRecord, AnyRecord], ...]:
        """Return the queued pairs of contradictory records that have no proof yet, and clear the queue."""
        if not self._contradictions:
            return ()
        pairs = self._contradictions
        self._contradictions = {}
        unproved: list[tuple[AnyRecord, AnyRecord]] = []
        for member in sorted(pairs):
            for pair in pairs[member]:
                if self._has_contradiction_proof(pair):
                    continue
                first = self.get(pair[0])
                other = self.get(pair[1])
                if first is not None and other is not None:
                    unproved.append((first, other))
        return tuple(unproved)

    def _has_contradiction_proof(self, pair: tuple[bytes, bytes]) -> bool:
        proofs = filter_by_body_type(MisbehaviorProof, self.state.find_adverse_records(pair))
        return any(
            proof.body.rule in CONTRADICTION_RULES and proof.header.subject == pair for proof in proofs
        )

    def find_double_voters(self, epoch: bytes) -> frozenset[str]:
        """Return the members proven to have voted twice in `epoch`, whose votes don't count toward a quorum."""
        state = next((state for state in reversed(self._epochs) if state.id == epoch), None)
        return self.accusations.find_double_voters(state) if state is not None else frozenset()

    def get_committed_version_ids(self, slot: VersionSlot) -> frozenset[bytes]:
        """Return the IDs of the committed materialization records for one version, whether in memory or stored.

        `slot` identifies the version by its writer, asset, partition, and version number.
        """
        return frozenset(self._load_slot_version_ids(slot))

    def list_adverse_records(self, subjects: Iterable[bytes]) -> tuple[AnyRecord, ...]:
        """Return the revocations, failed checks, and similar records about the IDs in `subjects`, sorted by ID.

        A revocation or suspension is included only if this node has the record that it is about, and its author may
        revoke that record. Unauthorized ones therefore can't crowd out valid ones.
        """
        return self.state.find_adverse_records(subjects, self._find_authorized_revokers)

    def list_comments(self, subject: bytes) -> list[VerifiedRecord[Comment]]:
        """Return the first `COMMENTS_PER_MEMBER_MAX` comments of each member on a record, sorted by ID."""
        by_member = (self._comment_ids.get((subject, member), ()) for member in self.epoch.members)
        return filter_by_body_type(
            Comment, map(self.peek, sorted(comment for ids in by_member for comment in ids))
        )

    def _find_authorized_revokers(self, subject: bytes) -> frozenset[tuple[str, bytes]]:
        target = self.get(subject)
        if target is None:
            return frozenset()
        return get_allowed_revokers(target, collect_author_credentials([target], self.get))

    def peek(self, record_id: bytes) -> AnyRecord | None:
        """Return a record if it is in memory, or else `None`."""
        # Most lookups are for execution log records, so try those first.
        return self._execution.get(record_id) or self.state.get(record_id)

    @overload
    def get(self, record_id: bytes | None) -> AnyRecord | None: ...
    @overload
    def get[B: CanonicalStruct](
        self, record_id: bytes | None, body_type: type[B]
    ) -> VerifiedRecord[B] | None: ...
    def get(
        self, record_id: bytes | None, body_type: type[CanonicalStruct] = CanonicalStruct
    ) -> AnyRecord | None:
        """Return a record by ID, loading and verifying it again if it isn't in memory, or `None` if it is unknown.

        Args:
            record_id: the record's ID. `None`, as in an unset reference field, finds nothing.
            body_type: the expected type of the body. A record of another type is treated as absent, so omit this
                argument if that difference matters.
        """
        if record_id is None:
            return None
        record = self.peek(record_id)
        if record is None and self._load is not None:
            stored = self._load(record_id)
            if stored is not None and stored.header.kind != "epoch":
                self.admit([stored])
                record = self.peek(record_id)
        return record if has_body_type(record, body_type) else None

    def get_all[B: CanonicalStruct](
        self, ids: Iterable[bytes | None], body_type: type[B]
    ) -> list[VerifiedRecord[B]]:
        """Return the known records among `ids` whose bodies are of `body_type`, in the order of `ids`."""
        return filter_by_body_type(body_type, map(self.get, ids))

    def list_by_type[B: CanonicalStruct](self, body_type: type[B]) -> list[VerifiedRecord[B]]:
        """Return all governance records, such as policies or credentials, of the type `body_type`, sorted by ID."""
        return cast("list[VerifiedRecord[B]]", self.state.list_by_kind(KIND_BY_BODY_TYPE[body_type]))

    def find_conflicting_versions(self, record: AnyRecord) -> tuple[AnyRecord, ...]:
        """Return other committed versions with the same writer, asset, partition, and version number as `record`.

        Stored records are included. If there is such a conflict, neither version is valid as lineage.
        """
        slot = get_version_slot(record)
        if slot is None:
            return ()
        rival_ids = sorted(self._load_slot_version_ids(slot) - {record.id})[:SLOT_RIVALS_MAX]
        return tuple(self.get_all(rival_ids, CanonicalStruct))

    def find_ticket_reuses(self, intent: AnyRecord, tickets: Collection[AnyRecord]) -> tuple[AnyRecord, ...]:
        """Return the intents of other runs that use the same launch ticket as `intent`, if the ticket is single-use."""
        others = self.get_all(self.launches.list_other_run_intents(intent), CanonicalStruct)
        return tuple(run for run in others if any(is_second_run(intent, run, ticket) for ticket in tickets))

    def _load_slot_version_ids(self, slot: VersionSlot) -> set[bytes]:
        """Return the IDs of the committed records with a given writer, asset, partition, and version number.

        Normally there is at most one. If several records conflict, only the `SLOT_RIVALS_MAX` lowest IDs are retained.
        The node's store is read only on a cache miss, and the result is the cached set itself, not a copy.
        """
        version_ids = self._slots.get(slot)
        if version_ids is None:
            stored = self._load_slot(slot) if self._load_slot is not None else ()
            version_ids = self._slots[slot] = {record.id for record in stored}
            while len(self._slots) > CACHED_SLOTS_MAX and self._load_slot is not None:
                self._slots.popitem(last=False)
        while len(version_ids) > SLOT_RIVALS_MAX:
            version_ids.remove(max(version_ids))
        return version_ids

    def list_permit_records(self, permit: bytes) -> tuple[AnyRecord, ...]:
        """Return the records of the work that was started or written under `permit`, sorted by ID.

        The node's store is read only on the first call for a permit, because later records are also added to memory as
        they are written. This saves time if the permit covers many partitions, because starting each partition creates
        a record.
        """
        if permit not in self._loaded_permits:
            self._loaded_permits[permit] = None
            while len(self._loaded_permits) > LOADED_PERMITS_MAX:
                self._loaded_permits.popitem(last=False)
            return self.list_by_subject(permit)
        self._loaded_permits.move_to_end(permit)
        return self._list_indexed_by_subject(permit)

    def list_permit_materializations(self, permit: bytes, assets: Iterable[str]) -> tuple[AnyRecord, ...]:
        """Return the materialization records of `assets` under `permit`, sorted by ID."""
        if permit in self._loaded_permits:
            self._loaded_permits.move_to_end(permit)
            # Evicting any record of the permit would make the next call read all of them from the store.
            self._execution.used.update(self._ids_by_subject.get(permit, ()))
        else:
            self.list_permit_records(permit)
        return self._execution.list_materializations(permit, assets)

    def list_by_subject(self, subject: bytes) -> tuple[AnyRecord, ...]:
        """Return the execution log records, such as votes and approvals, that refer to `subject`, sorted by ID.

        Use `list_adverse_records` for records that count against the subject.
        """
        if self._load_about is not None:
            self.admit(self._load_about(subject))
        return self._list_indexed_by_subject(subject)

    def _list_indexed_by_subject(self, subject: bytes) -> tuple[AnyRecord, ...]:
        # Evicting a record also removes it from this index, so every indexed record is in memory.
        return self._execution.list_sorted(self._ids_by_subject.get(subject, ()))
