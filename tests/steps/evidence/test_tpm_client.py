"""Tests the TPM client against a real swtpm and against sockets that send invalid responses."""

from __future__ import annotations

import socket
import struct
import tempfile
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest
from cryptography.hazmat.primitives.asymmetric import rsa

from comity.attestation.evidence.verdict import VerifierContext
from comity.attestation.evidence.verifying import verify_evidence
from comity.node.core.tpm_wrapping import wrap_secret_for_tpm
from comity.protocol.errors import ConfigError
from comity.steps.evidence import tpm as client
from comity.steps.evidence.devices import parse_attester
from comity.steps.evidence.tpm import (
    PASSWORD,
    TpmCommandCode,
    TpmConnection,
    connect_to_tpm,
    encode_sized_buffer,
)
from fake_tpm import FakeTpm
from software_tpm import EVICT_CONTROL, OWNER, PCR_EXTEND, run_software_tpm, write_nv_index
from synthetic_evidence import encode_pem

NONCE = bytes(range(32))


@pytest.fixture(scope="module")
def swtpm():
    with run_software_tpm() as software_tpm:
        yield software_tpm


def list_loaded_handles(path):
    with connect_to_tpm(path) as tpm:
        requests = [struct.pack(">III", 1, first, 64) for first in (0x80000000, 0x02000000)]
        return b"".join(
            tpm.execute_command(TpmCommandCode.GetCapability, (), request)[9:] for request in requests
        )


def get_tier(quoted, nonce=NONCE):
    return verify_evidence("tpm2", quoted, VerifierContext(0, nonce)).tier


@pytest.mark.slow
@pytest.mark.parametrize(
    ("elliptic", "persistent", "high"),
    [
        *((elliptic, persistent, False) for elliptic in (False, True) for persistent in (False, True)),
        (False, True, True),
        (True, False, True),
    ],
)
def test_tpm_unwraps_only_its_own_secrets(elliptic, persistent, high):
    with run_software_tpm(elliptic=elliptic, persistent=persistent, high=high) as software_tpm:
        device = parse_attester(software_tpm.attester)
        certificate, key = device.get_identity()
        assert certificate == software_tpm.certificate
        other_certificate, other_key = FakeTpm().get_identity()
        valid_blob = wrap_secret_for_tpm(certificate, key, b"a" * 32)
        invalid_blobs = [
            wrap_secret_for_tpm(certificate, other_key, b"b"),
            wrap_secret_for_tpm(other_certificate, key, b"c"),
            b"",
            valid_blob[:-1],
        ]
        invalid_blobs += [valid_blob + b"\0", valid_blob[:-1] + bytes([valid_blob[-1] ^ 1]), bytes(5000)]
        quoted = device.generate_quote(
            NONCE, [valid_blob, *invalid_blobs, wrap_secret_for_tpm(certificate, key, b"d")]
        )
        assert quoted.secrets == (b"a" * 32, b"d")
        assert (quoted.certificates, quoted.key, get_tier(quoted)) == ((certificate,), key, 1)
        assert list_loaded_handles(software_tpm.path) == b""


def test_quote_includes_certificate_from_file_and_ca_chain_from_tpm(tmp_path):
    authorities = FakeTpm().root.certificate * 2
    with run_software_tpm(elliptic=True) as software_tpm:
        write_nv_index(software_tpm.path, 0x1C00100, authorities[:300])
        write_nv_index(software_tpm.path, 0x1C00101, authorities[300:])
        with connect_to_tpm(software_tpm.path) as tpm:
            point = tpm.create_primary_key(
                client.ENDORSEMENT_KEYS[client.LOW_RSA][1] + encode_sized_buffer(bytes(256))
            )[1][-256:]
        supplied_certificate = software_tpm.root.issue_endorsement_certificate(
            rsa.RSAPublicNumbers(65537, int.from_bytes(point)).public_key()
        )
        (tmp_path / "ek.pem").write_text(
            encode_pem(supplied_certificate).decode(), encoding="utf-16", newline="\r\n"
        )
        device = parse_attester(software_tpm.attester, str(tmp_path / "ek.pem"))
        quoted = device.generate_quote(NONCE, [wrap_secret_for_tpm(*device.get_identity(), b"secret")])
        assert (quoted.certificates, quoted.secrets) == ((supplied_certificate, authorities), (b"secret",))
        for invalid_path in ("absent", __file__):
            with pytest.raises(ConfigError, match="COMITY_TPM_CERTIFICATE"):
                parse_attester(software_tpm.attester, invalid_path).get_identity()


def test_tpm_without_certificate_can_quote():
    with run_software_tpm(None) as software_tpm:
        device = parse_attester(software_tpm.attester)
        quoted = device.generate_quote(NONCE, [b"anything"])
        assert device.get_identity() == (b"", quoted.key)
        assert (quoted.certificates, quoted.secrets, get_tier(quoted)) == ((), (), 1)


def test_ignores_unrelated_key_at_endorsement_key_handle():
    with run_software_tpm(elliptic=True, persistent=False) as software_tpm:
        stored, template, _ = client.ENDORSEMENT_KEYS[0x1C0000A]
        with connect_to_tpm(software_tpm.path) as tpm:
            other, _ = tpm.create_primary_key(
                template + encode_sized_buffer(b"other") + encode_sized_buffer(b"")
            )
            tpm.execute_command(EVICT_CONTROL, [OWNER, other], stored.to_bytes(4), PASSWORD)
        device = parse_attester(software_tpm.attester)
        assert device.generate_quote(NONCE, [wrap_secret_for_tpm(*device.get_identity(), b"s")]).secrets == (
            b"s",
        )


