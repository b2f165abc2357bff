"""Stops a model's post-hooks from adding rows that the check of the built table couldn't tell from permitted rows."""

from __future__ import annotations

import re
from typing import Any, Final

_QUOTES: Final = re.compile(r'["`\[\]]')
_INSERT: Final = re.compile(
    r"\b(?:into|insert|merge|overwrite(?:\s+table)?|copy(?=\s+\S+\s*(?:\([^)]*\))?\s*from\b))"
    r"\s+(?=(?:[\w-]+\.)??(?:([\w-]+)\.)?(\w+)(?![\w.-]))",
    re.IGNORECASE,
)
"""Matches the schema, if any, and the name of a table to which a statement without quotes adds rows."""


def forbid_hook_inserts(node: Any, context: dict[str, Any], error: Exception) -> None:
    """Raise `error` before a hook, or a macro that a hook calls, runs a statement that adds rows to a model."""
    run_hooks = context["run_hooks"]
    adapter = context["adapter"]
    execute = adapter.execute

    def check_and_execute(sql: str, *arguments: Any, **options: Any) -> Any:
        for schema, name in _INSERT.findall(_QUOTES.sub("", sql).lower()):
            if name == node.alias.lower() and schema in ("", node.schema.lower()):
                raise error
        return execute(sql, *arguments, **options)

    def run_checked_hooks(*arguments: Any, **options: Any) -> Any:
        adapter.execute = check_and_execute
        try:
            return run_hooks(*arguments, **options)
        finally:
            del adapter.execute

    context["run_hooks"] = run_checked_hooks
