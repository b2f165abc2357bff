"""Verifies the digest that a step computed for an input against the input's record and lineage.

If the digest doesn't match, the response explains why.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import Literal

from comity.attestation.evaluation.claims import find_permitted_partition
from comity.attestation.state_machines.invalidation import get_retraction_outcomes
from comity.node.access_checks.authorization import (
    AccessDeniedError,
    AccessGrant,
    authorize_access,
    iter_unmet_conditions,
)
from comity.node.access_checks.request import AccessRequest
from comity.node.client.problems import RequestRefusedError, format_clause, parse_hex_id
from comity.node.client.step_schemas import (
    UNKNOWN_RECORDS_MAX,
    CodedReason,
    ReadRequest,
    ReadResponse,
    UnknownRecordsRequest,
)
from comity.node.client.stored_data_schemas import WriteEvidence
from comity.node.core.core import CoalitionCore
from comity.node.core.covered_assets import GOVERNANCE_MISSING
from comity.node.core.crossings import get_crossing_slots, list_linked_intents
from comity.node.core.heads import find_latest_heads, list_effective_heads
from comity.node.derived_state.assets import list_unrecorded_coalitions, resolve_asset_id
from comity.node.derived_state.automation_credentials import get_default_environment
from comity.node.derived_state.inspected_relations import is_hook_digest
from comity.node.derived_state.record_gaps import KnownWrites, find_record_gaps
from comity.node.derived_state.relations import find_dataset_location
from comity.node.derived_state.shares import get_transfer_media_type
from comity.node.derived_state.step_responses import build_partition_output
from comity.node.derived_state.versions import (
    get_producing_run,
    is_adopted,
    is_derived,
)
from comity.node.intents.execution.input_evidence import GAP_CAUSE, WaiverRule, format_gap_refusal
from comity.node.intents.execution.sidecars import build_sidecar, import_sidecar
from comity.node.messages.escaping import quote_if_needed
from comity.protocol.bodies.execution import Intent, MaterializationRecord
from comity.protocol.errors import DecodeError
from comity.protocol.serialization.name_escaping import unescape_column_name
from comity.protocol.serialization.toml_values import format_utc_timestamp
from comity.protocol.serialization.verified import VerifiedRecord


def verify_read(core: CoalitionCore, request: ReadRequest) -> ReadResponse:
    """Decide whether a step may deserialize the bytes that it read for an input.

    A step with an intent must read the version that the intent lists. Other readers must read the newest version. The
    read is accepted if these conditions hold in every coalition that has a record of the version:

    - The bytes match the version's record, and the version's lineage verifies.
    - The version is neither invalidated nor out of date after a consent withdrawal.
    - If no digest is compared, the record has no blocking gap, or the user has waived that check.
    - The version has no failed check. This condition is waived for an asset check that runs without an intent.

    Otherwise, the response rejects the read and gives a cause. As a side effect, the node stores any valid records from
    the input's sidecar, which is the file of signed records next to the data.

    Raises:
        `RequestRefusedError`: if the request is malformed, or if a required coalition is unavailable
            (`GOVERNANCE_MISSING`), in which case the run must wait.
    """
    asset = resolve_asset_id(core, request.asset)
    digest = parse_hex_id(request.digest, "digest")
    try:
        sidecar_version = import_sidecar(core, request.sidecar)
    except DecodeError as exc:
        return _build_rejection("sidecar_unreadable", detail=str(exc)[:200])
    expected = _resolve_expected_version(core, request, asset, sidecar_version)
    if not expected:
        return _build_rejection("lineage_missing", asset=asset)
    records = {
        coalition: coalition.record_set.get(expected[coalition], MaterializationRecord)
        for coalition in expected
    }
    versions = [(coalition, version) for coalition, version in records.items() if version is not None]
    if len(versions) < len(expected):
        return _build_rejection("lineage_missing", asset=asset)
    # Put coalitions with partners first, so that the pipeline integration gets the version ID that partners know.
    versions.sort(key=lambda version: version[0].is_sole_member)
    try:
        grant = authorize_access(
            AccessRequest("check" if request.to_check and not request.intent else "read", core, versions)
        )
    except AccessDeniedError as exc:
        if exc.code == GOVERNANCE_MISSING:
            raise
        return ReadResponse(admitted=False, actuation=versions[0][1].id.hex(), causes=[exc.unmet[0].cause])
    responses = list(_verify_bytes(grant, request, digest, sidecar_version))
    response = next((each for each in responses if not each.admitted), responses[0])
    if response.admitted:
        unrecorded = list_unrecorded_coalitions(core, asset, expected)
        response = replace(response, unrecorded_in=unrecorded)
    if request.intent and response.bound and not request.views:
        return response
    return _apply_gaps(*versions[0], request, response)


def _apply_gaps(
    core: CoalitionCore,
    version: VerifiedRecord[MaterializationRecord],
    request: ReadRequest,
    response: ReadResponse,
) -> ReadResponse:
    """Reject an unhashed read of a record with a blocking gap, and fill in the response fields that describe gaps."""
    views = {name: request.view_sources.get(name, []) for name in request.views}
    known = KnownWrites.from_evidence(core, WriteEvidence(views))
    gaps = find_record_gaps(core, version, known, only_blocking=True)
    is_overwritten = not request.intent and any(gap.kind != "view_source" for gap in gaps)
    response = replace(
        response,
        changed_sources=[gap.asset for gap in gaps if gap.kind == "view_source"],
        needs_adoption=is_overwritten and response.admitted and is_adopted(core, version.body),
        needs_rebuild=is_overwritten and not response.admitted and is_derived(core, version),
    )
    if not gaps or not response.admitted or response.bound:
        return response
    intent = parse_hex_id(request.intent, "intent") if request.intent else b""
    if WaiverRule(core, intent).is_waived(version.body.asset, is_requested=request.is_waived):
        return response
    message = format_clause(format_gap_refusal(gaps[0], is_waived=request.is_waived), gaps[0].advice)
    cause = CodedReason(GAP_CAUSE, {"asset": version.body.asset}, message=message)
    return replace(
        response, admitted=False, causes=[cause], sidecar="", unrecorded_in=[], needs_adoption=False
    )


def list_unknown_records(core: CoalitionCore, request: UnknownRecordsRequest) -> list[str]:
    """Return the requested record IDs that none of the node's coalitions stores."""
    if len(request.records) > UNKNOWN_RECORDS_MAX:
        raise RequestRefusedError("form_invalid", f"Specify at most {UNKNOWN_RECORDS_MAX:,} records.", 422)
    unknown = {parse_hex_id(record, "record") for record in request.records}
    for coalition in core.coalitions:
        unknown -= coalition.store.find_existing_ids(unknown)
    return sorted(record.hex() for record in unknown)


