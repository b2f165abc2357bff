"""Checks a finished output against its permit, and records it as a version or as discarded in each coalition.

The bridge hashes, and the node checks the permit. All coalitions check a request before the first one writes. The first
is one with partners if there is any, and the bridge gets its ids and its sidecars. If the node stops between two
stores, `comity.node.maintenance.coalition_store_repair` writes the missing records at its next start.

Spec: docs/spec/crossing.md section 4.
"""

from __future__ import annotations

import hmac
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final, Literal, NamedTuple

import msgspec

from comity.attestation.authority.authoring import NO_SALT
from comity.attestation.evaluation.claims import (
    PermittedPartition,
    iter_permitted_partitions,
    list_permitted_groups,
)
from comity.attestation.evaluation.inherited_classes import get_column_labels
from comity.attestation.evaluation.lineage import compute_output_state
from comity.node.access_checks.authorization import authorize_access
from comity.node.access_checks.request import AccessRequest, CoalitionPermit
from comity.node.client.problems import RequestRefusedError, parse_hex_id
from comity.node.client.step_schemas import (
    ADDITIONAL_PARTITIONS_MAX,
    DiscardRequest,
    DiscardResponse,
    MaterializationRequest,
    MaterializationResponse,
)
from comity.node.core.core import CoalitionCore
from comity.node.core.crossings import list_linked_intents
from comity.node.derived_state.assets import resolve_asset_id
from comity.node.derived_state.permit_use import (
    get_committed_partitions,
    require_version_slot_free,
    require_version_within_permit,
)
from comity.node.derived_state.salting import PermittedIntent, needs_salt, should_hide_discarded_digest
from comity.node.derived_state.sealing import is_sealed, iter_permitted_inputs, list_outputs_to_seal
from comity.node.derived_state.versions import list_intent_execution_records, list_writer_verifications
from comity.node.derived_state.withheld_columns import select_recordable_withheld_columns
from comity.node.intents.deciding.decisions import LinkedIntents, find_intents_for_output
from comity.node.intents.execution.sidecars import build_sidecar
from comity.node.intents.execution.verifications import sign_verification
from comity.node.messages.coded_reasons import convert_reason_to_cause
from comity.node.messages.validation_errors import describe_validation_error
from comity.node.store.rows import WithheldRow
from comity.protocol.bodies.execution import (
    Content,
    Intent,
    MaterializationRecord,
    Metering,
    Permit,
    SharedFile,
    Start,
)
from comity.protocol.bodies.outcome import OutcomeKind
from comity.protocol.decision_inputs.column_classes import compute_column_key
from comity.protocol.decision_inputs.editions import Edition, find_limit_violation
from comity.protocol.decision_inputs.execution_modes import get_execution_mode
from comity.protocol.decision_inputs.extracts import get_extract_source
from comity.protocol.errors import DecodeError, LocalProtocolError
from comity.protocol.exchange.sealing import SECRET_ID_BYTES, derive_seal_salt
from comity.protocol.exchange.sealing import compute_salted_digest as salted_digest
from comity.protocol.limits import COLUMNS_MAX
from comity.protocol.serialization.encoding import encode
from comity.protocol.serialization.envelope import SignedRecord
from comity.protocol.serialization.name_escaping import escape_column_name, unescape_column_name
from comity.protocol.serialization.verified import AnyRecord, VerifiedRecord, filter_by_body_type

CHECKS_MAX: Final = 64
"""Reasons that one verification names, as its form has it."""
RESPONSE_SIDECAR_CHARS_MAX: Final = 4 * 1_048_576
"""Characters of sidecars in one answer. Once an answer has more, no other version joins it."""


class _StartedWork(NamedTuple):
    asset: str
    start: VerifiedRecord[Start]
    permit: VerifiedRecord[Permit]
    intent: VerifiedRecord[Intent]


