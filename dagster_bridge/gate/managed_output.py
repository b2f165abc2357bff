"""The outputs that an IO manager of the project, dbt or the function itself stores."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any, cast

import dagster as dg

from comity.dagster_bridge.dagster_facts.internals import StepExecutionContext
from comity.dagster_bridge.dagster_facts.project_managers import replaces_whole
from comity.dagster_bridge.dagster_facts.step_facts import name_in, partitions_of
from comity.dagster_bridge.gate.dbt_models import content_of
from comity.dagster_bridge.gate.governed_step import GovernedStep
from comity.dagster_bridge.gate.stored_table import stored_content, value_to_store
from comity.dagster_bridge.gate.subject_columns import subjects_of
from comity.protocol.spelling import with_article
from comity.steps.course.output import KeptOutput
from comity.steps.course.saved_output import SavedOutput
from comity.steps.dbt.plan import Built
from comity.steps.engines.restricting import taken_out
from comity.steps.project_stores.enforceable import Given, Held
from comity.steps.project_stores.kept_content import declared_content
from comity.steps.storage.port import UNBOUND, Measured, Slot, with_older_rows
from comity.steps.tables.formats import UnhashableError, UnwritableError


def slots_of(context: StepExecutionContext, key: dg.AssetKey) -> list[Slot]:
    return [Slot(tuple(key.path), partition) for partition in partitions_of(context, key)]


class ModelOutput(KeptOutput):
    """A model that dbt's process has held to its permit, checked and hashed. The value is its report."""

    def stored(self) -> Mapping[str, Measured]:
        built = cast("Built", self.value)
        self.restricted = taken_out(built.columns_withheld, built.rows_withheld, self.permitted[0])
        return {
            slot.partition: with_older_rows(content_of(built, slot.partition), kept=built.keeps_rows)
            for slot in self.slots
        }


class ManagedOutput(SavedOutput):
    """An output for an IO manager of the project. Without one, its function has stored the data.

    Attributes:
        storing: the context in which Dagster has stored it. Set it before `check`.
    """

    storing: dg.OutputContext

    def __init__(
        self,
        step: GovernedStep,
        context: StepExecutionContext,
        key: dg.AssetKey,
        manager: Any,
        output: dg.Output[Any],
    ) -> None:
        super().__init__(step, slots_of(context, key), output.value)
        self._step, self._context, self._key, self._manager, self._output = (
            step,
            context,
            key,
            manager,
            output,
        )

    def apply(self) -> None:
        step, context, key = self._step, self._context, self._key
        self.held = cast("Held", step.held(context, key))
        if self._manager is None:
            return
        lakes, table = list(step.lakes.get(key, {}).values()), step.tables.table(context, key)
        value, given = value_to_store(context, self._manager, self._output, self.permitted, self.held, lakes)
        self.given = replace(given, hashes=table is None or table.digest or not self.held.permitted.unbound)
        self.value, self.subjects = subjects_of(context, key, value, keeps_class=given.restricted is not None)

    def content(self, held: Held) -> Measured:
        """It is `UNBOUND` if the data cannot be found or hashed, which the run's log says."""
        if self.given is not None and (lakes := self._step.lakes.get(self._key)):
            return lakes[held.permitted.partition].stored(self.given)
        try:
            return self._kept_or_placed(held)
        except UnwritableError:
            raise
        except Exception as exc:  # noqa: BLE001  # the project's own code may raise anything
            why = (
                exc
                if isinstance(exc, UnhashableError)
                else f"it cannot be read back: {type(exc).__name__}: {exc}"
            )
            text = "Comity: %s was stored, and its record has no content hash: %s"
            self.storing.log.warning(text, name_in(self._context, self._key), why)
            return UNBOUND

    def _kept_or_placed(self, held: Held) -> Measured:
        """The content as the IO manager keeps it, or else in the declared place. Both have to keep to the permit."""
        place, given, kind = held.place, self.given, type(self.value)
        if given is None and (place is None or not held.permitted.columns):
            return declared_content(place, held.permitted.partition)[0] if place is not None else UNBOUND
        if place is not None and (given is None or held.must_see):
            from comity.steps.project_stores.stored_table import placed_content, require_placed

            if given is None:
                return placed_content(place, held, Given(), must_see=held.must_see)
            require_placed(held, given, must_see=held.needs_place(kind))
        content = stored_content(self._manager, self.storing, self.value, held, given or Given())
        if content is UNBOUND:
            raise UnhashableError(
                f"{with_article(kind.__name__)} only leads to its data, or has no lasting form"
            )
        return content

    def may_add(self) -> bool:
        if not self._step.form.inputs:
            return False
        if self.given is None or (self.held.place is not None and not self.given.is_counted):
            # Nobody knows whether a function that writes by itself replaces its table.
            return True
        has_rows = self.given.names is not None or isinstance(self.value, list | dict)
        return has_rows and not replaces_whole(self._manager)
