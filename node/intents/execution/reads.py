"""Verifies an input's digest, which the step computes, against its record and lineage, and explains a mismatch."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Literal

from comity.attestation.state_machines.invalidation import get_retraction_outcomes
from comity.node.access_checks.authorization import (
    AccessDeniedError,
    AccessGrant,
    authorize_access,
    iter_unmet_conditions,
)
from comity.node.access_checks.request import AccessRequest
from comity.node.client.problems import parse_hex_id
from comity.node.client.step_schemas import CodedReason, ReadRequest, ReadResponse
from comity.node.core.core import CoalitionCore
from comity.node.core.covered_assets import OUT
from comity.node.core.crossings import get_crossing_slots, list_linked_intents
from comity.node.core.heads import find_latest_heads, list_effective_heads
from comity.node.derived_state.assets import is_asset_governed, resolve_asset_id
from comity.node.derived_state.automation_credentials import get_default_environment
from comity.node.derived_state.shares import get_transfer_media_type
from comity.node.derived_state.versions import get_producing_run
from comity.node.intents.execution.sidecars import build_sidecar, import_sidecar
from comity.node.messages.escaping import quote_if_needed
from comity.protocol.bodies.execution import Intent, MaterializationRecord
from comity.protocol.errors import DecodeError
from comity.protocol.serialization.toml_values import format_utc_timestamp
from comity.protocol.serialization.verified import VerifiedRecord


def verify_read(core: CoalitionCore, form: ReadRequest) -> ReadResponse:
    """Whether the bytes of an input may be deserialised. Each coalition with a record of the version has to admit them.

    The node keeps the sidecar's valid records. A step reads the version of its decision; other readers get the newest.
    The bytes must match its record, and its lineage must verify. It must not be invalidated, out of date, or have a
    failed check; only an asset check without an intent ignores failed checks. Otherwise the answer is no, with a cause.

    Raises:
        Refused: the form is malformed, or a needed coalition is unavailable (`OUT`), so the run has to wait.
    """
    asset = resolve_asset_id(core, form.asset)
    digest = parse_hex_id(form.digest, "digest")
    try:
        sidecar_version = import_sidecar(core, form.sidecar)
    except DecodeError as exc:
        return _build_rejection("sidecar_unreadable", detail=str(exc)[:200])
    wanted = _resolve_expected_version(core, form, asset, sidecar_version)
    if not wanted:
        return _build_rejection("lineage_missing", asset=asset)
    records = {
        coalition: coalition.holdings.get(wanted[coalition], MaterializationRecord) for coalition in wanted
    }
    versions = [(coalition, version) for coalition, version in records.items() if version is not None]
    if len(versions) < len(wanted):
        return _build_rejection("lineage_missing", asset=asset)
    # The bridge gets the id that partners know.
    versions.sort(key=lambda version: version[0].is_sole_member)
    try:
        cleared = authorize_access(
            AccessRequest("check" if form.to_check and not form.intent else "read", core, versions)
        )
    except AccessDeniedError as exc:
        if exc.code == OUT:
            raise
        return ReadResponse(admitted=False, actuation=versions[0][1].id.hex(), causes=[exc.unmet[0].cause])
    answers = list(_verify_bytes(cleared, form, digest, sidecar_version))
    changed = sorted(set(_iter_changed_view_sources(core, form, versions))) if form.views else []
    if refusal := next((answer for answer in answers if not answer.admitted), None):
        return replace(refusal, changed_sources=changed)
    unrecorded = [
        coalition.name
        for coalition in core.coalitions.list_active_cores()
        if coalition not in wanted and is_asset_governed(coalition, asset)
    ]
    return replace(answers[0], unrecorded_in=unrecorded, changed_sources=changed)


def _iter_changed_view_sources(
    core: CoalitionCore,
    form: ReadRequest,
    versions: Sequence[tuple[CoalitionCore, VerifiedRecord[MaterializationRecord]]],
) -> Iterator[str]:
    """The inputs of a view's version, and of the views among these, that have another version now."""
    views, pending, seen = {resolve_asset_id(core, name) for name in form.views}, list(versions), set[bytes]()
    while pending:
        coalition, view = pending.pop()
        for source in coalition.holdings.get_all(set(view.body.inputs) - seen, MaterializationRecord):
            seen.add(source.id)
            asset, partition = source.body.asset, source.body.partition
            if (
                source.id
                not in find_latest_heads(core.coalitions, asset, partition, view.header.realm).values()
            ):
                yield asset
            elif asset in views:
                pending.append((coalition, source))


