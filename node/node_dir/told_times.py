"""Finds when erasure notices listed a person. A command runs this itself, so that the ID never reaches the node."""

from __future__ import annotations

from collections.abc import Iterable
from functools import cache

from comity.libraries.data_subjects.person_hashes import decode_hashes, hash_person
from comity.node.client.erasure_schemas import DeliveredNotice
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.node_dir.person_search import find_index_key


def find_told_times(
    home: NodeDirectory, notices: Iterable[DeliveredNotice], kind: str, person: str
) -> dict[str, list[int]]:
    """Return the times of the notices that told each recipient about a person, by the recipient's key."""

    @cache
    def compute_hash(salt: str, check: str) -> int | None:
        key = find_index_key(home, salt, check)
        return hash_person(key, person) if key is not None else None

    times: dict[str, list[int]] = {}
    for notice in notices:
        hashes = {compute_hash(key.salt, key.check) for key in notice.keys if key.kind == kind}
        if not hashes.isdisjoint(decode_hashes(notice.people)):
            times.setdefault(notice.recipient, []).append(notice.at)
    return times
