"""Simulates cores that choose successive epochs by ballot despite faults and dishonest or silent members.

In addition to the faults in `tests/support/crash_simulation.py`, this simulation has network partitions, slow messages,
clocks that differ by seconds, competing drafts, and stores that are restored from old backups. Drafts remove members,
admit new members, and replace ballot keys. Dishonest and silent members keep their behavior after the fault period
ends.
"""

from __future__ import annotations

import itertools
from collections import defaultdict
from dataclasses import dataclass, field, replace
from functools import cache, partial
from typing import Any

import msgspec

from comity.attestation.authority.authoring import NO_SALT
from comity.attestation.authority.epochs import EpochState, compute_fault_tolerance
from comity.attestation.authority.signing import SigningKey, compute_key_id
from comity.attestation.state_machines.next_epoch import BALLOT_S, EpochDraft
from comity.node.core.core import CoalitionCore
from comity.node.core.feed_cursors import (
    admit_next_batch,
    advance_feed_cursor,
    build_feed_request,
    finish_pull_round,
)
from comity.node.core.identity import NodeIdentity
from comity.node.core.peer_requests import handle_peer_request
from comity.protocol.bodies.governance import Commit, Epoch, Member, Prepare
from comity.protocol.exchange.frames import PageFrame
from comity.protocol.serialization.body_decoding import decode_body
from comity.protocol.serialization.envelope import SignedRecord
from core_callbacks import DENY_ALL
from crash_points import CrashKind, SimulatedClock
from crash_simulation import CrashSimulation, FaultRates
from memory_coalition import ENGINES, MemoryCoalition, MemoryOrganization, derive_test_key
from next_epochs import build_next_epoch

FAULT_PERIOD_S = 40.0
"""How long faults are injected. Afterward, messages are delivered and all crashed nodes restart."""
PULL_INTERVAL_MAX_S = 10.0
"""The maximum time between two pulls from the same peer."""
MESSAGE_DELAY_MAX_S = 12.0
"""The maximum delay of a slow message, which is longer than two ballots."""
BACKUP_INTERVAL_S = 15.0
"""The time between two backups of a store."""
NEW_MEMBER_POLL_S = 3.0
"""The time between two checks for newly admitted members."""
CHANGES = ("", "admit", "dismiss", "admit, dismiss", "renew")
"""The changes to members and keys that a draft can make."""
MEMBERS_MIN = 4
"""The size of the smallest coalition that tolerates one faulty member."""
KEY_LOSS_PROBABILITY = 0.3
"""The probability that a crashing node also loses its key, if `loses_keys` is set."""
CLOCK_SKEW_S = 4
"""The clock error of one member. The other members' clocks are off by at most one second."""


@cache
def build_ballot_coalition(size: int) -> MemoryCoalition:
    """Build a coalition of `size` members that uses ballots, plus one outside organization that it can admit."""
    names = tuple(f"m{number}.example" for number in range(size + 1))
    coalition = MemoryCoalition(names[:size], ballots=True)
    coalition.members[names[-1]] = MemoryOrganization(names[-1], coalition.genesis.id, coalition.genesis)
    return coalition


FAULT_RATES = FaultRates(crash=0.01, power=0.5, set_back=0.0, full=0.002, broken_links=3, loss=0.1)


def build_ballot_roster(epoch: Epoch, before: dict[str, tuple[bytes, int]]) -> dict[str, tuple[bytes, int]]:
    """Map each member of an epoch to its ballot key ID and the time since which epochs have listed that key."""
    roster: dict[str, tuple[bytes, int]] = {}
    for member, ballot_key in zip(epoch.members, epoch.ballot_keys, strict=True):
        known = before.get(member.id)
        roster[member.id] = (
            known
            if known and known[0] == compute_key_id(ballot_key)
            else (compute_key_id(ballot_key), epoch.started)
        )
    return roster


def submit_draft(draft: SignedRecord, core: CoalitionCore) -> None:
    core.epoch_chooser.add_draft(draft, broadcast=True)


