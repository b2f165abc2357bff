"""Tests how the receiving coalition evaluates vouchers, including each way in which a carrier could lie."""

from __future__ import annotations

from dataclasses import dataclass

import pytest
from msgspec.structs import replace

from comity.attestation.authority.authoring import NO_SALT
from comity.attestation.bundles.exporting import export_bundle
from comity.attestation.bundles.offline import verify_bundle
from comity.attestation.evaluation.recognition import accept_voucher
from comity.attestation.state_machines.voucher_lookup import iter_valid_vouchers
from comity.attestation.state_machines.voucher_planning import RENEW_BEFORE_EXPIRY_S, SURPLUS_VOUCHERS_MAX
from comity.node.messages.coded_reasons import convert_cause_to_reason
from comity.protocol.bodies.execution import Crossing, OutputPartition, PartitionGroup
from comity.protocol.bodies.governance import Revocation
from comity.protocol.decision_inputs.editions import Edition, find_limit_violation
from comity.protocol.decision_inputs.vouchers import (
    Destination,
    RecognizedEpoch,
    VoucherCandidate,
    build_placeholder_owner,
    compute_origin_digest,
)
from comity.protocol.exchange.frames import RecordsFrame
from comity.protocol.limits import VOUCHER_S
from comity.protocol.serialization.body_decoding import decode_body
from comity.protocol.serialization.envelope import SignedRecord
from lineage_scenarios import (
    build_crossing_input,
    build_genesis_roots,
    copy_execution_records,
    materialize_released_asset,
    obtain_permit,
)
from linked_coalitions import (
    CLASSES,
    VOUCHED_RULE,
    CarrierMember,
    build_recognition,
    create_upper_coalition,
    respond_to_voucher_request,
)
from memory_coalition import BOARD, ENGINE, INSTITUTE, NORTH, SOUTH, START, MemoryCoalition
from next_epochs import build_next_epoch, sign_ballot_commits

pytestmark = pytest.mark.slow_file

EAST = "east.example"
WEST = "west.example"
REGION = (NORTH, SOUTH, EAST, WEST)
"""NORTH carries what SOUTH has made."""
SEEN = """
@id("trusted") @mode("refuse") @reason("seen_{name}")
forbid(principal, action == Action::"materialize", resource is Asset) when {{ {condition} }};
"""


@dataclass
class CrossingScenario:
    border: CarrierMember
    version: SignedRecord
    crossing: Crossing
    candidate: VoucherCandidate

    def decide(self, crossing=None, **changes):
        now = changes.pop("now", START)
        return self.border.upper.decide(self.border.intent(crossing or self.crossing, **changes), now=now)

    def materialize_regional(self):
        """The carrier's version above, known to the institute."""
        self.border.run_carrier_round(self.candidate)
        materialization = self.border.upper[NORTH].record_materialization(self.decide().permit.record)
        copy_execution_records(self.border.upper, NORTH, INSTITUTE)
        return materialization

    def decide_pooled(self, *inputs, now=START):
        intent = self.border.upper[INSTITUTE].intent(
            "shared/pooled", inputs=[i.id for i in inputs], run=f"r{now}"
        )
        return self.border.upper.decide(intent, now=now)


def build_scenario(
    members=(NORTH, INSTITUTE, BOARD), rules=VOUCHED_RULE, *, ballots=False, **recognition_options
):
    region = MemoryCoalition(REGION, edition=Edition.FOURTH, ballots=ballots)
    border = CarrierMember(
        region,
        create_upper_coalition(members, build_recognition(region, **recognition_options), rules=rules),
        NORTH,
    )
    border.consent_to_transfer(SOUTH)
    version = materialize_released_asset(region, SOUTH)
    return CrossingScenario(border, version, *border.build_crossing(version))


@pytest.fixture
def scenario():
    return build_scenario()


def get_status_and_codes(tracked):
    return tracked.status, {cause.code for cause in tracked.causes} - {"not_admitted"}


MISSING = ("deferred", {"voucher_missing"})


