"""Decides which events the webhook receives, and builds their payloads.

An event is sent when an intent starts waiting, when a waiting intent is decided, and when a version is invalidated,
rolled back, or tainted. The module finds these changes by polling the same state that the CLI and the web UI show, and
comparing successive polls.

When a node starts, it reports all waiting intents again, because it can't know whether they were already reported. It
later reports their outcomes too. Refusals and invalid versions from before the start aren't reported.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping
from collections.abc import Set as AbstractSet
from dataclasses import dataclass, field, replace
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
from comity.node.notify.chat_text import format_chat_text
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
"""The version of the notification format. Adding a field keeps the number, and changing a field's meaning increments
it.
"""
REFUSED_MAX: Final = 200
"""Number of this organization's newest refused intents that a poll compares. This is more than a node decides in a
second.
"""
REMEMBERED_MAX: Final = 2_000
"""Number of intents whose last notification is remembered, which is more than usually wait at one time. Beyond this,
the oldest may be reported again.
"""
INVALID_VERSIONS_MAX: Final = 32
"""Maximum number of newly invalid versions to report per poll, because each one must be read. The next poll reports
more.
"""
POLL_INTERVAL_S_MAX: Final = 30.0
"""Maximum time between polls. The watcher doesn't detect every change, such as those caused by the passage of time."""
BRIEF_HOLD_S: Final = 30.0
"""How long an intent can lack a quorum while all members are reachable, before it is reported as held."""
_STEP_KEY_SEPARATOR: Final = "\n"
"""Separates the run and the step in the key of a step that has no intent. No intent ID contains this character."""
_SETTLED: Final = frozenset({"permitted", "refused", "expired", "withdrawn"})


@dataclass(frozen=True, slots=True)
class NotificationSnapshot:
    """The state of all intents and versions that the webhook could report at one moment.

    Attributes:
        waiting: The rows that `comity waiting` shows, by intent. A step without an intent is keyed by its run and name.
        refused: This organization's refused intents.
        voting: The intents that are being voted on. There is nothing new to report about them.
        settled: A summary of each intent that was reported as waiting and has since been decided or has ended.
        approved: The intents that this organization has approved since they were reported as waiting. Only undecided
            intents are included.
        invalid: This organization's invalidated, rolled-back, or tainted versions, each with its status.
        newly_invalid: The entries of `invalid` that are new since the last snapshot, up to a limit. Each has a summary
            of the intent that produced the version.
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
    """Return the current state of everything that the webhook could report. This runs on the worker thread.

    Args:
        known: The intents that were previously reported as waiting. The snapshot includes their outcomes.
        known_invalid: The invalid versions from the previous snapshot. Any other invalid version is marked as new, so
            that it is reported. Pass `None` for the first snapshot, in which no version is marked as new.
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
    """Build the webhook's description of an invalidated, rolled-back, or tainted version.

    It combines a summary of the intent that produced the version with the version's own details. Return `None` if there
    is nothing to report.
    """
    record = core.record_set.get(version, MaterializationRecord)
    version_view = describe_invalidated_version(core, record) if record is not None else None
    intent = core.record_set.get(record.body.intent, Intent) if record is not None else None
    if version_view is None or intent is None:
        return None
    return build_intent_summary(core, intent) | {"causes": version_view["causes"], "version": version_view}


def _get_row_causes(core: CoalitionCore, row: Json) -> Json:
    """Return the causes to include in a notification about an intent.

    They come from the intent's summary (`row`) if it lists any, and otherwise from the decision on the intent.
    """
    return (
        row["causes"]
        if "causes" in row
        else intents_and_decisions.build_intent_details(core, bytes.fromhex(row["intent"]))["causes"]
    )


def _get_row_key(row: Json) -> str:
    """Return a key for a row of `comity waiting`: the intent ID, or the run and step if there is no intent."""
    return str(row["intent"]) or f"{row['run']}{_STEP_KEY_SEPARATOR}{row['step']}{row.get('version', '')}"


@dataclass(frozen=True, slots=True)
class IntentNotification:
    event: Event
    row: Json


@dataclass(frozen=True, slots=True)
class _LastNotification:
    """The content of the last notification sent about a waiting intent.

    It consists of the event type, the requirements that were still unmet, and who had declined to approve.
    """

    event: Event
    needs: str
    declined: frozenset[str]


def _summarize_waiting_row(row: Json) -> _LastNotification:
    needs = ",".join(sorted(f"{need['code']} {need['message']}" for need in row["needs"]))
    declined = (cause["message"] for cause in row.get("causes", ()) if cause["code"] == "approval_declined")
    return _LastNotification("held" if row["standing"] == "held" else "waits", needs, frozenset(declined))


_UNKNOWN_NOTIFICATION: Final = _LastNotification("waits", _STEP_KEY_SEPARATOR, frozenset())
"""A placeholder for a notification that an earlier process may have sent. It never equals a notification from this
process.
"""


