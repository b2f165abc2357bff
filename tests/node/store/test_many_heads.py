"""Tests the store with an asset that has more partitions than a single step can write."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import pytest

from comity.node.store.queries import Store, iter_domain_assets
from comity.node.store.rows import Head

pytestmark = pytest.mark.slow


def test_lists_all_heads_and_assets_with_many_partitions(tmp_path: Path) -> None:
    coalition = bytes(32)
    names = [f"a.example/{number:03}" for number in range(100)]
    with closing(Store(tmp_path / "store.sqlite3")) as store:
        with store.open_batch():
            for hour in range(10_001):
                store.advance_head(Head(coalition, names[0], f"{hour:05}", 1, bytes(32)))
            for name in names[1:]:
                store.advance_head(Head(coalition, name, "", 1, bytes(32)))
        assert len(store.list_heads(names[0], coalition=coalition)) == 10_001
        assert list(iter_domain_assets(store, "a.example", coalition)) == names
