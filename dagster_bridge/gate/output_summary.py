"""Summarizes a materialization for Dagster's UI: its outcome, and the columns that Comity withheld or masked."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import Final

from comity.protocol.bodies.engine_media_types import is_written_externally
from comity.protocol.decision_inputs.value_obligations import REPLACEMENT_LABELS, resolve_obligation_columns
from comity.steps.enforcement.export_checks import format_column_names
from comity.steps.lifecycle.versions import NewVersion

_WITHHELD: Final = "Withheld columns"
_UNCONFIRMED: Final = "Masks required but unconfirmed"


def summarize_versions(written: Sequence[NewVersion]) -> str:
    """Describe new versions of one asset in a few sentences, which contain no data values."""
    columns = defaultdict[str, set[str]](set)
    for version in written:
        for heading, name in _iter_changed_columns(version):
            columns[heading].add(name)
    is_restricted = any(
        version.permitted.mode != "execute" or version.permitted.obligations for version in written
    )
    sentences = ["Allowed with restrictions." if is_restricted else "Allowed."]
    sentences += (f"{heading}: {format_column_names(sorted(names))}." for heading, names in columns.items())
    if rows := sum(version.restricted.rows_withheld for version in written if version.restricted is not None):
        sentences.append(f"Rows filtered out: {rows:,}.")
    if any(map(_is_only_checked, written)):
        sentences.append("Comity checked the table but did not write it.")
    return " ".join(sentences)


def _is_only_checked(version: NewVersion) -> bool:
    return version.measured is not None and is_written_externally(version.measured.media_type)


def _iter_changed_columns(version: NewVersion) -> Iterator[tuple[str, str]]:
    """Yield `(heading, column)` for each withheld column, and for the strictest mask of each remaining column."""
    withheld = version.restricted.columns_withheld if version.restricted is not None else ()
    yield from ((_WITHHELD, name) for name in withheld)
    stored = version.measured.columns if version.measured is not None else ()
    is_applied = bool(stored) and version.restricted is not None and not _is_only_checked(version)
    reported = {name.casefold() for name in withheld}
    for code, label in REPLACEMENT_LABELS.items():
        heading = f"{label.capitalize()} columns" if is_applied else _UNCONFIRMED
        for parameters in (mask.parameters for mask in version.permitted.obligations if mask.code == code):
            names = resolve_obligation_columns(parameters, stored)
            targets = {name.casefold() for name in names} - reported
            reported |= targets
            yield from ((heading, name) for name in stored or names if name.casefold() in targets)
            if not stored and "class" in parameters:
                yield heading, f"columns in the class {parameters['class']}"
