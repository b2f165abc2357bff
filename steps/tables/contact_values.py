"""Scans columns for contact and account data, and classifies individual values by their format.

Contact and account data means email addresses, phone numbers, IBANs, card numbers, and US Social Security numbers.
`steps/tables/text_bytes.py` extracts the snippets that might contain such data, and `steps/tables/contact_patterns.py`
parses only those snippets.

Importing this module imports pyarrow.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import suppress
from itertools import pairwise
from typing import Any, Final

import numpy as np

from comity.node.client.column_schemas import FINDINGS_MAX, ContactKind
from comity.steps.tables.arrow import pa, pc, redact_errors
from comity.steps.tables.card_numbers import CardNumberCounter
from comity.steps.tables.column_values import (
    LazyColumn,
    is_number_or_time,
    iter_in_memory_columns,
    iter_leaf_arrays,
    normalize_to_strings,
    sample_non_null,
)
from comity.steps.tables.contact_patterns import (
    ANY_CANDIDATE_PATTERN,
    CANDIDATE_PATTERNS,
    FINDERS,
    JSON_CANDIDATE_PATTERN,
    LOOKALIKE_PATTERNS,
    ROW_SEPARATOR,
    find_json_keys,
    normalize_contact_value,
)
from comity.steps.tables.pandas_types import concatenate_string_bytes
from comity.steps.tables.text_bytes import TextBytes

SAMPLE_CELLS: Final = 1_000
"""The number of values to sample when classifying a column."""
_SEARCH_BLOCK_BYTES: Final = 524_288
"""The amount of text to search at a time, chosen so that its masks fit in the CPU cache."""
_SNIPPET_EXTRACTORS: Final = {
    "e-mail addresses": TextBytes.extract_email_candidates,
    "telephone numbers": TextBytes.extract_phone_candidates,
    "IBANs": TextBytes.extract_iban_candidates,
    "Social Security numbers": TextBytes.extract_ssn_candidates,
}
_ADDRESS: Final = re.compile(r"[^@\s]{1,64}@(?:[\w-]{1,63}\.){1,8}[^\W\d_]{2,63}")
_SEPARATORS: Final = ' \t\r\n,;:<>()[]{}"|'
_ADDRESS_SEPARATOR_PATTERN: Final = "[{}]+".format("".join(f"\\x{ord(char):02x}" for char in _SEPARATORS))
_TELEPHONE: Final = re.compile(
    r"\+[1-9](?:[ ()./-]{0,2}\d){7,14}|\(?0\d{1,5}[ )/-]{1,3}\d(?:[ -]?\d){5,10}"
    r"|(?:1[ -])?\(?\d{3}(?:\) ?|[ .-])\d{3}[ .-]\d{4}"
)
"""Matches a number with a country code, with an area code that starts with 0, or in North American format. Bare digits
don't match, because they could be any ID.
"""
_TELEPHONE_LOOKALIKE: Final = re.compile(r"\d\d[ -]\d\d[ -]\d{4}|\+\d+\.\d+")
_IBAN: Final = re.compile(r"[a-z]{2}[0-9]{2}[a-z0-9]{11,30}")
_IBAN_MODULUS: Final = 97


class PiiScanner:
    """A scanner that finds contact and account data, and protected JSON keys, in one column.

    The result doesn't depend on the order of the rows or on how they are batched.

    Args:
        harmless: values to ignore. They are compared case-insensitively, and separators in numbers are ignored.
        filter_keys: returns those of the given JSON keys that are protected. Without it, keys aren't checked.
    """

    def __init__(
        self, harmless: Collection[str] = (), filter_keys: Callable[[set[str]], set[str]] | None = None
    ) -> None:
        self._filter_keys = filter_keys
        self._keys: set[str] = set()
        self._harmless = frozenset(map(normalize_contact_value, harmless))
        self._values: dict[ContactKind, set[str]] = {kind: set() for kind in FINDERS}
        self._cards = CardNumberCounter(self._harmless)

    @redact_errors
    def add(self, values: Any) -> None:
        """Scan an Arrow array of any type, and add its matches to the findings."""
        for leaf in _iter_text_arrays(values):
            cells = leaf.drop_null().cast(pa.large_binary())
            if leaf.type not in (pa.string(), pa.large_string()):
                cells = _filter_valid_utf8(cells)
            for rows in _iter_blocks(cells):
                text = TextBytes(rows)
                self._search(text)
                if b"{" in text.data:
                    self._search_keys(rows)

    @property
    def has_certain_findings(self) -> bool:
        """Whether there is a finding that later rows can't change. Card numbers count only as a share of all rows."""
        return any(self._values.values()) or bool(self._keys)

    def count_findings(self) -> dict[ContactKind, int]:
        """Return the number of distinct values found for each kind of contact data, capped at `FINDINGS_MAX`."""
        counts: dict[ContactKind, int] = {kind: len(values) for kind, values in self._values.items()}
        counts["card numbers"] = self._cards.count()
        counts["protected JSON keys"] = len(self._keys)
        return {kind: min(count, FINDINGS_MAX) for kind, count in counts.items() if count}

    def _search_keys(self, rows: Any) -> None:
        if self._filter_keys is None or len(self._keys) >= FINDINGS_MAX:
            return
        documents = pc.unique(rows.filter(pc.match_substring_regex(rows, JSON_CANDIDATE_PATTERN)))
        self._keys |= self._filter_keys(find_json_keys(TextBytes(documents).data.decode(errors="replace")))

    def _search(self, text: TextBytes) -> None:
        self._cards.add(text)
        for kind, values in self._values.items():
            if len(values) >= FINDINGS_MAX:
                continue
            for value in FINDERS[kind](_join_candidates(_SNIPPET_EXTRACTORS[kind](text), kind)):
                if value not in self._harmless:
                    values.add(value)
                if len(values) >= FINDINGS_MAX:
                    break


