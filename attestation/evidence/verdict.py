"""Defines the input and result of a hardware evidence verifier, and checks minimum firmware versions.

The result, called a verdict, lists each check with the highest tier that the check allows. This module also computes
the digest of a machine's boot measurements, and validates the values of the `--firmware` option.

Spec: docs/spec/hardware.md.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Final, Literal, TypeAlias

from comity.protocol.decision_inputs.editions import Edition
from comity.protocol.errors import ComityError, ConfigError
from comity.protocol.serialization.encoding import encode
from comity.protocol.serialization.identifiers import sha256

Check: TypeAlias = Literal[
    "form", "chain", "revocation", "signature", "machine", "nonce", "firmware", "debug", "configuration", "event_log",
    "maker", "enrolment", "platform", "image", "code", "lock", "context_key", "freshness",
]  # fmt: skip
"""The name of the check that a verdict line reports on. The last seven checks need records, so they are added during
evaluation.
"""

TIER_MAX: Final = 3

_NUMBER: Final = r"[0-9]{1,20}"
_AMD: Final = rf"(milan|genoa):{_NUMBER}(\.{_NUMBER}){{3}}|turin:{_NUMBER}(\.{_NUMBER}){{4}}"
ALIAS_CHECK: Final = "alias-check"
"""A special entry among the minimum firmware versions, which requires an AMD machine to have checked its memory for
aliases.
"""
_FIRMWARE: Final = {
    "snp": f"{_AMD}|{ALIAS_CHECK}",
    "snp_vtpm": f"{_AMD}|{ALIAS_CHECK}",
    "tpm2": rf"tpm-[a-z0-9]{{1,8}}:{_NUMBER}",
}


@dataclass(frozen=True, slots=True)
class CheckLine:
    """The result of one check on hardware evidence: the highest tier that it allows, and a message for people.

    The message is never included in a vote.
    """

    check: Check
    tier: int
    text: str
    depends_on_time: bool = False
    """Whether the check could pass if the evidence were verified as of another time."""


@dataclass(frozen=True, slots=True)
class VerifierContext:
    """Everything that a hardware evidence verifier needs apart from the evidence itself.

    Attributes:
        t: the time to verify at, in Unix seconds.
        nonce: the bytes that the evidence must contain. If it is `None`, the nonce is not checked, and the verdict says
            so.
        endorsements: certificates, revocation lists, and collateral, as published by the vendors. A verifier uses the
            files that apply and ignores the rest.
        roots: the digests of root keys that are trusted in addition to those of AMD, Intel, and AWS.
    """

    t: int
    nonce: bytes | None = None
    endorsements: tuple[bytes, ...] = ()
    roots: frozenset[bytes] = frozenset()
    edition: Edition = Edition.FOURTH


@dataclass(slots=True)
class EvidenceVerdict:
    """The results of a verifier's checks on hardware evidence, and the facts that it extracted from the evidence.

    The facts are meaningful only if every check allows a tier above 0.

    Attributes:
        boot: the hardware registers that contain hashes of what the machine booted, by name. Reference values contain a
            digest of these registers.
        registers: the other registers, by name. Software can add hashes to them (extend them), but can't reset them.
        events: a mapping from the digest of each event in the machine's event log to the register that it extended.
        firmware: the firmware version as `NAME:N.N...`, such as `milan:3.0.8.115`. Versions with the same name are
            compared number by number: one is at least as new as another if none of its numbers is lower. Empty if the
            firmware is instead checked against the vendor's published status files, or isn't checked at all.
        alias_check: whether the machine performed AMD's check for aliased memory addresses, or `None` if the verifier
            doesn't examine this.
    """

    lines: list[CheckLine] = field(default_factory=list[CheckLine])
    boot: dict[str, bytes] = field(default_factory=dict[str, bytes])
    registers: dict[str, bytes] = field(default_factory=dict[str, bytes])
    events: dict[bytes, str] = field(default_factory=dict[bytes, str])
    firmware: str = ""
    alias_check: bool | None = None

    def add_line(
        self, check: Check, text: str, tier: int = TIER_MAX, *, depends_on_time: bool = False
    ) -> None:
        self.lines.append(CheckLine(check, tier, text, depends_on_time))

    @property
    def limiting_line(self) -> CheckLine:
        """The check result that determines the verdict's tier, which is the first line with the lowest tier."""
        return min(self.lines, key=lambda line: line.tier)

    @property
    def tier(self) -> int:
        return self.limiting_line.tier


