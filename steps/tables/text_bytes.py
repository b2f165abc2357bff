"""Joins many rows of text into one byte array, and extracts the snippets that may be contact data.

NumPy compares every byte with a character fifty times as fast as a regular expression scans the same bytes.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final, cast

import numpy as np

from comity.steps.tables.arrow import pa, pc
from comity.steps.tables.contact_patterns import (
    IBAN_LABELS,
    ROW_SEPARATOR,
    UNICODE_HYPHENS,
    normalize_typography,
)

_MARGIN: Final = 32
"""The number of row separators that pad each end of the text, so that every byte has neighbors. The longest lookahead
is 26 bytes.
"""
_IBAN_CHARS_MIN: Final = 15
"""The length of Norway's IBANs, which are the shortest."""
_SEPARATOR: Final = ROW_SEPARATOR.encode()
_LABEL_SUFFIXES: Final = np.array([label[-4:] for label in IBAN_LABELS], "S4").view("uint32")
_SPACE: Final = ord(" ")
_TYPOGRAPHIC_LEAD_BYTES: Final = b"\xc2\xe2\xe3\xef"
"""In UTF-8, every character that `normalize_typography` replaces starts with one of these bytes."""


class TextBytes:
    """Rows of text joined into one normalized byte array, with per-byte Boolean masks such as `digit` and `letter`."""

    def __init__(self, rows: Any) -> None:
        lines = pa.LargeListArray.from_arrays([0, len(rows)], rows)
        joined = pc.binary_join(lines, pa.scalar(_SEPARATOR, pa.large_binary()))[0].as_py()
        original = b"".join((_SEPARATOR * _MARGIN, _decode_escapes(joined), _SEPARATOR * _MARGIN))
        self.data = _normalize_utf8_typography(original)
        self.chars: Any = np.frombuffer(self.data, "uint8")
        self.digit = _is_in_range(self.chars, "0", "9")
        self._lower = self.chars | _SPACE
        self.letter = _is_in_range(self._lower, "a", "z")
        self.in_word = self.digit | self.letter
        # This mask is true at the first of two digits.
        self.digit_pair = self.digit[:-1] & self.digit[1:]
        self.unicode_hyphen = _build_unicode_hyphen_mask(original, self.chars)

    def find_positions(self, *masks: tuple[int, Any], without: Sequence[tuple[int, Any]] = ()) -> Any:
        """Return each byte position `p` for which `mask[p + offset]` is true for every `(offset, mask)` pair.

        Each mask costs a pass over the text, so pass only enough of them to rule out most positions.

        Args:
            without: Pairs for which `mask[p + offset]` must be false.
        """
        end = len(self.chars) - _MARGIN
        first, second, *others = (mask[_MARGIN + distance : end + distance] for distance, mask in masks)
        matches = first & second
        for mask in others:
            matches &= mask
        for distance, mask in without:
            np.greater(matches, mask[_MARGIN + distance : end + distance], out=matches)
        return np.flatnonzero(matches) + _MARGIN

    def extract_email_candidates(self) -> Any:
        """Return the words that contain `@`."""
        positions: Any = np.flatnonzero(self.chars == ord("@")) if b"@" in self.data else []
        return self._extract_words(positions, with_groups=False)

    def extract_phone_candidates(self) -> Any:
        """Return the snippets that may be international phone numbers.

        A snippet is a word that has a `+` before a number, plus any groups of digits that follow the word.
        """
        if b"+" not in self.data:
            return self._extract_words([], with_groups=True)
        first = _is_in_range(self.chars, "1", "9") | (self.chars == ord("("))
        plus = np.flatnonzero(self.chars == ord("+"))
        spaced = cast("Any", plus[(self.chars[plus + 1] == _SPACE) & first[plus + 2]])
        attached = cast("Any", plus[first[plus + 1]])
        positions = np.sort(np.concatenate([attached, spaced]))
        # Include the preceding word, which shows whether a free-standing plus sign is part of a sum.
        return self._extract_words(
            positions, with_groups=True, joined=np.concatenate([spaced - 1, spaced + 1])
        )

    def extract_iban_candidates(self) -> Any:
        """Return the snippets that may be IBANs.

        A snippet is a word that starts with a country code and check digits, plus any groups of characters that follow
        the word, as in `DE89 3704 0044`.
        """
        letter = self.letter
        digit = self.digit
        in_word = self.in_word
        positions = self.find_positions(
            (0, letter), (1, letter), (3, digit), without=[(-1, digit), (2, letter)]
        )

        # Prose often has a word before a number, so first check how the check digits are written.
        is_capital = self.chars.take(positions) <= ord("Z")
        is_grouped = in_word[9:].take(positions) & ~(
            in_word[5:].take(positions) | in_word[10:].take(positions)
        )
        is_detached = digit[4:].take(positions) & (is_capital | is_grouped)
        positions = positions[digit[2:].take(positions) | is_detached]

        # Only a label may be attached to the country code.
        preceding = np.lib.stride_tricks.sliding_window_view(self._lower, 4)[positions - 4]
        positions = positions[
            ~letter[positions - 1] | np.isin(preceding.ravel().view("uint32"), _LABEL_SUFFIXES)
        ]
        is_in_path = (self.chars[positions - 1] == ord("/")) & (self.chars[positions + 4] == ord("/"))
        positions = positions[~is_in_path]
        for distance in range(len("DE"), _IBAN_CHARS_MIN):
            if not len(positions):
                break
            chars = self.chars[positions + distance]
            positions = positions[
                self.in_word[positions + distance] | _is_whitespace(chars) | _is_in_range(chars, "-", "/")
            ]
        return self._extract_words(positions, with_groups=True, joined=positions + len("DE"), multiline=True)

    def extract_ssn_candidates(self) -> Any:
        """Return the rows that may contain a US Social Security number, because they have its layout or its label."""
        pair = self.digit_pair
        positions = self.find_positions((1, pair), (4, pair), (7, pair), without=[(6, self.digit)])
        for distance in (3, 6):
            gaps = self.chars[positions + distance]
            positions = positions[(gaps == ord("-")) | (gaps == _SPACE)]
        positions = positions[self.digit[positions] & pair[positions + 9]]

        # A label starts with `ssn` or `soc`.
        lower = self._lower
        is_s = lower == ord("s")
        ssn = self.find_positions((0, is_s), (1, is_s))
        soc = self.find_positions((0, is_s), (2, lower == ord("c")))
        labels = [ssn[lower[ssn + 2] == ord("n")], soc[lower[soc + 1] == ord("o")]]
        positions = np.concatenate([positions, *labels])
        if not len(positions):
            return pa.array([], pa.large_binary())
        return self._split_around(np.sort(positions), self.chars == ord(ROW_SEPARATOR))

    def _extract_words(
        self, positions: Any, *, with_groups: bool, joined: Any = None, multiline: bool = False
    ) -> Any:
        """Return the words that contain the given byte positions, as an Arrow array.

        A space normally ends a word, except in these cases:

        - The space's position is listed in `joined`.
        - `with_groups` is true, and the space comes at most 11 bytes after a digit. This keeps a number such as
          `+49 30 1234` in one piece. If `multiline` is also true, line breaks and tabs are treated like spaces in this
          rule.
        """
        if not len(positions):
            return pa.array([], pa.large_binary())
        is_end = (self.chars <= _SPACE) | (self.chars == ord('"'))
        if with_groups:
            is_near = self.digit.copy()
            for distance in (1, 2, 4, 4):
                is_near[distance:] = is_near[distance:] | is_near[:-distance]
            is_end &= ~(is_near & (_is_whitespace(self.chars) if multiline else self.chars == _SPACE))
        if joined is not None:
            is_end[joined] &= self.chars[joined] != _SPACE
        return self._split_around(positions, is_end)

    def _split_around(self, positions: Any, is_end: Any) -> Any:
        """Split the text at the bytes in the mask `is_end`, and return the parts that contain the sorted positions."""
        ends: Any = np.flatnonzero(is_end)
        after: Any = ends.searchsorted(positions)
        after = after[np.diff(after, prepend=0) > 0]
        bounds = np.column_stack([ends[after - 1] + 1, ends[after]]).astype("int64").ravel()
        buffers = [None, pa.py_buffer(bounds), pa.py_buffer(self.data)]
        with_gaps = pa.Array.from_buffers(pa.large_binary(), len(bounds) - 1, buffers)
        return with_gaps.take(np.arange(0, len(bounds), 2))


