"""Runs the dbt CLI and enforces the permits in a plan file: `python -P -m comity.steps.dbt PLAN build ...`."""

from __future__ import annotations

import json
import signal
import sys
from contextlib import suppress
from functools import partial
from pathlib import Path

from comity.node.os_utils.garbage_collection import pause_gc, tune_gc_for_dbt
from comity.protocol.errors import ConfigError
from comity.steps.dbt.exports import record_audit_mode_columns
from comity.steps.dbt.governed_models import PermitEnforcer
from comity.steps.dbt.guard import explain_guarded_selection
from comity.steps.dbt.hook_effects import watch_hooks
from comity.steps.dbt.inspection import serve_table_requests
from comity.steps.dbt.inspection_messages import INSPECT_COMMAND
from comity.steps.dbt.internals import (
    require_supported_dbt,
    run_dbt,
    run_dbt_in_audit_mode,
    run_with_dbt_project,
)
from comity.steps.dbt.interrupts import interrupt_once
from comity.steps.dbt.plan import DbtPlan, read_plan


def _import_dbt() -> None:
    """Import dbt, and exempt its modules from garbage collection, because they live as long as the process."""
    # An unsupported dbt is reported later, and is allowed in audit mode.
    with pause_gc(), suppress(ConfigError):
        require_supported_dbt()
        tune_gc_for_dbt()


def _run_without_permits(plan: DbtPlan, arguments: list[str]) -> None:
    if plan.guard is not None and plan.guard.is_required:
        require_supported_dbt()
    check = partial(explain_guarded_selection, plan.guard) if plan.guard is not None else None
    run_dbt_in_audit_mode(arguments, partial(record_audit_mode_columns, plan), check)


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
            run_dbt(arguments[1:], PermitEnforcer(plan))
    except ConfigError as exc:
        # Emit a dbt log event, because `dagster-dbt` reads dbt's log and shows its errors in the step's failure.
        event = {"info": {"level": "error", "name": "Comity", "msg": str(exc)}, "data": {}}
        raise SystemExit(json.dumps(event)) from exc


if __name__ == "__main__":
    main(sys.argv[1:])
