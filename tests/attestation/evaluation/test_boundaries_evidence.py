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


def published(asked: VoteScenario, by: str = NORTH, **changes: Any) -> SignedRecord:
    body = ReferenceValues(
        salt=NO_SALT,
        distributions=(sha256(b"older"), CONTEXT.distributions),
        code=(CONTEXT.code, sha256(b"newer")),
    )
    author = changes.pop("author", asked.world[by].owner)
    record: SignedRecord = author.create_record(
        "reference_values", msgspec.structs.replace(body, **changes), START - HOUR
    )
    return record


def appraised(asked: VoteScenario, *records: SignedRecord) -> tuple[EvidenceResult, str | None]:
    relied = {record.id: asked.verify_record(record) for record in records}
    found, problem = appraise_evidence(
        asked.intent, relied, asked.institute.holdings.epoch, START, Edition.SECOND
    )
    return found, problem.cause.code if problem is not None else None


def test_measurement_gets_tier_1_without_publishers() -> None:
    asked = VoteScenario()
    evidence = asked.institute.evidence(asked.intent.record)
    assert appraised(asked) == (EvidenceResult(tier=0), None)
    assert appraised(asked, evidence) == (EvidenceResult(tier=1, executables=NONE), None)
    assert (NONE, AFFIRMING, UNRECOGNIZED) == (0, 2, 33), "the values of AR4SI"
    assert appraised(asked)[0].executables == 0


@pytest.mark.parametrize("kind", ["tpm2", "snp", "tdx"])
def test_unappraised_evidence_type_does_not_raise_tier(kind: str) -> None:
    asked = VoteScenario()
    assert appraised(asked, attested(asked, type=kind)) == (EvidenceResult(tier=0), None)
    assert appraised(asked, attested(asked, type=kind), attested(asked)) == (EvidenceResult(tier=1), None)


def test_other_publisher_records_are_not_reference_values() -> None:
    asked = VoteScenario(world=MemoryCoalition(publishers=(NORTH,)))
    others = (asked.world[NORTH].certificate, asked.world[NORTH].credential("operator/a"))
    found, problem = appraised(asked, asked.institute.evidence(asked.intent.record), *others)
    assert (found.tier, problem) == (0, None)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("changes", "recognised"),
    [
        ({}, True),
        ({"not_after": START + 1}, True),
        ({"not_after": START}, False),
        ({"distributions": (sha256(b"older"),)}, False),
        ({"code": ()}, False),
        ({"by": SOUTH}, False),
    ],
)
def test_measurement_is_recognized_only_by_matching_reference_values(
    changes: dict[str, Any], *, recognised: bool
) -> None:
    asked = VoteScenario(world=MemoryCoalition(publishers=(NORTH,)))
    evidence = asked.institute.evidence(asked.intent.record)
    found, problem = appraised(asked, evidence, published(asked, **changes))
    assert problem is None
    assert found == (EvidenceResult(1, AFFIRMING) if recognised else EvidenceResult(0, UNRECOGNIZED))


def test_uses_attestation_with_highest_tier() -> None:
    """Whichever comes first by its id."""
    asked = VoteScenario(world=MemoryCoalition(publishers=(NORTH,)))
    values = published(asked)
    known = attested(asked)
    for files in range(2, 10):
        context = msgspec.structs.replace(CONTEXT, code=sha256(b"%d" % files), code_files=files)
        binding = compute_evidence_binding(
            asked.intent.id, asked.institute.node.signer.key_id, b"", context, ()
        )
        other = attested(asked, context=context, binding=binding)
        assert appraised(asked, other, values) == (EvidenceResult(0, UNRECOGNIZED), None)
        assert appraised(asked, other, known, values) == (EvidenceResult(1, AFFIRMING), None)


def test_reference_values_signed_by_former_key_are_ignored() -> None:
    asked = VoteScenario(world=MemoryCoalition(publishers=(NORTH,)))
    records = (asked.institute.evidence(asked.intent.record), published(asked))
    relied = {record.id: asked.verify_record(record) for record in records}
    relied[records[1].id] = with_header_changes(relied[records[1].id], key=OTHER)
    found, _ = appraise_evidence(asked.intent, relied, asked.institute.holdings.epoch, START, Edition.SECOND)
    assert found.tier == 0


def attested(asked: VoteScenario, **changes: Any) -> SignedRecord:
    binding = compute_evidence_binding(asked.intent.id, asked.institute.node.signer.key_id, b"", CONTEXT, ())
    body = Attestation(
        salt=NO_SALT, type="software", intent=asked.intent.id, context=CONTEXT, binding=binding
    )
    author = changes.pop("author", asked.institute.node)
    record: SignedRecord = author.create_record(
        "attestation", msgspec.structs.replace(body, **changes), START
    )
    return record


def test_evidence_with_mismatched_binding_is_reported_as_spliced() -> None:
    asked = VoteScenario()
    certificate = asked.institute.certify("n2")
    asked.verify_record(certificate)
    second = asked.institute.build_node_identity("n2", certificate)
    for spliced in (
        attested(asked, intent=OTHER),
        attested(asked, author=second),
        attested(asked, binding=OTHER),
        attested(asked, challenges=(OTHER,)),
        attested(asked, context_key=b"k"),
        attested(asked, context=msgspec.structs.replace(CONTEXT, code_files=2)),
    ):
        assert appraised(asked, spliced) == (EvidenceResult(tier=0), "evidence_spliced")
        assert appraised(asked, spliced, attested(asked)) == (EvidenceResult(tier=0), "evidence_spliced")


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
    asked = VoteScenario()
    classes = ("agent", "data-protection-officer", "data-steward")
    record = asked.institute.credential("automation/x", kind="automation", held_by="node/n1", classes=classes)
    asked.verify_record(record)
    heavy = VoteScenario(world=asked.world, who="automation/x")
    assert heavy.evaluate_trace().supports == (("authority_class", "data-protection-officer", 800_000),)


