"""Tells a table that a model reads from one that only its hooks write, such as a shared audit log.

dbt lists both as dependencies if a hook has a `ref`, so this module looks at the SQL that the database runs.
"""

from __future__ import annotations

from functools import cached_property
from typing import Any

from comity.steps.dbt.hook_sql import split_statements
from comity.steps.dbt.internals import describe_manifest
from comity.steps.dbt.model import DbtModel
from comity.steps.dbt.named_tables import NamedTables
from comity.steps.dbt.stored_views import read_view_definition
from comity.steps.dbt.untraced_models import UntracedModels


class SharedLogs:
    """The tables that one project's hooks write. dbt's threads can share an instance."""

    def __init__(self, manifest: Any, tables: NamedTables) -> None:
        self._manifest = manifest
        self._tables = tables

    @cached_property
    def _untraced(self) -> UntracedModels:
        return UntracedModels(describe_manifest(self._manifest))

    def is_unread_by_model(self, model: DbtModel, table: str) -> bool:
        """Check whether hooks write a table, and a model's query doesn't read it, even through views."""
        # A Python model's compiled code lists all of its dependencies.
        code = model.node.raw_code if model.kind == "python" else getattr(model.node, "compiled_code", "")
        return self._is_unread(model, code or "", table)

    def is_unread_by_view(self, adapter: Any, key: str, table: str) -> bool:
        """Check the same for the query that the database stores for a view."""
        view = DbtModel(adapter, self._manifest.nodes[key], {})
        return self._is_unread(view, _read_stored_query(view), table)

    def _is_unread(self, model: DbtModel, query: str, table: str) -> bool:
        if table not in self._untraced.hook_targets:
            return False
        pending = [(model.id, query)]
        for reader, sql in pending:
            # Python, Jinja, and functions can read a table that the SQL doesn't name.
            parents = set(self._manifest.nodes[reader].depends_on.nodes)
            if not parents.isdisjoint(self._manifest.functions):
                return False
            if reader in self._untraced.inputs and self._untraced.may_read(reader, table):
                return False

            # Without the SQL, as for a microbatch model, every dependency counts.
            read = self._find_mentioned(model, sql, table) if sql else parents
            if table in read:
                return False

            # An ephemeral model is part of this SQL, whereas a view has its own.
            for key in (read | parents) & self._manifest.nodes.keys():
                other = DbtModel(model.adapter, self._manifest.nodes[key], {})
                if other.node.is_ephemeral_model:
                    found = key, sql
                elif key in read and (relation := other.get_relation()) is not None and relation.is_view:
                    found = key, _read_stored_query(other)
                else:
                    continue
                if found not in pending:
                    pending.append(found)
        return True

    def _find_mentioned(self, model: DbtModel, sql: str, table: str) -> set[str]:
        mentioned = self._tables.find_mentioned(sql)
        if table not in mentioned or model.kind == "python":
            return mentioned
        # The name may be only in a comment.
        statements = split_statements(sql, model.adapter.type())
        return self._tables.find_mentioned(" ".join(statements)) if statements else mentioned


def _read_stored_query(view: DbtModel) -> str:
    if not view.is_local:
        return ""
    with view.read_committed_state():
        return read_view_definition(view)
