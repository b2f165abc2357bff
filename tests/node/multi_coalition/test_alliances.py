"""Tests recognition between coalitions with full nodes: collecting, showing, renewing, and revoking vouchers."""

from __future__ import annotations

import csv
import json

import pytest

from alliances import (
    ALLIANCE_ASSET_CLASSES,
    REGION_POLICY,
    SMALL_GROUP_RULE,
    VOUCHER_RULE,
    Alliance,
    Region,
    build_recognition_entry,
    describe_causes,
    find_missing_voucher_causes,
    publish_cross_transition,
    run_libp2p_studies,
    set_up_carried_asset,
)
from comity.node.client import NodeError
from comity.node.client.command_schemas import VerificationRequest
from comity.protocol.decision_inputs.vouchers import VOUCHED
from comity.protocol.serialization.body_decoding import decode_body
from command_line import run_comity
from node_barrier import UNTIL_SETTLED_S
from study_coalitions import BASE, back_up_node, build_policy_toml, restore_node, wait_until_truthy

pytestmark = pytest.mark.slow_file


def test_result_from_two_regions_verifies_and_becomes_tainted(tmp_path):
    """Each node is a process."""
    with run_libp2p_studies() as harness:
        north = Region.create(harness, "north", 2)
        south = Region.create(harness, "south")
        alliance = Alliance.create(harness, north, south, later=True)
        institute = alliance.institute
        for region in (north, south):
            region.pool_released_data()
            region.publish_cross_transitions(alliance.id)
            region.carrier.materialize("regional", "secret_pool")
        institute.materialize("pooled", *alliance.inputs)

        bundle = tmp_path / "pooled.bundle"
        roots = tmp_path / "roots.toml"
        institute.comity("lineage", "export", "pooled", "--out", bundle)
        institute.comity("coalition", "roots", "--out", roots)
        report = run_comity("verify", bundle, "--roots", roots, "--json", status=0).json
        assert (report["level"], report["crossed_into"]) == ("re-judged", [])
        assert [(voucher["name"], voucher["signers"]) for voucher in report["vouched"]] == [
            (region.name, [member.name for member in region.members]) for region in (north, south)
        ]
        assert b"secret" not in bundle.read_bytes()
        assert not any(b"secret_" in file.read_bytes() for file in institute.home.rglob("*.sqlite*"))

        south.members[2].reader().publish_verification(VerificationRequest("secret_released", "failed"))
        wait_until_truthy(lambda: institute.get_latest_version("pooled")["marks"])
        report = wait_until_truthy(lambda: find_missing_voucher_causes(institute, "pooled", *alliance.inputs))
        assert "south0.example/regional has no valid voucher from south" in report["voucher_missing"]


def test_why_lineage_and_report_list_voucher_signers(study_harness, tmp_path):
    north, alliance, _ = set_up_carried_asset(study_harness)
    institute = alliance.institute
    sentence = "signed by 2 of 2 members: north0.example, north1.example"
    institute.materialize("pooled", *alliance.inputs)
    state = institute.get_latest_version("pooled")["governance"]
    assert [restriction["code"] for restriction in state["restrictions"]] == ["min_group_rows"]
    assert [owner.partition(".")[0] for owner in state["owners"]] == ["institute", "north", "north0"]
    assert sentence in institute.run_for_output("why", "pooled")
    lineage_output = institute.run_for_output("lineage", "show", "pooled")
    assert (lineage_output.count(sentence), "derived from internal data" in lineage_output) == (2, False)
    assert "fingerprint (confirm it" in institute.run_for_output("coalition", "show", "--full")
    report = tmp_path / "report"
    roots = tmp_path / "roots.toml"
    institute.comity("audit", "--out", report)
    institute.comity("coalition", "roots", "--out", roots)
    run_comity("verify", report, "--roots", roots, status=0)
    rows = csv.DictReader((report / "decisions.csv").read_text(encoding="utf-8-sig").splitlines())
    assert {
        row["asset"]: row["vouched_by"].rpartition(": ")[2] for row in rows if row["decision"]
    } == dict.fromkeys((*alliance.inputs, "institute.example/pooled"), "north0.example north1.example")
    observations = north.members[1].list_records("north", "observation")
    voucher_headers = [record.header for record in observations if decode_body(record).claim == VOUCHED]
    assert {word.outcome for word in voucher_headers if word.member == "north1.example"} == {"observed"}
    north.members[1].comity("audit", "--out", tmp_path / "of-the-region")
    for member, is_informed in zip(north.members, (False, True), strict=True):
        output = member.run_for_output(
            "uses", "north1.example/secret_released", "--downstream", "--coalition", "north"
        )
        assert ("transferring data to other coalitions" in output) == is_informed


