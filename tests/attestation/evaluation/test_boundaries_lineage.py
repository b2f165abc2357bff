"""Tests boundary conditions of lineage checks and of owners' transitions and consents.

Materialization records are made to differ from their permit in one field at a time, and time limits are tested to the
second.
"""

from __future__ import annotations

import time
from typing import Any

import msgspec
import pytest

from altered_records import with_body_changes, with_header_changes
from comity.attestation.authority.findings import Finding
from comity.attestation.evaluation.claims import match_permitted_partition
from comity.attestation.evaluation.lineage import (
    PermitCheckCache,
    VerifiedInput,
    compute_output_state,
    find_environment_problem,
    find_materialization_problem,
    verify_input,
)
from comity.attestation.evaluation.owners import (
    compute_output_owners,
    find_applicable_transitions,
    find_latest_owner_policies,
    find_trust_downgrades,
    is_owner_vote_required,
    list_required_owners,
)
from comity.protocol.bodies.execution import (
    Claim,
    Intent,
    MaterializationRecord,
    OutputPartition,
    PartitionGroup,
    Permit,
)
from comity.protocol.bodies.governance import Consent, OwnerPolicy
from comity.protocol.bodies.outcome import Extent, Obligation, OutcomeKind
from comity.protocol.decision_inputs.editions import Edition
from comity.protocol.decision_inputs.governance_state import GovernanceState
from comity.protocol.limits import INTENT_PARTITIONS_MAX
from comity.protocol.serialization.envelope import SignedRecord
from comity.protocol.serialization.identifiers import sha256
from comity.protocol.serialization.verified import VerifiedRecord
from lineage_scenarios import obtain_permit
from memory_coalition import BOARD, FOUR_MEMBERS, INSTITUTE, NORTH, SOUTH, START, YEAR, MemoryCoalition

OTHER = sha256(b"another")
ASSET = f"{NORTH}/plain/a"
OUTPUT = f"{INSTITUTE}/plain/out"


class Made:
    """Two partitions of one table, made by North from one input of the class and one of the second item."""

    def __init__(self, columns: tuple[str, ...] = ("x", "y", "z")) -> None:
        self.world = MemoryCoalition()
        self.north = self.world[NORTH]
        first, second = (
            self.north.record_materialization(
                obtain_permit(self.world, self.north.intent(f"plain/in-{n}", run=f"in-{n}"))
            )
            for n in range(2)
        )
        self.inputs = (first.id, second.id)
        items = (
            OutputPartition(generation=1, partition="mon", inputs=(first.id,)),
            OutputPartition(generation=1, partition="tue", inputs=(second.id,)),
        )
        group = PartitionGroup(ASSET, items, columns=columns)
        permit = obtain_permit(self.world, self.north.intent(groups=(group,), run="made"))
        actuation = self.north.record_materialization(permit)
        self.actuation, self.permit = self.held(actuation.id), self.held(permit.id)
        self.intent, self.start = self.held(self.permit.body.intent), self.held(self.actuation.body.start)
        votes = [self.held(i) for i in self.permit.body.votes]
        self.records = {r.id: r for r in (self.actuation, self.permit, self.intent, self.start, *votes)}
        self.epochs = self.north.holdings.epochs

    def held(self, record_id: bytes) -> VerifiedRecord[Any]:
        record = self.north.holdings.get(record_id)
        assert record is not None
        return record

    def problem(self, **instead: Any) -> str | None:
        """What is wrong where some of the records are others."""
        start = instead.get("start", self.start)
        records = {**self.records, self.start.id: start}
        found = find_materialization_problem(
            instead.get("actuation", self.actuation),
            instead.get("permit", self.permit),
            instead.get("intent", self.intent),
            {i: r for i, r in records.items() if r is not None and i not in instead.get("without", ())},
            instead.get("epochs", self.epochs),
        )
        return found.cause.code if found is not None else None

    def attempt(self, number: int) -> str | None:
        return self.problem(
            actuation=with_body_changes(self.actuation, attempt=number),
            start=with_body_changes(self.start, attempt=number),
        )


