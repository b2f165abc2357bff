"""Decides whom an erasure notice lists, checks its file, and signs its start and its delivery.

A notice accompanies a recorded file of the same recipient, and is sent only if that file passes its last check.

Spec: docs/spec/execution.md section 12.4.
"""

from __future__ import annotations

import secrets
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final, Literal

import msgspec

from comity.libraries.data_subjects.person_hashes import PERSON_HASH_BYTES, decode_hashes, encode_hashes
from comity.node.access_checks.recipient_checks import require_allowed_destination
from comity.node.client.erasure_schemas import (
    ErasureListRequest,
    ErasureListResponse,
    NoticeFileRequest,
    NoticeTarget,
)
from comity.node.client.problems import RequestRefusedError, parse_hex_id
from comity.node.client.recipient_schemas import RECIPIENTS_FILE, PublishedRecipient
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.deliveries import find_delivery
from comity.node.derived_state.erasure_notices import (
    Backlog,
    Notice,
    list_notices,
    read_backlog,
    save_backlog,
    save_notice,
)
from comity.node.derived_state.recipients import list_recipients
from comity.node.derived_state.versions import Version
from comity.node.intents.execution.attempt_observations import find_started_attempt, sign_observation
from comity.node.intents.execution.delivery_observations import require_route
from comity.node.intents.execution.erasure_searches import CLEAR, ErasureSearch
from comity.node.store.state_rows import SignedDetailsRow
from comity.protocol.limits import SALT_BYTES
from comity.protocol.serialization.identifiers import sha256

CONFIRMED_FRACTION: Final = 10
"""A notice for more than one in this many of a feed's people needs a confirmation, because the list may be wrong."""
_CLAIMS: Final = {"unconfirmed": "erasure_notice_started", "delivered": "erasure_notice_delivered"}
_DOMAIN: Final = b"comity erasure notice v1"


@dataclass(frozen=True, slots=True)
class ListComparison:
    """The result of comparing a list of erasures with a recipient's files and notices."""

    backlog: Backlog
    response: ErasureListResponse
    notice: Notice | None = None


def require_recipient(core: CoalitionCore, key: str) -> PublishedRecipient:
    for recipient in list_recipients(core):
        if recipient.entry.key == key and recipient.entry.erasures is not None:
            return recipient
    hint = f"Check its `erasures` in comity/{RECIPIENTS_FILE}, and run `comity policy publish`."
    raise RequestRefusedError(
        "not_found", "The node has no such recipient with a list of erasures.", 404, hint
    )


def require_target(core: CoalitionCore, key: str, destination: str, version: Version) -> None:
    """Refuse a notice unless both it and the file that it accompanies may go to the recipient."""
    for each in (destination, require_route(core, version).destination):
        entry = require_allowed_destination(core, version.body.asset, each, "")
        if entry is None or entry.key != key:
            message = (
                f"An erasure notice for {key} can be sent only to its location, together with its files."
            )
            raise RequestRefusedError("destination_not_allowed", message, 409)


