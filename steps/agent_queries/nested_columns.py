"""Decides which nested columns to withhold from an agent, by asking the node about the names inside them.

A permit covers only top-level columns. The node is therefore asked to explain the extract's step as if the table also
had a column for each nested name. An explanation covers every coalition that governs the table, and is neither stored
nor sent to other members.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import cached_property
from typing import Final

from comity.node.client import NodeClient
from comity.node.client.command_schemas import ExplainResponse
from comity.node.client.runner_pipe import ExtractTableSpec
from comity.node.client.step_schemas import ColumnAnnotationSpec, StepRequest
from comity.protocol.decision_inputs.column_classes import drop_withheld_columns, find_exempt_columns
from comity.protocol.decision_inputs.extracts import get_extract_source
from comity.steps.agent_queries.nested_names import NestedNames
from comity.steps.enforcement.column_names import find_replaced_columns

_NAMES_PER_REQUEST: Final = 1_000
_CHARS_PER_REQUEST: Final = 50_000
"""Limits that keep an explained intent well below the maximum size of a record."""
_PROTECTED_NAME: Final = "it contains a field or key with a name that the policy withholds or masks"


class NestedColumnCheck:
    """The rules that currently apply to the names inside one table. Don't reuse an instance for a later call."""

    def __init__(self, client: NodeClient, step: StepRequest, table: ExtractTableSpec) -> None:
        self._client = client
        self._step = step
        self._table = table
        self._allowed: set[str] = set()
        self._withheld: dict[str, str] = {}

    def find_withheld_columns(self, names: NestedNames) -> dict[str, str]:
        """Return the columns to withhold, each with a reason that contains no data."""
        for column, found in names.by_column.items():
            if column in names.problems:
                self._withheld[column] = names.problems[column]
            elif column not in self._withheld and not self._allows_all(sorted(found - self._allowed)):
                self._withheld[column] = _PROTECTED_NAME
        return dict(self._withheld)

    def _allows_all(self, names: Sequence[str]) -> bool:
        if not names:
            return True
        if len(names) > _NAMES_PER_REQUEST or sum(map(len, names)) > _CHARS_PER_REQUEST:
            middle = len(names) // 2
            return self._allows_all(names[:middle]) and self._allows_all(names[middle:])
        response = self._explain(names)
        outputs = response.outputs
        # An explanation ignores approvals. The extract's own approval counts only if the names add no reason to defer.
        if not outputs and (response.causes, response.needs) == (self._baseline.causes, self._baseline.needs):
            outputs = [output for unblocked in response.lifted for output in unblocked]
        if not outputs or any(
            not set(output.columns).issuperset(names) or find_replaced_columns(names, output)
            for output in outputs
        ):
            return False
        self._allowed.update(names)
        return True

    @cached_property
    def _baseline(self) -> ExplainResponse:
        return self._explain([])

    def _explain(self, names: Sequence[str]) -> ExplainResponse:
        step = self._step
        asset = self._table.asset
        (output,) = (output for output in step.outputs if get_extract_source(output.asset) == asset)
        classes: dict[str, set[str]] = {}
        for column_class, digits in self._table.upstream_classes:
            keys = bytes.fromhex(digits)
            others = drop_withheld_columns(names, keys, find_exempt_columns(names, keys, asset))
            for name in set(names).difference(others):
                classes.setdefault(name, set()).add(column_class)
        output = replace(
            output,
            columns=list(dict.fromkeys([*(output.columns or ()), *names])),
            column_notes=[ColumnAnnotationSpec(name, sorted(found)) for name, found in classes.items()],
        )
        inputs = [source for source in step.inputs if source.asset in (output.reads or ())]
        sources = step.sources and replace(step.sources, assets={output.asset: [0]})
        return self._client.explain(replace(step, outputs=[output], inputs=inputs, sources=sources))
