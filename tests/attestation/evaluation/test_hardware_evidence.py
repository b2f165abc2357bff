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
TWO = (NORTH, SOUTH)


def device(kind: str, **deviations: Any) -> Any:
    return partial(getattr(synthetic_evidence, kind), t=START, **deviations)


def world_of(
    members: Any = (BOARD, INSTITUTE, NORTH, SOUTH), edition: Edition = Edition.THIRD
) -> MemoryCoalition:
    world = MemoryCoalition(
        members, build_policy_body(RULES + DEMANDING), publishers=members[:1], edition=edition
    )
    world.distribute_records(sign_reference_values(world[members[0]]))
    return world


def appraised(
    quote: Any,
    answered: Any = (),
    *,
    asked: VoteScenario | None = None,
    machines: Any = None,
    by: str = BOARD,
    **given: Any,
) -> EvidenceResult:
    """The appraisal with reference values for the software and the machine. `machines` changes the latter."""
    asked = asked or VoteScenario(world=world_of())
    world = asked.world
    holdings = asked.institute.holdings
    evidence = build_attestation(asked.institute, asked.intent.id, quote, answered, **given)
    values = [sign_reference_values(world[holdings.epoch.body.publishers[0]])]
    values += [sign_reference_values(world[by], **evidence.machines | (machines or {}))] if quote else []
    return result_of(asked, *evidence.list_records(), *values, edition=holdings.edition)


def decided_by(result: EvidenceResult) -> tuple[int, str]:
    line = min(result.lines, key=lambda line: line.tier)
    assert line.tier == result.tier
    assert bool(result.context_key) == (result.tier > 1)
    return result.tier, line.check if result.tier < 3 else ""


@pytest.mark.mostly_slow(14)
@pytest.mark.parametrize(
    ("quote", "machines", "wanted"),
    [
        (device("snp"), {}, (3, "")),
        (device("tdx"), {}, (3, "")),
        (device("nitro"), {}, (3, "")),
        (device("snp"), {"firmware": ("milan:4.0.24.219",)}, (3, "")),
        (device("snp"), {"firmware": ("milan:3.0.25.1", "genoa:0.0.0.0")}, (2, "firmware")),
        (device("snp"), {"firmware": ("milan:4.0.24",)}, (2, "firmware")),
        (device("snp"), {"firmware": ("genoa:0.0.0.0",)}, (2, "firmware")),
        (device("tdx", status="OutOfDate"), {}, (2, "firmware")),
        (device("snp"), {"platforms": (sha256(b"another"),)}, (1, "platform")),
        (device("snp"), {"roots": ()}, (0, "chain")),
        (device("snp"), {"type": "tdx"}, (0, "chain")),
        (device("snp"), {"not_after": START}, (0, "chain")),
        (device("snp", debug=True), {}, (0, "debug")),
        (lambda _: synthetic_evidence.nitro(sha256(b"prepared ahead"), START), {}, (0, "nonce")),
    ],
)
def test_tier_is_lowest_result_of_all_checks(quote: Any, machines: Any, wanted: Any) -> None:
    assert decided_by(appraised(quote, machines=machines)) == wanted


def test_vote_request_includes_older_endorsements_that_evidence_needs() -> None:
    world = world_of()
    intent = world[INSTITUTE].intent("plain/a")
    evidence = build_attestation(world[INSTITUTE], intent.id, device("snp"))
    fleet = (
        synthetic_evidence.snp(b"", START, machine=str(number)).quoted.certificates[0] for number in range(16)
    )
    later = [
        world[BOARD].owner.create_record(
            "endorsement", Endorsement(NO_SALT, "snp", "", each, 0, START + 60), START - 1
        )
        for each in fleet
    ]
    world.distribute_records(
        *evidence.endorsements, *later, sign_reference_values(world[BOARD], **evidence.machines)
    )
    assert world.decide(intent, (evidence.attestation,)).permit.body.claims[0].state.tier == 3


def test_hardware_tier_also_requires_known_code_context_key_and_publisher() -> None:
    other = msgspec.structs.replace(CONTEXT, distributions=sha256(b"one more package"))
    assert decided_by(appraised(device("nitro"), context=other)) == (0, "code")
    assert decided_by(appraised(device("nitro"), context_key=b"")) == (1, "context_key")
    assert decided_by(appraised(device("nitro"), context_key=b"\1" + bytes(31))) == (1, "context_key")
    assert decided_by(appraised(device("nitro"), by=NORTH)) == (0, "chain"), "it is no publisher"
    assert appraised(device("nitro"), asked=VoteScenario(world=world_of(edition=Edition.SECOND))).tier == 0


