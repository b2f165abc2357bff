"""The outbox of OpenLineage events: a position in the node's own log, and the facts that no record has.

Those facts are the places of data and the failures of steps. All are kept in the store's table of cursors, so the
store's schema stays that of earlier releases. `unsent` only reads; the other functions belong to the core.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final, TypeVar

import msgspec

from comity.node.client.forms import ActuationAnswer, ActuationForm
from comity.node.client.lineage_forms import DatasetForm, FailureAnswer, FailureForm
from comity.node.client.problems import id_in_form
from comity.node.core.core import Core
from comity.node.core.crossed import together
from comity.node.intents.drafting.drafts import RUN_CHARS
from comity.node.store.port import Cursor
from comity.protocol.execution import Actuation, Permit, Start
from comity.protocol.verified import only

RECORDS_TOGETHER: Final = 32
"""Records after which the position is stored. After a crash, the events of so many records may be sent again."""
FAILURES_MAX: Final = 10_000
"""Failed steps that wait to be sent. A further one replaces the oldest."""
NAME_CHARS_MAX: Final = 4_096
"""Characters of a place: the longest path on Linux. A longer place counts as unknown."""
CODES_MAX: Final = 16
CODE_CHARS_MAX: Final = 64

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class Position:
    """A number of records of the node's own log, and a number of failures."""

    records: int
    failures: int


@dataclass(frozen=True, slots=True)
class Failure:
    """The starts of a step that has failed. `after` is the size of the node's own log at that time."""

    after: int
    at: int
    starts: list[bytes]
    codes: list[str]


def _read(core: Core, name: str, form: type[T]) -> T | None:
    kept = core.store.cursor(f"openlineage {name}", core.coalition)
    return msgspec.json.decode(kept.incarnation, type=form) if kept is not None else None


def _write(core: Core, name: str, value: object) -> None:
    core.store.set_cursor(f"openlineage {name}", core.coalition, Cursor(msgspec.json.encode(value), 0))


def end(core: Core) -> Position:
    return Position(core.store.own_log_size(core.coalition, "execution"), _read(core, "failures", int) or 0)


def begin(core: Core) -> Position:
    """Return the position up to which events were sent. A new outbox begins now, and leaves older records out."""
    if (sent := _read(core, "sent", Position)) is None:
        mark_sent(core, sent := end(core))
    return sent


def mark_sent(core: Core, sent: Position) -> None:
    _write(core, "sent", sent)


def unsent(core: Core, sent: Position, last: Position) -> tuple[list[bytes] | Failure, Position]:
    """The next failure, or the ids of the next records, up to `last`; and the position after them."""
    number = max(sent.failures, last.failures - FAILURES_MAX)
    failure = _read(core, f"failure {number % FAILURES_MAX}", Failure) if number < last.failures else None
    if failure is not None and failure.after <= sent.records:
        return failure, Position(sent.records, number + 1)
    stop = min(sent.records + RECORDS_TOGETHER, failure.after if failure is not None else last.records)
    ids, later = (
        core.store.own_log(core.coalition, "execution", first, RECORDS_TOGETHER)
        for first in (sent.records, stop)
    )
    # Pruning leaves gaps in the log, so the first answer may reach beyond `stop`.
    return [each for each in ids if each not in later], Position(stop, number)


def place_of(core: Core, realm: str, asset: str, partition: str) -> DatasetForm | None:
    """The place in which the newest version of a slot was written, if the bridge has told it."""
    return _read(core.coalitions.first, f"place {realm} {asset} {partition}", DatasetForm)


def note_places(core: Core, form: ActuationForm, answer: ActuationAnswer) -> None:
    """Keep the places of the versions that were recorded. The first coalition's store has them for all."""
    first = core.coalitions.first
    with first.store.batch():
        for asked, said in zip((form, *form.also), (answer, *answer.also), strict=False):
            place, record = asked.dataset, bytes.fromhex(said.actuation)
            made = core.coalitions.holder(record, core).holdings.get(record, Actuation)
            if made is not None and place and len(place.namespace + place.name) <= NAME_CHARS_MAX:
                name = f"place {made.header.realm} {made.body.asset} {made.body.partition}"
                if _read(first, name, DatasetForm) != place:
                    _write(first, name, place)


def note_failure(core: Core, form: FailureForm) -> FailureAnswer:
    """Keep the newest starts of a run that has failed, in each coalition that has decided on its step."""
    codes = [code[:CODE_CHARS_MAX] for code in form.codes[:CODES_MAX]]
    count = 0
    for each, intent in together(core, id_in_form(form.intent, "intent")):
        permits = [said.id for said in each.holdings.about(intent) if isinstance(said.body, Permit)]
        begun = [
            said
            for permit in permits
            for said in only(Start, each.holdings.under(permit))
            if (said.member, said.body.run.run) == (each.identity.member, form.run[:RUN_CHARS])
        ]
        begun.sort(key=lambda said: (said.header.at, said.body.attempt))
        newest = {(said.body.asset, said.body.partition): said.id for said in begun}
        if newest:
            last = end(each)
            failure = Failure(last.records, each.clock.now(), list(newest.values()), codes)
            with each.store.batch():
                _write(each, f"failure {last.failures % FAILURES_MAX}", failure)
                _write(each, "failures", last.failures + 1)
        count += len(newest)
    return FailureAnswer(count)
