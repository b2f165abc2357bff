"""Tests boundary conditions of intent evaluation.

Each condition of each evaluation step is tested in isolation, each time limit to the second, and each size limit at its
exact value.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import msgspec
import pytest

from altered_records import with_body_changes, with_header_changes
from comity.attestation.authority.authoring import NO_SALT
from comity.attestation.evaluation.evaluation_context import EvaluationFault, GroupTrace
from comity.attestation.evaluation.evaluator import evaluate_vote_request
from comity.protocol.bodies.execution import Observation, OutputPartition, PartitionGroup, ScopeEpoch
from comity.protocol.bodies.governance import Consent, OwnerPolicy, ReferenceValues, Revocation
from comity.protocol.bodies.outcome import Obligation, OutcomeKind
from comity.protocol.decision_inputs.governance_state import GovernanceState
from comity.protocol.limits import (
    ADVERSE_PER_VOTE_MAX,
    LEASE_S,
    OWNERS_MAX,
    STATE_ENTRIES_MAX,
    VOTE_REQUEST_AGE_S_MAX,
    VOTE_REQUEST_AHEAD_S,
)
from comity.protocol.serialization.envelope import SignedRecord
from comity.protocol.serialization.identifiers import sha256
from comity.protocol.serialization.verified import VerifiedRecord
from lineage_scenarios import obtain_permit
from memory_coalition import INSTITUTE, NORTH, RULES, SOUTH, START, YEAR, MemoryCoalition, build_policy_body
from vote_scenario import VoteScenario

OTHER = sha256(b"another")


@pytest.fixture
def scenario() -> VoteScenario:
    return VoteScenario()


# Step 1


def test_valid_intent_executes_without_causes(scenario: VoteScenario) -> None:
    (evaluation,) = scenario.evaluate().classes
    assert evaluation.outcome.mode is OutcomeKind.EXECUTE
    assert evaluation.outcome.causes == ()


@pytest.mark.mostly_slow(2)
@pytest.mark.parametrize(
    ("field", "alter", "code"),
    [
        ("vote_request", lambda r: with_body_changes(r, intent=OTHER), "ask_not_the_requesters"),
        ("vote_request", lambda r: with_header_changes(r, member=SOUTH), "ask_not_the_requesters"),
        (
            "vote_request",
            lambda r: with_body_changes(r, epochs=(ScopeEpoch(OTHER, r.body.epochs[0].epoch),)),
            "scope_wrong",
        ),
        (
            "vote_request",
            lambda r: with_body_changes(r, epochs=(ScopeEpoch(r.body.epochs[0].scope, OTHER),)),
            "scope_wrong",
        ),
        ("vote_request", lambda r: with_body_changes(r, epochs=r.body.epochs * 2), "scope_wrong"),
        ("vote_request", lambda r: with_header_changes(r, coalition=OTHER), "record_foreign"),
        ("intent", lambda r: with_header_changes(r, coalition=OTHER), "record_foreign"),
        ("vote_request", lambda r: replace(r, role="subject"), "record_foreign"),
        ("intent", lambda r: replace(r, role="organization"), "record_foreign"),
        ("vote_request", lambda r: with_header_changes(r, member="gone.example"), "not_a_member"),
        ("intent", lambda r: with_header_changes(r, member="gone.example"), "not_a_member"),
        ("vote_request", lambda r: replace(r, root_key=OTHER), "node_key_not_in_force"),
        ("intent", lambda r: replace(r, root_key=OTHER), "node_key_not_in_force"),
        ("vote_request", lambda r: replace(r, valid_until=START), "node_key_not_in_force"),
        ("intent", lambda r: replace(r, valid_until=START), "node_key_not_in_force"),
        ("intent", lambda r: replace(r, valid_from=START + 1), "node_key_not_in_force"),
        ("intent", lambda r: replace(r, valid_from=START, valid_until=START + 1), None),
        ("intent", lambda r: with_body_changes(r, expires=START), "intent_expired"),
        ("intent", lambda r: with_body_changes(r, expires=START + 1), None),
        ("intent", lambda r: with_header_changes(r, at=START - VOTE_REQUEST_AGE_S_MAX), None),
        ("intent", lambda r: with_header_changes(r, at=START - VOTE_REQUEST_AGE_S_MAX - 1), "intent_expired"),
        ("intent", lambda r: with_header_changes(r, at=START + VOTE_REQUEST_AHEAD_S), None),
        ("intent", lambda r: with_header_changes(r, at=START + VOTE_REQUEST_AHEAD_S + 1), "intent_early"),
        ("vote_request", lambda r: with_header_changes(r, realm="preview/x"), "realm_mixed"),
    ],
)
def test_intent_and_vote_request_must_match_each_other_epoch_and_time(
    scenario: VoteScenario,
    field: str,
    alter: Callable[[VerifiedRecord[Any]], VerifiedRecord[Any]],
    code: str | None,
) -> None:
    overrides: dict[str, Any] = {field: alter(getattr(scenario.build_context(), field))}
    outcome = scenario.evaluate(**overrides).classes[0].outcome
    if code is None:
        assert outcome.mode is OutcomeKind.EXECUTE
    else:
        assert outcome.mode is OutcomeKind.REFUSE
        assert code in {cause.code for cause in outcome.causes}


def test_revoked_or_reported_intent_is_refused(scenario: VoteScenario) -> None:
    revocation = scenario.institute.revoke(scenario.intent.id)
    assert "intent_revoked" in scenario.evaluate_cause_codes([revocation])
    observation = scenario.institute.observe(scenario.intent.id, "failed")
    assert scenario.evaluate_cause_codes([observation]) == {"observation_failed"}


@pytest.mark.parametrize(
    ("count", "is_over_limit"), [(ADVERSE_PER_VOTE_MAX - 1, False), (ADVERSE_PER_VOTE_MAX, True)]
)
def test_refuses_when_adverse_records_reach_vote_limit(
    scenario: VoteScenario, count: int, *, is_over_limit: bool
) -> None:
    filler_credentials = [scenario.institute.credential(f"operator/{n}") for n in range(count)]
    scenario.relied_records += filler_credentials
    body = Revocation(salt=NO_SALT, reason="key_lost")
    revocations = [
        scenario.institute.owner.create_record("revocation", body, START, subject=(record.id,))
        for record in filler_credentials
    ]
    assert ("adverse_many" in scenario.evaluate_cause_codes(revocations)) == is_over_limit
    assert len(scenario.evaluate(revocations).adverse) == count


# Step 2


def test_unlisted_credential_is_reported_as_missing_not_revoked(scenario: VoteScenario) -> None:
    scenario.relied_records = []
    assert "credential_missing" in scenario.evaluate_cause_codes()
    assert "credential_revoked" not in scenario.evaluate_cause_codes()
    assert scenario.evaluate_trace().bundles == ()


def test_approvals_are_ignored_without_valid_credential_chain() -> None:
    scenario = VoteScenario("pooled")
    scenario.relied_records = [scenario.institute.approve("automation/main", scenario.intent.record)]
    assert "credential_missing" in scenario.evaluate_cause_codes()
    assert "approval_not_counted" not in scenario.evaluate_cause_codes()
    assert scenario.evaluate_trace().approvals == ()


def test_requester_must_match_credential_subject_and_intent_member(scenario: VoteScenario) -> None:
    other_intent = with_body_changes(scenario.intent, requester=f"spiffe://{INSTITUTE}/operator/else")
    assert "requester_wrong" in scenario.evaluate_cause_codes(intent=other_intent)
    south = scenario.memory_coalition[SOUTH].credential(
        "automation/lent", kind="automation", assets=(f"{INSTITUTE}/**",)
    )
    scenario.relied_records = [south]
    borrowed_intent = with_body_changes(
        scenario.intent, requester=f"spiffe://{SOUTH}/automation/lent", credential=south.id
    )
    assert "requester_wrong" in scenario.evaluate_cause_codes(intent=borrowed_intent)


# Steps 5 and 6


@pytest.mark.parametrize(
    ("groups", "codes"),
    [
        (
            (PartitionGroup(f"{INSTITUTE}/plain/a", (OutputPartition(1, "x"), OutputPartition(1, "y"))),),
            [set[str]()],
        ),
        (
            (PartitionGroup(f"{INSTITUTE}/plain/a", (OutputPartition(1, "x"), OutputPartition(2, "x"))),),
            [{"item_twice"}],
        ),
        (
            tuple(PartitionGroup(f"{INSTITUTE}/plain/a", (OutputPartition(1, "x"),)) for _ in range(2)),
            [set[str](), {"item_twice"}],
        ),
        (
            tuple(PartitionGroup(f"{INSTITUTE}/plain/{a}", (OutputPartition(1, "x"),)) for a in "ab"),
            [set[str](), set[str]()],
        ),
        (
            (PartitionGroup(f"{INSTITUTE}/plain/a", (OutputPartition(1),), columns=("c", "d", "c")),),
            [{"column_twice"}],
        ),
        ((PartitionGroup(f"{INSTITUTE}/plain/a", (OutputPartition(1),), columns=("c", "d")),), [set[str]()]),
    ],
)
def test_intent_must_not_repeat_partitions_or_columns(
    groups: tuple[PartitionGroup, ...], codes: list[set[str]]
) -> None:
    scenario = VoteScenario(groups=groups)
    assert [scenario.evaluate_cause_codes(index=i) for i in range(len(groups))] == codes


class InputScenario:
    """Actuations of the institute with their certificates, under governance states of one's own choosing."""

    def __init__(self, count: int) -> None:
        self.memory_coalition = MemoryCoalition()
        self.institute = self.memory_coalition[INSTITUTE]
        self.ids: list[bytes] = []
        self.records: dict[bytes, VerifiedRecord[Any]] = {}
        for number in range(count):
            intent = self.institute.intent(f"plain/in-{number}", run=f"in-{number}")
            materialization = self.institute.record_materialization(
                obtain_permit(self.memory_coalition, intent)
            )
            body = self.get_record(materialization.id).body
            permit = self.get_record(body.permit)
            for record_id in (materialization.id, body.permit, body.intent, body.start, *permit.body.votes):
                self.records[record_id] = self.get_record(record_id)
            self.ids.append(materialization.id)

    def get_record(self, record_id: bytes) -> VerifiedRecord[Any]:
        record = self.institute.record_set.get(record_id)
        assert record is not None
        return record

    def set_governance(self, number: int, **changes: Any) -> None:
        """Let the voters have said something else of the state, and the writer with them."""
        actuation = self.records[self.ids[number]]
        before = actuation.header.governance
        assert before is not None
        state: GovernanceState = msgspec.structs.replace(before, **changes)
        permit = self.records[actuation.body.permit]
        for vote_id in permit.body.votes:
            (evaluation,) = self.records[vote_id].body.judgements
            changed_evaluation = msgspec.structs.replace(evaluation, state=state)
            self.records[vote_id] = with_body_changes(self.records[vote_id], judgements=(changed_evaluation,))
        (claim,) = permit.body.claims
        self.records[permit.id] = with_body_changes(
            permit, claims=(msgspec.structs.replace(claim, state=state),)
        )
        self.records[actuation.id] = with_header_changes(actuation, governance=state, realm=state.realm)

    def evaluate(self, *numbers: int, groups: tuple[PartitionGroup, ...] | None = None) -> GroupTrace:
        inputs = tuple(self.ids[n] for n in numbers)
        scenario = VoteScenario("plain/out", coalition=self.memory_coalition, inputs=inputs, groups=groups)
        case = scenario.build_context()
        return scenario.evaluate_trace(dependency_records={**case.dependency_records, **self.records})