def _iter_text_arrays(values: Any) -> Iterator[Any]:
    """Yield the string and binary arrays in a column, including nested arrays."""
    if is_number_or_time(values):
        return
    for leaf in iter_leaf_arrays(values):
        if pa.types.is_run_end_encoded(leaf.type):
            yield from _iter_text_arrays(pc.run_end_decode(leaf))
        elif pa.types.is_union(leaf.type):
            yield pa.chunked_array([list(map(str, leaf.to_pylist()))], pa.large_string())
        elif not is_number_or_time(leaf):
            yield leaf


def _iter_blocks(cells: Any) -> Iterator[Any]:
    """Split an array into contiguous arrays of about `_SEARCH_BLOCK_BYTES` bytes each."""
    if not len(cells):
        return
    sizes: Any = np.cumsum(pc.binary_length(cells).to_numpy() + 1)
    starts: list[int] = sizes.searchsorted(range(0, sizes[-1], _SEARCH_BLOCK_BYTES)).tolist()
    for start, end in pairwise(sorted({*starts, len(cells)})):
        block = cells[start:end]
        yield block.chunk(0) if block.num_chunks == 1 else block.combine_chunks()


def _join_candidates(snippets: Any, kind: ContactKind) -> str:
    """Combine text snippets into one string to search for one kind of contact data, such as email addresses.

    Duplicate snippets are dropped, as are those that a regular expression rules out.
    """
    if not len(snippets):
        return ""
    snippets = pc.unique(snippets)
    if lookalike := LOOKALIKE_PATTERNS.get(kind):
        snippets = snippets.filter(pc.invert(pc.match_substring_regex(snippets, lookalike)))
    lines: list[bytes] = snippets.filter(
        pc.match_substring_regex(snippets, CANDIDATE_PATTERNS[kind])
    ).to_pylist()
    return ROW_SEPARATOR.encode().join(lines).decode(errors="replace")


