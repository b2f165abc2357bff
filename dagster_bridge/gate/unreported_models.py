"""Records the dbt models that a step built without yielding an output for them.

`dagster-dbt` learns of a model from dbt's log, so it yields nothing with `--quiet`, or after the step stops reading
that log. Without a record, no step could read the model, and the node wouldn't protect its table.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from comity.dagster_bridge.gate.managed_output import list_asset_partitions
from comity.dagster_bridge.introspection.step_facts import get_step_asset_id
from comity.steps.dbt.hook_effects import report_hook_effects
from comity.steps.lifecycle.errors import WriteRefused, translate_store_errors

if TYPE_CHECKING:
    from comity.dagster_bridge.gate.governed_step import GovernedStep
    from comity.dagster_bridge.introspection.internals import StepExecutionContext
    from comity.steps.dbt.step_models import DbtModels


def record_unreported_models(step: GovernedStep, models: DbtModels, context: StepExecutionContext) -> None:
    """Record each such model. Dagster still shows no materialization for it.

    Raises:
        `StepError`: if the node doesn't record a model.
    """
    keys = {get_step_asset_id(context, key): key for _, key in step.get_op_outputs(context)}
    for name, build_result in models.list_unreported_builds().items():
        with translate_store_errors(WriteRefused, f"{name} was built but not recorded", step.response):
            models.prepare_output(step, list_asset_partitions(context, keys[name]), build_result).write()
        models.warn_about_stored_failures(step, name)
    report_hook_effects(step, models.plan)
