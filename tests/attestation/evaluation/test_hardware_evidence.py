"""Tests the checks for tiers 2 and 3 and for evidence freshness that depend on a coalition's records."""

from __future__ import annotations

import hashlib
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
import pytest

import synthetic_evidence
from attestation_builders import (
    CONTEXT_KEY,
    build_attestation,
    build_signed_content_fields,
    make_tpm_quoter,
    sign_challenges,
    sign_reference_values,
)
from comity.attestation.authority.authoring import NO_SALT
from comity.attestation.evaluation.evaluation_context import AssumedNeeds
from comity.attestation.evaluation.evidence import EvidenceResult, appraise_evidence
from comity.attestation.evaluation.unblocking_needs import explain_deferral
from comity.attestation.policy.lint import lint_rules
from comity.attestation.state_machines.requester import (
    EVIDENCE_WAIT_S,
    EvidenceArrived,
    IntentFiled,
    SendVoteRequest,
    TimePassed,
    UpdatesArrived,
)
from comity.protocol.bodies.execution import Content
from comity.protocol.bodies.governance import Endorsement
from comity.protocol.decision_inputs.editions import Edition
from comity.protocol.serialization.body_decoding import decode_body
from comity.protocol.serialization.envelope import SignedRecord
from comity.protocol.serialization.identifiers import sha256
from fake_tpm import FakeTpm
from lineage_scenarios import copy_execution_records
from memory_coalition import (
    BOARD,
    CONTEXT,
    INSTITUTE,
    NORTH,
    RULES,
    SOUTH,
    START,
    MemoryCoalition,
    build_policy_body,
    derive_test_key,
)
from vote_scenario import VoteScenario

DEMANDING = """
@id("hardware") @mode("defer") @reason("tier_low") @needs("tier(at_least=2)")
forbid(principal, action == Action::"materialize", resource is Asset)
when { resource.name like "*/plain/hard" } unless { context.tier >= 2 };

@id("fresh") @mode("defer") @reason("evidence_old") @needs("fresh")
forbid(principal, action == Action::"materialize", resource is Asset)
when { resource.name like "*/plain/fresh" } unless { context.fresh };
"""
IMAGE = sha256(b"image")
WITH_IMAGE = msgspec.structs.replace(CONTEXT, image=IMAGE)
CONTENT = Content(digest=sha256(b"rows"), size=4, media_type="text/csv")
TWO_MEMBERS = (NORTH, SOUTH)


def build_quoter(kind: str, **deviations: Any) -> Any:
    return partial(getattr(synthetic_evidence, f"build_{kind}_evidence"), t=START, **deviations)


def build_coalition(
    members: Any = (BOARD, INSTITUTE, NORTH, SOUTH), edition: Edition = Edition.THIRD
) -> MemoryCoalition:
    coalition = MemoryCoalition(
        members, build_policy_body(RULES + DEMANDING), publishers=members[:1], edition=edition
    )
    coalition.distribute_records(sign_reference_values(coalition[members[0]]))
    return coalition


def appraise(
    quote: Any,
    challenges: Any = (),
    *,
    scenario: VoteScenario | None = None,
    machines: Any = None,
    by: str = BOARD,
    **options: Any,
) -> EvidenceResult:
    """The appraisal with reference values for the software and the machine. `machines` changes the latter."""
    scenario = scenario or VoteScenario(coalition=build_coalition())
    coalition = scenario.memory_coalition
    record_set = scenario.institute.record_set
    evidence = build_attestation(scenario.institute, scenario.intent.id, quote, challenges, **options)
    values = [sign_reference_values(coalition[record_set.epoch.body.publishers[0]])]
    values += [sign_reference_values(coalition[by], **evidence.machines | (machines or {}))] if quote else []
    return appraise_records(scenario, *evidence.list_records(), *values, edition=record_set.edition)


def get_deciding_check(result: EvidenceResult) -> tuple[int, str]:
    line = min(result.lines, key=lambda line: line.tier)
    assert line.tier == result.tier
    assert bool(result.context_key) == (result.tier > 1)
    return result.tier, line.check if result.tier < 3 else ""


