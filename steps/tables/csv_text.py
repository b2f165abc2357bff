"""Streams the text of a CSV file, and checks its encoding and the length of its lines."""

from __future__ import annotations

import io
from collections.abc import Callable, Iterator
from functools import partial
from itertools import islice
from typing import Any, BinaryIO, Final

from comity.protocol.serialization.text_decoding import decode_blocks
from comity.steps.tables import csv_cells
from comity.steps.tables.formats import FileFormatError

_BLOCK_BYTES: Final = 65_536
"""The number of bytes to decode at a time. Larger blocks are slower, because they don't fit in the CPU's cache."""
_ENCODING_ADVICE: Final = (
    'Set `encoding` to the file\'s encoding, such as `encoding = "utf-16-le"` for UTF-16 without a byte order'
    ' mark, or `encoding = "cp1252"` for Western European Windows.'
)


class _Utf8Stream(io.RawIOBase):
    """Presents pieces of text as a file, so that `io.TextIOWrapper` can split them into lines."""

    def __init__(self, pieces: Iterator[str]) -> None:
        self._pieces = pieces
        self._piece = io.BytesIO()

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        if size := self._piece.readinto(buffer):
            return size
        self._piece = io.BytesIO(next(self._pieces, "").encode())
        return self._piece.readinto(buffer)


def open_text(open_bytes: Callable[[], BinaryIO], encoding: str) -> io.TextIOWrapper:
    """Return a text stream over a file that preserves its line endings."""
    pieces, _ = decode_blocks(_iter_blocks(open_bytes), encoding)
    return io.TextIOWrapper(io.BufferedReader(_Utf8Stream(pieces), _BLOCK_BYTES), "utf-8", newline="")


def validate_text(open_bytes: Callable[[], BinaryIO], encoding: str) -> str:
    """Check a whole file before any time is spent on parsing it, and return the name of its encoding.

    Raises:
        `FileFormatError`: if the file isn't text in that encoding, or a line exceeds `ROW_BYTES_MAX`.
    """
    used = encoding or "utf-8"
    valid_pieces = 0
    line_length = 0
    try:
        pieces, used = decode_blocks(_iter_blocks(open_bytes), encoding)
        for piece in pieces:
            text = piece.replace("\r", "\n")
            first_break = text.find("\n")
            line_length += len(text) if first_break < 0 else first_break
            if line_length > csv_cells.ROW_BYTES_MAX:
                line = _count_lines(open_bytes, encoding, valid_pieces)
                raise csv_cells.build_long_row_error(f"Line {line}")
            if first_break >= 0:
                line_length = len(text) - 1 - text.rfind("\n")
            valid_pieces += 1
    except UnicodeError as exc:
        line = _count_lines(open_bytes, encoding, valid_pieces)
        if isinstance(exc, UnicodeDecodeError):
            line += exc.object.count(b"\n", 0, exc.start)
        raise FileFormatError(
            f"Line {line} of the CSV file is not valid {used.upper()}.", _ENCODING_ADVICE, "encoding"
        ) from None

    # With the wrong encoding, a garbled column name or ID would match no rule.
    if "\0" in next(filter(str.strip, open_text(open_bytes, encoding)), ""):
        raise FileFormatError(
            "The CSV file starts with NUL characters, so it is either binary or in another encoding.",
            'Export the table as CSV, or set `encoding`, such as `encoding = "utf-16-le"`.',
            "encoding",
        )
    return used


def _iter_blocks(open_bytes: Callable[[], BinaryIO]) -> Iterator[bytes]:
    return iter(partial(open_bytes().read, _BLOCK_BYTES), b"")


def _count_lines(open_bytes: Callable[[], BinaryIO], encoding: str, valid_pieces: int) -> int:
    """Return the number of the line on which the first `valid_pieces` pieces of a file's text end."""
    if not valid_pieces:
        return 1
    pieces, _ = decode_blocks(_iter_blocks(open_bytes), encoding)
    return 1 + sum(piece.count("\n") for piece in islice(pieces, valid_pieces))
