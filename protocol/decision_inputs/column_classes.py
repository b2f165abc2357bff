"""Matches column names to classes, across letter case, wildcards and suffixes of joins, by keys that fit a header.

A state names columns by short keys, because a name can be longer than the whole header. The rules by which classes pass
from inputs to outputs are in attestation/evaluation/inherited_classes.py.

Spec: docs/spec/lineage.md section 6.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from functools import lru_cache
from typing import Annotated, Final

import msgspec

from comity.protocol.bodies.outcome import Obligation
from comity.protocol.limits import COLUMN_CLASSES_BYTES_MAX, COLUMNS_MAX
from comity.protocol.serialization.encoding import CanonicalStruct
from comity.protocol.serialization.identifiers import AssetId, ClassName, Digest, sha256
from comity.protocol.serialization.name_escaping import escape_column_name

KEY_BYTES: Final = 4
"""If two names have the same key, both get the class. So a collision only withholds more."""
PLAIN: Final = "plain"
"""The class of columns that need no care. It does not follow a column."""
PERSONAL: Final = "personal"
"""The class of the columns that an export keeps only if a line of its entry says so."""
WITHOUT_CLASS: Final = "without_class"
"""The obligation of an output that declares no columns: it has no column of the class that the parameter names."""

_CASED_LETTERS: Final = re.compile("[A-Z\u00b5-\u052f\u1e00-\u1eff]+")
"""Latin, Greek and Cyrillic letters. All versions of Unicode that Python has fold them alike, so all voters do."""
_JOIN_SUFFIX: Final = re.compile(r"(?s)(.+)(?:_(?:[xy]|left|right)|[_.:][0-9]{1,3})")
"""The endings that pandas, polars and DuckDB add if both tables of a join have a column of one name."""
JOINS_MAX: Final = 4
"""Endings that are taken off one name: one for each join in a row."""
WILDCARD: Final = "*"
"""Begins a name in `column_classes` that stands for all names with the same last words."""
WORDS_MAX: Final = 4
"""Words that a wildcard can have. Each costs one more key for every column."""
_WORD_BOUNDARY: Final = re.compile(r"[\x00-@\[-`{-\x7f]+|(?<=[a-z])(?=[A-Z])|(?<=[A-Z])(?=[A-Z][a-z])")
"""Only ASCII separates words, so that all versions of Unicode agree."""


class ClassifiedColumns(CanonicalStruct, frozen=True):
    """The columns of a version that have one class.

    `origin` is the asset whose entry in a policy, or whose definition, gave the class; absent if there was no room for
    it. `keys` are the keys of the columns, ascending. If there are too many for a header, `listing` stands for those
    that a policy lists with this class for the origin, and is the digest of their keys. `every` stands for all columns.
    """

    column_class: ClassName
    origin: AssetId | None = None
    keys: Annotated[bytes, msgspec.Meta(max_length=COLUMN_CLASSES_BYTES_MAX)] = b""
    listing: Digest | None = None
    every: bool = False

    def to_key_set(self) -> frozenset[bytes]:
        return _split_keys(self.keys)


def _split_keys(keys: bytes) -> frozenset[bytes]:
    return frozenset(keys[at : at + KEY_BYTES] for at in range(0, len(keys), KEY_BYTES))


@lru_cache(maxsize=2 * COLUMNS_MAX)
def fold_case(name: str) -> str:
    """A name without letter case. A list that lets columns through compares these, because keys can collide."""
    return _CASED_LETTERS.sub(lambda match: match[0].casefold(), name)


@lru_cache(maxsize=2 * COLUMNS_MAX)
def compute_column_key(name: str) -> bytes:
    """The key of a column's name, as records hold it. Names that differ only in letter case have the same key."""
    return sha256(fold_case.__wrapped__(name).encode())[:KEY_BYTES]


def list_pre_join_names(name: str) -> list[str]:
    """The names that a column may have had before joins renamed it, such as `email` for `email_x`."""
    names: list[str] = []
    while len(names) < JOINS_MAX and (suffix_match := _JOIN_SUFFIX.fullmatch(name)):
        names.append(name := suffix_match[1])
    return names


def split_into_words(name: str) -> list[str]:
    """The words of a name, such as `contact` and `Email` for `contactEmail2`."""
    return [word for word in _WORD_BOUNDARY.split(name) if word]


def _compute_wildcard_key(words: Iterable[str]) -> bytes:
    # No name in a record has a NUL. These keys stay out of the cache of names.
    return compute_column_key.__wrapped__("\0" + "_".join(words))


@lru_cache(maxsize=COLUMNS_MAX)
def compute_policy_column_key(name: str) -> bytes:
    """The key of a name in `column_classes`, which may be a wildcard."""
    return (
        _compute_wildcard_key(split_into_words(name))
        if name.startswith(WILDCARD)
        else compute_column_key(name)
    )


def list_name_and_wildcard_keys(name: str) -> list[bytes]:
    """The keys of a column's name, and of the wildcards that match it."""
    words = split_into_words(name)
    return [
        compute_column_key(name),
        *(_compute_wildcard_key(words[-1 - n :]) for n in range(min(WORDS_MAX, len(words)))),
    ]


@lru_cache(maxsize=2 * COLUMNS_MAX)
def compute_matching_keys(name: str) -> frozenset[bytes]:
    """The keys of a column's name, of its stems, and of the wildcards that match one of these."""
    return frozenset(
        key for stem in (name, *list_pre_join_names(name)) for key in list_name_and_wildcard_keys(stem)
    )


def compute_exemption_key(asset: str, name: str) -> bytes:
    """Among the keys of a class in a state of this asset: the column lacks the class, whichever other key it has."""
    return compute_column_key.__wrapped__(f"\1{asset}\0{name}")


def get_withheld_classes(obligations: Iterable[Obligation]) -> frozenset[str]:
    """The classes that obligations withhold from an output."""
    return frozenset(
        str(obligation.parameters.get("class"))
        for obligation in obligations
        if obligation.code == WITHOUT_CLASS
    )


def get_withheld_keys(
    classified: Iterable[ClassifiedColumns], obligations: Iterable[Obligation]
) -> frozenset[bytes]:
    """The keys of the columns that an output must not have under these obligations."""
    classes = get_withheld_classes(obligations)
    return frozenset(
        key for entry in classified if entry.column_class in classes for key in entry.to_key_set()
    )


def drop_withheld_columns(names: Iterable[str], keys: bytes, exempt: Iterable[str] = ()) -> list[str]:
    """The names of a table's columns, without those that have one of these keys and are not exempt."""
    withheld, exempt_keys = (
        _split_keys(keys),
        {compute_column_key(escape_column_name(name)) for name in exempt},
    )
    name_pairs = ((name, escape_column_name(name)) for name in names)
    return [
        name
        for name, record_name in name_pairs
        if compute_column_key(record_name) in exempt_keys
        or withheld.isdisjoint(compute_matching_keys(record_name))
    ]


def filter_listed_columns(names: Iterable[str], listed: Iterable[str]) -> list[str]:
    """The names of a table's columns that a list has, in any letter case. Both are spelled as in the table."""
    allowed = {fold_case(escape_column_name(name)) for name in listed}
    return [name for name in names if fold_case(escape_column_name(name)) in allowed]


def find_exempt_columns(names: Iterable[str], keys: bytes, asset: str) -> list[str]:
    """The names of a table's columns whose exempting key is among the keys of one class."""
    class_keys = _split_keys(keys)
    return [name for name in names if compute_exemption_key(asset, escape_column_name(name)) in class_keys]