@pytest.mark.mostly_slow(14)
@pytest.mark.parametrize(
    ("quote", "machines", "expected"),
    [
        (build_quoter("snp"), {}, (3, "")),
        (build_quoter("tdx"), {}, (3, "")),
        (build_quoter("nitro"), {}, (3, "")),
        (build_quoter("snp"), {"firmware": ("milan:4.0.24.219",)}, (3, "")),
        (build_quoter("snp"), {"firmware": ("milan:3.0.25.1", "genoa:0.0.0.0")}, (2, "firmware")),
        (build_quoter("snp"), {"firmware": ("milan:4.0.24",)}, (2, "firmware")),
        (build_quoter("snp"), {"firmware": ("genoa:0.0.0.0",)}, (2, "firmware")),
        (build_quoter("tdx", status="OutOfDate"), {}, (2, "firmware")),
        (build_quoter("snp"), {"platforms": (sha256(b"another"),)}, (1, "platform")),
        (build_quoter("snp"), {"roots": ()}, (0, "chain")),
        (build_quoter("snp"), {"type": "tdx"}, (0, "chain")),
        (build_quoter("snp"), {"not_after": START}, (0, "chain")),
        (build_quoter("snp", debug=True), {}, (0, "debug")),
        (
            lambda _: synthetic_evidence.build_nitro_evidence(sha256(b"prepared ahead"), START),
            {},
            (0, "nonce"),
        ),
    ],
)
def test_tier_is_lowest_result_of_all_checks(quote: Any, machines: Any, expected: Any) -> None:
    assert get_deciding_check(appraise(quote, machines=machines)) == expected


def test_vote_request_includes_older_endorsements_that_evidence_needs() -> None:
    coalition = build_coalition()
    intent = coalition[INSTITUTE].intent("plain/a")
    evidence = build_attestation(coalition[INSTITUTE], intent.id, build_quoter("snp"))
    fleet = (
        synthetic_evidence.build_snp_evidence(b"", START, machine=str(number)).quoted.certificates[0]
        for number in range(16)
    )
    later = [
        coalition[BOARD].owner.create_record(
            "endorsement", Endorsement(NO_SALT, "snp", "", certificate, 0, START + 60), START - 1
        )
        for certificate in fleet
    ]
    coalition.distribute_records(
        *evidence.endorsements, *later, sign_reference_values(coalition[BOARD], **evidence.machines)
    )
    assert coalition.decide(intent, (evidence.attestation,)).permit.body.claims[0].state.tier == 3


def test_hardware_tier_also_requires_known_code_context_key_and_publisher() -> None:
    other = msgspec.structs.replace(CONTEXT, distributions=sha256(b"one more package"))
    assert get_deciding_check(appraise(build_quoter("nitro"), context=other)) == (0, "code")
    assert get_deciding_check(appraise(build_quoter("nitro"), context_key=b"")) == (1, "context_key")
    assert get_deciding_check(appraise(build_quoter("nitro"), context_key=b"\1" + bytes(31))) == (
        1,
        "context_key",
    )
    assert get_deciding_check(appraise(build_quoter("nitro"), by=NORTH)) == (0, "chain"), "it is no publisher"
    assert (
        appraise(
            build_quoter("nitro"), scenario=VoteScenario(coalition=build_coalition(edition=Edition.SECOND))
        ).tier
        == 0
    )


def test_malformed_evidence_gets_tier_0() -> None:
    scenario = VoteScenario(coalition=build_coalition())
    body = scenario.verify_record(
        build_attestation(scenario.institute, scenario.intent.id, build_quoter("nitro")).attestation
    ).body
    for blob in (b"", body.blob[:-1], body.blob + b"\0"):
        record = scenario.institute.node.create_record(
            "attestation", msgspec.structs.replace(body, blob=blob), START
        )
        epoch = scenario.institute.record_set.epoch
        result, _ = appraise_evidence(
            scenario.intent, {record.id: scenario.verify_record(record)}, epoch, START, Edition.THIRD
        )
        assert get_deciding_check(result) == (0, "form")