def test_malformed_evidence_gets_tier_0() -> None:
    asked = VoteScenario(world=world_of())
    body = asked.verify_record(
        build_attestation(asked.institute, asked.intent.id, device("nitro")).attestation
    ).body
    for blob in (b"", body.blob[:-1], body.blob + b"\0"):
        record = asked.institute.node.create_record(
            "attestation", msgspec.structs.replace(body, blob=blob), START
        )
        epoch = asked.institute.holdings.epoch
        found, _ = appraise_evidence(
            asked.intent, {record.id: asked.verify_record(record)}, epoch, START, Edition.THIRD
        )
        assert decided_by(found) == (0, "form")


@pytest.mark.slow
def test_tpm_must_unwrap_challenges_from_more_members_than_may_be_faulty() -> None:
    tpm = FakeTpm()
    other = FakeTpm("other")

    def enrolled(given: Any, opened: Any, given_to: FakeTpm = tpm, at: int = START, **more: Any) -> Any:
        asked = VoteScenario(world=world_of())
        answered = sign_challenges(asked.world, given, at, given_to)
        return decided_by(appraised(make_tpm_quoter(tpm, opened), answered, asked=asked, **more))

    assert enrolled(TWO, TWO) == enrolled(TWO, TWO, at=START - 3_600) == (2, "maker")
    assert enrolled(TWO, (NORTH,)) == enrolled(TWO, TWO, other) == (1, "enrolment")
    assert enrolled((NORTH, INSTITUTE), (NORTH, INSTITUTE)) == (1, "enrolment"), "the own word does not count"
    assert enrolled(TWO, TWO, machines={"firmware": (f"tpm-IFX:{tpm.firmware + 1}",)}) == (1, "firmware")
    assert enrolled(TWO, TWO, machines={"roots": ()}) == (1, "maker")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("members", "age", "wanted"),
    [
        (TWO, 0, "fresh"),
        (TWO, 60, "fresh"),
        (TWO, -5, "fresh"),
        (TWO, 61, "stale"),
        (TWO, -6, "stale"),
        ((NORTH,), 0, "stale"),
        ((NORTH, INSTITUTE), 0, "stale"),
        ((), 0, "none"),
    ],
)
def test_freshness_requires_recent_challenges_from_two_of_four_members(
    members: Any, age: int, wanted: str
) -> None:
    asked = VoteScenario("plain/fresh", world=world_of())
    answered = sign_challenges(asked.world, members, START - age)
    assert appraised(None, answered, asked=asked).freshness == wanted
    asked.relied += build_attestation(asked.institute, asked.intent.id, None, answered).list_records()
    assert asked.evaluate_cause_codes() == (set() if wanted == "fresh" else {"evidence_old"})


def test_challenges_count_once_per_member_and_only_when_bound_to_evidence() -> None:
    asked = VoteScenario("plain/fresh", world=world_of())
    twice = [*sign_challenges(asked.world, (NORTH,)), *sign_challenges(asked.world, (NORTH,), START - 1)]
    assert appraised(None, twice, asked=asked).freshness == "stale"
    asked.relied += [asked.institute.evidence(asked.intent.record), *sign_challenges(asked.world, TWO)]
    assert asked.evaluate_cause_codes() == {"evidence_old"}
    assert [
        [need.code for need in lift] for lift in explain_deferral(asked.build_context()).unblocking_sets
    ] == [["fresh"]]
    assert asked.evaluate_cause_codes(assumed_needs=AssumedNeeds(tier=3)) == {"evidence_old"}


def test_evidence_is_never_fresh_in_single_member_coalition() -> None:
    asked = VoteScenario(world=world_of((INSTITUTE,)))
    found = appraised(device("nitro"), sign_challenges(asked.world, (INSTITUTE,)), asked=asked, by=INSTITUTE)
    assert (found.tier, found.freshness) == (3, "stale")
    assert "A single-member coalition" in found.lines[-1].text


def test_image_counts_only_when_measured_into_register() -> None:
    wide = hashlib.sha384(IMAGE).digest()
    wanted = {"images": (IMAGE,)}
    logged = device("tdx", events=(*synthetic_evidence.BOOT_EVENTS, (3, wide)))
    extended = device("nitro", pcrs={8: hashlib.sha384(bytes(48) + wide).digest()})
    for quote, register in ((logged, "rtmr3"), (extended, "pcr8")):
        found = appraised(quote, context=WITH_IMAGE, machines=wanted)
        assert found.tier == 3
        assert f"was measured into {register}." in " ".join(line.text for line in found.lines)
        assert decided_by(appraised(quote, context=WITH_IMAGE, machines={"images": (sha256(b""),)})) == (
            1,
            "image",
        )
        assert decided_by(appraised(quote, machines=wanted)) == (1, "image")
    assert decided_by(appraised(device("tdx"), context=WITH_IMAGE, machines=wanted)) == (1, "image")
    for quote, tier in ((device("tdx"), 3), (None, 1)):
        found = appraised(quote, context=WITH_IMAGE)
        assert found.tier == tier
        assert any("only the operator's claim" in line.text for line in found.lines)