@pytest.fixture(scope="module")
def made() -> Made:
    """A test that changes `records` or adds owner policies makes its own."""
    return Made()


@pytest.mark.slow
def test_materialization_matching_its_permit_is_valid_input(made: Made) -> None:
    assert made.problem() is None
    assert isinstance(
        verify_input(made.actuation.id, PermitCheckCache(made.records), made.epochs, Edition.SECOND),
        VerifiedInput,
    )


@pytest.mark.slow
@pytest.mark.parametrize("lacking", ["actuation", "permit", "intent", "start"])
def test_missing_lineage_record_defers_and_is_requested(made: Made, lacking: str) -> None:
    record = getattr(made, lacking)
    relied = {i: r for i, r in made.records.items() if i != record.id}
    found = verify_input(made.actuation.id, PermitCheckCache(relied), made.epochs, Edition.SECOND)
    assert isinstance(found, Finding)
    assert (found.mode, found.cause.code) == (OutcomeKind.DEFER, "lineage_missing")
    assert [need.parameters for need in found.needs] == [{"id": record.id.hex()[:16]}]


def test_only_committed_materialization_is_valid_input(made: Made) -> None:
    for wrong in (
        made.permit,
        with_header_changes(made.actuation, outcome="staged"),
        with_header_changes(made.actuation, governance=None),
    ):
        relied = PermitCheckCache({**made.records, made.actuation.id: wrong})
        found = verify_input(made.actuation.id, relied, made.epochs, Edition.SECOND)
        assert isinstance(found, Finding)
        assert found.cause.code == "input_not_promoted"


def test_rejects_wrong_record_kind_as_permit_or_intent(made: Made) -> None:
    assert made.problem(permit=made.intent) == "lineage_wrong"
    assert made.problem(intent=made.permit) == "lineage_wrong"


def test_rejects_lineage_from_unknown_epoch_or_other_coalition(made: Made) -> None:
    assert made.problem(epochs={}) == "epoch_unknown"
    assert made.problem(actuation=with_header_changes(made.actuation, coalition=OTHER)) == "lineage_foreign"


def test_rejects_lineage_whose_permit_vote_is_missing(made: Made) -> None:
    assert made.problem(without=made.permit.body.votes[:1]) == "vote_missing"


@pytest.mark.slow
@pytest.mark.parametrize("field", ["permit", "intent", "asset", "partition", "attempt"])
def test_rejects_start_record_for_other_work(made: Made, field: str) -> None:
    other: dict[str, Any] = {
        "permit": OTHER,
        "intent": OTHER,
        "asset": OUTPUT,
        "partition": "tue",
        "attempt": 2,
    }
    assert made.problem(start=with_body_changes(made.start, **{field: other[field]})) == "start_foreign"


def test_lineage_requires_start_record_signed_by_writer(made: Made) -> None:
    assert made.problem(start=with_header_changes(made.start, member=SOUTH)) == "start_foreign"
    assert made.problem(start=made.permit) == "start_foreign"
    assert made.problem(without=(made.start.id,)) == "start_missing"


def test_work_must_start_before_permit_expires(made: Made) -> None:
    expires = made.permit.body.expires
    assert made.problem(start=with_header_changes(made.start, at=expires - 1)) is None
    assert made.problem(start=with_header_changes(made.start, at=expires)) == "permit_expired"


def test_attempts_are_limited_by_intent(made: Made) -> None:
    most = made.intent.body.attempts_max
    assert made.attempt(most) is None
    assert made.attempt(most + 1) == "attempts_used"


def test_rejects_materialization_under_another_members_permit(made: Made) -> None:
    actuation = with_header_changes(made.actuation, member=SOUTH)
    start = with_header_changes(made.start, member=SOUTH)
    assert made.problem(actuation=actuation, start=start) == "not_permitted"


