"""Signs credentials and revocations for `comity credential issue` and `comity credential revoke`.

It also waits for members to acknowledge a revocation. Names in a credential are qualified with the member's domain. A
delegated credential is signed by the delegator, and can't allow more than the delegator's own credential. Every other
credential is signed by the organization.
"""

from __future__ import annotations

import time
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final, Literal

import msgspec
from msgspec.structs import replace

from comity.attestation.authority.authoring import NO_SALT, SigningIdentity
from comity.attestation.authority.credentials import find_widened_field
from comity.attestation.authority.signing import compute_key_id
from comity.node.client import NodeError
from comity.node.client.workload_schemas import parse_workload_name
from comity.node.clock import DAY_S, HOUR_S
from comity.node.coalition.epoch_signing import find_node_certificate
from comity.node.messages.validation_errors import describe_validation_error
from comity.node.node_dir.keystore import get_public_key_path, load_holder_key
from comity.node.node_dir.node_directory import NODE_KEY
from comity.node.node_dir.signing_devices import KeyReference
from comity.node.signing.context import (
    CLOCK_SKEW_S,
    SigningContext,
    decode_credential_body,
    now,
    qualify_subject,
)
from comity.node.signing.known_names import extract_names_from_coalition_file
from comity.protocol.bodies.governance import Credential, NodeCertificate, PublicKey, Revocation
from comity.protocol.decision_inputs.extracts import build_extract_id
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.body_decoding import decode_body
from comity.protocol.serialization.envelope import SignedRecord
from comity.protocol.serialization.identifiers import PRODUCTION, Code, is_pattern_within, matches_type
from comity.protocol.serialization.name_escaping import add_indefinite_article, qualify_asset_pattern

if TYPE_CHECKING:
    from comity.node.client.governance_responses import RevocationEntry

DEFAULT_LIFETIME_DAYS: Final = 90
"""The default lifetime of a credential."""
POLL_S: Final = 0.2
"""The interval between checks of whether a revocation has taken effect."""

_OPTION_BY_FIELD: Final[Mapping[str, str]] = {
    "classes": "--class",
    "actions": "--action",
    "assets": "--asset",
    "purposes": "--purpose",
    "realms": "--environment",
}
"""The command-line option for each credential field that limits what the holder may do."""


@dataclass(frozen=True, slots=True)
class CredentialOptions:
    """The requested contents of a new credential. Names and patterns may omit the member's domain."""

    subject: str
    kind: Literal["person", "agent", "automation"]
    classes: tuple[str, ...]
    public: Path | None = None
    node_key: bool = False
    actions: tuple[str, ...] = ("materialize",)
    assets: tuple[str, ...] = ()
    purposes: tuple[str, ...] = ()
    realms: tuple[str, ...] = ("production",)
    days: int = 0
    """The lifetime in days. 0 means `DEFAULT_LIFETIME_DAYS`, except that the node's own production credential then
    lasts at least as long as the node's certificate.
    """
    delegations: int = 0
    previous: str = ""
    hours: int = 0
    """The lifetime in hours. A nonzero value takes precedence over `days`."""
    reads: tuple[str, ...] = ()
    requests_max: int = 0
    rows_max: int = 0


def generate_sequence_number() -> int:
    """Generate a record's sequence number from the clock, so that it exceeds those of earlier records."""
    return time.time_ns() // 1_000


