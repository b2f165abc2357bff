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
class Story:
    border: CarrierMember
    version: SignedRecord
    crossing: Crossing
    wanted: VoucherCandidate

    def decided(self, crossing=None, **changes):
        now = changes.pop("now", START)
        return self.border.upper.decide(self.border.intent(crossing or self.crossing, **changes), now=now)

    def regional(self):
        """The carrier's version above, known to the institute."""
        self.border.run_carrier_round(self.wanted)
        made = self.border.upper[NORTH].record_materialization(self.decided().permit.record)
        copy_execution_records(self.border.upper, NORTH, INSTITUTE)
        return made

    def pooled(self, *inputs, now=START):
        intent = self.border.upper[INSTITUTE].intent(
            "shared/pooled", inputs=[i.id for i in inputs], run=f"r{now}"
        )
        return self.border.upper.decide(intent, now=now)


def told(members=(NORTH, INSTITUTE, BOARD), rules=VOUCHED_RULE, *, ballots=False, **recognised):
    region = MemoryCoalition(REGION, edition=Edition.FOURTH, ballots=ballots)
    border = CarrierMember(
        region, create_upper_coalition(members, build_recognition(region, **recognised), rules=rules), NORTH
    )
    border.consent_to_transfer(SOUTH)
    version = materialize_released_asset(region, SOUTH)
    return Story(border, version, *border.build_crossing(version))


@pytest.fixture
def story():
    return told()


def codes(tracked):
    return tracked.status, {cause.code for cause in tracked.causes} - {"not_admitted"}


MISSING = ("deferred", {"voucher_missing"})


def rewritten(story, voucher, by=NORTH, **changes):
    """A voucher that a member has changed and signed anew. Every member above gets it."""
    body = replace(decode_body(voucher), salt=NO_SALT, **changes)
    said = story.border.upper[by].node.create_record(
        "voucher", body, START + 1, subject=voucher.header.subject
    )
    story.border.upper.distribute_records(said)
    return said


def collected(story, **changes):
    """A voucher that nobody above holds, after they got its epochs."""
    carrier = story.border.carrier
    (collection,) = carrier.plan_vouchers(carrier.check_crossings([story.wanted], START), START)
    collection.request = replace(
        collection.request, statement=replace(collection.request.statement, **changes)
    )
    *epochs, voucher = carrier.assemble_voucher(story.border.collect_signatures(collection), START)
    story.border.upper.distribute_records(*epochs)
    return voucher


def test_vouched_input_gets_governance_state_from_voucher(story):
    assert codes(story.decided(run="before")) == MISSING
    story.border.run_carrier_round(story.wanted)
    (claim,) = story.decided().permit.body.claims
    assert claim.state.owners == (NORTH, build_placeholder_owner(story.border.lower.genesis.id, "region"))
    assert claim.state.vouched
    assert [each.code for each in claim.state.restrictions] == ["min_group_rows"]


@pytest.mark.parametrize(
    ("limit", "is_carried", "condition"),
    [
        (3, True, "context.input_tier_min == 1 && context.input_weight_min == 640000"),
        (0, True, "context.input_tier_min == 0 && context.input_weight_min == 640000"),
        (3, False, "context.input_tier_min == 0 && context.input_weight_min == 0"),
    ],
)
def test_input_tier_and_weight_require_voucher_and_are_capped(limit, is_carried, condition):
    story = told(rules=SEEN.format(name="so", condition=condition), tier=limit)
    south = story.border.lower[SOUTH]
    intent = south.intent("plain/measured")
    made = south.record_materialization(obtain_permit(story.border.lower, intent, south.evidence(intent)))
    crossed, wanted = story.border.build_crossing(made)
    story.border.run_carrier_round(*[wanted] * is_carried)
    # The carrier's own word on tier and weight changes nothing.
    raised = replace(crossed, state=replace(crossed.state, tier=3, weight=999_999))
    assert "seen_so" in codes(story.decided(raised))[1]
    lowered = replace(crossed, state=replace(crossed.state, tier=0))
    assert "crossing_altered" in codes(story.decided(lowered, run="lowered"))[1]


def classed(story):
    """A version whose column `age` is classed, and which SOUTH owns as a member of both coalitions."""
    south = story.border.lower[SOUTH]
    intent = south.intent("released", columns=("age", "time", "inst"), run="classed")
    intent = south.intent(groups=(replace(decode_body(intent).classes[0], items=(OutputPartition(2, "a"),)),))
    return story.border.build_crossing(
        south.record_materialization(obtain_permit(story.border.lower, intent))
    )


