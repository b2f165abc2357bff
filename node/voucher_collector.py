"""The task that collects and renews vouchers for one coalition, in the node's other coalitions that it recognises.

A round for the intents that wait comes at once. A round over all versions that have crossed comes when a record
arrives that may bear on them, and every few minutes. Spec: docs/spec/recognition.md section 5.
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
from comity.attestation.state_machines.tracked_intent import UNDECIDED
from comity.attestation.state_machines.voucher_lookup import iter_valid_vouchers
from comity.attestation.state_machines.voucher_planning import CrossingCheck, PendingVoucher, VoucherPlanner
from comity.node.access_checks.authorization import AccessDeniedError, AccessGrant, authorize_access
from comity.node.core.core import CoalitionCore
from comity.node.core.heads import list_environment_heads
from comity.node.core.peer_requests import handle_peer_request
from comity.node.core.service import PULL_TIMEOUT_S, CoalitionService
from comity.node.core.voucher_state import (
    CARRIED,
    LACKS_KEPT_MAX,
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
from comity.protocol.limits import ASK_BACKOFF_S_MAX, ASK_BACKOFF_S_MIN

log = structlog.get_logger("comity.node")

LOOK_EVERY_S: Final = 1.0
"""Seconds between two looks at whether something has changed. A look costs nothing if nothing has."""
ROUND_EVERY_S: Final = 600.0
"""The longest time between two rounds over all versions. An owner's agreement can end by time alone."""
RENEWED_DAYS: Final = 90
"""Days for which the node renews the vouchers behind a version that is no longer the newest. Results that are made
from it need them to cross further."""
AT_ONCE: Final = 64
"""Versions, and crossings, that are looked at before the worker does something else."""


@dataclass(frozen=True, slots=True)
class _CrossCoalitionVersion:
    """An own version, and its crossings from one coalition."""

    id: bytes
    at: int
    slot: tuple[str, str, str]
    crossings: tuple[VoucherCandidate, ...]


