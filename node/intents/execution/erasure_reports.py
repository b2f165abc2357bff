"""Decides whom an erasure notice lists, checks its file, and signs its start and its delivery.

A notice accompanies a recorded file of the same recipient, and is sent only if that file passes its last check.

Spec: docs/spec/execution.md section 12.4.
"""

from __future__ import annotations

import secrets
from dataclasses import dataclass, field, replace
from typing import Final, Literal

import msgspec

from comity.libraries.data_subjects.person_hashes import PERSON_HASH_BYTES, decode_hashes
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
from comity.node.intents.execution.erasure_searches import CLEAR, OTHER_SPELLING, ErasureSearch, ListedPeople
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


@dataclass(slots=True)
class _SortedPeople:
    """The positions of the people on a list, by what must happen. A person can be in several groups.

    Attributes:
        spellings: The spellings in which the next notice lists each of its people.
        unreachable: Those of `by_hand` who would remain untold even if other spellings identify other people.
    """

    received: set[int]
    spellings: dict[int, set[str]] = field(default_factory=dict[int, set[str]])
    due: set[int] = field(default_factory=set[int])
    by_hand: set[int] = field(default_factory=set[int])
    unreachable: set[int] = field(default_factory=set[int])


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
    people = _collect_people(search, request)
    target = request.target or NoticeTarget([], "")
    version, column, form, feed_people = _choose_column(search)
    groups = _sort_people(search, people, request.people, form, target.destination)
    still_sent = _find_still_sent(search, people, request)
    misformatted = [
        position
        for position in range(request.people - request.other_formats, request.people)
        if position not in groups.received and not search.is_told_by_hand(people, position)
    ]
    due = groups.due
    backlog = Backlog(
        request.people,
        search.history.attempt_numbers,
        len(due),
        len(groups.by_hand),
        people.encode(due),
        people.encode(groups.by_hand),
        is_waiting=len(due) * CONFIRMED_FRACTION > feed_people,
        is_unsearched=search.is_incomplete,
        untold=len(due | groups.by_hand),
        untold_hashes=people.encode_by_key(due | groups.by_hand),
        keys=search.key_names,
        still_sent=len(still_sent),
        still_sent_people=people.encode(still_sent),
        due_unsent=len(due - still_sent),
        misformatted=len(misformatted),
        misformatted_people=people.encode(misformatted),
    )
    response = ErasureListResponse(
        by_hand=backlog.by_hand, still_sent=backlog.still_sent, misformatted=backlog.misformatted
    )
    waiting = len(due) if backlog.is_waiting and len(due) > target.confirmed_people else 0
    if request.target is None:
        return ListComparison(backlog, replace(response, waiting=waiting))
    has_notice = bool(groups.spellings) and version.hex() in target.versions
    if has_notice:
        response = replace(response, waiting=waiting)
    else:
        is_compared = bool(target.versions and request.people and backlog.attempt_numbers)
        response = replace(response, is_unmatched=is_compared and not groups.received)

    # The recipient may not have read an earlier notice with this name. A ZIP file replaces it even without a notice.
    is_planned = has_notice and not waiting
    repeated = set(decode_hashes(people.encode(groups.spellings if is_planned else ())))
    if is_planned or search.history.entry.zip:
        lost = search.count_lost_people(target.destination, repeated)
        if lost and (due or search.history.entry.zip):
            response = replace(response, unrepeated=lost)
        is_planned = is_planned and not lost
    if not is_planned:
        return ListComparison(backlog, response)

    positions: dict[str, list[int]] = {}
    for position, own in groups.spellings.items():
        for spelling in sorted(own):
            positions.setdefault(spelling, []).append(position)
    notice = Notice(
        number=0,
        at=0,
        status="planned",
        people=people.encode(groups.spellings),
        attempt_numbers=backlog.attempt_numbers,
        rows=sum(map(len, positions.values())),
        form=form,
        destination=target.destination,
        version=version.hex(),
        keys=search.key_names,
        told_people=people.encode(due - groups.unreachable - still_sent),
        still_sent_people=people.encode(still_sent),
    )
    response = replace(
        response, version=version.hex(), column=column, is_pseudonymized=form != CLEAR, positions=positions
    )
    return ListComparison(backlog, response, notice)


