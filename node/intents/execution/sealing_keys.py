"""Provides the encryption keys for sealed outputs and inputs.

A step gets an output's key when it starts work on the output. For inputs, this module hands out the keys of this
organization's versions, and prepares requests for the keys of partners' versions.

Every key handout is first recorded on disk. For an output, the record that work has started serves this purpose.

Spec: docs/spec/sealing.md.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Generator, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from typing import Literal, NamedTuple, TypeAlias

import msgspec
import structlog

from comity.attestation.authority.authoring import NO_SALT
from comity.attestation.authority.signing import verify_signature
from comity.attestation.evaluation.claims import PermittedGroup, list_permitted_groups
from comity.node.access_checks.authorization import AccessGrant, iter_unmet_conditions
from comity.node.access_checks.preview_keys import require_preview_consent
from comity.node.access_checks.request import AccessRequest, CoalitionPermit, list_step_permits
from comity.node.client.key_transport import KeysByHeader, KeysRequest, Recipient, wrap_keys
from comity.node.client.problems import RequestRefusedError, parse_hex_id
from comity.node.client.step_schemas import StartRequest, StartResponse
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.assets import format_local_asset_name, is_asset_governed, resolve_asset_id
from comity.node.derived_state.record_limits import suggest_upgrade
from comity.node.derived_state.results import VersionRecord
from comity.node.derived_state.sealing import (
    find_versions_with_same_digest,
    iter_permitted_inputs,
    list_outputs_to_seal,
    require_attested_recipient,
)
from comity.node.derived_state.step_responses import PERMITTED_OUTCOMES
from comity.node.derived_state.versions import get_version_record
from comity.node.intents.deciding import decisions
from comity.node.intents.execution import starts
from comity.node.intents.execution.permitted_reads import (
    authorize_or_request_new_vote,
    authorize_reader,
    collect_decision_records,
    require_own_permitted_inputs,
    require_partner_permit,
)
from comity.node.node_dir import data_keys
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.node_dir.sealing_secrets import (
    read_all_sealing_secrets,
    read_current_sealing_secret,
    read_sealing_secret,
)
from comity.protocol.bodies.execution import Permit, ShareRelease
from comity.protocol.decision_inputs.editions import Edition
from comity.protocol.errors import ConfigError
from comity.protocol.exchange.frames import KeysFrame, KeysRequestFrame, ProblemFrame
from comity.protocol.exchange.sealing import (
    SECRET_ID_BYTES,
    SealedFileHeader,
    compute_key_release_subject,
    compute_secret_id,
    derive_seal_salt,
    encode_recipient_statement,
)
from comity.protocol.limits import KEYS_MAX
from comity.protocol.serialization.envelope import SignedRecord
from comity.protocol.serialization.verified import VerifiedRecord, filter_by_body_type

KeyUse: TypeAlias = Literal["own_key", "partner_key", "check", "look"]

log = structlog.get_logger("comity.node")


@contextmanager
def _refuse_if_sealing_unready() -> Generator[None]:
    """Convert a `ConfigError` in the block into a `sealing_unready` refusal.

    Raises:
        `RequestRefusedError`: `sealing_unready` if a secret is missing or the cryptography library is too old.
    """
    try:
        yield
    except ConfigError as exc:
        raise RequestRefusedError("sealing_unready", str(exc)) from exc


def require_ready_to_seal(home: NodeDirectory, permits: Iterable[CoalitionPermit]) -> None:
    """Check that this node could seal a step's outputs, so that a step that can't start gets no data or key.

    Raises:
        `RequestRefusedError`: `sealing_unready`.
    """
    if any(list_outputs_to_seal(core, intent.body, permit.body) for core, intent, permit in permits):
        with _refuse_if_sealing_unready():
            read_current_sealing_secret(home)


def record_start_and_issue_key(
    core: CoalitionCore, home: NodeDirectory, request: StartRequest, since: int | None
) -> StartResponse:
    """Record the start of work on an output, and return the output's encryption key too if it is sealed.

    This wraps `starts.record_start`. No start is recorded if an error is raised.

    Raises:
        `RequestRefusedError`: any refusal from `starts.record_start`, or one of three codes for a sealed output.
            `store_not_sealing` means that the output's store doesn't support sealing. `sealing_unready` means that this
            node, or a coalition with partners, doesn't support it. `key_refused` means that the step uses hardware
            attestation, but the attested process hasn't signed the public key for receiving the encryption key.
    """
    asset = resolve_asset_id(core, request.asset)
    permits = list_step_permits(core, parse_hex_id(request.intent, "intent"))
    sealed: list[PermittedGroup] = []
    for coalition, intent, permit in permits:
        sealed.extend(list_outputs_to_seal(coalition, intent.body, permit.body, asset))
    if not sealed:
        return starts.record_start(core, request, since)
    if (recipient := request.recipient) is None:
        raise RequestRefusedError(
            "store_not_sealing",
            f"The policy requires {format_local_asset_name(core, asset)} to be sealed, but this step would write it"
            " unencrypted.",
            hint=(
                "Write it with GovernedFilesIOManager, comity.Files, or `comity exec`, using a version of"
                " Comity that supports sealing. Database tables and dbt models cannot be sealed, so they need a"
                " policy entry without a wildcard, and with a data class that is not sealed."
            ),
        )
    for coalition, _, _ in permits:
        is_shared = not coalition.is_sole_member and is_asset_governed(coalition, asset)
        if is_shared and coalition.record_set.edition < Edition.FOURTH:
            message = (
                f"The policy requires {format_local_asset_name(core, asset)} to be sealed, but members of"
                f" {coalition.name} may not support sealing yet."
            )
            raise RequestRefusedError("sealing_unready", message, hint=suggest_upgrade(coalition.name))
    require_attested_recipient(sealed, recipient)
    with _refuse_if_sealing_unready():
        secret = read_current_sealing_secret(home)
        wrap_keys({}, recipient.key)  # Test wrapping first, so that any failure precedes the start record.

    def attach_key(start_response: StartResponse, partition: str) -> StartResponse:
        heading = SealedFileHeader(
            asset,
            compute_secret_id(secret) + derive_seal_salt(bytes.fromhex(start_response.start), partition),
            partition,
        )
        return replace(start_response, key=wrap_keys({heading: heading.derive_key(secret)}, recipient.key))

    response = starts.record_start(core, request, since)
    return replace(
        attach_key(response, request.partition), also=list(map(attach_key, response.also, request.also))
    )


def release_keys(
    grant: AccessGrant[KeyUse], home: NodeDirectory, release_template: ShareRelease, *, same_bytes: bool
) -> KeysByHeader:
    """Return the decryption keys of this organization's versions, after recording that they were handed out.

    Each handout is recorded only once per permit.

    Each key is derived with a salt, which always comes from the version's record and never from a data file. If the
    file was encrypted only after the version was recorded, the recorded digest serves as the salt.

    Args:
        release_template: A template for the record of the handout. The function fills in the versions and signs it.
        same_bytes: Whether to also return the keys of other versions with the same plaintext, because stores and
            readers can't tell such versions apart. Earlier versions that may no longer be read are excluded, so that a
            step can't unlock one by falsely reporting the same digest.

    Raises:
        `RequestRefusedError`: `sealing_unready`, `store_set_back`, or `key_refused`.
    """
    core = grant.request.core
    versions = [version for _, version in grant.request.versions]
    recorded = find_already_released_versions(core, release_template)
    keys: KeysByHeader = {}
    unrecorded: defaultdict[str, list[bytes]] = defaultdict(list)
    # Map each version ID to the version and whether its file may have been sealed in place.
    files = {version.id: (version, not version.body.seal) for version in versions}
    if same_bytes:
        for version in versions:
            others, in_place = _find_interchangeable_versions(core, version)
            files |= {
                equivalent.id: (equivalent, in_place or not equivalent.body.seal)
                for equivalent in (version, *others)
            }
    with _refuse_if_sealing_unready():
        secrets = read_all_sealing_secrets(home)
        for version, in_place in files.values():
            body = version.body
            seals = [body.seal] if body.seal else []
            if in_place:
                seals += [name + body.content.digest for name in secrets]
            for seal in seals:
                heading = SealedFileHeader(body.asset, seal, body.partition)
                keys[heading] = heading.derive_key(
                    secrets.get(heading.secret_id) or read_sealing_secret(home, heading.secret_id)
                )
            if seals and version.id not in recorded:
                unrecorded[body.asset].append(version.id)
    record_release(core, release_template, unrecorded)
    return keys


def find_already_released_versions(core: CoalitionCore, release_template: ShareRelease) -> set[bytes]:
    """Return the IDs of the versions whose keys or files this organization has already handed out under a permit.

    `release_template` specifies the permit, and whether to look for keys or for files.
    """
    releases = (
        filter_by_body_type(ShareRelease, core.record_set.list_permit_records(release_template.permit))
        if release_template.permit is not None
        else []
    )
    version_ids: set[bytes] = set()
    for release in releases:
        if release.member == core.identity.member and release.body.files == release_template.files:
            version_ids.update(release.body.versions)
    return version_ids


def record_release(
    core: CoalitionCore, release_template: ShareRelease, by_asset: dict[str, list[bytes]]
) -> None:
    """Write a durable record that the keys or files of the given versions are being released.

    Raises:
        `RequestRefusedError`: `store_set_back` or `key_refused`.
    """
    permit_ids = [release_template.permit] if release_template.permit else []
    records: list[SignedRecord] = []
    for asset, ids in by_asset.items():
        for chunk in _chunk_version_ids(ids):
            record = core.identity.signing_identity.create_record(
                "share_release",
                msgspec.structs.replace(release_template, versions=tuple(chunk)),
                core.clock.now(),
                subject=(compute_key_release_subject(asset), *permit_ids),
            )
            records.append(record)
    # The reader's node also stores the record, so that the writer can recover it after restoring from a backup.
    reader = [permit.member for permit in core.record_set.get_all([release_template.permit], Permit)]
    if core.publish(records, reader, durable=True).rejected:
        raise RequestRefusedError("key_refused", "The writer's node could not record the transfer.")


def _find_interchangeable_versions(
    core: CoalitionCore, version: VersionRecord
) -> tuple[list[VersionRecord], bool]:
    """Find the versions that have the same plaintext as a given version, and so may be read in its place.

    Earlier versions that may no longer be read are excluded. Otherwise, a step could obtain such a version's key by
    falsely reporting the same digest.

    Returns:
        The matching versions, and a flag that is true if none was excluded. The flag tells the caller whether it may
            also hand out keys for files that were encrypted only after their version was recorded.
    """
    identical = find_versions_with_same_digest(core, version)
    earlier = (other for other in identical if other.body.generation < version.body.generation)
    unreadable = [
        other for other in earlier if any(iter_unmet_conditions(AccessRequest("read", core, [(core, other)])))
    ]
    return [other for other in identical if other not in unreadable], not unreadable


def _chunk_version_ids(ids: Iterable[bytes]) -> Iterator[list[bytes]]:
    ordered = sorted(ids)
    return (ordered[at : at + KEYS_MAX] for at in range(0, len(ordered), KEYS_MAX))


def _wrap_keys(keys: KeysByHeader, recipient: bytes) -> bytes:
    with _refuse_if_sealing_unready():
        return wrap_keys(keys, recipient)


def _release_keys_under_permit(
    grant: AccessGrant[KeyUse], home: NodeDirectory, recipient: bytes, *, same_bytes: bool
) -> bytes:
    ((_, intent, permit),) = grant.request.permits
    _wrap_keys({}, recipient)  # Test wrapping first, so that any failure precedes the release record.
    release_template = ShareRelease(NO_SALT, to=intent.body.requester, intent=intent.id, permit=permit.id)
    return _wrap_keys(release_keys(grant, home, release_template, same_bytes=same_bytes), recipient)


def _derive_intermediate_value_key(
    grant: AccessGrant[Literal["own_key"]], home: NodeDirectory, asset: str, intent: bytes
) -> KeysByHeader:
    """Derive the key that encrypts values passed between the Dagster ops that share one intent.

    The function never reads its `grant` argument. The argument is required only as proof that the caller has checked
    the intent's permits.
    """
    del grant
    data_keys.ensure_data_secret(home)
    heading = SealedFileHeader(asset, bytes(SECRET_ID_BYTES) + intent)
    return {heading: heading.derive_key(data_keys.derive_data_key(home, "values between ops"))}


class KeyRequest(NamedTuple):
    coalition: CoalitionCore
    writer: str
    frame: KeysRequestFrame


@dataclass(slots=True)
class InputKeys:
    wrapped: list[bytes] = field(default_factory=list[bytes])
    requests: list[KeyRequest] = field(default_factory=list[KeyRequest])


def prepare_input_keys(core: CoalitionCore, home: NodeDirectory, request: KeysRequest) -> InputKeys:
    """Prepare the decryption keys that a step needs for its inputs.

    For inputs that this organization wrote, the result contains the keys. For partners' inputs, it contains signed
    requests to send to the partners. Assets that no permitted output reads are skipped. If `request.own` is set, the
    result also has a key for values passed between the step's ops.

    All of the step's permits must be in force, and this organization's inputs must still be valid. If the step uses
    hardware attestation, only the attested process receives keys.

    Raises:
        `RequestRefusedError`: `not_permitted`, `key_refused`, `adverse_held`, `sealing_unready`, or `permit_expired`.
            The last code means that the step's permit was replaced or is no longer usable. For an unusable permit, a
            new vote is requested.
    """
    intent_id = parse_hex_id(request.intent, "intent")
    input_keys = InputKeys()
    response = decisions.resolve_step_decision(core, intent_id)
    assets = {resolve_asset_id(core, name) for name in request.assets}
    if request.permit not in ("", response.permit):
        raise RequestRefusedError(
            "permit_expired", "The permit is no longer current because the intent was put to a new vote."
        )
    if response.outcome not in PERMITTED_OUTCOMES:
        raise RequestRefusedError("not_permitted", "The intent has no permit.")
    same_bytes = request.same_bytes_in is not None
    permits = list_step_permits(core, intent_id)
    outputs = {output.asset for output in response.outputs}
    permit_grant = authorize_or_request_new_vote(AccessRequest("own_key", core, permits=permits))
    require_ready_to_seal(home, permits)
    for step_permit in permits:
        coalition, intent, permit = step_permit
        permitted = list_permitted_groups(intent.body, permit.body.claims)
        classes = [output for output in permitted if output.group.asset in outputs]
        require_attested_recipient(classes, request.recipient)
        by_writer: defaultdict[tuple[CoalitionCore, str], list[VersionRecord]] = defaultdict(list)
        for origin, version in iter_permitted_inputs(coalition, intent, classes):
            if version.body.asset in assets and request.same_bytes_in in (None, version.body.partition):
                by_writer[origin, version.member].append(version)
        for (origin, writer), versions in by_writer.items():
            if origin is coalition:
                require_preview_consent(step_permit, versions)
            if writer == core.identity.member:
                grant = authorize_reader(
                    AccessRequest(
                        "own_key", origin, [(origin, version) for version in versions], [step_permit]
                    )
                )
                input_keys.wrapped.append(
                    _release_keys_under_permit(grant, home, request.recipient.key, same_bytes=same_bytes)
                )
            elif origin is coalition:
                # Skip a partner's cross-coalition input here, because it is also an input in its own coalition.
                frames = _build_key_requests(coalition, permit, [version.id for version in versions], request)
                input_keys.requests += [KeyRequest(coalition, writer, frame) for frame in frames]
    if request.own:
        input_keys.wrapped.append(
            _wrap_keys(
                _derive_intermediate_value_key(permit_grant, home, min(outputs), intent_id),
                request.recipient.key,
            )
        )
    return input_keys


def _build_key_requests(
    core: CoalitionCore, permit: VerifiedRecord[Permit], versions: Iterable[bytes], request: KeysRequest
) -> Iterator[KeysRequestFrame]:
    """Yield the signed key requests to send to one writer.

    Each request includes the records of the decision, because the writer may not have voted.
    """
    recipient = request.recipient
    encoded = collect_decision_records(core, permit)
    signature = core.identity.signing_identity.signer.sign(
        encode_recipient_statement(recipient.key, permit.id)
    )
    same_bytes = request.same_bytes_in is not None
    for chunk in _chunk_version_ids(versions):
        yield KeysRequestFrame(
            permit.id, tuple(chunk), recipient.key, signature, recipient.signature, encoded, same_bytes
        )


def handle_peer_key_request(
    core: CoalitionCore, home: NodeDirectory, request: KeysRequestFrame
) -> KeysFrame | ProblemFrame:
    """Respond to a key request from another member's node.

    The request is authorized by its signatures, not by the connection that it arrived on.
    """
    try:
        return KeysFrame(_release_keys_to_partner(core, home, request))
    except RequestRefusedError as exc:
        if exc.code != "sealing_unready":
            return ProblemFrame.from_message(exc.code, exc.message)
        log.warning("sealing_unready", detail=exc.message)
        return ProblemFrame(exc.code, "The writer's node cannot derive the key. Its log has the details.")


def _release_keys_to_partner(core: CoalitionCore, home: NodeDirectory, request: KeysRequestFrame) -> bytes:
    """Return the decryption keys that a partner's permitted step needs to read this organization's versions.

    The keys are encrypted to a public key in the request. The partner receives either all of the keys or none. These
    conditions must hold:

    - The permit is in force and lists the versions as inputs.
    - The node that holds the permit has signed the public key. So has the step's attested process, if there is one.
    - The step doesn't run in a preview, unless the versions' owners allow that.
    - Each version is valid and released to the partner, with the agreement of its approvers and owners.
    - If a version needs its own approval, it has already been copied to the partner. The approval may since have
      expired.

    Raises:
        `RequestRefusedError`: if any of these conditions is not met.
    """
    _, intent, permit = step_permit = require_partner_permit(core, request.permit, "partner_key")
    node = core.record_set.directory.find_author_key(permit.header)
    if node is None:
        raise RequestRefusedError("key_refused", "The request has no valid permit.")
    if not verify_signature(
        node.key, encode_recipient_statement(request.recipient, permit.id), request.signature
    ):
        raise RequestRefusedError(
            "key_refused", "The request was not signed by the node that the permit was issued to."
        )
    classes = list_permitted_groups(intent.body, permit.body.claims)
    require_attested_recipient(classes, Recipient(request.recipient, request.attested))
    versions = [
        (core, version)
        for version in require_own_permitted_inputs(step_permit, request.versions, "partner_key")
    ]
    require_preview_consent(step_permit, [version for _, version in versions])
    same_bytes = request.same_bytes and len(versions) == 1
    grant = authorize_reader(AccessRequest("partner_key", core, versions, [step_permit], intent.member))
    return _release_keys_under_permit(grant, home, request.recipient, same_bytes=same_bytes)


def release_key_for_check(
    core: CoalitionCore, home: NodeDirectory, request: KeysRequest, worker: str
) -> bytes:
    """Return a version's decryption key so that an asset check can read the version without a permit.

    The version must be this organization's own. The key is itself encrypted to the public key in the request. It is
    returned even if an earlier check failed, so that the check can run again.

    Raises:
        `RequestRefusedError`: `not_found` or `sealing_unready`. The code is `key_refused` if the version is a
            partner's, is invalid, or is out of date.
    """
    version_id = parse_hex_id(request.to_check, "to_check")
    core = core.coalitions.find_core_with_record(version_id, core)
    version = get_version_record(core, version_id)
    if version.member != core.identity.member:
        raise RequestRefusedError(
            "key_refused",
            f"Only {version.member} can run checks on {version.body.asset}, because checks run without a"
            " permit.",
        )
    grant = authorize_reader(AccessRequest("check", core, [(core, version)]))
    _wrap_keys({}, request.recipient.key)
    release_template = ShareRelease(NO_SALT, to=core.identity.node, role="check", worker=worker)
    keys = release_keys(grant, home, release_template, same_bytes=request.same_bytes_in is not None)
    return _wrap_keys(keys, request.recipient.key)
