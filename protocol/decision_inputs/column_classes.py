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
from comity.protocol.serialization.name_escaping import column_spelled

KEY_BYTES: Final = 4
"""If two names have the same key, both get the class. So a collision only withholds more."""
PLAIN: Final = "plain"
"""The class of columns that need no care. It does not follow a column."""
PERSONAL: Final = "personal"
"""The class of the columns that an export keeps only if a line of its entry says so."""
WITHOUT_CLASS: Final = "without_class"
"""The obligation of an output that declares no columns: it has no column of the class that the parameter names."""

_CASED: Final = re.compile("[A-Z\u00b5-\u052f\u1e00-\u1eff]+")
"""Latin, Greek and Cyrillic letters. All versions of Unicode that Python has fold them alike, so all voters do."""
_JOINED: Final = re.compile(r"(?s)(.+)(?:_(?:[xy]|left|right)|[_.:][0-9]{1,3})")
"""The endings that pandas, polars and DuckDB add if both tables of a join have a column of one name."""
JOINS_MAX: Final = 4
"""Endings that are taken off one name: one for each join in a row."""
WILDCARD: Final = "*"
"""Begins a name in `column_classes` that stands for all names with the same last words."""
WORDS_MAX: Final = 4
"""Words that a wildcard can have. Each costs one more key for every column."""
_BETWEEN_WORDS: Final = re.compile(r"[\x00-@\[-`{-\x7f]+|(?<=[a-z])(?=[A-Z])|(?<=[A-Z])(?=[A-Z][a-z])")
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

    def key_set(self) -> frozenset[bytes]:
        return _split(self.keys)


def _split(keys: bytes) -> frozenset[bytes]:
    return frozenset(keys[at : at + KEY_BYTES] for at in range(0, len(keys), KEY_BYTES))


@lru_cache(maxsize=2 * COLUMNS_MAX)
def folded(name: str) -> str:
    """A name without letter case. A list that lets columns through compares these, because keys can collide."""
    return _CASED.sub(lambda match: match[0].casefold(), name)


@lru_cache(maxsize=2 * COLUMNS_MAX)
def column_key(name: str) -> bytes:
    """The key of a column's name, as records hold it. Names that differ only in letter case have the same key."""
    return sha256(folded.__wrapped__(name).encode())[:KEY_BYTES]


def stems(name: str) -> list[str]:
    """The names that a column may have had before joins renamed it, such as `email` for `email_x`."""
    names: list[str] = []
    while len(names) < JOINS_MAX and (joined := _JOINED.fullmatch(name)):
        names.append(name := joined[1])
    return names


def words_in(name: str) -> list[str]:
    """The words of a name, such as `contact` and `Email` for `contactEmail2`."""
    return [word for word in _BETWEEN_WORDS.split(name) if word]


def _key_of_words(words: Iterable[str]) -> bytes:
    # No name in a record has a NUL. These keys stay out of the cache of names.
    return column_key.__wrapped__("\0" + "_".join(words))


@lru_cache(maxsize=COLUMNS_MAX)
def key_in_policy(name: str) -> bytes:
    """The key of a name in `column_classes`, which may be a wildcard."""
    return _key_of_words(words_in(name)) if name.startswith(WILDCARD) else column_key(name)


def keys_of_name(name: str) -> list[bytes]:
    """The keys of a column's name, and of the wildcards that match it."""
    words = words_in(name)
    return [column_key(name), *(_key_of_words(words[-1 - n :]) for n in range(min(WORDS_MAX, len(words))))]


@lru_cache(maxsize=2 * COLUMNS_MAX)
def keys_of(name: str) -> frozenset[bytes]:
    """The keys of a column's name, of its stems, and of the wildcards that match one of these."""
    return frozenset(key for stem in (name, *stems(name)) for key in keys_of_name(stem))


def exempting_key(asset: str, name: str) -> bytes:
    """Among the keys of a class in a state of this asset: the column lacks the class, whichever other key it has."""
    return column_key.__wrapped__(f"\1{asset}\0{name}")


def classes_withheld(obligations: Iterable[Obligation]) -> frozenset[str]:
    """The classes that obligations withhold from an output."""
    return frozenset(str(term.parameters.get("class")) for term in obligations if term.code == WITHOUT_CLASS)


def keys_withheld(
    classed: Iterable[ClassifiedColumns], obligations: Iterable[Obligation]
) -> frozenset[bytes]:
    """The keys of the columns that an output must not have under these obligations."""
    classes = classes_withheld(obligations)
    return frozenset(key for entry in classed if entry.column_class in classes for key in entry.key_set())


def names_without(names: Iterable[str], keys: bytes, exempt: Iterable[str] = ()) -> list[str]:
    """The names of a table's columns, without those that have one of these keys and are not exempt."""
    withheld, kept = _split(keys), {column_key(column_spelled(name)) for name in exempt}
    spelled = ((name, column_spelled(name)) for name in names)
    return [
        name for name, known in spelled if column_key(known) in kept or withheld.isdisjoint(keys_of(known))
    ]


def names_among(names: Iterable[str], listed: Iterable[str]) -> list[str]:
    """The names of a table's columns that a list has, in any letter case. Both are spelled as in the table."""
    wanted = {folded(column_spelled(name)) for name in listed}
    return [name for name in names if folded(column_spelled(name)) in wanted]


def exempt_among(names: Iterable[str], keys: bytes, asset: str) -> list[str]:
    """The names of a table's columns whose exempting key is among the keys of one class."""
    of_class = _split(keys)
    return [name for name in names if exempting_key(asset, column_spelled(name)) in of_class]
