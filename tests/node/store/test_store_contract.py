"""Tests the store's contract against both the SQLite store and the in-memory store."""

from __future__ import annotations

import contextlib
import dataclasses
import itertools
import random
import threading
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from comity.attestation.authority.signing import SigningKey, add_signature
from comity.node.store.queries import Store
from comity.node.store.rows import FeedCursor, Head, IntentRow, RunRow, WithheldRow, compute_slot_subject
from comity.node.store.state_rows import CosignedCheckpointRow
from comity.protocol.errors import LocalProtocolError, StoreError
from comity.protocol.serialization.envelope import SignedRecord
from comity.protocol.serialization.identifiers import sha256
from dummy_records import COALITION, KEY, build_dummy_record
from memory_store import MemoryStore

OTHER_COALITION = sha256(b"another coalition")
X, Y, Z = (sha256(bytes([i])) for i in range(3))


@pytest.fixture(params=["memory", "sqlite"])
def store(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Store]:
    opened_store: Store = MemoryStore() if request.param == "memory" else Store(tmp_path / "store.sqlite3")
    yield opened_store
    opened_store.close()


def get_ids(records: list[SignedRecord] | tuple[SignedRecord, ...]) -> list[bytes]:
    return [record.id for record in records]


@contextlib.contextmanager
def failing_batch(store: Store) -> Iterator[None]:
    with pytest.raises(ZeroDivisionError), store.open_batch():  # noqa: PT012  the batch fails after its writes
        yield
        raise ZeroDivisionError


def without_body(record: SignedRecord) -> SignedRecord:
    return dataclasses.replace(record, body_bytes=None)


# Records


def test_signed_records_round_trip_unchanged(store: Store) -> None:
    records = [
        build_dummy_record("vote", "a", subject=[X]),
        build_dummy_record("credential", "b"),
        without_body(build_dummy_record("permit", "c")),
    ]
    store.put(records)
    assert [r.to_bytes() for r in store.get(get_ids(records))] == [r.to_bytes() for r in records]
    assert store.get(get_ids(records)) == records


def test_get_preserves_request_order_and_skips_missing_ids(store: Store) -> None:
    first = build_dummy_record("vote", "1")
    second = build_dummy_record("vote", "2")
    absent = build_dummy_record("vote", "3")
    store.put([first, second])
    assert store.get([second.id, absent.id, first.id]) == [second, first]
    assert store.find_existing_ids([second.id, absent.id, first.id]) == {first.id, second.id}


def test_put_is_idempotent(store: Store) -> None:
    record = build_dummy_record("credential", "1", subject=[X])
    other = build_dummy_record("credential", "2")
    assert store.put([record]) == (record.id,)
    assert store.put([record, other, other]) == (other.id,)
    assert store.find_by_subject(X) == [record]
    assert store.read_feed_page(COALITION, 0, records_max=9, bytes_max=10_000).records == (record, other)


def test_own_records_and_control_changes_become_log_leaves_once(store: Store) -> None:
    other = SigningKey.from_seed(b"\x09" * 32)
    store.node_keys = frozenset({KEY.key_id})
    returned_record = build_dummy_record("vote")
    submitted_record = build_dummy_record("credential", key=other)
    revocation = build_dummy_record("revocation", key=other, subject=[X])
    foreign_record = build_dummy_record("vote", key=other)
    store.put([foreign_record, submitted_record, returned_record, revocation])
    for _ in range(2):
        store.put([revocation, returned_record, submitted_record], own=True)
    assert store.read_leaves(0, 9) == get_ids([returned_record, revocation, submitted_record])
    assert (store.count_leaves(), store.read_leaves(1, 2), store.read_prune_cutoff()) == (
        3,
        [revocation.id],
        0,
    )


def test_failed_batch_leaves_no_gap_between_log_leaves(store: Store) -> None:
    with failing_batch(store):
        store.put([build_dummy_record("vote", "1")], own=True)
    store.put([build_dummy_record("vote", "2")], own=True)
    assert (store.count_leaves(), store.read_leaves(0, 1)) == (1, [build_dummy_record("vote", "2").id])