def get_cause_codes(trace: GroupTrace) -> set[str]:
    return {cause.code for cause in trace.judgement.outcome.causes}


def build_member_names(count: int, start: int = 0) -> tuple[str, ...]:
    return tuple(f"m{n:03}.example" for n in range(start, start + count))


def test_refuses_when_owner_count_exceeds_limit() -> None:
    inputs = InputScenario(1)
    inputs.set_governance(0, owners=build_member_names(OWNERS_MAX - 1))
    at_limit_trace = inputs.evaluate(0)
    assert "owners_many" not in get_cause_codes(at_limit_trace)
    assert len(at_limit_trace.judgement.state.owners) == OWNERS_MAX
    inputs.set_governance(0, owners=build_member_names(OWNERS_MAX))
    over_limit_trace = inputs.evaluate(0)
    assert "owners_many" in get_cause_codes(over_limit_trace)
    assert over_limit_trace.judgement.outcome.mode is OutcomeKind.REFUSE
    assert len(over_limit_trace.judgement.state.owners) == OWNERS_MAX


@pytest.mark.parametrize("field", ["data_classes", "restrictions"])
def test_refuses_when_data_classes_or_restrictions_exceed_limit(field: str) -> None:
    inputs = InputScenario(2)
    terms: tuple[Any, ...] = tuple(f"class-{n:03}" for n in range(STATE_ENTRIES_MAX + 1))
    if field == "restrictions":
        terms = tuple(Obligation(code=f"term_{n:03}") for n in range(STATE_ENTRIES_MAX + 1))
    inputs.set_governance(0, **{field: terms[: STATE_ENTRIES_MAX - 1]})
    inputs.set_governance(1, **{field: terms[STATE_ENTRIES_MAX - 1 : STATE_ENTRIES_MAX]})
    at_limit_trace = inputs.evaluate(0, 1)
    assert "classes_many" not in get_cause_codes(at_limit_trace)
    inputs.set_governance(1, **{field: terms[STATE_ENTRIES_MAX - 1 :]})
    over_limit_trace = inputs.evaluate(0, 1)
    assert "classes_many" in get_cause_codes(over_limit_trace)
    assert over_limit_trace.judgement.outcome.mode is OutcomeKind.REFUSE
    assert len(getattr(over_limit_trace.judgement.state, field)) <= STATE_ENTRIES_MAX


