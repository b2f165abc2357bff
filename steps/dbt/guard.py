"""Keeps a dbt command that has no permit, such as one in a plain op, from building models that a policy protects."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from comity.libraries.sql_tracing.dbt_manifest import list_dbt_tables
from comity.node.client.problems import format_truncated_list
from comity.node.client.stored_data_schemas import Relation
from comity.steps.dbt.plan import DbtGuard
from comity.steps.dbt.relation_rules import RelationRules


def explain_guarded_selection(guard: DbtGuard, manifest: Any, selected: Mapping[str, Relation]) -> str:
    """Return the reason why dbt must not build the selected models, or an empty string if it may."""
    rules = RelationRules(guard.relations, [name for names in guard.assets.values() for name in names])
    # A catch-all entry is meant for the project's assets, and not for every model of an unrelated dbt project.
    specific = replace(
        guard.governed,
        patterns=[each for each in guard.governed.patterns if each.partition("/")[2] not in ("*", "**")],
    )
    enforced = list[str]()
    outputs = set(guard.outputs)
    problems = list[str]()
    for model, relation in sorted(selected.items()):
        names = guard.assets.get(model) or [_get_default_asset_name(manifest, model)]
        own = sorted(outputs.intersection(names))
        write = rules.find_write(relation)
        is_asset = model in guard.assets or write is not None
        if not own and (guard.governed if is_asset else specific).is_any_enforced(names):
            enforced.append(names[0])
        elif cause := rules.find_unpermitted_problem((own or names)[0], model, relation):
            problems.append(cause.message)
    if enforced:
        return (
            f"dbt built nothing, because this step has no permit for these models, whose policy is enforced:"
            f" {format_truncated_list(enforced)}. Build them in a @dbt_assets function with dbt.cli([...],"
            " context=context), and use an asset job with run configuration for options such as --full-refresh. To"
            " build only other models here, pass --exclude."
        )
    return f"dbt built nothing. {problems[0]}" if problems else ""


def _get_default_asset_name(manifest: Any, model: str) -> str:
    (table,) = list_dbt_tables({"nodes": {model: manifest.nodes[model].to_dict()}, "sources": {}})
    return table.asset
