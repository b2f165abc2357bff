"""Tests bundles from a coalition whose members chose an epoch by ballot."""

from __future__ import annotations

from dataclasses import replace

import msgspec
import pytest

from comity.attestation.bundles.exporting import export_bundle
from comity.attestation.bundles.offline import verify_bundle
from comity.protocol.errors import VerificationError
from comity.protocol.exchange.bundle import decode_bundle
from lineage_scenarios import build_genesis_roots, obtain_permit
from memory_coalition import BOARD, ENGINES, NORTH, START, YEAR, MemoryCoalition, derive_test_key
from next_epochs import (
    EAST,
    build_bundle_after_two_ballots,
    build_next_epoch,
    build_world_after_ballot,
    sign_ballot_commits,
)


def test_decision_under_ballot_epoch_is_reevaluated() -> None:
    world = build_world_after_ballot()
    north = world[NORTH]
    made = north.record_materialization(obtain_permit(world, north.intent("patients")))
    bundle = export_bundle((made.id,), north.holdings)
    report = verify_bundle(bundle.to_bytes(), build_genesis_roots(world), ENGINES)
    assert (report.level, report.kinds["commit"]) == ("re-judged", 3)


def test_reports_membership_changes_since_roots_epoch() -> None:
    bundle, newest = build_bundle_after_two_ballots()
    earlier = msgspec.structs.replace(newest, epoch_number=0, epoch=newest.coalition)
    (changed,) = verify_bundle(bundle.to_bytes(), earlier, ENGINES).members_changed
    assert (changed.epoch, changed.joined, changed.left, changed.new_keys) == (1, (EAST,), (BOARD,), ())
    assert verify_bundle(bundle.to_bytes(), newest, ENGINES).members_changed == ()


def test_reports_member_key_changes_since_roots_epoch() -> None:
    world = MemoryCoalition()
    north = world[NORTH]
    members = tuple(
        msgspec.structs.replace(each, keys=(*each.keys, derive_test_key("spare").public_key))
        if each.id == NORTH
        else each
        for each in north.holdings.epoch.body.members
    )
    north.holdings.adopt_epoch(build_next_epoch(world, START - 1, members=members))
    target = north.owner_policy(any_=("standing", START + YEAR))
    north.holdings.admit([target])
    data = export_bundle((target.id,), north.holdings).to_bytes()
    (changed,) = verify_bundle(data, build_genesis_roots(world), ENGINES).members_changed
    assert (changed.joined, changed.left, changed.new_keys) == ((), (), (NORTH,))


def test_late_commit_can_be_bundle_target() -> None:
    world = build_world_after_ballot()
    north = world[NORTH]
    (late,) = sign_ballot_commits(world, north.holdings.epoch.verified.record, (BOARD,))
    world.distribute_records(late, only=(NORTH,))
    data = export_bundle((late.id,), north.holdings).to_bytes()
    assert len(decode_bundle(data).records) == 3
    assert verify_bundle(data, build_genesis_roots(world), ENGINES).targets[0]["kind"] == "commit"


def test_rejects_bundle_with_missing_or_extra_commits() -> None:
    """One commit less, one too many, and one of another ballot."""
    world = build_world_after_ballot()
    north = world[NORTH]
    epoch = world[NORTH].holdings.epoch
    made = north.record_materialization(obtain_permit(world, north.intent("patients")))
    bundle = export_bundle((made.id,), north.holdings)
    others = tuple(record for record in bundle.records if record.id != epoch.commits[0].id)
    assert len(others) == len(bundle.records) - 1
    record, member = epoch.verified.record, epoch.commits[0].header.member
    fourth = sign_ballot_commits(
        world, record, tuple(world.members.keys() - {c.header.member for c in epoch.commits})
    )
    (late,) = sign_ballot_commits(world, record, (member,), ballot=99)
    for records, reason in (
        (others, "epoch_uncommitted"),
        ((*others, late), "epoch_uncommitted"),
        ((*bundle.records, *fourth), "record_foreign"),
        ((*bundle.records, late), "record_foreign"),
    ):
        changed = replace(bundle, records=tuple(sorted(records, key=lambda record: record.id)))
        with pytest.raises(VerificationError) as caught:
            verify_bundle(changed.to_bytes(), build_genesis_roots(world), ENGINES)
        assert caught.value.reason == reason