class InvalidEvidenceError(ComityError):
    """Raised when hardware evidence fails a check, so that nothing else in it can be trusted.

    The error is reported as a verdict line with tier 0.
    """

    def __init__(self, check: Check, text: str, *, depends_on_time: bool = False) -> None:
        super().__init__(text)
        self.line = CheckLine(check, 0, text, depends_on_time)


def compute_platform_digest(kind: str, verdict: EvidenceVerdict) -> bytes:
    """Compute the digest of a machine's boot measurements, as it appears in reference values."""
    return sha256(encode({"boot": verdict.boot, "domain": "comity platform v1", "type": kind}))


def validate_firmware_minimums(kind: str, minimums: Iterable[str]) -> None:
    """Check that the minimum firmware versions from `--firmware` are valid for this kind of evidence.

    Raises:
        `ConfigError`: if a version is malformed, or if this kind of firmware is evaluated only against the vendor's
            collateral.
    """
    for minimum in minimums:
        if kind not in _FIRMWARE:
            raise ConfigError(
                f"--firmware does not apply to {kind}, because its firmware is evaluated only against the"
                " vendor's data."
            )
        if not re.fullmatch(_FIRMWARE[kind], minimum.lower()):
            example = (
                "tpm-ifx:NUMBER" if kind == "tpm2" else "milan:3.0.8.115, genoa:N.N.N.N, or turin:N.N.N.N.N"
            )
            raise ConfigError(
                f"Invalid --firmware value {minimum!r:.80}. Use the format that `comity evidence check`"
                f" prints, such as {example}."
            )


def check_firmware_requirements(verdict: EvidenceVerdict, minimums: Iterable[str]) -> list[CheckLine]:
    """Check verified hardware evidence against a publisher's firmware requirements, and return the results.

    The requirements are minimum firmware versions. A publisher can also require that the machine ran AMD's check for
    memory aliasing, in which two addresses refer to the same memory.
    """
    versions = list(minimums)
    if verdict.alias_check is None or ALIAS_CHECK not in map(str.lower, versions):
        return [check_firmware_version(verdict.firmware, versions)] if verdict.firmware else []
    line = check_firmware_version(
        verdict.firmware, [entry for entry in versions if entry.lower() != ALIAS_CHECK]
    )
    tier, verb = (TIER_MAX, "has") if verdict.alias_check else (2, "has not")
    return [line, CheckLine("firmware", tier, f"The machine {verb} checked its memory for aliases.")]


def check_firmware_version(firmware: str, minimums: Iterable[str]) -> CheckLine:
    """Compare a firmware version with the minimum versions, and return the result with the highest allowed tier.

    Every tier is allowed if no minimum is set or if a minimum is met. Otherwise, the limit is tier 2, or tier 1 for a
    TPM.
    """
    name, _, version = firmware.lower().partition(":")
    if not (sorted_minimums := sorted(minimums)):
        return CheckLine("firmware", TIER_MAX, f"The firmware is {firmware}. No minimum version is set.")
    same_type = [minimum for minimum in sorted_minimums if minimum.lower().partition(":")[0] == name]
    actual = [int(number) for number in version.split(".")]
    for minimum in same_type:
        required = minimum.partition(":")[2].split(".")
        if len(required) == len(actual) and all(
            required_part.isascii() and required_part.isdecimal() and int(required_part) <= actual_part
            for required_part, actual_part in zip(required, actual, strict=True)
        ):
            return CheckLine(
                "firmware",
                TIER_MAX,
                f"The firmware is {firmware}, which meets the minimum version {minimum}.",
            )
    # A TPM with outdated firmware has nothing else that would make it a root of trust.
    tier = 1 if name.startswith("tpm") else 2
    problem = (
        f"is older than the minimum version {same_type[0]}"
        if same_type
        else f"is not the same type as the minimum version {sorted_minimums[0]}"
    )
    return CheckLine("firmware", tier, f"The firmware {firmware} {problem}.")
