"""Checks a finished output against its permit, and records it as committed or discarded in each coalition.

The pipeline integration computes the hashes, and the node checks the permit. The node validates a request in all of the
step's coalitions before it writes any record.

It writes first to a coalition with partners, if there is one. The response contains that coalition's record IDs and
sidecars (files of signed records to store next to the data). If the node crashes before it has written to every
coalition, `comity.node.maintenance.coalition_store_repair` writes the missing records at the next startup.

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
from comity.node.core.extract_reports import report_extract
from comity.node.derived_state.assets import resolve_asset_id
from comity.node.derived_state.file_checks import find_marker, find_mismatch, was_upload_rejected
from comity.node.derived_state.permit_use import (
    get_committed_partitions,
    require_version_slot_free,
    require_version_within_permit,
)
from comity.node.derived_state.salting import PermittedIntent, needs_salt, should_hide_discarded_digest
from comity.node.derived_state.sealing import (
    is_sealed,
    iter_permitted_inputs,
    list_outputs_to_seal,
    select_permitted_groups,
)
from comity.node.derived_state.versions import list_intent_execution_records, list_writer_verifications
from comity.node.derived_state.withheld_columns import select_recordable_withheld_columns
from comity.node.intents.deciding.decisions import LinkedIntents, find_intents_for_output
from comity.node.intents.execution.sidecars import build_sidecar
from comity.node.intents.execution.verifications import sign_verification
from comity.node.intents.execution.workload_observations import sign_workload_observations
from comity.node.messages.coded_reasons import convert_reason_to_cause
from comity.node.messages.validation_errors import describe_validation_error
from comity.node.node_dir.shared_files import SharedFileStore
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
from comity.protocol.bodies.workloads import Workload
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
"""Maximum number of reasons in one verification record, as its schema requires."""
RESPONSE_SIDECAR_CHARS_MAX: Final = 4 * 1_048_576
"""Limit on the total size of the sidecars in one response. Once a response exceeds it, no more versions are added."""


class _StartedWork(NamedTuple):
    asset: str
    start: VerifiedRecord[Start]
    permit: VerifiedRecord[Permit]
    intent: VerifiedRecord[Intent]


def record_materialization(
    core: CoalitionCore,
    request: MaterializationRequest,
    *,
    is_retry: bool = False,
    workload: Workload | None = None,
    files: SharedFileStore | None = None,
) -> MaterializationResponse:
    """Record a step's output as a committed version, and return the signed records to store next to the data.

    Every coalition that decides on the step must accept the version before any of them records it. The permit must
    cover the version and must not have been used for the partition. The permit may have expired.

    `request.also` can list additional versions. They are recorded in order, until one is refused or the response
    reaches its size limit. To find out why recording stopped, resend the first unrecorded version. The whole request is
    refused if any version has the wrong encryption key ID or lacks a required salt for its digest.

    Args:
        is_retry: Whether the request may have been handled before. If a version was already recorded for the same
            attempt, the existing record is returned.
        workload: The workload that sent the request, if a workload did. It is recorded only for new versions.
        files: For a shared asset, the uploaded files, which the new records must not contradict.

    Raises:
        `RequestRefusedError`: `form_invalid` or `salt_needed`. Errors from `_select_recordable_versions` and
            `_sign_materialization` are raised too, but only for the first version.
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
    if files is not None:
        _require_matching_files(first, files, requests, is_retry=is_retry)
    counts = (
        _count_recordable_versions(coalition, outputs, is_retry=is_retry)
        for coalition, outputs in counterpart_requests.items()
    )
    responses = _record_in_coalition(
        first, requests[: min(counts, default=len(requests))], workload, is_retry=is_retry
    )
    for coalition, outputs in counterpart_requests.items():
        remaining = outputs[: len(responses)]
        while remaining:
            recorded = _record_in_coalition(coalition, remaining, workload, is_retry=is_retry)
            del remaining[: len(recorded)]
    return replace(responses[0], also=responses[1:])


