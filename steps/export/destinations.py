"""Uploads an export's file to a local directory, a bucket, or an SFTP server, and replaces it atomically.

The destination changes in a single operation, the commit, after all bytes have been sent and their hash has been
checked. The commit is a rename or a request to the object store. fsspec's file objects aren't used, because they
also commit when they are closed or garbage collected after an error. The only exception is a direct upload to an SFTP
server, which the user must ask for.
"""

from __future__ import annotations

import contextlib
import hashlib
import logging
import os
import posixpath
import re
import secrets
import shlex
import stat
import tempfile
import zlib
from collections import deque
from collections.abc import Callable, Generator, Iterator
from dataclasses import dataclass
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Any, BinaryIO, Final

from comity.protocol.errors import ComityError, ConfigError
from comity.steps.export.file_urls import FileUrl
from comity.steps.export.sftp import connect_sftp, rename_sftp_file, write_and_close
from comity.steps.storage.disk.asset_folder import get_sidecar_path
from comity.steps.storage.disk.file_system import PRIVATE_MODES, copy_permissions, flush_folder, replace_file
from comity.steps.storage.disk.local_paths import require_writable_path
from comity.steps.storage.exchange.bucket import ERROR_CHARS_MAX
from comity.steps.storage.interfaces import FileError

CHUNK_BYTES: Final = 1_048_576
"""The number of bytes to read at a time, which is also how often progress is reported."""
PART_BYTES: Final = 16 * 1_048_576
"""The size of each part of an S3 upload. S3 allows 10,000 parts, so a file can have up to 156 GiB."""
S3_REQUEST_MAX_S: Final = 300.0
"""The time limit for an S3 request and its retries. botocore's own timeouts don't cover sending the request."""
CLEANUP_MAX_S: Final = 10.0
"""The timeout for removing a failed upload, which is short because the server may be down."""
ABANDONED_AFTER_S: Final = 3600
"""How long after its last write a temporary file counts as abandoned. A running upload writes to it continuously."""
_TEMPORARY_NAME: Final = re.compile(r"\.comity-(?P<machine>[0-9a-f]{16})-(?P<pid>\d{1,9})-[0-9a-f]{8}\.part")


class CommitUnknownError(FileError):
    """Raised when the commit was requested but not confirmed. The destination has the previous or the new file."""


class RenameFailedError(FileError):
    """Raised when an SFTP server received the whole file, but didn't rename it. A rerun would send another copy."""


@dataclass(frozen=True, slots=True)
class UploadedFile:
    """The SHA-256 hex digest and the size of the bytes at the destination, after any compression."""

    sha256: str
    size: int


class _Transfer:
    """The bytes to upload, and the state of their upload."""

    def __init__(self, before_commit: Callable[[], None]) -> None:
        self._before_commit = before_commit
        self.size = 0
        self.may_have_committed = False
        self.is_canceled = False
        self.has_left_file = False

    def count_bytes(self, chunks: Iterator[bytes]) -> Iterator[bytes]:
        for chunk in filter(None, chunks):
            self.size += len(chunk)
            yield chunk

    def begin_commit(self) -> None:
        try:
            self._before_commit()
        except ComityError:
            self.is_canceled = True
            raise
        self.may_have_committed = True


def require_reachable(destination: FileUrl) -> None:
    """Check what can be checked about a destination without writing to it.

    Raises:
        `ConfigError`: if the destination is unsupported or unsuitable, or its host key is not trusted.
        `FileError`: if the server is unreachable, rejects the credentials, or has no such bucket or directory.
    """
    with destination.translate_errors("write"):
        if destination.local_path is not None:
            _require_local_destination(destination.local_path)
            return
        with destination.connect() as client:
            if destination.scheme not in ("s3", "sftp"):
                # These drivers can't check a bucket without permission to read it.
                return
            if destination.scheme == "sftp":
                # A drop directory may allow nothing but uploads.
                try:
                    client.stat(posixpath.dirname(destination.driver_path))
                except PermissionError:
                    pass
                except FileNotFoundError:
                    raise FileNotFoundError("Its directory doesn't exist. Create it on the server") from None
                with contextlib.suppress(OSError, TypeError):
                    if stat.S_ISDIR(client.stat(destination.driver_path).st_mode):
                        raise ConfigError(f"{destination.display} is a directory. Add the file's name.")
                return
            # Directory buckets accept only a prefix that ends in a slash.
            folder = destination.path[1 : destination.path.rindex("/") + 1]
            try:
                _call_s3(client, destination, "list_objects_v2", Prefix=folder, MaxKeys=1)
            except PermissionError as exc:
                # Unlike an invalid key, this error shows only that the writer may not list the bucket.
                if "(AccessDenied)" not in str(exc.__cause__):
                    raise