@dataclass
class BallotSimulation(CrashSimulation):
    """One run of the ballot simulation.

    Attributes:
        byzantine_members: Members that prepare and commit every draft, and send different statements to each member.
        silent: Members that never send anything.
        restores: Whether one member is restored from an old backup every time it crashes.
        disconnected_pair: Two members that can never reach each other directly, even after the fault period.
        loses_keys: Whether crashing nodes may also lose their keys, after which their organizations certify new keys.
        drafts: All drafts, grouped by the ID of the epoch that they follow.
        rosters: For each epoch and draft, its members, their ballot key IDs, and when each key was first listed.
    """

    fault_rates: FaultRates = FAULT_RATES
    byzantine_members: frozenset[str] = frozenset()
    silent: frozenset[str] = frozenset()
    disconnected_pair: frozenset[str] = frozenset()
    restores: bool = True
    loses_keys: bool = False
    slow: float = 0.1
    drafts: dict[bytes, dict[bytes, SignedRecord]] = field(default_factory=lambda: defaultdict(dict))
    rosters: dict[bytes, dict[str, tuple[bytes, int]]] = field(default_factory=dict)

    def __post_init__(self) -> None:
        self._clocks = dict.fromkeys(self.memory_coalition.members, 0)
        self._sent_statements: dict[tuple[str, bytes], list[tuple[int, bool, bytes]]] = {}
        self._forged_statements: set[tuple[Any, ...]] = set()
        self._restored: set[str] = set()
        self._local_drafts: dict[str, tuple[EpochDraft, ...]] = {}
        self.committed: dict[tuple[bytes, int, bytes], set[str]] = defaultdict(set)
        names = sorted(self.memory_coalition.members)
        self._signers: dict[str, tuple[SigningKey, ...]] = {
            name: (derive_test_key(f"{name}/node/n1"),) for name in names
        }
        genesis = self._newest = next(iter(self.memory_coalition.members.values())).record_set.epoch
        self.rosters[genesis.id] = build_ballot_roster(genesis.body, {})
        self._certificates = {
            self._signers[name][0].key_id: self.memory_coalition[name].certificate for name in names
        }
        self._joined = set(genesis.members)
        self._byzantine_signers = {
            name: (name, self._signers[name][0]) for name in sorted(self.byzantine_members)
        }
        super().__post_init__()
        self._clocks = {name: self._random.randint(-1, 1) for name in names}
        self._clocks[self._random.choice(names)] = self._random.choice((-CLOCK_SKEW_S, CLOCK_SKEW_S))
        for name, core in self.cores.items():
            self._clock_lags[name] = self._clocks[name]
            if core is not None and isinstance(core.clock, SimulatedClock):
                core.clock.lag_s = self._clocks[name]
            self.cores[name] = None if name in self.silent or name not in genesis.members else core
            for other in names:
                if other != name and not {name, other} & self.silent:
                    self.schedule_after(
                        self._random.uniform(0, PULL_INTERVAL_MAX_S),
                        partial(self.pull_periodically, name, other),
                    )
        # Only one member is restored from backups. If every member forgot a statement, its author could not recover it
        # from anyone.
        self._forgets = self._random.choice([name for name in self.honest_members if name in genesis.members])
        self._backups = {name: self.stores[name].recover_after_crash("kill") for name in names}
        self.schedule_after(BACKUP_INTERVAL_S, self.back_up_stores)
        self.schedule_after(NEW_MEMBER_POLL_S, self.start_new_members)
        self._parted = [
            (since := self._random.uniform(0, FAULT_PERIOD_S - 20), since + 15.0) for _ in range(2)
        ]
        self._sides = [frozenset(name for name in names if self._random.random() < 0.5) for _ in self._parted]

    @property
    def is_fault_phase(self) -> bool:
        return self._has_started and self.now < FAULT_PERIOD_S

    def correct_clocks(self) -> None:
        """Do nothing, because the clocks stay skewed for the whole simulation."""

    def compute_quorum(self, epoch: bytes) -> int:
        return 2 * len(self.rosters[epoch]) // 3 + 1

    @property
    def honest_members(self) -> list[str]:
        return sorted(self.memory_coalition.members.keys() - self.byzantine_members - self.silent)

    # Nodes

    def build_core(self, name: str, started: int, clock_lag_s: int = 0) -> CoalitionCore:
        signer, *earlier = self._signers[name]
        # A dishonest member's node responds like any other, but takes no part in ballots. The simulation creates its
        # conflicting statements.
        author = replace(
            self.memory_coalition[name].node, signer=signer, authority=self._certificates[signer.key_id].id
        )
        if name in self.byzantine_members:
            author = replace(author, signer=derive_test_key(f"{name}/other"))
        identity = NodeIdentity(name, f"spiffe://{name}/node/n1", author, previous_keys=tuple(earlier))
        clock = SimulatedClock(self.time, started, self._clocks[name])
        epochs = sorted(self.stores[name].find_by_kind("epoch"), key=lambda record: record.header.number or 0)
        core = CoalitionCore(
            identity,
            self.stores[name],
            clock,
            ENGINES,
            (self.memory_coalition.genesis, *epochs),
            callbacks=DENY_ALL,
            catches_up=True,
        )
        for draft in self._local_drafts.get(name, ()):
            core.epoch_chooser.receive_peer_draft(draft.record)
        return core

    def set_clock(self, name: str, offset_s: int) -> None:
        """Set a running member's clock ahead, and have its node check the ballots immediately, as after a message."""
        core = self.cores[name]
        self._clocks[name] = self._clock_lags[name] = -offset_s
        if core is not None and isinstance(core.clock, SimulatedClock):
            core.clock.lag_s = -offset_s
            self.call_node(name, CoalitionCore.process_timers)

    def back_up_stores(self) -> None:
        for name in self.honest_members:
            if self._random.random() < 0.5:
                self._backups[name] = self.stores[name].recover_after_crash("kill")
        self.schedule_after(BACKUP_INTERVAL_S, self.back_up_stores)

    def crash_node(self, name: str, crash_kind: CrashKind) -> None:
        core = self.cores[name]
        # Drafts survive a crash, because a node stores them as files in its node directory.
        self._local_drafts[name] = core.epoch_chooser.drafts if core is not None else ()
        super().crash_node(name, crash_kind)
        is_restored = self.restores and name == self._forgets
        if is_restored:
            self.restore_backup(name)
        if self.loses_keys and name in self.honest_members and self._random.random() < KEY_LOSS_PROBABILITY:
            self.count("lost")
            self.rotate_node_key(name, keeps=False)
        if crash_kind == "power":
            # The store may have lost records, so a new incarnation ID makes peers read its feed from the beginning.
            self.stores[name]._incarnation = self._incarnations[name].to_bytes(16)

    def restore_backup(self, name: str) -> None:
        """Replace a node's store with its backup."""
        self.count("restored")
        self._restored.add(name)
        self.stores[name] = self._backups[name].recover_after_crash("kill")
        self.stores[name].mark_as_copy(int(self.time[0]) - self._clocks[name])
        self.stores[name]._incarnation = self._incarnations[name].to_bytes(16)

    def restart_node(self, name: str) -> None:
        super().restart_node(name)
        certificate = self._certificates[self._signers[name][0].key_id]
        self.call_node(name, lambda core: core.admit_records([certificate]))

    def rotate_node_key(self, name: str, *, keeps: bool = True) -> None:
        """Certify a new key for a node.

        If `keeps` is true, the node retains its old keys for the ballots that list them. Otherwise, the old keys are
        lost.
        """
        retained_keys = self._signers[name] if keeps else ()
        node_key = derive_test_key(f"{name}/node at {self.now}")
        self._signers[name] = (node_key, *retained_keys)
        first = self.memory_coalition[name].certificate
        body = msgspec.structs.replace(decode_body(first), key=node_key.public_key)
        certificate = self.memory_coalition[name].owner.create_record(
            "node_certificate", body, int(self.time[0]), name=first.header.name, number=int(self.now * 1_000)
        )
        self._certificates[node_key.key_id] = certificate
        if retained_keys:
            # Simulate a thief who has the old key and signs conflicting statements with it in every epoch that doesn't
            # list the key.
            self._byzantine_signers["thief"] = (name, retained_keys[0])

    def start_new_members(self) -> None:
        """Start the nodes of newly admitted members, and give them the epochs that an existing member has."""
        self.schedule_after(NEW_MEMBER_POLL_S, self.start_new_members)
        newest = self.find_newest_epoch()
        chains = [
            core.record_set.chain
            for name in self._list_members_at_epoch(newest)
            if (core := self.cores[name]) is not None
        ]
        for name in sorted(newest.members.keys() - self._joined) if chains else ():
            self._joined.add(name)
            self.count("joined")
            self.restart_node(name)
            for state in chains[0][1:]:
                self.call_node(
                    name,
                    partial(
                        CoalitionCore.receive_epoch_or_draft,
                        record=state.verified.record,
                        commits=state.commits,
                    ),
                )

    # Messages

    def handle_peer_request(self, member: str, frame: bytes, sender: str) -> bytes | None:
        """Respond to a peer's request. Nonmembers can only fetch epochs, and the records that they send are ignored."""
        core = self.cores[member]
        if core is None or sender in core.record_set.epoch.members:
            return super().handle_peer_request(member, frame, sender)
        response = self.call_node(
            member, lambda core: handle_peer_request(core, frame, sender, only_epochs=True)
        )
        return response if isinstance(response, bytes) else None

    def survives_send(self, name: str) -> bool:
        """Check whether a node is running, without injecting a crash at the message that it sends.

        Nodes crash only at store commits here, because a crash between two messages is equivalent to losing the second
        message.
        """
        return self.cores[name] is not None

    def send(self, source: str, target: str, action: Any, *, incarnation: int | None = None) -> None:
        if {source, target} == self.disconnected_pair:
            return
        if self.is_fault_phase:
            for (since, until), side in zip(self._parted, self._sides, strict=True):
                if since <= self.now < until and (source in side) != (target in side):
                    self.count("parted")
                    return
            if self._random.random() < self.slow:
                self.schedule_after(
                    self._random.uniform(0, MESSAGE_DELAY_MAX_S),
                    lambda: super(BallotSimulation, self).send(
                        source, target, action, incarnation=incarnation
                    ),
                )
                return
        super().send(source, target, action, incarnation=incarnation)

    def pull_periodically(self, name: str, source: str) -> None:
        self.schedule_after(
            self._random.uniform(0.5, 1.0) * PULL_INTERVAL_MAX_S,
            partial(self.pull_periodically, name, source),
        )
        self.pull(name, source)

    def pull(self, name: str, source: str) -> None:
        """Run one anti-entropy round, in which member `name` fetches new records from `source`."""
        incarnation = self._incarnations[name]
        core = self.cores[name]
        if core is None or source not in core.record_set.epoch.members:
            return
        frame = self.call_node(name, lambda core: build_feed_request(core, source))

        def serve_feed_request() -> None:
            response = self.handle_peer_request(source, frame or b"", name)
            if response is not None:
                self.send(
                    source, name, lambda: self.read_feed_page(name, source, response), incarnation=incarnation
                )

        if frame is not None:
            self.send(name, source, serve_feed_request)

    def read_feed_page(self, name: str, source: str, payload: bytes) -> None:
        def admit_page(core: CoalitionCore) -> bool:
            page: PageFrame = core.decode_page_and_accept_epochs(payload)
            position = 0
            while position < len(page.records):
                position = admit_next_batch(core, page.records, position, source)
            more = advance_feed_cursor(core, source, page)
            if not more:
                finish_pull_round(core, source, page)
            return more

        if self.call_node(name, admit_page):
            self.pull(name, source)

    def observe_sent_record(self, name: str, record: SignedRecord) -> None:
        """Check that a statement sent by a node follows the ballot rules, and let dishonest members react at once."""
        self._trace.update(record.id)
        if record.header.kind not in ("prepare", "commit"):
            return
        body: Any = decode_body(record)
        before = self._sent_statements.setdefault((name, body.previous), [])
        if name in self._restored:
            before[:] = self._list_delivered_statements(name, body.previous)
        last = max(before, default=(-1, False, b""))
        is_commit = record.header.kind == "commit"
        # Within a ballot, a member must prepare before it commits.
        assert (body.ballot, is_commit) > last[:2], f"{name} goes back from ballot {last[0]} to {body.ballot}"
        lock, _, epoch = max(
            (statement for statement in before if statement[1]), default=(-1, True, body.epoch)
        )
        if not is_commit and epoch != body.epoch:
            assert self._has_prepare_quorum(body, lock), f"{name} forgets what it has committed"
        before.append((body.ballot, is_commit, body.epoch))
        self.count_commit(record)
        self.send_conflicting_statements(body.previous, body.ballot)
        self.send_conflicting_statements(body.previous, body.ballot + 1)

    def _list_delivered_statements(self, name: str, previous: bytes) -> list[tuple[int, bool, bytes]]:
        """List a member's ballot statements that other honest members have stored.

        A restored member isn't required to recover a statement that reached no one.
        """
        stores = [self.stores[other] for other in self.honest_members if other != name]
        kinds = itertools.product(stores, ("prepare", "commit"))
        records = [record for store, kind in kinds for record in store.find_by_kind(kind, member=name)]
        statements: list[tuple[int, bool, bytes]] = []
        for record in records:
            body: Any = decode_body(record)
            if body.previous == previous and self._has_valid_signer(record, previous):
                statements.append((body.ballot, record.header.kind == "commit", body.epoch))
        return statements

    def _has_prepare_quorum(self, prepare: Prepare, after: int) -> bool:
        """Check whether a quorum prepared the same epoch in a ballot later than `after` and earlier than `prepare`."""
        members: dict[int, set[str]] = defaultdict(set)
        for store in self.stores.values():
            for record in store.find_by_subject(prepare.epoch, "prepare"):
                if self._has_valid_signer(record, prepare.previous):
                    body: Any = decode_body(record)
                    members[body.ballot].add(record.header.member)
        quorum = self.compute_quorum(prepare.previous)
        return any(len(members[ballot]) >= quorum for ballot in range(after + 1, prepare.ballot))

    def _has_valid_signer(self, record: SignedRecord, previous: bytes) -> bool:
        """Check whether a ballot statement was signed by a valid key of a member of the epoch `previous`."""
        return self._is_valid_ballot_key(record.header.member, record.header.key, previous)

    def _is_valid_ballot_key(self, name: str, ballot_key: bytes, previous: bytes) -> bool:
        """Check whether key `ballot_key` may sign ballot statements for member `name` in the epoch `previous`.

        The key is valid if the epoch lists it, or if the member's organization has certified it since the current
        ballot key was first listed.
        """
        listed, since = self.rosters[previous].get(name, (b"", 0))
        certificate = self._certificates.get(ballot_key)
        return ballot_key == listed or (
            bool(listed) and certificate is not None and certificate.header.at >= since
        )

    def count_commit(self, record: SignedRecord) -> None:
        body: Any = decode_body(record)
        if isinstance(body, Commit) and self._has_valid_signer(record, body.previous):
            self.committed[body.previous, body.ballot, body.epoch].add(record.header.member)

    # Dishonest members

    def send_conflicting_statements(self, previous: bytes, ballot: int) -> None:
        """Have each dishonest signer prepare and commit all drafts in a ballot, sending each record to some members."""
        for (name, signer), epoch in itertools.product(
            self._byzantine_signers.values(), sorted(self.drafts[previous])
        ):
            if name in self.honest_members and self._is_valid_ballot_key(name, signer.key_id, previous):
                # Only an honest member itself may sign with a key that is valid for it. Otherwise, the member would
                # count as dishonest.
                continue
            certificate = self._certificates[signer.key_id].to_bytes()
            if (signer.key_id, previous, ballot, epoch) in self._forged_statements:
                continue
            self._forged_statements.add((signer.key_id, previous, ballot, epoch))
            author = replace(self.memory_coalition[name].node, signer=signer, authority=None)
            for kind, body_type in (("prepare", Prepare), ("commit", Commit)):
                body = body_type(NO_SALT, previous, ballot, epoch, certificate)
                forged_record = author.create_record(kind, body, int(self.time[0]), subject=(epoch,))
                self.count_commit(forged_record)
                admit_forgery = partial(CoalitionCore.admit_records, records=[forged_record], source=name)
                for other in self.honest_members:
                    if self._random.random() < 0.6:
                        self.send(name, other, partial(self.call_node, other, admit_forgery))

    # Operator actions

    def find_newest_epoch(self) -> EpochState:
        """Return the newest epoch that any honest organization has ever known."""
        known = [
            core.record_set.newest_epoch
            for name in self.honest_members
            if (core := self.cores[name]) is not None
        ]
        self._newest = max([self._newest, *known], key=lambda state: state.number)
        return self._newest

    def list_lagging_members(self, number: int) -> list[str]:
        """List the honest organizations that are down or know no epoch later than `number`.

        Former members are included, because they must also learn about new epochs.
        """
        names = self._joined | self.find_newest_epoch().members.keys()
        cores = ((name, self.cores[name]) for name in self.honest_members if name in names)
        return [name for name, core in cores if core is None or core.record_set.epoch.number <= number]

    def _list_members_at_epoch(self, epoch: EpochState) -> list[str]:
        """List the running honest organizations whose newest epoch is `epoch`."""
        cores = ((name, self.cores[name]) for name in self.honest_members)
        return [
            name for name, core in cores if core is not None and core.record_set.newest_epoch.id == epoch.id
        ]

    def propose_drafts(self, draft_count: int = 1) -> None:
        """Create `draft_count` competing drafts of the next epoch, each signed by a quorum and sent to one member."""
        before = self.find_newest_epoch()
        for _ in range(draft_count):
            draft = self.build_random_draft(before)
            self.drafts[before.id][draft.id] = draft
            self.deliver_draft(before, draft)
        ballot = (int(self.time[0]) - before.body.started) // BALLOT_S
        for offset in range(3):
            self.send_conflicting_statements(before.id, ballot + offset)

    def deliver_draft(self, before: EpochState, draft: SignedRecord) -> None:
        """Deliver a draft to a member that knows the preceding epoch, or retry later if no such member is running."""
        members = sorted(before.members.keys() & set(self._list_members_at_epoch(before)))
        if members:
            self.call_node(self._random.choice(members), partial(submit_draft, draft))
        elif self.find_newest_epoch().id == before.id:
            self.schedule_after(NEW_MEMBER_POLL_S, partial(self.deliver_draft, before, draft))

    def build_random_draft(self, before: EpochState) -> SignedRecord:
        """Build a signed draft that may remove a member, admit an organization, do both, or replace a ballot key."""
        change = self._random.choice(CHANGES)
        outside = sorted(self.memory_coalition.members.keys() - before.members.keys())
        names = set(before.members)
        if "admit" in change and outside:
            names.add(self._random.choice(outside))
        if "dismiss" in change:
            names.remove(self._random.choice(sorted(before.members)))
        if len(names) < MEMBERS_MIN or len(names - set(self.honest_members)) > compute_fault_tolerance(
            len(names)
        ):
            names = set(before.members)
        listed = zip(before.members, before.body.ballot_keys, strict=True)
        keys = {name: self._signers[name][0].public_key for name in sorted(names)}
        keys |= {name: ballot_key for name, ballot_key in listed if name in names}
        if "renew" in change:
            name = self._random.choice(
                sorted(before.members.keys() & self._joined & set(self.honest_members))
            )
            self.rotate_node_key(name)
            self.crash_node(name, "kill")
            if name in names:
                keys[name] = self._signers[name][0].public_key
        changed = [
            name
            for name, ballot_key in keys.items()
            if before.get_ballot_key_id(name) != compute_key_id(ballot_key)
        ]
        signers = self._random.sample(sorted(before.members), before.quorum)
        started = max(int(self.time[0]) + self._random.randint(-2, 2), before.body.started)
        draft = build_next_epoch(
            self.memory_coalition,
            started,
            after=before.verified.record,
            signers=tuple(dict.fromkeys([*signers, *changed])),
            certificate="ballot",
            coalition_name=f"draft {len(self.drafts[before.id])} after {before.number}",
            members=tuple(Member(name, (derive_test_key(name).public_key,), (name,)) for name in keys),
            ballot_keys=tuple(keys.values()),
        )
        self.rosters[draft.id] = build_ballot_roster(decode_body(draft), self.rosters[before.id])
        return draft

    # Invariants

    def check_epochs(self) -> None:
        """Assert that members agree on the epoch for each number, and that quorums never committed competing epochs."""
        numbers: dict[int, bytes] = {}
        for name in self.honest_members:
            core = self.cores[name]
            for state in core.record_set.chain if core is not None else ():
                assert numbers.setdefault(state.number, state.id) == state.id, f"{name} has another epoch"
            for record in self.stores[name].find_by_kind("commit"):
                self.count_commit(record)
        chosen: dict[bytes, bytes] = {}
        for (previous, _, epoch), members in self.committed.items():
            if len(members) >= self.compute_quorum(previous):
                assert chosen.setdefault(previous, epoch) == epoch, "quorums have committed two epochs"
        pairs = list(itertools.pairwise(numbers[number] for number in sorted(numbers)))
        for before, after in pairs:
            assert chosen.get(before) == after, "an epoch that no quorum has committed"
        roster_pairs = [(self.rosters[before], self.rosters[after]) for before, after in pairs]
        self.counts["dismissed"] = sum(bool(old.keys() - new.keys()) for old, new in roster_pairs)
        self.counts["renewed"] = sum(
            any(old.get(name, entry)[0] != entry[0] for name, entry in new.items())
            for old, new in roster_pairs
        )
