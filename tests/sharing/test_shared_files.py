"""Tests the shared files that a writer's node stores, and the parser for byte range responses."""

from __future__ import annotations

import hashlib
import os
from contextlib import suppress
from random import Random

import pytest

from comity.node.client.problems import RequestRefusedError
from comity.node.node_dir.shared_files import UNRECORDED_FILE_TTL_S, RetainedFiles, SharedFileStore, Upload
from comity.protocol.errors import DecodeError
from comity.protocol.exchange.file_ranges import FileRangeHeader, parse_file_range_response
from comity.protocol.exchange.frames import ProblemFrame
from comity.protocol.exchange.sealing import SEALED_FOOTER, SealedFileHeader, derive_seal_salt
from comity.protocol.limits import FILE_RANGE_BYTES

ASSET = "north.example/released"
DATA = b"0123456789"
DIGEST = hashlib.sha256(DATA).hexdigest()


def build_upload(generation=1, start=bytes(32)):
    return Upload(ASSET, "", generation, start)


def send(files, upload, offset, data, digest=""):
    files.write_chunk(upload, offset, data)
    if digest:
        files.publish_file(files.verify_upload(upload, digest, salted=False))


def list_file_names(files):
    return sorted(path.name for path in files.get_folder(ASSET, "").iterdir())


def test_upload_parts_are_idempotent_and_gap_or_wrong_digest_is_rejected(tmp_path):
    files = SharedFileStore(tmp_path / "shared", 2 * len(DATA))
    for offset, part, digest in ((0, DATA[:4], ""), (0, DATA[:4], ""), (4, DATA[4:], DIGEST)):
        send(files, build_upload(), offset, part, digest)
    assert (files.get_folder(ASSET, "") / f"1-{DIGEST}").read_bytes() == DATA
    with pytest.raises(RequestRefusedError, match="earlier parts of the upload are missing"):
        send(files, build_upload(2), 4, DATA[4:], DIGEST)
    with pytest.raises(RequestRefusedError, match="digest doesn't match"):
        send(files, build_upload(2), 0, DATA[::-1], DIGEST)
    send(files, build_upload(2), 0, DATA, DIGEST)
    assert list_file_names(files) == [f"1-{DIGEST}", f"2-{DIGEST}"]


def test_sealed_upload_requires_seal_from_its_own_start_record(tmp_path):
    files = SharedFileStore(tmp_path / "shared", 10_000)
    heading = SealedFileHeader(ASSET, bytes(8) + derive_seal_salt(bytes(32), ""))
    sealed = heading.to_bytes() + b"ciphertext" + SEALED_FOOTER.pack(bytes.fromhex(DIGEST), len(DATA))
    with pytest.raises(RequestRefusedError, match="digest doesn't match"):
        send(files, build_upload(start=b"\x01" * 32), 0, sealed, DIGEST)
    send(files, build_upload(), 0, sealed, DIGEST)
    assert list_file_names(files) == [f"1-{DIGEST}.sealed"]


def test_unrecorded_file_is_replaced_by_retry_and_deleted_after_a_day(tmp_path):
    files = SharedFileStore(tmp_path / "shared", len(DATA))
    send(files, build_upload(start=b"\x01" * 32), 0, DATA)
    files = SharedFileStore(tmp_path / "shared", len(DATA))
    send(files, build_upload(), 0, DATA, DIGEST)
    retained_files = RetainedFiles(files.get_folder(ASSET, ""))
    files.prune_partition(retained_files)
    (path,) = retained_files.folder.iterdir()
    os.utime(path, (0, path.stat().st_mtime - UNRECORDED_FILE_TTL_S - 1))
    files.prune_partition(retained_files)
    assert list_file_names(files) == []


def test_range_response_must_match_its_declared_size():
    full_response = FileRangeHeader((4, 6)).to_prefixed_bytes() + DATA[1:]
    assert parse_file_range_response(full_response, 1)[1] == DATA[1:]
    for response, offset in (
        (full_response, 0),
        (full_response + b"x", 1),
        (FileRangeHeader().to_prefixed_bytes(), 0),
        (FileRangeHeader((1,), ProblemFrame("no_answer")).to_prefixed_bytes() + b"x", 0),
        (FileRangeHeader((1, FILE_RANGE_BYTES)).to_prefixed_bytes() + bytes(FILE_RANGE_BYTES), 0),
    ):
        with pytest.raises(DecodeError):
            parse_file_range_response(response, offset)
    rng = Random(76)
    for _ in range(3_000):
        changed = bytearray(full_response[: rng.randrange(1, len(full_response) + 1)])
        changed[rng.randrange(len(changed))] = rng.randrange(256)
        with suppress(DecodeError):
            header, data = parse_file_range_response(bytes(changed), 1)
            assert len(data) == sum(header.sizes) - 1
