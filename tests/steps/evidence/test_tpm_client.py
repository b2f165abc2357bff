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
    with run_software_tpm() as running:
        yield running


def loaded(path):
    with connect_to_tpm(path) as tpm:
        asked = [struct.pack(">III", 1, first, 64) for first in (0x80000000, 0x02000000)]
        return b"".join(tpm.execute_command(TpmCommandCode.GetCapability, (), each)[9:] for each in asked)


def tier(quoted, nonce=NONCE):
    return verify_evidence("tpm2", quoted, VerifierContext(0, nonce)).tier


@pytest.mark.slow
@pytest.mark.parametrize(
    ("elliptic", "persistent", "high"),
    [
        *((elliptic, kept, False) for elliptic in (False, True) for kept in (False, True)),
        (False, True, True),
        (True, False, True),
    ],
)
def test_tpm_unwraps_only_its_own_secrets(elliptic, persistent, high):
    with run_software_tpm(elliptic=elliptic, persistent=persistent, high=high) as running:
        device = parse_attester(running.attester)
        certificate, key = device.get_identity()
        assert certificate == running.certificate
        other_certificate, other_key = FakeTpm().get_identity()
        good = wrap_secret_for_tpm(certificate, key, b"a" * 32)
        bad = [
            wrap_secret_for_tpm(certificate, other_key, b"b"),
            wrap_secret_for_tpm(other_certificate, key, b"c"),
            b"",
            good[:-1],
        ]
        bad += [good + b"\0", good[:-1] + bytes([good[-1] ^ 1]), bytes(5000)]
        quoted = device.generate_quote(NONCE, [good, *bad, wrap_secret_for_tpm(certificate, key, b"d")])
        assert quoted.secrets == (b"a" * 32, b"d")
        assert (quoted.certificates, quoted.key, tier(quoted)) == ((certificate,), key, 1)
        assert loaded(running.path) == b""


def test_quote_includes_certificate_from_file_and_ca_chain_from_tpm(tmp_path):
    authorities = FakeTpm().root.certificate * 2
    with run_software_tpm(elliptic=True) as running:
        write_nv_index(running.path, 0x1C00100, authorities[:300])
        write_nv_index(running.path, 0x1C00101, authorities[300:])
        with connect_to_tpm(running.path) as tpm:
            point = tpm.create_primary_key(
                client.ENDORSEMENT_KEYS[client.LOW_RSA][1] + encode_sized_buffer(bytes(256))
            )[1][-256:]
        given = running.root.issue_endorsement_certificate(
            rsa.RSAPublicNumbers(65537, int.from_bytes(point)).public_key()
        )
        (tmp_path / "ek.pem").write_text(encode_pem(given).decode(), encoding="utf-16", newline="\r\n")
        device = parse_attester(running.attester, str(tmp_path / "ek.pem"))
        quoted = device.generate_quote(NONCE, [wrap_secret_for_tpm(*device.get_identity(), b"secret")])
        assert (quoted.certificates, quoted.secrets) == ((given, authorities), (b"secret",))
        for wrong in ("absent", __file__):
            with pytest.raises(ConfigError, match="COMITY_TPM_CERTIFICATE"):
                parse_attester(running.attester, wrong).get_identity()


def test_tpm_without_certificate_can_quote():
    with run_software_tpm(None) as running:
        device = parse_attester(running.attester)
        quoted = device.generate_quote(NONCE, [b"anything"])
        assert device.get_identity() == (b"", quoted.key)
        assert (quoted.certificates, quoted.secrets, tier(quoted)) == ((), (), 1)


def test_ignores_unrelated_key_at_endorsement_key_handle():
    with run_software_tpm(elliptic=True, persistent=False) as running:
        stored, template, _ = client.ENDORSEMENT_KEYS[0x1C0000A]
        with connect_to_tpm(running.path) as tpm:
            other, _ = tpm.create_primary_key(
                template + encode_sized_buffer(b"other") + encode_sized_buffer(b"")
            )
            tpm.execute_command(EVICT_CONTROL, [OWNER, other], stored.to_bytes(4), PASSWORD)
        device = parse_attester(running.attester)
        assert device.generate_quote(NONCE, [wrap_secret_for_tpm(*device.get_identity(), b"s")]).secrets == (
            b"s",
        )


def test_concurrent_callers_share_one_tpm(swtpm):
    device = parse_attester(swtpm.attester)
    nonces = [bytes([number]) * 32 for number in range(12)]
    with ThreadPoolExecutor(12) as pool:
        assert list(map(tier, pool.map(device.generate_quote, nonces), nonces)) == [1] * 12


