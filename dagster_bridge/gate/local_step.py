"""A step under the local node of a developer: what its log says first, and what it must not store."""

from __future__ import annotations

from comity.dagster_bridge.dagster_facts.internals import (
    StepExecutionContext,
    function_of,
    keeps_by_run,
)
from comity.dagster_bridge.dagster_facts.project_managers import folder_of_values
from comity.dagster_bridge.gate.output_stores import PreviewWrites, manager_of
from comity.dagster_bridge.gate.preview_writes import stores_by_itself
from comity.node.client import TermForm
from comity.node.client.local_node import REALM, LocalNode, answers
from comity.steps.course.errors import (
    StepRefused,
)


def begin_locally(context: StepExecutionContext, node: LocalNode, writes: PreviewWrites) -> None:
    """Say in the log which rules there are, and check that the step leaves production's data alone.

    Raises:
        StepRefused: it may write where production does, and the definitions do not say that previews have their own
            stores.
    """
    if not answers(node.home):
        context.log.info("Comity: %s%s", node.in_words(), "" if node.ruled else f" --dagster {node.project}")
    if not node.ruled or writes == "allow":
        return
    writer = _writer_elsewhere(context, node)
    if writer:
        raise StepRefused(
            f"step {context.step.key} runs on a developer's machine, and {writer} could replace production's data: give"
            " previews stores of their own, and say so with govern(defs, preview_writes='allow')",
            [TermForm("preview_not_apart", {"realm": REALM})],
        )


def _writer_elsewhere(context: StepExecutionContext, node: LocalNode) -> str:
    """The part of a step that may write where production does, in words; empty if there is none."""
    made = [each for each in context.step.step_outputs if each.properties.asset_check_key is None]
    checks = bool(context.step.step_outputs) and not made
    observes = context.assets_def is not None and not context.assets_def.is_materializable
    if checks or observes:
        return ""
    # `dg.materialize` takes other IO managers than the definitions have. Its default keeps values in the instance.
    apart = {"", str(node.data), context.instance.storage_directory()}
    for output in made:
        manager = manager_of(context, output.name)
        is_apart = output.properties.asset_key is None or folder_of_values(manager) in apart
        if manager is not None and not (keeps_by_run(manager) and is_apart):
            return f"its IO manager ({type(manager).__name__})"
    by_itself = stores_by_itself(function_of(context.op_def))
    return "its function" if by_itself or any(manager_of(context, each.name) is None for each in made) else ""
