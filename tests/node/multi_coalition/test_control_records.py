"""Tests that audit mode and pruning require signed records in each coalition, even while the node is stopped."""

from __future__ import annotations

import json
import time
from collections.abc import Iterator

import pytest

from comity.node.client import NodeError
from comity.node.client.audit_client import AuditClient
from comity.node.derived_state.audit_mode_records import AuditModeScope, parse_audit_mode_records
from comity.node.maintenance.pruning_plan import open_store, plan_pruning
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.offline_signing import open_stopped_node, prune_stopped_node
from comity.node.store.history import open_history
from comity.protocol.bodies.control_changes import compute_control_subject
from comity.protocol.errors import ConfigError, StoreError
from comity.steps.node_access.governed_assets import may_be_governed
from older_stores import downgrade_store, execute_sql
from study_coalitions import (
    HOME_POLICY,
    NORTH,
    REFUSED,
    StudyHarness,
    StudyMember,
    build_asset_rule,
    build_policy_toml,
    create_clinic_and_institute,
    run_study_harness,
    wait_until_truthy,
)

OFF = AuditModeScope()


@pytest.fixture
def here() -> Iterator[StudyHarness]:
    with run_study_harness(expected=("coalition_out",)) as running:
        yield running


def said(home: NodeDirectory, claim: str) -> list[dict]:
    """The parameters of the control records in a store, in the order of its log."""
    leaves = [leaf for (leaf,) in execute_sql(home.store, "SELECT id FROM leaves ORDER BY position")]
    with open_history(home.store, b"") as store:
        found = sorted(
            store.find_by_subject(compute_control_subject(claim)), key=lambda record: leaves.index(record.id)
        )
    return [each.body.parameters for each in found]


def modes(home: NodeDirectory) -> list[AuditModeScope]:
    return [each for each in parse_audit_mode_records(said(home, "audit_mode")) if each is not None]


def runs_without_node(member: StudyMember, asset: str) -> bool:
    return not may_be_governed(member.home, [asset], [])


@pytest.mark.slow
def test_audit_mode_is_recorded_in_each_coalition_before_step_runs(here: StudyHarness) -> None:
    north, institute = create_clinic_and_institute(here, "", build_asset_rule("released", REFUSED))
    home, study = NodeDirectory(north.home).list_coalitions()
    secret = f"{NORTH}/secret_patients"
    released = f"{NORTH}/released"
    for _ in range(2):
        north.comity("observe", "start", "secret_patients")
    assert (modes(home), modes(study)) == ([AuditModeScope((secret,))], [AuditModeScope((), 1)])

    home.audit_mode_file.write_text(json.dumps([released]))
    assert north.step("released").outcome == "ungoverned"
    assert modes(home)[-1] == modes(study)[-1] == AuditModeScope((released,))
    north.comity("observe", "start", "secret_patients")
    here.change_policy(
        "study",
        [north, institute],
        build_policy_toml({"*/**": "released"}),
        build_asset_rule("released", REFUSED),
    )
    wait_until_truthy(lambda: modes(study)[-1] == AuditModeScope((released, secret)))
    north.comity("observe", "end", "released")
    assert f"are now enforced: {released}" in north.run_for_output(
        "observe", "report", "--coalition", "study"
    )
    assert north.step("released").outcome == "refuse"
    assert said(NodeDirectory(institute.home), "audit_mode") == []

    # The state cannot change while one of the logs is out of reach.
    north.stop()
    study.store.write_bytes(b"damaged" * 1_000)
    here.start(north)
    count = len(modes(home))
    assert "Audit mode was not enabled" in north.run_for_output("observe", "start", "other", status=2)
    home.audit_mode_file.write_text(json.dumps(["*/**"]))
    assert north.bridge.get_governed_assets().observed == [secret]
    assert north.step("secret_patients").outcome == "ungoverned"
    with pytest.raises(NodeError, match="is unavailable"):
        north.step("released")
    assert "cannot sign the change yet" in north.comity("observe", "end", "*/**")["warnings"][0]
    with pytest.raises(NodeError, match="is unavailable"):
        north.step("secret_patients")
    assert len(modes(home)) == count


