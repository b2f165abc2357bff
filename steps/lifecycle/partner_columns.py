"""Rejects a partner's file that has a column that its record doesn't list, because no policy has seen that column."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import Any

from comity.node.client import CodedReason
from comity.node.client.share_schemas import list_unrecorded_columns
from comity.protocol.decision_inputs.column_classes import filter_listed_columns
from comity.steps.enforcement.export_checks import format_column_names
from comity.steps.lifecycle.errors import ReadRefused
from comity.steps.storage.disk.large_files import LargeFile
from comity.steps.storage.files.storage import FormattedFile
from comity.steps.storage.interfaces import StoredVersion
from comity.steps.tables.arrow import pa, redact_errors
from comity.steps.tables.csv_cells import ROW_BYTES_MAX, read_csv_header
from comity.steps.tables.frame_layout import list_index_candidates
from comity.steps.tables.parquet_reader import ParquetReader


def require_recorded_columns(version: StoredVersion[Any]) -> None:
    """Raise `ReadRefused` if a verified and decrypted file has an unrecorded column."""
    if not isinstance(version.content, FormattedFile):
        return
    names, candidates = _read_columns(version.content, version.recorded_columns)
    index = version.index_permit.filter_allowed_columns(candidates) if version.index_permit else []
    if unrecorded := list_unrecorded_columns(names, version.recorded_columns, index):
        text = (
            f"{version.where} was rejected, because it has columns that its record doesn't list:"
            f" {format_column_names(unrecorded)}. Tell its writer, whose policy may not allow them to be shared."
        )
        raise ReadRefused(text, [CodedReason("columns_not_as_signed", message=text)])


@redact_errors
def _read_columns(content: FormattedFile, recorded: Sequence[str]) -> tuple[list[str], list[str]]:
    """Return a file's columns, except for pandas' row numbers, and those that may have been an index."""
    file = content.plaintext
    source = file.opened.open_view() if isinstance(file, LargeFile) else pa.BufferReader(file.data)
    # `comity exec` passes an input to its command unparsed, so the declared format may be only a default.
    try:
        schema = ParquetReader(source).footer_schema
    except (pa.ArrowException, OSError):
        source.seek(0)
        with suppress(ValueError):
            header = read_csv_header(source.read(min(file.size, ROW_BYTES_MAX)))
            if content.file_format == "csv" or filter_listed_columns(header, recorded):
                return header, []
        return [], []
    names = [field.name for field in schema if (field.name, field.type) != ("__index_level_0__", pa.int64())]
    return names, list_index_candidates(schema)