@pytest.mark.slow
def test_tpm_must_unwrap_challenges_from_more_members_than_may_be_faulty() -> None:
    tpm = FakeTpm()
    other = FakeTpm("other")

    def appraise_enrollment(
        challengers: Any, opened: Any, target_tpm: FakeTpm = tpm, at: int = START, **more: Any
    ) -> Any:
        scenario = VoteScenario(coalition=build_coalition())
        challenges = sign_challenges(scenario.memory_coalition, challengers, at, target_tpm)
        return get_deciding_check(
            appraise(make_tpm_quoter(tpm, opened), challenges, scenario=scenario, **more)
        )

    assert (
        appraise_enrollment(TWO_MEMBERS, TWO_MEMBERS)
        == appraise_enrollment(TWO_MEMBERS, TWO_MEMBERS, at=START - 3_600)
        == (2, "maker")
    )
    assert (
        appraise_enrollment(TWO_MEMBERS, (NORTH,))
        == appraise_enrollment(TWO_MEMBERS, TWO_MEMBERS, other)
        == (1, "enrolment")
    )
    assert appraise_enrollment((NORTH, INSTITUTE), (NORTH, INSTITUTE)) == (1, "enrolment"), (
        "the own word does not count"
    )
    assert appraise_enrollment(
        TWO_MEMBERS, TWO_MEMBERS, machines={"firmware": (f"tpm-IFX:{tpm.firmware + 1}",)}
    ) == (1, "firmware")
    assert appraise_enrollment(TWO_MEMBERS, TWO_MEMBERS, machines={"roots": ()}) == (1, "maker")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("members", "age", "expected"),
    [
        (TWO_MEMBERS, 0, "fresh"),
        (TWO_MEMBERS, 60, "fresh"),
        (TWO_MEMBERS, -5, "fresh"),
        (TWO_MEMBERS, 61, "stale"),
        (TWO_MEMBERS, -6, "stale"),
        ((NORTH,), 0, "stale"),
        ((NORTH, INSTITUTE), 0, "stale"),
        ((), 0, "none"),
    ],
)
def test_freshness_requires_recent_challenges_from_two_of_four_members(
    members: Any, age: int, expected: str
) -> None:
    scenario = VoteScenario("plain/fresh", coalition=build_coalition())
    challenges = sign_challenges(scenario.memory_coalition, members, START - age)
    assert appraise(None, challenges, scenario=scenario).freshness == expected
    scenario.relied_records += build_attestation(
        scenario.institute, scenario.intent.id, None, challenges
    ).list_records()
    assert scenario.evaluate_cause_codes() == (set() if expected == "fresh" else {"evidence_old"})


def test_challenges_count_once_per_member_and_only_when_bound_to_evidence() -> None:
    scenario = VoteScenario("plain/fresh", coalition=build_coalition())
    duplicate_challenges = [
        *sign_challenges(scenario.memory_coalition, (NORTH,)),
        *sign_challenges(scenario.memory_coalition, (NORTH,), START - 1),
    ]
    assert appraise(None, duplicate_challenges, scenario=scenario).freshness == "stale"
    scenario.relied_records += [
        scenario.institute.evidence(scenario.intent.record),
        *sign_challenges(scenario.memory_coalition, TWO_MEMBERS),
    ]
    assert scenario.evaluate_cause_codes() == {"evidence_old"}
    assert [
        [need.code for need in unblocking_set]
        for unblocking_set in explain_deferral(scenario.build_context()).unblocking_sets
    ] == [["fresh"]]
    assert scenario.evaluate_cause_codes(assumed_needs=AssumedNeeds(tier=3)) == {"evidence_old"}


def test_evidence_is_never_fresh_in_single_member_coalition() -> None:
    scenario = VoteScenario(coalition=build_coalition((INSTITUTE,)))
    result = appraise(
        build_quoter("nitro"),
        sign_challenges(scenario.memory_coalition, (INSTITUTE,)),
        scenario=scenario,
        by=INSTITUTE,
    )
    assert (result.tier, result.freshness) == (3, "stale")
    assert "A single-member coalition" in result.lines[-1].text


