"""Tests how recognition interacts with time, pruning, restores, previews, and membership changes."""

from __future__ import annotations

import pytest

from agents import CredentialHolder
from alliances import (
    REGION_POLICY,
    SMALL_GROUP_RULE,
    VOUCHER_RULE,
    Alliance,
    Region,
    build_recognition_entry,
    find_missing_voucher_causes,
    publish_cross_transition,
    set_up_carried_asset,
)
from comity.node import voucher_collector
from comity.node.client import NodeError, ReleaseRequest
from comity.node.client.command_schemas import VerificationRequest
from comity.node.clock import HOUR_S, SystemClock
from command_line import run_comity
from in_process_nodes import BackdatedStartClock
from node_barrier import settle
from study_coalitions import back_up_node, build_policy_toml, prune_decisions, restore_node, wait_until_truthy

pytestmark = pytest.mark.slow_file


@pytest.fixture
def after_hours(monkeypatch):
    """Sets the clocks of all nodes ahead."""
    monkeypatch.setattr(voucher_collector, "FULL_ROUND_INTERVAL_S", 0.0)
    monkeypatch.setattr(BackdatedStartClock, "now", lambda self: int(self.get_precise_time()))

    def set_clocks_ahead(hours):
        settle()
        monkeypatch.setattr(
            BackdatedStartClock,
            "get_precise_time",
            lambda self: SystemClock.get_precise_time(self) + hours * HOUR_S,
        )

    return set_clocks_ahead


def test_pruned_carrier_renews_voucher_which_expires_without_quorum(after_hours, study_harness):
    north, alliance, _ = set_up_carried_asset(study_harness)
    institute = alliance.institute
    clinic = north.members[1]
    for _ in range(3):
        north.pool_released_data()
    prune_decisions(study_harness, north.carrier)
    after_hours(13)
    wait_until_truthy(lambda: len(institute.list_records("alliance", "voucher")) == 2)
    clinic.stop()
    after_hours(25)
    institute.materialize("pooled", *alliance.inputs)
    after_hours(38)
    wait_until_truthy(lambda: find_missing_voucher_causes(institute, "pooled", *alliance.inputs))
    study_harness.start(clinic)
    assert institute.step("pooled", *alliance.inputs).outcome == "execute"


@pytest.mark.parametrize("source", ["secret_pool", "north1.example/secret_released"])
def test_restored_carrier_revokes_and_can_taint_transfers_since_backup(study_harness, source):
    north, alliance, _ = set_up_carried_asset(study_harness)
    institute = alliance.institute
    file = back_up_node(north.carrier)
    north.pool_released_data()
    north.carrier.materialize("regional", source)
    institute.materialize("pooled", *alliance.inputs)
    restore_node(study_harness, north.carrier, file)
    for name, count in (("north", 5), ("alliance", 2)):
        wait_until_truthy(
            lambda name=name, count=count: len(north.carrier.list_records(name, "actuation")) >= count
        )
    wait_until_truthy(lambda: find_missing_voucher_causes(institute, "pooled", *alliance.inputs))
    assert "crossing_lost" in wait_until_truthy(
        lambda: find_missing_voucher_causes(north.carrier, "pooled", "regional")
    )
    output = north.carrier.run_for_output("why", "regional", status=None)
    assert ("no valid voucher" in output, "[crossing_lost]" in output) == (True, True), output
    assert not institute.get_latest_version("pooled")["marks"]
    north.members[1].reader().publish_verification(VerificationRequest("secret_released", "failed"))
    wait_until_truthy(lambda: institute.get_latest_version("pooled")["marks"])
    assert "data that north0.example imported from another coalition" in institute.run_for_output(
        "why", *alliance.inputs, status=None
    )


def test_result_moves_from_alliance_to_region_and_back(study_harness):
    north, alliance, _ = set_up_carried_asset(study_harness)
    institute = alliance.institute
    carrier = north.carrier
    institute.materialize("pooled", *alliance.inputs)
    entry = build_recognition_entry(
        study_harness, institute, "alliance", 'pooled = "regional", location = "place"'
    )
    study_harness.change_policy("north", north.members, REGION_POLICY + entry, SMALL_GROUP_RULE)
    region = carrier.reader("north").get_status()["coalition"]
    north.publish_cross_transitions(region, "*/**")
    publish_cross_transition(institute, "alliance", region, "*/**")
    wait_until_truthy(lambda: carrier.reader("alliance").list_transitions())
    carrier.materialize("secret_released", f"{institute.name}/pooled")
    north.members[1].materialize("secret_pool", f"{carrier.name}/secret_released")
    return_step = ("regional", "north1.example/secret_pool")
    wait_until_truthy(lambda: "owner_not_agreed" in find_missing_voucher_causes(carrier, *return_step))
    transition = publish_cross_transition(institute, "alliance", alliance.id)
    wait_until_truthy(lambda: carrier.step(*return_step).outcome == "execute")
    carrier.materialize(*return_step)
    institute.comity("transition", "withdraw", transition)
    wait_until_truthy(lambda: find_missing_voucher_causes(institute, "pooled", *alliance.inputs))


