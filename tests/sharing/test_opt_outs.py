"""Tests that a share stops serving a person who opted out, with two real nodes and a shifted clock."""

from __future__ import annotations

from dataclasses import dataclass
from logging import WARNING

import dagster as dg
import pandas as pd
import pytest

import comity
from comity.dagster_bridge import GovernedFilesIOManager
from comity.node.api import share_service
from comity.node.api.outdated_shares import find_outdated_versions
from comity.node.client.governance_schemas import ReleaseRequest
from comity.node.node_dir.node_directory import NodeDirectory
from dagster_runs import materialize
from script_clinic import run_copy_step, run_source_step
from sealed_study import RELEASED, SEALED_POLICY, UNSEALED_POLICY
from shared_study import SharedStudy, create_shared_study
from shifted_clock import ShiftedClock
from study_coalitions import (
    INSTITUTE,
    back_up_node,
    build_asset_rule,
    build_policy_toml,
    restore_node,
    wait_until_truthy,
)

pytestmark = pytest.mark.slow_file

WARDS = {"east": ["Ada", "Bo"], "west": ["Cy", "Di"], "south": ["Ed", "Flo"]}
EVERYONE = ["Ada", "Bo", "Cy", "Di", "Ed", "Flo", "Zed"]
REFUSED = ["fetch_refused"]


@dataclass
class Clinic:
    """A clinic that shares a table with one partition for each ward."""

    study: SharedStudy
    code: str
    error: str = ""

    @property
    def options(self):
        return self.study.build_step_options(self.study.north)

    def exclude(self, *names):
        listed = ["Zed", *names] if self.code == "without_listed" else sorted(set(EVERYONE).difference(names))
        table = pd.DataFrame({"name": listed})
        run_source_step(comity.Asset("drafts/list", subject="name"), table, **self.options)

    def write(self, *wards):
        for ward in wards:
            table = pd.DataFrame({"name": WARDS[ward]})
            version = self.study.release(table, comity.Asset("released", partition=ward))
        return version

    def fetch(self, ward=""):
        """Return the names that the institute receives, or the causes of its failure."""
        try:
            with self.study.open_reading_step(comity.Asset(RELEASED, partition=ward)) as step:
                rows = step.read(RELEASED)
                step.write("pooled", rows)
        except comity.StepError as error:
            self.error = str(error)
            return error.codes
        return list(rows.name)

    def list_partitions(self):
        """Return the partitions that the owner is told to replace, and those of them that are already withheld."""
        (share,) = self.study.north.comity("share")
        return share["outdated_partitions"], share["withheld_partitions"]


def create_clinic(harness, code="without_listed", period="", policy=UNSEALED_POLICY, asset="released"):
    obligation = f'@obliges("{code}(column=name, list=drafts/list{period})")'
    rules = build_asset_rule(asset, f'@mode("restrict") @reason("consent") {obligation}')
    clinic = Clinic(create_shared_study(harness, policy, rules), code)
    # Sealing requires a backup.
    back_up_node(clinic.study.north)
    clinic.exclude()
    return clinic


def pass_days(clock, days):
    clock.second += 5
    clock.day += days


