"""Catches the mistakes with which an export would comply with its permit, but not be what its sender expects."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, replace
from itertools import chain
from typing import Any, Final

from comity.node.client import PermittedOutput
from comity.node.client.column_schemas import ColumnClassesRequest
from comity.node.client.file_layout import FileLayout
from comity.node.client.step_schemas import ColumnAnnotationSpec
from comity.protocol.decision_inputs.column_classes import PERSONAL, filter_listed_columns
from comity.protocol.decision_inputs.setting_names import get_setting_name
from comity.protocol.decision_inputs.value_obligations import ROW_FILTERS
from comity.protocol.serialization.name_escaping import AssetName, unescape_asset_names
from comity.protocol.serialization.toml_values import format_table_setting
from comity.steps.enforcement.column_names import (
    find_matching_columns,
    find_replaced_columns,
    find_subject_column,
)
from comity.steps.enforcement.export_checks import build_personal_data_error, format_column_names
from comity.steps.enforcement.nested_fields import require_no_unrestrictable_columns
from comity.steps.enforcement.obligations import parse_column_obligations
from comity.steps.enforcement.restriction import iter_nested_columns
from comity.steps.export.duplicate_columns import find_duplicates
from comity.steps.lifecycle.step_lifecycle import StepLifecycle
from comity.steps.tables.arrow import Table, pa, pc
from comity.steps.tables.formats import build_unwritable_error
from comity.steps.tables.layout_writer import find_layout_source
from comity.steps.tables.pandas_types import STRING_TYPES, decode_dictionary

CATEGORIES_MAX: Final = 250
"""The most distinct values that a column of repeated labels, such as countries, is expected to have."""
_IDENTIFYING: Final = r"\pL\pL|^[+(0][0-9][0-9 ()/-]{3,}$|^[0-9]{9,}$|^[0-9]+[ -][0-9]{3,}[0-9 -]*$"
"""Matches words, and the digits of a phone number or a code: with a prefix, at least nine, or in groups."""


@dataclass(frozen=True, slots=True)
class Expectations:
    """What the command's options say about the export.

    Attributes:
        lists: The ID column of each imported list, by the list's name.
        is_separator_detected: Whether the source is a CSV file whose separator wasn't specified.
    """

    lists: Mapping[str, str]
    is_separator_detected: bool
    allows_missing_columns: bool


def require_lists_used(
    permitted: PermittedOutput, lists: Mapping[str, str], relied_on: Collection[str], columns: list[str]
) -> None:
    """Refuse an imported list that filters neither the export nor its source, because its people would be sent."""
    used = sorted({get_list_name(permitted, asset) for asset in relied_on})
    for name, id_column in lists.items():
        if name in used:
            continue
        text = f"Its policy doesn't filter it with the imported list {name}."
        if used:
            text += f" It uses {', '.join(used)}."
        matches = find_matching_columns(columns, id_column)
        setting = format_table_setting("without_listed", matches[0] if matches else "ID_COLUMN", name)
        text += (
            f" If {name} is an opt-out list, add `{setting}` to the entry, and run `comity policy publish`."
        )
        raise build_unwritable_error("export_not_sendable", text)


def get_list_name(permitted: PermittedOutput, value: object) -> str:
    return unescape_asset_names(str(value).removeprefix(f"{AssetName.from_id(permitted.asset).member}/"))


def require_no_duplicate_of_replaced(sample: Table, permitted: PermittedOutput) -> None:
    """Refuse a column that would be sent unchanged, although it duplicates a replaced column in the sample."""
    allowed = permitted.filter_allowed_columns(sample.column_names)
    exempt = filter_listed_columns(allowed, permitted.export.unsearched if permitted.export else ())
    replaced = find_replaced_columns(allowed, permitted)
    unchanged = sorted(set(allowed) - replaced - set(exempt))
    for name, (source, *_) in find_duplicates(sample, unchanged, sorted(replaced)).items():
        text = (
            f"Column {name!r} equals {source!r} in some or all rows, and the permit replaces that column. Replace"
            f" both, remove {name!r} from `keep`, or list it under `plain` if it may be sent."
        )
        raise build_unwritable_error("column_copied", text, column=name, source=source)


def require_no_duplicate_of_withheld(
    sample: Table, permitted: PermittedOutput, lifecycle: StepLifecycle
) -> None:
    """Refuse a column that would be sent unchanged, although it duplicates a withheld one in the sample.

    The withheld column must be personal, or contain text that could identify someone.
    """
    allowed = permitted.filter_allowed_columns(sample.column_names)
    unchanged = sorted(set(allowed) - find_replaced_columns(allowed, permitted))
    duplicates = find_duplicates(sample, unchanged, sorted(set(sample.column_names).difference(allowed)))
    notes = [ColumnAnnotationSpec(name, sources=sources) for name, sources in duplicates.items()]
    if not notes:
        return

    # Only the node knows the classes. A recorded source passes them on, so ask what declared copies would inherit.
    outputs = [replace(spec, column_notes=[*spec.column_notes, *notes]) for spec in lifecycle.request.outputs]
    response = lifecycle.client.explain(replace(lifecycle.request, outputs=outputs, route=None))
    personal = set[str]()
    for predicted in chain(response.outputs, *response.lifted):
        personal.update(
            filter_listed_columns(duplicates, predicted.export.personal if predicted.export else {})
        )

    # The policy also classifies the withheld columns by name, whether or not the source has a record.
    exempt = permitted.export.unsearched if permitted.export else ()
    withheld = sorted(set(chain.from_iterable(duplicates.values())))
    classes = lifecycle.client.find_column_classes(ColumnClassesRequest(outputs[0].asset, withheld)).classes
    for note in notes:
        is_personal = any(PERSONAL in classes.get(source, ()) for source in note.sources)
        if is_personal and not filter_listed_columns([note.name], exempt):
            personal.add(note.name)
    if personal:
        reasons = {
            name: f"equals {format_column_names(duplicates[name])} in some or all rows"
            for name in sorted(personal)
        }
        raise build_personal_data_error(reasons, permitted)

    # The policy may not classify a column with an ambiguous name, such as `full_name`.
    subject = find_subject_column(sample.column_names, permitted)
    for note in notes:
        columns = map(sample.column, (note.name, note.sources[0]))
        could_identify = subject in note.sources or any(map(_could_identify, columns))
        if could_identify and not filter_listed_columns([note.name], exempt):
            text = (
                f"Column {note.name!r} equals {note.sources[0]!r} in some or all rows, and the permit withholds that"
                f" column. Remove {note.name!r} from `keep`, or list it under `plain` if it may be sent."
            )
            raise build_unwritable_error("column_copied", text, column=note.name, source=note.sources[0])


def _could_identify(column: Any) -> bool:
    """Check whether a column contains words or codes, and has too many distinct values to be a category."""
    column = decode_dictionary(column)
    if column.type not in STRING_TYPES and not pa.types.is_integer(column.type):
        return False
    texts = column.drop_null().cast(pa.large_string())
    distinct = pc.unique(texts)
    is_varied = len(distinct) > min(CATEGORIES_MAX, len(texts) / 2)
    return is_varied and bool(pc.any(pc.match_substring_regex(distinct, _IDENTIFYING)).as_py())


def require_no_nested_fields(schema: Any, permitted: PermittedOutput) -> None:
    """Refuse nested fields even in JSON that the permit allows, because a delivered file could lose the JSON type."""
    allowed = permitted.filter_allowed_columns(schema.names)
    unchanged = set(allowed) - find_replaced_columns(allowed, permitted)
    require_no_unrestrictable_columns(
        (name for name in iter_nested_columns(schema) if name in unchanged), permitted
    )


def require_csv_types(schema: Any, permitted: PermittedOutput) -> None:
    """Refuse the columns that a CSV file would contain only in Python's notation."""
    allowed = permitted.filter_allowed_columns(schema.names)
    replaced = find_replaced_columns(allowed, permitted)
    empty = schema.empty_table()
    for name in allowed:
        kind = decode_dictionary(empty.column(name)).type
        is_binary = kind in (
            pa.binary(),
            pa.large_binary(),
            pa.binary_view(),
        ) or pa.types.is_fixed_size_binary(kind)
        if name not in replaced and (is_binary or pa.types.is_nested(kind)):
            raise build_unwritable_error(
                "column_not_writable",
                f"Column {name!r} has the type {kind}, which CSV can't represent. Export a Parquet file, or"
                " convert the column to text in the source.",
                column=name,
            )