def test_partitions_in_group_need_inputs_with_same_governance() -> None:
    """All or none, and of one governance; which ones is left to each item."""
    inputs = InputScenario(3)
    inputs.set_governance(2, owners=(INSTITUTE, NORTH))
    first, second, other = inputs.ids

    def is_mixed(*items: tuple[bytes, ...]) -> bool:
        listed = tuple(OutputPartition(1, str(n), inputs=ids) for n, ids in enumerate(items))
        return "class_mixed" in get_cause_codes(
            inputs.evaluate(groups=(PartitionGroup(f"{INSTITUTE}/plain/out", listed),))
        )

    state = inputs.records[first].header.governance
    assert state is not None
    inputs.set_governance(1, **msgspec.structs.asdict(state))
    assert not is_mixed((first,), (second,))
    assert not is_mixed((first,), (first, second))
    assert not is_mixed((), ())
    assert not is_mixed((first,))
    assert is_mixed((first,), ())
    assert is_mixed((first,), (other,))
    assert is_mixed((first,), (first, other))


# Steps 7 and 8


@pytest.mark.parametrize(("least", "low"), [(0, False), (600_000, False), (600_001, True)])
def test_defers_below_minimum_weight_and_reports_required_weight(least: int, *, low: bool) -> None:
    scenario = VoteScenario(coalition=MemoryCoalition(policy=build_policy_body(weight_min=least)))
    outcome = scenario.evaluate().classes[0].outcome
    assert ("weight_low" in {cause.code for cause in outcome.causes}) == low
    assert [need.parameters for need in outcome.needs] == ([{"weight": least}] if low else [])
    assert outcome.mode is (OutcomeKind.DEFER if low else OutcomeKind.EXECUTE)


