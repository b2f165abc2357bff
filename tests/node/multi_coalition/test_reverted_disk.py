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
def here() -> Iterator[StudyHarness]:
    with run_study_harness(expected=("store_set_back", "coalition_out")) as running:
        yield running
        assert "two_histories" not in [line["event"] for line in running.lines]


def witnessed(member: StudyMember) -> None:
    assert wait_until_truthy(
        lambda: AuditClient(member.reader("study")).request_cosignatures()["problems"] == {}
    )


def stores(member: StudyMember) -> list[Path]:
    return [each.store for each in NodeDirectory(member.home).list_coalitions()]


def signed(member: StudyMember) -> list[Any]:
    tables = (SIGNED, "SELECT note FROM checkpoints", "SELECT note FROM cosigned")
    return [execute_sql(store, each) for store in stores(member) for each in tables]


def controls(member: StudyMember, claim: str, coalition: str = "study") -> list[Any]:
    """The parameters of the changes of control of one claim, in the order of the log."""
    records = sorted(member.list_records(coalition, "observation"), key=lambda record: record.header.number)
    return [body.parameters for body in map(decode_body, records) if body.claim == claim]


def copied(here: StudyHarness, member: StudyMember) -> Callable[[], object]:
    """Copy a home. The function writes the copy into the same files, as a disk snapshot does."""
    member.stop()
    copy = shutil.copytree(member.home, here.place / "copy")
    here.start(member)
    return lambda: shutil.copytree(copy, member.home, dirs_exist_ok=True)


def refused(request: Callable[[], object]) -> list[str]:
    """The words of the command that the answer to a request names."""
    with pytest.raises(NodeError) as raised:
        request()
    assert raised.value.code == "store_set_back"
    return shlex.split(raised.value.hint.split("`")[1])[1:]


def trigger_automatic_signing(here: StudyHarness, north: StudyMember, institute: StudyMember) -> None:
    """Cause a vote request, a revocation, and an address change, which each normally make `north` sign a record."""
    (credential,) = (each for each in institute.reader().list_credentials() if each["member"] == INSTITUTE)
    asked = institute.step("pooled", wait_s=0.0).intent
    wait_until_truthy(lambda intent=asked: institute.bridge.get_step(intent).votes[NORTH] == "store_set_back")
    assert "its disk was reverted" in institute.run_for_output("why", asked, status=None)
    institute.comity("credential", "revoke", credential["credential"])
    wait_until_truthy(lambda: north.list_records("study", "revocation"))
    card = north.home / "card.toml"
    write_card(card, replace(read_card(card), addresses=("127.0.0.1:9",)))
    here.restart(north)


