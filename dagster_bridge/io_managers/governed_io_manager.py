"""Writes and loads for both of Comity's IO managers: several or missing partitions, `columns`, values besides tables.

On write, the IO manager removes what the permit withholds. The store then puts the version in place at once, with the
records that prove its lineage. On read, the IO manager hashes the content, has the node verify it, and only then parses
it. It parses exactly the content that was hashed.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from inspect import signature
from pathlib import Path
from typing import Any, ClassVar, Final, TypeVar, cast, overload

import dagster as dg
from pydantic import Field

from comity.dagster_bridge.gate.failures import as_failures
from comity.dagster_bridge.gate.gate import Gate
from comity.dagster_bridge.gate.governed_step import GovernedStep
from comity.dagster_bridge.gate.output_metadata import (
    copies_metadata,
    records_of,
    say_left_out,
    written_metadata,
)
from comity.dagster_bridge.gate.shared_tables import MISSING_ALLOWED, input_value
from comity.dagster_bridge.introspection.asset_facts import (
    PARTITION_EXPR,
    asset_name,
    declared_of,
    is_partners,
)
from comity.dagster_bridge.introspection.internals import (
    DagsterInvariantViolationError,
    StepExecutionContext,
    add_partition_metadata,
    current_step,
    gate_of,
    pickling_manager,
)
from comity.dagster_bridge.introspection.project_io_managers import (
    PickledValueStore,
    instance_of,
    partitions_in,
)
from comity.dagster_bridge.io_managers.sealed_values import SealedValue, opened_value, sealed_value
from comity.dagster_bridge.ungoverned_tests import in_test
from comity.node.client import CodedReason, NodeClient, PermittedOutput
from comity.node.client.connections import HOME_VARIABLE
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.name_escaping import with_article
from comity.steps.enforcement.obligations import changes_values, withheld_groups
from comity.steps.lifecycle.errors import ReadRefused, WriteRefused, missing, refusing, unusable
from comity.steps.lifecycle.reading import KeyLookup, opened, verified
from comity.steps.lifecycle.saved_output import noting_append
from comity.steps.lifecycle.staged_output import StagedOutput
from comity.steps.lifecycle.step_lifecycle import StepLifecycle
from comity.steps.node_access.governed_assets import read_governed_assets
from comity.steps.node_access.node_location import NodeLocation, client_of, node_place
from comity.steps.storage.disk.asset_folder import INTERMEDIATE_FOLDER
from comity.steps.storage.disk.file_system import make_private
from comity.steps.storage.exchange.partner_copies import CopyFailedError
from comity.steps.storage.input_asset import InputAsset, StoredAsset
from comity.steps.storage.interfaces import (
    AssetPartition,
    FileError,
    FileMissingError,
    MeasuredVersion,
    Reversibility,
    StoredVersion,
    words_of,
)
from comity.steps.storage.samples_and_previews import IN_PLACE, kept_in
from comity.steps.storage.store import VERSIONS_KEPT, VERSIONS_MAX, Store
from comity.steps.tables.formats import UnwritableError

C = TypeVar("C")

KEY_OF: Final = "comity/key_of"
"""Internal. Provides the keys for sealed files when data is read outside of a run, such as for an agent's query."""


@dataclass(frozen=True, slots=True)
class AssetReader:
    """The reader of an asset: a step of a run or, without a gate, something outside of any run.

    `stated` are the inputs that the node was told about when the step asked for its permit.
    """

    gate: Gate | None
    step: GovernedStep | None
    home: NodeLocation | None
    stated: frozenset[str] = frozenset()

    def verifies(self, asset: InputAsset[Any]) -> bool:
        """Whether the bytes are verified before use.

        A partner's bytes are always verified. For the stated inputs of a step, the node has said whether to verify.
        Other inputs that a function loads, and reads outside of a run, are verified unless the node's list of governed
        assets rules the asset out.
        """
        if in_test():
            return False
        if asset.partners:
            return True
        if self.gate is not None and asset.name in self.stated:
            return self.step is not None and self.step.verifies(asset.name)
        home = self.gate.options.home if self.gate is not None else None
        governed = read_governed_assets(home or self.home)
        return governed is None or governed.name([asset.name])

    def admitted(
        self, asset: InputAsset[C], partition: str, key_of: KeyLookup | None = None
    ) -> StoredVersion[C]:
        """The version of one partition that the node admits. Raises as `verified` and `opened`."""
        if self.step is not None:
            return self.step.read(asset, partition)
        return opened(verified(self.client, asset, partition), key_of)

    def client(self) -> NodeClient:
        """Raises: ConfigError: no node is named."""
        if self.step is not None:
            return self.step.client
        if self.gate is not None:
            return self.gate.client()
        return client_of(self.home)


