"""Chooses the own records to ask peers for after a restore or a power cut, and answers such requests of peers.

A store that is a copy, or that was not closed before the machine went down, has a new incarnation and may lack its
newest records. Governance records come back by the usual pull. For all others the node asks every member once. They are
history: the node resumes no intent, permit or vote from them.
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
"""Own records of one answer. To find the newest of all kinds, a node reads as many of each kind."""
WINDOW_S: Final = 24 * 3_600
"""Seconds before the time in a request that one answer covers. The store has no index by member, so a node may have to
look at every record of that day."""
VOTES_MAX: Final = 2 * DEPENDENCY_RECORDS_MAX - LOST_RECORDS_MAX
"""Votes of one answer: a frame has room for `2 * RELIED_MAX` records."""
MARGIN_S: Final = 60
"""A vote states the time of its ask, which may lie some seconds ahead of the clock that wrote it."""
_DECISIONS: Final = ("permit", "refusal")
_KINDS: Final = tuple(kind.name for kind in KINDS.values() if kind.log == "execution")


def determine_loss_start_time(core: CoalitionCore) -> int:
    """The time since which this store may lack records of its node. Call this before the node writes any."""
    store, coalition = core.store, core.coalition
    loss = store.find(RecordLossRow, coalition)
    if loss is None or loss.incarnation != store.incarnation:
        # An earlier release did not note the incarnation, and may have written records since the store was copied.
        before = (store.copied_at, b"") if loss is None and store.copied_at else None
        query_own_records = partial(
            store.find_by_kind, coalition=coalition, member=core.identity.member, before=before, limit=1
        )
        newest = (*query_own_records("ask"), *query_own_records("vote"))
        # A store without own records is that of a new node, or it replaces a lost store and counts as a copy.
        founded = next(iter(core.record_set.epochs.values())).body.started
        default_start = founded if store.copied_at else core.clock.now()
        at = max((record.header.at for record in newest), default=default_start)
        loss = RecordLossRow(coalition, store.incarnation, max(0, at - MARGIN_S))
        store.save(loss)
    return loss.since


def build_lost_records_request(core: CoalitionCore, peer: str) -> HistoryCursor | None:
    """The next records to ask a peer for; None if it has sent all that it holds, or runs a release that sends none."""
    # After a disk was set back, the records belong in the log of the next key.
    if not core.node_versions.get(peer) or core.is_disk_reverted:
        return None
    incarnation, since = core.store.incarnation, determine_loss_start_time(core)
    progress = core.store.find(RecoveryProgressRow, core.coalition, peer)
    if progress is None or progress.incarnation != incarnation:
        return HistoryCursor(since=since, at=core.clock.now() + MARGIN_S)
    if not progress.at:
        return None
    return HistoryCursor(since=since, at=progress.at, before=progress.record or None)


def find_lost_intents(core: CoalitionCore, records: Iterable[bytes]) -> tuple[bytes, ...]:
    """The intents that the store lacks, and that own votes among some records name. Rows of a report need them."""
    headers = (record.header for record in map(decode_record, records))
    votes = (header for header in headers if (header.kind, header.member) == ("vote", core.identity.member))
    intent_ids = {intent for vote in votes for intent in vote.subject[:1]}
    return tuple(sorted(intent_ids - core.store.find_existing_ids(intent_ids)))[:LOST_RECORDS_MAX]


def save_recovery_progress(
    core: CoalitionCore, peer: str, lost: HistoryCursor, records: Iterable[bytes]
) -> None:
    """Note how far a peer has sent the records that were asked for."""
    headers = [(record.header, record.id) for record in map(decode_record, records)]
    own = [(header.at, i) for header, i in headers if header.member == core.identity.member]
    # Without own records, the next answer is about an earlier time. So a peer cannot send the same ones without end.
    earlier = (lost.at - WINDOW_S if lost.at - WINDOW_S > lost.since else 0, b"")
    at, last = min(
        (position for position in own if position < (lost.at, lost.before or b"")), default=earlier
    )
    core.store.save(RecoveryProgressRow(core.coalition, peer, core.store.incarnation, at, last))


def collect_lost_records(core: CoalitionCore, peer: str, lost: HistoryCursor) -> list[SignedRecord]:
    """The records that a peer asks for, and the votes of other members that carry the decisions among them."""
    member = get_member_id(peer)
    records = [
        record
        for kind in _KINDS
        for record in core.store.find_by_kind(
            kind,
            coalition=core.coalition,
            member=member,
            since=max(lost.since, lost.at - WINDOW_S),
            before=(lost.at, lost.before or b""),
            limit=LOST_RECORDS_MAX,
        )
    ]
    records.sort(key=lambda record: (record.header.at, record.id), reverse=True)
    chosen: list[SignedRecord] = []
    votes: dict[bytes, None] = {}
    for record in records[:LOST_RECORDS_MAX]:
        if len(votes) > VOTES_MAX - MEMBERS_MAX:
            break
        chosen.append(record)
        body: Any = decode_body(record) if record.header.kind in _DECISIONS and record.body_bytes else None
        votes.update(dict.fromkeys(body.votes if body is not None else ()))
    # Votes of the peer's own organization come in their own place.
    return [*chosen, *(vote for vote in core.store.get(votes) if vote.header.member != member)]