LIES = {
    "the stand-in": lambda state: replace(state, owners=(SOUTH,)),
    "an owner of both": lambda state: replace(state, owners=tuple(o for o in state.owners if o != SOUTH)),
    "an obligation": lambda state: replace(state, restrictions=()),
    "a data class": lambda state: replace(state, data_classes=("plain",)),
    "a column class": lambda state: replace(state, column_classes=()),
    "a column": lambda state: replace(
        state, column_classes=(replace(state.column_classes[0], keys=bytes(4)),)
    ),
    "the purpose": lambda state: replace(state, purpose="other"),
}


@pytest.mark.parametrize("lie", LIES.values(), ids=LIES)
def test_carrier_cannot_omit_vouched_governance_state(lie):
    story = told((NORTH, SOUTH, INSTITUTE))
    crossed, wanted = classed(story)
    story.border.run_carrier_round(wanted)
    assert story.decided(crossed, run="honest").status == "permitted"
    assert codes(story.decided(replace(crossed, state=lie(crossed.state)))) == (
        "refused",
        {"crossing_altered"},
    )


@pytest.mark.quick
@pytest.mark.mostly_slow(5)
@pytest.mark.parametrize(
    "changes",
    [{"owners": (NORTH,)}, {"restrictions": ()}, {"tier": 1}, {"weight": 999_999}, {"column_classes": ()}],
)
def test_carrier_cannot_alter_statement_or_get_altered_one_signed(story, changes):
    crossed, wanted = classed(story)
    story.border.run_carrier_round(wanted)
    false = replace(wanted.state, **changes)
    state = replace(crossed.state, tier=false.tier, owners=(NORTH, *crossed.state.owners))
    lied = replace(crossed, state=state, vouched=replace(crossed.vouched, state=false))
    assert "voucher_missing" in codes(story.decided(lied))[1]
    carrier = story.border.carrier
    asked = replace(wanted, state=false)
    (honest,) = carrier.plan_vouchers(carrier.check_crossings([story.wanted], START), START)
    statement = replace(
        honest.request.statement, entries=(asked.compute_entry_digest(story.border.upper.genesis.id),)
    )
    answer = respond_to_voucher_request(
        story.border.lower[SOUTH], replace(honest.request, statement=statement, crossings=(asked,)), START
    )
    assert (answer.code, answer.detail) == ("not_vouched", "state_differs")


def test_voucher_is_bound_to_version_output_and_purpose(story):
    story.border.run_carrier_round(story.wanted)
    other = replace(story.crossing, origin=compute_origin_digest(story.border.upper.genesis.id, [bytes(32)]))
    assert codes(story.decided(other)) == MISSING
    assert codes(story.decided(asset="shared/other")) == MISSING
    assert codes(story.decided(purpose="survival_study")) == MISSING


def test_voucher_is_bound_to_coalition_and_carrier():
    story = told((NORTH, EAST, INSTITUTE))
    (voucher,) = story.border.run_carrier_round(story.wanted)
    rewritten(story, voucher, by=EAST)
    assert (
        codes(
            story.border.upper.decide(
                CarrierMember(story.border.lower, story.border.upper, EAST).intent(story.crossing)
            )
        )
        == MISSING
    )
    second = CarrierMember(
        story.border.lower,
        create_upper_coalition((NORTH, BOARD), build_recognition(story.border.lower)),
        NORTH,
    )
    body = decode_body(voucher)
    brought = story.border.upper[NORTH].holdings.get(body.epochs[0]).body
    second.upper.distribute_records(
        epoch := second.upper[NORTH].node.create_record("recognised_epoch", brought, START)
    )
    elsewhere = Story(second, story.version, story.crossing, story.wanted)
    rewritten(elsewhere, voucher, epochs=(epoch.id,))
    rewritten(
        elsewhere, voucher, epochs=(epoch.id,), statement=replace(body.statement, to=second.upper.genesis.id)
    )
    assert codes(elsewhere.decided()) == MISSING


def test_rejects_expired_or_copied_voucher(story):
    """An honest requester names neither. A copy would outlive the carrier's withdrawal."""
    (voucher,) = story.border.run_carrier_round(story.wanted)
    copy = rewritten(story, voucher, by=BOARD)
    end = decode_body(voucher).not_after
    held = story.border.upper[INSTITUTE].holdings
    tried = ((voucher, end - 1), (voucher, end), (copy, end - 1))
    counts = [
        accept_voucher(held.get(each.id), held.get_governance(), held.get, t) is not None for each, t in tried
    ]
    assert counts == [True, False, False]


