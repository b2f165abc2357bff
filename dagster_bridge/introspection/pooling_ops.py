"""Recognizes the ops of `pooled_asset`, for which the gate does not ask.

The ops of pooled assets. They ask by themselves, because their inputs exist only after the question.

An op is known by the identity of Comity's own function. No tag, metadata or wrapper exempts other code from the gate.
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
    """Note the function of a pooled asset."""
    _POOLED_FUNCTIONS[id(function)] = function
    return function


def is_pooled_op(op: object) -> bool:
    """Whether an op has a gate, and the function of a pooled asset right behind it."""
    if not isinstance(op, dg.OpDefinition) or get_op_gate(op) is None:
        return False
    return id(getattr(get_op_function(op), "__wrapped__", None)) in _POOLED_FUNCTIONS


def iter_pooled_asset_ids(definitions: dg.Definitions) -> Iterator[str]:
    """The names of the pooled assets in governed definitions."""
    for assets in iter_executable_assets(definitions):
        if is_pooled_op(assets.node_def):
            yield from (get_asset_id(spec.key, spec.metadata) for spec in assets.specs)
