"""Removes the metadata, descriptions and tags from a step's results: they may hold data that a permit withholds.

A preview, a sample of the rows that fail a check, or counts by group are values of the table, and they go to
Dagster's event log without passing an IO manager. Nothing can tell those that hold a withheld value from others.
An IO manager still gets the metadata of its output, because they may tell it how to write.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, TypeAlias, cast

import dagster as dg

Bare: TypeAlias = tuple[object, int]
"""A result with its value alone, and how many entries were taken out."""


def without_metadata(result: object) -> Bare:
    """A result of a step's function with its value alone, and how many entries were taken out.

    A data version stays, for without it Dagster cannot tell what is stale; so does a check's verdict. The metadata
    of an output stay until `bare_output`.
    """
    given: Any = result
    if isinstance(result, dg.MaterializeResult):
        checks, taken = _checks(given.check_results)
        bare: object = dg.MaterializeResult(
            given.asset_key, given.metadata, checks, given.data_version, given.tags, value=given.value
        )
        return bare, taken
    if isinstance(result, dg.ObserveResult):
        checks, taken = _checks(given.check_results)
        bare = dg.ObserveResult(given.asset_key, check_results=checks, data_version=given.data_version)
        return bare, taken + _entries(given.metadata, given.tags)
    if isinstance(result, dg.AssetObservation):
        bare = dg.AssetObservation(given.asset_key, partition=given.partition)
        return bare, _entries(given.metadata, given.tags, given.description)
    if isinstance(result, dg.AssetCheckResult):
        return _check_result(given)
    if isinstance(result, dg.AssetCheckEvaluation):
        bare = dg.AssetCheckEvaluation(
            asset_key=given.asset_key,
            check_name=given.check_name,
            passed=given.passed,
            metadata={},
            target_materialization_data=given.target_materialization_data,
            severity=given.severity,
            blocking=given.blocking,
        )
        return bare, _entries(given.metadata, given.description)
    if isinstance(result, dg.ExpectationResult):
        return dg.ExpectationResult(given.success, given.label), _entries(given.metadata, given.description)
    return result, 0


def bare_output(output: Any) -> Bare:
    """An output with its value and its data version alone. Dagster has merged all its metadata into it."""
    kind = cast("Any", type(output))
    if isinstance(output, dg.DynamicOutput):
        dynamic = cast("Any", output)
        return kind(dynamic.value, dynamic.mapping_key, dynamic.output_name), _entries(dynamic.metadata)
    bare = kind(output.value, output.output_name, data_version=output.data_version)
    return bare, _entries(output.metadata, output.tags)


def _check_result(result: Any) -> tuple[dg.AssetCheckResult, int]:
    bare = dg.AssetCheckResult(
        passed=result.passed,
        asset_key=result.asset_key,
        check_name=result.check_name,
        severity=result.severity,
    )
    return bare, _entries(result.metadata, result.description)


def _checks(results: Sequence[Any] | None) -> tuple[list[dg.AssetCheckResult], int]:
    bare = [_check_result(each) for each in results or ()]
    return [result for result, _ in bare], sum(taken for _, taken in bare)


def _entries(*attached: Any) -> int:
    """Entries of mappings, and one for each text."""
    return sum(1 if isinstance(each, str) else len(each) for each in attached if each)