@pytest.mark.quick
def test_only_carrier_can_revoke_its_voucher(story):
    (voucher,) = story.border.run_carrier_round(story.wanted)
    upper = story.border.upper
    for member, standing in ((BOARD, "permitted"), (NORTH, "deferred")):
        upper.distribute_records(
            upper[member].node.create_record(
                "revocation", Revocation(NO_SALT, "no"), START, subject=(voucher.id,)
            )
        )
        assert story.decided(run=member).status == standing


FORGERIES = {
    "too few": lambda story, body: {"words": body.words[:2]},
    "one twice": lambda story, body: {"words": (*body.words[:2], body.words[0])},
    "another's certificate": lambda story, body: {
        "words": (*body.words[:2], replace(body.words[2], certificate=body.words[0].certificate))
    },
    "longer": lambda story, body: {"statement": replace(body.statement, not_after=body.not_after + 1)},
    "onward": lambda story, body: {
        "statement": replace(body.statement, onward=(Destination(bytes(32), "*/**"),))
    },
    "no epoch": lambda story, body: {"epochs": (story.border.upper.common[0].id,)},
}


@pytest.mark.parametrize("forged", FORGERIES.values(), ids=FORGERIES)
def test_a_carrier_cannot_forge_a_quorum(story, forged):
    voucher = collected(story)
    rewritten(story, voucher, **forged(story, decode_body(voucher)))
    assert codes(story.decided(run="forged")) == MISSING
    rewritten(story, voucher)
    assert story.decided().status == "permitted"


@pytest.mark.quick
def test_carrier_cannot_substitute_its_own_source_coalition(story):
    own = MemoryCoalition((NORTH,), edition=Edition.FOURTH)
    false = CarrierMember(own, story.border.upper, NORTH)
    made = own[NORTH].record_materialization(obtain_permit(own, own[NORTH].intent("plain/x")))
    wanted = VoucherCandidate(
        (made.id,), replace(made.header.governance, authority_classes=()), story.wanted.asset, "care"
    )
    (voucher,) = false.run_carrier_round(wanted)
    statement = decode_body(voucher).statement
    region = story.border.lower.genesis.id
    entries = (story.wanted.compute_entry_digest(statement.to),)
    rewritten(story, voucher, statement=replace(statement, coalition=region, entries=entries))
    assert codes(story.decided()) == MISSING


@pytest.mark.quick
def test_members_decline_voucher_valid_for_more_than_a_day(story):
    carrier = story.border.carrier
    (collection,) = carrier.plan_vouchers(carrier.check_crossings([story.wanted], START), START)
    longer = replace(collection.request.statement, not_after=START + VOUCHER_S + 1)
    assert (
        respond_to_voucher_request(
            story.border.lower[SOUTH], replace(collection.request, statement=longer), START
        ).code
        == "clock"
    )


@pytest.mark.quick
def test_invalid_signature_responses_are_discarded_and_reported(story):
    carrier = story.border.carrier
    (collection,) = carrier.plan_vouchers(carrier.check_crossings([story.wanted], START), START)
    honest = respond_to_voucher_request(story.border.lower[SOUTH], collection.request, START)
    for answer in (honest, RecordsFrame((b"a", b"b")), RecordsFrame((bytes(40_000),) * 2), RecordsFrame()):
        collection.handle_response(EAST, answer)
    assert collection.signatures == {}
    story.border.collect_signatures(collection, down=(EAST, WEST))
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
    _, wanted = border.build_crossing(
        region[NORTH].record_materialization(obtain_permit(region, region[NORTH].intent("plain/x")))
    )
    (collection,) = border.carrier.plan_vouchers(border.carrier.check_crossings([wanted], START), START)
    said = convert_cause_to_reason(
        border.collect_signatures(collection, down=absent).describe_missing_signatures()
    ).describe()
    assert said.endswith(", ".join(f"{name} (silent)" for name in absent))


@pytest.mark.parametrize("ballots", [False, True])
def test_any_member_can_publish_source_epoch_that_carrier_hides(ballots):
    story = told(ballots=ballots)
    story.border.run_carrier_round(story.wanted)
    region = story.border.lower
    upper = story.border.upper
    later = build_next_epoch(region, START - 10, certificate="ballot" if ballots else "unanimous")
    chosen = sign_ballot_commits(region, later, REGION[:3] * ballots)

    def brought(epoch, *chosen):
        body = RecognizedEpoch(NO_SALT, epoch.encoded(), tuple(each.to_bytes() for each in chosen))
        return upper[BOARD].node.create_record("recognised_epoch", body, START, subject=(region.genesis.id,))

    upper.distribute_records(
        brought(region.genesis), brought(later, *chosen[:2]) if ballots else brought(upper.genesis)
    )
    assert story.decided(run="not chosen").status == "permitted"
    upper.distribute_records(brought(later, *chosen), only=[BOARD, INSTITUTE])
    assert codes(story.decided(run="hidden")) == ("deferred", {"voucher_missing", "voucher_struck"})
    for member in region.members.values():
        member.holdings.adopt_epoch(later, commits=chosen)
    (renewed,) = story.border.run_carrier_round(story.wanted)
    assert len(decode_body(renewed).epochs) == 2
    assert story.decided().status == "permitted"