def rewrite_voucher(scenario, voucher, by=NORTH, **changes):
    """A voucher that a member has changed and signed anew. Every member above gets it."""
    body = replace(decode_body(voucher), salt=NO_SALT, **changes)
    rewritten_voucher = scenario.border.upper[by].node.create_record(
        "voucher", body, START + 1, subject=voucher.header.subject
    )
    scenario.border.upper.distribute_records(rewritten_voucher)
    return rewritten_voucher


def collect_voucher(scenario, **changes):
    """A voucher that nobody above holds, after they got its epochs."""
    carrier = scenario.border.carrier
    (collection,) = carrier.plan_vouchers(carrier.check_crossings([scenario.candidate], START), START)
    collection.request = replace(
        collection.request, statement=replace(collection.request.statement, **changes)
    )
    *epochs, voucher = carrier.assemble_voucher(scenario.border.collect_signatures(collection), START)
    scenario.border.upper.distribute_records(*epochs)
    return voucher


def test_vouched_input_gets_governance_state_from_voucher(scenario):
    assert get_status_and_codes(scenario.decide(run="before")) == MISSING
    scenario.border.run_carrier_round(scenario.candidate)
    (claim,) = scenario.decide().permit.body.claims
    assert claim.state.owners == (NORTH, build_placeholder_owner(scenario.border.lower.genesis.id, "region"))
    assert claim.state.vouched
    assert [restriction.code for restriction in claim.state.restrictions] == ["min_group_rows"]


@pytest.mark.parametrize(
    ("limit", "is_carried", "condition"),
    [
        (3, True, "context.input_tier_min == 1 && context.input_weight_min == 640000"),
        (0, True, "context.input_tier_min == 0 && context.input_weight_min == 640000"),
        (3, False, "context.input_tier_min == 0 && context.input_weight_min == 0"),
    ],
)
def test_input_tier_and_weight_require_voucher_and_are_capped(limit, is_carried, condition):
    scenario = build_scenario(rules=SEEN.format(name="so", condition=condition), tier=limit)
    south = scenario.border.lower[SOUTH]
    intent = south.intent("plain/measured")
    materialization = south.record_materialization(
        obtain_permit(scenario.border.lower, intent, south.evidence(intent))
    )
    crossing, candidate = scenario.border.build_crossing(materialization)
    scenario.border.run_carrier_round(*[candidate] * is_carried)
    # The carrier's own word on tier and weight changes nothing.
    raised = replace(crossing, state=replace(crossing.state, tier=3, weight=999_999))
    assert "seen_so" in get_status_and_codes(scenario.decide(raised))[1]
    lowered_crossing = replace(crossing, state=replace(crossing.state, tier=0))
    assert "crossing_altered" in get_status_and_codes(scenario.decide(lowered_crossing, run="lowered"))[1]


def build_classified_crossing(scenario):
    """A version whose column `age` is classed, and which SOUTH owns as a member of both coalitions."""
    south = scenario.border.lower[SOUTH]
    intent = south.intent("released", columns=("age", "time", "inst"), run="classed")
    intent = south.intent(groups=(replace(decode_body(intent).classes[0], items=(OutputPartition(2, "a"),)),))
    return scenario.border.build_crossing(
        south.record_materialization(obtain_permit(scenario.border.lower, intent))
    )


LIES = {
    "the stand-in": lambda state: replace(state, owners=(SOUTH,)),
    "an owner of both": lambda state: replace(
        state, owners=tuple(owner for owner in state.owners if owner != SOUTH)
    ),
    "an obligation": lambda state: replace(state, restrictions=()),
    "a data class": lambda state: replace(state, data_classes=("plain",)),
    "a column class": lambda state: replace(state, column_classes=()),
    "a column": lambda state: replace(
        state, column_classes=(replace(state.column_classes[0], keys=bytes(4)),)
    ),
    "the purpose": lambda state: replace(state, purpose="other"),
}


