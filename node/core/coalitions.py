"""Tracks the coalitions that a node belongs to, and blocks signing if its disk was reverted to an earlier state.

For each coalition, the node has one *core*, the object that votes and manages that coalition's records. `BaseCore` is
the part of a core that the other cores can see. All cores run in one thread. Each core has its own store, so a peer's
request can never reach the records of another coalition.

An asset version can be recorded in several coalitions. Its records are matched by their *slot*, which consists of the
writer, asset, partition, and version number.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import pairwise
from typing import Self

from comity.attestation.evaluation.evaluation_context import CompiledPolicy
from comity.attestation.state_machines.record_set import SLOT_RIVALS_MAX, AdmissionResult, RecordSet
from comity.attestation.state_machines.ticket_runs import RUNS_PER_TICKET_MAX
from comity.node.client.coalition_choice import CoalitionMembership, MembershipStatus
from comity.node.client.problems import RequestRefusedError
from comity.node.clock import Clock
from comity.node.core.batches import log_internal_error, split_into_frames
from comity.node.core.covered_assets import CoalitionCoverage
from comity.node.core.identity import NodeIdentity
from comity.node.core.node_state import NodeState
from comity.node.core.outgoing import Outgoing, OutgoingRecords
from comity.node.core.own_log import NodeLog
from comity.node.core.versions_to_recheck import VersionsToRecheck
from comity.node.store.agent_requests import AgentRequestStore
from comity.node.store.queries import Store, find_subject_records_per_member
from comity.node.store.rows import compute_launch_subject, compute_slot_subject
from comity.protocol.bodies.contradictions import VersionSlot, get_version_slot
from comity.protocol.bodies.execution import MaterializationRecord
from comity.protocol.bodies.governance import NodeCertificate
from comity.protocol.decision_inputs.editions import Edition
from comity.protocol.decision_inputs.launch_tickets import MemberTicket
from comity.protocol.exchange.frames import OfferFrame, encode_frame
from comity.protocol.serialization.envelope import SignedRecord
from comity.protocol.serialization.name_escaping import AssetName
from comity.protocol.serialization.verified import VerifiedRecord


def build_disk_reverted_error(renewal_command: str) -> RequestRefusedError:
    """Build the error for a node that refuses to sign because its disk was reverted to an earlier state.

    `renewal_command` is the command that the operator must run to resolve the problem.
    """
    text = (
        "This node has stopped signing because its disk was reverted to an earlier state. A store is"
        " missing records that the node previously signed, or store-node.sqlite3 is an old copy."
    )
    return RequestRefusedError(
        "store_set_back", text, 409, f"The operator must run `{renewal_command}` and restart the node."
    )


class BaseCore(ABC):
    """The base class for a *core*, the part of a node that manages the records of one coalition.

    A core's own components, and the node's other cores, use only this interface. The subclass `CoalitionCore` adds the
    state machines for voting, and documents the constructor's arguments.
    """

    def __init__(
        self: Self,
        identity: NodeIdentity,
        store: Store,
        clock: Clock,
        engines: Mapping[bytes, Edition],
        epochs: Iterable[SignedRecord],
        *,
        has_left: Callable[[], bool],
    ) -> None:
        self.identity = identity.with_signing_check(self.require_can_sign)
        self.was_disk_reverted = False
        """Whether any store in the node directory indicated a reverted disk at startup.

        This covers stores that have no core, because their coalition is opened later or is unavailable.
        """
        self.key_renewal_command = "comity key renew"
        """The command that gives the node a new key, exactly as the operator should type it."""
        self.store = store
        self.clock = clock
        self.has_left = has_left
        """A callback that returns whether the organization has left the coalition without waiting for a new epoch."""
        self.outbox: list[Outgoing] = []
        self.versions_to_recheck = VersionsToRecheck()
        self.record_set = RecordSet(
            engines,
            self._load_record,
            self._load_records_by_subject,
            self._load_slot_records,
            self._load_ticket_records,
        )
        self.record_set.local_member = identity.member
        self.record_set.report_internal_error = log_internal_error
        for number, record in enumerate(epochs):
            # The first epoch takes effect immediately, because the node needs an epoch to start with.
            commits = _iter_stored_commits(store, record.id) if number else ()
            self.record_set.adopt_epoch(record, clock.now() if number else None, commits)
        self.coalition = self.record_set.epoch.coalition
        self.coalitions: CoreRegistry[Self] = CoreRegistry(self)
        self.log = NodeLog(self.identity, store, clock)

    @abstractmethod
    def publish(
        self,
        records: Iterable[SignedRecord],
        members: Iterable[str] | None = None,
        *,
        own: bool = True,
        durable: bool = False,
    ) -> AdmissionResult:
        """Store records and send them to the given members, or to all other members if `members` is `None`."""

    @property
    def name(self) -> str:
        return self.record_set.epoch.body.coalition_name

    @property
    def is_sole_member(self) -> bool:
        """Whether this organization is the only member of the coalition."""
        return list(self.record_set.epoch.members) == [self.identity.member]

    @property
    def is_disk_reverted(self) -> bool:
        """Whether the node's disk was reverted to an earlier state.

        All of the node's coalitions share the disk, so it is enough for the log of any one coalition to show this.
        """
        return self.was_disk_reverted or any(core.log.is_disk_reverted for core in self.coalitions)

    def require_can_sign(self) -> None:
        """Check that the node may sign, which it may not after its disk was reverted to an earlier state.

        The node's keys call this method before every signature, so background tasks should check `is_disk_reverted`
        first.

        Raises:
            `RequestRefusedError`: with the code `store_set_back`, if the disk was reverted.
        """
        if self.is_disk_reverted:
            raise build_disk_reverted_error(self.key_renewal_command)

    @property
    def policies(self) -> Sequence[CompiledPolicy]:
        """The coalition's active policies, or an empty sequence until the node has received them."""
        governance = self.record_set.get_governance()
        return governance.policies if governance is not None else ()

    def send_records(self, records: Iterable[SignedRecord], members: Iterable[str] | None = None) -> None:
        """Queue records for immediate delivery to the given members, or to all other members by default."""
        recipients = members if members is not None else self.record_set.epoch.members
        if others := tuple(sorted(set(recipients) - {self.identity.member})):
            for batch in split_into_frames(record.to_bytes() for record in records):
                self.outbox.append(OutgoingRecords(encode_frame(OfferFrame(records=batch)), others))

    def _load_record(self, record_id: bytes) -> SignedRecord | None:
        records = self.store.get([record_id])
        return records[0] if records else None

    def _load_slot_records(self, slot: VersionSlot) -> list[SignedRecord]:
        return self.store.find_by_subject(compute_slot_subject(self.coalition, *slot), limit=SLOT_RIVALS_MAX)

    def _load_ticket_records(self, ticket: MemberTicket) -> list[SignedRecord]:
        return self.store.find_by_subject(
            compute_launch_subject(self.coalition, *ticket), limit=RUNS_PER_TICKET_MAX
        )

    def _load_records_by_subject(self, subject: bytes) -> list[SignedRecord]:
        return find_subject_records_per_member(self.store, subject, self.record_set.epoch.members)


