"""Finds a materialization that ran, but left its table or materialized view as it was.

Such a table still reflects the inputs of an earlier build, so a record of this build's inputs would be false. That
doesn't apply to a custom materialization that has compared its query with the table, and found no rows to add. Like an
incremental model, it is recorded with rows from earlier runs.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Iterator, Mapping
from typing import Any, Final, Literal, TypeAlias

from comity.libraries.sql_tracing.dbt_support import STANDARD_MATERIALIZATIONS, STORED_QUERY_MATERIALIZATIONS
from comity.steps.dbt.hook_sql import HookTarget, find_hook_targets
from comity.steps.dbt.model import DbtModel
from comity.steps.dbt.patching import patch_method
from comity.steps.tables.formats import build_unwritable_error

_COMMENT: Final = re.compile(r"""('[^']*'|"[^"]*")|--[^\n]*|/\*.*?\*/""", re.DOTALL)
"""Matches a comment, or captures quoted text, which may only look like one."""
_STATEMENT: Final = re.compile(r"""(?:'[^']*'|"[^"]*"|[^;])+""")
_CALL: Final = re.compile(r"\s*call\s")
_SNOWFLAKE_NAME: Final = re.compile(r"\bidentifier\s*\(\s*'([^']*)'\s*\)")
_KEEPS_ROWS: Final = re.compile(
    r"\bcreate\s+(\w+\s+){1,5}if\s+not\s+exists\b|^\s*alter\s.*\b(column|constraint)\b", re.DOTALL
)
_CREATED_IF_MISSING: Final = re.compile(r"\bcreate\s+(?:\w+\s+)*?(?:table|view)\s+if\s+not\s+exists\s+(\S+)")
_REPLACES_ROWS: Final = re.compile(
    r"^\s*(?:(?:drop|refresh)\s+(?:table|(?:materialized\s+)?view)(?:\s+if\s+exists|\s+concurrently)?"
    r"|alter\s+table(?=.*\s(?:(?:attach|replace)\s+partition|append\s+from)\s))\s",
    re.DOTALL,
)
"""Matches the start of a statement that replaces a table's rows, but for which `find_hook_targets` finds no target."""
_QUERY_MARKER: Final = "comity_model_query"
_RELATION_METHODS: Final = ("rename_relation", "drop_relation", "copy_table", "swap_table")
"""The adapters' methods that replace a table, with statements that don't pass through the model's wrapper."""

Effect: TypeAlias = Literal["writes", "keeps", "unknown"]
"""A statement changes the model's table, creates it only if it is missing, or calls code that may do anything."""


def watch_writes(model: DbtModel) -> None:
    """Make `model.has_written` show whether the materialization that is about to run may change the model's table."""
    if not _may_leave_old_rows(model):
        return
    # A view stores no rows, so only an attempt to create it again shows that it may keep an older query.
    effects: set[Effect] = {"unknown"} if getattr(model.get_relation(), "type", None) == "view" else set()
    model.has_written = is_written(effects)
    macros: list[str] = model.context["context_macro_stack"].call_stack
    is_custom = model.materialized not in (*STANDARD_MATERIALIZATIONS, *STORED_QUERY_MATERIALIZATIONS)
    may_append = is_custom and getattr(model.get_relation(), "type", None) == "table"
    reads = set[str]()

    def check_call(original: Callable[[], Any], arguments: Mapping[str, Any]) -> Any:
        if "writes" in effects or any(macro.endswith(".run_hooks") for macro in macros):
            return original()
        if "sql" in arguments:
            sql = str(arguments["sql"]).replace(model.sql.strip(), "select 1\n")
            effects.update(iter_effects(sql, model.dialect, model.node))
            reads.update(_iter_reads(str(arguments["sql"]), model) if may_append else ())
        elif any(_is_own_relation(each, model.node) for each in arguments.values()):
            effects.add("writes")
        model.has_written = is_written(effects) or reads == {"query", "table"}
        return original()

    # Each model has its own wrapper around the adapter.
    for method in ("execute", "add_query", *_RELATION_METHODS):
        if hasattr(model.context["adapter"], method):
            patch_method(model.context["adapter"], method, check_call)


