"""Partners' intents that may wait for an approval or a review by this organization's people.

The organization's own votes name these intents. This module remembers only the candidates. The records tell each time
which of them still wait. So a waiting intent is not hidden by its age or by many intents of other members.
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
"""Intents that are kept for each member, the newest ones. So a member with many intents hides no others."""
VOTES_READ_MAX: Final = 20_000
"""Votes that are read from the store: the newest ones of this organization from one week. It takes half a second."""
_APPROVAL_MARKERS: Final = (b"approval", b"code_review")
"""Bytes that are in every vote that needs an approval or a review, and in few other votes."""


def iter_recent_records(core: BaseCore, kind: str, member: str) -> Iterator[SignedRecord]:
    """A member's records of a kind, the newest first: at least all of the last week, for which an intent is open."""
    before: tuple[int, bytes] | None = None
    while True:
        page = core.store.find_by_kind(kind, coalition=core.coalition, member=member, before=before)
        yield from page
        if len(page) < QUERY_ROWS_MAX or page[-1].header.at < core.clock.now() - VOTE_REQUEST_AGE_S_MAX:
            return
        before = page[-1].header.at, page[-1].id


class PendingApprovals:
    """The partners' intents that may wait for an approval. It begins with the organization's recent votes."""

    def __init__(self, core: BaseCore) -> None:
        self._member = core.identity.member
        self._record_set = core.record_set
        self._intents_by_member: defaultdict[str, dict[bytes, None]] = defaultdict(dict)
        votes = list(islice(iter_recent_records(core, "vote", self._member), VOTES_READ_MAX))
        for vote in reversed(votes):
            self.track_vote(vote)

    def track_vote(self, vote: SignedRecord) -> None:
        """Note the intents in a vote that needs an approval. Votes by other members are ignored."""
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
        """Remove an intent that no longer waits for an approval."""
        self._intents_by_member[intent.member].pop(intent.id, None)

    def list_own_intents(self) -> list[VerifiedRecord[Intent]]:
        """This organization's own intents. A permit may have left some of their outputs out."""
        return self._record_set.get_all(self._intents_by_member[self._member], Intent)

    def __iter__(self) -> Iterator[AnyRecord]:
        ids = [
            intent
            for member, intent_ids in self._intents_by_member.items()
            if member != self._member
            for intent in intent_ids
        ]
        return iter([record for intent in ids if (record := self._record_set.get(intent)) is not None])