def record_materialization(
    core: CoalitionCore, request: MaterializationRequest, *, is_retry: bool = False
) -> MaterializationResponse:
    """Record the output of a start as a promoted version, and answer with the sidecar to store beside it.

    Every deciding coalition must accept the version before any records it. Its permit must cover it and be unused for
    the partition, but may have expired. The versions in `also` follow until one is refused or the answer is full.
    Send the next version again to learn why. A wrong seal or a missing salt in any version refuses the whole request.

    Args:
        repeats: whether the request may have been answered before. If a version was recorded under its start then, the
            record is the answer again.

    Raises:
        Refused: `form_invalid`, `salt_needed`; for the first version, as `_recordable` and `_sign_materialization`.
    """
    if len(request.also) > ADDITIONAL_PARTITIONS_MAX:
        raise RequestRefusedError(
            "form_invalid",
            f"The request field `also` can have at most {ADDITIONAL_PARTITIONS_MAX} versions.",
            422,
        )
    requested = (request, *request.also)
    for output in requested:
        _require_matching_seal(output)
    (first, first_intent), *others = _find_deciding_intents(core, request)
    requests = [
        replace(output, intent=first_intent.hex()) if output.intent == request.intent else output
        for output in requested
    ]
    counterpart_requests: dict[CoalitionCore, list[MaterializationRequest]] = {}
    for coalition, intent in others:
        starts = _find_counterpart_starts(coalition, intent, first, request)
        counterpart_requests[coalition] = [
            replace(output, intent=intent.hex(), start=_find_partition_start_id(starts, output.partition))
            for output in requests
        ]
    first_requests = {first: requests[0]} | {
        coalition: outputs[0] for coalition, outputs in counterpart_requests.items()
    }
    _require_salted_digests(first_requests, requests, is_retry=is_retry)
    counts = (
        _count_recordable_versions(coalition, outputs, is_retry=is_retry)
        for coalition, outputs in counterpart_requests.items()
    )
    responses = _record_in_coalition(first, requests[: min(counts, default=len(requests))], is_retry=is_retry)
    for coalition, outputs in counterpart_requests.items():
        remaining = outputs[: len(responses)]
        while remaining:
            recorded = _record_in_coalition(coalition, remaining, is_retry=is_retry)
            del remaining[: len(recorded)]
    return replace(responses[0], also=responses[1:])


def _require_matching_seal(request: MaterializationRequest) -> None:
    """Refuse a seal with another version's salt: a permit to read this version would get the other version's key."""
    if request.seal and request.seal[SECRET_ID_BYTES:] != derive_seal_salt(
        parse_hex_id(request.start, "start"), request.partition
    ):
        raise RequestRefusedError(
            "form_invalid",
            "The request field `seal` does not match the seal that was issued when the step started. The"
            " seal identifies the version's encryption key.",
            422,
        )


def _get_step_permits_and_asset(
    requests: Mapping[CoalitionCore, MaterializationRequest | DiscardRequest],
) -> tuple[list[PermittedIntent], str]:
    work_by_coalition = {
        coalition: _look_up_started_work(coalition, request) for coalition, request in requests.items()
    }
    step = [(coalition, work.intent, work.permit) for coalition, work in work_by_coalition.items()]
    return step, next(iter(work_by_coalition.values())).asset


def _require_salted_digests(
    first_requests: Mapping[CoalitionCore, MaterializationRequest],
    requests: Sequence[MaterializationRequest],
    *,
    is_retry: bool,
) -> None:
    """Refuse new versions of one asset if a digest lacks a required salt: members could confirm a guess at the content.

    A salt is required if the asset is sealed, or if partners get it only after an approval of each version. Versions
    that no digest binds pass, and so does a mere retry. `first_forms` has the first version's form in each coalition.
    """
    if all(request.salted or request.bound_by == "nothing" for request in requests):
        return
    step, asset = _get_step_permits_and_asset(first_requests)
    if not needs_salt(step, asset):
        return
    # Other reasons come first, and a request may have been answered before the rule held.
    first_coalition, _, _ = step[0]
    candidates = _select_recordable_versions(first_coalition, requests, is_retry=is_retry)
    if any(candidate.existing_record is None for candidate in candidates):
        raise RequestRefusedError(
            "salt_needed",
            f"{asset} is sealed or covered by each_version, but its digest is not salted, so other members"
            " could use the digest to confirm a guess about its content. (The each_version policy setting"
            " requires approval of every exported version.)",
            hint=(
                "Make sure that the step returns a table, upgrade Comity in the step's environment, and run"
                " the step again."
            ),
        )


