"""Checks, for `comity verify --data`, that a file has the size and digest of a bundle's version.

This needs no extras. `verify_table.py` then compares the file's contents with the version's permit.
"""

from __future__ import annotations

import hashlib
import re
import tempfile
import zlib
from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial
from itertools import chain
from pathlib import Path
from typing import BinaryIO, Final

from comity.attestation.evaluation.claims import PermittedPartition
from comity.node.cli.provenance.verify_content import TEXT_TYPES
from comity.node.cli.provenance.verify_table import DataReport, check_table, explain_skipped_table
from comity.node.cli.provenance.verify_zip import ZIP_MAGIC, find_matching_member
from comity.node.client.problems import RequestRefusedError
from comity.node.messages.escaping import quote_for_shell, quote_if_needed
from comity.node.node_dir.private_files import translate_os_errors
from comity.protocol.bodies.execution import Content

_CHUNK_BYTES: Final = 1_048_576
_GZIP_MAGIC: Final = b"\x1f\x8b"
_GZIP_FIELD_FLAGS: Final = 0b11100
"""The flags for the optional fields of a gzip header: extra data, a file name, and a comment."""
_ENCRYPTED_START: Final = re.compile(
    rb"-----BEGIN PGP MESSAGE-----|(?:\x84.|\x85..|\xc1[\x00-\xbf]|\xc1[\xc0-\xdf].)[\x03\x06]", re.DOTALL
)
"""Matches ASCII armor, or the type, length, and version of an encrypted session key (RFC 9580, section 5.1)."""
_SAME_EXPORT_HINT: Final = "Use the file exactly as you received it, and the bundle from the same export."
_UNCHECKED: Final = {
    "current": "Whether the version was later invalidated or replaced, because a bundle doesn't show that.",
    "gzip": "The gzip header's timestamp and how the file was compressed. The digest covers only the file inside.",
    "zip": "The ZIP file's other contents, and the names in it. Each export in it has its own bundle.",
}


def verify_data_file(path: Path, version: tuple[Content, PermittedPartition] | None) -> DataReport:
    """Check that a file or pipe contains a committed version, and that the contents comply with its permit.

    Raises:
        `RequestRefusedError`: if the file doesn't match, violates the permit, or can't be compared with the record.
        `ConfigError`: if the file can't be read.
    """
    if version is None:
        raise RequestRefusedError(
            "data_not_comparable",
            "--data needs the bundle for one committed version. This bundle is for a discarded version, several"
            " versions, or another kind of record.",
            hint="Ask the sender for the output of `comity lineage export ASSET`.",
        )
    content, permitted = version
    _require_file_digest(content)
    report = DataReport(str(path))
    skip_reason = explain_skipped_table(content, permitted)
    with ExitStack() as stack, translate_os_errors(path, "checked"):
        file: BinaryIO = stack.enter_context(path.open("rb"))
        head = file.read(_CHUNK_BYTES)
        chunks: Iterator[bytes] = chain([head], iter(partial(file.read, _CHUNK_BYTES), b""))
        # A version that isn't a table may itself be a gzip or ZIP file.
        is_gzipped = head.startswith(_GZIP_MAGIC) and bool(content.columns)
        is_zip = head.startswith(ZIP_MAGIC) and bool(content.columns)
        if is_gzipped and content.media_type in TEXT_TYPES:
            chunks = _decompress(path, chunks, content.size)
            report.not_checked["gzip"] = _UNCHECKED["gzip"]

        # The checks of a table need it as a regular file.
        table = path.resolve()
        copy = None
        if not skip_reason and (is_gzipped or is_zip or not table.is_file()):
            table = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="comity-verify-")), "table")
            copy = stack.enter_context(table.open("wb"))

        if is_zip:
            # A ZIP file's index is at its end, so a pipe has to be saved first.
            if not file.seekable():
                file = stack.enter_context(tempfile.TemporaryFile())
                file.writelines(chunks)
            _require_zip_member(file, content, copy, report)
        elif not _has_content(chunks, content, copy):
            raise _build_mismatch_error(path, head, content, is_gzipped=is_gzipped)
        report.checked["sha256"] = (
            f"The file has the recorded size and SHA-256 digest, {content.digest.hex()}."
        )
        if skip_reason:
            report.not_checked["table"] = (
                f"The file's columns, rows, masks, and filters, because {skip_reason}. No check covers opt-outs,"
                " the key of pseudonyms, or whether the values are true to the source."
            )
        else:
            check_table(table, content, permitted, report)
    report.not_checked["current"] = _UNCHECKED["current"]
    return report


