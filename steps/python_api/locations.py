"""Chooses the location of each asset in `comity.step`, and reads and writes the assets in Comity's stores.

The other location types are imported only when an asset needs them, because each step may run in a new process.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

from comity.node.client import CodedReason, NodeError
from comity.node.client.local_node import EXTERNAL_DOMAIN, LOCAL_ENVIRONMENT, LocalNode
from comity.node.client.step_schemas import DatasetLocation
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.name_escaping import has_member_prefix
from comity.steps.lifecycle.default_store import DEFAULT_STORE, StoreOrPath, resolve_store_option
from comity.steps.lifecycle.errors import WriteRefused, build_input_missing_error, build_node_access_error
from comity.steps.lifecycle.staged_output import StagedOutput
from comity.steps.lifecycle.step_lifecycle import StepLifecycle
from comity.steps.lifecycle.versions import NewVersion
from comity.steps.node_access.asset_names import is_own_asset
from comity.steps.node_access.governed_assets import read_governed_assets
from comity.steps.node_access.node_location import NodeLocation
from comity.steps.python_api.assets import Asset
from comity.steps.python_api.location_base import AssetLocation
from comity.steps.storage.declared_columns import DeclaredColumns
from comity.steps.storage.files.named_file import NamedFileStore
from comity.steps.storage.files.store import Files
from comity.steps.storage.input_asset import InputAsset
from comity.steps.storage.interfaces import StoredVersion
from comity.steps.storage.store import Store
from comity.steps.tables.data_frames import convert_to_kind, get_default_table_kind, snapshot_table
from comity.steps.tables.formats import FORMATS

log = logging.getLogger("comity")


class StoreLocation(AssetLocation):
    """The location of an asset in one of Comity's stores, which stage each version before committing it."""

    def __init__(self, asset: Asset, store: Store) -> None:
        super().__init__(asset)
        self._store = store
        self._output: StagedOutput | None = None
        self._ungoverned: Any = None

    @property
    def store(self) -> Store:
        return self._store

    def to_input_asset(self, lifecycle: StepLifecycle, *, loads: bool) -> InputAsset[Any]:
        del lifecycle, loads
        return self._store.get_input_asset(self.name, self.asset.slot.path, partners=self.is_partner_asset)

    def parse_version(self, version: StoredVersion[Any]) -> object:
        return self._store.parse_version(version, partners=self.is_partner_asset)

    def find_dataset(self) -> DatasetLocation | None:
        return self._store.primary_storage.get_dataset_location(self.asset.slot) if self.asset.file else None

    def require_writable(self, lifecycle: StepLifecycle) -> None:
        lifecycle.require_writable_store(self._store, [self.asset.slot])

    def write(self, lifecycle: StepLifecycle, table: object) -> None:
        if not lifecycle.has_permit:
            table_copy = (
                table
                if self._store.is_written_table(table)
                else convert_to_kind(snapshot_table(table), get_default_table_kind(table))
            )
            self._ungoverned = self._store.prepare_ungoverned(table_copy)
            return
        declared = DeclaredColumns(subject=self.asset.subject)
        store = self._store
        if isinstance(store, NamedFileStore):
            permitted = lifecycle.require_permitted_output(self.name, self.asset.partition)
            store = store.with_retention_for(lifecycle.response, permitted)
        self._output = StagedOutput(lifecycle, store, {self.asset.slot: table}, lambda _: declared)
        self._output.prepare_result()

    def verify(self, lifecycle: StepLifecycle) -> NewVersion | None:
        del lifecycle
        if self._output is None:
            return None
        self._output.check()
        return next((version for version in self._output.versions if version.problem is not None), None)

    def commit(self, lifecycle: StepLifecycle) -> NewVersion | None:
        if self._output is None:
            storage = self._store.primary_storage
            with storage.open_batch() as batch:
                batch.write_ungoverned(self.asset.slot, self._ungoverned)
            storage.warn_about_leftover_data(self.asset.slot, lifecycle.client.warn)
            return None
        self._output.record()
        return self._output.versions[0]

    def discard_output(self) -> None:
        output = self._output
        self._output = None
        self._ungoverned = None
        if output is not None:
            with closing(output):
                output.discard()


class PartnerNodeLocation(AssetLocation):
    """The location of a partner's asset that is fetched from the partner's node.

    The size of the fetched table is limited. If the constructor's `limits` argument is a `comity.Files` store, the
    limit is that store's `partner_bytes_max`. For any other store, the default limit applies.
    """

    def __init__(self, asset: Asset, limits: Store) -> None:
        super().__init__(asset)
        self._files = limits if isinstance(limits, Files) else Files(DEFAULT_STORE)

    def to_input_asset(self, lifecycle: StepLifecycle, *, loads: bool) -> InputAsset[Any]:
        del loads
        return lifecycle.open_shared_input(self.name, [self.asset.partition], self._files.partner_bytes_max)

    def parse_version(self, version: StoredVersion[Any]) -> object:
        return self._files.parse_version(version, partners=True)

    def write(self, lifecycle: StepLifecycle, table: object) -> None:
        del lifecycle, table
        raise ConfigError(f"Cannot write {self.name}, because it is a partner's asset.")

    def commit(self, lifecycle: StepLifecycle) -> NewVersion | None:
        del lifecycle
        raise ConfigError(f"Cannot write {self.name}, because it is a partner's asset.")

    def discard_output(self) -> None:
        """Do nothing, because a partner's asset is never an output."""


