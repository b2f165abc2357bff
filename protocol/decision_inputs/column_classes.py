"""Matches column names to classes, allowing for letter case, wildcards, and suffixes added by joins.

A version's column classes are stored in the header of its record. A column name can be longer than a whole header, so
each column is identified by a short hash of its name, called a key.

The rules that propagate classes from inputs to outputs are in `attestation/evaluation/inherited_classes.py`.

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
"""The size of a column key. If two names have the same key, both columns get the class, so a collision can only cause
more data to be withheld.
"""
PLAIN: Final = "plain"
"""The class of columns that need no protection. It is not propagated downstream."""
PERSONAL: Final = "personal"
"""The class of columns that are exported only if the export's policy entry explicitly allows them."""
WITHOUT_CLASS: Final = "without_class"
"""The obligation, for an output that declares no columns, to contain no column of the class in the `class` parameter.
"""

_CASED_LETTERS: Final = re.compile("[A-Z\u00b5-\u052f\u1e00-\u1eff]+")
"""Matches Latin, Greek, and Cyrillic letters. Every Unicode version that Python ships case-folds them the same way, so
all voters agree.
"""
_JOIN_SUFFIX: Final = re.compile(r"(?s)(.+)(?:_(?:[xy]|left|right)|[_.:][0-9]{1,3})")
"""Matches the suffixes that pandas, Polars, and DuckDB add when both tables in a join have a column with the same name.
"""
JOINS_MAX: Final = 4
"""The maximum number of join suffixes that are stripped from a name, one for each successive join."""
WILDCARD: Final = "*"
"""The prefix of a name in `column_classes` that matches all column names that end with the same words."""
WORDS_MAX: Final = 4
"""The maximum number of words in a wildcard. Each word costs one more key for every column."""
_WORD_BOUNDARY: Final = re.compile(r"[\x00-@\[-`{-\x7f]+|(?<=[a-z])(?=[A-Z])|(?<=[A-Z])(?=[A-Z][a-z])")
"""Matches the boundaries between words. Only ASCII characters count, so the result is the same in every Unicode
version.
"""


class ClassifiedColumns(CanonicalStruct, frozen=True):
    """The columns of an asset version that have one particular class, as stored in a record header.

    Attributes:
        origin: the asset whose policy entry or definition assigned the class. It is omitted if the header has no room
            for it.
        keys: short hashes of the column names, in ascending order.
        listing: a single digest that replaces `keys` if the hashes don't fit in the header. To find the columns in that
            case, look up which columns of the asset `origin` have this class in the policy.
        every: whether all columns have the class.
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
    """Return a column name with its Latin, Greek, and Cyrillic letters case-folded.

    Allowlists compare folded names instead of column keys (short hashes), because keys can collide.
    """
    return _CASED_LETTERS.sub(lambda match: match[0].casefold(), name)


@lru_cache(maxsize=2 * COLUMNS_MAX)
def compute_column_key(name: str) -> bytes:
    """Return the short hash that identifies a column in records. The hash ignores letter case."""
    return sha256(fold_case.__wrapped__(name).encode())[:KEY_BYTES]


def list_pre_join_names(name: str) -> list[str]:
    """Return the names that a column may have had before joins added suffixes, such as `email` for `email_x`."""
    names: list[str] = []
    while len(names) < JOINS_MAX and (suffix_match := _JOIN_SUFFIX.fullmatch(name)):
        names.append(name := suffix_match[1])
    return names


def split_into_words(name: str) -> list[str]:
    """Split a column name into words, such as `contact` and `Email` for `contactEmail2`."""
    return [word for word in _WORD_BOUNDARY.split(name) if word]


def _compute_wildcard_key(words: Iterable[str]) -> bytes:
    # Names in records never contain NUL, so the prefix is unambiguous. `__wrapped__` keeps these keys out of the name
    # cache.
    return compute_column_key.__wrapped__("\0" + "_".join(words))


@lru_cache(maxsize=COLUMNS_MAX)
def compute_policy_column_key(name: str) -> bytes:
    """Return the key (short hash) for a name in a policy's `column_classes`, which may be a wildcard."""
    return (
        _compute_wildcard_key(split_into_words(name))
        if name.startswith(WILDCARD)
        else compute_column_key(name)
    )


def list_name_and_wildcard_keys(name: str) -> list[bytes]:
    """Return the keys (short hashes) of a column name and of every wildcard that matches the name."""
    words = split_into_words(name)
    return [
        compute_column_key(name),
        *(_compute_wildcard_key(words[-1 - n :]) for n in range(min(WORDS_MAX, len(words)))),
    ]


@lru_cache(maxsize=2 * COLUMNS_MAX)
def compute_matching_keys(name: str) -> frozenset[bytes]:
    """Return every short hash (key) under which a class may have been assigned to a column.

    The hashes are computed from:

    - the column's name,
    - the name without suffixes that joins add, and
    - every wildcard that matches one of those names.
    """
    return frozenset(
        key for stem in (name, *list_pre_join_names(name)) for key in list_name_and_wildcard_keys(stem)
    )


def compute_exemption_key(asset: str, name: str) -> bytes:
    """Return the short hash that marks one column of `asset` as exempt from a class.

    For each class, a version's record lists hashes of the column names and wildcards that have the class. Adding the
    exemption hash to that list removes the class from this one column, even if another hash in the list matches the
    column.
    """
    return compute_column_key.__wrapped__(f"\1{asset}\0{name}")


def get_withheld_classes(obligations: Iterable[Obligation]) -> frozenset[str]:
    """Return the column classes that the obligations require to be withheld from an output."""
    return frozenset(
        str(obligation.parameters.get("class"))
        for obligation in obligations
        if obligation.code == WITHOUT_CLASS
    )


def get_withheld_keys(
    classified: Iterable[ClassifiedColumns], obligations: Iterable[Obligation]
) -> frozenset[bytes]:
    """Return the keys (short hashes) of the columns that the obligations require an output to omit."""
    classes = get_withheld_classes(obligations)
    return frozenset(
        key for entry in classified if entry.column_class in classes for key in entry.to_key_set()
    )


def drop_withheld_columns(names: Iterable[str], keys: bytes, exempt: Iterable[str] = ()) -> list[str]:
    """Remove the withheld columns from a list of column names, and return the rest.

    `keys` contains the short hashes that identify the withheld columns. Columns that are listed in `exempt` are never
    removed.
    """
    withheld = _split_keys(keys)
    exempt_keys = {compute_column_key(escape_column_name(name)) for name in exempt}
    name_pairs = ((name, escape_column_name(name)) for name in names)
    return [
        name
        for name, record_name in name_pairs
        if compute_column_key(record_name) in exempt_keys
        or withheld.isdisjoint(compute_matching_keys(record_name))
    ]


def filter_listed_columns(names: Iterable[str], listed: Iterable[str]) -> list[str]:
    """Return the column names in `names` that also appear in `listed`, ignoring case.

    Pass the names as they appear in the table, not in the escaped form that signed records use.
    """
    allowed = {fold_case(escape_column_name(name)) for name in listed}
    return [name for name in names if fold_case(escape_column_name(name)) in allowed]


def find_exempt_columns(names: Iterable[str], keys: bytes, asset: str) -> list[str]:
    """Return those columns of `asset` that are exempt from a class.

    `keys` contains the short hashes that a record lists for the class. A column is exempt if its hash from
    `compute_exemption_key` is among them.
    """
    class_keys = _split_keys(keys)
    return [name for name in names if compute_exemption_key(asset, escape_column_name(name)) in class_keys]
