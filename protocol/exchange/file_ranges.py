"""The request for a range of shared files, and its answer. They travel on a stream of their own.

An answer is the length of a `FileRangeHeader` in four bytes, that form, and then the bytes. So no node has to copy them.

Spec: docs/spec/sharing.md.
"""

from __future__ import annotations

from typing import Annotated, Final

import msgspec

from comity.protocol.errors import DecodeError
from comity.protocol.exchange.frames import ProblemFrame, RecordBytes
from comity.protocol.limits import FILE_RANGE_BYTES, KEYS_MAX, VOTE_REQUEST_RECORDS_MAX
from comity.protocol.serialization.encoding import CanonicalStruct, decode, encode
from comity.protocol.serialization.identifiers import Digest, Natural

_LENGTH_BYTES: Final = 4
_HEADER_BYTES_MAX: Final = 16 * KEYS_MAX


class FileRangeRequest(CanonicalStruct, frozen=True):
    """Please send the files of these versions of yours, one after the other. This permit names them as inputs.

    Attributes:
        offset: the bytes of the first file that are not wanted.
        records: the permit, and the records on which it rests.
    """

    permit: Digest
    versions: Annotated[tuple[Digest, ...], msgspec.Meta(min_length=1, max_length=KEYS_MAX)]
    offset: Natural = 0
    records: Annotated[tuple[RecordBytes, ...], msgspec.Meta(max_length=VOTE_REQUEST_RECORDS_MAX)] = ()


class FileRangeHeader(CanonicalStruct, frozen=True):
    """The whole sizes of the files that an answer has bytes of, or why it has none.

    It has `FILE_RANGE_BYTES` of the first file, or else the rest of that file and the whole of the others.
    """

    sizes: Annotated[tuple[Natural, ...], msgspec.Meta(max_length=KEYS_MAX)] = ()
    problem: ProblemFrame | None = None

    def to_prefixed_bytes(self) -> bytes:
        """The first bytes of the answer."""
        header = encode(self)
        return len(header).to_bytes(_LENGTH_BYTES) + header

    def compute_payload_length(self, offset: int) -> int:
        """The number of bytes that follow the heading."""
        return min(FILE_RANGE_BYTES, sum(self.sizes) - offset) if self.sizes else 0


def parse_file_range_response(response: bytes, offset: int) -> tuple[FileRangeHeader, memoryview]:
    """The form and the bytes of the answer to a request with this offset.

    Raises:
        DecodeError: the answer is malformed, or has more or fewer bytes than its form says.
    """
    end = _LENGTH_BYTES + int.from_bytes(response[:_LENGTH_BYTES])
    header = decode(response[_LENGTH_BYTES:end], FileRangeHeader, _HEADER_BYTES_MAX)
    data = memoryview(response)[end:]
    if bool(header.sizes) == (header.problem is not None):
        raise DecodeError("a response must contain either files or an error")
    if len(data) != header.compute_payload_length(offset):
        raise DecodeError(
            f"the response declares {header.compute_payload_length(offset)} bytes of file data but contains {len(data)}"
        )
    if len(header.sizes) > 1 and sum(header.sizes) - offset > FILE_RANGE_BYTES:
        raise DecodeError("a response with multiple files must not contain a partial file")
    return header, data
