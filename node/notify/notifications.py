"""Chooses the webhook's events and fields: which intents wait, how they ended, and which versions were found wrong.

The state of intents is read from the core, as the views read it. News is the difference between two looks. When a node
starts, it reports again what waits, because nobody knows whether that was reported before, and later how it ended.
Refusals and wrong versions from before the start are not reported.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping
from collections.abc import Set as AbstractSet
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final, Literal, TypeAlias
from urllib.parse import quote

import trio

from comity.node.client.expiry_schemas import HealthProblem
from comity.node.core.core import CoalitionCore
from comity.node.core.peers import PeerConnection
from comity.node.core.service import CoalitionService
from comity.node.derived_state.intent_status import get_intent_status, is_intent_open
from comity.node.node_dir.config import Config
from comity.node.notify.change_polling import ChangeWatcher
from comity.node.notify.health_changes import HealthChangeDetector
from comity.node.notify.webhook import Webhook
from comity.node.views import intents_and_decisions, waiting_list
from comity.node.views.health import list_health_problems
from comity.node.views.intents_and_decisions import build_intent_summary
from comity.node.views.invalidated_versions import describe_invalidated_version, list_own_invalidated_versions
from comity.protocol.bodies.execution import Intent, MaterializationRecord

Event: TypeAlias = Literal[
    "waits", "held", "declined", "refused", "decided", "taken_back", "marked", "health"
]
Json: TypeAlias = Any

VERSION: Final = 1
"""Version of the notifications' format. New fields keep the number; a changed meaning gets another number."""
REFUSED_MAX: Final = 200
"""Newest refusals of own intents that a look compares: more than a node has decided in a second."""
REMEMBERED_MAX: Final = 2_000
"""Intents whose last notification is remembered: more than wait at a time. If there are more, the oldest may be
reported again."""
WRONG_MAX: Final = 32
"""Versions found wrong that one look reports, because each of them has to be read. The next look reports more."""
LOOK_AGAIN_S: Final = 30.0
"""The longest time between two looks. The watch does not see every change, for example that time has passed."""
_UNASKED: Final = "\n"
"""Separates the run and the step in the name of a step without an intent. No intent's id contains it."""
_SETTLED: Final = frozenset({"permitted", "refused", "expired", "withdrawn"})


@dataclass(frozen=True, slots=True)
class NotificationSnapshot:
    """Everything that can be reported at one time, by intent.

    Attributes:
        waiting: rows that wait for something, as `comity waiting` shows them. A step without an intent is listed under
            its run and name.
        refused: own intents that were refused.
        asking: intents that are being asked for. There is nothing new to report about them.
        settled: the known intents that are decided or over, each with its row.
        approved: the other known intents that this organization's people have approved and that wait for the decision.
        wrong: own versions that were taken back or marked, each with its state.
        wrong_told: some of the versions that were not known to be wrong, each with the intent that it was made for.
    """

    waiting: Mapping[str, Json] = field(default_factory=dict[str, Json])
    refused: Mapping[str, Json] = field(default_factory=dict[str, Json])
    asking: frozenset[str] = frozenset()
    settled: Mapping[str, Json] = field(default_factory=dict[str, Json])
    approved: frozenset[str] = frozenset()
    wrong: frozenset[str] = frozenset()
    wrong_told: Mapping[str, Json] = field(default_factory=dict[str, Json])


def capture_snapshot(
    core: CoalitionCore, known: Collection[str], wrong: AbstractSet[str] | None = None
) -> NotificationSnapshot:
    """Return everything that can be reported now. A function of the core.

    Args:
        known: intents that were reported as waiting. Their outcome is looked up.
        wrong: the versions that are already known to be wrong. If None, no version found wrong before now is reported.
    """
    rows = waiting_list.list_waiting(core)
    waiting = {_get_row_key(row): row for row in rows if row["standing"] != "asking"}
    refused: dict[str, Json] = {}
    for row in core.store.list_intents(status={"refused"}, limit=REFUSED_MAX):
        record = core.holdings.get(row.intent, Intent)
        if record is not None:
            refused[row.intent.hex()] = build_intent_summary(core, record)
    settled: dict[str, Json] = {}
    approved: set[str] = set()
    for name in known:
        if _UNASKED in name:
            continue
        record = core.holdings.get(bytes.fromhex(name), Intent)
        if record is None:
            continue
        if get_intent_status(core, record) in _SETTLED:
            settled[name] = build_intent_summary(core, record)
        elif (
            name not in waiting
            and is_intent_open(core, record)
            and waiting_list.get_approved_classes(core, record)
        ):
            approved.add(name)
    wrong_now = {
        f"{entry.actuation.hex()} {entry.state}": entry.actuation
        for entry in list_own_invalidated_versions(core)
    }
    fresh = [key for key in wrong_now if wrong is not None and key not in wrong][:WRONG_MAX]
    return NotificationSnapshot(
        waiting,
        refused,
        frozenset(row["intent"] for row in rows if row["standing"] == "asking"),
        settled,
        frozenset(approved),
        frozenset(wrong_now),
        {key: _build_invalid_version_row(core, wrong_now[key]) for key in fresh},
    )


