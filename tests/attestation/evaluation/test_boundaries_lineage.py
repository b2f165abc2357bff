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


class Lineage:
    """Two partitions of one table, made by North from one input of the class and one of the second item."""

    def __init__(self, columns: tuple[str, ...] = ("x", "y", "z")) -> None:
        self.memory_coalition = MemoryCoalition()
        self.north = self.memory_coalition[NORTH]
        first, second = (
            self.north.record_materialization(
                obtain_permit(self.memory_coalition, self.north.intent(f"plain/in-{n}", run=f"in-{n}"))
            )
            for n in range(2)
        )
        self.inputs = (first.id, second.id)
        items = (
            OutputPartition(generation=1, partition="mon", inputs=(first.id,)),
            OutputPartition(generation=1, partition="tue", inputs=(second.id,)),
        )
        group = PartitionGroup(ASSET, items, columns=columns)
        permit = obtain_permit(self.memory_coalition, self.north.intent(groups=(group,), run="made"))
        actuation = self.north.record_materialization(permit)
        self.actuation, self.permit = self.get_record(actuation.id), self.get_record(permit.id)
        self.intent, self.start = (
            self.get_record(self.permit.body.intent),
            self.get_record(self.actuation.body.start),
        )
        votes = [self.get_record(i) for i in self.permit.body.votes]
        self.records = {r.id: r for r in (self.actuation, self.permit, self.intent, self.start, *votes)}
        self.epochs = self.north.record_set.epochs

    def get_record(self, record_id: bytes) -> VerifiedRecord[Any]:
        record = self.north.record_set.get(record_id)
        assert record is not None
        return record

    def find_problem(self, **overrides: Any) -> str | None:
        """What is wrong where some of the records are others."""
        start = overrides.get("start", self.start)
        records = {**self.records, self.start.id: start}
        finding = find_materialization_problem(
            overrides.get("actuation", self.actuation),
            overrides.get("permit", self.permit),
            overrides.get("intent", self.intent),
            {i: r for i, r in records.items() if r is not None and i not in overrides.get("without", ())},
            overrides.get("epochs", self.epochs),
        )
        return finding.cause.code if finding is not None else None

    def attempt(self, number: int) -> str | None:
        return self.find_problem(
            actuation=with_body_changes(self.actuation, attempt=number),
            start=with_body_changes(self.start, attempt=number),
        )


@pytest.fixture(scope="module")
def lineage() -> Lineage:
    """A test that changes `records` or adds owner policies makes its own."""
    return Lineage()


@pytest.mark.slow
def test_materialization_matching_its_permit_is_valid_input(lineage: Lineage) -> None:
    assert lineage.find_problem() is None
    assert isinstance(
        verify_input(lineage.actuation.id, PermitCheckCache(lineage.records), lineage.epochs, Edition.SECOND),
        VerifiedInput,
    )


@pytest.mark.slow
@pytest.mark.parametrize("missing_kind", ["actuation", "permit", "intent", "start"])
def test_missing_lineage_record_defers_and_is_requested(lineage: Lineage, missing_kind: str) -> None:
    record = getattr(lineage, missing_kind)
    dependency_records = {i: r for i, r in lineage.records.items() if i != record.id}
    result = verify_input(
        lineage.actuation.id, PermitCheckCache(dependency_records), lineage.epochs, Edition.SECOND
    )
    assert isinstance(result, Finding)
    assert (result.mode, result.cause.code) == (OutcomeKind.DEFER, "lineage_missing")
    assert [need.parameters for need in result.needs] == [{"id": record.id.hex()[:16]}]


def test_only_committed_materialization_is_valid_input(lineage: Lineage) -> None:
    for wrong_record in (
        lineage.permit,
        with_header_changes(lineage.actuation, outcome="staged"),
        with_header_changes(lineage.actuation, governance=None),
    ):
        dependency_records = PermitCheckCache({**lineage.records, lineage.actuation.id: wrong_record})
        result = verify_input(lineage.actuation.id, dependency_records, lineage.epochs, Edition.SECOND)
        assert isinstance(result, Finding)
        assert result.cause.code == "input_not_promoted"


def test_rejects_wrong_record_kind_as_permit_or_intent(lineage: Lineage) -> None:
    assert lineage.find_problem(permit=lineage.intent) == "lineage_wrong"
    assert lineage.find_problem(intent=lineage.permit) == "lineage_wrong"


