"""Handles peers' requests for votes, for records, and for pages of governance records such as credentials.

The functions run in the node's worker thread.

Spec: docs/spec/peer.md sections 4 to 6.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from comity.attestation.state_machines.releases import (
    find_copy_record_id,
    iter_pending_approval_evidence,
    list_versions_since_last_copy,
    uses_per_version_approval,
)
from comity.attestation.state_machines.supporting_records import (
    collect_verification_records,
    list_workload_observations,
)
from comity.attestation.state_machines.vote_request_records import has_approval_set_aside
from comity.attestation.state_machines.voter import VoteRequestArrived
from comity.node.client.problems import RequestRefusedError
from comity.node.core.batches import FRAME_RECORDS_BYTES_MAX, RequestWithRecords, are_slow_to_admit
from comity.node.core.challenges import issue_challenge
from comity.node.core.code_statements import send_missing_code_statements
from comity.node.core.core import CoalitionCore
from comity.node.core.cosigning import handle_cosign_request
from comity.node.core.heads import resolve_effective_head
from comity.node.core.lost_records import collect_lost_records
from comity.node.core.share_listing import build_shares_page
from comity.node.core.voucher_state import send_missing_vouchers
from comity.node.store.head_names import build_head_name
from comity.protocol.bodies.execution import MaterializationRecord, VoteRequest
from comity.protocol.decision_inputs.code_reviews import CODE_REVIEW
from comity.protocol.decision_inputs.execution_modes import ISOLATED_ENVIRONMENTS
from comity.protocol.decision_inputs.extracts import SqlStatement
from comity.protocol.errors import DecodeError
from comity.protocol.exchange.frames import (
    ChallengeRequestFrame,
    CosignFrame,
    DeclineFrame,
    FeedFrame,
    FetchFrame,
    HeadFrame,
    HistoryCursor,
    KeysRequestFrame,
    OfferFrame,
    PageFrame,
    PeerRequest,
    PeerResponse,
    ProblemFrame,
    RecordsFrame,
    SharesRequestFrame,
    SiteQueryFrame,
    StatementFrame,
    StatementRequestFrame,
    VoteFrame,
    VoteHistoryFrame,
    VoteHistoryRequestFrame,
    VoteRequestFrame,
    VoucherRequestFrame,
    decode_request,
    encode_frame,
)
from comity.protocol.limits import PAGE_BYTES_MAX, PAGE_RECORDS_MAX, REPORTED_VOTES_MAX
from comity.protocol.serialization.body_decoding import decode_body
from comity.protocol.serialization.envelope import SignedRecord, decode_record
from comity.protocol.serialization.identifiers import PRODUCTION, get_member_id

UNBATCHED_RECORDS_MAX: Final = 256
"""The maximum number of a vote request's records to admit at once. Larger sets are admitted in small batches."""
_COUNT_BYTES: Final = 4
"""The size in bytes of the counter that tracks how many epochs a former member has read."""


def handle_peer_request(
    core: CoalitionCore,
    payload: bytes,
    peer: str = "",
    *,
    admitted: bool = False,
    only_feed: bool = False,
    only_epochs: bool = False,
) -> bytes | RequestWithRecords | SiteQueryFrame:
    """Handle a request from another node, and return the encoded response.

    In two cases, the caller gets more work to do instead of a response:

    - If the request's attached records must be verified and stored first, the result is a `RequestWithRecords`.
    - If the request is a pooled query for this site, it is returned unprocessed, because answering it is slow and
      happens separately.

    Args:
        admitted: whether the caller has already verified and stored the attached records.
        only_feed: whether the peer may get only governance records, such as credentials and policies, because its
            certificate has expired.
        only_epochs: whether the peer may get only epochs, because its organization has left the coalition.
    """
    try:
        request = decode_request(payload)
        if isinstance(request, FeedFrame) and request.lost is None:
            core.node_versions[peer] = request.version
        if only_feed and (not isinstance(request, FeedFrame) or request.lost is not None):
            return encode_frame(ProblemFrame(code="certificate_ended"))
        if only_epochs:
            if not isinstance(request, FeedFrame):
                return encode_frame(ProblemFrame(code="member_left"))
            return encode_frame(_build_epochs_page(core, request))
        response = _dispatch_request(core, request, peer, admitted=admitted)
    except DecodeError as exc:
        response = ProblemFrame(code="frame_wrong", detail=str(exc)[:200])
    except RequestRefusedError as exc:
        response = DeclineFrame(code=exc.code)
    return response if isinstance(response, RequestWithRecords | SiteQueryFrame) else encode_frame(response)


