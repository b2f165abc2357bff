"""Derives the withheld columns and exported classes for audit report rows, and describes permit enforcement."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence

from comity.node.audit.past_governance import GovernanceHistory
from comity.node.audit.rows import ReportRow, format_truncated_list
from comity.node.audit.wording import Wording
from comity.node.store.history import StoredRecord
from comity.protocol.bodies.engine_media_types import VIEW_SUFFIX, get_enforcement_mode, summarize_enforcement
from comity.protocol.bodies.execution import Content, MaterializationRecord
from comity.protocol.decision_inputs.column_classes import (
    PERSONAL,
    PLAIN,
    ClassifiedColumns,
    compute_exemption_key,
    compute_matching_keys,
)
from comity.protocol.serialization.name_escaping import unescape_column_name


def describe_enforcement(content: Content, wording: Wording) -> str:
    """Return how a permit was enforced on a database table, or an empty string for any other content."""
    if not (enforcement := get_enforcement_mode(content.media_type)):
        return ""
    dialect = re.search(r"dialect=([\w.-]+)", content.media_type)
    contents = wording("engine.columns_and_hash")
    if content.bound_by == "nothing":
        contents = wording("engine.only_columns" if content.columns else "engine.nothing")
    return wording(
        "engine.applied" if enforcement == "applied" else "engine.checked",
        dialect=wording("engine.dialect", dialect=dialect[1]) if dialect else "",
        contents=contents,
    )


def set_column_fields(
    row: ReportRow, history: GovernanceHistory, epoch: bytes, versions: Sequence[StoredRecord]
) -> list[str]:
    """Fill in which columns were withheld and which classes were exported, on a decision's audit report row.

    The fields are `columns_withheld` and `classes_left`. Their values come from the asset versions that the step wrote.

    Returns:
        Sentences about these fields, to add to the row's text.
    """
    wording = history.wording
    sentences = list(_set_withheld_columns(row, [version.body for version in versions], wording))
    if any(VIEW_SUFFIX in version.body.content.media_type for version in versions):
        sentences.append(wording("row.view"))
    if not versions or row.realm.startswith("preview/"):
        return sentences
    if not history.is_export(epoch, versions[0].body.asset):
        return sentences
    row.classes_left = tuple(
        sorted({name for version in versions for name in find_version_classes(history, epoch, version)})
    )
    if not all(version.body.content.columns for version in versions):
        return [*sentences, wording("row.export_unseen")]
    return [*sentences, wording("row.export_personal")] if PERSONAL in row.classes_left else sentences


def _set_withheld_columns(
    row: ReportRow, versions: Sequence[MaterializationRecord], wording: Wording
) -> Iterator[str]:
    """Update an audit report row's `columns_withheld`, and yield sentences that describe the withheld columns.

    The field initially lists the columns that the permit withholds. A materialization record can be more precise, by
    stating which columns were actually withheld. If the records of all versions written under the permit do so, their
    columns replace the initial list.
    """
    permit_columns = row.columns_withheld
    counts = [summarize_enforcement(version, [])[1].get("columns_unnamed") for version in versions]
    names = {unescape_column_name(name) for version in versions for name in version.withheld}
    withheld_names = [name for name in dict.fromkeys((*permit_columns, *sorted(names))) if name in names]
    unnamed_count = max(filter(None, counts), default=0)
    withheld = format_truncated_list(tuple(withheld_names), wording)
    if unnamed_count:
        withheld = wording(
            "row.more_columns" if withheld_names else "row.unnamed_columns",
            names=withheld,
            count=unnamed_count,
        )
    if withheld:
        yield wording("row.returned_columns", columns=withheld)
    if counts and None not in counts:
        row.columns_withheld = tuple(withheld_names)
    elif permit_columns:
        yield wording("row.permit_columns", columns=format_truncated_list(permit_columns, wording))


def find_version_classes(history: GovernanceHistory, epoch: bytes, version: StoredRecord) -> set[str]:
    """Return the classes of an asset version and of the columns that it contains.

    If the version's record lists no columns, assume that it may contain any column.
    """
    asset = version.body.asset
    columns = version.body.content.columns
    state = version.header.governance
    classes = history.find_asset_classes(epoch, asset, columns) - {PLAIN}
    if state is None:
        return classes
    entries = (entry for entry in state.column_classes if has_matching_column(entry, asset, columns))
    return classes.union(state.data_classes, (entry.column_class for entry in entries))


def has_matching_column(entry: ClassifiedColumns, asset: str, columns: Sequence[str]) -> bool:
    if not columns or entry.every:
        return True
    if entry.listing is not None and entry.origin != asset:
        # The governance state does not contain this entry's column keys, so assume a match.
        return True
    keys = entry.to_key_set()
    return any(
        keys & compute_matching_keys(name) and compute_exemption_key(asset, name) not in keys
        for name in columns
    )