def _require_matching_files(
    core: CoalitionCore, files: SharedFileStore, requests: Sequence[MaterializationRequest], *, is_retry: bool
) -> None:
    for candidate in _select_recordable_versions(core, requests, is_retry=is_retry):
        body = _build_record_body(core, candidate)[0]
        marker = find_marker(core, body) if files.has_version_file(body) else None
        if marker is None and candidate.existing_record is None and was_upload_rejected(core, body):
            text = f"The node rejected the file for this version of {body.asset}."
            raise RequestRefusedError(
                "share_check_failed", text, hint="Upload a file that complies with the permit."
            )
        if marker and (mismatch := find_mismatch(marker, body, [body.start])) and mismatch.is_false:
            text = f"The file for this version of {body.asset} {mismatch.text}."
            raise RequestRefusedError("share_check_failed", text, hint="Run the step again.")


def _require_matching_seal(request: MaterializationRequest) -> None:
    """Refuse an encrypted version whose key ID (`seal`) was issued for a different version.

    The key ID contains a salt that is specific to one version. Without this check, anyone with a permit to read this
    version would receive the other version's key.
    """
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
    """Refuse new versions of an asset if their content digests must be salted but aren't.

    Without a salt, other members could use a digest to confirm a guess about the content. A salt is required if the
    asset is sealed, or if each version needs an approval before partners receive it. Versions without a content digest
    are accepted, and so are retries of versions that are already recorded.

    Args:
        first_requests: For each of the step's coalitions, the request to record the first version there.
        requests: One request for each version to record.
    """
    if all(request.salted or request.bound_by == "nothing" for request in requests):
        return
    step, asset = _get_step_permits_and_asset(first_requests)
    if not needs_salt(step, asset):
        return
    # Other errors take precedence, and the request may be a retry of one that succeeded before the rule applied.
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
    """Given one coalition's record that a step started work, find the matching records in a second coalition.

    A start record matches if it has the same asset and run. The newest match comes first.

    Args:
        core: The coalition to search.
        intent: The ID of the step's intent in the coalition to search.
        first: The coalition that has the known start record, whose ID is `request.start`.
    """
    first_start = first.record_set.get(parse_hex_id(request.start, "start"), Start)
    if first_start is None:
        raise RequestRefusedError(
            "start_unknown",
            "This intent has no start record with that ID. The node creates a start record when a step"
            " begins work on an output.",
            404,
        )
    return _list_matching_starts(core, intent, first_start.body)


def list_starts_across_coalitions(
    core: CoalitionCore, start: VerifiedRecord[Start], partition: str
) -> list[tuple[CoalitionCore, VerifiedRecord[Start]]]:
    """Return the start record under which a partition would be recorded in each coalition that decides on it."""
    starts = [(core, start)]
    for coalition, intent in find_intents_for_output(
        list_linked_intents(core, start.body.intent), start.body.asset
    ):
        if coalition is not core:
            matching = [
                each
                for each in _list_matching_starts(coalition, intent, start.body)
                if each.body.covers(partition)
            ]
            if not matching:
                raise RequestRefusedError(
                    "start_unknown", f"The step has no start record in {coalition.name}."
                )
            starts.append((coalition, matching[0]))
    return starts


def _list_matching_starts(core: CoalitionCore, intent: bytes, other: Start) -> list[VerifiedRecord[Start]]:
    starts = filter_by_body_type(Start, reversed(list_intent_execution_records(core, intent)))
    asset_and_run = (other.asset, other.run.run)
    return [start for start in starts if (start.body.asset, start.body.run.run) == asset_and_run]


def _find_partition_start_id(starts: Sequence[VerifiedRecord[Start]], partition: str) -> str:
    """Return the ID of the newest start record for a partition, or an all-zero ID that matches no record."""
    return next((start.id for start in starts if start.body.covers(partition)), bytes(32)).hex()


