"""Tests copies that are made some time after their version was written, and how commands explain them."""

from __future__ import annotations

import re
from pathlib import Path
from typing import get_args

import pandas as pd
import pytest

import comity
from agents import CredentialHolder
from comity.node.access_checks.authorization import AccessGrant, authorize_access
from comity.node.access_checks.condition_table import CONDITION_TABLE
from comity.node.access_checks.request import AccessKind, AccessRequest
from comity.node.client import NodeError, StartRequest
from comity.node.client.command_schemas import VerificationRequest
from comity.node.client.governance_schemas import ReleaseRequest
from comity.node.client.step_schemas import RefusalRequest
from comity.node.clock import SystemClock
from comity.node.core.worker_thread import WorkerThread
from comity.protocol.errors import LocalProtocolError
from memory_coalition import FOUR_MEMBERS, MemoryCoalition
from script_clinic import _CODE, run_source_step
from sealed_study import RELEASED, SEALED_POLICY, UNSEALED_POLICY, SealedStudy
from study_coalitions import (
    BASE,
    INSTITUTE,
    NORTH,
    REFUSED,
    SOUTH,
    back_up_node,
    build_asset_rule,
    build_policy_toml,
    restore_node,
    run_study_harness,
    wait_until_truthy,
)
from virtual_time_nodes import create_standalone_core

CLASSES = {"*/released": "released", "*/**": "open"}
OPEN = build_policy_toml(CLASSES)
PLACES = 'released\ncolumn_classes = { place = ["ward"] }'


def build_obligation_rule(obligation):
    return build_asset_rule("released", f'@mode("restrict") @reason("stricter") @obliges("{obligation}")')


def build_release_rule(data_class, more=""):
    return f'[[releases]]\ndata_class = "{data_class}"\nrecipients = ["*"]\n{more}\n'


NO_PLACES = """@id("no-places") @mode("restrict") @reason("place")
forbid(principal, action == Action::"include", resource is Column) when { resource.column_class == "place" };"""
COUNTS = build_obligation_rule("min_count(column=days, least=3)")
CHANGES = {
    "a dropped column": (
        build_policy_toml(CLASSES | {"*/released": PLACES}),
        COUNTS + NO_PLACES,
        "columns: ward",
    ),
    "a list of columns": (
        build_policy_toml(CLASSES | {"*/released": 'released\ncolumns = { days = "plain" }'}),
        COUNTS,
        "ward",
    ),
    "a mask": (OPEN, COUNTS + build_obligation_rule("fixed(columns=ward)"), "require the step to"),
    "a larger threshold": (
        OPEN,
        build_obligation_rule("min_count(column=days, least=5)"),
        "require the step to",
    ),
    "a refusal": (OPEN, COUNTS + build_asset_rule("released", REFUSED), "current rules of study refuse it"),
    "another class": (
        build_policy_toml(CLASSES | {"*/released": "secret"}, more=build_release_rule("released")),
        COUNTS,
        "classified as secret",
    ),
    "a smaller threshold": (OPEN, build_obligation_rule("min_count(column=days, least=2)"), ""),
    "a mask of another column": (OPEN, COUNTS + build_obligation_rule("fixed(columns=email)"), ""),
    "the same rules": (build_policy_toml(CLASSES, ("study", "care")), COUNTS, ""),
}


@pytest.fixture(scope="module")
def study():
    with run_study_harness() as harness:
        sealed_study = SealedStudy(harness, harness.member(NORTH), harness.member(INSTITUTE))
        harness.create_coalition("study", [sealed_study.north, sealed_study.institute], OPEN, COUNTS)
        yield sealed_study


def change_policy(study, text, rules):
    before = study.north.reader().get_status()["epoch"]
    study.harness.change_policy("study", [study.north, study.institute], text, rules)
    for member in (study.north, study.institute):
        wait_until_truthy(lambda member=member: member.reader().get_status()["epoch"] != before)


