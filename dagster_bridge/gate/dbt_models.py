"""Finds the dbt models of a `dagster-dbt` step, and logs those that its permit omits.

A `dagster-dbt` step builds many models with one command. dbt chooses their order, so each model's permit is enforced
inside the dbt process (`comity.steps.dbt`).
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final

import dagster as dg

from comity.dagster_bridge.gate.engine_tables import EngineTables
from comity.dagster_bridge.introspection.column_facts import DBT_ID
from comity.dagster_bridge.introspection.internals import (
    StepExecutionContext,
    cache_output_asset_keys,
    is_step_process,
)
from comity.dagster_bridge.introspection.step_facts import get_asset_metadata, get_step_asset_id
from comity.libraries.os_utils.garbage_collection import tune_gc_for_dbt
from comity.node.client import (
    StepResponse,
)
from comity.protocol.serialization.name_escaping import AssetName
from comity.steps.dbt.step_models import DbtModels
from comity.steps.dbt.step_plan import format_skip_reason

SKIPPED_LOGGED_MAX: Final = 50
"""The maximum number of skipped models to list in the run's log, each with its reason. `comity why` lists them all."""


def find_dbt_models(
    context: StepExecutionContext, keys: Iterable[dg.AssetKey], tables: EngineTables
) -> DbtModels | None:
    """Return the dbt models among a step's output assets, or `None` if the step builds no dbt models."""
    declared = ((key, get_asset_metadata(context, key)) for key in keys)
    ids = {key: str(metadata[DBT_ID]) for key, metadata in declared if DBT_ID in metadata}
    if not ids:
        return None
    cache_output_asset_keys(context)
    if is_step_process():
        tune_gc_for_dbt()

    def is_hashing_disabled(key: dg.AssetKey) -> bool:
        table = tables.get_table(context, key)
        return table is not None and not table.digest

    unhashed = (get_step_asset_id(context, key) for key in ids if is_hashing_disabled(key))
    return DbtModels({get_step_asset_id(context, key): model for key, model in ids.items()}, unhashed)


def log_skipped_models(log: dg.DagsterLogManager, response: StepResponse, names: Sequence[str]) -> None:
    """Log a warning that lists the models that dbt will skip, each with its reason."""
    if not names:
        return
    reasons = {
        AssetName.from_id(output.asset).path: format_skip_reason(output) for output in response.left_out
    }
    lines = [
        f"{name}: {reasons.get(name, 'not included in the permit')}" for name in names[:SKIPPED_LOGGED_MAX]
    ]
    more = len(names) - len(lines)
    log.warning(
        "Comity: dbt will skip %d of the selected models:\n%s%s",
        len(names),
        "\n".join(lines),
        f"\nand {more} more (run `comity why` to list them)" if more else "",
    )
