"""An output that stays in an engine, when its function has returned: Comity writes its table, or looks at it."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, cast

import dagster as dg

from comity.dagster_bridge.dagster_facts.internals import NoValueSentinel, StepExecutionContext
from comity.dagster_bridge.dagster_facts.returned_values import TELLING
from comity.dagster_bridge.dagster_facts.step_facts import name_in, partitions_of
from comity.dagster_bridge.gate.engine_tables import place_digest
from comity.dagster_bridge.gate.governed_step import GovernedStep
from comity.node.client import TermForm
from comity.steps.course.errors import WriteRefused, refusing
from comity.steps.engines.table import Query
from comity.steps.project_stores.enforceable import Held
from comity.steps.storage.port import Measured

if TYPE_CHECKING:
    from comity.steps.permits.restriction import Restricted


def is_in_engine(step: GovernedStep, context: StepExecutionContext, key: dg.AssetKey, value: object) -> bool:
    """Whether an output is a query, or a table that its function has written by itself."""
    if isinstance(value, Query):
        return True
    table = step.tables.table(context, key) if step.dbt is None else None
    is_name = table is not None and isinstance(value, str) and table.is_named(value, key.path[-1])
    return table is not None and (value is NoValueSentinel or isinstance(value, TELLING) or is_name)


def contents_of(
    step: GovernedStep, context: StepExecutionContext, key: dg.AssetKey, value: object
) -> tuple[Mapping[str, Measured], Restricted | None]:
    """Write the table of a query, or look at the table. Returns the content by partition, and what was withheld.

    Raises:
        StepError: the output may not be recorded.
    """
    name, restricted = name_in(context, key), None
    if step.seals(name):
        text = f"policy seals {name}, and its engine would hold it in clear: return a data frame"
        raise WriteRefused(text, [TermForm("store_not_sealing", message=text)], step.answer)
    step.require_own_table(context, key)
    permitted = [step.begun(step.permitted(name, each)).permitted for each in partitions_of(context, key)]
    with refusing(WriteRefused, f"{name} is not recorded", step.answer):
        step.require_same_code()
        step.checks.require_none_bars(name)
    if isinstance(value, Query):
        published = step.tables.publish(context, key, value, permitted, step.answer)
        found, restricted = published.contents, published.restricted
    else:
        found = step.tables.after_work(context, key, cast("Held", step.held(context, key)))
    step.note_place(context, key, place_digest(next(iter(found.values())).dataset), "its engine")
    return found, restricted
