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

FORMAT_VERSION: Final = 1
"""Version of the notifications' format. New fields keep the number; a changed meaning gets another number."""
REFUSED_MAX: Final = 200
"""Newest refusals of own intents that a look compares: more than a node has decided in a second."""
REMEMBERED_MAX: Final = 2_000
"""Intents whose last notification is remembered: more than wait at a time. If there are more, the oldest may be
reported again."""
INVALID_VERSIONS_MAX: Final = 32
"""Versions found wrong that one look reports, because each of them has to be read. The next look reports more."""
POLL_INTERVAL_S_MAX: Final = 30.0
"""The longest time between two looks. The watch does not see every change, for example that time has passed."""
_STEP_KEY_SEPARATOR: Final = "\n"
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
    voting: frozenset[str] = frozenset()
    settled: Mapping[str, Json] = field(default_factory=dict[str, Json])
    approved: frozenset[str] = frozenset()
    invalid: frozenset[str] = frozenset()
    newly_invalid: Mapping[str, Json] = field(default_factory=dict[str, Json])


def capture_snapshot(
    core: CoalitionCore, known: Collection[str], known_invalid: AbstractSet[str] | None = None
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
        record = core.record_set.get(row.intent, Intent)
        if record is not None:
            refused[row.intent.hex()] = build_intent_summary(core, record)
    settled: dict[str, Json] = {}
    approved: set[str] = set()
    for name in known:
        if _STEP_KEY_SEPARATOR in name:
            continue
        record = core.record_set.get(bytes.fromhex(name), Intent)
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
    currently_invalid = {
        f"{entry.actuation.hex()} {entry.state}": entry.actuation
        for entry in list_own_invalidated_versions(core)
    }
    unreported = [key for key in currently_invalid if known_invalid is not None and key not in known_invalid][
        :INVALID_VERSIONS_MAX
    ]
    return NotificationSnapshot(
        waiting,
        refused,
        frozenset(row["intent"] for row in rows if row["standing"] == "asking"),
        settled,
        frozenset(approved),
        frozenset(currently_invalid),
        {key: _build_invalid_version_row(core, currently_invalid[key]) for key in unreported},
    )


def _build_invalid_version_row(core: CoalitionCore, version: bytes) -> Json:
    """The row of the intent that a wrong version was made for, with the version; None if there is nothing to report."""
    record = core.record_set.get(version, MaterializationRecord)
    version_view = describe_invalidated_version(core, record) if record is not None else None
    intent = core.record_set.get(record.body.intent, Intent) if record is not None else None
    if version_view is None or intent is None:
        return None
    return build_intent_summary(core, intent) | {"causes": version_view["causes"], "version": version_view}


def _get_row_causes(core: CoalitionCore, row: Json) -> Json:
    """The reasons in a row, or those of its decision if the row has none."""
    return (
        row["causes"]
        if "causes" in row
        else intents_and_decisions.build_intent_details(core, bytes.fromhex(row["intent"]))["causes"]
    )


def _get_row_key(row: Json) -> str:
    """The key under which a row is remembered: its intent, or the run and step if a held step has no intent."""
    return str(row["intent"]) or f"{row['run']}{_STEP_KEY_SEPARATOR}{row['step']}{row.get('version', '')}"


@dataclass(frozen=True, slots=True)
class IntentNotification:
    event: Event
    row: Json


@dataclass(frozen=True, slots=True)
class _LastNotification:
    """The last notification about something that waits: its event, what was missing, and who had declined."""

    event: Event
    needs: str
    declined: frozenset[str]


def _summarize_waiting_row(row: Json) -> _LastNotification:
    needs = ",".join(sorted(f"{need['code']} {need['message']}" for need in row["needs"]))
    declined = (cause["message"] for cause in row.get("causes", ()) if cause["code"] == "approval_declined")
    return _LastNotification("held" if row["standing"] == "held" else "waits", needs, frozenset(declined))


_UNKNOWN_NOTIFICATION: Final = _LastNotification("waits", _STEP_KEY_SEPARATOR, frozenset())
"""Stands for a notification that an earlier process may have sent. It equals no notification of this process."""


class IntentChangeDetector:
    """Finds the news between two looks. It uses no clock and no network.

    Args:
        waited: intents that an earlier process may have reported as waiting.
        begun: the situation at the start, before anything new happened. If None, the first look provides it.
    """

    def __init__(self, waited: Iterable[str] = (), begun: NotificationSnapshot | None = None) -> None:
        self._reported: dict[str, _LastNotification] = dict.fromkeys(waited, _UNKNOWN_NOTIFICATION)
        self._refused: set[str] | None = set(begun.refused) if begun is not None else None
        self.known_invalid: frozenset[str] | None = begun.invalid if begun is not None else None
        """The versions that are known to be wrong; None before the first look."""

    @property
    def reported_intents(self) -> tuple[str, ...]:
        """The intents that were reported as waiting."""
        return tuple(self._reported)

    def detect_changes(self, snapshot: NotificationSnapshot) -> list[IntentNotification]:
        """Return what is to be reported, and remember that it was reported."""
        notifications: list[IntentNotification] = []
        for intent, row in snapshot.waiting.items():
            latest = _summarize_waiting_row(row)
            previous = self._reported.get(intent)
            if previous == latest:
                continue
            self._reported.pop(intent, None)
            self._reported[intent] = latest
            if previous is None or (previous.event, previous.needs) != (latest.event, latest.needs):
                notifications.append(IntentNotification(latest.event, row))
            elif latest.declined - previous.declined:
                notifications.append(IntentNotification("declined", row))
        for intent in [
            name for name in self._reported if name not in snapshot.waiting and name not in snapshot.voting
        ]:
            if intent in snapshot.approved:
                # If the intent waits again, that is reported again.
                self._reported[intent] = _UNKNOWN_NOTIFICATION
                continue
            del self._reported[intent]
            if intent in snapshot.settled:
                notifications.append(IntentNotification("decided", snapshot.settled[intent]))
        notified_intents = {notification.row["intent"] for notification in notifications}
        if self._refused is not None:
            unreported = [i for i in snapshot.refused if i not in self._refused and i not in notified_intents]
            notifications += [
                IntentNotification("refused", snapshot.refused[intent]) for intent in unreported
            ]
        self._refused = set(snapshot.refused)
        for row in snapshot.newly_invalid.values():
            if row is not None:
                notifications.append(
                    IntentNotification("marked" if row["version"]["state"] == "marked" else "taken_back", row)
                )
        known = (
            snapshot.invalid
            if self.known_invalid is None
            else self.known_invalid | set(snapshot.newly_invalid)
        )
        self.known_invalid = known & snapshot.invalid
        while len(self._reported) > REMEMBERED_MAX:
            del self._reported[next(iter(self._reported))]
        return notifications


def create_change_detector(core: CoalitionCore) -> IntentChangeDetector:
    """Return an `IntentChangeDetector` that begins with the present situation.

    A node that starts calls this before anything that waits can be decided. A later first look would find some intents
    decided already, and nobody would hear of that.
    """
    baseline = capture_snapshot(core, ())
    return IntentChangeDetector(
        (*(intent.hex() for intent in core.waiting_at_startup), *baseline.waiting), baseline
    )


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
    get_web_ui_url: Callable[[], str]
    get_peer_connections: Callable[[], Mapping[str, PeerConnection]] = dict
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
                    await self.watch.wait_for_change(POLL_INTERVAL_S_MAX, changed)

    async def _queue_notifications(self, webhook: Webhook) -> None:
        core, changes = self.service.core, self._changes
        snapshot = await self.service.call(
            capture_snapshot, core, changes.reported_intents, changes.known_invalid
        )
        for notification in changes.detect_changes(snapshot):
            # Decided intents are looked up only now: their reasons cost more than the rest of a look.
            causes = await self.service.call(_get_row_causes, core, notification.row)
            webhook.enqueue(
                self._build_message(notification, causes, core.clock.now()), notification.row["member"]
            )
        if not self._health.is_poll_due(trio.current_time()):
            return
        problems = await self.service.call(
            list_health_problems, core, self.service.get_connected_members(), self.get_peer_connections()
        )
        if (persistent := self._health.detect_change(problems, trio.current_time())) is not None:
            webhook.enqueue(self._build_health_message(persistent), self.config.member)

    def _build_health_message(self, problems: list[HealthProblem]) -> Json:
        """It has the fields of the other events, too, so that a receiver needs no change."""
        core, member = self.service.core, self.config.member
        row: dict[str, Json] = dict.fromkeys(
            ("intent", "standing", "requester", "purpose", "realm", "run"), ""
        )
        row |= {"member": member, "at": 0, "assets": []}
        message = self._build_message(IntentNotification("health", row), [], core.clock.now())
        return message | {"page": self.get_web_ui_url(), "coalition": core.name, "problems": problems}

    def _build_message(self, notification: IntentNotification, causes: Json, now: int) -> Json:
        row = notification.row
        web_ui_url = self.get_web_ui_url()
        version = row.get("version")
        if isinstance(version, str):
            # A result that waits has only its id here.
            fragment, version = f"result/{version}", None
        elif version is not None:
            fragment = f"why/{version['actuation']}"
        else:
            fragment = f"intent/{row['intent']}" if row["intent"] else f"why/{quote(row['run'], safe='')}"
        return {
            "v": FORMAT_VERSION,
            "event": notification.event,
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
            "page": f"{web_ui_url}#/{fragment}" if web_ui_url else "",
        }
