"""The assets of a step that are tables in an engine: their connections, and what happens before and after the work."""

from __future__ import annotations

import contextlib
from collections.abc import Generator, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any, Final, cast

import dagster as dg

from comity.dagster_bridge.dagster_facts.asset_facts import belongs_in, subject_column
from comity.dagster_bridge.dagster_facts.internals import AssetGraph, StepExecutionContext
from comity.dagster_bridge.dagster_facts.resources import with_resource
from comity.dagster_bridge.dagster_facts.returned_values import Making, origins_of
from comity.dagster_bridge.dagster_facts.step_facts import metadata_in, name_in, partitions_of
from comity.dagster_bridge.gate.output_stores import table_of
from comity.node.client import PermittedOutput, StepAnswer, TermForm
from comity.node.client.forms import DatasetForm
from comity.node.client.local_node import REALM
from comity.protocol.errors import ConfigError
from comity.protocol.identifiers import sha256
from comity.steps.course.errors import WriteRefused, refusing
from comity.steps.engines.connections import Belongs, Target, opened
from comity.steps.engines.contents import EngineRows
from comity.steps.engines.looking import Before, look_after, look_before, require_checkable
from comity.steps.engines.table import Query, Table
from comity.steps.permits.checking import require_within
from comity.steps.permits.obligations import all_obliged, require_alike
from comity.steps.project_stores.enforceable import Held
from comity.steps.project_stores.kept_content import DATA, DataPlace
from comity.steps.storage.port import Measured
from comity.steps.tables.formats import unwritable

if TYPE_CHECKING:
    from comity.steps.engines.publishing import Published

TRIAL: Final = "comity_trial"
"""The key of a resource that only the definitions of `comity dev` have."""


