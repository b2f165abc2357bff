"""Reads rows for an approver to review (`comity release show`), and reads the aggregates of pooled queries.

To show a version that is awaiting approval, the node checks the approver's request, has a subprocess read the rows, and
records the request. The node passes the rows on without saving them.

Spec: docs/spec/policy.md section 8.3.
"""

from __future__ import annotations

import base64
from dataclasses import replace
from itertools import chain
from typing import Final, Literal

import msgspec

from comity.attestation.authority.authoring import NO_SALT
from comity.attestation.authority.verification import verify_record
from comity.attestation.state_machines.invalidation import iter_previous_versions
from comity.attestation.state_machines.pooling import (
    find_originating_offer,
    find_originating_query,
    find_terms_by_digest,
)
from comity.attestation.state_machines.releases import find_copy_record_id
from comity.node.access_checks.authorization import AccessDeniedError, AccessGrant, authorize_access
from comity.node.access_checks.copy_status import (
    build_view_request,
    describe_unmet_condition,
    list_version_copy_statuses,
)
from comity.node.access_checks.request import AccessRequest
from comity.node.agents.runners import RunnerManager
from comity.node.client.pool_client import decrypt_aggregates_file
from comity.node.client.problems import RequestRefusedError
from comity.node.client.result_preview_schemas import (
    PREVIEW_CLAIM,
    ResultPreviewJob,
    ResultPreviewRequest,
    ResultPreviewSection,
    VersionContent,
)
from comity.node.core.core import CoalitionCore
from comity.node.core.service import CoalitionService
from comity.node.derived_state.assets import require_governance
from comity.node.derived_state.result_viewers import list_viewer_authority_classes
from comity.node.derived_state.sealing import is_sealed
from comity.node.derived_state.shares import list_sharing_coalitions
from comity.node.derived_state.versions import get_version_record, list_records_across_coalitions
from comity.node.intents.execution.sealing_keys import release_keys
from comity.node.node_dir import pool_files, subject_indexes
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.node_dir.shared_files import SharedFileStore
from comity.node.views.request_data import summarize_data
from comity.protocol.bodies.execution import MaterializationRecord, Observation, ShareRelease
from comity.protocol.bodies.governance import Credential
from comity.protocol.decision_inputs.value_obligations import resolve_obligation_columns
from comity.protocol.errors import DecodeError, VerificationError
from comity.protocol.exchange.sealing import parse_sealed_header
from comity.protocol.pooling.display_tables import DisplayTable, build_display_table, iter_data_cut_notes
from comity.protocol.pooling.merging import PooledResult, pool_responses
from comity.protocol.pooling.records import is_site_response_asset
from comity.protocol.pooling.response_validation import decode_site_response
from comity.protocol.serialization.envelope import SignedRecord, decode_record
from comity.protocol.serialization.name_escaping import unescape_column_name
from comity.protocol.serialization.verified import has_body_type

REQUEST_AGE_S_MAX: Final = 60
"""The maximum difference in seconds between a request's timestamp and the node's clock. The web UI signs requests with
the node's time.
"""
OBSERVATIONS_MAX: Final = 200
"""Once this organization has this many observation records on a version, requests to view its rows are refused. Each
view adds a record, and too many records could push an approval out of the results of a record query.
"""
SETUP_HINT: Final = (
    'the operator must add a `[results]` section with `data = ["DATA DIRECTORY"]` to node.toml and'
    " restart the node"
)


async def preview_result(
    service: CoalitionService, runners: RunnerManager, preview_request: ResultPreviewRequest
) -> list[ResultPreviewSection]:
    """Return a preview of the rows of a version that needs approval, for the approver who signed the request.

    The request is recorded on disk before any rows are returned.

    Raises:
        `RequestRefusedError`: with the code `look_refused`, `not_found`, `agents_off`, `busy`, `data_unreadable`, or
            `runner_failed`.
    """
    core = service.core
    now = service.core.clock.now()
    try:
        record = decode_record(base64.b64decode(preview_request.record, validate=True))
    except (ValueError, DecodeError) as exc:
        raise RequestRefusedError("record_unreadable", f"Invalid record: {exc}", 422) from exc
    parts = await service.call(
        _build_site_response_preview, core, runners.home, record, now
    ) or await _build_table_preview(service, runners, record, now)

    def record_preview_request() -> None:
        # Check again, because a credential or consent may have been withdrawn while the runner was reading.
        _authorize_preview(core, record, now)
        if not core.publish([record], (), durable=True).admitted:
            raise RequestRefusedError("look_refused", "The preview request could not be recorded.", 409)

    await service.call(record_preview_request)
    return parts


