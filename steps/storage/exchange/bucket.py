"""Uploads, reads, lists, and deletes copies for partners in an object store, such as S3, using `fsspec`.

Each copy consists of its data and a sidecar, which is a file of signed records that includes the data's digest:

    <location>/<member>/<asset path>[/partition=<partition>].<suffix>.comity             the sidecar
    <location>/<member>/<asset path>[/partition=<partition>].<suffix>.versions/<digest>  the data, named by SHA-256

Object stores can't rename objects, but they replace a single object atomically. The data is therefore uploaded under a
new name first, and the sidecar is replaced last. The previous version's data is retained for readers that have already
started reading it. Older versions are deleted.

Credentials come from the configured `fsspec` options or the environment, and must never appear in a message. For that
reason, `_translate_errors` is the only place that converts `fsspec` exceptions to Comity exceptions.
"""

from __future__ import annotations

import contextlib
import hashlib
import io
import re
from collections.abc import Collection, Generator, Iterator, Mapping
from dataclasses import dataclass, field
from importlib import import_module
from pathlib import Path
from typing import Any, Final

from comity.protocol.errors import ConfigError
from comity.protocol.exchange.sidecar import read_sidecar_salt
from comity.steps.storage.disk.asset_folder import SIDECAR_BYTES_MAX, SIDECAR_SUFFIX
from comity.steps.storage.disk.large_files import ContentWriter, InMemoryFile, apply_salt
from comity.steps.storage.disk.sealed_files import SealedFile, parse_sealed_file
from comity.steps.storage.exchange.location import extract_copy_names
from comity.steps.storage.generations import parse_sidecar_digest
from comity.steps.storage.interfaces import FileError

CHUNK_BYTES: Final = 16 * 1_048_576
"""The number of bytes to upload or download at a time: enough to use the network efficiently, but small compared with a
table.
"""
READ_ATTEMPTS_MAX: Final = 5
"""The maximum number of read attempts. A reader starts over if a writer replaces the version twice during the read."""
ERROR_CHARS_MAX: Final = 300
_VERSIONS_SUFFIX: Final = ".versions"
_DIGEST: Final = re.compile(r"[0-9a-f]{64}")
_PLAIN_ENDPOINT: Final = re.compile(r"https?://[A-Za-z0-9.\-\[\]:]+/?")
"""Matches an endpoint URL that consists only of a host and an optional port."""
_NON_SECRET_CHARS_MAX: Final = 4
"""Option values up to this length are too short to be credentials, and are not redacted."""
_FILE_SERVER_PROTOCOLS: Final = frozenset({"file", "ftp", "hdfs", "sftp", "smb", "ssh", "webhdfs"})
"""Protocols that, like a shared directory, don't retain object versions."""
_CONNECTION_ERROR_PATTERN: Final = re.compile(
    r"(Connection|Timeout|HTTPClient|IncompleteRead|ClientPayload|ServiceRequest|ServiceResponse)Error$"
)
"""Matches the names of the exception classes that Python, botocore, aiohttp, and Azure use for a lost connection."""
_RETRYABLE_STATUSES: Final = (408, 429, 500, 502, 503, 504)
"""HTTP statuses after which the same request may succeed if it is retried."""


class BucketUnavailableError(FileError):
    """The object store is unreachable or overloaded."""

    retryable = True


