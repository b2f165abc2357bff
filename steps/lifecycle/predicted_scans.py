"""Predicts in audit mode whether an export would be refused for protected JSON keys or Social Security numbers."""

from __future__ import annotations

from contextlib import suppress
from functools import partial

from comity.node.client import NodeClient, NodeError, StepRequest
from comity.node.client.step_schemas import RefusalRequest
from comity.steps.enforcement.export_checks import (
    filter_protected_keys,
    get_columns_to_scan,
    require_no_keys_or_ssns,
)
from comity.steps.tables.column_values import iter_in_memory_columns
from comity.steps.tables.contact_values import PiiScanner
from comity.steps.tables.formats import UnwritableError


def predict_key_refusal(client: NodeClient, request: StepRequest, asset: str, table: object) -> None:
    """Report the refusal that an in-memory table would get under its predicted permit, if there is one."""
    with suppress(NodeError):
        response = client.explain(request, in_audit_mode=True)
        outputs = [*response.outputs, *(output for lifted in response.lifted for output in lifted)]
        permitted = next((output for output in outputs if output.asset == asset), None)
        if permitted is None:
            return
        try:
            for column in iter_in_memory_columns(table):
                if get_columns_to_scan([column.name], permitted):
                    scanner = PiiScanner((), partial(filter_protected_keys, permitted=permitted))
                    scanner.add(column.read())
                    require_no_keys_or_ssns({column.name: scanner.count_findings()}, permitted)
        except UnwritableError as exc:
            names = [asset.partition("/")[2]]
            client.report_predicted_refusal(
                RefusalRequest(request.run, request.step, names, exc.cause.message, [exc.cause.code])
            )
