"""Recognizes the ops of `pooled_asset`, for which the gate does not ask.

The ops of pooled assets. They ask by themselves, because their inputs exist only after the question.

An op is known by the identity of Comity's own function. No tag, metadata or wrapper exempts other code from the gate.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any, Final
from weakref import WeakValueDictionary

import dagster as dg

from comity.dagster_bridge.introspection.asset_facts import asset_name
from comity.dagster_bridge.introspection.internals import assets_defs_of, function_of, gate_of

_FUNCTIONS: Final = WeakValueDictionary[int, Callable[[], Any]]()


def pooling(function: Callable[[], Any]) -> Callable[[], Any]:
    """Note the function of a pooled asset."""
    _FUNCTIONS[id(function)] = function
    return function


def pools(op: object) -> bool:
    """Whether an op has a gate, and the function of a pooled asset right behind it."""
    if not isinstance(op, dg.OpDefinition) or gate_of(op) is None:
        return False
    return id(getattr(function_of(op), "__wrapped__", None)) in _FUNCTIONS


def pooled_assets(definitions: dg.Definitions) -> Iterator[str]:
    """The names of the pooled assets in governed definitions."""
    for assets in assets_defs_of(definitions):
        if pools(assets.node_def):
            yield from (asset_name(spec.key, spec.metadata) for spec in assets.specs)