@pytest.mark.parametrize("omission", LIES.values(), ids=LIES)
def test_carrier_cannot_omit_vouched_governance_state(omission):
    scenario = build_scenario((NORTH, SOUTH, INSTITUTE))
    crossing, candidate = build_classified_crossing(scenario)
    scenario.border.run_carrier_round(candidate)
    assert scenario.decide(crossing, run="honest").status == "permitted"
    assert get_status_and_codes(scenario.decide(replace(crossing, state=omission(crossing.state)))) == (
        "refused",
        {"crossing_altered"},
    )


@pytest.mark.quick
@pytest.mark.mostly_slow(5)
@pytest.mark.parametrize(
    "changes",
    [{"owners": (NORTH,)}, {"restrictions": ()}, {"tier": 1}, {"weight": 999_999}, {"column_classes": ()}],
)
def test_carrier_cannot_alter_statement_or_get_altered_one_signed(scenario, changes):
    crossing, candidate = build_classified_crossing(scenario)
    scenario.border.run_carrier_round(candidate)
    false_state = replace(candidate.state, **changes)
    state = replace(crossing.state, tier=false_state.tier, owners=(NORTH, *crossing.state.owners))
    false_crossing = replace(crossing, state=state, vouched=replace(crossing.vouched, state=false_state))
    assert "voucher_missing" in get_status_and_codes(scenario.decide(false_crossing))[1]
    carrier = scenario.border.carrier
    false_candidate = replace(candidate, state=false_state)
    (honest_collection,) = carrier.plan_vouchers(carrier.check_crossings([scenario.candidate], START), START)
    statement = replace(
        honest_collection.request.statement,
        entries=(false_candidate.compute_entry_digest(scenario.border.upper.genesis.id),),
    )
    response = respond_to_voucher_request(
        scenario.border.lower[SOUTH],
        replace(honest_collection.request, statement=statement, crossings=(false_candidate,)),
        START,
    )
    assert (response.code, response.detail) == ("not_vouched", "state_differs")


def test_voucher_is_bound_to_version_output_and_purpose(scenario):
    scenario.border.run_carrier_round(scenario.candidate)
    other = replace(
        scenario.crossing, origin=compute_origin_digest(scenario.border.upper.genesis.id, [bytes(32)])
    )
    assert get_status_and_codes(scenario.decide(other)) == MISSING
    assert get_status_and_codes(scenario.decide(asset="shared/other")) == MISSING
    assert get_status_and_codes(scenario.decide(purpose="survival_study")) == MISSING


def test_voucher_is_bound_to_coalition_and_carrier():
    scenario = build_scenario((NORTH, EAST, INSTITUTE))
    (voucher,) = scenario.border.run_carrier_round(scenario.candidate)
    rewrite_voucher(scenario, voucher, by=EAST)
    assert (
        get_status_and_codes(
            scenario.border.upper.decide(
                CarrierMember(scenario.border.lower, scenario.border.upper, EAST).intent(scenario.crossing)
            )
        )
        == MISSING
    )
    second = CarrierMember(
        scenario.border.lower,
        create_upper_coalition((NORTH, BOARD), build_recognition(scenario.border.lower)),
        NORTH,
    )
    body = decode_body(voucher)
    epoch_body = scenario.border.upper[NORTH].record_set.get(body.epochs[0]).body
    second.upper.distribute_records(
        epoch := second.upper[NORTH].node.create_record("recognised_epoch", epoch_body, START)
    )
    other_scenario = CrossingScenario(second, scenario.version, scenario.crossing, scenario.candidate)
    rewrite_voucher(other_scenario, voucher, epochs=(epoch.id,))
    rewrite_voucher(
        other_scenario,
        voucher,
        epochs=(epoch.id,),
        statement=replace(body.statement, to=second.upper.genesis.id),
    )
    assert get_status_and_codes(other_scenario.decide()) == MISSING


def test_rejects_expired_or_copied_voucher(scenario):
    """An honest requester names neither. A copy would outlive the carrier's withdrawal."""
    (voucher,) = scenario.border.run_carrier_round(scenario.candidate)
    copy = rewrite_voucher(scenario, voucher, by=BOARD)
    end = decode_body(voucher).not_after
    record_set = scenario.border.upper[INSTITUTE].record_set
    cases = ((voucher, end - 1), (voucher, end), (copy, end - 1))
    counts = [
        accept_voucher(record_set.get(candidate_voucher.id), record_set.get_governance(), record_set.get, t)
        is not None
        for candidate_voucher, t in cases
    ]
    assert counts == [True, False, False]


