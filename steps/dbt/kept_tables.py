"""Finds a materialization that ran, but left its table or materialized view as it was.

Such a table still reflects the inputs of an earlier build, so a record of this build's inputs would be false.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from typing import Any, Final

from comity.libraries.sql_tracing.dbt_support import STANDARD_MATERIALIZATIONS, STORED_QUERY_MATERIALIZATIONS
from comity.steps.dbt.model import DbtModel
from comity.steps.dbt.patching import patch_method
from comity.steps.tables.formats import build_unwritable_error

_COMMENT: Final = re.compile(r"--[^\n]*|/\*.*?\*/", re.DOTALL)
_WRITE: Final = re.compile(
    r"\b(insert|update|delete|merge|copy|into|call|execute|refresh|truncate|rename|swap|exchange"
    r"|create\s+(\w+\s+){0,4}?(table|view)(?!\s+if\s+not\s+exists))\b",
    re.IGNORECASE,
)
"""Matches any statement that may store rows. This is only a search, because sqlglot can't parse all such DDL."""


def watch_writes(model: DbtModel) -> None:
    """Make `model.has_written` show whether the materialization that is about to run may store any rows."""
    if not _may_leave_old_rows(model):
        return
    model.has_written = False
    macros: list[str] = model.context["context_macro_stack"].call_stack

    def check_statement(original: Callable[[], Any], arguments: Mapping[str, Any]) -> Any:
        if not (model.has_written or any(macro.endswith(".run_hooks") for macro in macros)):
            statement = str(arguments.get("sql")).replace(model.sql.strip(), "")
            model.has_written = bool(_WRITE.search(_COMMENT.sub(" ", statement)))
        return original()

    # Each model has its own wrapper around the adapter.
    for method in ("execute", "add_query"):
        if hasattr(model.context["adapter"], method):
            patch_method(model.context["adapter"], method, check_statement)


def _may_leave_old_rows(model: DbtModel) -> bool:
    if model.kind != "sql" or not model.parents or model.materialized in ("view", "microbatch"):
        return False
    stored_as = getattr(model.get_relation(), "type", None)
    # The other warehouses can refresh a materialized view or a dynamic table on their own.
    if model.materialized in STORED_QUERY_MATERIALIZATIONS:
        return stored_as == "materialized_view" and model.dialect in ("postgres", "trino")
    is_built_in = not model.is_local and model.materialized in STANDARD_MATERIALIZATIONS
    return stored_as in ("table", "materialized_view") and not is_built_in


def require_current_rows(model: DbtModel, *, can_refresh: bool = True) -> None:
    """Refresh a materialized view that dbt has only altered or skipped, and refuse any other table that it has kept.

    Raises:
        `UnwritableError`: if the table doesn't reflect this build's inputs.
    """
    if model.has_written:
        return
    if model.materialized != "materialized_view":
        problem = (
            f"The materialization {model.materialized} left the existing table as it was, so a new record would list"
            " inputs that the table doesn't reflect."
        )
        fix = f"To keep the table, run dbt with `--exclude {model.node.name}`. To rebuild it, drop it first."
        raise build_unwritable_error("content_changed", problem, fix)
    if can_refresh:
        model.adapter.execute(f"refresh materialized view {model.name}", auto_begin=True)
        model.adapter.commit_if_has_connection()
        model.has_written = True
