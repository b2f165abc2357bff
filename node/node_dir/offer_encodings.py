"""Migrates an offer from before 0.9.0, when Comity chose the encoding of an offered CSV file on every read."""

from __future__ import annotations

import codecs
from functools import partial
from pathlib import Path
from typing import Final

from comity.protocol.serialization.text_decoding import decode_blocks

_BLOCK_BYTES: Final = 65_536
"""The number of bytes to decode at a time, so that a large file isn't loaded into the node's memory."""


def find_former_encoding(path: Path, option: str) -> str:
    """Return the `--encoding` with which a file is read as earlier releases read it with `option`.

    Raises:
        OSError: if the file can't be read.
    """
    with path.open("rb") as file:
        start = file.read(4)
        file.seek(0)

        # The first bytes decided, if they could.
        if start in (codecs.BOM_UTF32_LE, codecs.BOM_UTF32_BE):
            return "utf-32"
        if start.startswith((b"PAR1", codecs.BOM_UTF8, codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
            return option
        if b"\0" in start:
            return option or ("utf-16-be" if start.startswith(b"\0") else "utf-16-le")

        # Otherwise, the option, or else CP1252, applied only to a file that wasn't UTF-8.
        try:
            pieces, _ = decode_blocks(iter(partial(file.read, _BLOCK_BYTES), b""))
            non_ascii_pieces = sum(not piece.isascii() for piece in pieces)
        except UnicodeError:
            return option or "cp1252"
    return "" if non_ascii_pieces else option
