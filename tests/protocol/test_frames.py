"""Tests encoding and decoding of the tagged frames that peers exchange."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given

from comity.protocol.errors import DecodeError
from comity.protocol.exchange.frames import (
    CosignatureFrame,
    CosignFrame,
    DeclineFrame,
    FeedFrame,
    FetchFrame,
    HeadFrame,
    OfferFrame,
    PageFrame,
    ProblemFrame,
    RecordsFrame,
    VoteFrame,
    VoteRequestFrame,
    decode_request,
    decode_response,
    encode_frame,
)
from comity.protocol.limits import FETCH_IDS_MAX, FRAME_BYTES_MAX
from comity.protocol.serialization.encoding import CanonicalStruct, decode_value, encode
from strategies import build_struct_strategy

REQUESTS: tuple[type[CanonicalStruct], ...] = (
    VoteRequestFrame,
    FetchFrame,
    FeedFrame,
    HeadFrame,
    OfferFrame,
    CosignFrame,
)
RESPONSES: tuple[type[CanonicalStruct], ...] = (
    VoteFrame,
    DeclineFrame,
    PageFrame,
    RecordsFrame,
    CosignatureFrame,
    ProblemFrame,
)


@pytest.mark.slow
@pytest.mark.parametrize("frame_type", REQUESTS + RESPONSES, ids=lambda frame_type: frame_type.__name__)
def test_frame_decodes_only_as_its_own_request_or_response_type(frame_type: type[CanonicalStruct]) -> None:
    decode_matching, decode_opposite = (
        (decode_request, decode_response) if frame_type in REQUESTS else (decode_response, decode_request)
    )

    @given(build_struct_strategy(frame_type))
    def check_frame(frame: Any) -> None:
        data = encode_frame(frame)
        assert decode_matching(data) == frame
        with pytest.raises(DecodeError):
            decode_opposite(data)

    check_frame()


def test_tags_are_unique() -> None:
    tags = [frame_type.__struct_config__.tag for frame_type in REQUESTS + RESPONSES]
    assert len(set(tags)) == len(tags)


@pytest.mark.parametrize(
    "value",
    [
        {},
        {"frame": "shout"},
        {"frame": 1},
        {"frame": "fetch"},
        {"frame": "fetch", "ids": [b"short"]},
        {"frame": "fetch", "ids": ["A" * 44]},
        {"frame": "fetch", "ids": [b"i" * 32] * (FETCH_IDS_MAX + 1)},
        {"frame": "feed", "after": -1},
        {"frame": "feed", "after": True},
        {"frame": "head", "asset": "Not/An/Asset"},
        {"frame": "vote", "vote": "AAAA"},
        [],
        b"",
    ],
    ids=lambda value: repr(value)[:40],
)
def test_invalid_frame_is_rejected(value: Any) -> None:
    for decode in (decode_request, decode_response):
        with pytest.raises(DecodeError):
            decode(encode(value))


def test_frame_size_is_limited() -> None:
    with pytest.raises(DecodeError, match="bytes, but the limit is"):
        decode_request(bytes(FRAME_BYTES_MAX + 1))


def test_encoded_frame_includes_its_tag() -> None:
    assert decode_value(encode_frame(FeedFrame(after=3)), 100) == {"frame": "feed", "after": 3}
