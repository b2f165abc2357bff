"""Reads the erasure notices to each recipient, and the backlog of erasures that it hasn't been told about.

Both are local state, and identify people only by their hashes in the person index.

Spec: docs/spec/execution.md section 12.4.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Literal

import msgspec

from comity.node.client.erasure_schemas import DeliveredNotice, IndexKeyName
from comity.node.client.recipient_schemas import Attempt, AttemptStatus
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.recipients import list_recipient_rows
from comity.node.store.state_rows import ErasureBacklogRow, ErasureNoticeRow


@dataclass(frozen=True, slots=True)
class Notice:
    """A notice to one recipient, or an operator's statement that someone has told that recipient.

    Attributes:
        people: The hashes of its people and their listed spellings, under every key of the recipient's files.
        attempt_numbers: The latest attempt of each export before the notice. A later file needs a new notice.
        form: How the IDs are written, as in `SentFile.forms`.
        asset, version: The IDs of the export and the record of the file that the notice accompanies.
        record: The ID of the latest observation about the notice.
        keys: As in `DeliveredNotice`.
        told_people, still_sent_people: Its `people`, for the outcomes `told` and `still_sent`.
    """

    number: int
    at: int
    status: Literal["planned", "unconfirmed", "delivered", "by_hand"]
    people: bytes = field(repr=False)
    attempt_numbers: dict[str, int]
    rows: int = 0
    form: str = ""
    destination: str = ""
    asset: str = ""
    version: str = ""
    sha256: str = ""
    record: str = ""
    keys: list[IndexKeyName] = field(default_factory=list[IndexKeyName])
    told_people: bytes = field(default=b"", repr=False)
    still_sent_people: bytes = field(default=b"", repr=False)


@dataclass(frozen=True, slots=True)
class Backlog:
    """What a recipient hadn't been told when a job last reported its list of erasures.

    Attributes:
        listed: The number of people on the list.
        due, by_hand: The numbers of people whom a notice can and can't list. The other two fields have their hashes.
        untold: The number of people in either group.
        is_waiting: Whether the notice needs a confirmation.
        is_unsearched: Whether the recipient got files that the person index doesn't cover.
        told_listed: The value of `listed` when an operator last stated that someone had told the recipient.
        untold_hashes: The `untold` people as in a job's report, so that they remain if they leave the list.
        still_sent: The number of listed people in the latest files that a job prepared.
        due_unsent: The number of `due` people who aren't among them.
        misformatted: The number of entries that match nobody, and have an unusual format.
    """

    listed: int = 0
    attempt_numbers: dict[str, int] = field(default_factory=dict[str, int])
    due: int = 0
    by_hand: int = 0
    due_people: bytes = field(default=b"", repr=False)
    by_hand_people: bytes = field(default=b"", repr=False)
    is_waiting: bool = False
    is_unsearched: bool = False
    told_listed: int = 0
    untold: int = 0
    untold_hashes: dict[str, bytes] = field(default_factory=dict[str, bytes], repr=False)
    keys: list[IndexKeyName] = field(default_factory=list[IndexKeyName])
    still_sent: int = 0
    still_sent_people: bytes = field(default=b"", repr=False)
    due_unsent: int = 0
    misformatted: int = 0
    misformatted_people: bytes = field(default=b"", repr=False)


def list_notices(core: CoalitionCore, recipient: str) -> list[Notice]:
    """Return a recipient's notices, oldest first."""
    rows = sorted(
        core.coalitions.node_state.find_all(ErasureNoticeRow, recipient), key=lambda row: row.number
    )
    return [msgspec.json.decode(row.notice, type=Notice) for row in rows]


def list_delivered_notices(core: CoalitionCore) -> list[DeliveredNotice]:
    delivered: list[DeliveredNotice] = []
    for key in list_recipient_rows(core):
        for notice in list_notices(core, key):
            if notice.status == "by_hand":
                delivered.append(DeliveredNotice(key, notice.at, notice.keys, notice.people, "told_by_hand"))
            elif notice.status == "delivered":
                delivered.append(DeliveredNotice(key, notice.at, notice.keys, notice.told_people))
                if notice.still_sent_people:
                    delivered.append(
                        DeliveredNotice(key, notice.at, notice.keys, notice.still_sent_people, "still_sent")
                    )
    return delivered


def list_notice_attempts(core: CoalitionCore, recipient: str) -> list[Attempt]:
    """Describe the notices that a recipient may have, newest first, as attempts of the exports that they accompany."""
    attempts: list[Attempt] = []
    for notice in reversed(list_notices(core, recipient)):
        if notice.status in ("unconfirmed", "delivered"):
            status: AttemptStatus = "delivered" if notice.status == "delivered" else "unconfirmed"
            attempts.append(
                Attempt(notice.asset, "", notice.at, status, notice.destination, recipient, rows=notice.rows)
            )
    return attempts


def save_notice(core: CoalitionCore, recipient: str, notice: Notice) -> None:
    core.coalitions.node_state.save(ErasureNoticeRow(recipient, notice.number, msgspec.json.encode(notice)))


def read_backlog(core: CoalitionCore, recipient: str) -> Backlog:
    row = core.coalitions.node_state.find(ErasureBacklogRow, recipient)
    return msgspec.json.decode(row.backlog, type=Backlog) if row is not None else Backlog()


def save_backlog(core: CoalitionCore, recipient: str, backlog: Backlog) -> None:
    if backlog != read_backlog(core, recipient):
        core.coalitions.node_state.save(ErasureBacklogRow(recipient, msgspec.json.encode(backlog)))
