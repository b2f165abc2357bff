"""Defines the request and response messages (frames) that nodes exchange, encoded as canonical MessagePack.

Frames are not signed records, so they never count as evidence. A node trusts only the signed records inside a frame.
Each request gets exactly one response, which may be an error (`ProblemFrame`).

Spec: docs/spec/peer.md.
"""

from __future__ import annotations

from typing import Annotated, Final, Literal, TypeAlias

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
DETAIL_CHARS_MAX: Final = 255
Detail: TypeAlias = Annotated[str, msgspec.Meta(max_length=DETAIL_CHARS_MAX)]
"""Text for a log message. It may contain any characters, because it may quote invalid input."""
Incarnation: TypeAlias = Annotated[bytes, msgspec.Meta(max_length=32)]
SiteResponseState: TypeAlias = Literal["answered", "working", "waits", "declined"]


class VoteRequestFrame(CanonicalStruct, frozen=True, tag="ask", tag_field="frame"):
    """A request that a peer vote on an intent.

    `ask` is the signed vote request. `records` contains records that it references and that other nodes may not have.
    """

    ask: RecordBytes
    records: Annotated[tuple[RecordBytes, ...], msgspec.Meta(max_length=VOTE_REQUEST_RECORDS_MAX)] = ()


class VoteFrame(CanonicalStruct, frozen=True, tag="vote", tag_field="frame"):
    """The response to a vote request that contains the organization's vote."""

    vote: RecordBytes


class DeclineFrame(CanonicalStruct, frozen=True, tag="decline", tag_field="frame"):
    """The response to a vote request from a node that declines to vote, with the reason."""

    code: Code
    detail: Detail = ""
    missing: Annotated[tuple[Digest, ...], msgspec.Meta(max_length=MISSING_IDS_MAX)] = ()


class FetchFrame(CanonicalStruct, frozen=True, tag="fetch", tag_field="frame"):
    """A request for whichever of the records with the given IDs the peer has."""

    ids: _Ids


class HistoryCursor(CanonicalStruct, frozen=True):
    """A paging cursor that a node uses to download its own organization's records from a peer, newest first.

    Attributes:
        since: the time of the oldest records that are wanted.
        at: the time of the last record received.
        before: the ID of the last record received. If it is `None`, the next page starts with the newest record that is
            older than `at`.
    """

    at: Natural
    since: Natural = 0
    before: Digest | None = None


class FeedFrame(CanonicalStruct, frozen=True, tag="feed", tag_field="frame"):
    """A request for the next page of a peer's governance records, such as credentials and revocations.

    The page starts after a given position in the peer's store.

    Attributes:
        lost: a cursor for recovering the requester's own lost records. If it is set, the peer sends those records
            instead of the normal page. Comity 0.1.0 ignores this field.
        version: the Comity version of the requesting node, for display only.
    """

    after: Natural = 0
    incarnation: Incarnation = b""
    lost: HistoryCursor | None = None
    version: ShortText = ""


class PageFrame(CanonicalStruct, frozen=True, tag="page", tag_field="frame"):
    """A response with one page of a node's governance records, such as credentials, in order of arrival.

    Attributes:
        epochs: the epoch records on this page. Each is preceded by the `commit` votes with which the members chose that
            epoch. On the last page, this field also contains the drafts of the next epoch.
        incarnation: the random ID of the responding node's store. A position in the list is valid only for one such ID.
            If the request specified a different ID, the page starts over at the first record.
    """

    incarnation: Incarnation
    position: Natural
    records: Annotated[tuple[RecordBytes, ...], msgspec.Meta(max_length=PAGE_RECORDS_MAX)] = ()
    epochs: Annotated[tuple[RecordBytes, ...], msgspec.Meta(max_length=PAGE_EPOCHS_MAX)] = ()
    more: bool = False


class HeadFrame(CanonicalStruct, frozen=True, tag="head", tag_field="frame"):
    """A request for the materialization record of an asset's latest version, and the records needed to verify it."""

    asset: AssetId
    partition: ShortText = ""
    realm: Realm | None = None
    """A preview environment whose own version should also be returned. `None` requests only the production version."""


class OfferFrame(CanonicalStruct, frozen=True, tag="offer", tag_field="frame"):
    """An unsolicited delivery of records that affect a peer, such as revocations or approvals of its intents."""

    records: _Records


class RecordsFrame(CanonicalStruct, frozen=True, tag="records", tag_field="frame"):
    """A response that contains signed records.

    It answers the request frames of the types `fetch`, `head`, `ask_challenge`, and `ask_voucher`. It also acknowledges
    an `offer` frame (an unsolicited delivery of records), in which case it is empty.
    """

    records: _Records = ()


