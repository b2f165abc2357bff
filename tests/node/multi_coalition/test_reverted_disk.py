"""Tests that a node whose disk was reverted to an earlier state signs nothing until it has a new key.

Also tests that restoring, moving, or rekeying a node doesn't create two conflicting log histories.
"""

from __future__ import annotations

import shlex
import shutil
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

import study_coalitions as support
from agents import CredentialHolder
from comity.node.client import NodeError, OutputSpec, StartRequest
from comity.node.client.audit_client import AuditClient
from comity.node.client.governance_schemas import ReleaseRequest
from comity.node.client.launch_schemas import LaunchRequest, LaunchStepSpec
from comity.node.client.step_schemas import CheckRequest
from comity.node.clock import SystemClock
from comity.node.coalition.cards import read_card, write_card
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.signing.context import now
from comity.protocol.serialization.body_decoding import decode_body
from command_line import run_comity
from older_stores import execute_sql
from organizations import DIGEST
from study_coalitions import (
    APPROVED,
    DEFERRED,
    INSTITUTE,
    NORTH,
    STUDY_POLICY,
    StudyHarness,
    StudyMember,
    build_asset_rule,
    create_clinic_and_institute,
    run_study_harness,
    wait_until_truthy,
)

pytestmark = pytest.mark.slow_file

SIGNED = "SELECT id FROM records WHERE own_index IS NOT NULL AND key IN (SELECT key FROM logs)"


@pytest.fixture
def study_harness() -> Iterator[StudyHarness]:
    with run_study_harness(expected=("store_set_back", "coalition_out")) as harness:
        yield harness
        assert "two_histories" not in [line["event"] for line in harness.lines]


def wait_until_witnessed(member: StudyMember) -> None:
    assert wait_until_truthy(
        lambda: AuditClient(member.reader("study")).request_cosignatures()["problems"] == {}
    )


def list_stores(member: StudyMember) -> list[Path]:
    return [coalition_dir.store for coalition_dir in NodeDirectory(member.home).list_coalitions()]


def read_signed_rows(member: StudyMember) -> list[Any]:
    tables = (SIGNED, "SELECT note FROM checkpoints", "SELECT note FROM cosigned")
    return [execute_sql(store, query) for store in list_stores(member) for query in tables]


def list_control_parameters(member: StudyMember, claim: str, coalition: str = "study") -> list[Any]:
    """The parameters of the changes of control of one claim, in the order of the log."""
    records = sorted(member.list_records(coalition, "observation"), key=lambda record: record.header.number)
    return [body.parameters for body in map(decode_body, records) if body.claim == claim]


def take_snapshot(harness: StudyHarness, member: StudyMember) -> Callable[[], object]:
    """Copy a home. The function writes the copy into the same files, as a disk snapshot does."""
    member.stop()
    copy = shutil.copytree(member.home, harness.directory / "copy")
    harness.start(member)
    return lambda: shutil.copytree(copy, member.home, dirs_exist_ok=True)


def get_suggested_command(request: Callable[[], object]) -> list[str]:
    """The words of the command that the answer to a request names."""
    with pytest.raises(NodeError) as raised:
        request()
    assert raised.value.code == "store_set_back"
    return shlex.split(raised.value.hint.split("`")[1])[1:]


def trigger_automatic_signing(harness: StudyHarness, north: StudyMember, institute: StudyMember) -> None:
    """Cause a vote request, a revocation, and an address change, which each normally make `north` sign a record."""
    (credential,) = (row for row in institute.reader().list_credentials() if row["member"] == INSTITUTE)
    intent_id = institute.step("pooled", wait_s=0.0).intent
    wait_until_truthy(
        lambda intent=intent_id: institute.bridge.get_step(intent).votes[NORTH] == "store_set_back"
    )
    assert "its disk was reverted" in institute.run_for_output("why", intent_id, status=None)
    institute.comity("credential", "revoke", credential["credential"])
    wait_until_truthy(lambda: north.list_records("study", "revocation"))
    card = north.home / "card.toml"
    write_card(card, replace(read_card(card), addresses=("127.0.0.1:9",)))
    harness.restart(north)


