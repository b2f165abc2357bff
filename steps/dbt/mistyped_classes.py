"""Refuses dbt models whose `meta.comity` is misspelled or invalid, because the intended class would protect nothing."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from operator import itemgetter
from typing import Any

from comity.libraries.sql_tracing.dbt_declaration_schemas import DbtDeclaration
from comity.libraries.sql_tracing.dbt_declarations import read_dbt_declarations
from comity.libraries.sql_tracing.dbt_manifest import get_dbt_subject_column
from comity.node.client import CodedReason
from comity.node.client.class_names import find_similar_class
from comity.protocol.decision_inputs.column_classes import PLAIN
from comity.steps.dbt.plan import DbtPlan


def find_mistyped_classes(plan: DbtPlan, manifest: Any) -> dict[str, CodedReason]:
    """Return a cause for each of the plan's models that has a mistyped declaration, keyed by unique ID.

    dbt never builds a source or an ephemeral model, so their declarations stop the models that read them.
    """
    causes: dict[str, CodedReason] = {}
    planned = {*plan.models, *plan.predicted}
    for table in read_dbt_declarations(manifest.flat_graph, itemgetter("name")) if planned else ():
        # The step refuses a model with a subject column for that reason.
        if get_dbt_subject_column(manifest.flat_graph, table.id) is not None and table.is_built:
            continue
        if text := " ".join(_iter_problems(table, plan.relations.column_classes)):
            for model in planned.intersection([table.id] if table.is_built else table.readers):
                causes[model] = CodedReason("facts_invalid", message=text)
    return causes


def _iter_problems(table: DbtDeclaration, known: Collection[str]) -> Iterator[str]:
    for column in table.invalid:
        label = f"Column {column} of {table.id}" if column else table.id
        example = "personal" if column else "internal"
        yield (
            f"{label} has a misspelled or invalid meta.comity, so its class would be ignored. Use the form"
            f" `meta: {{comity: {{data_class: {example}}}}}`, in lowercase."
        )
    for column, name in table.classes.items():
        if column and name != PLAIN and name not in known and (intended := find_similar_class(name, known)):
            yield (
                f"Column {column} of {table.id} has the class {name}, which looks misspelled, and which no policy"
                f" uses. Change it to `meta: {{comity: {{data_class: {intended}}}}}`."
            )
