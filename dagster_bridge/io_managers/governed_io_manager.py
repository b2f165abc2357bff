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

from comity.dagster_bridge.gate.failures import raise_as_dagster_failures
from comity.dagster_bridge.gate.gate import Gate
from comity.dagster_bridge.gate.governed_step import GovernedStep
from comity.dagster_bridge.gate.output_metadata import (
    build_materialization_metadata,
    build_record_id_metadata,
    log_withheld_data,
    report_partner_copies,
)
from comity.dagster_bridge.gate.shared_tables import ALLOW_MISSING_PARTITIONS, assemble_input_value
from comity.dagster_bridge.introspection.asset_facts import (
    PARTITION_EXPR,
    get_asset_id,
    is_partner_asset,
    read_column_declarations,
)
from comity.dagster_bridge.introspection.internals import (
    DagsterInvariantViolationError,
    StepExecutionContext,
    add_partition_metadata,
    create_pickle_io_manager,
    get_current_step,
    get_op_gate,
)
from comity.dagster_bridge.introspection.project_io_managers import (
    PickledValueStore,
    get_dagster_instance,
    list_context_partitions,
)
from comity.dagster_bridge.io_managers.sealed_values import (
    SealedValue,
    decrypt_intermediate_value,
    encrypt_intermediate_value,
)
from comity.dagster_bridge.ungoverned_tests import is_in_test_mode
from comity.node.client import CodedReason, NodeClient, PermittedOutput
from comity.node.client.connections import HOME_VARIABLE
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.name_escaping import add_indefinite_article
from comity.steps.enforcement.obligations import find_unverifiable_count_obligations, has_value_obligations
from comity.steps.lifecycle.errors import (
    ReadRefused,
    WriteRefused,
    build_input_missing_error,
    build_store_error,
    translate_store_errors,
)
from comity.steps.lifecycle.reading import KeyLookup, decrypt_version, read_verified_version
from comity.steps.lifecycle.saved_output import mark_errors_after_append
from comity.steps.lifecycle.staged_output import StagedOutput
from comity.steps.lifecycle.step_lifecycle import StepLifecycle
from comity.steps.node_access.governed_assets import read_governed_assets
from comity.steps.node_access.node_location import NodeLocation, create_node_client, find_configured_node
from comity.steps.storage.disk.asset_folder import INTERMEDIATE_FOLDER
from comity.steps.storage.disk.file_system import create_private_folder
from comity.steps.storage.exchange.partner_copies import CopyFailedError
from comity.steps.storage.input_asset import InputAsset, StoredAsset
from comity.steps.storage.interfaces import (
    AssetPartition,
    FileError,
    FileMissingError,
    MeasuredVersion,
    Reversibility,
    StoredVersion,
    describe_asset_partition,
)
from comity.steps.storage.samples_and_previews import IN_PLACE, get_output_folder
from comity.steps.storage.store import DEFAULT_RETAINED_VERSIONS, VERSIONS_MAX, Store
from comity.steps.tables.formats import UnwritableError

C = TypeVar("C")

KEY_PROVIDER: Final = "comity/key_of"
"""Internal. Provides the keys for sealed files when data is read outside of a run, such as for an agent's query."""


@dataclass(frozen=True, slots=True)
class AssetReader:
    """The reader of an asset: a step of a run or, without a gate, something outside of any run.

    `stated` are the inputs that the node was told about when the step asked for its permit.
    """

    gate: Gate | None
    step: GovernedStep | None
    home: NodeLocation | None
    declared_inputs: frozenset[str] = frozenset()

    def should_verify(self, asset: InputAsset[Any]) -> bool:
        """Whether the bytes are verified before use.

        A partner's bytes are always verified. For the stated inputs of a step, the node has said whether to verify.
        Other inputs that a function loads, and reads outside of a run, are verified unless the node's list of governed
        assets rules the asset out.
        """
        if is_in_test_mode():
            return False
        if asset.partners:
            return True
        if self.gate is not None and asset.name in self.declared_inputs:
            return self.step is not None and self.step.should_verify_input(asset.name)
        home = self.gate.options.home if self.gate is not None else None
        governed = read_governed_assets(home or self.home)
        return governed is None or governed.is_any_enforced([asset.name])

    def read_verified_version(
        self, asset: InputAsset[C], partition: str, key_of: KeyLookup | None = None
    ) -> StoredVersion[C]:
        """The version of one partition that the node admits. Raises as `verified` and `opened`."""
        if self.step is not None:
            return self.step.read_input(asset, partition)
        return decrypt_version(read_verified_version(self.get_client, asset, partition), key_of)

    def get_client(self) -> NodeClient:
        """Raises: ConfigError: no node is named."""
        if self.step is not None:
            return self.step.client
        if self.gate is not None:
            return self.gate.get_client()
        return create_node_client(self.home)