@dataclass(frozen=True, slots=True)
class BucketExchange:
    """An `Exchange` backed by an object store location that is shared with partners.

    `options` contains arguments for the `fsspec` file system, such as an endpoint and credentials.
    """

    address: str
    options: Mapping[str, Any] = field(default_factory=dict[str, Any], repr=False)

    def format_location(self, name: str) -> str:
        return f"{self.address}/{name}"

    def require_reachable(self, name: str) -> None:
        # A permission error still shows that the store is reachable, and a writer may lack read access.
        with (
            self._translate_errors(f"Cannot write {self.format_location(name)}"),
            contextlib.suppress(PermissionError),
        ):
            filesystem, root = self._open_filesystem()
            _fetch_sidecar(filesystem, f"{root}/{name}{SIDECAR_SUFFIX}")

    def write(self, name: str, data: bytes | ContentWriter, sidecar: bytes) -> None:
        digest = parse_sidecar_digest(sidecar)
        if digest is None:
            raise FileError(
                f"Cannot write {self.format_location(name)}, because the version's records contain no content hash."
            )
        with self._translate_errors(f"Cannot write {self.format_location(name)}"):
            filesystem, root = self._open_filesystem()
            folder = f"{root}/{name}{_VERSIONS_SUFFIX}"
            sidecar_path = f"{root}/{name}{SIDECAR_SUFFIX}"
            old: set[str] = set()
            # Failing to list or delete old data is harmless, and each store raises its own exception types for it.
            with contextlib.suppress(Exception):
                previous_digest = parse_sidecar_digest(_fetch_sidecar(filesystem, sidecar_path) or b"")
                old = {path.rpartition("/")[2] for path, _ in _list_directory(filesystem, folder)} - {
                    previous_digest,
                    digest,
                }
            _upload(filesystem, f"{folder}/{digest}", data)
            filesystem.pipe_file(sidecar_path, sidecar)
            with contextlib.suppress(Exception):
                for old_digest in filter(_DIGEST.fullmatch, sorted(old)):
                    filesystem.rm_file(f"{folder}/{old_digest}")

    def delete(self, name: str, digests: Collection[str], *, with_sidecar: bool) -> list[str]:
        """Delete the versions of a shared file that have the given `digests`, and return the digests found.

        `name` is the file's path relative to the exchange. If `with_sidecar` is true, the accompanying file of signed
        records is deleted too, after the data.

        Raises:
            `FileError`: if the object store rejects a request, or may still retain the data.
        """
        from comity.steps.storage.exchange.object_versions import (
            S3_PERMISSIONS_HINT,
            abort_uploads,
            delete_object_versions,
            is_s3,
        )

        with self._translate_errors(f"Cannot delete the out-of-date copy {self.format_location(name)}"):
            filesystem, root = self._open_filesystem()
            folder = f"{root}/{name}{_VERSIONS_SUFFIX}"
            sidecar_path = f"{root}/{name}{SIDECAR_SUFFIX}"
            listing = {path for path, _ in _list_directory(filesystem, folder)}
            if not listing and not _has_bucket(filesystem, root):
                raise FileError(f"Cannot list {self.address}, because the bucket does not exist.")
            paths = {f"{folder}/{digest}" for digest in digests}
            deleted = paths & listing
            for path in deleted:
                filesystem.rm_file(path)
            problem = (
                f"The deletion was not recorded, because {self.address} may still retain object versions of"
                " an out-of-date copy"
            )
            if is_s3(filesystem):
                # A failure here leaves the sidecar in place, so that the deletion is retried even by a store that no
                # longer has the source file.
                with self._translate_errors(problem, S3_PERMISSIONS_HINT):
                    deleted |= delete_object_versions(
                        filesystem, f"{folder}/", lambda version: version.path in paths
                    )
                    for path in paths:
                        abort_uploads(filesystem, path)
            if with_sidecar:
                filesystem.rm_file(sidecar_path)
            if is_s3(filesystem):
                # Ignore failures, because sidecars contain no rows, and those of later versions may be locked for
                # longer.
                with contextlib.suppress(OSError):
                    _delete_earlier_sidecars(filesystem, sidecar_path)
            elif self.address.partition("://")[0] not in _FILE_SERVER_PROTOCOLS:
                raise FileError(
                    f"{problem}. Comity deleted the current objects, but it can list object versions only in"
                    " S3. Delete noncurrent and soft-deleted objects with your storage provider's tools."
                )
            return sorted(path.rpartition("/")[2] for path in deleted)

    def delete_earlier_versions(self, name: str, digest: str, *, unless_prefix: bytes) -> None:
        """Delete the earlier versions of a shared file, keeping the version that has the given `digest`.

        `name` is the file's path relative to the exchange. In S3, noncurrent object versions are deleted too. An object
        is never deleted if its content starts with the bytes in `unless_prefix`.
        """
        from comity.steps.storage.exchange.object_versions import (
            S3_PERMISSIONS_HINT,
            delete_object_versions,
            is_s3,
        )

        def lacks_prefix(path: str, **version: str) -> bool:
            return (
                bytes(filesystem.cat_file(path, start=0, end=len(unless_prefix), **version)) != unless_prefix
            )

        with self._translate_errors(f"Cannot delete the earlier versions of {self.format_location(name)}"):
            filesystem, root = self._open_filesystem()
            for version_path, _ in _list_directory(filesystem, f"{root}/{name}{_VERSIONS_SUFFIX}"):
                if not version_path.endswith(digest) and lacks_prefix(version_path):
                    filesystem.rm_file(version_path)
        if is_s3(filesystem):
            with self._translate_errors(
                f"Noncurrent object versions of {self.format_location(name)} may still exist",
                S3_PERMISSIONS_HINT,
            ):
                delete_object_versions(
                    filesystem,
                    f"{root}/{name}{_VERSIONS_SUFFIX}/",
                    lambda version: (
                        not version.is_current and lacks_prefix(version.path, version_id=version.id)
                    ),
                )
                _delete_earlier_sidecars(filesystem, f"{root}/{name}{SIDECAR_SUFFIX}")

    def read_sidecar(self, name: str) -> bytes | None:
        with self._translate_errors(f"Cannot read {self.format_location(name)}"):
            filesystem, root = self._open_filesystem()
            return _fetch_sidecar(filesystem, f"{root}/{name}{SIDECAR_SUFFIX}")

    def read(self, name: str, bytes_max: int) -> tuple[InMemoryFile | SealedFile, bytes] | None:
        location = self.format_location(name)
        for _ in range(READ_ATTEMPTS_MAX):
            sidecar = self.read_sidecar(name)
            if sidecar is None:
                return None
            digest = parse_sidecar_digest(sidecar)
            if digest is None:
                raise FileError(
                    f"Cannot read the sidecar file for {location}, which contains the version's signed records."
                    " Ask the partner to materialize the asset again."
                )
            with self._translate_errors(f"Cannot read {location}"), contextlib.suppress(FileNotFoundError):
                filesystem, root = self._open_filesystem()
                data = _download(filesystem, f"{root}/{name}{_VERSIONS_SUFFIX}/{digest}", location, bytes_max)
                sealed = parse_sealed_file(Path(name), data)
                if sealed is not None:
                    return sealed, sidecar
                return apply_salt(
                    InMemoryFile(Path(name), data, hashlib.sha256(data).hexdigest()),
                    read_sidecar_salt(sidecar),
                ), sidecar
        raise FileError(
            f"The data for {location} is missing, or was replaced during each of {READ_ATTEMPTS_MAX} attempts to read"
            " it."
        )

    def iter_copy_names(self) -> Iterator[str]:
        return extract_copy_names(self._iter_paths(), self.address)

    def _iter_paths(self) -> Iterator[str]:
        with self._translate_errors(f"Cannot list {self.address}"):
            filesystem, root = self._open_filesystem()
            folders = [root]
            while folders:
                folder = folders.pop()
                listing = _list_directory(filesystem, folder)
                if folder == root and not (listing or _has_bucket(filesystem, root)):
                    raise FileError(f"Cannot list {self.address}, because the bucket does not exist.")
                for name, is_folder in listing:
                    relative_path = name.removeprefix(f"{root}/")
                    if not is_folder:
                        yield relative_path
                    elif not name.endswith(_VERSIONS_SUFFIX) and not name.rpartition("/")[2].startswith("."):
                        folders.append(name)
                        yield f"{relative_path}/"

    def _open_filesystem(self) -> tuple[Any, str]:
        """Return the `fsspec` file system for this exchange, and the exchange's root path in that file system."""
        try:
            # Import dynamically, because `fsspec` has no type hints and is needed only for object stores.
            fsspec: Any = import_module("fsspec")
            # Other parties write to this location too, so a cached listing would be stale.
            filesystem, root = fsspec.url_to_fs(self.address, **{"use_listings_cache": False, **self.options})
        except ImportError as exc:
            raise ConfigError(
                f"{self.address} requires a package that is not installed ({self._redact_error(exc)}). Install"
                " the package for this type of storage, such as s3fs, and install the `buckets` extra from"
                " the same source as Comity: pip install '/path/to/comity[buckets]'"
            ) from None
        return filesystem, str(root).rstrip("/")

    @contextlib.contextmanager
    def _translate_errors(self, action: str, remedy: str = "") -> Generator[None]:
        """Convert file system exceptions to `FileError`, keeping credentials out of the message and exception chain."""
        try:
            yield
        except (FileError, ConfigError):
            raise
        except Exception as exc:  # noqa: BLE001  # the stores' exceptions have no common base class
            problem = f"{action}: {type(exc).__name__}: {self._redact_error(exc)}"
            if _is_outage(exc):
                raise BucketUnavailableError(problem) from None
            raise FileError(f"{problem.rstrip('.')}. {remedy}" if remedy else problem) from None

    def _redact_error(self, exc: Exception) -> str:
        """Return an exception's message with the values of `options` masked, because they may be credentials."""
        text = str(exc)
        for value in sorted(
            set(_iter_strings(self.options)) - _find_safe_endpoints(self.options), key=len, reverse=True
        ):
            if len(value) > _NON_SECRET_CHARS_MAX:
                text = text.replace(value, "***")
        return text[:ERROR_CHARS_MAX]