def test_ignores_voucher_before_pinned_epoch_or_after_recognition_expires():
    for recognised in ({"epoch": bytes(32), "epoch_number": 1}, {"not_after": START + 5}):
        story = told(**recognised)
        story.border.upper.distribute_records(collected(story))
        assert story.decided(now=START + 5).status == "deferred"


def test_untranslated_class_is_reported_as_cause():
    story = told(classes={name: CLASSES[name] for name in CLASSES if name != "quasi_identifier"})
    crossed, _ = classed(story)
    (cause,) = (each for each in story.decided(crossed).causes if each.code == "class_untranslated")
    assert cause.parameters == {"coalition": "region", "name": "quasi_identifier"}


def test_step_is_deferred_unless_every_input_is_vouched(story):
    regional = story.regional()
    upper = story.border.upper
    assert story.pooled(regional).permit.body.claims[0].state.vouched
    own = upper[INSTITUTE].record_materialization(obtain_permit(upper, upper[INSTITUTE].intent("plain/own")))
    for inputs in ((regional, own), ()):
        assert codes(story.pooled(*inputs)) == ("deferred", {"input_not_vouched"})
    both = story.border.intent(story.crossing, build_crossing_input(NORTH), run="internal")
    assert codes(upper.decide(both)) == ("deferred", {"input_not_vouched"})


def test_child_output_inherits_cross_coalition_inputs_of_parent(story):
    story.border.run_carrier_round(story.wanted)
    first = decode_body(story.border.intent(story.crossing)).classes[0]
    second = PartitionGroup(f"{NORTH}/shared/second", (OutputPartition(generation=1),), parents=(0,))
    upper = story.border.upper
    made = upper[NORTH].record_materialization(
        obtain_permit(upper, upper[NORTH].intent(groups=(first, second))), 1
    )
    copy_execution_records(upper, NORTH, INSTITUTE)
    assert story.pooled(made).status == "permitted"
    assert codes(story.pooled(made, now=START + VOUCHER_S)) == MISSING


def test_data_is_unreadable_after_a_day_without_voucher_renewal(story):
    regional = story.regional()
    upper = story.border.upper
    late = story.pooled(regional, now=START + VOUCHER_S - 100)
    assert late.permit.body.expires < START + VOUCHER_S
    assert codes(story.pooled(regional, now=START + VOUCHER_S)) == MISSING
    assert story.border.run_carrier_round(story.wanted, now=START + RENEW_BEFORE_EXPIRY_S - 100) == []
    assert len(story.border.run_carrier_round(story.wanted, now=START + RENEW_BEFORE_EXPIRY_S)) == 1
    assert story.pooled(regional, now=START + VOUCHER_S + 1).status == "permitted"
    # What was made stays verifiable.
    pooled = upper[INSTITUTE].record_materialization(late.permit.record)
    report = verify_bundle(
        export_bundle([pooled.id], upper[INSTITUTE].holdings).to_bytes(),
        build_genesis_roots(upper),
        {ENGINE: Edition.FOURTH},
    )
    assert (report.level, report.crossed_into) == ("re-judged", ())
    assert [(each.asset, each.voucher.quorum.signers) for each in report.vouched] == [
        (f"{NORTH}/shared/regional", (NORTH, SOUTH, EAST))
    ]


@pytest.mark.quick
@pytest.mark.mostly_slow(3)
@pytest.mark.parametrize("why", ["wrong", "its input is wrong", "not agreed"])
def test_invalid_or_unconsented_version_loses_voucher_and_gets_no_renewal(why):
    story = told()
    region = story.border.lower
    (agreed,) = region[SOUTH].holdings.state.list_by_kind("transition")
    regional = story.regional()
    wrong = story.version.id if why == "wrong" else decode_body(story.version).inputs[0]
    copy_execution_records(region, SOUTH, EAST)
    copy_execution_records(region, SOUTH, NORTH)
    request = story.border.carrier.plan_vouchers(
        story.border.carrier.check_crossings([story.wanted], START + RENEW_BEFORE_EXPIRY_S),
        START + RENEW_BEFORE_EXPIRY_S,
    )[0].request
    region.distribute_records(
        region[SOUTH].revoke(agreed.id)
        if why == "not agreed"
        else region[SOUTH].sign_verification(wrong, outcome="failed")
    )
    assert (
        respond_to_voucher_request(region[EAST], request, START + RENEW_BEFORE_EXPIRY_S).code == "not_vouched"
    )
    assert story.border.run_carrier_round(story.wanted) == []
    assert codes(story.pooled(regional)) == MISSING


