"""Tests that when one of a node's coalitions is unavailable, the others keep working but never decide for it."""

from __future__ import annotations

import shlex
import shutil
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from comity.node.client import MaterializationRequest, NodeError, OutputSpec, StartRequest
from comity.node.clock import DAY_S
from comity.node.coalition.cards import read_card
from comity.node.coalition.coalition_file import read_coalition_file, write_coalition_file
from comity.node.coalition.epoch_signing import sign_node_certificate
from comity.node.core import service
from comity.node.core.core import CoalitionCore
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.signing.context import now
from comity.protocol.errors import StoreError
from comity.steps.node_access.node_location import read_project_policies
from command_line import run_comity
from in_process_nodes import create_signing_context
from study_coalitions import (
    INSTITUTE,
    NORTH,
    StudyHarness,
    StudyMember,
    build_policy_toml,
    create_clinic_and_institute,
    run_study_harness,
    wait_until_truthy,
)

pytestmark = pytest.mark.slow_file

EXPECTED = ("coalition_out", "coalition_failed", "store_failed")


@pytest.fixture
def study_harness() -> Iterator[StudyHarness]:
    with run_study_harness(expected=EXPECTED) as harness:
        yield harness


def get_refusal_message(member: StudyMember, asset: str, *inputs: str) -> str:
    with pytest.raises(NodeError) as raised:
        member.step(asset, *inputs)
    assert raised.value.code == "governance_missing"
    return raised.value.message


def list_findings(member: StudyMember, about: str) -> list[dict[str, Any]]:
    checks = run_comity("node", "doctor", "--home", member.home, "--json", status=None).json["checks"]
    return [
        finding
        for finding in checks
        if finding["verdict"] in ("wrong", "warning") and finding["about"] == about
    ]


def assert_home_still_works(north: StudyMember) -> None:
    wait_until_truthy(lambda: north.reader("home").get_status()["votes"])
    north.materialize("secret_patients")
    assert "The coalition study, which governs north.example/released" in get_refusal_message(
        north, "released"
    )
    assert "Coalition study is unavailable: " in north.run_for_output("node", "status")
    node_status = north.comity("node", "status")
    assert (list(node_status["statuses"]), list(node_status["unavailable"])) == (["home"], ["study"])
    assert "The coalition is unavailable" in list_findings(north, "in study")[0]["sentence"]


@pytest.mark.quick
def test_steps_wait_for_coalition_that_cannot_be_opened(study_harness: StudyHarness, tmp_path: Path) -> None:
    north, institute = create_clinic_and_institute(study_harness)
    institute.materialize("released")
    # No pattern of the study matches it, and the institute owns it.
    north.materialize("summary", "institute.example/released")
    partners = north.bridge.list_partner_assets()
    step_response = north.step("other", "institute.example/released")
    started = north.bridge.start_output(StartRequest(step_response.intent, "other"))
    study = NodeDirectory(north.home).list_coalitions()[1]
    original_copy = shutil.copy(study.coalition, tmp_path)
    north.stop()
    store = study.store.read_bytes()
    study.store.write_bytes(b"damaged" * 1_000)
    study_harness.start(north)
    assert_home_still_works(north)
    assert "governs north.example/summary" in get_refusal_message(north, "report", "summary")
    assert north.bridge.list_partner_assets() == partners
    for call in (
        lambda: north.bridge.record_materialization(
            MaterializationRequest(step_response.intent, started.start, "other", "0" * 64, 1, "text/csv")
        ),
        lambda: north.bridge.get_step(step_response.intent),
        lambda: north.read("summary"),
    ):
        with pytest.raises(NodeError, match=r"study.* is unavailable"):
            call()
    assert "*/released" in north.bridge.get_governed_assets().patterns
    assert "its records are missing from the results" in north.run_for_output("uses", "secret_patients")
    north.run_for_output("node", "status", "--until", "quorum", status=1)

    north.stop()
    study.store.write_bytes(store)
    study.coalition.unlink()
    study_harness.start(north)
    assert_home_still_works(north)
    # The only file that can be read is not the only one that could be meant.
    assert "More than one coalition" in north.run_for_output(
        "owner-policy", "publish", "--consent", "*=live", status=2
    )
    north.comity("coalition", "join", original_copy)
    study_harness.wait_until_connected(north, "study")
    assert north.step("report", "summary").outcome == "execute"
    assert "The coalition is unavailable" not in str(list_findings(north, "in study"))


