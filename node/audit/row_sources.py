"""Selects the intents and copy events in an audit report's period, with the records needed for their rows.

A copy event is a signed record of something that happened to an asset version or to its release to partners. It can be
a copy, an approval, a decline, a wait for approval, a view, a deletion, or an export job's report of an upload. The
other records that rows need include votes, approvals, declines, stops, and asset versions.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator

from comity.attestation.evaluation.approvals import DECLINED
from comity.attestation.state_machines.deletions import DELETED
from comity.attestation.state_machines.releases import (
    COPY_WAITS,
    RELEASED_TO,
    compute_release_subject,
    list_copy_approval_ids,
)
from comity.node.audit.adverse_records import ADVERSE_RECORD_KINDS, RelatedRecordLookup
from comity.node.audit.past_governance import GovernanceHistory, RecordFinder
from comity.node.audit.row_grants import is_own_grant
from comity.node.audit.row_keys import collect_key_records, is_key_delivery
from comity.node.audit.rows import DELIVERY_FORMAT, RECIPIENTS_FORMAT
from comity.node.audit.rows_from_records import COPY_EVENT_OUTCOMES, RowSource, get_observed_version_id
from comity.node.client.result_preview_schemas import PREVIEW_CLAIM
from comity.node.store.history import HeaderSummary, HistoryReader, StoredRecord
from comity.protocol.bodies.deliveries import DELIVERY_CLAIM, is_delivery_observation
from comity.protocol.bodies.delivery_attempts import ATTEMPT_CLAIMS, FAILURE_CLAIM, START_CLAIM
from comity.protocol.bodies.execution import MaterializationRecord, VoteRequest
from comity.protocol.bodies.governance import Credential
from comity.protocol.bodies.recipient_changes import RECIPIENT_CLAIM
from comity.protocol.bodies.recipient_entries import RECIPIENT_ENTRY_CLAIM
from comity.protocol.bodies.stops import read_stop
from comity.protocol.bodies.workloads import select_workload_observations
from comity.protocol.limits import VOTE_REQUEST_AGE_S_MAX

CACHED_RECORDS_MAX = 20_000
"""The maximum number of records to cache in memory, in addition to those of the bundle being built."""
LOOKBACK_S = 2 * VOTE_REQUEST_AGE_S_MAX
"""How far before the period to look for intents. An intent is open for a week, and the work under its last permit may
take another week.
"""
_SIGNED_DETAILS_CLAIMS = (*ATTEMPT_CLAIMS, RECIPIENT_ENTRY_CLAIM)
_PRIVATE_CLAIMS = (DELIVERY_CLAIM, RECIPIENT_CLAIM, *_SIGNED_DETAILS_CLAIMS)
"""The observation claims that show only a salted digest, and so have a row only in their signer's own report."""
WRITER_ONLY_CLAIMS = (PREVIEW_CLAIM, COPY_WAITS, DELETED, *_PRIVATE_CLAIMS)
"""The observation claims that are valid only when signed by the writer of the version that they refer to."""
_EVENT_KINDS = ("vote", "permit", "refusal", "observation", "actuation")


def index_by_subject(records: Iterable[StoredRecord]) -> RelatedRecordLookup:
    """Index `records`, and return a function that finds the records that are about a given ID.

    The `subject` field in a record's header lists the IDs that the record is about.
    """
    index: dict[bytes, list[StoredRecord]] = {}
    for record in records:
        for subject in record.header.subject:
            index.setdefault(subject, []).append(record)
    return lambda subject: index.get(subject, ())


def index_adverse_records(store: HistoryReader) -> RelatedRecordLookup:
    """Return a function that finds the stored records that count against a given ID, such as its revocations.

    These are called adverse records. The function finds them regardless of their date.
    """
    return index_by_subject(
        record
        for record in store.list_governance_records(*ADVERSE_RECORD_KINDS)
        if record.kind.is_adverse(record.header.outcome)
    )