@pytest.mark.quick
def test_only_carrier_can_revoke_its_voucher(scenario):
    (voucher,) = scenario.border.run_carrier_round(scenario.candidate)
    upper = scenario.border.upper
    for member, status in ((BOARD, "permitted"), (NORTH, "deferred")):
        upper.distribute_records(
            upper[member].node.create_record(
                "revocation", Revocation(NO_SALT, "no"), START, subject=(voucher.id,)
            )
        )
        assert scenario.decide(run=member).status == status


FORGERIES = {
    "too few": lambda scenario, body: {"words": body.words[:2]},
    "one twice": lambda scenario, body: {"words": (*body.words[:2], body.words[0])},
    "another's certificate": lambda scenario, body: {
        "words": (*body.words[:2], replace(body.words[2], certificate=body.words[0].certificate))
    },
    "longer": lambda scenario, body: {"statement": replace(body.statement, not_after=body.not_after + 1)},
    "onward": lambda scenario, body: {
        "statement": replace(body.statement, onward=(Destination(bytes(32), "*/**"),))
    },
    "no epoch": lambda scenario, body: {"epochs": (scenario.border.upper.common[0].id,)},
}


@pytest.mark.parametrize("forgery", FORGERIES.values(), ids=FORGERIES)
def test_a_carrier_cannot_forge_a_quorum(scenario, forgery):
    voucher = collect_voucher(scenario)
    rewrite_voucher(scenario, voucher, **forgery(scenario, decode_body(voucher)))
    assert get_status_and_codes(scenario.decide(run="forged")) == MISSING
    rewrite_voucher(scenario, voucher)
    assert scenario.decide().status == "permitted"


@pytest.mark.quick
def test_carrier_cannot_substitute_its_own_source_coalition(scenario):
    forger_coalition = MemoryCoalition((NORTH,), edition=Edition.FOURTH)
    false_carrier = CarrierMember(forger_coalition, scenario.border.upper, NORTH)
    materialization = forger_coalition[NORTH].record_materialization(
        obtain_permit(forger_coalition, forger_coalition[NORTH].intent("plain/x"))
    )
    candidate = VoucherCandidate(
        (materialization.id,),
        replace(materialization.header.governance, authority_classes=()),
        scenario.candidate.asset,
        "care",
    )
    (voucher,) = false_carrier.run_carrier_round(candidate)
    statement = decode_body(voucher).statement
    region = scenario.border.lower.genesis.id
    entries = (scenario.candidate.compute_entry_digest(statement.to),)
    rewrite_voucher(scenario, voucher, statement=replace(statement, coalition=region, entries=entries))
    assert get_status_and_codes(scenario.decide()) == MISSING


@pytest.mark.quick
def test_members_decline_voucher_valid_for_more_than_a_day(scenario):
    carrier = scenario.border.carrier
    (collection,) = carrier.plan_vouchers(carrier.check_crossings([scenario.candidate], START), START)
    extended_statement = replace(collection.request.statement, not_after=START + VOUCHER_S + 1)
    assert (
        respond_to_voucher_request(
            scenario.border.lower[SOUTH], replace(collection.request, statement=extended_statement), START
        ).code
        == "clock"
    )


@pytest.mark.quick
def test_invalid_signature_responses_are_discarded_and_reported(scenario):
    carrier = scenario.border.carrier
    (collection,) = carrier.plan_vouchers(carrier.check_crossings([scenario.candidate], START), START)
    honest_response = respond_to_voucher_request(scenario.border.lower[SOUTH], collection.request, START)
    for response in (
        honest_response,
        RecordsFrame((b"a", b"b")),
        RecordsFrame((bytes(40_000),) * 2),
        RecordsFrame(),
    ):
        collection.handle_response(EAST, response)
    assert collection.signatures == {}
    scenario.border.collect_signatures(collection, down=(EAST, WEST))
    assert (
        collection.describe_missing_signatures().parameters["members"]
        == f"{EAST} (answer_unreadable), {WEST} (silent)"
    )


