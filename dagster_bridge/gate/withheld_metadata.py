"""Removes metadata, descriptions, and tags from a step's results, because they may contain withheld data.

Metadata can contain values from the table, such as a row preview, rows that failed a check, or counts by group. It
reaches Dagster's event log without passing through an IO manager, where the permit would be applied. Comity can't tell
which entries contain withheld values, so it removes them all.

An IO manager still receives an output's metadata, which may contain settings for the write.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, TypeAlias, cast

import dagster as dg

from comity.dagster_bridge.introspection.step_facts import get_check_partition

StrippedResult: TypeAlias = tuple[object, int]
"""A result with its metadata removed, and the number of entries that were removed."""


def strip_result_metadata(result: object) -> StrippedResult:
    """Strip the metadata from a function's result, and return the result and the number of entries removed.

    A check's pass or fail status is retained. So is the data version, which Dagster needs to detect stale assets. If
    the result is an output, its own metadata is removed later, by `strip_output_metadata`.
    """
    original: Any = result
    if isinstance(result, dg.MaterializeResult):
        checks, removed = _strip_metadata_from_checks(original.check_results)
        stripped: object = dg.MaterializeResult(
            original.asset_key,
            original.metadata,
            checks,
            original.data_version,
            original.tags,
            value=original.value,
        )
        return stripped, removed
    if isinstance(result, dg.ObserveResult):
        checks, removed = _strip_metadata_from_checks(original.check_results)
        stripped = dg.ObserveResult(
            original.asset_key, check_results=checks, data_version=original.data_version
        )
        return stripped, removed + _count_metadata_entries(original.metadata, original.tags)
    if isinstance(result, dg.AssetObservation):
        stripped = dg.AssetObservation(original.asset_key, partition=original.partition)
        return stripped, _count_metadata_entries(original.metadata, original.tags, original.description)
    if isinstance(result, dg.AssetCheckResult):
        return _strip_check_metadata(original)
    if isinstance(result, dg.AssetCheckEvaluation):
        # Older Dagster releases don't accept a partition.
        partition: dict[str, Any] = {"partition": original.partition} if get_check_partition(original) else {}
        stripped = dg.AssetCheckEvaluation(
            asset_key=original.asset_key,
            check_name=original.check_name,
            passed=original.passed,
            metadata={},
            target_materialization_data=original.target_materialization_data,
            severity=original.severity,
            blocking=original.blocking,
            **partition,
        )
        return stripped, _count_metadata_entries(original.metadata, original.description)
    if isinstance(result, dg.ExpectationResult):
        stripped = dg.ExpectationResult(original.success, original.label)
        return stripped, _count_metadata_entries(original.metadata, original.description)
    return result, 0


def strip_output_metadata(output: Any) -> StrippedResult:
    """Return an output with only its value and data version, and the number of metadata entries and tags removed.

    By this point, Dagster has merged all of the output's metadata into the output object.
    """
    output_type = cast("Any", type(output))
    if isinstance(output, dg.DynamicOutput):
        dynamic = cast("Any", output)
        return output_type(dynamic.value, dynamic.mapping_key, dynamic.output_name), _count_metadata_entries(
            dynamic.metadata
        )
    stripped = output_type(output.value, output.output_name, data_version=output.data_version)
    return stripped, _count_metadata_entries(output.metadata, output.tags)


def _strip_check_metadata(result: Any) -> tuple[dg.AssetCheckResult, int]:
    stripped = dg.AssetCheckResult(
        passed=result.passed,
        asset_key=result.asset_key,
        check_name=result.check_name,
        severity=result.severity,
    )
    return stripped, _count_metadata_entries(result.metadata, result.description)


def _strip_metadata_from_checks(results: Sequence[Any] | None) -> tuple[list[dg.AssetCheckResult], int]:
    stripped = [_strip_check_metadata(result) for result in results or ()]
    return [result for result, _ in stripped], sum(removed for _, removed in stripped)


def _count_metadata_entries(*attached: Any) -> int:
    return sum(1 if isinstance(attachment, str) else len(attachment) for attachment in attached if attachment)