def _find_deciding_intents(
    core: CoalitionCore, request: MaterializationRequest | DiscardRequest
) -> LinkedIntents:
    return find_intents_for_output(
        list_linked_intents(core, parse_hex_id(request.intent, "intent")),
        resolve_asset_id(core, request.asset),
    )


def _find_counterpart_starts(
    core: CoalitionCore, intent: bytes, first: CoalitionCore, request: MaterializationRequest | DiscardRequest
) -> list[VerifiedRecord[Start]]:
    """The starts under an intent with the same asset and run as the form's start in `first`. The newest comes first."""
    first_start = first.record_set.get(parse_hex_id(request.start, "start"), Start)
    if first_start is None:
        raise RequestRefusedError(
            "start_unknown",
            "This intent has no start record with that ID. The node creates a start record when a step"
            " begins work on an output.",
            404,
        )
    starts = filter_by_body_type(Start, reversed(list_intent_execution_records(core, intent)))
    asset_and_run = (first_start.body.asset, first_start.body.run.run)
    return [start for start in starts if (start.body.asset, start.body.run.run) == asset_and_run]


def _find_partition_start_id(starts: Sequence[VerifiedRecord[Start]], partition: str) -> str:
    """The id of the newest start of a partition; an id that no record has if there is none."""
    return next((start.id for start in starts if start.body.covers(partition)), bytes(32)).hex()


def _record_in_coalition(
    core: CoalitionCore, requests: Sequence[MaterializationRequest], *, is_retry: bool
) -> list[MaterializationResponse]:
    """Record versions until one is refused or their sidecars exceed `RESPONSE_SIDECAR_CHARS_MAX`. Raises only for the first.

    A version with another asset or permit also ends the list. A new version needs its start, a free slot, and content
    within a permit that is unused for the partition. The permit may have expired, but no record may speak against it.
    """
    candidates = _select_recordable_versions(core, requests, is_retry=is_retry)
    responses: list[MaterializationResponse] = []
    size = longest = 0
    with core.store.open_batch(durable=True):
        while len(responses) < len(candidates) and size <= RESPONSE_SIDECAR_CHARS_MAX:
            # The sidecars of a step are about as long as the first one, which is made alone. Few are longer.
            batch_size = 1 + (RESPONSE_SIDECAR_CHARS_MAX - size) // longest if longest else 1
            batch = candidates[len(responses) :][:batch_size]
            try:
                committed = _commit_versions(core, batch)
            except RequestRefusedError:
                if responses:
                    break
                raise
            responses += committed
            size += sum(len(response.sidecar) for response in committed)
            longest = max(longest, *(len(response.sidecar) for response in committed))
            if len(committed) < len(batch):
                break
    core.notify_requester_of_new_records()
    return responses


def _count_recordable_versions(
    core: CoalitionCore, requests: Sequence[MaterializationRequest], *, is_retry: bool
) -> int:
    """Count the versions before the first that would be refused, and store nothing. Raises if there are none."""
    candidates = _select_recordable_versions(core, requests, is_retry=is_retry)
    for count, candidate in enumerate(candidates):
        try:
            _sign_materialization(core, candidate, "promoted")
        except RequestRefusedError:
            if count:
                return count
            raise
    return len(candidates)


def record_counterpart_materializations(
    core: CoalitionCore, requests: Sequence[MaterializationRequest]
) -> None:
    """Record versions that another coalition has recorded. They exist, whatever has happened since their check.

    Raises:
        Refused: `start_unknown`, or the content is not permitted.
    """
    with core.store.open_batch(durable=True):
        _commit_versions(
            core, [_PendingVersion(request, _look_up_started_work(core, request)) for request in requests]
        )


@dataclass(frozen=True, slots=True)
class _PendingVersion:
    """A version to record. `recorded` is its record from an earlier, equal request."""

    request: MaterializationRequest
    work: _StartedWork
    existing_record: VerifiedRecord[MaterializationRecord] | None = None


