"""Handles the dbt models whose query or result Comity can't read, because their materialization is unusual.

A custom materialization may complete the model's SQL before it runs it, or create something other than a table. An
unrestricted model is then recorded without a content hash, and any other model is refused.
"""

from __future__ import annotations

import re
from contextlib import suppress
from dataclasses import replace
from typing import Final

from comity.libraries.sql_tracing.dbt_support import STANDARD_MATERIALIZATIONS, STORED_QUERY_MATERIALIZATIONS
from comity.protocol.bodies.engine_media_types import build_engine_media_type
from comity.steps.dbt.model import DbtModel
from comity.steps.enforcement.obligations import NOT_ENFORCEABLE
from comity.steps.storage.interfaces import UNBOUND, MeasuredVersion
from comity.steps.tables.formats import UnwritableError, build_unwritable_error

_PLAIN_MATERIALIZATIONS: Final = (*STANDARD_MATERIALIZATIONS, *STORED_QUERY_MATERIALIZATIONS, "external")
"""The materializations that are known to run the model's SQL as it is, and to create a relation."""
_SEQUENCE_CALL: Final = re.compile(r"\b(nextval|setval)\s*\(", re.IGNORECASE)


def require_checkable_query(model: DbtModel) -> None:
    """Refuse an export or a restricted model if its query can't run outside its materialization."""
    if model.materialized in _PLAIN_MATERIALIZATIONS or model.kind != "sql" or model.has_header:
        return
    if model.materialized == "table_function":
        raise _build_error(model, "it creates no table or view")
    model.run_pre_hooks()
    try:
        model.engine.get_column_types(model.subquery)
    except UnwritableError:
        raise
    except Exception as exc:  # each driver has its own exceptions
        # No rows were read, so the error contains no values.
        reason = str(exc).strip().partition("\n")[0]
        raise _build_error(model, f"the database rejects the model's SQL on its own ({reason})") from exc


def require_checkable_result(model: DbtModel) -> None:
    """Refuse a built export or restricted model if its materialization has created nothing that can be read."""
    if model.materialized not in _PLAIN_MATERIALIZATIONS and not describe_without_reading(model).columns:
        raise _build_error(model, "it creates no table or view")


def _build_error(model: DbtModel, reason: str) -> UnwritableError:
    problem = f"Comity cannot check a model with the materialization {model.materialized}, because {reason}."
    fix = "Keep this model internal, and apply its rules to a model with materialized='table' that selects from it."
    return build_unwritable_error(NOT_ENFORCEABLE, problem, fix)


def may_be_unreadable(model: DbtModel) -> bool:
    """Check whether dbt can succeed in building a model from which a `select` then fails."""
    return model.materialized == "view" or model.materialized not in STANDARD_MATERIALIZATIONS


def has_side_effects_when_read(model: DbtModel) -> bool:
    """Check whether reading a built model would advance a sequence."""
    is_view = may_be_unreadable(model) and getattr(model.get_relation(), "type", None) == "view"
    return is_view and model.kind == "sql" and bool(_SEQUENCE_CALL.search(model.sql))


def describe_without_reading(model: DbtModel) -> MeasuredVersion:
    """Return the content to record for a model whose rows aren't read. It has no columns unless it is a relation."""
    columns: tuple[str, ...] = ()
    with suppress(Exception), model.read_committed_state():
        columns = tuple(model.engine.get_column_types(model.stored_rows))
    return replace(
        UNBOUND, media_type=build_engine_media_type(model.engine.dialect, is_applied=True), columns=columns
    )
