"""The base of IO managers over a store of versions: they keep to the permit on write, and verify lineage on read.

On write, the IO manager removes what the permit withholds. The store then puts the version in place at once, with the
records that prove its lineage. On read, the IO manager hashes the content, has the node verify it, and only then parses
it. It parses exactly the content that was hashed.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import chain
from pathlib import Path
from typing import TYPE_CHECKING, Any, ClassVar, Final, TypeAlias, TypeVar, cast

import dagster as dg
from pydantic import Field

from comity.dagster_bridge.dagster_facts.asset_facts import PARTITION_EXPR, declared_of
from comity.dagster_bridge.dagster_facts.internals import (
    DagsterInvariantViolationError,
    StepExecutionContext,
    current_step,
    gate_of,
    say_of_partitions,
    values_in,
)
from comity.dagster_bridge.dagster_facts.project_managers import PickledValues, instance_of, partitions_in
from comity.dagster_bridge.gate.failures import (
    GovernanceFailure,
    ReadRefused,
    WriteRefused,
    missing,
    refused_locally,
    unanswered,
)
from comity.dagster_bridge.gate.gate import Gate
from comity.dagster_bridge.gate.governed_step import GovernedStep
from comity.dagster_bridge.gate.verified_read import Reader
from comity.dagster_bridge.gate.written import Written, records_of, say_left_out, written_metadata
from comity.dagster_bridge.io_managers.given_away import say_given_away
from comity.dagster_bridge.io_managers.governed_write import NewVersion, WrittenVersion, write_versions
from comity.dagster_bridge.io_managers.partner_copies import (
    NOT_PUBLISHED,
    Copied,
    CopyFailedError,
    say_refused,
)
from comity.dagster_bridge.ungoverned_tests import in_test
from comity.node.client import NodeClient, NodeError, PermittedOutput, RefusalForm, TermForm
from comity.node.client.connections import HOME_VARIABLE
from comity.protocol.errors import ConfigError
from comity.steps.node_access.governed_assets import read_governed_assets
from comity.steps.node_access.node_place import NodePlace, node_place
from comity.steps.permits.obligations import changes_values, withheld_groups
from comity.steps.storage.declared import Declared
from comity.steps.storage.file_system import make_private
from comity.steps.storage.files import FileError, FileMissingError
from comity.steps.storage.input_asset import Found, InputAsset, finish_recorded
from comity.steps.storage.port import (
    TOGETHER_BYTES,
    TOGETHER_MAX,
    Measured,
    Prepared,
    Reversibility,
    Slot,
    Storage,
)
from comity.steps.storage.unpromoted import IN_PLACE, kept_in, sample_of
from comity.steps.tables.formats import UnwritableError

if TYPE_CHECKING:
    # Loading definitions must not cost the import of pandas and pyarrow: what needs them imports them.
    from comity.steps.permits.restriction import Restricted

VERSIONS_KEPT: Final = 2
VERSIONS_MAX: Final = 1_000

COLUMNS: Final = "columns"
"""Metadata of an input, as Dagster's IO managers for databases have it: the columns that the step reads."""
MISSING_ALLOWED: Final = "allow_missing_partitions"
"""Metadata of an input, as Dagster's IO managers for files have it: partitions that do not exist yet are left out."""

_INTERMEDIATE: Final = ".intermediate"
"""Folder below the store's own folder, for values that pass between the ops of a graph. They are no assets, and
Dagster's IO manager keeps them."""

T = TypeVar("T")

Publish: TypeAlias = Callable[[NodeClient, Any, WrittenVersion], Copied]
"""Gives partners copies of a prepared version, if the node says that they may have them."""


@dataclass(frozen=True, slots=True)
class _Written(Written):
    """One partition that was written."""

    copied: Copied = NOT_PUBLISHED
    """The outcome for the copies for partners."""


@dataclass(frozen=True, slots=True)
class _New:
    """One partition that is about to be written."""

    version: NewVersion[Any]
    restricted: Restricted | None
    """As in `_Written`."""
    copied: Sequence[Copied]
    """As in `_Written`, once it is published."""


