"""Finds the step outputs that would overwrite production data in a preview, on a local node, or under `comity dev`.

The check happens before the step runs, and `govern(defs, preview_writes="allow")` turns it off. Two kinds of output are
safe:

- Tables that use Comity's IO managers, which store a preview's tables separately.
- Values passed between ops, if each run stores them separately.
"""

from __future__ import annotations

import ast
from collections.abc import Iterator
from typing import Any, Final, get_origin

from comity.dagster_bridge.gate.output_stores import (
    PreviewWrites,
    VerifyingIOManager,
    describe_output_writer,
    get_output_manager,
)
from comity.dagster_bridge.introspection.internals import (
    StepExecutionContext,
    get_op_function,
    is_run_scoped_manager,
)
from comity.dagster_bridge.introspection.project_io_managers import get_base_path
from comity.dagster_bridge.introspection.return_types import SCOPE_NODE_TYPES, parse_function
from comity.dagster_bridge.introspection.step_facts import get_step_asset_id
from comity.node.client import CodedReason
from comity.node.client.local_node import LOCAL_ENVIRONMENT, LocalNode, is_listening
from comity.steps.lifecycle.errors import StepRefused

_MATERIALIZE_RESULT: Final = "MaterializeResult"
_REPORT_TYPES: Final = frozenset(
    {_MATERIALIZE_RESULT, "AssetCheckResult", "AssetObservation", "ExpectationResult", "ObserveResult"}
)
"""The result types through which a function reports something. Only `MaterializeResult` can carry a value."""
_NON_TABULAR_TYPES: Final = frozenset({bool, bytes, float, int, list, set, str})
"""Return types that are never tables. For any other type, Comity's IO managers decide when they receive the value."""


def iter_unisolated_outputs(context: StepExecutionContext) -> Iterator[tuple[str, str]]:
    """Yield the step's outputs that could overwrite production data if the step ran in a preview.

    Each item is the output's name and a phrase that describes what writes it. The following outputs are included:

    - Data that a function writes directly.
    - Assets stored by one of the project's own IO managers.
    - Values passed between ops, unless they are stored in files or in memory.
    - Assets that use Comity's IO managers but are annotated with a non-tabular type, such as `str` or `list`.
    """
    writes_directly = _writes_data_directly(get_op_function(context.op_def))
    for output in context.step.step_outputs:
        if output.properties.asset_check_key is not None:
            continue
        key = output.properties.asset_key
        manager = get_output_manager(context, output.name)
        name = (
            get_step_asset_id(context, key) if key is not None else f"the output of step {context.step.key}"
        )
        if manager is None or writes_directly:
            yield name, "its function (which returns no value)"
        elif not isinstance(manager, VerifyingIOManager):
            if key is not None or not is_run_scoped_manager(manager):
                yield name, describe_output_writer(context, output.name)
        elif key is not None:
            value_type: Any = context.op_def.output_def_named(output.name).dagster_type.typing_type
            if (get_origin(value_type) or value_type) in _NON_TABULAR_TYPES:
                fallback_name = type(manager.beside(context.instance)).__name__
                yield name, f"the IO manager for non-tabular values ({fallback_name})"


def _writes_data_directly(function: object) -> bool:
    """Check whether a function's source shows that it returns no value, which implies that it writes its own data."""
    definition = parse_function(function)
    if definition is None:
        return False
    results: list[ast.expr | None] = []
    pending: list[ast.AST] = list(definition.body)
    while pending:
        node = pending.pop()
        if isinstance(node, SCOPE_NODE_TYPES):
            continue
        if isinstance(node, ast.YieldFrom) or (
            _get_callee_name(node) == _MATERIALIZE_RESULT and _may_pass_value(node)
        ):
            return False
        if isinstance(node, (ast.Return, ast.Yield)):
            results.append(node.value)
        pending.extend(ast.iter_child_nodes(node))
    is_annotated_as_report = _get_unqualified_name(definition.returns) == _MATERIALIZE_RESULT
    return is_annotated_as_report or all(map(_is_none_or_report, results))