def test_no_handles_remain_loaded_after_error(swtpm):
    with pytest.raises(ConfigError, match="rejected Quote with error code 0x1d5"):
        parse_attester(swtpm.attester).generate_quote(bytes(100))
    assert loaded(swtpm.path) == b""


def test_connection_does_not_evict_its_own_keys_when_tpm_is_full(swtpm):
    with connect_to_tpm(swtpm.path) as tpm, pytest.raises(ConfigError, match="code 0x902"):
        list(map(tpm.create_primary_key, [client.ATTESTATION_KEY] * 4))


def test_flushes_handles_left_by_killed_process(swtpm):
    device = parse_attester(swtpm.attester)
    secret = wrap_secret_for_tpm(*device.get_identity(), b"s")
    with socket.socket(socket.AF_UNIX) as stream:
        stream.connect(str(swtpm.path))
        killed = TpmConnection(swtpm.path, stream.fileno())
        for _ in range(3):
            killed.create_primary_key(client.ATTESTATION_KEY)
            policy = encode_sized_buffer(bytes(16)) + bytes.fromhex("0000 01 0010 000b")
            killed.execute_command(TpmCommandCode.StartAuthSession, [client.NULL] * 2, policy)
    assert device.generate_quote(NONCE, [secret]).secrets == (b"s",)
    assert loaded(swtpm.path) == b""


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
        assert tier(parse_attester(swtpm.attester).generate_quote(NONCE)) == 1
    else:
        with pytest.raises(ConfigError, match="changed during all 5 attempts"):
            parse_attester(swtpm.attester).generate_quote(NONCE)


def test_reports_password_protected_endorsement_hierarchy():
    with run_software_tpm(None) as running:
        with connect_to_tpm(running.path) as tpm:
            tpm.execute_command(0x129, [client.ENDORSEMENT], encode_sized_buffer(b"password"), PASSWORD)
        with pytest.raises(ConfigError, match="Clear the endorsement hierarchy's password"):
            parse_attester(running.attester).get_identity()


@contextmanager
def answering(answers):
    """A socket that gives these answers to the commands of one connection. After None it is silent."""

    def serve():
        with server.accept()[0] as stream, suppress(OSError):
            for answer in answers:
                stream.recv(4096)
                stream.sendall(answer) if answer else stream.recv(1)

    with tempfile.TemporaryDirectory() as folder, socket.socket(socket.AF_UNIX) as server:
        server.bind(f"{folder}/socket")
        server.listen()
        thread = threading.Thread(target=serve)
        thread.start()
        yield Path(folder) / "socket"
        thread.join()


def answer(code, body=b""):
    return struct.pack(">HII", 0x8001, 10 + len(body), code) + body


@pytest.mark.parametrize(
    ("answers", "said"),
    [
        ([None], "timed out"),
        ([answer(0)[:7]], "not a valid TPM 2.0"),
        ([b"HTTP/1.1 400 Bad Request\r\n", None], "not a valid TPM 2.0"),
        ([answer(0, b"\0\x20")], "truncated"),
        ([answer(0x922), answer(0x100)], "startup-clear"),
        ([answer(0x922)] * 1000, "code 0x922|timed out"),
    ],
)
def test_invalid_response_raises_descriptive_error(monkeypatch, answers, said):
    monkeypatch.setattr(client, "COMMAND_TIMEOUT_S", 0.1 if "time" in said else 30)
    with answering(answers) as path, pytest.raises(ConfigError, match=said):
        parse_attester(f"tpm2:{path}").get_identity()


def test_connection_rejects_commands_after_timeout(monkeypatch):
    monkeypatch.setattr(client, "COMMAND_TIMEOUT_S", 0.05)
    with answering([None]) as path, connect_to_tpm(path) as tpm:
        for message in ("timed out", "an earlier command"):
            with pytest.raises(OSError, match=message):
                tpm.read_pcrs()


def test_reports_missing_sha256_pcr_bank():
    with answering([answer(0, bytes(18))] * 2) as path, connect_to_tpm(path) as tpm:  # noqa: SIM117
        with pytest.raises(ConfigError, match="no SHA-256 PCR bank"):
            tpm.read_pcrs()


def test_non_tpm_path_is_rejected_and_left_unmodified(tmp_path):
    with pytest.raises(ConfigError, match=r"No such file.*COMITY_ATTESTER=tpm2:PATH"):
        parse_attester(f"tpm2:{tmp_path}/file").get_identity()
    (tmp_path / "file").write_text("mine")
    with pytest.raises(ConfigError, match="neither a device nor a socket"):
        parse_attester(f"tpm2:{tmp_path}/file").get_identity()
    assert (tmp_path / "file").read_text() == "mine"
