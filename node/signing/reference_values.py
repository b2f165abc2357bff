"""Signs the records for `comity reference publish` and `comity reference endorse`.

`publish` lists approved code and machines. `endorse` distributes a hardware vendor's file, such as a certificate.
"""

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
    """Return the warnings to show to a member who publishes reference values.

    If the coalition doesn't list the member as a publisher, return a single warning that says so. Otherwise, return
    warnings about the limits of attestation on the type of hardware given by `kind`, that is, what its measurements
    don't cover.

    Raises:
        ConfigError: if the node doesn't belong to a coalition.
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
    """Sign a record of the code, package, and machine measurements that a publisher approves.

    Args:
        observed_versions: the IDs of the asset versions that the publisher has seen produced with these measurements.

    Raises:
        ConfigError: if no measurements are given, or a measurement is malformed.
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
    """The command-line options that specify which machines a publisher approves."""

    kind: Hardware
    platforms: Sequence[str]
    firmware: Sequence[str]
    images: Sequence[str]
    roots: Sequence[Path]

    def apply_to(self, body: ReferenceValues) -> ReferenceValues:
        """Return a copy of the reference values in `body`, with these machine options added.

        Raises:
            ConfigError: if an option is malformed or would have no effect.
        """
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
    """Sign a record that distributes a hardware vendor's file, such as a certificate, to every member.

    Raises:
        ConfigError: if the file can't be read, or no attestation verifier could use it.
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
    at = now()
    media_type = "application/octet-stream"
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
    """Fetch an intent's first piece of evidence about where it ran, as the node reports it.

    Raises:
        ConfigError: if the intent has no evidence.
        NodeError: if the node doesn't respond, or doesn't have the intent.
    """
    details: Any = signing.create_reader_client().get_intent(signing.resolve_record_id(intent, "intent"))
    evidence: Any = details.get("evidence") or []
    if not evidence:
        raise ConfigError(
            f"Intent {intent[:16]} has no evidence about where it ran, so there are no measurements to copy."
            " Specify --distributions and --code instead."
        )
    return dict(evidence[0])
