"""Finds records that are missing from a node's store, and lists what an audit report does not cover.

Missing records are detected from gaps in the node's own sequence numbers and from partners' votes.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from typing import TYPE_CHECKING, Final

import msgspec

from comity.node.audit.wording import NEWEST_FORMAT, load_wording
from comity.node.client.audit_client import MissingIntent, VoteComparisonResponse
from comity.node.store.history import HistoryReader, StoredRecord
from comity.protocol.limits import INT_MAX, VOTE_REQUEST_PAST_S
from comity.protocol.serialization.name_escaping import unescape_asset_names
from comity.protocol.serialization.toml_values import format_utc_timestamp

if TYPE_CHECKING:
    from comity.node.core.restored_credentials import RestoreEntry

LISTED_FINDINGS_MAX: Final = 1_000
"""The maximum number of findings to list. Additional findings are only counted."""
PAGES_MAX: Final = 100_000
"""The maximum number of pages of votes to request from one member, enough for a hundred million votes."""
_LEGACY_RESTORE_PREFIX: Final = "The store was restored or copied"
"""Formats up to 6 have no `restore_notes`. They mark a restore with an entry of `uncovered` that begins like this."""
VotePageFetcher = Callable[[str, int, int, str], VoteComparisonResponse]
"""A function that has the node check one page of a member's votes. Its arguments are the member, the start and end of
the period, and the cursor returned with the previous page.
"""


class StoreCoverage(msgspec.Struct, kw_only=True):
    """The node's own, unconfirmed assessment of whether its store is complete.

    Attributes:
        missing: a sentence for each problem found, up to `LISTED_FINDINGS_MAX`. `missing_count` is the full count.
        votes: for each other member, how many of its votes were compared with the store to detect missing intents.
        unasked: for each member whose votes were not all compared, the reason why.
        uncovered: a sentence for each kind of activity that is outside the audit report's scope, such as ungoverned
            assets.
        restore_notes: the sentences in `uncovered` which say that the store was restored or copied.
    """

    missing: list[str] = []
    missing_count: int = 0
    votes: dict[str, int] = {}
    unasked: dict[str, str] = {}
    uncovered: list[str] = []
    restore_notes: list[str] = []

    @property
    def is_complete(self) -> bool:
        return not self.missing_count and not self.unasked

    def add_finding(self, finding: str) -> None:
        self.missing_count += 1
        if len(self.missing) < LISTED_FINDINGS_MAX:
            self.missing.append(finding)

    def get_restore_notes(self) -> list[str]:
        """Return the notes which say that the store was restored or copied.

        A restored store cannot detect which of its newest records it has lost.
        """
        legacy = [sentence for sentence in self.uncovered if sentence.startswith(_LEGACY_RESTORE_PREFIX)]
        return self.restore_notes or legacy

    def summarize(self, *, is_short: bool) -> str:
        """Return a short summary of whether any records are missing from the store."""
        if self.missing_count:
            return f"Records are missing from this node's store. Number of findings: {self.missing_count}."
        period = " from the reporting period" if is_short else ""
        own = f"The node checked its store and found that none of its signed records{period} are missing"
        if self.unasked:
            return f"{own}, but it could not check the votes of {', '.join(self.unasked)}."
        others = " It also has every intent that other members report voting on." if self.votes else ""
        return f"{own}.{others}"


def check_own_record_gaps(
    coverage: StoreCoverage,
    store: HistoryReader,
    since: int,
    pruned: int,
    numbers: range,
    restores: Sequence[RestoreEntry],
) -> None:
    """Detect records missing from a node's store, by finding gaps in the sequence numbers that the node signed.

    Only the sequence numbers in the range `numbers` are checked. Each gap is added as a problem to `coverage`, an audit
    report's assessment of completeness. A gap is ignored in either of these cases:

    - It ends before `since`, the start of the reporting period.
    - It begins before `pruned`, the cutoff time for deleting old records.
    """
    for count, before, after in store.iter_log_gaps(numbers):
        begin, end = (record.header.at if record is not None else 0 for record in (before, after))
        # A vote carries the time of its vote request, so timestamps and sequence numbers can be slightly out of order.
        if (after is None or end >= since - VOTE_REQUEST_PAST_S) and not (
            pruned and begin < pruned + VOTE_REQUEST_PAST_S
        ):
            coverage.add_finding(
                f"The store is missing {count} of the records that this node signed"
                f" between {_describe_record(store, before)} and {_describe_record(store, after)}."
                + _describe_overlapping_restore(restores, begin, end if after is not None else INT_MAX)
            )


def _describe_overlapping_restore(restores: Sequence[RestoreEntry], first: int, last: int) -> str:
    """Return a sentence to append to a finding if a restore could have lost a record dated from `first` to `last`."""
    for restore in restores:
        if 0 < restore.backup <= last and first <= restore.at:
            return (
                f" This may be because the node was restored at {format_utc_timestamp(restore.at)} to its state as"
                f" of {format_utc_timestamp(restore.backup)}."
            )
    return ""


def _describe_record(store: HistoryReader, record: StoredRecord | None) -> str:
    if record is None:
        return "the start of its history"
    intent = store.find(getattr(record.body, "intent", record.id))
    about = ""
    if intent is not None and intent.header.kind == "intent":
        about = f" (intent {intent.id.hex()[:16]}, {unescape_asset_names(intent.body.classes[0].asset)})"
    kind = load_wording(NEWEST_FORMAT).format_name("kind", record.header.kind)
    return f"the {kind} dated {format_utc_timestamp(record.header.at)}{about}"


def check_partner_votes(
    coverage: StoreCoverage,
    members: Collection[str],
    fetch_page: VotePageFetcher,
    since: int,
    before: int,
    restores: Sequence[RestoreEntry],
) -> None:
    """Add a finding for each intent that other members voted on during the period but that the store lacks."""
    missing: dict[str, tuple[MissingIntent, list[str]]] = {}
    for member in members:
        cursor = ""
        vote_count = 0
        for _ in range(PAGES_MAX):
            page = fetch_page(member, since, before, cursor)
            cursor = page["next"]
            vote_count = vote_count + page["votes"]
            for intent in page["missing"]:
                missing.setdefault(intent["intent"], (intent, []))[1].append(member)
            if page["problem"]:
                coverage.unasked[member] = page["problem"]
            if not cursor:
                break
        if vote_count or member not in coverage.unasked:
            coverage.votes[member] = vote_count
    for intent, voters in sorted(missing.values(), key=lambda pair: pair[0]["at"]):
        coverage.add_finding(
            f"The store is missing intent {intent['intent']} (dated {format_utc_timestamp(intent['at'])}), in which"
            f" {intent['member']} requested permission to materialize"
            f" {', '.join(map(unescape_asset_names, intent['assets']))} (purpose: {intent['purpose']})."
            f" Voted on by {', '.join(dict.fromkeys(voters))}."
            + (" This node may have been offline at the time." if intent["member"] in members else "")
            + _describe_overlapping_restore(restores, intent["at"], intent["at"])
        )


def add_coverage_limitations(
    coverage: StoreCoverage, store: HistoryReader, since: int, *, has_partners: bool
) -> None:
    """Add a note to `coverage` for each kind of activity that an audit report can't show.

    Such activity either is never recorded, or has had its records pruned or lost.

    Args:
        has_partners: whether this coalition has ever had other members.
    """
    limits = coverage.uncovered
    limits.append(
        "Steps that never requested a decision are not covered. This includes work done outside Comity, assets in"
        " audit mode, and ungoverned assets."
    )
    if has_partners:
        limits.append(
            "Decisions that partners make under their own rules or in other coalitions are not covered."
        )
        limits.append(
            "Partners send this node all of their refusals but only a few of their permits. Their remaining requests"
            " are listed with the outcome `voted`."
        )
    if (pruned := store.read_prune_cutoff()) > since:
        limits.append(
            f"The time before {format_utc_timestamp(pruned)} is not covered,"
            " because `comity node prune` removed records from that"
            " period."
        )
    if (restored := store.read_restore_time()) >= max(since, 1):
        covered = "covered only if another member has them" if has_partners else "not covered"
        coverage.restore_notes = [
            (
                f"The store was restored or copied at {format_utc_timestamp(restored)}."
                " Records created after the backup was taken"
                f" are {covered}. A revocation, decline, or finding from that time may therefore be missing, and"
                " anything that it blocked may have been permitted again."
            )
        ]
        limits += coverage.restore_notes