class IntentChangeDetector:
    """A detector that compares successive snapshots of intents and versions to find the webhook events to send.

    It uses neither a clock nor the network.

    Args:
        previously_waiting: The intents that may have been reported as waiting before the node last restarted.
        baseline: The snapshot at startup, before anything new happened. If `None`, the first poll serves as the
            baseline.
    """

    def __init__(
        self, previously_waiting: Iterable[str] = (), baseline: NotificationSnapshot | None = None
    ) -> None:
        self._reported: dict[str, _LastNotification] = dict.fromkeys(
            previously_waiting, _UNKNOWN_NOTIFICATION
        )
        self._refused: set[str] | None = set(baseline.refused) if baseline is not None else None
        self.known_invalid: frozenset[str] | None = baseline.invalid if baseline is not None else None
        """The versions that are known to be invalid, or `None` before the first poll."""

    @property
    def reported_intents(self) -> tuple[str, ...]:
        """The intents that have been reported as waiting."""
        return tuple(self._reported)

    def detect_changes(self, snapshot: NotificationSnapshot) -> list[IntentNotification]:
        """Return the notifications for what has changed since the last snapshot, and mark them as reported."""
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
                # Reset the entry, so that the intent is reported again if it goes back to waiting.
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
    """Create the detector that finds webhook events, using the node's current state as its starting point.

    The node calls this at startup, before any waiting intent can be decided. With a later starting point, some intents
    would already be decided, and their outcomes would never be reported.
    """
    baseline = capture_snapshot(core, ())
    return IntentChangeDetector(
        (*(intent.hex() for intent in core.waiting_at_startup), *baseline.waiting), baseline
    )


@dataclass
class Notifier:
    """A background task that reports changes in intents, versions, and node health to a webhook.

    Attributes:
        get_web_ui_url: Returns the web UI's URL for use in links, or an empty string if there is none.
        get_peer_connections: Returns what the transport knows about its connections to other nodes.
    """

    service: CoalitionService
    watch: ChangeWatcher
    config: Config
    get_web_ui_url: Callable[[], str]
    get_peer_connections: Callable[[], Mapping[str, PeerConnection]] = dict
    _changes: IntentChangeDetector = field(default_factory=IntentChangeDetector)
    _health: HealthChangeDetector = field(default_factory=HealthChangeDetector)
    _held_since: dict[str, float] = field(default_factory=dict[str, float])

    async def capture_baseline(self) -> None:
        """Capture the current state as the baseline for notifications, before the node does any work."""

        async def create_detector() -> None:
            self._changes = await self.service.call(create_change_detector, self.service.core)

        await self.service.run_and_log_errors("this node", create_detector)

    async def run(self, webhook: Webhook) -> None:
        """Poll for changes and send them to the webhook until canceled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(webhook.deliver)
            with self.watch.subscribe():
                while True:
                    changed = self.watch.changed
                    # A bug in notifications must not stop the node.
                    await self.service.run_and_log_errors(
                        "this node", partial(self._queue_notifications, webhook)
                    )
                    await self.watch.wait_for_change(POLL_INTERVAL_S_MAX, changed)

    async def _queue_notifications(self, webhook: Webhook) -> None:
        core = self.service.core
        changes = self._changes
        snapshot = await self.service.call(
            capture_snapshot, core, changes.reported_intents, changes.known_invalid
        )
        for notification in changes.detect_changes(self._count_brief_holds_as_voting(snapshot)):
            # Look up causes only for the intents being reported, because that costs more than the rest of a poll.
            causes = await self.service.call(_get_row_causes, core, notification.row)
            message = self._build_message(notification, causes, core.clock.now())
            webhook.enqueue(message | {"text": format_chat_text(message)}, notification.row["member"])
        if not self._health.is_poll_due(trio.current_time()):
            return
        problems = await self.service.call(
            list_health_problems, core, self.service.get_connected_members(), self.get_peer_connections()
        )
        if (persistent := self._health.detect_change(problems, trio.current_time())) is not None:
            message = self._build_health_message(persistent)
            webhook.enqueue(message | {"text": format_chat_text(message)}, self.config.member)

    def _count_brief_holds_as_voting(self, snapshot: NotificationSnapshot) -> NotificationSnapshot:
        """Give reachable members time to vote. They can't vote for a moment while a new policy takes effect."""
        reachable = self.service.get_reachable_members()
        now = trio.current_time()
        held = {
            key
            for key, row in snapshot.waiting.items()
            if row["standing"] == "held" and row["votes"].keys() <= reachable
        }
        # A retry doesn't restart the period, because a reachable member may never vote.
        undecided = held | snapshot.voting.intersection(self._held_since)
        self._held_since = {key: self._held_since.get(key, now) for key in undecided}
        brief = {key for key in held if now < self._held_since[key] + BRIEF_HOLD_S}
        waiting = {key: row for key, row in snapshot.waiting.items() if key not in brief}
        return replace(snapshot, waiting=waiting, voting=snapshot.voting | brief)

    def _build_health_message(self, problems: list[HealthProblem]) -> Json:
        """Build the webhook payload that reports the node's health problems (a `health` event).

        The payload also includes every field that the other event types have, so that receivers can parse all events in
        the same way.
        """
        core = self.service.core
        member = self.config.member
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
            # For a result that awaits approval, the row contains only the version's ID.
            fragment = f"result/{version}"
            version = None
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
