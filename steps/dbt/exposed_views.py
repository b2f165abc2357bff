"""Checks the export views that show a model's rows, after untraced code has helped to build that model.

Such a view shows the new rows at once, even if the command doesn't select it or later skips it.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from comity.libraries.sql_tracing.dbt_manifest import list_direct_inputs
from comity.node.client import CodedReason, PermittedOutput
from comity.node.client.stored_data_schemas import EXPORT_PROTECTION
from comity.steps.dbt.model import DbtModel
from comity.steps.dbt.plan import DbtPlan
from comity.steps.dbt.relation_rules import RelationRules
from comity.steps.dbt.table_changes import drop_relation
from comity.steps.dbt.untraced_models import UNTRACED_CODE
from comity.steps.dbt.untraced_values import CopyError, UntracedValues
from comity.steps.enforcement.obligations import NOT_ENFORCEABLE
from comity.steps.tables.formats import UnwritableError, as_sentence


def list_shown_nodes(manifest: Any, export: str) -> list[Any]:
    """Return an export's node and, if it is a view, the nodes whose rows it shows."""
    nodes: list[Any] = []
    queue = [export]
    for key in queue:
        node = manifest.nodes.get(key) or manifest.sources[key]
        nodes.append(node)
        if node.config.get("materialized") == "view":
            queue.extend(set(list_direct_inputs(manifest.flat_graph, key)).difference(queue))
    return nodes


def list_exposing_views(plan: DbtPlan, manifest: Any, model: DbtModel) -> list[DbtModel]:
    """Return the existing, enforced export views that show a model's rows."""
    rules = RelationRules(plan.relations)
    views = list[DbtModel]()
    for key, role in sorted(plan.roles.items()):
        if role != "export" or key == model.id or key not in manifest.nodes:
            continue
        if all(node.unique_id != model.id for node in list_shown_nodes(manifest, key)):
            continue
        view = DbtModel(model.adapter, manifest.nodes[key], {})
        write = rules.find_write(view.relation)
        is_enforced = write is not None and EXPORT_PROTECTION in write.build.protections
        if is_enforced and getattr(view.get_relation(), "type", "") == "view":
            views.append(view)
    return views


def drop_if_exposing(
    untraced: UntracedValues, view: DbtModel, permitted: PermittedOutput | None
) -> CodedReason | None:
    """Compare an export view as its own build would, and drop it if it has copies. Return the cause of a refusal."""
    name = view.node.name
    problem = f"The export {name} is a view of these rows, which {UNTRACED_CODE} has written."
    unchecked = CodedReason(
        NOT_ENFORCEABLE,
        message=f"{problem} Comity can't check the view, so {name} must be built in the same run.",
    )
    try:
        with view.read_committed_state():
            # The build may have dropped or broken the view, which then shows nothing.
            if not view.find_table_columns(view.stored_rows):
                return None
            if permitted is None:
                return unchecked
            untraced.require_no_copies(view, permitted, view.stored_rows)
    except CopyError as exc:
        message = f"{problem} {as_sentence(exc.cause.message)} {drop_relation(view)} Then build {name} again."
        return replace(exc.cause, message=message)
    except UnwritableError:
        return unchecked
    return None
