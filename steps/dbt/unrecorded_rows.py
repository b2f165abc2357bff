"""Gives a dbt model the classes of the rows that it retains from a build without a record.

A build can store rows and then fail or be killed. If its SQL is reverted, nothing in the project shows what those rows
contain, so the next version takes the classes from that build's permit. It also explains how to remove such a class.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from comity.libraries.sql_tracing.dbt_manifest import may_retain_older_rows
from comity.libraries.sql_tracing.dbt_support import STANDARD_MATERIALIZATIONS
from comity.node.client import CodedReason, PermittedOutput
from comity.node.client.problems import format_truncated_list
from comity.node.client.relation_schemas import UnrecordedBuilds
from comity.protocol.decision_inputs.column_classes import PERSONAL
from comity.steps.dbt.built_relation import open_relation
from comity.steps.dbt.lost_classes import UndeclaredSourcesError
from comity.steps.dbt.model import DbtModel
from comity.steps.dbt.record_comparison import Comparison, compare_with_record
from comity.steps.dbt.unrecorded_classes import find_missing_classes, format_column_classes
from comity.steps.engines.lost_classes import compute_matching_hex_keys, split_column_keys


def compare_retained_rows(model: DbtModel, builds: UnrecordedBuilds) -> Comparison:
    """Compare the rows that a build may keep with their record. If it keeps none, the result is `same`."""
    # A custom materialization may ignore `--full-refresh`.
    is_custom = model.materialized not in STANDARD_MATERIALIZATIONS
    if not (is_custom or model.reads_itself or model.may_add_to_existing_table()):
        return "same"
    relation = model.get_relation()
    if relation is None or relation.type == "view":
        return "same"
    comparison = compare_with_record(model, builds.recorded)
    return "same" if comparison == "unknown" and not builds.is_known else comparison


def require_unrecorded_classes(model: DbtModel, permitted: PermittedOutput, builds: UnrecordedBuilds) -> None:
    """Raise `UndeclaredSourcesError` if an existing column had a class in those builds that its permit lacks."""
    if not any(builds.keys_by_class.values()):
        return
    with model.read_committed_state():
        names = list(open_relation(model).names)
    if columns := find_missing_classes(names, permitted, builds):
        listed = format_column_classes(columns)
        message = (
            "The table may have rows from an earlier build that has no record, so these columns need the classes"
            f" that they had in that build: {listed}."
        )
        raise UndeclaredSourcesError(CodedReason("columns_undeclared", message=message), columns)


def has_personal_column(columns: Iterable[str], permitted: PermittedOutput) -> bool:
    """Check whether a permit may give any of a model's columns the class `personal`."""
    # A permit that lists its columns doesn't show their classes.
    if permitted.columns:
        return True
    keys = split_column_keys(
        "".join(entry.made for entry in permitted.classed if entry.column_class == PERSONAL)
    )
    return any(keys & {"", *compute_matching_hex_keys(column)} for column in columns)


def describe_retained_classes(graph: Mapping[str, Any], models: Iterable[str]) -> str:
    """Explain how to clear a class, including one that only the older rows of incremental models or snapshots have."""
    names = list[str]()
    snapshots = list[str]()
    for key in sorted(models):
        node = graph.get("nodes", {}).get(key)
        if node and node["config"].get("materialized") == "incremental" and may_retain_older_rows(graph, key):
            names.append(node["name"])
        elif node and node["config"].get("materialized") == "snapshot":
            snapshots.append(node["name"])
    advice = ["If the personal data is a mistake, correct that model, and rebuild it with its descendants."]
    if names:
        advice.append(_describe_incremental_fix(names))
    if snapshots:
        advice.append(
            f"If the class comes from the history of a snapshot ({format_truncated_list(snapshots)}), clear it by"
            " dropping that table and giving the snapshot a new name."
        )
    return " ".join(advice)


def _describe_incremental_fix(names: list[str]) -> str:
    return (
        "An incremental model's columns keep the classes of its older rows. Only if `comity why MODEL.COLUMN` traces"
        f" the class to such a model ({format_truncated_list(names)}), and you have corrected its SQL, build it once"
        " with `full_refresh=true` in its config, and then the models downstream of it. The `--full-refresh` flag"
        " doesn't clear a class."
    )
