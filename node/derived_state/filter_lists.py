"""Refuses steps and copies that rely on a filter list that may be missing recent withdrawals of consent.

A list's latest recorded version may be out of date in two cases:

- Its record has a blocking gap, for example because the list has been in audit mode since then.
- The node has since been restored from a backup.

Work that depends on such a list is blocked until the list is materialized again or, in the second case, until the
operator confirms the restore (docs/spec/crossing.md section 6).
"""

from __future__ import annotations

from collections.abc import Collection, Iterable

from comity.node.client.problems import RequestRefusedError, format_truncated_list
from comity.node.client.step_schemas import CodedReason
from comity.node.client.stored_data_schemas import RecordGap
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.assets import format_local_asset_name, resolve_asset_id
from comity.node.derived_state.record_gaps import find_record_gaps
from comity.node.derived_state.unconfirmed_restore import build_unconfirmed_restore_error
from comity.node.derived_state.versions import find_latest_version_records
from comity.protocol.bodies.execution import MaterializationRecord
from comity.protocol.bodies.outcome import Obligation
from comity.protocol.decision_inputs.value_obligations import LIST_FILTERS
from comity.protocol.serialization.verified import AnyRecord, VerifiedRecord


def require_current_lists_for_copy(core: CoalitionCore, records: Iterable[AnyRecord], realm: str) -> None:
    """Refuse to copy a version if a filter list that was applied to it may be out of date.

    Raises:
        `RequestRefusedError`: in the same cases as `require_current_filter_lists`.
    """
    require_current_filter_lists(
        core, get_filter_list_ids(core, collect_applied_restrictions(core, records)), realm
    )


def collect_applied_restrictions(core: CoalitionCore, versions: Iterable[AnyRecord]) -> list[Obligation]:
    """Return the obligations, such as row filters, that were applied to the given versions.

    Versions that contain none of this organization's data are skipped.
    """
    restrictions: list[Obligation] = []
    for version in versions:
        state = version.header.governance
        if state is not None and core.identity.member in state.owners:
            restrictions.extend(state.restrictions)
    return restrictions


def get_filter_list_ids(core: CoalitionCore, obligations: Iterable[Obligation | CodedReason]) -> set[str]:
    return {
        resolve_asset_id(core, str(obligation.parameters.get("list")))
        for obligation in obligations
        if obligation.code in LIST_FILTERS
    }


def find_filter_list_gap(
    core: CoalitionCore, lists: Iterable[str], realm: str
) -> tuple[str, RecordGap] | None:
    """Return the ID of the first filter list whose latest record has a blocking gap, together with that gap."""
    for name in sorted({resolve_asset_id(core, name) for name in lists}):
        for record in find_latest_list_records(core, name, realm)[:1]:
            if gaps := find_record_gaps(*record, only_blocking=True):
                return name, gaps[0]
    return None


def find_latest_list_records(
    core: CoalitionCore, name: str, realm: str
) -> list[tuple[CoalitionCore, VerifiedRecord[MaterializationRecord]]]:
    """Return the materialization records of a filter list's latest version, one per coalition that has it.

    Each item is a pair of the coalition's core (the object that manages its records) and the record.
    """
    return find_latest_version_records(core, resolve_asset_id(core, name), "", realm)


def require_current_filter_lists(core: CoalitionCore, lists: Collection[str], realm: str) -> None:
    """Refuse if a filter list's latest version has a blocking gap, or predates an unconfirmed restore.

    Raises:
        `RequestRefusedError`: with the code `input_without_lineage` for a gap, or `restore_unconfirmed` for a
            restore.
    """
    if stale := find_filter_list_gap(core, lists, realm):
        name = format_local_asset_name(core, stale[0])
        gap = stale[1]
        message = f"The list {name} may have changed without being recorded: {gap.message}"
        raise RequestRefusedError("input_without_lineage", message, 409, gap.advice)
    restore = core.restore_state.find_unconfirmed_restore()
    if restore is None:
        return
    newest = {name: find_latest_list_records(core, name, realm) for name in sorted(lists)}
    old = [
        format_local_asset_name(core, name)
        for name, records in newest.items()
        if records and not any(restore.is_before_record(version.record) for _, version in records)
    ]
    if old:
        names = format_truncated_list(old)
        concern = f"the list{'s' if len(old) > 1 else ''} {names} may have changed since then"
        raise build_unconfirmed_restore_error(core, concern, f"Materialize {names} again")