def sign_credential(
    signing: SigningContext,
    options: CredentialOptions,
    *,
    under: str = "",
    key: Path | None = None,
    organization_key: KeyReference | None = None,
) -> tuple[SignedRecord, Credential]:
    """Sign a new credential as the organization or as a delegator, and return its record and body.

    Args:
        under: the file or ID of the delegator's credential. If empty, the organization key issues the new credential.
        key: the delegator's private key.

    Raises:
        ConfigError: if a value is invalid, a class is reserved to other members, or the credential would grant more
            than the delegator has. The message specifies the limit that was exceeded.
        NodeError: if the delegator's credential has to be looked up on the node, and the node doesn't respond.
    """
    _require_delegator_options_together(under, key)
    delegator_credential: SignedRecord | None = signing.load_credential(under) if under else None
    if delegator_credential is not None and key is not None:
        identity = signing.load_holder_identity(key, delegator_credential)
        _require_issuing_key(signing, delegator_credential)
    else:
        identity = signing.load_organization_identity(organization_key, signing.read_coalition_id())
        _require_issuable_classes(signing, identity.member, options.classes)
    qualify = partial(qualify_asset_pattern, member=identity.member, domains=signing.read_member_domains())
    write_patterns = [qualify(text) for text in options.assets or (() if options.reads else ("**",))]
    read_patterns = [qualify(text, of_everybody=True) for text in options.reads]
    readable_domains = (
        signing.with_coalition(identity.coalition).read_disclosable_domains() if read_patterns else ()
    )
    assets = build_credential_patterns(
        identity.member, read_patterns, write_patterns, readable_domains or [identity.member]
    )
    body = _build_credential_body(
        identity.member, options, assets, _load_subject_key(signing, options), delegator_credential
    )
    if options.node_key and not under:
        body = _apply_node_lifetime(signing, options, body)
    if options.previous:
        body = replace(body, previous=_resolve_previous_credential_id(signing, options))
    if delegator_credential is not None:
        exceeded_field = find_widened_field(body, decode_credential_body(delegator_credential))
        if exceeded_field is not None:
            hint = _format_delegation_limit_hint(
                decode_credential_body(delegator_credential), body, exceeded_field
            )
            raise ConfigError(
                f"The new credential would exceed the delegator's own permissions ({exceeded_field}). {hint}"
            )
    record = identity.create_record(
        "credential", body, now(), name=body.subject, number=generate_sequence_number()
    )
    return record, body


def _require_issuable_classes(signing: SigningContext, member: str, classes: Sequence[str]) -> None:
    """Raise `ConfigError` if the taxonomy reserves one of the authority classes to other members."""
    known = extract_names_from_coalition_file(signing.read_coalition_file())
    for name in classes:
        issuers = known.issuers.get(name) if known is not None else None
        if issuers and member not in issuers:
            edit = "Remove" if len(set(classes)) > 1 else "Specify another class instead of"
            raise ConfigError(
                f"The taxonomy lets only {', '.join(issuers)} issue the authority class {name}, so every request"
                f" under this credential would be refused. {edit} `--class {name}`. An issuer can then add the"
                f" class with `comity credential certify CREDENTIAL --class {name}`."
            )


def build_node_credential(signing: SigningContext, options: CredentialOptions) -> Credential:
    """Build an unsigned credential for the node's key that covers all of the organization's assets."""
    member = signing.read_config().member
    body = _build_credential_body(
        member, options, [f"{member}/**"], _load_subject_key(signing, options), None
    )
    return _apply_node_lifetime(signing, options, body)


def _apply_node_lifetime(signing: SigningContext, options: CredentialOptions, body: Credential) -> Credential:
    """Extend a production credential to the expiry of the node's certificate, unless a lifetime was specified."""
    if options.days or options.hours or PRODUCTION not in options.realms:
        return body
    record = find_node_certificate(
        signing.read_coalition_file().records, signing.read_config().node, body.key, now()
    )
    expiry = decode_body(record, NodeCertificate).not_after if record is not None else 0
    return replace(body, not_after=max(body.not_after, expiry))


def _require_issuing_key(signing: SigningContext, delegator_credential: SignedRecord) -> None:
    """Raise `ConfigError` if the organization has removed the key that issued the delegator's credential."""
    coalition_file = signing.read_coalition_file() if signing.home.coalition.exists() else None
    if (
        coalition_file is None
        or coalition_file.coalition != delegator_credential.header.coalition
        or delegator_credential.header.authority is not None
    ):
        return
    if delegator_credential.header.key not in map(
        compute_key_id, coalition_file.get_member_keys(delegator_credential.header.member)
    ):
        raise ConfigError(
            "The delegator's credential is no longer valid, because the key that issued it was removed."
            " Pass the ID of the replacement credential to --under. To find it, run:",
            command="comity credential list",
        )


