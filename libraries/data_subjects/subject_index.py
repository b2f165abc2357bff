"""Builds and searches a version's data subject index, and defines which spellings of an ID are equivalent.

The index lists the people that the version contains decisions about. It consists of one line of JSON, followed by the
keyed hash of each subject in ascending order. The step builds the index, and the node stores it (see
`comity.node.node_dir.subject_indexes`).

Spec: docs/spec/execution.md section 12.1.
"""

from __future__ import annotations

import bisect
import hmac
import mmap
import re
import unicodedata
from collections.abc import Collection, Iterable
from dataclasses import dataclass
from decimal import Decimal
from heapq import nlargest
from itertools import chain
from typing import Final
from uuid import UUID

import msgspec

from comity.libraries.data_subjects.id_formats import GARBLED, describe_id_formats

HASH_BYTES: Final = 32
LIST_HASH_BYTES: Final = 16
"""The size of the hash of one filter list entry."""
LIST_ENTRIES_MAX: Final = 2_000_000
"""The maximum number of entries in a filter list. The node and the step both keep the whole list in memory."""
ENTRIES_PER_ID_MAX: Final = 4
"""The most index entries that one ID of a list can have: itself, its normalized spelling, and two format entries."""
SUBJECTS_MAX: Final = 10_000_000
"""The maximum number of data subjects in one version. The step keeps all of them in memory."""
HEADER_BYTES_MAX: Final = 4_096
"""The maximum size of an index's first line, allowing for the longest column name."""
PADDED_WIDTHS_MAX: Final = 64
"""The maximum number of lengths in `IndexHeader.padded_widths`, so that they fit in the header."""
INDEX_BYTES_MAX: Final = HEADER_BYTES_MAX + SUBJECTS_MAX * HASH_BYTES
_FLOAT_EXACT_LIMIT: Final = 2**53
"""From this value upward, a float can't distinguish consecutive integers."""
_INTEGRAL_FLOAT: Final = re.compile(r"-?[0-9]+\.0+|-?[0-9](\.[0-9]+)?e\+[0-9]{1,2}")
"""Matches the ways in which a CSV file represents an integer in a float column."""
_FLOAT_TEXT: Final = re.compile(
    r"[+-]?[0-9]{1,40}([.,]0*|([.,][0-9]{0,40}e\+?|e\+)[0-9]{1,3})", re.IGNORECASE
)
"""Matches a number that may be an integer in float notation, such as `4711.0` or `1,23457E+17`."""
_SIX_DIGIT_LIMIT: Final = 10**6
"""From this value upward, spreadsheets and C's `%g` may round a number, because they write six significant digits."""
_GROUPED_DIGITS: Final = re.compile(r"[+-]?[1-9][0-9]{0,2}([,'\u2019_ ])[0-9]{3}(\1[0-9]{3})*(\.0*|,00?)?")
_NUMBER: Final = re.compile(
    r"[+-]?(0|[1-9][0-9]{0,40})(\.[0-9]{0,40}(e[+-]?[0-9]{1,2})?|e[+-][0-9]{1,2}|,00?)?"
)
"""Matches a number without leading zeros. Strings like `12e3` are excluded, because they are more often codes."""
_SPREADSHEET_TEXT: Final = re.compile(r"""^(?:'(.*?)'?|="(.*)")$""")
"""Matches the notations that make a spreadsheet treat a value as text: `'4711` and `="4711"`."""
_UUID: Final = re.compile(r"(?:urn:)?(?:uuid:)?[{(]?([0-9a-f]{8}(?:-?[0-9a-f]{4}){4}[0-9a-f]{8})[})]?")
_DECORATED_ADDRESS: Final = re.compile(
    r"""(?:[^<>@]*<|["(])?(?:mailto:)?([^\s<>@"(]+@[\w.-]*\w)[>")]?[;,.]?"""
)
"""Matches an email address as mail programs and prose surround it, such as `ann <ann@example.org>;`."""
_JOINED_ENTRIES_MIN: Final = 3
_JOINED_WIDTH_MIN: Final = 4
_NUMBER_DIGITS_MAX: Final = 40
_NOTE: Final = re.compile(r"[^\s;#|,0-9@]*[0-9@][^\s;#|,]*[\s;#|,]+[-(\s]{0,3}[^\W0-9]")
"""Matches the start of a string that has an ID with a digit or `@`, then a separator, and then a word."""
_ADDRESS_WITH_NOTE: Final = re.compile(r"@[\w-]+\.[\w.-]+[\s;,|/()<>]|[\s;,|][^\s;,|@]+@[\w-]+\.\w|@[^@]*@")
"""Matches in a string that has more than an email address, such as `ann@example.org;2026-01-01`."""
_ID_SEPARATORS: Final = re.compile(r"\s*[;,|()*]\s*")
_ADDRESS_SEPARATORS: Final = re.compile(r"[\s;,|/()<>]+")
_ID_CHARACTER: Final = re.compile("[0-9@]")
_CONTROL_CHARACTER: Final = re.compile(r"[\x00-\x08\x0e-\x1b]")
_GARBLED: Final = re.compile(GARBLED)
_LAST_LATIN_CHARACTER: Final = "\u024f"
_ASCII_ID: Final = re.compile(rb"(?=[ -~]*[0-9@])[ -~\r\n]{4}")
"""Matches the first bytes of an ASCII line that has a digit or an email address."""
_PUNCTUATED_NUMBER: Final = re.compile(
    r"[#;|,][\s0-9]+$|[0-9]+[\s;|,/]+([0-9]|$)|[=*?!(\[]*[0-9]+[*?!:)\]]+$|[=*?!]+[0-9]+$"
    r"|[1-9][0-9]{0,2}(\.[0-9]{3})+$"
)
"""Matches the start of a string that has several numbers, or one with a stray separator, mark, or dot."""
_UUID_DIGITS: Final = 32
NORMALIZED_ENTRY_SUFFIX: Final = bytes(HASH_BYTES - LIST_HASH_BYTES)
"""The suffix that marks an index entry as the hash of a subject's normalized spelling instead of its canonical text."""


