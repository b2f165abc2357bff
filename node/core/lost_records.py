"""Recovers this node's lost records from other nodes, and helps other nodes recover theirs.

A store may lack its newest records if it was restored from a copy, or if the machine went down before the store was
closed. In both cases, the store gets a new *incarnation ID*, which triggers the recovery.

Governance records, such as credentials and policies, come back through the regular sync with other nodes. The node
requests all other records once from every member. Recovered records serve only as history, so the node never resumes an
intent, permit, or vote from them.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial
from typing import Any, Final

from comity.node.core.core import CoalitionCore
from comity.node.store.state_rows import RecordLossRow, RecoveryProgressRow
from comity.protocol.exchange.frames import HistoryCursor
from comity.protocol.limits import DEPENDENCY_RECORDS_MAX, MEMBERS_MAX
from comity.protocol.serialization.body_decoding import decode_body
from comity.protocol.serialization.envelope import SignedRecord, decode_record
from comity.protocol.serialization.identifiers import get_member_id
from comity.protocol.serialization.kinds import KINDS

LOST_RECORDS_MAX: Final = 64
"""The maximum number of the requesting member's records in one response.

To find the newest records across all kinds, a node reads this many records of each kind.
"""
WINDOW_S: Final = 24 * 3_600
"""The number of seconds before the requested time that one response covers.

The store has no index by member, so a node may have to scan every record of that day.
"""
VOTES_MAX: Final = 2 * DEPENDENCY_RECORDS_MAX - LOST_RECORDS_MAX
"""The maximum number of votes in one response. A frame has room for twice `DEPENDENCY_RECORDS_MAX` records."""
MARGIN_S: Final = 60
"""A margin for clock skew. A vote carries the time of its vote request, which may be ahead of the voter's clock."""
_DECISIONS: Final = ("permit", "refusal")
_KINDS: Final = tuple(kind.name for kind in KINDS.values() if kind.log == "execution")


def determine_loss_start_time(core: CoalitionCore) -> int:
    """Determine and save the time after which this node's own records may be missing from its store.

    Records can be lost through a restore from backup or a power failure. Call this function before the node writes any
    new records.
    """
    store = core.store
    coalition = core.coalition
    loss = store.find(RecordLossRow, coalition)
    if loss is None or loss.incarnation != store.incarnation:
        # An earlier release didn't record the incarnation, and may have written records since the store was copied.
        before = (store.copied_at, b"") if loss is None and store.copied_at else None
        query_own_records = partial(
            store.find_by_kind, coalition=coalition, member=core.identity.member, before=before, limit=1
        )
        newest = (*query_own_records("ask"), *query_own_records("vote"))
        # A store without any of its own records either belongs to a new node, or replaces a lost store and is treated
        # as a copy.
        founded = next(iter(core.record_set.epochs.values())).body.started
        default_start = founded if store.copied_at else core.clock.now()
        at = max((record.header.at for record in newest), default=default_start)
        loss = RecordLossRow(coalition, store.incarnation, max(0, at - MARGIN_S))
        store.save(loss)
    return loss.since


def build_lost_records_request(core: CoalitionCore, peer: str) -> HistoryCursor | None:
    """Build the next request to a peer for records that this node may have lost.

    Returns `None` if the peer has already sent everything that it has.
    """
    # After a disk is reverted, the recovered records belong in the log of the node's next key.
    if core.is_disk_reverted:
        return None
    incarnation = core.store.incarnation
    since = determine_loss_start_time(core)
    progress = core.store.find(RecoveryProgressRow, core.coalition, peer)
    if progress is None or progress.incarnation != incarnation:
        return HistoryCursor(since=since, at=core.clock.now() + MARGIN_S)
    if not progress.at:
        return None
    return HistoryCursor(since=since, at=progress.at, before=progress.record or None)


def list_loss_periods(core: CoalitionCore) -> list[tuple[int, int]]:
    """Return the start and end of each period whose records a restored or replaced store may lack."""
    periods = [(restore.backup, restore.at) for restore in core.restore_state.read_restores()]
    if core.store.copied_at:
        periods.append((determine_loss_start_time(core), core.store.copied_at))
    return [(start - MARGIN_S, end + MARGIN_S) for start, end in periods]


def list_members_to_catch_up_with(core: CoalitionCore) -> list[str]:
    """Return the members whose governance records a restored or replaced store may still lack."""
    if not list_loss_periods(core):
        return []
    # A node recovers its own records from a peer only after it has pulled the peer's governance records.
    recovered = {
        get_member_id(row.peer)
        for row in core.store.find_all(RecoveryProgressRow, core.coalition)
        if row.incarnation == core.store.incarnation and not row.at
    }
    others = core.record_set.epoch.members.keys() - recovered - {core.identity.member}
    return sorted(member for member in others if not core.voter.is_synced_with({member}))


def find_lost_intents(core: CoalitionCore, records: Iterable[bytes]) -> tuple[bytes, ...]:
    """Return the IDs of the intents that must be recovered along with the lost records that a peer sent back.

    The recovered records can include this organization's votes. An audit report can list a vote only if the store also
    has the intent that was voted on, so the IDs of any missing intents are returned.
    """
    headers = (record.header for record in map(decode_record, records))
    votes = (header for header in headers if (header.kind, header.member) == ("vote", core.identity.member))
    intent_ids = {intent for vote in votes for intent in vote.subject[:1]}
    return tuple(sorted(intent_ids - core.store.find_existing_ids(intent_ids)))[:LOST_RECORDS_MAX]


def save_recovery_progress(
    core: CoalitionCore, peer: str, lost: HistoryCursor, records: Iterable[bytes]
) -> None:
    """Save how far a peer has progressed in sending back the records that this node may have lost."""
    headers = [(record.header, record.id) for record in map(decode_record, records)]
    own = [(header.at, i) for header, i in headers if header.member == core.identity.member]
    # If the response has none of this member's records, move on to an earlier time. This keeps a peer from sending the
    # same records forever.
    earlier = (lost.at - WINDOW_S if lost.at - WINDOW_S > lost.since else 0, b"")
    at, last = min(
        (position for position in own if position < (lost.at, lost.before or b"")), default=earlier
    )
    core.store.save(RecoveryProgressRow(core.coalition, peer, core.store.incarnation, at, last))


def collect_lost_records(core: CoalitionCore, peer: str, lost: HistoryCursor) -> list[SignedRecord]:
    """Return a page of the records that a peer's organization wrote and that the peer may have lost.

    For each permit or refusal in the page, the other members' votes are included too.
    """
    member = get_member_id(peer)
    records: list[SignedRecord] = []
    for kind in _KINDS:
        records += core.store.find_by_kind(
            kind,
            coalition=core.coalition,
            member=member,
            since=max(lost.since, lost.at - WINDOW_S),
            before=(lost.at, lost.before or b""),
            limit=LOST_RECORDS_MAX,
        )
    records.sort(key=lambda record: (record.header.at, record.id), reverse=True)
    chosen: list[SignedRecord] = []
    votes: dict[bytes, None] = {}
    for record in records[:LOST_RECORDS_MAX]:
        if len(votes) > VOTES_MAX - MEMBERS_MAX:
            break
        chosen.append(record)
        body: Any = decode_body(record) if record.header.kind in _DECISIONS and record.body_bytes else None
        votes.update(dict.fromkeys(body.votes if body is not None else ()))
    # Votes from the peer's own organization are sent among its own records instead.
    return [*chosen, *(vote for vote in core.store.get(votes) if vote.header.member != member)]