def _build_invalid_version_row(core: CoalitionCore, version: bytes) -> Json:
    """The row of the intent that a wrong version was made for, with the version; None if there is nothing to report."""
    record = core.holdings.get(version, MaterializationRecord)
    shown = describe_invalidated_version(core, record) if record is not None else None
    intent = core.holdings.get(record.body.intent, Intent) if record is not None else None
    if shown is None or intent is None:
        return None
    return build_intent_summary(core, intent) | {"causes": shown["causes"], "version": shown}


def _get_row_causes(core: CoalitionCore, row: Json) -> Json:
    """The reasons in a row, or those of its decision if the row has none."""
    return (
        row["causes"]
        if "causes" in row
        else intents_and_decisions.build_intent_details(core, bytes.fromhex(row["intent"]))["causes"]
    )


def _get_row_key(row: Json) -> str:
    """The key under which a row is remembered: its intent, or the run and step if a held step has no intent."""
    return str(row["intent"]) or f"{row['run']}{_UNASKED}{row['step']}{row.get('version', '')}"


@dataclass(frozen=True, slots=True)
class IntentNotification:
    event: Event
    row: Json


@dataclass(frozen=True, slots=True)
class _LastNotification:
    """The last notification about something that waits: its event, what was missing, and who had declined."""

    event: Event
    lacks: str
    declined: frozenset[str]


def _summarize_waiting_row(row: Json) -> _LastNotification:
    lacks = ",".join(sorted(f"{need['code']} {need['message']}" for need in row["needs"]))
    declined = (cause["message"] for cause in row.get("causes", ()) if cause["code"] == "approval_declined")
    return _LastNotification("held" if row["standing"] == "held" else "waits", lacks, frozenset(declined))


_BEFORE: Final = _LastNotification("waits", _UNASKED, frozenset())
"""Stands for a notification that an earlier process may have sent. It equals no notification of this process."""


class IntentChangeDetector:
    """Finds the news between two looks. It uses no clock and no network.

    Args:
        waited: intents that an earlier process may have reported as waiting.
        begun: the situation at the start, before anything new happened. If None, the first look provides it.
    """

    def __init__(self, waited: Iterable[str] = (), begun: NotificationSnapshot | None = None) -> None:
        self._told: dict[str, _LastNotification] = dict.fromkeys(waited, _BEFORE)
        self._refused: set[str] | None = set(begun.refused) if begun is not None else None
        self.wrong: frozenset[str] | None = begun.wrong if begun is not None else None
        """The versions that are known to be wrong; None before the first look."""

    @property
    def reported_intents(self) -> tuple[str, ...]:
        """The intents that were reported as waiting."""
        return tuple(self._told)

    def detect_changes(self, now: NotificationSnapshot) -> list[IntentNotification]:
        """Return what is to be reported, and remember that it was reported."""
        news: list[IntentNotification] = []
        for intent, row in now.waiting.items():
            latest = _summarize_waiting_row(row)
            before = self._told.get(intent)
            if before == latest:
                continue
            self._told.pop(intent, None)
            self._told[intent] = latest
            if before is None or (before.event, before.lacks) != (latest.event, latest.lacks):
                news.append(IntentNotification(latest.event, row))
            elif latest.declined - before.declined:
                news.append(IntentNotification("declined", row))
        for intent in [name for name in self._told if name not in now.waiting and name not in now.asking]:
            if intent in now.approved:
                # If the intent waits again, that is reported again.
                self._told[intent] = _BEFORE
                continue
            del self._told[intent]
            if intent in now.settled:
                news.append(IntentNotification("decided", now.settled[intent]))
        waited = {piece.row["intent"] for piece in news}
        if self._refused is not None:
            fresh = [i for i in now.refused if i not in self._refused and i not in waited]
            news += [IntentNotification("refused", now.refused[intent]) for intent in fresh]
        self._refused = set(now.refused)
        for row in now.wrong_told.values():
            if row is not None:
                news.append(
                    IntentNotification("marked" if row["version"]["state"] == "marked" else "taken_back", row)
                )
        known = now.wrong if self.wrong is None else self.wrong | set(now.wrong_told)
        self.wrong = known & now.wrong
        while len(self._told) > REMEMBERED_MAX:
            del self._told[next(iter(self._told))]
        return news