@dataclass(frozen=True, slots=True)
class SubjectSet:
    """The distinct data subjects of one version, as canonical strings, and the column that identifies them."""

    column: str
    texts: Collection[str]
    has_blanks: bool = False
    """Whether some rows have no ID."""


class IndexHeader(msgspec.Struct, frozen=True, omit_defaults=True):
    """The JSON header on the first line of a data subject index. `salt` and `check` are hex strings."""

    column: str
    salt: str
    check: str
    pseudonyms: bool = False
    spellings: bool = False
    nonce: str = ""
    """A random value in the index of a salted version. Without it, two versions of a list could have the same digest.
    """
    padded_widths: tuple[int, ...] | None = None
    """The distinct lengths of the all-digit IDs and normalized spellings with a leading zero, in ascending order. It is
    `None` in an index from before 0.9.0.
    """
    kinds: tuple[str, ...] = ()
    """The kinds of the IDs, such as `number` and `email`. An index from before 0.9.0 has none."""
    formats: tuple[str, ...] = ()
    """The formats of the numbers and codes among the IDs (see `id_formats`)."""
    blanks: bool = False
    """Whether some rows have no ID."""
    non_ascii: bool = False
    """Whether an ID has a character outside ASCII, so that a garbled ID in a table could be that one."""
    notes: bool = False
    """Whether some of the IDs are garbled, or seem to be followed by a note or another ID, as in `1021;by phone`."""


def canonicalize_subject(value: object) -> str | None:
    """Convert a data subject's ID to its canonical string, so that 4711, "4711", and 4711.0 are equal.

    Return an empty string for a missing value, and `None` for a value that can't identify anyone, such as a fraction.
    """
    if isinstance(value, str):
        text = unicodedata.normalize("NFC", value.strip())
        return (canonicalize_subject(Decimal(text)) or text) if _INTEGRAL_FLOAT.fullmatch(text) else text
    if isinstance(value, (int, UUID)):
        return None if isinstance(value, bool) else str(value)
    if isinstance(value, (float, Decimal)):
        number = Decimal(value)
        if number.is_nan():
            return ""
        is_exact = number.is_finite() and (isinstance(value, Decimal) or abs(value) < _FLOAT_EXACT_LIMIT)
        return str(int(number)) if is_exact and number == int(number) else None
    return "" if value is None else None


