"""Finds where an asset is stored, from its IO manager or `comity/data` metadata, and hashes the stored content.

The module also validates the `govern` options for unverifiable data (`unbound_reads` and `unbound_writes`), and
prevents sealed data from being stored unencrypted when it is passed between ops.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Any, Literal, Protocol, TypeAlias, get_args, runtime_checkable

import dagster as dg

from comity.dagster_bridge.introspection.internals import StepExecutionContext
from comity.dagster_bridge.introspection.project_io_managers import (
    get_partition_paths,
    list_context_partitions,
)
from comity.node.client import CodedReason, PermittedOutput, StepResponse
from comity.protocol.errors import ConfigError
from comity.steps.engines.table import Table
from comity.steps.lifecycle.errors import WriteRefused
from comity.steps.lifecycle.step_lifecycle import StepLifecycle
from comity.steps.project_stores.stored_content import (
    DATA,
    UNREAD,
    DataLocation,
    measure_loaded_value,
    measure_path,
)
from comity.steps.storage.input_asset import InputAsset
from comity.steps.storage.interfaces import MeasuredVersion

UnboundReads: TypeAlias = Literal["refuse", "declared", "allow"]
UnboundWrites: TypeAlias = Literal["refuse", "recorded", "allow"]
PreviewWrites: TypeAlias = Literal["refuse", "allow"]


@dataclass(frozen=True, slots=True)
class UnhashedDataOptions:
    """The `govern` options that control what governed steps may read and write outside of Comity's own stores.

    Attributes:
        reads: When a step may use unverified data: `refuse` (never), `declared` (only assets that the step depends on
            without loading them), or `allow` (always).
        writes: When a step may write data without a content hash: `refuse` (never), `recorded` (only if a record can
            state that there is no hash), or `allow` (even without a record).
        previews: With `refuse`, a preview may write only through Comity's IO managers, because other stores would
            overwrite production data. Use `allow` if the project gives its previews separate stores.

    Raises:
        `ConfigError`: for any other value, so that it is never mistaken for a permission.
    """

    reads: UnboundReads = "declared"
    writes: UnboundWrites = "recorded"
    previews: PreviewWrites = "refuse"

    def __post_init__(self) -> None:
        for name, value, kind in (
            ("unbound_reads", self.reads, UnboundReads),
            ("unbound_writes", self.writes, UnboundWrites),
            ("preview_writes", self.previews, PreviewWrites),
        ):
            if value not in get_args(kind):
                raise ConfigError(
                    f"Invalid value {value!r} for {name}. Expected one of:"
                    f" {', '.join(map(repr, get_args(kind)))}."
                )


@runtime_checkable
class VerifyingIOManager(Protocol):
    """The interface of Comity's IO managers, which enforce the permit on write and verify data on read.

    Each of these IO managers has a store for tables, and delegates non-tabular values to a fallback IO manager.

    - `may_hold` checks whether the table store may accept values of a type.
    - `are_tables` checks whether the table store accepts a specific value.
    - `beside` returns the fallback IO manager.
    - `prepare_step` is called before the step's function runs, and raises if an asset's permitted outputs can't be
      stored.
    - `kept` describes the version that is currently stored, and `read_stored` also returns its table.
    - `open_input` returns the store's handle for an input.
    """

    def load_input(self, context: dg.InputContext) -> object: ...

    def may_hold(self, kind: type, permitted: PermittedOutput) -> bool: ...

    def are_tables(self, value: object, partitions: Sequence[str]) -> bool: ...

    def described(self, value: object) -> object: ...

    def beside(self, instance: dg.DagsterInstance) -> dg.IOManager: ...

    def prepare_step(
        self, course: StepLifecycle, key: dg.AssetKey, outputs: Sequence[PermittedOutput]
    ) -> None: ...

    def kept(self, context: dg.InputContext) -> MeasuredVersion: ...

    def open_input(self, context: dg.InputContext) -> InputAsset[Any]: ...

    def read_stored(self, context: dg.InputContext) -> tuple[MeasuredVersion, object]: ...


def get_output_manager(context: StepExecutionContext, output_name: str) -> object:
    """Return the IO manager that receives an output's value, or `None` if the output has no value."""
    output = context.op_def.output_def_named(output_name)
    if output.dagster_type.is_nothing:
        return None
    return getattr(context.resources, output.io_manager_key)


