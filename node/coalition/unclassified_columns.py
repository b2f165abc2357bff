"""Finds unclassified columns that look personal, and the assets or dbt models where classes stop propagating.

The results are informational notices, not warnings, because the policy may be written that way on purpose.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from graphlib import CycleError, TopologicalSorter
from typing import TYPE_CHECKING

from comity.libraries.sql_tracing.columns import ALL_COLUMNS
from comity.libraries.sql_tracing.dbt_manifest import DbtTable
from comity.node.client.column_schemas import describe_values
from comity.node.client.problems import format_truncated_list
from comity.node.coalition.personal_column_names import detect_personal_columns
from comity.node.coalition.policy_entry_index import PolicyEntryIndex
from comity.protocol.bodies.governance import AssetRule, Policy
from comity.protocol.decision_inputs.column_classes import (
    PLAIN,
    compute_column_key,
    compute_matching_keys,
    compute_policy_column_key,
)
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.name_escaping import AssetName, escape_column_name, unescape_column_name

if TYPE_CHECKING:
    from comity.node.client.governance_responses import ClassificationGap


def _compute_column_key(name: str) -> bytes:
    return compute_column_key(escape_column_name(name))


def is_column_listed(name: str, keys: set[bytes] | frozenset[bytes]) -> bool:
    return not keys.isdisjoint(compute_matching_keys(escape_column_name(name)))


def index_classified_columns(rules: Iterable[AssetRule]) -> dict[bytes, str]:
    """Map each column that a policy entry classifies to a description such as "personal in */patients".

    The dictionary's keys are the hashes of the column names (see `compute_column_key`).
    """
    return {
        compute_column_key(column.name): f"{column.column_class} in {rule.pattern}"
        for rule in reversed(list(rules))
        for column in rule.columns
        if column.column_class != PLAIN
    }


def find_unclassified_columns(
    classified: Mapping[bytes, str], asset: str, columns: Sequence[str], contacts: Mapping[str, str]
) -> Iterator[ClassificationGap]:
    """Yield a notice that lists an asset's unclassified columns that probably need a class.

    A column is listed if its name looks personal, or if the policy classifies a column with the same name elsewhere.

    Args:
        contacts: additional columns to list, because a step has seen contact data in their values. Maps each column
            name to the kind of data, such as email addresses.
    """
    detected = detect_personal_columns(asset, columns)
    reasons = {
        name: classified.get(_compute_column_key(name)) or f"looks like {detected[name]}"
        for name in columns
        if _compute_column_key(name) in classified or name in detected
    }
    reasons |= {name: f"its values look like {describe_values(kind)}" for name, kind in contacts.items()}
    if reasons:
        listed = format_truncated_list([f"{name} ({reason})" for name, reason in reasons.items()])
        yield {
            "asset": asset,
            "columns": list(reasons),
            "message": f"these columns are unclassified: {listed}",
        }


def build_propagation_gap_notice(asset: str, source: str) -> ClassificationGap:
    """Build a notice that an asset without a policy entry doesn't pass its column classes downstream."""
    message = (
        f"no policy pattern matches this asset, so column classes inherited from {source} may not propagate"
        " downstream"
    )
    return {"asset": asset, "columns": [], "message": message}


def find_policy_classification_gaps(policy: Policy) -> Iterator[ClassificationGap]:
    """Yield a notice for each place where a policy stops column classes from propagating downstream.

    This happens where an entry reclassifies a column as `plain` (not protected). It also happens if the policy has no
    catch-all entry, so that some assets may match no entry.
    """
    classified = index_classified_columns(policy.list_entries())
    for rule in policy.assets:
        lowered = [
            c.name
            for c in rule.columns
            if c.column_class == PLAIN and compute_column_key(c.name) in classified
        ]
        if lowered:
            text = format_truncated_list(
                [f"{unescape_column_name(name)} ({classified[compute_column_key(name)]})" for name in lowered]
            )
            columns = [unescape_column_name(name) for name in lowered]
            yield {
                "asset": rule.pattern,
                "columns": columns,
                "message": f"the policy entry reclassifies {text} as {PLAIN}",
            }
    if classified and all(AssetName.from_id(rule.pattern).path != "**" for rule in policy.assets):
        text = (
            "the policy has no catch-all entry with this pattern, so column classes stop propagating at the"
            " first asset that no pattern matches"
        )
        yield {"asset": "*/**", "columns": [], "message": text}


def find_dbt_classification_gaps(
    policy: Policy, tables: Sequence[DbtTable], member: str | None
) -> Iterator[ClassificationGap]:
    """Trace column classes through a dbt project, and yield a notice wherever a model or column may lose them.

    Raises:
        `ConfigError`: if the models have a dependency cycle, or a column's `meta.comity` doesn't specify a class.
    """
    entries = PolicyEntryIndex(policy.list_entries(), member)
    by_id = {table.id: table for table in tables}
    try:
        order = list(TopologicalSorter({table.id: table.parents for table in tables}).static_order())
    except CycleError as exc:
        raise ConfigError(
            f"The dbt project has a dependency cycle between these models: {format_truncated_list(exc.args[1])}"
        ) from exc
    classified: dict[str, set[bytes]] = {}
    policy_classified = index_classified_columns(policy.list_entries())
    for table in (by_id[table_id] for table_id in order):
        asset = entries.to_asset_id(table.asset)
        traced = table.load_columns()
        index = entries.find_matching_entry(asset)
        listed = entries.rules[index].columns if index is not None else ()
        entry_classes = entries.rules[index].column_classes if index is not None else ()
        parent = next((by_id[source].asset for source in table.parents if classified[source]), "")
        keys = set[bytes]().union(*(classified[source] for source in table.parents))
        keys.update(
            compute_policy_column_key(column.name) for column in entry_classes if column.column_class != PLAIN
        )
        keys |= {
            _compute_column_key(name)
            for name, source_columns in traced.sources.items()
            if (keys and ALL_COLUMNS in source_columns)
            or any(is_column_listed(column, keys) for column in source_columns)
        }
        if listed:
            keys = {compute_column_key(column.name) for column in listed if column.column_class != PLAIN}
        classified[table.id] = keys | {
            _compute_column_key(name) for name, kind in traced.classes.items() if kind != PLAIN
        }
        if parent and index is None:
            yield build_propagation_gap_notice(asset, parent)
        if listed:
            continue
        if parent and not traced.complete:
            consequence = "may cause the step to be refused" if traced.is_checked else "may lose their class"
            message = (
                f"Comity can't fully analyze this model's code, so any columns from {parent} that the model"
                f" renames {consequence}"
            )
            yield {"asset": asset, "columns": [], "message": message}
        decided = keys | {compute_policy_column_key(column.name) for column in entry_classes}
        if index is None and table.id.startswith("source."):
            # The policy's global classes apply to the models that read a source.
            decided |= {compute_policy_column_key(column.name) for column in policy.column_classes}
        names = [
            name
            for name in table.columns
            if name not in traced.classes and not is_column_listed(name, decided)
        ]
        yield from find_unclassified_columns(policy_classified, asset, names, {})
