"""Implements `comity inspect`, which compares stored data with its records and with the current policy.

This is the read-only half of adoption. The node evaluates the policy locally and nothing is signed, so partners don't
vote. The node displays the results, and treats a change as a gap in the asset's record.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Final

from comity.node.client import PermittedOutput
from comity.node.client.adoption_schemas import InspectionResult, LatestRecord
from comity.node.client.problems import format_truncated_list
from comity.node.client.stored_data_schemas import (
    FAILED_INSPECTIONS,
    INSPECTION_LABELS,
    UNFINISHED_BUILD_REASON,
    InspectionStatus,
    PartitionName,
)
from comity.node.client.version_responses import (
    InspectedAsset,
    InspectionReport,
    SkippedAsset,
    UnrecordedTable,
)
from comity.protocol.decision_inputs.value_obligations import LIST_FILTERS
from comity.steps.dbt.inspection_messages import Backup
from comity.steps.enforcement.existing_data import check_provable_obligations, describe_unchecked_obligations
from comity.steps.enforcement.export_checks import format_column_names
from comity.steps.enforcement.obligations import NOT_ENFORCEABLE, is_withholding_data
from comity.steps.stored_data.export_tables import ExportTables
from comity.steps.stored_data.predicted_permits import PermitPrediction
from comity.steps.stored_data.project import (
    PARTNER_REASON,
    SelectedAsset,
    SelectedPartition,
    StoredProject,
)
from comity.steps.tables.formats import UnwritableError

BACKUPS_DESCRIBED_MAX: Final = 2
"""The number of backups that a result describes in full, so that it stays readable. The others are only listed."""
_EXCLUSION_REASONS: Final = {
    "partner": PARTNER_REASON,
    "ungoverned": "no policy covers it",
    "outside_of_token": "this worker's token doesn't cover it",
}
_NO_LOCATION: Final = (
    "Comity doesn't know where the data is stored. Specify its location in `comity/data` metadata."
)
_NO_TABLE: Final = (
    "no record describes its content, and Comity finds no table. If it stores one, specify its location in"
    " `comity/data` metadata"
)
_HOOK_REASON: Final = (
    "dbt hooks wrote to the table after its record, and nothing else has. Steps and exports that verify its content"
    " refuse it. If they need it, move the statement into the model's own post_hook, and rebuild the model."
)
_SEVERITY: Final = list(INSPECTION_LABELS)


@dataclass
class _Inspection:
    """One run of `comity inspect`, and its results so far."""

    project: StoredProject
    results: dict[SelectedPartition, InspectionResult] = field(
        default_factory=dict[SelectedPartition, InspectionResult]
    )
    skipped: dict[SelectedAsset, str] = field(default_factory=dict[SelectedAsset, str])
    being_written: set[SelectedAsset] = field(default_factory=set[SelectedAsset])

    def inspect_batch(self, batch: Sequence[SelectedPartition]) -> None:
        """Inspect partitions whose data has been hashed, and report the results to the node."""
        stored: list[SelectedPartition] = []
        for selected in batch:
            if reason := _explain_skip(selected):
                self.skipped.setdefault(selected.asset, reason)
            else:
                stored.append(selected)
        prediction = PermitPrediction(self.project)
        prediction.predict_permits(
            [selected for selected in stored if not selected.problem and not _is_proven(selected)]
        )
        with_backups = self._find_exports_with_backups(stored)
        results: dict[PartitionName, SelectedPartition] = {}
        for selected in stored:
            permitted = prediction.permits.get(selected)
            if permitted is not None and selected.is_upload(permitted):
                self.skipped.setdefault(selected.asset, "it is an export that stores no table")
            elif not selected.problem and _has_nothing_to_compare(selected, permitted):
                self.skipped.setdefault(selected.asset, selected.stored.unreadable_reason or _NO_TABLE)
            else:
                result = _inspect_partition(selected, prediction)
                if selected in with_backups:
                    result = _add_backups(result, selected.stored.backups)
                self.results[selected] = result
                if selected.export is not None and not selected.export.is_latest:
                    continue
                # Another target's table can add a finding, but must not clear one about the recorded table.
                if not selected.stored.is_record_out_of_reach or result.status in ("changed", "violates"):
                    results[selected.name] = selected
        for name in self.project.records.report_inspections(
            [self.results[each] for each in results.values()],
            self.project.select_finished_runs,
        ):
            # A write explains a changed or unreadable table, but not a violation, and it may have been killed.
            if self.results[results[name]].status in ("changed", "unreadable"):
                del self.results[results[name]]
                self.being_written.add(results[name].asset)
                self.skipped[results[name].asset] = (
                    "a step was writing it during the inspection, or started to and never reported a result"
                )

    def _find_exports_with_backups(self, partitions: Sequence[SelectedPartition]) -> set[SelectedPartition]:
        prediction = PermitPrediction(self.project)
        candidates = [selected for selected in partitions if selected.stored.backups]
        prediction.predict_permits(candidates)
        internal = {
            selected for selected, permitted in prediction.permits.items() if permitted.export is None
        }
        # An asset for which no permit can be predicted may be an export too.
        return set(candidates) - internal

    def build_report(
        self, left_out: list[SkippedAsset], unrecorded: list[UnrecordedTable]
    ) -> InspectionReport:
        by_asset = defaultdict[SelectedAsset, dict[SelectedPartition, InspectionResult]](dict)
        for selected, result in self.results.items():
            by_asset[selected.asset][selected] = _add_table_name(result, selected)
        left_out += [
            SkippedAsset(asset=asset.display_name, partitions=0, why=reason)
            for asset, reason in self.skipped.items()
            if asset not in by_asset or asset in self.being_written
        ]
        return InspectionReport(
            assets=[_summarize(*entry) for entry in by_asset.items()],
            left_out=left_out,
            unrecorded_tables=unrecorded,
        )


def inspect_project(project: StoredProject, say: Callable[[str], None]) -> InspectionReport:
    """Compare the selected assets' stored data with their records and the current policy, and return a report.

    Raises:
        `ComityError`: if an asset doesn't exist, or the node doesn't respond.
    """
    inspection = _Inspection(project)
    left_out = list[SkippedAsset]()
    exports = ExportTables(project, left_out)
    for batch in project.iter_batches(exports.assets, say, is_inspection=True):
        inspection.inspect_batch(batch)
        exports.mark_inspected(batch)
    # A batch can contain each partition only once.
    for selected in exports.iter_remaining_tables():
        inspection.inspect_batch([selected])
    return inspection.build_report(left_out, exports.list_unrecorded_tables())


def _add_table_name(result: InspectionResult, selected: SelectedPartition) -> InspectionResult:
    if selected.export is None:
        return result
    reason = result.reason or f"{INSPECTION_LABELS[result.status]}."
    label = "Leftover table" if selected.is_leftover else "Table"
    return replace(result, reason=f"{label} {selected.export.relation.describe()}: {reason}")


def _inspect_partition(selected: SelectedPartition, prediction: PermitPrediction) -> InspectionResult:
    result = InspectionResult(
        selected.asset.name,
        "unreadable",
        selected.partition,
        selected.record.actuation,
        unchecked=prediction.unchecked[selected],
    )
    if selected in prediction.refused:
        return replace(
            result,
            status="violates",
            reason="The current policy refuses the step that wrote it.",
            unchecked=[],
        )
    if not selected.problem:
        with selected.catch_read_errors():
            return _compare_and_check(selected, prediction.permits.get(selected), result)
    if selected.is_declared_list:
        return selected.describe_stale_list(selected.problem)
    return replace(result, reason=selected.problem)


def _add_backups(result: InspectionResult, backups: Sequence[Backup]) -> InspectionResult:
    """Report the backups that belong to an export's schema. One that other roles may read is a violation."""
    exposed = [backup for backup in backups if backup.may_have_readers]
    listed = exposed or backups
    sentences = [result.reason, *(backup.describe() for backup in listed[:BACKUPS_DESCRIBED_MAX])]
    if others := [backup.name for backup in listed[BACKUPS_DESCRIBED_MAX:]]:
        sentences.append(f"Other backups: {format_truncated_list(others)}.")
    return replace(
        result, status="violates" if exposed else result.status, reason=" ".join(sentences).strip()
    )