def test_concurrent_callers_share_one_tpm(swtpm):
    device = parse_attester(swtpm.attester)
    nonces = [bytes([number]) * 32 for number in range(12)]
    with ThreadPoolExecutor(12) as pool:
        assert list(map(get_tier, pool.map(device.generate_quote, nonces), nonces)) == [1] * 12


def test_no_handles_remain_loaded_after_error(swtpm):
    with pytest.raises(ConfigError, match="rejected Quote with error code 0x1d5"):
        parse_attester(swtpm.attester).generate_quote(bytes(100))
    assert list_loaded_handles(swtpm.path) == b""


def test_connection_does_not_evict_its_own_keys_when_tpm_is_full(swtpm):
    with connect_to_tpm(swtpm.path) as tpm, pytest.raises(ConfigError, match="code 0x902"):
        list(map(tpm.create_primary_key, [client.ATTESTATION_KEY] * 4))


def test_flushes_handles_left_by_killed_process(swtpm):
    device = parse_attester(swtpm.attester)
    secret = wrap_secret_for_tpm(*device.get_identity(), b"s")
    with socket.socket(socket.AF_UNIX) as stream:
        stream.connect(str(swtpm.path))
        killed_connection = TpmConnection(swtpm.path, stream.fileno())
        for _ in range(3):
            killed_connection.create_primary_key(client.ATTESTATION_KEY)
            policy = encode_sized_buffer(bytes(16)) + bytes.fromhex("0000 01 0010 000b")
            killed_connection.execute_command(TpmCommandCode.StartAuthSession, [client.NULL] * 2, policy)
    assert device.generate_quote(NONCE, [secret]).secrets == (b"s",)
    assert list_loaded_handles(swtpm.path) == b""


@pytest.mark.parametrize("changes", [client.QUOTES_MAX - 1, client.QUOTES_MAX])
def test_quote_is_retried_when_pcr_changes(swtpm, monkeypatch, changes):
    left = [None] * changes
    read = TpmConnection.read_pcrs

    def read_and_extend(tpm):
        values = read(tpm)
        if left:
            left.pop()
            tpm.execute_command(PCR_EXTEND, [15], struct.pack(">IH", 1, 0xB) + NONCE, PASSWORD)
        return values

    monkeypatch.setattr(TpmConnection, "read_pcrs", read_and_extend)
    if changes < client.QUOTES_MAX:
        assert get_tier(parse_attester(swtpm.attester).generate_quote(NONCE)) == 1
    else:
        with pytest.raises(ConfigError, match="changed during all 5 attempts"):
            parse_attester(swtpm.attester).generate_quote(NONCE)


def test_reports_password_protected_endorsement_hierarchy():
    with run_software_tpm(None) as software_tpm:
        with connect_to_tpm(software_tpm.path) as tpm:
            tpm.execute_command(0x129, [client.ENDORSEMENT], encode_sized_buffer(b"password"), PASSWORD)
        with pytest.raises(ConfigError, match="Clear the endorsement hierarchy's password"):
            parse_attester(software_tpm.attester).get_identity()


@contextmanager
def serve_responses(responses):
    """A socket that gives these answers to the commands of one connection. After None it is silent."""

    def serve():
        with server.accept()[0] as stream, suppress(OSError):
            for response in responses:
                stream.recv(4096)
                stream.sendall(response) if response else stream.recv(1)

    with tempfile.TemporaryDirectory() as folder, socket.socket(socket.AF_UNIX) as server:
        server.bind(f"{folder}/socket")
        server.listen()
        thread = threading.Thread(target=serve)
        thread.start()
        yield Path(folder) / "socket"
        thread.join()


def build_response(code, body=b""):
    return struct.pack(">HII", 0x8001, 10 + len(body), code) + body


@pytest.mark.parametrize(
    ("responses", "message"),
    [
        ([None], "timed out"),
        ([build_response(0)[:7]], "not a valid TPM 2.0"),
        ([b"HTTP/1.1 400 Bad Request\r\n", None], "not a valid TPM 2.0"),
        ([build_response(0, b"\0\x20")], "truncated"),
        ([build_response(0x922), build_response(0x100)], "startup-clear"),
        ([build_response(0x922)] * 1000, "code 0x922|timed out"),
    ],
)
def test_invalid_response_raises_descriptive_error(monkeypatch, responses, message):
    monkeypatch.setattr(client, "COMMAND_TIMEOUT_S", 0.1 if "time" in message else 30)
    with serve_responses(responses) as path, pytest.raises(ConfigError, match=message):
        parse_attester(f"tpm2:{path}").get_identity()


def test_connection_rejects_commands_after_timeout(monkeypatch):
    monkeypatch.setattr(client, "COMMAND_TIMEOUT_S", 0.05)
    with serve_responses([None]) as path, connect_to_tpm(path) as tpm:
        for message in ("timed out", "an earlier command"):
            with pytest.raises(OSError, match=message):
                tpm.read_pcrs()


def test_reports_missing_sha256_pcr_bank():
    with serve_responses([build_response(0, bytes(18))] * 2) as path, connect_to_tpm(path) as tpm:  # noqa: SIM117
        with pytest.raises(ConfigError, match="no SHA-256 PCR bank"):
            tpm.read_pcrs()


def test_non_tpm_path_is_rejected_and_left_unmodified(tmp_path):
    with pytest.raises(ConfigError, match=r"No such file.*COMITY_ATTESTER=tpm2:PATH"):
        parse_attester(f"tpm2:{tmp_path}/file").get_identity()
    (tmp_path / "file").write_text("mine")
    with pytest.raises(ConfigError, match="neither a device nor a socket"):
        parse_attester(f"tpm2:{tmp_path}/file").get_identity()
    assert (tmp_path / "file").read_text() == "mine"
