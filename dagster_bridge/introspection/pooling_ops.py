"""Recognizes the ops that `pooled_asset` creates, which are exempt from the usual permit request before a step.

These ops send their own intents, because their inputs exist only after the pooled query has been sent. An op is
recognized by the identity of Comity's own function, so no tag, metadata, or wrapper can exempt other code.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any, Final
from weakref import WeakValueDictionary

import dagster as dg

from comity.dagster_bridge.introspection.asset_facts import get_asset_id
from comity.dagster_bridge.introspection.internals import get_op_function, get_op_gate, iter_executable_assets

_POOLED_FUNCTIONS: Final = WeakValueDictionary[int, Callable[[], Any]]()


def register_pooled_function(function: Callable[[], Any]) -> Callable[[], Any]:
    """Register a function as the implementation of a pooled asset, and return it unchanged."""
    _POOLED_FUNCTIONS[id(function)] = function
    return function


def is_pooled_op(op: object) -> bool:
    """Check whether an op is governed and was created by `pooled_asset`.

    The op's function must be the one that `pooled_asset` registered, wrapped only by Comity's permit check. If any
    other wrapper is in between, the result is false.
    """
    if not isinstance(op, dg.OpDefinition) or get_op_gate(op) is None:
        return False
    return id(getattr(get_op_function(op), "__wrapped__", None)) in _POOLED_FUNCTIONS


def iter_pooled_asset_ids(definitions: dg.Definitions) -> Iterator[str]:
    """Yield the IDs of the pooled assets in governed definitions."""
    for assets in iter_executable_assets(definitions):
        if is_pooled_op(assets.node_def):
            yield from (get_asset_id(spec.key, spec.metadata) for spec in assets.specs)
