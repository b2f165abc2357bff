"""Finds the evidence that a permitted step ran. A permit alone isn't such evidence."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from typing import Final

from comity.node.core.core import CoalitionCore
from comity.node.store.rows import iter_pages
from comity.protocol.bodies.execution import MaterializationRecord, Start, Vote

_PAGE_SIZE: Final = 100


def has_started(core: CoalitionCore, intent: bytes, member: str) -> bool:
    """Check whether this node has a start or materialization record for one of `member`'s intents.

    A partner doesn't send every such record, so its step may have run even if the result is false.
    """
    for permit in core.store.find_by_subject(intent, "permit", member=member):
        for kind in ("start", "actuation"):
            if core.store.find_by_subject(permit.id, kind, member=member, limit=1):
                return True
    return False


def is_permitting_vote(vote: Vote) -> bool:
    return any(judgement.outcome.mode in ("execute", "restrict") for judgement in vote.judgements)


def list_active_times(core: CoalitionCore, intent: bytes, member: str) -> list[int]:
    """Return when one of `member`'s steps started and, if it is a partner's, whenever it was permitted.

    A permit can be renewed long after its intent. Partners send few of their permits, so this node's votes count too.
    """
    permits = core.store.find_by_subject(intent, "permit", member=member)
    times = list[int]()
    for permit in permits:
        times += (start.header.at for start in core.store.find_by_subject(permit.id, "start", member=member))
    if member != core.identity.member:
        times += (permit.header.at for permit in permits)
        own_votes = core.store.find_by_subject(intent, "vote", member=core.identity.member)
        for vote in core.record_set.get_all([each.id for each in own_votes], Vote):
            if is_permitting_vote(vote.body):
                times.append(vote.header.at)
    return times


def iter_staged_outputs(
    core: CoalitionCore, intent: bytes, member: str
) -> Iterator[tuple[int, MaterializationRecord]]:
    """Yield the time and the record of each uncommitted output of `member`'s intent, such as an agent's extract."""
    for permit in core.store.find_by_subject(intent, "permit", member=member):
        records = core.store.find_by_subject(permit.id, "actuation", member=member)
        for record in core.record_set.get_all([each.id for each in records], MaterializationRecord):
            if record.header.outcome == "staged":
                yield record.header.at, record.body


def find_output_start(
    core: CoalitionCore, intent: bytes, asset: str, member: str = ""
) -> tuple[int, Start] | None:
    """Return the time and the record of the start of work on an output. `member` defaults to this organization."""
    member = member or core.identity.member
    for permit in core.store.find_by_subject(intent, "permit", member=member):
        for page in iter_pages(partial(core.store.list_rows_by_subject, permit.id), _PAGE_SIZE):
            for row in page:
                start = row.read_body(Start) if (row.kind, row.member) == ("start", member) else None
                if start is not None and start.asset == asset:
                    return row.at, start
    return None
