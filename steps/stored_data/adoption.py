"""Implements `comity adopt`, which adds existing data to the lineage through an intent that the coalition votes on.

No data is written or changed. The node plans which partitions can be adopted (see
`node/intents/deciding/adoption_plans.py`). Their rows are checked against an ordinary permit, and then recorded. A
record lists the version that it replaces but no upstream assets, because nobody observed where the data came from.
"""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Final

import msgspec

from comity.libraries.phrases import format_count
from comity.node.client import CodedReason, PermittedOutput, StepResponse
from comity.node.client.adoption_schemas import AdoptionCandidate, InspectionResult, ProjectGraph
from comity.node.client.step_schemas import StepOutcome
from comity.node.client.stored_data_schemas import InspectionStatus
from comity.node.client.version_responses import AdoptedAsset, AdoptionReport, SkippedAsset
from comity.protocol.errors import ConfigError
from comity.protocol.limits import INTENT_PARTITIONS_MAX
from comity.protocol.serialization.name_escaping import AssetName, quote_asset_for_shell
from comity.steps.enforcement.existing_data import check_provable_obligations, require_restrictions_kept
from comity.steps.enforcement.obligations import NOT_ENFORCEABLE
from comity.steps.engines.engine_base import PARTIAL_LIST
from comity.steps.evidence.measurement import measure_context
from comity.steps.lifecycle.errors import DENIAL_ERRORS, StepError
from comity.steps.lifecycle.permit_requests import PERMITTED_OUTCOMES, format_reasons, request_decision
from comity.steps.lifecycle.step_lifecycle import StepLifecycle
from comity.steps.node_access.descriptions import send_descriptions
from comity.steps.node_access.governed_assets import GovernedAssets, read_governed_assets
from comity.steps.storage.interfaces import AssetPartition, FileError, MeasuredVersion
from comity.steps.stored_data.adopted_copies import AdoptedCopies
from comity.steps.stored_data.project import (
    PARTNER_REASON,
    SelectedAsset,
    SelectedPartition,
    StoredProject,
)
from comity.steps.stored_data.untraced_adoptions import (
    explain_lost_classes,
    explain_possible_copies,
    fetch_unrecorded_builds,
)
from comity.steps.stored_data.upstream_classes import add_upstream_classes
from comity.steps.tables.formats import UnwritableError

CLASSIFIED_COLUMNS_MAX: Final = 5_000
"""The number of classified columns at which a new intent is started, to stay well within the size limit of a record."""


class _NotAdoptableError(Exception):
    """A partition can't be adopted in its current state. The message explains why."""