def test_new_member_receives_vouchers_and_dismissing_owner_invalidates_them(study_harness):
    north, alliance, _ = set_up_carried_asset(study_harness)
    north.carrier.comity("preview", "start", "pr-1", "--class", "data-steward")
    north.carrier.materialize("regional", "secret_pool", credential="preview/pr-1")
    north.carrier.comity("preview", "end", "pr-1")
    invitee = study_harness.member("newcomer.example")
    file = study_harness.directory / "admit.toml"
    alliance.institute.comity("coalition", "admit", invitee.home / "card.toml", "--out", file)
    study_harness.join(file, [*alliance.members, invitee])
    invitee.materialize("pooled", *alliance.inputs)
    file = study_harness.directory / "dismiss.toml"
    north.carrier.comity("coalition", "dismiss", "north1.example", "--out", file, "--coalition", "north")
    north.members[1].comity("coalition", "sign", file)
    north.carrier.comity("coalition", "join", file)
    wait_until_truthy(lambda: find_missing_voucher_causes(invitee, "pooled", *alliance.inputs))


@pytest.mark.quick
def test_voucher_revocation_survives_pruning_while_member_is_offline(after_hours, study_harness):
    north, alliance, (transition,) = set_up_carried_asset(study_harness)
    carrier = north.carrier
    for _ in range(2):
        north.pool_released_data()
        carrier.materialize("regional", "secret_pool")
    assert "no valid voucher" not in carrier.run_for_output("why", "regional")
    alliance.institute.stop()
    north.members[1].comity("transition", "withdraw", transition)
    wait_until_truthy(lambda: len(carrier.list_records("alliance", "revocation")) == 3)
    assert "[owner_not_agreed]" in carrier.run_for_output("why", "regional")
    prune_decisions(study_harness, carrier)
    listed = ("credential", "revocations", "--coalition", "alliance")
    assert carrier.run_for_output(*listed).count("not yet effective") == 3
    after_hours(25)
    assert carrier.run_for_output(*listed).count("the voucher has expired") == 3


def test_carrier_revokes_voucher_signed_with_its_previous_key(study_harness):
    north, alliance, (transition,) = set_up_carried_asset(study_harness)
    north.carrier.comity("key", "renew")
    study_harness.restart(north.carrier)
    alliance.institute.materialize("pooled", *alliance.inputs)
    north.members[1].comity("transition", "withdraw", transition)
    wait_until_truthy(lambda: find_missing_voucher_causes(alliance.institute, "pooled", *alliance.inputs))


def test_carrier_with_internal_rules_combines_two_regions_and_forwards_result(study_harness):
    north = Region.create(study_harness, "north", 2)
    south = Region.create(study_harness, "south", 2)
    alliance = Alliance.create(study_harness, north, south)
    carrier = north.carrier
    ministry = study_harness.member("ministry.example")
    study_harness.create_coalition("home", [carrier], build_policy_toml({"*/**": "pooled"}))
    text = build_policy_toml(
        {"*/national": "pooled"}, more=build_recognition_entry(study_harness, carrier, "alliance")
    )
    nation = study_harness.create_coalition("nation", [carrier, ministry], text, VOUCHER_RULE)
    publish_cross_transition(south.carrier, "alliance", nation, "*/national")
    for region in (north, south):
        region.pool_released_data()
        region.publish_cross_transitions(alliance.id)
        region.publish_cross_transitions(nation, "*/national")
        region.carrier.materialize("regional", "secret_pool")
    carrier.materialize("pooled", *alliance.inputs)
    assert len(carrier.get_latest_version("pooled", "alliance")["vouched"]) == 2
    wait_until_truthy(
        lambda: carrier.bridge.explain(carrier.build_step_request("national", "pooled")).outcome == "execute"
    )
    copy = ReleaseRequest(carrier.materialize("national", "pooled").actuation, ministry.name)
    assert carrier.bridge.check_release(copy).allowed

    CredentialHolder.create(carrier, "agent").issue_credential("--read", "*/regional", "--coalition", "north")
    north_bytes = b"".join(record.to_bytes() for record in carrier.list_records("north"))
    assert (b"_extracts/north1.example/regional" in north_bytes, b"south" in north_bytes) == (True, False)
    assert not any(b"north1" in record.to_bytes() for record in carrier.list_records("nation"))
    north.members[1].reader().publish_verification(VerificationRequest("secret_released", "failed"))
    wait_until_truthy(lambda: carrier.get_latest_version("national", "nation")["marks"])
    wait_until_truthy(lambda: carrier.list_records("alliance", "revocation"))
    with pytest.raises(NodeError, match=r"north0\.example/regional has no valid voucher from north"):
        carrier.step("national", "pooled")
    wait_until_truthy(lambda: not carrier.bridge.check_release(copy).allowed)


