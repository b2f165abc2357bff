"""Finds when erasure notices listed a person. A command runs this itself, so that the ID never reaches the node."""

from __future__ import annotations

from collections.abc import Iterable
from functools import cache

from comity.libraries.data_subjects.person_hashes import decode_hashes, hash_person, hash_spelling
from comity.node.client.erasure_schemas import DeliveredNotice
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.node_dir.person_search import find_index_key


def find_notices_about(
    home: NodeDirectory, notices: Iterable[DeliveredNotice], kind: str, person: str, *, is_exact: bool
) -> list[DeliveredNotice]:
    """Return the notices about a person or, if `is_exact`, only those about this spelling of the ID."""

    @cache
    def compute_hash(salt: str, check: str) -> int | None:
        key = find_index_key(home, salt, check)
        if key is None:
            return None
        return hash_spelling(key, person) if is_exact else hash_person(key, person)

    found: list[DeliveredNotice] = []
    for notice in notices:
        hashes = {compute_hash(key.salt, key.check) for key in notice.keys if key.kind == kind}
        if not hashes.isdisjoint(decode_hashes(notice.people)):
            found.append(notice)
    return found