def _dispatch_request(  # noqa: PLR0912  # one case per request type
    core: CoalitionCore, request: PeerRequest, peer: str, *, admitted: bool
) -> PeerResponse | RequestWithRecords | SiteQueryFrame:
    match request:
        case VoteRequestFrame():
            return _handle_vote_request(core, request, peer, admitted=admitted)
        case FetchFrame():
            return _build_records_frame(core, _collect_fetched_records(core, request.ids))
        case FeedFrame():
            return (
                _build_governance_page(core, request)
                if request.lost is None
                else _build_lost_records_frame(core, peer, request.lost)
            )
        case SiteQueryFrame():
            return request if admitted else RequestWithRecords(request.records, None)
        case HeadFrame():
            head = collect_head_records(core, request.asset, request.partition, request.realm or PRODUCTION)
            return _build_records_frame(core, head)
        case OfferFrame():
            return RequestWithRecords(request.records, encode_frame(RecordsFrame()))
        case VoteHistoryRequestFrame():
            return _build_votes_frame(core, request.votes)
        case ChallengeRequestFrame():
            return issue_challenge(core, request)
        case KeysRequestFrame():
            return (
                core.callbacks.handle_key_request(core, request)
                if admitted
                else RequestWithRecords(request.records, None)
            )
        case VoucherRequestFrame():
            return (
                _handle_voucher_request(core, request)
                if admitted
                else RequestWithRecords(request.records, None)
            )
        case SharesRequestFrame():
            return build_shares_page(core, get_member_id(peer), request)
        case CosignFrame():
            return handle_cosign_request(core, request, peer)
        case StatementRequestFrame():
            statement = get_agent_sql_for_peer(core, request.intent)
            return StatementFrame(statement) if statement is not None else ProblemFrame(code="no_answer")


def _collect_fetched_records(core: CoalitionCore, ids: tuple[bytes, ...]) -> list[SignedRecord]:
    """Return the requested records, followed by their workload observations, whose IDs the peer can't know."""
    # Epochs are sent only in pages, which preserve their order.
    records = [record for record in core.store.get(ids) if record.header.kind != "epoch"]
    versions = (record.id for record in records if record.header.outcome == "promoted")
    observations = list_workload_observations(core.record_set, versions)[: len(ids)]
    return [*records, *(record.record for record in observations if record.id not in ids)]


def _build_lost_records_frame(core: CoalitionCore, peer: str, lost: HistoryCursor) -> RecordsFrame:
    return _build_records_frame(core, collect_lost_records(core, peer, lost))


def _handle_vote_request(
    core: CoalitionCore, request: VoteRequestFrame, peer: str, *, admitted: bool
) -> PeerResponse | RequestWithRecords:
    vote_request = decode_record(request.ask)
    attached = tuple(decode_record(data) for data in request.records)
    if not admitted and (len(attached) > UNBATCHED_RECORDS_MAX or are_slow_to_admit(attached)):
        return RequestWithRecords(request.records, None)
    if core.restore_state.read_restores() and _depends_on_suspended_approval(core, vote_request, attached):
        return DeclineFrame(code="restore_unconfirmed")
    response = core.evaluate_vote_request(VoteRequestArrived(vote_request, attached, peer))
    if not isinstance(response, SignedRecord):
        return response
    send_missing_code_statements(core, response, attached)
    send_missing_vouchers(core, response, attached)
    return VoteFrame(vote=response.to_bytes())