@pytest.mark.quick
def test_owner_consent_is_required_at_every_coalition_level(story):
    alliance = story.border.upper
    region = story.border.lower
    second = CarrierMember(
        alliance,
        create_upper_coalition((INSTITUTE, "nation.example"), build_recognition(alliance, "alliance")),
        INSTITUTE,
    )
    pooled = alliance[INSTITUTE].record_materialization(story.pooled(story.regional()).permit.record)
    crossed, wanted = second.build_crossing(pooled)

    def objection(now=START):
        found = second.carrier.check_crossings([wanted], now)[
            wanted.compute_entry_digest(second.upper.genesis.id)
        ].objection
        return found and found.parameters["member"]

    assert objection() == NORTH
    second.consent_to_transfer(NORTH)
    story.border.run_carrier_round(story.wanted)
    assert objection() == build_placeholder_owner(region.genesis.id, "region")
    story.border.consent_to_transfer(SOUTH, to=second.upper, asset="*/shared/other")
    assert story.border.run_carrier_round(story.wanted) == []
    (agreed,) = story.border.consent_to_transfer(SOUTH, to=second.upper)
    story.border.run_carrier_round(story.wanted)
    assert len(second.run_carrier_round(wanted)) == 1
    state = second.upper.decide(second.intent(crossed)).permit.body.claims[0].state
    assert state.owners == (build_placeholder_owner(alliance.genesis.id, "alliance"), INSTITUTE)
    (ended,) = second.carrier.check_crossings([wanted], START + VOUCHER_S).values()
    assert (ended.objection.code, ended.objection.parameters["member"]) == ("voucher_missing", NORTH)
    region.distribute_records(region[SOUTH].revoke(agreed.id))
    story.border.run_carrier_round(story.wanted)
    assert second.run_carrier_round(wanted) == []
    assert codes(second.upper.decide(second.intent(crossed, run="later"))) == MISSING


def test_voucher_does_not_reveal_other_destinations_or_source_version(story):
    story.border.consent_to_transfer(SOUTH, to=MemoryCoalition((WEST,)))
    (voucher,) = story.border.run_carrier_round(story.wanted)
    assert decode_body(voucher).statement.onward == ()
    assert story.version.id not in voucher.encoded()
    assert b"released" not in voucher.encoded()


def test_many_small_vouchers_are_merged(story):
    wanted = [
        replace(story.wanted, asset=f"{NORTH}/shared/{number}") for number in range(SURPLUS_VOUCHERS_MAX + 2)
    ]
    assert [len(story.border.run_carrier_round(each)) for each in wanted] == [1] * len(wanted)
    (joined,) = story.border.run_carrier_round(*wanted, now=START + 1)
    assert len(decode_body(joined).statement.entries) == len(wanted)
    assert story.border.run_carrier_round(*wanted, now=START + 2) == []
    assert next(iter_valid_vouchers(story.border.upper[BOARD].holdings, NORTH, START)).record.id == joined.id


def test_recognition_requires_fourth_edition(story):
    for body in (story.border.upper.policy, decode_body(collected(story))):
        assert all(
            bool(find_limit_violation(body, edition)) == (edition < Edition.FOURTH) for edition in Edition
        )


def test_verifier_reports_only_voucher_of_materialized_partition(story):
    other, wanted = story.border.build_crossing(materialize_released_asset(story.border.lower, NORTH))
    story.border.run_carrier_round(story.wanted, wanted)
    upper = story.border.upper
    groups = tuple(
        PartitionGroup(
            f"{NORTH}/shared/regional", (OutputPartition(partition=name, generation=1),), crossings=(each,)
        )
        for name, each in (("mon", story.crossing), ("tue", other))
    )
    made = upper[NORTH].record_materialization(
        upper.decide(upper[NORTH].intent(groups=groups)).permit.record, 1
    )
    bundle = export_bundle([made.id], upper[NORTH].holdings).to_bytes()
    (said,) = verify_bundle(bundle, build_genesis_roots(upper), {ENGINE: Edition.FOURTH}).vouched
    assert said.origins == (other.origin,)
