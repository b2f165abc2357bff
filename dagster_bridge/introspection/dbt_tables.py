"""Opens the live tables of dbt models through dbt's own connection, for `adopt`, `inspect`, and upload steps."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import replace
from functools import cached_property

import dagster as dg
import msgspec

from comity.dagster_bridge.introspection.dbt_projects import (
    DbtAsset,
    DbtSettings,
    find_dbt_assets,
    find_dbt_settings,
)
from comity.dagster_bridge.introspection.internals import StepExecutionContext
from comity.node.client import PermittedOutput
from comity.node.client.stored_data_schemas import Relation
from comity.steps.dbt.inspection_messages import TableRequest, TableResponse
from comity.steps.dbt.inspection_process import InspectionProcess
from comity.steps.engines.engine_base import EngineFailedError
from comity.steps.storage.interfaces import UNBOUND, MeasuredVersion
from comity.steps.tables.formats import UnwritableError


class LiveTable:
    """One relation of a model. A query runs only once, because all partitions share the table.

    The methods raise `EngineFailedError` if the table can't be read.

    Attributes:
        description: The table's columns, or the reason why it can't be read.
    """

    def __init__(
        self, send: Callable[[TableRequest], TableResponse], asset: DbtAsset, relation: Relation | None
    ) -> None:
        self._send, self._request = send, TableRequest("describe", asset.id, relation)
        self._responses: dict[bytes, TableResponse] = {}
        self.description = send(self._request)
        self.relation = self.description.relation or relation or get_manifest_relation(asset, "")

    @cached_property
    def content(self) -> MeasuredVersion:
        """The table's digest, computed as after a build."""
        result = self._query(replace(self._request, action="hash")).content
        return result.get_content("") if result else UNBOUND

    def list_non_empty_columns(self, names: Sequence[str]) -> list[str]:
        return self._query(replace(self._request, action="find_values", columns=list(names))).columns

    def check(self, permitted: PermittedOutput, *, should_measure: bool = False) -> TableResponse:
        """Raise `UnwritableError` unless all rows prove a permit, including its PII scan."""
        permitted = replace(permitted, partition="all" if permitted.partition else "")
        response = self._query(
            replace(self._request, action="measure" if should_measure else "check", permitted=permitted)
        )
        if response.problem:
            raise UnwritableError(
                replace(response.problem, message=f"{self.relation.name}: {response.problem.message}")
            )
        return response

    def _query(self, request: TableRequest) -> TableResponse:
        if (key := msgspec.json.encode(request)) not in self._responses:
            self._responses[key] = self._send(request)
        if error := self._responses[key].error:
            raise EngineFailedError(error)
        return self._responses[key]


def get_manifest_relation(asset: DbtAsset, warehouse: str) -> Relation:
    """Return the relation in Dagster's manifest, which doesn't say what warehouse it was parsed for."""
    return Relation(warehouse, *(str(asset.node.get(part) or "") for part in ("database", "schema", "alias")))


class DbtTables:
    """The dbt models of a Dagster project. dbt starts once for each dbt project, when a table is first opened."""

    def __init__(
        self, definitions: dg.Definitions, stack: ExitStack, context: StepExecutionContext | None = None
    ) -> None:
        self.assets = find_dbt_assets(definitions)
        self._definitions, self._stack, self._context = definitions, stack, context
        self._processes: dict[DbtSettings, InspectionProcess] = {}
        self._senders: dict[tuple[int, str], Callable[[TableRequest], TableResponse]] = {}
        self._tables: dict[tuple[str, str, str], LiveTable] = {}

    def open_table(self, asset: DbtAsset, relation: Relation | None = None, target: str = "") -> LiveTable:
        """Open a relation of a model, by default the one that dbt would build. `target` applies if none is set."""
        if (key := (asset.name, target, relation.key if relation else "")) not in self._tables:
            if (group := (id(asset.definition), target)) not in self._senders:
                self._senders[group] = self._start_dbt(asset, target)
            table = self._tables[key] = LiveTable(self._senders[group], asset, relation)
            self._tables.setdefault((asset.name, target, table.relation.key), table)
        return self._tables[key]

    def find_target(self, asset: DbtAsset, built: Relation | None) -> str:
        """Return the target of the latest build if the project seems to pass it to `dbt.cli`, or else `""`.

        That is the case if the manifest names that build's table, and the default target has another, unreadable one.
        """
        own = self.open_table(asset).description
        if built is None or not own.error or get_manifest_relation(asset, "").name != built.name:
            return ""
        return built.target if own.relation is None or own.relation.name != built.name else ""

    def _start_dbt(self, asset: DbtAsset, target: str) -> Callable[[TableRequest], TableResponse]:
        error = "The model has no DbtCliResource or DbtProject. Specify its table in `comity/data` metadata."
        try:
            if settings := find_dbt_settings(asset, self._definitions, self._context, target):
                if settings not in self._processes:
                    self._processes[settings] = InspectionProcess(
                        settings.folder, settings.options, self._stack
                    )
                return self._processes[settings].send
        except (dg.DagsterError, OSError) as exc:
            error = f"Cannot start dbt: {' '.join(str(exc).split())}"
        return lambda _: TableResponse(error=error)
