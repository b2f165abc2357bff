"""Counts the card numbers in a column, by their share of its long numbers: one random number in ten passes Luhn."""

from __future__ import annotations

import importlib
import re
from collections.abc import Collection
from typing import Any, Final

import numpy as np

from comity.node.client.column_forms import FINDINGS_MAX
from comity.steps.tables.text_bytes import TextBytes

_BARE: Final = ((14,), (15,), (16,))
_GROUPED: Final = ((4, 4, 4, 4), (4, 6, 5), (4, 6, 4))
"""The digits in each group. Bare and grouped numbers have separate shares, so order numbers hide no card in groups."""
_ALWAYS_DIGITS: Final = (0, 3, 5, 8, 10, 13)
"""Some places at which all of these forms have a digit. They rule out most other text."""
_ISSUED: Final = re.compile(r"(2[2-7]|35|[456]\d)\d{14}|3[47]\d{13}|3[0689]\d{12}")
"""Mastercard, Mir, JCB, Visa, Maestro, Discover and UnionPay; American Express; Diners Club."""
_SURE_FROM: Final = 20
"""So many cards count from a quarter of the numbers on, and fewer from a half. Chance then gives one in 10,000."""
_SAMPLE: Final = 4 * FINDINGS_MAX
"""Distinct numbers that are kept: those that `_MIXER` makes smallest. A quarter of them reach the highest count."""
_BASE: Final = 10
_MIXER: Final = 0x9E3779B97F4A7C15
"""An odd factor modulo 2**64. It shuffles the numbers, and its inverse gives them back."""
_UNMIXER: Final[int] = pow(_MIXER, -1, 2**64)


class CardNumbers:
    """The numbers of 14 to 16 digits in the texts of one column. `harmless` has numbers that are left out."""

    def __init__(self, harmless: Collection[str]) -> None:
        self._harmless = harmless
        self._samples: dict[tuple[tuple[int, ...], ...], Any] = {
            forms: np.zeros(0, "uint64") for forms in (_BARE, _GROUPED)
        }

    def add(self, text: TextBytes) -> None:
        starts = _starts(text)
        for forms, kept in self._samples.items():
            places = starts[text.digit[starts + 4] == (forms is _BARE)]
            if not len(places):
                continue
            mixed = np.concatenate([_numbers(text, places, groups) for groups in forms]) * np.uint64(_MIXER)
            if len(kept) == _SAMPLE:
                mixed = mixed[mixed < kept[-1]]
            # `np.union1d` takes ten times as long.
            mixed = np.sort(np.concatenate([kept, mixed]))
            self._samples[forms] = np.delete(mixed, np.flatnonzero(mixed[1:] == mixed[:-1]))[:_SAMPLE]

    def count(self) -> int:
        """The distinct cards in the samples; 0 if chance explains them."""
        cards = set[str]()
        for mixed in self._samples.values():
            sample = (mixed * np.uint64(_UNMIXER)).tolist()
            numbers = set(map(str, sample)).difference(self._harmless)
            valid = list(filter(_is_card, numbers))
            one_in = 4 if len(valid) >= _SURE_FROM else 2
            if one_in * len(valid) >= len(numbers):
                cards.update(valid)
        return len(cards)


def _starts(text: TextBytes) -> Any:
    """The places at which a long number begins that is no part of something else."""
    signs, digit = text.signs, text.digit
    starts = text.places((-1, ~text.in_word), *((distance, digit) for distance in _ALWAYS_DIGITS))
    first, before = signs[starts], signs[starts - 1]
    is_time = (first <= ord("1")) | ((first == ord("2")) & (signs[starts + 1] == ord("0")))
    starts = starts[~is_time & (before != ord("+"))]
    before = signs[starts - 1]
    is_fraction = digit[starts - 2] & ((before == ord(".")) | (before == ord("-")))
    # Such as the second group of an IBAN.
    is_later_group = (before == ord(" ")) & ~digit[starts + 4] & digit[starts - 2] & digit[starts - 3]
    is_later_group &= text.in_word[starts - 4] & text.in_word[starts - 5] & ~text.in_word[starts - 6]
    return starts[~(is_fraction | is_later_group)]


def _numbers(text: TextBytes, starts: Any, groups: tuple[int, ...]) -> Any:
    """The numbers that begin at some places and have these groups."""
    form = " ".join("0" * digits for digits in groups)
    starts = starts[text.digit[starts + len(form) - 1] & ~text.in_word[starts + len(form)]]
    if not len(starts):
        return np.zeros(0, "uint64")
    if len(groups) > 1:
        # A UUID goes on.
        starts = starts[(text.signs[starts + len(form)] != ord("-")) | ~text.in_word[starts + len(form) + 1]]
    columns = np.lib.stride_tricks.sliding_window_view(text.signs, len(form))[starts].T.copy()
    is_gap = np.array([sign == " " for sign in form])
    digits, gaps = columns[~is_gap] - np.uint8(ord("0")), columns[is_gap]
    has_form = (digits < _BASE).all(axis=0) & ((gaps == ord(" ")) | (gaps == ord("-"))).all(axis=0)
    powers = _BASE ** np.arange(len(digits), dtype="uint64")[::-1]
    return np.einsum("d,dn->n", powers, digits)[has_form]


def _is_card(number: str) -> bool:
    if not _ISSUED.fullmatch(number):
        return False
    return bool(importlib.import_module("stdnum.luhn").is_valid(number))
