"""Runs the dbt CLI and enforces the permits in a plan file: `python -P -m comity.steps.dbt PLAN build ...`."""

from __future__ import annotations

import json
import signal
import sys
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

from comity.libraries.os_utils.garbage_collection import pause_gc, tune_gc_for_dbt
from comity.node.client.stored_data_schemas import Relation
from comity.protocol.errors import ConfigError
from comity.steps.dbt.exports import record_audit_mode_columns
from comity.steps.dbt.follow_up_channel import request_from_step
from comity.steps.dbt.governed_models import PermitEnforcer
from comity.steps.dbt.guard import explain_guarded_selection
from comity.steps.dbt.hook_effects import watch_hooks
from comity.steps.dbt.hook_writes import protect_exports
from comity.steps.dbt.inspection import serve_table_requests
from comity.steps.dbt.inspection_messages import INSPECT_COMMAND
from comity.steps.dbt.internals import (
    require_supported_dbt,
    run_dbt,
    run_dbt_in_audit_mode,
    run_with_dbt_project,
)
from comity.steps.dbt.interrupts import interrupt_once
from comity.steps.dbt.model import DbtModel
from comity.steps.dbt.model_tracer import ModelTracer
from comity.steps.dbt.plan import DbtPlan, read_plan
from comity.steps.dbt.predicted_refusals import RefusalPredictor
from comity.steps.dbt.project_problems import find_project_problems


def _import_dbt() -> None:
    """Import dbt, and exempt its modules from garbage collection, because they live as long as the process."""
    # An unsupported dbt is reported later, and is allowed in audit mode.
    with pause_gc(), suppress(ConfigError):
        require_supported_dbt()
        tune_gc_for_dbt()


def _run_without_permits(plan: DbtPlan, arguments: list[str]) -> None:
    if plan.guard is not None and plan.guard.is_required:
        require_supported_dbt()
    with suppress(ConfigError):
        require_supported_dbt()
        if plan.predicted:
            watch_hooks(plan)
        protect_exports(plan, plan.guard.relations if plan.guard is not None else plan.relations)
    tracer = ModelTracer(plan)
    predictor = RefusalPredictor(plan)

    def check_selection(manifest: Any, selected: Mapping[str, Relation]) -> str:
        nonlocal tracer, predictor
        tracer = ModelTracer(plan, manifest)
        predictor = RefusalPredictor(plan, manifest)
        plan.stopped.update(find_project_problems(plan, manifest))
        return explain_guarded_selection(plan.guard, manifest, selected) if plan.guard is not None else ""

    def report_model(model: DbtModel) -> None:
        tracer.trace_in_audit_mode(model)
        record_audit_mode_columns(plan, predictor, model)

    def check_failed_model(model: DbtModel) -> None:
        predictor.check_export_views(model)

    run_dbt_in_audit_mode(arguments, report_model, check_selection, check_failed_model)


def main(arguments: list[str]) -> None:
    if not arguments:
        raise SystemExit("usage: python -P -m comity.steps.dbt PLAN [DBT-ARGUMENT]...")
    try:
        plan = None if arguments[0] == INSPECT_COMMAND else read_plan(Path(arguments[0]))
        _import_dbt()
        if plan is not None:
            interrupt_once(signal.SIGINT, signal.SIGTERM)
        if plan is None:
            run_with_dbt_project(arguments[1:], serve_table_requests)
        elif plan.in_audit_mode:
            _run_without_permits(plan, arguments[1:])
        else:
            require_supported_dbt()
            watch_hooks(plan)
            protect_exports(plan, plan.relations)
            follow_up = partial(request_from_step, plan.channel) if plan.channel else None
            run_dbt(arguments[1:], PermitEnforcer(plan, follow_up))
    except ConfigError as exc:
        # Emit a dbt log event, because `dagster-dbt` reads dbt's log and shows its errors in the step's failure.
        event = {"info": {"level": "error", "name": "Comity", "msg": str(exc)}, "data": {}}
        raise SystemExit(json.dumps(event)) from exc


if __name__ == "__main__":
    main(sys.argv[1:])