def compare_list(search: ErasureSearch, request: ErasureListRequest) -> ListComparison:
    """Sort the listed people by what must happen, and plan the notice. Call this outside the worker thread."""
    hashes = _decode_list(search, request)
    target = request.target or NoticeTarget([], "")
    version, column, form, feed_people = _choose_column(search)

    spellings: dict[int, set[str]] = {}
    due: list[int] = []
    by_hand: list[int] = []
    received = search.find_receipts(hashes)
    for position, receipts in sorted(received.items()):
        person = [each[position] for each in hashes.values()]
        is_out_of_reach = False
        for received_form, receipt in receipts.items():
            covering = search.list_covering_notices(person, received_form, receipt)
            # Only confirmed files have spellings. After any other, a notice could be the first to disclose the person.
            usable = receipt.spellings if form and received_form == form else set[str]()
            if form != CLEAR:
                # A pseudonym depends on the exact spelling of its ID.
                usable = usable - {"mixed"}
            if not usable:
                is_out_of_reach = is_out_of_reach or not covering
            elif usable != receipt.spellings:
                is_out_of_reach = is_out_of_reach or all(notice.status != "by_hand" for notice in covering)
            if usable and not covering:
                due.append(position)
            # A file must repeat the people of the one that it replaces, which may not have been read yet.
            if usable and all(notice.destination == target.destination for notice in covering):
                spellings[position] = usable
        if is_out_of_reach:
            by_hand.append(position)

    backlog = Backlog(
        request.people,
        search.history.attempt_numbers,
        len(due),
        len(by_hand),
        _encode_people(hashes, due),
        _encode_people(hashes, by_hand),
        is_waiting=len(due) * CONFIRMED_FRACTION > feed_people,
        is_unsearched=search.is_incomplete,
        untold=len({*due, *by_hand}),
    )
    if not spellings or version.hex() not in target.versions:
        is_unmatched = bool(target.versions and request.people and backlog.attempt_numbers) and not received
        return ListComparison(backlog, ErasureListResponse(is_unmatched=is_unmatched))
    if backlog.is_waiting and len(due) > target.confirmed_people:
        return ListComparison(backlog, ErasureListResponse(waiting=len(due)))
    positions: dict[str, list[int]] = {}
    for position, own in spellings.items():
        for spelling in sorted(own - {"mixed"}) or ["mixed"]:
            positions.setdefault(spelling, []).append(position)
    notice = Notice(
        number=0,
        at=0,
        status="planned",
        people=_encode_people(hashes, spellings),
        attempt_numbers=backlog.attempt_numbers,
        rows=sum(map(len, positions.values())),
        form=form,
        destination=target.destination,
        version=version.hex(),
        keys=search.key_names,
        told_people=_encode_people(hashes, set(due).difference(by_hand)),
    )
    return ListComparison(
        backlog, ErasureListResponse(0, version.hex(), column, form != CLEAR, positions), notice
    )


def _decode_list(search: ErasureSearch, request: ErasureListRequest) -> dict[str, Sequence[int]]:
    hashes: dict[str, Sequence[int]] = {}
    for check in search.keys:
        data = request.hashes.get(check, b"")
        if len(data) != request.people * PERSON_HASH_BYTES:
            message = "The list of erasures doesn't have one hash for each person and key."
            raise RequestRefusedError("form_invalid", message, 422, "Run the export again.")
        hashes[check] = decode_hashes(data)
    return hashes


def _choose_column(search: ErasureSearch) -> tuple[bytes, str, str, int]:
    """Return the record, name, and form of the ID column that a notice has, and the number of people in its feed.

    The column is from the first of the upcoming files that has an ID or, without those, from the latest files.
    """
    files = search.history.files
    latest = list({file.asset: file for file in files}.values())
    order = [feed.export for feed in search.history.entry.files]
    current = [file for file in latest if file.export in order]
    for file in sorted(current, key=lambda file: order.index(file.export)):
        for column in search.columns[file.record]:
            if column.name in file.forms and column.problem is None:
                # The upcoming file already lacks the erased people.
                sent = [each for each in files if each.asset == file.asset and each.is_confirmed] or [file]
                people = max((each.people for each in search.columns[sent[-1].record]), default=column.people)
                return file.record, column.name, file.forms[column.name], people
    return b"", "", "", 0


def _encode_people(hashes: Mapping[str, Sequence[int]], positions: Iterable[int]) -> bytes:
    people: list[int] = []
    for position in positions:
        people += (each[position] for each in hashes.values())
    return encode_hashes(sorted(people))


def save_comparison(core: CoalitionCore, key: str, comparison: ListComparison) -> ErasureListResponse:
    """Save a recipient's backlog and any planned notice, and return the job's instructions."""
    save_backlog(core, key, replace(comparison.backlog, told_listed=read_backlog(core, key).told_listed))
    if comparison.notice is None:
        return comparison.response
    return replace(comparison.response, number=_append_notice(core, key, comparison.notice))


