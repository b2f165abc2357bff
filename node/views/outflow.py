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

from comity.attestation.policy.releases import is_class_within
from comity.attestation.state_machines.releases import MEMBER, RELEASED_TO, is_fetch_permission_only
from comity.node.client.export_schemas import OUTGOING
from comity.node.core.core import CoalitionCore
from comity.node.store.rows import RecordRow, build_record_row
from comity.node.views.uses import iter_record_batches, may_have_read_inputs
from comity.protocol.bodies.execution import Intent, MaterializationRecord, Observation, Start
from comity.protocol.decision_inputs.extracts import get_extract_source
from comity.protocol.limits import VOTE_REQUEST_AGE_S_MAX
from comity.protocol.pooling.records import (
    OFFER_EXTRACT_MEDIA_TYPE,
    is_pooled_query_pattern,
    is_site_response_asset,
)
from comity.protocol.serialization.name_escaping import AssetName

BATCH_SIZE: Final = 200
"""The number of records to read before yielding to other work. They take about a hundredth of a second."""


class EgressPath(NamedTuple):
    """One route by which an asset's data left the organization.

    `to` is the receiving member or agent. It is empty for an export, and for a step's side effect outside the pipeline,
    such as sending a message.
    """

    asset: str
    how: Literal["export", "copy", "answer", "use", "agent", "effect"]
    to: str


class EgressTracker:
    """An incrementally updated index of how and when data left the organization, in one coalition."""

    def __init__(self) -> None:
        self._last_rows = {"intent": 0, "observation": 0, "actuation": 0}
        """The row number of the last record that was read, by record kind."""
        self._candidates = defaultdict[EgressPath, list[tuple[int, int, str]]](list)
        """For each egress path, the records that may show that it was used. Each entry has the record's time, its row
        number, and the output whose work must have started.
        """

    def find_egress_since(
        self, core: CoalitionCore, since: int
    ) -> Generator[None, None, dict[EgressPath, int]]:
        """Return when data last left the organization by each route, such as an export or a copy to a partner.

        Only routes that were used at or after the time `since` are included. This is a generator that yields between
        batches of records, so that other work can run.
        """
        # A step can start days after it was requested.
        requested_since = since - VOTE_REQUEST_AGE_S_MAX
        for kind, after in self._last_rows.items():
            row_numbers, assets = (
                core.store.list_row_numbers(kind, requested_since, after),
                dict[bytes, str](),
            )
            for first in range(0, len(row_numbers), BATCH_SIZE):
                for row in core.store.get_by_row_numbers(row_numbers[first : first + BATCH_SIZE]):
                    yield from self._collect_candidates(core, row, assets)
                    self._last_rows[kind] = row.row_number
                yield
        last, examined = dict[EgressPath, int](), 0
        for path, candidates in self._candidates.items():
            candidates[:] = sorted(candidate for candidate in candidates if candidate[0] >= requested_since)
            for _, row_number, output in reversed(candidates):
                if (examined := examined + 1) % BATCH_SIZE == 0:
                    yield
                at = max(
                    (
                        _find_egress_time(core, row, output)
                        for row in core.store.get_by_row_numbers([row_number])
                    ),
                    default=0,
                )
                if at >= since:
                    last[path] = at
                    break
        return last

    def _collect_candidates(
        self, core: CoalitionCore, row: RecordRow, assets: dict[bytes, str]
    ) -> Iterator[None]:
        """Index a record that may show that data left the organization, such as a copy sent to a partner.

        The record is indexed under each route (`EgressPath`) that it may be evidence for. `assets` is a cache that maps
        the IDs of the organization's own versions to their asset names.
        """
        is_own, paths = row.member == core.identity.member, set[tuple[EgressPath, str]]()
        if row.kind == "observation":
            body, header = row.read_body(Observation), row.read_header()
            if is_own and body and header and (body.claim, header.outcome) == (RELEASED_TO, "observed"):
                if is_fetch_permission_only(body):
                    return
                to = str(body.parameters.get(MEMBER, ""))
                paths = {
                    (_build_copy_egress_path(_find_own_asset(core, version), to), "")
                    for version in header.subject
                }
        elif row.kind == "actuation":
            paths = {(EgressPath(_get_exported_asset(row), "export", ""), "")} if is_own else paths
        elif (intent := row.read_body(Intent)) is not None and is_own:
            paths = set(_iter_own_egress_paths(intent))
        elif intent is not None:
            for version in intent.collect_input_ids():
                if version not in assets:
                    assets[version] = _find_own_asset(core, version)
                    if len(assets) % BATCH_SIZE == 0:
                        yield
                if not is_site_response_asset(assets[version]):
                    paths.add((EgressPath(assets[version], "use", row.member), ""))
        for path, output in paths:
            if path.asset:
                self._candidates[path].append((row.at, row.row_number, output))


def _get_exported_asset(row: RecordRow) -> str:
    """Return the asset of a committed, non-preview version of an export, or an empty string for any other record."""
    header = row.read_header()
    if header is None or header.governance is None or header.outcome != "promoted":
        return ""
    if header.realm.startswith("preview/"):
        return ""
    if not any(is_class_within(name, OUTGOING) for name in header.governance.data_classes):
        return ""
    version = row.read_body(MaterializationRecord)
    return "" if version is None or is_pooled_query_pattern(version.asset) else version.asset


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
        if group.external_effect:
            yield EgressPath(group.asset, "effect", ""), group.asset


def _find_own_asset(core: CoalitionCore, version: bytes) -> str:
    """Return the asset of a version that this organization wrote, or an empty string for any other version."""
    own = (record for record in core.store.get([version]) if record.header.member == core.identity.member)
    return next(
        (
            body.asset
            for record in own
            if (body := build_record_row(record, 0).read_body(MaterializationRecord))
        ),
        "",
    )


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