@dataclass
class _Adoption:
    """One run of `comity adopt`, and its results so far."""

    project: StoredProject
    say: Callable[[str], None]
    report: AdoptionReport
    copies: AdoptedCopies
    unchanged: set[SelectedPartition] = field(default_factory=set[SelectedPartition])
    """The partitions whose rows are known to be those of their latest record."""
    reshaped: set[SelectedPartition] = field(default_factory=set[SelectedPartition])
    """The partitions without a content hash whose columns differ from their latest record."""
    skipped: dict[tuple[SelectedAsset, str], list[str]] = field(
        default_factory=dict[tuple[SelectedAsset, str], list[str]]
    )
    outcomes: set[StepOutcome] = field(default_factory=set[StepOutcome])
    violations: list[InspectionResult] = field(default_factory=list[InspectionResult])
    """The partitions whose rows violate their permit, which the node displays as it would after an inspection."""
    stale_lists: list[InspectionResult] = field(default_factory=list[InspectionResult])
    """The filter lists that were skipped, and that aren't known to match their records."""
    not_adoptable: set[str] = field(default_factory=set[str])
    to_describe: set[str] = field(default_factory=set[str])
    """The assets that have a current record, unless another project wrote that version."""

    def skip(self, selected: SelectedPartition, reason: str, *, kind: str = "") -> None:
        """Add a partition to the report as skipped. An asset gets one entry for each `kind`, with the first reason."""
        self.skipped.setdefault((selected.asset, kind), []).append(reason)
        has_data = selected.asset.has_location or selected.problem or selected.stored.columns
        if has_data and not (selected.record.excluded or selected.is_missing):
            self.not_adoptable.add(selected.asset.name)
        # A list that can't be adopted may have new entries, so steps must not keep using its old record.
        if selected.is_declared_list:
            self.not_adoptable.add(selected.asset.name)
            if selected.record.actuation and selected not in self.unchanged:
                self.stale_lists.append(selected.describe_stale_list(reason))

    def list_stored_partitions(self, governed: GovernedAssets | None) -> list[SelectedPartition]:
        """List the selected partitions that have data, except those of assets in audit mode."""
        assets: list[SelectedAsset] = []
        for asset in self.project.select_assets(self.report["left_out"]):
            if governed is not None and governed.are_all_in_audit_mode([asset.name]):
                reason = (
                    "It is in audit mode. To enforce its policy first, run: comity audit-mode end"
                    f" {quote_asset_for_shell(asset.display_name)}"
                )
                self.report["left_out"].append(
                    SkippedAsset(asset=asset.display_name, partitions=0, why=reason)
                )
            else:
                assets.append(asset)
        found: list[SelectedPartition] = []
        for selected in (each for batch in self.project.iter_batches(assets, self.say) for each in batch):
            if not selected.problem:
                self._compare_with_record(selected)
            if selected.record.excluded == "partner":
                self.skip(selected, PARTNER_REASON)
            elif selected.record.excluded == "ungoverned" and _is_source_list(selected.asset):
                # It could get a record along with other assets, but later changes to it couldn't be adopted.
                self.skip(selected, _explain_missing_entry(selected.asset))
            elif selected.problem:
                label = "no data was found" if selected.is_missing else "the data could not be read"
                self.skip(selected, f"{label}: {selected.problem}", kind="unread")
            else:
                found.append(selected)
        return found

    def _compare_with_record(self, selected: SelectedPartition) -> None:
        """Add a partition to `unchanged` or `reshaped` if it belongs there."""
        stored = selected.stored
        record = selected.record
        with selected.catch_read_errors():
            if stored.matches(record) or stored.is_compacted(record):
                self.unchanged.add(selected)
            # Loading a file for its columns may reveal that it only refers to the data, which then has no hash.
            elif stored.columns and not record.digest and any(stored.list_column_changes(record)):
                self.reshaped.add(selected)

    def plan(
        self, partitions: Sequence[SelectedPartition]
    ) -> tuple[list[SelectedPartition], list[SelectedPartition]]:
        """Have the node plan the adoption, and return the partitions to adopt, without and with filter lists."""
        project = self.project
        records = self.project.records
        candidates = [self._describe_candidate(selected) for selected in partitions]
        # Tracing classes takes a request for each asset, so first find out which partitions need a new record at all.
        first_plans = records.plan_adoption(candidates, ProjectGraph())
        stale = [
            (selected, candidate)
            for selected, candidate, plan in zip(partitions, candidates, first_plans, strict=True)
            if plan.action != "current"
        ]
        for selected, plan in zip(partitions, first_plans, strict=True):
            if plan.action == "current":
                self._report_current(selected)
        upstream = add_upstream_classes(project, [selected for selected, _ in stale])
        self.copies.traced.update(upstream)
        changed = {selected.asset.name for selected, _ in stale if selected not in self.unchanged}
        untraced = sorted(name for name, traced in upstream.items() if traced.is_untraced)
        uncompiled = sorted(name for name, traced in upstream.items() if traced.is_uncompiled)
        graph = ProjectGraph(project.parents if stale else {}, untraced, sorted(changed), uncompiled)
        copies = explain_possible_copies(project, changed)
        plain = list[SelectedPartition]()
        filtered = list[SelectedPartition]()
        plans = records.plan_adoption([candidate for _, candidate in stale], graph)
        for (selected, _), plan in zip(stale, plans, strict=True):
            traced = upstream.get(selected.asset.name)
            if reason := plan.reason or copies.get(selected.asset.name) or (traced.problem if traced else ""):
                self.skip(selected, reason)
            else:
                (filtered if plan.has_filter_lists else plain).append(selected)
        sources = {key for key, traced in upstream.items() if traced.has_classified_source}
        derived = {selected.asset.name for selected in (*plain, *filtered) if selected.asset.name in sources}
        self.report["downstream_of_classified"] = sorted(derived & changed)
        return plain, filtered

    def _report_current(self, selected: SelectedPartition) -> None:
        """Count a partition as already recorded, unless its record describes another table."""
        with selected.catch_read_errors():
            if difference := selected.stored.explain_other_table():
                selected.problem = f"{difference} Materialize the asset into it."
        if selected.problem:
            self.skip(selected, selected.problem)
        else:
            self.report["known"] += 1
            if selected.record.is_adopted or not selected.asset.is_external:
                self.to_describe.add(selected.asset.name)

    def _describe_candidate(self, selected: SelectedPartition) -> AdoptionCandidate:
        asset = selected.asset
        stored = selected.stored
        record = selected.record
        is_match = stored.matches(record)
        digest = "" if stored.content.bound_by == "nothing" else stored.content.digest
        return AdoptionCandidate(
            asset.name,
            selected.partition,
            record.digest if is_match else digest,
            record.size if is_match else stored.content.size,
            is_readable=stored.is_readable and bool(digest or stored.columns),
            is_external=asset.is_external,
            is_compacted=selected in self.unchanged and not is_match,
            has_other_columns=selected in self.reshaped,
            has_subject=stored.is_readable and bool(asset.subject),
            writes=self.project.collect_write_evidence(selected),
            relation=stored.dbt_relation,
        )

    def request_and_record(self, partitions: Sequence[SelectedPartition]) -> None:
        """Request a permit for partitions with the same purpose, and record those whose rows comply with it."""
        project = self.project
        wait_s = self.project.options.wait_s
        request = replace(
            project.build_request("adopt", partitions), context=measure_context(project.code), wait_s=wait_s
        )
        suffix = f" for purpose {request.purpose}" if request.purpose else ""
        self.say(f"requesting a decision on {format_count(len(partitions), 'version')}{suffix}")

        def report_waiting(_: StepResponse, needs: str, remaining_s: float) -> None:
            self.say(f"waiting up to {remaining_s:.0f} s for {needs}")

        response = request_decision(project.client, request, wait_s, report_waiting)
        self.report["intent"] = response.intent or self.report["intent"]
        self.report["causes"] += msgspec.to_builtins(list(response.causes))
        self.report["needs"] += msgspec.to_builtins(list(response.needs))
        self.outcomes.add(response.outcome)
        lifecycle = StepLifecycle(project.client, request, response, project=project.code.root)
        skipped_before = sum(map(len, self.skipped.values()))
        try:
            with lifecycle.report_errors():
                self._record_permitted(lifecycle, partitions)
        except StepError as exc:
            # Raise the underlying node error, because the command maps each of those errors to an exit status.
            raise exc.node_error or exc from None
        if sum(map(len, self.skipped.values())) > skipped_before:
            lifecycle.report_failure([CodedReason("not_adoptable").code])

    def _record_permitted(self, lifecycle: StepLifecycle, partitions: Sequence[SelectedPartition]) -> None:
        contents: dict[SelectedPartition, MeasuredVersion | None] = {}
        changed = [selected for selected in partitions if selected not in self.unchanged]
        unrecorded = fetch_unrecorded_builds(lifecycle, changed)
        for selected in partitions:
            try:
                output = _require_permitted(lifecycle, selected)
                if reason := explain_lost_classes(selected, output, unrecorded.get(selected.asset.name)):
                    raise _NotAdoptableError(reason)
                is_later = selected.stored.needs_filter_lists(output)
                contents[selected] = None if is_later else self._check_rows(lifecycle, selected)
            except _NotAdoptableError as exc:
                self.skip(selected, str(exc))
        for selected in self._skip_copies(lifecycle, [each for each in changed if each in contents]):
            del contents[selected]
        if not contents:
            return
        outputs = [_require_permitted(lifecycle, selected) for selected in contents]
        lifecycle.start(outputs, input_kinds={}, has_read=True)
        by_asset = defaultdict[SelectedAsset, dict[SelectedPartition, MeasuredVersion]](dict)
        for selected, content in contents.items():
            try:
                by_asset[selected.asset][selected] = content or self._check_rows(lifecycle, selected)
            except _NotAdoptableError as exc:
                self.skip(selected, str(exc))
        results = [
            result
            for asset, checked in by_asset.items()
            if checked
            for result in self._record(lifecycle, asset, checked)
        ]
        self.to_describe.update(asset.name for asset, checked in by_asset.items() if checked)
        self.project.records.report_inspections(results)

    def _skip_copies(
        self, lifecycle: StepLifecycle, partitions: Sequence[SelectedPartition]
    ) -> Iterator[SelectedPartition]:
        """Skip and yield the partitions that have personal values without their class, or are derived from any."""
        for number, selected in enumerate(partitions, 1):
            if self.copies.needs_comparison(selected):
                self.say(f"comparing {selected.asset.display_name} ({number:,} of {len(partitions):,})")
                self.copies.compare(selected, _require_permitted(lifecycle, selected))
        for selected in partitions:
            if reason := self.copies.explain(selected):
                self.skip(selected, reason)
                yield selected

    def _check_rows(self, lifecycle: StepLifecycle, selected: SelectedPartition) -> MeasuredVersion:
        """Check a partition's rows against its permit, and return the content to record.

        Raises:
            _NotAdoptableError: if the rows don't prove the permit, or if the record would lose its hash or need one.
        """
        output = _require_permitted(lifecycle, selected)
        content = None
        with selected.catch_read_errors():
            try:
                content = self._measure_rows(lifecycle, selected, output)
            except UnwritableError as exc:
                if exc.cause.code == PARTIAL_LIST.code:
                    raise
                # Omit the error's own advice, which is for a step that writes the table.
                fix = (
                    "Correct the data or the policy."
                    if selected.asset.is_external
                    else "Materialize the asset again."
                )
                if selected.asset.is_incremental:
                    fix += " An incremental dbt model needs --full-refresh."
                violation = self._find_violation(selected, output)
                # If no rows could prove the permit, correcting the violation wouldn't help.
                problem = violation if violation and exc.cause.code != NOT_ENFORCEABLE else exc.problem
                selected.problem = f"{problem} {fix}"
        if content is None:
            raise _NotAdoptableError(selected.problem)
        if content.bound_by == "nothing" and selected.record.digest:
            raise _NotAdoptableError("Its record has a content hash, and a new record would have none.")
        if content.bound_by == "nothing" and not lifecycle.response.records_unbound:
            raise _NotAdoptableError(
                "Comity cannot find the asset's data. Specify its location in the `comity/data` metadata."
            )
        return content

    def _measure_rows(
        self, lifecycle: StepLifecycle, selected: SelectedPartition, output: PermittedOutput
    ) -> MeasuredVersion:
        """Check and hash a partition. Only the rows of its latest record inherit that record's restrictions."""
        stored = selected.stored
        record = selected.record
        was_unchanged = selected in self.unchanged
        if not was_unchanged:
            require_restrictions_kept(record.restrictions, output)
        content = stored.measure_for_adoption(lifecycle, output, selected.asset.subject)
        # The two digests may also differ because they were computed in different ways.
        if was_unchanged and content.digest != record.digest and stored.has_changed_since_opened(record):
            raise FileError("The data changed during the adoption. Adopt it again.")
        return content

    def _find_violation(self, selected: SelectedPartition, output: PermittedOutput) -> str:
        """Check rows that can't be adopted as an inspection would, and save and describe any violation."""
        try:
            check_provable_obligations(selected.stored.check, output)
        except UnwritableError as exc:
            if exc.cause.code != NOT_ENFORCEABLE:
                result = selected.describe_violation(exc, output)
                if selected.stored.has_other_table:
                    result = replace(result, is_overwritten=False)
                self.violations.append(result)
                return result.reason
        return ""

    def _record(
        self,
        lifecycle: StepLifecycle,
        asset: SelectedAsset,
        contents: Mapping[SelectedPartition, MeasuredVersion],
    ) -> Iterator[InspectionResult]:
        """Record an asset's checked partitions, and yield what checking them has shown."""
        output = _require_permitted(lifecycle, next(iter(contents)))
        if asset.is_view or any(each.is_view for each in contents.values()):
            lifecycle.view_outputs[output.asset] = asset.parents
        versions = lifecycle.record_existing_data(
            {
                AssetPartition((asset.name,), selected.partition): content
                for selected, content in contents.items()
            }
        )
        is_hashed = all(content.bound_by != "nothing" for content in contents.values())
        self.report["adopted"].append(
            AdoptedAsset(
                asset=asset.name, partitions=len(contents), content="bound" if is_hashed else "not bound"
            )
        )
        for (selected, content), version in zip(contents.items(), versions, strict=True):
            if content.bound_by != "nothing" or content.columns:
                status: InspectionStatus = "columns_match" if content.bound_by == "nothing" else "matches"
                unchecked = selected.stored.list_unchecked(output)
                yield InspectionResult(
                    asset.name, status, selected.partition, version.actuation, unchecked=unchecked
                )

    def finish_report(self) -> AdoptionReport:
        report = self.report
        outcomes = self.outcomes - {"ungoverned"}
        report["left_out"] += [
            SkippedAsset(
                asset=asset.display_name if kind else asset.name, partitions=len(reasons), why=reasons[0]
            )
            for (asset, kind), reasons in self.skipped.items()
        ]
        adopted = {entry["asset"] for entry in report["adopted"]}
        if derived := [name for name in report.pop("downstream_of_classified", []) if name in adopted]:
            report["downstream_of_classified"] = derived
        if names := self.not_adoptable.union(violation.asset for violation in self.violations):
            report["not_adoptable"] = sorted(names)
        if len(outcomes) == 1:
            report["outcome"] = outcomes.pop()
        elif outcomes:
            # Report mixed outcomes as if they came from a single, partially permitted intent.
            report["outcome"] = "restrict" if outcomes.intersection(PERMITTED_OUTCOMES) else "defer"
        return report