def upload_file(
    source: BinaryIO,
    expected_sha256: str,
    destination: FileUrl,
    on_progress: Callable[[int], None],
    before_commit: Callable[[], None] = lambda: None,
    on_end: Callable[[bool], None] = lambda _: None,
    *,
    is_direct: bool = False,
) -> UploadedFile:
    """Replace the destination with the rest of `source`, compressing it if the destination's name ends in `.gz`.

    Args:
        expected_sha256: the hex digest that the bytes of `source` must have.
        on_progress: receives the total number of bytes that have been read from `source` so far.
        before_commit: is called just before the commit, and can cancel the upload by raising a `ComityError`.
        on_end: receives, however the upload ends, whether the recipient may have any of the bytes.
        is_direct: whether to write to an SFTP server under the final name. The commit then starts with the first byte.

    Raises:
        `RenameFailedError`: if an SFTP server has received the file only under a temporary name.
        `CommitUnknownError`: if the destination may have been replaced with the complete new file.
        `FileError`, `ConfigError`: if the upload failed, and the destination is unchanged.
    """
    is_direct = is_direct and destination.scheme == "sftp"
    if is_direct:
        # The server may act on whatever arrives, so check the hash before the first byte is sent.
        start = source.tell()
        deque(read_verified_chunks(source, expected_sha256, lambda _: None), maxlen=0)
        source.seek(start)
    transfer = _Transfer(before_commit)
    chunks = read_verified_chunks(source, expected_sha256, on_progress)
    compressed_digest = hashlib.sha256()
    if destination.is_gzipped:
        chunks = _hash_chunks(compress_chunks(chunks), compressed_digest.update)
    chunks = transfer.count_bytes(chunks)
    senders = {"": _send_to_disk, "s3": _send_to_s3, "sftp": _send_to_sftp}
    send = _send_directly if is_direct else senders.get(destination.scheme, _send_to_object_store)
    try:
        with destination.translate_errors("write"):
            send(chunks, destination, transfer)
    except FileError as exc:
        if not transfer.may_have_committed:
            raise
        doubt = "It is unknown whether the destination has the previous file or the complete new file."
        if is_direct:
            doubt = (
                "The previous file may be lost, and the server may have an incomplete one under that name."
            )
        raise CommitUnknownError(f"{exc} {doubt}") from None
    finally:
        # An SFTP server can read a temporary file while it is being written.
        is_exposed = destination.scheme == "sftp" and transfer.size > 0
        on_end(transfer.may_have_committed or transfer.has_left_file or is_exposed)
    # Uncompressed bytes have just been compared with the expected digest.
    sha256 = compressed_digest.hexdigest() if destination.is_gzipped else expected_sha256
    return UploadedFile(sha256, transfer.size)


def _hash_chunks(chunks: Iterator[bytes], update: Callable[[bytes], None]) -> Iterator[bytes]:
    for chunk in chunks:
        update(chunk)
        yield chunk


def _require_local_destination(path: Path) -> None:
    if not path.parent.is_dir():
        # Creating the directory would hide a typo or a missing mount.
        raise ConfigError(
            f"The directory {path.parent} does not exist. To create it, run:",
            command=f"mkdir -p {shlex.quote(str(path.parent))}",
        )
    if path.is_symlink():
        raise ConfigError(
            f"{path} is a symbolic link. Specify the file that it points to, or remove the link."
        )
    if path.is_dir():
        raise ConfigError(f"{path} is a directory. Add the file's name.")
    require_writable_path(path)
    if get_sidecar_path(path).exists():
        raise ConfigError(
            f"{path} is the stored file of an asset, and replacing it would invalidate the records in"
            f" {get_sidecar_path(path).name}. Specify another destination, or delete both files."
        )


def read_verified_chunks(
    source: BinaryIO, expected_sha256: str, on_progress: Callable[[int], None]
) -> Iterator[bytes]:
    digest = hashlib.sha256()
    size = 0
    while chunk := source.read(CHUNK_BYTES):
        digest.update(chunk)
        size += len(chunk)
        yield chunk
        on_progress(size)
    if digest.hexdigest() != expected_sha256:
        raise FileError(
            "The staged file no longer matches its recorded hash, so the destination was not replaced."
        )


