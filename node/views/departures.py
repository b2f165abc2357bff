"""Counts the data, consents, credentials, and open intents affected when a member leaves or is dismissed.

These functions run on the worker thread, and use only the records that this node has.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import islice
from typing import TYPE_CHECKING, Final

from comity.node.client.problems import RequestRefusedError
from comity.node.core.core import CoalitionCore
from comity.node.store.queries import iter_domain_assets, iter_heads_by_asset
from comity.node.store.rows import QUERY_ROWS_MAX
from comity.node.views.node_state import list_credential_entries
from comity.protocol.serialization.envelope import SignedRecord

if TYPE_CHECKING:
    from comity.node.client.governance_responses import DepartureImpact

LISTED_MAX: Final = 8
"""The maximum number of assets that the response lists by name."""


def assess_member_departure(
    core: CoalitionCore, member: str, missing_evidence: int | None
) -> DepartureImpact:
    """Summarize everything that would expire or become unusable if a member left the coalition.

    Raises:
        `RequestRefusedError`: if `member` is not a member of the coalition.
    """
    epoch = core.record_set.epoch
    coalition = core.coalition
    if member not in epoch.members:
        raise RequestRefusedError(
            "not_found",
            f"{member} is not a member of the coalition as of epoch {epoch.number}.",
            404,
            "To list the members, run: comity node status",
        )
    namespaces = epoch.members[member].namespaces
    written = {
        name for namespace in namespaces for name in iter_domain_assets(core.store, namespace, coalition)
    }
    own_member = core.identity.member
    # A departing member is an owner of data that others have written. If this organization leaves, count the other
    # members' assets. If another member leaves, count this organization's assets.
    affected_writers = [
        writer for writer in epoch.members.values() if (writer.id == own_member) is not (member == own_member)
    ]
    affected_heads = [
        head
        for writer in affected_writers
        for namespace in writer.namespaces
        for heads in iter_heads_by_asset(core.store, namespace, coalition)
        for head in heads
    ]
    owned = {
        r.id
        for r in _iter_stored_records(core, (head.actuation for head in affected_heads))
        if _is_owner(member, r)
    }
    shared = sorted({head.asset for head in affected_heads if head.actuation in owned})
    return {
        "member": member,
        "missing_evidence": missing_evidence,
        "assets": len(written),
        "shared": len(shared),
        "shared_first": shared[:LISTED_MAX],
        "credentials": sum(
            (row["member"], row["state"]) == (member, "in force") for row in list_credential_entries(core)
        ),
        "intents": sum(
            any(
                _is_owner(member, r)
                for r in _iter_stored_records(core, tracked.intent.body.collect_input_ids())
            )
            for tracked in core.requester.list_active_intents()
        ),
    }


def _iter_stored_records(core: CoalitionCore, ids: Iterable[bytes]) -> Iterator[SignedRecord]:
    """Yield the stored records with the given IDs, reading them in batches."""
    remaining_ids = iter(ids)
    while batch := list(islice(remaining_ids, QUERY_ROWS_MAX)):
        yield from core.store.get(batch)


def _is_owner(member: str, version: SignedRecord) -> bool:
    state = version.header.governance
    return state is not None and member in state.owners