def _select_recordable_versions(
    core: CoalitionCore, requests: Sequence[MaterializationRequest], *, is_retry: bool
) -> list[_PendingVersion]:
    """The versions of a request, up to the first that is refused or has another asset or permit. Nothing is stored.

    Dry runs and, from the third edition, extracts are refused. With `repeats`, an equal version on record under the
    same start passes. A new version needs its start, and a seal if policy asks for one. Neither this permit nor another
    intent may have filled its partition. No later record may speak against the permit, but it may have expired.

    Raises:
        Refused: only for the first version: `start_unknown`, `not_permitted`, `permit_used`, `slot_taken`,
            `store_not_sealing`, or as `clear`, such as `adverse_held`.
    """
    asset, _, permit, intent = _look_up_started_work(core, requests[0])
    if get_execution_mode(intent.header.realm) == "dry_run":
        raise RequestRefusedError(
            "not_permitted", "A dry run cannot commit a version. Its output is verified and then discarded."
        )
    if get_extract_source(asset) and core.record_set.edition >= Edition.THIRD:
        raise RequestRefusedError(
            "not_permitted", f"{asset} is a temporary query extract and cannot be recorded as a version."
        )
    needs_seal = any(
        output.group.asset == asset for output in list_outputs_to_seal(core, intent.body, permit.body)
    )
    permit_records = core.record_set.list_permit_records(permit.id)
    written_partitions = get_committed_partitions(permit_records, permit.id, asset)
    committed = _filter_own_materializations(core, permit_records, "promoted") if is_retry else ()
    by_start = {(record.body.start, record.body.partition): record for record in committed}
    candidates: list[_PendingVersion] = []
    # No record of others arrives during this call, so one clearance serves all versions.
    is_access_checked = False
    for request in requests:
        try:
            work = _look_up_started_work(core, request)
            if (work.asset, work.permit.id) != (asset, permit.id):
                break
            recorded = by_start.get((work.start.id, request.partition))
            if recorded is None or not _is_same_version(request, recorded.body):
                recorded = None
                if request.partition in written_partitions:
                    raise RequestRefusedError(
                        "permit_used", "This permit was already used to write this output."
                    )
                require_version_slot_free(core, intent, asset, request.partition)
                if needs_seal and not request.seal:
                    raise RequestRefusedError(
                        "store_not_sealing",
                        f"The policy requires {asset} to be sealed, but this version is unencrypted.",
                    )
                if not is_access_checked:
                    authorize_access(
                        AccessRequest("finish", core, permits=[CoalitionPermit(core, intent, permit)])
                    )
                    is_access_checked = True
        except RequestRefusedError:
            if candidates:
                break
            raise
        candidates.append(_PendingVersion(request, work, recorded))
        written_partitions.add(request.partition)
    return candidates


def _filter_own_materializations(
    core: CoalitionCore, records: Iterable[AnyRecord], outcome: str
) -> list[VerifiedRecord[MaterializationRecord]]:
    own = (
        version
        for version in filter_by_body_type(MaterializationRecord, records)
        if version.member == core.identity.member
    )
    return [version for version in own if version.header.outcome == outcome]


def _is_same_version(
    request: MaterializationRequest | DiscardRequest, version: MaterializationRecord
) -> bool:
    content = version.content
    return (version.partition, content.digest.hex(), content.size) == (
        request.partition,
        request.digest,
        request.size,
    )


def _commit_versions(
    core: CoalitionCore, candidates: Sequence[_PendingVersion]
) -> list[MaterializationResponse]:
    """Record versions, up to the first whose content is not permitted. Everything else was checked before.

    The node also notes what was withheld, but keeps no values of data that are sealed or made from sealed data.

    Raises:
        Refused: as `_sign_materialization`, only for the first version; `actuation_unwritable` if any record is rejected.
    """
    ids: list[bytes] = []
    new_records: list[SignedRecord] = []
    for candidate in candidates:
        if candidate.existing_record is not None:
            ids.append(candidate.existing_record.id)
            continue
        try:
            record = _sign_materialization(core, candidate, "promoted")
        except RequestRefusedError:
            if ids:
                break
            raise
        ids.append(record.id)
        new_records.append(record)
    rejected = core.admit_records(new_records, own=True, durable=True, notify=False).rejected
    if rejected:
        raise RequestRefusedError("actuation_unwritable", describe_validation_error(rejected[0][1]), 422)
    core.store.save_withheld(
        WithheldRow(
            intent=candidate.work.intent.id,
            asset=candidate.work.asset,
            obligation=entry.obligation,
            column=entry.column,
            rows=entry.rows,
            values=() if entry.values and _has_sealed_data(core, candidate) else tuple(entry.values),
            partition=candidate.request.partition,
        )
        for candidate in candidates[: len(ids)]
        if candidate.existing_record is None
        for entry in candidate.request.withheld
    )
    return [
        MaterializationResponse(actuation=version_id.hex(), sidecar=build_sidecar(core, version_id, own=True))
        for version_id in ids
    ]


