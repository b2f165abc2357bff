"""Downloads the files of a partner's shared asset in byte ranges, and waits for the writer if it is offline.

A file is completely in memory before it is hashed, so a step never sees a partial table.

Spec: docs/spec/sharing.md.
"""

from __future__ import annotations

import hashlib
import io
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Final, Protocol

from comity.node.client import CodedReason, NodeError, share_client
from comity.node.client.share_schemas import (
    NOT_SHARED,
    TRANSFER_BROKEN,
    VERSION_REPLACED,
    WRITER_OFFLINE,
    FetchRangeRequest,
    PartnerFile,
)
from comity.protocol.exchange.sealing import CONTENT_SALT_BYTES
from comity.protocol.limits import FILE_RANGE_BYTES, KEYS_MAX
from comity.protocol.serialization.name_escaping import AssetName
from comity.steps.lifecycle.errors import ReadRefused, translate_node_error
from comity.steps.lifecycle.keys import PAUSE_S, RENEWALS_MAX
from comity.steps.storage.disk.large_files import InMemoryFile, apply_salt
from comity.steps.storage.disk.sealed_files import parse_sealed_file
from comity.steps.storage.files.storage import FormattedFile
from comity.steps.storage.interfaces import (
    FileError,
    FileMissingError,
    StoredVersion,
    describe_asset_partition,
)
from comity.steps.tables.formats import MEDIA_TYPES, FileFormat, as_sentence, build_unwritable_error

if TYPE_CHECKING:
    from comity.node.client import StepResponse
    from comity.steps.node_access.retrying_client import RetryingClient

CONCURRENT_RANGES: Final = 3
"""The number of concurrent range requests for one file, which keeps the connection busy during a round trip."""
PREFETCH_BYTES_MAX: Final = 16 * FILE_RANGE_BYTES
"""The maximum total size of the small partitions that were prefetched and that the step hasn't read yet."""
SEAL_OVERHEAD_FACTOR: Final = 1.01
SEAL_OVERHEAD_BYTES: Final = 8_192
"""A sealed file is at most `SEAL_OVERHEAD_FACTOR` times the size of its plaintext, plus this many bytes."""
PROGRESS_EVERY_S: Final = 5.0
_MB: Final = 1_000_000


class FetchingStep(Protocol):
    """The part of the `StepLifecycle` interface that fetching a shared asset needs."""

    client: RetryingClient
    response: StepResponse
    wait_max_s: float

    @property
    def has_permit(self) -> bool: ...

    def renew_permit(self) -> StepResponse: ...