def _collect_people(search: ErasureSearch, request: ErasureListRequest) -> ListedPeople:
    """Return the people on the list, followed by those who have left it before the recipient was told."""
    previous = search.history.backlog
    listed = {check: request.hashes.get(check, b"") for check in search.keys}
    size = 2 * request.people * PERSON_HASH_BYTES
    if any(len(data) != size for data in listed.values()) or not 0 <= request.other_formats <= request.people:
        message = "The list of erasures doesn't have two hashes for each person and key."
        raise RequestRefusedError("form_invalid", message, 422, "Run the export again.")
    hashes = {check: decode_hashes(data) for check, data in listed.items()}

    untold_size = max(map(len, previous.untold_hashes.values()), default=0)
    untold = ListedPeople(
        untold_size // (2 * PERSON_HASH_BYTES),
        {check: decode_hashes(previous.untold_hashes.get(check, bytes(untold_size))) for check in hashes},
    )
    spellings = {each for own in hashes.values() for each in own[1::2]}
    departed = [
        each for each in range(untold.count) if spellings.isdisjoint(untold.get_hashes(each, is_exact=True))
    ]
    for check, data in untold.encode_by_key(departed).items():
        hashes[check] += decode_hashes(data)
    return ListedPeople(request.people + len(departed), hashes)


def _sort_people(
    search: ErasureSearch, people: ListedPeople, listed: int, form: str, destination: str
) -> _SortedPeople:
    """Decide who goes into a notice of the given form. Only the first `listed` people can, whose IDs the job has."""
    received = search.find_receipts(people)
    groups = _SortedPeople(set(received))
    due_hashes = set[int]()
    for position, receipts in sorted(received.items()):
        person = people.get_hashes(position, is_exact=False)
        for received_form, receipt in receipts.items():
            covering = search.list_covering_notices(people, position, received_form, receipt)
            if received_form == OTHER_SPELLING:
                is_corrected = position >= listed and not due_hashes.isdisjoint(person)
                # If that is someone else, they stay in the feed, which mustn't repeat the warning every day.
                is_in_feed = not receipt.latest.items().isdisjoint(search.history.attempt_numbers.items())
                if not (
                    covering or is_corrected or (is_in_feed and search.is_told_by_hand(people, position))
                ):
                    groups.by_hand.add(position)
                continue
            # Only confirmed files have spellings. After any other, a notice could be the first to disclose the person.
            if form and received_form == form and receipt.spellings and position < listed:
                if not covering:
                    groups.due.add(position)
                    due_hashes.update(person)
                # A file must repeat the people of the one that it replaces, which may not have been read yet.
                if all(notice.destination == destination for notice in covering):
                    groups.spellings[position] = receipt.spellings
            elif not covering:
                groups.by_hand.add(position)
                groups.unreachable.add(position)
    return groups


def _find_still_sent(search: ErasureSearch, people: ListedPeople, request: ErasureListRequest) -> set[int]:
    """Return the listed people in the upcoming files or, between deliveries, in those that a job last prepared."""
    if request.target is not None:
        return {position for position in search.find_upcoming(people) if position < request.people}
    known = set(decode_hashes(search.history.backlog.still_sent_people))
    return {
        each
        for each in range(request.people)
        if known and not known.isdisjoint(people.get_hashes(each, is_exact=True))
    }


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


def save_comparison(core: CoalitionCore, key: str, comparison: ListComparison) -> ErasureListResponse:
    """Save a recipient's backlog and any planned notice, and return the job's instructions."""
    save_backlog(core, key, replace(comparison.backlog, told_listed=read_backlog(core, key).told_listed))
    if comparison.notice is None:
        if require_recipient(core, key).state in ("ended", "removed"):
            return replace(comparison.response, by_hand=comparison.backlog.untold, still_sent=0)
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
    people = backlog.by_hand_people + backlog.misformatted_people
    if is_stopped:
        people += backlog.due_people
        backlog = replace(backlog, due=0, due_people=b"", due_unsent=0, untold=0, untold_hashes={})
    if people:
        _append_notice(core, key, Notice(0, 0, "by_hand", people, backlog.attempt_numbers, keys=backlog.keys))
    cleared = replace(backlog, by_hand=0, by_hand_people=b"", misformatted=0, misformatted_people=b"")
    save_backlog(core, key, replace(cleared, untold=backlog.due, told_listed=backlog.listed))