async def _build_table_preview(
    service: CoalitionService, runners: RunnerManager, record: SignedRecord, now: int
) -> list[ResultPreviewSection]:
    core = service.core
    is_shared = await service.call(
        lambda: bool(
            list_sharing_coalitions(core, get_version_record(core, record.header.subject[0]).body.asset)
        )
    )
    if not (runners.has_data or is_shared):
        raise RequestRefusedError(
            "agents_off",
            "This node is not configured with the location of your tables.",
            409,
            f"To enable previews, {SETUP_HINT}.",
        )
    job = await service.call(
        lambda: _build_preview_job(
            _authorize_preview(core, record, now), runners.home, record.header.authority
        )
    )
    job_result = await runners.run_job(PREVIEW_CLAIM, job)
    if job_result.code:
        hint = (
            "Set `data` under [results] in node.toml to the store's directory, and make sure that the node"
            " can read it."
        )
        raise RequestRefusedError(
            job_result.code,
            job_result.message,
            409,
            hint if job_result.code == "data_unreadable" else job_result.private,
        )
    return job_result.parts


def _build_site_response_preview(
    core: CoalitionCore, home: NodeDirectory, record: SignedRecord, now: int
) -> list[ResultPreviewSection]:
    """Show an approver all aggregates in this site's response to a pooled query.

    Returns an empty list if the requested version is not such a response. Unlike a table preview, this needs no
    subprocess, because the node stores the response file itself.
    """
    grant = _authorize_preview(core, record, now)
    if not is_site_response_asset(grant.request.versions[0][1].body.asset):
        return []
    (person,) = core.record_set.get_all([record.header.authority], Credential)
    aggregates = read_aggregate_table(grant, home, ShareRelease(NO_SALT, to=person.body.subject, role="look"))
    rows: list[list[str | None]] = [[cell.text for cell in row] for row in aggregates.rows]
    notes = ["This is everything that would be sent to the requester.", *aggregates.notes]
    # Show a Table 1's bins separately, because they would make each group's column wider than a screen.
    bins = [[cell.text for cell in row] for row in aggregates.rows if aggregates.is_bins_row(row)]
    rows = [row for row in rows if row not in bins]
    parts = [
        ResultPreviewSection(
            "rows", "Site response", notes, list(aggregates.headings), rows, {"rows": len(rows)}
        )
    ]
    if bins:
        counts: list[list[str | None]] = [
            [row[0], group, text]
            for row in bins
            for group, text in zip(aggregates.headings[1:-1:2], row[1:-1:2], strict=True)
        ]
        headings = ["figure", "group", "counts"]
        note = "These rounded counts would also be sent."
        parts.append(
            ResultPreviewSection(
                "rows", "Bins used to compute the medians", [note], headings, counts, {"rows": len(counts)}
            )
        )
    return parts


def read_aggregate_table(
    grant: AccessGrant[Literal["look", "check"]], home: NodeDirectory, key_release: ShareRelease
) -> DisplayTable:
    """Read the stored aggregates of a pooled query, as a table for display.

    The aggregates are either this organization's response as a site, or the combined result of a query that this
    organization sent.

    If the aggregates are sealed, the node decrypts them and records its use of the key. `key_release` supplies the
    details for that record.

    Raises:
        `RequestRefusedError`: with the code `data_unreadable` if the file with the aggregates is missing or corrupt.
    """
    for core, version in list_records_across_coalitions(*grant.request.versions[0]):
        stored_aggregates = pool_files.load_statistics(home, version.id)
        question = find_originating_query(core.record_set, version)
        terms = find_terms_by_digest(core.record_set, question.body.terms) if question is not None else None
        if stored_aggregates is None or terms is None:
            continue
        if (file := stored_aggregates.file).digest != version.body.content.digest:
            continue
        try:
            if file.is_sealed:
                file = decrypt_aggregates_file(
                    file,
                    release_keys(grant, home, key_release, same_bytes=False).get(
                        parse_sealed_header(file.content)
                    ),
                )
            if is_site_response_asset(version.body.asset):
                site_responses = [version]
                pooled = pool_responses(terms, {version.member: decode_site_response(file.content)})
            else:
                site_responses = list(core.record_set.get_all(version.body.inputs, MaterializationRecord))
                pooled = msgspec.json.decode(file.content, type=PooledResult)
            aggregates = build_display_table(terms, pooled)
        except (DecodeError, msgspec.DecodeError) as exc:
            raise RequestRefusedError("data_unreadable", "The file for this version is corrupted.") from exc
        offers = filter(
            None, (find_originating_offer(core.record_set, site_response) for site_response in site_responses)
        )
        cuts = {offer.member: offer.body.cut or 0 for offer in offers}
        return replace(aggregates, notes=(*iter_data_cut_notes(cuts), *aggregates.notes))
    raise RequestRefusedError("data_unreadable", "This node has no stored aggregates for this version.")