@pytest.mark.parametrize("code", ["without_listed", "only_listed"])
def test_only_partitions_with_the_person_are_withheld_after_a_day(study_harness, monkeypatch, code):
    clock = ShiftedClock(monkeypatch)
    clinic = create_clinic(study_harness, code)
    north = clinic.study.north
    version = clinic.write("west", "east")
    assert clinic.list_partitions() == ([], [])

    clinic.exclude("Ada")
    assert clinic.list_partitions() == (["east"], [])
    assert clinic.fetch("east") == ["Ada", "Bo"]

    # A later opt-out has its own grace period, and doesn't extend the first one.
    pass_days(clock, 1)
    clinic.exclude("Ada", "Cy")
    assert (clinic.fetch("east"), clinic.fetch("west")) == (REFUSED, ["Cy", "Di"])
    assert clinic.list_partitions() == (["east", "west"], ["east"])
    assert not [word for word in ("Ada", "drafts/list", "exclude") if word in clinic.error]
    assert north.list_records("study", "verification") == []
    copy = north.bridge.check_release(ReleaseRequest(version, INSTITUTE, copying=True))
    assert (copy.allowed, [cause.code for cause in copy.causes]) == (False, ["copy_outdated"])

    clinic.exclude("Ada")
    findings = north.comity("node", "doctor", status=None)["checks"]
    for report in (north.run_for_output("share"), str([row for row in findings if row["check"] == "shares"])):
        assert ("'east'" in report, "'west'" in report) == (True, False)
    clinic.write(*clinic.list_partitions()[0])
    assert (clinic.fetch("east"), clinic.list_partitions()) == (["Bo"], ([], []))


def test_scan_of_shares_continues_while_a_new_policy_has_not_arrived(study_harness, monkeypatch):
    clinic = create_clinic(study_harness)
    clinic.write("east")
    # The second coalition's filter makes the node trace the version while the study has no policy.
    entries = {"*/released": 'internal\nwithout_listed = { name = "drafts/list" }', "*/**": "internal"}
    study_harness.create_coalition("home", [clinic.study.north], build_policy_toml(entries))
    scanned = []

    async def find_without_policy(service, home, asset):
        with monkeypatch.context() as patch:
            patch.setattr(service.core.record_set, "get_governance", lambda: None)
            scanned.append(asset)
            return await find_outdated_versions(service, home, asset)

    monkeypatch.setattr(share_service, "find_outdated_versions", find_without_policy)
    study_harness.restart(clinic.study.north)
    wait_until_truthy(lambda: len(scanned) > 1)
    clinic.study.north.stop()

    assert not [line for line in study_harness.lines if line["event"] == "peer_unbearable"]


def test_dagster_run_warns_about_the_partitions_to_replace(study_harness):
    @dg.asset(partitions_def=dg.StaticPartitionsDefinition(list(WARDS)))
    def released(context):
        return pd.DataFrame({"name": WARDS[context.partition_key]})

    def list_warnings(ward):
        resources = {"io_manager": GovernedFilesIOManager(base=str(north.home / "data"))}
        result = materialize(
            north, released, partition=ward, wait_max_s=20.0, resources=resources, instance=instance
        )
        assert result.success
        return [event.user_message for event in instance.all_logs(result.run_id) if event.level == WARNING]

    clinic = create_clinic(study_harness)
    north = clinic.study.north
    with dg.instance_for_test() as instance:
        list_warnings("east")
        clinic.exclude("Ada")
        assert [warning for warning in list_warnings("west") if "'east'" in warning]
        list_warnings("east")
        assert not [warning for warning in list_warnings("west") if "'east'" in warning]


def test_partner_gets_no_key_for_a_sealed_copy_that_it_already_has(study_harness, monkeypatch):
    clock = ShiftedClock(monkeypatch)
    clinic = create_clinic(study_harness, policy=SEALED_POLICY)
    study = clinic.study
    study.north.comity("share", "released", "--stop")
    exchange = study_harness.directory / "exchange"
    writer = comity.Files(study.north.home / "data", exchange=exchange, publish=["released"])
    reader = comity.Files(study.institute.home / "data", exchange=exchange)
    study.release(pd.DataFrame({"name": WARDS["east"]}), store=writer)
    clinic.exclude("Ada")
    assert list(study.read(store=reader).name) == ["Ada", "Bo"]

    pass_days(clock, 1)
    with pytest.raises(comity.StepError) as caught:
        study.read(store=reader)
    assert caught.value.codes == ["key_refused"]
    study.release(pd.DataFrame({"name": WARDS["east"]}), store=writer)
    assert list(study.read(store=reader).name) == ["Bo"]