def adopt_project(project: StoredProject, say: Callable[[str], None]) -> AdoptionReport:
    """Create records for the existing data of the selected assets, and return a report.

    Raises:
        `ComityError`: if an asset doesn't exist, or the node doesn't respond.
    """
    report = AdoptionReport(
        outcome="ungoverned", intent="", adopted=[], known=0, left_out=[], causes=[], needs=[]
    )
    adoption = _Adoption(project, say, report, AdoptedCopies(project))
    governed = read_governed_assets(Path(project.options.home))
    plain, filtered = adoption.plan(adoption.list_stored_partitions(governed))
    if (count := len(plain) + len(filtered)) > INTENT_PARTITIONS_MAX:
        raise ConfigError(
            f"Cannot adopt {count:,} versions at once. Select at most {INTENT_PARTITIONS_MAX:,}."
        )
    for batch in _iter_batches(project, plain):
        adoption.request_and_record(batch)
    # A list must have its record before the assets that it filters, and a problem with it affects only those.
    by_asset = defaultdict[SelectedAsset, list[SelectedPartition]](list)
    for selected in sorted(filtered, key=lambda each: not each.asset.subject):
        by_asset[selected.asset].append(selected)
    for batch in by_asset.values():
        try:
            adoption.request_and_record(batch)
        except DENIAL_ERRORS as exc:
            for selected in batch:
                adoption.skip(selected, str(exc))
    descriptions = map(project.read_description, sorted(adoption.to_describe))
    send_descriptions(project.client, filter(None, descriptions), project.records.realm)
    project.records.report_inspections([*adoption.violations, *adoption.stale_lists])
    return adoption.finish_report()


