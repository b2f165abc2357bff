"""The frames between nodes: requests and their answers, in canonical MessagePack.

A frame is a hint or a request, never evidence: only the records in it count. Each request gets exactly one answer,
or a `problem`.

Spec: docs/spec/peer.md.
"""

from __future__ import annotations

from typing import Annotated, Literal, TypeAlias

import msgspec

from comity.protocol.decision_inputs.extracts import SqlStatement
from comity.protocol.decision_inputs.vouchers import VoucherCandidate, VoucherStatement
from comity.protocol.errors import DecodeError
from comity.protocol.exchange.partitioning import Partitioning
from comity.protocol.limits import (
    CHAIN_MAX,
    DEPENDENCY_RECORDS_MAX,
    FETCH_IDS_MAX,
    FRAME_BYTES_MAX,
    KEYS_MAX,
    MEMBERS_MAX,
    MISSING_IDS_MAX,
    NOTE_BYTES_MAX,
    NOTES_MAX,
    PAGE_EPOCHS_MAX,
    PAGE_RECORDS_MAX,
    RECORD_BYTES_MAX,
    REPORTED_VOTES_MAX,
    SHARED_SLOTS_MAX,
    VOTE_REQUEST_RECORDS_MAX,
    VOUCHER_VERSIONS_MAX,
)
from comity.protocol.pooling.files import AggregatesFile
from comity.protocol.serialization.encoding import CanonicalStruct, decode_value, encode
from comity.protocol.serialization.identifiers import (
    AssetId,
    Code,
    Digest,
    MemberId,
    Natural,
    Realm,
    ShortText,
)

RecordBytes: TypeAlias = Annotated[bytes, msgspec.Meta(max_length=RECORD_BYTES_MAX)]
_Records: TypeAlias = Annotated[tuple[RecordBytes, ...], msgspec.Meta(max_length=DEPENDENCY_RECORDS_MAX * 2)]
_Ids: TypeAlias = Annotated[tuple[Digest, ...], msgspec.Meta(max_length=FETCH_IDS_MAX)]
_Text: TypeAlias = Annotated[bytes, msgspec.Meta(max_length=NOTE_BYTES_MAX)]
_Notes: TypeAlias = Annotated[tuple[_Text, ...], msgspec.Meta(max_length=NOTES_MAX)]
_Signature: TypeAlias = Annotated[bytes, msgspec.Meta(max_length=64)]
Detail: TypeAlias = Annotated[str, msgspec.Meta(max_length=255)]
"""Text for a log. It may quote unreadable input, so it may hold any characters."""
Incarnation: TypeAlias = Annotated[bytes, msgspec.Meta(max_length=32)]
SiteResponseState: TypeAlias = Literal["answered", "working", "waits", "declined"]


class VoteRequestFrame(CanonicalStruct, frozen=True, tag="ask", tag_field="frame"):
    """Please vote on this ask. `records` are those that the ask names and that other nodes may lack."""

    ask: RecordBytes
    records: Annotated[tuple[RecordBytes, ...], msgspec.Meta(max_length=VOTE_REQUEST_RECORDS_MAX)] = ()


class VoteFrame(CanonicalStruct, frozen=True, tag="vote", tag_field="frame"):
    """The answer to an ask: this organization's vote."""

    vote: RecordBytes


class DeclineFrame(CanonicalStruct, frozen=True, tag="decline", tag_field="frame"):
    """The answer to an ask: no vote, and why."""

    code: Code
    detail: Detail = ""
    missing: Annotated[tuple[Digest, ...], msgspec.Meta(max_length=MISSING_IDS_MAX)] = ()


class FetchFrame(CanonicalStruct, frozen=True, tag="fetch", tag_field="frame"):
    """Please send those of the records with these ids that you hold."""

    ids: _Ids


class HistoryCursor(CanonicalStruct, frozen=True):
    """Records that a node asks for: those that its organization has written since a time, the newest first.

    Attributes:
        at, before: time and id of the last record that has arrived. Without an id, all records from before the time are
            still wanted.
    """

    at: Natural
    since: Natural = 0
    before: Digest | None = None


class FeedFrame(CanonicalStruct, frozen=True, tag="feed", tag_field="frame"):
    """Please send the governance records that arrived at your node after this position of this store.

    Attributes:
        lost: please send these records instead. Release 0.1.0 ignores this field, and answers with the page.
        version: the version of Comity that the asking node runs, for people.
    """

    after: Natural = 0
    incarnation: Incarnation = b""
    lost: HistoryCursor | None = None
    version: ShortText = ""


