"""Derives the columns that were withheld and the classes that left, for the rows of a report from form 6 on."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from comity.node.audit.past_governance import PastGovernance
from comity.node.audit.rows import Row, shortened
from comity.node.store.history import Stored
from comity.protocol.bodies.engine_media_types import AS_VIEW, VIEW_SEEN, enforced, withheld_in_words
from comity.protocol.bodies.execution import Actuation
from comity.protocol.deciding.column_classes import PERSONAL, PLAIN, ClassedColumns, exempting_key, keys_of
from comity.protocol.writing.spelling import column_as_written


def add_columns(row: Row, past: PastGovernance, epoch: bytes, versions: Sequence[Stored]) -> list[str]:
    """Set `columns_withheld` and `classes_left` of a decision's row by its versions. Returns the sentences."""
    sentences = list(_set_withheld(row, [version.body for version in versions]))
    if any(AS_VIEW in version.body.content.media_type for version in versions):
        sentences.append(VIEW_SEEN)
    if not versions or row.realm.startswith("preview/"):
        return sentences
    if not past.is_export(epoch, versions[0].body.asset):
        return sentences
    row.classes_left = tuple(
        sorted({name for version in versions for name in classes_of_table(past, epoch, version)})
    )
    if not all(version.body.content.columns for version in versions):
        return [*sentences, "It is an export, and Comity did not see which columns it sent."]
    return [*sentences, "The export has personal data."] if PERSONAL in row.classes_left else sentences


def _set_withheld(row: Row, versions: Sequence[Actuation]) -> Iterator[str]:
    """A row has the columns of its permit, unless the record of each version says which ones its table had."""
    by_permit = row.columns_withheld
    counts = [enforced(version, [])[1].get("columns_unnamed") for version in versions]
    names = {column_as_written(name) for version in versions for name in version.withheld}
    had = [name for name in dict.fromkeys((*by_permit, *sorted(names))) if name in names]
    unnamed = max(filter(None, counts), default=0)
    if withheld := withheld_in_words([shortened(tuple(had))] if had else [], unnamed):
        yield f"Withheld columns: {withheld}. This concerns the table that the step returned."
    if counts and None not in counts:
        row.columns_withheld = tuple(had)
    elif by_permit:
        yield f"The permit withholds columns: {shortened(by_permit)}."


def classes_of_table(past: PastGovernance, epoch: bytes, version: Stored) -> set[str]:
    """The classes of a version and of the columns that it has. If its record names no columns, it may have any."""
    asset, columns, state = version.body.asset, version.body.content.columns, version.header.governance
    classes = past.classes(epoch, asset, columns) - {PLAIN}
    if state is None:
        return classes
    entries = (entry for entry in state.column_classes if _has_column(entry, asset, columns))
    return classes.union(state.data_classes, (entry.column_class for entry in entries))


def _has_column(entry: ClassedColumns, asset: str, columns: Sequence[str]) -> bool:
    if not columns or entry.every:
        return True
    if entry.listing is not None and entry.origin != asset:
        # The state does not have these keys.
        return True
    keys = entry.key_set()
    return any(keys & keys_of(name) and exempting_key(asset, name) not in keys for name in columns)