def _strip_text_notation(text: str) -> str:
    return _SPREADSHEET_TEXT.sub(r"\1\2", text).strip()


def is_possibly_rounded(text: str) -> bool:
    """Check whether a string is an ID in float notation that may have lost digits.

    That is the case if the number is too large for a float to store exactly, or if it is in the scientific notation of
    a program that rounds, and omits some of its digits. For example, `1.23457E+11` could be any of a million IDs.
    """
    text = _strip_text_notation(text.strip())
    if not _FLOAT_TEXT.fullmatch(text):
        return False
    number = Decimal(text.replace(",", ".")).copy_abs()
    # Java writes `1.2345E7` without a plus sign, and omits only zeros.
    omits_digits = "e+" in text.lower() and int(number.as_tuple().exponent) > 0
    return number >= (_SIX_DIGIT_LIMIT if omits_digits else _FLOAT_EXACT_LIMIT)


def normalize_spelling(text: str) -> str:
    """Normalize a canonical subject ID further, so that different spellings of the same ID are equal.

    The result is used to exclude people's rows, so ambiguous spellings are treated as the same ID. Leading zeros remain
    significant.
    """
    if text.isascii() and text.isalnum() and len(text) != _UUID_DIGITS:
        return text.lower()
    if not text.isascii():
        # Convert to uppercase first, because that is the only way to map the Turkish dotless i to `i`.
        text = unicodedata.normalize("NFKC", unicodedata.normalize("NFKC", text).upper().casefold())
        visible_chars = (char for char in text if unicodedata.category(char) != "Cf")
        text = "".join(str(unicodedata.decimal(char, char)) for char in visible_chars)
        text = unicodedata.normalize("NFKC", text).replace("i\u0307", "i").replace("\u2212", "-")
    text = _strip_text_notation(" ".join(text.lower().split()))
    if "@" in text:
        # Phones and word processors replace an apostrophe as it is typed.
        text = text.replace("\u2019", "'")
        is_bare = text[-1].isalnum() and not text.startswith("mailto:")
        address = None if is_bare else _DECORATED_ADDRESS.fullmatch(text)
        return address[1] if address else text
    if grouped := _GROUPED_DIGITS.fullmatch(text):
        text = text[: grouped.start(3) if grouped[3] else None].replace(grouped[1], "")
    if not text.isalnum() and _NUMBER.fullmatch(text):
        text = canonicalize_subject(Decimal(text.replace(",", "."))) or text
    return str(UUID(uuid[1])) if (uuid := _UUID.fullmatch(text)) else text


def list_contained_ids(text: str) -> list[str]:
    """Return the numbers, codes, and addresses in a normalized spelling of several parts, such as `7; 8 (old)`."""
    if text.isalnum():
        return []
    parts = (_ADDRESS_SEPARATORS if "@" in text else _ID_SEPARATORS).split(text)
    if "@" in text:
        parts.append(text.replace(" ", ""))
    return [part for part in parts if part != text and _ID_CHARACTER.search(part)]


def hash_subject(key: bytes, text: str) -> bytes:
    """Hash a person's ID with the secret key of one version's data subject index.

    Hashing the empty string gives a check value that identifies the key itself.
    """
    return hmac.digest(key, text.encode(errors="surrogatepass"), "sha256")


def build_subject_index(subjects: SubjectSet, salt: str, key: bytes, nonce: str = "") -> bytes:
    """Build a version's data subject index, using the key that the node derived from `salt`."""
    pseudonyms = any(text.startswith("p_") and len(text) == len("p_") + HASH_BYTES for text in subjects.texts)
    # An index with more subjects is too large to be used as a filter list.
    spellings = len(subjects.texts) <= LIST_ENTRIES_MAX
    listed = subjects.texts if spellings else ()
    plain = list(map(normalize_spelling, listed))
    described = describe_id_formats(zip(listed, plain, strict=True))
    normalized = set(plain).difference(subjects.texts)
    entries = [hash_subject(key, text) for text in subjects.texts]
    other_texts = chain(normalized, described.entries)
    entries += (hash_subject(key, text)[:LIST_HASH_BYTES] + NORMALIZED_ENTRY_SUFFIX for text in other_texts)
    widths = _list_padded_widths(chain(subjects.texts, normalized))
    notes = spellings and (_has_notes(subjects.texts) or _has_garbled_ids(subjects))
    header = IndexHeader(
        subjects.column,
        salt,
        hash_subject(key, "").hex(),
        pseudonyms,
        spellings,
        nonce,
        widths,
        described.kinds,
        described.formats,
        subjects.has_blanks,
        not all(map(str.isascii, listed)),
        notes,
    )
    return msgspec.json.encode(header) + b"\n" + b"".join(sorted(entries))


