"""Tests private key files: permissions, encryption, error messages, and signing."""

from __future__ import annotations

import json
import stat
import traceback
from pathlib import Path

import pytest
from cryptography.hazmat.primitives.asymmetric import ec, ed25519
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    PublicFormat,
)

from comity.attestation.authority.signing import SigningKey, verify_signature
from comity.node.node_dir.keystore import (
    create_key,
    get_public_key_path,
    is_encrypted,
    load_key,
    load_public_key,
    load_seed,
    write_public_key_file,
)
from comity.protocol.errors import ConfigError

SEED = bytes(range(32))
PASSPHRASE = b"correct horse"


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "node.pem"


@pytest.mark.parametrize("passphrase", [None, PASSPHRASE])
def test_key_round_trips_through_file(path: Path, passphrase: bytes | None) -> None:
    created_key = create_key(path, passphrase=passphrase)
    loaded = load_key(path, passphrase=passphrase)
    assert (loaded.key_id, loaded.public_key) == (created_key.key_id, created_key.public_key)
    assert verify_signature(load_public_key(get_public_key_path(path)), b"message", loaded.sign(b"message"))
    assert is_encrypted(path) == (passphrase is not None)
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    assert stat.S_IMODE(get_public_key_path(path).stat().st_mode) == 0o644


def test_key_is_created_from_given_32_byte_seed(path: Path) -> None:
    key = create_key(path, seed=SEED)
    assert key.key_id == SigningKey.from_seed(SEED).key_id
    assert load_seed(path) == SEED
    for invalid_seed in (b"", SEED[1:]):
        with pytest.raises(ConfigError, match="32 bytes"):
            create_key(path.with_name("other.pem"), seed=invalid_seed)


def test_key_file_is_standard_pkcs8_pem(path: Path) -> None:
    """PKCS#8 in PEM, as RFC 8410 section 7 shows it for Ed25519."""
    create_key(path, seed=SEED)
    key = ed25519.Ed25519PrivateKey.from_private_bytes(SEED)
    assert path.read_bytes() == key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    public_key_json = json.loads(get_public_key_path(path).read_text())
    assert public_key_json["suite"] == "ed25519"
    assert public_key_json["public"] == key.public_key().public_bytes(Encoding.Raw, PublicFormat.Raw).hex()
    assert public_key_json["key_id"] == SigningKey.from_seed(SEED).key_id.hex()


def test_passphrase_encrypts_key_file_and_allows_loose_permissions(path: Path) -> None:
    create_key(path, passphrase=PASSPHRASE, seed=SEED)
    assert b"ENCRYPTED" in path.read_bytes()
    path.chmod(0o644)
    assert load_seed(path, passphrase=PASSPHRASE) == SEED


@pytest.mark.parametrize("mode", [0o640, 0o604, 0o620, 0o666])
def test_rejects_unencrypted_key_accessible_to_others(path: Path, mode: int) -> None:
    create_key(path)
    path.chmod(mode)
    with pytest.raises(ConfigError, match=f"chmod 600 {path}"):
        load_key(path)


def test_existing_key_is_never_overwritten(path: Path) -> None:
    first = create_key(path)
    with pytest.raises(ConfigError, match="never overwrites a key"):
        create_key(path)
    assert load_key(path).key_id == first.key_id


@pytest.mark.parametrize("passphrase", [None, b"", b"wrong horse"])
def test_wrong_or_missing_passphrase_raises_config_error(path: Path, passphrase: bytes | None) -> None:
    create_key(path, passphrase=PASSPHRASE)
    with pytest.raises(ConfigError, match="passphrase"):
        load_key(path, passphrase=passphrase)


@pytest.mark.parametrize("passphrase", [b"", b"x" * 1_024])
def test_rejects_empty_or_overlong_passphrase(path: Path, passphrase: bytes) -> None:
    with pytest.raises(ConfigError, match="passphrase"):
        create_key(path, passphrase=passphrase)
    assert not path.exists()


def test_passphrase_is_ignored_for_unencrypted_key(path: Path) -> None:
    created_key = create_key(path)
    assert load_key(path, passphrase=PASSPHRASE).key_id == created_key.key_id


def test_rejects_files_that_are_not_ed25519_private_keys(path: Path) -> None:
    other = ec.generate_private_key(ec.SECP256R1())
    public = ed25519.Ed25519PrivateKey.from_private_bytes(SEED).public_key()
    contents = [
        b"",
        b"hello",
        b"-----BEGIN PRIVATE KEY-----\nAAAA\n-----END PRIVATE KEY-----\n",
        other.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()),
        public.public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo),
        b"x" * 20_000,
    ]
    for content in contents:
        path.write_bytes(content)
        path.chmod(0o600)
        with pytest.raises(ConfigError, match=str(path)):
            load_key(path)
    with pytest.raises(ConfigError, match="No such file"):
        load_key(path.with_name("absent.pem"))


def test_repr_and_errors_do_not_leak_seed_or_passphrase(path: Path) -> None:
    """Neither repr nor any error, with all that it says of its causes, holds seed or passphrase."""
    create_key(path, passphrase=PASSPHRASE, seed=SEED)
    texts = [repr(load_key(path, passphrase=PASSPHRASE)), str(load_key(path, passphrase=PASSPHRASE))]
    damaged_bytes = path.read_bytes().replace(b"M", b"N", 3)
    for content, passphrase in ((path.read_bytes(), b"wrong horse"), (damaged_bytes, PASSPHRASE)):
        path.write_bytes(content)
        with pytest.raises(ConfigError) as caught:
            load_key(path, passphrase=passphrase)
        texts += traceback.format_exception(caught.value)
    text = "".join(line for line in texts if not line.lstrip().startswith("File "))
    for secret in (SEED.hex(), SEED.decode("latin1"), "correct horse", "wrong horse", repr(SEED)):
        assert secret not in text


# The public companion


def test_rejects_public_key_file_of_different_key(path: Path) -> None:
    create_key(path)
    write_public_key_file(path, SigningKey.from_seed(SEED).public_key)
    with pytest.raises(ConfigError, match=r"node.pub.json doesn't match the private key node.pem"):
        load_key(path)
    get_public_key_path(path).unlink()
    load_key(path)


@pytest.mark.parametrize(
    ("change", "problem"),
    [
        ({"key_id": "00" * 32}, "`key_id` doesn't match"),
        ({"public": "01" + "00" * 31}, "prime-order"),
        ({"public": "00" * 31}, "32 bytes"),
        ({"public": "zz"}, "not a valid public key file"),
        ({"public": 7}, "not a valid public key file"),
        ({"suite": "rsa"}, "[Uu]nsupported"),
        ({"suite": None}, "not a valid public key file"),
    ],
)
def test_rejects_public_key_file_with_invalid_field(
    path: Path, change: dict[str, object], problem: str
) -> None:
    create_key(path)
    public_key_json = json.loads(get_public_key_path(path).read_text())
    get_public_key_path(path).write_text(json.dumps({**public_key_json, **change}))
    with pytest.raises(ConfigError, match=problem):
        load_public_key(get_public_key_path(path))


@pytest.mark.parametrize("text", ["", "[]", "{}", "null", "[" * 10_000])
def test_rejects_malformed_public_key_file(path: Path, text: str) -> None:
    path.write_text(text)
    with pytest.raises(ConfigError, match="not a valid public key file"):
        load_public_key(path)
