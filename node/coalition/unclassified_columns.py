"""Finds columns that look personal and have no class, and the assets or dbt models at which classes get lost.

These are notes for people, and no warnings: a policy may well mean them.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from graphlib import CycleError, TopologicalSorter
from typing import TYPE_CHECKING

from comity.node.client.column_schemas import describe_values
from comity.node.client.problems import first_of
from comity.node.coalition.personal_column_names import personal_columns
from comity.node.coalition.policy_dbt_comparison import PolicyEntryIndex
from comity.node.sql_tracing.columns import ALL_COLUMNS
from comity.node.sql_tracing.dbt_manifest import DbtTable
from comity.protocol.bodies.governance import AssetRule, Policy
from comity.protocol.decision_inputs.column_classes import PLAIN, column_key, key_in_policy, keys_of
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.name_escaping import AssetName, column_as_written, column_spelled

if TYPE_CHECKING:
    from comity.node.client.governance_responses import ClassificationGap


def _key(name: str) -> bytes:
    return column_key(column_spelled(name))


def _matches_keys(name: str, keys: set[bytes]) -> bool:
    return not keys.isdisjoint(keys_of(column_spelled(name)))


def names_classed(rules: Iterable[AssetRule]) -> dict[bytes, str]:
    """By key of a column that an entry classes: its class and that entry, in words."""
    return {
        column_key(column.name): f"{column.column_class} in {rule.pattern}"
        for rule in reversed(list(rules))
        for column in rule.columns
        if column.column_class != PLAIN
    }


def unclassed_columns(
    classed: Mapping[bytes, str], asset: str, columns: Sequence[str], contacts: Mapping[str, str]
) -> Iterator[ClassificationGap]:
    """Name those of some unclassed columns that look personal, or whose name another entry classes.

    Args:
        contacts: further unclassed columns, each with the kind of values that a step has seen in it.
    """
    looks = personal_columns(asset, columns)
    reasons = {
        name: classed.get(_key(name)) or f"looks like {looks[name]}"
        for name in columns
        if _key(name) in classed or name in looks
    }
    reasons |= {name: f"its values look like {describe_values(kind)}" for name, kind in contacts.items()}
    if reasons:
        listed = first_of([f"{name} ({why})" for name, why in reasons.items()])
        yield {
            "asset": asset,
            "columns": list(reasons),
            "message": f"these columns are unclassified: {listed}",
        }


def classes_end(asset: str, source: str) -> ClassificationGap:
    """Say that an asset without an entry does not pass the classes of its columns on."""
    message = (
        f"no policy pattern matches this asset, so column classes inherited from {source} may not propagate"
        " downstream"
    )
    return {"asset": asset, "columns": [], "message": message}


def in_policy(policy: Policy) -> Iterator[ClassificationGap]:
    """The entries that lower a class, and the gap that a policy without a last pattern for all assets has."""
    classed = names_classed(policy.entries())
    for rule in policy.assets:
        lowered = [c.name for c in rule.columns if c.column_class == PLAIN and column_key(c.name) in classed]
        if lowered:
            text = first_of([f"{column_as_written(name)} ({classed[column_key(name)]})" for name in lowered])
            columns = [column_as_written(name) for name in lowered]
            yield {
                "asset": rule.pattern,
                "columns": columns,
                "message": f"the policy entry reclassifies {text} as {PLAIN}",
            }
    if classed and all(AssetName.of_id(rule.pattern).path != "**" for rule in policy.assets):
        text = (
            "the policy has no catch-all entry with this pattern, so column classes stop propagating at the"
            " first asset that no pattern matches"
        )
        yield {"asset": "*/**", "columns": [], "message": text}


def in_dbt(policy: Policy, tables: Sequence[DbtTable], member: str | None) -> Iterator[ClassificationGap]:
    """Follow the classes through a dbt project, and name the models and columns at which they may be lost.

    Raises:
        ConfigError: models are made from each other, or `meta.comity` of a column does not name a class.
    """
    entries, by_id = PolicyEntryIndex(policy.entries(), member), {table.id: table for table in tables}
    try:
        order = list(TopologicalSorter({table.id: table.parents for table in tables}).static_order())
    except CycleError as exc:
        raise ConfigError(
            f"The dbt project has a dependency cycle between these models: {first_of(exc.args[1])}"
        ) from exc
    classed: dict[str, set[bytes]] = {}
    elsewhere = names_classed(policy.entries())
    for table in (by_id[table_id] for table_id in order):
        asset, traced = entries.whole(table.asset), table.described()
        index = entries.applying_to(asset)
        listed = entries.rules[index].columns if index is not None else ()
        named = entries.rules[index].column_classes if index is not None else ()
        parent = next((by_id[source].asset for source in table.parents if classed[source]), "")
        keys = set[bytes]().union(*(classed[source] for source in table.parents))
        keys.update(key_in_policy(column.name) for column in named if column.column_class != PLAIN)
        keys |= {
            _key(name)
            for name, read in traced.sources.items()
            if (keys and ALL_COLUMNS in read) or any(_matches_keys(column, keys) for column in read)
        }
        if listed:
            keys = {column_key(column.name) for column in listed if column.column_class != PLAIN}
        classed[table.id] = keys | {_key(name) for name, kind in traced.classes.items() if kind != PLAIN}
        if parent and index is None:
            yield classes_end(asset, parent)
        if listed:
            continue
        if parent and not traced.complete:
            then = "may cause the step to be refused" if traced.is_checked else "may lose their class"
            unread = (
                f"Comity can't fully analyze this model's code, so any columns from {parent} that the model"
                f" renames {then}"
            )
            yield {"asset": asset, "columns": [], "message": unread}
        decided = keys | {key_in_policy(column.name) for column in named}
        names = [
            name for name in table.columns if name not in traced.classes and not _matches_keys(name, decided)
        ]
        yield from unclassed_columns(elsewhere, asset, names, {})
