"""A Dagster step's exports: results that are sent unseen, warnings of own writes, and notes in dbt and audit mode."""

from __future__ import annotations

import shutil
import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from functools import cache, partial
from pathlib import Path
from types import NoneType
from typing import Any

import dagster as dg

from comity.dagster_bridge.gate.dbt_models import DbtModels
from comity.dagster_bridge.gate.engine_outputs import is_in_engine
from comity.dagster_bridge.gate.governed_step import GovernedStep
from comity.dagster_bridge.introspection.column_facts import DBT_ID
from comity.dagster_bridge.introspection.export_detection import (
    ExportHints,
    find_dbt_writes,
    suggest_export_in_step,
)
from comity.dagster_bridge.introspection.internals import NoValueSentinel, StepExecutionContext, function_of
from comity.dagster_bridge.introspection.return_types import origins_of
from comity.dagster_bridge.introspection.step_facts import metadata_in, name_in
from comity.node.client import NodeClient, PermittedOutput, StepRequest, StepResponse
from comity.steps.engines.engine_base import Engine
from comity.steps.engines.exports import noting
from comity.steps.evidence.direct_writes import own_writes
from comity.steps.lifecycle.errors import WriteRefused, refusing
from comity.steps.lifecycle.exports import in_audit_mode, observe, send_audit_note
from comity.steps.project_stores.enforceable import NO_ROWS, no_table


def send_if_unseen(
    step: GovernedStep, context: StepExecutionContext, key: dg.AssetKey, value: object
) -> None:
    """Let a closed export pass whose function has returned no table, if it has read only closed exports.

    For an asset that is not an export and that nothing reads, report its columns to the node instead.

    Raises:
        WriteRefused: it has another input. The function has run by then.
    """
    under_permit = step.under_permit(context, key)
    if under_permit is None:
        return
    if not under_permit.permitted.has_list:
        if step.dbt is None and value is not NoValueSentinel and not isinstance(value, NO_ROWS):
            step.exports.report_unread_columns(under_permit.permitted, value)
        return
    if step.dbt is not None or is_in_engine(step, context, key, value):
        return
    kind = NoneType if value is NoValueSentinel else value.__class__
    if issubclass(kind, NO_ROWS):
        what = f"The function ran, but {name_in(context, key)} was not recorded"
        with refusing(WriteRefused, what, step.answer):
            step.exports.send_unseen(under_permit.permitted, step.answer, no_table(kind))


def warn_of_own_writes(step: GovernedStep, context: StepExecutionContext, signs: ExportHints) -> None:
    """Warn if an op seems to write or upload data. An export that returns no table is there to do that."""
    for _, key in step.outputs_of(context):
        if under_permit := step.under_permit(context, key):
            step.exports.warn_if_suggested(under_permit.permitted, suggest_export_in_step(context, key))
            if step.dbt is not None:
                _warn_of_dbt_writes(
                    step, under_permit.permitted, metadata_in(context, key), is_unread=key in signs.unread
                )
    if step.dbt is not None:
        return
    scan = cache(partial(own_writes, function_of(context.op_def)))
    for origin in origins_of(context):
        under_permit = step.under_permit(context, origin.key)
        if under_permit is None:
            continue
        if under_permit.permitted.export is None:
            manager, is_unread = signs.managers.get(origin.key, ""), origin.key in signs.unread
            step.exports.warn_if_sent(under_permit.permitted, scan, manager, is_unread=is_unread)
        elif not issubclass(origin.kind(), NO_ROWS):
            step.exports.warn_of_own_writes(under_permit.permitted, scan)


def _warn_of_dbt_writes(
    step: GovernedStep, output: PermittedOutput, metadata: Mapping[str, Any], *, is_unread: bool
) -> None:
    if output.export is not None:
        step.exports.warn_of_own_writes(output, partial(find_dbt_writes, metadata, is_restricted=True))
    elif step.exports.is_closed:
        # Downstream models read an external model's file, but not a file that a hook writes.
        writes = [write for write in find_dbt_writes(metadata) if is_unread or write.call != "external"]
        step.exports.warn_if_sent(output, lambda: writes, is_unread=True)


def note_model(step: GovernedStep, name: str) -> None:
    """Tell the node the columns that dbt's process has seen in the query of an export."""
    built = step.dbt.built(name) if step.dbt is not None else None
    if built is not None and built.returned is not None:
        step.exports.note(built.returned)


@dataclass(slots=True)
class AuditModeStep:
    """A step in audit mode. It runs as before, and Comity only looks at its results."""

    client: NodeClient
    form: StepRequest
    answer: StepResponse
    _dbt: DbtModels | None = None

    def look_at(self, name: str, value: object) -> None:
        built = self._dbt.built(name) if self._dbt is not None and name in self._dbt.ids else None
        if built is not None and built.returned is not None:
            send_audit_note(self.client, self.form, built.returned)
        elif not isinstance(value, NO_ROWS):
            observe(self.client, self.form, self.answer, name, lambda: value)

    def noting(self, name: str) -> AbstractContextManager[Callable[[Engine, str], None] | None]:
        """As `engines.exports.noting`, for the query of an output."""
        return noting(in_audit_mode(self.answer, name), partial(send_audit_note, self.client, self.form))

    def dbt_command(self, context: StepExecutionContext, command: Sequence[str]) -> Sequence[str]:
        """The command that runs dbt. It notes the columns of exports, if it is the dbt of this Python anyway."""
        keys = context.assets_def.keys if context.assets_def is not None else ()
        exports = {
            key: output for key in keys if (output := in_audit_mode(self.answer, name_in(context, key)))
        }
        ids = {name_in(context, key): metadata_in(context, key).get(DBT_ID) for key in exports}
        if not command[1:] or not exports or None in ids.values():
            return command
        if Path(shutil.which(command[0]) or "").parent != Path(sys.executable).parent:
            return command
        self._dbt = DbtModels({name: str(model) for name, model in ids.items()})
        self._dbt.observe(exports.values())
        return self._dbt.governed_command(command, None)
