"""Defines `Finding`, a reason to refuse or defer a step, and combines findings into an outcome.

A finding consists of a cause and any requirements, such as an approval, that would unblock the step.

Spec: docs/spec/causes.md lists every cause code.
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
    """One reason to refuse or defer a step, with any requirements (needs) that would unblock the step."""

    mode: OutcomeKind
    cause: Cause
    needs: tuple[Need, ...] = ()


def shorten_record_id(record_id: bytes) -> str:
    """Return the first 16 hex digits of a record ID, to identify the record when explaining a decision."""
    return record_id.hex()[:16]


def build_version_parameters(version: AnyRecord | None) -> dict[str, Parameter]:
    """Return the asset, generation (version number), and partition that identify a version in a cause.

    The result is empty if `version` is `None` or is not a materialization record.
    """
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
    """A collector for the reasons to refuse or defer one group of an intent's outputs."""

    findings: list[Finding] = field(default_factory=list[Finding])

    def add(self, *findings: Finding | None) -> None:
        self.findings.extend(finding for finding in findings if finding is not None)

    def extend(self, findings: Iterable[Finding]) -> None:
        self.findings.extend(findings)

    def to_outcome(self, full: Extent) -> Outcome:
        """Combine the findings into one outcome: refuse or defer if any finding does, and otherwise execute."""
        mode = min((f.mode for f in self.findings), key=lambda m: m.rank, default=OutcomeKind.EXECUTE)
        needs = merge_reasons(*(finding.needs for finding in self.findings))
        causes = merge_reasons(tuple(finding.cause for finding in self.findings))
        return normalize_outcome(Outcome(mode=mode, extent=full, needs=needs, causes=causes), full)