@dataclass(frozen=True, slots=True)
class EngineTables:
    """The tables that a code location declares.

    Attributes:
        data: the places by a pattern of asset names.
        is_trial: whether a developer tries the project out, with the connections of production.
        before: by asset, the permit and the result of `look_before`, until the table has had its second look.
    """

    data: Mapping[str, DataPlace]
    is_trial: bool = False
    before: dict[dg.AssetKey, tuple[Held, Before]] = field(
        default_factory=dict[dg.AssetKey, tuple[Held, Before]]
    )

    def table(self, context: StepExecutionContext, key: dg.AssetKey) -> Table | None:
        """The table of an asset; None if it has another place, or a wrong one."""
        return table_of("/".join(key.path), metadata_in(context, key), self.data)

    def made(self, context: StepExecutionContext) -> dict[dg.AssetKey, Making]:
        """The outputs of a step, or of the graph around it, that may stay in an engine."""
        found: dict[dg.AssetKey, Making | None] = {
            each.key: each.in_engine(has_table=self.table(context, each.key) is not None)
            for each in origins_of(context)
        }
        return {key: making for key, making in found.items() if making}

    def require_no_trial(self, context: StepExecutionContext, keys: Iterable[dg.AssetKey]) -> None:
        """Raises: WriteRefused: a trial would write the tables of these outputs."""
        for key in keys if self.is_trial else ():
            text = (
                f"{name_in(context, key)} has a table in an engine, and a trial could replace production's rows: try it"
                " in a preview with a database of its own, and say so with govern(defs, preview_writes='allow'). If"
                " its function returns a data frame, say that in its annotation"
            )
            raise WriteRefused(text, [TermForm("preview_not_apart", {"realm": REALM})])

    @contextlib.contextmanager
    def opened(self, context: StepExecutionContext, key: dg.AssetKey) -> Generator[Target]:
        """Connect to the table of an asset. Raises as `connections.opened`."""
        table = self.table(context, key)
        if table is None:
            raise ConfigError(
                f"its function returns a Query, and nobody has named its table: give a comity.Table in the asset's"
                f" metadata ({DATA}), or in govern(defs, data=...)"
            )
        with opened(with_resource(table, context), "/".join(key.path)) as target:
            yield replace(target, log=context.log)

    def place(self, context: StepExecutionContext, key: dg.AssetKey) -> str:
        """A digest of the place of an output's table; empty if it does not exist. Raises as `publish`."""
        with (
            refusing(WriteRefused, f"{name_in(context, key)} is not written", None),
            self.opened(context, key) as target,
        ):
            return place_digest(target.dataset())

    def before_work(
        self, context: StepExecutionContext, key: dg.AssetKey, held: Held, *, has_query: bool
    ) -> None:
        """Check an output before the step's function runs.

        Raises:
            WriteRefused: the table cannot be replaced, or no look at it could confirm the permit.
        """
        with refusing(WriteRefused, f"the work on {name_in(context, key)} does not begin", held.answer):
            if not has_query:
                require_checkable(held.permitted, held.declared)
            with self.opened(context, key) as target:
                parts = _parts(context, key, target, partitions_of(context, key))
                if has_query:
                    from comity.steps.engines.publishing import require_publishable

                    require_publishable(target, held.permitted, parts)
                else:
                    self.before[key] = held, look_before(target, held.permitted, parts, self._names(context))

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
        from comity.steps.engines.publishing import publish

        self.require_no_trial(context, [key])
        with (
            refusing(WriteRefused, f"{name_in(context, key)} is not written", answer),
            self.opened(context, key) as target,
        ):
            require_together(permitted)
            if permitted:
                self._require_parents(context, key, target, query)
            parts = _parts(context, key, target, partitions_of(context, key))
            subject = subject_column(metadata_in(context, key))
            return publish(target, query, next(iter(permitted), None), parts, subject)

    def _require_parents(
        self, context: StepExecutionContext, key: dg.AssetKey, target: Target, query: Query
    ) -> None:
        """Refuse a query that names the table of an asset which is not among its inputs. Its classes would be lost."""
        from comity.steps.engines.statements import tables_read

        graph, own = _whole_graph(context), self.table(context, key)
        tables = {
            name: table
            for each in graph.get_all_asset_keys()
            if (table := table_of(name := "/".join(each.path), graph.get(each).metadata, self.data))
            is not None
            and own is not None
            and table.connection == own.connection
        }
        read = target.among(tables_read(target, query.sql), tables)
        declared = {read.get("/".join(each.path)) for each in (key, *graph.get(key).parent_keys)}
        if others := sorted(asset for asset, name in read.items() if name not in declared):
            said = (
                f"the query reads the table of {', '.join(others)}, which is not an input: add that to `deps`"
            )
            raise unwritable("query_invalid", said)

    def after_work(self, context: StepExecutionContext, key: dg.AssetKey, held: Held) -> dict[str, Measured]:
        """The content of each partition of a table that the function has written by itself.

        Raises:
            WriteRefused: it has more than the permit allows, or cannot be read.
        """
        try:
            return self._look_after(context, key, held)
        except WriteRefused:
            # The step ends here, and a loader has written its other tables too.
            for other, (its, _) in list(self.before.items()):
                try:
                    self._look_after(context, other, its)
                except WriteRefused as exc:
                    context.log.warning("Comity: %s", exc)
            raise

    def _names(self, context: StepExecutionContext) -> Iterator[str]:
        """Yield the name of each asset's table, without its schema. An IO manager names a table after its asset."""
        graph = _whole_graph(context)
        for key in graph.get_all_asset_keys():
            table = table_of("/".join(key.path), graph.get(key).metadata, self.data)
            yield (table.parts(str, key.path[-1]) if table is not None else key.path)[-1]

    def _look_after(self, context: StepExecutionContext, key: dg.AssetKey, held: Held) -> dict[str, Measured]:
        what = f"the function has run, and {name_in(context, key)} is not recorded"
        with refusing(WriteRefused, what, held.answer), self.opened(context, key) as target:
            parts = _parts(context, key, target, partitions_of(context, key))
            subject = subject_column(metadata_in(context, key))
            _, before = self.before.pop(key, (held, Before()))
            return look_after(target, held.permitted, parts, subject, before, self._names(context))

    def beside_value(self, context: StepExecutionContext, key: dg.AssetKey, held: Held) -> None:
        """Look at the declared table of an output whose function has returned a value. It may have written both.

        Raises:
            WriteRefused: the table has more than the permit allows, or cannot be read.
        """
        if not held.must_see or self.is_trial or self.table(context, key) is None:
            return
        what = f"the function has run, and {name_in(context, key)} is not recorded"
        with refusing(WriteRefused, what, held.answer), self.opened(context, key) as target:
            engine = target.engine
            with engine.shielded(f"{target} cannot be read", hides=True), engine.transaction(writes=False):
                # A view may show the version before, as that of Comity's IO manager does.
                if (name := engine.found(target.name)) is not None and name[-1] in engine.beside(name):
                    for belongs in _parts(context, key, target, partitions_of(context, key)).values():
                        rows = EngineRows(engine, target.rows(belongs), "added_to", str(target))
                        require_within(rows, held.permitted)


def _whole_graph(context: StepExecutionContext) -> AssetGraph:
    """All assets of the code location. The graph of a job has only the selected assets, and their inputs."""
    graph: Any = context.job_def.asset_layer.asset_graph
    while (whole := getattr(graph, "source_asset_graph", graph)) is not graph:
        graph = whole
    return cast("AssetGraph", graph)


def place_digest(dataset: DatasetForm | None) -> str:
    """Tells a table from those of other servers and databases; empty if its place is not known."""
    return sha256(f"{dataset.namespace} {dataset.name}".encode()).hex() if dataset is not None else ""


def require_together(permitted: Sequence[PermittedOutput]) -> None:
    """Check that one query can be restricted for several partitions: by the same obligations, each about single rows.

    Raises:
        UnwritableError: it cannot.
    """
    is_same = all(
        (each.obligations, each.values) == (permitted[0].obligations, permitted[0].values)
        for each in permitted
    )
    by_row = is_same and not any(all_obliged(each.obligations) for each in permitted[:1])
    require_alike([replace(each, obligations=[]) for each in permitted] if by_row else permitted)


def _parts(
    context: StepExecutionContext, key: dg.AssetKey, target: Target, partitions: Iterable[str]
) -> dict[str, Belongs]:
    node = context.job_def.asset_layer.get(key)
    return {each: belongs_in(node, each, target.table.partition_column) for each in partitions}
