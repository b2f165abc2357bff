"""Stops a model's post-hooks from adding rows that the check of the built table couldn't tell from permitted rows."""

from __future__ import annotations

from typing import Any

from comity.steps.dbt.hook_sql import find_hook_targets


def forbid_hook_inserts(node: Any, context: dict[str, Any], error: Exception) -> None:
    """Raise `error` before a hook, or a macro that a hook calls, runs a statement that adds rows to a model."""
    run_hooks = context["run_hooks"]
    adapter = context["adapter"]
    execute = adapter.execute

    def check_and_execute(sql: str, *arguments: Any, **options: Any) -> Any:
        for target in find_hook_targets(sql, adapter.type()):
            if target.effect == "adds" and target.may_be(node):
                raise error
        return execute(sql, *arguments, **options)

    def run_checked_hooks(*arguments: Any, **options: Any) -> Any:
        adapter.execute = check_and_execute
        try:
            return run_hooks(*arguments, **options)
        finally:
            del adapter.execute

    context["run_hooks"] = run_checked_hooks
