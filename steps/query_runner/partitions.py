"""Searches a runner's data sources for the partitions of an extract, and converts and combines their rows."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any, Literal

from comity.node.client import PermittedOutput, ReadRequest, ReadResponse
from comity.node.client.runner_pipe import ExtractTableSpec
from comity.protocol.bodies.engine_media_types import is_engine_table
from comity.protocol.errors import ComityError
from comity.protocol.exchange.sealing import SealedFileHeader
from comity.protocol.serialization.name_escaping import unescape_asset_names
from comity.steps.lifecycle.permit_requests import format_reasons
from comity.steps.lifecycle.step_lifecycle import StepLifecycle
from comity.steps.query_runner.sources import DataSource, PartitionLookup
from comity.steps.storage.samples_and_previews import get_output_folder
from comity.steps.tables.arrow import Table, convert_to_arrow, pa
from comity.steps.tables.data_frames import concat_partition_tables, with_default_pandas_kind
from comity.steps.tables.formats import build_unwritable_error
from comity.steps.tables.parquet_batches import ParquetTable


class DataUnreadableError(ComityError):
    """Raised when none of the configured locations has data that matches the required version's record.

    The `private` attribute contains additional detail that is meant for people instead of the agent.
    """

    def __init__(self, asset: str, private: str) -> None:
        super().__init__(f"The data for {asset} was not found or does not match its record.")
        self.private = private


class SealedDataOnDiskError(BaseException):
    """Raised when sealed data would be written to a directory on disk.

    It doesn't derive from `Exception`, so that an IO manager can't mistake it for its own error.
    """


@dataclass(frozen=True, slots=True)
class PartitionReader:
    """Reads the inputs of a step that builds an extract.

    Attributes:
        in_memory: Whether the extract stays off the disk, which sealed data requires.
        reads: The list to which the request that verified each partition is added.
    """

    lifecycle: StepLifecycle
    sources: Sequence[DataSource]
    in_memory: bool
    reads: list[ReadRequest]

    def read(
        self,
        table: ExtractTableSpec,
        partition: str,
        index_levels: Literal["all", "named", "none"] = "all",
        permitted: PermittedOutput | None = None,
    ) -> object:
        """Search the configured data locations for a partition, and return the first copy that matches its record.

        Raises:
            `DataUnreadableError`: if no location has matching data.
        """
        read_requests: list[ReadRequest] = []
        problems: list[str] = []

        def verify_content(digest: str, size: int) -> ReadResponse:
            read_requests.append(
                ReadRequest(self.lifecycle.response.intent, table.asset, digest, size, partition)
            )
            response = self.lifecycle.client.verify_input(read_requests[-1])
            # A source that passes no size is only asking how the version was hashed.
            is_probe = not size and is_engine_table(response.media_type)
            problems.extend([] if response.admitted or is_probe else [format_reasons(response.causes)])
            return replace(response, admitted=response.admitted and response.bound)

        def get_decryption_key(heading: SealedFileHeader) -> bytes | None:
            if not self.in_memory:
                raise SealedDataOnDiskError
            return self.lifecycle.get_decryption_key(heading)

        for source in self.sources:
            try:
                value = source.read(
                    PartitionLookup(
                        table,
                        partition,
                        get_output_folder(self.lifecycle.response),
                        verify_content,
                        get_decryption_key,
                        index_levels,
                        permitted,
                    )
                )
            except (Exception, SystemExit) as exc:  # noqa: BLE001  # the project's own code may raise anything
                problems.append(f"{type(exc).__name__}: {exc}")
                continue
            if value is not None:
                self.reads.append(read_requests[-1])
                return value
        detail = (
            "; ".join(dict.fromkeys(problems))
            or "it was not found in any `data` path under [agents] in node.toml"
        )
        raise DataUnreadableError(unescape_asset_names(table.asset), detail)


def convert_frame_for_extract(frame: Any, index_levels: Literal["named", "none"]) -> Table:
    """Convert a data frame to Arrow without its index, optionally turning its named index levels into columns.

    That is safe only if the permit has a column allowlist, because an AI agent then sees only the levels that the
    allowlist includes.
    """
    levels = [name for name in frame.index.names if isinstance(name, str) and name not in frame.columns]
    frame = frame.reset_index(levels) if levels and index_levels == "named" else frame
    return with_default_pandas_kind(convert_to_arrow(frame.reset_index(drop=True)))


def concatenate_partitions(values: Iterator[Any]) -> object:
    tables = [
        part.read_all() if isinstance(part, (ParquetTable, pa.RecordBatchReader)) else convert_to_arrow(part)
        for part in values
    ]
    try:
        return concat_partition_tables(tables)
    except pa.ArrowException:
        raise build_unwritable_error(
            "column_not_writable", "A column has different types in different partitions."
        ) from None