@pytest.mark.slow
def test_command_signs_audit_mode_record_while_node_is_stopped(here: StudyHarness) -> None:
    north = here.member(NORTH)
    home = NodeDirectory(north.home)
    north.comity("observe", "start", "*/**")
    assert runs_without_node(north, "a")
    north.comity("observe", "end", "*/**")
    here.create_coalition("home", [north], HOME_POLICY)
    assert said(home, "audit_mode") == [{"others": 0, "more": 0, "earlier": 1}]
    north.stop()

    home.audit_mode_file.write_text(json.dumps([f"{NORTH}/by_hand"]))
    assert not runs_without_node(north, "by_hand")
    many = [f"{NORTH}/table_{number}" for number in range(2_000)]
    home.audit_mode_file.write_text(json.dumps([*many, f"{NORTH}/a b\n\u202e"]))
    wish = north.comity("observe", "start", "a")["patterns"]
    assert modes(home) == [OFF, AuditModeScope(tuple(wish))]
    assert runs_without_node(north, "a")
    listed = home.governed.read_bytes()
    home.governed.unlink()
    assert not runs_without_node(north, "a")
    home.governed.write_bytes(listed)
    here.start(north)
    here.create_coalition("later", [north], build_policy_toml({"*/a": "released"}))
    assert modes(home.list_coalitions()[1]) == [AuditModeScope((f"{NORTH}/a",), 2_001)]
    assert len(modes(home)) == 2
    north.stop()

    execute_sql(home.store, "UPDATE logs SET ahead = (SELECT note FROM checkpoints)")
    assert "Audit mode was not enabled" in north.run_for_output("observe", "start", "b", status=2)
    assert (runs_without_node(north, "a"), runs_without_node(north, "b")) == (True, False)


def test_older_store_without_decisions_is_recognized_as_upgraded(here: StudyHarness) -> None:
    north = here.member(NORTH)
    here.create_coalition("home", [north], HOME_POLICY)
    north.stop()
    home = NodeDirectory(north.home)
    execute_sql(home.store, "DELETE FROM records WHERE kind = 'observation'")
    downgrade_store(home.store, 5)
    home.governed.write_text(json.dumps({"member": NORTH, "patterns": ["*/**"]}))
    home.audit_mode_file.write_text(json.dumps([f"{NORTH}/a"]))
    assert runs_without_node(north, "a")
    north.comity("observe", "start", "b")
    assert [each["cause"] for each in said(home, "log_begins")] == ["upgrade"]
    assert modes(home) == [AuditModeScope((f"{NORTH}/a", f"{NORTH}/b"))]


def prune(home: NodeDirectory) -> int:
    with open_store(home.store) as store:
        planned = plan_pruning(store, int(time.time()) + 1)
        prune_stopped_node(home, store, planned)
    return planned.records


@pytest.mark.slow
@pytest.mark.parametrize("before", ["nothing", "upgrade", "new key"])
def test_pruning_is_signed_and_log_continues(here: StudyHarness, before: str) -> None:
    north, institute = create_clinic_and_institute(here)
    study = NodeDirectory(north.home).list_coalitions()[1]
    north.comity("observe", "start", "watched")
    for _ in range(4):
        north.make("released")
    north.stop()
    if before == "upgrade":
        institute.stop()
        for store in (study.store, NodeDirectory(institute.home).store):
            downgrade_store(store, 5)
        here.start(institute)
    elif before == "new key":
        north.comity("key", "renew")
    else:
        execute_sql(study.store, "UPDATE logs SET ahead = (SELECT note FROM checkpoints)")
        with pytest.raises(ConfigError, match=r"[Nn]othing was removed.*comity key renew"):
            prune(study)
        execute_sql(study.store, "UPDATE logs SET ahead = x''")
    assert prune(study)
    lacking = execute_sql(study.store, "SELECT position FROM leaves WHERE id NOT IN (SELECT id FROM records)")
    (signed,) = said(study, "pruned")
    assert (signed["records"], signed["position"]) == (len(lacking), max(lacking)[0] + 1)
    prune(study)
    assert (said(study, "pruned")[0], modes(study)) == (signed, [AuditModeScope((), 1)])
    assert said(NodeDirectory(north.home), "pruned") == []

    here.start(north)
    here.wait_until_connected(north, "study")
    north.make("released")
    assert AuditClient(north.reader("study")).request_cosignatures()["problems"] == {}
    newest = "SELECT max(size) FROM witnessed WHERE origin = (SELECT origin FROM logs ORDER BY first DESC)"
    ((first,),) = execute_sql(study.store, "SELECT max(first) FROM logs")
    ((size,),) = execute_sql(study.store, newest)
    assert first + size > signed["position"]


@pytest.mark.mostly_slow(2)
@pytest.mark.parametrize("has_new_key", [False, True])
def test_coalition_can_be_pruned_after_leaving(here: StudyHarness, *, has_new_key: bool) -> None:
    north, _ = create_clinic_and_institute(here)
    study = NodeDirectory(north.home).list_coalitions()[1]
    for _ in range(4):
        north.make("released")
    north.comity("coalition", "leave", "--at-once", "--coalition", "study")
    north.stop()
    downgrade_store(study.store, 5)
    if has_new_key:
        north.comity("key", "renew")
    assert prune(study)
    assert len(said(study, "pruned")) == (not has_new_key)


def test_deleted_log_row_raises_error_instead_of_starting_new_log(here: StudyHarness) -> None:
    north = here.member(NORTH)
    here.create_coalition("home", [north], HOME_POLICY)
    north.stop()
    home = NodeDirectory(north.home)
    execute_sql(home.store, "DELETE FROM logs")
    with pytest.raises(StoreError, match="is missing a log"), open_stopped_node(home):
        pass
    assert [each["cause"] for each in said(home, "log_begins")] == ["start"]
