"""Writes query results to tables in a SQL engine under hand-built permits, for tests that need no node."""

from __future__ import annotations

from typing import Any

import pytest

import comity
from comity.node.client import CodedReason, PermittedOutput
from comity.node.client.permit_values import PermitValues
from comity.steps.engines.connections import open_table
from comity.steps.engines.publishing import PublishResult, publish_query, require_publishable
from comity.steps.tables.formats import UnwritableError
from warehouses import Warehouse

KEY = b"thirty-two bytes of a secret key"
UNRESTRICTED_PERMIT = PermittedOutput("out", "", "execute", [], all_columns=True)


def build_column_permit(*columns: str) -> PermittedOutput:
    return PermittedOutput("out", "", "restrict", list(columns), all_columns=False)


def build_pseudonym_permit(column: str) -> PermittedOutput:
    terms = [CodedReason("pseudonym", {"column": column})]
    values = PermitValues({"own": KEY})
    return PermittedOutput("out", "", "restrict", [], all_columns=True, obligations=terms, values=values)


def publish_and_read(
    warehouse: Warehouse, sql: str, permit=UNRESTRICTED_PERMIT, *, name: Any = "t", parts=None
) -> PublishResult:
    """Write the result of `sql` to a table under `permit`, after the checks that a step runs beforehand."""
    table = warehouse.table(name) if isinstance(name, str) else comity.Table(name, warehouse.connection)
    with open_table(table, "out") as target:
        require_publishable(target, permit, parts or {"": {}})
        return publish_query(target, warehouse.query(sql), permit, parts or {"": {}})


def capture_publish_refusal(
    warehouse: Warehouse, sql: str, permit=UNRESTRICTED_PERMIT, **options: Any
) -> str:
    """Assert that writing the result of `sql` is refused, and return the cause code and message as one string."""
    with pytest.raises(UnwritableError) as caught:
        publish_and_read(warehouse, sql, permit, **options)
    return f"{caught.value.cause.code}: {caught.value}"
