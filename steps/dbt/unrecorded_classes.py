"""Compares a table's permit with the classes that its columns had in builds without a record."""

from __future__ import annotations

from collections.abc import Iterable

from comity.node.client import ColumnAnnotationSpec, PermittedOutput
from comity.node.client.problems import format_truncated_list
from comity.node.client.relation_schemas import UnrecordedBuilds
from comity.steps.engines.lost_classes import compute_matching_hex_keys, split_column_keys


def find_missing_classes(
    columns: Iterable[str], permitted: PermittedOutput, builds: UnrecordedBuilds
) -> list[ColumnAnnotationSpec]:
    """Return the classes that each column had in those builds, but lacks in the permit."""
    declared = {entry.column_class: split_column_keys(entry.made) for entry in permitted.classed}
    missing = list[ColumnAnnotationSpec]()
    for column in columns:
        keys = {"", *compute_matching_hex_keys(column)}
        earlier = (name for name, each in builds.keys_by_class.items() if not keys.isdisjoint(each))
        if classes := sorted(name for name in earlier if keys.isdisjoint(declared.get(name, ()))):
            missing.append(ColumnAnnotationSpec(column, classes))
    return missing


def format_column_classes(columns: Iterable[ColumnAnnotationSpec]) -> str:
    return format_truncated_list([f"`{note.name}` ({', '.join(note.classes)})" for note in columns])
