"""Tests how the node loads, counts, and compares the indexes of filter lists."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable
from pathlib import Path

import pytest

from comity.libraries.data_subjects import index_entries
from comity.libraries.data_subjects.subject_index import (
    PADDED_WIDTHS_MAX,
    SubjectSet,
    build_subject_index,
    hash_subject,
)
from comity.node.node_dir.data_keys import derive_data_key, ensure_data_secret
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.node_dir.subject_indexes import compare_indexes, count_index_entries, load_filter_list_values


@pytest.fixture
def home(tmp_path: Path) -> NodeDirectory:
    home = NodeDirectory(tmp_path)
    home.keys.mkdir()
    ensure_data_secret(home)
    return home


def store_index(home: NodeDirectory, ids: Iterable[str], column: str = "id", nonce: str = "") -> bytes:
    index = build_subject_index(SubjectSet(column, set(ids)), "00", derive_data_key(home, "00"), nonce)
    digest = hashlib.sha256(index).digest()
    path = home.get_subject_index_path(digest)
    path.parent.mkdir(exist_ok=True)
    path.write_bytes(index)
    return digest


@pytest.mark.parametrize(
    ("ids", "widths"),
    [
        (["001001", "000007", "0815", "1234567", "0abcd"], [4, 6]),
        (["'00815", '="007"', "\uff10\uff11"], [2, 3, 5]),
        (["0", "1001", "0.5"], []),
    ],
)
def test_step_receives_the_widths_of_padded_ids(
    home: NodeDirectory, ids: list[str], widths: list[int]
) -> None:
    digest = store_index(home, ids)
    assert load_filter_list_values(home, digest, match_any_spelling=True).padded_widths == widths


def test_index_without_widths_is_assumed_to_have_padded_ids(home: NodeDirectory) -> None:
    index = home.get_subject_index_path(store_index(home, ["001001"])).read_bytes()
    index = index.replace(b',"padded_widths":[6]', b"")
    digest = hashlib.sha256(index).digest()
    home.get_subject_index_path(digest).write_bytes(index)
    assert 6 in load_filter_list_values(home, digest, match_any_spelling=True).padded_widths


def test_header_stays_within_its_limit_with_many_widths(home: NodeDirectory) -> None:
    digest = store_index(home, ("0" * width for width in range(2, 1_500)), "\x01" * 512, "f" * 32)
    widths = load_filter_list_values(home, digest, match_any_spelling=True).padded_widths
    assert widths == list(range(2, 2 + PADDED_WIDTHS_MAX))


def build_ids(numbers: Iterable[int]) -> set[str]:
    """Return IDs of which a third also have a normalized spelling."""
    return {f"p{number}" if number % 3 else f"P{number}" for number in numbers}


def join_hashes(home: NodeDirectory, ids: Iterable[str]) -> bytes:
    key = derive_data_key(home, "00")
    return b"".join(sorted(hash_subject(key, text)[:16] for text in ids))


@pytest.mark.parametrize("group_bytes", [100, 9_000, index_entries.GROUP_BYTES])
@pytest.mark.parametrize(
    ("old", "new"),
    [
        (build_ids(range(900)), build_ids(range(2, 905))),
        (build_ids(range(900)), build_ids(range(450, 1_200))),
        (build_ids(range(900)), build_ids([7])),
        (build_ids(range(900)), set()),
        ({"P1", "p2"}, {"p1", "P2"}),
    ],
    ids=["similar", "different", "truncated", "empty", "respelled"],
)
def test_results_equal_those_of_plain_sets(home, monkeypatch, group_bytes, old, new) -> None:
    monkeypatch.setattr(index_entries, "GROUP_BYTES", group_bytes)
    for first, second in ((old, new), (new, old)):
        digest = store_index(home, first)
        values = load_filter_list_values(home, digest, match_any_spelling=True)
        assert values.hashes == join_hashes(home, first)
        assert values.spellings == join_hashes(home, {text.lower() for text in first} - first)
        assert count_index_entries(home, digest) == len(first)
        lost = hashlib.sha256(join_hashes(home, first - second)).digest()
        assert compare_indexes(home, digest, store_index(home, second)) == (len(first & second), lost)


def test_cached_results_are_not_used_for_a_modified_index(home: NodeDirectory) -> None:
    old = store_index(home, ["1"])
    new = store_index(home, ["1", "2"])
    assert (count_index_entries(home, new), compare_indexes(home, new, old)[0]) == (2, 1)
    path = home.get_subject_index_path(new)
    path.write_bytes(path.read_bytes()[:-32])
    assert (count_index_entries(home, new), compare_indexes(home, new, old)) == (None, None)
