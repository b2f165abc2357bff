"""Tests `--organization-key -` with real pipes. `tests/deploy/test_chart.py` covers invitations and restores."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from comity.node.coalition.cards import read_card
from comity.node.node_dir.keystore import create_key, load_public_key
from in_process_nodes import build_clean_environment, create_short_temp_dir

pytestmark = pytest.mark.slow

INIT = "comity init clinic.example --closed --organization-key -"


@pytest.fixture
def folder() -> Iterator[Path]:
    with create_short_temp_dir() as path:
        create_key(path / "key.pem")
        create_key(path / "encrypted.pem", passphrase=b"secret")
        yield path


def run_shell(folder: Path, line: str, status: int = 0, stdin: int = subprocess.DEVNULL) -> str:
    environment = build_clean_environment(COMITY_HOME=str(folder / "home"), HOME=str(folder))
    environment["PATH"] = f"{Path(sys.executable).parent}:{environment['PATH']}"
    result = subprocess.run(
        ["/bin/sh", "-c", line],
        cwd=folder,
        env=environment,
        stdin=stdin,
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert result.returncode == status, result.stdout + result.stderr
    return result.stdout + result.stderr


@pytest.mark.parametrize("name", ["key", "encrypted"])
def test_piped_key_signs_repeatedly_and_is_not_stored(folder: Path, name: str) -> None:
    run_shell(folder, "umask 077; echo secret > passphrase")
    assert "was not stored" in run_shell(folder, f"cat {name}.pem | {INIT} --passphrase-file passphrase")
    run_shell(
        folder, f"cat {name}.pem | COMITY_ORGANIZATION_KEY=- comity key renew --passphrase-file passphrase"
    )
    public = load_public_key(folder / f"{name}.pub.json")
    assert read_card(folder / "home/card.toml").organization_key == public
    assert load_public_key(folder / "home/keys/organization.pub.json") == public
    assert "--organization-key" in run_shell(folder, "comity key renew", 2)


@pytest.mark.parametrize(
    ("line", "message"),
    [
        (f"echo | {INIT}", "standard input is empty"),
        (f"{INIT} <&-", "standard input is empty"),
        (f"{INIT} < key.pub.json", "Standard input is not a private key"),
        (f"(cat key.pem; yes) | {INIT}", "Standard input is not a private key"),
        (f"head -c 60 key.pem | {INIT}", "is not a private key"),
        (f"{INIT} < encrypted.pem", "--passphrase-file"),
    ],
)
def test_invalid_input_creates_no_node(folder: Path, line: str, message: str) -> None:
    assert message in run_shell(folder, line, 2)
    assert not (folder / "home").exists()


def test_key_is_not_read_from_a_terminal(folder: Path) -> None:
    controller, terminal = os.openpty()
    try:
        os.write(controller, b"\x04")
        assert "from a terminal" in run_shell(folder, INIT, 2, terminal)
    finally:
        os.close(controller)
        os.close(terminal)
