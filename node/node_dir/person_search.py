"""Searches the person index for one person, for many hashed IDs, or for the people whom a filter list excludes.

The caller selects versions from the signed records, and passes the IDs of those records. Every version gets a result,
so one whose index was never uploaded or was lost is reported, and never taken to lack a person. A search can read
megabytes, so call these functions outside the node's worker thread.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from functools import cache, partial
from typing import Literal, TypeAlias

from comity.libraries.data_subjects.person_hashes import hash_person, hash_spelling
from comity.libraries.data_subjects.subject_index import hash_subject
from comity.node.client.person_index_schemas import IndexProblem
from comity.node.node_dir.data_keys import derive_data_key
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.node_dir.person_index import IndexedColumn, iter_members, open_person_index, read_columns
from comity.node.node_dir.subject_indexes import read_person_hashes
from comity.protocol.errors import ConfigError, StoreError

ListVerdict: TypeAlias = Literal["clear", "excluded"] | IndexProblem
"""Whether a version contains anyone whom a list excludes, or why that is unknown."""


@dataclass(frozen=True, slots=True)
class PersonFinding:
    """What the index says about one person and one version. If both fields are empty, the version lacks the person.

    Attributes:
        columns: The casefolded names of the columns that contain the person's ID.
        problem: If no column is known to contain the ID, why the version may contain the person anyway.
        is_mixed: Whether one of `columns` has mixed spellings, so that the ID may be case-sensitive.
        is_other_spelling: Whether all of them do, and have only another spelling, which may identify someone else.
    """

    columns: tuple[str, ...] = ()
    problem: IndexProblem | None = None
    is_mixed: bool = field(default=False, compare=False)
    is_other_spelling: bool = False


def list_id_kinds(home: NodeDirectory) -> list[str]:
    """Return the kinds of ID in the index. Each is a list's asset ID, or a casefolded column name.

    Raises:
        `StoreError`: if the index can't be read.
    """
    with open_person_index(home) as database:
        query = "SELECT DISTINCT kind FROM person_columns WHERE person_set IS NOT NULL ORDER BY kind"
        return [kind for (kind,) in database.execute(query)]


def list_indexed_columns(home: NodeDirectory, records: Iterable[bytes]) -> dict[bytes, list[IndexedColumn]]:
    """Return each version's ID columns. A version without an index has none.

    Raises:
        `StoreError`: if the index can't be read.
    """
    load_key = cache(partial(find_index_key, home))
    versions: dict[bytes, list[IndexedColumn]] = {}
    with open_person_index(home) as database:
        for record in records:
            versions[record] = []
            for column in read_columns(database, record):
                is_lost = column.person_set is not None and load_key(column.salt, column.check) is None
                versions[record].append(
                    replace(column, problem="key_missing", person_set=None) if is_lost else column
                )
    return versions


def find_index_key(home: NodeDirectory, salt: str, check: str) -> bytes | None:
    """Return the key of an indexed column, or `None` if the node's data secret is no longer the one that it used."""
    try:
        key = derive_data_key(home, salt)
    except ConfigError:
        return None
    return key if hash_subject(key, "").hex() == check else None


def find_index_problem(columns: Collection[IndexedColumn], kind: str) -> IndexProblem | None:
    """Return why a version with these columns can't be searched completely for a kind of ID, if it can't."""
    of_kind = [column for column in columns if column.kind == kind]
    for column in of_kind or columns:
        if column.problem is not None:
            return column.problem
    if not of_kind:
        return "other_kind" if columns else "not_indexed"
    return None


def search_person(
    home: NodeDirectory, records: Collection[bytes], kind: str, person: str
) -> dict[bytes, PersonFinding]:
    """Search versions for a person's ID, which matches as in `without_listed`."""
    found: dict[bytes, list[IndexedColumn]] = {}
    try:
        versions = list_indexed_columns(home, records)
        matches = iter_contained_hashes(home, versions, kind, lambda key: {hash_person(key, person)})
        for record, column, _ in matches:
            found.setdefault(record, []).append(column)
        matches = iter_contained_hashes(
            home, select_spelling_sets(found), kind, lambda key: {hash_spelling(key, person)}
        )
        exact = {record for record, _, _ in matches}
    except StoreError:
        return dict.fromkeys(records, PersonFinding(problem="unreadable"))

    has_case = person.lower() != person.upper()
    findings: dict[bytes, PersonFinding] = {}
    for record, columns in versions.items():
        if record not in found:
            findings[record] = PersonFinding(problem=find_index_problem(columns, kind))
            continue
        is_mixed = [column.spelling == "mixed" for column in found[record]]
        findings[record] = PersonFinding(
            tuple(sorted(column.name for column in found[record])),
            is_mixed=any(is_mixed),
            is_other_spelling=has_case and all(is_mixed) and record not in exact,
        )
    return findings