@pytest.mark.parametrize(
    ("who", "relied", "continues"),
    [("automation/x", True, True), ("automation/x", False, False), ("automation/y", True, False)],
)
def test_continuity_weight_requires_earlier_credential_of_same_subject(
    who: str, *, relied: bool, continues: bool
) -> None:
    world = MemoryCoalition()
    institute = world[INSTITUTE]
    subject = f"spiffe://{INSTITUTE}/automation/x"
    fields: dict[str, Any] = {"kind": "automation", "held_by": "node/n1"}
    body = VoteScenario(world=world).verify_record(institute.credential("automation/x", **fields)).body
    before = msgspec.structs.replace(
        body, salt=NO_SALT, subject=f"spiffe://{INSTITUTE}/{who}", not_after=START - 1
    )
    earlier = institute.owner.create_record("credential", before, START - HOUR, name="earlier")
    institute.credential("automation/x", previous=earlier.id, **fields)
    world.distribute_records(earlier, institute.credentials["automation/x"][1])
    asked = VoteScenario(world=world, who="automation/x")
    if relied:
        asked.relied.append(earlier)
    named = [support for support in asked.evaluate_trace().supports if support[0] == "continuity"]
    assert named == ([("continuity", subject, CONTINUITY_WEIGHT)] if continues else [])


def test_non_credential_predecessor_adds_no_continuity_weight() -> None:
    world = MemoryCoalition()
    institute = world[INSTITUTE]
    institute.credential(
        "automation/x", kind="automation", held_by="node/n1", previous=institute.certificate.id
    )
    world.distribute_records(institute.credentials["automation/x"][1])
    asked = VoteScenario(world=world, who="automation/x")
    asked.relied.append(institute.certificate)
    assert [support[0] for support in asked.evaluate_trace().supports] == ["authority_class"]


def test_tier_adds_weight_and_contributions_are_sorted() -> None:
    asked = weighing(1_000)
    asked.relied.append(asked.institute.evidence(asked.intent.record))
    for name in (SOUTH, NORTH):
        asked.relied.append(asked.world[name].observe(asked.intent.id, "passed"))
    working = asked.evaluate_trace()
    assert working.supports == (
        ("authority_class", "data-steward", 600_000),
        ("observation", NORTH, 1_000),
        ("observation", SOUTH, 1_000),
        ("tier", "1", 100_000),
    )
    assert working.judgement.weight == combine_weights([600_000, 1_000, 1_000, 100_000])
    assert (working.tier, working.freshness) == (1, "none")


def weighing(word: int) -> VoteScenario:
    """An ask under a policy that says what a member's word adds."""
    return VoteScenario(world=MemoryCoalition(policy=build_policy_body(observation_weight=word)))


def observed(asked: VoteScenario, *records: SignedRecord, **changes: Any) -> list[tuple[str, str, int]]:
    asked.relied += records
    return [support for support in asked.evaluate_trace(**changes).supports if support[0] == "observation"]


@pytest.mark.parametrize("name", FOUR_MEMBERS)
def test_requesters_own_observation_adds_no_weight(name: str) -> None:
    asked = weighing(9)
    said = asked.world[name].observe(asked.intent.id, "passed")
    assert observed(asked, said) == ([] if name == INSTITUTE else [("observation", name, 9)])


def test_only_relevant_observations_add_weight_once_per_member() -> None:
    asked = weighing(3_000)
    north = asked.world[NORTH]
    south = asked.world[SOUTH]
    nothing = (
        north.observe(OTHER, "passed"),
        north.observe(asked.intent.id, "observed"),
        north.evidence(asked.intent.record),
    )
    assert observed(asked, *nothing) == []
    said = (
        south.observe(asked.intent.id, "passed", claim="one"),
        south.observe(asked.intent.id, "passed", claim="two"),
        south.sign_verification(asked.intent.id),
        north.sign_verification(asked.intent.id, "row_count"),
    )
    assert observed(asked, *said) == [("observation", NORTH, 3_000), ("observation", SOUTH, 3_000)]


def test_observation_weight_is_set_by_policy_not_observer() -> None:
    for word, wanted in ((0, 0), (7, 7), (OBSERVATION_WEIGHT_MAX + 1, OBSERVATION_WEIGHT_MAX)):
        asked = weighing(word)
        said = asked.world[NORTH].observe(asked.intent.id, "passed", weight=200_000)
        assert observed(asked, said) == [("observation", NORTH, wanted)]


@pytest.mark.parametrize(
    ("words", "wanted"), [((5, 9), 5), ((9, 5), 5), ((0, 9), 9), ((9, 0), 9), ((0, 0), 0)]
)
def test_lowest_nonzero_observation_weight_among_policies_applies(
    words: tuple[int, ...], wanted: int
) -> None:
    asked = VoteScenario()
    governance = asked.build_context().governance
    (bundle,) = governance.policies
    bundles = tuple(
        replace(bundle, policy=msgspec.structs.replace(bundle.policy, observation_weight=word))
        for word in words
    )
    said = asked.world[NORTH].observe(asked.intent.id, "passed")
    found = observed(asked, said, governance=replace(governance, policies=bundles))
    assert found == [("observation", NORTH, wanted)]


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
    asked = VoteScenario()
    record = asked.verify_record(asked.world[NORTH].observe(asked.intent.id, "passed"))
    relied = {**asked.build_context().dependency_records, record.id: alter(record)}
    assert (
        "observation" in {support[0] for support in asked.evaluate_trace(dependency_records=relied).supports}
    ) == counts