@pytest.mark.parametrize(("lock", "tier"), [(sha256(b"lock"), 1), (sha256(b"another"), 0), (None, 0)])
def test_reference_values_can_require_lock_file(lock: bytes | None, tier: int) -> None:
    asked = VoteScenario(world=world_of())
    evidence = asked.institute.evidence(asked.intent.record, msgspec.structs.replace(CONTEXT, lock=lock))
    asked.relied += [evidence, sign_reference_values(asked.world[BOARD], locks=(sha256(b"lock"),))]
    assert asked.evaluate_trace().tier == tier


def permitted(world: MemoryCoalition, asset: str = "plain/hard", quote: Any = None, **intent: Any) -> Any:
    institute = world[INSTITUTE]
    asked = institute.intent(asset, **intent)
    evidence = build_attestation(institute, asked.id, quote or device("snp"))
    world.distribute_records(*evidence.endorsements, sign_reference_values(world[BOARD], **evidence.machines))
    return world.decide(asked, (evidence.attestation,))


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
        world = world_of()
        permit = permitted(world).permit
        assert permit.body.claims[0].state.context_key == CONTEXT_KEY.public_key.value
        made = world[INSTITUTE].record_materialization(permit.record, **fields)
        assert (made.header.governance.tier, made.header.governance.context_key) == (3, b"")
        causes = permitted(world, "plain/next", inputs=(made.id,)).causes
        assert {cause.code for cause in causes} == (set() if counts else {"output_unsigned"})


def test_downgrade_from_tier_3_is_deferred_until_owner_allows_it() -> None:
    world = world_of()
    institute = world[INSTITUTE]
    made = institute.record_materialization(
        permitted(world).permit.record, **build_signed_content_fields(f"{INSTITUTE}/plain/hard", CONTENT)
    )
    copy_execution_records(world, INSTITUTE, NORTH)
    outdated = device("tdx", status="OutOfDate")
    waiting = permitted(world, "plain/lower", outdated, inputs=(made.id,))
    assert [(cause.code, cause.parameters["tier_to"]) for cause in waiting.causes] == [("trust_slope", 2)]
    world.distribute_records(institute.transition(f"{INSTITUTE}/plain/*", "trust", tier_to=2))
    assert permitted(world, "plain/lower", outdated, inputs=(made.id,), run="again").status == "permitted"
    software = institute.intent("plain/lowest", inputs=(made.id,))
    assert world.decide(software, (institute.evidence(software),)).status == "deferred"


def test_revoked_reference_values_grant_no_tier() -> None:
    asked = VoteScenario(world=world_of())
    board = asked.world[BOARD]
    evidence = build_attestation(asked.institute, asked.intent.id, device("nitro"))
    machines = sign_reference_values(board, **evidence.machines)
    asked.relied += [*evidence.list_records(), sign_reference_values(board), machines]
    assert (asked.evaluate_trace().tier, asked.evaluate_cause_codes()) == (3, set())
    assert asked.evaluate_cause_codes([board.revoke(machines.id)]) == {"evidence_struck"}
    asked.world.distribute_records(machines, board.revoke(machines.id))
    honest = asked.world.decide(asked.intent.record, (evidence.attestation,))
    assert honest.permit.body.claims[0].state.tier == 0


def test_first_vote_request_waits_for_hardware_evidence_until_timeout() -> None:
    world = world_of()
    institute = world[INSTITUTE]
    for run, comes in (("attests", True), ("dies", False)):
        intent = institute.intent("plain/a", run=run)
        evidence = build_attestation(institute, intent.id, device("nitro"))
        world.distribute_records(sign_reference_values(world[BOARD], **evidence.machines))
        filed = institute.requester.handle(
            START, IntentFiled(intent, (institute.evidence(intent),), expects_evidence=True)
        )
        news = institute.requester.handle(START + 2, UpdatesArrived((NORTH,)))
        assert not any(isinstance(each, SendVoteRequest) for each in (*filed, *news))
        event = (
            EvidenceArrived(intent.id, evidence.attestation, force_request=False) if comes else TimePassed()
        )
        now = START + (3 if comes else EVIDENCE_WAIT_S)
        world.dispatch_effects(institute.requester, institute.requester.handle(now, event), now, frozenset())
        assert institute.requester.get_tracked_intent(intent.id).permit.body.claims[0].state.tier == (
            3 if comes else 1
        )


