"""Refuses a Dagster step whose return value Comity couldn't restrict or check, such as `None` or a path.

The rule is defined in `steps/project_stores/enforceable.py`.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Mapping
from types import NoneType

import dagster as dg

from comity.dagster_bridge.gate.output_stores import (
    VerifyingIOManager,
    find_declared_location,
    find_declared_table,
)
from comity.dagster_bridge.introspection.asset_facts import get_asset_id, get_declared_column_names
from comity.dagster_bridge.introspection.internals import StepExecutionContext, iter_executable_assets
from comity.dagster_bridge.introspection.return_types import iter_asset_producers, iter_step_producers
from comity.node.client import CodedReason
from comity.protocol.errors import ConfigError
from comity.steps.enforcement.obligations import NOT_ENFORCEABLE
from comity.steps.lifecycle.errors import WriteRefused
from comity.steps.project_stores.enforceable import NON_DATA_TYPES, OutputUnderPermit
from comity.steps.project_stores.stored_content import DataLocation


def iter_uncheckable_assets(
    definitions: dg.Definitions, locations: Mapping[str, DataLocation]
) -> Iterator[str]:
    """Yield the assets whose declared columns can't be checked, because they return no table and have no location."""
    for assets in iter_executable_assets(definitions):
        metadata: Mapping[dg.AssetKey, Mapping[str, object]] = assets.metadata_by_key
        declaring = {key for key, entries in metadata.items() if get_declared_column_names(entries)}
        if not declaring or not assets.is_executable:
            continue
        for producer in iter_asset_producers(assets):
            if producer.key not in declaring:
                continue
            # The step reports invalid metadata when it runs.
            with contextlib.suppress(ConfigError):
                location = find_declared_location(
                    "/".join(producer.key.path), metadata[producer.key], locations
                )
                if location is None and issubclass(producer.infer_value_type(), NON_DATA_TYPES):
                    yield get_asset_id(producer.key, metadata[producer.key])


def iter_engine_assets(definitions: dg.Definitions, locations: Mapping[str, DataLocation]) -> Iterator[str]:
    """Yield the assets that may be written directly to a database or Spark table, bypassing IO managers."""
    for assets in iter_executable_assets(definitions):
        metadata: Mapping[dg.AssetKey, Mapping[str, object]] = assets.metadata_by_key
        for producer in iter_asset_producers(assets):
            name = "/".join(producer.key.path)
            if producer.infer_engine_write_kind(
                has_table=find_declared_table(name, metadata[producer.key], locations) is not None
            ):
                yield name


def require_enforceable(
    context: StepExecutionContext, get_output_permit: Callable[[dg.AssetKey], OutputUnderPermit | None]
) -> None:
    """Refuse a step before it runs if its permit can't be enforced on one of its outputs.

    The check is based on a prediction of the type that the step's function will return. For an op in a graph, the
    graph's outputs are checked too.

    An output is skipped if the `get_output_permit` callback returns `None` for it. An output is checked later instead
    if its type is unknown, or if its IO manager is available only to another op in the graph.

    Raises:
        WriteRefused: if the permit withholds data that Comity can't remove from a value of the predicted type. Also
            raised if Comity must inspect the output's columns but can't reach the data. That happens if the asset has
            no declared location and its function returns `None`, a number, a string, bytes, or a path.
    """
    for producer in iter_step_producers(context):
        under_permit = get_output_permit(producer.key)
        if under_permit is None or not under_permit.requires_inspection:
            continue
        value_type = producer.infer_value_type()
        # An op in a graph doesn't have the IO managers of the other ops.
        manager = getattr(context.resources, producer.output.io_manager_key, None)
        store_can_restrict = (
            under_permit.is_restricted
            and isinstance(manager, VerifyingIOManager)
            and manager.may_hold(value_type, under_permit.permitted)
        )
        if manager is None and value_type is not NoneType:
            continue
        if obstacle := under_permit.explain_unenforceable(value_type, store_can_enforce=store_can_restrict):
            raise _build_refusal(under_permit, f"{obstacle} The step was not started.")


def build_post_execution_refusal(
    under_permit: OutputUnderPermit, text: str, value: object = None, cause: CodedReason | None = None
) -> WriteRefused:
    """Build the refusal for a step whose function has already run and may have written data directly."""
    return _build_refusal(under_permit, under_permit.format_post_run_refusal(text, value), cause)


def _build_refusal(
    under_permit: OutputUnderPermit, text: str, cause: CodedReason | None = None
) -> WriteRefused:
    cause = cause or CodedReason(NOT_ENFORCEABLE, {"asset": under_permit.permitted.asset})
    return WriteRefused(text, [cause], under_permit.response)