class PageFrame(CanonicalStruct, frozen=True, tag="page", tag_field="frame"):
    """One page of a node's governance records, in the order in which they arrived there.

    `epochs` are the epochs among them, each after the commits that chose it. The last page also has the drafts of the
    next epoch.

    If `incarnation` differs from the requested one, the page starts at the first record.
    """

    incarnation: Incarnation
    position: Natural
    records: Annotated[tuple[RecordBytes, ...], msgspec.Meta(max_length=PAGE_RECORDS_MAX)] = ()
    epochs: Annotated[tuple[RecordBytes, ...], msgspec.Meta(max_length=PAGE_EPOCHS_MAX)] = ()
    more: bool = False


class HeadFrame(CanonicalStruct, frozen=True, tag="head", tag_field="frame"):
    """Please send the newest promoted actuation of this asset with its certificate."""

    asset: AssetId
    partition: ShortText = ""
    realm: Realm | None = None
    """A preview whose own version is wanted, too. None asks for the version of production only."""


class OfferFrame(CanonicalStruct, frozen=True, tag="offer", tag_field="frame"):
    """Here are records that concern you: adverse ones, approvals of your intents."""

    records: _Records


class RecordsFrame(CanonicalStruct, frozen=True, tag="records", tag_field="frame"):
    """The answer to fetch, head, offer, ask_challenge and ask_voucher. The answer to an offer has no records."""

    records: _Records = ()


class StatementRequestFrame(CanonicalStruct, frozen=True, tag="ask_statement", tag_field="frame"):
    """Please send the SQL behind this intent of yours, for a person who is asked to approve it."""

    intent: Digest


class StatementFrame(CanonicalStruct, frozen=True, tag="statement", tag_field="frame"):
    """The SQL behind an intent. It counts if its digest is that of the intent's code."""

    statement: SqlStatement


class VoteHistoryRequestFrame(CanonicalStruct, frozen=True, tag="ask_votes", tag_field="frame"):
    """Please name the intents on which your organization has voted in a time, the newest vote first."""

    votes: HistoryCursor


class VoteHistoryFrame(CanonicalStruct, frozen=True, tag="votes", tag_field="frame"):
    """The intent of each vote. `more` is the request for the votes before these, if there may be some."""

    intents: Annotated[tuple[Digest, ...], msgspec.Meta(max_length=REPORTED_VOTES_MAX)] = ()
    more: HistoryCursor | None = None


class ChallengeRequestFrame(CanonicalStruct, frozen=True, tag="ask_challenge", tag_field="frame"):
    """Please send a new challenge. With an endorsement certificate and an attestation key, it is for that TPM."""

    certificate: Annotated[bytes, msgspec.Meta(max_length=8_192)] = b""
    key: Annotated[bytes, msgspec.Meta(max_length=1_024)] = b""


class CosignFrame(CanonicalStruct, frozen=True, tag="cosign", tag_field="frame"):
    """Please cosign this checkpoint of my log, and send the newest ones that you hold of my logs.

    Attributes:
        request: the body of `add-checkpoint` of C2SP tlog-witness; empty if the node has no checkpoint.
        old_root: the root that the log has at the old size of the request.
        seen: notes that the asking node has cosigned, to compare.
    """

    request: _Text = b""
    old_root: Annotated[bytes, msgspec.Meta(max_length=32)] = b""
    seen: _Notes = ()


class CosignatureFrame(CanonicalStruct, frozen=True, tag="cosigned", tag_field="frame"):
    """The cosignature as a line of a note, if the witness gives one, and its newest note of each log of the node."""

    line: _Text = b""
    held: _Notes = ()


class KeysRequestFrame(CanonicalStruct, frozen=True, tag="ask_keys", tag_field="frame"):
    """Please wrap the keys of these versions of yours for `recipient`. This permit names them as inputs.

    Attributes:
        signature: of the node that has signed the permit, over the permit's id and `recipient`.
        attested: of the attested context, over `recipient`, from tier 2 on.
        records: the permit, and the records on which it rests.
        same_bytes: the file of the one version may be that of another version with the same plaintext.
    """

    permit: Digest
    versions: Annotated[tuple[Digest, ...], msgspec.Meta(min_length=1, max_length=KEYS_MAX)]
    recipient: Annotated[bytes, msgspec.Meta(min_length=32, max_length=32)]
    signature: _Signature
    attested: _Signature = b""
    records: Annotated[tuple[RecordBytes, ...], msgspec.Meta(max_length=VOTE_REQUEST_RECORDS_MAX)] = ()
    same_bytes: bool = False


class KeysFrame(CanonicalStruct, frozen=True, tag="keys", tag_field="frame"):
    """The keys, which only the holder of the recipient's private key can unwrap."""

    wrapped: Annotated[bytes, msgspec.Meta(max_length=FRAME_BYTES_MAX)]


class VoucherRequestFrame(CanonicalStruct, frozen=True, tag="ask_voucher", tag_field="frame"):
    """Please sign this statement. `crossings` are behind its entries, in their order.

    `records` are those that the other node may lack for its checks.
    """

    statement: VoucherStatement
    crossings: Annotated[tuple[VoucherCandidate, ...], msgspec.Meta(max_length=VOUCHER_VERSIONS_MAX)]
    records: Annotated[tuple[RecordBytes, ...], msgspec.Meta(max_length=VOTE_REQUEST_RECORDS_MAX)] = ()