def _has_sealed_data(core: CoalitionCore, candidate: _PendingVersion) -> bool:
    asset, _, permit, intent = candidate.work
    classes = list_permitted_groups(intent.body, permit.body.claims)
    inputs = iter_permitted_inputs(
        core, intent, (output for output in classes if output.group.asset == asset)
    )
    return bool(candidate.request.seal) or any(is_sealed(coalition, version) for coalition, version in inputs)


def record_discard(
    core: CoalitionCore, request: DiscardRequest, *, is_retry: bool = False
) -> DiscardResponse:
    """Record in each deciding coalition what was staged under a start, and why it is not promoted. Nobody may read it.

    The permit must list the partition and have no promoted version of it, but need not be in force. If the output or
    an input of the step has salted digests, this digest is salted too, so that members cannot confirm a guess.

    Args:
        repeats: whether the request may have been answered before. The records of that answer are the answer again.

    Raises:
        Refused: `start_unknown`, `not_permitted`, `permit_used`, `actuation_unwritable`, `governance_missing`.
    """
    (first, first_intent), *others = _find_deciding_intents(core, request)
    requests = {first: replace(request, intent=first_intent.hex())}
    for coalition, intent in others:
        start_id = _find_partition_start_id(
            _find_counterpart_starts(coalition, intent, first, request), request.partition
        )
        requests[coalition] = replace(request, intent=intent.hex(), start=start_id)
    if salted := should_hide_discarded_digest(*_get_step_permits_and_asset(requests)):
        # Nobody needs this salt again. It is derived, so that a repeated request gets the same records.
        salt = hmac.digest(
            first.identity.signing_identity.salt_key,
            encode(["discard", request.start, request.partition]),
            "sha256",
        )
        digest = salted_digest(parse_hex_id(request.digest, "digest").hex(), salt)
        requests = {
            coalition: replace(coalition_request, digest=digest)
            for coalition, coalition_request in requests.items()
        }
    records = {
        coalition: _sign_discard_records(coalition, coalition_request, is_retry=is_retry, salted=salted)
        for coalition, coalition_request in requests.items()
    }
    responses = [_store_discard(coalition, *signed) for coalition, signed in records.items()]
    return responses[0]


def record_counterpart_discard(core: CoalitionCore, request: DiscardRequest, *, salted: bool) -> None:
    """Record in one coalition a discard that another one has recorded. Raises: Refused: as `discard`."""
    _store_discard(core, *_sign_discard_records(core, request, is_retry=False, salted=salted))


def _store_discard(core: CoalitionCore, staged: SignedRecord, verification: SignedRecord) -> DiscardResponse:
    admission = core.admit_records([staged, verification], own=True, durable=True)
    if admission.rejected:
        raise RequestRefusedError(
            "actuation_unwritable", describe_validation_error(admission.rejected[0][1]), 422
        )
    return DiscardResponse(actuation=staged.id.hex(), verification=verification.id.hex())