def test_image_counts_only_when_measured_into_register() -> None:
    image_digest = hashlib.sha384(IMAGE).digest()
    machine_values = {"images": (IMAGE,)}
    tdx_quoter = build_quoter("tdx", events=(*synthetic_evidence.BOOT_EVENTS, (3, image_digest)))
    nitro_quoter = build_quoter("nitro", pcrs={8: hashlib.sha384(bytes(48) + image_digest).digest()})
    for quote, register in ((tdx_quoter, "rtmr3"), (nitro_quoter, "pcr8")):
        result = appraise(quote, context=WITH_IMAGE, machines=machine_values)
        assert result.tier == 3
        assert f"was measured into {register}." in " ".join(line.text for line in result.lines)
        assert get_deciding_check(
            appraise(quote, context=WITH_IMAGE, machines={"images": (sha256(b""),)})
        ) == (
            1,
            "image",
        )
        assert get_deciding_check(appraise(quote, machines=machine_values)) == (1, "image")
    assert get_deciding_check(appraise(build_quoter("tdx"), context=WITH_IMAGE, machines=machine_values)) == (
        1,
        "image",
    )
    for quote, tier in ((build_quoter("tdx"), 3), (None, 1)):
        result = appraise(quote, context=WITH_IMAGE)
        assert result.tier == tier
        assert any("only the operator's claim" in line.text for line in result.lines)


@pytest.mark.parametrize(("lock", "tier"), [(sha256(b"lock"), 1), (sha256(b"another"), 0), (None, 0)])
def test_reference_values_can_require_lock_file(lock: bytes | None, tier: int) -> None:
    scenario = VoteScenario(coalition=build_coalition())
    evidence = scenario.institute.evidence(
        scenario.intent.record, msgspec.structs.replace(CONTEXT, lock=lock)
    )
    scenario.relied_records += [
        evidence,
        sign_reference_values(scenario.memory_coalition[BOARD], locks=(sha256(b"lock"),)),
    ]
    assert scenario.evaluate_trace().tier == tier


def decide_with_evidence(
    coalition: MemoryCoalition, asset: str = "plain/hard", quote: Any = None, **intent: Any
) -> Any:
    institute = coalition[INSTITUTE]
    intent_record = institute.intent(asset, **intent)
    evidence = build_attestation(institute, intent_record.id, quote or build_quoter("snp"))
    coalition.distribute_records(
        *evidence.endorsements, sign_reference_values(coalition[BOARD], **evidence.machines)
    )
    return coalition.decide(intent_record, (evidence.attestation,))


@pytest.mark.slow
def test_hardware_tier_version_must_be_signed_by_context_key_to_be_input() -> None:
    other = msgspec.structs.replace(CONTENT, digest=sha256(b"made elsewhere"))
    asset = f"{INSTITUTE}/plain/hard"
    for fields, counts in (
        (build_signed_content_fields(asset, CONTENT), True),
        ({"content": CONTENT}, False),
        (build_signed_content_fields(asset, CONTENT, derive_test_key("the operator")), False),
        (build_signed_content_fields(asset, CONTENT) | {"content": other}, False),
        (build_signed_content_fields(f"{INSTITUTE}/plain/other", CONTENT), False),
    ):
        coalition = build_coalition()
        permit = decide_with_evidence(coalition).permit
        assert permit.body.claims[0].state.context_key == CONTEXT_KEY.public_key.value
        materialization = coalition[INSTITUTE].record_materialization(permit.record, **fields)
        assert (materialization.header.governance.tier, materialization.header.governance.context_key) == (
            3,
            b"",
        )
        causes = decide_with_evidence(coalition, "plain/next", inputs=(materialization.id,)).causes
        assert {cause.code for cause in causes} == (set() if counts else {"output_unsigned"})


def test_downgrade_from_tier_3_is_deferred_until_owner_allows_it() -> None:
    coalition = build_coalition()
    institute = coalition[INSTITUTE]
    materialization = institute.record_materialization(
        decide_with_evidence(coalition).permit.record,
        **build_signed_content_fields(f"{INSTITUTE}/plain/hard", CONTENT),
    )
    copy_execution_records(coalition, INSTITUTE, NORTH)
    outdated = build_quoter("tdx", status="OutOfDate")
    waiting = decide_with_evidence(coalition, "plain/lower", outdated, inputs=(materialization.id,))
    assert [(cause.code, cause.parameters["tier_to"]) for cause in waiting.causes] == [("trust_slope", 2)]
    coalition.distribute_records(institute.transition(f"{INSTITUTE}/plain/*", "trust", tier_to=2))
    assert (
        decide_with_evidence(
            coalition, "plain/lower", outdated, inputs=(materialization.id,), run="again"
        ).status
        == "permitted"
    )
    software_intent = institute.intent("plain/lowest", inputs=(materialization.id,))
    assert coalition.decide(software_intent, (institute.evidence(software_intent),)).status == "deferred"