def _handle_voucher_request(core: CoalitionCore, request: VoucherRequestFrame) -> PeerResponse:
    """Respond to a request for this member's signature on a voucher.

    The node declines until it has caught up with its peers, because it may still be missing a revocation or a similar
    record.
    """
    if not core.voter.is_ready_to_vote(core.clock.now()):
        return DeclineFrame(code="starting")
    return core.callbacks.handle_voucher_request(core, request)


def _depends_on_suspended_approval(
    core: CoalitionCore, vote_request: SignedRecord, attached: Iterable[SignedRecord]
) -> bool:
    """Check whether a vote request relies on an approval that this node distrusts after a restore from backup.

    The approver's key may have been revoked after the backup was taken, in which case the node has lost the revocation.
    """
    body = decode_body(vote_request)
    dependency_ids = frozenset(body.relied if isinstance(body, VoteRequest) else ())
    dependencies = (
        *(record for record in attached if record.id in dependency_ids),
        *core.store.get(dependency_ids),
    )
    return has_approval_set_aside(dependencies, core.record_set)


def _build_governance_page(core: CoalitionCore, request: FeedFrame) -> PageFrame:
    store = core.store
    is_same_incarnation = request.incarnation == store.incarnation
    after = request.after if is_same_incarnation else 0
    page = store.read_feed_page(core.coalition, after, records_max=PAGE_RECORDS_MAX, bytes_max=PAGE_BYTES_MAX)
    if is_same_incarnation and after > page.end:
        page = store.read_feed_page(core.coalition, 0, records_max=PAGE_RECORDS_MAX, bytes_max=PAGE_BYTES_MAX)
    more = page.next < page.end
    epochs = [record for record in page.records if record.header.kind == "epoch"]
    # An epoch is sent with the commits that chose it, because they may otherwise be on a different page.
    commits_by_epoch = {state.id: state.commits for state in core.record_set.chain} if epochs else {}
    chain = [record for epoch in epochs for record in (*commits_by_epoch.get(epoch.id, ()), epoch)]
    chain += [] if more else [draft.record for draft in core.epoch_chooser.drafts]
    # A malformed record isn't passed on, because it would disable a peer that runs an earlier release.
    ignored = core.record_set.ignored
    return PageFrame(
        incarnation=store.incarnation,
        position=page.next,
        records=tuple(r.to_bytes() for r in page.records if r.header.kind != "epoch" and r.id not in ignored),
        epochs=tuple(record.to_bytes() for record in chain),
        more=more,
    )


def _build_epochs_page(core: CoalitionCore, request: FeedFrame) -> PageFrame:
    """Build a page of records for a former member, containing only the epochs that it has not read yet.

    Each epoch is preceded by the votes that chose it, if any.

    A page's `position` field normally tracks how far the peer has read. Here it stays at 0, so that the former member
    can still pull all other records if it rejoins. To track progress, the number of epochs read so far is instead
    appended to the `incarnation` field, which normally contains just the store's ID. This works because peers of every
    Comity version echo that field in their next request.
    """
    incarnation = core.store.incarnation
    states = tuple(core.record_set.epochs.values())
    count = request.incarnation[len(incarnation) :] if request.incarnation.startswith(incarnation) else b""
    first = min(int.from_bytes(count), len(states))
    page: list[bytes] = []
    next_index = first
    size = 0
    for state in states[first:]:
        records = [record.to_bytes() for record in (*state.commits, state.verified.record)]
        size += sum(map(len, records))
        if page and size > PAGE_BYTES_MAX:
            break
        page += records
        next_index += 1
    more = next_index < len(states)
    # The last page is sent again, in case the peer could not accept all of its epochs yet.
    read_count = next_index if more else first
    return PageFrame(
        incarnation + read_count.to_bytes(_COUNT_BYTES), position=0, epochs=tuple(page), more=more
    )