@pytest.mark.slow
@pytest.mark.parametrize("changes", [{"generation": 2}, {"previous": OTHER}])
def test_rejects_version_slot_not_requested_in_intent(made: Made, changes: dict[str, Any]) -> None:
    assert made.problem(actuation=with_body_changes(made.actuation, **changes)) == "not_permitted"


def content(made: Made, *columns: str) -> VerifiedRecord[Any]:
    return with_body_changes(
        made.actuation, content=msgspec.structs.replace(made.actuation.body.content, columns=columns)
    )


@pytest.mark.slow
def test_written_columns_must_be_within_claim(made: Made) -> None:
    assert made.problem(actuation=content(made, "x", "y", "z")) is None
    assert made.problem(actuation=content(made, "z")) is None
    assert made.problem(actuation=content(made)) is None
    assert made.problem(actuation=content(made, "x", "w")) == "column_not_permitted"
    free = Made(columns=())
    assert free.problem(actuation=content(free, "anything")) is None


def test_out_of_range_column_claim_allows_only_intent_columns() -> None:
    """Voters that all lie about the number of columns end no reader."""
    made = Made()
    wide = ((0, 9),)
    claim = made.permit.body.claims[0]
    claim = msgspec.structs.replace(claim, extent=msgspec.structs.replace(claim.extent, columns=wide))
    for vote_id in made.permit.body.votes:
        (judgement,) = made.records[vote_id].body.judgements
        extent = msgspec.structs.replace(judgement.outcome.extent, columns=wide)
        outcome = msgspec.structs.replace(judgement.outcome, extent=extent)
        said = msgspec.structs.replace(judgement, outcome=outcome)
        made.records[vote_id] = with_body_changes(made.records[vote_id], judgements=(said,))
    permit = with_body_changes(made.permit, claims=(claim,))
    assert made.problem(permit=permit) is None
    assert made.problem(permit=permit, actuation=content(made, "w")) == "column_not_permitted"


def test_recorded_inputs_must_be_subset_of_intent_inputs(made: Made) -> None:
    for inputs in ((), made.inputs[:1], made.inputs):
        assert made.problem(actuation=with_body_changes(made.actuation, inputs=inputs)) is None
    beyond = with_body_changes(made.actuation, inputs=(*made.inputs, OTHER))
    assert made.problem(actuation=beyond) == "lineage_wrong"


@pytest.mark.mostly_slow(7)
@pytest.mark.parametrize(
    "changes",
    [
        {"tier": 1},
        {"realm": "preview/x"},
        {"owners": (NORTH, SOUTH)},
        {"purpose": "survival_study"},
        {"weight": 1},
        {"data_classes": ("released",)},
        {"authority_classes": ()},
    ],
)
def test_governance_state_must_match_permit(made: Made, changes: dict[str, Any]) -> None:
    before = made.actuation.header.governance
    assert before is not None
    state = msgspec.structs.replace(before, **changes)
    assert (
        made.problem(actuation=with_header_changes(made.actuation, governance=state))
        == "governance_state_wrong"
    )


def test_record_environment_must_match_governance_state(made: Made) -> None:
    assert (
        made.problem(actuation=with_header_changes(made.actuation, realm="preview/x"))
        == "governance_state_wrong"
    )


def test_obligations_become_restrictions_on_output(made: Made) -> None:
    claim = made.permit.body.claims[0]
    rows = Obligation(code="min_group_rows")
    older = Obligation(code="delete_after")
    bound = msgspec.structs.replace(
        claim, obligations=(rows,), state=msgspec.structs.replace(claim.state, restrictions=(older,))
    )
    assert {o.code for o in compute_output_state(bound).restrictions} == {"min_group_rows", "delete_after"}


# The claim of a slot