def test_revoked_reference_values_grant_no_tier() -> None:
    scenario = VoteScenario(coalition=build_coalition())
    board = scenario.memory_coalition[BOARD]
    evidence = build_attestation(scenario.institute, scenario.intent.id, build_quoter("nitro"))
    machines = sign_reference_values(board, **evidence.machines)
    scenario.relied_records += [*evidence.list_records(), sign_reference_values(board), machines]
    assert (scenario.evaluate_trace().tier, scenario.evaluate_cause_codes()) == (3, set())
    assert scenario.evaluate_cause_codes([board.revoke(machines.id)]) == {"evidence_struck"}
    scenario.memory_coalition.distribute_records(machines, board.revoke(machines.id))
    honest_decision = scenario.memory_coalition.decide(scenario.intent.record, (evidence.attestation,))
    assert honest_decision.permit.body.claims[0].state.tier == 0


def test_first_vote_request_waits_for_hardware_evidence_until_timeout() -> None:
    coalition = build_coalition()
    institute = coalition[INSTITUTE]
    for run, evidence_arrives in (("attests", True), ("dies", False)):
        intent = institute.intent("plain/a", run=run)
        evidence = build_attestation(institute, intent.id, build_quoter("nitro"))
        coalition.distribute_records(sign_reference_values(coalition[BOARD], **evidence.machines))
        filing_effects = institute.requester.handle(
            START, IntentFiled(intent, (institute.evidence(intent),), expects_evidence=True)
        )
        update_effects = institute.requester.handle(START + 2, UpdatesArrived((NORTH,)))
        assert not any(isinstance(effect, SendVoteRequest) for effect in (*filing_effects, *update_effects))
        event = (
            EvidenceArrived(intent.id, evidence.attestation, force_request=False)
            if evidence_arrives
            else TimePassed()
        )
        now = START + (3 if evidence_arrives else EVIDENCE_WAIT_S)
        coalition.dispatch_effects(
            institute.requester, institute.requester.handle(now, event), now, frozenset()
        )
        assert institute.requester.get_tracked_intent(intent.id).permit.body.claims[0].state.tier == (
            3 if evidence_arrives else 1
        )


def test_documented_rules_require_tier_3_and_fresh_evidence() -> None:
    page = (Path(__file__).parents[3] / "docs" / "node-reference.md").read_text()
    page = page.partition("### Require a minimum tier\n")[2]
    rules = page.partition("```cedar\n")[2].partition("```")[0].replace('"health"', '"plain"')
    assert lint_rules(RULES + rules) == lint_rules(RULES)
    scenario = VoteScenario(
        coalition=MemoryCoalition(
            policy=build_policy_body(RULES + rules), publishers=(BOARD,), edition=Edition.THIRD
        )
    )
    assert scenario.evaluate_cause_codes() == {"tier_low", "evidence_old"}
    evidence = build_attestation(
        scenario.institute,
        scenario.intent.id,
        build_quoter("tdx"),
        sign_challenges(scenario.memory_coalition, TWO_MEMBERS),
    )
    board = scenario.memory_coalition[BOARD]
    scenario.relied_records += [
        *evidence.list_records(),
        sign_reference_values(board),
        sign_reference_values(board, **evidence.machines),
    ]
    assert scenario.evaluate_cause_codes() == set()


def test_expired_reference_values_do_not_displace_current_ones() -> None:
    coalition = build_coalition()
    old = (
        sign_reference_values(coalition[BOARD], type="snp", roots=(sha256(b"%d" % n),), not_after=START)
        for n in range(600)
    )
    coalition.distribute_records(*old)
    assert decide_with_evidence(coalition).status == "permitted"
    assert len(decide_with_evidence(coalition, run="again").ask.body.relied) < 10


