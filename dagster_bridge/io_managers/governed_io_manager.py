"""The write and load logic shared by Comity's file and DuckDB IO managers.

This module handles multiple or missing partitions, column selection, and non-tabular values.

On write, the IO manager removes whatever the permit withholds. The store then atomically commits the version and the
records that prove its lineage.

On read, the IO manager hashes the content and has the node verify the hash. Only then is the content parsed, from
exactly the data that was hashed.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, ClassVar, Final, cast

import dagster as dg
from pydantic import Field

from comity.dagster_bridge.gate.failures import raise_as_dagster_failures
from comity.dagster_bridge.gate.gate import Gate
from comity.dagster_bridge.gate.governed_step import GovernedStep
from comity.dagster_bridge.gate.output_metadata import (
    build_materialization_metadata,
    build_record_id_metadata,
    build_summary_metadata,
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
from comity.steps.lifecycle.versions import NewVersion
from comity.steps.node_access.governed_assets import read_governed_assets
from comity.steps.node_access.node_location import NodeLocation, create_node_client, find_configured_node
from comity.steps.node_access.retrying_client import with_worker_retries
from comity.steps.storage.disk.asset_folder import INTERMEDIATE_FOLDER
from comity.steps.storage.disk.file_system import create_private_folder
from comity.steps.storage.exchange.partner_copies import CopyFailedError
from comity.steps.storage.input_asset import InputAsset, StoredAsset, find_accepted_version
from comity.steps.storage.interfaces import (
    AssetPartition,
    FileError,
    FileMissingError,
    MeasuredVersion,
    Reversibility,
    StoredVersion,
    describe_asset_partition,
)
from comity.steps.storage.samples_and_previews import IN_PLACE
from comity.steps.storage.store import DEFAULT_RETAINED_VERSIONS, VERSIONS_MAX, Store
from comity.steps.tables.formats import UnwritableError

KEY_PROVIDER: Final = "comity/key_of"
"""Internal. Provides the keys for sealed files when data is read outside of a run, such as for an agent's query."""
CONTENT_CHECK: Final = "comity/content_check"
"""Internal. Verifies a digest and size in a process that has no access to the node, such as for an agent's query."""
PREVIEW: Final = "comity/preview"
"""Internal. The preview whose version `read_stored` returns, if that preview has one."""


@dataclass(frozen=True, slots=True)
class AssetReader:
    """The code that is reading an asset: either a step in a Dagster run, or code outside of any run.

    Attributes:
        gate: The permit check that `govern` installed on the step, or `None` outside of a run.
        declared_inputs: The inputs that the step listed when it requested its permit.
    """

    gate: Gate | None
    step: GovernedStep | None
    home: NodeLocation | None
    declared_inputs: frozenset[str] = frozenset()

    def should_verify(self, asset: InputAsset[Any]) -> bool:
        """Check whether an asset's content must be verified against its record before use.

        - A partner's asset is always verified.
        - An input that is listed in the step's intent is verified if the node's decision says so.
        - Any other asset is verified unless the node reports it as ungoverned, in the list of governed assets that the
          node keeps. This case covers inputs that the intent doesn't list, and code that runs outside of a Dagster run.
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

    def read_verified_version[C](
        self, asset: InputAsset[C], partition: str, key_of: KeyLookup | None = None
    ) -> StoredVersion[C]:
        """Return a partition's stored version after the node has verified it, decrypting the version if it is sealed.

        Raises an error if verification or decryption fails.
        """
        if self.step is not None:
            return self.step.read_input(asset, partition)
        return decrypt_version(read_verified_version(self.get_client, asset, partition), key_of)

    def get_client(self) -> NodeClient:
        """Return a client for the reader's node, or raise `ConfigError` if no node is configured."""
        if self.step is not None:
            return self.step.client
        if self.gate is not None:
            return self.gate.get_waiting_client()
        return with_worker_retries(create_node_client(self.home))