def test_rejects_lineage_from_unknown_epoch_or_other_coalition(lineage: Lineage) -> None:
    assert lineage.find_problem(epochs={}) == "epoch_unknown"
    assert (
        lineage.find_problem(actuation=with_header_changes(lineage.actuation, coalition=OTHER))
        == "lineage_foreign"
    )


def test_rejects_lineage_whose_permit_vote_is_missing(lineage: Lineage) -> None:
    assert lineage.find_problem(without=lineage.permit.body.votes[:1]) == "vote_missing"


@pytest.mark.slow
@pytest.mark.parametrize("field", ["permit", "intent", "asset", "partition", "attempt"])
def test_rejects_start_record_for_other_work(lineage: Lineage, field: str) -> None:
    other: dict[str, Any] = {
        "permit": OTHER,
        "intent": OTHER,
        "asset": OUTPUT,
        "partition": "tue",
        "attempt": 2,
    }
    assert (
        lineage.find_problem(start=with_body_changes(lineage.start, **{field: other[field]}))
        == "start_foreign"
    )


def test_lineage_requires_start_record_signed_by_writer(lineage: Lineage) -> None:
    assert lineage.find_problem(start=with_header_changes(lineage.start, member=SOUTH)) == "start_foreign"
    assert lineage.find_problem(start=lineage.permit) == "start_foreign"
    assert lineage.find_problem(without=(lineage.start.id,)) == "start_missing"


def test_work_must_start_before_permit_expires(lineage: Lineage) -> None:
    expires = lineage.permit.body.expires
    assert lineage.find_problem(start=with_header_changes(lineage.start, at=expires - 1)) is None
    assert lineage.find_problem(start=with_header_changes(lineage.start, at=expires)) == "permit_expired"


def test_attempts_are_limited_by_intent(lineage: Lineage) -> None:
    max_attempts = lineage.intent.body.attempts_max
    assert lineage.attempt(max_attempts) is None
    assert lineage.attempt(max_attempts + 1) == "attempts_used"


def test_rejects_materialization_under_another_members_permit(lineage: Lineage) -> None:
    actuation = with_header_changes(lineage.actuation, member=SOUTH)
    start = with_header_changes(lineage.start, member=SOUTH)
    assert lineage.find_problem(actuation=actuation, start=start) == "not_permitted"


@pytest.mark.slow
@pytest.mark.parametrize("changes", [{"generation": 2}, {"previous": OTHER}])
def test_rejects_version_slot_not_requested_in_intent(lineage: Lineage, changes: dict[str, Any]) -> None:
    assert lineage.find_problem(actuation=with_body_changes(lineage.actuation, **changes)) == "not_permitted"


def with_content(lineage: Lineage, *columns: str) -> VerifiedRecord[Any]:
    return with_body_changes(
        lineage.actuation, content=msgspec.structs.replace(lineage.actuation.body.content, columns=columns)
    )


@pytest.mark.slow
def test_written_columns_must_be_within_claim(lineage: Lineage) -> None:
    assert lineage.find_problem(actuation=with_content(lineage, "x", "y", "z")) is None
    assert lineage.find_problem(actuation=with_content(lineage, "z")) is None
    assert lineage.find_problem(actuation=with_content(lineage)) is None
    assert lineage.find_problem(actuation=with_content(lineage, "x", "w")) == "column_not_permitted"
    unconstrained_lineage = Lineage(columns=())
    assert (
        unconstrained_lineage.find_problem(actuation=with_content(unconstrained_lineage, "anything")) is None
    )


def test_out_of_range_column_claim_allows_only_intent_columns() -> None:
    """Voters that all lie about the number of columns end no reader."""
    lineage = Lineage()
    wide_range = ((0, 9),)
    claim = lineage.permit.body.claims[0]
    claim = msgspec.structs.replace(claim, extent=msgspec.structs.replace(claim.extent, columns=wide_range))
    for vote_id in lineage.permit.body.votes:
        (evaluation,) = lineage.records[vote_id].body.judgements
        extent = msgspec.structs.replace(evaluation.outcome.extent, columns=wide_range)
        outcome = msgspec.structs.replace(evaluation.outcome, extent=extent)
        changed_evaluation = msgspec.structs.replace(evaluation, outcome=outcome)
        lineage.records[vote_id] = with_body_changes(
            lineage.records[vote_id], judgements=(changed_evaluation,)
        )
    permit = with_body_changes(lineage.permit, claims=(claim,))
    assert lineage.find_problem(permit=permit) is None
    assert lineage.find_problem(permit=permit, actuation=with_content(lineage, "w")) == "column_not_permitted"


