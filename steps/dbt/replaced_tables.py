"""Finds out whether a custom materialization replaces its existing table, empties it, or keeps rows in it.

`--full-refresh` is only a request, which such a materialization may ignore, so this module watches its statements.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from typing import Any

from comity.libraries.sql_tracing.dbt_support import STANDARD_MATERIALIZATIONS
from comity.steps.dbt.hook_sql import split_statements
from comity.steps.dbt.kept_tables import iter_effects
from comity.steps.dbt.model import DbtModel
from comity.steps.dbt.patching import patch_method


def watch_replacement(model: DbtModel, before_reuse: Callable[[], None] = lambda: None) -> None:
    """Set `model.has_kept_rows` and `model.has_reused_table`, and call `before_reuse` before the table is reused."""
    if not model.is_local or model.materialized in STANDARD_MATERIALIZATIONS:
        return
    if getattr(model.get_relation(), "type", None) != "table":
        return
    model.has_kept_rows = True
    macros: list[str] = model.context["context_macro_stack"].call_stack
    effects = set[str]()

    def check_call(original: Callable[[], Any], arguments: Mapping[str, Any]) -> Any:
        if any(macro.endswith(".run_hooks") for macro in macros):
            return original()
        if "sql" in arguments:
            sql = str(arguments["sql"]).replace(model.sql.strip(), "select 1\n")
        elif "from_relation" in arguments:
            sql = f"alter table {arguments['from_relation']} rename to backup"
        else:
            sql = f"drop table {arguments['relation']}"
        for statement in split_statements(sql, model.dialect):
            effects.update(classify_statement(statement, model.node))
        if effects.isdisjoint({"drops", "moves"}) and not model.has_reused_table:
            model.has_reused_table = "writes" in iter_effects(sql, model.dialect, model.node)
            if model.has_reused_table:
                before_reuse()
        # Rows that were read or moved may be copied back.
        is_removed = bool(effects & {"drops", "empties"}) or ("moves" in effects and model.is_full_refresh)
        model.has_kept_rows = "reads" in effects or not is_removed
        return original()

    for method in ("execute", "add_query", "rename_relation", "drop_relation"):
        if hasattr(model.context["adapter"], method):
            patch_method(model.context["adapter"], method, check_call)


def classify_statement(statement: str, node: Any) -> set[str]:
    """Return what one of the results of `split_statements` does to all rows of a dbt node's table."""
    database, schema, name = (
        re.escape(part.lower()) for part in (node.database, node.schema, node.identifier)
    )
    table = rf"(?:(?:{database} \. )?{schema} \. |{database} \. )?{name}(?!\w| \.)"
    patterns = {
        "drops": rf"^(?:drop table(?: if exists)?|create or replace table) {table}",
        "moves": rf"^alter table(?: if exists)? {table} rename to ",
        "empties": rf"^(?:truncate(?: table)?|delete from) {table}(?: cascade| where true| where 1 = 1)?$",
        "reads": rf"(?<!delete )\b(?:from|join|copy) {table}",
    }
    return {effect for effect, pattern in patterns.items() if re.search(pattern, statement)}
