"""Loads a partner's shared asset for a Dagster step, and splits a returned value into the tables that partners get."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Final, cast

import dagster as dg

from comity.dagster_bridge.gate.failures import InputMissing
from comity.dagster_bridge.gate.governed_step import GovernedStep
from comity.dagster_bridge.introspection.asset_facts import SHARED, declared_of
from comity.dagster_bridge.introspection.internals import StepExecutionContext
from comity.dagster_bridge.introspection.project_io_managers import is_default_manager, partitions_in
from comity.dagster_bridge.introspection.step_facts import metadata_in, name_in
from comity.node.client import CodedReason
from comity.steps.lifecycle.errors import ReadRefused, missing, refusing
from comity.steps.project_stores.stored_content import DATA
from comity.steps.storage.interfaces import FileMissingError, words_of
from comity.steps.tables.formats import UnwritableError, as_sentence, is_spark

COLUMNS: Final = "columns"
"""Metadata of an input, as Dagster's IO managers for databases have it: the columns that the step reads."""
MISSING_ALLOWED: Final = "allow_missing_partitions"
"""Metadata of an input, as Dagster's IO managers for files have it: partitions that do not exist yet are left out."""


def load_partners(
    step: GovernedStep | None,
    manager: Any,
    context: dg.InputContext,
    key: dg.AssetKey,
    from_location: Callable[[], object],
) -> object:
    """Load a partner's asset from the location that the project names. Without one, it comes from its writer.

    So does a shared asset that has no copy in the project's exchange.
    """
    name, metadata = name_in(context.step_context, key), metadata_in(context.step_context, key)
    if _has_location(manager, context, name, metadata):
        try:
            return from_location()
        except InputMissing:
            if SHARED not in metadata:
                raise
    return _load_shared(step, manager, context, name)


def _has_location(manager: Any, context: dg.InputContext, name: str, metadata: Mapping[str, Any]) -> bool:
    if DATA in metadata:
        return True
    if hasattr(manager, "has_location_for"):
        return bool(manager.has_location_for(name))
    if SHARED in metadata:
        return False
    return not is_default_manager(manager, context.step_context.instance)


def _load_shared(step: GovernedStep | None, manager: Any, context: dg.InputContext, name: str) -> object:
    """Fetch, verify and parse the partitions of an input. Raises: StepError: the step does not get them."""
    from comity.steps.storage.files.store import PARTNER_BYTES_MAX, Files

    if step is None:
        text = (
            f"{name} is fetched from the partner's node, which sends it only to steps that are covered by a"
            " policy."
        )
        raise ReadRefused(text, [CodedReason("fetch_needs_permit", message=text)])
    partitions = list(partitions_in(context))
    files = Files(".", partner_bytes_max=getattr(manager, "partner_bytes_max", PARTNER_BYTES_MAX))

    def tables() -> Iterable[tuple[str, object]]:
        shared = step.shared_input(name, partitions, files.partner_bytes_max)
        for partition in partitions:
            try:
                yield partition, files.parsed(step.read(shared, partition), partners=True)
            except FileMissingError as exc:
                if not partition or not (context.definition_metadata or {}).get(MISSING_ALLOWED):
                    hint = f" To skip missing partitions, set {MISSING_ALLOWED} in the input's metadata."
                    raise missing(
                        f"Cannot read {name}: {as_sentence(exc)}{hint if partition else ''}", name
                    ) from exc
                context.log.warning(
                    "Comity: Skipping %s, which is not available yet.", words_of(name, partition)
                )

    with refusing(ReadRefused, f"Cannot read {name}", step.answer):
        return input_value(context, partitions, tables(), step) if partitions else None


def input_value(
    context: dg.InputContext,
    partitions: Sequence[str],
    tables: Iterable[tuple[str, object]],
    step: GovernedStep | None,
    others: Mapping[str, object] | None = None,
) -> object:
    """The tables of an input in the type that its function wants. `others` are the partitions that are no tables."""
    from comity.steps.tables.data_frames import AS_STORED, RequestedTableType, kept_in_memory

    options = context.definition_metadata or {}
    wanted = RequestedTableType.of(context.dagster_type.typing_type, options.get(COLUMNS))
    if options.get(AS_STORED):
        wanted = RequestedTableType(AS_STORED, by_partition=False, columns=None)

    def loaded(table: object) -> object:
        return kept_in_memory(table) if step is not None and step.has_sealed else table

    if len(partitions) > 1 and wanted.is_one:
        by_key = {**(others or {}), **dict(tables)}
        return loaded(wanted.joined([by_key[key] for key in partitions if key in by_key]))
    values = {**(others or {}), **{key: loaded(wanted.table(table)) for key, table in tables}}
    if len(partitions) > 1 or (wanted.by_partition and context.has_asset_partitions):
        return {key: values[key] for key in partitions if key in values}
    return values.get(partitions[0])


def shared_tables(
    context: StepExecutionContext, key: dg.AssetKey, value: object, partitions: Sequence[str]
) -> tuple[object, Mapping[str, object]]:
    """The value for a project's IO manager, and its table in each partition. A value without tables has none."""
    from comity.steps.tables.arrow import gives_table
    from comity.steps.tables.column_checks import split
    from comity.steps.tables.column_values import read_twice

    if is_spark(type(value)):
        return value, {}
    table, value = read_twice(value)
    if issubclass(type(table), Mapping) and any(partitions):
        parts = cast("Mapping[object, object]", table)
        return value, {str(partition): part for partition, part in parts.items() if gives_table(part)}
    if not gives_table(table):
        return value, {}
    if len(partitions) == 1:
        return value, {partitions[0]: table}
    belongs = {partition: declared_of(context, key, partition).belongs for partition in partitions}
    try:
        return value, split(table, belongs) if all(belongs.values()) else {}
    except UnwritableError:
        return value, {}
