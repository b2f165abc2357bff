"""Finds out what a dbt command's hooks did: which models' tables they wrote, and which backups they exposed.

Macros can compute a table's name, so this module watches the statements that dbt runs. It hashes a table before the
first write from outside of its own model, and again after the `on-run-end` hooks. The node keeps the second hash only
if it knows the first, so a hook can't hide an earlier change by hand.
"""

from __future__ import annotations

import threading
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from contextvars import copy_context
from dataclasses import dataclass
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import msgspec

from comity.node.client import NodeError
from comity.node.client.adoption_schemas import HookWrite
from comity.node.client.stored_data_client import StoredDataClient
from comity.steps.dbt.backups import list_backups
from comity.steps.dbt.hook_sql import find_hook_targets, may_write
from comity.steps.dbt.internals import get_task_adapter
from comity.steps.dbt.model import DbtModel
from comity.steps.dbt.patching import patch_method
from comity.steps.dbt.plan import DbtPlan, ModelResult, ModelResultsFile, TableWrite, open_private
from comity.steps.dbt.python_writes import list_python_statements
from comity.steps.dbt.relation_content import measure_relation

if TYPE_CHECKING:
    from comity.steps.lifecycle.step_lifecycle import StepLifecycle

LOCK_WAIT_S: Final = 5
"""How long a hash waits for a table on PostgreSQL, where the hook that waits for the hash may have locked it."""
_CONNECTION_NAME: Final = "comity_hooks"


@dataclass(slots=True)
class _WrittenTable:
    """A table's hash and its model's build result before a hook first wrote it, and whether a build followed."""

    digest: str
    result: ModelResult | None
    is_rebuilt: bool = False


def watch_hooks(plan: DbtPlan, on_end: Callable[[], None] = lambda: None) -> None:
    """Patch dbt to save its hooks' effects for `report_hook_effects`, and then to call `on_end`."""

    def start_watching(original: Callable[[], Any], arguments: Mapping[str, Any]) -> Any:
        task = arguments["self"]
        watcher = _HookWatcher(plan, get_task_adapter(task), task.manifest)

        def finish(run_hooks: Callable[[], Any], _: Mapping[str, Any]) -> None:
            run_hooks()
            if not plan.in_audit_mode:
                watcher.save_effects()
            on_end()

        # Other warehouses have neither backups, nor hashes of unrestricted models.
        if watcher.tables:
            patch_method(type(get_task_adapter(task).connections), "add_query", watcher.on_statement)
            patch_method(type(get_task_adapter(task)), "submit_python_job", watcher.on_python_job)
            patch_method(type(task), "after_run", finish)
        return original()

    patch_method(import_module("dbt.task.run").RunTask, "before_run", start_watching)


