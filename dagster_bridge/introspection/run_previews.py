"""Passes a preview's name from the process that creates a Dagster run to the processes that execute its steps.

Environment variables don't reach Celery workers or containers, so the name travels through Dagster's run storage:

1. In a preview, `govern` tags every op with the name. Dagster stores op tags in the execution plan of each run that it
   creates.
2. The launch gate or the run worker copies the tag to the run before any step starts.
3. Each step reads the run's tag.
"""

from __future__ import annotations

import os
from collections.abc import Generator, Iterable, Iterator, Mapping
from typing import Any, Final

import dagster as dg
from dagster._core.execution import context_creation_job
from dagster._core.execution.plan import execute_plan

from comity.dagster_bridge.introspection.internals import (
    StepExecutionContext,
    iter_observable_sources,
    iter_ops,
    patch_function,
)
from comity.dagster_bridge.introspection.version_check import CREATE_EXECUTOR, EXECUTE_STEP
from comity.protocol.errors import ConfigError
from comity.steps.node_access.preview_selection import PREVIEW_PREFIX, PREVIEW_VARIABLE, parse_preview

PREVIEW_TAG: Final = "comity/preview"
"""Run tag. The preview that all of the run's steps execute in, such as `pr-12`. Re-executions inherit this tag."""


def tag_ops_with_preview(definitions: dg.Definitions, preview: str) -> None:
    """Tag every op with a preview such as `preview/pr-12`, in place. An empty preview removes the tag."""
    tag = {PREVIEW_TAG: preview.removeprefix(PREVIEW_PREFIX)} if preview else {}
    for op in iter_ops(definitions):
        others = {key: value for key, value in op.tags.items() if key != PREVIEW_TAG}
        op._tags = others | tag  # noqa: SLF001  # pyright: ignore[reportPrivateUsage]
    for source in iter_observable_sources(definitions):
        source.op_tags = {**(source.op_tags or {}), **tag}


def tag_run_with_preview(
    instance: dg.DagsterInstance, run: dg.DagsterRun, default: str | None = None
) -> None:
    """Tag a run with the name of the preview in which it, or its parent run, was created.

    If no preview is found, the `default` argument is used as the name. A run that already has the tag is unchanged.
    """
    if PREVIEW_TAG in run.tags:
        return
    name = next(_find_stored_previews(instance, run), default)
    if name is not None:
        instance.add_run_tags(run.run_id, {PREVIEW_TAG: name})
        # Some executors pass this object to their steps instead of reloading the run.
        tags: Any = run.tags
        tags[PREVIEW_TAG] = name


def _find_stored_previews(instance: dg.DagsterInstance, run: dg.DagsterRun) -> Iterator[str]:
    # A re-execution loads its parent's intermediate values, and Dagster doesn't always copy the parent's tags.
    parent = instance.get_run_by_id(run.parent_run_id) if run.parent_run_id else None
    for source in filter(None, (parent, run)):
        if PREVIEW_TAG in source.tags:
            yield source.tags[PREVIEW_TAG]
        if source.execution_plan_snapshot_id:
            # The storage returns None for a deleted snapshot, despite its annotation.
            plan: Any = instance.get_execution_plan_snapshot(source.execution_plan_snapshot_id)
            step_tags: Iterable[Mapping[str, str]] = (step.tags or {} for step in plan.steps) if plan else ()
            yield from (tags[PREVIEW_TAG] for tags in step_tags if PREVIEW_TAG in tags)


def resolve_preview(run: dg.DagsterRun, loaded_for: str) -> str:
    """Return a run's preview, such as `preview/pr-12`, or an empty string for production.

    Args:
        loaded_for: the preview that the definitions were loaded for, if any.

    Raises:
        ConfigError: the run's tag is invalid, or specifies a different preview.
    """
    if PREVIEW_TAG not in run.tags:
        return loaded_for
    preview = parse_preview(run.tags[PREVIEW_TAG], f"the run tag {PREVIEW_TAG}")
    if loaded_for not in ("", preview):
        raise ConfigError(
            f"The run belongs to {preview}, but its definitions were loaded for {loaded_for}. Launch a new"
            f" run, and make sure that no worker has a different value for {PREVIEW_VARIABLE}."
        )
    return preview


def install_preview_hooks() -> None:
    """Patch Dagster to tag each preview run with the preview's name, and to set `COMITY_PREVIEW` during its steps."""

    @patch_function(context_creation_job, CREATE_EXECUTOR)
    def create_executor(create: Any, creation: Any) -> Any:
        nodes = creation.job.get_definition().all_node_defs
        names = (node.tags[PREVIEW_TAG] for node in nodes if PREVIEW_TAG in node.tags)
        tag_run_with_preview(
            creation.instance, creation.dagster_run, next(names, os.environ.get(PREVIEW_VARIABLE) or None)
        )
        return create(creation)

    @patch_function(execute_plan, EXECUTE_STEP)
    def execute_step(execute: Any, context: StepExecutionContext) -> Any:
        name = context.dagster_run.tags.get(PREVIEW_TAG)
        if name is None or PREVIEW_VARIABLE in os.environ:
            return execute(context)
        return _execute_in_preview(execute(context), name)


def _execute_in_preview(events: Iterator[Any], name: str) -> Generator[Any]:
    """Set `COMITY_PREVIEW` while a step runs, for any `comity.step` or `comity exec` that the step calls.

    The variable is removed afterward, because the worker may be reused.
    """
    os.environ[PREVIEW_VARIABLE] = name
    try:
        yield from events
    finally:
        os.environ.pop(PREVIEW_VARIABLE, None)
