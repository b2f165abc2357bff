"""Builds the warnings that stored data may differ from its record or from the policy, and summarizes them.

`comity why`, the web UI, the export review, and the doctor get these warnings from here, so that none of
them calls a column withheld without the same caveat. Nothing is decided from them. These functions run on the worker
thread, and the generators yield between batches so that votes don't wait.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Generator, Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from typing import Final

from comity.libraries.phrases import format_first_items
from comity.node.access_checks.list_losses import describe_suspect_export, iter_incomplete_lists
from comity.node.client.expiry_schemas import HealthProblem
from comity.node.client.export_responses import ExportsResponse
from comity.node.client.problems import LISTED_NAMES_MAX
from comity.node.client.stored_data_responses import (
    GapEntry,
    InspectionEntry,
    StoredDataStatus,
    StoredDataWarning,
    WarningCode,
)
from comity.node.client.stored_data_schemas import FAILED_INSPECTIONS, INSPECTION_LABELS, RecordGap
from comity.node.core.core import CoalitionCore
from comity.node.core.crossings import load_intent_state
from comity.node.derived_state.assets import format_local_asset_name
from comity.node.derived_state.automation_credentials import get_default_environment
from comity.node.derived_state.deliveries import was_requested_by_export
from comity.node.derived_state.exports import is_export
from comity.node.derived_state.gap_descriptions import EXPORT_AGAIN_ADVICE
from comity.node.derived_state.inspections import (
    STATUSES_BY_RANK,
    find_asset_inspection,
    find_inspection,
    is_asset_retired,
    summarize_inspections,
)
from comity.node.derived_state.record_gaps import find_record_gaps, has_record_gap
from comity.node.derived_state.sealing import is_asset_sealed
from comity.node.derived_state.stricter_rules import explain_stricter_rules
from comity.node.derived_state.versions import Version, is_adopted, is_sent_by_export, list_latest_versions
from comity.node.messages.escaping import quote_for_shell, quote_if_needed
from comity.node.messages.inspections import describe_findings, format_age
from comity.node.node_dir.list_baselines import read_list_histories
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.store.head_names import build_head_name
from comity.node.store.queries import iter_domain_assets
from comity.node.views.exports import list_exports
from comity.protocol.bodies.execution import MaterializationRecord
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.name_escaping import AssetName

EXPORT_PARTITIONS_MAX: Final = 400
"""The number of an export's partitions that a summary checks, which covers a year of daily partitions. The oldest
versions are checked, because they are the first to be affected by audit mode, a restore, or a stricter policy.
"""
ASSET_PARTITIONS_MAX: Final = 10
"""The same limit for an asset that isn't an export."""
VERSIONS_PER_BATCH: Final = 10
"""The number of an asset's versions that are checked before yielding, which takes about a hundredth of a second."""


# One partition


def convert_gaps_to_entries(gaps: Iterable[RecordGap]) -> list[GapEntry]:
    return [
        {
            "kind": gap.kind,
            "asset": gap.asset,
            "is_blocking": gap.is_blocking,
            "message": gap.message,
            "advice": gap.advice,
        }
        for gap in gaps
    ]


def list_partition_warnings(
    core: CoalitionCore, asset: str, partition: str, realm: str
) -> list[StoredDataWarning]:
    """Return every warning about one partition's stored data, most serious first."""
    versions = list_latest_versions(core, asset, partition, realm)
    result = find_inspection(core, asset, partition, realm)
    warnings = _warn_if_failed(core, asset, result)
    if versions:
        return [
            *warnings,
            *_iter_version_warnings(versions, is_exported=is_export(core, asset), checks_policy=True),
        ]
    if is_export(core, asset) and not was_requested_by_export(core, asset):
        warnings.append(_build_no_record_warning(core, asset, partition))
    return warnings