def check_allowlisted_columns(names: list[str], permitted: PermittedOutput, *, allows_missing: bool) -> str:
    """Refuse a source that lacks an allowlisted column, or return a warning if that is allowed."""
    present = set(filter_listed_columns(permitted.columns, names))
    missing = [name for name in permitted.columns if name not in present]
    if not missing:
        return ""

    # The option can't help if a row filter needs one of the columns.
    for obligation in parse_column_obligations(permitted.obligations, names):
        if obligation.code in ROW_FILTERS and not find_matching_columns(names, obligation.column):
            text = (
                f"The source lacks the column {obligation.column!r}, which `{get_setting_name(obligation.code)}`"
                " needs to filter the rows. Restore the column, or use its new name in the export's policy entry."
            )
            raise build_unwritable_error("obligation_column_missing", text, column=obligation.column)

    # Nor can it help if the original values of a replaced column may now have another allowlisted name.
    if replaced := sorted(find_replaced_columns(missing, permitted)):
        text = (
            f"The source lacks {format_column_names(replaced)}, which the policy protects by name, so those values"
            " could be sent unchanged under another allowlisted name. Restore the column, or use its new name in the"
            " export's policy entry. To stop sending that data for good, remove it from the entry and from any layout."
        )
        raise build_unwritable_error("export_not_sendable", text)

    text = f"The source lacks these allowlisted columns: {format_column_names(missing)}."
    if allows_missing:
        return text
    text += (
        " After a rename, use the new names in the export's policy entry. To send the file without these columns, or"
        " any others that go missing, add `--allow-missing-columns`."
    )
    raise build_unwritable_error("export_not_sendable", text)