def is_written(effects: Collection[Effect]) -> bool:
    """Check whether a build with these effects replaced or changed its table, as far as its statements show."""
    return "writes" in effects or ("unknown" in effects and "keeps" not in effects)


def iter_effects(sql: str, adapter_type: str, node: Any) -> Iterator[Effect]:
    """Yield what the statements in `sql` can do to a dbt node's existing table."""
    name = re.compile(rf"(?<!\w){re.escape(node.identifier.lower())}(?!\w)")
    for statement in _STATEMENT.findall(_COMMENT.sub(lambda match: match[1] or " ", sql.lower())):
        # A stored procedure can write any table.
        if _CALL.match(statement):
            yield "unknown"
            continue
        if (created := _CREATED_IF_MISSING.search(statement)) and name.search(created[1]):
            yield "keeps"
        if not name.search(statement) or _KEEPS_ROWS.search(statement):
            continue
        plain = _SNOWFLAKE_NAME.sub(r"\1", statement)
        targets = find_hook_targets(_REPLACES_ROWS.sub("truncate ", plain), adapter_type)
        # A statement that can't be parsed may write the table, because it mentions it.
        if any(target.may_be(node) or not target.is_certain for target in targets):
            yield "writes"


def _iter_reads(sql: str, model: DbtModel) -> Iterator[Literal["query", "table"]]:
    """Yield whether the statements in `sql` run a model's query, and whether they read its existing table."""
    name = re.escape(model.node.identifier.lower())
    own_table = re.compile(rf"\b(?:from|join)\s+\S*?(?<!\w){name}(?![\w.]|\W\.)")
    marked = sql.replace(model.sql.strip(), f"{_QUERY_MARKER}\n").lower()
    for statement in _STATEMENT.findall(_COMMENT.sub(lambda match: match[1] or " ", marked)):
        if _KEEPS_ROWS.search(statement):
            continue
        if _QUERY_MARKER in statement:
            yield "query"
        if own_table.search(statement) or (_QUERY_MARKER in statement and model.reads_itself):
            yield "table"


def _is_own_relation(value: Any, node: Any) -> bool:
    identifier = getattr(value, "identifier", None) or ""
    schema = getattr(value, "schema", None) or ""
    return HookTarget(schema.lower(), identifier.lower(), "adds").may_be(node)


def _may_leave_old_rows(model: DbtModel) -> bool:
    if model.kind != "sql" or not model.parents or model.materialized in ("view", "microbatch"):
        return False
    stored_as = getattr(model.get_relation(), "type", None)
    # The other warehouses can refresh a materialized view or a dynamic table on their own.
    if model.materialized in STORED_QUERY_MATERIALIZATIONS:
        return stored_as == "materialized_view" and model.dialect in ("postgres", "trino")
    is_built_in = not model.is_local and model.materialized in STANDARD_MATERIALIZATIONS
    return stored_as in ("table", "view", "materialized_view") and not is_built_in


def require_current_rows(model: DbtModel, *, can_refresh: bool = True) -> None:
    """Refresh a materialized view that dbt has only altered or skipped, and refuse any other table that it has kept.

    Raises:
        `UnwritableError`: if the table doesn't reflect this build's inputs.
    """
    if model.has_written:
        return
    if model.materialized != "materialized_view":
        kind = "view" if getattr(model.get_relation(), "type", None) == "view" else "table"
        problem = (
            f"The materialization {model.materialized} left the existing {kind} as it was, so a new record would list"
            f" inputs that the {kind} may not reflect."
        )
        fix = f"To keep the {kind}, run dbt with `--exclude {model.node.name}`. To rebuild it, drop it first"
        fix += "." if kind == "view" else ", which permanently loses any rows that its inputs no longer have."
        raise build_unwritable_error("content_changed", problem, fix)
    if can_refresh:
        model.adapter.execute(f"refresh materialized view {model.name}", auto_begin=True)
        model.adapter.commit_if_has_connection()
        model.has_written = True