def create_change_detector(core: CoalitionCore) -> IntentChangeDetector:
    """Return an `IntentChanges` that begins with the present situation.

    A node that starts calls this before anything that waits can be decided. A later first look would find some intents
    decided already, and nobody would hear of that.
    """
    begun = capture_snapshot(core, ())
    return IntentChangeDetector((*(intent.hex() for intent in core.waited), *begun.waiting), begun)


@dataclass
class Notifier:
    """Reports news to a webhook as long as it runs.

    Attributes:
        page: returns the address of the web page, for links; empty if there is none.
        seen: returns what the transport has seen of other nodes.
    """

    service: CoalitionService
    watch: ChangeWatcher
    config: Config
    page: Callable[[], str]
    seen: Callable[[], Mapping[str, PeerConnection]] = dict
    _changes: IntentChangeDetector = field(default_factory=IntentChangeDetector)
    _health: HealthChangeDetector = field(default_factory=HealthChangeDetector)

    async def capture_baseline(self) -> None:
        """Record the present situation, before the node does anything."""

        async def create_detector() -> None:
            self._changes = await self.service.call(create_change_detector, self.service.core)

        await self.service.run_and_log_errors("this node", create_detector)

    async def run(self, webhook: Webhook) -> None:
        """Look for news and report it until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(webhook.deliver)
            with self.watch.subscribe():
                while True:
                    changed = self.watch.changed
                    # A defect in notifications must not stop the node.
                    await self.service.run_and_log_errors(
                        "this node", partial(self._queue_notifications, webhook)
                    )
                    await self.watch.wait_for_change(LOOK_AGAIN_S, changed)

    async def _queue_notifications(self, webhook: Webhook) -> None:
        core, changes = self.service.core, self._changes
        seen = await self.service.call(capture_snapshot, core, changes.reported_intents, changes.wrong)
        for news in changes.detect_changes(seen):
            # Decided intents are looked up only now: their reasons cost more than the rest of a look.
            causes = await self.service.call(_get_row_causes, core, news.row)
            webhook.enqueue(self._build_message(news, causes, core.clock.now()), news.row["member"])
        if not self._health.is_poll_due(trio.current_time()):
            return
        problems = await self.service.call(
            list_health_problems, core, self.service.get_connected_members(), self.seen()
        )
        if (lasting := self._health.detect_change(problems, trio.current_time())) is not None:
            webhook.enqueue(self._build_health_message(lasting), self.config.member)

    def _build_health_message(self, problems: list[HealthProblem]) -> Json:
        """It has the fields of the other events, too, so that a receiver needs no change."""
        core, member = self.service.core, self.config.member
        row: dict[str, Json] = dict.fromkeys(
            ("intent", "standing", "requester", "purpose", "realm", "run"), ""
        )
        row |= {"member": member, "at": 0, "assets": []}
        message = self._build_message(IntentNotification("health", row), [], core.clock.now())
        return message | {"page": self.page(), "coalition": core.name, "problems": problems}

    def _build_message(self, news: IntentNotification, causes: Json, now: int) -> Json:
        row = news.row
        page = self.page()
        version = row.get("version")
        if isinstance(version, str):
            # A result that waits has only its id here.
            shown, version = f"result/{version}", None
        elif version is not None:
            shown = f"why/{version['actuation']}"
        else:
            shown = f"intent/{row['intent']}" if row["intent"] else f"why/{quote(row['run'], safe='')}"
        return {
            "v": VERSION,
            "event": news.event,
            "at": now,
            "member": self.config.member,
            "node": self.config.node,
            "intent": row["intent"],
            "of": row["member"],
            "standing": row["standing"],
            "asked_at": row["at"],
            "requester": row["requester"],
            "purpose": row["purpose"],
            "realm": row["realm"],
            "run": row["run"],
            "assets": row["assets"],
            "causes": causes,
            "needs": row.get("needs", []),
            "version": version,
            "page": f"{page}#/{shown}" if page else "",
        }