def _require_delegator_options_together(under: str, key: Path | None) -> None:
    if bool(under) != (key is not None):
        raise ConfigError(
            "--under and --key must be used together. Pass the delegator's credential to --under and the"
            " delegator's key to --key."
        )


def build_credential_patterns(
    member: str, read_patterns: Sequence[str], write_patterns: Sequence[str], domains: Iterable[str]
) -> list[str]:
    """Build the list of asset patterns for a credential, from what its holder may read and write.

    A credential lists only what may be written, so the write patterns are used as they are. An agent reads a table by
    writing an extract (a restricted copy) of it. Each read pattern is therefore converted to a pattern that matches
    those extracts.

    Raises:
        ConfigError: if a write pattern already covers all extracts, so that `read_patterns` would restrict nothing.
    """
    for pattern in write_patterns:
        if (
            read_patterns
            and "*/**" not in read_patterns
            and is_pattern_within(build_extract_id(member, "*/**"), pattern)
        ):
            raise ConfigError(
                f"The asset pattern {pattern} already grants read access to everything, so --read would have"
                " no effect. Specify only the assets that may be materialized, such as --asset 'drafts/**'."
            )
    # A member wildcard is allowed only at the start of a pattern, so expand it to each domain.
    expanded_reads = [
        f"{d}{read[1:]}" if read[0] == "*" and read != "*/**" else read
        for read in read_patterns
        for d in domains
    ]
    return sorted({*write_patterns, *(build_extract_id(member, pattern) for pattern in expanded_reads)})


def _build_credential_body(
    member: str,
    options: CredentialOptions,
    assets: Iterable[str],
    key: PublicKey,
    delegator_credential: SignedRecord | None,
) -> Credential:
    at = now()
    not_before = at - CLOCK_SKEW_S
    not_after = at + (
        options.hours * HOUR_S if options.hours else (options.days or DEFAULT_LIFETIME_DAYS) * DAY_S
    )
    if delegator_credential is not None:
        limits = decode_credential_body(delegator_credential)
        not_before = max(not_before, limits.not_before)
        # A delegated credential can't outlive the delegator's, so a longer lifetime is shortened to match.
        not_after = min(not_after, limits.not_after)
    raw = {
        "salt": NO_SALT,
        "subject": qualify_subject(member, options.subject),
        "subject_kind": options.kind,
        "key": {"suite": key.suite, "value": key.value},
        "classes": sorted(set(options.classes)),
        "actions": sorted(set(options.actions)),
        "assets": sorted(set(assets)),
        "realms": sorted(set(options.realms)),
        "not_before": not_before,
        "not_after": not_after,
        "purposes": sorted(set(options.purposes)),
        "delegations": options.delegations,
        "requests_max": options.requests_max,
        "rows_max": options.rows_max,
    }
    try:
        return msgspec.convert(raw, Credential, strict=True, builtin_types=(bytes,))
    except msgspec.ValidationError as exc:
        raise ConfigError(
            "Invalid credential options. Classes must be names from the taxonomy, environments must be"
            " `production` or `preview/NAME`, and purposes must be names from the policy. The error was:"
            f" {describe_validation_error(exc, raw)}"
        ) from exc


def _load_subject_key(signing: SigningContext, options: CredentialOptions) -> PublicKey:
    if options.node_key == (options.public is not None):
        raise ConfigError("Specify exactly one of --public FILE (the subject's public key) or --node-key.")
    if options.public is not None:
        return load_holder_key(options.public)
    if options.kind != "automation":
        raise ConfigError(
            "--node-key can only be used for automation credentials. People and agents need their own keys."
        )
    return load_holder_key(get_public_key_path(signing.home.get_key_path(NODE_KEY)))


def _resolve_previous_credential_id(signing: SigningContext, options: CredentialOptions) -> bytes:
    earlier = signing.load_credential(options.previous)
    subject = decode_credential_body(earlier).subject
    new_subject = qualify_subject(earlier.header.member, options.subject)
    if subject != new_subject:
        raise ConfigError(f"The credential passed to --previous belongs to {subject}, not {new_subject}.")
    return earlier.id


