"""Finds out whether a dbt build that failed had already stored its result, as it has if an after-commit hook fails."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Final

from comity.libraries.sql_tracing.dbt_support import STANDARD_MATERIALIZATIONS
from comity.steps.dbt.model import DbtModel
from comity.steps.dbt.patching import patch_method

_REJECTIONS: Final = frozenset({"ProgrammingError", "BadRequest"})
"""The names of the exceptions that DB-API drivers and BigQuery's client raise for invalid SQL."""


def was_rejected(model: DbtModel, error: BaseException | None) -> bool:
    """Check whether a build failed on invalid SQL before it could store its query's rows."""
    if model.materialized not in STANDARD_MATERIALIZATIONS or "main" in model.context.get("_sql_results", {}):
        return False
    # After any other error, such as a lost connection, the statement may still have taken effect.
    while error is not None:
        if any(kind.__name__ in _REJECTIONS for kind in type(error).__mro__):
            return True
        error = error.__cause__ or error.__context__
    return False


def watch_commit(model: DbtModel) -> Callable[[], bool]:
    """Return a function that checks whether the materialization's main statement has taken effect.

    A false result proves nothing, because a hook can commit too. Only a hash shows that the table is unchanged.
    """
    results: Mapping[str, Any] = model.context.get("_sql_results", {})
    is_committed = False

    def commit(original: Callable[[], Any], _: Mapping[str, Any]) -> Any:
        nonlocal is_committed
        result = original()
        is_committed = "main" in results
        return result

    def has_stored_result() -> bool:
        # Most other warehouses commit each statement.
        return is_committed if model.is_local else "main" in results

    if model.is_local:
        patch_method(model.context["adapter"], "commit", commit)
    return has_stored_result
