"""Tests every cell of the access check table with full nodes, by violating a condition and trying every use.

The expected results are written by hand. All rows share one deployment, so each scenario undoes its own changes.
"""

from __future__ import annotations

import time
from contextlib import contextmanager
from typing import get_args

import msgspec
import pytest

from access_check_clinic import HOME_RULES, AccessCheckClinic, build_clinic_policy, build_release_entry
from comity.attestation.authority.authoring import NO_SALT
from comity.node.access_checks.condition_table import CONDITION_TABLE
from comity.node.access_checks.request import AccessKind
from comity.node.client.command_schemas import VerificationRequest
from comity.node.client.step_schemas import CheckRequest
from comity.node.node_dir.node_directory import NodeDirectory
from comity.protocol.exchange.sealing import encode_recipient_statement
from older_stores import execute_sql
from shifted_clock import ShiftedClock
from study_coalitions import (
    INSTITUTE,
    NORTH,
    SOUTH,
    back_up_node,
    build_asset_rule,
    build_policy_toml,
    restore_node,
    run_study_harness,
    wait_until_truthy,
)

pytestmark = pytest.mark.xdist_group("cells")

# `+`: the other side receives it. The last three columns are `copy`, `partner_key` and `fetch` for a result.
CELLS = """
                                     read check copy own_key partner_key fetch values look extract delivery voucher rollback start finish result_copy result_key result_fetch
all_are_met                          +    +     +    +       +           +     +      +    +       +        +       +        +     +      +           +          +
check_not_invalidated                -    -     -    -       -           -     -      -    -       -        -       -        -     -      -           -          -
check_no_failed_asset_checks         -    +     -    -       -           -     -      -    -       -        -       -        -     -      -           -          -
check_not_out_of_date                -    -     -    -       -           -     -      -    -       -        -       -        -     -      -           -          -
check_current_rules_not_stricter     +    +     -    +       -           -     +      -    -       -        +       -        +     +      -           -          -
check_applied_filter_lists_current   +    +     -    +       -           -     -      -    -       -        -       +        -     +      -           -          -
check_sealed_if_required             +    +     -    +       +           +     +      +    +       +        +       +        +     +      -           +          +
check_result_not_declined            +    +     +    +       +           +     +      +    +       +        +       +        +     +      -           -          -
check_result_is_current              +    +     +    +       +           +     +      -    -       +        +       +        +     +      -           +          +
check_result_was_copied              +    +     +    +       +           +     +      +    +       +        +       +        +     +      +           -          -
check_result_is_approved             +    +     +    +       +           +     +      +    +       +        +       +        +     +      -           +          +
check_release_covers_version         +    +     -    +       -           -     +      -    -       +        +       +        +     +      -           -          -
check_asset_is_approved              +    +     -    +       -           -     +      +    +       +        +       +        +     +      +           +          +
check_owner_consent                  +    +     -    +       -           -     +      +    +       +        +       +        +     +      -           -          -
check_cross_coalition_consent        +    +     -    +       -           -     +      +    +       +        +       +        +     +      +           +          +
check_receiver_is_member             +    +     -    +       -           -     +      +    -       +        +       +        +     +      -           -          -
check_asset_is_shared                +    +     +    +       +           -     +      +    +       +        +       +        +     +      +           +          -
check_node_may_sign                  +    -     -    -       -           -     -      -    -       -        -       -        -     -      -           -          -
check_permit_certificate             +    +     +    +       -           -     +      +    +       +        +       +        +     +      +           -          -
check_permit_epoch_is_current        +    +     +    -       -           -     -      -    -       +        +       +        -     +      -           -          -
check_permit_still_has_quorum        +    +     +    -       -           -     -      +    -       +        +       +        -     +      +           -          -
check_owner_policies_unchanged       +    +     +    -       -           -     -      -    -       +        +       +        -     +      -           -          -
check_no_adverse_records             +    +     +    -       -           -     -      +    -       +        +       +        -     -      +           -          -
check_restore_is_confirmed           +    +     -    -       -           -     -      -    -       -        -       +        -     +      -           -          -
check_share_confirmed_after_restore  +    +     -    -       -           -     -      -    -       -        -       +        -     +      -           -          -
check_permit_not_expired             +    +     +    -       -           -     +      +    -       +        +       +        -     +      +           -          -
check_work_may_continue              +    +     +    -       -           -     -      +    -       +        +       +        -     +      +           -          -
check_coalitions_available           -    -     -    -       -           -     -      -    -       -        -       -        -     -      -           -          -
check_lineage_is_valid               -    -     -    -       -           -     +      -    -       -        -       -        +     +      -           -          -
check_no_coalition_skipped           +    +     -    +       -           -     +      +    -       -        +       +        +     +      -           -          -
"""  # noqa: E501
COLUMNS, *LINES = (line.split() for line in CELLS.strip().splitlines())
EXPECTED = {scenario: dict(zip(COLUMNS, cells, strict=True)) for scenario, *cells in LINES}
# A look comes before the result's copy, and requests that have the members asked again come after the others.
ORDER = sorted(COLUMNS, key=lambda use: use in ("own_key", "extract", "finish", "rollback"))
# One restore makes both conditions false. tests/sharing tries a restore that stops only the fetch.
SCENES = [name for name in EXPECTED if name != "check_share_confirmed_after_restore"]
QUICK = ("check_current_rules_not_stricter", "check_not_invalidated", "check_applied_filter_lists_current")


