"""Tests organization keys stored in a device or key service: initial setup, migration, and signing failures."""

from __future__ import annotations

import itertools
import shutil
from pathlib import Path

import pytest

from comity.node.coalition.coalition_file import read_coalition_file
from comity.node.node_dir.node_directory import NodeDirectory
from command_line import run_comity
from in_process_nodes import create_short_temp_dir
from signing_commands import KeyService, make_key_service
from softhsm import PIN, make_token
from study_coalitions import STUDY_POLICY, StudyHarness, create_clinic_and_institute

pytestmark = pytest.mark.slow


def read_files(folder: Path) -> dict[Path, bytes]:
    return {
        path: path.read_bytes() for path in folder.rglob("*") if path.is_file() and "sqlite3" not in path.name
    }


def assert_signing_is_atomic(service: KeyService, folder: Path, *arguments: object) -> int:
    """Let each signature of a command fail in turn, and then none. Return the number of signatures."""
    before = read_files(folder)
    for signatures in itertools.count():
        service.fail_after(signatures)
        result = run_comity(*arguments, status=None)
        if result.status == 0:
            service.fail_after(1_000)
            return signatures
        assert (result.status, "status 7: busy" in result.errors) == (3, True), result
        assert read_files(folder) == before, (arguments, signatures)
    raise AssertionError


def test_organization_key_migrates_to_hardware_token(
    study_harness: StudyHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    north, institute = create_clinic_and_institute(study_harness)
    north.materialize("secret_patients")
    address, variables = make_token(study_harness.directory / "token")
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    keys = north.home / "keys"
    for name, members in (("study", (north, institute)), ("home", (north,))):
        file = study_harness.directory / f"{name}.toml"
        change = ("--add", address, "--drop", keys / "organization.pub.json")
        if name == "home":
            # In two changes, as the manual advises. The remembered key signs the second one alone.
            north.comity(
                "coalition",
                "rekey",
                *change[:2],
                "--coalition",
                name,
                "--out",
                study_harness.directory / "add.toml",
            )
            north.comity("coalition", "join", study_harness.directory / "add.toml")
            change = change[2:]
        north.comity("coalition", "rekey", *change, "--coalition", name, "--out", file)
        if name == "home":
            assert [
                signature.suite for signature in read_coalition_file(file).latest_epoch_or_draft.signatures
            ] == ["p256"]
        for member in members[1:]:
            member.comity("coalition", "sign", file)
        for member in members:
            member.comity("coalition", "join", file)
        # The node does not wait for the slowest coalition.
        output = north.run_for_output("key", "renew", "--re-sign", "all")
        assert (f"rm {keys / 'organization.pem'}" in output) == (name == "home")
    (keys / "organization.pem").unlink()
    north.comity("node", "backup", study_harness.directory / "backup")
    north.stop()
    shutil.rmtree(north.home)
    run_comity(
        "node", "restore", study_harness.directory / "backup", north.home, "--organization-key", address
    )
    north.comity(
        "owner-policy",
        "publish",
        "--consent",
        "*=live",
        "--coalition",
        "home",
        "--out",
        study_harness.directory / "o",
    )
    # A running node, and a stranger, need no token.
    shutil.rmtree(study_harness.directory / "token/tokens")
    study_harness.start(north)
    for member in (north, institute):
        study_harness.wait_until_connected(member, "study")
    north.materialize("released", "secret_patients", columns=["sex"])
    institute.materialize("pooled", "north.example/released")
    institute.comity("lineage", "export", "pooled", "--out", study_harness.directory / "bundle")
    run_comity("verify", study_harness.directory / "bundle", "--roots", institute.home / "roots.toml")
    assert "organization key (p256)" in north.run_for_output("node", "doctor", "--verbose")
    assert not [path for path, data in read_files(north.home).items() if PIN.encode() in data]


def test_init_leaves_no_files_if_signing_fails(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.chdir(tmp_path)
    service = make_key_service(tmp_path / "service")
    with create_short_temp_dir() as home:
        (home / "lost+found").touch()
        init_command = (
            "init",
            "north.example",
            "--listen",
            "127.0.0.1:0",
            "--organization-key",
            service.address,
        )
        assert assert_signing_is_atomic(service, home, *init_command, "--home", home) > 2
        assert not (home / "keys/organization.pem").exists()


def test_commands_write_nothing_until_all_signatures_succeed(
    study_harness: StudyHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(study_harness.directory / "state"))
    service = make_key_service(study_harness.directory / "service")
    monkeypatch.setenv("COMITY_ORGANIZATION_KEY", service.address)
    north = study_harness.member("north.example")
    monkeypatch.delenv("COMITY_ORGANIZATION_KEY")
    for name in ("home", "study"):
        study_harness.create_coalition(name, [north], STUDY_POLICY)
    first, _ = (
        record.id.hex() for name in ("home", "study") for record in north.list_records(name, "credential")
    )
    service.fail_after(1)
    north.run_for_output("credential", "revoke", first, status=3)
    assert north.list_records("home", "revocation") == []
    north.stop()
    site = study_harness.write_policy_files("next", STUDY_POLICY.replace("pooled", "joined"))
    out = north.home / "next.toml"
    for arguments in (
        ("key", "renew", "--days", "5"),
        ("coalition", "sign"),
        ("policy", "publish", "--accept-loss", site / "policy.toml", "--coalition", "study", "--out", out),
    ):
        assert assert_signing_is_atomic(service, north.home, *arguments, "--home", north.home) > 1
    assert NodeDirectory(north.home).signed_successors.exists()
    # Signatures under P-256 differ each time, so a second one is not made.
    assert north.comity("coalition", "sign", out)["changed"] is False
