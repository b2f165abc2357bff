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
def study_harness() -> Iterator[StudyHarness]:
    with run_study_harness(expected=("coalition_out",)) as harness:
        yield harness


def read_control_parameters(home: NodeDirectory, claim: str) -> list[dict]:
    """The parameters of the control records in a store, in the order of its log."""
    leaves = [leaf for (leaf,) in execute_sql(home.store, "SELECT id FROM leaves ORDER BY position")]
    with open_history(home.store, b"") as store:
        records = sorted(
            store.find_by_subject(compute_control_subject(claim)), key=lambda record: leaves.index(record.id)
        )
    return [record.body.parameters for record in records]


def read_audit_modes(home: NodeDirectory) -> list[AuditModeScope]:
    return [
        scope
        for scope in parse_audit_mode_records(read_control_parameters(home, "audit_mode"))
        if scope is not None
    ]


def can_run_without_node(member: StudyMember, asset: str) -> bool:
    return not may_be_governed(member.home, [asset], [])


@pytest.mark.slow
def test_audit_mode_is_recorded_in_each_coalition_before_step_runs(study_harness: StudyHarness) -> None:
    north, institute = create_clinic_and_institute(study_harness, "", build_asset_rule("released", REFUSED))
    home, study = NodeDirectory(north.home).list_coalitions()
    secret = f"{NORTH}/secret_patients"
    released_asset = f"{NORTH}/released"
    for _ in range(2):
        north.comity("audit-mode", "start", "secret_patients")
    assert (read_audit_modes(home), read_audit_modes(study)) == (
        [AuditModeScope((secret,))],
        [AuditModeScope((), 1)],
    )

    home.audit_mode_file.write_text(json.dumps([released_asset]))
    assert north.step("released").outcome == "ungoverned"
    assert read_audit_modes(home)[-1] == read_audit_modes(study)[-1] == AuditModeScope((released_asset,))
    north.comity("audit-mode", "start", "secret_patients")
    study_harness.change_policy(
        "study",
        [north, institute],
        build_policy_toml({"*/**": "released"}),
        build_asset_rule("released", REFUSED),
    )
    wait_until_truthy(lambda: read_audit_modes(study)[-1] == AuditModeScope((released_asset, secret)))
    north.comity("audit-mode", "end", "released")
    assert f"are now enforced: {released_asset}" in north.run_for_output(
        "audit-mode", "report", "--coalition", "study"
    )
    assert north.step("released").outcome == "refuse"
    assert read_control_parameters(NodeDirectory(institute.home), "audit_mode") == []

    # The state cannot change while one of the logs is out of reach.
    north.stop()
    study.store.write_bytes(b"damaged" * 1_000)
    study_harness.start(north)
    count = len(read_audit_modes(home))
    assert "Audit mode was not enabled" in north.run_for_output("audit-mode", "start", "other", status=2)
    home.audit_mode_file.write_text(json.dumps(["*/**"]))
    assert north.bridge.get_governed_assets().observed == [secret]
    assert north.step("secret_patients").outcome == "ungoverned"
    with pytest.raises(NodeError, match="is unavailable"):
        north.step("released")
    assert "cannot sign the change yet" in north.comity("audit-mode", "end", "*/**")["warnings"][0]
    with pytest.raises(NodeError, match="is unavailable"):
        north.step("secret_patients")
    assert len(read_audit_modes(home)) == count


@pytest.mark.slow
def test_command_signs_audit_mode_record_while_node_is_stopped(study_harness: StudyHarness) -> None:
    north = study_harness.member(NORTH)
    home = NodeDirectory(north.home)
    north.comity("audit-mode", "start", "*/**")
    assert can_run_without_node(north, "a")
    north.comity("audit-mode", "end", "*/**")
    study_harness.create_coalition("home", [north], HOME_POLICY)
    assert read_control_parameters(home, "audit_mode") == [{"others": 0, "more": 0, "earlier": 1}]
    north.stop()

    home.audit_mode_file.write_text(json.dumps([f"{NORTH}/by_hand"]))
    assert not can_run_without_node(north, "by_hand")
    asset_names = [f"{NORTH}/table_{number}" for number in range(2_000)]
    home.audit_mode_file.write_text(json.dumps([*asset_names, f"{NORTH}/a b\n\u202e"]))
    patterns = north.comity("audit-mode", "start", "a")["patterns"]
    assert read_audit_modes(home) == [OFF, AuditModeScope(tuple(patterns))]
    assert can_run_without_node(north, "a")
    listed = home.governed.read_bytes()
    home.governed.unlink()
    assert not can_run_without_node(north, "a")
    home.governed.write_bytes(listed)
    study_harness.start(north)
    study_harness.create_coalition("later", [north], build_policy_toml({"*/a": "released"}))
    assert read_audit_modes(home.list_coalitions()[1]) == [AuditModeScope((f"{NORTH}/a",), 2_001)]
    assert len(read_audit_modes(home)) == 2
    north.stop()

    execute_sql(home.store, "UPDATE logs SET ahead = (SELECT note FROM checkpoints)")
    assert "Audit mode was not enabled" in north.run_for_output("audit-mode", "start", "b", status=2)
    assert (can_run_without_node(north, "a"), can_run_without_node(north, "b")) == (True, False)