def test_unavailable_first_coalition_blocks_all_steps_only_if_scope_is_unknown(
    study_harness: StudyHarness,
) -> None:
    north = study_harness.member(NORTH)
    study_harness.create_coalition("first", [north], build_policy_toml({"*/one": "one"}))
    study_harness.create_coalition("second", [north], build_policy_toml({"*/two": "two"}))
    north.stop()
    NodeDirectory(north.home).coalition.write_text("broken")
    study_harness.start(north)
    north.materialize("two", "ungoverned")
    assert north.step("free").outcome == "ungoverned"
    assert "first, which governs" in get_refusal_message(north, "one")
    north.stop()
    NodeDirectory(north.home).governed_assets_file.write_text("{")
    study_harness.start(north)
    assert "may govern" in get_refusal_message(north, "two")


@pytest.mark.parametrize("is_store", [True, False])
def test_runtime_failure_disables_only_affected_coalition(
    study_harness: StudyHarness, monkeypatch: pytest.MonkeyPatch, *, is_store: bool
) -> None:
    monkeypatch.setattr(service, "MAINTAIN_EVERY_S", 0.05)
    north, _ = create_clinic_and_institute(study_harness)
    store = NodeDirectory(north.home).list_coalitions()[1].store

    def maintain(core: CoalitionCore) -> None:
        # A call of one coalition can meet the store of another.
        if (
            core.identity.member == NORTH
            and not core.coalitions.unavailable
            and (core.name == "home") == is_store
        ):
            raise StoreError(f"store {store}: disk I/O error") if is_store else KeyError("a defect")

    def is_out() -> bool:
        try:
            return bool(north.reader("home").get_status()["coalitions_out"])
        except NodeError:
            return False

    monkeypatch.setattr(CoalitionCore, "run_maintenance", maintain)
    wait_until_truthy(is_out)
    assert "study, which governs" in get_refusal_message(north, "released")
    assert north.step("secret_patients").outcome == "execute"


def test_expired_certificate_blocks_one_coalition_and_one_command_renews_all(
    study_harness: StudyHarness,
) -> None:
    north, _ = create_clinic_and_institute(study_harness)
    north.stop()
    for home, days_ago in zip(NodeDirectory(north.home).list_coalitions(), (0, 11), strict=True):
        file = read_coalition_file(home.coalition)
        author = create_signing_context(home).load_organization_identity(None, file.coalition)
        expiring_certificate = sign_node_certificate(
            author, read_card(home.card), now() - days_ago * DAY_S, days=10, number=2
        )
        write_coalition_file(home.coalition, replace(file, records=(*file.records, expiring_certificate)))
    study_harness.start(north)
    north.materialize("secret_patients")
    assert "certificate for it expired" in get_refusal_message(north, "released")
    assert "Coalition study is unavailable: this node's certificate expired" in north.run_for_output(
        "node", "status"
    )
    (expired_finding,) = (
        finding for finding in list_findings(north, "in study") if finding["check"] == "certificate"
    )
    renewals = run_comity(*shlex.split(expired_finding["command"])[1:], "--yes", "--json").json["endings"]
    assert [(row["coalition"], row["done"]) for row in renewals] == [("study", True)]
    renewals = north.comity("coalition", "sign")["certificates"]
    assert [(entry["name"], entry["renewed"]) for entry in renewals] == [("home", True), ("study", True)]
    study_harness.restart(north)
    study_harness.wait_until_connected(north, "study")
    assert north.step("released").outcome == "execute"


