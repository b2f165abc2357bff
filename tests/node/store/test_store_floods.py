"""Tests the store when it is flooded with records about one subject, and the pruning of old rows."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

import memory_store
from comity.node.store import queries
from comity.node.store.queries import Store, find_subject_records_per_member
from comity.node.store.rows import QUERY_ROWS_MAX, IntentRow, ObservationRow, WithheldRow
from comity.protocol.serialization.identifiers import sha256
from dummy_records import MEMBER, build_dummy_record
from memory_store import MemoryStore

X = sha256(b"spoken of")


@pytest.fixture(params=["memory", "sqlite"])
def store(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Store]:
    with closing(
        MemoryStore() if request.param == "memory" else Store(tmp_path / "store.sqlite3")
    ) as opened_store:
        yield opened_store


@pytest.mark.slow
def test_flooding_member_does_not_hide_other_members_records(store: Store) -> None:
    # The last of many by its id, behind more of somebody else's than one answer has.
    word = max(
        (build_dummy_record("vote", str(n), subject=[X]) for n in range(200)), key=lambda record: record.id
    )
    flood = [
        build_dummy_record("vote", f"much {n}", subject=[X], member="loud.example")
        for n in range(QUERY_ROWS_MAX + 200)
    ]
    store.put([word, *flood])
    assert store.find_by_subject(X, member=MEMBER) == [word]
    assert word not in store.find_by_subject(X)
    records = find_subject_records_per_member(store, X, [MEMBER, "loud.example"], "vote")
    assert word in records
    assert len(records) == QUERY_ROWS_MAX + 1


def test_subject_records_are_paginated_in_insertion_order(store: Store) -> None:
    records = [build_dummy_record("vote", str(n), subject=[X]) for n in range(5)]
    store.put([*records, build_dummy_record("vote", "of something else")])
    store.index_under_subject(b"longer than any id of a record", records[3].id)
    pages = [store.list_rows_by_subject(X, limit=2)]
    while pages[-1]:
        pages.append(store.list_rows_by_subject(X, pages[-1][-1].row_number, 2))
    assert [len(page) for page in pages] == [2, 2, 1, 0]
    assert [row.id for page in pages for row in page] == [record.id for record in records]
    (row,) = store.list_rows_by_subject(b"longer than any id of a record")
    assert (row.id, row.kind, row.member) == (records[3].id, "vote", records[3].header.member)
    assert (row.at, row.header, row.body) == (1_000, records[3].header_bytes, records[3].body_bytes)


def test_old_and_excess_observations_are_pruned(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    rows = [ObservationRow(f"a.example/{name}", "r", b"s", at) for name, at in (("c", 9), ("b", 8), ("a", 8))]
    older_row = ObservationRow("a.example/c", "q", b"s", 5)
    for row in (dataclasses.replace(rows[0], updated=1), *rows, older_row):
        store.save_observation(row)
    assert store.list_observations() == [rows[0], rows[2], rows[1], older_row]
    assert store.list_observations("a.example/c") == [rows[0], older_row]
    store.delete_old_observations(6)
    assert store.list_observations() == [rows[0], rows[2], rows[1]]
    for module in (queries, memory_store):
        monkeypatch.setattr(module, "OBSERVATIONS_MAX", 1)
    store.delete_old_observations(0)
    assert store.list_observations() == [rows[0]]


def test_old_withheld_values_are_erased_but_counts_remain(store: Store) -> None:
    old, new, lost = (
        WithheldRow(intent, "a.example/b", "min_count", "persons", 2, ("1", "3"))
        for intent in (X, b"y", b"z")
    )
    for intent, updated in ((X, 1_000), (b"y", 2_000)):
        store.save_intent(IntentRow(intent, "run", "step", b"d", "permitted", b"s", updated))
    store.save_withheld([old, new, lost])
    store.erase_withheld_values(2_000)
    emptied_rows = [dataclasses.replace(row, values=()) for row in (old, lost)]
    assert [row for _, row in store.list_withheld(skip=0, limit=9)] == [new, *emptied_rows]
