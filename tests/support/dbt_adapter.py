"""A minimal fake dbt adapter, for testing dbt models against a real database without running dbt."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

from comity.steps.dbt.model import DbtModel


class FakeModelConfig(dict[str, Any]):
    @property
    def materialized(self) -> str:
        return self.get("materialized", "table")


class FakeDbtAdapter:
    """A real database cursor, wrapped in the parts of dbt's adapter that a model needs before it is built."""

    def __init__(self, kind: str, cursor: Any) -> None:
        self.kind = kind
        self.cursor = cursor
        self.logged: list[str] = []

    def run(self, sql: str) -> Any:
        self.cursor.execute(sql)
        return self.cursor

    def create_model(self, sql: str, *, exists: bool = False, **settings: str) -> DbtModel:
        def log_and_run_query(sql: str) -> tuple[None, Any]:
            self.logged.append(sql)
            return None, self.run(sql)

        def get_connection() -> SimpleNamespace:
            wrapped = SimpleNamespace(cursor=lambda: self.cursor)
            return SimpleNamespace(handle=self.cursor.connection if self.kind == "postgres" else wrapped)

        adapter = SimpleNamespace(
            type=lambda: self.kind,
            config=SimpleNamespace(credentials=SimpleNamespace(type=None, unique_field=""), target_name=""),
            connections=SimpleNamespace(
                add_select_query=log_and_run_query, get_thread_connection=get_connection
            ),
            get_relation=lambda *_: SimpleNamespace(type="table") if exists else None,
            Relation=SimpleNamespace(create_from=lambda *_: "built"),
        )
        node = SimpleNamespace(
            **dict.fromkeys(("unique_id", "resource_type", "database", "schema", "alias"), "model"),
            language="sql",
            depends_on=SimpleNamespace(nodes=[], macros=[]),
            compiled_code=sql,
            raw_code=sql,
            config=FakeModelConfig(settings),
            contract=SimpleNamespace(enforced=False),
        )
        return DbtModel(
            adapter,
            node,
            {"pre_hooks": [], "should_full_refresh": lambda: False, "model": {}, "graph": {"nodes": {}}},
        )


def quote_identifier(name: str) -> str:
    return '"' + name.replace('"', '""') + '"'
