"""Defines the API types for causes, obligations, and the unmet requirements of deferred steps.

The module also defines a version's governance state, which includes its owners, classes, purpose, and trust tier.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TypeAlias

ParameterValue: TypeAlias = int | str


@dataclass(frozen=True, slots=True)
class CodedReason:
    """A cause, requirement, or obligation, expressed as a stable code with parameters."""

    code: str
    parameters: dict[str, ParameterValue] = field(default_factory=dict[str, ParameterValue])
    rule: str = ""
    message: str = ""
    """A human-readable description, generated from the code and its parameters."""

    def describe(self) -> str:
        """Return the human-readable message or, if there is none, the code with its parameters and originating rule."""
        parameters_text = ", ".join(f"{name} {value}" for name, value in sorted(self.parameters.items()))
        text = f"{self.code} ({parameters_text})" if parameters_text else self.code
        return self.message or (f"{text}, from the rule {self.rule}" if self.rule else text)


@dataclass(frozen=True, slots=True)
class GovernanceSummary:
    """The governance state of a version, as stated in its materialization record."""

    tier: int
    realm: str
    owners: list[str]
    purpose: str
    weight: int
    data_classes: list[str] = field(default_factory=list[str])
    authority_classes: list[str] = field(default_factory=list[str])
    restrictions: list[CodedReason] = field(default_factory=list[CodedReason])