def slot_claim(index: int, *items: tuple[int, int]) -> Claim:
    state = GovernanceState(tier=0, realm="production", owners=(NORTH,), purpose="care", weight=0)
    return Claim(index=index, mode=OutcomeKind.EXECUTE, extent=Extent(items=items), state=state)


def found_claim(made: Made, asset: str, partition: str, *claims: Claim) -> Claim | None:
    intent: Intent = msgspec.structs.replace(
        made.intent.body,
        classes=(
            PartitionGroup(f"{NORTH}/plain/first", (OutputPartition(1, "mon"), OutputPartition(1, "tue"))),
            PartitionGroup(
                ASSET, (OutputPartition(1, "mon"), OutputPartition(1, "tue"), OutputPartition(1, "wed"))
            ),
        ),
    )
    permit: Permit = msgspec.structs.replace(made.permit.body, claims=claims)
    actuation: MaterializationRecord = msgspec.structs.replace(
        made.actuation.body, asset=asset, partition=partition
    )
    permitted = match_permitted_partition(actuation, intent, permit)
    return permitted.claim if permitted is not None else None


def test_claim_covers_only_partitions_in_its_extent(made: Made) -> None:
    first = slot_claim(0, (0, 1))
    second = slot_claim(1, (0, 0), (2, 2))
    assert found_claim(made, ASSET, "mon", first, second) is second
    assert found_claim(made, ASSET, "wed", first, second) is second
    assert found_claim(made, ASSET, "tue", first, second) is None
    assert found_claim(made, f"{NORTH}/plain/first", "tue", first, second) is first
    assert found_claim(made, ASSET, "mon", first) is None


def test_claim_with_out_of_range_index_covers_nothing(made: Made) -> None:
    """Neither a class nor an item beyond the last; the others are not looked at."""
    whole = slot_claim(1, (0, 2))
    assert found_claim(made, ASSET, "mon", whole) is whole
    assert found_claim(made, ASSET, "mon", slot_claim(1, (0, 3))) is None
    assert found_claim(made, ASSET, "mon", slot_claim(2, (0, 0)), whole) is None
    assert found_claim(made, ASSET, "mon", slot_claim(1, (1, 1)), whole) is whole


def test_claim_lookup_is_fast_with_maximum_partition_count(made: Made) -> None:
    """Who lists what a partner publishes looks at each."""
    items = tuple(OutputPartition(1, f"{n:05}") for n in range(INTENT_PARTITIONS_MAX))
    whole = slot_claim(0, (0, INTENT_PARTITIONS_MAX - 1))
    intent: Intent = msgspec.structs.replace(made.intent.body, classes=(PartitionGroup(ASSET, items),))
    permit: Permit = msgspec.structs.replace(made.permit.body, claims=(whole,))
    actuation: MaterializationRecord = msgspec.structs.replace(
        made.actuation.body, asset=ASSET, partition="09999"
    )
    before = time.process_time()
    assert all(match_permitted_partition(actuation, intent, permit).claim is whole for _ in range(500))
    assert time.process_time() - before < 1.0
    # Whoever wrote them in another order is judged alike.
    mixed: Intent = msgspec.structs.replace(intent, classes=(PartitionGroup(ASSET, items[::-1]),))
    assert match_permitted_partition(actuation, mixed, permit).claim is whole
    assert match_permitted_partition(msgspec.structs.replace(actuation, generation=2), mixed, permit) is None


# What flows on


def flowing(made: Made, **changes: Any) -> VerifiedInput:
    state = GovernanceState(tier=2, realm="production", owners=(NORTH, SOUTH), purpose="care", weight=0)
    return VerifiedInput(made.actuation, msgspec.structs.replace(state, **changes))


def test_preview_input_is_usable_only_in_same_preview(made: Made) -> None:
    production = flowing(made)
    preview = flowing(made, realm="preview/x")
    assert find_environment_problem("production", [production]) is None
    assert find_environment_problem("preview/x", [production, preview]) is None
    for realm in ("production", "preview/y"):
        found = find_environment_problem(realm, [production, preview])
        assert found is not None
        assert found.cause.parameters["realm"] == "preview/x"


