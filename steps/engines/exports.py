"""Reports the columns of an export's query, and supports scanning its exported text for PII inside the engine."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Generator, Sequence
from typing import TypeAlias

from comity.node.client import PermittedOutput
from comity.node.client.export_schemas import ReturnedColumns
from comity.steps.enforcement.export_checks import get_asset_path, get_columns_to_scan
from comity.steps.enforcement.obligations import NOT_ENFORCEABLE, needs_pii_scan
from comity.steps.engines.engine_base import Engine
from comity.steps.tables.formats import build_unwritable_error

ColumnReporter: TypeAlias = Callable[[ReturnedColumns], None]


@contextlib.contextmanager
def defer_column_reports(
    permitted: PermittedOutput | None,
    report: ColumnReporter,
    predict: Callable[[str], contextlib.AbstractContextManager[Callable[[Engine, str], None]]] | None = None,
) -> Generator[Callable[[Engine, str], None] | None]:
    """Collect an export's column descriptions during a database write, and report them after the write.

    This context manager yields the callback that collects the descriptions, to be passed to `publishing.publish_query`.
    It yields `None` if the output isn't an export. When the block exits and the database engine is no longer in use,
    the descriptions are passed to the function `report`. In audit mode, `predict` provides a second callback.
    """
    if permitted is None or permitted.export is None:
        yield None
        return
    reports: list[ReturnedColumns] = []

    def describe(engine: Engine, rows: str) -> None:
        reports.append(describe_query_columns(engine, rows, permitted))
        if scan is not None:
            scan(engine, rows)

    try:
        with predict(permitted.asset) if predict else contextlib.nullcontext() as scan:
            yield describe
    finally:
        for returned in reports:
            report(returned)


def describe_query_columns(engine: Engine, rows: str, permitted: PermittedOutput) -> ReturnedColumns:
    """Describe the columns of an export's query, so that `comity policy review` can show them to the user.

    The query is run only if some column needs a profile, which is a summary of its values. A column needs one if the
    policy doesn't say whether to export it, and the node has no profile of it yet.
    """
    from comity.steps.engines.column_shapes import profile_query_columns

    names = list(engine.get_column_types(rows))
    undecided = permitted.find_columns_to_profile(names)
    return ReturnedColumns(
        permitted.asset, names, profile_query_columns(engine, rows, undecided) if undecided else []
    )


def has_text_to_scan(engine: Engine, rows: str, permitted: PermittedOutput) -> bool:
    """Check whether an export's PII scan would read at least one column of a query."""
    if not needs_pii_scan(permitted) or not engine.can_search:
        return False
    types = engine.get_column_types(rows)
    return any(
        engine.build_text_extraction_sql(engine.quote_identifier(name), types[name])
        for name in get_columns_to_scan(types, permitted)
    )


def require_scan_support(
    engine: Engine, names: Sequence[str], permitted: PermittedOutput, reason: str = ""
) -> None:
    """Raise `UnwritableError` if any of an export's columns (`names`) needs a PII scan that the engine can't run."""
    if engine.can_search:
        return
    from comity.node.client.flag_names import is_contact_flag_name
    from comity.protocol.serialization.toml_values import format_toml_value

    # The policy can't exempt a flag such as `has_email`.
    columns = tuple(name for name in get_columns_to_scan(names, permitted) if not is_contact_flag_name(name))
    if columns:
        reason = reason or f"The scan doesn't support {engine.dialect}."
        raise build_unwritable_error(
            NOT_ENFORCEABLE,
            f"Comity cannot scan the export for PII. {reason} If you are sure that these columns contain none, add them"
            f" to the export's entry, and publish the policy: `plain = {format_toml_value(columns)}`.",
        )


def build_skipped_scan_warnings(engine: Engine, names: list[str], permitted: PermittedOutput) -> list[str]:
    """Return a warning if an export's columns should be scanned for PII but the adapter doesn't support scanning."""
    if engine.can_search:
        return []
    if not get_columns_to_scan(names, permitted):
        return []
    what = (
        f"The exported columns of {get_asset_path(permitted)} were not scanned for PII such as email addresses and"
        " phone numbers"
    )
    return [f"{what}, because Comity does not support scanning in {engine.dialect}."]
