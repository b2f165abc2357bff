"""Tests how the node loads, counts, and compares the indexes of filter lists."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable
from pathlib import Path

import pytest

from comity.node.data_subjects.subject_index import PADDED_WIDTHS_MAX, SubjectSet, build_subject_index
from comity.node.node_dir.data_keys import derive_data_key, ensure_data_secret
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.node_dir.subject_indexes import load_filter_list_values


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
    assert (b"padded_widths" in home.get_subject_index_path(digest).read_bytes()) == bool(widths)


def test_header_stays_within_its_limit_with_many_widths(home: NodeDirectory) -> None:
    digest = store_index(home, ("0" * width for width in range(2, 1_500)), "\x01" * 512, "f" * 32)
    widths = load_filter_list_values(home, digest, match_any_spelling=True).padded_widths
    assert widths == list(range(2, 2 + PADDED_WIDTHS_MAX))
