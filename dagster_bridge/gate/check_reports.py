"""Reports asset check results to the node, and blocks a new version whose blocking check has failed."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from itertools import chain
from typing import Any, Final

import dagster as dg

from comity.dagster_bridge.introspection.export_detection import get_dbt_manifest
from comity.dagster_bridge.introspection.internals import (
    DagsterInvariantViolationError,
    StepExecutionContext,
    build_check_evaluation,
    is_blocking_check,
)
from comity.dagster_bridge.introspection.step_facts import (
    get_asset_metadata,
    get_check_partition,
    get_step_asset_id,
    list_output_partitions,
)
from comity.node.client import CheckRequest, NodeClient
from comity.protocol.serialization.name_escaping import AssetPartitionKey
from comity.steps.tables.formats import build_unwritable_error

_REMEDY: Final = (
    "To have a result recorded, return an AssetCheckResult from an @asset_check that loads the asset, or"
    " set the asset's location in its `comity/data` metadata. To block a version manually, run `comity"
    " invalidate`."
)


@dataclass(slots=True)
class CheckReporter:
    """A reporter that sends one step's asset check results to the node, each for the version that was checked.

    A result for one of the step's output assets applies to the new version, even if the step also read another
    partition of that asset.

    Attributes:
        reads, written: the materialization record ID of each asset partition that the step has read or written.
        output_assets: the assets that the step materializes.
    """

    client: NodeClient
    reads: dict[AssetPartitionKey, str]
    output_assets: frozenset[str] = frozenset()
    written: dict[AssetPartitionKey, str] = field(default_factory=dict[AssetPartitionKey, str])
    realm: str = ""
    """The preview that the step runs in, if any."""
    _pending: list[CheckRequest] = field(default_factory=list[CheckRequest])
    """The results for versions that haven't been written yet."""
    _failed_blocking: dict[str, str] = field(default_factory=dict[str, str])
    """For each asset, the name of the first pending blocking check that failed with severity `ERROR`."""
    _dbt_test_names: dict[int, dict[str, str]] = field(default_factory=dict[int, dict[str, str]])
    """The result of `name_ambiguous_tests` for each dbt manifest, keyed by the manifest's identity."""

    def submit_result(self, context: StepExecutionContext, evaluation: dg.AssetCheckEvaluation) -> bool:
        """Report an asset check's result to the node, or queue it until the checked version is written.

        If this op materializes the checked asset, the result applies to the newly written data. It is queued if that
        data hasn't been written yet. For any other asset, the result is reported immediately, once for each version
        that the step has read or written.

        A queued result can block the write. If it is a blocking check that failed with severity `ERROR`, a later call
        to `require_no_blocking_failure` raises an error for that asset.

        Returns:
            `False` if the result doesn't apply to any version that this op has verified or is writing.

        Raises:
            NodeUnavailable: if the node can't record a failed check. For a passed check, only a warning is logged.
        """
        key = evaluation.asset_key
        passed = evaluation.passed
        only_warns = evaluation.severity == dg.AssetCheckSeverity.WARN
        asset = get_step_asset_id(context, key)
        name = self._get_check_name(context, evaluation)
        checked_partition = get_check_partition(evaluation)
        request = CheckRequest(
            asset, "", name, passed, checked_partition, severity="warn" if only_warns else "error"
        )
        if _is_for_older_materialization(context, evaluation):
            return False
        is_new = asset in self.output_assets and checked_partition in (
            "",
            *list_output_partitions(context, key),
        )
        versions = self._find_checked_versions(request, is_new=is_new)
        for partition, version in versions:
            self._send_result(context, replace(request, partition=partition, actuation=version))
        if versions:
            return True
        if not is_new or not _is_for_own_output(context, evaluation):
            return False
        self._pending.append(request)
        has_failed = not passed and not only_warns
        if has_failed and is_blocking_check(context, evaluation):
            self._failed_blocking.setdefault(asset, request.check)
        return True

    def _get_check_name(self, context: StepExecutionContext, evaluation: dg.AssetCheckEvaluation) -> str:
        """Return the name under which to record a result. `dagster-dbt` merges the tests that have the same name."""
        test = evaluation.metadata.get("unique_id")
        if test is None:
            return evaluation.check_name
        from comity.steps.dbt.check_names import name_ambiguous_tests

        manifest = get_dbt_manifest(get_asset_metadata(context, evaluation.asset_key))
        if id(manifest) not in self._dbt_test_names:
            disabled: dict[str, list[Any]] = manifest.get("disabled") or {}
            nodes = chain(manifest.get("nodes", {}).values(), *disabled.values())
            self._dbt_test_names[id(manifest)] = name_ambiguous_tests(
                (node["unique_id"], node["name"]) for node in nodes
            )
        return self._dbt_test_names[id(manifest)].get(str(test.value), evaluation.check_name)

    def require_no_blocking_failure(self, asset: str) -> None:
        """Raise `UnwritableError` if a blocking asset check failed for the version that is about to be committed."""
        if (check := self._failed_blocking.get(asset)) is not None:
            raise build_unwritable_error(
                "check_failed", f"The blocking asset check {check} failed.", check=check
            )

    def report_pending_results(self, asset: str, partition: str, version: str) -> None:
        """Register a newly committed version, and send the node the check results that were queued for it.

        Raises:
            NodeUnavailable: if the node can't record a failed check.
        """
        self.written[AssetPartitionKey(asset, partition)] = version
        for request in self._pending:
            if request.asset == asset and request.partition in ("", partition):
                self._send_result(None, replace(request, partition=partition, actuation=version))

    def _find_checked_versions(self, request: CheckRequest, *, is_new: bool) -> list[tuple[str, str]]:
        """Return the partition key and record ID of each version that a check result applies to."""
        versions = self.written if is_new else {**self.reads, **self.written}
        asset_versions = (
            (part, version) for (name, part), version in versions.items() if name == request.asset
        )
        return sorted((part, version) for part, version in asset_versions if request.partition in ("", part))

    def _send_result(self, context: StepExecutionContext | None, request: CheckRequest) -> None:
        from comity.steps.lifecycle.check_results import send_check_result

        log = context.log if context is not None else dg.get_dagster_logger()
        send_check_result(self.client, replace(request, realm=self.realm), log.warning)


