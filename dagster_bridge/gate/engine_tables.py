"""The assets of a step that are tables in an engine: their connections, and what happens before and after the work."""

from __future__ import annotations

import contextlib
from collections.abc import Generator, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial

import dagster as dg

from comity.dagster_bridge.dagster_facts.asset_facts import belongs_in, subject_column
from comity.dagster_bridge.dagster_facts.internals import StepExecutionContext
from comity.dagster_bridge.dagster_facts.resources import resource_of
from comity.dagster_bridge.dagster_facts.step_facts import metadata_in, name_in, partitions_of
from comity.dagster_bridge.gate.output_stores import place_of
from comity.node.client import PermittedOutput, StepAnswer
from comity.protocol.errors import ConfigError
from comity.steps.course.course import Course
from comity.steps.course.errors import ReadRefused, WriteRefused, refusing
from comity.steps.engines.connections import Belongs, Target, opened
from comity.steps.engines.looking import look_after, look_before, require_checkable
from comity.steps.engines.publishing import Published, publish, require_publishable
from comity.steps.engines.table import Query, Table
from comity.steps.permits.obligations import require_alike
from comity.steps.project_stores.enforceable import Held
from comity.steps.project_stores.kept_content import DATA, DataPlace
from comity.steps.storage.port import Measured


@dataclass(frozen=True, slots=True)
class EngineTables:
    """The tables that a code location declares.

    Attributes:
        data: the places by a pattern of asset names.
        had_rows: by asset, whether the table that the step writes by itself had rows before.
    """

    data: Mapping[str, DataPlace]
    had_rows: dict[dg.AssetKey, bool] = field(default_factory=dict[dg.AssetKey, bool])

    def table(self, context: StepExecutionContext, key: dg.AssetKey) -> Table | None:
        """The table of an asset; None if it has another place, or a wrong one."""
        with contextlib.suppress(ConfigError):
            place = place_of("/".join(key.path), metadata_in(context, key), self.data)
            return place if isinstance(place, Table) else None
        return None

    @contextlib.contextmanager
    def opened(self, context: StepExecutionContext, key: dg.AssetKey) -> Generator[Target]:
        """Connect to the table of an asset. Raises as `connections.opened`."""
        table = self.table(context, key)
        if table is None:
            raise ConfigError(
                f"its function returns a Query, and nobody has named its table: give a comity.Table in the asset's"
                f" metadata ({DATA}), or in govern(defs, data=...)"
            )
        if isinstance(table.connection, str):
            table = replace(table, connection=partial(resource_of, context, table.connection))
        with opened(table, "/".join(key.path)) as target:
            yield target

    def before_work(
        self, context: StepExecutionContext, key: dg.AssetKey, held: Held, *, has_query: bool
    ) -> str:
        """Check an output before the step's function runs. Returns the place of its table, in words.

        Raises:
            WriteRefused: the table cannot be replaced, or no look at it could confirm the permit.
        """
        with refusing(WriteRefused, f"the work on {name_in(context, key)} does not begin", held.answer):
            if not has_query:
                require_checkable(held.permitted, held.declared)
            with self.opened(context, key) as target:
                parts = _parts(context, key, target, partitions_of(context, key))
                if has_query:
                    require_publishable(target, held.permitted, parts)
                else:
                    self.had_rows[key] = look_before(target, held.permitted, parts)
                return target.place()

    def publish(
        self,
        context: StepExecutionContext,
        key: dg.AssetKey,
        query: Query,
        permitted: Sequence[PermittedOutput],
        answer: StepAnswer | None,
    ) -> Published:
        """Write the table of a query. Without a permit, all of it is written.

        Raises:
            WriteRefused: the table stays as it was.
        """
        with (
            refusing(WriteRefused, f"{name_in(context, key)} is not written", answer),
            self.opened(context, key) as target,
        ):
            require_alike(permitted)
            parts = _parts(context, key, target, partitions_of(context, key))
            subject = subject_column(metadata_in(context, key))
            return publish(target, query, next(iter(permitted), None), parts, subject)

    def after_work(self, context: StepExecutionContext, key: dg.AssetKey, held: Held) -> dict[str, Measured]:
        """The content of each partition of a table that the function has written by itself.

        Raises:
            WriteRefused: it has more than the permit allows, or cannot be read.
        """
        what = f"the function has run, and {name_in(context, key)} is not recorded"
        with refusing(WriteRefused, what, held.answer), self.opened(context, key) as target:
            parts = _parts(context, key, target, partitions_of(context, key))
            subject = subject_column(metadata_in(context, key))
            return look_after(target, held.permitted, parts, subject, had_rows=self.had_rows.get(key, True))

    def verify(
        self, course: Course, context: StepExecutionContext, key: dg.AssetKey, partitions: Iterable[str]
    ) -> None:
        """Compare partitions of an input with their records, in the engine.

        Raises:
            StepError: a record does not vouch for the table, or there is no such table.
        """
        name = name_in(context, key)
        with (
            refusing(ReadRefused, f"{name} is not verified", course.answer),
            self.opened(context, key) as target,
        ):
            course.verify_table(name, target, _parts(context, key, target, partitions))


def _parts(
    context: StepExecutionContext, key: dg.AssetKey, target: Target, partitions: Iterable[str]
) -> dict[str, Belongs]:
    node = context.job_def.asset_layer.get(key)
    return {each: belongs_in(node, each, target.table.partition_column) for each in partitions}