def _require_zip_member(file: BinaryIO, content: Content, copy: BinaryIO | None, report: DataReport) -> None:
    name = find_matching_member(file, content.size, lambda chunks: _has_content(chunks, content, copy))
    if name is None:
        message = f"No file in {report.file} is {_describe_file(content)}."
        raise RequestRefusedError("content_changed", message, hint=_SAME_EXPORT_HINT)
    report.checked["zip"] = f"The ZIP file contains {quote_if_needed(name)}, to which the other checks apply."
    report.not_checked["zip"] = _UNCHECKED["zip"]


def _build_mismatch_error(
    path: Path, head: bytes, content: Content, *, is_gzipped: bool
) -> RequestRefusedError:
    if _ENCRYPTED_START.match(head):
        message = f"{path} is encrypted with OpenPGP, and the record has the digest of the decrypted file."
        hint = (
            f"Decrypt it first, with `gpg --output decrypted --decrypt {quote_for_shell(str(path))}`, and then pass"
            " `--data decrypted`."
        )
        return RequestRefusedError("data_not_comparable", message, hint=hint)
    is_text = content.media_type in TEXT_TYPES
    hint = "Only a text file may be gzipped." if is_gzipped and not is_text else _SAME_EXPORT_HINT
    return RequestRefusedError("content_changed", f"{path} is not {_describe_file(content)}.", hint=hint)


def _describe_file(content: Content) -> str:
    return (
        f"this version's file, which has {content.size:,} bytes and the SHA-256 digest {content.digest.hex()}"
    )


def explain_missing_file_digest(content: Content) -> str:
    """Return why no file can be compared with a version, or an empty string if one can."""
    if content.salted:
        return "its digest is salted, as it is for sealed data and for results that need approval"
    if content.bound_by == "nothing":
        return "its record has no digest"
    if content.bound_by is not None or content.media_type == "application/vnd.comity.folder.v1":
        return "its digest is that of a table, a value, or a directory, not of a file"
    return ""


def _require_file_digest(content: Content) -> None:
    if not (reason := explain_missing_file_digest(content)):
        return
    raise RequestRefusedError(
        "data_not_comparable",
        f"No file can be compared with this version, because {reason}.",
        hint="To verify only the bundle, omit --data.",
    )


def _has_content(chunks: Iterator[bytes], content: Content, copy: BinaryIO | None) -> bool:
    """Compare a stream with a version's size and digest, and stop reading as soon as the stream is too long."""
    hasher = hashlib.sha256()
    size = 0
    if copy is not None:
        # Discard an earlier member of a ZIP file.
        copy.seek(0)
        copy.truncate()
    for chunk in chunks:
        size += len(chunk)
        if size > content.size:
            return False
        hasher.update(chunk)
        if copy is not None:
            copy.write(chunk)
            copy.flush()
    return (size, hasher.digest()) == (content.size, content.digest)


def _decompress(path: Path, chunks: Iterator[bytes], size: int) -> Iterator[bytes]:
    """Yield the contents of a gzip file, up to one byte beyond `size`, and reject a file with anything else in it."""

    def build_error(problem: str) -> RequestRefusedError:
        hint = (
            "Decompress the file with `gunzip`, and verify the result. To compress it again, use `gzip -n`."
        )
        return RequestRefusedError("gzip_invalid", f"{path} {problem}.", hint=hint)

    decompressor = zlib.decompressobj(zlib.MAX_WBITS | 16)
    remaining = size + 1
    # No compressor adds this much, but empty blocks could pad a file without limit.
    compressed_max = 2 * size + 1_024
    pending = next(chunks)
    is_complete = False
    if int.from_bytes(pending[3:4]) & _GZIP_FIELD_FLAGS:
        raise build_error(
            "has a file name, a comment, or extra data in its gzip header, which no record covers"
        )
    while remaining and not is_complete:
        try:
            output = decompressor.decompress(pending, min(remaining, _CHUNK_BYTES))
        except zlib.error:
            raise build_error("is a corrupted gzip file") from None
        is_complete = decompressor.eof
        if not (pending or output or is_complete):
            raise build_error("is a truncated gzip file")
        compressed_max -= len(pending) - len(decompressor.unconsumed_tail)
        remaining -= len(output)
        yield output
        pending = decompressor.unconsumed_tail or next(chunks, b"")
        if decompressor.unused_data or (is_complete and pending) or compressed_max < 0:
            raise build_error(
                "contains padding, trailing bytes, or a second gzip member, which no record covers"
            )
