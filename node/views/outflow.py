"""Lists, for the web UI, the data that has recently left the organization.

This covers exports, copies, pooled query results, partners' uses, agents' queries, and external effects, as far as the
records show them. This code runs on the worker thread.

The web UI requests the list again after every change, so each record is read only once per node process. Records are
not verified again, because they were verified when they were stored.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Generator, Iterator
from functools import partial
from typing import Final, Literal, NamedTuple

from comity.attestation.state_machines.releases import MEMBER, RELEASED_TO, is_fetch_permission_only
from comity.node.client.delivery_schemas import EXPORT_ORCHESTRATOR
from comity.node.core.core import CoalitionCore
from comity.node.store.rows import RecordRow
from comity.node.views.uses import iter_record_batches, list_copy_approvers, may_have_read_inputs
from comity.node.views.version_disclosures import Contents, Disclosure, DisclosureReader, find_record_row
from comity.protocol.bodies.execution import Intent, MaterializationRecord, Observation, Start
from comity.protocol.decision_inputs.extracts import get_extract_source
from comity.protocol.limits import VOTE_REQUEST_AGE_S_MAX
from comity.protocol.pooling.records import (
    OFFER_EXTRACT_MEDIA_TYPE,
    is_site_response_asset,
)
from comity.protocol.serialization.name_escaping import AssetName

BATCH_SIZE: Final = 25
"""The number of records to read before yielding to other work. They take about a hundredth of a second."""


class EgressPath(NamedTuple):
    """One route by which an asset's data left the organization.

    `to` is the receiving member or agent. It is empty for an export, and for a step's side effect outside the pipeline,
    such as sending a message.
    """

    asset: str
    how: Literal["export", "copy", "answer", "use", "agent", "effect"]
    to: str


class Egress(NamedTuple):
    """A route, together with what was sent by it and who allowed that, if a version was sent."""

    path: EgressPath
    disclosure: Disclosure = Disclosure()
    copy_approved_by: tuple[str, ...] = ()


class LatestEgress(NamedTuple):
    """When data last left by a route, and the ID of the version or intent that explains it."""

    at: int
    record: bytes


class EgressTracker:
    """An incrementally updated index of how and when data left the organization, in one coalition."""

    def __init__(self) -> None:
        self._last_rows = {"intent": 0, "observation": 0, "actuation": 0}
        """The row number of the last record that was read, by record kind."""
        self._candidates = defaultdict[Egress, list[tuple[int, int, str]]](list)
        """For each egress path, the records that may show that it was used. Each entry has the record's time, its row
        number, and the output whose work must have started.
        """

    def find_egress_since(
        self, core: CoalitionCore, since: int
    ) -> Generator[None, None, dict[Egress, LatestEgress]]:
        """Return when data last left the organization by each route, such as an export or a copy to a partner.

        Only routes that were used at or after the time `since` are included. This is a generator that yields between
        batches of records, so that other work can run.
        """
        # A step can start days after it was requested.
        requested_since = since - VOTE_REQUEST_AGE_S_MAX
        reader, disclosures = DisclosureReader(), dict[bytes, Disclosure]()
        for kind, after in self._last_rows.items():
            row_numbers = core.store.list_row_numbers(kind, requested_since, after)
            for first in range(0, len(row_numbers), BATCH_SIZE):
                for row in core.store.get_by_row_numbers(row_numbers[first : first + BATCH_SIZE]):
                    for egress, output in (yield from _find_candidates(core, row, reader, disclosures)):
                        if egress.path.asset:
                            self._candidates[egress].append((row.at, row.row_number, output))
                    self._last_rows[kind] = row.row_number
                yield
        last, examined = dict[Egress, LatestEgress](), 0
        for egress, candidates in list(self._candidates.items()):
            candidates[:] = sorted(candidate for candidate in candidates if candidate[0] >= requested_since)
            if not candidates:
                del self._candidates[egress]
            for _, row_number, output in reversed(candidates):
                if (examined := examined + 1) % BATCH_SIZE == 0:
                    yield
                found = next(iter(core.store.get_by_row_numbers([row_number])), None)
                if found is not None and (at := _find_egress_time(core, found, output)) >= since:
                    header = found.read_header() if found.kind == "observation" else None
                    subjects = core.store.find_existing_ids(header.subject) if header else ()
                    last[egress] = LatestEgress(at, min(subjects, default=found.id))
                    break
        return last


def _find_candidates(
    core: CoalitionCore, row: RecordRow, reader: DisclosureReader, disclosures: dict[bytes, Disclosure]
) -> Generator[None, None, set[tuple[Egress, str]]]:
    """Return the routes that a record may be evidence for, each with the output whose work must have started, if any.

    `disclosures` is a cache of the versions that partners' intents read.
    """
    is_own = row.member == core.identity.member
    if row.kind == "observation":
        return {(egress, "") for egress in _iter_copies(core, row, reader)} if is_own else set()
    if row.kind == "actuation":
        if not is_own or not reader.is_first_export_record(core, row):
            return set()
        return {(egress, "") for egress in (yield from _describe_export(core, row, reader))}
    if (intent := row.read_body(Intent)) is None:
        return set()
    if is_own:
        return {(Egress(path), output) for path, output in _iter_own_egress_paths(intent)}
    uses = set[tuple[Egress, str]]()
    for version in intent.collect_input_ids():
        if version not in disclosures:
            disclosures[version] = reader.read(core, find_record_row(core, version))
            if len(disclosures) % BATCH_SIZE == 0:
                yield
        if not is_site_response_asset(asset := disclosures[version].asset):
            uses.add((Egress(EgressPath(asset, "use", row.member), disclosures[version]), ""))
    return uses


def _describe_export(
    core: CoalitionCore, row: RecordRow, reader: DisclosureReader
) -> Generator[None, None, set[Egress]]:
    """Describe an export's version. If it lists no columns, as for an upload step, describe each of its inputs."""
    export, version = reader.read(core, row), row.read_body(MaterializationRecord)
    own, contents = export.contents, set[Contents]()
    for number, input_id in enumerate(
        version.inputs if version and not (own.columns or own.is_adopted) else ()
    ):
        source = reader.read(core, find_record_row(core, input_id))
        recipients = own.declared_recipients or source.contents.declared_recipients
        contents.add(
            source.contents._replace(read_from=source.asset, declared_recipients=recipients, is_adopted=False)
        )
        if number % BATCH_SIZE == 0:
            yield
    path = EgressPath(export.asset, "export", "")
    return {Egress(path, export._replace(contents=each)) for each in contents or {own}}


