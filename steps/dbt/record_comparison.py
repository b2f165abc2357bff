"""Compares a table or view that the database stores with its latest record.

Both checks around views rely on this answer: whether a model may read a view (`steps/dbt/input_versions.py`), and
whether an export view may keep showing a table (`steps/dbt/exposed_views.py`).
"""

from __future__ import annotations

from typing import Literal, TypeAlias

from comity.node.client.relation_schemas import InputRelation
from comity.steps.dbt.model import DbtModel
from comity.steps.dbt.relation_content import hash_model_table
from comity.steps.dbt.stored_views import digest_stored_definition

Comparison: TypeAlias = Literal["same", "changed", "unknown"]


def compare_with_record(model: DbtModel, recorded: InputRelation | None) -> Comparison:
    """Check whether a relation has the recorded rows or, if it is a view, the recorded query."""
    if recorded is None or recorded.relation is None or recorded.is_elsewhere(model.relation):
        return "unknown"
    # A view's rows change with its sources, which have their own records.
    if recorded.view_definition:
        with model.read_committed_state():
            if digest_stored_definition(model) == recorded.view_definition:
                return "same"
    content = hash_model_table(model) if recorded.digest else None
    if content is not None:
        return "same" if content.digest == recorded.digest else "changed"
    return "changed" if recorded.view_definition else "unknown"