def _build_records_frame(core: CoalitionCore, records: Iterable[SignedRecord]) -> RecordsFrame:
    """Pack records into one network message, in order, until the message is full.

    Records of other coalitions are skipped.
    """
    chosen: list[bytes] = []
    size = 0
    for record in records:
        if record.header.coalition != core.coalition:
            continue
        data = record.to_bytes()
        size += len(data) + 8
        if size > FRAME_RECORDS_BYTES_MAX:
            break
        chosen.append(data)
    return RecordsFrame(records=tuple(chosen))


def collect_head_records(
    core: CoalitionCore, asset: str, partition: str, realm: str = PRODUCTION
) -> list[SignedRecord]:
    """Collect the records that a peer needs to verify the latest committed version of a partition.

    These are the materialization record, its permit and votes, and the records that authorize the signing keys. The
    records of other versions are added in these cases:

    - If the latest version was rolled back, the version that takes its place is added.
    - If the request is for a preview, the latest versions of both the preview and production are included.
    - If each version needs an approval before release (`each_version`), the last version that each member received is
      added, along with all later versions.
    """
    names = {asset} if realm in ISOLATED_ENVIRONMENTS else {asset, build_head_name(asset, realm)}
    version_ids: set[bytes] = set()
    for head in (
        h for name in names for h in core.store.list_heads(name, partition, coalition=core.coalition)
    ):
        effective_head = resolve_effective_head(core.record_set, head)
        version_ids |= {
            head.actuation,
            effective_head.actuation if effective_head is not None else head.actuation,
        }
    records = {r.id: r for i in sorted(version_ids) for r in collect_verification_records(core.record_set, i)}
    has_waiting = any(uses_per_version_approval(other_core.record_set) for other_core in core.coalitions)
    for version in core.record_set.get_all(version_ids if has_waiting else (), MaterializationRecord):
        records |= {
            record.id: record.record for record in iter_pending_approval_evidence(core.record_set, version)
        }
        for member in core.record_set.epoch.members:
            versions = list_versions_since_last_copy(core.record_set, version, member)
            if versions and (
                copy := core.record_set.get(find_copy_record_id(core.record_set, versions[-1], member))
            ):
                records |= {record.id: record.record for record in (*versions, copy)}
                records |= {r.id: r for r in collect_verification_records(core.record_set, versions[-1].id)}
    return [records[i] for i in sorted(records)]


def get_agent_sql_for_peer(core: CoalitionCore, intent: bytes) -> SqlStatement | None:
    """Return the SQL that an agent submitted with one of this node's intents, or `None` if peers may not see it.

    Peers may see the SQL only if both conditions hold:

    - People were asked to approve or review the intent.
    - Every table that the SQL reads is an input of the intent in this coalition, so the SQL reveals no other tables.
    """
    tracked = core.requester.get_tracked_intent(intent)
    requests = core.coalitions.agent_requests
    if tracked is None or requests is None:
        return None
    body = tracked.intent.body
    request = requests.get(body.run.run)
    needs_review = any(need.code in ("approval", CODE_REVIEW) for need in tracked.needs)
    is_approved = any(
        record.header.outcome == "approved" for record in core.record_set.list_by_subject(intent)
    )
    known = {
        version.body.asset
        for version in core.record_set.get_all(body.collect_input_ids(), MaterializationRecord)
    }
    if request is None or not (needs_review or is_approved) or not known.issuperset(request.versions):
        return None
    return request.statement


def _build_votes_frame(core: CoalitionCore, time_range: HistoryCursor) -> VoteHistoryFrame:
    """Build a response that lists the intents that this organization voted on in the requested time range."""
    votes = core.store.find_by_kind(
        "vote",
        coalition=core.coalition,
        member=core.identity.member,
        since=time_range.since,
        before=(time_range.at, time_range.before or b""),
        limit=REPORTED_VOTES_MAX,
    )
    more = (
        HistoryCursor(votes[-1].header.at, time_range.since, votes[-1].id)
        if len(votes) == REPORTED_VOTES_MAX
        else None
    )
    return VoteHistoryFrame(tuple(vote.header.subject[0] for vote in votes if vote.header.subject), more)
