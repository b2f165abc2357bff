"""Tests boundary conditions of evidence: when a measurement earns a tier, and when an observation adds weight."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import msgspec
import pytest

from altered_records import with_body_changes, with_header_changes
from comity.attestation.authority.authoring import NO_SALT
from comity.attestation.evaluation.evidence import (
    AFFIRMING,
    NONE,
    UNRECOGNIZED,
    EvidenceResult,
    appraise_evidence,
)
from comity.attestation.evaluation.weighting import (
    CONTINUITY_WEIGHT,
    OBSERVATION_WEIGHT_MAX,
    TIER_WEIGHTS,
    combine_weights,
)
from comity.protocol.bodies.execution import Attestation
from comity.protocol.bodies.governance import ReferenceValues
from comity.protocol.decision_inputs.editions import Edition
from comity.protocol.decision_inputs.evidence import compute_evidence_binding
from comity.protocol.serialization.envelope import SignedRecord
from comity.protocol.serialization.identifiers import sha256
from comity.protocol.serialization.verified import VerifiedRecord
from memory_coalition import (
    CONTEXT,
    FOUR_MEMBERS,
    INSTITUTE,
    NORTH,
    SOUTH,
    START,
    MemoryCoalition,
    build_policy_body,
)
from vote_scenario import VoteScenario

OTHER = sha256(b"another")
HOUR = 3_600


def publish_reference_values(scenario: VoteScenario, publisher: str = NORTH, **changes: Any) -> SignedRecord:
    body = ReferenceValues(
        salt=NO_SALT,
        distributions=(sha256(b"older"), CONTEXT.distributions),
        code=(CONTEXT.code, sha256(b"newer")),
    )
    author = changes.pop("author", scenario.memory_coalition[publisher].owner)
    record: SignedRecord = author.create_record(
        "reference_values", msgspec.structs.replace(body, **changes), START - HOUR
    )
    return record


def appraise(scenario: VoteScenario, *records: SignedRecord) -> tuple[EvidenceResult, str | None]:
    dependency_records = {record.id: scenario.verify_record(record) for record in records}
    result, problem = appraise_evidence(
        scenario.intent, dependency_records, scenario.institute.record_set.epoch, START, Edition.SECOND
    )
    return result, problem.cause.code if problem is not None else None


def test_measurement_gets_tier_1_without_publishers() -> None:
    scenario = VoteScenario()
    evidence = scenario.institute.evidence(scenario.intent.record)
    assert appraise(scenario) == (EvidenceResult(tier=0), None)
    assert appraise(scenario, evidence) == (EvidenceResult(tier=1, executables=NONE), None)
    assert (NONE, AFFIRMING, UNRECOGNIZED) == (0, 2, 33), "the values of AR4SI"
    assert appraise(scenario)[0].executables == 0


@pytest.mark.parametrize("kind", ["tpm2", "snp", "tdx"])
def test_unappraised_evidence_type_does_not_raise_tier(kind: str) -> None:
    scenario = VoteScenario()
    assert appraise(scenario, create_attestation(scenario, type=kind)) == (EvidenceResult(tier=0), None)
    assert appraise(scenario, create_attestation(scenario, type=kind), create_attestation(scenario)) == (
        EvidenceResult(tier=1),
        None,
    )


def test_other_publisher_records_are_not_reference_values() -> None:
    scenario = VoteScenario(coalition=MemoryCoalition(publishers=(NORTH,)))
    others = (
        scenario.memory_coalition[NORTH].certificate,
        scenario.memory_coalition[NORTH].credential("operator/a"),
    )
    result, problem = appraise(scenario, scenario.institute.evidence(scenario.intent.record), *others)
    assert (result.tier, problem) == (0, None)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("changes", "is_recognized"),
    [
        ({}, True),
        ({"not_after": START + 1}, True),
        ({"not_after": START}, False),
        ({"distributions": (sha256(b"older"),)}, False),
        ({"code": ()}, False),
        ({"publisher": SOUTH}, False),
    ],
)
def test_measurement_is_recognized_only_by_matching_reference_values(
    changes: dict[str, Any], *, is_recognized: bool
) -> None:
    scenario = VoteScenario(coalition=MemoryCoalition(publishers=(NORTH,)))
    evidence = scenario.institute.evidence(scenario.intent.record)
    result, problem = appraise(scenario, evidence, publish_reference_values(scenario, **changes))
    assert problem is None
    assert result == (EvidenceResult(1, AFFIRMING) if is_recognized else EvidenceResult(0, UNRECOGNIZED))


def test_uses_attestation_with_highest_tier() -> None:
    """Whichever comes first by its id."""
    scenario = VoteScenario(coalition=MemoryCoalition(publishers=(NORTH,)))
    values = publish_reference_values(scenario)
    known = create_attestation(scenario)
    for files in range(2, 10):
        context = msgspec.structs.replace(CONTEXT, code=sha256(b"%d" % files), code_files=files)
        binding = compute_evidence_binding(
            scenario.intent.id, scenario.institute.node.signer.key_id, b"", context, ()
        )
        other = create_attestation(scenario, context=context, binding=binding)
        assert appraise(scenario, other, values) == (EvidenceResult(0, UNRECOGNIZED), None)
        assert appraise(scenario, other, known, values) == (EvidenceResult(1, AFFIRMING), None)


def test_reference_values_signed_by_former_key_are_ignored() -> None:
    scenario = VoteScenario(coalition=MemoryCoalition(publishers=(NORTH,)))
    records = (scenario.institute.evidence(scenario.intent.record), publish_reference_values(scenario))
    dependency_records = {record.id: scenario.verify_record(record) for record in records}
    dependency_records[records[1].id] = with_header_changes(dependency_records[records[1].id], key=OTHER)
    result, _ = appraise_evidence(
        scenario.intent, dependency_records, scenario.institute.record_set.epoch, START, Edition.SECOND
    )
    assert result.tier == 0


def create_attestation(scenario: VoteScenario, **changes: Any) -> SignedRecord:
    binding = compute_evidence_binding(
        scenario.intent.id, scenario.institute.node.signer.key_id, b"", CONTEXT, ()
    )
    body = Attestation(
        salt=NO_SALT, type="software", intent=scenario.intent.id, context=CONTEXT, binding=binding
    )
    author = changes.pop("author", scenario.institute.node)
    record: SignedRecord = author.create_record(
        "attestation", msgspec.structs.replace(body, **changes), START
    )
    return record


def test_evidence_with_mismatched_binding_is_reported_as_spliced() -> None:
    scenario = VoteScenario()
    certificate = scenario.institute.certify("n2")
    scenario.verify_record(certificate)
    second = scenario.institute.build_node_identity("n2", certificate)
    for spliced_evidence in (
        create_attestation(scenario, intent=OTHER),
        create_attestation(scenario, author=second),
        create_attestation(scenario, binding=OTHER),
        create_attestation(scenario, challenges=(OTHER,)),
        create_attestation(scenario, context_key=b"k"),
        create_attestation(scenario, context=msgspec.structs.replace(CONTEXT, code_files=2)),
    ):
        assert appraise(scenario, spliced_evidence) == (EvidenceResult(tier=0), "evidence_spliced")
        assert appraise(scenario, spliced_evidence, create_attestation(scenario)) == (
            EvidenceResult(tier=0),
            "evidence_spliced",
        )


# Weight


def test_weights_combine_to_expected_values() -> None:
    assert (CONTINUITY_WEIGHT, TIER_WEIGHTS, OBSERVATION_WEIGHT_MAX) == (
        100_000,
        (0, 100_000, 300_000, 500_000),
        250_000,
    )
    assert combine_weights([]) == 0
    assert combine_weights([600_000]) == 600_000
    assert combine_weights([1_000_000, 5]) == 1_000_000
    assert combine_weights([600_000, 100_000]) == combine_weights([100_000, 600_000]) == 640_000
    assert combine_weights([3, 3]) == 6
    assert combine_weights([333_333, 333_333, 333_333]) == 703_704


def test_credential_contributes_its_highest_authority_class_weight() -> None:
    scenario = VoteScenario()
    classes = ("agent", "data-protection-officer", "data-steward")
    record = scenario.institute.credential(
        "automation/x", kind="automation", holder_key="node/n1", classes=classes
    )
    scenario.verify_record(record)
    heavy_scenario = VoteScenario(coalition=scenario.memory_coalition, who="automation/x")
    assert heavy_scenario.evaluate_trace().supports == (
        ("authority_class", "data-protection-officer", 800_000),
    )


@pytest.mark.parametrize(
    ("who", "is_relied_on", "has_continuity"),
    [("automation/x", True, True), ("automation/x", False, False), ("automation/y", True, False)],
)
def test_continuity_weight_requires_earlier_credential_of_same_subject(
    who: str, *, is_relied_on: bool, has_continuity: bool
) -> None:
    coalition = MemoryCoalition()
    institute = coalition[INSTITUTE]
    subject = f"spiffe://{INSTITUTE}/automation/x"
    fields: dict[str, Any] = {"kind": "automation", "holder_key": "node/n1"}
    body = (
        VoteScenario(coalition=coalition).verify_record(institute.credential("automation/x", **fields)).body
    )
    before = msgspec.structs.replace(
        body, salt=NO_SALT, subject=f"spiffe://{INSTITUTE}/{who}", not_after=START - 1
    )
    earlier = institute.owner.create_record("credential", before, START - HOUR, name="earlier")
    institute.credential("automation/x", previous=earlier.id, **fields)
    coalition.distribute_records(earlier, institute.credentials["automation/x"][1])
    scenario = VoteScenario(coalition=coalition, who="automation/x")
    if is_relied_on:
        scenario.relied_records.append(earlier)
    continuity_supports = [
        support for support in scenario.evaluate_trace().supports if support[0] == "continuity"
    ]
    assert continuity_supports == ([("continuity", subject, CONTINUITY_WEIGHT)] if has_continuity else [])


def test_non_credential_predecessor_adds_no_continuity_weight() -> None:
    coalition = MemoryCoalition()
    institute = coalition[INSTITUTE]
    institute.credential(
        "automation/x", kind="automation", holder_key="node/n1", previous=institute.certificate.id
    )
    coalition.distribute_records(institute.credentials["automation/x"][1])
    scenario = VoteScenario(coalition=coalition, who="automation/x")
    scenario.relied_records.append(institute.certificate)
    assert [support[0] for support in scenario.evaluate_trace().supports] == ["authority_class"]


def test_tier_adds_weight_and_contributions_are_sorted() -> None:
    scenario = build_weighted_scenario(1_000)
    scenario.relied_records.append(scenario.institute.evidence(scenario.intent.record))
    for name in (SOUTH, NORTH):
        scenario.relied_records.append(scenario.memory_coalition[name].observe(scenario.intent.id, "passed"))
    trace = scenario.evaluate_trace()
    assert trace.supports == (
        ("authority_class", "data-steward", 600_000),
        ("observation", NORTH, 1_000),
        ("observation", SOUTH, 1_000),
        ("tier", "1", 100_000),
    )
    assert trace.judgement.weight == combine_weights([600_000, 1_000, 1_000, 100_000])
    assert (trace.tier, trace.freshness) == (1, "none")


def build_weighted_scenario(weight: int) -> VoteScenario:
    """An ask under a policy that says what a member's word adds."""
    return VoteScenario(coalition=MemoryCoalition(policy=build_policy_body(observation_weight=weight)))


