"""Shows an approver the rows of a waiting result (`comity release show`), and opens files of pooled figures.

The node checks the person's request, a runner reads the rows, and the request is recorded.
The rows only pass through the node's memory. Spec: docs/spec/policy.md section 8.3.
"""

from __future__ import annotations

import base64
from dataclasses import replace
from itertools import chain
from typing import Final, Literal

import msgspec

from comity.attestation.authority.authoring import NO_SALT
from comity.attestation.authority.verification import verify
from comity.attestation.state_machines.invalidation import versions_before
from comity.attestation.state_machines.pooling import offer_behind, question_behind, terms_named
from comity.attestation.state_machines.releases import copy_record_id
from comity.node.access_checks.authorization import AccessDeniedError, AccessGrant, clear
from comity.node.access_checks.copy_status import look_request, reason_of, results_of
from comity.node.access_checks.request import AccessRequest
from comity.node.agents.runners import RunnerManager
from comity.node.client.pool_client import unsealed
from comity.node.client.problems import RequestRefusedError
from comity.node.client.result_preview_schemas import (
    LOOKED,
    ResultPreviewJob,
    ResultPreviewRequest,
    ResultPreviewSection,
    VersionContent,
)
from comity.node.core.core import CoalitionCore
from comity.node.core.service import CoalitionService
from comity.node.derived_state.assets import governance_in
from comity.node.derived_state.result_viewers import viewer_classes
from comity.node.derived_state.sealing import is_sealed
from comity.node.derived_state.shares import sharing_coalitions
from comity.node.derived_state.versions import held_version, with_twins
from comity.node.intents.execution.sealing_keys import give
from comity.node.node_dir import pool_files, subject_indexes
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.node_dir.shared_files import SharedFileStore
from comity.node.views.request_data import data_of
from comity.protocol.bodies.execution import MaterializationRecord, Observation, ShareRelease
from comity.protocol.bodies.governance import Credential
from comity.protocol.decision_inputs.value_obligations import columns_of
from comity.protocol.errors import DecodeError, VerificationError
from comity.protocol.exchange.sealing import heading_in
from comity.protocol.pooling.display_tables import DisplayTable, cut_notes, figure_table
from comity.protocol.pooling.merging import PooledResult, pool_answers
from comity.protocol.pooling.records import is_answer
from comity.protocol.pooling.response_validation import decode_answer_file
from comity.protocol.serialization.envelope import SignedRecord, decode_record
from comity.protocol.serialization.name_escaping import column_as_written
from comity.protocol.serialization.verified import is_a

FRESH_S: Final = 60
"""Seconds between the time of a request and the node's clock. The page signs with the node's time."""
STATEMENTS_MAX: Final = 200
"""Own observations on one version after which looks end. Many more could push an approval out of a query's answer."""
SETUP: Final = (
    'the operator must add a `[results]` section with `data = ["DATA DIRECTORY"]` to node.toml and'
    " restart the node"
)


async def look(
    service: CoalitionService, runners: RunnerManager, form: ResultPreviewRequest
) -> list[ResultPreviewSection]:
    """Show the rows of a result to the person who has signed a request. The request is on disk before they leave.

    Raises:
        Refused: `look_refused`, `not_found`, `agents_off`, `busy`, `data_unreadable`, `runner_failed`.
    """
    core, now = service.core, service.core.clock.now()
    try:
        record = decode_record(base64.b64decode(form.record, validate=True))
    except (ValueError, DecodeError) as exc:
        raise RequestRefusedError("record_unreadable", f"Invalid record: {exc}", 422) from exc
    parts = await service.call(_answer_parts, core, runners.home, record, now) or await _table_parts(
        service, runners, record, now
    )

    def keep() -> None:
        # A credential or a consent may have been withdrawn while the runner was reading.
        _clear_look(core, record, now)
        if not core.publish([record], (), durable=True).admitted:
            raise RequestRefusedError("look_refused", "The preview request could not be recorded.", 409)

    await service.call(keep)
    return parts


