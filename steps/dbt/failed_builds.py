"""Finds out whether a dbt build that failed had already stored its result, as it has if an after-commit hook fails."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from comity.steps.dbt.model import DbtModel
from comity.steps.dbt.patching import patch_method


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