def list_observation_supports(
    scenario: VoteScenario, *records: SignedRecord, **changes: Any
) -> list[tuple[str, str, int]]:
    scenario.relied_records += records
    return [support for support in scenario.evaluate_trace(**changes).supports if support[0] == "observation"]


@pytest.mark.parametrize("name", FOUR_MEMBERS)
def test_requesters_own_observation_adds_no_weight(name: str) -> None:
    scenario = build_weighted_scenario(9)
    observation = scenario.memory_coalition[name].observe(scenario.intent.id, "passed")
    assert list_observation_supports(scenario, observation) == (
        [] if name == INSTITUTE else [("observation", name, 9)]
    )


def test_only_relevant_observations_add_weight_once_per_member() -> None:
    scenario = build_weighted_scenario(3_000)
    north = scenario.memory_coalition[NORTH]
    south = scenario.memory_coalition[SOUTH]
    ignored_observations = (
        north.observe(OTHER, "passed"),
        north.observe(scenario.intent.id, "observed"),
        north.evidence(scenario.intent.record),
    )
    assert list_observation_supports(scenario, *ignored_observations) == []
    observations = (
        south.observe(scenario.intent.id, "passed", claim="one"),
        south.observe(scenario.intent.id, "passed", claim="two"),
        south.sign_verification(scenario.intent.id),
        north.sign_verification(scenario.intent.id, "row_count"),
    )
    assert list_observation_supports(scenario, *observations) == [
        ("observation", NORTH, 3_000),
        ("observation", SOUTH, 3_000),
    ]