async def _table_parts(
    service: CoalitionService, runners: RunnerManager, record: SignedRecord, now: int
) -> list[ResultPreviewSection]:
    core = service.core
    is_shared = await service.call(
        lambda: bool(sharing_coalitions(core, held_version(core, record.header.subject[0]).body.asset))
    )
    if not any((runners.has_data, is_shared)):
        raise RequestRefusedError(
            "agents_off",
            "This node is not configured with the location of your tables.",
            409,
            f"To enable previews, {SETUP}.",
        )
    job = await service.call(
        lambda: _look_job(_clear_look(core, record, now), runners.home, record.header.authority)
    )
    done = await runners.do(LOOKED, job)
    if done.code:
        hint = (
            "Set `data` under [results] in node.toml to the store's directory, and make sure that the node"
            " can read it."
        )
        raise RequestRefusedError(
            done.code, done.message, 409, hint if done.code == "data_unreadable" else done.private
        )
    return done.parts


def _answer_parts(
    core: CoalitionCore, home: NodeDirectory, record: SignedRecord, now: int
) -> list[ResultPreviewSection]:
    """All figures of an answer to a pooled query; empty for another result. The node has the file itself."""
    cleared = _clear_look(core, record, now)
    if not is_answer(cleared.request.versions[0][1].body.asset):
        return []
    (person,) = core.holdings.get_all([record.header.authority], Credential)
    figures = figures_in(cleared, home, ShareRelease(NO_SALT, to=person.body.subject, role="look"))
    rows: list[list[str | None]] = [[cell.text for cell in row] for row in figures.rows]
    notes = ["This is everything that would be sent to the requester.", *figures.notes]
    # The bins of a Table 1 are rows, and would make each group's column wider than a screen.
    bins = [[cell.text for cell in row] for row in figures.rows if figures.has_bins_in(row)]
    rows = [row for row in rows if row not in bins]
    parts = [
        ResultPreviewSection(
            "rows", "Site response", notes, list(figures.headings), rows, {"rows": len(rows)}
        )
    ]
    if bins:
        counts: list[list[str | None]] = [
            [row[0], group, text]
            for row in bins
            for group, text in zip(figures.headings[1:-1:2], row[1:-1:2], strict=True)
        ]
        headings, note = ["figure", "group", "counts"], "These rounded counts would also be sent."
        parts.append(
            ResultPreviewSection(
                "rows", "Bins used to compute the medians", [note], headings, counts, {"rows": len(counts)}
            )
        )
    return parts


def figures_in(
    cleared: AccessGrant[Literal["look", "check"]], home: NodeDirectory, giving: ShareRelease
) -> DisplayTable:
    """The figures of an own answer, or own pooled figures. The key of a sealed file is on record as `giving`.

    Raises:
        Refused: `data_unreadable`.
    """
    for core, version in with_twins(*cleared.request.versions[0]):
        kept, question = pool_files.figures_of(home, version.id), question_behind(core.holdings, version)
        terms = terms_named(core.holdings, question.body.terms) if question is not None else None
        if kept is None or terms is None:
            continue
        if (file := kept.file).digest != version.body.content.digest:
            continue
        try:
            if file.is_sealed:
                file = unsealed(
                    file, give(cleared, home, giving, same_bytes=False).get(heading_in(file.content))
                )
            if is_answer(version.body.asset):
                answers = [version]
                pooled = pool_answers(terms, {version.member: decode_answer_file(file.content)})
            else:
                answers = list(core.holdings.get_all(version.body.inputs, MaterializationRecord))
                pooled = msgspec.json.decode(file.content, type=PooledResult)
            figures = figure_table(terms, pooled)
        except (DecodeError, msgspec.DecodeError) as exc:
            raise RequestRefusedError("data_unreadable", "The file for this version is corrupted.") from exc
        offers = filter(None, (offer_behind(core.holdings, answer) for answer in answers))
        cuts = {offer.member: offer.body.cut or 0 for offer in offers}
        return replace(figures, notes=(*cut_notes(cuts), *figures.notes))
    raise RequestRefusedError("data_unreadable", "This node has no stored aggregates for this version.")


