"""Reads the IDs of a filter list for `comity export --list`, and checks whether the node already has them."""

from __future__ import annotations

import hashlib
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

from comity.node.client import NodeClient, ReadRequest
from comity.protocol.errors import ComityError, ConfigError
from comity.steps.enforcement.column_names import find_matching_columns
from comity.steps.export.source import Source
from comity.steps.tables.arrow import Table, pa, serialize_table
from comity.steps.tables.batches import collect_table, convert_step_output
from comity.steps.tables.data_frames import get_default_table_kind, with_table_kind


@dataclass(frozen=True, slots=True)
class ListImport:
    """A filter list to import from a file, or from a table in the export's database."""

    asset: str
    source: str = field(repr=False)
    id_column: str

    def read_ids(self, reader: Any) -> Table:
        """Return a table with only the ID column of an Arrow batch reader."""
        matches = find_matching_columns(reader.schema.names, self.id_column)
        if len(matches) != 1:
            # The names aren't shown, because a file without a header has an ID in their place.
            raise ConfigError(
                f"The source of {self.asset} has no column {self.id_column!r}. Check --id-column, and that the"
                " file starts with a header row."
            )
        schema = pa.schema([reader.schema.field(matches[0])])
        batches = (batch.select(matches) for batch in reader)
        return collect_table(convert_step_output(pa.RecordBatchReader.from_batches(schema, batches)))

    def read_if_recorded(self, client: NodeClient, source: Source) -> Table | None:
        """Return the IDs if importing them would repeat the latest version, and so needlessly void an approval."""
        # The import itself reports any problem.
        with suppress(ComityError), source.open_snapshot():
            ids = self.read_ids(source.open_reader())
            data = serialize_table(with_table_kind(ids, get_default_table_kind(ids)), "parquet")
            request = ReadRequest("", self.asset, hashlib.sha256(data).hexdigest(), len(data))
            response = client.verify_input(request)
            if response.admitted and response.bound and not response.unrecorded_in:
                return ids
        return None