class GovernedIOManager(dg.ConfigurableIOManager):
    """Keeps tables in a store of versions. A subclass says which store."""

    home: str = Field(
        default="", description=f"The node's home, if not {HOME_VARIABLE}; for reads outside of runs."
    )
    versions: int = Field(
        default=VERSIONS_KEPT,
        description="Versions before the newest that are kept of each governed asset, to be put back.",
        ge=0,
        le=VERSIONS_MAX,
    )
    group_readable: bool = Field(
        default=False, description="Whether the group of the folder can read the tables. Others never can."
    )

    _written_kind: ClassVar[type]
    """The type that a function returns if it has written its table itself."""

    @property
    def reversibility(self) -> Reversibility:
        """Whether this IO manager can put back the version before one that was found wrong (see `KeepsVersions`)."""
        return "versioned" if self.versions else "swap"

    def holds(self, kind: type, permitted: PermittedOutput) -> bool:
        """Whether values of a class may be tables, or tables by partition (see `BindsContent`)."""
        from comity.steps.tables.data_frames import Wanted

        if issubclass(kind, self._written_kind):
            return changes_values(permitted) or not withheld_groups(permitted)
        wanted = Wanted.of(kind, None)
        is_table = wanted.kind is not None or hasattr(kind, "__arrow_c_stream__")
        return is_table or (wanted.by_partition and bool(permitted.partition))

    def are_tables(self, value: object, partitions: Sequence[str]) -> bool:
        """Whether a value is kept in the store: a table, or tables by partition (see `BindsContent`)."""
        from comity.steps.tables.arrow import gives_table

        several = _mapping(value)
        if any(partitions) and several:
            return all(self.are_tables(each, ()) for each in several.values())
        return len(partitions) > 1 or gives_table(value) or isinstance(value, self._written_kind)

    def beside(self, instance: dg.DagsterInstance) -> dg.IOManager:
        """The IO manager that keeps other values than tables (see `BindsContent`)."""
        manager: dg.IOManager = PickledValues(instance).manager
        return manager

    def before_work(self, key: dg.AssetKey, outputs: Sequence[PermittedOutput], way: str) -> None:
        """Check that the permitted outputs of an asset can be written (see `BindsContent`).

        Raises:
            WriteRefused: the store has no place for an output, or this version cannot meet an obligation of its permit.
        """
        from comity.steps.permits.obligations import require_known

        name = "/".join(key.path)
        try:
            storage = self._storage(way)
            slots = [Slot(tuple(key.path), output.partition) for output in outputs]
            storage.require_place(*slots)
            for output, slot in zip(outputs, slots, strict=True):
                require_known(output.obligations)
                if way == "staged":
                    self._publication(output, slot)
        except UnwritableError as exc:
            raise refused_locally(WriteRefused, f"{name} is not made: {exc}", [exc.cause]) from exc
        except (FileError, ConfigError) as exc:
            raise _unusable(WriteRefused, f"{name} is not made", exc) from exc

    def handle_output(self, context: dg.OutputContext, obj: object) -> None:
        """Write an output within its permit.

        Raises:
            GovernanceFailure: the permit does not allow it, or it cannot be brought within the permit.
        """
        if not context.has_asset_key:
            self._intermediate().handle_output(context, obj)
            return
        asset = context.asset_key.path
        name = "/".join(asset)
        partitioned = context.has_asset_partitions
        partitions = tuple(str(key) for key in context.asset_partition_keys) if partitioned else ()
        step = self._step(context.step_context, name)
        judged = step if step is not None and step.judged else None
        pickled = PickledValues(context.step_context.instance)
        if not self.are_tables(obj, partitions):
            # The gate holds the value to its permit, and records it.
            pickled.write(context, obj)
            return
        try:
            values = _values(context, name, obj, partitions)
            if judged is None:
                self._write_ungoverned({Slot(tuple(asset), each): value for each, value in values.items()})
                pickled.forget(context)
                return
            written = self._write(judged, context, values)
            pickled.forget(context)
        except UnwritableError as exc:
            answer = judged.answer if judged is not None else None
            raise refused_locally(WriteRefused, f"{name} is not written: {exc}", [exc.cause], answer) from exc
        except CopyFailedError as exc:
            raise _unusable(WriteRefused, f"{name} is made, but partners do not get it yet", exc) from exc
        except (FileError, ConfigError) as exc:
            raise _unusable(WriteRefused, f"{name} is not written", exc) from exc
        say_left_out(context.log, name, written.values())
        metadata = written_metadata(judged, written)
        copied = [each.copied for each in written.values()]
        metadata |= say_given_away(context.log, [each.given for each in copied])
        form = RefusalForm(context.run_id, context.step_context.step.key, [name], "")
        metadata |= say_refused(context.log, judged.client, form, chain(*(each.refused for each in copied)))
        if len(written) > 1:
            # The records of all would be in the event of each.
            own = {each: records_of({each: made}) for each, made in written.items()}
            say_of_partitions(context.step_context, context.asset_key, own)
        context.add_output_metadata(metadata)  # pyright: ignore[reportUnknownMemberType]

    def load_input(self, context: dg.InputContext) -> object:
        """Verify an input, then parse it.

        Raises:
            GovernanceFailure: the step may not go on, or the input is not admitted. It is not parsed.
        """
        if not context.has_asset_key:
            return self._intermediate().load_input(context)
        shown = context.asset_key.to_user_string()
        try:
            return self._load(context)
        except UnwritableError as exc:
            raise refused_locally(ReadRefused, f"{shown} is not read: {exc}", [exc.cause]) from exc
        except FileMissingError as exc:
            raise missing(f"{shown} is not read: {exc}", shown) from exc
        except (FileError, ConfigError) as exc:
            raise _unusable(ReadRefused, f"{shown} is not read", exc) from exc

    def kept(self, context: dg.InputContext) -> Measured:
        """The version of one partition that is in its place, whether or not a record vouches for it.

        Raises:
            FileError: there is none, or it cannot be read.
        """
        from comity.steps.tables.arrow import column_names

        upstream = context.upstream_output
        asset = self._input(context.asset_key, upstream.definition_metadata if upstream is not None else {})
        (partition,) = partitions_in(context)
        found = asset.find(partition)
        table: Any = self._parsed(asset, found)
        return Measured(found.digest, found.size, self._media_type(found), len(table), column_names(table))

    # What a store is

    def _media_type(self, found: Found[Any]) -> str:
        """The media type of a version. It says whether the digest covers the bytes of a file, or a table."""
        raise NotImplementedError

    def _storage(self, way: str) -> Storage[Any, Any]:
        """The store for a way of working: for `staged` the store of the assets themselves, otherwise a separate one."""
        raise NotImplementedError

    def _folder(self) -> Path:
        """The organization's own folder that the store is in."""
        raise NotImplementedError

    def _put(self, storage: Any, slot: Slot, prepared: Any) -> None:
        """Put a version of an asset that no policy covers in its place."""
        raise NotImplementedError

    def _table_written(self, written: Any) -> object:
        """The table that a function has written itself."""
        raise NotImplementedError

    def _input(self, key: dg.AssetKey, metadata: Mapping[str, Any]) -> InputAsset[Any]:
        """An asset that is to be read, by its definition's metadata."""
        raise NotImplementedError

    def _expecting(self, asset: InputAsset[Any], partitions: Sequence[str]) -> InputAsset[Any]:
        """The asset, prepared for reading several partitions in this order."""
        del partitions
        return asset

    def _parsed(self, asset: InputAsset[Any], found: Found[Any]) -> object:
        """The table that was read, of Arrow or of pandas."""
        raise NotImplementedError

    def _publication(self, permitted: PermittedOutput, slot: Slot) -> Publish | None:
        """The function that gives partners a copy of a version; None if the asset is not published."""
        del permitted, slot
        return None

    def _admitted(self, reader: Reader, asset: InputAsset[Any], partition: str, found: Found[Any]) -> None:
        """Called with each version that the node has admitted."""

    # What every store is used for

    def _write_ungoverned(self, values: Mapping[Slot, object]) -> None:
        from comity.steps.tables.batches import returned
        from comity.steps.tables.data_frames import kind_of, marked

        storage = self._storage(IN_PLACE)
        new = (
            (
                slot,
                storage.adopt(value)
                if isinstance(value, self._written_kind)
                else storage.prepare(marked(returned(value), kind_of(value))),
            )
            for slot, value in values.items()
        )
        for some in _portions(new, lambda each: each[1]):
            with storage.together() as store:
                for slot, prepared in some:
                    self._put(store, slot, prepared)

    def _write(
        self, step: GovernedStep, context: dg.OutputContext, values: Mapping[str, object]
    ) -> dict[str, _Written]:
        """Write the partitions of an asset under the permit."""
        from comity.steps.tables.data_frames import is_lazy

        folder, key = kept_in(step.answer), context.asset_key
        storage = self._storage(folder)
        slots = [Slot(tuple(key.path), partition) for partition in values]
        self._finish_recorded(step, storage.unsettled(slots), folder)
        new = (
            self._new(
                step,
                storage,
                slot,
                values[slot.partition],
                declared_of(context.step_context, key, slot.partition),
            )
            for slot in slots
        )
        written: dict[str, _Written] = {}
        # Tables that are not lazy were all computed before the first one is written.
        lazy = any(map(is_lazy, values.values()))
        for some in _portions(new, lambda each: each.version.prepared):
            versions = [each.version for each in some]
            made = write_versions(storage, step, versions, worked=lazy or not written)
            for each, said in zip(some, made, strict=True):
                version = each.version
                written[version.slot.partition] = _Written(
                    version.permitted, each.restricted, said.actuation, next(iter(each.copied), NOT_PUBLISHED)
                )
        return written

    def _new(
        self, step: GovernedStep, storage: Storage[Any, Any], slot: Slot, value: object, declared: Declared
    ) -> _New:
        """A partition as its permit allows it, in the form that the store keeps."""
        from comity.steps.permits.restriction import restricted as within
        from comity.steps.tables.data_frames import kind_of, marked

        permitted = step.permitted(slot.name, slot.partition)
        publish = self._publication(permitted, slot) if kept_in(step.answer) == IN_PLACE else None
        is_sample = step.answer.way == "sampled"
        if is_sample:
            written = isinstance(value, self._written_kind)
            sample = sample_of(self._table_written(value) if written else value)
            value = sample if written else marked(sample, kind_of(value))
        if isinstance(value, self._written_kind):
            prepared = storage.adopt(value, permitted)
            restricted: Restricted | None = prepared.restricted
        else:
            restricted = within(value, permitted)
            table = restricted.table
            prepared = storage.prepare(table if is_sample else marked(table, kind_of(value)))
        withheld = restricted.withheld if restricted is not None else ()
        copied: list[Copied] = []

        def published(prepared: Any, made: WrittenVersion) -> None:
            if publish is not None:
                copied.append(publish(step.client, prepared, made))

        return _New(NewVersion(slot, permitted, prepared, withheld, declared, published), restricted, copied)

    def _finish_recorded(self, step: GovernedStep, slots: Sequence[Slot], folder: str) -> None:
        """Settle the staged versions of an asset before new versions are staged."""
        for slot in slots:
            asset = self._input(dg.AssetKey(slot.path), {})
            if folder != IN_PLACE:
                asset = asset.apart(folder)
            try:
                finish_recorded(step.client, asset, slot.partition, step.answer.apart)
            except NodeError as exc:
                what = f"what was staged of {slot.words()} before cannot be verified"
                raise unanswered(WriteRefused, what, exc, step.answer) from exc

    def _load(self, context: dg.InputContext) -> object:
        from comity.steps.tables.data_frames import AS_STORED, Wanted

        step_context = _step_context(context)
        upstream = context.upstream_output
        asset = self._input(context.asset_key, upstream.definition_metadata if upstream is not None else {})
        reader = self._reader(step_context, asset.name)
        partitions = (
            [str(each) for each in context.asset_partition_keys] if context.has_asset_partitions else [""]
        )
        if not partitions:
            # A first partition that reads the one before it has no input. Dagster's own IO managers return None, too.
            return None
        options = context.definition_metadata or {}
        wanted = Wanted.of(context.dagster_type.typing_type, options.get(COLUMNS))
        if options.get(AS_STORED):
            wanted = Wanted(AS_STORED, by_partition=False, columns=None)
        pickled: Mapping[str, object] = {}
        if not reader.verifies(asset):
            instance = instance_of(context)
            pickled = PickledValues(instance).read(context) if instance is not None else {}
        left = [each for each in partitions if each not in pickled]
        tables = (
            (each, self._parsed(asset, found))
            for each, found in self._found_all(context, reader, asset, left)
        )
        if len(partitions) > 1 and wanted.is_one:
            several = {**pickled, **dict(tables)}
            return wanted.joined([several[each] for each in partitions if each in several])
        values = {**pickled, **{each: wanted.table(table) for each, table in tables}}
        if len(partitions) > 1 or (wanted.by_partition and context.has_asset_partitions):
            return {each: values[each] for each in partitions if each in values}
        return values.get(partitions[0])

    def _found_all(
        self, context: dg.InputContext, reader: Reader, asset: InputAsset[Any], partitions: Sequence[str]
    ) -> Iterator[tuple[str, Found[Any]]]:
        """The version of each partition, verified if the asset is governed."""
        asset = self._expecting(asset, partitions)
        for partition in partitions:
            try:
                if reader.verifies(asset):
                    found = reader.admitted(asset, partition)
                    self._admitted(reader, asset, partition, found)
                else:
                    found = asset.find(partition)
            except FileMissingError:
                if not partition or not (context.definition_metadata or {}).get(MISSING_ALLOWED):
                    raise
                context.log.warning("Comity: %s is not there yet, and is left out.", asset.words(partition))
            else:
                yield partition, found

    def _reader(self, context: StepExecutionContext | None, asset: str) -> Reader:
        if context is not None:
            step = self._step(context, asset)
            gate = gate_of(context.op_def)
            if isinstance(gate, Gate):
                return Reader(gate, step, self._home(), gate.stated(context))
        return Reader(gate=None, step=None, home=self._home())

    def _step(self, context: StepExecutionContext, name: str) -> GovernedStep | None:
        """The step with its permit. Returns None if the asset may be written ungoverned.

        Raises:
            GovernanceFailure: the step may not go on.
        """
        gate = gate_of(context.op_def)
        if isinstance(gate, Gate):
            return gate.step(context)
        if in_test(context):
            return None
        governed = read_governed_assets(self._home())
        if governed is None or governed.name([name]):
            raise refused_locally(
                WriteRefused,
                f"{name} may be governed and these definitions are not: pass them through govern(defs)",
                [TermForm("definitions_not_governed")],
            )
        return None

    def _home(self) -> NodePlace | None:
        return node_place(self.home)

    def _intermediate(self) -> dg.IOManager:
        # It holds whole values, as no permit has restricted them yet.
        folder = self._folder() / _INTERMEDIATE
        make_private(folder)
        return values_in(folder)