def compress_chunks(chunks: Iterator[bytes]) -> Iterator[bytes]:
    """Yield a single gzip member, whose header has no name or time."""
    compressor = zlib.compressobj(wbits=16 + zlib.MAX_WBITS)
    yield from map(compressor.compress, chunks)
    yield compressor.flush()


def _send_to_disk(chunks: Iterator[bytes], destination: FileUrl, transfer: _Transfer) -> None:
    path = Path(destination.path)
    _require_local_destination(path)
    opener = partial(os.open, mode=PRIVATE_MODES.file if path.exists() else 0o666)
    with _use_temporary_name(destination.path, transfer, os.remove) as temporary:
        with open(temporary, "xb", opener=opener) as file:
            _remove_abandoned_files(os, temporary)
            copy_permissions(Path(temporary), path)
            file.writelines(chunks)
            file.flush()
            os.fsync(file.fileno())
        transfer.begin_commit()
        replace_file(Path(temporary), path)
    # A drop directory may not be readable.
    with contextlib.suppress(PermissionError):
        flush_folder(path.parent)


def _send_to_sftp(chunks: Iterator[bytes], destination: FileUrl, transfer: _Transfer) -> None:
    path = destination.driver_path
    with destination.connect() as sftp:
        remove = partial(_remove_failed_upload, sftp, destination)
        with _use_temporary_name(path, transfer, remove) as temporary:
            file = sftp.open(temporary, "wx")
            _remove_abandoned_files(sftp, temporary)
            # There may be no previous file, and many servers don't support modes.
            with contextlib.suppress(OSError, TypeError):
                file.chmod(stat.S_IMODE(sftp.stat(path).st_mode))
            write_and_close(file, chunks)
            transfer.begin_commit()
            try:
                rename_sftp_file(sftp, temporary, path)
            except OSError as exc:
                # Without a response, the rename may have succeeded.
                if isinstance(exc, TimeoutError) or sftp.get_channel().closed:
                    raise
                transfer.may_have_committed = False
                raise _build_rename_error(sftp, destination, temporary, exc) from None


def _remove_failed_upload(sftp: Any, destination: FileUrl, path: str) -> None:
    # Connect again, because an interrupt may have cut a request in half.
    sftp.get_channel().get_transport().close()
    with connect_sftp({**destination.options, "timeout": CLEANUP_MAX_S}) as second:
        second.remove(path)


def _build_rename_error(sftp: Any, destination: FileUrl, temporary: str, error: OSError) -> RenameFailedError:
    text = (
        f"The server received the complete file as {temporary}, but did not rename it to"
        f" {posixpath.basename(destination.path)} ({str(error)[:ERROR_CHARS_MAX]}). Tell the recipient, who may already"
        " have processed that file. To write the final name directly, add `--direct-upload`, or set"
        " `direct_upload = true` in the recipient's entry."
    )
    # SFTP's own rename refuses an existing target with a general failure, which has no error number.
    if error.errno is None:
        with contextlib.suppress(OSError):
            sftp.stat(destination.driver_path)
            text += (
                " A server without the posix-rename extension can't replace a file, so a new file name for each export"
                " may work too."
            )
    return RenameFailedError(text)


def _send_directly(chunks: Iterator[bytes], destination: FileUrl, transfer: _Transfer) -> None:
    """Write an SFTP file under its final name, for a server that collects each upload or allows no rename."""
    with destination.connect() as sftp:
        transfer.begin_commit()
        try:
            file = sftp.open(destination.driver_path, "w")
        except (PermissionError, FileNotFoundError):
            transfer.may_have_committed = False
            raise
        try:
            write_and_close(file, chunks)
        except BaseException:
            # The previous file is already lost, and a part of the new one could be mistaken for all of it.
            with contextlib.suppress(Exception):
                _remove_failed_upload(sftp, destination, destination.driver_path)
            raise


@contextlib.contextmanager
def _use_temporary_name(path: str, transfer: _Transfer, remove: Callable[[str], None]) -> Generator[str]:
    """Yield a hidden name next to `path`, and remove the file with that name after an error."""
    name = f".comity-{_identify_machine()}-{os.getpid()}-{secrets.token_hex(4)}.part"
    temporary = posixpath.join(posixpath.dirname(path), name)
    try:
        yield temporary
    except BaseException as error:
        transfer.has_left_file = transfer.size > 0
        try:
            remove(temporary)
            transfer.has_left_file = False
            # The file still had its temporary name.
            transfer.may_have_committed = False
        except Exception as exc:  # noqa: BLE001  # the drivers' exceptions have no common base class
            is_gone = isinstance(exc, FileNotFoundError)
            # After a commit without a response, a missing file has most likely been renamed.
            if transfer.size and not (is_gone and transfer.may_have_committed):
                text = (
                    f"Could not remove the upload's temporary file {temporary}. Delete it at the destination."
                )
                if is_gone:
                    text = f"The upload's temporary file {temporary} is gone, so the recipient may have collected it."
                # The file has rows that may no longer be sent, so a second run must not end in success.
                if transfer.is_canceled:
                    raise FileError(f"{error} {text}") from None
                logging.getLogger("comity").warning("Comity: %s", text)
        raise