def _is_outage(error: BaseException) -> bool:
    """Check whether an error indicates a temporary outage, such as a lost connection or an overloaded store.

    Wrong credentials, a missing bucket, and an untrusted certificate are not outages.
    """
    if "CERTIFICATE_VERIFY_FAILED" in str(error):
        return False
    if any(_CONNECTION_ERROR_PATTERN.search(kind.__name__) for kind in type(error).__mro__):
        return True
    # The Azure, Google, and S3 libraries each store the HTTP status in a different attribute.
    details: dict[str, Any] = vars(error)
    status = details.get("status_code", details.get("code"))
    with contextlib.suppress(KeyError, TypeError):
        status = details["response"]["ResponseMetadata"]["HTTPStatusCode"]
    if status in _RETRYABLE_STATUSES:
        return True
    return error.__cause__ is not None and _is_outage(error.__cause__)


def _delete_earlier_sidecars(filesystem: Any, path: str) -> None:
    """Delete the noncurrent S3 object versions of a sidecar, the file of signed records that accompanies a copy.

    An old sidecar may contain the salt used to hash the data. With that salt, someone could confirm a guess about the
    rows.
    """
    from comity.steps.storage.exchange.object_versions import delete_object_versions

    delete_object_versions(
        filesystem, path, lambda version: (version.path, version.is_current) == (path, False)
    )


