"""Recognition between whole nodes: vouchers are collected, shown, renewed and withdrawn."""

from __future__ import annotations

import csv
import json

import pytest

from alliances import (
    ADMITTED,
    IN_ALLIANCE,
    IN_REGION,
    SMALL_GROUPS,
    Alliance,
    Region,
    agree,
    carried,
    causes,
    lacks,
    real_studies,
    recognising,
)
from comity.node.client import NodeError
from comity.node.client.step_schemas import VerificationRequest
from comity.protocol.decision_inputs.vouchers import VOUCHED
from comity.protocol.serialization.body_decoding import decode_body
from command_line import comity
from studies import BASE, backup, eventually, policy, restore

pytestmark = pytest.mark.slow_file


def test_a_result_is_pooled_over_two_regions_verified_and_marked(tmp_path):
    """Each node is a process."""
    with real_studies() as here:
        north, south = Region.founded(here, "north", 2), Region.founded(here, "south")
        alliance = Alliance.founded(here, north, south, later=True)
        institute = alliance.institute
        for region in (north, south):
            region.pool()
            region.agree(alliance.id)
            region.carrier.make("regional", "secret_pool")
        institute.make("pooled", *alliance.inputs)

        bundle, roots = tmp_path / "pooled.bundle", tmp_path / "roots.toml"
        institute.comity("lineage", "export", "pooled", "--out", bundle)
        institute.comity("coalition", "roots", "--out", roots)
        said = comity("verify", bundle, "--roots", roots, "--json", status=0).json
        assert (said["level"], said["crossed_into"]) == ("re-judged", [])
        assert [(each["name"], each["signers"]) for each in said["vouched"]] == [
            (region.name, [each.name for each in region.members]) for region in (north, south)
        ]
        assert b"secret" not in bundle.read_bytes()
        assert not any(b"secret_" in file.read_bytes() for file in institute.home.rglob("*.sqlite*"))

        south.members[2].reader().publish_verification(VerificationRequest("secret_released", "failed"))
        eventually(lambda: institute.version("pooled")["marks"])
        said = eventually(lambda: lacks(institute, "pooled", *alliance.inputs))
        assert "south0.example/regional has no valid voucher from south" in said["voucher_missing"]


def test_why_lineage_and_the_report_name_the_quorum(here, tmp_path):
    north, alliance, _ = carried(here)
    institute, sentence = alliance.institute, "signed by 2 of 2 members: north0.example, north1.example"
    institute.make("pooled", *alliance.inputs)
    state = institute.version("pooled")["governance"]
    assert [each["code"] for each in state["restrictions"]] == ["min_group_rows"]
    assert [each.partition(".")[0] for each in state["owners"]] == ["institute", "north", "north0"]
    assert sentence in institute.says("why", "pooled")
    shown = institute.says("lineage", "show", "pooled")
    assert (shown.count(sentence), "derived from internal data" in shown) == (2, False)
    assert "fingerprint (confirm it" in institute.says("coalition", "show", "--full")
    report, roots = tmp_path / "report", tmp_path / "roots.toml"
    institute.comity("audit", "--out", report)
    institute.comity("coalition", "roots", "--out", roots)
    comity("verify", report, "--roots", roots, status=0)
    rows = csv.DictReader((report / "decisions.csv").read_text(encoding="utf-8-sig").splitlines())
    assert {
        row["asset"]: row["vouched_by"].rpartition(": ")[2] for row in rows if row["decision"]
    } == dict.fromkeys((*alliance.inputs, "institute.example/pooled"), "north0.example north1.example")
    observations = north.members[1].records("north", "observation")
    words = [record.header for record in observations if decode_body(record).claim == VOUCHED]
    assert {word.outcome for word in words if word.member == "north1.example"} == {"observed"}
    north.members[1].comity("audit", "--out", tmp_path / "of-the-region")
    for member, is_told in zip(north.members, (False, True), strict=True):
        said = member.says("uses", "north1.example/secret_released", "--made", "--coalition", "north")
        assert ("transferring data to other coalitions" in said) == is_told


def test_the_answer_says_whose_votes_are_missing_and_the_node_goes_on_by_itself(here):
    north, _, _ = carried(here, 3)
    north.carrier.make("secret_pool", "north1.example/secret_released")
    north.members[2].stop()
    eventually(lambda: north.carrier.reader("north").get_status()["reachable"] == 2)
    form = north.carrier.form("regional", "secret_pool", wait_s=0.3)
    said = eventually(lambda: causes(north.carrier.bridge.submit_step(form)).get("voucher_votes_missing"))
    assert said.endswith("3 members of north, and the following have not signed: north2.example (silent)")
    here.start(north.members[2])
    eventually(lambda: north.carrier.bridge.submit_step(form).outcome == "execute")


def test_an_owner_ends_its_agreement_and_gives_it_again(here):
    north, alliance, (agreed,) = carried(here)
    north.members[1].comity("transition", "withdraw", agreed)
    eventually(lambda: lacks(alliance.institute, "pooled", *alliance.inputs))
    assert (
        "north1.example has not consented"
        in lacks(north.carrier, "pooled", *alliance.inputs)["owner_not_agreed"]
    )
    with pytest.raises(NodeError, match="has not consented"):
        north.carrier.step("regional", "secret_pool")
    agree(north.members[1], "north", alliance.id, "*/**")
    assert alliance.institute.step("pooled", *alliance.inputs).outcome == "execute"