class SiteQueryFrame(CanonicalStruct, frozen=True, tag="ask_answer", tag_field="frame"):
    """Please send your answer to this question of mine. `records` are the question and its credentials.

    Attributes:
        pooled: the version of your answer that I have pooled already.
        again: send only an answer that has left before, and make no new one.
    """

    question: Digest
    records: Annotated[tuple[RecordBytes, ...], msgspec.Meta(max_length=CHAIN_MAX + 1)] = ()
    pooled: Digest | None = None
    again: bool = False


class SiteResponseFrame(CanonicalStruct, frozen=True, tag="answer", tag_field="frame"):
    """A site's answer with its records, or else its state. A `reason` names no rule and no value of the site."""

    state: SiteResponseState
    reason: Detail = ""
    sidecar: Annotated[bytes, msgspec.Meta(max_length=FRAME_BYTES_MAX)] = b""
    file: AggregatesFile | None = None


class SharedPartition(CanonicalStruct, frozen=True):
    """A partition of a shared asset. A node that lacks `record` asks for its head. Without one, there is no version."""

    asset: AssetId
    partition: ShortText = ""
    record: Digest | None = None


class ShareTerms(CanonicalStruct, frozen=True):
    """What a writer tells one member about an asset that it shares or has shared.

    Attributes:
        is_shared: whether that member is a recipient. Only recipients get `recipients` and `partitioning`.
        is_restricted: whether passing the data on to anyone but `recipients` needs the writer's consent.
    """

    asset: AssetId
    is_shared: bool = False
    is_restricted: bool = False
    recipients: Annotated[tuple[MemberId, ...], msgspec.Meta(max_length=MEMBERS_MAX)] = ()
    partitioning: Partitioning | None = None


class SharesRequestFrame(CanonicalStruct, frozen=True, tag="ask_shares", tag_field="frame"):
    """Please list the partitions that you share with my organization, after this one.

    With `wants_terms`, list the terms of each asset instead, unless they still have this `revision`.
    """

    after: SharedPartition | None = None
    wants_terms: bool = False
    revision: Digest | None = None


class SharesFrame(CanonicalStruct, frozen=True, tag="shares", tag_field="frame"):
    """One page of shared partitions or of terms, in ascending order. A full page of `slots` may have a next one."""

    slots: Annotated[tuple[SharedPartition, ...], msgspec.Meta(max_length=SHARED_SLOTS_MAX)] = ()
    terms: Annotated[tuple[ShareTerms, ...], msgspec.Meta(max_length=SHARED_SLOTS_MAX)] = ()
    revision: Digest | None = None
    has_more: bool = False


class ProblemFrame(CanonicalStruct, frozen=True, tag="problem", tag_field="frame"):
    """The request could not be answered."""

    code: Code
    detail: Detail = ""


PeerRequest: TypeAlias = (
    VoteRequestFrame
    | FetchFrame
    | FeedFrame
    | HeadFrame
    | OfferFrame
    | StatementRequestFrame
    | VoteHistoryRequestFrame
    | ChallengeRequestFrame
    | CosignFrame
    | KeysRequestFrame
    | VoucherRequestFrame
    | SiteQueryFrame
    | SharesRequestFrame
)
PeerResponse: TypeAlias = (
    VoteFrame
    | DeclineFrame
    | PageFrame
    | RecordsFrame
    | StatementFrame
    | VoteHistoryFrame
    | CosignatureFrame
    | KeysFrame
    | SiteResponseFrame
    | SharesFrame
    | ProblemFrame
)
Frame: TypeAlias = PeerRequest | PeerResponse


def encode_frame(frame: Frame) -> bytes:
    return encode(frame)


def decode_request(data: bytes) -> PeerRequest:
    """Raises: DecodeError: the data is malformed, not canonical, over the limit, or not a request."""
    frame = _decode_frame(data)
    if isinstance(frame, PeerRequest):
        return frame
    raise DecodeError("the peer's message is not a request")


def decode_response(data: bytes) -> PeerResponse:
    """Raises: DecodeError: the data is malformed, not canonical, over the limit, or not an answer."""
    frame = _decode_frame(data)
    if isinstance(frame, PeerResponse):
        return frame
    raise DecodeError("the peer's message is not a response")


def _decode_frame(data: bytes) -> Frame:
    value = decode_value(data, FRAME_BYTES_MAX)
    try:
        frame: Frame = msgspec.convert(value, Frame, strict=True, builtin_types=(bytes,))
    except (msgspec.ValidationError, ValueError, TypeError) as exc:
        raise DecodeError(f"the peer's message is not a valid protocol frame: {exc}") from exc
    return frame
