"""Counts the card numbers in a column, by their share of its long numbers: one random number in ten passes Luhn."""

from __future__ import annotations

import importlib
import re
from collections.abc import Collection
from typing import Any, Final

import numpy as np

from comity.node.client.column_forms import FINDINGS_MAX

_START: Final = r"[2-9](?<![0-9A-Za-z+].)(?<![0-9][.-].)(?!(?<=2)0)[0-9]{3}"
"""No part of a word or of a fraction. Times begin with 1 or 20, and cards do not."""
_FORMS: Final = (
    re.compile(_START + r"[0-9]{10,12}(?![0-9A-Za-z])"),
    re.compile(_START + r"[ -](?:[0-9]{4}[ -][0-9]{4}[ -][0-9]{4}|[0-9]{6}[ -][0-9]{4,5})(?!-?[0-9A-Za-z])"),
)
"""Bare digits, and groups as on a card. Each form has its own share, so order numbers hide no card in groups."""
_ISSUED: Final = re.compile(r"(2[2-7]|35|[456]\d)\d{14}|3[47]\d{13}|3[0689]\d{12}")
"""Mastercard, Mir, JCB, Visa, Maestro, Discover and UnionPay; American Express; Diners Club."""
_SURE_FROM: Final = 20
"""So many cards count from a quarter of the numbers on. Chance gives that in one of 10,000 columns, at most."""
_SAMPLE: Final = 4 * FINDINGS_MAX
"""Distinct numbers that are kept: those with the smallest hashes. A quarter of them reach the highest count."""
_MIXER: Final = 0x9E3779B97F4A7C15
"""An odd factor, so that each number has a hash of its own, which gives the number back."""
_UNMIXER: Final = pow(_MIXER, -1, 2**64)


class CardNumbers:
    """The numbers of 14 to 16 digits in the texts of one column. `harmless` has numbers that are left out."""

    def __init__(self, harmless: Collection[str]) -> None:
        self._harmless = harmless
        self._hashes: list[Any] = [np.zeros(0, "uint64") for _ in _FORMS]

    def add(self, text: str) -> None:
        for place, form in enumerate(_FORMS):
            digits = ",".join(form.findall(text)).replace(" ", "").replace("-", "")
            hashes = np.fromstring(digits, "uint64", sep=",") * np.uint64(_MIXER)
            kept = self._hashes[place]
            if len(kept) == _SAMPLE:
                hashes = hashes[hashes < kept[-1]]
            self._hashes[place] = np.union1d(kept, hashes)[:_SAMPLE]

    def count(self) -> int:
        """The distinct cards in the sample; 0 if chance explains them."""
        cards = set[str]()
        for hashes in self._hashes:
            numbers = set(map(str, (hashes * np.uint64(_UNMIXER)).tolist())).difference(self._harmless)
            valid = list(filter(_is_card, numbers))
            one_in = 4 if len(valid) >= _SURE_FROM else 2
            if one_in * len(valid) >= len(numbers):
                cards.update(valid)
        return len(cards)


def _is_card(number: str) -> bool:
    if not _ISSUED.fullmatch(number):
        return False
    return bool(importlib.import_module("stdnum.luhn").is_valid(number))
