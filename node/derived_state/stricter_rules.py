"""Finds what the current rules would withhold from an earlier version, and refuses steps that read those columns."""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache
from typing import Final

from comity.attestation.state_machines.record_set import RecordSet
from comity.attestation.state_machines.stricter_policies import (
    AddedRestrictions,
    find_added_restrictions,
    find_newly_withheld_columns,
)
from comity.node.client.problems import RequestRefusedError, format_truncated_list
from comity.node.core.core import CoalitionCore
from comity.node.core.heads import list_effective_heads
from comity.node.derived_state.assets import require_governance
from comity.node.derived_state.newly_masked_columns import find_newly_masked_columns
from comity.node.derived_state.partner_columns import find_newly_protected_inherited_columns
from comity.node.messages.coded_reasons import convert_obligation_to_reason
from comity.protocol.bodies.execution import Intent, MaterializationRecord, Permit
from comity.protocol.bodies.outcome import Obligation
from comity.protocol.serialization.name_escaping import unescape_column_name
from comity.protocol.serialization.verified import VerifiedRecord

CACHED_VERSIONS_MAX: Final = 16_384
"""Number of versions whose results are cached.

A step can read 10,000 versions, and a held run polls its inputs every second.
"""


def find_outdated_columns(
    core: CoalitionCore, version: bytes, output_columns: frozenset[str] | None
) -> tuple[str, ...]:
    """Return the columns of a step's input that the policy now withholds, but that the step could pass downstream.

    An input version can contain such columns if it was written when the policy was less strict.

    Args:
        output_columns: The columns that the step writes, or `None` if it may write any column.
    """
    dropped, replaced = _find_newly_dropped_and_replaced(core.record_set, core.record_set.epoch.id, version)
    propagated = dropped if output_columns is None else (name for name in dropped if name in output_columns)
    # Replaced columns always count, because no class would follow their values into a column with another name.
    return tuple(dict.fromkeys((*propagated, *replaced)))


@lru_cache(maxsize=CACHED_VERSIONS_MAX)
def _find_newly_dropped_and_replaced(
    record_set: RecordSet, epoch: bytes, version: bytes
) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Return the columns of an existing version that the current policies would treat more strictly.

    The first tuple has the columns that would now be dropped. The second has those that would now be masked,
    pseudonymized, or generalized, and those that come from such columns or from dropped columns of another member's
    version. Both are empty unless `epoch` is the ID of the current epoch.
    """
    governance = record_set.get_governance()
    record = record_set.get(version, MaterializationRecord)
    if governance is None or governance.epoch.id != epoch or record is None:
        return (), ()
    dropped = find_newly_withheld_columns(record_set, governance, record)
    masked = find_newly_masked_columns(record_set, governance, record)
    return dropped, masked + find_newly_protected_inherited_columns(record_set, governance, record)


def describe_newly_withheld_columns(
    core: CoalitionCore, version: bytes, output_columns: frozenset[str] | None = None
) -> str:
    """Return a message that lists a version's newly withheld columns and the member that must rematerialize it.

    The columns come from `find_outdated_columns`. If there are none, the message is empty.
    """
    record = core.record_set.get(version, MaterializationRecord)
    columns = find_outdated_columns(core, version, output_columns)
    if record is None or not columns:
        return ""
    asset_label = record.body.asset + (f"@{record.body.partition}" if record.body.partition else "")
    names = format_truncated_list([*map(unescape_column_name, columns)])
    return (
        f"{asset_label} was materialized under an earlier policy, and the current policy withholds some of its"
        f" columns. It cannot be read in this coalition until {record.member} materializes it again."
        f" Affected columns: {names}"
    )


def explain_stricter_rules(core: CoalitionCore, version: VerifiedRecord[MaterializationRecord]) -> str:
    """Explain how the current rules would withhold more of a version than its permit did, or return `""` if not."""
    if (stricter := _compare_with_current_rules(core, version)) is None:
        return "this node does not have its permit and therefore cannot check it against the current rules"
    rules = f"it was materialized under earlier rules, and the current rules of {core.name}"
    columns = stricter.columns or find_newly_protected_inherited_columns(
        core.record_set, require_governance(core), version
    )
    if columns:
        return f"{rules} withhold some of its columns: {format_truncated_list([*map(unescape_column_name, columns)])}"
    if stricter.obligations:
        return f"{rules} require the step to " + format_truncated_list(
            [convert_obligation_to_reason(obligation).describe() for obligation in stricter.obligations]
        )
    return f"{rules} refuse it" if stricter.refuses else ""


def is_refused_by_current_rules(core: CoalitionCore, version: VerifiedRecord[MaterializationRecord]) -> bool:
    """Check whether the current rules would refuse the intent under which a version was written."""
    stricter = _compare_with_current_rules(core, version)
    return stricter is not None and stricter.refuses


def list_added_obligations(
    core: CoalitionCore, version: VerifiedRecord[MaterializationRecord]
) -> Sequence[Obligation]:
    """Return the masks, row filters, and group sizes that the current rules require, but a version's permit didn't."""
    stricter = _compare_with_current_rules(core, version)
    return stricter.obligations if stricter is not None else ()


def _compare_with_current_rules(
    core: CoalitionCore, version: VerifiedRecord[MaterializationRecord]
) -> AddedRestrictions | None:
    """Return what the current rules add to a version's permit, or `None` if the node doesn't have that permit."""
    record_set = core.record_set
    permit = record_set.get(version.body.permit, Permit)
    intent = record_set.get(version.body.intent, Intent)
    if permit is None or intent is None or permit.body.epoch not in record_set.epochs:
        return None
    return find_added_restrictions(record_set, require_governance(core), version, intent, permit)


def require_input_meets_current_policy(
    core: CoalitionCore, asset: str, partition: str, realm: str, output_columns: frozenset[str] | None
) -> None:
    """Check that the latest version of a step's input contains no column that the current policy withholds.

    Existing versions don't change when policies become stricter, so a version can contain columns that are now
    withheld. Steps can't read such an input until its writer rematerializes it. The step's own node performs this check
    before it requests votes, and the other nodes don't repeat it.

    Raises:
        `RequestRefusedError`: `input_without_lineage`. The message lists the columns and the member that must
            rematerialize the version.
    """
    heads = list_effective_heads(core, asset, partition, realm)
    message = describe_newly_withheld_columns(core, heads[0].actuation, output_columns) if heads else ""
    if not message:
        return
    writer = core.record_set.epoch.find_asset_writer(asset)
    hint = "Materialize it again."
    if writer != core.identity.member:
        hint = f"Ask {writer} to materialize it again, then rerun this step."
    raise RequestRefusedError("input_without_lineage", message, 409, hint)
