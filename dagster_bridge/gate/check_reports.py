"""Reports asset checks to the node for the checked version, and stops a new version whose blocking check failed."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import Final

import dagster as dg

from comity.dagster_bridge.dagster_facts.internals import (
    DagsterInvariantViolationError,
    StepExecutionContext,
    check_of_result,
)
from comity.dagster_bridge.dagster_facts.step_facts import name_in
from comity.node.client import CheckForm, NodeClient, NodeError
from comity.steps.course.errors import unavailable
from comity.steps.tables.formats import unwritable

CHECK_NAME_MAX: Final = 255
"""Characters of a check's name in a record."""


@dataclass(slots=True)
class CheckReports:
    """The checks of one step.

    `reads` and `written` map (asset, partition) to the id of the version's record. `makes` are the assets that the
    step makes. A result for one of these is about the new version, even if the step read another partition of it.
    """

    client: NodeClient
    reads: dict[tuple[str, str], str]
    makes: frozenset[str] = frozenset()
    written: dict[tuple[str, str], str] = field(default_factory=dict[tuple[str, str], str])
    _waiting: list[CheckForm] = field(default_factory=list[CheckForm])
    """Results for versions that are not made yet."""
    _failed_blocking: dict[str, str] = field(default_factory=dict[str, str])
    """By asset: the first blocking check among the waiting results that has failed with severity `ERROR`."""

    def look(self, context: StepExecutionContext, result: object) -> None:
        """Take the check results from a result of the step's function.

        A result for an asset that this step makes is about its new versions, and waits until one is written. A result
        for another asset is reported at once for each version that the step has read or written.
        If a waiting check blocks and has failed with severity `ERROR`, `require_none_bars` raises for its asset.

        Raises:
            NodeUnavailable: the node does not record a failed check. For a passed check, that is only a warning.
        """
        for check_result in _results_in(result):
            try:
                key, check, is_blocking = check_of_result(context, check_result)
            except DagsterInvariantViolationError:
                # The check was not selected. Dagster raises an error, or only logs it.
                continue
            only_warns, asset = check_result.severity == dg.AssetCheckSeverity.WARN, name_in(context, key)
            name, passed = check[:CHECK_NAME_MAX], check_result.passed
            form = CheckForm(asset, "", name, passed, severity="warn" if only_warns else "error")
            versions = self._checked_versions(asset)
            if not versions:
                self._waiting.append(form)
                if is_blocking and not passed and not only_warns:
                    self._failed_blocking.setdefault(asset, form.check)
            for partition, version in versions:
                self._report(context, replace(form, partition=partition, actuation=version))

    def require_none_bars(self, asset: str) -> None:
        """Raise `UnwritableError` if a blocking check has failed for the version that is about to be promoted."""
        if (check := self._failed_blocking.get(asset)) is not None:
            raise unwritable("check_failed", f"its check {check} has failed, and blocks", check=check)

    def promoted(self, asset: str, partition: str, version: str) -> None:
        """Report the results that waited for this version. Raises `NodeUnavailable` as `look`."""
        self.written[asset, partition] = version
        for form in self._waiting:
            if form.asset == asset:
                self._report(None, replace(form, partition=partition, actuation=version))

    def _checked_versions(self, asset: str) -> list[tuple[str, str]]:
        """The partition and the record's id of each version that a check of this asset is about."""
        versions = self.written if asset in self.makes else {**self.reads, **self.written}
        return sorted(
            (partition, version) for (name, partition), version in versions.items() if name == asset
        )

    def _report(self, context: StepExecutionContext | None, form: CheckForm) -> None:
        """Send a result to the node. If the node does not record it, only a failed check stops the step."""
        try:
            self.client.check(form)
        except NodeError as exc:
            if not form.passed:
                what = f"that {form.check} failed in {form.asset} is not recorded"
                raise unavailable(what, exc) from exc
            if context is not None:
                # The run can go on: a check that passed bars nobody.
                context.log.warning("Comity: that %s passed is not recorded: %s", form.check, exc)


def _results_in(result: object) -> tuple[dg.AssetCheckResult, ...]:
    if isinstance(result, dg.AssetCheckResult):
        return (result,)
    if isinstance(result, dg.MaterializeResult):
        return tuple(result.check_results or ())
    return ()