def test_response_lists_missing_voucher_signers_and_node_retries(study_harness):
    north, _, _ = set_up_carried_asset(study_harness, 3)
    north.carrier.materialize("secret_pool", "north1.example/secret_released")
    north.members[2].stop()
    wait_until_truthy(lambda: north.carrier.reader("north").get_status()["reachable"] == 2)
    request = north.carrier.build_step_request("regional", "secret_pool", wait_s=UNTIL_SETTLED_S)
    message = wait_until_truthy(
        lambda: describe_causes(north.carrier.bridge.submit_step(request)).get("voucher_votes_missing")
    )
    assert message.endswith("3 members of north, and the following have not signed: north2.example (silent)")
    study_harness.start(north.members[2])
    wait_until_truthy(lambda: north.carrier.bridge.submit_step(request).outcome == "execute")


def test_owner_can_withdraw_and_regrant_consent(study_harness):
    north, alliance, (transition,) = set_up_carried_asset(study_harness)
    north.members[1].comity("transition", "withdraw", transition)
    wait_until_truthy(lambda: find_missing_voucher_causes(alliance.institute, "pooled", *alliance.inputs))
    assert (
        "north1.example has not consented"
        in find_missing_voucher_causes(north.carrier, "pooled", *alliance.inputs)["owner_not_agreed"]
    )
    with pytest.raises(NodeError, match="has not consented"):
        north.carrier.step("regional", "secret_pool")
    publish_cross_transition(north.members[1], "north", alliance.id, "*/**")
    assert alliance.institute.step("pooled", *alliance.inputs).outcome == "execute"


def test_vouchers_survive_restart_restore_and_new_region_epoch(study_harness):
    north, alliance, _ = set_up_carried_asset(study_harness)
    institute = alliance.institute
    file = back_up_node(north.carrier)
    study_harness.restart(institute)
    north.carrier.stop()
    study_harness.start(north.carrier)
    restore_node(study_harness, north.carrier, file)
    north.carrier.comity("node", "restore", "--confirm")
    study_harness.wait_until_connected(north.carrier, "north")
    study_harness.change_policy(
        "north",
        north.members,
        build_policy_toml({"*/secret_released": "released", "*/secret_pool": "regional"}),
    )
    wait_until_truthy(lambda: len(institute.list_records("alliance", "voucher")) == 2)
    study_harness.wait_until_connected(institute, "alliance")
    institute.materialize("pooled", *alliance.inputs)
    assert [voucher["epoch"] for voucher in institute.get_latest_version("pooled")["vouched"]] == [1]


@pytest.mark.quick
def test_policy_change_removes_recognition(study_harness):
    north, alliance, _ = set_up_carried_asset(study_harness)
    site = study_harness.write_policy_files(
        "alliance", build_policy_toml(ALLIANCE_ASSET_CLASSES), VOUCHER_RULE
    )
    output = alliance.institute.run_for_output(
        "policy", "publish", site / "policy.toml", "--out", site / "next.toml"
    )
    assert "- recognition" in output
    north.carrier.comity("coalition", "sign", site / "next.toml")
    for member in alliance.members:
        member.comity("coalition", "join", site / "next.toml")
    request = alliance.institute.build_step_request("pooled", *alliance.inputs)
    assert "input_not_vouched" in describe_causes(alliance.institute.bridge.explain(request))


@pytest.mark.quick
def test_unmapped_class_is_refused_and_explain_collects_no_voucher(study_harness):
    north = Region.create(study_harness, "north", 2)
    alliance = Alliance.create(study_harness, north)
    north.pool_released_data()
    north.publish_cross_transitions(alliance.id)
    assert (
        north.carrier.bridge.explain(north.carrier.build_step_request("regional", "secret_pool")).outcome
        == "execute"
    )
    assert alliance.institute.list_records("alliance", "voucher", "recognised_epoch") == []
    entry = build_recognition_entry(study_harness, north.carrier, "north", 'other = "pooled"')
    study_harness.change_policy(
        "alliance", alliance.members, build_policy_toml(ALLIANCE_ASSET_CLASSES, more=entry), VOUCHER_RULE
    )
    message = describe_causes(north.carrier.step("regional", "secret_pool"))["class_untranslated"]
    assert message.endswith("no mapping for these classes from north: place, regional")