def test_recorded_inputs_must_be_subset_of_intent_inputs(lineage: Lineage) -> None:
    for inputs in ((), lineage.inputs[:1], lineage.inputs):
        assert lineage.find_problem(actuation=with_body_changes(lineage.actuation, inputs=inputs)) is None
    with_extra_input = with_body_changes(lineage.actuation, inputs=(*lineage.inputs, OTHER))
    assert lineage.find_problem(actuation=with_extra_input) == "lineage_wrong"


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
def test_governance_state_must_match_permit(lineage: Lineage, changes: dict[str, Any]) -> None:
    before = lineage.actuation.header.governance
    assert before is not None
    state = msgspec.structs.replace(before, **changes)
    assert (
        lineage.find_problem(actuation=with_header_changes(lineage.actuation, governance=state))
        == "governance_state_wrong"
    )


def test_record_environment_must_match_governance_state(lineage: Lineage) -> None:
    assert (
        lineage.find_problem(actuation=with_header_changes(lineage.actuation, realm="preview/x"))
        == "governance_state_wrong"
    )


def test_obligations_become_restrictions_on_output(lineage: Lineage) -> None:
    claim = lineage.permit.body.claims[0]
    rows = Obligation(code="min_group_rows")
    older_obligation = Obligation(code="delete_after")
    bound = msgspec.structs.replace(
        claim,
        obligations=(rows,),
        state=msgspec.structs.replace(claim.state, restrictions=(older_obligation,)),
    )
    assert {obligation.code for obligation in compute_output_state(bound).restrictions} == {
        "min_group_rows",
        "delete_after",
    }


# The claim of a slot


def build_claim(index: int, *items: tuple[int, int]) -> Claim:
    state = GovernanceState(tier=0, realm="production", owners=(NORTH,), purpose="care", weight=0)
    return Claim(index=index, mode=OutcomeKind.EXECUTE, extent=Extent(items=items), state=state)


def find_claim(lineage: Lineage, asset: str, partition: str, *claims: Claim) -> Claim | None:
    intent: Intent = msgspec.structs.replace(
        lineage.intent.body,
        classes=(
            PartitionGroup(f"{NORTH}/plain/first", (OutputPartition(1, "mon"), OutputPartition(1, "tue"))),
            PartitionGroup(
                ASSET, (OutputPartition(1, "mon"), OutputPartition(1, "tue"), OutputPartition(1, "wed"))
            ),
        ),
    )
    permit: Permit = msgspec.structs.replace(lineage.permit.body, claims=claims)
    actuation: MaterializationRecord = msgspec.structs.replace(
        lineage.actuation.body, asset=asset, partition=partition
    )
    permitted = match_permitted_partition(actuation, intent, permit)
    return permitted.claim if permitted is not None else None


def test_claim_covers_only_partitions_in_its_extent(lineage: Lineage) -> None:
    first = build_claim(0, (0, 1))
    second = build_claim(1, (0, 0), (2, 2))
    assert find_claim(lineage, ASSET, "mon", first, second) is second
    assert find_claim(lineage, ASSET, "wed", first, second) is second
    assert find_claim(lineage, ASSET, "tue", first, second) is None
    assert find_claim(lineage, f"{NORTH}/plain/first", "tue", first, second) is first
    assert find_claim(lineage, ASSET, "mon", first) is None


def test_claim_with_out_of_range_index_covers_nothing(lineage: Lineage) -> None:
    """Neither a class nor an item beyond the last; the others are not looked at."""
    full_claim = build_claim(1, (0, 2))
    assert find_claim(lineage, ASSET, "mon", full_claim) is full_claim
    assert find_claim(lineage, ASSET, "mon", build_claim(1, (0, 3))) is None
    assert find_claim(lineage, ASSET, "mon", build_claim(2, (0, 0)), full_claim) is None
    assert find_claim(lineage, ASSET, "mon", build_claim(1, (1, 1)), full_claim) is full_claim


