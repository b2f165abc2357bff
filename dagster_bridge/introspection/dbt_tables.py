"""Starts the dbt processes through which `adopt`, `inspect`, and upload steps read a Dagster project's models."""

from __future__ import annotations

from contextlib import ExitStack

import dagster as dg

from comity.dagster_bridge.introspection.dbt_projects import (
    DbtAsset,
    DbtSettings,
    find_dbt_assets,
    find_dbt_settings,
)
from comity.dagster_bridge.introspection.internals import StepExecutionContext
from comity.steps.dbt.inspection_messages import TableResponse
from comity.steps.dbt.inspection_process import InspectionProcess
from comity.steps.dbt.live_tables import LiveTables, RequestSender


class DbtTables(LiveTables):
    """The dbt models of a Dagster project. dbt starts once for each dbt project, when a table is first opened."""

    def __init__(
        self, definitions: dg.Definitions, stack: ExitStack, context: StepExecutionContext | None = None
    ) -> None:
        self.assets = find_dbt_assets(definitions)
        self._definitions = definitions
        self._stack = stack
        self._context = context
        self._processes: dict[DbtSettings, InspectionProcess] = {}
        self._senders: dict[tuple[int, str], RequestSender] = {}
        self._by_name = {asset.name: asset for asset in self.assets.values()}
        super().__init__(self.assets.values(), self._get_sender)

    def _get_sender(self, name: str, target: str) -> RequestSender:
        asset = self._by_name[name]
        if (group := (id(asset.definition), target)) not in self._senders:
            self._senders[group] = self._start_dbt(asset, target)
        return self._senders[group]

    def _start_dbt(self, asset: DbtAsset, target: str) -> RequestSender:
        error = "The model has no DbtCliResource or DbtProject. Specify its table in `comity/data` metadata."
        try:
            if settings := find_dbt_settings(asset, self._definitions, self._context, target):
                if settings not in self._processes:
                    self._processes[settings] = InspectionProcess(
                        settings.folder, settings.options, self._stack, DAGSTER_DBT_CLI="true"
                    )
                return self._processes[settings].send
        except (dg.DagsterError, OSError) as exc:
            error = f"Cannot start dbt: {' '.join(str(exc).split())}"
        return lambda _: TableResponse(error=error)