def transitions(
    made: Made, *records: SignedRecord, asset: str = OUTPUT, purpose: str = "care", t: int = START
) -> tuple[VerifiedRecord[Any], ...]:
    assert not made.north.holdings.admit(records).rejected
    relied = {record.id: made.held(record.id) for record in records}
    return find_applicable_transitions(asset, purpose, relied, made.north.holdings.epoch, t)


@pytest.mark.mostly_slow(6)
@pytest.mark.parametrize(
    ("tier_to", "kind", "by", "lacking"),
    [
        (1, "trust", (NORTH, SOUTH), set[str]()),
        (0, "trust", (NORTH, SOUTH), set[str]()),
        (2, "trust", (NORTH, SOUTH), {NORTH, SOUTH}),
        (1, "trust", (NORTH,), {SOUTH}),
        (1, "trust", (BOARD, INSTITUTE), {NORTH, SOUTH}),
        (1, "release", (NORTH, SOUTH), {NORTH, SOUTH}),
    ],
)
def test_trust_downgrade_requires_transition_from_every_owner(
    made: Made, tier_to: int, kind: str, by: tuple[str, ...], lacking: set[str]
) -> None:
    changes: dict[str, Any] = {"tier_to": tier_to} if kind == "trust" else {}
    records = [made.world[name].transition(OUTPUT, kind, **changes) for name in by]
    found = find_trust_downgrades(1, OUTPUT, [flowing(made)], transitions(made, *records))
    assert {str(need.parameters["member"]) for finding in found for need in finding.needs} == lacking
    assert all(finding.mode is OutcomeKind.DEFER for finding in found)


@pytest.mark.slow
@pytest.mark.parametrize(("tier", "steps"), [(1, True), (2, False), (3, False)])
def test_equal_or_higher_tier_needs_no_transition(made: Made, tier: int, *, steps: bool) -> None:
    assert bool(find_trust_downgrades(tier, OUTPUT, [flowing(made)], ())) == steps
    both = find_trust_downgrades(tier, OUTPUT, [flowing(made, tier=0), flowing(made)], ())
    assert bool(both) == steps


@pytest.mark.slow
@pytest.mark.parametrize(
    ("changes", "holds"),
    [
        ({}, True),
        ({"not_before": START}, True),
        ({"not_before": START + 1}, False),
        ({"not_after": START + 1}, True),
        ({"not_after": START}, False),
        ({"purpose": "care"}, True),
        ({"purpose": "survival_study"}, False),
    ],
)
def test_transition_applies_only_to_its_period_and_purpose(
    made: Made, changes: dict[str, Any], *, holds: bool
) -> None:
    record = made.world[SOUTH].transition(OUTPUT, **changes)
    assert bool(transitions(made, record)) == holds


@pytest.mark.slow
def test_transition_applies_only_to_listed_outputs(made: Made) -> None:
    record = made.world[SOUTH].transition(OUTPUT)
    assert transitions(made, record)
    assert transitions(made, record, asset=f"{INSTITUTE}/plain/other") == ()


def test_transition_must_be_signed_by_current_organization_key(made: Made) -> None:
    """Not a former key's: an epoch that lists another one hears it no more."""
    record = made.world[SOUTH].transition(OUTPUT)
    made.north.holdings.admit([record])
    relied = {record.id: made.held(record.id)}
    others = MemoryCoalition((BOARD, NORTH, INSTITUTE))[NORTH].holdings.epoch
    assert find_applicable_transitions(OUTPUT, "care", relied, others, START) == ()
    assert find_applicable_transitions(OUTPUT, "care", {made.intent.id: made.intent}, others, START) == ()