def test_within_days_replaces_the_default_period(study_harness, monkeypatch):
    clock = ShiftedClock(monkeypatch)
    clinic = create_clinic(study_harness, period=", within_days=3")
    clinic.write("east", "west")
    clinic.exclude("Ada")
    pass_days(clock, 2)
    assert clinic.fetch("east") == ["Ada", "Bo"]
    # Every partition will be marked as out of date, so that the signed marks don't show where the person is.
    assert clinic.list_partitions() == (["east", "west"], [])
    pass_days(clock, 1)
    assert clinic.fetch("east") in (REFUSED, ["out_of_date"])
    clinic.write(*clinic.list_partitions()[0])
    assert (clinic.fetch("east"), clinic.fetch("west")) == (["Bo"], ["Cy", "Di"])


def test_version_without_an_index_counts_as_containing_the_person(study_harness, monkeypatch):
    clock = ShiftedClock(monkeypatch)
    clinic = create_clinic(study_harness)
    clinic.write("west")
    NodeDirectory(clinic.study.north.home).person_index.unlink()
    clinic.exclude()
    pass_days(clock, 1)
    assert clinic.fetch("west") == ["Cy", "Di"]

    clinic.exclude("Ada")
    pass_days(clock, 1)
    assert (clinic.fetch("west"), clinic.list_partitions()) == (REFUSED, (["west"], ["west"]))
    clinic.write("west")
    assert clinic.fetch("west") == ["Cy", "Di"]


def test_share_that_inherits_a_filter_needs_its_source_materialized_too(study_harness, monkeypatch):
    def write_source():
        run_source_step("drafts/cohort", pd.DataFrame({"name": WARDS["east"]}), **clinic.options)

    clock = ShiftedClock(monkeypatch)
    clinic = create_clinic(study_harness, asset="drafts/cohort")
    write_source()
    run_copy_step("drafts/cohort", "released", **clinic.options)
    clinic.exclude("Ada")
    pass_days(clock, 1)
    assert (clinic.fetch(), clinic.list_partitions()) == (REFUSED, ([""], [""]))
    assert "drafts/cohort" in clinic.study.north.run_for_output("share")
    write_source()
    run_copy_step("drafts/cohort", "released", **clinic.options)
    assert clinic.fetch() == ["Bo"]


@pytest.mark.parametrize("is_opt_out_lost", [False, True])
def test_restore_does_not_start_the_grace_period_again(study_harness, monkeypatch, is_opt_out_lost):
    clock = ShiftedClock(monkeypatch)
    clinic = create_clinic(study_harness)
    north = clinic.study.north
    clinic.write("east", "west", "south")
    backup = back_up_node(north)
    clinic.exclude("Ada")
    if not is_opt_out_lost:
        back_up_node(north)
    pass_days(clock, 1)
    assert clinic.fetch("east") == REFUSED

    # A backup has no shared files, so they are put back separately, as from a volume.
    files = (north.home / "shared").replace(study_harness.directory / "files")
    restore_node(study_harness, north, backup)
    files.replace(north.home / "shared")
    study_harness.wait_until_connected(north, "study")
    rights = ("--subject", "automation/dagster", "--class", "data-steward")
    north.comity("credential", "issue", "--kind", "automation", "--node-key", *rights)
    north.comity("node", "restore", "--confirm")
    assert clinic.fetch("east") == REFUSED

    # The node can't tell whether Ed opted out in a version of the list that it lost.
    clinic.exclude("Ada", "Ed")
    assert (clinic.fetch("east"), clinic.fetch("south")) == (REFUSED, REFUSED)
    assert clinic.list_partitions() == (["east", "south"], ["east", "south"])
    clinic.write(*clinic.list_partitions()[0])
    assert (clinic.fetch("east"), clinic.fetch("west")) == (["Bo"], ["Cy", "Di"])
