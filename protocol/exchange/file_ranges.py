"""Defines the request and response for a byte range of shared files, which use a dedicated stream.

A response consists of a four-byte header length, a `FileRangeHeader`, and then the raw file bytes. This layout means
that neither node has to copy the file bytes.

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
    """A request to download the files of shared asset versions from their writer, concatenated in order.

    The versions must be inputs of the step that `permit` authorizes.

    Attributes:
        offset: the number of bytes to skip at the start of the first file.
        records: the permit and the records that it depends on.
    """

    permit: Digest
    versions: Annotated[tuple[Digest, ...], msgspec.Meta(min_length=1, max_length=KEYS_MAX)]
    offset: Natural = 0
    records: Annotated[tuple[RecordBytes, ...], msgspec.Meta(max_length=VOTE_REQUEST_RECORDS_MAX)] = ()


class FileRangeHeader(CanonicalStruct, frozen=True):
    """The header of a response to a download of shared files.

    The header contains either an error or the full size of each file in the response. The bytes that follow it depend
    on how much of the first file remains after the requested offset:

    - If too much remains for one response, the next `FILE_RANGE_BYTES` bytes of that file follow.
    - Otherwise, the rest of the first file follows, and then the other listed files in full.
    """

    sizes: Annotated[tuple[Natural, ...], msgspec.Meta(max_length=KEYS_MAX)] = ()
    problem: ProblemFrame | None = None

    def to_prefixed_bytes(self) -> bytes:
        """Encode this header with its length prefix, as it appears at the start of a response."""
        header = encode(self)
        return len(header).to_bytes(_LENGTH_BYTES) + header

    def compute_payload_length(self, offset: int) -> int:
        """Return the number of file bytes that follow this header in the response to a request with `offset`."""
        return min(FILE_RANGE_BYTES, sum(self.sizes) - offset) if self.sizes else 0


def parse_file_range_response(response: bytes, offset: int) -> tuple[FileRangeHeader, memoryview]:
    """Split the response to a file request with the given `offset` into its header and its file bytes.

    Raises:
        `DecodeError`: if the response is malformed, or if its length doesn't match its header.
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
