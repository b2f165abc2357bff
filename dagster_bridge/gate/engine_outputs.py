"""An output that stays in an engine, when its function has returned: Comity writes its table, or looks at it."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, cast

import dagster as dg

from comity.dagster_bridge.dagster_facts.internals import NoValueSentinel, StepExecutionContext
from comity.dagster_bridge.dagster_facts.returned_values import TELLING
from comity.dagster_bridge.dagster_facts.step_facts import name_in, partitions_of
from comity.dagster_bridge.gate.engine_tables import EngineTables, place_digest
from comity.dagster_bridge.gate.gate import GateOptions
from comity.dagster_bridge.gate.governed_step import GovernedStep
from comity.dagster_bridge.ungoverned_tests import in_test
from comity.node.client import TermForm
from comity.node.client.local_node import REALM, LocalNode
from comity.steps.course.errors import WriteRefused, refusing
from comity.steps.engines.table import Query
from comity.steps.project_stores.enforceable import Held
from comity.steps.storage.port import Measured

if TYPE_CHECKING:
    from comity.steps.permits.restriction import Restricted


def is_in_engine(step: GovernedStep, context: StepExecutionContext, key: dg.AssetKey, value: object) -> bool:
    """Whether an output is a query, or a table that its function has written by itself."""
    tells = value is NoValueSentinel or isinstance(value, TELLING)
    return isinstance(value, Query) or (
        tells and step.dbt is None and step.tables.table(context, key) is not None
    )


def contents_of(
    step: GovernedStep, context: StepExecutionContext, key: dg.AssetKey, value: object
) -> tuple[Mapping[str, Measured], Restricted | None]:
    """Write the table of a query, or look at the table. Returns the content by partition, and what was withheld.

    Raises:
        StepError: the output may not be recorded.
    """
    name, restricted = name_in(context, key), None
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


def publish_ungoverned(options: GateOptions, context: dg.OutputContext, query: Query) -> None:
    """Write the whole table of a query that no policy covers.

    Raises:
        WriteRefused: it would replace production's data from a developer's machine.
    """
    home, key = options.home, context.asset_key
    if isinstance(home, LocalNode) and home.ruled and options.unbound.previews == "refuse" and not in_test():
        text = (
            f"{key.to_user_string()} is materialized on a developer's machine, and its query could replace production's"
            " data: give previews stores of their own, and say so with govern(defs, preview_writes='allow')"
        )
        raise WriteRefused(text, [TermForm("preview_not_apart", {"realm": REALM})])
    EngineTables(options.data).publish(context.step_context, key, query, (), None)