def _mapping(value: object) -> Mapping[object, object]:
    """A value that maps something; otherwise an empty mapping."""
    return cast("Mapping[object, object]", value) if isinstance(value, Mapping) else {}


def _portions(new: Iterable[T], prepared: Callable[[T], Prepared]) -> Iterator[list[T]]:
    """Group versions that are written at the cost of one. Groups stay small, because other processes wait meanwhile."""
    some: list[T] = []
    size = 0
    for each in new:
        some.append(each)
        size += prepared(each).size
        if len(some) == TOGETHER_MAX or size >= TOGETHER_BYTES:
            yield some
            some, size = [], 0
    if some:
        yield some


def _values(
    context: dg.OutputContext, name: str, obj: object, partitions: Sequence[str]
) -> Mapping[str, object]:
    """Map each partition to the value to write.

    For several partitions, a function returns such a mapping itself, or one table that `partition_expr` splits.

    Raises:
        UnwritableError: the table cannot be split.
    """
    from comity.steps.tables.arrow import gives_table
    from comity.steps.tables.columns import split

    values = {str(key): value for key, value in _mapping(obj).items()}
    if values and set(values) <= set(partitions):
        return values
    if len(partitions) <= 1:
        return {partitions[0] if partitions else "": obj}
    if gives_table(obj):
        step, key = context.step_context, context.asset_key
        belongs = {partition: declared_of(step, key, partition).belongs for partition in partitions}
        if all(belongs.values()):
            return split(obj, belongs)
    raise refused_locally(
        WriteRefused,
        f"{name} is made for {len(partitions)} partitions at once: return a dict of its tables by partition, or one"
        f" table, and name the column that tells the partition of a row in the asset's metadata {PARTITION_EXPR!r}",
        [TermForm("partitions_not_mapped", {"asset": name})],
    )


def _step_context(context: dg.InputContext) -> StepExecutionContext | None:
    """The step that reads. If a step's function loads an asset itself, this is the current step."""
    try:
        return context.step_context
    except DagsterInvariantViolationError:
        return current_step()


def _unusable(kind: type[GovernanceFailure], what: str, exc: FileError | ConfigError) -> GovernanceFailure:
    return refused_locally(kind, f"{what}: {exc}", [TermForm("file_unusable", message=str(exc))])
