"""Tests signing with keys in a real PKCS#11 token or behind an external command: addresses, output, and failures."""

from __future__ import annotations

import json
import os
import shutil
from pathlib import Path

import pytest

from comity.attestation.authority.authoring import NO_SALT
from comity.attestation.authority.signing import verify_signature
from comity.node.node_dir.keystore import load_holder_key, load_public_key
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.node_dir.signing_devices import SigningDevice
from comity.protocol.bodies.governance import Suspension
from comity.protocol.errors import ConfigError, DeviceError
from command_line import run_comity
from in_process_nodes import create_member, create_signing_context
from signing_commands import make_key_service
from softhsm import MODULE, PIN, make_token

MESSAGE = bytes(range(256)) * 32


@pytest.fixture(autouse=True)
def _isolated_state_dir(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))


def create_token(directory: Path, monkeypatch: pytest.MonkeyPatch, suite: str = "p256") -> str:
    address, variables = make_token(directory, suite)
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    return address


@pytest.mark.mostly_slow(2)
@pytest.mark.parametrize("suite", ["p256", "ed25519"])
def test_token_signs_with_pin_from_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, suite: str) -> None:
    create_token(tmp_path, monkeypatch, suite)
    monkeypatch.setenv("COMITY_PIN", "the file comes first")
    (tmp_path / "pin").touch(0o600)
    (tmp_path / "pin").write_text(f"{PIN}\n")
    device = SigningDevice(
        f"pkcs11:id=%01;type=private?module-path={MODULE}&pin-source=file:{tmp_path / 'pin'}"
    )
    assert device.public_key.suite == suite
    assert verify_signature(device.public_key, MESSAGE, device.sign(MESSAGE))


@pytest.mark.slow
def test_token_errors_explain_why_signing_failed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    address = create_token(tmp_path, monkeypatch)
    init_command = ("node", "init", "--member", "north.example", tmp_path / "home", "--organization-key")
    assert (
        "no matching token"
        in run_comity(*init_command, address.replace("=comity", "=other"), status=3).errors
    )
    assert "does not exist" in run_comity(*init_command, f"{address}.1", status=2).errors
    monkeypatch.delenv("COMITY_PIN")
    assert "requires a PIN" in run_comity(*init_command, address, status=2).errors
    assert not (tmp_path / "home").exists()
    monkeypatch.setenv("COMITY_PIN", "guessed")
    device = SigningDevice(address)
    with pytest.raises(ConfigError, match="incorrect PIN") as first:
        device.sign(MESSAGE)
    assert "guessed" not in str(first.value)
    # The token is not asked again: it would now be missed.
    shutil.rmtree(tmp_path / "tokens")
    with pytest.raises(ConfigError, match="incorrect PIN"):
        device.sign(MESSAGE)


@pytest.mark.parametrize(
    "address",
    [
        "pkcs11:token=a?module-path=/m.so&pin-value=hidden",
        "pkcs11:token=a;pin-value=hidden?module-path=/m.so",
        "pkcs11:token=a;pin=hidden?module-path=/m.so",
        "pkcs:token=a?pin-value=hidden",
        "pkcs11:token=a",
        "",
        "aws kms sign --key-id hidden",
        "command:sign hidden",
        "command:sign 'hidden?public-key=p.pem",
    ],
)
def test_invalid_key_address_is_not_echoed_and_creates_no_files(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, address: str
) -> None:
    monkeypatch.chdir(tmp_path)
    result = run_comity(
        "node", "init", "--member", "north.example", "home", "--organization-key", address, status=2
    )
    assert "address" in result.errors
    assert "hidden" not in result.errors
    assert list(tmp_path.iterdir()) == []