def test_vouchers_outlive_a_restart_a_restore_and_a_change_of_the_region(here):
    north, alliance, _ = carried(here)
    institute, file = alliance.institute, backup(north.carrier)
    here.restart(institute)
    north.carrier.stop()
    here.start(north.carrier)
    restore(here, north.carrier, file)
    north.carrier.comity("node", "restore", "--confirm")
    here.until_all(north.carrier, "north")
    here.change(
        "north", north.members, policy({"*/secret_released": "released", "*/secret_pool": "regional"})
    )
    eventually(lambda: len(institute.records("alliance", "voucher")) == 2)
    here.until_all(institute, "alliance")
    institute.make("pooled", *alliance.inputs)
    assert [each["epoch"] for each in institute.version("pooled")["vouched"]] == [1]


@pytest.mark.quick
def test_members_end_a_recognition_by_a_change(here):
    north, alliance, _ = carried(here)
    site = here.site("alliance", policy(IN_ALLIANCE), ADMITTED)
    said = alliance.institute.says("policy", "publish", site / "policy.toml", "--out", site / "next.toml")
    assert "- recognition" in said
    north.carrier.comity("coalition", "sign", site / "next.toml")
    for member in alliance.members:
        member.comity("coalition", "join", site / "next.toml")
    form = alliance.institute.form("pooled", *alliance.inputs)
    assert "input_not_vouched" in causes(alliance.institute.bridge.explain(form))


@pytest.mark.quick
def test_a_class_without_a_translation_refuses_and_a_dry_run_collects_nothing(here):
    north = Region.founded(here, "north", 2)
    alliance = Alliance.founded(here, north)
    north.pool()
    north.agree(alliance.id)
    assert north.carrier.bridge.explain(north.carrier.form("regional", "secret_pool")).outcome == "execute"
    assert alliance.institute.records("alliance", "voucher", "recognised_epoch") == []
    entry = recognising(here, north.carrier, "north", 'other = "pooled"')
    here.change("alliance", alliance.members, policy(IN_ALLIANCE, more=entry), ADMITTED)
    said = causes(north.carrier.step("regional", "secret_pool"))["class_untranslated"]
    assert said.endswith("no mapping for these classes from north: place, regional")


def test_sealed_data_cross_only_into_a_coalition_that_seals_them(here):
    north, alliance, _ = carried(here)
    here.change("north", north.members, f'sealed = ["regional"]\n{IN_REGION}', SMALL_GROUPS)
    form = north.carrier.form("regional", "secret_pool")
    with pytest.raises(NodeError, match="is sealed in north, but the policy of alliance does not seal it"):
        north.carrier.bridge.submit_step(form)
    here.change("alliance", alliance.members, f'sealed = ["pooled"]\n{alliance.text}', ADMITTED)
    assert north.carrier.bridge.explain(form).outcome == "execute"


def test_rules_above_judge_the_translated_classes_of_columns(here):
    no_places = (
        '@id("places") @mode("restrict") @reason("place") forbid(principal, action == Action::"include",'
        ' resource is Column) when { resource.column_class == "location" };'
    )
    north, _, _ = carried(here, rules=ADMITTED + no_places)
    north.carrier.make("regional", "secret_pool", columns=["secret_ward", "age"])
    assert north.carrier.version("regional", "north")["columns"] == ["age"]


@pytest.mark.quick
def test_data_reach_a_third_level_only_with_the_agreement_of_the_first(here):
    north, alliance, _ = carried(here)
    institute, ministry = alliance.institute, here.member("ministry.example")
    institute.make("pooled", *alliance.inputs)
    text = policy({"*/national": "pooled"}, more=recognising(here, institute, "alliance"))
    nation = here.found("nation", [institute, ministry], text, ADMITTED)
    agree(north.carrier, "alliance", nation, "*/national")
    eventually(lambda: institute.reader("alliance").list_transitions())
    with pytest.raises(NodeError, match="no active voucher confirms that the data's owners consent"):
        institute.step("national", "pooled")
    north.agree(nation, "*/national")
    eventually(lambda: institute.bridge.explain(institute.form("national", "pooled")).outcome == "execute")
    institute.make("national", "pooled")
    assert [each["name"] for each in institute.version("national", "nation")["vouched"]] == ["alliance"]
    assert not any(b"north1" in each.to_bytes() for each in ministry.records("nation"))
    north.members[1].reader().publish_verification(VerificationRequest("secret_released", "failed"))
    eventually(lambda: institute.version("national", "nation")["marks"])


@pytest.mark.quick
@pytest.mark.parametrize(
    ("entry", "said"),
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
def test_a_wrong_entry_is_named_with_its_line(tmp_path, entry, said):
    digest = json.dumps("ab" * 32)
    roots = (
        f'name = "r"\ncoalition = {digest}\nepoch_number = 0\nepoch = {digest}\nmade = 2026-01-01T00:00:00Z\n'
    )
    for name, text in (
        ("r.toml", roots),
        ("policy.cedar", BASE),
        ("policy.toml", policy(IN_ALLIANCE, more=f"[[recognises]]\n{entry}\n")),
    ):
        (tmp_path / name).write_text(text)
    errors = comity("policy", "lint", tmp_path / "policy.toml", status=2).errors
    assert said in " ".join(errors.split())
    assert "policy.toml:" in errors