def iter_check_evaluations(
    context: StepExecutionContext, result: object
) -> Iterator[dg.AssetCheckEvaluation]:
    """Yield the asset check evaluations contained in anything that an op's function yields, returns, or logs."""
    if isinstance(result, dg.AssetCheckEvaluation):
        yield result
    elif isinstance(result, (dg.MaterializeResult, dg.ObserveResult)):
        for check_result in result.check_results or ():
            yield from iter_check_evaluations(context, check_result)
    elif isinstance(result, dg.AssetCheckResult):
        try:
            yield build_check_evaluation(context, result)
        except DagsterInvariantViolationError:
            # Dagster raises the same error later, except for an observable source asset, whose result it silently
            # drops.
            context.log.warning(
                "Comity: Ignoring a check result, because the step declares no matching check. %s", _REMEDY
            )


def log_unrecorded_check(context: StepExecutionContext, evaluation: dg.AssetCheckEvaluation) -> None:
    """Log that an asset check's result was not recorded. The message is a warning if the check failed."""
    log_message = context.log.info if evaluation.passed else context.log.warning
    log_message(
        "Comity: Check %s on %s %s, but the result was not recorded, because this step neither verified nor"
        " wrote the version that was checked. %s",
        evaluation.check_name,
        evaluation.asset_key.to_user_string(),
        "passed" if evaluation.passed else "failed",
        _REMEDY,
    )


def _is_for_older_materialization(context: StepExecutionContext, evaluation: dg.AssetCheckEvaluation) -> bool:
    """Check whether a check evaluation targets a materialization that a newer materialization has superseded."""
    target = evaluation.target_materialization_data
    partition = get_check_partition(evaluation)
    if target is None:
        return False
    newer = dg.AssetRecordsFilter(
        evaluation.asset_key,
        asset_partitions=[partition] if partition else None,
        after_storage_id=target.storage_id,
    )
    return bool(context.instance.fetch_materializations(newer, limit=1).records)


def _is_for_own_output(context: StepExecutionContext, evaluation: dg.AssetCheckEvaluation) -> bool:
    """Return whether a check result can apply to a version that the current op has yet to write."""
    if evaluation.target_materialization_data is not None:
        return False
    return any(output.properties.asset_key == evaluation.asset_key for output in context.step.step_outputs)