def _remove_abandoned_files(files: Any, temporary: str) -> None:
    """Try to remove the files that killed runs left next to `temporary`. `files` is `os` or an SFTP client."""
    folder = posixpath.dirname(temporary)
    # paramiko can't list a directory that has a name in another encoding than UTF-8.
    with contextlib.suppress(OSError, UnicodeError):
        # Use the server's clock, which may differ from ours.
        now = files.stat(temporary).st_mtime
        for match in filter(None, map(_TEMPORARY_NAME.fullmatch, files.listdir(folder))):
            path = posixpath.join(folder, match[0])
            with contextlib.suppress(OSError, TypeError):
                has_exited = match["machine"] == _identify_machine() and not _is_running(int(match["pid"]))
                if has_exited or files.stat(path).st_mtime < now - ABANDONED_AFTER_S:
                    files.remove(path)


def _identify_machine() -> str:
    """Return a digest of the host name and the PID namespace, within which process IDs can be compared."""
    namespace = Path(os.path.realpath("/proc/self/ns/pid")).name
    return hashlib.sha256(f"{os.uname().nodename} {namespace}".encode()).hexdigest()[:16]


def _is_running(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    except OSError as exc:
        return isinstance(exc, PermissionError)
    return True


def _send_to_object_store(chunks: Iterator[bytes], destination: FileUrl, transfer: _Transfer) -> None:
    """Upload to Google Cloud Storage or Azure, where an object appears only once all of a local file has been sent."""
    with tempfile.TemporaryFile() as file, destination.connect() as filesystem:
        file.writelines(chunks)
        file.seek(0)
        transfer.begin_commit()
        try:
            filesystem.put_file(f"/dev/fd/{file.fileno()}", destination.driver_path)
        except Exception as exc:
            if isinstance(exc, PermissionError) or getattr(exc, "status_code", None) in (401, 403):
                transfer.may_have_committed = False
            raise


def _send_to_s3(chunks: Iterator[bytes], destination: FileUrl, transfer: _Transfer) -> None:
    parts = _join_into_parts(chunks)
    first = next(parts, b"")
    with destination.connect() as filesystem:
        call = partial(_call_s3, filesystem, destination, Key=destination.path[1:])

        def commit(method: str, **arguments: Any) -> None:
            transfer.begin_commit()
            try:
                call(method, **arguments)
            except PermissionError:
                transfer.may_have_committed = False
                raise

        if len(first) < PART_BYTES:
            commit("put_object", Body=first)
            return
        upload = call("create_multipart_upload")["UploadId"]
        try:
            uploaded: list[dict[str, Any]] = []
            for number, part in enumerate(chain([first], parts), 1):
                response = call("upload_part", UploadId=upload, PartNumber=number, Body=part)
                checksums = {name: value for name, value in response.items() if name.startswith("Checksum")}
                uploaded.append({"PartNumber": number, "ETag": response["ETag"], **checksums})
            commit("complete_multipart_upload", UploadId=upload, MultipartUpload={"Parts": uploaded})
        except BaseException:
            with contextlib.suppress(Exception):
                call("abort_multipart_upload", UploadId=upload, timeout=CLEANUP_MAX_S)
            raise


def _join_into_parts(chunks: Iterator[bytes]) -> Iterator[bytes]:
    """Yield parts of exactly `PART_BYTES`, as some stores require, and a shorter part once `chunks` is exhausted."""
    buffer = bytearray()
    for chunk in chunks:
        buffer += chunk
        while len(buffer) >= PART_BYTES:
            yield bytes(memoryview(buffer)[:PART_BYTES])
            del buffer[:PART_BYTES]
    if buffer:
        yield bytes(buffer)


def _call_s3(filesystem: Any, destination: FileUrl, method: str, **arguments: Any) -> Any:
    """Send a request, with the options that s3fs is configured to add, such as encryption."""
    arguments.setdefault("timeout", S3_REQUEST_MAX_S)
    return filesystem.call_s3(method, filesystem.req_kw, Bucket=destination.authority, **arguments)