def test_output_inherits_owners_unless_they_waive_ownership(made: Made) -> None:
    inputs = [flowing(made), flowing(made, owners=(BOARD,))]
    release = made.world[SOUTH].transition(OUTPUT)
    step = made.world[BOARD].transition(OUTPUT, "trust", tier_to=0)
    assert compute_output_owners(INSTITUTE, inputs, ()) == tuple(sorted(FOUR_MEMBERS))
    held = transitions(made, release, step)
    assert compute_output_owners(INSTITUTE, inputs, held) == tuple(sorted((BOARD, INSTITUTE, NORTH)))
    own = transitions(made, made.world[INSTITUTE].transition(OUTPUT))
    assert INSTITUTE in compute_output_owners(INSTITUTE, inputs, own), "a writer releases itself from nothing"


# Consent


def test_newest_policy_of_each_owner_applies() -> None:
    made = Made()
    records = [made.world[SOUTH].owner_policy(number) for number in (3, 12, 7)]
    records += [made.world[NORTH].owner_policy(5)]
    made.north.holdings.admit(records)
    relied = {record.id: made.held(record.id) for record in records}
    found = find_latest_owner_policies({**relied, made.intent.id: made.intent}, made.north.holdings.epoch)
    assert {member: policy.header.number for member, policy in found.items()} == {SOUTH: 12, NORTH: 5}
    left = MemoryCoalition((BOARD, NORTH, INSTITUTE))[NORTH].holdings.epoch
    assert set(find_latest_owner_policies(relied, left)) == {NORTH}


def test_owner_policy_number_tie_is_broken_by_smallest_id() -> None:
    """They are struck where adverse records are looked at; until then every voter reads the same one."""
    made = Made()
    records = [made.world[SOUTH].owner_policy(1, released=("standing", START + n)) for n in range(8)]
    made.north.holdings.admit(records)
    relied = {record.id: made.held(record.id) for record in records}
    found = find_latest_owner_policies(relied, made.north.holdings.epoch)
    assert found[SOUTH].id == min(relied)


def policy(*consents: tuple[str, str, int]) -> OwnerPolicy:
    entries = tuple(Consent(data_class=name, mode=mode, until=until) for name, mode, until in consents)
    return OwnerPolicy(salt=bytes(32), consents=entries)


@pytest.mark.parametrize(
    ("consents", "classes", "live"),
    [
        ((), ("a",), True),
        ((("a", "standing", START + 1),), ("a",), False),
        ((("a", "standing", START),), ("a",), True),
        ((("a", "live", START + 1),), ("a",), True),
        ((("a", "standing", START + 1),), ("a", "b"), True),
        ((("a", "standing", START + 1),), ("b", "a"), True),
        ((("a", "standing", START + 1), ("b", "standing", START + 1)), ("a", "b"), False),
        ((("*", "standing", START + 1),), ("a", "b"), False),
        ((("*", "standing", START + 1), ("a", "live", 0)), ("a",), True),
        ((("*", "live", 0), ("a", "standing", START + 1)), ("a",), False),
        ((("*", "standing", START + 1),), (), False),
        ((("a", "standing", START + 1),), (), True),
    ],
)
def test_owner_must_vote_unless_standing_consent_covers_every_class(
    consents: tuple[tuple[str, str, int], ...], classes: tuple[str, ...], *, live: bool
) -> None:
    assert is_owner_vote_required(policy(*consents), classes, START) == live


def test_every_input_owner_without_standing_consent_must_vote() -> None:
    made = Made()
    record = made.world[SOUTH].owner_policy(1, any_=("standing", START + YEAR))
    made.north.holdings.admit([record])
    policies = {SOUTH: made.held(record.id)}
    inputs = [flowing(made), flowing(made, owners=(BOARD,))]
    assert list_required_owners(inputs, {}, START) == tuple(sorted((BOARD, NORTH, SOUTH)))
    assert list_required_owners(inputs, policies, START) == tuple(sorted((BOARD, NORTH)))
