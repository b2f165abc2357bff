"""Loads a partner's shared asset for a Dagster step, and splits a step's output into tables to share."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Final, cast

import dagster as dg

from comity.dagster_bridge.gate.failures import InputMissing
from comity.dagster_bridge.gate.governed_step import GovernedStep
from comity.dagster_bridge.introspection.asset_facts import SHARED_KEY, read_column_declarations
from comity.dagster_bridge.introspection.internals import StepExecutionContext
from comity.dagster_bridge.introspection.project_io_managers import (
    is_default_manager,
    list_context_partitions,
)
from comity.dagster_bridge.introspection.step_facts import (
    get_asset_metadata,
    get_step_asset_id,
    is_reading_all_partitions,
)
from comity.node.client import CodedReason
from comity.node.client.problems import format_truncated_list
from comity.protocol.serialization.name_escaping import unescape_asset_names
from comity.steps.lifecycle.errors import ReadRefused, build_input_missing_error, translate_store_errors
from comity.steps.project_stores.stored_content import DATA
from comity.steps.storage.interfaces import FileMissingError, describe_asset_partition
from comity.steps.tables.formats import UnwritableError, as_sentence, is_spark_class

COLUMNS: Final = "columns"
"""The input metadata key that lists the columns that the step reads, as in Dagster's database IO managers."""
ALLOW_MISSING_PARTITIONS: Final = "allow_missing_partitions"
"""The input metadata key that allows skipping partitions that don't exist yet, as in Dagster's file-based IO managers.
"""


def load_partner_asset(
    step: GovernedStep | None,
    manager: Any,
    context: dg.InputContext,
    key: dg.AssetKey,
    from_location: Callable[[], object],
) -> object:
    """Load a partner's asset from the location that the project configures, or else from the partner's node.

    A shared asset is also fetched from the partner's node if the project's exchange has no copy of it.
    """
    name = get_step_asset_id(context.step_context, key)
    metadata = get_asset_metadata(context.step_context, key)
    if _has_location(manager, context, name, metadata):
        try:
            return from_location()
        except InputMissing:
            if SHARED_KEY not in metadata:
                raise
    return _load_shared_asset(step, manager, context, name)


def _has_location(manager: Any, context: dg.InputContext, name: str, metadata: Mapping[str, Any]) -> bool:
    if DATA in metadata:
        return True
    if hasattr(manager, "has_location_for"):
        return bool(manager.has_location_for(name))
    if SHARED_KEY in metadata:
        return False
    return not is_default_manager(manager, context.step_context.instance)


def _load_shared_asset(
    step: GovernedStep | None, manager: Any, context: dg.InputContext, name: str
) -> object:
    """Fetch a shared asset's partitions from the partner's node, then verify and parse them.

    Raises:
        `StepError`: if the step can't get the partitions.
    """
    from comity.steps.storage.files.store import PARTNER_BYTES_MAX, Files

    if step is None:
        text = (
            f"{name} is fetched from the partner's node, which sends it only to steps that are covered by a"
            " policy."
        )
        raise ReadRefused(text, [CodedReason("fetch_needs_permit", message=text)])
    partitions = list(list_context_partitions(context))
    files = Files(".", partner_bytes_max=getattr(manager, "partner_bytes_max", PARTNER_BYTES_MAX))

    def fetch_tables() -> Iterable[tuple[str, object]]:
        remaining = _skip_stopped_partitions(step, context, name, partitions)
        shared = step.open_shared_input(name, remaining, files.partner_bytes_max)
        for partition in remaining:
            try:
                yield partition, files.parse_version(step.read_input(shared, partition), partners=True)
            except FileMissingError as exc:
                if not partition or not (context.definition_metadata or {}).get(ALLOW_MISSING_PARTITIONS):
                    hint = f" To skip missing partitions, set {ALLOW_MISSING_PARTITIONS} in the input's metadata."
                    raise build_input_missing_error(
                        f"Cannot read {name}: {as_sentence(exc)}{hint if partition else ''}", name
                    ) from exc
                context.log.warning(
                    "Comity: Skipping %s, which is not available yet.",
                    describe_asset_partition(name, partition),
                )

    with translate_store_errors(ReadRefused, f"Cannot read {name}", step.response):
        return assemble_input_value(context, partitions, fetch_tables(), step) if partitions else None


