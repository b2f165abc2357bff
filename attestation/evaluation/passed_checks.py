"""Finds the asset checks that an intent's inputs have passed, which rules read as `context.input_checks`.

Spec: docs/spec/weighting.md section 3.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from typing import Final

from comity.attestation.evaluation.reporting_rights import ReportingRights, may_report
from comity.protocol.bodies.execution import MaterializationRecord, Observation, Verification
from comity.protocol.limits import NAME_BYTES_MAX
from comity.protocol.serialization.name_escaping import AssetName
from comity.protocol.serialization.verified import AnyRecord, VerifiedRecord

ASSET_CHECK: Final = "asset_check"
"""The claim of an observation with the result of an orchestrator's check. Its parameter `check` names the check."""
_CHECK_NAME_PATTERN: Final = re.compile(r"[A-Za-z0-9_]+")
"""Names of checks, as Dagster allows them. A name in this form cannot look like the check of another asset."""


def collect_passed_checks(
    inputs: Sequence[VerifiedRecord[MaterializationRecord]],
    reports: Iterable[AnyRecord],
    reporting_rights: ReportingRights,
) -> frozenset[str]:
    """The checks that were passed, each as `<path of the asset>:<name of the check>`.

    If several versions of an asset are read, such as partitions, a check is listed only if each version passed it. The
    same applies if several members write an asset of the same path.
    Only the version's writer, its owners and policy's observers count: persons and agents within their credential.

    Args:
        heard: relied records whose authors sign with keys in force.
    """
    passed: dict[bytes, set[str]] = {version.id: set() for version in inputs}
    versions = {version.id: version for version in inputs}
    for record in reports:
        names = _get_passed_check_names(record)
        if names:
            for subject in record.header.subject:
                if subject in versions and may_report(record, versions[subject], reporting_rights):
                    passed[subject] |= names
    by_path: dict[str, set[str]] = {}
    for source in inputs:
        path = AssetName.from_id(source.body.asset).path
        by_path[path] = by_path.get(path, passed[source.id]) & passed[source.id]
    checks = (f"{path}:{name}" for path, names in by_path.items() for name in names)
    return frozenset(check for check in checks if len(check) <= NAME_BYTES_MAX)


def _get_passed_check_names(record: AnyRecord) -> set[str]:
    if record.header.outcome != "passed":
        return set()
    names: Iterable[object] = ()
    if isinstance(record.body, Verification):
        names = (check.code for check in record.body.checks)
    elif isinstance(record.body, Observation) and record.body.claim == ASSET_CHECK:
        names = (record.body.parameters.get("check"),)
    return {name for name in names if isinstance(name, str) and _CHECK_NAME_PATTERN.fullmatch(name)}