def write_during_outage(study, folder):
    """Returns the options of later steps, whose exchange is back."""
    options = study.build_step_options(study.north, exchange=folder)
    folder.touch()
    with pytest.raises(comity.WriteRefused, match="has not been copied to partners yet"):
        run_source_step("released", pd.DataFrame({"ward": ["north", "south"], "days": [3, 8]}), **options)
    folder.unlink()
    return options


def run_count_step(options):
    with comity.step(
        inputs=["released"], outputs=[comity.Asset("count", columns=["n"])], **options, **_CODE
    ) as step:
        step.write("count", pd.DataFrame({"n": [len(step.read("released"))]}))


@pytest.mark.slow
@pytest.mark.xdist_group("late copies")
@pytest.mark.parametrize("name", CHANGES)
def test_step_retries_copy_unless_current_rules_withhold_more(study, tmp_path, name):
    text, rules, reason = CHANGES[name]
    options = write_during_outage(study, tmp_path / "exchange")
    version = bytes.fromhex(study.north.get_latest_version("released")["actuation"])
    change_policy(study, text, rules)
    try:
        run_count_step(options)
        recorded = [
            record
            for record in study.north.list_records("study", "observation")
            if version in record.header.subject
        ]
        assert (tmp_path / f"exchange/{RELEASED}.parquet").exists() == bool(recorded) == (not reason)
        assert reason in study.north.run_for_output("why", "released")
    finally:
        change_policy(study, OPEN, COUNTS)


@pytest.mark.xdist_group("late copies")
def test_new_owner_rules_block_pending_copy_of_owner_data(study, tmp_path):
    north = study.north
    institute = study.institute
    run_source_step(
        "source",
        pd.DataFrame({"ward": ["a"], "days": [4]}),
        **study.build_step_options(institute, publish=["source"]),
    )
    options = study.build_step_options(north, exchange=tmp_path / "exchange", read_from=study.shared)
    (tmp_path / "exchange").touch()
    with (
        pytest.raises(comity.WriteRefused, match="has not been copied to partners yet"),
        comity.step(inputs=[f"{INSTITUTE}/source"], outputs=["released"], **options, **_CODE) as step,
    ):
        step.write("released", step.read(f"{INSTITUTE}/source"))
    (tmp_path / "exchange").unlink()
    permitted = north.step("summary", "released")
    (tmp_path / "own.cedar").write_text(BASE + build_obligation_rule("fixed(columns=ward)"))
    institute.comity("owner-policy", "publish", "--consent", "*=live", "--rules", tmp_path / "own.cedar")
    wait_until_truthy(lambda: north.list_records("study", "owner_policy"))
    intent_details = north.comity("intent", "show", permitted.intent)
    assert (intent_details["stopped"], intent_details["lapsed"]) == (False, True)
    with pytest.raises(NodeError, match=f"{INSTITUTE} has changed its owner policy"):
        north.bridge.start_output(StartRequest(permitted.intent, "summary"))
    run_count_step(options)
    assert not (tmp_path / "exchange").exists()
    assert "require the step to" in north.run_for_output("why", "released")


@pytest.mark.slow
def test_why_scopes_failed_copy_to_partition_and_doctor_allows_shared_location():
    with run_study_harness() as harness:
        study = SealedStudy(harness, harness.member(NORTH), harness.member(INSTITUTE))
        only_institute = f'[[releases]]\ndata_class = "released"\nrecipients = ["{INSTITUTE}"]\n'
        harness.create_coalition(
            "study", [study.north, study.institute], build_policy_toml(CLASSES, more=only_institute)
        )
        table = pd.DataFrame({"days": [3]})
        written_at = SystemClock().now()
        run_source_step(
            comity.Asset("released", partition="a"), table, **study.build_step_options(study.north)
        )
        assert "Delete the copy" not in study.north.run_for_output("node", "doctor", status=None)
        wait_until_truthy(lambda: SystemClock().now() > written_at + 1)
        (outage_file := harness.directory / "outage").touch()
        with pytest.raises(comity.WriteRefused):
            run_source_step(
                comity.Asset("released", partition="b"),
                table,
                **study.build_step_options(study.north, exchange=outage_file),
            )
        assert study.north.comity("why", "released@a")["refused"] == []