def resolve_locations(
    inputs: Sequence[Asset], outputs: Sequence[Asset], store: StoreOrPath | None, node: NodeLocation | None
) -> tuple[list[AssetLocation], list[AssetLocation]]:
    """Return the locations of a step's inputs and the locations of its outputs.

    With a local node that enforces a policy, all outputs are stored in that node's directory.

    Raises:
        `ConfigError`: if the step has no assets, several outputs share a file, or an output has `load` without `save`.
        `InputMissing`: if a local node is used and there are no sample rows for a partner's asset.
    """
    if not inputs and not outputs:
        raise ConfigError("A step must have at least one input or output.")
    files = [Path(asset.file).resolve() for asset in outputs if asset.file is not None]
    if len(set(files)) < len(files):
        raise ConfigError(
            "Several outputs use the same file. Specify a separate file for each output and partition."
        )
    for asset in outputs:
        if asset.load is not None and asset.save is None:
            raise ConfigError(f"Output {asset.name} specifies `load` without `save`. Add a `save` function.")
    default = resolve_store_option(store)
    if isinstance(node, LocalNode) and node.ruled:
        from comity.steps.python_api.unstaged_locations import LocalNodeLocation

        input_locations = [_resolve_local_node_input(asset, default, node) for asset in inputs]
        if tables := [output.table for output in outputs if output.table is not None]:
            text = (
                "A local node that enforces a policy stores all results in its own directory. It cannot"
                f" write to {tables[0]}, which may contain production data."
            )
            raise WriteRefused(text, [CodedReason("preview_not_apart", {"realm": LOCAL_ENVIRONMENT})])
        return input_locations, [LocalNodeLocation(asset, node.data_dir) for asset in outputs]
    input_locations = [_resolve_input_location(asset, default, node) for asset in inputs]
    return input_locations, [_create_location(asset, default, inputs) for asset in outputs]


def _resolve_input_location(asset: Asset, default: Store, node: NodeLocation | None) -> AssetLocation:
    location = _create_location(asset, default)
    if not location.is_partner_asset or location.store is None:
        return location
    if location.store.has_location_for(asset.name):
        return location
    # The step reads the list of governed assets again later, and reports the error then.
    with suppress(ConfigError):
        try:
            location.is_partner_asset = not is_own_asset(asset.name, read_governed_assets(node))
        except NodeError as exc:
            raise build_node_access_error(f"Cannot look up {asset.name}", exc) from exc
    return PartnerNodeLocation(asset, location.store) if location.is_partner_asset else location


def _create_location(asset: Asset, default: Store, inputs: Sequence[Asset] = ()) -> AssetLocation:
    if asset.table is not None:
        from comity.steps.python_api.engine_location import EngineTableLocation

        return EngineTableLocation(asset, asset.table, inputs)
    if asset.load is not None:
        from comity.steps.python_api.unstaged_locations import LoadSaveLocation

        return LoadSaveLocation(asset, asset.load)
    return StoreLocation(asset, asset.resolve_store(default))


def _resolve_local_node_input(asset: Asset, default: Store, node: LocalNode) -> AssetLocation:
    """Return the location of an input for a step that uses a local node.

    A local node has records only for assets that were produced under it, so other inputs are read without verification.
    For a partner's asset, the step reads a local file of sample rows instead of the partner's data.
    """
    from comity.steps.python_api.unstaged_locations import LocalNodeLocation

    if has_member_prefix(asset.name):
        samples = [node.samples_dir / f"{asset.name}.{file_format}" for file_format in FORMATS]
        sample = next((file for file in samples if file.is_file()), None)
        if sample is None:
            text = (
                f"{asset.name} is a partner's asset, which can be read only through your organization's"
                f" node. To develop without that node, put sample rows in {samples[-1]} (or a .parquet file"
                " with the same name)."
            )
            raise build_input_missing_error(text, asset.name)
        location = _create_location(Asset(asset.name, partition=asset.partition, file=sample), default)
    elif (location := LocalNodeLocation(asset, node.data_dir)).file.is_file():
        return location
    else:
        location = _create_location(asset, default)
    log.warning(
        "Comity: %s was not produced under the local node, so it is read without verification, and no data"
        " classes are inherited from it.",
        asset.name,
    )
    location.name = f"{EXTERNAL_DOMAIN}/{location.name}"
    location.is_partner_asset = False
    return location
