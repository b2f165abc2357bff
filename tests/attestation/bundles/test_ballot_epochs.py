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
    build_coalition_after_ballot,
    build_next_epoch,
    sign_ballot_commits,
)


def test_decision_under_ballot_epoch_is_reevaluated() -> None:
    coalition = build_coalition_after_ballot()
    north = coalition[NORTH]
    materialization = north.record_materialization(obtain_permit(coalition, north.intent("patients")))
    bundle = export_bundle((materialization.id,), north.record_set)
    report = verify_bundle(bundle.to_bytes(), build_genesis_roots(coalition), ENGINES)
    assert (report.level, report.kinds["commit"]) == ("re-judged", 3)


def test_reports_membership_changes_since_roots_epoch() -> None:
    bundle, newest = build_bundle_after_two_ballots()
    earlier = msgspec.structs.replace(newest, epoch_number=0, epoch=newest.coalition)
    (changed,) = verify_bundle(bundle.to_bytes(), earlier, ENGINES).members_changed
    assert (changed.epoch, changed.joined, changed.left, changed.new_keys) == (1, (EAST,), (BOARD,), ())
    assert verify_bundle(bundle.to_bytes(), newest, ENGINES).members_changed == ()


def test_reports_member_key_changes_since_roots_epoch() -> None:
    coalition = MemoryCoalition()
    north = coalition[NORTH]
    members = tuple(
        msgspec.structs.replace(member, keys=(*member.keys, derive_test_key("spare").public_key))
        if member.id == NORTH
        else member
        for member in north.record_set.epoch.body.members
    )
    north.record_set.adopt_epoch(build_next_epoch(coalition, START - 1, members=members))
    target = north.owner_policy(any_=("standing", START + YEAR))
    north.record_set.admit([target])
    data = export_bundle((target.id,), north.record_set).to_bytes()
    (changed,) = verify_bundle(data, build_genesis_roots(coalition), ENGINES).members_changed
    assert (changed.joined, changed.left, changed.new_keys) == ((), (), (NORTH,))


def test_late_commit_can_be_bundle_target() -> None:
    coalition = build_coalition_after_ballot()
    north = coalition[NORTH]
    (late_commit,) = sign_ballot_commits(coalition, north.record_set.epoch.verified.record, (BOARD,))
    coalition.distribute_records(late_commit, recipients=(NORTH,))
    data = export_bundle((late_commit.id,), north.record_set).to_bytes()
    assert len(decode_bundle(data).records) == 3
    assert verify_bundle(data, build_genesis_roots(coalition), ENGINES).targets[0]["kind"] == "commit"


def test_rejects_bundle_with_missing_or_extra_commits() -> None:
    """One commit less, one too many, and one of another ballot."""
    coalition = build_coalition_after_ballot()
    north = coalition[NORTH]
    epoch = coalition[NORTH].record_set.epoch
    materialization = north.record_materialization(obtain_permit(coalition, north.intent("patients")))
    bundle = export_bundle((materialization.id,), north.record_set)
    others = tuple(record for record in bundle.records if record.id != epoch.commits[0].id)
    assert len(others) == len(bundle.records) - 1
    record, member = epoch.verified.record, epoch.commits[0].header.member
    fourth_commits = sign_ballot_commits(
        coalition, record, tuple(coalition.members.keys() - {c.header.member for c in epoch.commits})
    )
    (late_commit,) = sign_ballot_commits(coalition, record, (member,), ballot=99)
    for records, reason in (
        (others, "epoch_uncommitted"),
        ((*others, late_commit), "epoch_uncommitted"),
        ((*bundle.records, *fourth_commits), "record_foreign"),
        ((*bundle.records, late_commit), "record_foreign"),
    ):
        changed = replace(bundle, records=tuple(sorted(records, key=lambda record: record.id)))
        with pytest.raises(VerificationError) as caught:
            verify_bundle(changed.to_bytes(), build_genesis_roots(coalition), ENGINES)
        assert caught.value.reason == reason
