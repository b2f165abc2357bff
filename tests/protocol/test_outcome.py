"""Tests the laws of the outcome lattice, and which claims a vote supports."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from comity.protocol.bodies.outcome import (
    Cause,
    Extent,
    Need,
    Obligation,
    Outcome,
    OutcomeKind,
    Ranges,
    are_ranges_canonical,
    build_execute_outcome,
    build_full_extent,
    combine_outcomes,
    contains_all_reasons,
    convert_indices_to_ranges,
    convert_ranges_to_indices,
    count_range_indices,
    intersect_extents,
    intersect_ranges,
    is_extent_empty,
    is_extent_within,
    merge_reasons,
    normalize_outcome,
    supports_claim,
)
from comity.protocol.errors import DecodeError
from comity.protocol.serialization.encoding import decode, encode

pytestmark = pytest.mark.slow_file

ITEMS = 4
COLUMNS = 3
FULL = build_full_extent(ITEMS, COLUMNS)
NO_TABLE = build_full_extent(ITEMS, 0)

index_sets = st.frozensets(st.integers(0, 40), max_size=20)
obligations = st.lists(
    st.builds(
        lambda code, rows: Obligation(code=code, parameters={"rows": rows}),
        st.sampled_from("ab"),
        st.integers(1, 2),
    ),
    max_size=2,
).map(lambda terms: merge_reasons(tuple(terms)))
needs = st.lists(st.builds(Need, code=st.sampled_from("pq")), max_size=2).map(
    lambda terms: merge_reasons(tuple(terms))
)
causes = st.lists(
    st.builds(Cause, code=st.sampled_from("xyz"), rule=st.sampled_from(("", "r"))), max_size=2
).map(lambda terms: merge_reasons(tuple(terms)))
extents = st.builds(
    lambda items, columns: Extent(convert_indices_to_ranges(items), convert_indices_to_ranges(columns)),
    st.frozensets(st.integers(0, ITEMS - 1)),
    st.frozensets(st.integers(0, COLUMNS - 1)),
)
raw = st.builds(
    Outcome,
    mode=st.sampled_from(OutcomeKind),
    extent=extents,
    obligations=obligations,
    needs=needs,
    causes=causes,
)
outcomes = raw.map(lambda outcome: normalize_outcome(outcome, FULL))


def combine(left: Outcome, right: Outcome) -> Outcome:
    return combine_outcomes(left, right, FULL)


# Ranges are sets


@given(index_sets)
def test_ranges_round_trip_with_index_sets(indices: frozenset[int]) -> None:
    ranges = convert_indices_to_ranges(indices)
    assert are_ranges_canonical(ranges)
    assert convert_ranges_to_indices(ranges) == indices
    assert count_range_indices(ranges) == len(indices)


@given(index_sets, index_sets)
def test_meet_of_ranges_is_intersection(left: frozenset[int], right: frozenset[int]) -> None:
    common = intersect_ranges(convert_indices_to_ranges(left), convert_indices_to_ranges(right))
    assert common == convert_indices_to_ranges(left & right)


@given(index_sets, index_sets, index_sets, index_sets)
def test_extents_are_ordered_by_inclusion(
    items: frozenset[int], columns: frozenset[int], more: frozenset[int], other: frozenset[int]
) -> None:
    inner = Extent(convert_indices_to_ranges(items), convert_indices_to_ranges(columns))
    outer = Extent(convert_indices_to_ranges(more), convert_indices_to_ranges(other))
    assert is_extent_within(inner, outer) == (items <= more and columns <= other)
    common = intersect_extents(inner, outer)
    assert is_extent_within(common, inner)
    assert is_extent_within(common, outer)


@pytest.mark.quick
@pytest.mark.parametrize(
    "ranges", [((1, 0),), ((0, 1), (2, 3)), ((0, 2), (1, 3)), ((4, 5), (0, 1)), ((0, 0), (0, 0))], ids=repr
)
def test_non_canonical_ranges_are_rejected(ranges: Ranges) -> None:
    with pytest.raises(ValueError, match="ranges must be ascending"):
        Extent(items=ranges)
    with pytest.raises(DecodeError, match="ranges must be ascending"):
        decode(encode({"columns": [list(r) for r in ranges]}), Extent, 100)


# The meet


@given(outcomes, outcomes, outcomes)
def test_meet_satisfies_lattice_laws(left: Outcome, middle: Outcome, right: Outcome) -> None:
    """Also in causes: what is said must not depend on which bundle was asked first."""
    assert encode(combine(combine(left, middle), right)) == encode(combine(left, combine(middle, right)))
    assert encode(combine(left, right)) == encode(combine(right, left)), "commutative"
    for outcome in (left, middle, right):
        assert combine(outcome, outcome) == outcome, "idempotent"
        assert combine(build_execute_outcome(FULL), outcome) == outcome, "execute is the top"


@given(outcomes, outcomes)
def test_meet_permits_no_more_than_either_operand(left: Outcome, right: Outcome) -> None:
    combined_outcome = combine(left, right)
    assert combined_outcome.mode.rank <= min(left.mode.rank, right.mode.rank)
    for operand in (left, right):
        assert is_extent_within(combined_outcome.extent, operand.extent)
        assert contains_all_reasons(combined_outcome.obligations, operand.obligations)
        assert contains_all_reasons(combined_outcome.causes, operand.causes)
        assert contains_all_reasons(combined_outcome.needs, operand.needs)


@given(raw)
def test_normalization_is_idempotent(outcome: Outcome) -> None:
    assert normalize_outcome(normalize_outcome(outcome, FULL), FULL) == normalize_outcome(outcome, FULL)


@pytest.mark.quick
def test_outcome_kinds_are_ranked_from_refuse_to_execute() -> None:
    assert [mode.value for mode in sorted(OutcomeKind, key=lambda m: m.rank)] == [
        "refuse",
        "defer",
        "restrict",
        "execute",
    ]
    for low in OutcomeKind:
        for high in OutcomeKind:
            mode = combine(Outcome(mode=low, extent=FULL), Outcome(mode=high, extent=FULL)).mode
            assert mode is min(low, high, key=lambda mode: mode.rank)


# Mode and extent agree


@pytest.mark.quick
def test_partial_extent_normalizes_to_restrict() -> None:
    part = Extent(items=FULL.items, columns=((0, 1),))
    assert (
        normalize_outcome(Outcome(mode=OutcomeKind.EXECUTE, extent=part), FULL).mode is OutcomeKind.RESTRICT
    )
    assert normalize_outcome(build_execute_outcome(FULL), FULL) == build_execute_outcome(FULL)


@pytest.mark.quick
def test_outcome_with_obligation_normalizes_to_restrict() -> None:
    outcome_with_obligation = Outcome(
        mode=OutcomeKind.EXECUTE, extent=FULL, obligations=(Obligation(code="a"),)
    )
    assert normalize_outcome(outcome_with_obligation, FULL).mode is OutcomeKind.RESTRICT


@pytest.mark.quick
@pytest.mark.parametrize("mode", OutcomeKind)
@pytest.mark.parametrize(
    "extent",
    [Extent(), Extent(items=FULL.items), Extent(columns=FULL.columns)],
    ids=["none", "no column", "no item"],
)
def test_empty_extent_normalizes_to_refuse_with_cause(mode: OutcomeKind, extent: Extent) -> None:
    normalized_outcome = normalize_outcome(Outcome(mode=mode, extent=extent), FULL)
    assert normalized_outcome.mode is OutcomeKind.REFUSE
    assert [cause.code for cause in normalized_outcome.causes] == ["extent_empty"]


@pytest.mark.quick
def test_extent_of_output_without_columns_is_not_empty() -> None:
    assert not is_extent_empty(NO_TABLE, NO_TABLE)
    assert normalize_outcome(build_execute_outcome(NO_TABLE), NO_TABLE).mode is OutcomeKind.EXECUTE
    assert is_extent_empty(Extent(), NO_TABLE)


@pytest.mark.quick
def test_meet_of_disjoint_restrictions_is_refuse() -> None:
    """The zip code or the birth date, never both: one bundle forbids the one, one the other."""
    left = Outcome(mode=OutcomeKind.RESTRICT, extent=Extent(FULL.items, ((0, 0),)))
    right = Outcome(mode=OutcomeKind.RESTRICT, extent=Extent(FULL.items, ((1, 1),)))
    assert combine(left, right).mode is OutcomeKind.REFUSE


# Support


@given(outcomes, outcomes, outcomes)
def test_claim_supported_by_meet_is_supported_by_both_operands(
    left: Outcome, right: Outcome, claim: Outcome
) -> None:
    if supports_claim(combine(left, right), claim):
        assert supports_claim(left, claim)
        assert supports_claim(right, claim)


@given(outcomes, outcomes)
def test_meet_of_votes_is_supported_by_each_vote(left: Outcome, right: Outcome) -> None:
    """So a permit may claim the meet of its votes; it is a claim where it is at least restrict."""
    combined_outcome = combine(left, right)
    if combined_outcome.mode.rank >= OutcomeKind.RESTRICT.rank:
        assert supports_claim(left, combined_outcome)
        assert supports_claim(right, combined_outcome)


@given(outcomes, outcomes, outcomes)
def test_support_is_transitive(high: Outcome, middle: Outcome, low: Outcome) -> None:
    if supports_claim(high, middle) and supports_claim(middle, low):
        assert supports_claim(high, low)


@given(outcomes, outcomes)
def test_support_matches_specification(vote_outcome: Outcome, claim: Outcome) -> None:
    expected = (
        claim.mode in (OutcomeKind.RESTRICT, OutcomeKind.EXECUTE)
        and (
            vote_outcome.mode is OutcomeKind.EXECUTE
            or vote_outcome.mode is OutcomeKind.RESTRICT is claim.mode
        )
        and convert_ranges_to_indices(claim.extent.items)
        <= convert_ranges_to_indices(vote_outcome.extent.items)
        and convert_ranges_to_indices(claim.extent.columns)
        <= convert_ranges_to_indices(vote_outcome.extent.columns)
        and {encode(obligation) for obligation in vote_outcome.obligations}
        <= {encode(obligation) for obligation in claim.obligations}
    )
    assert supports_claim(vote_outcome, claim) == expected


VOTE_OUTCOME = Outcome(
    mode=OutcomeKind.RESTRICT,
    extent=Extent(items=((0, 2),), columns=((0, 0), (2, 2))),
    obligations=(Obligation(code="a", parameters={"rows": 5}),),
)


@pytest.mark.quick
@pytest.mark.parametrize(
    ("changes", "is_supported"),
    [
        ({}, True),
        ({"mode": OutcomeKind.EXECUTE}, False),
        ({"extent": Extent(((0, 3),), ((0, 0), (2, 2)))}, False),
        ({"extent": Extent(((0, 2),), ((0, 2),))}, False),
        ({"extent": Extent(((1, 1),), ((2, 2),))}, True),
        ({"obligations": ()}, False),
        ({"obligations": (Obligation(code="a", parameters={"rows": 4}),)}, False),
        ({"obligations": (*VOTE_OUTCOME.obligations, Obligation(code="b"))}, True),
        ({"causes": (Cause(code="x"),)}, True),
    ],
)
def test_vote_does_not_support_broader_claim(changes: dict[str, Any], *, is_supported: bool) -> None:
    assert supports_claim(VOTE_OUTCOME, msgspec.structs.replace(VOTE_OUTCOME, **changes)) is is_supported


@pytest.mark.quick
@pytest.mark.parametrize("mode", [OutcomeKind.REFUSE, OutcomeKind.DEFER])
def test_refuse_and_defer_neither_support_nor_are_supported(mode: OutcomeKind) -> None:
    low = Outcome(mode=mode, extent=FULL)
    assert not supports_claim(build_execute_outcome(FULL), low)
    assert not supports_claim(low, low)
    assert not supports_claim(low, build_execute_outcome(FULL))


@given(outcomes)
def test_outcome_round_trips_through_encoding(outcome: Outcome) -> None:
    assert decode(encode(outcome), Outcome, 10_000) == outcome


@pytest.mark.quick
def test_obligations_with_different_parameter_types_are_distinct() -> None:
    text = Obligation(code="a", parameters={"rows": "5"})
    number = Obligation(code="a", parameters={"rows": 5})
    assert len(merge_reasons((text, number), (number,))) == 2
    assert not contains_all_reasons((text,), (number,))
    assert msgspec.structs.replace(text, parameters={"rows": 5}) == number