class _HookWatcher:
    def __init__(self, plan: DbtPlan, adapter: Any, manifest: Any) -> None:
        self._plan = plan
        self._adapter = adapter
        self._manifest = manifest
        self._results = ModelResultsFile(Path(plan.results))
        self._lock = threading.Lock()
        self._written: dict[str, _WrittenTable] = {}
        self._altered = set(self._results.read_hook_writes())
        """The tables that other nodes have written since their latest builds in this step."""
        self._with_query = set[str]()
        """The nodes that have sent their queries to the database."""
        self.tables = defaultdict[str, list[Any]](list)
        for node in manifest.nodes.values():
            if node.is_refable and not node.is_ephemeral_model and DbtModel(adapter, node, {}).is_local:
                self.tables[node.alias.lower()].append(node)

    def on_statement(self, original: Callable[[], Any], arguments: Mapping[str, Any]) -> Any:
        # dbt names a connection after the node that it runs.
        running = arguments["self"].get_thread_connection().name
        if running == _CONNECTION_NAME:
            return original()
        if running in self._written:
            self._written[running].is_rebuilt = True
        if running in self._altered:
            self._altered.discard(running)
            self._results.append_hook_write(TableWrite(running, running))
        config = getattr(self._manifest.nodes.get(running), "config", None)
        for model in self._iter_written_models(arguments["sql"], running):
            is_before_query = bool(getattr(config, "pre_hook", None)) and running not in self._with_query
            with self._lock:
                self._note_write(model, running, is_before_query=is_before_query)
        return original()

    def on_python_job(self, original: Callable[[], Any], _: Mapping[str, Any]) -> Any:
        """Treat what a Python model may write through its session like the statements of a pre-hook."""
        running = self._adapter.connections.get_thread_connection().name
        node = self._manifest.nodes.get(running)
        for sql in list_python_statements(node.raw_code) if getattr(node, "language", "") == "python" else ():
            for model in self._iter_written_models(sql, running):
                with self._lock:
                    self._note_write(model, running, is_before_query=True)
        return original()

    def _note_write(self, model: str, running: str, *, is_before_query: bool) -> None:
        digest = "" if model in self._altered and model in self._written else self._hash_table(model)
        self._altered.add(model)
        if model not in self._written:
            self._written[model] = _WrittenTable(digest, self._results.read_latest().get(model))
        self._results.append_hook_write(TableWrite(model, running, digest, is_before_query))

    def _iter_written_models(self, sql: str, running: str) -> Iterator[str]:
        # A model's own query writes nothing, and is slow to parse.
        query = getattr(self._manifest.nodes.get(running), "compiled_code", None)
        if query and query.strip() in sql:
            sql = sql.replace(query.strip(), "select 1")
            # Comity's checks also send the query, and may do so before the pre-hooks.
            if may_write(sql):
                self._with_query.add(running)
        if not may_write(sql):
            return
        for target in find_hook_targets(sql, self._adapter.type()):
            for node in self.tables.get(target.name, ()):
                if target.may_be(node) and node.unique_id not in (running, *self._plan.without_digest):
                    yield node.unique_id

    def _hash_table(self, unique_id: str) -> str:
        def measure(model: DbtModel) -> str:
            if model.dialect == "postgres":
                model.engine.run(f"set local lock_timeout = '{LOCK_WAIT_S}s'")
            return measure_relation(model.engine, model.name, should_hash=True).digest

        return self._read(unique_id, measure) or ""

    def _read(self, unique_id: str, function: Callable[[DbtModel], Any]) -> Any:
        """Call a function outside of the current thread's transaction, and return `None` if it fails."""

        def call() -> Any:
            # Each driver has its own exceptions. Without a hash, an inspection reports the table as changed.
            with suppress(Exception), self._adapter.connection_named(_CONNECTION_NAME):
                model = DbtModel(self._adapter, self._manifest.nodes[unique_id], {})
                with model.read_committed_state():
                    return function(model)
            return None

        with ThreadPoolExecutor(1) as pool:
            return pool.submit(copy_context().run, call).result()

    def save_effects(self) -> None:
        effects = (list(self._iter_writes()), list(self._iter_backup_warnings()))
        with open(_get_effects_path(self._plan), "ab", buffering=0, opener=open_private) as file:
            file.write(msgspec.json.encode(effects) + b"\n")

    def _iter_writes(self) -> Iterator[HookWrite]:
        for model, table in self._written.items():
            result = self._results.read_latest().get(model)
            if result is not None and result is not table.result:
                before = result.digest
            else:
                # A failed build may have changed the table too.
                before = "" if table.is_rebuilt else table.digest
            if before and (after := self._hash_table(model)) not in ("", before):
                yield HookWrite(
                    DbtModel(self._adapter, self._manifest.nodes[model], {}).relation, before, after
                )

    def _iter_backup_warnings(self) -> Iterator[str]:
        by_schema: dict[str, str] = {}
        reported: set[str] = set()
        for model, result in self._results.read_latest().items():
            reported.update(result.warnings)
            if model in self._plan.models and (result.set_aside or self._plan.models[model].export):
                by_schema[self._manifest.nodes[model].schema] = model
        for model in by_schema.values() if self._adapter.type() == "postgres" else ():
            for backup in self._read(model, list_backups) or ():
                if backup.readers and backup.describe() not in reported:
                    yield f"{backup.describe()} If a hook grants access to every schema, exclude this one."


def _get_effects_path(plan: DbtPlan) -> Path:
    return Path(plan.results).with_suffix(".hooks")


def report_hook_effects(step: StepLifecycle, plan: DbtPlan) -> None:
    """Log the warnings of a step's dbt commands, and send their hashes. Call this after recording their models."""
    path = _get_effects_path(plan)
    client = StoredDataClient(step.client)
    if not path.exists():
        return
    effects = msgspec.json.Decoder(tuple[list[HookWrite], list[str]]).decode_lines(path.read_bytes())
    path.unlink()
    for writes, warnings in effects:
        for warning in warnings:
            step.client.warn(warning)
        try:
            client.report_hook_writes(writes, step.response.apart)
        except NodeError as exc:
            step.client.warn(f"`comity inspect` may report the tables that hooks wrote as changed. {exc}")
