"""Defines the API types for a step's evidence: measurements, challenges, hardware quotes, and check results."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Literal, TypedDict

from comity.node.client.problems import parse_hex_id

if TYPE_CHECKING:
    from comity.protocol.bodies.execution import ContextMeasurement


@dataclass(frozen=True, slots=True)
class StepMeasurement:
    """The measurement of the process that will run the step (docs/spec/evidence.md)."""

    python: str
    platform: str
    distributions: str
    distributions_count: int
    code: str
    code_files: int
    lock: str = ""
    """The digest of the project's lock file. Empty if it has none."""
    image: str = ""
    """The container image digest, as claimed by the operator. Empty if no image is specified."""
    device: Literal["", "tpm2", "snp", "snp_vtpm", "tdx", "nitro"] = ""
    """The kind of evidence that the step will send to `/v1/evidence`. The first vote request waits up to 30 s for it.
    """

    def to_context_measurement(
        self, sources: Iterable[bytes] = (), *, with_lock: bool = True
    ) -> ContextMeasurement:
        """Convert a step's measurement of its code and packages to the type used in signed records.

        The caller passes the digests of the outputs' source code as `sources`, and these are added to the result.

        Raises:
            `RequestRefusedError`: if a digest is malformed.
        """
        from comity.protocol.bodies.execution import ContextMeasurement

        return ContextMeasurement(
            python=self.python[:255],
            platform=self.platform[:255],
            distributions=parse_hex_id(self.distributions, "context.distributions"),
            distributions_count=self.distributions_count,
            code=parse_hex_id(self.code, "context.code"),
            code_files=self.code_files,
            image=parse_hex_id(self.image, "context.image") if self.image else None,
            lock=parse_hex_id(self.lock, "context.lock") if self.lock and with_lock else None,
            sources=tuple(sorted(set(sources))),
        )


@dataclass(frozen=True, slots=True)
class ChallengesRequest:
    """A request for the challenges that a step's evidence must respond to."""

    intent: str
    certificate: bytes = b""
    """A TPM's endorsement certificate, in DER. If provided, each challenge includes a secret for that TPM."""
    key: bytes = b""
    """The attestation key of that TPM, as `TPMT_PUBLIC`."""


@dataclass(frozen=True, slots=True)
class CoalitionChallenges:
    """The challenges and other node-supplied values that a step must bind into its evidence for one coalition."""

    intent: str
    node_key: str
    challenges: list[str] = field(default_factory=list[str])
    wrapped: list[bytes] = field(default_factory=list[bytes])
    """The secrets for a TPM."""
    sources: list[str] = field(default_factory=list[str])
    """The digests of the sources listed in the intent. The process binds the ones that it measured itself."""


@dataclass(frozen=True, slots=True)
class EvidenceRequest:
    """New evidence for an intent."""

    intent: str
    context: StepMeasurement
    challenges: list[str] = field(default_factory=list[str])
    context_key: bytes = b""
    """The Ed25519 key that the attested process uses to sign its outputs."""
    quoted: bytes = b""
    """The encoded hardware evidence. Empty for a software measurement."""
    sources: list[str] = field(default_factory=list[str])
    """The digests of the sources included in the binding."""


@dataclass(frozen=True, slots=True)
class EvidenceResponse:
    """The ID of the attestation that the node has signed."""

    attestation: str


class EvidenceCheck(TypedDict):
    """The result of checking evidence from a TPM or a confidential VM."""

    kind: str
    """`tpm2`, `snp`, `snp_vtpm`, `tdx`, or `nitro`."""
    at: int
    """The time at which the evidence was evaluated."""
    tier: int
    """The highest tier that the evidence supports."""
    lines: list[dict[str, Any]]
    """The checks, each with `check`, `tier`, `text`, and `deciding`. At tier 3, no check is marked as deciding."""
    platform: str
    """The digest of the boot registers, as used in reference values. Empty at tier 0."""
    firmware: str
    """The version of the firmware. Empty at tier 0, and for `tdx` and `nitro`."""
    boot: dict[str, str]
    """The boot registers by name. Empty at tier 0."""
    hint: str
    """A suggestion to use `--at`, if the result may depend on the evaluation time."""