class StatementRequestFrame(CanonicalStruct, frozen=True, tag="ask_statement", tag_field="frame"):
    """A request for the SQL behind one of a peer's intents, so that it can be shown to an approver."""

    intent: Digest


class StatementFrame(CanonicalStruct, frozen=True, tag="statement", tag_field="frame"):
    """A response with the SQL behind an intent. It is valid only if its digest matches the intent's code digest."""

    statement: SqlStatement


class VoteHistoryRequestFrame(CanonicalStruct, frozen=True, tag="ask_votes", tag_field="frame"):
    """A request for the intents that a peer's organization voted on during a period, newest vote first."""

    votes: HistoryCursor


class VoteHistoryFrame(CanonicalStruct, frozen=True, tag="votes", tag_field="frame"):
    """A response that lists the intent of each vote. If older votes may exist, `more` is the cursor for them."""

    intents: Annotated[tuple[Digest, ...], msgspec.Meta(max_length=REPORTED_VOTES_MAX)] = ()
    more: HistoryCursor | None = None


class ChallengeRequestFrame(CanonicalStruct, frozen=True, tag="ask_challenge", tag_field="frame"):
    """A request for a new attestation challenge.

    If the request includes an endorsement certificate and an attestation key, the challenge is for that TPM.
    """

    certificate: Annotated[bytes, msgspec.Meta(max_length=8_192)] = b""
    key: Annotated[bytes, msgspec.Meta(max_length=1_024)] = b""


class CosignFrame(CanonicalStruct, frozen=True, tag="cosign", tag_field="frame"):
    """A request that a witness cosign a checkpoint of the sender's log.

    The witness's response also includes the newest checkpoints that the witness has of the sender's logs.

    Attributes:
        request: the body of an `add-checkpoint` request in the C2SP tlog-witness protocol. Empty if the sender has no
            checkpoint.
        old_root: the log's root hash at its previous size. That size is given in `request`.
        seen: checkpoints of other nodes that the sender has cosigned, for the witness to compare with its own copies.
    """

    request: _Text = b""
    old_root: Annotated[bytes, msgspec.Meta(max_length=32)] = b""
    seen: _Notes = ()


class CosignatureFrame(CanonicalStruct, frozen=True, tag="cosigned", tag_field="frame"):
    """A witness's response to a cosigning request.

    `line` is the cosignature as a signed note line, if the witness cosigned. `held` contains the witness's newest
    signed checkpoint for each of the requester's logs.
    """

    line: _Text = b""
    held: _Notes = ()


class KeysRequestFrame(CanonicalStruct, frozen=True, tag="ask_keys", tag_field="frame"):
    """A request for the decryption keys of a permitted step's sealed inputs, sent to the inputs' writer.

    Attributes:
        recipient: the public key that the writer should encrypt (wrap) the decryption keys for.
        signature: a signature over the permit's ID and `recipient`, from the node that signed the permit.
        attested: at tier 2 and above, a signature over `recipient` from the attested environment in which the step
            runs.
        records: the permit and the records that it depends on.
        same_bytes: whether to also send the keys of other versions that have the same plaintext. The file in storage
            may have been encrypted for one of those versions instead of the requested one. If this is set, only one
            version can be requested.
    """

    permit: Digest
    versions: Annotated[tuple[Digest, ...], msgspec.Meta(min_length=1, max_length=KEYS_MAX)]
    recipient: Annotated[bytes, msgspec.Meta(min_length=32, max_length=32)]
    signature: _Signature
    attested: _Signature = b""
    records: Annotated[tuple[RecordBytes, ...], msgspec.Meta(max_length=VOTE_REQUEST_RECORDS_MAX)] = ()
    same_bytes: bool = False


class KeysFrame(CanonicalStruct, frozen=True, tag="keys", tag_field="frame"):
    """A response with wrapped decryption keys, which can be unwrapped only with the recipient's private key."""

    wrapped: Annotated[bytes, msgspec.Meta(max_length=FRAME_BYTES_MAX)]


class VoucherRequestFrame(CanonicalStruct, frozen=True, tag="ask_voucher", tag_field="frame"):
    """A request that a peer sign a voucher for inputs that move to another coalition.

    Attributes:
        statement: the content to sign, which lists each input only by a digest.
        crossings: the full description of each of those inputs, in the same order.
        records: records that the peer needs for its checks and may not have.
    """

    statement: VoucherStatement
    crossings: Annotated[tuple[VoucherCandidate, ...], msgspec.Meta(max_length=VOUCHER_VERSIONS_MAX)]
    records: Annotated[tuple[RecordBytes, ...], msgspec.Meta(max_length=VOTE_REQUEST_RECORDS_MAX)] = ()


