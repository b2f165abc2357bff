"""A script that runs every self-test on a dbt project's warehouse, and then runs dbt with a wrong dialect entry.

Usage: `python dbt_self_tests.py PLAN`

The failures of the unmodified dialect are written to `failures.json`.
"""

import json
import sys
from dataclasses import replace
from pathlib import Path

from comity.libraries.sql_tracing.dbt_dialects import DIALECTS
from comity.libraries.sql_tracing.dbt_support import OPERATION_KINDS
from comity.steps.dbt.governed_models import PermitEnforcer
from comity.steps.dbt.internals import run_dbt
from comity.steps.dbt.plan import read_plan
from comity.steps.dbt.self_test import DROP, SEARCH, SelfTest


class WrongDialectEnforcer(PermitEnforcer):
    def on_before_build(self, model):
        cases = [(operation, kind) for operation, kinds in OPERATION_KINDS.items() for kind in kinds]
        failures = [SelfTest().find_failure(model.plain_sql, *case) for case in (*cases, (DROP,), (SEARCH,))]
        Path("failures.json").write_text(json.dumps(list(filter(None, failures))))
        dialect = DIALECTS[model.dialect]
        DIALECTS[model.dialect] = replace(dialect, to_utc=f"({dialect.to_utc} - interval '1' day)")
        super().on_before_build(model)


if __name__ == "__main__":
    run_dbt(["run", "--profiles-dir", "."], WrongDialectEnforcer(read_plan(Path(sys.argv[1]))))