def _clear_look(core: CoalitionCore, record: SignedRecord, now: int) -> AccessGrant[Literal["look"]]:
    """Clear the version that a request names. An approver must have signed it just now, for this content, once."""
    header = record.header
    try:
        signed = verify(record, core.holdings.directory)
    except (VerificationError, DecodeError) as exc:
        raise RequestRefusedError("look_refused", f"Cannot verify the preview request: {exc}", 409) from exc
    credential = core.holdings.get(header.authority, Credential)
    observes_one = header.outcome == "observed" and len(header.subject) == 1
    if not is_a(signed, Observation) or signed.body.claim != LOOKED or not observes_one:
        raise RequestRefusedError(
            "look_refused", "The record is not a request to preview a single version.", 409
        )
    version = held_version(core, header.subject[0])
    may_look = credential is not None and viewer_classes(core, version, credential)
    request, is_fresh = look_request(core, version), abs(now - header.at) <= FRESH_S
    count = len(core.store.about(version.id, "observation", member=version.member, limit=STATEMENTS_MAX))
    is_same_content = signed.body.shown == version.body.content.digest
    problems = {
        f"Only a person at {version.member} who can approve this result can view its rows.": not may_look,
        "The content hash in the request does not match the version.": not is_same_content,
        f"The request's timestamp differs from the node's clock by more than {FRESH_S} s.": not is_fresh,
        "This request was already used. Sign a new one.": bool(core.store.holds([record.id])),
        (
            f"This version already has {count} recorded previews, approvals, and declines, which is the"
            " limit. Materialize it again."
        ): count >= STATEMENTS_MAX,
    }
    if problem := next((words for words, holds in problems.items() if holds), ""):
        raise RequestRefusedError("look_refused", problem, 409)
    try:
        return clear(request)
    except AccessDeniedError as refusal:
        raise RequestRefusedError(
            "look_refused", f"The rows can no longer be viewed: {reason_of(refusal.unmet[0])}", 409
        ) from None


def _look_job(
    cleared: AccessGrant[Literal["look"]], home: NodeDirectory, credential: bytes | None
) -> ResultPreviewJob:
    ((core, version),) = cleared.request.versions
    governance, body, state = governance_in(core), version.body, version.header.governance
    results, stored = results_of(core, version), _stored(body, home)
    earlier = chain(
        (result.last_approved for result in results if result.last_approved is not None),
        (
            old
            for old in versions_before(core.holdings, version)
            for result in results
            if copy_record_id(core.holdings, old, result.to)
        ),
    )
    before = next((old for old in earlier if old.body.generation < body.generation), None)
    classes: dict[str, list[str]] = {}
    if state:
        for column, name in data_of(governance, body.asset, state, body.content.columns).columns:
            classes.setdefault(column_as_written(column), []).extend(filter(None, [name]))
    terms = [
        term.parameters for term in (state.restrictions if state else ()) if term.code == "min_group_rows"
    ]
    rows_by = (rule.rows_by for rule in governance.rules_for(body.asset))
    grouped_by = _columns_among(stored, *rows_by, *(term.get("column") for term in terms))[:1]
    several = (_columns_among(stored, *columns_of(term)) for term in terms if "columns" in term)
    grouped_by = max(several, key=len, default=list[str]()) or grouped_by
    indexed = subject_indexes.column_of(home, body.subjects) if body.subjects else ""
    persons = _columns_among(stored, *(term.get("distinct") for term in terms), indexed)
    grouped_by = grouped_by or [
        name for name in stored.columns if "quasi_identifier" in classes.get(name, ())
    ]
    (person,) = core.holdings.get_all([credential], Credential)
    giving = ShareRelease(NO_SALT, to=person.body.subject, role="look")
    keys = give(cleared, home, giving, same_bytes=True) if is_sealed(core, version) else {}
    old, person_column = _stored(before.body, home) if before is not None else None, next(iter(persons), "")
    if before is not None:
        try:
            compared = clear(AccessRequest("check", core, [(core, before)]))
            keys |= give(compared, home, giving, same_bytes=True) if is_sealed(core, before) else {}
        except AccessDeniedError:
            # Only its record is compared, and not its rows.
            old = msgspec.structs.replace(_stored(before.body, home), media_type="")
    return ResultPreviewJob(
        body.asset, body.partition, stored, old, classes, grouped_by, person_column, list(keys.items())
    )


def _columns_among(version: VersionContent, *names: object) -> list[str]:
    """Those of some columns that a version has, as it spells them."""
    wanted = (str(name).casefold() for name in names if name)
    return [column for name in wanted for column in version.columns if column.casefold() == name]


def _stored(version: MaterializationRecord, home: NodeDirectory) -> VersionContent:
    file = version.content
    columns = list(map(column_as_written, file.columns))
    shared = str(SharedFileStore(home.shared_files.absolute(), 0).path_of(version))
    return VersionContent(
        version.generation, file.digest.hex(), file.size, file.media_type, file.rows, columns, shared
    )