@pytest.mark.slow
def test_why_distinguishes_permitted_request_from_earlier_invalidated_version():
    with run_study_harness() as harness:
        north = harness.member(NORTH)
        harness.create_coalition("home", [north], OPEN)
        north.materialize("released")
        north.reader().publish_verification(VerificationRequest("released", "failed"))
        wait_until_truthy(lambda: north.reader().list_version_reports("released")["state"] == "quarantined")
        north.step("released")
        first, second, *others = north.run_for_output("why", "released").splitlines()
        assert first.endswith(
            "recorded yet. An earlier version (generation 1) was invalidated, so steps cannot read it."
        )
        assert second.startswith("  The most recently written version (generation 1) was invalidated")
        requests = [line for line in others if line.startswith("Intent")]
        assert ["generation 1 was invalidated" in line for line in requests] == [False, True]


@pytest.mark.slow
def test_partner_reads_previous_copy_while_new_version_awaits_internal_approval():
    with run_study_harness() as harness:
        study = SealedStudy(harness, harness.member(NORTH), harness.member(INSTITUTE))
        north = study.north
        per_version_rule = build_release_rule("released", 'approvals = ["officer"]\neach_version = true')
        harness.create_coalition("home", [north], build_policy_toml(CLASSES, more=per_version_rule))
        harness.create_coalition("study", [north, study.institute], OPEN)
        officer = CredentialHolder.create(north, "person").issue_credential(
            "--class", "officer", "--action", "approve", "--coalition", "home"
        )
        key = ("--key", officer.key, "--credential", officer.credential, "--coalition", "home")
        for number in (1, 2):
            study.release(number)
            facts = north.comity("release", "show", "released", "--coalition", "home")["facts"]
            assert f"(currently {INSTITUTE})" in str(facts)
            north.comity("release", "approve", "released", "--yes", *key)
            study.build_step_options(north)["store"].copy_approved(north.bridge)
            copied = north.get_latest_version("released", "study")["actuation"]
            study.release(9)
            assert study.read_as_institute().days[0] == number
            assert study.institute.get_latest_version("pooled")["inputs"] == [copied]


def test_restore_that_lost_rule_withholds_keys_until_confirmed():
    with run_study_harness() as harness:
        study = SealedStudy(harness, harness.member(NORTH), harness.member(INSTITUTE))
        north = study.north
        harness.create_coalition("home", [north], UNSEALED_POLICY)
        harness.create_coalition("study", [north, study.institute], SEALED_POLICY)
        back_up_node(north)
        study.release()
        file = back_up_node(north)
        study.read_as_institute()
        harness.change_policy("home", [north], UNSEALED_POLICY, build_obligation_rule("fixed(columns=name)"))
        with pytest.raises(comity.ReadRefused, match="is withholding it"):
            study.read_as_institute()
        # The second line warns that the stored data may not comply with the stricter policy.
        first, _, heading, message, *_ = north.run_for_output(
            "why", "released", "--coalition", "study"
        ).splitlines()
        assert "Partners will not receive any more copies or keys." in first
        assert "withheld" not in heading
        assert "was copied, but" in message

        restore_node(harness, north, file)
        for member in (north, study.institute):
            harness.wait_until_connected(member, "study")
        with pytest.raises(comity.ReadRefused, match="is withholding it"):
            study.read_as_institute()
        assert "restore --confirm" in north.run_for_output("why", "released")
        north.comity("node", "restore", "--confirm")
        assert len(study.read_as_institute()) == 3