def describe_output_writer(context: StepExecutionContext, output_name: str) -> str:
    """Return a phrase for error messages that says whether an output is written by its function or its IO manager."""
    manager = get_output_manager(context, output_name)
    if manager is None or isinstance(manager, VerifyingIOManager):
        return "its function (which returns no value)"
    return f"its IO manager ({type(manager).__name__})"


def require_sealed_between_ops(context: StepExecutionContext, response: StepResponse) -> None:
    """Raise `WriteRefused` if a step that handles sealed data would store an intermediate value unencrypted.

    Only Comity's IO managers and Dagster's in-memory IO manager may receive values that are passed between such ops.
    """
    if not response.sealed and not response.sealed_inputs:
        return
    for output in context.step.step_outputs:
        if output.properties.asset_key or output.properties.asset_check_key:
            continue
        manager = get_output_manager(context, output.name)
        if manager is not None and not isinstance(manager, VerifyingIOManager | dg.InMemoryIOManager):
            text = (
                f"Step {context.step.key} handles sealed data, but {describe_output_writer(context, output.name)} would"
                f" store output {output.name} unencrypted. Use GovernedFilesIOManager or dg.mem_io_manager"
                " for that output."
            )
            raise WriteRefused(text, [CodedReason("store_not_sealing", message=text)], response)


def measure_with_manager(
    manager: Any, context: dg.InputContext, should_hash: Callable[[], object] = lambda: True
) -> tuple[MeasuredVersion, object]:
    """Hash one partition as an IO manager stores it, and return the hash details and the loaded value.

    Files are hashed as raw bytes, so that nothing is parsed before it is verified. For a file, the placeholder `UNREAD`
    is therefore returned instead of a value. A Spark DataFrame is hashed only if the `should_hash` callback returns
    true.

    Raises:
        Exception: whatever the IO manager raises if it can't load the value.
    """
    files = get_partition_paths(manager, context)
    if files is not None:
        (path,) = (files[partition] for partition in list_context_partitions(context))
        try:
            return measure_path(path), UNREAD
        except FileNotFoundError:
            raise
        except OSError:
            # Some object store IO managers have credentials that their path objects lack.
            pass
    return measure_loaded_value(manager.load_input(context), should_hash)


def find_declared_location(
    name: str, metadata: Mapping[str, Any], by_pattern: Mapping[str, DataLocation]
) -> DataLocation | None:
    """Return an asset's declared data location, from its metadata or else from the first matching pattern.

    Raises `ConfigError` if the metadata value is not a table, a path, or a function.
    """
    location = metadata.get(DATA)
    if location is None:
        return next(
            (candidate for pattern, candidate in by_pattern.items() if fnmatchcase(name, pattern)), None
        )
    if isinstance(location, (dg.TextMetadataValue, dg.PathMetadataValue)):
        location = location.value
    if not isinstance(location, (str, Path, Table)) and not callable(location):
        raise ConfigError(
            f"Invalid {DATA} metadata on {name}: expected a comity.Table, a path, or a function, got"
            f" {location!r:.80}."
        )
    return location


def find_declared_table(
    name: str, metadata: Mapping[str, Any], by_pattern: Mapping[str, DataLocation]
) -> Table | None:
    """Return an asset's declared `comity.Table`, or `None` if its location is something else or is invalid.

    An invalid location is reported when the asset's step runs.
    """
    with contextlib.suppress(ConfigError):
        location = find_declared_location(name, metadata, by_pattern)
        return location if isinstance(location, Table) else None
    return None