class GovernedIOManager(dg.ConfigurableIOManager):
    """Keeps tables in a store of versions. A subclass says which store."""

    home: str = Field(
        default="",
        description=f"Node directory to use for reads outside of a run. Defaults to `{HOME_VARIABLE}`.",
    )
    versions: int = Field(
        default=VERSIONS_KEPT,
        description="Number of previous versions of each governed asset to retain for rollbacks.",
        ge=0,
        le=VERSIONS_MAX,
    )
    group_readable: bool = Field(
        default=False,
        description=(
            "Whether the directory's group can read the tables (modes 0640 and 0750 instead of 0600 and"
            " 0700). Set the group with `chgrp` and `chmod g+s`. Existing files and directories keep their"
            " mode. Previews and intermediate op outputs remain private."
        ),
    )

    _written_kind: ClassVar[type]
    """The type that a function returns if it has written its table itself."""

    @property
    def reversibility(self) -> Reversibility:
        """Whether this IO manager can put back the version before one that was found wrong (see `KeepsVersions`)."""
        return "versioned" if self.versions else "swap"

    @overload
    def holds(self, kind: type, permitted: PermittedOutput) -> bool: ...
    @overload
    def holds(self, value: object) -> bool: ...
    def holds(self, *given: Any, **named: Any) -> bool:
        """Whether the values of a class, or one value, may be tables or tables by partition."""
        holds: Callable[..., bool] = self._holds_value if len(given) + len(named) == 1 else self._holds_kind
        return holds(*given, **named)

    def _holds_value(self, value: object) -> bool:
        return self.are_tables(value, ()) or isinstance(value, Mapping)

    def _holds_kind(self, kind: type, permitted: PermittedOutput) -> bool:
        from comity.steps.tables.data_frames import RequestedTableType

        if issubclass(kind, self._written_kind):
            return changes_values(permitted) or not withheld_groups(permitted)
        wanted = RequestedTableType.of(kind, None)
        is_table = wanted.kind is not None or hasattr(kind, "__arrow_c_stream__")
        return is_table or (wanted.by_partition and bool(permitted.partition))

    def may_hold(self, kind: type, permitted: PermittedOutput) -> bool:
        """The gate's call of `holds`. A subclass from before 0.3.0 can judge only values."""
        judges_values = "value" in signature(self.holds).parameters
        return self._holds_kind(kind, permitted) if judges_values else self.holds(kind, permitted)

    def are_tables(self, value: object, partitions: Sequence[str]) -> bool:
        """Whether a value is kept in the store: a table, or tables by partition (see `BindsContent`)."""
        from comity.steps.tables.arrow import gives_table

        tables = _mapping(value)
        if any(partitions) and tables:
            return all(self.are_tables(table, ()) for table in tables.values())
        return len(partitions) > 1 or gives_table(value) or isinstance(value, self._written_kind)

    def has_location_for(self, name: str) -> bool:
        """Whether it reads a partner's asset from an exchange. Otherwise the gate fetches it from its writer."""
        return self._store().has_location_for(name)

    def described(self, value: object) -> object:
        """The tables of a returned value, also those that the function has written itself."""
        return self._store().described(value)

    def beside(self, instance: dg.DagsterInstance) -> dg.IOManager:
        """The IO manager that keeps other values than tables (see `BindsContent`)."""
        manager: dg.IOManager = PickledValueStore(instance).manager
        return manager

    @overload
    def before_work(
        self, course: StepLifecycle, key: dg.AssetKey, outputs: Sequence[PermittedOutput]
    ) -> None: ...
    @overload
    def before_work(self, key: dg.AssetKey, outputs: Sequence[PermittedOutput], way: str) -> None: ...
    def before_work(self, *given: Any, **named: Any) -> None:
        """Check that the permitted outputs of an asset can be written, in a step or on a way of working.

        Raises:
            WriteRefused: the store has no place for an output, or this version cannot meet an obligation of its permit.
        """
        has_way = "way" in named or any(isinstance(argument, str) for argument in given)
        check: Callable[..., None] = self._check_way if has_way else self._check_step
        check(*given, **named)

    def prepare_step(
        self, course: StepLifecycle, key: dg.AssetKey, outputs: Sequence[PermittedOutput]
    ) -> None:
        """The gate's call of `before_work`. A subclass from before 0.3.0 gets the arguments that it knows."""
        if "way" in signature(self.before_work).parameters:
            self.before_work(key, outputs, kept_in(course.answer))
            self._check_step(course, key, outputs)
        else:
            self.before_work(course, key, outputs)

    def _check_step(
        self, course: StepLifecycle, key: dg.AssetKey, outputs: Sequence[PermittedOutput]
    ) -> None:
        with refusing(WriteRefused, f"Cannot materialize {'/'.join(key.path)}", None):
            slots = [AssetPartition(tuple(key.path), output.partition) for output in outputs]
            course.require_place(self._store(), slots)

    @as_failures()
    def _check_way(self, key: dg.AssetKey, outputs: Sequence[PermittedOutput], way: str) -> None:
        with refusing(WriteRefused, f"Cannot materialize {'/'.join(key.path)}", None):
            slots = [AssetPartition(tuple(key.path), output.partition) for output in outputs]
            self._store().require_place(way, slots, outputs)

    @as_failures()
    def handle_output(self, context: dg.OutputContext, obj: object) -> None:
        """Write an output within its permit.

        Raises:
            GovernanceFailure: the permit does not allow it, or it cannot be brought within the permit.
        """
        if not context.has_asset_key:
            graph = _step_of_op(context.step_context)
            self._intermediate().handle_output(context, sealed_value(graph, obj) if graph else obj)
            return
        asset = context.asset_key.path
        name = "/".join(asset)
        partitions = partitions_in(context) if context.has_asset_partitions else ()
        step = self._step(context.step_context, name)
        judged = step if step is not None and step.has_permit else None
        pickled = PickledValueStore(context.step_context.instance)
        if not self.are_tables(obj, partitions):
            if judged is not None and judged.seals(name):
                returned = with_article(type(obj).__name__)
                text = (
                    f"The policy requires {name} to be sealed, but only tables can be sealed, and the"
                    f" asset's function returned {returned}."
                )
                raise WriteRefused(text, [CodedReason("store_not_sealing", message=text)], judged.answer)
            # The gate holds the value to its permit, and records it.
            pickled.write(context, obj)
            return
        try:
            values = _values_by_partition(context, name, obj, partitions)
            tables = {AssetPartition(tuple(asset), partition): value for partition, value in values.items()}
            if judged is None:
                self._store().write_ungoverned(tables, _find_preview(context.step_context) or IN_PLACE)
                pickled.forget(context)
                return
            output = StagedOutput(
                judged,
                self._store(),
                tables,
                lambda slot: declared_of(context.step_context, context.asset_key, slot.partition),
            )
            with closing(output), noting_append(judged):
                written = output.write()
            if not judged.answer.apart or judged.unbound.previews == "allow":
                # Otherwise, the pickled value is production's.
                pickled.forget(context)
        except UnwritableError as exc:
            answer = judged.answer if judged is not None else None
            raise WriteRefused(f"{name} was not written: {exc}", [exc.cause], answer) from exc
        except CopyFailedError as exc:
            raise unusable(
                WriteRefused, f"{name} was materialized, but has not been copied to partners yet", exc
            ) from exc
        except (FileError, ConfigError) as exc:
            raise unusable(WriteRefused, f"{name} was not written", exc) from exc
        say_left_out(context.log, name, written)
        metadata = written_metadata(judged, written) | copies_metadata(judged, context, name, written)
        if len(written) > 1:
            # The records of all would be in the event of each.
            records = {version.slot.partition: records_of([version]) for version in written}
            add_partition_metadata(context.step_context, context.asset_key, records)
        context.add_output_metadata(metadata)  # pyright: ignore[reportUnknownMemberType]

    @as_failures()
    def load_input(self, context: dg.InputContext) -> object:
        """Verify an input, then parse it.

        Raises:
            GovernanceFailure: the step may not go on, or the input is not admitted. It is not parsed.
        """
        if not context.has_asset_key:
            value = self._intermediate().load_input(context)
            if isinstance(value, SealedValue):
                return opened_value(_step_of_op(context.step_context), value)
            return value
        shown = context.asset_key.to_user_string()
        with refusing(ReadRefused, f"Cannot read {shown}", None):
            try:
                return self._load(context)
            except FileMissingError as exc:
                raise missing(f"Cannot read {shown}: {exc}", shown) from exc

    def kept(self, context: dg.InputContext) -> MeasuredVersion:
        """The version of one partition that is in its place, whether or not a record vouches for it.

        If it has a `seal`, its digest is only the word of the file.

        Raises:
            FileError: there is none, or it cannot be read.
        """
        from comity.steps.tables.arrow import column_names

        store = self._store()
        asset = _input(store, context)
        (partition,) = partitions_in(context)
        stored = asset.find(partition)
        if stored.sealed is not None:
            return MeasuredVersion(stored.digest, stored.size, stored.media_type, seal=stored.sealed[0].seal)
        table: Any = store.parsed(stored, partners=asset.partners)
        return MeasuredVersion(
            stored.digest,
            stored.size,
            stored.media_type,
            len(table),
            column_names(table),
            salted=stored.salted,
        )

    def _store(self) -> Store:
        """The store that the options describe."""
        raise NotImplementedError

    def _folder(self) -> Path:
        """The organization's own folder that the store is in."""
        raise NotImplementedError

    def _admitted(
        self, reader: AssetReader, asset: InputAsset[Any], partition: str, version: StoredVersion[Any]
    ) -> None:
        """Called with each version that the node has admitted."""

    def _load(self, context: dg.InputContext) -> object:
        step_context = _step_context(context)
        store = self._store()
        asset = _input(store, context)
        reader = self._reader(step_context, asset.name)
        partitions = list(partitions_in(context))
        if not partitions:
            # A first partition that reads the one before it has no input. Dagster's own IO managers return None, too.
            return None
        pickled: Mapping[str, object] = {}
        if not reader.verifies(asset):
            instance = instance_of(context)
            pickled = PickledValueStore(instance).read(context) if instance is not None else {}
        left = [key for key in partitions if key not in pickled]
        tables = (
            (key, store.parsed(version, partners=asset.partners))
            for key, version in self._find_versions(context, reader, asset, left)
        )
        return input_value(context, partitions, tables, reader.step, pickled)

    def _find_versions(
        self, context: dg.InputContext, reader: AssetReader, asset: InputAsset[Any], partitions: Sequence[str]
    ) -> Iterator[tuple[str, StoredVersion[Any]]]:
        """The version of each partition, verified if the asset is governed."""
        options = context.definition_metadata or {}
        asset = asset.expecting(partitions) if isinstance(asset, StoredAsset) else asset
        for partition in partitions:
            try:
                if reader.verifies(asset):
                    version = reader.admitted(asset, partition, options.get(KEY_OF))
                    self._admitted(reader, asset, partition, version)
                else:
                    version = _find_ungoverned(asset, partition, _find_preview(_step_context(context)))
            except FileMissingError:
                if not partition or not options.get(MISSING_ALLOWED):
                    raise
                context.log.warning(
                    "Comity: Skipping %s, which is not available yet.", words_of(asset.name, partition)
                )
            else:
                yield partition, version

    def _reader(self, context: StepExecutionContext | None, asset: str) -> AssetReader:
        if context is not None:
            step = self._step(context, asset)
            gate = gate_of(context.op_def)
            if isinstance(gate, Gate):
                return AssetReader(gate, step, self._home(), gate.stated(context))
        return AssetReader(gate=None, step=None, home=self._home())

    def _step(self, context: StepExecutionContext, name: str) -> GovernedStep | None:
        """The gate's step, as `Gate.step`. Without a gate, an asset that may be governed raises `WriteRefused`.

        Returns None if the asset may be used ungoverned, as in a project's tests.
        """
        gate = gate_of(context.op_def)
        if isinstance(gate, Gate):
            return gate.step(context)
        if in_test(context):
            return None
        governed = read_governed_assets(self._home())
        if governed is None or governed.name([name]):
            raise WriteRefused(
                f"{name} may be covered by a policy, but these definitions were not passed to govern(defs)."
                " Without that call, a run cannot get a permit or the keys for sealed assets.",
                [CodedReason("definitions_not_governed")],
            )
        return None

    def _home(self) -> NodeLocation | None:
        return node_place(self.home)

    def _intermediate(self) -> dg.IOManager:
        # It holds whole values, as no permit has restricted them yet.
        folder = self._folder() / INTERMEDIATE_FOLDER
        make_private(folder)
        return pickling_manager(folder)


