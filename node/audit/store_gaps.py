"""Finds records that a store lacks, by own numbers and partners' votes, and lists what a report does not cover."""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import Final

import msgspec

from comity.node.client.audit_forms import MissingIntent, VotesChecked
from comity.node.store.history import History, Stored
from comity.protocol.limits import ASK_PAST_S
from comity.protocol.writing.spelling import assets_as_written
from comity.protocol.writing.toml_values import date_of

NAMED_MAX: Final = 1_000
"""Findings that are named. Further ones are counted."""
PAGES_MAX: Final = 100_000
"""Answers of one member: a hundred million votes."""
_RESTORED: Final = "The store was restored or copied"
AskVotes = Callable[[str, int, int, str], VotesChecked]
"""Has the node check a page of a member's votes: member, the period, and the place after the page before."""


class Coverage(msgspec.Struct, kw_only=True):
    """The node's word on the completeness of its store.

    Attributes:
        missing: a sentence for each finding; `missing_count` also counts those that are not named.
        votes: by member, the number of its votes that were checked.
        unasked: by member, why its votes were not checked, or not all of them.
        uncovered: a sentence for everything that no record of this report tells of.
    """

    missing: list[str] = []
    missing_count: int = 0
    votes: dict[str, int] = {}
    unasked: dict[str, str] = {}
    uncovered: list[str] = []

    @property
    def is_complete(self) -> bool:
        return not self.missing_count and not self.unasked

    def add(self, finding: str) -> None:
        self.missing_count += 1
        if len(self.missing) < NAMED_MAX:
            self.missing.append(finding)

    def restores(self) -> list[str]:
        """The sentences about a restore. A store cannot see which of its newest records it has lost by one."""
        return [sentence for sentence in self.uncovered if sentence.startswith(_RESTORED)]

    def in_words(self, *, is_short: bool) -> str:
        """The result in one sentence."""
        if self.missing_count:
            return f"Records are missing in this node's store. Findings: {self.missing_count}."
        own = f"The node lacks none of its own records{' of the period' if is_short else ''}"
        if self.unasked:
            return f"{own}, and could not ask {', '.join(self.unasked)}."
        others = " It holds every intent on which another member says that it voted." if self.votes else ""
        return f"{own}.{others}"


def check_own(coverage: Coverage, store: History, since: int, pruned: int, numbers: range) -> None:
    """Add the gaps among some numbers of the node's own records, unless they lie before the time `pruned`."""
    for count, before, after in store.gaps(numbers):
        begin, end = (record.header.at if record is not None else 0 for record in (before, after))
        # A vote states the time of its ask, so times and numbers are not quite in the same order.
        if (after is None or end >= since - ASK_PAST_S) and not (pruned and begin < pruned + ASK_PAST_S):
            coverage.add(
                f"The store lacks {count} of the records that this node signed"
                f" after {_described(store, before)} and before {_described(store, after)}."
            )


def _described(store: History, record: Stored | None) -> str:
    if record is None:
        return "its beginning"
    intent = store.find(getattr(record.body, "intent", record.id))
    about = ""
    if intent is not None and intent.header.kind == "intent":
        about = f" (intent {intent.id.hex()[:16]}, {assets_as_written(intent.body.classes[0].asset)})"
    return f"its {record.header.kind.replace('_', ' ')} of {date_of(record.header.at)}{about}"


def check_votes(coverage: Coverage, members: Collection[str], ask: AskVotes, since: int, before: int) -> None:
    """Add the intents on which other members voted in a period, and that the store lacks."""
    missing: dict[str, tuple[MissingIntent, list[str]]] = {}
    for member in members:
        place, counted = "", 0
        for _ in range(PAGES_MAX):
            page = ask(member, since, before, place)
            place, counted = page["next"], counted + page["votes"]
            for intent in page["missing"]:
                missing.setdefault(intent["intent"], (intent, []))[1].append(member)
            if page["problem"]:
                coverage.unasked[member] = page["problem"]
            if not place:
                break
        if counted or member not in coverage.unasked:
            coverage.votes[member] = counted
    for intent, voters in sorted(missing.values(), key=lambda pair: pair[0]["at"]):
        coverage.add(
            f"The store lacks intent {intent['intent']} of {intent['member']}, from {date_of(intent['at'])}: to make"
            f" {', '.join(map(assets_as_written, intent['assets']))} for the purpose {intent['purpose']}."
            f" Voted on by {', '.join(dict.fromkeys(voters))}."
            + (" This node may have been offline then." if intent["member"] in members else "")
        )


def uncovered(store: History, since: int, *, has_others: bool, has_partners: bool) -> list[str]:
    """Sentences about everything that leaves no record in a store, or no longer has one.

    Args:
        has_others, has_partners: whether the home has other coalitions, and whether this one ever had other members.
    """
    limits = [
        "Steps that never asked are not covered: work outside of Comity, and assets that are observed or ungoverned."
    ]
    if has_others:
        limits.append(
            "This organization has other coalitions. Their decisions are not covered: each has its own report."
        )
    if has_partners:
        limits.append(
            "Decisions that partners make under their own rules, or in other coalitions, are not covered."
        )
        limits.append(
            "Partners send all of their refusals, and few of their permits. Their other requests have the outcome"
            " `voted`."
        )
    if (pruned := store.pruned_before()) > since:
        limits.append(
            f"The time before {date_of(pruned)} is not covered: `comity node prune` removed records of it."
        )
    if (restored := store.restored_at()) >= max(since, 1):
        limits.append(
            f"{_RESTORED} at {date_of(restored)}. Records from after its backup are"
            + (" covered only if another member holds them." if has_partners else " not covered.")
            + " So a revocation, a decline or a finding of that time may be missing, and what it stopped may have been"
            " permitted again."
        )
    return limits