def _is_source_list(asset: SelectedAsset) -> bool:
    """Check whether an asset can serve as a filter list, and has no input through which a policy could govern it."""
    return bool(asset.subject) and not asset.parents


def _explain_missing_entry(asset: SelectedAsset) -> str:
    pattern = json.dumps(f"*/{asset.display_name}", ensure_ascii=False)
    return (
        f"no policy covers it. To govern it, add an [[assets]] entry with pattern = {pattern} and"
        ' data_class = "internal" to your policy, publish the policy, and adopt the asset again.'
    )


def _iter_batches(
    project: StoredProject, partitions: Sequence[SelectedPartition]
) -> Iterator[list[SelectedPartition]]:
    """Yield the partitions of each intent to submit. An intent has one purpose and a limited size."""
    groups = defaultdict[str, list[SelectedPartition]](list)
    for selected in partitions:
        groups[project.get_purpose(selected.asset)].append(selected)
    for group in groups.values():
        batch = list[SelectedPartition]()
        total = 0
        for selected in group:
            count = sum(bool(note.classes) for note in selected.asset.notes)
            if batch and total + count > CLASSIFIED_COLUMNS_MAX:
                yield batch
                batch = []
                total = 0
            batch.append(selected)
            total += count
        yield batch


def _require_permitted(lifecycle: StepLifecycle, selected: SelectedPartition) -> PermittedOutput:
    """Return a partition's part of the permit, or raise `_NotAdoptableError` if it has none or can't be checked."""
    name = selected.asset.name
    response = lifecycle.response
    output = lifecycle.find_output(name, selected.partition)
    if response.outcome == "ungoverned":
        raise _NotAdoptableError(
            _explain_missing_entry(selected.asset) if selected.record.actuation else "no policy covers it"
        )
    if output is None or output.mode not in PERMITTED_OUTCOMES:
        reasons = next(
            (entry for entry in response.left_out if AssetName.from_id(entry.asset).path == name), response
        )
        raise _NotAdoptableError(format_reasons(reasons.causes or reasons.needs))
    if selected.stored.content.seal:
        raise _NotAdoptableError(
            "It is sealed, so its content cannot be inspected. Run `comity key unseal` first."
        )
    if selected.is_upload(output):
        raise _NotAdoptableError("It is an export that stores no table, so there is nothing to adopt.")
    return output