def collect_intent_records(
    intent: StoredRecord,
    find_related: RelatedRecordLookup,
    find_adverse: RelatedRecordLookup,
    find: RecordFinder,
) -> RowSource:
    """Collect the records from which an intent's rows in an audit report are derived.

    Decisions and materialization records are included only if the intent's own organization signed them. Each member's
    newest vote is included if it is newer than every decision.

    `find_adverse` is a callback that returns the records that revoke, invalidate, or otherwise count against a given
    record. The callback must not return any other records.
    """
    member = intent.header.member
    needed = list[StoredRecord]()
    votes = list[StoredRecord]()
    decision_times = list[int]()
    discards: dict[tuple[bytes, str], list[StoredRecord]] = {}
    for record in find_related(intent.id):
        kind = record.header.kind
        body = record.body
        if kind == "vote" and body.intent == intent.id:
            votes.append(record)
        elif kind in ("permit", "refusal") and (record.header.member, body.intent) == (member, intent.id):
            decision_times.append(body.t)
            results = list(find_related(record.id))
            versions = [r for r in results if _is_committed_version(r) and r.header.member == member]
            rollbacks = [
                r for version in versions for r in find_adverse(version.id) if r.header.kind == "actuation"
            ]
            needed += (record, *versions, *(r for r in rollbacks if r.header.member == member))
            needed += (r for r in results if read_stop(record, r) is not None)
            for result in results:
                if (result.header.kind, result.header.outcome, result.member) == (
                    "actuation",
                    "staged",
                    member,
                ):
                    discards.setdefault((record.id, result.body.asset), []).append(result)
        elif kind == "observation" and is_approval_or_decline(record):
            needed += (record, *_find_revocations(record, find_adverse))
    if decision_times:
        last = max(decision_times)
        votes = [vote for vote in votes if vote.body.t > last and _matches_vote_request(vote, intent, find)]
    newest = {v.header.member: v for v in sorted(votes, key=lambda vote: (vote.body.t, vote.id))}
    if newest or not decision_times:
        needed += (*newest.values(), *_find_revocations(intent, find_adverse))
    row_source = RowSource(intent, needed, discards=discards)
    for version in filter(_is_committed_version, needed):
        about = list(find_related(version.id))
        row_source.workload_observations[version.id] = select_workload_observations(version, about)
        row_source.deliveries[version.id] = _select_upload_records(version, about, (DELIVERY_CLAIM,), find)
        row_source.attempts[version.id] = _select_upload_records(version, about, ATTEMPT_CLAIMS, find)
    return row_source


def _select_upload_records(
    version: StoredRecord, about: Iterable[StoredRecord], claims: Collection[str], find: RecordFinder
) -> list[StoredRecord]:
    """Return the observations in which the node of a version's writer makes one of `claims` about it."""
    return [
        record
        for record in about
        if is_delivery_observation(version, record, claims) and has_authorized_signer(record, version, find)
    ]


def _has_ended(store: HistoryReader, start: StoredRecord, version: StoredRecord, period: range) -> bool:
    """Check whether an upload's delivery or failure is in the period, so that its row replaces that of the start."""
    about = store.find_by_subject(version.id)
    for record in _select_upload_records(version, about, (DELIVERY_CLAIM, FAILURE_CLAIM), store.find):
        is_same_attempt = record.body.claim == DELIVERY_CLAIM or record.body.shown == start.body.shown
        if is_same_attempt and record.header.at in period:
            return True
    return False


def is_approval_or_decline(observation: StoredRecord) -> bool:
    return observation.body.claim in ("approval", DECLINED) and not observation.kind.is_adverse(
        observation.header.outcome
    )


def _matches_vote_request(vote: StoredRecord, intent: StoredRecord, find: RecordFinder) -> bool:
    """Check whether a vote was actually requested by the organization that sent the intent.

    A vote that is newer than an intent's decision appears in an audit report as an undecided request. Without this
    check, any member could cause that by casting a vote that nobody requested.
    """
    vote_request = find(vote.body.ask)
    if vote_request is None or not isinstance(vote_request.body, VoteRequest):
        return False
    return (vote_request.header.member, vote_request.body.intent, vote_request.body.t) == (
        intent.header.member,
        intent.id,
        vote.body.t,
    )


def _find_revocations(record: StoredRecord, find_adverse: RelatedRecordLookup) -> list[StoredRecord]:
    return [
        adverse_record
        for adverse_record in find_adverse(record.id)
        if adverse_record.header.kind == "revocation"
    ]


def collect_copy_records(
    observation: StoredRecord,
    version: StoredRecord | None,
    find_adverse: RelatedRecordLookup,
    find: RecordFinder,
) -> RowSource:
    """Collect the records needed for an audit report row about a version's release, deletion, or similar event.

    `observation` is the signed record of the event. The event's type must be listed in `COPY_EVENT_OUTCOMES`.

    The result includes the approvals that the event's record refers to. It also includes the materialization record
    `version`, provided that the event concerns that version or its asset.
    """
    related: list[StoredRecord] = []
    if version is not None and _is_committed_version(version):
        fits = get_observed_version_id(observation) in (
            version.id,
            compute_release_subject(version.body.asset),
        )
        related = [version] if fits else []
    referenced = (find(parse_record_id(text)) for text in list_copy_approval_ids(observation.body))
    expected = (RELEASED_TO, "approved", observation.header.subject)
    statements = (record for record in referenced if record and record.header.kind == "observation")
    related += (r for r in statements if (r.body.claim, r.header.outcome, r.header.subject) == expected)
    return RowSource(observation, [*related, *_find_revocations(observation, find_adverse)])


def parse_record_id(text: str) -> bytes:
    try:
        return bytes.fromhex(text)
    except ValueError:
        return b""


def is_copy_observation(record: StoredRecord, member: str, format_version: int) -> bool:
    """Check whether a record is a copy event that gets a row in a report by `member`."""
    is_claimed = (
        record.header.kind == "observation"
        and (record.body.claim, record.header.outcome) in COPY_EVENT_OUTCOMES
    )
    if is_claimed and record.body.claim in _PRIVATE_CLAIMS:
        first_format = RECIPIENTS_FORMAT if record.body.claim in _SIGNED_DETAILS_CLAIMS else DELIVERY_FORMAT
        is_claimed = (
            format_version >= first_format and record.member == member and len(record.header.subject) == 1
        )
    return is_claimed and bool(record.header.subject)


