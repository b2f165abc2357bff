"""Tests that governance state depends only on the set of records, not on their arrival order."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from comity.attestation.authority.verification import KeyDirectory, verify_record
from comity.protocol.bodies.execution import Observation
from comity.protocol.bodies.governance import Epoch, OwnerPolicy, Revocation
from comity.protocol.decision_inputs.governance_index import (
    ORGANIZATION_KEYS,
    AnyRecord,
    GovernanceIndex,
    get_sequence_key,
)
from comity.protocol.decision_inputs.unread_records import decode_header_summary
from comity.protocol.serialization.body_decoding import decode_body
from sample_records import (
    NORTH,
    SALT,
    SOUTH,
    T0,
    SampleSigner,
    build_node_certificate,
    build_sample_records,
    derive_sample_digest,
)

GENESIS = build_sample_records()["epoch"]
SUBJECTS = tuple(sorted(derive_sample_digest(f"subject {i}") for i in range(3)))


@functools.cache
def build_record_pool() -> tuple[AnyRecord, ...]:
    """Records with equal and different authors, names, numbers and subjects; some adverse."""
    directory = KeyDirectory()
    epoch = decode_body(GENESIS)
    assert isinstance(epoch, Epoch)
    directory.add_member_keys(epoch.members)
    records = [build_node_certificate(NORTH, GENESIS.id), build_node_certificate(SOUTH, GENESIS.id)]
    for record in records:
        directory.add_certified_key(verify_record(record, directory))
    for member in (NORTH, SOUTH):
        owner = SampleSigner(member, member, None, GENESIS.id)
        records += [
            owner.write("owner_policy", OwnerPolicy(SALT, ()), timestamp, name="owner", number=number)
            for number, timestamp in ((1, T0), (1, T0 + 1), (2, T0))
        ]
        records += [
            owner.write("revocation", Revocation(SALT, "key_lost"), subject=about)
            for about in (SUBJECTS[:1], SUBJECTS[:2], SUBJECTS[2:])
        ]
        records += [
            owner.write("observation", Observation(SALT, "check"), subject=SUBJECTS[1:2], outcome=outcome)
            for outcome in ("failed", "passed")
        ]
    return tuple(verify_record(record, directory) for record in records)


arrivals = st.lists(st.integers(0, 17), max_size=30).map(
    lambda indices: [build_record_pool()[i] for i in indices]
)


def list_all_signers(subject: bytes) -> set[tuple[str, bytes]]:
    """All keys that signed something in the pool may take back."""
    return {
        (r.member, ORGANIZATION_KEYS if r.role == "organization" else r.header.key)
        for r in build_record_pool()
    }


QUERIES: tuple[Callable[[GovernanceIndex], Any], ...] = (
    lambda state: [r.id for r in state],
    len,
    lambda state: {
        kind: (state.count(kind), [r.id for r in state.list_by_kind(kind)])
        for kind in ("owner_policy", "revocation", "observation")
    },
    lambda state: [
        [r.id for r in state.find_adverse_records(SUBJECTS[i:j], list_all_signers)]
        for i in range(3)
        for j in range(i, 4)
    ],
    lambda state: [[r.id for r in state.find_conflicting_records(r)] for r in build_record_pool()],
    lambda state: [[r.id for r in state.find_successors(r)] for r in build_record_pool()],
    lambda state: [r.id in state for r in build_record_pool()],
    lambda state: [state.get(r.id) is not None for r in build_record_pool()],
)


def query_all(state: GovernanceIndex) -> Any:
    """All that a state answers."""
    return [query(state) for query in QUERIES]


def build_unloaded_index(records: list[AnyRecord]) -> GovernanceIndex:
    """A state that has none of the records in memory."""
    stored = {record.id: record for record in records}
    state = GovernanceIndex(read=lambda ids: [state.add(stored[i]) for i in ids])
    for record in stored.values():
        state.unread.add(record.id, decode_header_summary(record.record.header_bytes))
    return state


@given(arrivals)
def test_queries_lazily_load_required_records(records: list[AnyRecord]) -> None:
    assert [query(build_unloaded_index(records)) for query in QUERIES] == query_all(GovernanceIndex(records))


@pytest.mark.slow
@given(arrivals, st.randoms())
def test_arrival_order_and_repetition_do_not_matter(records: list[AnyRecord], rng: Any) -> None:
    shuffled_records = records + records[:5]
    rng.shuffle(shuffled_records)
    assert query_all(GovernanceIndex(records)) == query_all(GovernanceIndex(shuffled_records))


@pytest.mark.slow
@given(arrivals, arrivals)
def test_states_converge_after_exchanging_all_records(left: list[AnyRecord], right: list[AnyRecord]) -> None:
    left_index = GovernanceIndex(left)
    right_index = GovernanceIndex(right)
    for record in right:
        left_index.add(record)
    for record in left:
        right_index.add(record)
    assert query_all(left_index) == query_all(right_index)


@pytest.mark.slow
@given(arrivals)
def test_query_results_match_naive_set_model(records: list[AnyRecord]) -> None:
    state = GovernanceIndex(records)
    records_by_id = {r.id: r for r in records}
    assert {r.id for r in state.find_adverse_records(SUBJECTS, list_all_signers)} == {
        i for i, r in records_by_id.items() if r.is_adverse() and set(r.header.subject) & set(SUBJECTS)
    }
    for record in build_record_pool():
        key = get_sequence_key(record)
        assert {r.id for r in state.find_conflicting_records(record)} == {
            i
            for i, r in records_by_id.items()
            if key is not None and get_sequence_key(r) == key and i != record.id
        }
        header = record.header
        assert {r.id for r in state.find_successors(record)} == {
            i
            for i, r in records_by_id.items()
            if (r.header.kind, r.header.member, r.header.name) == (header.kind, header.member, header.name)
            and r.header.number > header.number
        }


def test_add_returns_false_for_duplicate_record() -> None:
    state = GovernanceIndex()
    assert [state.add(build_record_pool()[0]), state.add(build_record_pool()[0])] == [True, False]


def test_equal_sequence_numbers_conflict_only_under_same_key() -> None:
    policies = [r for r in build_record_pool() if r.header.kind == "owner_policy" and r.member == NORTH]
    state = GovernanceIndex(build_record_pool())
    assert [len(state.find_conflicting_records(r)) for r in policies] == [1, 1, 0]
    assert [len(state.find_successors(r)) for r in policies] == [1, 1, 0]


def test_unnamed_records_never_conflict() -> None:
    revocations = [r for r in build_record_pool() if r.header.kind == "revocation"]
    assert all(get_sequence_key(r) is None for r in revocations)
    assert all(GovernanceIndex(build_record_pool()).find_conflicting_records(r) == () for r in revocations)