@pytest.fixture(scope="module")
def clinic():
    with pytest.MonkeyPatch.context() as patch, run_study_harness(expected=("coalition_out",)) as harness:
        patch.setattr("comity.node.periodic_tasks.REFRESH_INTERVAL_S", 0.5)
        access_clinic = AccessCheckClinic(harness).set_up(patch)
        access_clinic.patch = patch
        yield access_clinic


def test_matrix_covers_every_condition_and_use():
    # This clinic has no answers. tests/node/pooling tries that condition.
    # The scene `check_applied_filter_lists_current` makes both conditions on lists false.
    # It has no export either. tests/steps/test_closed_exports.py tries one after a restore.
    # tests/sharing/test_release_gate.py covers unchecked files, and test_renamed_shares.py covers renames.
    # tests/sharing/test_opt_outs.py covers people who have opted out.
    without_scene = {
        "check_no_excluded_people",
        "check_no_protection_lost_by_rename",
        "check_file_was_checked",
        "check_query_response_receiver",
        "check_permit_filter_lists_current",
        "check_no_export_under_restored_rules",
    }
    assert {row.condition.__name__ for row in CONDITION_TABLE} - EXPECTED.keys() == without_scene
    assert EXPECTED["check_share_confirmed_after_restore"] == EXPECTED["check_restore_is_confirmed"]
    assert set(get_args(AccessKind)) <= set(COLUMNS)
    assert all(reason.endswith(".") for row in CONDITION_TABLE for reason in row.exempt.values())


@pytest.mark.slow
@pytest.mark.parametrize(
    "scenario", [pytest.param(name, marks=() if name in QUICK else pytest.mark.slow) for name in SCENES]
)
def test_recipient_receives_only_what_access_checks_allow(clinic, scenario):
    clinic.prepare()
    with contextmanager(globals()[scenario])(clinic):
        received = {use: "-+"[clinic.attempt_use(use)] for use in ORDER}
    mismatches = {
        use: clinic.refusals.get(use, sign)
        for use, sign in received.items()
        if sign != EXPECTED[scenario][use]
    }
    assert not mismatches


def all_are_met(_):
    yield


# The version


def check_not_invalidated(clinic):
    """Only the records at home are invalidated."""
    for version in (*map(clinic.find_home_record_id, clinic.versions.subjects[:3]), clinic.versions.earlier):
        clinic.north.reader("home").publish_verification(VerificationRequest(version, "failed"))
    yield


def check_no_failed_asset_checks(clinic):
    for asset, version in zip(
        ("regional", "result", "result", "spare"), clinic.versions.subjects, strict=True
    ):
        clinic.north.bridge.record_check(CheckRequest(asset, version, "has_rows", passed=False))
    yield


def check_not_out_of_date(clinic):
    clinic.write_withdrawal_list("p9")
    wait_until_truthy(lambda: "spare" in str(clinic.north.bridge.list_out_of_date_versions("store")))
    yield
    clinic.write_withdrawal_list()