def list_dropped_limits(signing: SigningContext, previous: str, body: Credential) -> list[str]:
    """Return the options that set each limit of the previous credential that the new credential relaxes.

    This catches options that were left out when the credential was reissued.
    """
    if not previous:
        return []
    previous_body = decode_credential_body(signing.load_credential(previous))
    # `find_widened_field` compares a credential with its delegator's, which must allow one more level of delegation.
    as_delegator = replace(previous_body, delegations=previous_body.delegations + 1)
    dropped_limits = [
        " ".join(f"{option} {value}" for value in getattr(previous_body, field))
        for field, option in _OPTION_BY_FIELD.items()
        if find_widened_field(replace(previous_body, **{field: getattr(body, field)}), as_delegator)
    ]
    for field, option in (("requests_max", "--requests-per-day"), ("rows_max", "--max-rows")):
        if getattr(previous_body, field) and not getattr(body, field):
            dropped_limits.append(f"{option} {getattr(previous_body, field)}")
    return dropped_limits


def _format_delegation_limit_hint(
    delegator_credential: Credential, requested: Credential, exceeded_field: str
) -> str:
    extra_classes = sorted(set(requested.classes) - set(delegator_credential.classes))
    delegations = max(delegator_credential.delegations, requested.delegations + 1)
    classes = " ".join(f"--class {name}" for name in (*delegator_credential.classes, *extra_classes))
    reissue_hint = (
        f"reissue the credential for {delegator_credential.subject} with {classes} --delegations"
        f" {delegations}"
    )
    hints = {
        "delegations": (
            f"The delegator's credential allows {delegator_credential.delegations} more levels of"
            " delegation, and the new"
            f" credential uses one of them. To allow more, {reissue_hint}."
        ),
        "classes": (
            f"The delegator's authority classes ({', '.join(delegator_credential.classes)}) don't include"
            f" {', '.join(extra_classes)}. Pass only the delegator's classes to --class, or {reissue_hint}."
        ),
        "actions": f"The delegator is limited to these actions: {', '.join(delegator_credential.actions)}.",
        "assets": f"The delegator is limited to these assets: {', '.join(delegator_credential.assets)}.",
        "realms": f"The delegator is limited to these environments: {', '.join(delegator_credential.realms)}.",
        "purposes": (
            f"The delegator is limited to these purposes: {', '.join(delegator_credential.purposes)}."
            " Specify one or more"
            " of them with --purpose."
        ),
        "validity": "The delegator's credential has expired, or would expire before the new one.",
    }
    return hints.get(exceeded_field, "")


@dataclass(frozen=True, slots=True)
class StateBeforeRevocation:
    """The state of a credential before its revocation, according to the organization's own node.

    Attributes:
        others: the IDs of the other usable credentials for the same key and, if any, the same trusted workload.
    """

    subject: str = ""
    revoked: bool = False
    automation: bool = False
    others: tuple[str, ...] = ()


def fetch_state_before_revocation(signing: SigningContext, file_or_id: str) -> StateBeforeRevocation:
    """Query the node for the state of a credential that is about to be revoked.

    If the node doesn't respond, return an empty state, so that the revocation can still proceed.

    Raises:
        ConfigError: if `file_or_id` is neither a file nor an ID that the node recognizes.
    """
    record_id = signing.load_record(file_or_id, "credential", "node_certificate").id.hex()
    try:
        rows = signing.create_reader_client().list_credentials()
    except (NodeError, ConfigError):
        return StateBeforeRevocation()
    row = next((entry for entry in rows if entry["credential"] == record_id), None)
    if row is None:
        return StateBeforeRevocation()
    automation = row["subject_kind"] == "automation"
    others = [
        other["credential"]
        for other in rows
        if other["credential"] != record_id
        and (other["key"], other["subject_kind"]) == (row["key"], row["subject_kind"])
        and parse_workload_name(other["subject"]) == parse_workload_name(row["subject"])
        and other["state"] in {"in force", "replaced"}
    ]
    return StateBeforeRevocation(row["subject"], row["state"] == "revoked", automation, tuple(others))


