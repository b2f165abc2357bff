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


def upload(generation=1, start=bytes(32)):
    return Upload(ASSET, "", generation, start)


def send(files, upload, offset, data, digest=""):
    files.write_chunk(upload, offset, data)
    if digest:
        files.publish_file(files.verify_upload(upload, digest, salted=False))


def names(files):
    return sorted(path.name for path in files.get_folder(ASSET, "").iterdir())


def test_upload_parts_are_idempotent_and_gap_or_wrong_digest_is_rejected(tmp_path):
    files = SharedFileStore(tmp_path / "shared", 2 * len(DATA))
    for offset, part, digest in ((0, DATA[:4], ""), (0, DATA[:4], ""), (4, DATA[4:], DIGEST)):
        send(files, upload(), offset, part, digest)
    assert (files.get_folder(ASSET, "") / f"1-{DIGEST}").read_bytes() == DATA
    with pytest.raises(RequestRefusedError, match="earlier parts of the upload are missing"):
        send(files, upload(2), 4, DATA[4:], DIGEST)
    with pytest.raises(RequestRefusedError, match="digest doesn't match"):
        send(files, upload(2), 0, DATA[::-1], DIGEST)
    send(files, upload(2), 0, DATA, DIGEST)
    assert names(files) == [f"1-{DIGEST}", f"2-{DIGEST}"]


def test_sealed_upload_requires_seal_from_its_own_start_record(tmp_path):
    files = SharedFileStore(tmp_path / "shared", 10_000)
    heading = SealedFileHeader(ASSET, bytes(8) + derive_seal_salt(bytes(32), ""))
    sealed = heading.to_bytes() + b"ciphertext" + SEALED_FOOTER.pack(bytes.fromhex(DIGEST), len(DATA))
    with pytest.raises(RequestRefusedError, match="digest doesn't match"):
        send(files, upload(start=b"\x01" * 32), 0, sealed, DIGEST)
    send(files, upload(), 0, sealed, DIGEST)
    assert names(files) == [f"1-{DIGEST}.sealed"]


def test_unrecorded_file_is_replaced_by_retry_and_deleted_after_a_day(tmp_path):
    files = SharedFileStore(tmp_path / "shared", len(DATA))
    send(files, upload(start=b"\x01" * 32), 0, DATA)
    files = SharedFileStore(tmp_path / "shared", len(DATA))
    send(files, upload(), 0, DATA, DIGEST)
    wanted = RetainedFiles(files.get_folder(ASSET, ""))
    files.prune_partition(wanted)
    (path,) = wanted.folder.iterdir()
    os.utime(path, (0, path.stat().st_mtime - UNRECORDED_FILE_TTL_S - 1))
    files.prune_partition(wanted)
    assert names(files) == []


def test_range_response_must_match_its_declared_size():
    whole = FileRangeHeader((4, 6)).to_prefixed_bytes() + DATA[1:]
    assert parse_file_range_response(whole, 1)[1] == DATA[1:]
    for answer, offset in (
        (whole, 0),
        (whole + b"x", 1),
        (FileRangeHeader().to_prefixed_bytes(), 0),
        (FileRangeHeader((1,), ProblemFrame("no_answer")).to_prefixed_bytes() + b"x", 0),
        (FileRangeHeader((1, FILE_RANGE_BYTES)).to_prefixed_bytes() + bytes(FILE_RANGE_BYTES), 0),
    ):
        with pytest.raises(DecodeError):
            parse_file_range_response(answer, offset)
    rng = Random(76)
    for _ in range(3_000):
        changed = bytearray(whole[: rng.randrange(1, len(whole) + 1)])
        changed[rng.randrange(len(changed))] = rng.randrange(256)
        with suppress(DecodeError):
            form, data = parse_file_range_response(bytes(changed), 1)
            assert len(data) == sum(form.sizes) - 1