def get_certificate_expiry(core: BaseCore) -> int | None:
    """Return when the certificate that the node uses in a coalition expires, or `None` if it is not stored."""
    authority = core.identity.signing_identity.authority
    certificate = core.record_set.get(authority, NodeCertificate)
    return certificate.body.not_after if certificate is not None else None


class CoreRegistry[C: BaseCore]:
    """A node's collection of cores, the objects that each serve one coalition.

    The cores are in the order in which they were opened, so the first one isn't always the same coalition's.
    """

    def __init__(self, first: C) -> None:
        self._cores = [first]
        self.node_state = NodeState(first.store)
        """The state that belongs to no particular coalition. Only simulations leave it in a coalition's store."""
        self.first_joined: C | None = first
        """The core of the first coalition that the node joined, or `None` while that coalition is unavailable."""
        self.unavailable: Sequence[CoalitionCoverage] = ()
        """The coalitions in the node directory that the node could not open, or had to close. They have no core."""
        self.addresses: dict[bytes, dict[str, tuple[str, ...]]] = {}
        """The network addresses that the node knows, keyed by coalition and then by member."""
        self.agent_requests: AgentRequestStore | None = None
        self.refused_recipients: dict[tuple[str, str], set[str]] = {}
        """The recipients that were refused a copy or a key since the node started, keyed by asset and partition."""

    def add(self, core: C) -> None:
        self.first_joined = self.first_joined or core.coalitions.first_joined
        core.coalitions = self
        # Replace the list instead of appending to it, because the event loop may be reading it.
        self._cores = [*self._cores, core]

    def __iter__(self) -> Iterator[C]:
        return iter(self._cores)

    @property
    def has_multiple(self) -> bool:
        return len(self._cores) > 1 or bool(self.unavailable)

    def require_coalitions_available(self, assets: Iterable[str]) -> None:
        """Check that none of the assets, given by full ID, may be governed by a coalition that is unavailable.

        Raises:
            `RequestRefusedError`: with the code `governance_missing`, if an unavailable coalition may govern one of the
                assets.
        """
        if not self.unavailable:
            return
        known = {domain for core in self._cores for domain in core.record_set.domains}
        for asset in sorted(set(assets)):
            for coalition in self.unavailable:
                if (
                    coalition.may_govern(asset)
                    or AssetName.from_id(asset).member in coalition.domains - known
                ):
                    raise coalition.build_unavailable_error(asset)

    def list_other_cores(self, core: C) -> list[C]:
        return [other for other in self._cores if other.coalition != core.coalition]

    def list_cores_with_replacement(self, core: C) -> list[C]:
        """List the core (per-coalition state) of every coalition, with `core` substituted for its original.

        A caller that works on a copy of a core uses this method to get a list that contains the copy.
        """
        return [core if other.coalition == core.coalition else other for other in self._cores]

    def list_active_cores(self) -> list[C]:
        """List the core (per-coalition state) of each coalition that the organization still belongs to.

        If the organization has left all of its coalitions, all cores are listed instead.
        """
        if not self.has_multiple:
            return self._cores
        return [core for core in self._cores if self.get_membership_status(core) == "member"] or self._cores

    def find_successor(self, core: C) -> C | None:
        """Return the core of the coalition that was created to replace `core`'s coalition, or `None`."""
        predecessors = (
            (other, other.record_set.chain[0].body.founded_from) for other in self.list_other_cores(core)
        )
        return next(
            (other for other, old in predecessors if old is not None and core.record_set.has_epoch(old)), None
        )

    def get_membership_status(self, core: C) -> MembershipStatus:
        if self.find_successor(core) is not None:
            return "succeeded"
        return (
            "left"
            if core.has_left() or core.identity.member not in core.record_set.epoch.members
            else "member"
        )

    def has_unconfirmed_dismissal(self, core: C) -> bool:
        """Check whether another member removed this organization from a coalition, and the removal is unconfirmed.

        The removal is confirmed once this organization marks the coalition as left on its own node.
        """
        member = core.identity.member
        epochs = list(core.record_set.epochs.values())
        if self.get_membership_status(core) != "left" or core.has_left():
            return False
        following_epochs = [later for before, later in pairwise(epochs) if member in before.members]
        return bool(following_epochs) and following_epochs[-1].verified.member != member

    def collect_writer_domains(self) -> set[str]:
        """Return the domains in which members of any of the node's coalitions write assets, or wrote them earlier."""
        known = {domain for core in self._cores for domain in core.record_set.domains}
        return known.union(*(coalition.domains for coalition in self.unavailable))

    def summarize_membership(self, core: C) -> CoalitionMembership:
        return CoalitionMembership(core.name, core.coalition.hex(), self.get_membership_status(core))

    def find_core_with_record(self, record: bytes, default: C) -> C:
        """Return the core whose store contains the record with the given ID.

        `default` is checked first, and is also returned if no store contains the record.
        """
        if not self.has_multiple or default.store.find_existing_ids([record]):
            return default
        return next(
            (core for core in self.list_other_cores(default) if core.store.find_existing_ids([record])),
            default,
        )

    def find_versions_in_slot(
        self, slot: VersionSlot
    ) -> list[tuple[C, VerifiedRecord[MaterializationRecord]]]:
        """Find the materialization records of one asset version in all of the node's coalitions.

        `slot` identifies the version by writer, asset, partition, and version number. Each record is paired with the
        core (per-coalition state) that contains it.
        """
        versions: list[tuple[C, VerifiedRecord[MaterializationRecord]]] = []
        for core in self._cores:
            for version_id in sorted(core.record_set.get_committed_version_ids(slot)):
                version = core.record_set.get(version_id, MaterializationRecord)
                if version is not None:
                    versions.append((core, version))
        return versions

    def find_counterpart_records(
        self, core: C, version: VerifiedRecord[MaterializationRecord]
    ) -> list[tuple[C, VerifiedRecord[MaterializationRecord]]]:
        """Given a version that this organization wrote, find the version's records in other coalitions.

        Only the coalitions that the organization still belongs to are searched. Each record is paired with the core
        (per-coalition state) that contains it.
        """
        slot = (
            get_version_slot(version)
            if self.has_multiple and version.member == core.identity.member
            else None
        )
        versions = self.find_versions_in_slot(slot) if slot is not None else []
        return [
            (other, counterpart)
            for other, counterpart in versions
            if other is not core and self.get_membership_status(other) == "member"
        ]


def _iter_stored_commits(store: Store, epoch: bytes) -> Iterator[SignedRecord]:
    """Yield all stored `commit` records for an epoch, which are the members' final votes to adopt it.

    The query is paginated, because a member may have signed more of these records than one query returns.
    """
    page = store.find_by_subject(epoch, "commit")
    while page:
        yield from page
        page = store.find_by_subject(epoch, "commit", after=page[-1].id)
