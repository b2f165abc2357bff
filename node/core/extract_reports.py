"""Sends the records of an agent's extract to the other members that own its data, so that they see the read.

An extract is never committed or copied, so its records would otherwise stay on the agent's node. An owner fetches the
remaining evidence itself. Spec: docs/spec/peer.md section 5.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from comity.node.core.coalitions import BaseCore
from comity.node.store.rows import DAY_S
from comity.protocol.bodies.execution import MaterializationRecord
from comity.protocol.decision_inputs.extracts import get_extract_source
from comity.protocol.serialization.identifiers import sha256

RESENT_DAYS: Final = 8
"""For how many days, including today, extracts are sent again to an owner that reconnects. This covers a week's outage.
"""
RESENT_PER_DAY_MAX: Final = 256
"""How many of a day's extracts are sent again. Votes wait while they are read."""


def report_extract(core: BaseCore, staged: bytes) -> None:
    """Send a staged output's records to the owners of its source, if the output is an extract."""
    record = core.record_set.get(staged, MaterializationRecord)
    if record is None or not (source := get_extract_source(record.body.asset)):
        return
    owners = set[str]()
    for version in core.record_set.get_all(record.body.inputs, MaterializationRecord):
        if version.body.asset == source and version.header.governance is not None:
            owners.update((version.member, *version.header.governance.owners))
    for owner in (owners & core.record_set.epoch.members.keys()) - {core.identity.member}:
        core.store.index_under_subject(_compute_subject(core, owner, record.header.at // DAY_S), staged)
        _send_extracts(core, [record.body], [staged], owner)


def resend_extract_records(core: BaseCore, members: Iterable[str]) -> None:
    """Send recent extracts to members that have just connected, and so may have missed them."""
    today = core.clock.now() // DAY_S
    for member in members:
        for day in range(today, today - RESENT_DAYS, -1):
            rows = core.store.list_rows_by_subject(
                _compute_subject(core, member, day), limit=RESENT_PER_DAY_MAX
            )
            if bodies := [body for row in rows if (body := row.read_body(MaterializationRecord))]:
                _send_extracts(core, bodies, [row.id for row in rows], member)


def _send_extracts(
    core: BaseCore, bodies: Iterable[MaterializationRecord], ids: list[bytes], owner: str
) -> None:
    needed = {record_id for body in bodies for record_id in (body.permit, body.start)}
    core.send_records(core.store.get([*sorted(needed), *ids]), [owner])


def _compute_subject(core: BaseCore, owner: str, day: int) -> bytes:
    # A key with the length of a record ID would have to appear in the signed header.
    return b"extracts" + sha256(core.coalition + f"{owner} {day}".encode())