def _explain_skip(selected: SelectedPartition) -> str:
    if selected.record.excluded:
        return _EXCLUSION_REASONS[selected.record.excluded]
    if selected.stored.skip_reason:
        return selected.stored.skip_reason
    return (
        "it has no record and no stored data" if selected.is_missing and not selected.record.actuation else ""
    )


def _has_nothing_to_compare(selected: SelectedPartition, permitted: PermittedOutput | None) -> bool:
    """Check whether Comity finds no data, and states nothing about any, as for a step that sends a notification."""
    stored = selected.stored
    record = selected.record
    if not record.actuation:
        return not stored.is_readable and not stored.content.seal
    is_restricted = permitted is not None and (permitted.export is not None or is_withholding_data(permitted))
    return not (is_restricted or record.digest or record.columns or stored.columns)


def _is_proven(selected: SelectedPartition) -> bool:
    """Check whether the data is exactly what a governed step wrote, and checked, under the current policy."""
    return (
        selected.record.is_checked
        and not selected.stored.has_other_table
        and selected.stored.matches(selected.record)
    )


def _compare_and_check(
    selected: SelectedPartition, permitted: PermittedOutput | None, result: InspectionResult
) -> InspectionResult:
    stored = selected.stored
    record = selected.record
    is_hook_write = False
    if permitted is not None and (permitted.export is not None or is_withholding_data(permitted)):
        stored.hash_if_deferred()
    elif permitted is not None and not record.restrictions:
        is_hook_write = stored.accept_hook_writes(record) and not any(stored.list_column_changes(record))
    unchecked = list(result.unchecked)
    if is_hook_write:
        unchecked.append("the origin of the rows that dbt hooks wrote")
    if stored.content.seal:
        unchecked.append("sealed data, of which only the header was compared")
    elif _is_proven(selected):
        unchecked += describe_unchecked_obligations(
            each for each in record.restrictions if each.code in LIST_FILTERS
        )
    elif permitted is not None and stored.is_readable:
        try:
            unchecked += [
                *check_provable_obligations(stored.check, permitted),
                *stored.list_unchecked(permitted),
            ]
        except UnwritableError as exc:
            if exc.cause.code != NOT_ENFORCEABLE:
                return replace(selected.describe_violation(exc, permitted), unchecked=result.unchecked)
            unchecked.append(f"the current policy ({exc.problem})")
    status, reason = _compare_with_record(selected, is_hook_write=is_hook_write)
    if status not in FAILED_INSPECTIONS and (lists := _list_unapplied_filters(record, permitted)):
        reason = f"It was recorded without {lists[0]}, which the current policy requires."
        return replace(result, status="violates", reason=reason)
    is_overwritten = status == "changed" and not is_hook_write and selected.may_be_overwritten()
    return replace(result, status=status, reason=reason, unchecked=unchecked, is_overwritten=is_overwritten)


