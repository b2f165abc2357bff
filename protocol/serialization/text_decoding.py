"""Decodes text files: UTF-8, or UTF-16 with a byte order mark, unless an option specifies another encoding."""

from __future__ import annotations

import codecs
import importlib
from collections.abc import Iterable, Iterator
from typing import Any

from comity.protocol.errors import ConfigError

webencodings: Any = importlib.import_module("webencodings")


def decode_text(data: bytes, source: str) -> str:
    """Decode a file that has no encoding option. `source` is the name to show in error messages.

    Raises:
        `ConfigError`: if the file is not text in one of the two encodings. The message reports the line.
    """
    advice = "Save it with UTF-8 encoding."
    try:
        text: str = webencodings.decode(data, "utf-8", "strict")[0]
    except UnicodeDecodeError as exc:
        line = exc.object.count(b"\n", 0, exc.start) + 1
        raise ConfigError(f"{source}:{line}: the file is not valid {exc.encoding.upper()}. {advice}") from exc
    if "\0" in text:
        line = text.count("\n", 0, text.index("\0")) + 1
        raise ConfigError(f"{source}:{line}: the file contains a NUL character. {advice}")
    return text


def decode_blocks(blocks: Iterable[bytes], encoding: str = "") -> tuple[Iterator[str], str]:
    """Decode a file piece by piece. `encoding` is one of Python's codec names, and a byte order mark overrides it.

    Returns:
        The pieces of text, and the name of the encoding in use.

    Raises:
        UnicodeError: if the bytes are invalid. Reading a piece may raise this error too.
    """
    codec = codecs.lookup(encoding or "utf-8")
    if codec.name == "utf-32":
        # webencodings would mistake this codec's byte order mark for that of UTF-16.
        return codecs.iterdecode(blocks, codec.name), codec.name
    pieces, used = webencodings.iter_decode(blocks, webencodings.Encoding(codec.name, codec), "strict")
    return pieces, used.name.removesuffix("-sig")
