"""Gives a dbt model the classes of the rows that it retains from a build without a record.

A build can store rows and then fail or be killed. If its SQL is reverted, nothing in the project shows what those rows
contain, so the next version takes the classes from that build's permit. Rows from before Comity are
searched for personal values. This module also explains how to remove such a class.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, Final

from comity.libraries.sql_tracing.dbt_manifest import may_retain_older_rows
from comity.libraries.sql_tracing.dbt_support import STANDARD_MATERIALIZATIONS, STORED_QUERY_MATERIALIZATIONS
from comity.node.client import CodedReason, ColumnAnnotationSpec, PermittedOutput
from comity.node.client.problems import format_truncated_list
from comity.node.client.relation_schemas import UnrecordedBuilds
from comity.protocol.bodies.engine_media_types import CHANGED_ROWS_SUFFIX
from comity.protocol.decision_inputs.column_classes import PERSONAL
from comity.steps.dbt.built_relation import open_relation
from comity.steps.dbt.lost_classes import UndeclaredSourcesError
from comity.steps.dbt.model import DbtModel
from comity.steps.dbt.plan import ModelResult
from comity.steps.dbt.record_comparison import compare_with_record
from comity.steps.dbt.relation_content import hash_model_table
from comity.steps.dbt.unrecorded_classes import find_missing_classes, format_column_classes
from comity.steps.dbt.untraced_builds import build_unknown_classes_error, require_known_classes
from comity.steps.dbt.untraced_values import UntracedValues, format_copies
from comity.steps.engines.engine_base import EngineFailedError, EngineUnavailableError
from comity.steps.engines.lost_classes import compute_matching_hex_keys, split_column_keys
from comity.steps.tables.formats import UnwritableError, as_sentence

_UNCOMPARED: Final = (
    "The table has rows without a record, which can't be compared with the personal columns upstream."
)


def _may_retain_rows(model: DbtModel) -> bool:
    # A custom materialization may ignore `--full-refresh`.
    is_custom = model.materialized not in STANDARD_MATERIALIZATIONS
    if not (is_custom or model.reads_itself or model.may_add_to_existing_table()):
        return False
    relation = model.get_relation()
    return relation is not None and relation.type != "view"


def check_unrecorded_rows(
    model: DbtModel,
    permitted: PermittedOutput,
    builds: UnrecordedBuilds,
    untraced: UntracedValues,
    manifest: Any,
    *,
    is_waived: bool,
    earlier: ModelResult | None,
) -> None:
    """Account for the rows that a build may keep, although no record describes them.

    Args:
        earlier: The model's result in an earlier command of the same step.

    Raises:
        `UndeclaredSourcesError`: if the permit lacks a class of those rows.
        `UnwritableError`: if their classes can't be determined.
    """
    if not _may_retain_rows(model):
        return
    comparison = compare_with_record(model, builds.recorded)
    if comparison == "same":
        untraced.with_governed_rows.add(model.id)
        return
    if comparison == "changed" and _is_left_by_governed_build(model, builds, earlier):
        untraced.with_governed_rows.add(model.id)
    # A killed build may explain the change, but an ungoverned one may have run before or after it.
    elif comparison == "changed" and not (builds.is_known and is_waived):
        untraced.with_changed_rows.add(model.id)

    if not is_waived:
        require_known_classes(model, manifest, builds, untraced.list_comparable_inputs(model))

    # Anything may have written a table that has changed since its record, or has never had one.
    copies: dict[str, str] = {}
    is_overwritten = comparison == "changed" or (builds.is_known and builds.has_other_code)
    if comparison == "changed" or not any(map(model.relation.is_same, builds.relations)):
        try:
            copies = untraced.find_unrecorded_copies(model, permitted)
        except EngineUnavailableError:
            raise
        except (EngineFailedError, UnwritableError) as exc:
            if not is_waived:
                raise build_unknown_classes_error(model, f"{_UNCOMPARED} {as_sentence(str(exc))}") from None
            # The comparison after the build would fail too, and make every column personal.
            is_overwritten = False
    if is_overwritten:
        untraced.mark_overwritten(model)
    _require_classes(model, permitted, builds, copies)


def _is_left_by_governed_build(
    model: DbtModel, builds: UnrecordedBuilds, earlier: ModelResult | None
) -> bool:
    """Check whether a table is as a failed build or an earlier command left it, which began with governed rows."""
    digests = {build.left_digest for build in builds.untraced}
    if earlier is not None and earlier.build is not None and CHANGED_ROWS_SUFFIX not in earlier.media_type:
        digests.add(earlier.build.table_digest or earlier.digest)
    digests.discard("")
    content = hash_model_table(model) if digests else None
    return content is not None and content.digest in digests


def _require_classes(
    model: DbtModel, permitted: PermittedOutput, builds: UnrecordedBuilds, copies: Mapping[str, str]
) -> None:
    """Raise `UndeclaredSourcesError` if a column has copies, or had a class in earlier builds that its permit lacks."""
    missing = list[ColumnAnnotationSpec]()
    messages = list[str]()
    if any(builds.keys_by_class.values()):
        with model.read_committed_state():
            missing = find_missing_classes(open_relation(model).names, permitted, builds)
    if missing:
        messages.append(
            "The table may have rows from an earlier build that has no record, so these columns need the classes"
            f" that they had in that build: {format_column_classes(missing)}."
        )
    if copies:
        messages.append(
            f"The table has rows without a record, in which {format_copies(copies)}. Each such column is"
            " personal, and stays so in later versions, even after --full-refresh."
        )
    classes = {note.name: set(note.classes) for note in missing}
    for name in copies:
        classes.setdefault(name, set()).add(PERSONAL)
    if classes:
        columns = [ColumnAnnotationSpec(name, sorted(each)) for name, each in classes.items()]
        raise UndeclaredSourcesError(CodedReason("columns_undeclared", message=" ".join(messages)), columns)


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
    custom = list[str]()
    for key in sorted(models):
        if not may_retain_older_rows(graph, key):
            continue
        node = graph["nodes"][key]
        kind = node["config"].get("materialized")
        if kind == "incremental":
            names.append(node["name"])
        elif kind == "snapshot":
            snapshots.append(node["name"])
        elif kind not in STORED_QUERY_MATERIALIZATIONS:
            custom.append(node["name"])
    advice = ["If the personal data is a mistake, correct that model, and rebuild it with its descendants."]
    if names:
        advice.append(_describe_incremental_fix(names))
    if snapshots:
        advice.append(
            f"If the class comes from the history of a snapshot ({format_truncated_list(snapshots)}), clear it by"
            " dropping that table and giving the snapshot a new name."
        )
    if custom:
        advice.append(
            f"A model with a custom materialization ({format_truncated_list(custom)}) keeps its earlier classes until"
            " you build it once with `materialized='table'`."
        )
    return " ".join(advice)


def _describe_incremental_fix(names: list[str]) -> str:
    return (
        "An incremental model's columns keep the classes of its older rows. Only if `comity why MODEL.COLUMN` traces"
        f" the class to such a model ({format_truncated_list(names)}), and you have corrected its SQL, build it once"
        " with `full_refresh=true` in its config, and then the models downstream of it. The `--full-refresh` flag"
        " doesn't clear a class. If the model has partitions, do that for each one that has the class, and then"
        " backfill the rows that those builds removed."
    )