def test_reverted_node_signs_nothing_until_it_has_new_key(study_harness: StudyHarness) -> None:
    north, institute = create_clinic_and_institute(
        study_harness, build_asset_rule("letters", DEFERRED, APPROVED)
    )
    agent = CredentialHolder.create(north, "agent").issue_credential(
        "--read", "released", "--coalition", "home"
    )
    version = north.materialize("released").actuation
    permitted = north.step("beds")
    waiting = north.step("letters", wait_s=0.0).intent
    # Only the study's log has a witness, and the steps `beds` and `letters` are not in it.
    (first,) = (record.header.at for record in north.list_records("study", "actuation"))
    wait_until_witnessed(north)
    revert_disk = take_snapshot(study_harness, north)
    last = now()
    study_harness.wait_until_connected(north, "study")
    wait_until_truthy(lambda: now() > last + 1)
    north.materialize("released")
    lost = north.get_latest_version("released", "study")["generation"]
    institute.materialize("pooled", f"{NORTH}/released")
    wait_until_witnessed(north)
    north.stop()
    revert_disk()
    study_harness.start(north)
    wait_until_truthy(lambda: "store_set_back" in [line["event"] for line in study_harness.lines])
    before = read_signed_rows(north)

    for is_later in (False, True):
        command = get_suggested_command(lambda: north.step("summary"))
        get_suggested_command(lambda: north.bridge.start_output(StartRequest(permitted.intent, "beds", "")))
        get_suggested_command(
            lambda: north.bridge.record_check(CheckRequest("released", version, "has_rows", passed=False))
        )
        launch = LaunchRequest(
            "dagster", "held", "job", DIGEST, [LaunchStepSpec("a", [OutputSpec("a")])], purpose="study"
        )
        (step,) = north.bridge.submit_launch(launch).steps
        assert (step.outcome, step.causes[0].code) == ("defer", "store_set_back")
        copy = north.bridge.check_release(ReleaseRequest(version, INSTITUTE, copying=True))
        assert (copy.allowed, copy.causes[0].code) == (False, "store_set_back")
        assert agent.call_tool("assets")["code"] == "store_set_back"
        assert "store_set_back" in north.run_for_output("why", waiting, status=None)
        if not is_later:
            trigger_automatic_signing(study_harness, north, institute)
    north.run_for_output(
        "audit", "--coalition", "study", "--out", study_harness.directory / "report", status=None
    )
    assert (study_harness.directory / "report/report.html").exists()
    assert read_signed_rows(north) == before

    assert "is treated as a restore" in run_comity(*command, status=0).output
    assert not north.comity("key", "renew")["set_back"]
    study_harness.restart(north)
    study_harness.wait_until_connected(north, "study")
    assert agent.call_tool("assets")["code"] == "restore_unconfirmed"
    for coalition in ("home", "study"):
        begins = list_control_parameters(north, "log_begins", coalition)[-1]
        assert begins["cause"] == "key"
        assert first <= begins["backup"] <= last + 1 < begins["restored"]
    assert [parameters["log"] for parameters in list_control_parameters(north, "records_lost")] == [
        begins["previous"]
    ]
    new_log_sql = "SELECT id FROM leaves WHERE position > (SELECT max(first) FROM logs)"
    recovered_ids = {
        record.id for record in institute.list_records("study", "actuation") if record.header.member == NORTH
    }
    recovered_ids -= {record_id for rows in before[::3] for (record_id,) in rows}
    assert recovered_ids
    wait_until_truthy(
        lambda: recovered_ids <= {leaf for (leaf,) in execute_sql(list_stores(north)[1], new_log_sql)}
    )
    north.materialize("released")
    assert north.get_latest_version("released", "home")["generation"] > lost
    wait_until_witnessed(north)


