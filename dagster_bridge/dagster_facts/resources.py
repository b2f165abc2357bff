"""The resources of a project, also for a step that does not ask for them."""

from __future__ import annotations

import contextlib
from collections.abc import Generator, Mapping
from functools import reduce
from typing import Any

import dagster as dg
from dagster._core.execution.resources_init import get_transitive_required_resource_keys

from comity.dagster_bridge.dagster_facts.internals import StepExecutionContext
from comity.protocol.errors import ConfigError


@contextlib.contextmanager
def resource_of(context: StepExecutionContext, path: str) -> Generator[object]:
    """A resource by its key, or an attribute of it as in `warehouse.open`. The step's own instance comes first.

    Raises:
        ConfigError: the project has no such resource.
    """
    key, *attributes = path.split(".")
    if key in context.required_resource_keys:
        yield _attribute(getattr(context.resources, key), path, attributes)
        return
    configured: Mapping[str, Any] = context.dagster_run.run_config.get("resources") or {}  # type: ignore[assignment]
    with built_resource(context.job_def.resource_defs, path, context.instance, configured) as found:
        yield found


@contextlib.contextmanager
def built_resource(
    definitions: Mapping[str, dg.ResourceDefinition],
    path: str,
    instance: dg.DagsterInstance,
    configured: Mapping[str, Any],
) -> Generator[object]:
    """As `resource_of`, from the definitions of resources and their configuration."""
    key, *attributes = path.split(".")
    if key not in definitions:
        raise ConfigError(f"the project has no resource {key!r}: it has {', '.join(sorted(definitions))}")
    needed = get_transitive_required_resource_keys({key}, definitions)
    config = {name: each for name, each in configured.items() if name in needed}
    with dg.build_resources({name: definitions[name] for name in needed}, instance, config) as built:
        yield _attribute(getattr(built, key), path, attributes)


def _attribute(resource: object, path: str, attributes: list[str]) -> object:
    try:
        return reduce(getattr, attributes, resource)
    except AttributeError as exc:
        raise ConfigError(f"the connection {path!r} is not found: {exc}") from exc
