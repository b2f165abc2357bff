"""Runs the dbt CLI and enforces the permits in a plan file: `python -P -m comity.steps.dbt PLAN build ...`."""

from __future__ import annotations

import json
import sys
from functools import partial
from pathlib import Path

from comity.protocol.errors import ConfigError
from comity.steps.dbt.exports import record_audit_mode_columns
from comity.steps.dbt.governed_models import PermitEnforcer
from comity.steps.dbt.internals import run_dbt, run_dbt_in_audit_mode
from comity.steps.dbt.plan import read_plan


def main(arguments: list[str]) -> None:
    if not arguments:
        raise SystemExit("usage: python -P -m comity.steps.dbt PLAN [DBT-ARGUMENT]...")
    try:
        plan = read_plan(Path(arguments[0]))
        if plan.in_audit_mode:
            run_dbt_in_audit_mode(arguments[1:], partial(record_audit_mode_columns, plan))
        else:
            run_dbt(arguments[1:], PermitEnforcer(plan))
    except ConfigError as exc:
        # Emit a dbt log event, because `dagster-dbt` reads dbt's log and shows its errors in the step's failure.
        event = {"info": {"level": "error", "name": "Comity", "msg": str(exc)}, "data": {}}
        raise SystemExit(json.dumps(event)) from exc


if __name__ == "__main__":
    main(sys.argv[1:])
