"""Reads, hashes, and checks models' existing tables through dbt's adapter, for `adopt`, `inspect`, and upload steps.

This runs inside a dbt process that has parsed the project. It runs no hooks and no model's SQL, and changes no table.
"""

from __future__ import annotations

import copy
import sys
import time
from contextlib import nullcontext
from dataclasses import replace
from importlib import import_module
from pathlib import Path
from typing import Any, Final

from comity.libraries.os_utils.request_pipe import ResponsePipe
from comity.libraries.sql_tracing.dbt_dialects import DIALECTS
from comity.libraries.sql_tracing.dbt_support import uses_python
from comity.node.client import PermittedOutput
from comity.protocol.errors import ComityError
from comity.steps.dbt.backups import list_backups
from comity.steps.dbt.built_relation import open_relation
from comity.steps.dbt.inspection_messages import RESPONSE_PREFIX, TableRequest, TableResponse
from comity.steps.dbt.internals import describe_manifest
from comity.steps.dbt.model import DbtModel
from comity.steps.dbt.plan import ModelResult
from comity.steps.dbt.relation_content import measure_relation
from comity.steps.dbt.relations import identify_relation
from comity.steps.dbt.scans import describe_content, measure_model, plan_scans
from comity.steps.dbt.schema_tables import list_schema_tables
from comity.steps.dbt.self_test import SelfTest
from comity.steps.dbt.unrecorded_values import UnrecordedValues
from comity.steps.enforcement.obligations import NOT_ENFORCEABLE, is_withholding_data
from comity.steps.engines.exports import build_skipped_scan_warnings
from comity.steps.tables.formats import UnwritableError, build_unwritable_error

LOCK_WAIT_S: Final = 15.0
"""How long one process waits in total for other programs, such as parallel steps, to close a DuckDB file."""
_CONNECTION_NAME: Final = "comity_inspection"
_TABLES: Final = ("table", "incremental", "seed", "snapshot")
_STORED_ROWS: Final = (*_TABLES, "external")
"""The materializations whose rows must match their record, even if someone has replaced the table with a view."""


def serve_table_requests(adapter: Any, manifest: Any) -> None:
    """Answer each line of the standard input, until it is closed."""
    inspector = _TableInspector(adapter, manifest)
    pipe = ResponsePipe(sys.stdin.buffer, sys.stdout.buffer, prefix=RESPONSE_PREFIX, enc_hook=str)
    # A DuckDB file is closed between requests, because the caller may have to open it too.
    with nullcontext() if inspector.file else adapter.connection_named(_CONNECTION_NAME):
        pipe.serve(TableRequest, inspector.answer)


def _build_placeholder_node(unique_id: str, profile: Any) -> Any:
    """Build a dbt node with default settings, through which the table of a deleted or disabled model can be read."""
    nodes = import_module("dbt.contracts.graph.nodes")
    resources = import_module("dbt.artifacts.resources")
    kind, package, name = unique_id.split(".")[:3]
    is_snapshot = kind == "snapshot"
    return (nodes.SnapshotNode if is_snapshot else nodes.ModelNode)(
        database=profile.database,
        schema=profile.schema,
        name=name,
        alias=name,
        resource_type=import_module("dbt.node_types").NodeType("snapshot" if is_snapshot else "model"),
        package_name=package,
        path="",
        original_file_path="",
        unique_id=unique_id,
        fqn=[package, name],
        checksum=resources.FileHash.empty(),
        config=resources.SnapshotConfig() if is_snapshot else resources.ModelConfig(),
    )


