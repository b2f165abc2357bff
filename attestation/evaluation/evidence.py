"""Derives a step's trust tier and evidence freshness from its attestation, reference values, and challenges.

Every peer runs this appraisal, whose roles follow RFC 9334. Each check produces a result line with the highest tier
that the check allows, and the step's tier is the lowest of those tiers. The verifiers in `evidence/` check the raw
bytes from a device, whereas the checks in this module need the coalition's records.

Spec: docs/spec/evidence.md.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import lru_cache
from typing import Final, Literal, TypeAlias

import msgspec

from comity.attestation.authority.epochs import EpochState, compute_fault_tolerance
from comity.attestation.authority.findings import Finding, refuse, shorten_record_id
from comity.attestation.authority.signing import ED25519, find_key_problem
from comity.attestation.evidence.verdict import (
    TIER_MAX,
    Check,
    CheckLine,
    EvidenceVerdict,
    VerifierContext,
    check_firmware_requirements,
    compute_platform_digest,
)
from comity.attestation.evidence.verifying import verify_evidence
from comity.protocol.bodies.execution import Attestation, Challenge, ContextMeasurement, Intent
from comity.protocol.bodies.governance import Endorsement, PublicKey, ReferenceValues
from comity.protocol.decision_inputs.editions import Edition
from comity.protocol.decision_inputs.evidence import (
    HARDWARE_EVIDENCE_BYTES_MAX,
    Hardware,
    HardwareEvidence,
    compute_evidence_binding,
    compute_tpm_digest,
)
from comity.protocol.errors import DecodeError
from comity.protocol.limits import CHALLENGE_AGE_S_MAX, ENDORSEMENTS_MAX, VOTE_REQUEST_AHEAD_S
from comity.protocol.serialization.encoding import decode
from comity.protocol.serialization.identifiers import sha256
from comity.protocol.serialization.verified import AnyRecord, VerifiedRecord, filter_by_body_type

AFFIRMING: Final = 2
NONE: Final = 0
UNRECOGNIZED: Final = 33

Freshness: TypeAlias = Literal["none", "fresh", "stale"]


@dataclass(frozen=True, slots=True)
class EvidenceResult:
    """The result of evaluating one piece of attestation evidence.

    Attributes:
        executables: whether the code was recognized, as a value from the IETF's AR4SI format: 2 if the code matches
            reference values, 0 if there is nothing to compare it with, and 33 if it didn't match.
        freshness: whether the evidence is provably recent. It is `none` if the evidence contains no challenge (a random
            nonce from a member).
        context_key: for tier 2 and above, the key that must sign the step's output.
        sources: the digests of the code that the evidence covers.
        lines: the human-readable result of each check.
        platform, firmware: the device's platform digest and firmware version, set if its evidence is valid. A publisher
            can use them as reference values.
    """

    tier: int
    executables: int = NONE
    freshness: Freshness = "none"
    context_key: bytes = b""
    lines: tuple[CheckLine, ...] = field(default=(), compare=False)
    platform: bytes = b""
    firmware: str = ""
    sources: frozenset[bytes] = field(default=frozenset(), compare=False)


@dataclass(frozen=True, slots=True)
class _AppraisalContext:
    """The records that a vote request depends on, with the epoch and time at which they must be valid."""

    dependency_records: Mapping[bytes, AnyRecord]
    epoch: EpochState
    t: int
    requester: str
    edition: Edition

    def list_reference_values(self) -> list[VerifiedRecord[ReferenceValues]]:
        return [
            record
            for record in filter_by_body_type(
                ReferenceValues, map(self.dependency_records.get, sorted(self.dependency_records))
            )
            if record.member in self.epoch.body.publishers
            and record.header.key in self.epoch.get_organization_key_ids(record.member)
            and (record.body.not_after == 0 or self.t < record.body.not_after)
        ]

    def list_endorsements(self, kind: str) -> tuple[bytes, ...]:
        """Return the unexpired vendor endorsement files for one kind of evidence.

        The vendors have signed these files, so it doesn't matter which member published them.
        """
        bodies = (self.dependency_records[i].body for i in sorted(self.dependency_records))
        valid = (b for b in bodies if isinstance(b, Endorsement) and b.not_before <= self.t < b.not_after)
        return tuple(body.blob for body in valid if body.type == kind)[:ENDORSEMENTS_MAX]

    def list_challenges(self, evidence: Attestation) -> list[VerifiedRecord[Challenge]]:
        """Return the valid challenges (random nonces from members) that a step's attestation evidence includes.

        Challenges from the requester's own organization are excluded.
        """
        return [
            record
            for record in filter_by_body_type(
                Challenge, map(self.dependency_records.get, evidence.challenges)
            )
            if record.member != self.requester
            and record.root_key in self.epoch.get_organization_key_ids(record.member)
            and record.is_in_force(self.t)
        ]


def count_required_challengers(epoch: EpochState) -> int:
    """Return how many other members must issue a challenge to guarantee that one of them is honest.

    The result is f+1, where f is the number of faulty members that the coalition tolerates.
    """
    return compute_fault_tolerance(len(epoch.members)) + 1


def appraise_evidence(
    intent: VerifiedRecord[Intent],
    dependency_records: Mapping[bytes, AnyRecord],
    epoch: EpochState,
    t: int,
    edition: Edition,
) -> tuple[EvidenceResult, Finding | None]:
    """Determine a step's trust tier from its attestation evidence, and return the result and any refusal.

    Without evidence, the tier is 0. Evidence that was produced for a different intent, key, or set of measurements
    causes a refusal.

    Evidence without a hardware device gives tier 1. However, if the coalition has publishers of reference values, the
    code must match one of those values, or the tier is 0. From version 3 of the evaluation rules on, hardware evidence
    can reach a higher tier, but only the first device's evidence is considered.

    If the vote request lists several pieces of evidence, the one with the highest tier wins. In a tie, provably recent
    evidence is preferred.
    """
    appraisal_context = _AppraisalContext(dependency_records, epoch, t, intent.member, edition)
    results = list[EvidenceResult]()
    supports_hardware = edition >= Edition.THIRD
    # Verify only one device per vote request, because checking its signatures takes milliseconds.
    devices_left = int(supports_hardware)
    for record in filter_by_body_type(Attestation, map(dependency_records.get, sorted(dependency_records))):
        body = record.body
        # Earlier protocol editions don't measure the lock file.
        context = body.context if supports_hardware else msgspec.structs.replace(body.context, lock=None)
        if edition < Edition.FOURTH:
            context = msgspec.structs.replace(context, sources=())
        expected = compute_evidence_binding(
            intent.id, intent.header.key, body.context_key, context, body.challenges
        )
        if (body.intent, record.header.key, body.binding) != (intent.id, intent.header.key, expected):
            return EvidenceResult(tier=0), refuse("evidence_spliced")
        appraisal = _appraise_software(context, appraisal_context)
        if body.type == "software":
            lines = (
                *appraisal.lines,
                *_check_container_image(context, EvidenceVerdict(), ()),
                _NO_DEVICE_LINE if supports_hardware else _OLD_EDITION_LINE,
            )
            appraisal = replace(appraisal, tier=min(appraisal.tier, 1), lines=lines)
        elif devices_left:
            appraisal = _add_device_checks(appraisal, body, body.type, appraisal_context)
            devices_left = 0
        else:
            continue
        appraisal = replace(appraisal, sources=frozenset(context.sources))
        results.append(
            _add_freshness_check(appraisal, body, appraisal_context) if supports_hardware else appraisal
        )
    best = max(results, key=lambda result: (result.tier, result.freshness == "fresh"), default=None)
    return best or EvidenceResult(tier=0), None


_NO_DEVICE_LINE: Final = CheckLine(
    "platform", 1, "The process measured itself, without hardware attestation."
)
_OLD_EDITION_LINE: Final = CheckLine(
    "platform",
    1,
    "The coalition uses an older protocol edition that does not support hardware attestation or challenges.",
)


def matches_software(values: ReferenceValues, context: ContextMeasurement) -> bool:
    return context.distributions in values.distributions and context.code in values.code


def _appraise_software(context: ContextMeasurement, appraisal_context: _AppraisalContext) -> EvidenceResult:
    """Compare a step's measured code and packages with reference values, and return the highest tier allowed.

    A match allows any tier, and no match gives tier 0. If the coalition has no publishers, the limit is tier 1. For a
    match, one record must list both the code and the packages. That record must be unexpired and signed with a
    publisher's current key.
    """

    def build_result(executables: int, check: Check, tier: int, text: str) -> EvidenceResult:
        return EvidenceResult(tier, executables, lines=(CheckLine(check, tier, text),))

    if not appraisal_context.epoch.body.publishers:
        return build_result(
            NONE,
            "code",
            1,
            "The coalition has no designated publisher of reference values to compare the code against.",
        )
    matching = [
        record
        for record in appraisal_context.list_reference_values()
        if matches_software(record.body, context)
    ]
    if not matching:
        return build_result(
            UNRECOGNIZED,
            "code",
            0,
            "This combination of code and packages does not match any published reference values.",
        )
    if appraisal_context.edition >= Edition.THIRD:
        matching = [r for r in matching if not r.body.locks or context.lock in r.body.locks]
    if not matching:
        lock = (
            f"the lock file {shorten_record_id(context.lock)}"
            if context.lock
            else "a project without a lock file"
        )
        return build_result(
            UNRECOGNIZED, "lock", 0, f"The published reference values for this code do not allow {lock}."
        )
    text = f"The code and packages match published reference values ({_format_record_ids(matching)})."
    return build_result(AFFIRMING, "code", TIER_MAX, text)


def _format_record_ids(references: Sequence[AnyRecord]) -> str:
    noun = "records" if len(references) > 1 else "record"
    return f"{noun} {', '.join(shorten_record_id(record.id) for record in references)}"


@lru_cache(maxsize=16)
def _verify_device_evidence(
    kind: Hardware, blob: bytes, context: VerifierContext
) -> tuple[HardwareEvidence, EvidenceVerdict]:
    """Decode and verify the raw attestation evidence from a hardware device.

    The result is cached, because one vote request may be evaluated hundreds of times.
    """
    try:
        quoted = decode(blob, HardwareEvidence, HARDWARE_EVIDENCE_BYTES_MAX)
    except DecodeError:
        return HardwareEvidence(b""), EvidenceVerdict(
            [CheckLine("form", 0, "The evidence is not in Comity's evidence format.")]
        )
    return quoted, verify_evidence(kind, quoted, context)


def _add_device_checks(
    software: EvidenceResult, evidence: Attestation, kind: Hardware, appraisal_context: _AppraisalContext
) -> EvidenceResult:
    """Verify a hardware device's attestation evidence, and add the checks to the result for the step's code.

    The step gets the lowest tier that any check allows. Invalid evidence has tier 0. A tier above 1 requires all of the
    following:

    - The machine's boot measurements match a publisher's reference value. If several publishers' values match, the most
      lenient publisher's requirements apply.
    - The attested process has a valid key for signing its output.
    - The step runs in an allowed container image, if the publisher requires one.
    - If the device is a TPM, it has decrypted challenges (random secrets) from f+1 other members, where f is the number
      of faulty members that the coalition tolerates.
    """
    references = [record for record in appraisal_context.list_reference_values() if record.body.type == kind]
    roots = frozenset(root for record in references for root in record.body.roots)
    context = VerifierContext(
        appraisal_context.t,
        evidence.binding,
        appraisal_context.list_endorsements(kind),
        roots,
        appraisal_context.edition,
    )
    quoted, verdict = _verify_device_evidence(kind, evidence.blob, context)
    if not verdict.tier:
        return replace(software, tier=0, lines=(*verdict.lines, *software.lines))
    platform = compute_platform_digest(kind, verdict)
    lines = [*verdict.lines, *software.lines]
    if kind == "tpm2":
        lines.append(_check_tpm_enrollment(quoted, evidence, appraisal_context))
    matching = [record for record in references if platform in record.body.platforms]
    text = (
        f"The platform {shorten_record_id(platform)} matches published reference values"
        f" ({_format_record_ids(matching)})."
    )
    lines.append(
        CheckLine("platform", TIER_MAX, text)
        if matching
        else CheckLine(
            "platform",
            1,
            f"The platform {shorten_record_id(platform)} does not match any published reference values.",
        )
    )
    publisher_checks: list[list[CheckLine]] = []
    for reference in matching:
        firmware_checks = check_firmware_requirements(verdict, reference.body.firmware)
        image_checks = _check_container_image(evidence.context, verdict, reference.body.images)
        publisher_checks.append([*firmware_checks, *image_checks])
    lines += max(
        publisher_checks,
        key=lambda checks: min((line.tier for line in checks), default=TIER_MAX),
        default=list(_check_container_image(evidence.context, verdict, ())),
    )
    if find_key_problem(PublicKey(suite=ED25519, value=evidence.context_key)) is not None:
        lines.append(
            CheckLine("context_key", 1, "The attested process has no valid key for signing its output.")
        )
    tier = min(line.tier for line in lines)
    key = evidence.context_key if tier > 1 else b""
    return EvidenceResult(tier, software.executables, "none", key, tuple(lines), platform, verdict.firmware)


def _check_container_image(
    context: ContextMeasurement, verdict: EvidenceVerdict, allowed_images: Sequence[bytes]
) -> Iterator[CheckLine]:
    """Check that the step's container image was measured into a hardware register and is in `allowed_images`.

    If `allowed_images` is empty, the result doesn't limit the tier.
    """
    failure_tier = 1 if allowed_images else TIER_MAX
    if context.image is None:
        if allowed_images:
            yield CheckLine(
                "image",
                failure_tier,
                "The reference values require a container image, but the step did not report one.",
            )
        return
    image = f"The image sha256:{context.image.hex()[:16]}"
    register = _find_image_register(context.image, verdict)
    if not register:
        yield CheckLine(
            "image",
            failure_tier,
            f"{image} is only the operator's claim. It was not measured into any hardware register.",
        )
    elif allowed_images and context.image not in allowed_images:
        yield CheckLine(
            "image",
            failure_tier,
            f"{image} was measured into {register}, but it is not listed in the reference values.",
        )
    else:
        yield CheckLine("image", TIER_MAX, f"{image} was measured into {register}.")


def _find_image_register(image: bytes, verdict: EvidenceVerdict) -> str:
    """Return the name of the attestation register that recorded a container image's digest, or an empty string.

    Such a hardware register accumulates hashes, as a TPM's PCR does. It counts as having recorded `image` if the digest
    appears in the register's event log, or is the only hash that was added to the register.
    """
    image_sha384 = hashlib.sha384(image).digest()
    single_event_values = (
        sha256(bytes(len(image)) + image),
        hashlib.sha384(bytes(len(image_sha384)) + image_sha384).digest(),
    )
    return next(
        (name for name, value in verdict.registers.items() if value in single_event_values),
        verdict.events.get(image_sha384, ""),
    )


def _check_tpm_enrollment(
    quoted: HardwareEvidence, evidence: Attestation, appraisal_context: _AppraisalContext
) -> CheckLine:
    """Check that the key that signed a TPM quote belongs to the TPM that the vendor certified.

    Other members send challenges, which are secrets that only the certified TPM with that key can decrypt. The check
    passes if the TPM decrypted the challenges of enough members.
    """
    tpm_id = compute_tpm_digest(quoted.certificates[0] if quoted.certificates else b"", quoted.key)
    decrypted_nonces = {sha256(secret) for secret in quoted.secrets}
    count = len(
        {
            r.member
            for r in appraisal_context.list_challenges(evidence)
            if r.body.tpm == tpm_id and r.body.nonce in decrypted_nonces
        }
    )
    needed = count_required_challengers(appraisal_context.epoch)
    text = f"The TPM decrypted challenges from {_format_member_count(count, needed)}."
    if not quoted.certificates:
        text = "The TPM has no endorsement certificate, so no member could encrypt a challenge for it."
    return CheckLine("enrolment", TIER_MAX if count >= needed else 1, text)


def _add_freshness_check(
    result: EvidenceResult, evidence: Attestation, appraisal_context: _AppraisalContext
) -> EvidenceResult:
    """Return `result` with a check of whether enough other members issued challenges in the last minute.

    Fresh evidence needs f+1 members, where f is the number of tolerated faulty members. Freshness doesn't affect the
    tier.
    """
    ages = [
        (record.member, appraisal_context.t - record.header.at)
        for record in appraisal_context.list_challenges(evidence)
    ]
    count = len({member for member, age in ages if -VOTE_REQUEST_AHEAD_S <= age <= CHALLENGE_AGE_S_MAX})
    needed = count_required_challengers(appraisal_context.epoch)
    freshness: Freshness = "fresh" if count >= needed else "stale" if evidence.challenges else "none"
    reason = f"It responds to challenges issued in the last minute by {_format_member_count(count, needed)}."
    if len(appraisal_context.epoch.members) == 1:
        reason = "A single-member coalition has no other member to issue a challenge."
    text = f"The evidence is {'fresh' if count >= needed else 'not fresh'}. {reason}"
    return replace(result, freshness=freshness, lines=(*result.lines, CheckLine("freshness", TIER_MAX, text)))


def _format_member_count(count: int, needed: int) -> str:
    return f"{count} other member{'' if count == 1 else 's'}" + (
        f" ({needed} required)" if count < needed else ""
    )
