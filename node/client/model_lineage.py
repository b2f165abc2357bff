"""The types and the client with which a dbt step saves and fetches the column lineage of its models' compiled SQL."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final

import msgspec

from comity.node.client.step_schemas import ColumnAnnotationSpec
from comity.node.client.stored_data_client import StoredDataClient
from comity.node.client.stored_data_schemas import PARTITIONS_PER_REQUEST_MAX

LINEAGE_BYTES_MAX: Final = 1_048_576
"""The size at which a request is sent, and above which a model's lineage isn't remembered."""


@dataclass(frozen=True, slots=True)
class ModelLineage:
    """The sources that a dbt build traced in a model's compiled SQL. It is only a forecast for the next build.

    Attributes:
        columns: The columns that have a source with another name.
        code: The model's `OutputSpec.model_code` at that time.
        query: The digest of the compiled SQL. It is empty if the trace can't be reused for the same SQL.
        tables: The lowercase names of the tables that the SQL reads.
        schemas: The digest of those tables' columns, and of the result's.
    """

    asset: str
    columns: list[ColumnAnnotationSpec]
    code: str = ""
    query: str = ""
    tables: list[str] = field(default_factory=list[str])
    schemas: str = ""


@dataclass(frozen=True, slots=True)
class ModelLineageRequest:
    """The assets whose lineage to return, and the lineage to save. The node ignores assets outside a worker's scope."""

    assets: list[str] = field(default_factory=list[str])
    traced: list[ModelLineage] = field(default_factory=list[ModelLineage])


class ModelLineageClient(StoredDataClient):
    """A client whose methods accept any number of models."""

    def fetch_lineage(self, assets: Sequence[str]) -> list[ModelLineage]:
        found: list[ModelLineage] = []
        for first in range(0, len(assets), PARTITIONS_PER_REQUEST_MAX):
            found += self._send(ModelLineageRequest(list(assets[first : first + PARTITIONS_PER_REQUEST_MAX])))
        return found

    def save_lineage(self, models: Sequence[ModelLineage]) -> None:
        batch: list[ModelLineage] = []
        batch_bytes = 0
        for model in models:
            if (size := len(msgspec.json.encode(model))) <= LINEAGE_BYTES_MAX:
                batch.append(model)
                batch_bytes += size
            if batch_bytes >= LINEAGE_BYTES_MAX or len(batch) == PARTITIONS_PER_REQUEST_MAX:
                self._send(ModelLineageRequest(traced=batch))
                batch = []
                batch_bytes = 0
        if batch:
            self._send(ModelLineageRequest(traced=batch))

    def _send(self, request: ModelLineageRequest) -> list[ModelLineage]:
        return self._post("/v1/model-lineage", request, list[ModelLineage])
