"""Makes a dbt source that names one of the project's own tables a dependency on that table, or refuses its readers."""

from __future__ import annotations

from typing import Any

from comity.libraries.sql_tracing.dbt_manifest import list_direct_inputs, list_function_sources
from comity.libraries.sql_tracing.dbt_own_sources import (
    find_own_sources,
    find_source_links,
    list_linked_parents,
)
from comity.node.client import CodedReason
from comity.steps.dbt.plan import DbtPlan


def link_own_sources(manifest: Any) -> dict[str, str]:
    """Add the dependencies to a parsed project, and return the linked sources with the nodes that build them."""
    links = find_source_links(manifest.flat_graph)
    if links:
        for key, node in manifest.nodes.items():
            if parents := list_linked_parents(manifest.flat_graph, links, key):
                node.depends_on.nodes += parents
        manifest.build_flat_graph()
    return links


def link_task_sources(task: Any) -> None:
    """Link a command's project, and make a source's readers wait for its table, or be skipped if that build fails.

    The command must have resolved its selection, which therefore stays the same as without Comity.
    """
    if links := link_own_sources(task.manifest):
        queue = task.job_queue
        task.graph.graph.add_edges_from((builder, source) for source, builder in links.items())
        graph = task.graph.get_subset_graph(set(queue.graph)).graph
        task.job_queue = type(queue)(graph, task.manifest, queue.get_selected_nodes())


def find_unlinked_readers(plan: DbtPlan, manifest: Any) -> dict[str, CodedReason]:
    """Return a cause for each of the plan's models whose record would omit a table that it reads through a source."""
    causes: dict[str, CodedReason] = {}
    graph = manifest.flat_graph
    own = find_own_sources(graph)
    for model in {*plan.models, *plan.predicted} if own else ():
        if (reads := plan.reads.get(plan.names.get(model, ""))) is None:
            continue
        for key in own.keys() & {*list_direct_inputs(graph, model), *list_function_sources(graph, model)}:
            if (name := plan.names.get(own[key])) and name not in reads:
                source = manifest.sources[key]
                message = (
                    f"{manifest.nodes[model].name} reads the table of {name} through the source"
                    f" {source.source_name}.{source.name}, so its record would omit that input. Use `ref` or"
                    " `{{ this }}` instead. If that would create a cycle, read a copy of the table."
                    " Under Dagster, also check that its manifest is current."
                )
                causes[model] = CodedReason("input_without_lineage", message=message)
    return causes