@pytest.mark.slow
def test_version_recovered_from_partner_does_not_bypass_internal_rules():
    with run_study_harness() as harness:
        study = SealedStudy(harness, harness.member(NORTH), harness.member(INSTITUTE))
        north = study.north
        harness.create_coalition("home", [north], UNSEALED_POLICY)
        harness.create_coalition("study", [north, study.institute], SEALED_POLICY)
        file = back_up_node(north)
        study.release()
        study.read_as_institute()
        restore_node(harness, north, file)
        north.comity("node", "restore", "--confirm")
        for member in (north, study.institute):
            harness.wait_until_connected(member, "study")
        with pytest.raises(comity.ReadRefused, match="is withholding it"):
            study.read_as_institute()
        study.release(2)
        assert study.read_as_institute().days[0] == 2


def test_later_coalition_blocks_keys_only_if_its_rules_withhold_data():
    with run_study_harness() as harness:
        study = SealedStudy(harness, harness.member(NORTH), harness.member(INSTITUTE))
        harness.create_coalition("study", [study.north, study.institute], SEALED_POLICY)
        back_up_node(study.north)
        study.release()
        harness.create_coalition("home", [study.north], UNSEALED_POLICY)
        harness.wait_until_connected(study.institute, "study")
        assert len(study.read_as_institute()) == 3
        harness.change_policy(
            "home", [study.north], UNSEALED_POLICY, build_obligation_rule("fixed(columns=name)")
        )
        with pytest.raises(comity.ReadRefused, match="is withholding it"):
            study.read_as_institute()


def test_specification_matches_access_check_table():
    page = (Path(__file__).parents[3] / "docs/spec/clearance.md").read_text().partition("## 2.")[2]
    rows = {
        name: re.findall(r"\w+", uses)
        for name, uses in re.findall(r"^\| `(\w+)` \|.*\|(.*)\|$", page, re.MULTILINE)
    }
    assert rows == {
        row.condition.__name__: [use for use in get_args(AccessKind) if use not in row.exempt]
        for row in CONDITION_TABLE
    }


async def test_access_grant_requires_access_check_and_lasts_one_call():
    request = AccessRequest("copy", create_standalone_core(MemoryCoalition(FOUR_MEMBERS), FOUR_MEMBERS[0]))
    worker = WorkerThread("test")
    with pytest.raises(LocalProtocolError, match="only by `authorize_access`"):
        AccessGrant(request, object())
    try:
        assert await worker.run(lambda: authorize_access(request).request) is request
        stale_access = await worker.run(lambda: authorize_access(request))
        with pytest.raises(LocalProtocolError, match="outside the call that created it"):
            await worker.run(lambda: stale_access.request)
    finally:
        worker.close()


@pytest.mark.slow
def test_why_stops_reporting_refused_copy_once_all_partners_receive_it():
    def may_copy(member):
        return north.bridge.check_release(ReleaseRequest(version, member, copying=True)).allowed

    def list_refusal_codes():
        return sorted(
            code for refusal in north.comity("why", "a-run")["refused"] for code in refusal["codes"]
        )

    with run_study_harness() as harness:
        members = north, *_ = [harness.member(name) for name in (NORTH, INSTITUTE, SOUTH)]
        no_partner_rule = f'[[releases]]\ndata_class = "released"\nrecipients = ["{NORTH}"]\n'
        harness.create_coalition("study", members, build_policy_toml(CLASSES, more=no_partner_rule))
        version = north.materialize("released").actuation
        epoch = north.reader().get_status()["epoch"]
        assert (may_copy(INSTITUTE), may_copy(SOUTH)) == (False, False)
        for asset, code in (
            ("released", "copy_undecided"),
            ("released", "file_unusable"),
            ("other", "copy_declined"),
        ):
            north.bridge.report_refusal(RefusalRequest("a-run", "a-step", [asset], "it has failed", [code]))
        harness.change_policy("study", members, OPEN)
        wait_until_truthy(lambda: north.reader().get_status()["epoch"] != epoch)
        assert may_copy(INSTITUTE)
        assert list_refusal_codes() == ["copy_declined", "copy_undecided", "file_unusable"]
        assert may_copy(SOUTH)
        assert list_refusal_codes() == ["copy_declined", "file_unusable"]
