"""Refuses a statement that writes to a dbt export from outside of its own model, where no check would follow.

Macros can compute a table's name, so this module reads each statement just before dbt sends it to the warehouse.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping
from importlib import import_module
from pathlib import Path
from typing import Any, Final

from comity.node.client import CodedReason
from comity.node.client.relation_schemas import RelationsResponse
from comity.node.client.stored_data_schemas import EXPORT_PROTECTION
from comity.steps.dbt.exposed_views import list_shown_nodes
from comity.steps.dbt.hook_sql import find_hook_targets, may_write
from comity.steps.dbt.internals import get_task_adapter
from comity.steps.dbt.model import get_dbt_error_class
from comity.steps.dbt.patching import patch_method
from comity.steps.dbt.plan import DbtPlan, ModelResultsFile
from comity.steps.dbt.python_writes import list_python_statements
from comity.steps.dbt.relation_rules import RelationRules
from comity.steps.dbt.relations import identify_relation
from comity.steps.enforcement.obligations import NOT_ENFORCEABLE

_WRITTEN_NAME: Final = re.compile(
    r"\b(?:into|update|merge|copy|table)\s+(?:if\s+exists\s+)?(?:only\s+)?(?:[^\s(]+\.)?\W?(\w+)",
    re.IGNORECASE,
)
"""Finds the targets in a statement that can't be parsed, which may also mention an export that it only reads."""


def protect_exports(plan: DbtPlan, known: RelationsResponse) -> None:
    """Patch dbt to refuse writes to the exports in `plan` and `known`, and to predict that for those in audit mode."""

    def start_checking(original: Callable[[], Any], arguments: Mapping[str, Any]) -> Any:
        task = arguments["self"]
        adapter = get_task_adapter(task)
        check = _WriteCheck(plan, known, adapter, task.manifest)
        if check.enforced or plan.predicted:
            patch_method(type(adapter), "execute", check.on_statement)
            patch_method(type(adapter), "submit_python_job", check.on_statement)
        return original()

    patch_method(import_module("dbt.task.run").RunTask, "before_run", start_checking)


class _WriteCheck:
    def __init__(self, plan: DbtPlan, known: RelationsResponse, adapter: Any, manifest: Any) -> None:
        self._adapter = adapter
        self._manifest = manifest
        self._results_path = Path(plan.results)
        self._predicted = {key for key, permitted in plan.predicted.items() if permitted.export is not None}
        self._audited = set(plan.predicted)
        self._selected = {*plan.models, *plan.predicted}
        self.enforced = set[str]()
        rules = RelationRules(known)
        for key, node in manifest.nodes.items():
            if key in plan.models and not plan.in_audit_mode:
                is_export = plan.models[key].export is not None
            elif node.is_refable and plan.roles.get(key, "export") == "export":
                write = rules.find_write(identify_relation(adapter, node))
                is_export = write is not None and EXPORT_PROTECTION in write.build.protections
            else:
                continue
            if is_export:
                self.enforced.add(key)
        exports = sorted(self.enforced | (self._predicted & manifest.nodes.keys()))
        self._tables = [(key, table) for key in exports for table in list_shown_nodes(manifest, key)]

    def on_statement(self, original: Callable[[], Any], arguments: Mapping[str, Any]) -> Any:
        # dbt names a connection after the node that it runs.
        running: Any = self._manifest.nodes.get(self._adapter.connections.get_thread_connection().name)
        is_python = "sql" not in arguments and getattr(running, "language", "") == "python"
        statements = list_python_statements(running.raw_code) if is_python else [str(arguments.get("sql"))]
        writes = [write for sql in statements for write in self._iter_writes(sql, running)]
        for export, table in writes:
            results = ModelResultsFile(self._results_path)
            # A view's own check covers what was written to its tables before its build.
            is_pending = (
                export in self._selected and export not in results.list_started() | results.list_skipped()
            )
            if table.unique_id != export and is_pending and export not in results.read_latest():
                continue
            cause = _explain_write(self._manifest.nodes[export], table, running, is_python=is_python)
            if export in self.enforced:
                raise get_dbt_error_class()(f"Comity: {cause.message}")
            # The model that runs the statement would fail. The report has no entry for a project's hook.
            key = running.unique_id if running is not None and running.unique_id in self._audited else export
            results.append_predicted_write(key, cause)
        return original()

    def _iter_writes(self, sql: str, running: Any) -> Iterator[tuple[str, Any]]:
        """Yield the ID of each export that a statement would change, with the node whose table it writes."""
        # A model's own query writes nothing, and is slow to parse.
        if running is not None and running.is_refable and (query := getattr(running, "compiled_code", None)):
            sql = sql.replace(query.strip(), "select 1")
        if not may_write(sql):
            return
        text = sql.lower()
        others = [
            each for each in self._tables if each[1] is not running and each[1].identifier.lower() in text
        ]
        for target in find_hook_targets(sql, self._adapter.type()) if others else ():
            is_own = running is not None and running.is_refable and target.may_be(running)
            if target.effect == "removes" or is_own:
                continue
            for export, table in others:
                if target.may_be(table) and (target.is_certain or target.name in _WRITTEN_NAME.findall(text)):
                    yield export, table


def _explain_write(export: Any, table: Any, running: Any, *, is_python: bool) -> CodedReason:
    writer = "An on-run-start or on-run-end hook"
    if is_python:
        writer = f"The Python model {running.name}"
    elif running is not None and running.is_refable:
        writer = f"A hook or macro of {running.name}"
    if table is export:
        problem = (
            f"{writer} writes to the export {export.name}, which Comity checks only as part of its own build."
        )
        fix = f"Move the statement into the `post_hook` of {export.name}."
    else:
        problem = f"{writer} writes to {table.name} after Comity has checked the export {export.name}, a view of it."
        fix = f"Set `materialized='table'` for {export.name}, and rebuild it."
    return CodedReason(NOT_ENFORCEABLE, message=f"{problem} {fix}")