def _filter_valid_utf8(cells: Any) -> Any:
    """Filter a binary array to values that are valid UTF-8.

    Other binary data, such as images, can look like an email address by chance.
    """
    with suppress(pa.ArrowInvalid):
        return cells.cast(pa.large_string()).cast(pa.large_binary())
    pattern = f"{ANY_CANDIDATE_PATTERN}|{JSON_CANDIDATE_PATTERN}"
    candidates: list[bytes] = cells.filter(pc.match_substring_regex(cells, pattern)).to_pylist()
    texts = [cell for cell in candidates if cell.decode(errors="ignore").encode() == cell]
    return pa.chunked_array([texts], pa.large_binary())


def detect_contact_kind(batches: Iterable[Any]) -> ContactKind | None:
    """Return the most common kind of contact data in a column, or `None` if there is none.

    The result is only advisory. A column of phone numbers without country codes is detected too.
    """
    scanner = PiiScanner()
    is_national = False
    for cells in batches:
        scanner.add(cells)
        samples = (
            pc.unique(normalize_to_strings(sample_non_null(leaf, SAMPLE_CELLS)))
            for leaf in _iter_text_arrays(cells)
        )
        is_national |= "telephone numbers" in map(find_majority_contact_kind, samples)
    if findings := scanner.count_findings():
        return max(findings, key=findings.__getitem__)
    return "telephone numbers" if is_national else None


def find_contact_columns(value: object) -> dict[str, ContactKind]:
    """Return the columns of an in-memory table that appear to contain contact or account data, with each one's kind."""
    parts: dict[str, list[LazyColumn]] = {}
    for column in iter_in_memory_columns(value):
        parts.setdefault(column.name, []).append(column)
    kinds: dict[str, ContactKind | None] = {
        name: detect_contact_kind(part.read() for part in columns) for name, columns in parts.items()
    }
    return {name: kind for name, kind in kinds.items() if kind}


def classify_contact_value(text: str) -> ContactKind | None:
    """Classify a string as an email address, phone number, or IBAN, or return `None` if it is none of these.

    The string must already be normalized by `normalize_to_strings`.
    """
    if _ADDRESS.fullmatch(text):
        return "e-mail addresses"
    if _TELEPHONE.fullmatch(text):
        return None if _TELEPHONE_LOOKALIKE.fullmatch(text) else "telephone numbers"
    if _IBAN.fullmatch(compact := text.replace(" ", "")):
        number = int("".join(str(int(char, 36)) for char in compact[4:] + compact[:4]))
        return "IBANs" if number % _IBAN_MODULUS == 1 else None
    return None


def find_majority_contact_kind(texts: Any) -> ContactKind | None:
    """Return the kind of contact data, such as email addresses, that the strings in `texts` typically are.

    Only a sample of the strings is classified. The result is `None` unless at least half of the sample is of one kind.
    """
    kinds = Counter[ContactKind | None](
        map(classify_contact_value, sample_non_null(texts, SAMPLE_CELLS).to_pylist())
    )
    for kind, count in kinds.items():
        if kind and 2 * count >= kinds.total():
            return kind
    return None


def extract_embedded_addresses(texts: Any) -> Any:
    """Return the possible email addresses (words with `@`) that are embedded in longer strings in `texts`.

    Strings that consist of a single word are skipped.
    """
    data = concatenate_string_bytes(texts)
    if b"@" not in data or not any(char.encode() in data for char in _SEPARATORS):
        return texts[:0]
    with_at_sign = texts.filter(pc.match_substring(texts, "@"))
    prose = with_at_sign.filter(pc.match_substring_regex(with_at_sign, _ADDRESS_SEPARATOR_PATTERN))
    words = pc.split_pattern_regex(prose, _ADDRESS_SEPARATOR_PATTERN).flatten()
    return pc.utf8_trim(words.filter(pc.match_substring(words, "@")), ".!?'")