def select_spelling_sets(
    versions: Mapping[bytes, Collection[IndexedColumn]],
) -> dict[bytes, list[IndexedColumn]]:
    """Return the columns with which `iter_contained_hashes` searches exact spellings instead of people."""
    return {
        record: [
            replace(each, person_set=each.spelling_set)
            for each in columns
            if each.person_set is not None and each.spelling_set is not None
        ]
        for record, columns in versions.items()
    }


def iter_contained_hashes(
    home: NodeDirectory,
    versions: Mapping[bytes, Collection[IndexedColumn]],
    kind: str,
    get_wanted: Callable[[bytes], set[int]],
) -> Iterator[tuple[bytes, IndexedColumn, set[int]]]:
    """Yield the record, the column, and the matching hashes for each column that contains a wanted hash.

    Use each set before requesting the next, and don't modify it. A version for which nothing is yielded lacks the
    people only if `find_index_problem` finds no problem.

    Args:
        versions: A result of `list_indexed_columns`.
        get_wanted: Returns the wanted hashes under a key. Versions have different keys if their list's key changed.

    Raises:
        `StoreError`: if the index can't be read.
    """
    by_key: dict[tuple[str, str], list[tuple[bytes, IndexedColumn]]] = {}
    for record, columns in versions.items():
        for column in columns:
            if column.kind == kind and column.person_set is not None:
                by_key.setdefault((column.salt, column.check), []).append((record, column))
    with open_person_index(home) as database:
        for (salt, check), searched in by_key.items():
            key = find_index_key(home, salt, check)
            if key is None:
                raise StoreError(f"{home.data_secret} changed during a search of the person index.")
            yield from (each for each in _iter_columns(database, searched, get_wanted(key)) if each[2])


def _iter_columns(
    database: sqlite3.Connection, columns: Iterable[tuple[bytes, IndexedColumn]], wanted: set[int] | None
) -> Iterator[tuple[bytes, IndexedColumn, set[int]]]:
    by_set: dict[int, list[tuple[bytes, IndexedColumn]]] = {}
    for record, column in columns:
        if column.person_set is not None:
            by_set.setdefault(column.person_set, []).append((record, column))
    for person_set, members in iter_members(database, by_set, wanted):
        for record, column in by_set[person_set]:
            yield record, column, members


def compare_with_list(
    home: NodeDirectory,
    records: Collection[bytes],
    list_id: str,
    list_index: bytes,
    *,
    columns: Collection[str] = (),
    keeps_listed: bool = False,
) -> dict[bytes, ListVerdict]:
    """Check whether versions contain anyone whom a version of a filter list excludes.

    Args:
        list_index: The digest of that list version's index, which is `subjects` in its record.
        columns: The columns that the list filters. A version is `clear` only if it has all of them indexed.
        keeps_listed: Whether the filter is `only_listed`, which excludes everyone who isn't on the list.
    """
    listed = read_person_hashes(home, list_index)
    if listed is None:
        return dict.fromkeys(records, "unreadable")
    check, hashes = listed
    verdicts: dict[bytes, ListVerdict] = {}
    comparable: list[tuple[bytes, IndexedColumn]] = []
    try:
        for record, indexed in list_indexed_columns(home, records).items():
            filtered = [column for column in indexed if column.kind == list_id]
            verdicts[record] = find_index_problem(indexed, list_id) or "clear"
            if verdicts[record] == "clear" and any(column.check != check for column in filtered):
                verdicts[record] = "key_changed"
            if verdicts[record] == "clear" and set(map(str.casefold, columns)) - {
                each.name for each in filtered
            }:
                verdicts[record] = "not_indexed"
            comparable += [(record, column) for column in filtered if column.check == check]
        with open_person_index(home) as database:
            for record, _, members in _iter_columns(database, comparable, None if keeps_listed else hashes):
                has_excluded = not members <= hashes if keeps_listed else bool(members)
                if has_excluded:
                    verdicts[record] = "excluded"
    except StoreError:
        return dict.fromkeys(records, "unreadable")
    return verdicts