def _iter_version_warnings(
    versions: Sequence[tuple[CoalitionCore, Version]], *, is_exported: bool, checks_policy: bool
) -> Iterator[StoredDataWarning]:
    """Yield the warnings about a latest version, given its record in each coalition. Failed inspections are omitted."""
    core, version = versions[0]
    asset = version.body.asset
    partition = version.body.partition
    if version.member != core.identity.member:
        return
    yield from _warn_if_list_was_incomplete(core, version)
    if is_exported and load_intent_state(core, version.body.intent).overtaken_by:
        message = (
            f"The destination of {_format_label(core, asset, partition)} may have an older version, because a slow run"
            " reported its upload after the latest version was sent."
        )
        yield _build_warning("older_delivery", asset, partition, message, EXPORT_AGAIN_ADVICE)
    for gap in find_record_gaps(core, version, only_blocking=True):
        # Without a step's evidence, only a failed inspection opens this kind of gap.
        if gap.kind != "hash_mismatch":
            yield _build_warning("gap", asset, partition, gap.message, gap.advice)
    active = core.coalitions.list_active_cores() if checks_policy else ()
    reasons = (
        explain_stricter_rules(coalition, record)
        for coalition, record in versions
        if coalition in active and coalition.record_set.get_governance() is not None
    )
    if reason := next(filter(None, reasons), ""):
        label = _format_label(core, asset, partition)
        message = f"The stored data of {label} may not comply with the current policy: {reason}."
        advice = (
            EXPORT_AGAIN_ADVICE if is_sent_by_export(core, version.body) else f"Materialize {label} again."
        )
        yield _build_warning("stricter_rules", asset, partition, message, advice)
    if is_exported:
        yield from _warn_if_not_inspected(core, version)


def _warn_if_list_was_incomplete(core: CoalitionCore, version: Version) -> list[StoredDataWarning]:
    try:
        histories = {} if core.home is None else read_list_histories(NodeDirectory(core.home))
    except ConfigError:
        return []  # The node's health status reports the unreadable file.
    asset = version.body.asset
    partition = version.body.partition
    descriptions = (
        describe_suspect_export(core, _format_label(core, asset, partition), *found)
        for found in iter_incomplete_lists(core, histories, version)
    )
    return [_build_warning("incomplete_list", asset, partition, *texts) for texts in descriptions]


def _warn_if_not_inspected(core: CoalitionCore, version: Version) -> list[StoredDataWarning]:
    """Warn about an adopted version without a result. Since 0.7.0, `comity adopt` reports one for what it adopts."""
    asset = version.body.asset
    partition = version.body.partition
    if not is_adopted(core, version.body) or find_inspection(core, asset, partition, version.header.realm):
        return []
    message = (
        f"The export {_format_label(core, asset, partition)} was adopted and has not been inspected. Before Comity"
        " 0.7.0, adoption didn't check the stored rows, so they may contain data that the policy withholds."
    )
    advice = f"To check them, run `{_format_inspect_command(core, asset)}` in the project's directory."
    return [_build_warning("not_inspected", asset, partition, message, advice)]


def _warn_if_failed(
    core: CoalitionCore, asset: str, result: InspectionEntry | None
) -> list[StoredDataWarning]:
    if result is None or result["status"] not in FAILED_INSPECTIONS:
        return []
    label = _format_label(core, asset, result["partition"])
    message = (
        f"The latest inspection of {label} failed {format_age(result['at'], core.clock.now())}:"
        f" {result['label']}.{describe_findings(result)}"
    )
    fix = (
        "Make the data readable"
        if result["status"] == "unreadable"
        else f"Materialize {label} again, or fix the data"
    )
    advice = f"{fix} and rerun `{_format_inspect_command(core, asset)}`."
    return [_build_warning("inspection_failed", asset, result["partition"], message, advice)]


def _build_no_record_warning(core: CoalitionCore, asset: str, partition: str) -> StoredDataWarning:
    message = (
        f"The export {_format_label(core, asset, partition)} has no record. If it was written in audit mode or before"
        " it was governed, nothing was withheld from the stored data."
    )
    advice = f"To check any stored data, run `{_format_inspect_command(core, asset)}`."
    return _build_warning("no_record", asset, partition, message, advice)