class _TableInspector:
    def __init__(self, adapter: Any, manifest: Any) -> None:
        self._adapter = adapter
        self._manifest = manifest
        self._self_test = SelfTest()
        self._values = UnrecordedValues(manifest)
        self._lock_wait_s = LOCK_WAIT_S
        self._connection_error = ""
        profile = adapter.config.credentials
        # A colon marks `:memory:`, MotherDuck, and URLs.
        self.file = (
            Path(profile.path).expanduser() if profile.type == "duckdb" and ":" not in profile.path else None
        )
        if self.file:
            profile.config_options = {**(profile.config_options or {}), "access_mode": "READ_ONLY"}
            profile.keep_open = False

    def answer(self, request: TableRequest) -> TableResponse:
        if request.action == "manifest":
            return TableResponse(manifest=describe_manifest(self._manifest))
        node = copy.copy(self._manifest.nodes.get(request.model))
        if request.relation and (node is None or node.is_ephemeral_model):
            node = _build_placeholder_node(request.model, self._adapter.config.credentials)
        if node is None:
            return TableResponse(error=f"The dbt project has no {request.model}. Run `dbt parse`.")
        own = identify_relation(self._adapter, node)
        relation = request.relation or own
        failure = TableResponse(relation, f"Cannot find {relation.name} with the dbt target {own.target}.")
        if not relation.is_in_warehouse_of(own):
            return failure
        # Another database may exist, although this connection can't see it.
        failure = replace(failure, is_missing=relation.database.casefold() == own.database.casefold())
        if self.file and not self.file.exists():
            return failure
        node.database, node.schema, node.alias = (
            relation.database or node.database,
            relation.schema,
            relation.identifier,
        )
        try:
            with self._adapter.connection_named(_CONNECTION_NAME) if self.file else nullcontext():
                if error := self._connect():
                    return TableResponse(relation, error)
                model = DbtModel(self._adapter, node, {})
                if request.action == "list_schema":
                    return TableResponse(relation, tables=list_schema_tables(model))
                return (
                    replace(self._read_table(model, request), relation=relation)
                    if model.get_relation()
                    else failure
                )
        except UnwritableError as exc:
            return TableResponse(relation, problem=replace(exc.cause, message=exc.problem))
        except Exception as exc:  # noqa: BLE001  # each driver has its own exceptions, which may quote values
            reason = (
                str(exc)
                if isinstance(exc, ComityError)
                else f"Reading {relation.name} raised {type(exc).__name__}."
            )
            return TableResponse(relation, reason)

    def _connect(self) -> str:
        """Open the connection, and return any error. A failed login isn't repeated, which could lock the account."""
        while not self._connection_error:
            try:
                self._adapter.connections.open(self._adapter.connections.get_thread_connection())
            except Exception as exc:  # noqa: BLE001  # each driver has its own exceptions
                if self.file and "lock" in str(exc) and self._lock_wait_s > 0:
                    self._lock_wait_s -= 0.5
                    time.sleep(0.5)
                    continue
                self._connection_error = f"dbt cannot connect: {' '.join(str(exc).split())}"
            break
        return self._connection_error

    def _read_table(self, model: DbtModel, request: TableRequest) -> TableResponse:
        if request.permitted is not None and request.action == "find_copies":
            copies = self._values.find_copies(model, request.permitted, request.personal_keys)
            return TableResponse(copies=copies)
        with (
            model.engine.translate_errors(f"Cannot read {model.name}", hide_values=True),
            model.read_committed_state(),
        ):
            model.engine.start_snapshot(model.name)
            if request.permitted is not None:
                return self._check_table(model, request.permitted, should_measure=request.action == "measure")
            if request.action == "hash":
                content = measure_relation(
                    model.engine, model.name, should_hash=True, can_load=model.is_local
                )
                return TableResponse(content=ModelResult.from_content(model.id, content))
            rows = open_relation(model)
            if request.action == "find_values":
                return TableResponse(columns=rows.list_non_empty_columns(request.columns))
            return TableResponse(
                is_table=model.get_relation().type == "table"
                or model.node.config.materialized in _STORED_ROWS,
                is_metered=model.is_metered,
                columns=list(rows.names),
                bookkeeping_columns=[
                    name for name in rows.names if rows.fold_name(name) in rows.bookkeeping_columns
                ],
                backups=list_backups(model),
            )

    def _check_table(
        self, model: DbtModel, permitted: PermittedOutput, *, should_measure: bool
    ) -> TableResponse:
        """Check a table as if Comity had written none of its rows, raising `UnwritableError` unless they comply."""
        scans = plan_scans(model, permitted, self._self_test)
        settings = replace(model.settings, is_refreshed=True)
        computed = [
            each for each in permitted.obligations if uses_python(settings, [(each.code, each.parameters)])
        ]
        is_supported = model.is_listed and (not computed or DIALECTS[model.dialect].can_upload)
        if computed and is_supported:
            model.prepare_temporary_tables()
        rows = open_relation(model, uses_python=bool(computed) and is_supported, origin="older")
        rows.require_permitted(permitted if is_supported else replace(permitted, obligations=[]))
        if permitted.obligations and not is_supported:
            raise build_unwritable_error(
                NOT_ENFORCEABLE, f"The {model.dialect} adapter doesn't support all of its rules."
            )
        if is_withholding_data(permitted) and model.has_hidden_rows():
            raise build_unwritable_error(NOT_ENFORCEABLE, "The table has a row access or masking policy.")
        is_scan_skipped = build_skipped_scan_warnings(model.engine, list(rows.names), permitted)
        response = TableResponse(unchecked=["the PII scan"] if is_scan_skipped else [])
        if not should_measure:
            return response
        if model.node.config.materialized in _TABLES and model.get_relation().type == "view":
            raise build_unwritable_error(
                NOT_ENFORCEABLE, "It is a view, but its model is configured as a table."
            )
        should_hash = scans.can_hash and not permitted.partition
        content = measure_model(
            model, rows, permitted, is_restricted=bool(permitted.obligations), should_hash=should_hash
        )
        return replace(response, content=describe_content(model, content, permitted))
