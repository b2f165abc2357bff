"""Derives a row's classes from the columns that its tables contained, for audit report format 8 and later.

A governance state lists every class that a column could have, including those of wildcards that matched no column.

Spec: docs/spec/report.md section 4.2.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from comity.node.audit.past_governance import GovernanceHistory
from comity.node.audit.row_columns import find_version_classes, has_matching_column
from comity.node.audit.rows import ReportRow
from comity.node.store.history import StoredRecord
from comity.protocol.bodies.engine_media_types import summarize_enforcement
from comity.protocol.bodies.outcome import Obligation
from comity.protocol.decision_inputs.column_classes import PERSONAL, PLAIN, fold_case
from comity.protocol.decision_inputs.value_obligations import PSEUDONYM
from comity.protocol.serialization.name_escaping import escape_column_name, unescape_column_name


def has_pseudonyms(obligations: Iterable[Obligation], columns: Sequence[str]) -> bool:
    """Check whether an obligation pseudonymizes one of `columns`. Assume so if either side lists no columns."""
    present = {fold_case(unescape_column_name(name)) for name in columns}
    for parameters in (obligation.parameters for obligation in obligations if obligation.code == PSEUDONYM):
        selector = str(parameters.get("columns", parameters.get("column", "")))
        names = {fold_case(unescape_column_name(name)) for name in selector.split("|")}
        if not (selector and present) or names & present:
            return True
    return False


def is_pseudonymized(version: StoredRecord) -> bool:
    state = version.header.governance
    return state is not None and has_pseudonyms(state.restrictions, version.body.content.columns)


def find_contained_classes(history: GovernanceHistory, epoch: bytes, version: StoredRecord) -> set[str]:
    """Return the classes of a version and of its columns, counting pseudonyms as personal data."""
    classes = history.find_asset_classes(epoch, version.body.asset, version.body.content.columns)
    classes |= find_version_classes(history, epoch, version)
    return classes | {PERSONAL} if is_pseudonymized(version) else classes


def find_input_classes(history: GovernanceHistory, epoch: bytes, version: StoredRecord) -> set[str]:
    """Return an input's classes, including any that the policy assigned to its columns after it was written."""
    assigned = history.find_pattern_classes(epoch, version.body.asset, version.body.content.columns)
    return assigned | find_contained_classes(history, epoch, version)


def find_output_classes(
    row: ReportRow, history: GovernanceHistory, epoch: bytes, versions: Sequence[StoredRecord]
) -> set[str]:
    """Return the classes of a decision's versions, plus the row's possible classes if any columns are unknown."""
    classes = {name for version in versions for name in find_contained_classes(history, epoch, version)}
    unnamed = (summarize_enforcement(version.body, [])[1].get("columns_unnamed") for version in versions)
    if not versions or (row.outcome == "restrict" and any(count != 0 for count in unnamed)):
        classes.update(row.classes)
    return classes


def find_dropped_classes(
    row: ReportRow, history: GovernanceHistory, epoch: bytes, asset: str, sources: Iterable[StoredRecord]
) -> set[str]:
    """Return the classes that the policy, or any version in `sources`, assigns to a row's withheld columns."""
    if not (names := [escape_column_name(name) for name in row.columns_withheld]):
        return set()
    classes = history.find_asset_classes(epoch, asset, names) | history.find_pattern_classes(
        epoch, asset, names
    )
    entries = {
        (source.body.asset, entry)
        for source in sources
        if source.header.governance is not None
        for entry in source.header.governance.column_classes
    }
    classes.update(
        entry.column_class for origin, entry in entries if has_matching_column(entry, origin, names)
    )
    return classes - {PLAIN}


def add_pseudonym_class(row: ReportRow, history: GovernanceHistory, versions: Iterable[StoredRecord]) -> str:
    """Add `personal` to the exported classes if a version is pseudonymized, and return a sentence that says why."""
    if not any(map(is_pseudonymized, versions)):
        return ""
    if row.classes_left or row.outcome == "copied":
        row.classes_left = tuple(sorted({*row.classes_left, PERSONAL}))
    return history.wording("policy.pseudonyms")
