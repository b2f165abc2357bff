"""Refuses a dbt model whose input a hook has changed in the same step, so that no record describes the input's rows.

`steps/dbt/hook_effects.py` reports the writes. Writes in earlier steps are checked in `steps/dbt/input_versions.py`.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from pathlib import Path
from typing import Any

from comity.steps.dbt.model import DbtModel
from comity.steps.dbt.plan import DbtPlan, ModelResultsFile
from comity.steps.dbt.relation_content import hash_model_table
from comity.steps.tables.formats import build_unwritable_error


def _describe_writer(node: Any) -> str:
    if node is None or not node.is_refable:
        return "A project hook"
    if getattr(node, "language", "") == "python":
        return f"The Python model {node.name}"
    return f"A hook or macro of {node.name}"


def require_unaltered_inputs(
    model: DbtModel,
    plan: DbtPlan,
    manifest: Any,
    inputs: Collection[str],
    is_only_written: Callable[[str], bool],
) -> None:
    """Raise `UnwritableError` if a table in `inputs` no longer has the rows that it had before a hook wrote it."""
    for table, writes in ModelResultsFile(Path(plan.results)).read_hook_writes().items():
        # A model's own post-hooks run after it has read its inputs.
        earlier = [write for write in writes if write.writer != model.id or write.is_before_query]
        if table not in inputs or not earlier or not writes[0].digest or is_only_written(table):
            continue
        node = manifest.nodes[table]
        content = hash_model_table(DbtModel(model.adapter, node, {}))
        if content is None or content.digest == writes[0].digest:
            continue
        writer = _describe_writer(manifest.nodes.get(earlier[0].writer))
        problem = (
            f"{writer} has changed {node.name}, so no record describes the rows that this model may read."
        )
        fix = f"Move the statement into the `post_hook` of {node.name}, and build both models."
        fix += (
            " If the table is a shared log, create it in an `on-run-start` hook, and write it without `ref`."
        )
        fix += f" If this model only has a CTE or column named {node.alias}, rename that."
        raise build_unwritable_error("content_changed", problem, fix)
