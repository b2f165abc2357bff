"""The types and the client with which steps save and fetch dbt models' column lineage, and save descriptions."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Final

import msgspec

from comity.node.client.derived_client import DerivedClient
from comity.node.client.descriptions import COLUMN_CHARS_MAX, AssetDescription
from comity.node.client.relation_schemas import UntracedBuild
from comity.node.client.step_schemas import ColumnAnnotationSpec
from comity.node.client.stored_data_schemas import PARTITIONS_PER_REQUEST_MAX

LINEAGE_BYTES_MAX: Final = 1_048_576
"""The size at which a request is sent, and above which a model's lineage isn't remembered."""
SHORT_DESCRIPTION_CHARS_MAX: Final = 60
"""The length of a column's description if a table's descriptions would otherwise exceed `LINEAGE_BYTES_MAX`."""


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
    """The assets whose lineage to return, and what to save. The node ignores assets outside a worker's scope."""

    assets: list[str] = field(default_factory=list[str])
    traced: list[ModelLineage] = field(default_factory=list[ModelLineage])
    descriptions: list[AssetDescription] = field(default_factory=list[AssetDescription])
    realm: str = ""
    """The caller's environment. The node saves nothing from an environment other than its default one."""
    intent: str = ""
    untraced: dict[str, UntracedBuild] = field(default_factory=dict[str, UntracedBuild])
    """Builds of the outputs of `intent`, by asset name. These are saved in any environment."""
    hook_targets: dict[str, list[str]] = field(default_factory=dict[str, list[str]])
    """To add to `RelationsResponse.hook_targets`, in the environment of `intent`, or else in the default one."""


def _iter_batches[T](items: Iterable[T]) -> Iterator[list[T]]:
    batch: list[T] = []
    batch_bytes = 0
    for item in items:
        if (size := len(msgspec.json.encode(item))) <= LINEAGE_BYTES_MAX:
            batch.append(item)
            batch_bytes += size
        if batch_bytes >= LINEAGE_BYTES_MAX or len(batch) == PARTITIONS_PER_REQUEST_MAX:
            yield batch
            batch = []
            batch_bytes = 0
    if batch:
        yield batch


def _fit_description(description: AssetDescription) -> AssetDescription:
    """Shorten a description until it can be sent, because the node would otherwise keep an outdated one."""
    for chars_max in (COLUMN_CHARS_MAX, SHORT_DESCRIPTION_CHARS_MAX):
        description = description.truncate(chars_max)
        if len(msgspec.json.encode(description)) <= LINEAGE_BYTES_MAX:
            return description
    return AssetDescription(description.asset, description.text)


class ModelLineageClient(DerivedClient):
    """A client whose methods accept any number of models."""

    def fetch_lineage(self, assets: Sequence[str]) -> list[ModelLineage]:
        found: list[ModelLineage] = []
        for first in range(0, len(assets), PARTITIONS_PER_REQUEST_MAX):
            found += self._send(ModelLineageRequest(list(assets[first : first + PARTITIONS_PER_REQUEST_MAX])))
        return found

    def save_lineage(self, models: Sequence[ModelLineage]) -> None:
        for batch in _iter_batches(models):
            self._send(ModelLineageRequest(traced=batch))

    def report_untraced_builds(self, intent: str, builds: dict[str, UntracedBuild]) -> None:
        self._send(ModelLineageRequest(intent=intent, untraced=builds))

    def report_hook_targets(self, intent: str, targets: dict[str, list[str]]) -> None:
        for batch in _iter_batches(targets.items()):
            self._send(ModelLineageRequest(intent=intent, hook_targets=dict(batch)))

    def save_descriptions(self, descriptions: Iterable[AssetDescription], realm: str) -> None:
        for batch in _iter_batches(map(_fit_description, descriptions)):
            self._send(ModelLineageRequest(descriptions=batch, realm=realm))

    def _send(self, request: ModelLineageRequest) -> list[ModelLineage]:
        return self._post("/v1/model-lineage", request, list[ModelLineage])