def require_layout_columns(
    layout: FileLayout, names: list[str], permitted: PermittedOutput, *, allows_missing: bool
) -> None:
    """Refuse a layout that lists other columns than the permitted ones, which the record will list."""
    if not layout.columns:
        return
    allowed = permitted.filter_allowed_columns(names)
    sources: set[str | None] = set()
    for entry in layout.columns:
        source = find_layout_source(entry, allowed)
        sources.add(source)
        if source is not None:
            continue
        if not permitted.filter_allowed_columns([entry.column]):
            problem = (
                "which the policy doesn't allow. After a rename, use the new name there. Otherwise, remove it"
            )
            # Nobody can review the values of a column that the source lacks.
            if find_matching_columns(names, entry.column):
                problem += ", or add it to `keep` if it may be sent unchanged"
        elif find_matching_columns(names, entry.column):
            problem = "which matches several columns. Spell it as the source does"
        elif not allows_missing:
            problem = "which the source lacks. To leave its place empty, add `--allow-missing-columns`"
        else:
            continue
        text = f"The layout lists the column {entry.column!r}, {problem}."
        raise build_unwritable_error("export_not_sendable", text)
    if unlisted := [name for name in allowed if name not in sources]:
        raise build_unwritable_error(
            "export_not_sendable",
            f"The layout has no place for these allowlisted columns: {format_column_names(unlisted)}. Add them to"
            " the layout's columns, or remove them from the export's policy entry.",
        )
