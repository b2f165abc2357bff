"""The forms of a step's evidence: its measurement, challenges, a device's quote, and the result of checking it."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Literal, TypedDict

from comity.node.client.problems import id_in_form

if TYPE_CHECKING:
    from comity.protocol.bodies.execution import ContextMeasurement


@dataclass(frozen=True, slots=True)
class ContextForm:
    """The measurement of the process that will run the step (docs/spec/evidence.md)."""

    python: str
    platform: str
    distributions: str
    distributions_count: int
    code: str
    code_files: int
    lock: str = ""
    """The digest of the project's lock file; empty if it has none."""
    image: str = ""
    """The digest of the container image, by the operator's word; empty if none is named."""
    device: Literal["", "tpm2", "snp", "snp_vtpm", "tdx", "nitro"] = ""
    """The kind of evidence that the step will send to `/v1/evidence`. The first ask waits for it, at most 30 s."""

    def measurement(self, sources: Iterable[bytes] = (), *, with_lock: bool = True) -> ContextMeasurement:
        """The measurement as a record has it, with the digests of the sources of the outputs.

        Raises:
            Refused: a digest is malformed.
        """
        from comity.protocol.bodies.execution import ContextMeasurement

        return ContextMeasurement(
            python=self.python[:255],
            platform=self.platform[:255],
            distributions=id_in_form(self.distributions, "context.distributions"),
            distributions_count=self.distributions_count,
            code=id_in_form(self.code, "context.code"),
            code_files=self.code_files,
            image=id_in_form(self.image, "context.image") if self.image else None,
            lock=id_in_form(self.lock, "context.lock") if self.lock and with_lock else None,
            sources=tuple(sorted(set(sources))),
        )


@dataclass(frozen=True, slots=True)
class ChallengesForm:
    """Asks for the challenges that the evidence of a step has to answer."""

    intent: str
    certificate: bytes = b""
    """The endorsement certificate of a TPM, in DER. With it, each challenge has a secret for that TPM."""
    key: bytes = b""
    """The attestation key of that TPM, as `TPMT_PUBLIC`."""


@dataclass(frozen=True, slots=True)
class Challenged:
    """The parts of the binding that a context cannot know by itself, for one coalition that decides on a step."""

    intent: str
    node_key: str
    challenges: list[str] = field(default_factory=list[str])
    wrapped: list[bytes] = field(default_factory=list[bytes])
    """The secrets for a TPM."""
    sources: list[str] = field(default_factory=list[str])
    """The digests of the sources that the intent names. The context binds those that it has measured itself."""


@dataclass(frozen=True, slots=True)
class EvidenceForm:
    """New evidence for an intent."""

    intent: str
    context: ContextForm
    challenges: list[str] = field(default_factory=list[str])
    context_key: bytes = b""
    """The Ed25519 key with which the context signs its outputs."""
    quoted: bytes = b""
    """The encoded evidence of the device; empty for a software measurement."""
    sources: list[str] = field(default_factory=list[str])
    """The digests of the sources that the binding has."""


@dataclass(frozen=True, slots=True)
class EvidenceAnswer:
    """The id of the attestation that the node has signed."""

    attestation: str


class EvidenceCheck(TypedDict):
    """The result of checking the evidence of a TPM or a confidential machine."""

    kind: str
    """`tpm2`, `snp`, `snp_vtpm`, `tdx` or `nitro`."""
    at: int
    """The time at which the evidence was judged."""
    tier: int
    """The highest tier that the evidence can give."""
    lines: list[dict[str, Any]]
    """Each check, with `check`, `tier`, `text` and `deciding`. At tier 3 no line is deciding."""
    platform: str
    """The digest of the boot registers, as reference values name it. Empty at tier 0."""
    firmware: str
    """The version of the firmware. Empty at tier 0, and for `tdx` and `nitro`."""
    boot: dict[str, str]
    """The boot registers by name. Empty at tier 0."""
    hint: str
    """Advice to add `--at`, if the time may have decided."""