def _list_unapplied_filters(record: LatestRecord, permitted: PermittedOutput | None) -> list[str]:
    """Describe the list filters that the policy has gained since a record. No list is needed to see that."""
    if permitted is None or not record.has_older_rules:
        return []
    applied = {(each.code, each.parameters.get("list")) for each in record.restrictions}
    return describe_unchecked_obligations(
        each
        for each in permitted.obligations
        if each.code in LIST_FILTERS and (each.code, each.parameters.get("list")) not in applied
    )


def _compare_with_record(selected: SelectedPartition, *, is_hook_write: bool) -> tuple[InspectionStatus, str]:
    stored = selected.stored
    record = selected.record
    if not record.actuation:
        return "changed", "The stored data has no record."
    if difference := stored.explain_other_table():
        return "changed", difference
    if stored.unreadable_reason:
        return "unreadable", stored.unreadable_reason
    if is_hook_write:
        return "columns_match", _HOOK_REASON
    if stored.matches(record):
        return "columns_match" if stored.content.seal else "matches", ""
    if not stored.is_readable and not stored.content.seal:
        return "unreadable", _NO_LOCATION
    difference = _describe_column_changes(*stored.list_column_changes(record))
    if stored.is_comparable(record):
        if stored.content.digest == record.rolled_back_digest:
            return (
                "changed",
                "The store still contains a newer version that was rolled back. Materialize it again.",
            )
        if stored.is_compacted(record):
            return "changed", "The table was compacted. Its rows are unchanged, but it must be adopted again."
        cause = UNFINISHED_BUILD_REASON if record.has_unfinished_build else ""
        return "changed", " ".join(
            filter(None, ["The content hash differs from its record.", cause, difference])
        )
    if not (stored.columns and record.columns):
        return "unreadable", "Neither a content hash nor a list of columns can be compared with its record."
    return ("changed", difference) if difference else ("columns_match", "")


def _describe_column_changes(added: Sequence[str], removed: Sequence[str]) -> str:
    """Describe the columns that were added or removed since a record, or return an empty string if there are none."""
    changes = (("Added", added), ("Removed", removed))
    return " ".join(f"{verb} columns: {format_column_names(names)}." for verb, names in changes if names)


def _summarize(
    asset: SelectedAsset, inspected: Mapping[SelectedPartition, InspectionResult]
) -> InspectedAsset:
    results = inspected.values()
    current: list[InspectionStatus] = [
        result.status for each, result in inspected.items() if not each.is_leftover
    ]
    worst = max(results, key=lambda result: _SEVERITY.index(result.status))
    failures = [result for result in results if result.status in FAILED_INSPECTIONS]
    failed = list(dict.fromkeys(result.partition for result in failures if result.partition))
    others = [partition for partition in failed if partition != worst.partition]
    reason = f"Partition {worst.partition}: {worst.reason}" if failed else worst.reason
    # An export can have several tables.
    for result in results:
        if result.partition == worst.partition and result.reason not in reason:
            reason = f"{reason} {result.reason}".strip()
    return InspectedAsset(
        asset=asset.display_name,
        status=worst.status,
        reason=reason + (f" These partitions failed too: {format_truncated_list(others)}." if others else ""),
        partitions=len({result.partition for result in results}),
        failed_partitions=failed,
        unchecked=list(dict.fromkeys(item for result in results for item in result.unchecked)),
        leftover_tables=[each.export.relation.name for each in inspected if each.export and each.is_leftover],
        current_status=_SEVERITY[max(map(_SEVERITY.index, current))] if current else None,
    )
