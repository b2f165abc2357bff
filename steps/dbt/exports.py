"""Reports the columns of a dbt model that is an export, and scans its exported text for PII before the build."""

from __future__ import annotations

import contextlib
from collections.abc import Generator
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

from comity.node.client import PermittedOutput
from comity.node.client.export_schemas import ReturnedColumns
from comity.steps.dbt.plan import DbtPlan, ModelResult, ModelResultsFile
from comity.steps.dbt.predicted_refusals import RefusalPredictor
from comity.steps.enforcement.export_checks import require_no_pii
from comity.steps.enforcement.obligations import NOT_ENFORCEABLE, needs_pii_scan
from comity.steps.engines.contents import EngineRows
from comity.steps.engines.engine_base import EngineFailedError, EngineUnavailableError
from comity.steps.engines.exports import describe_query_columns
from comity.steps.tables.formats import build_unwritable_error

if TYPE_CHECKING:
    from comity.steps.dbt.model import DbtModel


def _has_runnable_query(model: DbtModel) -> bool:
    """Check whether the database can describe and run a model's query before dbt builds the model."""
    return model.kind not in ("seed", "python") and not model.has_header


def describe_model_columns(model: DbtModel, permitted: PermittedOutput) -> ReturnedColumns:
    """Describe the columns that a dbt model would have if its permit weren't applied.

    Raises:
        `UnwritableError`: if the model's query fails.
    """
    if not _has_runnable_query(model):
        return ReturnedColumns(permitted.asset, list(model.list_static_columns()))
    model.run_pre_hooks()
    # No rows are read yet, so it is safe for dbt to show an error in the statement.
    model.engine.get_column_types(model.subquery)
    with _translate_engine_errors():
        return describe_query_columns(model.engine, model.subquery, permitted)


def require_no_pii_in_query(model: DbtModel, permitted: PermittedOutput) -> None:
    """Raise `UnwritableError` if a dbt export's query still returns PII after the permit has been applied.

    Examples of PII are email addresses and phone numbers. This check runs before dbt builds the model. A separate check
    scans the built table or view, because PII may also come from a hook, an older row, or a second run of the query.
    """
    # Outside DuckDB and PostgreSQL, a finding after the build gets no backup, so scan even without the header.
    is_scannable = _has_runnable_query(model) or (not model.is_local and model.kind in ("sql", "snapshot"))
    if needs_pii_scan(permitted) and is_scannable:
        with _translate_engine_errors():
            require_no_pii(
                EngineRows(model.engine, model.subquery, "restricted").scan_for_pii(permitted), permitted
            )


@contextlib.contextmanager
def _translate_engine_errors() -> Generator[None]:
    try:
        yield
    except EngineUnavailableError:
        raise
    except EngineFailedError as exc:
        raise build_unwritable_error(NOT_ENFORCEABLE, str(exc)) from None


def record_audit_mode_columns(plan: DbtPlan, predictor: RefusalPredictor, model: DbtModel) -> None:
    """Append an export's columns, and a model's predicted refusal, to the results file of a run in audit mode.

    Errors are ignored, so that reporting never fails the build.
    """
    returned = None
    keys: list[str] = []
    if permitted := plan.models.get(model.id):
        with contextlib.suppress(Exception), model.read_committed_state():
            returned = describe_query_columns(model.engine, model.stored_rows, permitted)
            keys = sorted(model.key_columns)
    exposure = predictor.check_export_views(model)
    refusal = predictor.predict(model) or exposure
    copies = predictor.find_copies(model)
    if returned or refusal or copies:
        with contextlib.suppress(OSError):
            result = ModelResult(model.id, "", 0, "", 0, [], "nothing", [], 0, returned=returned)
            ModelResultsFile(Path(plan.results)).append(
                replace(result, predicted_refusal=refusal, key_columns=keys, copies=copies)
            )
