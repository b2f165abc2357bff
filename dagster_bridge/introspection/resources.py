"""Opens the Dagster resource that a `comity.Table` uses as its connection, in any step or outside of a run."""

from __future__ import annotations

import contextlib
from collections.abc import Generator, Mapping
from dataclasses import replace
from functools import partial, reduce
from typing import Any

import dagster as dg
from dagster._core.execution.build_resources import wrap_resources_for_execution
from dagster._core.execution.resources_init import get_transitive_required_resource_keys

from comity.dagster_bridge.introspection.internals import StepExecutionContext, iter_executable_assets
from comity.dagster_bridge.introspection.project_io_managers import is_database_manager
from comity.protocol.errors import ConfigError
from comity.steps.engines.table import Table


def bind_connection_resource(
    table: Table, scope: StepExecutionContext | dg.Definitions, instance: dg.DagsterInstance | None = None
) -> Table:
    """Return a copy of a `comity.Table` that can open the Dagster resource given as its connection.

    A table with any other kind of connection is returned unchanged. `scope` is where resources are looked up: the
    running step's context or, outside of a run, the project's definitions. Outside of a run, pass `instance` to keep
    Dagster from creating a temporary instance for every connection.
    """
    source: Any = table.connection
    if isinstance(source, dg.ConfigurableResource):
        # The resource's `EnvVar` fields haven't been resolved yet.
        return replace(table, connection=source.process_config_and_initialize_cm)
    return (
        replace(table, connection=partial(open_resource, scope, source, instance))
        if isinstance(source, str)
        else table
    )


def get_manager_table(manager: Any, context: dg.InputContext) -> Table | None:
    """Return the table that a Dagster database IO manager loads, with its connection.

    Returns `None` for other IO managers.
    """
    if is_database_manager(manager):
        client = manager._db_client  # noqa: SLF001
        table = manager._get_table_slice(context, context.upstream_output)  # noqa: SLF001
        with contextlib.suppress(ConfigError):
            return Table(f"{table.schema}.{table.table}", partial(client.connect, context, table))
    return None


@contextlib.contextmanager
def open_resource(scope: Any, path: str, instance: dg.DagsterInstance | None) -> Generator[object]:
    """Open a Dagster resource by its key, or get one of its attributes by a dotted path such as `warehouse.open`.

    If the run has already instantiated the resource, that instance is used.

    Raises:
        `ConfigError`: if the project has no such resource.
    """
    key, *attributes = path.split(".")
    with contextlib.ExitStack() as stack:
        if isinstance(scope, dg.Definitions):
            asset_resources = dict(
                pair for assets in iter_executable_assets(scope) for pair in assets.resource_defs.items()
            )
            resources = _build_resource(
                wrap_resources_for_execution({**asset_resources, **(scope.resources or {})}),
                key,
                {},
                stack,
                instance=instance,
            )
        elif key in scope.scoped_resources_builder.resource_instance_dict:
            resources = scope.scoped_resources_builder.build({key})
        else:
            job = scope.job_def
            run = scope.dagster_run
            config: dict[str, Any] = {}
            configs: list[Any] = [job.run_config, run.run_config]
            for run_config in filter(None, configs):
                config.update(run_config.get("resources") or ())
            options = {"instance": scope.instance, "dagster_run": run, "log_manager": scope.log}
            resources = _build_resource(job.resource_defs, key, config, stack, **options)
        try:
            resource = reduce(getattr, attributes, getattr(resources, key))
        except AttributeError as exc:
            raise ConfigError(f"Cannot find the connection {path!r}: {exc}") from exc
        yield resource


def _build_resource(
    definitions: Mapping[str, dg.ResourceDefinition],
    key: str,
    configured: Mapping[str, Any],
    stack: contextlib.ExitStack,
    **options: Any,
) -> object:
    """Build a Dagster resource and its dependencies, which stay open until `stack` is closed."""
    if key not in definitions:
        raise ConfigError(
            f"The project has no resource named {key!r}. Available resources:"
            f" {', '.join(sorted(definitions))}."
        )
    needed = {name: definitions[name] for name in get_transitive_required_resource_keys({key}, definitions)}
    config = {name: settings for name, settings in configured.items() if name in needed}
    return stack.enter_context(dg.build_resources(needed, resource_config=config, **options))