@dataclass
class _VoucherCollector:
    """Collects vouchers in the coalition `lower`, for the coalition `upper` that recognises it."""

    upper: CoalitionService
    lower: CoalitionService
    _crossed: list[_CrossCoalitionVersion] = field(default_factory=list[_CrossCoalitionVersion])
    _crossings: dict[tuple[bytes, str], tuple[VoucherCandidate, ...]] = field(
        default_factory=dict[tuple[bytes, str], tuple[VoucherCandidate, ...]]
    )
    """By intent and asset: the partitions of one step share their crossings."""
    _place: int = 0
    _logged: deque[str] = field(default_factory=lambda: deque[str](maxlen=LACKS_KEPT_MAX))
    _vouchers: int = -1
    """The number of vouchers that had arrived when `_doubted` was found."""
    _doubted: frozenset[bytes] = frozenset()
    _connected: frozenset[str] = frozenset()
    _seen: object = None
    _due: float = 0.0
    _pause: float = 0.0
    """Seconds until the next try if a voucher could not be collected; otherwise 0."""

    @property
    def _carrier(self) -> VoucherPlanner:
        return VoucherPlanner(
            self.lower.core.holdings, self.upper.core.holdings, self.upper.core.identity.author
        )

    async def run_due_rounds(self, *, is_called: bool) -> None:
        """Make the rounds that are due."""
        if is_called:
            await self._run_collection_round([])
        upper, lower = self.upper.core, self.lower.core
        if self._vouchers != (count := upper.carried.arrived["voucher"]):
            self._vouchers, self._doubted = count, await self.upper.call(self._find_pre_restore_vouchers)
        if self._connected != (connected := self.lower.get_connected_members()):
            self._connected = connected
            if self._pause:
                # A member that is back may say that it is starting. It is asked again soon.
                self._pause = self._due = 0.0
        seen = (
            (upper.holdings.epoch.id, upper.carried.arrived["transition"], self._doubted),
            (lower.holdings.epoch.id, lower.carried.arrived.total()),
        )
        if seen != self._seen or trio.current_time() >= self._due:
            self._seen, self._due = seen, trio.current_time() + ROUND_EVERY_S
            while await self.upper.call(self._load_next_version_batch):
                pass
            crossings: list[VoucherCandidate] = []
            for at in range(0, len(self._crossed), AT_ONCE):
                crossings += await self.upper.call(
                    self._list_crossings_to_renew, self._crossed[at : at + AT_ONCE]
                )
            await self._run_collection_round(crossings, self._doubted)

    def _find_pre_restore_vouchers(self) -> frozenset[bytes]:
        """The own vouchers from before a restore. The node cannot watch over crossings that the backup lacks."""
        core, restores = self.upper.core, self.upper.core.restored.read()
        own = iter_valid_vouchers(core.holdings, core.identity.member, core.clock.now()) if restores else ()
        vouchers = (held.record for held in own if held.recognition.coalition == self.lower.core.coalition)
        return frozenset(
            voucher.id for voucher in vouchers if not restores[-1].is_before_record(voucher.record)
        )

    def _load_next_version_batch(self) -> bool:
        """Read some more of the own versions that have crossings. Returns whether there were any."""
        core = self.upper.core
        filed = core.store.list_rows_by_subject(CARRIED, self._place, AT_ONCE)
        for version in core.holdings.get_all((entry.id for entry in filed), MaterializationRecord):
            body, output = version.body, (version.body.intent, version.body.asset)
            if (
                output not in self._crossings
                and (intent := core.holdings.get(body.intent, Intent)) is not None
            ):
                groups = (group for group in intent.body.classes if group.asset == body.asset)
                self._crossings[output] = tuple(iter_inputs_to_vouch(core, self.lower.core, intent, groups))
            if crossings := self._crossings.get(output):
                slot = body.asset, body.partition, version.header.realm
                self._crossed.append(_CrossCoalitionVersion(version.id, version.header.at, slot, crossings))
        self._place = filed[-1].place if filed else self._place
        return bool(filed)

    def _list_crossings_to_renew(self, versions: Sequence[_CrossCoalitionVersion]) -> list[VoucherCandidate]:
        """The crossings of those versions that are the newest of their slot, or younger than `RENEWED_DAYS`."""
        core = self.upper.core
        since = core.clock.now() - RENEWED_DAYS * DAY_S
        wanted = (
            m
            for m in versions
            if since < m.at or any(h.actuation == m.id for h in list_environment_heads(core, *m.slot))
        )
        return [crossing for version in wanted for crossing in version.crossings]

    def _list_pending_crossings(self) -> list[VoucherCandidate]:
        """The crossings of the intents that wait, or may still begin."""
        core, now = self.upper.core, self.upper.core.clock.now()
        crossings: list[VoucherCandidate] = []
        for tracked in core.requester.list_tracked_intents():
            permit, intent = tracked.permit, tracked.intent
            if tracked.standing in UNDECIDED or (permit is not None and now < permit.body.expires):
                crossings += iter_inputs_to_vouch(core, self.lower.core, intent, intent.body.classes)
        return crossings

    async def _run_collection_round(
        self, crossed: Sequence[VoucherCandidate], doubted: frozenset[bytes] = frozenset()
    ) -> None:
        """Take back the vouchers that no longer hold, and collect those that are due."""
        upper, core = self.upper, self.upper.core
        under_way = await upper.call(self._list_pending_crossings)
        crossings = list({id(crossing): crossing for crossing in (*under_way, *crossed)}.values())
        checks: dict[bytes, CrossingCheck] = {}
        for at in range(0, len(crossings), AT_ONCE):
            checks |= await upper.call(
                self._carrier.check_crossings, crossings[at : at + AT_ONCE], core.clock.now()
            )
        collections = await upper.call(self._plan_round, checks, doubted)
        held = await self._find_denied_entries(
            [crossing for due in collections for crossing in due.request.crossings]
        )
        if held:
            # The other crossings of a statement do not wait for them.
            cleared = {entry: checks[entry] for entry in checks.keys() - held}
            collections = await upper.call(self._carrier.plan_vouchers, cleared, core.clock.now())
        is_whole = not held
        for collection in collections:
            await self._collect_signatures(collection)
            is_whole &= await upper.call(self._publish_if_complete, collection)
        if not is_whole:
            self._pause = min(max(2 * self._pause, ASK_BACKOFF_S_MIN), ASK_BACKOFF_S_MAX)
            self._due = min(self._due, trio.current_time() + self._pause)
        elif crossed:
            self._pause = 0.0

    def _plan_round(
        self, checks: dict[bytes, CrossingCheck], doubted: frozenset[bytes]
    ) -> list[PendingVoucher]:
        """Note objections, publish newer epochs and withdrawals, and return the vouchers that are due."""
        core, carrier, now = self.upper.core, self._carrier, self.upper.core.clock.now()
        for entry, check in checks.items():
            if check.objection is not None:
                self._record_missing_voucher_cause([entry], check.objection)
        if taken_back := carrier.build_voucher_revocations(checks, now, doubted):
            log.warning("vouchers_withdrawn", coalition=self.lower.core.name, vouchers=len(taken_back))
        if records := [*carrier.list_unpublished_epochs(now), *taken_back]:
            core.publish(records)
        return carrier.plan_vouchers(checks, now)

    async def _find_denied_entries(self, crossings: Sequence[VoucherCandidate]) -> set[bytes]:
        """The entries of the crossings that this node holds back. Nobody is asked to sign for them in vain."""

        def find_denied_in_batch(some: Sequence[VoucherCandidate]) -> list[bytes]:
            held = (crossing for crossing in some if self._check_voucher_access([crossing]) is None)
            return [crossing.compute_entry_digest(self.upper.core.coalition) for crossing in held]

        entries: set[bytes] = set()
        for at in range(0, len(crossings), AT_ONCE):
            entries.update(await self.upper.call(find_denied_in_batch, crossings[at : at + AT_ONCE]))
        return entries

    def _check_voucher_access(
        self, crossings: Sequence[VoucherCandidate]
    ) -> AccessGrant[Literal["voucher"]] | None:
        """The clearance of some crossings. Without one, the reason is noted."""
        try:
            return authorize_access(build_voucher_access_request(self.lower.core, crossings))
        except AccessDeniedError as refusal:
            entries = [crossing.compute_entry_digest(self.upper.core.coalition) for crossing in crossings]
            self._record_missing_voucher_cause(
                entries, Cause("voucher_held", parameters={"cause": refusal.code})
            )
            return None

    async def _collect_signatures(self, collection: PendingVoucher) -> None:
        """Ask all members, until a quorum has signed or all have answered."""
        lower, own = self.lower, self.lower.core.identity.member

        async def request_signature(member: str) -> None:
            request: VoucherRequestFrame | None = collection.request
            while request is not None:
                payload = encode_frame(request)
                if member == own:
                    answer = await lower.call(handle_peer_request, lower.core, payload, admitted=True)
                else:
                    answer = await lower.request_from_member(member, payload)
                request = (
                    await lower.call(_process_voucher_response, collection, member, answer)
                    if answer
                    else None
                )
            if collection.is_complete:
                nursery.cancel_scope.cancel()

        members = collection.epoch.members.keys() & {own, *lower.get_connected_members()}
        if len(members) < collection.epoch.quorum:
            # Each word is a record. Nobody has to sign in vain, again and again.
            collection.declined = dict.fromkeys(members, "")
            return
        with trio.move_on_after(3 * PULL_TIMEOUT_S):
            async with trio.open_nursery() as nursery:
                for member in sorted(members):
                    nursery.start_soon(lower.run_and_log_errors, member, partial(request_signature, member))

    def _publish_if_complete(self, collection: PendingVoucher) -> bool:
        """Publish the voucher of a collection if it is complete, and still cleared. Returns whether it was."""
        if not collection.is_complete:
            self._record_missing_voucher_cause(
                collection.request.statement.entries, collection.describe_missing_signatures()
            )
            return False
        cleared = self._check_voucher_access(collection.request.crossings)
        if cleared is not None:
            self._sign_and_publish_voucher(cleared, collection)
        return cleared is not None

    def _sign_and_publish_voucher(
        self, cleared: AccessGrant[Literal["voucher"]], collection: PendingVoucher
    ) -> None:
        self._record_missing_voucher_cause(collection.request.statement.entries, None)
        self.upper.core.publish(self._carrier.assemble_voucher(collection, cleared.request.core.clock.now()))

    def _record_missing_voucher_cause(self, entries: Sequence[bytes], cause: Cause | None) -> None:
        """Keep the reason why some crossings have no voucher, and log it if it is new."""
        for entry in entries:
            self.upper.core.carried.set_missing_reason(entry, cause)
        if cause is not None and (reason := convert_cause_to_reason(cause).describe()) not in self._logged:
            self._logged.append(reason)
            log.warning("voucher_not_collected", coalition=self.lower.core.name, reason=reason)


