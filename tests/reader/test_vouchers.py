"""Tests that Comity and the independent reader accept the same vouchers and detect permits based on bad ones."""

from __future__ import annotations

from importlib import import_module, resources
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from comity.attestation.authority.authoring import NO_SALT
from comity.attestation.bundles.exporting import export_bundle
from comity.attestation.bundles.offline import verify_bundle
from comity.protocol.bodies.execution import Observation
from comity.protocol.decision_inputs.editions import Edition
from comity.protocol.decision_inputs.vouchers import RecognizedEpoch, VoucherSignature
from comity.protocol.errors import VerificationError
from comity.protocol.limits import VOUCHER_S
from comity.protocol.serialization.body_decoding import decode_body
from lineage_scenarios import (
    build_genesis_roots,
    copy_execution_records,
    materialize_released_asset,
    obtain_permit,
)
from linked_coalitions import CarrierMember, build_recognition, create_upper_coalition
from memory_coalition import BOARD, ENGINE, INSTITUTE, NORTH, SOUTH, START, MemoryCoalition
from next_epochs import build_next_epoch, sign_ballot_commits

with pytest.MonkeyPatch.context() as patch:
    patch.syspath_prepend(str(Path(__file__).parent))
    reader: Any = import_module("reader")
    vouchers: Any = import_module("reader_vouchers")

EAST = "east.example"
WEST = "west.example"
SIGNERS = (NORTH, SOUTH, EAST)


def verify_with_both(coalition, target):
    """What the reader and the product make of a bundle: its vouchings, or why it is bad."""
    data = export_bundle([target.id], coalition[target.header.member].record_set).to_bytes()
    roots = build_genesis_roots(coalition)
    bundle = reader.verified(data, roots.coalition, 0, roots.epoch)
    try:
        reader_result = vouchers.vouchings(bundle)
    except reader.Bad as reader_error:
        reader_result = reader_error.reason
    try:
        report = verify_bundle(data, roots, {ENGINE: Edition.FOURTH})
    except VerificationError as error:
        return reader_result, error.reason
    return reader_result, {
        (v.asset, v.voucher.recognition.coalition, v.voucher.quorum.signers) for v in report.vouched
    }


class VoucherScenario:
    """NORTH carries what SOUTH has made. `later` is an epoch that the region has adopted, and the alliance pins."""

    def __init__(self, *, later=False, ballots=False):
        region = self.region = MemoryCoalition((*SIGNERS, WEST), edition=Edition.FOURTH, ballots=ballots)
        version = materialize_released_asset(region, SOUTH)
        pin = {}
        if later:
            epoch = build_next_epoch(region, START - 10, certificate="ballot" if ballots else "unanimous")
            pin = {"epoch": epoch.id, "epoch_number": 1}
            for member in region.members.values():
                member.record_set.adopt_epoch(
                    epoch, commits=sign_ballot_commits(region, epoch, SIGNERS * ballots)
                )
        self.upper = create_upper_coalition(
            (NORTH, SOUTH, INSTITUTE), build_recognition(region, "The Région 7!", **pin)
        )
        self.border = CarrierMember(region, self.upper, NORTH)
        self.border.consent_to_transfer(SOUTH)
        self.crossing, self.candidate = self.border.build_crossing(version)
        (self.voucher,) = self.border.run_carrier_round(self.candidate)
        self.body = decode_body(self.voucher)
        self.permit = obtain_permit(self.upper, self.border.intent(self.crossing))
        self.vouching = (f"{NORTH}/shared/regional", region.genesis.id, SIGNERS)

    def signed(self, **changes):
        """The fields of a voucher whose changed statement a quorum below has signed."""
        statement = replace(self.body.statement, **changes)
        signatures = []
        for member in (self.region[name] for name in SIGNERS):
            body = Observation(NO_SALT, "vouched")
            subject = (statement.compute_digest(),)
            observation = member.node.create_record(
                "observation", body, START, subject=subject, outcome="observed"
            )
            signatures.append(VoucherSignature(observation.to_bytes(), member.certificate.to_bytes()))
        return {"statement": statement, "words": tuple(signatures)}

    def forge_epoch(self):
        """The fields of a voucher under a further epoch, which only the carrier has signed."""
        last = self.region[NORTH].record_set.epoch.verified.record
        epoch = build_next_epoch(self.region, START - 5, after=last, signers=(NORTH,))
        record = self.upper[NORTH].node.create_record(
            "recognised_epoch", RecognizedEpoch(NO_SALT, epoch.to_bytes()), START
        )
        self.upper.distribute_records(record)
        return self.signed(epoch=epoch.id) | {"epochs": (*self.body.epochs, record.id)}

    def state(self, **changes):
        return {"crossing": replace(self.crossing, state=replace(self.crossing.state, **changes))}

    def forge_permit(self, crossing=None, **changes):
        """The good permit and its votes, signed again for another crossing or another voucher."""
        record_set = self.upper[NORTH].record_set
        permit_body = decode_body(self.permit)

        def sign_again(record_id, **changes):
            stored_record = record_set.get(record_id)
            header = stored_record.header
            body = replace(stored_record.body, salt=NO_SALT, **changes)
            record = self.upper[header.member].node.create_record(
                header.kind, body, header.at, subject=header.subject
            )
            assert not record_set.admit([record]).rejected
            return record

        voucher = sign_again(self.voucher.id, **changes)
        (group,) = record_set.get(permit_body.intent).body.classes
        intent = sign_again(
            permit_body.intent, classes=(replace(group, crossings=(crossing or self.crossing,)),)
        )
        relied_ids = {*record_set.get(permit_body.ask).body.relied} - {self.voucher.id} | {voucher.id}
        vote_request = sign_again(permit_body.ask, intent=intent.id, relied=tuple(sorted(relied_ids)))
        votes = sorted(
            sign_again(vote, intent=intent.id, ask=vote_request.id).id for vote in permit_body.votes
        )
        return sign_again(self.permit.id, intent=intent.id, ask=vote_request.id, votes=tuple(votes))