def _resolve_expected_version(
    core: CoalitionCore, request: ReadRequest, asset: str, sidecar_version: bytes | None
) -> dict[CoalitionCore, bytes]:
    """Return the ID of the input version that a reader must read, in each coalition that has a record of it.

    The version depends on the reader:

    - A step with intents must read the version that its intents list. The result is empty if they don't list the input.
    - A reader that has no intent known to this node must read the newest version. If the node knows of no version, it
      uses the one named in the sidecar (the file of signed records next to the data).
    """
    linked = list_linked_intents(core, parse_hex_id(request.intent, "intent")) if request.intent else []
    intents: dict[CoalitionCore, VerifiedRecord[Intent]] = {}
    for coalition, intent_id in linked:
        tracked = coalition.requester.get_tracked_intent(intent_id)
        if tracked is not None:
            intents[coalition] = tracked.intent
    if intents:
        return _find_version_in_intents(intents, asset, request.partition)
    newest = find_latest_heads(core.coalitions, asset, request.partition, get_read_environment(core, request))
    if newest or sidecar_version is None:
        return newest
    for coalition in core.coalitions.list_active_cores():
        governance = coalition.record_set.get_governance()
        if governance is None or governance.is_governed(asset):
            return {coalition: sidecar_version}
    return {core: sidecar_version}


def _find_version_in_intents(
    intents: Mapping[CoalitionCore, VerifiedRecord[Intent]], asset: str, partition: str
) -> dict[CoalitionCore, bytes]:
    """Return, by coalition, the ID of the input version that a step's intents refer to.

    The intents may list the version directly or as a cross-coalition input.
    """
    expected: dict[CoalitionCore, bytes] = {}
    for coalition, intent in intents.items():
        if (version_id := _find_input_version_id(coalition, intent.body, asset, partition)) is not None:
            expected[coalition] = version_id
        for slot in (slot for slots in get_crossing_slots(coalition, intent.id).values() for slot in slots):
            _, crossed_asset, crossed_partition, _ = slot
            if (crossed_asset, crossed_partition) == (asset, partition):
                crossed = {
                    origin: version.id for origin, version in coalition.coalitions.find_versions_in_slot(slot)
                }
                expected = crossed | expected
    return expected