def _record_in_coalition(
    core: CoalitionCore,
    requests: Sequence[MaterializationRequest],
    workload: Workload | None,
    *,
    is_retry: bool,
) -> list[MaterializationResponse]:
    """Record a list of new versions in one coalition, in order, stopping at the first that can't be recorded.

    Recording stops at a version that is refused, or that has a different asset or permit than the first. It also stops
    when the response reaches its size limit. An error is raised only if the first version is refused.

    A new version needs a record that its work started, an unused version number, and content that its permit allows.
    The permit must not have been used for the partition. It may have expired, but no later record, such as a
    revocation, may have disqualified it.
    """
    candidates = _select_recordable_versions(core, requests, is_retry=is_retry)
    responses: list[MaterializationResponse] = []
    size = longest = 0
    with core.store.open_batch(durable=True):
        while len(responses) < len(candidates) and size <= RESPONSE_SIDECAR_CHARS_MAX:
            # Record the first version alone to estimate the batch size, because few of a step's sidecars are longer
            # than the first.
            batch_size = 1 + (RESPONSE_SIDECAR_CHARS_MAX - size) // longest if longest else 1
            batch = candidates[len(responses) :][:batch_size]
            try:
                committed = _commit_versions(core, batch, workload)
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
    """Count how many of the leading versions could be recorded, without storing anything.

    Raises:
        `RequestRefusedError`: if the first version would be refused.
    """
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
    """Record versions in this coalition that another coalition has already recorded.

    The versions were checked when they were first recorded, and their data already exists. Later events, such as a
    revocation, therefore don't prevent recording them here.

    Raises:
        `RequestRefusedError`: with the code `start_unknown`, or because the permit doesn't allow the content.
    """
    with core.store.open_batch(durable=True):
        _commit_versions(
            core, [_PendingVersion(request, _look_up_started_work(core, request)) for request in requests]
        )


@dataclass(frozen=True, slots=True)
class _PendingVersion:
    """A version to be recorded. `existing_record` is its record from an earlier, identical request, if there is one."""

    request: MaterializationRequest
    work: _StartedWork
    existing_record: VerifiedRecord[MaterializationRecord] | None = None


def _select_recordable_versions(
    core: CoalitionCore, requests: Sequence[MaterializationRequest], *, is_retry: bool
) -> list[_PendingVersion]:
    """Check the requested versions in order, and return those before the first one that can't be recorded.

    Nothing is stored. A version can be recorded only if all of the following are true:

    - It has the same asset and permit as the first version.
    - It is not the output of a dry run. From protocol version 3 onward, it must not be a query extract either.
    - The start of its work was recorded.
    - It is encrypted, if the policy requires that.
    - Its partition hasn't already been written under this permit or by another intent.
    - No later record, such as a revocation, has disqualified its permit. The permit may have expired.

    With `is_retry`, a version is also accepted if an identical one is already recorded for the same attempt.

    Raises:
        `RequestRefusedError`: only if the first version is refused. The code is `start_unknown`, `not_permitted`,
            `permit_used`, `slot_taken`, `store_not_sealing`, or any code from `authorize_access`, such as
            `adverse_held`.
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
    needs_seal = bool(list_outputs_to_seal(core, intent.body, permit.body, asset))
    permit_records = core.record_set.list_permit_materializations(permit.id, [asset])
    written_partitions = get_committed_partitions(permit_records, permit.id, asset)
    committed = _filter_own_materializations(core, permit_records, "promoted") if is_retry else ()
    by_start = {(record.body.start, record.body.partition): record for record in committed}
    candidates: list[_PendingVersion] = []
    # No records from other members can arrive during this call, so one access check covers all versions.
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
    core: CoalitionCore, candidates: Sequence[_PendingVersion], workload: Workload | None = None
) -> list[MaterializationResponse]:
    """Sign and store materialization records, stopping at the first version whose content is not permitted.

    The caller must have done all other checks. The node also stores a summary of the data that the policy withheld from
    each version. If the data is sealed or derived from sealed data, the summary contains none of the withheld values.

    Raises:
        `RequestRefusedError`: any error from `_sign_materialization` for the first version, or `actuation_unwritable`
            if any record is rejected.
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
    if new_records:
        new_records += list(
            sign_workload_observations(core, candidates[0].work.intent.id, new_records, workload)
        )
    rejected = core.admit_records(new_records, own=True, durable=True, notify=False).rejected
    if rejected:
        raise RequestRefusedError("actuation_unwritable", describe_validation_error(rejected[0][1]), 422)
    core.store.save_withheld(_iter_withheld_rows(core, candidates[: len(ids)]))
    return [
        MaterializationResponse(actuation=version_id.hex(), sidecar=build_sidecar(core, version_id, own=True))
        for version_id in ids
    ]