class SiteQueryFrame(CanonicalStruct, frozen=True, tag="ask_answer", tag_field="frame"):
    """A request that a site respond to the sender's pooled query.

    Attributes:
        records: the query's signed record and the credentials that authorize it.
        pooled: if the sender has already merged a response from this site into a result, the ID of that response.
        again: whether the site should only resend an earlier response, instead of computing a new one.
    """

    question: Digest
    records: Annotated[tuple[RecordBytes, ...], msgspec.Meta(max_length=CHAIN_MAX + 1)] = ()
    pooled: Digest | None = None
    again: bool = False


class SiteResponseFrame(CanonicalStruct, frozen=True, tag="answer", tag_field="frame"):
    """A site's reply to a pooled query.

    It contains the site's aggregates and the records needed to verify them. If the site has no aggregates to send, it
    contains only the query's status and a `reason`, which never reveals any of the site's rules or values.
    """

    state: SiteResponseState
    reason: Detail = ""
    sidecar: Annotated[bytes, msgspec.Meta(max_length=FRAME_BYTES_MAX)] = b""
    file: AggregatesFile | None = None


class SharedPartition(CanonicalStruct, frozen=True):
    """One partition of a shared asset, with the record ID of its latest version.

    `record` is that ID, or `None` if the partition has no version. A node that doesn't have the record can request it
    with a `HeadFrame`.
    """

    asset: AssetId
    partition: ShortText = ""
    record: Digest | None = None


class ShareTerms(CanonicalStruct, frozen=True):
    """The sharing settings of one asset, as its writer reports them to another member.

    They are reported both for assets that are shared now and for assets that used to be.

    Attributes:
        is_shared: whether the asset is shared with the member that receives this report. If it isn't,
            `partitioning` is left empty, and `recipients` has only those that are waiting for that member's consent.
        is_restricted: whether passing the data to anyone other than `recipients` requires the writer's consent.
        stopped_partitions: the partitions of a shared asset that the writer no longer serves.
    """

    asset: AssetId
    is_shared: bool = False
    is_restricted: bool = False
    recipients: Annotated[tuple[MemberId, ...], msgspec.Meta(max_length=MEMBERS_MAX)] = ()
    partitioning: Partitioning | None = None
    stopped_partitions: tuple[ShortText, ...] = ()


class SharesRequestFrame(CanonicalStruct, frozen=True, tag="ask_shares", tag_field="frame"):
    """A request for a page of the asset partitions that a peer shares with the sender's organization.

    Attributes:
        after: the partition after which the page starts.
        wants_terms: whether to return each asset's sharing settings instead of its partitions.
        revision: identifies the settings that the sender already has. They are not sent again if they are unchanged.
    """

    after: SharedPartition | None = None
    wants_terms: bool = False
    revision: Digest | None = None


class SharesFrame(CanonicalStruct, frozen=True, tag="shares", tag_field="frame"):
    """A response with one page of a peer's shared partitions, or of its sharing settings, in ascending order.

    `slots` contains the partitions. If it has the maximum length, another page may follow.
    """

    slots: Annotated[tuple[SharedPartition, ...], msgspec.Meta(max_length=SHARED_SLOTS_MAX)] = ()
    terms: Annotated[tuple[ShareTerms, ...], msgspec.Meta(max_length=SHARED_SLOTS_MAX)] = ()
    revision: Digest | None = None
    has_more: bool = False


class ProblemFrame(CanonicalStruct, frozen=True, tag="problem", tag_field="frame"):
    """An error response, which is sent when a node can't handle a request."""

    code: Code
    detail: Detail = ""

    @classmethod
    def from_message(cls, code: str, message: str) -> ProblemFrame:
        """Build a response from a message of any length, without cutting off a command in backticks."""
        if len(message) <= DETAIL_CHARS_MAX:
            return cls(code, message)
        room = DETAIL_CHARS_MAX - len(" ...")
        text = message[:room]
        if text.count("`") % 2:
            start = text.rindex("`")
            command = message[start : message.find("`", room) + 1]
            # Make room for the first command by dropping the words before it. Omit any other command that doesn't fit.
            if text.count("`") == 1 and 0 < len(command) < room:
                opening = message[: room - len(command)].rpartition(" ")[0]
                return cls(code, f"{opening} ... {command}")
            text = text[:start]
        return cls(code, f"{text.rstrip()} ...")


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
    """Decode a request frame from a peer.

    Raises:
        `DecodeError`: if the data is malformed, noncanonical, over the size limit, or not a request.
    """
    frame = _decode_frame(data)
    if isinstance(frame, PeerRequest):
        return frame
    raise DecodeError("the peer's message is not a request")


def decode_response(data: bytes) -> PeerResponse:
    """Decode a response frame from a peer.

    Raises:
        `DecodeError`: if the data is malformed, noncanonical, over the size limit, or not a response.
    """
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