@pytest.mark.slow
@pytest.mark.parametrize(
    ("suite", "postprocess"),
    [
        ("p256", ""),
        ("p256", "| base64"),
        ("p256", "| base64 -w0 | tr '+/' '-_' | tr -d ="),
        ("ed25519", ""),
        ("ed25519", "| base64 -w0 | sed s/^/vault:v12:/"),
    ],
)
def test_accepts_signature_formats_of_common_key_services(
    tmp_path: Path, suite: str, postprocess: str
) -> None:
    device = SigningDevice(make_key_service(tmp_path / "service", suite, postprocess).address)
    # Half of the signatures of openssl have a high s.
    for _ in range(6 if suite == "p256" else 1):
        assert verify_signature(device.public_key, MESSAGE, device.sign(MESSAGE))


def test_rejects_signature_from_different_key(tmp_path: Path) -> None:
    own_service, other = (make_key_service(tmp_path / name) for name in ("own", "other"))
    (tmp_path / "shown.json").write_text(run_comity("key", "show", other.address, "--json").output)
    assert load_public_key(tmp_path / "shown.json") == load_public_key(other.directory / "public.pem")
    with pytest.raises(ConfigError, match="not a valid signature by key"):
        SigningDevice("command:sh own/sign?public-key=shown.json", tmp_path).sign(MESSAGE)
    assert own_service.calls == 1


def test_p256_key_is_rejected_for_credential_holder(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="organization"):
        load_holder_key(make_key_service(tmp_path / "service").directory / "public.pem")


@pytest.mark.slow
def test_hung_signing_command_is_killed_with_its_children(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    service = make_key_service(tmp_path / "service")
    pipe = tmp_path / "pipe"
    os.mkfifo(pipe)
    (service.directory / "sign").write_text(f"tail -f /dev/null > {pipe}; true")
    monkeypatch.setenv("COMITY_KEY_TIMEOUT_S", "1")
    monkeypatch.setattr("comity.node.node_dir.signing_devices.WAIT_NOTICE_AFTER_S", 0)
    with open(os.open(pipe, os.O_RDONLY | os.O_NONBLOCK), "rb") as pipe_reader:  # noqa: PTH123
        with pytest.raises(DeviceError, match="timed out after 1 s"):
            SigningDevice(service.address).sign(MESSAGE)
        os.set_blocking(pipe_reader.fileno(), True)
        assert pipe_reader.read() == b""
    assert capsys.readouterr().err == "comity: waiting up to 1 s for command:sh\n"


def test_unconfirmed_key_address_in_node_directory_is_not_executed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    service = make_key_service(tmp_path / "service")
    home = create_member(tmp_path, "north.example", organization_key=service.address)
    create_signing_context(home).load_organization_identity(None, None).signer.sign(MESSAGE)
    (entry,) = json.loads(home.devices.read_text())
    for change in ({"address": f"command:touch {tmp_path / 'ran'}?public-key=p"}, {"folder": str(home.path)}):
        home.devices.write_text(json.dumps([entry | change]))
        with pytest.raises(ConfigError, match="you haven't confirmed the address"):
            create_signing_context(home).load_organization_identity(None, None).signer.sign(MESSAGE)
    assert not (tmp_path / "ran").exists()
    # A service's user often has the node directory as its own, where the node could write a confirmation.
    monkeypatch.setenv("XDG_STATE_HOME", str(home.path / "state"))
    run_comity("key", "show", service.address, "--remember", "--home", home.path)
    with pytest.raises(ConfigError, match="COMITY_ORGANIZATION_KEY"):
        create_signing_context(home).load_organization_identity(None, None)


def test_record_id_is_deterministic_until_salt_secret_is_lost(tmp_path: Path) -> None:
    home = create_member(
        tmp_path, "north.example", organization_key=make_key_service(tmp_path / "service").address
    )

    def sign_record(node_dir: NodeDirectory) -> bytes:
        author = create_signing_context(node_dir).load_organization_identity(None, bytes(32))
        return author.create_record(
            "suspension", Suspension(NO_SALT, "suspended", 9), 1, subject=(bytes(32),)
        ).id

    first = sign_record(home)
    assert sign_record(home) == first
    home.salt_secret.unlink()
    assert first != sign_record(home) == sign_record(home)