def test_first_step_after_startup_waits_for_witness(
    study_harness: StudyHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    north, institute = create_clinic_and_institute(study_harness)
    wait_until_witnessed(north)
    revert_disk = take_snapshot(study_harness, north)
    north.materialize("released")
    wait_until_witnessed(north)
    north.stop()
    institute.stop()
    revert_disk()
    monkeypatch.setattr(support, "BackdatedStartClock", SystemClock)
    study_harness.start(north)
    with ThreadPoolExecutor() as pool:
        step = pool.submit(get_suggested_command, lambda: north.step("beds", wait_s=0.0))
        assert not wait([step], timeout=0.3).done
        study_harness.start(institute)
        step.result()
    # A coalition that it joins now gets no record, either.
    north.stop()
    site = study_harness.write_policy_files("second", STUDY_POLICY)
    before = read_signed_rows(north)
    files = ("--taxonomy", site / "taxonomy.toml", "--policy", site / "policy.toml", "--out", site / "c.toml")
    north.comity("coalition", "new", "--name", "second", "--card", north.home / "card.toml", *files)
    north.comity("coalition", "join", site / "c.toml")
    study_harness.start(north)
    assert [rows for rows in read_signed_rows(north) if rows] == [rows for rows in before if rows]
    north.stop()

    # The command is interrupted before it notes the restore.
    assert north.comity("key", "renew")["set_back"]
    (north.home / "restored.json").unlink()
    study_harness.start(north)
    assert "backup" in list_control_parameters(north, "log_begins")[-1]
    assert [parameters["cause"] for parameters in list_control_parameters(north, "log_begins", "second")] == [
        "start"
    ]


def restore(harness: StudyHarness, member: StudyMember) -> None:
    file = harness.directory / "backup"
    old = member.home.replace(harness.directory / f"old-{len(list(harness.directory.iterdir()))}")
    run_comity(
        "node", "restore", file, member.home, "--organization-key", old / "keys/organization.pem", status=0
    )
    shutil.copy(old / "keys/organization.pem", member.home / "keys")


def restore_twice(harness: StudyHarness, north: StudyMember) -> None:
    restore(harness, north)
    north.comity("node", "backup", harness.directory / "backup", "--force")
    restore(harness, north)


def restore_and_renew(harness: StudyHarness, north: StudyMember) -> None:
    restore(harness, north)
    north.comity("key", "renew")


def build_key_change(*arguments: str) -> Callable[[StudyHarness, StudyMember], None]:
    def change(harness: StudyHarness, north: StudyMember) -> None:
        harness.start(north)
        harness.wait_until_connected(north, "study")
        north.comity("key", *arguments)
        north.materialize("beds")
        north.stop()

    return change


def move_home(harness: StudyHarness, north: StudyMember) -> None:
    shutil.copytree(north.home.replace(harness.directory / "old"), north.home)


@pytest.mark.parametrize(
    ("change", "causes", "is_restore"),
    [
        (restore_and_renew, ["start", "key"], True),
        (restore, ["start", "key"], True),
        (restore_twice, ["start", "key"], True),
        (build_key_change("renew"), ["start", "key"], False),
        (build_key_change("stolen", "node"), ["start", "key"], False),
        (lambda _, north: list_stores(north)[1].unlink(), ["lost"], False),
        (move_home, ["start"], False),
    ],
    ids=["restored-and-renewed", "restored", "restored-twice", "renewed", "stolen", "store-lost", "moved"],
)
def test_node_continues_and_logs_cause_after_restore_rekey_or_move(
    study_harness: StudyHarness,
    change: Callable[[StudyHarness, StudyMember], None],
    causes: list[str],
    *,
    is_restore: bool,
) -> None:
    north, _ = create_clinic_and_institute(study_harness)
    north.comity("node", "backup", study_harness.directory / "backup")
    north.materialize("released")
    wait_until_witnessed(north)
    north.stop()
    change(study_harness, north)
    study_harness.start(north)
    study_harness.wait_until_connected(north, "study")
    wait_until_witnessed(north)
    log_starts = list_control_parameters(north, "log_begins")
    assert [parameters["cause"] for parameters in log_starts] == causes
    assert (
        "restored" in log_starts[-1],
        "restored" in list_control_parameters(north, "log_begins", "home")[-1],
    ) == (is_restore,) * 2
    assert len(list_control_parameters(north, "records_lost")) == (is_restore or causes == ["lost"])
    north.materialize("beds")

    # Neither the next key nor a new coalition names the restore again.
    study_harness.create_coalition("later", [north], support.build_policy_toml({"*/other": "internal"}))
    north.comity("key", "renew")
    study_harness.restart(north)
    later = [
        *list_control_parameters(north, "log_begins", "later"),
        list_control_parameters(north, "log_begins")[-1],
    ]
    assert ["restored" in parameters for parameters in later] == [False] * 3
    assert "store_set_back" not in [line["event"] for line in study_harness.lines]


def test_original_node_refuses_steps_after_restored_copy_has_run(study_harness: StudyHarness) -> None:
    north, _ = create_clinic_and_institute(study_harness)
    north.comity("node", "backup", study_harness.directory / "backup")
    wait_until_witnessed(north)
    north.stop()
    restore(study_harness, north)
    study_harness.start(north)
    study_harness.wait_until_connected(north, "study")
    wait_until_witnessed(north)
    north.stop()
    old = StudyMember(NORTH, next(study_harness.directory.glob("old-*")))
    study_harness.start(old)
    wait_until_truthy(lambda: "store_set_back" in [line["event"] for line in study_harness.lines])
    get_suggested_command(lambda: old.step("beds"))


def test_restored_node_recovers_intents_of_its_lost_votes(study_harness: StudyHarness) -> None:
    north, institute = create_clinic_and_institute(study_harness)
    north.comity("node", "backup", study_harness.directory / "backup")
    institute.materialize("released")
    north.stop()
    restore(study_harness, north)
    study_harness.start(north)
    partner_intents_sql = "SELECT 1 FROM records WHERE kind = 'intent' AND member = ?"
    wait_until_truthy(lambda: execute_sql(list_stores(north)[1], partner_intents_sql, institute.name))
    report = north.comity("audit", "--coalition", "study", "--out", study_harness.directory / "report")
    assert (report["missing"], report["enforced"], report["totals"]) == ([], False, {"voted": 1})