def test_every_owner_must_consent_to_transfer_and_to_copy_in_alliance(study_harness):
    north = Region.create(study_harness, "north")
    release = '[[releases]]\ndata_class = "regional"\nrecipients = ["institute.example"]\n'
    study_harness.change_policy("north", north.members, REGION_POLICY + release)
    alliance = Alliance.create(study_harness, north)
    north.pool_released_data()
    with pytest.raises(
        NodeError, match=r"north1\.example, which has not .* Consent is also missing from north2\.example"
    ):
        north.carrier.step("regional", "secret_pool")
    transitions = north.publish_cross_transitions(alliance.id)
    copy = ReleaseRequest(north.carrier.materialize("regional", "secret_pool").actuation, "institute.example")
    for owner in north.members[1:]:
        assert not north.carrier.bridge.check_release(copy).allowed
        rows = north.carrier.comity("release", "list", "--coalition", "north")
        waiting = [(row["asset"], row["to"]) for row in rows if owner.name in row["who"]]
        assert waiting == [(*alliance.inputs, "institute.example")]
        owner.comity("release", "approve", *alliance.inputs, "--to", "institute.example", "--accept-loss")
    wait_until_truthy(lambda: north.carrier.bridge.check_release(copy).allowed)
    north.members[1].comity("transition", "withdraw", transitions[0])
    (cause,) = wait_until_truthy(lambda: north.carrier.bridge.check_release(copy).causes)
    assert (cause.code, cause.parameters["owner"]) == ("copy_not_agreed", "north1.example")


def test_extra_carrier_step_cannot_bypass_region_release_approval(study_harness):
    north = Region.create(study_harness, "north", 2)
    per_version_release = (
        '[[releases]]\ndata_class = "{}"\nrecipients = ["*"]\napprovals = ["officer"]\neach_version = true\n'
    )
    unrestricted_release = '[[releases]]\ndata_class = "released"\nrecipients = ["*"]\n'
    study_harness.change_policy(
        "north", north.members, REGION_POLICY + per_version_release.format("regional") + unrestricted_release
    )
    alliance = Alliance.create(study_harness, north)
    carrier = north.carrier
    north.pool_released_data()
    (transition,) = north.publish_cross_transitions(alliance.id)

    def build_copy_request(*step):
        return ReleaseRequest(carrier.materialize(*step).actuation, "institute.example", copying=True)

    assert not carrier.bridge.check_release(build_copy_request("regional", "secret_pool")).allowed
    assert not carrier.bridge.check_release(build_copy_request("notes", "regional")).allowed

    rules = per_version_release.format("pooled") + unrestricted_release.replace('"released"', '"notes"')
    study_harness.change_policy("alliance", alliance.members, alliance.text + rules, VOUCHER_RULE)
    north.members[1].comity("release", "approve", *alliance.inputs, "--to", "*")
    copy = build_copy_request("regional", "secret_pool")
    wait_until_truthy(lambda: len(carrier.bridge.check_release(copy).causes) == 2)
    north.members[1].comity("transition", "withdraw", transition)
    wait_until_truthy(lambda: len(carrier.bridge.check_release(copy).causes) == 3)
    for name, left in (("north", 1), ("alliance", 0)):
        run_comity("key", "new", key := study_harness.directory / f"officer-{name}")
        who = ("--subject", f"operator/{name}", "--kind", "person", "--public", f"{key}.pub.json")
        permissions = ("--class", "officer", "--action", "approve", "--asset", "*/**", "--coalition", name)
        credential = carrier.comity("credential", "issue", *who, *permissions)["record"]
        output = carrier.run_for_output(
            "release", "approve", "regional", "--key", key, "--credential", credential, "--yes"
        )
        assert (output.count("--coalition"), output.count("--coalition alliance")) == (left, left), output
    north.publish_cross_transitions(alliance.id, "*/**")
    assert carrier.bridge.check_release(copy).allowed
    assert "operator/north" in carrier.run_for_output("uses", "regional", "--coalition", "alliance")
    assert carrier.bridge.check_release(build_copy_request("notes", "regional")).allowed


@pytest.mark.parametrize("is_copied", [False, True])
def test_after_consent_withdrawal_result_is_released_only_to_holders_of_input(study_harness, is_copied):
    north, alliance, (transition,) = set_up_carried_asset(study_harness)
    carrier = north.carrier
    to = alliance.institute.name
    copy = ReleaseRequest(
        carrier.get_latest_version("regional", "alliance")["actuation"], to, copying=is_copied
    )
    carrier.materialize("pooled", "regional")
    result = ReleaseRequest(carrier.materialize("notes", "pooled").actuation, to)
    assert all(carrier.bridge.check_release(request).allowed for request in (copy, result))
    north.members[1].comity("transition", "withdraw", transition)
    wait_until_truthy(lambda: not carrier.bridge.check_release(copy).allowed)
    assert carrier.bridge.check_release(result).allowed == is_copied
