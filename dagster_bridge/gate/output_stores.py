"""Finds an asset's IO manager or `comity/data`, validates `unbound_*`, and refuses sealed data in clear between ops.

It also hashes the content that an IO manager keeps.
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
from comity.steps.storage.interfaces import MeasuredVersion

UnboundReads: TypeAlias = Literal["refuse", "declared", "allow"]
UnboundWrites: TypeAlias = Literal["refuse", "recorded", "allow"]
PreviewWrites: TypeAlias = Literal["refuse", "allow"]


@dataclass(frozen=True, slots=True)
class UnhashedDataOptions:
    """The data that governed steps may read and write outside of Comity's own stores.

    Attributes:
        reads: `refuse`; `declared`, assets that the step only depends on and does not load; or `allow`, everything.
        writes: `refuse`; `recorded`, if a record can say that it names no content; or `allow`, also without a record.
        previews: `refuse`: a preview writes with Comity's IO managers alone, because other stores would replace
            production's data; or `allow`, if the project gives its previews stores of their own.

    Raises:
        ConfigError: another value. It must not count as a permission.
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
    """An IO manager that keeps to the permit on write and verifies on read.

    `may_hold` says whether its own store may keep values of a class, and `are_tables` whether it keeps a value.
    `beside` is the IO manager that keeps other values. `prepare_step` is called with the permitted outputs of an asset
    before the step's function, and raises an error if there is no place for them. `kept` is what is there now.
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


def get_output_manager(context: StepExecutionContext, output_name: str) -> object:
    """The IO manager that receives an output's value; None if there is none."""
    output = context.op_def.output_def_named(output_name)
    if output.dagster_type.is_nothing:
        return None
    return getattr(context.resources, output.io_manager_key)


def describe_output_writer(context: StepExecutionContext, output_name: str) -> str:
    """The writer of an output, in words."""
    manager = get_output_manager(context, output_name)
    if manager is None or isinstance(manager, VerifyingIOManager):
        return "its function (which returns no value)"
    return f"its IO manager ({type(manager).__name__})"


def require_sealed_between_ops(context: StepExecutionContext, response: StepResponse) -> None:
    """Raise `WriteRefused` if a step has sealed data, and would store a value for another op in clear.

    Only Comity's IO managers and Dagster's IO manager for memory may get such a value.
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
    """The content of one partition as an IO manager keeps it, and its value, or `UNREAD`.

    Values in files are hashed as bytes, so nothing is parsed before it is verified. `hashes` is as in `measure_loaded_value`.

    Raises:
        Exception: whatever the IO manager raises if it cannot load the value.
    """
    files = get_partition_paths(manager, context)
    if files is not None:
        (path,) = (files[partition] for partition in list_context_partitions(context))
        try:
            return measure_path(path), UNREAD
        except FileNotFoundError:
            raise
        except OSError:
            # Some managers of object stores have credentials that their paths do not have.
            pass
    return measure_loaded_value(manager.load_input(context), should_hash)


def find_declared_location(
    name: str, metadata: Mapping[str, Any], by_pattern: Mapping[str, DataLocation]
) -> DataLocation | None:
    """The declared place of an asset's data: by its metadata, or else by the first pattern that matches.

    Raises `ConfigError` if the metadata name neither a table, nor a path, nor a function.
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
    """The table that is declared for an asset; None if it has another place, or a wrong one, which its step reports."""
    with contextlib.suppress(ConfigError):
        location = find_declared_location(name, metadata, by_pattern)
        return location if isinstance(location, Table) else None
    return None