@pytest.mark.mostly_slow(3)
@pytest.mark.parametrize(("later", "ballots"), [(False, False), (True, False), (True, True)])
def test_both_readers_report_quorum_vouching_for_cross_coalition_input(later, ballots):
    scenario = VoucherScenario(later=later, ballots=ballots)
    assert len(scenario.body.epochs) == 1 + later
    assert (
        verify_with_both(scenario.upper, scenario.upper[NORTH].record_materialization(scenario.permit))
        == ({scenario.vouching},) * 2
    )


def test_both_readers_trace_pooled_result_into_third_coalition():
    scenario = VoucherScenario()
    alliance = scenario.upper
    regional = scenario.upper[NORTH].record_materialization(scenario.permit)
    copy_execution_records(alliance, NORTH, INSTITUTE)
    intent = alliance[INSTITUTE].intent("shared/pooled", inputs=[regional.id])
    pooled = alliance[INSTITUTE].record_materialization(obtain_permit(alliance, intent))
    assert verify_with_both(alliance, pooled) == ({scenario.vouching},) * 2
    top = CarrierMember(
        alliance, create_upper_coalition((INSTITUTE, BOARD), build_recognition(alliance, "")), INSTITUTE
    )
    top.consent_to_transfer(NORTH, SOUTH)
    scenario.border.consent_to_transfer(SOUTH, to=top.upper)
    scenario.border.run_carrier_round(scenario.candidate)
    crossing, candidate = top.build_crossing(pooled)
    top.run_carrier_round(candidate)
    materialization = top.upper[INSTITUTE].record_materialization(
        obtain_permit(top.upper, top.intent(crossing))
    )
    vouching = (f"{INSTITUTE}/shared/regional", alliance.genesis.id, (NORTH, SOUTH, INSTITUTE))
    assert verify_with_both(top.upper, materialization) == ({vouching},) * 2


LIES = {
    "too few words": ("words_few", lambda s: {"words": s.body.words[:2]}),
    "one member twice": ("word_twice", lambda s: {"words": (*s.body.words[:2], s.body.words[0])}),
    "another statement": ("word_wrong", lambda s: {"words": s.signed(not_after=START + 999)["words"]}),
    "another destination": ("for_another_coalition", lambda s: s.signed(to=bytes(32))),
    "another carrier": ("for_another_carrier", lambda s: s.signed(carrier=SOUTH)),
    "ended": ("ended", lambda s: s.signed(not_after=START)),
    "for over a day": ("word_untimely", lambda s: s.signed(not_after=START + VOUCHER_S + 1)),
    "before the pin": (
        "pin_missed",
        lambda s: s.signed(epoch=s.region.genesis.id) | {"epochs": s.body.epochs[:1]},
    ),
    "a forged epoch": ("epoch_unsigned", VoucherScenario.forge_epoch),
    "no stand-in": ("crossing_altered", lambda s: s.state(owners=(SOUTH,))),
    "a dropped owner": ("crossing_altered", lambda s: s.state(owners=s.crossing.state.owners[1:])),
    "a dropped obligation": ("crossing_altered", lambda s: s.state(restrictions=())),
    "a dropped class": ("crossing_altered", lambda s: s.state(data_classes=())),
    "another version": ("not_covered", lambda s: {"crossing": replace(s.crossing, origin=bytes(32))}),
}


@pytest.fixture(scope="module")
def scenario():
    return VoucherScenario(later=True)


def test_permit_signed_again_with_valid_voucher_verifies(scenario):
    assert verify_with_both(
        scenario.upper, scenario.forge_permit(**scenario.signed(not_after=START + 999))
    ) == (set(), set())


@pytest.mark.mostly_slow(4)
@pytest.mark.parametrize(("reason", "build_changes"), LIES.values(), ids=LIES)
def test_both_readers_detect_quorum_relying_on_invalid_voucher(scenario, reason, build_changes):
    assert verify_with_both(scenario.upper, scenario.forge_permit(**build_changes(scenario))) == (
        reason,
        "judgement_differs",
    )


@pytest.mark.slow
@pytest.mark.parametrize("edition", [4, 5])
def test_conformance_vector_permits_have_correct_flags(edition):
    data = (
        resources.files("comity.attestation.bundles").joinpath(f"conformance-{edition}.bundle").read_bytes()
    )
    coalition = reader.read_bundle(data).coalition
    bundle = reader.verified(data, coalition, 0, coalition)
    permits = [record for record in bundle.records.values() if record.kind == "permit"]
    assert any([vouchers.check_permit(bundle, permit) for permit in permits])  # noqa: C419  # each is checked