def _is_in_range(chars: Any, first: str, last: str) -> Any:
    offsets = chars - np.uint8(ord(first))
    # Reusing the memory keeps it in the CPU cache.
    return np.less_equal(offsets, ord(last) - ord(first), out=offsets.view(bool))


def _is_whitespace(chars: Any) -> Any:
    return (chars == _SPACE) | _is_in_range(chars, "\t", "\r")


def _build_unicode_hyphen_mask(original: bytes, normalized: Any) -> Any:
    """Return a mask of the bytes in the normalized text that were Unicode hyphens in the original text."""
    spaced = original
    if len(original) != len(normalized):
        for hyphen in UNICODE_HYPHENS:
            spaced = spaced.replace(hyphen.encode(), b" ")
    if len(spaced) == len(original):
        return np.zeros(len(normalized), bool)
    return np.frombuffer(_normalize_utf8_typography(spaced), "uint8") != normalized


def _decode_escapes(data: bytes) -> bytes:
    """Decode JSON escapes and URL-encoded `@` signs (`%40`). Most text has neither."""
    if b"\\" in data:
        # JSON that is nested in JSON has its backslashes doubled, once or twice.
        data = data.replace(b"\\\\", b"\\").replace(b"\\\\", b"\\")
        data = data.replace(b"\\n", b"\n").replace(b"\\r", b"\n").replace(b"\\t", b"\n")
        data = data.replace(b"\\b", b"\n").replace(b"\\f", b"\n").replace(b"\\/", b"/")
        if b"\\u" in data:
            escaped = data.decode(errors="replace").encode("raw_unicode_escape")
            data = escaped.decode("raw_unicode_escape", "replace").encode(errors="replace")
    if b"%" in data:
        data = data.replace(b"%40", b"@")
    return data


def _normalize_utf8_typography(data: bytes) -> bytes:
    if any(byte in data for byte in _TYPOGRAPHIC_LEAD_BYTES):
        data = normalize_typography(data.decode(errors="replace")).encode()
    return data