def _verify_bytes(
    grant: AccessGrant[Literal["read", "check"]],
    request: ReadRequest,
    digest: bytes,
    sidecar_version: bytes | None,
) -> Iterator[ReadResponse]:
    for coalition, version in grant.request.versions:
        yield _compare_with_record(coalition, request, digest, version, sidecar_version)


def _compare_with_record(
    core: CoalitionCore,
    request: ReadRequest,
    digest: bytes,
    version: VerifiedRecord[MaterializationRecord],
    sidecar_version: bytes | None,
) -> ReadResponse:
    """Accept the data that a step read if its asset, partition, digest, and size match a version's record.

    The digest and size are skipped if the version was recorded without a content digest. If the digest is salted, a
    step whose Comity version doesn't support salts is rejected.

    Data with the wrong content is rejected with the cause `content_changed`. If the data is recognized as a different
    recorded version, the cause is `lineage_of_another` instead (see `_explain_mismatch`).
    """
    asset = resolve_asset_id(core, request.asset)
    expected = version.id
    if (version.body.asset, version.body.partition) != (asset, request.partition):
        return _build_wrong_partition_rejection(version.body, asset, request.partition)
    content = version.body.content
    if request.fetched:
        file = version.body.shared or content
        is_changed = not get_transfer_media_type(version.body) or (file.digest, file.size) != (
            digest,
            request.size,
        )
    else:
        is_changed = content.bound_by != "nothing" and (content.digest, content.size) != (
            digest,
            request.size,
        )
    if is_changed:
        changed = _explain_mismatch(core, request, version, sidecar_version)
        keys = list(version.body.pseudonym_keys)
        dataset = find_dataset_location(core, version.header.realm, asset, request.partition)
        return replace(changed, media_type=content.media_type, dataset=dataset, pseudonym_keys=keys)
    has_counted_rows = content.bound_by != "nothing" and (bool(content.columns) or not request.fetched)
    is_from_own_store = request.fetched and version.body.shared is not None
    permitted = find_permitted_partition(version.body, core.record_set.get) if is_from_own_store else None
    needs_sidecar = version.member == core.identity.member and not request.sidecar
    return ReadResponse(
        admitted=True,
        actuation=expected.hex(),
        rows=content.rows if has_counted_rows else None,
        bound=request.fetched or content.bound_by != "nothing",
        sidecar=build_sidecar(core, expected, own=True) if needs_sidecar else "",
        columns=list(map(unescape_column_name, content.columns))
        if version.member != core.identity.member
        else [],
        index_permit=build_partition_output(permitted) if permitted else None,
    )


def _explain_mismatch(
    core: CoalitionCore,
    request: ReadRequest,
    expected: VerifiedRecord[MaterializationRecord],
    sidecar_version: bytes | None,
) -> ReadResponse:
    """Build the response that rejects an input whose data doesn't match the expected version, and explain why.

    The cause is normally `content_changed`. It is `lineage_of_another` if the data turns out to be an intact copy of
    some other version. For that, both of the following must be true:

    - The data matches the version named in its sidecar (the file of signed records next to the data).
    - That other version may still be read, or this organization has rolled it back.
    """
    body = expected.body
    label = _format_asset_partition(body.asset, body.partition)
    parameters: dict[str, int | str] = {"asset": body.asset, "writer": expected.member}
    if body.partition:
        parameters["partition"] = body.partition
    parameters |= {"generation": body.generation, "run": get_producing_run(core, expected.body).run}
    message = (
        f"the content of {label} does not match the version that {expected.member} recorded:"
        f" {_describe_version(core, expected)}"
    )
    if body.content.salted:
        message += ". Its digest is salted, so the sidecar file is also required to verify it"
    if is_hook_digest(core, expected, request.digest):
        message += (
            ". A dbt hook wrote to the table after that record, so the record doesn't cover those rows. Move the"
            " hook's statement into the model's own post_hook, which runs before the model is recorded"
        )
    cause = CodedReason("content_changed", parameters, message=message)
    changed = ReadResponse(admitted=False, actuation=expected.id.hex(), causes=[cause])
    actual = core.record_set.get(sidecar_version, MaterializationRecord)
    if actual is None:
        return changed
    other = actual.body
    matches_sidecar = (other.content.digest.hex(), other.content.size) == (request.digest, request.size)
    if not matches_sidecar:
        return changed
    same_slot = (other.asset, other.partition) == (body.asset, body.partition)
    rolled_back = same_slot and _is_rolled_back(core, actual)
    if not rolled_back and any(iter_unmet_conditions(AccessRequest("read", core, [(core, actual)]))):
        return changed
    if not same_slot:
        return _build_wrong_partition_rejection(other, body.asset, body.partition)
    location_hint = _format_location_hint(core, actual, expected)
    actual_text = _describe_version(core, actual)
    expected_text = _describe_version(core, expected)
    message = (
        f"{label} was rolled back from generation {other.generation} to generation {body.generation}"
        if rolled_back
        else f"the stored data for {label} is {actual_text}, but the step expected {expected_text}{location_hint}"
    )
    parameters["found"] = other.generation
    cause = CodedReason("lineage_of_another", parameters, message=message)
    # If two of this organization's processes committed versions concurrently, the slower one may have overwritten the
    # newer version. Only the newest version is restored, never an older one that a decision was based on.
    heads = list_effective_heads(core, body.asset, body.partition, expected.header.realm)
    may_restore = actual.member == core.identity.member and expected.id in {head.actuation for head in heads}
    restore_digest = body.content.digest.hex() if may_restore else ""
    return ReadResponse(admitted=False, actuation=expected.id.hex(), causes=[cause], put_back=restore_digest)