def _is_none_or_report(result: ast.expr | None) -> bool:
    if result is None:
        return True
    if isinstance(result, ast.Constant):
        return result.value is None
    return _get_callee_name(result) in _REPORT_TYPES


def _get_callee_name(node: ast.AST) -> str:
    return _get_unqualified_name(node.func) if isinstance(node, ast.Call) else ""


def _may_pass_value(call: Any) -> bool:
    return any(keyword.arg in (None, "value") for keyword in call.keywords)


def _get_unqualified_name(node: ast.expr | None) -> str:
    if isinstance(node, ast.Attribute):
        return node.attr
    return node.id if isinstance(node, ast.Name) else ""


def check_step_on_local_node(context: StepExecutionContext, node: LocalNode, writes: PreviewWrites) -> None:
    """Raise `StepRefused` if a step could overwrite production data while running on a local development node.

    The check is skipped if the local node has no policy. It is also skipped if `writes`, the `preview_writes` option of
    `govern`, is `allow`. Otherwise, a step is refused if either of these is true:

    - Its function returns no value, and so presumably writes data directly.
    - Its IO manager may write somewhere other than the node's directory or the Dagster instance's directory.

    A step that only runs asset checks or observes source assets is allowed. Values passed between ops may be stored in
    files anywhere.
    """
    if not is_listening(node.home):
        context.log.info(
            "Comity: %s%s", node.format_startup_message(), "" if node.ruled else f" --dagster {node.project}"
        )
    if review_warning := node.format_skipped_rules_notice():
        context.log.warning("Comity: %s", review_warning)
    if not node.ruled or writes == "allow":
        return
    writer = _describe_unsafe_writer(context, str(node.data_dir))
    if writer:
        raise StepRefused(
            f"Step {context.step.key} is running on a development machine, but {writer} could overwrite"
            " production data. Configure separate storage for previews, and confirm this with govern(defs,"
            " preview_writes='allow').",
            [CodedReason("preview_not_apart", {"realm": LOCAL_ENVIRONMENT})],
        )


def check_step_in_trial(context: StepExecutionContext, folder: str) -> None:
    """Raise `StepRefused` if a step under `comity dev` could write anywhere but `folder` or the Dagster instance."""
    if writer := _describe_unsafe_writer(context, folder):
        raise StepRefused(
            f"Step {context.step.key} runs under `comity dev`, but {writer} could overwrite your real data. If that"
            " is harmless, or the project uses separate storage here, run `comity dev` with `--preview-writes allow`.",
            [CodedReason("preview_not_apart", {"realm": LOCAL_ENVIRONMENT})],
        )


def _describe_unsafe_writer(context: StepExecutionContext, folder: str) -> str:
    """Return a phrase, such as "its function", for the part of a step that could overwrite production data.

    Returns an empty string if the step is safe, or if it only runs asset checks or observes source assets. The
    following are unsafe:

    - Any IO manager other than Dagster's file and in-memory IO managers.
    - A file IO manager that stores an asset outside both `folder` and the Dagster instance's directory.
    - A function that returns no value, and so presumably writes data directly.
    """
    outputs = [output for output in context.step.step_outputs if output.properties.asset_check_key is None]
    only_checks = bool(context.step.step_outputs) and not outputs
    only_observes = context.assets_def is not None and not context.assets_def.is_materializable
    if only_checks or only_observes:
        return ""
    # `dg.materialize` uses different IO managers from those in the definitions. Its default stores values in the
    # instance.
    isolated_folders = {"", folder, context.instance.storage_directory()}
    for output in outputs:
        manager = get_output_manager(context, output.name)
        # A directory that an earlier release of `comity dev` created still uses Comity's own IO manager.
        if isinstance(manager, VerifyingIOManager) and getattr(manager, "base", None) == folder:
            continue
        is_isolated = output.properties.asset_key is None or get_base_path(manager) in isolated_folders
        if manager is not None and not (is_run_scoped_manager(manager) and is_isolated):
            return f"its IO manager ({type(manager).__name__})"
    writes_directly = _writes_data_directly(get_op_function(context.op_def))
    if writes_directly or any(get_output_manager(context, output.name) is None for output in outputs):
        return "its function"
    return ""