def _process_voucher_response(
    collection: PendingVoucher, member: str, answer: object
) -> VoucherRequestFrame | None:
    try:
        frame = decode_response(answer if isinstance(answer, bytes) else b"")
    except DecodeError:
        frame = ProblemFrame("frame_wrong")
    return collection.handle_response(member, frame)


async def run_voucher_collectors(service: CoalitionService) -> None:
    """Carry vouchers into the coalition of a service, until cancelled."""
    core, collectors = service.core, dict[CoalitionCore, _VoucherCollector]()
    called, changed, looked_at = service.get_vouchers_needed_event(), None, 0.0
    while True:
        is_called, called = called.is_set(), service.get_vouchers_needed_event()
        is_due = trio.current_time() >= looked_at + ASK_BACKOFF_S_MIN
        if is_called or changed is None or changed.is_set() or is_due:
            changed, looked_at = service.get_governance_change_event(), trio.current_time()
            lower = await service.call(list_recognized_source_cores, core) if service.beside else []
            collectors = {
                below: collectors.get(below)
                or _VoucherCollector(service, service.get_service_for_core(below))
                for below in lower
            }
        waiting = await service.call(_list_intents_awaiting_vouchers, core) if is_called else []
        if not core.is_disk_reverted:
            for collector in collectors.values():
                await service.run_and_log_errors(
                    "this node", partial(collector.run_due_rounds, is_called=is_called)
                )
        for intent in waiting:
            await service.call(_send_first_vote_request, core, intent)
        with trio.move_on_after(LOOK_EVERY_S):
            await called.wait()


def _list_intents_awaiting_vouchers(core: CoalitionCore) -> list[bytes]:
    """The intents whose first ask waits for vouchers."""
    return [
        filed.intent.id for filed in core.requester.list_active_intents() if filed.collects and not filed.asks
    ]


def _send_first_vote_request(core: CoalitionCore, intent: bytes) -> None:
    if (tracked := core.requester.peek(intent)) is not None and not tracked.asks:
        core.dispatch_requester_event(RevoteRequested(intent))