def _is_rolled_back(core: CoalitionCore, version: VerifiedRecord[MaterializationRecord]) -> bool:
    return version.member == core.identity.member and "rolled_back" in get_retraction_outcomes(
        core.record_set, version
    )


def _build_rejection(code: str, **parameters: str) -> ReadResponse:
    return ReadResponse(admitted=False, causes=[CodedReason(code, dict(parameters))])


def get_read_environment(core: CoalitionCore, request: ReadRequest) -> str:
    """Return the environment to use for a read that has no intent."""
    return request.realm or get_default_environment(core)


def _find_input_version_id(core: CoalitionCore, intent: Intent, asset: str, partition: str) -> bytes | None:
    """Return the ID of the version of an asset partition that the intent lists as an input, or `None`.

    The decision was based on this version, so the step may not read any other version.
    """
    inputs = intent.collect_input_ids()
    # The input is usually the newest version. A full search would load the records of all partitions once per
    # partition.
    heads = core.store.list_heads(asset, partition, coalition=core.coalition)
    for version_id in [head.actuation for head in heads if head.actuation in inputs] or sorted(inputs):
        record = core.record_set.get(version_id, MaterializationRecord)
        if record is not None and (record.body.asset, record.body.partition) == (asset, partition):
            return version_id
    return None


def _describe_version(core: CoalitionCore, version: VerifiedRecord[MaterializationRecord]) -> str:
    """Describe a version by its version number, its creation date, and the run that wrote it.

    The file's location is omitted because no record contains it.
    """
    run = get_producing_run(core, version.body)
    step = f", step {quote_if_needed(run.step)}" if run.step else ""
    run_text = f"{quote_if_needed(run.orchestrator)} run {quote_if_needed(run.run)}{step}"
    return f"generation {version.body.generation} (created on {format_utc_timestamp(version.header.at)} by {run_text})"


def _format_location_hint(
    core: CoalitionCore,
    actual: VerifiedRecord[MaterializationRecord],
    expected: VerifiedRecord[MaterializationRecord],
) -> str:
    if expected.member != core.identity.member:
        return ""
    is_newer = actual.member == expected.member and actual.body.generation > expected.body.generation
    if is_newer and any(
        restore.backup <= actual.header.at <= restore.at for restore in core.restore_state.read_restores()
    ):
        return ". This node was restored from a backup that predates this data. Materialize the asset again"
    # Two programs may write the same asset, each to its own directory.
    return ", which is stored wherever that run writes its output"


def _build_wrong_partition_rejection(
    version: MaterializationRecord, asset: str, partition: str
) -> ReadResponse:
    expected = _format_asset_partition(asset, partition)
    actual = _format_asset_partition(version.asset, version.partition)
    parameters: dict[str, int | str] = {"asset": asset, "made": version.asset}
    if version.partition or partition:
        parameters |= {"partition": partition, "made_partition": version.partition}
    message = f"this data belongs to {actual}, not {expected}"
    return ReadResponse(
        admitted=False, causes=[CodedReason("lineage_of_another", parameters, message=message)]
    )


def _format_asset_partition(asset: str, partition: str) -> str:
    return f"partition {partition} of {asset}" if partition else asset