def _iter_copies(core: CoalitionCore, row: RecordRow, reader: DisclosureReader) -> Iterator[Egress]:
    body = row.read_body(Observation)
    if body is None or body.claim != RELEASED_TO or is_fetch_permission_only(body):
        return
    header = row.read_header()
    for version in header.subject if header and header.outcome == "observed" else ():
        disclosure = reader.read(core, find_record_row(core, version))
        path = _build_copy_egress_path(disclosure.asset, str(body.parameters.get(MEMBER, "")))
        if path.how == "answer":
            disclosure = Disclosure(path.asset, authorizations=disclosure.authorizations)
        yield Egress(path, disclosure, tuple(list_copy_approvers(core, version, body)))


def _build_copy_egress_path(asset: str, to: str) -> EgressPath:
    """Build the `EgressPath` that represents sending a copy of `asset` to the partner `to`.

    Responses to pooled queries are listed under the queried table's name, so all responses for one table count as one
    route.
    """
    return (
        EgressPath(AssetName.from_id(asset).parts[1], "answer", to)
        if is_site_response_asset(asset)
        else EgressPath(asset, "copy", to)
    )


def _iter_own_egress_paths(intent: Intent) -> Iterator[tuple[EgressPath, str]]:
    """Yield the ways in which one of the organization's own intents sends data out of the organization.

    There are two ways: an agent's query, and a side effect outside the pipeline, such as sending a message. Each is
    paired with the intent's output asset. A transfer to another coalition doesn't count, because partners receive only
    signed records until the data itself is copied.
    """
    for group in intent.classes:
        if group.media_type == OFFER_EXTRACT_MEDIA_TYPE:
            continue
        if source := get_extract_source(group.asset):
            yield EgressPath(source, "agent", intent.requester), group.asset
        # The effect of `comity export` is listed with its version, if there is one.
        if group.external_effect and intent.run.orchestrator != EXPORT_ORCHESTRATOR:
            yield EgressPath(group.asset, "effect", ""), group.asset


def _find_egress_time(core: CoalitionCore, row: RecordRow, output: str) -> int:
    """Return the time at which a record shows data leaving the organization, or 0 if it doesn't show that.

    - For a copy or an export, this is the record's timestamp.
    - For this organization's intent, it is the time at which work on the asset `output` started.
    - For a partner's intent, it is the intent's timestamp, provided that the step may have run.
    """
    if not output:
        return row.at if row.kind != "intent" or may_have_read_inputs(core, row) else 0
    permits = (filed.id for filed in core.store.list_rows_by_subject(row.id) if filed.kind == "permit")
    rows = (
        e
        for permit in permits
        for page in iter_record_batches(partial(core.store.list_rows_by_subject, permit))
        for e in page
    )
    starts = ((e.at, e.read_body(Start)) for e in rows if (e.kind, e.member) == ("start", row.member))
    return next((at for at, start in starts if start is not None and start.asset == output), 0)