def test_claim_lookup_is_fast_with_maximum_partition_count(lineage: Lineage) -> None:
    """Who lists what a partner publishes looks at each."""
    items = tuple(OutputPartition(1, f"{n:05}") for n in range(INTENT_PARTITIONS_MAX))
    full_claim = build_claim(0, (0, INTENT_PARTITIONS_MAX - 1))
    intent: Intent = msgspec.structs.replace(lineage.intent.body, classes=(PartitionGroup(ASSET, items),))
    permit: Permit = msgspec.structs.replace(lineage.permit.body, claims=(full_claim,))
    actuation: MaterializationRecord = msgspec.structs.replace(
        lineage.actuation.body, asset=ASSET, partition="09999"
    )
    before = time.process_time()
    assert all(match_permitted_partition(actuation, intent, permit).claim is full_claim for _ in range(500))
    assert time.process_time() - before < 1.0
    # Whoever wrote them in another order is judged alike.
    reordered_intent: Intent = msgspec.structs.replace(intent, classes=(PartitionGroup(ASSET, items[::-1]),))
    assert match_permitted_partition(actuation, reordered_intent, permit).claim is full_claim
    assert (
        match_permitted_partition(msgspec.structs.replace(actuation, generation=2), reordered_intent, permit)
        is None
    )


# What flows on


def build_verified_input(lineage: Lineage, **changes: Any) -> VerifiedInput:
    state = GovernanceState(tier=2, realm="production", owners=(NORTH, SOUTH), purpose="care", weight=0)
    return VerifiedInput(lineage.actuation, msgspec.structs.replace(state, **changes))


def test_preview_input_is_usable_only_in_same_preview(lineage: Lineage) -> None:
    production_input = build_verified_input(lineage)
    preview = build_verified_input(lineage, realm="preview/x")
    assert find_environment_problem("production", [production_input]) is None
    assert find_environment_problem("preview/x", [production_input, preview]) is None
    for realm in ("production", "preview/y"):
        problem = find_environment_problem(realm, [production_input, preview])
        assert problem is not None
        assert problem.cause.parameters["realm"] == "preview/x"


def find_transitions(
    lineage: Lineage, *records: SignedRecord, asset: str = OUTPUT, purpose: str = "care", t: int = START
) -> tuple[VerifiedRecord[Any], ...]:
    assert not lineage.north.record_set.admit(records).rejected
    dependency_records = {record.id: lineage.get_record(record.id) for record in records}
    return find_applicable_transitions(asset, purpose, dependency_records, lineage.north.record_set.epoch, t)


@pytest.mark.mostly_slow(6)
@pytest.mark.parametrize(
    ("tier_to", "kind", "signers", "missing_owners"),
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
    lineage: Lineage, tier_to: int, kind: str, signers: tuple[str, ...], missing_owners: set[str]
) -> None:
    changes: dict[str, Any] = {"tier_to": tier_to} if kind == "trust" else {}
    records = [lineage.memory_coalition[name].transition(OUTPUT, kind, **changes) for name in signers]
    downgrades = find_trust_downgrades(
        1, OUTPUT, [build_verified_input(lineage)], find_transitions(lineage, *records)
    )
    assert {
        str(need.parameters["member"]) for finding in downgrades for need in finding.needs
    } == missing_owners
    assert all(finding.mode is OutcomeKind.DEFER for finding in downgrades)


@pytest.mark.slow
@pytest.mark.parametrize(("tier", "steps"), [(1, True), (2, False), (3, False)])
def test_equal_or_higher_tier_needs_no_transition(lineage: Lineage, tier: int, *, steps: bool) -> None:
    assert bool(find_trust_downgrades(tier, OUTPUT, [build_verified_input(lineage)], ())) == steps
    downgrades = find_trust_downgrades(
        tier, OUTPUT, [build_verified_input(lineage, tier=0), build_verified_input(lineage)], ()
    )
    assert bool(downgrades) == steps


@pytest.mark.slow
@pytest.mark.parametrize(
    ("changes", "is_applicable"),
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
    lineage: Lineage, changes: dict[str, Any], *, is_applicable: bool
) -> None:
    record = lineage.memory_coalition[SOUTH].transition(OUTPUT, **changes)
    assert bool(find_transitions(lineage, record)) == is_applicable


