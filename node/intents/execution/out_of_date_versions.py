"""Lists this organization's out-of-date versions for stores to delete, and records the deletions.

A version goes out of date after a person withdraws consent. The person is excluded by a filter list that had been
applied to the version or to its upstream data. Once the policy's grace period (the withdrawal period) has ended, the
version is out of date.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final
from weakref import WeakKeyDictionary

from comity.attestation.evaluation.adverse import is_out_of_date_report
from comity.attestation.state_machines.deletions import EXCHANGE, list_deletion_records, sign_deletion_record
from comity.attestation.state_machines.invalidation import is_version_out_of_date
from comity.attestation.state_machines.releases import list_copy_recipients
from comity.node.client.governance_schemas import DeletionRequest, DeletionResponse, OutOfDateVersion
from comity.node.client.problems import RequestRefusedError, parse_hex_id
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.assets import is_asset_governed
from comity.node.derived_state.record_gaps import find_record_gaps
from comity.node.derived_state.versions import (
    get_version_record,
    list_records_across_coalitions,
)
from comity.protocol.bodies.execution import Observation, Verification
from comity.protocol.serialization.verified import AnyRecord

PAGE_SIZE: Final = 200
"""Number of versions in one response. A page takes a few tenths of a second on the worker thread."""
DELETIONS_MAX: Final = 8
"""Maximum number of deletion records for one version and location. Deleted files can return from a backup, but every
member stores each record forever.
"""
FETCH_MISSING_S: Final = 10.0
"""How long one round of fetching partners' missing versions lasts. The remainder is fetched a minute later."""

_WITHOUT_COPIES: Final = WeakKeyDictionary[CoalitionCore, set[bytes]]()
"""IDs of partners' versions, and of this organization's out-of-date versions that were never copied. They are cached
because sensors poll twice a minute.
"""


def compute_out_of_date_page(
    core: CoalitionCore, location: str, after: str
) -> Iterator[list[OutOfDateVersion] | None]:
    """Yield one page of this organization's versions that are out of date after a withdrawal of consent.

    The versions are ordered by ID. While it builds the page, the generator periodically yields `None` so that other
    work can run.

    Args:
        location: The storage from which the caller will delete the versions. If this is the exchange, only versions
            that may still have a copy there are listed. A copy whose deletion has been recorded doesn't count.
    """
    page: list[OutOfDateVersion] = []
    coalition_by_version = _map_reported_versions_to_coalitions(core, location)
    remaining = sorted(version_id for version_id in coalition_by_version if version_id.hex() > after)
    for number, version_id in enumerate(remaining, 1):
        if old := describe_out_of_date_version(coalition_by_version[version_id], version_id, location):
            page.append(old)
        if len(page) == PAGE_SIZE:
            break
        if number % PAGE_SIZE == 0:
            yield None
    yield page


def _map_reported_versions_to_coalitions(core: CoalitionCore, location: str) -> dict[bytes, CoalitionCore]:
    """Map each version reported as out of date to its coalition, skipping those known to have no copy in `location`."""
    coalition_by_version: dict[bytes, CoalitionCore] = {}
    for coalition in core.coalitions:
        for report in _iter_out_of_date_reports(coalition):
            for version_id in report.header.subject:
                if location != EXCHANGE or version_id not in _WITHOUT_COPIES.get(coalition, ()):
                    coalition_by_version[version_id] = coalition
    return coalition_by_version


def _iter_out_of_date_reports(core: CoalitionCore) -> Iterator[AnyRecord]:
    reports = (*core.record_set.list_by_type(Verification), *core.record_set.list_by_type(Observation))
    return (report for report in reports if is_out_of_date_report(report.body))


def get_last_withdrawal_time(core: CoalitionCore) -> int:
    """Return the most recent time that a version went out of date in any of the node's coalitions, or 0."""
    times = (
        report.header.at for coalition in core.coalitions for report in _iter_out_of_date_reports(coalition)
    )
    return max((at for at in times if at <= core.clock.now()), default=0)


