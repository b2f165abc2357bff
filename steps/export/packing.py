"""Turns the staged files of a delivery into the files to upload, by adding them to a ZIP file and encrypting them.

The results are temporary files without names, so that nothing remains if the job is killed.
"""

from __future__ import annotations

import hashlib
import os
import tempfile
import time
import zipfile
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from typing import BinaryIO

from comity.libraries.openpgp import PublicKey
from comity.node.client.delivery_schemas import SendCheckRequest
from comity.node.client.erasure_schemas import NoticeFileRequest
from comity.steps.export.attempts import ExportAttempt
from comity.steps.export.destinations import CHUNK_BYTES, compress_chunks, read_verified_chunks
from comity.steps.export.encryption import encrypt_chunks
from comity.steps.export.file_urls import FileUrl
from comity.steps.export.layout_storage import ExportWriter
from comity.steps.export.report import ExportReport
from comity.steps.python_api.step import Version


@dataclass(frozen=True, slots=True, kw_only=True)
class StagedFile:
    """The recorded file of one export, or an erasure notice, in its final layout.

    Attributes:
        digest: The hex digest that `file` must have.
        columns: The columns as the recipient sees them, which a layout may have renamed.
        destination: The ZIP file, if `report` has a name within one.
        is_gzipped: Whether the recipient gets the file compressed with gzip.
        key: The OpenPGP key to which the file is encrypted, if any.
        writer: Has the types of the columns, so that a notice can write its IDs in the same way.
    """

    file: BinaryIO
    digest: str
    version: Version
    columns: Sequence[str]
    destination: FileUrl
    is_gzipped: bool
    key: PublicKey | None
    check: SendCheckRequest | NoticeFileRequest
    attempt: ExportAttempt
    report: ExportReport
    writer: ExportWriter


@dataclass(frozen=True, slots=True)
class Upload:
    """The bytes for one destination, their hex digest, and the staged files that they contain."""

    file: BinaryIO
    digest: str
    destination: FileUrl
    contents: Sequence[StagedFile]


def pack_files(files: Sequence[StagedFile], stack: ExitStack) -> list[Upload]:
    """Return the uploads for a delivery's files, which stay open until `stack` is closed.

    Raises:
        `FileError`, `OSError`: if a staged file has changed, or the temporary directory is full.
        `StepRefused`: if the encryption failed.
    """
    if files[0].report.name_in_zip:
        uploads = [_write_zip(files, stack)]
    else:
        uploads = [Upload(each.file, each.digest, each.destination, [each]) for each in files]
    return [_encrypt(each, stack) for each in uploads]


def _write_zip(files: Sequence[StagedFile], stack: ExitStack) -> Upload:
    output = stack.enter_context(tempfile.TemporaryFile())  # noqa: SIM115  # the stack closes it
    with zipfile.ZipFile(output, "w") as archive:
        for each in files:
            member = zipfile.ZipInfo(each.report.name_in_zip, time.gmtime()[:6])
            member.compress_type = zipfile.ZIP_DEFLATED
            # With the size, only a large file gets the ZIP64 extension, which old tools can't read.
            member.file_size = each.file.seek(0, os.SEEK_END)
            each.file.seek(0)
            with archive.open(member, "w") as stream:
                stream.writelines(_read_and_close(each.file, each.digest))
    return Upload(output, _hash_and_rewind(output), files[0].destination, files)


def _encrypt(upload: Upload, stack: ExitStack) -> Upload:
    first = upload.contents[0]
    if first.key is None:
        return upload
    chunks = _read_and_close(upload.file, upload.digest)
    output = stack.enter_context(tempfile.TemporaryFile())  # noqa: SIM115  # the stack closes it
    # Encrypted bytes can't be compressed, so gzip can't be left to the upload.
    if first.is_gzipped:
        chunks = compress_chunks(chunks)
    encrypt_chunks(first.key, chunks, output, upload.destination.path)
    return Upload(output, _hash_and_rewind(output), upload.destination, upload.contents)


def _read_and_close(file: BinaryIO, digest: str) -> Iterator[bytes]:
    with file:
        yield from read_verified_chunks(file, digest, lambda _: None)


def _hash_and_rewind(file: BinaryIO) -> str:
    digest = hashlib.sha256()
    file.seek(0)
    while chunk := file.read(CHUNK_BYTES):
        digest.update(chunk)
    file.seek(0)
    return digest.hexdigest()