def _resolve_expected_version(
    core: CoalitionCore, form: ReadRequest, asset: str, sidecar_version: bytes | None
) -> dict[CoalitionCore, bytes]:
    """The version that has to be read, by its id in each coalition that has a record of it.

    That is the version that the decision rested on. Without a decision it is the newest, or else that of the sidecar.
    The result is empty if the step's intents do not name the input. An intent that this node does not track counts as
    no decision.
    """
    linked = list_linked_intents(core, parse_hex_id(form.intent, "intent")) if form.intent else []
    intents: dict[CoalitionCore, VerifiedRecord[Intent]] = {}
    for coalition, intent_id in linked:
        tracked = coalition.requester.get_tracked_intent(intent_id)
        if tracked is not None:
            intents[coalition] = tracked.intent
    if intents:
        return _find_version_in_intents(intents, asset, form.partition)
    newest = find_latest_heads(core.coalitions, asset, form.partition, get_read_environment(core, form))
    if newest or sidecar_version is None:
        return newest
    for coalition in core.coalitions.list_active_cores():
        governance = coalition.holdings.get_governance()
        if governance is None or governance.is_governed(asset):
            return {coalition: sidecar_version}
    return {core: sidecar_version}


def _find_version_in_intents(
    intents: Mapping[CoalitionCore, VerifiedRecord[Intent]], asset: str, partition: str
) -> dict[CoalitionCore, bytes]:
    """The version of an input that the intents of a step name, or that has crossed into one of them."""
    wanted: dict[CoalitionCore, bytes] = {}
    for coalition, intent in intents.items():
        if (version_id := _find_input_version_id(coalition, intent.body, asset, partition)) is not None:
            wanted[coalition] = version_id
        for slot in (slot for slots in get_crossing_slots(coalition, intent.id).values() for slot in slots):
            _, crossed_asset, crossed_partition, _ = slot
            if (crossed_asset, crossed_partition) == (asset, partition):
                crossed = {
                    origin: version.id for origin, version in coalition.coalitions.find_versions_in_slot(slot)
                }
                wanted = crossed | wanted
    return wanted


def _verify_bytes(
    cleared: AccessGrant[Literal["read", "check"]],
    form: ReadRequest,
    digest: bytes,
    sidecar_version: bytes | None,
) -> Iterator[ReadResponse]:
    for coalition, version in cleared.request.versions:
        yield _compare_with_record(coalition, form, digest, version, sidecar_version)


def _compare_with_record(
    core: CoalitionCore,
    form: ReadRequest,
    digest: bytes,
    version: VerifiedRecord[MaterializationRecord],
    sidecar_version: bytes | None,
) -> ReadResponse:
    """Admit bytes with the recorded asset and partition and, if a digest binds the version, its digest and size.

    A step that is too old to know salts is refused a version with a salted digest.
    Other bytes get `lineage_of_another` if they are those of their sidecar's version, and that version is readable or
    an own one that was rolled back. Otherwise they get `content_changed`.
    """
    asset, wanted = resolve_asset_id(core, form.asset), version.id
    if (version.body.asset, version.body.partition) != (asset, form.partition):
        return _build_wrong_partition_rejection(version.body, asset, form.partition)
    content = version.body.content
    if content.salted and not form.knows_salts:
        message = (
            f"{asset} has a salted digest, which this step cannot verify. Upgrade Comity in the step's"
            " environment"
        )
        return ReadResponse(
            False, wanted.hex(), [CodedReason("salt_needed", {"asset": asset}, message=message)]
        )
    if form.fetched:
        file = version.body.shared or content
        is_changed = not get_transfer_media_type(version.body) or (file.digest, file.size) != (
            digest,
            form.size,
        )
    else:
        is_changed = content.bound_by != "nothing" and (content.digest, content.size) != (digest, form.size)
    if is_changed:
        changed = _explain_mismatch(core, form, version, sidecar_version)
        keys = list(version.body.pseudonym_keys)
        return replace(changed, media_type=content.media_type, pseudonym_keys=keys)
    has_counted_rows = content.bound_by != "nothing" and (bool(content.columns) or not form.fetched)
    needs_sidecar = version.member == core.identity.member and not form.sidecar
    return ReadResponse(
        admitted=True,
        actuation=wanted.hex(),
        rows=content.rows if has_counted_rows else None,
        bound=form.fetched or content.bound_by != "nothing",
        sidecar=build_sidecar(core, wanted, own=True) if needs_sidecar else "",
    )