def _under_other_rules(clinic, text, rules):
    """The partner's permits are of the alliance, and stay in force. The clinic's own steps ask again."""
    clinic.change_policy("home", [clinic.north], text, rules)
    clinic.request_permits()
    yield
    clinic.change_policy("home", [clinic.north], build_clinic_policy(), HOME_RULES)


def check_current_rules_not_stricter(clinic):
    masking_rule = '@mode("restrict") @reason("place") @obliges("fixed(columns=ward)")'
    rules = HOME_RULES + "".join(
        build_asset_rule(asset, masking_rule) for asset in ("regional", "result", "spare")
    )
    yield from _under_other_rules(clinic, build_clinic_policy(), rules)


def check_no_coalition_skipped(clinic):
    """The clinic founds one more coalition, whose policy has releases. The agent has no credential in it."""
    clinic.harness.create_coalition(
        "later",
        [clinic.north],
        build_policy_toml({"*/regional": "kept", "*/result": "kept"}, more=build_release_entry("kept")),
    )
    clinic.wait_for_peers()
    yield
    clinic.change_policy("later", [clinic.north], build_policy_toml({"*/other": "kept"}))


def check_applied_filter_lists_current(clinic):
    clinic.north.comity("audit-mode", "start", "people")
    yield
    clinic.north.comity("audit-mode", "end", "people")
    clinic.write_withdrawal_list()


def check_sealed_if_required(clinic):
    """The node's own files stay sealed. tests/sharing tries to fetch a version in clear."""
    clinic.north.comity("key", "unseal", clinic.store.base)
    yield


def check_lineage_is_valid(clinic):
    """The stores have lost the starts of the versions. So have the peers', from which the node would get them back."""
    peers = (clinic.south, clinic.institute)
    for member in (clinic.north, *peers):
        member.stop()
    newest = "SELECT id FROM records WHERE kind = 'start' AND member = ? ORDER BY rowid DESC LIMIT 8 OFFSET 2"
    lost = []
    for home in NodeDirectory(clinic.north.home).list_coalitions():
        lost += execute_sql(home.store, newest, NORTH)
    for member in (clinic.north, *peers):
        for home in NodeDirectory(member.home).list_coalitions():
            for (record,) in lost:
                execute_sql(home.store, "DELETE FROM records WHERE id = ?", record)
    for member in peers:
        clinic.harness.start(member)
    clinic.restart()
    yield


# Results


def check_result_not_declined(clinic):
    for version in (clinic.versions.copied_result, clinic.versions.waiting_result):
        clinic.decline_release(version)
    yield


def check_result_is_current(clinic):
    """The list has other content, and excludes nobody else."""
    clinic.write_withdrawal_list("nobody")
    yield
    clinic.write_withdrawal_list()


def check_result_was_copied(clinic):
    clinic.run_release_as_officer("withdraw", clinic.approvals[0])
    yield


def check_result_is_approved(clinic):
    clinic.run_release_as_officer("withdraw", clinic.approvals[1])
    yield


# The receiver


def check_release_covers_version(clinic):
    yield from _under_other_rules(clinic, build_clinic_policy(to=SOUTH), HOME_RULES)


def check_asset_is_approved(clinic):
    clinic.run_release_as_officer("withdraw", clinic.approval)
    clinic.approval = None
    yield


def check_owner_consent(clinic):
    for agreement in clinic.agreements.values():
        clinic.wait_for_record(clinic.south.comity("release", "withdraw", agreement)["record"])
    clinic.agreements.clear()
    yield


def check_cross_coalition_consent(clinic):
    """The results still go, because the institute has a copy of their input."""
    clinic.wait_for_record(clinic.south.comity("transition", "withdraw", clinic.crossing)["record"])
    yield
    clinic.consent_to_transfer()


def check_receiver_is_member(clinic):
    clinic.north.comity("coalition", "leave", "--immediately", "--coalition", "alliance")
    yield
    for home in NodeDirectory(clinic.north.home).list_coalitions():
        home.left_marker.unlink(missing_ok=True)


def check_asset_is_shared(clinic):
    clinic.share_assets("--stop")
    yield
    clinic.share_assets()