@pytest.mark.slow
def test_transition_applies_only_to_listed_outputs(lineage: Lineage) -> None:
    record = lineage.memory_coalition[SOUTH].transition(OUTPUT)
    assert find_transitions(lineage, record)
    assert find_transitions(lineage, record, asset=f"{INSTITUTE}/plain/other") == ()


def test_transition_must_be_signed_by_current_organization_key(lineage: Lineage) -> None:
    """Not a former key's: an epoch that lists another one hears it no more."""
    record = lineage.memory_coalition[SOUTH].transition(OUTPUT)
    lineage.north.record_set.admit([record])
    dependency_records = {record.id: lineage.get_record(record.id)}
    others = MemoryCoalition((BOARD, NORTH, INSTITUTE))[NORTH].record_set.epoch
    assert find_applicable_transitions(OUTPUT, "care", dependency_records, others, START) == ()
    assert (
        find_applicable_transitions(OUTPUT, "care", {lineage.intent.id: lineage.intent}, others, START) == ()
    )


def test_output_inherits_owners_unless_they_waive_ownership(lineage: Lineage) -> None:
    inputs = [build_verified_input(lineage), build_verified_input(lineage, owners=(BOARD,))]
    release = lineage.memory_coalition[SOUTH].transition(OUTPUT)
    step = lineage.memory_coalition[BOARD].transition(OUTPUT, "trust", tier_to=0)
    assert compute_output_owners(INSTITUTE, inputs, ()) == tuple(sorted(FOUR_MEMBERS))
    applicable_transitions = find_transitions(lineage, release, step)
    assert compute_output_owners(INSTITUTE, inputs, applicable_transitions) == tuple(
        sorted((BOARD, INSTITUTE, NORTH))
    )
    own_transitions = find_transitions(lineage, lineage.memory_coalition[INSTITUTE].transition(OUTPUT))
    assert INSTITUTE in compute_output_owners(INSTITUTE, inputs, own_transitions), (
        "a writer releases itself from nothing"
    )


# Consent


def test_newest_policy_of_each_owner_applies() -> None:
    lineage = Lineage()
    records = [lineage.memory_coalition[SOUTH].owner_policy(number) for number in (3, 12, 7)]
    records += [lineage.memory_coalition[NORTH].owner_policy(5)]
    lineage.north.record_set.admit(records)
    dependency_records = {record.id: lineage.get_record(record.id) for record in records}
    policies = find_latest_owner_policies(
        {**dependency_records, lineage.intent.id: lineage.intent}, lineage.north.record_set.epoch
    )
    assert {member: build_owner_policy.header.number for member, build_owner_policy in policies.items()} == {
        SOUTH: 12,
        NORTH: 5,
    }
    left = MemoryCoalition((BOARD, NORTH, INSTITUTE))[NORTH].record_set.epoch
    assert set(find_latest_owner_policies(dependency_records, left)) == {NORTH}


def test_owner_policy_number_tie_is_broken_by_smallest_id() -> None:
    """They are struck where adverse records are looked at; until then every voter reads the same one."""
    lineage = Lineage()
    records = [
        lineage.memory_coalition[SOUTH].owner_policy(1, released=("standing", START + n)) for n in range(8)
    ]
    lineage.north.record_set.admit(records)
    dependency_records = {record.id: lineage.get_record(record.id) for record in records}
    policies = find_latest_owner_policies(dependency_records, lineage.north.record_set.epoch)
    assert policies[SOUTH].id == min(dependency_records)


def build_owner_policy(*consents: tuple[str, str, int]) -> OwnerPolicy:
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
    assert is_owner_vote_required(build_owner_policy(*consents), classes, START) == live


def test_every_input_owner_without_standing_consent_must_vote() -> None:
    lineage = Lineage()
    record = lineage.memory_coalition[SOUTH].owner_policy(1, any_=("standing", START + YEAR))
    lineage.north.record_set.admit([record])
    policies = {SOUTH: lineage.get_record(record.id)}
    inputs = [build_verified_input(lineage), build_verified_input(lineage, owners=(BOARD,))]
    assert list_required_owners(inputs, {}, START) == tuple(sorted((BOARD, NORTH, SOUTH)))
    assert list_required_owners(inputs, policies, START) == tuple(sorted((BOARD, NORTH)))