def find_missing_out_of_date_versions(core: CoalitionCore, present: set[bytes]) -> tuple[bytes, ...]:
    """Find the versions that partners have reported as out of date, and return the IDs unknown to this node.

    `present` caches the reported IDs whose records the node already has. The function adds to this set in place.
    """
    reported: set[bytes] = set()
    for report in core.record_set.list_by_type(Observation):
        if report.member != core.identity.member and is_out_of_date_report(report.body):
            reported.update(report.header.subject)
    present.update(
        version_id for version_id in reported - present if core.record_set.get(version_id) is not None
    )
    return tuple(sorted(reported - present))


def describe_out_of_date_version(
    core: CoalitionCore, version_id: bytes, location: str
) -> OutOfDateVersion | None:
    """Describe one of this organization's out-of-date versions for a store that may need to delete it.

    Return `None` if the version is a partner's or is not out of date. If the store is the exchange, also return `None`
    if the node knows that it never copied the version there, or if the copy's deletion has been recorded.
    """
    is_deleted = bool(list_deletion_records(core.record_set, version_id, core.identity.member, location))
    if is_deleted and location == EXCHANGE:
        return None
    if not is_version_out_of_date(core.record_set, version_id, core.clock.now()):
        return None
    version = get_version_record(core, version_id)
    body = version.body
    is_own = version.member == core.identity.member
    counterparts = list_records_across_coalitions(core, version) if is_own else ()
    in_exchanges = (
        list_copy_recipients(owning_coalition.record_set, counterpart, in_exchange=True)
        for owning_coalition, counterpart in counterparts
    )
    copy_recipients = tuple(sorted(set[str]().union(*in_exchanges)))
    # The record of a copy may have been lost when the node was restored from a backup.
    is_restored = any(
        not restore.is_before_record(version.record) for restore in core.restore_state.read_restores()
    )
    may_have_copy = bool(copy_recipients) or is_restored
    if not is_own or (location == EXCHANGE and not may_have_copy):
        _WITHOUT_COPIES.setdefault(core, set()).add(version_id)
        return None
    is_governed = any(
        is_asset_governed(coalition, body.asset) for coalition in core.coalitions.list_active_cores()
    )
    may_be_replaced = location != EXCHANGE and (
        not is_governed or bool(find_record_gaps(core, version, only_blocking=True))
    )
    digest = body.content.digest.hex()
    return OutOfDateVersion(
        body.asset,
        body.partition,
        body.generation,
        version_id.hex(),
        digest,
        is_deleted,
        may_be_replaced,
        copy_recipients,
        body.content.media_type,
    )


def record_deletion(core: CoalitionCore, request: DeletionRequest) -> DeletionResponse:
    """Sign a record of a version's deletion in each coalition that has the version.

    Normally, each coalition gets only one such record per version and storage location. Later requests add another
    record only if they report that files were deleted, up to a total of `DELETIONS_MAX`.

    Raises:
        `RequestRefusedError`: `not_found`, or `form_invalid` if the version is a partner's or is not out of date.
    """
    version_id = parse_hex_id(request.actuation, "actuation")
    now = core.clock.now()
    core = core.coalitions.find_core_with_record(version_id, core)
    version = get_version_record(core, version_id)
    if version.member != core.identity.member or not is_version_out_of_date(core.record_set, version_id, now):
        raise RequestRefusedError(
            "form_invalid",
            "Cannot record the deletion. The request field `actuation` must be an out-of-date version"
            " written by your organization.",
            422,
        )
    record_ids: list[str] = []
    records_max = DELETIONS_MAX if request.files else 1
    # Sign last for the version ID that stores query, so that they retry if the node stops partway through.
    for coalition, counterpart in (*core.coalitions.find_counterpart_records(core, version), (core, version)):
        if (
            len(
                list_deletion_records(coalition.record_set, counterpart.id, counterpart.member, request.place)
            )
            < records_max
        ):
            record = sign_deletion_record(
                coalition.identity.signing_identity, counterpart.id, request.place, request.files, now
            )
            coalition.publish([record])
            record_ids.append(record.id.hex())
    return DeletionResponse(record_ids)