def test_running_node_reports_its_dismissal(study_harness: StudyHarness) -> None:
    north, institute = create_clinic_and_institute(study_harness)
    file = study_harness.directory / "leave.toml"
    institute.comity("coalition", "dismiss", NORTH, "--out", file)
    north.comity("coalition", "sign", file)
    institute.comity("coalition", "join", file)
    wait_until_truthy(lambda: any(line["event"] == "member_left" for line in study_harness.lines))
    (left,) = wait_until_truthy(
        lambda: [e for e in list_findings(north, "in study") if "--immediately" in e["command"]]
    )
    assert "study is unavailable: north.example is not a member" in north.run_for_output("node", "status")
    # A former member gets the later epochs, but not their policies.
    site = study_harness.write_policy_files("later", build_policy_toml({"*/pooled": "pooled"}))
    institute.comity("policy", "publish", "--accept-loss", site / "policy.toml", "--out", site / "next.toml")
    institute.comity("coalition", "join", site / "next.toml")
    wait_until_truthy(lambda: north.reader("study").get_status()["epoch"] == 2)
    north.materialize("secret_patients")
    with pytest.raises(NodeError, match="removed your organization"):
        north.step("released")
    run_comity(*shlex.split(left["command"])[1:])
    assert north.step("released").outcome == "execute"
    assert not list_findings(north, "in study")


@pytest.mark.parametrize("damaged_file", ["coalition.toml", "store.sqlite3"])
@pytest.mark.parametrize("has_partner", [False, True])
def test_project_policy_is_not_attributed_to_another_coalition(
    study_harness: StudyHarness,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    damaged_file: str,
    *,
    has_partner: bool,
) -> None:
    north = study_harness.member(NORTH)
    policy = build_policy_toml({"*/report": 'open\ndrop = ["name"]'})
    members = [north, study_harness.member(INSTITUTE)] if has_partner else [north]
    study_harness.create_coalition("home", [north], policy)
    study_harness.create_coalition(
        "study", members, build_policy_toml({"*/report": "open", "*/other": "open"})
    )
    shutil.copytree(study_harness.write_policy_files("project", policy), tmp_path / "comity")
    monkeypatch.chdir(tmp_path)
    doctor_command = ("node", "doctor", "--home", north.home)
    assert "policy publish" not in run_comity(*doctor_command, status=None).output
    north.stop()
    (north.home / damaged_file).write_bytes(b"damaged" * 1_000)
    study_harness.start(north)
    wait_until_truthy(lambda: north.reader("study").get_status()["votes"])

    policies = read_project_policies(Path())
    with pytest.raises(NodeError) as raised:
        north.step("report", policies=policies)
    assert raised.value.code == "governance_missing"
    assert "policy publish" not in str(north.step("other", policies=policies))
    assert "policy publish" not in run_comity(*doctor_command, status=None).output
    if has_partner:
        # The partner's coalition must not record an output that it doesn't govern.
        with pytest.raises(NodeError, match="home is unavailable"):
            north.step([OutputSpec("other"), OutputSpec("internal")])
        assert "internal policy" in north.run_for_output(
            "policy", "publish", "--coalition", "study", status=2
        )
    else:
        for options in ((), ("--coalition", "study")):
            north.run_for_output("policy", "publish", "--yes", *options, status=2)
    assert north.comity("coalition", "show", "--coalition", "study")["epoch"] == 0


def test_default_coalition_depends_on_the_kind_of_unavailable_coalition(study_harness: StudyHarness) -> None:
    north, institute = create_clinic_and_institute(study_harness)
    study = NodeDirectory(north.home).list_coalitions()[1]
    study_harness.create_coalition("trial", [north, institute], build_policy_toml({"*/trial": "open"}))
    north.stop()
    study.coalition.unlink()
    study_harness.start(north)
    assert "may be meant for the coalition study" in north.run_for_output(
        "coalition", "invite", "--expect-key", "00" * 32, status=2
    )
    site = study_harness.write_policy_files("home", build_policy_toml({"*/**": "internal"}))
    assert (
        north.comity("policy", "publish", "--policy", site / "policy.toml", "--accept-loss")["coalition"]
        == "home"
    )
