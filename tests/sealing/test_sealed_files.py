"""Tests the sealed file format: public and project test vectors, framing, and tamper detection."""

from __future__ import annotations

import base64
import hashlib
import hmac
import io
import json
import os
import zlib
from pathlib import Path
from random import Random

import msgpack
import pytest
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from comity.protocol.exchange.sealing import MAGIC, SealedFileHeader, compute_secret_id, derive_seal_salt
from comity.steps.storage.disk import sealed_files
from comity.steps.storage.disk.sealed_files import (
    CHUNK_BYTES,
    create_sealing_writer,
    parse_sealed_file,
)
from comity.steps.storage.interfaces import FileError

STORED = (
    "Y29taXR5IHNlYWxlZCAxCgBcg6Vhc3NldLZub3J0aC5leGFtcGxlL3JlbGVhc2VkqXBhcnRpdGlvbqQyMDI2pHNlYWzEKOxb0F87"
    "7HW/gANsE0BplHzzm1yzV/zgrEUH4XspphZ8a3TcSAjEZrA9u9q5UTjLCllD3nhJ8JjaiSZcGrrqvrrSGhAZ8m2QEVNsfwM85UXA"
    "/50cfohVPh5g5p28VsZA8kxaqyJ3ReGlKmhqwY4SF/dOXDW2vFHp5l154ckLpUSrLq4QRMzfjBr3pVm6N1y6Qnb32Z4AAAAAAAAA"
    "BA=="
)
SECRET = bytes(range(32))
PATH = Path("file")
HEADING = SealedFileHeader(
    "north.example/released", compute_secret_id(SECRET) + derive_seal_salt(bytes(32), "2026"), "2026"
)
KEY = HEADING.derive_key(SECRET)
CHUNK = 16_384


def seal_bytes(data: bytes) -> bytes:
    file = io.BytesIO()
    create_sealing_writer(data, hashlib.sha256(data).hexdigest(), HEADING, KEY)(file)
    return file.getvalue()


def decrypt_chunks(chunks: list[bytes], key: bytes, context: bytes, size: int) -> bytes:
    plaintext = io.BytesIO()
    sealed_files._stream_plaintext(PATH, chunks, plaintext, key, context, size)
    return plaintext.getvalue()


def test_chunked_decryption_matches_wycheproof_vectors():
    if not (vectors_path := os.environ.get("COMITY_SEALING_VECTORS")):
        pytest.skip("COMITY_SEALING_VECTORS names no file")
    suite = json.loads(Path(vectors_path).read_text())
    cases = [case for group in suite["testGroups"] for case in group["tests"]]
    assert len(cases) == suite["numberOfTests"] > 0
    for case in cases:
        data = zlib.decompress(bytes.fromhex(case["ct"]))
        key = bytes.fromhex(case["key"])
        context = bytes.fromhex(case["ctx"])
        if case["result"] == "valid":
            assert (
                hashlib.sha512(decrypt_chunks([data], key, context, len(data))).hexdigest()
                == case["msgSha512"]
            )
        else:
            with pytest.raises(FileError):
                decrypt_chunks([data], key, context, len(data))


def encrypt_chunks(data: bytes, salt: bytes) -> list[bytes]:
    """Header and chunks of Cobblestone-256 (c2sp.org/chunked-encryption), from HMAC and AES-GCM alone."""
    info = b"c2sp.org/chunked-encryption@v1+AEAD_AES_256_GCM\0" + salt + HEADING.to_bytes()
    derived = hmac.digest(KEY, info + b"\1", "sha512")
    derived += hmac.digest(KEY, derived + info + b"\2", "sha512")
    cipher = AESGCM(derived[:32])
    nonce = int.from_bytes(derived[32:44])
    parts = [salt + derived[44:76]]
    for number, start in enumerate(range(0, len(data) + 1, CHUNK)):
        parts.append(cipher.encrypt((nonce ^ number).to_bytes(12), data[start : start + CHUNK], None))
    return parts


@pytest.mark.parametrize("order", ["0", "01", "012", "013", "0213", "01123", "01233"])
def test_chunks_decrypt_only_when_complete_and_in_order(order):
    data = Random(1).randbytes(2 * CHUNK)
    parts = encrypt_chunks(data, bytes(24))
    assert decrypt_chunks(parts, KEY, HEADING.to_bytes(), len(data)) == data
    with pytest.raises(FileError, match="truncated or modified"):
        decrypt_chunks([parts[int(number)] for number in order], KEY, HEADING.to_bytes(), 4 * CHUNK)


def test_golden_sealed_file_still_decrypts():
    assert parse_sealed_file(PATH, base64.b64decode(STORED)).decrypt(KEY).data == b"rows"


def test_key_derivation_from_header_matches_specification():
    """Computed again from docs/spec/sealing.md. With another key, no stored file would open."""
    salt = hashlib.sha256(
        msgpack.packb({"domain": "comity seal v1", "partition": "2026", "start": bytes(32)})
    )
    seal = hashlib.sha256(b"comity sealing secret" + SECRET).digest()[:8] + salt.digest()
    body = msgpack.packb({"asset": "north.example/released", "partition": "2026", "seal": seal})
    first = b"comity sealed 1\n" + len(body).to_bytes(2) + body
    assert hmac.digest(SECRET, first, "sha256") == KEY
    assert seal_bytes(b"rows").startswith(first)
    assert seal_bytes(b"rows").endswith(hashlib.sha256(b"rows").digest() + (4).to_bytes(8))


@pytest.mark.parametrize(
    "size", [0, 1, CHUNK - 1, CHUNK, CHUNK + 1, CHUNK_BYTES, CHUNK_BYTES + 1, 257 * CHUNK]
)
def test_file_has_specified_ciphertext_and_decrypts(size):
    data = Random(size).randbytes(size)
    file = seal_bytes(data)
    ciphertext = file[len(HEADING.to_bytes()) : -40]
    assert ciphertext == b"".join(encrypt_chunks(data, salt=ciphertext[:24]))
    assert parse_sealed_file(PATH, file).decrypt(KEY).data == data


def test_truncated_or_modified_file_fails_to_decrypt():
    sealed_data = seal_bytes(b"rows" * 8)
    rng = Random(1)
    changed = [sealed_data[:end] for end in range(len(MAGIC), len(sealed_data))] + [
        sealed_data + b"\0",
        sealed_data[:-40] + b"x" + sealed_data[-40:],
    ]
    offsets = range(len(MAGIC), len(sealed_data))
    changed += [
        sealed_data[:offset]
        + bytes([sealed_data[offset] ^ rng.randrange(1, 256)])
        + sealed_data[offset + 1 :]
        for offset in offsets
    ]
    changed += [MAGIC + rng.randbytes(rng.randrange(200)) for _ in range(500)]
    for content in changed:
        with pytest.raises(FileError, match="truncated or modified"):
            parse_sealed_file(PATH, content).decrypt(KEY)


def test_oversized_file_is_rejected_on_write_and_read(monkeypatch):
    file = parse_sealed_file(PATH, seal_bytes(b"rows"))
    monkeypatch.setattr(sealed_files, "FILE_BYTES_MAX", 3)
    with pytest.raises(FileError, match="Partition the asset"):
        file.decrypt(KEY)
    with pytest.raises(FileError, match="Partition the asset"):
        sealed_files.PlaintextBuffer(PATH).write(b"rows")