def test_sealed_data_moves_only_to_coalition_that_also_seals_it(study_harness):
    north, alliance, _ = set_up_carried_asset(study_harness)
    study_harness.change_policy(
        "north", north.members, f'sealed = ["regional"]\n{REGION_POLICY}', SMALL_GROUP_RULE
    )
    request = north.carrier.build_step_request("regional", "secret_pool")
    with pytest.raises(NodeError, match="is sealed in north, but the policy of alliance does not seal it"):
        north.carrier.bridge.submit_step(request)
    study_harness.change_policy(
        "alliance", alliance.members, f'sealed = ["pooled"]\n{alliance.text}', VOUCHER_RULE
    )
    assert north.carrier.bridge.explain(request).outcome == "execute"


def test_alliance_rules_evaluate_mapped_column_classes(study_harness):
    no_places_rule = (
        '@id("places") @mode("restrict") @reason("place") forbid(principal, action == Action::"include",'
        ' resource is Column) when { resource.column_class == "location" };'
    )
    north, _, _ = set_up_carried_asset(study_harness, rules=VOUCHER_RULE + no_places_rule)
    north.carrier.materialize("regional", "secret_pool", columns=["secret_ward", "age"])
    assert north.carrier.get_latest_version("regional", "north")["columns"] == ["age"]


@pytest.mark.quick
def test_data_reaches_third_coalition_only_with_original_owners_consent(study_harness):
    north, alliance, _ = set_up_carried_asset(study_harness)
    institute = alliance.institute
    ministry = study_harness.member("ministry.example")
    institute.materialize("pooled", *alliance.inputs)
    text = build_policy_toml(
        {"*/national": "pooled"}, more=build_recognition_entry(study_harness, institute, "alliance")
    )
    nation = study_harness.create_coalition("nation", [institute, ministry], text, VOUCHER_RULE)
    publish_cross_transition(north.carrier, "alliance", nation, "*/national")
    wait_until_truthy(lambda: institute.reader("alliance").list_transitions())
    with pytest.raises(NodeError, match="no active voucher confirms that the data's owners consent"):
        institute.step("national", "pooled")
    north.publish_cross_transitions(nation, "*/national")
    wait_until_truthy(
        lambda: (
            institute.bridge.explain(institute.build_step_request("national", "pooled")).outcome == "execute"
        )
    )
    institute.materialize("national", "pooled")
    assert [voucher["name"] for voucher in institute.get_latest_version("national", "nation")["vouched"]] == [
        "alliance"
    ]
    assert not any(b"north1" in record.to_bytes() for record in ministry.list_records("nation"))
    north.members[1].reader().publish_verification(VerificationRequest("secret_released", "failed"))
    wait_until_truthy(lambda: institute.get_latest_version("national", "nation")["marks"])


@pytest.mark.quick
@pytest.mark.parametrize(
    ("entry", "expected"),
    [
        ('roots = "missing.toml"\nclasses = { a = "b" }', "missing.toml"),
        ('roots = "policy.toml"\nclasses = { a = "b" }', "roots"),
        (
            'roots = "r.toml"\nclasses = { a = "B" }',
            "a table that maps the other coalition's classes to yours",
        ),
        ('roots = "r.toml"\nclasses = { a = "b" }\ntier = 4', "a trust tier from 0 to 3"),
        ('roots = "r.toml"\nclasses = { a = "b" }\nuntil = "soon"', "a date without quotes"),
        (
            'roots = "r.toml"\nclasses = { a = "b" }\n[[recognises]]\nroots = "r.toml"\nclasses = { a = "b" }',
            "already",
        ),
    ],
)
def test_invalid_recognition_entry_error_includes_location(tmp_path, entry, expected):
    digest = json.dumps("ab" * 32)
    roots = (
        f'name = "r"\ncoalition = {digest}\nepoch_number = 0\nepoch = {digest}\nmade = 2026-01-01T00:00:00Z\n'
    )
    for name, text in (
        ("r.toml", roots),
        ("policy.cedar", BASE),
        ("policy.toml", build_policy_toml(ALLIANCE_ASSET_CLASSES, more=f"[[recognises]]\n{entry}\n")),
    ):
        (tmp_path / name).write_text(text)
    errors = run_comity("policy", "lint", tmp_path / "policy.toml", status=2).errors
    assert expected in " ".join(errors.split())
    assert "policy.toml:" in errors