# The node


def check_node_may_sign(clinic):
    """As after a start on a disk that a witness has shown to be set back."""
    cores = [service.core for (member, _), service in clinic.services.items() if member == NORTH]
    for core in cores:
        core.was_disk_reverted = True
    yield
    for core in cores:
        core.was_disk_reverted = False


def check_coalitions_available(clinic):
    file = clinic.home.coalition
    original_bytes = file.read_bytes()
    clinic.north.stop()
    file.write_bytes(original_bytes[:200])
    clinic.restart()
    yield
    clinic.north.stop()
    file.write_bytes(original_bytes)
    clinic.restart()


def check_restore_is_confirmed(clinic):
    """The list is from before the restore, and so are the credentials of people and agents. Own permits end."""
    data = clinic.store.base.rename(clinic.harness.directory / "data")
    restore_node(clinic.harness, clinic.north, back_up_node(clinic.north))
    data.rename(clinic.store.base)
    clinic.wait_for_peers()
    yield
    clinic.north.comity("node", "restore", "--confirm")
    clinic.write_withdrawal_list()


# The permit


def check_permit_certificate(clinic):
    """The institute signs permits with its own vote alone."""

    def forge_frame(core, frame):
        permit = core.record_set.get(frame.permit)
        author = core.identity.signing_identity
        own_votes = tuple(vote for vote in permit.body.votes if core.record_set.get(vote).member == INSTITUTE)
        body = msgspec.structs.replace(permit.body, salt=NO_SALT, votes=own_votes)
        record = author.create_record("permit", body, permit.header.at, subject=permit.header.subject)
        signature = author.signer.sign(encode_recipient_statement(frame.recipient, record.id))
        records = (*frame.records, record.to_bytes())
        return msgspec.structs.replace(frame, permit=record.id, signature=signature, records=records)

    for asset, frame in clinic.frames.items():
        clinic.frames[asset] = clinic.call_with_core(
            INSTITUTE, "alliance", lambda core, frame=frame: forge_frame(core, frame)
        )
    yield


def check_permit_epoch_is_current(clinic):
    clinic.advance_alliance_epoch()
    yield


def check_permit_still_has_quorum(clinic):
    def create_second_vote(core):
        permit = core.record_set.get(clinic.frames["regional"].permit)
        (vote,) = (
            record for record in map(core.record_set.get, permit.body.votes) if record.member == INSTITUTE
        )
        body = msgspec.structs.replace(vote.body, salt=NO_SALT, expires=vote.body.expires - 1)
        return core.identity.signing_identity.create_record(
            "vote", body, vote.body.t, subject=vote.header.subject
        )

    vote = clinic.call_with_core(INSTITUTE, "alliance", create_second_vote)
    clinic.call_with_core(NORTH, "alliance", lambda core: core.admit_records([vote]))
    yield
    clinic.advance_alliance_epoch()


def check_owner_policies_unchanged(clinic):
    clinic.north.comity("owner-policy", "publish", "--consent", "*=live", "--coalition", "alliance")
    yield


def check_no_adverse_records(clinic):
    members = (clinic.north, clinic.institute)
    for member in members:
        credentials = member.reader("alliance").list_credentials()
        for row in credentials:
            if row["member"] == member.name and row["state"] == "in force":
                revoked = member.comity("credential", "revoke", row["credential"], "--coalition", "alliance")
    clinic.wait_for_record(revoked["record"], "alliance")
    yield
    automation = (
        "--kind",
        "automation",
        "--node-key",
        "--subject",
        "automation/dagster",
        "--class",
        "data-steward",
    )
    for member in members:
        member.comity("credential", "issue", *automation, "--coalition", "alliance")
    clinic.agent.issue_credential("--read", "regional", "--coalition", "alliance")


def check_work_may_continue(clinic):
    """All clocks jump past the end of the permits."""
    ShiftedClock(clinic.patch).second = clinic.begun.expires - int(time.time()) + 30
    yield


def check_permit_not_expired(clinic):
    """The same, and the list is asked for by work that has begun."""
    clinic.values_under = clinic.begun
    yield from check_work_may_continue(clinic)