def test_message_lists_all_unresponsive_members_of_large_region():
    absent = [f"university-hospital-{number}.example" for number in range(8)]
    region = MemoryCoalition((NORTH, *absent), edition=Edition.FOURTH)
    border = CarrierMember(
        region, create_upper_coalition((NORTH, INSTITUTE), build_recognition(region)), NORTH
    )
    _, candidate = border.build_crossing(
        region[NORTH].record_materialization(obtain_permit(region, region[NORTH].intent("plain/x")))
    )
    (collection,) = border.carrier.plan_vouchers(border.carrier.check_crossings([candidate], START), START)
    reason = convert_cause_to_reason(
        border.collect_signatures(collection, down=absent).describe_missing_signatures()
    ).describe()
    assert reason.endswith(", ".join(f"{name} (silent)" for name in absent))


@pytest.mark.parametrize("ballots", [False, True])
def test_any_member_can_publish_source_epoch_that_carrier_hides(ballots):
    scenario = build_scenario(ballots=ballots)
    scenario.border.run_carrier_round(scenario.candidate)
    region = scenario.border.lower
    upper = scenario.border.upper
    later = build_next_epoch(region, START - 10, certificate="ballot" if ballots else "unanimous")
    chosen = sign_ballot_commits(region, later, REGION[:3] * ballots)

    def create_recognized_epoch(epoch, *chosen):
        body = RecognizedEpoch(NO_SALT, epoch.to_bytes(), tuple(record.to_bytes() for record in chosen))
        return upper[BOARD].node.create_record("recognised_epoch", body, START, subject=(region.genesis.id,))

    upper.distribute_records(
        create_recognized_epoch(region.genesis),
        create_recognized_epoch(later, *chosen[:2]) if ballots else create_recognized_epoch(upper.genesis),
    )
    assert scenario.decide(run="not chosen").status == "permitted"
    upper.distribute_records(create_recognized_epoch(later, *chosen), recipients=[BOARD, INSTITUTE])
    assert get_status_and_codes(scenario.decide(run="hidden")) == (
        "deferred",
        {"voucher_missing", "voucher_struck"},
    )
    for member in region.members.values():
        member.record_set.adopt_epoch(later, commits=chosen)
    (renewed_voucher,) = scenario.border.run_carrier_round(scenario.candidate)
    assert len(decode_body(renewed_voucher).epochs) == 2
    assert scenario.decide().status == "permitted"


def test_ignores_voucher_before_pinned_epoch_or_after_recognition_expires():
    for recognition_changes in ({"epoch": bytes(32), "epoch_number": 1}, {"not_after": START + 5}):
        scenario = build_scenario(**recognition_changes)
        scenario.border.upper.distribute_records(collect_voucher(scenario))
        assert scenario.decide(now=START + 5).status == "deferred"


def test_untranslated_class_is_reported_as_cause():
    scenario = build_scenario(classes={name: CLASSES[name] for name in CLASSES if name != "quasi_identifier"})
    crossing, _ = build_classified_crossing(scenario)
    (cause,) = (cause for cause in scenario.decide(crossing).causes if cause.code == "class_untranslated")
    assert cause.parameters == {"coalition": "region", "name": "quasi_identifier"}


def test_step_is_deferred_unless_every_input_is_vouched(scenario):
    regional_version = scenario.materialize_regional()
    upper = scenario.border.upper
    assert scenario.decide_pooled(regional_version).permit.body.claims[0].state.vouched
    own_version = upper[INSTITUTE].record_materialization(
        obtain_permit(upper, upper[INSTITUTE].intent("plain/own"))
    )
    for inputs in ((regional_version, own_version), ()):
        assert get_status_and_codes(scenario.decide_pooled(*inputs)) == ("deferred", {"input_not_vouched"})
    combined_intent = scenario.border.intent(scenario.crossing, build_crossing_input(NORTH), run="internal")
    assert get_status_and_codes(upper.decide(combined_intent)) == ("deferred", {"input_not_vouched"})