def _authorize_preview(core: CoalitionCore, record: SignedRecord, now: int) -> AccessGrant[Literal["look"]]:
    """Validate a signed request to preview a version's rows, and return the access grant.

    The request must be signed by an approver, be recent, match the version's content, and not have been used before.
    """
    header = record.header
    try:
        signed = verify_record(record, core.record_set.directory)
    except (VerificationError, DecodeError) as exc:
        raise RequestRefusedError("look_refused", f"Cannot verify the preview request: {exc}", 409) from exc
    credential = core.record_set.get(header.authority, Credential)
    observes_one = header.outcome == "observed" and len(header.subject) == 1
    if not has_body_type(signed, Observation) or signed.body.claim != PREVIEW_CLAIM or not observes_one:
        raise RequestRefusedError(
            "look_refused", "The record is not a request to preview a single version.", 409
        )
    version = get_version_record(core, header.subject[0])
    may_view = credential is not None and list_viewer_authority_classes(core, version, credential)
    request = build_view_request(core, version)
    is_fresh = abs(now - header.at) <= REQUEST_AGE_S_MAX
    count = len(
        core.store.find_by_subject(version.id, "observation", member=version.member, limit=OBSERVATIONS_MAX)
    )
    is_same_content = signed.body.shown == version.body.content.digest
    problems = {
        f"Only a person at {version.member} who can approve this result can view its rows.": not may_view,
        "The content hash in the request does not match the version.": not is_same_content,
        f"The request's timestamp differs from the node's clock by more than {REQUEST_AGE_S_MAX} s.": not is_fresh,
        "This request was already used. Sign a new one.": bool(core.store.find_existing_ids([record.id])),
        (
            f"This version already has {count} recorded previews, approvals, and declines, which is the"
            " limit. Materialize it again."
        ): count >= OBSERVATIONS_MAX,
    }
    if problem := next((message for message, applies in problems.items() if applies), ""):
        raise RequestRefusedError("look_refused", problem, 409)
    try:
        return authorize_access(request)
    except AccessDeniedError as refusal:
        raise RequestRefusedError(
            "look_refused",
            f"The rows can no longer be viewed: {describe_unmet_condition(refusal.unmet[0])}",
            409,
        ) from None


def _build_preview_job(
    grant: AccessGrant[Literal["look"]], home: NodeDirectory, credential: bytes | None
) -> ResultPreviewJob:
    ((core, version),) = grant.request.versions
    governance = require_governance(core)
    body = version.body
    state = version.header.governance
    results = list_version_copy_statuses(core, version)
    stored = _describe_stored_version(body, home)
    earlier = chain(
        (result.last_approved for result in results if result.last_approved is not None),
        (
            old
            for old in iter_previous_versions(core.record_set, version)
            for result in results
            if find_copy_record_id(core.record_set, old, result.recipient)
        ),
    )
    previous_version = next((old for old in earlier if old.body.generation < body.generation), None)
    classes: dict[str, list[str]] = {}
    if state:
        for column, name in summarize_data(governance, body.asset, state, body.content.columns).columns:
            classes.setdefault(unescape_column_name(column), []).extend(filter(None, [name]))
    terms = [
        term.parameters for term in (state.restrictions if state else ()) if term.code == "min_group_rows"
    ]
    rows_by = (rule.rows_by for rule in governance.list_asset_rules(body.asset))
    grouped_by = _match_column_names(stored, *rows_by, *(term.get("column") for term in terms))[:1]
    multi_column_groups = (
        _match_column_names(stored, *resolve_obligation_columns(term)) for term in terms if "columns" in term
    )
    grouped_by = max(multi_column_groups, key=len, default=list[str]()) or grouped_by
    indexed_column = subject_indexes.read_index_column(home, body.subjects) if body.subjects else ""
    person_columns = _match_column_names(stored, *(term.get("distinct") for term in terms), indexed_column)
    grouped_by = grouped_by or [
        name for name in stored.columns if "quasi_identifier" in classes.get(name, ())
    ]
    (person,) = core.record_set.get_all([credential], Credential)
    key_release = ShareRelease(NO_SALT, to=person.body.subject, role="look")
    keys = release_keys(grant, home, key_release, same_bytes=True) if is_sealed(core, version) else {}
    old, person_column = (
        _describe_stored_version(previous_version.body, home) if previous_version is not None else None,
        next(iter(person_columns), ""),
    )
    if previous_version is not None:
        try:
            comparison_grant = authorize_access(AccessRequest("check", core, [(core, previous_version)]))
            keys |= (
                release_keys(comparison_grant, home, key_release, same_bytes=True)
                if is_sealed(core, previous_version)
                else {}
            )
        except AccessDeniedError:
            # Compare only the previous version's record, not its rows.
            old = msgspec.structs.replace(
                _describe_stored_version(previous_version.body, home), media_type=""
            )
    return ResultPreviewJob(
        body.asset, body.partition, stored, old, classes, grouped_by, person_column, list(keys.items())
    )


def _match_column_names(version: VersionContent, *names: object) -> list[str]:
    """Return those of `names` that are columns of `version`, ignoring case, in the version's own spelling."""
    folded_names = (str(name).casefold() for name in names if name)
    return [column for name in folded_names for column in version.columns if column.casefold() == name]


def _describe_stored_version(version: MaterializationRecord, home: NodeDirectory) -> VersionContent:
    file = version.content
    columns = list(map(unescape_column_name, file.columns))
    shared = str(SharedFileStore(home.shared_files.absolute(), 0).get_version_path(version))
    return VersionContent(
        version.generation, file.digest.hex(), file.size, file.media_type, file.rows, columns, shared
    )