def test_older_store_without_decisions_is_recognized_as_upgraded(study_harness: StudyHarness) -> None:
    north = study_harness.member(NORTH)
    study_harness.create_coalition("home", [north], HOME_POLICY)
    north.stop()
    home = NodeDirectory(north.home)
    execute_sql(home.store, "DELETE FROM records WHERE kind = 'observation'")
    downgrade_store(home.store, 5)
    home.governed.write_text(json.dumps({"member": NORTH, "patterns": ["*/**"]}))
    home.audit_mode_file.write_text(json.dumps([f"{NORTH}/a"]))
    assert can_run_without_node(north, "a")
    north.comity("audit-mode", "start", "b")
    assert [parameters["cause"] for parameters in read_control_parameters(home, "log_begins")] == ["upgrade"]
    assert read_audit_modes(home) == [AuditModeScope((f"{NORTH}/a", f"{NORTH}/b"))]


def prune(home: NodeDirectory) -> int:
    with open_store(home.store) as store:
        planned = plan_pruning(store, int(time.time()) + 1)
        prune_stopped_node(home, store, planned)
    return planned.records


@pytest.mark.slow
@pytest.mark.parametrize("before", ["nothing", "upgrade", "new key"])
def test_pruning_is_signed_and_log_continues(study_harness: StudyHarness, before: str) -> None:
    north, institute = create_clinic_and_institute(study_harness)
    study = NodeDirectory(north.home).list_coalitions()[1]
    north.comity("audit-mode", "start", "watched")
    for _ in range(4):
        north.materialize("released")
    north.stop()
    if before == "upgrade":
        institute.stop()
        for store in (study.store, NodeDirectory(institute.home).store):
            downgrade_store(store, 5)
        study_harness.start(institute)
    elif before == "new key":
        north.comity("key", "renew")
    else:
        execute_sql(study.store, "UPDATE logs SET ahead = (SELECT note FROM checkpoints)")
        with pytest.raises(ConfigError, match=r"[Nn]othing was removed.*comity key renew"):
            prune(study)
        execute_sql(study.store, "UPDATE logs SET ahead = x''")
    assert prune(study)
    missing_leaves = execute_sql(
        study.store, "SELECT position FROM leaves WHERE id NOT IN (SELECT id FROM records)"
    )
    (signed,) = read_control_parameters(study, "pruned")
    assert (signed["records"], signed["position"]) == (len(missing_leaves), max(missing_leaves)[0] + 1)
    prune(study)
    assert (read_control_parameters(study, "pruned")[0], read_audit_modes(study)) == (
        signed,
        [AuditModeScope((), 1)],
    )
    assert read_control_parameters(NodeDirectory(north.home), "pruned") == []

    study_harness.start(north)
    study_harness.wait_until_connected(north, "study")
    north.materialize("released")
    assert AuditClient(north.reader("study")).request_cosignatures()["problems"] == {}
    newest = "SELECT max(size) FROM witnessed WHERE origin = (SELECT origin FROM logs ORDER BY first DESC)"
    ((first,),) = execute_sql(study.store, "SELECT max(first) FROM logs")
    ((size,),) = execute_sql(study.store, newest)
    assert first + size > signed["position"]


@pytest.mark.mostly_slow(2)
@pytest.mark.parametrize("has_new_key", [False, True])
def test_coalition_can_be_pruned_after_leaving(study_harness: StudyHarness, *, has_new_key: bool) -> None:
    north, _ = create_clinic_and_institute(study_harness)
    study = NodeDirectory(north.home).list_coalitions()[1]
    for _ in range(4):
        north.materialize("released")
    north.comity("coalition", "leave", "--immediately", "--coalition", "study")
    north.stop()
    downgrade_store(study.store, 5)
    if has_new_key:
        north.comity("key", "renew")
    assert prune(study)
    assert len(read_control_parameters(study, "pruned")) == (not has_new_key)


def test_deleted_log_row_raises_error_instead_of_starting_new_log(study_harness: StudyHarness) -> None:
    north = study_harness.member(NORTH)
    study_harness.create_coalition("home", [north], HOME_POLICY)
    north.stop()
    home = NodeDirectory(north.home)
    execute_sql(home.store, "DELETE FROM logs")
    with pytest.raises(StoreError, match="is missing a log"), open_stopped_node(home):
        pass
    assert [parameters["cause"] for parameters in read_control_parameters(home, "log_begins")] == ["start"]
