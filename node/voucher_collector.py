"""The background task that collects and renews vouchers for inputs that come from other coalitions.

The signatures for a voucher are collected from the members of the input's source coalition. This node must be a member
of the source coalition, and the receiving coalition's policy must accept the source coalition's vouchers.

If an intent is waiting for a voucher, the voucher is collected immediately. For existing versions, the vouchers of
their inputs are checked every few minutes, and whenever a relevant record arrives.

Spec: docs/spec/recognition.md section 5.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Final, Literal

import structlog
import trio

from comity.attestation.state_machines.requester import RevoteRequested
from comity.attestation.state_machines.tracked_intent import UNDECIDED_STATUSES
from comity.attestation.state_machines.voucher_lookup import iter_valid_vouchers
from comity.attestation.state_machines.voucher_planning import CrossingCheck, PendingVoucher, VoucherPlanner
from comity.node.access_checks.authorization import AccessDeniedError, AccessGrant, authorize_access
from comity.node.core.core import CoalitionCore
from comity.node.core.heads import list_environment_heads
from comity.node.core.peer_requests import handle_peer_request
from comity.node.core.service import PULL_TIMEOUT_S, CoalitionService
from comity.node.core.voucher_state import (
    MISSING_REASONS_MAX,
    VOUCHED_VERSIONS_KEY,
    iter_inputs_to_vouch,
    list_recognized_source_cores,
)
from comity.node.intents.execution.vouchers import build_voucher_access_request
from comity.node.messages.coded_reasons import convert_cause_to_reason
from comity.node.store.rows import DAY_S
from comity.protocol.bodies.execution import Intent, MaterializationRecord
from comity.protocol.bodies.outcome import Cause
from comity.protocol.decision_inputs.vouchers import VoucherCandidate
from comity.protocol.errors import DecodeError
from comity.protocol.exchange.frames import ProblemFrame, VoucherRequestFrame, decode_response, encode_frame
from comity.protocol.limits import VOTE_REQUEST_BACKOFF_S_MAX, VOTE_REQUEST_BACKOFF_S_MIN

log = structlog.get_logger("comity.node")

POLL_INTERVAL_S: Final = 1.0
"""The number of seconds between checks for changes. A check costs nothing if nothing has changed."""
FULL_ROUND_INTERVAL_S: Final = 600.0
"""The maximum time between two rounds over all versions. Periodic rounds are needed because an owner's consent can
expire without any new record.
"""
RENEWAL_DAYS: Final = 90
"""The number of days for which the node keeps renewing the vouchers of a version that is no longer the latest. Results
derived from that version need the vouchers to pass into further coalitions.
"""
BATCH_SIZE: Final = 64
"""The number of versions or cross-coalition inputs to process before letting the worker thread do other work."""


@dataclass(frozen=True, slots=True)
class _CrossCoalitionVersion:
    """A version that this organization wrote, together with its inputs from one other coalition."""

    id: bytes
    at: int
    slot: tuple[str, str, str]
    crossings: tuple[VoucherCandidate, ...]


@dataclass
class _VoucherCollector:
    """A collector of vouchers for data that moves from one coalition (`lower`) to another (`upper`)."""

    upper: CoalitionService
    lower: CoalitionService
    _versions: list[_CrossCoalitionVersion] = field(default_factory=list[_CrossCoalitionVersion])
    _crossings: dict[tuple[bytes, str], tuple[VoucherCandidate, ...]] = field(
        default_factory=dict[tuple[bytes, str], tuple[VoucherCandidate, ...]]
    )
    """The cross-coalition inputs, keyed by intent and asset, because all partitions of one step share them."""
    _read_position: int = 0
    _logged_reasons: deque[str] = field(default_factory=lambda: deque[str](maxlen=MISSING_REASONS_MAX))
    _voucher_count: int = -1
    """The number of vouchers that had been received when `_pre_restore_vouchers` was last computed."""
    _pre_restore_vouchers: frozenset[bytes] = frozenset()
    _connected: frozenset[str] = frozenset()
    _last_state: object = None
    _next_round_at: float = 0.0
    _retry_delay_s: float = 0.0
    """The number of seconds until the next attempt if a voucher could not be collected, or 0 otherwise."""

    @property
    def _planner(self) -> VoucherPlanner:
        return VoucherPlanner(
            self.lower.core.record_set, self.upper.core.record_set, self.upper.core.identity.signing_identity
        )

    async def run_due_rounds(self, *, is_requested: bool) -> None:
        """Collect the vouchers that waiting intents need, and renew existing vouchers if a renewal is due.

        `is_requested` means that an intent has just asked for vouchers. Those are then collected first, whether or not
        a renewal is due.
        """
        if is_requested:
            await self._run_collection_round([])
        upper = self.upper.core
        lower = self.lower.core
        if self._voucher_count != (count := upper.voucher_state.arrival_counts["voucher"]):
            self._voucher_count, self._pre_restore_vouchers = (
                count,
                await self.upper.call(self._find_pre_restore_vouchers),
            )
        if self._connected != (connected := self.lower.get_connected_members()):
            self._connected = connected
            if self._retry_delay_s:
                # A member that has just reconnected may report that it is still starting, so retry soon.
                self._retry_delay_s = self._next_round_at = 0.0
        current_state = (
            (
                upper.record_set.epoch.id,
                upper.voucher_state.arrival_counts["transition"],
                self._pre_restore_vouchers,
            ),
            (lower.record_set.epoch.id, lower.voucher_state.arrival_counts.total()),
        )
        if current_state != self._last_state or trio.current_time() >= self._next_round_at:
            self._last_state, self._next_round_at = current_state, trio.current_time() + FULL_ROUND_INTERVAL_S
            while await self.upper.call(self._load_next_version_batch):
                pass
            crossings: list[VoucherCandidate] = []
            for at in range(0, len(self._versions), BATCH_SIZE):
                crossings += await self.upper.call(
                    self._list_crossings_to_renew, self._versions[at : at + BATCH_SIZE]
                )
            await self._run_collection_round(crossings, self._pre_restore_vouchers)

    def _find_pre_restore_vouchers(self) -> frozenset[bytes]:
        """Return the IDs of the vouchers that this organization published before its last restore from a backup.

        The backup may lack the inputs that these vouchers cover, so the node can no longer check that the vouchers are
        still valid.
        """
        core = self.upper.core
        restores = self.upper.core.restore_state.read_restores()
        own_vouchers = (
            iter_valid_vouchers(core.record_set, core.identity.member, core.clock.now()) if restores else ()
        )
        vouchers = (
            stored_voucher.record
            for stored_voucher in own_vouchers
            if stored_voucher.recognition.coalition == self.lower.core.coalition
        )
        return frozenset(
            voucher.id for voucher in vouchers if not restores[-1].is_before_record(voucher.record)
        )

    def _load_next_version_batch(self) -> bool:
        """Load the next batch of this organization's versions that have cross-coalition inputs.

        Return `False` if there was nothing left to load.
        """
        core = self.upper.core
        entries = core.store.list_rows_by_subject(VOUCHED_VERSIONS_KEY, self._read_position, BATCH_SIZE)
        for version in core.record_set.get_all((entry.id for entry in entries), MaterializationRecord):
            body, output = version.body, (version.body.intent, version.body.asset)
            if (
                output not in self._crossings
                and (intent := core.record_set.get(body.intent, Intent)) is not None
            ):
                groups = (group for group in intent.body.classes if group.asset == body.asset)
                self._crossings[output] = tuple(iter_inputs_to_vouch(core, self.lower.core, intent, groups))
            if crossings := self._crossings.get(output):
                slot = body.asset, body.partition, version.header.realm
                self._versions.append(_CrossCoalitionVersion(version.id, version.header.at, slot, crossings))
        self._read_position = entries[-1].row_number if entries else self._read_position
        return bool(entries)

    def _list_crossings_to_renew(self, versions: Sequence[_CrossCoalitionVersion]) -> list[VoucherCandidate]:
        """Return the inputs from other coalitions whose vouchers must be renewed for the given versions.

        A version's vouchers are renewed as long as it is the latest version of its partition, or is less than
        `RENEWAL_DAYS` days old.
        """
        core = self.upper.core
        since = core.clock.now() - RENEWAL_DAYS * DAY_S
        renewable = (
            m
            for m in versions
            if since < m.at or any(h.actuation == m.id for h in list_environment_heads(core, *m.slot))
        )
        return [crossing for version in renewable for crossing in version.crossings]

    def _list_pending_crossings(self) -> list[VoucherCandidate]:
        """Return the cross-coalition inputs of the intents that are undecided or whose permits have not expired."""
        core = self.upper.core
        now = self.upper.core.clock.now()
        crossings: list[VoucherCandidate] = []
        for tracked in core.requester.list_tracked_intents():
            permit = tracked.permit
            intent = tracked.intent
            if tracked.status in UNDECIDED_STATUSES or (permit is not None and now < permit.body.expires):
                crossings += iter_inputs_to_vouch(core, self.lower.core, intent, intent.body.classes)
        return crossings

    async def _run_collection_round(
        self, renewals: Sequence[VoucherCandidate], pre_restore_vouchers: frozenset[bytes] = frozenset()
    ) -> None:
        """Withdraw the vouchers that are no longer valid, and collect the vouchers that are due."""
        upper = self.upper
        core = self.upper.core
        pending = await upper.call(self._list_pending_crossings)
        crossings = list({id(crossing): crossing for crossing in (*pending, *renewals)}.values())
        checks: dict[bytes, CrossingCheck] = {}
        for at in range(0, len(crossings), BATCH_SIZE):
            checks |= await upper.call(
                self._planner.check_crossings, crossings[at : at + BATCH_SIZE], core.clock.now()
            )
        collections = await upper.call(self._plan_round, checks, pre_restore_vouchers)
        denied = await self._find_denied_entries(
            [crossing for pending_voucher in collections for crossing in pending_voucher.request.crossings]
        )
        if denied:
            # Plan again without the denied inputs, so that they don't block the other inputs in the same statement.
            allowed_checks = {entry: checks[entry] for entry in checks.keys() - denied}
            collections = await upper.call(self._planner.plan_vouchers, allowed_checks, core.clock.now())
        is_complete = not denied
        for collection in collections:
            await self._collect_signatures(collection)
            is_complete &= await upper.call(self._publish_if_complete, collection)
        if not is_complete:
            self._retry_delay_s = min(
                max(2 * self._retry_delay_s, VOTE_REQUEST_BACKOFF_S_MIN), VOTE_REQUEST_BACKOFF_S_MAX
            )
            self._next_round_at = min(self._next_round_at, trio.current_time() + self._retry_delay_s)
        elif renewals:
            self._retry_delay_s = 0.0

    def _plan_round(
        self, checks: dict[bytes, CrossingCheck], pre_restore_vouchers: frozenset[bytes]
    ) -> list[PendingVoucher]:
        """Prepare one round of voucher collection, and return the vouchers that need to be collected.

        This method also:

        - records the reason for each input that can't get a voucher,
        - publishes the source coalition's new epochs in the receiving coalition, and
        - revokes the vouchers that are no longer valid.
        """
        core = self.upper.core
        carrier = self._planner
        now = self.upper.core.clock.now()
        for entry, check in checks.items():
            if check.objection is not None:
                self._record_missing_voucher_cause([entry], check.objection)
        if withdrawals := carrier.build_voucher_revocations(checks, now, pre_restore_vouchers):
            log.warning("vouchers_withdrawn", coalition=self.lower.core.name, vouchers=len(withdrawals))
        if records := [*carrier.list_unpublished_epochs(now), *withdrawals]:
            core.publish(records)
        return carrier.plan_vouchers(checks, now)

    async def _find_denied_entries(self, crossings: Sequence[VoucherCandidate]) -> set[bytes]:
        """Find the cross-coalition inputs that this node itself isn't allowed to vouch for.

        Each input is returned as the digest that would identify it in a voucher. The caller skips these inputs, to
        avoid asking members for signatures that could not be used.
        """

        def find_denied_in_batch(batch: Sequence[VoucherCandidate]) -> list[bytes]:
            denied = (crossing for crossing in batch if self._check_voucher_access([crossing]) is None)
            return [crossing.compute_entry_digest(self.upper.core.coalition) for crossing in denied]

        entries: set[bytes] = set()
        for at in range(0, len(crossings), BATCH_SIZE):
            entries.update(await self.upper.call(find_denied_in_batch, crossings[at : at + BATCH_SIZE]))
        return entries

    def _check_voucher_access(
        self, crossings: Sequence[VoucherCandidate]
    ) -> AccessGrant[Literal["voucher"]] | None:
        """Check that this node may vouch for the given cross-coalition inputs.

        Return an `AccessGrant` as proof that the check passed. If the check fails, record the reason and return `None`.
        """
        try:
            return authorize_access(build_voucher_access_request(self.lower.core, crossings))
        except AccessDeniedError as refusal:
            entries = [crossing.compute_entry_digest(self.upper.core.coalition) for crossing in crossings]
            self._record_missing_voucher_cause(
                entries, Cause("voucher_held", parameters={"cause": refusal.code})
            )
            return None

    async def _collect_signatures(self, collection: PendingVoucher) -> None:
        """Request voucher signatures from all connected members, until a quorum has signed or all have responded."""
        lower = self.lower
        own_member = self.lower.core.identity.member

        async def request_signature(member: str) -> None:
            request: VoucherRequestFrame | None = collection.request
            while request is not None:
                payload = encode_frame(request)
                if member == own_member:
                    response = await lower.call(handle_peer_request, lower.core, payload, admitted=True)
                else:
                    response = await lower.request_from_member(member, payload)
                request = (
                    await lower.call(_process_voucher_response, collection, member, response)
                    if response
                    else None
                )
            if collection.is_complete:
                nursery.cancel_scope.cancel()

        members = collection.epoch.members.keys() & {own_member, *lower.get_connected_members()}
        if len(members) < collection.epoch.quorum:
            # Each signature is stored as a record, so don't make members sign repeatedly when no quorum is possible.
            collection.declined = dict.fromkeys(members, "")
            return
        with trio.move_on_after(3 * PULL_TIMEOUT_S):
            async with trio.open_nursery() as nursery:
                for member in sorted(members):
                    nursery.start_soon(lower.run_and_log_errors, member, partial(request_signature, member))

    def _publish_if_complete(self, collection: PendingVoucher) -> bool:
        """Publish a voucher if it has enough signatures and this node is still allowed to vouch for its inputs.

        Return whether the voucher was published.
        """
        if not collection.is_complete:
            self._record_missing_voucher_cause(
                collection.request.statement.entries, collection.describe_missing_signatures()
            )
            return False
        grant = self._check_voucher_access(collection.request.crossings)
        if grant is not None:
            self._sign_and_publish_voucher(grant, collection)
        return grant is not None

    def _sign_and_publish_voucher(
        self, grant: AccessGrant[Literal["voucher"]], collection: PendingVoucher
    ) -> None:
        self._record_missing_voucher_cause(collection.request.statement.entries, None)
        self.upper.core.publish(self._planner.assemble_voucher(collection, grant.request.core.clock.now()))

    def _record_missing_voucher_cause(self, entries: Sequence[bytes], cause: Cause | None) -> None:
        """Store the reason that the given cross-coalition inputs have no voucher, and log the reason if it is new."""
        for entry in entries:
            self.upper.core.voucher_state.set_missing_reason(entry, cause)
        if (
            cause is not None
            and (reason := convert_cause_to_reason(cause).describe()) not in self._logged_reasons
        ):
            self._logged_reasons.append(reason)
            log.warning("voucher_not_collected", coalition=self.lower.core.name, reason=reason)


def _process_voucher_response(
    collection: PendingVoucher, member: str, response: object
) -> VoucherRequestFrame | None:
    try:
        frame = decode_response(response if isinstance(response, bytes) else b"")
    except DecodeError:
        frame = ProblemFrame("frame_wrong")
    return collection.handle_response(member, frame)


async def run_voucher_collectors(service: CoalitionService) -> None:
    """Run until canceled, collecting and renewing vouchers for data that enters one coalition from others.

    `service` is the service that runs the receiving coalition.
    """
    core = service.core
    collectors = dict[CoalitionCore, _VoucherCollector]()
    requested = service.get_vouchers_needed_event()
    changed = None
    checked_at = 0.0
    while True:
        is_requested = requested.is_set()
        requested = service.get_vouchers_needed_event()
        is_due = trio.current_time() >= checked_at + VOTE_REQUEST_BACKOFF_S_MIN
        if is_requested or changed is None or changed.is_set() or is_due:
            changed = service.get_governance_change_event()
            checked_at = trio.current_time()
            lower = await service.call(list_recognized_source_cores, core) if service.other_services else []
            collectors = {
                lower_core: collectors.get(lower_core)
                or _VoucherCollector(service, service.get_service_for_core(lower_core))
                for lower_core in lower
            }
        waiting = await service.call(_list_intents_awaiting_vouchers, core) if is_requested else []
        if not core.is_disk_reverted:
            for collector in collectors.values():
                await service.run_and_log_errors(
                    "this node", partial(collector.run_due_rounds, is_requested=is_requested)
                )
        for intent in waiting:
            await service.call(_send_first_vote_request, core, intent)
        with trio.move_on_after(POLL_INTERVAL_S):
            await requested.wait()


def _list_intents_awaiting_vouchers(core: CoalitionCore) -> list[bytes]:
    """Return the IDs of the intents that are waiting for vouchers before their first vote request is sent."""
    return [
        tracked.intent.id
        for tracked in core.requester.list_active_intents()
        if tracked.awaits_vouchers and not tracked.request_count
    ]


def _send_first_vote_request(core: CoalitionCore, intent: bytes) -> None:
    if (tracked := core.requester.peek(intent)) is not None and not tracked.request_count:
        core.dispatch_requester_event(RevoteRequested(intent))
