"""Has the node evaluate the current policy for stored partitions, without a vote or a signature."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field, replace

from comity.node.client import PermittedOutput
from comity.node.client.stored_data_schemas import (
    INSPECTION,
    PartitionName,
)
from comity.protocol.serialization.name_escaping import AssetName
from comity.steps.lifecycle.errors import DENIAL_ERRORS
from comity.steps.lifecycle.exports import StepExports
from comity.steps.lifecycle.permit_requests import format_reasons
from comity.steps.stored_data.project import (
    SelectedAsset,
    SelectedPartition,
    StoredProject,
)
from comity.steps.stored_data.upstream_classes import add_upstream_classes


@dataclass
class PermitPrediction:
    """What the current policy says about some stored partitions.

    Attributes:
        permits: The permit that each partition would get, if any.
        unchecked: What couldn't be evaluated for each partition.
        refused: The partitions whose latest write the current policy would refuse.
    """

    project: StoredProject
    permits: dict[SelectedPartition, PermittedOutput] = field(
        default_factory=dict[SelectedPartition, PermittedOutput]
    )
    unchecked: defaultdict[SelectedPartition, list[str]] = field(default_factory=lambda: defaultdict(list))
    refused: set[SelectedPartition] = field(default_factory=set[SelectedPartition])

    def predict_permits(self, partitions: Sequence[SelectedPartition]) -> None:
        """Have the node evaluate the policy for each partition, with the classes that its columns inherit."""
        observed = list[SelectedPartition]()
        unobserved = list[SelectedPartition]()
        for selected in partitions:
            record = selected.record
            with selected.catch_read_errors():
                is_changed = _is_known_to_differ(selected)
                # A record's classes are still those that its data inherits, unless the data or the rules changed.
                if is_changed or record.has_older_rules:
                    _ = selected.stored.columns
                    (unobserved if is_changed or record.is_adopted else observed).append(selected)
        for group in (observed, unobserved):
            try:
                add_upstream_classes(self.project, group, is_observed=group is observed)
            except DENIAL_ERRORS:
                for selected in group:
                    self.unchecked[selected].append(
                        "the classes of upstream assets, which this worker can't look up"
                    )
        by_purpose = defaultdict[str, list[SelectedPartition]](list)
        for selected in partitions:
            if not selected.problem:
                by_purpose[self._get_purpose(selected)].append(selected)
        for group in by_purpose.values():
            self._evaluate(group)

    def _get_purpose(self, selected: SelectedPartition) -> str:
        """Return the purpose to evaluate. A script or a run's tags may have chosen another one than the project."""
        return (
            self.project.options.purpose
            or selected.record.purpose
            or self.project.get_purpose(selected.asset)
        )

    def _evaluate(self, partitions: Sequence[SelectedPartition]) -> None:
        project = self.project
        request = replace(
            project.build_request(INSPECTION[1], partitions), purpose=self._get_purpose(partitions[0])
        )
        exports = StepExports(project.client, request, project.code.root)
        outputs = list[PermittedOutput]()
        try:
            response = project.client.explain(request)
        except DENIAL_ERRORS as exc:
            problem = str(exc)
            is_refused = False
        else:
            # A step that waits, for example for an approval, gets the same restrictions once it may run.
            outputs = [
                *(output for lifted in reversed(response.lifted) for output in lifted),
                *response.outputs,
            ]
            problem, is_refused = (
                format_reasons(response.causes or response.needs),
                response.outcome == "refuse",
            )
            if response.outcome == "ungoverned":
                return
        by_name = {
            PartitionName(AssetName.from_id(each.asset).path, each.partition): each for each in outputs
        }
        missing = defaultdict[SelectedAsset, list[SelectedPartition]](list)
        for selected in partitions:
            if (output := by_name.get(selected.name)) is not None:
                self.permits[selected] = exports.apply_local_settings(output)
            else:
                missing[selected.asset].append(selected)
        for group in missing.values():
            if len(group) < len(partitions):
                self._evaluate(group)
                continue
            names = [selected.name for selected in group]
            records = project.records.list_latest_records(names, with_refusals=True) if is_refused else ()
            self.refused.update(
                selected for selected, record in zip(group, records, strict=False) if record.is_refused
            )
            for selected in group:
                self.unchecked[selected].append(
                    f"the current policy, which gives this inspection no permit ({problem})"
                )


def _is_known_to_differ(selected: SelectedPartition) -> bool:
    stored = selected.stored
    record = selected.record
    if stored.is_comparable(record):
        return not stored.matches(record)
    return not record.actuation or any(stored.list_column_changes(record))