def _explain_mismatch(
    core: CoalitionCore,
    form: ReadRequest,
    wanted: VerifiedRecord[MaterializationRecord],
    sidecar_version: bytes | None,
) -> ReadResponse:
    """Refuse bytes that do not match the wanted version, and say why.

    The cause is `lineage_of_another` if they match the version of their sidecar, and that version may be read or is an
    own one that was rolled back. Otherwise it is `content_changed`.
    """
    body = wanted.body
    words = _format_asset_partition(body.asset, body.partition)
    parameters: dict[str, int | str] = {"asset": body.asset, "writer": wanted.member}
    if body.partition:
        parameters["partition"] = body.partition
    parameters |= {"generation": body.generation, "run": get_producing_run(core, wanted.body).run}
    message = (
        f"the content of {words} does not match the version that {wanted.member} recorded:"
        f" {_describe_version(core, wanted)}"
    )
    if body.content.salted:
        message += ". Its digest is salted, so the sidecar file is also required to verify it"
    cause = CodedReason("content_changed", parameters, message=message)
    changed = ReadResponse(admitted=False, actuation=wanted.id.hex(), causes=[cause])
    actual = core.holdings.get(sidecar_version, MaterializationRecord)
    if actual is None:
        return changed
    other = actual.body
    matches_sidecar = (other.content.digest.hex(), other.content.size) == (form.digest, form.size)
    if not matches_sidecar:
        return changed
    same_slot = (other.asset, other.partition) == (body.asset, body.partition)
    rolled_back = same_slot and _is_rolled_back(core, actual)
    if not rolled_back and any(iter_unmet_conditions(AccessRequest("read", core, [(core, actual)]))):
        return changed
    if not same_slot:
        return _build_wrong_partition_rejection(other, body.asset, body.partition)
    where = _format_location_hint(core, actual, wanted)
    actual_words, wanted_words = _describe_version(core, actual), _describe_version(core, wanted)
    message = (
        f"{words} was rolled back from generation {other.generation} to generation {body.generation}"
        if rolled_back
        else f"the stored data for {words} is {actual_words}, but the step expected {wanted_words}{where}"
    )
    parameters["found"] = other.generation
    cause = CodedReason("lineage_of_another", parameters, message=message)
    # If two processes of this organization put versions in place, the late one may have won. Only the newest
    # version is put back, not an older one that a decision rested on.
    heads = list_effective_heads(core, body.asset, body.partition, wanted.header.realm)
    may_put_back = actual.member == core.identity.member and wanted.id in {head.actuation for head in heads}
    put_back = body.content.digest.hex() if may_put_back else ""
    return ReadResponse(admitted=False, actuation=wanted.id.hex(), causes=[cause], put_back=put_back)


def _is_rolled_back(core: CoalitionCore, version: VerifiedRecord[MaterializationRecord]) -> bool:
    return version.member == core.identity.member and "rolled_back" in get_retraction_outcomes(
        core.holdings, version
    )


def _build_rejection(code: str, **parameters: str) -> ReadResponse:
    return ReadResponse(admitted=False, causes=[CodedReason(code, dict(parameters))])


def get_read_environment(core: CoalitionCore, form: ReadRequest) -> str:
    """The realm of a read that names no intent."""
    return form.realm or get_default_environment(core)


def _find_input_version_id(core: CoalitionCore, intent: Intent, asset: str, partition: str) -> bytes | None:
    """The actuation that the decision rested on. If there are several versions, only that one may be read."""
    inputs = intent.collect_input_ids()
    # Mostly it is the newest. A search would load the records of all partitions, for each partition.
    heads = core.store.list_heads(asset, partition, coalition=core.coalition)
    for actuation_id in [head.actuation for head in heads if head.actuation in inputs] or sorted(inputs):
        record = core.holdings.get(actuation_id, MaterializationRecord)
        if record is not None and (record.body.asset, record.body.partition) == (asset, partition):
            return actuation_id
    return None


def _describe_version(core: CoalitionCore, version: VerifiedRecord[MaterializationRecord]) -> str:
    """Name a version by its generation, its time and the run that made it. No record says where its file lies."""
    run = get_producing_run(core, version.body)
    step = f", step {quote_if_needed(run.step)}" if run.step else ""
    by = f"{quote_if_needed(run.orchestrator)} run {quote_if_needed(run.run)}{step}"
    return (
        f"generation {version.body.generation} (created on {format_utc_timestamp(version.header.at)} by {by})"
    )


def _format_location_hint(
    core: CoalitionCore,
    actual: VerifiedRecord[MaterializationRecord],
    wanted: VerifiedRecord[MaterializationRecord],
) -> str:
    if wanted.member != core.identity.member:
        return ""
    is_newer = actual.member == wanted.member and actual.body.generation > wanted.body.generation
    if is_newer and any(restore.backup <= actual.header.at <= restore.at for restore in core.restored.read()):
        return ". This node was restored from a backup that predates this data. Materialize the asset again"
    # Two programs may make one asset, each in a folder of its own.
    return ", which is stored wherever that run writes its output"


def _build_wrong_partition_rejection(
    version: MaterializationRecord, asset: str, partition: str
) -> ReadResponse:
    wanted, actual = (
        _format_asset_partition(asset, partition),
        _format_asset_partition(version.asset, version.partition),
    )
    parameters: dict[str, int | str] = {"asset": asset, "made": version.asset}
    if version.partition or partition:
        parameters |= {"partition": partition, "made_partition": version.partition}
    message = f"this data belongs to {actual}, not {wanted}"
    return ReadResponse(
        admitted=False, causes=[CodedReason("lineage_of_another", parameters, message=message)]
    )


def _format_asset_partition(asset: str, partition: str) -> str:
    return f"partition {partition} of {asset}" if partition else asset