def _append_notice(core: CoalitionCore, key: str, notice: Notice) -> int:
    number = 1 + max((each.number for each in list_notices(core, key)), default=0)
    save_notice(core, key, replace(notice, number=number, at=core.clock.now()))
    return number


def require_notice(core: CoalitionCore, request: NoticeFileRequest) -> Notice:
    """Return the planned notice that a request is about, unless the request describes another file."""
    parse_hex_id(request.sha256, "sha256")
    for notice in list_notices(core, request.recipient):
        is_same_file = (notice.rows, notice.sha256) == (request.rows, request.sha256)
        if notice.status == "planned":
            # Two spellings of an ID can be equal, so the file may have fewer rows.
            is_same_file = 0 < request.rows <= notice.rows
        if notice.number == request.number and notice.version and is_same_file:
            return replace(notice, rows=request.rows, sha256=request.sha256)
    raise RequestRefusedError("form_invalid", "The node hasn't planned this erasure notice.", 422)


def begin_notice(core: CoalitionCore, key: str, notice: Notice, version: Version) -> str:
    """Run a notice's last check, durably save that it may be sent from now on, and return the observation's ID."""
    require_recipient(core, key)
    require_target(core, key, notice.destination, version)
    if find_started_attempt(core, version) is None or find_delivery(core, version) is not None:
        message = "The file that the erasure notice accompanies hasn't passed its last check, or has been delivered."
        raise RequestRefusedError("form_invalid", message, 422)
    return (
        _sign_status(core, key, notice, version, "unconfirmed")
        if notice.status == "planned"
        else notice.record
    )


def finish_notice(core: CoalitionCore, key: str, notice: Notice, version: Version) -> str:
    """Save that a notice was delivered, and return the observation's ID. A repeated report changes nothing."""
    if notice.status == "planned" or find_delivery(core, version) is None:
        message = (
            "The erasure notice hasn't passed its last check, or the rest of its delivery isn't confirmed."
        )
        raise RequestRefusedError("form_invalid", message, 422)
    return (
        notice.record
        if notice.status == "delivered"
        else _sign_status(core, key, notice, version, "delivered")
    )


def _sign_status(
    core: CoalitionCore,
    key: str,
    notice: Notice,
    version: Version,
    status: Literal["unconfirmed", "delivered"],
) -> str:
    facts = {
        "recipient": key,
        "destination": notice.destination,
        "rows": notice.rows,
        "sha256": notice.sha256,
    }
    details = secrets.token_bytes(SALT_BYTES) + msgspec.json.encode(facts)
    digest = sha256(_DOMAIN + details)
    core.store.save(SignedDetailsRow(digest, details))
    record = sign_observation(core, version, _CLAIMS[status], digest)
    if record is None:
        message = f"The erasure notice can't be recorded, because {core.name} no longer accepts this node's signature."
        raise RequestRefusedError("form_invalid", message, 422, "To find the cause, run `comity doctor`.")
    save_notice(
        core,
        key,
        replace(notice, asset=version.body.asset, at=core.clock.now(), status=status, record=record.hex()),
    )
    return record.hex()


def record_told_by_hand(core: CoalitionCore, key: str) -> None:
    """Save an operator's statement that someone has told a recipient about the people whom no notice can list."""
    is_stopped = require_recipient(core, key).state in ("ended", "removed")
    backlog = read_backlog(core, key)
    people = backlog.by_hand_people
    if is_stopped:
        people += backlog.due_people
        backlog = replace(backlog, due=0, due_people=b"")
    if people:
        _append_notice(core, key, Notice(0, 0, "by_hand", people, backlog.attempt_numbers))
    save_backlog(
        core,
        key,
        replace(backlog, by_hand=0, by_hand_people=b"", untold=backlog.due, told_listed=backlog.listed),
    )