def _iter_withheld_rows(core: CoalitionCore, candidates: Iterable[_PendingVersion]) -> Iterator[WithheldRow]:
    """Yield summaries of the data that the policy withheld from each version that wasn't already recorded."""
    for candidate in candidates:
        if candidate.existing_record is not None:
            continue
        for entry in candidate.request.withheld:
            yield WithheldRow(
                intent=candidate.work.intent.id,
                asset=candidate.work.asset,
                obligation=entry.obligation,
                column=entry.column,
                rows=entry.rows,
                values=() if entry.values and _has_sealed_data(core, candidate) else tuple(entry.values),
                partition=candidate.request.partition,
            )


def _has_sealed_data(core: CoalitionCore, candidate: _PendingVersion) -> bool:
    asset, _, permit, intent = candidate.work
    inputs = iter_permitted_inputs(core, intent, select_permitted_groups(intent.body, permit.body, asset))
    return bool(candidate.request.seal) or any(is_sealed(coalition, version) for coalition, version in inputs)


def record_discard(
    core: CoalitionCore, request: DiscardRequest, *, is_retry: bool = False
) -> DiscardResponse:
    """Record that a step's output was written but then discarded instead of committed, and why.

    The discard is recorded in each coalition that decides on the output, and nobody may read the output. The permit
    must list the partition and must not have been used to commit it. The permit doesn't have to be valid anymore.

    If the output or one of the step's inputs has a salted digest, the digest in the discard record is salted too. This
    keeps members from confirming a guess about the content.

    Args:
        is_retry: Whether the request may have been handled before. If so, the existing records are returned.

    Raises:
        `RequestRefusedError`: `start_unknown`, `not_permitted`, `permit_used`, `actuation_unwritable`, or
            `governance_missing`.
    """
    (first, first_intent), *others = _find_deciding_intents(core, request)
    requests = {first: replace(request, intent=first_intent.hex())}
    for coalition, intent in others:
        start_id = _find_partition_start_id(
            _find_counterpart_starts(coalition, intent, first, request), request.partition
        )
        requests[coalition] = replace(request, intent=intent.hex(), start=start_id)
    if salted := should_hide_discarded_digest(*_get_step_permits_and_asset(requests)):
        # This salt is never needed again. It is deterministic so that a retried request produces the same records.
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
    """Record in this coalition a discarded output that another coalition has already recorded.

    Raises:
        `RequestRefusedError`: for the same reasons as `record_discard`.
    """
    _store_discard(core, *_sign_discard_records(core, request, is_retry=False, salted=salted))


def _store_discard(core: CoalitionCore, staged: SignedRecord, verification: SignedRecord) -> DiscardResponse:
    admission = core.admit_records([staged, verification], own=True, durable=True)
    if admission.rejected:
        raise RequestRefusedError(
            "actuation_unwritable", describe_validation_error(admission.rejected[0][1]), 422
        )
    report_extract(core, staged.id)
    return DiscardResponse(actuation=staged.id.hex(), verification=verification.id.hex())


