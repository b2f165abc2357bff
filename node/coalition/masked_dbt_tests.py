"""Predicts which dbt data tests a mask would fail. A failed test blocks the model's version."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from comity.libraries.sql_tracing.dbt_manifest import DbtTable, unquote_column
from comity.node.coalition.dbt_enforceability import list_target_columns
from comity.protocol.bodies.governance import AssetRule
from comity.protocol.bodies.outcome import Obligation
from comity.protocol.decision_inputs.value_obligations import FIXED


class ColumnTest(NamedTuple):
    """A `not_null` or `unique` test (`kind`) of one column. `model` is dbt's unique ID."""

    name: str
    kind: str
    model: str
    column: str


def iter_column_tests(manifest: Mapping[str, Any]) -> Iterator[ColumnTest]:
    """Yield the `not_null` and `unique` tests that read all rows and fail with an error."""
    for node in manifest["nodes"].values():
        metadata: Mapping[str, Any] = node.get("test_metadata") or {}
        config: Mapping[str, Any] = node.get("config") or {}
        is_lenient = config.get("where") or str(config.get("severity")).lower() == "warn"
        if metadata.get("name") in ("not_null", "unique") and not is_lenient:
            column = node.get("column_name") or metadata.get("kwargs", {}).get("column_name") or ""
            yield ColumnTest(
                node["name"], metadata["name"], node.get("attached_node") or "", unquote_column(column)
            )


def find_masked_tests(
    table: DbtTable, rule: AssetRule, obligations: Iterable[Obligation], tests: Sequence[ColumnTest]
) -> Iterator[tuple[str, str, str]]:
    """Yield the column, message, and hint for each of a table's tests that a mask would fail."""
    for mask in (obligation for obligation in obligations if obligation.code == FIXED):
        columns = set(map(str.casefold, list_target_columns(table, rule, mask)))
        kind = "not_null"
        value = "NULL"
        fix = 'set a value, as in mask = { email = "hidden" }'
        if "value" in mask.parameters:
            kind = "unique"
            value = "one value"
            fix = "use `pseudonymize` instead"
        for test in tests:
            if (test.model, test.kind) == (table.id, kind) and test.column.casefold() in columns:
                message = (
                    f"{table.id}: the mask replaces {test.column} with {value}, so the test {test.name} will fail"
                    " and block the model's version"
                )
                yield test.column, message, f"move the test to an upstream model, or {fix}"