def test_child_output_inherits_cross_coalition_inputs_of_parent(scenario):
    scenario.border.run_carrier_round(scenario.candidate)
    first = decode_body(scenario.border.intent(scenario.crossing)).classes[0]
    second = PartitionGroup(f"{NORTH}/shared/second", (OutputPartition(generation=1),), parents=(0,))
    upper = scenario.border.upper
    materialization = upper[NORTH].record_materialization(
        obtain_permit(upper, upper[NORTH].intent(groups=(first, second))), 1
    )
    copy_execution_records(upper, NORTH, INSTITUTE)
    assert scenario.decide_pooled(materialization).status == "permitted"
    assert get_status_and_codes(scenario.decide_pooled(materialization, now=START + VOUCHER_S)) == MISSING


def test_data_is_unreadable_after_a_day_without_voucher_renewal(scenario):
    regional_version = scenario.materialize_regional()
    upper = scenario.border.upper
    late_decision = scenario.decide_pooled(regional_version, now=START + VOUCHER_S - 100)
    assert late_decision.permit.body.expires < START + VOUCHER_S
    assert get_status_and_codes(scenario.decide_pooled(regional_version, now=START + VOUCHER_S)) == MISSING
    assert (
        scenario.border.run_carrier_round(scenario.candidate, now=START + RENEW_BEFORE_EXPIRY_S - 100) == []
    )
    assert len(scenario.border.run_carrier_round(scenario.candidate, now=START + RENEW_BEFORE_EXPIRY_S)) == 1
    assert scenario.decide_pooled(regional_version, now=START + VOUCHER_S + 1).status == "permitted"
    # What was made stays verifiable.
    pooled = upper[INSTITUTE].record_materialization(late_decision.permit.record)
    report = verify_bundle(
        export_bundle([pooled.id], upper[INSTITUTE].record_set).to_bytes(),
        build_genesis_roots(upper),
        {ENGINE: Edition.FOURTH},
    )
    assert (report.level, report.crossed_into) == ("re-judged", ())
    assert [(entry.asset, entry.voucher.quorum.signers) for entry in report.vouched] == [
        (f"{NORTH}/shared/regional", (NORTH, SOUTH, EAST))
    ]


@pytest.mark.quick
@pytest.mark.mostly_slow(3)
@pytest.mark.parametrize("why", ["wrong", "its input is wrong", "not agreed"])
def test_invalid_or_unconsented_version_loses_voucher_and_gets_no_renewal(why):
    scenario = build_scenario()
    region = scenario.border.lower
    (transition,) = region[SOUTH].record_set.state.list_by_kind("transition")
    regional_version = scenario.materialize_regional()
    wrong_id = scenario.version.id if why == "wrong" else decode_body(scenario.version).inputs[0]
    copy_execution_records(region, SOUTH, EAST)
    copy_execution_records(region, SOUTH, NORTH)
    request = scenario.border.carrier.plan_vouchers(
        scenario.border.carrier.check_crossings([scenario.candidate], START + RENEW_BEFORE_EXPIRY_S),
        START + RENEW_BEFORE_EXPIRY_S,
    )[0].request
    region.distribute_records(
        region[SOUTH].revoke(transition.id)
        if why == "not agreed"
        else region[SOUTH].sign_verification(wrong_id, outcome="failed")
    )
    assert (
        respond_to_voucher_request(region[EAST], request, START + RENEW_BEFORE_EXPIRY_S).code == "not_vouched"
    )
    assert scenario.border.run_carrier_round(scenario.candidate) == []
    assert get_status_and_codes(scenario.decide_pooled(regional_version)) == MISSING


