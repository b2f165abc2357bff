"""Many rows of text as one array of bytes, and the pieces in it that may be contact data.

NumPy compares all bytes with a sign fifty times as fast as a regular expression reads them.
"""

from __future__ import annotations

from typing import Any, Final

import numpy as np

from comity.steps.tables.arrow import pa, pc
from comity.steps.tables.contact_patterns import (
    IBAN_LABELS,
    ROW_SEPARATOR,
    UNICODE_HYPHENS,
    normalize_typography,
)

_MARGIN: Final = 32
"""Row separators before and after the rows, so that each byte has neighbours. The longest look ahead is 26 bytes."""
_IBAN_CHARS_MIN: Final = 15
"""Norway has the shortest IBANs."""
_SEPARATOR: Final = ROW_SEPARATOR.encode()
_LABEL_ENDINGS: Final = np.array([label[-4:] for label in IBAN_LABELS], "S4").view("uint32")
_SPACE: Final = ord(" ")
_TYPOGRAPHIC_LEAD_BYTES: Final = b"\xc2\xe2\xe3\xef"
"""In UTF-8, each character that `normalize_typography` replaces starts with one of these bytes."""


class TextBytes:
    """Each mask has one truth value for each byte."""

    def __init__(self, rows: Any) -> None:
        lines = pa.LargeListArray.from_arrays([0, len(rows)], rows)
        joined = pc.binary_join(lines, pa.scalar(_SEPARATOR, pa.large_binary()))[0].as_py()
        original = b"".join((_SEPARATOR * _MARGIN, _decode_escapes(joined), _SEPARATOR * _MARGIN))
        self.data = _normalize_utf8_typography(original)
        self.signs: Any = np.frombuffer(self.data, "uint8")
        self.digit = _is_in_range(self.signs, "0", "9")
        self.letter = _is_in_range(self.signs | _SPACE, "a", "z")
        self.in_word = self.digit | self.letter
        self.unicode_hyphen = _build_unicode_hyphen_mask(original, self.signs)

    def find_positions(self, *masks: tuple[int, Any]) -> Any:
        """The places at which all masks hold, each at its distance from the place."""
        end = len(self.signs) - _MARGIN
        holds = np.ones(end - _MARGIN, bool)
        for distance, mask in masks:
            holds &= mask[_MARGIN + distance : end + distance]
        return np.flatnonzero(holds) + _MARGIN

    def extract_email_candidates(self) -> Any:
        """The words with an `@`."""
        places: Any = np.flatnonzero(self.signs == ord("@")) if b"@" in self.data else []
        return self._extract_words(places, with_groups=False)

    def extract_phone_candidates(self) -> Any:
        """The words with a `+` before a number, with the groups that follow."""
        if b"+" not in self.data:
            return self._extract_words([], with_groups=True)
        first = _is_in_range(self.signs, "1", "9") | (self.signs == ord("("))
        plus = np.flatnonzero(self.signs == ord("+"))
        spaced = plus[(self.signs[plus + 1] == _SPACE) & first[plus + 2]]
        places = np.sort(np.concatenate([plus[first[plus + 1]], spaced]))
        # The preceding word shows whether a free-standing plus sign is part of a sum.
        return self._extract_words(places, with_groups=True, joined=np.concatenate([spaced - 1, spaced + 1]))

    def extract_iban_candidates(self) -> Any:
        """Return the words that start with a country code and check digits, with the groups that follow."""
        letter, digit = self.letter, self.digit
        may_precede = ~self.in_word
        may_precede[2:] |= letter[2:] & letter[1:-1] & letter[:-2]
        places = self.find_positions((-1, may_precede), (0, letter), (1, letter), (2, ~letter), (3, digit))
        preceding = np.lib.stride_tricks.sliding_window_view(self.signs, 4)[places - 4] | _SPACE
        places = places[~letter[places - 1] | np.isin(preceding.ravel().view("uint32"), _LABEL_ENDINGS)]
        is_in_path = (self.signs[places - 1] == ord("/")) & (self.signs[places + 4] == ord("/"))
        places = places[~is_in_path]
        is_capital, in_word = self.signs[places] <= ord("Z"), self.in_word
        is_grouped = ~in_word[places + 5] & in_word[places + 9] & ~in_word[places + 10]
        places = places[digit[places + 2] | (digit[places + 4] & (is_capital | is_grouped))]
        for distance in range(len("DE"), _IBAN_CHARS_MIN):
            signs = self.signs[places + distance]
            places = places[
                self.in_word[places + distance] | _is_whitespace(signs) | _is_in_range(signs, "-", "/")
            ]
        return self._extract_words(places, with_groups=True, joined=places + len("DE"), multiline=True)

    def _extract_words(
        self, places: Any, *, with_groups: bool, joined: Any = None, multiline: bool = False
    ) -> Any:
        """Return the words at some positions, as an Arrow array.

        A space ends a word, unless its position is in `joined` or, `with_groups`, at most 11 bytes after a digit.
        With `multiline`, line breaks and tabs can separate groups too.
        """
        if not len(places):
            return pa.array([], pa.large_binary())
        is_end = (self.signs <= _SPACE) | (self.signs == ord('"'))
        if with_groups:
            is_near = self.digit.copy()
            for distance in (1, 2, 4, 4):
                is_near[distance:] = is_near[distance:] | is_near[:-distance]
            is_end &= ~(is_near & (_is_whitespace(self.signs) if multiline else self.signs == _SPACE))
        if joined is not None:
            is_end[joined] &= self.signs[joined] != _SPACE
        ends: Any = np.flatnonzero(is_end)
        after: Any = ends.searchsorted(places)
        after = after[np.diff(after, prepend=0) > 0]
        bounds = np.column_stack([ends[after - 1] + 1, ends[after]]).astype("int64").ravel()
        buffers = [None, pa.py_buffer(bounds), pa.py_buffer(self.data)]
        with_gaps = pa.Array.from_buffers(pa.large_binary(), len(bounds) - 1, buffers)
        return with_gaps.take(np.arange(0, len(bounds), 2))


def _is_in_range(signs: Any, first: str, last: str) -> Any:
    return signs - np.uint8(ord(first)) <= ord(last) - ord(first)


def _is_whitespace(signs: Any) -> Any:
    return (signs == _SPACE) | _is_in_range(signs, "\t", "\r")


def _build_unicode_hyphen_mask(original: bytes, normalized: Any) -> Any:
    """Return a mask of the normalized bytes that were Unicode hyphens."""
    spaced = original
    if len(original) != len(normalized):
        for hyphen in UNICODE_HYPHENS:
            spaced = spaced.replace(hyphen.encode(), b" ")
    if len(spaced) == len(original):
        return np.zeros(len(normalized), bool)
    return np.frombuffer(_normalize_utf8_typography(spaced), "uint8") != normalized


def _decode_escapes(data: bytes) -> bytes:
    """Decode JSON escapes and the `%40` of URLs. Most text has neither."""
    if b"\\" in data:
        # JSON within JSON has doubled its backslashes, once or twice.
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
