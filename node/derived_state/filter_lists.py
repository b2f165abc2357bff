"""Refuses steps and copies that rely on a list of people whose newest version predates audit mode or a restore.

Somebody may have withdrawn after a backup, or while the list was in audit mode. Work that rests on such a list waits
until the list is made again, or the restore is confirmed (docs/spec/crossing.md section 6).
"""

from __future__ import annotations

from collections.abc import Collection, Iterable

from comity.node.client.problems import RequestRefusedError, first_of
from comity.node.client.step_schemas import CodedReason
from comity.node.core.core import CoalitionCore
from comity.node.core.heads import newest_heads
from comity.node.derived_state.assets import asset_id, named_here
from comity.node.derived_state.unconfirmed_restore import restore_refusal
from comity.node.derived_state.versions import was_in_audit_mode
from comity.node.messages.escaping import word
from comity.protocol.bodies.execution import MaterializationRecord
from comity.protocol.bodies.outcome import Obligation
from comity.protocol.decision_inputs.value_obligations import LISTS
from comity.protocol.serialization.verified import AnyRecord, VerifiedRecord


def require_lists_of_version(core: CoalitionCore, records: Iterable[AnyRecord], realm: str) -> None:
    """Refuse the copy of a version if a list waits that was applied to it.

    Raises:
        Refused: as `require_lists`.
    """
    require_lists(core, lists_named(core, applied_to(core, records)), realm)


def applied_to(core: CoalitionCore, versions: Iterable[AnyRecord]) -> list[Obligation]:
    """The restrictions of versions, if this organization owns some of their data."""
    states = (state for version in versions if (state := version.header.governance) is not None)
    return [term for state in states if core.identity.member in state.owners for term in state.restrictions]


def lists_named(core: CoalitionCore, obligations: Iterable[Obligation | CodedReason]) -> set[str]:
    return {asset_id(core, str(term.parameters.get("list"))) for term in obligations if term.code in LISTS}


def unrecorded(core: CoalitionCore, lists: Iterable[str], realm: str) -> list[str]:
    """The lists that have been in audit mode since their newest version, by their whole ids."""
    ids = sorted({asset_id(core, name) for name in lists})
    return [
        name
        for name in ids
        if any(was_in_audit_mode(*record) for record in newest_list(core, name, realm)[:1])
    ]


def newest_list(
    core: CoalitionCore, name: str, realm: str
) -> list[tuple[CoalitionCore, VerifiedRecord[MaterializationRecord]]]:
    """The records of the newest version of a list, each with its coalition."""
    heads = newest_heads(core.coalitions, asset_id(core, name), "", realm)
    return [
        (holder, version)
        for holder, head in heads.items()
        for version in holder.holdings.get_all([head], MaterializationRecord)
    ]


def require_lists(core: CoalitionCore, lists: Collection[str], realm: str) -> None:
    """Refuse if the newest version of a list is from before audit mode, or before a restore that is not confirmed.

    Raises:
        Refused: `input_without_lineage`, `restore_unconfirmed`.
    """
    if stale := unrecorded(core, lists, realm):
        name, is_on = named_here(core, stale[0]), core.read_audit_mode().covers(stale[0])
        message = (
            f"The list {name} {'is' if is_on else 'was'} in audit mode, so it may have changed without being"
            " recorded."
        )
        first = f"run `comity audit-mode end {word(name)}`, then " if is_on else ""
        raise RequestRefusedError(
            "input_without_lineage", message, 409, f"To fix this, {first}materialize {name} again."
        )
    restore = core.restored.unconfirmed()
    if restore is None:
        return
    newest = {name: newest_list(core, name, realm) for name in sorted(lists)}
    old = [
        named_here(core, name)
        for name, records in newest.items()
        if records and not any(restore.predates(version.record) for _, version in records)
    ]
    if old:
        names = first_of(old)
        doubt = f"the list{'s' if len(old) > 1 else ''} {names} may have changed since then"
        raise restore_refusal(core, doubt, f"Materialize {names} again")
