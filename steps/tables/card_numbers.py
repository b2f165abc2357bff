"""Counts the payment card numbers in a column.

A card number is recognized by its Luhn checksum, but one in ten random numbers has a valid checksum too. Matches
therefore count only if they make up a large enough share of the column's numbers with a similar length and grouping.
"""

from __future__ import annotations

import importlib
import re
from collections.abc import Collection
from itertools import filterfalse
from typing import Any, Final

import numpy as np

from comity.node.client.column_schemas import FINDINGS_MAX
from comity.steps.tables.text_bytes import TextBytes

_LAYOUTS: Final = (
    ("0" * 13,),
    ("0" * 14, "0" * 15, "0" * 16),
    ("0" * 17, "0" * 18),
    ("0" * 19,),
    ("0000 0000 0000 0000", "0000 000000 00000", "0000 000000 0000"),
    ("0000 0000 0000 0", "0000 0000 00000", "0000 000 000 000"),
    ("0000 0000 0000 0000 000", "000000 0000000000000"),
    ("0000.0000.0000.0000", "0000  0000  0000  0000", "0000   0000   0000   0000"),
)
"""The digit groupings of card numbers. A zero matches any digit, and a space also matches a hyphen. The share of valid
cards is computed separately for each inner tuple, so that order numbers or IDs in one layout don't hide cards in
another.
"""
_ISSUER_PATTERN: Final = re.compile(
    r"(2[2-7]|35|[456]\d)\d{14}|3[47]\d{13}|3[0689]\d{12}|4\d{12}|62\d{15,16}|(220|35\d|5[0678]\d|[46]\d\d)\d{16}"
)
"""Matches issued prefixes and lengths. The alternatives are: most networks, American Express, Diners Club, older Visa
cards, UnionPay, and the networks that issue 19 digits.
"""
_EAN_DIGITS: Final = 13
_LOWER_THRESHOLD_COUNT: Final = 20
"""With at least this many valid cards, they need to make up only a quarter of the numbers instead of half. The chance
of a false positive is then one in 10,000.
"""
_SAMPLE_SIZE: Final = 4 * FINDINGS_MAX
"""The number of distinct numbers to sample, namely those that are smallest after multiplying by `_MIXER`. A quarter of
the sample is enough to reach the highest reported count.
"""
_BASE: Final = 10
_MIXER: Final = 0x9E3779B97F4A7C15
"""An odd multiplier modulo 2**64 that permutes the numbers. Multiplying by its inverse restores them."""
_UNMIXER: Final[int] = pow(_MIXER, -1, 2**64)


class CardNumberCounter:
    """A counter of payment card numbers (13 to 19 digits) in the strings of one column.

    The numbers in `harmless` are ignored.
    """

    def __init__(self, harmless: Collection[str]) -> None:
        self._harmless = harmless
        self._samples: dict[tuple[str, ...], Any] = {layouts: np.zeros(0, "uint64") for layouts in _LAYOUTS}

    def add(self, text: TextBytes) -> None:
        starts = _find_number_starts(text)
        if not len(starts):
            return
        is_bare = text.digit[starts + 4]
        bare = starts[is_bare]
        grouped = starts[~is_bare]
        for layouts, sample in self._samples.items():
            numbers = [
                _read_numbers(text, bare if layout[4] == "0" else grouped, layout) for layout in layouts
            ]
            mixed = np.concatenate(numbers) * np.uint64(_MIXER)
            if not len(mixed):
                continue
            if len(sample) == _SAMPLE_SIZE:
                mixed = mixed[mixed < sample[-1]]
            # Sort and deduplicate directly, because `np.union1d` takes ten times as long.
            mixed = np.sort(np.concatenate([sample, mixed]))
            self._samples[layouts] = np.delete(mixed, np.flatnonzero(mixed[1:] == mixed[:-1]))[:_SAMPLE_SIZE]

    def count(self) -> int:
        """Return the number of distinct card numbers in a sample of the column's 13- to 19-digit numbers.

        The result is 0 if so few numbers pass the card checksum that they could have passed by chance.
        """
        cards = set[str]()
        for mixed in self._samples.values():
            sample = (mixed * np.uint64(_UNMIXER)).tolist()
            numbers = set(filterfalse(_is_ean, map(str, sample))).difference(self._harmless)
            valid = list(filter(_is_card_number, numbers))
            one_in = 4 if len(valid) >= _LOWER_THRESHOLD_COUNT else 2
            if one_in * len(valid) >= len(numbers):
                cards.update(valid)
        return len(cards)