def appraise_records(
    scenario: VoteScenario, *records: Any, edition: Edition = Edition.THIRD
) -> EvidenceResult:
    """The appraisal of signed or verified records."""
    verified_records = [
        scenario.verify_record(record) if isinstance(record, SignedRecord) else record for record in records
    ]
    epoch = scenario.institute.record_set.epoch
    result, problem = appraise_evidence(
        scenario.intent, {record.id: record for record in verified_records}, epoch, START, edition
    )
    assert problem is None
    return result


def test_challenge_must_be_signed_by_valid_member_key() -> None:
    scenario = VoteScenario(coalition=build_coalition())
    first, second = map(
        scenario.verify_record, challenges := sign_challenges(scenario.memory_coalition, TWO_MEMBERS)
    )
    evidence = build_attestation(scenario.institute, scenario.intent.id, None, challenges).attestation
    assert appraise_records(scenario, evidence, first, second).freshness == "fresh"
    for changed in (replace(second, root_key=sha256(b"a former key")), replace(second, valid_until=START)):
        assert appraise_records(scenario, evidence, first, changed).freshness == "stale"


@pytest.mark.slow
@pytest.mark.parametrize("changes", [{"not_after": START}, {"not_before": START + 1}, {"type": "tdx"}])
def test_endorsement_applies_only_to_its_period_and_evidence_type(changes: Any) -> None:
    scenario = VoteScenario(coalition=build_coalition())
    board = scenario.memory_coalition[BOARD]
    evidence = build_attestation(scenario.institute, scenario.intent.id, build_quoter("snp"))
    others = (
        evidence.attestation,
        sign_reference_values(board),
        sign_reference_values(board, **evidence.machines),
    )
    bodies = (
        msgspec.structs.replace(decode_body(endorsement), **changes) for endorsement in evidence.endorsements
    )
    assert appraise_records(scenario, *others, *evidence.endorsements).tier == 3
    assert (
        appraise_records(
            scenario, *others, *(board.owner.create_record("endorsement", b, START) for b in bodies)
        ).tier
        == 0
    )


@pytest.mark.slow
def test_only_one_device_is_appraised_and_fresh_attestation_wins_tie() -> None:
    scenario = VoteScenario(coalition=build_coalition())
    board = scenario.memory_coalition[BOARD]
    institute = scenario.institute
    intent = scenario.intent.id
    challenges = sign_challenges(scenario.memory_coalition, TWO_MEMBERS)
    debug_evidence = build_attestation(institute, intent, build_quoter("nitro", debug=True))
    seen = set()
    for number in range(8):
        context = msgspec.structs.replace(CONTEXT, code_files=number)
        valid_evidence = build_attestation(institute, intent, build_quoter("nitro"), context=context)
        values = (sign_reference_values(board), sign_reference_values(board, **valid_evidence.machines))
        seen.add(is_first := valid_evidence.attestation.id < debug_evidence.attestation.id)
        assert (
            appraise_records(scenario, valid_evidence.attestation, debug_evidence.attestation, *values).tier
            == 3 * is_first
        )
        fresh_evidence = build_attestation(institute, intent, None, challenges, context)
        assert (
            appraise_records(
                scenario, institute.evidence(scenario.intent.record), *fresh_evidence.list_records()
            ).freshness
            == "fresh"
        )
    assert seen == {True, False}


def test_earlier_edition_omits_lock_file_from_measurement_binding() -> None:
    scenario = VoteScenario()
    body = decode_body(scenario.institute.evidence(scenario.intent.record))
    locked_body = msgspec.structs.replace(
        body, context=msgspec.structs.replace(CONTEXT, lock=sha256(b"lock"))
    )
    assert (
        appraise_records(
            scenario,
            scenario.institute.node.create_record("attestation", locked_body, START),
            edition=Edition.SECOND,
        ).tier
        == 1
    )


@pytest.mark.slow
def test_another_member_cannot_displace_requesters_endorsements() -> None:
    coalition = build_coalition()
    filler_endorsements = (
        Endorsement(NO_SALT, "snp", "", b"%d" % n, START - 1, START + 600) for n in range(20)
    )
    coalition.distribute_records(
        *(
            coalition[NORTH].owner.create_record("endorsement", endorsement, START)
            for endorsement in filler_endorsements
        )
    )
    assert decide_with_evidence(coalition).status == "permitted"