@pytest.mark.parametrize("leasts", [(0, 700_000), (700_000, 0), (650_000, 700_000)])
def test_highest_minimum_weight_among_policies_applies(
    scenario: VoteScenario, leasts: tuple[int, ...]
) -> None:
    case = scenario.build_context()
    (bundle,) = case.governance.policies
    bundles = tuple(
        replace(bundle, policy=msgspec.structs.replace(bundle.policy, weight_min=least)) for least in leasts
    )
    outcome = scenario.evaluate(governance=replace(case.governance, policies=bundles)).classes[0].outcome
    assert [need.parameters for need in outcome.needs] == [{"weight": 700_000}]


def test_ignored_approval_is_reported_only_when_need_is_unmet() -> None:
    for asset, is_reported in (("plain/a", False), ("pooled", True)):
        scenario = VoteScenario(asset)
        approval = scenario.institute.approve("automation/main", scenario.intent.record)
        scenario.relied_records.append(approval)
        assert ("approval_not_counted" in scenario.evaluate_cause_codes()) == is_reported


ERRS = """
@id("errs") @mode("refuse") @reason("errs") forbid(principal, action == Action::"materialize", resource is Asset)
when { context.weight * 9223372036854775807 > 0 };
"""


def test_rule_error_faults_whole_evaluation() -> None:
    scenario = VoteScenario(coalition=MemoryCoalition(policy=build_policy_body(RULES + ERRS)))
    assert isinstance(evaluate_vote_request(scenario.build_context()), EvaluationFault)