def _step_of_op(context: StepExecutionContext) -> GovernedStep | None:
    gate = gate_of(context.op_def)
    return gate.step(context) if isinstance(gate, Gate) else None


def _find_preview(context: StepExecutionContext | None) -> str:
    """Return the preview that a step runs in, or an empty string if there is none."""
    if context is None or in_test(context):
        return ""
    gate = gate_of(context.op_def)
    return gate.resolve_options(context).preview if isinstance(gate, Gate) else ""


def _find_ungoverned(asset: InputAsset[Any], partition: str, preview: str) -> StoredVersion[Any]:
    """Return the preview's own version of an ungoverned table if there is one, and production's otherwise."""
    if preview and isinstance(asset, StoredAsset):
        with suppress(FileMissingError):
            return asset.apart(preview).find(partition)
    return asset.find(partition)


def _input(store: Store, context: dg.InputContext) -> InputAsset[Any]:
    """The asset that an input names, by the metadata of its definition."""
    upstream, key = context.upstream_output, context.asset_key
    metadata: Mapping[str, Any] = upstream.definition_metadata if upstream is not None else {}
    return store.input(asset_name(key, metadata), key.path, partners=is_partners(metadata))


def _mapping(value: object) -> Mapping[object, object]:
    return cast("Mapping[object, object]", value) if isinstance(value, Mapping) else {}


def _values_by_partition(
    context: dg.OutputContext, name: str, obj: object, partitions: Sequence[str]
) -> Mapping[str, object]:
    """Map each partition to the value to write.

    For several partitions, a function returns such a mapping itself, or one table that `partition_expr` splits.

    Raises:
        UnwritableError: the table cannot be split.
    """
    from comity.steps.tables.arrow import gives_table
    from comity.steps.tables.column_checks import split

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
    raise WriteRefused(
        f"{name} is being materialized for {len(partitions)} partitions at once, but Comity cannot split the"
        " returned value by partition. Either return a dict that maps each partition key to a table, or"
        f" return one table and specify its partition column in the asset's {PARTITION_EXPR!r} metadata.",
        [CodedReason("partitions_not_mapped", {"asset": name})],
    )


def _step_context(context: dg.InputContext) -> StepExecutionContext | None:
    """The step that reads. If a step's function loads an asset itself, this is the current step."""
    try:
        return context.step_context
    except DagsterInvariantViolationError:
        return current_step()
