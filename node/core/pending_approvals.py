"""Tracks the partners' intents that may be waiting for this organization's approval, review, or transition.

When this organization's vote on an intent demands one of these, the intent is added to a list of candidates.
The list doesn't store whether a candidate is still waiting. That is looked up in the records each time.

Unlike a search of recent records, the list can't miss an intent because it is old, or because other members have
submitted many intents since.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from itertools import islice
from typing import Final

from comity.node.core.coalitions import BaseCore
from comity.node.store.rows import QUERY_ROWS_MAX
from comity.protocol.bodies.execution import Intent
from comity.protocol.limits import VOTE_REQUEST_AGE_S_MAX
from comity.protocol.serialization.envelope import SignedRecord
from comity.protocol.serialization.verified import AnyRecord, VerifiedRecord

INTENTS_PER_MEMBER_MAX: Final = 200
"""The number of recent intents to track per member, so that a member with many intents can't crowd out the others."""
VOTES_READ_MAX: Final = 20_000
"""The maximum number of this organization's votes from the last week to read from the store, newest first.

Reading this many votes takes half a second.
"""
_APPROVAL_MARKERS: Final = (b"approval", b"code_review", b"transition")
"""Every vote that requires an approval, a review, or a transition contains one of these, and few other votes do."""


def iter_recent_records(core: BaseCore, kind: str, member: str) -> Iterator[SignedRecord]:
    """Yield a member's records of one kind, newest first, going back at least one week.

    One week is how long an intent stays open.
    """
    before: tuple[int, bytes] | None = None
    while True:
        page = core.store.find_by_kind(kind, coalition=core.coalition, member=member, before=before)
        yield from page
        if len(page) < QUERY_ROWS_MAX or page[-1].header.at < core.clock.now() - VOTE_REQUEST_AGE_S_MAX:
            return
        before = page[-1].header.at, page[-1].id


class PendingApprovals:
    """The partners' intents that may be waiting for an approval, initialized from this organization's recent votes."""

    def __init__(self, core: BaseCore) -> None:
        self._member = core.identity.member
        self._record_set = core.record_set
        self._intents_by_member: defaultdict[str, dict[bytes, None]] = defaultdict(dict)
        votes = list(islice(iter_recent_records(core, "vote", self._member), VOTES_READ_MAX))
        for vote in reversed(votes):
            self.track_vote(vote)

    def track_vote(self, vote: SignedRecord) -> None:
        """Track the intents in a vote if the vote requires an approval. Other members' votes are ignored."""
        if vote.header.member != self._member or not any(
            need in (vote.body_bytes or b"") for need in _APPROVAL_MARKERS
        ):
            return
        for subject in vote.header.subject:
            intent = self._record_set.get(subject)
            if intent is None:
                continue
            intent_ids = self._intents_by_member[intent.member]
            intent_ids.pop(subject, None)
            intent_ids[subject] = None
            while len(intent_ids) > INTENTS_PER_MEMBER_MAX:
                del intent_ids[next(iter(intent_ids))]

    def remove_intent(self, intent: AnyRecord) -> None:
        """Stop tracking an intent that is no longer waiting for an approval."""
        self._intents_by_member[intent.member].pop(intent.id, None)

    def list_own_intents(self) -> list[VerifiedRecord[Intent]]:
        """List this organization's own intents that may be waiting for an approval.

        This can include a permitted intent, because a permit may cover only some of an intent's outputs.
        """
        return self._record_set.get_all(self._intents_by_member[self._member], Intent)

    def __iter__(self) -> Iterator[AnyRecord]:
        ids: list[bytes] = []
        for member, intent_ids in self._intents_by_member.items():
            if member != self._member:
                ids.extend(intent_ids)
        return iter([record for intent in ids if (record := self._record_set.get(intent)) is not None])