def test_rows_with_key_prefix_are_ordered_and_unique(store: Store) -> None:
    b, a, newer = (
        CosignedCheckpointRow("n", origin, size, 9, b"note")
        for origin, size in (("b", 1), ("a", 1), ("b", 2))
    )
    for row in (b, a, newer, CosignedCheckpointRow("m", "c", 1, 9, b"note")):
        store.save(row)
    assert (
        store.find_all(CosignedCheckpointRow, "n"),
        store.find_all(CosignedCheckpointRow, "n", last=1),
    ) == ([a, newer], [newer])


def test_later_copy_does_not_replace_stored_signatures(store: Store) -> None:
    record = build_dummy_record("credential", "1")
    copy = add_signature(record, SigningKey.from_seed(b"\x09" * 32))
    assert copy.id == record.id
    store.put([record])
    store.put([copy])
    assert store.get([record.id])[0].signatures == record.signatures


def test_missing_body_is_filled_from_later_copy(store: Store) -> None:
    record = build_dummy_record("vote", "1")
    store.put([without_body(record)])
    assert store.put([record]) == ()
    assert store.get([record.id]) == [record]


def test_id_range_query_is_inclusive_and_limited(store: Store) -> None:
    records = sorted(
        (
            build_dummy_record("vote", "1"),
            build_dummy_record("permit", "2"),
            build_dummy_record("credential", "3"),
        ),
        key=lambda r: r.id,
    )
    store.put(records)
    first, second, third = ((record.id, record.header.kind) for record in records)
    assert store.list_ids_in_range(bytes(32), b"\xff" * 32, 9) == [first, second, third]
    assert store.list_ids_in_range(bytes(32), b"\xff" * 32, 2) == [first, second]
    assert store.list_ids_in_range(second[0], third[0], 9) == [second, third]
    assert store.list_ids_in_range(second[0], second[0], 9) == [second]
    assert store.list_ids_in_range(bytes(32), bytes(32), 9) == []


def test_subject_lookup_filters_by_subject_and_kind(store: Store) -> None:
    vote = build_dummy_record("vote", subject=[X])
    permit = build_dummy_record("permit", subject=[X])
    two_subject_vote = build_dummy_record("vote", subject=[X, Y])
    store.put([vote, permit, two_subject_vote, build_dummy_record("vote", subject=[Z])])
    assert set(get_ids(store.find_by_subject(X))) == {vote.id, permit.id, two_subject_vote.id}
    assert set(get_ids(store.find_by_subject(X, "vote"))) == {vote.id, two_subject_vote.id}
    assert store.find_by_subject(Y) == [two_subject_vote]
    assert store.find_by_subject(Y, "permit") == []


def test_execution_only_subject_lookup_excludes_adverse_records(store: Store) -> None:
    """Anybody may publish much of it; it must not push out of the answer what is asked for."""
    vote = build_dummy_record("vote", subject=[X])
    passed = build_dummy_record("observation", subject=[X], outcome="passed")
    failed_observations = [
        build_dummy_record("observation", str(n), subject=[X], outcome="failed") for n in range(9)
    ]
    store.put([vote, *failed_observations, build_dummy_record("revocation", subject=[X]), passed])
    assert set(get_ids(store.find_by_subject(X, execution=True, limit=2))) == {vote.id, passed.id}
    assert store.find_by_subject(X, "observation", execution=True) == [passed]
    assert len(store.find_by_subject(X)) == 12


def test_query_results_are_independent_of_insertion_order(store: Store) -> None:
    records = [build_dummy_record("vote", str(i), subject=[X], at=1_000 + i % 3) for i in range(20)]
    random.Random(7).shuffle(records)
    store.put(records)
    assert get_ids(store.find_by_subject(X)) == sorted(get_ids(records))
    newest = sorted(records, key=lambda r: (r.header.at, r.id), reverse=True)
    assert store.find_by_kind("vote") == newest