def has_authorized_signer(
    observation: StoredRecord, version: StoredRecord | None, find: RecordFinder
) -> bool:
    """Check whether a signed statement about an asset version comes from someone entitled to make it.

    Anyone could sign a statement such as "this version was viewed". The statement types in `WRITER_ONLY_CLAIMS`
    therefore count only if they come from the version's writer. All other types pass the check.
    """
    if observation.body.claim not in WRITER_ONLY_CLAIMS:
        return True
    authority = find(observation.authority) if observation.authority is not None else None
    # A person signs the record of a view, whereas the writer's node signs that it has retained or deleted a version.
    is_by_person = authority is not None and isinstance(authority.body, Credential)
    if observation.body.claim in (RECIPIENT_CLAIM, RECIPIENT_ENTRY_CLAIM):
        return not is_by_person
    if version is None or not _is_committed_version(version):
        return False
    is_own = (get_observed_version_id(observation), observation.header.member) == (
        version.id,
        version.header.member,
    )
    return is_own and is_by_person == (observation.body.claim == PREVIEW_CLAIM)


def _is_committed_version(record: StoredRecord) -> bool:
    return record.header.outcome == "promoted" and isinstance(record.body, MaterializationRecord)


def iter_row_sources(
    store: HistoryReader,
    history: GovernanceHistory,
    candidates: Iterable[StoredRecord],
    find_adverse: RelatedRecordLookup,
    since: int,
    before: int,
) -> Iterator[RowSource]:
    """Yield each record in `candidates` that an audit report should list, together with its related records.

    Reports list intents, deliveries of keys, and events that concern copies of a version, such as deletions. An intent
    is listed if it was created, voted on, approved, declined, executed, or stopped during the reporting period.
    """
    newest = {
        compute_release_subject(asset): version for asset, version in store.read_latest_versions().items()
    }
    for root in candidates:
        if len(store.cache) > CACHED_RECORDS_MAX:
            store.cache.clear()
        store.cache[root.id] = root
        if is_copy_observation(root, history.member, history.format_version):
            subject = get_observed_version_id(root)
            version = (
                _find_version_at_approval(store.find, newest[subject], root)
                if subject in newest
                else store.find(subject)
            )
            if (
                root.body.claim == START_CLAIM
                and version
                and _has_ended(store, root, version, range(since, before))
            ):
                continue
            if has_authorized_signer(root, version, store.find):
                row_source = collect_copy_records(root, version, find_adverse, store.find)
                if root.body.claim == DELIVERY_CLAIM:
                    row_source.details = store.read_delivery_details(root)
                elif root.body.claim == RECIPIENT_CLAIM:
                    row_source.details = store.read_recipient_change(root)
                elif root.body.claim in _SIGNED_DETAILS_CLAIMS:
                    row_source.details = store.read_signed_details(root)
                yield row_source
        elif is_key_delivery(root, history.member, history.format_version):
            yield RowSource(root, collect_key_records(root, store.find))
        elif is_own_grant(root, history.member, history.format_version):
            yield RowSource(root, list(filter(None, map(store.find, root.header.subject))))
        elif root.header.kind == "intent":
            row_source = collect_intent_records(root, store.find_by_subject, find_adverse, store.find)
            if root.header.at >= since or any(
                since <= at < before for at in _iter_event_times(row_source, store)
            ):
                yield row_source


def find_related_intent(store: HistoryReader, header: HeaderSummary) -> StoredRecord | None:
    """Return the intent that a vote, decision, approval, decline, version, or rollback refers to, or `None`."""
    if len(store.cache) > CACHED_RECORDS_MAX:
        store.cache.clear()
    while header.kind in _EVENT_KINDS and (subject := store.find(b"".join(header.subject[:1]))):
        header = subject.header
        if header.kind == "intent":
            return subject
    return None


def _iter_event_times(row_source: RowSource, store: HistoryReader) -> Iterator[int]:
    """Iterate over the times of all events related to an intent, including every vote."""
    votes = (record for record in store.find_by_subject(row_source.root.id) if record.header.kind == "vote")
    return (
        record.header.at for record in (*row_source.related, *votes) if record.header.kind in _EVENT_KINDS
    )


def _find_version_at_approval(
    find: RecordFinder, newest: bytes, observation: StoredRecord
) -> StoredRecord | None:
    """Return the version of an asset that was the latest when someone approved sending copies to partners.

    The search goes backward from the newest version. If it reaches a version whose record is unavailable, return the
    oldest version found so far.
    """
    version = find(newest)
    if version is None or not _is_committed_version(version):
        return None
    while version.header.at > observation.header.at and version.body.previous is not None:
        earlier = find(version.body.previous)
        if earlier is None or not _is_committed_version(earlier):
            break
        version = earlier
    return version