@dataclass
class SharedInput:
    """An `InputAsset` that downloads a partner's asset from its writer's node under the step's current intent.

    Attributes:
        bytes_max: The size of the largest file that may be fetched.
    """

    lifecycle: FetchingStep
    name: str
    bytes_max: int
    partners: bool = True
    _prefetched: dict[str, tuple[int, bytes]] = field(default_factory=dict[str, tuple[int, bytes]])
    """The file size and the first byte range of each prefetched partition."""
    _requested_partitions: set[str] = field(default_factory=set[str])
    _fetched_bytes: int = 0
    _progress_logged_at: float | None = None

    @property
    def _writer(self) -> str:
        return AssetName.from_id(self.name).member

    @cached_property
    def _files(self) -> dict[str, PartnerFile]:
        lifecycle = self.lifecycle
        if not lifecycle.has_permit:
            text = (
                f"{self.name} is fetched from the partner's node, which requires a permit. Read it in a step"
                " that writes an asset and is not in audit mode."
            )
            raise ReadRefused(text, [CodedReason("fetch_needs_permit", message=text)], lifecycle.response)
        files = self._call_with_retries(
            lambda: share_client.list_partner_files(lifecycle.client, lifecycle.response.intent, self.name)
        )
        return {file.partition: file for file in files}

    def prefetch(self, partition: str) -> None:
        """Fetch the first byte range of a partition, together with the small partitions that follow it.

        Raises the same errors as `read_current`.
        """
        if partition in self._prefetched or partition not in self._files:
            return
        files = list(self._iter_prefetch_files(partition))
        if files[0].size > self.bytes_max:
            text = (
                f"The file for {describe_asset_partition(self.name, partition)} is {files[0].size:,} bytes,"
                " which exceeds"
                f" the limit of {self.bytes_max:,} bytes for partner tables. Read it with"
                " GovernedFilesIOManager or comity.Files, and increase `partner_bytes_max`."
            )
            raise build_unwritable_error("table_too_large", text, bytes_max=self.bytes_max)
        sizes, data = self._call_with_retries(lambda: self._fetch_range([file.version for file in files], 0))
        for file, size in zip(files, sizes, strict=False):
            if size > file.size * SEAL_OVERHEAD_FACTOR + SEAL_OVERHEAD_BYTES:
                raise FileError(
                    f"{self._writer} is sending {size:,} bytes for a version that is recorded as"
                    f" {file.size:,} bytes."
                )
            self._prefetched[file.partition], data = (size, bytes(data[:size])), data[size:]
            self._requested_partitions.add(file.partition)
        self._report_progress(min(FILE_RANGE_BYTES, sum(sizes)))

    def _iter_prefetch_files(self, partition: str) -> Iterator[PartnerFile]:
        yield (first := self._files[partition])
        if sum(len(data) for _, data in self._prefetched.values()) > PREFETCH_BYTES_MAX:
            return
        remaining_bytes = FILE_RANGE_BYTES - first.size
        count = 1
        for file in self._files.values():
            if file.partition <= partition or file.partition in self._requested_partitions:
                continue
            remaining_bytes = remaining_bytes - file.size
            count = count + 1
            if remaining_bytes < 0 or count > KEYS_MAX:
                return
            yield file

    def read_current(self, partition: str) -> StoredVersion[FormattedFile]:
        """Download the permitted version of a partition from the writer's node.

        Raises:
            `StepError`: if the writer doesn't provide the file.
            `FileError`, `UnwritableError`: if the file is too large or malformed.
        """
        self.prefetch(partition)
        label = describe_asset_partition(self.name, partition)
        file = self._files.get(partition)
        if file is None and partition in self.lifecycle.response.stopped_inputs.get(self.name, ()):
            text = f"{self._writer} has stopped sharing {label}. Remove it from the step's inputs."
            raise ReadRefused(text, [CodedReason(NOT_SHARED, message=text)], self.lifecycle.response)
        if file is None:
            raise FileMissingError(
                f"{self._writer} had no valid version of {label} when this step was permitted."
            )
        data = self._download_file(file, *self._prefetched.pop(partition))
        where = f"{label} (fetched from {self._writer})"
        file_format: FileFormat = "csv" if file.media_type == MEDIA_TYPES["csv"] else "parquet"
        sealed = parse_sealed_file(Path(where), data.getvalue()) if file.sealed else None
        if sealed is not None:
            return replace(FormattedFile(sealed, file_format).as_version(where, b""), fetched=True)
        salt = b""
        if file.salted:
            end = data.seek(max(0, data.tell() - CONTENT_SALT_BYTES))
            salt = data.read()
            data.truncate(end)
        plain = InMemoryFile(Path(where), data.getvalue(), hashlib.sha256(data.getvalue()).hexdigest())
        version = FormattedFile(apply_salt(plain, salt), file_format).as_version(where, b"")
        return replace(version, sidecar=b"", fetched=True)

    def _download_file(self, file: PartnerFile, size: int, first: bytes) -> io.BytesIO:
        data = io.BytesIO()
        data.write(first)
        if data.tell() >= size:
            return data
        with ThreadPoolExecutor(CONCURRENT_RANGES) as threads:
            pending: deque[Future[tuple[tuple[int, ...], memoryview]]] = deque()

            def fetch_next_range() -> memoryview:
                following = range(data.tell(), size, FILE_RANGE_BYTES)[len(pending) : CONCURRENT_RANGES]
                pending.extend(
                    threads.submit(self._fetch_range, [file.version], offset) for offset in following
                )
                try:
                    sizes, part = pending.popleft().result()
                except NodeError:
                    pending.clear()
                    raise
                if sizes != (size,):
                    raise FileError(
                        f"The size of the file for {self.name} changed on {self._writer} during the transfer."
                    )
                return part

            while data.tell() < size:
                self._report_progress(data.write(self._call_with_retries(fetch_next_range)))
        return data

    def _fetch_range(self, versions: list[str], offset: int) -> tuple[tuple[int, ...], memoryview]:
        response, data = share_client.fetch_file_range(
            self.lifecycle.client, FetchRangeRequest(self.lifecycle.response.intent, versions, offset)
        )
        return response.sizes, data

    def _call_with_retries[T](self, request: Callable[[], T]) -> T:
        """Call `request`, retrying for up to `wait_max_s` while the writer is offline.

        If the permit has expired, it is renewed and the request is retried.
        """
        lifecycle = self.lifecycle
        client = self.lifecycle.client
        what = f"Cannot fetch {self.name}"
        deadline = None
        renewals = 0
        while True:
            try:
                return request()
            except NodeError as exc:
                failure = exc
            if failure.code == "permit_expired" and renewals < RENEWALS_MAX:
                renewals += 1
                client.pause(PAUSE_S)
                lifecycle.renew_permit()
                continue
            if failure.code == VERSION_REPLACED:
                raise self._build_retryable_error(
                    failure.code, f"{what}: {as_sentence(failure)} Retry the step to read the newest version."
                ) from failure
            if failure.code == NOT_SHARED:
                what = (
                    f"{self.name} is not in any exchange configured for this step, and it cannot be fetched"
                    " from the partner's node"
                )
            if failure.code not in (WRITER_OFFLINE, TRANSFER_BROKEN):
                raise translate_node_error(ReadRefused, what, failure) from failure
            if deadline is None:
                deadline = client.clock() + lifecycle.wait_max_s
                client.warn(f"Waiting up to {lifecycle.wait_max_s:g} s for {self.name}: {failure.message}")
            if client.clock() >= deadline and not client.is_reconnecting:
                code = TRANSFER_BROKEN if self._fetched_bytes else failure.code
                after = f" (stopped after {self._fetched_bytes / _MB:,.0f} MB)" if self._fetched_bytes else ""
                text = (
                    f"{what}{after}: {as_sentence(failure.message)} Retry the step when both nodes are"
                    " online and connected."
                )
                raise self._build_retryable_error(code, text) from failure
            client.pause(PAUSE_S)

    def _build_retryable_error(self, code: str, text: str) -> ReadRefused:
        """Build a read error that is marked as retryable, like the error for a store that is down."""
        cause = CodedReason(code, {"member": self._writer}, message=text)
        return ReadRefused(text, [cause], self.lifecycle.response, details={"outcome": "unavailable"})

    def _report_progress(self, count: int) -> None:
        client = self.lifecycle.client
        self._fetched_bytes = self._fetched_bytes + count
        if self._progress_logged_at is None:
            self._progress_logged_at = client.clock()
        if client.clock() - self._progress_logged_at >= PROGRESS_EVERY_S:
            total = sum(file.size for file in self._files.values())
            self._progress_logged_at = client.clock()
            client.warn(f"Fetching {self.name}: {self._fetched_bytes / _MB:,.0f} of {total / _MB:,.0f} MB")
