"""Defines `Finding`, a cause to refuse or defer with the needs that would lift it, and joins findings to an outcome.

Spec: docs/spec/causes.md lists every code.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field

from comity.protocol.bodies.execution import MaterializationRecord
from comity.protocol.bodies.outcome import (
    Cause,
    Extent,
    Need,
    Outcome,
    OutcomeKind,
    Parameter,
    merge_reasons,
    normalize_outcome,
)
from comity.protocol.serialization.verified import AnyRecord


@dataclass(frozen=True, slots=True)
class Finding:
    """One reason why an outcome is less than *execute*."""

    mode: OutcomeKind
    cause: Cause
    needs: tuple[Need, ...] = ()


def shorten_record_id(record_id: bytes) -> str:
    """A record id as a parameter: the first 16 hex digits."""
    return record_id.hex()[:16]


def build_version_parameters(version: AnyRecord | None) -> dict[str, Parameter]:
    """The parameters that name a version of an asset. Empty if the record is missing or is not an actuation."""
    if version is None or not isinstance(version.body, MaterializationRecord):
        return {}
    parameters: dict[str, Parameter] = {"asset": version.body.asset, "generation": version.body.generation}
    return parameters | ({"partition": version.body.partition} if version.body.partition else {})


def refuse(code: str, **parameters: Parameter) -> Finding:
    return Finding(OutcomeKind.REFUSE, Cause(code=code, parameters=parameters))


def defer(code: str, *needs: Need, **parameters: Parameter) -> Finding:
    return Finding(OutcomeKind.DEFER, Cause(code=code, parameters=parameters), needs)


@dataclass(slots=True)
class FindingCollector:
    """Collects the findings of one class of items."""

    findings: list[Finding] = field(default_factory=list[Finding])

    def add(self, *findings: Finding | None) -> None:
        self.findings.extend(finding for finding in findings if finding is not None)

    def extend(self, findings: Iterable[Finding]) -> None:
        self.findings.extend(findings)

    def to_outcome(self, full: Extent) -> Outcome:
        """The meet of all findings with *execute*."""
        mode = min((f.mode for f in self.findings), key=lambda m: m.rank, default=OutcomeKind.EXECUTE)
        needs = merge_reasons(*(finding.needs for finding in self.findings))
        causes = merge_reasons(tuple(finding.cause for finding in self.findings))
        return normalize_outcome(Outcome(mode=mode, extent=full, needs=needs, causes=causes), full)