def test_record_is_found_under_additional_index_subject(store: Store) -> None:
    """Also under what no header can name, so that nobody else's record stands there."""
    filed_vote = build_dummy_record("vote", "1", subject=[X])
    other = build_dummy_record("vote", "2")
    slot_subject = compute_slot_subject(COALITION, "clinic-north.example", "clinic-north.example/a", "", 1)
    store.put([filed_vote, other])
    for _ in range(2):
        store.index_under_subject(slot_subject, filed_vote.id)
    store.index_under_subject(slot_subject, Y)
    assert store.find_by_subject(slot_subject) == [filed_vote]
    assert store.find_by_subject(X) == [filed_vote]
    assert len(slot_subject) > len(X)
    later = compute_slot_subject(COALITION, "clinic-north.example", "clinic-north.example/a", "", 2)
    assert later != slot_subject
    assert store.find_by_subject(later) == []


def test_subject_lookup_paginates_after_id(store: Store) -> None:
    records = [build_dummy_record("vote", str(i), subject=[X]) for i in range(7)]
    store.put(records)
    pages = [store.find_by_subject(X, limit=3)]
    while pages[-1]:
        pages.append(store.find_by_subject(X, after=pages[-1][-1].id, limit=3))
    assert [len(page) for page in pages] == [3, 3, 1, 0]
    assert get_ids(list(itertools.chain(*pages))) == sorted(get_ids(records))


