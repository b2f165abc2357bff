"""Refuses a Dagster step whose return value Comity could not restrict or check, such as None or a path.

`steps/project_stores/enforceable.py` has the rule.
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
    """The assets whose declared columns Comity cannot check: they return no table, and declare no place."""
    for assets in iter_executable_assets(definitions):
        metadata: Mapping[dg.AssetKey, Mapping[str, object]] = assets.metadata_by_key
        declaring = {key for key, entries in metadata.items() if get_declared_column_names(entries)}
        if not declaring or not assets.is_executable:
            continue
        for producer in iter_asset_producers(assets):
            if producer.key not in declaring:
                continue
            # The step reports wrong metadata.
            with contextlib.suppress(ConfigError):
                location = find_declared_location(
                    "/".join(producer.key.path), metadata[producer.key], locations
                )
                if location is None and issubclass(producer.infer_value_type(), NON_DATA_TYPES):
                    yield get_asset_id(producer.key, metadata[producer.key])


def iter_engine_assets(definitions: dg.Definitions, locations: Mapping[str, DataLocation]) -> Iterator[str]:
    """The assets that may be tables in an engine, which no IO manager gets."""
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
    """Refuse a step before its work if it, or the graph around it, has an output that cannot be held to its permit.

    The class of the function's value decides. An unknown class passes, as does a value for an IO manager that this op
    lacks: both are checked later. An output is skipped if `under_permit_of` gives None.

    Raises:
        WriteRefused: the permit withholds data that Comity cannot take out of such a value. Or Comity must see the
            columns, the value has no rows (None, a number, text, bytes or a path), and no place is declared.
    """
    for producer in iter_step_producers(context):
        under_permit = get_output_permit(producer.key)
        if under_permit is None or not under_permit.requires_inspection:
            continue
        value_type = producer.infer_value_type()
        # An op of a graph does not have the IO managers of the other ops.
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
    """The error of a step whose function has run, and may have stored data by itself."""
    return _build_refusal(under_permit, under_permit.format_post_run_refusal(text, value), cause)


def _build_refusal(
    under_permit: OutputUnderPermit, text: str, cause: CodedReason | None = None
) -> WriteRefused:
    cause = cause or CodedReason(NOT_ENFORCEABLE, {"asset": under_permit.permitted.asset})
    return WriteRefused(text, [cause], under_permit.response)
