"""Signs the records of `comity reference publish` and `endorse`: recognised code and machines, and makers' files."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import msgspec

from comity.attestation.authority.authoring import NO_SALT, SigningIdentity
from comity.attestation.bundles.engine_ids import ENGINES
from comity.node.clock import DAY_S
from comity.node.coalition.epoch_signing import decode_epoch
from comity.node.node_dir.private_files import read_file
from comity.node.signing.context import CLOCK_SKEW_S, SigningContext, now
from comity.node.signing.credentials import generate_sequence_number
from comity.protocol.bodies.governance import Endorsement, ReferenceValues
from comity.protocol.decision_inputs.editions import select_engine
from comity.protocol.decision_inputs.evidence import Hardware
from comity.protocol.errors import ConfigError
from comity.protocol.limits import ENDORSEMENT_BYTES_MAX
from comity.protocol.serialization.envelope import SignedRecord
from comity.protocol.serialization.identifiers import Digest


def list_publisher_warnings(signing: SigningContext, member: str, kind: str | None = None) -> list[str]:
    """Warn if the coalition does not list a member as a publisher, and of what platforms of a kind do not cover.

    Raises:
        ConfigError: the home belongs to no coalition.
    """
    from comity.attestation.evidence.verifying import list_platform_caveats

    epoch = decode_epoch(signing.read_coalition_file().epochs[-1])
    if member in epoch.publishers:
        return list_platform_caveats(kind, select_engine(epoch.engines, ENGINES)[1]) if kind else []
    problem = f"the coalition doesn't list {member} as a publisher of reference values"
    return [
        (
            f"Policies can't use this record, because {problem}. Publishers are set with `comity coalition"
            " new --publisher`."
        )
    ]


def sign_reference_values(
    identity: SigningIdentity,
    distributions: Sequence[str],
    code: Sequence[str],
    *,
    days: int,
    observed_versions: Sequence[str] = (),
    locks: Sequence[str] = (),
    machines: MachineOptions | None = None,
) -> SignedRecord:
    """Sign the measurements that a publisher recognises.

    Args:
        seen: the ids of the versions that the publisher has seen these contexts make.

    Raises:
        ConfigError: no measurements are given, or one of them is malformed.
    """
    if not (distributions and code) and (machines is None or distributions or code or locks):
        raise ConfigError(
            "Specify at least one --distributions and one --code, or use --from-intent. A reference value"
            " needs digests of both the installed packages and the code."
        )
    body = ReferenceValues(
        salt=NO_SALT,
        distributions=_parse_digests(distributions),
        code=_parse_digests(code),
        not_after=now() + days * DAY_S,
        locks=_parse_digests(locks),
    )
    subject = tuple(sorted(map(bytes.fromhex, observed_versions)))
    body = body if machines is None else machines.apply_to(body)
    return identity.create_record(
        "reference_values", body, now(), subject=subject, name="contexts", number=generate_sequence_number()
    )


@dataclass(frozen=True, slots=True)
class MachineOptions:
    """The options of a command that say which machines a publisher recognises."""

    kind: Hardware
    platforms: Sequence[str]
    firmware: Sequence[str]
    images: Sequence[str]
    roots: Sequence[Path]

    def apply_to(self, body: ReferenceValues) -> ReferenceValues:
        """Raises: ConfigError: an option is malformed, or would have no effect."""
        from comity.attestation.evidence.verdict import validate_firmware_minimums

        if not self.platforms and (self.firmware or self.images or not self.roots):
            raise ConfigError(
                f"No {self.kind} platform was specified. A platform is the expected measurement of a"
                f" machine. Use --platform, or specify an intent that includes {self.kind} evidence."
            )
        validate_firmware_minimums(self.kind, self.firmware)
        return msgspec.structs.replace(
            body,
            type=self.kind,
            platforms=_parse_digests(self.platforms),
            firmware=tuple(sorted(set(self.firmware))),
            images=_parse_digests([image.rpartition("sha256:")[2] for image in self.images]),
            roots=tuple(sorted({root for path in self.roots for root in _read_root_certificates(path)})),
        )


def _read_root_certificates(path: Path) -> list[bytes]:
    from comity.attestation.evidence.verifying import find_root_certificates

    if not (roots := find_root_certificates(read_file(path, ENDORSEMENT_BYTES_MAX)[0])):
        raise ConfigError(
            f"{path} doesn't contain a root certificate. Provide a certificate whose issuer is the same as"
            " its subject."
        )
    return list(roots)


def sign_endorsement(identity: SigningIdentity, kind: Hardware, path: Path, days: int) -> SignedRecord:
    """Sign a maker's file, so that every member holds it.

    Raises:
        ConfigError: the file cannot be read, or no verifier could use it.
    """
    from comity.attestation.evidence.verifying import is_endorsement

    data = read_file(path, ENDORSEMENT_BYTES_MAX)[0]
    if not is_endorsement(kind, data):
        raise ConfigError(
            f"{path} is corrupted, or contains no certificate, revocation list, or collateral for {kind}."
            " Collateral is the vendor's signed data about its firmware."
        )
    if b"PRIVATE KEY-----" in data:
        raise ConfigError(
            f"{path} contains a private key, and this file would be sent to every member. Remove the key"
            " from the file."
        )
    at, media_type = now(), "application/octet-stream"
    body = Endorsement(
        NO_SALT, kind, media_type, data, not_before=at - CLOCK_SKEW_S, not_after=at + days * DAY_S
    )
    return identity.create_record("endorsement", body, at)


def _parse_digests(texts: Sequence[str]) -> tuple[bytes, ...]:
    try:
        return tuple(
            sorted({msgspec.convert(bytes.fromhex(t), Digest, builtin_types=(bytes,)) for t in texts})
        )
    except (ValueError, msgspec.ValidationError) as exc:
        raise ConfigError("Each measurement must be a digest of 64 hex digits.") from exc


def fetch_intent_evidence(signing: SigningContext, intent: str) -> dict[str, Any]:
    """The evidence of an intent, as the node shows it.

    Raises:
        ConfigError: there is no evidence.
        NodeError: the node does not answer, or does not know the intent.
    """
    details: Any = signing.create_reader_client().get_intent(signing.resolve_record_id(intent, "intent"))
    evidence: Any = details.get("evidence") or []
    if not evidence:
        raise ConfigError(
            f"Intent {intent[:16]} has no evidence about where it ran, so there are no measurements to copy."
            " Specify --distributions and --code instead."
        )
    return dict(evidence[0])