def test_records_of_kind_are_paginated_and_counted_before_cursor(store: Store) -> None:
    records = [build_dummy_record("permit", str(i), at=1_000 + i // 3) for i in range(9)]
    store.put([*records, build_dummy_record("refusal", at=1_001)])
    newest = sorted(records, key=lambda r: (r.header.at, r.id), reverse=True)
    found_records = list[SignedRecord]()
    before = None
    while page := store.find_by_kind("permit", before=before, limit=2):
        found_records += page
        before = (page[-1].header.at, page[-1].id)
    assert found_records == newest
    before = (newest[1].header.at, newest[1].id)
    for since, limit, count in ((0, 100, 7), (1_001, 100, 4), (0, 5, 5)):
        assert store.count("permit", since=since, before=before, limit=limit) == count
    row_numbers = store.list_row_numbers("permit", 1_001, 0)
    assert [row.id for row in store.get_by_row_numbers(row_numbers)] == get_ids(records[3:])
    assert store.list_row_numbers("permit", 0, row_numbers[0]) == row_numbers[1:]


@pytest.mark.parametrize("kind", ["policy", "vote"])
def test_kind_lookup_filters_by_coalition_member_and_name(store: Store, kind: str) -> None:
    plain = build_dummy_record(kind)
    named_record = build_dummy_record(kind, name="main", number=1)
    successor = build_dummy_record(kind, name="main", number=2)
    foreign_record = build_dummy_record(kind, name="main", member="clinic-south.example")
    other_coalition_record = build_dummy_record(kind, coalition=OTHER_COALITION)
    store.put(
        [
            plain,
            named_record,
            successor,
            foreign_record,
            other_coalition_record,
            build_dummy_record("permit", name="main"),
        ]
    )
    assert len(store.find_by_kind(kind)) == 5
    assert set(get_ids(store.find_by_kind(kind, coalition=COALITION))) == set(
        get_ids([plain, named_record, successor, foreign_record])
    )
    assert set(get_ids(store.find_by_kind(kind, name="main"))) == set(
        get_ids([named_record, successor, foreign_record])
    )
    assert set(get_ids(store.find_by_kind(kind, name="main", member="clinic-north.example"))) == {
        named_record.id,
        successor.id,
    }
    assert store.find_by_kind(kind, coalition=OTHER_COALITION, member="clinic-north.example") == [
        other_coalition_record
    ]
    assert set(get_ids(store.find_by_kind(kind, name=""))) == {plain.id, other_coalition_record.id}


# The feed


def test_feed_contains_only_governance_and_adverse_records(store: Store) -> None:
    credential = build_dummy_record("credential", "1")
    failed = build_dummy_record("observation", outcome="failed")
    passed = build_dummy_record("observation", outcome="passed")
    revoked = build_dummy_record("revocation", "1")
    store.put([credential, build_dummy_record("vote"), passed, failed, build_dummy_record("intent"), revoked])
    page = store.read_feed_page(COALITION, 0, records_max=100, bytes_max=100_000)
    assert page.records == (credential, failed, revoked)
    assert (page.next, page.end) == (3, 3)


def test_feeds_are_isolated_per_coalition(store: Store) -> None:
    genesis = build_dummy_record("epoch", coalition=None)
    own_policy = build_dummy_record("policy")
    other_policy = build_dummy_record("policy", coalition=OTHER_COALITION)
    successor = build_dummy_record("policy", coalition=genesis.id)
    store.put([own_policy, other_policy, genesis, successor])
    pages = [
        store.read_feed_page(c, 0, records_max=9, bytes_max=10_000)
        for c in (COALITION, OTHER_COALITION, genesis.id)
    ]
    assert [page.records for page in pages] == [(own_policy,), (other_policy,), (genesis, successor)]
    # Not even how much there is: positions are counted for each coalition alone.
    assert [(page.next, page.end) for page in pages] == [(1, 1), (1, 1), (2, 2)]


def test_feed_is_paginated(store: Store) -> None:
    records = [build_dummy_record("credential", str(i)) for i in range(5)]
    store.put(records)
    first = store.read_feed_page(COALITION, 0, records_max=2, bytes_max=100_000)
    second = store.read_feed_page(COALITION, first.next, records_max=9, bytes_max=100_000)
    assert (first.records, second.records) == (tuple(records[:2]), tuple(records[2:]))
    assert (first.next, first.end, second.next) == (2, 5, 5)
    late_record = build_dummy_record("credential", "late")
    store.put([late_record])
    assert store.read_feed_page(COALITION, second.next, records_max=9, bytes_max=9).records == (late_record,)


def test_feed_page_respects_byte_limit_but_returns_at_least_one_record(store: Store) -> None:
    records = [build_dummy_record("credential", str(i) * 500) for i in range(4)]
    store.put(records)
    size = len(records[0].to_bytes())
    assert len(store.read_feed_page(COALITION, 0, records_max=9, bytes_max=2 * size).records) == 2
    assert len(store.read_feed_page(COALITION, 0, records_max=9, bytes_max=2 * size - 1).records) == 1
    assert len(store.read_feed_page(COALITION, 0, records_max=9, bytes_max=1).records) == 1


def test_cursor_past_end_of_feed_is_detectable(store: Store) -> None:
    store.put([build_dummy_record("credential")])
    page = store.read_feed_page(COALITION, 50, records_max=9, bytes_max=9)
    assert (page.records, page.next, page.end) == ((), 50, 1)


def test_new_store_has_empty_feed_and_incarnation_id(store: Store) -> None:
    page = store.read_feed_page(COALITION, 0, records_max=9, bytes_max=9)
    assert (page.records, page.next, page.end) == ((), 0, 0)
    assert len(store.incarnation) == 16


def test_cursors_are_stored_per_peer_and_coalition(store: Store) -> None:
    north = FeedCursor(b"n" * 16, 7)
    south = FeedCursor(b"s" * 16, 8)
    assert store.get_cursor("north", COALITION) is None
    store.set_cursor("north", COALITION, FeedCursor(b"o" * 16, 99))
    store.set_cursor("north", COALITION, north)
    store.set_cursor("south", COALITION, south)
    assert (store.get_cursor("north", COALITION), store.get_cursor("south", COALITION)) == (north, south)
    assert store.get_cursor("north", OTHER_COALITION) is None


# This node's own logs


def test_own_logs_have_no_gaps(store: Store) -> None:
    votes = [build_dummy_record("vote", str(i)) for i in range(3)]
    revoked = build_dummy_record("revocation")
    other_coalition_record = build_dummy_record("vote", coalition=OTHER_COALITION)
    store.put([votes[0]], own=True)
    store.put([build_dummy_record("vote", "of another")])
    store.put([votes[1], revoked, other_coalition_record, votes[1], votes[2]], own=True)
    assert store.list_own_record_ids(COALITION, "execution") == get_ids(votes)
    assert store.list_own_record_ids(COALITION, "governance") == [revoked.id]
    assert store.list_own_record_ids(OTHER_COALITION, "execution") == [other_coalition_record.id]
    assert store.list_own_record_ids(COALITION, "execution", first=1, limit=1) == [votes[1].id]
    assert store.get_own_log_size(COALITION, "execution") == 3
    assert store.get_own_log_size(OTHER_COALITION, "governance") == 0


def test_own_record_first_received_from_peer_is_added_to_own_log(store: Store) -> None:
    record = build_dummy_record("vote")
    store.put([record])
    store.put([record], own=True)
    store.put([record], own=True)
    assert store.list_own_record_ids(COALITION, "execution") == [record.id]


def test_failed_batch_leaves_no_gap_in_own_log_or_feed(store: Store) -> None:
    kept_record = build_dummy_record("credential", "kept")
    lost = build_dummy_record("credential", "lost")
    last = build_dummy_record("credential", "last")
    store.put([kept_record], own=True)
    with failing_batch(store):
        store.put([lost], own=True)
    store.put([last], own=True)
    assert store.list_own_record_ids(COALITION, "governance") == [kept_record.id, last.id]
    page = store.read_feed_page(COALITION, 0, records_max=9, bytes_max=10_000)
    assert (page.records, page.end) == ((kept_record, last), 2)


# What is said once

WriteOnce = Callable[[Store, bytes, int, SignedRecord], SignedRecord]
WRITE_ONCE: dict[str, WriteOnce] = {
    "vote": lambda store, intent, t, record: store.put_vote_once(intent, t, record),
    "ask": lambda store, intent, t, record: store.put_vote_request_once(intent, t, record),
    "start": lambda store, permit, attempt, record: store.put_start_once(
        permit, "a.example/b", "", attempt, record
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("kind", WRITE_ONCE)
def test_write_once_returns_first_stored_record(store: Store, kind: str) -> None:
    first = build_dummy_record(kind, "yes", subject=[X])
    second = build_dummy_record(kind, "no", subject=[X])
    assert WRITE_ONCE[kind](store, X, 5, first) is first
    assert WRITE_ONCE[kind](store, X, 5, second) == first
    assert WRITE_ONCE[kind](store, X, 5, first) == first
    assert store.find_by_subject(X) == [first]
    assert store.list_own_record_ids(COALITION, "execution") == [first.id]


@pytest.mark.parametrize("kind", WRITE_ONCE)
def test_write_once_is_scoped_to_round_intent_and_coalition(store: Store, kind: str) -> None:
    records = [
        build_dummy_record(kind, "1"),
        build_dummy_record(kind, "2"),
        build_dummy_record(kind, "3"),
        build_dummy_record(kind, "4", coalition=OTHER_COALITION),
    ]
    for (intent, t), record in zip([(X, 5), (X, 6), (Y, 5), (X, 5)], records, strict=True):
        assert WRITE_ONCE[kind](store, intent, t, record) is record
    assert store.get(get_ids(records)) == records


def test_start_record_is_unique_per_output(store: Store) -> None:
    records = [build_dummy_record("start", str(i)) for i in range(3)]
    assert store.put_start_once(X, "a.example/b", "", 1, records[0]) is records[0]
    assert store.put_start_once(X, "a.example/b", "2026", 1, records[1]) is records[1]
    assert store.put_start_once(X, "a.example/c", "", 1, records[2]) is records[2]
    assert store.put_start_once(X, "a.example/c", "", 1, records[0]) == records[2]


def test_vote_and_vote_request_in_same_round_do_not_conflict(store: Store) -> None:
    vote_request = build_dummy_record("ask")
    vote = build_dummy_record("vote")
    assert store.put_vote_request_once(X, 5, vote_request) is vote_request
    assert store.put_vote_once(X, 5, vote) is vote


@pytest.mark.parametrize("kind", WRITE_ONCE)
def test_write_once_rejects_wrong_record_kind(store: Store, kind: str) -> None:
    with pytest.raises(LocalProtocolError, match="permit"):
        WRITE_ONCE[kind](store, X, 5, build_dummy_record("permit"))
    assert store.find_by_kind("permit") == []


def test_concurrent_threads_store_one_vote_per_round(store: Store) -> None:
    rounds = 30
    barrier = threading.Barrier(2, timeout=10)
    results: dict[tuple[str, int], bytes] = {}

    def vote(name: str) -> None:
        for t in range(rounds):
            barrier.wait()
            results[name, t] = store.put_vote_once(X, t, build_dummy_record("vote", name, number=t)).id

    threads = [threading.Thread(target=vote, args=(name,)) for name in ("yes", "no")]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(timeout=10)
    assert len(results) == 2 * rounds
    assert all(results["yes", t] == results["no", t] for t in range(rounds))
    assert store.list_own_record_ids(COALITION, "execution") == [results["yes", t] for t in range(rounds)]


# Batches


def test_failed_batch_rolls_back_all_writes(store: Store) -> None:
    with failing_batch(store):
        store.put([build_dummy_record("vote", "1", subject=[X])])
        store.put_vote_once(X, 5, build_dummy_record("vote", "2"))
        store.set_cursor("north", COALITION, FeedCursor(b"n" * 16, 1))
        store.save_intent(build_intent_row(X))
        store.save_run(RunRow("run-1"))
        store.advance_head(Head(COALITION, "a.example/b", "", 1, X))
        store.save_withheld([WithheldRow(X, "a.example/b", "min_group_rows", "inst", 3)])
        assert store.find_by_subject(X)
    assert store.find_by_subject(X) == []
    assert store.find_by_kind("vote") == []
    assert store.list_own_record_ids(COALITION, "execution") == []
    assert store.get_cursor("north", COALITION) is None
    assert store.get_intent(X) is None
    assert store.get_run("run-1") is None
    assert store.list_heads("a.example/b") == []
    assert store.list_withheld(skip=0, limit=9) == []
    other = build_dummy_record("vote", "3")
    assert store.put_vote_once(X, 5, other) is other


def test_batch_reads_its_own_writes(store: Store) -> None:
    with store.open_batch(durable=True):
        store.put([build_dummy_record("vote", subject=[X])])
        assert len(store.find_by_subject(X)) == 1
        with store.open_batch():
            assert len(store.find_by_kind("vote")) == 1
    assert len(store.find_by_subject(X)) == 1


def test_failed_write_aborts_enclosing_batch(store: Store) -> None:
    def iter_failing_records() -> Iterator[SignedRecord]:
        yield build_dummy_record("vote", "1")
        raise ZeroDivisionError

    def write_and_go_on() -> None:
        with store.open_batch():
            store.put([build_dummy_record("vote", "2")])
            with pytest.raises(ZeroDivisionError):
                store.put(iter_failing_records())

    with pytest.raises(LocalProtocolError, match="this batch failed"):
        write_and_go_on()
    assert store.find_by_kind("vote") == []


def test_durable_write_is_rejected_in_non_durable_batch(store: Store) -> None:
    with pytest.raises(LocalProtocolError), store.open_batch():
        store.put_start_once(X, "a.example/b", "", 1, build_dummy_record("start"))
    assert store.find_by_kind("start") == []


# What this node knows for itself


def build_intent_row(intent: bytes, **fields: object) -> IntentRow:
    row = IntentRow(intent, "run-1", "step-1", b"dedup", "asking", b"state", 1_000)
    return dataclasses.replace(row, **fields)


def test_intent_lookup_returns_latest_saved_state(store: Store) -> None:
    store.save_intent(build_intent_row(X))
    store.save_intent(build_intent_row(X, status="decided", state=b"", updated=1_005))
    store.save_intent(build_intent_row(Y))
    assert store.get_intent(X) == build_intent_row(X, status="decided", state=b"", updated=1_005)
    assert store.get_intent(Z) is None


def test_intents_are_filtered_by_status_dedup_key_run_and_step(store: Store) -> None:
    rows = {
        X: build_intent_row(X, updated=1_003),
        Y: build_intent_row(Y, status="held", run="run-2", updated=1_001),
        Z: build_intent_row(Z, status="decided", step="step-2", dedup=b"other", updated=1_001),
    }
    for row in rows.values():
        store.save_intent(row)
    rows_by_update = [rows[X], *(rows[i] for i in sorted([Y, Z]))]
    assert store.list_intents() == rows_by_update
    assert store.list_intents(limit=1) == [rows[X]]
    assert store.list_intents(status=["asking", "held"]) == [rows[X], rows[Y]]
    assert store.list_intents(status=["held", "held"]) == [rows[Y]]
    assert store.list_intents(status=[]) == []
    assert store.list_intents(dedup=b"dedup") == [rows[X], rows[Y]]
    assert store.list_intents(dedup=b"dedup", status=["asking"]) == [rows[X]]
    assert store.list_intents(run="run-1", step="step-2") == [rows[Z]]
    assert store.count_intents_by_status() == {"asking": 1, "held": 1, "decided": 1}
    with pytest.raises(LocalProtocolError, match="17 statuses"):
        store.list_intents(status=[str(i) for i in range(17)])


def test_runs_are_found_by_id_and_wait_key(store: Store) -> None:
    late_run = RunRow("run-1", same=b"one", updated=7)
    early_run = RunRow("run-2", same=b"two", updated=6)
    sibling_run = RunRow("run-1", X, state=b"begun", updated=9)
    for row in (early_run, dataclasses.replace(late_run, updated=1), late_run, sibling_run):
        store.save_run(row)
    assert store.list_runs() == [late_run, early_run]
    assert store.list_runs(limit=1) == [late_run]
    assert store.list_runs(same=b"two") == [early_run]
    assert (store.get_run("run-1"), store.get_run("run-3")) == (late_run, None)
    assert (store.list_run_rows("run-1"), store.list_run_rows("run-3")) == ([late_run, sibling_run], [])


def test_deleting_run_preserves_its_intent_rows(store: Store) -> None:
    row = RunRow("run-1", updated=1)
    sibling_run = RunRow("run-1", X, updated=1)
    store.save_run(row)
    store.save_run(sibling_run)
    with failing_batch(store):
        store.delete_run("run-1")
    assert store.get_run("run-1") == row
    for _ in range(2):
        store.delete_run("run-1")
        assert (store.get_run("run-1"), store.list_runs(), store.list_run_rows("run-1")) == (
            None,
            [],
            [sibling_run],
        )


def test_head_advances_only_to_higher_generation(store: Store) -> None:
    low = Head(COALITION, "a.example/b", "", 1, X)
    high = Head(COALITION, "a.example/b", "", 2, Y)
    rival = Head(COALITION, "a.example/b", "", 2, Z)
    assert store.advance_head(low) == low
    assert store.advance_head(high) == high
    assert store.advance_head(low) == high
    assert store.advance_head(rival) == high
    assert store.list_heads("a.example/b") == [high]


def test_heads_are_found_by_asset_partition_and_coalition(store: Store) -> None:
    heads = [
        Head(coalition, asset, partition, 1, X)
        for asset in ("a.example/b", "a.example/c")
        for coalition in sorted([COALITION, OTHER_COALITION])
        for partition in ("", "2025", "2026")
    ]
    for head in reversed(heads):
        store.advance_head(head)
    assert store.list_heads("a.example/b") == heads[:6]
    assert store.list_heads("a.example/b", "2026") == [heads[2], heads[5]]
    assert store.list_heads("a.example/c", coalition=heads[9].coalition) == heads[9:]
    assert store.list_heads("a.example/c", "", coalition=heads[9].coalition) == [heads[9]]
    assert store.list_heads("a.example") == []
    assert (
        store.list_partition_heads("a.example/c", ["2026", "", "2027", ""], heads[9].coalition) == heads[9::2]
    )
    first = min(COALITION, OTHER_COALITION)
    assert store.list_domain_heads("a.example", first, limit=10) == [
        head for head in heads if head.coalition == first
    ]
    assert store.list_domain_heads("a.example", first, limit=2) == heads[:2]
    assert store.list_domain_heads("a.exampl", first, limit=10) == []


def test_withheld_values_are_stored_locally_and_never_in_records(store: Store) -> None:
    def list_withheld_rows(asset: str | None = None, skip: int = 0, limit: int = 9) -> list[WithheldRow]:
        return [row for _, row in store.list_withheld(asset, skip=skip, limit=limit)]

    row = WithheldRow(X, "a.example/b", "min_group_rows", "inst", 11, ("4", "10", "33"))
    other = WithheldRow(X, "a.example/b", "min_group_rows", "inst", 2, (), "2026")
    newer = WithheldRow(Y, "a.example/c", "o", "c", 1)
    for intent, updated in ((X, 1_000), (Y, 2_000)):
        store.save_intent(IntentRow(intent, "run", "step", b"d", "permitted", b"s", updated))
    store.save_withheld([dataclasses.replace(row, rows=1), other, row, newer])
    assert store.list_withheld(skip=0, limit=9) == [(2_000, newer), (1_000, row), (1_000, other)]
    assert list_withheld_rows("a.example/b") == [row, other]
    assert list_withheld_rows(skip=1, limit=1) == [row]
    assert store.find_by_subject(X) == []
    assert store.list_own_record_ids(COALITION, "execution") == []
    assert store.read_feed_page(COALITION, 0, records_max=9, bytes_max=9).end == 0
    largest_row = dataclasses.replace(row, values=("x" * 100,) * 10_000)
    store.save_withheld([largest_row])
    assert list_withheld_rows() == [newer, largest_row, other]
    for values in (("x" * 60_000,) * 20, ("x",) * 10_001, ("x" * 65_537,)):
        with pytest.raises(LocalProtocolError):
            store.save_withheld([dataclasses.replace(row, values=values)])
    assert list_withheld_rows() == [newer, largest_row, other]


def test_closed_store_raises_on_use(store: Store) -> None:
    store.put([build_dummy_record("vote")])
    store.close()
    store.close()
    calls: list[Callable[[], object]] = [
        lambda: store.put([build_dummy_record("vote", "late")]),
        lambda: store.get([X]),
        lambda: store.find_existing_ids([X]),
        lambda: store.find_by_kind("vote"),
        lambda: store.get_intent(X),
        lambda: store.put_vote_once(X, 1, build_dummy_record("vote")),
        store.checkpoint_wal,
    ]
    for call in calls:
        with pytest.raises(StoreError, match="closed"):
            call()


def test_close_inside_batch_is_rejected(store: Store) -> None:
    with pytest.raises(LocalProtocolError, match=r"inside (of )?a batch"), store.open_batch():
        store.close()
    store.put([build_dummy_record("vote")])
    assert len(store.find_by_kind("vote")) == 1


def test_maintenance_preserves_records(store: Store) -> None:
    records = [build_dummy_record("credential", str(i)) for i in range(50)]
    store.put(records)
    store.checkpoint_wal()
    assert store.get(get_ids(records)) == records