def test_reverted_node_signs_nothing_until_it_has_new_key(here: StudyHarness) -> None:
    north, institute = create_clinic_and_institute(here, build_asset_rule("letters", DEFERRED, APPROVED))
    agent = CredentialHolder.create(north, "agent").issue_credential(
        "--read", "released", "--coalition", "home"
    )
    version = north.make("released").actuation
    permitted = north.step("beds")
    waiting = north.step("letters", wait_s=0.0).intent
    # Only the study's log has a witness, and the steps `beds` and `letters` are not in it.
    (first,) = (each.header.at for each in north.list_records("study", "actuation"))
    witnessed(north)
    put_back = copied(here, north)
    last = now()
    here.wait_until_connected(north, "study")
    wait_until_truthy(lambda: now() > last + 1)
    north.make("released")
    lost = north.get_latest_version("released", "study")["generation"]
    institute.make("pooled", f"{NORTH}/released")
    witnessed(north)
    north.stop()
    put_back()
    here.start(north)
    wait_until_truthy(lambda: "store_set_back" in [line["event"] for line in here.lines])
    before = signed(north)

    for is_later in (False, True):
        command = refused(lambda: north.step("summary"))
        refused(lambda: north.bridge.start_output(StartRequest(permitted.intent, "beds", "")))
        refused(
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
            trigger_automatic_signing(here, north, institute)
    north.run_for_output("audit", "--coalition", "study", "--out", here.place / "report", status=None)
    assert (here.place / "report/report.html").exists()
    assert signed(north) == before

    assert "is treated as a restore" in run_comity(*command, status=0).output
    assert not north.comity("key", "renew")["set_back"]
    here.restart(north)
    here.wait_until_connected(north, "study")
    assert agent.call_tool("assets")["code"] == "restore_unconfirmed"
    for coalition in ("home", "study"):
        begins = controls(north, "log_begins", coalition)[-1]
        assert begins["cause"] == "key"
        assert first <= begins["backup"] <= last + 1 < begins["restored"]
    assert [each["log"] for each in controls(north, "records_lost")] == [begins["previous"]]
    in_new_log = "SELECT id FROM leaves WHERE position > (SELECT max(first) FROM logs)"
    regained = {
        each.id for each in institute.list_records("study", "actuation") if each.header.member == NORTH
    }
    regained -= {each for rows in before[::3] for (each,) in rows}
    assert regained
    wait_until_truthy(lambda: regained <= {leaf for (leaf,) in execute_sql(stores(north)[1], in_new_log)})
    north.make("released")
    assert north.get_latest_version("released", "home")["generation"] > lost
    witnessed(north)


def test_first_step_after_startup_waits_for_witness(
    here: StudyHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    north, institute = create_clinic_and_institute(here)
    witnessed(north)
    put_back = copied(here, north)
    north.make("released")
    witnessed(north)
    north.stop()
    institute.stop()
    put_back()
    monkeypatch.setattr(support, "BackdatedStartClock", SystemClock)
    here.start(north)
    with ThreadPoolExecutor() as pool:
        step = pool.submit(refused, lambda: north.step("beds", wait_s=0.0))
        assert not wait([step], timeout=0.3).done
        here.start(institute)
        step.result()
    # A coalition that it joins now gets no record, either.
    north.stop()
    site = here.write_policy_files("second", STUDY_POLICY)
    before = signed(north)
    files = ("--taxonomy", site / "taxonomy.toml", "--policy", site / "policy.toml", "--out", site / "c.toml")
    north.comity("coalition", "new", "--name", "second", "--card", north.home / "card.toml", *files)
    north.comity("coalition", "join", site / "c.toml")
    here.start(north)
    assert [each for each in signed(north) if each] == [each for each in before if each]
    north.stop()

    # The command is interrupted before it notes the restore.
    assert north.comity("key", "renew")["set_back"]
    (north.home / "restored.json").unlink()
    here.start(north)
    assert "backup" in controls(north, "log_begins")[-1]
    assert [each["cause"] for each in controls(north, "log_begins", "second")] == ["start"]


def restore(here: StudyHarness, member: StudyMember) -> None:
    file = here.place / "backup"
    old = member.home.replace(here.place / f"old-{len(list(here.place.iterdir()))}")
    run_comity(
        "node", "restore", file, member.home, "--organization-key", old / "keys/organization.pem", status=0
    )
    shutil.copy(old / "keys/organization.pem", member.home / "keys")


def restored_twice(here: StudyHarness, north: StudyMember) -> None:
    restore(here, north)
    north.comity("node", "backup", here.place / "backup", "--force")
    restore(here, north)


def restored_and_renewed(here: StudyHarness, north: StudyMember) -> None:
    restore(here, north)
    north.comity("key", "renew")


def rekeyed(*words: str) -> Callable[[StudyHarness, StudyMember], None]:
    def change(here: StudyHarness, north: StudyMember) -> None:
        here.start(north)
        here.wait_until_connected(north, "study")
        north.comity("key", *words)
        north.make("beds")
        north.stop()

    return change


def moved(here: StudyHarness, north: StudyMember) -> None:
    shutil.copytree(north.home.replace(here.place / "old"), north.home)


@pytest.mark.parametrize(
    ("change", "causes", "is_restore"),
    [
        (restored_and_renewed, ["start", "key"], True),
        (restore, ["start", "key"], True),
        (restored_twice, ["start", "key"], True),
        (rekeyed("renew"), ["start", "key"], False),
        (rekeyed("stolen", "node"), ["start", "key"], False),
        (lambda _, north: stores(north)[1].unlink(), ["lost"], False),
        (moved, ["start"], False),
    ],
    ids=["restored-and-renewed", "restored", "restored-twice", "renewed", "stolen", "store-lost", "moved"],
)
def test_node_continues_and_logs_cause_after_restore_rekey_or_move(
    here: StudyHarness,
    change: Callable[[StudyHarness, StudyMember], None],
    causes: list[str],
    *,
    is_restore: bool,
) -> None:
    north, _ = create_clinic_and_institute(here)
    north.comity("node", "backup", here.place / "backup")
    north.make("released")
    witnessed(north)
    north.stop()
    change(here, north)
    here.start(north)
    here.wait_until_connected(north, "study")
    witnessed(north)
    begun = controls(north, "log_begins")
    assert [each["cause"] for each in begun] == causes
    assert ("restored" in begun[-1], "restored" in controls(north, "log_begins", "home")[-1]) == (
        is_restore,
    ) * 2
    assert len(controls(north, "records_lost")) == (is_restore or causes == ["lost"])
    north.make("beds")

    # Neither the next key nor a new coalition names the restore again.
    here.create_coalition("later", [north], support.build_policy_toml({"*/other": "internal"}))
    north.comity("key", "renew")
    here.restart(north)
    later = [*controls(north, "log_begins", "later"), controls(north, "log_begins")[-1]]
    assert ["restored" in each for each in later] == [False] * 3
    assert "store_set_back" not in [line["event"] for line in here.lines]


def test_original_node_refuses_steps_after_restored_copy_has_run(here: StudyHarness) -> None:
    north, _ = create_clinic_and_institute(here)
    north.comity("node", "backup", here.place / "backup")
    witnessed(north)
    north.stop()
    restore(here, north)
    here.start(north)
    here.wait_until_connected(north, "study")
    witnessed(north)
    north.stop()
    old = StudyMember(NORTH, next(here.place.glob("old-*")))
    here.start(old)
    wait_until_truthy(lambda: "store_set_back" in [line["event"] for line in here.lines])
    refused(lambda: old.step("beds"))


def test_restored_node_recovers_intents_of_its_lost_votes(here: StudyHarness) -> None:
    north, institute = create_clinic_and_institute(here)
    north.comity("node", "backup", here.place / "backup")
    institute.make("released")
    north.stop()
    restore(here, north)
    here.start(north)
    theirs = "SELECT 1 FROM records WHERE kind = 'intent' AND member = ?"
    wait_until_truthy(lambda: execute_sql(stores(north)[1], theirs, institute.name))
    said = north.comity("audit", "--coalition", "study", "--out", here.place / "report")
    assert (said["missing"], said["enforced"], said["totals"]) == ([], False, {"voted": 1})