def _build_warning(
    code: WarningCode, asset: str, partition: str, message: str, advice: str
) -> StoredDataWarning:
    return {"code": code, "asset": asset, "partition": partition, "message": message, "advice": advice}


def _format_label(core: CoalitionCore, asset: str, partition: str) -> str:
    name = format_local_asset_name(core, asset)
    return f"{name} (partition {quote_if_needed(partition)})" if partition else name


def _format_inspect_command(core: CoalitionCore, asset: str) -> str:
    return f"comity inspect {quote_for_shell(format_local_asset_name(core, asset))}"


# Whole assets


@dataclass(slots=True)
class StoredDataScan:
    """Collects the warnings about a coalition's assets in the default environment, one for each asset and code.

    Attributes:
        warnings: The warnings about each scanned asset, by asset ID.
        versions_checked: The number of versions that were checked, which determines how long the scan took.
        partly_checked: The number of assets with more partitions than were checked.
    """

    core: CoalitionCore
    warnings: dict[str, list[StoredDataWarning]] = field(default_factory=dict[str, list[StoredDataWarning]])
    versions_checked: int = 0
    partly_checked: int = 0

    def scan_all_assets(self, *, checks_policy: bool) -> Generator[None]:
        """Scan each of this organization's assets that has a record. `checks_policy` applies only to exports."""
        core = self.core
        realm = get_default_environment(self.core)
        member = core.record_set.epoch.members.get(core.identity.member)
        for domain in member.namespaces if member is not None else ():
            for name in iter_domain_assets(core.store, build_head_name(domain, realm), core.coalition):
                asset = name.removeprefix(build_head_name("", realm))
                yield from self._scan(
                    asset, realm, is_exported=is_export(core, asset), checks_policy=checks_policy
                )

    def scan_export(self, asset: str) -> Generator[None, None, list[StoredDataWarning]]:
        """Return the warnings about an asset that is or looks like an export, scanning it unless that was done."""
        if asset not in self.warnings:
            yield from self._scan(
                asset, get_default_environment(self.core), is_exported=True, checks_policy=True
            )
        return self.warnings[asset]

    def _scan(self, asset: str, realm: str, *, is_exported: bool, checks_policy: bool) -> Generator[None]:
        core = self.core
        limit = EXPORT_PARTITIONS_MAX if is_exported else ASSET_PARTITIONS_MAX
        heads = core.store.list_heads(build_head_name(asset, realm), coalition=core.coalition)
        if len(heads) > limit:
            self.partly_checked += 1
            heads.sort(key=lambda head: core.store.get_row_number(head.actuation))
        inspection = find_asset_inspection(core, asset, realm)
        found = {
            w["code"]: w for w in _warn_if_failed(core, asset, inspection["worst"] if inspection else None)
        }
        has_record = False
        for head in heads[:limit]:
            if versions := list_latest_versions(core, asset, head.partition, realm):
                has_record = True
                checks = is_exported and checks_policy and "stricter_rules" not in found
                for warning in _iter_version_warnings(
                    versions, is_exported=is_exported, checks_policy=checks
                ):
                    found.setdefault(warning["code"], warning)
            self.versions_checked += 1
            if self.versions_checked % VERSIONS_PER_BATCH == 0:
                yield
        if is_exported and not has_record and not was_requested_by_export(core, asset):
            found["no_record"] = _build_no_record_warning(core, asset, "")
        self.warnings[asset] = list(found.values())

    def list_problems(self) -> list[HealthProblem]:
        """Summarize the blocking gaps and the uninspected adopted exports as health problems.

        Assets that are retired or still in audit mode are left out, because nobody relies on their records.
        """
        core = self.core
        audit_mode = self.core.read_audit_mode()
        by_code = defaultdict[str, list[StoredDataWarning]](list)
        for asset, warnings in self.warnings.items():
            if warnings and not audit_mode.covers(asset) and not is_asset_retired(core, asset):
                for warning in warnings:
                    by_code[warning["code"]].append(warning)
        problems: list[HealthProblem] = []
        if gaps := by_code["gap"]:
            others = _format_names(core, [gap["asset"] for gap in gaps[1:]])
            sentence = f"{gaps[0]['message']} {gaps[0]['advice']}" + (
                f" The records of these assets may be out of date too: {others}." if others else ""
            )
            problems.append(_build_problem("stored_data", sentence, _format_why_command(gaps[0])))
        if unsealed := [asset for asset in self.warnings if _may_be_unsealed(core, asset)]:
            sentence = (
                "These sealed assets have been in audit mode since their latest record, so their files may be"
                f" unencrypted: {_format_names(core, unsealed)}. End audit mode for each one and materialize it again,"
                " which also deletes its unencrypted files from .versions."
            )
            command = f"comity why {quote_for_shell(format_local_asset_name(core, unsealed[0]))}"
            problems.append(_build_problem("stored_data", sentence, command))
        if adopted := [warning["asset"] for warning in by_code["not_inspected"]]:
            sentence = (
                "These exports were adopted and have not been inspected, so they may contain data that the policy"
                f" withholds: {_format_names(core, adopted)}. Inspect each one from its project's directory."
            )
            problems.append(
                _build_problem("stored_data", sentence, _format_inspect_command(core, adopted[0]))
            )
        return problems