@pytest.mark.quick
def test_owner_consent_is_required_at_every_coalition_level(scenario):
    alliance = scenario.border.upper
    region = scenario.border.lower
    second = CarrierMember(
        alliance,
        create_upper_coalition((INSTITUTE, "nation.example"), build_recognition(alliance, "alliance")),
        INSTITUTE,
    )
    pooled = alliance[INSTITUTE].record_materialization(
        scenario.decide_pooled(scenario.materialize_regional()).permit.record
    )
    crossing, candidate = second.build_crossing(pooled)

    def find_objector(now=START):
        objection_cause = second.carrier.check_crossings([candidate], now)[
            candidate.compute_entry_digest(second.upper.genesis.id)
        ].objection
        return objection_cause and objection_cause.parameters["member"]

    assert find_objector() == NORTH
    second.consent_to_transfer(NORTH)
    scenario.border.run_carrier_round(scenario.candidate)
    assert find_objector() == build_placeholder_owner(region.genesis.id, "region")
    scenario.border.consent_to_transfer(SOUTH, to=second.upper, asset="*/shared/other")
    assert scenario.border.run_carrier_round(scenario.candidate) == []
    (transition,) = scenario.border.consent_to_transfer(SOUTH, to=second.upper)
    scenario.border.run_carrier_round(scenario.candidate)
    assert len(second.run_carrier_round(candidate)) == 1
    state = second.upper.decide(second.intent(crossing)).permit.body.claims[0].state
    assert state.owners == (build_placeholder_owner(alliance.genesis.id, "alliance"), INSTITUTE)
    (expiry_cause,) = second.carrier.check_crossings([candidate], START + VOUCHER_S).values()
    assert (expiry_cause.objection.code, expiry_cause.objection.parameters["member"]) == (
        "voucher_missing",
        NORTH,
    )
    region.distribute_records(region[SOUTH].revoke(transition.id))
    scenario.border.run_carrier_round(scenario.candidate)
    assert second.run_carrier_round(candidate) == []
    assert get_status_and_codes(second.upper.decide(second.intent(crossing, run="later"))) == MISSING


def test_voucher_does_not_reveal_other_destinations_or_source_version(scenario):
    scenario.border.consent_to_transfer(SOUTH, to=MemoryCoalition((WEST,)))
    (voucher,) = scenario.border.run_carrier_round(scenario.candidate)
    assert decode_body(voucher).statement.onward == ()
    assert scenario.version.id not in voucher.to_bytes()
    assert b"released" not in voucher.to_bytes()


def test_many_small_vouchers_are_merged(scenario):
    candidates = [
        replace(scenario.candidate, asset=f"{NORTH}/shared/{number}")
        for number in range(SURPLUS_VOUCHERS_MAX + 2)
    ]
    assert [len(scenario.border.run_carrier_round(candidate)) for candidate in candidates] == [1] * len(
        candidates
    )
    (joined,) = scenario.border.run_carrier_round(*candidates, now=START + 1)
    assert len(decode_body(joined).statement.entries) == len(candidates)
    assert scenario.border.run_carrier_round(*candidates, now=START + 2) == []
    assert (
        next(iter_valid_vouchers(scenario.border.upper[BOARD].record_set, NORTH, START)).record.id
        == joined.id
    )


def test_recognition_requires_fourth_edition(scenario):
    for body in (scenario.border.upper.policy, decode_body(collect_voucher(scenario))):
        assert all(
            bool(find_limit_violation(body, edition)) == (edition < Edition.FOURTH) for edition in Edition
        )


def test_verifier_reports_only_voucher_of_materialized_partition(scenario):
    other, candidate = scenario.border.build_crossing(
        materialize_released_asset(scenario.border.lower, NORTH)
    )
    scenario.border.run_carrier_round(scenario.candidate, candidate)
    upper = scenario.border.upper
    groups = tuple(
        PartitionGroup(
            f"{NORTH}/shared/regional",
            (OutputPartition(partition=name, generation=1),),
            crossings=(crossing,),
        )
        for name, crossing in (("mon", scenario.crossing), ("tue", other))
    )
    materialization = upper[NORTH].record_materialization(
        upper.decide(upper[NORTH].intent(groups=groups)).permit.record, 1
    )
    bundle = export_bundle([materialization.id], upper[NORTH].record_set).to_bytes()
    (vouched_entry,) = verify_bundle(bundle, build_genesis_roots(upper), {ENGINE: Edition.FOURTH}).vouched
    assert vouched_entry.origins == (other.origin,)