class GovernedIOManager(dg.ConfigurableIOManager):
    """Keeps tables in a store of versions. A subclass says which store."""

    home: str = Field(
        default="",
        description=f"Node directory to use for reads outside of a run. Defaults to `{HOME_VARIABLE}`.",
    )
    versions: int = Field(
        default=DEFAULT_RETAINED_VERSIONS,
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
        """Whether this IO manager can put back the version before one that was found wrong (see `VersionedIOManager`)."""
        return "versioned" if self.versions else "swap"

    @overload
    def holds(self, kind: type, permitted: PermittedOutput) -> bool: ...
    @overload
    def holds(self, value: object) -> bool: ...
    def holds(self, *given: Any, **named: Any) -> bool:
        """Whether the values of a class, or one value, may be tables or tables by partition."""
        holds: Callable[..., bool] = (
            self._may_be_tabular_value if len(given) + len(named) == 1 else self._may_be_tabular_type
        )
        return holds(*given, **named)

    def _may_be_tabular_value(self, value: object) -> bool:
        return self.are_tables(value, ()) or isinstance(value, Mapping)

    def _may_be_tabular_type(self, kind: type, permitted: PermittedOutput) -> bool:
        from comity.steps.tables.data_frames import RequestedTableType

        if issubclass(kind, self._written_kind):
            return has_value_obligations(permitted) or not find_unverifiable_count_obligations(permitted)
        requested_type = RequestedTableType.from_annotation(kind, None)
        is_table = requested_type.kind is not None or hasattr(kind, "__arrow_c_stream__")
        return is_table or (requested_type.by_partition and bool(permitted.partition))

    def may_hold(self, kind: type, permitted: PermittedOutput) -> bool:
        """The gate's call of `holds`. A subclass from before 0.3.0 can judge only values."""
        takes_value = "value" in signature(self.holds).parameters
        return self._may_be_tabular_type(kind, permitted) if takes_value else self.holds(kind, permitted)

    def are_tables(self, value: object, partitions: Sequence[str]) -> bool:
        """Whether a value is kept in the store: a table, or tables by partition (see `VerifyingIOManager`)."""
        from comity.steps.tables.arrow import is_table_source

        tables = _as_mapping(value)
        if any(partitions) and tables:
            return all(self.are_tables(table, ()) for table in tables.values())
        return len(partitions) > 1 or is_table_source(value) or isinstance(value, self._written_kind)

    def has_location_for(self, name: str) -> bool:
        """Whether it reads a partner's asset from an exchange. Otherwise the gate fetches it from its writer."""
        return self._build_store().has_location_for(name)

    def described(self, value: object) -> object:
        """The tables of a returned value, also those that the function has written itself."""
        return self._build_store().resolve_written_tables(value)

    def beside(self, instance: dg.DagsterInstance) -> dg.IOManager:
        """The IO manager that keeps other values than tables (see `VerifyingIOManager`)."""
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
        check: Callable[..., None] = self._check_writable_in_mode if has_way else self._check_writable_in_step
        check(*given, **named)

    def prepare_step(
        self, course: StepLifecycle, key: dg.AssetKey, outputs: Sequence[PermittedOutput]
    ) -> None:
        """The gate's call of `before_work`. A subclass from before 0.3.0 gets the arguments that it knows."""
        if "way" in signature(self.before_work).parameters:
            self.before_work(key, outputs, get_output_folder(course.response))
            self._check_writable_in_step(course, key, outputs)
        else:
            self.before_work(course, key, outputs)

    def _check_writable_in_step(
        self, lifecycle: StepLifecycle, key: dg.AssetKey, outputs: Sequence[PermittedOutput]
    ) -> None:
        with translate_store_errors(WriteRefused, f"Cannot materialize {'/'.join(key.path)}", None):
            slots = [AssetPartition(tuple(key.path), output.partition) for output in outputs]
            lifecycle.require_writable_store(self._build_store(), slots)

    @raise_as_dagster_failures()
    def _check_writable_in_mode(self, key: dg.AssetKey, outputs: Sequence[PermittedOutput], way: str) -> None:
        with translate_store_errors(WriteRefused, f"Cannot materialize {'/'.join(key.path)}", None):
            slots = [AssetPartition(tuple(key.path), output.partition) for output in outputs]
            self._build_store().require_writable(way, slots, outputs)

    @raise_as_dagster_failures()
    def handle_output(self, context: dg.OutputContext, obj: object) -> None:
        """Write an output within its permit.

        Raises:
            GovernanceFailure: the permit does not allow it, or it cannot be brought within the permit.
        """
        if not context.has_asset_key:
            graph_step = _get_governed_step(context.step_context)
            self._build_intermediate_manager().handle_output(
                context, encrypt_intermediate_value(graph_step, obj) if graph_step else obj
            )
            return
        asset = context.asset_key.path
        name = "/".join(asset)
        partitions = list_context_partitions(context) if context.has_asset_partitions else ()
        step = self._require_governed_step(context.step_context, name)
        permitted_step = step if step is not None and step.has_permit else None
        pickled = PickledValueStore(context.step_context.instance)
        if not self.are_tables(obj, partitions):
            if permitted_step is not None and permitted_step.should_seal(name):
                returned = add_indefinite_article(type(obj).__name__)
                text = (
                    f"The policy requires {name} to be sealed, but only tables can be sealed, and the"
                    f" asset's function returned {returned}."
                )
                raise WriteRefused(
                    text, [CodedReason("store_not_sealing", message=text)], permitted_step.response
                )
            # The gate holds the value to its permit, and records it.
            pickled.write(context, obj)
            return
        try:
            values = _split_by_partition(context, name, obj, partitions)
            tables = {AssetPartition(tuple(asset), partition): value for partition, value in values.items()}
            if permitted_step is None:
                self._build_store().write_ungoverned(tables, _find_preview(context.step_context) or IN_PLACE)
                pickled.delete(context)
                return
            output = StagedOutput(
                permitted_step,
                self._build_store(),
                tables,
                lambda slot: read_column_declarations(
                    context.step_context, context.asset_key, slot.partition
                ),
            )
            with closing(output), mark_errors_after_append(permitted_step):
                written = output.write()
            if not permitted_step.response.apart or permitted_step.unbound.previews == "allow":
                # Otherwise, the pickled value is production's.
                pickled.delete(context)
        except UnwritableError as exc:
            response = permitted_step.response if permitted_step is not None else None
            raise WriteRefused(f"{name} was not written: {exc}", [exc.cause], response) from exc
        except CopyFailedError as exc:
            raise build_store_error(
                WriteRefused, f"{name} was materialized, but has not been copied to partners yet", exc
            ) from exc
        except (FileError, ConfigError) as exc:
            raise build_store_error(WriteRefused, f"{name} was not written", exc) from exc
        log_withheld_data(context.log, name, written)
        metadata = build_materialization_metadata(permitted_step, written) | report_partner_copies(
            permitted_step, context, name, written
        )
        if len(written) > 1:
            # The records of all would be in the event of each.
            records = {version.slot.partition: build_record_id_metadata([version]) for version in written}
            add_partition_metadata(context.step_context, context.asset_key, records)
        context.add_output_metadata(metadata)  # pyright: ignore[reportUnknownMemberType]

    @raise_as_dagster_failures()
    def load_input(self, context: dg.InputContext) -> object:
        """Verify an input, then parse it.

        Raises:
            GovernanceFailure: the step may not go on, or the input is not admitted. It is not parsed.
        """
        if not context.has_asset_key:
            value = self._build_intermediate_manager().load_input(context)
            if isinstance(value, SealedValue):
                return decrypt_intermediate_value(_get_governed_step(context.step_context), value)
            return value
        display_name = context.asset_key.to_user_string()
        with translate_store_errors(ReadRefused, f"Cannot read {display_name}", None):
            try:
                return self._load_asset(context)
            except FileMissingError as exc:
                raise build_input_missing_error(f"Cannot read {display_name}: {exc}", display_name) from exc

    def kept(self, context: dg.InputContext) -> MeasuredVersion:
        """The version of one partition that is in its place, whether or not a record vouches for it.

        If it has a `seal`, its digest is only the word of the file.

        Raises:
            FileError: there is none, or it cannot be read.
        """
        from comity.steps.tables.arrow import get_column_names

        store = self._build_store()
        asset = _resolve_input_asset(store, context)
        (partition,) = list_context_partitions(context)
        stored = asset.read_current(partition)
        if stored.sealed is not None:
            return MeasuredVersion(stored.digest, stored.size, stored.media_type, seal=stored.sealed[0].seal)
        table: Any = store.parse_version(stored, partners=asset.partners)
        return MeasuredVersion(
            stored.digest,
            stored.size,
            stored.media_type,
            len(table),
            get_column_names(table),
            salted=stored.salted,
        )

    def _build_store(self) -> Store:
        """The store that the options describe."""
        raise NotImplementedError

    def _get_base_folder(self) -> Path:
        """The organization's own folder that the store is in."""
        raise NotImplementedError

    def _on_version_verified(
        self, reader: AssetReader, asset: InputAsset[Any], partition: str, version: StoredVersion[Any]
    ) -> None:
        """Called with each version that the node has admitted."""

    def _load_asset(self, context: dg.InputContext) -> object:
        step_context = _get_step_context(context)
        store = self._build_store()
        asset = _resolve_input_asset(store, context)
        reader = self._build_reader(step_context, asset.name)
        partitions = list(list_context_partitions(context))
        if not partitions:
            # A first partition that reads the one before it has no input. Dagster's own IO managers return None, too.
            return None
        pickled: Mapping[str, object] = {}
        if not reader.should_verify(asset):
            instance = get_dagster_instance(context)
            pickled = PickledValueStore(instance).read(context) if instance is not None else {}
        remaining = [key for key in partitions if key not in pickled]
        tables = (
            (key, store.parse_version(version, partners=asset.partners))
            for key, version in self._find_versions(context, reader, asset, remaining)
        )
        return assemble_input_value(context, partitions, tables, reader.step, pickled)

    def _find_versions(
        self, context: dg.InputContext, reader: AssetReader, asset: InputAsset[Any], partitions: Sequence[str]
    ) -> Iterator[tuple[str, StoredVersion[Any]]]:
        """The version of each partition, verified if the asset is governed."""
        options = context.definition_metadata or {}
        asset = asset.with_expected_reads(partitions) if isinstance(asset, StoredAsset) else asset
        for partition in partitions:
            try:
                if reader.should_verify(asset):
                    version = reader.read_verified_version(asset, partition, options.get(KEY_PROVIDER))
                    self._on_version_verified(reader, asset, partition, version)
                else:
                    version = _find_ungoverned_version(
                        asset, partition, _find_preview(_get_step_context(context))
                    )
            except FileMissingError:
                if not partition or not options.get(ALLOW_MISSING_PARTITIONS):
                    raise
                context.log.warning(
                    "Comity: Skipping %s, which is not available yet.",
                    describe_asset_partition(asset.name, partition),
                )
            else:
                yield partition, version

    def _build_reader(self, context: StepExecutionContext | None, asset: str) -> AssetReader:
        if context is not None:
            step = self._require_governed_step(context, asset)
            gate = get_op_gate(context.op_def)
            if isinstance(gate, Gate):
                return AssetReader(
                    gate, step, self._resolve_node_location(), gate.get_declared_inputs(context)
                )
        return AssetReader(gate=None, step=None, home=self._resolve_node_location())

    def _require_governed_step(self, context: StepExecutionContext, name: str) -> GovernedStep | None:
        """The gate's step, as `Gate.get_governed_step`. Without a gate, an asset that may be governed raises `WriteRefused`.

        Returns None if the asset may be used ungoverned, as in a project's tests.
        """
        gate = get_op_gate(context.op_def)
        if isinstance(gate, Gate):
            return gate.get_governed_step(context)
        if is_in_test_mode(context):
            return None
        governed = read_governed_assets(self._resolve_node_location())
        if governed is None or governed.is_any_enforced([name]):
            raise WriteRefused(
                f"{name} may be covered by a policy, but these definitions were not passed to govern(defs)."
                " Without that call, a run cannot get a permit or the keys for sealed assets.",
                [CodedReason("definitions_not_governed")],
            )
        return None

    def _resolve_node_location(self) -> NodeLocation | None:
        return find_configured_node(self.home)

    def _build_intermediate_manager(self) -> dg.IOManager:
        # It holds whole values, as no permit has restricted them yet.
        folder = self._get_base_folder() / INTERMEDIATE_FOLDER
        create_private_folder(folder)
        return create_pickle_io_manager(folder)


def _get_governed_step(context: StepExecutionContext) -> GovernedStep | None:
    gate = get_op_gate(context.op_def)
    return gate.get_governed_step(context) if isinstance(gate, Gate) else None


def _find_preview(context: StepExecutionContext | None) -> str:
    """Return the preview that a step runs in, or an empty string if there is none."""
    if context is None or is_in_test_mode(context):
        return ""
    gate = get_op_gate(context.op_def)
    return gate.resolve_options(context).preview if isinstance(gate, Gate) else ""


def _find_ungoverned_version(asset: InputAsset[Any], partition: str, preview: str) -> StoredVersion[Any]:
    """Return the preview's own version of an ungoverned table if there is one, and production's otherwise."""
    if preview and isinstance(asset, StoredAsset):
        with suppress(FileMissingError):
            return asset.with_isolated_storage(preview).read_current(partition)
    return asset.read_current(partition)


def _resolve_input_asset(store: Store, context: dg.InputContext) -> InputAsset[Any]:
    """The asset that an input names, by the metadata of its definition."""
    upstream, key = context.upstream_output, context.asset_key
    metadata: Mapping[str, Any] = upstream.definition_metadata if upstream is not None else {}
    return store.get_input_asset(get_asset_id(key, metadata), key.path, partners=is_partner_asset(metadata))


def _as_mapping(value: object) -> Mapping[object, object]:
    return cast("Mapping[object, object]", value) if isinstance(value, Mapping) else {}


def _split_by_partition(
    context: dg.OutputContext, name: str, obj: object, partitions: Sequence[str]
) -> Mapping[str, object]:
    """Map each partition to the value to write.

    For several partitions, a function returns such a mapping itself, or one table that `partition_expr` splits.

    Raises:
        UnwritableError: the table cannot be split.
    """
    from comity.steps.tables.arrow import is_table_source
    from comity.steps.tables.column_checks import split_into_partitions

    values = {str(key): value for key, value in _as_mapping(obj).items()}
    if values and set(values) <= set(partitions):
        return values
    if len(partitions) <= 1:
        return {partitions[0] if partitions else "": obj}
    if is_table_source(obj):
        step, key = context.step_context, context.asset_key
        partition_filters = {
            partition: read_column_declarations(step, key, partition).partition_filter
            for partition in partitions
        }
        if all(partition_filters.values()):
            return split_into_partitions(obj, partition_filters)
    raise WriteRefused(
        f"{name} is being materialized for {len(partitions)} partitions at once, but Comity cannot split the"
        " returned value by partition. Either return a dict that maps each partition key to a table, or"
        f" return one table and specify its partition column in the asset's {PARTITION_EXPR!r} metadata.",
        [CodedReason("partitions_not_mapped", {"asset": name})],
    )


def _get_step_context(context: dg.InputContext) -> StepExecutionContext | None:
    """The step that reads. If a step's function loads an asset itself, this is the current step."""
    try:
        return context.step_context
    except DagsterInvariantViolationError:
        return get_current_step()