def test_documented_rules_require_tier_3_and_fresh_evidence() -> None:
    page = (Path(__file__).parents[3] / "docs" / "attestation.md").read_text()
    rules = page.partition("```cedar\n")[2].partition("```")[0].replace('"health"', '"plain"')
    assert lint_rules(RULES + rules) == lint_rules(RULES)
    asked = VoteScenario(
        world=MemoryCoalition(
            policy=build_policy_body(RULES + rules), publishers=(BOARD,), edition=Edition.THIRD
        )
    )
    assert asked.evaluate_cause_codes() == {"tier_low", "evidence_old"}
    evidence = build_attestation(
        asked.institute, asked.intent.id, device("tdx"), sign_challenges(asked.world, TWO)
    )
    board = asked.world[BOARD]
    asked.relied += [
        *evidence.list_records(),
        sign_reference_values(board),
        sign_reference_values(board, **evidence.machines),
    ]
    assert asked.evaluate_cause_codes() == set()


def test_expired_reference_values_do_not_displace_current_ones() -> None:
    world = world_of()
    old = (
        sign_reference_values(world[BOARD], type="snp", roots=(sha256(b"%d" % n),), not_after=START)
        for n in range(600)
    )
    world.distribute_records(*old)
    assert permitted(world).status == "permitted"
    assert len(permitted(world, run="again").ask.body.relied) < 10


def result_of(asked: VoteScenario, *records: Any, edition: Edition = Edition.THIRD) -> EvidenceResult:
    """The appraisal of signed or verified records."""
    held = [asked.verify_record(each) if isinstance(each, SignedRecord) else each for each in records]
    epoch = asked.institute.holdings.epoch
    found, problem = appraise_evidence(asked.intent, {each.id: each for each in held}, epoch, START, edition)
    assert problem is None
    return found


def test_challenge_must_be_signed_by_valid_member_key() -> None:
    asked = VoteScenario(world=world_of())
    first, second = map(asked.verify_record, answered := sign_challenges(asked.world, TWO))
    evidence = build_attestation(asked.institute, asked.intent.id, None, answered).attestation
    assert result_of(asked, evidence, first, second).freshness == "fresh"
    for changed in (replace(second, root_key=sha256(b"a former key")), replace(second, valid_until=START)):
        assert result_of(asked, evidence, first, changed).freshness == "stale"


@pytest.mark.slow
@pytest.mark.parametrize("changes", [{"not_after": START}, {"not_before": START + 1}, {"type": "tdx"}])
def test_endorsement_applies_only_to_its_period_and_evidence_type(changes: Any) -> None:
    asked = VoteScenario(world=world_of())
    board = asked.world[BOARD]
    evidence = build_attestation(asked.institute, asked.intent.id, device("snp"))
    others = (
        evidence.attestation,
        sign_reference_values(board),
        sign_reference_values(board, **evidence.machines),
    )
    bodies = (msgspec.structs.replace(decode_body(each), **changes) for each in evidence.endorsements)
    assert result_of(asked, *others, *evidence.endorsements).tier == 3
    assert (
        result_of(asked, *others, *(board.owner.create_record("endorsement", b, START) for b in bodies)).tier
        == 0
    )


@pytest.mark.slow
def test_only_one_device_is_appraised_and_fresh_attestation_wins_tie() -> None:
    asked = VoteScenario(world=world_of())
    board = asked.world[BOARD]
    institute = asked.institute
    intent = asked.intent.id
    answered = sign_challenges(asked.world, TWO)
    bad = build_attestation(institute, intent, device("nitro", debug=True))
    seen = set()
    for number in range(8):
        context = msgspec.structs.replace(CONTEXT, code_files=number)
        good = build_attestation(institute, intent, device("nitro"), context=context)
        values = (sign_reference_values(board), sign_reference_values(board, **good.machines))
        seen.add(is_first := good.attestation.id < bad.attestation.id)
        assert result_of(asked, good.attestation, bad.attestation, *values).tier == 3 * is_first
        fresh = build_attestation(institute, intent, None, answered, context)
        assert (
            result_of(asked, institute.evidence(asked.intent.record), *fresh.list_records()).freshness
            == "fresh"
        )
    assert seen == {True, False}


def test_earlier_edition_omits_lock_file_from_measurement_binding() -> None:
    asked = VoteScenario()
    body = decode_body(asked.institute.evidence(asked.intent.record))
    locked = msgspec.structs.replace(body, context=msgspec.structs.replace(CONTEXT, lock=sha256(b"lock")))
    assert (
        result_of(
            asked, asked.institute.node.create_record("attestation", locked, START), edition=Edition.SECOND
        ).tier
        == 1
    )


@pytest.mark.slow
def test_another_member_cannot_displace_requesters_endorsements() -> None:
    world = world_of()
    junk = (Endorsement(NO_SALT, "snp", "", b"%d" % n, START - 1, START + 600) for n in range(20))
    world.distribute_records(*(world[NORTH].owner.create_record("endorsement", each, START) for each in junk))
    assert permitted(world).status == "permitted"