def _may_be_unsealed(core: CoalitionCore, asset: str) -> bool:
    if not is_asset_sealed(core, asset):
        return False
    ids = [head.actuation for head in core.store.list_heads(asset, coalition=core.coalition)]
    versions = core.record_set.get_all(ids[:EXPORT_PARTITIONS_MAX], MaterializationRecord)
    return any(has_record_gap(core, version, "audit_mode") for version in versions)


def collect_stored_data_status(core: CoalitionCore) -> Iterator[StoredDataStatus | None]:
    """Summarize inspections and gaps for the doctor, yielding `None` between batches and finally the result."""
    scan = StoredDataScan(core)
    yield from scan.scan_all_assets(checks_policy=False)
    summary = summarize_inspections(core)
    yield {
        "inspected": summary.count_by_status(),
        "inspected_at": summary.newest_at,
        "problems": scan.list_problems(),
        "partly_checked": scan.partly_checked,
        "now": core.clock.now(),
    }


def collect_exports_with_warnings(core: CoalitionCore) -> Iterator[ExportsResponse | None]:
    """List the exports with their warnings, yielding `None` between batches and finally the result."""
    response = list_exports(core)
    scan = StoredDataScan(core)
    for export in response.exports:
        yield from scan.scan_export(export.asset)
    yield replace(
        response,
        exports=[replace(export, warnings=scan.warnings[export.asset]) for export in response.exports],
    )


def iter_inspection_problems(core: CoalitionCore) -> Iterator[HealthProblem]:
    """Yield one health problem for each failed inspection status, worst first. This reads no records."""
    statuses = summarize_inspections(core).statuses
    for failure in reversed(STATUSES_BY_RANK):
        assets = [asset for asset, status in statuses.items() if status == failure]
        if assets and failure in FAILED_INSPECTIONS:
            sentence = (
                f'The latest inspection result of these assets is "{INSPECTION_LABELS[failure]}":'
                f" {_format_names(core, assets)}."
            )
            yield _build_problem("inspection", sentence, _format_inspect_command(core, assets[0]))


def _format_names(core: CoalitionCore, assets: Sequence[str]) -> str:
    return format_first_items([format_local_asset_name(core, asset) for asset in assets], LISTED_NAMES_MAX)


def _format_why_command(warning: StoredDataWarning) -> str:
    partition = f"@{warning['partition']}" if warning["partition"] else ""
    return f"comity why {quote_for_shell(AssetName.from_id(warning['asset']).path + partition)}"


def _build_problem(check: str, sentence: str, command: str) -> HealthProblem:
    return {"check": check, "verdict": "warning", "about": "", "sentence": sentence, "command": command}
