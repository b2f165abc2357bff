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
"""The `claim` value of an observation that reports an orchestrator's check result. Its `check` parameter is the check's
name.
"""
_CHECK_NAME_PATTERN: Final = re.compile(r"[A-Za-z0-9_]+")
"""The check names that Dagster allows. A name that matches can't be mistaken for a check of another asset."""


def collect_passed_checks(
    inputs: Sequence[VerifiedRecord[MaterializationRecord]],
    reports: Iterable[AnyRecord],
    reporting_rights: ReportingRights,
) -> frozenset[str]:
    """Return the asset checks that `inputs` passed, each formatted as `<asset path>:<check name>`.

    Several inputs can have the same asset path, such as partitions of one asset, or same-named assets of different
    members. A check is then included only if all of those inputs passed it.

    A check result counts only if it comes from the input's writer, one of its owners, or a member that a policy lists
    as an observer. A person or an agent can report results only within the scope of their credential.

    Args:
        reports: the vote request's supporting records, limited to those signed with currently valid keys.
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