def _find_number_starts(text: TextBytes) -> Any:
    """Return the byte offsets in `text` where a possible payment card number starts.

    Digits that belong to a timestamp, or to a longer word or identifier, are skipped.
    """
    chars = text.chars
    digit = text.digit
    # Every layout has digits at these offsets, which rules out most other text.
    pair = text.digit_pair
    starts = text.find_positions((0, pair), (2, pair), (7, digit), without=[(-1, text.in_word)])
    first = chars[starts]
    before = chars[starts - 1]
    is_time = (first <= ord("1")) | ((first == ord("2")) & (chars[starts + 1] == ord("0")))
    starts = starts[~is_time & (before != ord("+"))]
    before = chars[starts - 1]
    is_fraction = digit[starts - 2] & ((before == ord(".")) | (before == ord("-")))
    # A Unicode hyphen continues a number only if it also separates the following groups.
    is_fraction &= ~text.unicode_hyphen[starts - 1] | text.unicode_hyphen[starts + 4]
    # Skip a later digit group of a longer identifier, such as the second group of an IBAN.
    is_later_group = (before == ord(" ")) & ~digit[starts + 4] & digit[starts - 2] & digit[starts - 3]
    is_later_group &= text.in_word[starts - 4] & text.in_word[starts - 5] & ~text.in_word[starts - 6]
    return starts[~(is_fraction | is_later_group)]


def _read_numbers(text: TextBytes, starts: Any, layout: str) -> Any:
    """Parse the numbers that begin at the byte offsets `starts` in `text`, keeping those in a given format.

    `layout` shows the required digit grouping with zeros, such as `0000 0000 0000 0000`.
    """
    starts = starts[text.digit[starts + len(layout) - 1] & ~text.in_word[starts + len(layout)]]
    if not len(starts):
        return np.zeros(0, "uint64")
    if not layout.isdigit():
        # Skip the start of a longer ID. Programs write such IDs with ASCII hyphens.
        ends = starts + len(layout)
        starts = starts[(text.chars[ends] != ord("-")) | text.unicode_hyphen[ends] | ~text.in_word[ends + 1]]
    if wide_gap := re.search("  +", layout):
        # Skip the later groups of a longer number, without letting one row affect the next.
        before = [text.chars[starts - distance] >= ord(" ") for distance in range(1, len(wide_gap[0]) + 1)]
        starts = starts[~(text.digit[starts - len(before) - 1] & np.all(before, axis=0))]
    columns = np.lib.stride_tricks.sliding_window_view(text.chars, len(layout))[starts].T.copy()
    is_gap = np.array([char != "0" for char in layout])
    digits = columns[~is_gap] - np.uint8(ord("0"))
    gaps = columns[is_gap]
    is_separator = gaps == ord(".") if "." in layout else (gaps == ord(" ")) | (gaps == ord("-"))
    matches_layout = (digits < _BASE).all(axis=0) & is_separator.all(axis=0)
    powers = _BASE ** np.arange(len(digits), dtype="uint64")[::-1]
    return np.einsum("d,dn->n", powers, digits)[matches_layout]


def _is_ean(number: str) -> bool:
    """Check whether a number is a valid EAN-13 product code or ISBN.

    German and Japanese product codes start with 4, so they could be mistaken for Visa cards.
    """
    return len(number) == _EAN_DIGITS and bool(importlib.import_module("stdnum.ean").is_valid(number))


def _is_card_number(number: str) -> bool:
    if not _ISSUER_PATTERN.fullmatch(number):
        return False
    return bool(importlib.import_module("stdnum.luhn").is_valid(number))