class GovernedIOManager(dg.ConfigurableIOManager):
    """The base class for IO managers that store tables in a versioned store. Each subclass provides the store."""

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
    """The type that a function returns if it has written its table directly."""

    @property
    def reversibility(self) -> Reversibility:
        """Whether this IO manager can restore the previous version after a version is invalidated."""
        return "versioned" if self.versions else "swap"

    def may_hold(self, kind: type, permitted: PermittedOutput) -> bool:
        """Check whether values of a type may be tables, or dicts that map partitions to tables."""
        from comity.steps.tables.data_frames import RequestedTableType

        if issubclass(kind, self._written_kind):
            return has_value_obligations(permitted) or not find_unverifiable_count_obligations(permitted)
        requested_type = RequestedTableType.from_annotation(kind, None)
        is_table = requested_type.kind is not None or hasattr(kind, "__arrow_c_stream__")
        return is_table or (requested_type.by_partition and bool(permitted.partition))

    def are_tables(self, value: object, partitions: Sequence[str]) -> bool:
        """Check whether a value belongs in this IO manager's store, because it is a table or a dict of tables."""
        from comity.steps.tables.arrow import is_table_source

        tables = _as_mapping(value)
        if any(partitions) and tables:
            return all(self.are_tables(table, ()) for table in tables.values())
        return len(partitions) > 1 or is_table_source(value) or isinstance(value, self._written_kind)

    def has_location_for(self, name: str) -> bool:
        """Check whether this IO manager reads a partner's asset from an exchange.

        If it doesn't, Comity fetches the asset from the partner's node.
        """
        return self._build_store().has_location_for(name)

    def described(self, value: object) -> object:
        """Load the tables that an asset's function wrote directly, in place of the references that it returned.

        For example, a `WrittenFile` in the function's result is replaced with the table in that file.
        """
        return self._build_store().resolve_written_tables(value)

    def beside(self, instance: dg.DagsterInstance) -> dg.IOManager:
        """Return the IO manager that stores non-tabular values on behalf of this IO manager."""
        manager: dg.IOManager = PickledValueStore(instance).manager
        return manager

    def prepare_step(
        self, course: StepLifecycle, key: dg.AssetKey, outputs: Sequence[PermittedOutput]
    ) -> None:
        """Check, before a step runs, that an asset's permitted outputs can be written.

        Raises:
            WriteRefused: if the store has no location for an output, or this version of Comity can't meet an obligation
                in the permit.
        """
        with translate_store_errors(WriteRefused, f"Cannot materialize {'/'.join(key.path)}", None):
            slots = [AssetPartition(tuple(key.path), output.partition) for output in outputs]
            course.require_writable_store(self._build_store(), slots)

    @raise_as_dagster_failures()
    def handle_output(self, context: dg.OutputContext, obj: object) -> None:
        """Apply the permit to an output and write the result.

        Raises:
            GovernanceFailure: if the permit doesn't allow the output, or the output can't be made to comply with it.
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
            # The gate applies the permit to this value and records it.
            pickled.write(context, obj)
            return
        try:
            values = _split_by_partition(context, name, obj, partitions)
            tables = {AssetPartition(tuple(asset), partition): value for partition, value in values.items()}
            if permitted_step is None:
                store = self._build_store()
                folder = _find_preview(context.step_context) or IN_PLACE
                store.write_ungoverned(tables, folder)
                if folder == IN_PLACE:
                    store.primary_storage.warn_about_leftover_data(
                        next(iter(tables)), partial(context.log.warning, "Comity: %s")
                    )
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
                # Otherwise, the pickled value belongs to production.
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
            _add_metadata_per_partition(context, written)
        context.add_output_metadata(metadata)  # pyright: ignore[reportUnknownMemberType]

    @raise_as_dagster_failures()
    def load_input(self, context: dg.InputContext) -> object:
        """Verify an input against its record, and then parse it.

        Raises:
            GovernanceFailure: if the step may not continue, or the input fails verification. The input is not parsed.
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
        """Return the digest, size, and columns of a partition's current version, whether or not it matches a record.

        A sealed version is not decrypted. The result then has its `seal` field set, and the digest is an unverified
        value read from the encrypted file.

        Raises:
            `FileError`: if the version doesn't exist or can't be read.
        """
        return self.read_stored(context)[0]

    def open_input(self, context: dg.InputContext) -> InputAsset[Any]:
        """Return the store's handle for an input, through which a step can verify it without parsing it."""
        return _resolve_input_asset(self._build_store(), context)

    def read_stored(self, context: dg.InputContext) -> tuple[MeasuredVersion, object]:
        """Return what `kept` returns, together with the unverified table, which is `None` if it is sealed."""
        from comity.steps.tables.arrow import get_column_names

        store = self._build_store()
        asset = _resolve_input_asset(store, context)
        (partition,) = list_context_partitions(context)
        stored = _find_ungoverned_version(
            asset, partition, (context.definition_metadata or {}).get(PREVIEW, "")
        )
        if stored.sealed is not None:
            return MeasuredVersion(
                stored.digest, stored.size, stored.media_type, seal=stored.sealed[0].seal
            ), None
        table: Any = store.parse_version(stored, partners=asset.partners)
        return MeasuredVersion(
            stored.digest,
            stored.size,
            stored.media_type,
            len(table),
            get_column_names(table),
            salted=stored.salted,
        ), table

    def _build_store(self) -> Store:
        """Build the table store that this IO manager's configuration describes."""
        raise NotImplementedError

    def _get_base_folder(self) -> Path:
        """Return the directory in which this IO manager stores your organization's own data."""
        raise NotImplementedError

    def _on_version_verified(
        self, reader: AssetReader, asset: InputAsset[Any], partition: str, version: StoredVersion[Any]
    ) -> None:
        """Handle a version that the node has just verified. This hook does nothing by default."""

    def _load_asset(self, context: dg.InputContext) -> object:
        step_context = _get_step_context(context)
        store = self._build_store()
        asset = _resolve_input_asset(store, context)
        reader = self._build_reader(step_context, asset.name)
        partitions = list(list_context_partitions(context))
        if not partitions:
            # A first partition that depends on its predecessor has no input. Dagster's own IO managers also return
            # None.
            return None
        pickled: Mapping[str, object] = {}
        if CONTENT_CHECK not in (context.definition_metadata or {}) and not reader.should_verify(asset):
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
        """Yield the stored version of each partition, verified if the asset is governed."""
        options = context.definition_metadata or {}
        asset = asset.with_expected_reads(partitions) if isinstance(asset, StoredAsset) else asset
        for partition in partitions:
            try:
                if CONTENT_CHECK in options:
                    version = find_accepted_version(
                        asset, partition, lambda found: options[CONTENT_CHECK](found.digest, found.size)
                    )
                    version = decrypt_version(version, options.get(KEY_PROVIDER))
                elif reader.should_verify(asset):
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
        """Return the current op's `GovernedStep`, or `None` if the op may use the asset without one, as in tests.

        Raises:
            WriteRefused: if a policy may cover the asset, but the definitions were not passed to `govern`.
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
        # The directory is private because it contains whole values that no permit has restricted yet.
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
    """Return the version of an ungoverned table to read.

    A step in a preview gets the preview's own version if one exists. Otherwise, the result is production's version.
    """
    if preview and isinstance(asset, StoredAsset):
        with suppress(FileMissingError):
            return asset.with_isolated_storage(preview).read_current(partition)
    return asset.read_current(partition)


def _resolve_input_asset(store: Store, context: dg.InputContext) -> InputAsset[Any]:
    """Return the store's handle for the asset that an input refers to, based on the asset's definition metadata."""
    upstream = context.upstream_output
    key = context.asset_key
    metadata: Mapping[str, Any] = upstream.definition_metadata if upstream is not None else {}
    return store.get_input_asset(get_asset_id(key, metadata), key.path, partners=is_partner_asset(metadata))


def _as_mapping(value: object) -> Mapping[object, object]:
    return cast("Mapping[object, object]", value) if isinstance(value, Mapping) else {}


def _split_by_partition(
    context: dg.OutputContext, name: str, obj: object, partitions: Sequence[str]
) -> Mapping[str, object]:
    """Map each partition key to the value to write for it.

    For multiple partitions, a function returns either such a mapping, or a single table that is split by
    `partition_expr`.

    Raises:
        `UnwritableError`: if the table can't be split.
    """
    from comity.steps.tables.arrow import is_table_source
    from comity.steps.tables.column_checks import split_into_partitions

    values = {str(key): value for key, value in _as_mapping(obj).items()}
    if values and set(values) <= set(partitions):
        return values
    if len(partitions) <= 1:
        return {partitions[0] if partitions else "": obj}
    if is_table_source(obj):
        step = context.step_context
        key = context.asset_key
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
    """Return the context of the step that is loading an input, or `None` outside of a run.

    If a step's function loads an asset directly, this is the currently running step.
    """
    try:
        return context.step_context
    except DagsterInvariantViolationError:
        return get_current_step()


def _add_metadata_per_partition(context: dg.OutputContext, written: Sequence[NewVersion]) -> None:
    """Give each partition's event its own summary and record ID, instead of those of all partitions."""
    metadata = {
        version.slot.partition: build_summary_metadata([version]) | build_record_id_metadata([version])
        for version in written
    }
    add_partition_metadata(context.step_context, context.asset_key, metadata)
