"""Defines a verifier's context and verdict, digests the platform, and applies the minimum of `--firmware`.

A verdict has a line for each check, with the highest tier that it allows.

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
"""The subject of a line. The last seven need records, so the judgement adds them."""

TIER_MAX: Final = 3

_NUMBER: Final = r"[0-9]{1,20}"
_AMD: Final = rf"(milan|genoa):{_NUMBER}(\.{_NUMBER}){{3}}|turin:{_NUMBER}(\.{_NUMBER}){{4}}"
ALIAS_CHECK: Final = "alias-check"
"""Among the lowest firmware, it demands that an AMD machine has checked its memory for aliases."""
_FIRMWARE: Final = {
    "snp": f"{_AMD}|{ALIAS_CHECK}",
    "snp_vtpm": f"{_AMD}|{ALIAS_CHECK}",
    "tpm2": rf"tpm-[a-z0-9]{{1,8}}:{_NUMBER}",
}


@dataclass(frozen=True, slots=True)
class CheckLine:
    """The result of one check: the highest tier that it allows, and a sentence for people. No vote has the sentence."""

    check: Check
    tier: int
    text: str
    depends_on_time: bool = False
    """Whether the check could pass if the evidence were verified as of another time."""


@dataclass(frozen=True, slots=True)
class VerifierContext:
    """All that a verifier knows beside the evidence.

    Attributes:
        t: the time to judge at, in seconds.
        nonce: the bytes that the evidence has to contain. If it is None, nothing is compared, and a line says so.
        endorsements: files as the makers publish them: certificates, revocation lists, collateral. A verifier uses
            those that fit, and passes over all others.
        roots: digests of the keys of roots that are trusted beside those of AMD, Intel and AWS.
    """

    t: int
    nonce: bytes | None = None
    endorsements: tuple[bytes, ...] = ()
    roots: frozenset[bytes] = frozenset()
    edition: Edition = Edition.FOURTH


@dataclass(slots=True)
class EvidenceVerdict:
    """The lines of a verifier, and the facts of the evidence. The facts mean something only if no line has tier 0.

    Attributes:
        boot: the registers that say what the machine has started, by name. Reference values name their digest.
        registers: other registers that software can extend and cannot reset, by name.
        events: the register of each event in a log that was replayed, by the digest that was extended.
        firmware: `NAME:N.N...`, such as `milan:3.0.8.115`. Firmware is as new as other firmware of the same name if
            none of its numbers is lower. Empty if the maker's collateral judges the firmware, or nothing does.
        alias_check: whether the machine has checked its memory for aliases; None if the verifier does not look.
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
        """The first of the lines that allow the lowest tier."""
        return min(self.lines, key=lambda line: line.tier)

    @property
    def tier(self) -> int:
        return self.limiting_line.tier


class InvalidEvidenceError(ComityError):
    """The evidence fails a check, so that nothing after it can be believed. It becomes a line of tier 0."""

    def __init__(self, check: Check, text: str, *, depends_on_time: bool = False) -> None:
        super().__init__(text)
        self.line = CheckLine(check, 0, text, depends_on_time)


def compute_platform_digest(kind: str, verdict: EvidenceVerdict) -> bytes:
    """The digest of what a machine has started, as reference values name it."""
    return sha256(encode({"boot": verdict.boot, "domain": "comity platform v1", "type": kind}))


def validate_firmware_minimums(kind: str, minimums: Iterable[str]) -> None:
    """Check that people have named lowest versions which a verifier of this kind could find.

    Raises:
        ConfigError: one is malformed, or the maker's collateral judges the firmware.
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
    """The lines on what a publisher demands of the firmware."""
    versions = list(minimums)
    if verdict.alias_check is None or ALIAS_CHECK not in map(str.lower, versions):
        return [check_firmware_version(verdict.firmware, versions)] if verdict.firmware else []
    line = check_firmware_version(
        verdict.firmware, [entry for entry in versions if entry.lower() != ALIAS_CHECK]
    )
    tier, verb = (TIER_MAX, "has") if verdict.alias_check else (2, "has not")
    return [line, CheckLine("firmware", tier, f"The machine {verb} checked its memory for aliases.")]


def check_firmware_version(firmware: str, minimums: Iterable[str]) -> CheckLine:
    """Allow every tier if no lowest version is named, or one is reached. Otherwise allow tier 2, or 1 for a TPM."""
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
    # An outdated TPM has nothing else that would make it a root of trust.
    tier = 1 if name.startswith("tpm") else 2
    problem = (
        f"is older than the minimum version {same_type[0]}"
        if same_type
        else f"is not the same type as the minimum version {sorted_minimums[0]}"
    )
    return CheckLine("firmware", tier, f"The firmware {firmware} {problem}.")