def _find_safe_endpoints(options: Mapping[str, Any]) -> set[str]:
    """Return a set with the configured endpoint URL if it is safe to show in error messages, or an empty set.

    Showing the URL helps to diagnose a wrong endpoint, but a URL with a user or a query may contain credentials.
    """
    endpoint = options.get("endpoint_url")
    return {endpoint} if isinstance(endpoint, str) and _PLAIN_ENDPOINT.fullmatch(endpoint) else set()


def _iter_strings(value: object) -> Iterator[str]:
    if isinstance(value, str):
        yield value
    elif isinstance(value, Mapping):
        entries: Mapping[Any, Any] = value  # pyright: ignore[reportUnknownVariableType]
        for entry in entries.values():
            yield from _iter_strings(entry)


def _upload(filesystem: Any, path: str, data: bytes | ContentWriter) -> None:
    """Upload data in chunks. The object is created or replaced only after all chunks have arrived."""
    file = filesystem.open(path, "wb", block_size=CHUNK_BYTES)
    try:
        if isinstance(data, bytes):
            view = memoryview(data)
            for at in range(0, len(view), CHUNK_BYTES):
                file.write(view[at : at + CHUNK_BYTES])
        else:
            data(file)
        file.close()
    except BaseException:
        # Closing the file, even through garbage collection, would create an object from the chunks uploaded so far.
        with contextlib.suppress(Exception):
            file.discard()
        with contextlib.suppress(Exception):
            file.closed = True
        raise


def _download(filesystem: Any, path: str, location: str, bytes_max: int) -> bytes:
    """Download an object in chunks, or raise `FileError` if it is larger than `bytes_max`."""
    size = int(filesystem.info(path)["size"])
    if size > bytes_max:
        raise FileError(f"{location} is {size} bytes, which exceeds `partner_bytes_max` ({bytes_max}).")
    # `BytesIO` returns its contents without making a second copy.
    data = io.BytesIO()
    for at in range(0, size, CHUNK_BYTES):
        data.write(filesystem.cat_file(path, start=at, end=min(at + CHUNK_BYTES, size)))
    return data.getvalue()


def _fetch_sidecar(filesystem: Any, path: str) -> bytes | None:
    """Download a copy's file of signed records from `path`, or return `None` if it doesn't exist."""
    try:
        return bytes(filesystem.cat_file(path, start=0, end=SIDECAR_BYTES_MAX))
    except FileNotFoundError:
        return None


def _has_bucket(filesystem: Any, root: str) -> bool:
    """Check whether the bucket that contains `root` exists.

    The path `root` itself can't be checked, because it exists only after someone has written to it.
    """

    def is_missing(probe: Any) -> bool:
        try:
            probe(root.partition("/")[0])
        except Exception as exc:  # noqa: BLE001  # access may be denied, and each store reports that differently
            return isinstance(exc, FileNotFoundError)
        return False

    # Try `ls` too, because Google's library also returns no `info` for a bucket that exists but is empty.
    return not (is_missing(filesystem.info) and is_missing(filesystem.ls))


def _list_directory(filesystem: Any, folder: str) -> list[tuple[str, bool]]:
    """Return the sorted, unique entries directly inside a directory, as `(path, is_directory)` pairs.

    Object stores also list the directory itself if an object has its name with a trailing slash, or if a key contains
    `//`. Some stores list a directory twice. These extra entries are removed.
    """
    try:
        entries = filesystem.ls(folder, detail=True)
    except FileNotFoundError:
        return []
    listing = {(str(entry["name"]).rstrip("/"), entry["type"] == "directory") for entry in entries}
    return sorted(entry for entry in listing if entry[0].startswith(f"{folder}/"))