def _sign_discard_records(
    core: CoalitionCore, request: DiscardRequest, *, is_retry: bool, salted: bool
) -> tuple[SignedRecord, SignedRecord]:
    """Sign a staged version and the verdict on it, and store neither. With `repeats`, an earlier pair is reused.

    Raises:
        Refused: as `discard`; `permit_used` if the partition was promoted under this permit, even on a retry.
    """
    asset, started, permit, _ = work = _look_up_started_work(core, request)
    if request.partition in get_committed_partitions(
        core.record_set.list_permit_records(permit.id), permit.id, asset
    ):
        raise RequestRefusedError("permit_used", "This permit was already used to write this output.")
    if is_retry:
        for version in _filter_own_materializations(
            core, core.record_set.list_permit_records(permit.id), "staged"
        ):
            if version.body.start != started.id or not _is_same_version(request, version.body):
                continue
            if verifications := list_writer_verifications(core, version):
                return version.record, verifications[0].record
    content = MaterializationRequest(
        request.intent,
        request.start,
        request.asset,
        request.digest,
        request.size,
        request.media_type,
        request.partition,
        request.rows,
        salted=salted,
    )
    staged = _sign_materialization(core, _PendingVersion(content, work), "staged")
    checks = tuple(convert_reason_to_cause(reason) for reason in request.causes[:CHECKS_MAX])
    try:
        return staged, sign_verification(core, staged, checks, "passed" if request.passed else "failed")
    except (LocalProtocolError, DecodeError) as exc:
        raise RequestRefusedError("actuation_unwritable", describe_validation_error(exc), 422) from exc


def _look_up_started_work(
    core: CoalitionCore, request: MaterializationRequest | DiscardRequest
) -> _StartedWork:
    """Look up a form's start. Refuse with `start_unknown` unless it is for the form's intent, asset and partition."""
    intent_id = parse_hex_id(request.intent, "intent")
    asset = resolve_asset_id(core, request.asset)
    started = core.record_set.get(parse_hex_id(request.start, "start"), Start)
    if started is None or started.body.intent != intent_id:
        raise RequestRefusedError(
            "start_unknown",
            "This intent has no start record with that ID. The node creates a start record when a step"
            " begins work on an output.",
            404,
        )
    permit = core.record_set.get(started.body.permit, Permit)
    intent = core.record_set.get(intent_id, Intent)
    if permit is None or intent is None or started.body.asset != asset:
        raise RequestRefusedError(
            "start_unknown",
            "The start record is for a different asset. A step can record only the output that it told the"
            " node it was starting.",
            409,
        )
    if not started.body.covers(request.partition):
        raise RequestRefusedError(
            "start_unknown",
            "The start record is for a different partition. A step can record only the partitions that it"
            " told the node it was starting.",
            409,
        )
    return _StartedWork(asset, started, permit, intent)


def _sign_materialization(core: CoalitionCore, candidate: _PendingVersion, outcome: str) -> SignedRecord:
    """Sign the record of a version, without storing it. Only promoted content has to be within the permit.

    Raises:
        Refused: `not_permitted`: the permit omits the partition. `actuation_unwritable`: the record is too large or
            malformed. Only if promoted: `column_not_permitted`, `output_unsigned` (the attested process has not
            signed it), `older_rows_classed` (rows of earlier runs would lose a data class).
    """
    request, (asset, started, permit, intent) = candidate.request, candidate.work
    permitted = next(iter_permitted_partitions(intent.body, permit.body, asset, request.partition), None)
    if permitted is None:
        raise RequestRefusedError(
            "not_permitted", f"The permit does not cover {asset} {request.partition}".rstrip() + "."
        )
    item, claim = permitted.item, permitted.claim
    body = MaterializationRecord(
        salt=NO_SALT,
        intent=intent.id,
        permit=permit.id,
        start=started.id,
        asset=asset,
        generation=item.generation,
        attempt=started.body.attempt,
        content=Content(
            digest=parse_hex_id(request.digest, "digest"),
            size=request.size,
            media_type=request.media_type,
            rows=request.rows,
            columns=tuple(map(escape_column_name, request.columns)),
            bound_by=_get_digest_binding(core, request),
            salted=request.salted,
        ),
        metering=Metering(
            authority=intent.body.credential,
            rows=request.rows,
            bytes=request.size,
            duration_ms=request.duration_ms,
        ),
        inputs=tuple(
            sorted({*permitted.get_input_ids(), *_iter_parent_version_ids(core, permit.id, permitted)})
        ),
        partition=request.partition,
        previous=item.previous,
        subjects=parse_hex_id(request.subjects, "subjects") if request.subjects else None,
        pseudonym_keys=tuple(request.pseudonym_keys),
        signature=request.signature if claim.state.context_key else b"",
        seal=request.seal or None,
    )
    if request.shared_digest and not claim.state.context_key:
        # An attested process signs only the content, and a reader must get nothing else under its tier.
        shared = SharedFile(parse_hex_id(request.shared_digest, "shared_digest"), request.shared_size)
        body = msgspec.structs.replace(body, shared=shared)
    if outcome == "promoted":
        require_version_within_permit(body, permitted)
        body = _add_withheld_columns(core, body, permitted, request.columns_withheld)
        _require_classes_preserved(core, body, permitted, request.older_columns)
    if (exceeded := find_limit_violation(body, core.record_set.edition)) is not None:
        message = (
            f"The record exceeds the coalition's limits: `{exceeded.what}` is {exceeded.count}, but the"
            f" maximum is {exceeded.limit}."
        )
        raise RequestRefusedError("actuation_unwritable", message, 422)
    try:
        return core.identity.signing_identity.create_record(
            "actuation",
            body,
            core.clock.now(),
            subject=(permit.id,),
            outcome=outcome,
            realm=claim.state.realm,
            governance=compute_output_state(claim),
        )
    except (LocalProtocolError, DecodeError) as exc:
        raise RequestRefusedError("actuation_unwritable", describe_validation_error(exc, body), 422) from exc