def test_rule_error_in_superseding_owner_policy_faults_evaluation() -> None:
    """A newer owner policy whose rules err: who holds it abstains."""
    inputs = InputScenario(1)
    scenario = VoteScenario("plain/out", coalition=inputs.memory_coalition, inputs=tuple(inputs.ids))
    old = inputs.institute.owner_policy(1)
    rules = '@id("ok") permit(principal, action, resource);' + ERRS
    new = inputs.institute.owner_policy(2, rules=rules)
    scenario.relied_records.append(old)
    dependency_records = {**scenario.build_context().dependency_records, **inputs.records}
    assert not isinstance(
        evaluate_vote_request(scenario.build_context(dependency_records=dependency_records)), EvaluationFault
    )
    assert isinstance(
        evaluate_vote_request(scenario.build_context([new], dependency_records=dependency_records)),
        EvaluationFault,
    )


def test_measurement_evidence_is_not_fresh() -> None:
    rule = """
    @id("stale") @mode("refuse") @reason("evidence_fresh")
    forbid(principal, action == Action::"materialize", resource is Asset) when { context.fresh };
    """
    scenario = VoteScenario(coalition=MemoryCoalition(policy=build_policy_body(RULES + rule)))
    scenario.relied_records.append(scenario.institute.evidence(scenario.intent.record))
    assert scenario.evaluate_cause_codes() == set()


# The end of a vote


def get_vote_lifetime(scenario: VoteScenario, *records: SignedRecord) -> int:
    scenario.relied_records += records
    return scenario.evaluate().expires - START


def test_vote_expires_with_earliest_of_lease_intent_and_key() -> None:
    assert get_vote_lifetime(VoteScenario()) == LEASE_S
    scenario = VoteScenario()
    assert (
        scenario.evaluate(intent=with_body_changes(scenario.intent, expires=START + 7)).expires == START + 7
    )
    assert scenario.evaluate(intent=replace(scenario.intent, valid_until=START + 6)).expires == START + 6


@pytest.mark.mostly_slow(18)
@pytest.mark.parametrize("end", [1, 50, LEASE_S - 1])
@pytest.mark.parametrize(
    "kind", ["credential", "launch_ticket", "observation", "reference_values", "transition", "owner_policy"]
)
def test_vote_expires_with_any_expiring_dependency(kind: str, end: int) -> None:
    """Whether it is used or not; what has ended at t, or has no end, shortens nothing."""
    for until, expected in ((START + end, end), (START, LEASE_S)):
        scenario = VoteScenario()
        record = create_expiring_policy(scenario, kind, until)
        assert get_vote_lifetime(scenario, record) == expected


def create_expiring_policy(scenario: VoteScenario, kind: str, until: int) -> SignedRecord:
    institute = scenario.institute
    if kind == "credential":
        return institute.credential("operator/short", not_after=until)
    if kind == "launch_ticket":
        return institute.ticket("automation/main", ["plain/a"], not_after=until)
    if kind == "observation":
        body = Observation(salt=NO_SALT, claim="check", not_after=until)
        return institute.node.create_record("observation", body, START, subject=(OTHER,), outcome="passed")
    if kind == "reference_values":
        return institute.owner.create_record(
            "reference_values", ReferenceValues(salt=NO_SALT, not_after=until), START
        )
    if kind == "transition":
        return institute.transition(f"{INSTITUTE}/plain/else", not_after=until)
    consents = (Consent("a", "standing", START + YEAR), Consent("b", "standing", until))
    policy = OwnerPolicy(salt=NO_SALT, consents=consents)
    return institute.owner.create_record("owner_policy", policy, START, name="owner")