def _has_notes(texts: Collection[str]) -> bool:
    others = (normalize_spelling(text) for text in texts if not text.isalnum())
    noted = [
        text
        for text in others
        if _NOTE.match(text) or _PUNCTUATED_NUMBER.match(text) or _ADDRESS_WITH_NOTE.search(text)
    ]
    if not noted:
        return False
    # A shape that most IDs have is their format, unless the IDs are email addresses or numbers.
    is_minority = 2 * len(noted) <= len(texts)
    return is_minority or any("@" in text for text in noted) or any(map(str.isdigit, texts))


def _has_garbled_ids(subjects: SubjectSet) -> bool:
    """Check for IDs that were damaged in a file, for example by appending lines in another encoding."""
    texts = subjects.texts
    # Joining two files merges the second header into the first file's last line, unless that has a line break.
    merged = [text.removesuffix(subjects.column) for text in texts if text.endswith(subjects.column)]
    if 2 * len(merged) <= len(texts) and any(text[-1:].isdigit() or "@" in text for text in merged):
        return True
    if _has_joined_numbers(texts):
        return True
    if any(_CONTROL_CHARACTER.search(text) for text in texts if not text.isprintable()):
        return True
    if any(_GARBLED.search(text) for text in texts if not text.isdigit()):
        return True
    # In a UTF-16 file, appended ASCII lines turn into one entry of mostly Chinese characters.
    non_latin = [text for text in texts if not text.isascii() and max(text) > _LAST_LATIN_CHARACTER]
    if not non_latin or 2 * len(non_latin) > len(texts):
        return False
    return all(_ASCII_ID.match(text.encode("utf-16-le", "surrogatepass")) for text in non_latin)


def _has_joined_numbers(texts: Collection[str]) -> bool:
    """Check for one number that is twice as long as the others, and whose halves resemble them."""
    numbers = [
        text for text in texts if text.isascii() and text.isdigit() and len(text) <= _NUMBER_DIGITS_MAX
    ]
    if len(numbers) < _JOINED_ENTRIES_MIN:
        return False
    longest, second = nlargest(2, numbers, key=len)
    width = len(second)
    if len(longest) != 2 * width or width < _JOINED_WIDTH_MIN:
        return False
    others = [int(text) for text in numbers if text != longest]
    halves = int(longest[:width]), int(longest[width:])
    return min(others) <= 2 * min(halves) and max(halves) <= 2 * max(others)


def _list_padded_widths(texts: Iterable[str]) -> tuple[int, ...]:
    """Return the shortest distinct lengths of the all-digit IDs with a leading zero. The ID `0` is not padded."""
    widths = {len(text) for text in texts if text.startswith("0") and text.isascii() and text.isdigit()}
    return tuple(sorted(widths - {1})[:PADDED_WIDTHS_MAX])


def parse_index_header(prefix: bytes) -> IndexHeader | None:
    """Parse the header from the first bytes of a data subject index, or return `None` if there is no valid header."""
    try:
        return msgspec.json.decode(prefix.partition(b"\n")[0], type=IndexHeader)
    except (msgspec.DecodeError, UnicodeDecodeError):
        return None


def has_subject(index: mmap.mmap, key: bytes, text: str) -> bool:
    """Check whether an index contains a data subject, using a binary search."""
    offsets = range(index.find(b"\n") + 1, len(index), HASH_BYTES)
    subject_hash = hash_subject(key, text)
    first = bisect.bisect_left(offsets, subject_hash, key=lambda offset: index[offset : offset + HASH_BYTES])
    return any(index[offset : offset + HASH_BYTES] == subject_hash for offset in offsets[first : first + 1])