def _sign_discard_records(
    core: CoalitionCore, request: DiscardRequest, *, is_retry: bool, salted: bool
) -> tuple[SignedRecord, SignedRecord]:
    """Sign the two records that describe a discarded output, without storing them.

    One is a materialization record marked as uncommitted. The other is a verification record that explains why the
    output was discarded. With `is_retry`, an existing pair of records is reused.

    Raises:
        `RequestRefusedError`: for the same reasons as `record_discard`. Even a retry is refused with `permit_used` if
            the partition was committed under this permit.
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
    """Look up the start record that a request refers to, along with its permit and intent.

    Raises:
        `RequestRefusedError`: `start_unknown` if the start record is missing or doesn't match the request's intent,
            asset, and partition.
    """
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
    """Sign a version's materialization record without storing it.

    The content is checked against the permit only if the version is being committed.

    Raises:
        `RequestRefusedError`: `not_permitted` if the permit omits the partition, or `actuation_unwritable` if the
            record is too large or malformed. A version that is being committed can also fail with three other codes.
            `column_not_permitted` means that the permit doesn't allow a column. `output_unsigned` means that the step's
            hardware-attested process hasn't signed the version. `older_rows_classed` means that rows from earlier runs
            would lose a data class.
    """
    body, permitted = _build_record_body(core, candidate)
    request = candidate.request
    permit = candidate.work.permit
    claim = permitted.claim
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


def _build_record_body(
    core: CoalitionCore, candidate: _PendingVersion
) -> tuple[MaterializationRecord, PermittedPartition]:
    request = candidate.request
    asset, started, permit, intent = candidate.work
    permitted = next(iter_permitted_partitions(intent.body, permit.body, asset, request.partition), None)
    if permitted is None:
        raise RequestRefusedError(
            "not_permitted", f"The permit does not cover {asset} {request.partition}".rstrip() + "."
        )
    item = permitted.item
    claim = permitted.claim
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
        # An attested process signs only the content, so readers must not receive any other file under its trust tier.
        shared = SharedFile(parse_hex_id(request.shared_digest, "shared_digest"), request.shared_size)
        body = msgspec.structs.replace(body, shared=shared)
    return body, permitted


def _add_withheld_columns(
    core: CoalitionCore,
    body: MaterializationRecord,
    permitted: PermittedPartition,
    withheld: Sequence[str] | None,
) -> MaterializationRecord:
    """Add the withheld columns and the original column count to a record, if a restricted step reported them."""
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
    """Refuse a new version that would remove a class from a column that still contains values from earlier runs.

    Otherwise, the old values would escape the rules for that class. The check skips columns that the policy lists by
    name, because the policy sets their classes.
    """
    previous_version = core.record_set.get(body.previous if retained_columns else None, MaterializationRecord)
    governance = core.record_set.get_governance()
    if previous_version is None or previous_version.header.governance is None or governance is None:
        return
    listed: set[bytes] = set()
    for rule in governance.list_asset_rules(body.asset):
        listed.update(compute_column_key(column.name) for column in rule.columns)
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
    parents = {child.intent.classes[i].asset for i in child.group.parents}
    partition = child.item.partition
    if not parents:
        return
    records = core.record_set.list_permit_materializations(permit, parents)
    for version in filter_by_body_type(MaterializationRecord, records):
        partition_fits = not partition or version.body.partition in ("", partition)
        if partition_fits and version.header.outcome == "promoted":
            yield version.id


def _get_digest_binding(
    core: CoalitionCore, request: MaterializationRequest
) -> Literal["nothing", "table", "value"] | None:
    """Return the `bound_by` value for a materialization record, which states what the version's digest covers.

    In protocol version 1, the field does not exist, and the record's media type carries the same information.
    """
    if core.record_set.edition is Edition.FIRST and request.bound_by != "nothing":
        return None
    return request.bound_by or None