def test_observation_weight_is_set_by_policy_not_observer() -> None:
    for weight, expected in ((0, 0), (7, 7), (OBSERVATION_WEIGHT_MAX + 1, OBSERVATION_WEIGHT_MAX)):
        scenario = build_weighted_scenario(weight)
        observation = scenario.memory_coalition[NORTH].observe(scenario.intent.id, "passed", weight=200_000)
        assert list_observation_supports(scenario, observation) == [("observation", NORTH, expected)]


@pytest.mark.parametrize(
    ("weights", "expected"), [((5, 9), 5), ((9, 5), 5), ((0, 9), 9), ((9, 0), 9), ((0, 0), 0)]
)
def test_lowest_nonzero_observation_weight_among_policies_applies(
    weights: tuple[int, ...], expected: int
) -> None:
    scenario = VoteScenario()
    governance = scenario.build_context().governance
    (bundle,) = governance.policies
    bundles = tuple(
        replace(bundle, policy=msgspec.structs.replace(bundle.policy, observation_weight=weight))
        for weight in weights
    )
    observation = scenario.memory_coalition[NORTH].observe(scenario.intent.id, "passed")
    supports = list_observation_supports(
        scenario, observation, governance=replace(governance, policies=bundles)
    )
    assert supports == [("observation", NORTH, expected)]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("alter", "counts"),
    [
        (lambda r: r, True),
        (lambda r: replace(r, root_key=OTHER), False),
        (lambda r: replace(r, valid_until=START), False),
        (lambda r: replace(r, valid_until=START + 1), True),
        (lambda r: replace(r, valid_from=START + 1), False),
        (lambda r: with_body_changes(r, not_after=START + 1), True),
        (lambda r: with_body_changes(r, not_after=START), False),
    ],
)
def test_observation_counts_only_while_it_and_its_key_are_valid(
    alter: Callable[[VerifiedRecord[Any]], VerifiedRecord[Any]], *, counts: bool
) -> None:
    scenario = VoteScenario()
    record = scenario.verify_record(scenario.memory_coalition[NORTH].observe(scenario.intent.id, "passed"))
    dependency_records = {**scenario.build_context().dependency_records, record.id: alter(record)}
    assert (
        "observation"
        in {support[0] for support in scenario.evaluate_trace(dependency_records=dependency_records).supports}
    ) == counts
