"""Uploads the file of a shared output to this organization's own node in chunks, so that partners can fetch it.

The upload itself doesn't give any partner a copy. It happens before the version is recorded, for two reasons:

- Partners never learn of a version whose file is still in transit.
- If the node's storage quota is full, the previous version remains in place.

Spec: docs/spec/sharing.md.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, BinaryIO, NamedTuple, cast

from comity.node.client import CodedReason, NodeError, NodeUnreachableError
from comity.node.client.share_client import upload_file_part
from comity.protocol.limits import FILE_RANGE_BYTES
from comity.steps.lifecycle.errors import build_node_access_error
from comity.steps.lifecycle.starts import StartedOutput
from comity.steps.storage.interfaces import MeasuredVersion
from comity.steps.tables.formats import MEDIA_TYPES, UnwritableError

if TYPE_CHECKING:
    from comity.steps.storage.disk.large_files import ContentWriter


class UploadedTable(NamedTuple):
    digest: str
    size: int
    rows: int

    def is_entire_stored_table(self, stored: MeasuredVersion, *, may_have_older_rows: bool) -> bool:
        """Check whether the store contains exactly this uploaded table, with no additional rows."""
        return stored.rows == self.rows if stored.columns else not may_have_older_rows


class _ChunkedUploader:
    """A writable file object that uploads its content to the node in chunks.

    The last chunk is buffered until the file's digest is known.
    """

    closed = False

    def __init__(self, output: StartedOutput, *, should_hash: bool) -> None:
        self._output = output
        self._buffer = bytearray()
        self._sent = 0
        self._hash = hashlib.sha256()
        self._should_hash = should_hash
        self._is_share_active = True

    def write(self, data: bytes) -> int:
        self._buffer += data
        while len(self._buffer) > FILE_RANGE_BYTES:
            self._send_chunk(FILE_RANGE_BYTES)
        return len(data)

    def tell(self) -> int:
        return self._sent + len(self._buffer)

    def flush(self) -> None:
        """Do nothing, because only `finish` knows which chunk is the last."""

    def close(self) -> None:
        """Do nothing, because `finish` sends the last chunk."""

    def finish(self, stored: MeasuredVersion | None) -> tuple[str, int] | None:
        """Send the last chunk, and return the file's digest and size, or `None` if the asset is no longer shared."""
        total_hash = self._hash.copy()
        total_hash.update(self._buffer)
        digest = stored.digest if stored is not None else total_hash.hexdigest()
        self._send_chunk(len(self._buffer), digest=digest, salted=int(stored is not None and stored.salted))
        return (digest, self._sent) if self._is_share_active else None

    def _send_chunk(self, length: int, **last: str | int) -> None:
        part = bytes(memoryview(self._buffer)[:length])
        output = self._output
        del self._buffer[:length]
        if self._should_hash:
            self._hash.update(part)
        if self._is_share_active:
            target = {"start": output.start.start, "partition": output.permitted.partition}
            self._is_share_active = upload_file_part(output.client, part, **target, offset=self._sent, **last)
        self._sent += length


def upload_shared_file(
    output: StartedOutput, write: ContentWriter, stored: MeasuredVersion | None = None
) -> tuple[str, int]:
    """Upload a shared output's file to the node, and return the file's digest and size for the version's record.

    The result is `("", 0)` if the record doesn't need to list the file. That is the case if the asset is no longer
    shared, or if the file is identical to the stored version, whose digest the record already has.

    Args:
        stored: The stored version's digest and size. Pass it only if the uploaded file is the same file that the store
            contains.

    Raises:
        `UnwritableError`: if the node doesn't accept the file, or the table can't be written as Parquet.
        `NodeUnavailable`: if the node doesn't respond.
    """

    def send() -> tuple[str, int] | None:
        sender = _ChunkedUploader(output, should_hash=stored is None)
        write(cast("BinaryIO", sender))
        return sender.finish(stored)

    try:
        sent = output.client.run_upload(send)
    except NodeUnreachableError as exc:
        raise build_node_access_error(f"Cannot upload {output.permitted.asset} for partners", exc) from exc
    except NodeError as exc:
        message = f"The asset is shared, but the node did not accept its file: {exc}"
        raise UploadRejectedError(CodedReason(exc.code, message=message)) from exc
    return sent if sent is not None and stored is None else ("", 0)


class UploadRejectedError(UnwritableError):
    """Raised when the node doesn't accept the file of a shared output."""


def is_stored_as_file(stored: MeasuredVersion) -> bool:
    return not stored.bound_by and stored.media_type in MEDIA_TYPES.values()


def upload_shared_table(output: StartedOutput, value: Any, withheld: Sequence[str]) -> UploadedTable | None:
    """Upload the permitted table that a project's own store receives, so that partners can fetch it.

    The empty placeholder columns that stand in for withheld columns are omitted.

    Raises:
        `UnwritableError`: if the value is not a table, or under the same conditions as `upload_shared_file`.
    """
    from comity.steps.enforcement.checking import require_within_permit, wrap_arrow_table
    from comity.steps.enforcement.frame_labels import require_permitted_labels
    from comity.steps.enforcement.obligations import is_withholding_data, needs_pii_scan
    from comity.steps.enforcement.restriction import strip_unscanned_values
    from comity.steps.tables.arrow import convert_to_arrow
    from comity.steps.tables.data_frames import is_lazy
    from comity.steps.tables.frame_layout import FrameLayout, read_layout, with_layout
    from comity.steps.tables.parquet_batches import write_parquet_table

    table = convert_to_arrow(value)
    table = table.select([name for name in table.column_names if name not in withheld])
    layout = read_layout(table.schema)
    require_permitted_labels(table, layout, output.permitted)
    if layout and not layout.labels and layout.index != layout.unnamed:
        # Partners' code expects a named index from a project's own store to arrive as columns.
        table = with_layout(table, FrameLayout())
    if is_withholding_data(output.permitted) or needs_pii_scan(output.permitted):
        table = strip_unscanned_values(table)
    if is_lazy(value) or (layout and layout.unnamed):
        # Check again, because a lazy query was rerun and may have returned different rows, and because the store's
        # check doesn't read an unnamed index.
        require_within_permit(wrap_arrow_table(table), output.permitted)
    digest, size = upload_shared_file(output, partial(write_parquet_table, table))
    return UploadedTable(digest, size, table.num_rows) if digest else None
