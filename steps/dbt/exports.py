"""Notes the columns of a dbt model that is an export, and searches its kept text before the build."""

from __future__ import annotations

import contextlib
from collections.abc import Generator
from pathlib import Path
from typing import TYPE_CHECKING

from comity.node.client import PermittedOutput
from comity.node.client.export_schemas import ReturnedColumns
from comity.steps.dbt.plan import DbtPlan, ModelResult, ModelResultsFile
from comity.steps.enforcement.export_checks import require_no_findings
from comity.steps.enforcement.obligations import NOT_ENFORCEABLE, is_searched
from comity.steps.engines.contents import EngineRows
from comity.steps.engines.engine_base import EngineFailedError, EngineUnavailableError
from comity.steps.engines.exports import returned_by
from comity.steps.tables.formats import unwritable

if TYPE_CHECKING:
    from comity.steps.dbt.internals import DbtModel


def _has_query(model: DbtModel) -> bool:
    """Whether the engine can describe and run a model's query before the build."""
    return model.kind not in ("seed", "python") and not model.has_header


def returned_by_model(model: DbtModel, permitted: PermittedOutput) -> ReturnedColumns:
    """The columns that a model would have without its permit. Raises: UnwritableError: its query fails."""
    if not _has_query(model):
        return ReturnedColumns(permitted.asset, list(model.columns_before()))
    model.run_pre_hooks()
    # No row is read yet, so dbt may name a mistake in the statement.
    model.engine.columns(model.rows)
    with _as_refusal():
        return returned_by(model.engine, model.rows, permitted)


def require_clean_query(model: DbtModel, permitted: PermittedOutput) -> None:
    """Raise `UnwritableError` if the narrowed query of an export has addresses or numbers in its kept text.

    The built relation is searched again: a hook, an older row or a second run of the query may add a value.
    """
    if is_searched(permitted) and _has_query(model):
        with _as_refusal():
            require_no_findings(
                EngineRows(model.engine, model.rows, "restricted").findings(permitted), permitted
            )


@contextlib.contextmanager
def _as_refusal() -> Generator[None]:
    try:
        yield
    except EngineUnavailableError:
        raise
    except EngineFailedError as exc:
        raise unwritable(NOT_ENFORCEABLE, str(exc)) from None


def note_built(plan: DbtPlan, model: DbtModel) -> None:
    """Write down the columns of an export that dbt has built in audit mode. Nothing here stops the build."""
    permitted = plan.models.get(model.id)
    if permitted is None:
        return
    with contextlib.suppress(Exception), model.committed():
        returned = returned_by(model.engine, model.name, permitted)
        ModelResultsFile(Path(plan.results)).append(
            ModelResult(model.id, "", 0, "", 0, [], "nothing", [], 0, returned=returned)
        )
