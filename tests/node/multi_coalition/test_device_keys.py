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


def files_in(folder: Path) -> dict[Path, bytes]:
    return {
        path: path.read_bytes() for path in folder.rglob("*") if path.is_file() and "sqlite3" not in path.name
    }


def is_whole_or_nothing(service: KeyService, folder: Path, *words: object) -> int:
    """Let each signature of a command fail in turn, and then none. Return the number of signatures."""
    before = files_in(folder)
    for signatures in itertools.count():
        service.fail_after(signatures)
        said = run_comity(*words, status=None)
        if said.status == 0:
            service.fail_after(1_000)
            return signatures
        assert (said.status, "status 7: busy" in said.errors) == (3, True), said
        assert files_in(folder) == before, (words, signatures)
    raise AssertionError


def test_organization_key_migrates_to_hardware_token(
    here: StudyHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    north, institute = create_clinic_and_institute(here)
    north.make("secret_patients")
    address, variables = make_token(here.place / "token")
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    keys = north.home / "keys"
    for name, members in (("study", (north, institute)), ("home", (north,))):
        file = here.place / f"{name}.toml"
        change = ("--add", address, "--drop", keys / "organization.pub.json")
        if name == "home":
            # In two changes, as the manual advises. The remembered key signs the second one alone.
            north.comity(
                "coalition", "rekey", *change[:2], "--coalition", name, "--out", here.place / "add.toml"
            )
            north.comity("coalition", "join", here.place / "add.toml")
            change = change[2:]
        north.comity("coalition", "rekey", *change, "--coalition", name, "--out", file)
        if name == "home":
            assert [each.suite for each in read_coalition_file(file).latest_epoch_or_draft.signatures] == [
                "p256"
            ]
        for member in members[1:]:
            member.comity("coalition", "sign", file)
        for member in members:
            member.comity("coalition", "join", file)
        # The node does not wait for the slowest coalition.
        said = north.run_for_output("key", "renew", "--again", "all")
        assert (f"rm {keys / 'organization.pem'}" in said) == (name == "home")
    (keys / "organization.pem").unlink()
    north.comity("node", "backup", here.place / "backup")
    north.stop()
    shutil.rmtree(north.home)
    run_comity("node", "restore", here.place / "backup", north.home, "--organization-key", address)
    north.comity(
        "owner-policy", "publish", "--consent", "*=live", "--coalition", "home", "--out", here.place / "o"
    )
    # A running node, and a stranger, need no token.
    shutil.rmtree(here.place / "token/tokens")
    here.start(north)
    for member in (north, institute):
        here.wait_until_connected(member, "study")
    north.make("released", "secret_patients", columns=["sex"])
    institute.make("pooled", "north.example/released")
    institute.comity("lineage", "export", "pooled", "--out", here.place / "bundle")
    run_comity("verify", here.place / "bundle", "--roots", institute.home / "roots.toml")
    assert "organization key (p256)" in north.run_for_output("node", "doctor")
    assert not [path for path, data in files_in(north.home).items() if PIN.encode() in data]


def test_init_leaves_no_files_if_signing_fails(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.chdir(tmp_path)
    service = make_key_service(tmp_path / "service")
    with create_short_temp_dir() as home:
        (home / "lost+found").touch()
        made = ("init", "north.example", "--listen", "127.0.0.1:0", "--organization-key", service.address)
        assert is_whole_or_nothing(service, home, *made, "--home", home) > 2
        assert not (home / "keys/organization.pem").exists()


def test_commands_write_nothing_until_all_signatures_succeed(
    here: StudyHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(here.place / "state"))
    service = make_key_service(here.place / "service")
    monkeypatch.setenv("COMITY_ORGANIZATION_KEY", service.address)
    north = here.member("north.example")
    monkeypatch.delenv("COMITY_ORGANIZATION_KEY")
    for name in ("home", "study"):
        here.create_coalition(name, [north], STUDY_POLICY)
    first, _ = (
        each.id.hex() for name in ("home", "study") for each in north.list_records(name, "credential")
    )
    service.fail_after(1)
    north.run_for_output("credential", "revoke", first, status=3)
    assert north.list_records("home", "revocation") == []
    north.stop()
    site = here.write_policy_files("next", STUDY_POLICY.replace("pooled", "joined"))
    out = north.home / "next.toml"
    for words in (
        ("key", "renew", "--days", "5"),
        ("coalition", "sign"),
        ("policy", "publish", site / "policy.toml", "--coalition", "study", "--out", out),
    ):
        assert is_whole_or_nothing(service, north.home, *words, "--home", north.home) > 1
    assert NodeDirectory(north.home).signed_successors.exists()
    # Signatures under P-256 differ each time, so a second one is not made.
    assert north.comity("coalition", "sign", out)["changed"] is False
