"""Reads a filter list's IDs for `comity export --list`, in turn with other runs, and compares them with its record."""

from __future__ import annotations

import hashlib
import secrets
from collections.abc import Callable, Generator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import reduce
from typing import Any

from comity.node.client import CodedReason, NodeClient, NodeError, StepRequest
from comity.node.client.delivery_schemas import ListRefreshRequest
from comity.node.client.lease_schemas import LeaseRequest
from comity.node.client.stored_data_schemas import PartitionName
from comity.protocol.errors import ComityError, ConfigError
from comity.protocol.serialization.name_escaping import escape_asset_name
from comity.steps.enforcement.column_names import find_matching_columns
from comity.steps.export.source import Source
from comity.steps.lifecycle.errors import StepRefused, translate_node_error
from comity.steps.lifecycle.leases import hold_requested_lease
from comity.steps.node_access.retrying_client import RetryingClient
from comity.steps.python_api.step import log
from comity.steps.tables.arrow import Table, pa, pc, serialize_table
from comity.steps.tables.batches import collect_table, convert_step_output
from comity.steps.tables.data_frames import get_default_table_kind, with_table_kind
from comity.steps.tables.formats import CsvSettings
from comity.steps.tables.pandas_types import STRING_TYPES


@dataclass(frozen=True, slots=True)
class ListImport:
    """A filter list to import from a file, or from a table in `database`, which is the export's by default."""

    asset: str
    source: str = field(repr=False)
    id_column: str
    csv: CsvSettings = field(default_factory=CsvSettings)
    database: str = field(default="", repr=False)

    @contextmanager
    def take_turn(self, client: RetryingClient, step: StepRequest) -> Generator[Callable[[], None]]:
        """Keep other runs from importing the list during the block, so that no read replaces a later one.

        Yields:
            A function that raises `StepRefused` if another run may have taken its turn in the meantime.
        """
        request = build_asset_lease(self.asset, step)
        try:
            with hold_requested_lease(client, request, log.warning) as is_lease_held:

                def require_turn() -> None:
                    client.enable_retries(log.warning)
                    if not is_lease_held():
                        text = (
                            f"Cannot import {self.asset}: This run was suspended or couldn't reach the node, and lost"
                            " its turn. Another run may have read a newer list. Run the export again."
                        )
                        raise StepRefused(text, [CodedReason("lease_held", message=text)])

                yield require_turn
        except NodeError as exc:
            raise translate_node_error(StepRefused, f"Cannot import {self.asset}", exc) from exc

    def read_ids(self, reader: Any) -> Table:
        """Return a table with only the ID column of an Arrow batch reader."""
        matches = find_matching_columns(reader.schema.names, self.id_column)
        if len(matches) != 1:
            # Other names aren't shown, because a file without a header has an ID in their place.
            similar = [name for name in reader.schema.names if _fold_name(name) == _fold_name(self.id_column)]
            advice = "Check --id-column, and that the file starts with a header row."
            if len(similar) == 1:
                advice = f"Set --id-column to {similar[0]!r}."
            raise ConfigError(f"The source of {self.asset} has no column {self.id_column!r}. {advice}")
        schema = pa.schema([reader.schema.field(matches[0])])
        batches = (_drop_empty_rows(batch, matches[0]).select(matches) for batch in reader)
        return collect_table(convert_step_output(pa.RecordBatchReader.from_batches(schema, batches)))

    def find_record(self, client: NodeClient, source: Source) -> str:
        """Return the ID of the latest version if an import would repeat it, and so needlessly void an approval."""
        # The import itself reports any problem.
        with suppress(ComityError), source.open_snapshot():
            ids = self.read_ids(source.open_reader())
            data = serialize_table(with_table_kind(ids, get_default_table_kind(ids)), "parquet")
            digest = hashlib.sha256(data).hexdigest()
            request = ListRefreshRequest(escape_asset_name(self.asset), digest, len(data))
            return client.refresh_list(request).record
        return ""


def build_asset_lease(asset: str, step: StepRequest) -> LeaseRequest:
    """Build the request for a step's turn at writing a list or an export."""
    return LeaseRequest(
        secrets.token_hex(16),
        step.run,
        step.step,
        [PartitionName(escape_asset_name(asset))],
        credential=step.credential,
        ticket=step.ticket,
        is_revocable=True,
    )


def _fold_name(name: str) -> str:
    return "".join(filter(str.isalnum, name)).casefold()


def _drop_empty_rows(batch: Any, id_column: str) -> Any:
    """Remove the rows that have no value at all, so that only a row with other values counts as lacking its ID."""
    if pc.all(_flag_filled_cells(batch.column(id_column))).as_py():
        return batch
    return batch.filter(reduce(pc.or_, map(_flag_filled_cells, batch.columns)))


def _flag_filled_cells(column: Any) -> Any:
    if column.type in STRING_TYPES:
        return pc.not_equal(pc.utf8_trim_whitespace(column), "").fill_null(fill_value=False)
    return pc.is_valid(column)