def wait_for_revocation(
    signing: SigningContext, revocation: SignedRecord, wait_s: float, *, by_all: bool = False
) -> RevocationEntry:
    """Wait for members to acknowledge a revocation or suspension, and return which members have done so.

    The wait ends when a quorum has acknowledged the record (every member, with `by_all`), or after `wait_s` seconds.

    Raises:
        NodeError: if the node doesn't respond.
    """
    client = signing.create_reader_client()
    revocation_id = revocation.id.hex()
    deadline = time.monotonic() + wait_s
    while True:
        row = next((entry for entry in client.list_revocations() if entry["record"] == revocation_id), None)
        if row is None:
            raise ConfigError(f"The node has no record of revocation {revocation_id[:16]}.")
        if (not row["missing"] if by_all else row["effective"]) or time.monotonic() >= deadline:
            return row
        time.sleep(POLL_S)


def sign_revocation(
    signing: SigningContext,
    file_or_id: str,
    reason: str,
    *,
    under: str = "",
    key: Path | None = None,
    organization_key: KeyReference | None = None,
    kinds: tuple[str, ...] = ("credential", "node_certificate"),
) -> SignedRecord:
    """Look up a record by its file or ID, and sign a revocation of it as the organization or as a delegator.

    By default, the record must be a credential or a node certificate.

    Raises:
        ConfigError: if the record's kind is not in `kinds`, or the record belongs to another organization.
        NodeError: if the record has to be looked up on the node, and the node doesn't respond.
    """
    _require_delegator_options_together(under, key)
    target = signing.load_record(file_or_id, *kinds)
    if target.header.kind not in kinds:
        expected_kinds = " or ".join(kind.replace("_", " ") for kind in kinds)
        raise ConfigError(
            f"{file_or_id} is {add_indefinite_article(target.header.kind.replace('_', ' '))}, but this command can only"
            f" revoke {add_indefinite_article(expected_kinds)}."
        )
    if key is not None:
        identity = signing.load_holder_identity(key, signing.load_credential(under))
    else:
        identity = signing.load_organization_identity(organization_key, target.header.coalition)
    require_allowed_revoker(signing, identity, target)
    return sign_record_revocation(identity, target, reason)


def require_allowed_revoker(signing: SigningContext, identity: SigningIdentity, target: SignedRecord) -> None:
    """Refuse to revoke or withdraw `target` with an identity whose revocation the nodes would ignore."""
    from comity.node.client import NodeError

    header = target.header
    if identity.member != header.member:
        raise ConfigError(
            f"This record belongs to {header.member}, and only that organization can revoke it."
        )
    if identity.coalition != header.coalition:
        raise ConfigError(
            "This record belongs to another coalition. Specify that coalition with --coalition, or use a credential"
            " that was issued for it."
        )
    if identity.authority is None:
        return
    # A holder can revoke what it signed, and what was signed under a credential that it delegated.
    while header.key != identity.signer.key_id and header.authority != identity.authority:
        if header.authority is None:
            raise ConfigError(
                "This key can't revoke the record, because it neither signed the record nor delegated to the signer."
                " Use the key that signed it, or omit --key and the credential to use the organization key."
            )
        try:
            header = signing.with_coalition(header.coalition).load_record(header.authority.hex()).header
        except (NodeError, ConfigError):
            # A revocation can be urgent, so sign it even if the delegations can't be checked.
            return


def sign_record_revocation(
    identity: SigningIdentity, target: SignedRecord, reason: str, since: int = 0
) -> SignedRecord:
    """Sign a revocation of the record `target`.

    Args:
        since: for a stolen key, the Unix time from which its signatures can't be trusted, or 0 if that time is unknown.

    Raises:
        ConfigError: if `reason` is not a valid reason code.
    """
    if not matches_type(reason, Code):
        raise ConfigError(
            f"Invalid --reason {reason!r}. Use a reason code consisting of lowercase letters, digits, and"
            " underscores."
        )
    body = Revocation(salt=NO_SALT, reason=reason, compromised_since=since)
    return identity.create_record("revocation", body, now(), subject=(target.id,))