def _skip_stopped_partitions(
    step: GovernedStep, context: dg.InputContext, name: str, partitions: list[str]
) -> list[str]:
    """Return the partitions of an input that the partner still shares, and warn about the others.

    Raises:
        `ReadRefused`: if no partition remains, or if the input needs specific partitions, such as the days of a month.
    """
    stopped = set(step.response.stopped_inputs.get(name, ())).intersection(partitions)
    if not stopped:
        return partitions
    from comity.node.client.share_schemas import NOT_SHARED

    remaining = [partition for partition in partitions if partition not in stopped]
    text = (
        f"The partner has stopped sharing these partitions of {unescape_asset_names(name)}:"
        f" {format_truncated_list(sorted(stopped))}."
    )
    allows_missing = (context.definition_metadata or {}).get(ALLOW_MISSING_PARTITIONS)
    if remaining and (allows_missing or is_reading_all_partitions(context.step_context, context.asset_key)):
        step.client.warn(f"{text} Reading only the remaining partitions.")
        return remaining
    if remaining:
        text += f" To skip them, set {ALLOW_MISSING_PARTITIONS} in the input's metadata."
    raise ReadRefused(text, [CodedReason(NOT_SHARED, message=text)], step.response)


def assemble_input_value(
    context: dg.InputContext,
    partitions: Sequence[str],
    tables: Iterable[tuple[str, object]],
    step: GovernedStep | None,
    others: Mapping[str, object] | None = None,
) -> object:
    """Convert an input's per-partition tables into the value and type that the step's function expects.

    `others` contains the values of any partitions that are not tables.
    """
    from comity.steps.tables.data_frames import AS_STORED, RequestedTableType, disable_disk_spill

    options = context.definition_metadata or {}
    requested_type = RequestedTableType.from_annotation(
        context.dagster_type.typing_type, options.get(COLUMNS)
    )
    if options.get(AS_STORED):
        requested_type = RequestedTableType(AS_STORED, by_partition=False, columns=None)

    def prevent_spill_if_sealed(table: object) -> object:
        return disable_disk_spill(table) if step is not None and step.has_sealed_data else table

    if len(partitions) > 1 and requested_type.is_single_table:
        by_key = {**(others or {}), **dict(tables)}
        combined = requested_type.combine_partitions(
            [by_key[key] for key in partitions if key in by_key],
            lambda message: context.log.warning(
                "Comity: Input %s: %s", context.asset_key.to_user_string(), message
            ),
        )
        return prevent_spill_if_sealed(combined)
    values = {
        **(others or {}),
        **{key: prevent_spill_if_sealed(requested_type.convert_table(table)) for key, table in tables},
    }
    if len(partitions) > 1 or (requested_type.by_partition and context.has_asset_partitions):
        return {key: values[key] for key in partitions if key in values}
    return values.get(partitions[0])


def split_for_sharing(
    context: StepExecutionContext, key: dg.AssetKey, value: object, partitions: Sequence[str]
) -> tuple[object, Mapping[str, object]]:
    """Split an output's value into one table per partition, so that the tables can be shared with partners.

    Returns the value to pass on to the project's IO manager, and the tables by partition key. That mapping is empty if
    the value contains no tables.
    """
    from comity.steps.tables.arrow import is_table_source
    from comity.steps.tables.column_checks import split_into_partitions
    from comity.steps.tables.column_values import tee_table

    if is_spark_class(type(value)):
        return value, {}
    table, value = tee_table(value)
    if issubclass(type(table), Mapping) and any(partitions):
        parts = cast("Mapping[object, object]", table)
        return value, {str(partition): part for partition, part in parts.items() if is_table_source(part)}
    if not is_table_source(table):
        return value, {}
    if len(partitions) == 1:
        return value, {partitions[0]: table}
    partition_filters = {
        partition: read_column_declarations(context, key, partition).partition_filter
        for partition in partitions
    }
    try:
        return value, split_into_partitions(table, partition_filters) if all(
            partition_filters.values()
        ) else {}
    except UnwritableError:
        return value, {}