def _add_withheld_columns(
    core: CoalitionCore,
    body: MaterializationRecord,
    permitted: PermittedPartition,
    withheld: Sequence[str] | None,
) -> MaterializationRecord:
    """A record that also says which columns the step's table had, if a restricted step has reported that."""
    if withheld is None or core.record_set.edition < Edition.SIXTH:
        return body
    if not withheld and permitted.claim.mode is OutcomeKind.EXECUTE:
        return body
    returned = len(body.content.columns) + len(withheld)
    if not body.content.columns or returned > COLUMNS_MAX:
        return body
    names = select_recordable_withheld_columns(core, permitted, body.inputs, withheld)
    return msgspec.structs.replace(body, returned=returned, withheld=names)


def _require_classes_preserved(
    core: CoalitionCore,
    body: MaterializationRecord,
    permitted: PermittedPartition,
    retained_columns: Sequence[str],
) -> None:
    """Refuse a version if a column that keeps rows of earlier runs (`older`) loses a class of the previous version.

    Those rows would escape the class's rules. Columns that the policy lists are exempt: the policy sets their classes.
    """
    previous_version = core.record_set.get(body.previous if retained_columns else None, MaterializationRecord)
    governance = core.record_set.get_governance()
    if previous_version is None or previous_version.header.governance is None or governance is None:
        return
    listed = {
        compute_column_key(column.name)
        for rule in governance.list_asset_rules(body.asset)
        for column in rule.columns
    }
    names = [
        name for name in map(escape_column_name, retained_columns) if compute_column_key(name) not in listed
    ]
    new_labels = get_column_labels(
        governance, permitted.claim.state.column_classes, names, state_asset=body.asset
    )
    old_labels = get_column_labels(
        governance, previous_version.header.governance.column_classes, names, state_asset=body.asset
    )
    for name, labels in old_labels.items():
        lost = {data_class for data_class, _ in labels} - {data_class for data_class, _ in new_labels[name]}
        if lost:
            text = (
                f"The column {unescape_column_name(name)!r} still contains values of the class {min(lost)} from"
                " earlier runs."
            )
            hint = (
                "Delete the older rows, or declare the column with that class in the asset definition or"
                " the policy."
            )
            raise RequestRefusedError("older_rows_classed", text, hint=hint)


def _iter_parent_version_ids(
    core: CoalitionCore, permit: bytes, child: PermittedPartition
) -> Iterator[bytes]:
    parents, partition = {child.intent.classes[i].asset for i in child.group.parents}, child.item.partition
    if not parents:
        return
    for version in filter_by_body_type(MaterializationRecord, core.record_set.list_permit_records(permit)):
        partition_fits = not partition or version.body.partition in ("", partition)
        if version.body.asset in parents and partition_fits and version.header.outcome == "promoted":
            yield version.id


def _get_digest_binding(
    core: CoalitionCore, request: MaterializationRequest
) -> Literal["nothing", "table", "value"] | None:
    """The value for the record. Under the first edition the field does not exist, and the media type says the same."""
    if core.record_set.edition is Edition.FIRST and request.bound_by != "nothing":
        return None
    return request.bound_by or None
