"""The source of each asset of a code location (docs/spec/evidence.md, "The source of an asset")."""

from __future__ import annotations

import contextlib
import inspect
from collections.abc import Callable, Iterable, Mapping
from functools import cache, partial
from pathlib import Path
from typing import TypeAlias

import dagster as dg

from comity.dagster_bridge.dagster_facts.asset_facts import DBT_ID, asset_name
from comity.dagster_bridge.dagster_facts.internals import assets_defs_of, function_of
from comity.protocol.errors import ConfigError
from comity.steps.evidence.sources import Code, Source

Sources: TypeAlias = dict[str, Callable[[], Source]]
"""By asset. A source is listed when it is first needed, because the process of a step needs only its own."""


def sources_of(definitions: dg.Definitions, entry: Path) -> Sources:
    """The sources of the assets. Code that cannot be read has none."""
    sources: Sources = {}
    with contextlib.suppress(ConfigError):
        code = Code(entry)
        for assets in assets_defs_of(definitions):
            source = cache(partial(_source, code, assets))
            for spec in assets.specs:
                if DBT_ID not in spec.metadata:
                    sources[asset_name(spec.key, spec.metadata)] = source
    return sources


def listed(sources: Mapping[str, Callable[[], Source]], assets: Iterable[str]) -> dict[str, Source]:
    """The sources of those assets that have one."""
    found: dict[str, Source] = {}
    for name in sorted(sources.keys() & assets):
        with contextlib.suppress(ConfigError):
            found[name] = sources[name]()
    return found


def _source(code: Code, assets: dg.AssetsDefinition) -> Source:
    functions = [inspect.unwrap(function_of(op)) for op in assets.node_def.iterate_op_defs()]
    known = [each.__code__ for each in functions if inspect.isfunction(each)]
    named = [(each.co_filename, each.co_qualname) for each in known]
    # A graph is more than its ops, even if it has only one.
    return code.made_by(named if isinstance(assets.node_def, dg.OpDefinition) else [*named, ("", "")])
